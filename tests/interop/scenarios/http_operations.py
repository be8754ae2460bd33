"""The HTTP API behind a path prefix: with many queues, a renewed certificate, a silent node, and without a majority."""

import gzip
import signal
import ssl
import time
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from common import check, equal
from private_cluster import NODES, PATIENCE, Cluster, make_certificate, node_name, until

READS = [
    "/overview", "/nodes", "/queues", "/queues/%2F/q0", "/exchanges", "/bindings", "/vhosts", "/connections", "/channels",
    "/consumers", "/users", "/policies", "/definitions",
]
MESSAGE = {"routing_key": "q0", "properties": {}, "payload": "x", "payload_encoding": "string"}
WRITES = [
    ("PUT", "/vhosts/new", {}),
    ("PUT", "/users/new", {"password": "secret", "tags": ""}),
    ("PUT", "/policies/%2F/new", {"pattern": "^new", "definition": {"max-length": 1}}),
    ("PUT", "/queues/%2F/new", {"durable": True}),
    ("PUT", "/exchanges/%2F/new", {"type": "direct"}),
    ("POST", "/bindings/%2F/e/amq.direct/q/q0", {}),
    ("POST", "/definitions/%2F", {"queues": [{"name": "imported"}]}),
    ("POST", "/exchanges/%2F/amq.default/publish", MESSAGE),
    ("POST", "/queues/%2F/q0/get", {"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"}),
    ("DELETE", "/queues/%2F/q1/contents", None),
    ("DELETE", "/queues/%2F/q2", None),
]
# More than a node lists without its cache.
MANY = 520


def concurrently(work, items):
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(work, items))


def read_everything(cluster):
    def read(path):
        began = time.monotonic()
        document = cluster.api("GET", path)
        print("%.1f s for %s" % (time.monotonic() - began, path))
        return path, document

    return dict(concurrently(read, READS))


def an_import_spreads_leaders(cluster):
    cluster.api("POST", "/definitions/%2F", {"queues": [{"name": "q%d" % number} for number in range(6)]})
    expected = {node_name(node): 2 for node in NODES}
    until("each node leads two queues", lambda: Counter(row.get("leader") for row in cluster.api("GET", "/queues")) == expected)


def cached_responses_follow_changes(cluster):
    def names(vhost):
        return [row["name"] for row in cluster.api("GET", "/queues/" + vhost)]

    def scrape(encoding):
        request = urllib.request.Request("http://127.0.0.1:15692/metrics/per-object", headers={"accept-encoding": encoding})
        with urllib.request.urlopen(request, timeout=PATIENCE) as response:
            return gzip.decompress(response.read()) if encoding == "gzip" else response.read()

    expected = {vhost: ["%s%03d" % (vhost, number) for number in range(MANY)] for vhost in "ab"}
    for vhost, queues in expected.items():
        cluster.api("PUT", "/vhosts/" + vhost)
        cluster.api("POST", "/definitions/" + vhost, {"queues": [{"name": name, "durable": False} for name in queues]})
    equal(concurrently(names, "abab"), [expected[vhost] for vhost in "abab"], "each virtual host has its own list")
    cluster.api("DELETE", "/queues/a/a000", node=2)
    equal(names("a"), expected["a"][1:], "a deletion through another node shows at once")
    cluster.api("POST", "/exchanges/b/amq.default/publish", dict(MESSAGE, routing_key="b007"), node=2)
    longest = "/queues/b?page=1&page_size=1&sort=message_bytes&sort_reverse=true&columns=name,messages"
    until("the list shows the message", lambda: cluster.api("GET", longest)["items"] == [{"name": "b007", "messages": 1}])
    for encoding in ("gzip", "identity"):
        until("the metrics show the message", lambda: b'\nrabbitmq_queue_messages{vhost="b",queue="b007"} 1\n' in scrape(encoding))
    for vhost in expected:
        cluster.api("DELETE", "/vhosts/" + vhost)


def a_renewed_certificate_is_served(cluster):
    make_certificate("server")
    cluster.processes[1].send_signal(signal.SIGHUP)
    renewed = Path("server_certificate.pem").read_text()
    until("HTTPS has the new certificate", lambda: ssl.get_server_certificate(("127.0.0.1", 15671)) == renewed)


def a_silent_node_leaves_its_rows_marked(cluster):
    single = {"x-queue-type": "quorum", "x-quorum-initial-group-size": 1}
    cluster.api("PUT", "/queues/%2F/single", {"durable": True, "arguments": single}, node=3)
    cluster.processes[3].send_signal(signal.SIGSTOP)
    equal(read_everything(cluster)["/nodes"][2]["running"], False, "whether the silent node runs")

    def is_marked():
        row = next(row for row in cluster.api("GET", "/queues") if row["name"] == "single")
        return row["state"] == "down" and "messages" not in row

    until("its queue is listed as down, without counts", is_marked)


def without_a_majority_reads_work_and_writes_say_why_not(cluster):
    cluster.kill(2, 3)
    until("a queue is in the minority", lambda: cluster.api("GET", "/queues/%2F/q0")["state"] == "minority")
    equal([node["running"] for node in read_everything(cluster)["/nodes"]], [True, False, False], "the running nodes")
    responses = concurrently(lambda write: (write[:2], *cluster.request(*write)), WRITES)
    missing = "%s, %s" % (node_name(2), node_name(3))
    unexplained = [
        (write, status, body) for write, status, body in responses
        if status != 503 or "majority" not in body["reason"] or missing not in body["reason"]
    ]
    equal(unexplained, [], "writes that do not answer 503 with the missing nodes")
    cluster.start(2, 3)
    until("writes work again", lambda: cluster.request(*WRITES[0])[0] < 300)


# Nodes count as down only after the 2 s that a request waits for them.
with Cluster({"management.path_prefix": "/mq", "cluster.silence_ms": 5000, "amqp.publish_timeout_ms": 10000}) as nodes:
    for step in (
        an_import_spreads_leaders,
        cached_responses_follow_changes,
        a_renewed_certificate_is_served,
        a_silent_node_leaves_its_rows_marked,
        without_a_majority_reads_work_and_writes_say_why_not,
    ):
        print(step.__name__)
        step(nodes)
