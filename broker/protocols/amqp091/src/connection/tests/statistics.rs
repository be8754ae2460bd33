//! Connections and queues both count what clients do, and their counts agree.

use bytes::BytesMut;
use warren_codec::amqp091::{Method, Properties};
use warren_directory::statistics::{ExchangeMessages, Messages, QueueReport, SessionReport};
use warren_replicas::queue::report::build_queue_report;
use warren_session::session::DriveSession as _;

use super::Broker;
use warren_testkit::harness::{ack, consume, declare, get, put_publish, short};

fn reported(broker: &mut Broker, at: usize) -> SessionReport {
    broker.now_ms += 1_000;
    let core = &mut broker.clients[at].core;
    core.begin_turn(broker.now_ms);
    core.take_statistics_report()
        .expect("there is something to report")
}

fn requeue(delivery_tag: u64) -> Method {
    Method::BasicNack {
        delivery_tag,
        multiple: false,
        requeue: true,
    }
}

#[test]
fn connection_and_queue_count_the_same() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.send(at, 1, &declare("q"));
    broker.send(at, 1, &Method::ConfirmSelect { no_wait: true });
    for _ in 0..6 {
        broker.publish(at, 1, "", "q", b"message");
    }
    broker.publish(at, 1, "amq.direct", "nowhere", b"dropped");
    let mut bytes = BytesMut::new();
    put_publish(
        &mut bytes,
        1,
        "amq.direct",
        "nowhere",
        true,
        &Properties::default(),
        b"returned",
    );
    broker.bytes(at, &bytes);
    broker.send(at, 1, &get("q", true));
    broker.send(at, 1, &get("q", false));
    broker.send(at, 1, &ack(2));
    broker.send(at, 1, &get("q", false));
    broker.send(at, 1, &requeue(3));
    // Four messages are left for the two consumers.
    broker.send(at, 1, &consume("q", "manual", false));
    broker.send(at, 1, &ack(4));
    broker.send(at, 1, &ack(5));
    broker.send(at, 1, &get("q", true));
    let stopped = Method::BasicCancel {
        consumer_tag: short("manual"),
        no_wait: true,
    };
    broker.send(at, 1, &stopped);
    broker.send(at, 1, &requeue(6));
    broker.send(at, 1, &consume("q", "automatic", true));
    broker.tick(1);

    let expected = Messages {
        publish: 6,
        deliver: 4,
        deliver_no_ack: 1,
        get: 2,
        get_no_ack: 1,
        get_empty: 1,
        deliver_get: 8,
        redeliver: 2,
        ack: 3,
        ..Messages::default()
    };
    assert_eq!(
        build_queue_report(broker.machine("q"), QueueReport::default()).messages,
        expected
    );
    let first = reported(&mut broker, at);
    let publisher = Messages {
        publish: 8,
        confirm: 8,
        return_unroutable: 1,
        drop_unroutable: 1,
        ..expected
    };
    assert_eq!(first.counters.messages, publisher);
    assert_eq!(
        (first.churn.channel_created, first.churn.queue_declared),
        (1, 1)
    );
    let mut exchanges = Vec::from_iter(first.exchanges);
    exchanges.sort_by(|one, other| one.0.cmp(&other.0));
    let default = ExchangeMessages {
        publish_in: 6,
        publish_out: 6,
        confirm: 6,
        ..ExchangeMessages::default()
    };
    let direct = ExchangeMessages {
        publish_in: 2,
        confirm: 2,
        return_unroutable: 1,
        drop_unroutable: 1,
        ..ExchangeMessages::default()
    };
    assert_eq!(
        exchanges,
        [("".into(), default), ("amq.direct".into(), direct)]
    );

    // The connection's counts include those of its closed channels.
    let close = Method::ChannelClose {
        reply_code: 200,
        reply_text: short(""),
        class_id: 0,
        method_id: 0,
    };
    broker.send(at, 1, &close);
    broker.send(at, 2, &Method::ChannelOpen {});
    broker.publish(at, 2, "", "q", b"message");
    let second = reported(&mut broker, at);
    assert_eq!(
        (second.churn.channel_created, second.churn.channel_closed),
        (1, 1)
    );
    assert_eq!(
        first.counters.messages.publish + second.counters.messages.publish,
        9
    );
    assert_eq!(second.channels.len(), 1);
    assert_eq!(second.channels[0].messages.publish, 1);
}

#[test]
fn an_idle_connection_reports_nothing_and_needs_no_timer() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.limits.heartbeat_s = 0;
    reported(&mut broker, at);
    for _ in 0..3 {
        broker.now_ms += 5_000;
        let core = &mut broker.clients[at].core;
        core.begin_turn(broker.now_ms);
        assert!(core.take_statistics_report().is_none());
        assert_eq!(core.next_tick_at_ms(), None);
    }
}
