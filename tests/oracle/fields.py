"""Every field that RabbitMQ's HTTP API gives for the same objects must be in Warren's, unless the guide names it."""

import re
import time
from contextlib import closing

from client import LONG_MS, Client
from differences import differs, section
from harness import until

KINDS = ["classic", "quorum", "transient"]
PATHS = (
    [f"queues/{{vhost}}/{kind}" for kind in KINDS]
    + """
    queues/{vhost} queues/{vhost}/classic/bindings exchanges/{vhost} exchanges/{vhost}/in bindings/{vhost} consumers/{vhost}
    policies/{vhost} vhosts/{vhost} vhosts/{vhost}/connections vhosts/{vhost}/channels vhosts/{vhost}/permissions
    definitions/{vhost} users whoami overview""".split()
)


def names(value, ignored, prefix=""):
    """The dotted names of all fields. A list has those of all its items. A node's name is data, even as a key."""
    if isinstance(value, list):
        for item in value:
            yield from names(item, ignored, prefix)
    elif isinstance(value, dict):
        for key, item in value.items():
            if key.removesuffix("_details") not in ignored and "@" not in key:
                yield prefix + key
                yield from names(item, ignored, f"{prefix}{key}.")


def use(client):
    for kind in KINDS:
        client.declare(
            kind,
            kind,
            {
                "message-ttl": LONG_MS,
                "dead-letter-exchange": "in",
                "dead-letter-routing-key": "none",
            },
        )
        client.policy(kind, {"max-length": 100})
        client.send(client.worker(kind, 0).channel, kind, 1)
        client.publish(kind, 10, {"timestamp": 1})
        client.get(kind, 3)
        client.settle(kind, "ack", 1)
        client.consume(kind, 1, 2)

    # At times, RabbitMQ shows a `single_active_consumer_tag` for a quorum queue that has not asked for a single active
    # consumer. With this queue, the list of queues has that field on both brokers.
    client.declare("single", "classic", {"single-active-consumer": True})
    client.consume("single", 1, 2)


def missing_fields(brokers):
    """A line for each path where Warren lacks fields."""
    differs("http-fields")
    ignored = set(re.findall(r"`(\w+)`", section("Fields of the HTTP API")))

    def fields(client, path):
        return set(names(client.broker.call("GET", path.format(vhost=client.vhost)), ignored))

    with closing(Client(brokers[0])) as rabbitmq, closing(Client(brokers[1])) as warren:
        use(rabbitmq)
        use(warren)
        sampled = {"message_stats.ack", "messages_ready", "memory"}
        until(
            "RabbitMQ has statistics",
            lambda: all(sampled <= fields(rabbitmq, path) for path in PATHS[: len(KINDS)]),
        )
        wanted = {path: fields(rabbitmq, path) for path in PATHS}
        assert all(wanted.values()), wanted
        deadline = time.monotonic() + 20
        while wanted and time.monotonic() < deadline:
            wanted = {
                path: rest for path in wanted if (rest := wanted[path] - fields(warren, path))
            }
            time.sleep(0.5)
    outermost = {
        path: sorted(name for name in rest if name.rpartition(".")[0] not in rest)
        for path, rest in wanted.items()
    }
    return [f"/api/{path} lacks {', '.join(rest)}" for path, rest in outermost.items()]
