//! What sessions ask of a queue besides publishing and settling: basic.get, purge, and deliveries
//! that they have missed.

use std::collections::BTreeMap;

use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::Exit;

use super::{QueueMachine, Unacked};
use crate::base::{Effect, Leaving, Redelivered};

impl QueueMachine {
    pub(super) fn deliver(&self, number: u64, unacked: &Unacked) -> Effect {
        let (consumer, delivery_id, get_seq) = match unacked.consumer {
            Unacked::GET => (0, 0, unacked.delivery),
            slot => (
                self.base.consumers.get(slot).attach.consumer,
                unacked.delivery,
                0,
            ),
        };
        Effect::Deliver {
            session: self.base.sessions[unacked.session].id,
            consumer,
            delivery_id,
            get_seq,
            seq: number,
            redelivered: unacked.acquired > 0,
            is_early: false,
            acquired: unacked.acquired,
            failed: unacked.failed,
            modified: self.attribute_index.modified(number).cloned(),
            log_ref: unacked.log_ref,
        }
    }

    /// Replies with the ready message at `position`, counted from 1, as for a basic.get without
    /// acknowledgement, but leaves it in the queue.
    pub(super) fn peek(&self, slot: u32, seq: u64, position: u32, out: &mut Vec<Effect>) {
        let skipped = (position as usize).saturating_sub(1);
        let Some((number, log_ref)) = self.ready.messages().nth(skipped) else {
            return self
                .base
                .reply(slot, seq, ReplyKind::GetEmpty(queue::GetEmpty {}), out);
        };
        let unacked = Unacked {
            log_ref,
            delivery: seq,
            session: slot,
            consumer: Unacked::GET,
            ..Unacked::default()
        };
        out.push(self.deliver(number, &unacked));
        let ready = self.ready.len() as u64;
        self.base
            .reply(slot, seq, ReplyKind::GetOk(queue::GetOk { ready }), out);
    }

    pub(super) fn get(&mut self, slot: u32, seq: u64, get: queue::Get, out: &mut Vec<Effect>) {
        self.record_use();
        self.receivers[slot].is_receiver = true;
        // The previous leader may have answered this command already, or have given the next
        // message to somebody else.
        if self.handover.is_some() || self.receivers[slot].unfenced_term > 0 {
            return self
                .base
                .reply(slot, seq, ReplyKind::GetAgain(queue::GetAgain {}), out);
        }
        self.expire_all();
        let Some((number, message)) = self.take_next() else {
            self.base.local_totals.got_empty += 1;
            return self
                .base
                .reply(slot, seq, ReplyKind::GetEmpty(queue::GetEmpty {}), out);
        };
        let unacked = Unacked::new(message, slot, Unacked::GET, seq);
        out.push(self.deliver(number, &unacked));
        self.delivered_to_get(number, unacked, get.no_ack);
        if get.is_acked_by_session {
            self.base.local_totals.got_no_ack += 1;
            self.acked_by_sessions.insert(number);
        }
        let ready = self.ready.len() as u64;
        self.base
            .reply(slot, seq, ReplyKind::GetOk(queue::GetOk { ready }), out);
    }

    /// Answers a basic.get that was applied before. If the session no longer holds a message from
    /// it, the session has to ask again.
    pub(super) fn repeat_get(&self, slot: u32, seq: u64, out: &mut Vec<Effect>) {
        let delivered = self.unacked.iter().find(|(_, unacked)| {
            unacked.session == slot && unacked.consumer == Unacked::GET && unacked.delivery == seq
        });
        let reply = match delivered {
            Some((number, unacked)) => {
                out.push(self.deliver(number, unacked));
                let ready = self.ready.len() as u64;
                ReplyKind::GetOk(queue::GetOk { ready })
            }
            None => ReplyKind::GetAgain(queue::GetAgain {}),
        };
        self.base.reply(slot, seq, reply, out);
    }

    /// Tells a session whether the queue would refuse a message of `size` bytes because it is full.
    pub(super) fn answer_room(&self, slot: u32, seq: u64, size: u32, out: &mut Vec<Effect>) {
        let is_full = self.base.config.settings.refuses_when_full()
            && !self.would_deliver(None)
            && self.exceeds_limit(size, None);
        let reply = ReplyKind::Room(queue::Room { is_full });
        self.base.reply(slot, seq, reply, out);
    }

    /// Answers the call that purges the message group with this key. The answer has one byte: 1 if
    /// messages are left, so that the call must be repeated.
    pub(super) fn answer_group_purge(&self, slot: u32, seq: u64, key: &str, out: &mut Vec<Effect>) {
        let has_more = self.waiting_with(key).next().is_some();
        let reply = ReplyKind::Answer(vec![u8::from(has_more)].into());
        self.base.reply(slot, seq, reply, out);
    }

