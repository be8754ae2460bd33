//! Handshake, tuning, faults, and how channels and connections end.

use warren_codec::amqp091::{Method, Properties, Value, frame};
use warren_machines::metadata::Change;
use warren_proto::NodeId;
use warren_session::session::{DriveSession as _, Limits, Protocol as _, Session};

use super::Broker;
use crate::connection::handshake;
use warren_testkit::harness::{
    Received, bind_to_fanout, consume, declare, declare_exclusive, put_publish, short, start_ok,
};

pub(super) fn close_text(methods: &[Method]) -> (u16, String) {
    match methods {
        [
            ..,
            Method::ConnectionClose {
                reply_code,
                reply_text,
                ..
            }
            | Method::ChannelClose {
                reply_code,
                reply_text,
                ..
            },
        ] => (*reply_code, reply_text.as_str().to_owned()),
        other => panic!("not closed: {other:?}"),
    }
}

#[test]
fn connection_start_presents_the_broker_as_rabbitmq() {
    let mut broker = Broker::new();
    let at = broker.connect();
    broker.bytes(at, &frame::PROTOCOL_HEADER);
    let [
        Method::ConnectionStart {
            server_properties,
            mechanisms,
            ..
        },
    ] = &broker.clients[at].methods()[..]
    else {
        panic!("no connection.start");
    };
    assert_eq!(
        server_properties.get("product").and_then(Value::as_str),
        Some("RabbitMQ")
    );
    assert_eq!(&mechanisms[..], b"PLAIN AMQPLAIN");
}

#[test]
fn an_unknown_protocol_header_is_answered_with_the_supported_one() {
    let mut broker = Broker::new();
    let at = broker.connect();
    broker.bytes(at, b"AMQP\x03\x01\x00\x00");
    assert_eq!(
        broker.clients[at].received,
        [Received::Header(frame::PROTOCOL_HEADER)]
    );
    assert!(broker.clients[at].core.session().is_finished());
}

#[test]
fn a_wrong_password_closes_with_access_refused() {
    let mut broker = Broker::new();
    let at = broker.connect();
    broker.bytes(at, &frame::PROTOCOL_HEADER);
    let methods = broker.call(at, 0, &start_ok("PLAIN", b"\0guest\0wrong"));
    let text = "ACCESS_REFUSED - Login was refused using authentication mechanism PLAIN. \
                For details see the broker logfile.";
    assert_eq!(close_text(&methods), (403, text.to_owned()));
}

#[test]
fn tune_ok_must_be_within_the_offered_limits() {
    let check = |channel_max, frame_max, expected: Result<(u16, u32), &str>| {
        let tuned = handshake::negotiate_limits(&Limits::default(), channel_max, frame_max);
        let tuned = tuned
            .map(|tuned| (tuned.channel_max, tuned.frame_max))
            .map_err(|fault| fault.text);
        assert_eq!(tuned, expected.map_err(str::to_owned));
    };
    check(2047, 131_072, Ok((2047, 131_072)));
    check(1, 4096, Ok((1, 4096)));
    check(
        2047,
        100,
        Err("negotiated frame_max = 100 is lower than the minimum allowed value (4096)"),
    );
    check(
        2047,
        0,
        Err(
            "negotiated frame_max = 0 (no limit) is higher than the maximum allowed value (131072)",
        ),
    );
    check(
        5000,
        131_072,
        Err("negotiated channel_max = 5000 is higher than the maximum allowed value (2047)"),
    );
}

#[test]
fn an_unknown_vhost_is_not_opened() {
    let mut broker = Broker::new();
    let at = broker.connect();
    broker.bytes(at, &frame::PROTOCOL_HEADER);
    broker.send(at, 0, &start_ok("PLAIN", b"\0guest\0guest"));
    broker.send(
        at,
        0,
        &Method::ConnectionTuneOk {
            channel_max: 10,
            frame_max: 8192,
            heartbeat: 0,
        },
    );
    let methods = broker.call(
        at,
        0,
        &Method::ConnectionOpen {
            virtual_host: short("nowhere"),
        },
    );
    assert_eq!(
        close_text(&methods),
        (530, "NOT_ALLOWED - vhost nowhere not found".to_owned())
    );
}

#[test]
fn the_handshake_has_a_timeout() {
    let mut broker = Broker::new();
    let at = broker.connect();
    broker.tick(9_999);
    assert!(!broker.clients[at].core.session().is_finished());
    broker.tick(1);
    assert!(broker.clients[at].core.session().is_finished());
}

