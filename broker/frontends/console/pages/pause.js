// Pausing and resuming a queue's deliveries.
import { html } from "../lib.js";
import { apiCall, path } from "../api.js";
import { date } from "../format.js";
import { ask } from "../actions.js";

/** @param {{ paused_by?: string, paused_since?: string }} queue */
export const pauseText = (queue) =>
  `Paused by ${queue.paused_by} since ${date(Date.parse(queue.paused_since))}`;

/**
 * What a pause does to this queue.
 * @param {Api.QueueDescription} queue
 */
function consequences({ features }) {
  const sentences = [
    "Consumers stay connected and can settle what they hold, but get nothing more. Publishes go on.",
    "message-ttl" in features
      ? "The queue's message TTL still applies: messages can expire meanwhile."
      : "Messages with an expiration of their own still expire.",
  ];
  if ("max-length" in features || "max-length-bytes" in features)
    sentences.push("The queue's length limit still applies: it can drop or refuse messages.");
  if ("auto-delete" in features)
    sentences.push("The queue is still deleted when its last consumer ends.");
  return sentences.join(" ");
}

/** @param {{ queue: Api.QueueDescription }} props */
export function PauseButton({ queue }) {
  const { vhost, name } = queue;
  if (queue.type === "stream" || queue.exclusive) return null;
  const pause = () =>
    ask({
      title: `Pause ${name}?`,
      text: consequences(queue),
      button: "Pause the queue",
      request: apiCall("PUT", path(["queues", vhost, name, "pause"])),
      ctl: ["-p", vhost, "pause_queue", name],
      done: `${name} is paused.`,
    });
  const resume = () =>
    ask({
      title: `Resume ${name}?`,
      text: `${pauseText(queue)}. Its consumers get messages again at once.`,
      button: "Resume the queue",
      request: apiCall("PUT", path(["queues", vhost, name, "resume"])),
      ctl: ["-p", vhost, "resume_queue", name],
      done: `${name} delivers again.`,
    });
  return queue.paused_since
    ? html`<button type="button" onClick=${resume}>Resume</button>`
    : html`<button type="button" onClick=${pause}>Pause</button>`;
}
