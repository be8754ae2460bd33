use warren_proto::MessageNumber;
use warren_proto::NodeId;
use warren_proto::record::{Delivery, Events, StoredMessage, decode_batches};

use super::*;

const SESSION: SessionId = SessionId {
    node: NodeId(1),
    incarnation: 1,
    id: 7,
};
const CHANNEL: ChannelId = ChannelId {
    number: 1,
    open_serial: 1,
};

fn client() -> QueueClient {
    QueueClient::new(SESSION, GroupId(5))
}

fn publish(client: &mut QueueClient, tag: u64, body: &'static [u8], now_ms: u64) {
    let message = Publish {
        persistent: true,
        priority: None,
        ttl_ms: None,
        origin: None,
        is_moved: false,
        is_possible_duplicate: false,
        format: warren_proto::record::Format::Amqp091,
        annotations: &[],
        bcc: &[],
        exchange: b"",
        routing_key: b"q",
        properties: &[0, 0],
        body: &[Bytes::from_static(body)],
    };
    client.publish(&message, Some((CHANNEL, tag)), now_ms);
}

fn applied(upto: u64) -> Events {
    Events {
        group: GroupId(5),
        term: 1,
        last_applied_seq: upto,
        ..Events::default()
    }
}

fn receive(client: &mut QueueClient, events: &Events, now_ms: u64) -> Vec<QueueNotice> {
    let mut out = Vec::new();
    client.handle_events_before_deliveries(events, now_ms, &mut out);
    client.handle_events_after_deliveries(events, now_ms, &mut out);
    out
}

fn sent(client: &mut QueueClient) -> Vec<Bytes> {
    std::iter::from_fn(|| client.take_bytes_to_send())
        .flat_map(warren_proto::record::split_batches)
        .collect()
}

#[test]
fn a_session_sends_no_more_than_its_credit() {
    static BODY: [u8; BATCH_BYTES_MAX - 100] = [0; _];
    let mut client = client();
    let credit_bytes = 2 * BATCH_BYTES_MAX as u32;
    receive(
        &mut client,
        &Events {
            credit_bytes,
            ..applied(0)
        },
        0,
    );
    (1..=5).for_each(|tag| publish(&mut client, tag, &BODY, 0));
    client.seal_pending_commands(0);
    assert_eq!(numbers(&sent(&mut client)), [(1, 1), (2, 1)]);
    receive(
        &mut client,
        &Events {
            credit_bytes,
            ..applied(1)
        },
        1,
    );
    assert_eq!(numbers(&sent(&mut client)), [(3, 1)]);
}

/// The first sequence number and the number of commands of each batch.
fn numbers(batches_sent: &[Bytes]) -> Vec<(u64, u32)> {
    let parse = |bytes: &Bytes| {
        let batch = decode_batches(bytes)
            .next()
            .expect("one batch")
            .expect("well formed");
        assert_eq!(batch.session, SESSION);
        (batch.first_seq, batch.command_count)
    };
    batches_sent.iter().map(parse).collect()
}

fn range(first: u64, len: u32) -> NumberRange {
    NumberRange { first, len }
}

fn attach(client: &mut QueueClient, consumer: u32, now_ms: u64) {
    let attach = queue::Attach {
        consumer,
        ..queue::Attach::default()
    };
    client.push_request(
        CHANNEL,
        RequestKind::Attach(consumer),
        &Command::Attach(attach),
        now_ms,
    );
}

fn delivery(consumer: u32, delivery_id: u64) -> Delivery {
    Delivery {
        consumer,
        delivery_id,
        number: MessageNumber(delivery_id),
        get_seq_or_previous_offset: 0,
        redelivered: false,
        is_early: false,
        numbering_id: 0,
        earlier_delivery_count: 0,
        failed_delivery_count: 0,
        payload: Bytes::new(),
    }
}

fn reply(kind: Reply) -> queue::Reply {
    queue::Reply { kind: Some(kind) }
}

