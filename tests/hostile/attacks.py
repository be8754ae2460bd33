"""The attacks. Each gets its end time and its attacker's id, and starts over if the broker disconnects it."""

import contextlib
import http.client
import itertools
import json
import random
import select
import socket
import struct
import time
from base64 import b64encode

import amqp
from amqp import Closed, Connection, frame, method, publish, short, table
from nodes import HTTP, PORTS, REACH_S

# `(setup, attack)` by name. The setup does not count as part of the attack.
CASES = {}
# The name of the queue that `with_messages` fills before an attack.
BACKLOG = "hostile.backlog"


def case(attack):
    CASES[attack.__name__] = (None, attack)
    return attack


def expects(*answers, may=()):
    """Names what shows that an attack has reached its target: each is a pattern for the start of something that an
    attacker must `amqp.see`. Any other refusal fails the case, unless it comes from a budget that all clients share, or
    `may` has a pattern for it: what a random attack causes only by chance."""

    def name(attack):
        attack.expected, attack.allowed = answers, may
        return attack

    return name


def with_setup(setup):
    """An attack that starts after `setup` has run."""

    def register(attack):
        CASES[attack.__name__] = (setup, attack)
        return attack

    return register


def with_messages(count, size, arguments=None, headers=None, leader=None):
    """An attack on a queue that holds these messages. `leader` is the AMQP port of the node that leads it, if that
    matters."""
    return with_setup(lambda: fill(leader or port(), count, size, arguments, headers))


def until(end):
    looked = 0
    while time.monotonic() < end:
        if time.monotonic() > looked + 0.1:
            amqp.look()
            looked = time.monotonic()
        yield


def repeat(end, act):
    """Calls `act` until the end, or until the broker closes the connection."""
    for _ in until(end):
        act()


def flood(end, connection, data):
    """Writes `data` again and again, and reads nothing."""
    connection.socket.settimeout(0.5)
    rest = b""
    for _ in until(end):
        rest = rest or memoryview(data)
        with contextlib.suppress(TimeoutError):
            rest = rest[connection.socket.send(rest) :]
            amqp.see("flooded")


def stay(end):
    """Keeps the attacker's connections open."""
    for _ in until(end):
        time.sleep(0.01)


def fleet(count=80):
    """Opens connections to the bystander's node. Both attackers together nearly reach its connection limit."""
    return [Connection(PORTS[0]) for _ in range(count)]


def with_channels(count):
    """A connection with the channels 1 to `count`."""
    connection = Connection(port())
    connection.send(b"".join(method(number, 20, 10, b"\0") for number in range(2, count + 1)))
    for _ in range(count - 1):
        connection.expect(20, 11)
    return connection


def request_without_end(end, request, answer):
    """Sends `request(channel, name)` with a new name each time, on 100 channels at once."""
    connection = with_channels(100)
    for _ in until(end):
        connection.send(
            b"".join(request(channel, random.randbytes(6).hex()) for channel in range(1, 101))
        )
        for _ in range(100):
            connection.expect(*answer)


def port():
    return random.choice(PORTS)


def strangers(end, ports, data=b""):
    """Opens connections and keeps them, until the system gives no more."""
    sockets = []
    for _ in until(end):
        try:
            stranger = amqp.connect(random.choice(ports), 1)
            stranger.sendall(data)
            sockets.append(stranger)
        except OSError:
            time.sleep(0.01)
        if len(sockets) > 1500:
            sockets = sockets[500:]


# Clients that do not read.


def fill(leader, count, size, arguments, headers):
    connection = Connection(leader)
    connection.queue(BACKLOG, arguments=arguments)
    connection.confirm()
    message = publish(1, BACKLOG, bytes(size), headers=headers)
    for _ in range(count):
        connection.send(message)
    while struct.unpack(">Q", connection.expect(60, 80)[:8])[0] < count:
        pass
    connection.close()


@with_messages(1000, 250_000)
@expects("deliver")
def a_consumer_without_limit_reads_nothing(end, me):
    queue = BACKLOG
    connections = []
    for _ in range(5):
        connection = Connection(port())
        connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.consume(queue, 0)
        connections.append(connection)
    stay(end)


