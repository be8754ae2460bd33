"""Attacks in STOMP 1.2, also over WebSocket. They join those of `attacks.py`, and follow its rules."""

import contextlib
import random
import select
import socket
import struct
import types

import amqp
from attacks import BACKLOG, case, expects, flood, stay, until, with_messages
from attacks10 import damaged
from devices import UPGRADE
from nodes import STOMP, WEB_STOMP

# The first bytes of WebSocket frames. Only PING has the flag that ends a message.
CONTINUATION, TEXT, PING = 0, 1, 0x89


def frame(command, body=b"", **headers):
    lines = [command, *(f"{name.replace('_', '-')}:{value}" for name, value in headers.items())]
    return "\n".join(lines).encode() + b"\n\n" + body + b"\0"


CONNECT = frame("CONNECT", accept_version="1.2", host=amqp.VHOST, login="guest", passcode="guest")


def masked(first, payload):
    """A WebSocket frame with a payload of less than 126 bytes. Its mask changes nothing."""
    return struct.pack(">BBI", first, 0x80 | len(payload), 0) + payload


class Client:
    def __init__(self, port=STOMP[0], first=b""):
        """Sends `first` together with CONNECT."""
        self.socket, self.buffer = amqp.connect(port, 20), b""
        self.call(CONNECT + first, "CONNECTED")

    def call(self, data, answer="RECEIPT"):
        """Sends `data`, and reads up to a frame with this command. Sees each command, and what an ERROR says.
        Only the last frame may have a NUL in its body."""
        with contextlib.suppress(ConnectionError):
            self.socket.sendall(data)
        while True:
            while b"\0" not in self.buffer:
                if not (more := self.socket.recv(1 << 16)):
                    raise amqp.Closed("the connection has ended")
                self.buffer += more
            found, self.buffer = self.buffer.split(b"\0", 1)
            command, header = found.decode(errors="replace").lstrip().split("\n")[:2]
            amqp.see(
                f"{command} {header.removeprefix('message:')}" if command == "ERROR" else command
            )
            if command == answer:
                return


def any_frame():
    name, destination = (
        random.choice("ab"),
        random.choice(["/queue/a", "/topic/a", "/exchange/amq.fanout", "/other/a"]),
    )
    within = random.choice([{}, {"transaction": name}])
    return random.choice([
        frame("SEND", b"body", destination=destination, reply_to=f"/temp-queue/{name}", **within),
        frame("SUBSCRIBE", id=name, destination=destination, ack=random.choice(["auto", "client"])),
        frame("UNSUBSCRIBE", id=name, durable=random.choice(["true", "false"])),
        frame(random.choice(["ACK", "NACK"]), id=name, **within),
        frame(random.choice(["BEGIN", "COMMIT", "ABORT"]), transaction=name),
    ])  # fmt: skip


@case
@expects(
    "ERROR Bad frame", "ERROR Bad transaction", "ERROR Unknown destination", "MESSAGE", "RECEIPT"
)
def stomp_any_bytes_and_frames_in_any_order(end, me):
    for port, data in [
        (STOMP[0], damaged(CONNECT)),
        (WEB_STOMP[0], UPGRADE.replace(b"mqtt", b"v12.stomp")),
    ]:
        with amqp.connect(port, 20) as stranger:
            stranger.sendall(data + random.randbytes(100))
    for _ in until(end):
        frames = [any_frame() for _ in range(12)]
        # The NUL stays, so that the last frame is not taken for a body.
        frames = [damaged(one[:-1]) + b"\0" if random.random() < 0.05 else one for one in frames]
        Client(random.choice(STOMP)).call(b"".join(frames) + frame("DISCONNECT", receipt=1))


