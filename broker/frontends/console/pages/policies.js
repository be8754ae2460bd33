// Policies: settings for all queues and exchanges whose names match a pattern.
import { html, useEffect, useSignal } from "../lib.js";
import { apiCall, get, path, usePoll } from "../api.js";
import { many } from "../format.js";
import { isAdministrator } from "../sign_in.js";
import { Table } from "../table.js";
import { Awaiting, Badge, FindingList, Link } from "../ui.js";
import { isShown, vhosts } from "../vhosts.js";
import { ask } from "../actions.js";
import { Form, settingsFrom, vhostField } from "./forms.js";

/** @type {Column<Api.PolicyRow & { isOperators?: boolean }>[]} */
const POLICIES = [
  {
    name: "name",
    title: "Policy",
    value: ({ name }) => name,
    cell: ({ name, isOperators }) =>
      html`<span class="name">${name}</span>${isOperators && html` <${Badge}>operator<//>`}`,
  },
  {
    name: "vhost",
    title: "Virtual host",
    rank: 2,
    value: ({ vhost }) => vhost,
    cell: ({ vhost }) => vhost,
  },
  { name: "pattern", title: "Pattern", cell: ({ pattern }) => html`<code>${pattern}</code>` },
  {
    name: "applies",
    title: "Applies to",
    rank: 3,
    cell: (policy) => policy["apply-to"].replaceAll("_", " "),
  },
  {
    name: "priority",
    title: "Priority",
    rank: 2,
    isNumber: true,
    value: ({ priority }) => priority,
    cell: ({ priority }) => priority,
  },
  {
    name: "definition",
    title: "Definition",
    cell: ({ definition }) =>
      html`<code>${Object.entries(definition)
        .map(
          ([key, value]) => `${key} ${typeof value === "object" ? JSON.stringify(value) : value}`,
        )
        .join(", ")}</code>`,
  },
  {
    name: "delete",
    title: html`<span class="hidden">Delete</span>`,
    cell: ({ vhost, name, isOperators }) => {
      const remove = () =>
        ask({
          title: `Delete the policy ${name}?`,
          text: "Queues and exchanges that it applied to lose its settings at once, or get those of the next matching policy.",
          button: "Delete the policy",
          isDangerous: true,
          request: apiCall(
            "DELETE",
            path([isOperators ? "operator-policies" : "policies", vhost, name]),
          ),
          ctl: ["-p", vhost, isOperators ? "clear_operator_policy" : "clear_policy", name],
          done: `${name} was deleted.`,
        });
      return (
        (!isOperators || isAdministrator.value) &&
        html`<button type="button" class="quiet" onClick=${remove}>Delete</button>`
      );
    },
  },
];

/**
 * Previews the queues and exchanges that a policy would apply to, before it is saved.
 * @param {{ vhost: string, pattern: string, kind: "queue" | "exchange" }} props
 */
function Matches({ vhost, pattern, kind }) {
  /** @type {Signal<{ filtered_count?: number, items?: { name: string }[], error?: Error }>} */
  const found = useSignal(null);
  useEffect(() => {
    if (!pattern) {
      found.value = null;
      return undefined;
    }
    const controller = new AbortController();
    const timer = setTimeout(async () => {
      const query = /** @type {const} */ ({
        page: 1,
        page_size: 6,
        use_regex: true,
        name: pattern,
        columns: "name",
      });
      try {
        found.value =
          kind === "queue"
            ? await get(
                path(["queues", vhost], { ...query, disable_stats: true }),
                controller.signal,
              )
            : await get(path(["exchanges", vhost], query), controller.signal);
      } catch (error) {
        if (!controller.signal.aborted) found.value = { error };
      }
    }, 200);
    return () => {
      controller.abort();
      clearTimeout(timer);
    };
  }, [vhost, pattern, kind]);
  const state = found.value;
  if (!state) return html`<p class="goes"> </p>`;
  if (state.error) return html`<p class="goes" role="status">${state.error.message}</p>`;
  const { filtered_count: all, items } = state;
  return html`<p class="goes" role="status">
    The pattern matches ${many(all, kind)}${all > 0 && ": "}${items.map(({ name }, at) => html`${at > 0 && ", "}<${Link} at=${[`${kind}s`, vhost, name]}>${name}<//>`)}${all > items.length && " …"}
  </p>`;
}

export function Policies() {
  const own = usePoll(path(["policies"]));
  const operators = usePoll(path(["operator-policies"]));
  if (!own.value.data || !operators.value.data || !vhosts.value)
    return html`<${Awaiting} state=${own} />`;
  /** @type {(Api.PolicyRow & { isOperators?: boolean })[]} */
  const rows = [
    ...own.value.data,
    ...operators.value.data.map((policy) => ({ ...policy, isOperators: true })),
  ].filter(isShown);
  /** @param {{ kind: string }} values */
  const of = ({ kind }) => (kind === "operator" ? "operator-policies" : "policies");
  return html`<${Table} caption="Policies" columns=${POLICIES} rows=${rows} keyOf=${({ vhost, name, isOperators }) => `${vhost}\n${name}\n${isOperators}`} empty="There are no policies." />
    <${Form}
      title="Set a policy"
      button="Set the policy"
      done="The policy was set."
      result=${(findings) => html`<${FindingList} findings=${findings} />`}
      start=${{ applies: "queues", priority: "0", kind: "user" }}
      fields=${[
        { name: "name", label: "Name", isRequired: true },
        vhostField(),
        {
          name: "pattern",
          label: "Name pattern (regular expression)",
          isRequired: true,
          hint: "^orders\\.",
        },
        {
          name: "applies",
          label: "Applies to",
          options: [
            ["queues", "queues"],
            ["exchanges", "exchanges"],
            ["all", "both"],
            ["classic_queues", "classic queues"],
            ["quorum_queues", "quorum queues"],
            ["streams", "streams"],
          ],
        },
        { name: "priority", label: "Priority", type: "number" },
        ...(isAdministrator.value
          ? [
              {
                name: "kind",
                label: "Set by",
                options: [
                  ["user", "users"],
                  ["operator", "the operator: users cannot exceed it"],
                ],
              },
            ]
          : []),
        {
          name: "definition",
          label: "Settings, one per line",
          type: "lines",
          isWide: true,
          isRequired: true,
          hint: "max-length: 100000\noverflow: reject-publish\ndead-letter-exchange: dead",
        },
      ]}
      request=${({ name, vhost, pattern, applies, priority, kind, definition }) =>
        apiCall("PUT", path([of({ kind }), vhost, name], { explain: true }), {
          pattern,
          "apply-to": applies,
          priority: Number(priority),
          definition: settingsFrom(definition),
        })}
      ctl=${({ name, vhost, pattern, applies, priority, kind, definition }) => [
        "-p",
        vhost,
        kind === "operator" ? "set_operator_policy" : "set_policy",
        "--priority",
        priority || "0",
        "--apply-to",
        applies,
        name,
        pattern,
        JSON.stringify(settingsFrom(definition)),
      ]}
    >
      ${({ vhost, pattern, applies }) => html`<${Matches} kind=${applies === "exchanges" ? "exchange" : "queue"} vhost=${vhost} pattern=${pattern} />`}
    <//>`;
}
