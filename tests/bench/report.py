#!/usr/bin/env python3
"""Medians and ratios of the runs that compare.sh left in DIR/runs: writes DIR/compare.md and DIR/compare.json.

A run is a file ROUND-BROKER-NAME.json of warren-perf's, or of the nodes' memory or writes; one that failed left only .err.
"""

import json
import statistics
import sys
from pathlib import Path

# The maximum factor by which publishing may slow down with a thousand times as many bindings.
TOPIC_MAX = 3
# The maximum factor by which a lightly loaded queue's delivery latency may grow beside a queue under full load.
LIGHT_MAX = 5

# RabbitMQ with quorum queues is "rabbitmq".
BROKERS = ("warren", "rabbitmq", "classic")


def at(*path):
    """The value at a path of a run's result, or None."""

    def value(run):
        for name in path:
            run = run.get(name) if run else None
        return run

    return value


def largest_mib(run):
    nodes = run["rss_kib"]
    return max(nodes) / 1024 if nodes else None


def written_kb(run):
    """What the busiest node has written for each message, beyond what it writes in a run without messages."""
    nodes = [(after - before) - (before - start) for start, before, after in zip(*run["written"])]
    return max(nodes) / run["messages"] / 1000 if nodes and max(nodes) > 0 else None


PUBLISHED = ("published", "/s", at("published", "per_s"), True)
CONSUMED = ("consumed", "/s", at("consumed", "per_s"), True)
MEMORY = ("memory of the largest node", "MiB", largest_mib, False)
CROSSED = (
    "sent between the nodes",
    "times the messages' size",
    lambda run: run["crossed"] / run["published"],
    False,
)
BROKER_CPU = ("broker CPU per message, all nodes", "us", at("watched_cpu_us_per_message"), False)


def latency(of, percentile, title=None):
    of_us = at(f"{of}_latency", percentile)

    def of_ms(run):
        us = of_us(run)
        return None if us is None else us / 1000

    return (f"{title or 'publish to ' + of}, {percentile}", "ms", of_ms, False)


