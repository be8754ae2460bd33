use warren_proto::NodeId;
use warren_proto::queue;
use warren_proto::record::{BatchWriter, Command, NumberRange, Outcome, Publish, SessionEnd};

use super::*;

/// The size limit for an entry.
const ALL: usize = 10_000;

fn session(id: u64) -> SessionId {
    SessionId {
        node: NodeId(1),
        incarnation: 1,
        id,
    }
}

fn publish(id: u64, first_seq: u64) -> Bytes {
    let body = [Bytes::from_static(&[0; 100])];
    let mut batch = BatchWriter::new(session(id), first_seq);
    batch.publish(&Publish {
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
        body: &body,
    });
    batch.finish()
}

fn settle(id: u64, first_seq: u64) -> Bytes {
    let mut batch = BatchWriter::new(session(id), first_seq);
    batch.settle(Outcome::Ack, &[NumberRange { first: 1, len: 1 }]);
    batch.finish()
}

#[test]
fn consumers_go_before_publishers() {
    let mut pending = PendingBatches::default();
    let batches = [publish(1, 1), publish(2, 1), settle(3, 1)];
    for batch in &batches {
        pending.push(batch.clone());
    }
    assert_eq!(
        pending.take_for_entry(ALL, None),
        [batches[2].clone(), batches[0].clone(), batches[1].clone()]
    );
    assert!(pending.is_empty() && pending.total_bytes() == 0);
}

#[test]
fn a_session_that_publishes_keeps_its_order() {
    let mut pending = PendingBatches::default();
    let batches = [publish(1, 1), settle(1, 2), settle(2, 1)];
    for batch in &batches {
        pending.push(batch.clone());
    }
    assert_eq!(
        pending.take_for_entry(ALL, None),
        [batches[2].clone(), batches[0].clone(), batches[1].clone()]
    );
}

#[test]
fn a_message_larger_than_an_entry_does_not_wait_for_a_pause_in_the_settlements() {
    let large = publish(1, 1);
    let bytes_max = large.len() - 1;
    let mut pending = PendingBatches::default();
    pending.push(large.clone());
    pending.push(publish(1, 2));
    pending.push(settle(2, 1));

    assert_eq!(
        pending.take_for_entry(bytes_max, None),
        [settle(2, 1), large]
    );
}

#[test]
fn a_publish_does_not_pass_a_settlement_of_its_session_that_did_not_fit() {
    let bytes_max = settle(1, 1).len();
    let mut pending = PendingBatches::default();
    pending.push(settle(1, 1));
    pending.push(settle(1, 2));
    pending.push(publish(1, 3));

    assert_eq!(pending.take_for_entry(bytes_max, None), [settle(1, 1)]);
    assert_eq!(
        pending.take_for_entry(bytes_max, None),
        [settle(1, 2), publish(1, 3)]
    );
}

#[test]
fn commands_that_read_messages_wait_for_earlier_publishes() {
    let request = |command: &Command<'_>| {
        let mut batch = BatchWriter::new(session(2), 1);
        batch.settle(Outcome::Ack, &[NumberRange { first: 1, len: 1 }]);
        batch.push(command);
        batch.finish()
    };
    let commands = [
        Command::Get(queue::Get::default()),
        Command::Purge,
        Command::Stat,
        Command::Delete(queue::Delete::default()),
    ];
    for command in commands {
        let mut pending = PendingBatches::default();
        let busy = Some(1);
        let before: Vec<Bytes> = (1..=3_000).map(|seq| publish(1, seq)).collect();
        for batch in before.iter() {
            pending.push(batch.clone());
        }
        pending.push(request(&command));
        pending.push(publish(1, 3_001));
        pending.push(settle(3, 1));
        let mut taken = Vec::new();
        while !taken.contains(&request(&command)) {
            let entry = pending.take_for_entry(ALL, busy);
            assert!(!entry.is_empty(), "{command:?} is throttled");
            taken.extend(entry);
        }
        assert_eq!(
            taken[0],
            settle(3, 1),
            "a command that reads no messages goes first"
        );
        assert_eq!(taken[1..3_001], before);
        assert_eq!(taken[3_001], request(&command));
    }
}

#[test]
fn system_commands_go_before_publishes() {
    let mut pending = PendingBatches::default();
    pending.push(publish(1, 1));
    let down = record::encode_system_batch(&Command::SessionDown(session(9), SessionEnd::Unknown));
    pending.push(down.clone());
    assert_eq!(pending.take_for_entry(ALL, None)[0], down);
}

#[test]
fn the_end_of_a_session_stays_behind_its_publishes() {
    let ends = [
        Command::SessionDown(session(1), SessionEnd::Unknown),
        Command::NodeDown {
            node: NodeId(1),
            incarnation: 1,
        },
    ];
    for end in ends {
        let mut pending = PendingBatches::default();
        let batches = [
            publish(1, 1),
            record::encode_system_batch(&end),
            settle(3, 1),
        ];
        for batch in &batches {
            pending.push(batch.clone());
        }
        assert_eq!(
            pending.take_for_entry(ALL, None),
            [batches[2].clone(), batches[0].clone(), batches[1].clone()]
        );
    }
}

#[test]
fn a_leader_over_its_budget_discards_the_publishes_of_a_session_that_ends() {
    let mut pending = PendingBatches::default();
    pending.push(publish(2, 1));
    let count = (UNAPPLIED_BUDGET_BYTES / publish(1, 1).len()) as u64 + 1;
    for seq in 1..=count {
        pending.push(publish(1, seq));
    }
    let end = record::encode_system_batch(&Command::SessionDown(session(1), SessionEnd::Unknown));
    pending.push(end.clone());
    assert_eq!(pending.take_discarded().count() as u64, count);
    assert_eq!(pending.take_for_entry(ALL, None), [end, publish(2, 1)]);
    assert_eq!(pending.total_bytes(), 0);
}

#[test]
fn publishes_are_throttled_while_dead_letters_pile_up() {
    let mut pending = PendingBatches::default();
    for seq in 1..=100 {
        pending.push(publish(1, seq));
    }
    assert_eq!(pending.take_for_entry(ALL, Some(1_000)).len(), 10);
    assert!(pending.take_for_entry(ALL, Some(1_000)).is_empty());
    assert_eq!(
        pending
            .take_for_entry(ALL, Some(1_000 + pending.throttle_delay_ms()))
            .len(),
        10
    );
    assert_eq!(
        pending.take_for_entry(ALL, Some(5)).len(),
        10,
        "the clock was set back"
    );
    assert_eq!(pending.take_for_entry(10 * ALL, None).len(), 70);
}

#[test]
fn settlements_and_incoming_dead_letters_pass_the_throttle() {
    let mut dead_letter = BatchWriter::new(session(3), 1);
    dead_letter.publish(&Publish {
        origin: Some(record::MessageOrigin::default()),
        ..Publish::default()
    });
    let mut pending = PendingBatches::default();
    let passing = [publish(2, 1), dead_letter.finish(), settle(2, 2)];
    for batch in (1..=20)
        .map(|seq| publish(1, seq))
        .chain(passing.clone())
        .chain([publish(2, 3)])
    {
        pending.push(batch);
    }
    assert_eq!(pending.take_for_entry(ALL, Some(1_000))[10..], passing);
}
