"""What operators on other nodes see of an AMQP 1.0 client, and do to it. The client is Qpid Proton."""

import json
from urllib.parse import quote
from urllib.request import urlopen

from proton import Described, Message, symbol, ulong
from proton.reactor import Container, Filter
from proton.utils import BlockingConnection, ConnectionClosed

from common import check, equal, until
from private_cluster import LEADERS_APART, PATIENCE, Cluster


def has(actual, **expected):
    equal({key: actual[key] for key in expected}, expected, "fields")


def metrics():
    with urlopen("http://127.0.0.1:15692/metrics") as response:
        return response.read().decode().splitlines()


with Cluster(LEADERS_APART) as cluster:

    def listed(*command):
        return [
            tuple(row.values())
            for row in json.loads(cluster.ctl(2, "--formatter", "json", *command))
        ]

    for queue, kind in (("orders", "quorum"), ("audit", "stream")):
        cluster.api(
            "PUT",
            "/queues/%2F/" + queue,
            {"durable": True, "arguments": {"x-queue-type": kind}},
            node=3,
        )
    container = Container()
    container.container_id = "till-7"
    login = dict(url="amqp://127.0.0.1", timeout=PATIENCE, allowed_mechs="ANONYMOUS")
    client = BlockingConnection(
        container=container, properties={symbol("connection_name"): "checkout"}, **login
    )
    bystander = BlockingConnection(**login)
    bystander.create_sender(None)
    sender = client.create_sender("/queues/orders", name="in")
    receiver = client.create_receiver("/queues/orders", name="out")
    client.create_receiver(
        "/queues/audit",
        name="read",
        options=Filter({symbol("f"): Described(ulong(0x174), {"k": "v"})}),
    )
    receiver.link.flow(5)
    for _ in range(2):
        sender.send(Message(body="tea", durable=True))
        receiver.receive()

    [connection] = [
        row for row in cluster.api("GET", "/connections", node=2) if row["container_id"] == "till-7"
    ]
    has(
        connection,
        protocol="AMQP 1-0",
        channels=1,
        user="guest",
        auth_mechanism="ANONYMOUS",
        user_provided_name="checkout",
    )
    path = "/connections/" + quote(connection["name"])
    [session] = cluster.api("GET", path + "/sessions", node=2)
    has(
        session,
        channel_number=0,
        next_incoming_id=2,
        next_outgoing_id=2,
        outgoing_unsettled_deliveries=2,
    )
    [incoming], [outgoing, reading] = session["incoming_links"], session["outgoing_links"]
    has(
        incoming,
        handle=0,
        link_name="in",
        target_address="/queues/orders",
        delivery_count=2,
        unconfirmed_messages=0,
    )
    has(incoming, snd_settle_mode="mixed", max_message_size=16 << 20)
    has(
        outgoing,
        handle=1,
        link_name="out",
        source_address="/queues/orders",
        queue_name="orders",
        delivery_count=2,
        credit=3,
    )
    has(outgoing, send_settled=False, max_message_size="unlimited", filter=[])
    has(reading, filter=[{"name": "f", "descriptor": 0x174, "value": [{"key": "k", "value": "v"}]}])
    equal(cluster.api("GET", "/channels", node=2), [], "channels")
    has(
        cluster.api("GET", "/queues/%2F/orders", node=2)["consumer_details"][0]["channel_details"],
        connection_name=connection["name"],
    )

    bystander.close()
    expected = '{1, 0}\ttill-7\t[{"connection_name","checkout"}]\n'
    until(
        "one connection",
        lambda: (
            cluster.ctl(
                2, "-s", "list_connections", "protocol", "container_id", "client_properties"
            )
            == expected
        ),
    )
    equal(
        listed("list_sessions", "connection", "outgoing_unsettled_deliveries"),
        [(connection["name"], 2)],
        "sessions",
    )
    equal(
        listed("list_links", "direction", "address", "credit"),
        [
            ("incoming", "/queues/orders", incoming["credit"]),
            ("outgoing", "/queues/orders", 3),
            ("outgoing", "/queues/audit", 0),
        ],
        "links",
    )
    for line in (
        'rabbitmq_global_messages_received_total{protocol="amqp10"} 2',
        'rabbitmq_global_messages_received_total{protocol="amqp091"} 0',
        'rabbitmq_global_messages_confirmed_total{protocol="amqp10"} 2',
        'rabbitmq_global_messages_delivered_total{protocol="amqp10",queue_type="rabbit_quorum_queue"} 2',
        'rabbitmq_global_publishers{protocol="amqp10"} 1',
        'rabbitmq_global_consumers{protocol="amqp10"} 2',
        'rabbitmq_auth_attempts_succeeded_total{protocol="amqp10"} 2',
    ):
        until(line, lambda: line in metrics())

    for resource, field in (("memory", "mem_alarm"), ("disk", "disk_free_alarm")):
        alarm = "{resource_limit, %s, node()}" % resource
        cluster.ctl(2, "eval", "rabbit_alarm:set_alarm({%s, []})." % alarm)
        until(field, lambda: any(node[field] for node in cluster.api("GET", "/nodes")))
        until("the window closes", lambda: listed("list_sessions", "incoming_window") == [(0,)])
        cluster.ctl(2, "eval", "rabbit_alarm:clear_alarm(%s)." % alarm)
        until("the window opens", lambda: listed("list_sessions", "incoming_window") != [(0,)])
    sender.send(Message(body="tea"))

    cluster.ctl(2, "close_connection", listed("list_connections", "pid")[0][0], "closing time")
    try:
        client.wait(lambda: False)
    except ConnectionClosed as error:
        check('Connection forced: "closing time"' in str(error), error)
    until(
        "the deliveries go back",
        lambda: cluster.api("GET", "/queues/%2F/orders")["messages_ready"] == 3,
    )
