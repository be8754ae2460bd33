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

use warren_proto::queue;
use warren_proto::record::{Exit, SessionId};

use super::ready::Message;
use super::{QueueMachine, Unacked};
use crate::base::{Effect, Leaving, LogRef, Rules as _};

/// The most messages that a leader may deliver before the deliveries are committed. This bounds the
/// work of the next leader's handover, and the number of messages that it may mark as redelivered
/// although nobody has got them.
pub(super) const LEASE_MAX: u32 = 8_192;

/// The state of a handover in progress, in which a new leader finds out who holds the previous
/// leader's uncommitted deliveries.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Handover {
    /// The sessions that have yet to report their uncommitted deliveries, and have not ended.
    pub(super) awaited: BTreeSet<SessionId>,
    /// The numbers of the messages that the previous leader may have delivered before the commit,
    /// each with whether a session has reported that it holds the message.
    pub(super) leased: BTreeMap<u64, bool>,
    /// The message numbers that the previous leader may have given to publishes that were lost with
    /// it. They are never used again.
    pub(super) skipped: Vec<Range<u64>>,
    /// Whether a session has ended without an answer, or has sent a receipt for a message whose
    /// publish is lost.
    pub(super) is_in_doubt: bool,
    /// Whether the queue was purged during the handover. At its end, the messages in `leased` that
    /// no session has reported are then removed.
    pub(super) is_purged: bool,
}

impl QueueMachine {
    /// Whether the leader may deliver any message before the delivery is committed.
    #[inline]
    pub fn has_lease(&self) -> bool {
        self.lease != queue::Lease::default()
    }

    /// The sessions that have yet to tell the new leader which uncommitted deliveries they hold;
    /// `None` if no such handover is in progress.
    #[inline]
    pub fn awaited_sessions(&self) -> Option<impl Iterator<Item = SessionId>> {
        Some(self.handover.as_ref()?.awaited.iter().copied())
    }

    /// Sets the lease, which says what the leader may deliver before the commit. Does nothing
    /// during a handover: there is no lease then, so that another change of leader need not start a
    /// second handover.
    pub(super) fn set_lease(&mut self, lease: queue::Lease) {
        if self.handover.is_none() {
            self.lease = queue::Lease {
                messages: lease.messages.min(LEASE_MAX),
                ..lease
            };
        }
    }

    /// Handles a change of leader. If the previous leader may have made uncommitted deliveries,
    /// suspends all consumers and asks the sessions which of these they hold. In any case, the
    /// previous leader's permission for such deliveries (its *lease*) ends.
    pub(super) fn begin_handover(&mut self, out: &mut Vec<Effect>) {
        let lease = std::mem::take(&mut self.lease);
        let skipped = if lease.speculates && !self.base.ended {
            self.ready.skip_unused(LEASE_MAX)
        } else {
            Vec::new()
        };
        let has_leased_messages = lease.messages > 0 && !self.ready.is_empty();
        if skipped.is_empty() && !has_leased_messages {
            return;
        }

        let mut awaited = BTreeSet::new();
        for (&session, &slot) in &self.base.session_slots {
            if self.receivers[slot].is_receiver {
                self.receivers[slot].unfenced_term = self.base.term;
                awaited.insert(session);
            }
        }
        if awaited.is_empty() {
            return;
        }

        assert!(
            self.handover.is_none(),
            "there is no lease during a handover, so no second one begins"
        );
        let handover = Handover {
            awaited,
            leased: self.find_leased(lease.messages as usize),
            skipped,
            ..Handover::default()
        };
        self.base.consumers.suspend_all();
        self.handover = Some(Box::new(handover));
        self.announce_handover(out);
    }

    /// Finds the first `count` messages that the previous leader could have delivered before the
    /// commit. Returns them in the form of [`Handover::leased`], each as not yet reported by a
    /// session.
    fn find_leased(&mut self, count: usize) -> BTreeMap<u64, bool> {
        // The messages are taken and put back, because only a message that was taken can be
        // requeued later.
        let mut ungrouped = Vec::new();
        while ungrouped.len() < count {
            let Some(message) = self.take_ungrouped() else {
                break;
            };
            ungrouped.push(message);
        }

        let mut leased = BTreeMap::new();
        if let Some(groups) = self.message_groups() {
            for seq in groups.independent().take(count - ungrouped.len()) {
                leased.insert(seq, false);
            }
        }
        for (seq, message) in ungrouped {
            self.ready.requeue(seq, message);
            leased.insert(seq, false);
        }
        leased
    }

    /// Asks the sessions that have not answered the handover to report the uncommitted deliveries
    /// that they hold. Does nothing if there is no handover.
    pub(super) fn announce_handover(&self, out: &mut Vec<Effect>) {
        for session in self.awaited_sessions().into_iter().flatten() {
            self.remind_session(self.base.session_slots[&session], out);
        }
    }

