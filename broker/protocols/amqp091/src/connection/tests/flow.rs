//! The whole path of messages through a connection: routing, confirms, deliveries and settlements,
//! also when messages between the session and its queues are lost.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use warren_codec::amqp091::frame::{Frame, Kind};
use warren_codec::amqp091::{Method, Properties, Table, Value, put_method};
use warren_directory::alarms::ActiveAlarms;
use warren_session::session::consume::ConsumeOptions;
use warren_session::session::hold::PauseReason;
use warren_session::session::{DriveSession as _, Protocol as _, Session};

use super::Broker;
use warren_testkit::harness::{
    Received, bind_to_fanout, consume, declare, get, publishes, put_publish, short,
};

fn delivered(received: &[Received]) -> Vec<(u64, Bytes)> {
    received
        .iter()
        .filter_map(|received| match received {
            Received::Content(_, Method::BasicDeliver { delivery_tag, .. }, _, body) => {
                Some((*delivery_tag, body.clone()))
            }
            _ => None,
        })
        .collect()
}

#[test]
fn get_sees_what_other_clients_have_published_before() {
    let mut broker = Broker::new();
    let at = broker.channel();
    let other = broker.channel();
    broker.call(at, 1, &declare("q"));
    assert_eq!(
        broker.call(at, 1, &get("q", true)),
        [Method::BasicGetEmpty {}]
    );
    broker.unread = Some((other, "q".to_owned()));
    let [Method::BasicGetOk { .. }] = broker.call(at, 1, &get("q", true))[..] else {
        panic!("a message that was published before is missing");
    };
    assert_eq!(
        broker.call(at, 1, &get("q", true)),
        [Method::BasicGetEmpty {}]
    );
}

#[test]
fn a_large_message_is_sent_to_a_few_queues_at_a_time() {
    const QUEUES: usize = 20;
    let mut broker = Broker::new();
    broker.limits.unapplied_bytes_max = 250_000;
    let at = broker.channel();
    let name = |n: usize| format!("q{n}");
    for n in 0..QUEUES {
        broker.send(at, 1, &declare(&name(n)));
        broker.send(at, 1, &bind_to_fanout(&name(n)));
    }
    broker.send(at, 1, &Method::ConfirmSelect { no_wait: true });
    broker.clients[at].received.clear();
    let mut bytes = BytesMut::new();
    put_publish(
        &mut bytes,
        1,
        "amq.fanout",
        "",
        false,
        &Properties::default(),
        &[7; 100_000],
    );
    put_publish(
        &mut bytes,
        1,
        "amq.fanout",
        "",
        false,
        &Properties::default(),
        b"next",
    );
    put_method(&mut bytes, 1, &get("q0", true));
    broker.wire.is_full = true;
    broker.feed(at, &bytes);
    let unapplied = broker.clients[at].core.describe().unapplied_bytes;
    assert!((200_000..350_000).contains(&unapplied), "{unapplied}");
    assert_eq!(
        broker.clients[at].core.session().pause_reason(),
        Some(PauseReason::Commit)
    );
    broker.wire.is_full = false;
    broker.tick(20);
    broker.feed(at, &[]);
    for n in 1..QUEUES {
        assert_eq!(broker.stats(&name(n)).ready_count, 2, "{n}");
    }
    // Both publishes are confirmed. basic.get ran after both: it returns the first message and
    // reports one more.
    let received = std::mem::take(&mut broker.clients[at].received);
    let acked = |received: &Received| match received {
        Received::Method(1, Method::BasicAck { delivery_tag, .. }) => Some(*delivery_tag),
        _ => None,
    };
    assert_eq!(received.iter().filter_map(acked).max(), Some(2));
    let got = received.iter().find_map(|received| match received {
        Received::Content(1, Method::BasicGetOk { message_count, .. }, _, body) => {
            Some((*message_count, body.len()))
        }
        _ => None,
    });
    assert_eq!(got, Some((1, 100_000)));
    assert!(broker.clients[at].core.session().wants_input());
}

#[test]
fn a_large_message_reaches_all_queues_even_if_its_connection_closes() {
    let mut broker = Broker::new();
    broker.limits.unapplied_bytes_max = 150_000;
    let at = broker.channel();
    for queue in ["a", "b", "c"] {
        broker.send(at, 1, &declare(queue));
        broker.send(at, 1, &bind_to_fanout(queue));
    }
    broker.wire.is_full = true;
    broker.publish(at, 1, "amq.fanout", "", &[7; 100_000]);
    broker.lose(at);
    broker.wire.is_full = false;
    broker.tick(20);
    for queue in ["a", "b", "c"] {
        assert_eq!(broker.stats(queue).ready_count, 1);
    }
    assert!(broker.clients[at].core.session().is_finished());
}

