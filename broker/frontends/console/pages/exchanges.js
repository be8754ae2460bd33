// Exchanges and their bindings.
import { html, useSignal } from "../lib.js";
import { apiCall, path, usePoll } from "../api.js";
import { many, rate } from "../format.js";
import { canDeclare, canWrite, may } from "../rights.js";
import { adjust, go, route } from "../route.js";
import { Table } from "../table.js";
import { Awaiting, Badge, Card, Empty, Facts, Failure, Link, Named, Page } from "../ui.js";
import { shownVhosts } from "../vhosts.js";
import { ask, asUser, bindingCommand } from "../actions.js";
import { Balance } from "./balance.js";
import { Form, settingsFrom, vhostField } from "./forms.js";
import { Publisher } from "./publish.js";
import { ExchangeTail } from "./tail.js";

/** @type {(name: StatisticOf<Api.ExchangeMessages>) => (row: Api.ExchangeRow) => number} */
const flow = (name) => (row) => row.message_stats?.[`${name}_details`]?.rate ?? 0;
/** @param {Api.ExchangeRow} row */
const unroutable = (row) => flow("return_unroutable")(row) + flow("drop_unroutable")(row);

/** @type {Column<Api.ExchangeRow>[]} */
const EXCHANGES = [
  {
    name: "name",
    title: "Name",
    cell: ({ vhost, name }) => html`<${Named} kind="exchanges" vhost=${vhost} name=${name} />`,
  },
  {
    name: "type",
    title: "Type",
    cell: ({ type, internal }) => html`${type}${internal && html` <${Badge}>internal<//>`}`,
  },
  { name: "policy", title: "Policy", rank: 3, cell: ({ policy }) => policy },
  {
    name: "message_stats.publish_in_details.rate",
    title: "In",
    isNumber: true,
    cell: (row) => rate(flow("publish_in")(row)),
  },
  {
    name: "message_stats.publish_out_details.rate",
    title: "Out",
    rank: 2,
    isNumber: true,
    cell: (row) => rate(flow("publish_out")(row)),
  },
  {
    name: "message_stats.drop_unroutable_details.rate",
    title: "Unroutable",
    rank: 2,
    isNumber: true,
    cell: (row) =>
      unroutable(row) > 0 ? html`<${Badge} tone="bad">${rate(unroutable(row))}<//>` : "–",
  },
];

const TYPES = [
  "direct",
  "fanout",
  "topic",
  "headers",
  "x-consistent-hash",
  "x-delayed-message",
  "x-message-deduplication",
  "x-random",
  "x-recent-history",
];

/**
 * Declares an exchange.
 * @param {{ vhosts: string[] }} props
 */
function New({ vhosts }) {
  if (vhosts.length === 0) return html`<${Empty}>Your user may not declare exchanges here.<//>`;
  return html`<${Form}
    title="New exchange"
    button="Declare the exchange"
    done="The exchange was declared."
    start=${{ type: "topic" }}
    fields=${[
      { name: "name", label: "Name", isRequired: true },
      vhostField(vhosts),
      { name: "type", label: "Type", options: TYPES.map((type) => [type, type]) },
      {
        name: "settings",
        label: "Arguments, one per line",
        type: "lines",
        isWide: true,
        hint: "alternate-exchange: unrouted",
      },
    ]}
    request=${({ name, vhost, type, settings }) => apiCall("PUT", path(["exchanges", vhost, name]), { type, durable: true, arguments: settingsFrom(settings) })}
    ctl=${({ name, vhost, type, settings }) => asUser(vhost, "declare_exchange", [name], { type, arguments: settingsFrom(settings) })}
  />`;
}

