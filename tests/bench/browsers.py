"""The browsers of browsers.sh: browsers.py COUNT KILL_COMMAND PORT...

Each speaks STOMP over WebSocket, subscribes to a common topic and to one of its own, and reconnects at once to the next node.
"""

import asyncio
import os
import socket
import sys
import time

COUNT, KILL, PORTS = int(sys.argv[1]), sys.argv[2], [int(port) for port in sys.argv[3:]]
UPGRADE = (
    b"GET /ws HTTP/1.1\r\nHost: bench\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Protocol: v12.stomp\r\n\r\n"
)
PATIENCE_S = 300
subscribed, reached, failures = {}, set(), []


def message(frame):
    """A short text message, with a mask that changes nothing."""
    return bytes([0x81, 0x80 | len(frame), 0, 0, 0, 0]) + frame.encode()


async def receive(reader, command):
    length = (await reader.readexactly(2))[1]
    frame = await reader.readexactly(
        length if length < 126 else int.from_bytes(await reader.readexactly(2), "big")
    )
    if not frame.startswith(command):
        raise ConnectionError(frame)
    return frame


async def connect(port, number):
    # An address has too few ephemeral ports for several waves.
    plain = socket.create_connection(
        ("127.0.0.1", port), source_address=(f"127.1.0.{1 + number // 1000}", 0)
    )
    # This process would get back to it only after seconds, and a busy node closes a client that is silent for one.
    plain.sendall(
        UPGRADE + message("CONNECT\naccept-version:1.2\nlogin:guest\npasscode:guest\n\n\0")
    )
    reader, writer = await asyncio.open_connection(sock=plain)
    await reader.readuntil(b"\r\n\r\n")
    await receive(reader, b"CONNECTED")
    return reader, writer


async def browser(number):
    for attempt in range(number, sys.maxsize):
        writer = None
        try:
            reader, writer = await connect(PORTS[attempt % len(PORTS)], number)
            writer.write(message("SUBSCRIBE\nid:1\ndestination:/topic/all\n\n\0"))
            writer.write(
                message(f"SUBSCRIBE\nid:2\ndestination:/topic/user.{number}\nreceipt:1\n\n\0")
            )
            await receive(reader, b"RECEIPT")
            subscribed[number] = writer
            while await receive(reader, b"MESSAGE"):
                reached.add(number)
        except (OSError, asyncio.IncompleteReadError) as error:
            if writer:
                writer.close()
            if not subscribed.pop(number, None):
                failures.append(error)
                await asyncio.sleep(0.5 + number % 100 / 100)


async def until(condition):
    began = time.monotonic()
    while not condition():
        if time.monotonic() > began + PATIENCE_S:
            sys.exit(
                f"{len(subscribed)} are subscribed and {len(reached)} reached; the last errors: {failures[-3:]}"
            )
        await asyncio.sleep(0.01)
    return time.monotonic() - began


async def wave(title, gone):
    """Waits until the connections in `gone` are replaced, then sends a message to all."""
    seconds = await until(lambda: len(subscribed) == COUNT and gone.isdisjoint(subscribed.values()))
    reached.clear()
    _, writer = await connect(PORTS[0], 0)
    writer.write(message("SEND\ndestination:/topic/all\n\nhello\0"))
    broadcast = await until(lambda: len(reached) == COUNT)
    print(
        f"| {title} | {len(gone) or COUNT:,} | {seconds:.1f} | {len(failures):,} | {broadcast:.2f} |",
        flush=True,
    )
    failures.clear()
    writer.close()


async def main():
    print(
        "| | browsers | subscribed after, s | failed attempts | a message to all, s |\n|---|---|---|---|---|"
    )
    tasks = [asyncio.create_task(browser(number)) for number in range(COUNT)]
    await wave("all connect", set())
    gone = set(subscribed.values())
    for writer in gone:
        writer.close()
    await wave("all reconnect", gone)
    gone = {
        writer
        for writer in subscribed.values()
        if writer.get_extra_info("peername")[1] == PORTS[-1]
    }
    PORTS.pop()
    if os.system(KILL):
        sys.exit("the node was not killed")
    await wave("a node is killed", gone)
    for task in tasks:
        task.cancel()


asyncio.run(main())