#[test]
fn faults_close_the_channel_or_the_connection() {
    let check = |method: &Method, expected: (u16, &str)| {
        let mut broker = Broker::new();
        let at = broker.channel();
        broker.send(at, 1, &declare("q"));
        broker.send(at, 1, &consume("q", "t", false));
        let methods = broker.call(at, 1, method);
        let hard = matches!(methods.last(), Some(Method::ConnectionClose { .. }));
        let (code, text) = close_text(&methods);
        assert_eq!((code, text.as_str()), expected);
        assert_eq!(hard, ![403, 404, 405, 406].contains(&code), "{text}");
    };
    check(
        &Method::BasicAck {
            delivery_tag: 7,
            multiple: false,
        },
        (406, "PRECONDITION_FAILED - unknown delivery tag 7"),
    );
    check(
        &consume("q", "t", false),
        (530, "NOT_ALLOWED - attempt to reuse consumer tag 't'"),
    );
    check(
        &consume("none", "u", false),
        (404, "NOT_FOUND - no queue 'none' in vhost '/'"),
    );
    check(
        &Method::ChannelOpen {},
        (504, "CHANNEL_ERROR - second 'channel.open' seen"),
    );
    check(
        &Method::BasicQos {
            prefetch_size: 5,
            prefetch_count: 0,
            global: false,
        },
        (540, "NOT_IMPLEMENTED - prefetch_size!=0 (5)"),
    );
    check(
        &Method::BasicRecover { requeue: false },
        (540, "NOT_IMPLEMENTED - requeue=false"),
    );
    check(
        &Method::ChannelFlow { active: false },
        (540, "NOT_IMPLEMENTED - active=false"),
    );
    check(
        &declare("amq.x"),
        (
            403,
            "ACCESS_REFUSED - queue name 'amq.x' contains reserved prefix 'amq.*'",
        ),
    );
    check(
        &Method::QueueDelete {
            queue: short("q"),
            if_unused: true,
            if_empty: false,
            no_wait: false,
        },
        (406, "PRECONDITION_FAILED - queue 'q' in vhost '/' in use"),
    );
    check(
        &Method::BasicPublish {
            exchange: short(""),
            routing_key: short("q"),
            mandatory: false,
            immediate: true,
        },
        (540, "NOT_IMPLEMENTED - immediate=true"),
    );
    // In a passive declaration, an empty name does not stand for the last declared queue.
    check(
        &Method::QueueDeclare {
            queue: short(""),
            passive: true,
            durable: false,
            exclusive: false,
            auto_delete: false,
            no_wait: false,
            arguments: warren_codec::amqp091::Table::new(),
        },
        (404, "NOT_FOUND - no queue '' in vhost '/'"),
    );
    for misplaced in [
        Method::ConnectionClose {
            reply_code: 200,
            reply_text: short("bye"),
            class_id: 0,
            method_id: 0,
        },
        Method::ConnectionOpen {
            virtual_host: short("/"),
        },
        Method::ChannelCloseOk {},
        Method::BasicGetEmpty {},
        Method::ConfirmSelectOk {},
    ] {
        check(&misplaced, (503, "COMMAND_INVALID - unimplemented method"));
    }
}

#[test]
fn a_heartbeat_is_empty_and_on_channel_0() {
    for (bytes, code) in [
        (&b"\x08\0\0\0\0\0\x03abc\xCE"[..], 501),
        (&b"\x08\0\x01\0\0\0\0\xCE"[..], 505),
    ] {
        let mut broker = Broker::new();
        let at = broker.channel();
        broker.clients[at].received.clear();
        broker.bytes(at, bytes);
        assert_eq!(close_text(&broker.clients[at].methods()).0, code);
    }
}

#[test]
fn a_channel_that_was_never_opened_closes_the_connection() {
    let mut broker = Broker::new();
    let at = broker.client();
    let methods = broker.call(at, 3, &declare("q"));
    assert_eq!(
        close_text(&methods),
        (504, "CHANNEL_ERROR - expected 'channel.open'".to_owned())
    );
    let methods = broker.call(at, 0, &Method::ConnectionCloseOk {});
    assert!(methods.is_empty());
    assert!(broker.clients[at].core.session().is_finished());
}

