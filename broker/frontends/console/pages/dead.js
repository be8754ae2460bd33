// Dead letters, grouped by reason and origin.
import { html, useEffect, useRef, useSignal } from "../lib.js";
import { apiCall, path, usePoll } from "../api.js";
import { count, date, metric, many } from "../format.js";
import { may } from "../rights.js";
import { to } from "../route.js";
import { isAdministrator } from "../sign_in.js";
import { Table } from "../table.js";
import { Awaiting, Card, Empty, Failure, Named, Page } from "../ui.js";
import { isShown } from "../vhosts.js";
import { ask } from "../actions.js";
import { endedReplays, mayReplay, replay, Replays, sameOrigin, scanOrigins } from "./replay.js";

/** @type {Record<string, string>} */
const REASONS = {
  rejected: "Rejected by a consumer",
  expired: "Expired",
  maxlen: "Pushed out of a full queue",
  delivery_limit: "Delivery limit exceeded",
  "": "Not dead-lettered: published here",
};

/**
 * @param {Api.DeadLetterGroup[]} groups
 * @param {Api.DeadLetterGroup[]} more
 */
function merged(groups, more) {
  const all = [...groups];
  for (const group of more) {
    const at = all.findIndex(({ origin }) => sameOrigin(origin, group.origin));
    if (at < 0) all.push(group);
    else {
      const known = all[at];
      all[at] = {
        ...known,
        count: known.count + group.count,
        oldest: Math.min(known.oldest, group.oldest),
        newest: Math.max(known.newest, group.newest),
        routing_keys: [...new Set([...known.routing_keys, ...group.routing_keys])].slice(0, 3),
      };
    }
  }
  return all;
}

/**
 * Groups a queue's messages by origin. It scans again when the length has changed, but finishes a running scan first.
 * @param {string} vhost
 * @param {string} name
 * @param {number} messages
 */
function useGroups(vhost, name, messages) {
  /**
   * @type {Signal<{ groups?: Api.DeadLetterGroup[], scanned: number, isDone: boolean, error?: Error }>}
   */
  const state = useSignal({ groups: undefined, scanned: 0, isDone: false, error: null });
  const version = `${messages} ${endedReplays.value}`;
  /** @type {Ref<string>} */
  const latest = useRef(null);
  latest.current = version;
  useEffect(() => {
    const controller = new AbortController();
    /** @type {Timer} */
    let timer;
    /** @type {string} */
    let scannedVersion;
    const scan = async () => {
      const [began, current] = [Date.now(), latest.current];
      /** @type {Api.DeadLetterGroup[]} */
      let groups = [];
      let scanned = 0;
      try {
        for await (const part of current === scannedVersion
          ? []
          : scanOrigins(vhost, name, controller.signal)) {
          groups = merged(groups, part.groups);
          scanned += part.scanned;
          const isDone = part.next === null;
          if (isDone || !state.value.isDone) state.value = { groups, scanned, isDone, error: null };
        }
        scannedVersion = current;
      } catch (error) {
        state.value = { ...state.value, error };
      }
      // The longer a scan takes, the less often it runs.
      if (!controller.signal.aborted) timer = setTimeout(scan, 1000 + 4 * (Date.now() - began));
    };
    scan();
    return () => {
      controller.abort();
      clearTimeout(timer);
    };
  }, [vhost, name]);
  return state;
}

/** @param {{ vhost: string, name: string, group: Api.DeadLetterGroup }} props */
function Group({ vhost, name, group }) {
  const { origin, count: number, oldest, newest, routing_keys: keys } = group;
  const filter = { reason: origin.reason, died_in: origin.queue, exchange: origin.exchange };
  const move = () => replay({ vhost, queue: name, chosen: { origin } });
  return html`<li>
    <b class="number">${count(number)}</b>
    <div>
      <p><b>${REASONS[origin.reason] ?? origin.reason}</b>${origin.queue && html` in <${Named} kind="queues" vhost=${vhost} name=${origin.queue} />`}</p>
      <p class="muted">
        ${origin.exchange ? `Published to ${origin.exchange}` : "Published straight to the queue"}${keys.length > 0 && ` with ${keys.join(", ")}`}
        ${oldest > 0 && html`<br />${oldest === newest ? date(oldest * 1000) : `${date(oldest * 1000)} to ${date(newest * 1000)}`}`}
      </p>
    </div>
    <div class="actions">
      ${origin.reason && html`<a class="button" href=${to(["queues", vhost, name, "messages"], filter)}>Browse</a>`}
      ${mayReplay(vhost, name) && html`<button type="button" onClick=${move}>Replay …</button>`}
    </div>
  </li>`;
}

