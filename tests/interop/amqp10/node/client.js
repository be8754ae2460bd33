// rhea: credit by hand, drain, each outcome, small frames, the anonymous terminus and a dynamic queue.
const assert = require("node:assert/strict");
const { on, once } = require("node:events");
const rhea = require("rhea");

const { hostname: host, port, username, password } = new URL(process.env.AMQP_URLS.split(",")[0]);
const queue = `interop.${process.env.RUN_ID}.rhea`;
const address = `/queues/${queue}`;

/** A function that waits for the receiver's next delivery. */
function inbox(receiver) {
  const events = on(receiver, "message");
  return async () => (await events.next()).value[0];
}

async function send(sender, message, outcome = "accepted") {
  sender.send({ durable: true, ...message });
  await once(sender, outcome);
}

/** Declares or deletes the queue through the HTTP API, as rhea cannot open a pair of links to the management node. */
async function manage(method, body) {
  const headers = { authorization: `Basic ${btoa(`${username}:${password}`)}` };
  assert.ok(
    (
      await fetch(`http://${host}:1${port}/api/queues/%2F/${queue}`, {
        method,
        headers,
        body: JSON.stringify(body),
      })
    ).ok,
  );
}

async function main() {
  await manage("PUT", { durable: true, arguments: { "x-queue-type": "quorum" } });
  const connection = rhea.connect({
    host,
    port,
    username,
    password,
    reconnect: false,
    max_frame_size: 1024,
    idle_time_out: 60_000,
  });
  const sender = connection.open_sender(address);
  await once(sender, "sendable");
  const bodies = [
    { order: 1, items: ["tea", null, 2.5] },
    "long ".repeat(50_000),
    Buffer.from([0, 255]),
  ];
  for (const body of bodies) await send(sender, { body });
  const receiver = connection.open_receiver({
    source: address,
    credit_window: 0,
    autoaccept: false,
  });
  const next = inbox(receiver);
  const take = async (body, failures) => {
    // Let rhea write the previous settlement first.
    await new Promise(setImmediate);
    receiver.add_credit(1);
    const { message, delivery } = await next();
    assert.deepEqual([message.body, message.delivery_count ?? 0], [body, failures]);
    return delivery;
  };
  (await take(bodies[0], 0)).release();
  (await take(bodies[0], 0)).modified({ delivery_failed: true });
  (await take(bodies[0], 1)).accept();
  (await take(bodies[1], 0)).reject({ condition: "shop:too-long" });
  receiver.add_credit(10);
  receiver.drain_credit();
  await once(receiver, "receiver_drained");
  assert.deepEqual((await next()).message.body, bodies[2]);
  await send(sender, { body: "for a link with credit" });
  const other = connection.open_receiver(address);
  const nextOfOther = inbox(other);
  assert.equal((await nextOfOther()).message.body, "for a link with credit");
  receiver.close();
  assert.deepEqual((await nextOfOther()).message.body, bodies[2]);

  const dynamic = connection.open_receiver({
    source: { dynamic: true, capabilities: ["temporary-queue"] },
  });
  const reply = inbox(dynamic);
  const anonymous = connection.open_sender({ target: {} });
  await Promise.all([once(dynamic, "receiver_open"), once(anonymous, "sendable")]);
  await send(anonymous, { to: "/exchanges/amq.direct/nobody", body: "" }, "released");
  await send(anonymous, { to: "/exchanges/missing", body: "" }, "rejected");
  await send(anonymous, { to: dynamic.source.address, body: "reply" });
  assert.equal((await reply()).message.body, "reply");

  await Promise.all([
    manage("DELETE"),
    once(sender, "sender_error"),
    once(other, "receiver_error"),
  ]);
  assert.equal(sender.error.condition, "amqp:resource-deleted");
  connection.close();
  await once(connection, "connection_close");
  process.exit(0);
}

// Node.js also exits when a lost connection leaves it nothing to wait for.
process.exitCode = 1;
main();
