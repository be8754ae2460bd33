"""Helpers for all Python clients: the brokers' addresses, unique names, and assertions."""

import os
import threading
import time
from urllib.parse import urlsplit

URLS = os.environ["AMQP_URLS"].split(",")


def url(node=0):
    """The AMQP URL of a node. The index wraps around."""
    return URLS[node % len(URLS)]


def host_and_port(node=0):
    parts = urlsplit(url(node))
    return parts.hostname, parts.port


def name(label):
    """A name that no other run uses."""
    return "interop.%s.%s" % (os.environ["RUN_ID"], label)


def check(condition, what):
    if not condition:
        raise SystemExit("FAILED: %s" % (what,))


def equal(actual, expected, what):
    check(actual == expected, "%s: expected %r, got %r" % (what, expected, actual))


def until(what, condition, within=60):
    """Polls for a condition, less often the longer it takes."""
    deadline, pause = time.monotonic() + within, 0.02
    while not condition():
        check(time.monotonic() < deadline, what)
        time.sleep(pause)
        pause = min(pause * 1.2, 0.2)


def give_up_after(seconds):
    """Ends the program if it hangs, whatever it waits for."""

    def end():
        print("FAILED: nothing happened for %s s" % seconds, flush=True)
        os._exit(1)

    timer = threading.Timer(seconds, end)
    timer.daemon = True
    timer.start()
