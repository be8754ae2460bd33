"""Attacks in the stream protocol. They join those of `attacks.py`, and follow its rules."""

import contextlib
import gzip
import itertools
import random
import socket
import struct
import types

import amqp
import nodes
import stream
from attacks import BACKLOG, case, expects, flood, stay, until, with_messages, with_setup
from attacks10 import damaged
from nodes import PORTS, STREAM
from stream import (
    Client,
    create,
    declare_publisher,
    pairs,
    publish,
    request,
    sub_entry,
    subscribe,
    text,
)

# The default of `amqp.message_size_max`.
PLAIN_BYTES_MAX = 16 << 20
BOMB_STREAMS = [f"bombs.{number}" for number in range(12)]


def reset_on_close(client):
    """The node would otherwise work through what the kernel holds, during the next case."""
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return client


def any_frame():
    name, number = random.choice("ab"), random.randrange(2)
    start = random.choice(
        [
            stream.FIRST,
            stream.LAST,
            stream.at_offset(2**64 - 1),
            stream.at_time(-1),
            stream.at_time(2**62),
        ]
    )
    lie = sub_entry(
        random.randrange(6),
        random.choice([0, 1, 65_535]),
        random.choice([0, 9, 2**32 - 1]),
        random.randbytes(9),
    )
    in_group = {**stream.member_of("group"), "super-stream": "super"}
    return random.choice([
        declare_publisher(number, name, random.choice(["", "producer"])),
        publish(number, [amqp.long(b"body"), lie], random.choice([0, random.getrandbits(63), 2**64 - 2])),
        request(random.choice([stream.DELETE_PUBLISHER, stream.UNSUBSCRIBE]), bytes([number])),
        subscribe(number, name, start, 2, random.choice([{}, {"filter.0": "a"}, in_group])),
        stream.updated(struct.pack(">I", random.randrange(3)), start),
        stream.credit(number, random.choice([0, 65_535])),
        stream.store_offset("reader", name, 2**64 - 1),
        request(random.choice([stream.QUERY_OFFSET, stream.QUERY_SEQUENCE]), text("reader"), text(name)),
        request(stream.RESOLVE_OFFSET, text(name), start),
        stream.authenticate("guest", "guest"),
    ])  # fmt: skip


def any_change():
    name = random.choice("ab")
    return random.choice([
        create(name),
        request(stream.DELETE, text(name)),
        stream.create_super("super", ["a", "b"]),
        request(stream.DELETE_SUPER, text("super")),
    ])  # fmt: skip


@case
@expects("close 0d", "confirm", "publish error", "chunk", "consumer update", "stream gone")
def stream_any_bytes_and_frames_in_any_order_while_streams_come_and_go(end, me):
    for data in [
        damaged(stream.authenticate("guest", "guest")),
        any_frame(),
        random.randbytes(100),
    ]:
        with amqp.connect(STREAM[0], 20) as stranger:
            stranger.sendall(data)
    client = Client(random.choice(STREAM))
    for _ in until(end):
        frames = [any_change(), *(any_frame() for _ in range(20))]
        # The length stays, so that the node does not wait for the rest of a frame.
        frames = [one[:4] + damaged(one[4:]) if random.random() < 0.01 else one for one in frames]
        client.call(request(stream.STATS, text("none")))
        client.send(b"".join(frames))


@case
@expects("response 11 01", "flooded")
def stream_strangers_do_not_read_their_responses(end, me):
    """These requests need no login, and their responses are many times as long."""
    greeting = request(stream.PEER_PROPERTIES, pairs({}))
    stranger = reset_on_close(
        types.SimpleNamespace(socket=amqp.connect(STREAM[0], 20), buffer=bytearray())
    )
    stranger.socket.sendall(greeting)
    Client.frame(stranger)
    flood(end, stranger, (request(stream.SASL_HANDSHAKE) if me else greeting) * 20_000)


