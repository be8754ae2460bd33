//! The end of sessions, and what a session is told again. Late commands of an ended session must
//! not be taken for those of a new one.

use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::{Outcome, SessionId};

use super::commands::{cancel_consumers, more_waits_effect};
use super::{Base, ENDED_SESSIONS_MAX, Effect, Holder, Rules};

impl Base {
    /// The slots of all sessions of `node` whose incarnation is at most `incarnation`.
    pub(crate) fn sessions_of(&self, node: u64, incarnation: u64) -> Vec<u32> {
        let session = |incarnation, id| SessionId {
            node,
            incarnation,
            id,
        };
        let sessions = self
            .session_slots
            .range(session(0, 0)..=session(incarnation, u64::MAX));
        sessions.map(|(_, slot)| *slot).collect()
    }

    pub(crate) fn has_ended_with_node(&self, session: SessionId) -> bool {
        let newest = self.ended_with_node.get(&session.node);
        newest.is_some_and(|newest| {
            session.incarnation == newest.incarnation && session.id <= newest.id
        })
    }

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

pub(crate) fn end_one(machine: &mut impl Rules, session: SessionId, out: &mut Vec<Effect>) {
    machine.base_mut().remember_ended(session);
    out.push(Effect::SessionEnded { session });
    let ended = Vec::from_iter(machine.base().session_slots.get(&session).copied());
    end_sessions(machine, &ended, out);
}

/// Ends the sessions of a node's processes up to this incarnation.
pub(crate) fn end_with_node(
    machine: &mut impl Rules,
    node: u64,
    incarnation: u64,
    out: &mut Vec<Effect>,
) {
    let base = machine.base_mut();
    let ended = base.sessions_of(node, incarnation);
    if let Some(newest) = ended.last().map(|slot| base.session(*slot)) {
        let before = base.ended_with_node.entry(node).or_insert(newest);
        *before = newest.max(*before);
    }
    out.extend(ended.iter().map(|slot| forgotten(base.session(*slot))));
    end_sessions(machine, &ended, out);
}

/// Removes sessions and their consumers, and requeues their unacked messages. Each of these
/// deliveries counts as failed.
fn end_sessions(machine: &mut impl Rules, slots: &[u32], out: &mut Vec<Effect>) {
    let consumers = slots
        .iter()
        .flat_map(|slot| machine.base().sessions[*slot].consumers.values().copied());
    let consumers = Vec::from_iter(consumers);
    let mut holders = slots.to_vec();
    holders.sort_unstable();
    cancel_consumers(machine, &consumers, out, |machine, _| {
        machine.release(Holder::Sessions(&holders), Outcome::Reject);
        for &slot in slots {
            let session = machine.base_mut().sessions.remove(slot).id;
            machine.base_mut().session_slots.remove(&session);
            machine.session_ended(slot, session);
        }
    });
}

/// Cancels the consumers of unreachable or fenced sessions and requeues their unacked messages;
/// these deliveries do not count as failed. The sessions themselves stay, because they may come
/// back. They then learn that their consumers ended, and their late settlements have no effect.
pub(crate) fn disconnect(machine: &mut impl Rules, mut slots: Vec<u32>, out: &mut Vec<Effect>) {
    let base = machine.base_mut();
    let mut consumers = Vec::new();
    if base.ended {
        return;
    }
    for slot in &slots {
        let session = &mut base.sessions[*slot];
        for (consumer, at) in std::mem::take(&mut session.consumers) {
            if !base.consumers.get(at).cancelled {
                out.push(Effect::ConsumerTimedOut {
                    session: session.id,
                    consumer,
                });
            }
            consumers.push(at);
        }
    }
    slots.sort_unstable();
    cancel_consumers(machine, &consumers, out, |machine, _| {
        machine.release(Holder::Sessions(&slots), Outcome::Release)
    });
}

/// Repeats what a session may have missed: the unacked deliveries of each named consumer from the
/// given delivery number on, in order, and the replies to all its unacked basic.gets. Also repeats
/// that more messages are ready than a consumer's allowance lets through, and the answers to
/// grants. Ends with [`ReplyKind::Resynced`] if the request has a number.
///
/// Each named consumer that does not exist here is reported as timed out. The session ignores this
/// for consumers that it has cancelled itself or that are still starting. If the session itself is
/// unknown here, this applies to all its consumers: the queue was told that the session had ended,
/// or a forced recovery has lost it. A session that was ended with its node is told to close
/// instead.
pub(crate) fn resync(
    machine: &(impl Rules + ?Sized),
    request: &queue::Resync,
    out: &mut Vec<Effect>,
) {
    let base = machine.base();
    let session = request.session();
    let slot = base.session_slots.get(&session).copied();
    slot.into_iter().for_each(|slot| machine.remind(slot, out));
    if slot.is_none() && base.has_ended_with_node(session) {
        out.push(forgotten(session));
    } else {
        for asked in &request.consumers {
            let consumer =
                slot.and_then(|slot| base.sessions[slot].consumers.get(&asked.consumer).copied());
            if let Some(consumer) = consumer {
                base.report_active(consumer, out);
                base.report_granted(consumer, machine.backlog(), out);
                let consumer = base.consumers.get(consumer);
                if consumer.attach.more_waits_sent && !consumer.cancelled {
                    out.push(more_waits_effect(session, asked.consumer));
                }
            }
            if consumer.is_none_or(|consumer| base.consumers.get(consumer).cancelled) && !base.ended
            {
                out.push(Effect::ConsumerTimedOut {
                    session,
                    consumer: asked.consumer,
                });
            }
        }
    }
    let is_partial = slot.is_some_and(|slot| machine.redeliver(slot, request, out));
    if request.number > 0 {
        let kind = Some(ReplyKind::Resynced(queue::Resynced { is_partial }));
        out.push(Effect::Reply {
            session,
            seq: request.number,
            reply: queue::Reply { kind },
        });
    }
}

/// Tells a session that the queue has ended it with its node. If the node is alive after all, the
/// connection closes.
pub(crate) fn forgotten(session: SessionId) -> Effect {
    Effect::Reply {
        session,
        seq: 0,
        reply: queue::Reply {
            kind: Some(ReplyKind::Forgotten(queue::Forgotten {})),
        },
    }
}
