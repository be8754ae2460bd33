"""LDAP against OpenLDAP's slapd. A pair of outcomes is Warren's and RabbitMQ's, and the guide lists that difference."""

import re
import signal
import ssl
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import jwt
import pika
import pytest

from harness import CACHE, Warren, certificates, directory, free_port, guide_blocks, listens, until

BASE = "dc=example,dc=com"
ENV = {"LDAP_PASSWORD": "hush-broker"}
ADMIN = ("guest", "guest")
PEOPLE = ["ann", "a.n", "bob", "olga", "eve", "guest", "Doe, Jo", "jörg"] + [
    f"user{nth}" for nth in range(20)
]
OPENLDAP, ACTIVE_DIRECTORY = guide_blocks("ldap.md", "ini")


def person(name):
    return "uid=%s,ou=people,%s" % (name.replace(",", "\\,"), BASE)


def group(name):
    return f"cn={name},ou=groups,{BASE}"


def entries():
    yield f"dn: {BASE}\nobjectClass: domain"
    yield from (
        f"dn: ou={name},{BASE}\nobjectClass: organizationalUnit" for name in ("people", "groups")
    )
    yield f"dn: cn=broker,{BASE}\nobjectClass: person\nsn: b\nuserPassword: hush-broker"
    # As in Active Directory, each search from the top also returns a reference.
    yield f"dn: ou=far,{BASE}\nobjectClass: referral\nobjectClass: extensibleObject\nref: ldap://far/ou=far,{BASE}"
    for name in PEOPLE:
        twin = "\nsAMAccountName: twin" * (name in ("ann", "bob"))
        yield (
            f"dn: {person(name)}\nobjectClass: account\nobjectClass: extensibleObject\nuserPassword: hush-{name}\n"
            f"description: one\ndescription: two\nsAMAccountName: {name}{twin}"
        )
    team = [person(name) for name in PEOPLE if name != "eve"] + [group("vhost-/")]
    for name, members in {
        "team": team,
        "vhost-/": [group("team")],
        "operators": [person("olga")],
    }.items():
        yield f"dn: {group(name)}\nobjectClass: groupOfNames" + "".join(
            "\nmember: " + member for member in members
        )


class Slapd:
    """It takes a name without a password for an anonymous bind. Only `broker` and `olga` can read the operators."""

    def __init__(self, tls):
        self.dir, self.tls, self.port, self.tls_port, root = (
            directory(),
            tls,
            free_port(),
            free_port(),
            CACHE / "slapd",
        )
        (self.dir / "conf").write_text(f"""include {root}/etc/ldap/schema/core.schema
include {root}/etc/ldap/schema/cosine.schema
attributetype ( 1.2.840.113556.1.4.221 NAME 'sAMAccountName' SUP name )
modulepath {root}/usr/lib/ldap
moduleload back_mdb.so
allow bind_anon_dn
TLSCertificateFile {tls}/cert.pem
TLSCertificateKeyFile {tls}/key.pem
database mdb
suffix {BASE}
directory {self.dir}
access to dn.exact={group("operators")} by dn.exact=cn=broker,{BASE} read by dnattr=member read
access to * by * read
""")
        self.program = [
            "env",
            "LD_LIBRARY_PATH=" + ":".join(map(str, root.glob("usr/lib/*-linux-*"))),
            root / "usr/sbin/slapd",
        ]
        self.edit("add", "\n\n".join(entries()))

    def edit(self, tool, ldif):
        subprocess.run(
            [*self.program, "-T" + tool, "-f", self.dir / "conf"], input=ldif.encode(), check=True
        )

    def __enter__(self):
        urls = f"ldap://:{self.port} ldaps://:{self.tls_port}"
        with open(self.dir / "log", "a") as log:
            self.process = subprocess.Popen(
                [*self.program, "-f", self.dir / "conf", "-h", urls, "-d", "stats"], stderr=log
            )
        until("slapd starts", lambda: self.process.poll() is not None or listens(self.port))
        assert self.process.poll() is None, (self.dir / "log").read_text()
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def count(self, pattern):
        return len(re.findall(pattern, (self.dir / "log").read_text(errors="replace")))

    def conf(self, example, *more):
        """An example of the guide with this server's address and authority. Later lines replace earlier ones."""
        text = re.sub(r"\w+\.example\.com", "localhost", example).replace(
            "/etc/warren/ldap-ca.pem", f"{self.tls}/ca.pem"
        )
        return "\n".join(
            [
                text,
                f"auth_ldap.port = {self.tls_port if 'use_ssl' in example else self.port}",
                *more,
            ]
        )


