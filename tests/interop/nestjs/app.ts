// Tests a NestJS microservice over its RabbitMQ transport: RPC, streamed responses, events, errors, manual
// acknowledgements, a topic exchange, and graceful shutdown.
import 'reflect-metadata';
import assert from 'node:assert/strict';
import { Controller, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import {
  ClientProxyFactory, Ctx, EventPattern, MessagePattern, MicroserviceOptions, Payload, RmqContext, RmqRecordBuilder,
  RpcException, Transport,
} from '@nestjs/microservices';
import { firstValueFrom, lastValueFrom, of, toArray } from 'rxjs';

const urls = process.env.AMQP_URLS!.split(',');
const name = (label: string) => `interop.${process.env.RUN_ID}.nest.${label}`;
const queue = name('work');
const heard: string[] = [];
const attempts = new Map<string, number>();

function acknowledge(context: RmqContext) {
  context.getChannelRef().ack(context.getMessage());
}

@Controller()
class Sums {
  @MessagePattern('sum')
  sum(@Payload() numbers: number[], @Ctx() context: RmqContext) {
    acknowledge(context);
    return numbers.reduce((sum, number) => sum + number, 0);
  }

  @MessagePattern({ cmd: 'count' })
  count(@Payload() upto: number, @Ctx() context: RmqContext) {
    acknowledge(context);
    return of(...Array.from({ length: upto }, (_, number) => number));
  }

  @MessagePattern('fail')
  fail(@Ctx() context: RmqContext) {
    acknowledge(context);
    throw new RpcException('on purpose');
  }

  @MessagePattern('whose')
  whose(@Ctx() context: RmqContext) {
    acknowledge(context);
    const { headers, priority } = context.getMessage().properties;
    return { user: headers['x-user'], priority };
  }

  @EventPattern('noted')
  noted(@Payload() text: string, @Ctx() context: RmqContext) {
    const tries = (attempts.get(text) ?? 0) + 1;
    attempts.set(text, tries);
    // Requeue the message 'again' on its first delivery.
    if (text === 'again' && tries === 1) return context.getChannelRef().nack(context.getMessage());
    heard.push(text);
    return acknowledge(context);
  }
}

@Controller()
class Orders {
  @EventPattern('order.*.paid')
  paid(@Payload() order: number) {
    heard.push(`paid ${order}`);
  }

  @EventPattern('order.#')
  any(@Payload() order: number) {
    heard.push(`any ${order}`);
  }
}

@Module({ controllers: [Sums] })
class Work {}

@Module({ controllers: [Orders] })
class Topics {}

async function until(what: string, condition: () => boolean) {
  for (const end = Date.now() + 20_000; !condition();) {
    assert.ok(Date.now() < end, `${what}: ${heard}`);
    await new Promise((resolve) => setTimeout(resolve, 20));
  }
}

async function main() {
  const work = { urls, queue, queueOptions: { durable: true }, prefetchCount: 5 };
  const service = await NestFactory.createMicroservice<MicroserviceOptions>(Work, {
    transport: Transport.RMQ,
    options: { ...work, noAck: false },
    logger: ['error'],
  });
  await service.listen();
  const client = ClientProxyFactory.create({ transport: Transport.RMQ, options: { ...work, noAck: true } });
  await client.connect();

  assert.equal(await firstValueFrom(client.send('sum', [1, 2, 3])), 6);
  const sums = Array.from({ length: 200 }, (_, number) => firstValueFrom(client.send<number>('sum', [number, number])));
  assert.deepEqual(await Promise.all(sums), Array.from({ length: 200 }, (_, number) => 2 * number));
  assert.deepEqual(await lastValueFrom(client.send({ cmd: 'count' }, 5).pipe(toArray())), [0, 1, 2, 3, 4]);
  await assert.rejects(firstValueFrom(client.send('fail', '')), (error) => JSON.stringify(error).includes('on purpose'));
  const record = new RmqRecordBuilder('').setOptions({ headers: { 'x-user': 'someone' }, priority: 3 }).build();
  assert.deepEqual(await firstValueFrom(client.send('whose', record)), { user: 'someone', priority: 3 });

  for (const text of ['one', 'again', 'two']) await lastValueFrom(client.emit('noted', text), { defaultValue: null });
  await until('three events, one of them twice', () => heard.length === 3);
  assert.deepEqual([...heard].sort(), ['again', 'one', 'two']);
  assert.equal(attempts.get('again'), 2);

  // Events by way of a topic exchange.
  heard.length = 0;
  const topic = {
    urls, exchange: name('orders'), exchangeType: 'topic' as const, wildcards: true, queue: name('orders'),
    queueOptions: { durable: true },
  };
  const orders = await NestFactory.createMicroservice<MicroserviceOptions>(Topics, {
    transport: Transport.RMQ,
    options: { ...topic, noAck: true },
    logger: ['error'],
  });
  await orders.listen();
  const shop = ClientProxyFactory.create({ transport: Transport.RMQ, options: topic });
  await shop.connect();
  await lastValueFrom(shop.emit('order.7.paid', 7), { defaultValue: null });
  await until('an order', () => heard.length > 0);
  assert.ok(['paid 7', 'any 7'].includes(heard[0]), heard[0]);

  await Promise.all([client.close(), shop.close()]);
  await Promise.all([service.close(), orders.close()]);

  const amqp = await import('amqplib');
  const connection = await amqp.connect(urls[0]);
  const channel = await connection.createChannel();
  assert.deepEqual(await channel.deleteQueue(queue), { messageCount: 0 });
  await channel.deleteQueue(topic.queue);
  await channel.deleteExchange(topic.exchange);
  await connection.close();
}

main().then(
  () => process.exit(0),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
