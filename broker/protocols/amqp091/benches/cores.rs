//! Measures the cost per message of the state machines on a message's path (connection, session and
//! queue), without threads, sockets, log or disk.
//!
//! `cargo bench -p warren-amqp091 --bench cores`; throughput is in messages.

#![allow(clippy::expect_used, reason = "a benchmark")]

use std::hint::black_box;

use bytes::{Bytes, BytesMut};
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use warren_amqp091::Connection;
use warren_cluster::machine::Meta;
use warren_cluster::version::LATEST;
use warren_codec::amqp091::frame::{self, Kind};
use warren_codec::amqp091::{Header, Method, output};
use warren_machines::base::{Arguments, Config, MessageMachine as _};
use warren_machines::queue::QueueMachine;
use warren_model::output::Output;
use warren_proto::NodeId;
use warren_proto::queue::Attach;
use warren_proto::record::{
    BatchWriter, Command, NumberRange, Outcome, Publish, SessionId, decode_batches,
    encode_system_batch,
};

use warren_testkit::harness::{self, consume, declare, publishes};

type Broker = harness::Broker<Connection>;

/// Messages per socket read and per log entry.
const COUNT: usize = 100;
const SIZES: [usize; 2] = [16, 1024];

const SESSION: SessionId = SessionId {
    node: NodeId(1),
    incarnation: 1,
    id: 1,
};

fn publish_batch(first_seq: u64, body_len: usize) -> Bytes {
    let body = [Bytes::from(vec![b'm'; body_len])];
    let mut batch = BatchWriter::new(SESSION, first_seq);
    for _ in 0..COUNT {
        batch.publish(&Publish {
            persistent: true,
            routing_key: b"queue",
            properties: &[0x10, 0, 2],
            body: &body,
            ..Publish::default()
        });
    }
    batch.finish()
}

fn codec(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("codec");
    group.throughput(Throughput::Elements(COUNT as u64));
    for size in SIZES {
        let bytes = publishes(COUNT, "queue", size);
        group.bench_function(format!("decode publishes of {size} B"), |bencher| {
            bencher.iter_batched(
                || BytesMut::from(&bytes[..]),
                |mut input| {
                    while let Some(frame) = frame::decode(&mut input, 131_072).expect("well formed")
                    {
                        match frame.kind {
                            Kind::Method => drop(black_box(Method::decode(&frame.payload))),
                            Kind::Header => drop(black_box(Header::decode(&frame.payload))),
                            Kind::Body | Kind::Heartbeat => drop(black_box(frame)),
                        }
                    }
                },
                BatchSize::SmallInput,
            );
        });
        let body = Bytes::from(vec![b'm'; size]);
        let mut out = Output::new();
        group.bench_function(format!("encode deliveries of {size} B"), |bencher| {
            bencher.iter(|| {
                for tag in 0..COUNT as u64 {
                    let body = body.clone();
                    let properties = [0x10, 0, 2];
                    output::put_deliver(
                        &mut out,
                        1,
                        b"tag",
                        tag,
                        false,
                        b"",
                        b"queue",
                        &properties,
                        body,
                        131_072,
                    );
                }
                out.clear();
            });
        });
    }
    group.finish();
}

fn records(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("record");
    group.throughput(Throughput::Elements(COUNT as u64));
    for size in SIZES {
        group.bench_function(format!("write a batch of {size} B"), |bencher| {
            bencher.iter(|| black_box(publish_batch(1, size)));
        });
        let batch = publish_batch(1, size);
        group.bench_function(format!("read a batch of {size} B"), |bencher| {
            bencher.iter(|| {
                for batch in decode_batches(&batch) {
                    let batch = batch.expect("well formed");
                    assert_eq!(batch.commands().count(), COUNT);
                }
            });
        });
    }
    group.finish();
}

