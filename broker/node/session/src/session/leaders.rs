//! Finds the leaders of the queues that a session uses, and sends the session's batches to them.
//!
//! The *directory* is this node's knowledge of where queues, sessions and leaders are. A *round* is
//! an interval of time in which the other nodes are asked at most once for a queue's leader. A
//! *dormant* queue is an idle one whose replicas run no actor.

use std::collections::hash_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use warren_cluster::{GroupId, NodeId};
use warren_directory::directory::{Directory, Inbound, Leader, NotSent, SessionEvent};
use warren_directory::metrics::METRICS;
use warren_machines::metadata::View;
use warren_proto::Backoff;
use warren_proto::queue::Resync;
use warren_proto::record::SessionId;
use warren_proto::version;

use super::BatchSender;

/// The minimum time between two requests to the other nodes for a queue's unknown leader. An
/// interval of this length is called a round.
const LOOKUP_ROUND_DURATION_MS: u64 = 250;
/// The pause between two requests for a queue's unknown leader, in rounds.
const LOOKUP_BACKOFF_ROUNDS: Backoff = Backoff { first: 1, max: 8 };

/// The leaders of the queues that a session uses, as far as this node knows them.
pub struct LeaderCache {
    directory: Arc<Directory>,
    metadata_view: View,
    session: SessionId,
    /// The leaders by group id. The session watches each of these queues in the directory, which
    /// reports leader changes.
    known_leaders: FxHashMap<GroupId, Leader>,
    /// Queues that were deleted before the session began to watch them. The directory does not
    /// report those deletions.
    deleted_queues: Vec<GroupId>,
    /// The queues whose leader is needed but unknown.
    leader_searches: FxHashMap<GroupId, LeaderSearch>,
    /// The number of the current round. It ends with the first tick after
    /// [`LOOKUP_ROUND_DURATION_MS`].
    lookup_round: u64,
    round_started_at_ms: u64,
}

/// The back-off for asking the other nodes for one queue's leader.
struct LeaderSearch {
    /// The first round in which the other nodes may be asked again.
    due_round: u64,
    /// How many rounds to pause after the next request.
    backoff_rounds: u64,
}

impl LeaderSearch {
    fn starting_in_round(due_round: u64) -> Self {
        Self {
            due_round,
            backoff_rounds: LOOKUP_BACKOFF_ROUNDS.first,
        }
    }
}

impl LeaderCache {
    /// Starts with no known leaders. A queue's leader is looked up when a batch is sent to the
    /// queue.
    pub fn new(directory: Arc<Directory>, metadata_view: View, session: SessionId) -> Self {
        Self {
            directory,
            metadata_view,
            session,
            known_leaders: FxHashMap::default(),
            deleted_queues: Vec::new(),
            leader_searches: FxHashMap::default(),
            lookup_round: 0,
            round_started_at_ms: 0,
        }
    }

    /// Starts a new round once `LOOKUP_ROUND_DURATION_MS` has passed, which allows asking the other
    /// nodes for unknown leaders again. To be called regularly.
    pub fn on_tick(&mut self, now_ms: u64) {
        if now_ms >= self.round_started_at_ms + LOOKUP_ROUND_DURATION_MS {
            self.lookup_round += 1;
            self.round_started_at_ms = now_ms;
        }
    }

    /// Updates the known leaders from an event, before the session gets it.
    pub fn update_from_event(&mut self, event: &SessionEvent) {
        match event {
            SessionEvent::LeaderChanged { group, leader } => {
                self.set_leader(*group, leader.clone())
            }
            SessionEvent::QueueDeleted { group } => self.remove_queue(*group),
            _ => {}
        }
    }

    /// Records that a queue has a new leader, or none.
    pub fn set_leader(&mut self, group: GroupId, leader: Leader) {
        self.known_leaders.insert(group, leader);
        self.leader_searches.remove(&group);
    }

    /// Removes the cached leader of a deleted queue, and ends any search for it.
    pub fn remove_queue(&mut self, group: GroupId) {
        self.known_leaders.remove(&group);
        self.leader_searches.remove(&group);
    }

