"""Prints the table of mqtt.sh from the results in a directory, which are named SYNC_MS-WORKLOAD-BROKER-ROUND.json."""

import json
import statistics
import sys
from pathlib import Path

BROKERS = {"warren": "Warren", "rabbitmq": "RabbitMQ", "mosquitto": "mosquitto"}
WORKLOADS = {
    "a": "many to one, QoS 0",
    "b": "many to one, QoS 1",
    "c": "one to many, QoS 0",
    "d": "one to many, QoS 1",
    "e": "many to one, QoS 1, persistent",
    "f": "one to many, QoS 1, persistent",
}


def measured(directory, row, broker):
    """The median rate, or None, and the text of its cell. A failed run has left only its error."""
    runs = [json.loads(path.read_text()) for path in directory.glob(f"{row}-{broker}-*.json")]
    failed = sum(
        not path.with_suffix(".json").exists() for path in directory.glob(f"{row}-{broker}-*.err")
    )
    counts = {
        name: sum(run[name] for run in runs) for name in ("lost", "disconnects", "nacked")
    } | {"runs failed": failed}
    notes = [f"**{count:,} {name}**" for name, count in counts.items() if count]
    rate = statistics.median(run["consumed"]["per_s"] for run in runs) if runs else None
    return rate, ", ".join(([] if rate is None else [f"{rate:,.0f}"]) + notes) or "not measured"


def main(directory):
    print(", ".join((directory / "facts").read_text().splitlines()), end="\n\n")
    print(
        f"| received/s | syncs longer by | {' | '.join(BROKERS.values())} | Warren / RabbitMQ | Warren / mosquitto |"
    )
    print("|---" * 7 + "|")
    for sync_ms, letter in sorted(
        {tuple(path.name.split("-")[:2]) for path in directory.glob("*-*-*-*")}
    ):
        (own, *others), cells = zip(
            *(measured(directory, f"{sync_ms}-{letter}", broker) for broker in BROKERS)
        )
        ratios = [f"{own / other:.2f}" if own is not None and other else "" for other in others]
        print(f"| {' | '.join([WORKLOADS[letter], f'{sync_ms} ms', *cells, *ratios])} |")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
