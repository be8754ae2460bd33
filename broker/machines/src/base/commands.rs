//! Commands of sessions that do not publish or settle messages: starting and cancelling consumers, basic.get, purge,
//! message counts, deletion. Also the end of a session, and repeated replies.

use std::collections::BTreeMap;

use warren_proto::queue;
use warren_proto::queue::reply::Kind as ReplyKind;
use warren_proto::queue::stream_from::At;
use warren_proto::record::{Command, Exit, Outcome, SessionId, Stored};

use super::attribute_index::AttributeIndex;
use super::block_map::BlockMap;
use super::{Effect, Leaving, QueueMachine, Unacked};

impl QueueMachine {
    /// Removes sessions and their consumers, and requeues their unacked messages. Each of these deliveries counts as
    /// failed.
    pub(super) fn end_sessions(&mut self, slots: &[u32], out: &mut Vec<Effect>) {
        let (attached, may_end) = (self.consumers.len(), self.may_auto_delete());
        let sessions = || slots.iter().map(|slot| (*slot, &self.sessions[*slot]));
        let consumers: Vec<u32> = sessions().flat_map(|(_, session)| session.consumers.values().copied()).collect();
        let holders = sessions().filter(|(_, session)| session.unacked > 0).map(|(slot, _)| slot);
        let mut holders: Vec<u32> = holders.collect();
        self.consumers.cancel(&consumers);
        holders.sort_unstable();
        if !holders.is_empty() {
            self.settle_matching(
                0,
                u64::MAX,
                |unacked| holders.binary_search(&unacked.session).is_ok(),
                Outcome::Reject,
            );
        }
        for &slot in slots {
            let session = self.sessions.remove(slot);
            assert_eq!(session.unacked, 0, "a session gives back all its messages before its slot is reused");
            self.session_slots.remove(&session.id);
            self.leave_store(session.id);
            if let Some(handover) = &mut self.handover {
                handover.session_ended(session.id);
            }
        }
        if self.consumers.len() < attached {
            self.consumers_ended(may_end, out);
        }
        self.end_handover_if_answered(out);
    }

    /// Cancels the consumers of unreachable or fenced sessions and requeues their unacked messages; these deliveries do not count
    /// as failed. The sessions themselves stay, because they may come back. They then learn that their consumers ended,
    /// and their late settlements have no effect.
    pub(super) fn disconnect(&mut self, mut slots: Vec<u32>, out: &mut Vec<Effect>) {
        if self.ended {
            return;
        }
        let (attached, may_end) = (self.consumers.len(), self.may_auto_delete());
        self.report_ended_consumers(&slots, out);
        let consumers: Vec<u32> =
            slots.iter().flat_map(|slot| std::mem::take(&mut self.sessions[*slot].consumers).into_values()).collect();
        self.consumers.cancel(&consumers);
        slots.sort_unstable();
        let is_unreachable = |unacked: &Unacked| slots.binary_search(&unacked.session).is_ok();
        self.settle_matching(0, u64::MAX, is_unreachable, Outcome::Release);
        if self.consumers.len() < attached {
            self.consumers_ended(may_end, out);
        }
    }

    /// Tells sessions that their consumers were cancelled.
    fn report_ended_consumers(&self, slots: &[u32], out: &mut Vec<Effect>) {
        for slot in slots {
            let session = &self.sessions[*slot];
            let ends = session.consumers.iter();
            let ends = ends.filter(|(_, at)| !self.ended && !self.consumers.get(**at).cancelled);
            out.extend(ends.map(|(consumer, _)| Effect::ConsumerTimedOut { session: session.id, consumer: *consumer }));
        }
    }

