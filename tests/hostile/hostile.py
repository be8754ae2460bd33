"""Clients that mean harm, or are careless, against a cluster; and a bystander who must not notice.

Each case attacks for some seconds with several processes. Meanwhile a bystander publishes with confirms to a queue of its
own and consumes from it. A case fails if a node ends, if the bystander loses a message or waits too long for one, or if a
node's memory grows too much. `hostile.py --list` names the cases; arguments choose some.

HOSTILE_S (3): how long each attack takes. HOSTILE_STRICT=1: latencies count as well, which needs a machine with nothing
else to do.
"""

import json
import multiprocessing
import os
import random
import socket
import struct
import subprocess
import sys
import time
import traceback
import urllib.request
from base64 import b64encode

import amqp
from amqp import Closed, Connection, frame, method, publish, short, table

SECONDS = float(os.environ.get("HOSTILE_S", 3))
STRICT = os.environ.get("HOSTILE_STRICT") == "1"
PORTS = [int(address.rsplit(":", 1)[1]) for address in os.environ["WARREN_TEST_AMQP"].split(",")]
HTTP = [int(address.rsplit(":", 1)[1]) for address in os.environ["WARREN_TEST_HTTP"].split(",")]
CLUSTER = [int(os.environ["WARREN_CLUSTER_BASE"]) + node for node in range(len(PORTS))]
CLUSTER_SH = os.environ["WARREN_TEST_NODES"]
# Above what a node had before the attack.
GROWTH_MIB = 200
# However busy the machine is, a message of the bystander must not take longer.
PATIENCE_S = 30
LATENCY_MS = 100
ATTACKERS = 2

# The attacks by name, each with what it needs first, which does not count as part of it.
CASES = {}


def case(attack):
    CASES[attack.__name__] = (None, attack)
    return attack


def with_messages(count, size):
    """An attack on a queue that holds these messages."""

    def register(attack):
        CASES[attack.__name__] = (lambda me: fill(f"hostile.{me}", count, size), attack)
        return attack

    return register


def until(end):
    while time.monotonic() < end:
        yield


def repeat(end, act):
    """Calls `act` until the end, or until the broker closes the connection."""
    for _ in until(end):
        act()


def reconnect(end, act):
    """Calls `act`, which makes connections of its own, until the end, whatever the broker does about them."""
    for _ in until(end):
        try:
            act()
        except (Closed, OSError):
            time.sleep(0.01)


def flood(end, connection, data):
    """Writes `data` again and again, and reads nothing."""
    connection.socket.settimeout(0.5)
    for _ in until(end):
        try:
            connection.send(data)
        except TimeoutError:
            pass


def port():
    return random.choice(PORTS)


# Clients that do not read.


def fill(queue, count, size):
    connection = Connection(port())
    connection.queue(queue)
    connection.confirm()
    for _ in range(count):
        connection.send(publish(1, queue, bytes(size)))
    connection.expect(60, 80)
    connection.close()


@with_messages(400, 250_000)
def a_consumer_without_limit_reads_nothing(end, me):
    queue = f"hostile.{me}"
    connections = []
    for _ in range(5):
        connection = Connection(port())
        connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.consume(queue, 0)
        connections.append(connection)
    time.sleep(max(0, end - time.monotonic()))


@with_messages(400, 250_000)
def a_consumer_with_the_largest_prefetch_reads_nothing(end, me):
    queue = f"hostile.{me}"
    connection = Connection(port())
    connection.consume(queue, 65_535)
    time.sleep(max(0, end - time.monotonic()))


@with_messages(400, 100_000)
def gets_are_sent_and_no_answer_is_read(end, me):
    queue = f"hostile.{me}"
    connection = Connection(port())
    flood(end, connection, method(1, 60, 70, b"\0\0" + short(queue) + b"\0") * 100)


@case
def requests_are_sent_and_no_answer_is_read(end, me):
    flood(end, Connection(port()), amqp.declare(1, f"hostile.{me}") * 100)


@case
def errors_are_provoked_and_no_answer_is_read(end, me):
    connection = Connection(port())
    flood(end, connection, method(1, 20, 20, b"\1") + method(0, 10, 70, short("x") * 2))


# What a client makes a node hold.


@case
def bindings_have_large_tables(end, me):
    queue, number = f"hostile.{me}", iter(range(100))
    connection = Connection(port())
    connection.queue(queue)

    def bind():
        key = next(number, None)
        if key is None:
            return time.sleep(0.1)
        return connection.call(amqp.bind(1, queue, "amq.fanout", str(key), {"a": [None] * 120_000}), 50, 21)

    repeat(end, bind)


@case
def queues_have_large_tables(end, me):
    number = iter(range(100))
    connection = Connection(port())

    def declare():
        key = next(number, None)
        if key is None:
            return time.sleep(0.1)
        return connection.queue(f"hostile.{me}.{key}", arguments={"a": [None] * 120_000})

    repeat(end, declare)