#[test]
fn publishes_are_collected_into_one_batch() {
    let mut client = client();
    for tag in 1..=3 {
        publish(&mut client, tag, b"body", 10);
    }
    assert_eq!(sent(&mut client), Vec::<Bytes>::new());
    client.seal_pending_commands(10);
    let batches_sent = sent(&mut client);
    assert_eq!(numbers(&batches_sent), [(1, 3)]);
    let batch = decode_batches(&batches_sent[0])
        .next()
        .expect("one")
        .expect("well formed");
    for command in batch.commands() {
        let Ok(Command::Publish { payload, .. }) = command else {
            panic!("not a publish")
        };
        assert_eq!(
            StoredMessage::decode(payload).expect("well formed").body,
            b"body"
        );
    }
    assert_eq!(
        receive(&mut client, &applied(3), 11),
        [QueueNotice::Confirmed(CHANNEL, range(1, 3))]
    );
    assert!(client.are_all_commands_applied() && !client.needs_tick());
    assert_eq!(client.unapplied_bytes(), 0);
}

#[test]
fn applied_publishes_are_confirmed() {
    let mut client = client();
    for tag in 1..=4 {
        publish(&mut client, tag, b"", 10);
    }
    client.seal_pending_commands(10);
    assert_eq!(
        receive(&mut client, &applied(1), 11),
        [QueueNotice::Confirmed(CHANNEL, range(1, 1))]
    );
    // A repeated event and an outdated one from a former leader are both ignored.
    assert_eq!(receive(&mut client, &applied(1), 11), []);
    assert_eq!(receive(&mut client, &applied(0), 11), []);
    let refused = Events {
        refused_publishes: vec![range(3, 1)],
        ..applied(4)
    };
    assert_eq!(
        receive(&mut client, &refused, 12),
        [
            QueueNotice::Confirmed(CHANNEL, range(2, 1)),
            QueueNotice::Confirmed(CHANNEL, range(4, 1)),
            QueueNotice::Refused(CHANNEL, range(3, 1), NackCause::Full(GroupId(5))),
        ]
    );
}

#[test]
fn a_new_leader_gets_everything_unapplied_again() {
    let mut client = client();
    for tag in 1..=3 {
        publish(&mut client, tag, b"", tag);
        client.seal_pending_commands(tag);
    }
    assert_eq!(numbers(&sent(&mut client)), [(1, 1), (2, 1), (3, 1)]);
    receive(&mut client, &applied(1), 10);
    client.schedule_resend_and_resync(20);
    assert_eq!(numbers(&sent(&mut client)), [(2, 1), (3, 1)]);
    assert_eq!(sent(&mut client).len(), 0);
}

#[test]
fn a_batch_that_was_not_sent_is_returned_again() {
    let mut client = client();
    publish(&mut client, 1, b"", 1);
    client.seal_pending_commands(1);
    let first = client.take_bytes_to_send().expect("a batch");
    client.undo_send(first.len());
    assert_eq!(client.take_bytes_to_send(), Some(first));
    assert_eq!(client.take_bytes_to_send(), None);
}

#[test]
fn the_number_of_unanswered_batches_is_limited() {
    let mut client = client();
    for tag in 1..=1_000 {
        publish(&mut client, tag, b"", 1);
        client.seal_pending_commands(1);
    }
    assert_eq!(sent(&mut client).len(), IN_FLIGHT_BATCHES_MAX);
    receive(&mut client, &applied(10), 2);
    assert_eq!(sent(&mut client).len(), 10);
}

#[test]
fn each_new_delivery_allows_one_more_batch_up_to_a_higher_limit() {
    let mut client = client();
    attach(&mut client, 9, 1);
    client.seal_pending_commands(1);
    sent(&mut client);
    let events = Events {
        replies: vec![(1, reply(Reply::Attached(queue::Attached { offset: None })))],
        ..applied(1)
    };
    receive(&mut client, &events, 2);
    let work = |number| {
        assert_eq!(
            client.accept_delivery(&events, &delivery(9, number), 3),
            DeliveryAction::Deliver
        );
        client.settle(Outcome::Ack, MessageNumber(number), 9, 3);
        client.seal_pending_commands(3);
        sent(&mut client).len()
    };
    assert_eq!(
        (1..=1_000).map(work).sum::<usize>(),
        BATCHES_WHILE_RECEIVING_MAX
    );
}