function Exchanges() {
  const { search = "", sort = "", reverse = "", page = "1", vhost } = route.value.parameters;
  const state = usePoll(
    path(vhost ? ["exchanges", vhost] : ["exchanges"], {
      page,
      page_size: 100,
      name: search,
      sort,
      sort_reverse: reverse,
    }),
  );
  const { data, error } = state.value;
  const vhosts = shownVhosts.value.filter((name) => canDeclare(name));
  const isNew = Boolean(route.value.parameters.new);
  const aside = html`${data && html`<span class="muted" role="status">${many(data.filtered_count, "exchange")}</span>`}
    ${
      vhosts.length > 0 &&
      html`<button type="button" aria-expanded=${isNew} onClick=${() => adjust({ new: isNew ? "" : true })}>New exchange</button>`
    }`;
  return html`<${Page} title="Exchanges" aside=${aside}>
    ${isNew && html`<${New} vhosts=${vhosts} />`}
    <form class="filters" role="search" onSubmit=${(event) => event.preventDefault()}>
      <input type="search" value=${search} placeholder="Part of the name" aria-label="Search exchanges"
        onInput=${(event) => adjust({ search: event.target.value, page: "" })} />
    </form>
    <${Failure} error=${error} />
    ${
      data
        ? html`<${Table} caption="Exchanges" columns=${EXCHANGES} rows=${data.items} query=${state.value.where} keyOf=${(row) => `${row.vhost}\n${row.name}`} sort=${sort}
          isReversed=${reverse === "true"} onSort=${(name, isReversed) => adjust({ sort: name, reverse: isReversed ? "true" : "", page: "" })}
          empty="No exchange matches." />
        ${
          data.page_count > 1 &&
          html`<nav class="pager" aria-label="Pages of the list">
          <button type="button" disabled=${data.page <= 1} onClick=${() => adjust({ page: data.page - 1 })}>Previous</button>
          <span>Page ${data.page} of ${data.page_count}</span>
          <button type="button" disabled=${data.page >= data.page_count} onClick=${() => adjust({ page: data.page + 1 })}>Next</button>
        </nav>`
        }`
        : !error && html`<${Awaiting} state=${state} />`
    }
  <//>`;
}

/** @type {Column<Api.BindingRow>[]} */
const BINDINGS = [
  {
    name: "destination",
    title: "To",
    value: (row) => row.destination,
    cell: ({ destination_type: kind, vhost, destination }) =>
      html`<${Link} class="name" at=${[kind === "queue" ? "queues" : "exchanges", vhost, destination]}>${destination}<//>${kind !== "queue" && " (exchange)"}`,
  },
  {
    name: "key",
    title: "Routing key",
    value: (row) => row.routing_key,
    cell: ({ routing_key: key, arguments: given }) =>
      html`<code>${key}</code>${Object.keys(given).length > 0 && html`<small><code>${JSON.stringify(given)}</code></small>`}`,
  },
  {
    name: "delete",
    title: html`<span class="hidden">Delete</span>`,
    cell: (row) => {
      const kind = row.destination_type === "queue" ? "q" : "e";
      const remove = () =>
        ask({
          title: "Delete this binding?",
          text: `Messages with the key '${row.routing_key}' no longer go from ${row.source} to ${row.destination}.`,
          button: "Delete binding",
          isDangerous: true,
          request: apiCall(
            "DELETE",
            path([
              "bindings",
              row.vhost,
              "e",
              row.source,
              kind,
              row.destination,
              row.properties_key,
            ]),
          ),
          ctl: bindingCommand("delete", row),
          done: "The binding was deleted.",
        });
      return (
        row.source &&
        may("read", row.vhost, row.source) &&
        may("write", row.vhost, row.destination) &&
        html`<button type="button" class="quiet" onClick=${remove}>Delete</button>`
      );
    },
  },
];

/** @param {{ vhost: string, name: string }} props */
function Bind({ vhost, name }) {
  const form = useSignal({ queue: "", key: "" });
  /** @type {(field: "queue" | "key") => (event: FieldEvent) => void} */
  const set = (field) => (event) => (form.value = { ...form.value, [field]: event.target.value });
  const { queue, key } = form.value;
  /** @param {Event} event */
  const bind = (event) => {
    event.preventDefault();
    ask({
      title: `Bind ${queue} to ${name}?`,
      text: `Messages with the key '${key}' will go to ${queue} as well.`,
      button: "Bind",
      request: apiCall("POST", path(["bindings", vhost, "e", name, "q", queue]), {
        routing_key: key,
      }),
      ctl: bindingCommand("declare", {
        vhost,
        source: name,
        destination_type: "queue",
        destination: queue,
        routing_key: key,
      }),
      done: `${queue} was bound.`,
    });
  };
  return html`<form class="filters" onSubmit=${bind}>
    <input value=${queue} onInput=${set("queue")} placeholder="Queue" aria-label="Queue to bind" required />
    <input value=${key} onInput=${set("key")} placeholder="Routing key" aria-label="Routing key of the binding" />
    <button>Bind …</button>
  </form>`;
}

