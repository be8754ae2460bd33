// Tests the forms and confirmation dialogs that the other cases do not cover.
import assert from "node:assert/strict";
import { until } from "../stage.js";

const card = (page, name) => page.getByRole("region", { name, exact: true });

/** Fills in the fields of a card's form by their labels, and submits it. */
async function submit(form, values) {
  for (const [label, value] of Object.entries(values)) {
    const field = form.getByLabel(new RegExp(`^${label}`));
    if (await field.evaluate(({ tagName }) => tagName === "SELECT"))
      await field.selectOption(value);
    else await field.fill(value);
  }
  await form.locator("button.main").click();
}

/** Presses a button and confirms its dialog, which closes once the node has made the change. */
async function confirm(scope, button, typed) {
  await scope.getByRole("button", { name: button }).click();
  const dialog = scope.page().getByRole("dialog");
  if (typed) await dialog.getByRole("textbox").fill(typed);
  await dialog.locator("footer button").last().click();
  await dialog.waitFor({ state: "hidden" });
}

export default {
  async "add, limit and delete a virtual host"(stage) {
    const name = "console-added";
    stage.undo(() => stage.api("DELETE", `vhosts/${name}`).catch(() => {}));
    const page = await stage.open({ at: "#/admin/vhosts" });
    await submit(card(page, "Add a virtual host"), {
      Name: name,
      Description: "For trials",
      "Default queue type": "quorum",
    });
    const row = page.locator("tr", { hasText: name });
    await row.filter({ hasText: "For trials" }).getByText("quorum").waitFor();
    await submit(card(page, "Limit a virtual host"), {
      "Virtual host": name,
      Limit: "max-queues",
      Maximum: "7",
    });
    await row.getByText("max-queues 7").waitFor();
    await confirm(row, "Delete", name);
    await assert.rejects(stage.api("GET", `vhosts/${name}`), /404/);
  },

  async "change, limit and delete a user"(stage) {
    const user = "console-changed";
    await stage.api("PUT", `users/${user}`, { password: "old", tags: "impersonator,management" });
    stage.undo(() => stage.api("DELETE", `users/${user}`).catch(() => {}));
    await stage.api("PUT", `permissions/%2F/${user}`, { configure: "", write: "", read: ".*" });
    const page = await stage.open({ at: "#/admin/users" });
    await submit(card(page, "Add a user"), { Name: user, Password: "other" });
    await page.getByText("exists already").waitFor();
    await page.getByRole("link", { name: user }).click();
    await page.waitForURL(({ hash }) => hash.endsWith(user));
    const tagsWith = async (password) =>
      (await stage.api("GET", "whoami", undefined, { user, password })).tags.sort();
    for (const [values, password] of [
      [{ "Console role": "monitoring" }, "old"],
      [{ "New password": "new" }, "new"],
    ]) {
      await submit(card(page, "Change password or role"), values);
      await page.getByText("The user was updated.").waitFor();
      assert.deepEqual(await tagsWith(password), ["impersonator", "monitoring"]);
      await page.reload();
    }
    await submit(card(page, "Set a limit"), { Limit: "max-channels", Maximum: "9" });
    await page.getByText("Now: max-channels 9").waitFor();
    await confirm(card(page, "Permissions"), "Clear");
    assert.deepEqual(await stage.api("GET", `users/${user}/permissions`), []);
    await confirm(page.locator(".page-head"), "Delete", user);
    await assert.rejects(stage.api("GET", `users/${user}`), /404/);
  },

  async "set, restart and delete a shovel and an upstream"(stage) {
    const vhost = await stage.vhost();
    const inVhost = encodeURIComponent(vhost);
    await stage.api("PUT", `queues/${inVhost}/from`, { durable: true });
    await stage.api("POST", `exchanges/${inVhost}/amq.default/publish`, {
      properties: {},
      routing_key: "from",
      payload: "one",
      payload_encoding: "string",
    });
    await stage.api("PUT", `policies/${inVhost}/federate`, {
      pattern: "^from$",
      definition: { "federation-upstream": "away" },
    });
    const page = await stage.open({ at: "#/admin/bridges" });
    const row = (title) => card(page, title).locator("tr", { hasText: vhost });
    await submit(card(page, "Set a shovel"), {
      Name: "mover",
      "Virtual host": vhost,
      "Source name": "from",
      "Destination name": "to",
      Further: "ack-mode: never",
    });
    await page.getByText("ack-mode should be one of").waitFor();
    await submit(card(page, "Set a shovel"), { Further: "dest-add-forward-headers: true" });
    await row("Shovels")
      .filter({ hasText: "running" })
      .getByRole("cell", { name: "1", exact: true })
      .waitFor();
    await submit(card(page, "Set an upstream"), {
      Name: "away",
      "Virtual host": vhost,
      URI: "amqp://guest:hunter2@127.0.0.1:1",
    });
    await row("Federation links")
      .getByText(/error.*refused/is)
      .waitFor();
    assert.doesNotMatch(await page.locator("main").innerText(), /hunter2/);
    await confirm(row("Federation links"), "Restart");
    await confirm(row("Shovels"), "Restart");
    await confirm(row("Shovels"), "Delete");
    await confirm(row("Upstreams"), "Delete");
    for (const kind of ["shovels", "federation-links"])
      assert.deepEqual(await stage.api("GET", `${kind}/${inVhost}`), []);
  },

  async "set and delete an operator policy"(stage) {
    const vhost = await stage.vhost();
    const policies = () => stage.api("GET", `operator-policies/${encodeURIComponent(vhost)}`);
    const page = await stage.open({ at: "#/admin/policies" });
    const form = card(page, "Set a policy");
    await submit(form, {
      Name$: "ceiling",
      "Virtual host": vhost,
      "Name pattern": ".*",
      "Set by": "operator",
      Settings: "max-length: many",
    });
    await form.getByRole("alert").waitFor();
    await submit(form, { Settings: "max-length: 3" });
    assert.deepEqual(await until(async () => (await policies())[0]?.definition, "the policy"), {
      "max-length": 3,
    });
    await confirm(page.locator("tr", { hasText: "ceiling" }), "Delete");
    assert.deepEqual(await policies(), []);
  },

  async "a policy says what it takes away, or that it has no effect"(stage) {
    const vhost = await stage.vhost();
    await (await stage.channel(vhost)).assertQueue("<b>jobs", { durable: true });
    await stage.api("PUT", `policies/${encodeURIComponent(vhost)}/retries`, {
      pattern: "jobs",
      definition: { "dead-letter-exchange": "dead" },
    });
    const page = await stage.open({ at: "#/admin/policies" });
    const form = card(page, "Set a policy");
    const notice = (text) => form.getByRole("status").getByText(text);
    const short = {
      Name$: "short",
      "Virtual host": vhost,
      "Name pattern": "jobs",
      Settings: "max-length: 3",
    };
    await submit(form, short);
    await notice("'short' has no effect").waitFor();
    await notice("'retries' ties with 'short'").waitFor();
    await submit(form, { ...short, Priority: "1" });
    await notice("'short' applies to 1 queue ('<b>jobs')").waitFor();
    await notice(/from the policy 'retries'.*: dead-letter-exchange/).waitFor();
    assert.equal(await notice("has no effect").count(), 0);
    await stage.accessible(page, "what a policy does");
  },

  async "declare, bind, unbind and delete an exchange"(stage) {
    const vhost = await stage.vhost();
    const of = encodeURIComponent(vhost);
    await (await stage.channel(vhost)).assertQueue("orders", { durable: true });
    const keys = async () =>
      (await stage.api("GET", `exchanges/${of}/shop/bindings/source`))
        .map((row) => row.routing_key)
        .sort();
    const page = await stage.open({ at: "#/exchanges?new=true" });
    await submit(card(page, "New exchange"), {
      Name: "shop",
      "Virtual host": vhost,
      Type: "direct",
    });
    await page.getByRole("link", { name: "shop" }).click();
    for (const key of ["a/b #", "second"]) {
      await page.getByLabel("Queue to bind").fill("orders");
      await page.getByLabel("Routing key of the binding").fill(key);
      await confirm(card(page, "Bindings"), "Bind …");
    }
    assert.deepEqual(await keys(), ["a/b #", "second"]);
    await confirm(page.locator("tr", { hasText: "a/b #" }), "Delete");
    await stage.visit(page, `#/queues/${of}/orders`);
    await confirm(page.locator("tr", { hasText: "second" }), "Delete");
    assert.deepEqual(await keys(), []);
    await stage.visit(page, `#/exchanges/${of}/shop`);
    await confirm(page.locator(".page-head"), "Delete", "shop");
    await assert.rejects(stage.api("GET", `exchanges/${of}/shop`), /404/);
  },

  async "shrink, grow, drain and revive a node"(stage) {
    const vhost = await stage.vhost();
    await (await stage.channel(vhost)).assertQueue("placed", {
      durable: true,
      arguments: { "x-queue-type": "quorum" },
    });
    const replicas = () =>
      stage.api("GET", `queues/quorum/${encodeURIComponent(vhost)}/placed/status`);
    const voters = (count) =>
      until(
        async () => (await replicas()).filter((row) => row.Membership === "voter").length === count,
        `${count} voters`,
      );
    const { name } = (await stage.api("GET", "nodes")).at(-1);
    const page = await stage.open({ at: "#/nodes" });
    const node = page.getByRole("region", { name });
    await voters(3);
    await confirm(node, "Remove all replicas", name);
    await voters(2);
    await confirm(node, "Add replicas");
    await voters(3);
    stage.undo(() => stage.api("DELETE", `warren/nodes/${name}/drain`));
    await confirm(node, "Drain");
    await confirm(node, "Revive");
    await node.getByText("running", { exact: true }).waitFor();
  },

  async "delete messages slowly, and stop"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("dead", { durable: true });
    await channel.assertQueue("orders", {
      durable: true,
      messageTtl: 0,
      deadLetterExchange: "",
      deadLetterRoutingKey: "dead",
    });
    for (let sent = 0; sent < 500; sent += 1) channel.sendToQueue("orders", Buffer.from("x"));
    await until(
      async () => (await channel.checkQueue("dead")).messageCount === 500,
      "the dead letters",
    );
    const page = await stage.open({ at: "#/dead-letters" });
    await page.getByRole("button", { name: "Discard …" }).click();
    await page.getByLabel("Messages per second").fill("4");
    await page.getByText("500 messages would be deleted permanently.").waitFor();
    await page.getByLabel("to confirm").fill("dead");
    await page.getByRole("button", { name: "Discard the messages" }).click();
    await page.getByRole("button", { name: "Stop", exact: true }).click();
    const isStopped = (row) => row.vhost === vhost && row.state === "stopped";
    const { moved } = await until(
      async () => (await stage.api("GET", "warren/replays")).find(isStopped),
      "the discard to stop",
    );
    assert.ok(moved > 0 && moved < 500, `${moved} deleted`);
    await until(
      async () => (await channel.checkQueue("dead")).messageCount === 500 - moved,
      "the other messages",
    );
  },
};
