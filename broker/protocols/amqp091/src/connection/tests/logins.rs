//! Users from outside the user table: permissions that a backend has to be asked for, expiry and
//! renewal.

use bytes::BytesMut;
use warren_codec::amqp091::{Method, Properties, Table, Value, frame, put_method};
use warren_directory::alarms::ActiveAlarms;
use warren_directory::directory::{DeletedObject, SessionEvent};
use warren_machines::auth::scopes::Scopes;
use warren_machines::auth::{
    BackendKind, DenialReason, PermissionCheck, PermissionSource, Principal,
};
use warren_machines::metadata::Access::{Configure, Write};
use warren_session::session::{DriveSession as _, Phase, Protocol as _};

use super::Broker;
use warren_testkit::harness::{
    TTL_MS, consume, declare, declare_exclusive, get, publishes, put_publish, remote, start_ok,
};

/// The namesake of the local user, who may do everything.
fn token(scopes: &str, expires_ms: u64) -> Principal {
    let rights = PermissionSource::Scopes(Scopes::parse(scopes.split(' '), |_| None));
    let expires_ms = Some(expires_ms);
    Principal {
        authn: BackendKind::OAuth2,
        rights,
        expires_ms,
        ..remote()
    }
}

/// A broker with the queues `q` and `r`, and a client with heartbeats and one channel.
fn start(principal: Principal) -> (Broker, usize) {
    let mut broker = Broker::new();
    let local = broker.channel();
    broker.call(local, 1, &declare("q"));
    broker.call(local, 1, &declare("r"));
    broker.accept(principal);
    let at = broker.client_with(600);
    broker.call(at, 1, &Method::ChannelOpen {});
    broker.questions.clear();
    (broker, at)
}

/// The code and text with which the broker has closed the channel or the connection.
fn closed(broker: &mut Broker, at: usize) -> String {
    match broker.clients[at].methods().last() {
        Some(
            Method::ChannelClose {
                reply_code,
                reply_text,
                ..
            }
            | Method::ConnectionClose {
                reply_code,
                reply_text,
                ..
            },
        ) => format!("{reply_code} {reply_text}"),
        other => format!("open after {other:?}"),
    }
}

fn update_secret() -> Method {
    Method::ConnectionUpdateSecret {
        new_secret: "new".into(),
        reason: "".into(),
    }
}

fn with_copies(count: usize) -> BytesMut {
    let mut headers = Table::new();
    let mut bytes = BytesMut::new();
    headers.insert(
        "BCC",
        Value::Array((0..count).map(|key| key.to_string().into()).collect()),
    );
    put_publish(
        &mut bytes,
        1,
        "amq.topic",
        "k",
        true,
        &Properties {
            headers: Some(headers),
            ..Properties::default()
        },
        b"",
    );
    bytes
}

#[test]
fn a_close_waits_behind_a_publish_that_waits_for_the_backend() {
    let (mut broker, at) = start(remote());
    broker.answer = None;
    let mut bytes = BytesMut::from(&publishes(3, "q", 50_000)[..]);
    put_method(
        &mut bytes,
        0,
        &Method::ConnectionClose {
            reply_code: 200,
            reply_text: "".into(),
            class_id: 0,
            method_id: 0,
        },
    );
    broker.feed(at, &bytes);
    let waiting = broker.clients[at].core.describe();
    assert_eq!(
        (&*waiting.flow_reason, broker.stats("q").ready_count),
        ("auth_backend", 0)
    );
    assert!(waiting.memory > 50_000 && !broker.clients[at].core.has_unfinished_work());
    broker.clients[at].is_not_reading = true;
    broker.tick(2_000_000);
    assert_eq!(
        broker.clients[at].core.session().output().len(),
        8,
        "a heartbeat"
    );
    broker.clients[at].is_not_reading = false;
    broker.answer_with(Ok(()));
    assert_eq!(
        (broker.stats("q").ready_count, broker.clients[at].methods()),
        (3, vec![Method::ConnectionCloseOk {}])
    );
    assert_eq!(
        broker.questions,
        [PermissionCheck::Exchange(Write, "amq.default".into())]
    );
}

#[test]
fn an_answer_after_the_end_does_nothing() {
    let (mut broker, at) = start(Principal {
        expires_ms: Some(100),
        ..remote()
    });
    broker.answer = None;
    broker.publish(at, 1, "", "q", b"");
    broker.tick(100);
    broker.answer_with(Ok(()));
    broker.send(at, 0, &Method::ConnectionCloseOk {});
    assert!(broker.stats("q").ready_count == 0 && broker.clients[at].core.session().is_finished());
}