#[test]
fn a_leader_may_defer_only_acknowledgements_that_the_session_does_not_wait_for() {
    let mut client = QueueClient {
        allows_speculation: true,
        ..client()
    };
    let mut may_defer = |act: fn(&mut QueueClient)| {
        act(&mut client);
        client.seal_pending_commands(1);
        sent(&mut client)
            .iter()
            .map(|batch| warren_proto::record::is_ack_only(batch))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        may_defer(|client| _ = client.settle(Outcome::Release, MessageNumber(1), 9, 1)),
        [false]
    );
    assert_eq!(
        may_defer(|client| _ = client.settle(Outcome::Ack, MessageNumber(2), 9, 1)),
        [true]
    );
    assert_eq!(may_defer(|client| client.expedite_settlements(1)), [false]);
    assert_eq!(
        may_defer(|client| client.expedite_settlements(1)),
        [false; 0]
    );
}

#[test]
fn batches_are_sent_again_if_the_queue_makes_no_progress() {
    let mut client = client();
    publish(&mut client, 1, b"", 1);
    client.seal_pending_commands(1);
    sent(&mut client);
    let mut out = Vec::new();
    client.tick(900, 30_000, &mut out);
    assert_eq!(sent(&mut client).len(), 0);
    client.tick(1_001, 30_000, &mut out);
    assert_eq!(sent(&mut client).len(), 1);
    // The queue reports that it has applied nothing.
    receive(&mut client, &applied(0), 1_100);
    assert_eq!(sent(&mut client).len(), 0);
    receive(&mut client, &applied(0), 1_300);
    assert_eq!(sent(&mut client).len(), 1);
    assert_eq!(out, []);
}

#[test]
fn a_queue_that_has_lost_the_session_is_detected() {
    let mut client = client();
    for tag in 1..=2 {
        publish(&mut client, tag, b"", 1);
        client.seal_pending_commands(1);
        sent(&mut client);
        receive(&mut client, &applied(tag), 2);
    }
    // A late event from a former leader is ignored.
    assert_eq!(receive(&mut client, &applied(0), 3), []);
    publish(&mut client, 3, b"", 10);
    client.seal_pending_commands(10);
    assert_eq!(receive(&mut client, &applied(0), 11), []);
    assert_eq!(receive(&mut client, &applied(0), 1_500), []);
    assert_eq!(
        receive(&mut client, &applied(0), 2_100),
        [QueueNotice::SessionLost]
    );
}

#[test]
fn a_batch_is_kept_until_its_requests_are_answered() {
    let mut client = client();
    client.push_request(CHANNEL, RequestKind::Counts, &Command::Stat, 1);
    client.seal_pending_commands(1);
    sent(&mut client);
    assert_eq!(receive(&mut client, &applied(1), 2), []);
    let mut out = Vec::new();
    client.tick(1_100, 30_000, &mut out);
    assert_eq!(numbers(&sent(&mut client)), [(1, 1)]);
    let stats = Reply::Stats(queue::Stats {
        ready: 3,
        consumers: 0,
    });
    let answered = Events {
        replies: vec![(1, reply(stats.clone()))],
        ..applied(1)
    };
    assert_eq!(
        receive(&mut client, &answered, 1_200),
        [QueueNotice::Reply(CHANNEL, RequestKind::Counts, stats)]
    );
    assert_eq!(receive(&mut client, &answered, 1_200), []);
    assert!(!client.needs_tick());
}

