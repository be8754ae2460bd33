// Plays the incidents of the guide's page "On call" in the browser. Each takes at most three steps.
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import { until } from "../stage.js";

const queuePage = (vhost, queue) =>
  `#/queues/${encodeURIComponent(vhost)}/${encodeURIComponent(queue)}`;
const overview = (vhost) => `#/?vhost=${encodeURIComponent(vhost)}`;

const json = (value) => Buffer.from(JSON.stringify(value));
const bodyOf = (message) => JSON.parse(message.content);

const button = (scope, name) => scope.getByRole("button", { name, exact: true });
const link = (scope, name) => scope.getByRole("link", { name, exact: true });

/** Filters with the builder, as somebody does who does not know the filter language. */
async function filterBy(page, field, value) {
  await page.getByLabel("Field", { exact: true }).fill(field);
  await page.getByLabel("Value", { exact: true }).fill(value);
  await button(page, "Add the condition").click();
}

/** Confirms the open dialog, once its dry run says `prediction`. */
async function confirm(page, prediction, name) {
  const dialog = page.getByRole("dialog");
  await dialog.getByText(prediction).waitFor();
  await button(dialog, name).click();
}

/** Takes all ready messages of a queue. */
async function takeAll(channel, queue) {
  const messages = [];
  for (;;) {
    const message = await channel.get(queue, { noAck: true });
    if (!message) return messages;
    messages.push(message);
  }
}

/** Declares the delayed exchange `reminders` and the queue `mail`, and schedules these messages for tomorrow. */
async function scheduleReminders(channel, bodies) {
  await channel.assertExchange("reminders", "x-delayed-message", {
    arguments: { "x-delayed-type": "fanout" },
  });
  await channel.assertQueue("mail", { durable: true });
  await channel.bindQueue("mail", "reminders", "");
  for (const body of bodies)
    channel.publish("reminders", "remind", json(body), { headers: { "x-delay": 86_400_000 } });
  await channel.waitForConfirms();
}

