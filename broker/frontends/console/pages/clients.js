// Client connections and their channels, or their AMQP 1.0 sessions and links.
import { html } from "../lib.js";
import { apiCall, path, usePoll } from "../api.js";
import { bytes, count, date, duration, many, rate } from "../format.js";
import { adjust, go, route } from "../route.js";
import { Table } from "../table.js";
import { Awaiting, Badge, Card, Empty, Facts, Failure, Link, NodeName, Page } from "../ui.js";
import { ask } from "../actions.js";

const SCREEN = 50;
/** @type {Record<string, string>} */
const STATES = { running: "good", flow: "warn", blocked: "bad", blocking: "warn" };

/**
 * Why a node does not read from a connection.
 * @type {Record<string, string>}
 */
const REASONS = {
  alarm: "a node is short of memory or disk space",
  commit: "its queues are still storing what it has sent",
  unread_output: "it does not read what it is sent",
  auth_backend: "its login backend has yet to answer",
  waiting_channel: "its channels wait for answers",
  metadata: "its node is slow to apply declarations",
  direct_replies: "its direct replies are on their way",
  input_budget: "the node's memory for input is used up",
  in_flight_budget: "the node has too many publishes in flight",
  output_budget: "the node's memory for output is used up",
};

/** @param {{ state: string, reason?: string }} props */
const State = ({ state, reason }) =>
  html`<${Badge} tone=${STATES[state] ?? ""}>${state}<//>${reason && html` <small class="muted">${REASONS[reason] ?? reason}</small>`}`;

/** @param {Api.ConnectionRow} connection */
const isMqtt = (connection) => connection.protocol.includes("MQTT");
/** @param {Api.ConnectionRow} connection */
const ownName = (connection) =>
  connection.user_provided_name || (isMqtt(connection) && connection.client_properties.client_id);

/**
 * The client's own name for the connection, and its addresses.
 * @param {{ connection: Api.ConnectionRow }} props
 */
const Client = ({ connection }) =>
  html`<${Link} at=${["connections", connection.name]}>${String(ownName(connection) || connection.name)}<//>
    ${ownName(connection) && html`<small class="muted">${connection.name}</small>`}`;

/** @type {Column<Api.ConnectionRow>[]} */
const CONNECTIONS = [
  {
    name: "name",
    title: "Client",
    cell: (connection) => html`<span class="name"><${Client} connection=${connection} /></span>`,
  },
  {
    name: "state",
    title: "State",
    cell: ({ state, flow_reason }) => html`<${State} state=${state} reason=${flow_reason} />`,
  },
  { name: "user", title: "User", rank: 2, cell: ({ user }) => user },
  { name: "vhost", title: "Virtual host", rank: 3, cell: ({ vhost }) => vhost },
  { name: "protocol", title: "Protocol", rank: 3, cell: ({ protocol }) => protocol },
  {
    name: "channels",
    title: "Channels",
    rank: 2,
    isNumber: true,
    cell: ({ channels }) => count(channels),
  },
  {
    name: "recv_oct_details.rate",
    title: "Sends",
    rank: 2,
    isNumber: true,
    cell: (row) => `${bytes(row.recv_oct_details.rate)}/s`,
  },
  {
    name: "send_oct_details.rate",
    title: "Receives",
    rank: 2,
    isNumber: true,
    cell: (row) => `${bytes(row.send_oct_details.rate)}/s`,
  },
  {
    name: "client",
    title: "Library",
    isSortable: false,
    rank: 3,
    cell: ({ client_properties: { product, version } }) =>
      [product, version].filter((text) => typeof text === "string").join(" "),
  },
  { name: "node", title: "Node", rank: 3, cell: ({ node }) => html`<${NodeName} name=${node} />` },
  {
    name: "connected_at",
    title: "Since",
    rank: 3,
    isNumber: true,
    cell: (row) => duration(Date.now() - row.connected_at),
  },
];

