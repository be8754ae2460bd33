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
use warren_proto::record::{Outcome, SessionEnd, SessionId};

use super::commands::delete_queue_if_no_consumers;
use super::{
    Base, Effect, MachineRules, REMEMBERED_ENDED_SESSIONS_MAX, ReclaimedMessages, ResyncCoverage,
    SessionSlot,
};

impl Base {
    /// The slots of all sessions of `node` whose incarnation is at most `incarnation`, in the order
    /// of the sessions' ids.
    pub(crate) fn node_session_slots(&self, node: NodeId, incarnation: u64) -> Vec<SessionSlot> {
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

    /// Whether the queue has ended this session, or a newer session of the same process, because
    /// their node was reported as down.
    pub(crate) fn was_ended_by_node_down(&self, session: SessionId) -> bool {
        let Some(newest) = self.newest_ended_by_node_down.get(&session.node) else {
            return false;
        };
        session.incarnation == newest.incarnation && session.id <= newest.id
    }

    /// Adds a session to the recently ended ones, and evicts the oldest if there are too many.
    fn remember_ended_session(&mut self, session: SessionId) {
        if self.ended_sessions.contains(&session) {
            return;
        }
        if self.ended_sessions.len() == REMEMBERED_ENDED_SESSIONS_MAX {
            self.ended_sessions.pop_front();
        }
        self.ended_sessions.push_back(session);
    }
}

/// Ends a session whose node has reported its end, and confirms that report.
pub(crate) fn end_session(
    machine: &mut impl MachineRules,
    session: SessionId,
    end: SessionEnd,
    out: &mut Vec<Effect>,
) {
    machine.base_mut().remember_ended_session(session);
    out.push(Effect::SessionEnded { session });
    let slot = machine.base().session_slots.get(&session).copied();
    if let Some(slot) = slot
        && end == SessionEnd::Crashed
    {
        machine.on_session_crashed(slot);
    }
    let outcome = match end {
        SessionEnd::Closed => Outcome::Abandon,
        SessionEnd::Crashed | SessionEnd::Unknown => Outcome::Reject,
    };
    remove_sessions(machine, slot.as_slice(), outcome, out);
}

/// Ends all sessions of a node's processes up to this incarnation, and notifies each session that
/// the queue has ended it. That is no crash of their clients, so it makes no message a suspect.
pub(crate) fn end_node_sessions(
    machine: &mut impl MachineRules,
    node: NodeId,
    incarnation: u64,
    out: &mut Vec<Effect>,
) {
    let base = machine.base_mut();
    let slots = base.node_session_slots(node, incarnation);
    if let Some(&last_slot) = slots.last() {
        let newest = base.session_id(last_slot);
        let remembered = base.newest_ended_by_node_down.entry(node).or_insert(newest);
        *remembered = newest.max(*remembered);
    }
    for &slot in &slots {
        out.push(session_lost_notice(base.session_id(slot)));
    }
    remove_sessions(machine, &slots, Outcome::Reject, out);
}

/// Removes sessions and their consumers, and requeues their unacked messages with `outcome`.
fn remove_sessions(
    machine: &mut impl MachineRules,
    slots: &[SessionSlot],
    outcome: Outcome,
    out: &mut Vec<Effect>,
) {
    let base = machine.base();
    let may_auto_delete = base.is_auto_delete_armed();
    let mut consumer_slots = Vec::new();
    for &slot in slots {
        consumer_slots.extend(base.sessions[slot].consumer_slots.values());
    }
    let mut sorted_slots = slots.to_vec();
    sorted_slots.sort_unstable();
    let take_back = ReclaimedMessages::FromSessions {
        slots: &sorted_slots,
        outcome,
    };
    machine.cancel_consumers(&consumer_slots, take_back);

    for &slot in slots {
        let base = machine.base_mut();
        let session = base.sessions.remove(slot).id;
        let known_slot = base.session_slots.remove(&session);
        assert_eq!(known_slot, Some(slot), "a session has exactly one slot");
        machine.on_session_ended(slot, session);
    }
    if may_auto_delete {
        delete_queue_if_no_consumers(machine, out);
    }
}

/// Cancels the consumers of some sessions and requeues their unacked messages; these deliveries do
/// not count as failed. This is for sessions that are unreachable, or whose consumer was replaced
/// by one with a newer lease epoch. The sessions themselves stay, because they may come back. They
/// then learn that their consumers ended, and their late settlements have no effect.
pub(crate) fn revoke_consumers_and_requeue(
    machine: &mut impl MachineRules,
    mut slots: Vec<SessionSlot>,
    out: &mut Vec<Effect>,
) {
    let base = machine.base_mut();
    if base.is_deleted {
        return;
    }

    let mut consumer_slots = Vec::new();
    for &slot in &slots {
        let session = &mut base.sessions[slot];
        for (number, consumer_slot) in std::mem::take(&mut session.consumer_slots) {
            if !base.consumers.get(consumer_slot).is_cancelled {
                out.push(Effect::ConsumerTimedOut {
                    session: session.id,
                    consumer: number,
                });
            }
            consumer_slots.push(consumer_slot);
        }
    }

    let may_auto_delete = base.is_auto_delete_armed();
    slots.sort_unstable();
    let take_back = ReclaimedMessages::FromSessions {
        slots: &slots,
        outcome: Outcome::Release,
    };
    machine.cancel_consumers(&consumer_slots, take_back);
    if may_auto_delete {
        delete_queue_if_no_consumers(machine, out);
    }
}

/// Answers a session's request to repeat the deliveries and notices that it has missed: see
/// [`MessageMachine::answer_resync`](super::MessageMachine::answer_resync).
pub(crate) fn answer_resync(
    machine: &(impl MachineRules + ?Sized),
    request: &queue::Resync,
    out: &mut Vec<Effect>,
) {
    let base = machine.base();
    let session = request.session();
    let slot = base.session_slots.get(&session).copied();
    if let Some(slot) = slot {
        machine.repeat_session_notices(slot, out);
    }

    if slot.is_none() && base.was_ended_by_node_down(session) {
        out.push(session_lost_notice(session));
    } else {
        for requested in &request.consumers {
            repeat_consumer_state(machine, session, slot, requested.consumer, out);
        }
    }

    let redelivered = match slot {
        Some(slot) => machine.repeat_missed_deliveries(slot, request, out),
        None => ResyncCoverage::All,
    };
    if request.number > 0 {
        let is_partial = redelivered == ResyncCoverage::Partial;
        let reply = ReplyKind::Resynced(queue::Resynced { is_partial });
        out.push(Effect::reply(session, request.number, reply));
    }
}

/// Tells a session again about the credit of its consumer with this number, or that the consumer
/// has ended. `slot` is `None` if the session is unknown.
fn repeat_consumer_state(
    machine: &(impl MachineRules + ?Sized),
    session: SessionId,
    slot: Option<SessionSlot>,
    number: u32,
    out: &mut Vec<Effect>,
) {
    let base = machine.base();
    let mut is_running = false;
    if let Some(consumer_slot) = slot.and_then(|slot| base.consumer_slot(slot, number)) {
        base.send_single_active_notice(consumer_slot, out);
        base.answer_grant(consumer_slot, machine.delivery_state().backlog_len, out);

        let consumer = base.consumers.get(consumer_slot);
        is_running = !consumer.is_cancelled;
        if is_running && consumer.attach.more_waits_sent {
            out.push(Effect::backlog_notice(session, number));
        }
    }
    if !is_running && !base.is_deleted {
        let consumer = number;
        out.push(Effect::ConsumerTimedOut { session, consumer });
    }
}

/// The notice that tells a session that the queue has ended it because its node was reported as
/// down. If the node is alive after all, the session's connection closes.
pub(crate) fn session_lost_notice(session: SessionId) -> Effect {
    Effect::notice(session, ReplyKind::Forgotten(queue::Forgotten {}))
}
