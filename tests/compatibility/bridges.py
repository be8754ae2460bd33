#!/usr/bin/env python3
"""Links a RabbitMQ and a Warren with each kind of shovel and federation link, run by either of them.

RabbitMQ needs the plugins rabbitmq_shovel_management and rabbitmq_federation_management, and this program needs pika.
Each broker must reach both AMQP addresses as they are given here.
WARREN_TEST_USER and WARREN_TEST_PASSWORD name an administrator of both (guest). Cases use vhosts of their own, and
delete them afterwards. The last line is `N passed, N failed`.
"""

import argparse
import base64
import collections
import contextlib
import http.client
import json
import os
import secrets
import subprocess
import sys
import time
from urllib.parse import quote

import pika

USER, PASSWORD = (
    os.environ.get("WARREN_TEST_USER", "guest"),
    os.environ.get("WARREN_TEST_PASSWORD", "guest"),
)
PATIENCE_S = 60
MESSAGES = 200
QUORUM = {"x-queue-type": "quorum"}

Broker = collections.namedtuple("Broker", "name amqp http")


class Failed(Exception):
    """A broker did not do what the case expects."""


def expect(what, found, expected):
    if found != expected:
        raise Failed("%s: expected %.300r, found %.300r" % (what, expected, found))


def until(what, is_so, within_s=PATIENCE_S):
    deadline = time.monotonic() + within_s
    while not is_so():
        if time.monotonic() > deadline:
            raise Failed("not within %d s: %s" % (within_s, what))
        time.sleep(0.05)


class Vhost:
    """A new virtual host of a broker, with a channel in confirm mode."""

    def __init__(self, broker, name):
        self.broker, self.name = broker, name
        self.local = "amqp:///" + name
        self.remote = "amqp://%s:%s@%s/%s" % (
            quote(USER, safe=""),
            quote(PASSWORD, safe=""),
            broker.amqp,
            name,
        )

    def __enter__(self):
        self.api("PUT", "vhosts", body={})
        self.api("PUT", "permissions", USER, body={"configure": ".*", "write": ".*", "read": ".*"})
        self.channel = self.connect()
        return self

    def __exit__(self, kind, error, _):
        if isinstance(error, Failed):
            # A RabbitMQ without the plugins has no such lists.
            with contextlib.suppress(Failed):
                print(
                    "  %s: %s %s"
                    % (
                        self.broker.name,
                        self.api("GET", "shovels"),
                        self.api("GET", "federation-links"),
                    )
                )
        with contextlib.suppress(pika.exceptions.AMQPError):
            self.channel.connection.close()
        self.api("DELETE", "vhosts")

    def connect(self):
        channel = pika.BlockingConnection(
            pika.URLParameters(self.remote + "?heartbeat=0")
        ).channel()
        channel.confirm_delivery()
        return channel

    def api(self, method, kind, *names, body=None):
        """Sends a request to /api/KIND/VHOST/NAMES, and returns the response's JSON."""
        path = "/".join(["/api", kind] + [quote(name, safe="") for name in (self.name, *names)])
        credentials = base64.b64encode(("%s:%s" % (USER, PASSWORD)).encode()).decode()
        headers = {"authorization": "Basic " + credentials, "content-type": "application/json"}
        with contextlib.closing(
            http.client.HTTPConnection(self.broker.http, timeout=PATIENCE_S)
        ) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        if response.status >= 300:
            raise Failed(
                "%s: %s %s: %d %s" % (self.broker.name, method, path, response.status, text)
            )
        return json.loads(text or "null")

    def set(self, component, name, value):
        self.api("PUT", "parameters/" + component, name, body={"value": value})

    def shovel(self, source, destination, keys):
        """Sets a shovel in this vhost; an end that is this vhost gets a local URI."""
        source, destination = (
            end.local if end is self else end.remote for end in (source, destination)
        )
        self.set("shovel", "shovel", {"src-uri": source, "dest-uri": destination, **keys})

    def federate(self, upstream, apply_to, pattern, keys=()):
        self.set("federation-upstream", "old", {"uri": upstream.remote, **dict(keys)})
        policy = {
            "pattern": pattern,
            "apply-to": apply_to,
            "definition": {"federation-upstream": "old"},
        }
        self.api("PUT", "policies", "federate", body=policy)

    def declare(self, queue, arguments=None, exchange=None, key=None):
        self.channel.queue_declare(queue, durable=True, arguments=arguments)
        if exchange:
            self.channel.queue_bind(queue, exchange, key)

    def ready(self, queue):
        return self.channel.queue_declare(queue, passive=True).method.message_count

    def is_bound(self, exchange, key):
        return any(
            (row["source"], row["routing_key"]) == (exchange, key)
            for row in self.api("GET", "bindings")
        )

    def publish(self, exchange, key, count=MESSAGES):
        for number in range(count):
            properties = pika.BasicProperties(
                delivery_mode=2, correlation_id=b"\xff\xfe", headers={"number": number}
            )
            self.channel.basic_publish(exchange, key, str(number), properties)

    def take(self, queue, count=MESSAGES):
        """Consumes what `publish` sent, checks that it is complete and in order, and returns the last headers."""
        deliveries = self.channel.consume(queue, inactivity_timeout=PATIENCE_S)
        for number, (method, properties, body) in zip(range(count), deliveries):
            if method is None:
                raise Failed("%d of %d messages arrived in %s" % (number, count, queue))
            found = (body.decode(), properties.headers["number"], properties.correlation_id)
            expect("a message in " + queue, found, (str(number), number, b"\xff\xfe"))
            self.channel.basic_ack(method.delivery_tag)
        self.channel.cancel()
        expect("further messages in " + queue, self.ready(queue), 0)
        return properties.headers


