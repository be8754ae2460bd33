// One message: its row in a list, its body and its properties.
import { html, useSignal } from "../lib.js";
import { parseExactly } from "../api.js";
import { bytes, count, date, duration, many, time } from "../format.js";
import { Badge, Facts } from "../ui.js";

/** @typedef {Api.MessageRow & { isCut?: boolean }} ShownMessage */

/**
 * The value of a body that is a JSON object or array; undefined for any other.
 * @param {string} text
 */
export function parsed(text) {
  if (!/^\s*[[{]/.test(text)) return undefined;
  try {
    return parseExactly(text);
  } catch {
    return undefined;
  }
}

const encoder = new TextEncoder();
/** @param {Api.MessageRow} message */
export const decoded = ({ payload, payload_encoding: encoding }) =>
  encoding === "base64"
    ? Uint8Array.from(atob(payload), (letter) => letter.charCodeAt(0))
    : encoder.encode(payload);

/** @param {Uint8Array} data */
export function base64(data) {
  let text = "";
  for (let at = 0; at < data.length; at += 8192)
    text += String.fromCharCode(...data.subarray(at, at + 8192));
  return btoa(text);
}

/**
 * A hex dump: each line has the offset, sixteen bytes, and their printable characters.
 * @param {Uint8Array} data
 */
function dump(data) {
  const lines = [];
  for (let at = 0; at < Math.min(data.length, 16_384); at += 16) {
    const part = [...data.subarray(at, at + 16)];
    const hex = part.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const letters = part
      .map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "."))
      .join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${hex.padEnd(47)}  ${letters}`);
  }
  return lines.join("\n");
}

/** @type {Record<string, (message: Api.MessageRow) => string>} */
const FORMS = {
  JSON: (message) => JSON.stringify(parsed(message.payload) ?? null, null, 2),
  Text: (message) => new TextDecoder().decode(decoded(message)),
  Hex: (message) => dump(decoded(message)),
  Base64: (message) => base64(decoded(message)),
};

/**
 * The default view of a body: hex, JSON or text.
 * @param {Api.MessageRow} message
 */
const formOf = (message) =>
  message.payload_encoding === "base64"
    ? "Hex"
    : parsed(message.payload) !== undefined
      ? "JSON"
      : "Text";

/** @param {Api.MessageRow} message */
export const isTruncated = (message) => message.payload_bytes > decoded(message).length;

/**
 * Replaces the encoded payload of an AMQP 1.0 value or sequence by its text or JSON.
 * @param {Api.MessageRow} message
 * @returns {ShownMessage}
 */
function readable(message) {
  const value = message.amqp10?.value;
  if (value === undefined) return message;
  return {
    ...message,
    isCut: isTruncated(message),
    payload: typeof value === "string" ? value : JSON.stringify(value),
    payload_encoding: "string",
  };
}

/**
 * The named values of a message: its properties, and its maps by title.
 * @param {Api.MessageRow} message
 */
function partsOf({ amqp10, properties: { headers = {}, ...properties } }) {
  if (!amqp10) return [properties, { Headers: headers }];
  const {
    header,
    message_annotations: published,
    application_properties: own = {},
    body,
    footer,
  } = amqp10;
  // The headers also have what was added after the publish, such as deaths.
  const added = Object.entries(headers).filter(([name]) => name.startsWith("x-") && !(name in own));
  return [
    { Protocol: "AMQP 1.0", "Body section": body, ...header, ...amqp10.properties },
    {
      "Application properties": own,
      Annotations: { ...Object.fromEntries(added), ...published },
      Footer: footer ?? {},
    },
  ];
}

/** @type {Record<string, string>} */
const DEATH_REASONS = {
  rejected: "Rejected by a consumer",
  expired: "Expired",
  maxlen: "Pushed out of a full queue",
  delivery_limit: "Delivery limit exceeded",
};

/**
 * The exchange and the routing key of a message's first publish. Dead-lettering replaces both, and keeps them in `x-death`.
 * @param {Api.MessageRow} message
 */
export function firstPublishOf({ exchange, routing_key: key, properties: { headers = {} } }) {
  // A publisher can write anything into this header.
  const deaths = /** @type {Record<string, unknown>[]} */ (
    Array.isArray(headers["x-death"]) ? headers["x-death"] : []
  );
  const isFirst = (/** @type {Record<string, unknown>} */ death) =>
    death?.queue === headers["x-first-death-queue"] &&
    death?.reason === headers["x-first-death-reason"];
  const death = deaths.findLast(isFirst) ?? deaths.at(-1);
  const keys = /** @type {unknown[]} */ (death?.["routing-keys"]);
  if (typeof death?.exchange !== "string" || typeof keys?.[0] !== "string")
    return { exchange, key };
  return { exchange: death.exchange, key: keys[0] };
}

/** @param {Api.MessageRow} message */
function lastDeathOf({ last_death_reason: reason, last_death_queue: queue }) {
  if (!queue) return "";
  return `${Object.hasOwn(DEATH_REASONS, reason) ? DEATH_REASONS[reason] : reason} in ${queue}`;
}

/** @param {{ message: ShownMessage, children?: Content }} props */
export function Body({ message, children }) {
  const form = useSignal(/** @type {string} */ (formOf(message)));
  const isCut = message.isCut ?? isTruncated(message);
  const forms = Object.keys(FORMS).filter((name) => name !== "JSON" || formOf(message) === "JSON");
  const [properties, maps] = partsOf(message);
  const first = message.last_death_queue && firstPublishOf(message);
  return html`<div class="message">
    ${children}
    <div class="forms" role="group" aria-label="How the body is shown">
      ${forms.map(
        (name) =>
          html`<button key=${name} type="button" class="quiet" aria-pressed=${name === form.value} onClick=${() => (form.value = name)}>${name}</button>`,
      )}
      <span class="muted">${bytes(message.payload_bytes)}${isCut && ", truncated"}</span>
    </div>
    <pre tabindex="0" role="group" aria-label="Body">${FORMS[form.value](message)}</pre>
    <${Facts}
      of=${[
        ["Exchange", message.exchange || "(default)"],
        ["Routing key", message.routing_key],
        ["Original exchange", first && (first.exchange || "(default)")],
        ["Original routing key", first?.key],
        ["Published", message.published_at > 0 && date(message.published_at)],
        ...Object.entries(properties).map(([name, value]) => [
          name.replaceAll("_", " "),
          String(value),
        ]),
      ]}
    />
    ${Object.entries(maps).map(
      ([title, map]) =>
        Object.keys(map).length > 0 &&
        html`<h3>${title}</h3>
        <${Facts} of=${Object.entries(map).map(([name, value]) => [name, typeof value === "object" ? html`<code>${JSON.stringify(value)}</code>` : String(value)])} />`,
    )}
  </div>`;
}

/**
 * What the queue knows of a message, in a few words each.
 * @param {Api.MessageRow} message
 */
function notesOn(message) {
  const notes = [];
  if (message.state === "unacked") {
    const holder = message.consumer || "a basic.get";
    const since = message.delivered_at ? ` for ${duration(Date.now() - message.delivered_at)}` : "";
    notes.push(`Held by ${holder}${since}`);
  }
  if (message.pending_action === "discard") notes.push("Is discarded when it comes back");
  if (message.pending_action === "move") {
    const when = message.state === "unacked" ? "it comes back" : "that queue takes it";
    notes.push(`Moves to ${message.pending_target} when ${when}`);
  }
  if (message.due_at) notes.push(`Due ${date(message.due_at)}`);
  if (message.deliveries > 0) notes.push(`Delivered ${many(message.deliveries, "time")}`);
  if (message.last_death_queue) notes.push(lastDeathOf(message));
  return notes;
}

const TONES = { ready: "", unacked: "warn", delayed: "warn", scheduled: "" };

/**
 * A message's row, which opens to show the message. `checkbox` stands before the row, and `children` above the body.
 * @param {object} props
 * @param {Api.MessageRow} props.message
 * @param {Content} [props.checkbox]
 * @param {boolean} [props.isSample] It comes from a live tail, and has no number in a queue.
 * @param {boolean} [props.namesSource] The list has the messages of several queues.
 * @param {Content} [props.children]
 */
export function Message({ message: row, checkbox, isSample, namesSource, children }) {
  const message = readable(row);
  const isOpen = useSignal(false);
  const start = message.payload_encoding === "base64" ? "binary" : message.payload.slice(0, 200);
  const key = message.last_death_queue ? firstPublishOf(message).key : message.routing_key;
  const notes = notesOn(message);
  if (namesSource)
    notes.unshift(
      message.queue ? `In ${message.queue}` : `In the exchange ${message.delayed_exchange}`,
    );
  return html`<li>
    <div class="row">
      ${checkbox}
      <button type="button" class="open" aria-expanded=${isOpen.value} onClick=${() => (isOpen.value = !isOpen.value)}>
        <span class="summary">
          ${!isSample && html`<span class="number muted">${count(message.number)}</span>`}
          <span class="when muted">${message.published_at > 0 ? time(message.published_at) : ""}</span>
          <b>${key}</b>
          <code>${start}</code>
          ${message.amqp10 && html`<${Badge}>AMQP 1.0<//>`}
          ${message.state !== "ready" && html`<${Badge} tone=${TONES[message.state]}>${message.state}<//>`}
        </span>
        ${notes.length > 0 && html`<small>${notes.join(" · ")}</small>`}
      </button>
    </div>
    ${isOpen.value && html`<${Body} message=${message}>${children}<//>`}
  </li>`;
}
