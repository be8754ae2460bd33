// The MQTT sessions and the retained messages of a virtual host.
import { html } from "../lib.js";
import { apiCall, path, usePoll } from "../api.js";
import { bytes, count, duration, many } from "../format.js";
import { adjust, route, to } from "../route.js";
import { Table } from "../table.js";
import { Awaiting, Badge, Card, Empty, Failure, Link, Page } from "../ui.js";
import { oneVhost, vhosts } from "../vhosts.js";
import { ask } from "../actions.js";
import { Body } from "./message.js";

const SCREEN = 50;
/** How many of a session's subscriptions its row shows. */
const FILTERS_MAX = 5;

/** @param {number} ms */
const left = (ms) => (ms ? `in ${duration(Math.max(0, ms - Date.now()))}` : "never");

/** @param {Api.MqttSessionRow} session */
function Subscriptions({ subscriptions, subscription_count: all }) {
  const shown = subscriptions.slice(0, FILTERS_MAX);
  return html`${shown.map(({ filter, qos }) => html`<div class="name"><code>${filter}</code> <small class="muted">QoS ${qos}</small></div>`)}
    ${all > shown.length && html`<small class="muted">and ${count(all - shown.length)} more</small>`}`;
}

/** @param {Api.MqttSessionRow} session */
function Messages({
  messages_ready: ready,
  messages_unacknowledged: sent,
  max_length: max,
  messages_dropped: dropped,
}) {
  return html`${count(ready + sent)}${max !== null && html` <small class="muted">of ${count(max)}</small>`}
    ${dropped > 0 && html`<div><small class="muted">${count(dropped)} dropped</small></div>`}`;
}

/**
 * @template Row
 * @typedef {object} ListOf
 * @property {string} title
 * @property {string} one
 * @property {FieldOf<Row, string>} name
 * @property {string} hint
 * @property {(vhost: string) => Column<Row>[]} columns
 * @property {(id: string) => Omit<Action, "request"> & { command: string }} deletion
 */

/** @typedef {Api.MqttSessionRow & Api.RetainedMessageRow} EitherRow */

/**
 * The two lists, by their part of the path. `name` is the field that identifies a row, and `deletion` its confirmation.
 * @type {{ sessions: ListOf<Api.MqttSessionRow>, retained: ListOf<Api.RetainedMessageRow> }}
 */
const LISTS = {
  sessions: {
    title: "Sessions",
    one: "session",
    name: "client_id",
    hint: "Beginning of a client id",
    columns: () => [
      {
        name: "client_id",
        title: "Client id",
        cell: (row) => html`<span class="name">${row.client_id}</span>`,
      },
      {
        name: "state",
        title: "State",
        rank: 2,
        cell: (
          row,
        ) => html`${row.connected ? html`<${Badge} tone="good" title=${row.node}>connected<//>` : html`<${Badge}>away for ${duration(Date.now() - row.disconnected_at)}<//>`}
          ${row.has_will && html` <${Badge}>will<//>`}`,
      },
      { name: "subscriptions", title: "Subscriptions", rank: 2, cell: Subscriptions },
      { name: "messages", title: "Messages", rank: 3, isNumber: true, cell: Messages },
      {
        name: "ends",
        title: "Ends",
        rank: 3,
        cell: (row) =>
          row.connected ? (row.expiry_s === 0 ? "with its connection" : "–") : left(row.expires_at),
      },
    ],
    deletion: (id) => ({
      title: `End the session of ${id}?`,
      text: "Its connection is closed and its will is published. Its subscriptions and the messages that wait for it are lost.",
      button: "End the session",
      done: "The session was ended.",
      command: "delete_mqtt_session",
    }),
  },
  retained: {
    title: "Retained messages",
    one: "retained message",
    name: "topic",
    hint: "Beginning of a topic",
    columns: (vhost) => [
      {
        name: "topic",
        title: "Topic",
        cell: ({ topic }) =>
          html`<${Link} class="name" at=${["mqtt", "retained", vhost, topic]}>${topic}<//>`,
      },
      {
        name: "bytes",
        title: "Stored size",
        rank: 2,
        isNumber: true,
        cell: (row) => bytes(row.bytes),
      },
      { name: "expires_at", title: "Expires", rank: 2, cell: (row) => left(row.expires_at) },
    ],
    deletion: (topic) => ({
      title: `Delete the retained message of ${topic}?`,
      text: "New subscribers no longer get it. Present ones are not told.",
      button: "Delete the message",
      done: "The message was deleted.",
      command: "delete_retained_message",
    }),
  },
};

