#!/usr/bin/env python3
"""Publish/subscribe: each of three subscribers gets every event. Halfway, the node that leads their queues is killed."""

from contextlib import closing

from client import Publisher, connect, consume
from demo import Demo, Tally

EXCHANGE = "example.orders"
EVENTS = 200


class Subscriber:
    """Adds up the amounts of all orders. Adding is not idempotent, so it remembers which events it has applied."""

    def __init__(self, name):
        self.queue = f"example.{name}"
        # In a database, change both in one transaction.
        self.total, self.applied = 0, set()
        self.tally = Tally(name.capitalize())

    def handle(self, message_id, body):
        # The flag `redelivered` is not enough: an event that the publisher has sent again comes without it.
        if message_id not in self.applied:
            self.total += int(body)
            self.applied.add(message_id)
        self.tally.count(message_id)


subscribers = [Subscriber("billing"), Subscriber("shipping"), Subscriber("statistics")]

with Demo(queues=[subscriber.queue for subscriber in subscribers], exchanges=[EXCHANGE]) as demo:
    with connect(demo.urls(first=1)) as connection:
        channel = connection.channel()
        channel.exchange_declare(EXCHANGE, "fanout", durable=True)
        # A durable queue keeps the events while its subscriber reconnects. An exclusive one would end with the connection.
        for subscriber in subscribers:
            channel.queue_declare(
                subscriber.queue, durable=True, arguments={"x-queue-type": "quorum"}
            )
            channel.queue_bind(subscriber.queue, EXCHANGE, routing_key="")

    for node, subscriber in enumerate(subscribers, start=1):
        demo.in_background(consume, demo.urls(first=node), subscriber.queue, subscriber.handle)
    print(f"Publishing {EVENTS} events through node 1, for a subscriber on each node")

    confirmed, total = [], 0
    with closing(Publisher(demo.urls(first=1))) as publisher:
        for amount in range(1, EVENTS + 1):
            message_id = f"order-{amount}"
            publisher.publish(
                EXCHANGE, "", str(amount), message_id
            )  # confirmed when all three queues have it
            confirmed.append(message_id)
            total += amount
            if amount == EVENTS // 2:
                demo.kill_node_1(
                    f"after {message_id}: it leads the queues, and has the publisher and a subscriber"
                )

    for subscriber in subscribers:
        subscriber.tally.check(confirmed, subscriber.applied)
        if subscriber.total != total:
            raise SystemExit(f"{subscriber.queue} has a total of {subscriber.total}, not {total}")
    print(f"Each subscriber has the publisher's total, {total}")