    /// Returns the queues that turned out to be deleted when the session began to watch them, and
    /// stops watching them. To be called each time the session has handled its input and events.
    pub fn take_deleted_queues(&mut self) -> Vec<GroupId> {
        let deleted = std::mem::take(&mut self.deleted_queues);
        for group in &deleted {
            self.remove_queue(*group);
            self.directory.unwatch_leader(*group, self.session);
        }
        deleted
    }

    /// The leader of a queue. At the first use, the session subscribes to the queue's leader
    /// changes in the node's directory.
    fn get_or_watch_leader(&mut self, group: GroupId) -> &Leader {
        let vacant = match self.known_leaders.entry(group) {
            Entry::Occupied(known) => return known.into_mut(),
            Entry::Vacant(vacant) => vacant,
        };
        let leader = self.directory.watch_leader(group, self.session);
        if matches!(leader, Leader::Unknown) {
            // The directory has just asked the other nodes, so this round needs no further request.
            self.leader_searches.insert(
                group,
                LeaderSearch::starting_in_round(self.lookup_round + 1),
            );
        }
        if !self.metadata_view.catalog().has_queue(group) {
            self.deleted_queues.push(group);
        }
        vacant.insert(leader)
    }
}

impl BatchSender for LeaderCache {
    fn send(&mut self, group: GroupId, batch: Bytes) -> Result<(), NotSent> {
        let directory = Arc::clone(&self.directory);
        let leader = self.get_or_watch_leader(group);
        if !matches!(leader, Leader::Unknown) {
            return directory.send_batch(group, leader, batch);
        }

        // A dormant queue elects a leader only when it is asked for one.
        let search = self
            .leader_searches
            .entry(group)
            .or_insert_with(|| LeaderSearch::starting_in_round(0));
        if search.due_round <= self.lookup_round {
            search.due_round = self.lookup_round + search.backoff_rounds;
            search.backoff_rounds = LOOKUP_BACKOFF_ROUNDS.delay_after(search.backoff_rounds);
            directory.query_leader(group, false);
        }
        Err(NotSent::NoLeader)
    }

    fn leader_node(&self, group: GroupId) -> Option<NodeId> {
        match self.known_leaders.get(&group)? {
            Leader::Unknown => None,
            Leader::Local(_) => Some(self.session.node),
            Leader::Remote(node) => Some(*node),
        }
    }

    fn has_local_follower(&self, group: GroupId) -> bool {
        let this_node = self.session.node;
        // A leader of release 0.1.0 does not tell a session when its follower has fallen behind.
        let may_have_old_leader =
            self.metadata_view.catalog().format_version() < version::STREAM_PROTOCOL;
        if may_have_old_leader || self.leader_node(group) == Some(this_node) {
            return false;
        }
        // A follower on a sick disk falls behind.
        let queue = self.metadata_view.queue_by_group(group);
        queue.is_some_and(|queue| queue.replicas().contains(&this_node))
            && !self.directory.is_disk_sick(this_node)
    }

    fn lacks_quorum(&self, group: GroupId) -> bool {
        let Some(queue) = self.metadata_view.queue_by_group(group) else {
            return false;
        };
        let replicas = queue.replicas();
        let reachable = self.directory.reachable_nodes();
        let reachable_count = replicas
            .iter()
            .filter(|node| reachable.contains(node))
            .count();
        let has_majority = 2 * reachable_count > replicas.len();
        !has_majority
    }

    fn resync(&mut self, group: GroupId, mut request: Resync) {
        let directory = Arc::clone(&self.directory);
        METRICS.local_deliveries.inc_by(request.delivered_locally);
        if let Some(local) = request.split_off_local_consumers() {
            directory.try_send_to_group(group, Inbound::Resync(local));
        }
        let leader = self.get_or_watch_leader(group);
        if !matches!(leader, Leader::Unknown) {
            directory.request_resync(group, leader, request);
            return;
        }

        // A session that only consumes sends no batches, so nothing else would look for the leader.
        // The search only begins when the resync is repeated, because a queue that is not dormant
        // announces its next leader by itself.
        match self.leader_searches.entry(group) {
            Entry::Occupied(_) => directory.query_leader(group, true),
            Entry::Vacant(vacant) => {
                vacant.insert(LeaderSearch::starting_in_round(0));
            }
        }
    }
}
