//! Tests of the send queue: limits, resets and fragmentation.

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::transport::dictionary::Dictionary;
use crate::transport::reassembly::{InvalidFragment, Reassembler};

fn new_queue(bytes_max: usize, len_max: usize) -> SendQueue {
    SendQueue::new(bytes_max, len_max, |_| Vec::new())
}

fn envelope(to: u64, len: usize) -> Envelope {
    Envelope {
        port: MailboxKind::RAFT,
        to,
        payload: Bytes::from(vec![u8::try_from(to % 251).unwrap_or(0); len]),
    }
}

fn take(queue: &SendQueue, token: &StreamToken) -> Option<Batch> {
    match queue.poll_batch(token, Waker::noop()) {
        Poll::Ready(batch) => batch,
        Poll::Pending => None,
    }
}

#[test]
fn a_queue_that_is_full_by_count_or_bytes_returns_the_envelope() {
    let queue = new_queue(10_000, 3);
    queue.open();
    for to in 0..3 {
        queue.push(envelope(to, 10)).expect("room for three");
    }
    let back = queue
        .push(envelope(3, 10))
        .expect_err("full by count")
        .into_envelope();
    assert_eq!(back, envelope(3, 10));
    let queue = new_queue(10_000, 100);
    queue.open();
    queue.push(envelope(1, 5_000)).expect("half");
    queue.push(envelope(2, 4_800)).expect("the other half");
    assert!(matches!(
        queue.push(envelope(3, 100)),
        Err(SendError::Full(_))
    ));
    assert_eq!(queue.counters().refused_envelopes, 1);
    assert_eq!(queue.counters().queued_bytes, 9_800);
}

#[test]
fn an_envelope_larger_than_the_limit_fits_into_an_empty_queue() {
    let queue = new_queue(1_000, 10);
    queue.open();
    queue.push(envelope(1, 5_000)).expect("empty");
    assert!(matches!(
        queue.push(envelope(2, 1)),
        Err(SendError::Full(_))
    ));
}

#[test]
fn limits_are_lower_while_the_peer_link_is_down() {
    let queue = new_queue(64 << 20, 65_536);
    let taken = (0..)
        .take_while(|to| queue.push(envelope(*to, 10)).is_ok())
        .count();
    assert_eq!(taken, LINK_DOWN_QUEUE_LEN_MAX);
    queue.open();
    queue.push(envelope(0, 10)).expect("the peer link is open");
}

#[test]
fn long_deliveries_leave_room_for_replication_and_for_short_events() {
    let queue = new_queue(4 << 20, 100_000);
    let token = queue.open();
    let event = |len| Envelope {
        port: MailboxKind::SESSION,
        ..envelope(1, len)
    };
    let fill = || {
        (0..)
            .take_while(|_| queue.push(event(BULK_BATCH_BYTES_MAX)).is_ok())
            .count()
    };
    assert_eq!(fill(), 4);
    queue
        .push(event(EXPRESS_PAYLOAD_BYTES_MAX))
        .expect("it is short");
    queue
        .push(envelope(1, BULK_BATCH_BYTES_MAX))
        .expect("it is no delivery");
    let writable = [(); 3].map(|()| take(&queue, &token).expect("a batch").is_writable_again);
    assert_eq!(writable, [false, false, true]);
    assert_eq!(fill(), 3);
    queue.reset();
    queue.open();
    assert_eq!(fill(), 4);
}

#[test]
fn writable_is_reported_once_after_a_refusal() {
    let queue = new_queue(4 << 20, 100_000);
    let token = queue.open();
    let mut to = 0;
    while queue.push(envelope(to, 100_000)).is_ok() {
        to += 1;
    }
    let told: Vec<bool> = std::iter::from_fn(|| take(&queue, &token))
        .map(|batch| batch.is_writable_again)
        .collect();
    assert_eq!(told.iter().filter(|told| **told).count(), 1, "{told:?}");
    assert!(!told[0], "half must have gone first");
}

