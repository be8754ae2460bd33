// Scans, which list or count messages. A scan takes many requests, each of which returns a page and the next one's cursor.
import { html, signal, useLayoutEffect, useRef, useSignal } from "../lib.js";
import { get, path } from "../api.js";
import { count } from "../format.js";

/** A queue that is electing a leader answers with status 503. These attempts outlast an election. */
const ATTEMPTS_MAX = 5;
const RETRY_DELAY_MS = 1000;

/** Counts the changes that this page has made to messages. Each one makes all scans begin anew. */
export const messageChanges = signal(0);

/**
 * @param {MessageSelection} selection
 * @param {{ cursor?: string, from?: number, last?: number, count: number }} page
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.MessagePage>}
 */
export function listMessages({ source: { vhost, kind, name }, where }, page, signal) {
  const query = { where, ...page };
  if (!kind) return get(path(["warren", "vhosts", vhost, "messages"], query), signal);
  return get(path(["warren", kind, vhost, name, "messages"], query), signal);
}

/**
 * @param {MessageSelection} selection
 * @param {{ cursor?: string, group_by: string }} page
 * @param {AbortSignal} signal
 * @returns {Promise<Api.CountPage>}
 */
export function countMessages({ source: { vhost, kind, name }, where }, page, signal) {
  const query = { where, ...page };
  if (!kind) return get(path(["warren", "vhosts", vhost, "message-counts"], query), signal);
  return get(path(["warren", kind, vhost, name, "message-counts"], query), signal);
}

/**
 * The queue or the delayed exchange that a row of a scan comes from.
 * @param {string} vhost
 * @param {{ queue?: string, delayed_exchange?: string }} row
 * @returns {MessageSource}
 */
export function sourceOf(vhost, { queue, delayed_exchange: exchange }) {
  if (exchange) return { vhost, kind: "exchanges", name: exchange };
  return { vhost, kind: "queues", name: queue };
}

/**
 * The page that lists the messages of a queue or a delayed exchange.
 * @param {MessageSource} source
 */
export const placeOf = ({ vhost, kind, name }) =>
  kind === "exchanges" ? ["scheduled", vhost, name] : ["queues", vhost, name, "messages"];

/** @typedef {Pick<Api.MessagePage, "scanned" | "total" | "cursor" | "unanswered">} PageProgress */

/**
 * How far a scan has come, over all its pages.
 * @typedef {object} ScanProgress
 * @property {number} scanned
 * @property {number} [total] The queue's length; unknown in a virtual host.
 * @property {string} [cursor]
 * @property {string[]} unanswered
 * @property {"running" | "suspended" | "complete"} phase
 * @property {RequestError} [error] Why the scan is suspended, unless it was stopped or has enough rows.
 */

/**
 * @template Page
 * @param {() => Promise<Page>} read
 */
async function readPatiently(read) {
  for (let attempt = 1; ; attempt += 1) {
    try {
      return await read();
    } catch (error) {
      if (error.status !== 503 || attempt === ATTEMPTS_MAX) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY_MS));
  }
}

/**
 * Runs a scan, and begins it anew when one of `dependencies` changes. `add` returns the rows so far with those of another
 * page. The scan is suspended when it has gained `rowsPerRun` rows, until `resume` is called. `refresh` repeats it, and
 * keeps the old rows until it has all the new ones.
 * @template {PageProgress} Page
 * @template Row
 * @param {object} scan
 * @param {(cursor: string, signal: AbortSignal) => Promise<Page>} scan.read
 * @param {(rows: Row[], page: Page) => Row[]} scan.add
 * @param {number} scan.rowsPerRun
 * @param {unknown[]} dependencies
 */
export function useScan({ read, add, rowsPerRun }, dependencies) {
  /** @type {ScanProgress & { rows: Row[] }} */
  const start = { rows: [], scanned: 0, unanswered: [], phase: "running" };
  const state = useSignal(start);
  /** @type {Ref<AbortController>} */
  const running = useRef(null);

  /**
   * @param {typeof start} from
   * @param {{ showsProgress: boolean }} options
   */
  async function run(from, { showsProgress }) {
    running.current?.abort();
    running.current = new AbortController();
    const { signal } = running.current;
    /** @type {typeof start} */
    let now = { ...from, phase: "running", error: undefined };
    while (now.phase === "running") {
      if (showsProgress) state.value = now;
      try {
        const page = await readPatiently(() => read(now.cursor, signal));
        now = {
          rows: add(now.rows, page),
          scanned: now.scanned + page.scanned,
          total: page.total,
          cursor: page.cursor,
          unanswered: [...now.unanswered, ...page.unanswered],
          phase: "running",
        };
        if (page.cursor === null) now.phase = "complete";
        else if (now.rows.length >= from.rows.length + rowsPerRun) now.phase = "suspended";
      } catch (error) {
        now = { ...now, phase: "suspended", error };
      }
      if (signal.aborted) return;
    }
    state.value = now;
  }

  useLayoutEffect(() => {
    run(start, { showsProgress: true });
    return () => running.current.abort();
  }, [...dependencies, messageChanges.value]);

  return {
    ...state.value,
    stop() {
      running.current.abort();
      state.value = { ...state.value, phase: "suspended" };
    },
    resume: () => run(state.value, { showsProgress: true }),
    refresh: () => run(start, { showsProgress: false }),
  };
}

/**
 * Says what a scan has `found` and how far it has come, with the button that stops or resumes it.
 * @param {{ scan: ScanProgress & { stop: () => void, resume: () => unknown }, found: string }} props
 */
export function ScanStatus({ scan, found }) {
  const { scanned, total, unanswered, phase } = scan;
  const hasMore = phase !== "complete";
  const ofTotal = hasMore && total > scanned ? ` of ${count(total)}` : "";
  return html`<div class="scan">
    <span role="status">${found}${hasMore && " so far"}, <span class="muted">${count(scanned)}${ofTotal} scanned</span></span>
    ${
      phase === "running" &&
      html`<progress aria-label="Scan" ...${total > 0 && { value: scanned, max: total }}></progress>
        <button type="button" onClick=${scan.stop}>Stop the scan</button>`
    }
    ${phase === "suspended" && html`<button type="button" onClick=${scan.resume}>Scan on</button>`}
    ${unanswered.length > 0 && html`<p class="failure" role="alert">Left out, because they have no leader: ${unanswered.join(", ")}</p>`}
  </div>`;
}
