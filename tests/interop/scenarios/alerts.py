"""The conditions of RabbitMQ's alert rules, evaluated by Prometheus: false on a healthy cluster, true after their cause.

The conditions here are equivalents with shorter ranges; upstream.py replaces them with the originals if they are given.
"""

import os
import resource
from pathlib import Path

import pika

import upstream
from common import check, equal, until
from private_cluster import NODES, Cluster, run
from prometheus_server import for_alert, prometheus, query


def total(expression):
    return "sum by(rabbitmq_cluster) (%s)" % for_alert(expression)


def metric(name):
    return 'rabbitmq_%s{job="aggregated"}' % name


ALARM = "max by(rabbitmq_cluster) (%s) > 0" % for_alert("max_over_time(%s[1m])")
RULES = {
    "MemoryAlarm": ALARM % metric("alarms_memory_used_watermark"),
    "RabbitmqDiskAlarm": ALARM % metric("alarms_free_disk_space_watermark"),
    "UnroutableMessages": total(
        "increase(%s[1m])" % metric("channel_messages_unroutable_dropped_total")
    )
    + " >= 1",
    "HighConnectionChurn": "(%s + %s) / %s > 0.1"
    % (
        total("rate(%s[1m])" % metric("connections_closed_total")),
        total("rate(%s[1m])" % metric("connections_opened_total")),
        total(metric("connections")),
    ),
    "FileDescriptorsNearLimit": "max_over_time(%s[1m]) / %s > 0.8"
    % (metric("process_open_fds"), metric("process_max_fds")),
    "QueueIsGrowing": "delta(rabbitmq_detailed_queue_messages[1m]) > 1",
    "QueueHasNoConsumers": "(rabbitmq_detailed_queue_consumers == 0) + rabbitmq_detailed_queue_messages > 0",
    "InsufficientEstablishedErlangDistributionLinks": 'count(erlang_vm_dist_node_state{job="aggregated"} == 3) < %d'
    % (len(NODES) * (len(NODES) - 1)),
}
if upstream.DIRECTORY:
    originals = upstream.rules()
    check(
        RULES.keys() <= originals.keys(),
        "%s has the rules %s" % (upstream.DIRECTORY, sorted(RULES)),
    )
    RULES = originals
# This rule extrapolates from seconds to a day, so any disk write can fire it on a healthy cluster.
PREDICTION = "LowDiskWatermarkPredicted"
# This rule never fires, because neither Warren nor RabbitMQ 4 has a file descriptor alarm.
NEVER_FIRES = "RabbitmqFileDescriptorAlarm"
# The paths that RabbitMQ's Kubernetes operator scrapes.
JOBS = ("aggregated", "detailed")
fired = set()

with (
    Cluster({}) as cluster,
    prometheus(Path(), ["127.0.0.%d:15692" % node for node in NODES], JOBS) as address,
):

    def firing():
        return {name for name, rule in RULES.items() if name != PREDICTION and query(address, rule)}

    def expect(*names, repeating=lambda: None):
        def fires(name):
            repeating()
            return query(address, RULES[name])

        for name in names:
            until(name + " fires", lambda: fires(name))
            fired.add(name)

    def connect():
        return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", heartbeat=0))

    cluster.api("POST", "/definitions/%2F", {"queues": [{"name": "unread"}]})
    until(
        "every target is scraped",
        lambda: query(address, "sum(up) == %d" % (len(NODES) * len(JOBS))),
    )
    until("the queue is scraped", lambda: query(address, "rabbitmq_detailed_queue_messages"))
    until("no rule fires on a healthy cluster", lambda: not firing())

    # RabbitMQ's own HighConnectionChurn rule ignores churn below 100 connections.
    connections = [connect() for _ in range(100)]
    channel = connections[0].channel()

    def traffic():
        for _ in range(20):
            channel.basic_publish("", "unread", b"")
            channel.basic_publish("", "nowhere", b"")
            connect().close()

    expect(
        "UnroutableMessages",
        "HighConnectionChurn",
        "QueueIsGrowing",
        "QueueHasNoConsumers",
        repeating=traffic,
    )

    cluster.ctl(1, "set_vm_memory_high_watermark", "absolute", "1MB")
    cluster.ctl(2, "set_disk_free_limit", "1000000GB")
    expect("MemoryAlarm", "RabbitmqDiskAlarm", *RULES.keys() & {PREDICTION})
    equal(
        cluster.request("GET", "/health/checks/alarms")[0], 503, "the health check during an alarm"
    )

    pid = cluster.processes[3].pid
    limit = len(os.listdir("/proc/%d/fd" % pid)) * 9 // 8
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (limit, limit))
    expect("FileDescriptorsNearLimit")

    if upstream.DIRECTORY:
        # RabbitMQ's rule counts only the nodes that are scraped, so it fires on a partition, not on a killed node.
        run(
            "iptables",
            "-A",
            "INPUT",
            "-p",
            "tcp",
            "-d",
            "127.0.0.2",
            "--dport",
            "7101",
            "-j",
            "DROP",
        )
    else:
        cluster.kill(3)
    expect("InsufficientEstablishedErlangDistributionLinks")
    equal(fired, RULES.keys() - {NEVER_FIRES}, "the rules that have fired")
    print("fired:", ", ".join(sorted(fired)))
