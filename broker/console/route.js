// Routing. All state is in the URL fragment, so it works behind any proxy and can be bookmarked.
import { computed, signal } from "./lib.js";

function read() {
  const [place, query = ""] = location.hash.replace(/^#\/?/, "").split("?");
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
addEventListener("hashchange", () => {
  route.value = read();
});

/** Time ranges of charts: what they are called, how far back they go, and how far samples are apart, in seconds. */
export const RANGES = {
  "5m": ["5 minutes", 300, 5],
  "1h": ["1 hour", 3600, 60],
  "8h": ["8 hours", 28_800, 1800],
  "24h": ["24 hours", 86_400, 1800],
};
/** The one range of all charts. */
export const range = computed(() => (route.value.parameters.range in RANGES ? route.value.parameters.range : "5m"));

/** The address of a page. It keeps the time range. */
export function to(segments, parameters = {}) {
  const all = { ...(range.value === "5m" ? {} : { range: range.value }), ...parameters };
  const given = Object.entries(all).filter(([, value]) => value !== "" && value !== undefined && value !== null);
  const query = new URLSearchParams(given).toString();
  return `#/${segments.map(encodeURIComponent).join("/")}${query && `?${query}`}`;
}

export function go(segments, parameters) {
  location.hash = to(segments, parameters);
}

/** Changes parameters of the present page without a new entry in the browser's history. */
export function adjust(parameters) {
  const { segments, parameters: present } = route.value;
  history.replaceState(null, "", to(segments, { ...present, ...parameters }));
  route.value = read();
}
