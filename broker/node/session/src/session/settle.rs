//! How deliveries end: the client settles them, they time out, or their consumer is detached.
//!
//! To *settle* a delivery is to ack, nack or reject it. A *link consumer* is one with AMQP 1.0 link
//! credit. To *detach* a consumer is to end it without waiting for its queue.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use warren_cluster::GroupId;
use warren_machines::base::Modified;
use warren_machines::client::{BATCH_BYTES_MAX, ChannelId};
use warren_machines::metadata::Kind;
use warren_proto::queue::Modify;
use warren_proto::record::Outcome;

use super::consume::Unsettled;
use super::{DONE, Event, Refusal, Session, Step, Tags, precondition};

/// Visiting this many unsettled deliveries counts as one step of [`Session::work`].
pub(super) const ENTRIES_PER_STEP: usize = 16;

/// The changes that an AMQP 1.0 `modified` outcome asks for in the messages that a consumer
/// returns. As in RabbitMQ, only quorum queues annotate and delay messages.
#[derive(Clone, Copy, Debug, Default)]
pub struct Modification<'a> {
    /// A valid map to merge into the messages' annotations, encoded as in [`Modified`], or nothing.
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
        tags: Tags,
        outcome: Outcome,
        modification: Option<Modification<'_>>,
    ) -> Result<(), Refusal> {
        if modification.is_some_and(|modification| !Modified::fits(modification.annotations)) {
            let entries = Modified::ENTRIES_MAX;
            let bytes = Modified::BYTES_MAX;
            let text = format!(
                "the annotations of a modified outcome exceed {entries} entries or {bytes} bytes"
            );
            return precondition(text);
        }
        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return Ok(());
        };
        if let Tags::One(tag) | Tags::Through(tag) | Tags::OfConsumer(_, tag) = tags
            && !ledger.unacked.contains(tag)
        {
            return precondition(format!("unknown delivery tag {tag}"));
        }

        if let Some(transaction) = &mut ledger.transaction {
            let visited = ledger.unacked.take(tags, |tag, message| {
                transaction.add_settlement(outcome, tag, message);
            });
            self.add_work(visited / ENTRIES_PER_STEP);
            return Ok(());
        }

        // The consumer of each delivery that has timed out, and the messages to modify by queue.
        let mut timed_out_consumers = Vec::new();
        let mut to_modify: BTreeMap<GroupId, Vec<u64>> = BTreeMap::new();
        let visited = ledger.unacked.take(tags, |_, message| {
            ledger.prefetch.on_settled(message.consumer);
            if message.is_timed_out {
                timed_out_consumers.push(message.consumer);
            } else if modification.is_some() && message.kind == Kind::Quorum {
                to_modify
                    .entry(message.group)
                    .or_default()
                    .push(message.seq);
            } else {
                if outcome == Outcome::Ack {
                    ledger
                        .tally
                        .queue(&mut self.tally, message.group, message.kind)
                        .ack += 1;
                }
                self.queues.settle_unacked(outcome, &message, self.now_ms);
            }
        });
        self.add_work(visited / ENTRIES_PER_STEP);

        for consumer in timed_out_consumers {
            self.settle_timed_out(consumer);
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
        messages: &[u64],
        outcome: Outcome,
        modification: Modification<'_>,
    ) {
        let sent_ms = if modification.delivery_time_ms.is_some() {
            (self.limits.wall_ms)()
        } else {
            0
        };
        let Some(queue) = self.queues.existing_client(group) else {
            return;
        };
        // Each command must fit into a batch.
        for chunk in messages.chunks(BATCH_BYTES_MAX / size_of::<u64>()) {
            let modify = Modify {
                messages: chunk.to_vec(),
                is_failed: matches!(outcome, Outcome::Discard | Outcome::Reject),
                is_undeliverable: matches!(outcome, Outcome::Discard | Outcome::Decline),
                annotations: Bytes::copy_from_slice(modification.annotations),
                delivery_time_ms: modification.delivery_time_ms.unwrap_or(0),
                sent_ms,
            };
            queue.modify(modify, self.now_ms);
        }
        self.add_work(messages.len());
    }

    /// Returns all of a channel's unsettled messages to their queues.
    pub(super) fn recover(&mut self, channel: ChannelId) -> Step {
        // A transaction is put aside, because the messages must not wait for its commit.
        let transaction = self.ledgers.expect_mut(channel).transaction.take();
        let result = self.settle(channel, Tags::All, Outcome::Release, None);
        self.ledgers.expect_mut(channel).transaction = transaction;
        result?;
        DONE
    }

    /// Requeues the messages with the numbers `seqs`, which the link consumer `id` has held for too
    /// long. The consumer is paused until the client has settled them, with whatever outcome.
    /// Returns the event that tells the protocol.
    pub(super) fn time_out_deliveries(&mut self, id: u32, seqs: &[u64]) -> Option<Event> {
        let consumer = self.consumers.get_mut(&id)?;
        let channel = consumer.channel;
        let queue = self.queues.existing_client(consumer.group)?;
        let ledger = self.ledgers.get_mut(channel)?;

        let overdue: BTreeSet<u64> = seqs.iter().copied().collect();
        let mut tags = Vec::new();
        let visited = ledger.unacked.visit_all(|tag, message| {
            if message.consumer != id || message.is_timed_out || !overdue.contains(&message.seq) {
                return;
            }
            message.is_timed_out = true;
            consumer.timed_out += 1;
            if consumer.timed_out == 1 {
                queue.set_allowance(id, Some(0), self.now_ms);
            }
            queue.settle(Outcome::Release, message.seq, id, self.now_ms);
            tags.push(tag);
        });
        self.add_work(visited / ENTRIES_PER_STEP);
        Some(Event::TimedOut(channel, tags))
    }

    /// Records that the client has settled one of the consumer's timed-out deliveries. After the
    /// last one, the consumer is resumed.
    #[cold]
    fn settle_timed_out(&mut self, id: u32) {
        let Some(consumer) = self.consumers.get_mut(&id) else {
            return;
        };
        consumer.timed_out -= 1;
        if consumer.timed_out == 0 {
            self.set_allowance(id, None);
        }
    }

    /// Ends a consumer, unless it has ended already, without waiting for its queue. The queue
    /// requeues all that the consumer holds, and does not count these deliveries as failed.
    pub fn detach(&mut self, channel: ChannelId, consumer: u32) {
        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return;
        };
        let visited = ledger
            .unacked
            .take_if(0, u64::MAX, |_, message| message.consumer == consumer);
        self.add_work(visited / ENTRIES_PER_STEP);
        self.stop_consumer(consumer, Unsettled::Requeue);
    }
}
