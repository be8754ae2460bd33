#!/usr/bin/env python3
"""Moves a busy virtual host from a RabbitMQ to the cluster of deploy/cluster.sh, with `warrenctl migrate`: once without
faults, and then with a node killed as each stage begins.

The vhost has twenty queues with backlogs, topic and fanout bindings, a retry loop, both kinds of RPC, a private
subscriber and a single active consumer. Its applications keep running, and change their address in random order.
No confirmed message may be lost, and every repeat that no publisher has sent must be marked. Without faults, the order
must hold unless the account says otherwise.

This program needs pika, and RabbitMQ no plugin but its management. WARREN_TEST_USER and WARREN_TEST_PASSWORD name an
administrator of RabbitMQ (guest), and WARREN_CLUSTER_DIR the cluster. The last line is `N passed, N failed`.
"""

import argparse
import collections
import contextlib
import json
import os
import random
import secrets
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from urllib.parse import quote

import pika

from bridges import PASSWORD, QUORUM, USER, Broker, Failed, Vhost, expect, until

TOP = Path(__file__).resolve().parents[2]
CLUSTER = Path(os.environ.get("WARREN_CLUSTER_DIR", TOP / ".cluster"))
NODES = (1, 2, 3)
STAGES = ("Copying", "Relaying", "Locking", "Moving", "Draining")
# Each has a backlog. The first four are bound to the fanout exchange too, and the last has no consumer until the end.
QUEUES = ["q%02d" % number for number in range(20)]
FANNED, ARCHIVE, SINGLE = QUEUES[:4], QUEUES[-1], QUEUES[-2]
RETRIES = 3
DIRECT_REPLY = "amq.rabbitmq.reply-to"


def cluster(*words):
    return subprocess.run([TOP / "deploy/cluster.sh", *map(str, words)], capture_output=True, text=True, check=False)


class Application(threading.Thread):
    """Connects to one of its addresses, again whenever it has to, and iterates over `work(channel)`."""

    def __init__(self, name, vhost, work):
        super().__init__(daemon=True, name=name)
        self.vhost, self.work, self.addresses = vhost.name, work, [vhost.broker.amqp]
        self.address, self.refusals = None, []
        self.start()

    def run(self):
        while addresses := self.addresses:
            address = random.choice(addresses)
            parameters = pika.URLParameters("amqp://{0}:{0}@{1}/{0}".format(self.vhost, address))
            parameters.client_properties = {"connection_name": self.name}
            try:
                with pika.BlockingConnection(parameters) as connection:
                    for pause_s in self.work(connection.channel()):
                        self.address = address
                        connection.sleep(pause_s)
                        if addresses is not self.addresses:
                            break
            except (pika.exceptions.AMQPError, OSError) as error:
                self.refusals += [error] * any(code in repr(error) for code in ("(403)", "(404)", "(406)", "(530)"))
                time.sleep(0.05)

    def stop(self):
        self.addresses = []
        self.join()


