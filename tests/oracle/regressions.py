"""Programs that have shown a fault."""

TO_B = {"dead-letter-exchange": "to-b"}
B = ("declare", "b", "classic", {})
BACKLOG = [B, ("declare", "a", "classic", {}), ("publish", "a", 10_000, {})]

REGRESSIONS = {
    "overflow": [
        B,
        ("declare", "a", "classic", TO_B | {"max-length": 10}),
        ("publish", "a", 60_000, {}),
    ],
    "reject-and-leave": [
        B,
        ("declare", "a", "classic", TO_B | {"auto-delete": True}),
        ("publish", "a", 1_000, {}),
        ("work", "a", "nack"),
    ],
    "move-and-delete": [*BACKLOG, ("move", "a", "to-b", "queue")],
    "move-and-clear": [*BACKLOG, ("move", "a", "to-b", "policy")],
    "frozen-delay-queue": [B, ("delay", "b", 20, {}, 2)],
}
