"""paho for Python, in each version and over TCP, TLS and WebSocket: a session that is resumed at another node, a retained
message and a will; and a request that an AMQP client answers."""

import os
import queue

import paho.mqtt.client as paho
import pika
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from common import check, equal, give_up_after, name, url

give_up_after(90)


def properties(kind, **values):
    result = Properties(kind)
    for key, value in values.items():
        setattr(result, key, value)
    return result


class Client:
    """Turns paho's callbacks into queues."""

    def __init__(self, label, node, version=paho.MQTTv5, service="MQTT", clean=True, will=None):
        is_v5 = version == paho.MQTTv5
        self.paho = paho.Client(
            paho.CallbackAPIVersion.VERSION2,
            name(label),
            protocol=version,
            clean_session=None if is_v5 else clean,
            transport="websockets" if service.startswith("WS") else "tcp",
            reconnect_on_failure=False,
        )
        self.paho.ws_set_options(path="/ws")
        self.paho.username_pw_set("guest", "guest")
        if service in ("MQTTS", "WSS"):
            files = [
                os.path.join(os.environ["WARREN_TEST_CERTIFICATES"], file)
                for file in ("ca.pem", "client.pem", "client.key")
            ]
            self.paho.tls_set(*files)
        if will:
            self.paho.will_set(will, "gone", qos=1)
        self.answers, self.messages = queue.Queue(), queue.Queue()
        self.paho.on_connect = lambda _client, _data, flags, code, _properties: self.answers.put(
            (code, flags)
        )
        self.paho.on_subscribe = lambda _client, _data, _id, codes, _properties: self.answers.put(
            codes
        )
        self.paho.on_message = lambda _client, _data, message: self.messages.put(message)
        addresses = os.environ["WARREN_TEST_" + service].split(",")
        host, port = addresses[node % len(addresses)].split(":")
        expiry = properties(PacketTypes.CONNECT, SessionExpiryInterval=0 if clean else 60)
        self.paho.connect(
            host, int(port), **(dict(clean_start=clean, properties=expiry) if is_v5 else {})
        )
        self.paho.loop_start()
        code, self.flags = self.answers.get()
        check(not code.is_failure, "CONNACK: %s" % code)

    def subscribe(self, topic, qos):
        self.paho.subscribe(topic, qos)
        equal([code.value for code in self.answers.get()], [qos], "SUBACK")

    def publish(self, *arguments, **options):
        self.paho.publish(*arguments, **options).wait_for_publish()

    def expect(self, *expected):
        message = self.messages.get()
        equal(
            (message.topic, message.payload, message.qos, bool(message.retain)),
            expected,
            "a message",
        )
        return message

    def close(self):
        self.paho.disconnect()
        self.paho.loop_stop()


def session(label, version, service):
    top = name(label).replace(".", "/")
    device = Client(label, 0, version, service, clean=False)
    device.subscribe(top + "/in/+", 2)
    device.close()
    other = Client(label + ".other", 1, version, service, will=top + "/in/will")
    other.publish(top + "/state", b"on", qos=1, retain=True)
    large = os.urandom(200_000)
    for qos in (0, 1, 2):
        other.publish(top + "/in/%d" % qos, large, qos=qos)

    device = Client(label, 2, version, service, clean=False)
    equal(device.flags.session_present, version != paho.MQTTv31, "Session Present")
    # Only a session with a connection gets QoS 0.
    for qos in (1, 2):
        device.expect(top + "/in/%d" % qos, large, qos, False)
    other.publish(top + "/in/0", large)
    device.expect(top + "/in/0", large, 0, False)
    device.subscribe(top + "/state", 1)
    device.expect(top + "/state", b"on", 1, True)
    other.paho.loop_stop()
    other.paho.socket().close()
    device.expect(top + "/in/will", b"gone", 1, False)
    device.publish(top + "/state", b"", qos=1, retain=True)
    device.close()
    Client(label, 0, version, service).close()


def request():
    key = name("request")
    top = key.replace(".", "/")
    with pika.BlockingConnection(pika.URLParameters(url(1))) as connection:
        channel = connection.channel()
        requests = channel.queue_declare("", exclusive=True).method.queue
        channel.queue_bind(requests, "amq.topic", key)
        client = Client("requester", 0)
        client.subscribe(top + "/response", 1)
        asked = properties(
            PacketTypes.PUBLISH,
            ResponseTopic=top + "/response",
            CorrelationData=b"7",
            UserProperty=("a", "b"),
        )
        client.publish(top, b"ping", qos=1, properties=asked)
        _, got, body = next(channel.consume(requests, auto_ack=True))
        equal((body, got.headers["a"]), (b"ping", "b"), "the request")
        answer = pika.BasicProperties(
            correlation_id=got.correlation_id, delivery_mode=2, headers={"n": 1}
        )
        channel.basic_publish("amq.topic", got.headers["x-reply-to-topic"], b"pong", answer)
        response = client.expect(top + "/response", b"pong", 1, False).properties
        equal(
            (response.CorrelationData, response.UserProperty),
            (b"7", [("n", "1")]),
            "the response's properties",
        )
        client.close()


for number, way in enumerate(
    [
        (paho.MQTTv31, "MQTT"),
        (paho.MQTTv311, "MQTTS"),
        (paho.MQTTv311, "WS"),
        (paho.MQTTv5, "MQTT"),
        (paho.MQTTv5, "WSS"),
    ]
):
    session("paho%d" % number, *way)
request()
