// The cluster's nodes: their free resources, and what would happen if one failed.
import { html, useRef, useSignal } from "../lib.js";
import { apiCall, get, path, usePoll } from "../api.js";
import { Chart, gauges } from "../chart.js";
import { bytes, count, date, duration, latency, many } from "../format.js";
import { chosenVhost, to } from "../route.js";
import { isAdministrator } from "../sign_in.js";
import { Table } from "../table.js";
import {
  Awaiting,
  Badge,
  Card,
  Empty,
  Facts,
  Failure,
  Link,
  Meter,
  Named,
  NodeName,
  Page,
  usePainted,
} from "../ui.js";
import { ask } from "../actions.js";
import { findings, Problems, spans, useEvents, versions } from "./overview.js";
import { Restart } from "./restart.js";

/** @param {{ queues: Api.AffectedQueue[], all: number }} props */
const Names = ({ queues, all }) =>
  html`<details>
    <summary>Which?</summary>
    <ul class="names">
      ${queues.map(({ vhost, name }) => html`<li key=${`${vhost}\n${name}`}><${Link} at=${["queues", vhost, name]}>${name}<//> <span class="muted">${vhost}</span></li>`)}
      ${all > queues.length && html`<li class="muted">and ${count(all - queues.length)} more</li>`}
    </ul>
  </details>`;

/**
 * Describes what would happen to the queues if a node failed.
 * @param {{ loss: Api.NodeLossForecast }} props
 */
export function Loss({ loss }) {
  const successors = Object.entries(loss.successors).map(([node]) => node);
  /** @type {[number: number, tone: string, text: Content][]} */
  const lines = [
    [
      Number(loss.metadata === "stopping"),
      "bad",
      "The other nodes would have no majority, and serve no clients.",
    ],
    [
      loss.stopping,
      "bad",
      html`${many(loss.stopping, "queue")} would be unavailable until a majority of the replicas is back. <${Names} queues=${loss.stopping_queues} all=${loss.stopping} />`,
    ],
    [
      loss.stopping_hidden,
      "bad",
      "Some MQTT sessions, delayed or remembered messages of exchanges, or dead letters of deleted queues would be unavailable until a majority of their replicas is back.",
    ],
    [
      loss.lost,
      "bad",
      html`${many(loss.lost, "queue")} would be lost (transient, only on this node). <${Names} queues=${loss.lost_queues} all=${loss.lost} />`,
    ],
    [
      loss.moving,
      "",
      `${many(loss.moving, "queue")} would elect a new leader on ${successors.join(" or ")}.`,
    ],
    [loss.unaffected, "good", `${many(loss.unaffected, "queue")} would be unaffected.`],
    [loss.connections, "", `${many(loss.connections, "client")} would have to connect elsewhere.`],
  ];
  if (lines.every(([number]) => number === 0))
    return html`<${Empty}>No queue or client would be affected.<//>`;
  return html`<ul class="loss">${lines.filter(([number]) => number > 0).map(([, tone, text], at) => html`<li key=${at} class=${tone}>${text}</li>`)}</ul>`;
}

/** @param {{ name: string, what: string }} props */
function WhatIf({ name, what }) {
  /** @type {Signal<{ loss?: Api.NodeLossForecast, error?: Error }>} */
  const state = useSignal({ loss: undefined, error: null });
  /** @param {EventOf<HTMLDetailsElement>} event */
  const look = async (event) => {
    if (!event.target.open) return;
    try {
      state.value = { loss: await get(path(["warren", "nodes", name, "loss"])), error: null };
    } catch (error) {
      state.value = { loss: undefined, error };
    }
  };
  const { loss, error } = state.value;
  return html`<details class="what-if" onToggle=${look}>
    <summary>If ${what} dies …</summary>
    ${loss ? html`<${Loss} loss=${loss} />` : html`<${Failure} error=${error} />`}
  </details>`;
}

/**
 * @param {string} name
 * @returns {Action}
 */
export const drain = (name) => ({
  title: `Drain ${name}?`,
  text: "Its leaders move to other nodes, and its clients have to connect elsewhere. It accepts no new ones until you revive it.",
  button: "Drain the node",
  request: apiCall("PUT", path(["warren", "nodes", name, "drain"])),
  ctl: ["--node", name, "drain"],
  done: `${name} is being drained.`,
});

/**
 * @param {string} name
 * @returns {Action}
 */
export const revive = (name) => ({
  title: `Revive ${name}?`,
  text: "It accepts clients, and leads queues again.",
  button: "Revive the node",
  request: apiCall("DELETE", path(["warren", "nodes", name, "drain"])),
  ctl: ["--node", name, "revive"],
  done: `${name} is back in service.`,
});

/**
 * Buttons that add replicas of all queues to a node, or remove all its replicas.
 * @param {{ name: string }} props
 */
