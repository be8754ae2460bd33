"""Reads the guide's list of intended differences. Whatever this suite avoids or ignores for one of them names its row."""

import re

from harness import TOP

ROWS = dict(re.findall(r"^\| `(.+?)` \| (.+?) \|", (TOP / "deploy/guide/differences-for-clients.md").read_text(), re.M))


def differs(name):
    """What the row says about RabbitMQ. Fails if the guide has no such row."""
    return ROWS[name]
