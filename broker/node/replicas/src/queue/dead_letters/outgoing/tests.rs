use warren_machines::base::LogRef;
use warren_model::types::Properties;
use warren_proto::record::{
    BatchWriter, Command, MessageOrigin, Publish, SessionId, decode_batches, put_short_string,
};

use warren_model::types::ShortStr;

use super::*;

const DEATHS: &str = "x-death";

fn field<'a>(death: &'a Table, name: &str) -> &'a str {
    death.get(name).and_then(Value::as_str).unwrap_or_default()
}

fn long_str(text: &str) -> Value {
    text.to_owned().into()
}

fn encode(publish: &Publish<'_>) -> Bytes {
    let mut payload = bytes::BytesMut::new();
    publish.encode(&mut payload);
    payload.freeze()
}

/// The payload that a target queue stores for `letter`, which was built from `payload`.
fn sent(letter: &OutgoingMessage<'_>, exchange: &str, payload: &Bytes) -> Bytes {
    encode(&Publish {
        origin: Some(MessageOrigin::default()),
        ttl_ms: letter.ttl_ms,
        ..letter.to_publish(exchange.as_bytes(), payload).as_publish()
    })
}

/// The properties that a consumer gets.
fn received(payload: &Bytes) -> Properties {
    let message = Message::read(payload).expect("a message");
    Properties::decode(&Bytes::copy_from_slice(&message.encoded_properties(None)))
        .expect("well formed")
}

/// A message that was published to exchange `x` with routing key `k`, as stored in a queue's log.
fn payload(
    headers: Option<Table>,
    expiration: Option<&'static str>,
    bcc: &[&str],
    origin: bool,
) -> Bytes {
    let properties = Properties {
        headers,
        message_id: Some(ShortStr::from("id")),
        expiration: expiration.map(ShortStr::from),
        ..Properties::default()
    };
    let mut hidden = Vec::new();
    for key in bcc.iter() {
        put_short_string(&mut hidden, key.as_bytes());
    }
    let mut batch = BatchWriter::new(SessionId::default(), 1);
    batch.publish(&Publish {
        exchange: b"x",
        routing_key: b"k",
        properties: &properties.to_bytes(),
        bcc: &hidden,
        origin: origin.then_some(MessageOrigin::default()),
        body: &[Bytes::from_static(b"body")],
        ..Publish::default()
    });
    let bytes = batch.finish();
    let batch = decode_batches(&bytes)
        .next()
        .expect("a batch")
        .expect("as written");
    match batch.commands().next() {
        Some(Ok(Command::Publish { payload, .. })) => bytes.slice_ref(payload),
        other => panic!("{other:?}"),
    }
}

/// A queue's name, and its route with this key.
fn queue<'a>(name: &'a str, key: Option<&str>) -> (&'a str, DeadLetterRoute) {
    (
        name,
        DeadLetterRoute {
            routing_key: key.map(Into::into),
            ..DeadLetterRoute::default()
        },
    )
}

fn outgoing<'a>(
    (name, route): &(&str, DeadLetterRoute),
    dead: &DeadLetter,
    payload: &'a Bytes,
) -> Option<OutgoingMessage<'a>> {
    OutgoingMessage::from_dead_letter(name, dead, route, payload)
}

fn dead_letter(reason: DeadLetterReason, dead_lettered_at_ms: u64) -> DeadLetter {
    let log_ref = LogRef::default();
    DeadLetter {
        failed_count: 0,
        consumer_annotations: None,
        operators_move: None,
        log_ref,
        reason,
        dead_lettered_at_ms,
    }
}

/// The message as the queue `target` stores it after an operator's move.
fn moved(payload: &Bytes, target: &str) -> Bytes {
    let letter = dead_letter(DeadLetterReason::Rejected, 1);
    let outgoing = OutgoingMessage::from_moved(&letter, payload, target, false).expect("a message");
    sent(&outgoing, &outgoing.exchange_before_deaths(), payload)
}

fn keys(names: &[&str]) -> Value {
    Value::Array(names.iter().map(|name| long_str(name)).collect())
}

