"""Runs a playbook with Ansible's RabbitMQ modules twice: the second run must change nothing.

The modules call rabbitmqctl, rabbitmq-plugins and rabbitmq-upgrade and parse their output. TOOLS is a directory with these
programs; without it, CTL is the operator's command line, which is used under all these names.
"""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
NAMES = (
    "rabbitmqctl",
    "rabbitmq-diagnostics",
    "rabbitmq-plugins",
    "rabbitmq-queues",
    "rabbitmq-upgrade",
)


def tools():
    """A directory with the programs that the modules call."""
    if os.environ.get("TOOLS"):
        return os.environ["TOOLS"]
    directory = Path.cwd() / "bin"
    directory.mkdir()
    for name in NAMES:
        program = directory / name
        program.write_text('#!/bin/sh\nexec %s "$@"\n' % os.environ["CTL"])
        program.chmod(0o755)
    return str(directory)


def play(book, environment):
    """Runs a playbook and returns the number of changed tasks and the output."""
    binaries = Path(sys.executable).parent
    settings = {"own": "ansible." + os.environ["RUN_ID"], "node": os.environ.get("NODE", "rabbit")}
    settings["ansible_python_interpreter"] = sys.executable
    http = os.environ.get("WARREN_TEST_HTTP", "localhost:15672").split(",")[0]
    settings["http_host"], settings["http_port"] = http.rsplit(":", 1)
    line = [binaries / "ansible-playbook", "-i", "localhost,", "-c", "local", HERE / book]
    for name, value in settings.items():
        line += ["-e", "%s=%s" % (name, shlex.quote(value))]
    done = subprocess.run(
        list(map(str, line)),
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    recap = re.search(r"changed=(\d+) .*failed=0 ", done.stdout)
    if done.returncode or not recap:
        sys.exit(done.stdout)
    return int(recap[1]), done.stdout


def main():
    environment = dict(
        os.environ,
        PATH=tools() + os.pathsep + os.environ["PATH"],
        ANSIBLE_NOCOLOR="1",
        ANSIBLE_HOME=str(Path.cwd() / "ansible"),
        ANSIBLE_LOCALHOST_WARNING="0",
    )
    try:
        changed, text = play("playbook.yml", environment)
        if changed < 9:
            sys.exit("%s\nthe first run changed only %d tasks" % (text, changed))
        changed, text = play("playbook.yml", environment)
        if changed:
            sys.exit("%s\nthe second run changed %d tasks" % (text, changed))
    finally:
        changed, text = play("removal.yml", environment)
    if changed < 8:
        sys.exit("%s\nonly %d of the tasks that remove something did so" % (text, changed))


main()
