//! Ends this node's sessions: tells their queues, and retries until each queue has acknowledged the end.
//!
//! ```text
//! session's node:  end_session_in, retry_session_ends ──SessionDown──▶ queue's leader
//!                  end_acknowledged ◀──SessionEnded── end_applied ◀─── queue's machine
//! ```
//!
//! Until a queue has applied the end, it keeps the session's consumers and unsettled deliveries.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use warren_cluster::GroupId;
use warren_proto::node::{SessionEnded, node_message::Kind};
use warren_proto::record::{Command, SessionId, system};

use super::{Directory, SessionEvent};

/// The maximum number of pending "session ended" notices.
const PENDING_ENDS_MAX: usize = 65_536;

/// A "session ended" notice: the queue that it is for, and the session.
type PendingEnd = (GroupId, SessionId);

/// The "session ended" notices that queues have not acknowledged yet.
#[derive(Default)]
pub(super) struct PendingEnds(Mutex<BTreeSet<PendingEnd>>);

impl PendingEnds {
    fn notices(&self) -> MutexGuard<'_, BTreeSet<PendingEnd>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a notice, unless [`PENDING_ENDS_MAX`] are pending.
    fn insert(&self, group: GroupId, session: SessionId) {
        let mut notices = self.notices();
        if notices.len() < PENDING_ENDS_MAX {
            notices.insert((group, session));
        }
    }

    /// Removes a notice. Returns whether it was pending and the last one for its queue.
    fn acknowledge(&self, group: GroupId, session: SessionId) -> bool {
        let mut notices = self.notices();
        notices.remove(&(group, session)) && !has_notice_for(&notices, group)
    }

    /// Removes all notices for the queue.
    fn remove_all(&self, group: GroupId) {
        self.notices().retain(|(other, _)| *other != group);
    }

    /// Whether a notice for the queue is pending.
    pub(super) fn has_any(&self, group: GroupId) -> bool {
        has_notice_for(&self.notices(), group)
    }

    /// All pending notices, sorted by queue.
    fn all(&self) -> Vec<PendingEnd> {
        self.notices().iter().copied().collect()
    }
}

fn has_notice_for(notices: &BTreeSet<PendingEnd>, group: GroupId) -> bool {
    let first = notices.range((group, SessionId::SYSTEM)..).next();
    first.is_some_and(|(other, _)| *other == group)
}

impl Directory {
    /// Tells a queue that a session of this node has ended, and unsubscribes the session from its leader changes.
    ///
    /// The notice is resent until the queue acknowledges it. If too many notices are pending already, the queue's
    /// leader finds the ended session when it next compares its sessions with this node.
    pub fn end_session_in(&self, group: GroupId, session: SessionId) {
        self.pending_ends.insert(group, session);
        self.tell_end(group, &[session]);
        self.unwatch(group, session);
    }

    fn tell_end(&self, group: GroupId, sessions: &[SessionId]) {
        let leader = {
            let mut groups = self.groups();
            // Recreate the directory's record of the group, which may have been removed with its last watching session.
            let entry = groups.entry(group).or_default();
            if entry.leader.is_none() {
                entry.leader = self.home(group);
            }
            self.resolve_leader(entry)
        };
        for session in sessions {
            let sent = self.send(group, &leader, system(&Command::SessionDown(*session)));
            if let Err(error) = sent {
                tracing::debug!(group, ?session, %error, "the end of a session was not sent");
                return;
            }
        }
    }

    /// Tells queues again which sessions of this node have ended. To be called about once a second.
    pub fn retry_session_ends(&self) {
        let pending = self.pending_ends.all();
        for ends in pending.chunk_by(|one, other| one.0 == other.0) {
            let group = ends[0].0;
            let sessions: Vec<SessionId> = ends.iter().map(|(_, session)| *session).collect();
            if self.view.queue_by_group(group).is_some() {
                self.tell_end(group, &sessions);
            } else {
                self.pending_ends.remove_all(group);
                self.forget(group);
            }
        }
    }

    /// Acknowledges the end of a session to the session's node, once a queue led from this node has applied it.
    pub fn end_applied(&self, group: GroupId, session: SessionId) {
        if session.node == self.node {
            self.end_acknowledged(group, session);
        } else {
            let ended = SessionEnded { group, incarnation: session.incarnation, id: session.id };
            self.tell(session.node, Kind::SessionEnded(ended));
        }
    }

    /// Stops resending the end of a local session to a queue, which has acknowledged it.
    pub fn end_acknowledged(&self, group: GroupId, session: SessionId) {
        if self.pending_ends.acknowledge(group, session) {
            self.forget(group);
        }
    }

    /// Ends a failed local session, which can no longer list its queues, in all queues that it watches.
    pub fn end_failed_session(&self, session: SessionId) {
        self.close_session(session);
        let used: Vec<GroupId> = {
            let groups = self.groups();
            let used = groups.iter().filter(|(_, entry)| entry.watchers.contains(&session));
            used.map(|(group, _)| *group).collect()
        };
        for group in used {
            self.end_session_in(group, session);
        }
    }

    /// Tells the sessions of this node that use the queue to close.
    pub fn close_sessions_of_queue(&self, group: GroupId, reason: &str) {
        let groups = self.groups();
        let Some(entry) = groups.get(&group) else { return };
        let sessions = self.sessions();
        for watcher in &entry.watchers {
            if let Some(mailbox) = sessions.get(&watcher.id) {
                // The mailbox bound can be ignored: this message ends the session.
                mailbox.force_send(SessionEvent::Close { reason: reason.into() });
            }
        }
    }
}