/** @type {Column<Api.ChannelRow>[]} */
const CHANNELS = [
  {
    name: "name",
    title: "Channel",
    cell: (row) =>
      html`<${Link} class="name" at=${["connections", row.connection_details.name]}>${row.name}<//>`,
  },
  {
    name: "consumer_count",
    title: "Consumers",
    isNumber: true,
    value: (row) => row.consumer_count,
    cell: (row) => count(row.consumer_count),
  },
  {
    name: "messages_unacknowledged",
    title: "Unacked",
    isNumber: true,
    value: (row) => row.messages_unacknowledged,
    cell: (row) => count(row.messages_unacknowledged),
  },
  {
    name: "prefetch_count",
    title: "Prefetch",
    rank: 2,
    isNumber: true,
    value: (row) => row.prefetch_count,
    cell: (row) => (row.prefetch_count ? count(row.prefetch_count) : "no limit"),
  },
  {
    name: "messages_unconfirmed",
    title: "Unconfirmed",
    rank: 2,
    isNumber: true,
    value: (row) => row.messages_unconfirmed,
    cell: (row) => (row.confirm ? count(row.messages_unconfirmed) : "–"),
  },
  {
    name: "message_stats.publish_details.rate",
    title: "Publishes",
    rank: 2,
    isNumber: true,
    value: (row) => row.message_stats?.publish_details?.rate ?? 0,
    cell: (row) => rate(row.message_stats?.publish_details?.rate),
  },
  {
    name: "message_stats.deliver_get_details.rate",
    title: "Deliveries",
    rank: 2,
    isNumber: true,
    value: (row) => row.message_stats?.deliver_get_details?.rate ?? 0,
    cell: (row) => rate(row.message_stats?.deliver_get_details?.rate),
  },
];

/**
 * @template {string} Name
 * @param {Name} name
 * @param {string} title
 * @param {number} [rank]
 * @returns {Column<Record<NoInfer<Name>, number>>}
 */
const metric = (name, title, rank) => ({
  name,
  title,
  rank,
  isNumber: true,
  value: (row) => row[name],
  cell: (row) => count(row[name]),
});
/**
 * @template {string} Name
 * @param {Name} name
 * @param {string} title
 * @param {number} [rank]
 * @param {string} [absent]
 * @returns {Column<Record<NoInfer<Name>, unknown>>}
 */
const label = (name, title, rank, absent) => ({
  name,
  title,
  rank,
  value: (row) => row[name],
  cell: (row) => html`<span class="name">${row[name] ?? absent}</span>`,
});

/** @type {Column<Api.Amqp10SessionRow>[]} */
const SESSIONS = [
  label("channel_number", "Session"),
  metric("outgoing_unsettled_deliveries", "Unsettled"),
  metric("incoming_window", "Node's window", 2),
  metric("remote_incoming_window", "Client's window", 2),
];
const LINK = [
  label("link_name", "Link", 3),
  metric("channel_number", "Session", 3),
  metric("credit", "Credit"),
  metric("delivery_count", "Deliveries", 2),
];
/** @type {Column<Api.IncomingLink & { channel_number: number }>[]} */
const INCOMING = [
  label("target_address", "Target", 1, "named by each message"),
  ...LINK,
  metric("unconfirmed_messages", "Unconfirmed", 2),
];
/** @type {Column<Api.OutgoingLink & { channel_number: number }>[]} */
const OUTGOING = [
  label("source_address", "Source"),
  ...LINK,
  {
    name: "filter",
    title: "Filters",
    rank: 2,
    cell: ({ filter }) =>
      html`<span class="name">${filter.map(({ name, value }) => `${name}: ${JSON.stringify(value)}`).join(", ")}</span>`,
  },
];

