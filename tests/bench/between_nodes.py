"""Prints how many bytes these processes have sent each other over TCP: between_nodes.py PID..."""

import re
import subprocess
import sys


def sent_bytes(pids):
    """For each connection of these processes, as (own address, peer's address): what it has sent."""
    listing = subprocess.check_output(["ss", "-tinpHO", "state", "established"], text=True)
    sent = {}
    for line in listing.splitlines():
        owner = re.search(r"pid=(\d+)", line)
        acknowledged = re.search(r"bytes_acked:(\d+)", line)
        if owner and owner[1] in pids:
            # A socket that also accepts IPv6 writes an IPv4 address in another way.
            own, peer = (re.sub(r"\[::ffff:(.*)\]", r"\1", end) for end in line.split()[2:4])
            sent[own, peer] = int(acknowledged[1]) if acknowledged else 0
    return sent


if __name__ == "__main__":
    connections = sent_bytes(sys.argv[1:])
    print(sum(count for (own, peer), count in connections.items() if (peer, own) in connections))
