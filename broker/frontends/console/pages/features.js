// Badges for what sets a queue apart from a plain one of its type.
import { h } from "../lib.js";
import { bytes, count, duration, many } from "../format.js";

/**
 * A queue's settings by name. The API describes them as a free-form map.
 * @typedef {Record<string, any>} Features
 */

/**
 * @param {string} by
 * @param {Features} all
 */
function messageGroups(by, all) {
  const most = all["message-group-concurrency"];
  const length = all["message-group-max-length"];
  const parts = [`${most ? count(most) : "any number"} of each at a time`];
  if (all["message-group-fairness"] === "workers") parts.push("equal shares of the workers");
  if (length !== undefined) parts.push(`at most ${count(length)} of each ready`);
  return `Message groups by ${by}: ${parts.join(", ")}`;
}

/** @param {Features} features */
const lengthLimit = ({ "max-length": length, "max-length-bytes": size, overflow }) =>
  `Length limit: ${[length >= 0 && many(length, "message"), size >= 0 && bytes(size), overflow].filter(Boolean).join(", ")}`;

/** @param {Features} features */
const deadLetters = ({
  "dead-letter-exchange": exchange,
  "dead-letter-routing-key": key,
  "dead-letter-strategy": strategy,
}) =>
  `Dead letters go to ${exchange ? `exchange ${exchange}` : "the default exchange"}${key ? ` with routing key ${key}` : ""}, ${strategy}`;

/**
 * Each badge's label, the features that it stands for, and its description from the first one's value and all features.
 * @type {[string, string[], (value: Features[string], all: Features) => string][]}
 */
const BADGES = [
  ["transient", ["transient"], () => "Transient: lost when its node restarts"],
  ["exclusive", ["exclusive"], () => "Exclusive: belongs to one connection"],
  ["auto-delete", ["auto-delete"], () => "Auto-delete: ends with its last consumer"],
  ["expires", ["expires"], (ms) => `Expires when unused for ${duration(ms)}`],
  ["TTL", ["message-ttl"], (ms) => `Message TTL: ${duration(ms)}`],
  [
    "max age",
    ["max-age"],
    (age) => `Maximum age of messages: ${duration(1000 * parseInt(age, 10))}`,
  ],
  ["limit", ["max-length", "max-length-bytes"], (_, all) => lengthLimit(all)],
  ["DLX", ["dead-letter-exchange"], (_, all) => deadLetters(all)],
  ["priority", ["max-priority"], (max) => `Priorities: up to ${max}`],
  ["single active", ["single-active-consumer"], () => "Single active consumer"],
  [
    "delivery limit",
    ["delivery-limit"],
    (limit) => `Delivery limit: ${limit === null ? "none" : count(limit)}`,
  ],
  [
    "retry",
    ["delayed-retry-min"],
    (ms, all) =>
      `Delayed retry: after ${duration(ms)}, at most ${duration(all["delayed-retry-max"])}`,
  ],
  ["rate", ["delivery-rate"], (rate) => `Rate limit: ${rate}`],
  ["key rate", ["message-group-rate"], (rate) => `Rate limit for each key: ${rate}`],
  ["timeout", ["consumer-timeout"], (ms) => `Consumer timeout: ${duration(ms)}`],
  [
    "dedup",
    ["message-deduplication"],
    (_, { "cache-ttl": ms }) => `Duplicate messages are dropped${ms ? ` for ${duration(ms)}` : ""}`,
  ],
  ["groups", ["message-group-by"], (by, all) => messageGroups(by, all)],
];

/**
 * The badges for a queue's `features`. Screen readers read the description instead of the label.
 * @param {Record<string, unknown>} [features]
 */
export const badges = (features = {}) =>
  BADGES.filter(([, names]) => names.some((name) => name in features)).map(
    ([label, [name], describe]) => {
      const all = /** @type {Features} */ (features);
      const text = describe(all[name], all);
      return h(
        "span",
        { key: label, class: "badge feature", role: "img", title: text, "aria-label": text },
        label,
      );
    },
  );
