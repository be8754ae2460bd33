// Browsing a queue's messages without consuming them, and publishing messages.
import { html, useEffect, useLayoutEffect, useRef, useSignal } from "../lib.js";
import { apiCall, consult, get, path, send, usePoll } from "../api.js";
import { bytes, count, date, many, time } from "../format.js";
import { may } from "../rights.js";
import { route, to } from "../route.js";
import { Badge, Card, Empty, Facts, Failure, Link, Page, tell, usePainted } from "../ui.js";
import { asUser, Same } from "../actions.js";
import { endedReplays, mayReplay, replay, Replays } from "./replay.js";

const SCREEN = 50;
/** How many of a queue's newest messages a search from the end scans. */
const BACK = 20_000;

/** @typedef {Api.MessageRow & { isCut?: boolean }} ShownMessage */

/**
 * Keeps numbers as they were written: a 64-bit id would otherwise be rounded.
 * @param {string} _
 * @param {unknown} value
 * @param {{ source: string }} [context]
 */
const keepDigits = (_, value, context) =>
  typeof value === "number" && context ? JSON.rawJSON(context.source) : value;

/** @param {string} text */
function parsed(text) {
  try {
    const value = JSON.parse(text, keepDigits);
    return typeof value === "object" ? value : undefined;
  } catch {
    return undefined;
  }
}

const encoder = new TextEncoder();
/** @param {Api.MessageRow} message */
const decoded = ({ payload, payload_encoding: encoding }) =>
  encoding === "base64"
    ? Uint8Array.from(atob(payload), (letter) => letter.charCodeAt(0))
    : encoder.encode(payload);

