// 10,000 queues: the page stays quick and small.
import assert from "node:assert/strict";
import { until } from "../stage.js";

const QUEUES = 10_000;
const CHANNELS = 64;
const FIRST_VIEW_BYTES = 100_000;
const MEMORY_BYTES = 100_000_000;

export default {
  async "10,000 queues"(stage) {
    const vhost = await stage.vhost();
    // One declaration waits for the metadata's majority; many together wait for the same one.
    const channels = await Promise.all(Array.from({ length: CHANNELS }, (_, at) => stage.channel(vhost, { node: 1 + (at % 3) })));
    const declare = async (channel, at) => {
      for (let number = at; number < QUEUES; number += CHANNELS) {
        await channel.assertQueue(`many.${String(number).padStart(5, "0")}`, { durable: false });
      }
    };
    await Promise.all(channels.map(declare));
    let bytes = 0;
    const page = await stage.open({ user: null });
    const session = await page.context().newCDPSession(page);
    await session.send("Network.enable");
    session.on("Network.loadingFinished", ({ encodedDataLength }) => (bytes += encodedDataLength));
    await session.send("Network.clearBrowserCache");
    await page.reload();
    await page.getByLabel("User", { exact: true }).waitFor();
    const first = bytes;
    await page.getByLabel("User", { exact: true }).fill("guest");
    await page.getByLabel("Password").fill("guest");
    await page.keyboard.press("Enter");
    await page.getByRole("heading", { name: "Overview" }).waitFor();
    await page.getByRole("link", { name: "Queues", exact: true }).click();
    await page.getByText(/10,\d\d\d queues/).waitFor();

    // From the key to the rows that fit, on a machine that runs the cluster and the browser as well.
    const times = [];
    for (const [search, found] of [["99", 280], ["many.0123", 10], ["7777", 1], ["many", QUEUES]]) {
      const began = performance.now();
      await page.getByRole("searchbox").fill(search);
      await page.getByText(new RegExp(`^${found.toLocaleString("en")} queues?$`)).waitFor();
      times.push(performance.now() - began);
    }
    await page.getByRole("button", { name: "Ready" }).click();
    await until(() => page.url().includes("sort=messages_ready"), "the order in the address");
    const { usedSize } = await session.send("Runtime.getHeapUsage");
    const median = times.sort((one, other) => one - other)[2];
    console.log(`        first view ${first} bytes, search ${times.map(Math.round)} ms with 120 ms of waiting for the next key, heap ${Math.round(usedSize / 1e6)} MB`);
    assert.ok(first < FIRST_VIEW_BYTES, `the first view has ${first} bytes`);
    assert.ok(usedSize < MEMORY_BYTES, `the page uses ${usedSize} bytes`);
    assert.ok(median < 2000, `a search takes ${median} ms`);
  },
};
