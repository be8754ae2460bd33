#!/usr/bin/env python3
"""Runs the rows of definitions.toml and patterns.toml against Warren or RabbitMQ, over the HTTP API.

RabbitMQ needs the management plugin, and no others.
WARREN_TEST_USER and WARREN_TEST_PASSWORD name an administrator (guest). Rows use vhosts and users of their own, and
delete them afterwards. The last line is `N passed, N failed`.
"""

import argparse
import base64
import contextlib
import http.client
import json
import os
import secrets
import sys
import time
import tomllib
from pathlib import Path
from urllib.parse import quote

HERE = Path(__file__).resolve().parent
DIFFERENCES = HERE.parent.parent / "deploy" / "guide" / "differences-for-operators.md"
ADMINISTRATOR = (
    os.environ.get("WARREN_TEST_USER", "guest"),
    os.environ.get("WARREN_TEST_PASSWORD", "guest"),
)
# The password of the users in the test tables, and its salted SHA-256 hash.
PASSWORD = "mole"
PASSWORD_HASH = "AQIDBCjX+s2bRWuHLBGFN7Hg+InHklOFS2snOFt1ZMTRm+Nh"
EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}
# How long a listing may lag behind a change.
PATIENCE_S = 10


class Failed(Exception):
    """The broker's answer is not what the row expects."""


def expect(what, expected, observe):
    """Waits until `observe` returns the expected lines, in any order."""
    deadline = time.monotonic() + PATIENCE_S
    while (found := sorted(observe())) != sorted(expected):
        if time.monotonic() > deadline:
            raise Failed("%s: expected %r, found %r" % (what, sorted(expected), found))
        time.sleep(0.1)


class Broker:
    def __init__(self, address, is_rabbitmq):
        self.address = address
        self.is_rabbitmq = is_rabbitmq

    def request(self, method, *path, body=None, login=ADMINISTRATOR):
        """Returns the status and the response's text. A string body is sent as it is, any other as JSON."""
        # Disable statistics: with them, RabbitMQ takes seconds to list a queue's new policies.
        url = "/api/%s?disable_stats=true" % "/".join(quote(part, safe="") for part in path)
        credentials = base64.b64encode(":".join(login).encode()).decode()
        headers = {"authorization": "Basic " + credentials, "content-type": "application/json"}
        if body is not None:
            body = (body if isinstance(body, str) else json.dumps(body)).encode()
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=60)) as connection:
            connection.request(method, url, body, headers)
            response = connection.getresponse()
            return response.status, response.read().decode(errors="replace")

    def api(self, method, *path, body=None):
        """Returns the decoded response of a request that must succeed."""
        status, text = self.request(method, *path, body=body)
        if status >= 300:
            raise Failed("%s %s: %d %s" % (method, "/".join(path), status, text))
        return json.loads(text or "null")

    def permits(self, user, method, *path, body):
        """Whether the user's permissions allow the request."""
        status, text = self.request(method, *path, body=body, login=(user, PASSWORD))
        # RabbitMQ's API crashes while it reports the refusal of a routing key that is not ASCII.
        has_crashed = (
            self.is_rabbitmq and status == 500 and not body.get("routing_key", "").isascii()
        )
        if status >= 300 and "refused" not in text.lower() and not has_crashed:
            raise Failed("%s %s: %d %s" % (method, "/".join(path), status, text))
        return status < 300

    @contextlib.contextmanager
    def scope(self):
        """Yields the names of a new vhost and of a user that does not exist yet."""
        vhost, user = ("%s.%s" % (kind, secrets.token_hex(6)) for kind in ("vhost", "user"))
        self.api("PUT", "vhosts", vhost, body={})
        try:
            yield vhost, user
        finally:
            for path in (("users", user), ("vhosts", vhost), ("vhosts", vhost + ".new")):
                self.request("DELETE", *path)


def facts(broker, vhost, user):
    """Yields the words of each fact about a row's vhosts and user. definitions.toml describes them."""
    exported = broker.api("GET", "definitions")

    def own(section, key="vhost"):
        return [entry for entry in exported[section] if entry[key].startswith((vhost, user))]

    for entry in own("vhosts", "name"):
        name, metadata = entry["name"], entry["metadata"]
        if name != vhost:
            yield "vhost", name, metadata.get("description"), *metadata.get("tags", [])
        for queue in broker.api("GET", "queues", name):
            yield (
                "queue",
                queue["name"],
                queue["type"],
                queue.get("policy"),
                queue.get("operator_policy"),
            )
    for entry in own("exchanges"):
        yield "exchange", entry["name"], entry["type"]
    for entry in own("bindings"):
        yield "binding", entry["source"], entry["destination"], entry["routing_key"]
    for entry in own("policies"):
        yield "policy", entry["name"], "%g" % entry["priority"]
    for entry in own("parameters"):
        if entry["component"] == "vhost-limits":
            yield from (("limit", name, value) for name, value in entry["value"].items())
        else:
            yield entry["component"], entry["name"]
    for entry in own("permissions", "user"):
        yield "permission", entry["configure"], entry["write"], entry["read"]
    for entry in own("topic_permissions", "user"):
        yield "topic_permission", entry["exchange"], entry["write"], entry["read"]
    for entry in own("users", "name"):
        yield "user", *entry["tags"]
        status, text = broker.request("GET", "whoami", login=(user, PASSWORD))
        if status == 200 or "Not management user" in text:
            yield ("login",)


