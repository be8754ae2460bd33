// One queue: diagnosis, charts, consumers, bindings, settings and replicas.
import { html } from "../lib.js";
import { apiCall, path, usePoll } from "../api.js";
import { Chart, gauges, rates } from "../chart.js";
import { age, bytes, count, date, duration, metric, rate, short } from "../format.js";
import { may } from "../rights.js";
import { go } from "../route.js";
import { isAdministrator, isMonitor } from "../sign_in.js";
import { Table } from "../table.js";
import {
  Awaiting,
  Badge,
  Card,
  Empty,
  Facts,
  Failure,
  FindingList,
  Link,
  NodeName,
  Page,
  usePainted,
} from "../ui.js";
import { ask, bindingCommand } from "../actions.js";
import { Balance } from "./balance.js";
import { consumerKey, useConsumerColumns } from "./consumers.js";
import { badges } from "./features.js";
import { EXAMPLES } from "./filter.js";
import { spans, useEvents } from "./overview.js";
import { PauseButton } from "./pause.js";
import { QueueTail } from "./tail.js";

/** @typedef {["queues", vhost: string, name: string]} QueuePlace */
/** @typedef {Api.ReplicaStatusRow & { place: QueuePlace, behind: number }} Replica */

/**
 * Links to the messages that a diagnosis is most often about: those that keep coming back, and those that workers hold.
 * @param {{ queue: Api.QueueDescription }} props
 */
function Suspects({ queue }) {
  const { vhost, name } = queue;
  if (queue.type === "stream" || queue.exclusive || !may("read", vhost, name)) return null;
  const at = ["queues", vhost, name, "messages"];
  const isRedelivering = queue.message_stats?.redeliver_details?.rate > 0;
  const isHolding = queue.messages_unacknowledged > 0;
  if (!isRedelivering && !isHolding) return null;
  return html`<div class="actions">
    ${isRedelivering && html`<${Link} class="button" at=${at} with=${{ where: EXAMPLES["Delivered again and again"] }}>Show looping messages<//>`}
    ${isHolding && html`<${Link} class="button" at=${at} with=${{ where: EXAMPLES["Held by a worker"] }}>Show held messages<//>`}
  </div>`;
}

/** @param {{ state: Poll<Api.FindingRow[]>, queue?: Api.QueueDescription }} props */
function Findings({ state, queue }) {
  const { data } = state.value;
  return html`<${Card} title="Diagnosis">
    ${data ? html`<${FindingList} findings=${data} />` : html`<${Awaiting} state=${state} />`}
    ${queue && html`<${Suspects} queue=${queue} />`}
  <//>`;
}

/**
 * @param {Api.BindingRow} binding
 * @param {string} queue
 */
const unbind = (binding, queue) =>
  ask({
    title: "Delete this binding?",
    text: `Messages of exchange '${binding.source}' with the key '${binding.routing_key}' no longer go to ${queue}.`,
    button: "Delete binding",
    isDangerous: true,
    request: apiCall(
      "DELETE",
      path(["bindings", binding.vhost, "e", binding.source, "q", queue, binding.properties_key]),
    ),
    ctl: bindingCommand("delete", binding),
    done: "The binding was deleted.",
  });

/**
 * @param {string} queue
 * @returns {Column<Api.BindingRow>[]}
 */
const bindings = (queue) => [
  {
    name: "source",
    title: "From exchange",
    value: (binding) => binding.source,
    cell: ({ source, vhost }) =>
      source
        ? html`<${Link} class="name" at=${["exchanges", vhost, source]}>${source}<//>`
        : html`<span class="muted">(default)</span>`,
  },
  {
    name: "key",
    title: "Routing key",
    value: (binding) => binding.routing_key,
    cell: ({ routing_key: key, arguments: given }) =>
      html`<code>${key}</code>${Object.keys(given).length > 0 && html`<small><code>${JSON.stringify(given)}</code></small>`}`,
  },
  {
    name: "delete",
    title: html`<span class="hidden">Delete</span>`,
    cell: (binding) =>
      binding.source &&
      may("read", binding.vhost, binding.source) &&
      may("write", binding.vhost, queue) &&
      html`<button type="button" class="quiet" onClick=${() => unbind(binding, queue)}>Delete</button>`,
  },
];