/** @param {{ name: string }} props */
function SessionsOf({ name }) {
  const state = usePoll(path(["connections", name, "sessions"]));
  const sessions = state.value.data;
  if (!sessions) return html`<${Awaiting} state=${state} />`;
  /**
   * @template {"incoming_links" | "outgoing_links"} Kind
   * @param {Kind} field
   * @returns {(Api.Amqp10SessionRow[Kind][number] & { channel_number: number })[]}
   */
  const links = (field) =>
    sessions.flatMap((session) =>
      session[field].map((link) => ({ ...link, channel_number: session.channel_number })),
    );
  /**
   * @template {{ channel_number: number, handle?: number }} Row
   * @param {string} title
   * @param {Column<NoInfer<Row>>[]} columns
   * @param {Row[]} rows
   */
  const card = (title, columns, rows) =>
    html`<${Card} title=${title}><${Table} caption=${title} columns=${columns} rows=${rows} keyOf=${(row) => `${row.channel_number} ${row.handle}`} /><//>`;
  return [
    card("Sessions", SESSIONS, sessions),
    card("Publishing links", INCOMING, links("incoming_links")),
    card("Consuming links", OUTGOING, links("outgoing_links")),
  ];
}

/** @param {{ name: string }} props */
function ChannelsOf({ name }) {
  const state = usePoll(path(["connections", name, "channels"]));
  return html`<${Card} title="Channels">
    ${
      state.value.data
        ? html`<${Table} caption="Channels" columns=${CHANNELS} rows=${state.value.data} keyOf=${(row) => row.name} empty="It has no channel." />`
        : html`<${Awaiting} state=${state} />`
    }
  <//>`;
}

/**
 * The row of each list that `Listed` shows.
 * @typedef {{ connections: Api.ConnectionRow, channels: Api.ChannelRow, consumers: Api.ConsumerRow }} Rows
 */

/**
 * @param {keyof Rows} of
 * @param {string} vhost
 * @param {{ page: string, page_size: number, name: string, sort: string, sort_reverse: string }} query
 */
function listPath(of, vhost, query) {
  if (!vhost) return path([of], query);
  return of === "consumers" ? path([of, vhost], query) : path(["vhosts", vhost, of], query);
}

/**
 * A list that the node searches, sorts and cuts into pages.
 * @template {keyof Rows} Of
 * @param {object} props
 * @param {string} props.title
 * @param {Of} props.of
 * @param {Column<Rows[Of]>[]} props.columns
 * @param {string} props.one
 * @param {string} [props.hint]
 * @param {(row: Rows[Of]) => string} props.keyOf
 * @param {Record<string, string>} [props.defaults]
 */
export function Listed({ title, of, columns, one, hint = "Address or port", keyOf, defaults }) {
  const {
    search = "",
    sort = "",
    reverse = "",
    page = "1",
    vhost,
  } = { ...defaults, ...route.value.parameters };
  const state = usePoll(
    listPath(of, vhost, {
      page,
      page_size: SCREEN,
      name: search,
      sort,
      sort_reverse: reverse,
    }),
  );
  const { data, error } = state.value;
  /** @param {number} by */
  const turn = (by) => () => adjust({ page: Number(page) + by });
  return html`<${Page} title=${title} aside=${data && html`<span class="muted" role="status">${many(data.filtered_count, one)}</span>`}>
    <form class="filters" role="search" onSubmit=${(event) => event.preventDefault()}>
      <input type="search" value=${search} placeholder=${hint} aria-label=${`Search ${title.toLowerCase()}`}
        onInput=${(event) => adjust({ search: event.target.value, page: "" })} />
    </form>
    <${Failure} error=${error} />
    ${
      !data
        ? !error && html`<${Awaiting} state=${state} />`
        : html`<${Table} caption=${title} columns=${columns} rows=${/** @type {Rows[Of][]} */ (data.items)} query=${state.value.where} keyOf=${keyOf} sort=${sort} isReversed=${reverse === "true"}
            onSort=${(name, isReversed) => adjust({ sort: name, reverse: isReversed, page: "" })}
            empty=${search ? `No ${one} matches.` : `There are no ${one}s.`} />
          ${
            data.page_count > 1 &&
            html`<nav class="pager" aria-label="Pages of the list">
            <button type="button" disabled=${data.page <= 1} onClick=${turn(-1)}>Previous</button>
            <span>Page ${count(data.page)} of ${count(data.page_count)}</span>
            <button type="button" disabled=${data.page >= data.page_count} onClick=${turn(1)}>Next</button>
          </nav>`
          }`
    }
  <//>`;
}

