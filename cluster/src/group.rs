//! One Raft group on one node, as a struct: an event goes in, effects come out.
//!
//! ```text
//!   propose ─▶ RawNode ──ready──▶ Send      (a leader's appends leave before its own sync)
//!   Message ─▶    │                Write     (log, vote, snapshot: to the node's one writer)
//!   Tick    ─▶    │                Machine   (what applied entries ask for; the leader's only)
//!   Persisted ────┘                Role
//! ```
//!
//! No actor, no await, no clock, no thread. Everything is written through `Write` effects, whose
//! order is the order in which they must reach the disk. Entries for the owner and for followers
//! are [fetched](GroupCore::prefetch_entry) by other threads. Opening, repairing and installing a
//! snapshot read the [`log::LogStore`] synchronously.
//!
//! A group does not tick while it is idle. Failures are detected per node, not per group, and
//! arrive as [`Event::PeerDown`]. A group that stays idle is replaced by a [`DormantGroup`].
//!
//! Terms used in this module and its submodules:
//!
//! A *replica* is one node's member of the group, and the *machine* is its replicated state
//! machine. The replica's *owner* is the code that drives it, usually an actor. The *shell* carries
//! out the replica's IO. A *poll* is a call of `GroupCore::poll`, which collects the pending
//! effects. A *tick* is 100 ms.
//!
//! An applied entry is *live* while the machine still needs its payload, for example for a message
//! that is still queued. After that it is *freed*. The *replica state* is the record that is stored
//! beside the log, with the term, the vote and the snapshot's position. A disk is *sick* if it
//! hangs, or is far slower than those of most nodes.

use std::collections::{BTreeMap, VecDeque};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raft::{Progress, RawNode, SnapshotStatus, StateRole};

use self::clock::GroupClock;
pub use self::clock::{CORRECTION_NEWS_DELAY_MS, ClockOffset, SharedClockOffset};
use self::codec::EntryId;
pub use self::codec::{is_steady_state_message, proposal_byte_ranges};
use self::compaction::{ReclaimScope, StagedSnapshot};
pub use self::discard::SnapshotSpaceShortage;
pub use self::disk_space::{DiskSpace, FreeSpace};
pub use self::dormant::DormantGroup;
pub use self::entry::{EntryPayload, machine_payload};
use self::entry::{INTERNAL_ENTRY_VERSION, decode_entry, encode_entry};
use self::heartbeats::HeartbeatTimer;
use self::members::DurabilityProbe;
pub use self::members::{ReconfigurationStatus, TargetMembers};
use self::ready::{MessagesAwaitingWrite, WriteInFlight};
use self::receive::MessageSource;
use self::repair::EntryContent;
pub use self::repair::SharedBodyRepairTracker;
pub use self::slices::{MessageRead, SLICES_PER_READ_MAX, payload_slice};
use self::storage::RaftLogStorage;
pub use self::storage::SharedCacheBudget;
use self::terms::LogEnd;
pub use self::types::{
    CacheStats, Effect, Error, Event, Options, ProposeError, Role, Status, check_version_supported,
    panic_if_injected,
};
use crate::log::{self, ReplicaState, SliceId, Write};
use crate::machine::{Machine, Meta};
use crate::{GroupId, NodeId};

mod clock;
mod codec;
mod compaction;
mod confirmation;
mod discard;
mod disk_space;
mod dormant;
mod election_timer;
mod entry;
pub mod forced_recovery;
mod heartbeats;
mod log_loss;
mod members;
mod open;
mod read_ahead;
mod ready;
mod receive;
mod repair;
pub mod salvage;
pub mod shell;
mod sickness;
mod slices;
mod snapshot_retries;
mod snapshot_source;
mod spare;
pub mod staging;
mod storage;
mod stored;
mod terms;
#[cfg(test)]
mod tests;
mod types;
mod validation;

/// The election timeout in ticks. A leader checks its quorum at this interval, and gives up a
/// leader transfer then.
const ELECTION_TIMEOUT_TICKS: usize = 10;

/// A leader becomes idle, and needs no more ticks, after this many ticks on which its whole log was
/// replicated.
const LEADER_IDLE_AFTER_TICKS: u32 = 1;

/// After a read from the disk, a replica stays active for this many ticks. That keeps the entries
/// that it has read ahead in memory, because the caches of an idle replica are freed.
pub const ACTIVE_AFTER_READ_TICKS: u32 = 3;

/// The largest snapshot with which [`GroupCore::can_handle_events_quickly`] can be true. Within
/// this limit and `FAST_PATH_UNAPPLIED_ENTRIES_MAX`, no event takes more than milliseconds.
const FAST_PATH_SNAPSHOT_BYTES_MAX: u64 = 64 << 10;

/// The most unapplied entries with which [`GroupCore::can_handle_events_quickly`] can be true.
const FAST_PATH_UNAPPLIED_ENTRIES_MAX: u64 = 8;

/// One replica of one Raft group: raft-rs, the log and the state machine `M`, without any IO.
///
/// The code that drives the replica (its *owner*) passes events to [`GroupCore::handle`], and
/// collects the effects with [`GroupCore::poll`].
pub struct GroupCore<M: Machine> {
    group: GroupId,
    /// The node that this replica is on.
    node: NodeId,
    options: Options,
    /// raft-rs, whose storage is this replica's log.
    raw_node: RawNode<RaftLogStorage>,
    role: Role,
    /// The role, term and leader in the last [`Effect::RoleChanged`] that this replica has emitted.
    reported_role: Option<ReportedRole>,
    /// An error that ends this replica, and that the next [`GroupCore::poll`] returns.
    fatal_error: Option<Error>,

