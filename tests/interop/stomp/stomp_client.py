"""stomp.py, in each version and over TCP, TLS and WebSocket, with sender and receiver at different nodes: a queue, a topic,
a durable subscription, a request with a temporary queue, and transactions; and heart-beats."""

import os
import queue

import pika
import stomp

from common import check, equal, give_up_after, name, until, url

give_up_after(90)

VERSIONS = {"1.0": stomp.Connection10, "1.1": stomp.Connection11, "1.2": stomp.Connection12}
# It has NULs, and is not UTF-8.
BINARY = bytes(range(256)) * 100


class Client(stomp.ConnectionListener):
    """Turns stomp.py's callbacks into queues. Its methods wait for their receipts."""

    def __init__(self, node, version, service, headers=None, **options):
        addresses = os.environ["WARREN_TEST_" + service].split(",")
        host, port = addresses[node % len(addresses)].split(":")
        address = [(host, int(port))]
        options.update(auto_decode=False, try_loopback_connect=False)
        if version == "1.2":
            options.update(vhost="/")  # otherwise it names the host as the virtual host
        if "WS" in service:
            self.stomp = stomp.WSConnection(address, ws_path="/ws", binary_mode=True, **options)
        else:
            self.stomp = VERSIONS[version](address, **options)
        if service in ("STOMPS", "STOMP_WSS"):
            self.stomp.set_ssl(
                address, ca_certs=os.path.join(os.environ["WARREN_TEST_CERTIFICATES"], "ca.pem")
            )
        self.version, self.answers, self.messages, self.beats, self.receipts = (
            version,
            queue.Queue(),
            queue.Queue(),
            0,
            0,
        )
        self.on_connected = self.on_receipt = self.on_error = self.answers.put
        self.on_message = self.messages.put
        self.stomp.set_listener("test", self)
        self.stomp.connect("guest", "guest", headers=headers)
        self.connected = self.answer("CONNECTED")
        equal(self.connected["version"], version, "the version")

    def on_heartbeat(self):
        self.beats += 1

    def answer(self, command):
        frame = self.answers.get()
        equal(frame.cmd, command, "%s %r" % (frame.headers, frame.body))
        return frame.headers

    def do(self, method, *arguments, **headers):
        self.receipts += 1
        getattr(self.stomp, method)(*arguments, receipt=str(self.receipts), **headers)
        equal(self.answer("RECEIPT")["receipt-id"], str(self.receipts), "the receipt for " + method)

    def settle(self, method, message, **headers):
        names = {"1.0": ["message-id"], "1.1": ["message-id", "subscription"], "1.2": ["ack"]}[
            self.version
        ]
        self.do(method, *(message.headers[header] for header in names), **headers)

    def expect(self, body, **headers):
        message = self.messages.get()
        equal(
            (message.body, {header: message.headers.get(header) for header in headers}),
            (body, headers),
            "a message",
        )
        return message


def work_queue(sender, receiver, label):
    jobs = "/queue/" + label
    for body in (b"1", b"2", BINARY):
        sender.do("send", jobs, body, persistent="true", city="Zürich")
    receiver.do("subscribe", jobs, "first", "client")
    receiver.expect(
        b"1",
        destination=jobs,
        subscription="first",
        redelivered="false",
        persistent="true",
        city="Zürich",
    )
    second = receiver.expect(b"2")
    receiver.expect(BINARY)
    # This settles the first two. The third returns to the queue when the connection ends.
    receiver.settle("ack", second)
    receiver.do("disconnect")

    sender.do("subscribe", jobs, "second", "client-individual")
    third = sender.expect(BINARY, redelivered="true")
    if sender.version != "1.0":
        sender.settle("nack", third)
        third = sender.expect(BINARY, redelivered="true")
    sender.settle("ack", third)
    sender.do("send", jobs, b"4")
    sender.settle("ack", sender.expect(b"4", redelivered="false"))


def topic(sender, receiver, label):
    receiver.do("subscribe", "/topic/%s.*.news" % label, "news")
    for key in ("uk.weather", "uk.news"):
        sender.do("send", "/topic/%s.%s" % (label, key), key.encode())
    receiver.expect(b"uk.news", destination="/topic/%s.uk.news" % label, subscription="news")


def durable_subscription(sender, receiver, label):
    events, durable = "/topic/" + label, {"durable": "true", "auto-delete": "false"}
    receiver.do("subscribe", events, "audit", headers=durable)
    receiver.do("disconnect")
    sender.do("send", events, b"kept", persistent="true")
    # The subscription is resumed at another node.
    sender.do("subscribe", events, "audit", headers=durable)
    sender.expect(b"kept", destination=events)
    sender.do("unsubscribe", id="audit", headers=durable)
    sender.do("send", events, b"dropped")
    sender.do("subscribe", events, "audit", headers=durable)
    sender.do("send", events, b"new")
    sender.expect(b"new")
    sender.do("unsubscribe", id="audit", headers=durable)


def request(sender, receiver, label):
    receiver.do("subscribe", "/topic/" + label, "requests")
    sender.do(
        "send",
        "/topic/" + label,
        b"ping",
        headers={"reply-to": "/temp-queue/answers", "correlation-id": "7"},
    )
    asked = receiver.expect(b"ping").headers
    receiver.do(
        "send", asked["reply-to"], b"pong", headers={"correlation-id": asked["correlation-id"]}
    )
    sender.expect(b"pong", subscription="/temp-queue/answers", **{"correlation-id": "7"})


def transactions(sender, receiver, label):
    events = "/topic/" + label
    receiver.do("subscribe", events, "events")
    for transaction in ("aborted", "committed"):
        sender.do("begin", transaction)
        sender.stomp.send(events, transaction.encode(), transaction=transaction)
    sender.do("send", events, b"outside")
    sender.do("abort", "aborted")
    sender.do("commit", "committed")
    receiver.expect(b"outside")
    receiver.expect(b"committed")


# These two stay idle during the other cases. The client must not be the one that gives up on a busy machine.
beating = [
    Client(0, "1.2", service, heartbeats=(1000, 1000), heart_beat_receive_scale=60)
    for service in ("STOMP", "STOMP_WS")
]
silent = Client(0, "1.2", "STOMP", headers={"heart-beat": "2000,0"})

for way in (
    ("1.0", "STOMP"),
    ("1.1", "STOMPS"),
    ("1.2", "STOMP"),
    ("1.2", "STOMP_WS"),
    ("1.2", "STOMP_WSS"),
):
    for case in (work_queue, topic, durable_subscription, request, transactions):
        print(case.__name__, *way)
        clients = Client(1, *way), Client(2, *way)
        case(*clients, name(".".join([case.__name__, *way])))
        for client in clients:
            if client.stomp.is_connected():
                client.do("disconnect")
            check(client.messages.empty(), "no further message")
    with pika.BlockingConnection(pika.URLParameters(url())) as connection:
        connection.channel().queue_delete(name(".".join(["work_queue", *way])))

equal(silent.answer("ERROR")["message"], "Missed heart-beats", "the error")
until(
    "the node closes a connection that sends no heart-beats",
    lambda: not silent.stomp.is_connected(),
)
# The others are older and have a shorter interval, so only their heart-beats have kept them open.
for client in beating:
    equal(client.connected["heart-beat"], "1000,1000", "the intervals")
    until("the node sends heart-beats", lambda: client.beats >= 3)
    client.do("disconnect")