#[test]
fn a_reset_empties_the_queue_and_invalidates_the_token() {
    let queue = new_queue(1_000, 10);
    let token = queue.open();
    queue.push(envelope(1, 10)).expect("room");
    queue.reset();
    assert!(matches!(
        queue.poll_batch(&token, Waker::noop()),
        Poll::Ready(None)
    ));
    queue.push(envelope(2, 10)).expect("room");
    assert!(!queue.is_token_valid(&token), "it has ended already");
    let token = queue.open();
    let batch = take(&queue, &token).expect("what came after the reset");
    assert_eq!(
        batch
            .envelopes
            .iter()
            .map(|envelope| envelope.to)
            .collect::<Vec<_>>(),
        [2]
    );
    assert!(queue.is_token_valid(&token));
    queue.reset();
    assert_eq!(queue.counters().reset_count, 2);
}

async fn waits<T>(future: &mut (impl Future<Output = T> + Unpin)) -> bool {
    tokio::select! {
        biased;
        _ready = future => false,
        () = std::future::ready(()) => true,
    }
}

#[tokio::test]
async fn a_replaced_stream_does_not_take_the_new_ones_wake_up() {
    let queue = Arc::new(new_queue(1_000, 10));
    let old = queue.open();
    let mut left_behind = Box::pin(queue.next_batch(&old));
    assert!(waits(&mut left_behind).await);
    queue.reset();
    let token = queue.open();
    let mut current = Box::pin(queue.next_batch(&token));
    assert!(waits(&mut current).await);
    queue.push(envelope(1, 1)).expect("room");
    let batch = current.await.expect("the life goes on");
    assert_eq!(batch.envelopes.len(), 1);
    assert!(left_behind.await.is_none());
}

#[test]
fn payloads_of_any_length_arrive_whole_in_batches_that_are_bounded() {
    let lens = [
        0,
        1,
        100,
        BULK_BATCH_BYTES_MAX - 1,
        BULK_BATCH_BYTES_MAX,
        BULK_BATCH_BYTES_MAX + 1,
        3,
        3 * BULK_BATCH_BYTES_MAX + 17,
        0,
        BULK_BATCH_BYTES_MAX / 2,
        7,
    ];
    let queue = new_queue(64 << 20, 65_536);
    let token = queue.open();
    for len in lens {
        queue.push(envelope(1, len)).expect("room");
    }
    let mut reassembler = Reassembler::default();
    let mut arrived = Vec::new();
    while let Some(batch) = take(&queue, &token) {
        let bytes: usize = batch
            .envelopes
            .iter()
            .map(|piece| piece.payload.len())
            .sum();
        assert!(
            bytes <= BULK_BATCH_BYTES_MAX + EXPRESS_LANE_BYTES_MAX,
            "{bytes}"
        );
        for piece in batch.envelopes {
            arrived.extend(reassembler.push(piece).expect("pieces in order"));
        }
    }
    let sent: Vec<Envelope> = lens.iter().map(|len| envelope(1, *len)).collect();
    assert!(arrived == sent, "something was changed on the way");
    assert_eq!(queue.counters().queued_bytes, 0);
    assert_eq!(queue.counters().sent_envelopes, lens.len() as u64);
}

#[test]
fn a_short_envelope_overtakes_other_flows_but_not_its_own() {
    let queue = new_queue(64 << 20, 65_536);
    let token = queue.open();
    let mut reassembler = Reassembler::default();
    let mut arriving = || -> Vec<(MailboxKind, u64, usize)> {
        let pieces = take(&queue, &token).expect("a batch").envelopes.into_iter();
        let whole = pieces.filter_map(|piece| reassembler.push(piece).expect("pieces in order"));
        whole.map(|it| (it.port, it.to, it.payload.len())).collect()
    };
    let push = |(port, to, len)| {
        let sent = envelope(to, len);
        queue.push(Envelope { port, ..sent }).expect("room");
    };
    let long_append = (MailboxKind::RAFT, 4, 2 * BULK_BATCH_BYTES_MAX + 1);
    let heartbeat = (MailboxKind::RAFT, 4, 10);
    let short_append = (MailboxKind::RAFT, 2, 10);
    let confirm = (MailboxKind::SESSION, 1, 10);
    let long_batch = (MailboxKind::QUEUE, 3, EXPRESS_PAYLOAD_BYTES_MAX + 1);
    let deletion = (MailboxKind::RAFT, warren_proto::METADATA_GROUP.get(), 10);
    push(long_append);
    assert_eq!(arriving(), []);
    for envelope in [heartbeat, confirm, long_batch, deletion, short_append] {
        push(envelope);
    }
    assert_eq!(arriving(), [confirm, short_append]);
    assert_eq!(arriving(), [long_append, heartbeat, long_batch, deletion]);
    for envelope in [(MailboxKind::RAFT, 2, 2 * BULK_BATCH_BYTES_MAX), heartbeat] {
        push(envelope);
    }
    assert_eq!(arriving(), [heartbeat], "its flow has left the bulk lane");
}