    // The state machine.
    machine: M,
    /// The index of the last applied entry.
    applied_index: u64,
    /// The index of the entry that the machine is applying. Stays set if the machine panics.
    applying_index: Option<u64>,
    /// A reused buffer for the effects of the entry that is being applied.
    machine_effects: Vec<M::Effect>,
    /// The highest format version that the machine's state reflects.
    format_version: u16,
    /// The latest timestamp of an applied entry; 0 if there is none.
    applied_time_ms: u64,
    /// The timestamp of the last entry that this replica has proposed since it was elected; 0 if
    /// there is none, or if this replica is not the leader.
    proposed_time_ms: u64,
    /// The source of entry timestamps: it follows the cluster time, but never goes back (see
    /// `group/clock.rs`). `None` unless this replica is the leader and has read the time since it
    /// was elected.
    clock: Option<GroupClock>,

    // The members.
    /// The voters, in no fixed order. Empty if this replica does not know them yet.
    voters: Vec<NodeId>,
    /// The learners, in no fixed order.
    learners: Vec<NodeId>,
    /// An upper bound for the log index of the last applied membership change.
    last_conf_change_index: u64,
    /// The entry with which a leader finds out whether the last membership change is durable.
    durability_probe: Option<DurabilityProbe>,
    /// This replica was removed while it was the leader, and has not seen a new leader since.
    was_removed_as_leader: bool,
    /// The next poll must tell the voters that this replica has stepped down.
    must_announce_step_down: bool,
    /// The peers whose nodes are not reachable.
    unreachable_peers: Vec<NodeId>,
    /// The nodes whose disks are hung or very slow, and how long this replica has stayed leader
    /// despite such a disk.
    sick_disks: sickness::SickDisks,

    // Writing the log.
    /// Raft messages that may be sent only after a write is persisted, oldest first.
    messages_awaiting_write: VecDeque<MessagesAwaitingWrite>,
    /// The log writes that raft-rs has caused, and that the log writer has not reported as
    /// persisted, oldest first.
    writes_in_flight: VecDeque<WriteInFlight>,
    /// The size of the payloads that were proposed in this term and are not applied yet.
    uncommitted_bytes: u64,
    /// How many appends have followed the one that wrote the first entry of the log's last term. If
    /// that term began before this replica was opened, this is an upper bound.
    appends_since_term_start: u64,
    /// Whether the commit index may be ahead of the stored one.
    has_unstored_commit: bool,

    // Snapshots and compaction.
    /// The size of the stored snapshot.
    snapshot_bytes: u64,
    /// The size of the applied entries after the stored snapshot.
    log_bytes_since_snapshot: u64,
    /// Which entries the next poll must remove from the log, after a call of
    /// [`GroupCore::request_space_reclaim`].
    requested_reclaim: Option<ReclaimScope>,
    /// The bookkeeping for entries that are only kept so that other members can catch up from the
    /// log.
    spare_entries: spare::SpareEntries,
    /// For each peer with an unacknowledged snapshot, the snapshot's index.
    snapshots_in_flight: BTreeMap<NodeId, u64>,
    /// On a follower: the slowest member still needs the log entries after this index. The leader
    /// sends the number with every append.
    log_needed_after_index: u64,
    /// The index up to which all members have the log, as the leader's last heartbeat said.
    fully_replicated_index: u64,
    /// A peer's snapshot that was received but is not installed yet.
    staged_snapshot: Option<StagedSnapshot>,
    /// The latest incoming snapshot that did not fit on the disk beside this replica's log: see
    /// [`discard`].
    oversized_snapshot: Option<discard::OversizedSnapshot>,
    /// The indexes of log entries that the state machine no longer needs, and that are not deleted
    /// yet. The next poll that applies entries deletes those that lie in the compacted part of the
    /// log.
    freed_indexes: Vec<u64>,
    /// Whether the unneeded log entries may be deleted now. That is so if they became unneeded in
    /// an earlier poll, because no pending effect reads them then.
    may_remove_freed_entries: bool,

    // Timers and elections.
    /// The ticks left until this leader becomes idle and needs no more ticks.
    ticks_until_idle: u32,
    heartbeat_timer: HeartbeatTimer,
    /// The last index of a leader's log at its last tick.
    last_index_at_tick: u64,
    /// The ReadIndex requests with which this leader checks that it still leads, and their answers.
    read_index_rounds: confirmation::ReadIndexRounds,
    /// After a vote request: the ticks left until this follower forgets its leader, unless it hears
    /// from the leader.
    leader_expiry_ticks: Option<u32>,
    /// Ticks without a leader until this replica stands for election.
    ticks_until_campaign: u64,
    /// How often this replica has campaigned since a leader last committed an entry or a peer's
    /// connectivity changed.
    failed_election_count: u32,
    /// The state of the pseudo-random generator, [`GroupCore::next_random`].
    random_state: u64,

    // Recovery and repair.
    /// The state for recovering from the loss of this replica's log or a peer's: see [`log_loss`].
    log_loss: log_loss::LogLossState,
    /// A forced recovery has changed the members or the recovery epoch, and the next poll must
    /// persist that.
    must_store_forced_recovery: bool,
    /// A failed read, for which the next poll begins a repair.
    pending_read_error: Option<Box<log::Error>>,
    /// The index of the entry whose error of the device has last begun a repair; 0 if none has.
    last_device_error_index: u64,
    /// The repair in progress. While there is one, the replica takes no part in Raft.
    repair: Option<Box<repair::Repair>>,
    /// The requests and answers that this replica exchanges with its peers outside of Raft, mainly
    /// for repairs.
    repair_exchange: repair::RepairExchange,
}

