// The dialogs that move, discard and reschedule selected messages. Each shows a dry run before it can be confirmed.
import { html, signal, useEffect } from "../lib.js";
import { apiCall, changes, intervene, path } from "../api.js";
import { count, many } from "../format.js";
import { Failure, tell } from "../ui.js";
import { ask, ctlArguments } from "../actions.js";
import { Message } from "./message.js";
import { messageChanges } from "./scan.js";

/** A dry run scans the whole queue, so it waits until the user stops typing. */
const TYPING_PAUSE_MS = 250;

/** How many interventions this tab is waiting for. */
export const awaited = signal(0);

// The node stops an intervention whose request ends.
addEventListener("beforeunload", (event) => {
  if (awaited.value > 0) event.preventDefault();
});

/**
 * @param {Api.Report} report
 * @param {string} participle
 */
function describe({ done, pending, gone, left, is_complete: isComplete, reason }, participle) {
  const sentences = [`${many(done, "message")} ${participle}.`];
  if (pending > 0)
    sentences.push(
      `${count(pending)} pending: held messages are ${participle} when they come back.`,
    );
  if (gone > 0)
    sentences.push(
      `${count(gone)} were passed over: they have left the queue, or their state does not allow this.`,
    );
  if (left > 0) sentences.push(`${count(left)} stayed.`);
  if (!isComplete) sentences.push(`${reason}.`);
  return sentences.join(" ");
}

/**
 * Sends an intervention, and tells its counts when it has ended. Meanwhile the user can go to other pages.
 * @param {ApiCall} request
 * @param {string} participle
 */
async function carryOut(request, participle) {
  awaited.value += 1;
  try {
    const report = await intervene(request);
    tell(describe(report, participle), report.is_complete ? "good" : "warn");
  } catch (error) {
    // Only a refusal tells that nothing has happened.
    const doubt = error.status < 500 ? "" : ` Some messages may have been ${participle}.`;
    tell(error.message + doubt, "bad");
  }
  awaited.value -= 1;
  changes.value += 1;
  messageChanges.value += 1;
}

/**
 * The fields that all interventions have in their requests.
 * @typedef {{ where?: string, all?: boolean, limit?: number, per_second?: number, dry_run?: boolean }} CommonBody
 */

/**
 * What differs between a move, a discard and a rescheduling.
 * @typedef {object} Intervention
 * @property {string} title
 * @property {string} button
 * @property {string} participle Says what happens to a message, such as "moved".
 * @property {boolean} [isDangerous]
 * @property {Content} [fields]
 * @property {() => string} [missing] Asks for the field that the user has yet to fill in, if there is one.
 * @property {() => string} outcome Ends the sentence "5 messages would …".
 * @property {(common: CommonBody) => ApiCall} request
 * @property {string} command The command of `warrenctl`.
 * @property {() => Record<string, unknown>} [options] Its options besides the common ones.
 */

/**
 * The result of a dry run. `request` is that request as a text.
 * @typedef {{ request?: string, report?: Api.Report, error?: Error }} DryRunResult
 */

/**
 * The API reports a missing target in RabbitMQ's words.
 * @param {Error} error
 */
const inWords = (error) =>
  new Error(error.message.replace(/^queue_not_found: /, "There is no queue "));

/**
 * @param {object} props
 * @param {Intervention} props.intervention
 * @param {() => ApiCall} props.request
 * @param {Signal<DryRunResult>} props.result
 */
