// The page of the messages that wait in a delayed exchange.
import { html } from "../lib.js";
import { path, usePoll } from "../api.js";
import { may } from "../rights.js";
import { chosenVhost, go } from "../route.js";
import { Awaiting, Empty, Page } from "../ui.js";
import { Browser } from "./browser.js";
import { Progress } from "./progress.js";

/** @type {import("./filter.js").Example[]} */
const EXAMPLES = ["Due within an hour", "Older than an hour"];

/** @typedef {{ vhost: string, name: string }} Exchange */

/** @param {{ exchanges: Exchange[], shown: Exchange }} props */
function ExchangeSelector({ exchanges, shown }) {
  /** @param {FieldEvent} event */
  const choose = (event) => {
    const { vhost, name } = exchanges[Number(event.target.value)];
    go(["scheduled", vhost, name]);
  };
  /** @param {Exchange} exchange */
  const label = ({ vhost, name }) => (chosenVhost.value ? name : `${name} in ${vhost}`);
  return html`<div class="filters">
    <span aria-hidden="true">Delayed exchange</span>
    <select aria-label="Delayed exchange" value=${exchanges.indexOf(shown)} onChange=${choose}>
      ${exchanges.map((exchange, at) => html`<option key=${at} value=${at}>${label(exchange)}</option>`)}
    </select>
  </div>`;
}

/**
 * Shows the first delayed exchange, unless the address names one.
 * @param {{ names: string[] }} props
 */
export default function Scheduled({ names: [vhost, name] }) {
  const query = { columns: /** @type {const} */ ("vhost,name,type") };
  const state = usePoll(
    path(chosenVhost.value ? ["exchanges", chosenVhost.value] : ["exchanges"], query),
    0,
  );
  const exchanges = (state.value.data ?? []).filter(
    (row) => row.type === "x-delayed-message" && may("read", row.vhost, row.name),
  );
  const shown = name
    ? exchanges.find((row) => row.vhost === vhost && row.name === name)
    : exchanges[0];

  let content = html`<${Awaiting} state=${state} />`;
  if (shown) {
    /** @type {MessageSource} */
    const source = { vhost: shown.vhost, kind: "exchanges", name: shown.name };
    content = html`<${ExchangeSelector} exchanges=${exchanges} shown=${shown} />
      <${Progress} source=${source} />
      <${Browser} source=${source} examples=${EXAMPLES} />`;
  } else if (state.value.data) {
    content = html`<${Empty}>There is no ${name && "such "}delayed exchange that you can read. Messages that wait for a retry are among their queue's messages.<//>`;
  }
  return html`<${Page} title="Scheduled messages">${content}<//>`;
}
