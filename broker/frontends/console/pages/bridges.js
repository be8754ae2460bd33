// Shovels and federation: what moves messages between this cluster and other brokers, and why it does not.
import { html } from "../lib.js";
import { path, usePoll } from "../api.js";
import { count, duration } from "../format.js";
import { Table } from "../table.js";
import { Awaiting, Badge, Card } from "../ui.js";
import { isShown, vhosts } from "../vhosts.js";
import { ask } from "../actions.js";
import { Form, settingsFrom, vhostField } from "./forms.js";

const TONES = { running: "good", blocked: "warn", terminated: "bad", error: "bad" };
const UPSTREAM = "federation-upstream";
const URI_HINT = "amqp://user:password@host/vhost";

/** A URI without its user, password and query. */
const withoutSecrets = (uri) =>
  String(uri)
    .replace(/\/\/.*@/, "//")
    .split("?")[0];

const named = (name, vhost) =>
  html`<span class="name">${name}${vhost !== "/" && html` <span class="vhost">${vhost}</span>`}</span>`;
const end = (word, uri, name) => html`<div>${word} ${name} <code>${uri}</code></div>`;
const metric = (name, title, rank) => ({
  name,
  title,
  rank,
  isNumber: true,
  value: (row) => row[name],
  cell: (row) => count(row[name]),
});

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

/** A column of buttons. `of` returns a row's confirmations by the label of their button. */
const buttons = (of) => ({
  name: "actions",
  title: html`<span class="hidden">Actions</span>`,
  cell: (row) =>
    Object.entries(of(row)).map(
      ([label, action]) =>
        html`<button type="button" class="quiet" onClick=${() => ask(action)}>${label}</button>`,
    ),
});

const restart = (what, segments, ctl) => ({
  title: `Restart ${what}?`,
  text: "It connects again. Messages that are on their way may arrive twice.",
  button: "Restart",
  request: ["DELETE", path([...segments, "restart"])],
  ctl,
  done: "It was restarted.",
});

const remove = (noun, component, { vhost, name }, text) => ({
  title: `Delete the ${noun} ${name}?`,
  text,
  button: `Delete the ${noun}`,
  isDangerous: true,
  request: ["DELETE", path(["parameters", component, vhost, name])],
  ctl: ["-p", vhost, "clear_parameter", component, name],
  done: `${name} was deleted.`,
});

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
      ["shovels", "vhost", vhost, name],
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
      ["federation-links", "vhost", vhost, id, node || "any"],
      ["restart_federation_link", id],
    ),
  })),
];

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
      html`<code>${[value?.uri ?? []].flat().map(withoutSecrets).join(" ")}</code>`,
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

/** Parses a form's further settings. Unlike those of policies, some are booleans. */
const moreFrom = (text) =>
  Object.fromEntries(
    Object.entries(settingsFrom(text)).map(([key, value]) => [
      key,
      ["true", "false"].includes(value) ? value === "true" : value,
    ]),
  );

/** A form that sets a runtime parameter. `value` turns the entered `fields` into its keys. */
function Parameter({ title, noun, component, fields, start, hint, value, children }) {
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
    request=${(values) => ["PUT", path(["parameters", component, values.vhost, values.name]), { value: whole(values) }]}
    ctl=${(values) => ["-p", values.vhost, "set_parameter", component, values.name, JSON.stringify(whole(values))]}
    children=${() => children}
  />`;
}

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

const endKeys = (side, values) => ({
  [`${side}-uri`]: values[`${side}Uri`] || `amqp:///${encodeURIComponent(values.vhost)}`,
  [`${side}-${values[`${side}Kind`]}`]: values[`${side}Name`],
});

export function Bridges() {
  const polls = [
    usePoll("shovels"),
    usePoll("federation-links"),
    usePoll(`parameters/${UPSTREAM}`),
  ];
  const awaited = polls.find(({ value }) => !value.data);
  if (awaited || !vhosts.value) return html`<${Awaiting} state=${awaited ?? polls[0]} />`;
  const [shovels, links, upstreams] = polls.map(({ value }) => value.data.filter(isShown));
  const list = (title, columns, rows, empty) => html`<${Card} title=${title}>
    <${Table} caption=${title} columns=${columns} rows=${rows} keyOf=${({ vhost, name, id }) => `${vhost}\n${name ?? id}`} empty=${empty} />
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