/// The role, term and leader that the replica has last reported in an `Effect::RoleChanged`. A
/// change of any field is reported again.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ReportedRole {
    role: Role,
    term: u64,
    leader: Option<NodeId>,
}

impl<M: Machine> GroupCore<M> {
    /// Read access to the group's state machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Mutable access to the state machine, for its local data that is not replicated. Only log
    /// entries may change its replicated state.
    pub fn machine_mut(&mut self) -> &mut M {
        &mut self.machine
    }

    /// The index of the entry that the machine is applying. A caller sees `Some` only after the
    /// machine has panicked, and it is then the entry that caused the panic.
    pub fn applying_index(&self) -> Option<u64> {
        self.applying_index
    }

    /// The ids of the group's voters, without the learners.
    pub fn voters(&self) -> &[NodeId] {
        &self.voters
    }

    /// This replica's role.
    pub fn role(&self) -> Role {
        self.role
    }

    /// This replica's role, term and log positions, for operators.
    pub fn status(&self) -> Status {
        let raft = &self.raw_node.raft;
        Status {
            role: self.role,
            leader: self.leader(),
            term: raft.term,
            last_index: raft.raft_log.last_index(),
            commit_index: raft.raft_log.committed,
            applied_index: self.applied_index,
            snapshot_index: self.raw_node.store().state.snapshot_index,
            is_repairing: self.is_repairing(),
            has_deferred_entries: self.has_deferred_entries(),
            is_salvaged: self.raw_node.store().state.is_salvaged,
            commit_latency: Duration::ZERO,
        }
    }

    /// On a leader: tells the follower `peer` the commit index now, rather than with the next
    /// append or heartbeat.
    pub fn announce_commit(&mut self, peer: NodeId) {
        if self.is_raft_leader() && peer != self.node && self.progress(peer).is_some() {
            // A heartbeat would only carry the commit index as far as the peer has acknowledged.
            self.raw_node.raft.send_append(peer.get());
        }
    }

    /// The leader of the current term, if known.
    pub fn leader(&self) -> Option<NodeId> {
        match self.raw_node.raft.leader_id {
            raft::INVALID_ID => None,
            leader => Some(NodeId(leader)),
        }
    }

    /// The number of entries in the log that are not applied yet. On a leader, these are its
    /// pending proposals.
    pub fn unapplied_entry_count(&self) -> u64 {
        self.last_index().saturating_sub(self.applied_index)
    }

    /// The size of the entries proposed by this leader and not yet applied.
    pub fn uncommitted_bytes(&self) -> u64 {
        self.uncommitted_bytes
    }

    /// Whether a majority of the voters is reachable, as far as this replica knows.
    pub fn can_reach_majority(&self) -> bool {
        let reachable = self.voters.iter().filter(|voter| !self.is_down(**voter));
        is_majority(reachable.count(), self.voters.len())
    }

    /// Whether the replica has a timer running, so that the caller must send it [`Event::Tick`].
    pub fn needs_ticks(&self) -> bool {
        self.is_waiting_to_campaign()
            || self.leader_expiry_ticks.is_some()
            || self.is_recovering()
            || self.needs_leader_ticks()
    }

    /// Whether the replica needs ticks and also has work left. False for a leader that has
    /// replicated everything, and only waits for its idle timeout.
    pub fn has_unfinished_work(&self) -> bool {
        let is_idle_leader = self.role == Role::Leader && self.is_log_fully_replicated();
        self.needs_ticks() && !is_idle_leader
    }

    /// Whether this replica is sure to handle an append, a heartbeat, the answer to one, or a
    /// completed write in little time. That holds if the state machine is small, the few unapplied
    /// entries are in memory, and the log is neither lost nor damaged.
    pub fn can_handle_events_quickly(&self) -> bool {
        self.snapshot_bytes <= FAST_PATH_SNAPSHOT_BYTES_MAX
            && self.unapplied_entry_count() <= FAST_PATH_UNAPPLIED_ENTRIES_MAX
            && self.cache_stats().first_index <= self.applied_index + 1
            && !self.is_recovering()
    }

    /// The part of the log that is in memory.
    pub fn cache_stats(&self) -> CacheStats {
        self.raw_node.store().cache_stats()
    }

    /// Requests the entry at `index` from the reader threads, unless it is in memory.
    ///
    /// Returns true if [`GroupCore::read_payload`] can now return the entry, or an error, without
    /// waiting for the disk. Otherwise the caller asks again after each [`Event::EntriesFetched`].
    pub fn prefetch_entry(&mut self, index: u64) -> bool {
        // During a repair, which replaces entries, the caller reads no payloads anyway.
        if self.is_repairing() {
            return true;
        }
        self.raw_node.mut_store().prefetch_entry(index)
    }

    /// Reads the message that [`payload_slice`] has named, if that needs no wait for the disk.
    /// Otherwise requests it from the reader threads, and the caller asks again after each
    /// [`Event::EntriesFetched`].
    pub fn poll_message(&mut self, message: SliceId) -> Poll<MessageRead> {
        // During a repair, which replaces entries, the caller reads no payloads anyway.
        if self.is_repairing() {
            return Poll::Ready(MessageRead::FromEntry);
        }
        self.raw_node.mut_store().poll_message(message)
    }

    /// Names the messages that the caller needs after `awaited`, which is pending. If they lie
    /// scattered, the first [`SLICES_PER_READ_MAX`] are read together with that one.
    pub fn read_messages_ahead(
        &mut self,
        awaited: SliceId,
        upcoming: impl Iterator<Item = SliceId>,
    ) {
        self.raw_node
            .mut_store()
            .read_messages_ahead(awaited, upcoming);
    }

