//! Whole connections with made-up method sequences: whatever clients send, in any order, the broker
//! does not panic, sends only well-formed frames, and forgets a client that has gone.
//!
//! Most sequences contain errors. After an error, the client reopens the channel or reconnects, so
//! that the remaining steps are tested too.
//!
//! `FUZZ_CASES` sequences are tried (300 by default), new ones in each run, on all processors.

use std::cell::Cell;

use bytes::{Bytes, BytesMut};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::{Config, TestRunner};
use warren_codec::amqp091::frame::{self, Frame, Kind};
use warren_codec::amqp091::method::{ArgumentSource, builders};
use warren_codec::amqp091::{Method, Properties, Table, Value, put_method};
use warren_machines::auth::DenialReason;
use warren_session::session::Protocol as _;

use super::Broker;
use warren_testkit::harness::{Received, declare, put_publish, remote, short, start_ok};

use warren_testkit::generate;

struct RandomArguments(TestRunner);

impl<T: generate::Generate + std::fmt::Debug> ArgumentSource<T> for RandomArguments {
    fn next_value(&mut self) -> T {
        T::strategy()
            .new_tree(&mut self.0)
            .expect("nothing is filtered")
            .current()
    }
}

const CLIENTS: usize = 3;
/// Channels that a sequence uses. They are open from the start.
const CHANNELS: u16 = 3;
/// Delivery tags below this number are relative: 0 is the last delivery, 1 the one before.
const RELATIVE_TAGS: u64 = 4;
/// The queue names to draw from. Those that are listed several times are chosen more often.
const QUEUES: [&str; 12] = [
    "q",
    "q",
    "q",
    "q",
    "q",
    "r",
    "r",
    "r",
    "",
    "missing",
    "amq.rabbitmq.reply-to",
    "amq.own",
];
const EXCHANGES: [&str; 14] = [
    "",
    "",
    "",
    "",
    "",
    "",
    "e",
    "f",
    "missing",
    "amq.direct",
    "amq.topic",
    "amq.fanout",
    "amq.headers",
    "amq.own",
];
const KINDS: [&str; 8] = [
    "direct",
    "topic",
    "fanout",
    "headers",
    "x-local-random",
    "x-recent-history",
    "x-consistent-hash",
    "unknown",
];
const KEYS: [&str; 12] = [
    "q",
    "q",
    "q",
    "q",
    "r",
    "r",
    "",
    "a.b",
    "a.*",
    "#.b.#",
    "*",
    "amq.rabbitmq.reply-to",
];
const TAGS: [&str; 3] = ["", "s", "t"];
/// Arguments that the broker recognises.
const ARGUMENTS: [&str; 22] = [
    "x-queue-type",
    "x-message-ttl",
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-overflow",
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-dead-letter-strategy",
    "x-max-priority",
    "x-single-active-consumer",
    "x-delivery-limit",
    "x-quorum-initial-group-size",
    "x-queue-leader-locator",
    "x-priority",
    "x-consumer-timeout",
    "x-stream-offset",
    "x-recent-history-length",
    "alternate-exchange",
    "x-match",
    "CC",
    "BCC",
];
const TEXTS: [&str; 12] = [
    "",
    "classic",
    "quorum",
    "drop-head",
    "reject-publish",
    "reject-publish-dlx",
    "e",
    "q",
    "all",
    "any-with-x",
    "at-least-once",
    "-1",
];

#[derive(Clone, Debug)]
enum Step {
    Send(usize, u16, Method),
    Publish {
        client: usize,
        channel: u16,
        exchange: &'static str,
        key: &'static str,
        mandatory: bool,
        properties: Box<Properties>,
        len: usize,
    },
    /// A frame with any payload.
    Frame(usize, Kind, u16, Bytes),
    Bytes(usize, Bytes),
    /// The client's connection breaks, and it comes back with a new one.
    Reconnect(usize),
    /// The client reads, or no longer reads, what the broker sends.
    Read(usize, bool),
    Tick(u64),
    ChangeLeaders,
    LoseBatches,
    /// Whether peer links to queues are full.
    Full(bool),
    /// What the last client's backend answers; `None`: it hangs.
    Backend(Option<Result<(), DenialReason>>),
}

