// Tests the console's pages for the cluster, its clients, and user permissions.
import assert from "node:assert/strict";
import { until } from "../stage.js";

export default {
  async "if this node dies"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost, { node: 1 });
    await channel.assertQueue("safe", { durable: true });
    await channel.assertQueue("fleeting", { durable: false });
    const page = await stage.open({ at: "#/nodes" });
    const card = page.locator(".card", { has: page.getByRole("heading", { name: /1 running$/ }) });
    await card.getByText("If this node dies").click();
    await card.getByText(/would be lost/).waitFor();
    await card.locator("li", { hasText: "would be lost" }).getByText("Which?").click();
    await card.getByRole("link", { name: "fleeting" }).waitFor();
    await stage.accessible(page, "a forecast");
  },

  async "every page has the version, and a half-upgraded cluster is plain to see"(stage) {
    const [{ name, warren_version: version }] = await stage.api("GET", "nodes");
    assert.match(version, /^\d+\.\d+\.\d+/);
    const page = await stage.open({ at: "#/nodes" });
    await page.getByRole("banner").getByText(`Warren ${version}`).waitFor();
    await until(
      async () =>
        (await page.locator(".node-card").getByText(version, { exact: true }).count()) === 3,
      "the nodes' versions",
    );
    assert.equal(await page.getByText("different versions").count(), 0);
    const upgraded = (await stage.api("GET", "nodes")).map((node) =>
      node.name === name ? { ...node, warren_version: "99.0.0" } : node,
    );
    await page.route(/api\/nodes(\?|$)/, (route) => route.fulfill({ json: upgraded }));
    const difference = page.getByRole("link", {
      name: `different versions: 99.0.0 (${name}), ${version}`,
    });
    await difference.waitFor();
    await stage.visit(page, "#/");
    await difference.waitFor();
  },

  async "administrators see another node's warnings, as text"(stage) {
    const hostile = `<img src=x onerror=alert(1)>${"x".repeat(150)}`;
    await assert.rejects(stage.channel(`${hostile}\nforged`, { node: 2 }));
    const page = await stage.open({ at: "#/nodes" });
    const warning = (node) =>
      page
        .getByRole("list", { name: new RegExp(`^Warnings of .*${node},`) })
        .getByText(`${hostile}\\nforged`);
    await warning(2).first().waitFor();
    assert.equal(await warning(1).count(), 0);
    assert.equal(await page.locator("#app img").count(), 0);
    await page.setViewportSize({ width: 360, height: 800 });
    await stage.fits(page, "the warnings");

    const monitor = { user: "console-monitor", password: "x" };
    await stage.api("PUT", `users/${monitor.user}`, { password: "x", tags: "monitoring" });
    stage.undo(() => stage.api("DELETE", `users/${monitor.user}`));
    await assert.rejects(
      stage.api("GET", "warren/warnings", undefined, monitor),
      /Not administrator/,
    );
    const other = await stage.open({ at: "#/nodes", ...monitor });
    await other.locator(".node-card").first().waitFor();
    assert.equal(await other.getByText("Recent warnings").count(), 0);
  },

  async "drain and revive, as a rolling restart does"(stage) {
    const page = await stage.open({ at: "#/nodes/restart" });
    await page.getByRole("button", { name: "Start" }).click();
    await page.getByText("Safe", { exact: true }).waitFor();
    await page.getByRole("button", { name: /^Drain/ }).click();
    stage.undo(async () => {
      const nodes = await stage.api("GET", "nodes", undefined, { node: 2 });
      const drained = nodes.filter(({ being_drained: is }) => is);
      await Promise.all(
        drained.map(({ name }) =>
          stage.api("DELETE", `warren/nodes/${name}/drain`, undefined, { node: 2 }),
        ),
      );
    });
    await page.getByRole("button", { name: "Drain the node" }).click();
    await page.getByText("Restart its process now").waitFor();
    await stage.accessible(page, "the rolling restart");
    const [first] = await stage.api("GET", "nodes");
    const number = first.name.at(-1);
    // The node being restarted is also the one that serves the console.
    stage.undo(() => stage.nodes("start", number));
    await stage.nodes("kill", number);
    await stage.nodes("start", number);
    await page.getByText("restarted", { exact: true }).waitFor();
  },

  async "move a leader, remove and add a replica, rebalance"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("placed", { durable: true, arguments: { "x-queue-type": "quorum" } });
    const page = await stage.open({ at: "#/nodes" });
    await page.getByRole("searchbox").fill("placed");
    await until(
      async () =>
        (await page.locator("tr", { hasText: "placed" }).getByText("lag 0").count()) === 2,
      "two followers in sync",
    );
    const perform = async (scope, button, done) => {
      await scope.getByRole("button", { name: button }).first().click();
      await page.locator("dialog footer button").last().click();
      await page.getByText(done).waitFor();
    };
    await page.getByRole("link", { name: "placed" }).click();
    const replicas = page.getByRole("region", { name: "Replicas", exact: true });
    await perform(replicas, "Remove", "The replica was removed.");
    await perform(replicas, "Add a replica", "is getting a replica.");
    await until(
      async () => (await replicas.getByText("follower").count()) === 2,
      "the new replica",
    );
    const path = `queues/quorum/${encodeURIComponent(vhost)}/placed/status`;
    await until(
      async () => (await stage.api("GET", path)).every((replica) => replica.Membership === "voter"),
      "three voters",
    );
    await perform(replicas, "Lead", "leads placed now.");
    await stage.visit(page, "#/nodes");
    await perform(page, "Rebalance", "The leaders are moving.");
  },

  async topology(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertExchange("shop", "topic");
    await channel.assertExchange("dead", "fanout");
    for (const [queue, key] of [
      ["orders", "order.#"],
      ["invoices", "invoice.*"],
    ]) {
      await channel.assertQueue(queue, {
        durable: true,
        arguments: { "x-dead-letter-exchange": "dead" },
      });
      await channel.bindQueue(queue, "shop", key);
    }
    await channel.assertQueue("failed", { durable: true });
    await channel.bindQueue("failed", "dead", "");
    const page = await stage.open({ at: `#/topology?vhost=${encodeURIComponent(vhost)}` });
    await until(
      async () => (await page.locator(".box").count()) === 5,
      "two exchanges and three queues",
    );
    await page.getByLabel("Exchange of the message").selectOption("shop");
    await page.getByText("Nowhere: it is unroutable").waitFor();
    await page.getByLabel("Routing key of the message").fill("order.new");
    await page.getByText("To 1 queue").waitFor();
    assert.equal(await page.locator(".box.queue.lit .title").textContent(), "orders");
    await stage.accessible(page, "the topology");
    await page.setViewportSize({ width: 360, height: 800 });
    await stage.fits(page, "the topology");
  },

  async "connections and channels"(stage) {
    const vhost = await stage.vhost();
    await stage.channel(vhost, { name: "billing-service" });
    const page = await stage.open({ at: "#/connections" });
    await stage.accessible(page, "the connections");
    await page.getByRole("link", { name: "billing-service" }).click();
    await page.getByRole("heading", { name: "billing-service" }).waitFor();
    await stage.accessible(page, "a connection");
    await page.getByRole("button", { name: "Close" }).click();
    await page.getByRole("button", { name: "Close the connection" }).click();
    await page.getByText("The connection was closed.").waitFor();
    await page.getByRole("link", { name: "Channels", exact: true }).click();
    await page.getByRole("heading", { name: "Channels" }).waitFor();
  },

  async "AMQP 1.0 sessions and links"(stage) {
    const vhost = await stage.vhost();
    await stage.api("PUT", `queues/${encodeURIComponent(vhost)}/orders`, { durable: true });
    const connection = stage.amqp10(vhost, {
      container_id: "till-7",
      properties: { connection_name: "checkout" },
    });
    connection.open_sender({ target: {} });
    connection.open_receiver({ source: "/queues/orders", credit_window: 37 });
    const page = await stage.open({ at: "#/connections" });
    await page.getByRole("link", { name: "checkout" }).click();
    await page.getByText("till-7").waitFor();
    await page
      .getByRole("table", { name: "Publishing links" })
      .getByText("named by each message")
      .waitFor();
    await page
      .getByRole("row", { name: "/queues/orders" })
      .getByRole("cell", { name: "37", exact: true })
      .waitFor();
    await stage.accessible(page, "an AMQP 1.0 connection");
    await page.setViewportSize({ width: 360, height: 800 });
    await stage.fits(page, "an AMQP 1.0 connection");
  },

  async "users, permissions and policies"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("orders.eu", { durable: true });
    const page = await stage.open({ at: "#/admin/users" });
    stage.undo(() => stage.api("DELETE", "users/console-clerk").catch(() => {}));
    await stage.accessible(page, "the users");
    await page.getByLabel("Name").fill("console-clerk");
    await page.getByLabel("Password").fill("secret");
    await page.getByLabel("Console role").selectOption("management");
    await page
      .getByText(
        "warrenctl add_user console-clerk && warrenctl set_user_tags console-clerk management",
      )
      .waitFor({ state: "attached" });
    await page.getByRole("button", { name: "Add the user" }).click();
    await page.getByRole("link", { name: "console-clerk" }).click();
    await page.getByLabel("In virtual host").selectOption(vhost);
    await page.getByRole("button", { name: "Set the permissions" }).click();
    await page.locator("tr", { hasText: vhost }).waitFor();
    await stage.accessible(page, "a user");

    await page.getByRole("link", { name: "Administration" }).click();
    await page.getByRole("link", { name: "Policies" }).click();
    await page.locator("main").getByRole("combobox", { name: "Virtual host" }).selectOption(vhost);
    await page.getByLabel("Name", { exact: true }).fill("short");
    await page.getByLabel("regular expression").fill("^orders\\.");
    await page.getByText("The pattern matches 1 queue: orders.eu").waitFor();
    await page.getByLabel("Settings, one per line").fill("max-length: 7");
    await stage.accessible(page, "the policies");
    await page.getByRole("button", { name: "Set the policy" }).click();
    await page.locator("tr", { hasText: "max-length 7" }).waitFor();

    const clerk = await stage.open({ user: "console-clerk", password: "secret" });
    await clerk.getByRole("link", { name: "Queues", exact: true }).click();
    await clerk.getByRole("link", { name: "orders.eu" }).click();
    await clerk.locator("tr", { hasText: "max-length" }).getByText("short").waitFor();
    assert.equal(await clerk.getByRole("link", { name: "Administration" }).count(), 0);
    assert.equal(await clerk.getByRole("link", { name: "Nodes" }).count(), 0);
  },

  async "topic permissions"(stage) {
    const vhost = await stage.vhost();
    const user = "console-topics";
    await stage.api("PUT", `users/${user}`, { password: "x", tags: "" });
    stage.undo(() => stage.api("DELETE", `users/${user}`));
    await stage.api("PUT", `topic-permissions/${encodeURIComponent(vhost)}/${user}`, {
      exchange: "shop",
      write: "",
      read: "",
    });
    const page = await stage.open({ at: `#/admin/users/${user}` });
    const form = page.locator("form", { hasText: "Topic exchange" });
    await form.getByRole("combobox").selectOption(vhost);
    await form.getByLabel("Write").fill("^eu");
    await form.getByText("Show as a command").click();
    await form
      .getByText(`warrenctl -p '${vhost}' set_topic_permissions ${user} amq.topic '^eu' '.*'`)
      .waitFor();
    await form.getByRole("button", { name: "Set the topic permissions" }).click();
    await page.locator("tr", { hasText: "amq.topic" }).getByText("^eu").waitFor();
    await page.locator("tr", { hasText: "shop" }).getByRole("button", { name: "Clear" }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Clear" }).click();
    await until(
      async () => (await stage.api("GET", `users/${user}/topic-permissions`)).length === 1,
      "one of the two to be cleared",
    );
    assert.deepEqual(await stage.api("GET", `users/${user}/topic-permissions`), [
      { user, vhost, exchange: "amq.topic", write: "^eu", read: ".*" },
    ]);
  },

  async "definitions and features"(stage) {
    const vhost = await stage.vhost();
    const page = await stage.open({ at: "#/admin/definitions" });
    await stage.accessible(page, "the definitions");
    const [download] = await Promise.all([
      page.waitForEvent("download"),
      page.getByRole("button", { name: "Save as a file" }).click(),
    ]);
    await stage.api("DELETE", `vhosts/${encodeURIComponent(vhost)}`);
    await page.getByLabel("File").setInputFiles(await download.path());
    await page.getByRole("button", { name: "Import", exact: true }).click();
    await page.getByText("The definitions were imported.").waitFor();
    assert.ok((await stage.api("GET", "vhosts")).some(({ name }) => name === vhost));
    await page.getByRole("link", { name: "Feature flags" }).click();
    await page.getByText("khepri_db").waitFor();
  },

  async "everything by keyboard"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("needle-in-the-haystack", { durable: true });
    const page = await stage.open();
    await page.keyboard.press("Control+k");
    await page.locator(".palette input:focus").waitFor();
    await page.keyboard.type("needle");
    await page.getByRole("option", { name: /needle-in-the-haystack/ }).waitFor();
    await stage.accessible(page, "the search");
    await page.keyboard.press("Enter");
    await page.locator("h1:focus", { hasText: "needle-in-the-haystack" }).waitFor();
    await page.getByRole("link", { name: "Messages", exact: true }).waitFor();
    await page.keyboard.press("Tab");
    await page.keyboard.press("Enter");
    await page.locator("h1:focus", { hasText: "Messages in" }).waitFor();
    await page.keyboard.press("Control+k");
    await page.locator(".palette input:focus").waitFor();
    await page.keyboard.type("new queue");
    await page.keyboard.press("Enter");
    await page.getByRole("heading", { name: "New queue" }).waitFor();
  },
};