    /// Returns the next read of log entries, if one is due. The caller must submit it to the reader
    /// threads.
    pub fn take_next_read(&mut self) -> Option<log::reader::ReadRequest> {
        self.raw_node.mut_store().take_next_read()
    }

    /// Reads the payload of the log entry at `index`, which is either recent or still needed by the
    /// state machine (*live*). Returns `None` if the entry is empty, removed or known to be lost.
    /// Waits for the disk, unless [`GroupCore::prefetch_entry`] has just returned true.
    ///
    /// # Errors
    /// Fails if the entry cannot be read, or if a leader lacks a live entry. If the error can be
    /// repaired, the caller must drop the effects that it has not performed, and pass the error
    /// back as [`Event::ReadFailed`].
    pub fn read_payload(&mut self, index: u64) -> Result<Option<EntryPayload>, Error> {
        let Some(entry) = self.raw_node.mut_store().entry(index)? else {
            // A missing entry is an error only on a leader. Any other replica may be applying its
            // log again after a restart, and may have removed the entry before that restart.
            let is_needed = self.role == Role::Leader && self.machine.is_live(index);
            if is_needed && !self.is_known_lost(index) {
                let group = self.group;
                return Err(log::Error::MissingEntry { group, index }.into());
            }
            return Ok(None);
        };

        let Some(content) = EntryContent::decode(&entry.data) else {
            return Ok(None);
        };
        if content.stands_for_lost_entry() {
            return Ok(None);
        }
        Ok(Some(EntryPayload {
            time_ms: content.time_ms,
            data: entry.data.slice_ref(content.payload),
            lost_ranges: content.lost_ranges,
        }))
    }

    /// Proposes one entry whose payload is the concatenation of `parts`. The entry gets the
    /// cluster's agreed format version, and a timestamp from the group's clock. `now_ms` is this
    /// node's clock.
    ///
    /// # Errors
    /// Refuses the proposal if this replica is not the leader, if too many bytes are uncommitted,
    /// or during a leader transfer.
    pub fn propose(&mut self, parts: &[Bytes], now_ms: u64) -> Result<(), ProposeError> {
        let time_ms = self.next_entry_meta(now_ms).timestamp_ms;
        self.propose_with_timestamp(parts, time_ms)
    }

    /// Proposes one entry whose payload is the concatenation of `parts`, with the timestamp
    /// `time_ms`. That must be a time that [`GroupCore::next_entry_meta`] has returned since the
    /// last proposal.
    ///
    /// # Errors
    /// Refuses the proposal if this replica is not the leader, if too many bytes are uncommitted,
    /// or during a leader transfer.
    pub fn propose_with_timestamp(
        &mut self,
        parts: &[Bytes],
        time_ms: u64,
    ) -> Result<(), ProposeError> {
        self.propose_entry(self.proposal_version(), parts, time_ms)
    }

    /// The index, term, time and version of an entry that this leader would propose now. `now_ms`
    /// is this node's clock.
    pub fn next_entry_meta(&mut self, now_ms: u64) -> Meta {
        let timestamp_ms = self
            .read_clock(now_ms)
            .time_ms()
            .max(self.last_entry_time_ms());
        Meta {
            index: self.last_index() + 1,
            term: self.raw_node.raft.term,
            timestamp_ms,
            version: self.proposal_version(),
        }
    }

    /// Reads the entries that this leader has proposed and not applied yet, each as the metadata
    /// and the payload that the state machine will get. Call this only after `GroupCore::poll`.
    ///
    /// # Errors
    /// Fails if an entry cannot be read from the store.
    pub fn read_unapplied_entries(&mut self) -> Result<Vec<(Meta, Bytes)>, Error> {
        let mut unapplied = Vec::new();
        for index in self.applied_index + 1..=self.last_index() {
            if let Some(entry) = self.raw_node.mut_store().entry(index)?
                && entry::is_normal(&entry)
                && let Some(data) = decode_entry(&entry.data)
                && data.version != INTERNAL_ENTRY_VERSION
            {
                let meta = Meta {
                    index,
                    term: entry.term,
                    timestamp_ms: data.time_ms,
                    version: data.version,
                };
                unapplied.push((meta, entry.data.slice_ref(data.payload)));
            }
        }
        Ok(unapplied)
    }

    /// Converts `time_ms` from the group's clock, which stamps the log entries, to this node's
    /// clock, which now shows `now_ms`. The result is valid as long as this replica is the leader.
    pub fn local_time_ms(&mut self, time_ms: u64, now_ms: u64) -> u64 {
        self.read_clock(now_ms).local_time_ms(time_ms)
    }

    /// How many milliseconds the group's clock, which stamps the log entries, is behind the cluster
    /// time (the time on which most nodes agree). `None` while the nodes agree on no time.
    ///
    /// The state machine must record this lag for each entry in its
    /// [stamp](Machine::version_and_time). Otherwise the next leader makes the group's clock jump.
    pub fn clock_lag_ms(&mut self, now_ms: u64) -> Option<u64> {
        let clock = self.read_clock(now_ms);
        clock.lag_ms(self.options.clock_offset.get())
    }

    /// How far the time that the nodes agree on has jumped forward since the last log entry was
    /// stamped. The log does not record that jump yet. 0 if the log is empty.
    pub fn unlogged_clock_jump_ms(&self) -> u64 {
        if self.last_entry_time_ms() == 0 {
            return 0;
        }
        let lag_ms = self.machine.version_and_time().clock_lag_ms.unwrap_or(0);
        let cluster_time_ms = self.last_entry_time_ms().saturating_add(lag_ms);
        self.options
            .clock_offset
            .apply_correction_ms(cluster_time_ms)
            - cluster_time_ms
    }

