// Tests the header's selector of the virtual host.
import assert from "node:assert/strict";
import { until } from "../stage.js";

const selector = (page) => page.getByLabel("Virtual host to show");
const menu = (page, name) =>
  page
    .getByRole("navigation", { name: "Pages", exact: true })
    .getByRole("link", { name, exact: true })
    .click();

/** A virtual host in which everything is named `word`. */
async function tenant(stage, word) {
  const vhost = await stage.vhost(`${word} &/?#`);
  const channel = await stage.channel(vhost, { name: word });
  await channel.assertExchange(word, "fanout");
  await channel.assertQueue(word, { durable: true, deadLetterExchange: word });
  await channel.bindQueue(word, word, "");
  await channel.consume(word, () => {}, { consumerTag: word });
  await stage.api("PUT", `policies/${encodeURIComponent(vhost)}/${word}`, {
    pattern: "^$",
    definition: { "max-length": 1 },
  });
  return vhost;
}

export default {
  async "all pages obey it, also after a reload and in a shared link"(stage) {
    const [apple, pear] = [await tenant(stage, "apple"), await tenant(stage, "pear")];
    const page = await stage.open({ at: "#/queues?from=50" });
    const shows = async (one, other, where = page) => {
      await where
        .locator("main :is(table, .topology, .card h2)", { hasText: one })
        .first()
        .waitFor();
      assert.doesNotMatch(
        String(await where.locator("main :is(td, option, .topology, h2)").allTextContents()),
        new RegExp(other),
      );
    };
    await selector(page).focus();
    await selector(page).selectOption(apple);
    await shows("apple", "pear");
    await selector(page).and(page.locator(":focus")).waitFor();
    for (const name of [
      "Dead letters",
      "Exchanges",
      "Topology",
      "Connections",
      "Consumers",
      "Nodes",
    ]) {
      await menu(page, name);
      await page.getByRole("heading", { name, exact: true }).waitFor();
      await shows("apple", "pear");
    }
    await menu(page, "Channels");
    await page.getByText("1 channel", { exact: true }).waitFor();
    await menu(page, "Administration");
    await page.getByRole("link", { name: "Policies" }).click();
    await page.waitForURL(/policies/);
    await page.reload();
    await shows("apple", "pear");
    await shows("apple", "pear", await stage.open({ at: new URL(page.url()).hash }));

    // The selector follows the way to an object of another virtual host. Another choice leads from there to the list.
    await page.getByRole("button", { name: "Go to" }).click();
    await page.locator(".palette input").fill("pear");
    await page.locator(".palette li", { hasText: "Queue" }).click();
    await page.getByRole("heading", { name: "pear", exact: true }).waitFor();
    assert.equal(await selector(page).inputValue(), pear);
    await selector(page).selectOption(apple);
    await page.getByRole("heading", { name: "Queues" }).waitFor();
    await shows("apple", "pear");
  },

  async "a user chooses among its own, and learns when the chosen one is gone"(stage) {
    const [own, other] = [await stage.vhost("own"), await stage.vhost("other")];
    const user = "console-tenant";
    await stage.api("PUT", `users/${user}`, { password: "x", tags: "management" });
    stage.undo(() => stage.api("DELETE", `users/${user}`));
    await stage.api("PUT", `permissions/${own}/${user}`, {
      configure: ".*",
      write: ".*",
      read: ".*",
    });
    await stage.api("PUT", `queues/${other}/secret`, { durable: true });
    assert.equal(
      (await stage.api("GET", `overview?vhost=${other}`, undefined, { user, password: "x" }))
        .object_totals.queues,
      0,
    );
    const page = await stage.open({ at: `#/exchanges?vhost=${other}`, user, password: "x" });
    const unknown = page.getByText("It does not exist, or your user may not see it.");
    await unknown.waitFor();
    await stage.accessible(page, "an unknown virtual host");
    await page.getByRole("button", { name: "Show all virtual hosts" }).click();
    await page.getByRole("link", { name: "amq.topic" }).waitFor();
    assert.deepEqual(await selector(page).locator("option").allTextContents(), [
      "All virtual hosts",
      own,
    ]);
    await selector(page).selectOption(own);
    await stage.api("DELETE", `vhosts/${own}`);
    await unknown.waitFor();

    await stage.api("PUT", `users/${user}`, { password: "x", tags: "monitoring" });
    const monitor = await stage.open({ at: `#/queues?vhost=${other}`, user, password: "x" });
    await monitor.getByText("Your user has no permissions in it").waitFor();
    await menu(monitor, "Overview");
    await monitor.locator(".tile", { hasText: /^Queues1$/ }).waitFor();
  },

  async "it offers 5,000 virtual hosts"(stage) {
    const vhost = await stage.vhost("last");
    const page = await stage.open({ at: "#/topology" });
    const names = [...Array.from({ length: 4999 }, (_, at) => `customer-${at}`), vhost];
    await page.route(/api\/vhosts\?/, (route) =>
      route.fulfill({ json: names.map((name) => ({ name })) }),
    );
    await until(
      async () => (await selector(page).locator("option").count()) === 5001,
      "all options",
    );
    await selector(page).press("l");
    await page.getByText(`Virtual host ${vhost}`).waitFor();
  },
};
