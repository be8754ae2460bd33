// The console with 10,000 queues: first view, response times, memory, and the cost of open pages.
import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { limit, timingLimit, until } from "../stage.js";

const QUEUES = 10_000;
const CHANNELS = 48;
const ROUNDS = 5;
/** The pause between one interaction's result and the next interaction. No real user reacts faster. */
const REACTION_MS = 100;
/** The number of polls over which the nodes' CPU time for open pages is measured. */
const POLLS = 3;

const FIRST_ROW = "tbody td a";
const menu = (place) => ({ click: `nav a[href="#/${place}"]` });
const search = (text) => ({ type: "main input[type=search]", text });

/**
 * Name, action, and the element and text or pattern that show the result. For a new table, that is its last row on the screen.
 * Starts and ends on the overview.
 */
const INTERACTIONS = [
  ["open the queue list", menu("queues"), "tbody tr:nth-child(20)", "many."],
  ["search, 1 match", search("many.07777"), FIRST_ROW, "many.07777"],
  ["search, 10,000 matches", search("many."), FIRST_ROW, "many.00000"],
  ["next page", { click: ".pager button:last-child" }, FIRST_ROW, "many.00050"],
  ["sort by name", { click: "th:first-child button" }, FIRST_ROW, "many.09999"],
  ["sort by length", { click: "th.number button" }, FIRST_ROW, "many.04242"],
  ["filter by chip", { click: ".chip.warn" }, ".page-head [role=status]", /^1 queue$/],
  ["open a queue", { click: FIRST_ROW }, ".findings", /\b1 message waits/],
  ["browse its messages", { click: "a.button.main" }, ".messages li", "needle"],
  ["open Ctrl-K", { click: "button.search" }, ".palette li", "Overview"],
  [
    "search with Ctrl-K",
    { type: ".palette input", text: "many.0999" },
    ".palette li",
    "many.09990",
  ],
  ["search again", { type: ".palette input", text: "many.01234" }, ".palette li", "many.01234"],
  ["open the result", { click: ".palette li" }, ".findings", "empty"],
  ["open the nodes", menu("nodes"), "tbody tr", "many."],
  ["open the topology", menu("topology"), ".above", "Virtual host /"],
  ["draw the virtual host", { type: ".top .vhosts", text: "many" }, ".topology", "many."],
  ["choose all virtual hosts", { type: ".top .vhosts", text: "" }, ".above", "Virtual host /"],
  ["open the overview", menu(""), ".longest", "many.04242"],
];

/** Runs in the page. Returns the milliseconds from the action until its result has been painted. */
async function interact([action, selector, text]) {
  const shown = new Promise((resolve, reject) => {
    setTimeout(
      () =>
        reject(
          new Error(
            `${selector} shows "${document.querySelector(selector)?.textContent}", not "${text}"`,
          ),
        ),
      90_000,
    );
    const observer = new MutationObserver(() => {
      const content = document.querySelector(selector)?.textContent ?? "";
      if (!(typeof text === "string" ? content.includes(text) : text.test(content))) return;
      observer.disconnect();
      requestAnimationFrame(() => setTimeout(resolve));
    });
    observer.observe(document.body, { subtree: true, childList: true, characterData: true });
  });
  const element = document.querySelector(action.click ?? action.type);
  const began = performance.now();
  if (action.click) {
    element.click();
  } else {
    element.value = action.text;
    element.dispatchEvent(new Event(element.tagName === "SELECT" ? "change" : "input"));
  }
  await shown;
  return performance.now() - began;
}

async function declareQueues(stage) {
  const vhost = await stage.vhost("many");
  // Concurrent declarations share a commit of the metadata.
  const declare = async (_, at) => {
    const channel = await stage.channel(vhost, { node: 1 + (at % 3) });
    for (let number = at; number < QUEUES; number += CHANNELS) {
      await channel.assertQueue(`many.${String(number).padStart(5, "0")}`, { durable: false });
    }
    return channel;
  };
  const [channel] = await Promise.all(Array.from({ length: CHANNELS }, declare));
  channel.sendToQueue("many.04242", Buffer.from("needle"));
  await channel.waitForConfirms();
  await until(async () => {
    const { total, attention } = await stage.api("GET", "warren/queues?vhost=many&count=0");
    return total === QUEUES && attention.unavailable === 0 && attention.no_consumers === 1;
  }, "statistics of all queues");
}

/** Loads the overview of a signed-in user with an empty cache, including its data. */
async function measureFirstView(page, devtools) {
  await page.locator(".longest").waitFor();
  await devtools.send("Network.clearBrowserCache");
  await page.addInitScript(() => {
    new MutationObserver((_, observer) => {
      if (!document.querySelector(".longest")) return;
      observer.disconnect();
      requestAnimationFrame(() => setTimeout(() => (window.firstViewMs = performance.now())));
    }).observe(document, { subtree: true, childList: true });
  });
  await page.reload();
  const ms = await until(() => page.evaluate(() => window.firstViewMs), "the first view");
  // Sizes are keyed by URL, so that a repeated poll counts once.
  const sizes = new Map(
    await page.evaluate(() =>
      performance.getEntries().map(({ name, transferSize }) => [name, transferSize ?? 0]),
    ),
  );
  limit(
    "first view, files",
    sum([...sizes].map(([name, size]) => (name.includes("/api/") ? 0 : size))) / 1000,
    100,
    "KB",
  );
  // This size limit is enforced only like a timing limit (with CONSOLE_STRICT=1), because the data includes cluster
  // events, and a busy machine produces more of them.
  timingLimit("first view, files and data", sum([...sizes.values()]) / 1000, 100, "KB");
  timingLimit("first view", ms, 1000, "ms");
}

