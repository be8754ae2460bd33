// Routing. All state is in the URL fragment, so it works behind any proxy and can be bookmarked.
import { computed, signal } from "./lib.js";
import { whenIdle } from "./idle.js";

function read(hash = location.hash) {
  const [place, query = ""] = hash.replace(/^#\/?/, "").split("?");
  /** @param {string} segment */
  const decode = (segment) => {
    try {
      return decodeURIComponent(segment);
    } catch {
      return segment;
    }
  };
  const segments = place ? place.split("/").map(decode) : [];
  return { segments, parameters: Object.fromEntries(new URLSearchParams(query)) };
}

export const route = signal(read());
/**
 * The navigation that is not in the browser's history yet: `{ from, hash, method }`.
 * @type {{ from: string, hash: string, method: "pushState" | "replaceState" }}
 */
let unwritten = null;
addEventListener("hashchange", () => {
  unwritten = null;
  route.value = read();
});

/** Identifies the current page. It does not change with the parameters. */
export const pageKey = computed(() => route.value.segments.map(encodeURIComponent).join("/"));

/**
 * Time ranges of charts: what they are called, how far back they go, and how far samples are apart, in seconds.
 * @type {Record<string, [title: string, age: number, step: number]>}
 */
export const RANGES = {
  "5m": ["5 minutes", 300, 5],
  "1h": ["1 hour", 3600, 60],
  "8h": ["8 hours", 28_800, 1800],
  "24h": ["24 hours", 86_400, 1800],
};
/** The selected time range, which all charts share. */
export const range = computed(() =>
  route.value.parameters.range in RANGES ? route.value.parameters.range : "5m",
);

/** The virtual host that is chosen in the header; empty for all. */
export const chosenVhost = computed(() => route.value.parameters.vhost ?? "");

/**
 * The address of a page. It keeps the time range and the chosen virtual host, unless it leads to an object in another one.
 * @param {string[]} segments
 * @param {PageParameters} [parameters]
 */
export function to(segments, parameters = {}) {
  const vhost =
    chosenVhost.value &&
    ((["queues", "exchanges"].includes(segments[0]) && segments[1]) || chosenVhost.value);
  const all = { vhost, ...(range.value === "5m" ? {} : { range: range.value }), ...parameters };
  const given = Object.entries(all).filter(
    ([, value]) => value !== "" && value !== undefined && value !== null,
  );
  const query =
    given.length > 0 ? new URLSearchParams(/** @type {string[][]} */ (given)).toString() : "";
  return `#/${segments.map(encodeURIComponent).join("/")}${query && `?${query}`}`;
}

function writeHistory() {
  if (unwritten?.from === location.hash && unwritten.hash !== location.hash)
    history[unwritten.method](null, "", unwritten.hash);
  unwritten = null;
}

/**
 * Navigates, and updates the browser's history after the paint, because that update can take as long as painting.
 * @param {string} hash
 * @param {"pushState" | "replaceState"} method
 */
function navigate(hash, method) {
  if (method === "pushState") writeHistory();
  unwritten = { from: location.hash, method, ...unwritten, hash };
  route.value = read(hash);
  whenIdle(writeHistory);
}

addEventListener("click", (event) => {
  const link = /** @type {Element} */ (event.target).closest?.('a[href^="#/"]:not([target])');
  if (
    !link ||
    event.defaultPrevented ||
    event.ctrlKey ||
    event.metaKey ||
    event.shiftKey ||
    event.altKey
  )
    return;
  event.preventDefault();
  navigate(link.getAttribute("href"), "pushState");
});

/**
 * @param {string[]} segments
 * @param {PageParameters} [parameters]
 */
export const go = (segments, parameters) => navigate(to(segments, parameters), "pushState");

/**
 * Changes parameters of the present page without a new entry in the browser's history.
 * @param {PageParameters} parameters
 */
export function adjust(parameters) {
  const { segments, parameters: present } = route.value;
  navigate(to(segments, { ...present, ...parameters }), "replaceState");
}
