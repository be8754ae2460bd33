"""Compares the logs: Warren's must have each channel and connection error that RabbitMQ's has."""

import re
from collections import namedtuple
from contextlib import closing, suppress

import pika
from pika.exceptions import AMQPError

from client import Client
from harness import until

# `scope` is "channel" or "connection". `name` is the first name in the error's text, if it has one.
Error = namedtuple("Error", "scope code name")

RABBITMQ_ERROR = re.compile(
    r"vhost: '(?P<vhost>[^']*)', user: 'guest'.*, channel \d+:\n"
    r".* caused a (?P<scope>channel|connection) exception (?P<code>\w+): (?P<text>.*)"
)
WARREN_ERROR = re.compile(
    r' (?P<scope>channel|connection) closed peer=\S+ user="guest" vhost="(?P<vhost>[^"]*)"'
    r'.* reason="(?P<code>[A-Z_]+) - (?P<text>.*)'
)

MISTAKES = [
    lambda channel: channel.basic_publish("missing-exchange", "", b""),
    lambda channel: channel.basic_consume("missing-queue", print),
    lambda channel: channel.basic_ack(4711),
    lambda channel: channel.exchange_declare("in", "fanout", durable=True),
    lambda channel: channel.exchange_declare("amq.reserved"),
    # These close the connection.
    lambda channel: channel.basic_qos(prefetch_size=1),
    lambda channel: channel.basic_recover(requeue=False),
]


def logged_errors(client, pattern):
    """The errors that the broker has logged for the client's virtual host."""
    errors = set()
    for found in pattern.finditer(client.broker.log()):
        if found["vhost"] == client.vhost:
            names = [
                name for name in re.findall(r"'([^']*)'", found["text"]) if name != client.vhost
            ]
            errors.add(Error(found["scope"], found["code"].lower(), names[0] if names else None))
    return errors


def unlogged_errors(rabbitmq, warren):
    """A line for each error that only RabbitMQ has logged."""
    missing = logged_errors(rabbitmq, RABBITMQ_ERROR) - logged_errors(warren, WARREN_ERROR)
    return sorted(f"only in RabbitMQ's log: {error}" for error in missing)


def make_mistakes(client):
    address = pika.ConnectionParameters("127.0.0.1", client.broker.ports[0], client.vhost)
    for mistake in MISTAKES:
        with suppress(AMQPError), pika.BlockingConnection(address) as connection:
            channel = connection.channel()
            mistake(channel)
            # The broker's error arrives instead of this answer.
            channel.exchange_declare("in", passive=True)


def mistakes_missing_from_log(brokers):
    """Makes each mistake on both brokers. This also shows that RabbitMQ's log is read correctly."""
    with closing(Client(brokers[0])) as rabbitmq, closing(Client(brokers[1])) as warren:
        make_mistakes(rabbitmq)
        make_mistakes(warren)
        until(
            "RabbitMQ logs errors of channels and of connections",
            lambda: len({error.scope for error in logged_errors(rabbitmq, RABBITMQ_ERROR)}) == 2,
        )
        return unlogged_errors(rabbitmq, warren)
