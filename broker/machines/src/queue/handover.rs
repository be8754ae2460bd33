//! A handover: a new leader finds out who holds the messages that the previous one has delivered
//! early.
//!
//! The entries with those deliveries may be lost. The log only says that they concern the first
//! ready messages, as many as the lease has, and went to sessions that the log knows as receivers.
//! Of a message group, only the first message counts, and only while none is unsettled.
//!
//! ```text
//!   queue                                          session
//!   first entry of a new term ──── Handover ─────▶ accepts no more early deliveries of earlier leaders
//!   ready ▶ unacked           ◀─── EarlyReceipts ─ (sent with its other commands, as always)
//!   the last answer ends it   ◀─── Fenced ────────
//! ```
//!
//! Until the handover ends, no message is delivered, expires or is dropped for a length limit.
//! Publishes and settlements go on. What has no receipt then stays in its place, and counts as no
//! failed delivery. It is marked as redelivered if a session has ended or not answered, since that
//! one may have got it.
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

use super::message_groups::MessageGroups;
use super::ready::Message;
use super::{QueueMachine, Unacked};
use crate::base::{Effect, Leaving, LogRef, Rules as _};

/// The largest lease, in messages. It bounds the work of a handover, and how many messages one can
/// mark as redelivered that nobody has got.
pub(super) const LEASE_MAX: u32 = 8_192;

#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Handover {
    /// The sessions that have neither answered nor ended.
    pub(super) awaited: BTreeSet<SessionId>,
    /// The numbers of the messages that may have been delivered early, each with whether a session
    /// has sent a receipt for it.
    pub(super) leased: BTreeMap<u64, bool>,
    /// The numbers that lost publishes may have had.
    pub(super) skipped: Vec<Range<u64>>,
    /// Whether a session has ended without an answer, or has sent a receipt for a message whose
    /// publish is lost.
    pub(super) is_in_doubt: bool,
    /// Whether the queue was purged. The leased messages without a receipt are then removed at the
    /// end.
    pub(super) is_purged: bool,
}

impl QueueMachine {
    /// Whether the leader may deliver anything early.
    #[inline]
    pub fn has_lease(&self) -> bool {
        self.lease != queue::Lease::default()
    }

    /// The sessions that a handover waits for; `None` if there is no handover.
    #[inline]
    pub fn awaited_sessions(&self) -> Option<impl Iterator<Item = SessionId>> {
        Some(self.handover.as_ref()?.awaited.iter().copied())
    }

    /// Changes the lease. There is none during a handover, so that another change of leader need
    /// not start a second one.
    pub(super) fn set_lease(&mut self, lease: queue::Lease) {
        if self.handover.is_none() {
            self.lease = queue::Lease {
                messages: lease.messages.min(LEASE_MAX),
                ..lease
            };
        }
    }

    /// Ends the previous leader's lease, and starts a handover if that leader may have delivered
    /// anything early.
    pub(super) fn begin_handover(&mut self, out: &mut Vec<Effect>) {
        let lease = std::mem::take(&mut self.lease);
        let skipped = if lease.speculates && !self.base.ended {
            self.ready.skip_unused(LEASE_MAX)
        } else {
            Vec::new()
        };
        if skipped.is_empty() && (lease.messages == 0 || self.ready.is_empty()) {
            return;
        }
        let mut handover = Handover {
            skipped,
            ..Handover::default()
        };
        for slot in self.base.session_slots.values() {
            if self.receivers[*slot].is_receiver {
                self.receivers[*slot].unfenced_term = self.base.term;
                handover.awaited.insert(self.base.sessions[*slot].id);
            }
        }
        if handover.awaited.is_empty() {
            return;
        }
        // The leased messages are taken and put back, because only a message that was taken can be
        // requeued later.
        let leased: Vec<_> = (0..lease.messages)
            .map_while(|_| self.take_ungrouped())
            .collect();
        let members = self
            .message_groups()
            .into_iter()
            .flat_map(MessageGroups::independent);
        handover.leased.extend(
            members
                .take(lease.messages as usize - leased.len())
                .map(|seq| (seq, false)),
        );
        for (seq, message) in leased {
            self.ready.requeue(seq, message);
            handover.leased.insert(seq, false);
        }
        assert!(
            self.handover.is_none(),
            "there is no lease during a handover, so no second one begins"
        );
        self.base.consumers.suspend_all();
        self.handover = Some(Box::new(handover));
        self.announce_handover(out);
    }

    /// Tells the sessions that the handover waits for, if there is one, that they have to answer.
    pub(super) fn announce_handover(&self, out: &mut Vec<Effect>) {
        for session in self.awaited_sessions().into_iter().flatten() {
            self.remind_session(self.base.session_slots[&session], out);
        }
    }

    /// Records the deliveries with a receipt that the log does not have. Without a change of
    /// leader, it has them all.
    pub(super) fn accept_receipts(&mut self, slot: u32, receipts: &[queue::EarlyReceipt]) {
        if self.receivers[slot].unfenced_term == 0 {
            return;
        }
        for receipt in receipts {
            for nth in 0..u64::from(receipt.len) {
                self.accept_receipt(
                    slot,
                    receipt,
                    receipt.delivery.saturating_add(nth),
                    receipt.message.saturating_add(nth),
                );
            }
        }
    }

