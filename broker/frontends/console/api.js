// Requests to the node that serves this page, and polling.
import { signal, useLayoutEffect, useSignal } from "./lib.js";
import { busyWith } from "./idle.js";
import { expire, headersFor, overdueRenewal, signedIn } from "./sign_in.js";

const PATIENCE_MS = 20_000;

/** An error response, with the node's reason. */
export class Refused extends Error {
  /**
   * @param {number} status
   * @param {string} reason
   * @param {unknown} [body]
   */
  constructor(status, reason, body) {
    super(reason);
    this.status = status;
    this.body = body;
  }
}

/** Whether the node answers at all. */
export const isConnected = signal(true);
/** Counts the changes made from this page. Each one makes all polls refetch. */
export const changes = signal(0);
/** The user has stopped the updates. */
export const isPaused = signal(false);

/**
 * Builds a path with escaped segments, leaving out empty query parameters.
 * @template {string[] | []} const Segments
 * @template [const Query={}]
 * @param {Segments} segments
 * @param {Query & NoInfer<KnownQuery<Query, RouteOf<Segments>>>} [parameters]
 * @returns {Path<RouteOf<Segments>, Query>}
 */
export function path(segments, parameters) {
  const given = Object.entries(parameters ?? {}).filter(
    ([, value]) => value !== "" && value !== undefined && value !== null,
  );
  const query = new URLSearchParams(given).toString();
  const place = segments.map((segment) => encodeURIComponent(segment)).join("/");
  return /** @type {Path<RouteOf<Segments>, Query>} */ (place + (query && `?${query}`));
}

/**
 * Describes a request, for `send` and for showing it as a command.
 * @template {Method} M
 * @template {RouteWith<M>} R
 * @template [const Body=never]
 * @param {M} method
 * @param {Path<R>} where
 * @param {CheckedBody<Body, M, R>} [body]
 * @returns {ApiCall<Reply<M, R>>}
 */
export const apiCall = (method, where, body) => [method, where, body];

/**
 * @param {Method} method
 * @param {string} where
 * @param {unknown} [body]
 * @param {object} [options]
 * @param {AbortSignal} [options.signal]
 * @param {boolean} [options.mayTakeLong] The request has no time limit.
 * @param {(text: string) => any} [options.parse] Reads the body of a successful response.
 */
async function request(method, where, body, { signal, mayTakeLong, parse = JSON.parse } = {}) {
  // Browsers resolve these segments even when they are escaped, so the request would reach a different object.
  if (/(^|\/)\.\.?(\/|\?|$)/.test(where))
    throw new Error("A browser cannot address the names '.' and '..'. Use warrenctl.");
  const renewal = overdueRenewal();
  if (renewal) await renewal;
  const headers = headersFor(signedIn.value?.authorization ?? "");
  const limits = signal ? [signal] : [];
  if (!mayTakeLong) limits.push(AbortSignal.timeout(PATIENCE_MS));
  let answer;
  try {
    answer = await fetch(`api/${where}`, {
      method,
      headers,
      body: body === undefined ? undefined : typeof body === "string" ? body : JSON.stringify(body),
      credentials: "omit",
      cache: "no-store",
      signal: AbortSignal.any(limits),
    });
  } catch (error) {
    if (signal?.aborted) throw error;
    isConnected.value = false;
    throw new Error(
      error.name === "TimeoutError"
        ? "The node did not answer in time."
        : "The node cannot be reached.",
    );
  }
  const text = await answer.text();
  /** @type {Partial<Api.ErrorBody>} */
  let failure = {};
  if (!answer.ok) {
    try {
      failure = JSON.parse(text);
    } catch {
      // A proxy answered in place of the node.
      isConnected.value = ![502, 503, 504].includes(answer.status);
      throw new Refused(answer.status, `A proxy answered with status ${answer.status}.`);
    }
  }
  isConnected.value = true;
  if (answer.ok) return text ? parse(text) : null;
  if (answer.status === 401 && failure.error === "not_authorized") expire(headers.authorization);
  throw new Refused(
    answer.status,
    failure.reason ?? `The node answered with status ${answer.status}.`,
    failure,
  );
}

/**
 * @template {RouteWith<"GET">} R
 * @template Query
 * @param {Path<R, Query>} where
 * @param {AbortSignal} [signal]
 * @returns {Promise<Reply<"GET", R, Query>>}
 */