def shovel_queue(runner, source, destination):
    for mode in ("on-confirm", "on-publish", "no-ack"):
        source.declare(mode, QUORUM)
        destination.declare(mode)
        source.publish("", mode)
        keys = {
            "src-queue": mode,
            "dest-queue": mode,
            "ack-mode": mode,
            "dest-add-forward-headers": True,
        }
        runner.shovel(source, destination, keys)
        expect("x-shovelled", destination.take(mode)["x-shovelled"][0]["src-queue"], mode)
    source.declare("once")
    destination.declare("once")
    source.publish("", "once")
    runner.shovel(
        source,
        destination,
        {"src-queue": "once", "dest-queue": "once", "src-delete-after": "queue-length"},
    )
    destination.take("once")
    until("the shovel deletes itself", lambda: not runner.api("GET", "parameters/shovel"))
    expect("messages left at the source", source.ready("once"), 0)


def shovel_exchange(runner, source, destination):
    destination.declare("q", exchange="amq.topic", key="a.b")
    runner.shovel(source, destination, {"src-exchange": "amq.topic", "src-exchange-key": "a.*"})
    until(
        "the shovel runs",
        lambda: any(row.get("state") == "running" for row in runner.api("GET", "shovels")),
    )
    source.publish("amq.topic", "a.b")
    destination.take("q")


def a_shovel_pushes_from_a_queue(runner, peer):
    shovel_queue(runner, runner, peer)


def a_shovel_pulls_from_a_queue(runner, peer):
    shovel_queue(runner, peer, runner)


def a_shovel_pushes_from_an_exchange(runner, peer):
    shovel_exchange(runner, runner, peer)


def a_shovel_pulls_from_an_exchange(runner, peer):
    shovel_exchange(runner, peer, runner)