fn value() -> BoxedStrategy<Value> {
    let scalar = prop_oneof![
        4 => (-1..20_i32).prop_map(Value::I32),
        1 => any::<i64>().prop_map(Value::I64),
        1 => any::<f64>().prop_map(Value::F64),
        1 => any::<bool>().prop_map(Value::Bool),
        1 => Just(Value::Void),
        4 => select(&TEXTS[..]).prop_map(|text| Value::LongStr(Bytes::from_static(text.as_bytes()))),
        1 => Just(Value::LongStr(Bytes::from(vec![b'x'; 300]))),
    ];
    scalar
        .prop_recursive(2, 8, 3, |inner| vec(inner, 0..3).prop_map(Value::Array))
        .boxed()
}

fn table() -> BoxedStrategy<Table> {
    let arguments = vec((select(&ARGUMENTS[..]), value()), 0..4);
    let table = arguments.prop_map(|arguments| {
        let mut table = Table::new();
        for (name, value) in arguments {
            table.insert(name, value);
        }
        table
    });
    prop_oneof![5 => Just(Table::new()), 2 => table].boxed()
}

/// Generates methods with names from small fixed lists, so that their queues, exchanges and
/// consumers may exist.
fn method() -> BoxedStrategy<Method> {
    let flag = any::<bool>;
    let queue = || select(&QUEUES[..]).prop_map(short);
    let exchange = || select(&EXCHANGES[..]).prop_map(short);
    let key = || select(&KEYS[..]).prop_map(short);
    let tag = || select(&TAGS[..]).prop_map(short);
    // Small tags are relative to the last delivery.
    let delivery_tag = || prop_oneof![20 => 0..RELATIVE_TAGS, 1 => any::<u64>()];
    let declare = (queue(), (flag(), flag(), flag(), flag(), flag()), table()).prop_map(
        |(queue, (passive, durable, exclusive, auto_delete, no_wait), arguments)| {
            Method::QueueDeclare {
                queue,
                passive,
                durable,
                exclusive,
                auto_delete,
                no_wait,
                arguments,
            }
        },
    );
    let declare_exchange = (
        exchange(),
        select(&KINDS[..]).prop_map(short),
        (flag(), flag(), flag(), flag(), flag()),
        table(),
    )
        .prop_map(
            |(exchange, kind, (passive, durable, auto_delete, internal, no_wait), arguments)| {
                Method::ExchangeDeclare {
                    exchange,
                    kind,
                    passive,
                    durable,
                    auto_delete,
                    internal,
                    no_wait,
                    arguments,
                }
            },
        );
    let bind = (queue(), exchange(), key(), flag(), table()).prop_map(
        |(queue, exchange, routing_key, no_wait, arguments)| Method::QueueBind {
            queue,
            exchange,
            routing_key,
            no_wait,
            arguments,
        },
    );
    let bind_exchange = (exchange(), exchange(), key(), flag(), table()).prop_map(
        |(destination, source, routing_key, no_wait, arguments)| Method::ExchangeBind {
            destination,
            source,
            routing_key,
            no_wait,
            arguments,
        },
    );
    let consume = (queue(), tag(), (flag(), flag(), flag(), flag()), table()).prop_map(
        |(queue, consumer_tag, (no_local, no_ack, exclusive, no_wait), arguments)| {
            Method::BasicConsume {
                queue,
                consumer_tag,
                no_local,
                no_ack,
                exclusive,
                no_wait,
                arguments,
            }
        },
    );
    let settle = (delivery_tag(), flag(), flag(), 0..3).prop_map(
        |(delivery_tag, multiple, requeue, kind)| match kind {
            0 => Method::BasicAck {
                delivery_tag,
                multiple,
            },
            1 => Method::BasicReject {
                delivery_tag,
                requeue,
            },
            _ => Method::BasicNack {
                delivery_tag,
                multiple,
                requeue,
            },
        },
    );
    let qos = (0..12_u16, flag()).prop_map(|(prefetch_count, global)| Method::BasicQos {
        prefetch_size: 0,
        prefetch_count,
        global,
    });
    let simple = select(vec![
        Method::ConfirmSelect { no_wait: false },
        Method::TxCommit {},
        Method::TxRollback {},
        Method::BasicRecover { requeue: true },
        Method::ChannelFlow { active: true },
        Method::ChannelFlow { active: false },
    ]);
    let disruptive = select(vec![
        Method::ChannelOpen {},
        Method::ChannelCloseOk {},
        Method::ChannelClose {
            reply_code: 200,
            reply_text: short(""),
            class_id: 0,
            method_id: 0,
        },
        Method::TxSelect {},
    ]);
    let any_method = select(builders::<RandomArguments>()).prop_perturb(|build, rng| {
        let runner = TestRunner::new_with_rng(Config::default(), rng);
        build(&mut RandomArguments(runner))
    });
    prop_oneof![
        2 => declare,
        2 => declare_exchange,
        3 => bind,
        1 => bind_exchange,
        6 => consume,
        6 => settle,
        2 => qos,
        3 => simple,
        1 => disruptive,
        3 => (queue(), flag()).prop_map(|(queue, no_ack)| Method::BasicGet { queue, no_ack }),
        1 => (queue(), flag()).prop_map(|(queue, no_wait)| Method::QueuePurge { queue, no_wait }),
        1 => (queue(), flag(), flag(), flag()).prop_map(|(queue, if_unused, if_empty, no_wait)| {
            Method::QueueDelete { queue, if_unused, if_empty, no_wait }
        }),
        1 => (exchange(), flag(), flag()).prop_map(|(exchange, if_unused, no_wait)| {
            Method::ExchangeDelete { exchange, if_unused, no_wait }
        }),
        1 => (tag(), flag()).prop_map(|(consumer_tag, no_wait)| Method::BasicCancel { consumer_tag, no_wait }),
        1 => any_method,
    ]
    .boxed()
}

