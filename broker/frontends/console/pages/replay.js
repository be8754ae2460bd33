// Replays: moving messages back to their original queues or elsewhere, with a dry run and progress.
import { html, signal, useEffect, useSignal } from "../lib.js";
import { apiCall, get, path, send, usePoll } from "../api.js";
import { count, date, many } from "../format.js";
import { may } from "../rights.js";
import { Badge, Card, Failure, tell } from "../ui.js";
import { isShown } from "../vhosts.js";
import { ask, asUser, Same } from "../actions.js";

/** @typedef {RequestBody<"POST", "/warren/queues/{vhost}/{source_queue}/replay">} ReplayBody */

/**
 * The messages to replay. See `replay`.
 * @typedef {object} ReplaySelection
 * @property {string} vhost
 * @property {string} queue
 * @property {Pick<ReplayBody, "origin" | "digests" | "search" | "resumes">} [chosen]
 * @property {string[]} [diedIn]
 */

/**
 * The fields of the dialog.
 * @typedef {object} ReplayOptions
 * @property {string} [to]
 * @property {string} [queue]
 * @property {string | number} [per_second]
 * @property {string | number} [limit]
 */

/** @type {Signal<ReplayOptions>} */
const options = signal({});

/**
 * Scans a whole queue in several requests, grouping dead letters by origin. Yields each response: `{ groups, scanned,
 * next }`.
 * @param {string} vhost
 * @param {string} queue
 * @param {AbortSignal} signal
 */
export async function* scanOrigins(vhost, queue, signal) {
  let from = 0;
  while (from !== null) {
    const part = await get(
      path(["warren", "queues", vhost, queue, "dead-letters"], { from }),
      signal,
    );
    yield part;
    from = part.next;
  }
}

/**
 * @param {Partial<Api.FirstDeath>} one
 * @param {Api.FirstDeath} other
 */
export const sameOrigin = (one, other) =>
  one.reason === other.reason && one.queue === other.queue && one.exchange === other.exchange;

/**
 * What would happen to `number` messages sent to the queue `name`: `[tone, text]`.
 * @param {string} vhost
 * @param {string} name
 * @param {number} number
 */
async function predict(vhost, name, number) {
  const messages = many(number, "message");
  if (!name) return ["warn", `${messages} would stay: no original queue is recorded.`];
  try {
    const [queue, settings] = await Promise.all([
      get(path(["queues", vhost, name])),
      get(path(["warren", "queues", vhost, name, "settings"])),
    ]);
    const room =
      Number(settings.find((setting) => setting.name === "max-length")?.value ?? Infinity) -
      queue.messages_ready;
    if (number > room)
      return [
        "warn",
        `${messages} would go to ${name}, which has room for only ${count(Math.max(0, room))} and refuses the rest.`,
      ];
    return [
      "good",
      `${messages} would go to ${name}, which has ${many(queue.consumers, "consumer")}.`,
    ];
  } catch (error) {
    if (error.status !== 404) throw error;
    return ["bad", `${messages} would stay: the queue ${name} does not exist.`];
  }
}

/**
 * Counts the selected messages by target and checks each target. Changes nothing.
 * @param {ReplaySelection} selection
 * @param {ReplayOptions} options
 * @param {AbortSignal} signal
 */
async function dryRun({ vhost, queue, chosen, diedIn }, { to, queue: target, limit }, signal) {
  /** @type {Map<string, number>} */
  const counts = new Map();
  /**
   * @param {string} origin
   * @param {number} number
   */
  const add = (origin, number) => {
    const name = to === "origin" ? origin : target;
    counts.set(name, (counts.get(name) ?? 0) + number);
  };
  if (diedIn) {
    for (const origin of diedIn) add(origin, 1);
  } else {
    for await (const { groups } of scanOrigins(vhost, queue, signal)) {
      for (const group of groups)
        if (!chosen.origin || sameOrigin(chosen.origin, group.origin))
          add(group.origin.queue, group.count);
    }
  }
  if (counts.size === 0) return [["", "No message matches."]];
  const max = Number(limit) || Infinity;
  if (to === "nowhere")
    return [
      [
        "bad",
        `${many(Math.min(max, counts.get(target)), "message")} would be deleted permanently.`,
      ],
    ];
  const lines = await Promise.all(
    [...counts].map(([name, number]) => predict(vhost, name, Math.min(max, number))),
  );
  if (limit && counts.size > 1)
    lines.push(["", `The replay stops after ${many(max, "message")} in total.`]);
  const { messages_unacknowledged: held } = await get(path(["queues", vhost, queue]), signal);
  if (held > 0)
    lines.push([
      "warn",
      `Consumers hold ${many(held, "message")}. Selected ones among these are taken when they come back, unless they are acknowledged first.`,
    ]);
  return lines;
}