@case
def clients_describe_themselves_at_length(end, me):
    connections = []
    reconnect(end, lambda: connections.append(Connection(port(), properties={"a": [None] * 120_000})))


@case
def messages_are_begun_and_not_finished(end, me):
    connection = Connection(port())
    begun = method(1, 60, 40, b"\0\0" + short("") + short("none") + b"\0")
    header = struct.pack(">HHQH", 60, 0, 15 << 20, 0)
    for channel in range(2, 2000):
        connection.open(channel)
        data = begun[:1] + struct.pack(">H", channel) + begun[3:]
        connection.send(data + frame(amqp.HEADER, channel, header) + frame(amqp.BODY, channel, bytes(100_000)))
        if time.monotonic() > end:
            break


@case
def transactions_are_not_committed(end, me):
    connection = Connection(port())
    connection.queue(f"hostile.{me}")
    connection.call(method(1, 90, 10), 90, 11)
    flood(end, connection, publish(1, f"hostile.{me}", bytes(100_000)))


@case
def nobody_consumes_what_is_published(end, me):
    connection = Connection(port())
    connection.queue(f"hostile.{me}")
    flood(end, connection, publish(1, f"hostile.{me}", bytes(1000)) * 100)


@case
def one_message_goes_to_hundreds_of_queues(end, me):
    connection = Connection(port())
    connection.call(amqp.exchange(1, f"hostile.{me}", "fanout"), 40, 11)
    for number in range(200):
        connection.queue(f"hostile.{me}.{number}", durable=False, exclusive=True)
        connection.call(amqp.bind(1, f"hostile.{me}.{number}", f"hostile.{me}", ""), 50, 21)
        if time.monotonic() > end:
            break
    flood(end, connection, publish(1, "", bytes(200_000), f"hostile.{me}"))


@case
def consumers_are_started_by_the_thousand(end, me):
    connection = Connection(port())
    connection.queue(f"hostile.{me}")
    request = b"\0\0" + short(f"hostile.{me}") + short("") + b"\0" + table({})
    repeat(end, lambda: connection.call(method(1, 60, 20, request), 60, 21))


@case
def channels_are_opened_and_closed(end, me):
    connection = Connection(port())

    def cycle():
        connection.open(2)
        connection.call(method(2, 20, 40, struct.pack(">H", 200) + short("") + bytes(4)), 20, 41)

    repeat(end, cycle)


# Work that takes long.


@case
def routing_keys_have_thousands_of_words(end, me):
    connection = Connection(port())
    connection.call(amqp.exchange(1, f"hostile.{me}", "topic"), 40, 11)
    connection.queue(f"hostile.{me}")
    for number in range(100):
        pattern = ".".join(["#"] + ["a"] * number + ["*"] + ["a"] * (110 - number) + ["b"])
        connection.call(amqp.bind(1, f"hostile.{me}", f"hostile.{me}", pattern), 50, 21)
    keys = [".".join(["a"] * 127)] * 500
    repeat(end, lambda: connection.send(publish(1, "x", b"", f"hostile.{me}", {"CC": keys})))


@case
def headers_are_compared_by_the_thousand(end, me):
    connection = Connection(port())
    connection.call(amqp.exchange(1, f"hostile.{me}", "headers"), 40, 11)
    connection.queue(f"hostile.{me}")
    for number in range(200):
        arguments = {"x-match": "any"} | {f"{number}.{name}": name for name in range(100)}
        connection.call(amqp.bind(1, f"hostile.{me}", f"hostile.{me}", str(number), arguments), 50, 21)
        if time.monotonic() > end:
            break
    message = publish(1, "x", b"", f"hostile.{me}", {f"other.{name}": name for name in range(4000)})
    repeat(end, lambda: connection.send(message))


@with_messages(2000, 10)
def messages_are_requeued_at_full_speed(end, me):
    queue = f"hostile.{me}"
    connection = Connection(port())
    connection.consume(queue, 0)

    def requeue():
        connection.expect(60, 60)
        connection.send(method(1, 60, 120, struct.pack(">Q", 0) + b"\3"))

    repeat(end, requeue)


@case
def many_messages_expire_at_once(end, me):
    connection = Connection(port())
    connection.queue(f"hostile.{me}")
    flood(end, connection, publish(1, f"hostile.{me}", b"", expiration="500") * 500)


@case
def dead_letters_go_in_circles(end, me):
    connection = Connection(port())
    arguments = {"x-dead-letter-exchange": "", "x-message-ttl": 1}
    for own, other in (("a", "b"), ("b", "a")):
        routing = {"x-dead-letter-routing-key": f"hostile.{me}.{other}"}
        connection.queue(f"hostile.{me}.{own}", arguments=arguments | routing)
    flood(end, connection, publish(1, f"hostile.{me}.a", b"") * 100)


