//! Sends a session's batches to the leaders of its queues.

use std::sync::Arc;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use warren_directory::directory::{Directory, Leader, NotSent, SessionEvent};
use warren_machines::metadata::View;
use warren_proto::queue::Resync;
use warren_proto::record::SessionId;

use super::BatchSender;

/// Minimum time between two requests to the other nodes for unknown leaders.
const ASK_MS: u64 = 250;

/// The leaders of the queues that a session uses, as far as this node knows them.
pub struct Leaders {
    directory: Arc<Directory>,
    view: View,
    session: SessionId,
    /// The leaders by group id. The session watches each of these queues in the directory, which reports leader
    /// changes.
    known: FxHashMap<u64, Leader>,
    /// Queues that were deleted before the session watched them. The directory does not report those.
    gone: Vec<u64>,
    /// Whether this turn may ask the other nodes for the leaders of queues.
    may_ask: bool,
    asked_ms: u64,
}

impl Leaders {
    /// Starts with no known leaders. A queue's leader is looked up when a batch is sent to the queue.
    pub fn new(directory: Arc<Directory>, view: View, session: SessionId) -> Self {
        Self { directory, view, session, known: FxHashMap::default(), gone: Vec::new(), may_ask: false, asked_ms: 0 }
    }

    /// To be called regularly: allows asking other nodes for unknown leaders again.
    pub fn on_tick(&mut self, now_ms: u64) {
        if now_ms >= self.asked_ms + ASK_MS {
            self.may_ask = true;
            self.asked_ms = now_ms;
        }
    }

    /// Takes note of an event before the session gets it.
    pub fn observe(&mut self, event: &SessionEvent) {
        match event {
            SessionEvent::Leader { group, leader } => self.moved(*group, leader.clone()),
            SessionEvent::QueueGone { group } => self.forget(*group),
            _ => {}
        }
    }

    /// Records that a queue has a new leader, or none.
    pub fn moved(&mut self, group: u64, leader: Leader) {
        self.known.insert(group, leader);
    }

    /// Forgets the leader of a deleted queue.
    pub fn forget(&mut self, group: u64) {
        self.known.remove(&group);
    }

    /// Ends a turn. Returns the queues that were found to be deleted.
    pub fn end_turn(&mut self) -> Vec<u64> {
        self.may_ask = false;
        let gone = std::mem::take(&mut self.gone);
        for group in &gone {
            self.known.remove(group);
            self.directory.unwatch(*group, self.session);
        }
        gone
    }

    fn leader(&mut self, group: u64) -> &Leader {
        let Self { directory, view, gone, session, .. } = self;
        self.known.entry(group).or_insert_with(|| {
            let leader = directory.watch(group, *session);
            if !view.catalog().has_queue(group) {
                gone.push(group);
            }
            leader
        })
    }
}

impl BatchSender for Leaders {
    fn send(&mut self, group: u64, batch: Bytes) -> Result<(), NotSent> {
        let may_ask = self.may_ask;
        let directory = Arc::clone(&self.directory);
        let leader = self.leader(group);
        if matches!(leader, Leader::Unknown) && !may_ask {
            return Err(NotSent::NoLeader);
        }
        directory.send(group, leader, batch)
    }

    fn leader_node(&self, group: u64) -> Option<u64> {
        match self.known.get(&group)? {
            Leader::Unknown => None,
            Leader::Local(_) => Some(self.session.node),
            Leader::Remote(node) => Some(*node),
        }
    }

    fn resync(&mut self, group: u64, request: Resync) {
        let may_ask = self.may_ask;
        let directory = Arc::clone(&self.directory);
        match self.leader(group) {
            // A session that only consumes sends no batches, so nothing else would look for the leader.
            Leader::Unknown if may_ask => directory.ask(group),
            leader => directory.resync(group, leader, request),
        }
    }
}