async function measureInteractions(page) {
  const times = INTERACTIONS.map(() => []);
  for (let round = 0; round < ROUNDS; round += 1) {
    for (const [at, [, action, selector, text]] of INTERACTIONS.entries()) {
      await page
        .locator(action.click ?? action.type)
        .first()
        .waitFor();
      await page.evaluate(
        (ms) =>
          new Promise((resolve) => setTimeout(() => requestIdleCallback(() => resolve()), ms)),
        REACTION_MS,
      );
      times[at].push(await page.evaluate(interact, [action, selector, text]));
    }
  }
  for (const [at, [name]] of INTERACTIONS.entries()) {
    const median = [...times[at]].sort((one, other) => one - other)[ROUNDS >> 1];
    timingLimit(`${name} (median of ${times[at].map(Math.round).join(", ")})`, median, 100, "ms");
  }
}

async function measureMemory(stage, devtools) {
  await devtools.send("HeapProfiler.collectGarbage");
  const { usedSize, embedderHeapUsedSize = 0 } = await devtools.send("Runtime.getHeapUsage");
  limit("JavaScript and DOM heap", (usedSize + embedderHeapUsedSize) / 1e6, 100, "MB");
  const { processInfo } = await (await stage.browser.newBrowserCDPSession()).send(
    "SystemInfo.getProcessInfo",
  );
  const privateKib = ({ id }) =>
    Number(/RssAnon:\s*(\d+)/.exec(readProc(`${id}/status`))?.[1] ?? 0);
  const rendererKib = Math.max(
    ...processInfo.filter(({ type }) => type === "renderer").map(privateKib),
  );
  assert.ok(rendererKib > 0, "the renderer's memory could not be read");
  // Enforced only with CONSOLE_STRICT=1, because the figure depends on when the browser returns freed memory.
  timingLimit("private memory of the renderer process", (rendererKib * 1024) / 1e6, 100, "MB");
}

const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);

/** Reads a file in /proc. Returns an empty string if the process or thread has ended. */
function readProc(path) {
  try {
    return readFileSync(`/proc/${path}`, "utf8");
  } catch {
    return "";
  }
}

const cpuMs = (pid) =>
  sum(
    readdirSync(`/proc/${pid}/task`).map((task) =>
      Number(readProc(`${pid}/task/${task}/schedstat`).split(" ")[0]),
    ),
  ) / 1e6;

/**
 * Measures the CPU time of all nodes, in ms per second, while `pages` poll. Also tracks the distinct snapshots of the
 * queue list that the pages receive.
 */
async function cost(pages, pids) {
  const isPoll = (response) => response.url().includes("api/warren/queues?");
  const snapshots = new Set();
  const note = (response) =>
    isPoll(response) &&
    response.ok() &&
    response.json().then(
      (list) => snapshots.add(list.collected_at),
      () => {},
    );
  await pages[0].waitForResponse(isPoll);
  for (const page of pages) page.on("response", note);
  const [began, before] = [performance.now(), sum(pids.map(cpuMs))];
  for (let poll = 0; poll < POLLS; poll += 1) await pages[0].waitForResponse(isPoll);
  const cpu = ((sum(pids.map(cpuMs)) - before) * 1000) / (performance.now() - began);
  for (const page of pages) page.off("response", note);
  return { cpu, snapshots: [...snapshots].sort() };
}

async function measureTenPages(stage, page) {
  const pids = (await stage.api("GET", "nodes")).map((node) => node.os_pid);
  await page.getByRole("link", { name: "Queues", exact: true }).click();
  const one = await cost([page], pids);
  const pages = [page];
  while (pages.length < 10) {
    pages.push(await stage.tab(page.context(), { at: "#/queues" }));
    await pages.at(-1).locator(FIRST_ROW).first().waitFor();
  }
  const ten = await cost(pages, pids);
  timingLimit(
    `CPU time of the cluster, ten pages to one (${ten.cpu.toFixed(1)} to ${one.cpu.toFixed(1)} ms/s)`,
    ten.cpu / one.cpu,
    1.5,
    "times",
  );
  // However many pages ask, the node collects the queues' statistics about once per polling interval.
  const gaps = ten.snapshots.slice(1).map((at, place) => at - ten.snapshots[place]);
  console.log(
    `        ten pages shared ${ten.snapshots.length} snapshots, taken ${gaps.join(", ")} ms apart`,
  );
  assert.ok(gaps.length > 0 && gaps.every((gap) => gap > 4000));
}

export default {
  async "10,000 queues"(stage) {
    await declareQueues(stage);
    const page = await stage.open({ pollsFaster: false });
    const devtools = await page.context().newCDPSession(page);
    await measureFirstView(page, devtools);
    await measureInteractions(page);
    await measureMemory(stage, devtools);
    await measureTenPages(stage, page);
  },
};
