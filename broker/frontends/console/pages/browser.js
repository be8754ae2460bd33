// Finding messages without consuming them, and acting on what was found. The filter is in the page's address.
import { html, useLayoutEffect, useSignal } from "../lib.js";
import { path, usePoll } from "../api.js";
import { count, many } from "../format.js";
import { canWrite } from "../rights.js";
import { adjust, route } from "../route.js";
import { isAdministrator, signedIn } from "../sign_in.js";
import { Card, Failure, Link } from "../ui.js";
import { closeConnection } from "./clients.js";
import { editCopy } from "./copy.js";
import { Counts } from "./counts.js";
import { FilterForm } from "./filter.js";
import { askToCancelPending, askToDiscard, askToMove, askToReschedule } from "./interventions.js";
import { Message } from "./message.js";
import { listMessages, messageChanges, ScanStatus, sourceOf, useScan } from "./scan.js";

const SCREEN = 50;
/** The most messages that a page of the API has. */
const PAGE_MAX = 500;
/** How many of a queue's newest messages a search from the end scans. */
const BACK = 20_000;
/** A filter has at most 200 words, values and signs. Each ticked message takes a number and a comma. */
const TICKED_MAX = 90;

/**
 * The buttons that act on a selection. `messages` are those of it that are listed, and decide which buttons make sense.
 * @param {{ selection: MessageSelection, messages: Api.MessageRow[] }} props
 */
function Actions({ selection, messages }) {
  const destination = messages.some((message) => message.last_death_queue) ? "origin" : "queue";
  const isAnyWaiting = messages.some(({ state }) => state === "delayed" || state === "scheduled");
  const isAnyPending = messages.some((message) => message.pending_action);
  return html`${isAnyWaiting && html`<button type="button" onClick=${() => askToReschedule(selection)}>Reschedule …</button>`}
    ${canWrite(selection.source.vhost) && html`<button type="button" onClick=${() => askToMove(selection, destination)}>Move …</button>`}
    <button type="button" class="danger" onClick=${() => askToDiscard(selection)}>Discard …</button>
    ${isAnyPending && html`<button type="button" onClick=${() => askToCancelPending(selection)}>Cancel pending actions …</button>`}`;
}

/**
 * The connection that holds a message, with the button that closes it.
 * @param {{ name: string }} props
 */
function Holder({ name }) {
  const connection = usePoll(path(["connections", name]), 0).value.data;
  if (!connection) return html`<p class="name">Held on the connection ${name}</p>`;
  const mayClose = isAdministrator.value || connection.user === signedIn.value.name;
  const close = () => closeConnection(name, () => (messageChanges.value += 1));
  return html`<div class="actions">
    <p class="name">Held on the connection <${Link} at=${["connections", name]}>${String(connection.user_provided_name || name)}<//></p>
    ${mayClose && html`<button type="button" class="danger" onClick=${close}>Close the connection …</button>`}
  </div>`;
}

