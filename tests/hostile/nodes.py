"""The cluster under attack: its ports and processes."""

import os
import re
import shlex
import subprocess
import urllib.request
from base64 import b64encode
from pathlib import Path

# Timeout for any operation of a well-behaved client, however busy the machine is.
PATIENCE_S = 30
# How long an attack may need to reach its target. A node may serve an attacker as slowly as it likes.
REACH_S = 180


def ports(variable):
    return [int(address.rsplit(":", 1)[1]) for address in os.environ[variable].split(",")]


PORTS, HTTP, METRICS = map(ports, ("WARREN_TEST_AMQP", "WARREN_TEST_HTTP", "WARREN_TEST_METRICS"))
MQTT, WEBSOCKET = map(ports, ("WARREN_TEST_MQTT", "WARREN_TEST_WS"))
STOMP, WEB_STOMP = map(ports, ("WARREN_TEST_STOMP", "WARREN_TEST_STOMP_WS"))
STREAM = ports("WARREN_TEST_STREAM")
CLUSTER = [int(os.environ["WARREN_CLUSTER_BASE"]) + node for node in range(len(PORTS))]
# While this file exists, the nodes' reads are slow.
SLOW_READS = Path(os.environ["WARREN_CLUSTER_DIR"], "slow-reads")


def pids():
    """The process ids of the nodes that run."""
    status = subprocess.run(
        [os.environ["WARREN_TEST_NODES"], "status"], capture_output=True, text=True, check=False
    )
    return re.findall(r"^node \d: pid (\d+)", status.stdout, re.MULTILINE)


def memory(pid):
    """Resident memory in MiB; 0 if the process has ended."""
    try:
        with open(f"/proc/{pid}/statm") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") / (1 << 20)
    except OSError:
        return 0


def open_files(pid):
    try:
        return len(os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return 0


def api(method, path):
    headers = {"authorization": "Basic " + b64encode(b"guest:guest").decode()}
    request = urllib.request.Request(
        f"http://127.0.0.1:{HTTP[0]}/api{path}", method=method, headers=headers
    )
    urllib.request.urlopen(request, timeout=PATIENCE_S).close()


def ping():
    """Authenticates on the cluster port, as another node would."""
    command = [*shlex.split(os.environ["WARREN_TEST_CTL"]), "ping"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    if done.returncode:
        raise OSError(done.stderr.strip())