@case
def a_long_queue_is_purged_and_filled(end, me):
    connection = Connection(port())
    connection.queue(f"hostile.{me}")
    connection.confirm()

    def cycle():
        connection.send(publish(1, f"hostile.{me}", b"") * 5000)
        connection.call(method(1, 50, 30, b"\0\0" + short(f"hostile.{me}") + b"\0"), 50, 31)

    repeat(end, cycle)


@case
def queues_come_and_go(end, me):
    connection = Connection(port())

    def cycle():
        name = f"hostile.{me}.{random.random()}"
        connection.queue(name)
        connection.call(method(1, 50, 40, b"\0\0" + short(name) + b"\0"), 50, 41)

    repeat(end, cycle)


# Strangers, before any login.


def strangers(end, ports, data=b""):
    """Opens connections and keeps them, until the system gives no more."""
    sockets = []
    for _ in until(end):
        try:
            stranger = socket.create_connection(("127.0.0.1", random.choice(ports)), 1)
            stranger.sendall(data)
            sockets.append(stranger)
        except OSError:
            time.sleep(0.01)
        if len(sockets) > 1500:
            sockets = sockets[500:]


@case
def strangers_connect_and_say_nothing(end, me):
    strangers(end, PORTS)


@case
def strangers_begin_a_login(end, me):
    strangers(end, PORTS, b"AMQP\0\0\x09\x01")


@case
def strangers_announce_a_large_frame(end, me):
    strangers(end, PORTS, b"AMQP\0\0\x09\x01" + struct.pack(">BHI", 1, 0, 0xFFFF_FFF0) + bytes(4000))


@case
def strangers_connect_to_the_cluster_port(end, me):
    strangers(end, CLUSTER)


@case
def strangers_speak_http2_to_the_cluster_port(end, me):
    strangers(end, CLUSTER, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0]))


@case
def strangers_connect_to_the_http_port(end, me):
    strangers(end, HTTP, b"GET /api/overview HTTP/1.1\r\nhost: x\r\n")


@case
def passwords_are_guessed(end, me):
    reconnect(end, lambda: Connection(port(), password=str(random.random())))


@case
def passwords_are_guessed_over_http(end, me):
    def guess():
        request = urllib.request.Request(f"http://127.0.0.1:{random.choice(HTTP)}/api/whoami")
        request.add_header("authorization", "Basic " + b64encode(random.randbytes(9)).decode())
        urllib.request.urlopen(request, timeout=5).close()

    reconnect(end, guess)


@case
def bytes_are_random(end, me):
    def send():
        with socket.create_connection(("127.0.0.1", random.choice(PORTS + CLUSTER + HTTP)), 1) as stranger:
            stranger.sendall(random.choice([b"", b"AMQP\0\0\x09\x01"]) + random.randbytes(10_000))

    reconnect(end, send)


@case
def methods_are_random(end, me):
    def send():
        connection = Connection(port())
        for _ in range(100):
            ids = random.choice([10, 20, 40, 50, 60, 85, 90]), random.randrange(130)
            connection.send(method(random.randrange(3), *ids, random.randbytes(random.randrange(40))))
        connection.expect(0, 0)

    reconnect(end, send)


@case
def connections_come_and_go(end, me):
    reconnect(end, lambda: Connection(port()).close())


# The bystander.


def bystander(queue, stop, report):
    """Publishes one message after the other, and waits for its confirm and its delivery. Reports the times in ms."""
    times = []
    try:
        connection = Connection(PORTS[0], timeout=PATIENCE_S)
        connection.queue(queue)
        connection.confirm()
        connection.consume(queue, 10)
        number = 0
        while not stop.is_set():
            number += 1
            started = time.monotonic()
            connection.send(publish(1, queue, b"%d" % number))
            confirmed = delivered = False
            while not (confirmed and delivered):
                kind, _, payload = connection.frame()
                found = struct.unpack(">HH", payload[:4]) if kind == amqp.METHOD else None
                if found == (60, 80):
                    confirmed = True
                elif kind == amqp.BODY:
                    delivered = True
                    if payload != b"%d" % number:
                        raise Closed(f"got message {payload!r} instead of {number}")
                elif found and found[0] in (10, 20):
                    raise Closed(f"method {found}")
            connection.send(method(1, 60, 80, struct.pack(">QB", number, 0)))
            times.append((time.monotonic() - started) * 1000)
            time.sleep(0.005)
        connection.close()
        report.put((times, None))
    except Exception as error:  # Whatever it is, the case must say so.
        report.put((times, f"{type(error).__name__}: {error}"))


