// Users, virtual hosts and permissions.
import { html } from "../lib.js";
import { apiCall, path, usePoll } from "../api.js";
import { count, short } from "../format.js";
import { chosenVhost, go, to } from "../route.js";
import { Table } from "../table.js";
import { Awaiting, Badge, Card, Link, Page } from "../ui.js";
import { chooseVhost, vhosts } from "../vhosts.js";
import { ask, Copied } from "../actions.js";
import { Form, vhostField } from "./forms.js";

const TAGS = [
  ["", "no access to this console"],
  ["management", "management: own virtual hosts"],
  ["policymaker", "policymaker: also their policies"],
  ["monitoring", "monitoring: also nodes and all connections"],
  ["administrator", "administrator: may do everything"],
];

/**
 * @param {string} user
 * @param {...string} tags
 */
const setTags = (user, ...tags) => ["set_user_tags", user, ...tags.filter(Boolean)];

/**
 * The highest console role among a user's tags.
 * @param {Api.UserRow} user
 */
const roleOf = ({ tags }) => TAGS.findLast(([tag]) => tags.includes(tag))?.[0] ?? "";

/**
 * The user's tags, with the console role replaced by `role`. Other tags, such as impersonator, stay.
 * @param {Api.UserRow} user
 * @param {string} role
 */
const withRole = (user, role) =>
  role === roleOf(user)
    ? user.tags
    : [role, ...user.tags.filter((tag) => !TAGS.some(([known]) => known === tag))].filter(Boolean);

/** @type {Column<Api.UserRow & { vhosts: string[] }>[]} */
const USERS = [
  {
    name: "name",
    title: "User",
    value: ({ name }) => name,
    cell: ({ name }) => html`<${Link} class="name" at=${["admin", "users", name]}>${name}<//>`,
  },
  {
    name: "tags",
    title: "Tags",
    value: ({ tags }) => tags.join(),
    cell: ({ tags }) => tags.map((tag) => html`<${Badge} key=${tag}>${tag}<//> `),
  },
  {
    name: "vhosts",
    title: "Virtual hosts",
    rank: 2,
    cell: ({ vhosts }) =>
      vhosts.length > 0 ? vhosts.join(", ") : html`<${Badge} tone="warn">none<//>`,
  },
  {
    name: "password",
    title: "Password",
    rank: 2,
    cell: ({ password_hash: hash }) => (hash ? "set" : html`<${Badge}>none<//>`),
  },
];

export function Users() {
  const users = usePoll(path(["users"]));
  const permissions = usePoll(path(["permissions"]));
  if (!users.value.data || !permissions.value.data) return html`<${Awaiting} state=${users} />`;
  const rows = users.value.data.map((user) => ({
    ...user,
    vhosts: permissions.value.data
      .filter((permission) => permission.user === user.name)
      .map(({ vhost }) => vhost),
  }));
  return html`<${Table} caption="Users" columns=${USERS} rows=${rows} keyOf=${({ name }) => name} />
    <${Form}
      title="Add a user"
      button="Add the user"
      done="The user was added. Give them permissions in a virtual host next."
      fields=${[
        { name: "name", label: "Name", isRequired: true },
        { name: "password", label: "Password", type: "password", isRequired: true },
        { name: "tags", label: "Console role", options: TAGS },
      ]}
      request=${({ name, password, tags }) => {
        if (rows.some((user) => user.name === name))
          throw new Error(`The user ${name} exists already.`);
        return apiCall("PUT", path(["users", name]), { password, tags: tags ? [tags] : [] });
      }}
      ctl=${({ name, tags }) => [["add_user", name], setTags(name, tags)]}
    />`;
}

/**
 * @param {string} user
 * @returns {Column<Api.PermissionRow>[]}
 */
