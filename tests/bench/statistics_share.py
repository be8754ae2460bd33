#!/usr/bin/env python3
"""The share of the nodes' CPU time that goes into statistics: statistics_share.py PERF_DATA PROGRAM. For http.sh.

Statistics cannot be switched off, and 1 % is less than two runs differ by, so this reads a profile instead. A sample counts
if any frame of its stack, inlined ones included, is in the code that counts, reports or samples.
"""

import json
import os
import re
import subprocess
import sys

STATISTICS = re.compile(
    r"broker/node/\w+/src/(statistics[./]|(queue|connection)/report\.rs|queue/utilisation\.rs)"
)


def output(*command, text=None):
    return subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout


data, program = sys.argv[1], os.path.realpath(sys.argv[2])
# perf prints offsets in the file, and addr2line takes virtual addresses.
offset, address = re.search(
    r"LOAD +(\S+) +(\S+) .* R E", output("readelf", "-lW", program)
).groups()
shift = int(address, 16) - int(offset, 16)
frame = re.compile(r"([0-9a-f]+) \(%s\)" % re.escape(program))
samples = output("perf", "script", "-i", data, "-F", "ip,dso", "--no-inline").split("\n\n")
stacks = [
    {int(ip, 16) + shift for ip in frame.findall(sample)} for sample in samples if sample.strip()
]
lines = output(
    "addr2line",
    "-ai",
    "-e",
    program,
    text="".join("%x\n" % ip for ip in sorted(set().union(*stacks))),
)
if "broker/node/" not in lines:
    raise SystemExit("The profile has no source lines of the broker")
locations = (entry.partition("\n") for entry in re.split(r"^0x", lines, flags=re.MULTILINE)[1:])
counting = {int(ip, 16) for ip, _, files in locations if STATISTICS.search(files)}
print(
    json.dumps(
        {"samples": len(stacks), "statistics": sum(bool(stack & counting) for stack in stacks)}
    )
)