    /// The milliseconds to add to an entry timestamp of this group to get the time that most nodes
    /// agree on. Negative if the group's clock is ahead, and `None` while the nodes agree on no
    /// time.
    pub fn offset_to_cluster_time_ms(&mut self, now_ms: u64) -> Option<i64> {
        let clock = self.read_clock(now_ms);
        let lag_ms = clock.lag_ms(self.options.clock_offset.get())?.cast_signed();
        Some(lag_ms.saturating_sub_unsigned(clock.ahead_ms()))
    }

    /// Lets the group's clock jump forward to the time that most nodes agree on. The caller must
    /// make sure that the state machine has no deadline that the jump would make expire early.
    ///
    /// # Panics
    /// If the log has entries that are not applied.
    pub fn end_clock_lag(&mut self) {
        assert_eq!(
            self.unapplied_entry_count(),
            0,
            "an entry that is not applied may set a deadline"
        );
        let offset = self.options.clock_offset.get();
        self.clock = self.clock.map(|clock| clock.without_lag(offset));
    }

    /// Handles one event. [`GroupCore::poll`] must follow.
    pub fn handle(&mut self, event: Event) {
        match event {
            Event::Message(bytes) => self.receive_peer_message(&bytes, MessageSource::PeerLink),
            Event::Persisted(number) => self.handle_persisted(number),
            Event::EntriesFetched => self.handle_entries_fetched(),
            Event::Tick => self.tick(),
            Event::PeerDown(peer) => self.handle_peer_down(peer),
            Event::PeerUp(peer) => {
                self.unreachable_peers.retain(|node| *node != peer);
                self.handle_possible_restart(peer);
                self.probe_peer(peer);
            }
            Event::PeerLinkReset(peer) => {
                self.handle_possible_restart(peer);
                self.probe_peer(peer);
            }
            Event::SickNodes(nodes) => self.set_sick_nodes(nodes),
            Event::Campaign => {
                if !self.should_campaign_last() {
                    self.campaign();
                }
            }
            Event::SnapshotStaged {
                message,
                log_generation,
                chunk_count,
            } => {
                self.staged_snapshot = Some(StagedSnapshot {
                    log_generation,
                    chunk_count,
                });
                self.receive_peer_message(&message, MessageSource::SnapshotStager);
            }
            Event::SnapshotLacksRoom(shortage) => self.handle_space_shortage(&shortage),
            Event::RemoveSpareEntries => self.spare_entries.request_removal(),
            Event::SnapshotSent {
                to,
                has_succeeded: true,
            } => self.handle_snapshot_sent(to),
            Event::SnapshotSent {
                to,
                has_succeeded: false,
            } => self.handle_snapshot_failed(to),
            Event::TransferLeader(to) => self.transfer_leadership(to),
            Event::ReadFailed(error) if error.group_that_can_repair().is_some() => {
                self.pending_read_error = Some(error)
            }
            Event::ReadFailed(error) => self.fatal_error = Some(Error::Log(*error)),
        }
    }

    /// Frees the caches and buffers of an idle group.
    pub fn release_memory(&mut self) {
        let view = self.raw_node.mut_store();
        view.evict_applied_entries(self.applied_index, storage::CacheRetention::Nothing);
        self.machine_effects.shrink_to_fit();
        self.freed_indexes.shrink_to_fit();
        self.repair_exchange.release_memory();
    }

    /// The replica state that is stored beside the log, with the changes that are not written yet.
    fn replica_state(&self) -> &ReplicaState {
        &self.raw_node.store().state
    }

    /// Mutable access to the replica state that is stored beside the log. A change reaches the disk
    /// with the next [`GroupCore::replica_state_write`].
    fn replica_state_mut(&mut self) -> &mut ReplicaState {
        &mut self.raw_node.mut_store().state
    }

    /// Returns the write that stores the replica state as it is now.
    fn replica_state_write(&self) -> Write {
        Write::ReplicaState {
            group: self.group,
            state: self.replica_state().clone(),
        }
    }

    /// The index of the last entry that raft-rs has, which may not be written yet.
    fn last_index(&self) -> u64 {
        self.raw_node.raft.raft_log.last_index()
    }

    /// The term and the index of the last entry that raft-rs has.
    fn log_end(&self) -> LogEnd {
        let log = &self.raw_node.raft.raft_log;
        LogEnd {
            term: log.last_term(),
            index: log.last_index(),
        }
    }

    /// Whether raft-rs is the leader. Unlike [`Role::Leader`], this holds as soon as the election
    /// is won.
    fn is_raft_leader(&self) -> bool {
        self.raw_node.raft.state == StateRole::Leader
    }

    /// What raft-rs knows about the log of `member`; `None` if that node is not a member.
    fn progress(&self, member: NodeId) -> Option<&Progress> {
        self.raw_node.raft.prs().get(member.get())
    }

    /// On a leader: the last index that `member` has acknowledged; 0 if that is unknown.
    fn matched_index(&self, member: NodeId) -> u64 {
        self.progress(member).map_or(0, |progress| progress.matched)
    }

    /// Whether `node` is another node than this replica's, and is not known to be down.
    fn is_reachable_peer(&self, node: NodeId) -> bool {
        node != self.node && !self.is_down(node)
    }

    /// Whether this replica knows no leader, and acts when its election timer runs out: a voter
    /// campaigns, and a removed leader announces that it has stepped down.
    fn is_waiting_to_campaign(&self) -> bool {
        self.leader().is_none() && (self.raw_node.raft.promotable() || self.was_removed_as_leader)
    }