    /// Applies a session's receipts for deliveries that it got before they were committed: those
    /// that the log lacks become unacked messages. Receipts are ignored unless the session has yet
    /// to answer a handover, because the log otherwise has all its deliveries.
    pub(super) fn accept_receipts(&mut self, slot: u32, receipts: &[queue::EarlyReceipt]) {
        if self.receivers[slot].unfenced_term == 0 {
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
    fn accept_receipt(&mut self, slot: u32, receipt: &queue::EarlyReceipt, nth: u64) {
        let delivery = receipt.delivery.saturating_add(nth);
        let seq = receipt.message.saturating_add(nth);
        let consumer_slot = self.base.consumer_slot(slot, receipt.consumer);
        if let Some(consumer_slot) = consumer_slot {
            let consumer = self.base.consumers.get_mut(consumer_slot);
            let is_in_log = delivery <= consumer.last_id;
            if is_in_log {
                return;
            }
            consumer.last_id = delivery;
        }

        let Some(message) = self.take_leased(seq, receipt.acquired) else {
            return;
        };
        if let Some(consumer_slot) = consumer_slot {
            // The consumer is suspended and so has no credit; the round-robin lists need no update.
            self.base.consumers.get_mut(consumer_slot).unsettled += 1;
            let unacked = Unacked::new(message, slot, consumer_slot, delivery);
            self.record_consumer_delivery(seq, unacked);
        } else {
            // If the consumer was cancelled before the delivery arrived, its session holds the
            // message as if it had got it with a basic.get that has no sequence number.
            let get_seq = if receipt.consumer == 0 { delivery } else { 0 };
            let unacked = Unacked::new(message, slot, Unacked::GET, get_seq);
            self.record_get_delivery(seq, unacked, receipt.is_settled);
        }
    }

    /// Takes from the ready messages the one that a session has reported as delivered by the
    /// previous leader. Returns a placeholder without a place in the log (an *orphan*) if the
    /// message's publish is lost. Returns `None` if that leader could not have delivered the
    /// message early, or if `acquired` shows that the report is about an earlier delivery of it.
    fn take_leased(&mut self, seq: u64, acquired: u32) -> Option<Message> {
        let handover = self.handover.as_mut()?;
        let is_skipped = handover
            .skipped
            .iter()
            .any(|numbers| numbers.contains(&seq));
        if is_skipped && self.unacked.get(seq).is_none() {
            handover.is_in_doubt = true;
            self.base.totals.published += 1;
            return Some(Message::default());
        }

        let has_receipt = handover.leased.get_mut(&seq)?;
        if *has_receipt || self.ready.get(seq)?.acquired != acquired {
            return None;
        }
        *has_receipt = true;
        self.ready.remove(seq)
    }

    /// Adds a message whose publish its session has resent, and returns its number. The leaders
    /// from `term` on may have got the first publish, and delivered the message before that publish
    /// was committed. So the message is marked as redelivered if a consumer may have got it.
    pub(super) fn push_resent(&mut self, log_ref: LogRef, priority: Option<u8>, term: u64) -> u64 {
        let current_term = self.base.term;
        // A handover after a speculating leader finds out whether a consumer has got the message.
        let handover = match &mut self.handover {
            Some(handover) if !handover.skipped.is_empty() && term < current_term => Some(handover),
            _ => None,
        };
        // Normally the end of that handover decides whether the message is marked as redelivered.
        // After a purge it is marked at once, because the end of the handover would remove it with
        // the other leased messages.
        let is_purged = handover.as_ref().is_some_and(|handover| handover.is_purged);
        let is_redelivered = term < self.doubted_term || is_purged;
        if !is_redelivered && handover.is_none() {
            return self.ready.push(log_ref, priority);
        }

        let seq = self.ready.reserve_number(log_ref, priority);
        let mut message = Message::new(log_ref);
        if is_redelivered {
            message.acquired = 1;
        } else if let Some(handover) = handover {
            handover.leased.insert(seq, false);
        }
        self.ready.requeue(seq, message);
        seq
    }

    /// Handles a session's `Fenced` answer to the handover that began in `term`: the session has
    /// reported all its uncommitted deliveries, so its consumers may get messages again.
    pub(super) fn accept_fence(&mut self, slot: u32, term: u64) {
        if self.receivers[slot].unfenced_term != term {
            return;
        }
        self.receivers[slot].unfenced_term = 0;
        let session = &self.base.sessions[slot];
        for consumer in session.consumers.values() {
            self.base.consumers.resume(*consumer);
        }
        if let Some(handover) = &mut self.handover {
            handover.awaited.remove(&session.id);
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
        let may_lack_receipts = handover.is_in_doubt || !handover.awaited.is_empty();
        if may_lack_receipts && !handover.skipped.is_empty() {
            self.doubted_term = self.base.term;
        }

        // The loop runs backwards. This is the priority of the nearest later message with a
        // receipt.
        let mut overtaken_priority = None;
        for (&seq, &has_receipt) in handover.leased.iter().rev() {
            let priority = self.ready.priority(seq);
            if has_receipt {
                overtaken_priority = Some(priority);
                continue;
            }
            let Some(mut message) = self.ready.remove(seq) else {
                continue;
            };
            if handover.is_purged {
                self.attribute_index.remove_ready(seq);
                self.base
                    .exits()
                    .remove(Leaving::One(message.log_ref), Exit::Purged);
                continue;
            }

            // A message is also marked as redelivered if a later one has overtaken it, because
            // first deliveries are always in order. A leased member of a message group is the first
            // of its group, so nothing can have overtaken it.
            let is_member = self
                .message_groups()
                .is_some_and(|groups| groups.contains(seq));
            let is_overtaken = overtaken_priority == Some(priority) && !is_member;
            if may_lack_receipts || is_overtaken {
                message.acquired = message.acquired.max(1);
            }
            self.ready.requeue(seq, message);
        }

        self.expire();
        self.deliver_ready(out);
        self.enforce_limits();
    }

    /// Prepares a purge during a handover: marks the handover as purged, and takes from the ready
    /// messages those that the previous leader may have delivered and no session has reported yet.
    /// The purge must spare these, because a client may hold them. Returns nothing if there is no
    /// handover.
    pub(super) fn take_leased_for_purge(&mut self) -> Vec<(u64, Message)> {
        let Some(handover) = &mut self.handover else {
            return Vec::new();
        };
        handover.is_purged = true;

        let mut spared = Vec::new();
        for (&seq, &has_receipt) in &handover.leased {
            if has_receipt {
                continue;
            }
            if let Some(message) = self.ready.remove(seq) {
                spared.push((seq, message));
            }
        }
        spared
    }
}
