"""The tests of RabbitMQ's Go client for AMQP 1.0, through a node that leads none of their replicated queues.

    go_suite.py DIRECTORY

DIRECTORY is where run.py has built them. Its `module` has the certificates and definitions that they expect.
"""

import json
import subprocess
import sys
from pathlib import Path

from common import check
from private_cluster import LEADERS_APART, Cluster

# Warren has no logins through OAuth 2.
LEFT_OUT = "OAuth2 Tests"

built = Path(sys.argv[1])
given = built / "module" / ".ci"
tls = {
    "tls.cert_file": str(given / "certs" / "server_localhost_certificate.pem"),
    "tls.key_file": str(given / "certs" / "server_localhost_key.pem"),
    "tls.ca_file": str(given / "certs" / "ca_certificate.pem"),
    "tls.verify_peer": True,
}
with Cluster({**LEADERS_APART, **tls}) as cluster, cluster.no_leaders_on_node_1():
    cluster.api("POST", "/definitions", json.loads((given / "ubuntu" / "definitions.json").read_text()))
    # Many tests wait without a limit. The timeout makes the suite say which one hangs.
    flags = ["skip=" + LEFT_OUT, "seed=1", "no-color", "fail-on-empty", "timeout=5m"]
    command = [built / "tests", *("-ginkgo." + flag for flag in flags)]
    check(subprocess.run(command, cwd=built / "module" / "pkg" / "rabbitmqamqp").returncode == 0, "the suite passes")
