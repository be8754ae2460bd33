//! Replicas and consumers as operators see them.
//!
//! A *dormant* replica is an idle one without a running actor. A *forced recovery* lets a Raft
//! group go on after it has lost its majority. The *store* is the node's storage on disk.

use std::fmt;

use serde::{Deserialize, Serialize};
use warren_cluster::group::shell::GroupShell;
use warren_cluster::group::{Role, Status};
use warren_cluster::machine::Machine;
use warren_cluster::{GroupId, NodeId};
use warren_machines::base::{
    CachedMessageCounts, Losses, MessageBalance, QueueProgress, SilentWorker,
};
use warren_proto::record::SessionId;

use crate::statistics::{Lengths, QueueGauges, is_default};

/// The role of a replica that has not been read from the store yet.
const OPENING_ROLE: &str = "opening";

/// One replica as its node sees it. Nodes of different builds exchange this, so the field names
/// must not change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Replica {
    pub group: GroupId,
    pub node: NodeId,
    /// `leader`, `follower`, `candidate`, `repairing`, `crashed`, or `opening` until the node has
    /// read the replica from disk. If an idle (dormant) queue has no leader, the replica that would
    /// be elected says `leader`.
    pub role: String,
    /// Whether the replica is idle, and has no running actor.
    pub is_dormant: bool,
    /// The group's voters, as known to this replica.
    pub voters: Vec<NodeId>,
    /// The group's learners, as known to this replica.
    pub learners: Vec<NodeId>,
    /// Whether this replica may have lost its log, and has no vote until it has caught up. Also set
    /// while it is opening.
    pub may_have_lost_log: bool,
    /// Whether this replica holds data that were salvaged from an old or damaged store, although it
    /// may have lost its log.
    pub is_salvaged: bool,
    /// Whether this replica has no vote because it repairs its log.
    pub is_repairing: bool,
    /// Whether this replica lacks entries whose repair it has postponed. It has its vote.
    #[serde(skip_serializing_if = "is_default")]
    pub has_deferred_entries: bool,
    /// What the queue has lost because its stored data were damaged.
    pub losses: Losses,
    /// Whether this replica is intact, and knows for certain that its Raft group has exactly two
    /// voters.
    pub is_pair: bool,
    /// Only for the metadata's group: the member nodes that had the data of another cluster when
    /// they last connected.
    pub foreign_nodes: Vec<NodeId>,
    /// The epoch of the latest forced recovery that this replica knows of.
    pub recovery_epoch: u64,
    /// Voters that could take over leadership immediately. Only the leader reports them.
    pub caught_up_voters: Vec<NodeId>,
    /// The term and the log positions are `None` for a transient queue.
    pub term: Option<u64>,
    pub last_index: Option<u64>,
    pub commit: Option<u64>,
    pub applied: Option<u64>,
    pub snapshot_index: Option<u64>,
    /// The whole Raft status, which only the replica's own node has.
    #[serde(skip)]
    pub raft: Option<Status>,
    /// The index of the last log entry that the message counts include; `None` if the counts say
    /// nothing about the queue's contents.
    pub counted_at: Option<u64>,
    /// The epoch of the queue's settings that this replica has applied.
    pub settings_epoch: u64,
    pub lengths: Lengths,
    /// The queue's gauges that its state machine knows: all except those of memory.
    pub gauges: QueueGauges,
    /// How many messages the queue has accepted, and how many of them were removed for each reason.
    /// The rest are still in the queue.
    pub balance: MessageBalance,
    /// How the queue's messages get on, in the cluster time. A dormant replica does not tell when the
    /// oldest ready message has arrived, but its statistics do.
    #[serde(skip_serializing_if = "is_default")]
    pub progress: QueueProgress,
    /// The few workers that have been silent for longest, and may hang.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub silent_workers: Vec<SilentWorker>,
    /// For a stream: the offsets of its oldest message and of its next one.
    pub offsets: Option<(u64, u64)>,
    /// Messages enqueued since the queue was created.
    pub published: u64,
    /// How many of the `published` messages were migrated from another broker.
    pub migrated: u64,
    /// The number of log entries that were read from disk.
    pub reads: u64,
    /// The leader's consumer utilisation, 0 to 1. It is 0 without consumers.
    pub utilisation: f64,
    pub consumers: Vec<Consumer>,
    /// The statistics that are expensive to compute; `None` unless they were requested.
    pub details: Option<ReplicaDetails>,
    /// Why the replica is down, if `role` is `crashed`.
    pub crash: Option<Crash>,
}

