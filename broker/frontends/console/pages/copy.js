// Editing a copy of a message, and publishing it. The original stays where it is.
import { html, signal } from "../lib.js";
import { apiCall, getExactly, parseExactly, path } from "../api.js";
import { bytes, count } from "../format.js";
import { Failure } from "../ui.js";
import { ask } from "../actions.js";
import { base64, decoded, firstPublishOf, isTruncated } from "./message.js";
import { Routing, tellOutcome } from "./publish.js";

/** A text field becomes unusable with more. */
const BODY_MAX = 1 << 20;
/** The headers in which the broker records the original's deaths and deliveries. They are not true of a copy. */
const HISTORY_HEADER =
  /^(x-death|x-(first|last)-death-\w+|x-(delivery|acquired)-count|delivery-mark)$/;

/**
 * Reads a listed message again, with its whole body and with its numbers as they are. Throws if a copy would differ
 * from it in ways that the user cannot see.
 * @param {MessageSource} source
 * @param {Api.MessageRow} listed
 */
async function readWhole({ vhost, kind, name }, listed) {
  if (listed.amqp10)
    throw new Error("An AMQP 1.0 message cannot be copied: its values would lose their types.");
  if (!JSON.rawJSON) throw new Error("This browser would round the message's large numbers.");

  const query = { from: listed.number, count: 1, body_max: BODY_MAX };
  const page = await getExactly(path(["warren", kind, vhost, name, "messages"], query));
  const [message] = page.messages;
  if (message?.number !== listed.number) throw new Error(`The message has left ${name}.`);
  if (isTruncated(message))
    throw new Error(`The message cannot be copied: its body has more than ${bytes(BODY_MAX)}.`);
  // The API shows bytes that are no text as this character.
  if (JSON.stringify(message.properties).includes("\ufffd"))
    throw new Error("The message cannot be copied: a header has binary data, which would be lost.");
  return message;
}

/** @param {Api.MessageProperties} properties */
function withoutHistory({ headers, ...others }) {
  const own = Object.entries(headers ?? {}).filter(([name]) => !HISTORY_HEADER.test(name));
  return own.length > 0 ? { ...others, headers: Object.fromEntries(own) } : others;
}

/**
 * @param {string} text
 * @returns {{ properties?: Api.MessageProperties, error?: Error }}
 */
function propertiesFrom(text) {
  try {
    if (!text.trim().startsWith("{")) throw new Error("they must be an object");
    return { properties: /** @type {Api.MessageProperties} */ (parseExactly(text)) };
  } catch (error) {
    return { error: new Error(`The properties are not valid: ${error.message}`) };
  }
}

/**
 * Opens the dialog for a copy. Throws if the message cannot be copied.
 * @param {MessageSource} source
 * @param {Api.MessageRow} listed
 */
export async function editCopy(source, listed) {
  const { vhost } = source;
  const message = await readWhole(source, listed);
  // A text field would drop carriage returns.
  const isText = message.payload_encoding === "string" && !message.payload.includes("\r");
  const form = signal({
    ...firstPublishOf(message),
    body: isText ? message.payload : base64(decoded(message)),
    properties: JSON.stringify(withoutHistory(message.properties), null, 2),
  });
  /** @type {(name: keyof typeof form.value) => (event: FieldEvent) => void} */
  const set = (name) => (event) => (form.value = { ...form.value, [name]: event.target.value });

  function Fields() {
    const { exchange, key, body, properties: text } = form.value;
    const { properties, error } = propertiesFrom(text);
    return html`<div class="publish">
      <${Routing} vhost=${vhost} exchange=${exchange} routingKey=${key} headers=${properties?.headers ?? {}} set=${set} />
      <label class="wide">${isText ? "Body" : "Body in Base64, because it has bytes that a text field would change"}
        <textarea class="code" rows="6" value=${body} onInput=${set("body")} spellcheck=${false}></textarea>
      </label>
      <label class="wide">Properties and headers, as JSON
        <textarea class="code" rows="6" value=${text} onInput=${set("properties")} spellcheck=${false} aria-invalid=${Boolean(error)}></textarea>
      </label>
      <${Failure} error=${error} />
      ${properties?.headers && html`<p class="muted">Headers keep their values, but only the types that JSON has: a timestamp or a short integer is sent as a 64-bit integer, a decimal as a double, and a byte array as a text.</p>`}
    </div>`;
  }

  function request() {
    const { exchange, key, body, properties } = form.value;
    return apiCall("POST", path(["exchanges", vhost, exchange || "amq.default", "publish"]), {
      routing_key: key,
      payload: body,
      payload_encoding: isText ? "string" : "base64",
      properties: propertiesFrom(properties).properties,
    });
  }

  ask({
    title: `Send a copy of message ${count(message.number)}?`,
    text: `The original stays in ${source.name}. A queue that de-duplicates drops a copy with the original's key.`,
    isWide: true,
    content: html`<${Fields} />`,
    button: "Send the copy",
    isReady: () => !propertiesFrom(form.value.properties).error,
    request,
    afterwards: (answer) => tellOutcome(/** @type {Api.PublishedMessage} */ (answer)),
  });
}