/** @param {{ kind: keyof typeof LISTS, vhost: string }} props */
function List({ kind, vhost }) {
  const { title, one, name, hint, columns, deletion } = LISTS[kind];
  const { prefix = "", from = "" } = route.value.parameters;
  const state = usePoll(path(["warren", "mqtt", vhost, kind], { prefix, from, count: SCREEN }));
  const { data, error } = state.value;
  /** @param {string} id */
  const remove = (id) => {
    const action = deletion(id);
    ask({
      ...action,
      isDangerous: true,
      request: apiCall("DELETE", path(["warren", "mqtt", vhost, kind, id])),
      ctl: ["-p", vhost, action.command, "--", id],
    });
  };
  /** @type {Column<EitherRow>} */
  const actions = {
    name: "actions",
    title: html`<span class="hidden">Actions</span>`,
    cell: (row) =>
      html`<button type="button" class="quiet" aria-label=${`Delete ${row[name]}`} onClick=${() => remove(row[name])}>Delete</button>`,
  };
  return html`<form class="filters" role="search" onSubmit=${(event) => event.preventDefault()}>
      <input type="search" value=${prefix} placeholder=${hint} aria-label=${hint} onInput=${(event) => adjust({ prefix: event.target.value, from: "" })} />
      ${data && html`<span class="muted" role="status">${many(data.total, one)} in all</span>`}
    </form>
    <${Failure} error=${error} />
    ${
      data
        ? html`<${Table} caption=${title} columns=${[...columns(vhost), actions]} rows=${/** @type {EitherRow[]} */ (data.items)} query=${state.value.where} keyOf=${(row) => row[name]}
          empty=${prefix ? `No ${one} matches.` : `There are no ${one}s.`} />`
        : !error && html`<${Awaiting} state=${state} />`
    }
    ${
      (from || data?.next) &&
      html`<nav class="pager" aria-label="Pages of the list">
      <button type="button" disabled=${!from} onClick=${() => adjust({ from: "" })}>First</button>
      <button type="button" disabled=${!data?.next} onClick=${() => adjust({ from: data.next })}>Next</button>
    </nav>`
    }`;
}

/** @param {{ vhost: string, topic: string }} props */
function Retained({ vhost, topic }) {
  const state = usePoll(path(["warren", "mqtt", vhost, "retained", topic]));
  const { data, error } = state.value;
  return html`<${Page} title=${topic} above=${html`<${Link} at=${["mqtt", "retained"]} with=${{ vhost }}>Retained messages<//>`}>
    ${
      error?.status === 404
        ? html`<${Empty}>This topic has no retained message.<//>`
        : data
          ? html`<${Card} title="Retained message"><${Body} key=${data.payload_encoding} message=${data} /><//>`
          : html`<${Awaiting} state=${state} />`
    }
  <//>`;
}

/** @param {{ names: string[] }} props */
export default function Mqtt({ names: [part, ofTopic, topic] }) {
  if (topic !== undefined) return html`<${Retained} vhost=${ofTopic} topic=${topic} />`;
  const vhost = oneVhost();
  const kind = part === "retained" ? part : "sessions";
  return html`<${Page} title="MQTT" above=${vhost && `Virtual host ${vhost}`}>
    <nav class="tabs" aria-label="MQTT">
      ${Object.entries(LISTS).map(([name, { title }]) => html`<a key=${name} href=${to(["mqtt", name])} aria-current=${name === kind ? "page" : undefined}>${title}</a>`)}
    </nav>
    ${
      vhost !== undefined
        ? html`<${List} kind=${kind} vhost=${vhost} />`
        : vhosts.value
          ? html`<${Empty}>You have no virtual host.<//>`
          : html`<${Awaiting} state=${{ value: {} }} />`
    }
  <//>`;
}
