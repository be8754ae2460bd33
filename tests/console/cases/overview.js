// Tests that the overview shows rates, backlog and problems, also while nodes fail.
import { until } from "../stage.js";

/** Publishes and consumes on a queue until the case ends. */
async function traffic(stage, vhost, queue) {
  const channel = await stage.channel(vhost, { node: 2 });
  await channel.assertQueue(queue, { durable: true });
  await channel.consume(queue, (message) => message && channel.ack(message));
  const timer = setInterval(
    () => channel.sendToQueue(queue, Buffer.from("{}"), { persistent: true }),
    20,
  );
  stage.undo(() => clearInterval(timer));
  // Publishing on a closed channel throws, which in a timer would end the whole run.
  channel.on("close", () => clearInterval(timer));
}

const metric = (page, label) => page.locator(".tile", { hasText: label }).locator("dd");

export default {
  async "it shows what flows"(stage) {
    const vhost = await stage.vhost();
    const page = await stage.open();
    await traffic(stage, vhost, "flow");
    for (const label of ["Published", "Delivered", "Acknowledged"]) {
      await until(
        async () => /^[1-9]\d*/.test(await metric(page, label).innerText()),
        `the rate of ${label}`,
      );
    }
    await page.locator(".chart .u-over").first().hover();
    await page.getByLabel("Time range of charts").selectOption("1h");
    await until(() => page.url().includes("range=1h"), "the range in the address");
    await page.getByRole("link", { name: "Queues", exact: true }).click();
    await until(() => page.url().includes("queues?range=1h"), "the range on the next page");
  },

  async "it leads to what needs attention"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost);
    await channel.assertQueue("lonely", { durable: true });
    channel.sendToQueue("lonely", Buffer.from("x"));
    await channel.waitForConfirms();
    // The node detects lost consumers by comparing periodic samples, so add and remove a consumer until a sample has
    // seen it.
    const consumers = async () =>
      (await stage.api("GET", "warren/queues?search=lonely")).items[0].consumers;
    await until(async () => {
      const worker = await stage.channel(vhost);
      await worker.consume("lonely", () => {});
      await until(async () => (await consumers()) === 1, "the consumer");
      await worker.close();
      await until(async () => (await consumers()) === 0, "the consumer to leave");
      return (await stage.api("GET", "warren/events")).some(
        ({ kind, text }) => kind === "consumers_lost" && text.includes(vhost),
      );
    }, "the event");
    const page = await stage.open();
    await page.getByText("The last consumer has left queue 'lonely'").first().waitFor();
    await page.getByRole("link", { name: /no consumer/ }).click();
    await page.getByRole("link", { name: "lonely" }).click();
    await page.getByText("Nobody consumes: 1 message waits").waitFor();
  },

  async "a node dies and comes back"(stage) {
    const vhost = await stage.vhost();
    await traffic(stage, vhost, "survivor");
    const page = await stage.open();
    await page.locator(".health").first().waitFor();
    stage.undo(() => stage.nodes("start", 3));
    await stage.nodes("kill", 3);
    await page.getByRole("link", { name: /Node \S+3 is down/ }).waitFor();
    await page
      .getByText(/Node \S+3 is down or cannot be reached/)
      .first()
      .waitFor();
    await until(
      async () => /^[1-9]\d*/.test(await metric(page, "Published").innerText()),
      "messages that flow on",
    );
    await page.getByRole("link", { name: /a replica down/ }).waitFor();
    await stage.visit(page, "#/nodes");
    await page
      .getByRole("region", { name: /3 down$/ })
      .getByText("Unknown: the node did not answer.")
      .waitFor();
    await stage.visit(page, "#/");
    await stage.nodes("start", 3);
    await page
      .getByText(/Node \S+3 is up/)
      .first()
      .waitFor();
    await page.getByRole("link", { name: /Node \S+3 is down/ }).waitFor({ state: "detached" });
  },

  async "an alarm shows on every page"(stage) {
    const [{ disk_free_limit: usual }] = await stage.api("GET", "nodes");
    stage.undo(() => stage.nodes("ctl", "set_disk_free_limit", usual));
    await stage.nodes("ctl", "set_disk_free_limit", 1e15);
    await stage.everywhere("nodes", (nodes) => nodes.some((node) => node.disk_free_alarm));
    const page = await stage.open();
    for (const place of ["#/nodes", "#/"]) {
      await stage.visit(page, place);
      await page.getByRole("link", { name: /short of disk space/ }).waitFor();
      await stage.accessible(page, `${place} with an alarm`);
    }
  },
};