/** @type {Column<Api.QueueSettingRow>[]} */
const SETTINGS = [
  {
    name: "name",
    title: "Setting",
    value: (setting) => setting.name,
    cell: (setting) => setting.name,
  },
  { name: "value", title: "Value", cell: (setting) => html`<code>${String(setting.value)}</code>` },
  {
    name: "source",
    title: "Set by",
    value: (setting) => setting.source,
    cell: ({ source, policy, overruled }) =>
      html`${source}${policy && html` <span class="name">${policy}</span>`}
        ${overruled.map(
          (other) =>
            html`<small key=${other.source} class="muted"> overrides ${other.source} ${other.policy} (${String(other.value)})</small>`,
        )}`,
  },
];

/** @type {Column<Api.MessageGroupRow>[]} */
const MESSAGE_GROUPS = [
  {
    name: "key",
    title: "Key",
    value: (group) => group.key,
    cell: ({ key, is_key_unknown }) => {
      if (is_key_unknown) return html`<span class="muted">(from before the key was set)</span>`;
      return key ? html`<code>${key}</code>` : html`<span class="muted">(no key)</span>`;
    },
  },
  {
    name: "ready",
    title: "Ready",
    isNumber: true,
    value: (group) => group.ready,
    cell: (group) => count(group.ready),
  },
  {
    name: "unsettled",
    title: "Unsettled",
    isNumber: true,
    value: (group) => group.unsettled,
    cell: (group) => (group.is_key_unknown ? "" : count(group.unsettled)),
  },
  {
    name: "age",
    title: "Oldest message",
    isNumber: true,
    value: (group) => group.oldest_age_s,
    cell: (group) => (group.is_key_unknown ? "" : duration(1000 * group.oldest_age_s)),
  },
  {
    name: "consumer",
    title: "Consumer",
    value: (group) => group.consumer,
    cell: (group) => group.consumer,
  },
];

/** @param {{ place: QueuePlace, total?: number }} props */
function MessageGroups({ place, total }) {
  const state = usePoll(path(["warren", ...place, "message-groups"]));
  // A message group may have the same key as the row for unknown keys.
  const rows = state.value.data?.map((group, at) => ({ ...group, at }));
  return html`<${Card} title=${`Message groups (${count(total ?? 0)})`}>
    ${
      rows
        ? html`<${Table} caption="The largest message groups" columns=${MESSAGE_GROUPS} rows=${rows} empty="No message group has a message." keyOf=${(group) => group.at} />`
        : html`<${Awaiting} state=${state} />`
    }
  <//>`;
}

/** @param {{ replica: Replica }} props */
function ReplicaActions({ replica: { "Node Name": node, place } }) {
  const [, vhost, name] = place;
  const lead = () =>
    ask({
      title: `Move the leader of ${name} to ${node}?`,
      text: "Clients see a pause of a few milliseconds.",
      button: "Move the leader",
      request: apiCall("PUT", path(["warren", ...place, "leader"]), { node }),
      ctl: ["-p", vhost, "transfer_leadership", name, node],
      done: `${node} leads ${name} now.`,
    });
  const remove = () =>
    ask({
      title: `Remove the replica on ${node}?`,
      text: "The other replicas keep all messages. With fewer of them, the queue survives the loss of fewer nodes.",
      button: "Remove the replica",
      isDangerous: true,
      request: apiCall("DELETE", path(["queues", "quorum", vhost, name, "replicas", "delete"]), {
        node,
      }),
      ctl: ["-p", vhost, "delete_member", name, node],
      done: "The replica was removed.",
    });
  return html`<button type="button" class="quiet" onClick=${lead}>Lead</button><button type="button" class="quiet" onClick=${remove}>Remove</button>`;
}

/**
 * Puts a replica on a node that has none.
 * @param {{ place: QueuePlace, nodes: string[] }} props
 */
function Add({ place, nodes }) {
  const [, vhost, name] = place;
  /** @param {string} node */
  const add = (node) => () =>
    ask({
      title: `Put a replica of ${name} on ${node}?`,
      text: "It copies all messages from the leader, and votes once it has caught up.",
      button: "Add the replica",
      request: apiCall("POST", path(["queues", "quorum", vhost, name, "replicas", "add"]), {
        node,
      }),
      ctl: ["-p", vhost, "add_member", name, node],
      done: `${node} is getting a replica.`,
    });
  return nodes.map(
    (node) =>
      html`<button key=${node} type="button" onClick=${add(node)}>Add a replica on ${node} …</button> `,
  );
}