/// Measures the queue machine: publishes, their delivery to a consumer, and their acknowledgement
/// in a separate entry.
fn queues(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("queue");
    group.throughput(Throughput::Elements(COUNT as u64));
    group.bench_function("apply publishes, deliver and settle them", |bencher| {
        let mut machine = QueueMachine::new(Config::default());
        let mut index = 0;
        let mut seq = 1;
        let mut effects = Vec::new();
        let mut freed = Vec::new();
        let mut apply = |machine: &mut QueueMachine, batch: &Bytes| {
            index += 1;
            let meta = Meta {
                index,
                term: 1,
                timestamp_ms: 1,
                version: 1,
            };
            machine.apply(&meta, batch, &mut effects);
            machine.take_freed_entries(&mut freed);
            black_box((effects.drain(..).count(), freed.drain(..).count()));
        };
        let mut attach = BatchWriter::new(SESSION, seq);
        attach.push(&Command::Attach(Attach {
            consumer: 1,
            prefetch: 0,
            ..Attach::default()
        }));
        seq += 1;
        apply(&mut machine, &attach.finish());
        let mut delivered = 0;
        bencher.iter(|| {
            apply(&mut machine, &publish_batch(seq, 16));
            seq += COUNT as u64;
            let run = NumberRange {
                first: delivered + 1,
                len: COUNT as u32,
            };
            delivered += COUNT as u64;
            let mut settle = BatchWriter::new(SESSION, seq);
            settle.settle(Outcome::Ack, &[run]);
            seq += 1;
            apply(&mut machine, &settle.finish());
        });
        assert_eq!(
            (machine.stats().ready_count, machine.stats().unacked_count),
            (0, 0)
        );
    });
    group.finish();
}

/// Measures how long a single log entry that affects a million messages keeps the queue's thread
/// busy.
fn long_entries(criterion: &mut Criterion) {
    const ENTRIES: u64 = 10_000;
    let apply = |machine: &mut QueueMachine, index, timestamp_ms, batch: &Bytes| {
        let meta = Meta {
            index,
            term: 1,
            timestamp_ms,
            version: LATEST,
        };
        let mut effects = Vec::new();
        machine.apply(&meta, batch, &mut effects);
        let mut freed = Vec::new();
        machine.take_freed_entries(&mut freed);
        black_box((effects, freed));
    };
    let filled = |config| {
        let mut machine = QueueMachine::new(config);
        for entry in 0..ENTRIES {
            apply(
                &mut machine,
                entry + 1,
                1,
                &publish_batch(entry * COUNT as u64 + 1, 16),
            );
        }
        machine
    };
    let mut purge = BatchWriter::new(SESSION, ENTRIES * COUNT as u64 + 1);
    purge.push(&Command::Purge);
    let purge = purge.finish();
    let tick = encode_system_batch(&Command::Tick);
    let with_ttl = Config {
        settings: Arguments {
            message_ttl_ms: Some(1_000),
            ..Arguments::default()
        },
        ..Config::default()
    };
    let dead_letters = Config {
        settings: Arguments {
            dead_letter_exchange: Some("dead".into()),
            message_ttl_ms: Some(1_000),
            ..Arguments::default()
        },
        ..Config::default()
    };
    let mut group = criterion.benchmark_group("a million messages");
    group.sample_size(10);
    for (name, config, batch) in [
        ("purge", Config::default(), &purge),
        ("purge with a TTL", with_ttl.clone(), &purge),
        ("expire", with_ttl, &tick),
        ("expire and dead-letter", dead_letters, &tick),
    ] {
        let machine = filled(config);
        // Messages with a TTL have not expired yet when they are purged.
        let time_ms = if batch == &tick { 5_000 } else { 2 };
        group.bench_function(name, |bencher| {
            bencher.iter_batched(
                || machine.clone(),
                |mut machine| {
                    apply(&mut machine, ENTRIES + 1, time_ms, batch);
                    machine
                },
                BatchSize::PerIteration,
            );
        });
    }
    group.finish();
}

/// Measures publishes from socket input to a queue's batch, and end to end to a consumer on another
/// connection.
fn connections(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("connection");
    group.throughput(Throughput::Elements(COUNT as u64));
    for size in SIZES {
        let mut broker = Broker::new();
        let publisher = broker.channel();
        let consumer = broker.channel();
        broker.send(publisher, 1, &declare("queue"));
        broker.send(consumer, 1, &consume("queue", "tag", true));
        assert_eq!(broker.stats("queue").consumer_count, 1);
        broker.clients[consumer].discards = true;
        let bytes = publishes(COUNT, "queue", size);
        group.bench_function(
            format!("publishes of {size} B, through a queue that keeps none"),
            |bencher| bencher.iter(|| broker.bytes(publisher, &bytes)),
        );
    }
    group.finish();
}

criterion_group!(cores, codec, records, queues, long_entries, connections);
criterion_main!(cores);