@with_messages(1000, 250_000)
@expects("deliver")
def a_consumer_with_the_largest_prefetch_reads_nothing(end, me):
    queue = BACKLOG
    connection = Connection(port())
    connection.consume(queue, 65_535)
    stay(end)


@with_messages(1000, 250_000)
@expects("get-ok", "flooded")
def gets_are_sent_and_no_answer_is_read(end, me):
    queue = BACKLOG
    connection = Connection(port())
    flood(end, connection, method(1, 60, 70, b"\0\0" + short(queue) + b"\0") * 100)


@with_messages(1000, 250_000)
@expects("get-ok", "flooded")
def gets_are_sent_on_a_thousand_channels_and_not_read(end, me):
    gets = (method(channel, 60, 70, b"\0\0" + short(BACKLOG) + b"\0") for channel in range(1, 1001))
    flood(end, with_channels(1000), b"".join(gets))


@with_messages(1000, 250_000)
@expects("deliver")
def many_consumers_on_one_connection_read_nothing(end, me):
    connection = with_channels(200)
    connection.send(b"".join(amqp.consume(channel, BACKLOG) for channel in range(1, 201)))
    stay(end)


@with_messages(2000, 250_000)
@expects("deliver")
def many_connections_consume_and_read_nothing(end, me):
    connections = fleet()
    for connection in connections:
        connection.send(amqp.consume(1, BACKLOG))
    stay(end)


@with_messages(40, 15 << 20)
@expects("deliver")
def the_largest_messages_are_consumed_and_not_read(end, me):
    many_connections_consume_and_read_nothing(end, me)


@case
@expects("consume-ok")
def many_consumers_of_a_stream_read_nothing(end, me):
    publisher, connection = Connection(port()), Connection(port())
    publisher.queue(f"hostile.{me}", arguments={"x-queue-type": "stream"})
    for _ in range(500):
        connection.consume(f"hostile.{me}", 100)
    publisher.send(publish(1, f"hostile.{me}", bytes(1 << 20)))
    stay(end)


def with_requesters(me, count):
    """Returns a replier, requesters on the bystander's node, and their reply-to names.

    Each attacker's replier is on a different node, so replies load both links to the bystander's node.
    """
    replier, requesters, names = Connection(PORTS[1 + me]), fleet(count), []
    replier.queue(f"hostile.{me}")
    replier.consume(f"hostile.{me}", 0, no_ack=True)
    for requester in requesters:
        requester.consume("amq.rabbitmq.reply-to", 0, no_ack=True)
        requester.send(publish(1, f"hostile.{me}", b"", reply_to="amq.rabbitmq.reply-to"))
        replier.expect(60, 60)
        _, _, header = replier.frame()
        names.append(header[header.index(b"amq.rabbitmq.reply-to.") :])
    return replier, requesters, names


@case
@expects("deliver", "flooded")
def direct_replies_are_not_read(end, me):
    replier, _requesters, names = with_requesters(me, 10)
    flood(end, replier, b"".join(publish(1, name, bytes(100_000)) for name in names))


@case
@expects("refused 406 .* copies of a reply")
def a_direct_reply_names_a_thousand_requesters(end, me):
    replier, _requesters, (name,) = with_requesters(me, 1)
    forged = [name[:-4] + b"%04d" % number for number in range(1000)]
    replier.confirm()
    repeat(
        end, lambda: replier.call(publish(1, name, bytes(1 << 20), headers={"CC": forged}), 60, 80)
    )


@case
@expects("declare-ok", "flooded")
def requests_are_sent_and_no_answer_is_read(end, me):
    flood(end, Connection(port()), amqp.declare(1, f"hostile.{me}") * 100)


@case
@expects("refused 404", "flooded")
def errors_are_provoked_and_no_answer_is_read(end, me):
    connection = Connection(port())
    get_from_nowhere = method(1, 60, 70, b"\0\0" + short("none") + b"\0")
    flood(end, connection, get_from_nowhere + method(1, 20, 41) + method(1, 20, 10, b"\0"))