impl Replica {
    /// Completes this description with what the running replica `shell` knows of its Raft group:
    /// members, term and log positions.
    pub fn with_group_state<M: Machine>(self, shell: &GroupShell<M>) -> Self {
        let core = shell.core();
        let status = shell.status();
        let may_take_over =
            |voter: &NodeId| status.role == Role::Leader && core.has_caught_up(*voter);
        Self {
            voters: core.voters().to_vec(),
            caught_up_voters: core
                .voters()
                .iter()
                .copied()
                .filter(may_take_over)
                .collect(),
            learners: core.learners().to_vec(),
            may_have_lost_log: core.may_have_lost_log(),
            is_salvaged: status.is_salvaged,
            is_repairing: status.is_repairing,
            has_deferred_entries: status.has_deferred_entries,
            is_pair: core.is_intact_in_two_voter_group(),
            recovery_epoch: core.recovery_epoch(),
            ..self.with_raft_status(status)
        }
    }

    /// Converts the times of the queue's progress and of its silent workers to another clock.
    pub fn convert_times(&mut self, convert: impl Fn(u64) -> u64) {
        self.progress.convert_times(&convert);
        for worker in &mut self.silent_workers {
            worker.since_ms = convert(worker.since_ms);
        }
    }

    /// Adds the term and the log positions.
    pub fn with_raft_status(self, status: Status) -> Self {
        Self {
            term: Some(status.term),
            last_index: Some(status.last_index),
            commit: Some(status.commit_index),
            applied: Some(status.applied_index),
            snapshot_index: Some(status.snapshot_index),
            raft: Some(status),
            ..self
        }
    }

    /// The replica whose message counts are shown while a queue has no leader: the one whose counts
    /// include the latest log entry. `None` if no replica knows the queue's contents.
    pub fn with_latest_counts(replicas: &[Self]) -> Option<&Self> {
        replicas
            .iter()
            .filter(|replica| replica.counted_at.is_some())
            .max_by_key(|replica| replica.counted_at)
    }

    /// The replica that has applied most entries, among those that have neither crashed nor may
    /// have lost their log.
    pub fn most_up_to_date(replicas: &[Self]) -> Option<&Self> {
        replicas
            .iter()
            .filter(|replica| !replica.may_have_lost_log && replica.crash.is_none())
            .max_by_key(|replica| replica.applied)
    }

    /// Whether this replica is open, and is neither being restored nor being repaired.
    pub fn has_vote(&self) -> bool {
        !self.may_have_lost_log && !self.is_repairing
    }

    /// Whether this replica has its vote, and every applied entry that its queue still needs.
    pub fn is_intact(&self) -> bool {
        self.has_vote() && !self.has_deferred_entries
    }

    /// Whether a forced recovery, after the loss of the majority, could continue the group from
    /// this replica.
    pub fn can_be_recovery_survivor(&self) -> bool {
        (!self.may_have_lost_log || self.is_salvaged) && self.last_index.is_some()
    }

    /// The description of a replica that has not been read from the store yet.
    pub fn opening(group: GroupId, node: NodeId) -> Self {
        Self {
            group,
            node,
            role: OPENING_ROLE.to_owned(),
            may_have_lost_log: true,
            ..Self::default()
        }
    }

    /// Whether the replica has not been read from the store yet, so that its log may be intact or
    /// lost.
    pub fn is_opening(&self) -> bool {
        self.role == OPENING_ROLE
    }
}

/// Why a replica has crashed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Crash {
    /// The panic's message and source location.
    pub reason: String,
    /// The log entry on which it crashed; `None` if it did not crash while it applied an entry.
    pub entry: Option<u64>,
}

impl fmt::Display for Crash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.entry {
            Some(entry) => write!(f, "log entry {entry}: {}", self.reason),
            None => f.write_str(&self.reason),
        }
    }
}

/// Statistics that require a scan of the queue's messages.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaDetails {
    /// The timestamp property of the oldest message, in seconds.
    pub head_timestamp: Option<u64>,
    /// How long the oldest message has been in the queue.
    pub head_age_ms: Option<u64>,
    /// Messages in memory; `None` for a stream.
    pub cached: Option<CachedMessageCounts>,
    /// Approximate memory of this replica, in bytes.
    pub memory: u64,
}

/// A consumer as operators see it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Consumer {
    pub session: SessionId,
    pub channel: u32,
    pub tag: String,
    pub no_ack: bool,
    pub exclusive: bool,
    pub prefetch: u32,
    /// The consumer is an AMQP 1.0 link that cannot get a message now.
    pub lacks_link_credit: bool,
    /// Whether the consumer waits because another one is the single active consumer.
    pub waits: bool,
    /// Whether the consumer is a member of one of a stream's consumer groups.
    pub is_member: bool,
    /// Deliveries that the consumer has not settled.
    pub unsettled: u64,
    /// The consumer's arguments, as an encoded table: a decoded one takes far more memory.
    pub arguments: Vec<u8>,
}