def a_shovel_tells_a_new_stream_from_the_old_one(runner, peer):
    """Only Warren's shovel remembers its offset."""
    keys = {
        "src-queue": "log",
        "dest-queue": "copy",
        "src-consumer-args": {"x-stream-offset": "first"},
    }
    stopped = {**keys, "dest-uri": "amqp://127.0.0.1:1", "reconnect-delay": 0}
    runner.declare("copy")
    # Each letter is a message. A new stream is longer than the last one, or begins alike, or is shorter.
    for is_new, letters in (
        (True, "abc"),
        (False, "de"),
        (True, "fghijk"),
        (True, "flmnopq"),
        (True, "r"),
        (False, "s"),
    ):
        if is_new:
            peer.channel.queue_delete("log")
            # RabbitMQ 4.3 sometimes drops the next message of a channel that has published to the deleted stream.
            peer.channel.connection.close()
            peer.channel = peer.connect()
            peer.declare("log", {"x-queue-type": "stream"})
        for letter in letters:
            peer.channel.basic_publish("", "log", letter)
        runner.shovel(peer, runner, keys)
        until("the shovel has moved " + letters, lambda: runner.ready("copy") >= len(letters))

        runner.shovel(peer, runner, stopped)
        until(
            "the shovel is down",
            lambda: [row["state"] for row in runner.api("GET", "shovels")] == ["terminated"],
        )
        bodies = [
            runner.channel.basic_get("copy", auto_ack=True)[2] for _ in range(runner.ready("copy"))
        ]
        expect("the copies", b"".join(bodies).decode(), letters)


def an_exchange_is_federated(runner, peer):
    runner.channel.exchange_declare("events", "topic", durable=True)
    runner.declare("q", exchange="events", key="early")
    runner.federate(peer, "exchanges", "^events$")
    for key in ("early", "late"):
        runner.channel.queue_bind("q", "events", key)
        until("the binding is upstream", lambda: peer.is_bound("events", key))
        peer.publish("events", key)
        expect(
            "x-received-from",
            [hop["vhost"] for hop in runner.take("q")["x-received-from"]],
            [peer.name],
        )
    runner.channel.queue_unbind("q", "events", "early")
    until("the binding is gone upstream", lambda: not peer.is_bound("events", "early"))
    runner.api("DELETE", "policies", "federate")
    until("the upstream queue is deleted", lambda: not peer.api("GET", "queues"))


def two_exchanges_federate_each_other_without_a_loop(runner, peer):
    pairs = ((runner, peer), (peer, runner))
    for down, _ in pairs:
        down.channel.exchange_declare("events", "direct", durable=True)
        down.declare("q", exchange="events", key="all")
        down.channel.queue_bind("q", "events", down.name)
    for down, up in pairs:
        down.federate(up, "exchanges", "^events$", {"max-hops": 5})
    for down, up in pairs:
        until("the bindings are upstream", lambda: up.is_bound("events", down.name))
    # Links keep the order, so a message that came back would arrive before those of the next round.
    for sender in (runner, peer, runner):
        sender.publish("events", "all")
        runner.take("q")
        peer.take("q")


def a_queue_is_federated(runner, peer):
    for queue, arguments in (("classic", None), ("quorum", QUORUM)):
        peer.declare(queue, arguments)
        runner.declare(queue, arguments)
        peer.publish("", queue)
    runner.federate(peer, "queues", "^(classic|quorum)$")
    until(
        "both links run",
        lambda: [row["status"] for row in runner.api("GET", "federation-links")] == ["running"] * 2,
    )
    for queue in ("classic", "quorum"):
        expect("messages upstream without a consumer downstream", peer.ready(queue), MESSAGES)
        headers = runner.take(queue)
        expect(
            "headers",
            (headers["x-original-routing-key"], headers["x-received-from"][0]["queue"]),
            (queue, queue),
        )


