// Where the messages of a queue or a delayed exchange are, and why they have left it.
import { html } from "../lib.js";
import { count } from "../format.js";
import { Badge, Card, Facts } from "../ui.js";

/**
 * The reasons by their API names: `[label, tone]`. Those with a tone may surprise.
 * @type {Record<string, string[]>}
 */
const REASONS = {
  acknowledged: ["Acknowledged"],
  dead_lettered: ["Handed on to other queues"],
  rejected: ["Rejected"],
  expired: ["Expired"],
  maxlen: ["Over the length limit"],
  purged: ["Purged"],
  moved: ["Moved by an operator"],
  discarded: ["Discarded by an operator"],
  deleted: ["Deleted with the queue"],
  duplicate: ["Duplicates"],
  delivery_limit: ["Over the delivery limit", "warn"],
  refused: ["Refused by a full target", "warn"],
  no_route: ["Without a route", "warn"],
  cycle: ["In a dead-letter cycle", "warn"],
  lost: ["Lost to damage", "bad"],
};

/** @param {[string, number]} entry */
function reason([name, number]) {
  const [label, tone = ""] = REASONS[name] ?? [name];
  return html`<${Badge} key=${name} tone=${tone} title=${name}>${label}: ${count(number)}<//> `;
}

/** @param {{ of: Partial<Pick<Api.QueueDescription, "balance" | "counts_from">> }} props */
export function Balance({ of: { balance, counts_from: source } }) {
  if (!balance) return null;
  const gone = Object.entries(balance.gone).sort(([, one], [, other]) => other - one);
  const aside = html`<span class="muted">${source === "leader" ? "since the declaration" : "from a replica, which may lag"}</span>`;
  return html`<${Card} title="Where the messages are" class="balance" aside=${aside}>
    <${Facts}
      of=${[
        ["Taken in", count(balance.taken_in)],
        ["= Waiting", count(balance.waiting)],
        ["+ Unsettled", count(balance.unsettled)],
        ["+ On their way", count(balance.on_its_way)],
        ["+ Gone", count(gone.reduce((sum, [, number]) => sum + number, 0))],
      ]}
    />
    ${gone.length > 0 && html`<p><span class="muted">Gone: </span>${gone.map(reason)}</p>`}
  <//>`;
}
