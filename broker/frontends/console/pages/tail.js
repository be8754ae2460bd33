// Live tail: a sample of the messages that arrive at a queue or pass through an exchange.
import { html, useEffect, useSignal } from "../lib.js";
import { consult, get, path, remove, replace } from "../api.js";
import { may } from "../rights.js";
import { Card, Failure } from "../ui.js";
import { Message } from "./message.js";

const SHOWN_MAX = 200;
const POLL_MS = 1000;
const PREFIX = "console.tail.";
/** The broker deletes the temporary queue after this time if the page closes without doing so. */
const EXPIRES_MS = 90_000;
/**
 * The default binding key by exchange type. On other types an extra binding could take messages away from real queues.
 * @type {Record<string, string>}
 */
const KEYS = { topic: "#", fanout: "", headers: "", direct: "" };

/** @typedef {{ read: (from?: number) => Promise<Api.MessagePage>, close?: () => unknown }} Source */

/**
 * @param {string} vhost
 * @param {string} queue
 * @param {number} [from]
 */
const samples = (vhost, queue, from) =>
  get(path(["warren", "queues", vhost, queue, "messages"], { tail: true, from }));

/**
 * A live view of arriving messages. `open()` returns their source, `{ read(from), close() }`. `fields(isOn)` renders
 * the inputs in front of the button.
 * @param {{ open: () => Source, fields?: (isOn: boolean) => Content, note: string }} props
 */
function Tail({ open, fields, note }) {
  const isOn = useSignal(false);
  /** @type {Signal<{ messages: Api.MessageRow[], isListening?: boolean, error?: Error }>} */
  const state = useSignal({ messages: [] });
  useEffect(() => {
    if (!isOn.value) return undefined;
    const source = open();
    /** @type {Timer} */
    let timer;
    /** @type {number} */
    let from;
    /** @type {Promise<void>} */
    let polling;
    let isOver = false;
    state.value = { messages: [] };
    const poll = async () => {
      try {
        const part = await source.read(from);
        if (isOver) return;
        from = part.next;
        state.value = {
          messages: [...part.messages.toReversed(), ...state.value.messages].slice(0, SHOWN_MAX),
          isListening: true,
        };
      } catch (error) {
        if (isOver) return;
        state.value = { messages: state.value.messages, error };
      }
      timer = setTimeout(() => (polling = poll()), POLL_MS);
    };
    polling = poll();
    return () => {
      isOver = true;
      clearTimeout(timer);
      polling.then(source.close);
    };
  }, [isOn.value]);
  const { messages, error, isListening } = state.value;
  /** @param {Event} event */
  const toggle = (event) => {
    event.preventDefault();
    isOn.value = !isOn.value;
  };
  return html`<${Card} title="Live tail" class="messages tail" aside=${html`<span class="muted" role="status">${isOn.value && isListening && html`<i class="live"></i>Listening`}</span>`}>
    <form class="filters" onSubmit=${toggle}>
      ${fields?.(isOn.value)}
      <button>${isOn.value ? "Stop" : "Start tail"}</button>
      <span class="muted">Samples up to 20 messages per second. ${note}</span>
    </form>
    <${Failure} error=${error} />
    ${messages.length > 0 && html`<ol>${messages.map((message) => html`<${Message} key=${message.number} message=${message} isSample />`)}</ol>`}
  <//>`;
}

/** @param {{ vhost: string, name: string }} props */
export const QueueTail = ({ vhost, name }) =>
  html`<${Tail} open=${() => ({ read: (from) => samples(vhost, name, from) })} note="Consumers are not affected." />`;

/** @param {Api.ExchangeRow} exchange */
async function hasAlternate({ vhost, policy, arguments: given }) {
  if ("alternate-exchange" in given) return true;
  return (
    Boolean(policy) &&
    "alternate-exchange" in (await get(path(["policies", vhost, policy]))).definition
  );
}

/**
 * Binds a temporary queue to the exchange and tails that queue.
 * @param {Api.ExchangeRow} exchange
 * @param {string} key
 * @returns {Source}
 */
function bindTemporaryQueue(exchange, key) {
  const { vhost } = exchange;
  const name = PREFIX + crypto.getRandomValues(new Uint32Array(2)).join("");
  const queue = path(["queues", vhost, name]);
  let renewAt = 0;
  return {
    async read(from) {
      if (Date.now() < renewAt) return samples(vhost, name, from);
      if (await hasAlternate(exchange)) {
        throw new Error(
          "A tail would keep unroutable messages from reaching this exchange's alternate exchange. Tail one of its queues instead.",
        );
      }
      // Declaring the queue again resets its expiry.
      await replace(queue, {
        durable: false,
        arguments: { "x-queue-type": "classic", "x-expires": EXPIRES_MS, "x-max-length": 1 },
      });
      const settings = await get(path(["warren", "queues", vhost, name, "settings"]));
      const harmful = settings.find(
        (setting) =>
          setting.name === "dead-letter-exchange" ||
          String(setting.value).startsWith("reject-publish"),
      );
      if (harmful)
        throw new Error(
          `The policy ${harmful.policy} would apply its ${harmful.name} setting to the tail's temporary queue. Tail a queue instead.`,
        );
      const part = await samples(vhost, name, from);
      await consult(path(["bindings", vhost, "e", exchange.name, "q", name]), { routing_key: key });
      renewAt = Date.now() + EXPIRES_MS / 3;
      return part;
    },
    close: () => remove(queue).catch(() => {}),
  };
}

/** @param {{ exchange: Api.ExchangeRow }} props */
export function ExchangeTail({ exchange }) {
  const key = useSignal(KEYS[exchange.type]);
  /** @type {Access[]} */
  const needed = ["configure", "write", "read"];
  const isAllowed = needed.every((access) => may(access, exchange.vhost, `${PREFIX}0`));
  if (key.value === undefined || !isAllowed) return null;
  /** @param {boolean} isOn */
  const fields = (isOn) =>
    html`<input value=${key.value} disabled=${isOn} onInput=${(event) => (key.value = event.target.value)} placeholder="Binding key" aria-label="Binding key of the tail" />`;
  return html`<${Tail} open=${() => bindTemporaryQueue(exchange, key.value)} fields=${fields}
    note="While it runs, matching messages count as routed and are not returned to their publishers." />`;
}
