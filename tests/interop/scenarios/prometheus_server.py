"""Runs and queries a Prometheus. PROMETHEUS is the directory with its programs."""

import json
import os
import re
import subprocess
import time
import urllib.parse
import urllib.request
from contextlib import contextmanager
from pathlib import Path

from common import check

PROGRAMS = Path(os.environ["PROMETHEUS"])
PATIENCE = 60
# Each metrics path is a separate Prometheus job, as the dashboards expect.
JOBS = {
    "aggregated": "/metrics",
    "per-object": "/metrics/per-object",
    "detailed": "/metrics/detailed",
}
FAMILIES = ["queue_coarse_metrics", "queue_metrics"]
# An alert rule counts the nodes by rabbitmq_build_info, so the `detailed` job drops its duplicate of that metric.
DROP_BUILD_INFO = {"source_labels": ["__name__"], "regex": "rabbitmq_build_info", "action": "drop"}


def for_alert(metric):
    """The metric with the label of its cluster, joined as the alert rules do."""
    identity = "max by (instance, rabbitmq_cluster) (rabbitmq_identity_info)"
    return "%s * on(instance) group_left(rabbitmq_cluster) %s" % (metric, identity)


@contextmanager
def prometheus(directory, nodes, job_names=tuple(JOBS)):
    """Runs a Prometheus that scrapes all nodes every second, and yields its address."""
    jobs = [
        {
            "job_name": job,
            "metrics_path": JOBS[job],
            "params": {"family": FAMILIES} if job == "detailed" else {},
            "metric_relabel_configs": [DROP_BUILD_INFO] if job == "detailed" else [],
            "static_configs": [{"targets": nodes, "labels": {"namespace": ""}}],
        }
        for job in job_names
    ]
    settings = {"global": {"scrape_interval": "1s", "scrape_timeout": "1s"}, "scrape_configs": jobs}
    # Prometheus expects YAML, and JSON is valid YAML.
    (directory / "prometheus.yml").write_text(json.dumps(settings))
    log = directory / "log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            [
                PROGRAMS / "prometheus",
                "--config.file=prometheus.yml",
                "--storage.tsdb.path=data",
                "--web.listen-address=127.0.0.1:0",
            ],
            cwd=directory,
            stdout=output,
            stderr=subprocess.STDOUT,
        )
    try:
        deadline = time.monotonic() + PATIENCE
        while not (found := re.search(r'"Listening on" address=(\S+)', log.read_text())):
            check(
                process.poll() is None and time.monotonic() < deadline,
                "Prometheus runs: " + log.read_text()[-2000:],
            )
            time.sleep(0.05)
        yield found.group(1)
    finally:
        process.kill()
        process.wait()


def query(address, expression):
    """Runs an instant query."""
    path = "http://%s/api/v1/query?%s" % (address, urllib.parse.urlencode({"query": expression}))
    try:
        with urllib.request.urlopen(path, timeout=PATIENCE) as answer:
            return json.load(answer)["data"]["result"]
    except urllib.error.HTTPError as error:
        if error.code == 503:
            return []  # Prometheus is still starting.
        raise SystemExit("FAILED: %s: %s" % (expression, error.read().decode())) from None