function DryRun({ intervention, request, result }) {
  const missing = intervention.missing?.();
  const call = request();
  const text = JSON.stringify(call);
  useEffect(() => {
    if (missing) return undefined;
    const controller = new AbortController();
    const run = async () => {
      try {
        result.value = { request: text, report: await intervene(call, controller.signal) };
      } catch (error) {
        if (!controller.signal.aborted) result.value = { request: text, error: inWords(error) };
      }
    };
    const timer = setTimeout(run, TYPING_PAUSE_MS);
    return () => {
      controller.abort();
      clearTimeout(timer);
    };
  }, [text, missing]);

  /** @type {DryRunResult} */
  const { report, error } = result.value.request === text ? result.value : {};
  let status = html`<p class="muted">${missing || "Counting …"}</p>`;
  if (error) status = html`<${Failure} error=${error} />`;
  if (report)
    status = html`<ul class="loss">
      <li class=${intervention.isDangerous ? "bad" : "good"}><b>${many(report.selected - report.left, "message")}</b> would ${intervention.outcome()}.</li>
      ${!report.is_complete && html`<li class="warn">${report.left > 0 && `${count(report.left)} would stay. `}${report.reason}.</li>`}
      ${report.sample.some(({ state }) => state === "unacked") && html`<li class="warn">A message that a worker holds is ${intervention.participle} when it comes back, unless the worker acknowledges it.</li>`}
    </ul>`;
  return html`<div class="preview messages">
    <h3>Dry run</h3>
    <div role="status">${status}</div>
    ${report?.sample.length > 0 && html`<ol aria-label="The first of these messages">${report.sample.map((message) => html`<${Message} key=${message.number} message=${message} />`)}</ol>`}
  </div>`;
}

/** @param {{ label: string, hint: string, value: Signal<string> }} props */
const NumberField = ({ label, hint, value }) =>
  html`<label>${label}<input type="number" min="1" placeholder=${hint} value=${value.value} onInput=${(event) => (value.value = event.target.value)} /></label>`;

/** @param {{ label: string, value: string, chosen: Signal<string> }} props */
const Choice = ({ label, value, chosen }) =>
  html`<label class="check"><input type="radio" name="choice" checked=${chosen.value === value} onChange=${() => (chosen.value = value)} /> ${label}</label>`;

/**
 * @param {MessageSelection} selection
 * @param {Intervention} intervention
 */
function askToIntervene({ source, where }, intervention) {
  const limit = signal("");
  const perSecond = signal("");
  /** @type {Signal<DryRunResult>} */
  const dryRun = signal({});

  /** @returns {CommonBody} */
  const selected = () => ({
    ...(where ? { where } : { all: true }),
    ...(limit.value && { limit: Number(limit.value) }),
  });
  const dryRequest = () => intervention.request({ ...selected(), dry_run: true });
  /** How many messages the dry run has found for the fields as they are now. */
  const hits = () => {
    const { request, report } = dryRun.value;
    return report && request === JSON.stringify(dryRequest()) ? report.selected - report.left : 0;
  };
  const isQueue = source.kind === "queues";
  const Pace = () =>
    perSecond.value &&
    html`<p class="muted">It stops if you close or reload this tab. You can go to other pages of the console.</p>`;

  ask({
    title: intervention.title,
    isWide: true,
    content: html`<p>${where ? html`The messages that match <code>${where}</code>` : "All messages"}</p>
      ${intervention.fields}
      <div class="pair">
        <${NumberField} label="Message limit" hint="all" value=${limit} />
        <${NumberField} label="Messages per second" hint="unlimited" value=${perSecond} />
      </div>
      <${Pace} />
      <${DryRun} intervention=${intervention} request=${dryRequest} result=${dryRun} />`,
    button: intervention.button,
    isDangerous: intervention.isDangerous,
    // One selected message needs no further confirmation, because the dry run shows it.
    typed: () => intervention.isDangerous && (!where || hits() > 1) && source.name,
    isReady: () => hits() > 0,
    request: () =>
      intervention.request({
        ...selected(),
        ...(perSecond.value && { per_second: Number(perSecond.value) }),
      }),
    ctl: () =>
      ctlArguments(source.vhost, intervention.command, isQueue ? [source.name] : [], {
        exchange: !isQueue && source.name,
        ...selected(),
        ...intervention.options?.(),
        "per-second": perSecond.value,
      }),
    sendInBackground: (request) => carryOut(request, intervention.participle),
  });
}

