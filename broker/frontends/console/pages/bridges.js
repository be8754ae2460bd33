// Shovels and federation: what moves messages between this cluster and other brokers, and why it does not.
import { html } from "../lib.js";
import { apiCall, path, usePoll } from "../api.js";
import { count, duration } from "../format.js";
import { Table } from "../table.js";
import { Awaiting, Badge, Card } from "../ui.js";
import { isShown, vhosts } from "../vhosts.js";
import { ask } from "../actions.js";
import { Form, settingsFrom, vhostField } from "./forms.js";

/**
 * A shovel has a `state`, and a link has a `status`.
 * @typedef {(Api.ShovelRow & { status?: never }) | (Api.FederationLinkRow & { state?: never })} Bridge
 */

/** @type {Record<string, string>} */
const TONES = { running: "good", blocked: "warn", terminated: "bad", error: "bad" };
const UPSTREAM = "federation-upstream";
const URI_HINT = "amqp://user:password@host/vhost";

/**
 * A URI without its user, password and query.
 * @param {unknown} uri
 */
const withoutSecrets = (uri) =>
  String(uri)
    .replace(/\/\/.*@/, "//")
    .split("?")[0];

/**
 * @param {string} name
 * @param {string} vhost
 */
const named = (name, vhost) =>
  html`<span class="name">${name}${vhost !== "/" && html` <span class="vhost">${vhost}</span>`}</span>`;
/**
 * @param {string} word
 * @param {string} uri
 * @param {string} name
 */
const end = (word, uri, name) => html`<div>${word} ${name} <code>${uri}</code></div>`;
/**
 * @param {FieldOf<Api.ShovelRow, number> & keyof Api.FederationLinkRow} name
 * @param {string} title
 * @param {number} [rank]
 * @returns {Column<Bridge>}
 */
const metric = (name, title, rank) => ({
  name,
  title,
  rank,
  isNumber: true,
  value: (row) => row[name],
  cell: (row) => count(row[name]),
});

/** @type {Column<Bridge>[]} */
const STATUS = [
  {
    name: "state",
    title: "State",
    value: ({ state, status }) => state ?? status,
    cell: ({ status, state = status, reason, warning }) =>
      html`<${Badge} tone=${TONES[state]}>${state}<//> ${reason || warning}`,
  },
  metric("forwarded", "Forwarded"),
  metric("backlog", "Backlog", 2),
  {
    ...metric("unconfirmed", "Unconfirmed", 2),
    cell: ({ unconfirmed, oldest_unconfirmed_ms: ms }) =>
      `${count(unconfirmed)}${ms >= 1000 ? ` for ${duration(ms)}` : ""}`,
  },
  metric("unroutable", "Dropped", 3),
  metric("reconnects", "Reconnects", 3),
];

/**
 * A column of buttons. `of` returns a row's confirmations by the label of their button.
 * @template Row
 * @param {(row: Row) => Record<string, Action>} of
 * @returns {Column<Row>}
 */
const buttons = (of) => ({
  name: "actions",
  title: html`<span class="hidden">Actions</span>`,
  cell: (row) =>
    Object.entries(of(row)).map(
      ([label, action]) =>
        html`<button type="button" class="quiet" onClick=${() => ask(action)}>${label}</button>`,
    ),
});

/**
 * @param {string} what
 * @param {ApiCall} request
 * @param {Command} ctl
 * @returns {Action}
 */
const restart = (what, request, ctl) => ({
  title: `Restart ${what}?`,
  text: "It connects again. Messages that are on their way may arrive twice.",
  button: "Restart",
  request,
  ctl,
  done: "It was restarted.",
});

/**
 * @param {string} noun
 * @param {string} component
 * @param {{ vhost: string, name: string }} parameter
 * @param {string} text
 * @returns {Action}
 */
const remove = (noun, component, { vhost, name }, text) => ({
  title: `Delete the ${noun} ${name}?`,
  text,
  button: `Delete the ${noun}`,
  isDangerous: true,
  request: apiCall("DELETE", path(["parameters", component, vhost, name])),
  ctl: ["-p", vhost, "clear_parameter", component, name],
  done: `${name} was deleted.`,
});

/** @type {Column<Api.ShovelRow>[]} */
const SHOVELS = [
  {
    name: "name",
    title: "Shovel",
    value: ({ name }) => name,
    cell: (row) => [
      named(row.name, row.vhost),
      end("from", row.src_uri, row.src_queue ?? row.src_exchange),
      end("to", row.dest_uri, row.dest_queue ?? row.dest_exchange),
    ],
  },
  ...STATUS,
  buttons(({ vhost, name }) => ({
    Restart: restart(
      `the shovel ${name}`,
      apiCall("DELETE", path(["shovels", "vhost", vhost, name, "restart"])),
      ["-p", vhost, "restart_shovel", name],
    ),
    Delete: remove(
      "shovel",
      "shovel",
      { vhost, name },
      "What it has not moved stays in its source queue.",
    ),
  })),
];

/** @type {Column<Api.FederationLinkRow>[]} */
const LINKS = [
  {
    name: "name",
    title: "Link",
    value: (row) => row[row.type],
    cell: (row) => [
      named(`${row.type} ${row[row.type]}`, row.vhost),
      end("from", row.uri, row.upstream),
    ],
  },
  ...STATUS,
  buttons(({ vhost, id, node, upstream }) => ({
    Restart: restart(
      `this link to ${upstream}`,
      apiCall("DELETE", path(["federation-links", "vhost", vhost, id, node || "any", "restart"])),
      ["restart_federation_link", id],
    ),
  })),
];