/** @param {{ selection: ReplaySelection }} props */
function DryRun({ selection }) {
  /** @type {Signal<{ lines?: string[][], error?: Error }>} */
  const state = useSignal({});
  const { to, queue, limit } = options.value;
  const isComplete = to !== "queue" || queue !== "";
  useEffect(() => {
    state.value = {};
    if (!isComplete) return undefined;
    const controller = new AbortController();
    const timer = setTimeout(async () => {
      const result = await dryRun(selection, options.value, controller.signal).then(
        (lines) => ({ lines }),
        (error) => ({ error }),
      );
      if (!controller.signal.aborted) state.value = result;
    }, 150);
    return () => {
      controller.abort();
      clearTimeout(timer);
    };
  }, [to, queue, limit]);
  const { lines = [["", isComplete ? "Checking …" : "Enter a queue name."]], error } = state.value;
  return html`<div class="preview" role="status">
    <h3>Dry run</h3>
    ${error ? html`<${Failure} error=${error} />` : html`<ul class="loss">${lines.map(([tone, text]) => html`<li class=${tone}>${text}</li>`)}</ul>`}
  </div>`;
}

/** @param {{ selection: ReplaySelection }} props */
function Options({ selection }) {
  /** @type {(name: keyof ReplayOptions) => (event: FieldEvent) => void} */
  const set = (name) => (event) =>
    (options.value = { ...options.value, [name]: event.target.value });
  const { to, queue, per_second: pace, limit } = options.value;
  /**
   * @param {ReplayBody["to"]} value
   * @param {string} text
   */
  const choice = (value, text) =>
    html`<label class="check"><input type="radio" name="to" value=${value} checked=${to === value} onChange=${set("to")} /> ${text}</label>`;
  return html`<fieldset>
      <legend>Destination</legend>
      ${choice("origin", "Back to the queue in which each has last failed")}
      ${choice("queue", "To another queue")}
      ${to === "queue" && html`<label>Queue name<input value=${queue} onInput=${set("queue")} required autocomplete="off" /></label>`}
      ${choice("nowhere", "Delete them")}
    </fieldset>
    <div class="pair">
      <label>Message limit<input type="number" min="1" value=${limit} onInput=${set("limit")} placeholder="all" /></label>
      <label>Messages per second<input type="number" min="1" value=${pace} onInput=${set("per_second")} placeholder="unlimited" /></label>
    </div>
    <${DryRun} selection=${selection} />
    ${to !== "nowhere" && html`<p class="muted">A message leaves this queue only when its target has it. If a node dies meanwhile, no message is lost or duplicated.</p>`}`;
}

/**
 * The permission to write to the target is only known with the target.
 * @param {string} vhost
 * @param {string} queue
 */
export const mayReplay = (vhost, queue) => may("read", vhost, queue);

/**
 * Opens the replay dialog. `chosen` selects the messages: `{ origin }`, `{ digests }`, or nothing for all. With digests,
 * `diedIn` holds the original queue of each message. `start` overrides the initial options.
 * @param {ReplaySelection & { start?: ReplayOptions }} selection
 */
export function replay({ vhost, queue, diedIn, chosen = {}, start }) {
  const hasOrigin = diedIn?.some(Boolean) ?? chosen.origin?.queue !== "";
  options.value = {
    to: hasOrigin ? "origin" : "queue",
    queue: "",
    per_second: "",
    limit: "",
    ...start,
  };
  const deletes = () => options.value.to === "nowhere";
  ask({
    title: `Move messages out of ${queue}`,
    content: html`<${Options} selection=${{ vhost, queue, chosen, diedIn }} />`,
    button: () => (deletes() ? "Delete the messages" : "Start"),
    isDangerous: deletes,
    typed: () => deletes() && queue,
    request: () => {
      const { to, queue: target, per_second: pace, limit } = options.value;
      const body = {
        ...chosen,
        to: /** @type {ReplayBody["to"]} */ (to),
        ...(to === "queue" && { queue: target }),
        ...(pace && { per_second: Number(pace) }),
        ...(limit && { limit: Number(limit) }),
      };
      return apiCall("POST", path(["warren", "queues", vhost, queue, "replay"]), body);
    },
    ctl: () => {
      const { to, queue: target, per_second: pace, limit } = options.value;
      const destination = {
        "to-origin": to === "origin",
        "to-queue": to === "queue" && target,
        discard: to === "nowhere",
      };
      const filter = {
        origin: chosen.origin,
        search: chosen.search,
        digests: chosen.digests?.join(),
      };
      return asUser(vhost, "replay_messages", [queue], {
        ...destination,
        ...filter,
        limit,
        "per-second": pace,
      });
    },
  });
}

