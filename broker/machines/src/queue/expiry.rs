//! Does what time and length limits require: expires messages, ends retry delays, drops the head of
//! a full queue, and deletes an unused queue (`x-expires`).

use warren_proto::MessageNumber;
use warren_proto::record::{Command, encode_system_batch};

use super::interventions::TakenMessage;
use super::message_groups::LengthUnit;
use super::ready::QueuedMessage;
use super::{IDLE_CHECK_INTERVAL_MIN_MS, QueueMachine};
use crate::base::commands::delete_queue;
use crate::base::{DeadLetterReason, Effect, MachineRules as _, Overflow};

impl QueueMachine {
    /// Handles all timers that are due at the time of a new log entry, before its commands are
    /// applied: retry delays, probations, message expiry, acknowledgement timeouts and `x-expires`.
    /// `had_expiry_backlog` says whether the previous entry left expired messages behind.
    #[inline]
    pub(super) fn handle_due_timers(&mut self, had_expiry_backlog: bool, out: &mut Vec<Effect>) {
        self.update_due_key_counts();
        let requeued = self.requeue_due_delayed_messages();
        let survived = self.end_due_probations();
        self.expire_within_entry_budget();

        // While a backlog of messages expires over several entries, the leader may hold clients'
        // commands back. That delay must not trigger `x-expires` or acknowledgement timeouts.
        if had_expiry_backlog || self.has_expiry_backlog() {
            self.restart_idle_time();
        } else if self.next_ack_deadline_ms > 0 && self.next_ack_deadline_ms <= self.base.now_ms {
            self.handle_ack_timeouts(out);
        }
        // A rate limit allows more deliveries as time passes.
        if requeued > 0 || survived > 0 || self.has_rate_limit() {
            self.after_command(out);
        }
        self.delete_if_idle(out);
    }

    /// Makes delayed messages ready again, at their original positions, once their delay has
    /// passed, or tries their pending moves again. Returns their number.
    #[inline]
    fn requeue_due_delayed_messages(&mut self) -> usize {
        let mut count = 0;
        while let Some((number, message)) = self.delayed.pop_due(self.base.now_ms) {
            if let Some(removal) = self.attribute_index.pending_actions.remove(&number) {
                let taken = TakenMessage::for_pending_action(number, message);
                taken.remove(removal, &mut self.base, &mut self.attribute_index);
                self.restart_idle_time();
            } else {
                self.ready.requeue(number, message);
                self.attribute_index.mark_ready(number);
            }
            count += 1;
        }
        count
    }

    /// Deletes a queue with `x-expires` that has no consumers and was not used for that long.
    #[inline]
    fn delete_if_idle(&mut self, out: &mut Vec<Effect>) {
        let Some(expires_ms) = self.base.config.idle_time_max_ms() else {
            return;
        };
        // The idle time starts with the first entry.
        if self.last_used_at_ms == 0 {
            self.restart_idle_time();
        }
        let idle_until_ms = self.last_used_at_ms.saturating_add(expires_ms);
        if self.base.consumers.visible_count() == 0 && idle_until_ms <= self.base.now_ms {
            // A move that waits for its target counts as use.
            if self.has_failing_move() {
                self.restart_idle_time();
            } else {
                delete_queue(self, out);
            }
        }
    }

    /// When the leader must write the next log entry for `x-expires`: to start the idle time, to
    /// show that the leader still works, or to delete the queue. `None` if the queue does not
    /// expire, or has consumers.
    #[inline]
    pub(super) fn next_idle_check_at_ms(&self) -> Option<u64> {
        let expires_ms = self.base.config.idle_time_max_ms()?;
        if self.last_used_at_ms == 0 {
            return Some(0);
        }
        if self.base.consumers.visible_count() > 0 {
            return None;
        }
        let interval_ms = (expires_ms / 4).max(IDLE_CHECK_INTERVAL_MIN_MS);
        let check_ms = self.base.now_ms.saturating_add(interval_ms);
        let end_ms = self.last_used_at_ms.saturating_add(expires_ms);
        Some(check_ms.min(end_ms))
    }

