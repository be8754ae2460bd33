#!/usr/bin/env python3
"""A work queue over STOMP, with stomp.py: receipts for the sender, and acks from the workers. Halfway, a node is killed."""

import logging
import queue
from contextlib import suppress

import stomp
from stomp.exception import ConnectFailedException, NotConnectedException

from demo import Demo, Tally

QUEUE = "example.stomp-jobs"
JOBS = 200
LOST = (OSError, NotConnectedException)

logging.getLogger("stomp.py").setLevel(logging.CRITICAL)
results = {}
tally = Tally("Jobs")


class Client(stomp.ConnectionListener):
    """A connection to the first node that accepts."""

    def __init__(self, nodes):
        self.frames = queue.Queue()
        self.on_message = self.on_receipt = self.on_error = self.frames.put
        self.on_disconnected = lambda: self.frames.put(None)
        # Without `vhost`, stomp.py asks for a virtual host that has the name of the machine.
        self.stomp = stomp.Connection12(
            nodes, vhost="/", heartbeats=(10000, 10000), reconnect_attempts_max=60
        )
        self.stomp.set_listener("frames", self)
        self.stomp.connect("guest", "guest", wait=True)

    def receive(self, timeout=None):
        """The next MESSAGE or RECEIPT."""
        frame = self.frames.get(timeout=timeout)
        if frame is None:
            raise NotConnectedException()
        if frame.cmd == "ERROR":
            raise RuntimeError(f"{frame.headers['message']}: {frame.body}")
        return frame


def connect(nodes):
    try:
        return Client(nodes)
    except (*LOST, ConnectFailedException):
        # A dying node can still accept a connection, and stomp.py then tries no other.
        return Client(nodes[1:] + nodes[:1])


def send(client, nodes, job, body):
    """Returns when the cluster has stored the job, with the client to use from then on."""
    while True:
        try:
            # The broker sets `message-id` itself, for each delivery. `amqp-message-id` is the sender's.
            client.stomp.send(
                f"/queue/{QUEUE}",
                body,
                headers={"persistent": "true", "amqp-message-id": job, "receipt": job},
            )
            client.receive()
            return client
        except LOST:
            # Without a receipt, the job may or may not be stored. Sending it again risks a repeat, but never a loss.
            logging.warning("The sender has lost its connection, and sends %s again", job)
            client = connect(nodes)


def work(nodes, stop):
    while not stop.is_set():
        client = connect(nodes)
        try:
            # Without a prefetch count, one worker takes the whole backlog.
            client.stomp.subscribe(
                f"/queue/{QUEUE}",
                id="jobs",
                ack="client-individual",
                headers={"prefetch-count": 10},
            )
            while not stop.is_set():
                with suppress(queue.Empty):
                    message = client.receive(timeout=0.1)
                    job = message.headers["amqp-message-id"]
                    results.setdefault(
                        job, int(message.body) ** 2
                    )  # a job can come twice: keep its first result
                    tally.count(job)
                    # Acknowledge after the work: if this process or its node dies first, the job comes again.
                    client.stomp.ack(message.headers["ack"])
            client.stomp.disconnect()
        except LOST:
            logging.warning("A worker has lost its connection, and connects again")


with Demo(queues=[QUEUE]) as demo:
    for node in 1, 2, 3:
        demo.in_background(work, demo.stomp_addresses(first=node))
    print(f"Sending {JOBS} jobs through node 1, for a worker on each node")

    nodes, confirmed = demo.stomp_addresses(first=1), []
    sender = connect(nodes)
    for number in range(1, JOBS + 1):
        sender = send(sender, nodes, f"job-{number}", str(number))
        confirmed.append(f"job-{number}")
        if number == JOBS // 2:
            demo.kill_node_1(f"after job-{number}: it has the sender and a worker")
    sender.stomp.disconnect()

    tally.check(confirmed, results)