/** @param {Api.ReplayRow} row */
function resume({ id, vhost, queue, moved, request: { origin, limit, ...start } }) {
  replay({
    vhost,
    queue,
    chosen: { origin, resumes: id },
    start: { ...start, limit: limit ? limit - moved : "" },
  });
}

/**
 * Whether a replay can be resumed. Hand-picked messages and search results have to be selected again instead.
 * @param {Api.ReplayRow} row
 */
const isResumable = ({
  vhost,
  queue,
  state,
  moved,
  request: { digests, search, is_hidden: isHidden, limit = Infinity },
}) =>
  !["running", "done"].includes(state) &&
  !digests &&
  !search &&
  !isHidden &&
  moved < limit &&
  mayReplay(vhost, queue);

/** @param {Api.ReplayRow} row */
const stopRequest = ({ id }) => apiCall("DELETE", path(["warren", "replays", String(id)]));
/** @param {Api.ReplayRow} row */
const stop = (row) =>
  send(stopRequest(row)).catch((/** @type {Error} */ error) => tell(error.message, "bad"));

/** @type {Partial<Record<Api.ReplayState, string>>} */
const TONES = { done: "good", stopped: "warn", failed: "bad", interrupted: "bad" };

/** Changes whenever a replay ends, so that lists of messages reload. */
export const endedReplays = signal("");

/**
 * Running and recent replays; those of one queue if it is named.
 * @param {{ vhost?: string, name?: string }} props
 */
export function Replays({ vhost, name }) {
  const isActive = useSignal(false);
  const all = usePoll(path(["warren", "replays"]), isActive.value ? 1000 : 5000).value.data ?? [];
  const rows = all
    .filter((row) => (name ? row.vhost === vhost && row.queue === name : isShown(row)))
    .sort((one, other) => other.started_at - one.started_at);
  useEffect(() => {
    isActive.value = rows.some((row) => row.state === "running");
    endedReplays.value = rows
      .filter((row) => row.state !== "running")
      .map((row) => row.id)
      .join();
  });
  if (rows.length === 0) return null;
  const resumed = new Set(rows.map((row) => row.request.resumes));
  return html`<${Card} title="Replays">
    <ul class="replays">
      ${rows
        .filter((row, at) => at < 5 || row.state === "running")
        .map((row) => {
          const deletes = row.request.to === "nowhere";
          const mayStop = row.state === "running" && mayReplay(row.vhost, row.queue);
          return html`<li key=${row.id}>
          <span><b>${row.queue}</b>${!deletes && ` to ${row.target}`} <${Badge} tone=${TONES[row.state]}>${row.state}<//></span>
          <span class="number">${count(row.moved)} ${deletes ? "deleted" : "moved"}, ${count(row.looked_at)} of ${count(row.total)} scanned</span>
          <progress value=${row.state === "done" ? 1 : row.looked_at / (row.total || 1)} max="1" aria-label=${`Replay of ${row.queue}`}></progress>
          ${
            mayStop
              ? html`<button type="button" onClick=${() => stop(row)}>Stop</button>`
              : isResumable(row) && !resumed.has(row.id)
                ? html`<button type="button" onClick=${() => resume(row)}>Resume …</button>`
                : html`<span class="muted">${date(row.started_at)}</span>`
          }
          ${mayStop && html`<${Same} request=${stopRequest(row)} ctl=${["stop_replay", String(row.id)]} />`}
          ${row.state === "interrupted" && html`<p class="muted">Node ${row.node} stopped responding; these are its last metrics. Messages that it had not moved stay in the queue.</p>`}
          ${row.reason && html`<p class="muted">${row.reason}${row.left > 0 && `: ${many(row.left, "message")} stayed`}.</p>`}
        </li>`;
        })}
    </ul>
  <//>`;
}