@pytest.fixture(scope="module")
def slapd():
    with Slapd(certificates()) as slapd:
        yield slapd


def log_in(broker, name, queue=None, vhost="/", of=None):
    """With the password of the person `of`. A refused declaration is "denied"."""

    def act(channel):
        return queue and channel.queue_declare(queue, durable=True)

    return re.sub(
        "^ACCESS_REFUSED.*", "denied", broker.outcome(name, f"hush-{of or name}", vhost, act)
    )


def check(broker, cases):
    """Each case has the arguments of `log_in` and the outcome."""

    def own(outcome):
        return outcome if isinstance(outcome, str) else outcome[not broker.is_warren]

    assert [
        (given, got) for given, outcome in cases if (got := log_in(broker, **given)) != own(outcome)
    ] == []
    assert not broker.is_warren or "hush" not in broker.log() + broker.ctl("environment")


def tags(broker, name):
    return sorted(broker.api("whoami", (name, "hush-" + name))[1]["tags"])


def add_user(broker, name, password="local", pattern=".*"):
    assert broker.api(f"users/{name}", ADMIN, "PUT", {"password": password, "tags": ""})[0] == 201
    assert (
        broker.api(
            f"permissions/%2F/{name}",
            ADMIN,
            "PUT",
            dict.fromkeys(["configure", "write", "read"], pattern),
        )[0]
        == 201
    )


def test_the_example_for_openldap(kind, slapd):
    with kind(slapd.conf(OPENLDAP), env=ENV) as broker:
        assert broker.api("vhosts/other", ADMIN, "PUT")[0] == 201
        assert broker.outcome("ann", "") == "no login"
        assert broker.api("whoami", ("ann", "\0"))[0] == 401
        check(
            broker,
            [
                (dict(name="ann", queue="ann:1"), "ok"),
                (dict(name="bob", queue="ann:1"), "denied"),
                (dict(name="olga", queue="ann:1"), "ok"),
                (dict(name="guest", queue="ann:1"), "denied"),
                (dict(name="a.n", queue="ann:1"), ("denied", "ok")),
                (dict(name="ann", of="bob"), "no login"),
                (dict(name="ann", vhost="other"), "no vhost"),
                (dict(name="eve"), "no vhost"),
                (dict(name="jörg"), "ok"),
                (dict(name="Doe, Jo"), "ok"),
                (dict(name="ANN", of="ann"), "ok"),
                (dict(name="Guest", of="guest"), ("no login", "ok")),
                (dict(name="ｇuest", of="guest"), ("no login", "ok")),
                (dict(name="guest ", of="guest"), ("no login", "ok")),
                (dict(name="gu\\65st", of="guest"), "no login"),
            ],
        )
        assert (tags(broker, "ann"), tags(broker, "olga")) == (
            ["management"],
            ["administrator", "management"],
        )
        if broker.is_warren:
            explained = broker.ctl("explain_login", "ann", "hush-ann")
            print(explained)
            for step in (
                f"localhost:{slapd.port}: bind as '{person('ann')}': accepted",
                f"is in the group '{group('team')}'",
                "the query for the tag administrator: false",
            ):
                assert step in explained and "hush" not in explained


def test_the_example_for_active_directory(kind, slapd):
    with kind(slapd.conf(ACTIVE_DIRECTORY), env=ENV) as broker:
        injections = ["*", "an*", "ann)(uid=*", "a\\6en", "twin", "nobody"]
        check(
            broker,
            [(dict(name=name, of="ann"), "no login") for name in injections]
            + [
                (dict(name="ann", queue="any"), "ok"),
                (dict(name="Doe, Jo"), "ok"),
                (dict(name="ann", of="broker"), "no login"),
                (dict(name="eve"), "no vhost"),
            ],
        )
        assert broker.outcome("ann", "") == "no login"
        assert tags(broker, "olga") == ["administrator"]