@case
@expects("ERROR precondition_failed", "flooded")
def stomp_transactions_and_frames_never_end(end, me):
    """One attacker exceeds the limit for a connection's transactions. The other stays below it on many connections."""
    begin, send = (
        frame("BEGIN", transaction=1),
        frame("SEND", b"x" * (3 << 20), destination="a", transaction=1),
    )
    if me:
        Client(STOMP[1]).call(begin + send * 30, "ERROR")
        return
    rests = dict.fromkeys(
        (Client(first=begin).socket for _ in range(40)), memoryview(send * 6)[:-1]
    )
    for _ in until(end):
        for ready in select.select([], [one for one, rest in rests.items() if rest], [], 0.1)[1]:
            rests[ready] = rests[ready][ready.send(rests[ready]) :]
            amqp.see("flooded")


@case
@expects("stayed")
def stomp_clients_stop_one_byte_after_a_large_frame(end, me):
    """That byte must not keep the frame's buffer in memory."""
    send = frame("SEND", b"x" * 4_000_000, destination="/topic/none", receipt=1)
    clients = [Client() for _ in range(80)]
    for client in clients:
        client.call(send + b"S")
    amqp.see("stayed")
    stay(end)


@with_messages(1000, 250_000)
@expects("MESSAGE", "flooded")
def stomp_clients_read_neither_messages_nor_receipts(end, me):
    subscribe = frame(
        "SUBSCRIBE", id=1, destination=f"/amq/queue/{BACKLOG}", ack=["auto", "client"][me]
    )
    clients = [Client(first=subscribe) for _ in range(20)]
    clients[0].call(b"", "MESSAGE")
    flood(end, Client(), frame("SEND", destination="/topic/none", receipt="r" * 60_000))


@case
@expects("ERROR Bad command", "flooded")
def stomp_clients_do_not_read_their_errors(end, me):
    """The ERROR for each of these frames is 30 times as long, and leaves the connection open."""
    clients, wrong = [Client() for _ in range(40)], frame("X")
    for client in clients:
        client.call(wrong, "ERROR")
        client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.socket.setblocking(False)
    for _ in until(end):
        for client in clients:
            with contextlib.suppress(BlockingIOError):
                client.socket.send(wrong * 100_000)
                amqp.see("flooded")


@case
@expects("RECEIPT", "flooded")
def stomp_floods_of_subscriptions_and_temporary_queues(end, me):
    client = Client(STOMP[me])
    client.call(frame("SEND", destination="a", receipt=1))
    if me:
        frames = (
            frame("SEND", destination="/topic/a", reply_to=f"/temp-queue/{name}")
            for name in range(50_000)
        )
    else:
        frames = (frame("SUBSCRIBE", destination="a", id=name) for name in range(50_000))
    # The node would otherwise work through what the kernel holds, during the next case.
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    flood(end, client, b"".join(frames))


@case
@expects("upgraded and connected", "flooded")
def web_stomp_floods_of_fragments_pings_and_heart_beats(end, me):
    """All of it is one text message that never ends, and CONNECT arrives byte by byte."""
    page = types.SimpleNamespace(socket=amqp.connect(WEB_STOMP[0], 20))
    fragments = b"".join(masked(CONTINUATION, bytes([byte])) for byte in CONNECT)
    page.socket.sendall(UPGRADE.replace(b"mqtt", b"v12.stomp") + masked(TEXT, b"") + fragments)
    if any(line.endswith(b"CONNECTED\n") for line in page.socket.makefile("rb")):
        amqp.see("upgraded and connected")
    flood(
        end,
        page,
        (
            masked(PING, bytes(125))
            if me
            else masked(CONTINUATION, b"") + masked(CONTINUATION, b"\n")
        )
        * 10_000,
    )


@case
@expects("80 are in")
def stomp_clients_begin_a_frame_and_keep_others_out(end, me):
    """A quarter of the connection limit may be logging in at once. The last get in only if the first give up their slots."""
    if me:
        clients = [Client(first=b"S") for _ in range(80)]
        amqp.see(f"{len(clients)} are in")
    stay(end)
