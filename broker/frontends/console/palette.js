// The command palette (Ctrl-K): finds pages and objects by name.
import { html, signal, useId, useLayoutEffect, useRef, useSignal } from "./lib.js";
import { get, path, usePoll } from "./api.js";
import { chosenVhost, go } from "./route.js";
import { isPolicymaker } from "./sign_in.js";

export const isOpen = signal(false);

/** @type {Record<string, string>} */
const PLACES = { queue: "queues", exchange: "exchanges" };
/** @type {Record<string, string>} */
const KINDS = {
  queue: "Queue",
  exchange: "Exchange",
  vhost: "Virtual host",
  user: "User",
  node: "Node",
  page: "Page",
  action: "Action",
  connection: "Connection",
  policy: "Policy",
};

/** @param {Destination} destination */
function target({ kind, vhost, name, at }) {
  if (at) return at;
  if (kind === "node") return ["nodes"];
  if (kind === "vhost") return ["queues"];
  if (kind === "user") return ["admin", "users", name];
  return [PLACES[kind], vhost, name];
}

addEventListener("keydown", (event) => {
  if ((event.ctrlKey || event.metaKey) && event.key.toLowerCase() === "k") {
    event.preventDefault();
    isOpen.value = !isOpen.value;
  }
});

/** @param {{ pages: Destination[] }} props */
export function Palette({ pages }) {
  /** @type {Ref<HTMLDialogElement>} */
  const dialog = useRef(null);
  const text = useSignal("");
  /** @type {Signal<Destination[]>} */
  const named = useSignal([]);
  const connections =
    usePoll(isOpen.value ? path(["connections"], { columns: "name,user_provided_name" }) : null, 0)
      .value.data ?? [];
  const policies =
    usePoll(isOpen.value && isPolicymaker.value ? path(["policies"]) : null, 0).value.data ?? [];
  const wanted = text.value.trim().toLowerCase();
  /** @param {Destination} destination */
  const matches = ({ name }) => name.toLowerCase().includes(wanted);
  /** @type {Destination[]} */
  const others = [
    ...policies.map(({ name, vhost }) => ({
      kind: "policy",
      name,
      vhost,
      at: ["admin", "policies"],
      parameters: chosenVhost.value && { vhost },
    })),
    ...connections.map(({ name, user_provided_name: own }) => ({
      kind: "connection",
      name: own ? `${own} (${name})` : name,
      at: ["connections", name],
    })),
  ];
  const found = wanted
    ? [...[...pages, ...named.value].filter(matches), ...others.filter(matches).slice(0, 8)]
    : pages;
  const at = useSignal(0);
  const list = useId();
  useLayoutEffect(() => {
    if (isOpen.value) {
      dialog.current.showModal();
    } else {
      dialog.current.close();
      text.value = "";
    }
  }, [isOpen.value]);
  useLayoutEffect(() => {
    at.value = 0;
    if (!wanted || !isOpen.value) return undefined;
    const controller = new AbortController();
    get(path(["warren", "search"], { text: wanted }), controller.signal).then(
      (rows) => (named.value = rows),
      () => {},
    );
    return () => controller.abort();
  }, [text.value, isOpen.value]);
  /** @param {Destination} item */
  const choose = (item) => {
    if (!item) return;
    isOpen.value = false;
    go(target(item), item.kind === "vhost" ? { vhost: item.name } : item.parameters);
  };
  /** @param {KeyboardEvent} event */
  const onKeyDown = (event) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) {
      event.preventDefault();
      at.value = (at.value + step + found.length) % Math.max(found.length, 1);
      document.getElementById(`${list}-${at.value}`)?.scrollIntoView({ block: "nearest" });
    }
    if (event.key === "Enter") {
      event.preventDefault();
      choose(found[at.value]);
    }
  };
  const inner =
    () => html`<input value=${text.value} onInput=${(event) => (text.value = event.target.value)} onKeyDown=${onKeyDown} placeholder="Queue, exchange, connection, user or action"
      role="combobox" aria-expanded="true" aria-controls=${list} aria-activedescendant=${found.length > 0 ? `${list}-${at.value}` : undefined} aria-label="Name" autocomplete="off" />
    <ul id=${list} role="listbox" tabindex="0" aria-label="Found">
      ${found.map(
        (
          item,
          place,
        ) => html`<li key=${`${item.kind} ${item.vhost} ${item.name}`} id=${`${list}-${place}`} role="option" aria-selected=${place === at.value} onClick=${() => choose(item)}>
          <span class="name">${item.name}</span><span class="muted">${item.vhost && item.vhost !== "/" ? `${item.vhost} · ` : ""}${KINDS[item.kind]}</span>
        </li>`,
      )}
    </ul>
    ${found.length === 0 && html`<p class="empty" role="status">No matches.</p>`}`;
  return html`<dialog ref=${dialog} class="palette" aria-label="Go to" onClose=${() => (isOpen.value = dialog.current.open)}>${isOpen.value && inner()}</dialog>`;
}
