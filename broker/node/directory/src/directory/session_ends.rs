//! Ends this node's sessions: tells their queues, and retries until each queue has acknowledged the
//! end.
//!
//! ```text
//! session's node:  end_session_in, retry_session_ends ──SessionDown──▶ queue's leader
//!                  end_acknowledged ◀──SessionEnded── end_applied ◀─── queue's machine
//! ```
//!
//! Until a queue has applied the end, it keeps the session's consumers and unsettled deliveries.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use warren_cluster::GroupId;
use warren_proto::node::{SessionEnded, node_message::Kind};
use warren_proto::record::{Command, SessionId, system};

use super::{Directory, FANOUT_WIDTH, SessionEvent};

/// The maximum number of pending "session ended" notices.
const PENDING_ENDS_MAX: usize = 65_536;
/// A notice is repeated at its first, second and fourth retry, and so on. From this one on, the
/// pause stays the same.
const RETRIES_PAUSE_MAX: u32 = 8;
/// How many notices of one session are under way. Few clients wait for them, and others wait behind
/// them.
const WINDOW: usize = FANOUT_WIDTH / 4;
/// At this retry a notice leaves the window: queues that are down must not keep the session alive
/// in the others.
const STALLED_AGE: u8 = 2;

/// A "session ended" notice: the queue that it is for, and the session.
type PendingEnd = (GroupId, SessionId);

/// The "session ended" notices that queues have not acknowledged yet.
#[derive(Default)]
pub(super) struct PendingEnds(Mutex<Ends>);

/// How many retries a notice has seen: since it may last have been lost, and in all.
#[derive(Default)]
struct Sent {
    retries: u32,
    age: u8,
}

#[derive(Default)]
struct Ends {
    sent: BTreeMap<PendingEnd, Sent>,
    /// The further queues of the sessions that have used more than [`WINDOW`]. No list is empty.
    waiting: BTreeMap<SessionId, VecDeque<GroupId>>,
}

impl Ends {
    fn sessions(&self, group: GroupId) -> impl Iterator<Item = SessionId> {
        let from_group = self.sent.range((group, SessionId::SYSTEM)..);
        from_group.map_while(move |((other, session), _)| (*other == group).then_some(*session))
    }

    fn next_waiting(&mut self, session: SessionId) -> Option<GroupId> {
        let groups = self.waiting.get_mut(&session)?;
        let next = groups.pop_front();
        if groups.is_empty() {
            self.waiting.remove(&session);
        }
        next
    }
}

impl PendingEnds {
    fn lock(&self) -> MutexGuard<'_, Ends> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a notice, unless [`PENDING_ENDS_MAX`] are pending.
    fn insert(&self, group: GroupId, session: SessionId) {
        let mut ends = self.lock();
        if ends.sent.len() < PENDING_ENDS_MAX {
            ends.sent.insert((group, session), Sent::default());
        }
    }

    /// Whether a notice for the queue is pending.
    pub(super) fn has_any(&self, group: GroupId) -> bool {
        self.lock().sessions(group).next().is_some()
    }

    /// Makes the next retry repeat all notices, because some may have been lost.
    pub(super) fn hurry(&self) {
        self.lock()
            .sent
            .values_mut()
            .for_each(|sent| sent.retries = 0);
    }

    /// Removes a notice, if it is pending. Returns whether it was the queue's last, and the queue
    /// that takes its place.
    fn remove(&self, group: GroupId, session: SessionId) -> Option<(bool, Option<GroupId>)> {
        let mut ends = self.lock();
        let is_in_window = ends.sent.remove(&(group, session))?.age < STALLED_AGE;
        let is_last = ends.sessions(group).next().is_none();
        Some((
            is_last,
            is_in_window.then(|| ends.next_waiting(session)).flatten(),
        ))
    }

    /// The notices to repeat at this retry, sorted by queue, and those to send for the first time.
    fn retry(&self) -> (Vec<PendingEnd>, Vec<PendingEnd>) {
        let mut ends = self.lock();
        let mut room = BTreeMap::from_iter(ends.waiting.keys().map(|session| (*session, WINDOW)));
        let mut due = Vec::new();
        let mut next = Vec::new();
        for (end, Sent { retries, age }) in &mut ends.sent {
            *retries = retries.wrapping_add(1);
            *age = age.saturating_add(1);
            due.extend(
                (retries.is_power_of_two() || retries.is_multiple_of(RETRIES_PAUSE_MAX))
                    .then_some(*end),
            );
            room.entry(end.1)
                .and_modify(|room| *room = room.saturating_sub((*age < STALLED_AGE).into()));
        }
        for (session, room) in room {
            next.extend((0..room).map_while(|_| Some((ends.next_waiting(session)?, session))));
        }
        (due, next)
    }
}

