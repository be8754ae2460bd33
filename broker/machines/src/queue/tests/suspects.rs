//! Runs whole incidents against the machine: workers of several kinds that are crashed by a poison
//! message, or killed.

use std::collections::VecDeque;

use warren_proto::record::encode_system_batch;

use super::*;

/// A queue, and the one worker that consumes from it.
struct Incident {
    machine: QueueMachine,
    /// The index and the time of the last entry.
    meta: Meta,
    session: SessionId,
    next_seq: u64,
    /// The messages that the worker has got, and not looked at yet.
    inbox: VecDeque<u64>,
}

impl Incident {
    fn new(limit: u32, message_count: u64, version: u16) -> Self {
        let mut config = Config {
            kind: Kind::Quorum,
            ..Config::default()
        };
        config.settings.delivery_limit = Some(limit);
        let mut incident = Self {
            machine: QueueMachine::new(config),
            meta: Meta { version, ..meta(0) },
            session: SessionId {
                node: NodeId(1),
                incarnation: 1,
                id: 1,
            },
            next_seq: 1,
            inbox: VecDeque::new(),
        };
        incident.send(message_count, |batch| {
            batch.publish(&crate::script::MESSAGE)
        });
        incident
    }

    fn apply(&mut self, payload: &[u8]) {
        self.meta.index += 1;
        self.meta.timestamp_ms += 1;
        let mut effects = Vec::new();
        self.machine.apply(&self.meta, payload, &mut effects);
        for effect in effects {
            if let Effect::Deliver { number, .. } = effect {
                self.inbox.push_back(number.get());
            }
        }
    }

    /// Sends a batch with `count` commands, each of which `write` adds.
    fn send(&mut self, count: u64, write: impl Fn(&mut BatchWriter)) {
        let mut batch = BatchWriter::new(self.session, self.next_seq);
        for _ in 0..count {
            write(&mut batch);
        }
        self.next_seq += count;
        self.apply(&batch.finish());
    }

    /// Ends the worker's session, and starts a new worker with this prefetch limit.
    fn restart(&mut self, end: SessionEnd, prefetch: u32) {
        self.apply(&encode_system_batch(&Command::SessionDown(
            self.session,
            end,
        )));
        check(&self.machine);
        self.inbox.clear();
        self.session.id += 1;
        self.next_seq = 1;
        let attach = Command::Attach(queue::Attach {
            consumer: 1,
            prefetch,
            ..queue::Attach::default()
        });
        self.send(1, |batch| batch.push(&attach));
    }

    /// The worker's next message, for which it waits as long as the queue has a deadline.
    fn next_message(&mut self) -> Option<u64> {
        while self.inbox.is_empty() {
            self.meta.timestamp_ms = self.machine.next_deadline_ms()?;
            self.apply(&encode_system_batch(&Command::Tick));
        }
        self.inbox.pop_front()
    }

    /// Lets time pass, with an entry at each of the queue's deadlines.
    fn wait(&mut self, duration_ms: u64) {
        let until_ms = self.meta.timestamp_ms + duration_ms;
        while let Some(due_ms) = self.machine.next_deadline_ms()
            && due_ms < until_ms
        {
            self.meta.timestamp_ms = due_ms;
            self.apply(&encode_system_batch(&Command::Tick));
        }
        self.meta.timestamp_ms = until_ms;
    }

    fn ack(&mut self, numbers: &[u64]) {
        for &first in numbers {
            let range = NumberRange { first, len: 1 };
            self.send(1, |batch| batch.settle(Outcome::Ack, &[range]));
        }
    }

    /// Runs a worker that acknowledges after each `batch_len` messages and when nothing more comes,
    /// and that the `poisons` crash. Returns the acknowledged messages in their order.
    fn work(&mut self, prefetch: u32, batch_len: usize, poisons: &[u64]) -> Vec<u64> {
        self.restart(SessionEnd::Closed, prefetch);
        self.work_on(prefetch, batch_len, poisons)
    }

    /// Lets the worker park messages until it gets this poison, if that is still in the queue.
    fn crash_at(&mut self, poison: u64) {
        while let Some(number) = self.next_message() {
            if number == poison {
                self.restart(SessionEnd::Crashed, 50);
                return;
            }
        }
    }

    /// Does what [`Incident::work`] does, but begins with the worker that is running.
    fn work_on(&mut self, prefetch: u32, batch_len: usize, poisons: &[u64]) -> Vec<u64> {
        let mut done = Vec::new();
        let mut unacked = Vec::new();
        while let Some(number) = self.next_message() {
            assert!(self.session.id < 100, "the poison never leaves");
            if poisons.contains(&number) {
                unacked.clear();
                self.restart(SessionEnd::Crashed, prefetch);
                continue;
            }
            unacked.push(number);
            if unacked.len() == batch_len {
                self.ack(&unacked);
                done.append(&mut unacked);
            }
        }
        done.append(&mut unacked);
        done
    }
}