def measure(perf, source, destination, count):
    """Returns the messages per second of a direct consumer and of a shovel, each on a backlog of 1 KiB messages."""

    def load(*arguments):
        command = [
            perf,
            "--uri",
            source.remote,
            "--queue-type",
            "quorum",
            "--quiet",
            "--json",
            "-",
            *arguments,
        ]
        return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)

    backlog = ("--publish-only", "--persistent", "--messages", str(count))
    load(*backlog)
    direct = load("--drain", "--prefetch", "1000")["consumed"]["per_s"]
    load(*backlog)
    destination.declare("moved", QUORUM)
    began = time.monotonic()
    source.shovel(source, destination, {"src-queue": "perf-1", "dest-queue": "moved"})
    until("the backlog is moved", lambda: destination.ready("moved") >= count, 10 * PATIENCE_S)
    return direct, count / (time.monotonic() - began)


@contextlib.contextmanager
def vhosts(*brokers):
    with contextlib.ExitStack() as stack:
        yield [
            stack.enter_context(Vhost(broker, "bridges-" + secrets.token_hex(4)))
            for broker in brokers
        ]


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    addresses = {"nargs": 2, "metavar": ("AMQP", "HTTP")}
    parser.add_argument(
        "--rabbitmq", required=True, help="HOST:PORT of its AMQP listener and HTTP API", **addresses
    )
    parser.add_argument("--warren", required=True, help="the same for Warren", **addresses)
    parser.add_argument(
        "--only", default="", metavar="TEXT", help="run only the cases whose names contain this"
    )
    parser.add_argument(
        "--measure", action="store_true", help="run no cases, but compare the rates on a backlog"
    )
    parser.add_argument(
        "--messages", type=int, default=100_000, help="the backlog to measure with (%(default)s)"
    )
    parser.add_argument(
        "--perf", default="warren-perf", metavar="PROGRAM", help="the path of warren-perf"
    )
    for name in ("rabbitmq", "warren"):
        parser.add_argument(
            "--second-" + name, help="where its measured shovel delivers (to itself)", **addresses
        )
    options = parser.parse_args()
    rabbitmq, warren = Broker("RabbitMQ", *options.rabbitmq), Broker("Warren", *options.warren)

    if options.measure:
        rates = {}
        for broker, second in (
            (warren, options.second_warren),
            (rabbitmq, options.second_rabbitmq),
        ):
            with vhosts(broker, Broker(broker.name, *second) if second else broker) as ends:
                direct, rates[broker] = measure(options.perf, *ends, options.messages)
            figures = (broker.name, direct, rates[broker], rates[broker] / direct)
            print("%s: a consumer takes %.0f/s, a shovel moves %.0f/s, %.2f of that" % figures)
        print(
            "Warren's shovel is %.1f times as fast as RabbitMQ's"
            % (rates[warren] / rates[rabbitmq])
        )
        return 0

    kinds = (
        a_shovel_pushes_from_a_queue,
        a_shovel_pulls_from_a_queue,
        a_shovel_pushes_from_an_exchange,
        a_shovel_pulls_from_an_exchange,
        an_exchange_is_federated,
        a_queue_is_federated,
    )
    cases = [
        (kind, *brokers) for kind in kinds for brokers in ((warren, rabbitmq), (rabbitmq, warren))
    ]
    cases.append((two_exchanges_federate_each_other_without_a_loop, warren, rabbitmq))
    cases.append((a_shovel_tells_a_new_stream_from_the_old_one, warren, rabbitmq))
    passed = failed = 0
    for case, runner, peer in cases:
        name = "%s: %s" % (runner.name, case.__name__.replace("_", " "))
        if options.only not in name:
            continue
        try:
            with vhosts(peer, runner) as (peers, own):
                case(own, peers)
        except (Failed, pika.exceptions.AMQPError) as error:
            failed += 1
            print("FAILED %s: %r" % (name, error), flush=True)
        else:
            passed += 1
            print("ok     " + name, flush=True)
    print("%d passed, %d failed" % (passed, failed))
    return 1 if failed or not passed else 0


if __name__ == "__main__":
    sys.exit(main())