def check_definitions(broker, row):
    if "rabbitmq" in row and "`%s`" % row["difference"] not in DIFFERENCES.read_text(
        encoding="utf-8"
    ):
        raise Failed("%s does not list `%s`" % (DIFFERENCES.name, row["difference"]))
    expected = row.get("rabbitmq", row) if broker.is_rabbitmq else row
    with broker.scope() as (vhost, user):

        def expand(text):
            return text.replace("$V", vhost).replace("$U", user)

        def observe():
            for words in facts(broker, vhost, user):
                yield " ".join(str(word) for word in words if word not in (None, "")).replace(
                    vhost, "$V"
                )

        if "before" in row:
            broker.api("POST", "definitions", body=expand(row["before"]))
        into = [expand(row["into"])] if "into" in row else []
        status, text = broker.request("POST", "definitions", *into, body=expand(row["file"]))
        if (status >= 300) != expected.get("refused", False):
            raise Failed("the import answered %d %s, and left %r" % (status, text, list(observe())))
        expect("facts", expected["facts"], observe)


def is_declarable(name):
    """Whether a client can give this name to a queue. Brokers strip line ends from names."""
    return name and not name.startswith("amq.") and "\n" not in name


def check_pattern(broker, row):
    pattern, matching = row["pattern"], row.get("matches", [])
    names = matching + row.get("others", [])
    queues = list(filter(is_declarable, names))
    with broker.scope() as (vhost, user):
        broker.api(
            "PUT", "users", user, body={"password_hash": PASSWORD_HASH, "tags": "management"}
        )
        broker.api("PUT", "permissions", vhost, ADMINISTRATOR[0], body=EVERYTHING)
        policy = {"pattern": pattern, "apply-to": "queues", "definition": {"max-length": 1}}
        for kind, name, body in (
            ("policies", "p", policy),
            ("operator-policies", "p", policy),
            ("permissions", user, dict(EVERYTHING, configure=pattern)),
            ("topic-permissions", user, {"exchange": "amq.topic", "write": pattern, "read": ""}),
        ):
            if row.get("costly") and body is policy:
                continue
            status, text = broker.request("PUT", kind, vhost, name, body=body)
            if (status >= 300) != row.get("refused", False):
                raise Failed("%s answered %d %s" % (kind, status, text))

        def may_declare(queue):
            return broker.permits(user, "PUT", "queues", vhost, queue, body={"durable": True})

        def may_publish(key):
            message = {
                "routing_key": key,
                "properties": {},
                "payload": "",
                "payload_encoding": "string",
            }
            return broker.permits(
                user, "POST", "exchanges", vhost, "amq.topic", "publish", body=message
            )

        permitted = row.get("permits", matching)
        expect(
            "permission",
            list(filter(is_declarable, permitted)),
            lambda: filter(may_declare, queues),
        )
        expect("topic permission", permitted, lambda: filter(may_publish, names))
        if row.get("costly"):
            return
        for queue in queues:
            broker.api("PUT", "queues", vhost, queue, body={"durable": True})
        for kind in ("policy", "operator_policy"):
            expect(
                kind,
                list(filter(is_declarable, matching)),
                lambda: [
                    queue["name"] for queue in broker.api("GET", "queues", vhost) if queue.get(kind)
                ],
            )


def rows():
    """Yields each row with its label and the function that checks it."""
    for table, key, check in (
        ("definitions", "name", check_definitions),
        ("patterns", "pattern", check_pattern),
    ):
        with open(HERE / (table + ".toml"), "rb") as file:
            yield from (
                ("%s: %s" % (table, row[key]), row, check) for row in tomllib.load(file)["row"]
            )


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    default = os.environ.get("WARREN_TEST_HTTP", "localhost:15672").split(",")[0]
    parser.add_argument(
        "address", nargs="?", default=default, help="HOST:PORT of the HTTP API (%(default)s)"
    )
    parser.add_argument(
        "--rabbitmq", action="store_true", help="expect RabbitMQ's results where the two differ"
    )
    parser.add_argument(
        "--only", default="", help="run the rows with this in their table's name or their own"
    )
    arguments = parser.parse_args()
    broker = Broker(arguments.address, arguments.rabbitmq)
    passed = failed = 0
    for label, row, check in rows():
        if arguments.only not in label:
            continue
        try:
            check(broker, row)
            passed += 1
        except Failed as failure:
            print("FAIL %s\n    %s" % (label, failure), flush=True)
            failed += 1
    print("%d passed, %d failed" % (passed, failed))
    return 1 if failed or not passed else 0


if __name__ == "__main__":
    sys.exit(main())
