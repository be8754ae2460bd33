"""Reads RabbitMQ's own dashboards and alert rules from the directory that WARREN_TEST_DASHBOARDS names, if it is set.

Expressions stay as they are, except that variables are filled in and ranges and offsets are shortened to seconds.
"""

import json
import os
import re
from pathlib import Path
from string import Template

import yaml

from common import check

DIRECTORY = os.environ.get("WARREN_TEST_DASHBOARDS")
RANGE, OFFSET = "10s", "2s"
DASHBOARDS = {"RabbitMQ-Overview", "RabbitMQ-Quorum-Queues-Raft", "RabbitMQ-Queue"}
# Patterns of the dashboards' titles and the rules' names that do not apply, with the reasons.
LEFT_OUT = {
    "Erlang-.*|inet_tcp_metrics": "shows the internals of Erlang's runtime",
    "RabbitMQ-Stream": "shows the stream protocol, which Warren does not serve",
    "RabbitMQ-PerfTest": "shows the metrics of a load generator",
    "rabbitmq-exporter_vs_rabbitmq-prometheus": "compares the scrape times of two exporters",
    "RabbitMQ-Alerts": "shows the state of Prometheus' alerts, and no metric of a broker",
    "ContainerRestarts|NoMajorityOfNodesReady|PersistentVolumeMissing|RabbitMQClusterOperatorUnavailableReplicas": "depends on the metrics of Kubernetes",
}


def documents():
    """Every JSON and YAML document, including the dashboards inside Kubernetes ConfigMaps."""
    for path in sorted(Path(DIRECTORY).rglob("*")):
        if path.suffix == ".json":
            yield json.loads(path.read_text())
        elif path.suffix in (".yml", ".yaml"):
            for document in filter(None, yaml.safe_load_all(path.read_text())):
                yield document
                yield from (
                    json.loads(text)
                    for name, text in document.get("data", {}).items()
                    if name.endswith(".json")
                )


def having(key, tree):
    """The objects that have `key`, at any depth."""
    if isinstance(tree, dict):
        if key in tree:
            yield tree
        tree = list(tree.values())
    if isinstance(tree, list):
        for branch in tree:
            yield from having(key, branch)


def applies(name):
    for pattern, reason in LEFT_OUT.items():
        if re.fullmatch(pattern, name):
            print("left out: %s, which %s" % (name, reason))
            return False
    return True


def panels(cluster, queue):
    """The expressions of all panels, for the aggregated and for the per-object endpoint."""
    found = {
        document["title"]: document
        for document in documents()
        if "panels" in document and applies(document["title"])
    }
    check(DASHBOARDS <= found.keys(), "%s has the dashboards %s" % (DIRECTORY, sorted(DASHBOARDS)))
    variables = {
        "namespace": "",
        "rabbitmq_cluster": cluster,
        "queue": queue,
        "__rate_interval": RANGE,
        "__range": RANGE,
    }
    targets = list(having("expr", found))
    print("%d expressions in %s" % (len(targets), ", ".join(found)))
    return sorted(
        {
            Template(target["expr"]).substitute(variables, endpoint=endpoint)
            for target in targets
            for endpoint in ("aggregated", "per-object")
        }
    )


def rules():
    """The condition of each alert, by name."""
    found = {
        rule["alert"]: rule["expr"] for rule in having("expr", list(documents())) if "alert" in rule
    }
    return {
        name: re.sub(
            r"offset \w+", "offset " + OFFSET, re.sub(r"\[\d+[mh]\]", "[%s]" % RANGE, expression)
        )
        for name, expression in found.items()
        if applies(name)
    }