    fn accept_receipt(
        &mut self,
        slot: u32,
        receipt: &queue::EarlyReceipt,
        delivery: u64,
        seq: u64,
    ) {
        let consumer = self.base.sessions[slot]
            .consumers
            .get(&receipt.consumer)
            .copied();
        if let Some(consumer) = consumer {
            let consumer = self.base.consumers.get_mut(consumer);
            if delivery <= consumer.last_id {
                return;
            }
            consumer.last_id = delivery;
        }
        let Some(message) = self.take_leased(seq, receipt.acquired) else {
            return;
        };
        if let Some(consumer) = consumer {
            // The consumer is suspended, so its place in the rotation cannot change.
            self.base.consumers.get_mut(consumer).unsettled += 1;
            self.delivered_to_consumer(seq, Unacked::new(message, slot, consumer, delivery));
        } else {
            // If the consumer was cancelled before the delivery arrived, its session holds the
            // message as if it had got it with a basic.get that has no sequence number.
            let get_seq = if receipt.consumer == 0 { delivery } else { 0 };
            self.delivered_to_get(
                seq,
                Unacked::new(message, slot, Unacked::GET, get_seq),
                receipt.is_settled,
            );
        }
    }

    /// Takes a leased message from the ready ones, unless the receipt is for an earlier delivery of
    /// it. Returns an orphan if the publish is lost.
    fn take_leased(&mut self, seq: u64, acquired: u32) -> Option<Message> {
        let handover = self.handover.as_mut()?;
        if handover
            .skipped
            .iter()
            .any(|numbers| numbers.contains(&seq))
            && self.unacked.get(seq).is_none()
        {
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

    /// Adds the message of a publish that may have reached the leaders from `term` on, and returns
    /// its number.
    pub(super) fn push_resent(&mut self, log_ref: LogRef, priority: Option<u8>, term: u64) -> u64 {
        let handover = self
            .handover
            .as_mut()
            .filter(|handover| !handover.skipped.is_empty() && term < self.base.term);
        // The end of the handover decides, unless it would remove the message for an earlier purge.
        let is_marked = term < self.doubted_term
            || handover.as_ref().is_some_and(|handover| handover.is_purged);
        if !is_marked && handover.is_none() {
            return self.ready.push(log_ref, priority);
        }
        let seq = self.ready.skip(log_ref, priority);
        self.ready.requeue(
            seq,
            Message {
                log_ref,
                acquired: is_marked.into(),
                failed: 0,
            },
        );
        if let Some(handover) = handover.filter(|_| !is_marked) {
            handover.leased.insert(seq, false);
        }
        seq
    }

    /// Handles a session's answer to the handover that began in `term`.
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

    /// Ends the handover, if there is one, and does what has waited for that.
    pub(super) fn end_handover(&mut self, out: &mut Vec<Effect>) {
        let Some(handover) = self.handover.take() else {
            return;
        };
        let is_unknown = handover.is_in_doubt || !handover.awaited.is_empty();
        if is_unknown && !handover.skipped.is_empty() {
            self.doubted_term = self.base.term;
        }
        // The priority of the nearest later message with a receipt.
        let mut overtaken = None;
        for (&seq, &has_receipt) in handover.leased.iter().rev() {
            let priority = Some(self.ready.priority(seq));
            if has_receipt {
                overtaken = priority;
            } else if let Some(mut message) = self.ready.remove(seq) {
                if handover.is_purged {
                    self.attribute_index.remove_ready(seq);
                    self.base
                        .exits()
                        .remove(Leaving::One(message.log_ref), Exit::Purged);
                    continue;
                }
                // A message is also marked if a later one has overtaken it: first deliveries are
                // always in order. Each leased member is the first of its message group.
                let is_member = self
                    .message_groups()
                    .is_some_and(|groups| groups.contains(seq));
                if is_unknown || (overtaken == priority && !is_member) {
                    message.acquired = message.acquired.max(1);
                }
                self.ready.requeue(seq, message);
            }
        }
        self.expire();
        self.deliver_ready(out);
        self.enforce_limits();
    }

    /// Takes the leased messages without a receipt from the ready ones: a purge must spare them, as
    /// a client may hold them. Also returns how many of them the purge reports as removed.
    pub(super) fn take_leased_for_purge(&mut self) -> (Vec<(u64, Message)>, u64) {
        let Some(handover) = &mut self.handover else {
            return (Vec::new(), 0);
        };
        let unheld = handover
            .leased
            .iter()
            .filter(|(_, has_receipt)| !**has_receipt);
        let leased: Vec<_> = unheld
            .filter_map(|(seq, _)| Some((*seq, self.ready.remove(*seq)?)))
            .collect();
        let was_purged = std::mem::replace(&mut handover.is_purged, true);
        let count = if was_purged { 0 } else { leased.len() as u64 };
        (leased, count)
    }
}