/** @type {Column<Replica>[]} */
const REPLICAS = [
  {
    name: "node",
    title: "Node",
    value: (replica) => replica["Node Name"],
    cell: (replica) => html`<${NodeName} name=${replica["Node Name"]} />`,
  },
  {
    name: "role",
    title: "Role",
    value: (replica) => replica["Raft State"],
    cell: (replica) => {
      const role = replica["Raft State"];
      return html`<${Badge} tone=${role === "leader" ? "good" : role === "noproc" ? "bad" : ""}>${role === "noproc" ? "does not answer" : role}<//>`;
    },
  },
  {
    name: "actions",
    title: html`<span class="hidden">Change</span>`,
    cell: (replica) =>
      isAdministrator.value &&
      replica["Raft State"] === "follower" &&
      html`<${ReplicaActions} replica=${replica} />`,
  },
  {
    name: "log",
    title: "Lag",
    isNumber: true,
    cell: (replica) => (replica.behind === null ? "–" : count(replica.behind)),
  },
];

/**
 * @param {Api.ReplicaStatusRow[]} replicas
 * @param {QueuePlace} place
 * @returns {Replica[]}
 */
function behind(replicas, place) {
  const last =
    replicas.find((replica) => replica["Raft State"] === "leader")?.["Last Log Index"] ?? 0;
  return replicas.map((replica) => ({
    ...replica,
    place,
    behind:
      replica["Last Log Index"] === "" || replica["Raft State"] === "leader"
        ? null
        : Math.max(0, Number(last) - Number(replica["Last Log Index"])),
  }));
}

/**
 * Everything below the charts. It is requested after the top of the page has been painted.
 * @param {{ vhost: string, name: string, queue: Api.QueueDescription }} props
 */
function Sections({ vhost, name, queue }) {
  /** @type {QueuePlace} */
  const place = ["queues", vhost, name];
  const settings = usePoll(path(["warren", ...place, "settings"]), 15_000);
  const bound = usePoll(path([...place, "bindings"]), 15_000);
  const replicas = usePoll(path(["queues", "quorum", vhost, name, "status"]));
  const nodes = usePoll(
    isAdministrator.value ? path(["nodes"], { columns: "name,running" }) : null,
    15_000,
  );
  const consumerColumns = useConsumerColumns(queue.consumers > 0);
  useEvents();
  const placed = new Set(replicas.value.data?.map((replica) => replica["Node Name"]));
  const absent =
    isAdministrator.value && queue.durable && nodes.value.data && placed.size > 0
      ? nodes.value.data
          .filter((node) => node.running && !placed.has(node.name))
          .map((node) => node.name)
      : [];
  return html`<${Card} title=${`Consumers (${count(queue.consumer_details.length)})`}>
      <${Table} caption="Consumers" columns=${consumerColumns} rows=${queue.consumer_details} empty="This queue has no consumers."
        keyOf=${consumerKey} />
    <//>
    ${queue.features?.["message-group-by"] && !queue.exclusive && may("read", vhost, name) && html`<${MessageGroups} place=${place} total=${queue.message_groups} />`}
    ${may("read", vhost, name) && html`<${QueueTail} vhost=${vhost} name=${name} />`}
    <div class="columns">
      <${Card} title="Bindings">
        ${
          bound.value.data
            ? html`<${Table} caption="Bindings" columns=${bindings(name)} rows=${bound.value.data}
              keyOf=${(binding) => `${binding.source}\n${binding.properties_key}`} />`
            : html`<${Awaiting} state=${bound} />`
        }
      <//>
      <${Card} title="Effective settings">
        ${
          settings.value.data
            ? html`<${Table} caption="Settings" columns=${SETTINGS} rows=${settings.value.data} keyOf=${(setting) => setting.name} />`
            : html`<${Awaiting} state=${settings} />`
        }
      <//>
      <${Card} title="Replicas">
        ${
          replicas.value.data
            ? html`<${Table} caption="Replicas" columns=${REPLICAS} rows=${behind(replicas.value.data, place)} keyOf=${(replica) => replica["Node Name"]} />
              ${absent.length > 0 && html`<div class="actions"><${Add} place=${place} nodes=${absent} /></div>`}`
            : html`<${Awaiting} state=${replicas} />`
        }
      <//>
    </div>`;
}

