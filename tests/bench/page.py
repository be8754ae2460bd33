"""Writes deploy/guide/measurements.md, its charts and the README's rows from the results of page.sh: page.py DIR."""

import json
import re
import sys
from pathlib import Path

import matplotlib

matplotlib.use("svg")
import matplotlib.pyplot as plt  # noqa: E402 # the backend must be selected first

from curves import plain  # noqa: E402
from report import cell, number, summary  # noqa: E402

OUT, TOP = Path(sys.argv[1]), Path(__file__).resolve().parents[2]
BROKERS = {
    "warren": ("Warren", "#c4501b", "o"),
    "rabbitmq": ("RabbitMQ, quorum queue", "#4a6fa5", "s"),
    "classic": ("RabbitMQ, classic queue (one copy)", "#8a8a8a", "^"),
}
# Beside each workload's first figure, the tables have these.
ALSO = {
    ("c", "publish to confirm, p99"),
    ("y", "round trip, p99"),
    ("b", "broker CPU per message, all nodes"),
}
# The README's rows: the workload, and its name there.
README = {
    "b": "messages of 1 KiB through one queue",
    "u": "messages through 100 queues",
    "l": "jobs for one worker with prefetch 1",
    "c": "publishes that each wait for their confirm",
    "s": "messages of 256 KiB",
}
plt.rcParams.update(
    {"svg.fonttype": "none", "svg.hashsalt": "warren", "font.size": 10, "font.family": "sans-serif"}
)


def result(name):
    return json.loads((OUT / name).read_text())


def shown(rows):
    first = {row["run"]: row for row in reversed(rows) if row["run"] != "idle"}
    return [
        row for row in rows if first.get(row["run"]) is row or (row["run"], row["measure"]) in ALSO
    ]


def ratio(value):
    if value is None:
        return "-"
    text = f"{value:.0f}" if value >= 10 else f"{value:.1f}" if value >= 1 else f"{value:.2f}"
    return text if value >= 1 else f"**{text}**"


def ratios(row):
    return [ratio(row["warren_is_better"]), ratio(row["warren_is_better_than_classic"])]


def measured(row):
    return row["measure"] + ("/s" if row["unit"] == "/s" else f", {row['unit']}")


def table(headings, rows):
    return "\n".join(
        "| " + " | ".join(row) + " |" for row in [headings, ["---"] * len(headings), *rows]
    )


def comparison(rows):
    headings = [
        "workload",
        "measured",
        "Warren",
        "RabbitMQ quorum",
        "RabbitMQ classic",
        "Warren is better by",
    ]
    return table(
        headings,
        [
            [
                row["what"],
                measured(row),
                *(cell(row[broker]) for broker in BROKERS),
                "; ".join(ratios(row)),
            ]
            for row in rows
        ],
    )


def losses(disks):
    lines = []
    for disk, rows in disks.items():
        for row in rows:
            for broker, key in (
                ("rabbitmq", "warren_is_better"),
                ("classic", "warren_is_better_than_classic"),
            ):
                if row[key] is not None and row[key] < 1:
                    lines.append(
                        [
                            row["what"] + disk,
                            measured(row),
                            number(row["warren"]["median"]),
                            number(row[broker]["median"]),
                            "quorum" if broker == "rabbitmq" else "classic",
                        ]
                    )
    return table(["workload", "measured", "Warren", "RabbitMQ", "its queue"], lines)


def chart(name, description, draw, panels=1, height=4):
    figure, axes = plt.subplots(
        1, panels, figsize=(9, height), constrained_layout=True, squeeze=False
    )
    draw(*axes.flat)
    for axis in axes.flat:
        axis.grid(True, which="major", alpha=0.3)
        for scale, line in ((axis.get_xscale(), axis.xaxis), (axis.get_yscale(), axis.yaxis)):
            if scale == "log":
                line.set_major_formatter(plain)
                line.set_minor_formatter("")
    figure.legend(
        *axes.flat[0].get_legend_handles_labels(),
        loc="outside upper center",
        ncols=3,
        frameon=False,
    )
    figure.savefig(TOP / f"deploy/images/{name}.svg", metadata={"Date": None})
    return f"![{description}](../images/{name}.svg)"