def test_queries_in_erlang_terms_as_the_user(kind, slapd):
    queries = [
        ('{exists, "${user_dn}"}', "ok"),
        ('{exists, "%s"}' % group("typo"), "denied"),
        ('{exists, "ou=far,%s"}' % BASE, "denied"),
        ('{exists, "%s"}' % group("operators"), "denied"),
        ('{in_group, "%s"}' % group("team"), "ok"),
        ('{in_group, "%s"}' % group("vhost-${vhost}"), "denied"),
        ('{in_group_nested, "%s", "member", single_level}' % group("vhost-/"), "denied"),
        ('{in_group, "%s", "member:2.5.13.1:"}' % group("team"), ("ok", "denied")),
        ('{\'or\', [{in_group, "%s"}, {equals, "${ad_domain}", "CORP"}]}' % group("typo"), "ok"),
        (
            "{'and', [{equals, \"${resource} ${permission}\", \"queue configure\"}, {'not', {constant, false}}]}",
            "ok",
        ),
        ('{equals, {attribute, "${user_dn}", "description"}, "two"}', "ok"),
        ('{match, {attribute, "${user_dn}", "description"}, {string, "^t"}}', "ok"),
        ('{match, "someone", {attribute, "${user_dn}", "description"}}', "ok"),
        ('{\'not\', {equals, {attribute, "${user_dn}", "mail"}, "a"}}', "ok"),
        ('{\'not\', {equals, {attribute, "%s", "cn"}, "a"}}' % group("typo"), ("denied", "ok")),
        ("{'not', {in_group_nested, \"%s\"}}" % group("typo"), ("denied", "ok")),
        ('{equals, {attribute, "${user_dn}", "UID"}, "ann"}', ("ok", "denied")),
        ('{for, [{vhost, "/", {constant, true}}]}', ("ok", "denied")),
        ("{for, [{permission, read, {constant, true}}]}", "denied"),
    ]
    cases = "".join(
        '{name, <<"q%d">>, %s},\n' % (nth, query) for nth, (query, _) in enumerate(queries)
    )
    advanced = """[{rabbit, [{auth_backends, [rabbit_auth_backend_ldap]}]}, {rabbitmq_auth_backend_ldap, [
        {servers, ["localhost"]}, {port, %d}, {pool_size, 1}, {user_bind_pattern, "%s"}, {user_dn_pattern, "${ad_user}"},
        {dn_lookup_attribute, "uid"}, {dn_lookup_base, "%s"},
        {resource_access_query, {for, [%s {resource, exchange, {constant, true}}]}},
        {topic_access_query, {match, "${routing_key}", "^${ad_user}\\\\."}}]}]."""
    with kind("", advanced % (slapd.port, person("${ad_user}"), BASE, cases)) as broker:
        # The connection that has just served somebody else does not keep that user's view.
        with broker.connect("CORP\\bob", "hush-bob") as connection:
            assert log_in(broker, "CORP\\olga", "q3", of="olga") == "ok"
            with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="ACCESS_REFUSED"):
                connection.channel().queue_declare("q3", durable=True)
        check(
            broker,
            [
                (dict(name="CORP\\ann", of="ann", queue=f"q{nth}"), outcome)
                for nth, (_, outcome) in enumerate(queries)
            ],
        )

        def publish(key):
            return broker.outcome(
                "CORP\\ann",
                "hush-ann",
                act=lambda channel: channel.basic_publish("amq.topic", key, b""),
            )

        assert publish("ann.1") == "ok" and "access to topic 'anna'" in publish("anna")
        assert not broker.is_warren or "may enter every virtual host" in broker.log()


def test_permissions_from_the_user_table(kind, slapd):
    pair = "auth_backends.2.authn = ldap\nauth_backends.2.authz = internal"
    with kind(slapd.conf(OPENLDAP.replace("auth_backends.2 = ldap", pair)), env=ENV) as broker:
        for name in ("eve", "bob", "Bob"):
            add_user(broker, name, pattern="^local")
        check(
            broker,
            [
                (dict(name="eve", queue="local"), "ok"),
                (dict(name="eve", queue="eve:1"), "denied"),
                (dict(name="Eve", of="eve"), "no login"),
                (dict(name="ann"), "no login"),
                (dict(name="Bob", of="bob"), ("no login", "ok")),
            ],
        )
        assert tags(broker, "eve") == ["management"]