# Attacks on a node's memory.


@case
@expects("refused 406 .* more than 4096")
def bindings_have_large_tables(end, me):
    queue, number = f"hostile.{me}", iter(range(100))
    connection = Connection(port())
    connection.queue(queue)

    def bind():
        key = next(number, None)
        if key is None:
            return time.sleep(0.1)
        return connection.call(
            amqp.bind(1, queue, "amq.fanout", str(key), {"a": [None] * 120_000}), 50, 21
        )

    repeat(end, bind)


@case
@expects("refused 406 .* more than 4096")
def queues_have_large_tables(end, me):
    number = iter(range(100))
    connection = Connection(port())

    def declare():
        key = next(number, None)
        if key is None:
            return time.sleep(0.1)
        return connection.queue(f"hostile.{me}.{key}", arguments={"a": [None] * 120_000})

    repeat(end, declare)


def bind_without_end(end, me, kind, key, arguments):
    name, connection = f"hostile.{me}", Connection(port())
    connection.queue(name)
    connection.call(amqp.exchange(1, name, kind), 40, 11)
    request_without_end(
        end,
        lambda channel, new: amqp.bind(channel, name, name, new + key, {new: 1} | arguments),
        (50, 21),
    )


@case
@expects("bind-ok")
def bindings_have_long_texts(end, me):
    bind_without_end(end, me, "headers", "", {"a": bytes(120_000)})


@case
@expects("bind-ok")
def bindings_have_long_patterns(end, me):
    bind_without_end(end, me, "topic", ".a" * 120, {})


@case
@expects("bind-ok")
def bindings_are_made_without_end(end, me):
    bind_without_end(end, me, "direct", "", {})


@case
@expects("exchange-ok")
def exchanges_are_declared_without_end(end, me):
    request_without_end(end, lambda channel, new: amqp.exchange(channel, new, "direct"), (40, 11))


@case
@expects("declare-ok")
def queues_are_declared_without_end(end, me):
    request_without_end(end, amqp.declare, (50, 11))


@case
@expects("consume-ok", "refused 506")
def consumers_have_large_arguments(end, me):
    Connection(port()).queue(f"hostile.{me}")
    request_without_end(
        end,
        lambda channel, _: amqp.consume(channel, f"hostile.{me}", {"a": bytes(120_000)}),
        (60, 21),
    )


@with_messages(20_000, 0)
@expects("cancel-ok")
def cancelled_consumers_have_large_arguments(end, me):
    connection = Connection(port())
    connection.prefetch(1)

    def cycle():
        tag = connection.call(amqp.consume(1, BACKLOG, {"a": bytes(120_000)}), 60, 21)
        connection.expect(60, 60)
        connection.call(method(1, 60, 30, tag + b"\0"), 60, 31)

    repeat(end, cycle)


@with_messages(65_535, 0, {"x-queue-type": "stream"})
@expects("consume-ok")
def a_stream_is_read_many_times_and_never_acknowledged(end, me):
    connection = Connection(port())
    connection.prefetch(65_535)
    connection.send(amqp.consume(1, BACKLOG, {"x-stream-offset": "first"}) * 250)
    repeat(end, connection.discard)


@case
@expects("refused 506")
def every_connection_opens_all_channels(end, me):
    connections = []
    while len(connections) < 200 and time.monotonic() < end:
        with contextlib.suppress(Closed):
            connections.append(with_channels(2047))
    stay(end)


@with_messages(20_000, 10)
@expects("deliver")
def thousands_of_consumers_share_a_channel_limit(end, me):
    connection = Connection(port())
    connection.call(method(1, 60, 10, struct.pack(">IHB", 0, 5_000, 1)), 60, 11)
    connection.send(amqp.consume(1, BACKLOG) * 10_000)
    limits = itertools.cycle(
        method(1, 60, 10, struct.pack(">IHB", 0, limit, 1)) for limit in (1, 15_000, 5_000)
    )
    for limit, _ in zip(limits, until(end)):
        connection.call(limit, 60, 11)


