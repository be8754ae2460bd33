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

export default {
  async "a session and a retained message are shown and deleted"(stage) {
    const vhost = await stage.vhost();
    const of = encodeURIComponent(vhost);
    const device = connect(PORT, HOST).on("error", () => {});
    stage.undo(() => device.destroy());
    for (const request of [
      packet(0x10, string("MQTT"), [4, 0xc0, 0, 0], string(HOSTILE), string(`${vhost}:guest`), string("guest")),
      packet(0x82, [0, 1], string("orders/+/new"), [1]),
      packet(0x33, string(`rooms/${HOSTILE}`), [0, 2], [...Buffer.from('{"degrees":21}')]),
    ]) {
      device.write(request);
      await once(device, "data");
    }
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
