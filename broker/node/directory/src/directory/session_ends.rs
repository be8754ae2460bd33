//! Ends this node's sessions: tells their queues, and retries until each queue has acknowledged the
//! end.
//!
//! ```text
//! session's node:  end_session_in, retry_session_ends ──SessionDown──▶ queue's leader
//!                  end_acknowledged ◀──SessionEnded── end_applied ◀─── queue's machine
//! ```
//!
//! Until a queue has applied the end, it keeps the session's consumers and unsettled deliveries.
//!
//! A *notice* tells one queue that one session has ended. A *retry* is one call of
//! `Directory::retry_session_ends`, about once a second. A session's *window* limits how many of
//! its notices are under way at a time.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use warren_cluster::GroupId;
use warren_proto::node::{SessionEnded, node_message::Kind};
use warren_proto::record::{Command, SessionId, system};

use super::{Directory, FANOUT_WIDTH, SessionEvent};

/// The maximum number of pending "session ended" notices.
const PENDING_ENDS_MAX: usize = 65_536;
/// The longest pause between two repetitions of a "session ended" notice, in retries (about a
/// second each). Until that pause is reached, a notice is repeated at its first, second and fourth
/// retry, and so on.
const RETRIES_PAUSE_MAX: u32 = 8;
/// How many "session ended" notices of one session may be under way at a time. The window is small
/// because few clients wait for these notices, while other clients' commands wait behind them.
const WINDOW: usize = FANOUT_WIDTH / 4;
/// After this many retries (about a second each), an unacknowledged "session ended" notice no
/// longer counts against the [`WINDOW`]. Queues that are down must not keep the other queues from
/// learning of the end.
const STALLED_AGE: u8 = 2;

/// A "session ended" notice: the queue that it is for, and the session.
type PendingEnd = (GroupId, SessionId);

/// The "session ended" notices that queues have not acknowledged yet.
#[derive(Default)]
pub(super) struct PendingEnds(Mutex<Notices>);

#[derive(Default)]
struct Notices {
    sent: BTreeMap<PendingEnd, SentNotice>,
    /// For each ended session that has used more than [`WINDOW`] queues: the queues that were not
    /// told of its end yet. No list is empty.
    waiting: BTreeMap<SessionId, VecDeque<GroupId>>,
}

/// How long a "session ended" notice has waited for the queue's acknowledgement.
#[derive(Default)]
struct SentNotice {
    /// The number of retries since the notice was first sent, or since a connection between nodes
    /// was last reset.
    retries: u32,
    /// The number of retries since the notice was first sent.
    age: u8,
}

impl SentNotice {
    /// Whether the current retry repeats the notice. The pauses grow exponentially.
    fn is_due(&self) -> bool {
        self.retries.is_power_of_two() || self.retries.is_multiple_of(RETRIES_PAUSE_MAX)
    }

    /// Whether the notice counts against its session's [`WINDOW`].
    fn is_in_window(&self) -> bool {
        self.age < STALLED_AGE
    }
}

/// What follows from the removal of an acknowledged notice.
#[derive(Debug, PartialEq, Eq)]
struct Removal {
    /// Whether no other notice is pending for the same queue.
    was_last_of_queue: bool,
    /// The next queue to tell of the session's end, now that the acknowledged notice has left the
    /// window.
    next_queue: Option<GroupId>,
}

/// The "session ended" notices that one periodic retry has to send.
#[derive(Default)]
struct Retry {
    /// The notices to send again, sorted by queue.
    to_repeat: Vec<PendingEnd>,
    /// The notices to send for the first time, for which their sessions' windows have room now.
    to_begin: Vec<PendingEnd>,
}

impl Notices {
    /// The sessions whose end was sent to the queue `group`, and is not acknowledged.
    fn sessions_of(&self, group: GroupId) -> impl Iterator<Item = SessionId> {
        self.sent
            .range((group, SessionId::SYSTEM)..)
            .take_while(move |((other_group, _), _)| *other_group == group)
            .map(|((_, session), _)| *session)
    }

    /// Removes and returns the next queue that has yet to be told of the end of `session`.
    fn pop_waiting(&mut self, session: SessionId) -> Option<GroupId> {
        let groups = self.waiting.get_mut(&session)?;
        let next = groups.pop_front();
        assert!(
            next.is_some(),
            "a session's list of waiting queues is empty"
        );
        if groups.is_empty() {
            self.waiting.remove(&session);
        }
        next
    }
}

impl PendingEnds {
    /// Records that a queue has yet to acknowledge the end of a session, unless
    /// [`PENDING_ENDS_MAX`] such notices are pending already.
    fn insert(&self, group: GroupId, session: SessionId) {
        let mut notices = self.0.lock();
        if notices.sent.len() < PENDING_ENDS_MAX {
            notices.sent.insert((group, session), SentNotice::default());
        }
    }

    /// Whether the queue has yet to acknowledge the end of any session.
    pub(super) fn has_any(&self, group: GroupId) -> bool {
        self.0.lock().sessions_of(group).next().is_some()
    }

    /// Makes the next retry repeat all "session ended" notices, because some may have been lost.
    pub(super) fn reset_backoff(&self) {
        let mut notices = self.0.lock();
        for notice in notices.sent.values_mut() {
            notice.retries = 0;
        }
    }

    /// Removes an acknowledged notice. Returns `None` if it was not pending.
    fn remove(&self, group: GroupId, session: SessionId) -> Option<Removal> {
        let mut notices = self.0.lock();
        let notice = notices.sent.remove(&(group, session))?;
        let was_last_of_queue = notices.sessions_of(group).next().is_none();
        let next_queue = if notice.is_in_window() {
            notices.pop_waiting(session)
        } else {
            None
        };
        Some(Removal {
            was_last_of_queue,
            next_queue,
        })
    }

