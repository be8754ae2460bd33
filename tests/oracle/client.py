"""Performs a program's steps on one broker, in a virtual host of its own, and records what its clients see.

A step is the name of a method of `Client`, and its arguments. Any list of steps is a program, so that any part of one
can be left out: a step does nothing if its queue is missing, or if its result would depend on a race.

The queue `q` is bound to the exchange `in` with the key `q`, and to the fanout exchange `to-q`.
"""

import itertools
import os
import signal
import time
from collections import defaultdict

import pika
from pika.exceptions import ChannelClosedByBroker

from differences import differs
from harness import until

# A TTL is either at most this, and its step waits for the expiry, or longer than any program runs.
SHORT_MS = 40
LONG_MS = 3_600_000
TIMEOUT_S = 120

next_vhost = map("v{}".format, itertools.count()).__next__


def describe(method, properties, body):
    """What is compared of a message."""
    headers = properties.headers or {}
    for death in headers.get("x-death", []):
        del death["time"]
    seen = dict(
        body=body.rstrip().decode(),
        size=len(body),
        exchange=method.exchange,
        key=method.routing_key,
    )
    if not ("x-death" in headers and differs("dead-letter-redelivered")):
        seen["redelivered"] = getattr(method, "redelivered", None)
    return seen | dict(priority=properties.priority, expiration=properties.expiration) | headers


def deaths(seen):
    return sum(death["count"] for death in seen.get("x-death", []))


class Order:
    """Follows a queue's deliveries, to tell whether its messages are settled in their original order."""

    def __init__(self):
        self.positions, self.requeued = {}, set()

    def delivered(self, seen):
        """The message's position: the number of its first delivery, and its priority."""
        position = self.positions.setdefault(
            (seen["body"], deaths(seen)), (len(self.positions), seen["priority"])
        )
        self.requeued.discard(position)
        return position

    @staticmethod
    def is_original(positions):
        return positions == sorted(positions) and len({priority for _, priority in positions}) <= 1

    def try_requeue(self, positions):
        if is_original := self.is_original([*sorted(self.requeued), *positions]):
            self.requeued.update(positions)
        return is_original


class Worker:
    """A channel that takes messages from one queue."""

    def __init__(self, client, queue, name):
        self.client, self.queue, self.channel = client, queue, client.consumer.channel()
        self.seen, self.unsettled = client.seen[f"{name} of {queue}"], {}
        self.channel.add_on_cancel_callback(lambda _: self.seen.append("cancelled"))

    def receive(self, _channel, method, properties, body):
        self.seen.append(describe(method, properties, body))
        self.unsettled[method.delivery_tag] = self.client.orders[self.queue].delivered(
            self.seen[-1]
        )

    def get(self, count):
        for _ in range(count):
            message = self.channel.basic_get(self.queue)
            assert message[0], "basic.get finds nothing, but messages are ready"
            self.receive(None, *message)

    def settle(self, outcome, count):
        """Sends a single method, so that no delivery comes between two settlements."""
        count = 1 if outcome.startswith("reject") else count
        tags = list(self.unsettled)[:count]
        positions = [self.unsettled.pop(tag) for tag in tags]
        if not tags:
            return
        if outcome == "nack" and not Order.is_original(positions) and differs("dead-letter-order"):
            outcome = "ack"
        if (
            outcome == "ack"
            or outcome.endswith("requeue")
            and not self.client.try_requeue(self.queue, positions)
        ):
            self.channel.basic_ack(tags[-1], multiple=True)
        elif outcome.startswith("nack"):
            self.channel.basic_nack(tags[-1], multiple=True, requeue=outcome.endswith("requeue"))
        else:
            self.channel.basic_reject(tags[-1], requeue=outcome.endswith("requeue"))

    def cancel(self):
        for tag in self.channel.consumer_tags:
            self.channel.basic_cancel(tag)