#[test]
fn partly_received_messages_are_bounded_over_all_channels() {
    let unfinished = |number: u16, parts: usize, len: usize| {
        let mut bytes = BytesMut::new();
        let publish = Method::BasicPublish {
            exchange: short(""),
            routing_key: short("nowhere"),
            mandatory: false,
            immediate: false,
        };
        put_method(&mut bytes, number, &publish);
        let mut header = BytesMut::from(&[0, 60, 0, 0][..]);
        header.extend_from_slice(&1_000_000_u64.to_be_bytes());
        header.extend_from_slice(&[0, 0]);
        let mut put = |kind, payload: &[u8]| {
            let payload = Bytes::copy_from_slice(payload);
            let channel = number;
            Frame {
                kind,
                channel,
                payload,
            }
            .encode(&mut bytes);
        };
        put(Kind::Header, &header);
        for _ in 0..parts {
            put(Kind::Body, &vec![0; len]);
        }
        bytes
    };
    for (parts, len) in [(9, 9_000), (1_250, 1)] {
        let mut broker = Broker::new();
        broker.limits.partial_message_bytes_max = 200_000;
        let at = broker.client();
        for number in 1..=3 {
            broker.send(at, number, &Method::ChannelOpen {});
        }
        // Completed messages do not count towards the limit for partly received ones.
        for _ in 0..5 {
            broker.publish(at, 1, "", "nowhere", &[0; 200_000]);
        }
        broker.bytes(at, &unfinished(1, parts, len));
        broker.bytes(at, &unfinished(2, parts, len));
        broker.clients[at].received.clear();
        broker.bytes(at, &unfinished(3, parts, len));
        let methods = broker.clients[at].methods();
        assert!(
            matches!(
                methods[..],
                [Method::ConnectionClose {
                    reply_code: 506,
                    ..
                }]
            ),
            "{methods:?}"
        );
    }
}

#[test]
fn publishers_are_blocked_during_an_alarm() {
    let mut broker = Broker::new();
    let at = broker.channel();
    let consumer = broker.channel();
    broker.send(at, 1, &declare("q"));
    broker.send(consumer, 1, &consume("q", "t", false));
    broker.set_alarms(ActiveAlarms {
        memory: true,
        disk: true,
    });
    broker.clients[at].received.clear();
    broker.clients[consumer].received.clear();
    assert!(
        broker.clients[at].core.session().wants_input(),
        "it has not published yet"
    );
    broker.feed(at, &publishes(2, "q", 4));
    let blocked = Method::ConnectionBlocked {
        reason: short("low on memory & low on disk"),
    };
    assert_eq!(broker.clients[at].methods(), [blocked]);
    assert!(!broker.clients[at].core.session().wants_input());
    assert!(!broker.clients[at].core.has_unfinished_work());
    assert_eq!(
        broker.stats("q").totals.published,
        0,
        "not even the first is stored"
    );
    assert!(broker.clients[consumer].core.session().wants_input());

    broker.set_alarms(ActiveAlarms {
        memory: false,
        disk: true,
    });
    assert!(broker.clients[at].methods().is_empty());
    assert!(!broker.clients[at].core.session().wants_input());
    broker.set_alarms(ActiveAlarms::default());
    assert_eq!(
        broker.clients[at].methods(),
        [Method::ConnectionUnblocked {}]
    );
    assert!(broker.clients[consumer].methods().is_empty());
    assert!(broker.clients[at].core.has_unfinished_work());
    broker.feed(at, &[]);
    assert_eq!(delivered(&broker.clients[consumer].received).len(), 2);
    assert!(broker.clients[at].methods().is_empty());
    assert!(broker.clients[at].core.session().wants_input());
}

#[test]
fn publishes_of_one_read_are_confirmed_together() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.send(at, 1, &declare("q"));
    assert_eq!(
        broker.call(at, 1, &Method::ConfirmSelect { no_wait: false }),
        [Method::ConfirmSelectOk {}]
    );
    let mut bytes = BytesMut::new();
    for _ in 0..100 {
        put_publish(
            &mut bytes,
            1,
            "",
            "q",
            false,
            &Properties::default(),
            b"body",
        );
    }
    broker.bytes(at, &bytes);
    assert_eq!(
        broker.clients[at].methods(),
        [Method::BasicAck {
            delivery_tag: 100,
            multiple: true
        }]
    );
    assert_eq!(broker.stats("q").ready_count, 100);
}