impl Directory {
    /// Calls [`Directory::end_session_in`] for each of a session's queues, for a few of them at a
    /// time.
    pub fn end_session(&self, groups: impl IntoIterator<Item = GroupId>, session: SessionId) {
        let mut first = VecDeque::from_iter(groups);
        if first.len() > WINDOW {
            self.pending_ends
                .lock()
                .waiting
                .insert(session, first.split_off(WINDOW));
        }
        first
            .into_iter()
            .for_each(|group| self.end_session_in(group, session));
    }

    /// Tells a queue that a session of this node has ended, and unsubscribes the session from its
    /// leader changes.
    ///
    /// The notice is resent until the queue acknowledges it. If too many notices are pending
    /// already, the queue's leader finds the ended session when it next compares its sessions with
    /// this node.
    pub fn end_session_in(&self, group: GroupId, session: SessionId) {
        self.pending_ends.insert(group, session);
        self.tell_end(group, &[session]);
        self.unwatch(group, session);
    }

    /// Sends a queue's pending notices to its new leader.
    pub(super) fn repeat_ends(&self, group: GroupId) {
        let sessions = Vec::from_iter(self.pending_ends.lock().sessions(group));
        if !sessions.is_empty() {
            self.tell_end(group, &sessions);
        }
    }

    fn tell_end(&self, group: GroupId, sessions: &[SessionId]) {
        let leader = {
            let mut groups = self.groups();
            // Recreate the directory's record of the group, which may have been removed with its
            // last watching session.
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
        let (pending, next) = self.pending_ends.retry();
        next.into_iter()
            .for_each(|(group, session)| self.end_session_in(group, session));
        for ends in pending.chunk_by(|one, other| one.0 == other.0) {
            let group = ends[0].0;
            let sessions: Vec<SessionId> = ends.iter().map(|(_, session)| *session).collect();
            if self.view.queue_by_group(group).is_some() {
                self.tell_end(group, &sessions);
            } else {
                sessions
                    .into_iter()
                    .for_each(|session| self.end_acknowledged(group, session));
            }
        }
    }

    /// Acknowledges the end of a session to the session's node, once a queue led from this node has
    /// applied it.
    pub fn end_applied(&self, group: GroupId, session: SessionId) {
        if session.node == self.node {
            self.end_acknowledged(group, session);
        } else {
            let ended = SessionEnded {
                group,
                incarnation: session.incarnation,
                id: session.id,
            };
            self.tell(session.node, Kind::SessionEnded(ended));
        }
    }

    /// Stops resending the end of a local session to a queue, which has acknowledged it.
    pub fn end_acknowledged(&self, group: GroupId, session: SessionId) {
        let Some((is_last, next)) = self.pending_ends.remove(group, session) else {
            return;
        };
        if is_last {
            self.forget(group);
        }
        next.into_iter()
            .for_each(|group| self.end_session_in(group, session));
    }

    /// Ends a failed local session, which can no longer list its queues, in all queues that it
    /// watches.
    pub fn end_failed_session(&self, session: SessionId) {
        self.close_session(session);
        let used: Vec<GroupId> = {
            let groups = self.groups();
            let used = groups
                .iter()
                .filter(|(_, entry)| entry.watchers.contains(&session));
            used.map(|(group, _)| *group).collect()
        };
        self.end_session(used, session);
    }

    /// Tells the sessions of this node that use the queue to close.
    pub fn close_sessions_of_queue(&self, group: GroupId, reason: &str) {
        let groups = self.groups();
        let Some(entry) = groups.get(&group) else {
            return;
        };
        let sessions = self.sessions();
        for watcher in &entry.watchers {
            if let Some(mailbox) = sessions.get(&watcher.id) {
                // The mailbox bound can be ignored: this message ends the session.
                mailbox.force_send(SessionEvent::Close {
                    reason: reason.into(),
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_passes_queues_that_are_down_and_does_not_grow() {
        let ends = PendingEnds::default();
        let session = SessionId {
            node: 1,
            incarnation: 1,
            id: 1,
        };
        let window = WINDOW as u64;
        (0..window).for_each(|group| ends.insert(group, session));
        ends.lock()
            .waiting
            .insert(session, (window..100 * window).collect());
        assert_eq!(ends.retry().1, []);
        let next = ends.retry().1;
        assert_eq!(next.len(), WINDOW);
        next.into_iter()
            .for_each(|(group, session)| ends.insert(group, session));
        assert_eq!(
            ends.remove(0, session),
            Some((true, None)),
            "it has left the window"
        );
        assert_eq!(ends.retry().1, []);
        assert_eq!(ends.remove(window, session), Some((true, Some(2 * window))));
    }
}