/** @param {{ vhost: string, name: string }} props */
export function Queue({ vhost, name }) {
  /** @type {QueuePlace} */
  const place = ["queues", vhost, name];
  const state = usePoll(path(place, spans("msg_rates", "lengths")));
  const findings = usePoll(path(["warren", ...place, "findings"]));
  const { data: queue, error } = state.value;
  const isPainted = usePainted(queue && (findings.value.data ?? findings.value.error));
  const above = html`<${Link} at=${["queues"]}>Queues<//> in ${vhost}`;
  if (!queue) {
    return html`<${Page} title=${name} above=${above}>
      ${error?.status === 404 ? html`<${Empty}>There is no such queue. It may have been deleted.<//>` : html`<${Awaiting} state=${state} />`}
      ${error?.status === 503 && html`<${Findings} state=${findings} />`}
    <//>`;
  }
  const purge = () =>
    ask({
      title: `Purge ${name}?`,
      text: `All ${count(queue.messages_ready)} ready messages are deleted permanently. Unacknowledged messages stay.`,
      button: "Delete the messages",
      isDangerous: true,
      typed: name,
      request: apiCall("DELETE", path([...place, "contents"])),
      ctl: ["-p", vhost, "purge_queue", name],
      done: `${name} was purged.`,
    });
  const remove = () =>
    ask({
      title: `Delete ${name}?`,
      text: `This deletes the queue, its ${count(queue.messages)} messages and its bindings. Its ${count(queue.consumers)} consumers are cancelled.`,
      button: "Delete the queue",
      isDangerous: true,
      typed: name,
      request: apiCall("DELETE", path(place)),
      ctl: ["-p", vhost, "delete_queue", name],
      done: `${name} was deleted.`,
      afterwards: () => go(["queues"]),
    });
  const features = badges(queue.features);
  const stats = queue.message_stats ?? {};
  const redeliveries = queue.message_stats?.redeliver_details?.rate ?? 0;
  const { messages_ready: ready, messages_unacknowledged: held } = queue;
  const flow = rates(stats, [
    ["publish", "In", "in", true],
    ["deliver_get", "Delivered", "out"],
    ["redeliver", "Redelivered", "bad"],
    ["ack", "Acknowledged", "acked"],
  ]);
  const lengths = gauges(queue, [
    ["messages_ready", "Ready", "waiting", true],
    ["messages_unacknowledged", "Unacknowledged", "unacked"],
  ]);
  const aside = html`${
    may("read", vhost, name) &&
    html`<${Link} at=${[...place, "messages"]} class="button main">Messages<//>
      <button type="button" onClick=${purge}>Purge</button>`
  }
    ${isMonitor.value && html`<${Link} at=${["audit"]} with=${{ vhost, object: name }} class="button">Who changed it<//>`}
    ${may("configure", vhost, name) && html`<${PauseButton} queue=${queue} />`}
    ${may("configure", vhost, name) && html`<button type="button" class="danger" onClick=${remove}>Delete</button>`}`;
  return html`<${Page} title=${name} above=${above} aside=${aside}>
    <${Failure} error=${error} />
    <div class="charts">
      <${Findings} state=${findings} queue=${queue} />
      <${Card} title="Details" aside=${features.length > 0 && features}>
        <${Facts}
          of=${[
            ["State", queue.paused_since && html`<${Badge} tone="warn">paused<//>`],
            ["Paused by", queue.paused_since && queue.paused_by],
            ["Paused since", queue.paused_since && date(Date.parse(queue.paused_since))],
            ["Ready", metric(queue, "messages_ready")],
            ["Unacknowledged", metric(queue, "messages_unacknowledged")],
            ["Delayed", queue.messages_delayed > 0 && count(queue.messages_delayed)],
            ["Size", metric(queue, "message_bytes", bytes)],
            ["Memory", queue.memory > 0 && bytes(queue.memory)],
            ["Type", queue.type],
            ["Durability", queue.exclusive ? "exclusive" : queue.durable ? "durable" : "transient"],
            ["Leader", queue.leader],
            [
              "Oldest ready message",
              queue.type !== "stream" && ready > 0 && age(queue.oldest_ready_age_s, ready),
            ],
            ["Longest held", held > 0 && age(queue.oldest_held_age_s, held)],
            ["Redeliveries", redeliveries > 0 && rate(redeliveries)],
          ]}
        />
      <//>
    </div>
    <${Balance} of=${queue} />
    <div class="charts">
      <div class="card">${flow.times.length > 0 ? html`<${Chart} title="Messages per second" ...${flow} format=${rate} />` : html`<${Empty}>No traffic yet.<//>`}</div>
      <div class="card"><${Chart} title="Queued messages" ...${lengths} format=${short} /></div>
    </div>
    ${isPainted ? html`<${Sections} vhost=${vhost} name=${name} queue=${queue} />` : html`<${Awaiting} state=${findings} />`}
  <//>`;
}
