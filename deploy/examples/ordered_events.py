#!/usr/bin/env python3
"""Ordered events: three workers share one queue, and each account's events are handled in order. Halfway, a node is killed."""

import sys
import time
from collections import Counter
from contextlib import closing
from functools import partial

from client import Publisher, connect, consume
from demo import Demo, Tally

QUEUE = "example.accounts"
ACCOUNTS, STEPS = 5, 40

# Stands for a database that all workers share: the last step of each account.
last_step, handled, out_of_order = Counter(), set(), []
tally = Tally("Events")


def apply_event(message_id, body):
    account, step = body.decode().split()
    time.sleep(0.01)  # the work takes a while
    # An event can come twice, but never after the account's next one.
    if int(step) not in (last_step[account], last_step[account] + 1):
        out_of_order.append(message_id)
    last_step[account] = int(step)
    handled.add(message_id)
    tally.count(message_id)


with Demo(queues=[QUEUE]) as demo:
    with connect(demo.urls(first=1)) as connection:
        connection.channel().queue_declare(
            QUEUE,
            durable=True,
            arguments={
                "x-queue-type": "quorum",
                "x-message-group-by": "header:account",
                # If a worker's node freezes, its accounts go to other workers after 5 s, and not after a minute.
                # The price: a worker that is only cut off may still be at work on an event that another one gets.
                "x-consumer-disconnected-timeout": 5_000,
                # A publisher that has lost a confirm sends its event again. For ten minutes, the queue drops that repeat.
                "x-message-deduplication": True,
                "x-cache-ttl": 600_000,
            },
        )

    # A worker whose node dies goes on with the events that it holds, beside the one that gets them next. These stay connected.
    # Each prefetches only one event, so that a slow one holds up no other account.
    for node in 2, 3, 2:
        demo.in_background(partial(consume, prefetch=1), demo.urls(first=node), QUEUE, apply_event)
    print(
        f"Publishing {STEPS} events for each of {ACCOUNTS} accounts through node 1, for three workers"
    )

    confirmed = []
    with closing(Publisher(demo.urls(first=1))) as publisher:
        for account in (f"account-{number}" for number in range(1, ACCOUNTS + 1)):
            for step in range(1, STEPS + 1):
                message_id = f"{account}/{step}"
                headers = {"account": account, "x-deduplication-header": message_id}
                publisher.publish("", QUEUE, f"{account} {step}", message_id, headers)
                confirmed.append(message_id)
                if len(confirmed) == ACCOUNTS * STEPS // 2:
                    demo.kill_node_1(
                        f"after {message_id}: it leads the queue, and has the publisher"
                    )

    tally.check(confirmed, handled)
    if out_of_order:
        sys.exit(f"Out of order: {out_of_order}")
    print("Each account's events were handled in order")