/** @param {{ scanned: MessageSource, message: Api.MessageRow, isReadOnly: boolean }} props */
function MessageActions({ scanned, message, isReadOnly }) {
  const { vhost } = scanned;
  const source = sourceOf(vhost, message);
  /** @type {Signal<Error>} */
  const error = useSignal(null);
  const copy = () => {
    error.value = null;
    editCopy(source, message).catch((failure) => (error.value = failure));
  };
  return html`<div class="actions">
      ${!isReadOnly && html`<${Actions} selection=${{ source, where: `number = ${message.number}` }} messages=${[message]} />`}
      ${canWrite(vhost) && html`<button type="button" onClick=${copy}>Edit a copy …</button>`}
      ${!scanned.kind && html`<${Link} at=${[source.kind, vhost, source.name]} class="name">Go to ${source.name}<//>`}
    </div>
    <${Failure} error=${error.value} />
    ${message.connection && html`<${Holder} name=${message.connection} />`}`;
}

/**
 * Where a list begins: with the oldest message, with the newest, or at a number.
 * @typedef {{ side: string, number?: number }} Start
 */

/** @param {{ start: Signal<Start> }} props */
function StartFields({ start }) {
  const { side, number } = start.value;
  return html`<select aria-label="Where to start" value=${side} onChange=${(event) => (start.value = { side: event.target.value })}>
      <option value="oldest">Oldest first</option>
      <option value="newest">Newest first</option>
      <option value="position">From a position</option>
    </select>
    ${side === "position" && html`<input type="number" min="0" aria-label="Position" defaultValue=${number} onChange=${(event) => (start.value = { side, number: Number(event.target.value) })} />`}`;
}

/**
 * Lists a screenful of the selected messages.
 * @param {MessageSelection} selection
 * @param {Start} start
 * @param {number} searches How often the user has searched. Searching again repeats the scan.
 */
function useMessages(selection, start, searches) {
  const isNewest = start.side === "newest";
  const range = isNewest
    ? { last: selection.where ? BACK : SCREEN, count: PAGE_MAX }
    : { from: start.number, count: SCREEN };
  /**
   * @param {Api.MessageRow[]} rows
   * @param {Api.MessagePage} page
   */
  const add = (rows, { messages }) =>
    isNewest ? [...messages.toReversed(), ...rows].slice(0, SCREEN) : [...rows, ...messages];
  return useScan(
    {
      read: (cursor, signal) => listMessages(selection, { ...range, cursor }, signal),
      add,
      rowsPerRun: isNewest ? Infinity : SCREEN,
    },
    [JSON.stringify(selection), start, searches],
  );
}

/**
 * The buttons for the ticked messages, or else for all that match the filter, whether they are listed or not.
 * @param {{ selection: MessageSelection, messages: Api.MessageRow[], ticked: Set<number> }} props
 */
function ListActions({ selection, messages, ticked }) {
  let label = selection.where ? "All that match" : "All messages";
  let { where } = selection;
  let listed = messages;
  if (ticked.size > 0) {
    label = `${count(ticked.size)} selected`;
    where = `number IN (${[...ticked].join(", ")})`;
    listed = messages.filter(({ number }) => ticked.has(number));
  }
  return html`<div class="actions" role="group" aria-label=${label}>
    <span class="muted" aria-hidden="true">${label}:</span>
    <${Actions} selection=${{ ...selection, where }} messages=${listed} />
  </div>`;
}

/**
 * @param {object} props
 * @param {MessageSelection} props.selection
 * @param {number} props.searches
 * @param {boolean} props.isReadOnly
 * @param {Signal<Error>} props.filterError Gets the node's refusal of the filter.
 */
function Found({ selection, searches, isReadOnly, filterError }) {
  const { source, where } = selection;
  /** @type {Signal<Start>} */
  const start = useSignal({ side: "oldest" });
  const scan = useMessages(selection, start.value, searches);
  const isRefused = Boolean(where) && scan.error?.status === 400;
  useLayoutEffect(() => {
    filterError.value = isRefused ? scan.error : null;
    return () => (filterError.value = null);
  }, [scan.error]);

  /** @type {Signal<Set<number>>} */
  const ticked = useSignal(new Set());
  useLayoutEffect(() => {
    ticked.value = new Set();
  }, [where, start.value, searches, messageChanges.value]);
  /** @param {Api.MessageRow} message */
  const checkbox = ({ number }) => {
    const isTicked = ticked.value.has(number);
    const toggle = () => {
      const numbers = new Set(ticked.value);
      if (!numbers.delete(number)) numbers.add(number);
      ticked.value = numbers;
    };
    return html`<input type="checkbox" aria-label=${`Select message ${number}`} checked=${isTicked}
      disabled=${!isTicked && ticked.value.size >= TICKED_MAX} onChange=${toggle} />`;
  };
  if (isRefused) return null;

  // The node acts on one queue at a time, so the hits in a virtual host have their buttons in the counts.
  const isOneSource = Boolean(source.kind);
  const isActable = isOneSource && !isReadOnly;
  /** @param {MessageSelection} group */
  const groupActions = (group) =>
    html`<${Actions} selection=${group} messages=${scan.rows.filter((row) => sourceOf(source.vhost, row).name === group.source.name)} />`;
  const { counts, group_by: field = "" } = route.value.parameters;
  const aside = html`<div class="actions">
    ${isOneSource && html`<${StartFields} start=${start} />`}
    <button type="button" aria-expanded=${Boolean(counts)} onClick=${() => adjust({ counts: counts ? "" : true, group_by: "" })}>Count</button>
  </div>`;
  const isNearEnd = start.value.side === "newest" && where;
  return html`${
    counts &&
    html`<${Card} title="Counts">
      <${Counts} key=${searches} selection=${selection} field=${field} onField=${(chosen) => adjust({ group_by: chosen })} actions=${isReadOnly ? undefined : groupActions} />
    <//>`
  }
    <${Card} title="Messages" class="messages" aside=${aside}>
      <div class="toolbar">
        <${ScanStatus} scan=${scan} found=${`${many(scan.rows.length, "message")} listed`} />
        ${isActable && scan.rows.length > 0 && html`<${ListActions} selection=${selection} messages=${scan.rows} ticked=${ticked.value} />`}
      </div>
      ${isNearEnd && html`<p class="muted">The list has the last ${SCREEN} hits among the newest ${count(BACK)} messages.</p>`}
      <${Failure} error=${scan.error} />
      ${
        scan.rows.length > 0 &&
        html`<ol>
        ${scan.rows.map(
          (message) =>
            html`<${Message} key=${JSON.stringify([message.queue, message.delayed_exchange, message.number])} message=${message} checkbox=${isActable && checkbox(message)} namesSource=${!isOneSource}>
            <${MessageActions} scanned=${source} message=${message} isReadOnly=${isReadOnly} />
          <//>`,
        )}
      </ol>`
      }
    <//>
    ${scan.phase === "suspended" && scan.rows.length >= SCREEN && html`<button type="button" onClick=${scan.resume}>Show more</button>`}`;
}

/**
 * The filter, and the messages and counts that it finds. A virtual host is scanned only when the user asks for it.
 * @param {object} props
 * @param {MessageSource} props.source
 * @param {import("./filter.js").Example[]} props.examples
 * @param {boolean} [props.isReadOnly] The messages cannot be moved or discarded.
 */
export function Browser({ source, examples, isReadOnly = false }) {
  const { where = "" } = route.value.parameters;
  const selection = { source, where };
  const searches = useSignal(0);
  /** @type {Signal<Error>} */
  const filterError = useSignal(null);
  /** @param {string} filter */
  const search = (filter) => {
    searches.value += 1;
    adjust({ where: filter });
  };
  const isWanted = Boolean(source.kind || where) || searches.value > 0;
  return html`<div class="card">
      <${FilterForm} selection=${selection} examples=${examples} error=${filterError.value} onSearch=${search} />
    </div>
    ${isWanted && html`<${Found} selection=${selection} searches=${searches.value} isReadOnly=${isReadOnly} filterError=${filterError} />`}`;
}