def pids():
    """The nodes' process ids, by number."""
    found = {}
    for line in subprocess.run([CLUSTER_SH, "status"], capture_output=True, text=True, check=False).stdout.splitlines():
        if line.startswith("node ") and ": pid " in line:
            found[line.split(":")[0]] = int(line.split("pid ")[1].split(",")[0])
    return found


def memory(pid):
    """Resident memory in MiB; 0 if the process has ended."""
    try:
        with open(f"/proc/{pid}/statm") as file:
            return int(file.read().split()[1]) * 4096 / (1 << 20)
    except OSError:
        return 0


def quantile(times, part):
    return sorted(times)[int(len(times) * part)] if times else float("inf")


def attack(name, end, me, ends):
    """Runs one attacker. Puts into `ends` why it could not go on, if the broker has ended it."""
    try:
        CASES[name][1](end, me)
    except (Closed, OSError) as error:
        ends.put(str(error))
    except Exception:
        traceback.print_exc()
        os._exit(3)


def clean_up():
    """Deletes what a case has left, so that the next one begins as this one did."""
    url = f"http://127.0.0.1:{HTTP[0]}/api"
    authorization = "Basic " + b64encode(b"guest:guest").decode()

    def call(way, path):
        request = urllib.request.Request(url + path, method=way, headers={"authorization": authorization})
        with urllib.request.urlopen(request, timeout=60) as answer:
            return answer.read()

    for kind in ("queues", "exchanges"):
        for thing in json.loads(call("GET", f"/{kind}/%2F?disable_stats=true&enable_queue_totals=true")):
            if thing["name"].startswith("hostile.") and not thing.get("exclusive"):
                try:
                    call("DELETE", f"/{kind}/%2F/{thing['name']}")
                except OSError:
                    # It has ended with its connection.
                    pass


def run(name, alone_ms):
    """Runs one case. Returns what is wrong, and a line of figures."""
    names = [f"{name}.{number}" for number in range(ATTACKERS if name else 0)]
    if name and CASES[name][0]:
        for me in names:
            CASES[name][0](me)
    before = pids()
    resident = {node: memory(pid) for node, pid in before.items()}
    stop, report = multiprocessing.Event(), multiprocessing.Queue()
    witness = multiprocessing.Process(target=bystander, args=("bystander", stop, report), daemon=True)
    witness.start()
    end = time.monotonic() + SECONDS
    ends = multiprocessing.Queue()
    attackers = [
        multiprocessing.Process(target=attack, args=(name, end, me, ends), daemon=True)
        for me in names
    ]
    for attacker in attackers:
        attacker.start()
    growth = 0
    while time.monotonic() < end or any(attacker.is_alive() for attacker in attackers):
        growth = max([growth] + [memory(pid) - resident[node] for node, pid in before.items()])
        if time.monotonic() > end + PATIENCE_S:
            break
        time.sleep(0.05)
    wrong = []
    for attacker in attackers:
        if attacker.is_alive():
            attacker.kill()
        attacker.join()
        if attacker.exitcode == 3:
            wrong.append("the attack itself failed")
    stop.set()
    times, error = report.get(timeout=2 * PATIENCE_S)
    witness.join()
    if error:
        wrong.append(f"the bystander: {error}")
    if not times:
        wrong.append("the bystander got nothing done")
    for node in before:
        if pids().get(node) != before[node]:
            wrong.append(f"{node} ended")
    if growth > GROWTH_MIB:
        wrong.append(f"a node grew by {growth:.0f} MiB")
    p99 = quantile(times, 0.99)
    if STRICT and p99 > max(LATENCY_MS, 5 * alone_ms):
        wrong.append(f"the bystander's p99 was {p99:.0f} ms")
    figures = f"bystander {len(times)} messages, p50 {quantile(times, 0.5):.1f} ms, p99 {p99:.1f} ms; {growth:+.0f} MiB"
    if not ends.empty():
        figures += f"; the broker ended the attack: {ends.get()}"
    return wrong, figures, p99


def main():
    if sys.argv[1:] == ["--list"]:
        print("\n".join(CASES))
        return 0
    names = sys.argv[1:] or list(CASES)
    unknown = [name for name in names if name not in CASES]
    if unknown:
        print(f"No such case: {', '.join(unknown)}; --list shows them", file=sys.stderr)
        return 64
    _, figures, alone_ms = run(None, 0)
    print(f"nobody attacks: {figures}", flush=True)
    failed = 0
    for name in names:
        wrong, figures, _ = run(name, alone_ms)
        try:
            clean_up()
        except OSError as error:
            wrong.append(f"the HTTP API does not answer afterwards: {error}")
        failed += bool(wrong)
        print(f"{'FAILED' if wrong else 'ok    '} {name}: {figures}{''.join('; ' + text for text in wrong)}", flush=True)
    print(f"{len(names) - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
