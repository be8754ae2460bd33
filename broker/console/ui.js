// Pieces that pages are made of.
import { html, signal, useEffect, useId, useLayoutEffect, useRef, useSignal } from "./lib.js";
import { send } from "./api.js";
import { session } from "./session.js";
import { to } from "./route.js";

/** A page with its one main heading. */
export function Page({ title, above, aside, children }) {
  const heading = useRef();
  // Screen readers start at the new heading. The user may already have moved on to a field or a dialog.
  useEffect(() => {
    if (!document.activeElement?.closest("main, dialog[open]")) heading.current?.focus({ preventScroll: true });
  }, []);
  useEffect(() => {
    document.title = `${title} · Warren`;
  }, [title]);
  return html`<header class="page-head">
      <div>
        ${above && html`<p class="above">${above}</p>`}
        <h1 ref=${heading} tabindex="-1">${title}</h1>
      </div>
      <div class="actions">${aside}</div>
    </header>
    ${children}`;
}

export function Card({ title, aside, class: name = "", children }) {
  const id = useId();
  return html`<section class=${`card ${name}`} aria-labelledby=${id}>
    <header><h2 id=${id}>${title}</h2>${aside && html`<div class="aside">${aside}</div>`}</header>
    ${children}
  </section>`;
}

/** `tone`: good, warn, bad, or none. */
export const Badge = ({ tone = "", title, children }) =>
  html`<span class=${`badge ${tone}`} title=${title}>${children}</span>`;

export const Link = ({ at, with: parameters, class: name, title, children }) =>
  html`<a href=${to(at, parameters)} class=${name} title=${title}>${children}</a>`;

/** The name of a queue or exchange, and the virtual host unless that is the usual one. */
export const Named = ({ kind, vhost, name }) =>
  html`<span class="name"><${Link} at=${[kind, vhost, name]} title=${name.length > 30 ? name : undefined}>${name || "(default)"}<//>${
    vhost !== "/" && html` <span class="vhost">${vhost}</span>`}</span>`;

export const Failure = ({ error }) => error && html`<p class="failure" role="alert">${error.message}</p>`;

/** What to show while there are no data: nothing at first, then that it takes long, or why there are none. */
export const Awaiting = ({ state }) =>
  state.value.error ? html`<${Failure} error=${state.value.error} />` : html`<p class="awaiting">Loading …</p>`;

export const Empty = ({ children }) => html`<p class="empty">${children}</p>`;

/** Facts by name. Those without a value are left out. */
export const Facts = ({ of }) =>
  html`<dl class="facts">
    ${of
      .filter(([, value]) => value !== undefined && value !== null && value !== "")
      .map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}
  </dl>`;

/** How much of a limit is used. */
export function Meter({ label, value, max, text }) {
  const part = max > 0 ? Math.min(1, value / max) : 0;
  const tone = part > 0.9 ? "bad" : part > 0.7 ? "warn" : "";
  return html`<div class="meter">
    <span>${label}</span><span class="number">${text}</span>
    <div class=${`track ${tone}`} role="img" aria-label=${`${label}: ${Math.round(part * 100)} % used`}>
      <i style=${{ width: `${part * 100}%` }}></i>
    </div>
  </div>`;
}

const notes = signal([]);
let noteNumber = 0;

/** Tells the user something for some seconds. */
export function tell(text, tone = "good") {
  const note = { text, tone, key: (noteNumber += 1) };
  notes.value = [...notes.value, note];
  setTimeout(() => {
    notes.value = notes.value.filter((other) => other !== note);
  }, 6000);
}

export const Notes = () =>
  html`<div class="notes" role="status" aria-live="polite">
    ${notes.value.map((note) => html`<p key=${note.key} class=${note.tone}>${note.text}</p>`)}
  </div>`;

const quoted = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** The line that does the same with curl. */
export function curlLine([method, where, body]) {
  const address = new URL(`api/${where}`, location.href).href.split("#")[0];
  const words = ["curl", "-u", session.value?.name ?? "USER"];
  if (method !== "GET") words.push("-X", method);
  if (body !== undefined) words.push("-d", typeof body === "string" ? body : JSON.stringify("password" in body ? { ...body, password: "PASSWORD" } : body));
  return [...words, address].map(quoted).join(" ");
}

export function Copied({ text, label }) {
  const isCopied = useSignal(false);
  const code = useRef();
  const copy = async () => {
    // The clipboard API is missing on plain HTTP.
    getSelection().selectAllChildren(code.current);
    isCopied.value = await (navigator.clipboard?.writeText(text).then(() => true, () => false) ?? document.execCommand("copy"));
    setTimeout(() => (isCopied.value = false), 1500);
  };
  return html`<div class="command">
    <code ref=${code} tabindex="0" role="group" aria-label=${label}>${text}</code>
    <button type="button" class="quiet" onClick=${copy}>${isCopied.value ? "Copied" : "Copy"}</button>
  </div>`;
}

/** How to do the same without this page. `ctl` has the words after `warrenctl`. */
export function Same({ request, ctl }) {
  return html`<details class="same">
    <summary>Show as a command</summary>
    ${ctl && html`<${Copied} label="warrenctl" text=${["warrenctl", ...ctl].map(quoted).join(" ")} />`}
    ${request && html`<${Copied} label="curl" text=${curlLine(request)} />`}
  </details>`;
}

const asked = signal(null);

/**
 * Asks before something is changed, and changes it: `{ title, text, content, button, isDangerous, typed, request, ctl, done,
 * then }`. `typed` is a name that the user has to type first; `request` is `[method, path, body]`. Where `content` has fields of
 * its own, `request`, `ctl`, `button`, `isDangerous` and `typed` may be functions.
 */
export function ask(action) {
  asked.value = action;
}

export function Question() {
  const dialog = useRef();
  const typed = useSignal("");
  const error = useSignal(null);
  const isBusy = useSignal(false);
  const action = asked.value;
  const now = (given) => (typeof given === "function" ? given() : given);
  const title = useId();
  useLayoutEffect(() => {
    typed.value = "";
    error.value = null;
    isBusy.value = false;
    if (action) dialog.current.showModal();
    else dialog.current.close();
  }, [action]);
  const perform = async (event) => {
    event.preventDefault();
    isBusy.value = true;
    error.value = null;
    try {
      const answer = await send(...now(action.request));
      asked.value = null;
      if (action.done) tell(action.done);
      action.then?.(answer);
    } catch (failure) {
      error.value = failure;
      isBusy.value = false;
    }
  };
  const expected = now(action?.typed);
  const isReady = !expected || typed.value === expected;
  return html`<dialog ref=${dialog} aria-labelledby=${title} onClose=${() => dialog.current.open || (asked.value = null)}>
    ${action &&
    html`<form onSubmit=${perform}>
      <h2 id=${title}>${action.title}</h2>
      ${action.text && html`<p>${action.text}</p>`}
      ${action.content}
      ${expected &&
      html`<label><span class="name">Type <strong>${expected}</strong> to confirm</span>
        <input value=${typed.value} onInput=${(event) => (typed.value = event.target.value)} autocomplete="off" />
      </label>`}
      <${Failure} error=${error.value} />
      <${Same} request=${now(action.request)} ctl=${now(action.ctl)} />
      <footer>
        <button type="button" class="quiet" onClick=${() => (asked.value = null)}>Cancel</button>
        <button class=${now(action.isDangerous) ? "danger" : "main"} disabled=${!isReady || isBusy.value}>${now(action.button)}</button>
      </footer>
    </form>`}
  </dialog>`;
}