#[test]
fn a_mandatory_message_is_returned_before_its_confirm() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.send(at, 1, &Method::ConfirmSelect { no_wait: true });
    let mut bytes = BytesMut::new();
    put_publish(
        &mut bytes,
        1,
        "",
        "nowhere",
        true,
        &Properties::default(),
        b"body",
    );
    broker.clients[at].received.clear();
    broker.bytes(at, &bytes);
    let returned = Method::BasicReturn {
        reply_code: 312,
        reply_text: short("NO_ROUTE"),
        exchange: short(""),
        routing_key: short("nowhere"),
    };
    assert_eq!(
        broker.clients[at].methods(),
        [
            returned,
            Method::BasicAck {
                delivery_tag: 1,
                multiple: false
            }
        ]
    );
}

#[test]
fn held_frames_keep_their_order() {
    let mut broker = Broker::new();
    let at = broker.channel();
    let mut bytes = BytesMut::new();
    put_method(&mut bytes, 1, &declare("q"));
    put_publish(&mut bytes, 1, "", "q", false, &Properties::default(), b"1");
    put_method(&mut bytes, 1, &declare("q"));
    put_method(&mut bytes, 1, &get("q", false));
    put_method(&mut bytes, 1, &get("q", false));
    put_method(
        &mut bytes,
        1,
        &Method::ChannelClose {
            reply_code: 200,
            reply_text: short(""),
            class_id: 0,
            method_id: 0,
        },
    );
    put_method(&mut bytes, 1, &Method::ChannelOpen {});
    put_method(&mut bytes, 1, &get("q", true));
    broker.clients[at].received.clear();
    broker.bytes(at, &bytes);
    let ok = |count| Method::QueueDeclareOk {
        queue: short("q"),
        message_count: count,
        consumer_count: 0,
    };
    let got = |redelivered| Method::BasicGetOk {
        delivery_tag: 1,
        redelivered,
        exchange: short(""),
        routing_key: short("q"),
        message_count: 0,
    };
    assert_eq!(
        broker.clients[at].methods(),
        [
            ok(0),
            ok(1),
            got(false),
            Method::BasicGetEmpty {},
            Method::ChannelCloseOk {},
            Method::ChannelOpenOk {},
            got(true),
        ]
    );
}

#[test]
fn a_message_goes_once_to_each_queue_and_is_confirmed_by_all() {
    let mut broker = Broker::new();
    let at = broker.channel();
    for queue in ["a", "b"] {
        broker.send(at, 1, &declare(queue));
        for key in ["x", "x", "#"] {
            let bind = Method::QueueBind {
                queue: short(queue),
                exchange: short("amq.topic"),
                routing_key: short(key),
                no_wait: false,
                arguments: Table::new(),
            };
            assert_eq!(broker.call(at, 1, &bind), [Method::QueueBindOk {}]);
        }
    }
    broker.send(at, 1, &Method::ConfirmSelect { no_wait: true });
    broker.clients[at].received.clear();
    broker.publish(at, 1, "amq.topic", "x", b"body");
    assert_eq!(
        broker.clients[at].methods(),
        [Method::BasicAck {
            delivery_tag: 1,
            multiple: false
        }]
    );
    assert_eq!(
        (broker.stats("a").ready_count, broker.stats("b").ready_count),
        (1, 1)
    );
}

#[test]
fn routes_by_headers_are_not_cached() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.send(at, 1, &declare("q"));
    let mut arguments = Table::new();
    arguments.insert("colour", Value::LongStr(Bytes::from_static(b"red")));
    let bind = Method::QueueBind {
        queue: short("q"),
        exchange: short("amq.headers"),
        routing_key: short(""),
        no_wait: false,
        arguments,
    };
    broker.send(at, 1, &bind);
    for colour in ["red", "blue", "red"] {
        let mut headers = Table::new();
        headers.insert(
            "colour",
            Value::LongStr(Bytes::copy_from_slice(colour.as_bytes())),
        );
        let properties = Properties {
            headers: Some(headers),
            ..Properties::default()
        };
        let mut bytes = BytesMut::new();
        put_publish(
            &mut bytes,
            1,
            "amq.headers",
            "k",
            false,
            &properties,
            b"body",
        );
        broker.bytes(at, &bytes);
    }
    assert_eq!(broker.stats("q").ready_count, 2);
}

