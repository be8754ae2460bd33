use warren_proto::queue;
use warren_proto::record::{BatchWriter, Command, NumberRange, Outcome, Publish};

use super::*;

/// The size limit for an entry.
const ALL: usize = 10_000;

fn session(id: u64) -> SessionId {
    SessionId {
        node: 1,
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
        pending.take(ALL, NO_CONSUMERS),
        [batches[2].clone(), batches[0].clone(), batches[1].clone()]
    );
    assert!(pending.is_empty() && pending.bytes() == 0);
}

#[test]
fn a_session_that_publishes_keeps_its_order() {
    let mut pending = PendingBatches::default();
    let batches = [publish(1, 1), settle(1, 2), settle(2, 1)];
    for batch in &batches {
        pending.push(batch.clone());
    }
    assert_eq!(
        pending.take(ALL, NO_CONSUMERS),
        [batches[2].clone(), batches[0].clone(), batches[1].clone()]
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
        // Consumers keep up with publishers, so publishes are throttled.
        let mut busy = Demand {
            now_ms: 1,
            settled: 1_000,
            backlog: true,
            dead_letters: 0,
        };
        assert!(pending.take(ALL, busy).is_empty());
        (busy.now_ms, busy.settled) = (60, 2_000);
        assert!(pending.take(ALL, busy).is_empty());
        let before: Vec<Bytes> = (1..=3_000).map(|seq| publish(1, seq)).collect();
        before.iter().for_each(|batch| pending.push(batch.clone()));
        pending.push(request(&command));
        pending.push(publish(1, 3_001));
        pending.push(settle(3, 1));
        let mut taken = Vec::new();
        while !taken.contains(&request(&command)) {
            let entry = pending.take(ALL, busy);
            assert!(!entry.is_empty(), "{command:?} is throttled");
            taken.extend(entry);
        }
        assert_eq!(taken[0], settle(3, 1), "a command that reads no messages goes first");
        assert_eq!(taken[1..3_001], before);
        assert_eq!(taken[3_001], request(&command));
    }
}

/// The throttle's input for a queue whose consumers have never settled anything.
const NO_CONSUMERS: Demand = Demand {
    now_ms: 0,
    settled: 0,
    backlog: false,
    dead_letters: 0,
};

/// Simulates publishers, which send batches of one message, and a consumer for `ms` milliseconds, with one log entry
/// per millisecond. Returns how many publishes were admitted in the second half. `settle` is the number of messages
/// that the consumer settles per millisecond.
fn admitted_late(ms: u64, settle: u64, backlog: bool, offered_per_ms: u64) -> u64 {
    let mut pending = PendingBatches::default();
    let mut seq = 1;
    let mut admitted = 0;
    for now_ms in 1..=ms {
        for _ in 0..offered_per_ms {
            pending.push(publish(1, seq));
            seq += 1;
        }
        let demand = Demand {
            now_ms,
            settled: now_ms * settle,
            backlog,
            dead_letters: 0,
        };
        let taken = pending.take(10_000_000, demand).len() as u64;
        if now_ms > ms / 2 {
            admitted += taken;
        }
    }
    admitted
}

#[test]
fn publishes_are_throttled_if_consumers_nearly_keep_up() {
    let half_ms = 500;
    assert_eq!(
        admitted_late(1_000, 64, true, 100) / half_ms,
        56,
        "seven eighths of what consumers settle"
    );
    assert_eq!(admitted_late(1_000, 64, false, 100) / half_ms, 100, "no backlog");
    assert_eq!(admitted_late(1_000, 0, true, 100) / half_ms, 100, "no consumers");
    assert_eq!(
        admitted_late(1_000, 5, true, 100) / half_ms,
        100,
        "consumers are slow: the queue is there to buffer"
    );
    assert_eq!(
        admitted_late(1_000, 1, true, 5) / half_ms,
        5,
        "below the minimum rate nothing is throttled"
    );
}

#[test]
fn throttled_publishes_are_admitted_soon() {
    check_throttled_publishes(60);
}

#[test]
fn throttled_publishes_are_admitted_soon_after_the_clock_was_set_back() {
    check_throttled_publishes(3_600_000);
}

