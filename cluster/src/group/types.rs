//! A group's options, events, effects and errors.
//!
//! The *machine* is the group's replicated state machine, and the *shell* carries out the replica's
//! IO. A *live* entry is an applied one whose payload the machine still needs. A replica in the
//! *log-loss state* may have lost entries that it had acknowledged, and has no vote until it has
//! caught up.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::SharedClockOffset;
use super::storage::SharedCacheBudget;
use crate::log::{ReplicaState, Write};
use crate::version::FormatVersions;
use crate::{GroupId, NodeId};

/// The limits and settings of one group.
#[derive(Clone, Debug)]
pub struct Options {
    /// The size limit for one append to a follower, in bytes. A single entry that exceeds it is
    /// still sent.
    pub append_bytes_max: u64,
    /// The maximum number of appends in flight to one follower.
    pub appends_in_flight_max: usize,
    /// The limit for uncommitted proposals, in bytes. Beyond it, new proposals are refused.
    pub uncommitted_bytes_max: u64,
    /// The size limit for a leader's cache of applied entries, in bytes. A follower's limit is a
    /// sixteenth of this. The entries that are read ahead have a separate cache of the same size.
    pub cache_bytes_max: usize,
    /// The total cache size of all groups that share this counter. While it is high, each group
    /// caches less.
    pub cache_budget: Arc<SharedCacheBudget>,
    /// The free space of the disk, which all groups of a node share.
    pub disk_space: Arc<super::DiskSpace>,
    /// The shared message bodies that log repairs have requested or verified. All groups of one
    /// store share this record, so that each body is fetched once.
    pub body_repair_tracker: Arc<super::SharedBodyRepairTracker>,
    /// How many bytes the log may grow before the group takes a snapshot and compacts the log.
    pub snapshot_threshold_bytes: u64,
    /// How long entries that are no longer needed may stay in a log that does not grow. The replica
    /// has no timer for this: its actor measures the time, and calls
    /// [`super::GroupCore::request_space_reclaim`].
    pub reclaim_delay_ms: u64,
    /// Whether followers are told of each commit at once, rather than with the next append or
    /// heartbeat.
    pub broadcasts_commit_eagerly: bool,
    /// Whether every replica emits the effects of applied entries, not only the leader.
    pub emits_effects_on_followers: bool,
    /// This node's incarnation, which grows with every start.
    pub incarnation: u64,
    /// Whether a replica without stored state may have existed before, on a disk that was lost.
    pub may_have_lost_log: bool,
    /// How many ticks an empty replica that may have lost its log waits before it starts the group
    /// as a new one, even if its peers are empty too. Other nodes may still report that the group
    /// exists: see [`super::GroupCore::await_existing_group`].
    pub bootstrap_delay_ticks: u64,
    /// The number of the placement decision that puts the replica on this node. It is stored if the
    /// replica is new: see [`ReplicaState::placement_epoch`].
    pub placement_epoch: u64,
    /// The lowest placement epoch (the number of a decision about where replicas are) that the
    /// membership change which added this replica can have. A change with a lower epoch added an
    /// earlier replica on this node, so applying it does not give this replica its vote back after
    /// a log loss.
    pub addition_epoch_min: u64,
    /// The epoch of the group's latest forced recovery. It is stored if the replica is new: see
    /// [`ReplicaState::recovery_epoch`].
    pub recovery_epoch: u64,
    /// The supported and the agreed format version.
    pub versions: FormatVersions,
    /// How far the cluster's time is ahead of this node's clock.
    pub clock_offset: SharedClockOffset,
    /// The indexes of entries to skip, because the machine cannot apply them. Every replica must
    /// get the same list.
    pub skipped_entry_indexes: Vec<u64>,
    /// For tests: the machine panics when it applies an entry that contains these bytes.
    pub injected_panic_pattern: Option<Bytes>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            append_bytes_max: 1 << 20,
            appends_in_flight_max: 64,
            uncommitted_bytes_max: 64 << 20,
            cache_bytes_max: 4 << 20,
            cache_budget: Arc::default(),
            disk_space: Arc::default(),
            body_repair_tracker: Arc::default(),
            snapshot_threshold_bytes: 4 << 20,
            reclaim_delay_ms: 20_000,
            broadcasts_commit_eagerly: false,
            emits_effects_on_followers: false,
            incarnation: 0,
            may_have_lost_log: false,
            bootstrap_delay_ticks: 0,
            placement_epoch: 0,
            addition_epoch_min: 0,
            recovery_epoch: 0,
            versions: FormatVersions::default(),
            clock_offset: SharedClockOffset::default(),
            skipped_entry_indexes: Vec::new(),
            injected_panic_pattern: None,
        }
    }
}

