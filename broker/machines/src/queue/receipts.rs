//! Passes MQTT's requests and publishes to the part of the machine that they are for, and keeps the receipts of
//! deliveries with QoS 2.
//!
//! A client forgets a packet id at PUBREL, and would take a redelivery for a new message. So PUBREC settles the message
//! and leaves its number as a *receipt*, in one step. Until PUBCOMP removes the receipt, every owner sends PUBREL again.
//! It also does for a message that was sent and is then dropped, or the client would take the next one with that id for a
//! repeat.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use warren_proto::mqtt::{Receipts, Status, Unreleased, answer::Kind as Answer, request::Kind as Request};
use warren_proto::record::{Exit, Outcome, Stored};

use super::store::answer;
use super::{Duty, Effect, Leaving, LogRef, QueueMachine};

/// The numbers of the messages that are not unacked, and whose packet ids a device may hold.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct PacketIds {
    receipts: BTreeSet<u64>,
    /// Those that came back from a consumer, and were not delivered again.
    pub(super) returned: BTreeSet<u64>,
}

impl QueueMachine {
    /// Applies a request and answers it. Returns false if it is refused.
    pub(super) fn apply_mqtt(
        &mut self,
        (slot, seq): (u32, u64),
        request: Request,
        message: Option<(LogRef, Stored<'_>)>,
        out: &mut Vec<Effect>,
    ) -> bool {
        if self.store.is_some() {
            return self.apply_to_store((self.sessions[slot].id, seq), request, message, out);
        }
        if let Request::Receipts(receipts) = &request {
            self.record_receipts(slot, receipts);
        }
        self.answer_mqtt(slot, seq, &request, out);
        true
    }

    /// Answers a request that was applied, now or earlier.
    pub(super) fn answer_mqtt(&self, slot: u32, seq: u64, request: &Request, out: &mut Vec<Effect>) {
        let session = self.sessions[slot].id;
        if let (Request::Subscription(subscription), Duty::Inbox) = (request, self.config.settings.duty) {
            out.push(Effect::Subscription { session, seq, subscription: Box::new(subscription.clone()) });
        } else if let Request::Receipts(_) = request {
            let unreleased = self.packet_ids.as_deref().map(|ids| self.unreleased(ids));
            out.push(answer(session, seq, Answer::Unreleased(unreleased.unwrap_or_default())));
        } else if let Request::Room(size) = request {
            let is_full = self.config.settings.refuses_when_full() && self.exceeds_limit(*size, None);
            out.push(answer(session, seq, if is_full { Status::Full } else { Status::Done }.into()));
        } else {
            self.answer_from_store(session, seq, request, out);
        }
    }

    fn unreleased(&self, PacketIds { receipts, returned }: &PacketIds) -> Unreleased {
        let dropped = returned.iter().filter(|seq| !self.ready.contains(**seq) && !self.delayed.contains(**seq));
        Unreleased { received: receipts.iter().copied().collect(), dropped: dropped.copied().collect() }
    }

    fn record_receipts(&mut self, slot: u32, Receipts { received, completed }: &Receipts) {
        for &seq in received {
            if self.unacked.get(seq).is_some_and(|unacked| unacked.session == slot) {
                self.settle_matching(seq, seq, |_| true, Outcome::Ack);
                self.packet_ids.get_or_insert_default().receipts.insert(seq);
            }
        }
        if let Some(PacketIds { receipts, returned }) = self.packet_ids.as_deref_mut() {
            completed.iter().for_each(|seq| _ = receipts.remove(seq) || returned.remove(seq));
        }
    }

    /// An inbox keeps no message. It only drops the duplicates of those that come from other queues.
    pub(super) fn publish_to_inbox(&mut self, log_ref: LogRef, message: &Stored<'_>, out: &mut Vec<Effect>) -> bool {
        if let Some(origin) = message.origin.filter(|_| !message.is_moved) {
            if self.received_origins.contains(&origin) {
                return true;
            }
            self.received_origins.record(Some(origin), log_ref.index);
        }
        self.totals.published += 1;
        self.exits().remove(Leaving::Untracked(1), Exit::Acknowledged);
        out.push(Effect::FanOut(log_ref));
        true
    }
}