    /// Whether this replica may have lost its log, or has found damage in it.
    fn is_recovering(&self) -> bool {
        self.may_have_lost_log() || self.is_repairing() || self.pending_read_error.is_some()
    }

    /// Whether this replica is a leader that needs ticks, to replicate entries or to transfer its
    /// leadership.
    fn needs_leader_ticks(&self) -> bool {
        self.is_raft_leader()
            && (self.ticks_until_idle > 0 || self.is_transferring() || self.must_yield_leadership())
    }

    /// The format version for a new entry. It is never lower than that of an applied one.
    fn proposal_version(&self) -> u16 {
        self.options
            .versions
            .cluster_version()
            .max(self.format_version)
    }

    /// The latest timestamp that this replica has applied, or has proposed as the present leader.
    fn last_entry_time_ms(&self) -> u64 {
        self.applied_time_ms.max(self.proposed_time_ms)
    }

    /// Returns the group's clock, advanced to this node's time `now_ms`. The clock starts when a
    /// leader first reads it; other replicas keep none.
    fn read_clock(&mut self, now_ms: u64) -> GroupClock {
        let offset = self.options.clock_offset.get();
        let clock = match self.clock {
            Some(clock) => clock,
            None => {
                let logged_lag_ms = self.machine.version_and_time().clock_lag_ms;
                let lag_ms = logged_lag_ms
                    .map(|lag_ms| lag_ms.saturating_add(self.unlogged_clock_jump_ms()));
                GroupClock::start(now_ms, offset, self.last_entry_time_ms(), lag_ms)
            }
        };

        let clock = clock.advanced_to(now_ms, offset);
        if self.role == Role::Leader {
            self.clock = Some(clock);
        }
        clock
    }

    /// Proposes a normal entry with `version` and `time_ms` in its header. Its payload is the
    /// concatenation of `parts`.
    fn propose_entry(
        &mut self,
        version: u16,
        parts: &[Bytes],
        time_ms: u64,
    ) -> Result<(), ProposeError> {
        if !self.is_raft_leader() {
            return Err(ProposeError::NotLeader);
        }

        // A proposal that exceeds the limit on its own passes once nothing else is uncommitted.
        let payload_bytes: u64 = parts.iter().map(|part| part.len() as u64).sum();
        let exceeds_limit =
            self.uncommitted_bytes + payload_bytes > self.options.uncommitted_bytes_max;
        if exceeds_limit && self.uncommitted_bytes > 0 {
            return Err(ProposeError::Full);
        }

        let time_ms = time_ms.max(self.last_entry_time_ms());
        let data = encode_entry(version, time_ms, parts);
        self.ticks_until_idle = LEADER_IDLE_AFTER_TICKS;

        // raft-rs refuses a leader's proposal only during a leader transfer, so the caller may
        // retry.
        self.raw_node
            .propose(Vec::new(), codec::payload_placeholder(&data))
            .map_err(|_| ProposeError::Full)?;

        self.proposed_time_ms = time_ms;
        self.uncommitted_bytes += payload_bytes;
        let entry_id = EntryId {
            index: self.last_index(),
            term: self.raw_node.raft.term,
        };
        self.raw_node
            .mut_store()
            .hold_payload(entry_id, data.into());
        Ok(())
    }

    /// Caches the entries that the reader threads have just read. On a leader, also sends the
    /// appends that have waited for those entries.
    fn handle_entries_fetched(&mut self) {
        self.raw_node.mut_store().finish_read();
        // Stay active for a while, because the caches are freed when the group becomes idle.
        self.ticks_until_idle = ACTIVE_AFTER_READ_TICKS;

        let is_append_waiting = self.raw_node.store().is_append_awaiting_read.take();
        if !is_append_waiting || !self.is_raft_leader() {
            return;
        }

        let first_cached_index = self.cache_stats().first_index;
        for &peer in self.voters.iter().chain(&self.learners) {
            let needs_uncached_entries = self
                .progress(peer)
                .is_some_and(|progress| progress.next_idx < first_cached_index);
            if peer != self.node && needs_uncached_entries {
                self.raw_node.raft.send_append(peer.get());
            }
        }
    }

    /// Tells raft-rs that `peer` has received a whole snapshot.
    fn handle_snapshot_sent(&mut self, peer: NodeId) {
        self.raw_node.mut_store().snapshot_retries.reset(peer);
        self.raw_node
            .report_snapshot(peer.get(), SnapshotStatus::Finish);
        self.ticks_until_idle = LEADER_IDLE_AFTER_TICKS;
    }

    /// Tells raft-rs that a snapshot has not reached `peer`, and delays the next attempt.
    fn handle_snapshot_failed(&mut self, peer: NodeId) {
        self.raw_node
            .mut_store()
            .snapshot_retries
            .record_failure(peer);
        self.snapshots_in_flight.remove(&peer);
        self.raw_node
            .report_snapshot(peer.get(), SnapshotStatus::Failure);
        self.ticks_until_idle = LEADER_IDLE_AFTER_TICKS;
    }

    /// Advances the one timer that matters in this replica's present state.
    fn tick(&mut self) {
        if self.is_repairing() {
            self.tick_repair();
        } else if self.is_raft_leader() {
            self.tick_leader();
            self.step_down_if_transfer_overdue();
        } else if self.may_have_lost_log() {
            self.tick_log_loss();
        } else if let Some(ticks) = self.leader_expiry_ticks {
            if ticks == 0 {
                self.expire_leader();
            } else {
                self.leader_expiry_ticks = Some(ticks - 1);
            }
        } else if self.is_waiting_to_campaign() {
            self.tick_election_timer();
        }
    }

