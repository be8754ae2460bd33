// The overview: rates, backlog, problems and events.
import { html, useEffect } from "../lib.js";
import { path, usePoll } from "../api.js";
import { Chart, events, gauges, pointed, rates, Spark, toneOf } from "../chart.js";
import { bytes, count, date, duration, metric, many, rate, short, time } from "../format.js";
import { chosenVhost, RANGES, range, to } from "../route.js";
import { isMonitor } from "../sign_in.js";
import { Awaiting, Badge, Card, Empty, Link, Meter, Named, Page, usePainted } from "../ui.js";

/** @typedef {[tone: string, text: Content]} Problem */

/**
 * Queue problems by their API name: `[tone, label, singular text, plural text]`.
 * @type {Record<Api.Attention, string[]>}
 */
export const ATTENTION = {
  unavailable: ["bad", "No leader", "queue has no leader", "queues have no leader"],
  partitioned: [
    "bad",
    "Partitioned",
    "queue is cut off from a node",
    "queues are cut off from a node",
  ],
  paused: ["warn", "Paused", "queue is paused", "queues are paused"],
  degraded: ["warn", "Replica down", "queue has a replica down", "queues have a replica down"],
  looping: ["bad", "Message loops", "queue has a looping message", "queues have a looping message"],
  dead_letters_stuck: [
    "bad",
    "Dead letters stuck",
    "queue cannot hand on its dead letters",
    "queues cannot hand on their dead letters",
  ],
  no_consumers: [
    "warn",
    "No consumers",
    "queue has messages and no consumer",
    "queues have messages and no consumer",
  ],
  stuck: ["warn", "Worker stalled", "queue has a stalled worker", "queues have a stalled worker"],
  growing: ["warn", "Growing", "queue is growing", "queues are growing"],
  nearly_full: ["warn", "Nearly full", "queue is nearly full", "queues are nearly full"],
};

/**
 * Query parameters that request the history of these groups of statistics.
 * @template {string} Group
 * @param {...Group} groups
 */
export function spans(...groups) {
  const [, age, step] = RANGES[range.value];
  const parameters = groups.flatMap((group) => [
    [`${group}_age`, age],
    [`${group}_incr`, step],
  ]);
  return /** @type {Record<`${Group}_${"age" | "incr"}`, number>} */ (
    Object.fromEntries(parameters)
  );
}

/** @param {{ label: string, value: string, colour?: string, note?: string }} props */
const Tile = ({ label, value, colour, note }) =>
  html`<div class="tile" style=${{ "--of": colour && `var(--${colour})` }}>
    <dt>${label}</dt>
    <dd>${value}${note && html`<small>${note}</small>`}</dd>
  </div>`;

/**
 * A sum over all queues, with a note if not all of it comes from leaders.
 * @param {Api.QueueTotals} totals
 * @param {StatisticOf<Api.QueueTotals>} name
 */
function total(totals, name) {
  const {
    [name]: sum,
    queues_not_counted: unknown,
    queues_counted_by_replica: leaderless,
  } = totals;
  if (unknown > 0)
    return {
      value: sum > 0 ? `≥ ${short(sum)}` : "unknown",
      note: `${many(unknown, "queue")} not counted`,
    };
  return leaderless > 0
    ? { value: `≈ ${short(sum)}`, note: `${many(leaderless, "queue")} without a leader` }
    : { value: short(sum) };
}

/**
 * @param {Problem} problem
 * @param {number} place
 */
const problem = ([tone, text], place) => html`<li key=${place} class=${tone}><i></i>${text}</li>`;

/**
 * Nodes that are down or block publishers.
 * @param {Pick<Api.NodeRow, "name" | "running" | "mem_alarm" | "disk_free_alarm" | "disk_sickness">[]} nodes
 */
function alarms(nodes) {
  /** @type {Problem[]} */
  const found = [];
  for (const node of nodes ?? []) {
    /** @param {string} what */
    const add = (what) =>
      found.push([
        "bad",
        html`<a href=${to(["nodes"])}>Node ${node.name} is short of ${what}: publishers are blocked</a>`,
      ]);
    if (!node.running)
      found.push(["bad", html`<a href=${to(["nodes"])}>Node ${node.name} is down</a>`]);
    if (node.mem_alarm) add("memory");
    if (node.disk_free_alarm) add("disk space");
    if (node.disk_sickness)
      found.push(["bad", html`<a href=${to(["nodes"])}>${node.disk_sickness}</a>`]);
  }
  return found;
}

/** @type {Api.RedundancyFindingKind[]} */
const URGENT = ["no_majority", "queues_without_majority"];