#[test]
fn permissions_are_checked_first() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.permit("^a", "^b", "^c");
    let methods = broker.call(at, 1, &declare("b"));
    let text =
        "ACCESS_REFUSED - configure access to queue 'b' in vhost '/' refused for user 'guest'";
    assert_eq!(close_text(&methods), (403, text.to_owned()));
    broker.send(at, 1, &Method::ChannelCloseOk {});
    broker.send(at, 1, &Method::ChannelOpen {});
    assert!(matches!(
        broker.call(at, 1, &declare("a"))[..],
        [Method::QueueDeclareOk { .. }]
    ));
    let mut bytes = bytes::BytesMut::new();
    put_publish(&mut bytes, 1, "", "a", false, &Properties::default(), b"x");
    broker.bytes(at, &bytes);
    let text = "ACCESS_REFUSED - write access to exchange 'amq.default' in vhost '/' refused for user 'guest'";
    assert_eq!(
        close_text(&broker.clients[at].methods()),
        (403, text.to_owned())
    );
}

#[test]
fn closing_a_channel_requeues_its_messages() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.send(at, 1, &declare("q"));
    broker.send(at, 1, &consume("q", "", false));
    for body in ["1", "2", "3"] {
        broker.publish(at, 1, "", "q", body.as_bytes());
    }
    assert_eq!(broker.stats("q").unacked_count, 3);
    let close = Method::ChannelClose {
        reply_code: 200,
        reply_text: short("bye"),
        class_id: 0,
        method_id: 0,
    };
    assert_eq!(broker.call(at, 1, &close), [Method::ChannelCloseOk {}]);
    let stats = broker.stats("q");
    assert_eq!(
        (stats.ready_count, stats.unacked_count, stats.consumer_count),
        (3, 0, 0)
    );
    // The channel number can be used again, and the messages are redelivered in their original
    // order.
    broker.send(at, 1, &Method::ChannelOpen {});
    broker.clients[at].received.clear();
    broker.send(at, 1, &consume("q", "", false));
    let bodies: Vec<_> = broker.clients[at]
        .received
        .iter()
        .filter_map(|received| match received {
            Received::Content(
                1,
                Method::BasicDeliver {
                    redelivered: true, ..
                },
                _,
                body,
            ) => Some(body.clone()),
            _ => None,
        })
        .collect();
    assert_eq!(bodies, ["1", "2", "3"]);
}

#[test]
fn exclusive_queues_are_deleted_before_close_ok() {
    let mut broker = Broker::new();
    let at = broker.channel();
    let other = broker.channel();
    let exclusive = Method::QueueDeclare {
        queue: short(""),
        passive: false,
        durable: false,
        exclusive: true,
        auto_delete: false,
        no_wait: false,
        arguments: warren_codec::amqp091::Table::new(),
    };
    let [Method::QueueDeclareOk { queue, .. }] = &broker.call(at, 1, &exclusive)[..] else {
        panic!("not declared");
    };
    assert!(
        queue.starts_with("amq.gen-") && queue.len() == 30,
        "{queue}"
    );
    let methods = broker.call(other, 1, &consume(queue, "", false));
    assert_eq!(close_text(&methods).0, 405);
    let close = Method::ConnectionClose {
        reply_code: 200,
        reply_text: short("bye"),
        class_id: 0,
        method_id: 0,
    };
    assert_eq!(broker.call(at, 0, &close), [Method::ConnectionCloseOk {}]);
    assert!(broker.view.queue("/", queue).is_none());
    assert!(broker.clients[at].core.session().is_finished());
}

#[test]
fn publishes_of_a_lost_connection_still_reach_their_queue() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.send(at, 1, &declare("q"));
    broker.wire.is_full = true;
    broker.publish(at, 1, "", "q", b"late");
    broker.clients[at].core.begin_turn(broker.now_ms);
    broker.clients[at]
        .core
        .with_session(Session::on_connection_lost);
    broker.run();
    assert!(!broker.clients[at].core.session().is_finished());
    broker.wire.is_full = false;
    broker.tick(20);
    assert_eq!(broker.stats("q").ready_count, 1);
    assert_eq!(broker.stats("q").session_count, 0);
    assert!(broker.clients[at].core.session().is_finished());
}

#[test]
fn an_exclusive_queue_is_deleted_even_if_its_connection_ends_during_the_declaration() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.holds_changes = true;
    broker.send(at, 1, &declare_exclusive("q"));
    broker.lose(at);
    assert!(
        !broker.clients[at].core.session().is_finished(),
        "the declaration has no outcome"
    );
    broker.apply_held_changes();
    assert!(broker.view.queue("/", "q").is_none());
    assert!(broker.clients[at].core.session().is_finished());
}

