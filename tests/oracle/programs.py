"""Makes a program from a seed, and shrinks one that fails.

Dead letters go down a chain of queues, so that no two of them race for a place in a queue. A queue whose messages expire
at once may lead back up, which makes a retry loop or a cycle. The queue `tap` gets copies of one queue's arrivals,
and the dead letters that go at least once. They do race, so their order is not compared.
"""

import random

from client import LONG_MS, SHORT_MS
from differences import differs

OUTCOMES = ["ack", "nack", "nack", "nack-requeue", "reject", "reject-requeue", "reject-requeue"]
# The body size where bytes are limited. The limits leave room for the properties, which quorum queues count too.
SIZE = 20_000


class Generator(random.Random):
    def __init__(self, seed):
        super().__init__(seed)
        self.burst = (
            self.randint(20_000, 40_000) if seed % 20 == 0 else self.choice([30, 30, 300, 2_000])
        )
        self.body = {"size": SIZE} if self.burst == 30 else {}
        self.may_refuse, self.priority_chance = self.random() < 0.6, self.choice([0, 0, 0.7])
        self.lengths = [1, 2, 5, 10] + [
            100 if self.may_refuse and differs("overflow-with-consumer") else 0
        ]
        self.names = "abcd"[: self.randint(2, 4)]
        # The queues whose messages expire at once, with their targets.
        self.delays = {name: self.choice(self.names) for name in self.names if self.random() < 0.2}
        self.declarations = {name: self.declaration(name) for name in self.names}

    def some(self, chance, **choices):
        """Each key with that chance, and one of its values."""
        return {
            key.replace("_", "-"): self.choice(values)
            for key, values in choices.items()
            if self.random() < chance
        }

    def next_exchange(self, name):
        return "to-" + self.choice(
            [other for other in self.names if other > name] or [name, "nowhere"]
        )

    def limits(self, name, kind):
        limits = self.some(0.45, max_length=self.lengths)
        if self.body:
            limits |= self.some(
                0.3, max_length_bytes=[SIZE * (length + 1) - 1 for length in self.lengths]
            )
        # In a loop, a message that comes back would race for room with the next delivery.
        if any(target <= name < delay for delay, target in self.delays.items()):
            limits = {}
        if kind == "quorum":
            limits |= self.some(0.6, delivery_limit=[-1, 0, 1, 2])
        if self.may_refuse and not (kind == "quorum" and differs("quorum-overshoot")):
            limits |= self.some(0.7, overflow=["drop-head", "reject-publish", "reject-publish-dlx"])
        return limits

    def declaration(self, name):
        kind = self.choice(["classic", "classic", "quorum", "quorum", "transient"])
        if name in self.delays:
            return kind, {
                "message-ttl": self.choice([0, SHORT_MS]),
                "dead-letter-exchange": "to-" + self.delays[name],
            }
        if kind == "quorum" and self.random() < 0.2:
            return kind, {
                "dead-letter-exchange": "to-tap",
                "dead-letter-strategy": "at-least-once",
                "overflow": "reject-publish",
            }
        settings = self.limits(name, kind) | self.some(
            0.15, message_ttl=[LONG_MS], expires=[LONG_MS], single_active_consumer=[True]
        )
        if self.random() < 0.8:
            settings |= {"dead-letter-exchange": self.next_exchange(name)} | self.some(
                0.3, dead_letter_routing_key=["dead"]
            )
        if kind != "quorum":
            settings |= self.some(0.2, auto_delete=[True]) | self.some(
                self.priority_chance, max_priority=[2, 9]
            )
        return kind, settings

    def steps(self, name):
        """A few steps that belong together, without the name of their queue."""
        kind, settings = self.declarations[name]
        few, worker, outcome = self.randint(1, 8), self.randrange(2), self.choice(OUTCOMES)
        options = self.body | self.some(
            0.25, mandatory=[True], expiration=[str(SHORT_MS), str(LONG_MS)]
        )
        options |= self.some(self.priority_chance, priority=[0, 1, 5, 40])
        declare, settle = ("declare", kind, settings), ("settle", outcome, few)
        weighted = [
            (12, [declare, ("publish", few, options)]),
            (1, [("publish", few, options | {"key": "nowhere", "mandatory": True})]),
            (
                3,
                [
                    (
                        "transact",
                        few,
                        self.body,
                        self.choice(["", outcome]),
                        self.choice(["commit", "commit", "rollback"]),
                    )
                ],
            ),
            (2, [("delete", self.choice(["", "if_empty", "if_unused"]))]),
            (0.2, [("delay", few, self.body, 0)]),
        ]
        if name not in self.delays:
            policy = self.limits(name, kind) | self.some(
                0.5, dead_letter_exchange=[self.next_exchange(name)]
            )
            if "dead-letter-strategy" in settings and differs("quorum-overshoot"):
                policy = self.some(0.8, delivery_limit=[0, 1])
            weighted += [
                (5, [("get", few), settle] * self.randint(1, 3)),
                (4, [("consume", worker, few), settle]),
                (5, [settle] * self.randint(1, 3)),
                (1, [("cancel", worker)]),
                (3, [("leave", self.choice([worker, "get"]))]),
                (3, [("work", self.choice(["ack", "nack", "nack", "nack-requeue"]))]),
                (1, [("purge",)]),
                (3, [("policy", policy)]),
                (1, [("move", self.next_exchange(name), self.choice(["queue", "policy"]))]),
                (0.5, [("expire",)]),
            ]
        weights, steps = zip(*weighted)
        return self.choices(steps, weights)[0]

    def program(self):
        start = [("declare", name, *declaration) for name, declaration in self.declarations.items()]
        start += [
            ("declare", "tap", "classic", {}),
            ("bind", "tap", "to-" + self.choice(self.names[1:])),
        ]
        names = self.choices(self.names + "a", k=24)
        steps = [(step, name, *rest) for name in names for step, *rest in self.steps(name)]
        steps.insert(self.randrange(len(steps) // 2), ("publish", "a", self.burst, self.body))
        return start + steps


def with_ending(program):
    """Adds the steps that read what is left in each queue."""
    workers = [
        (step[1], step[2] if step[0] == "consume" else "get")
        for step in program
        if step[0] in ("consume", "get")
    ]
    ending = [(step, *worker) for step in ("cancel", "leave") for worker in workers]
    ending += [("work", step[1], "ack") for step in program if step[0] == "declare"]
    return program + list(dict.fromkeys(ending))


def simpler(step):
    """The step with one setting less, or with fewer messages."""
    for at, value in enumerate(step):
        if isinstance(value, dict):
            values = [
                {key: value[key] for key in value if key != omitted}
                for omitted in value
                if omitted != "size"
            ]
        else:
            values = sorted({1, value // 2}) if isinstance(value, int) and value > 1 else []
        yield from ((*step[:at], value, *step[at + 1 :]) for value in values)


def shrink(program, fails):
    """Yields ever smaller programs that fail. A run takes seconds: too long for the hundreds that Hypothesis would make."""
    for queue in sorted({step[1] for step in program}, reverse=True):
        if fails(shorter := [step for step in program if step[1] != queue]):
            yield (program := shorter)
    length = len(program)
    while length := length // 2:
        for at in reversed(range(0, len(program), length)):
            if fails(shorter := program[:at] + program[at + length :]):
                yield (program := shorter)
    for at in range(len(program)):
        while found := next(
            filter(
                fails, ([*program[:at], step, *program[at + 1 :]] for step in simpler(program[at]))
            ),
            None,
        ):
            yield (program := found)
