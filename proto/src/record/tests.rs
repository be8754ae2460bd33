use proptest::prelude::*;

use super::*;
use crate::GroupId;
use crate::MessageNumber;

const SESSION: SessionId = SessionId {
    node: NodeId(7),
    incarnation: 3,
    id: 9,
};

fn message(body: &[Bytes]) -> Publish<'_> {
    Publish {
        persistent: true,
        priority: Some(4),
        origin: Some(MessageOrigin {
            source_group: 3,
            message_number: 2,
            resend_low_watermark: 1,
        }),
        is_moved: true,
        is_possible_duplicate: true,
        format: Format::Amqp091,
        annotations: &[0x10, 1],
        bcc: b"\x01k",
        ttl_ms: Some(60_000),
        exchange: b"logs",
        routing_key: b"kern.critical",
        properties: &[0x90, 0, 1, b'x', 2],
        body,
    }
}

#[test]
fn a_publish_is_found_by_its_offset() {
    let body = [Bytes::from_static(b"hello "), Bytes::from_static(b"world")];
    let mut first = BatchWriter::new(SESSION, 11);
    first.push(&Command::Stat);
    let mut second = BatchWriter::new(SESSION, 12);
    second.publish(&message(&body));
    second.settle(Outcome::Reject, &[NumberRange { first: 5, len: 3 }]);
    let entry = [first.finish(), second.finish()].concat();

    let decoded: Vec<_> = decode_batches(&entry)
        .collect::<Result<_>>()
        .expect("both batches decode");
    assert_eq!(
        decoded
            .iter()
            .map(|b| (b.first_seq, b.command_count))
            .collect::<Vec<_>>(),
        [(11, 1), (12, 2)]
    );
    let commands: Vec<_> = decoded[1]
        .commands()
        .collect::<Result<_>>()
        .expect("its commands decode");
    let Command::Publish { offset, payload } = commands[0] else {
        panic!("not a publish: {commands:?}")
    };
    assert_eq!(
        &entry[offset as usize..offset as usize + payload.len()],
        payload
    );
    let stored = StoredMessage::decode(payload).expect("the payload decodes");
    assert_eq!(
        (stored.exchange, stored.routing_key),
        (&b"logs"[..], &b"kern.critical"[..])
    );
    assert_eq!(
        (stored.body, stored.ttl_ms, stored.priority),
        (&b"hello world"[..], Some(60_000), Some(4))
    );
    assert_eq!(
        commands[1],
        Command::Settle {
            outcome: Outcome::Reject,
            ranges: vec![NumberRange { first: 5, len: 3 }]
        }
    );
}

#[test]
fn a_publish_payload_has_a_fixed_encoding() {
    let body = [Bytes::from_static(b"body")];
    let mut payload = BytesMut::new();
    message(&body).encode(&mut payload);
    let numbers = [60_000_u64, 3, 2, 1].map(u64::to_le_bytes).concat();
    let rest =
        b"\x02\0\0\0\x01k\x02\0\0\0\x10\x01\x04logs\x0dkern.critical\x05\0\0\0\x90\0\x01x\x02body";
    assert_eq!(payload, [&[0, 255, 4][..], &numbers, rest].concat());
    assert_eq!(payload.len(), message(&body).payload_len());
    let stored = StoredMessage::decode(&payload).expect("the payload decodes");
    assert_eq!(
        (stored.with_body(&body), stored.body),
        (message(&body), &b"body"[..])
    );
}

#[test]
fn an_unknown_protocol_is_an_error() {
    let decode = |format, flags| StoredMessage::decode(&[format, flags, 0, 0, 0, 0, 0, 0]).err();
    assert_eq!(decode(0, 0), None);
    assert_eq!(decode(4, 0), Some(Error::Invalid("format")));
}

#[test]
fn consecutive_numbers_extend_the_last_range() {
    let mut ranges = Vec::new();
    for number in [1, 2, 3, 7, 8, 10] {
        NumberRange::append_number(&mut ranges, number);
    }
    assert_eq!(
        ranges,
        [
            NumberRange { first: 1, len: 3 },
            NumberRange { first: 7, len: 2 },
            NumberRange { first: 10, len: 1 }
        ]
    );
    assert_eq!(
        ranges
            .iter()
            .flat_map(|range| range.numbers())
            .collect::<Vec<_>>(),
        [1, 2, 3, 7, 8, 10]
    );
}