class Shop:
    """The vhost's applications, and what they have seen. A body is `SERIES NUMBER`, padded with spaces."""

    def __init__(self, old):
        self.old, self.is_slow, self.pause_s = old, True, 0
        self.confirmed, self.received = collections.defaultdict(set), collections.defaultdict(collections.Counter)
        self.counts, self.last, self.faults, self.unordered = collections.Counter(), {}, [], set()

    def fill(self, messages, size):
        old = self.old
        old.channel.exchange_declare("orders", "topic", durable=True)
        old.channel.exchange_declare("news", "fanout", durable=True)
        old.channel.exchange_declare("again", "topic", durable=True, internal=True)
        for at, queue in enumerate(QUEUES):
            arguments = {"x-single-active-consumer": queue == SINGLE, **(QUORUM if at % 2 else {})}
            old.declare(queue, arguments, "orders", queue + ".*")
        for queue in FANNED:
            old.channel.queue_bind(queue, "news")
        old.declare("jobs", {"x-dead-letter-exchange": "again", **QUORUM}, "orders", "jobs.*")
        old.declare("retry", {"x-dead-letter-exchange": "orders", "x-message-ttl": 1500}, "again", "jobs.*")
        old.declare("calls")
        channel = old.channel.connection.channel()
        for number in range(messages):
            queue, body = QUEUES[number % len(QUEUES)], b"backlog %d" % number
            channel.basic_publish("orders", queue + ".x", body.ljust(size), pika.BasicProperties(delivery_mode=2, user_id=USER))
            self.confirmed[queue].add(body)
        until("the backlog is stored", lambda: sum(map(old.ready, QUEUES)) == messages)
        old.channel.connection.close()

    def publisher(self, series, queues):
        confirmed_at = None

        def work(channel):
            nonlocal confirmed_at
            channel.confirm_delivery()
            while True:
                self.counts[series] += 1
                queue, body = random.choice(queues), ("%s %d" % (series, self.counts[series])).encode()
                exchange, reached = ("news", queues) if series == "news" else ("orders", [queue])
                channel.basic_publish(exchange, queue + ".x", body, pika.BasicProperties(delivery_mode=2, user_id=self.old.name))
                for queue in reached:
                    self.confirmed[queue].add(body)
                self.pause_s = max(self.pause_s, time.monotonic() - (confirmed_at or time.monotonic()))
                confirmed_at = time.monotonic()
                yield 0.02

        return work

    def take(self, channel, method, properties, body):
        queue, body = method.consumer_tag, body.rstrip()
        series, number = body.split()
        address = (method.exchange, method.routing_key if series != b"news" else queue + ".x", properties.user_id)
        if address != ("news" if series == b"news" else "orders", queue + ".x", USER if series == b"backlog" else self.old.name):
            self.faults.append("%s in %s has %s" % (body, queue, address))
        if queue == "jobs":
            deaths = (properties.headers or {}).get("x-death", [])
            rejections = sum(death["count"] for death in deaths if death["reason"] == "rejected")
            # A repeat goes round beside its original, and a dead letter has no mark.
            self.last[body, "repeat"] = self.last.get((body, "repeat")) or method.redelivered
            if rejections != self.last.get(body, -1) + 1 and not self.last[body, "repeat"]:
                self.faults.append("%s has %d deaths after %s" % (body, rejections, self.last.get(body)))
            self.last[body] = rejections
            if rejections < RETRIES:
                return channel.basic_reject(method.delivery_tag, requeue=False)
        elif not self.received[queue][body]:
            is_late = int(number) < self.last.get((queue, series), 0) or (series == b"backlog" and (queue, b"orders") in self.last)
            # When one of two consumers leaves, the other is active before the messages of the first are back.
            if is_late and not (queue == SINGLE and method.redelivered):
                self.unordered.add(queue)
            self.last[queue, series] = int(number)
        elif not method.redelivered:
            self.faults.append("%s in %s is repeated without the flag" % (body, queue))
        self.received[queue][body] += 1
        return channel.basic_ack(method.delivery_tag)

    def worker(self, queues):
        def work(channel):
            waiting = collections.deque()
            channel.basic_qos(prefetch_count=20)
            for queue in queues:
                channel.basic_consume(queue, lambda *delivery: waiting.append(delivery), consumer_tag=queue)
            while True:
                for _ in range(min(len(waiting), 1 if self.is_slow and queues != ["jobs"] else len(waiting))):
                    self.take(*waiting.popleft())
                yield 0.05 if self.is_slow else 0.002

        return work

    def server(self, channel):
        channel.basic_consume("calls", lambda _, __, asked, body: channel.basic_publish("", asked.reply_to, body), auto_ack=True)
        while True:
            yield 0.05

    def private(self, name):
        def work(channel):
            queue = DIRECT_REPLY if name == "direct caller" else channel.queue_declare("", exclusive=True).method.queue
            channel.basic_consume(queue, lambda *_: self.counts.update([name]), auto_ack=True)
            if name == "subscriber":
                channel.queue_bind(queue, "news")
            while True:
                if name != "subscriber":
                    channel.basic_publish("", "calls", b"call", pika.BasicProperties(reply_to=queue))
                yield 0.05

        return work

    def start(self):
        works = {series: self.publisher(series, queues) for series, queues in (("orders", QUEUES), ("news", FANNED), ("jobs", ["jobs"]))}
        works |= {name: self.private(name) for name in ("caller", "direct caller", "subscriber")}
        self.watched = list(works)
        shares = (QUEUES[:9], QUEUES[9:18], [SINGLE], [SINGLE], ["jobs"])
        works |= {"worker %d" % at: self.worker(queues) for at, queues in enumerate(shares)}
        return [Application(name, self.old, work) for name, work in {**works, "server": self.server}.items()]

    def goes_on(self, when):
        before = self.counts.copy()
        until("the applications work " + when, lambda: all(self.counts[name] > before[name] + 3 for name in self.watched))


class Killer(threading.Thread):
    """Kills a node when a stage begins: the one that drives the migration, or at first the one that runs the command."""

    def __init__(self, stage):
        super().__init__(daemon=True)
        self.stage, self.node, self.has_killed = stage, None, False
        self.logs = {node: open(CLUSTER / ("node%d/log" % node), errors="replace") for node in NODES}
        for log in self.logs.values():
            log.seek(0, os.SEEK_END)
        self.start()

    def run(self):
        while self.stage and not self.has_killed:
            time.sleep(0.005)
            for node, line in [(node, line) for node, log in self.logs.items() for line in log if "entered a stage" in line]:
                self.node = self.node if "Locking" in line else node
                if self.stage in line:
                    # Within the stage's work, not only before it.
                    time.sleep(random.uniform(0, 1.5 if self.stage == "Moving" else 0.15))
                    os.kill(int((CLUSTER / ("node%d/pid" % self.node)).read_text().split()[0]), signal.SIGKILL)
                    self.has_killed = True
                    return


