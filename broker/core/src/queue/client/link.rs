//! The session's side of link credit (AMQP 1.0): see `machine/links.rs`.
//!
//! A grant is a state, not a sum, so a newer one replaces one that has not left the session. It reaches a queue as a
//! command, and a stream together with its reader's position.
//!
//! Deliveries that are on their way when a grant lowers the credit are passed on, as in RabbitMQ. None follows the
//! answer to that grant.

use warren_proto::queue;
use warren_proto::record::{Command, Delivery, Events};

use super::{QueueClient, QueueNotice};

#[derive(Debug, Default)]
pub(super) struct Link {
    /// The latest grant. Its `echo` is 0 once the answer was reported.
    pub(super) grant: queue::Grant,
    /// The number of grants so far.
    grants: u64,
    /// The highest `upto` that a leader may still obey.
    upto_max: u64,
    /// The sequence number and `upto` of the latest grant that was written to a batch.
    written_seq: u64,
    written_upto: u64,
    /// Once the grant is answered: the number of the delivery after which the answer is reported.
    answer_after: Option<u64>,
    /// The number of ready messages in the latest answer.
    ready: Option<u64>,
    /// Whether the consumer is active, until that is reported.
    is_active: Option<bool>,
    /// The recovery epoch and term of the latest leader that has said whether the consumer is active.
    active_leader: (u64, u64),
}

impl Link {
    /// Whether a delivery is within the credit. A stream's leader does not know that another one has ended a drain, and
    /// a forced recovery can bring back an earlier grant.
    pub(super) fn allows(&self, delivery: &Delivery) -> bool {
        delivery.delivery_id <= self.upto_max
    }
}

impl QueueClient {
    /// Lets a consumer with link credit get its deliveries up to number `upto`. With `drain` or `echo`,
    /// [`QueueNotice::Granted`] follows, unless the consumer ends or gets another grant first.
    pub fn grant(&mut self, consumer: u32, upto: u64, drain: bool, echo: bool, now_ms: u64) {
        let open_commands = self.current_batch.as_ref().map_or(0, |batch| batch.count());
        let first_open = self.next_seq - u64::from(open_commands);
        let upto = upto.saturating_add(self.consumers.get(&consumer).map_or(0, |state| state.lost));
        let Some(link) = self.link(consumer) else { return };
        link.grants += 1;
        link.grant = queue::Grant { consumer, upto, echo: if drain || echo { link.grants } else { 0 }, drain };
        link.upto_max = link.upto_max.max(upto);
        link.answer_after = None;
        // A client that stops its link and then releases messages must not get them again.
        let is_urgent = upto < link.written_upto && link.written_seq < first_open;
        if is_urgent && self.write_grant(consumer, now_ms) {
            self.unwritten_grants.remove(&consumer);
        } else {
            self.unwritten_grants.insert(consumer);
        }
    }

    fn link(&mut self, consumer: u32) -> Option<&mut Link> {
        self.consumers.get_mut(&consumer)?.link.as_deref_mut()
    }

    #[inline]
    pub(super) fn write_grants(&mut self, now_ms: u64) {
        if !self.unwritten_grants.is_empty() {
            let mut unwritten = std::mem::take(&mut self.unwritten_grants);
            unwritten.retain(|consumer| !self.write_grant(*consumer, now_ms));
            self.unwritten_grants = unwritten;
        }
    }

    /// Passes a consumer's latest grant on. Returns false if it has to wait: for the consumer's start, or until the
    /// batch with the previous grant is sent.
    fn write_grant(&mut self, consumer: u32, now_ms: u64) -> bool {
        let Some(state) = self.consumers.get_mut(&consumer) else {
            return true;
        };
        let Some(link) = &state.link else { return true };
        let grant = link.grant;
        if let Some(reader) = &mut state.reader {
            reader.set_link_credit(grant);
            return true;
        }
        let unsent = self.unapplied.get(self.sent);
        if state.attached.is_none() || unsent.is_some_and(|batch| link.written_seq >= batch.first) {
            return false;
        }
        self.write_settlements(now_ms);
        let seq = self.push_command(now_ms, 0, |batch| batch.push(&Command::Grant(grant)));
        if let Some(link) = self.link(consumer) {
            (link.written_seq, link.written_upto) = (seq, grant.upto);
        }
        true
    }

    /// Ends a drain whose credit an early delivery has used up. The queue's answer would wait for a disk, and has no news
    /// but the number of ready messages.
    pub(super) fn end_drain_early(&mut self, delivery: &Delivery) {
        if let Some(link) = self.link(delivery.consumer)
            && link.grant.drain
            && link.ready.is_some()
            && delivery.delivery_id == link.upto_max
        {
            link.answer_after = Some(delivery.delivery_id);
            self.unreported_links.insert(delivery.consumer);
        }
    }

    pub(super) fn on_granted(&mut self, granted: &queue::Granted) {
        let Some(state) = self.consumers.get_mut(&granted.consumer) else {
            return;
        };
        let Some(link) = &mut state.link else { return };
        link.ready = Some(granted.ready);
        if granted.echo == link.grant.echo {
            let last = granted.last.min(link.answer_after.unwrap_or(u64::MAX));
            link.answer_after = Some(last);
            self.needs_resync |= state.next <= last;
            self.unreported_links.insert(granted.consumer);
        }
    }

    pub(super) fn on_active(&mut self, events: &Events, active: &queue::Active) {
        let leader = (events.recovery_epoch, events.term);
        if let Some(link) = self.link(active.consumer)
            && leader >= link.active_leader
        {
            (link.is_active, link.active_leader) = (Some(active.is_active), leader);
            self.unreported_links.insert(active.consumer);
        }
    }

    /// Reports whether consumers are active once they have started, and answers whose deliveries have all arrived.
    pub(super) fn report_links(&mut self, out: &mut Vec<QueueNotice>) {
        self.unreported_links.retain(|&consumer| {
            let Some(state) = self.consumers.get_mut(&consumer) else {
                return false;
            };
            let Some(link) = state.link.as_mut().filter(|_| state.attached.is_some()) else {
                return true;
            };
            out.extend(link.is_active.take().map(|is_active| QueueNotice::Active(consumer, is_active)));
            if link.answer_after.take_if(|last| *last < state.next).is_some() {
                if std::mem::take(&mut link.grant.drain) {
                    link.grant.upto = state.next - 1;
                }
                (link.grant.echo, link.upto_max) = (0, link.grant.upto);
                if let Some(reader) = &mut state.reader {
                    reader.set_link_credit(link.grant);
                }
                out.push(QueueNotice::Granted(consumer, link.ready.unwrap_or(0)));
            }
            link.answer_after.is_some()
        });
    }
}
