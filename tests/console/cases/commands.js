// The warrenctl lines that the console shows do what its buttons do.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { until } from "../stage.js";

/** Runs the displayed warrenctl command in a shell, as a user who has copied it would. */
async function runLine(scope) {
  const line = await scope.locator("code[aria-label=warrenctl]").textContent();
  await promisify(execFile)("sh", [
    "-c",
    `warrenctl() { "$WARREN_TEST_NODES" ctl "$@"; }; ${line}`,
  ]);
}

/** Opens a button's dialog, and runs the warrenctl command that it shows instead of confirming. */
async function runDialog(scope, button) {
  await scope.getByRole("button", { name: button }).click();
  const dialog = scope.page().getByRole("dialog");
  await runLine(dialog);
  await dialog.getByRole("button", { name: "Cancel" }).click();
}

export default {
  async "from declaring a queue to retrying its dead letter"(stage) {
    const vhost = await stage.vhost();
    const of = encodeURIComponent(vhost);
    const channel = await stage.channel(vhost, { name: "to-be-closed" });
    await channel.assertQueue("dead", { durable: true });
    const page = await stage.open();
    const form = page.locator("form.form");
    for (const [kind, name, settings] of [
      ["queues", "orders", "dead-letter-exchange:\ndead-letter-routing-key: dead"],
      ["exchanges", "-shop", ""],
    ]) {
      await stage.visit(page, `#/${kind}?new=true`);
      await form.getByLabel("Name", { exact: true }).fill(name);
      await form.getByLabel("Virtual host").selectOption(vhost);
      await form.getByLabel("one per line").fill(settings);
      await runLine(form);
      await stage.everywhere(`${kind}/${of}/${name}`);
    }

    await stage.visit(page, `#/exchanges/${of}/-shop`);
    await page.getByLabel("Queue to bind").fill("orders");
    await page.getByLabel("Routing key of the binding").fill("#");
    await runDialog(page.locator("main"), "Bind …");
    const body = "-it's $HOME";
    await page.getByLabel("Body").fill(body);
    await runLine(page.locator("form.publish"));
    channel.nack(await until(() => channel.get("orders"), "the message"), false, false);
    await runDialog(page.locator("tr", { hasText: "orders" }), "Delete");
    await stage.everywhere(`exchanges/${of}/-shop/bindings/source`, (rows) => rows.length === 0);
    await runDialog(page.locator(".page-head"), "Delete");
    await stage.everywhere(`exchanges/${of}`, (rows) => rows.every(({ name }) => name !== "-shop"));

    await stage.visit(page, "#/dead-letters");
    await runDialog(page.locator(".groups"), "Retry");
    assert.equal(
      String((await until(() => channel.get("orders"), "the retried message")).content),
      body,
    );

    await stage.visit(page, "#/connections");
    await page.getByRole("link", { name: "to-be-closed" }).click();
    await runDialog(page.locator(".page-head"), "Close");
    await stage.everywhere(`vhosts/${of}/connections`, (rows) => rows.length === 0);
  },
};
