"""A Prometheus reads all nodes, and finds data for every panel of RabbitMQ's dashboards and every alert rule.

WARREN_TEST_METRICS names the nodes' metrics, PROMETHEUS is the directory with the programs `prometheus` and `promtool`.
The expressions here are equivalents; upstream.py adds the originals if they are given.
"""

import os
import re
import subprocess
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

import pika

import upstream
from programs import URLS, Scenario, check, name, url
from prometheus_server import JOBS, PATIENCE, PROGRAMS, for_alert, prometheus, query

NODES = os.environ["WARREN_TEST_METRICS"].split(",")
RANGE = "[10s]"

# The metrics that the dashboards show per node and summed over the cluster.
GAUGES = "queue_messages_ready queue_messages_unacked global_publishers global_consumers connections channels queues"
RATES = """connections_opened connections_closed channels_opened channels_closed queues_declared queues_created
    queues_deleted global_messages_received global_messages_received_confirm global_messages_confirmed
    global_messages_routed global_messages_unroutable_dropped global_messages_unroutable_returned global_messages_delivered
    global_messages_delivered_consume_auto_ack global_messages_delivered_consume_manual_ack
    global_messages_delivered_get_auto_ack global_messages_delivered_get_manual_ack global_messages_get_empty
    global_messages_redelivered global_messages_acknowledged"""
SIZES = ["100.0", "1000.0", "10000.0", "100000.0", "1e+06", "1e+07", "5e+07", "1e+08", "+Inf"]


def of_cluster(metric, endpoint="aggregated", on="instance, job"):
    """The metric with the labels of its node and cluster, as the panels join them."""
    identity = (
        'rabbitmq_identity_info{rabbitmq_cluster="%s", namespace="", rabbitmq_endpoint="%s"}'
        % (CLUSTER, endpoint)
    )
    return "%s * on(%s) group_left(rabbitmq_cluster, rabbitmq_node) %s" % (metric, on, identity)


def dashboards():
    for gauge in GAUGES.split():
        yield "sum(%s)" % of_cluster("rabbitmq_" + gauge)
        yield "sum(%s) by(rabbitmq_node)" % of_cluster("rabbitmq_" + gauge)
    for counter in RATES.split():
        yield "sum(%s) by(rabbitmq_node) > 0" % of_cluster(
            "rate(rabbitmq_%s_total%s)" % (counter, RANGE)
        )
    for counter in ("received", "delivered"):
        yield "sum(%s) > 0" % of_cluster(
            "irate(rabbitmq_global_messages_%s_total%s)" % (counter, RANGE)
        )
    unconfirmed = "rate(rabbitmq_global_messages_received_confirm_total%s) - rate(rabbitmq_global_messages_confirmed_total%s)"
    yield "sum(%s) by(rabbitmq_node)" % of_cluster("(%s)" % unconfirmed % (RANGE, RANGE))
    yield (
        'count(rabbitmq_identity_info{namespace="", rabbitmq_cluster="%s", rabbitmq_endpoint="aggregated"}) == %d'
        % (
            CLUSTER,
            len(NODES),
        )
    )
    build = "rabbitmq_erlang_uptime_seconds * on(instance, job) group_left(rabbitmq_version, erlang_version) rabbitmq_build_info"
    yield of_cluster(build)
    for limit, used in (
        ("rabbitmq_resident_memory_limit_bytes", "rabbitmq_process_resident_memory_bytes"),
        ("rabbitmq_disk_space_available_bytes", "rabbitmq_disk_space_available_limit_bytes"),
        ("rabbitmq_process_max_fds", "rabbitmq_process_open_fds"),
        ("rabbitmq_process_max_tcp_sockets", "rabbitmq_process_open_tcp_sockets"),
    ):
        yield of_cluster("(%s - %s)" % (limit, used))
    size = "sum(%s)" % of_cluster("increase(rabbitmq_message_size_bytes_%s" + RANGE + ")")
    for smaller, larger in zip(SIZES, SIZES[1:]):
        bounds = ('bucket{le="%s"}' % bound for bound in (larger, smaller))
        yield "(%s - %s) / %s" % (*(size % bound for bound in bounds), size % "count")
    yield "%s / %s > 0" % (size % "sum", size % "count")
    for endpoint in ("aggregated", "per-object"):
        for log in ("raft_", "raft_log_"):
            commit, written, snapshot = (
                "rabbitmq_%s%s" % (log, of)
                for of in ("commit_index", "last_written_index", "snapshot_index")
            )
            yield "sum(%s) by(rabbitmq_node)" % of_cluster("rate(%s%s)" % (commit, RANGE), endpoint)
            yield "sum((%s) - (%s)) by(rabbitmq_node)" % (
                of_cluster(written, endpoint),
                of_cluster(commit, endpoint),
            )
            yield "sum((%s) - (%s)) by(rabbitmq_node)" % (
                of_cluster(written, endpoint),
                of_cluster(snapshot, endpoint, on="instance, job"),
            )
        yield "sum(%s) by(rabbitmq_node)" % of_cluster(
            "rate(rabbitmq_raft_term%s)" % RANGE, endpoint
        )
        yield of_cluster("rabbitmq_raft_commit_latency_seconds", endpoint)
    for metric in ("queue_messages", "queue_consumers"):
        identity = (
            'topk(1, rabbitmq_identity_info{namespace="", rabbitmq_cluster="%s", rabbitmq_endpoint="detailed"})'
            % CLUSTER
        )
        yield "rabbitmq_detailed_%s * on (instance, job) group_left() %s" % (metric, identity)