const permissions = (user) => [
  {
    name: "vhost",
    title: "Virtual host",
    value: ({ vhost }) => vhost,
    cell: ({ vhost }) => html`<span class="name">${vhost}</span>`,
  },
  {
    name: "configure",
    title: "Configure",
    cell: ({ configure }) => html`<code>${configure || "nothing"}</code>`,
  },
  { name: "write", title: "Write", cell: ({ write }) => html`<code>${write || "nothing"}</code>` },
  { name: "read", title: "Read", cell: ({ read }) => html`<code>${read || "nothing"}</code>` },
  {
    name: "clear",
    title: html`<span class="hidden">Clear</span>`,
    cell: ({ vhost }) => {
      const clear = () =>
        ask({
          title: `Take all permissions in ${vhost} from ${user}?`,
          button: "Clear",
          isDangerous: true,
          request: apiCall("DELETE", path(["permissions", vhost, user])),
          ctl: ["-p", vhost, "clear_permissions", user],
          done: "The permissions were cleared.",
        });
      return html`<button type="button" class="quiet" onClick=${clear}>Clear</button>`;
    },
  },
];

/** @param {Api.TopicPermissionRow} row */
const clearTopicPermissions = ({ user, vhost, exchange }) =>
  ask({
    title: `Clear the topic permissions of ${user} on ${exchange}?`,
    text: `The user may then use any routing key on this exchange in ${vhost}.`,
    button: "Clear",
    isDangerous: true,
    request: apiCall("DELETE", path(["topic-permissions", vhost, user, exchange || "amq.default"])),
    ctl: ["-p", vhost, "clear_topic_permissions", user, exchange],
    done: "The topic permissions were cleared.",
  });

/** @type {Column<Api.TopicPermissionRow>[]} */
const TOPIC_PERMISSIONS = [
  {
    name: "vhost",
    title: "Virtual host",
    value: ({ vhost }) => vhost,
    cell: ({ vhost }) => html`<span class="name">${vhost}</span>`,
  },
  {
    name: "exchange",
    title: "Exchange",
    value: ({ exchange }) => exchange,
    cell: ({ exchange }) => html`<span class="name">${exchange || "(default)"}</span>`,
  },
  { name: "write", title: "Write", cell: ({ write }) => html`<code>${write || "nothing"}</code>` },
  { name: "read", title: "Read", cell: ({ read }) => html`<code>${read || "nothing"}</code>` },
  {
    name: "clear",
    title: html`<span class="hidden">Clear</span>`,
    cell: (row) =>
      html`<button type="button" class="quiet" onClick=${() => clearTopicPermissions(row)}>Clear</button>`,
  },
];

/** @param {{ user: string }} props */
function TopicPermissions({ user }) {
  const state = usePoll(path(["users", user, "topic-permissions"]));
  return html`<${Card} title="Topic permissions">
    ${
      state.value.data
        ? html`<${Table} caption="Topic permissions" columns=${TOPIC_PERMISSIONS} rows=${state.value.data} keyOf=${({ vhost, exchange }) => path([vhost, exchange])} empty="None: routing keys are not restricted." />`
        : html`<${Awaiting} state=${state} />`
    }
  <//>`;
}

/** @param {{ user: string }} props */
const SetTopicPermissions = ({ user }) => html`<${Form}
  title="Set topic permissions"
  button="Set the topic permissions"
  done="The topic permissions were set."
  start=${{ exchange: "amq.topic", write: ".*", read: ".*" }}
  fields=${[
    vhostField(),
    { name: "exchange", label: "Topic exchange", isRequired: true },
    { name: "write", label: "Write (routing key pattern)" },
    { name: "read", label: "Read (routing key pattern)" },
  ]}
  request=${({ vhost, ...rights }) => apiCall("PUT", path(["topic-permissions", vhost, user]), rights)}
  ctl=${({ vhost, exchange, write, read }) => ["-p", vhost, "set_topic_permissions", user, exchange, write, read]}
/>`;

/**
 * @param {"user-limits"} of
 * @param {string} name
 * @param {string[][]} kind
 * @param {string[]} label
 * @returns {Parameters<typeof Form<"limit" | "value", unknown>>[0]}
 */
