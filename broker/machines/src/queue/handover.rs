//! A *handover*: a new leader finds out who holds the messages that the previous one has delivered
//! *early*, that is, before the deliveries were committed.
//!
//! The log entries with those deliveries may be lost. The log only has the previous leader's
//! *lease*: the number of messages at the head of the queue that it could deliver early. These are
//! the *leased* messages. They can only have gone to sessions that the log knows as receivers. Of a
//! message group, only the first message counts, and only while none is unsettled. A session
//! reports each early delivery that it has accepted with a *receipt*.
//!
//! ```text
//!   queue                                          session
//!   first entry of a new term ──── Handover ─────▶ accepts no more early deliveries of earlier leaders
//!   ready ▶ unacked           ◀─── EarlyReceipts ─ (sent with its other commands, as always)
//!   the last answer ends it   ◀─── Fenced ────────
//! ```
//!
//! Until the handover ends, no message is delivered, expires or is dropped for a length limit.
//! Publishes and settlements go on. A leased message that has no receipt at the end stays in its
//! place, without a failed delivery. It is marked as redelivered if a session has ended or not
//! answered, since that session may have got it.
//!
//! A session that has not answered gets nothing until it does. Its late receipts only advance its
//! delivery numbers.
//!
//! If the previous leader has *speculated*, the publishes of delivered messages may be lost too:
//! - The numbers that those messages may have had are skipped, so a settlement never means another
//!   message.
//! - A receipt for such a number makes an *orphan*. It takes up its consumer's prefetch limit, and
//!   any settlement removes it.
//! - If there is such a receipt, or a session has not answered, the publishes that sessions send
//!   again are marked as redelivered.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use warren_proto::MessageNumber;
use warren_proto::queue;
use warren_proto::record::{RemovalReason, SessionId};

use super::ready::QueuedMessage;
use super::{QueueMachine, UnackedMessage};
use crate::base::{Effect, LogRef, MachineRules as _, MessagesToRemove, SessionSlot};

/// The most messages that a leader may deliver before the deliveries are committed. This bounds the
/// work of the next leader's handover, and the number of messages that it may mark as redelivered
/// although nobody has got them.
pub(super) const LEASED_MESSAGES_MAX: u32 = 8_192;

/// The state of a handover in progress, in which a new leader finds out who holds the previous
/// leader's uncommitted deliveries.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Handover {
    /// The sessions that have yet to report their uncommitted deliveries, and have not ended.
    pub(super) awaited_sessions: BTreeSet<SessionId>,
    /// The *leased* messages, which the previous leader may have delivered before the commit: maps
    /// the number of each to whether a session has reported that it holds the message.
    pub(super) has_receipt_by_leased_number: BTreeMap<MessageNumber, bool>,
    /// The message numbers that the previous leader may have given to publishes that were lost with
    /// it. They are never used again.
    pub(super) skipped_seqs: Vec<Range<MessageNumber>>,
    /// Whether the previous leader may have made deliveries that the new one cannot match to
    /// messages: a session has ended without an answer, or has sent a receipt for a message whose
    /// publish is lost.
    pub(super) may_have_unknown_deliveries: bool,
    /// Whether the queue was purged during the handover. At its end, the messages in `leased` that
    /// no session has reported are then removed.
    pub(super) was_queue_purged: bool,
}

impl QueueMachine {
    /// Whether the leader may deliver any message before the delivery is committed.
    #[inline]
    pub fn has_early_delivery_lease(&self) -> bool {
        self.early_delivery_lease != queue::Lease::default()
    }

    /// The sessions that have yet to tell the new leader which uncommitted deliveries they hold;
    /// `None` if no such handover is in progress.
    #[inline]
    pub fn sessions_awaited_by_handover(&self) -> Option<impl Iterator<Item = SessionId>> {
        Some(self.handover.as_ref()?.awaited_sessions.iter().copied())
    }

    /// Sets the lease, which says what the leader may deliver before the commit. Does nothing
    /// during a handover: there is no lease then, so that another change of leader need not start a
    /// second handover.
    pub(super) fn set_lease(&mut self, lease: queue::Lease) {
        if self.handover.is_none() {
            self.early_delivery_lease = queue::Lease {
                messages: lease.messages.min(LEASED_MESSAGES_MAX),
                ..lease
            };
        }
    }

