"""Attacks in AMQP 1.0. They join those of `attacks.py`, and follow its rules."""

import contextlib
import random

import amqp
from amqp10 import (
    ALL, PAYLOAD_MAX, Connection, attach, begin, data, described, disposition, flow, frame, handshake, management, nulls,
    performative, request, symbol, transfer, transfers, value,
)  # fmt: skip
from attacks import BACKLOG, case, expects, flood, port, stay, until, with_messages
from nodes import PORTS

QUEUE = f"/queues/{BACKLOG}"
QUORUM = {"x-queue-type": "quorum"}
NOWHERE = "/exchanges/amq.direct/nowhere"
ACCEPTED = described(0x24, [])


def modified(annotation):
    return described(0x27, [False, False, {symbol(f"x-{random.randrange(1000)}"): annotation}])


def damaged(original):
    changed = bytearray(original)
    for _ in range(random.randint(1, 3)):
        changed[random.randrange(len(changed))] = random.choice(
            [0, 0x40, 0xFF, random.randrange(256)]
        )
    return bytes(changed)


def any_frame():
    channel, handle = random.randrange(2), random.randrange(2)
    one, other, third = random.choices([0, 1, 2, 2**31 - 1, 2**31, ALL], k=3)
    yes, also = random.choices([False, True], k=2)
    return random.choice([
        begin(channel, one),
        attach(channel, handle + 1, random.choice([QUEUE, NOWHERE, "/management", None]), yes),
        flow(channel, handle, one, other, third, yes, also),
        transfer(channel, 0, described(0x72, {symbol("x-cc"): ["key"]}) + data(b"body"), yes, also),
        request(channel, random.choice(["GET", "PUT"]), QUEUE, {"arguments": QUORUM}),
        disposition(channel, one, other, ACCEPTED if yes else modified([third])),
        performative(channel, "detach", handle, yes),
        performative(channel, "end") + management(channel, one),
    ])  # fmt: skip


@with_messages(100, 100, QUORUM)
@expects(
    "close amqp:decode-error",
    "close amqp:connection:framing-error",
    "end amqp:session:unattached-handle",
    "transfer",
)
def amqp10_any_bytes_and_frames_in_any_order(end, me):
    start = (
        management(0) + begin(1) + attach(1, 0, QUEUE) + attach(1, 1, QUEUE, True) + flow(1, 1, 5)
    )
    with amqp.connect(port(), 20) as stranger:
        stranger.sendall(damaged(handshake()))
    Connection(port()).call(random.randbytes(100), "close")
    for _ in until(end):
        frames = [any_frame() for _ in range(12)]
        frames = [
            frame(one[7], damaged(one[8:])) if random.random() < 0.1 else one for one in frames
        ]
        connection = Connection(port())
        connection.call(start, "transfer")
        connection.call(
            b"".join(frames) + transfer(1, 0, data(b"more")) + performative(0, "close"), "close"
        )


@case
@expects("close amqp:decode-error", "detach amqp:decode-error", "none accepted", "flooded")
def amqp10_values_cost_more_than_their_bytes(end, me):
    nested = b"\x45"
    for _ in range(10_000):
        nested = value([nested])
    costly = [
        nested,
        nulls(ALL),
        value([nulls(1000)] * 10_000),
        bytes(100_000),
        b"\0\x44" * 50_000 + b"\x40",
    ]
    messages = [described(0x74, {"key": one}) + data(b"") for one in costly] + [
        b"\0\x53\x75\xa0\0" * 200_000
    ]
    for one in costly:
        Connection(port()).call(begin(0) + flow(0, None, None, properties={"key": one}), "close")
    connection = Connection(PORTS[0])
    connection.send(begin(0))
    for handle, message in enumerate(messages):
        connection.call(attach(0, handle, NOWHERE) + transfers(0, handle, message), "detach")
    amqp.see("none accepted")
    flood(end, connection, flow(0, None, None, properties=nulls(1000)) * 2000)