#[test]
fn a_connection_does_not_wait_forever_for_the_outcome_of_a_change() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.holds_changes = true;
    broker.send(at, 1, &declare_exclusive("q"));
    let close = Method::ConnectionClose {
        reply_code: 200,
        reply_text: short("bye"),
        class_id: 0,
        method_id: 0,
    };
    assert_eq!(broker.call(at, 0, &close), []);
    broker.tick(10_000);
    assert_eq!(broker.clients[at].methods(), [Method::ConnectionCloseOk {}]);
    assert!(broker.clients[at].core.session().is_finished());
}

#[test]
fn a_deleted_queue_cancels_its_consumers() {
    let mut broker = Broker::new();
    let at = broker.channel();
    let other = broker.channel();
    broker.send(at, 1, &declare("q"));
    broker.send(at, 1, &consume("q", "t", false));
    broker.clients[at].received.clear();
    let delete = Method::QueueDelete {
        queue: short("q"),
        if_unused: false,
        if_empty: false,
        no_wait: false,
    };
    assert_eq!(
        broker.call(other, 1, &delete),
        [Method::QueueDeleteOk { message_count: 0 }]
    );
    assert_eq!(
        broker.clients[at].methods(),
        [Method::BasicCancel {
            consumer_tag: short("t"),
            no_wait: true
        }]
    );
    assert_eq!(
        broker.call(other, 1, &delete),
        [Method::QueueDeleteOk { message_count: 0 }]
    );
}

#[test]
fn a_queue_that_is_deleted_during_its_redeclaration_is_created_again() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.send(at, 1, &declare("q"));
    let old = broker.view.queue("/", "q").expect("it is declared").group;
    broker.clients[at].received.clear();
    broker.wire.is_full = true;
    broker.send(at, 1, &declare("q"));
    broker.change(Change::DeleteQueue { group: old });
    broker.wire.is_full = false;
    broker.run();
    let declared = Method::QueueDeclareOk {
        queue: short("q"),
        message_count: 0,
        consumer_count: 0,
    };
    assert_eq!(broker.clients[at].methods(), [declared]);
    let queue = broker.view.queue("/", "q").expect("it is declared");
    assert_ne!(queue.group, old);
    assert_eq!(queue.replicas(), [NodeId(1)]);
}

#[test]
fn consuming_from_a_queue_that_has_just_ended_fails_with_not_found() {
    let mut broker = Broker::new();
    let at = broker.channel();
    let other = broker.channel();
    broker.send(at, 1, &declare("q"));
    // The queue's state machine has ended, but the metadata still contain the queue.
    broker.holds_changes = true;
    let delete = Method::QueueDelete {
        queue: short("q"),
        if_unused: false,
        if_empty: false,
        no_wait: false,
    };
    broker.keeps_ended_queues = true;
    broker.send(at, 1, &delete);
    let methods = broker.call(other, 1, &consume("q", "t", false));
    assert_eq!(
        close_text(&methods),
        (404, "NOT_FOUND - no queue 'q' in vhost '/'".to_owned())
    );
}

#[test]
fn a_publish_to_a_queue_that_has_just_ended_is_nacked_unless_another_queue_holds_it() {
    let mut broker = Broker::new();
    let at = broker.channel();
    let publisher = broker.channel();
    for queue in ["q", "other"] {
        broker.send(at, 1, &declare(queue));
        broker.send(at, 1, &bind_to_fanout(queue));
    }
    broker.call(publisher, 1, &Method::ConfirmSelect { no_wait: false });
    // The queue's state machine ends, but the metadata still contain the queue.
    broker.holds_changes = true;
    broker.keeps_ended_queues = true;
    let delete = Method::QueueDelete {
        queue: short("q"),
        if_unused: false,
        if_empty: false,
        no_wait: false,
    };
    broker.send(at, 1, &delete);
    broker.publish(publisher, 1, "", "q", b"1");
    let methods = broker.clients[publisher].methods();
    assert!(
        matches!(
            methods[..],
            [Method::BasicNack {
                delivery_tag: 1,
                ..
            }]
        ),
        "{methods:?}"
    );
    broker.publish(publisher, 1, "amq.fanout", "", b"2");
    let methods = broker.clients[publisher].methods();
    assert!(
        matches!(
            methods[..],
            [Method::BasicAck {
                delivery_tag: 2,
                ..
            }]
        ),
        "{methods:?}"
    );
}