# (letter, run, what is done, [(what is measured, unit, how it is read from a run, whether more is better)])
WORKLOADS = [
    (
        "a",
        "a",
        "1 queue, 16 B, 1,000 unconfirmed",
        [CONSUMED, PUBLISHED, latency("deliver", "p50"), BROKER_CPU],
    ),
    (
        "b",
        "b",
        "1 queue, 1 KiB, 1,000 unconfirmed",
        [CONSUMED, PUBLISHED, latency("deliver", "p50"), latency("confirm", "p50"), BROKER_CPU],
    ),
    (
        "c",
        "c",
        "1 KiB, each confirm awaited",
        [
            PUBLISHED,
            latency("confirm", "p50"),
            latency("confirm", "p99"),
            latency("deliver", "p50"),
            BROKER_CPU,
        ],
    ),
    (
        "d",
        "d",
        "4 queues, 4 publishers, 4 consumers, 1 KiB",
        [CONSUMED, PUBLISHED, latency("deliver", "p50"), BROKER_CPU],
    ),
    ("e", "e", "publishing only, 1 KiB", [PUBLISHED, latency("confirm", "p50"), BROKER_CPU]),
    ("f", "idle", "no queue yet", [MEMORY]),
    ("f", "f", "{waiting} x 1 KiB waiting", [MEMORY]),
    ("g", "g", "consuming a backlog of {waiting} x 1 KiB", [CONSUMED, BROKER_CPU]),
    ("h", "h10", "topic exchange, 10 bindings, 16 B, transient", [PUBLISHED, BROKER_CPU]),
    ("h", "h10000", "topic exchange, 10,000 bindings", [PUBLISHED, BROKER_CPU]),
    (
        "i",
        "i",
        "fanout exchange to 100 queues, 1 KiB",
        [CONSUMED, PUBLISHED, latency("deliver", "p50")],
    ),
    (
        "j",
        "j",
        "1 transient queue, 16 B, no confirms",
        [CONSUMED, PUBLISHED, latency("deliver", "p50"), BROKER_CPU],
    ),
    (
        "k",
        "kalone",
        "500 messages/s in an idle cluster",
        [latency("deliver", "p50"), latency("deliver", "p99")],
    ),
    (
        "k",
        "kbeside",
        "the same beside a queue under full load",
        [latency("deliver", "p50"), latency("deliver", "p99")],
    ),
    ("l", "l", "a backlog of 256 B, 1 worker with prefetch 1", [CONSUMED]),
    ("m", "m", "4 workers with prefetch 1", [CONSUMED]),
    ("n", "n", "4 workers with prefetch 10", [CONSUMED]),
    ("o", "o", "1 worker with basic.get", [CONSUMED]),
    ("G", "unordered", "16 workers with prefetch 10, 10,000 keys in any order", [CONSUMED]),
    (
        "G",
        "ordered",
        "the same in order for each key: message groups, or a hash exchange and 16 queues",
        [CONSUMED],
    ),
    ("K", "plainmemory", "a million messages wait without message groups", [MEMORY]),
    ("K", "fewmemory", "a million more, in 1,000 message groups", [MEMORY]),
    ("K", "manymemory", "a million more, each in its own message group", [MEMORY]),
    ("K", "plain", "16 workers with prefetch 10 on the first million", [CONSUMED, BROKER_CPU]),
    ("K", "few", "on 1,000 message groups", [CONSUMED, BROKER_CPU]),
    ("K", "many", "on a million message groups", [CONSUMED, BROKER_CPU]),
    ("p", "p", "a publisher of 1 KiB beside 4 workers with prefetch 10", [PUBLISHED, CONSUMED]),
    (
        "q",
        "q",
        "16 publishers, 4 KiB, 4,000 unconfirmed each",
        [PUBLISHED, latency("confirm", "p99")],
    ),
    ("r", "r", "the same with 1 publisher", [PUBLISHED]),
    ("D", "dead", "1 KiB, each message a dead letter", [CONSUMED]),
    ("s", "s", "256 KiB, 100 unconfirmed", [CONSUMED]),
    ("t", "t", "200 publishers that wait for each confirm", [PUBLISHED]),
    ("u", "u", "100 queues, each with a publisher and a consumer", [CONSUMED]),
    (
        "v",
        "v",
        "AMQP 1.0: 1 queue, 16 B, 1,000 unconfirmed",
        [CONSUMED, PUBLISHED, latency("deliver", "p50"), BROKER_CPU],
    ),
    (
        "w",
        "w",
        "AMQP 1.0: 1 queue, 1 KiB, 1,000 unconfirmed",
        [CONSUMED, PUBLISHED, latency("deliver", "p50"), latency("confirm", "p50"), BROKER_CPU],
    ),
    ("x", "x", "AMQP 1.0: a backlog of 256 B, 1 worker with credit 1", [CONSUMED]),
    (
        "S",
        "stomp16",
        "STOMP: 1 queue, 16 B, 1,000 without their receipt",
        [CONSUMED, PUBLISHED, BROKER_CPU],
    ),
    (
        "S",
        "stomp1k",
        "STOMP: 1 queue, 1 KiB, 1,000 without their receipt",
        [CONSUMED, PUBLISHED, BROKER_CPU],
    ),
    (
        "T",
        "stream100",
        "stream protocol: publishing 100 B, 10,000 unconfirmed",
        [PUBLISHED, BROKER_CPU],
    ),
    ("T", "stream1k", "the same with 1 KiB", [PUBLISHED, BROKER_CPU]),
    (
        "T",
        "streamtail",
        "stream protocol: 100 B, with a consumer that follows",
        [CONSUMED, latency("deliver", "p50"), BROKER_CPU],
    ),
    ("T", "streamone", "the same, waiting for each confirm", [CONSUMED, latency("confirm", "p50")]),
    ("T", "replay", "stream protocol: replaying messages of 100 B", [CONSUMED, BROKER_CPU]),
    (
        "y",
        "y",
        "calls of 256 B, one at a time, through two durable queues",
        [
            ("calls", *CONSUMED[1:]),
            latency("deliver", "p50", "round trip"),
            latency("deliver", "p99", "round trip"),
        ],
    ),
    (
        "L",
        "light",
        "120 messages/s over 6 queues",
        [BROKER_CPU, latency("confirm", "p50"), latency("deliver", "p99")],
    ),
    ("M", "steady300", "300 messages/s over 50 queues", [BROKER_CPU, latency("deliver", "p99")]),
    ("M", "steady3000", "3,000 messages/s over 50 queues", [BROKER_CPU, latency("deliver", "p99")]),
    ("P", "flooded", "1 worker with prefetch 1 beside a flood of 1 KiB", [CONSUMED, PUBLISHED]),
    ("P", "floodedby4", "1 worker with prefetch 1 beside four such floods", [CONSUMED, PUBLISHED]),
    ("R", "readersnet", "100 readers on all nodes follow a stream, 1 kB", [CROSSED]),
    ("R", "devicesnet", "100 clean MQTT sessions on all nodes, 1 kB", [CROSSED]),
    ("R", "sessionsnet", "100 persistent MQTT sessions on all nodes, 1 kB", [CROSSED]),
    (
        "R",
        "fanoutnet",
        "fanout exchange to 100 queues with consumers on all nodes, 20 kB",
        [CROSSED],
    ),
    (
        "z",
        "z",
        "fanout exchange to 500 queues, 200 kB",
        [("confirmed", "/s", at("confirmed", "per_s"), True)],
    ),
    (
        "z",
        "zdisk",
        "the same",
        [("written to the busiest node's disk per message", "kB", written_kb, False)],
    ),
]


