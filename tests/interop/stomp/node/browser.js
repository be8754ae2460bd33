// stompjs in Chromium, over WebSocket: text and binary bodies, and errors that must arrive before the close.
const assert = require("node:assert/strict");
const http = require("node:http");
const { chromium } = require("playwright-core");

const nodes = process.env.WARREN_TEST_STOMP_WS.split(",");
const topic = `/topic/interop.${process.env.RUN_ID}`;

// Runs in a page. It keeps the client, and what happens to that, in the window.
function connect([brokerURL, passcode]) {
  window.events = [];
  window.client = new StompJs.Client({
    brokerURL,
    connectHeaders: { login: "guest", passcode },
    reconnectDelay: 0,
    onConnect: () => events.push(`connected ${client.webSocket.protocol}`),
    onStompError: (frame) => events.push(`error ${frame.headers.message}`),
    onWebSocketClose: () => events.push("closed"),
  });
  client.activate();
}

// Runs in a page, and returns with the receipt.
function subscribe(destination) {
  window.got = [];
  client.subscribe(
    destination,
    ({ headers, binaryBody }) => got.push([headers.note, [...binaryBody]]),
    { receipt: "bound" },
  );
  return new Promise((resolve) => client.watchForReceipt("bound", () => resolve()));
}

async function eventsOnceClosed(page) {
  await page.waitForFunction(() => events.includes("closed"));
  return page.evaluate(() => events);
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
  const open = async (node, passcode = "guest") => {
    const page = await browser.newPage();
    await page.goto(loopbackPage);
    await page.addScriptTag({
      path: `${__dirname}/node_modules/@stomp/stompjs/bundles/stomp.umd.js`,
    });
    await page.evaluate(connect, [`ws://${nodes[node % nodes.length]}/ws`, passcode]);
    await page.waitForFunction(() => events.length > 0);
    return page;
  };
  const [sender, receiver] = [await open(0), await open(1)];
  await receiver.evaluate(subscribe, topic);

  // Chromium closes a WebSocket on which a text message is not UTF-8, so the node must send these bytes as binary.
  const bytes = [...Array(256).keys()];
  const bodies = ["hello", "Grüße, 世界 🐇", "é".repeat(20_000), bytes, "text again"];
  // The header has all characters that need an escape.
  const note = "Zürich: a\\b\r\nc";
  await sender.evaluate(
    ([destination, bodies, note]) => {
      for (const body of bodies) {
        const content = typeof body === "string" ? { body } : { binaryBody: Uint8Array.from(body) };
        client.publish({ destination, headers: { note }, ...content });
      }
    },
    [topic, bodies, note],
  );
  await receiver.waitForFunction(
    (count) => got.length >= count || events.includes("closed"),
    bodies.length,
  );
  assert.deepEqual(await receiver.evaluate(() => events), ["connected v12.stomp"]);
  assert.deepEqual(
    await receiver.evaluate(() => got),
    bodies.map((body) => [note, [...Buffer.from(body)]]),
  );

  await sender.evaluate(
    (queue) => void client.subscribe(queue, () => {}),
    `/amq/queue/interop.${process.env.RUN_ID}.missing`,
  );
  assert.deepEqual(await eventsOnceClosed(sender), [
    "connected v12.stomp",
    "error not_found",
    "closed",
  ]);
  assert.deepEqual(await eventsOnceClosed(await open(2, "wrong")), ["error Bad CONNECT", "closed"]);
  await browser.close();
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