/** @param {Uint8Array} data */
function base64(data) {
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
const isTruncated = (message) => message.payload_bytes > decoded(message).length;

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

/** @param {{ message: ShownMessage }} props */
export function Body({ message }) {
  const form = useSignal(/** @type {string} */ (formOf(message)));
  const isCut = message.isCut ?? isTruncated(message);
  const forms = Object.keys(FORMS).filter((name) => name !== "JSON" || formOf(message) === "JSON");
  const [properties, maps] = partsOf(message);
  return html`<div class="message">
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
        ["Published", message.published_at > 0 && date(message.published_at)],
        ["Delivered before", message.deliveries > 0 && many(message.deliveries, "time")],
        ["Held by", message.consumer],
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

const TONES = { ready: "", unacked: "warn", delayed: "warn", scheduled: "" };

/**
 * @param {object} props
 * @param {Api.MessageRow} props.message
 * @param {boolean} [props.isChosen]
 * @param {() => void} [props.choose]
 * @param {boolean} [props.isSample]
 */
export function Message({ message: row, isChosen, choose, isSample }) {
  const message = readable(row);
  const isOpen = useSignal(false);
  const first = message.payload_encoding === "base64" ? "binary" : message.payload.slice(0, 200);
  return html`<li>
    <div class="row">
      ${choose && html`<input type="checkbox" aria-label=${`Select message ${message.number}`} checked=${isChosen} disabled=${message.state !== "ready"} onChange=${choose} />`}
      <button type="button" class="open" aria-expanded=${isOpen.value} onClick=${() => (isOpen.value = !isOpen.value)}>
        ${!isSample && html`<span class="number muted">${count(message.number)}</span>`}
        <span class="when muted">${message.published_at > 0 ? time(message.published_at) : ""}</span>
        <b>${message.routing_key}</b>
        <code>${first}</code>
        ${message.amqp10 && html`<${Badge}>AMQP 1.0<//>`}
        ${message.state !== "ready" && html`<${Badge} tone=${TONES[message.state]}>${message.state}<//>`}
      </button>
    </div>
    ${isOpen.value && html`<${Body} message=${message} />`}
  </li>`;
}

/**
 * @type {{ messages: Api.MessageRow[], scanned: number, next: number, isBusy?: boolean, error: Error }}
 */
const START = { messages: [], scanned: 0, next: 0, isBusy: false, error: null };

/**
 * The messages of a queue, read from its log.
 * @param {{ vhost: string, name: string }} props
 */
export function Browser({ vhost, name }) {
  const { reason = "", died_in = "", exchange = "" } = route.value.parameters;
  const search = useSignal("");
  const side = useSignal("oldest");
  const start = useSignal("");
  const found = useSignal(START);
  /** @type {Signal<Set<number>>} */
  const chosen = useSignal(new Set());
  const run = useRef(0);

  // Scans the queue until a screen is full, the queue's end is reached, or the user stops the scan.
  /** @param {boolean} isMore */
  const look = async (isMore) => {
    run.current += 1;
    const own = run.current;
    if (!isMore) chosen.value = new Set();
    const isNewest = side.value === "newest";
    let state = isMore ? found.value : START;
    const wanted = state.messages.length + SCREEN;
    let from = isMore
      ? state.next
      : isNewest
        ? undefined
        : side.value === "position"
          ? Number(start.value)
          : 0;
    const since =
      side.value === "time" && start.value ? new Date(start.value).getTime() : undefined;
    found.value = { ...state, isBusy: true, error: null };
    try {
      do {
        const last = from === undefined ? (search.value || reason ? BACK : SCREEN) : undefined;
        const number = isNewest ? 500 : wanted - state.messages.length;
        const parameters = {
          search: search.value,
          from,
          last,
          since,
          count: number,
          reason,
          died_in,
          exchange,
        };
        const part = await get(path(["warren", "queues", vhost, name, "messages"], parameters));
        if (own !== run.current) return;
        const messages = [...state.messages, ...part.messages];
        state = {
          messages: isNewest ? messages.slice(-SCREEN) : messages,
          scanned: state.scanned + part.scanned,
          next: part.next,
          error: null,
        };
        from = part.next;
        found.value = { ...state, isBusy: from !== null && (isNewest || messages.length < wanted) };
      } while (found.value.isBusy);
    } catch (error) {
      if (own === run.current) found.value = { ...state, isBusy: false, error };
    }
  };
  const stop = () => {
    run.current += 1;
    found.value = { ...found.value, isBusy: false };
  };
  useLayoutEffect(() => {
    look(false);
    return () => (run.current += 1);
  }, [vhost, name, reason, died_in, exchange, side.value, endedReplays.value]);

  const { messages, scanned, next, isBusy, error } = found.value;
  /** @param {FieldEvent} event */
  const setStart = (event) => (start.value = event.target.value);
  // On a node of 0.1.0, transient queues do not report publish times.
  const hasTimes = !messages.some((message) => message.published_at === 0);
  const shown = side.value === "newest" ? messages.toReversed() : messages;
  /** @param {Api.MessageRow} message */
  const choose = (message) => () => {
    const now = new Set(chosen.value);
    if (!now.delete(message.number)) now.add(message.number);
    chosen.value = now;
  };
  const move = () =>
    replay({
      vhost,
      queue: name,
      diedIn: messages
        .filter(({ number }) => chosen.value.has(number))
        .map(
          ({ properties }) => /** @type {string} */ (properties.headers?.["x-first-death-queue"]),
        ),
      chosen: {
        digests: messages
          .filter(({ number }) => chosen.value.has(number))
          .map(({ digest }) => digest),
      },
    });
  return html`<${Card} title="Messages" class="messages"
    aside=${html`<span class="muted" role="status">${isBusy ? "Scanning …" : ""} ${many(messages.length, "message")} of ${count(scanned)} scanned</span>`}>
    <form class="filters" role="search" onSubmit=${(event) => {
      event.preventDefault();
      look(false);
    }}>
      <input type="search" value=${search.value} onInput=${(event) => (search.value = event.target.value)}
        placeholder="In the key, headers or body" aria-label="Search messages" />
      <select aria-label="Where to start" value=${side.value} onChange=${(event) => {
        start.value = "";
        side.value = event.target.value;
      }}>
        <option value="oldest">Oldest first</option>
        <option value="newest">Newest first</option>
        <option value="position">From a position</option>
        ${hasTimes && html`<option value="time">From a time</option>`}
      </select>
      ${side.value === "position" && html`<input type="number" min="0" aria-label="Position" value=${start.value} onInput=${setStart} />`}
      ${side.value === "time" && html`<input type="datetime-local" step="1" aria-label="Time" value=${start.value} onInput=${setStart} />`}
      <button class="main">Search</button>
      ${isBusy && html`<button type="button" onClick=${stop}>Stop</button>`}
      ${reason && html`<${Badge} tone="warn">${reason} in ${died_in}<//> <a href=${to(["queues", vhost, name, "messages"])}>Show all</a>`}
      ${chosen.value.size > 0 && html`<button type="button" onClick=${move}>Move ${many(chosen.value.size, "message")} …</button>`}
    </form>
    <${Failure} error=${error} />
    ${messages.length === 0 && !isBusy && !error && html`<${Empty}>${search.value || reason ? "No message matches." : "There are no messages."}<//>`}
    <ol>
      ${shown.map((message) => html`<${Message} key=${message.number} message=${message} isChosen=${chosen.value.has(message.number)} choose=${mayReplay(vhost, name) && choose(message)} />`)}
    </ol>
    ${next !== null && !isBusy && scanned > 0 && side.value !== "newest" && html`<button type="button" onClick=${() => look(true)}>Show more</button>`}
  <//>`;
}

/**
 * Parses one `name: value` header per line. Integers and booleans are converted from text.
 * @param {string} text
 */
export function headersFrom(text) {
  const lines = text.split("\n").filter((line) => line.trim());
  return Object.fromEntries(
    lines.map((line) => {
      const [name, ...rest] = line.split(":");
      const value = rest.join(":").trim();
      return [name.trim(), /^(-?\d{1,15}|true|false)$/.test(value) ? JSON.parse(value) : value];
    }),
  );
}

/**
 * The form that publishes a message, with a preview of the queues that it would be routed to.
 * @param {{ vhost: string, exchange?: string, routingKey?: string }} props
 */
export function Publisher({ vhost, exchange = "", routingKey = "" }) {
  const exchanges = usePoll(path(["exchanges", vhost], { columns: "name,type,internal" }), 0);
  const form = useSignal({
    exchange,
    key: routingKey,
    headers: "",
    type: "application/json",
    body: "",
    isPersistent: true,
    section: "",
    subject: "",
  });
  /** @type {Signal<{ queues?: Api.RoutedQueue[], error?: Error }>} */
  const goes = useSignal({ queues: undefined, error: null });
  /** @type {Signal<Error>} */
  const error = useSignal(null);
  /** @type {(name: keyof typeof form.value) => (event: FieldEvent) => void} */
  const set = (name) => (event) => {
    form.value = {
      ...form.value,
      [name]: event.target.type === "checkbox" ? event.target.checked : event.target.value,
    };
  };
  const { exchange: chosen, key, headers, type, body, isPersistent, section, subject } = form.value;
  useEffect(() => {
    // Waits until the user stops typing.
    let isCurrent = true;
    const timer = setTimeout(async () => {
      try {
        const where = path(["warren", "exchanges", vhost, chosen || "amq.default", "route"]);
        const queues = await consult(where, { routing_key: key, headers: headersFrom(headers) });
        if (isCurrent) goes.value = { queues, error: null };
      } catch (failure) {
        if (isCurrent) goes.value = { queues: undefined, error: failure };
      }
    }, 150);
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  }, [vhost, chosen, key, headers]);
  const given = Object.entries(headersFrom(headers));
  const described = section
    ? {
        amqp10: {
          header: { durable: isPersistent },
          message_annotations: Object.fromEntries(given.filter(([name]) => name.startsWith("x-"))),
          properties: {
            ...(subject && { subject }),
            ...(type && section === "data" && { content_type: type }),
          },
          application_properties: Object.fromEntries(
            given.filter(([name]) => !name.startsWith("x-")),
          ),
          body: section,
        },
      }
    : {
        properties: {
          ...(type && { content_type: type }),
          delivery_mode: isPersistent ? 2 : 1,
          ...(headers.trim() && { headers: headersFrom(headers) }),
        },
      };
  const request = apiCall("POST", path(["exchanges", vhost, chosen || "amq.default", "publish"]), {
    routing_key: key,
    payload: body,
    payload_encoding: "string",
    ...described,
  });
  const ctl =
    !section &&
    asUser(vhost, "publish_message", [chosen || "amq.default"], {
      "routing-key": key,
      payload: body,
      properties: described.properties,
    });
  /** @param {Event} event */
  const publish = async (event) => {
    event.preventDefault();
    error.value = null;
    try {
      const { routed } = await send(request);
      tell(
        routed ? "The message was published." : "The message was dropped: it matched no queue.",
        routed ? "good" : "warn",
      );
    } catch (failure) {
      error.value = failure;
    }
  };
  const { queues } = goes.value;
  return html`<${Card} title="Publish a message">
    <form class="publish" onSubmit=${publish}>
      <label>Exchange
        <select value=${chosen} onChange=${set("exchange")}>
          ${(exchanges.value.data ?? [{ name: chosen, type: "", internal: false }])
            .filter(({ name, internal }) => !internal && may("write", vhost, name || "amq.default"))
            .map(
              ({ name, type: kind }) =>
                html`<option key=${name} value=${name}>${name || "(default)"} ${kind && `· ${kind}`}</option>`,
            )}
        </select>
      </label>
      <label>Routing key<input value=${key} onInput=${set("key")} /></label>
      <p class="goes" role="status">
        ${
          goes.value.error
            ? goes.value.error.message
            : queues?.length > 0
              ? html`It goes to ${queues.slice(0, 12).map(({ queue, through }, place) => html`${place > 0 && ", "}${through ? `${queue} (${through})` : html`<${Link} at=${["queues", vhost, queue]}>${queue}<//>`}`)}${queues.length > 12 && ` and ${many(queues.length - 12, "other queue")}`}.`
              : queues && html`<${Badge} tone="bad">unroutable<//> No queue would get it.`
        }
      </p>
      <label class="wide">Body<textarea class="code" rows="6" value=${body} onInput=${set("body")} spellcheck=${false}></textarea></label>
      <label>Format
        <select value=${section} onChange=${set("section")}>
          <option value="">AMQP 0-9-1</option>
          <option value="data">AMQP 1.0, data</option>
          <option value="amqp-value">AMQP 1.0, string value</option>
        </select>
      </label>
      <label>Subject<input value=${subject} disabled=${!section} onInput=${set("subject")} /></label>
      <label>Content type<input value=${type} disabled=${section === "amqp-value"} onInput=${set("type")} /></label>
      <label>Headers, one per line<textarea rows="2" value=${headers} onInput=${set("headers")} placeholder="name: value" spellcheck=${false}></textarea></label>
      <label class="check"><input type="checkbox" checked=${isPersistent} onChange=${set("isPersistent")} /> Persistent</label>
      <${Failure} error=${error.value} />
      <footer><${Same} request=${request} ctl=${ctl} /><button class="main">Publish</button></footer>
    </form>
  <//>`;
}

/** @param {{ vhost: string, name: string }} props */
export function Messages({ vhost, name }) {
  const isPainted = usePainted(true);
  const above = html`<${Link} at=${["queues"]}>Queues<//> in ${vhost}, <${Link} at=${["queues", vhost, name]}>${name}<//>`;
  return html`<${Page} title=${`Messages in ${name}`} above=${above}>
    <${Replays} vhost=${vhost} name=${name} />
    <${Browser} vhost=${vhost} name=${name} />
    ${isPainted && may("write", vhost, "amq.default") && html`<${Publisher} vhost=${vhost} routingKey=${name} />`}
  <//>`;
}