class Client:
    def __init__(self, broker):
        self.broker, self.vhost = broker, next_vhost()
        broker.call("PUT", f"vhosts/{self.vhost}", {})
        broker.call(
            "PUT", f"permissions/{self.vhost}/guest", dict(configure=".*", write=".*", read=".*")
        )
        addresses = (
            pika.ConnectionParameters("127.0.0.1", port, self.vhost, heartbeat=0)
            for port in broker.ports
        )
        self.connections = self.publisher, self.consumer, self.observer = list(
            map(pika.BlockingConnection, addresses)
        )
        self.control = self.observer.channel()
        self.control.exchange_declare("in", "topic", durable=True)
        self.queues, self.policies, self.workers, self.seen = (
            {},
            defaultdict(dict),
            {},
            defaultdict(list),
        )
        self.numbers, self.orders, self.has_priorities = (
            itertools.count(1),
            defaultdict(Order),
            False,
        )

    def close(self):
        for connection in self.connections:
            if connection.is_open:
                connection.close()
        self.broker.call("DELETE", f"vhosts/{self.vhost}")

    def applies(self, name, queue, *_):
        return (queue in self.queues) != (name == "declare")

    def perform(self, name, queue, *arguments):
        for seen in self.seen.values():
            seen.clear()
        try:
            getattr(self, name)(queue, *arguments)
        except ChannelClosedByBroker as closed:
            self.seen["refused"].append(closed.reply_code)

    def observe(self):
        """What the clients have seen since the last step began, and what the queues hold now."""
        state = {}
        for queue in list(self.queues):
            try:
                counts = self.counts(queue)
                state[f"ready in {queue}"] = [counts.message_count]
                is_special = self.busy_workers(queue) or self.is_single_active(queue)
                if not (self.is_quorum(queue) and is_special and differs("quorum-consumer-count")):
                    state[f"consumers of {queue}"] = [counts.consumer_count]
            except ChannelClosedByBroker:
                del self.queues[queue]
        self.consumer.process_data_events()
        return state | {name: list(seen) for name, seen in self.seen.items() if seen}

    def awaits_expiry(self):
        return any(self.is_delay(queue) and self.ready(queue) for queue in self.queues)

    def channel(self):
        if not self.control.is_open:
            self.control = self.observer.channel()
        return self.control

    def counts(self, queue):
        return self.channel().queue_declare(queue, passive=True).method

    def ready(self, queue):
        return self.counts(queue).message_count

    def has_consumers(self, queue):
        return any(
            worker.channel.consumer_tags
            for (name, _), worker in self.workers.items()
            if name == queue
        )

    def busy_workers(self, queue):
        return [
            worker
            for (name, _), worker in self.workers.items()
            if name == queue and worker.unsettled
        ]

    def settings(self, queue):
        return self.policies[queue] | self.queues[queue]

    def is_delay(self, queue):
        return self.queues[queue].get("message-ttl", LONG_MS) <= SHORT_MS

    def is_quorum(self, queue):
        return self.queues[queue]["kind"] == "quorum"

    def is_single_active(self, queue):
        return "single-active-consumer" in self.queues[queue]

    def is_limited(self, queue):
        return any(key.startswith("max-length") for key in self.settings(queue))

    def try_requeue(self, queue, positions):
        """Whether both brokers would requeue these messages alike. If not, the caller acknowledges them instead."""
        if queue not in self.queues:
            return True
        if self.is_quorum(queue) and differs("requeue-place"):
            return not self.has_priorities and self.orders[queue].try_requeue(positions)
        return not (
            self.is_limited(queue)
            and self.has_consumers(queue)
            and differs("overflow-with-consumer")
        )

    def worker(self, queue, number):
        if (queue, number) not in self.workers:
            self.workers[queue, number] = Worker(self, queue, f"worker {number}")
        return self.workers[queue, number]

    def wait(self, what, connection, is_done):
        deadline = time.monotonic() + TIMEOUT_S
        while not is_done():
            assert time.monotonic() < deadline, f"not within {TIMEOUT_S} s: {what}"
            connection.process_data_events(0.005)

    def await_end(self, queue):
        """Asks the HTTP API, because a passive declaration would count as a use of the queue."""
        until(
            "the queue ends",
            lambda: not self.broker.call("GET", f"queues/{self.vhost}/{queue}?disable_stats=true"),
        )

    def send(self, channel, key, count, size=0, mandatory=False, **properties):
        if any(order.requeued for order in self.orders.values()) and differs("requeue-place"):
            properties.pop("priority", None)
        self.has_priorities |= "priority" in properties
        properties = pika.BasicProperties(delivery_mode=2, **properties)
        for number in itertools.islice(self.numbers, count):
            channel.basic_publish("in", key, str(number).ljust(size), properties, mandatory)

    def set_policy(self, queue, definition):
        self.policies[queue], path = definition, f"policies/{self.vhost}/{queue}"
        if definition:
            self.broker.call(
                "PUT",
                path,
                {"pattern": f"^{queue}$", "apply-to": "queues", "definition": definition},
            )
        else:
            self.broker.call("DELETE", path)

    # The steps.

    def declare(self, queue, kind, settings):
        """`settings` has the keys of a policy, and `auto-delete`."""
        for key in [key for key in self.workers if key[0] == queue]:
            self.leave(*key)
        arguments = {"x-" + key: value for key, value in settings.items()}
        arguments["x-queue-type"] = "quorum" if kind == "quorum" else "classic"
        auto_delete = arguments.pop("x-auto-delete", False)
        self.channel().queue_declare(
            queue, durable=kind != "transient", auto_delete=auto_delete, arguments=arguments
        )
        self.queues[queue] = settings | {"kind": kind}
        self.channel().queue_bind(queue, "in", queue)
        self.bind(queue, "to-" + queue)

    def bind(self, queue, exchange):
        self.channel().exchange_declare(exchange, "fanout", durable=True)
        self.channel().queue_bind(queue, exchange)

    def publish(self, queue, count, options):
        """Sends all messages at once, and waits for their confirms. `options` are those of `send`."""
        expires = int(options.get("expiration", LONG_MS)) <= SHORT_MS
        if expires and (self.is_limited(queue) or self.has_consumers(queue)):
            return
        if expires and self.ready(queue) and differs("expiry-in-the-middle"):
            return
        answers, selected, answered_upto = {}, [], 0

        def on_answer(frame):
            nonlocal answered_upto
            first = last = frame.method.delivery_tag
            if frame.method.multiple:
                first, answered_upto = answered_upto + 1, last
            for tag in range(first, last + 1):
                answers.setdefault(tag, frame.method.NAME)

        with self.publisher.channel() as blocking:
            # The blocking channel would wait for each confirm.
            channel = blocking._impl
            channel.add_on_return_callback(
                lambda _, *message: self.seen["returned"].append(describe(*message))
            )
            channel.confirm_delivery(on_answer, selected.append)
            self.wait("confirm.select-ok", self.publisher, lambda: selected)
            self.send(channel, count=count, **{"key": queue} | options)
            self.wait("all confirms", self.publisher, lambda: len(answers) == count)
        self.seen["confirms"] += (answers[tag] for tag in sorted(answers))
        until("the messages expire", lambda: not expires or not self.ready(queue))

    def transact(self, queue, count, options, outcome, ending):
        """Publishes in a transaction, or with an `outcome` settles in it. `ending` is `commit` or `rollback`."""
        if outcome and self.is_single_active(queue):
            return
        worker = Worker(self, queue, "transaction")
        worker.channel.tx_select()
        if outcome:
            worker.get(min(1, self.ready(queue)))
            if ending == "rollback" and not self.try_requeue(queue, worker.unsettled.values()):
                ending = "commit"
            worker.settle(outcome, 1)
        else:
            self.send(worker.channel, queue, count, **options)
        getattr(worker.channel, "tx_" + ending)()
        worker.channel.close()

    def get(self, queue, count):
        if not self.is_single_active(queue):
            self.worker(queue, "get").get(min(count, self.ready(queue)))

    def consume(self, queue, number, prefetch):
        """Only a queue with a single active consumer gets a second one: otherwise either may get a message."""
        is_taken = self.has_consumers(queue) and not self.is_single_active(queue)
        if not (is_taken or self.is_delay(queue) or (queue, number) in self.workers):
            worker = self.worker(queue, number)
            worker.channel.basic_qos(prefetch_count=prefetch)
            worker.channel.basic_consume(queue, worker.receive)

    def settle(self, queue, outcome, count):
        if busy := self.busy_workers(queue):
            busy[0].settle(outcome, count)

    def cancel(self, queue, number):
        if worker := self.workers.get((queue, number)):
            worker.cancel()

    def leave(self, queue, number):
        if worker := self.workers.pop((queue, number), None):
            if not self.try_requeue(queue, worker.unsettled.values()):
                worker.cancel()
                worker.settle("ack", len(worker.unsettled))
            worker.channel.close()

    def work(self, queue, outcome):
        """A consumer takes all messages, settles them and leaves at once."""
        count = self.ready(queue)
        if count and not self.has_consumers(queue):
            worker = Worker(self, queue, "all")
            if self.is_quorum(queue) and differs("quorum-prefetch"):
                worker.channel.basic_qos(prefetch_count=0xFFFF)
            worker.channel.basic_consume(queue, worker.receive)
            self.wait("all messages", self.consumer, lambda: len(worker.unsettled) >= count)
            if not self.queues[queue].get("auto-delete"):
                worker.cancel()
            worker.settle(outcome, count)
            worker.channel.close()
            if queue == "tap":
                worker.seen.sort(key=lambda seen: (int(seen["body"]), deaths(seen)))

    def purge(self, queue):
        self.seen["purged"].append(self.channel().queue_purge(queue).method.message_count)

    def delete(self, queue, condition):
        """`condition` is `if_empty`, `if_unused` or empty."""
        if not (condition and self.is_quorum(queue) and differs("delete-conditions")):
            deleted = self.channel().queue_delete(queue, **{condition: True} if condition else {})
            self.seen["deleted"].append(deleted.method.message_count)

    def policy(self, queue, definition):
        changed = {key for key, _ in definition.items() ^ self.policies[queue].items()}
        if "overflow" in changed and self.ready(queue) and differs("overflow-policy"):
            return
        if (
            "delivery-limit" in changed
            and self.orders[queue].positions
            and differs("delivery-limit-lowered")
        ):
            return
        self.set_policy(queue, definition)

    def move(self, queue, exchange, ending):
        """Moves the backlog with a length limit of 0. Once the queue looks empty, the `queue` or the `policy` is deleted."""
        if self.settings(queue).get("overflow", "drop-head") == "drop-head":
            self.set_policy(queue, {"max-length": 0, "dead-letter-exchange": exchange})
            until("the queue is empty", lambda: not self.ready(queue))
            if ending == "queue":
                self.delete(queue, "")
            self.set_policy(queue, {})

    def expire(self, queue):
        if not self.has_consumers(queue) and not self.busy_workers(queue):
            self.set_policy(queue, self.policies[queue] | {"expires": 200})
            self.await_end(queue)
            self.set_policy(queue, {})

    def delay(self, queue, count, options, pause_s):
        """Publishes through a queue that expires soon after its messages. Meanwhile all nodes are frozen for `pause_s`."""
        self.declare(
            "delay",
            "classic",
            {"message-ttl": 500, "expires": 1500, "dead-letter-exchange": "to-" + queue},
        )
        self.publish("delay", count, options)
        for number, wait_s in (signal.SIGSTOP, pause_s), (signal.SIGCONT, 0):
            for pid in self.broker.pids():
                os.kill(pid, number)
            time.sleep(wait_s)
        self.await_end("delay")
