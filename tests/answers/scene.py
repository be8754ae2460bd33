"""A cluster with something of every kind in it, so that each route and command has an answer."""

import http.client
import json
import os
import socket
import struct
import sys
import time
from base64 import b64encode
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

# The hostile suite has small clients for all protocols.
sys.path.append(str(Path(__file__).parent.parent / "hostile"))
import amqp
import amqp10
import stream

PASSWORD = "secret"
# The users by their tag. All but the administrator have access to the virtual host `shop` only.
USERS = {
    "root": "administrator",
    "watcher": "monitoring",
    "ruler": "policymaker",
    "tenant": "management",
    "app": "",
}
TIMEOUT_S = 120


def first_port(variable):
    return int(os.environ[variable].split(",")[0].rsplit(":", 1)[1])


@dataclass
class Response:
    status: int
    headers: dict
    text: str

    def json(self):
        return json.loads(self.text)


class Api:
    """The HTTP API of the first node."""

    def __init__(self):
        self.connection = http.client.HTTPConnection(
            "127.0.0.1", first_port("WARREN_TEST_HTTP"), timeout=TIMEOUT_S
        )

    def request(self, method, path, body=None, user="guest"):
        """`body` is a text to send as it is, or else a document. `user` is None for no credentials."""
        headers = {"content-type": "application/json"}
        if user is not None:
            password = "guest" if user == "guest" else PASSWORD
            headers["authorization"] = "Basic " + b64encode(f"{user}:{password}".encode()).decode()
        if body is not None and not isinstance(body, str):
            body = json.dumps(body)

        # The node may close a connection whose request it has refused.
        self.connection.close()
        self.connection.request(method, "/api" + path, body, headers)
        response = self.connection.getresponse()
        headers = {name.lower(): value for name, value in response.getheaders()}
        return Response(response.status, headers, response.read().decode())

    def must(self, method, path, body=None):
        response = self.request(method, path, body)
        assert response.status < 300, (method, path, response)
        return response.json() if response.text else None

    def wait_for(self, path, holds):
        """Returns the document at `path` as soon as it `holds`."""
        deadline = time.monotonic() + TIMEOUT_S
        while not holds(document := self.must("GET", path)):
            assert time.monotonic() < deadline, (path, document)
            time.sleep(0.1)
        return document


def definitions_of(vhost):
    """The topology and the policies of one virtual host."""

    def queue(name, arguments):
        return {"name": name, "durable": True, "auto_delete": False, "arguments": arguments}

    def exchange(name, kind):
        return {"name": name, "type": kind, "durable": True, "auto_delete": False, "arguments": {}}

    def binding(kind, destination):
        ends = {"source": "orders", "destination": destination, "destination_type": kind}
        return ends | {"routing_key": "key", "arguments": {}}

    dead_letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    return {
        "queues": [
            queue("jobs", {"x-queue-type": "quorum"}),
            queue("busy", {"x-queue-type": "classic", "x-single-active-consumer": True}),
            queue("expiring", {"x-queue-type": "quorum", "x-message-ttl": 0} | dead_letters),
            queue("dead", {"x-queue-type": "quorum"}),
            queue("grouped", {"x-queue-type": "quorum", "x-message-group-by": "header:customer"}),
            queue("history", {"x-queue-type": "stream"}),
        ],
        "exchanges": [
            exchange("orders", "topic"),
            exchange("audit", "fanout"),
            exchange("later", "x-delayed-message") | {"arguments": {"x-delayed-type": "fanout"}},
        ],
        "bindings": [binding("queue", "jobs"), binding("exchange", "audit")],
        "policies": [
            {
                "name": "bounded",
                "pattern": "^jobs$",
                "apply-to": "queues",
                "definition": {"max-length": 1000},
                "priority": 1,
            }
        ],
    }


def definitions():
    everything = {"configure": ".*", "write": ".*", "read": ".*"}
    users = USERS | {"bob": "management"}
    amqp_uri = f"amqp://guest:guest@127.0.0.1:{first_port('WARREN_TEST_AMQP')}"
    document = {
        "vhosts": [{"name": "shop"}, {"name": "bank"}, {"name": "spare"}],
        "users": [
            {"name": name, "password": PASSWORD, "tags": tags} for name, tags in users.items()
        ],
        "permissions": [{"user": name, "vhost": "shop"} | everything for name in [*users, "guest"]],
        "topic_permissions": [
            {"user": "bob", "vhost": "shop", "exchange": "orders", "write": "a", "read": "b"}
        ],
        "global_parameters": [{"name": "motto", "value": {"text": "hello"}}],
        "parameters": [],
    }
    for name in ("guest", "root"):
        document["permissions"].append({"user": name, "vhost": "bank"} | everything)

    for vhost in ("shop", "bank"):
        for section, entries in definitions_of(vhost).items():
            document.setdefault(section, []).extend(entry | {"vhost": vhost} for entry in entries)
        uri = f"{amqp_uri}/{vhost}"
        parameters = [
            ("operator_policy", "bounded", {"pattern": "^dead$", "definition": {"max-length": 99}}),
            ("vhost-limits", "limits", {"max-queues": 1000}),
            ("federation-upstream", "far", {"uri": f"{amqp_uri}/%2F"}),
            (
                "shovel",
                "mover",
                {"src-uri": uri, "src-queue": "from", "dest-uri": uri, "dest-queue": "to"},
            ),
        ]
        for component, name, value in parameters:
            entry = {"vhost": vhost, "component": component, "name": name, "value": value}
            document["parameters"].append(entry)
        federated = {"pattern": "^audit$", "definition": {"federation-upstream": "far"}}
        document["policies"].append({"vhost": vhost, "name": "federated"} | federated)
    return document


