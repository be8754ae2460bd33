// The progress of `warrenctl migrate`: a card for each virtual host that moves in from RabbitMQ.
import { html } from "../lib.js";
import { path, usePoll } from "../api.js";
import { count, many } from "../format.js";
import { Table } from "../table.js";
import { Awaiting, Badge, Card } from "../ui.js";
import { isShown } from "../vhosts.js";

/** @type {Record<string, string>} */
const TONES = { done: "good", switching: "warn", unlocking: "warn", aborted: "bad" };

/**
 * @param {FieldOf<Api.MovedRow, number>} name
 * @param {string} title
 * @param {number} [rank]
 * @returns {Column<Api.MovedRow>}
 */
const metric = (name, title, rank) => ({
  name,
  title,
  rank,
  isNumber: true,
  value: (row) => row[name],
  cell: (row) => count(row[name]),
});

/** @type {Column<Api.MovedRow>[]} */
const QUEUES = [
  {
    name: "queue",
    title: "Queue",
    value: ({ queue }) => queue,
    cell: ({ queue }) => html`<span class="name">${queue}</span>`,
  },
  metric("found", "At the switch", 2),
  metric("moved", "Copied"),
  metric("left", "Left in RabbitMQ"),
  { name: "remark", title: "Remark", rank: 3, cell: ({ remark }) => remark },
];

/**
 * A sentence whose commands stand between backticks.
 * @param {string} text
 */
const withCode = (text) =>
  text.split("`").map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));

/**
 * @param {string} title
 * @param {string[]} lines
 */
const list = (title, lines) =>
  lines.length > 0 &&
  html`<h3>${title}</h3><ul>${lines.map((line) => html`<li>${withCode(line)}</li>`)}</ul>`;

/** @param {Api.MigrationRow} props */
const Move = ({
  vhost,
  state,
  source,
  pause_ms: pause,
  relayed,
  direct,
  missing,
  notes,
  queues,
  next,
}) => html`<${Card} title=${`Virtual host ${vhost}`}>
  <div class="move">
    <p>
      <${Badge} tone=${TONES[state]}>${state}<//> from <code>${source}</code>${relayed > 0 && `, with ${many(relayed, "relayed connection")}`}
      ${pause !== null && `, after a pause of ${(pause / 1000).toFixed(1)} s`}
    </p>
    <p>${withCode(next)}</p>
    ${list("Connected to RabbitMQ directly", direct)} ${list("Not back yet", missing)} ${list("Notes", notes)}
  </div>
  ${queues.length > 0 && html`<${Table} caption=${`Queues of ${vhost}`} columns=${QUEUES} rows=${queues} keyOf=${({ queue }) => queue} />`}
<//>`;

export function Migration() {
  const poll = usePoll(path(["warren", "migrations"]), 2000);
  const moves = poll.value.data?.filter(isShown);
  if (!moves) return html`<${Awaiting} state=${poll} />`;
  if (moves.length === 0)
    return html`<p class="empty">${withCode("No virtual host moves in from RabbitMQ. A move begins with `warrenctl migrate plan URL`.")}</p>`;
  return moves.map((move) => html`<${Move} key=${move.vhost} ...${move} />`);
}