@case
@expects("end amqp:link:message-size-exceeded", "(detach|close) amqp:resource-limit-exceeded")
def amqp10_transfers_never_end(end, me):
    """One attacker sends one endless message, the other a part of a message on each of many links."""
    connection, handles = Connection(PORTS[0]), range(256 if me else 1)
    connection.send(begin(0) + b"".join(attach(0, handle, NOWHERE) for handle in handles))
    for _ in range(4 if me else 140):
        for handle in handles:
            connection.send(transfer(0, handle, bytes(PAYLOAD_MAX), more=True))
    connection.expect("detach", "end")
    stay(end)


@with_messages(1, 1, QUORUM)
@expects("end amqp:session:window-violation", "disposition", "flooded")
def amqp10_a_sender_ignores_windows_and_credit(end, me):
    connection = Connection(port())
    connection.call(begin(1) + performative(1, "flow", 1000, ALL, 0, ALL), "end")
    connection.call(begin(0) + attach(0, 0, QUEUE) + transfer(0, 0, data(b"")), "disposition")
    flood(end, connection, transfer(0, 0, data(bytes(100)), settled=me == 1) * 10_000)


@with_messages(12, 4_000_000, {"x-queue-type": "stream"})
@expects("stalled")
def amqp10_receivers_close_their_windows(end, me):
    """Each session takes all of a large message but its last frame, or nothing at all."""
    window = 0 if me else 4_000_000 // PAYLOAD_MAX
    first = {symbol("offset"): b"\0" + symbol("rabbitmq:stream-offset-spec") + value("first")}
    source = described(0x28, [QUEUE, *[None] * 6, first])
    connections = [Connection(PORTS[0]) for _ in range(20)]
    for channel, _ in zip(range(64), until(end)):
        link = performative(channel, "attach", "link", 0, True, None, None, source)
        for connection in connections:
            with contextlib.suppress(amqp.Closed, OSError):
                connection.call(
                    begin(channel, window) + link + flow(channel, 0, ALL if me else 1, window),
                    "attach",
                )
                for _ in range(window):
                    connection.expect("transfer")
                amqp.see("stalled")
    stay(end)


@with_messages(2000, 10, QUORUM)
@expects("transfer", "detach$", "flooded")
def amqp10_floods_of_links_flows_and_dispositions(end, me):
    connection = Connection(PORTS[0])
    connection.call(
        begin(0) + attach(0, 0, QUEUE, True) + flow(0, 0, ALL), "attach" if me else "transfer"
    )
    if me:
        channels = range(1, 64)
        frames = b"".join(
            attach(one, 0, QUEUE, True) + performative(one, "detach", 0, True) for one in channels
        )
        connection.call(performative(0, "end") + b"".join(map(begin, channels)) + frames, "detach")
    else:
        flows = (
            flow(0, 0, 0, echo=True)
            + flow(0, 0, 2**30, drain=True)
            + disposition(0, 2**30, 2**31, ACCEPTED)
        )
        frames = b"".join(
            flows * 50 + disposition(0, 0, 2**30, modified("a" * 15_000)) for _ in range(10)
        )
    flood(end, connection, frames)


@with_messages(1, 1)
@expects("end amqp:resource-limit-exceeded", "flooded")
def amqp10_small_management_requests_have_large_answers(end, me):
    """One attacker keeps its window closed, the other does not read."""
    connection = Connection(PORTS[0])
    connection.send(management(0))
    for number in range(10):
        binding = {"source": "amq.direct", "destination_queue": BACKLOG, "binding_key": "key"}
        connection.call(
            request(0, "POST", "/bindings", binding | {"arguments": {str(number): "a" * 50_000}}),
            "transfer",
        )
    requests = request(1, "GET", f"/bindings?src=amq.direct&dstq={BACKLOG}&key=key") * 1000
    if me:
        connection.call(management(1, window=0) + requests, "end")
    else:
        connection.send(management(1))
        flood(end, connection, requests)
