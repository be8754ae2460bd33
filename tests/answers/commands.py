"""Runs the command lines of commands.txt."""

import os
import re
import shlex
import subprocess
import tempfile
from pathlib import Path


def lines():
    """The command lines that change nothing, and the others."""
    text = (Path(__file__).parent / "commands.txt").read_text()
    readers, writers = re.sub(r"(?m)^#.*\n", "", text).split("\n\n")
    return readers.splitlines(), writers.splitlines()


def run(words):
    command = shlex.split(os.environ["WARREN_TEST_CTL"]) + words
    return subprocess.run(
        command, capture_output=True, text=True, stdin=subprocess.DEVNULL, check=False
    )


def all_columns(words):
    """The columns that a listing offers. It names them when it refuses an unknown one."""
    return run([*words, "absent"]).stderr.split("there are ")[1].split()


def answers(scene, command_lines):
    """The exit status and the output of each command line, by its position and its text."""
    found = {}
    with tempfile.TemporaryDirectory() as folder:
        stand_ins = {"NODE": scene.nodes[-1], "FILE": f"{folder}/file"}
        for position, line in enumerate(command_lines):
            words = [stand_ins.get(word, word) for word in shlex.split(line)]
            if "ALL_COLUMNS" in words:
                at = words.index("ALL_COLUMNS")
                words[at : at + 1] = all_columns(words[:at])
            done = run(words)
            output = (done.stdout + done.stderr).replace(folder, "")
            found[f"warrenctl {line} #{position}"] = {"status": done.returncode, "text": output}
    return found
