//! What the queue tells consumers about their credit: the answer to a grant, and whether they are
//! the single active consumer.
//!
//! A *grant* is a session's command that replaces a consumer's credit. It limits the consumer's
//! deliveries in two ways. AMQP 1.0 link credit names the number of the last permitted delivery. An
//! *allowance*, the consumer's share of its channel's prefetch limit, names how many deliveries may
//! be unsettled, so that an acknowledgement frees credit without a further command.
//!
//! An answer can be due long after its grant was applied. A drain waits while ready messages cannot
//! be delivered, because a new leader is still taking over (`queue/handover.rs`) or too many
//! deliveries are not written to the socket yet. So the answer is not the reply to a command. Like
//! a delivery, it is sent when it is due, and repeated when the session asks for what it has
//! missed.

use warren_proto::queue::{self, reply::Kind as ReplyKind};

use super::{Base, ConsumerSlot, Effect};

impl Base {
    /// Tells consumers about changes of the single active consumer, and answers the credit updates
    /// (grants) whose answers are due. `backlog` is the number of ready messages, and
    /// `has_deliverable` says whether one of them may be delivered now.
    #[inline]
    pub(crate) fn send_credit_notices(
        &mut self,
        backlog: u64,
        has_deliverable: bool,
        out: &mut Vec<Effect>,
    ) {
        if !self.consumers.has_pending_credit_notices() {
            return;
        }
        for slot in self.consumers.take_single_active_changes() {
            self.send_single_active_notice(slot, out);
        }
        for slot in self.consumers.take_answerable_grants(has_deliverable) {
            self.answer_grant(slot, backlog, out);
        }
    }

    /// Tells the consumer in `slot` whether it is the single active one. Does nothing unless it is
    /// an AMQP 1.0 link to a quorum queue with a single active consumer.
    pub(crate) fn send_single_active_notice(&self, slot: ConsumerSlot, out: &mut Vec<Effect>) {
        if self.consumers.gets_single_active_notices(slot) {
            let consumer = self.consumers.get(slot);
            let active = queue::Active {
                consumer: consumer.attach.consumer,
                is_active: self.consumers.single_active_slot() == Some(slot),
            };
            self.push_notice(consumer.session_slot, ReplyKind::Active(active), out);
        }
    }

    /// Sends the answer to a consumer's latest credit update (grant). Does nothing if the grant
    /// wants no answer, or its answer still has to wait. `backlog` is the number of ready messages.
    pub(crate) fn answer_grant(&self, slot: ConsumerSlot, backlog: u64, out: &mut Vec<Effect>) {
        let consumer = self.consumers.get(slot);
        if consumer.attach.echo > 0 && !consumer.attach.is_echo_due {
            let granted = queue::Granted {
                consumer: consumer.attach.consumer,
                echo: consumer.attach.echo,
                last: consumer.last_delivery_id,
                ready: backlog,
            };
            self.push_notice(consumer.session_slot, ReplyKind::Granted(granted), out);
        }
    }
}
