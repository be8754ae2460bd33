"""A small AMQP 0-9-1 client that can also do what no library lets one do."""

import contextlib
import socket
import struct
import weakref

METHOD, HEADER, BODY, HEARTBEAT = 1, 2, 3, 8
FRAME_MAX = 131_072
PROTOCOL = b"AMQP\0\0\x09\x01"
# Where this process connects from. Attackers have an address of their own, as on a real network.
source = "127.0.0.1"
# The cases' virtual host. Deleting it removes everything that a case has declared.
VHOST = "hostile"
# The broker's methods that show how far an attack has come, by class and method id.
NAMES = {
    (10, 10): "start", (10, 30): "tune", (10, 41): "open-ok", (10, 51): "close-ok", (20, 41): "channel-close-ok",
    (40, 11): "exchange-ok", (50, 11): "declare-ok", (50, 21): "bind-ok", (50, 31): "purge-ok", (50, 41): "delete-ok",
    (60, 21): "consume-ok", (60, 31): "cancel-ok", (60, 60): "deliver", (60, 71): "get-ok", (60, 80): "ack", (90, 11): "tx-ok",
    (90, 31): "rollback-ok",
}  # fmt: skip
# The sockets that nobody reads, each with what was read of its next frame. `look` peeks at them.
unread = weakref.WeakKeyDictionary()


def see(what):
    """Called with each answer of the broker: a name from NAMES, an HTTP status or a refusal. Attackers replace it."""


def see_method(payload):
    found = struct.unpack(">HH", payload[:4])
    if found in ((10, 50), (20, 40)):
        code, size = struct.unpack(">HB", payload[4:7])
        see(f"refused {code} {payload[7 : 7 + size].decode(errors='replace')}")
    elif found in NAMES:
        see(NAMES[found])


def look():
    """Sees the first answers that wait in a few of the sockets, and leaves them there."""
    for waiting, data in list(unread.items())[:8]:
        timeout = waiting.gettimeout()
        with contextlib.suppress(OSError):
            waiting.settimeout(0)
            try:
                data += waiting.recv(4096, socket.MSG_PEEK)
            finally:
                waiting.settimeout(timeout)
        if data.startswith(b"HTTP/1.1 "):
            see(f"http {data[9:12].decode()}")
        while (
            len(data) >= 8
            and len(data) >= (end := struct.unpack(">I", data[3:7])[0] + 8)
            and data[end - 1] == 0xCE
        ):
            if data[0] == METHOD:
                see_method(data[7 : end - 1])
            data = data[end:]


def connect(port, timeout):
    new = socket.socket()
    # IP_BIND_ADDRESS_NO_PORT: without it, closed sockets would soon occupy all ports.
    new.setsockopt(socket.IPPROTO_IP, 24, 1)
    new.bind((source, 0))
    new.settimeout(timeout)
    new.connect(("127.0.0.1", port))
    unread[new] = b""
    see("connected")
    return new


def short(text):
    data = text.encode() if isinstance(text, str) else text
    return bytes([len(data)]) + data


def long(data):
    data = data.encode() if isinstance(data, str) else data
    return struct.pack(">I", len(data)) + data


def value(item):
    if item is None:
        return b"V"
    if isinstance(item, bool):
        return b"t" + bytes([item])
    if isinstance(item, int):
        return b"l" + struct.pack(">q", item)
    if isinstance(item, (str, bytes)):
        return b"S" + long(item)
    if isinstance(item, list):
        return b"A" + long(b"".join(value(part) for part in item))
    return b"F" + table(item)


def table(fields):
    return long(b"".join(short(name) + value(item) for name, item in fields.items()))


def frame(kind, channel, payload):
    return struct.pack(">BHI", kind, channel, len(payload)) + payload + b"\xce"


def method(channel, class_id, method_id, arguments=b""):
    return frame(METHOD, channel, struct.pack(">HH", class_id, method_id) + arguments)


def login(user, password, properties):
    return method(
        0,
        10,
        11,
        table(properties) + short("PLAIN") + long(f"\0{user}\0{password}") + short("en_US"),
    )


def consume(channel, queue, arguments=None, no_ack=False):
    return method(
        channel,
        60,
        20,
        b"\0\0" + short(queue) + short("") + bytes([2 * no_ack]) + table(arguments or {}),
    )