export default {
  async "a poison message loops while workers run"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost, { node: 2 });
    await channel.assertQueue("jobs", { durable: true });
    const done = [];
    await channel.consume("jobs", (message) => {
      if (!message) return;
      const { job } = bodyOf(message);
      if (job !== "poison") {
        done.push(job);
        channel.ack(message);
        return;
      }
      // The worker takes a while to fail, which leaves the processor to the browser.
      // Its channel may be closed by then, if the case has failed.
      setTimeout(50)
        .then(() => channel.nack(message))
        .catch(() => {});
    });
    for (const job of ["before", "poison"]) channel.sendToQueue("jobs", json({ job }));

    const page = await stage.open({ at: queuePage(vhost, "jobs") });
    await page.getByText("Message number 2 loops").waitFor();
    await link(page, "Show looping messages").click();
    await page.locator(".messages li", { hasText: "poison" }).waitFor();
    await button(page, "Discard …").click();
    await confirm(page, "1 message would be deleted permanently.", "Discard the messages");
    await page
      .getByText(/1 message discarded|1 pending/)
      .first()
      .waitFor();

    channel.sendToQueue("jobs", json({ job: "after" }));
    await stage.everywhere(
      `queues/${encodeURIComponent(vhost)}/jobs`,
      ({ balance }) => balance.gone.discarded === 1 && balance.gone.acknowledged === 2,
    );
    assert.deepEqual(done, ["before", "after"]);
  },

  async "retry one customer's dead letters"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    // The orders expire in `intake` first, so their first and their last death differ.
    const deadTo = (queue) => ({ deadLetterExchange: "", deadLetterRoutingKey: queue });
    await channel.assertQueue("orders.dead", { durable: true });
    await channel.assertQueue("orders", { durable: true, ...deadTo("orders.dead") });
    await channel.assertQueue("intake", { durable: true, messageTtl: 0, ...deadTo("orders") });
    await channel.bindQueue("intake", "amq.topic", "order.*");
    const { consumerTag } = await channel.consume("orders", (message) =>
      channel.reject(message, false),
    );
    const customers = ["cust-17", "cust-170", "cust-170", "cust-17", "cust-170", "cust-1"];
    for (const customer of customers) channel.publish("amq.topic", "order.new", json({ customer }));
    await until(
      async () => (await channel.checkQueue("orders.dead")).messageCount === customers.length,
      "the dead letters",
    );
    await channel.cancel(consumerTag);

    const page = await stage.open({ at: overview(vhost) });
    await link(page, "Dead letters").click();
    const card = page.getByRole("region", { name: "orders.dead" });
    await card.getByText("Last failed in orders").waitFor();
    await card.getByLabel("Group by").fill("body.customer");
    await button(card, "Group").click();
    const group = card.locator("li", { has: page.getByText("cust-17", { exact: true }) });
    await button(group, "Retry …").click();
    const dialog = page.getByRole("dialog");
    await dialog.getByText("Rejected by a consumer in orders").first().click();
    await dialog
      .locator(".facts div", { hasText: "Original routing key" })
      .getByText("order.new")
      .waitFor();
    await stage.accessible(page, "a dry run with its sample");
    await confirm(page, "2 messages would go back", "Move the messages");
    await page.getByText("2 messages moved.").waitFor();
    await card.getByText("4 messages counted in 2 groups").waitFor();
    const retried = await takeAll(channel, "orders");
    assert.deepEqual(retried.map(bodyOf), [{ customer: "cust-17" }, { customer: "cust-17" }]);

    // A dead letter that cannot succeed as it is gets a corrected copy, which goes the original's way.
    await link(
      card.locator("li", { has: page.getByText("cust-1", { exact: true }) }),
      "Browse",
    ).click();
    await page.locator(".messages .open").click();
    await button(page, "Edit a copy …").click();
    await dialog.getByText("It goes to intake").waitFor();
    await dialog.getByLabel("Body").fill('{"customer":"cust-2"}');
    await stage.accessible(page, "the copy of a message");
    await button(dialog, "Send the copy").click();
    const copy = await until(() => channel.get("orders", { noAck: true }), "the copy");
    assert.deepEqual(bodyOf(copy), { customer: "cust-2" });
    assert.deepEqual(
      copy.properties.headers["x-death"].map(({ queue }) => queue),
      ["intake"],
    );
  },

  async "remove one job, and disturb no other"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("jobs", { durable: true });
    for (const order of [1, 4711, 47110, 2]) channel.sendToQueue("jobs", json({ order }));
    await channel.waitForConfirms();

    const page = await stage.open({ at: queuePage(vhost, "jobs") });
    await link(page, "Messages").click();
    await filterBy(page, "body.order", "4711");
    await page.getByText("1 message listed").waitFor();
    await button(page, "Discard …").click();
    await confirm(page, "1 message would be deleted permanently.", "Discard the messages");
    await page.getByText("1 message discarded.").waitFor();
    await page.getByText("0 messages listed, 3 scanned").waitFor();

    const others = await takeAll(channel, "jobs");
    assert.deepEqual(others.map(bodyOf), [{ order: 1 }, { order: 47110 }, { order: 2 }]);
    assert.ok(others.every(({ fields }) => !fields.redelivered));
  },

  async "a worker hangs"(stage) {
    const vhost = await stage.vhost();
    const hung = await stage.channel(vhost, { node: 2, name: "worker-7" });
    await hung.assertQueue("jobs", { durable: true });
    hung.sendToQueue("jobs", json({ job: "render" }));
    await new Promise((resolve) => hung.consume("jobs", resolve, { consumerTag: "renderer" }));
    const healthy = await stage.channel(vhost, { name: "worker-8" });
    let takenOver;
    await healthy.consume("jobs", (message) => (takenOver ??= message), { noAck: true });

    const page = await stage.open({ at: queuePage(vhost, "jobs") });
    await link(page, "Show held messages").click();
    const held = page.locator(".messages li", { hasText: '{"job":"render"}' });
    await held.getByText("Held by renderer for").waitFor();

    // A held message is only marked, and the mark can be taken back.
    await button(page, "Discard …").click();
    await confirm(page, "when it comes back", "Discard the messages");
    await page.getByText("0 messages discarded. 1 pending").waitFor();
    await page.locator(".replays").getByText("0 done, 1 pending").waitFor();
    await held.getByText("Is discarded when it comes back").waitFor();
    await button(page, "Cancel pending actions …").click();
    await button(page, "Keep the messages").click();
    await page.getByText("1 message kept.").waitFor();

    await held.locator(".open").click();
    await link(held, "worker-7").waitFor();
    await stage.accessible(page, "a held message");
    await button(held, "Close the connection …").click();
    await button(page.getByRole("dialog"), "Close the connection").click();
    assert.deepEqual(bodyOf(await until(() => takenOver, "the other worker")), { job: "render" });
  },

  async "cancel a scheduled message, postpone one, and make one due now"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await scheduleReminders(channel, [{ user: 12 }, { user: 120 }, { user: 13 }]);

    const page = await stage.open({ at: overview(vhost), locale: "en-US" });
    await link(page, "Scheduled").click();
    await page.getByText("3 messages listed").waitFor();
    await stage.accessible(page, "scheduled messages");
    const select = async (user) => {
      await page.getByRole("searchbox", { name: "Filter" }).fill("");
      await filterBy(page, "body.user", user);
      await page.locator("main .messages li:only-child", { hasText: `:${user}}` }).waitFor();
    };

    await select("12");
    await button(page, "Discard …").click();
    await confirm(page, "1 message would be deleted permanently.", "Discard the messages");
    await page.getByText("1 message discarded.").waitFor();

    await select("120");
    await button(page, "Reschedule …").click();
    const year = new Date().getFullYear() + 2;
    await page.getByLabel("At another time").check();
    await page.getByLabel("Time, in your time zone").fill(`${year}-06-01T09:00`);
    await confirm(page, "1 message would be due at that time.", "Reschedule the messages");
    await page.locator("main .messages li").getByText(`Due Jun 1, ${year}, 09:00:00`).waitFor();

    await select("13");
    await button(page, "Reschedule …").click();
    await confirm(page, "1 message would be due now.", "Reschedule the messages");
    const due = await until(() => channel.get("mail", { noAck: true }), "the reminder");
    assert.deepEqual(bodyOf(due), { user: 13 });
    const scheduled = `warren/exchanges/${encodeURIComponent(vhost)}/reminders/messages`;
    const { messages } = await stage.api("GET", scheduled);
    assert.deepEqual(
      messages.map(({ payload }) => payload),
      ['{"user":120}'],
    );
  },

  async "a service is down: pause and resume"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("mail", { durable: true, maxLength: 5 });
    channel.sendToQueue("mail", Buffer.from("x"));
    await channel.waitForConfirms();
    const page = await stage.open({ at: queuePage(vhost, "mail") });
    await button(page, "Pause").click();
    await confirm(page, "length limit still applies", "Pause the queue");
    await page.getByText("mail is paused.").waitFor();
    assert.equal(await channel.get("mail"), false);

    const colleague = await stage.open({ at: overview(vhost) });
    const pause = colleague.getByText(/^Paused by .*guest.* since /);
    await link(colleague, "1 queue is paused").click();
    await pause.waitFor();
    await stage.visit(colleague, `${queuePage(vhost, "mail")}/messages`);
    await pause.waitFor();

    await button(page, "Resume").click();
    await confirm(page, "Paused by", "Resume the queue");
    await page.getByText("mail delivers again.").waitFor();
    assert.ok(await channel.get("mail", { noAck: true }));
  },

  async "where is order 4711"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    for (const [queue, order] of [
      ["billing", 47110],
      ["shipping", 4711],
    ]) {
      await channel.assertQueue(queue, { durable: true });
      channel.sendToQueue(queue, json({ order }));
    }
    await scheduleReminders(channel, [{ order: "4711" }]);

    const page = await stage.open({ at: overview(vhost) });
    await link(page, "Find messages").click();
    await filterBy(page, "body.order", "4711");
    await page.getByText("2 messages listed, 3 scanned").waitFor();
    await page.getByText("In shipping").waitFor();
    await page.getByText("In the exchange reminders · Due").waitFor();

    await button(page, "Count").click();
    await page.locator(".groups li", { hasText: "in shipping" }).getByText("1 ready").waitFor();
    await stage.accessible(page, "the messages of a virtual host");
    await link(page.locator(".groups li", { hasText: "in reminders" }), "Browse").click();
    await page.getByText("1 message listed, 1 scanned").waitFor();
  },

  async "who purged it"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost, { node: 2, name: "cleanup-script" });
    await channel.assertQueue("invoices", { durable: true });
    for (const invoice of [1, 2]) channel.sendToQueue("invoices", json({ invoice }));
    await channel.waitForConfirms();
    await channel.purgeQueue("invoices");

    const page = await stage.open({ at: queuePage(vhost, "invoices") });
    await page.getByText("Purged: 2").waitFor();
    await link(page, "Who changed it").click();
    const purge = page.locator("tbody tr", { hasText: "purge_queue" });
    await purge.getByText("guest", { exact: true }).waitFor();
    await purge.getByText("cleanup-script").waitFor();
  },

  async "a user who may only read gets no buttons that write"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("dead", { durable: true });
    await channel.assertQueue("secret", { deadLetterExchange: "", deadLetterRoutingKey: "dead" });
    for (const queue of ["dead", "secret"]) channel.sendToQueue(queue, json({ order: 1 }));
    await channel.waitForConfirms();
    const user = "console-reader";
    await stage.api("PUT", `users/${user}`, { password: "x", tags: "management" });
    stage.undo(() => stage.api("DELETE", `users/${user}`));
    const rights = { configure: "", write: "", read: "^dead$" };
    await stage.api("PUT", `permissions/${encodeURIComponent(vhost)}/${user}`, rights);

    const page = await stage.open({ at: "#/dead-letters", user, password: "x" });
    const writing = page.getByRole("button", { name: /^(Move|Retry|Edit a copy)/ });
    await button(page, "Discard …").waitFor();
    assert.equal(await writing.count(), 0);
    await link(page, "Find messages").click();
    await filterBy(page, "body.order", "1");
    await page.getByText("1 message listed, 1 scanned").waitFor();
    await page.locator(".messages .open").click();
    await button(page, "Discard …").waitFor();
    assert.equal(await writing.count(), 0);
  },
};