def draw(axis, broker, points, style="-", label=None):
    name, colour, marker = BROKERS[broker]
    axis.plot(*zip(*points), linestyle=style, color=colour, marker=marker, label=label or name)


def throughput(rows):
    rates = [row for row in rows if row["unit"] == "/s"]

    def plot(axis):
        for broker in BROKERS:
            draw(
                axis, broker, [(row[broker]["median"], -at) for at, row in enumerate(rates)], "none"
            )
        axis.set(xscale="log", xlabel="messages per second (logarithmic)")
        axis.set_yticks([-at for at in range(len(rates))], [row["what"] for row in rates])

    return chart(
        "throughput",
        "Messages per second in each workload, for Warren and RabbitMQ",
        plot,
        height=5,
    )


def latency(curves):
    # A broker that falls behind has a backlog, and no latency.
    kept = {
        broker: {
            int(rate): run
            for rate, run in curves[broker].items()
            if run["consumed"]["per_s"] >= 0.95 * int(rate)
        }
        for broker in BROKERS
    }

    def plot(*axes):
        for axis, percentile, title in zip(axes, ("p50", "p99"), ("median", "99th percentile")):
            for broker, runs in kept.items():
                draw(
                    axis,
                    broker,
                    [
                        (rate, run["deliver_latency"][percentile] / 1000)
                        for rate, run in sorted(runs.items())
                    ],
                )
            axis.set(
                xscale="log", yscale="log", xlabel="messages per second", ylabel="ms", title=title
            )

    def both(run):
        return (
            " / ".join(number(run["deliver_latency"][p] / 1000) for p in ("p50", "p99"))
            if run
            else "falls behind"
        )

    rows = [
        [f"{rate:,}", *(both(kept[broker].get(rate)) for broker in BROKERS)]
        for rate in sorted(map(int, curves["warren"]))
    ]
    headings = ["messages/s", "Warren, ms", "RabbitMQ quorum, ms", "RabbitMQ classic, ms"]
    return (
        chart("latency", "The time from publish to delivery against the load", plot, 2)
        + "\n\n"
        + table(headings, rows)
    )


def failover(results):
    results = {
        broker: {int(count): found for count, found in results[broker].items()}
        for broker in ("warren", "rabbitmq")
    }

    def plot(pause, memory):
        for broker, counts in results.items():
            draw(
                pause,
                broker,
                [(count, found["pause_s"]["median"]) for count, found in counts.items()],
            )
            draw(memory, broker, [(count, found["rss_mib"]) for count, found in counts.items()])
        pause.set(
            xscale="log", yscale="log", xlabel="queues", ylabel="s", title="the publisher's pause"
        )
        memory.set(
            xscale="log",
            ylim=(0, None),
            xlabel="queues",
            ylabel="MiB",
            title="memory of the largest node",
        )

    def cells(found):
        return [pause_of(found), number(found["rss_mib"])] if found else ["not measured", ""]

    rows = [
        [f"{count:,}", *cells(found), *cells(results["rabbitmq"].get(count))]
        for count, found in results["warren"].items()
    ]
    headings = ["queues", "Warren: pause, s", "memory, MiB", "RabbitMQ: pause, s", "memory, MiB"]
    return (
        chart("failover", "The pause after a kill against the number of queues", plot, 2)
        + "\n\n"
        + table(headings, rows)
    )


def traffic(rows):
    lines = [
        [row["what"], number(row["warren"]["median"]), number(row["rabbitmq"]["median"])]
        for row in rows
        if row["workload"] == "R"
    ]
    return table(["workload", "Warren", "RabbitMQ"], lines)