    /// Counts down to the next campaign. Elections are timed here, because raft-rs does not know
    /// which nodes are up, and uses its own randomness.
    fn tick_election_timer(&mut self) {
        if self.ticks_until_campaign > 0 {
            self.ticks_until_campaign -= 1;
            return;
        }
        self.campaign();
        self.report_missing_entries();
        self.must_announce_step_down = self.was_removed_as_leader;
        self.back_off_elections();
    }

    /// Handles a leader's tick: checks the quorum once in an election timeout, and sends heartbeats
    /// if replication has stalled.
    ///
    /// This replaces the leader tick of raft-rs, which keeps sending heartbeats to followers that
    /// have not answered, and steps down when answers take longer than the election timeout. On a
    /// busy machine with thousands of groups, both only add useless load.
    fn tick_leader(&mut self) {
        self.raw_node.mut_store().snapshot_retries.tick();

        self.raw_node.raft.election_elapsed += 1;
        if self.raw_node.raft.election_elapsed >= ELECTION_TIMEOUT_TICKS {
            self.raw_node.raft.election_elapsed = 0;
            self.check_quorum();
            self.raw_node.raft.abort_leader_transfer();
            if !self.is_raft_leader() {
                self.restart_election_timer();
                return;
            }
        }
        self.tick_heartbeats();
    }

    /// Makes this leader step down unless a majority of the voters is active. A voter counts as
    /// active if it has answered recently, or if its node is reachable.
    fn check_quorum(&mut self) {
        let raft = &mut self.raw_node.raft;
        for voter in &self.voters {
            if !self.unreachable_peers.contains(voter)
                && let Some(progress) = raft.mut_prs().get_mut(voter.get())
            {
                progress.recent_active = true;
            }
        }

        let check = Message {
            msg_type: MessageType::MsgCheckQuorum as i32,
            from: self.node.get(),
            ..Message::default()
        };
        if let Err(error) = raft.step(check) {
            tracing::debug!(group = self.group.get(), %error, "cannot check the quorum");
        }
    }

    /// Sends heartbeats if they are due and needed. A leader that has replicated everything counts
    /// down to becoming idle instead.
    fn tick_heartbeats(&mut self) {
        assert!(self.is_raft_leader(), "only a leader sends heartbeats");

        let mut members = self.voters.iter().chain(&self.learners);
        if !members.any(|member| self.is_reachable_peer(*member)) {
            // No peer is reachable, so missing answers are no reason to back off.
            self.heartbeat_timer.reset_backoff();
        }

        let previous_last_index = self.last_index_at_tick;
        self.last_index_at_tick = self.last_index();
        if self.is_log_fully_replicated() {
            self.ticks_until_idle = self.ticks_until_idle.saturating_sub(1);
            return;
        }

        // While appends flow, they carry the commit index, and their answers show that nothing is
        // stuck.
        let are_appends_flowing = self.raw_node.raft.prs().iter().all(|(peer, progress)| {
            !self.is_reachable_peer(NodeId(*peer)) || progress.matched > previous_last_index
        });
        if are_appends_flowing {
            return;
        }

        let is_heartbeat_due = self.heartbeat_timer.tick();
        if is_heartbeat_due {
            self.raw_node.ping();
            self.ticks_until_idle = LEADER_IDLE_AFTER_TICKS;
        }
    }

    /// Whether the whole log is committed and applied, and every follower that is reachable and
    /// healthy has acknowledged both the entries and the commit index.
    fn is_log_fully_replicated(&self) -> bool {
        let raft = &self.raw_node.raft;
        let last_index = self.last_index();
        if raft.raft_log.committed != last_index || self.applied_index != last_index {
            return false;
        }
        raft.prs().iter().all(|(peer, progress)| {
            let is_up_to_date =
                progress.matched == last_index && progress.committed_index == last_index;
            is_up_to_date
                || !self.is_reachable_peer(NodeId(*peer))
                || self.is_disk_sick(NodeId(*peer))
        })
    }

    /// Starts an election, if this replica is a voter that does not lead and may campaign.
    fn campaign(&mut self) {
        if self.is_raft_leader() || !self.raw_node.raft.promotable() || !self.may_campaign() {
            return;
        }
        if self.is_disk_sick(self.node) && !self.writes_in_flight.is_empty() {
            // The requests for votes would only pile up behind a write that may never end.
            return;
        }
        if let Err(error) = self.raw_node.campaign() {
            tracing::debug!(group = self.group.get(), %error, "cannot campaign");
        }
    }

    /// Whether it is safe for this replica to campaign. Its log must be intact, and hold all
    /// entries that an earlier replica on this node has acknowledged.
    fn may_campaign(&self) -> bool {
        if self.may_have_lost_log() || self.is_repairing() || self.voters.is_empty() {
            return false;
        }

        // A sole voter becomes leader immediately, so its whole log must be persisted first.
        let log = &self.raw_node.raft.raft_log;
        if self.voters.len() == 1 && log.last_index() != log.persisted {
            return false;
        }

        // When raft-rs campaigns, it reads the committed entries after its applied index. While an
        // installed snapshot is not persisted yet, those would lie before the start of the log.
        if log.applied < self.replica_state().compacted_index {
            return false;
        }
        !self.lacks_previously_acked_entries()
    }

