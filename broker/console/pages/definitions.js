// Everything that was declared, as a file; and the cluster's features.
import { html, useSignal } from "../lib.js";
import { get, path, send, usePoll } from "../api.js";
import { Table } from "../table.js";
import { Awaiting, Badge, Card, Failure, Same, tell } from "../ui.js";

const FLAGS = [
  { name: "name", title: "Feature", value: ({ name }) => name, cell: ({ name, desc }) => html`<span class="name">${name}</span><small class="muted">${desc}</small>` },
  { name: "state", title: "State", value: ({ state }) => state, cell: ({ state }) => html`<${Badge} tone=${state === "enabled" ? "good" : "warn"}>${state}<//>` },
];

function Download({ vhosts }) {
  const vhost = useSignal("");
  const error = useSignal(null);
  const where = path(["definitions", ...(vhost.value ? [vhost.value] : [])]);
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
  return html`<${Card} title="Save definitions">
    <p>Users, virtual hosts, permissions, policies, queues, exchanges and bindings; no messages.</p>
    <label>Of<select value=${vhost.value} onChange=${(event) => (vhost.value = event.target.value)}>
      <option value="">the whole cluster</option>
      ${vhosts.map(({ name }) => html`<option key=${name} value=${name}>${name}</option>`)}
    </select></label>
    <${Failure} error=${error.value} />
    <${Same} request=${["GET", where]} ctl=${vhost.value ? undefined : ["export_definitions", "definitions.json"]} />
    <div class="actions"><button type="button" class="main" onClick=${save}>Save as a file</button></div>
  <//>`;
}

function Upload() {
  const file = useSignal(null);
  const error = useSignal(null);
  const submit = async (event) => {
    event.preventDefault();
    try {
      await send("POST", "definitions", await file.value.text());
      tell("The definitions were imported.");
      error.value = null;
    } catch (failure) {
      error.value = failure;
    }
  };
  return html`<${Card} title="Import definitions">
    <p>What the file names is created or changed; everything else stays as it is. A file of RabbitMQ will do.</p>
    <form onSubmit=${submit} class="form">
      <label class="wide">File<input type="file" accept=".json,application/json" required onChange=${(event) => (file.value = event.target.files[0])} /></label>
      <${Failure} error=${error.value} />
      <footer><${Same} ctl=${["import_definitions", file.value?.name ?? "definitions.json"]} /><button class="main">Import</button></footer>
    </form>
  <//>`;
}

export function Definitions() {
  const vhosts = usePoll("vhosts?columns=name", 60_000);
  const flags = usePoll("feature-flags", 60_000);
  return html`<div class="columns">
      <${Download} vhosts=${vhosts.value.data ?? []} />
      <${Upload} />
    </div>
    <${Card} title="Features that all nodes agree on">
      ${flags.value.data ? html`<${Table} caption="Features" columns=${FLAGS} rows=${flags.value.data} keyOf=${({ name }) => name} />` : html`<${Awaiting} state=${flags} />`}
    <//>`;
}