#[test]
fn large_bodies_are_split_into_frames() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.send(at, 1, &declare("q"));
    let body: Vec<u8> = (0..400_000_u32).map(|n| n as u8).collect();
    broker.publish(at, 1, "", "q", &body);
    broker.clients[at].received.clear();
    broker.send(at, 1, &get("q", true));
    let [Received::Content(1, Method::BasicGetOk { .. }, _, got)] =
        &broker.clients[at].received[..]
    else {
        panic!("no message");
    };
    assert_eq!(got, &body);
}

#[test]
fn a_message_over_the_limit_closes_the_channel() {
    let mut broker = Broker::new();
    broker.limits.message_size_max = 10;
    let at = broker.channel();
    broker.publish(at, 1, "", "q", b"01234567890");
    let methods = broker.clients[at].methods();
    let Some(Method::ChannelClose { reply_text, .. }) = methods.last() else {
        panic!("not closed")
    };
    assert_eq!(
        *reply_text,
        "PRECONDITION_FAILED - message size 11 is larger than configured max size 10"
    );
}

#[test]
fn consumers_without_acknowledgement_never_stall() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.send(at, 1, &declare("q"));
    for _ in 0..10 {
        let mut bytes = BytesMut::new();
        for _ in 0..1_000 {
            put_publish(
                &mut bytes,
                1,
                "",
                "q",
                false,
                &Properties::default(),
                b"body",
            );
        }
        broker.bytes(at, &bytes);
    }
    broker.clients[at].received.clear();
    broker.send(at, 1, &consume("q", "t", true));
    assert_eq!(delivered(&broker.clients[at].received).len(), 10_000);
    let stats = broker.stats("q");
    assert_eq!((stats.ready_count, stats.unacked_count), (0, 0));
}

#[test]
fn settlements_reach_the_queue() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.send(at, 1, &declare("q"));
    for n in 0..10_u8 {
        broker.publish(at, 1, "", "q", &[n]);
    }
    broker.send(at, 1, &consume("q", "t", false));
    assert_eq!(broker.stats("q").unacked_count, 10);
    broker.send(
        at,
        1,
        &Method::BasicAck {
            delivery_tag: 4,
            multiple: true,
        },
    );
    broker.send(
        at,
        1,
        &Method::BasicReject {
            delivery_tag: 6,
            requeue: false,
        },
    );
    assert_eq!(broker.stats("q").unacked_count, 5);
    broker.clients[at].received.clear();
    broker.send(
        at,
        1,
        &Method::BasicNack {
            delivery_tag: 8,
            multiple: true,
            requeue: true,
        },
    );
    let again = delivered(&broker.clients[at].received);
    assert_eq!(
        again,
        [
            (11, Bytes::from(vec![4])),
            (12, Bytes::from(vec![6])),
            (13, Bytes::from(vec![7]))
        ]
    );
    broker.send(
        at,
        1,
        &Method::BasicAck {
            delivery_tag: 0,
            multiple: true,
        },
    );
    assert_eq!(broker.stats("q").unacked_count, 0);
}

#[test]
fn messages_of_a_cancelled_consumer_can_still_be_acknowledged() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.send(at, 1, &declare("q"));
    broker.send(at, 1, &consume("q", "t", false));
    broker.publish(at, 1, "", "q", b"1");
    broker.send(
        at,
        1,
        &Method::BasicCancel {
            consumer_tag: short("t"),
            no_wait: false,
        },
    );
    broker.publish(at, 1, "", "q", b"2");
    assert_eq!(
        (
            broker.stats("q").ready_count,
            broker.stats("q").unacked_count
        ),
        (1, 1)
    );
    assert_eq!(
        broker.call(
            at,
            1,
            &Method::BasicAck {
                delivery_tag: 1,
                multiple: false
            }
        ),
        []
    );
    assert_eq!(
        (
            broker.stats("q").ready_count,
            broker.stats("q").unacked_count
        ),
        (1, 0)
    );
}

#[test]
fn a_publish_that_no_leader_accepts_is_nacked_after_a_timeout() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.send(at, 1, &declare("q"));
    broker.send(at, 1, &Method::ConfirmSelect { no_wait: true });
    broker.clients[at].received.clear();
    broker.wire.is_full = true;
    broker.publish(at, 1, "", "q", b"1");
    broker.tick(29_000);
    assert_eq!(broker.clients[at].methods(), []);
    broker.tick(1_000);
    let refused = Method::BasicNack {
        delivery_tag: 1,
        multiple: false,
        requeue: true,
    };
    assert_eq!(broker.clients[at].methods(), [refused]);
    broker.wire.is_full = false;
    broker.publish(at, 1, "", "q", b"2");
    // The queue applies the first publish after it was nacked. The client gets no second confirm
    // for it.
    assert_eq!(
        broker.clients[at].methods(),
        [Method::BasicAck {
            delivery_tag: 2,
            multiple: false
        }]
    );
    assert_eq!(broker.stats("q").ready_count, 2);
}