    /// Marks `peer` as unreachable. If it was the leader, or the candidate that this replica has
    /// voted for, the next election begins without waiting for a timeout.
    fn handle_peer_down(&mut self, peer: NodeId) {
        if peer == self.node {
            return;
        }
        if !self.unreachable_peers.contains(&peer) {
            self.unreachable_peers.push(peer);
        }
        self.raw_node.report_unreachable(peer.get());

        let expected_leader = self.leader().unwrap_or(NodeId(self.raw_node.raft.vote));
        if expected_leader == peer {
            self.expire_leader();
            if self.ticks_until_campaign == 0 {
                self.campaign();
            }
        }
    }

    /// Stops following the current leader, as if the election timeout had passed, so that this
    /// replica can vote and campaign.
    fn expire_leader(&mut self) {
        self.leader_expiry_ticks = None;
        self.raw_node.raft.election_elapsed = ELECTION_TIMEOUT_TICKS;
        self.raw_node.raft.leader_id = raft::INVALID_ID;
        self.restart_election_timer();
    }

    /// Recovers from the possible loss of messages to `peer`. A leader probes the peer again, to
    /// find out where the peer's log ends. A replica whose elections have failed resets its
    /// election backoff.
    fn probe_peer(&mut self, peer: NodeId) {
        self.raw_node.mut_store().snapshot_retries.reset(peer);
        if self.failed_election_count > 0 {
            self.failed_election_count = 0;
            self.shorten_election_backoff();
        }

        let is_member = self.progress(peer).is_some();
        if !self.is_raft_leader() || !is_member || self.is_down(peer) {
            return;
        }

        // This makes raft-rs probe, rather than assume that its appends have arrived.
        self.raw_node.report_unreachable(peer.get());
        // The heartbeats go on until the peer has answered one with its commit index.
        if let Some(progress) = self.raw_node.raft.mut_prs().get_mut(peer.get()) {
            progress.committed_index = 0;
        }
        self.ticks_until_idle = LEADER_IDLE_AFTER_TICKS;
        self.raw_node.ping();
    }

    /// Handles the log writer's report that all writes up to the one with `number` are persisted:
    /// tells raft-rs, or the repair or log-loss recovery that waits for the write.
    fn handle_persisted(&mut self, write_number: u64) {
        if write_number == log_loss::LOG_LOSS_EXIT_WRITE_NUMBER {
            self.finish_log_loss_exit();
            return;
        }
        if let Some(repair) = &mut self.repair {
            repair.handle_persisted(write_number);
            return;
        }

        let mut last_persisted_index = None;
        while let Some(write) = self.writes_in_flight.front()
            && write.ready_number <= write_number
        {
            last_persisted_index = write.last_index.or(last_persisted_index);
            self.writes_in_flight.pop_front();
        }
        if let Some(index) = last_persisted_index {
            self.raw_node.mut_store().mark_persisted(index);
        }
        self.raw_node.on_persist_ready(write_number);

        // A snapshot counts as applied once it is on the disk.
        let log = &self.raw_node.raft.raft_log;
        let applied = self.applied_index.min(log.committed).min(log.persisted);
        if applied > log.applied {
            self.raw_node.advance_apply_to(applied);
        }
    }

    /// Derives this replica's [`Role`] from the state of raft-rs, and resets what belongs to an
    /// earlier role.
    fn update_role(&mut self) {
        if self.leader().is_some() || self.raw_node.raft.promotable() {
            self.was_removed_as_leader = false;
        }

        if self.role == Role::Follower && self.is_raft_leader() {
            // raft-rs keeps the commit indexes that peers reported in an earlier term. They may
            // have lost their logs since.
            for (peer, progress) in self.raw_node.raft.mut_prs().iter_mut() {
                if *peer != self.node.get() {
                    progress.committed_index = 0;
                }
            }
        }

        self.role = if !self.is_raft_leader() {
            Role::Follower
        } else if self.role == Role::Leader || self.has_applied_current_term() {
            Role::Leader
        } else {
            Role::Elected
        };
        if self.role != Role::Leader {
            self.durability_probe = None;
            self.clock = None;
        }
        if self.role == Role::Follower {
            self.forget_proposed_time();
        }
    }

    /// Forgets the timestamps that this replica has proposed as the leader. The next leader may
    /// overwrite those entries and continue from an earlier time. If this replica later led from
    /// its own timestamps, the group's time would jump, and deadlines would come early.
    fn forget_proposed_time(&mut self) {
        if self.proposed_time_ms > self.applied_time_ms {
            tracing::debug!(
                group = self.group.get(),
                "a former leader forgets an uncommitted timestamp"
            );
        }
        self.proposed_time_ms = 0;
    }

    /// Whether the last applied entry is of the current term. A leader has then applied everything
    /// that earlier leaders have committed.
    fn has_applied_current_term(&self) -> bool {
        let raft = &self.raw_node.raft;
        let applied_term = raft.raft_log.term(self.applied_index);
        applied_term.is_ok_and(|term| term == raft.term)
    }

    /// Emits [`Effect::RoleChanged`] if the role, the term or the leader has changed since the last
    /// one.
    fn report_role_change(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        let role = self.role;
        let term = self.raw_node.raft.term;
        let leader = self.leader();
        let current = ReportedRole { role, term, leader };
        if self.reported_role == Some(current) {
            return;
        }

        if self.is_raft_leader() {
            self.ticks_until_idle = LEADER_IDLE_AFTER_TICKS;
        }
        let is_new_term = self.reported_role.is_none_or(|last| last.term != term);
        if is_new_term {
            self.uncommitted_bytes = 0;
        }
        self.reported_role = Some(current);
        out.push(Effect::RoleChanged { role, term, leader });
    }
}

/// Whether `count` voters are a majority of a group with `voter_count` voters.
fn is_majority(count: usize, voter_count: usize) -> bool {
    2 * count > voter_count
}