/**
 * What the cluster's redundancy lacks, as problems.
 * @param {Api.RedundancyReport} redundancy
 * @returns {Problem[]}
 */
export const findings = (redundancy) =>
  (redundancy?.findings ?? []).map(({ kind, text }) => [
    URGENT.includes(kind) ? "bad" : "warn",
    html`<a href=${to(["nodes"])}>${text}</a>`,
  ]);

/**
 * A problem if the running nodes have different versions, as in the middle of an upgrade.
 * @param {Api.NodeRow[]} [nodes]
 * @returns {Problem[]}
 */
export function versions(nodes = []) {
  const running = nodes.filter((node) => node.running);
  const all = [...new Set(running.map((node) => node.warren_version))];
  /** @param {string} version */
  const describe = (version) =>
    `${version} (${running
      .filter((node) => node.warren_version === version)
      .map(({ name }) => name)
      .join(", ")})`;
  return all.length > 1
    ? [
        [
          "warn",
          html`<a href=${to(["nodes"])}>The nodes run different versions: ${all.map(describe).join(", ")}</a>`,
        ],
      ]
    : [];
}

/** @param {{ of: Problem[] }} props */
export const Problems = ({ of }) =>
  of.length > 0 && html`<ul class="health">${of.map(problem)}</ul>`;

/**
 * The alarm banner. It is hidden on the overview, which lists alarms itself, but keeps polling there so that the next
 * page can show it at once.
 * @param {{ isShown: boolean }} props
 */
export function Alarms({ isShown }) {
  const found = alarms(
    usePoll(path(["nodes"], { columns: "name,running,mem_alarm,disk_free_alarm,disk_sickness" }))
      .value.data,
  );
  return (
    isShown &&
    found.length > 0 &&
    html`<div role="status"><ul class="health">${found.map(problem)}</ul></div>`
  );
}

/**
 * Current problems, each linked to its details.
 * @param {{ nodes?: Api.NodeRow[], attention?: Api.AttentionCounts }} props
 */
function Health({ nodes, attention }) {
  const problems = [
    ...alarms(nodes),
    ...versions(nodes),
    ...findings(usePoll(isMonitor.value ? path(["warren", "redundancy"]) : null).value.data),
  ];
  for (const node of nodes ?? []) {
    /** @param {string} text */
    const link = (text) => html`<a href=${to(["nodes"])}>${text}</a>`;
    if (node.being_drained)
      problems.push(["warn", link(`Node ${node.name} is drained for maintenance`)]);
  }
  for (const [name, [tone, , one, more]] of Object.entries(ATTENTION)) {
    const number = attention?.[/** @type {Api.Attention} */ (name)];
    if (number)
      problems.push([
        tone,
        html`<a href=${to(["queues"], { attention: name })}>${many(number, one, more)}</a>`,
      ]);
  }
  if (!attention) return null;
  if (problems.length === 0)
    return html`<p class="health good"><i></i>${nodes ? "All nodes are running, and no" : "No"} queue needs attention.</p>`;
  return html`<${Problems} of=${problems} />`;
}

/** @param {{ state: Poll<Api.EventRow[]> }} props */
function EventLine({ state }) {
  const shown = (state.value.data ?? []).slice(-60).reverse();
  /** @param {Api.EventRow} event */
  const near = (event) =>
    pointed.value !== null && Math.abs(event.at / 1000 - pointed.value) < RANGES[range.value][2];
  return html`<${Card} title="Events" class="events">
    ${
      state.value.data === undefined
        ? html`<${Awaiting} state=${state} />`
        : shown.length === 0
          ? html`<${Empty}>No events since the nodes started.<//>`
          : html`<ol tabindex="0" aria-label="Events, the newest first">
            ${shown.map(
              (
                event,
              ) => html`<li key=${`${event.at} ${event.text}`} class=${`${toneOf(event.kind)} ${near(event) ? "near" : ""}`}>
                <time datetime=${new Date(event.at).toISOString()} title=${date(event.at)}>${time(event.at)}</time> ${event.text}
              </li>`,
            )}
          </ol>`
    }
  <//>`;
}

