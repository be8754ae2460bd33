"""The integration tests of rabbitmq_http_client or of rabbitmqadmin, through a node that leads none of their durable queues.

    rust_suites.py DIRECTORY client|admin

DIRECTORY is where run.py has built them.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

from common import check, equal
from private_cluster import LEADERS_APART, Cluster, make_certificate, run

# For each suite, the reasons why tests do not apply, with patterns of their names.
LEFT_OUT = {
    "client": {
        "Warren's shovels do not speak AMQP 1.0": ["_dynamic_amqp10_shovel$"],
        "this suite's nodes have no port for the stream protocol": [
            "_health_check_protocol_listener_succeeds$"
        ],
    },
    "admin": {
        "Warren's shovels do not speak AMQP 1.0": [r"^shovel_\w*tests::.*(amqp10|mixed_protocols)"],
        "they do not talk to a broker": [
            "^shell_completions_tests::",
            "^help_tests::",
            "^config_file_tests::",
        ],
    },
}

built, suite = Path(sys.argv[1]), sys.argv[2]
program = built / "bin" / suite
tests = re.findall(
    r"^(\S+): test$", subprocess.check_output([program, "--list"], text=True), re.MULTILINE
)
for reason, patterns in LEFT_OUT[suite].items():
    before = len(tests)
    for pattern in patterns:
        check(any(re.search(pattern, test) for test in tests), "a test matches " + pattern)
        tests = [test for test in tests if not re.search(pattern, test)]
    print("%d left out: %s" % (before - len(tests), reason))

with Cluster(LEADERS_APART) as cluster, cluster.no_leaders_on_node_1():
    for vhost in ("rust%2Fhttp%2Fapi%2Fclient", "rust%2Frabbitmqadmin"):
        cluster.api("PUT", "/vhosts/" + vhost)
    cluster.api("PUT", "/users/rust3", {"password": "rust3", "tags": ""})
    cluster.api("PUT", "/permissions/%2F/rust3", {"configure": ".*", "write": ".*", "read": ".*"})
    cluster.api("PUT", "/cluster-name", {"name": "rabbitmq@localhost"})
    make_certificate("client")
    run(
        "openssl",
        "pkcs12",
        "-export",
        "-in",
        "client_certificate.pem",
        "-inkey",
        "client_key.pem",
        "-passout",
        "pass:",
        "-out",
        "client_identity.p12",
    )
    here = os.getcwd()
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": here,
        "TLS_CERTS_DIR": here,
        # Trust only the test CA, so that each client does not have to parse all of the system's certificates.
        "SSL_CERT_FILE": here + "/ca_certificate.pem",
        "SSL_CERT_DIR": here,
        # With few queues, listings are current: the tests need not wait for statistics.
        "TEST_STATS_DELAY": "0",
    }
    # Run the tests one at a time, because they share names. Include the ignored tests, which cover TLS.
    command = [program, "--test-threads=1", "--include-ignored", "--exact", *tests]
    equal(
        subprocess.run(command, cwd=built, env=environment).returncode, 0, "the suite's exit status"
    )
