//! Limits on connections and channels, which include the counts of other nodes, and on consumers.

use bytes::BytesMut;
use warren_codec::amqp091::frame::PROTOCOL_HEADER;
use warren_codec::amqp091::{Method, put_method};
use warren_machines::metadata::{Change, Limits};
use warren_session::session::consume::ConsumeOptions;
use warren_session::session::counts::LimitUsage;
use warren_session::session::{Completion, DriveSession as _, Protocol as _, Session};

use super::Broker;
use super::lifecycle::close_text;
use warren_testkit::harness::{consume, declare, short, start_ok};

fn limits(name: &str, max: i64) -> Limits {
    [(name.to_owned(), max)].into_iter().collect()
}

fn limit_vhost(broker: &mut Broker, max: i64) {
    broker.change(Change::SetVhostLimits {
        vhost: "/".into(),
        limits: limits("max-connections", max),
    });
}

fn limit_user(broker: &mut Broker, name: &str, max: i64) {
    broker.change(Change::SetUserLimits {
        user: "guest".into(),
        limits: limits(name, max),
    });
}

/// Connects a client and sends connection.open. Returns the client and the methods that the broker
/// replied with.
fn open(broker: &mut Broker) -> (usize, Vec<Method>) {
    let at = broker.connect();
    broker.bytes(at, &PROTOCOL_HEADER);
    broker.send(at, 0, &start_ok("PLAIN", b"\0guest\0guest"));
    let tune = Method::ConnectionTuneOk {
        channel_max: 2047,
        frame_max: 131_072,
        heartbeat: 0,
    };
    broker.send(at, 0, &tune);
    let open = Method::ConnectionOpen {
        virtual_host: "/".into(),
    };
    let received = broker.call(at, 0, &open);
    (at, received)
}

#[test]
fn the_connection_limit_includes_all_nodes() {
    let mut broker = Broker::new();
    let first = broker.client();
    limit_vhost(&mut broker, 2);
    assert_eq!(open(&mut broker).1, [Method::ConnectionOpenOk {}]);
    let text = "NOT_ALLOWED - access to vhost '/' refused for user 'guest': connection limit (2) is reached";
    assert_eq!(close_text(&open(&mut broker).1), (530, text.to_owned()));
    // A closed connection no longer counts.
    broker.clients[first]
        .core
        .with_session(Session::on_connection_lost);
    broker.run();
    broker.other_nodes.vhost = 1;
    assert_eq!(close_text(&open(&mut broker).1), (530, text.to_owned()));
    broker.other_nodes.vhost = 0;
    assert_eq!(open(&mut broker).1, [Method::ConnectionOpenOk {}]);
    limit_vhost(&mut broker, -1);
    limit_user(&mut broker, "max-connections", 2);
    let text =
        "NOT_ALLOWED - connection refused for user 'guest': user connection limit (2) is reached";
    assert_eq!(close_text(&open(&mut broker).1), (530, text.to_owned()));
    assert_eq!(broker.counts.limit_usage("/", "guest").user, 2);
}

#[test]
fn input_waits_while_other_nodes_are_asked() {
    let mut broker = Broker::new();
    limit_vhost(&mut broker, 2);
    let at = broker.connect();
    broker.bytes(at, &PROTOCOL_HEADER);
    broker.send(at, 0, &start_ok("PLAIN", b"\0guest\0guest"));
    let mut input = BytesMut::new();
    let tune = Method::ConnectionTuneOk {
        channel_max: 2047,
        frame_max: 131_072,
        heartbeat: 0,
    };
    put_method(&mut input, 0, &tune);
    let open = Method::ConnectionOpen {
        virtual_host: "/".into(),
    };
    put_method(&mut input, 0, &open);
    put_method(&mut input, 1, &Method::ChannelOpen {});
    let core = &mut broker.clients[at].core;
    core.begin_turn(1);
    core.process_input(&mut input, 100);
    assert!(!input.is_empty() && !core.session().wants_input());
    assert_eq!(core.session_mut().take_effects().len(), 1);
    core.with_session(|session| {
        session.on_effect_completed(Completion::CountConnections(None, LimitUsage::default()))
    });
    core.process_input(&mut input, 0);
    assert!(input.is_empty());
    broker.run();
    let received = broker.clients[at].methods();
    assert!(
        received.ends_with(&[Method::ConnectionOpenOk {}, Method::ChannelOpenOk {}]),
        "{received:?}"
    );
}

#[test]
fn the_channel_limit_includes_all_nodes() {
    let mut broker = Broker::new();
    let at = broker.channel();
    limit_user(&mut broker, "max-channels", 3);
    assert_eq!(
        broker.call(at, 2, &Method::ChannelOpen {}),
        [Method::ChannelOpenOk {}]
    );
    broker.other_nodes.channels = 1;
    let text = "NOT_ALLOWED - number of channels opened for user 'guest' has reached the maximum allowed user limit of 3";
    let received = broker.call(at, 3, &Method::ChannelOpen {});
    assert_eq!(close_text(&received), (530, text.to_owned()));
    assert_eq!(
        broker.counts.limit_usage("/", "guest"),
        LimitUsage::default()
    );
}

#[test]
fn the_session_limits_the_consumers_of_each_channel() {
    let mut broker = Broker::new();
    broker.limits.consumers_per_channel_max = 2;
    let at = broker.channel();
    broker.call(at, 2, &Method::ChannelOpen {});
    broker.call(at, 1, &declare("q"));
    for (channel, tag) in [(1, "a"), (1, "b"), (2, "c")] {
        broker.call(at, channel, &consume("q", tag, false));
    }
    let refusal = |broker: &mut Broker, number: u16| {
        let core = &mut broker.clients[at].core;
        let channel = core.channels[&number].id();
        let checked = core
            .client
            .session
            .consume(channel, "q", "new", ConsumeOptions::default());
        checked.err().map(|refusal| refusal.text)
    };
    let text = "reached maximum (2) of consumers per channel";
    assert_eq!(refusal(&mut broker, 1).as_deref(), Some(text));
    assert_eq!(refusal(&mut broker, 2), None);
    let cancel = Method::BasicCancel {
        consumer_tag: short("a"),
        no_wait: false,
    };
    broker.call(at, 1, &cancel);
    assert_eq!(refusal(&mut broker, 1), None);
}