    pub(super) fn attach(&mut self, slot: u32, mut attach: queue::Attach, out: &mut Vec<Effect>) -> ReplyKind {
        let known = self.sessions[slot].consumers.get(&attach.consumer);
        if let Some(known) = known.map(|known| self.consumers.get(*known)).filter(|known| !known.cancelled) {
            return ReplyKind::Attached(attached(&known.attach));
        }
        // Consumer number 0 stands for basic.get. A number stays in use while its cancelled consumer has unsettled
        // deliveries.
        if self.ended || attach.consumer == 0 || known.is_some() {
            return ReplyKind::AttachRefused(queue::AttachRefused { exclusive: false });
        }
        let owner = attach.owner.unwrap_or_default();
        let mut rivals = attach.owner.map(|_| self.consumers.of_bridge(owner.bridge)).unwrap_or_default();
        rivals.remove(&slot);
        if !self.consumers.admits(attach.exclusive) || rivals.values().any(|epoch| *epoch > owner.epoch) {
            return ReplyKind::AttachRefused(queue::AttachRefused { exclusive: true });
        }
        if attach.owner.is_some() && owner.bridge == warren_model::mqtt::NO_BRIDGE {
            self.packet_ids.get_or_insert_default();
        }
        if !attach.is_mover {
            self.record_use();
        }
        attach.more_waits_sent = false;
        attach.is_suspended = self.sessions[slot].unfenced_term > 0;
        self.sessions[slot].is_receiver = true;
        // A stream consumer's start position is resolved to an offset here, once, so that a repeated request gets the
        // same offset.
        attach.from = self.stream.as_ref().map(|stream| stream.resolve(attach.from.as_ref(), self.now_ms));
        let number = attach.consumer;
        let reply = attached(&attach);
        let consumer = self.consumers.attach(slot, attach);
        self.sessions[slot].consumers.insert(number, consumer);
        if !rivals.is_empty() {
            self.disconnect(rivals.into_keys().collect(), out);
        }
        ReplyKind::Attached(reply)
    }

    /// How many more messages the consumers could take at once.
    pub fn demand(&self) -> u64 {
        self.consumers.demand().saturating_sub(self.ready.len() as u64)
    }

    /// Whether the queue goes if its present consumers end. A bridge's consumer ends whenever the bridge moves.
    pub(super) fn may_auto_delete(&self) -> bool {
        self.config.auto_delete && self.consumers.has_client()
    }

    /// Whether this is the last consumer of an auto-delete queue.
    pub(super) fn ends_with(&self, slot: u32, consumer: u32) -> bool {
        let known = self.sessions[slot].consumers.get(&consumer);
        self.may_auto_delete()
            && self.consumers.len() == 1
            && known.is_some_and(|at| self.consumers.get(*at).is_counted())
    }

    pub(super) fn cancel(&mut self, slot: u32, cancel: &queue::Cancel, out: &mut Vec<Effect>) {
        let Some(&consumer) = self.sessions[slot].consumers.get(&cancel.consumer) else {
            return;
        };
        let (attached, may_end) = (self.consumers.len(), self.may_auto_delete());
        if self.consumers.cancel(&[consumer]) {
            self.sessions[slot].consumers.remove(&cancel.consumer);
        } else if cancel.requeue {
            self.settle_matching(0, u64::MAX, |unacked| unacked.consumer == consumer, Outcome::Release);
        }
        if self.consumers.len() < attached {
            self.consumers_ended(may_end, out);
        }
    }

    /// Replies with the ready message at `position`, counted from 1, as for a basic.get without acknowledgement, but
    /// leaves it in the queue.
    pub(super) fn peek(&self, slot: u32, seq: u64, position: u32, out: &mut Vec<Effect>) {
        let skipped = (position as usize).saturating_sub(1);
        let Some((number, log_ref)) = self.ready.messages().nth(skipped) else {
            return self.reply(slot, seq, ReplyKind::GetEmpty(queue::GetEmpty {}), out);
        };
        let unacked =
            Unacked { log_ref: *log_ref, delivery: seq, session: slot, consumer: Unacked::GET, ..Unacked::default() };
        out.push(self.deliver(number, &unacked));
        let ready = self.ready.len() as u64;
        self.reply(slot, seq, ReplyKind::GetOk(queue::GetOk { ready }), out);
    }

