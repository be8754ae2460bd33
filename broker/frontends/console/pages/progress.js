// The running and recent moves and discards of all users, which the API calls replays.
import { html, useEffect, useSignal } from "../lib.js";
import { apiCall, path, send, usePoll } from "../api.js";
import { count, date } from "../format.js";
import { may } from "../rights.js";
import { Badge, Card, tell } from "../ui.js";
import { isShown } from "../vhosts.js";
import { Same } from "../actions.js";
import { awaited } from "./interventions.js";

/** So many of the latest are shown, and all that run. */
const RECENT_MAX = 3;

/** @type {Partial<Record<Api.ReplayState, string>>} */
const TONES = { done: "good", stopped: "warn", failed: "bad", interrupted: "bad" };

/** @param {Api.ReplayRow} row */
function countsOf({ moved, pending, left, looked_at: scanned, total }) {
  const counts = [`${count(moved)} done`];
  if (pending > 0) counts.push(`${count(pending)} pending`);
  if (left > 0) counts.push(`${count(left)} stayed`);
  counts.push(`${count(scanned)} of ${count(Math.max(scanned, total))} scanned`);
  return counts.join(", ");
}

/** @param {{ row: Api.ReplayRow }} props */
function Replay({ row }) {
  const { id, vhost, queue, state } = row;
  const isRunning = state === "running";
  const mayStop = isRunning && may("read", vhost, queue);
  const stopRequest = apiCall("DELETE", path(["warren", "replays", String(id)]));
  const stop = () =>
    send(stopRequest).catch((/** @type {Error} */ error) => tell(error.message, "bad"));
  const action = row.request.to === "nowhere" ? ": discard" : ` to ${row.target}`;
  return html`<li>
    <div>
      <p><b>${queue}</b>${action} <${Badge} tone=${TONES[state]}>${state}<//></p>
      <p class="number">${countsOf(row)} <span class="muted">· ${date(row.started_at)}</span></p>
    </div>
    ${mayStop && html`<button type="button" onClick=${stop}>Stop</button>`}
    ${isRunning && html`<progress value=${row.looked_at} max=${row.total || 1} aria-label=${`Progress in ${queue}`}></progress>`}
    ${mayStop && html`<${Same} request=${stopRequest} ctl=${["stop_replay", String(id)]} />`}
    ${state === "interrupted" && html`<p class="muted">Node ${row.node} stopped responding; these are its last counts. The other messages stay where they are, so you can repeat the action.</p>`}
    ${row.reason && html`<p class="muted">${row.reason}.</p>`}
  </li>`;
}

/**
 * Lists those of one queue or delayed exchange if `source` is given.
 * @param {{ source?: MessageSource }} props
 */
export function Progress({ source }) {
  const isAnyRunning = useSignal(false);
  const everyMs = isAnyRunning.value || awaited.value > 0 ? 1000 : 5000;
  const all = usePoll(path(["warren", "replays"]), everyMs).value.data ?? [];
  const rows = all
    .filter((row) => (source ? row.vhost === source.vhost : isShown(row)))
    .filter((row) => !source?.name || row.queue === source.name)
    .sort((one, other) => other.started_at - one.started_at)
    .filter((row, at) => at < RECENT_MAX || row.state === "running");
  useEffect(() => {
    isAnyRunning.value = rows.some((row) => row.state === "running");
  });
  if (rows.length === 0) return null;
  return html`<${Card} title="Moves and discards">
    <ul class="replays">${rows.map((row) => html`<${Replay} key=${row.id} row=${row} />`)}</ul>
  <//>`;
}
