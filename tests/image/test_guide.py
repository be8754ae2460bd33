"""Runs the `sh` blocks of each page of the guide, in their order, on a new cluster of three containers.

`console` blocks are not run from the page: they build, install, or need a terminal or messages.
"""

import re

import pytest
from engine import TOP, docker, inside, run, start_three_nodes

BLOCKS = {
    page.stem: "".join(re.findall(r"^```sh\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL))
    for page in sorted((TOP / "deploy" / "guide").glob("*.md"))
}


@pytest.mark.parametrize("page", [page for page, script in BLOCKS.items() if script])
def test_the_commands_of(page):
    first, *others = start_three_nodes()
    inside(first, "warrenctl await_online_nodes 3")
    if page == "recovery":
        docker("rm", "-f", *others)
    programs = set(
        re.findall(r"\b(?:warren(?:ctl|-perf)?|rabbitmq(?:ctl|-[a-z]+))\b", BLOCKS[page])
    )
    aliases = "".join(
        '%s() { docker exec -i -u rabbitmq %s %s "$@"; }\n' % (name, first, name)
        for name in programs
    )
    # A command that fails, or a request that is refused, fails the page.
    run(
        "bash",
        "-exo",
        "pipefail",
        "-c",
        aliases + 'curl() { command curl --fail -sS "$@"; }\n' + BLOCKS[page],
    )
