//! Reads a queue's [`QueueProgress`] and its silent workers. `base/progress.rs` explains the terms.
//!
//! The leader does this for each statistics report, so the cost depends on the number of consumers,
//! but not on that of the messages.

use super::{QueueMachine, UnackedMessage};
use crate::base::consumers::Consumer;
use crate::base::{QueueProgress, SilentWorker};

/// How many unacked messages of each priority are examined, from the lowest number on. Messages are
/// mostly delivered in the order of their numbers, so the one that has been held for longest is
/// among these, unless as many older messages were delivered after it and are all still held.
const EXAMINED_UNACKED_MAX: usize = 1_000;
/// A silent consumer is *overtaken* once the queue's clients have finished this many messages for
/// each consumer. With equal turns, it would have finished as many.
const MISSED_TURNS_MIN: u64 = 10;

impl QueueMachine {
    /// The queue's progress, in the queue's time. An empty queue has nothing to report.
    pub(super) fn read_progress(&self) -> QueueProgress {
        let base = &self.base;
        let is_empty = self.ready.is_empty() && self.unacked.is_empty() && self.delayed.len() == 0;
        if is_empty && !base.has_dead_letters() {
            return QueueProgress::default();
        }

        let history = &base.work_history;
        let delivery_times = self.first_unacked().map(|unacked| unacked.delivered_at_ms);
        let oldest_dead_letter = base.dead_letters_from(0).next();
        let longest_silent = self.find_silent_workers(1).pop();
        QueueProgress {
            oldest_ready_at_ms: None,
            // An old format version records no time for some deliveries.
            oldest_held_at_ms: delivery_times.min().filter(|at_ms| *at_ms > 0),
            oldest_dead_letter_at_ms: oldest_dead_letter
                .map(|(_, letter)| letter.dead_lettered_at_ms),
            last_finished_at_ms: history.last_finished_at_ms,
            worker_silent_since_ms: longest_silent.map(|worker| worker.since_ms),
            looping: history
                .looping
                .filter(|looping| self.has_message(looping.number)),
            finished_count: history.finished_count,
            longest_job_ms: history.longest_recent_job_ms(),
            is_polled: base.totals.delivered_by_get > 0 || base.local_totals.empty_gets > 0,
            has_expiring_messages: self.attribute_index.next_expiry().is_some(),
            is_holding_back: !self.ready.is_empty() && !self.has_deliverable_message(),
            lacks_credit: base.consumers.visible_count() > 0 && !base.consumers.any_has_credit(),
            is_moving: oldest_dead_letter
                .is_some_and(|(_, letter)| letter.operators_move.is_some()),
            has_failing_move: self.has_failing_move(),
        }
    }

    /// At most `count` workers that may hang, the longest silence first. Of the sessions that have
    /// used basic.get, only the one with the oldest delivery is considered.
    pub(super) fn find_silent_workers(&self, count: usize) -> Vec<SilentWorker> {
        if self.unacked.is_empty() {
            return Vec::new();
        }

        let mut consumers: Vec<&Consumer> = self
            .base
            .consumers
            .iter()
            .filter(|consumer| self.may_hang(consumer))
            .collect();
        consumers.sort_by_key(|consumer| consumer.silence_start.at_ms);

        let mut workers = Vec::new();
        for consumer in consumers.into_iter().take(count) {
            workers.push(SilentWorker {
                session: self.base.session_id(consumer.session_slot),
                tag: Some(consumer.attach.tag.clone()),
                held_count: consumer.unsettled_count,
                since_ms: consumer.silence_start.at_ms,
            });
        }

        let oldest_get = self
            .first_unacked()
            .filter(|unacked| unacked.consumer_slot == UnackedMessage::BASIC_GET_SLOT)
            .filter(|unacked| unacked.delivered_at_ms > 0)
            .min_by_key(|unacked| unacked.delivered_at_ms);
        if let Some(unacked) = oldest_get {
            workers.push(SilentWorker {
                session: self.base.session_id(unacked.session_slot),
                tag: None,
                held_count: self.receivers[unacked.session_slot].unacked_count,
                since_ms: unacked.delivered_at_ms,
            });
        }

        workers.sort_by_key(|worker| worker.since_ms);
        workers.truncate(count);
        workers
    }

    /// Whether a long silence of this consumer would mean that it hangs. A consumer that could take
    /// more messages may instead be collecting a batch, or keeping messages until they are due.
    fn may_hang(&self, consumer: &Consumer) -> bool {
        if consumer.unsettled_count == 0 {
            return false;
        }

        // Celery keeps a task until its ETA, and up to version 5.6 raises its channel's global
        // prefetch limit by one for that. A consumer's share of that limit grows only while messages
        // wait, so a share that is used up says nothing in a queue without a backlog.
        let shares_channel_limit = consumer.attach.allowance.is_some();
        if consumer.has_credit() {
            !shares_channel_limit && (self.is_blocked_by_groups() || self.is_overtaken(consumer))
        } else {
            !shares_channel_limit || !self.ready.is_empty() || self.is_overtaken(consumer)
        }
    }

    fn is_overtaken(&self, consumer: &Consumer) -> bool {
        let finished_by_others =
            self.base.work_history.finished_count - consumer.silence_start.finished_count;
        finished_by_others >= MISSED_TURNS_MIN * self.base.consumers.visible_count().max(1) as u64
    }

    /// The first [`EXAMINED_UNACKED_MAX`] unacked messages of each priority.
    fn first_unacked(&self) -> impl Iterator<Item = &UnackedMessage> {
        self.ready.levels().flat_map(move |(priority, _)| {
            self.unacked
                .iter_from(self.ready.lowest_number_of(priority))
                .take_while(move |(number, _)| self.ready.priority_of(*number) == priority)
                .take(EXAMINED_UNACKED_MAX)
                .map(|(_, unacked)| unacked)
        })
    }
}
