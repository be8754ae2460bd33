#!/usr/bin/env python3
"""Runs the tests of a stream client against a broker of their own, with all their output.

    suites.py PROGRAM|rabbitmq go|node [PATTERN]

PROGRAM is a build of Warren; RabbitMQ needs root. PATTERN selects tests by their names. With WARREN_NODES=1, Warren has a
single node. If a test fails, the nodes' logs stay in the directory that is named at the end.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
from run import HERE, isolated, node, stream_go  # noqa: E402

if len(sys.argv) not in (3, 4) or sys.argv[2] not in ("go", "node"):
    sys.exit(__doc__)
broker, suite, *pattern = sys.argv[1:]
environment = dict(
    os.environ,
    AMQP_URLS="",
    PYTHONPATH=str(HERE / "python"),
    PYTHONDONTWRITEBYTECODE="1",
    PYTHONUNBUFFERED="1",
)
environment.pop("WARREN", None)
if broker != "rabbitmq":
    environment["WARREN"] = os.path.realpath(broker)
command = isolated(
    "stream_suites.py", suite, stream_go() if suite == "go" else node("stream/node"), *pattern
)
scratch = tempfile.mkdtemp(prefix="interop-")
if subprocess.run(command, cwd=scratch, env=environment).returncode:
    sys.exit("Logs: " + scratch)
shutil.rmtree(scratch)