#[test]
fn deliveries_are_accepted_once_and_in_order() {
    let mut client = client();
    attach(&mut client, 9, 1);
    client.seal_pending_commands(1);
    let events = Events {
        replies: vec![(1, reply(Reply::Attached(queue::Attached { offset: None })))],
        ..applied(1)
    };
    // A delivery that arrives before the consumer's start was confirmed is requested again.
    assert_eq!(
        client.accept_delivery(&events, &delivery(9, 1), 1),
        DeliveryAction::Drop
    );
    receive(&mut client, &events, 2);
    assert_eq!(
        client
            .take_due_resync(ReaderWindow::for_reader_count(1), 2)
            .expect("due")
            .consumers,
        [super::resync::consumer_resync_request(9, 1)]
    );
    assert_eq!(
        client.accept_delivery(&events, &delivery(9, 1), 3),
        DeliveryAction::Deliver
    );
    assert_eq!(
        client.accept_delivery(&events, &delivery(9, 1), 3),
        DeliveryAction::Drop
    );
    assert_eq!(
        client.take_due_resync(ReaderWindow::for_reader_count(1), 1_000),
        None
    );
    assert_eq!(
        client.accept_delivery(&events, &delivery(9, 3), 3),
        DeliveryAction::Drop
    );
    assert_eq!(
        client
            .take_due_resync(ReaderWindow::for_reader_count(1), 1_000)
            .expect("due")
            .consumers[0]
            .next,
        2
    );
    assert_eq!(
        client.accept_delivery(&events, &delivery(9, 2), 3),
        DeliveryAction::Deliver
    );
    assert_eq!(
        client.accept_delivery(&events, &delivery(9, 3), 3),
        DeliveryAction::Deliver
    );
}

#[test]
fn lost_batches_are_sent_again_as_one_while_deliveries_arrive() {
    let mut client = client();
    attach(&mut client, 9, 1);
    client.seal_pending_commands(1);
    let events = Events {
        replies: vec![(1, reply(Reply::Attached(queue::Attached { offset: None })))],
        ..applied(1)
    };
    receive(&mut client, &events, 1);
    for tag in 1..=30 {
        publish(&mut client, tag, b"a", 1);
        client.seal_pending_commands(1);
    }
    let lost = sent(&mut client).concat();
    assert_eq!(
        client.accept_delivery(&events, &delivery(9, 1), RESPONSE_TIMEOUT_MS),
        DeliveryAction::Deliver
    );
    client.tick(1 + RESPONSE_TIMEOUT_MS, u64::MAX, &mut Vec::new());
    assert_eq!(client.take_bytes_to_send().as_deref(), Some(&*lost));
    client.undo_send(lost.len());
    assert_eq!(client.take_bytes_to_send().as_deref(), Some(&*lost));
    assert_eq!(
        client.take_due_resync(ReaderWindow::for_reader_count(1), 1 + RESPONSE_TIMEOUT_MS),
        None
    );
}

#[test]
fn a_resync_is_repeated_until_it_is_answered() {
    let mut client = client();
    attach(&mut client, 9, 1);
    client.seal_pending_commands(1);
    let events = Events {
        replies: vec![(1, reply(Reply::Attached(queue::Attached { offset: None })))],
        ..applied(1)
    };
    receive(&mut client, &events, 2);
    assert!(!client.needs_tick());
    client.schedule_resend_and_resync(10);
    let first = client
        .take_due_resync(ReaderWindow::for_reader_count(1), 10)
        .expect("due");
    assert!(client.needs_tick(), "the request can be lost");
    assert_eq!(
        client.take_due_resync(ReaderWindow::for_reader_count(1), 900),
        None
    );
    let second = client
        .take_due_resync(ReaderWindow::for_reader_count(1), 1_100)
        .expect("due again");
    assert!(second.number > first.number);
    let answer = |number| Events {
        replies: vec![(number, reply(Reply::Resynced(queue::Resynced::default())))],
        ..applied(1)
    };
    receive(&mut client, &answer(first.number), 1_200);
    assert!(client.needs_tick(), "this answers an older request");
    receive(&mut client, &answer(second.number), 1_200);
    assert!(!client.needs_tick());
    assert_eq!(
        client.take_due_resync(ReaderWindow::for_reader_count(1), 9_000),
        None
    );
}

