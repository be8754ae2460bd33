"""Runs the `sh` blocks of each page of the guide, in their order, on a new cluster of three containers.

`console` blocks are not run from the page: they build, install, or need a terminal or messages.
The Python programs of the page "A work queue" run too, while a node is killed.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from engine import PATIENCE, TOP, docker, inside, run, start_three_nodes, until

GUIDE = TOP / "deploy" / "guide"


def blocks(page, language):
    text = (GUIDE / f"{page}.md").read_text()
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def run_script(script, container):
    """Runs shell commands of the guide, with Warren's programs in `container`, and returns their output."""
    programs = set(re.findall(r"\b(?:warren(?:ctl|-perf)?|rabbitmq(?:ctl|-[a-z]+))\b", script))
    aliases = "".join(
        '%s() { docker exec -i -u rabbitmq %s %s "$@"; }\n' % (name, container, name)
        for name in programs
    )
    # A command that fails, or a request that is refused, fails the page.
    return run(
        "bash",
        "-exo",
        "pipefail",
        "-c",
        aliases + 'curl() { command curl --fail -sS "$@"; }\n' + script,
    )


@pytest.mark.parametrize(
    "page", [page.stem for page in sorted(GUIDE.glob("*.md")) if blocks(page.stem, "sh")]
)
def test_the_commands_of(page):
    first, *others = start_three_nodes()
    inside(first, "warrenctl await_online_nodes 3")
    if page == "recovery":
        docker("rm", "-f", *others)
    run_script("".join(blocks(page, "sh")), first)


def test_the_work_queue_loses_no_order_when_its_node_is_killed():
    first, second, _ = start_three_nodes()
    inside(first, "warrenctl await_online_nodes 3")
    declare, retry = blocks("work-queue", "sh")
    publisher_code, worker_code = blocks("work-queue", "python")
    log = Path("worker.log")

    def done():
        return {int(order) for order in re.findall(r"^done (\d+)$", log.read_text(), re.MULTILINE)}

    def failures():
        return log.read_text().count("failed")

    def dead_orders():
        rows = inside(second, "warrenctl -q list_messages orders.dead --formatter json")
        return [json.loads(row["payload"])["order"] for row in json.loads(rows)]

    run_script(declare, first)
    with log.open("w") as output:
        worker = subprocess.Popen([sys.executable, "-c", worker_code], stdout=output)
    publisher = subprocess.Popen([sys.executable, "-c", publisher_code])
    try:
        until("the worker is at work", lambda: len(done()) >= 50)
        docker("rm", "-f", first)
        assert publisher.wait(PATIENCE) == 0
        until("all other orders are done", lambda: done() == set(range(1, 201)) - {17})
        assert "reconnecting" in log.read_text()
        until("order 17 is a dead letter", lambda: dead_orders() == [17])

        failures_before = failures()
        run_script(retry, second)
        until("order 17 is tried again", lambda: failures() > failures_before)
    finally:
        for process in worker, publisher:
            process.kill()
            process.wait()