const limit = (of, name, kind, label) => ({
  title: "Set a limit",
  button: "Set the limit",
  done: "The limit was set.",
  fields: [
    { name: "limit", label: "Limit", options: kind },
    { name: "value", label: "Maximum (-1: no limit)", type: "number", isRequired: true },
  ],
  start: { limit: kind[0][0] },
  request: ({ limit: which, value }) =>
    apiCall("PUT", path([of, name, which]), { value: Number(value) }),
  ctl: ({ limit: which, value }) => [...label, JSON.stringify({ [which]: Number(value) })],
});

/** @param {{ name: string }} props */
export function User({ name }) {
  const state = usePoll(path(["users", name]));
  const granted = usePoll(path(["users", name, "permissions"]));
  const limits = usePoll(path(["user-limits", name]));
  const user = state.value.data;
  const above = html`<${Link} at=${["admin", "users"]}>Users<//>`;
  if (!user || !vhosts.value)
    return html`<${Page} title=${name} above=${above}><${Awaiting} state=${state} /><//>`;
  const remove = () =>
    ask({
      title: `Delete ${name}?`,
      text: "All connections of this user are closed.",
      button: "Delete the user",
      isDangerous: true,
      typed: name,
      request: apiCall("DELETE", path(["users", name])),
      ctl: ["delete_user", name],
      done: `${name} was deleted.`,
      afterwards: () => go(["admin", "users"]),
    });
  // A request with neither a password nor a hash would clear the password.
  const samePassword = {
    password_hash: user.password_hash,
    hashing_algorithm: user.hashing_algorithm,
  };
  const set = Object.entries(limits.value.data?.[0]?.value ?? {});
  return html`<${Page} title=${name} above=${above} aside=${html`<button type="button" class="danger" onClick=${remove}>Delete</button>`}>
    <${Card} title="Permissions">
      ${
        granted.value.data
          ? html`<${Table} caption="Permissions" columns=${permissions(name)} rows=${granted.value.data} keyOf=${({ vhost }) => vhost} empty="None: this user cannot connect to any virtual host." />`
          : html`<${Awaiting} state=${granted} />`
      }
    <//>
    <${TopicPermissions} user=${name} />
    ${
      user.tags.length > 0 &&
      html`<${Card} title="Sign-in link">
      <p class="muted">Fills in the user name; the password is still required. For a read-only guest, use the management tag and set permissions with all three patterns empty.</p>
      <${Copied} label="Link" text=${new URL(to([], { user: name, vhost: "" }), location.href).href} />
    <//>`
    }
    <div class="columns">
      <${Form}
        title="Set permissions"
        button="Set the permissions"
        done="The permissions were set."
        start=${{ configure: ".*", write: ".*", read: ".*" }}
        fields=${[
          { ...vhostField(), label: "In virtual host" },
          { name: "configure", label: "Configure (pattern)" },
          { name: "write", label: "Write (pattern)" },
          { name: "read", label: "Read (pattern)" },
        ]}
        request=${({ vhost, ...rights }) => apiCall("PUT", path(["permissions", vhost, name]), rights)}
        ctl=${({ vhost, configure, write, read }) => ["-p", vhost, "set_permissions", name, configure, write, read]}
      />
      <${SetTopicPermissions} user=${name} />
      <${Form}
        key=${`role ${roleOf(user)}`}
        title="Change password or role"
        button="Change"
        done="The user was updated."
        start=${{ tags: roleOf(user) }}
        fields=${[
          { name: "password", label: "New password", type: "password", hint: "unchanged" },
          { name: "tags", label: "Console role", options: TAGS },
        ]}
        request=${({ password, tags }) => apiCall("PUT", path(["users", name]), { ...(password ? { password } : samePassword), tags: withRole(user, tags) })}
        ctl=${({ password, tags }) => [...(password ? [["change_password", name]] : []), setTags(name, ...withRole(user, tags))]}
      />
      <${Form} ...${limit(
        "user-limits",
        name,
        [
          ["max-connections", "connections"],
          ["max-channels", "channels"],
        ],
        ["set_user_limits", name],
      )}>
        ${() => set.length > 0 && html`<p class="muted">Now: ${set.map(([key, value]) => `${key} ${count(value)}`).join(", ")}</p>`}
      <//>
    </div>
  <//>`;
}