#[test]
fn late_deliveries_to_an_ended_consumer_are_returned() {
    let mut client = client();
    attach(&mut client, 9, 1);
    client.push_request(
        CHANNEL,
        RequestKind::Cancel(9),
        &Command::Cancel(queue::Cancel {
            consumer: 9,
            requeue: false,
        }),
        1,
    );
    let replies = vec![
        (1, reply(Reply::Attached(queue::Attached { offset: None }))),
        (2, reply(Reply::Cancelled(queue::Cancelled::default()))),
    ];
    let events = Events {
        replies,
        deliveries: vec![delivery(9, 1)],
        ..applied(2)
    };
    let mut out = Vec::new();
    client.handle_events_before_deliveries(&events, 2, &mut out);
    assert_eq!(
        client.accept_delivery(&events, &events.deliveries[0], 2),
        DeliveryAction::Deliver
    );
    client.handle_events_after_deliveries(&events, 2, &mut out);
    assert_eq!(out.len(), 2);
    assert_eq!(
        client.accept_delivery(&events, &delivery(9, 1), 3),
        DeliveryAction::Drop
    );
    assert_eq!(
        client.accept_delivery(&events, &delivery(9, 2), 3),
        DeliveryAction::Requeue
    );
    assert_eq!(
        client.accept_delivery(&events, &delivery(9, 2), 3),
        DeliveryAction::Drop
    );
    assert_eq!(
        client.accept_delivery(&events, &delivery(77, 1), 3),
        DeliveryAction::Drop
    );
}

#[test]
fn a_get_is_answered_once() {
    let mut client = client();
    client.push_request(
        CHANNEL,
        RequestKind::Get,
        &Command::Get(queue::Get {
            no_ack: false,
            peek_position: 0,
            is_acked_by_session: false,
        }),
        1,
    );
    client.seal_pending_commands(1);
    let answer = Delivery {
        get_seq_or_previous_offset: 1,
        delivery_id: 0,
        ..delivery(0, 4)
    };
    let replies = vec![(1, reply(Reply::GetOk(queue::GetOk { ready: 6 })))];
    let events = Events {
        replies,
        deliveries: vec![answer.clone()],
        ..applied(1)
    };
    assert_eq!(receive(&mut client, &events, 2), []);
    assert_eq!(
        client.accept_delivery(&events, &answer, 2),
        DeliveryAction::AnswerGet(CHANNEL, 6)
    );
    assert_eq!(
        client.accept_delivery(&events, &answer, 2),
        DeliveryAction::Drop
    );
}

#[test]
fn settlements_are_combined_into_ranges() {
    let mut client = client();
    for message in [3, 1, 2, 9] {
        client.settle(Outcome::Ack, MessageNumber(message), 9, 1);
    }
    client.settle(Outcome::Release, MessageNumber(5), 9, 1);
    client.seal_pending_commands(1);
    let bytes = client.take_bytes_to_send().expect("a batch");
    let batch = decode_batches(&bytes)
        .next()
        .expect("one")
        .expect("well formed");
    let commands: Vec<_> = batch
        .commands()
        .collect::<Result<_, _>>()
        .expect("well formed");
    assert_eq!(
        commands,
        [
            Command::Settle {
                outcome: Outcome::Ack,
                ranges: vec![range(1, 3), range(9, 1)]
            },
            Command::Settle {
                outcome: Outcome::Release,
                ranges: vec![range(5, 1)]
            },
        ]
    );
}

#[test]
fn a_publish_with_a_deduplication_key_follows_earlier_settlements() {
    for (properties, publishes_first) in [
        (&b"\0\0"[..], true),
        (b"\0\0 x-deduplication-header", false),
    ] {
        let mut client = client();
        client.settle(Outcome::Ack, MessageNumber(3), 9, 1);
        let message = Publish {
            exchange: b"",
            routing_key: b"q",
            properties,
            ..Publish::default()
        };
        client.publish(&message, None, 1);
        client.seal_pending_commands(1);
        let bytes = client.take_bytes_to_send().expect("a batch");
        let batch = decode_batches(&bytes)
            .next()
            .expect("one")
            .expect("well formed");
        let first = batch.commands().next();
        let is_publish = matches!(first, Some(Ok(Command::Publish { .. })));
        assert_eq!(is_publish, publishes_first);
    }
}