/** @param {{ queue: Api.DeadLetterQueueRow }} props */
function DeadLetters({ queue: { vhost, name, messages, sources, source_count: sourceCount } }) {
  const state = useGroups(vhost, name, messages);
  const { groups, scanned, isDone, error } = state.value;
  const title = html`<${Named} kind="queues" vhost=${vhost} name=${name} />`;
  const from = sourceCount > sources.length ? many(sourceCount, "queue") : sources.join(", ");
  const aside = html`<div class="actions">
    <span class="muted name">from ${from}</span>
    ${groups?.length > 1 && mayReplay(vhost, name) && html`<button type="button" onClick=${() => replay({ vhost, queue: name })}>Replay all …</button>`}
  </div>`;
  return html`<${Card} title=${title} aside=${aside}>
    <${Failure} error=${error} />
    ${
      groups?.length > 0 &&
      html`<ul class="groups">
      ${groups.toSorted((one, other) => other.count - one.count).map((group) => html`<${Group} key=${JSON.stringify(group.origin)} vhost=${vhost} name=${name} group=${group} />`)}
    </ul>`
    }
    ${groups && !isDone && html`<p class="muted" role="status">Scanned ${many(scanned, "message")} so far …</p>`}
    ${isDone && groups.length === 0 && html`<${Empty}>Empty.<//>`}
  <//>`;
}

/** @param {Api.EndedQueueRow} queue */
const discard = ({ id, vhost, name }) =>
  ask({
    title: `Discard the dead letters of ${name}?`,
    text: "They are deleted permanently, and never reach their targets.",
    button: "Discard the dead letters",
    isDangerous: true,
    typed: name,
    request: apiCall("DELETE", path(["warren", "ended-queues", vhost, id])),
    ctl: ["-p", vhost, "discard_ended_queue", id],
    done: "The dead letters were discarded.",
  });

/** @type {Column<Api.EndedQueueRow>[]} */
const ENDED = [
  {
    name: "name",
    title: "Queue",
    cell: ({ vhost, name }) =>
      html`<span class="name">${name}</span><small class="muted">in ${vhost}</small>`,
  },
  {
    name: "messages",
    title: "On their way",
    isNumber: true,
    cell: (queue) => metric(queue, "messages"),
  },
  {
    name: "discard",
    title: html`<span class="hidden">Discard</span>`,
    cell: (queue) =>
      isAdministrator.value &&
      html`<button type="button" class="quiet" onClick=${() => discard(queue)}>Discard</button>`,
  },
];

function Ended() {
  const rows = usePoll(path(["warren", "ended-queues"])).value.data?.filter(isShown) ?? [];
  return (
    rows.length > 0 &&
    html`<${Card} title="Deleted queues that still hand on dead letters">
    <${Table} caption="Ended queues" columns=${ENDED} rows=${rows.slice(0, 500)} keyOf=${({ id }) => id} />
  <//>`
  );
}

export default function Dead() {
  const state = usePoll(path(["warren", "dead-letters"]));
  const queues = (state.value.data ?? [])
    .filter(isShown)
    .filter(({ vhost, name }) => may("read", vhost, name))
    .sort((one, other) => other.messages - one.messages);
  return html`<${Page} title="Dead letters">
    <${Replays} />
    <${Ended} />
    ${
      !state.value.data
        ? html`<${Awaiting} state=${state} />`
        : queues.length === 0
          ? html`<${Empty}>There are no dead-letter queues that you can read. Set dead-letter-exchange on a queue or in a policy to keep messages that expire, overflow or are rejected.<//>`
          : queues
              .slice(0, 50)
              .map(
                (queue) =>
                  html`<${DeadLetters} key=${`${queue.vhost}\n${queue.name}`} queue=${queue} />`,
              )
    }
  <//>`;
}