#[test]
fn a_publish_is_unroutable_after_the_connection_has_ended_its_auto_delete_queue() {
    let mut broker = Broker::new();
    let at = broker.channel();
    let mut request = declare("q");
    if let Method::QueueDeclare { auto_delete, .. } = &mut request {
        *auto_delete = true;
    }
    broker.send(at, 1, &request);
    broker.publish(at, 1, "", "q", b"caches the route");
    broker.send(at, 1, &consume("q", "t", false));
    broker.holds_changes = true;
    broker.keeps_ended_queues = true;
    let cancel = Method::BasicCancel {
        consumer_tag: short("t"),
        no_wait: false,
    };
    broker.send(at, 1, &cancel);
    broker.call(at, 1, &Method::ConfirmSelect { no_wait: false });
    broker.publish(at, 1, "", "q", b"1");
    let methods = broker.clients[at].methods();
    assert!(
        matches!(methods[..], [Method::BasicAck { .. }]),
        "{methods:?}"
    );
    assert!(broker.view.queue("/", "q").is_some());
}

#[test]
fn an_auto_delete_queue_is_deleted_with_its_last_consumer() {
    let mut broker = Broker::new();
    let at = broker.channel();
    let Method::QueueDeclare {
        queue,
        passive,
        durable,
        exclusive,
        no_wait,
        arguments,
        ..
    } = declare("q")
    else {
        panic!("a declaration");
    };
    let auto_delete = true;
    broker.send(
        at,
        1,
        &Method::QueueDeclare {
            queue,
            passive,
            durable,
            exclusive,
            auto_delete,
            no_wait,
            arguments,
        },
    );
    broker.send(at, 1, &consume("q", "t", false));
    let cancel = Method::BasicCancel {
        consumer_tag: short("t"),
        no_wait: false,
    };
    assert_eq!(
        broker.call(at, 1, &cancel),
        [Method::BasicCancelOk {
            consumer_tag: short("t")
        }]
    );
    assert!(broker.view.queue("/", "q").is_none());
}

#[test]
fn a_client_that_does_not_read_its_output_counts_as_dead() {
    let mut broker = Broker::new();
    broker.limits.output_bytes_max = 100_000;
    let publisher = broker.channel();
    broker.send(publisher, 1, &declare("q"));
    for _ in 0..3 {
        broker.publish(publisher, 1, "", "q", &[0; 50_000]);
    }
    let at = broker.client_with(10);
    broker.send(at, 1, &Method::ChannelOpen {});
    broker.clients[at].is_not_reading = true;
    broker.send(at, 1, &consume("q", "t", false));
    assert!(
        !broker.clients[at].core.session().wants_input(),
        "its output is full"
    );
    broker.tick(19_000);
    assert!(!broker.clients[at].core.session().is_finished());
    broker.tick(1_000);
    assert!(broker.clients[at].core.session().is_finished());
    assert_eq!(broker.stats("q").ready_count, 3);
}

#[test]
fn heartbeats_are_not_missed_while_the_socket_is_not_read() {
    let mut broker = Broker::new();
    broker.limits.unapplied_bytes_max = 100;
    let at = broker.client_with(10);
    broker.send(at, 1, &Method::ChannelOpen {});
    broker.send(at, 1, &declare("q"));
    broker.wire.is_full = true;
    broker.publish(at, 1, "", "q", &[0; 1_000]);
    assert!(!broker.clients[at].core.session().wants_input());
    broker.tick(19_000);
    broker.tick(19_000);
    assert!(!broker.clients[at].core.session().is_finished());
    broker.wire.is_full = false;
    broker.tick(100);
    assert!(broker.clients[at].core.session().wants_input());
    broker.tick(19_000);
    assert!(
        !broker.clients[at].core.session().is_finished(),
        "its socket was not read until now"
    );
    broker.tick(1_000);
    assert!(broker.clients[at].core.session().is_finished());
}

#[test]
fn missed_heartbeats_end_the_connection() {
    let mut broker = Broker::new();
    let at = broker.client_with(10);
    broker.tick(19_000);
    assert!(!broker.clients[at].core.session().is_finished());
    broker.bytes(at, &[8, 0, 0, 0, 0, 0, 0, 0xCE]);
    broker.tick(19_000);
    assert!(!broker.clients[at].core.session().is_finished());
    broker.tick(1_000);
    assert!(broker.clients[at].core.session().is_finished());
}
