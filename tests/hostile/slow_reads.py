"""Clients that read much from a disk whose reads are slow. The nodes must run with `bench/slow_disk.c` preloaded."""

import amqp
from amqp import Connection
from attacks import BACKLOG, expects, fill, until, with_setup
from nodes import PORTS, SLOW_READS, pids


def on_a_slow_disk(arguments=None):
    """An attack on a backlog that is larger than the memtables, on the node that leads the bystanders' queues."""

    def setup():
        for pid in pids():
            with open(f"/proc/{pid}/maps") as maps:
                if "slow_disk.so" not in maps.read():
                    raise OSError("the nodes run without slow_disk.so")
        fill(PORTS[0], 400, 250_000, arguments, None)
        SLOW_READS.touch()

    return with_setup(setup)


def read(end, arguments=None):
    connection = Connection(PORTS[0])
    connection.prefetch(400)
    connection.send(amqp.consume(1, BACKLOG, arguments))
    for _ in until(end):
        connection.expect(60, 60)


@on_a_slow_disk()
@expects("deliver")
def a_backlog_is_read_from_a_slow_disk(end, me):
    read(end)


@on_a_slow_disk({"x-queue-type": "stream"})
@expects("deliver")
def a_stream_is_read_from_a_slow_disk(end, me):
    read(end, {"x-stream-offset": "first"})
