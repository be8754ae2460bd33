// Rolling restart: restarts the nodes one at a time while the cluster keeps serving clients.
import { html, useEffect, useSignal } from "../lib.js";
import { path, usePoll } from "../api.js";
import { duration } from "../format.js";
import { Awaiting, Badge, Card, Empty, Link, Page } from "../ui.js";
import { ask, Copied } from "../actions.js";
import { drain, Loss, revive } from "./nodes.js";

const KEY = "warren.restart";

/** When the rolling restart began. It is stored, because the user may leave the page and come back. */
const began = () => Number(sessionStorage.getItem(KEY)) || 0;

/**
 * A node's step in the rolling restart, derived from its observed state so that the page cannot get out of sync.
 * @param {Api.NodeRow} node
 * @param {number} start
 */
function stepOf(node, start) {
  const isNew = node.running && Date.now() - node.uptime > start;
  if (!node.running) return "away";
  if (isNew) return node.being_drained ? "revive" : "done";
  return node.being_drained ? "restart" : "drain";
}

/** @param {{ node: Api.NodeRow, step: ReturnType<typeof stepOf>, nodes: Api.NodeRow[] }} props */
function Step({ node, step, nodes }) {
  const state = usePoll(
    step === "drain" ? path(["warren", "nodes", node.name, "loss"]) : null,
    3000,
  );
  const loss = state.value.data;
  const others = nodes.filter((other) => other !== node);
  const missing = others.filter((other) => !other.running || other.being_drained);
  if (step === "drain") {
    const isSafe = loss?.stopping === 0 && loss.stopping_hidden === 0 && missing.length === 0;
    return html`<p>${
      !loss
        ? "Checking whether all queues keep their quorum …"
        : isSafe
          ? html`<${Badge} tone="good">Safe<//> Every replicated queue stays available without ${node.name}.`
          : html`<${Badge} tone="bad">Wait<//> ${missing.length > 0 ? `${missing.map(({ name }) => name).join(", ")} must be back in service first.` : "Replicas on other nodes are still catching up."}`
    }</p>
      ${loss && html`<${Loss} loss=${loss} />`}
      <div class="actions"><button type="button" class="main" disabled=${!isSafe} onClick=${() => ask(drain(node.name))}>Drain ${node.name} …</button></div>`;
  }
  if (step === "restart") {
    return html`<p>${node.name} is drained${node.sockets_used > 0 && ", and waits for its last clients to go"}. Restart its process now, with the new version if you have one. On its machine, for example:</p>
      <${Copied} label="Command that restarts the process" text="systemctl restart warren" />`;
  }
  if (step === "away") return html`<p>Waiting for ${node.name} to come back …</p>`;
  return html`<p>${node.name} is back, up for ${duration(node.uptime)}. Revive it to continue.</p>
    <div class="actions"><button type="button" class="main" onClick=${() => ask(revive(node.name))}>Revive ${node.name} …</button></div>`;
}

/** @param {{ nodes?: Api.NodeRow[] }} props */
export function Restart({ nodes }) {
  const start = useSignal(began());
  useEffect(() => {
    if (start.value) sessionStorage.setItem(KEY, String(start.value));
    else sessionStorage.removeItem(KEY);
  }, [start.value]);
  const above = html`<${Link} at=${["nodes"]}>Nodes<//>`;
  if (!nodes)
    return html`<${Page} title="Rolling restart" above=${above}><${Awaiting} state=${{ value: {} }} /><//>`;
  if (!start.value) {
    return html`<${Page} title="Rolling restart" above=${above}>
      <${Card} title="Restart all nodes without downtime">
        <p>For each of the ${nodes.length} nodes: its leaders and clients move away, you restart its process, and it returns to service. This page tells you when it is safe to continue.</p>
        <div class="actions"><button type="button" class="main" onClick=${() => (start.value = Date.now())}>Start</button></div>
      <//>
    <//>`;
  }
  /** @type {[Api.NodeRow, ReturnType<typeof stepOf>][]} */
  const steps = nodes.map((node) => [node, stepOf(node, start.value)]);
  const current =
    steps.find(([, step]) => step !== "done" && step !== "drain") ??
    steps.find(([, step]) => step !== "done");
  return html`<${Page} title="Rolling restart" above=${above} aside=${html`<button type="button" onClick=${() => (start.value = 0)}>${current ? "Cancel" : "Close"}</button>`}>
    ${!current && html`<${Empty}>All nodes have been restarted and are back in service.<//>`}
    ${steps.map(
      ([node, step]) => html`<${Card} key=${node.name} title=${node.name}
        aside=${html`${node.running && html`<span class="muted">Warren ${node.warren_version}</span> `}<${Badge} tone=${step === "done" ? "good" : ""}>${step === "done" ? "restarted" : node === current[0] ? "now" : "later"}<//>`}>
        ${current && node === current[0] && html`<${Step} node=${node} step=${step} nodes=${nodes} />`}
      <//>`,
    )}
  <//>`;
}