fn step() -> BoxedStrategy<Step> {
    let client = || 0..CLIENTS;
    let channel = || prop_oneof![1 => Just(0), 12 => 1..=CHANNELS];
    let expiration = prop_oneof![
        10 => Just(None),
        5 => Just(Some("50")),
        1 => select(vec![Some(""), Some("soon")]),
    ];
    let reply_to = prop_oneof![20 => Just(None), 1 => Just(Some("amq.rabbitmq.reply-to"))];
    let properties = (table(), any::<Option<u8>>(), expiration, reply_to).prop_map(
        |(headers, priority, expiration, reply_to)| {
            Box::new(Properties {
                headers: Some(headers),
                priority,
                expiration: expiration.map(short),
                reply_to: reply_to.map(short),
                ..Properties::default()
            })
        },
    );
    let publish = (
        (client(), channel()),
        select(&EXCHANGES[..]),
        select(&KEYS[..]),
        any::<bool>(),
        properties,
        prop_oneof![8 => 0..50_usize, 1 => Just(300_000)],
    )
        .prop_map(
            |((client, channel), exchange, key, mandatory, properties, len)| Step::Publish {
                client,
                channel,
                exchange,
                key,
                mandatory,
                properties,
                len,
            },
        );
    let kind = select(vec![
        Kind::Method,
        Kind::Header,
        Kind::Body,
        Kind::Heartbeat,
    ]);
    let outages = vec![
        None,
        Some(Err(DenialReason::NoUsableAnswer("down".into()))),
        Some(Err(DenialReason::Refused("no".into()))),
    ];
    let renewal = Method::ConnectionUpdateSecret {
        new_secret: Bytes::new(),
        reason: short(""),
    };
    let payload = || vec(any::<u8>(), 0..30).prop_map(Bytes::from);
    prop_oneof![
        40 => (client(), channel(), method()).prop_map(|(client, channel, method)| Step::Send(client, channel, method)),
        20 => publish,
        1 => (client(), kind, channel(), payload())
            .prop_map(|(client, kind, channel, payload)| Step::Frame(client, kind, channel, payload)),
        1 => (client(), payload()).prop_map(|(client, bytes)| Step::Bytes(client, bytes)),
        3 => client().prop_map(Step::Reconnect),
        2 => (client(), any::<bool>()).prop_map(|(client, reads)| Step::Read(client, reads)),
        3 => select(vec![1, 100, 5_000, 70_000]).prop_map(Step::Tick),
        1 => Just(Step::ChangeLeaders),
        1 => Just(Step::LoseBatches),
        2 => any::<bool>().prop_map(Step::Full),
        3 => Just(Step::Backend(Some(Ok(())))),
        2 => select(outages).prop_map(Step::Backend),
        1 => client().prop_map(move |client| Step::Send(client, 0, renewal.clone())),
    ]
    .boxed()
}