@case
@expects("start")
def clients_describe_themselves_at_length(end, me):
    strangers(end, PORTS, amqp.PROTOCOL + amqp.login("guest", "guest", {"a": [None] * 60_000}))


@case
@expects("close-ok")
def sockets_stay_open_after_close_ok(end, me):
    connections = []
    for _ in until(end):
        connections = connections[-1500:] + [Connection(PORTS[0])]
        connections[-1].call(
            method(0, 10, 50, struct.pack(">H", 200) + short("") + bytes(4)), 10, 51
        )


@case
@expects("open-ok")
def every_routing_key_is_new(end, me):
    messages = b"".join(publish(1, f"{number:0250}", b"") for number in range(16_000))
    for connection, _ in zip(itertools.cycle(fleet()), until(end)):
        connection.send(messages)


@case
@expects("declare-ok")
def many_connections_publish_large_messages(end, me):
    connections, message = fleet(), publish(1, f"hostile.{me}", bytes(1 << 20))
    connections[0].queue(f"hostile.{me}", arguments={"x-max-length": 100})
    for connection, _ in zip(itertools.cycle(connections), until(end)):
        connection.send(message)


@case
@expects("declare-ok")
def many_queues_get_large_messages(end, me):
    connections = [Connection(port()) for _ in range(10)]
    for number, connection in enumerate(connections):
        connection.queue(f"hostile.{me}.{number}")
    messages = [publish(1, f"hostile.{me}.{number}", bytes(1 << 20)) for number in range(10)]
    for (connection, message), _ in zip(itertools.cycle(zip(connections, messages)), until(end)):
        connection.send(message)


@case
@expects("declare-ok")
def large_publishes_fill_the_peer_link_to_the_leader(end, me):
    for number in range(5):
        Connection(PORTS[0]).queue(f"hostile.{me}.{number}")
    connections = [Connection(PORTS[1]) for _ in range(5)]
    messages = [publish(1, f"hostile.{me}.{number}", bytes(1 << 20)) for number in range(5)]
    for (connection, message), _ in zip(itertools.cycle(zip(connections, messages)), until(end)):
        connection.send(message)


@case
@expects("declare-ok")
def large_deliveries_fill_the_peer_link_from_the_leader(end, me):
    publisher, consumer = Connection(PORTS[0]), Connection(PORTS[1])
    publisher.queue(f"hostile.{me}", arguments={"x-queue-type": "stream"})
    publisher.send(publish(1, f"hostile.{me}", bytes(1 << 20)) * 50)
    consumer.prefetch(100)
    consumer.send(amqp.consume(1, f"hostile.{me}", {"x-stream-offset": "first"}) * 250)
    repeat(end, consumer.discard)


@case
@expects("open-ok")
def messages_have_large_headers_and_no_body_follows(end, me):
    connection, body = with_channels(2047), frame(amqp.BODY, 1, b"x")
    for channel in range(1, 2048):
        connection.send(publish(channel, "none", b"x", headers={"a": bytes(120_000)})[: -len(body)])
    stay(end)


@case
@expects("open-ok")
def messages_are_begun_and_not_finished(end, me):
    connection = Connection(port())
    begun = method(1, 60, 40, b"\0\0" + short("") + short("none") + b"\0")
    header = struct.pack(">HHQH", 60, 0, 15 << 20, 0)
    for channel in range(2, 2000):
        connection.open(channel)
        data = begun[:1] + struct.pack(">H", channel) + begun[3:]
        connection.send(
            data + frame(amqp.HEADER, channel, header) + frame(amqp.BODY, channel, bytes(100_000))
        )
        if time.monotonic() > end:
            break


@case
@expects("refused (406 .* open transactions|506)")
def transactions_are_not_committed(end, me):
    connection = Connection(port())
    connection.queue(f"hostile.{me}")
    connection.call(method(1, 90, 10), 90, 11)
    flood(end, connection, publish(1, f"hostile.{me}", bytes(100_000)))


