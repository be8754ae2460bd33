// Defers secondary work until the data that the user is waiting for has arrived and has been painted.

/** Slow requests and hidden tabs delay work no longer than this. */
const DELAY_MAX_MS = 300;
/** Schedules a callback for when the browser is idle. Safari has no idle callbacks, so it uses a timer. */
const later = globalThis.requestIdleCallback ?? setTimeout;

/** @type {Set<() => void>} */
const waiting = new Set();
let requests = 0;

const schedule = () =>
  requestAnimationFrame(() => {
    if (requests > 0) return;
    for (const run of waiting) later(run);
  });

/**
 * Runs `work` once, after the work that was deferred before it.
 * @param {() => unknown} work
 */
export function whenIdle(work) {
  /** @type {() => unknown} */
  const run = () => waiting.delete(run) && work();
  waiting.add(run);
  setTimeout(run, DELAY_MAX_MS);
  schedule();
}

/**
 * Holds deferred work back until the request has settled.
 * @template T
 * @param {Promise<T>} request
 */
export function busyWith(request) {
  requests += 1;
  return request.finally(() => {
    requests -= 1;
    if (waiting.size > 0) schedule();
  });
}