/**
 * @param {string} name
 * @param {() => void} afterwards
 */
export const closeConnection = (name, afterwards) =>
  ask({
    title: "Close this connection?",
    text: "Its unacknowledged messages are requeued. Most clients reconnect automatically.",
    button: "Close the connection",
    isDangerous: true,
    request: apiCall("DELETE", path(["connections", name])),
    ctl: ["close_connection", name, "Closed by an operator"],
    done: "The connection was closed.",
    afterwards,
  });

/** @param {{ name: string }} props */
function Connection({ name }) {
  const state = usePoll(path(["connections", name]));
  const { data: connection, error } = state.value;
  const above = html`<${Link} at=${["connections"]}>Connections<//>`;
  if (!connection) {
    return html`<${Page} title=${name} above=${above}>
      ${error?.status === 404 ? html`<${Empty}>This connection has ended.<//>` : html`<${Awaiting} state=${state} />`}
    <//>`;
  }
  const close = () => closeConnection(name, () => go(["connections"]));
  const { capabilities, ...properties } = connection.client_properties;
  /** @param {unknown} value */
  const text = (value) => (typeof value === "object" ? JSON.stringify(value) : String(value));
  return html`<${Page} title=${String(ownName(connection) || name)} above=${above}
    aside=${html`<button type="button" class="danger" onClick=${close}>Close</button>`}>
    <div class="columns">
      <${Card} title="Connection">
        <${Facts} of=${[
          ["State", html`<${State} state=${connection.state} reason=${connection.flow_reason} />`],
          ["From", `${connection.peer_host}:${connection.peer_port}`],
          ["Protocol", connection.protocol],
          ["Container", connection.container_id],
          ["Node", connection.node],
          ["User", connection.user],
          ["Virtual host", connection.vhost],
          ["Since", date(connection.connected_at)],
          [
            "Encrypted",
            connection.ssl ? `${connection.ssl_protocol} ${connection.ssl_cipher}` : "no",
          ],
          ["Heartbeat", connection.timeout ? `${connection.timeout} s` : "none"],
          [
            "Sends",
            `${bytes(connection.recv_oct_details.rate)}/s, ${bytes(connection.recv_oct)} in all`,
          ],
          [
            "Receives",
            `${bytes(connection.send_oct_details.rate)}/s, ${bytes(connection.send_oct)} in all`,
          ],
        ]} />
      <//>
      <${Card} title="Client properties">
        <${Facts} of=${Object.entries(properties).map(([key, value]) => [key, text(value)])} />
      <//>
    </div>
    ${
      isMqtt(connection)
        ? html`<p><${Link} at=${["mqtt", "sessions"]} with=${{ vhost: connection.vhost, prefix: /** @type {string} */ (properties.client_id) }}>Its session and subscriptions<//></p>`
        : html`<${connection.protocol === "AMQP 1-0" ? SessionsOf : ChannelsOf} name=${name} />`
    }
  <//>`;
}

/** @param {{ names: string[] }} props */
export default function Connections({ names }) {
  if (names[0] !== undefined) return html`<${Connection} name=${names[0]} />`;
  return html`<${Listed} title="Connections" of="connections" columns=${CONNECTIONS} one="connection" keyOf=${(row) => row.name} />`;
}

export const Channels = () =>
  html`<${Listed} title="Channels" of="channels" columns=${CHANNELS} one="channel" keyOf=${(row) => row.name} />`;
