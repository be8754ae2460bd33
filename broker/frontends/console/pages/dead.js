// Dead letters, grouped by the queue in which they have last failed or by any other field.
import { html, useSignal } from "../lib.js";
import { apiCall, path, usePoll } from "../api.js";
import { metric, many } from "../format.js";
import { canWrite, may } from "../rights.js";
import { isAdministrator } from "../sign_in.js";
import { Table } from "../table.js";
import { Awaiting, Card, Empty, Link, Named, Page } from "../ui.js";
import { isShown } from "../vhosts.js";
import { ask } from "../actions.js";
import { Counts } from "./counts.js";
import { askToDiscard, askToMove } from "./interventions.js";
import { Progress } from "./progress.js";

/** @param {MessageSelection} selection */
const groupActions = (selection) =>
  html`${canWrite(selection.source.vhost) && html`<button type="button" onClick=${() => askToMove(selection, "origin")}>Retry …</button>`}
    <button type="button" class="danger" onClick=${() => askToDiscard(selection)}>Discard …</button>`;

/** @param {{ queue: Api.DeadLetterQueueRow }} props */
function DeadLetters({ queue: { vhost, name, messages, sources, source_count: sourceCount } }) {
  const field = useSignal("last_death_queue");
  /** @type {MessageSelection} */
  const all = { source: { vhost, kind: "queues", name }, where: "" };
  const title = html`<${Named} kind="queues" vhost=${vhost} name=${name} />`;
  const from = sourceCount > sources.length ? many(sourceCount, "queue") : sources.join(", ");
  const aside = html`<div class="actions">
    <span class="muted name">from ${from}</span>
    ${
      messages !== 0 &&
      html`<${Link} class="button" at=${["queues", vhost, name, "messages"]}>Filter<//>
        ${canWrite(vhost) && html`<button type="button" onClick=${() => askToMove(all, "origin")}>Retry all …</button>`}`
    }
  </div>`;
  return html`<${Card} title=${title} aside=${aside}>
    ${
      messages === 0
        ? html`<${Empty}>Empty.<//>`
        : html`<${Counts} selection=${all} field=${field.value} onField=${(chosen) => (field.value = chosen)} queueLength=${messages} actions=${groupActions} />`
    }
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
    <${Progress} />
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
