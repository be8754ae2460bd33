"""Plays mosquitto's packet sequences: bytes to send, and the packets that mosquitto answers.

An answer may differ where the standard leaves a choice:
- CONNACK may have any properties, and the broker may send a refusal before it closes a connection;
- the codes 81 (malformed packet) and 82 (protocol error) count as one, because many packets are both;
- an acknowledgement may or may not say that there is no subscriber, and may leave out what is 0.
"""

import io
import json
import socket

CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP, PINGRESP, DISCONNECT = (
    0x20,
    0x30,
    0x40,
    0x50,
    0x62,
    0x70,
    0xD0,
    0xE0,
)


class Unexpected(Exception):
    """Says what the broker has answered instead."""


def cases(directory):
    for file in sorted(directory.glob("*.json")):
        for group in json.loads(file.read_text()):
            for case in [] if group.get("disable") else group["tests"]:
                name = " ".join([*group["group"].split(), case["name"]])
                yield name, dict(case, name=name)


def string(text):
    return len(text.encode()).to_bytes(2, "big") + text.encode()


def packet(first, body):
    head, rest = bytes([first]), len(body)
    while rest > 127:
        head, rest = head + bytes([rest & 127 | 128]), rest >> 7
    return head + bytes([rest]) + body


def take(read):
    """The first byte and the body of the next packet; None at the end."""
    first, length = read(1), 0
    for shift in range(0, 28, 7) if first else ():
        (byte,) = read(1)
        length |= (byte & 127) << shift
        if byte < 128:
            return first[0], read(length)
    return None


def essence(first, body):
    if first == CONNACK:
        return first, body[:2]
    if first == DISCONNECT:
        return first, body[:1].replace(b"\x82", b"\x81")
    if first in (PUBACK, PUBREC, PUBREL, PUBCOMP):
        return first, body[:2] + body[2:3].strip(b"\x00\x10")
    return first, body


class Connection:
    def __init__(self, address):
        self.socket = socket.create_connection(address, timeout=20)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.input.close()
        self.socket.close()

    def next(self):
        try:
            return take(self.input.read)
        except ConnectionResetError:
            return None

    def expect(self, first, body):
        got = self.next()
        if not got or essence(*got) != essence(first, body):
            raise Unexpected(
                "%s instead of %s"
                % (packet(*got).hex() if got else "the end", packet(first, body).hex())
            )

    def connect(self, client_id, level):
        head = (
            string("MQIsdp" if level == 3 else "MQTT")
            + bytes([level, 2, 0, 60])
            + bytes(level == 5)
        )
        self.socket.sendall(packet(0x10, head + string(client_id)))
        self.expect(CONNACK, b"\0\0")

    def publish(self, topic, payload, qos, **_):
        self.socket.sendall(
            packet(PUBLISH | qos << 1, string(topic) + (b"\0\1" if qos else b"") + payload.encode())
        )
        if qos:
            self.expect(PUBACK if qos == 1 else PUBREC, b"\0\1")
        if qos == 2:
            self.socket.sendall(packet(PUBREL, b"\0\1"))
            self.expect(PUBCOMP, b"\0\1")

    def expect_end(self):
        got = self.next()
        if got and (got[0] == DISCONNECT or got[0] == CONNACK and got[1][1] > 0):
            got = self.next()
        if got:
            raise Unexpected("%s instead of the end" % packet(*got).hex())


def play(address, case):
    with Connection(address) as connection:
        if case.get("connect", True):
            connection.connect(case["name"], case.get("ver", 4))
        for step in case["msgs"]:
            if step["type"] == "publish":
                with Connection(address) as publisher:
                    publisher.connect("publisher", 4)
                    publisher.publish(**step)
            elif step["type"] == "send":
                connection.socket.sendall(bytes.fromhex(step["payload"].replace(" ", "")))
            else:
                expected = io.BytesIO(bytes.fromhex(step["payload"].replace(" ", "")))
                for answer in iter(lambda: take(expected.read), None):
                    connection.expect(*answer)
        if case.get("expect_disconnect", True):
            connection.expect_end()
        else:
            connection.socket.sendall(b"\xc0\0")
            connection.expect(PINGRESP, b"")