#[test]
fn a_timeout_is_reported_once() {
    let mut client = client();
    publish(&mut client, 1, b"", 0);
    publish(&mut client, 2, b"", 500);
    client.push_request(CHANNEL, RequestKind::Purge, &Command::Purge, 0);
    client.seal_pending_commands(500);
    let mut out = Vec::new();
    client.tick(30_000, 30_000, &mut out);
    assert_eq!(
        out,
        [
            QueueNotice::Refused(CHANNEL, range(1, 1), NackCause::Unavailable(GroupId(5))),
            QueueNotice::RequestTimedOut(CHANNEL, RequestKind::Purge)
        ]
    );
    assert_eq!(
        receive(&mut client, &applied(3), 30_001),
        [QueueNotice::Confirmed(CHANNEL, range(2, 1))]
    );
}

#[test]
fn pending_requests_are_answered_when_their_queue_ends() {
    let lost = [
        QueueNotice::LostWithQueue(CHANNEL, range(1, 1)),
        QueueNotice::QueueDeleted(CHANNEL, RequestKind::Delete),
    ];
    let crashed = [
        QueueNotice::Refused(CHANNEL, range(1, 1), NackCause::Unavailable(GroupId(5))),
        QueueNotice::QueueCrashed(CHANNEL, RequestKind::Delete),
    ];
    for (has_crashed, expected) in [(false, lost), (true, crashed)] {
        let mut client = client();
        publish(&mut client, 1, b"", 0);
        client.push_request(
            CHANNEL,
            RequestKind::Delete,
            &Command::Delete(queue::Delete::default()),
            0,
        );
        let mut out = Vec::new();
        client.fail_all_pending(has_crashed, &mut out);
        assert_eq!(out, expected);
    }
}

#[test]
fn large_batches_are_split() {
    let mut client = client();
    static BODY: [u8; 25 << 10] = [0; 25 << 10];
    for tag in 1..=5 {
        publish(&mut client, tag, &BODY, 1);
    }
    client.seal_pending_commands(1);
    assert_eq!(numbers(&sent(&mut client)), [(1, 2), (3, 2), (5, 1)]);
}

#[test]
fn batches_of_many_small_commands_are_split() {
    let mut client = client();
    for tag in 1..=300 {
        publish(&mut client, tag, b"", 1);
    }
    client.seal_pending_commands(1);
    assert_eq!(numbers(&sent(&mut client)), [(1, 256), (257, 44)]);
}

/// The sequence number up to which the batch acknowledges the queue's replies, if it does.
fn acknowledged(batch: &Bytes) -> Option<u64> {
    let batch = decode_batches(batch)
        .next()
        .expect("one batch")
        .expect("well formed");
    let commands = batch
        .commands()
        .map(|command| command.expect("well formed"));
    let mut acknowledged = commands.filter_map(|command| match command {
        Command::RepliesReceived(acknowledged) => Some(acknowledged.upto),
        _ => None,
    });
    acknowledged.next()
}

#[test]
fn refusals_are_reported_once_and_acknowledged() {
    let mut client = client();
    for tag in 1..=5 {
        publish(&mut client, tag, b"", 10);
    }
    client.seal_pending_commands(10);
    sent(&mut client);
    let events = Events {
        refused_publishes: vec![range(2, 2)],
        ..applied(3)
    };
    let expected = [
        QueueNotice::Confirmed(CHANNEL, range(1, 1)),
        QueueNotice::Refused(CHANNEL, range(2, 2), NackCause::Full(GroupId(5))),
    ];
    assert_eq!(receive(&mut client, &events, 11), expected);
    // The queue repeats refusals until the session acknowledges them. A repeated range can cover
    // more publishes than before.
    let events = Events {
        refused_publishes: vec![range(2, 2), range(2, 3)],
        ..applied(5)
    };
    let expected = [
        QueueNotice::Confirmed(CHANNEL, range(5, 1)),
        QueueNotice::Refused(CHANNEL, range(4, 1), NackCause::Full(GroupId(5))),
    ];
    assert_eq!(receive(&mut client, &events, 12), expected);
    // The session does not send a batch only to acknowledge the queue's replies.
    client.seal_pending_commands(13);
    assert!(sent(&mut client).is_empty());
    publish(&mut client, 6, b"", 14);
    client.seal_pending_commands(14);
    let batches_sent = sent(&mut client);
    assert_eq!(
        (numbers(&batches_sent), acknowledged(&batches_sent[0])),
        (vec![(6, 2)], Some(5))
    );
    assert_eq!(
        receive(&mut client, &applied(7), 15),
        [QueueNotice::Confirmed(CHANNEL, range(6, 1))]
    );
    publish(&mut client, 7, b"", 16);
    client.seal_pending_commands(16);
    assert_eq!(acknowledged(&sent(&mut client)[0]), None);
}

