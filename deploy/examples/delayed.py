#!/usr/bin/env python3
"""Delayed messages: reminders wait in an exchange until they are due. Halfway, the node that leads the exchange is killed."""

import time
from contextlib import closing

from client import Publisher, connect, consume
from demo import Demo, Tally

EXCHANGE = "example.later"
QUEUE = "example.reminders"
REMINDERS = 100
DELAY_MS = 1000
# The clocks of the nodes and of this program each round to whole milliseconds.
ROUNDING_MS = 3

# How many milliseconds after its due time each reminder has first arrived, by message id.
late_ms = {}
tally = Tally("Reminders")


def now_ms():
    return time.time_ns() // 1_000_000


def remind(message_id, body):
    late_ms.setdefault(message_id, now_ms() - int(body))  # a repeat changes nothing
    tally.count(message_id)


with Demo(queues=[QUEUE], exchanges=[EXCHANGE]) as demo:
    # The exchange keeps its messages in a hidden replicated queue, led by the node through which it is declared.
    with connect(demo.urls(first=1)) as connection:
        channel = connection.channel()
        channel.exchange_declare(
            EXCHANGE, "x-delayed-message", durable=True, arguments={"x-delayed-type": "direct"}
        )
        channel.queue_declare(QUEUE, durable=True, arguments={"x-queue-type": "quorum"})
        channel.queue_bind(QUEUE, EXCHANGE, routing_key="reminder")

    demo.in_background(consume, demo.urls(first=2), QUEUE, remind)
    print(f"Publishing {REMINDERS} reminders through node 1, each with a delay of {DELAY_MS} ms")

    confirmed = []
    with closing(Publisher(demo.urls(first=1))) as publisher:
        for number in range(1, REMINDERS + 1):
            message_id, due_ms = f"reminder-{number}", now_ms() + DELAY_MS
            publisher.publish(
                EXCHANGE, "reminder", str(due_ms), message_id, headers={"x-delay": DELAY_MS}
            )
            confirmed.append(message_id)
            if number == REMINDERS // 2:
                demo.kill_node_1(
                    f"after {message_id}: it leads the exchange and the queue, and has the publisher"
                )

    tally.check(confirmed, late_ms)
    earliest, latest = min(late_ms.values()), max(late_ms.values())
    if earliest < -ROUNDING_MS:
        raise SystemExit(f"A reminder came {-earliest} ms early")
    print(f"None came early: they arrived {earliest} to {latest} ms after they were due")
