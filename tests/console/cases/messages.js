// Looking at messages, publishing them, and bringing dead ones back.
import assert from "node:assert/strict";
import { until } from "../stage.js";

const at = (vhost, queue, part = "") => `#/queues/${encodeURIComponent(vhost)}/${encodeURIComponent(queue)}${part}`;

/** A queue `orders`, whose rejected messages go to `orders.dead`, with so many of them there. */
async function rejected(stage, vhost, count, { limit } = {}) {
  const channel = await stage.channel(vhost, { node: 2 });
  await channel.assertQueue("orders.dead", { durable: true });
  const toDead = { "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "orders.dead" };
  await channel.assertQueue("orders", { durable: true, arguments: { ...toDead, ...(limit && { "x-max-length": limit, "x-overflow": "reject-publish" }) } });
  const { consumerTag } = await channel.consume("orders", (message) => message && channel.nack(message, false, false));
  for (let number = 0; number < count; number += 1) {
    channel.sendToQueue("orders", Buffer.from(JSON.stringify({ order: number })), { persistent: true, messageId: `m${number}` });
    if (number % 1000 === 999) await channel.waitForConfirms();
  }
  await channel.waitForConfirms();
  await until(async () => (await channel.checkQueue("orders.dead")).messageCount === count, "all dead letters");
  await channel.cancel(consumerTag);
  return channel;
}

/** The ids of all messages in a queue, which it loses. */
async function drained(channel, queue) {
  const ids = [];
  for (;;) {
    const message = await channel.get(queue, { noAck: true });
    if (!message) return ids;
    ids.push(message.properties.messageId);
  }
}

export default {
  async "look without taking"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("mixed", { durable: true });
    channel.sendToQueue("mixed", Buffer.from('{"customer":{"name":"Müller"}}'), { headers: { tenant: "north" }, persistent: true });
    channel.sendToQueue("mixed", Buffer.from("plain text"));
    channel.sendToQueue("mixed", Buffer.from([0, 159, 146, 150]));
    await channel.waitForConfirms();
    const page = await stage.open({ at: at(vhost, "mixed") });
    await page.getByRole("link", { name: "Messages", exact: true }).click();
    await page.getByText("3 messages of 3 looked at").waitFor();
    await page.locator(".messages .open").nth(0).click();
    await page.locator(".message pre").first().getByText('"name": "Müller"').waitFor();
    await page.getByText("north", { exact: true }).waitFor();
    await page.locator(".messages .open").nth(2).click();
    await page.getByText("00 9f 92 96").waitFor();
    await stage.accessible(page, "messages");
    await page.getByRole("searchbox").fill("NORTH müller");
    await page.getByRole("button", { name: "Look" }).click();
    await page.getByText("1 message of 3 looked at").waitFor();
    const message = await channel.get("mixed");
    assert.equal(message.fields.redelivered, false);
    channel.ack(message);
    await page.setViewportSize({ width: 360, height: 800 });
    await stage.fits(page, "messages");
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
    await form.getByLabel("Headers, one a line").fill("priority: 5\ncustomer: north: west");
    await form.getByRole("button", { name: "Publish" }).click();
    await page.getByText("The message was published.").waitFor();
    const message = await channel.get("orders", { noAck: true });
    assert.equal(message.content.toString(), '{"total": 12}');
    assert.deepEqual(message.properties.headers, { priority: 5, customer: "north: west" });
    await stage.accessible(page, "an exchange");
  },

  async "follow what passes an exchange"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertExchange("shop", "topic");
    const page = await stage.open({ at: `#/exchanges/${encodeURIComponent(vhost)}/shop` });
    await page.getByRole("button", { name: "Follow what passes" }).click();
    const bindings = () => stage.api("GET", `bindings/${encodeURIComponent(vhost)}`);
    await until(async () => (await bindings()).some(({ source }) => source === "shop"), "the page's own binding");
    channel.publish("shop", "order.new", Buffer.from("first"));
    await page.locator(".messages li", { hasText: "order.new" }).getByText("first").waitFor();
    await page.getByRole("link", { name: "Overview" }).click();
    await until(async () => (await stage.api("GET", `queues/${encodeURIComponent(vhost)}`)).length === 0, "the end of the page's queue");
  },

  async "send the failed orders again"(stage) {
    const vhost = await stage.vhost();
    const channel = await rejected(stage, vhost, 5);
    const page = await stage.open();
    await page.getByRole("link", { name: "Dead letters" }).click();
    const group = page.locator(".groups li", { hasText: "Rejected by a consumer in orders" });
    await group.getByText("5", { exact: true }).waitFor();
    await stage.accessible(page, "dead letters");
    await group.getByRole("button", { name: "Replay" }).click();
    const dialog = page.getByRole("dialog");
    await dialog.getByText("5 messages go back to orders.").waitFor();
    await stage.accessible(page, "the question about a replay");
    await dialog.getByRole("button", { name: "Begin" }).click();
    await page.locator(".replays li", { hasText: "orders.dead" }).getByText("5 moved").first().waitFor();
    await until(async () => (await channel.checkQueue("orders")).messageCount === 5, "the orders");
    assert.deepEqual((await drained(channel, "orders")).sort(), ["m0", "m1", "m2", "m3", "m4"]);
    assert.equal((await channel.checkQueue("orders.dead")).messageCount, 0);
  },

  async "chosen ones go elsewhere"(stage) {
    const vhost = await stage.vhost();
    const channel = await rejected(stage, vhost, 4);
    await channel.assertQueue("parked", { durable: true });
    const page = await stage.open({ at: at(vhost, "orders.dead", "/messages") });
    await page.getByLabel("Choose message 2").check();
    await page.getByLabel("Choose message 4").check();
    await page.getByRole("button", { name: "Move 2 messages" }).click();
    const dialog = page.getByRole("dialog");
    await dialog.getByLabel("To another queue").check();
    await dialog.getByLabel("Name of the queue").fill("parked");
    await dialog.getByText("2 messages go to parked.").waitFor();
    await dialog.getByRole("button", { name: "Begin" }).click();
    await until(async () => (await channel.checkQueue("parked")).messageCount === 2, "the chosen ones");
    assert.deepEqual(await drained(channel, "parked"), ["m1", "m3"]);
    await until(async () => (await channel.checkQueue("orders.dead")).messageCount === 2, "those that stay");
    assert.deepEqual(await drained(channel, "orders.dead"), ["m0", "m2"]);
  },

  async "a replay while its node dies loses nothing"(stage) {
    const count = 3000;
    const vhost = await stage.vhost();
    const channel = await rejected(stage, vhost, count);
    const page = await stage.open({ base: stage.address(3), at: "#/dead-letters" });
    stage.expects(/./);
    const group = page.locator(".groups li", { hasText: "in orders" });
    await group.getByText("3,000").waitFor();
    await group.getByRole("button", { name: "Replay" }).click();
    await page.getByLabel("So many a second").fill("1000");
    await page.getByRole("button", { name: "Begin" }).click();
    await until(async () => (await channel.checkQueue("orders")).messageCount > 100, "the first of them");
    stage.undo(() => stage.nodes("start", 3));
    await stage.nodes("kill", 3);
    await page.getByText("This node does not answer").waitFor();
    const left = async () => {
      const [back, dead] = [await channel.checkQueue("orders"), await channel.checkQueue("orders.dead")];
      return back.messageCount + dead.messageCount >= count;
    };
    await until(left, "all messages in one of the queues");
    const ids = [...(await drained(channel, "orders")), ...(await drained(channel, "orders.dead"))];
    assert.equal(new Set(ids).size, count);
    assert.ok(ids.length <= count + 300, `${ids.length - count} came twice`);
  },
};