#[test]
fn a_generated_name_is_the_one_that_was_asked_for() {
    let (mut broker, at) = start(remote());
    let [Method::QueueDeclareOk { queue, .. }] = &broker.call(at, 1, &declare_exclusive(""))[..]
    else {
        panic!("refused")
    };
    assert_eq!(
        broker.questions,
        [PermissionCheck::Queue(Configure, queue.to_string())]
    );
}

#[test]
fn only_a_disclosed_reason_reaches_the_client() {
    for (denial, end) in [
        (DenialReason::Refused("why".into()), ""),
        (
            DenialReason::RefusedWithPublicReason("why".into()),
            " by backend rabbit_auth_backend_http: why",
        ),
        (
            DenialReason::NoUsableAnswer("why".into()),
            ", backend rabbit_auth_backend_http returned an error",
        ),
    ] {
        let (mut broker, at) = start(remote());
        broker.answer_with(Err(denial));
        broker.send(at, 1, &consume("q", "c", false));
        let text =
            "403 ACCESS_REFUSED - read access to queue 'q' in vhost '/' refused for user 'guest'";
        assert_eq!(
            (closed(&mut broker, at), broker.stats("q").consumer_count),
            (format!("{text}{end}"), 0)
        );
    }
}

#[test]
fn routing_keys_are_asked_for_once_and_only_at_topic_exchanges() {
    let (mut broker, at) = start(remote());
    for key in (0..500).chain(0..500) {
        broker.publish(
            at,
            1,
            "amq.topic",
            &format!("sensors.{key}.temperature"),
            b"",
        );
        broker.publish(at, 1, "amq.direct", &key.to_string(), b"");
    }
    assert_eq!(broker.questions.len(), 502);
}

#[test]
fn a_message_with_more_keys_than_are_remembered_is_decided() {
    let (mut broker, at) = start(remote());
    broker.feed(at, &with_copies(4_000));
    assert!(matches!(
        broker.clients[at].methods()[..],
        [Method::BasicReturn { .. }]
    ));
    assert_eq!(broker.questions.len(), 4_002);
    assert!(broker.clients[at].core.describe().memory < 200_000);
    broker.publish(at, 1, "amq.topic", "k", b"");
    broker.answer_with(Err(DenialReason::NoUsableAnswer("down".into())));
    broker.feed(at, &with_copies(4_000));
    assert!(
        closed(&mut broker, at).contains("write access to topic") && broker.questions.len() < 4_020
    );
}

#[test]
fn an_outdated_grant_outlasts_an_outage_but_not_a_refusal() {
    let (mut broker, at) = start(remote());
    broker.publish(at, 1, "", "q", b"");
    for (denial, ready) in [
        (DenialReason::NoUsableAnswer("down".into()), 3),
        (DenialReason::Refused("no".into()), 5),
    ] {
        broker.tick(TTL_MS);
        broker.answer = None;
        broker.feed(at, &publishes(2, "q", 1));
        assert_eq!(broker.stats("q").ready_count, ready);
        broker.answer_with(Err(denial));
    }
    assert_eq!(broker.questions.len(), 3);
    broker.publish(at, 1, "", "q", b"");
    assert!(closed(&mut broker, at).starts_with("403") && broker.stats("q").ready_count == 5);
}

#[test]
fn a_connection_that_holds_nothing_ends_with_its_access_to_the_virtual_host() {
    let (mut broker, at) = start(remote());
    broker.admission = Err(DenialReason::Refused("no".into()));
    broker.tick(2 * TTL_MS);
    assert!(closed(&mut broker, at).starts_with("530"));
}

#[test]
fn a_request_does_not_rely_on_a_grant_that_has_long_been_unused() {
    let (mut broker, at) = start(remote());
    for answer in [Ok(()), Err(DenialReason::NoUsableAnswer("down".into()))] {
        broker.answer_with(answer);
        assert_eq!(
            broker.call(at, 1, &get("q", true)),
            [Method::BasicGetEmpty {}]
        );
        broker.tick(2 * TTL_MS);
    }
    broker.answer_with(Err(DenialReason::Refused("no".into())));
    broker.send(at, 1, &get("q", true));
    assert!(closed(&mut broker, at).starts_with("403"));
}

