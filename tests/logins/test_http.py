"""The HTTP service: both brokers ask the same questions and give the same answers."""

import asyncio
import resource
import ssl
import struct
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl

import pytest

from harness import Warren, certificates, free_port, guide_blocks, listens, until

PASSWORD = "hush &=+%é"


class Service(ThreadingHTTPServer):
    """Keeps the requests. Any value `say:STATUS:BODY` chooses the answer."""

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", free_port()), Handler)
        self.seen = []
        if tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(tls / "cert.pem", tls / "key.pem")
            self.socket = context.wrap_socket(self.socket, server_side=True)
        url = f"{'https' if tls else 'http'}://localhost:{self.server_port}"
        self.conf = "".join(
            f"\nauth_http.{path}_path = {url}/{path}"
            for path in ("user", "vhost", "resource", "topic")
        )
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        path, _, query = self.path.partition("?")
        form = self.rfile.read(int(self.headers["content-length"] or 0)).decode()
        fields = dict(parse_qsl(query or form, keep_blank_values=True))
        self.server.seen.append((self.command, path, fields))
        usual = (
            "allow"
            if path != "/user"
            else "Allow Management x"
            if fields.get("password") == PASSWORD
            else "deny"
        )
        _, status, body = next(
            (value for value in fields.values() if value.startswith("say:")), "say:200:" + usual
        ).split(":")
        self.wfile.write(
            f"HTTP/1.1 {status} X\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode()
        )

    do_POST = do_GET


@pytest.fixture(scope="module")
def broker(kind):
    service = Service()
    conf = "auth_backends.1 = internal\nauth_backends.2 = http\nauth_http.authorization_failure_disclosure = true"
    with kind(conf + service.conf) as broker:
        broker.service = service
        yield broker


def test_the_requests(broker):
    def act(channel):
        channel.queue_declare("q", durable=True)
        channel.queue_bind("q", "amq.topic", "a.#")
        channel.basic_publish("amq.topic", "a.b", b"")
        channel.basic_publish("", "q", b"")
        channel.basic_get("q")

    name = "ann&tags=administrator"
    assert broker.outcome(name, PASSWORD, act=act) == "ok"
    who = {"username": name, "vhost": "/", "tags": "management x"}
    variables = {"variable_map.username": name, "variable_map.vhost": "/"}

    def on(kind, name, permission):
        return dict(who, resource=kind, name=name, permission=permission)

    assert [
        (path, fields) for _, path, fields in broker.service.seen if fields["username"] == name
    ] == [
        ("/user", {"username": name, "password": PASSWORD}),
        ("/vhost", dict(who, ip="127.0.0.1")),
        ("/resource", on("queue", "q", "configure")),
        ("/resource", on("queue", "q", "write")),
        ("/resource", on("exchange", "amq.topic", "read")),
        ("/topic", dict(on("topic", "amq.topic", "read"), routing_key="a.#", **variables)),
        ("/resource", on("exchange", "amq.topic", "write")),
        ("/topic", dict(on("topic", "amq.topic", "write"), routing_key="a.b", **variables)),
        ("/resource", on("exchange", "amq.default", "write")),
        ("/resource", on("queue", "q", "read")),
    ]


@pytest.mark.parametrize(
    "answer, expected",
    [
        ("201:allow", "ok"),
        ("200: ALLOW\n", "ok"),
        ("200:deny", "no login"),
        ("200:deny allow", "no login"),
        ("200:", "no login"),
        ("202:allow", "no login"),
        ("500:allow", "no login"),
        ("200:yes", "no login"),
    ],
)
def test_answers_to_a_login(broker, answer, expected):
    assert broker.outcome("bob", "say:" + answer) == expected


def test_only_the_whole_word_allows(broker):
    assert broker.outcome("bob", "say:200:allowed=false") == (
        "no login" if broker.is_warren else "ok"
    )


