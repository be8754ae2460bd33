//! How deliveries end: the client settles them, they time out, or their consumer is detached.
//!
//! To *settle* a delivery is to ack, nack or reject it. A *link consumer* is one with AMQP 1.0 link
//! credit. To *detach* a consumer is to end it without waiting for its queue.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use warren_cluster::GroupId;
use warren_machines::base::ConsumerAnnotations;
use warren_machines::client::{BATCH_BYTES_MAX, ChannelId};
use warren_machines::metadata::Kind;
use warren_proto::MessageNumber;
use warren_proto::queue::Modify;
use warren_proto::record::Outcome;

use super::consume::UnsettledPolicy;
use super::{DONE, Event, Refusal, Session, StepResult, TagSelection, precondition_failed};

/// Visiting this many unsettled deliveries counts as one step of [`Session::turn_work_steps`].
pub(super) const DELIVERIES_PER_WORK_STEP: usize = 16;

/// The changes that an AMQP 1.0 `modified` outcome asks for in the messages that a consumer
/// returns. As in RabbitMQ, only quorum queues annotate and delay messages.
#[derive(Clone, Copy, Debug, Default)]
pub struct ModifiedOutcome<'a> {
    /// A valid map to merge into the messages' annotations, encoded as in [`ConsumerAnnotations`],
    /// or nothing.
    pub annotations: &'a [u8],
    /// The messages are not delivered again before this time, in milliseconds since 1970.
    pub delivery_time_ms: Option<u64>,
}

impl Session {
    /// Settles (acks, nacks or rejects) the deliveries that `tags` selects with their queues. In a
    /// transaction, the settlement waits for the commit, and `modification` is ignored.
    ///
    /// # Errors
    ///
    /// A delivery tag is unknown, or the annotations are too large. Nothing is settled then.
    pub fn settle(
        &mut self,
        channel: ChannelId,
        tags: TagSelection,
        outcome: Outcome,
        modification: Option<ModifiedOutcome<'_>>,
    ) -> Result<(), Refusal> {
        if modification.is_some_and(|modification| {
            !ConsumerAnnotations::is_within_limits(modification.annotations)
        }) {
            let entries = ConsumerAnnotations::ENTRIES_MAX;
            let bytes = ConsumerAnnotations::BYTES_MAX;
            let text = format!(
                "the annotations of a modified outcome exceed {entries} entries or {bytes} bytes"
            );
            return precondition_failed(text);
        }
        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return Ok(());
        };
        if let TagSelection::One(tag)
        | TagSelection::UpTo(tag)
        | TagSelection::SameConsumerRange(_, tag) = tags
            && !ledger.unacked.contains(tag)
        {
            return precondition_failed(format!("unknown delivery tag {tag}"));
        }

        if let Some(transaction) = &mut ledger.transaction {
            let visited = ledger.unacked.take(tags, |tag, message| {
                transaction.add_settlement(outcome, tag, message);
            });
            self.add_work_steps(visited / DELIVERIES_PER_WORK_STEP);
            return Ok(());
        }

        // The consumer of each delivery that has timed out, and the messages to modify by queue.
        let mut timed_out_consumers = Vec::new();
        let mut to_modify: BTreeMap<GroupId, Vec<MessageNumber>> = BTreeMap::new();
        let visited = ledger.unacked.take(tags, |_, message| {
            ledger.shared_prefetch.on_settled(message.consumer);
            if message.is_requeued {
                timed_out_consumers.push(message.consumer);
            } else if modification.is_some() && message.queue_kind == Kind::Quorum {
                to_modify
                    .entry(message.group)
                    .or_default()
                    .push(message.number);
            } else {
                if outcome == Outcome::Ack {
                    ledger
                        .statistics
                        .queue_counts_mut(&mut self.statistics, message.group, message.queue_kind)
                        .ack += 1;
                }
                self.queues.settle_unacked(outcome, &message, self.now_ms);
            }
        });
        self.add_work_steps(visited / DELIVERIES_PER_WORK_STEP);