/// Checks that throttled publishes are all admitted soon although consumers have stopped settling. Before the
/// publishes, the clock is set from `first_ms` to 60 ms.
fn check_throttled_publishes(first_ms: u64) {
    let mut pending = PendingBatches::default();
    let mut demand = Demand {
        now_ms: first_ms - 59,
        settled: 1_000,
        backlog: true,
        dead_letters: 0,
    };
    assert!(pending.take(ALL, demand).is_empty());
    demand.now_ms = first_ms;
    demand.settled = 2_000;
    assert!(
        pending.take(ALL, demand).is_empty(),
        "consumers count as keeping up now"
    );
    demand.now_ms = 60;
    for seq in 1..=3_000 {
        pending.push(publish(1, seq));
    }
    let mut taken = 0;
    while taken < 3_000 {
        let throttle_ms = pending.throttle_ms();
        assert!((1..=20).contains(&throttle_ms), "{throttle_ms}");
        demand.now_ms += throttle_ms;
        let entry = pending.take(10_000_000, demand);
        assert!(
            !entry.is_empty() || demand.now_ms < 500,
            "throttled publishes must be admitted soon"
        );
        taken += entry.len();
    }
}

#[test]
fn a_returned_entry_goes_first() {
    let mut pending = PendingBatches::default();
    for batch in [publish(1, 1), settle(2, 1), publish(1, 2)] {
        pending.push(batch);
    }
    let waiting = pending.bytes();
    let entry = pending.take(ALL, NO_CONSUMERS);
    pending.push(publish(1, 3));
    pending.put_back(entry.clone());
    assert_eq!(pending.bytes(), waiting + publish(1, 3).len());
    assert_eq!(pending.take(ALL, NO_CONSUMERS), entry);
    assert_eq!(pending.take(ALL, NO_CONSUMERS), [publish(1, 3)]);
    assert!(pending.is_empty() && pending.bytes() == 0);
}

#[test]
fn system_commands_go_before_publishes() {
    let mut pending = PendingBatches::default();
    pending.push(publish(1, 1));
    let down = record::system(&Command::SessionDown(session(9)));
    pending.push(down.clone());
    assert_eq!(pending.take(ALL, NO_CONSUMERS)[0], down);
}

#[test]
fn the_end_of_a_session_stays_behind_its_publishes() {
    let ends = [
        Command::SessionDown(session(1)),
        Command::NodeDown {
            node: 1,
            incarnation: 1,
        },
    ];
    for end in ends {
        let mut pending = PendingBatches::default();
        let batches = [publish(1, 1), record::system(&end), settle(3, 1)];
        for batch in &batches {
            pending.push(batch.clone());
        }
        assert_eq!(
            pending.take(ALL, NO_CONSUMERS),
            [batches[2].clone(), batches[0].clone(), batches[1].clone()]
        );
    }
}

#[test]
fn publishes_are_throttled_while_dead_letters_pile_up() {
    let mut pending = PendingBatches::default();
    for seq in 1..=100 {
        pending.push(publish(1, seq));
    }
    let demand = Demand {
        dead_letters: 100_000,
        ..NO_CONSUMERS
    };
    assert_eq!(pending.take(ALL, demand).len(), 10);
    assert_eq!(pending.take(10 * ALL, NO_CONSUMERS).len(), 90);
}

#[test]
fn a_large_batch_is_a_duplicate_until_its_first_copy_is_applied() {
    let large = |first_seq| {
        let mut batch = BatchWriter::new(session(1), first_seq);
        batch.publish(&Publish {
            body: &[Bytes::from(vec![0; LARGE_BYTES])],
            ..Publish::default()
        });
        batch.finish()
    };
    let mut pending = PendingBatches::default();
    pending.push(large(1));
    assert!(pending.is_large_duplicate(&large(1), 6));
    assert!(!pending.is_large_duplicate(&large(2), 6));
    let entry = pending.take(ALL, NO_CONSUMERS);
    pending.proposed(&entry, 7);
    assert!(pending.is_large_duplicate(&large(1), 6));
    // A resend of an applied batch is accepted: the answer may have been lost, and only applying the resend repeats it.
    assert!(!pending.is_large_duplicate(&large(1), 7));
    // Batch 2 was dropped, so the machine will ignore the first copy of batch 3 as out of sequence.
    pending.push(large(3));
    pending.push(large(2));
    assert!(pending.is_large_duplicate(&large(2), 7));
    assert!(!pending.is_large_duplicate(&large(3), 7));
}
