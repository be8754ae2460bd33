// Tests access to the console: sign-ins, their lifetime, and proxies.
import assert from "node:assert/strict";
import { createServer, request } from "node:http";
import { until } from "../stage.js";

const authorizationOf = (page) =>
  page.evaluate(() => JSON.parse(sessionStorage.getItem("warren.sign-in")).authorization);

async function statusWith(stage, authorization, node, method = "GET", path = "whoami") {
  const answer = await fetch(`${stage.address(node)}api/${path}`, {
    method,
    headers: { authorization, connection: "close" },
  });
  await answer.text();
  return answer.status;
}

/** A proxy that adds a path prefix, as many companies have one. */
async function proxied(stage, prefix) {
  const target = new URL(stage.address());
  const server = createServer((incoming, outgoing) => {
    if (!incoming.url.startsWith(`${prefix}/`)) return outgoing.writeHead(404).end();
    const options = {
      host: target.hostname,
      port: target.port,
      path: incoming.url.slice(prefix.length),
      method: incoming.method,
      headers: incoming.headers,
    };
    const forwarded = request(options, (answer) => {
      outgoing.writeHead(answer.statusCode, answer.headers);
      answer.pipe(outgoing);
    });
    forwarded.on("error", () => outgoing.destroy());
    return incoming.pipe(forwarded);
  });
  await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
  stage.undo(() => {
    server.closeAllConnections();
    server.close();
  });
  return `http://127.0.0.1:${server.address().port}${prefix}/`;
}

