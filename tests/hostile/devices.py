"""Attacks in MQTT 5. They join those of `attacks.py`, and follow its rules."""

import contextlib
import random
import select
import struct

import amqp
from attacks import case, expects, flood, stay, strangers, until
from attacks10 import damaged
from nodes import MQTT, WEBSOCKET

NAMES = "- connect connack publish puback pubrec pubrel pubcomp subscribe suback unsubscribe unsuback ping pong disconnect auth".split()
PING = b"\xc0\0"
UPGRADE = (
    b"GET /ws HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Protocol: mqtt\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)


def length(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + length(number >> 7)


def packet(first, body):
    return bytes([first]) + length(len(body)) + body


def string(text):
    data = text.encode() if isinstance(text, str) else text
    return struct.pack(">H", len(data)) + data


def connect(client_id, is_persistent=False, will=None):
    """A persistent session lasts for an hour. `will` is a payload, which is retained."""
    flags = 0xC0 | (0 if is_persistent else 2) | (0x34 if will else 0)
    properties = b"\x05\x11" + struct.pack(">I", 3600) if is_persistent else b"\0"
    last_words = b"\0" + string(f"wills/{client_id}") + string(will) if will else b""
    login = string(f"{amqp.VHOST}:guest") + string("guest")
    return packet(
        0x10,
        string("MQTT")
        + bytes([5, flags, 0, 0])
        + properties
        + string(client_id)
        + last_words
        + login,
    )


def publish(topic, payload, qos=0, number=1, retain=False):
    return packet(
        0x30 | qos << 1 | retain,
        string(topic) + (struct.pack(">H", number) if qos else b"") + b"\0" + payload,
    )


def subscribe(filters, qos=0):
    return packet(0x82, b"\0\x01\0" + b"".join(string(one) + bytes([qos]) for one in filters))


def unsubscribe(filters):
    return packet(0xA2, b"\0\x01\0" + b"".join(map(string, filters)))


class Device:
    def __init__(self, port=MQTT[0], client_id="", **session):
        self.socket = amqp.connect(port, 20)
        self.input = self.socket.makefile("rb")
        if self.call(connect(client_id, **session), "connack")[1]:
            raise amqp.Closed("the device is refused")

    def read(self, count):
        if len(data := self.input.read(count)) < count:
            raise amqp.Closed("the connection has ended")
        return data

    def call(self, data, answer):
        """Sends `data`, and reads up to the packet with this name, whose body it returns. Sees each packet's name and code."""
        with contextlib.suppress(ConnectionError):
            self.socket.sendall(data)
        while True:
            name, size = NAMES[self.read(1)[0] >> 4], 0
            for shift in range(0, 28, 7):
                size |= ((byte := self.read(1)[0]) & 127) << shift
                if byte < 128:
                    break
            body = self.read(size)
            code = {
                "connack": body[1:2],
                "disconnect": body[:1],
                "puback": body[2:3],
                "suback": body[-1:],
            }.get(name, b"")
            amqp.see(f"{name} {code.hex()}")
            if name == answer:
                return body


def any_packet():
    topic, number = random.choice(["a", "a/b", "$a", "/"]), random.randint(1, 3)
    one = random.choice([topic, "#", "+/b", "$share/group/#"])
    return random.choice([
        publish(topic, random.choice([b"", b"body"]), random.randrange(3), number, random.random() < 0.3),
        packet(random.choice([0x40, 0x50, 0x62, 0x70]), struct.pack(">H", number)),
        subscribe([one], random.randrange(3)),
        unsubscribe([one]),
        PING,
    ])  # fmt: skip


@case
@expects("disconnect 81", "disconnect 82", "publish", "pubcomp")
def mqtt_any_bytes_and_packets_in_any_order(end, me):
    for port, data in [
        (MQTT[0], damaged(connect("a"))),
        (WEBSOCKET[0], damaged(UPGRADE)),
        (WEBSOCKET[0], UPGRADE),
    ]:
        with amqp.connect(port, 20) as stranger:
            stranger.sendall(data + random.randbytes(100))
    Device().call(b"\x36\0", "disconnect")
    for _ in until(end):
        packets = [any_packet() for _ in range(20)]
        # The length stays, or the node would wait for more.
        packets = [
            one[:2] + damaged(one[2:]) if one != PING and random.random() < 0.03 else one
            for one in packets
        ]
        device = Device(random.choice(MQTT), f"device{me}", is_persistent=random.random() < 0.5)
        device.call(b"".join(packets) + PING, "pong")
        device.call(connect("again"), "disconnect")


@case
@expects("connected", "stayed")
def mqtt_strangers_and_idle_devices_take_all_files(end, me):
    if me:
        strangers(end, [MQTT[0], WEBSOCKET[0]], connect("late")[:-1])
        return
    devices = []
    for _ in until(end):
        with contextlib.suppress(amqp.Closed, OSError):
            devices.append(Device())
            amqp.see("stayed")


@case
@expects("disconnect 95", "all sent")
def mqtt_packets_never_end(end, me):
    Device().call(b"\x30" + length(200 << 20), "disconnect")
    rests = dict.fromkeys(
        (Device().socket for _ in range(40)), memoryview(publish("a", bytes(15 << 20)))[:-1]
    )
    for _ in until(end):
        for ready in select.select([], [one for one, rest in rests.items() if rest], [], 0.1)[1]:
            rests[ready] = rests[ready][ready.send(rests[ready]) :]
            amqp.see("some sent" if rests[ready] else "all sent")


@case
@expects("stayed")
def mqtt_clients_stop_one_byte_after_a_large_packet(end, me):
    """That byte must not keep the packet's buffer in memory."""
    devices = [Device() for _ in range(15)]
    for device in devices:
        device.call(publish("none", bytes(15 << 20), 1) + PING[:1], "puback")
    amqp.see("stayed")
    stay(end)


@case
@expects("suback 00", "suback 01", "flooded")
def mqtt_subscribers_do_not_read(end, me):
    """The first ones are persistent. Each has a topic of its own as well, so that they do not share all bodies."""
    devices = [Device(client_id=f"{me}-{number}", is_persistent=number < 2) for number in range(40)]
    for number, device in enumerate(devices):
        device.call(subscribe(["all", f"{me}/{number}"], me), "suback")
    topics = ["all"] + [f"{me}/{number}" for number in range(len(devices))]
    flood(
        end,
        Device(),
        b"".join(publish(topic, bytes(200_000), me, 1 + at) for at, topic in enumerate(topics)),
    )


@case
@expects("suback", "unsuback", "flooded")
def mqtt_floods_of_filters_that_all_match(end, me):
    """One attacker subscribes and unsubscribes without end. The other has a thousand filters that match its messages."""
    device = Device(MQTT[me])
    if me:
        for rounds, _ in enumerate(until(end)):
            filters = [
                f"{random.randbytes(4).hex()}/+/{'a' * 200}" for _ in range(1 << min(rounds, 10))
            ]
            device.call(subscribe(filters), "suback")
            device.call(unsubscribe(filters), "unsuback")
    else:
        device.call(
            subscribe(["/".join("+a"[bits >> at & 1] for at in range(10)) for bits in range(1024)]),
            "suback",
        )
        flood(end, Device(), publish("/".join("a" * 10), b"") * 10_000)


@case
@expects("puback 97", "publish", "flooded")
def mqtt_floods_of_retained_messages_and_searches(end, me):
    device = Device()
    if me:
        for _ in until(end):
            topics = (f"many/{random.randbytes(4).hex()}/{'a/' * 100}" for _ in range(500))
            last = publish(next(topics), b"last", 1, retain=True)
            device.call(
                b"".join(publish(one, bytes(100), retain=True) for one in topics) + last, "puback"
            )
    else:
        device.call(publish("one", b"1", retain=True) + subscribe(["one"]), "publish")
        flood(end, device, subscribe(["+/+/none", "#"] * 100))


@case
@expects("disconnect 8e", "pubrec")
def mqtt_takeovers_with_large_wills_and_unreleased_messages(end, me):
    for _ in until(end):
        old = Device(random.choice(MQTT), "contested", is_persistent=True, will=bytes(60_000))
        old.call(
            b"".join(publish("a", bytes(1000), 2, random.randint(1, 500)) for _ in range(50)),
            "pubrec",
        )
        Device(random.choice(MQTT), "contested", will=bytes(60_000))
        old.call(b"", "disconnect")
