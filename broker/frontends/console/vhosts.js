// The header's selector of the virtual host, and what pages need to obey it. The choice itself is in the address.
import { computed, html, signal, useLayoutEffect, useMemo } from "./lib.js";
import { path, usePoll } from "./api.js";
import { chosenVhost, go, route } from "./route.js";

/**
 * The names of the virtual hosts that the user may see; null until they have loaded.
 * @type {Signal<string[]>}
 */
export const vhosts = signal(null);
/** Whether the chosen virtual host is not among them. */
export const isUnknown = computed(
  () => Boolean(chosenVhost.value && vhosts.value) && !vhosts.value.includes(chosenVhost.value),
);
/** The names of the virtual hosts that pages show. */
export const shownVhosts = computed(() =>
  chosenVhost.value ? [chosenVhost.value] : (vhosts.value ?? []),
);
/**
 * Whether pages show a row of this virtual host.
 * @param {{ vhost: string }} row
 */
export const isShown = ({ vhost }) => !chosenVhost.value || vhost === chosenVhost.value;
/** The virtual host for a page or a form that needs a single one. */
export const oneVhost = (names = shownVhosts.value) => (names.includes("/") ? "/" : names[0]);

/**
 * How many segments of an address stay when another virtual host is chosen: an object's page gives way to its list.
 * @type {Record<string, number>}
 */
const LIST_DEPTHS = { queues: 1, scheduled: 1, exchanges: 1, connections: 1, mqtt: 2 };

/** @param {string} vhost */
export function chooseVhost(vhost) {
  const { segments, parameters } = route.value;
  const list = segments.slice(0, LIST_DEPTHS[segments[0]]);
  go(list, { ...(list.length === segments.length && parameters), vhost, from: "", page: "" });
}

export function VhostSelector() {
  // The change of the interval asks again at once, because an unknown virtual host may be newer than the list.
  const { data } = usePoll(
    path(["vhosts"], { columns: "name" }),
    isUnknown.value ? 5000 : 30_000,
  ).value;
  useLayoutEffect(() => {
    const names = data?.map(({ name }) => name) ?? null;
    if (JSON.stringify(names) !== JSON.stringify(vhosts.value)) vhosts.value = names;
  }, [data]);
  // The next user must not see these names.
  useLayoutEffect(() => () => (vhosts.value = null), []);
  /** @param {string} name */
  const option = (name) => html`<option key=${name} value=${name}>${name}</option>`;
  const options = useMemo(() => vhosts.value?.map(option), [vhosts.value]);
  const chosen = chosenVhost.value;
  return html`<select class="vhosts" aria-label="Virtual host to show" value=${chosen} onChange=${(event) => chooseVhost(event.target.value)}>
    <option value="">All virtual hosts</option>
    ${chosen && !vhosts.value?.includes(chosen) && option(chosen)}
    ${options}
  </select>`;
}
