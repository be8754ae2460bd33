// The form for a filter of messages, with a builder and examples for those who do not know the filter language.
import { html, useId, useLayoutEffect, useRef, useSignal } from "../lib.js";
import { Failure } from "../ui.js";
import { parsed } from "./message.js";
import { listMessages } from "./scan.js";

/** The fields of so many messages are suggested. */
const SAMPLE_LEN = 10;
const SUGGESTIONS_MAX = 100;

/** The fields that are suggested for all messages. The node knows more, and lists them if a name is wrong. */
const COMMON_FIELDS = [
  "body",
  "routing_key",
  "exchange",
  "message_id",
  "correlation_id",
  "type",
  "state",
  "number",
  "age",
  "published_at",
  "deliveries",
  "consumer",
  "held_for",
  "due_in",
  "last_death_queue",
  "last_death_reason",
];

/** The filters that the console offers, by their labels. */
export const EXAMPLES = {
  "Held by a worker": "state = 'unacked'",
  // The diagnosis says from this number on that a message loops.
  "Delivered again and again": "deliveries >= 10",
  "Waiting for a retry": "state = 'delayed'",
  "Pending a move or a discard": "pending_action IS NOT NULL",
  "Due within an hour": "due_in < 3600",
  "Older than an hour": "age > 3600",
  "Of the last five minutes": "age < 300",
};

/** @typedef {keyof typeof EXAMPLES} Example */

/** @param {string} text */
export const quoted = (text) => `'${text.replaceAll("'", "''")}'`;

/**
 * Writes a value as a number if nothing is lost that way, such as a leading zero.
 * @param {string} text
 */
const literal = (text) => (/^-?(0|[1-9]\d{0,14})(\.\d+)?$/.test(text) ? text : quoted(text));

/**
 * @param {string} field
 * @param {string} text
 */
function contains(field, text) {
  const escaped = text.replace(/[!%_]/g, "!$&");
  const condition = `${field} LIKE ${quoted(`%${escaped}%`)}`;
  return escaped === text ? condition : `${condition} ESCAPE '!'`;
}

/** @type {Record<string, (field: string, value: string) => string>} */
const OPERATORS = {
  is: (field, value) => `${field} = ${literal(value)}`,
  "is not": (field, value) => `${field} <> ${literal(value)}`,
  contains,
  "is more than": (field, value) => `${field} > ${literal(value)}`,
  "is less than": (field, value) => `${field} < ${literal(value)}`,
  "is missing": (field) => `${field} IS NULL`,
};

/**
 * The filter for the messages that match both `filter`, which may be empty, and one more condition.
 * @param {string} filter
 * @param {string} condition
 */
export function narrowed(filter, condition) {
  if (!filter) return condition;
  // AND binds more tightly than OR.
  return /\bor\b/i.test(filter) ? `(${filter}) AND ${condition}` : `${filter} AND ${condition}`;
}

/**
 * The names by which a filter reads the members of `value`, and theirs down to `depth` levels.
 * @param {string} name
 * @param {unknown} value
 * @param {number} depth
 * @returns {string[]}
 */
function memberFields(name, value, depth) {
  if (depth === 0 || typeof value !== "object" || value === null || JSON.isRawJSON?.(value))
    return [];
  return Object.entries(value).flatMap(([key, member]) => {
    let field = `${name}[${quoted(key)}]`;
    if (Array.isArray(value)) field = `${name}[${key}]`;
    else if (/^[\w-]+$/.test(key)) field = `${name}.${key}`;
    return [field, ...memberFields(field, member, depth - 1)];
  });
}

/** @param {Api.MessageRow} message */
const fieldsOf = ({ payload, properties }) => [
  ...memberFields("body", parsed(payload), 2),
  ...memberFields("headers", properties.headers, 1),
];

/**
 * An input for the name of a field. It suggests those of the first messages in `source`.
 * @param {{ source: MessageSource, label: string, value: Signal<string>, isRequired?: boolean }} props
 */
