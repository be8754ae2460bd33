"""The HTTP API behind a path prefix: with many queues, a renewed certificate, a silent node, and without a majority.

A second cluster covers public routes, replica changes, request limits and the names of the tools.
"""

import base64
import gzip
import http.client
import json
import os
import signal
import socket
import ssl
import time
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pika

from common import check, equal, until
from private_cluster import NODES, PATIENCE, Cluster, make_certificate, node_name, run

READS = [
    "/overview",
    "/nodes",
    "/queues",
    "/queues/%2F/q0",
    "/exchanges",
    "/bindings",
    "/vhosts",
    "/connections",
    "/channels",
    "/consumers",
    "/users",
    "/policies",
    "/definitions",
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
    ("POST", "/queues/quorum/replicas/on/%s/grow" % node_name(1), {"strategy": "all"}),
    ("DELETE", "/queues/quorum/replicas/on/%s/shrink" % node_name(3), None),
    ("POST", "/rebalance/queues", {}),
]
# Enough queues that a node serves their listing from its cache.
MANY = 520
PUBLIC_CHECKS = (
    "is-in-service",
    "ready-to-serve-clients",
    "below-node-connection-limit",
    "reached-target-cluster-size",
)


def fetch(method, path, login=None, source="127.0.0.1"):
    """The status, headers and body of node 1's response. Sends credentials only if `login` is given."""
    headers = (
        {"authorization": "Basic " + base64.b64encode(login.encode()).decode()} if login else {}
    )
    with closing(
        http.client.HTTPConnection("127.0.0.1", 15672, PATIENCE, (source, 0))
    ) as connection:
        connection.request(method, "/mq" + path, headers=headers)
        response = connection.getresponse()
        return response.status, response.headers, response.read()


def await_health(status, *names, login=None):
    for name in names:
        until(
            "%s answers %d" % (name, status),
            lambda: fetch("GET", "/api/health/checks/" + name, login)[0] == status,
        )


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
    cluster.api(
        "POST", "/definitions/%2F", {"queues": [{"name": "q%d" % number} for number in range(6)]}
    )
    expected = {node_name(node): 2 for node in NODES}
    until(
        "each node leads two queues",
        lambda: Counter(row.get("leader") for row in cluster.api("GET", "/queues")) == expected,
    )


def cached_responses_follow_changes(cluster):
    def names(vhost):
        return [row["name"] for row in cluster.api("GET", "/queues/" + vhost)]

    def scrape(encoding):
        request = urllib.request.Request(
            "http://127.0.0.1:15692/metrics/per-object", headers={"accept-encoding": encoding}
        )
        with urllib.request.urlopen(request, timeout=PATIENCE) as response:
            return gzip.decompress(response.read()) if encoding == "gzip" else response.read()

    expected = {vhost: ["%s%03d" % (vhost, number) for number in range(MANY)] for vhost in "ab"}
    for vhost, queues in expected.items():
        cluster.api("PUT", "/vhosts/" + vhost)
        cluster.api(
            "POST",
            "/definitions/" + vhost,
            {"queues": [{"name": name, "durable": False} for name in queues]},
        )
    equal(
        concurrently(names, "abab"),
        [expected[vhost] for vhost in "abab"],
        "each virtual host has its own list",
    )
    cluster.api("DELETE", "/queues/a/a000", node=2)
    equal(names("a"), expected["a"][1:], "a deletion through another node shows at once")
    cluster.api(
        "POST", "/exchanges/b/amq.default/publish", dict(MESSAGE, routing_key="b007"), node=2
    )
    longest = (
        "/queues/b?page=1&page_size=1&sort=message_bytes&sort_reverse=true&columns=name,messages"
    )
    until(
        "the list shows the message",
        lambda: cluster.api("GET", longest)["items"] == [{"name": "b007", "messages": 1}],
    )
    for encoding in ("gzip", "identity"):
        until(
            "the metrics show the message",
            lambda: b'\nrabbitmq_queue_messages{vhost="b",queue="b007"} 1\n' in scrape(encoding),
        )
    for vhost in expected:
        cluster.api("DELETE", "/vhosts/" + vhost)