/// A broker whose clients may send anything.
struct Fuzzed {
    broker: Broker,
    /// The current connection of each client.
    connections: [usize; CLIENTS],
    /// The last delivery tag on each channel of each client; 0: none.
    last_tags: [[u64; CHANNELS as usize + 1]; CLIENTS],
    /// The messages that clients have received.
    received: u64,
}

impl Fuzzed {
    fn new() -> Self {
        let mut broker = Broker::new();
        broker.accepted = Some(remote());
        let connections = [(); CLIENTS].map(|()| broker.connect());
        let mut fuzzed = Self {
            broker,
            connections,
            last_tags: Default::default(),
            received: 0,
        };
        for client in 0..CLIENTS {
            fuzzed.log_in(client);
        }
        for queue in ["q", "r"] {
            let mut bytes = BytesMut::new();
            put_method(&mut bytes, 1, &declare(queue));
            fuzzed.feed(0, &bytes);
        }
        fuzzed
    }

    fn log_in(&mut self, client: usize) {
        let mut bytes = BytesMut::from(&frame::PROTOCOL_HEADER[..]);
        // A client that is refused would reconnect for ever.
        self.broker.answer_with(Ok(()));
        let response = if client + 1 == CLIENTS {
            b"\0other\0other"
        } else {
            b"\0guest\0guest"
        };
        put_method(&mut bytes, 0, &start_ok("PLAIN", response));
        let tuned = Method::ConnectionTuneOk {
            channel_max: CHANNELS,
            frame_max: 131_072,
            heartbeat: 60,
        };
        put_method(&mut bytes, 0, &tuned);
        let virtual_host = short("/");
        put_method(&mut bytes, 0, &Method::ConnectionOpen { virtual_host });
        for channel in 1..=CHANNELS {
            put_method(&mut bytes, channel, &Method::ChannelOpen {});
        }
        self.feed(client, &bytes);
    }

    /// Sends these bytes. Then opens the channels again that the broker has closed, or reconnects.
    fn feed(&mut self, client: usize, bytes: &[u8]) {
        let at = self.connections[client];
        self.broker.feed(at, bytes);
        let mut answer = BytesMut::new();
        let mut is_closed = false;
        for received in std::mem::take(&mut self.broker.clients[at].received) {
            match received {
                Received::Method(channel, Method::ChannelClose { .. }) => {
                    self.last_tags[client][usize::from(channel)] = 0;
                    put_method(&mut answer, channel, &Method::ChannelCloseOk {});
                    put_method(&mut answer, channel, &Method::ChannelOpen {});
                }
                Received::Method(_, Method::ConnectionClose { .. }) => is_closed = true,
                Received::Content(channel, method, ..) => {
                    self.received += 1;
                    if let Method::BasicDeliver { delivery_tag, .. }
                    | Method::BasicGetOk { delivery_tag, .. } = method
                    {
                        self.last_tags[client][usize::from(channel)] = delivery_tag;
                    }
                }
                Received::Method(..) | Received::Header(_) => {}
            }
        }
        if is_closed || self.broker.clients[at].core.session().is_finished() {
            self.reconnect(client);
        } else if !answer.is_empty() {
            self.feed(client, &answer);
        }
    }

    fn reconnect(&mut self, client: usize) {
        self.broker.lose(self.connections[client]);
        self.connections[client] = self.broker.connect();
        self.last_tags[client] = Default::default();
        self.log_in(client);
    }

    /// The method with an absolute delivery tag. `None`: there was no delivery that it could
    /// settle.
    fn with_tag(&self, client: usize, channel: u16, method: &Method) -> Option<Method> {
        let mut method = method.clone();
        if let Method::BasicAck { delivery_tag, .. }
        | Method::BasicNack { delivery_tag, .. }
        | Method::BasicReject { delivery_tag, .. } = &mut method
            && *delivery_tag < RELATIVE_TAGS
        {
            let last = self.last_tags[client][usize::from(channel)];
            *delivery_tag = last.checked_sub(*delivery_tag).filter(|tag| *tag > 0)?;
        }
        Some(method)
    }

