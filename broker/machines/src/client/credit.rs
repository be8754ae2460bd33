//! The session's side of a consumer's credit: see `base/credit.rs`.
//!
//! A *grant* is an update of a consumer's credit: its AMQP 1.0 link credit, and its *allowance*,
//! which is its share of the channel's prefetch limit. A grant states the whole credit instead of
//! adding to it, so a newer one replaces one that has not left the session. A queue gets it as a
//! command. A stream gets it together with the consumer's position.
//!
//! Deliveries that are on their way when a grant lowers the credit are passed on, as in RabbitMQ.
//! No such delivery follows the answer to that grant.

use warren_proto::queue;
use warren_proto::record::{Command, Delivery, Events};

use super::{Consumer, LeaderTerm, QueueClient, QueueNotice};

/// What the session knows about one consumer's credit.
#[derive(Debug, Default)]
pub(super) struct Credit {
    /// Whether the consumer is an AMQP 1.0 link, and so has link credit. For any other consumer,
    /// `upto` is not a limit.
    pub(super) is_amqp10_link: bool,
    /// The latest credit update. Its `echo` is 0 once the queue's answer was reported.
    pub(super) latest_grant: queue::Grant,
    /// The number of credit updates so far. An update that wants an answer has its number as
    /// `echo`.
    grant_count: u64,
    /// The highest delivery number that a leader may still send, under the latest credit or an
    /// earlier, larger one.
    highest_permitted_delivery_id: u64,
    /// The sequence number of the latest credit update that was written to a batch.
    batched_grant_seq: u64,
    /// The number of the last delivery that the latest credit update in a batch permits.
    batched_grant_upto: u64,
    /// The number of the last delivery that must arrive before the queue's answer to the latest
    /// credit update is reported; `None` if no such answer is waiting.
    answer_after_delivery_id: Option<u64>,
    /// The number of ready messages in the queue's latest answer to a credit update.
    reported_ready_count: Option<u64>,
    /// The queue's latest notice of whether the consumer is the single active one, until it is
    /// reported.
    unreported_single_active: Option<queue::Active>,
    /// The latest leader that has said whether the consumer is active.
    single_active_notice_leader: LeaderTerm,
}

/// The result of an attempt to pass a consumer's latest credit update (grant) on to the queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GrantProgress {
    /// The credit update was passed on, or its consumer has ended.
    Done,
    /// The credit update must wait: for the consumer's start, or until the batch with the previous
    /// update is sent.
    Deferred,
}

impl Credit {
    /// The credit with which the request `attach` starts a consumer.
    pub(super) fn new(attach: &queue::Attach) -> Self {
        let upto = attach.upto.unwrap_or(u64::MAX);
        let latest_grant = queue::Grant {
            consumer: attach.consumer,
            upto,
            allowance: attach.allowance,
            ..Default::default()
        };
        Self {
            is_amqp10_link: attach.upto.is_some(),
            latest_grant,
            highest_permitted_delivery_id: upto,
            ..Self::default()
        }
    }

    /// Whether a delivery is within the consumer's link credit. A leader can exceed that credit in
    /// two cases: a stream's new leader does not know that the previous one has ended a drain, and
    /// a forced recovery can bring back an earlier grant.
    pub(super) fn allows_delivery(&self, delivery: &Delivery) -> bool {
        delivery.delivery_id <= self.highest_permitted_delivery_id
    }
}

impl QueueClient {
    /// Sets the credit of an AMQP 1.0 link: the consumer may get its deliveries up to number
    /// `upto`. With `drain` or `echo`, [`QueueNotice::GrantAnswered`] follows, unless the consumer
    /// ends or gets new credit first.
    pub fn set_link_credit(
        &mut self,
        consumer: u32,
        upto: u64,
        drain: bool,
        echo: bool,
        now_ms: u64,
    ) {
        let open_commands = self
            .current_batch
            .as_ref()
            .map_or(0, |batch| batch.command_count());
        let current_batch_seq = self.next_seq - u64::from(open_commands);
        let Some(state) = self.consumers.get_mut(&consumer) else {
            return;
        };
        // The queue's delivery numbers include the lost deliveries, and the caller's do not.
        let upto = upto.saturating_add(state.lost_delivery_count);

        let credit = &mut state.credit;
        credit.grant_count += 1;
        credit.latest_grant = queue::Grant {
            upto,
            echo: if drain || echo { credit.grant_count } else { 0 },
            drain,
            ..credit.latest_grant
        };
        credit.highest_permitted_delivery_id = credit.highest_permitted_delivery_id.max(upto);
        credit.answer_after_delivery_id = None;

        // A client that stops its link and then releases messages must not get them again. So a
        // grant that lowers the credit is written at once, unless the current batch has a grant.
        let is_urgent =
            upto < credit.batched_grant_upto && credit.batched_grant_seq < current_batch_seq;
        let progress = if is_urgent {
            self.write_grant(consumer, now_ms)
        } else {
            GrantProgress::Deferred
        };
        match progress {
            GrantProgress::Done => self.unwritten_grants.remove(&consumer),
            GrantProgress::Deferred => self.unwritten_grants.insert(consumer),
        };
    }