fn table(fields: Vec<(&'static str, Value)>) -> Table {
    Table(
        fields
            .into_iter()
            .map(|(name, value)| (ShortStr::from(name), value))
            .collect(),
    )
}

#[test]
fn the_first_dead_lettering_adds_the_headers() {
    let payload = payload(
        Some(table(vec![("own", Value::I32(1))])),
        Some("500"),
        &[],
        false,
    );
    let letter = outgoing(
        &queue("q", None),
        &dead_letter(DeadLetterReason::Expired, 12_345),
        &payload,
    )
    .expect("a message");
    let death = table(vec![
        ("original-expiration", long_str("500")),
        ("count", Value::I64(1)),
        ("reason", long_str("expired")),
        ("queue", long_str("q")),
        ("time", Value::Timestamp(12)),
        ("exchange", long_str("x")),
        ("routing-keys", keys(&["k"])),
    ]);
    let mut expected = vec![
        ("own", Value::I32(1)),
        ("x-death", Value::Array(vec![Value::Table(death)])),
    ];
    for (name, value) in [
        ("x-first-death-exchange", "x"),
        ("x-first-death-queue", "q"),
        ("x-first-death-reason", "expired"),
        ("x-last-death-exchange", "x"),
        ("x-last-death-queue", "q"),
        ("x-last-death-reason", "expired"),
    ] {
        expected.push((name, long_str(value)));
    }
    let properties = received(&sent(&letter, "dlx", &payload));
    assert_eq!(properties.headers, Some(table(expected)));
    assert_eq!(
        (properties.message_id.as_deref(), properties.expiration),
        (Some("id"), None)
    );
    assert_eq!(letter.routing_keys, ["k"]);
}

#[test]
fn all_keys_are_kept_but_bcc_is_not_visible() {
    let copied = || Some(table(vec![("CC", keys(&["cc"]))]));
    let shown = |letter: &OutgoingMessage<'_>| {
        let Some(Value::Array(deaths)) = letter.routing_headers().get(DEATHS).cloned() else {
            panic!("no history")
        };
        deaths[0]
            .as_table()
            .and_then(|death| death.get("routing-keys"))
            .cloned()
    };
    let first = payload(copied(), None, &["bcc"], false);
    let letter = outgoing(
        &queue("q", None),
        &dead_letter(DeadLetterReason::MaxLen, 0),
        &first,
    )
    .expect("a message");
    assert_eq!(letter.routing_keys, ["k", "cc", "bcc"]);
    assert_eq!(shown(&letter), Some(keys(&["k", "cc"])));
    // A dead letter stores all its routing keys.
    let second = payload(copied(), None, &["cc", "bcc"], true);
    let letter = outgoing(
        &queue("q", None),
        &dead_letter(DeadLetterReason::MaxLen, 0),
        &second,
    )
    .expect("a message");
    assert_eq!(letter.routing_keys, ["k", "cc", "bcc"]);
    assert_eq!(shown(&letter), Some(keys(&["k", "cc"])));
    // A configured dead-letter routing key replaces all of the message's keys.
    let third = payload(copied(), None, &[], true);
    let letter = outgoing(
        &queue("q", None),
        &dead_letter(DeadLetterReason::MaxLen, 0),
        &third,
    )
    .expect("a message");
    assert_eq!(letter.routing_keys, ["k"]);
    assert_eq!(shown(&letter), Some(keys(&["k"])));
    let letter = outgoing(
        &queue("q", Some("other")),
        &dead_letter(DeadLetterReason::MaxLen, 0),
        &first,
    )
    .expect("a message");
    assert_eq!(letter.routing_keys, ["other"]);
}

