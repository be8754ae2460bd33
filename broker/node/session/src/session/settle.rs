//! How deliveries end: the client settles them, they time out, or their consumer is detached.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use warren_machines::base::Modified;
use warren_machines::client::{BATCH_BYTES_MAX, ChannelId};
use warren_machines::metadata::Kind;
use warren_proto::queue::Modify;
use warren_proto::record::Outcome;

use super::ledger::Ledger;
use super::{DONE, Event, Refusal, Session, Step, Tags, precondition};

/// Visiting this many unsettled deliveries counts as one step of [`Session::work`].
pub(super) const ENTRIES_PER_STEP: usize = 16;

/// How a consumer changes the messages that it gives up. As in RabbitMQ, only quorum queues
/// annotate and delay them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Modification<'a> {
    /// A valid map to merge into the messages' annotations, encoded as in [`Modified`], or nothing.
    pub annotations: &'a [u8],
    /// The messages are not delivered again before this time, in milliseconds since 1970.
    pub delivery_time_ms: Option<u64>,
}

impl Session {
    /// Settles deliveries with their queues, or adds that to the open transaction, which takes no
    /// `modification`. Refuses an unknown delivery tag and annotations that are too large, and then
    /// settles nothing.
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
        let Some(Ledger {
            unacked,
            transaction,
            prefetch,
            tally,
            ..
        }) = self.ledgers.get(channel)
        else {
            return Ok(());
        };
        if let Tags::One(tag) | Tags::Through(tag) | Tags::OfConsumer(_, tag) = tags
            && !unacked.contains(tag)
        {
            return precondition(format!("unknown delivery tag {tag}"));
        }
        let (mut modified, mut timed_out) = (None::<BTreeMap<u64, Vec<u64>>>, Vec::new());
        let visited = unacked.take(tags, |tag, message| {
            if let Some(transaction) = transaction {
                return transaction.settlements.push((outcome, tag, message));
            }
            prefetch.settled(message.consumer);
            if message.is_timed_out {
                timed_out.push(message.consumer);
            } else if modification.is_some() && message.kind == Kind::Quorum {
                modified
                    .get_or_insert_default()
                    .entry(message.group)
                    .or_default()
                    .push(message.seq);
            } else {
                if outcome == Outcome::Ack {
                    tally
                        .queue(&mut self.tally, message.group, message.kind)
                        .ack += 1;
                }
                self.queues.settle(
                    outcome,
                    message.group,
                    message.seq,
                    message.consumer,
                    self.now_ms,
                );
            }
        });
        self.add_work(visited / ENTRIES_PER_STEP);
        timed_out
            .into_iter()
            .for_each(|consumer| self.settle_timed_out(consumer));
        if let Some((by_queue, modification)) = modified.zip(modification) {
            by_queue
                .iter()
                .for_each(|(group, messages)| self.modify(*group, messages, outcome, modification));
        }
        Ok(())
    }

    fn modify(
        &mut self,
        group: u64,
        messages: &[u64],
        outcome: Outcome,
        modification: Modification<'_>,
    ) {
        let sent_ms = if modification.delivery_time_ms.is_some() {
            (self.limits().wall_ms)()
        } else {
            0
        };
        let Some(queue) = self.queues.known(group) else {
            return;
        };
        for messages in messages.chunks(BATCH_BYTES_MAX / size_of::<u64>()) {
            let modify = Modify {
                messages: messages.to_vec(),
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

    pub(super) fn recover(&mut self, channel: ChannelId) -> Step {
        let transaction = self.ledgers.requesting(channel).transaction.take();
        let settled = self.settle(channel, Tags::All, Outcome::Release, None);
        self.ledgers.requesting(channel).transaction = transaction;
        settled.and(DONE)
    }

    /// Releases a link's messages with the numbers `seqs`. Its consumer is paused until the client
    /// has settled them, with whatever outcome.
    pub(super) fn time_out(&mut self, id: u32, seqs: &[u64]) -> Option<Event> {
        let consumer = self.consumers.get_mut(&id)?;
        let channel = consumer.channel;
        let queue = self.queues.known(consumer.group)?;
        let seqs = BTreeSet::from_iter(seqs);
        let mut tags = Vec::new();
        let visited = self
            .ledgers
            .get(channel)?
            .unacked
            .take_if(0, u64::MAX, |tag, message| {
                if message.consumer == id && !message.is_timed_out && seqs.contains(&message.seq) {
                    message.is_timed_out = true;
                    consumer.timed_out += 1;
                    if consumer.timed_out == 1 {
                        queue.set_allowance(id, Some(0), self.now_ms);
                    }
                    queue.settle(Outcome::Release, message.seq, id, self.now_ms);
                    tags.push(tag);
                }
                false
            });
        self.add_work(visited / ENTRIES_PER_STEP);
        Some(Event::TimedOut(channel, tags))
    }

    /// Counts a timed-out delivery as settled, and resumes its consumer after the last one.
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
        let Some(ledger) = self.ledgers.get(channel) else {
            return;
        };
        let visited = ledger
            .unacked
            .take_if(0, u64::MAX, |_, message| message.consumer == consumer);
        self.add_work(visited / ENTRIES_PER_STEP);
        self.stop_consumer(consumer, true);
    }
}
