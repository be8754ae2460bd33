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

# The key with which the suite signs its tokens.
KEY = {"kty": "oct", "alg": "HS256", "k": "abcdefghijklmnopqrstuvwxyz0123456789ABCDEFGH"}
OAUTH = {
    "auth.backends": ["internal", "oauth2"],
    "oauth2.resource_server_id": "rabbitmq",
    "oauth2.inline_keys": json.dumps({"token-key": KEY}),
}

built = Path(sys.argv[1])
given = built / "module" / ".ci"
tls = {
    "tls.cert_file": str(given / "certs" / "server_localhost_certificate.pem"),
    "tls.key_file": str(given / "certs" / "server_localhost_key.pem"),
    "tls.ca_file": str(given / "certs" / "ca_certificate.pem"),
    "tls.verify_peer": True,
}
with Cluster({**LEADERS_APART, **OAUTH, **tls}) as cluster, cluster.no_leaders_on_node_1():
    cluster.api(
        "POST", "/definitions", json.loads((given / "ubuntu" / "definitions.json").read_text())
    )
    # Some tokens expire with the second in which they are made, which may be before they arrive.
    for part in (["skip=OAuth2 Tests"], ["focus=OAuth2 Tests", "flake-attempts=3"]):
        # Many tests wait without a limit. The timeout makes the suite say which one hangs.
        flags = [*part, "seed=1", "no-color", "fail-on-empty", "timeout=5m"]
        command = [built / "tests", *("-ginkgo." + flag for flag in flags)]
        check(
            subprocess.run(command, cwd=built / "module" / "pkg" / "rabbitmqamqp").returncode == 0,
            "the suite passes",
        )