#[test]
fn a_timeout_that_may_be_older_than_the_consumer_is_ignored() {
    let timed_out = (
        0,
        reply(Reply::ConsumerTimedOut(queue::ConsumerTimedOut {
            consumer: 4,
        })),
    );
    let attached = (1, reply(Reply::Attached(queue::Attached { offset: None })));
    let mut client = client();
    attach(&mut client, 4, 10);
    for (term, replies, ends) in [
        (2, vec![timed_out.clone(), attached], false),
        (1, vec![timed_out.clone()], false),
        (2, vec![timed_out], true),
    ] {
        let notices = receive(
            &mut client,
            &Events {
                term,
                replies,
                ..applied(1)
            },
            11,
        );
        assert_eq!(notices.contains(&QueueNotice::ConsumerTimedOut(4)), ends);
    }
}

#[test]
fn a_consumer_that_timed_out_ends_after_its_deliveries() {
    let mut client = client();
    attach(&mut client, 4, 10);
    client.seal_pending_commands(10);
    sent(&mut client);
    let timed_out = || {
        (
            0,
            reply(Reply::ConsumerTimedOut(queue::ConsumerTimedOut {
                consumer: 4,
            })),
        )
    };
    // The session ignores a timeout for a consumer whose start is not confirmed yet: the leader may
    // not have applied the start.
    let early = Events {
        replies: vec![timed_out()],
        ..applied(0)
    };
    assert_eq!(receive(&mut client, &early, 11), []);
    let attached = Events {
        replies: vec![(1, reply(Reply::Attached(queue::Attached { offset: None })))],
        ..applied(1)
    };
    receive(&mut client, &attached, 12);
    let events = Events {
        replies: vec![timed_out()],
        deliveries: vec![delivery(4, 1)],
        ..applied(1)
    };
    let mut out = Vec::new();
    client.handle_events_before_deliveries(&events, 13, &mut out);
    assert_eq!(
        client.accept_delivery(&events, &events.deliveries[0], 13),
        DeliveryAction::Deliver
    );
    client.handle_events_after_deliveries(&events, 13, &mut out);
    assert_eq!(out, [QueueNotice::ConsumerTimedOut(4)]);
    // A repeated consumer timeout is ignored, and deliveries that arrive after the timeout are
    // requeued.
    out.clear();
    client.handle_events_after_deliveries(&events, 14, &mut out);
    assert_eq!(out, []);
    assert_eq!(
        client.accept_delivery(&events, &delivery(4, 2), 14),
        DeliveryAction::Requeue
    );
}

/// A client whose consumer 1 has link credit.
fn client_with_link() -> QueueClient {
    let mut client = client();
    let attach = queue::Attach {
        consumer: 1,
        upto: Some(0),
        ..queue::Attach::default()
    };
    client.push_request(CHANNEL, RequestKind::Attach(1), &Command::Attach(attach), 0);
    client.seal_pending_commands(0);
    let replies = vec![(1, reply(Reply::Attached(queue::Attached::default())))];
    receive(
        &mut client,
        &Events {
            replies,
            ..applied(1)
        },
        0,
    );
    client
}

/// Seals and sends. Returns the `upto` of each command that is a grant, and `None` for the others.
fn sent_grants(client: &mut QueueClient) -> Vec<Option<u64>> {
    client.seal_pending_commands(0);
    let sent = sent(client);
    let commands = sent
        .iter()
        .flat_map(|bytes| decode_batches(bytes).flatten())
        .flat_map(|batch| batch.commands());
    commands
        .map(|command| match command {
            Ok(Command::Grant(grant)) => Some(grant.upto),
            _ => None,
        })
        .collect()
}