    pub(super) fn get(&mut self, slot: u32, seq: u64, get: queue::Get, out: &mut Vec<Effect>) {
        self.record_use();
        self.sessions[slot].is_receiver = true;
        // The previous leader may have answered this command already, or have given the next message to somebody else.
        if self.handover.is_some() || self.sessions[slot].unfenced_term > 0 {
            return self.reply(slot, seq, ReplyKind::GetAgain(queue::GetAgain {}), out);
        }
        self.expire_all();
        let Some((number, message)) = self.ready.pop() else {
            self.local_totals.got_empty += 1;
            return self.reply(slot, seq, ReplyKind::GetEmpty(queue::GetEmpty {}), out);
        };
        let unacked = Unacked::new(message, slot, Unacked::GET, seq);
        out.push(self.deliver(number, &unacked));
        self.delivered_to_get(number, unacked, get.no_ack);
        if get.is_acked_by_session {
            self.local_totals.got_no_ack += 1;
            self.acked_by_sessions.insert(number);
        }
        let ready = self.ready.len() as u64;
        self.reply(slot, seq, ReplyKind::GetOk(queue::GetOk { ready }), out);
    }

    pub(super) fn purge(&mut self) -> u64 {
        self.expire_all();
        let (leased, promised) = self.take_leased_for_purge();
        let count = self.ready_and_delayed();
        // To update the live entries, iterate over either the remaining or the purged messages, whichever are fewer.
        if count > (self.unacked.len() + self.dead_letters.len()) as u64 {
            let unacked = self.stored_unacked().map(|(_, unacked)| unacked.log_ref.index);
            let dead_letters = self.dead_letters.from(0).map(|(_, letter)| letter.log_ref.index);
            let leased = leased.iter().map(|(_, message)| message.log_ref.index);
            let kept = &Vec::from_iter(unacked.chain(dead_letters).chain(leased));
            self.exits().remove(Leaving::AllBut { count, kept }, Exit::Purged);
        } else {
            let delayed = self.delayed.iter().map(|(_, delayed)| delayed.message.log_ref);
            for log_ref in Vec::from_iter(self.ready.messages().map(|(_, log_ref)| *log_ref).chain(delayed)) {
                self.exits().remove(Leaving::One(log_ref), Exit::Purged);
            }
        }
        self.ready.clear();
        let unacked = self.unacked.iter().map(|(seq, _)| seq);
        self.attribute_index.keep_only(unacked.chain(leased.iter().map(|(seq, _)| *seq)));
        for (seq, message) in leased {
            self.ready.requeue(seq, message);
            self.attribute_index.mark_ready(seq);
        }
        self.delayed.clear();
        count + promised
    }

    /// The number of ready and delayed messages.
    fn ready_and_delayed(&self) -> u64 {
        (self.ready.len() + self.delayed.len()) as u64
    }

    /// The number of messages that are lost when the queue is deleted, excluding those already sent to clients.
    pub(super) fn message_count(&self) -> u64 {
        self.ready_and_delayed() + self.stream.as_ref().map_or(0, |stream| stream.len())
    }

    pub(super) fn stat(&self, slot: u32, seq: u64, out: &mut Vec<Effect>) {
        self.reply(slot, seq, ReplyKind::Stats(self.counts()), out);
    }

    fn counts(&self) -> queue::Stats {
        let ready = self.stream.as_ref().map_or(self.ready.len() as u64, |stream| stream.len());
        queue::Stats { ready, consumers: self.consumers.len() as u64 }
    }

