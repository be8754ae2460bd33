//! Replicas and consumers as operators see them.

use warren_cluster::group::Status;
use warren_cluster::{GroupId, NodeId};
use warren_core::queue::machine::{Cached, ConsumerRow, Losses, Stats};
use warren_proto::queue;
use warren_proto::record::SessionId;

/// A queue's replica as operators see it.
#[derive(Clone, Debug, Default)]
pub struct Description {
    /// The queue's group id.
    pub group: GroupId,
    /// The node that has this replica.
    pub node: NodeId,
    /// `leader`, `follower`, `candidate`, `repairing` or `crashed`.
    pub role: &'static str,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The replica's Raft status; `None` for a transient queue.
    pub raft: Option<Status>,
    /// The voters of its group, as this replica knows them; none for a transient queue.
    pub voters: Vec<NodeId>,
    /// The learners of its group, as this replica knows them.
    pub learners: Vec<NodeId>,
    /// Whether this replica may have lost its log, and has no vote until it has caught up.
    pub may_have_lost_log: bool,
    /// Whether the group has two voters, and no third one can have been added without this replica's knowledge.
    pub is_pair: bool,
    /// For the metadata: the members that had the data of another cluster when they last connected.
    pub foreign_nodes: Vec<NodeId>,
    /// The epoch of the group's latest forced recovery; 0 if there was none.
    pub recovery_epoch: u64,
    /// The voters that have caught up and could take over leadership at once, in the leader's view.
    pub caught_up_voters: Vec<NodeId>,
    /// The statistics of the queue's state machine.
    pub stats: Stats,
    /// What the queue has lost to damage.
    pub losses: Losses,
    /// The queue's consumers.
    pub consumers: Vec<ConsumerDescription>,
    /// The leader's consumer utilisation, 0 to 1.
    pub utilisation: f64,
    /// Log entries that were read from disk.
    pub reads: u64,
    /// The statistics that are expensive to compute; `None` unless they were requested.
    pub details: Option<Details>,
    /// Why the replica is down.
    pub crash: Option<Crash>,
}

/// Why a replica has crashed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Crash {
    /// The panic's message and source location.
    pub reason: String,
    /// The log entry on which it crashed; `None` if it did not crash while it applied an entry.
    pub entry: Option<u64>,
}

/// Statistics that require a scan of the queue's messages.
#[derive(Clone, Copy, Debug, Default)]
pub struct Details {
    /// The timestamp property of the oldest message, in seconds.
    pub head_timestamp: Option<u64>,
    /// How long the oldest message has been in the queue.
    pub head_age_ms: Option<u64>,
    /// Messages in memory; `None` for a stream.
    pub cached: Option<Cached>,
    /// Approximate memory of this replica, in bytes.
    pub memory: u64,
}

/// A consumer as operators see it.
#[derive(Clone, Debug)]
pub struct ConsumerDescription {
    /// The consumer's session.
    pub session: SessionId,
    /// The command that started the consumer.
    pub attach: queue::Attach,
    /// Unsettled deliveries.
    pub unsettled: u64,
    /// Whether the consumer could get a message now.
    pub has_credit: bool,
    /// Whether the consumer gets deliveries. False while another one is the single active consumer.
    pub is_active: bool,
}

impl From<ConsumerRow<'_>> for ConsumerDescription {
    fn from(row: ConsumerRow<'_>) -> Self {
        Self {
            session: row.session,
            attach: row.attach.clone(),
            unsettled: row.unsettled,
            has_credit: row.has_credit,
            is_active: row.is_active,
        }
    }
}