    fn perform(&mut self, step: &Step) {
        let mut bytes = BytesMut::new();
        match step {
            Step::Send(client, channel, method) => {
                if let Some(method) = self.with_tag(*client, *channel, method) {
                    put_method(&mut bytes, *channel, &method);
                    self.feed(*client, &bytes);
                }
            }
            Step::Publish {
                client,
                channel,
                exchange,
                key,
                mandatory,
                properties,
                len,
            } => {
                put_publish(
                    &mut bytes,
                    *channel,
                    exchange,
                    key,
                    *mandatory,
                    properties,
                    &vec![b'm'; *len],
                );
                self.feed(*client, &bytes);
            }
            Step::Frame(client, kind, channel, payload) => {
                let frame = Frame {
                    kind: *kind,
                    channel: *channel,
                    payload: payload.clone(),
                };
                frame.encode(&mut bytes);
                self.feed(*client, &bytes);
            }
            Step::Bytes(client, bytes) => self.feed(*client, bytes),
            Step::Reconnect(client) => self.reconnect(*client),
            Step::Read(client, reads) => {
                self.broker.clients[self.connections[*client]].is_not_reading = !reads;
                self.broker.run();
            }
            Step::Tick(ms) => self.broker.tick(*ms),
            Step::ChangeLeaders => self.broker.change_leaders(),
            Step::LoseBatches => self.broker.lose_batches(),
            Step::Full(is_full) => self.broker.wire.is_full = *is_full,
            Step::Backend(Some(answer)) => self.broker.answer_with(answer.clone()),
            Step::Backend(None) => self.broker.answer = None,
        }
    }

    /// Disconnects all clients and checks that none of their state is left.
    fn finish(mut self) {
        self.broker.wire.is_full = false;
        for client in 0..CLIENTS {
            self.broker.lose(self.connections[client]);
        }
        // Allow time for lost batches to be resent and for pending requests to time out.
        for _ in 0..40 {
            self.broker.tick(1_000);
        }
        for connection in &self.broker.clients {
            assert!(
                connection.core.session().is_finished(),
                "a connection did not end"
            );
        }
        for (queue, stats) in self.broker.all_stats() {
            assert_eq!(
                (stats.unacked_count, stats.consumer_count),
                (0, 0),
                "queue {queue}"
            );
        }
        let counted = self.broker.counts.limit_usage("/", "guest");
        assert_eq!(
            (counted.vhost, counted.user),
            (0, 0),
            "connections are still counted"
        );
    }
}

/// Tries `cases` random sequences. Returns the number of messages that the clients have received.
fn try_sequences(cases: u32) -> u64 {
    let mut runner = TestRunner::new(Config {
        cases,
        failure_persistence: None,
        ..Config::default()
    });
    let received = Cell::new(0);
    let result = runner.run(&vec(step(), 1..150), |steps| {
        let mut fuzzed = Fuzzed::new();
        for step in &steps {
            fuzzed.perform(step);
        }
        received.set(received.get() + fuzzed.received);
        fuzzed.finish();
        Ok(())
    });
    if let Err(error) = result {
        panic!("{error}");
    }
    received.get()
}

#[test]
fn clients_can_send_anything() {
    let cases = std::env::var("FUZZ_CASES").ok();
    let cases: u32 = cases.map_or(300, |cases| cases.parse().expect("FUZZ_CASES is a number"));
    let threads = std::thread::available_parallelism().map_or(1, usize::from) as u32;
    let workers: Vec<_> = (0..threads)
        .map(|_| std::thread::spawn(move || try_sequences(cases.div_ceil(threads))))
        .collect();
    let received: u64 = workers
        .into_iter()
        .map(|worker| worker.join().expect("no sequence fails"))
        .sum();
    // Too few deliveries would mean that the sequences do not get far enough to test anything.
    assert!(
        received > u64::from(cases),
        "only {received} messages were received"
    );
}
