#!/usr/bin/env python3
"""Prints the results of http.sh as Markdown: http_report.py RUNS_DIRECTORY."""

import json
import os
import sys
from pathlib import Path
from statistics import mean

RUNS = Path(sys.argv[1])
ROW = "%(samples)d | %(first_ms).1f ms | %(p50_ms).1f ms | %(p99_ms).1f ms | %(cpu_ms).1f ms | %(more_memory_mib).0f MiB"


def read(pattern):
    """The results in the files that match `pattern`. A failed measurement leaves no file, or an empty one."""
    return [
        json.loads(path.read_text())
        for path in sorted(RUNS.glob(pattern + ".json"))
        if path.stat().st_size
    ]


def rates(pattern):
    return [run["consumed"]["per_s"] for run in read(pattern)]


def summary(values):
    return "%.0f messages/s (%s)" % (mean(values), ", ".join("%.0f" % value for value in values))


for broker, title in (("warren", "Warren, three nodes"), ("rabbitmq", "RabbitMQ")):
    for queues in read(broker + "-queues"):
        print("## %s, %d queues\n" % (title, queues))
    for requests in read(broker + "-requests"):
        print(
            "| request, not from the response cache | samples | first | p50 | p99 | CPU time | more memory |"
        )
        print("|---" * 7 + "|")
        for name, row in requests.items():
            print("| %s | %s |" % (name, ROW % row))
        print()
    alone, polled = rates(broker + "-*-alone"), rates(broker + "-*-polled")
    if alone and polled:
        print(
            "A saturated queue: %s alone, %s with ten pollers: %.1f %% less.\n"
            % (summary(alone), summary(polled), 100 * (1 - mean(polled) / mean(alone)))
        )
    for cost in read(broker + "-cost"):
        cores = len(os.sched_getaffinity(0))
        print(
            "Ten pollers cost the otherwise idle nodes %.1f %% of the machine's %d cores, and %.1f %% without gzip.\n"
            % (100 * cost["gzip"] / cores, cores, 100 * cost["identity"] / cores)
        )
    for share in read(broker + "-statistics"):
        print(
            "Statistics with nobody asking: %.2f %% of the nodes' CPU time under that load (%d of %d samples).\n"
            % (100 * share["statistics"] / share["samples"], share["statistics"], share["samples"])
        )