    /// Lets a consumer hold at most `allowance` unsettled messages. The new limit applies to the
    /// settlements that follow. Unless the consumer has link credit, [`QueueNotice::GrantAnswered`]
    /// follows for its latest allowance, even if the queue does not answer in time.
    pub fn set_allowance(&mut self, consumer: u32, allowance: Option<u32>, now_ms: u64) {
        let Some(credit) = self.credit_mut(consumer) else {
            return;
        };
        credit.latest_grant.allowance = allowance;
        let wants_answer = !credit.is_amqp10_link;
        if wants_answer {
            credit.grant_count += 1;
            credit.latest_grant.echo = credit.grant_count;
            credit.answer_after_delivery_id = None;
        }
        let grant = credit.latest_grant;

        // A stream never delivers a message again, and its consumers share no limit.
        if self.is_stream {
            return;
        }
        if wants_answer {
            self.unanswered_allowances.insert(consumer, now_ms);
        }
        self.push_grant(grant, now_ms);
    }

    /// Stops waiting for the queue to acknowledge a consumer's new share of the channel's prefetch
    /// limit, if that has taken `timeout_ms` or the consumer has ended, and reports the share as
    /// granted. If one of the remaining acknowledgements is overdue, it may have been lost, so this
    /// schedules a resync.
    pub(super) fn time_out_allowances(
        &mut self,
        now_ms: u64,
        timeout_ms: u64,
        out: &mut Vec<QueueNotice>,
    ) {
        let is_expired_or_ended = |consumer: &u32, since_ms: &mut u64| {
            now_ms.saturating_sub(*since_ms) >= timeout_ms || !self.consumers.contains_key(consumer)
        };
        for (consumer, _) in self
            .unanswered_allowances
            .extract_if(.., is_expired_or_ended)
        {
            out.push(QueueNotice::GrantAnswered(consumer, 0));
        }

        if let Some(&oldest_ms) = self.unanswered_allowances.values().min()
            && self.is_answer_overdue(oldest_ms.max(self.last_resync_at_ms), now_ms)
        {
            self.needs_resync = true;
        }
    }

    fn credit_mut(&mut self, consumer: u32) -> Option<&mut Credit> {
        Some(&mut self.consumers.get_mut(&consumer)?.credit)
    }

    /// Passes on to the queue all pending credit updates that need not wait any longer.
    #[inline]
    pub(super) fn write_grants(&mut self, now_ms: u64) {
        if self.unwritten_grants.is_empty() {
            return;
        }
        // The set is moved out for the loop, because `write_grant` borrows all of `self`.
        let mut unwritten = std::mem::take(&mut self.unwritten_grants);
        unwritten.retain(|consumer| self.write_grant(*consumer, now_ms) == GrantProgress::Deferred);
        self.unwritten_grants = unwritten;
    }

    /// Tries to pass a consumer's latest credit update on: for a stream to the consumer's
    /// `StreamReader`, and otherwise as a command in the current batch.
    fn write_grant(&mut self, consumer: u32, now_ms: u64) -> GrantProgress {
        let Some(state) = self.consumers.get_mut(&consumer) else {
            return GrantProgress::Done;
        };
        let grant = state.credit.latest_grant;
        if let Some(reader) = &mut state.stream_reader {
            reader.set_link_credit(grant);
            return GrantProgress::Done;
        }

        let first_unsent_batch = self.unapplied_batches.get(self.in_flight_batch_count);
        let is_previous_unsent = first_unsent_batch
            .is_some_and(|batch| state.credit.batched_grant_seq >= batch.first_seq);
        if state.attach_reply.is_none() || is_previous_unsent {
            return GrantProgress::Deferred;
        }
        self.push_grant(grant, now_ms);
        GrantProgress::Done
    }

