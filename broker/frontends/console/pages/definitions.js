// Export and import of definitions, and the list of the cluster's features.
import { html, useSignal } from "../lib.js";
import { apiCall, get, path, send, usePoll } from "../api.js";
import { chosenVhost } from "../route.js";
import { Table } from "../table.js";
import { Awaiting, Badge, Card, Failure, tell } from "../ui.js";
import { ask, Same } from "../actions.js";

/** @param {string} name */
const enable = (name) =>
  ask({
    title: `Enable ${name}?`,
    text: "A feature flag cannot be disabled again.",
    button: "Enable",
    request: apiCall("PUT", path(["feature-flags", name, "enable"]), {}),
    ctl: ["enable_feature_flag", name],
    done: `${name} was enabled.`,
  });

/** @type {Column<Api.FeatureFlag>[]} */
const FLAGS = [
  {
    name: "name",
    title: "Feature",
    value: ({ name }) => name,
    cell: ({ name, desc }) =>
      html`<span class="name">${name}</span><small class="muted">${desc}</small>`,
  },
  {
    name: "state",
    title: "State",
    value: ({ state }) => state,
    cell: ({ state }) => html`<${Badge} tone=${state === "enabled" ? "good" : "warn"}>${state}<//>`,
  },
  {
    name: "enable",
    title: html`<span class="hidden">Enable</span>`,
    cell: ({ name, state }) =>
      state === "disabled" &&
      html`<button type="button" class="quiet" onClick=${() => enable(name)}>Enable</button>`,
  },
];

function Download() {
  const vhost = chosenVhost.value;
  /** @type {Signal<Error>} */
  const error = useSignal(null);
  const where = path(vhost ? ["definitions", vhost] : ["definitions"]);
  const save = async () => {
    try {
      const definitions = JSON.stringify(await get(where), null, 2);
      const link = document.createElement("a");
      link.href = URL.createObjectURL(new Blob([definitions], { type: "application/json" }));
      link.download = `definitions-${new Date().toISOString().slice(0, 10)}.json`;
      link.click();
      URL.revokeObjectURL(link.href);
      error.value = null;
    } catch (failure) {
      error.value = failure;
    }
  };
  return html`<${Card} title="Export definitions">
    <p class="name">${vhost ? html`<b>Only virtual host ${vhost}:</b> its` : "The whole cluster: users, virtual hosts, permissions,"} policies, queues, exchanges and bindings; no messages.</p>
    <${Failure} error=${error.value} />
    <${Same} request=${apiCall("GET", where)} ctl=${[...(vhost ? ["-p", vhost] : []), "export_definitions", "definitions.json", ...(vhost ? ["--only-vhost"] : [])]} />
    <div class="actions"><button type="button" class="main" onClick=${save}>Save as a file</button></div>
  <//>`;
}

function Upload() {
  /** @type {Signal<File>} */
  const file = useSignal(null);
  /** @type {Signal<Error>} */
  const error = useSignal(null);
  /** @param {Event} event */
  const submit = async (event) => {
    event.preventDefault();
    try {
      await send(apiCall("POST", path(["definitions"]), await file.value.text()));
      tell("The definitions were imported.");
      error.value = null;
    } catch (failure) {
      error.value = failure;
    }
  };
  return html`<${Card} title="Import definitions">
    <p>Objects in the file are created or updated in the virtual hosts that the file names; nothing is deleted. RabbitMQ's files work too.</p>
    <form onSubmit=${submit} class="form">
      <label class="wide">File<input type="file" accept=".json,application/json" required onChange=${(event) => (file.value = event.target.files[0])} /></label>
      <${Failure} error=${error.value} />
      <footer><${Same} request=${apiCall("POST", path(["definitions"]), `@${file.value?.name ?? "definitions.json"}`)} ctl=${["import_definitions", file.value?.name ?? "definitions.json"]} /><button class="main">Import</button></footer>
    </form>
  <//>`;
}

export function Definitions() {
  return html`<div class="columns">
    <${Download} />
    <${Upload} />
  </div>`;
}

export function Features() {
  const flags = usePoll(path(["feature-flags"]), 60_000);
  if (!flags.value.data) return html`<${Awaiting} state=${flags} />`;
  return html`<${Table} caption="Feature flags" columns=${FLAGS} rows=${flags.value.data} keyOf=${({ name }) => name} />`;
}
