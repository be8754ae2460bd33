"""Attacks of unauthenticated clients. They join those of `attacks.py`, and follow its rules."""

import contextlib
import random
import struct
from base64 import b64encode

import amqp
from amqp import Closed, Connection, method
from attacks import case, expects, port, repeat, strangers
from nodes import CLUSTER, HTTP, METRICS, PORTS


@case
@expects("connected")
def strangers_connect_and_say_nothing(end, me):
    strangers(end, PORTS)


@case
@expects("start")
def strangers_begin_a_login(end, me):
    strangers(end, PORTS, b"AMQP\0\0\x09\x01")


@case
@expects("start")
def strangers_announce_a_large_frame(end, me):
    strangers(
        end, PORTS, b"AMQP\0\0\x09\x01" + struct.pack(">BHI", 1, 0, 0xFFFF_FFF0) + bytes(4000)
    )


@case
@expects("connected")
def strangers_connect_to_the_cluster_port(end, me):
    strangers(end, CLUSTER)


@case
@expects("connected")
def strangers_speak_http2_to_the_cluster_port(end, me):
    strangers(
        end, CLUSTER, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
    )


@case
@expects("connected")
def strangers_connect_to_the_http_port(end, me):
    strangers(end, HTTP, b"GET /api/overview HTTP/1.1\r\nhost: x\r\n")


@case
@expects("http 431")
def strangers_send_endless_http_headers(end, me):
    strangers(end, HTTP + METRICS, b"GET / HTTP/1.1\r\nhost: " + b"x" * 400_000)


@case
@expects("http 404")
def strangers_ask_for_a_path_of_slashes(end, me):
    strangers(end, HTTP, b"GET /api%s HTTP/1.1\r\nhost: x\r\n\r\n" % (b"/" * 60_000))


@case
@expects("http 200")
def strangers_send_http_bodies(end, me):
    strangers(
        end,
        HTTP,
        b"GET /api/version HTTP/1.1\r\nhost: x\r\ncontent-length: 1000000\r\n\r\n" + bytes(999_999),
    )


@case
@expects("http 200")
def strangers_ask_for_metrics_and_read_nothing(end, me):
    strangers(end, METRICS, b"GET /metrics/per-object HTTP/1.1\r\nhost: x\r\n\r\n" * 200)


@case
@expects("http 400")
def strangers_filter_metrics_with_a_huge_expression(end, me):
    strangers(
        end,
        METRICS,
        b"GET /metrics/per-object?queue=%s HTTP/1.1\r\nhost: x\r\n\r\n" % (b"(.)" * 10_000),
    )


@case
@expects("http 400")
def strangers_filter_metrics_with_unicode_classes(end, me):
    expression = b"(?iu)" + b"%5Cp%7BAny%7D" * 140
    strangers(
        end, METRICS, b"GET /metrics/per-object?queue=%s HTTP/1.1\r\nhost: x\r\n\r\n" % expression
    )


@case
@expects("refused 403")
def strangers_stay_after_a_refused_login(end, me):
    properties = {"capabilities": {"authentication_failure_close": True}}
    # In the flood, a stranger may always be evicted before its refusal. So the first one comes alone.
    with contextlib.suppress(Closed):
        Connection(port(), password="wrong", properties=properties)
    strangers(end, PORTS, amqp.PROTOCOL + amqp.login("guest", "wrong", properties))


@case
@expects("start", "lost")
def passwords_are_guessed(end, me):
    repeat(end, lambda: Connection(port(), password=str(random.random())))


@case
@expects("http 401")
def passwords_are_guessed_over_http(end, me):
    credentials = b64encode(b"guest:" + random.randbytes(9).hex().encode())
    strangers(
        end,
        HTTP,
        b"GET /api/whoami HTTP/1.1\r\nhost: x\r\nauthorization: Basic %s\r\n\r\n" % credentials,
    )


@case
@expects("connected")
def bytes_are_random(end, me):
    def send():
        with amqp.connect(random.choice(PORTS + CLUSTER + HTTP), 1) as stranger:
            stranger.sendall(random.choice([b"", b"AMQP\0\0\x09\x01"]) + random.randbytes(10_000))

    repeat(end, send)


@case
@expects("refused 5", may=["refused 4"])
def methods_are_random(end, me):
    def send():
        connection = Connection(port())
        for _ in range(100):
            ids = random.choice([10, 20, 40, 50, 60, 85, 90]), random.randrange(130)
            connection.send(
                method(random.randrange(3), *ids, random.randbytes(random.randrange(40)))
            )
        connection.expect(0, 0)

    repeat(end, send)


@case
@expects("open-ok")
def connections_come_and_go(end, me):
    repeat(end, lambda: Connection(port()).close())
