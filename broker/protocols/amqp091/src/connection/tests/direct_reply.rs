//! Direct reply-to between channels of one node, and with requesters on other nodes.

use bytes::{Bytes, BytesMut};
use warren_codec::amqp091::{Method, Properties, Table, Value};
use warren_directory::direct_reply::{REPLY_TO_QUEUE, Token};
use warren_machines::metadata::{Change, NodeIncarnation};
use warren_proto::NodeId;
use warren_proto::record::SessionId;
use warren_session::session::Protocol as _;
use warren_session::session::limits::{
    REPLY_BYTES_IN_TRANSIT_MAX, REPLY_POLL_INTERVAL_MS, REPLY_STALL_TIMEOUT_MS,
};

use super::Broker;
use warren_testkit::harness::{PROCESS, Received, consume, declare, put_publish, short};

/// A client that consumes direct replies on channel 1.
fn requester(broker: &mut Broker) -> usize {
    let at = broker.channel();
    assert_eq!(
        broker.call(at, 1, &consume(REPLY_TO_QUEUE, "replies", true)),
        [Method::BasicConsumeOk {
            consumer_tag: short("replies")
        }]
    );
    at
}

fn publish(
    broker: &mut Broker,
    at: usize,
    key: &str,
    mandatory: bool,
    properties: &Properties,
) -> Vec<Received> {
    broker.clients[at].received.clear();
    let mut bytes = BytesMut::new();
    put_publish(&mut bytes, 1, "", key, mandatory, properties, b"body");
    broker.bytes(at, &bytes);
    std::mem::take(&mut broker.clients[at].received)
}

/// Sends a request and returns the reply-to name in it.
fn requested(broker: &mut Broker, at: usize) -> String {
    let request = Properties {
        reply_to: Some(short(REPLY_TO_QUEUE)),
        correlation_id: Some(short("c")),
        ..Properties::default()
    };
    broker.send(at, 1, &declare("requests"));
    assert_eq!(
        publish(broker, at, "requests", false, &Properties::default()),
        []
    );
    broker.clients[at].received.clear();
    broker.send(
        at,
        1,
        &Method::QueuePurge {
            queue: short("requests"),
            no_wait: true,
        },
    );
    publish(broker, at, "requests", false, &request);
    broker.send(
        at,
        1,
        &Method::BasicGet {
            queue: short("requests"),
            no_ack: true,
        },
    );
    let received = std::mem::take(&mut broker.clients[at].received);
    let Some(Received::Content(_, Method::BasicGetOk { .. }, properties, _)) = received.last()
    else {
        panic!("no request: {received:?}");
    };
    let properties = Properties::decode(properties).expect("they are well formed");
    assert_eq!(properties.correlation_id, Some(short("c")));
    let name = properties.reply_to.expect("it asks for a reply");
    name.as_str().to_owned()
}

fn delivery(tag: u64, name: &str) -> Received {
    Received::Content(
        1,
        Method::BasicDeliver {
            consumer_tag: short("replies"),
            delivery_tag: tag,
            redelivered: false,
            exchange: short(""),
            routing_key: short(name),
        },
        Properties::default().to_bytes(),
        Bytes::from_static(b"body"),
    )
}

fn returned(received: &[Received]) -> bool {
    matches!(
        received,
        [
            Received::Content(
                _,
                Method::BasicReturn {
                    reply_code: 312,
                    ..
                },
                ..
            ),
            ..
        ]
    )
}

fn closed(methods: &[Method]) -> (u16, &str) {
    match methods {
        [
            Method::ChannelClose {
                reply_code,
                reply_text,
                ..
            },
        ] => (*reply_code, reply_text.as_str()),
        other => panic!("not closed: {other:?}"),
    }
}

fn inspect(queue: &str) -> Method {
    Method::QueueDeclare {
        queue: short(queue),
        passive: true,
        durable: false,
        exclusive: false,
        auto_delete: false,
        no_wait: false,
        arguments: warren_codec::amqp091::Table::new(),
    }
}

fn found(queue: &str) -> [Method; 1] {
    [Method::QueueDeclareOk {
        queue: short(queue),
        message_count: 0,
        consumer_count: 1,
    }]
}

fn cancel() -> Method {
    Method::BasicCancel {
        consumer_tag: short("replies"),
        no_wait: false,
    }
}

