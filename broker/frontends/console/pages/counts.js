// Counts of the selected messages: by queue, and by the value of a field.
import { html, useEffect, useLayoutEffect, useMemo, useRef, useSignal } from "../lib.js";
import { count, many } from "../format.js";
import { Failure, Link, Named } from "../ui.js";
import { FieldInput, narrowed, quoted } from "./filter.js";
import { countMessages, placeOf, ScanStatus, sourceOf, useScan } from "./scan.js";

/** How many groups are shown at first, and how many more with each click. */
const SCREEN = 20;
/** A field such as an id has a group for each message. The scan is suspended before they fill the browser's memory. */
const GROUPS_MAX = 100_000;
/** The node replaces the end of a long value by a digest. No filter can select by such a value. */
const SHORTENED = /\.\.\.[0-9a-f]{32}$/;
/** Counts that follow a queue's length are refreshed after this pause, and four times the duration of their last refresh. */
const REFRESH_PAUSE_MS = 1000;

const STATES = /** @type {const} */ (["ready", "unacked", "delayed", "scheduled"]);

/** @param {Api.CountRow} group */
const keyOf = (group) => JSON.stringify([group.queue, group.delayed_exchange, group.value]);

/**
 * @param {Api.CountRow[]} groups
 * @param {Api.CountPage} page
 */
function addCounts(groups, page) {
  const byKey = new Map(groups.map((group) => [keyOf(group), group]));
  for (const found of page.counts.filter((group) => group.messages > 0)) {
    const known = byKey.get(keyOf(found));
    const sum = { ...found, messages: found.messages + (known?.messages ?? 0) };
    for (const state of STATES) sum[state] += known?.[state] ?? 0;
    byKey.set(keyOf(found), sum);
  }
  return [...byKey.values()];
}

/**
 * The filter for one group among the messages that match `where`.
 * @param {string} where
 * @param {string} field
 * @param {string} value
 */
function filterFor(where, field, value) {
  if (!field) return where;
  if (value === null) return narrowed(where, `${field} IS NULL`);
  // `=` compares numbers by their values, so '1.0' would also select the group of 1. LIKE compares the texts.
  const isOtherSpelling = /^-?[\d.]+$/.test(value) && String(Number(value)) !== value;
  return narrowed(where, `${field} ${isOtherSpelling ? "LIKE" : "="} ${quoted(value)}`);
}

/** @param {{ field: string, value: string }} props */
function Value({ field, value }) {
  if (!field) return null;
  if (value === null) return html`<span class="muted">Without ${field}</span>`;
  if (field === "last_death_queue") return html`Last failed in <b>${value}</b>`;
  return html`<b>${value || "(empty)"}</b>`;
}

/**
 * @param {object} props
 * @param {MessageSelection} props.selection
 * @param {string} props.field
 * @param {Api.CountRow} props.group
 * @param {(selection: MessageSelection) => Content} [props.actions]
 */
function Group({ selection, field, group, actions }) {
  const source = sourceOf(selection.source.vhost, group);
  const where = filterFor(selection.where, field, group.value);
  const states = STATES.filter((state) => group[state] > 0);
  return html`<li>
    <b class="number">${count(group.messages)}</b>
    <div>
      <p><${Value} field=${field} value=${group.value} /> ${!selection.source.kind && html`in <${Named} kind=${source.kind} vhost=${source.vhost} name=${source.name} />`}</p>
      ${(!field || group.ready < group.messages) && html`<p class="muted">${states.map((state) => `${count(group[state])} ${state}`).join(", ")}</p>`}
    </div>
    ${
      !SHORTENED.test(group.value) &&
      html`<div class="actions">
      <${Link} class="button" at=${placeOf(source)} with=${{ where }}>Browse<//>
      ${actions?.({ source, where })}
    </div>`
    }
  </li>`;
}

/**
 * Refreshes a scan that has ended if the queue's length has changed since it began, or if it has failed for a passing reason.
 * @param {{ phase: string, error?: RequestError, refresh: () => Promise<void> }} scan
 * @param {number} [queueLength]
 */
function useRefresh(scan, queueLength) {
  const last = useRef({ queueLength, tookMs: 0 });
  const isRefreshing = useSignal(false);
  const isOutdated = scan.phase === "complete" && queueLength !== last.current.queueLength;
  const hasFailed = queueLength !== undefined && scan.error && scan.error.status !== 400;
  const isDue = Boolean(isOutdated || hasFailed) && !isRefreshing.value;
  /**
   * The timer calls the function of the latest render, which has the present field and length.
   * @type {Ref<() => Promise<void>>}
   */
  const refresh = useRef(null);
  refresh.current = async () => {
    const beganAt = Date.now();
    isRefreshing.value = true;
    await scan.refresh();
    last.current = { queueLength, tookMs: Date.now() - beganAt };
    isRefreshing.value = false;
  };
  useEffect(() => {
    if (!isDue) return undefined;
    const timer = setTimeout(() => refresh.current(), REFRESH_PAUSE_MS + 4 * last.current.tookMs);
    return () => clearTimeout(timer);
  }, [isDue]);
}

/**
 * The groups of the selected messages, the largest first. `actions` renders further buttons for a group.
 * @param {object} props
 * @param {MessageSelection} props.selection
 * @param {string} props.field The field whose values form the groups; empty for one group in each queue.
 * @param {(field: string) => void} props.onField
 * @param {number} [props.queueLength] If it is given, the counts follow its changes.
 * @param {(selection: MessageSelection) => Content} [props.actions]
 */
export function Counts({ selection, field, onField, queueLength, actions }) {
  const scan = useScan(
    {
      read: (cursor, signal) => countMessages(selection, { cursor, group_by: field }, signal),
      add: addCounts,
      rowsPerRun: GROUPS_MAX,
    },
    [JSON.stringify(selection), field],
  );
  useRefresh(scan, queueLength);
  const typed = useSignal(field);
  const shownMax = useSignal(SCREEN);
  useLayoutEffect(() => {
    typed.value = field;
    shownMax.value = SCREEN;
  }, [field]);
  const groups = useMemo(
    () => scan.rows.toSorted((one, other) => other.messages - one.messages),
    [scan.rows],
  );
  const sum = groups.reduce((number, group) => number + group.messages, 0);
  const found = `${many(sum, "message")} counted${field && ` in ${many(groups.length, "group")}`}`;
  const hidden = groups.length - shownMax.value;
  /** @param {Event} event */
  const regroup = (event) => {
    event.preventDefault();
    onField(typed.value.trim());
  };
  return html`<form class="filters" onSubmit=${regroup}>
      <span aria-hidden="true">Group by</span>
      <${FieldInput} source=${selection.source} label="Group by" value=${typed} />
      <button>Group</button>
    </form>
    <${Failure} error=${scan.error} />
    ${scan.error?.status !== 400 && html`<${ScanStatus} scan=${scan} found=${found} />`}
    <ul class="groups">
      ${groups.slice(0, shownMax.value).map((group) => html`<${Group} key=${keyOf(group)} selection=${selection} field=${field} group=${group} actions=${actions} />`)}
    </ul>
    ${hidden > 0 && html`<button type="button" onClick=${() => (shownMax.value += SCREEN)}>Show more of the ${many(hidden, "smaller group")}</button>`}`;
}
