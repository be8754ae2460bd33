// The audit trail: who has changed what.
import { html } from "../lib.js";
import { path, usePoll } from "../api.js";
import { count, date } from "../format.js";
import { adjust, chosenVhost, route } from "../route.js";
import { isAdministrator } from "../sign_in.js";
import { Table } from "../table.js";
import { Awaiting, Badge, Failure, Page } from "../ui.js";

/** The page shows so many of the latest changes that pass its filters. */
const SHOWN_MAX = 200;

const TONES = { begun: "", done: "good", refused: "bad", failed: "warn", unknown: "warn" };

/** The filters by their parameter in the page's address. `user` is taken by the sign-in form. */
const FILTERS = { object: "Queue or other object", by: "User", operation: "Operation" };

/** @param {Api.AuditRow} audit */
function who({ user, front }) {
  if (front !== "cli") return user;
  return user ? `Command line as ${user}` : "Command line";
}

/** @param {Api.AuditRow} audit */
const from = ({ front, address, connection_name: name }) =>
  [front, address, name].filter(Boolean).join(" · ");

/** @param {Api.AuditRow} audit */
const details = (audit) =>
  Object.entries(audit.details)
    .map(([name, value]) => `${name}: ${value}`)
    .join(", ");

/** @type {Column<Api.EventRow>[]} */
const COLUMNS = [
  { name: "at", title: "When", cell: ({ at }) => date(at) },
  { name: "user", title: "Who", cell: ({ audit }) => who(audit) },
  { name: "operation", title: "Operation", cell: ({ audit }) => audit.operation },
  { name: "vhost", title: "Virtual host", rank: 3, cell: ({ audit }) => audit.vhost },
  {
    name: "details",
    title: "Details",
    cell: ({ audit }) => html`<div class="details">${details(audit)}</div>`,
  },
  {
    name: "outcome",
    title: "Outcome",
    cell: ({ audit }) =>
      html`<${Badge} tone=${TONES[audit.outcome]} title=${audit.reason}>${audit.outcome}<//>`,
  },
  {
    name: "removed",
    title: "Messages removed",
    isNumber: true,
    rank: 2,
    cell: ({ audit }) => count(audit.messages_removed),
  },
  { name: "from", title: "From", rank: 3, cell: ({ audit }) => from(audit) },
];

/**
 * The events with the latest first, each with a key. Two equal changes may happen in one millisecond.
 * @param {Api.EventRow[]} events
 */
function rowsOf(events) {
  /** @type {Map<string, number>} */
  const seen = new Map();
  const rows = events.map((event) => {
    const identity = `${event.at} ${event.text}`;
    seen.set(identity, (seen.get(identity) ?? 0) + 1);
    return { ...event, key: `${identity} ${seen.get(identity)}` };
  });
  return rows.toReversed();
}

export default function Audit() {
  const { parameters } = route.value;
  const state = usePoll(
    path(["warren", "events"], {
      source: "audit",
      count: SHOWN_MAX,
      in_vhost: chosenVhost.value,
      object: parameters.object,
      user: parameters.by,
      operation: parameters.operation,
    }),
  );
  const { data, error } = state.value;
  const note = data?.length === SHOWN_MAX && `The latest ${SHOWN_MAX} changes`;
  return html`<${Page} title="Audit trail" aside=${note && html`<span class="muted">${note}</span>`}>
    <form class="filters" role="search" onSubmit=${(event) => event.preventDefault()}>
      ${Object.entries(FILTERS).map(
        ([name, label]) =>
          html`<input key=${name} type="search" value=${parameters[name] ?? ""} placeholder=${`${label} (whole name)`} aria-label=${label}
            onInput=${(event) => adjust({ [name]: event.target.value })} />`,
      )}
    </form>
    ${!isAdministrator.value && html`<p class="muted">You see the changes in your virtual hosts. Only administrators see changes of access and refused attempts.</p>`}
    <${Failure} error=${error} />
    ${
      data
        ? html`<${Table} caption="Changes" columns=${COLUMNS} rows=${rowsOf(data)} keyOf=${(row) => row.key} query=${state.value.where} empty="No such change is recorded." />`
        : !error && html`<${Awaiting} state=${state} />`
    }
  <//>`;
}
