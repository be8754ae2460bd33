// Ctrl-K: everything that has a name, from the keyboard.
import { html, signal, useEffect, useId, useRef, useSignal } from "./lib.js";
import { get, path } from "./api.js";
import { go } from "./route.js";

export const isOpen = signal(false);

const PLACES = { queue: "queues", exchange: "exchanges", vhost: "admin", user: "admin", node: "nodes" };
const KINDS = { queue: "Queue", exchange: "Exchange", vhost: "Virtual host", user: "User", node: "Node", page: "Page" };

function target({ kind, vhost, name, at }) {
  if (kind === "page") return at;
  if (kind === "node") return ["nodes"];
  if (kind === "vhost") return ["admin", "vhosts"];
  if (kind === "user") return ["admin", "users", name];
  return [PLACES[kind], vhost, name];
}

addEventListener("keydown", (event) => {
  if ((event.ctrlKey || event.metaKey) && event.key.toLowerCase() === "k") {
    event.preventDefault();
    isOpen.value = !isOpen.value;
  }
});

export function Palette({ pages }) {
  const dialog = useRef();
  const text = useSignal("");
  const found = useSignal([]);
  const at = useSignal(0);
  const list = useId();
  useEffect(() => {
    if (isOpen.value) {
      text.value = "";
      dialog.current.showModal();
    } else {
      dialog.current.close();
    }
  }, [isOpen.value]);
  useEffect(() => {
    const wanted = text.value.trim().toLowerCase();
    const fitting = pages.filter(({ name }) => name.toLowerCase().includes(wanted));
    at.value = 0;
    found.value = fitting;
    if (!wanted || !isOpen.value) return undefined;
    const controller = new AbortController();
    const timer = setTimeout(async () => {
      const named = await get(path(["warren", "search"], { text: wanted }), controller.signal).catch(() => []);
      if (!controller.signal.aborted) found.value = [...fitting, ...named];
    }, 60);
    return () => {
      controller.abort();
      clearTimeout(timer);
    };
  }, [text.value, isOpen.value]);
  const choose = (item) => {
    if (!item) return;
    isOpen.value = false;
    go(target(item));
  };
  const onKeyDown = (event) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) {
      event.preventDefault();
      at.value = (at.value + step + found.value.length) % Math.max(found.value.length, 1);
      document.getElementById(`${list}-${at.value}`)?.scrollIntoView({ block: "nearest" });
    }
    if (event.key === "Enter") {
      event.preventDefault();
      choose(found.value[at.value]);
    }
  };
  const inner = () => html`<input value=${text.value} onInput=${(event) => (text.value = event.target.value)} onKeyDown=${onKeyDown} placeholder="Queue, exchange, user, node or page"
      role="combobox" aria-expanded="true" aria-controls=${list} aria-activedescendant=${found.value.length > 0 ? `${list}-${at.value}` : undefined} aria-label="Name" autocomplete="off" />
    <ul id=${list} role="listbox" aria-label="Found">
      ${found.value.map(
        (item, place) => html`<li key=${`${item.kind} ${item.vhost} ${item.name}`} id=${`${list}-${place}`} role="option" aria-selected=${place === at.value} onClick=${() => choose(item)}>
          <span class="name">${item.name}</span><span class="muted">${item.vhost && item.vhost !== "/" ? `${item.vhost} · ` : ""}${KINDS[item.kind]}</span>
        </li>`,
      )}
    </ul>
    ${found.value.length === 0 && html`<p class="empty" role="status">Nothing has such a name.</p>`}`;
  return html`<dialog ref=${dialog} class="palette" aria-label="Go to" onClose=${() => (isOpen.value = false)}>${isOpen.value && inner()}</dialog>`;
}
