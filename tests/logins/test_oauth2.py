"""The same tokens and files give the same answers on both brokers, but for the differences in the guide."""

import http.server
import json
import re
import ssl
import subprocess
import threading
import time

import jwt
import pika
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from harness import RabbitMQ, Warren, certificates, free_port, guide_blocks

RSA, SECRET = rsa.generate_private_key(65537, 2048), "a secret of more than thirty-two bytes"
# By id: the algorithm, the key, and further members of its JWK.
PUBLISHED = {
    "rsa": ("RS256", RSA, {}),
    "pss": ("PS256", RSA, {}),
    "p256": ("ES256", ec.derive_private_key(7, ec.SECP256R1()), {}),
    "p521": ("ES512", ec.derive_private_key(7, ec.SECP521R1()), {}),
    "ed": ("EdDSA", ed25519.Ed25519PrivateKey.generate(), {}),
    "enc": ("RS256", RSA, {"use": "enc", "alg": "RSA-OAEP"}),
    "narrow": ("RS256", RSA, {"alg": "RS512"}),
    "published": ("HS256", SECRET, {}),
}
KEYS = PUBLISHED | {
    "pem": ("RS256", RSA),
    "json": ("RS256", RSA),
    "uaa": ("HS256", SECRET),
    "none": ("none", None),
}

CONF = """
auth_backends.1 = rabbit_auth_backend_oauth2
auth_backends.2 = internal
auth_oauth2.resource_server_id = mq
auth_oauth2.issuer = %s
auth_oauth2.additional_scopes_key = realm_access.roles extra
auth_oauth2.preferred_username_claims.1 = email
auth_oauth2.preferred_username_claims.2 = sub
auth_oauth2.scope_aliases.maker = mq.tag:management mq.configure:*/q
auth_oauth2.scope_aliases.1.alias = api://a.b
auth_oauth2.scope_aliases.1.scope = mq.configure:*/q
"""
ADVANCED = """[{rabbitmq_auth_backend_oauth2, [{key_config, [{cacertfile, "%s"}, {default_key, <<"pem">>}, {signing_keys, #{
    <<"pem">> => {pem, <<"%s">>},
    <<"json">> => {json, <<%s>>},
    <<"uaa">> => {map, #{<<"kty">> => <<"MAC">>, <<"alg">> => <<"HS256">>, <<"value">> => <<"%s">>}}}}]}]}]."""


def jwk(kid):
    algorithm, key, more = PUBLISHED[kid]
    public = key if key is SECRET else key.public_key()
    return jwt.get_algorithm_by_name(algorithm).to_jwk(public, as_dict=True) | {"kid": kid} | more


def token(key="rsa", header=None, **changes):
    claims = {
        "sub": "ann",
        "aud": "mq",
        "exp": int(time.time()) + 3600,
        "scope": "mq.configure:*/*",
    } | changes
    claims = {name: value for name, value in claims.items() if value is not None}
    return jwt.encode(
        claims, KEYS[key][1], KEYS[key][0], {"kid": key} if header is None else header
    )


@pytest.fixture(scope="module")
def provider():
    """The issuer, and the file of its authority."""
    made, port = certificates(), free_port()
    issuer = f"https://localhost:{port}"

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            document = {
                "issuer": issuer,
                "jwks_uri": issuer + "/keys",
                "token_endpoint": issuer + "/token",
            }
            body = json.dumps(
                {"keys": list(map(jwk, PUBLISHED))} if self.path == "/keys" else document
            ).encode()
            self.send_response(200)
            self.send_header("content-type", "application/json")
            self.send_header("content-length", len(body))
            self.end_headers()
            self.wfile.write(body)

    server, tls = (
        http.server.ThreadingHTTPServer(("127.0.0.1", port), Handler),
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
    )
    tls.load_cert_chain(made / "cert.pem", made / "key.pem")
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield issuer, made / "ca.pem"
    server.shutdown()


@pytest.fixture(scope="module", params=[Warren, RabbitMQ])
def broker(request, provider):
    issuer, authority = provider
    pem = RSA.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    with request.param(
        CONF % issuer, ADVANCED % (authority, pem, json.dumps(json.dumps(jwk("rsa"))), SECRET)
    ) as running:
        yield running


def declare(name):
    return lambda channel: channel.queue_declare(name, durable=True)


def publish(key):
    return lambda channel: channel.basic_publish("amq.topic", key, b"")