/** @param {{ vhost: string, name: string }} props */
function Exchange({ vhost, name }) {
  // The default exchange has an empty name, which a path cannot have at its end.
  /** @type {["exchanges", vhost: string, name: string]} */
  const place = ["exchanges", vhost, name || "amq.default"];
  const state = usePoll(path(place));
  const bound = usePoll(name ? path([...place, "bindings", "source"]) : null, 15_000);
  const { data: exchange, error } = state.value;
  const above = html`<${Link} at=${["exchanges"]}>Exchanges<//> in ${vhost}`;
  const title = name || "Default exchange";
  if (!exchange) {
    return html`<${Page} title=${title} above=${above}>
      ${error?.status === 404 ? html`<${Empty}>There is no such exchange.<//>` : html`<${Awaiting} state=${state} />`}
    <//>`;
  }
  const remove = () =>
    ask({
      title: `Delete ${name}?`,
      text: `This deletes the exchange${exchange.counts_from ? ", the messages that it delays," : ""} and its bindings. Publishing to it will fail.`,
      button: "Delete the exchange",
      isDangerous: true,
      typed: name,
      request: apiCall("DELETE", path(place)),
      ctl: asUser(vhost, "delete_exchange", [name]),
      done: `${name} was deleted.`,
      afterwards: () => go(["exchanges"]),
    });
  const isOwn = name && !name.startsWith("amq.") && may("configure", vhost, name);
  const showsScheduled = exchange.type === "x-delayed-message" && may("read", vhost, name);
  const aside = html`${showsScheduled && html`<${Link} at=${["scheduled", vhost, name]} class="button main">Scheduled messages<//>`}
    ${isOwn && html`<button type="button" class="danger" onClick=${remove}>Delete</button>`}`;
  return html`<${Page} title=${title} above=${above} aside=${aside}>
    <div class="columns">
      <${Card} title="Details">
        <${Facts} of=${[
          ["Type", exchange.type],
          ["In", rate(flow("publish_in")(exchange))],
          ["Out to queues", rate(flow("publish_out")(exchange))],
          ["Unroutable", rate(unroutable(exchange))],
          ["Durability", exchange.durable ? "durable" : "transient"],
          ["Policy", exchange.policy],
          [
            "Arguments",
            Object.keys(exchange.arguments).length > 0 &&
              html`<code>${JSON.stringify(exchange.arguments)}</code>`,
          ],
        ]} />
      <//>
      <${Card} title="Bindings" class="wide">
        ${name && may("read", vhost, name) && canWrite(vhost) && html`<${Bind} vhost=${vhost} name=${name} />`}
        ${bound.value.data?.length > 500 && html`<p class="muted">The first 500 of ${many(bound.value.data.length, "binding")}.</p>`}
        ${
          !name
            ? html`<${Empty}>The default exchange routes each message to the queue that its routing key names.<//>`
            : bound.value.data
              ? html`<${Table} caption="Bindings" columns=${BINDINGS} rows=${bound.value.data.slice(0, 500)} keyOf=${(row) => `${row.destination_type}\n${row.destination}\n${row.properties_key}`}
              empty="Nothing is bound: what is published here is dropped." />`
              : html`<${Awaiting} state=${bound} />`
        }
      <//>
    </div>
    <${Balance} of=${exchange} />
    ${name && may("read", vhost, name) && html`<${ExchangeTail} exchange=${exchange} />`}
    ${!exchange.internal && may("write", vhost, name || "amq.default") && html`<${Publisher} vhost=${vhost} exchange=${name} />`}
  <//>`;
}

/** @param {{ names: string[] }} props */
export default function Pages({ names }) {
  return names.length > 0
    ? html`<${Exchange} vhost=${names[0]} name=${names[1] ?? ""} />`
    : html`<${Exchanges} />`;
}
