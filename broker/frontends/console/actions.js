// The dialog that confirms a change, and the equivalent command lines. The console's first page loads without either.
import { html, signal, useId, useLayoutEffect, useRef, useSignal } from "./lib.js";
import { send } from "./api.js";
import { signedIn } from "./sign_in.js";
import { confirmation, Failure, tell } from "./ui.js";

/** @param {string} word */
const quoted = (word) =>
  /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;

/** @param {object} body */
const withoutPassword = (body) => ("password" in body ? { ...body, password: "PASSWORD" } : body);

/**
 * The curl command line for an API request.
 * @param {ApiCall} call
 */
function curlLine([method, where, body]) {
  const address = new URL(`api/${where}`, location.href).href.split("#")[0];
  const words = ["curl", "-u", signedIn.value?.name ?? "USER"];
  if (method !== "GET") words.push("-X", method);
  if (body !== undefined)
    words.push(
      "-d",
      typeof body === "string"
        ? body
        : JSON.stringify(withoutPassword(/** @type {object} */ (body))),
    );
  return [...words, address].map(quoted).join(" ");
}

/** @param {{ text: string, label: string }} props */
export function Copied({ text, label }) {
  const isCopied = useSignal(false);
  /** @type {Ref<HTMLElement>} */
  const code = useRef(null);
  const copy = async () => {
    // The clipboard API is missing on plain HTTP.
    getSelection().selectAllChildren(code.current);
    isCopied.value = await (navigator.clipboard?.writeText(text).then(
      () => true,
      () => false,
    ) ?? document.execCommand("copy"));
    setTimeout(() => (isCopied.value = false), 1500);
  };
  return html`<div class="command">
    <code ref=${code} tabindex="0" role="group" aria-label=${label}>${text}</code>
    <button type="button" class="quiet" onClick=${copy}>${isCopied.value ? "Copied" : "Copy"}</button>
  </div>`;
}

/** @param {Command} ctl */
function ctlLine(ctl) {
  const commands = /** @type {string[][]} */ (Array.isArray(ctl[0]) ? ctl : [ctl]);
  return commands.map((words) => ["warrenctl", ...words].map(quoted).join(" ")).join(" && ");
}

/**
 * The `warrenctl` arguments for a command. Empty options are left out, and `true` stands for a flag.
 * @param {string} vhost
 * @param {string} command
 * @param {string[]} names
 * @param {Record<string, unknown>} [options]
 */
export function ctlArguments(vhost, command, names, options = {}) {
  const words = Object.entries(options).flatMap(([name, value]) => {
    if (!value || JSON.stringify(value) === "{}") return [];
    if (value === true) return `--${name}`;
    const text = typeof value === "string" ? value : JSON.stringify(value);
    return text.startsWith("-") ? `--${name}=${text}` : [`--${name}`, text];
  });
  return [
    "-p",
    vhost,
    command,
    ...(names.some((name) => name.startsWith("-"))
      ? [...words, "--", ...names]
      : [...names, ...words]),
  ];
}

/**
 * The `warrenctl` arguments for a command that runs with the signed-in user's permissions.
 * @type {typeof ctlArguments}
 */
export const asUser = (vhost, command, names, options) =>
  ctlArguments(vhost, command, names, { user: signedIn.value?.name, ...options });

/**
 * The command that declares or deletes a binding, given in the API's format.
 * @param {"declare" | "delete"} verb
 * @param {Partial<Api.BindingRow>} binding
 */
export const bindingCommand = (
  verb,
  { vhost, source, destination_type: type, destination, routing_key: key, arguments: table },
) =>
  asUser(vhost, `${verb}_binding`, [source, destination], {
    "to-exchange": type === "exchange",
    "routing-key": key,
    arguments: table,
  });

/**
 * Shows the command lines for an action. `ctl` has the words after `warrenctl`, or a list of such commands.
 * @param {{ request?: ApiCall, ctl?: Command }} props
 */
export function Same({ request, ctl }) {
  return html`<details class="same">
    <summary>Show as a command</summary>
    ${ctl && html`<${Copied} label="warrenctl" text=${ctlLine(ctl)} />`}
    ${request && html`<${Copied} label="curl" text=${curlLine(request)} />`}
  </details>`;
}

/** @type {Signal<Action>} */
const asked = signal(null);

/**
 * Opens a confirmation dialog, and sends the request if the user confirms. `action` is `{ title, text, content, button,
 * isDangerous, isWide, typed, isReady, request, ctl, sendInBackground, done, afterwards }`. `typed` is a name that the user
 * has to type first, and the button is disabled while `isReady()` is false. `request` is `[method, path, body]`; one that takes
 * long is handed to `sendInBackground`. Where `content` has fields of its own, `request`, `ctl` and `typed` may be functions.
 * @param {Action} action
 */
export function ask(action) {
  asked.value = action;
}

function Question() {
  /** @type {Ref<HTMLDialogElement>} */
  const dialog = useRef(null);
  const typed = useSignal("");
  /** @type {Signal<Error>} */
  const error = useSignal(null);
  const isBusy = useSignal(false);
  const action = asked.value;
  /**
   * @template T
   * @param {ValueOrGetter<T>} given
   * @returns {T}
   */
  const now = (given) => (given instanceof Function ? given() : given);
  const title = useId();
  useLayoutEffect(() => {
    typed.value = "";
    error.value = null;
    isBusy.value = false;
    if (action) dialog.current.showModal();
    else dialog.current.close();
  }, [action]);
  /** @param {Event} event */
  const perform = async (event) => {
    event.preventDefault();
    if (action.sendInBackground) {
      action.sendInBackground(now(action.request));
      asked.value = null;
      return;
    }
    isBusy.value = true;
    error.value = null;
    try {
      const answer = await send(now(action.request));
      asked.value = null;
      if (action.done) tell(action.done);
      action.afterwards?.(answer);
    } catch (failure) {
      error.value = failure;
      isBusy.value = false;
    }
  };
  const expected = now(action?.typed);
  const isTyped = !expected || typed.value === expected;
  const isReady = isTyped && (action?.isReady?.() ?? true);
  const onClose = () => {
    if (!dialog.current.open) asked.value = null;
  };
  return html`<dialog ref=${dialog} class=${action?.isWide ? "wide" : ""} aria-labelledby=${title} onClose=${onClose}>
    ${
      action &&
      html`<form onSubmit=${perform}>
      <h2 id=${title}>${action.title}</h2>
      ${action.text && html`<p>${action.text}</p>`}
      ${action.content}
      ${
        expected &&
        html`<label><span class="name">Type <strong>${expected}</strong> to confirm</span>
        <input value=${typed.value} onInput=${(event) => (typed.value = event.target.value)} autocomplete="off" />
      </label>`
      }
      <${Failure} error=${error.value} />
      <${Same} request=${now(action.request)} ctl=${now(action.ctl)} />
      <footer>
        <button type="button" class="quiet" onClick=${() => (asked.value = null)}>Cancel</button>
        <button class=${action.isDangerous ? "danger" : "main"} disabled=${!isReady || isBusy.value}>${action.button}</button>
      </footer>
    </form>`
    }
  </dialog>`;
}

confirmation.value = Question;