def scale():
    runs_by_nodes = {}
    for path in OUT.glob("scale*/curves.json"):
        for nodes, run in json.loads(path.read_text())["curves"]["scale"]["warren"].items():
            runs_by_nodes.setdefault(int(nodes), []).append(run)
    rates = {
        nodes: summary(runs, lambda run: run["consumed"]["per_s"])
        for nodes, runs in runs_by_nodes.items()
    }
    smallest_cluster_rate = rates[min(rates)]["median"]
    rows = [
        [str(nodes), cell(rate), ratio(rate["median"] / smallest_cluster_rate)]
        for nodes, rate in sorted(rates.items())
    ]
    return table(["nodes", "messages/s", "against three nodes"], rows)


def pause_of(found):
    return "{median:.2f} ({min:.2f} to {max:.2f})".format(**found["pause_s"])


def main():
    quick, slow, survival = (
        result("quick/compare.json"),
        result("slow/compare.json"),
        result("failover/survival.json")["results"],
    )
    cloud, crossing = result("cloud/compare.json"), result("crossing/compare.json")
    facts, rows, slow_rows = quick["facts"], shown(quick["rows"]), shown(slow["rows"])
    machine = (
        f"{facts['cores']} cores of an {facts['cpu']}"
        if facts["cpu"][0] in "AEIOU"
        else f"{facts['cores']} cores of a {facts['cpu']}"
    )
    fields = dict(
        facts,
        machine=machine,
        day=facts["date"][:10],
        warren=quick["servers"]["warren"],
        rabbitmq=quick["servers"]["rabbitmq"],
        disk=facts["disk"].split()[-1],
        throughput=throughput(rows),
        quick=comparison(rows),
        slow=comparison(slow_rows),
        cloud=comparison(shown(cloud["rows"])),
        crossing=traffic(crossing["rows"]),
        scale=scale(),
        losses=losses(
            {
                "": quick["rows"] + crossing["rows"],
                "; slow disk": slow["rows"],
                "; cloud's volumes": cloud["rows"],
            }
        ),
        latency=latency(result("load/curves.json")["curves"]["load"]),
        failover=failover(survival["failover"]),
        frozen_warren=pause_of(survival["freeze"]["warren"]),
        frozen_rabbitmq=pause_of(survival["freeze"]["rabbitmq"]),
        mqtt="\n".join(
            line for line in (OUT / "mqtt/mqtt.md").read_text().splitlines() if line.startswith("|")
        ),
    )
    (TOP / "deploy/guide/measurements.md").write_text(
        Path(__file__).with_name("page.txt").read_text().format(**fields)
    )

    first, slower = ({row["run"]: row for row in reversed(some)} for some in (rows, slow_rows))
    lines = [
        [
            name,
            number(first[run]["warren"]["median"]),
            *ratios(first[run]),
            "; ".join(ratios(slower[run])) if run in slower else "",
        ]
        for run, name in README.items()
    ]
    headings = [
        "per second",
        "Warren",
        "against a quorum queue",
        "against a classic queue",
        "against both, with syncs 5 ms slower",
    ]
    own, quorum = (number(first["f"][broker]["median"]) for broker in ("warren", "rabbitmq"))
    text = (
        f"How many times as fast Warren is as {fields['rabbitmq']}; below 1, it is slower. RabbitMQ's classic queue has only one copy.\n"
        f"Three nodes and the clients share {machine} and one disk.\n\n{table(headings, lines)}\n\n"
        f"With 200,000 messages of 1 KiB waiting, a node takes {own} MiB of memory, and {quorum} MiB with RabbitMQ's quorum queue."
    )
    readme = TOP / "README.md"
    marks = r"(<!-- tests/bench/page.sh writes from here -->\n).*?(\n<!-- to here -->)"
    written, count = re.subn(
        marks, lambda found: found[1] + text + found[2], readme.read_text(), flags=re.S
    )
    assert count == 1, "README.md has no place for the rows"
    readme.write_text(written)


if __name__ == "__main__":
    main()