#[test]
fn too_many_unapplied_publishes_pause_the_reading() {
    let mut broker = Broker::new();
    broker.limits.unapplied_commands_max = 100;
    let at = broker.channel();
    broker.send(at, 1, &declare("q"));
    broker.wire.is_full = true;
    for _ in 0..100 {
        assert!(broker.clients[at].core.session().wants_input());
        broker.publish(at, 1, "", "q", b"body");
    }
    assert_eq!(
        broker.clients[at].core.session().pause_reason(),
        Some(PauseReason::Commit)
    );
    broker.wire.is_full = false;
    broker.tick(20);
    assert!(broker.clients[at].core.session().wants_input());
    assert_eq!(broker.stats("q").ready_count, 100);
}

#[derive(Clone, Debug)]
enum Step {
    Publish(u8),
    Get,
    AckAll,
    Declare,
    /// Delivers everything in transit once. Events whose bit is set in the mask are lost.
    Deliver(u32),
    LoseBatches,
    ChangeLeaders,
    Tick(u16),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        4 => (1_u8..20).prop_map(Step::Publish),
        1 => Just(Step::Get),
        3 => Just(Step::AckAll),
        1 => Just(Step::Declare),
        6 => any::<u32>().prop_map(Step::Deliver),
        1 => Just(Step::LoseBatches),
        2 => Just(Step::ChangeLeaders),
        2 => (1_u16..1_500).prop_map(Step::Tick),
    ];
    prop::collection::vec(step, 1..60)
}

/// Passes input to a connection without delivering anything in transit.
fn input(broker: &mut Broker, at: usize, bytes: &BytesMut) {
    let mut buffer = bytes.clone();
    let core = &mut broker.clients[at].core;
    core.begin_turn(broker.now_ms);
    let len = buffer.len();
    core.process_input(&mut buffer, len);
    broker.turn();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// Whatever is lost between the session and the queue, each publish is stored once, is
    /// confirmed, and reaches the consumer once and in order.
    #[test]
    fn nothing_is_lost_or_duplicated(steps in steps()) {
        let mut broker = Broker::new();
        let at = broker.channel();
        broker.send(at, 1, &declare("q"));
        broker.send(at, 1, &declare("other"));
        broker.send(at, 1, &Method::ConfirmSelect { no_wait: true });
        broker.send(at, 1, &consume("q", "t", false));
        broker.send(at, 2, &Method::ChannelOpen {});
        broker.clients[at].received.clear();
        let mut published = 0_u32;
        let mut bodies = Vec::new();
        let mut acked = 0;
        let mut received = Vec::new();
        for step in steps.into_iter().chain([Step::ChangeLeaders]) {
            let mut bytes = BytesMut::new();
            match step {
                Step::Publish(count) => {
                    for _ in 0..count {
                        let body = published.to_be_bytes();
                        put_publish(&mut bytes, 1, "", "q", false, &Properties::default(), &body);
                        bodies.push(Bytes::copy_from_slice(&body));
                        published += 1;
                    }
                    input(&mut broker, at, &bytes);
                }
                Step::Get => {
                    put_method(&mut bytes, 2, &get("other", true));
                    input(&mut broker, at, &bytes);
                }
                Step::Declare => {
                    put_method(&mut bytes, 2, &declare("q"));
                    input(&mut broker, at, &bytes);
                }
                Step::AckAll => {
                    let last = delivered(&received).len() as u64;
                    if last > acked {
                        acked = last;
                        put_method(&mut bytes, 1, &Method::BasicAck { delivery_tag: last, multiple: true });
                        input(&mut broker, at, &bytes);
                    }
                }
                Step::Deliver(mask) => {
                    let mut n = 0;
                    broker.deliver(|_| { n += 1; mask >> (n % 32) & 1 == 0 });
                    broker.turn();
                }
                Step::LoseBatches => broker.lose_batches(),
                Step::ChangeLeaders => {
                    broker.change_leaders();
                    broker.turn();
                }
                Step::Tick(ms) => {
                    broker.now_ms += u64::from(ms);
                    let core = &mut broker.clients[at].core;
                    core.begin_turn(broker.now_ms);
                    core.with_session(Session::on_tick);
                    broker.turn();
                }
            }
            received.append(&mut broker.clients[at].received);
        }
        // From here on, nothing is lost.
        for _ in 0..10 {
            broker.tick(1_000);
            broker.change_leaders();
            broker.run();
        }
        received.append(&mut broker.clients[at].received);
        let mut confirmed = BTreeSet::new();
        let mut low = 1;
        for received in &received {
            match received {
                Received::Method(1, Method::BasicAck { delivery_tag, multiple }) => {
                    if *multiple {
                        confirmed.extend(low..=*delivery_tag);
                        low = low.max(delivery_tag + 1);
                    } else {
                        prop_assert!(confirmed.insert(*delivery_tag));
                    }
                }
                Received::Method(1, Method::BasicNack { .. }) => prop_assert!(false, "refused"),
                Received::Method(_, Method::ChannelClose { reply_text, .. } | Method::ConnectionClose { reply_text, .. }) => {
                    prop_assert!(false, "{}", reply_text);
                }
                _ => {}
            }
        }
        prop_assert!(confirmed.iter().copied().eq(1..=u64::from(published)), "confirmed {:?}", confirmed);
        let delivered: Vec<_> = delivered(&received).into_iter().map(|(_, body)| body).collect();
        prop_assert_eq!(delivered, bodies);
        prop_assert_eq!(broker.stats("q").ready_count, 0);
        prop_assert_eq!(broker.stats("q").unacked_count, u64::from(published) - acked);
    }
}

