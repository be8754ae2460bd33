// Every page with hostile and long names: nothing runs as code, axe has no findings, and the layout fits the screen.
import assert from "node:assert/strict";
import { until } from "../stage.js";

const HOSTILE = [
  `<img src=x onerror=alert(1)>`,
  `"><script>alert(2)</script>`,
  `javascript:alert(3)//\${alert(4)}`,
  `../../%2e%2e/a?b#c&d=+e`,
  `\u202eevil ' OR 1=1 {{7*7}}`,
  "LongName".repeat(25),
];

export default {
  async "every page with hostile names"(stage) {
    const vhost = await stage.vhost(`<svg onload=alert(0)> ${Date.now()}`);
    const channel = await stage.channel(vhost, { name: HOSTILE[0] });
    for (const name of HOSTILE) {
      await channel.assertQueue(name, {
        durable: true,
        arguments: { "x-dead-letter-exchange": HOSTILE[1] },
      });
      await channel.assertExchange(name, "topic", { arguments: { [HOSTILE[2]]: HOSTILE[0] } });
      await channel.bindQueue(name, name, HOSTILE[0], { [HOSTILE[1]]: HOSTILE[2] });
      await channel.consume(name, () => {}, { consumerTag: name });
      channel.publish(name, HOSTILE[0], Buffer.from(HOSTILE[1]), {
        headers: { [HOSTILE[0]]: HOSTILE[1] },
        type: HOSTILE[2],
      });
    }
    await channel.waitForConfirms();
    // This queue is listed right below the one with the long name, whose clipped lines must not cover its small link.
    await channel.assertQueue("M", { durable: true });
    const [of, markup, long] = [vhost, HOSTILE[0], HOSTILE.at(-1)].map(encodeURIComponent);
    await stage.api("PUT", `users/${markup}`, { password: "x", tags: [HOSTILE[1]] });
    stage.undo(() => stage.api("DELETE", `users/${markup}`));
    await stage.api("PUT", `topic-permissions/${of}/${markup}`, {
      exchange: HOSTILE[0],
      write: HOSTILE[0],
      read: HOSTILE[1],
    });
    await stage.api("PUT", `policies/${of}/${markup}`, {
      pattern: HOSTILE[0],
      definition: { "dead-letter-routing-key": HOSTILE[0] },
    });
    // A client property can be a table, here one that imitates a virtual DOM node.
    await stage.channel(vhost, { name: { type: "img", props: { src: "x" } } });
    const page = await stage.open({ at: `#/queues?vhost=${of}`, pollsFaster: false });
    for (const name of HOSTILE) {
      await page.getByRole("link", { name, exact: true }).click();
      await page.getByRole("heading", { name, exact: true }).waitFor();
      await page.getByRole("link", { name: "Messages", exact: true }).click();
      await page.locator(".messages .open").first().click();
      await page.locator(".message pre").waitFor();
      await page.goto(`${stage.address()}#/exchanges/${of}/${encodeURIComponent(name)}`);
      await page.getByRole("heading", { name, exact: true }).waitFor();
      await page.goto(`${stage.address()}#/queues?vhost=${of}`);
    }
    const connection = await until(
      async () => (await stage.api("GET", `vhosts/${of}/connections`))[0]?.name,
      "a connection",
    );
    const places = [
      "#/",
      "#/queues",
      `#/queues/${of}/${long}`,
      `#/queues/${of}/${long}/messages`,
      "#/dead-letters",
      `#/find?vhost=${of}&where=age%3E%3D0&counts=true&group_by=routing_key`,
      "#/exchanges",
      `#/exchanges/${of}/${long}`,
      `#/topology?vhost=${of}`,
      "#/connections",
      `#/connections/${encodeURIComponent(connection)}`,
      "#/channels",
      "#/consumers",
      "#/nodes",
      "#/nodes/restart",
      "#/admin/users",
      `#/admin/users/${markup}`,
      "#/admin/vhosts",
      "#/admin/policies",
      "#/admin/bridges",
      "#/admin/definitions",
      "#/admin/migration",
      "#/admin/features",
    ];
    await page.getByRole("heading", { name: "Queues" }).waitFor();
    for (const place of places) {
      await stage.visit(page, place);
      for (const [width, colorScheme] of [
        [360, "light"],
        [2560, "dark"],
      ]) {
        await page.setViewportSize({ width, height: 900 });
        await page.emulateMedia({ colorScheme });
        await stage.fits(page, `${place} at ${width} px`);
        await stage.accessible(page, `${place}, ${colorScheme}`);
      }
      assert.equal(await page.locator("#app :is(img, script, [onload])").count(), 0, place);
    }
    for (const place of [`#/${markup}`, `#/queues/${markup}/x`, "#/%E0%A4%A", `#/queues/${of}/..`])
      await stage.visit(page, place);
    await page.getByText("cannot address").waitFor();
  },
};
