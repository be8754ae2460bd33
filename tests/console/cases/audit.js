// Tests the page of the audit trail.
import assert from "node:assert/strict";

const MARKUP = "<b>invoices</b>";

export default {
  async "it says who purged a queue"(stage) {
    const vhost = await stage.vhost();
    const channel = await stage.channel(vhost, { node: 2, name: "billing-worker-7" });
    await channel.assertQueue(MARKUP, { durable: true });
    for (const body of ["a", "b", "c"]) channel.sendToQueue(MARKUP, Buffer.from(body));
    await channel.waitForConfirms();
    await channel.purgeQueue(MARKUP);

    const page = await stage.open({ at: "#/audit" });
    await page.getByLabel("Queue or other object").fill(MARKUP);
    const row = page.locator("tbody tr", { hasText: "purge_queue" }).filter({ hasText: vhost });
    await row.waitFor();
    const cells = await row.locator("td").allTextContents();
    assert.deepEqual(cells.slice(1, 7), [
      "guest",
      "purge_queue",
      vhost,
      `queue: ${MARKUP}`,
      "done",
      "3",
    ]);
    assert.match(cells[7], /billing-worker-7/);
    await stage.accessible(page, "the audit trail");
  },

  async "only administrators see changes of access"(stage) {
    const user = "console-auditor";
    await stage.api("PUT", `users/${user}`, { password: "x", tags: "monitoring" });
    stage.undo(() => stage.api("DELETE", `users/${user}`));

    const at = `#/audit?object=${user}`;
    const administrator = await stage.open({ at });
    await administrator.locator("tbody tr", { hasText: "monitoring" }).first().waitFor();
    const monitor = await stage.open({ at, user, password: "x" });
    await monitor.getByText("No such change is recorded.").waitFor();
  },
};
