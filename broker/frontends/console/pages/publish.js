// Publishing a message.
import { html, useEffect, useSignal } from "../lib.js";
import { apiCall, consult, path, send, usePoll } from "../api.js";
import { many } from "../format.js";
import { may } from "../rights.js";
import { Badge, Card, Failure, Link, tell } from "../ui.js";
import { asUser, Same } from "../actions.js";

const QUEUES_NAMED_MAX = 12;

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

/** @param {{ vhost: string, queues: Api.RoutedQueue[] }} props */
function RoutedQueues({ vhost, queues }) {
  if (queues.length === 0) return html`<${Badge} tone="bad">unroutable<//> No queue would get it.`;
  const named = queues
    .slice(0, QUEUES_NAMED_MAX)
    .map(({ queue, through }, place) => [
      place > 0 && ", ",
      through
        ? `${queue} (${through})`
        : html`<${Link} at=${["queues", vhost, queue]}>${queue}<//>`,
    ]);
  const others = queues.length - named.length;
  return html`It goes to ${named}${others > 0 && ` and ${many(others, "other queue")}`}.`;
}

/**
 * The fields for a message's exchange and routing key, with a preview of the queues that it would be routed to.
 * @param {object} props
 * @param {string} props.vhost
 * @param {string} props.exchange
 * @param {string} props.routingKey
 * @param {Record<string, unknown>} props.headers
 * @param {(name: "exchange" | "key") => (event: FieldEvent) => void} props.set
 */
export function Routing({ vhost, exchange, routingKey, headers, set }) {
  const exchanges = usePoll(path(["exchanges", vhost], { columns: "name,type,internal" }), 0);
  /** @type {Signal<{ queues?: Api.RoutedQueue[], error?: Error }>} */
  const goes = useSignal({});
  useEffect(() => {
    // Waits until the user stops typing.
    let isCurrent = true;
    const timer = setTimeout(async () => {
      try {
        const where = path(["warren", "exchanges", vhost, exchange || "amq.default", "route"]);
        const queues = await consult(where, { routing_key: routingKey, headers });
        if (isCurrent) goes.value = { queues };
      } catch (error) {
        if (isCurrent) goes.value = { error };
      }
    }, 150);
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  }, [vhost, exchange, routingKey, JSON.stringify(headers)]);
  const offered = (exchanges.value.data ?? [{ name: exchange, type: "", internal: false }]).filter(
    ({ name, internal }) => !internal && may("write", vhost, name || "amq.default"),
  );
  const { queues, error } = goes.value;
  return html`<label>Exchange
      <select value=${exchange} onChange=${set("exchange")}>
        ${offered.map(({ name, type }) => html`<option key=${name} value=${name}>${name || "(default)"} ${type && `· ${type}`}</option>`)}
      </select>
    </label>
    <label>Routing key<input value=${routingKey} onInput=${set("key")} /></label>
    <p class="goes" role="status">${error?.message}${queues && html`<${RoutedQueues} vhost=${vhost} queues=${queues} />`}</p>`;
}

/** @param {Api.PublishedMessage} outcome */
export function tellOutcome({ routed }) {
  if (routed) tell("The message was published.");
  else tell("The message was dropped: it matched no queue.", "warn");
}

/**
 * The form that publishes a message.
 * @param {{ vhost: string, exchange?: string, routingKey?: string }} props
 */
export function Publisher({ vhost, exchange = "", routingKey = "" }) {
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
      tellOutcome(await send(request));
    } catch (failure) {
      error.value = failure;
    }
  };
  return html`<${Card} title="Publish a message">
    <form class="publish" onSubmit=${publish}>
      <${Routing} vhost=${vhost} exchange=${chosen} routingKey=${key} headers=${headersFrom(headers)} set=${set} />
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
