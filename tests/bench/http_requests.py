#!/usr/bin/env python3
"""Sends the requests of monitoring tools to a broker, and measures their latency and cost. For http.sh.

    http_requests.py fill API QUEUES           creates the queues, a few of them with a message; prints how many there are
    http_requests.py ask API METRICS PID...    prints JSON: latency, CPU time of all nodes, memory of the first one
    http_requests.py poll API METRICS          ten clients send all requests every 5 s, until SIGTERM
    http_requests.py cost API METRICS PID...   prints JSON: the CPU time that such clients cost the nodes

API and METRICS are HOST:PORT; METRICS may be `none`. Clients accept gzip, as Prometheus and most HTTP libraries do.
"""

import http.client
import itertools
import json
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

VHOST = "http-bench"
QUEUES = "/api/queues/" + VHOST
# The requests to measure: name, path and number of samples.
REQUESTS = [
    ("overview", "/api/overview", 500),
    (
        "100 queues, sorted by rate",
        QUEUES + "?page=1&page_size=100&sort=messages_details.rate",
        300,
    ),
    ("all queues", QUEUES, 10),
    ("/metrics", "/metrics", 200),
    ("/metrics/per-object", "/metrics/per-object", 10),
]
HEADERS = {"authorization": "Basic Z3Vlc3Q6Z3Vlc3Q=", "content-type": "application/json"}
CLIENTS = 10
POLL_INTERVAL_S = 5
IMPORT_BATCH = 250
# Time limits for creating queues and for sampling a request. A slow broker gets fewer of both, so that the run ends in
# time.
FILL_MAX_S = 75
SAMPLING_MAX_S = 5


class Client:
    def __init__(self, address, encoding="identity"):
        self.connection = http.client.HTTPConnection(address, timeout=120)
        self.headers = {"accept-encoding": encoding, **HEADERS}

    def request(self, method, path, body=None):
        """The response body, not decompressed."""
        self.connection.request(method, path, body and json.dumps(body), self.headers)
        response = self.connection.getresponse()
        text = response.read()
        if response.status >= 300:
            raise SystemExit("%s %s: %d %s" % (method, path, response.status, text[:300]))
        return text


def served(api, metrics):
    """REQUESTS with the address of each."""
    for name, path, samples in REQUESTS:
        address = api if path.startswith("/api") else metrics
        if address != "none":
            yield name, address, path, samples


def fill(api, count):
    client, created, deadline = Client(api), 0, time.monotonic() + FILL_MAX_S
    client.request("PUT", "/api/vhosts/" + VHOST)
    while created < int(count) and time.monotonic() < deadline:
        names = [
            "queue.%05d" % number
            for number in range(created, min(int(count), created + IMPORT_BATCH))
        ]
        queues = [
            {"name": name, "durable": True, "auto_delete": False, "arguments": {}} for name in names
        ]
        client.request("POST", "/api/definitions/" + VHOST, {"queues": queues})
        for name in names[::-100]:
            message = {
                "routing_key": name,
                "properties": {},
                "payload": "x",
                "payload_encoding": "string",
            }
            client.request("POST", "/api/exchanges/%s/amq.default/publish" % VHOST, message)
        created += len(names)
    deadline = time.monotonic() + 20
    while missing := sum(
        "messages" not in row
        for row in json.loads(client.request("GET", QUEUES + "?columns=name,messages"))
    ):
        if time.monotonic() > deadline:
            print("%d queues have no statistics yet" % missing, file=sys.stderr)
            break
        time.sleep(1)
    print(created)


def cpu_s(pids):
    stats = (Path("/proc/%s/stat" % pid).read_text().rpartition(")")[2].split() for pid in pids)
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


def memory_kib(pid, what):
    lines = Path("/proc/%s/status" % pid).read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(what + ":"))


def ask(api, metrics, *pids):
    results = {}
    for name, address, path, samples in served(api, metrics):
        client, seconds = Client(address, "gzip"), []
        # Resets the peak of resident memory.
        Path("/proc/%s/clear_refs" % pids[0]).write_text("5")
        memory, cpu, deadline = (
            memory_kib(pids[0], "VmRSS"),
            cpu_s(pids),
            time.monotonic() + SAMPLING_MAX_S,
        )
        while len(seconds) < samples and (began := time.monotonic()) < deadline:
            # The `sample` parameter makes each URL unique, so that the response does not come from a cache.
            client.request(
                "GET", "%s%ssample=%d" % (path, "&" if "?" in path else "?", len(seconds))
            )
            seconds.append(time.monotonic() - began)
        ordered = sorted(seconds)
        results[name] = {
            "samples": len(seconds),
            "first_ms": 1000 * seconds[0],
            "p50_ms": 1000 * ordered[len(ordered) // 2],
            "p99_ms": 1000 * ordered[len(ordered) * 99 // 100],
            "cpu_ms": 1000 * (cpu_s(pids) - cpu) / len(seconds),
            "more_memory_mib": max(0, memory_kib(pids[0], "VmHWM") - memory) / 1024,
        }
    print(json.dumps(results))


def poll(api, metrics, encoding="gzip", rounds=None):
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    start = time.monotonic()

    def poller(number):
        for done in range(rounds) if rounds else itertools.count():
            time.sleep(
                max(0, start + POLL_INTERVAL_S * (done + number / CLIENTS) - time.monotonic())
            )
            for _, address, path, _ in served(api, metrics):
                try:
                    Client(address, encoding).request("GET", path)
                except (OSError, http.client.HTTPException, SystemExit) as error:
                    print("a poller has failed: %s" % error, file=sys.stderr, flush=True)
                    os._exit(1)

    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(poller, range(CLIENTS)))


def cost(api, metrics, *pids):
    def cores(work):
        cpu, began = cpu_s(pids), time.monotonic()
        work()
        time.sleep(max(0, began + 2 * POLL_INTERVAL_S - time.monotonic()))
        return (cpu_s(pids) - cpu) / (time.monotonic() - began)

    idle = cores(lambda: None)
    polled = {
        encoding: cores(lambda: poll(api, metrics, encoding, rounds=2)) - idle
        for encoding in ("gzip", "identity")
    }
    print(json.dumps({"idle": idle, **polled}))


if __name__ == "__main__":
    commands = {"fill": fill, "ask": ask, "poll": poll, "cost": cost}
    if len(sys.argv) < 4 or sys.argv[1] not in commands:
        raise SystemExit(__doc__)
    commands[sys.argv[1]](*sys.argv[2:])