def test_permissions_for_users_of_other_backends(slapd):
    key = certificates()
    tokens = f"auth_oauth2.resource_server_id = mq\nauth_oauth2.signing_keys.k = {key}/cert.pem"
    chains = {
        "WARREN_AUTH_BACKENDS": "internal+ldap,oauth2+ldap",
        "WARREN_AUTH_MANAGEMENT_BACKENDS": "internal",
    }
    with Slapd(slapd.tls) as own, Warren(own.conf(OPENLDAP, tokens), env=ENV | chains) as broker:
        for name, outcome in [("ann", "ok"), ("eve", "no vhost"), ("nobody", "no login")]:
            token = jwt.encode(
                {"aud": "mq", "sub": name, "exp": 2**32},
                (key / "key.pem").read_text(),
                "RS256",
                {"kid": "k"},
            )
            assert broker.outcome("olga", token) == outcome
            add_user(broker, name)
            assert (broker.outcome(name, "local"), log_in(broker, name)) == (outcome, "no login")
        assert own.count('BIND dn="uid') == 0 < own.count('BIND dn="cn=broker')


def test_logins_by_certificate(kind, slapd, tmp_path):
    port = free_port()
    for name in ("ann", "nobody"):
        sign = f"openssl req -x509 -key key.pem -subj /CN={name} -addext basicConstraints=CA:FALSE -CA ca.pem -CAkey ca.key"
        subprocess.run([*sign.split(), "-out", tmp_path / name], cwd=slapd.tls, check=True)
    listener = f"""listeners.ssl.1 = {port}\nauth_mechanisms.1 = EXTERNAL\nssl_cert_login_from = common_name
ssl_options.certfile = {slapd.tls}/cert.pem\nssl_options.keyfile = {slapd.tls}/key.pem
ssl_options.cacertfile = {slapd.tls}/ca.pem\nssl_options.verify = verify_peer"""

    def connect(name):
        context = ssl.create_default_context(cafile=slapd.tls / "ca.pem")
        context.load_cert_chain(tmp_path / name, slapd.tls / "key.pem")
        options = dict(
            credentials=pika.credentials.ExternalCredentials(),
            ssl_options=pika.SSLOptions(context, "localhost"),
        )
        return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, **options))

    with kind(slapd.conf(OPENLDAP, listener), env=ENV) as broker:
        until("the TLS port is open", lambda: listens(port))
        connect("ann").channel().queue_declare("ann:1", durable=True)
        with pytest.raises(
            pika.exceptions.AMQPConnectionError, match="403" if broker.is_warren else "530"
        ):
            connect("nobody")


@pytest.mark.parametrize("example", [OPENLDAP, ACTIVE_DIRECTORY], ids=["starttls", "ldaps"])
def test_an_unverified_server_gets_no_password(slapd, example):
    ca = certificates() / "ca.pem"
    example, binds = (
        example.replace("auth_ldap.ssl_options.verify = verify_peer", ""),
        slapd.count("BIND"),
    )
    for wrong in ("sni = other", f"cacertfile = {ca}"):
        with Warren(slapd.conf(example, "auth_ldap.ssl_options." + wrong), env=ENV) as broker:
            assert log_in(broker, "ann") == "no login"
            assert "TLS failed" in broker.log() and slapd.count("BIND") == binds
            if "cacertfile" in wrong:
                ca.write_text((slapd.tls / "ca.pem").read_text())
                assert log_in(broker, "bob") == "ok"


def test_a_sign_in_to_the_console_sets_a_shovel(slapd):
    with Warren(slapd.conf(OPENLDAP.replace("{management,", "{policymaker,")), env=ENV) as broker:
        assert broker.api("vhosts/other", ADMIN, "PUT")[0] == 201
        token = broker.api("warren/session", ("ann", "hush-ann"), "POST")[1]["token"]
        assert broker.api("vhosts?columns=name", token) == (200, [{"name": "/"}])
        assert broker.api("exchanges/%2F/ann:x", token, "PUT", {"type": "fanout"})[0] == 201
        for queue, status in [("bob:q", 400), ("ann:q", 201)]:
            value = {
                "src-uri": "amqp://",
                "src-queue": queue,
                "dest-uri": "amqp://",
                "dest-exchange": "ann:x",
            }
            assert (
                broker.api("parameters/shovel/%2F/s", token, "PUT", {"value": value})[0] == status
            )
        until(
            "the shovel runs",
            lambda: [row["state"] for row in broker.api("shovels", token)[1]] == ["running"],
        )
        assert (
            broker.api("warren/session", token, "DELETE")[0] == 204
            and broker.api("whoami", token)[0] == 401
        )


