#!/usr/bin/env python3
"""A work queue: three workers share the jobs of one queue. Halfway, the node that leads the queue is killed."""

import time
from contextlib import closing

from client import Publisher, connect, consume
from demo import Demo, Tally

QUEUE = "example.jobs"
JOBS = 200

# Stands for a database table that all workers share, with the message id as its primary key.
results = {}
tally = Tally("Jobs")


def work(message_id, body):
    time.sleep(0.01)  # the job takes a while
    # A job can come twice, even to two workers at once. Only its first result is stored: INSERT … ON CONFLICT DO NOTHING.
    results.setdefault(message_id, int(body) ** 2)
    tally.count(message_id)


with Demo(queues=[QUEUE]) as demo:
    # The node through which a queue is declared becomes its leader.
    with connect(demo.urls(first=1)) as connection:
        connection.channel().queue_declare(
            QUEUE, durable=True, arguments={"x-queue-type": "quorum"}
        )

    for node in 1, 2, 3:
        demo.in_background(consume, demo.urls(first=node), QUEUE, work)
    print(f"Publishing {JOBS} jobs through node 1, for a worker on each node")

    confirmed = []
    with closing(Publisher(demo.urls(first=1))) as publisher:
        for number in range(1, JOBS + 1):
            # The id names the job, not the attempt to publish it: an order number, or a UUID that is stored with the job.
            message_id = f"job-{number}"
            publisher.publish("", QUEUE, str(number), message_id)
            confirmed.append(message_id)
            if number == JOBS // 2:
                demo.kill_node_1(
                    f"after {message_id}: it leads the queue, and has the publisher and a worker"
                )

    tally.check(confirmed, results)
