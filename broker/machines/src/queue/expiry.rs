//! Does what time and length limits require: expires messages, ends retry delays, drops the head of
//! a full queue, and deletes an unused queue (`x-expires`).

use warren_proto::record::{Command, system};

use super::ready::Message;
use super::{IDLE_CHECK_MIN_MS, QueueMachine};
use crate::base::commands::end_queue;
use crate::base::{Effect, Overflow, Reason, Rules as _};

impl QueueMachine {
    /// Handles all timers that are due at the time of a new log entry, before its commands are
    /// applied: retry delays, message expiry, acknowledgement timeouts and `x-expires`.
    /// `had_expired_left` says whether the previous entry left expired messages behind.
    #[inline]
    pub(super) fn advance_time(&mut self, had_expired_left: bool, out: &mut Vec<Effect>) {
        let requeued = self.requeue_delayed();
        self.expire();

        // While a backlog of messages expires over several entries, the leader may hold clients'
        // commands back. That delay must not trigger `x-expires` or acknowledgement timeouts.
        if had_expired_left || self.has_expired_left() {
            self.record_use();
        } else if self.next_timeout_ms > 0 && self.next_timeout_ms <= self.base.now_ms {
            self.handle_timeouts(out);
        }
        if requeued > 0 {
            self.after_command(out);
        }
        self.delete_if_idle(out);
    }

    /// Makes delayed messages ready again, at their original positions, once their delay has
    /// passed. Returns their number.
    #[inline]
    fn requeue_delayed(&mut self) -> usize {
        let mut count = 0;
        while let Some((seq, message)) = self.delayed.pop_due(self.base.now_ms) {
            self.ready.requeue(seq, message);
            self.attribute_index.mark_ready(seq);
            count += 1;
        }
        count
    }

    /// Deletes a queue with `x-expires` that has no consumers and was not used for that long.
    #[inline]
    fn delete_if_idle(&mut self, out: &mut Vec<Effect>) {
        let Some(expires_ms) = self.base.config.settings.expires_ms else {
            return;
        };
        // The idle time starts with the first entry.
        if self.last_used_ms == 0 {
            self.record_use();
        }
        let idle_until_ms = self.last_used_ms.saturating_add(expires_ms);
        if self.base.consumers.len() == 0 && idle_until_ms <= self.base.now_ms {
            end_queue(self, out);
        }
    }

    /// When the leader must write the next log entry for `x-expires`: to start the idle time, to
    /// show that the leader still works, or to delete the queue. `None` if the queue does not
    /// expire, or has consumers.
    #[inline]
    pub(super) fn next_idle_check(&self) -> Option<u64> {
        let expires_ms = self.base.config.settings.expires_ms?;
        if self.last_used_ms == 0 {
            return Some(0);
        }
        if self.base.consumers.len() > 0 {
            return None;
        }
        let interval_ms = (expires_ms / 4).max(IDLE_CHECK_MIN_MS);
        let check_ms = self.base.now_ms.saturating_add(interval_ms);
        let end_ms = self.last_used_ms.saturating_add(expires_ms);
        Some(check_ms.min(end_ms))
    }

    /// Removes expired messages from any position in the queue, up to the limit for one log entry.
    /// Does nothing while a new leader finds out who holds uncommitted deliveries (a *handover*).
    #[inline]
    pub(super) fn expire(&mut self) {
        if self.handover.is_some() {
            return;
        }
        while self.expired_left > 0
            && let Some((due_ms, seq)) = self.attribute_index.next_expiry()
            && due_ms <= self.base.now_ms
        {
            self.expired_left -= 1;
            let message = self
                .ready
                .remove(seq)
                .expect("expiry times are only kept for ready messages");
            self.dead_letter_ready(seq, message, Reason::Expired);
        }
    }

    /// Removes all expired messages, for a command that cannot wait for the next entry.
    pub(super) fn expire_all(&mut self) {
        if self.attribute_index.has_due(self.base.now_ms) {
            self.expired_left = usize::MAX;
            self.expire();
        }
    }

    /// Whether the entry with this payload may remove only some expired messages, and leave the
    /// rest to the next entry.
    pub(super) fn may_expire_in_steps(&self, payload: &[u8]) -> bool {
        let config = &self.base.config;
        if !config.depends_on_ready() {
            return true;
        }
        // In this queue the outcome of a publish depends on the ready messages. So only an entry
        // with nothing but a `Tick` may leave expired messages behind.
        let index = &self.attribute_index;
        index.has_more_due(config.bounds.expired_max, self.base.now_ms)
            && system(&Command::Tick) == payload
    }

    /// Whether the current log entry has removed as many expired messages as it may, and more are
    /// left for the next entry.
    #[inline]
    pub(super) fn has_expired_left(&self) -> bool {
        self.expired_left == 0 && self.attribute_index.has_due(self.base.now_ms)
    }

    /// Removes messages from the head of a `drop-head` queue while it exceeds a length limit.
    #[inline]
    pub(super) fn enforce_limits(&mut self) {
        let settings = &self.base.config.settings;
        let len_max = settings.len_max;
        let bytes_max = settings.bytes_max;
        let has_limit = len_max.is_some() || bytes_max.is_some();
        if !has_limit || settings.overflow != Overflow::DropHead {
            return;
        }
        // Wait until all expired messages are removed, or they would count towards the limit and
        // displace valid ones.
        if self.handover.is_some() || self.has_expired_left() {
            return;
        }

        while len_max.is_some_and(|max| self.ready.len() as u64 > max)
            || bytes_max.is_some_and(|max| self.attribute_index.ready_size() > max)
        {
            let Some((seq, message)) = self.take_ungrouped().or_else(|| self.ready.pop()) else {
                return;
            };
            self.dead_letter_ready(seq, message, Reason::MaxLen);
        }
    }

    /// Starts or stops counting the size of messages for `x-max-length-bytes`. The machine sees a
    /// message's body and properties only when it is published. So a message that was published
    /// before the limit was set counts with the size of its whole publish payload.
    pub(super) fn recount_sizes(&mut self, is_limited: bool) {
        let messages: Vec<_> = self.stored_messages().collect();
        for (seq, log_ref) in messages {
            let size = if is_limited { log_ref.len } else { 0 };
            let is_ready = self.ready.contains(seq);
            self.attribute_index.resize(seq, size, is_ready);
        }
    }

    /// Dead-letters a message that was just taken from the ready ones, or drops it if the queue has
    /// no dead-letter exchange.
    fn dead_letter_ready(&mut self, seq: u64, message: Message, reason: Reason) {
        let modified = self.attribute_index.remove_ready(seq);
        let mut exits = self.base.exits();
        exits.dead_letter(message.log_ref, reason, message.failed, modified);
    }
}
