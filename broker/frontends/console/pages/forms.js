// Forms that send a change to the node, and show the equivalent command lines.
import { html, useSignal } from "../lib.js";
import { send } from "../api.js";
import { Card, Failure, tell } from "../ui.js";
import { oneVhost, shownVhosts } from "../vhosts.js";
import { Same } from "../actions.js";

/**
 * A form that sends a change to the node. `fields`: `{ name, label, type, hint, options, start, isWide, isRequired }`.
 * `request` and `ctl` turn the entered values into the API request and the `warrenctl` command, which `Same` shows. The
 * input is kept if the node refuses the change. `result` renders the node's answer, which stays until the next submission.
 * @template {string} Name
 * @template Answer
 * @param {object} props
 * @param {string} props.title
 * @param {Field<Name>[]} props.fields
 * @param {Partial<Record<NoInfer<Name>, string>>} [props.start]
 * @param {string} props.button
 * @param {(values: Record<Name, string>) => ApiCall<Answer>} props.request
 * @param {(values: Record<Name, string>) => Command} [props.ctl]
 * @param {string} props.done
 * @param {(answer: Answer) => Content} [props.result]
 * @param {(values: Record<Name, string>) => Content} [props.children]
 */
export function Form({ title, fields, start = {}, button, request, ctl, done, result, children }) {
  const empty = /** @type {Record<Name, string>} */ (
    Object.fromEntries(fields.map((field) => [field.name, start[field.name] ?? field.start ?? ""]))
  );
  const values = useSignal(empty);
  /** @type {Signal<Error>} */
  const error = useSignal(null);
  /** @type {Signal<Answer>} */
  const answer = useSignal(null);
  /** @type {(name: Name) => (event: FieldEvent) => void} */
  const set = (name) => (event) => (values.value = { ...values.value, [name]: event.target.value });
  /** @type {ApiCall<Answer> | Error} */
  let line;
  try {
    line = request(values.value);
  } catch (failure) {
    line = failure;
  }
  /** @param {Event} event */
  const submit = async (event) => {
    event.preventDefault();
    answer.value = null;
    try {
      if (line instanceof Error) throw line;
      answer.value = await send(line);
      error.value = null;
      values.value = empty;
      tell(done);
    } catch (failure) {
      error.value = failure;
    }
  };
  /** @param {Field<Name>} field */
  const input = ({ name, type = "text", hint, options, isRequired }) => {
    const shared = {
      value: values.value[name],
      onInput: set(name),
      required: isRequired,
      placeholder: hint,
    };
    if (options)
      return html`<select ...${shared}>${options.map(([value, text]) => html`<option key=${value} value=${value}>${text}</option>`)}</select>`;
    if (type === "lines")
      return html`<textarea class="code" rows="4" spellcheck=${false} ...${shared}></textarea>`;
    return html`<input type=${type} autocomplete=${type === "password" ? "new-password" : "off"} ...${shared} />`;
  };
  return html`<${Card} title=${title}>
    <form class="form" onSubmit=${submit}>
      ${fields.map((field) => html`<label key=${field.name} class=${field.isWide ? "wide" : ""}>${field.label}${input(field)}</label>`)}
      ${children?.(values.value)}
      <${Failure} error=${error.value} />
      <footer>
        ${!(line instanceof Error) && html`<${Same} request=${line} ctl=${ctl?.(values.value)} />`}
        <button class="main">${button}</button>
      </footer>
    </form>
    ${result && html`<div class="result" role="status">${answer.value && result(answer.value)}</div>`}
  <//>`;
}

/**
 * A form's field for the virtual host. While one is chosen in the header, it offers no other.
 * @param {string[]} [names]
 * @returns {Field<"vhost">}
 */
export const vhostField = (names = shownVhosts.value) => ({
  name: "vhost",
  label: "Virtual host",
  options: names.map((name) => [name, name]),
  start: oneVhost(names),
});

/**
 * Parses text with one setting per line, such as `max-length: 1000`.
 * @param {string} text
 * @returns {Record<string, string | number>}
 */
export function settingsFrom(text) {
  const pairs = text
    .split("\n")
    .filter((line) => line.trim())
    .map((line) => {
      const [name, ...rest] = line.split(":");
      const value = rest.join(":").trim();
      if (rest.length === 0)
        throw new Error(`'${line.trim()}' is not a setting: write name: value`);
      return [name.trim(), /^-?\d{1,15}$/.test(value) ? Number(value) : value];
    });
  return Object.fromEntries(pairs);
}