#[test]
fn the_express_lane_takes_exactly_the_flows_that_may_overtake() {
    let ports = [
        MailboxKind::RAFT,
        MailboxKind::QUEUE,
        MailboxKind::RESYNC,
        MailboxKind::SESSION,
        MailboxKind::NODE,
    ];
    let mailboxes = || {
        ports
            .into_iter()
            .flat_map(|port| [(port, 1), (port, 2), (port, 3)])
    };
    let mut overtaking = Vec::new();
    for earlier in mailboxes() {
        for later in mailboxes() {
            let queue = new_queue(64 << 20, 65_536);
            let token = queue.open();
            for ((port, to), len) in [(earlier, EXPRESS_PAYLOAD_BYTES_MAX + 1), (later, 1)] {
                let sent = envelope(to, len);
                queue.push(Envelope { port, ..sent }).expect("room");
            }
            let overtakes = take(&queue, &token).expect("a batch").envelopes[0]
                .payload
                .len()
                == 1;
            let may = OrderedFlow::of(later.0, later.1)
                .may_overtake(OrderedFlow::of(earlier.0, earlier.1));
            assert_eq!(overtakes, may, "{later:?} after {earlier:?}");
            overtaking.extend(overtakes.then_some((later, earlier)));
        }
    }
    assert!(overtaking.contains(&((MailboxKind::QUEUE, 2), (MailboxKind::QUEUE, 3))));
    assert!(overtaking.contains(&((MailboxKind::SESSION, 2), (MailboxKind::SESSION, 3))));
    assert!(!overtaking.contains(&((MailboxKind::RESYNC, 2), (MailboxKind::QUEUE, 2))));
    assert!(!overtaking.contains(&((MailboxKind::NODE, 1), (MailboxKind::SESSION, 2))));
}

#[test]
fn a_flood_of_short_envelopes_stays_in_order_and_does_not_starve_long_ones() {
    let queue = new_queue(64 << 20, 65_536);
    let token = queue.open();
    queue.push(envelope(1, BULK_BATCH_BYTES_MAX)).expect("room");
    for len in 0..2_000 {
        queue.push(envelope(2, len)).expect("room");
    }
    let batches: Vec<Batch> = std::iter::from_fn(|| take(&queue, &token)).collect();
    assert!(batches[0].envelopes.iter().any(|piece| piece.to == 1));
    let pieces = batches.iter().flat_map(|batch| &batch.envelopes);
    let short = pieces
        .filter(|piece| piece.to == 2)
        .map(|piece| piece.payload.len());
    assert!(short.eq(0..2_000));
}

#[test]
fn inconsistent_fragments_are_refused() {
    let piece = |to: u64, len: usize, rest: u64| wire::Envelope {
        port: 1,
        to,
        payload: Bytes::from(vec![0; len]),
        rest,
        ..wire::Envelope::default()
    };
    let check = |pieces: &[wire::Envelope]| {
        let mut reassembler = Reassembler::default();
        let (last, before) = pieces.split_last().expect("some pieces");
        for piece in before {
            assert_eq!(reassembler.push(piece.clone()), Ok(None));
        }
        assert_eq!(reassembler.push(last.clone()), Err(InvalidFragment));
    };
    check(&[piece(1, 10, PAYLOAD_LEN_MAX as u64)]);
    check(&[piece(1, 10, u64::MAX)]);
    check(&[piece(1, 0, 10)]);
    check(&[piece(1, 10, 10), piece(2, 5, 5)]);
    check(&[piece(1, 10, 10), piece(1, 11, 0)]);
    check(&[piece(1, 10, 10), piece(1, 5, 4)]);
    check(&[piece(1, 10, 10), piece(1, 0, 10)]);
}