    /// Handles a change of leader. If the previous leader may have made uncommitted deliveries,
    /// suspends all consumers and asks the sessions which of these they hold. In any case, the
    /// previous leader's permission for such deliveries (its *lease*) ends.
    pub(super) fn begin_handover(&mut self, out: &mut Vec<Effect>) {
        let lease = std::mem::take(&mut self.early_delivery_lease);
        let skipped_seqs = if lease.speculates && !self.base.is_deleted {
            self.ready.skip_unassigned_seqs(LEASED_MESSAGES_MAX)
        } else {
            Vec::new()
        };
        let has_leased_messages = lease.messages > 0 && !self.ready.is_empty();
        if skipped_seqs.is_empty() && !has_leased_messages {
            return;
        }

        let mut awaited_sessions = BTreeSet::new();
        for (&session, &slot) in &self.base.session_slots {
            if self.receivers[slot].has_asked_for_messages {
                self.receivers[slot].unanswered_handover_term = self.base.term;
                awaited_sessions.insert(session);
            }
        }
        if awaited_sessions.is_empty() {
            return;
        }

        assert!(
            self.handover.is_none(),
            "there is no lease during a handover, so no second one begins"
        );
        let handover = Handover {
            awaited_sessions,
            has_receipt_by_leased_number: self.find_leased_messages(lease.messages as usize),
            skipped_seqs,
            ..Handover::default()
        };
        self.base.consumers.suspend_all();
        self.handover = Some(Box::new(handover));
        self.announce_handover(out);
    }

    /// Finds the first `count` messages that the previous leader could have delivered before the
    /// commit. Returns them in the form of [`Handover::has_receipt_by_leased_number`], each as not
    /// yet reported by a session.
    fn find_leased_messages(&mut self, count: usize) -> BTreeMap<MessageNumber, bool> {
        // The messages are taken and put back, because only a message that was taken can be
        // requeued later.
        let mut ungrouped = Vec::new();
        while ungrouped.len() < count {
            let Some(message) = self.take_next_ungrouped() else {
                break;
            };
            ungrouped.push(message);
        }

        let mut leased = BTreeMap::new();
        if let Some(groups) = self.message_groups() {
            for number in groups
                .independent_message_numbers()
                .take(count - ungrouped.len())
            {
                leased.insert(number, false);
            }
        }
        for (number, message) in ungrouped {
            self.ready.requeue(number, message);
            leased.insert(number, false);
        }
        leased
    }

    /// Asks the sessions that have not answered the handover to report the uncommitted deliveries
    /// that they hold. Does nothing if there is no handover.
    pub(super) fn announce_handover(&self, out: &mut Vec<Effect>) {
        for session in self.sessions_awaited_by_handover().into_iter().flatten() {
            self.repeat_session_notices(self.base.session_slots[&session], out);
        }
    }

    /// Applies a session's receipts for deliveries that it got before they were committed: those
    /// that the log lacks become unacked messages. Receipts are ignored unless the session has yet
    /// to answer a handover, because the log otherwise has all its deliveries.
    pub(super) fn accept_receipts(&mut self, slot: SessionSlot, receipts: &[queue::EarlyReceipt]) {
        if self.receivers[slot].unanswered_handover_term == 0 {
            return;
        }
        for receipt in receipts {
            for nth in 0..u64::from(receipt.len) {
                self.accept_receipt(slot, receipt, nth);
            }
        }
    }

    /// Records one uncommitted delivery that a session has reported: the `nth` of the consecutive
    /// deliveries in `receipt`, counted from 0.
    fn accept_receipt(&mut self, slot: SessionSlot, receipt: &queue::EarlyReceipt, nth: u64) {
        let delivery = receipt.delivery.saturating_add(nth);
        let number = MessageNumber(receipt.message.saturating_add(nth));
        let consumer_slot = self.base.consumer_slot(slot, receipt.consumer);
        if let Some(consumer_slot) = consumer_slot {
            let consumer = self.base.consumers.get_mut(consumer_slot);
            let is_in_log = delivery <= consumer.last_delivery_id;
            if is_in_log {
                return;
            }
            consumer.last_delivery_id = delivery;
        }

        let Some(message) = self.take_leased_message(number, receipt.acquired) else {
            return;
        };
        if let Some(consumer_slot) = consumer_slot {
            // The consumer is suspended and so has no credit; the round-robin lists need no update.
            self.base.consumers.get_mut(consumer_slot).unsettled_count += 1;
            let unacked = UnackedMessage::new(message, slot, consumer_slot, delivery);
            self.record_consumer_delivery(number, unacked);
        } else {
            // If the consumer was cancelled before the delivery arrived, its session holds the
            // message as if it had got it with a basic.get that has no sequence number.
            let get_seq = if receipt.consumer == 0 { delivery } else { 0 };
            let unacked =
                UnackedMessage::new(message, slot, UnackedMessage::BASIC_GET_SLOT, get_seq);
            self.record_get_delivery(number, unacked, receipt.is_settled);
        }
    }

    /// Takes from the ready messages the one that a session has reported as delivered by the
    /// previous leader. Returns a placeholder without a place in the log (an *orphan*) if the
    /// message's publish is lost. Returns `None` if that leader could not have delivered the
    /// message early, or if `acquired` shows that the report is about an earlier delivery of it.
    fn take_leased_message(
        &mut self,
        number: MessageNumber,
        acquired: u32,
    ) -> Option<QueuedMessage> {
        let handover = self.handover.as_mut()?;
        let is_skipped = handover
            .skipped_seqs
            .iter()
            .any(|numbers| numbers.contains(&number));
        if is_skipped && self.unacked.get(number).is_none() {
            handover.may_have_unknown_deliveries = true;
            self.base.totals.published += 1;
            return Some(QueuedMessage::default());
        }

        let has_receipt = handover.has_receipt_by_leased_number.get_mut(&number)?;
        if *has_receipt || self.ready.get(number)?.acquired_count != acquired {
            return None;
        }
        *has_receipt = true;
        self.ready.remove(number)
    }

