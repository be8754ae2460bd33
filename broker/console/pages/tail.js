// What passes an exchange, as it passes. A short queue of its own gets copies; it goes when the page does.
import { html, useEffect, useSignal } from "../lib.js";
import { consult, get, path, remove, replace } from "../api.js";
import { many } from "../format.js";
import { Card, Empty, Failure } from "../ui.js";
import { Message } from "./messages.js";

const KEPT = 200;
/** The queue is deleted if nobody has looked for so long, whatever becomes of this page. */
const EXPIRES_MS = 30_000;
const LOOK_MS = 1000;

/** A key that gets everything, where the type has one. */
const ALL = { topic: "#", fanout: "" };

export function Tail({ vhost, exchange, type }) {
  const key = useSignal(ALL[type] ?? "");
  const isOn = useSignal(false);
  const state = useSignal({ messages: [], error: null });
  useEffect(() => {
    if (!isOn.value) return undefined;
    const queue = path(["queues", vhost, `console.tail.${crypto.getRandomValues(new Uint32Array(2)).join("")}`]);
    const name = decodeURIComponent(queue.split("/").at(-1));
    const options = { durable: false, arguments: { "x-expires": EXPIRES_MS, "x-max-length": KEPT } };
    let timer;
    let isOver = false;
    let next = 0;
    let looks = 0;
    state.value = { messages: [], error: null };
    const look = async () => {
      try {
        // To declare it again is to use it.
        if (looks % 10 === 0) await replace(queue, options);
        if (looks === 0) await consult(path(["bindings", vhost, "e", exchange, "q", name]), { routing_key: key.value });
        looks += 1;
        const part = await get(path(["warren", "queues", vhost, name, "messages"], { from: next, count: KEPT }));
        if (isOver) return;
        if (part.messages.length > 0) {
          next = part.messages.at(-1).number + 1;
          state.value = { messages: [...state.value.messages, ...part.messages].slice(-KEPT), error: null };
        }
      } catch (error) {
        if (!isOver) state.value = { ...state.value, error };
      }
      if (!isOver) timer = setTimeout(look, LOOK_MS);
    };
    look();
    return () => {
      isOver = true;
      clearTimeout(timer);
      remove(queue).catch(() => {});
    };
  }, [isOn.value, vhost, exchange]);
  const { messages, error } = state.value;
  return html`<${Card} title="Live" class="messages" aside=${isOn.value && html`<span class="muted" role="status">${many(messages.length, "message")} lately</span>`}>
    <form class="filters" onSubmit=${(event) => {
      event.preventDefault();
      isOn.value = !isOn.value;
    }}>
      <input value=${key.value} disabled=${isOn.value} onInput=${(event) => (key.value = event.target.value)} placeholder="Routing key" aria-label="Routing key to follow" />
      <button>${isOn.value ? "Stop" : "Follow what passes"}</button>
    </form>
    <${Failure} error=${error} />
    ${isOn.value && messages.length === 0 && !error && html`<${Empty}>Nothing has passed yet.<//>`}
    ${messages.length > 0 && html`<ol>${messages.toReversed().map((message) => html`<${Message} key=${message.number} message=${message} />`)}</ol>`}
  <//>`;
}
