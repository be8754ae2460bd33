//! Ends sessions at a queue, and answers a *resync*: a session's request to repeat the deliveries
//! and notices that it has missed.
//!
//! The machine remembers ended sessions for a while, so that their late commands are not taken for
//! those of a new session.
//!
//! A *slot* is a session's index in the machine. An *incarnation* is one lifetime of a node's
//! process.

use warren_proto::NodeId;
use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::{Outcome, SessionId};

use super::commands::end_queue_if_unused;
use super::{Base, ENDED_SESSIONS_MAX, Effect, Redelivered, Rules, TakeBack};

impl Base {
    /// The slots of all sessions of `node` whose incarnation is at most `incarnation`, in the order
    /// of the sessions' ids.
    pub(crate) fn node_session_slots(&self, node: NodeId, incarnation: u64) -> Vec<u32> {
        let first = SessionId {
            node,
            incarnation: 0,
            id: 0,
        };
        let last = SessionId {
            node,
            incarnation,
            id: u64::MAX,
        };
        let sessions = self.session_slots.range(first..=last);
        sessions.map(|(_, slot)| *slot).collect()
    }

    /// Whether this session, or a newer one of its process, was ended because its node was down.
    pub(crate) fn has_ended_with_node(&self, session: SessionId) -> bool {
        let Some(newest) = self.ended_with_node.get(&session.node) else {
            return false;
        };
        session.incarnation == newest.incarnation && session.id <= newest.id
    }

    /// Adds a session to the recently ended ones, and forgets the oldest if there are too many.
    fn remember_ended(&mut self, session: SessionId) {
        if self.ended_sessions.contains(&session) {
            return;
        }
        if self.ended_sessions.len() == ENDED_SESSIONS_MAX {
            self.ended_sessions.pop_front();
        }
        self.ended_sessions.push_back(session);
    }
}

/// Ends a session whose node has reported its end, and confirms that report.
pub(crate) fn end_session(machine: &mut impl Rules, session: SessionId, out: &mut Vec<Effect>) {
    machine.base_mut().remember_ended(session);
    out.push(Effect::SessionEnded { session });
    let slot = machine.base().session_slots.get(&session).copied();
    remove_sessions(machine, slot.as_slice(), out);
}

/// Ends all sessions of a node's processes up to this incarnation, and tells each session that the
/// queue has forgotten it.
pub(crate) fn end_node_sessions(
    machine: &mut impl Rules,
    node: NodeId,
    incarnation: u64,
    out: &mut Vec<Effect>,
) {
    let base = machine.base_mut();
    let slots = base.node_session_slots(node, incarnation);
    if let Some(&last_slot) = slots.last() {
        let newest = base.session(last_slot);
        let remembered = base.ended_with_node.entry(node).or_insert(newest);
        *remembered = newest.max(*remembered);
    }
    for &slot in &slots {
        out.push(forgotten(base.session(slot)));
    }
    remove_sessions(machine, &slots, out);
}

/// Removes sessions and their consumers, and requeues their unacked messages. Each of these
/// deliveries counts as failed.
fn remove_sessions(machine: &mut impl Rules, slots: &[u32], out: &mut Vec<Effect>) {
    let base = machine.base();
    let may_auto_delete = base.may_auto_delete();
    let mut consumer_slots = Vec::new();
    for &slot in slots {
        consumer_slots.extend(base.sessions[slot].consumers.values());
    }
    let mut sorted_slots = slots.to_vec();
    sorted_slots.sort_unstable();
    let take_back = TakeBack::FromSessions {
        slots: &sorted_slots,
        outcome: Outcome::Reject,
    };
    machine.cancel_consumers(&consumer_slots, take_back);

    for &slot in slots {
        let base = machine.base_mut();
        let session = base.sessions.remove(slot).id;
        let known_slot = base.session_slots.remove(&session);
        assert_eq!(known_slot, Some(slot), "a session has exactly one slot");
        machine.session_ended(slot, session);
    }
    if may_auto_delete {
        end_queue_if_unused(machine, out);
    }
}

/// Cancels the consumers of some sessions and requeues their unacked messages; these deliveries do
/// not count as failed. This is for sessions that are unreachable, or whose consumer was replaced
/// by one with a newer lease epoch. The sessions themselves stay, because they may come back. They
/// then learn that their consumers ended, and their late settlements have no effect.
pub(crate) fn disconnect(machine: &mut impl Rules, mut slots: Vec<u32>, out: &mut Vec<Effect>) {
    let base = machine.base_mut();
    if base.ended {
        return;
    }

    let mut consumer_slots = Vec::new();
    for &slot in &slots {
        let session = &mut base.sessions[slot];
        for (number, consumer_slot) in std::mem::take(&mut session.consumers) {
            if !base.consumers.get(consumer_slot).cancelled {
                out.push(Effect::ConsumerTimedOut {
                    session: session.id,
                    consumer: number,
                });
            }
            consumer_slots.push(consumer_slot);
        }
    }

    let may_auto_delete = base.may_auto_delete();
    slots.sort_unstable();
    let take_back = TakeBack::FromSessions {
        slots: &slots,
        outcome: Outcome::Release,
    };
    machine.cancel_consumers(&consumer_slots, take_back);
    if may_auto_delete {
        end_queue_if_unused(machine, out);
    }
}

/// Answers a session's request to repeat the deliveries and notices that it has missed: see
/// [`MessageMachine::resync`](super::MessageMachine::resync).
pub(crate) fn resync(
    machine: &(impl Rules + ?Sized),
    request: &queue::Resync,
    out: &mut Vec<Effect>,
) {
    let base = machine.base();
    let session = request.session();
    let slot = base.session_slots.get(&session).copied();
    if let Some(slot) = slot {
        machine.remind_session(slot, out);
    }

    if slot.is_none() && base.has_ended_with_node(session) {
        out.push(forgotten(session));
    } else {
        for requested in &request.consumers {
            repeat_consumer_state(machine, session, slot, requested.consumer, out);
        }
    }

    let redelivered = match slot {
        Some(slot) => machine.redeliver(slot, request, out),
        None => Redelivered::All,
    };
    if request.number > 0 {
        let is_partial = redelivered == Redelivered::Partial;
        let reply = ReplyKind::Resynced(queue::Resynced { is_partial });
        out.push(Effect::reply(session, request.number, reply));
    }
}

/// Tells a session again about the credit of its consumer with this number, or that the consumer
/// has ended. `slot` is `None` if the session is unknown.
fn repeat_consumer_state(
    machine: &(impl Rules + ?Sized),
    session: SessionId,
    slot: Option<u32>,
    number: u32,
    out: &mut Vec<Effect>,
) {
    let base = machine.base();
    let mut is_running = false;
    if let Some(consumer_slot) = slot.and_then(|slot| base.consumer_slot(slot, number)) {
        base.report_active(consumer_slot, out);
        base.report_granted(consumer_slot, machine.delivery_state().backlog, out);

        let consumer = base.consumers.get(consumer_slot);
        is_running = !consumer.cancelled;
        if is_running && consumer.attach.more_waits_sent {
            out.push(Effect::more_waits(session, number));
        }
    }
    if !is_running && !base.ended {
        let consumer = number;
        out.push(Effect::ConsumerTimedOut { session, consumer });
    }
}

/// The notice that tells a session that the queue has ended it because its node was reported as
/// down. If the node is alive after all, the session's connection closes.
pub(crate) fn forgotten(session: SessionId) -> Effect {
    Effect::notice(session, ReplyKind::Forgotten(queue::Forgotten {}))
}
