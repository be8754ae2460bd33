"""What only a demonstration needs: it kills a node of deploy/cluster.sh, counts the messages, and cleans up."""

import logging
import re
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from client import connect

CLUSTER_SH = Path(__file__).resolve().parent.parent / "cluster.sh"
# A message counts as missing if it has not arrived this long after the last confirm.
PATIENCE_S = 30


def cluster_sh(*arguments):
    """Runs deploy/cluster.sh, and returns its output. Exits if it fails."""
    done = subprocess.run([CLUSTER_SH, *arguments], capture_output=True, text=True)
    if done.returncode:
        sys.exit(done.stderr.strip())
    return done.stdout


class Demo:
    """A `with` block that starts and ends with all nodes running, and without the named queues and exchanges."""

    def __init__(self, queues, exchanges=()):
        self.queues, self.exchanges = queues, exchanges
        self.threads, self.consumers, self.stop = ThreadPoolExecutor(), [], threading.Event()
        self.is_killed = False
        logging.basicConfig(stream=sys.stdout, format="%(message)s")
        logging.getLogger("pika").setLevel(logging.CRITICAL)
        status = cluster_sh("status")
        self.addresses = re.findall(r"^node \d: pid \d+, AMQP (\S+)$", status, re.MULTILINE)
        self.stomp_listener = re.search(
            r"port: (\d+), protocol: stomp,", status
        )  # that of node 1; the next ports follow
        if len(self.addresses) < 3 or re.search(
            r"^node \d: (down|.*frozen)$", status, re.MULTILINE
        ):
            sys.exit("The examples need three or more nodes, all running: deploy/cluster.sh up")

    def urls(self, first):
        """The URLs of all nodes, beginning with that of node number `first`."""
        urls = [f"amqp://guest:guest@{address}/%2F?heartbeat=10" for address in self.addresses]
        return urls[first - 1 :] + urls[: first - 1]

    def stomp_addresses(self, first):
        """The host and the STOMP port of all nodes, beginning with those of node number `first`."""
        if not self.stomp_listener:
            sys.exit(
                "This cluster has no STOMP: deploy/cluster.sh down && WARREN_STOMP_BASE=61613 deploy/cluster.sh up"
            )
        addresses = [
            ("127.0.0.1", int(self.stomp_listener[1]) + at) for at in range(len(self.addresses))
        ]
        return addresses[first - 1 :] + addresses[: first - 1]

    def in_background(self, consume, *arguments):
        """Runs a consumer in a thread until the block ends. In production, it would be a process of its own."""
        self.consumers.append(self.threads.submit(consume, *arguments, self.stop))

    def kill_node_1(self, when):
        print(f"Killing node 1 {when}")
        self.is_killed = True
        cluster_sh("kill", "1")

    def delete_all(self):
        with connect(self.urls(first=1)) as connection:
            channel = connection.channel()
            for exchange in self.exchanges:
                channel.exchange_delete(exchange)
            for queue in self.queues:
                channel.queue_delete(queue)

    def __enter__(self):
        self.delete_all()
        return self

    def __exit__(self, *_):
        self.stop.set()
        if self.is_killed:
            cluster_sh("start", "1")
            print("Node 1 runs again")
        self.threads.shutdown()
        self.delete_all()
        for consumer in self.consumers:
            consumer.result()  # raises the exception that has ended a consumer, if any


class Tally:
    """Counts the deliveries of each message id."""

    def __init__(self, name):
        self.name, self.deliveries, self.changed = name, Counter(), threading.Condition()

    def count(self, message_id):
        with self.changed:
            self.deliveries[message_id] += 1
            self.changed.notify()

    def check(self, confirmed, results):
        """Waits for the confirmed message ids, and prints the balance. Exits if `results` lacks one of them."""
        with self.changed:
            self.changed.wait_for(lambda: all(one in results for one in confirmed), PATIENCE_S)
            missing = [one for one in confirmed if one not in results]
            repeats = sum(self.deliveries.values()) - len(self.deliveries)
        balance = f"{len(confirmed)} confirmed, {len(results)} handled, {len(missing)} missing"
        print(f"{self.name}: {balance}; repeats ignored: {repeats}")
        if missing:
            sys.exit(f"Missing: {', '.join(missing)}")