#[test]
fn a_grant_replaces_one_that_has_not_left_the_session() {
    let mut client = client_with_link();
    (1..=3).for_each(|upto| client.set_link_credit(1, upto, false, false, 0));
    assert_eq!(sent_grants(&mut client), [Some(3)]);
    // There is no leader to send to.
    for upto in 4..=9 {
        client.set_link_credit(1, upto, false, false, 0);
        client.seal_pending_commands(0);
    }
    assert_eq!(sent_grants(&mut client), [Some(4)]);
    assert_eq!(sent_grants(&mut client), [Some(9)]);
}

#[test]
fn a_lower_grant_precedes_the_settlements_after_it() {
    let mut client = client_with_link();
    client.set_link_credit(1, 9, false, false, 0);
    assert_eq!(sent_grants(&mut client), [Some(9)]);
    client.set_link_credit(1, 1, false, false, 0);
    client.settle(Outcome::Release, MessageNumber(1), 1, 0);
    assert_eq!(sent_grants(&mut client), [Some(1), None]);
}

#[test]
fn a_drain_never_times_out_and_its_answer_follows_skipped_deliveries() {
    let mut client = client_with_link();
    let mut notices = Vec::new();
    client.set_link_credit(1, 5, true, false, 0);
    client.seal_pending_commands(0);
    client.tick(600_000, 30_000, &mut notices);
    assert_eq!(notices, []);
    let granted = queue::Granted {
        consumer: 1,
        echo: 1,
        last: 1,
        ready: 0,
    };
    let events = Events {
        replies: vec![(0, reply(Reply::Granted(granted)))],
        ..applied(2)
    };
    assert!(client.try_skip_delivery(&events, &delivery(1, 1)));
    assert_eq!(receive(&mut client, &events, 600_000), []);
    assert_eq!(
        client.accept_delivery(&events, &delivery(1, 1), 600_000),
        DeliveryAction::Deliver
    );
    assert_eq!(
        receive(&mut client, &applied(2), 600_000),
        [QueueNotice::GrantAnswered(1, 0)]
    );
    assert_eq!(receive(&mut client, &events, 600_000), []);
}

#[test]
fn an_earlier_leader_does_not_say_who_is_active() {
    let mut client = client_with_link();
    let active = |term, is_active| Events {
        term,
        replies: vec![(
            0,
            reply(Reply::Active(queue::Active {
                consumer: 1,
                is_active,
            })),
        )],
        ..applied(1)
    };
    assert_eq!(
        receive(&mut client, &active(2, true), 0),
        [QueueNotice::SingleActiveState(1, true)]
    );
    assert_eq!(receive(&mut client, &active(1, false), 0), []);
}

#[test]
fn an_allowance_without_an_answer_is_asked_for_again_and_then_given_up() {
    let mut client = QueueClient::new(SessionId::default(), GroupId(5));
    let attach = queue::Attach {
        consumer: 1,
        ..queue::Attach::default()
    };
    client.push_request(CHANNEL, RequestKind::Attach(1), &Command::Attach(attach), 0);
    client.set_allowance(1, Some(3), 0);
    client.seal_pending_commands(0);
    let replies = vec![(1, reply(Reply::Attached(queue::Attached::default())))];
    receive(
        &mut client,
        &Events {
            replies,
            ..applied(2)
        },
        0,
    );
    assert!(client.needs_tick());
    let mut notices = Vec::new();
    client.tick(RESPONSE_TIMEOUT_MS, 30_000, &mut notices);
    assert!(
        notices.is_empty()
            && client
                .take_due_resync(ReaderWindow::for_reader_count(0), RESPONSE_TIMEOUT_MS)
                .is_some()
    );
    client.tick(30_000, 30_000, &mut notices);
    assert_eq!(notices, [QueueNotice::GrantAnswered(1, 0)]);
}