#[test]
fn a_reply_goes_to_the_requesting_channel() {
    let mut broker = Broker::new();
    let requester = requester(&mut broker);
    let replier = broker.channel();
    let name = requested(&mut broker, requester);
    for tag in 2..4 {
        assert_eq!(
            publish(&mut broker, replier, &name, true, &Properties::default()),
            []
        );
        broker.clients[requester].received.clear();
        broker.deliver_replies();
        // Direct replies use the channel's delivery tags like all deliveries.
        assert_eq!(broker.clients[requester].received, [delivery(tag, &name)]);
    }
}

#[test]
fn replies_are_confirmed() {
    let mut broker = Broker::new();
    let requester = requester(&mut broker);
    let replier = broker.channel();
    let name = requested(&mut broker, requester);
    broker.call(replier, 1, &Method::ConfirmSelect { no_wait: true });
    let ack = |tag| {
        Received::Method(
            1,
            Method::BasicAck {
                delivery_tag: tag,
                multiple: false,
            },
        )
    };
    assert_eq!(
        publish(&mut broker, replier, &name, true, &Properties::default()),
        [ack(1)]
    );
    broker.call(requester, 1, &cancel());
    let received = publish(&mut broker, replier, &name, true, &Properties::default());
    assert!(returned(&received), "{received:?}");
    assert_eq!(received[1..], [ack(2)]);
}

#[test]
fn the_name_becomes_invalid_with_its_consumer_channel_or_connection() {
    for case in 0..4 {
        let mut broker = Broker::new();
        let requester = requester(&mut broker);
        let replier = broker.channel();
        let name = requested(&mut broker, requester);
        assert_eq!(broker.call(replier, 1, &inspect(&name)), found(&name));
        assert_eq!(
            publish(&mut broker, replier, &name, true, &Properties::default()),
            []
        );
        match case {
            0 => {
                broker.call(requester, 1, &cancel());
            }
            1 => {
                let close = Method::ChannelClose {
                    reply_code: 200,
                    reply_text: short(""),
                    class_id: 0,
                    method_id: 0,
                };
                assert_eq!(
                    broker.call(requester, 1, &close),
                    [Method::ChannelCloseOk {}]
                );
                broker.call(requester, 1, &Method::ChannelOpen {});
            }
            2 => {
                // A fault closes the channel.
                broker.call(requester, 1, &inspect("none"));
            }
            _ => broker.lose(requester),
        }
        broker.clients[requester].received.clear();
        broker.deliver_replies();
        assert_eq!(broker.clients[requester].received, [], "{case}");
        let received = publish(&mut broker, replier, &name, true, &Properties::default());
        assert!(returned(&received), "{case}: {received:?}");
        assert!(broker.sent_replies.is_empty());
        let text = format!("NOT_FOUND - no queue '{name}' in vhost '/'");
        assert_eq!(
            closed(&broker.call(replier, 1, &inspect(&name))),
            (404, &*text),
            "{case}"
        );
    }
}

#[test]
fn a_reply_to_a_cancelled_consumer_does_not_reach_the_next_one() {
    let mut broker = Broker::new();
    let requester = requester(&mut broker);
    let replier = broker.channel();
    let name = requested(&mut broker, requester);
    publish(&mut broker, replier, &name, false, &Properties::default());
    broker.call(requester, 1, &cancel());
    broker.call(requester, 1, &consume(REPLY_TO_QUEUE, "replies", true));
    broker.deliver_replies();
    assert_eq!(broker.clients[requester].received, []);
    assert_ne!(requested(&mut broker, requester), name);
}

#[test]
fn replies_in_a_transaction_are_sent_at_its_commit() {
    let mut broker = Broker::new();
    let requester = requester(&mut broker);
    let replier = broker.channel();
    let name = requested(&mut broker, requester);
    broker.call(replier, 1, &Method::TxSelect {});
    publish(&mut broker, replier, &name, true, &Properties::default());
    broker.call(replier, 1, &Method::TxRollback {});
    publish(&mut broker, replier, &name, true, &Properties::default());
    assert!(broker.sent_replies.is_empty());
    assert_eq!(
        broker.call(replier, 1, &Method::TxCommit {}),
        [Method::TxCommitOk {}]
    );
    assert_eq!(broker.sent_replies.len(), 1);
}

/// Adds a second live node, and returns the reply-to name of a requester there.
fn with_other_node(broker: &mut Broker) -> String {
    broker.change(Change::NodeUp {
        process: NodeIncarnation {
            node: NodeId(2),
            incarnation: 7,
        },
        name: "two".to_owned(),
        address: "127.0.0.1:2".to_owned(),
        zone: String::new(),
        data_dir_id: 0,
        version: warren_cluster::version::LATEST,
        sessions_from: 0,
    });
    name_of_incarnation(NodeId(2), 7)
}