@case
@expects("tx-ok", "flooded", may=["refused 406 .* open transactions"])
def small_messages_in_a_transaction_keep_read_buffers(end, me):
    connection = with_channels(2)
    connection.call(method(1, 90, 10), 90, 11)
    flood(
        end,
        connection,
        publish(1, "none", b"", headers={"CC": ["none"]}) + publish(2, "none", bytes(100_000)),
    )


@case
@expects("declare-ok", "flooded")
def nobody_consumes_what_is_published(end, me):
    connection = Connection(port())
    connection.queue(f"hostile.{me}")
    flood(end, connection, publish(1, f"hostile.{me}", bytes(1000)) * 100)


@case
@expects("bind-ok")
def one_message_goes_to_hundreds_of_queues(end, me):
    connection = Connection(port())
    connection.call(amqp.exchange(1, f"hostile.{me}", "fanout"), 40, 11)
    for number in range(200):
        connection.queue(f"hostile.{me}.{number}", durable=False, exclusive=True)
        connection.call(amqp.bind(1, f"hostile.{me}.{number}", f"hostile.{me}", ""), 50, 21)
        if time.monotonic() > end:
            break
    flood(end, connection, publish(1, "", bytes(200_000), f"hostile.{me}"))


def with_fanout(name, count):
    """A connection that has declared a fanout exchange with `count` queues, which keep no messages."""
    connection = Connection(port())
    connection.call(amqp.exchange(1, name, "fanout"), 40, 11)
    for number in range(count):
        connection.queue(
            f"{name}.{number}", durable=False, exclusive=True, arguments={"x-max-length": 0}
        )
        connection.call(amqp.bind(1, f"{name}.{number}", name, ""), 50, 21)
    return connection


@case
@expects("bind-ok")
def a_large_dead_letter_goes_to_a_hundred_queues(end, me):
    name = f"hostile.{me}"
    connection = with_fanout(name, 100)
    connection.queue(name, arguments={"x-dead-letter-exchange": name, "x-message-ttl": 0})
    connection.send(publish(1, name, bytes(8 << 20)))
    stay(end)


@case
@expects("bind-ok")
def a_large_history_goes_to_dozens_of_queues(end, me):
    name, history = f"hostile.{me}", f"hostile.{me}.history"
    connection = with_fanout(name, 50)
    connection.call(amqp.exchange(1, history, "x-recent-history"), 40, 11)
    connection.send(publish(1, "", bytes(1 << 20), history) * 20)
    connection.send(
        method(1, 40, 30, b"\0\0" + short(name) + short(history) + short("") + b"\0" + table({}))
    )
    stay(end)


@case
@expects("consume-ok")
def consumers_are_started_by_the_thousand(end, me):
    connection = Connection(port())
    connection.queue(f"hostile.{me}")
    request = b"\0\0" + short(f"hostile.{me}") + short("") + b"\0" + table({})
    repeat(end, lambda: connection.call(method(1, 60, 20, request), 60, 21))


@case
@expects("channel-close-ok")
def channels_are_opened_and_closed(end, me):
    connection = Connection(port())

    def cycle():
        connection.open(2)
        connection.call(method(2, 20, 40, struct.pack(">H", 200) + short("") + bytes(4)), 20, 41)

    repeat(end, cycle)


# Requests that are expensive to process.


@case
@expects("refused 406 .* cannot be routed")
def routing_keys_have_thousands_of_words(end, me):
    connection = Connection(port())
    connection.call(amqp.exchange(1, f"hostile.{me}", "topic"), 40, 11)
    connection.queue(f"hostile.{me}")
    for number in range(100):
        pattern = ".".join(["#"] + ["a"] * number + ["*"] + ["a"] * (110 - number) + ["b"])
        connection.call(amqp.bind(1, f"hostile.{me}", f"hostile.{me}", pattern), 50, 21)
    keys = [".".join(["a"] * 127)] * 500
    repeat(end, lambda: connection.send(publish(1, "x", b"", f"hostile.{me}", {"CC": keys})))