def mqtt_client(client_id):
    """Connects with a persistent session, subscribes, and publishes a retained message."""

    def text(words):
        return struct.pack(">H", len(words)) + words.encode()

    def send(kind, body, answer_len):
        client.sendall(bytes([kind, len(body)]) + body)
        assert len(client.recv(answer_len, socket.MSG_WAITALL)) == answer_len

    client = socket.create_connection(("127.0.0.1", first_port("WARREN_TEST_MQTT")), TIMEOUT_S)
    login = text(client_id) + text("shop:guest") + text("guest")
    send(0x10, text("MQTT") + b"\4\xc0\0\0" + login, 4)
    send(0x82, b"\0\1" + text("news") + b"\1", 5)
    send(0x33, text("weather") + b"\0\2sunny", 4)
    return client


def stomp_client():
    client = socket.create_connection(("127.0.0.1", first_port("WARREN_TEST_STOMP")), TIMEOUT_S)
    client.sendall(b"CONNECT\naccept-version:1.2\nhost:shop\nlogin:guest\npasscode:guest\n\n\0")
    assert client.recv(1024).startswith(b"CONNECTED")
    return client


def worker(vhost, user):
    """An AMQP 0-9-1 connection that holds a message of the queue `busy`."""
    amqp.VHOST = vhost
    properties = {"connection_name": f"worker of {user}"}
    client = amqp.Connection(first_port("WARREN_TEST_AMQP"), user, PASSWORD, properties)
    client.send(amqp.publish(1, "busy", b"work"))
    client.consume("busy", prefetch=1)
    return client


def amqp10_client():
    amqp.VHOST = "shop"
    client = amqp10.Connection(first_port("WARREN_TEST_AMQP"))
    client.call(amqp10.begin(0), "begin")
    client.call(amqp10.attach(0, 0, "/queues/dead"), "attach")
    client.call(amqp10.attach(0, 1, "/queues/dead", receives=True), "attach")
    return client


def stream_client():
    amqp.VHOST = "shop"
    client = stream.Client(first_port("WARREN_TEST_STREAM"))
    assert client.call(stream.declare_publisher(1, "history", "writer")) == stream.OK
    client.send(stream.store_offset("reader", "history", 0))
    group = stream.member_of("readers")
    assert client.call(stream.subscribe(1, "history", properties=group)) == stream.OK
    # The node closes a connection that leaves this request unanswered for a minute.
    correlation = client.expect(stream.CONSUMER_UPDATE)[:4]
    client.send(stream.updated(correlation))
    return client


class Scene:
    def __init__(self):
        self.api = Api()
        self.restore()
        self.api.must("PUT", "/user-limits/bob/max-channels", {"value": 9})
        for vhost in ("shop", "bank"):
            for queue in ("jobs", "jobs", "jobs", "expiring", "grouped", "history"):
                self.publish(vhost, queue)
            self.api.wait_for(f"/queues/{vhost}/dead", lambda queue: queue.get("messages") == 1)
        replay = {"to": "nowhere", "search": "nothing"}
        self.replay = self.api.must("POST", "/warren/queues/shop/jobs/replay", replay)["id"]
        self.api.wait_for("/warren/replays", lambda all: all[0]["state"] != "running")

        self.connect_clients()
        for path in ("/shovels", "/federation-links"):
            self.api.wait_for(
                path,
                lambda all: [one.get("state", one.get("status")) for one in all] == ["running"] * 2,
            )
        self.api.wait_for("/queues/shop", lambda all: all and all_counted(all))
        self.link = self.api.must("GET", "/federation-links/shop")[0]["id"]
        self.nodes = sorted(node["name"] for node in self.api.must("GET", "/nodes"))

    def restore(self):
        """Brings back the definitions that a request has removed or changed."""
        self.api.must("POST", "/definitions", definitions())

    def publish(self, vhost, queue):
        message = {
            "routing_key": queue,
            "properties": {"headers": {"customer": 17}, "message_id": "m"},
            "payload": "hello",
            "payload_encoding": "string",
        }
        self.api.must("POST", f"/exchanges/{vhost}/amq.default/publish", message)

    def connect_clients(self):
        """Connects a client of each protocol, and notes the names of two of their connections."""
        # Drops the earlier connections first, so that the new stream consumer becomes the active one.
        self.clients = []
        self.clients += [worker("shop", "tenant"), worker("bank", "root"), stream_client()]
        self.clients += [amqp10_client(), mqtt_client("device"), stomp_client()]
        self.worker = self.name_of(self.clients[0])
        self.stream_connection = self.name_of(self.clients[2])
        self.amqp10_connection = self.name_of(self.clients[3])

    def name_of(self, client):
        port = client.socket.getsockname()[1]
        all = self.api.wait_for(
            "/connections", lambda all: any(one["peer_port"] == port for one in all)
        )
        return next(one["name"] for one in all if one["peer_port"] == port)


def all_counted(queues):
    messages = {queue["name"]: queue.get("messages") for queue in queues}
    return (messages["jobs"], messages["busy"], messages["dead"]) == (3, 1, 1)


def encoded(name):
    return quote(str(name), safe="")
