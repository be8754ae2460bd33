"""A trial is one queue with its jobs and its workers, which are of one framework and have the same settings.

The workers append what they do to the trial's journal, so its lines have the order in which things happened.
A job that has a gate runs until the trial opens that gate. So no case depends on how long anything takes.
"""

import base64
import json
import os
import time
import urllib.request
from collections import namedtuple
from dataclasses import dataclass
from pathlib import Path

from common import URLS, check, equal, name

VHOST = name("workers")
# For how many seconds a trial waits for a condition while its workers do nothing.
PATIENCE = 45
# The node that leads all queues, and that some cases kill. The cases themselves use the next one.
LEADER = 0
SURVIVOR = 1

Event = namedtuple("Event", "kind job worker")


@dataclass
class Job:
    """What a worker is to do. `key` is the account or tenant, and `step` counts its jobs from 0."""

    key: str
    step: int = 0
    # The job runs until this gate is open.
    gate: str = ""
    # The job kills its worker.
    is_poison: bool = False
    # The first attempt fails, and the worker requeues the message if it has not acknowledged it yet.
    fails_once: bool = False
    # The job waits for an hour: with Celery for its countdown, and with Spring for the queue's delayed retry.
    is_parked: bool = False
    # How many attempts fail and publish the job again.
    retries: int = 0
    # Having published the job again, the worker does not go on until this gate is open.
    gate_after_retry: str = ""

    @property
    def id(self):
        return "%s.%d" % (self.key, self.step)

    def headers(self):
        return {"key": self.key, "x-deduplication-header": self.id}


def urls(node):
    """The URLs of all nodes for the cases' virtual host, beginning with that node."""
    return [url.rpartition("/")[0] + "/" + VHOST for url in URLS[node:] + URLS[:node]]


def api(method, path, body=None, node=SURVIVOR):
    """Calls the HTTP API, and returns the decoded body."""
    login, _, address = URLS[node].split("/")[2].partition("@")
    index = os.environ["WARREN_TEST_AMQP"].split(",").index(address)
    request = urllib.request.Request(
        "http://%s/api%s" % (os.environ["WARREN_TEST_HTTP"].split(",")[index], path),
        None if body is None else json.dumps(body).encode(),
        {"authorization": "Basic " + base64.b64encode(login.encode()).decode()},
        method=method,
    )
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with without_proxy.open(request, timeout=PATIENCE) as response:
        return json.loads(response.read() or "null")


class Trial:
    """`settings` is "defaults" or "guide". A plain trial's queue lacks the feature that its case is about."""

    def __init__(self, framework, case, settings, is_plain, node_killer):
        self.framework = framework
        self.settings = settings
        self.is_plain = is_plain
        self.node_killer = node_killer
        self.queue = "%s.%s.%s" % (case, settings, "plain" if is_plain else "feature")
        self.arguments = {}
        self.workers = []
        self.has_prefetch_limit = True
        self.acks_early = framework.acks_early_by_default and settings == "defaults"
        self.directory = Path(self.queue).resolve()
        self.directory.mkdir()
        (self.directory / "journal").touch()
        self.journal = []
        self.journal_bytes = 0

    def declare(self, feature, common=None):
        """Declares the queue, which is a quorum queue unless the arguments say otherwise."""
        self.arguments = {"x-queue-leader-locator": "client-local", **(common or {})}
        if not self.is_plain:
            self.arguments.update(feature)
        if self.settings == "guide" and "x-message-group-by" in self.arguments:
            self.arguments["x-consumer-disconnected-timeout"] = 5000
        self.framework.declare(self)

    def send(self, jobs):
        """Publishes the jobs, and returns when the queue has them."""
        self.framework.send(self, jobs)

    def start_worker(self, node=SURVIVOR, may_crash=False):
        label = "%s.%d" % (self.queue, len(self.workers))
        worker = self.framework.start_worker(self, label, node, may_crash)
        self.workers.append(worker)
        return worker

    def open_gate(self, gate):
        (self.directory / ("gate." + gate)).touch()

    def kill_leader(self):
        """Waits for the other trials to get here, and then kills the queues' leader and starts it again."""
        equal(self.count("leader"), api("GET", "/overview", node=LEADER)["node"], "the leader")
        self.node_killer.wait()

    def events(self, *kinds):
        with open(self.directory / "journal") as file:
            file.seek(self.journal_bytes)
            for line in file.read().split("\n")[:-1]:
                self.journal.append(Event(*line.split()))
                self.journal_bytes += len(line) + 1
        return [event for event in self.journal if event.kind in kinds]

    def jobs(self, kind):
        """The ids of the jobs in the events of one kind, in their order and with repeats."""
        return [event.job for event in self.events(kind)]

    def count(self, field, queue=None):
        """A figure of the queue, as the HTTP API names it. None while the queue has no leader."""
        return api("GET", "/queues/%s/%s" % (VHOST, queue or self.queue)).get(field)

    def until(self, what, condition):
        journal_size = None
        while not condition():
            size = (self.directory / "journal").stat().st_size
            if size != journal_size:
                journal_size = size
                deadline = time.monotonic() + PATIENCE
            if time.monotonic() > deadline:
                check(False, "waited in vain until %s; %s" % (what, self.state()))
            time.sleep(0.1)

    def until_count(self, field, expected):
        self.until("the queue has %d %s" % (expected, field), lambda: self.count(field) == expected)

    def until_done(self, jobs):
        ids = {job.id for job in jobs}
        self.until("%d jobs are done" % len(ids), lambda: ids <= set(self.jobs("done")))

    def state(self):
        return "%d jobs done, %s ready, %s unacknowledged, %s consumers" % (
            len(set(self.jobs("done"))),
            self.count("messages_ready"),
            self.count("messages_unacknowledged"),
            self.count("consumers"),
        )

    def end(self):
        for worker in self.workers:
            worker.discard()
        for queue in api("GET", "/queues/%s?columns=name" % VHOST):
            if queue["name"].startswith(self.queue):
                api("DELETE", "/queues/%s/%s" % (VHOST, queue["name"]))
