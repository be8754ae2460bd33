"""AMQPStorm's own tests of its AMQP and HTTP clients, through the node that AMQP_URLS names first.

With the argument `reliability`, its slow tests run instead: reconnecting and bulk transfers, with and without TLS.
"""

import os
import sys
import unittest
from urllib.parse import urlsplit

from common import url

at = urlsplit(url())
nodes = os.environ["WARREN_TEST_AMQP"].split(",")
node = nodes.index("%s:%d" % (at.hostname, at.port))
http = os.environ["WARREN_TEST_HTTP"].split(",")[node]
# Without these variables, AMQPStorm's tests connect to a public server.
os.environ.update(
    AMQP_HOST=at.hostname,
    AMQP_USERNAME=at.username,
    AMQP_PASSWORD=at.password,
    AMQP_URI=url(),
    AMQP_HTTP_URL="http://" + http,
)
PORTS = {5672: at.port}
RELIABILITY = sys.argv[1:] == ["reliability"]
if RELIABILITY:
    tls = urlsplit(
        "amqps://%s:%s@%s/%%2F"
        % (at.username, at.password, os.environ["WARREN_TEST_AMQPS"].split(",")[node])
    )
    PORTS[5671] = tls.port
    files = os.environ["WARREN_TEST_CERTIFICATES"]
    os.environ.update(
        AMQP_SSL_HOST=tls.hostname,
        AMQP_SSL_URI=tls.geturl(),
        AMQP_CAFILE=files + "/ca.pem",
        AMQP_CERTFILE=files + "/client.pem",
        AMQP_KEYFILE=files + "/client.key",
    )

import amqpstorm  # noqa: E402

LEFT_OUT = {
    "test_api_with_inaccessible": "connects to an address outside this machine",
    "test_api_cluster_name": "expects the name of its author's cluster",
}


class Connection(amqpstorm.Connection):
    """The tests know only the standard ports."""

    def __init__(self, *arguments, port=5672, **options):
        super().__init__(*arguments, port=PORTS.get(port, port), **options)


amqpstorm.Connection = Connection


def tests(suite):
    for test in suite:
        if isinstance(test, unittest.TestSuite):
            yield from tests(test)
        else:
            yield test


AMQP = ("basic", "exchange", "generic", "legacy", "queue", "tx", "web_based")
HTTP = (
    "api",
    "basic",
    "channel",
    "connection",
    "exchange",
    "healthcheck",
    "queue",
    "user",
    "virtual_host",
)
if RELIABILITY:
    modules, count_min = ["test_reliability", "ssl.test_reliability"], 22
else:
    modules, count_min = (
        ["management.test_" + name for name in HTTP] + ["test_" + name for name in AMQP],
        112,
    )
found = tests(
    unittest.defaultTestLoader.loadTestsFromNames(
        ["amqpstorm.tests.functional." + name for name in modules]
    )
)
if RELIABILITY:
    # Skip the `Select` and `Poll` subclasses: they only repeat each test with another polling system call in the
    # client.
    found = [test for test in found if not type(test).__name__.endswith(("Select", "Poll"))]
chosen = [test for test in found if test.id().rpartition(".")[2] not in LEFT_OUT]
for name, reason in LEFT_OUT.items():
    print("left out: %s, which %s" % (name, reason))
result = unittest.TextTestRunner(stream=sys.stdout, verbosity=2).run(unittest.TestSuite(chosen))
sys.exit(not result.wasSuccessful() or result.testsRun < count_min)