function Replicas({ name }) {
  const grow = () =>
    ask({
      title: `Put replicas on ${name}?`,
      text: "Every replicated queue that has none there gets one. They copy the messages from the leaders, a few queues at a time.",
      button: "Add the replicas",
      request: apiCall("POST", path(["queues", "quorum", "replicas", "on", name, "grow"]), {
        strategy: "all",
      }),
      ctl: ["grow", name, "all"],
      done: `${name} is getting replicas.`,
    });
  const shrink = () =>
    ask({
      title: `Remove all replicas from ${name}?`,
      text: "Their queues get replicas on other nodes instead. If there are no other nodes, they survive the loss of fewer.",
      button: "Remove the replicas",
      isDangerous: true,
      typed: name,
      request: apiCall("DELETE", path(["queues", "quorum", "replicas", "on", name, "shrink"])),
      ctl: ["shrink", name],
      done: `${name} has no replicas any more.`,
    });
  return html`<div class="actions">
    <button type="button" onClick=${grow}>Add replicas …</button><button type="button" onClick=${shrink}>Remove all replicas …</button>
  </div>`;
}

/**
 * The latest warnings and errors in a node's log. `state` has those of the nodes that have answered.
 * @param {{ name: string, state: Poll<Api.NodeWarnings[]> }} props
 */
function Warnings({
  name,
  state: {
    value: { data, error },
  },
}) {
  const found = error ? undefined : data?.find(({ node }) => node === name)?.warnings;
  /** @param {Api.LoggedWarning} warning */
  const line = ({ at, is_error: isError, text }) => html`<li class=${isError ? "bad" : "warn"}>
    <time datetime=${new Date(at).toISOString()}>${date(at)}</time> ${isError && html`<${Badge} tone="bad">error<//> `}<bdi>${text}</bdi>
  </li>`;
  return html`<div class="events warnings">
    <h3>Recent warnings</h3>
    ${
      found?.length > 0
        ? html`<ol tabindex="0" aria-label=${`Warnings of ${name}, the newest first`}>${found.toReversed().map(line)}</ol>`
        : html`<${Empty}>${found ? "None logged since the node started." : data || error ? "Unknown: the node did not answer." : "Loading …"}<//>`
    }
  </div>`;
}

/**
 * @param {object} props
 * @param {Api.NodeRow} props.node
 * @param {Api.QueuePageNodeShare} [props.placed]
 * @param {string} [props.zone]
 * @param {Poll<Api.NodeWarnings[]>} props.warnings
 */
function Node({ node, placed, zone, warnings }) {
  const logged = isAdministrator.value && html`<${Warnings} name=${node.name} state=${warnings} />`;
  const title = html`${node.name} ${
    !node.running
      ? html`<${Badge} tone="bad">down<//>`
      : node.disk_sickness
        ? html`<${Badge} tone="bad">sick disk<//>`
        : node.being_drained
          ? html`<${Badge} tone="warn">drained<//>`
          : node.mem_alarm || node.disk_free_alarm
            ? html`<${Badge} tone="bad">${node.mem_alarm ? "memory" : "disk"} alarm<//>`
            : html`<${Badge} tone="good">running<//>`
  }`;
  if (!node.running) {
    return html`<${Card} title=${title}>
      <${Empty}>This node is not responding. Queues with replicas on a majority of the other nodes stay available.<//>
      ${logged}
    <//>`;
  }
  const memory = gauges(node, [["mem_used", "Memory", "in", true]]);
  const clients = gauges(node, [["sockets_used", "Connections", "out", true]]);
  const aside =
    isAdministrator.value &&
    html`<button type="button" onClick=${() => ask(node.being_drained ? revive(node.name) : drain(node.name))}>${node.being_drained ? "Revive" : "Drain"} …</button>`;
  return html`<${Card} title=${title} aside=${aside} class="node-card">
    <div class="meters">
      <${Meter} label="Memory" value=${node.mem_used} max=${node.mem_limit} text=${`${bytes(node.mem_used)} of ${bytes(node.mem_limit)}`} />
      <${Meter} label="Connections" value=${node.sockets_used} max=${node.sockets_total} text=${`${count(node.sockets_used)} of ${count(node.sockets_total)}`} />
      ${
        node.amqp_connections_max < node.sockets_total &&
        html`<${Meter} label="AMQP connections" value=${node.amqp_connections} max=${node.amqp_connections_max} text=${`${count(node.amqp_connections)} of ${count(node.amqp_connections_max)}`} />`
      }
      <${Meter} label="Files and sockets" value=${node.fd_used} max=${node.fd_total} text=${`${count(node.fd_used)} of ${count(node.fd_total)}`} />
    </div>
    <${Facts}
      of=${[
        ["Version", node.warren_version],
        ["Zone", zone],
        ["Leaders", count(placed?.leaders)],
        ["Replicas", count(placed?.replicas)],
        ["Up for", duration(node.uptime)],
        [
          "Free disk",
          html`${bytes(node.disk_free)} <small class="muted">alarm at ${bytes(node.disk_free_limit)}</small>`,
        ],
        ["Disk sync", latency(node.log_sync_ms)],
        ["Commit", latency(node.commit_ms)],
        ["Processors", count(node.processors)],
        ["Process", node.os_pid],
      ]}
    />
    <${WhatIf} name=${node.name} what="this node" />
    ${zone && html`<${WhatIf} name=${zone} what=${`zone ${zone}`} />`}
    ${isAdministrator.value && html`<${Replicas} name=${node.name} />`}
    <${Chart} title="Memory" ...${memory} format=${bytes} height=${130} isPart />
    <${Chart} title="Connections" ...${clients} format=${count} height=${110} isPart />
    ${logged}
  <//>`;
}