    pub(super) fn purge(&mut self) -> u64 {
        self.expire_all();
        let (leased, promised) = self.take_leased_for_purge();
        let count = (self.ready.len() + self.delayed.len()) as u64;
        // To update the live entries, iterate over either the remaining or the purged messages,
        // whichever are fewer.
        if count > (self.unacked.len() + self.base.dead_letters.len()) as u64 {
            let unacked = self
                .stored_unacked()
                .map(|(_, unacked)| unacked.log_ref.index);
            let dead_letters = self
                .base
                .dead_letters
                .from(0)
                .map(|(_, letter)| letter.log_ref.index);
            let leased = leased.iter().map(|(_, message)| message.log_ref.index);
            let kept = &Vec::from_iter(unacked.chain(dead_letters).chain(leased));
            self.base
                .exits()
                .remove(Leaving::AllBut { count, kept }, Exit::Purged);
        } else {
            let delayed = self
                .delayed
                .iter()
                .map(|(_, delayed)| delayed.message.log_ref);
            for log_ref in Vec::from_iter(
                self.ready
                    .messages()
                    .map(|(_, log_ref)| log_ref)
                    .chain(delayed),
            ) {
                self.base
                    .exits()
                    .remove(Leaving::One(log_ref), Exit::Purged);
            }
        }
        self.ready.clear();
        let unacked = self.unacked.iter().map(|(seq, _)| seq);
        self.attribute_index
            .keep_only(unacked.chain(leased.iter().map(|(seq, _)| *seq)));
        for (seq, message) in leased {
            self.ready.requeue(seq, message);
            self.attribute_index.mark_ready(seq);
        }
        self.delayed.clear();
        count + promised
    }

    /// Repeats the unacked deliveries that a resync asks for. Returns whether some were left out
    /// because of its size limit.
    pub(super) fn repeat_deliveries(
        &self,
        slot: u32,
        request: &queue::Resync,
        out: &mut Vec<Effect>,
    ) -> Redelivered {
        if self.receivers[slot].unacked == 0 {
            return Redelivered::All;
        }
        // The number of the first delivery to repeat, by the consumer's slot.
        let mut wanted = BTreeMap::from([(Unacked::GET, request.first_get)]);
        for asked in &request.consumers {
            if let Some(&consumer) = self.base.sessions[slot].consumers.get(&asked.consumer) {
                let next = wanted.entry(consumer).or_insert(asked.next);
                *next = asked.next.min(*next);
            }
        }
        let mut again: Vec<_> = self
            .stored_unacked()
            .filter(|(_, unacked)| unacked.session == slot)
            .filter(|(_, unacked)| {
                wanted
                    .get(&unacked.consumer)
                    .is_some_and(|next| unacked.delivery >= *next)
            })
            .map(|(number, unacked)| {
                (
                    self.consumer_number(unacked),
                    unacked.delivery,
                    number,
                    unacked,
                )
            })
            .collect();
        again.sort_unstable_by_key(|(consumer, delivery, _, _)| (*consumer, *delivery));
        let is_partial = request.bytes_max > 0 && keep_oldest(&mut again, request.bytes_max);
        let ready = self.ready.len() as u64;
        for (_, delivery, number, unacked) in again {
            out.push(self.deliver(number, unacked));
            if unacked.consumer == Unacked::GET {
                self.base.reply(
                    slot,
                    delivery,
                    ReplyKind::GetOk(queue::GetOk { ready }),
                    out,
                );
            }
        }
        if is_partial {
            Redelivered::Partial
        } else {
            Redelivered::All
        }
    }

    pub(super) fn consumer_number(&self, unacked: &Unacked) -> u32 {
        if unacked.consumer == Unacked::GET {
            0
        } else {
            self.base.consumers.get(unacked.consumer).attach.consumer
        }
    }
}

/// A delivery to repeat: the numbers of the consumer (0 for basic.get), the delivery and the
/// message.
type Repeated<'a> = (u32, u64, u64, &'a Unacked);

/// Cuts `deliveries` down to about `bytes_max`. Keeps the oldest messages, so that no consumer
/// starves, and always keeps the replies to basic.get. `deliveries` must be sorted by consumer and
/// delivery number. Returns whether any were removed.
fn keep_oldest(deliveries: &mut Vec<Repeated<'_>>, bytes_max: u64) -> bool {
    let count = deliveries.len();
    let mut by_age = Vec::with_capacity(count);
    for of_consumer in deliveries.chunk_by(|one, other| one.0 == other.0) {
        // A consumer's deliveries stay in order, so a requeued message counts as no older than
        // those before it.
        let mut newest = 0;
        for repeated @ (_, _, message, _) in of_consumer {
            newest = newest.max(*message);
            by_age.push((newest, *repeated));
        }
    }
    by_age.sort_by_key(|(newest, _)| *newest);
    deliveries.clear();
    let mut bytes = 0;
    for (_, repeated @ (consumer, _, _, unacked)) in by_age {
        if consumer == 0 {
            deliveries.push(repeated);
        } else if bytes < bytes_max {
            bytes += u64::from(unacked.log_ref.len);
            deliveries.push(repeated);
        }
    }
    deliveries.len() < count
}
