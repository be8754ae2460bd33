// Tests the queue search and the page of a queue.
import assert from "node:assert/strict";
import { until } from "../stage.js";

const names = (page) => page.locator("tbody td:first-child a").allInnerTexts();

export default {
  async "search, sort and filter"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    for (const [name, count] of [
      ["alpha.one", 1],
      ["alpha.two", 3],
      ["beta", 2],
    ]) {
      await channel.assertQueue(name, { durable: false });
      for (let sent = 0; sent < count; sent += 1) channel.sendToQueue(name, Buffer.from("x"));
    }
    await channel.waitForConfirms();
    const page = await stage.open({ at: `#/queues?vhost=${encodeURIComponent(vhost)}` });
    await until(async () => (await names(page)).length === 3, "three queues");
    await page.getByRole("searchbox").fill("ONE alpha");
    await until(async () => (await names(page)).join() === "alpha.one", "the queue that fits");
    await page.getByRole("searchbox").fill("");
    await page.getByRole("button", { name: "Ready" }).click();
    await until(
      async () => (await names(page)).join() === "alpha.two,beta,alpha.one",
      "the longest first",
    );
    await page.waitForURL(/sort=messages_ready/);
    await page.reload();
    await until(
      async () => (await names(page)).join() === "alpha.two,beta,alpha.one",
      "the same order",
    );
    await page.getByRole("link", { name: "beta" }).click();
    await page.waitForURL(/beta\?/);
    await page.goBack();
    await until(
      async () => (await names(page)).join() === "alpha.two,beta,alpha.one",
      "the list again",
    );
    await page.getByRole("button", { name: /No consumers/ }).click();
    await until(async () => (await names(page)).length === 3, "the queues without consumers");
    await stage.accessible(page, "the list of queues");
    await page.setViewportSize({ width: 360, height: 800 });
    await stage.fits(page, "the list of queues");
  },

  async "the balance says where messages went, and an ended queue can be discarded"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    const kept = {
      "x-queue-type": "quorum",
      "x-overflow": "reject-publish",
      "x-dead-letter-strategy": "at-least-once",
    };
    await channel.assertQueue("short", { maxLength: 4, deadLetterExchange: "missing" });
    await channel.assertQueue("stuck", {
      messageTtl: 0,
      deadLetterExchange: "missing",
      arguments: kept,
    });
    for (let sent = 0; sent < 20; sent += 1)
      channel.sendToQueue(sent % 2 ? "short" : "stuck", Buffer.from("x"));
    await channel.waitForConfirms();
    await channel.get("short", { noAck: true });
    const page = await stage.open({ at: `#/queues/${encodeURIComponent(vhost)}/short` });
    await page.getByText("Without a route: 6").waitFor();
    assert.deepEqual(await page.locator(".balance dd").allInnerTexts(), ["10", "3", "0", "0", "7"]);
    await stage.accessible(page, "the balance");
    await channel.deleteQueue("stuck");
    await page.getByRole("link", { name: "Dead letters" }).click();
    await page.locator("tr", { hasText: "stuck" }).getByRole("button", { name: "Discard" }).click();
    await page.locator("dialog input").fill("stuck");
    await stage.accessible(page, "the ended queues");
    await page.getByRole("button", { name: "Discard the dead letters" }).click();
    await page.getByText("The dead letters were discarded.").waitFor();
  },

  async "the largest message groups are listed"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("accounts", {
      arguments: { "x-message-group-by": "header:account" },
    });
    for (const account of ["<b>ann", "<b>ann", "<b>ann", ""])
      channel.sendToQueue("accounts", Buffer.from("x"), { headers: { account } });
    await channel.waitForConfirms();
    await channel.consume("accounts", () => {}, { consumerTag: "slow" });
    const page = await stage.open({ at: `#/queues/${encodeURIComponent(vhost)}/accounts` });
    const cells = page
      .getByRole("table", { name: "The largest message groups" })
      .locator("tbody td:not(:nth-child(4))");
    await until(
      async () => (await cells.allInnerTexts()).join() === "<b>ann,2,1,slow,(no key),0,1,slow",
      "both message groups",
    );
    await page.getByText("Message groups (2)").waitFor();
    await stage.accessible(page, "the message groups");
  },

  async "without a leader, counts are marked or unknown"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    const node = (await stage.api("GET", "nodes")).find(({ name }) => name.endsWith("2")).name;
    for (const [name, size] of [
      ["shared", 3],
      ["single", 1],
    ]) {
      const queue = {
        durable: true,
        node,
        arguments: { "x-queue-type": "quorum", "x-quorum-initial-group-size": size },
      };
      await stage.api("PUT", `queues/${encodeURIComponent(vhost)}/${name}`, queue, { node: 2 });
      for (let sent = 0; sent < 7; sent += 1) channel.sendToQueue(name, Buffer.from("x"));
    }
    await channel.waitForConfirms();
    const page = await stage.open({ at: `#/queues?vhost=${encodeURIComponent(vhost)}` });
    await until(
      async () => (await page.getByRole("cell", { name: "7", exact: true }).count()) === 2,
      "both counts",
    );
    for (const number of [3, 2]) {
      stage.undo(() => stage.nodes("start", number));
      await stage.nodes("kill", number);
    }
    await page.locator("tr", { hasText: "shared" }).getByText("≈ 7", { exact: true }).waitFor();
    await page.locator("tr", { hasText: "single" }).getByText("unknown").first().waitFor();
    await page.getByRole("link", { name: "Overview" }).last().click();
    await page.getByText("1 queue not counted").first().waitFor();
    await stage.accessible(page, "the overview without a majority");
  },

  async "rows stay under the pointer"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    for (const name of ["one", "two"]) await channel.assertQueue(name, { durable: false });
    channel.sendToQueue("one", Buffer.from("x"));
    await channel.waitForConfirms();
    const page = await stage.open({
      at: `#/queues?vhost=${encodeURIComponent(vhost)}&sort=messages_ready&reverse=true`,
    });
    await until(async () => (await names(page)).join() === "one,two", "both queues");
    await page.getByRole("link", { name: "one" }).hover();
    for (let sent = 0; sent < 5; sent += 1) channel.sendToQueue("two", Buffer.from("x"));
    await channel.waitForConfirms();
    const ready = page.locator("tr", { hasText: "two" }).locator("td.number").first();
    await until(async () => (await ready.innerText()) === "5", "new metrics");
    assert.equal((await names(page)).join(), "one,two");
    await page.getByRole("searchbox").hover();
    await until(async () => (await names(page)).join() === "two,one", "the new order");
  },

  async "which consumer is slow"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost, { name: "slow-worker" });
    await channel.assertQueue("orders", { durable: true, arguments: { "x-max-length": 1000 } });
    await stage.api("PUT", `policies/${encodeURIComponent(vhost)}/limits`, {
      pattern: ".*",
      definition: { "max-length": 500 },
      "apply-to": "queues",
    });
    await channel.prefetch(2);
    await channel.consume("orders", () => {}, { consumerTag: "does-nothing" });
    for (let sent = 0; sent < 5; sent += 1) channel.sendToQueue("orders", Buffer.from("x"));
    await channel.waitForConfirms();
    const page = await stage.open({ at: "#/consumers" });
    await page
      .locator("tbody tr:first-child", { hasText: "slow-worker" })
      .getByRole("link", { name: "orders" })
      .click();
    await page.getByText(/consumer 'does-nothing' of .* holds 2/).waitFor();
    await page.locator("tr", { hasText: "does-nothing" }).getByText("prefetch full").waitFor();
    await page
      .locator("tr", { hasText: "max-length" })
      .getByText("overrides argument (1000)")
      .waitFor();
    await stage.accessible(page, "the page of a queue");
    await page.setViewportSize({ width: 360, height: 800 });
    await stage.fits(page, "the page of a queue");
  },

  async "badges show the features from arguments and policies"(stage) {
    const vhost = await stage.vhost();
    const of = encodeURIComponent(vhost);
    const channel = await stage.channel(vhost);
    const quorum = (more) => ({ durable: true, arguments: { "x-queue-type": "quorum", ...more } });
    await stage.api("PUT", `policies/${of}/short`, {
      pattern: "^ruled$",
      definition: { "max-length": 7, "message-ttl": 60_000 },
    });
    const queues = [
      ["plain", quorum({ "x-delivery-limit": 20 }), []],
      [
        "patient",
        quorum({ "x-delivery-limit": -1, "x-single-active-consumer": true }),
        ["Single active consumer", "Delivery limit: none"],
      ],
      [
        "own",
        { durable: false, exclusive: true, autoDelete: true, maxPriority: 5, expires: 3_600_000 },
        [
          "Transient: lost when its node restarts",
          "Exclusive: belongs to one connection",
          "Auto-delete: ends with its last consumer",
          "Expires when unused for 1 h",
          "Priorities: up to 5",
        ],
      ],
      [
        "ruled",
        quorum({
          "x-max-length": 100,
          "x-dead-letter-exchange": "",
          "x-dead-letter-routing-key": "plain",
          "x-delivery-limit": 3,
        }),
        [
          "Message TTL: 1 min",
          "Length limit: 7 messages",
          "Dead letters go to the default exchange with routing key plain, at-most-once",
          "Delivery limit: 3",
        ],
      ],
    ];
    for (const [name, options] of queues) await channel.assertQueue(name, options);
    const page = await stage.open({ at: `#/queues?vhost=${of}` });
    const check = async (scope, expected) => {
      await scope.waitFor();
      const badges = await scope
        .getByRole("img")
        .evaluateAll((all) => all.map(({ title, ariaLabel }) => [title, ariaLabel]));
      assert.deepEqual(
        badges,
        expected.map((text) => [text, text]),
      );
    };
    for (const [name, , expected] of queues)
      await check(page.locator("td", { has: page.getByRole("link", { name }) }), expected);
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      await stage.accessible(page, `the badges, ${colorScheme}`);
    }
    await page.getByRole("link", { name: "ruled" }).click();
    await check(page.getByRole("region", { name: "Details" }), queues.at(-1)[2]);
  },

  async "declare one"(stage) {
    const vhost = await stage.vhost();
    const page = await stage.open({ at: `#/queues?vhost=${encodeURIComponent(vhost)}` });
    await page.getByRole("button", { name: "New queue" }).click();
    const form = page.locator("form.form");
    await form.getByLabel("Name", { exact: true }).fill("fresh");
    await form.getByLabel("Virtual host").selectOption(vhost);
    await form.getByLabel("Settings").fill("max-length: 5\noverflow: reject-publish");
    await stage.accessible(page, "the form for a queue");
    await form.getByText("Show as a command").click();
    await form.getByText(`warrenctl -p '${vhost}' declare_queue fresh --user guest`).waitFor();
    await form.getByRole("button", { name: "Declare" }).click();
    await page.getByRole("link", { name: "fresh" }).click();
    await page.locator("tr", { hasText: "max-length" }).getByText("argument").waitFor();
    const queue = await stage.api("GET", `queues/${encodeURIComponent(vhost)}/fresh`);
    assert.deepEqual(queue.arguments, {
      "x-queue-type": "quorum",
      "x-max-length": 5,
      "x-overflow": "reject-publish",
    });
  },

  async "purge and delete"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("old", { durable: true });
    channel.sendToQueue("old", Buffer.from("x"));
    await channel.waitForConfirms();
    const page = await stage.open({ at: `#/queues/${encodeURIComponent(vhost)}/old` });
    await page.getByRole("button", { name: "Purge" }).click();
    const dialog = page.getByRole("dialog");
    assert.equal(
      await dialog.getByRole("button", { name: "Delete the messages" }).isDisabled(),
      true,
    );
    await dialog.getByText("Show as a command").click();
    await dialog.getByText(`warrenctl -p '${vhost}' purge_queue old`).waitFor();
    await stage.accessible(page, "a question");
    await dialog.getByRole("textbox").fill("old");
    await dialog.getByRole("button", { name: "Delete the messages" }).click();
    await page.getByText("The queue is empty").waitFor();
    await page.getByRole("button", { name: "Delete", exact: true }).first().click();
    await dialog.getByRole("textbox").fill("old");
    await dialog.getByRole("button", { name: "Delete the queue" }).click();
    await page.getByText("old was deleted.").waitFor();
    const left = await stage.api("GET", `queues/${encodeURIComponent(vhost)}`);
    assert.deepEqual(left, []);
  },

  async "the time before a queue's history is a gap in its chart"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("young", { durable: true });
    const page = await stage.open({ at: `#/queues/${encodeURIComponent(vhost)}/young` });
    const chart = page.locator("figure", { hasText: "Queued messages" });
    await chart.getByText("Ready 0").waitFor();
    await chart.locator(".u-over").hover({ position: { x: 10, y: 10 } });
    await chart.getByText("Ready –").waitFor();
  },

  async "large numbers and long names of nodes fit into the list"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("orders", { durable: true });
    const page = await stage.open();
    await page.route(/api\/warren\/queues\?/, async (route) => {
      const list = await stage.api("GET", `warren/queues?vhost=${encodeURIComponent(vhost)}`);
      const large = {
        messages_ready: 12_345_678,
        messages_unacknowledged: 50_000,
        oldest_ready_age_s: 3599,
        oldest_held_age_s: 3599,
        leader: "rabbit@broker-production-server-2.broker-nodes.default",
      };
      const items = list.items.map((queue) => ({ ...queue, ...large }));
      await route.fulfill({ json: { ...list, items } });
    });
    await stage.visit(page, "#/queues");
    await page.getByRole("cell", { name: "12,345,678" }).waitFor();
    await page.getByText("broker-production-server-2", { exact: true }).waitFor();
    const overflowing = await page
      .locator("tbody td")
      .evaluateAll((cells) =>
        cells.filter((cell) => cell.scrollWidth > cell.clientWidth).map((cell) => cell.textContent),
      );
    assert.deepEqual(overflowing, []);
    await page.unrouteAll({ behavior: "wait" });
  },

  async nodes(stage) {
    const page = await stage.open({ at: "#/nodes" });
    await until(
      async () => (await page.getByText("running", { exact: true }).count()) === 3,
      "three nodes that run",
    );
    await stage.accessible(page, "the nodes");
    await page.setViewportSize({ width: 360, height: 800 });
    await stage.fits(page, "the nodes");
  },
};
