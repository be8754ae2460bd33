// Dead letters: where they lie, why they died, and how they get back.
import { html, useSignal, useEffect } from "../lib.js";
import { changes, get, path, usePoll } from "../api.js";
import { count, date, many } from "../format.js";
import { to } from "../route.js";
import { Awaiting, Card, Empty, Failure, Named, Page } from "../ui.js";
import { NoDeadLetters, replay, Replays } from "./replay.js";

const REASONS = {
  rejected: "Rejected by a consumer",
  expired: "Expired",
  maxlen: "Pushed out of a full queue",
  delivery_limit: "Failed too often",
  "": "Never died: published here",
};

const sameOrigin = (one, other) => one.reason === other.reason && one.queue === other.queue && one.exchange === other.exchange;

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

/** Goes through a whole queue, part by part. */
function useGroups(vhost, name, messages) {
  const state = useSignal({ groups: undefined, scanned: 0, isDone: false, error: null });
  const change = changes.value;
  useEffect(() => {
    const controller = new AbortController();
    const scan = async () => {
      let groups = [];
      let scanned = 0;
      let from = 0;
      try {
        do {
          const part = await get(path(["warren", "queues", vhost, name, "dead-letters"], { from }), controller.signal);
          groups = merged(groups, part.groups);
          scanned += part.scanned;
          from = part.next;
          state.value = { groups, scanned, isDone: from === null, error: null };
        } while (from !== null);
      } catch (error) {
        if (!controller.signal.aborted) state.value = { ...state.value, error };
      }
    };
    scan();
    return () => controller.abort();
  }, [vhost, name, messages, change]);
  return state;
}

function Group({ vhost, name, group }) {
  const { origin, count: number, oldest, newest, routing_keys: keys } = group;
  const filter = { reason: origin.reason, died_in: origin.queue, exchange: origin.exchange };
  const move = () => replay({ vhost, queue: name, number, diedIn: [origin.queue], chosen: { origin } });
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
      ${origin.reason && html`<a class="button" href=${to(["queues", vhost, name, "messages"], filter)}>Look</a>`}
      <button type="button" onClick=${move}>Replay …</button>
    </div>
  </li>`;
}

function DeadLetters({ queue: { vhost, name, messages, sources } }) {
  const state = useGroups(vhost, name, messages);
  const { groups, scanned, isDone, error } = state.value;
  const title = html`<${Named} kind="queues" vhost=${vhost} name=${name} />`;
  const from = sources.length > 4 ? many(sources.length, "queue") : sources.join(", ");
  return html`<${Card} title=${title} aside=${html`<span class="muted">from ${from}</span>`}>
    <${Failure} error=${error} />
    ${groups?.length > 0 &&
    html`<ul class="groups">
      ${groups.toSorted((one, other) => other.count - one.count).map((group) => html`<${Group} key=${JSON.stringify(group.origin)} vhost=${vhost} name=${name} group=${group} />`)}
    </ul>`}
    ${groups && !isDone && html`<p class="muted" role="status">Looked at ${many(scanned, "message")} so far …</p>`}
    ${isDone && groups.length === 0 && html`<${Empty}>Empty.<//>`}
  <//>`;
}

export default function Dead() {
  const state = usePoll("warren/dead-letters");
  const queues = (state.value.data ?? []).toSorted((one, other) => other.messages - one.messages);
  return html`<${Page} title="Dead letters">
    <${Replays} />
    ${!state.value.data
      ? html`<${Awaiting} state=${state} />`
      : queues.length === 0
        ? html`<${NoDeadLetters} />`
        : queues.slice(0, 50).map((queue) => html`<${DeadLetters} key=${`${queue.vhost}\n${queue.name}`} queue=${queue} />`)}
  <//>`;
}