def declare(channel, queue, durable=True, exclusive=False, arguments=None):
    flags = 2 * durable + 4 * exclusive
    return method(channel, 50, 10, b"\0\0" + short(queue) + bytes([flags]) + table(arguments or {}))


def delete(channel, queue):
    return method(channel, 50, 40, b"\0\0" + short(queue) + b"\0")


def bind(channel, queue, exchange, key, arguments=None):
    fields = short(queue) + short(exchange) + short(key) + b"\0" + table(arguments or {})
    return method(channel, 50, 20, b"\0\0" + fields)


def exchange(channel, name, kind):
    return method(channel, 40, 10, b"\0\0" + short(name) + short(kind) + b"\2" + table({}))


def publish(channel, key, body, exchange="", headers=None, expiration=None, reply_to=None):
    flags, properties = 0, b""
    if headers is not None:
        flags |= 1 << 13
        properties += table(headers)
    flags |= 1 << 12
    properties += b"\2"
    if reply_to is not None:
        flags |= 1 << 9
        properties += short(reply_to)
    if expiration is not None:
        flags |= 1 << 8
        properties += short(expiration)
    content = struct.pack(">HHQH", 60, 0, len(body), flags) + properties
    parts = [
        method(channel, 60, 40, b"\0\0" + short(exchange) + short(key) + b"\0"),
        frame(HEADER, channel, content),
    ]
    size = FRAME_MAX - 8
    parts += [frame(BODY, channel, body[at : at + size]) for at in range(0, len(body), size)]
    return b"".join(parts)


class Closed(Exception):
    """The broker has closed the channel or the connection with `(code, text)`, or the connection was lost."""


class Connection:
    """A logged-in connection with one open channel."""

    def __init__(self, port, user="guest", password="guest", properties=None, timeout=20):
        self.socket = connect(port, timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.buffer = b""
        self.send(PROTOCOL)
        self.expect(10, 10)
        self.send(login(user, password, properties or {}))
        self.expect(10, 30)
        self.send(method(0, 10, 31, struct.pack(">HIH", 2047, FRAME_MAX, 0)))
        self.send(method(0, 10, 40, short(VHOST) + b"\0\0"))
        self.expect(10, 41)
        self.open(1)

    def open(self, channel):
        self.send(method(channel, 20, 10, b"\0"))
        self.expect(20, 11)

    def send(self, data):
        self.socket.sendall(data)

    def frame(self):
        """The next frame: its type, channel and payload."""
        while True:
            if len(self.buffer) >= 7:
                kind, channel, size = struct.unpack(">BHI", self.buffer[:7])
                if len(self.buffer) >= size + 8:
                    payload, self.buffer = self.buffer[7 : size + 7], self.buffer[size + 8 :]
                    unread[self.socket] = self.buffer[:4096]
                    if kind == METHOD:
                        see_method(payload)
                    return kind, channel, payload
            data = self.socket.recv(1 << 16)
            if not data:
                raise Closed("the connection was lost")
            self.buffer += data

    def discard(self):
        """Reads what has arrived, without decoding it. Frames cannot be read after that."""
        if self.socket in unread and self.socket.recv(1, socket.MSG_PEEK):
            look()
            del unread[self.socket]
        if not self.socket.recv(1 << 20):
            raise Closed("the connection was lost")

    def expect(self, class_id, method_id):
        """Skips everything up to this method, and returns its arguments."""
        while True:
            kind, _, payload = self.frame()
            if kind != METHOD:
                continue
            found = struct.unpack(">HH", payload[:4])
            if found == (class_id, method_id):
                return payload[4:]
            if found in ((10, 50), (20, 40)):
                code, size = struct.unpack(">HB", payload[4:7])
                raise Closed(code, payload[7 : 7 + size].decode())

    def call(self, request, class_id, method_id):
        self.send(request)
        return self.expect(class_id, method_id)

    def queue(self, name, **options):
        self.call(declare(1, name, **options), 50, 11)

    def confirm(self):
        self.call(method(1, 85, 10, b"\0"), 85, 11)

    def prefetch(self, count):
        self.call(method(1, 60, 10, struct.pack(">IHB", 0, count, 0)), 60, 11)

    def consume(self, queue, prefetch, no_ack=False):
        self.prefetch(prefetch)
        self.call(consume(1, queue, no_ack=no_ack), 60, 21)

    def close(self):
        self.socket.close()