#[test]
fn a_received_payload_does_not_keep_the_receive_buffer() {
    let buffer = Bytes::from(vec![7; BULK_BATCH_BYTES_MAX]);
    let piece = wire::Envelope {
        port: 1,
        to: 1,
        payload: buffer.slice(1..),
        ..wire::Envelope::default()
    };
    let received = Reassembler::default().push(piece).expect("a valid piece");
    assert_eq!(
        received.as_ref().map(|envelope| &envelope.payload[..]),
        Some(&buffer[1..])
    );
    assert!(buffer.is_unique());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn a_shared_part_is_sent_once_wherever_it_lies(
        len in EXPRESS_PAYLOAD_BYTES_MAX + 1..3 * BULK_BATCH_BYTES_MAX,
        margins in prop::collection::vec(prop_oneof![0..3_usize, 0..2 * BULK_BATCH_BYTES_MAX], 1..5),
    ) {
        // A payload is a margin of `to` bytes and the body, twice.
        let queue = SendQueue::new(64 << 20, 65_536, |envelope| {
            let margin = envelope.to as usize;
            let half = envelope.payload.len() / 2;
            vec![margin..half, half + margin..2 * half]
        });
        let token = queue.open();
        let body = &(0..251).collect::<Vec<u8>>().repeat(len / 251 + 1)[..len];
        let mut sender = Dictionary::default();
        let mut receiver = Dictionary::default();
        let mut reassembler = Reassembler::default();
        let mut carried = 0;
        for &margin in &margins {
            let payload = [&vec![0; margin], body].concat().repeat(2).into();
            let sent = Envelope { port: MailboxKind::QUEUE, to: margin as u64, payload };
            queue.push(sent.clone()).expect("room");
            let mut arrived = None;
            while arrived.as_ref() != Some(&sent) {
                prop_assert!(queue.counters().queued_envelopes > 0, "the payload was changed");
                // This one overtakes, between two fragments.
                queue.push(envelope(2, 0)).expect("room");
                let mut batch = take(&queue, &token).expect("a batch").envelopes;
                sender.compress(&mut batch);
                carried += batch.iter().map(|piece| piece.payload.len()).sum::<usize>();
                prop_assert_eq!(receiver.expand(&mut batch), Ok(()));
                for piece in batch {
                    arrived = reassembler.push(piece).expect("pieces in order");
                }
            }
        }
        prop_assert_eq!(carried, len + 2 * margins.iter().sum::<usize>());
    }
}

#[test]
fn a_message_that_many_sessions_get_is_sent_twice() {
    const MESSAGE_LEN: usize = 1_000;
    let queue = SendQueue::new(64 << 20, 65_536, |envelope| {
        std::iter::once(0..envelope.payload.len()).collect()
    });
    let token = queue.open();
    let mut dictionary = Dictionary::default();
    let mut carried_bytes = |fillers: &[u8]| {
        for (session, &filler) in (0..).zip(fillers) {
            let delivery = Envelope {
                port: MailboxKind::SESSION,
                to: session,
                payload: vec![filler; MESSAGE_LEN].into(),
            };
            queue.push(delivery).expect("room");
        }
        let mut batch = take(&queue, &token).expect("a batch").envelopes;
        assert_eq!(batch.len(), fillers.len());
        dictionary.compress(&mut batch);
        let shared_count = batch.iter().filter(|piece| piece.is_shared).count();
        let bytes: usize = batch.iter().map(|piece| piece.payload.len()).sum();
        (bytes, shared_count)
    };
    assert_eq!(carried_bytes(&[1, 2, 3]), (3 * MESSAGE_LEN, 0));
    assert_eq!(carried_bytes(&[7; 100]), (2 * MESSAGE_LEN, 99));
}
