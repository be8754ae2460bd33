// The fixture for test cases: a console page, the HTTP API, AMQP clients, and control of the nodes.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { promisify } from "node:util";
import amqp from "amqplib";
import rhea from "rhea";

const AXE = readFileSync(createRequire(import.meta.url).resolve("axe-core/axe.min.js"), "utf8");
const HTTP = (process.env.WARREN_TEST_HTTP ?? "127.0.0.1:15672").split(",");
const AMQP = (process.env.WARREN_TEST_AMQP ?? "127.0.0.1:5672").split(",");
/** The timeout for expected conditions. Only a failing case waits this long. */
const PATIENCE_MS = 90_000;
const IS_STRICT = process.env.CONSOLE_STRICT === "1";

/** The limits that the current case has exceeded. The case fails only at its end, so that all figures are printed. */
const exceeded = [];

/** Prints a figure, and fails the case if it is over `max`. */
export function limit(what, value, max, unit, isEnforced = true) {
  const isOver = !(value <= max);
  const line = `${what}: ${Number(value.toPrecision(3))} ${unit}, limit ${max}`;
  console.log(`        ${line}${isOver ? ` (exceeded${isEnforced ? "" : ", not enforced"})` : ""}`);
  if (isOver && isEnforced) exceeded.push(line);
}

/**
 * Like `limit`, for timings. Timings depend on the host's load, so the limit is enforced only with CONSOLE_STRICT=1.
 */
export const timingLimit = (what, value, max, unit) => limit(what, value, max, unit, IS_STRICT);

