"""rstream, the Python client for the stream protocol: raw and AMQP 1.0 messages, sub-entries, offsets, filters and TLS."""

import asyncio
import os
import ssl

from rstream import (
    AMQPMessage,
    CompressionType,
    Consumer,
    ConsumerOffsetSpecification,
    FilterConfiguration,
    OffsetNotFound,
    OffsetType,
    Producer,
    RawMessage,
    amqp_decoder,
)

from common import check, equal, give_up_after, name


def broker(variable="WARREN_TEST_STREAM", node=0):
    addresses = os.environ[variable].split(",")
    host, port = addresses[node % len(addresses)].split(":")
    return {"host": host, "port": int(port), "username": "guest", "password": "guest"}


async def read(consumer, stream, count, start=None, **options):
    """The offsets and messages of a new subscription's first deliveries."""
    inbox = asyncio.Queue()
    start = ConsumerOffsetSpecification(
        OffsetType.FIRST if start is None else OffsetType.OFFSET, start
    )
    subscription = await consumer.subscribe(
        stream,
        lambda message, context: inbox.put_nowait((context.offset, message)),
        offset_specification=start,
        **options,
    )
    deliveries = [await inbox.get() for _ in range(count)]
    await consumer.unsubscribe(subscription)
    return deliveries


async def raw_bytes(stream, producer, consumer):
    bodies = [b"\xff not AMQP %d" % number for number in range(1000)]
    await producer.send_batch(stream, bodies)
    equal(await read(consumer, stream, 1000), list(enumerate(bodies)), "the messages")
    equal(
        await read(consumer, stream, 1, start=500), [(500, bodies[500])], "the message at an offset"
    )


async def sub_entries(stream, producer, consumer):
    bodies = [b"%d" % number for number in range(20)]
    await producer.send_sub_entry(stream, bodies[:10], CompressionType.No)
    await producer.send_sub_entry(stream, bodies[10:], CompressionType.Gzip)
    equal(await read(consumer, stream, 20), list(enumerate(bodies)), "the messages")


async def de_duplication(stream, producer, consumer):
    for number in (1, 2, 2, 1, 3):
        await producer.send_wait(
            stream, RawMessage(b"%d" % number, number), publisher_name="importer", timeout=None
        )
    equal(await read(consumer, stream, 3), [(0, b"1"), (1, b"2"), (2, b"3")], "the messages")


async def stored_offsets(stream, _producer, consumer):
    async def stored():
        try:
            return await consumer.query_offset(stream, "billing")
        except OffsetNotFound:
            return None

    check(await stored() is None, "a new name has no offset")
    for offset in (7, 3):
        await consumer.store_offset(stream, "billing", offset)
        while await stored() != offset:
            await asyncio.sleep(0.01)


async def filters(stream, _producer, consumer):
    async def region(message):
        return message.application_properties["region"]

    async with Producer(**broker(), filter_value_extractor=region) as producer:
        for value in ("north", "south"):
            await producer.send_wait(
                stream,
                AMQPMessage(body=b"", application_properties={"region": value}),
                timeout=None,
            )
    # The client's own filter lets everything pass, to show what the broker has skipped.
    wanted = FilterConfiguration(["south"], lambda _: True)
    [(offset, message)] = await read(consumer, stream, 1, decoder=amqp_decoder, filter_input=wanted)
    equal((offset, message.application_properties), (1, {b"region": b"south"}), "the first match")


async def tls(stream, producer, _consumer):
    await producer.send_wait(stream, b"secret", timeout=None)
    trust = ssl.create_default_context(cafile=os.environ["WARREN_TEST_CERTIFICATES"] + "/ca.pem")
    async with Consumer(**broker("WARREN_TEST_STREAMS"), ssl_context=trust) as consumer:
        equal(await read(consumer, stream, 1), [(0, b"secret")], "the message")


async def main():
    for case in (raw_bytes, sub_entries, de_duplication, stored_offsets, filters, tls):
        stream = name(case.__name__)
        async with Producer(**broker()) as producer:
            await producer.create_stream(stream)
            async with Consumer(**broker(node=1)) as consumer:
                await case(stream, producer, consumer)
            await producer.delete_stream(stream)
        print("ok", case.__name__)


give_up_after(100)
asyncio.run(main())