@case
@expects("bind-ok")
def headers_are_compared_by_the_thousand(end, me):
    connection = Connection(port())
    connection.call(amqp.exchange(1, f"hostile.{me}", "headers"), 40, 11)
    connection.queue(f"hostile.{me}")
    for number in range(200):
        arguments = {"x-match": "any"} | {f"{number}.{name}": name for name in range(100)}
        connection.call(
            amqp.bind(1, f"hostile.{me}", f"hostile.{me}", str(number), arguments), 50, 21
        )
        if time.monotonic() > end:
            break
    message = publish(1, "x", b"", f"hostile.{me}", {f"other.{name}": name for name in range(4000)})
    repeat(end, lambda: connection.send(message))


def declare_headers_exchanges():
    connection = with_channels(100)
    for batch in range(50):
        connection.send(
            b"".join(
                amqp.exchange(channel, f"{batch}.{channel}", "headers") for channel in range(1, 101)
            )
        )
        for _ in range(100):
            connection.expect(40, 11)
    connection.close()


@with_setup(declare_headers_exchanges)
@expects("delete-ok")
def routes_change_among_thousands_of_headers_exchanges(end, me):
    connection, publishers = Connection(port()), fleet(10)

    def cycle():
        name = f"hostile.{me}"
        connection.queue(name)
        for publisher in publishers:
            publisher.send(publish(1, "none", b"", "amq.direct"))
        connection.call(amqp.delete(1, name), 50, 41)

    repeat(end, cycle)


@case
@expects("bind-ok")
def selectors_have_a_thousand_wildcard_patterns(end, me):
    name, connection = f"hostile.{me}", Connection(port())
    connection.call(amqp.exchange(1, name, "x-jms-topic"), 40, 11)
    connection.queue(name)
    selector = '{like,{ident,"a"},"%a%a%a%a%b",no_escape}'
    for _ in range(10):
        selector = f"{{'or',{selector},{selector}}}"
    connection.call(amqp.bind(1, name, name, "", {"rjms_erlang_selector": selector}), 50, 21)
    message = publish(1, "x", b"", name, {"a": "a" * 1000 + "ba"})
    repeat(end, lambda: connection.send(message))


@with_messages(2000, 10)
@expects("deliver")
def messages_are_requeued_at_full_speed(end, me):
    queue = BACKLOG
    connection = Connection(port())
    connection.consume(queue, 0)

    def requeue():
        connection.expect(60, 60)
        connection.send(method(1, 60, 120, struct.pack(">Q", 0) + b"\3"))

    repeat(end, requeue)


def flood_with_unacknowledged(end, data):
    """Takes 30,000 messages in a transactional channel, and floods it with `data`."""
    connection = Connection(port())
    connection.call(method(1, 90, 10), 90, 11)
    connection.consume(BACKLOG, 30_000)
    for _ in range(30_000):
        tag = connection.expect(60, 60)
    # Cancel the consumer, so that the channel gets no further messages.
    connection.call(method(1, 60, 30, tag[: 1 + tag[0]] + b"\0"), 60, 31)
    flood(end, connection, data * 1000)


@with_messages(60_000, 0)
@expects("rollback-ok", "flooded")
def transactions_are_rolled_back_at_full_speed(end, me):
    """One attacker rolls back nothing, the other the acknowledgement of all its messages."""
    ack_all = method(1, 60, 80, struct.pack(">QB", 0, 1))
    flood_with_unacknowledged(end, ack_all * me + method(1, 90, 30))


@with_messages(60_000, 0)
@expects("cancel-ok", "flooded")
def the_prefetch_limit_of_a_channel_is_set_at_full_speed(end, me):
    flood_with_unacknowledged(end, method(1, 60, 10, struct.pack(">IHB", 0, 1, 1)))


@case
@expects("declare-ok", "flooded")
def messages_expire_as_fast_as_they_are_published(end, me):
    connection = Connection(port())
    connection.queue(f"hostile.{me}")
    flood(end, connection, publish(1, f"hostile.{me}", b"", expiration="500") * 500)