/** @param {{ node: Api.NodeRow }} props */
const NodeCard = ({ node }) =>
  html`<li class="node">
    <h3><${Link} at=${["nodes"]}>${node.name}<//> ${
      !node.running
        ? html`<${Badge} tone="bad">down<//>`
        : node.disk_sickness
          ? html`<${Badge} tone="bad">sick disk<//>`
          : node.being_drained
            ? html`<${Badge} tone="warn">drained<//>`
            : node.mem_alarm || node.disk_free_alarm
              ? html`<${Badge} tone="bad">alarm<//>`
              : html`<${Badge} tone="good">up ${duration(node.uptime)}<//>`
    }</h3>
    ${
      node.running &&
      html`<${Meter} label="Memory" value=${node.mem_used} max=${node.mem_limit} text=${bytes(node.mem_used)} />
      <p class="muted">${bytes(node.disk_free)} of disk free · ${many(node.sockets_used, "connection")} · Warren ${node.warren_version}</p>`
    }
  </li>`;

/** @param {{ state: Poll<Api.QueuePage> }} props */
function Longest({ state }) {
  const rows = (state.value.data?.items ?? []).filter(({ messages }) => messages > 0);
  return html`<${Card} title="Longest queues" aside=${html`<a href=${to(["queues"])}>All queues</a>`}>
    ${
      state.value.data === undefined
        ? html`<${Awaiting} state=${state} />`
        : rows.length === 0
          ? html`<${Empty}>${state.value.data.attention.unavailable > 0 ? "Unknown: queues without a leader may hold messages." : "No queue holds a message."}<//>`
          : html`<ol class="longest">
            ${rows.map(
              (queue) => html`<li key=${`${queue.vhost} ${queue.name}`}>
                <${Named} kind="queues" vhost=${queue.vhost} name=${queue.name} />
                <${Spark} values=${queue.curve} /><b class="number">${metric(queue, "messages", short)}</b>
              </li>`,
            )}
          </ol>`
    }
  <//>`;
}

/** Polls the cluster's events, which charts draw as marks. */
export function useEvents(isWanted = true) {
  const state = usePoll(
    isWanted && isMonitor.value ? path(["warren", "events"], { source: "cluster" }) : null,
  );
  useEffect(() => {
    if (isWanted) events.value = state.value.data ?? [];
  }, [state.value.data]);
  return state;
}

export function Overview() {
  const vhost = chosenVhost.value;
  const overview = usePoll(path(["overview"], { vhost, ...spans("msg_rates", "lengths") }));
  const nodes = usePoll(isMonitor.value ? path(["nodes"]) : null);
  const longest = usePoll(
    path(["warren", "queues"], { vhost, sort: "messages", reverse: true, count: 8, curves: true }),
  );
  const happened = useEvents(
    usePainted(overview.value.data && (longest.value.data ?? longest.value.error)),
  );
  const data = overview.value.data;
  if (!data) return html`<${Page} title="Overview"><${Awaiting} state=${overview} /><//>`;
  const { message_stats: stats, queue_totals: totals, object_totals: objects } = data;
  const flow = rates(stats, [
    ["publish", "Published", "in", true],
    ["deliver_get", "Delivered", "out"],
    ["ack", "Acknowledged", "acked"],
  ]);
  const lengths = gauges(totals, [
    ["messages_ready", "Ready", "waiting", true],
    ["messages_unacknowledged", "Unacked", "unacked"],
  ]);
  const unroutable =
    (stats.return_unroutable_details?.rate ?? 0) + (stats.drop_unroutable_details?.rate ?? 0);
  return html`<${Page} title="Overview" above=${vhost && `Virtual host ${vhost}`}>
    <${Health} nodes=${nodes.value.data} attention=${longest.value.data?.attention} />
    <dl class="tiles">
      <${Tile} label="Published" colour="in" value=${rate(stats.publish_details?.rate)} note=${unroutable > 0 && `${rate(unroutable)} unroutable`} />
      <${Tile} label="Delivered" colour="out" value=${rate(stats.deliver_get_details?.rate)} />
      <${Tile} label="Acknowledged" colour="acked" value=${rate(stats.ack_details?.rate)} />
      <${Tile} label="Ready" colour="waiting" ...${total(totals, "messages_ready")} />
      <${Tile} label="Unacked" colour="unacked" ...${total(totals, "messages_unacknowledged")} />
      <${Tile} label="Queues" value=${count(objects.queues)} />
      <${Tile} label="Connections" value=${count(objects.connections)} note=${many(objects.channels, "channel")} />
      <${Tile} label="Consumers" value=${count(objects.consumers)} />
    </dl>
    <div class="charts">
      <div class="card"><${Chart} title="Messages per second" ...${flow} format=${rate} /></div>
      <div class="card"><${Chart} title="Queued messages" ...${lengths} format=${short} /></div>
    </div>
    <div class="columns">
      ${
        nodes.value.data &&
        html`<${Card} title="Nodes"><ul class="nodes">${nodes.value.data.map((node) => html`<${NodeCard} key=${node.name} node=${node} />`)}</ul><//>`
      }
      <${Longest} state=${longest} />
      ${isMonitor.value && html`<${EventLine} state=${happened} />`}
    </div>
  <//>`;
}
