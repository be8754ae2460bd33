"""A real Keycloak: its tokens over AMQP and HTTP, the rotation of its keys, and the console's sign-in in Chromium."""

import json
import os
import signal
import ssl
import subprocess
from urllib.parse import urlencode
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

import jwt
import pytest

from harness import CACHE, TOP, Warren, certificates, free_port, guide_blocks, until

ROLES = ["rabbitmq.tag:management", "rabbitmq.configure:*/own*", "rabbitmq.read:*/own*"]
AUDIENCE = dict(
    name="audience",
    protocol="openid-connect",
    protocolMapper="oidc-audience-mapper",
    config={"included.custom.audience": "rabbitmq", "access.token.claim": "true"},
)


def user(name, roles):
    return dict(
        username=name,
        enabled=True,
        firstName=name,
        lastName=name,
        email=f"{name}@example.com",
        realmRoles=roles,
        credentials=[dict(type="password", value="secret")],
    )


# A refresh token is good for one use.
REALM = dict(
    id="shop",
    realm="shop",
    enabled=True,
    revokeRefreshToken=True,
    roles=dict(realm=[dict(name=role) for role in ROLES]),
    users=[user("ann", ROLES), user("guest", [])],
    clients=[
        dict(
            clientId="app",
            publicClient=True,
            directAccessGrantsEnabled=True,
            protocolMappers=[AUDIENCE],
        )
    ],
)


class Keycloak:
    def __init__(self, port, files):
        self.url = f"https://localhost:{port}"
        trust = ssl.create_default_context(cafile=files / "ca.pem")
        trust.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self.open = build_opener(ProxyHandler({}), HTTPSHandler(context=trust)).open
        self.conf = f"""
            auth_backends.1 = internal
            auth_backends.2 = oauth2
            auth_oauth2.resource_server_id = rabbitmq
            auth_oauth2.issuer = {self.url}/realms/shop
            auth_oauth2.https.cacertfile = {files}/ca.pem
            auth_oauth2.additional_scopes_key = realm_access.roles
            auth_oauth2.preferred_username_claims.1 = preferred_username
        """

    def token(self, name, realm="shop", client="app"):
        form = urlencode(
            dict(grant_type="password", client_id=client, username=name, password="secret")
        ).encode()
        return json.load(
            self.open(f"{self.url}/realms/{realm}/protocol/openid-connect/token", form, 120)
        )["access_token"]

    def is_ready(self):
        try:
            return self.token("admin", "master", "admin-cli")
        except OSError:
            return False

    def admin(self, method, path, body=None):
        headers = {
            "authorization": "Bearer " + self.token("admin", "master", "admin-cli"),
            "content-type": "application/json",
        }
        request = Request(
            f"{self.url}/admin/realms{path}",
            body and json.dumps(body).encode(),
            headers,
            method=method,
        )
        return json.loads(self.open(request, timeout=120).read() or "null")


@pytest.fixture(scope="module")
def keycloak():
    port, files = free_port(), certificates()
    options = f"""start --optimized --cache=local --hostname-strict=false --https-port={port}
        --https-certificate-file={files}/cert.pem --https-certificate-key-file={files}/key.pem"""
    env = dict(
        os.environ,
        KC_BOOTSTRAP_ADMIN_USERNAME="admin",
        KC_BOOTSTRAP_ADMIN_PASSWORD="secret",
        KC_DB_URL=f"jdbc:h2:file:{files}/db;NON_KEYWORDS=VALUE",
        JAVA_OPTS_APPEND="-XX:TieredStopAtLevel=1",
    )
    process = subprocess.Popen(
        [CACHE / "keycloak/bin/kc.sh", *options.split()], env=env, start_new_session=True
    )
    server = Keycloak(port, files)
    until("Keycloak starts", lambda: process.poll() is not None or server.is_ready(), 600)
    server.admin("POST", "", REALM)
    yield server
    os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def test_keys_are_discovered_and_rotated(keycloak):
    old = keycloak.token("ann")
    with Warren(keycloak.conf) as broker:
        assert (
            broker.outcome("", old, act=lambda channel: channel.queue_declare("own", durable=True))
            == "ok"
        )
        assert "ACCESS_REFUSED" in broker.outcome(
            "", old, act=lambda channel: channel.queue_declare("other", durable=True)
        )
        assert broker.api("whoami", old) == (
            200,
            dict(name="ann", tags=["management"], is_internal_user=False),
        )
        assert broker.outcome("guest", keycloak.token("guest")) == "no vhost"
        assert broker.outcome("", keycloak.token("ann", client="admin-cli")) == "no login"

        kid = jwt.get_unverified_header(old)["kid"]
        [withdrawn] = [
            key["providerId"]
            for key in keycloak.admin("GET", "/shop/keys")["keys"]
            if key["kid"] == kid
        ]
        key = dict(
            name="next",
            providerId="rsa-generated",
            providerType="org.keycloak.keys.KeyProvider",
            config={},
        )
        keycloak.admin("POST", "/shop/components", key)
        keycloak.admin("DELETE", f"/shop/components/{withdrawn}")
        new = keycloak.token("ann")
        until("the new key is accepted", lambda: broker.outcome("", new) == "ok")
        assert broker.outcome("", old) == "no login"


def test_the_console_signs_in_renews_and_signs_out(keycloak):
    [example] = [
        block for block in guide_blocks("oauth2.md", "ini") if "management.oauth_enabled" in block
    ]
    with Warren(keycloak.conf + example + "management.path_prefix = /mq") as broker:
        url = f"http://127.0.0.1:{broker.http_port}/mq/"
        attributes = {
            "access.token.lifespan": "15",
            "pkce.code.challenge.method": "S256",
            "post.logout.redirect.uris": url,
        }
        client = dict(
            clientId="console",
            secret="the-consoles-secret",
            publicClient=False,
            attributes=attributes,
            redirectUris=[url + "js/oidc-oauth/login-callback.html"],
            protocolMappers=[AUDIENCE],
        )
        keycloak.admin("POST", "/shop/clients", client)
        subprocess.run(["node", TOP / "tests/logins/keycloak.mjs", url], check=True, timeout=600)
        assert "the-consoles-secret" not in broker.log() and "eyJ" not in broker.log()