NO_QUEUE, NO_TOPIC = (
    "ACCESS_REFUSED - configure access to queue",
    "ACCESS_REFUSED - write access to topic",
)
# The token's arguments, with `act` for what the client does; Warren's answer; RabbitMQ's, if it differs.
CASES = [
    *((dict(key=key), "ok") for key in ("rsa", "pss", "p256", "ed", "pem", "json", "uaa")),
    (dict(header={}), "ok"),
    (dict(key="none", header={"kid": "rsa"}), "no login"),
    (dict(key="uaa", header={"kid": "rsa"}), "no login"),
    (dict(header={"kid": "unknown"}), "no login"),
    (dict(aud=["a", "mq"], iss="https://other"), "ok"),
    (dict(aud="a mq"), "ok"),
    (dict(aud="mq2"), "no login"),
    (dict(aud=None), "no login"),
    (dict(exp=1), "no login"),
    (dict(exp=None), "no login"),
    (dict(scope=None, sub="guest"), "no vhost"),
    (dict(scope="configure:*/* mq.configure:other/* mq.configure://q mq.configure:*"), "no vhost"),
    (dict(scope=["mq.configure:%2f/q"]), "ok"),
    (
        dict(scope="mq.read:*/* mq.configure:*/qq"),
        NO_QUEUE + " 'q' in vhost '/' refused for user 'ann'",
    ),
    (dict(scope="mq.configure:*/a+b", act=declare("a b")), "ok"),
    (dict(scope="mq.configure:*/{sub}-*", act=declare("ann-1")), "ok"),
    (dict(scope="mq.configure:*/{sub}-*", act=declare("bob-1")), NO_QUEUE),
    (dict(scope="mq.write:*/*", act=publish("a")), NO_TOPIC),
    (dict(scope="mq.write:*/*/a.*", act=publish("a.b.c")), "ok"),
    (dict(scope="mq.write:*/*/a.*", act=publish("b")), NO_TOPIC),
    (dict(scope="api://a.b"), "ok"),
    (dict(scope=None, realm_access={"roles": ["maker"]}), "ok"),
    (dict(scope=None, extra={"mq": ["configure:*/q"]}), "ok"),
    (dict(scope=None, extra={"other": ["configure:*/q"]}), "no vhost"),
    (dict(scope=None, authorization={"permissions": [{"scopes": ["mq.configure:*/q"]}]}), "ok"),
    (dict(nbf=4_000_000_000), "no login", "ok"),
    (dict(scope="mq.configure:*/{team}", team="*"), NO_QUEUE, "ok"),
    (dict(scope="mq.configure:*/{team}*", team=""), "no vhost", "ok"),
    (dict(scope="mq.configure:*/{q}"), "no vhost", "ok"),
    (dict(scope="mq.configure:*/*-a", act=declare("x-a-a")), "ok", NO_QUEUE),
    (dict(sub="a\nb"), "no login", "ok"),
    (dict(header={"kid": "rsa", "crit": ["x"]}), "no login", "ok"),
    *((dict(key=key), "no login", "ok") for key in ("published", "enc", "narrow", "p521")),
]


@pytest.mark.parametrize("case", CASES)
def test_a_token_gets_its_answer(broker, case):
    given = dict(case[0])
    act = given.pop("act", declare("q"))
    outcome = broker.outcome("ignored", token(**given), act=act)
    assert outcome.startswith(case[1 if broker.is_warren else -1]), (given, outcome)


@pytest.mark.parametrize(
    "given, name",
    [({}, "ann"), ({"email": "a@b"}, "a@b"), ({"sub": None, "client_id": "c"}, "unknown")],
)
def test_the_api_knows_the_name_and_the_tags(broker, given, name):
    status, who = broker.api("whoami", token(scope="maker", **given))
    assert (status, who["name"], who["tags"]) == (200, name, ["management"])
    assert broker.api("whoami", token(**given))[0] == 401


def test_a_renewal_replaces_the_scopes_and_the_expiry(broker):
    connection = broker.connect("", token(scope="mq.read:*/*"))
    exec(
        guide_blocks("oauth2.md", "python")[0],
        {"connection": connection, "new_token": token(exp=int(time.time()) + 4)},
    )
    declare("q")(connection.channel())
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="320.*credential expired"):
        connection.sleep(30)


@pytest.mark.parametrize(
    "given", [{"sub": "bob"}, {"exp": 1}, {"key": "uaa", "header": {"kid": "rsa"}}]
)
def test_a_bad_renewal_closes_the_connection(broker, given):
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="530"):
        connection = broker.connect("", token())
        connection.update_secret(token(**given), "")
        connection.sleep(30)


def test_the_guide_with_an_own_key(tmp_path):
    made = subprocess.check_output(
        ["sh", "-ec", guide_blocks("oauth2.md", "sh")[0]], cwd=tmp_path, text=True
    ).strip()
    with Warren(
        guide_blocks("oauth2.md", "ini")[0].replace("/etc/rabbitmq", str(tmp_path))
    ) as broker:
        assert broker.outcome("", made, act=declare("orders")) == "ok"
        assert broker.api("whoami", made)[1]["name"] == "shop"


@pytest.mark.parametrize(
    "block, claims",
    [
        (
            1,
            dict(
                aud=["rabbitmq", "account"],
                preferred_username="shop",
                realm_access={"roles": ["offline_access", "orders"]},
            ),
        ),
        (2, dict(aud="APPLICATION_ID", azp="shop", roles=["Orders.Use"])),
    ],
)
def test_the_guide_with_a_provider(provider, block, claims):
    issuer, authority = provider
    conf = re.sub("https://.*", issuer, guide_blocks("oauth2.md", "ini")[block])
    with Warren(f"{conf}auth_oauth2.https.cacertfile = {authority}") as broker:
        made = token(scope=None, iss=issuer, **claims)
        assert broker.outcome("", made, act=declare("orders")) == "ok"
        assert broker.outcome("", made, act=declare("q")).endswith("refused for user 'shop'")
        told = broker.ctl("explain_login", made)
        assert (
            "stands for" in told
            and "counts as read:%2F/orders*" in told
            and made.split(".")[2] not in told
        ), told
