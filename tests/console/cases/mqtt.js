// MQTT's sessions and retained messages.
import assert from "node:assert/strict";
import { once } from "node:events";
import { connect } from "node:net";
import { until } from "../stage.js";

const [HOST, PORT] = (process.env.WARREN_TEST_MQTT ?? "127.0.0.1:1883").split(",")[0].split(":");
const HOSTILE = "<img src=x onerror=alert(1)>";

const string = (text) => [0, Buffer.byteLength(text), ...Buffer.from(text)];
/** A packet of MQTT 3.1.1 with less than 128 bytes. */
const packet = (first, ...parts) => Buffer.from([first, parts.flat().length, ...parts.flat()]);

/** Connects a client, which sends each further packet after the answer to the previous one. */
async function connectDevice(stage, vhost, { id, isClean = false }, ...requests) {
  const device = connect(PORT, HOST).on("error", () => {});
  stage.undo(() => device.destroy());
  const login = packet(
    0x10,
    string("MQTT"),
    [4, isClean ? 0xc2 : 0xc0, 0, 0],
    string(id),
    string(`${vhost}:guest`),
    string("guest"),
  );
  for (const request of [login, ...requests]) {
    device.write(request);
    await once(device, "data");
  }
  return device;
}

export default {
  async "counts include every protocol, and no hidden queue"(stage) {
    const vhost = await stage.vhost();
    const of = encodeURIComponent(vhost);
    await stage.api("PUT", `vhost-limits/${of}/max-queues`, { value: 1 });
    // These get an inbox and the store.
    for (const isClean of [true, false])
      await connectDevice(
        stage,
        vhost,
        { id: `clean ${isClean}`, isClean },
        packet(0x82, [0, 1], string("#"), [1]),
      );
    stage.amqp10(vhost);
    const channel = await stage.channel(vhost);
    await channel.assertExchange("later", "x-delayed-message", {
      arguments: { "x-delayed-type": "direct" },
    });
    await channel.assertExchange("lately", "x-recent-history");
    await channel.assertQueue("only", {
      durable: true,
      deadLetterExchange: "amq.topic",
      deadLetterRoutingKey: "dead",
    });
    const page = await stage.open({ at: `#/?vhost=${of}` });
    const tile = (label, text) =>
      page.locator(".tile", { hasText: label }).locator("dd", { hasText: text }).waitFor();
    await tile("Connections", /^4\d+ channel/);
    await tile("Queues", /^1$/);
    await tile("Ready", /^0$/);
    await page.locator(".node", { hasText: /1 up.* 4 connections/ }).waitFor();
    await page.getByLabel("Virtual host to show").selectOption("");
    await tile("Connections", /^4\d+ channel/);
    await stage.visit(page, "#/admin/vhosts");
    await page
      .locator("tr", { hasText: vhost })
      .getByRole("cell", { name: "4", exact: true })
      .waitFor();
    await stage.visit(page, `#/queues?vhost=${of}`);
    await page.getByRole("link", { name: "only" }).waitFor();
    assert.equal(await page.locator("tbody tr").count(), 1);
    assert.deepEqual(await stage.api("GET", "warren/dead-letters"), []);

    await stage.visit(page, "#/nodes");
    const card = page.getByRole("region", { name: /1 running$/ });
    await card.getByText("If this node dies").click();
    await card.getByText("4 clients would have to connect elsewhere").waitFor();
    assert.deepEqual((await card.locator(".loss").innerText()).match(/\d+ queues?/g), ["1 queue"]);
  },

  async "a session and a retained message are shown and deleted"(stage) {
    const vhost = await stage.vhost();
    const of = encodeURIComponent(vhost);
    const device = await connectDevice(
      stage,
      vhost,
      { id: HOSTILE },
      packet(0x82, [0, 1], string("orders/+/new"), [1]),
      packet(0x33, string(`rooms/${HOSTILE}`), [0, 2], [...Buffer.from('{"degrees":21}')]),
    );
    const page = await stage.open({ at: `#/mqtt?vhost=${of}` });
    const check = async (what) => {
      await page.setViewportSize({ width: 360, height: 900 });
      await stage.fits(page, what);
      await stage.accessible(page, what);
      await page.setViewportSize({ width: 1280, height: 900 });
      assert.equal(await page.locator("#app img").count(), 0, what);
    };
    const remove = async (name, button, empty) => {
      await page.getByRole("button", { name: `Delete ${name}` }).click();
      await page.getByRole("dialog").getByRole("button", { name: button }).click();
      await page.getByText(empty).waitFor();
    };
    await page.getByRole("row", { name: /connected.*orders\/\+\/new QoS 1/ }).waitFor();
    await check("the sessions");
    await remove(HOSTILE, "End the session", "There are no sessions.");
    await until(() => device.destroyed, "the end of the connection");

    await page.getByRole("link", { name: "Retained messages" }).click();
    await page.getByRole("link", { name: `rooms/${HOSTILE}` }).click();
    await page.getByText('"degrees": 21').waitFor();
    await check("a retained message");
    await page.getByRole("link", { name: "Retained messages" }).click();
    await remove(`rooms/${HOSTILE}`, "Delete the message", "There are no retained messages.");
  },
};