def the_consumers_of_many_queues_are_all_listed(cluster):
    cluster.api("PUT", "/vhosts/consumed")
    cluster.api(
        "POST",
        "/definitions/consumed",
        {"queues": [{"name": str(number), "durable": False} for number in range(MANY)]},
    )
    with pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", virtual_host="consumed", heartbeat=0)
    ) as connection:
        channel = connection.channel()
        for number in range(MANY):
            channel.basic_consume(str(number), print)
        until(
            "every consumer is listed",
            lambda: len(cluster.api("GET", "/consumers/consumed")) == MANY,
        )
        [row] = cluster.api("GET", "/vhosts/consumed/connections")
        null = [
            key
            for key, value in row.items()
            if value is None and not key.startswith(("ssl_", "peer_cert_"))
        ]
        equal(null, [], "the connection's fields that are null, other than those of TLS")
    cluster.api("DELETE", "/vhosts/consumed")


def form_encoded_names_are_found(cluster):
    cluster.api("PUT", "/vhosts/a%20b")
    cluster.api("PUT", "/users/keda", {"password": "secret", "tags": "management"})
    cluster.api("PUT", "/permissions/a+b/keda", {"configure": "", "write": "", "read": ""})
    cluster.api("POST", "/definitions/a+b", {"queues": [{"name": "c d"}]})
    equal(len(cluster.api("GET", "/definitions/a+b")["queues"]), 1, "the exported queues")
    equal(len(cluster.api("GET", "/queues/a+b/c+d/bindings")), 1, "the queue's bindings")
    equal(
        fetch("GET", "/api/queues/a+b/c+d", "keda:secret")[0],
        200,
        "the status for a user who is no administrator",
    )
    equal(
        cluster.request("PUT", "/vhosts/a+b")[0], 201, "the status for a new name with a plus sign"
    )
    equal(
        cluster.api("GET", "/queues/a+b"),
        [],
        "the queues of the virtual host with the literal name",
    )
    equal(fetch("GET", "/api/queues/a+b", "keda:secret")[0], 404, "the status without access to it")
    for vhost in ("a%2Bb", "a%20b"):
        cluster.api("DELETE", "/vhosts/" + vhost)


def public_routes_need_no_credentials(_):
    await_health(200, *PUBLIC_CHECKS)
    await_health(401, "alarms")
    for method in ("GET", "HEAD"):
        for path, status in (
            ("/", 200),
            ("/api/health/checks/is-in-service", 200),
            ("/api/overview", 401),
        ):
            equal(fetch(method, path)[0], status, "%s %s" % (method, path))
    equal(
        fetch("OPTIONS", "/api/overview")[1]["allow"], "GET, HEAD, OPTIONS", "the allowed methods"
    )
    description = json.loads(fetch("GET", "/api/warren/openapi.json")[2])
    check(
        any(path.endswith("/queues/{vhost}") for path in description["paths"]),
        "OpenAPI describes the queue list",
    )


def definitions_can_be_downloaded(cluster):
    _, headers, body = fetch("GET", "/api/all-configuration?download=backup.json", "guest:guest")
    check("backup.json" in headers["content-disposition"], "the download has the requested name")
    equal(
        json.loads(body)["queues"],
        cluster.api("GET", "/definitions")["queues"],
        "the exported queues",
    )
    cluster.api("POST", "/all-configuration", json.loads(body))


def bad_requests_are_refused(cluster):
    for query in ("lengths_age=x&lengths_incr=5", "msg_rates_age=60&msg_rates_incr=0"):
        equal(cluster.request("GET", "/overview?" + query)[0], 400, query)
    with socket.create_connection(("127.0.0.1", 15672), PATIENCE) as connection:
        # Send no more than the header size limit: if the server left bytes unread, closing would reset the connection.
        connection.sendall(b"GET /mq/ HTTP/1.1\r\nx: ".ljust(64 << 10, b"x"))
        equal(
            connection.makefile("rb").readline().split()[1],
            b"431",
            "the status for oversized headers",
        )


def wrong_logins_do_not_keep_the_right_one_out(_):
    def login(password):
        return fetch("GET", "/api/whoami", "guest:" + password, source="127.0.0.9")[0]

    passwords = ["wrong%d" % (number % 6) for number in range(30)] + ["guest"] * 30
    equal(list(concurrently(login, passwords)), [401] * 30 + [200] * 30, "the statuses")