export default {
  async "signing in and out"(stage) {
    const page = await stage.open({ user: null });
    await stage.accessible(page, "the form to sign in");
    await page.getByLabel("User", { exact: true }).fill("guest");
    await page.getByLabel("Password").fill("wrong");
    await page.keyboard.press("Enter");
    await page.getByText("Wrong user name or password.").waitFor();
    await page.getByLabel("Password").fill("guest");
    await page.keyboard.press("Enter");
    await page.getByRole("heading", { name: "Overview" }).waitFor();

    await page.reload();
    await page.getByRole("heading", { name: "Overview" }).waitFor();
    const other = await stage.tab(page.context());
    await other.getByRole("heading", { name: "Overview" }).waitFor();
    await page.getByRole("button", { name: "Sign out" }).click();
    await page.getByRole("heading", { name: "Sign in" }).waitFor();
    await other.getByText("You have signed out in another tab.").waitFor();
    assert.equal(
      await page.evaluate(() =>
        JSON.stringify([{ ...localStorage }, { ...sessionStorage }]).includes("Bearer"),
      ),
      false,
    );
  },

  async "a token works on every node, survives a restart, and ends with the sign-out"(stage) {
    const page = await stage.open();
    const authorization = await authorizationOf(page);
    const statuses = () =>
      Promise.all([1, 2, 3].map((node) => statusWith(stage, authorization, node)));
    stage.undo(() => stage.nodes("start", 3));
    await stage.nodes("kill", 3);
    await stage.nodes("start", 3);
    await stage.ready();
    assert.deepEqual(await statuses(), [200, 200, 200]);
    assert.equal(await statusWith(stage, `${authorization}x`, 1), 401);
    assert.equal(await statusWith(stage, authorization, 1, "POST", "warren/session"), 401);
    await page.getByRole("button", { name: "Sign out" }).click();
    await until(
      async () => (await statuses()).every((status) => status === 401),
      "every node to refuse the token",
    );
  },

  async "a token expires on the nodes"(stage) {
    assert.equal(
      (await stage.api("POST", "warren/session", { expires_in: 1e9 })).expires_in,
      8 * 3600,
    );
    const { token } = await stage.api("POST", "warren/session", { expires_in: 5 });
    assert.equal(await statusWith(stage, `Bearer ${token}`, 2), 200);
    await until(
      async () => (await statusWith(stage, `Bearer ${token}`, 2)) === 401,
      "the token to expire",
    );
  },

  async "a user without rights is told so"(stage) {
    await stage.api("PUT", "users/console-nobody", { password: "x", tags: "" });
    stage.undo(() => stage.api("DELETE", "users/console-nobody"));
    const page = await stage.open({ user: null });
    await page.getByLabel("User", { exact: true }).fill("console-nobody");
    await page.getByLabel("Password").fill("x");
    await page.keyboard.press("Enter");
    await page.getByText("may not use this console").waitFor();
  },

  async "a changed password ends the sign-in"(stage) {
    await stage.api("PUT", "users/console-somebody", { password: "old", tags: "monitoring" });
    stage.undo(() => stage.api("DELETE", "users/console-somebody"));
    const page = await stage.open({ user: "console-somebody", password: "old" });
    await stage.api("PUT", "users/console-somebody", { password: "new", tags: "monitoring" });
    await page.getByText("Sign in again").waitFor();
  },

  async "a sign-in ends after eight hours"(stage) {
    const page = await stage.open();
    await page.clock.install();
    await page.reload();
    await page.getByRole("heading", { name: "Overview" }).waitFor();
    await page.clock.fastForward("08:00:01");
    await page.getByText("Your session has ended").waitFor();
  },

  async "a read-only guest sees no buttons that change anything"(stage) {
    const vhost = await stage.vhost();
    const of = encodeURIComponent(vhost);
    const channel = await stage.channel(vhost);
    await channel.assertExchange("shop", "topic");
    await channel.assertQueue("orders", { durable: true });
    await channel.bindQueue("orders", "shop", "#");
    await stage.api("PUT", "users/console-visitor", { password: "x", tags: "monitoring" });
    stage.undo(() => stage.api("DELETE", "users/console-visitor"));
    await stage.api("PUT", `permissions/${of}/console-visitor`, {
      configure: "",
      write: "",
      read: "",
    });
    const page = await stage.open({ at: "#/?user=console-visitor", user: null });
    await page.getByLabel("Password").fill("x");
    await page.keyboard.press("Enter");
    await page.getByRole("heading", { name: "Overview" }).waitFor();
    for (const place of [
      "#/queues",
      `#/queues/${of}/orders`,
      "#/exchanges",
      `#/exchanges/${of}/shop`,
      "#/nodes",
    ]) {
      await stage.visit(page, place);
      assert.deepEqual(
        await page.locator("main button:not(th *, .chip, .pager *), main .failure").allInnerTexts(),
        [],
        place,
      );
    }
  },

  async "behind a proxy with a path prefix"(stage) {
    const vhost = await stage.vhost();
    const name = "a/b %2F?#";
    await stage.api("PUT", `queues/${encodeURIComponent(vhost)}/${encodeURIComponent(name)}`, {
      durable: true,
    });
    const page = await stage.open({
      base: await proxied(stage, "/tools/queue%20broker"),
      at: `#/queues?vhost=${encodeURIComponent(vhost)}`,
    });
    await page.getByRole("link", { name }).click();
    await page.getByRole("heading", { name, exact: true }).waitFor();
    await page.getByText("The queue is empty").waitFor();
    await page.waitForURL(/#\/queues\//);
    await page.reload();
    await page.getByRole("heading", { name, exact: true }).waitFor();
  },

  async "the policy keeps others out"(stage) {
    const answer = await fetch(stage.address());
    const policy = answer.headers.get("content-security-policy");
    assert.match(policy, /default-src 'none'/);
    assert.doesNotMatch(policy, /unsafe|\*/);
    const page = await stage.open();
    const ran = await page.evaluate(() => {
      const script = document.createElement("script");
      script.textContent = "window.ran = true";
      document.body.append(script);
      return window.ran ?? false;
    });
    assert.equal(ran, false);
    stage.expects(/Content Security Policy/);
    const status = await new Promise((resolve, reject) => {
      const headers = {
        authorization: `Basic ${btoa("guest:guest")}`,
        "sec-fetch-site": "cross-site",
      };
      const foreign = request(
        `${stage.address()}api/rebalance/queues`,
        { method: "POST", headers },
        (answer) => {
          answer.resume();
          resolve(answer.statusCode);
        },
      );
      foreign.on("error", reject).end();
    });
    assert.equal(status, 403);
  },
};