/// For tests: injects the panic that [`Options::injected_panic_pattern`] asks for.
///
/// # Panics
/// If `payload` contains the bytes `panics_on`.
pub fn panic_if_injected(panics_on: Option<&[u8]>, payload: &[u8]) {
    if let Some(bytes) = panics_on {
        let found = payload
            .windows(bytes.len().max(1))
            .any(|window| window == bytes);
        assert!(!found, "a test has asked for this panic");
    }
}

/// A replica's role in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// This replica is the leader, accepts proposals, and has applied everything that was committed
    /// before its term.
    Leader,
    /// This replica has won the election, but has not applied all entries of earlier terms yet.
    Elected,
    /// This replica is a follower or a candidate.
    Follower,
}

/// An input to a group.
#[derive(Debug)]
pub enum Event {
    /// A Raft message from a peer.
    Message(Bytes),
    /// The writer has stored everything up to the write with this number.
    Persisted(u64),
    /// The reader threads have finished a read that [`super::GroupCore::take_next_read`]
    /// returned.
    EntriesFetched,
    /// 100 ms have passed. A replica needs ticks only while it
    /// [is active](super::GroupCore::needs_ticks).
    Tick,
    /// A peer is dead or unreachable.
    PeerDown(NodeId),
    /// A peer is reachable again.
    PeerUp(NodeId),
    /// Messages to and from a peer may have been lost. The peer may or may not be reachable.
    PeerLinkReset(NodeId),
    /// The complete list of the cluster's nodes whose disk is [sick](crate::disk_health): hung or
    /// very slow.
    SickNodes(Vec<NodeId>),
    /// Start an election now, unless this node's disk is hung or very slow and the other voters can
    /// elect a leader without it. Sent to the preferred leader of a new group.
    Campaign,
    /// A peer's snapshot has arrived completely, and is stored under `log_generation`, ready to be
    /// installed.
    SnapshotStaged {
        /// The Raft message that announced the snapshot.
        message: Bytes,
        /// The generation number under which the snapshot's entries and chunks are stored.
        log_generation: u32,
        /// The number of chunks of machine state in the snapshot.
        chunk_count: u32,
    },
    /// A peer's snapshot does not fit on the disk beside this replica's log.
    SnapshotLacksRoom(Box<super::SnapshotSpaceShortage>),
    /// The disk is short of space: remove the log entries that are only kept so that other members
    /// can catch up.
    RemoveSpareEntries,
    /// A snapshot's transfer has ended.
    SnapshotSent {
        /// The node that the snapshot was sent to.
        to: NodeId,
        /// Whether the whole snapshot arrived.
        has_succeeded: bool,
    },
    /// Hand leadership to a voter. See [`super::GroupCore::transfer_leadership`].
    TransferLeader(NodeId),
    /// A read of this replica's records has failed. The next poll returns the error, unless the
    /// replica can repair it.
    ReadFailed(Box<crate::log::Error>),
}

/// An action that a replica asks its IO shell to carry out. Effects must be carried out in their
/// order.
#[derive(Debug)]
pub enum Effect<E> {
    /// A Raft message for a peer. May be dropped.
    Send {
        /// The node to send the message to.
        to: NodeId,
        /// The encoded Raft message, opaque to the transport.
        message: Bytes,
    },
    /// A Raft message that is sent once the next [`Effect::Write`] is persisted, because it
    /// acknowledges that write.
    SendAfterWrite {
        /// The node to send the message to.
        to: NodeId,
        /// The encoded Raft message, opaque to the transport.
        message: Bytes,
    },
    /// Work for the writer. `number` comes back as [`Event::Persisted`] when this write and all
    /// earlier ones are stored.
    Write {
        /// The changes to the store, which are written atomically.
        writes: Vec<Write>,
        /// Whether the writes must be synced to disk before they are reported as persisted.
        sync: bool,
        /// The number that [`Event::Persisted`] reports for this write; `None` if no such event is
        /// needed.
        number: Option<u64>,
    },
    /// An effect of an applied entry.
    Machine(E),
    /// The machine's state was replaced by a peer's snapshot.
    SnapshotRestored,
    /// The group's members have changed: see [`super::GroupCore::voters`].
    MembersChanged,
    /// This replica's role, term or leader has changed.
    RoleChanged {
        /// This replica's current role.
        role: Role,
        /// The current term.
        term: u64,
        /// The leader of that term, if known.
        leader: Option<NodeId>,
    },
    /// Send the stored snapshot to a peer, together with the older log entries whose payloads the
    /// state machine still needs.
    SendSnapshot {
        /// The node to send the snapshot to.
        to: NodeId,
        /// The Raft message that announces the snapshot.
        message: Bytes,
        /// The stored replica state, which says where the snapshot is in the store.
        state: Box<ReplicaState>,
        /// The indexes of the entries that the state machine still needs, as ascending ranges.
        /// These entries are sent with the snapshot.
        live_indexes: Vec<std::ops::Range<u64>>,
    },
}

