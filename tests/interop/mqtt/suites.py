#!/usr/bin/env python3
"""Other projects' tests for an MQTT broker: mosquitto's packet sequences, and paho's tests of version 5.

    suites.py HOST:PORT [PATTERN]

It fetches both into the cache of ../run.py, and runs the tests whose names match PATTERN. The broker must be on this
machine and let anonymous clients in. Some tests need more, which `tests/run.sh mqtt` sets up: at most 10 topic aliases,
and the user p with the password p.
"""

import ast
import hashlib
import re
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
import sequences  # noqa: E402
from run import CannotBuild, cached, call, mqtt_python  # noqa: E402

# The archives with the tests, and their SHA-256.
MOSQUITTO = (
    "mosquitto_2.0.21.orig.tar.gz",
    "551daff96cd0675faf888f8881536177934424ecc45924fecf94cffe207f6e81",
)
PAHO = (
    "paho_mqtt-2.2.0.tar.gz",
    "bcf706f03f1f49e0fc3ae166dc7b67ee35463496f8bdfd7c9c36181f6ba635c9",
)
# Debian 12's mosquitto is older than these sequences.
SOURCES = "deb-src [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian trixie main\n"

# Patterns of the tests that must fail, with the reasons.
DIFFERENT = {
    r"v.* CONNECT 10 (Username flag 1 ok|Password with 0x0000)": "the login has no password or a wrong one, which mosquitto takes for anonymous",
    r"v5.0 PUBLISH ALLOWED PROPERTIES subscription-identifier=(1|0x(FF){0,3}7F|0x(80){1,3}01) .*": "a client must not send a Subscription Identifier (MQTT-3.3.4-6)",
    "test_subscribe_failure": "it wants the code 80 for a refused filter; a missing permission gives 87, not authorized",
}

# Runs one of paho's tests against a port, instead of the broker that it would start.
PAHO_TEST = """
import sys, types, unittest
sys.modules["mqtt"], sys.modules["mqtt.brokers"] = types.ModuleType("mqtt"), types.ModuleType("brokers")
from test_mqttv5 import Test
Test._test_broker_port = int(sys.argv[1])
Test._start_broker = Test.tearDownClass = classmethod(lambda *_, **__: None)
unittest.main(argv=["paho", "Test." + sys.argv[2]])
"""


def unpacked(archive, download):
    name, checksum = archive

    def build(target):
        download(target)
        if (
            not (target / name).exists()
            or hashlib.sha256((target / name).read_bytes()).hexdigest() != checksum
        ):
            raise CannotBuild("%s was not downloaded with the expected checksum" % name)
        call("tar", "-xzf", name, "--strip-components=1", "--no-same-owner", cwd=target)

    return cached(name.removesuffix(".tar.gz"), [], build)


def download_mosquitto(target):
    """Uses package lists of its own, so that the machine's stay as they are."""
    (target / "apt" / "partial").mkdir(parents=True)
    (target / "sources.list").write_text(SOURCES)
    apt = [
        "apt-get",
        "-q",
        "-oDir::Etc::sourcelist=%s/sources.list" % target,
        "-oDir::Etc::sourceparts=-",
    ]
    apt += ["-oDir::%s=%s/apt" % (option, target) for option in ("State::lists", "Cache")]
    call(*apt, "update")
    call(*apt, "source", "--download-only", "--tar-only", "mosquitto", cwd=target)


def download_paho(target):
    call(
        mqtt_python().parent / "pip",
        "download",
        "-q",
        "--no-deps",
        "--no-binary",
        "paho-mqtt",
        "-d",
        target,
        "paho-mqtt==2.2.0",
    )


def mosquitto_tests(address):
    for name, case in sequences.cases(
        unpacked(MOSQUITTO, download_mosquitto) / "test" / "broker" / "data"
    ):
        yield name, lambda case=case: sequences.play(address, case)


def paho_tests(address):
    tests = unpacked(PAHO, download_paho) / "tests"
    module = ast.parse((tests / "test_mqttv5.py").read_text())
    (methods,) = [
        node.body for node in module.body if isinstance(node, ast.ClassDef) and node.name == "Test"
    ]
    # Each has a process of its own, because some hang when they fail.
    for name in [
        node.name
        for node in methods
        if isinstance(node, ast.FunctionDef) and node.name.startswith("test_")
    ]:
        yield (
            name,
            lambda name=name: call(
                mqtt_python(),
                "-W",
                "ignore",
                "-c",
                PAHO_TEST,
                address[1],
                name,
                cwd=tests,
                limit=120,
            ),
        )


def main(broker, pattern=""):
    host, port = broker.rsplit(":", 1)
    right = wrong = 0
    for suite, tests in (("mosquitto", mosquitto_tests), ("paho", paho_tests)):
        passed = count = 0
        for name, test in tests((host, int(port))):
            if not re.search(pattern, "%s %s" % (suite, name)):
                continue
            try:
                test()
                failure = None
            except (CannotBuild, OSError, sequences.Unexpected) as error:
                failure = str(error) or repr(error)
            reason = next(
                (reason for known, reason in DIFFERENT.items() if re.fullmatch(known, name)), None
            )
            passed, count = passed + (not failure), count + 1
            if bool(failure) != bool(reason):
                wrong += 1
                print(
                    "FAIL %s %s: %s"
                    % (suite, name, failure or "it passes, but DIFFERENT names it"),
                    flush=True,
                )
                continue
            right += 1
            if reason:
                print("differs: %s %s: %s" % (suite, name, reason), flush=True)
        print("%s: %d of %d" % (suite, passed, count), flush=True)
    print("%d passed, %d failed" % (right, wrong))
    return 1 if wrong or not right else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) in (2, 3) else __doc__)