#[test]
fn only_the_poison_reaches_the_limit_and_the_others_keep_their_order() {
    // Workers that acknowledge each message, batches, and nothing before the end.
    for (prefetch, batch_len) in [(250, 1), (50, 50), (1_000, usize::MAX)] {
        for limit in [1, 2, 3, 20] {
            for poisons in [&[1][..], &[140], &[300], &[77, 78]] {
                let mut incident = Incident::new(limit, 300, version::LATEST);
                let done = incident.work(prefetch, batch_len, poisons);
                let innocent = (1..=300).filter(|number| !poisons.contains(number));
                assert!(
                    done.iter().copied().eq(innocent),
                    "batches of {batch_len}, limit {limit}, poisons {poisons:?}: {done:?}"
                );
                assert_eq!(incident.machine.stats().ready_count, 0);
            }
        }
    }
}

#[test]
fn a_poison_that_takes_long_to_crash_its_worker_goes_alone_too() {
    for limit in [1, 3, 20] {
        for delay_ms in [1_000, 3_000, 6_000, 10_000, 20_000, 60_000] {
            let mut incident = Incident::new(limit, 300, version::LATEST);
            incident.restart(SessionEnd::Closed, 250);
            while incident.inbox.front() == Some(&1) {
                assert!(incident.session.id < 100, "the poison never leaves");
                incident.wait(delay_ms);
                incident.restart(SessionEnd::Crashed, 250);
            }
            let stats = incident.machine.stats();
            assert_eq!(
                stats.ready_count + stats.unacked_count,
                299,
                "limit {limit}, after {delay_ms} ms"
            );
        }
    }
}

#[test]
fn parked_messages_outlast_a_poison_that_has_more_attempts_left() {
    let mut incident = Incident::new(20, 100, version::LATEST);
    for _ in 0..5 {
        incident.restart(SessionEnd::Closed, 1_000);
    }
    incident.send(1, |batch| batch.publish(&crate::script::MESSAGE));
    let done = incident.work(1_000, usize::MAX, &[101]);
    assert!(done.into_iter().eq(1..=100));
}

#[test]
fn parked_messages_outlast_one_poison_after_another_and_orderly_restarts() {
    let mut incident = Incident::new(20, 100, version::LATEST);
    for poison in 101..=103 {
        incident.send(1, |batch| batch.publish(&crate::script::MESSAGE));
        let done = incident.work(1_000, usize::MAX, &[poison]);
        assert!(done.into_iter().eq(1..=100), "poison {poison}");
    }
}

#[test]
fn no_restart_during_or_after_a_poison_drops_a_parked_message() {
    const POISON: u64 = 3;
    for limit in [1, 2, 5, 20] {
        for end in [SessionEnd::Closed, SessionEnd::Unknown] {
            // The last of these restarts come after the poison has left.
            for crashes_before_restart in 1..limit + 6 {
                let mut incident = Incident::new(limit, 5, version::LATEST);
                incident.restart(SessionEnd::Closed, 50);
                for _ in 0..crashes_before_restart {
                    incident.crash_at(POISON);
                }
                incident.wait(60_000);
                incident.restart(end, 50);

                let done = incident.work_on(50, usize::MAX, &[POISON]);
                assert_eq!(
                    done,
                    [1, 2, 4, 5],
                    "limit {limit}, {end:?} after {crashes_before_restart} crashes"
                );
            }
        }
    }
}

#[test]
fn messages_on_their_last_attempt_outlast_a_new_poison() {
    for limit in [1, 3, 20] {
        let mut incident = Incident::new(limit, 100, version::LATEST);
        incident.restart(SessionEnd::Closed, 1_000);
        for _ in 0..limit {
            incident.restart(SessionEnd::Crashed, 1_000);
            incident.wait(60_000);
        }

        incident.send(1, |batch| batch.publish(&crate::script::MESSAGE));
        while incident.inbox.contains(&101) {
            assert!(incident.session.id < 100, "the poison never leaves");
            incident.restart(SessionEnd::Crashed, 1_000);
            while !incident.inbox.contains(&101) && incident.machine.stats().ready_count > 0 {
                incident.wait(100);
            }
        }
        assert!(incident.inbox.iter().copied().eq(1..=100), "limit {limit}");
    }
}

#[test]
fn a_killed_worker_soon_has_its_parked_messages_back() {
    for (count, within_ms) in [(1_000, 14_000), (30_000, 17_000)] {
        let mut incident = Incident::new(20, count, version::LATEST);
        for _ in 0..=5 {
            incident.restart(SessionEnd::Crashed, 65_535);
            let began_ms = incident.meta.timestamp_ms;
            for number in 1..=count {
                assert_eq!(incident.next_message(), Some(number));
            }
            assert!(incident.meta.timestamp_ms - began_ms < within_ms);
        }
    }
}

#[test]
fn a_limit_of_zero_allows_no_second_attempt() {
    let mut incident = Incident::new(0, 300, version::LATEST);
    assert_eq!(incident.work(250, 1, &[1]).len(), 50);
}

#[test]
fn the_first_format_version_knows_no_suspects() {
    let mut incident = Incident::new(20, 300, version::OLDEST_SUPPORTED);
    assert_eq!(incident.work(250, 1, &[1]).len(), 50);
}
