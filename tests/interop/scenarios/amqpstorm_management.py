"""AMQPStorm's own tests of its AMQP and HTTP clients, through the node that AMQP_URLS names first."""

import os
import sys
import unittest
from urllib.parse import urlsplit

from common import url

at = urlsplit(url())
nodes = os.environ["WARREN_TEST_AMQP"].split(",")
http = os.environ["WARREN_TEST_HTTP"].split(",")[nodes.index("%s:%d" % (at.hostname, at.port))]
# Without these, the tests ask a public server.
os.environ.update(
    AMQP_HOST=at.hostname, AMQP_USERNAME=at.username, AMQP_PASSWORD=at.password, AMQP_URI=url(), AMQP_HTTP_URL="http://" + http,
)

import amqpstorm  # noqa: E402

LEFT_OUT = {
    "test_api_with_inaccessible": "connects to an address outside this machine",
    "test_api_cluster_name": "expects the name of its author's cluster",
}


class Connection(amqpstorm.Connection):
    """The tests know no port but 5672."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **{"port": at.port, **options})


amqpstorm.Connection = Connection


def tests(suite):
    for test in suite:
        if isinstance(test, unittest.TestSuite):
            yield from tests(test)
        else:
            yield test


# Not run: `ssl` needs its author's certificates, and `test_reliability` has tests of over 10 s each.
AMQP = ("basic", "exchange", "generic", "legacy", "queue", "tx", "web_based")
HTTP = ("api", "basic", "channel", "connection", "exchange", "healthcheck", "queue", "user", "virtual_host")
found = list(tests(unittest.defaultTestLoader.loadTestsFromNames(
    ["amqpstorm.tests.functional.management.test_" + name for name in HTTP]
    + ["amqpstorm.tests.functional.test_" + name for name in AMQP]
)))
chosen = [test for test in found if test.id().rpartition(".")[2] not in LEFT_OUT]
for name, reason in LEFT_OUT.items():
    print("left out: %s, which %s" % (name, reason))
result = unittest.TextTestRunner(stream=sys.stdout, verbosity=2).run(unittest.TestSuite(chosen))
sys.exit(not result.wasSuccessful() or result.testsRun < 112)
