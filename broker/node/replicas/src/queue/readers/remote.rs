//! What a stream's leader does for *remote readers*: the consumers that a follower serves, because it
//! is on their node.
//!
//! A follower can deliver only what it knows to be committed, so the leader tells it of each commit at
//! once. And a session cannot tell an idle stream from a follower that has fallen behind or has lost
//! its reader. So the leader tells these sessions where the stream ends, once a second while it grows.

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_cluster::NodeId;
use warren_machines::base::{Effect, MessageMachine};
use warren_proto::queue::StreamEnd;
use warren_proto::queue::reply::Kind as ReplyKind;

use super::{ReaderId, unsolicited_reply};

/// How long after a change the sessions are told where the stream ends. A session then gives its
/// follower about as long again.
pub(super) const END_NOTICE_DELAY_MS: u64 = 1_000;

/// The remote readers of one stream.
#[derive(Default)]
pub(super) struct RemoteReaders {
    /// For each node: its readers, each with the number of its session's latest request.
    by_node: BTreeMap<NodeId, BTreeMap<ReaderId, u64>>,
    /// The stream's next offset when the followers were last told of a commit.
    announced_end_offset: u64,
    /// Whether a session may not know where the stream ends.
    is_notice_needed: bool,
    /// When the sessions are told.
    notice_at_ms: Option<u64>,
}

impl RemoteReaders {
    /// Records that the request with this number has left the reader to its follower. Unless it
    /// `is_credit_only`, its session may have missed a notice.
    pub(super) fn insert(&mut self, id: ReaderId, request_number: u64, is_credit_only: bool) {
        let readers = self.by_node.entry(id.session.node).or_default();
        if !is_credit_only || !readers.contains_key(&id) {
            self.is_notice_needed = true;
        }
        let latest_number = readers.entry(id).or_default();
        *latest_number = request_number.max(*latest_number);
    }

    /// Whether a request with a higher number than this has left the reader to its follower.
    pub(super) fn has_later_request(&self, id: ReaderId, request_number: u64) -> bool {
        let readers = self.by_node.get(&id.session.node);
        let latest_number = readers.and_then(|readers| readers.get(&id));
        latest_number.is_some_and(|latest| *latest > request_number)
    }

    pub(super) fn remove(&mut self, id: ReaderId) {
        if let Some(readers) = self.by_node.get_mut(&id.session.node) {
            readers.remove(&id);
            if readers.is_empty() {
                self.by_node.remove(&id.session.node);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_node.is_empty()
    }

    /// If the stream has grown to `end_offset` since the last call, returns the nodes whose followers
    /// have to be told of the commit.
    pub(super) fn take_nodes_to_tell(&mut self, end_offset: u64) -> Vec<NodeId> {
        if self.is_empty() || end_offset == self.announced_end_offset {
            return Vec::new();
        }
        self.announced_end_offset = end_offset;
        self.is_notice_needed = true;
        self.by_node.keys().copied().collect()
    }

    /// When to call [`RemoteReaders::send_due_notices`] even if nothing happens.
    pub(super) fn notice_at_ms(&self) -> Option<u64> {
        self.notice_at_ms
    }

    /// Tells the sessions where the stream ends, if that is due, and forgets the readers whose
    /// consumers have ended. Sessions on nodes for which `is_stalled` returns true are told later.
    pub(super) fn send_due_notices(
        &mut self,
        machine: &dyn MessageMachine,
        now_ms: u64,
        is_stalled: impl Fn(NodeId) -> bool,
        mut deliver: impl FnMut(Effect, Bytes),
    ) {
        if self.notice_at_ms.is_some_and(|at_ms| at_ms <= now_ms) {
            self.notice_at_ms = None;
            self.is_notice_needed = false;
            self.remove_detached(machine);

            let offset = self.announced_end_offset;
            for (&node, readers) in &self.by_node {
                if is_stalled(node) {
                    self.is_notice_needed = true;
                    continue;
                }
                let mut sessions: Vec<_> = readers.keys().map(|id| id.session).collect();
                sessions.dedup();
                for session in sessions {
                    let notice = ReplyKind::StreamEnd(StreamEnd { offset });
                    deliver(unsolicited_reply(session, notice), Bytes::new());
                }
            }
        }
        if self.is_notice_needed {
            self.notice_at_ms
                .get_or_insert(now_ms + END_NOTICE_DELAY_MS);
        }
    }

    fn remove_detached(&mut self, machine: &dyn MessageMachine) {
        self.by_node.retain(|_, readers| {
            readers.retain(|id, _| id.is_attached(machine));
            !readers.is_empty()
        });
    }
}