        for consumer in timed_out_consumers {
            self.on_timed_out_delivery_settled(consumer);
        }
        if let Some(modification) = modification {
            for (group, messages) in to_modify {
                self.send_modification(group, &messages, outcome, modification);
            }
        }
        Ok(())
    }

    /// Sends a `modified` outcome for the messages with these numbers to their quorum queue, which
    /// takes them back and applies `modification`.
    fn send_modification(
        &mut self,
        group: GroupId,
        messages: &[MessageNumber],
        outcome: Outcome,
        modification: ModifiedOutcome<'_>,
    ) {
        let sent_ms = if modification.delivery_time_ms.is_some() {
            (self.limits.wall_clock_ms)()
        } else {
            0
        };
        let Some(queue) = self.queues.existing_client(group) else {
            return;
        };
        // Each command must fit into a batch.
        for chunk in messages.chunks(BATCH_BYTES_MAX / size_of::<u64>()) {
            let modify = Modify {
                messages: chunk.iter().copied().map(MessageNumber::get).collect(),
                is_failed: matches!(outcome, Outcome::Discard | Outcome::Reject),
                is_undeliverable: matches!(outcome, Outcome::Discard | Outcome::Decline),
                annotations: Bytes::copy_from_slice(modification.annotations),
                delivery_time_ms: modification.delivery_time_ms.unwrap_or(0),
                sent_ms,
            };
            queue.settle_as_modified(modify, self.now_ms);
        }
        self.add_work_steps(messages.len());
    }

    /// Returns all of a channel's unsettled messages to their queues.
    pub(super) fn requeue_all_unsettled(&mut self, channel: ChannelId) -> StepResult {
        // A transaction is put aside, because the messages must not wait for its commit.
        let transaction = self.ledgers.expect_mut(channel).transaction.take();
        let result = self.settle(channel, TagSelection::All, Outcome::Release, None);
        self.ledgers.expect_mut(channel).transaction = transaction;
        result?;
        DONE
    }

    /// Requeues the messages with these `numbers`, which the link consumer `id` has held for too
    /// long. The consumer is paused until the client has settled them, with whatever outcome.
    /// Returns the event that tells the protocol.
    pub(super) fn time_out_deliveries(
        &mut self,
        id: u32,
        numbers: &[MessageNumber],
    ) -> Option<Event> {
        let consumer = self.consumers.get_mut(&id)?;
        let channel = consumer.channel;
        let queue = self.queues.existing_client(consumer.group)?;
        let ledger = self.ledgers.get_mut(channel)?;

        let overdue: BTreeSet<MessageNumber> = numbers.iter().copied().collect();
        let mut tags = Vec::new();
        let visited = ledger.unacked.visit_all(|tag, message| {
            if message.consumer != id || message.is_requeued || !overdue.contains(&message.number) {
                return;
            }
            message.is_requeued = true;
            consumer.timed_out_count += 1;
            if consumer.timed_out_count == 1 {
                queue.set_allowance(id, Some(0), self.now_ms);
            }
            queue.settle(Outcome::Release, message.number, id, self.now_ms);
            tags.push(tag);
        });
        self.add_work_steps(visited / DELIVERIES_PER_WORK_STEP);
        Some(Event::DeliveriesTimedOut(channel, tags))
    }

    /// Records that the client has settled one of the consumer's timed-out deliveries. After the
    /// last one, the consumer is resumed.
    #[cold]
    fn on_timed_out_delivery_settled(&mut self, id: u32) {
        let Some(consumer) = self.consumers.get_mut(&id) else {
            return;
        };
        consumer.timed_out_count -= 1;
        if consumer.timed_out_count == 0 {
            self.set_allowance(id, None);
        }
    }

    /// Ends a consumer, unless it has ended already, without waiting for its queue. The queue
    /// requeues all that the consumer holds, and does not count these deliveries as failed.
    pub fn detach_consumer(&mut self, channel: ChannelId, consumer: u32) {
        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return;
        };
        let visited = ledger
            .unacked
            .take_if(0, u64::MAX, |_, message| message.consumer == consumer);
        self.add_work_steps(visited / DELIVERIES_PER_WORK_STEP);
        self.stop_consumer(consumer, UnsettledPolicy::Requeue);
    }
}
