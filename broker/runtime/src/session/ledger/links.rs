//! What only the deliveries of AMQP 1.0 links need: the outcome `modified`, timeouts that keep the consumer, and the end
//! of one consumer with all that it holds.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use warren_core::metadata::Kind;
use warren_core::queue::client::BATCH_BYTES_MAX;
use warren_core::queue::machine::Modified;
use warren_proto::queue::Modify;

use super::{ENTRIES_PER_STEP, Ledger, Reason, Refusal, Session, Settlement, Tags, settle, take};

/// How a consumer gives up messages.
#[derive(Clone, Copy, Debug, Default)]
pub struct Modification<'a> {
    /// The deliveries count as failed.
    pub is_failed: bool,
    /// The messages are dead-lettered or dropped instead of requeued.
    pub is_undeliverable: bool,
    /// A valid, encoded AMQP 1.0 map to merge into the messages' annotations, or nothing.
    pub annotations: &'a [u8],
    /// The messages are not delivered again before this time, in milliseconds since 1970.
    pub delivery_time_ms: Option<u64>,
}

impl Ledger {
    /// Settles deliveries and changes their messages. As in RabbitMQ, only quorum queues annotate and delay them.
    /// Refuses annotations that are too large, and then settles nothing.
    pub fn modify(&mut self, session: &mut Session, tags: Tags, modification: Modification<'_>) -> Result<(), Refusal> {
        let Modification { is_failed, is_undeliverable, annotations, delivery_time_ms } = modification;
        if !Modified::fits(annotations) {
            let (entries, bytes) = (Modified::ENTRIES_MAX, Modified::BYTES_MAX);
            let text = format!("the annotations of a modified outcome exceed {entries} entries or {bytes} bytes");
            return Err(Refusal::new(Reason::PreconditionFailed, text));
        }
        let outcome = Settlement::modified(is_failed, is_undeliverable);
        let mut by_queue = BTreeMap::<u64, Vec<u64>>::new();
        let mut steps = take(&mut self.unacked, tags, |_, message| {
            if message.kind == Kind::Quorum && !message.is_timed_out {
                by_queue.entry(message.group).or_default().push(message.seq);
            } else {
                settle(&mut self.tally, session, outcome, message);
            }
        })?;
        for (group, messages) in by_queue {
            let Some(queue) = session.queues.known(group) else {
                continue;
            };
            for messages in messages.chunks(BATCH_BYTES_MAX / size_of::<u64>()) {
                let modify = Modify {
                    messages: messages.to_vec(),
                    is_failed,
                    is_undeliverable,
                    annotations: Bytes::copy_from_slice(annotations),
                    delivery_time_ms: delivery_time_ms.unwrap_or(0),
                };
                queue.modify(modify, session.now_ms);
                steps += messages.len();
            }
        }
        session.add_work(steps);
        self.count_memory(session);
        Ok(())
    }

    /// Releases the consumer's messages with the numbers `seqs`, and calls `each` with their delivery tags, ascending.
    /// The consumer is paused until the client has settled these tags, with whatever outcome.
    pub fn time_out(&mut self, session: &mut Session, consumer: u32, seqs: &[u64], mut each: impl FnMut(u64)) {
        let seqs: BTreeSet<_> = seqs.iter().collect();
        let visited = self.unacked.take_if(0, u64::MAX, |tag, message| {
            if message.consumer == consumer
                && !message.is_timed_out
                && seqs.contains(&message.seq)
                && let Some(state) = session.consumers.by_id.get_mut(&consumer)
            {
                message.is_timed_out = true;
                state.timed_out += 1;
                if state.timed_out == 1 {
                    session.set_allowance(consumer, Some(0));
                }
                session.settle(Settlement::Release, message.group, message.seq, consumer);
                each(tag);
            }
            false
        });
        session.add_work(visited / ENTRIES_PER_STEP);
    }

    /// Ends a consumer, unless it has ended already, without waiting for its queue. The queue requeues all that the
    /// consumer holds, and does not count these deliveries as failed.
    pub fn detach(&mut self, session: &mut Session, consumer: u32) {
        let visited = self.unacked.take_if(0, u64::MAX, |_, message| message.consumer == consumer);
        session.add_work(visited / ENTRIES_PER_STEP);
        self.count_memory(session);
        if let Some(removed) = session.consumers.remove(&consumer)
            && session.queues.known(removed.group).is_some()
        {
            session.cancel_removed(consumer, &removed);
        }
    }
}

impl Session {
    /// Counts a timed-out delivery as settled, and resumes its consumer after the last one.
    #[cold]
    pub(super) fn settle_timed_out(&mut self, consumer: u32) {
        if let Some(state) = self.consumers.by_id.get_mut(&consumer) {
            state.timed_out -= 1;
            if state.timed_out == 0 {
                self.set_allowance(consumer, None);
            }
        }
    }
}
