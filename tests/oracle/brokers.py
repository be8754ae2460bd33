"""The two brokers. Each has `ports` for a publisher, workers and an observer, `call` for its HTTP API, `log` and `pids`."""

import os
import shutil
import subprocess

import harness
from harness import PROGRAM, TOP

GUEST = ("guest", "guest")


class Managed:
    api = harness.Broker.api

    def call(self, method, path, body=None):
        """The JSON of the answer; None for 404."""
        status, answer = self.api(path, GUEST, method, body)
        assert status < 300 or status == 404, (method, path, status, answer)
        return None if status == 404 else answer


class RabbitMQ(Managed, harness.RabbitMQ):
    def __init__(self):
        conf = "deprecated_features.permit.transient_nonexcl_queues = true\nlog.console.level = warning"
        super().__init__(
            conf,
            env={
                "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+S 1 +sbwt none +sbwtdcpu none +sbwtdio none"
            },
        )
        self.env["RABBITMQ_PID_FILE"] = str(self.dir / "pid")
        self.ports = [self.port] * 3

    def pids(self):
        return [int((self.dir / "pid").read_text())]


class Warren(Managed):
    ports, http_port = [5672, 5673, 5674], 15672

    def __enter__(self):
        self.dir = harness.directory()
        shutil.copy(PROGRAM, self.dir / "warren")
        env = os.environ | {
            "WARREN_BIN": str(self.dir),
            "WARREN_CLUSTER_DIR": str(self.dir / "cluster"),
        }
        started = subprocess.run(
            [TOP / "deploy/cluster.sh", "up"], env=env, text=True, capture_output=True
        )
        assert started.returncode == 0, started.stderr
        return self

    def log(self):
        return "".join(log.read_text() for log in self.dir.glob("cluster/node*/log"))

    def __exit__(self, *_):
        lines = self.log().splitlines()
        panics = [line for line in lines if "panic" in line]
        assert lines and not panics, panics[:10]

    def pids(self):
        return [int(file.read_text()) for file in self.dir.glob("cluster/node*/pid")]
