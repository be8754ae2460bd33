// Consumers of all queues, with those that hold the most unacknowledged messages first.
import { html, useMemo } from "../lib.js";
import { path, usePoll } from "../api.js";
import { count } from "../format.js";
import { Badge, Link, Named } from "../ui.js";
import { Listed } from "./clients.js";

/** @param {Api.ConsumerRow} consumer */
function State({
  active,
  ack_required: acknowledges,
  prefetch_count: prefetch,
  messages_unacknowledged: held,
}) {
  if (!active) return html`<${Badge}>standby<//>`;
  if (!acknowledges) return html`<${Badge}>auto-ack<//>`;
  return prefetch > 0 && held >= prefetch
    ? html`<${Badge} tone="warn">prefetch full<//>`
    : html`<${Badge} tone="good">ready<//>`;
}

/** @param {Api.ConsumerRow} consumer */
export const consumerKey = (consumer) =>
  `${consumer.channel_details.name || `${consumer.channel_details.connection_name} ${consumer.queue.name}`} ${consumer.consumer_tag}`;

/**
 * The columns of a table of consumers. Connections appear under the names that their clients gave them.
 * @param {boolean} hasConsumers
 * @returns {Column<Api.ConsumerRow>[]}
 */
export function useConsumerColumns(hasConsumers) {
  const connections = usePoll(
    hasConsumers ? path(["connections"], { columns: "name,user_provided_name" }) : null,
    30_000,
  ).value.data;
  const names = useMemo(
    () => new Map(connections?.map((row) => [row.name, row.user_provided_name])),
    [connections],
  );
  return [
    {
      name: "consumer_tag",
      title: "Consumer",
      value: (row) => row.consumer_tag,
      cell: (row) => html`<span class="name">${row.consumer_tag}</span>`,
    },
    {
      name: "channel_details.connection_name",
      title: "Connection",
      rank: 2,
      value: (row) => row.channel_details.connection_name,
      cell: ({ channel_details: { connection_name: name } }) =>
        names.has(name)
          ? html`<${Link} class="name" at=${["connections", name]}>${String(names.get(name) || name)}<//>`
          : (name ?? "–"),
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
      isNumber: true,
      rank: 2,
      value: (row) => row.prefetch_count,
      cell: (row) => (row.prefetch_count ? count(row.prefetch_count) : "no limit"),
    },
    { name: "state", title: "State", isSortable: false, rank: 2, cell: State },
  ];
}

/** @type {Column<Api.ConsumerRow>} */
const QUEUE = {
  name: "queue.name",
  title: "Queue",
  cell: ({ queue }) => html`<${Named} kind="queues" vhost=${queue.vhost} name=${queue.name} />`,
};

export default function Consumers() {
  const columns = useConsumerColumns(true).toSpliced(1, 0, QUEUE);
  return html`<${Listed} title="Consumers" of="consumers" one="consumer" columns=${columns} keyOf=${consumerKey}
    hint="Consumer tag" defaults=${{ sort: "messages_unacknowledged", reverse: "true" }} />`;
}