#[test]
fn the_end_of_a_consumer_is_not_taken_for_the_answer_to_the_next_request() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.call(at, 1, &declare("a"));
    broker.call(at, 1, &declare("b"));
    broker.call(at, 1, &consume("a", "a", false));
    broker.permit(".*", ".*", "b");
    broker.clients[at]
        .core
        .with_session(|session| session.renew_token(b"", false));
    let answers = broker.call(at, 1, &consume("b", "b", false));
    assert!(
        matches!(
            answers[..],
            [Method::BasicCancel { .. }, _, Method::BasicConsumeOk { .. }]
        ),
        "{answers:?}"
    );
}

/// The protocol does not know the channel, so it takes no deliveries, like AMQP 1.0 behind a closed
/// window.
#[test]
fn a_link_that_its_queue_cancels_gives_back_all_its_messages() {
    let mut broker = Broker::new();
    let at = broker.channel();
    let mut quorum = declare("q");
    if let Method::QueueDeclare { arguments, .. } = &mut quorum {
        arguments.insert("x-queue-type", Value::LongStr("quorum".into()));
        arguments.insert("x-consumer-timeout", Value::I64(60_000));
    }
    broker.call(at, 1, &quorum);
    let wanted = ConsumeOptions {
        has_link_credit: true,
        ..ConsumeOptions::default()
    };
    let session = broker.clients[at].core.session_mut();
    let channel = session.open_channel(2, true).expect("a channel");
    let id = session
        .consume(channel, "q", "link", wanted)
        .expect("a valid consumer");
    session.set_link_credit(id, 9, false, false);
    for (passed_ms, ready) in [(0, 0), (60_000, 0), (10_000, 3)] {
        broker.now_ms += passed_ms;
        broker.bytes(at, &publishes(1, "q", 1));
        assert_eq!(broker.stats("q").ready_count, ready);
    }
}

#[test]
fn on_a_lagging_node_requests_wait_for_earlier_changes_and_settlements_do_not() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.call(at, 1, &declare("jobs"));
    broker.publish(at, 1, "", "jobs", b"job");
    broker.call(at, 1, &get("jobs", false));
    broker.view.set_log_indexes(7, 6);
    broker.send(
        at,
        1,
        &Method::BasicReject {
            delivery_tag: 1,
            requeue: true,
        },
    );
    broker.feed(at, &publishes(1, "jobs", 10));
    assert_eq!(broker.stats("jobs").ready_count, 1);
    assert_eq!(
        broker.clients[at].core.session().pause_reason(),
        Some(PauseReason::Metadata)
    );
    // A later change does not prolong the wait.
    broker.view.set_log_indexes(8, 7);
    broker.tick(100);
    assert!(broker.clients[at].core.has_unfinished_work());
    broker.feed(at, &[]);
    assert_eq!(broker.stats("jobs").ready_count, 2);
}
