// Nothing that a client can name is ever run, on any page.
import { until } from "../stage.js";

const HOSTILE = [
  `<img src=x onerror=alert(1)>`,
  `"><script>alert(2)</script>`,
  `javascript:alert(3)//\${alert(4)}`,
  `../../%2e%2e/a?b#c&d=+e`,
  `\u202eevil ' OR 1=1 {{7*7}}`,
];

export default {
  async "hostile names"(stage) {
    const vhost = await stage.vhost(`<svg onload=alert(0)> ${Date.now()}`);
    const channel = await stage.channel(vhost, { name: HOSTILE[0] });
    for (const name of HOSTILE) {
      await channel.assertQueue(name, { durable: true, arguments: { "x-dead-letter-exchange": HOSTILE[1] } });
      await channel.assertExchange(name, "topic", { arguments: { [HOSTILE[2]]: HOSTILE[0] } });
      await channel.bindQueue(name, name, HOSTILE[0], { [HOSTILE[1]]: HOSTILE[2] });
      await channel.consume(name, () => {}, { consumerTag: name });
      channel.publish(name, HOSTILE[0], Buffer.from(HOSTILE[1]), { headers: { [HOSTILE[0]]: HOSTILE[1] }, type: HOSTILE[2] });
    }
    await channel.waitForConfirms();
    const of = encodeURIComponent(vhost);
    const page = await stage.open({ at: `#/queues?vhost=${of}` });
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
    const [{ name: connection }] = await stage.api("GET", `vhosts/${of}/connections`);
    const places = [
      "", "#/nodes", "#/dead-letters", "#/exchanges", "#/connections", "#/channels", "#/admin/users", "#/admin/vhosts", "#/admin/policies",
      `#/topology?vhost=${of}`, `#/connections/${encodeURIComponent(connection)}`, `#/queues/${encodeURIComponent(HOSTILE[0])}/x`,
      "#/%3Cimg%20src=x%20onerror=alert(9)%3E", "#/%E0%A4%A",
    ];
    for (const place of places) {
      await page.goto(stage.address() + place);
      await page.locator("main h1").waitFor();
      await until(async () => (await page.getByText("Loading …").count()) === 0, `the data of ${place}`);
    }
  },
};