    /// Answers a read at the group's time `time_ms`. `None` if its command would change the queue, or could get another
    /// answer. With `x-expires`, each use is a change.
    pub fn read(&self, session: SessionId, read: &queue::Read, time_ms: u64) -> Option<queue::Stats> {
        let is_settled = !self.ended && self.handover.is_none() && self.salvage_since.is_none();
        let is_current =
            self.last_seq(session) >= read.after && self.next_deadline().is_none_or(|due_ms| due_ms > time_ms + 1);
        let changes = self.config.settings.expires_ms.is_some() || (read.is_get && !self.ready.is_empty());
        (is_settled && is_current && !changes).then(|| self.counts())
    }

    /// Counts a basic.get that was answered as a read.
    pub fn count_empty_get(&mut self) {
        self.local_totals.got_empty += 1;
    }

    pub(super) fn delete(&mut self, slot: u32, seq: u64, delete: &queue::Delete, out: &mut Vec<Effect>) {
        self.expire_all();
        let in_use = delete.if_unused && self.consumers.len() > 0;
        let not_empty = delete.if_empty && self.message_count() > 0;
        if in_use || not_empty {
            return self.reply(slot, seq, ReplyKind::DeleteRefused(queue::DeleteRefused { in_use, not_empty }), out);
        }
        let count = self.message_count();
        self.reply(slot, seq, ReplyKind::Deleted(queue::Deleted { count }), out);
        self.end(out);
    }

    /// Must be called after consumers have ended. Deletes an auto-delete queue that has lost its last consumer.
    /// `may_end` is what [`Self::may_auto_delete`] was before.
    pub(super) fn consumers_ended(&mut self, may_end: bool, out: &mut Vec<Effect>) {
        self.record_use();
        // A salvage does not know all consumers, and ends the others against their will.
        if may_end && self.consumers.len() == 0 && self.salvage_since.is_none() {
            self.end(out);
        }
    }

    /// Deletes the queue: removes its consumers, and all messages but the dead letters. The sessions stay with their
    /// sequence numbers, so that their commands are still answered.
    pub(super) fn end(&mut self, out: &mut Vec<Effect>) {
        if std::mem::replace(&mut self.ended, true) {
            return;
        }
        // Messages whose death was only put off, by a handover or by the limit for one entry, still become dead letters.
        self.handover = None;
        self.expire_all();
        self.enforce_limits();
        let count = self.message_count() + self.unacked.len() as u64;
        let kept = &Vec::from_iter(self.dead_letters.from(0).map(|(_, letter)| letter.log_ref.index));
        self.exits().remove(Leaving::AllBut { count, kept }, Exit::Deleted);
        self.delayed.clear();
        if let Some(stream) = &mut self.stream {
            stream.clear();
        }
        self.attribute_index = AttributeIndex::default();
        self.next_timeout_ms = 0;
        self.ready.clear();
        self.unacked = BlockMap::new();
        self.unacked_bytes = 0;
        self.consumers.clear();
        for slot in self.session_slots.values() {
            let session = &mut self.sessions[*slot];
            session.unacked = 0;
            session.consumers.clear();
        }
        out.push(Effect::QueueEnded);
    }