def replicas_are_added_and_removed(cluster):
    queue, third = "/queues/quorum/%2F/moved", node_name(3)
    cluster.api(
        "PUT", "/queues/%2F/moved", {"durable": True, "arguments": {"x-queue-type": "quorum"}}
    )
    for method, path, body, count in (
        ("DELETE", queue + "/replicas/delete", {"node": third}, 2),
        ("POST", queue + "/replicas/add", {"node": third}, 3),
        ("DELETE", "/queues/quorum/replicas/on/%s/shrink" % third, None, 2),
        ("POST", "/queues/quorum/replicas/on/%s/grow" % third, {"strategy": "all"}, 3),
    ):
        cluster.api(method, path, body)
        until(
            path,
            lambda: (
                [row["Membership"] for row in cluster.api("GET", queue + "/status")]
                == ["voter"] * count
            ),
        )
        await_health(503 if count == 2 else 200, "node-is-quorum-critical", login="guest:guest")


def a_drained_node_is_out_of_service(cluster):
    for command, status in (("drain", 503), ("revive", 200)):
        cluster.ctl(1, command)
        await_health(status, "is-in-service", "ready-to-serve-clients")


def metrics_are_per_object_if_configured(_):
    def scrape(node, path=""):
        with urllib.request.urlopen(
            "http://127.0.0.%d:15692/metrics%s" % (node, path), timeout=PATIENCE
        ) as response:
            return response.read()

    until(
        "/metrics names the queue",
        lambda: any(b'_messages{vhost="/",queue="moved"}' in scrape(node) for node in NODES),
    )
    check(
        b"\nrabbitmq_memory_other_system_bytes " in scrape(1, "/memory-breakdown"),
        "the memory breakdown has its own metric",
    )


def a_client_that_is_held_back_is_told_apart_with_its_reason(cluster):
    def metric(name):
        with urllib.request.urlopen("http://127.0.0.1:15692/metrics", timeout=PATIENCE) as response:
            lines = response.read().decode().splitlines()
        return next(float(line.split()[-1]) for line in lines if line.startswith(name + " "))

    def reasons():
        return [
            row.get("flow_reason")
            for row in cluster.api("GET", "/connections")
            if row["state"] == "flow"
        ]

    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1")) as connection:
        channel = connection.channel()
        channel.queue_declare("unread", durable=True)
        channel.confirm_delivery()
        for _ in range(30):
            channel.basic_publish("", "unread", bytes(1 << 20))
        check(
            "head_message_age_ms" in cluster.api("GET", "/queues/%2F/unread"),
            "the queue shows its oldest message's age",
        )
        # pika reads its socket only while it is asked to.
        channel.basic_consume("unread", lambda *_: None)
        until("the connection says why it is in flow", lambda: reasons() == ["unread_output"])
        equal(metric('warren_held_connections{reason="unread_output"}'), 1, "held connections")
        check(
            metric('warren_budget_used_bytes{budget="output"}') >= 4 << 20,
            "the output counts towards its budget",
        )
        channel.queue_delete("unread")
    until(
        "no connection is held",
        lambda: metric('warren_held_connections{reason="unread_output"}') == 0,
    )
    for name in ("log_sync_seconds", "log_batch_bytes", "commit_seconds", "confirm_seconds"):
        check(metric("warren_%s_sum" % name) > 0, "warren_%s has measured something" % name)
    node = cluster.api("GET", "/nodes/" + node_name(1))
    check(node["log_sync_ms"] > 0 and node["commit_ms"] > 0, "the node shows its times: %r" % node)


def tools_run_through_symlinks_without_an_environment(_):
    for tool, *arguments in (
        ("rabbitmqctl", "list_queues"),
        ("rabbitmq-diagnostics", "check_running"),
        ("rabbitmq-plugins", "list"),
        ("rabbitmq-queues", "quorum_status", "moved"),
        ("rabbitmq-streams", "help"),
        ("rabbitmq-upgrade", "await_online_quorum_plus_one"),
    ):
        os.symlink(os.environ["WARREN"], tool)
        run("env", "-i", "./" + tool, "--config", "node1.toml", *arguments)
    # Without options the tool reads /etc/warren, which is replaced in a private mount namespace.
    install = (
        "mount -t tmpfs none /etc && mkdir /etc/warren && cp node1.toml /etc/warren/warren.toml"
    )
    run("unshare", "-m", "sh", "-c", install + " && env -i ./rabbitmqctl list_queues")


