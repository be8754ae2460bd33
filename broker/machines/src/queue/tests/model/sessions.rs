//! The model's consumers and sessions: how they start and end, and what a resync returns.

use warren_proto::NodeId;

use super::*;
use crate::base::sessions::session_lost_notice;

impl Model {
    pub(super) fn attach(&mut self, session: SessionId, attach: &queue::Attach) -> ReplyKind {
        let same = |other: &&ModelConsumer| {
            (other.session, other.attach.consumer) == (session, attach.consumer)
        };
        let refused = |exclusive| ReplyKind::AttachRefused(queue::AttachRefused { exclusive });
        match self.consumers.iter().find(same) {
            Some(known) if known.cancelled => return refused(false),
            Some(_) => return ReplyKind::Attached(queue::Attached { offset: None }),
            None if self.ended || attach.consumer == 0 => return refused(false),
            None => {}
        }
        let alone = self.attached().count() == 0;
        if !alone && (attach.exclusive || self.attached().any(|other| other.attach.exclusive)) {
            return refused(true);
        }
        self.record_use();
        let attach = attach.clone();
        let last_id = 0;
        let written = 0;
        let cancelled = false;
        let joined_rotation = None;
        self.consumers.push(ModelConsumer {
            session,
            attach,
            last_id,
            written,
            cancelled,
            joined_rotation,
        });
        ReplyKind::Attached(queue::Attached { offset: None })
    }

    pub(in crate::queue::tests) fn session_down(&mut self, session: SessionId, end: SessionEnd) {
        if !self.ended_sessions.contains(&session) {
            self.ended_sessions.push(session);
        }
        self.effects.push(Effect::SessionEnded { session });
        if end == SessionEnd::Crashed {
            self.record_crash(session);
        }
        let how = if end == SessionEnd::Closed {
            Return::Abandoned
        } else {
            Return::SessionLost
        };
        self.end_sessions(|other| other == session, how);
    }

    pub(in crate::queue::tests) fn node_down(&mut self, node: NodeId, incarnation: u64) {
        let ends = |session: SessionId| session.node == node && session.incarnation <= incarnation;
        let ended = self.last_seqs.keys().filter(|session| ends(**session));
        self.effects
            .extend(ended.clone().copied().map(session_lost_notice));
        self.ended_with_node.extend(ended);
        self.end_sessions(ends, Return::SessionLost);
    }

    pub(super) fn is_forgotten(&self, session: SessionId) -> bool {
        let newest = self
            .ended_with_node
            .iter()
            .rfind(|ended| ended.node == session.node);
        newest.is_some_and(|newest| {
            newest.incarnation == session.incarnation && newest.id >= session.id
        })
    }

    /// Tells sessions that their consumers were cancelled.
    fn report_ended_consumers(&mut self, ends: impl Fn(SessionId) -> bool) {
        if self.ended {
            return;
        }
        let reported = self.consumers.iter().filter(|consumer| !consumer.cancelled);
        let reported = reported.filter(|consumer| ends(consumer.session));
        let mut reported: Vec<_> = reported
            .map(|consumer| (consumer.session, consumer.attach.consumer))
            .collect();
        reported.sort_unstable();
        let reported = reported.into_iter();
        self.effects.extend(
            reported.map(|(session, consumer)| Effect::ConsumerTimedOut { session, consumer }),
        );
    }

    pub(in crate::queue::tests) fn node_unreachable(&mut self, node: NodeId, incarnation: u64) {
        if self.ended {
            return;
        }
        let is_unreachable =
            |session: SessionId| session.node == node && session.incarnation <= incarnation;
        self.report_ended_consumers(is_unreachable);
        let mut has_ended = false;
        for consumer in self
            .consumers
            .iter_mut()
            .filter(|consumer| is_unreachable(consumer.session))
        {
            has_ended |= !std::mem::replace(&mut consumer.cancelled, true);
        }
        let sessions: Vec<SessionId> = self
            .last_seqs
            .keys()
            .copied()
            .filter(|session| is_unreachable(*session))
            .collect();
        let unacked = sessions
            .into_iter()
            .flat_map(|session| self.unacked_by(session));
        let mut unacked: Vec<u64> = unacked.collect();
        // The machine requeues in the order of message numbers, whatever the session.
        unacked.sort_unstable();
        for seq in unacked {
            self.requeue(seq, Return::Released);
        }
        self.update_rotation();
        if has_ended {
            self.record_use();
            self.end_if_unused();
        }
        self.deliver_ready();
    }

    fn end_sessions(&mut self, ends: impl Fn(SessionId) -> bool, how: Return) {
        let attached = self.attached().count();
        for consumer in self
            .consumers
            .iter_mut()
            .filter(|consumer| ends(consumer.session))
        {
            consumer.cancelled = true;
        }
        let unacked = |message: &Message| message.holder.is_some_and(|holder| ends(holder.session));
        let numbers = self
            .messages
            .iter()
            .filter(|(_, message)| unacked(message))
            .map(|(number, _)| *number);
        for number in numbers.collect::<Vec<_>>() {
            self.requeue(number, how);
        }
        self.last_seqs.retain(|session, _| !ends(*session));
        self.survived_probations
            .retain(|session, _| !ends(*session));
        self.refused.retain(|session, _| !ends(*session));
        self.update_rotation();
        if self.attached().count() < attached {
            self.record_use();
            self.end_if_unused();
        }
        self.deliver_ready();
    }

    /// The effects of a resync request.
    pub(in crate::queue::tests) fn resync(
        &self,
        session: SessionId,
        consumers: &[(u32, u64)],
    ) -> Vec<Effect> {
        if self.is_forgotten(session) {
            return vec![session_lost_notice(session)];
        }
        let mut out = Vec::new();
        if self.ended {
            return out;
        }
        for (number, _) in consumers {
            let consumer = *number;
            out.extend(
                self.consumer(session, consumer)
                    .filter(|known| known.attach.echo > 0)
                    .map(|known| self.granted(known)),
            );
            match self
                .consumer(session, consumer)
                .filter(|known| !known.cancelled)
            {
                None => out.push(Effect::ConsumerTimedOut { session, consumer }),
                Some(known) if known.attach.more_waits_sent => {
                    let kind = Some(ReplyKind::MoreWaits(queue::MoreWaits { consumer }));
                    let reply = queue::Reply { kind };
                    out.push(Effect::Reply {
                        session,
                        seq: 0,
                        reply,
                    });
                }
                Some(_) => {}
            }
        }
        let mut gets: Vec<_> = self
            .unacked_by(session)
            .into_iter()
            .map(|seq| (self.holder(seq), seq))
            .collect();
        gets.sort_by_key(|(holder, _)| holder.delivery);
        for (holder, seq) in gets.iter().filter(|(holder, _)| holder.consumer == 0) {
            out.push(self.deliver_effect(*seq));
            let kind = Some(ReplyKind::GetOk(queue::GetOk {
                ready: self.ready(),
            }));
            out.push(Effect::Reply {
                session,
                seq: holder.delivery,
                reply: queue::Reply { kind },
            });
        }
        let mut consumers = consumers.to_vec();
        consumers.sort_unstable();
        consumers.dedup_by_key(|(number, _)| *number);
        for (number, next) in consumers.into_iter().filter(|(number, _)| *number != 0) {
            let wanted = |holder: &Holder| holder.consumer == number && holder.delivery >= next;
            out.extend(
                gets.iter()
                    .filter(|(holder, _)| wanted(holder))
                    .map(|(_, seq)| self.deliver_effect(*seq)),
            );
        }
        out
    }
}
