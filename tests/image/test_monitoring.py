"""The alert rules and the dashboard: with promtool, and against the metrics of running nodes."""

import json
import re

import yaml
from engine import (
    CACHE,
    COMPOSES,
    TOP,
    docker,
    get,
    publish_and_consume,
    run,
    start_three_nodes,
    three_nodes,
    until,
    write,
)

MONITORING = TOP / "deploy" / "monitoring"
PROMTOOL = CACHE / "prometheus" / "usr" / "bin" / "promtool"
RULES = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"][0]["rules"]
PANELS = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
QUERIES = [target["expr"] for panel in PANELS for target in panel["targets"]]

# For each alert: series with their values for a healthy node and for one in trouble, one value a minute.
SERIES = {
    "WarrenNodeDown": [("up", "1x60", "0x60")],
    "WarrenQueueWithoutMajority": [("warren_queues_without_majority", "0x60", "2x60")],
    "WarrenNodeWithoutMajority": [("warren_no_majority", "0x60", "1x60")],
    "WarrenTooFewReplicas": [("warren_queues_under_replicated", "0x55 3x5", "3x60")],
    "WarrenZoneHasMajority": [("warren_groups_with_zone_majority", "0x60", "3x60")],
    "WarrenReplicasDoNotSettle": [
        ("warren_moves", "0x40 8x20", "8x60"),
        ("warren_reconciliation_paused", "0x60", "0x60"),
    ],
    "WarrenQueueCrashed": [("warren_crashed_replicas", "0x60", "1x60")],
    "WarrenSlowSyncs": [
        ('warren_log_sync_seconds_bucket,le="0.05"', "0+95x60", "0+80x60"),
        ('warren_log_sync_seconds_bucket,le="1"', "0+100x60", "0+100x60"),
        ('warren_log_sync_seconds_bucket,le="+Inf"', "0+100x60", "0+100x60"),
    ],
    "WarrenDiskFills": [
        ("rabbitmq_disk_space_available_bytes", "10000-1x60", "10000-50x60"),
        ("rabbitmq_disk_space_available_limit_bytes", "100x60", "100x60"),
    ],
    "WarrenPublishersBlocked": [
        ("rabbitmq_alarms_free_disk_space_watermark", "0x60", "1x60"),
        ("rabbitmq_alarms_memory_used_watermark", "0x60", "0x60"),
    ],
    "WarrenMessagesLost": [("warren_lost_entries_total", "0x60", "1x60")],
    "WarrenDiskSick": [("warren_disk_sick", "0x60", "1x60")],
    "WarrenDiskHangs": [("warren_log_write_age_seconds", "0x60", "11x60")],
    "WarrenMessagesWaitLong": [("warren_longest_wait_seconds", "0x42 0+60x17", "0+60x60")],
    "WarrenCertificateExpires": [
        ("warren_certificate_expiry_seconds", "9000000-60x60", "1210000-60x60")
    ],
    "WarrenClockOff": [("warren_clock_skewed", "0x60", "1x60")],
}


def test_each_alert_fires_for_the_node_in_trouble_only():
    def case(alert):
        series = [
            {
                "series": '{__name__="%s",job="warren",instance="%s",%s}'
                % (name.split(",")[0], node, name.partition(",")[2]),
                "values": values,
            }
            for name, *both in SERIES[alert]
            for node, values in zip(("healthy", "troubled"), both)
        ]
        firing = {
            "expr": 'count by (alertname, instance) (ALERTS{alertstate="firing"})',
            "eval_time": "60m",
            "exp_samples": [{"labels": '{alertname="%s",instance="troubled"}' % alert, "value": 1}],
        }
        return {"interval": "1m", "input_series": series, "promql_expr_test": [firing]}

    write(
        {
            "cases.yaml": {
                "rule_files": [str(MONITORING / "alerts.yaml")],
                "tests": [case(rule["alert"]) for rule in RULES],
            }
        }
    )
    run(PROMTOOL, "test", "rules", "cases.yaml")


def test_the_configuration_and_the_queries_are_valid():
    run(PROMTOOL, "check", "config", MONITORING / "prometheus.yaml")
    rules = [
        {"record": "q%d" % n, "expr": query.replace("$__rate_interval", "1m")}
        for n, query in enumerate(QUERIES)
    ]
    write({"queries.yaml": {"groups": [{"name": "dashboard", "rules": rules}]}})
    run(PROMTOOL, "check", "rules", "queries.yaml")
    for version in COMPOSES:
        assert "grafana" in run(
            "env",
            "RABBITMQ_ERLANG_COOKIE=c",
            *three_nodes(version),
            "--profile",
            "monitoring",
            "config",
        )


def test_nodes_have_the_metrics_that_are_asked_for():
    names = start_three_nodes()
    publish_and_consume()

    def metrics():
        return get("http://127.0.0.1:15692/metrics")

    asked = set(
        re.findall(
            r"\b(?:warren|rabbitmq)_\w+", " ".join(QUERIES + [rule["expr"] for rule in RULES])
        )
    )
    # These nodes have no certificates.
    asked.remove("warren_certificate_expiry_seconds")
    assert asked - set(re.findall(r"^\w+", metrics(), re.MULTILINE)) == set()
    docker("kill", names[1])
    until("a peer is missed", lambda: "peers_count 1\n" in metrics())
    assert "\nwarren_queues_without_majority 0\n" in metrics()
    docker("kill", names[2])
    until(
        "the queue lacks its majority", lambda: "\nwarren_queues_without_majority 1\n" in metrics()
    )