export const get = (where, signal) => busyWith(request("GET", where, undefined, { signal }));

/**
 * Parses JSON so that `JSON.stringify` writes each number as it was written. Otherwise a 64-bit id would be rounded, and
 * 1.0 would become an integer. Only such numbers are kept as raw JSON, with which one cannot calculate.
 * @param {string} text
 */
export const parseExactly = (text) => JSON.parse(text, keepDigits);

/**
 * @param {string} _
 * @param {unknown} value
 * @param {{ source: string }} [context]
 */
function keepDigits(_, value, context) {
  const wouldChange = typeof value === "number" && context && String(value) !== context.source;
  return wouldChange ? JSON.rawJSON(context.source) : value;
}

/**
 * Like `get`, for a response of which parts are sent back. See `parseExactly`.
 * @template {RouteWith<"GET">} R
 * @param {Path<R>} where
 * @returns {Promise<Reply<"GET", R>>}
 */
export const getExactly = (where) => request("GET", where, undefined, { parse: parseExactly });

/**
 * Sends a POST request without making the polls refetch.
 * @template {RouteWith<"POST">} R
 * @template const Body
 * @param {Path<R>} where
 * @param {CheckedBody<Body, "POST", R>} body
 * @returns {Promise<Reply<"POST", R>>}
 */
export const consult = (where, body) => request("POST", where, body);
/**
 * @template {RouteWith<"PUT">} R
 * @template const Body
 * @param {Path<R>} where
 * @param {CheckedBody<Body, "PUT", R>} body
 * @returns {Promise<Reply<"PUT", R>>}
 */
export const replace = (where, body) => request("PUT", where, body);
/**
 * @param {Path<RouteWith<"DELETE">>} where
 * @returns {Promise<unknown>}
 */
export const remove = (where) => request("DELETE", where);

/**
 * Sends a change, and makes all polls refetch.
 * @template Answer
 * @param {ApiCall<Answer>} call
 * @returns {Promise<Answer>}
 */
export async function send([method, where, body]) {
  const answer = await request(method, where, body);
  changes.value += 1;
  return answer;
}

/**
 * Sends a move, a discard or a similar request, which the node answers only when it has ended. It also returns the report
 * of one that has done less than it was asked to.
 * @param {ApiCall} call
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.Report>}
 */
export async function intervene([method, where, body], signal) {
  try {
    return await request(method, where, body, { signal, mayTakeLong: true });
  } catch (error) {
    const report = /** @type {Api.Report} */ (error.body);
    if (report?.is_complete === false) return report;
    throw error;
  }
}

/**
 * Polls `api/WHERE` while the page is visible, and returns a signal of `{ data, error, where }`. Old data stays until new data
 * arrives; `where` is the path that it came from. A null path disables polling, and an interval of 0 fetches once.
 * @template {RouteWith<"GET">} R
 * @template Query
 * @param {Path<R, Query> | null} where
 * @param {number} [everyMs]
 * @returns {Poll<Reply<"GET", R, Query>>}
 */
export function usePoll(where, everyMs = 5000) {
  /** @type {Signal<Polled<any>>} */
  const state = useSignal({ data: undefined, error: undefined });
  const change = changes.value;
  const stops = isPaused.value;
  // A layout effect sends the request before the next paint instead of after it.
  useLayoutEffect(() => {
    if (where === null) return undefined;
    const controller = new AbortController();
    /** @type {Timer} */
    let timer;
    let isAsking = false;
    const ask = async () => {
      clearTimeout(timer);
      if (isAsking) return;
      isAsking = true;
      try {
        state.value = {
          data: await busyWith(request("GET", where, undefined, { signal: controller.signal })),
          error: undefined,
          where,
        };
      } catch (error) {
        if (controller.signal.aborted) return;
        state.value = { ...state.value, error };
      }
      isAsking = false;
      if (!stops && !document.hidden && everyMs > 0 && !controller.signal.aborted)
        timer = setTimeout(ask, everyMs);
    };
    const onVisible = () => {
      if (!document.hidden && !stops && everyMs > 0) ask();
    };
    document.addEventListener("visibilitychange", onVisible);
    ask();
    return () => {
      controller.abort();
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", onVisible);
    };
  }, [where, everyMs, change, stops]);
  return state;
}
