"""Runs the `sh` blocks of each page of the guide, in their order, on a new cluster of three containers.

`console` blocks are not run from the page: they build, install, or need a terminal or messages.
`bash` blocks are for hosts, and test_hosts.py runs them.
The Python programs of the page "A work queue" run too, while a node is killed.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from engine import (
    GUIDE,
    PATIENCE,
    PROGRAM,
    WORK,
    blocks,
    docker,
    inside,
    run,
    publish_and_consume,
    start_three_nodes,
    until,
)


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


def test_the_fixture_for_pytest():
    fixture, test = blocks("testing", "python")
    Path("conftest.py").write_text(fixture)
    Path("test_jobs.py").write_text(test)
    variables = {**os.environ, "PATH": f"{PROGRAM.parent}:{os.environ['PATH']}"}
    assert "1 passed" in run(sys.executable, "-B", "-m", "pytest", "test_jobs.py", env=variables)


def test_the_step_for_github_actions():
    (workflow,) = blocks("testing", "yaml")
    (step,) = yaml.safe_load(workflow)
    (tarball,) = (WORK / "packages").glob("warren-*-linux-*.tar.gz")
    shutil.copy(tarball, ".")
    variables = {**os.environ, "RUNNER_TEMP": str(Path.cwd()), "GITHUB_ENV": "variables"}

    process_id = int(run("bash", "-ec", step["run"] + "echo $!", env=variables))
    try:
        printed = dict(line.split("=") for line in Path("variables").read_text().splitlines())
        publish_and_consume(printed["AMQP_URL"])
    finally:
        os.kill(process_id, signal.SIGTERM)