    /// Adds a message whose publish its session has resent, and returns its number. The leaders
    /// from `term` on may have got the first publish, and delivered the message before that publish
    /// was committed. So the message is marked as redelivered if a consumer may have got it.
    pub(super) fn push_resent_message(
        &mut self,
        log_ref: LogRef,
        priority: Option<u8>,
        term: u64,
    ) -> MessageNumber {
        let current_term = self.base.term;
        // A handover after a speculating leader finds out whether a consumer has got the message.
        let handover = match &mut self.handover {
            Some(handover) if !handover.skipped_seqs.is_empty() && term < current_term => {
                Some(handover)
            }
            _ => None,
        };
        // Normally the end of that handover decides whether the message is marked as redelivered.
        // After a purge it is marked at once, because the end of the handover would remove it with
        // the other leased messages.
        let is_purged = handover
            .as_ref()
            .is_some_and(|handover| handover.was_queue_purged);
        let is_redelivered = term < self.resends_redelivered_before_term || is_purged;
        if !is_redelivered && handover.is_none() {
            return self.ready.push(log_ref, priority);
        }

        let number = self.ready.reserve_number(log_ref, priority);
        let mut message = QueuedMessage::new(log_ref);
        if is_redelivered {
            message.acquired_count = 1;
        } else if let Some(handover) = handover {
            handover.has_receipt_by_leased_number.insert(number, false);
        }
        self.ready.requeue(number, message);
        number
    }

    /// Handles a session's `Fenced` answer to the handover that began in `term`: the session has
    /// reported all its uncommitted deliveries, so its consumers may get messages again.
    pub(super) fn accept_handover_answer(&mut self, slot: SessionSlot, term: u64) {
        if self.receivers[slot].unanswered_handover_term != term {
            return;
        }
        self.receivers[slot].unanswered_handover_term = 0;
        let session = &self.base.sessions[slot];
        for consumer in session.consumer_slots.values() {
            self.base.consumers.resume(*consumer);
        }
        if let Some(handover) = &mut self.handover {
            handover.awaited_sessions.remove(&session.id);
        }
    }

    /// Ends the handover, if there is one. A message that the previous leader could have delivered,
    /// and that no session has reported, stays ready or is removed by an earlier purge. It is
    /// marked as redelivered if a consumer may have got it. Then expiry, deliveries and length
    /// limits resume.
    pub(super) fn end_handover(&mut self, out: &mut Vec<Effect>) {
        let Some(handover) = self.handover.take() else {
            return;
        };
        let may_lack_receipts =
            handover.may_have_unknown_deliveries || !handover.awaited_sessions.is_empty();
        if may_lack_receipts && !handover.skipped_seqs.is_empty() {
            self.resends_redelivered_before_term = self.base.term;
        }

        // The loop runs backwards. This is the priority of the nearest later message with a
        // receipt.
        let mut overtaken_priority = None;
        for (&number, &has_receipt) in handover.has_receipt_by_leased_number.iter().rev() {
            let priority = self.ready.priority_of(number);
            if has_receipt {
                overtaken_priority = Some(priority);
                continue;
            }
            let Some(mut message) = self.ready.remove(number) else {
                continue;
            };
            if handover.was_queue_purged {
                self.attribute_index.remove_ready(number);
                self.base.remover().remove(
                    MessagesToRemove::One(message.log_ref),
                    RemovalReason::Purged,
                );
                continue;
            }

            // A message is also marked as redelivered if a later one has overtaken it, because
            // first deliveries are always in order. A leased message in a message group is the
            // first of its group, so nothing can have overtaken it.
            let is_member = self
                .message_groups()
                .is_some_and(|groups| groups.contains_message(number));
            let is_overtaken = overtaken_priority == Some(priority) && !is_member;
            if may_lack_receipts || is_overtaken {
                message.acquired_count = message.acquired_count.max(1);
            }
            self.ready.requeue(number, message);
        }

        self.expire_within_entry_budget();
        self.deliver_ready_and_notify(out);
        self.drop_head_while_over_limit();
    }

    /// Prepares a purge during a handover: marks the handover as purged, and takes from the ready
    /// messages those that the previous leader may have delivered and no session has reported yet.
    /// The purge must spare these, because a client may hold them. Returns nothing if there is no
    /// handover.
    pub(super) fn take_leased_for_purge(&mut self) -> Vec<(MessageNumber, QueuedMessage)> {
        let Some(handover) = &mut self.handover else {
            return Vec::new();
        };
        handover.was_queue_purged = true;

        let mut spared = Vec::new();
        for (&number, &has_receipt) in &handover.has_receipt_by_leased_number {
            if has_receipt {
                continue;
            }
            if let Some(message) = self.ready.remove(number) {
                spared.push((number, message));
            }
        }
        spared
    }
}
