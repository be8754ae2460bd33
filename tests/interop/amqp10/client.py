"""RabbitMQ's Python client for AMQP 1.0: topics, a filtered stream, and RPC with a server that speaks AMQP 0-9-1."""

import pika
from rabbitmq_amqp_python_client import (
    AMQPMessagingHandler,
    AddressHelper,
    ConsumerOptions,
    ConsumerSettleStrategy,
    Environment,
    ExchangeSpecification,
    ExchangeToQueueBindingSpecification,
    ExchangeType,
    Message,
    OffsetSpecification,
    OutcomeState,
    QuorumQueueSpecification,
    StreamConsumerOptions,
    StreamFilterOptions,
    StreamSpecification,
)

from common import equal, host_and_port, name, url


class Done(Exception):
    """Ends a consumer's loop."""


class Inbox(AMQPMessagingHandler):
    def __init__(self, count, accepts=True):
        super().__init__()
        self.count, self.accepts, self.messages = count, accepts, []

    def on_amqp_message(self, event):
        if self.accepts:
            self.delivery_context.accept(event)
        self.messages.append(event.message)
        if len(self.messages) == self.count:
            raise Done


def connect():
    connection = Environment(uri="amqp://guest:guest@%s:%d/" % host_and_port()).connection()
    connection.dial()
    return connection


def received(consumer):
    try:
        consumer.run()
    except Done:
        consumer.close()
    return consumer.handler.messages


connection = connect()
management = connection.management()
exchange, queue, stream = name("shop"), name("orders"), name("audit")
management.declare_exchange(ExchangeSpecification(name=exchange, exchange_type=ExchangeType.topic))
management.declare_queue(QuorumQueueSpecification(name=queue))
management.declare_queue(StreamSpecification(name=stream))
for destination in (queue, stream):
    management.bind(ExchangeToQueueBindingSpecification(exchange, destination, "order.*"))

publisher = connection.publisher()


def publish(key, body, **fields):
    message = AddressHelper.message_to_address_helper(
        Message(body=body, **fields), AddressHelper.exchange_address(exchange, key)
    )
    return publisher.publish(message).remote_state


bodies = [b"%d" % number for number in range(30)]
for number, body in enumerate(bodies):
    equal(
        publish("order.new", body, application_properties={"shard": number % 3}),
        OutcomeState.ACCEPTED,
        "an order",
    )
equal(management.queue_info(queue).message_count, 30, "ready messages")

one_shard = StreamConsumerOptions(
    OffsetSpecification.first, StreamFilterOptions(application_properties={"shard": 1})
)
for source, options, expected in ((queue, None, bodies), (stream, one_shard, bodies[1::3])):
    consumer = connect().consumer(
        AddressHelper.queue_address(source), Inbox(len(expected)), options
    )
    equal([bytes(message.body) for message in received(consumer)], expected, source)

replies = connection.consumer(
    None, Inbox(1, accepts=False), ConsumerOptions(ConsumerSettleStrategy.DirectReplyTo)
)
publish(
    "order.price",
    b"tea",
    id="request 1",
    reply_to=replies.address,
    application_properties={"currency": "EUR"},
)
with pika.BlockingConnection(pika.URLParameters(url(1))) as server:
    channel = server.channel()
    method, properties, body = next(channel.consume(queue, auto_ack=True))
    equal(
        (method.routing_key, properties.headers["currency"], body),
        ("order.price", "EUR", b"tea"),
        "the request",
    )
    channel.basic_publish(
        "", properties.reply_to, b"3", pika.BasicProperties(correlation_id=properties.message_id)
    )
equal(
    [(reply.correlation_id, bytes(reply.body)) for reply in received(replies)],
    [("request 1", b"3")],
    "the reply",
)

management.delete_queue(queue)
management.delete_queue(stream)
management.delete_exchange(exchange)
connection.close()
