"""Runs programs on both brokers in lockstep: after each step, it waits until their clients have seen the same.

No client can see a dead letter on its way, so the brokers may agree too early, and the next step then races with it.
A difference therefore counts only if it shows again in a run that lets the brokers rest after each step.
"""

import json
import re
import shlex
import sys
import time
from collections import namedtuple
from contextlib import closing
from itertools import zip_longest

from pika.exceptions import AMQPError

from brokers import RabbitMQ, Warren
from client import TIMEOUT_S, Client
from fields import missing_fields
from harness import PROGRAM
from logs import mistakes_missing_from_log, unlogged_errors
from programs import Generator, shrink, with_ending
from regressions import REGRESSIONS

SEEDS = "1-30"
SHRINK_S = 120
# The cases that have no program. Each returns the lines that describe a failure.
CHECKS = {"fields": missing_fields, "log": mistakes_missing_from_log}

# For how long nothing must change before the brokers count as equal, and as different.
Pace = namedtuple("Pace", "equal_s different_s")
QUICK, CAREFUL = Pace(0.02, 0.7), Pace(0.25, 10)
Difference = namedtuple("Difference", "steps lines")


def contrast(expected, found):
    """A few lines for each list that differs between two observations."""
    for name in sorted(expected | found):
        lists = expected.get(name, []), found.get(name, [])
        for at, pair in enumerate(zip_longest(*lists)):
            if pair[0] != pair[1]:
                if all(isinstance(item, dict) for item in pair):
                    keys = [
                        key
                        for key in pair[0] | pair[1]
                        if key == "body" or pair[0].get(key) != pair[1].get(key)
                    ]
                    pair = [{key: item.get(key) for key in keys} for item in pair]
                for broker, item, items in zip(("RabbitMQ", "Warren"), pair, lists):
                    yield f"{name}, {at + 1} of {len(items)} on {broker}: {item}"
                break


def converge(clients, pace):
    """Waits until the brokers agree or stand still, and returns what differs."""
    last, deadline = None, time.monotonic() + TIMEOUT_S
    while (now := time.monotonic()) < deadline:
        seen = [client.observe() for client in clients]
        if seen != last or any(client.awaits_expiry() for client in clients):
            last, changed = seen, time.monotonic()
        elif now - changed >= (pace.equal_s if seen[0] == seen[1] else pace.different_s):
            return list(contrast(*seen))
        time.sleep(max(pace.equal_s, (now - changed) / 2))
    return ["the brokers do not come to rest", *contrast(*last)]


def compare(brokers, program, pace):
    """The first difference, with the steps that led to it; None if there is none."""
    with closing(Client(brokers[0])) as rabbitmq, closing(Client(brokers[1])) as warren:
        for at, step in enumerate(program):
            if not rabbitmq.applies(*step):
                continue
            for client in rabbitmq, warren:
                try:
                    client.perform(*step)
                except (AssertionError, AMQPError) as error:
                    return Difference(
                        program[: at + 1], [f"{type(client.broker).__name__}: {error!r}"]
                    )
            if lines := converge((rabbitmq, warren), pace):
                return Difference(program[: at + 1], lines)
        if lines := unlogged_errors(rabbitmq, warren):
            return Difference(program, lines)


def check(brokers, program, may_shrink):
    """The lines that describe a failure."""
    program = with_ending(program)
    if not (first := compare(brokers, program, QUICK)):
        return []
    if not (found := compare(brokers, program, CAREFUL)):
        print(
            f"not repeated: step {len(first.steps)}, {first.steps[-1]}", *first.lines, sep="\n    "
        )
        return []
    if may_shrink:
        deadline = time.monotonic() + SHRINK_S
        smaller = list(
            shrink(
                found.steps,
                lambda steps: time.monotonic() < deadline and compare(brokers, steps, QUICK),
            )
        )
        # The smallest ones may have failed only by chance.
        found = next(
            filter(None, (compare(brokers, steps, CAREFUL) for steps in reversed(smaller))), found
        )
    command = shlex.join(
        ["tests/oracle/run.sh", str(PROGRAM), json.dumps(found.steps, separators=(",", ":"))]
    )
    return [*map(str, found.steps), *found.lines, "repeat: " + command]


def cases(arguments):
    """Each case's name and program. Those of `CHECKS` have no program."""
    for argument in arguments or [*CHECKS, *REGRESSIONS, SEEDS]:
        if seeds := re.fullmatch(r"(\d+)(?:-(\d+))?", argument):
            for seed in range(int(seeds[1]), int(seeds[2] or seeds[1]) + 1):
                yield f"seed {seed}", Generator(seed).program()
        elif argument.startswith("["):
            yield "program", list(map(tuple, json.loads(argument)))
        else:
            yield argument, None if argument in CHECKS else REGRESSIONS[argument]


def main(arguments):
    chosen, failed = (
        list(cases([argument for argument in arguments if argument != "--no-shrink"])),
        0,
    )
    with RabbitMQ() as rabbitmq, Warren() as warren:
        for name, program in chosen:
            began, brokers = time.monotonic(), (rabbitmq, warren)
            may_shrink = "--no-shrink" not in arguments and name not in REGRESSIONS
            lines = check(brokers, program, may_shrink) if program else CHECKS[name](brokers)
            failed += bool(lines)
            print(
                f"{'FAILED' if lines else 'ok'} {name} ({time.monotonic() - began:.0f} s)",
                *lines,
                sep="\n    ",
            )
    print(f"{len(chosen) - failed} passed, {failed} failed")
    return failed > 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