/** @type {Column<Api.VhostRow & { limits: [string, number][] }>[]} */
const VHOSTS = [
  {
    name: "name",
    title: "Virtual host",
    value: ({ name }) => name,
    cell: ({ name }) =>
      html`<${Link} class="name" at=${["queues"]} with=${{ vhost: name }}>${name}<//>`,
  },
  { name: "description", title: "Description", rank: 2, cell: ({ description }) => description },
  {
    name: "type",
    title: "Default queue type",
    rank: 3,
    value: (row) => row.default_queue_type,
    cell: (row) => row.default_queue_type,
  },
  {
    name: "messages",
    title: "Messages",
    isNumber: true,
    value: ({ messages = 0 }) => messages,
    cell: ({ messages = 0 }) => short(messages),
  },
  {
    name: "connections",
    title: "Connections",
    rank: 2,
    isNumber: true,
    value: ({ connections }) => connections,
    cell: ({ connections }) => count(connections),
  },
  {
    name: "limits",
    title: "Limits",
    rank: 2,
    cell: ({ limits }) => limits.map(([key, value]) => `${key} ${count(value)}`).join(", "),
  },
  {
    name: "delete",
    title: html`<span class="hidden">Delete</span>`,
    cell: ({ name }) => {
      const remove = () =>
        ask({
          title: `Delete ${name}?`,
          text: "This deletes its queues, messages, exchanges, bindings, policies and permissions. Its clients are disconnected.",
          button: "Delete the virtual host",
          isDangerous: true,
          typed: name,
          request: apiCall("DELETE", path(["vhosts", name])),
          ctl: ["delete_vhost", name],
          done: `${name} was deleted.`,
          afterwards: () => name === chosenVhost.value && chooseVhost(""),
        });
      return html`<button type="button" class="quiet" onClick=${remove}>Delete</button>`;
    },
  },
];

export function Vhosts() {
  const state = usePoll(path(["vhosts"]));
  const limits = usePoll(path(["vhost-limits"]));
  if (!state.value.data || !vhosts.value) return html`<${Awaiting} state=${state} />`;
  /** @param {string} name */
  const of = (name) =>
    Object.entries((limits.value.data ?? []).find(({ vhost }) => vhost === name)?.value ?? {});
  const rows = state.value.data.map((vhost) => ({ ...vhost, limits: of(vhost.name) }));
  return html`<${Table} caption="Virtual hosts" columns=${VHOSTS} rows=${rows} keyOf=${({ name }) => name} />
    <div class="columns">
      <${Form}
        title="Add a virtual host"
        button="Add the virtual host"
        done="The virtual host was added. Give users permissions in it next."
        fields=${[
          { name: "name", label: "Name", isRequired: true },
          { name: "description", label: "Description" },
          {
            name: "type",
            label: "Default queue type",
            options: [
              ["", "node default"],
              ["classic", "classic"],
              ["quorum", "quorum"],
              ["stream", "stream"],
            ],
          },
        ]}
        request=${({ name, description, type }) => apiCall("PUT", path(["vhosts", name]), { description, ...(type && { default_queue_type: type }) })}
        ctl=${({ name, description, type }) => ["add_vhost", name, ...(description ? ["--description", description] : []), ...(type ? ["--default-queue-type", type] : [])]}
      />
      <${Form}
        title="Limit a virtual host"
        button="Set the limit"
        done="The limit was set."
        start=${{ limit: "max-connections" }}
        fields=${[
          vhostField(),
          {
            name: "limit",
            label: "Limit",
            options: [
              ["max-connections", "connections"],
              ["max-queues", "queues"],
            ],
          },
          { name: "value", label: "Maximum (-1: no limit)", type: "number", isRequired: true },
        ]}
        request=${({ vhost, limit: which, value }) => apiCall("PUT", path(["vhost-limits", vhost, which]), { value: Number(value) })}
        ctl=${({ vhost, limit: which, value }) => ["-p", vhost, "set_vhost_limits", JSON.stringify({ ...Object.fromEntries(of(vhost)), [which]: Number(value) })]}
      />
    </div>`;
}