#[test]
fn a_publish_does_not_rely_on_a_grant_that_has_long_been_unused() {
    let (mut broker, at) = start(remote());
    broker.publish(at, 1, "", "q", b"");
    broker.tick(2 * TTL_MS);
    broker.answer_with(Err(DenialReason::Refused("no".into())));
    broker.publish(at, 1, "", "q", b"");
    assert!(closed(&mut broker, at).starts_with("403") && broker.stats("q").ready_count == 1);
}

#[test]
fn expiry_closes_idle_blocked_and_unopened_connections() {
    let (mut broker, blocked) = start(token("write:*/*", 5_000));
    let idle = broker.client();
    let unopened = broker.connect();
    broker.bytes(unopened, &frame::PROTOCOL_HEADER);
    broker.send(
        unopened,
        0,
        &start_ok("PLAIN", &[&b"\0\0"[..], &[b't'; 60_000]].concat()),
    );
    broker.set_alarms(ActiveAlarms {
        memory: true,
        ..ActiveAlarms::default()
    });
    broker.feed(blocked, &publishes(1, "q", 1));
    broker.tick(4_998);
    assert_eq!(broker.clients[idle].core.next_tick_at_ms(), Some(5_000));
    broker.tick(1);
    for at in [blocked, idle, unopened] {
        assert_eq!(
            closed(&mut broker, at),
            "320 CONNECTION_FORCED - credential expired"
        );
    }
}

#[test]
fn a_new_token_replaces_expiry_and_permissions() {
    let (mut broker, at) = start(token("read:*/* write:*/*/*", 5_000));
    broker.call(at, 1, &consume("q", "kept", false));
    broker.call(at, 1, &consume("r", "lost", false));
    broker.publish(at, 1, "amq.topic", "k", b"");
    broker.accept(token("read:*/q write:*/*/other", 9_000));
    let cancel = Method::BasicCancel {
        consumer_tag: "lost".into(),
        no_wait: true,
    };
    assert_eq!(
        broker.call(at, 0, &update_secret()),
        [cancel, Method::ConnectionUpdateSecretOk {}]
    );
    broker.tick(6_000);
    broker.publish(at, 1, "amq.topic", "k", b"");
    assert!(closed(&mut broker, at).contains("write access to topic 'k'"));
    broker.tick(3_000);
    assert!(closed(&mut broker, at).ends_with("credential expired"));
}

#[test]
fn a_consumer_that_is_starting_does_not_outlive_its_token() {
    let (mut broker, at) = start(token("read:*/*", 5_000));
    broker.accept(token("read:*/r", 9_000));
    let mut bytes = BytesMut::new();
    put_method(&mut bytes, 1, &consume("q", "c", false));
    put_method(&mut bytes, 0, &update_secret());
    broker.feed(at, &bytes);
    assert!(matches!(
        broker.clients[at].methods()[..],
        [
            Method::ChannelClose {
                reply_code: 403,
                ..
            },
            _
        ]
    ));
    assert_eq!(broker.stats("q").consumer_count, 0);
}

#[test]
fn a_token_that_does_not_fit_closes_the_connection() {
    let refused = "New secret was refused by one of the backends";
    for (new, text) in [
        (None, refused),
        (
            Some(Principal {
                name: "other".into(),
                ..token("read:*/*", 9_000)
            }),
            refused,
        ),
        (Some(token("read:*/*", 1)), refused),
        (
            Some(token("read:other/*", 9_000)),
            "access to vhost '/' refused for user 'guest'",
        ),
    ] {
        let (mut broker, at) = start(token("read:*/*", 5_000));
        broker.accepted = new;
        broker.send(at, 0, &update_secret());
        assert_eq!(closed(&mut broker, at), format!("530 NOT_ALLOWED - {text}"));
    }
}

#[test]
fn a_namesake_shares_nothing_with_the_local_user() {
    let (mut broker, at) = start(token("read:*/r", 5_000));
    let counted = broker.counts.limit_usage("/", "guest");
    assert_eq!((counted.vhost, counted.user, counted.channels), (2, 1, 1));
    broker.send(at, 1, &get("q", true));
    assert!(closed(&mut broker, at).starts_with("403"));
    let after = broker.clients.iter_mut().map(|client| {
        client.core.with_session(|session| {
            session.on_event(SessionEvent::UserOrVhostDeleted(DeletedObject::User(
                "guest".into(),
            )))
        });
        (client.core.describe().realm, client.core.session().phase())
    });
    assert_eq!(
        after.collect::<Vec<_>>(),
        [
            (BackendKind::Internal, Phase::Closing),
            (BackendKind::OAuth2, Phase::Running)
        ]
    );
}
