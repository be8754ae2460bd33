// UI components that the pages share.
import { h, html, signal, useEffect, useId, useRef, useState } from "./lib.js";
import { whenIdle } from "./idle.js";
import { chosenVhost, to } from "./route.js";

/**
 * Whether a paint has happened since `isReady` became true. Pages use it to defer secondary content and requests.
 * @param {unknown} isReady
 */
export function usePainted(isReady) {
  const [isPainted, setPainted] = useState(false);
  useEffect(() => {
    if (!isReady) return undefined;
    let isCurrent = true;
    whenIdle(() => isCurrent && setPainted(true));
    return () => {
      isCurrent = false;
      setPainted(false);
    };
  }, [Boolean(isReady)]);
  return isPainted;
}

/**
 * A page with its one main heading.
 * @param {{ title: string, above?: Content, aside?: Content, children?: Content }} props
 */
export function Page({ title, above, aside, children }) {
  /** @type {Ref<HTMLElement>} */
  const heading = useRef(null);
  // Screen readers start at the new heading. The user may already have moved on to a field or a dialog.
  useEffect(() => {
    if (!document.activeElement?.closest("main, dialog[open], .vhosts"))
      heading.current?.focus({ preventScroll: true });
  }, []);
  useEffect(() => {
    // Set the title after the history entry has been added. Otherwise the previous entry would get it.
    whenIdle(() => {
      if (heading.current) document.title = `${title} · Warren`;
    });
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

/** @param {{ title: Content, aside?: Content, class?: string, children?: Content }} props */
export function Card({ title, aside, class: name = "", children }) {
  const id = useId();
  return html`<section class=${`card ${name}`} aria-labelledby=${id}>
    <header><h2 id=${id}>${title}</h2>${aside && html`<div class="aside">${aside}</div>`}</header>
    ${children}
  </section>`;
}

/**
 * A small status label. `tone` sets its colour: good, warn, bad, or none.
 * @param {{ tone?: string, title?: string, children: Content }} props
 */
export const Badge = ({ tone = "", title, children }) =>
  html`<span class=${`badge ${tone}`} title=${title}>${children}</span>`;

/**
 * @param {object} props
 * @param {string[]} props.at
 * @param {PageParameters} [props.with]
 * @param {string} [props.class]
 * @param {string} [props.title]
 * @param {Content} props.children
 */
export const Link = ({ at, with: parameters, class: name, title, children }) =>
  html`<a href=${to(at, parameters)} class=${name} title=${title}>${children}</a>`;

/**
 * A link to a queue or exchange, followed by its virtual host unless that is `/` or the chosen one.
 * @param {{ kind: "queues" | "exchanges", vhost: string, name: string }} props
 */
export const Named = ({ kind, vhost, name }) =>
  h(
    "span",
    { class: "name" },
    h(
      "a",
      { href: to([kind, vhost, name]), title: name.length > 30 ? name : undefined },
      name || "(default)",
    ),
    vhost !== "/" && vhost !== chosenVhost.value && [" ", h("span", { class: "vhost" }, vhost)],
  );

/**
 * A node's name in a narrow column. It shows the part in which nodes differ: a prefix that ends in a number, or else the
 * host without its domain. What is still too long is cut off at its start.
 * @param {{ name: string }} props
 */
export function NodeName({ name }) {
  const [prefix, host] = name.split("@");
  const part = !host || /\d$/.test(prefix) ? prefix : host.replace(/\.[a-z].*$/i, "");
  return h("span", { class: "node-name", title: name }, h("bdi", null, part));
}

const MARKS = { problem: ["bad", "Problem"], warning: ["warn", "Warning"], info: ["", "Note"] };

/**
 * Shows the commands in a text, which stand between backticks, as code.
 * @param {string} text
 */
const withCode = (text) =>
  text.split("`").map((part, at) => (at % 2 === 1 ? h("code", null, part) : part));

/**
 * The node's findings about a queue or a policy, each with its severity and its advice.
 * @param {{ findings: Api.FindingRow[] }} props
 */
export const FindingList = ({ findings }) =>
  html`<ul class="findings">
    ${findings.map(({ severity, finding, advice }) => {
      const [tone, word] = MARKS[severity];
      return html`<li key=${finding} class=${tone}>
        <${Badge} tone=${tone}>${word}<//>
        <p>${finding}.${advice && html`<small>${withCode(advice)}.</small>`}</p>
      </li>`;
    })}
  </ul>`;

/** @param {{ error?: Error }} props */
export const Failure = ({ error }) =>
  error && html`<p class="failure" role="alert">${error.message}</p>`;

/**
 * The placeholder for missing data: blank at first, then a loading notice, or the error.
 * @param {{ state: Poll }} props
 */
export const Awaiting = ({ state }) =>
  state.value.error
    ? html`<${Failure} error=${state.value.error} />`
    : html`<p class="awaiting">Loading …</p>`;

/** @param {{ children: Content }} props */
export const Empty = ({ children }) => html`<p class="empty">${children}</p>`;

/**
 * A list of `[name, value]` pairs. Empty values and `false` are left out.
 * @param {{ of: unknown[][] }} props
 */
export const Facts = ({ of }) =>
  html`<dl class="facts">
    ${of
      .filter(
        ([, value]) => value !== undefined && value !== null && value !== "" && value !== false,
      )
      .map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}
  </dl>`;

/**
 * A bar that shows how much of a limit is used.
 * @param {{ label: string, value: number, max: number, text: string }} props
 */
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

/** @type {Signal<{ text: string, tone: string, key: number }[]>} */
const notes = signal([]);
let noteNumber = 0;

/**
 * Shows a notification for six seconds.
 * @param {string} text
 * @param {string} [tone]
 */
export function tell(text, tone = "good") {
  noteNumber += 1;
  const note = { text, tone, key: noteNumber };
  notes.value = [...notes.value, note];
  setTimeout(() => {
    notes.value = notes.value.filter((other) => other !== note);
  }, 6000);
}

export const Notes = () =>
  html`<div class="notes" role="status" aria-live="polite">
    ${notes.value.map((note) => html`<p key=${note.key} class=${note.tone}>${note.text}</p>`)}
  </div>`;

/**
 * The component of the confirmation dialog, once a page has loaded `actions.js`.
 * @type {Signal<() => Content>}
 */
export const confirmation = signal(null);