/** @param {Partial<Api.ReplicaLag>} props */
function Role({ role, lag }) {
  if (!role) return html`<span class="muted">–</span>`;
  /** @type {Record<string, string>} */
  const tones = { leader: "good", down: "bad", crashed: "bad" };
  const tone = tones[role];
  return html`<${Badge} tone=${tone}>${role}<//> ${role !== "leader" && lag !== null && html`<span class="muted number">lag ${count(lag)}</span>`}`;
}

/**
 * A table of queues and nodes: where the leaders and replicas are, and how many log entries each replica lags behind.
 * @param {{ nodes: Api.NodeRow[], search: Signal<string>, state: Poll<Api.QueuePage> }} props
 */
function Placement({ nodes, search, state }) {
  const { data, where } = state.value;
  /** @type {Column<Api.QueuePageRow>[]} */
  const columns = [
    {
      name: "",
      title: "Queue",
      cell: ({ vhost, name }) => html`<${Named} kind="queues" vhost=${vhost} name=${name} />`,
    },
    ...nodes.map(({ name }) => ({
      name,
      title: html`<${NodeName} name=${name} />`,
      cell: (/** @type {Api.QueuePageRow} */ { replicas }) =>
        html`<${Role} ...${replicas[name]} />`,
    })),
  ];
  return html`<${Card} title="Leaders and replicas">
    <div class="filters">
      <input type="search" value=${search.value} onInput=${(event) => (search.value = event.target.value)} placeholder="Part of the name" aria-label="Search queues by name" />
      <span class="muted">${data?.matched > data?.items.length && `The ${data.items.length} busiest of ${count(data.matched)} queues. `}Lag is counted in log entries.</span>
    </div>
    ${
      data
        ? html`<${Table} caption="Replicas by node" columns=${columns} rows=${data.items} query=${where} topPx=${880} keyOf=${({ vhost, name }) => `${vhost}\n${name}`} empty="No queues." />`
        : html`<${Awaiting} state=${state} />`
    }
  <//>`;
}

const rebalance = () =>
  ask({
    title: "Rebalance the leaders?",
    text: "Leaders move until each node has about the same number. Clients see a pause of a few milliseconds.",
    button: "Rebalance the leaders",
    request: apiCall("POST", path(["rebalance", "queues"])),
    ctl: ["rebalance", "all"],
    done: "The leaders are moving.",
  });

/** @param {{ names: string[] }} props */
export default function Nodes({ names }) {
  const state = usePoll(path(["nodes"], spans("node_stats")));
  const search = useSignal("");
  const queues = usePoll(
    path(["warren", "queues"], {
      vhost: chosenVhost.value,
      search: search.value,
      count: 20,
      sort: "rate_in",
      reverse: true,
      replicas: true,
    }),
  );
  // The per-node counts cover only queues that match the filters, so the totals need a second, unfiltered request.
  const isFiltered = search.value || chosenVhost.value;
  const unfiltered = usePoll(
    isFiltered ? path(["warren", "queues"], { count: 0, replicas: true }) : null,
  );
  const redundancy = usePoll(path(["warren", "redundancy"])).value.data;
  const warnings = usePoll(
    isAdministrator.value && names[0] !== "restart" ? path(["warren", "warnings"]) : null,
  );
  /** @param {Api.NodeRow} node */
  const zoneOf = (node) => redundancy?.nodes.find(({ name }) => name === node.name)?.zone;
  /** @type {Ref<Api.QueuePage["nodes"]>} */
  const totals = useRef(null);
  const source = isFiltered ? unfiltered.value : queues.value;
  if (source.data && !source.where.includes("search=")) totals.current = source.data.nodes;
  const nodes = state.value.data;
  useEvents(usePainted(nodes && queues.value.data));
  if (names[0] === "restart") return html`<${Restart} nodes=${nodes} />`;
  const aside =
    isAdministrator.value &&
    html`<a class="button" href=${to(["nodes", "restart"])}>Rolling restart</a><button type="button" onClick=${rebalance}>Rebalance leaders …</button>`;
  return html`<${Page} title="Nodes" aside=${aside}>
    ${
      nodes
        ? html`<${Failure} error=${state.value.error} /><${Problems} of=${[...versions(nodes), ...findings(redundancy)]} /><div class="columns">${nodes.map((node) => html`<${Node} key=${node.name} node=${node} placed=${totals.current?.[node.name]} zone=${zoneOf(node)} warnings=${warnings} />`)}</div>
          <${Placement} nodes=${nodes} search=${search} state=${queues} />`
        : html`<${Awaiting} state=${state} />`
    }
  <//>`;
}