def test_refused_permissions(broker):
    def declare(name):
        return broker.outcome(
            "cy", PASSWORD, act=lambda channel: channel.queue_declare(name, durable=True)
        )

    refusal = "ACCESS_REFUSED - configure access to queue '%s' in vhost '/' refused for user 'cy'"
    assert declare("say:200:deny") == refusal % "say:200:deny"
    assert (
        declare("say:200:deny Why")
        == refusal % "say:200:deny Why" + " by backend rabbit_auth_backend_http: Why"
    )
    assert declare("say:500:allow").startswith(refusal % "say:500:allow")
    assert broker.api("vhosts/say:200:deny", ("guest", "guest"), "PUT")[0] == 201
    assert broker.outcome("cy", PASSWORD, "say:200:deny") == "no vhost"
    assert [vhost["name"] for vhost in broker.api("vhosts", ("cy", PASSWORD))[1]] == ["/"]


def test_a_namesake_is_no_administrator(broker):
    assert broker.api("whoami", ("guest", PASSWORD))[1]["tags"] == ["management", "x"]
    assert broker.api("users", ("guest", PASSWORD))[0] == 401


def test_a_cached_pair_in_erlang_terms_over_tls(kind):
    service = Service(tls := certificates())
    advanced = f"""[{{rabbit, [{{auth_backends, [{{rabbit_auth_backend_cache, rabbit_auth_backend_internal}}]}}]}},
        {{rabbitmq_auth_backend_cache, [{{cached_backend, rabbit_auth_backend_http}}, {{cache_ttl, 600000}}]}},
        {{rabbitmq_auth_backend_http, [{{http_method, post}},
            {{ssl_options, [{{verify, verify_peer}}, {{cacertfile, "{tls}/ca.pem"}}]}}]}}]."""
    with kind(service.conf, advanced) as broker:
        for user, password, expected in [
            ("guest", PASSWORD, "ok"),
            ("guest", "guest", "no login"),
            ("ann", PASSWORD, "no login"),
        ]:
            assert broker.outcome(user, password) == expected
        assert {(method, path) for method, path, _ in service.seen} == {("POST", "/user")}


def test_an_unknown_authority_gets_no_password():
    service = Service(certificates())
    with Warren("auth_backends.1 = http" + service.conf) as broker:
        assert broker.outcome("ann", PASSWORD) == "no login"
        assert service.seen == [] and "certificate" in broker.log()


def test_a_wave_of_reconnects_is_one_request():
    async def log_in(port, at_a_time):
        async def method():
            return (
                await reader.readexactly(struct.unpack(">3xI", await reader.readexactly(7))[0] + 1)
            )[:4]

        async with at_a_time:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)

            def send(payload):
                return writer.write(struct.pack(">BHI", 1, 0, len(payload)) + payload + b"\xce")

            writer.write(b"AMQP\0\0\x09\x01")
            await method()
            response = b"\0ann\0" + PASSWORD.encode()
            send(
                struct.pack(">HHI6pI", 10, 11, 0, b"PLAIN", len(response)) + response + b"\x05en_US"
            )
            await method()
            send(struct.pack(">HHHIH", 10, 31, 1, 8192, 0))
            send(struct.pack(">HH2pxx", 10, 40, b"/"))
            assert await method() == struct.pack(">HH", 10, 41)
            return writer

    async def wave(port):
        at_a_time = asyncio.Semaphore(500)
        for writer in await asyncio.gather(*(log_in(port, at_a_time) for _ in range(5000))):
            writer.close()

    resource.setrlimit(resource.RLIMIT_NOFILE, (16384, 16384))
    service = Service()
    conf = "auth_backends.1 = internal\nauth_backends.2 = cache\nauth_cache.cached_backend = http\nauth_cache.cache_ttl = 600000"
    with Warren(conf + service.conf) as broker:
        asyncio.run(wave(broker.port))
        assert [path for _, path, _ in service.seen] == ["/user", "/vhost"]
        assert 'warren_auth_cache_hits_total{backend="http",check="login"} 4999' in broker.metrics()


def test_the_example_of_the_guide():
    service = subprocess.Popen([sys.executable, "-c", guide_blocks("logins.md", "python")[0]])
    try:
        until("the service listens", lambda: listens(8000))
        with Warren(guide_blocks("logins.md", "ini")[-1]) as broker:
            line, *shown = guide_blocks("logins.md", "console")[0].splitlines()
            assert broker.ctl(*line.split()[2:]).splitlines() == shown
    finally:
        service.kill()