    /// Adds a consumer's credit update to the current batch, after all earlier settlements.
    fn push_grant(&mut self, grant: queue::Grant, now_ms: u64) {
        self.write_settlements(now_ms);
        let seq = self.push_command(now_ms, 0, |batch| batch.push(&Command::Grant(grant)));
        if let Some(credit) = self.credit_mut(grant.consumer) {
            credit.batched_grant_seq = seq;
            credit.batched_grant_upto = grant.upto;
        }
    }

    /// Completes an AMQP 1.0 drain without waiting for the queue's answer, if this uncommitted
    /// delivery has used up the link's credit. The answer would come only after the commit, and
    /// would add nothing but the number of ready messages.
    pub(super) fn end_drain_early(&mut self, delivery: &Delivery) {
        if let Some(credit) = self.credit_mut(delivery.consumer)
            && credit.latest_grant.drain
            && credit.reported_ready_count.is_some()
            && delivery.delivery_id == credit.highest_permitted_delivery_id
        {
            credit.answer_after_delivery_id = Some(delivery.delivery_id);
            self.unreported_credits.insert(delivery.consumer);
        }
    }

    /// Handles the queue's answer to a credit update. The answer is reported once all deliveries
    /// that the queue made before it have arrived.
    pub(super) fn on_granted(&mut self, granted: &queue::Granted) {
        let Some(consumer) = self.consumers.get_mut(&granted.consumer) else {
            return;
        };
        let credit = &mut consumer.credit;
        credit.reported_ready_count = Some(granted.ready);
        let answers_latest_grant = granted.echo == credit.latest_grant.echo;
        if !answers_latest_grant {
            return;
        }

        let last_delivery = granted
            .last
            .min(credit.answer_after_delivery_id.unwrap_or(u64::MAX));
        credit.answer_after_delivery_id = Some(last_delivery);
        let misses_deliveries = consumer.next_delivery_id <= last_delivery;
        if misses_deliveries {
            self.needs_resync = true;
        }
        self.unreported_credits.insert(granted.consumer);
    }

    /// Handles a leader's notice of whether a consumer is the single active one. Ignores it if a
    /// later leader has already sent such a notice.
    pub(super) fn on_single_active_notice(&mut self, events: &Events, active: &queue::Active) {
        let leader = LeaderTerm::from_events(events);
        if let Some(credit) = self.credit_mut(active.consumer)
            && leader >= credit.single_active_notice_leader
        {
            credit.unreported_single_active = Some(*active);
            credit.single_active_notice_leader = leader;
            self.unreported_credits.insert(active.consumer);
        }
    }

    /// Appends the pending notices about the credit of consumers that have started: whether each is
    /// the single active consumer, and the answers to credit updates whose preceding deliveries
    /// have all arrived.
    pub(super) fn report_credit_notices(&mut self, out: &mut Vec<QueueNotice>) {
        // A consumer stays in the set while something is left to report later.
        self.unreported_credits.retain(|&id| {
            let Some(consumer) = self.consumers.get_mut(&id) else {
                return false;
            };
            if consumer.attach_reply.is_none() {
                return true;
            }

            if let Some(active) = consumer.credit.unreported_single_active.take() {
                out.push(QueueNotice::SingleActiveState(id, active.is_active));
            }
            if let Some(last_delivery) = consumer.credit.answer_after_delivery_id
                && last_delivery < consumer.next_delivery_id
            {
                consumer.complete_grant();
                self.unanswered_allowances.remove(&id);
                out.push(QueueNotice::GrantAnswered(
                    id,
                    consumer.credit.reported_ready_count.unwrap_or(0),
                ));
            }
            consumer.credit.answer_after_delivery_id.is_some()
        });
    }
}

impl Consumer {
    /// Completes the consumer's latest credit update, whose answer is being reported. After a
    /// drain, no credit is left.
    fn complete_grant(&mut self) {
        let credit = &mut self.credit;
        credit.answer_after_delivery_id = None;
        if credit.latest_grant.drain {
            credit.latest_grant.drain = false;
            credit.latest_grant.upto = self.next_delivery_id - 1;
        }
        credit.latest_grant.echo = 0;
        credit.highest_permitted_delivery_id = credit.latest_grant.upto;

        if let Some(reader) = &mut self.stream_reader {
            reader.set_link_credit(credit.latest_grant);
        }
    }
}