#[test]
fn the_history_grows_and_reveals_cycles() {
    let die = |headers: Option<Table>, origin, name: &str, reason| {
        let payload = payload(headers, None, &[], origin);
        let queue = queue(name, None);
        let letter = outgoing(&queue, &dead_letter(reason, 1_000), &payload).expect("a message");
        let cycles = ["a", "b", "c"].map(|target| letter.would_cycle_through(target));
        (letter.routing_headers(), cycles)
    };
    let summary = |headers: &Table| -> Vec<String> {
        let deaths = headers
            .get(DEATHS)
            .and_then(Value::as_array)
            .unwrap_or_default();
        let one = |death: &Table| {
            let count = death.get("count").and_then(Value::as_i64).unwrap_or(0);
            format!(
                "{} {} {count}",
                field(death, "queue"),
                field(death, "reason")
            )
        };
        deaths.iter().filter_map(Value::as_table).map(one).collect()
    };
    let (headers, cycles) = die(None, false, "a", DeadLetterReason::Expired);
    assert_eq!(cycles, [true, false, false]);
    let (headers, cycles) = die(Some(headers), true, "b", DeadLetterReason::MaxLen);
    assert_eq!(cycles, [true, true, false]);
    assert_eq!(summary(&headers), ["b maxlen 1", "a expired 1"]);
    let (headers, cycles) = die(Some(headers), true, "a", DeadLetterReason::Expired);
    assert_eq!(cycles, [true, true, false]);
    assert_eq!(summary(&headers), ["a expired 2", "b maxlen 1"]);
    // A rejection breaks a cycle: neither it nor anything before it counts.
    let (headers, cycles) = die(Some(headers), true, "c", DeadLetterReason::Rejected);
    assert_eq!(cycles, [false; 3]);
    let (headers, cycles) = die(Some(headers), true, "b", DeadLetterReason::DeliveryLimit);
    assert_eq!(cycles, [false, true, false]);
    assert_eq!(
        summary(&headers),
        [
            "b delivery_limit 1",
            "c rejected 1",
            "a expired 2",
            "b maxlen 1"
        ]
    );
    let first = headers.get("x-first-death-queue").and_then(Value::as_str);
    let last = headers.get("x-last-death-queue").and_then(Value::as_str);
    assert_eq!((first, last), (Some("a"), Some("b")));
    // If a client publishes the dead letter again, it is a new message without a history.
    let (headers, cycles) = die(Some(headers), false, "c", DeadLetterReason::Expired);
    assert_eq!(summary(&headers), ["c expired 1"]);
    assert_eq!(cycles, [false, false, true]);
    assert_eq!(
        headers.get("x-first-death-queue").and_then(Value::as_str),
        Some("c")
    );
}

#[test]
fn deaths_and_replays_leave_the_published_message_unchanged() {
    let die = |payload: &Bytes, name: &str, time_ms| {
        let dead = dead_letter(DeadLetterReason::Expired, time_ms);
        let letter = outgoing(&queue(name, Some("other")), &dead, payload).expect("a message");
        let cycles = ["a", "b"].map(|target| letter.would_cycle_through(target));
        let next = sent(&letter, &format!("{name}.dlx"), payload);
        assert_eq!(
            received(&next).headers,
            Some(letter.routing_headers()),
            "routing sees what consumers see"
        );
        (next, cycles)
    };
    let forged = table(vec![
        ("x-death", keys(&["?"])),
        ("x-first-death-queue", long_str("?")),
    ]);
    let published = payload(Some(forged), Some("500"), &[], false);
    let (once, cycles) = die(&published, "a", 1_000);
    assert_eq!(cycles, [true, false]);
    let (twice, cycles) = die(&once, "b", 2_000);
    assert_eq!(cycles, [true, true]);
    let (thrice, _) = die(&twice, "a", 3_000);
    let headers = received(&thrice).headers.expect("headers");
    let summary = [
        "first-death-queue",
        "first-death-exchange",
        "last-death-queue",
        "last-death-exchange",
    ];
    assert_eq!(
        summary.map(|name| field(&headers, &format!("x-{name}"))),
        ["a", "x", "a", "b.dlx"]
    );
    let deaths = Message::read(&thrice)
        .expect("a message")
        .annotations
        .deaths;
    let deaths: Vec<_> = deaths
        .iter()
        .map(|death| {
            (
                &*death.queue,
                death.count,
                death.time_ms,
                death.last_time_ms,
            )
        })
        .collect();
    assert_eq!(deaths, [("a", 2, 1_000, 3_000), ("b", 1, 2_000, 2_000)]);

    let original = StoredMessage::decode(&published).expect("a message");
    for (target, expiration, ttl_ms) in [("a", Some("500"), Some(500)), ("other", None, None)] {
        let revived = moved(&thrice, target);
        let stored = StoredMessage::decode(&revived).expect("a message");
        assert_eq!(
            (stored.properties, stored.body),
            (original.properties, original.body)
        );
        assert_eq!(
            (stored.exchange, stored.routing_key, stored.ttl_ms),
            (&b"x"[..], &b"k"[..], ttl_ms)
        );
        assert_eq!(received(&revived).expiration.as_deref(), expiration);
        assert_eq!(received(&revived).headers.as_ref(), Some(&headers));
    }
}

#[test]
fn only_deaths_since_the_last_replay_form_a_cycle() {
    let die = |payload: &Bytes, name: &str| {
        let dead = dead_letter(DeadLetterReason::Expired, 1_000);
        let letter = outgoing(&queue(name, None), &dead, payload).expect("a message");
        let cycles = ["delay", "work"].map(|target| letter.would_cycle_through(target));
        (sent(&letter, "dlx", payload), cycles)
    };
    let (delayed, _) = die(&payload(None, None, &[], false), "delay");
    let (dead, cycles) = die(&delayed, "work");
    assert_eq!(cycles, [true, true]);

    let replayed = moved(&dead, "delay");
    let (delayed, cycles) = die(&replayed, "delay");
    assert_eq!(cycles, [true, false]);
    let (_, cycles) = die(&delayed, "work");
    assert_eq!(cycles, [true, true]);
}