def load(out):
    runs, failures = {}, []
    for path in sorted((out / "runs").glob("*-*-*")):
        round_, broker, name = path.stem.split("-", 2)
        if path.suffix == ".json":
            runs.setdefault((broker, name), []).append(json.loads(path.read_text()))
        elif path.suffix == ".err" and not path.with_suffix(".json").exists():
            lines = path.read_text().strip().splitlines()
            failures.append(
                {
                    "round": int(round_),
                    "broker": broker,
                    "run": name,
                    "error": lines[-1] if lines else "?",
                }
            )
    return runs, failures


def summary(runs, read):
    values = [value for run in runs if (value := read(run)) is not None]
    if not values:
        return None
    return {
        "median": statistics.median(values),
        "min": min(values),
        "max": max(values),
        "values": values,
    }


def number(value):
    if value >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def cell(result):
    if result is None:
        return "-"
    text = number(result["median"])
    if len(result["values"]) > 1:
        text += f" ({number(result['min'])} to {number(result['max'])})"
    return text


def better(ours, theirs, more_is_better):
    """The factor by which the median of `ours` is better than that of `theirs`; None if either is missing."""
    if not ours or not theirs or not ours["median"] or not theirs["median"]:
        return None
    ratio = ours["median"] / theirs["median"]
    return ratio if more_is_better else 1 / ratio


def main():
    out = Path(sys.argv[1])
    runs, failures = load(out)
    facts = dict(line.split("=", 1) for line in (out / "runs" / "facts").read_text().splitlines())
    rows = []
    for letter, name, what, measures in WORKLOADS:
        for measure, unit, read, more_is_better in measures:
            results = {broker: summary(runs.get((broker, name), []), read) for broker in BROKERS}
            if any(results.values()):
                rows.append(
                    {
                        "workload": letter,
                        "run": name,
                        "what": what.format(waiting=f"{int(facts['waiting']):,}"),
                        "measure": measure,
                        "unit": unit,
                        "more_is_better": more_is_better,
                        **results,
                        "warren_is_better": better(
                            results["warren"], results["rabbitmq"], more_is_better
                        ),
                        "warren_is_better_than_classic": better(
                            results["warren"], results["classic"], more_is_better
                        ),
                    }
                )
    topic = {}
    for name, read, inverted in (
        ("rate", at("published", "per_s"), False),
        ("cpu", BROKER_CPU[2], True),
    ):
        few, many = (summary(runs.get(("warren", run), []), read) for run in ("h10", "h10000"))
        topic[name] = better(few, many, not inverted)
    light = {}
    for broker in BROKERS:
        alone, beside = (
            summary(runs.get((broker, run), []), latency("deliver", "p99")[2])
            for run in ("kalone", "kbeside")
        )
        light[broker] = better(beside, alone, True)

    servers = {
        broker: next(
            (
                run["server"]
                for (of, _), some in runs.items()
                if of == broker
                for run in some
                if "server" in run
            ),
            None,
        )
        for broker in BROKERS
    }
    result = {
        "facts": facts,
        "servers": servers,
        "rows": rows,
        "topic_10000_to_10": topic,
        "light_beside_to_alone": light,
        "failures": failures,
    }
    (out / "compare.json").write_text(json.dumps(result, indent=2) + "\n")
    text = markdown(facts, servers, rows, topic, light, failures)
    (out / "compare.md").write_text(text)
    print(text)