    /// Replies again to a command that was applied before, and changes nothing. Returns false if a session must not
    /// send this command, or if it cannot be decoded.
    pub(super) fn repeat_reply(&mut self, slot: u32, seq: u64, command: &Command<'_>, out: &mut Vec<Effect>) -> bool {
        match command {
            Command::Publish { payload, .. } | Command::Restore { payload, .. } => {
                return Stored::decode(payload).is_ok();
            }
            Command::Mqtt { request, .. } => self.answer_mqtt(slot, seq, request, out),
            Command::Settle { .. }
            | Command::Modify(_)
            | Command::Written(_)
            | Command::Grant(_)
            | Command::Claims(_)
            | Command::Fenced(_)
            | Command::RepliesReceived(_) => {}
            Command::Get(_) | Command::Purge | Command::Stat if self.ended => {}
            Command::Attach(attach) => {
                let kind = match self.sessions[slot].consumers.get(&attach.consumer) {
                    Some(known) => ReplyKind::Attached(attached(&self.consumers.get(*known).attach)),
                    // The consumer does not exist: it was refused, or was cancelled after it had started. Its session
                    // still waits if the queue has cancelled it, because its node was unreachable.
                    None if !self.ended && attach.owner.is_none() && self.consumers.admits(attach.exclusive) => {
                        ReplyKind::Cancelled(queue::Cancelled::default())
                    }
                    None => ReplyKind::AttachRefused(queue::AttachRefused { exclusive: !self.ended }),
                };
                self.reply(slot, seq, kind, out);
            }
            Command::Cancel(_) => {
                self.reply(slot, seq, ReplyKind::Cancelled(queue::Cancelled { queue_ended: self.ended }), out)
            }
            Command::Get(get) if get.peek_position > 0 => self.peek(slot, seq, get.peek_position, out),
            Command::Get(_) => {
                let mut messages = self.unacked.iter().filter(|(_, unacked)| {
                    unacked.session == slot && unacked.consumer == Unacked::GET && unacked.delivery == seq
                });
                match messages.next() {
                    Some((number, unacked)) => {
                        out.push(self.deliver(number, unacked));
                        let ready = self.ready.len() as u64;
                        self.reply(slot, seq, ReplyKind::GetOk(queue::GetOk { ready }), out);
                    }
                    None => self.reply(slot, seq, ReplyKind::GetAgain(queue::GetAgain {}), out),
                }
            }
            Command::Purge => self.reply(slot, seq, ReplyKind::Purged(queue::Purged { count: 0 }), out),
            Command::Stat => self.stat(slot, seq, out),
            Command::Delete(delete) => {
                let kind = if self.ended {
                    ReplyKind::Deleted(queue::Deleted { count: 0 })
                } else {
                    // The queue still exists, so the deletion was refused. Repeat the refusal even if the queue has
                    // become empty or unused since; the reason is then taken from `if_empty` and `if_unused`.
                    let not_empty = delete.if_empty && (self.message_count() > 0 || !delete.if_unused);
                    let in_use = delete.if_unused && (self.consumers.len() > 0 || !not_empty);
                    ReplyKind::DeleteRefused(queue::DeleteRefused { in_use, not_empty })
                };
                self.reply(slot, seq, kind, out);
            }
            Command::SessionDown(_)
            | Command::NodeDown { .. }
            | Command::NodeUnreachable { .. }
            | Command::Tick
            | Command::RemoveDeadLetters(..)
            | Command::EntriesLost(_)
            | Command::PartsLost(..)
            | Command::MessagesLost(_)
            | Command::ChangeCut(_)
            | Command::Lease(_)
            | Command::Read(_)
            | Command::EndHandover
            | Command::Configure(_) => return false,
        }
        true
    }

    /// Repeats what a session may have missed: the unacked deliveries of each named consumer from the given delivery
    /// number on, in order, and the replies to all its unacked basic.gets. Also repeats that more messages are ready
    /// than a consumer's allowance lets through, and the answers to grants.
    /// Ends with [`ReplyKind::Resynced`] if the request has a number.
    ///
    /// Each named consumer that does not exist here is reported as timed out. The session ignores this for consumers
    /// that it has cancelled itself or that are still starting. If the session itself is unknown here, this applies to
    /// all its consumers: the queue was told that the session had ended, or a forced recovery has lost it. A session
    /// that was ended with its node is told to close instead.
    pub fn resync(&self, request: &queue::Resync, out: &mut Vec<Effect>) {
        let session = request.session();
        let is_partial = self.redeliver(session, request, out);
        self.repeat_lost(request, out);
        self.repeat_overdue(session, out);
        if request.number > 0 {
            let kind = Some(ReplyKind::Resynced(queue::Resynced { is_partial }));
            out.push(Effect::Reply { session, seq: request.number, reply: queue::Reply { kind } });
        }
    }

