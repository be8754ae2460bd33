//! Handles a session's events from the cluster, its timers and its shutdown.
//!
//! [`Events`] from a queue's leader are handled in three steps: [`Session::begin_events`], [`Session::accept`] for each
//! delivery, and [`Session::finish_events`]. The caller handles the notices of each step before the next.

use std::time::Duration;

use warren_core::queue::client::{Accepted, QueueNotice};
use warren_proto::queue::reply::Kind as Reply;
use warren_proto::record::{Delivery, Events, Outcome as Settlement};

use super::{Consumer, Effect, OutputBacklog, Reason, Refusal, Session};
use crate::directory::Deleted;
use crate::metrics::METRICS;

/// Maximum wait for the queues of an ended session to apply what it had sent.
pub const LINGER_MS: u64 = 10_000;
/// Interval for checking timeouts while a queue owes an answer.
pub(crate) const TICK_MS: u64 = 300;
/// How soon a batch is sent again after the mailbox or link was full.
const RETRY_MS: u64 = 10;

impl Session {
    /// Handles the confirms and answers in `events`. Returns false if the session does not use their queue.
    pub fn begin_events(&mut self, events: &Events, out: &mut Vec<QueueNotice>) -> bool {
        let Some(client) = self.queues.known(events.group) else {
            return false;
        };
        if let Some(published_ms) = client.oldest_confirmed_ms(events) {
            let waited_ms = self.now_ms.saturating_sub(published_ms);
            METRICS.confirm.observe(Duration::from_millis(waited_ms));
        }
        client.apply(events, self.now_ms, out);
        for (_, reply) in &events.replies {
            if matches!(&reply.kind, Some(Reply::Cancelled(cancelled)) if cancelled.queue_ended) {
                self.stop_routing_to(events.group);
            }
        }
        true
    }

    fn stop_routing_to(&mut self, group: u64) {
        let catalog = self.catalog();
        self.ended_queues
            .retain(|other| *other != group && catalog.queue_by_group(*other).is_some());
        self.ended_queues.push(group);
        self.routes.trim(0);
    }

    /// Decides what becomes of a delivery. Only [`Accepted::Deliver`] and [`Accepted::Got`] need the caller to act. A
    /// delivery for which the client's output has no room is fetched again later.
    #[inline]
    pub fn accept(&mut self, events: &Events, delivery: &Delivery, unwritten: OutputBacklog) -> Accepted {
        if self.queues.skip(events, delivery, unwritten) {
            return Accepted::Drop;
        }
        let Some(client) = self.queues.known(events.group) else {
            return Accepted::Drop;
        };
        let accepted = client.accept(events, delivery, self.now_ms);
        if accepted == Accepted::Return {
            self.give_back(events.group, delivery);
        }
        accepted
    }

    /// Handles the queue's replies in `events` that must be processed after the deliveries in `events`, such as the
    /// reply to a consumer's cancellation.
    pub fn finish_events(&mut self, events: &Events, out: &mut Vec<QueueNotice>) {
        if let Some(client) = self.queues.known(events.group) {
            client.finish(events, self.now_ms, out);
        }
    }

    /// Requeues a message that nobody waits for any more. That does not count as a failed delivery.
    pub fn give_back(&mut self, group: u64, delivery: &Delivery) {
        self.settle(Settlement::Release, group, delivery.seq, delivery.consumer);
    }

    /// Resends the commands that a queue has not applied, because it has a new leader or messages to or from its leader
    /// may have been lost.
    pub fn on_leader(&mut self, group: u64) {
        if let Some(client) = self.queues.known(group) {
            client.rewind(self.now_ms);
        }
    }

    /// Removes the consumers of a deleted queue, and returns them in the order of their ids.
    pub fn remove_consumers_of(&mut self, group: u64) -> Vec<(u32, Consumer)> {
        let of_queue = self.consumers.iter().filter(|(_, consumer)| consumer.group == group);
        let mut ids: Vec<u32> = of_queue.map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids.into_iter()
            .filter_map(|id| Some((id, self.consumers.remove(&id)?)))
            .collect()
    }

    /// Why the session must end after this deletion; `None` if it concerns another user or virtual host.
    pub fn deleted_text(&self, deleted: &Deleted) -> Option<String> {
        match deleted {
            Deleted::User(name) if *name == self.user => Some(format!("user '{name}' is deleted")),
            Deleted::Vhost(name) if *name == self.vhost => Some(format!("vhost '{name}' is deleted")),
            Deleted::User(_) | Deleted::Vhost(_) => None,
        }
    }

    /// Fails publishes and requests that have waited too long, and sends lost batches again.
    pub fn on_tick(&mut self, out: &mut Vec<QueueNotice>) {
        self.queues.tick(self.now_ms, self.limits.publish_timeout_ms, out);
        self.time_out_history_rounds(out);
    }

    /// When [`Session::on_tick`] has to be called next.
    pub fn next_tick_ms(&self) -> Option<u64> {
        if self.queues.has_unsent() {
            Some(self.now_ms + RETRY_MS)
        } else {
            self.queues.needs_tick().then_some(self.now_ms + TICK_MS)
        }
    }

    /// Whether the queues have applied enough of the session's commands for the client to send more.
    pub fn has_room(&self) -> bool {
        self.queues.unapplied_bytes() < self.limits.unapplied_bytes_max
            && self.queues.unapplied_commands() < self.limits.unapplied_commands_max
            && !self.has_deferred_publishes()
    }

    /// Whether the queues have applied all commands, and all proposed metadata changes have an outcome.
    pub fn is_drained(&self) -> bool {
        self.queues.is_all_applied() && self.submitted == 0 && !self.has_deferred_publishes()
    }

    /// Tells the queues that the session has ended, so that they release its messages and consumers. To be called once
    /// it is drained, or after [`LINGER_MS`].
    pub fn leave_queues(&mut self) {
        self.history_rounds.clear();
        let mut groups: Vec<u64> = self.queues.groups().collect();
        groups.sort_unstable();
        if !groups.is_empty() {
            self.effects.push(Effect::EndSession(groups));
        }
    }
}

/// The error that ends a session after a queue has dropped its state ([`QueueNotice::Forgotten`]).
pub fn forgotten() -> Refusal {
    Refusal::new(Reason::InternalError, "the cluster marked this node down")
}

/// The error after [`QueueNotice::ConsumerTimedOut`], for a client that cannot be told that its consumer has ended.
pub fn consumer_timed_out(consumer: &Consumer) -> Refusal {
    let text = format!(
        "delivery acknowledgement on channel {} timed out. Timeout value used: {} ms. \
             This timeout value can be configured, see consumers doc guide to learn more",
        consumer.channel.number, consumer.timeout_ms
    );
    Refusal::new(Reason::PreconditionFailed, text)
}
