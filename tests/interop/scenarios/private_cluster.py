"""A three-node cluster for one scenario, for tools that know only the standard ports and for scenarios that break nodes.

The scenario must run in a network namespace of its own, as run.py arranges. Node N listens on 127.0.0.N.
WARREN is the program.
"""

import json
import os
import socket
import subprocess
import urllib.error
import urllib.request
from contextlib import contextmanager
from pathlib import Path

from common import check, until

NODES = (1, 2, 3)
PATIENCE = 60
# The number of idle queues that keep new leaders off node 1. A new queue is led by the node that leads the fewest
# queues, so this number must exceed what the tests put on any other node.
FILLERS = 40
# The options for `no_leaders_on_node_1`, with a long failure-detection timeout that a busy machine does not trigger.
LEADERS_APART = {"cluster.queue_leader_locator": "balanced", "cluster.silence_ms": 10000}
# Bypass HTTP proxies, which cannot be reached from the scenario's network namespace.
os.environ.update(no_proxy="*", NO_PROXY="*")


def run(*command):
    done = subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=2 * PATIENCE
    )
    check(done.returncode == 0, "%s: %s" % (" ".join(command), done.stdout))
    return done.stdout


def node_name(node):
    return "rabbit@node%d" % node


def make_certificate(who):
    """Writes WHO_certificate.pem and WHO_key.pem. `ca` signs the others."""
    signed = [
        "-CA",
        "ca_certificate.pem",
        "-CAkey",
        "ca_key.pem",
        "-addext",
        "basicConstraints=CA:FALSE",
        "-addext",
        "subjectAltName=DNS:localhost",
    ]
    run(
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-days",
        "365",
        "-subj",
        "/CN=" + who,
        "-keyout",
        who + "_key.pem",
        "-out",
        who + "_certificate.pem",
        *([] if who == "ca" else signed),
    )


class Cluster:
    """A context manager. Its files are in the working directory; `options` adds to each node's configuration.

    An option's value may be a function of the node's IP address.
    """

    def __init__(self, options, nodes=NODES):
        self.options, self.nodes, self.processes = options, nodes, {}

    def __enter__(self):
        with socket.socket() as probe:
            check(
                probe.connect_ex(("127.0.0.1", 15672)) != 0,
                "port 15672 is free in the scenario's network namespace",
            )
        run("ip", "link", "set", "lo", "up")
        make_certificate("ca")
        make_certificate("server")
        self.start(*self.nodes)
        return self

    def __exit__(self, *_):
        self.kill(*self.processes)

    def start(self, *nodes):
        for node in nodes:
            host = "127.0.0.%d" % node
            options = {
                "node.name": node_name(node),
                "node.data_dir": os.path.abspath("data%d" % node),
                "cluster.listen": host + ":7101",
                "cluster.seeds": [
                    "%s=127.0.0.%d:7101" % (node_name(seed), seed) for seed in self.nodes
                ],
                "cluster.secret": "known only inside this namespace",
                "amqp.listen": [host + ":5672"],
                "tls.listen": [host + ":5671"] if "tls.cert_file" in self.options else [],
                "management.listen": [host + ":15672"],
                "management.tls_listen": [host + ":15671"],
                "prometheus.listen": [host + ":15692"],
                "tls.cert_file": os.path.abspath("server_certificate.pem"),
                "tls.key_file": os.path.abspath("server_key.pem"),
                **{
                    key: value(host) if callable(value) else value
                    for key, value in self.options.items()
                },
            }
            file = Path("node%d.toml" % node)
            file.write_text(
                "".join("%s = %s\n" % (key, json.dumps(value)) for key, value in options.items())
            )
            file.chmod(0o600)
            with open("node%d.log" % node, "ab") as log:
                self.processes[node] = subprocess.Popen(
                    [os.environ["WARREN"], "--config", file], env={}, stdout=log, stderr=log
                )
        until("the nodes start", lambda: all(map(self.is_ready, nodes)))

    def is_ready(self, node):
        check(
            self.processes[node].poll() is None,
            "node %d runs: %s" % (node, Path("node%d.log" % node).read_text()[-2000:]),
        )
        try:
            return (
                self.request("GET", "/health/checks/reached-target-cluster-size", node=node)[0]
                == 200
            )
        except OSError:
            return False

    def kill(self, *nodes):
        for node in nodes:
            self.processes[node].kill()
            self.processes[node].wait()

    @contextmanager
    def no_leaders_on_node_1(self):
        """Makes the other nodes lead all new replicated queues, and checks that before and afterwards."""

        def probe():
            self.api("PUT", "/queues/~fillers/probe", {"durable": True})
            others = (node_name(2), node_name(3))
            until(
                "another node leads a new queue",
                lambda: self.api("GET", "/queues/~fillers/probe").get("leader") in others,
            )
            self.api("DELETE", "/queues/~fillers/probe")

        self.api("PUT", "/vhosts/~fillers")
        # One rabbitmqadmin test deletes every virtual host that it can.
        self.api("POST", "/vhosts/~fillers/deletion/protection")
        local = {
            "x-queue-type": "quorum",
            "x-quorum-initial-group-size": 1,
            "x-queue-leader-locator": "client-local",
        }
        fillers = [{"name": "filler.%d" % number, "arguments": local} for number in range(FILLERS)]
        self.api("POST", "/definitions/~fillers", {"queues": fillers})
        probe()
        yield
        probe()

    def ctl(self, node, *arguments):
        return run(
            "env", "-i", os.environ["WARREN"], "ctl", "--config", "node%d.toml" % node, *arguments
        )

    def request(self, method, path, body=None, node=1):
        """The status and the decoded body."""
        url = "http://127.0.0.%d:15672%s/api%s" % (
            node,
            self.options.get("management.path_prefix", ""),
            path,
        )
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(
            url, data, {"authorization": "Basic Z3Vlc3Q6Z3Vlc3Q="}, method=method
        )
        try:
            response = urllib.request.urlopen(request, timeout=PATIENCE)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, json.loads(response.read() or "null")

    def api(self, method, path, body=None, node=1):
        """The decoded body of a request that must succeed."""
        status, document = self.request(method, path, body, node)
        check(status < 300, "%s %s: %d %s" % (method, path, status, document))
        return document
