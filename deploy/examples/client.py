"""A publisher and a consumer that survive the loss of their node. Copy this file into your application.

Together they deliver each message at least once. A repeat has the same message id, so the handler can recognize it.
`urls` lists all nodes of the cluster, the preferred one first:

    ["amqp://app:secret@a?heartbeat=10", "amqp://app:secret@b?heartbeat=10", "amqp://app:secret@c?heartbeat=10"]

A killed node's connections break at once. A machine that hangs or loses power is only noticed by missing heartbeats.
"""

import logging
import time

import pika
from pika.exceptions import AMQPConnectionError, NackError

log = logging.getLogger(__name__)


def connect(urls):
    """Connects to the first node that accepts. Tries them all 60 times, a second apart, and then raises the last error."""
    nodes = [pika.URLParameters(url) for url in urls]
    for node in nodes:
        node.connection_attempts, node.retry_delay = 60, 1
        node.socket_timeout = node.stack_timeout = 5  # seconds until a node that hangs is skipped
    return pika.BlockingConnection(nodes)


class Publisher:
    """Publishes with confirms. Like pika's connections, it is for one thread."""

    def __init__(self, urls):
        self.urls = urls
        self.connection = self.channel = None

    def publish(self, exchange, routing_key, body, message_id, headers=None):
        """Returns when the cluster has confirmed the message. Raises UnroutableError if no queue is bound for it."""
        properties = pika.BasicProperties(
            message_id=message_id, headers=headers, delivery_mode=2
        )  # 2: persistent
        while True:
            if self.connection is None or self.connection.is_closed:
                self.connection, self.channel = connect(self.urls), None
            try:
                if self.channel is None or self.channel.is_closed:
                    self.channel = self.connection.channel()
                    self.channel.confirm_delivery()
                self.channel.basic_publish(exchange, routing_key, body, properties, mandatory=True)
                return
            except AMQPConnectionError:
                # The message may or may not be stored. Publishing it again risks a repeat, but never a loss.
                log.warning(
                    "The publisher has lost its connection, and publishes %s again", message_id
                )
            except NackError:
                log.warning(
                    "The cluster has nacked %s: a queue is full or has no leader", message_id
                )
                time.sleep(1)  # back off

    def close(self):
        if self.connection is not None and self.connection.is_open:
            try:
                self.connection.close()
            except AMQPConnectionError:
                pass  # every publish that has returned is confirmed


def consume(urls, queue, handle, stop, prefetch=10):
    """Calls handle(message_id, body) for each message of the queue, until the threading.Event `stop` is set.

    If `handle` raises an exception, so does this function, and the message goes back to the queue.
    pika sends no heartbeats while `handle` runs, so choose a heartbeat timeout above the time of your longest job.
    """
    while not stop.is_set():
        connection = connect(urls)
        try:
            with connection:
                channel = connection.channel()
                # Without a limit, one consumer takes the whole backlog.
                channel.basic_qos(prefetch_count=prefetch)
                for delivery, properties, body in channel.consume(queue, inactivity_timeout=0.1):
                    if delivery is not None:
                        handle(properties.message_id, body)
                        # Acknowledge after the work: if this process or its node dies first, the message comes again.
                        channel.basic_ack(delivery.delivery_tag)
                    if stop.is_set():
                        break
        except AMQPConnectionError:
            log.warning("A consumer of %s has lost its connection, and connects again", queue)