    /// Repeats the deliveries that a resync asks for. Returns whether deliveries were left out because of the request's
    /// size limit.
    fn redeliver(&self, id: SessionId, request: &queue::Resync, out: &mut Vec<Effect>) -> bool {
        let Some(&slot) = self.session_slots.get(&id) else {
            if self.has_ended_with_node(id) {
                out.push(super::forgotten(id));
            } else if !self.ended {
                let asked = request.consumers.iter().map(|asked| asked.consumer);
                out.extend(asked.map(|consumer| Effect::ConsumerTimedOut { session: id, consumer }));
            }
            return false;
        };
        self.ask_to_fence(slot, out);
        let session = &self.sessions[slot];
        // The number of the first delivery to repeat, by the consumer's slot.
        let mut wanted = BTreeMap::from([(Unacked::GET, request.first_get)]);
        for asked in &request.consumers {
            let consumer = session.consumers.get(&asked.consumer).copied();
            if let Some(consumer) = consumer {
                let next = wanted.entry(consumer).or_insert(asked.next);
                *next = asked.next.min(*next);
                self.report_active(consumer, out);
                self.report_granted(consumer, out);
                let consumer = self.consumers.get(consumer);
                if consumer.attach.more_waits_sent && !consumer.cancelled {
                    out.push(more_waits_effect(id, asked.consumer));
                }
            }
            if consumer.is_none_or(|consumer| self.consumers.get(consumer).cancelled) && !self.ended {
                out.push(Effect::ConsumerTimedOut { session: id, consumer: asked.consumer });
            }
        }
        if session.unacked == 0 {
            return false;
        }
        let mut again: Vec<_> = self
            .stored_unacked()
            .filter(|(_, unacked)| unacked.session == slot)
            .filter(|(_, unacked)| wanted.get(&unacked.consumer).is_some_and(|next| unacked.delivery >= *next))
            .map(|(number, unacked)| (self.consumer_number(unacked), unacked.delivery, number, unacked))
            .collect();
        again.sort_unstable_by_key(|(consumer, delivery, _, _)| (*consumer, *delivery));
        let is_partial = request.bytes_max > 0 && keep_oldest(&mut again, request.bytes_max);
        let ready = self.ready.len() as u64;
        for (_, delivery, number, unacked) in again {
            out.push(self.deliver(number, unacked));
            if unacked.consumer == Unacked::GET {
                self.reply(slot, delivery, ReplyKind::GetOk(queue::GetOk { ready }), out);
            }
        }
        is_partial
    }

    pub(super) fn consumer_number(&self, unacked: &Unacked) -> u32 {
        if unacked.consumer == Unacked::GET { 0 } else { self.consumers.get(unacked.consumer).attach.consumer }
    }
}

/// A delivery to repeat: the numbers of the consumer (0 for basic.get), the delivery and the message.
type Repeated<'a> = (u32, u64, u64, &'a Unacked);

/// Cuts `deliveries` down to about `bytes_max`. Keeps the oldest messages, so that no consumer starves, and always
/// keeps the replies to basic.get. `deliveries` must be sorted by consumer and delivery number. Returns whether any
/// were removed.
fn keep_oldest(deliveries: &mut Vec<Repeated<'_>>, bytes_max: u64) -> bool {
    let count = deliveries.len();
    let mut by_age = Vec::with_capacity(count);
    for of_consumer in deliveries.chunk_by(|one, other| one.0 == other.0) {
        // A consumer's deliveries stay in order, so a requeued message counts as no older than those before it.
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

pub(super) fn more_waits_effect(session: SessionId, consumer: u32) -> Effect {
    let kind = Some(ReplyKind::MoreWaits(queue::MoreWaits { consumer }));
    Effect::Reply { session, seq: 0, reply: queue::Reply { kind } }
}

/// The reply to the command that started this consumer.
fn attached(attach: &queue::Attach) -> queue::Attached {
    let offset = match attach.from.and_then(|from| from.at) {
        Some(At::Offset(offset)) => Some(offset),
        _ => None,
    };
    queue::Attached { offset }
}