/** @type {Column<Api.ParameterRow>[]} */
const UPSTREAMS = [
  {
    name: "name",
    title: "Upstream",
    value: ({ name }) => name,
    cell: ({ name, vhost }) => named(name, vhost),
  },
  {
    name: "uri",
    title: "URI",
    cell: ({ value }) =>
      html`<code>${[/** @type {{ uri?: unknown }} */ (value)?.uri ?? []].flat().map(withoutSecrets).join(" ")}</code>`,
  },
  buttons((row) => ({
    Delete: remove(
      "upstream",
      UPSTREAM,
      row,
      "Its links end. Those of exchanges delete their queues at the upstream, with the messages in them.",
    ),
  })),
];

/**
 * Parses a form's further settings. Unlike those of policies, some are booleans.
 * @param {string} text
 */
const moreFrom = (text) =>
  Object.fromEntries(
    Object.entries(settingsFrom(text)).map(([key, value]) => [
      key,
      value === "true" || value === "false" ? value === "true" : value,
    ]),
  );

/**
 * A form that sets a runtime parameter. `value` turns the entered `fields` into its keys.
 * @param {object} props
 * @param {string} props.title
 * @param {string} props.noun
 * @param {string} props.component
 * @param {Field[]} props.fields
 * @param {Record<string, string>} [props.start]
 * @param {string} props.hint
 * @param {(values: Record<string, string>) => object} props.value
 * @param {Content} [props.children]
 */
function Parameter({ title, noun, component, fields, start, hint, value, children }) {
  /** @param {Record<string, string>} values */
  const whole = (values) => ({ ...value(values), ...moreFrom(values.more) });
  return html`<${Form}
    title=${title}
    button=${`Set the ${noun}`}
    done=${`The ${noun} was set.`}
    start=${start}
    fields=${[
      { name: "name", label: "Name", isRequired: true },
      vhostField(),
      ...fields,
      { name: "more", label: "Further settings, one per line", type: "lines", isWide: true, hint },
    ]}
    request=${(values) => apiCall("PUT", path(["parameters", component, values.vhost, values.name]), { value: whole(values) })}
    ctl=${(values) => ["-p", values.vhost, "set_parameter", component, values.name, JSON.stringify(whole(values))]}
    children=${() => children}
  />`;
}

/**
 * @param {string} side
 * @param {string} word
 */
const endFields = (side, word) => [
  { name: `${side}Uri`, label: `${word} URI (empty: this virtual host)`, hint: URI_HINT },
  {
    name: `${side}Kind`,
    label: `${word} type`,
    options: [
      ["queue", "queue"],
      ["exchange", "exchange"],
    ],
  },
  { name: `${side}Name`, label: `${word} name`, isRequired: true },
];

/**
 * @param {string} side
 * @param {Record<string, string>} values
 */
const endKeys = (side, values) => ({
  [`${side}-uri`]: values[`${side}Uri`] || `amqp:///${encodeURIComponent(values.vhost)}`,
  [`${side}-${values[`${side}Kind`]}`]: values[`${side}Name`],
});

export function Bridges() {
  const shovels = usePoll(path(["shovels"]));
  const links = usePoll(path(["federation-links"]));
  const upstreams = usePoll(path(["parameters", UPSTREAM]));
  const polls = [shovels, links, upstreams];
  const awaited = polls.find(({ value }) => !value.data);
  if (awaited || !vhosts.value) return html`<${Awaiting} state=${awaited ?? polls[0]} />`;
  /**
   * @template {{ vhost: string, name?: string, id?: string }} Row
   * @param {string} title
   * @param {Column<NoInfer<Row>>[]} columns
   * @param {Poll<Row[]>} poll
   * @param {string} empty
   */
  const list = (title, columns, poll, empty) => html`<${Card} title=${title}>
    <${Table} caption=${title} columns=${columns} rows=${poll.value.data.filter(isShown)} keyOf=${({ vhost, name, id }) => `${vhost}\n${name ?? id}`} empty=${empty} />
  <//>`;
  return html`${list("Shovels", SHOVELS, shovels, "There are no shovels.")}
    ${list("Federation links", LINKS, links, "There are no links.")}
    ${list("Upstreams", UPSTREAMS, upstreams, "There are no upstreams.")}
    <${Parameter}
      title="Set a shovel"
      noun="shovel"
      component="shovel"
      start=${{ srcKind: "queue", destKind: "queue" }}
      fields=${endFields("src", "Source").flatMap((field, at) => [field, endFields("dest", "Destination")[at]])}
      hint=${"src-exchange-key: order.#\nsrc-delete-after: queue-length"}
      value=${(values) => ({ ...endKeys("src", values), ...endKeys("dest", values) })}
    />
    <${Parameter}
      title="Set an upstream"
      noun="upstream"
      component=${UPSTREAM}
      fields=${[{ name: "uri", label: "URI", isRequired: true, hint: URI_HINT }]}
      hint=${"expires: 3600000\nmax-hops: 2"}
      value=${({ uri }) => ({ uri })}
    >
      <p class="goes">A policy with the setting <code>federation-upstream: NAME</code> links queues or exchanges to it.</p>
    <//>`;
}
