// The list of queues. The node searches, sorts and counts them, and sends one screenful.
import { h, html, useMemo } from "../lib.js";
import { apiCall, path, usePoll } from "../api.js";
import { Spark } from "../chart.js";
import { age, bytes, count, metric, many, rate } from "../format.js";
import { canDeclare } from "../rights.js";
import { adjust, route } from "../route.js";
import { Table } from "../table.js";
import { Awaiting, Badge, Empty, Failure, Named, NodeName, Page } from "../ui.js";
import { shownVhosts } from "../vhosts.js";
import { asUser } from "../actions.js";
import { ATTENTION } from "./overview.js";
import { badges } from "./features.js";
import { Form, settingsFrom, vhostField } from "./forms.js";
import { Messages } from "./messages.js";
import { pauseText } from "./pause.js";
import { Queue } from "./queue.js";

const SCREEN = 50;
const REASONS = /** @type {Api.Attention[]} */ (Object.keys(ATTENTION));

/**
 * Shows only a queue's most serious problem as a badge, so that the table row keeps its height.
 * @param {{ queue: Api.QueuePageRow }} props
 */
function Attention({ queue }) {
  const names = queue.attention;
  const titles = names.map((name) => ATTENTION[name][1]);
  return html`<${Badge} tone=${ATTENTION[names[0]][0]} title=${titles.join(", ")}>${titles[0]}${names.length > 1 && ` +${names.length - 1}`}<//>`;
}

// `Named`, `Spark` and `NodeName` have no state. Calling them directly saves three component instances per row.
/** @type {Column<Api.QueuePageRow>[]} */
const COLUMNS = [
  {
    name: "name",
    title: "Name",
    cell: (queue) => [
      Named({ kind: "queues", vhost: queue.vhost, name: queue.name }),
      badges(queue.features),
      queue.paused_since && h("small", { class: "muted name" }, pauseText(queue)),
    ],
  },
  { name: "type", title: "Type", widthEm: 6, rank: 4, cell: ({ type }) => type },
  {
    name: "attention",
    title: "State",
    widthEm: 10.5,
    isDescendingFirst: true,
    rank: 2,
    cell: (queue) =>
      queue.attention.length > 0
        ? html`<${Attention} queue=${queue} />`
        : html`<span class="muted">${queue.messages > 0 || queue.rate_in > 0 ? "running" : "idle"}</span>`,
  },
  {
    name: "messages_ready",
    title: "Ready",
    widthEm: 7.8,
    isNumber: true,
    cell: (queue) => metric(queue, "messages_ready"),
  },
  {
    name: "messages_unacknowledged",
    title: "Unacked",
    widthEm: 6.5,
    isNumber: true,
    rank: 2,
    cell: (queue) => metric(queue, "messages_unacknowledged"),
  },
  {
    name: "oldest_ready_age_s",
    title: "Waiting",
    widthEm: 7.5,
    isNumber: true,
    rank: 3,
    cell: (queue) => queue.type !== "stream" && age(queue.oldest_ready_age_s, queue.messages_ready),
  },
  {
    name: "oldest_held_age_s",
    title: "Held",
    widthEm: 7.5,
    isNumber: true,
    rank: 3,
    cell: (queue) =>
      queue.type !== "stream" && age(queue.oldest_held_age_s, queue.messages_unacknowledged),
  },
  {
    name: "curve",
    title: "5 minutes",
    widthEm: 7.2,
    isSortable: false,
    rank: 4,
    cell: ({ curve }) => curve?.some(Boolean) && Spark({ values: curve }),
  },
  {
    name: "rate_in",
    title: "In",
    widthEm: 5,
    isNumber: true,
    rank: 2,
    cell: (queue) => rate(queue.rate_in),
  },
  {
    name: "rate_out",
    title: "Out",
    widthEm: 5,
    isNumber: true,
    rank: 2,
    cell: (queue) => rate(queue.rate_out),
  },
  {
    name: "consumers",
    title: "Consumers",
    widthEm: 7.8,
    isNumber: true,
    rank: 2,
    cell: (queue) => metric(queue, "consumers"),
  },
  {
    name: "message_bytes",
    title: "Size",
    widthEm: 6,
    isNumber: true,
    rank: 4,
    cell: (queue) => metric(queue, "message_bytes", bytes),
  },
  {
    name: "leader",
    title: "Leader",
    widthEm: 8,
    rank: 3,
    cell: ({ leader }) => (leader ? NodeName({ name: leader }) : "–"),
  },
];

/** @param {{ name: Api.Attention, number?: number }} props */
function Chip({ name, number }) {
  const [tone, title] = ATTENTION[name];
  const isChosen = route.value.parameters.attention === name;
  if (!number && !isChosen) return null;
  const choose = () => adjust({ attention: isChosen ? "" : name, from: "" });
  return html`<button type="button" class=${`chip ${tone}`} aria-pressed=${isChosen} onClick=${choose}>
    ${title} <b>${count(number)}</b>
  </button>`;
}