    /// Ages all sent notices by one retry, and returns the notices to send now.
    fn retry(&self) -> Retry {
        let mut notices = self.0.lock();
        let mut retry = Retry::default();
        let mut window_room: BTreeMap<SessionId, usize> = notices
            .waiting
            .keys()
            .map(|session| (*session, WINDOW))
            .collect();

        for (&(group, session), notice) in &mut notices.sent {
            notice.retries = notice.retries.wrapping_add(1);
            notice.age = notice.age.saturating_add(1);
            if notice.is_due() {
                retry.to_repeat.push((group, session));
            }
            if notice.is_in_window()
                && let Some(room) = window_room.get_mut(&session)
            {
                *room = room.saturating_sub(1);
            }
        }

        for (session, room) in window_room {
            for _ in 0..room {
                let Some(group) = notices.pop_waiting(session) else {
                    break;
                };
                retry.to_begin.push((group, session));
            }
        }
        retry
    }
}

impl Directory {
    /// Tells the queues `groups` that a session of this node has ended. A few are told at once, and
    /// each of the others when an earlier one has acknowledged the end or has stalled.
    pub fn end_session(&self, groups: impl IntoIterator<Item = GroupId>, session: SessionId) {
        let mut groups: VecDeque<GroupId> = groups.into_iter().collect();
        if groups.len() > WINDOW {
            let later_groups = groups.split_off(WINDOW);
            self.pending_ends
                .0
                .lock()
                .waiting
                .insert(session, later_groups);
        }
        for group in groups {
            self.end_session_in(group, session);
        }
    }

    /// Tells a queue that a session of this node has ended, and unsubscribes the session from its
    /// leader changes.
    ///
    /// The notice is resent until the queue acknowledges it. If too many notices are pending
    /// already, the queue's leader finds the ended session when it next compares its sessions with
    /// this node.
    pub fn end_session_in(&self, group: GroupId, session: SessionId) {
        self.pending_ends.insert(group, session);
        self.send_session_ends(group, &[session]);
        self.unwatch(group, session);
    }

    /// Sends a queue's unacknowledged "session ended" notices again, to its new leader.
    pub(super) fn resend_session_ends(&self, group: GroupId) {
        let sessions: Vec<SessionId> = self.pending_ends.0.lock().sessions_of(group).collect();
        if !sessions.is_empty() {
            self.send_session_ends(group, &sessions);
        }
    }

    /// Sends the queue's leader a "session ended" notice for each of `sessions`. Stops at the first
    /// notice that cannot be sent.
    fn send_session_ends(&self, group: GroupId, sessions: &[SessionId]) {
        let mut groups = self.groups.lock();
        // This recreates the directory's record of the group, if it was removed with its last
        // watching session.
        let record = self.record_of(&mut groups, group);
        let leader = self.resolve_leader(record);
        drop(groups);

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
        let retry = self.pending_ends.retry();
        for (group, session) in retry.to_begin {
            self.end_session_in(group, session);
        }

        for notices in retry
            .to_repeat
            .chunk_by(|(group, _), (next_group, _)| group == next_group)
        {
            let (group, _) = notices[0];
            let sessions: Vec<SessionId> = notices.iter().map(|(_, session)| *session).collect();
            if self.view.queue_by_group(group).is_some() {
                self.send_session_ends(group, &sessions);
            } else {
                // A deleted queue will never acknowledge its notices.
                for session in sessions {
                    self.end_acknowledged(group, session);
                }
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
        let Some(removal) = self.pending_ends.remove(group, session) else {
            return;
        };
        if removal.was_last_of_queue {
            self.remove_record_if_unused(group);
        }
        if let Some(next_queue) = removal.next_queue {
            self.end_session_in(next_queue, session);
        }
    }

    /// Closes a session of this node that has panicked, and so can no longer list its queues. Tells
    /// all queues whose leader changes it has subscribed to that it has ended.
    pub fn end_failed_session(&self, session: SessionId) {
        self.close_session(session);
        let watched_groups: Vec<GroupId> = self
            .groups
            .lock()
            .iter()
            .filter(|(_, entry)| entry.watchers.contains(&session))
            .map(|(group, _)| *group)
            .collect();
        self.end_session(watched_groups, session);
    }

    /// Tells the sessions of this node that use the queue to close.
    pub fn close_sessions_of_queue(&self, group: GroupId, reason: &str) {
        let groups = self.groups.lock();
        let Some(entry) = groups.get(&group) else {
            return;
        };
        // The mailbox bound can be ignored: this message ends the session.
        self.force_send_to_watchers(&entry.watchers, || SessionEvent::Close {
            reason: reason.into(),
        });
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
        for group in 0..window {
            ends.insert(group, session);
        }
        ends.0
            .lock()
            .waiting
            .insert(session, (window..100 * window).collect());
        assert_eq!(ends.retry().to_begin, []);
        let next = ends.retry().to_begin;
        assert_eq!(next.len(), WINDOW);
        for (group, session) in next {
            ends.insert(group, session);
        }
        assert_eq!(
            ends.remove(0, session),
            Some(Removal {
                was_last_of_queue: true,
                next_queue: None
            }),
            "it has left the window"
        );
        assert_eq!(ends.retry().to_begin, []);
        assert_eq!(
            ends.remove(window, session),
            Some(Removal {
                was_last_of_queue: true,
                next_queue: Some(2 * window)
            })
        );
    }
}