@with_messages(400, 250_000, {"x-queue-type": "stream"})
@expects("chunk", "credit error", "flooded")
def stream_clients_read_neither_chunks_nor_responses(end, me):
    clients = [Client(STREAM[me]) for _ in range(10)]
    for client in clients:
        client.send(b"".join(subscribe(number, BACKLOG, credit=65_535) for number in range(20)))
    clients[0].expect(stream.DELIVER)
    client = reset_on_close(Client())
    client.send(stream.credit(0, 1))
    client.expect(stream.CREDIT | stream.RESPONSE)
    refused = stream.credit(0, 1) * 1000 + publish(0, [amqp.long(b"")] * 1000)
    flood(
        end, client, request(stream.METADATA, stream.texts([BACKLOG] * 10_000)) if me else refused
    )


def publish_bombs():
    """Each sub-entry has one message of zeros, up to the size limit."""
    plain = amqp.long(bytes(PLAIN_BYTES_MAX - 4))
    bomb, client = sub_entry(stream.GZIP, 1, len(plain), gzip.compress(plain)), Client()
    for number, name in enumerate(BOMB_STREAMS):
        client.call(create(name))
        client.call(declare_publisher(number, name))
        for entry in [amqp.long(b"harmless"), *[bomb] * 5]:
            client.send(publish(number, [entry]))
            while client.frame()[0] not in (stream.CONFIRM, stream.PUBLISH_ERROR):
                pass
    client.socket.close()


@with_setup(publish_bombs)
@expects("all have read", "browsed")
def stream_bombs_are_read_in_other_protocols(end, me):
    """Only these readers make a node decompress anything. They keep many streams at it at once."""
    if me:
        nodes.api("GET", f"/warren/queues/{amqp.VHOST}/{BOMB_STREAMS[0]}/messages")
        amqp.see("browsed")
    else:
        readers = [amqp.Connection(PORTS[0]) for _ in BOMB_STREAMS]
        for reader in readers:
            reader.prefetch(10)
        for reader, name in zip(readers, BOMB_STREAMS):
            reader.send(amqp.consume(1, name, {"x-stream-offset": "first"}))
        for reader in readers:
            reader.expect(60, 60)
        amqp.see("all have read")
    stay(end)


@case
@expects("response 0b", "confirm")
def stream_floods_of_names_for_offsets_and_producers(end, me):
    """A stream keeps each name on all its replicas, and has a limit of its own for them."""
    client, names = (
        reset_on_close(Client(STREAM[me])),
        (random.randbytes(127).hex() for _ in itertools.count()),
    )
    streams = [f"names.{number}" for number in range(20)]
    for name in streams:
        client.call(create(name))
    for _ in until(end):
        name = random.choice(streams)
        if me:
            client.call(declare_publisher(0, name, next(names)))
            client.send(publish(0, [amqp.long(b"")]))
            client.expect(stream.CONFIRM)
            client.call(request(stream.DELETE_PUBLISHER, b"\0"))
        else:
            client.send(b"".join(stream.store_offset(next(names), name, 1) for _ in range(5000)))
            client.call(request(stream.QUERY_OFFSET, text("none"), text(name)))


@case
@expects("response 07 01", "consumer update")
def stream_floods_of_filters_and_of_members_that_never_respond(end, me):
    filters = {f"filter.{number}": f"{number:0100}" for number in range(5000)}
    clients = []
    for _ in until(end):
        if len(clients) == 40:
            clients.pop(0).socket.close()
        clients.append(client := Client(STREAM[me]))
        client.call(create("a"))
        with contextlib.suppress(amqp.Closed):
            for number, _ in zip(range(256), until(end)):
                client.call(
                    subscribe(
                        number,
                        "a",
                        properties=filters if me else stream.member_of(str(number % 16)),
                    )
                )


@case
@expects("response 1d 01", "response 1d 11", "response 18 01", "response 1e 01")
def stream_super_streams_come_and_go(end, me):
    client, name = Client(STREAM[me]), f"super.{me}"
    partitions = [f"{name}-{number}" for number in range(1001)]
    client.call(stream.create_super(name, partitions))
    for _ in until(end):
        client.call(stream.create_super(name, partitions[:200]))
        client.send(request(stream.ROUTE, text("key"), text(name)) * 100)
        client.call(request(stream.DELETE_SUPER, text(name)))