/** Waits until `condition` holds. If it throws, it is retried. */
export async function until(condition, what) {
  const end = Date.now() + PATIENCE_MS;
  for (;;) {
    let reason;
    try {
      const found = await condition();
      if (found) return found;
    } catch (error) {
      reason = error;
    }
    if (Date.now() > end)
      throw new Error(`timed out waiting for ${what}${reason ? `: ${reason.message}` : ""}`);
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
}

export class Stage {
  #contexts = [];
  #connections = [];
  #undo = [];
  #complaints = [];
  #expected = [];

  constructor(browser) {
    this.browser = browser;
    exceeded.length = 0;
  }

  /** Waits until every node sees all others running and free of alarms. The previous case may have restarted one. */
  async ready() {
    const isReady = (node) => node.running && !node.being_drained && !node.disk_free_alarm;
    await this.everywhere("nodes", (nodes) => nodes.every(isReady));
  }

  /** Waits until every node answers a GET of `path`, with something that satisfies `condition`. */
  async everywhere(path, condition = () => true) {
    for (let node = 1; node <= HTTP.length; node += 1) {
      await until(
        async () => condition(await this.api("GET", path, undefined, { node })),
        `${path} on node ${node}`,
      );
    }
  }

  /** The address of a node's console. */
  address(node = 1) {
    return `http://${HTTP[node - 1]}/`;
  }

  /**
   * Opens a page in a new browser context. Errors in the browser's console and requests to other hosts fail the case.
   */
  async open({
    base = this.address(),
    at = "",
    user = "guest",
    password = "guest",
    pollsFaster = true,
    ...options
  } = {}) {
    const context = await this.browser.newContext({
      viewport: { width: 1280, height: 900 },
      reducedMotion: "reduce",
      ...options,
    });
    this.#contexts.push(context);
    // The console refetches when its tab becomes visible. Fake that event every second, so that the cases need not wait
    // for the console's five-second polls.
    if (pollsFaster)
      await context.addInitScript(() =>
        setInterval(() => document.dispatchEvent(new Event("visibilitychange")), 1000),
      );
    return this.tab(context, { base, at, user, password });
  }

  async tab(context, { base = this.address(), at = "", user, password } = {}) {
    const page = await context.newPage();
    this.page = page;
    page.setDefaultTimeout(PATIENCE_MS);
    page.on("pageerror", (error) => this.#complaints.push(`the page failed: ${error.stack}`));
    page.on("console", (message) => {
      // Failed requests are not reported: some cases provoke refusals, and others stop nodes.
      if (message.type() === "error" && !/Failed to load resource/.test(message.text()))
        this.#complaints.push(message.text());
    });
    page.on("requestfailed", (request) => {
      const { errorText } = request.failure();
      if (request.resourceType() === "script" && errorText !== "net::ERR_ABORTED")
        console.log(`        ${request.url()}: ${errorText}`);
    });
    page.on("request", (request) => {
      const { origin, protocol } = new URL(request.url());
      if (protocol !== "data:" && origin !== new URL(base).origin)
        this.#complaints.push(`a request to ${request.url()}`);
    });
    page.on("dialog", (dialog) => {
      this.#complaints.push(`a script of somebody else ran: ${dialog.message()}`);
      dialog.dismiss();
    });
    await page.goto(`${base}${at}`);
    if (user) {
      await page.getByLabel("User", { exact: true }).fill(user);
      await page.getByLabel("Password").fill(password);
      await page.getByRole("button", { name: "Sign in" }).click();
      await page.getByRole("navigation", { name: "Pages", exact: true }).waitFor();
    }
    return page;
  }

  /** Allows browser errors that match `pattern`, because the case provokes them. */
  expects(pattern) {
    this.#expected.push(pattern);
  }

  /** Fails if anything happened that must not happen in any case. */
  check() {
    const isUnexpected = (complaint) => !this.#expected.some((pattern) => pattern.test(complaint));
    assert.deepEqual(this.#complaints.filter(isUnexpected), []);
    assert.deepEqual(exceeded, []);
  }

  async loaded(page) {
    await page.locator("h1").first().waitFor();
    await until(
      async () => (await page.getByText("Loading …").count()) === 0,
      `the data of ${page.url()}`,
    );
  }

  /** Navigates within the console, and waits for the new page and its data. */
  async visit(page, place) {
    const previous = await page.locator("h1").elementHandle();
    const title = await previous.textContent();
    await page.evaluate((hash) => (location.hash = hash), place);
    await until(
      () =>
        previous.evaluate(
          (heading, text) => !heading.isConnected || heading.textContent !== text,
          title,
        ),
      `the page ${place}`,
    );
    await this.loaded(page);
  }

  /** Checks the page for accessibility violations with axe. */
  async accessible(page, what) {
    await this.loaded(page);
    // Otherwise the result would depend on which link happens to be half under the sticky header.
    await page.evaluate(() => scrollTo(0, 0));
    // The page's Content Security Policy blocks foreign scripts, so axe is injected through the debugger.
    if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(AXE);
    const { violations } = await page.evaluate(() =>
      window.axe.run(document, {
        resultTypes: ["violations"],
        runOnly: ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"],
      }),
    );
    const found = violations.map(
      ({ id, help, nodes }) =>
        `${id}: ${help}: ${nodes.map(({ html, any }) => `${html} ${any.map(({ message }) => message)}`).join("\n  ")}`,
    );
    assert.deepEqual(found, [], `accessibility of ${what}`);
  }

  /** Waits until the page fits the screen without horizontal scrolling. */
  async fits(page, what) {
    await until(
      () => page.evaluate(() => document.documentElement.scrollWidth <= innerWidth),
      `${what} to fit the screen`,
    );
  }

  async api(method, path, body, { node = 1, user = "guest", password = "guest" } = {}) {
    const answer = await fetch(`${this.address(node)}api/${path}`, {
      method,
      headers: { authorization: `Basic ${btoa(`${user}:${password}`)}`, connection: "close" },
      body: body === undefined ? undefined : JSON.stringify(body),
    });
    const text = await answer.text();
    assert.ok(answer.ok, `${method} ${path}: ${answer.status} ${text}`);
    return text ? JSON.parse(text) : null;
  }

  /** Creates a virtual host that is deleted after the case. */
  async vhost(name = `console ${Date.now()}`) {
    const path = `vhosts/${encodeURIComponent(name)}`;
    await this.api("PUT", path, {});
    // Retry the deletion: it can fail just after a node's restart, and leftover queues would show in later cases.
    const remove = async () => {
      if ((await this.api("GET", "vhosts?columns=name")).some((vhost) => vhost.name === name))
        await this.api("DELETE", path);
      return true;
    };
    this.undo(() => until(remove, `the deletion of ${name}`));
    await this.everywhere(`permissions/${encodeURIComponent(name)}/guest`);
    return name;
  }

  /** Registers a cleanup action. They run after the case, in reverse order. */
  undo(action) {
    this.#undo.push(action);
  }

  /** Opens an AMQP channel in confirm mode. */
  async channel(vhost = "/", { node = 1, name } = {}) {
    const address = `amqp://guest:guest@${AMQP[node - 1]}/${encodeURIComponent(vhost)}`;
    const connection = await amqp.connect(address, {
      clientProperties: name ? { connection_name: name } : {},
    });
    connection.on("error", () => {});
    this.#connections.push(connection);
    const channel = await connection.createConfirmChannel();
    channel.on("error", () => {});
    return channel;
  }

  /** Opens an AMQP 1.0 connection. */
  amqp10(vhost, options) {
    const [host, port] = AMQP[0].split(":");
    const connection = rhea.connect({
      host,
      port,
      hostname: `vhost:${vhost}`,
      username: "guest",
      password: "guest",
      reconnect: false,
      ...options,
    });
    for (const event of ["error", "connection_error", "disconnected"])
      connection.on(event, () => {});
    this.undo(() => connection.close());
    return connection;
  }

  async nodes(...words) {
    await promisify(execFile)(process.env.WARREN_TEST_NODES, words.map(String));
  }

  async end() {
    await Promise.allSettled(this.#contexts.map((context) => context.close()));
    for (const action of this.#undo.reverse()) {
      await Promise.resolve()
        .then(action)
        .catch((error) => console.log(`        afterwards: ${error.message}`));
    }
    // Errors are ignored: deleting the virtual host has already closed most of the connections.
    await Promise.allSettled(this.#connections.map(async (connection) => connection.close()));
  }
}