    /// Removes expired messages from any position in the queue, up to the limit for one log entry.
    /// Does nothing while a new leader finds out who holds uncommitted deliveries (a *handover*).
    #[inline]
    pub(super) fn expire_within_entry_budget(&mut self) {
        if self.handover.is_some() {
            return;
        }
        while self.entry_expiry_budget > 0
            && let Some((due_ms, number)) = self.attribute_index.next_expiry()
            && due_ms <= self.base.now_ms
        {
            self.entry_expiry_budget -= 1;
            let message = self
                .ready
                .remove(number)
                .expect("expiry times are only kept for ready messages");
            self.dead_letter_ready_message(number, message, DeadLetterReason::Expired);
        }
    }

    /// Removes all expired messages, for a command that cannot wait for the next entry.
    pub(super) fn expire_all_due_messages(&mut self) {
        if self
            .attribute_index
            .has_expired_ready_messages(self.base.now_ms)
        {
            self.entry_expiry_budget = usize::MAX;
            self.expire_within_entry_budget();
        }
    }

    /// Whether the entry with this payload may remove only some expired messages, and leave the
    /// rest to the next entry.
    pub(super) fn may_expire_in_steps(&self, payload: &[u8]) -> bool {
        let config = &self.base.config;
        if !config.publish_depends_on_ready_messages() {
            return true;
        }
        // In this queue the outcome of a publish depends on the ready messages. So only an entry
        // with nothing but a `Tick` may leave expired messages behind.
        let index = &self.attribute_index;
        index.has_more_expired_than(
            config.internal_limits.expiries_per_entry_max,
            self.base.now_ms,
        ) && encode_system_batch(&Command::Tick) == payload
    }

    /// Whether the current log entry has removed as many expired messages as it may, and more are
    /// left for the next entry.
    #[inline]
    pub(super) fn has_expiry_backlog(&self) -> bool {
        self.entry_expiry_budget == 0
            && self
                .attribute_index
                .has_expired_ready_messages(self.base.now_ms)
    }

    /// Removes messages from the head of a `drop-head` queue, or of its longest message group,
    /// while the queue exceeds a length limit.
    #[inline]
    pub(super) fn drop_head_while_over_limit(&mut self) {
        let settings = &self.base.config.settings;
        let len_max = settings.len_max;
        let bytes_max = settings.bytes_max;
        let has_limit = len_max.is_some() || bytes_max.is_some();
        if !has_limit || settings.overflow != Overflow::DropHead {
            return;
        }
        // Wait until all expired messages are removed, or they would count towards the limit and
        // displace valid ones.
        if self.handover.is_some() || self.has_expiry_backlog() {
            return;
        }

        loop {
            let ready_bytes = self.attribute_index.ready_counted_bytes();
            let unit = if len_max.is_some_and(|max| self.ready.len() as u64 > max) {
                LengthUnit::Messages
            } else if bytes_max.is_some_and(|max| ready_bytes > max) {
                LengthUnit::Bytes
            } else {
                return;
            };
            let Some((number, message)) = self.take_next_to_drop(unit) else {
                return;
            };
            self.dead_letter_ready_message(number, message, DeadLetterReason::MaxLen);
        }
    }

    /// Starts or stops counting the size of messages for `x-max-length-bytes`. The machine sees a
    /// message's body and properties only when it is published. So a message that was published
    /// before the limit was set counts with the size of its whole publish payload.
    pub(super) fn recount_bytes_for_limit(&mut self, has_bytes_limit: bool) {
        let messages: Vec<_> = self.messages_in_log().collect();
        for (number, log_ref) in messages {
            let size = if has_bytes_limit { log_ref.len } else { 0 };
            let is_ready = self.ready.contains(number);
            self.attribute_index
                .set_counted_bytes(number, size, is_ready);
        }
    }

    /// Dead-letters a message that was just taken from the ready ones, or drops it if the queue has
    /// no dead-letter exchange.
    fn dead_letter_ready_message(
        &mut self,
        number: MessageNumber,
        message: QueuedMessage,
        reason: DeadLetterReason,
    ) {
        let modified = self.attribute_index.remove_ready(number);
        let mut exits = self.base.remover();
        exits.dead_letter_or_drop(message.log_ref, reason, message.failed_count, modified);
    }
}