def move(options, stage, undo):
    old = undo.enter_context(Vhost(Broker("RabbitMQ", *options.rabbitmq), "move-" + secrets.token_hex(4)))
    # The applications' user and password are the vhost's name.
    old.api("PUT", "users", body={"password": old.name, "tags": ""})
    old.api("PUT", "permissions", old.name, body={"configure": ".*", "write": ".*", "read": ".*"})
    undo.callback(old.api, "DELETE", "users")
    undo.callback(cluster, "ctl", "delete_user", old.name)
    undo.callback(cluster, "ctl", "delete_vhost", old.name)
    shop = Shop(old)
    shop.fill(options.messages, options.size)
    applications, killer = shop.start(), Killer(stage)
    undo.callback(lambda: [application.stop() for application in applications])
    undo.callback(lambda: killer.has_killed and cluster("start", killer.node))

    def migrate(*words):
        # A command is repeated if its node, or the one that leads the metadata, has died.
        for _ in range(3 if stage else 1):
            done = cluster("ctl", "--formatter", "json", "migrate", *words, "-p", old.name)
            if done.returncode == 0:
                return json.loads(done.stdout)[0]
        raise Failed("migrate %s: %s" % (words[0], done.stderr))

    shop.goes_on("with RabbitMQ")
    url = "http://%s:%s@%s" % (quote(USER, safe=""), quote(PASSWORD, safe=""), old.broker.http)
    estimate_ms = migrate("plan", url)["pause_ms"]
    migrate("start", url)
    base = int(dict(line.split("=") for line in (CLUSTER / "ports").read_text().split()).get("WARREN_AMQP_BASE", 5672))
    addresses = ["127.0.0.1:%d" % (base + node - 1) for node in NODES]
    for moved, application in enumerate(random.sample(applications, len(applications))):
        until("the status has the direct clients", lambda: len(migrate("status")["direct"]) == len(applications) - moved)
        application.addresses = addresses
        until("an application has moved", lambda: application.address in addresses)
        shop.goes_on("while they move")
    shop.pause_s = 0
    migrate("switch")
    shop.goes_on("with Warren")
    pause_s = shop.pause_s
    until("the migration ends by itself", lambda: time.sleep(0.5) or migrate("status")["state"] == "done")
    account = migrate("status")
    for publisher in applications[:3]:
        publisher.stop()
    shop.is_slow, old.broker = False, old.broker._replace(amqp=addresses[NODES.index(killer.node or 1) - 1])
    applications.append(Application("archivist", old, shop.worker([ARCHIVE])))
    lost = lambda: {queue: count for queue, bodies in shop.confirmed.items() if (count := len(bodies - set(shop.received[queue])))}
    with contextlib.suppress(Failed):
        until("all messages arrive", lambda: time.sleep(0.5) or not lost(), 120)
    overtaken = {row["queue"] for row in account["queues"] if "overtaken" in row["remark"]}
    repeats = sum(got.total() - len(got) for got in shop.received.values())
    figures = (sum(map(len, shop.confirmed.values())), repeats, pause_s, estimate_ms / 1000, len(overtaken))
    print("  %d confirmed, %d repeats; publishers paused for %.1f s (planned: %.1f s); %d queues opened early" % figures)
    expect("lost messages", lost(), {})
    expect("faults", shop.faults, [])
    expect("refusals", [refusal for application in applications for refusal in application.refusals], [])
    expect("a node was killed", killer.has_killed, bool(stage))
    expect("who has not come back", account["missing"], [])
    expect("the users of RabbitMQ's vhost", [row["user"] for row in old.api("GET", "vhosts", "permissions")], [USER])
    expect("messages in RabbitMQ", sum(row["messages"] for row in old.api("GET", "queues")), 0)
    expect("queues that moved too little", [row for row in account["queues"] if row["moved"] < row["found"] and row["queue"] != "retry"], [])
    if not stage:
        expect("queues out of order", shop.unordered - overtaken, set())


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rabbitmq", required=True, nargs=2, metavar=("AMQP", "HTTP"), help="HOST:PORT of its listeners")
    parser.add_argument("--messages", type=int, default=100_000, help="the backlog of all queues (%(default)s)")
    parser.add_argument("--size", type=int, default=256, help="the bytes in each of its messages (%(default)s)")
    parser.add_argument("--only", default="", metavar="TEXT", help="run only the cases whose names contain this")
    options = parser.parse_args()
    passed = failed = 0
    for stage in (None, *STAGES):
        name = "a node is killed in the stage " + stage if stage else "no faults"
        if options.only not in name:
            continue
        try:
            with contextlib.ExitStack() as undo:
                move(options, stage, undo)
        except Failed as error:
            failed += 1
            print("FAILED %s: %s" % (name, error), flush=True)
        else:
            passed += 1
            print("ok     " + name, flush=True)
    print("%d passed, %d failed" % (passed, failed))
    return 1 if failed or not passed else 0


if __name__ == "__main__":
    sys.exit(main())
