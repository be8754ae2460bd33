"""Runs a framework's own tests through a node that leads none of their queues, so that messages cross two nodes.

    apart.py VARIABLE=TEMPLATE... -- COMMAND...

The command finds the node's URL in these variables, `%s` standing for what follows the scheme. A new queue is led by
the node that leads the fewest, so empty filler queues keep new leaders off this node.
"""

import os
import shlex
import subprocess
import sys
import time

import pika

from common import check, name, url

# The number of empty queues that keep new leaders off this node: more than the tests put on any other node.
FILLERS = 600


def ctl(*arguments):
    command = shlex.split(os.environ["CTL"]) + list(arguments)
    done = subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=60
    )
    check(done.returncode == 0, "%s: %s" % (" ".join(arguments), done.stdout))
    return done.stdout


def leaders():
    """Queue names by the node that leads them."""
    found = {}
    for line in ctl("-q", "list_queues", "name", "leader", "--no-table-headers").splitlines():
        queue, _, leader = line.partition("\t")
        found.setdefault(leader, set()).add(queue)
    return found


at = sys.argv.index("--")
variables, command = sys.argv[1:at], sys.argv[at + 1 :]
address = url().partition("://")[2]
for variable in variables:
    key, _, template = variable.partition("=")
    os.environ[key] = template.replace("%s", address)

parameters = pika.URLParameters(url())
parameters.heartbeat = 0
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
fillers = [name("filler.%d" % number) for number in range(FILLERS)]
status = 1
try:
    # Each filler queue has a single replica, on this node.
    alone = {"x-queue-type": "quorum", "x-quorum-initial-group-size": 1}
    for filler in fillers:
        channel.queue_declare(filler, durable=True, arguments=alone)
    own = next(leader for leader, queues in leaders().items() if fillers[0] in queues)
    ctl(
        "set_policy",
        "interop-apart",
        ".*",
        '{"queue-leader-locator":"balanced"}',
        "--priority",
        "99",
        "--apply-to",
        "queues",
    )
    probe = name("probe")
    channel.queue_declare(probe, durable=True)
    check(probe not in leaders()[own], "another node leads new queues")
    channel.queue_delete(probe)
    started = time.monotonic()
    status = subprocess.run(command).returncode
    print("status %d after %.1f s" % (status, time.monotonic() - started))
finally:
    ctl("clear_policy", "interop-apart")
    for filler in fillers:
        channel.queue_delete(filler)
    connection.close()
sys.exit(status)