@case
@expects("refused 406 .* 'x-dead-letter-routing-key'")
def a_dead_letter_key_is_too_long(end, me):
    connection = Connection(port())
    arguments = {
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": "k" * 256,
        "x-message-ttl": 0,
    }
    connection.queue(f"hostile.{me}", arguments=arguments)
    flood(end, connection, publish(1, f"hostile.{me}", b""))


@with_messages(1_000_000, 0)
@expects("purge-ok")
def a_million_messages_are_purged(end, me):
    Connection(port()).call(method(1, 50, 30, b"\0\0" + short(BACKLOG) + b"\0"), 50, 31)


@with_messages(1_000_000, 0)
@expects("delete-ok")
def a_queue_with_a_million_messages_is_deleted(end, me):
    Connection(port()).call(amqp.delete(1, BACKLOG), 50, 41)
    stay(end)


def fill_with_a_common_expiry():
    """Publishes a million messages that expire at about the same moment, and returns shortly before it."""
    connection = Connection(port())

    def send(thousands, expiry):
        for _ in range(thousands // 5):
            connection.queue(BACKLOG)
            left_ms = max(0, int(1000 * (expiry - time.monotonic())))
            connection.send(publish(1, BACKLOG, b"", expiration=str(left_ms)) * 5000)

    # A trial with a tenth of the messages shows how long this machine needs. The million gets twice that.
    started = time.monotonic()
    send(100, started)
    expiry = time.monotonic() + 20 * (time.monotonic() - started)
    send(1000, expiry)
    connection.close()
    stay(expiry - 0.5)


@with_setup(fill_with_a_common_expiry)
@expects("empty")
def a_million_messages_expire_at_once(end, me):
    connection = Connection(port())
    for _ in until(end):
        if connection.call(amqp.declare(1, BACKLOG), 50, 11).endswith(bytes(8)):
            amqp.see("empty")
        time.sleep(0.1)


@case
@expects("declare-ok", "flooded")
def dead_letters_go_in_cycles(end, me):
    connection = Connection(port())
    arguments = {"x-dead-letter-exchange": "", "x-message-ttl": 1}
    for own, other in (("a", "b"), ("b", "a")):
        routing = {"x-dead-letter-routing-key": f"hostile.{me}.{other}"}
        connection.queue(f"hostile.{me}.{own}", arguments=arguments | routing)
    flood(end, connection, publish(1, f"hostile.{me}.a", b"") * 100)


@case
@expects("ack")
def dead_letters_have_thousands_of_routing_keys(end, me):
    connection = Connection(port())
    for hop, target in (("second", "none"), ("first", f"hostile.{me}.second")):
        name = f"hostile.{me}.{hop}"
        connection.queue(name, arguments={"x-dead-letter-exchange": target, "x-message-ttl": 0})
        connection.call(amqp.exchange(1, name, "fanout"), 40, 11)
        connection.call(amqp.bind(1, name, name, ""), 50, 21)
    keys = [bytes(key) for key in itertools.product(range(ord("a"), ord("z") + 1), repeat=3)][
        :16_000
    ]
    message = publish(1, "", b"", f"hostile.{me}.first", {"CC": keys})
    connection.confirm()
    repeat(end, lambda: connection.call(message, 60, 80))


@case
@expects("purge-ok")
def a_long_queue_is_purged_and_filled(end, me):
    connection = Connection(port())
    connection.queue(f"hostile.{me}")
    connection.confirm()

    def cycle():
        connection.send(publish(1, f"hostile.{me}", b"") * 5000)
        connection.call(method(1, 50, 30, b"\0\0" + short(f"hostile.{me}") + b"\0"), 50, 31)

    repeat(end, cycle)


@case
@expects("delete-ok")
def queues_come_and_go(end, me):
    connection = Connection(port())

    def cycle():
        name = f"hostile.{me}.{random.random()}"
        connection.queue(name)
        connection.call(amqp.delete(1, name), 50, 41)

    repeat(end, cycle)


# Users of the HTTP API.


def ask(verb, path, body=None):
    """Sends a request to the HTTP API of the bystander's node, reads the response, and returns its status."""
    connection = http.client.HTTPConnection(
        "127.0.0.1", HTTP[0], timeout=REACH_S, source_address=(amqp.source, 0)
    )
    with contextlib.closing(connection), contextlib.suppress(http.client.HTTPException):
        connection.request(
            verb,
            f"/api{path}",
            body,
            {"authorization": "Basic " + b64encode(b"guest:guest").decode()},
        )
        response = connection.getresponse()
        amqp.see(f"http {response.status}")
        response.read()
        return response.status
    return None


@case
@expects("http 400")
def a_json_body_has_millions_of_values(end, me):
    body = b'{"a":[%s0]}' % (b"[0]," * 2_000_000)
    repeat(end, lambda: ask("POST", f"/exchanges/{amqp.VHOST}/amq.default/publish", body))


@case
@expects("http 204")
def large_definitions_are_imported_again_and_again(end, me):
    name = f"hostile.{me}"
    binding = {"source": "amq.topic", "destination": name, "destination_type": "queue"}
    bindings = [binding | {"routing_key": f"{me}.{number}"} for number in range(10_000)]
    body = json.dumps({"queues": [{"name": name, "durable": True}], "bindings": bindings})

    def upload():
        status = ask("POST", f"/definitions/{amqp.VHOST}", body)
        assert status == 204, f"the import was answered with {status}"

    repeat(end, upload)


@case
@expects("http 200")
def the_history_of_thousands_of_channels_is_requested(end, me):
    _connections = [with_channels(2047) for _ in range(2)]
    repeat(end, lambda: ask("GET", "/connections?msg_rates_age=2500&msg_rates_incr=5"))


def get_over_http(end):
    body = b'{"count": 10000, "ackmode": "ack_requeue_true", "encoding": "auto"}'
    repeat(end, lambda: ask("POST", f"/queues/{amqp.VHOST}/{BACKLOG}/get", body))


@with_messages(200, 0, headers={"a": [None] * 120_000})
@expects("http 200")
def messages_with_large_headers_are_fetched_over_http(end, me):
    get_over_http(end)


@with_messages(70, 1 << 20)
@expects("http 200")
def messages_of_control_characters_are_fetched_over_http(end, me):
    get_over_http(end)


@with_messages(200, 0, headers={"a": [None] * 120_000})
@expects("http 200")
def messages_with_large_headers_are_browsed(end, me):
    repeat(end, lambda: ask("GET", f"/warren/queues/{amqp.VHOST}/{BACKLOG}/messages?count=500"))


# The node that is asked leads the queue. On a busy machine, another node's 24 MB would come too late to be an answer.
@with_messages(8, 4 << 20, leader=PORTS[0])
@expects("http 200")
def browsed_messages_are_never_read(end, me):
    path = f"/api/warren/queues/{amqp.VHOST}/{BACKLOG}/messages?body_max=4000000".encode()
    request = b"GET %s HTTP/1.1\r\nhost: x\r\nauthorization: Basic %s\r\n\r\n" % (
        path,
        b64encode(b"guest:guest"),
    )
    sockets = [amqp.connect(HTTP[0], 1) for _ in range(15)]
    for reader in sockets:
        reader.sendall(request)
    # Only a few requests are served at a time, and they can be any of these. A new round would wait behind them.
    for reader in select.select(sockets, [], [], REACH_S)[0]:
        amqp.see(f"http {reader.recv(12, socket.MSG_PEEK)[9:].decode()}")
    stay(end)


@case
@expects("consume-ok", "http 200")
def consumers_with_large_arguments_are_listed(end, me):
    connection = Connection(port())
    connection.queue(f"hostile.listed.{me}")
    connection.send(amqp.consume(1, f"hostile.listed.{me}", {"a": [None] * 4000}) * 400)
    for _ in range(400):
        connection.expect(60, 21)
    repeat(end, lambda: ask("GET", "/consumers"))
