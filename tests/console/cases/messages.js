// Tests browsing and publishing messages, and moving dead letters.
import assert from "node:assert/strict";
import { until } from "../stage.js";

const at = (vhost, queue, part = "") =>
  `#/queues/${encodeURIComponent(vhost)}/${encodeURIComponent(queue)}${part}`;

async function search(page, filter) {
  await page.getByRole("searchbox", { name: "Filter" }).fill(filter);
  await page.getByRole("button", { name: "Search" }).click();
}

/** Declares `orders` and its dead-letter queue `orders.dead`, and rejects `count` messages into the latter. */
async function rejected(stage, vhost, count) {
  const channel = await stage.channel(vhost, { node: 2 });
  await channel.assertQueue("orders.dead", {
    durable: true,
    arguments: { "x-queue-type": "quorum", "x-delivery-limit": 2 },
  });
  const toDead = { "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "orders.dead" };
  await channel.assertQueue("orders", { durable: true, arguments: toDead });
  const { consumerTag } = await channel.consume(
    "orders",
    (message) => message && channel.nack(message, false, false),
  );
  for (let number = 0; number < count; number += 1) {
    channel.sendToQueue("orders", Buffer.from(JSON.stringify({ order: number })), {
      persistent: true,
      messageId: `m${number}`,
    });
    if (number % 1000 === 999) await channel.waitForConfirms();
  }
  await channel.waitForConfirms();
  await until(
    async () => (await channel.checkQueue("orders.dead")).messageCount === count,
    "all dead letters",
  );
  await channel.cancel(consumerTag);
  await stage.everywhere(`queues/${encodeURIComponent(vhost)}/orders`);
  return channel;
}

/** Consumes all messages of a queue and returns their ids. */
async function drained(channel, queue) {
  const ids = [];
  const { messageCount } = await channel.checkQueue(queue);
  const { consumerTag } = await channel.consume(
    queue,
    (message) => message && ids.push(message.properties.messageId),
    { noAck: true },
  );
  await until(() => ids.length >= messageCount, `the messages of ${queue}`);
  await channel.cancel(consumerTag);
  return ids;
}

export default {
  async "look without taking"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("mixed", { durable: true });
    channel.sendToQueue(
      "mixed",
      Buffer.from('{"customer":{"name":"Müller","id":9007199254740993}}'),
      { headers: { tenant: "north" }, persistent: true },
    );
    channel.sendToQueue("mixed", Buffer.from("plain text"));
    channel.sendToQueue("mixed", Buffer.from([0, 159, 146, 150]));
    await channel.waitForConfirms();
    const page = await stage.open({ at: at(vhost, "mixed") });
    await page.getByRole("link", { name: "Messages", exact: true }).click();
    await page.getByText("3 messages listed, 3 scanned").waitFor();
    await page.locator(".messages .open").nth(0).click();
    await page.locator(".message pre").first().getByText('"name": "Müller"').waitFor();
    await page.locator(".message pre").first().getByText("9007199254740993").waitFor();
    await page.getByText("north", { exact: true }).waitFor();
    await page.locator(".messages .open").nth(2).click();
    await page.getByText("00 9f 92 96").waitFor();
    await stage.accessible(page, "messages");
    await search(page, "headers.tenant = 'north' AND body.customer.name = 'Müller'");
    await page.getByText("1 message listed, 3 scanned").waitFor();
    await page.getByRole("button", { name: "Clear" }).click();
    await page.getByLabel("Where to start").selectOption("newest");
    await page.locator(".messages li:first-child").getByText("binary").waitFor();
    await page.getByLabel("Where to start").selectOption("position");
    await page.getByLabel("Position", { exact: true }).fill("2");
    await page.keyboard.press("Enter");
    await page.getByText("2 messages listed, 2 scanned").waitFor();
    const message = await channel.get("mixed");
    assert.equal(message.fields.redelivered, false);
    channel.ack(message);
    await page.setViewportSize({ width: 360, height: 800 });
    await stage.fits(page, "messages");
  },

  async "a filter is built from its parts, and a mistake is shown at the filter"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("notes", { durable: true });
    for (const text of ["it's 100%", "it's 1000", "other"])
      channel.sendToQueue("notes", Buffer.from(JSON.stringify({ text, zip: "01234" })));
    await channel.waitForConfirms();
    const page = await stage.open({ at: at(vhost, "notes", "/messages") });
    const filter = page.getByRole("searchbox", { name: "Filter" });
    await search(page, "age > 1 OR txet = 'a'");
    await page.getByRole("alert").getByText("at position 12 (txet)").waitFor();
    assert.equal(await filter.getAttribute("aria-invalid"), "true");
    assert.equal(await filter.evaluate((input) => input.selectionStart), 11);
    assert.equal(await page.getByRole("button", { name: "Discard …" }).count(), 0);
    await stage.accessible(page, "a wrong filter");

    await filter.fill("body.text = 'other' OR body.zip = '01234'");
    await page.getByLabel("Field", { exact: true }).fill("body.text");
    await page.locator("datalist option[value='body.zip']").waitFor({ state: "attached" });
    await page.getByLabel("Operator").selectOption("contains");
    await page.getByLabel("Value", { exact: true }).fill("'s 100%");
    await page.getByRole("button", { name: "Add the condition" }).click();
    await page.getByText("1 message listed, 3 scanned").waitFor();
    await page.locator(".messages li").getByText("it's 100%").waitFor();
  },

  async "a scan is stopped and resumed, and its pages are added up"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("jobs", { durable: true });
    // A page ends at 1,000 different values.
    for (let sent = 0; sent < 2400; sent += 1)
      channel.sendToQueue("jobs", Buffer.from(JSON.stringify({ user: sent % 1200 })));
    await channel.waitForConfirms();
    const page = await stage.open({ at: at(vhost, "jobs", "/messages") });
    await page.getByText("50 messages listed so far").waitFor();
    await page.getByRole("button", { name: "Show more" }).click();
    await page.getByText("100 messages listed so far").waitFor();

    const counts = page.getByRole("region", { name: "Counts" });
    await page.getByRole("button", { name: "Count", exact: true }).click();
    await counts.getByText("2,400 messages counted,").waitFor();
    // The second page gets no answer, so the scan is still running when it is stopped.
    const secondPage = /message-counts.*cursor=/;
    await page.route(secondPage, () => {});
    await counts.getByLabel("Group by").fill("body.user");
    await counts.getByRole("button", { name: "Group", exact: true }).click();
    await counts.getByText("of 2,400 scanned").waitFor();
    await stage.accessible(page, "a running scan");
    await counts.getByRole("button", { name: "Stop the scan" }).click();
    await page.unroute(secondPage);
    await counts.getByRole("button", { name: "Scan on" }).click();
    await counts.getByText("2,400 messages counted in 1,200 groups, 2,400 scanned").waitFor();
  },

  async "a stream is browsed, and offers no actions"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("log", { durable: true, arguments: { "x-queue-type": "stream" } });
    for (const body of ["first", "second"]) channel.sendToQueue("log", Buffer.from(body));
    await channel.waitForConfirms();
    const page = await stage.open({ at: at(vhost, "log", "/messages") });
    await page.getByRole("button", { name: "Of the last five minutes" }).waitFor();
    await search(page, "body = 'second'");
    await page.getByText("1 message listed, 2 scanned").waitFor();
    await page.locator(".messages .open").click();
    await page.getByRole("button", { name: "Edit a copy" }).waitFor();
    assert.equal(await page.getByRole("button", { name: /^(Move|Discard)/ }).count(), 0);
  },

  async "a copy keeps what was not edited, or is refused"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("originals", { durable: true });
    await channel.assertQueue("copies", { durable: true });
    const headers = {
      text: "17",
      id: { "!": "long", value: 9007199254740993n },
      ratio: { "!": "double", value: 1 },
      nested: { list: [true, null, "a"] },
    };
    // The first is longer than the part of a body that a list has.
    const bodies = ["long ".repeat(20_000), [0, 159, 146, 150], "a\r\nb"].map((body) =>
      Buffer.from(body),
    );
    for (const body of bodies) channel.sendToQueue("originals", body, { headers, priority: 3 });
    channel.sendToQueue("originals", Buffer.from("x"), { headers: { raw: Buffer.from([255]) } });
    channel.sendToQueue("originals", Buffer.alloc(2 << 20, "x"));
    await channel.waitForConfirms();

    const page = await stage.open({ at: at(vhost, "originals", "/messages") });
    const dialog = page.getByRole("dialog");
    const editCopy = async (place) => {
      const row = page.locator("main .messages li").nth(place);
      await row.locator(".open").click();
      await row.getByRole("button", { name: "Edit a copy" }).click();
    };
    for (const place of bodies.keys()) {
      await editCopy(place);
      await dialog.getByLabel("Routing key").fill("copies");
      await dialog.getByText("It goes to copies").waitFor();
      await dialog.getByRole("button", { name: "Send the copy" }).click();
      await dialog.waitFor({ state: "hidden" });
    }
    // The text is compared, because parsing it would round the id, and make an integer of the ratio.
    const listing = `${stage.address()}api/warren/queues/${encodeURIComponent(vhost)}`;
    const firstProperties = async (queue) => {
      const answer = await fetch(`${listing}/${queue}/messages?count=1&body_max=0`, {
        headers: { authorization: `Basic ${btoa("guest:guest")}` },
      });
      return (await answer.text()).match(/"properties":(.*),"payload_bytes"/)[1];
    };
    assert.match(await firstProperties("copies"), /"id":9007199254740993.*"ratio":1\.0/);
    assert.equal(await firstProperties("copies"), await firstProperties("originals"));
    for (const body of bodies)
      assert.deepEqual((await channel.get("copies", { noAck: true })).content, body);

    await editCopy(3);
    await page.getByText("a header has binary data").waitFor();
    await editCopy(4);
    await page.getByText("its body has more than 1 MiB").waitFor();
  },

  async "publish, and know before where it goes"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertExchange("shop", "topic");
    await channel.assertQueue("orders", { durable: true });
    await channel.bindQueue("orders", "shop", "order.#");
    const page = await stage.open({ at: `#/exchanges/${encodeURIComponent(vhost)}/shop` });
    await page.getByText("No queue would get it").waitFor();
    const form = page.locator("form.publish");
    await form.getByLabel("Routing key").fill("order.new");
    await page.getByText("It goes to orders").waitFor();
    await form.getByLabel("Body").fill('{"total": 12}');
    await form.getByLabel("Headers, one per line").fill("priority: 5\ncustomer: north: west");
    await form
      .getByText(
        `publish_message shop --user guest --routing-key order.new --payload '{"total": 12}'`,
      )
      .waitFor({ state: "attached" });
    await form.getByRole("button", { name: "Publish" }).click();
    await page.getByText("The message was published.").waitFor();
    const message = await until(() => channel.get("orders", { noAck: true }), "the message");
    assert.equal(message.content.toString(), '{"total": 12}');
    assert.deepEqual(message.properties.headers, { priority: 5, customer: "north: west" });
    await stage.accessible(page, "an exchange");
  },

  async "publish and read an AMQP 1.0 message"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("orders", { durable: true });
    channel.sendToQueue("orders", Buffer.from("another"));
    await channel.waitForConfirms();
    const page = await stage.open({ at: at(vhost, "orders", "/messages") });
    const form = page.locator("form.publish");
    await form.getByLabel("Format").selectOption("AMQP 1.0, string value");
    await form.getByLabel("Subject").fill("invoice");
    await form.getByLabel("Body").fill("Grüße");
    await form.getByLabel("Headers, one per line").fill("region: north\nx-opt-step: 2");
    await form.getByRole("button", { name: "Publish" }).click();
    await page.getByText("The message was published.").waitFor();
    await search(page, "subject = 'invoice'");
    await page.getByText("1 message listed, 2 scanned").waitFor();
    await page.locator(".messages .open").getByText("AMQP 1.0").click();
    for (const text of [
      "Grüße",
      "amqp-value",
      "invoice",
      "Application properties",
      "north",
      "x-opt-step",
    ]) {
      await page.locator(".message").getByText(text, { exact: true }).waitFor();
    }
    await page.getByRole("button", { name: "Edit a copy" }).click();
    await page.getByText("An AMQP 1.0 message cannot be copied").waitFor();
    await stage.accessible(page, "an AMQP 1.0 message");
    await channel.get("orders", { noAck: true });
    const { properties } = await channel.get("orders", { noAck: true });
    assert.equal(properties.type, "amqp-1.0");
    assert.deepEqual(properties.headers, { region: "north", "x-opt-step": 2 });
  },

  async "tail a queue that is being consumed"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost, { node: 2 });
    const page = await stage.open();
    for (const durable of [true, false]) {
      const { queue } = await channel.assertQueue(durable ? "durable" : "transient", { durable });
      let [sent, received] = [0, 0];
      await channel.consume(queue, () => (received += 1), { noAck: true });
      await stage.visit(page, at(vhost, queue));
      await page.getByRole("button", { name: "Start tail" }).click();
      await until(() => {
        sent += 1;
        channel.sendToQueue(queue, Buffer.from("passing ".repeat(4096)));
        return page.locator(".tail li", { hasText: "passing" }).count();
      }, "a sample");
      await page.getByRole("button", { name: "Stop" }).click();
      await page.locator(".tail .open").last().click();
      await page.getByText("32 KiB, truncated").waitFor();
      await until(() => received === sent, "every message at the consumer");
    }
    await stage.accessible(page, "the live tail");
  },

  async "tail an exchange"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertExchange("shop", "topic");
    const page = await stage.open({ at: `#/exchanges/${encodeURIComponent(vhost)}/shop` });
    await page.getByRole("button", { name: "Start tail" }).click();
    await page.getByText("Listening").waitFor();
    channel.publish("shop", "order.new", Buffer.from("first"));
    await page.locator(".messages li", { hasText: "order.new" }).getByText("first").waitFor();
    await page.getByRole("link", { name: "Overview" }).click();
    await until(
      async () => (await stage.api("GET", `queues/${encodeURIComponent(vhost)}`)).length === 0,
      "the end of the page's queue",
    );
    await channel.assertExchange("guarded", "topic", { alternateExchange: "shop" });
    await stage.visit(page, `#/exchanges/${encodeURIComponent(vhost)}/guarded`);
    await page.getByRole("button", { name: "Start tail" }).click();
    await page.getByText("Tail one of its queues instead.").waitFor();
  },

  async "send the failed orders again"(stage) {
    const vhost = await stage.vhost();
    const channel = await rejected(stage, vhost, 5);
    const page = await stage.open();
    await page.getByRole("link", { name: "Dead letters" }).click();
    const group = page.locator(".groups li", { hasText: "Last failed in orders" });
    await group.getByText("5", { exact: true }).waitFor();
    await stage.accessible(page, "dead letters");
    await group.getByRole("button", { name: "Retry" }).click();
    const dialog = page.getByRole("dialog");
    await dialog.getByText("5 messages would go back").waitFor();
    await stage.accessible(page, "the question about a move");
    await dialog.getByRole("button", { name: "Move the messages" }).click();
    await page
      .locator(".replays li", { hasText: "orders.dead" })
      .getByText("5 done")
      .first()
      .waitFor();
    await until(async () => (await channel.checkQueue("orders")).messageCount === 5, "the orders");
    assert.deepEqual((await drained(channel, "orders")).sort(), ["m0", "m1", "m2", "m3", "m4"]);
    assert.equal((await channel.checkQueue("orders.dead")).messageCount, 0);
  },

  async "chosen ones go elsewhere"(stage) {
    const vhost = await stage.vhost();
    const channel = await rejected(stage, vhost, 4);
    await channel.assertQueue("parked", { durable: true });
    const page = await stage.open({ at: at(vhost, "orders.dead", "/messages") });
    await page.getByLabel("Select message 2").check();
    await page.getByLabel("Select message 4").check();
    await page
      .getByRole("group", { name: "2 selected" })
      .getByRole("button", { name: "Move" })
      .click();
    const dialog = page.getByRole("dialog");
    await dialog.getByLabel("To another queue").check();
    await dialog.getByLabel("Queue name").fill("typo");
    await dialog.getByText("There is no queue typo").waitFor();
    await dialog.getByLabel("Queue name").fill("parked");
    await dialog.getByText("2 messages would go to parked").waitFor();
    await dialog.getByRole("button", { name: "Move the messages" }).click();
    await until(
      async () => (await channel.checkQueue("parked")).messageCount === 2,
      "the chosen ones",
    );
    assert.deepEqual(await drained(channel, "parked"), ["m1", "m3"]);
    await until(
      async () => (await channel.checkQueue("orders.dead")).messageCount === 2,
      "those that stay",
    );
    assert.deepEqual(await drained(channel, "orders.dead"), ["m0", "m2"]);
  },

  async "a move into a full queue says what has stayed"(stage) {
    const vhost = await stage.vhost();
    const channel = await rejected(stage, vhost, 4);
    await channel.assertQueue("small", { durable: true, maxLength: 1 });
    const page = await stage.open({ at: at(vhost, "orders.dead", "/messages") });
    await page.getByRole("button", { name: "Move …" }).click();
    await page.getByLabel("To another queue").check();
    await page.getByLabel("Queue name").fill("small");
    await page.getByRole("button", { name: "Move the messages" }).click();
    await page.getByText("1 message moved. 3 stayed. The queue 'small' refuses").waitFor();
    await page.locator(".replays").getByText("1 done, 3 stayed").waitFor();
  },

  async "replays do not use up the delivery limit of the messages that stay"(stage) {
    const vhost = await stage.vhost();
    const count = 3000;
    const channel = await rejected(stage, vhost, count);
    for (let round = 1; round <= 5; round += 1) {
      const { id } = await stage.api(
        "POST",
        `warren/queues/${encodeURIComponent(vhost)}/orders.dead/replay`,
        { to: "origin", limit: 1 },
      );
      await stage.everywhere("warren/replays", (rows) =>
        rows.some((row) => row.id === id && row.state === "done"),
      );
      await until(
        async () => (await channel.checkQueue("orders.dead")).messageCount === count - round,
        `the other messages after replay ${round}`,
      );
    }
  },

  async "a replay that was begun elsewhere is shown, and can be stopped"(stage) {
    const vhost = await stage.vhost();
    await rejected(stage, vhost, 200);
    const queue = `warren/queues/${encodeURIComponent(vhost)}/orders.dead`;
    await stage.api("POST", `${queue}/replay`, { to: "origin", per_second: 1 });
    const page = await stage.open({ at: at(vhost, "orders.dead", "/messages") });
    const replay = page.locator(".replays li", { hasText: "to the original queues" });
    await replay.getByRole("button", { name: "Stop" }).click();
    await replay.getByText("stopped", { exact: true }).waitFor();
  },

  async "a move whose node dies loses nothing, and is repeated on another node"(stage) {
    const count = 3000;
    const vhost = await stage.vhost();
    const channel = await rejected(stage, vhost, count);
    const page = await stage.open({ base: stage.address(3), at: "#/dead-letters" });
    const group = page.locator(".groups li", { hasText: "in orders" });
    await group.getByText("3,000").waitFor();
    await group.getByRole("button", { name: "Retry" }).click();
    // Slow the move down, so that it is still running when the node is killed.
    await page.getByLabel("Messages per second").fill("20");
    await page.getByRole("button", { name: "Move the messages" }).click();
    await until(
      async () => (await channel.checkQueue("orders")).messageCount > 30,
      "the first messages",
    );
    stage.undo(() => stage.nodes("start", 3));
    await stage.nodes("kill", 3);
    await page.getByText("This node is not responding").waitFor();

    const other = await stage.open({ at: at(vhost, "orders.dead", "/messages") });
    await other.getByText("interrupted").waitFor();
    await other.getByRole("button", { name: "Move …" }).click();
    await other.getByRole("button", { name: "Move the messages" }).click();
    await other.getByText("done", { exact: true }).waitFor();
    const ids = await drained(channel, "orders");
    assert.equal(new Set(ids).size, count);
    assert.equal(ids.length, count);
  },
};