/**
 * @param {MessageSelection} selection
 * @param {"origin" | "queue"} firstChoice
 */
export function askToMove(selection, firstChoice) {
  const { vhost, kind, name } = selection.source;
  const to = signal(/** @type {string} */ (firstChoice));
  const queue = signal("");
  const isToOrigin = () => to.value === "origin";
  const Destination = () => html`<fieldset>
    <legend>Destination</legend>
    <${Choice} label="Back to the queue in which each has last failed" value="origin" chosen=${to} />
    <${Choice} label="To another queue" value="queue" chosen=${to} />
    ${!isToOrigin() && html`<label>Queue name<input value=${queue.value} onInput=${(event) => (queue.value = event.target.value)} required autocomplete="off" /></label>`}
  </fieldset>`;
  askToIntervene(selection, {
    title: `Move messages out of ${name}?`,
    button: "Move the messages",
    participle: "moved",
    fields: html`<${Destination} />`,
    missing: () => (isToOrigin() || queue.value ? "" : "Enter a queue name."),
    outcome: () =>
      isToOrigin() ? "go back to the queue in which each has last failed" : `go to ${queue.value}`,
    request: (common) =>
      apiCall("POST", path(["warren", kind, vhost, name, "messages", "move"]), {
        ...common,
        ...(isToOrigin() ? { to_origin: true } : { to_queue: queue.value }),
      }),
    command: "move_messages",
    options: () => (isToOrigin() ? { "to-origin": true } : { "to-queue": queue.value }),
  });
}

/** @param {MessageSelection} selection */
export function askToDiscard(selection) {
  const { vhost, kind, name } = selection.source;
  askToIntervene(selection, {
    title: `Discard messages of ${name}?`,
    button: "Discard the messages",
    participle: "discarded",
    isDangerous: true,
    outcome: () => "be deleted permanently",
    request: (common) =>
      apiCall("POST", path(["warren", kind, vhost, name, "messages", "discard"]), common),
    command: "discard_messages",
  });
}

/** @param {MessageSelection} selection */
export function askToReschedule(selection) {
  const { vhost, kind, name } = selection.source;
  const when = signal("now");
  const localTime = signal("");
  const isNow = () => when.value === "now";
  /** @returns {{ now?: boolean, at?: string }} */
  const due = () => (isNow() ? { now: true } : { at: new Date(localTime.value).toJSON() });
  const DueTime = () => html`<fieldset>
    <legend>Due</legend>
    <${Choice} label="Now" value="now" chosen=${when} />
    <${Choice} label="At another time" value="at" chosen=${when} />
    ${!isNow() && html`<label>Time, in your time zone<input type="datetime-local" value=${localTime.value} onInput=${(event) => (localTime.value = event.target.value)} required /></label>`}
  </fieldset>`;
  askToIntervene(selection, {
    title: `Reschedule messages of ${name}?`,
    button: "Reschedule the messages",
    participle: "rescheduled",
    fields: html`<${DueTime} />`,
    missing: () => (isNow() || localTime.value ? "" : "Enter a time."),
    outcome: () => (isNow() ? "be due now" : "be due at that time"),
    request: (common) =>
      apiCall("POST", path(["warren", kind, vhost, name, "messages", "reschedule"]), {
        ...common,
        ...due(),
      }),
    command: "reschedule_messages",
    options: due,
  });
}

/** @param {MessageSelection} selection */
export function askToCancelPending({ source: { vhost, name }, where }) {
  ask({
    title: `Cancel pending actions in ${name}?`,
    text: "The selected messages that workers hold are no longer moved or discarded when they come back.",
    button: "Keep the messages",
    request: apiCall(
      "POST",
      path(["warren", "queues", vhost, name, "messages", "cancel-pending"]),
      where ? { where } : {},
    ),
    ctl: ctlArguments(vhost, "cancel_pending_actions", [name], { where }),
    sendInBackground: (request) => carryOut(request, "kept"),
  });
}
