//! Remembers which sessions have ended, so that their late commands are not taken for those of a new session.

use warren_proto::record::SessionId;

use super::{ENDED_SESSIONS_MAX, QueueMachine};

impl QueueMachine {
    /// The slots of all sessions of `node` whose incarnation is at most `incarnation`.
    pub(super) fn sessions_of(&self, node: u64, incarnation: u64) -> Vec<u32> {
        let session = |incarnation, id| SessionId { node, incarnation, id };
        let sessions = self.session_slots.range(session(0, 0)..=session(incarnation, u64::MAX));
        sessions.map(|(_, slot)| *slot).collect()
    }

    pub(super) fn has_ended_with_node(&self, session: SessionId) -> bool {
        let newest = self.ended_with_node.get(&session.node);
        newest.is_some_and(|newest| session.incarnation == newest.incarnation && session.id <= newest.id)
    }

    pub(super) fn remember_ended(&mut self, session: SessionId) {
        if self.ended_sessions.contains(&session) {
            return;
        }
        if self.ended_sessions.len() == ENDED_SESSIONS_MAX {
            self.ended_sessions.pop_front();
        }
        self.ended_sessions.push_back(session);
    }
}