/** @param {{ from: number, shown: number, matched: number }} props */
function Pager({ from, shown, matched }) {
  if (matched <= SCREEN && from === 0) return null;
  /** @param {number} next */
  const turn = (next) => () => adjust({ from: next || "" });
  return html`<nav class="pager" aria-label="Pages of the list">
    <button type="button" disabled=${from === 0} onClick=${turn(Math.max(0, from - SCREEN))}>Previous</button>
    <span>${count(from + 1)} to ${count(from + shown)} of ${count(matched)}</span>
    <button type="button" disabled=${from + shown >= matched} onClick=${turn(from + SCREEN)}>Next</button>
  </nav>`;
}

const LIVES = [
  ["durable", "durable: replicated, survives restarts"],
  ["transient", "transient: on one node, lost when it restarts"],
];

/**
 * Declares a queue.
 * @param {{ vhosts: string[] }} props
 */
function New({ vhosts }) {
  if (vhosts.length === 0) return html`<${Empty}>Your user may not declare queues here.<//>`;
  /** @param {{ type: string, settings: string }} values */
  const argumentsOf = ({ type, settings }) => {
    const given = Object.entries(settingsFrom(settings)).map(([name, value]) => [
      name.startsWith("x-") ? name : `x-${name}`,
      value,
    ]);
    return { "x-queue-type": type, ...Object.fromEntries(given) };
  };
  return html`<${Form}
    title="New queue"
    button="Declare the queue"
    done="The queue was declared."
    start=${{ type: "quorum", lives: "durable" }}
    fields=${[
      { name: "name", label: "Name", isRequired: true },
      vhostField(vhosts),
      {
        name: "type",
        label: "Type",
        options: [
          ["quorum", "quorum"],
          ["classic", "classic"],
          ["stream", "stream"],
        ],
      },
      { name: "lives", label: "Durability", options: LIVES },
      {
        name: "settings",
        label: "Settings, one per line",
        type: "lines",
        isWide: true,
        hint: "max-length: 100000\ndead-letter-exchange: dead",
      },
    ]}
    request=${(values) => apiCall("PUT", path(["queues", values.vhost, values.name]), { durable: values.lives === "durable", arguments: argumentsOf(values) })}
    ctl=${(values) => asUser(values.vhost, "declare_queue", [values.name], { transient: values.lives !== "durable", arguments: argumentsOf(values) })}
  />`;
}

function Queues() {
  const {
    search = "",
    attention = "",
    sort = "name",
    reverse = "",
    vhost = "",
    from = "",
  } = route.value.parameters;
  const state = usePoll(
    path(["warren", "queues"], {
      search,
      attention,
      sort,
      reverse,
      vhost,
      from,
      count: SCREEN,
      curves: true,
    }),
  );
  const vhosts = shownVhosts.value.filter((name) => canDeclare(name));
  /** @param {FieldEvent} event */
  const type = (event) => adjust({ search: event.target.value, from: "" });
  const { data, error } = state.value;
  // Memoized, so that a keystroke does not render the old rows again while the new ones are being fetched.
  const table = useMemo(
    () =>
      data &&
      html`<${Table}
    caption="Queues"
    columns=${COLUMNS}
    rows=${data.items}
    query=${state.value.where}
    keyOf=${(queue) => `${queue.vhost}\n${queue.name}`}
    sort=${sort}
    isReversed=${reverse === "true"}
    onSort=${(name, isReversed) => adjust({ sort: name, reverse: isReversed ? "true" : "", from: "" })}
    empty=${search || attention ? "No queue matches." : "There are no queues yet."}
  />`,
    [data],
  );
  const number = data && many(data.matched, "queue");
  const isNew = Boolean(route.value.parameters.new);
  const aside = html`${number && html`<span class="muted" role="status">${number}</span>`}
    ${
      vhosts.length > 0 &&
      html`<button type="button" aria-expanded=${isNew} onClick=${() => adjust({ new: isNew ? "" : true })}>New queue</button>`
    }`;
  return html`<${Page} title="Queues" aside=${aside}>
    ${isNew && html`<${New} vhosts=${vhosts} />`}
    <form class="filters" role="search" onSubmit=${(event) => event.preventDefault()}>
      <input type="search" value=${search} onInput=${type} placeholder="Part of the name" aria-label="Search queues by name" />
      <div class="chips" role="group" aria-label="Queues that need attention">
        ${REASONS.map((name) => html`<${Chip} key=${name} name=${name} number=${data?.attention[name]} />`)}
      </div>
    </form>
    ${
      !data
        ? html`<${Awaiting} state=${state} />`
        : html`<${Failure} error=${error} />
          ${table}
          <${Pager} from=${data.from} shown=${data.items.length} matched=${data.matched} />`
    }
  <//>`;
}

/** @param {{ names: string[] }} props */
export default function Pages({ names }) {
  const [vhost, name, part] = names;
  if (name === undefined) return html`<${Queues} />`;
  return html`<${part === "messages" ? Messages : Queue} vhost=${vhost} name=${name} />`;
}