def markdown(facts, servers, rows, topic, light, failures):
    cores, connections = (
        facts["cores"],
        "spread over all nodes" if facts["spread"] == "1" else "to the first node",
    )
    lines = [
        "# Warren and RabbitMQ side by side",
        "",
        f"{facts['nodes']} nodes and the load generator on one machine: {cores} cores ({facts['cpu']}), {facts['memory_gib']} GiB, "
        f"Linux {facts['kernel']}, {facts['disk']}; load average before: {facts['load_before']}.",
        f"Warren at {facts['commit']}, durable queues; "
        + (
            f"{servers['rabbitmq']}, quorum and classic queues"
            if servers["rabbitmq"]
            else "RabbitMQ was not measured"
        )
        + "; one cluster runs at a time.",
        f"{facts['date']}; median (least to most) of {facts['rounds']} rounds of {facts['seconds']} s "
        f"after {facts['warmup']} s of warmup.",
        f"Where nothing else is said, persistent messages, prefetch 500, an acknowledgement for every 100; all connections {connections}.",
        *(["Each node has a throttled volume of its own."] if facts["volumes"] == "1" else []),
        *(["Warren's clients and its nodes use TLS."] if facts["tls"] == "1" else []),
        *(
            [f"Every sync takes {facts['sync_ms']} ms longer than this disk needs."]
            if facts["sync_ms"] != "0"
            else []
        ),
        *(
            [f"Every read takes {facts['read_ms']} ms longer than this disk needs."]
            if facts["read_ms"] != "0"
            else []
        ),
        "",
        "| | workload | measured | Warren | RabbitMQ quorum | RabbitMQ classic | Warren is better by |",
        "|---|---|---|---|---|---|---|",
    ]
    before = None
    for row in rows:
        first = row["run"] != before
        before = row["run"]
        ratios = (row["warren_is_better"], row["warren_is_better_than_classic"])
        factors = "; ".join("-" if ratio is None else f"{ratio:.2f}x" for ratio in ratios)
        lines.append(
            f"| {row['workload'] if first else ''} | {row['what'] if first else ''} | {row['measure']}, {row['unit']} "
            f"| {cell(row['warren'])} | {cell(row['rabbitmq'])} | {cell(row['classic'])} | {factors} |"
        )
    if topic["rate"]:
        lines += [
            "",
            f"Topic exchange, 10,000 bindings against 10: {topic['rate']:.2f} times as slow"
            + (f", {topic['cpu']:.2f} times the broker's CPU per message" if topic["cpu"] else "")
            + f" (wanted: at most {TOPIC_MAX}).",
        ]
    for broker, ratio in light.items():
        if ratio:
            lines += [
                "",
                f"{broker}: the light queue's p99 beside the loaded one is {ratio:.1f} times that alone (wanted: at most {LIGHT_MAX}).",
            ]
    if failures:
        lines += ["", "Failed runs:", ""]
        lines += [
            f"- round {f['round']}, {f['broker']}, {f['run']}: {f['error']}" for f in failures
        ]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    main()