def a_renewed_certificate_is_served(cluster):
    make_certificate("server")
    cluster.processes[1].send_signal(signal.SIGHUP)
    renewed = Path("server_certificate.pem").read_text()
    until(
        "HTTPS has the new certificate",
        lambda: ssl.get_server_certificate(("127.0.0.1", 15671)) == renewed,
    )


def a_silent_node_leaves_its_rows_marked(cluster):
    single = {"x-queue-type": "quorum", "x-quorum-initial-group-size": 1}
    cluster.api("PUT", "/queues/%2F/single", {"durable": True, "arguments": single}, node=3)
    connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.3", heartbeat=0))
    connection.channel()

    def states(rows):
        return [row["state"] for row in rows if row["node"] == node_name(3)]

    until("its channel is listed", lambda: states(cluster.api("GET", "/channels")) == ["running"])
    cluster.processes[3].send_signal(signal.SIGSTOP)
    documents = read_everything(cluster)
    equal(documents["/nodes"][2]["running"], False, "whether the silent node runs")
    for path in ("/connections", "/channels"):
        equal(states(documents[path]), ["down"], "the states of its rows in " + path)

    def is_marked():
        row = next(row for row in cluster.api("GET", "/queues") if row["name"] == "single")
        return row["state"] == "down" and "messages" not in row

    until("its queue is listed as down, without counts", is_marked)
    for path in ("/queues/%2F/single", "/queues?page=1&name=single"):
        equal(
            cluster.request("GET", path)[0],
            503,
            "the status of %s, which would read as empty" % path,
        )


def without_a_majority_reads_work_and_writes_say_why_not(cluster):
    cluster.kill(2, 3)
    await_health(503, "is-in-service", "alarms", "virtual-hosts", login="guest:guest")
    await_health(200, "reached-target-cluster-size")
    until(
        "a queue is in the minority",
        lambda: cluster.api("GET", "/queues/%2F/q0")["state"] == "minority",
    )
    equal(
        [node["running"] for node in read_everything(cluster)["/nodes"]],
        [True, False, False],
        "the running nodes",
    )
    states = cluster.api("GET", "/vhosts/%2F")["cluster_state"]
    equal(
        [states[node_name(node)] for node in NODES],
        ["running", "nodedown", "nodedown"],
        "the virtual host's states",
    )
    responses = concurrently(lambda write: (write[:2], *cluster.request(*write)), WRITES)
    missing = "%s, %s" % (node_name(2), node_name(3))
    unexplained = [
        (write, status, body)
        for write, status, body in responses
        if status != 503 or "majority" not in body["reason"] or missing not in body["reason"]
    ]
    equal(unexplained, [], "writes that do not answer 503 with the missing nodes")
    cluster.start(2, 3)
    until("writes work again", lambda: cluster.request(*WRITES[0])[0] < 300)


# silence_ms is set so that a node counts as down only after the 2 s that an HTTP request waits for it.
with Cluster(
    {"management.path_prefix": "/mq", "cluster.silence_ms": 5000, "amqp.publish_timeout_ms": 10000}
) as nodes:
    for step in (
        an_import_spreads_leaders,
        cached_responses_follow_changes,
        the_consumers_of_many_queues_are_all_listed,
        a_renewed_certificate_is_served,
        a_silent_node_leaves_its_rows_marked,
        without_a_majority_reads_work_and_writes_say_why_not,
    ):
        print(step.__name__)
        step(nodes)

os.mkdir("second")
os.chdir("second")
with Cluster(
    {"management.path_prefix": "/mq", "prometheus.return_per_object_metrics": True}
) as nodes:
    for step in (
        public_routes_need_no_credentials,
        replicas_are_added_and_removed,
        definitions_can_be_downloaded,
        form_encoded_names_are_found,
        metrics_are_per_object_if_configured,
        a_client_that_is_held_back_is_told_apart_with_its_reason,
        tools_run_through_symlinks_without_an_environment,
        a_drained_node_is_out_of_service,
        bad_requests_are_refused,
        wrong_logins_do_not_keep_the_right_one_out,
    ):
        print(step.__name__)
        step(nodes)