#[test]
fn invalid_payloads_are_refused() {
    let bytes = Bytes::from_static(&[0, 0, 200]);
    assert!(
        outgoing(
            &queue("q", None),
            &dead_letter(DeadLetterReason::Expired, 0),
            &bytes
        )
        .is_none()
    );
}

#[test]
fn a_delayed_message_is_sent_as_published() {
    let headers = table(vec![
        ("x-delay", Value::U32(5_000)),
        ("CC", keys(&["c"])),
        ("own", Value::I32(1)),
    ]);
    let payload = payload(Some(headers), Some("500"), &["b"], false);
    let letter = OutgoingMessage::from_forwarded(&payload, true).expect("a message");
    assert_eq!(letter.routing_keys, ["k", "c", "b"]);
    assert_eq!(
        letter.ttl_ms,
        Some(500),
        "its own time begins where it arrives"
    );
    assert_eq!(
        letter.routing_headers().get("x-delay"),
        Some(&Value::I64(-5_000))
    );
    assert_eq!(letter.routing_headers().get("own"), Some(&Value::I32(1)));
    assert!(letter.routing_headers().get("x-death").is_none());
    let properties = received(&sent(&letter, "x", &payload));
    assert_eq!(properties.headers.as_ref(), Some(&letter.routing_headers()));
    assert_eq!(properties.expiration.as_deref(), Some("500"));
    assert_eq!(properties.message_id.as_deref(), Some("id"));
}

#[test]
fn a_delay_applies_only_once() {
    for delay in [
        Value::I64(i64::MIN),
        Value::I64(-1),
        Value::LongStr("x".into()),
    ] {
        let payload = payload(Some(table(vec![("x-delay", delay)])), None, &[], false);
        let letter = OutgoingMessage::from_forwarded(&payload, true).expect("a message");
        let delay = letter
            .routing_headers()
            .get("x-delay")
            .and_then(Value::as_i64);
        assert!(delay.is_some_and(|delay| delay <= 0), "{delay:?}");
    }
    assert!(OutgoingMessage::from_forwarded(&Bytes::from_static(b"no message"), true).is_none());
}

#[test]
fn the_failed_deliveries_of_all_queues_add_up() {
    let mut payload = payload(None, None, &[], false);
    let dead = DeadLetter {
        failed_count: 2,
        ..dead_letter(DeadLetterReason::Rejected, 1)
    };
    for failed in [2, 4] {
        let queue = queue("q", None);
        let next = sent(
            &outgoing(&queue, &dead, &payload).expect("a message"),
            "dlx",
            &payload,
        );
        payload = next;
        assert_eq!(
            Message::read(&payload)
                .expect("a message")
                .annotations
                .failed,
            failed
        );
    }
}

#[test]
fn a_delayed_amqp10_message_keeps_its_sections_its_ttl_and_its_keys() {
    // A header with a TTL of 9 ms, and the annotation x-cc.
    let properties = b"\0\x53\x70\xc0\x05\x03\x40\x40\x52\x09\0\x53\x72\xc1\x0d\x02\xa3\x04x-cc\xc0\x04\x01\xa1\x01c";
    let body = Bytes::from_static(b"\0\x53\x77\x41");
    let format = warren_proto::record::Format::Amqp10;
    let payload = encode(&Publish {
        format,
        routing_key: b"k",
        properties,
        body: std::slice::from_ref(&body),
        ..Publish::default()
    });
    let due = OutgoingMessage::from_forwarded(&payload, true).expect("a message");
    assert_eq!(due.ttl_ms, Some(9));
    assert_eq!(due.routing_keys, ["k", "c"]);
    let arrived = sent(&due, "x", &payload);
    let letter = dead_letter(DeadLetterReason::Rejected, 1);
    let moved = OutgoingMessage::from_moved(&letter, &arrived, "q", false).expect("a message");
    let moved = moved.to_publish(b"x", &arrived);
    let copy = moved.as_publish();
    assert_eq!(
        (copy.format, copy.properties, copy.body),
        (format, &properties[..], &[body][..])
    );
}
