// Moving messages back to where they died, or elsewhere.
import { html, signal } from "../lib.js";
import { path, send, usePoll } from "../api.js";
import { count, date, many } from "../format.js";
import { ask, Badge, Card, Empty } from "../ui.js";

const wish = signal({ to: "origin", queue: "", per_second: "", limit: "" });

function Options({ number, diedIn }) {
  const set = (name) => (event) => (wish.value = { ...wish.value, [name]: event.target.value });
  const { to, queue, per_second: pace, limit } = wish.value;
  const origins = diedIn.filter(Boolean);
  const choice = (value, text) =>
    html`<label class="check"><input type="radio" name="to" value=${value} checked=${to === value} onChange=${set("to")} /> ${text}</label>`;
  const some = limit ? `The first ${count(Number(limit))} of ${many(number, "message")}` : many(number, "message");
  const what = {
    origin: origins.length > 0 ? `go back to ${origins.join(", ")}` : "do not say where they died, and stay",
    queue: queue ? `go to ${queue}` : "go to the queue that you name",
    nowhere: "are deleted for good",
  }[to];
  return html`<fieldset>
      <legend>Where to?</legend>
      ${choice("origin", "Back to the queue where each died")}
      ${choice("queue", "To another queue")}
      ${to === "queue" && html`<label>Name of the queue<input value=${queue} onInput=${set("queue")} required autocomplete="off" /></label>`}
      ${choice("nowhere", "Delete them")}
    </fieldset>
    <div class="pair">
      <label>At most so many<input type="number" min="1" value=${limit} onInput=${set("limit")} placeholder="all" /></label>
      <label>So many a second<input type="number" min="1" value=${pace} onInput=${set("per_second")} placeholder="as fast as possible" /></label>
    </div>
    <p class="preview" role="status">${some} ${what}.</p>
    <p class="muted">A message leaves this queue only after its copy is safe. If a node dies meanwhile, nothing is lost; a few messages may come twice.</p>`;
}

/**
 * Asks where `number` messages shall go, and has them moved. `chosen` says which: `{ origin }`, `{ digests }`, or nothing for all;
 * `diedIn` names the queues that they come from.
 */
export function replay({ vhost, queue, number, diedIn, chosen = {}, then }) {
  wish.value = { to: diedIn.some(Boolean) ? "origin" : "queue", queue: "", per_second: "", limit: "" };
  ask({
    title: `Move ${many(number, "message")} out of ${queue}`,
    content: html`<${Options} number=${number} diedIn=${diedIn} />`,
    button: "Begin",
    request: () => {
      const { to, queue: target, per_second: pace, limit } = wish.value;
      const body = { ...chosen, to, ...(to === "queue" && { queue: target }), ...(pace && { per_second: Number(pace) }), ...(limit && { limit: Number(limit) }) };
      return ["POST", path(["warren", "queues", vhost, queue, "replay"]), body];
    },
    then,
  });
}

const STATES = { running: ["", "under way"], done: ["good", "done"], stopped: ["warn", "stopped"], failed: ["bad", "failed"] };

/** What is being moved, and what was. */
export function Replays() {
  const state = usePoll("warren/replays", 1000);
  const rows = (state.value.data ?? []).toSorted((one, other) => other.started_at - one.started_at);
  if (rows.length === 0) return null;
  return html`<${Card} title="Replays">
    <ul class="replays">
      ${rows.slice(0, 10).map((row) => {
        const [tone, word] = STATES[row.state];
        const part = row.total > 0 ? row.looked_at / row.total : 1;
        return html`<li key=${row.id}>
          <span><b>${row.queue}</b> to ${row.target} <${Badge} tone=${tone}>${word}<//></span>
          <span class="number">${count(row.moved)} moved, ${count(row.looked_at)} of ${count(row.total)} looked at</span>
          <progress value=${part} max="1" aria-label=${`Replay of ${row.queue}`}></progress>
          ${row.state === "running"
            ? html`<button type="button" onClick=${() => send("DELETE", path(["warren", "replays", String(row.id)]))}>Stop</button>`
            : html`<span class="muted">${date(row.started_at)}</span>`}
          ${row.reason && html`<p class="muted">${row.reason}${row.left > 0 && `: ${many(row.left, "message")} stayed`}.</p>`}
        </li>`;
      })}
    </ul>
  <//>`;
}

export const NoDeadLetters = () =>
  html`<${Empty}>No queue sends its dead letters anywhere: what expires, overflows or is rejected is gone. The setting dead-letter-exchange of a queue or policy changes that.<//>`;