impl<E> Effect<E> {
    /// A write that is synced to the disk, and whose completion is not reported.
    pub(super) fn synced_write(writes: Vec<Write>) -> Self {
        Self::Write {
            writes,
            sync: true,
            number: None,
        }
    }

    /// A write that a power cut may undo, and whose completion is not reported.
    pub(super) fn unsynced_write(writes: Vec<Write>) -> Self {
        Self::Write {
            writes,
            sync: false,
            number: None,
        }
    }
}

/// Why a proposal was refused. A refused proposal is never applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This replica is not the leader.
    #[error("this replica does not lead its group")]
    NotLeader,
    /// Too many bytes are uncommitted, or a leader transfer is in progress.
    #[error("too many uncommitted bytes in the group")]
    Full,
}

/// A fatal error of a replica, after which the node must stop. If the error
/// [is damage](Error::is_damage), the node must also replace its store.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The store has failed or is corrupt.
    #[error(transparent)]
    Log(#[from] crate::log::Error),
    /// raft-rs returned an error.
    #[error("group {group}: {source}")]
    Raft {
        /// The group whose replica has failed.
        group: GroupId,
        /// The error that raft-rs returned.
        source: raft::Error,
    },
    /// The log lacks entries that this replica has acknowledged.
    #[error(
        "group {group}: the log ends at {last_index}, but it once reached {commit}: \
         the store lost what it had acknowledged"
    )]
    AckedEntriesLost {
        /// The group whose replica has failed.
        group: GroupId,
        /// The index of the last entry in this replica's log.
        last_index: u64,
        /// The index up to which this replica had acknowledged entries.
        commit: u64,
    },
    /// An entry has a version that this node does not support.
    #[error(
        "group {group}: the entry at {index} is of version {version}; this node supports versions \
         up to {supported}: start the newer release, which the cluster runs"
    )]
    UnsupportedVersion {
        /// The group whose replica has failed.
        group: GroupId,
        /// The log index of the entry whose version is not supported.
        index: u64,
        /// The entry's unsupported version.
        version: u16,
        /// The newest format version that this node supports.
        supported: u16,
    },
    /// The machine cannot be restored from the stored snapshot.
    #[error("group {group}: {source}")]
    Restore {
        /// The group whose replica has failed.
        group: GroupId,
        /// Why the machine rejected the snapshot.
        source: crate::machine::RestoreError,
    },
}

impl Error {
    /// Whether the store is corrupt, or lacks something that it had acknowledged.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Log(error) => error.is_damage(),
            Self::AckedEntriesLost { .. } => true,
            // A snapshot with the right checksum that the machine rejects would be rejected from
            // any other node too.
            Self::Raft { .. } | Self::UnsupportedVersion { .. } | Self::Restore { .. } => false,
        }
    }
}

/// Checks that this node supports the version of the entry or snapshot at `index`.
///
/// # Errors
/// Returns [`Error::UnsupportedVersion`] if `version` is newer than this node supports.
pub fn check_version_supported(
    group: GroupId,
    index: u64,
    version: u16,
    versions: &FormatVersions,
) -> Result<(), Error> {
    let supported = versions.newest_supported();
    if version > supported {
        return Err(Error::UnsupportedVersion {
            group,
            index,
            version,
            supported,
        });
    }
    Ok(())
}

/// Statistics about the part of a replica's log that is in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheStats {
    /// The index of the first entry in memory.
    pub first_index: u64,
    /// The size of the entries in memory, in bytes.
    pub bytes: u64,
    /// Entries, and messages by themselves, read from disk since the replica was opened.
    pub disk_read_count: u64,
}

/// A replica's role, term and log positions, for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// This replica's current role.
    pub role: Role,
    /// The leader of this term, if known.
    pub leader: Option<NodeId>,
    /// The current term.
    pub term: u64,
    /// The index of the last entry in this replica's log.
    pub last_index: u64,
    /// The commit index.
    pub commit_index: u64,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// The index of the last entry that the stored snapshot covers.
    pub snapshot_index: u64,
    /// Whether the replica has left Raft to repair its log.
    pub is_repairing: bool,
    /// Whether the replica lacks entries whose repair it has postponed.
    pub has_deferred_entries: bool,
    /// Whether the replica has no vote because its log comes from an old or damaged store.
    pub is_salvaged: bool,
    /// How long a recent proposal of this replica took until it was applied; 0 if there was none.
    pub commit_latency: Duration,
}