fn name_of_incarnation(node: NodeId, incarnation: u64) -> String {
    let session = SessionId {
        node,
        incarnation,
        id: 1,
    };
    let token = Token {
        session,
        channel: 1,
        secret: [1; 16],
    };
    token.to_reply_name()
}

#[test]
fn replies_are_only_sent_to_incarnations_that_may_be_alive() {
    let mut broker = Broker::new();
    let replier = broker.channel();
    let name = with_other_node(&mut broker);
    for (name, is_sent) in [
        (name, true),
        // A requester on a later incarnation of the other node, which the metadata do not contain
        // yet.
        (name_of_incarnation(NodeId(2), 8), true),
        (name_of_incarnation(NodeId(2), 6), false),
        (name_of_incarnation(NodeId(3), 1), false),
        (
            name_of_incarnation(PROCESS.node, PROCESS.incarnation),
            false,
        ),
        (format!("{REPLY_TO_QUEUE}.x"), false),
    ] {
        let received = publish(&mut broker, replier, &name, true, &Properties::default());
        assert_eq!(returned(&received), !is_sent, "{name}: {received:?}");
        assert_eq!(
            std::mem::take(&mut broker.sent_replies).len(),
            usize::from(is_sent),
            "{name}"
        );
    }
}

#[test]
fn another_node_is_asked_whether_its_requester_exists() {
    let mut broker = Broker::new();
    let replier = broker.channel();
    let name = with_other_node(&mut broker);
    assert_eq!(broker.call(replier, 1, &inspect(&name)), []);
    // The client's next method is held back until the other node answers whether the requester
    // exists.
    assert_eq!(broker.call(replier, 1, &inspect(REPLY_TO_QUEUE)), []);
    broker.answer_replies(true);
    let received = broker.clients[replier].methods();
    assert_eq!(received, [found(&name), found(REPLY_TO_QUEUE)].concat());
    assert_eq!(broker.call(replier, 1, &inspect(&name)), []);
    broker.answer_replies(false);
    let received = broker.clients[replier].methods();
    assert_eq!(closed(&received).0, 404);
}

#[test]
fn a_late_answer_is_ignored() {
    let mut broker = Broker::new();
    let replier = broker.channel();
    let name = with_other_node(&mut broker);
    broker.call(replier, 1, &inspect(&name));
    let asked = broker.asked_replies.clone();
    broker.answer_replies(true);
    broker.clients[replier].received.clear();
    broker.asked_replies = asked;
    broker.answer_replies(false);
    assert_eq!(broker.clients[replier].received, []);
}

#[test]
fn a_replier_is_not_read_until_its_replies_have_left_or_stalled() {
    let mut broker = Broker::new();
    let replier = broker.channel();
    let name = with_other_node(&mut broker);
    for is_link_down in [false, true] {
        for _ in 0..=REPLY_BYTES_IN_TRANSIT_MAX / 2_000 {
            broker.publish(replier, 1, "", &name, &[0; 2_000]);
        }
        broker.tick(REPLY_POLL_INTERVAL_MS);
        assert!(!broker.clients[replier].core.session().wants_input());
        if is_link_down {
            broker.tick(REPLY_STALL_TIMEOUT_MS);
        } else {
            broker.sent_replies.clear();
            broker.tick(REPLY_POLL_INTERVAL_MS);
        }
        assert!(broker.clients[replier].core.session().wants_input());
    }
}

#[test]
fn the_copies_of_a_reply_are_together_no_larger_than_a_message() {
    let mut broker = Broker::new();
    broker.limits.message_size_max = 2_000;
    let replier = broker.channel();
    with_other_node(&mut broker);
    let copies = |count: u64| {
        let names = (0..count)
            .map(|number| Value::LongStr(name_of_incarnation(NodeId(2), 7 + number).into()));
        let mut headers = Table::new();
        headers.insert("CC", Value::Array(names.collect()));
        Properties {
            headers: Some(headers),
            ..Properties::default()
        }
    };
    assert_eq!(publish(&mut broker, replier, "", true, &copies(2)), []);
    let received = publish(&mut broker, replier, "", true, &copies(10));
    assert!(
        matches!(
            received[..],
            [Received::Method(
                1,
                Method::ChannelClose {
                    reply_code: 406,
                    ..
                }
            )]
        ),
        "{received:?}"
    );
    assert_eq!(broker.sent_replies.len(), 2);
}
