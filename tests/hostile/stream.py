"""A small client of the stream protocol that can also do what no library lets one do."""

import contextlib
import itertools
import struct

import amqp
from nodes import STREAM

(
    DECLARE_PUBLISHER,
    PUBLISH,
    CONFIRM,
    PUBLISH_ERROR,
    QUERY_SEQUENCE,
    DELETE_PUBLISHER,
    SUBSCRIBE,
    DELIVER,
) = range(1, 9)
CREDIT, STORE_OFFSET, QUERY_OFFSET, UNSUBSCRIBE, CREATE, DELETE, METADATA, METADATA_UPDATE = range(
    9, 17
)
PEER_PROPERTIES, SASL_HANDSHAKE, AUTHENTICATE, TUNE, OPEN, CLOSE, HEARTBEAT, ROUTE = range(17, 25)
PARTITIONS, CONSUMER_UPDATE, VERSIONS, STATS, CREATE_SUPER, DELETE_SUPER, RESOLVE_OFFSET = range(
    25, 32
)
RESPONSE = 0x8000
OK = 1
FIRST, LAST, NEXT = (struct.pack(">H", kind) for kind in (1, 2, 3))
PLAIN, GZIP = 0, 1
# The broker's frames that show how far an attack has come.
NAMES = {
    CONFIRM: "confirm", PUBLISH_ERROR: "publish error", DELIVER: "chunk", METADATA_UPDATE: "stream gone",
    CONSUMER_UPDATE: "consumer update", METADATA | RESPONSE: "metadata", CREDIT | RESPONSE: "credit error",
}  # fmt: skip


def text(data):
    data = data.encode() if isinstance(data, str) else data
    return struct.pack(">H", len(data)) + data


def texts(items):
    return struct.pack(">I", len(items)) + b"".join(map(text, items))


def pairs(fields):
    return struct.pack(">I", len(fields)) + b"".join(
        text(key) + text(value) for key, value in fields.items()
    )


def frame(key, fields=b"", version=1):
    return amqp.long(struct.pack(">HH", key, version) + fields)


def request(key, *fields):
    return frame(key, struct.pack(">I", 1) + b"".join(fields))


def at_offset(offset):
    return struct.pack(">HQ", 4, offset)


def at_time(time_ms):
    return struct.pack(">Hq", 5, time_ms)


def authenticate(user, password):
    return request(AUTHENTICATE, text("PLAIN"), amqp.long(f"\0{user}\0{password}"))


def create(stream, settings=None):
    return request(CREATE, text(stream), pairs(settings or {}))


def create_super(name, partitions):
    return request(CREATE_SUPER, text(name), texts(partitions), texts(partitions), pairs({}))


def declare_publisher(number, stream, name=""):
    return request(DECLARE_PUBLISHER, bytes([number]), text(name), text(stream))


def sub_entry(compression, messages, plain_len, data):
    return struct.pack(">BHI", 0x80 | compression << 4, messages, plain_len) + amqp.long(data)


def publish(number, entries, first_id=0):
    numbered = (
        struct.pack(">Q", id_) + entry for id_, entry in zip(itertools.count(first_id), entries)
    )
    return frame(PUBLISH, struct.pack(">BI", number, len(entries)) + b"".join(numbered))


def subscribe(number, stream, start=FIRST, credit=10, properties=None):
    return request(
        SUBSCRIBE,
        bytes([number]),
        text(stream),
        start,
        struct.pack(">H", credit),
        pairs(properties or {}),
    )


def member_of(group):
    """The properties of a subscription in a consumer group."""
    return {"single-active-consumer": "true", "name": group}


def updated(correlation, start=FIRST):
    return frame(CONSUMER_UPDATE | RESPONSE, correlation + struct.pack(">H", OK) + start)


def credit(number, chunks):
    return frame(CREDIT, struct.pack(">BH", number, chunks))


def store_offset(name, stream, offset):
    return frame(STORE_OFFSET, text(name) + text(stream) + struct.pack(">Q", offset))


def code_of(fields):
    """The code in a response, or in Close."""
    return int.from_bytes(fields[4:6], "big")


class Client:
    """A connection whose virtual host is open."""

    def __init__(self, port=STREAM[0], frame_max=1 << 20, user="guest", password="guest"):
        self.socket, self.buffer = amqp.connect(port, 20), bytearray()
        self.send(request(PEER_PROPERTIES, pairs({})) + authenticate(user, password))
        self.expect(TUNE)
        self.send(frame(TUNE, struct.pack(">II", frame_max, 0)))
        if self.call(request(OPEN, text(amqp.VHOST))) != OK:
            raise amqp.Closed("the virtual host was refused")

    def send(self, data):
        """A failure shows when the client reads, after whatever the broker has said before."""
        with contextlib.suppress(ConnectionError):
            self.socket.sendall(data)

    def frame(self):
        """The next frame: its key and its fields. Sees its name, or the key and the code of a response."""
        while len(self.buffer) < (end := 4 + int.from_bytes(self.buffer[:4], "big")):
            if not (more := self.socket.recv(1 << 18)):
                raise amqp.Closed("the connection has ended")
            self.buffer += more
        key, fields = int.from_bytes(self.buffer[4:6], "big"), bytes(self.buffer[8:end])
        del self.buffer[:end]
        if key == CLOSE:
            amqp.see(f"close {code_of(fields):02x}")
            raise amqp.Closed(code_of(fields), fields[8:].decode(errors="replace"))
        if key in NAMES:
            amqp.see(NAMES[key])
        elif key & RESPONSE:
            amqp.see(f"response {key - RESPONSE:02x} {code_of(fields):02x}")
        return key, fields

    def expect(self, wanted):
        """Skips everything up to a frame with this key, and returns its fields."""
        while True:
            key, fields = self.frame()
            if key == wanted:
                return fields

    def call(self, data):
        """Sends a request, and returns the code of its response."""
        self.send(data)
        return code_of(self.expect(int.from_bytes(data[4:6], "big") | RESPONSE))
