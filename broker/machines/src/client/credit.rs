//! The session's side of a consumer's credit: see `base/credit.rs`.
//!
//! A grant is a state, not a sum, so a newer one replaces one that has not left the session. It
//! reaches a queue as a command, and a stream together with its reader's position.
//!
//! Deliveries that are on their way when a grant lowers the credit are passed on, as in RabbitMQ.
//! None follows the answer to that grant.

use warren_proto::queue;
use warren_proto::record::{Command, Delivery, Events};

use super::{QueueClient, QueueNotice};

#[derive(Debug, Default)]
pub(super) struct Credit {
    /// Whether the consumer has link credit. For any other, `upto` is no limit.
    pub(super) is_link: bool,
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
    /// The recovery epoch and term of the latest leader that has said whether the consumer is
    /// active.
    active_leader: (u64, u64),
}

impl Credit {
    pub(super) fn new(attach: &queue::Attach) -> Self {
        let upto = attach.upto.unwrap_or(u64::MAX);
        let grant = queue::Grant {
            consumer: attach.consumer,
            upto,
            allowance: attach.allowance,
            ..Default::default()
        };
        Self {
            is_link: attach.upto.is_some(),
            grant,
            upto_max: upto,
            ..Self::default()
        }
    }

    /// Whether a delivery is within the credit. A stream's leader does not know that another one
    /// has ended a drain, and a forced recovery can bring back an earlier grant.
    pub(super) fn allows(&self, delivery: &Delivery) -> bool {
        delivery.delivery_id <= self.upto_max
    }
}

impl QueueClient {
    /// Lets a consumer with link credit get its deliveries up to number `upto`. With `drain` or
    /// `echo`, [`QueueNotice::Granted`] follows, unless the consumer ends or gets another grant
    /// first.
    pub fn grant(&mut self, consumer: u32, upto: u64, drain: bool, echo: bool, now_ms: u64) {
        let open_commands = self.current_batch.as_ref().map_or(0, |batch| batch.count());
        let first_open = self.next_seq - u64::from(open_commands);
        let upto = upto.saturating_add(self.consumers.get(&consumer).map_or(0, |state| state.lost));
        let Some(credit) = self.credit(consumer) else {
            return;
        };
        credit.grants += 1;
        credit.grant = queue::Grant {
            upto,
            echo: if drain || echo { credit.grants } else { 0 },
            drain,
            ..credit.grant
        };
        credit.upto_max = credit.upto_max.max(upto);
        credit.answer_after = None;
        // A client that stops its link and then releases messages must not get them again.
        let is_urgent = upto < credit.written_upto && credit.written_seq < first_open;
        if is_urgent && self.write_grant(consumer, now_ms) {
            self.unwritten_grants.remove(&consumer);
        } else {
            self.unwritten_grants.insert(consumer);
        }
    }

    /// Lets a consumer hold at most `allowance` unsettled messages, from the settlements that
    /// follow on. Unless it has link credit, [`QueueNotice::Granted`] follows for its latest
    /// allowance, also if the queue does not answer in time.
    pub fn set_allowance(&mut self, consumer: u32, allowance: Option<u32>, now_ms: u64) {
        let Some(credit) = self.credit(consumer) else {
            return;
        };
        credit.grant.allowance = allowance;
        if !credit.is_link {
            credit.grants += 1;
            credit.grant.echo = credit.grants;
            credit.answer_after = None;
        }
        let grant = credit.grant;
        let is_answered = !credit.is_link;
        // A stream never delivers a message again, and its consumers share no limit.
        if !self.is_stream {
            self.unanswered_allowances
                .extend(is_answered.then_some((consumer, now_ms)));
            self.push_grant(grant, now_ms);
        }
    }

    /// Asks again for answers that may have been lost, and gives up on them after `timeout_ms`.
    pub(super) fn time_out_allowances(
        &mut self,
        now_ms: u64,
        timeout_ms: u64,
        out: &mut Vec<QueueNotice>,
    ) {
        let late = |consumer: &u32, since_ms: &mut u64| {
            now_ms.saturating_sub(*since_ms) >= timeout_ms || !self.consumers.contains_key(consumer)
        };
        out.extend(
            self.unanswered_allowances
                .extract_if(.., late)
                .map(|(id, _)| QueueNotice::Granted(id, 0)),
        );
        let oldest_ms = self.unanswered_allowances.values().copied().min();
        self.needs_resync |= oldest_ms
            .is_some_and(|since_ms| self.is_silent(since_ms.max(self.resynced_ms), now_ms));
    }