export function FieldInput({ source, label, value, isRequired }) {
  const list = useId();
  /** @type {Signal<string[]>} */
  const sampled = useSignal([]);
  const sample = async () => {
    try {
      const { messages } = await listMessages({ source, where: "" }, { count: SAMPLE_LEN });
      sampled.value = [...new Set(messages.flatMap(fieldsOf))].slice(0, SUGGESTIONS_MAX);
    } catch {
      // The input works without suggestions, and the page's own scan shows what is wrong.
    }
  };
  return html`<input class="field" list=${list} aria-label=${label} placeholder="Field, such as body.customer" required=${isRequired}
      autocomplete="off" spellcheck=${false} value=${value.value} onInput=${(event) => (value.value = event.target.value)} onFocus=${sample} />
    <datalist id=${list}>${[...sampled.value, ...COMMON_FIELDS].map((field) => html`<option key=${field} value=${field}></option>`)}</datalist>`;
}

/** @param {{ source: MessageSource, onAdd: (condition: string) => void }} props */
function Builder({ source, onAdd }) {
  const field = useSignal("");
  const operator = useSignal("is");
  const value = useSignal("");
  /** @param {Event} event */
  const add = (event) => {
    event.preventDefault();
    onAdd(OPERATORS[operator.value](field.value.trim(), value.value));
    value.value = "";
  };
  return html`<form class="filters" onSubmit=${add}>
    <${FieldInput} source=${source} label="Field" value=${field} isRequired />
    <select aria-label="Operator" value=${operator.value} onChange=${(event) => (operator.value = event.target.value)}>
      ${Object.keys(OPERATORS).map((name) => html`<option key=${name}>${name}</option>`)}
    </select>
    <input aria-label="Value" placeholder="Value" autocomplete="off" disabled=${operator.value === "is missing"}
      value=${value.value} onInput=${(event) => (value.value = event.target.value)} />
    <button>Add the condition</button>
  </form>`;
}

/**
 * `selection` has the filter that is in effect, and `error` is the node's refusal of it.
 * @param {object} props
 * @param {MessageSelection} props.selection
 * @param {Example[]} props.examples
 * @param {Error} [props.error]
 * @param {(where: string) => void} props.onSearch
 */
export function FilterForm({ selection: { source, where }, examples, error, onSearch }) {
  const typed = useSignal(where);
  /** @type {Ref<HTMLInputElement>} */
  const input = useRef(null);
  const errorId = useId();
  useLayoutEffect(() => {
    typed.value = where;
  }, [where]);
  // The caret goes to the mistake.
  useLayoutEffect(() => {
    const position = Number(error?.message.match(/at position (\d+)/)?.[1]);
    if (!position) return;
    input.current.focus();
    input.current.setSelectionRange(position - 1, position - 1);
  }, [error]);
  /** @param {string} filter */
  const search = (filter) => {
    typed.value = filter;
    onSearch(filter);
  };
  /** @param {Event} event */
  const submit = (event) => {
    event.preventDefault();
    search(typed.value.trim());
  };
  /** @param {string} condition */
  const add = (condition) => search(narrowed(typed.value.trim(), condition));
  return html`<form class="filters where" role="search" onSubmit=${submit}>
      <input ref=${input} type="search" aria-label="Filter" placeholder="Filter, such as body.customer = 'cust-17' AND age > 60"
        autocomplete="off" spellcheck=${false} aria-invalid=${Boolean(error)} aria-describedby=${error && errorId}
        value=${typed.value} onInput=${(event) => (typed.value = event.target.value)} />
      <button class="main">Search</button>
      ${where && html`<button type="button" class="quiet" onClick=${() => search("")}>Clear</button>`}
    </form>
    ${error && html`<div id=${errorId}><${Failure} error=${error} /></div>`}
    <${Builder} source=${source} onAdd=${add} />
    <div class="chips" role="group" aria-label="Examples of filters">
      ${examples.map((label) => html`<button key=${label} type="button" class="chip" title=${EXAMPLES[label]} onClick=${() => search(EXAMPLES[label])}>${label}</button>`)}
    </div>`;
}
