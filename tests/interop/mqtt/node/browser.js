// MQTT.js in Chromium, over WebSocket: a retained message, each QoS, a large payload, and the will of a closed page.
const assert = require("node:assert/strict");
const http = require("node:http");
const { chromium } = require("playwright-core");

const nodes = process.env.WARREN_TEST_WS.split(",");

// Runs in a page. It keeps the client, and what that receives, in the window.
async function connect([url, options]) {
  window.client = await mqtt.connectAsync(url, {
    username: "guest",
    password: "guest",
    reconnectPeriod: 0,
    ...options,
  });
  window.got = [];
  client.on("message", (topic, payload, { qos, retain }) =>
    got.push([topic, payload.length, qos, retain]),
  );
}

// Serves an empty page from a loopback address. Only such a page may log in as guest.
async function serveLoopbackPage() {
  const server = http.createServer((_, response) => response.end("<!doctype html>"));
  await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
  server.unref();
  return `http://127.0.0.1:${server.address().port}/`;
}

async function main() {
  const loopbackPage = await serveLoopbackPage();
  const browser = await chromium.launch({
    executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium",
    args: ["--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu"],
  });
  const open = async (node, options) => {
    const page = await browser.newPage();
    await page.goto(loopbackPage);
    await page.addScriptTag({ path: `${__dirname}/node_modules/mqtt/dist/mqtt.min.js` });
    await page.evaluate(connect, [`ws://${nodes[node % nodes.length]}/ws`, options]);
    return page;
  };
  for (const protocolVersion of [4, 5]) {
    const top = `interop/${process.env.RUN_ID}/${protocolVersion}`;
    const device = await open(0, {
      protocolVersion,
      will: { topic: `${top}/will`, payload: "gone", qos: 1 },
    });
    await device.evaluate(
      (top) => client.publishAsync(`${top}/state`, "on", { qos: 1, retain: true }),
      top,
    );
    const dashboard = await open(1, { protocolVersion });
    await dashboard.evaluate((top) => client.subscribeAsync(`${top}/#`, { qos: 2 }), top);
    await device.evaluate(async (top) => {
      for (const qos of [0, 1, 2])
        await client.publishAsync(`${top}/${qos}`, "x".repeat(300_000), { qos });
    }, top);
    await device.close();
    await dashboard.waitForFunction(() => got.length >= 5);
    const live = [0, 1, 2].map((qos) => [`${top}/${qos}`, 300_000, qos, false]);
    assert.deepEqual(await dashboard.evaluate(() => got), [
      [`${top}/state`, 2, 1, true],
      ...live,
      [`${top}/will`, 4, 1, false],
    ]);
    await dashboard.evaluate(
      (top) => client.publishAsync(`${top}/state`, "", { qos: 1, retain: true }),
      top,
    );
    await dashboard.evaluate(() => client.endAsync());
  }
  await browser.close();
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