    fn credit(&mut self, consumer: u32) -> Option<&mut Credit> {
        Some(&mut self.consumers.get_mut(&consumer)?.credit)
    }

    #[inline]
    pub(super) fn write_grants(&mut self, now_ms: u64) {
        if !self.unwritten_grants.is_empty() {
            let mut unwritten = std::mem::take(&mut self.unwritten_grants);
            unwritten.retain(|consumer| !self.write_grant(*consumer, now_ms));
            self.unwritten_grants = unwritten;
        }
    }

    /// Passes a consumer's latest grant on. Returns false if it has to wait: for the consumer's
    /// start, or until the batch with the previous grant is sent.
    fn write_grant(&mut self, consumer: u32, now_ms: u64) -> bool {
        let Some(state) = self.consumers.get_mut(&consumer) else {
            return true;
        };
        let Credit {
            grant, written_seq, ..
        } = state.credit;
        if let Some(reader) = &mut state.reader {
            reader.set_link_credit(grant);
            return true;
        }
        let unsent = self.unapplied.get(self.sent);
        if state.attached.is_none() || unsent.is_some_and(|batch| written_seq >= batch.first) {
            return false;
        }
        self.push_grant(grant, now_ms);
        true
    }

    fn push_grant(&mut self, grant: queue::Grant, now_ms: u64) {
        self.write_settlements(now_ms);
        let seq = self.push_command(now_ms, 0, |batch| batch.push(&Command::Grant(grant)));
        if let Some(credit) = self.credit(grant.consumer) {
            credit.written_seq = seq;
            credit.written_upto = grant.upto;
        }
    }

    /// Ends a drain whose credit an early delivery has used up. The queue's answer would wait for a
    /// disk, and has no news but the number of ready messages.
    pub(super) fn end_drain_early(&mut self, delivery: &Delivery) {
        if let Some(credit) = self.credit(delivery.consumer)
            && credit.grant.drain
            && credit.ready.is_some()
            && delivery.delivery_id == credit.upto_max
        {
            credit.answer_after = Some(delivery.delivery_id);
            self.unreported.insert(delivery.consumer);
        }
    }

    pub(super) fn on_granted(&mut self, granted: &queue::Granted) {
        let Some(state) = self.consumers.get_mut(&granted.consumer) else {
            return;
        };
        let credit = &mut state.credit;
        credit.ready = Some(granted.ready);
        if granted.echo == credit.grant.echo {
            let last = granted.last.min(credit.answer_after.unwrap_or(u64::MAX));
            credit.answer_after = Some(last);
            self.needs_resync |= state.next <= last;
            self.unreported.insert(granted.consumer);
        }
    }

    pub(super) fn on_active(&mut self, events: &Events, active: &queue::Active) {
        let leader = (events.recovery_epoch, events.term);
        if let Some(credit) = self.credit(active.consumer)
            && leader >= credit.active_leader
        {
            credit.is_active = Some(active.is_active);
            credit.active_leader = leader;
            self.unreported.insert(active.consumer);
        }
    }

    /// Reports whether consumers are active once they have started, and answers whose deliveries
    /// have all arrived.
    pub(super) fn report_credits(&mut self, out: &mut Vec<QueueNotice>) {
        self.unreported.retain(|&consumer| {
            let Some(state) = self.consumers.get_mut(&consumer) else {
                return false;
            };
            if state.attached.is_none() {
                return true;
            }
            let credit = &mut state.credit;
            out.extend(
                credit
                    .is_active
                    .take()
                    .map(|is_active| QueueNotice::Active(consumer, is_active)),
            );
            if credit
                .answer_after
                .take_if(|last| *last < state.next)
                .is_some()
            {
                if std::mem::take(&mut credit.grant.drain) {
                    credit.grant.upto = state.next - 1;
                }
                (credit.grant.echo, credit.upto_max) = (0, credit.grant.upto);
                self.unanswered_allowances.remove(&consumer);
                if let Some(reader) = &mut state.reader {
                    reader.set_link_credit(credit.grant);
                }
                out.push(QueueNotice::Granted(consumer, credit.ready.unwrap_or(0)));
            }
            credit.answer_after.is_some()
        });
    }
}
