#!/usr/bin/env python3
"""Asks a broker's HTTP API as monitors do, and tells how long that takes and what it costs. For http.sh.

    http_requests.py fill HOST:PORT VHOST QUEUES        declares so many queues, some of them with messages
    http_requests.py ask HOST:PORT METRICS VHOST PID    a line of JSON: latencies, sizes, processor time, memory
    http_requests.py poll HOST:PORT METRICS VHOST S     asks all of it every 5 s from ten clients, for so many seconds
"""

import http.client
import json
import os
import sys
import threading
import time
from urllib.parse import quote

GUEST = {"authorization": "Basic Z3Vlc3Q6Z3Vlc3Q=", "content-type": "application/json"}
CLIENTS = 10
FILLERS = 8
EVERY_S = 5
TICKS_S = os.sysconf("SC_CLK_TCK")


class Api:
    def __init__(self, address):
        self.connection = http.client.HTTPConnection(address, timeout=120)

    def ask(self, method, path, body=None):
        """The body and the seconds until its last byte."""
        began = time.perf_counter()
        self.connection.request(method, path, body, GUEST)
        answer = self.connection.getresponse()
        text = answer.read()
        if answer.status >= 300:
            raise SystemExit("%s %s: %d %s" % (method, path, answer.status, text[:300]))
        return text, time.perf_counter() - began


def requests(vhost):
    """What is asked: its name, the path, how often, and whether it is of the metrics."""
    queues = "/api/queues/%s" % quote(vhost, safe="")
    return [
        ("overview", "/api/overview", 200, False),
        ("page", queues + "?page=1&page_size=100&sort=messages_details.rate", 100, False),
        ("all", queues, 5, False),
        ("metrics", "/metrics", 50, True),
        ("per_object", "/metrics/per-object", 5, True),
    ]


def fill(address, vhost, count):
    path = quote(vhost, safe="")
    Api(address).ask("PUT", "/api/vhosts/" + path)

    def declare(first):
        api = Api(address)
        message = {"properties": {}, "payload": "x", "payload_encoding": "string"}
        for number in range(first, count, FILLERS):
            name = "queue.%05d" % number
            api.ask("PUT", "/api/queues/%s/%s" % (path, name), '{"durable": true}')
            if number % 100 == 0:
                api.ask("POST", "/api/exchanges/%s/amq.default/publish" % path, json.dumps({"routing_key": name, **message}))

    together(FILLERS, declare)


def together(count, work):
    threads = [threading.Thread(target=work, args=(number,)) for number in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def processor_s(pid):
    fields = open("/proc/%s/stat" % pid).read().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_S


def memory_kib(pid, what):
    return next(int(line.split()[1]) for line in open("/proc/%s/status" % pid) if line.startswith(what + ":"))


def measure(address, metrics, vhost, pid):
    found = {}
    for name, path, times, is_metrics in requests(vhost):
        if is_metrics and metrics == "none":
            continue
        api = Api(metrics if is_metrics else address)
        api.ask("GET", path)
        # The peak begins anew.
        open("/proc/%s/clear_refs" % pid, "w").write("5")
        before, busy = memory_kib(pid, "VmRSS"), processor_s(pid)
        answers = [api.ask("GET", path) for _ in range(times)]
        seconds = sorted(seconds for _, seconds in answers)
        found[name] = {
            "p50_ms": 1000 * seconds[len(seconds) // 2],
            "p99_ms": 1000 * seconds[min(len(seconds) - 1, len(seconds) * 99 // 100)],
            "bytes": len(answers[-1][0]),
            "cpu_ms": 1000 * (processor_s(pid) - busy) / times,
            "more_memory_mib": (memory_kib(pid, "VmHWM") - before) / 1024,
        }
    print(json.dumps(found))


def poll(address, metrics, vhost, seconds):
    until = time.monotonic() + seconds

    def client(number):
        time.sleep(EVERY_S * number / CLIENTS)
        while time.monotonic() < until:
            began = time.monotonic()
            for _, path, _, is_metrics in requests(vhost):
                if not is_metrics or metrics != "none":
                    Api(metrics if is_metrics else address).ask("GET", path)
            time.sleep(max(0, min(until, began + EVERY_S) - time.monotonic()))

    together(CLIENTS, client)


if __name__ == "__main__":
    command, *arguments = sys.argv[1:]
    if command == "fill":
        fill(arguments[0], arguments[1], int(arguments[2]))
    elif command == "ask":
        measure(*arguments)
    elif command == "poll":
        poll(*arguments[:3], float(arguments[3]))
    else:
        raise SystemExit(__doc__)