#[test]
fn every_truncation_is_an_error() {
    let body = [Bytes::from_static(b"body")];
    let mut batch = BatchWriter::new(SESSION, 1);
    batch.publish(&message(&body));
    let bytes = batch.finish();
    for len in 1..bytes.len() {
        let result: Result<Vec<_>> = decode_batches(&bytes[..len]).collect();
        assert!(result.is_err(), "a batch cut to {len} bytes decoded");
    }
}

proptest! {
    #[test]
    fn events_round_trip(
        last_applied_seq: u64,
        refused in proptest::collection::vec((any::<u64>(), 1..u32::MAX), 0..4),
        ready: u64,
        payloads in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..64), 0..5),
    ) {
        let numbering_id = ready % 2;
        let events = Events {
            numbering_id,
            group: GroupId(5),
            recovery_epoch: 7,
            term: 2,
            last_applied_seq,
            credit_bytes: 70_000,
            refused_publishes: refused.into_iter().map(|(first, len)| NumberRange { first, len }).collect(),
            replies: vec![(8, queue::Reply { kind: Some(queue::reply::Kind::GetOk(queue::GetOk { ready })) })],
            deliveries: payloads.into_iter().enumerate().map(|(n, payload)| Delivery {
                consumer: n as u32,
                delivery_id: 1 + n as u64,
                number: MessageNumber(ready),
                get_seq_or_previous_offset: last_applied_seq,
                redelivered: n % 2 == 0,
                is_early: n > 1,
                earlier_delivery_count: 3,
                failed_delivery_count: 1,
                numbering_id,
                payload: payload.into(),
            }).collect(),
        };
        let mut bytes = BytesMut::new();
        events.encode(&mut bytes);
        let ranges = Events::payload_ranges(&bytes, 0).expect("they are whole");
        let payloads = events.deliveries.iter().map(|delivery| &delivery.payload[..]);
        prop_assert!(ranges.into_iter().map(|range| &bytes[range]).eq(payloads));
        prop_assert_eq!(Events::decode(&bytes.freeze()), Ok(events));
    }

    #[test]
    fn random_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..256)) {
        for batch in decode_batches(&bytes).flatten() {
            for command in batch.commands().flatten() {
                if let Command::Publish { payload, .. } = command {
                    let _ = StoredMessage::decode(payload);
                }
            }
        }
        let _ = (peek_batch_summary(&bytes), reads_ready_messages(&bytes));
        let _ = StoredMessage::decode(&bytes);
        let _ = Events::payload_ranges(&bytes, 8);
        let _ = Events::decode(&Bytes::from(bytes));
    }
}

#[test]
fn a_short_batch_does_not_keep_a_large_buffer() {
    let mut batch = BatchWriter::with_capacity(SESSION, 1, 64 << 10);
    batch.publish(&message(&[]));
    let finished = batch.finish().try_into_mut().expect("the only reference");
    assert!(
        finished.capacity() <= writer::BATCH_CAPACITY_MIN,
        "{}",
        finished.capacity()
    );
}

#[test]
fn a_broadcast_is_read_as_a_publish() {
    let body = [Bytes::from(vec![7; 1_024])];
    let message = message(&body);
    let mut batch = BatchWriter::new(SessionId::SYSTEM, 1);
    assert_eq!(
        [1, 2, 5].map(|queues| message.is_worth_sharing(queues)),
        [false, false, true]
    );
    batch.push_broadcast(1, &message);
    batch.publish(&message);
    let batch = batch.finish();
    let payloads: Vec<_> = publish_offsets_and_lens(&batch)
        .map(|(offset, len)| &batch[offset as usize..][..len as usize])
        .collect();
    assert_eq!(
        (
            payloads[0],
            peek_batch_summary(&batch).estimated_publish_count
        ),
        (payloads[1], 2)
    );
}
