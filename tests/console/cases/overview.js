// What flows, what waits, what is wrong: seen at a glance, also while nodes die.
import { until } from "../stage.js";

/** Publishes and consumes on a queue until the case ends. */
async function traffic(stage, vhost, queue) {
  const channel = await stage.channel(vhost, { node: 2 });
  await channel.assertQueue(queue, { durable: true });
  await channel.consume(queue, (message) => message && channel.ack(message));
  const timer = setInterval(() => channel.sendToQueue(queue, Buffer.from("{}"), { persistent: true }), 20);
  stage.undo(() => clearInterval(timer));
}

const figure = (page, label) => page.locator(".tile", { hasText: label }).locator("dd");

export default {
  async "it shows what flows"(stage) {
    const vhost = await stage.vhost();
    const page = await stage.open();
    await traffic(stage, vhost, "flow");
    for (const label of ["Published", "Delivered", "Acknowledged"]) {
      await until(async () => /^[1-9]\d*/.test(await figure(page, label).innerText()), `the rate of ${label}`);
    }
    await page.locator(".chart .u-over").first().hover();
    await page.getByLabel("Time range of charts").selectOption("1h");
    await until(() => page.url().includes("range=1h"), "the range in the address");
    await page.getByRole("link", { name: "Queues", exact: true }).click();
    await until(() => page.url().includes("range=1h"), "the range on the next page");
  },

  async "it leads to what needs attention"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("lonely", { durable: true });
    channel.sendToQueue("lonely", Buffer.from("x"));
    await channel.waitForConfirms();
    const page = await stage.open();
    await page.getByRole("link", { name: /no consumer/ }).click();
    await page.getByRole("link", { name: "lonely" }).click();
    await page.getByText("Nobody consumes: 1 message waits").waitFor();
  },

  async "a node dies and comes back"(stage) {
    const vhost = await stage.vhost();
    await traffic(stage, vhost, "survivor");
    const page = await stage.open();
    await page.getByText("All is well").or(page.locator(".health li")).first().waitFor();
    stage.undo(() => stage.nodes("start", 3));
    await stage.nodes("kill", 3);
    await page.getByRole("link", { name: /Node \S+3 is down/ }).waitFor();
    await page.getByText(/Node \S+3 is down or cannot be reached/).waitFor();
    await until(async () => /^[1-9]\d*/.test(await figure(page, "Published").innerText()), "messages that flow on");
    await stage.nodes("start", 3);
    await page.getByText(/Node \S+3 is up/).waitFor();
    await page.getByRole("link", { name: /Node \S+3 is down/ }).waitFor({ state: "detached" });
  },

  async "it can be used by everybody"(stage) {
    for (const colorScheme of ["light", "dark"]) {
      const page = await stage.open({ colorScheme });
      await page.locator(".chart canvas").first().waitFor();
      await stage.accessible(page, `the overview, ${colorScheme}`);
      for (const width of [360, 2560]) {
        await page.setViewportSize({ width, height: 900 });
        await stage.fits(page, "the overview");
      }
    }
  },
};
