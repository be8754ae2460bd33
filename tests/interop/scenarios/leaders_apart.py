"""Runs a client against a private cluster, whose first node leads none of the client's replicated queues.

leaders_apart.py COMMAND...
"""

import os
import subprocess
import sys

from common import equal
from private_cluster import LEADERS_APART, NODES, Cluster

urls = ",".join("amqp://guest:guest@127.0.0.%d:5672/%%2F" % node for node in NODES)
with Cluster(LEADERS_APART) as cluster, cluster.no_leaders_on_node_1():
    equal(
        subprocess.run(sys.argv[1:], env=dict(os.environ, AMQP_URLS=urls)).returncode,
        0,
        "the client's exit status",
    )
