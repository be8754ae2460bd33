// The console in a real browser against a running cluster: run.js [PART OF A CASE'S NAME]...
//
// WARREN_TEST_HTTP, _AMQP and _MQTT name the nodes, HOST:PORT with commas; WARREN_TEST_NODES is a command that takes
// `kill N` and `start N`. CHROMIUM is the browser. Failed cases leave a screenshot in WARREN_TEST_SHOTS.
// Timing limits are always printed, and enforced only with CONSOLE_STRICT=1, which needs an otherwise idle machine.
// The last line is `N passed, N failed`.
import { mkdirSync } from "node:fs";
import { chromium } from "playwright-core";
import { Stage } from "./stage.js";

const CASE_MS = 600_000;
const FILES = [
  "access",
  "overview",
  "vhosts",
  "queues",
  "messages",
  "cluster",
  "forms",
  "commands",
  "mqtt",
  "audit",
  "on_call",
  "names",
  "many",
];

const wanted = process.argv.slice(2);
const shots = process.env.WARREN_TEST_SHOTS ?? "/tmp/warren-console";
const cases = [];
for (const file of FILES) {
  const { default: found } = await import(`./cases/${file}.js`);
  for (const [name, run] of Object.entries(found)) cases.push([`${file}: ${name}`, run]);
}

// Tests run as root in containers, where Chromium's sandbox cannot work.
const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium",
  args: ["--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu"],
});
let passed = 0;
let failed = 0;
for (const [name, run] of cases) {
  if (wanted.length > 0 && !wanted.some((part) => name.includes(part))) continue;
  const began = performance.now();
  const stage = new Stage(browser);
  let timer;
  const late = new Promise((_, reject) => {
    timer = setTimeout(() => reject(new Error(`not done after ${CASE_MS / 1000} s`)), CASE_MS);
  });
  try {
    await Promise.race([stage.ready().then(() => run(stage)), late]);
    stage.check();
    passed += 1;
    console.log(`ok      ${name} (${((performance.now() - began) / 1000).toFixed(1)} s)`);
  } catch (error) {
    failed += 1;
    mkdirSync(shots, { recursive: true });
    const shot = `${shots}/${name.replaceAll(/\W+/g, "-")}.png`;
    await stage.page?.screenshot({ path: shot, fullPage: true, timeout: 30_000 }).catch(() => {});
    console.log(`FAILED  ${name}\n${error.stack}\n        ${shot}`);
  } finally {
    clearTimeout(timer);
    await stage.end();
  }
}
await browser.close();
console.log(`${passed} passed, ${failed} failed`);
process.exit(failed > 0 || passed === 0 ? 1 : 0);
