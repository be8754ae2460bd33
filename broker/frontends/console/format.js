// Formats numbers, sizes and times for display.

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const clock = new Intl.DateTimeFormat(undefined, {
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  hourCycle: "h23",
});
const day = new Intl.DateTimeFormat(undefined, {
  dateStyle: "medium",
  timeStyle: "medium",
  hourCycle: "h23",
});

/**
 * Formats a number with thousands separators: 1,234,567.
 * @param {number} number
 */
export const count = (number) => (Number.isFinite(number) ? whole.format(number) : "–");

/**
 * Formats a queue's metric. One that does not come from a leader may lag, and is marked.
 * @template {{ leader?: string }} Row
 * @param {Row} queue
 * @param {FieldOf<Row, number>} name
 * @param {(value: number) => string} [format]
 */
export function metric(queue, name, format = count) {
  const value = /** @type {number} */ (queue[name]);
  return Number.isFinite(value) ? `${queue.leader ? "" : "≈ "}${format(value)}` : "unknown";
}

/**
 * Abbreviates a number to at most four characters and a letter: 950, 12.3k, 4.5M.
 * @param {number} number
 */
export function short(number) {
  if (!Number.isFinite(number)) return "–";
  const size = Math.abs(number);
  /** @type {[number, string][]} */
  const units = [
    [1e9, "G"],
    [1e6, "M"],
    [1e3, "k"],
  ];
  for (const [unit, letter] of units) {
    if (size >= unit * 0.9995) {
      const scaled = number / unit;
      return `${Math.abs(scaled) < 99.95 ? scaled.toFixed(1).replace(/\.0$/, "") : scaled.toFixed(0)}${letter}`;
    }
  }
  return size > 0 && size < 9.95 ? number.toFixed(1).replace(/\.0$/, "") : number.toFixed(0);
}

/**
 * Formats a rate. Very low rates are distinguished from zero.
 * @param {number} number
 */
export const rate = (number) =>
  number > 0 && number < 0.05 ? "<0.1/s" : `${short(number ?? 0)}/s`;

/** @param {number} number */
export function bytes(number) {
  if (!Number.isFinite(number)) return "–";
  let unit = 0;
  let size = number;
  while (Math.abs(size) >= 1000 && unit < 5) {
    size /= 1024;
    unit += 1;
  }
  const text =
    unit === 0 || Math.abs(size) >= 99.95 ? size.toFixed(0) : size.toFixed(1).replace(/\.0$/, "");
  return `${text} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][unit]}`;
}

/**
 * Formats milliseconds as a duration, such as "3 d 4 h".
 * @param {number} ms
 */
export function duration(ms) {
  if (!Number.isFinite(ms)) return "–";
  /** @type {[number, string][]} */
  const parts = [
    [86_400_000, "d"],
    [3_600_000, "h"],
    [60_000, "min"],
    [1000, "s"],
  ];
  const first = parts.findIndex(([unit]) => ms >= unit);
  if (first < 0) return `${Math.max(0, Math.round(ms))} ms`;
  const [unit, name] = parts[first];
  const [finer, finerName] = parts[first + 1] ?? [];
  const rest = finer ? Math.floor((ms % unit) / finer) : 0;
  return `${Math.floor(ms / unit)} ${name}${rest ? ` ${rest} ${finerName}` : ""}`;
}

/**
 * Formats the age of a queue's oldest message of some kind, of which it has `number`.
 * @param {number} seconds
 * @param {number} number
 */
export function age(seconds, number) {
  if (!Number.isFinite(seconds)) return "unknown";
  if (number === 0) return "–";
  return seconds === 0 ? "<1 s" : duration(1000 * seconds);
}

/**
 * Formats a short time in milliseconds, such as "0.4 ms". 0 means that nothing was measured.
 * @param {number} ms
 */
export const latency = (ms) =>
  ms > 0 && ms < 10 ? `${ms.toFixed(ms < 0.1 ? 2 : 1)} ms` : duration(ms || NaN);

/** @param {number} ms */
export const time = (ms) => clock.format(ms);
/** @param {number} ms */
export const date = (ms) => day.format(ms);

/**
 * Formats a count with its noun in singular or plural: "3 queues", "1 queue".
 * @param {number} number
 * @param {string} one
 * @param {string} [more]
 */
export const many = (number, one, more = `${one}s`) =>
  `${count(number)} ${number === 1 ? one : more}`;
