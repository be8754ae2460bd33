"""A small AMQP 1.0 client that can send anything. Of the broker's frames it reads only the kind and the error condition."""

import re
import socket
import struct

import amqp

SASL_HEADER, AMQP_HEADER = b"AMQP\3\1\0\0", b"AMQP\0\1\0\0"
PERFORMATIVES = [
    "open",
    "begin",
    "attach",
    "flow",
    "transfer",
    "disposition",
    "detach",
    "end",
    "close",
]
ALL = 2**32 - 1
# The largest payload that surely fits into a frame.
PAYLOAD_MAX = 131_000


def sized(code, data):
    return struct.pack(">BI", code, len(data)) + data


def compound(code, items):
    return sized(code, struct.pack(">I", len(items)) + b"".join(map(value, items)))


def value(item):
    """Encodes a value. Bytes are encoded already."""
    match item:
        case None:
            return b"\x40"
        case bool():
            return b"\x41" if item else b"\x42"
        case int():
            return struct.pack(">BI", 0x70, item)
        case str():
            return sized(0xB1, item.encode())
        case list():
            return compound(0xD0, item)
        case dict():
            return compound(0xD1, [part for pair in item.items() for part in pair])
    return item


def symbol(text):
    return sized(0xB3, text.encode())


def nulls(count):
    """An array whose elements take no bytes."""
    return sized(0xF0, struct.pack(">IB", count, 0x40))


def described(code, item):
    return bytes([0, 0x53, code]) + value(item)


def data(body):
    return described(0x75, sized(0xB0, body))


def frame(channel, body, kind=0):
    return struct.pack(">IBBH", len(body) + 8, 2, kind, channel) + body


def performative(channel, name, *fields, payload=b""):
    return frame(channel, described(0x10 + PERFORMATIVES.index(name), list(fields)) + payload)


def begin(channel, window=ALL):
    return performative(channel, "begin", None, 0, window, ALL)


def attach(channel, handle, address, receives=False, name=None):
    ends = described(0x28, [address]), described(0x29, [address])
    return performative(
        channel,
        "attach",
        name or f"link {handle}",
        handle,
        receives,
        None,
        None,
        *ends,
        None,
        None,
        0,
    )


def flow(channel, handle, credit, window=ALL, count=0, drain=False, echo=False, properties=None):
    return performative(
        channel, "flow", 0, window, 0, ALL, handle, count, credit, None, drain, echo, properties
    )


def transfer(channel, handle, payload, more=False, settled=False):
    return performative(
        channel, "transfer", handle, 0, b"\xa0\0", 0, settled, more, payload=payload
    )


def transfers(channel, handle, message):
    starts = range(0, len(message), PAYLOAD_MAX)
    return b"".join(
        transfer(channel, handle, message[at : at + PAYLOAD_MAX], at != starts[-1]) for at in starts
    )


def disposition(channel, first, last, state):
    return performative(channel, "disposition", True, first, last, True, state)


def management(channel, window=ALL):
    """Begins a session, and attaches the links for `request`."""
    pair = attach(channel, 0, "/management", name="pair") + attach(
        channel, 1, "/management", True, "pair"
    )
    return begin(channel, window) + pair + flow(channel, 1, ALL, window)


def request(channel, method, path, body=None):
    return transfer(
        channel,
        0,
        described(0x73, ["id", None, path, method, "$me"]) + described(0x77, body),
        settled=True,
    )


def handshake():
    login = frame(0, described(0x41, [symbol("PLAIN"), sized(0xB0, b"\0guest\0guest")]), 1)
    return (
        SASL_HEADER
        + login
        + AMQP_HEADER
        + performative(0, "open", "hostile", f"vhost:{amqp.VHOST}")
    )


class Connection:
    """An open connection. It lets `amqp.see` each frame that it reads: `flow`, or `end amqp:invalid-field`."""

    def __init__(self, port):
        self.socket = amqp.connect(port, 20)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        del amqp.unread[self.socket]
        self.send, self.input = self.socket.sendall, self.socket.makefile("rb")
        self.call(handshake(), "open")

    def read(self, size):
        if len(found := self.input.read(size)) < size:
            raise amqp.Closed("the connection was lost")
        return found

    def expect(self, *names):
        """Returns the body of the next frame of one of these kinds."""
        while True:
            head = self.read(8)
            body = (
                b"" if head.startswith(b"AMQP") else self.read(int.from_bytes(head[:4], "big") - 8)
            )
            if body and head[5] == 0:
                name = PERFORMATIVES[body[2] - 0x10]
                error = name in ("detach", "end", "close") and re.search(rb"amqp:[a-z:-]+", body)
                amqp.see(f"{name} {error[0].decode()}" if error else name)
                if name in names:
                    return body
                if name == "close":
                    raise amqp.Closed(body)

    def call(self, frames, *names):
        self.send(frames)
        return self.expect(*names)