def test_a_wrong_service_password_is_tried_once(slapd):
    with Warren(slapd.conf(OPENLDAP), env={"LDAP_PASSWORD": "hush-wrong"}) as broker:
        binds = slapd.count('BIND dn="cn=broker.*method')
        check(broker, [(dict(name="ann"), "no login")])
        assert slapd.count('BIND dn="cn=broker.*method') == binds + 1
        assert f"bind as 'cn=broker,{BASE}': invalid credentials" in broker.log()


def test_a_user_cannot_keep_permissions_by_changing_the_password(slapd):
    with (
        Slapd(slapd.tls) as own,
        Warren(f"""auth_backends.1.authn = ldap
auth_backends.1.authz = internal
auth_backends.2 = ldap
auth_cache.cache_ttl = 0
auth_ldap.servers.1 = localhost
auth_ldap.port = {own.port}
auth_ldap.user_dn_pattern = {person("${username}")}
auth_ldap.queries.resource_access = {{in_group, "{group("team")}"}}""") as broker,
    ):

        def act(channel):
            channel.queue_declare("q", durable=True)
            own.edit(
                "modify",
                f"dn: {person('bob')}\nchangetype: modify\nreplace: userPassword\nuserPassword: new\n",
            )
            channel.queue_delete("q")

        assert broker.outcome("bob", "hush-bob", act=act).startswith("ACCESS_REFUSED")
        assert broker.outcome("bob", "new") == "ok"
        # Nor does another spelling lead past the user table's restrictions.
        broker.ctl("add_user", "ann", "local")
        assert (log_in(broker, "ann"), log_in(broker, "ANN", of="ann")) == ("no vhost", "no login")


def test_servers_that_freeze_end_and_return(slapd):
    with Slapd(slapd.tls) as first, Slapd(slapd.tls) as second:
        conf = first.conf(
            OPENLDAP, f"auth_ldap.servers.2 = localhost:{second.port}", "auth_cache.cache_ttl = 0"
        )
        with Warren(conf, env=ENV) as broker:

            def tries_first():
                return f"localhost:{first.port}" in broker.ctl("explain_login", "bob", "hush-bob")

            assert log_in(broker, "ann") == "ok"
            first.__exit__()
            first.__enter__()
            assert log_in(broker, "ann") == "ok" and second.count("BIND") == 0

            first.process.send_signal(signal.SIGSTOP)
            assert log_in(broker, "ann") == "ok" and not tries_first()
            first.process.send_signal(signal.SIGCONT)
            until("the probe succeeds", lambda: "answers again" in broker.log())
            assert tries_first()

            first.__exit__()
            channel = broker.connect("ann", "hush-ann").channel()
            second.process.send_signal(signal.SIGSTOP)
            began, waiting = time.monotonic(), ThreadPoolExecutor().submit(log_in, broker, "bob")
            until(
                "the login waits",
                lambda: 'in_flight{backend="ldap",check="login"} 1' in broker.metrics(),
            )
            channel.queue_declare("ann:1", durable=True)
            assert broker.outcome(*ADMIN) == "ok" and not waiting.done()
            assert waiting.result() == "no login" and time.monotonic() - began < 10
            second.process.send_signal(signal.SIGCONT)
            check(broker, [(dict(name="bob"), "ok")])


def test_a_wave_of_reconnects_needs_one_bind_for_each_user(slapd):
    limits = "auth_cache.cache_ttl = 600000\nauth_ldap.connection_pool_size = 4\nauth_ldap.idle_timeout = 3000"
    with (
        Slapd(slapd.tls) as own,
        Warren(
            own.conf(OPENLDAP, limits), env=dict(ENV, WARREN_AUTH_CACHE_LOGINS="true")
        ) as broker,
    ):
        assert set(
            ThreadPoolExecutor(50).map(lambda name: log_in(broker, name), PEOPLE[-20:] * 25)
        ) == {"ok"}
        assert own.count('BIND dn="uid.*method') == 20 and 1 <= own.count("STARTTLS") <= 4
        until("idle connections are closed", lambda: own.count(" ACCEPT ") == own.count(" closed"))