def alert_rules():
    """The alert rules' queries, with thresholds adapted to what this scenario does to the cluster."""
    for alarm in ("memory_used_watermark", "free_disk_space_watermark", "file_descriptor_limit"):
        yield "max by(rabbitmq_cluster) (%s) == 0" % for_alert(
            "max_over_time(rabbitmq_alarms_%s%s)" % (alarm, RANGE)
        )
    for reason in ("dropped", "returned"):
        increase = "increase(rabbitmq_channel_messages_unroutable_%s_total%s)" % (reason, RANGE)
        yield "sum by(rabbitmq_cluster) (%s) >= 1" % for_alert(increase)
    churn = (
        "sum by(rabbitmq_cluster) (%s)"
        % for_alert("rate(rabbitmq_connections_%s_total%s)" % (kind, RANGE))
        for kind in ("closed", "opened")
    )
    yield "(%s + %s) / %s > 0" % (
        *churn,
        "sum by(rabbitmq_cluster) (%s)" % for_alert("rabbitmq_connections"),
    )
    yield "%s / %s < 0.8" % (
        for_alert("max_over_time(rabbitmq_process_open_fds%s)" % RANGE),
        "on(instance, job) rabbitmq_process_max_fds",
    )
    yield "%s > 0" % for_alert("predict_linear(rabbitmq_disk_space_available_bytes%s, 60)" % RANGE)
    links = "count by(rabbitmq_cluster) (%s)" % (
        for_alert('erlang_vm_dist_node_state{job="aggregated"}') + " == 3"
    )
    yield "%s == %d" % (links, len(NODES) * (len(NODES) - 1))
    unread = (
        'rabbitmq_detailed_queue_messages{queue="%s"} and rabbitmq_detailed_queue_consumers == 0'
        % IDLE
    )
    yield "(%s) > 0" % for_alert("(%s)" % unread)


def publisher(node, stopped):
    """Generates all kinds of traffic through one node until `stopped` is set."""
    queue = name("prometheus.%d" % node)
    while not stopped.is_set():
        connection = pika.BlockingConnection(pika.URLParameters(url(node)))
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare(queue, durable=True)
        for size in (10, 1000, 5000):
            channel.basic_publish("", queue, b"x" * size)
        try:
            channel.basic_publish("", name("nowhere"), b"", mandatory=True)
        except pika.exceptions.UnroutableError:
            pass
        channel.basic_publish("", name("nowhere"), b"")
        method, _, _ = channel.basic_get(queue)
        channel.basic_reject(method.delivery_tag)
        channel.basic_get(queue, auto_ack=True)
        for acknowledged in (True, False):
            channel.basic_publish("", queue, b"x")
            for method, _, _ in channel.consume(
                queue, auto_ack=not acknowledged, inactivity_timeout=5
            ):
                if acknowledged and method:
                    channel.basic_ack(method.delivery_tag)
                break
            channel.cancel()
        channel.queue_purge(queue)
        channel.basic_get(queue)
        channel.queue_delete(queue)
        connection.close()


def has_data(address, expression):
    return any(series["value"][1] != "NaN" for series in query(address, expression))


def read(path):
    with urllib.request.urlopen("http://%s%s" % (NODES[0], path), timeout=PATIENCE) as answer:
        return answer.read()


CLUSTER = re.search(rb'rabbitmq_cluster="([^"]*)"', read("/metrics")).group(1).decode()
IDLE = name("prometheus.idle")
stopped = threading.Event()
with Scenario(queues=[IDLE]) as scenario, tempfile.TemporaryDirectory() as scratch:
    scenario.channel.queue_declare(IDLE, durable=True)
    scenario.channel.basic_publish("", IDLE, b"nobody reads this")
    for path in [
        *JOBS.values(),
        "/metrics/memory-breakdown",
        "/metrics/detailed?family=queue_metrics",
    ]:
        linted = subprocess.run(
            [PROGRAMS / "promtool", "check", "metrics"], input=read(path), capture_output=True
        )
        check(
            linted.returncode == 0,
            "promtool finds nothing wrong with %s: %s" % (path, linted.stderr.decode()[:2000]),
        )
    threads = [
        threading.Thread(target=publisher, args=(node, stopped)) for node in range(len(URLS))
    ]
    for thread in threads:
        thread.start()
    try:
        with prometheus(Path(scratch), NODES) as address:
            expressions = [
                *dashboards(),
                *alert_rules(),
                *(upstream.panels(CLUSTER, IDLE) if upstream.DIRECTORY else []),
            ]
            empty, deadline = expressions, time.monotonic() + PATIENCE
            while empty := [
                expression for expression in empty if not has_data(address, expression)
            ]:
                check(
                    time.monotonic() < deadline,
                    "%d of %d expressions find nothing:\n%s"
                    % (
                        len(empty),
                        len(expressions),
                        "\n".join(empty),
                    ),
                )
                time.sleep(0.5)
            print("%d expressions have data" % len(expressions))
    finally:
        stopped.set()
        for thread in threads:
            thread.join()
