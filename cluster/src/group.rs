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
//! are [fetched](GroupCore::fetch) by other threads. Opening, repairing and installing a snapshot
//! read the [`log::LogStore`] synchronously.
//!
//! A group does not tick while it is idle. Failures are detected per node, not per group, and
//! arrive as [`Event::PeerDown`]. A group that stays idle is replaced by a [`DormantGroup`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use clock::Clock;
pub use clock::{ClockOffset, SharedClockOffset};
use codec::EntryId;
pub use codec::{is_routine, proposals};
pub use discard::Shortage;
pub use disk_space::{DiskSpace, FreeSpace};
pub use dormant::DormantGroup;
use heartbeats::Heartbeats;
pub use members::{Reconfiguration, TargetMembers};
use raft::eraftpb::{EntryType, Message, MessageType};
use raft::{RawNode, SnapshotStatus, StateRole};
pub use repair::RepairedBodies;
pub use storage::CachesSize;
use storage::LogView;
pub use types::{
    Cache, Effect, Error, Event, Options, ProposeError, Role, Status, check_version, panic_if_told,
};

use self::repair::Content;
use crate::log::{self, Write};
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
pub mod forced_recovery;
mod heartbeats;
mod log_loss;
mod members;
mod open;
mod read_ahead;
mod ready;
mod repair;
pub mod salvage;
pub mod shell;
mod sickness;
mod snapshot_retries;
mod spare;
pub mod staging;
mod storage;
mod stored;
mod terms;
#[cfg(test)]
mod tests;
mod types;
mod validation;

/// Bytes before the payload of a normal entry: version and time.
const ENTRY_HEADER_LEN: usize = 10;

/// What the store needs for an entry besides its data, approximately.
const ENTRY_OVERHEAD: u64 = 32;

/// An entry's timestamp (see [`Meta::time_ms`]), its payload, and the ranges of that which are lost
/// on every replica.
pub type Payload = (u64, Bytes, Vec<std::ops::Range<usize>>);

/// Returns the version, time and payload of a normal entry, or `None` for an empty entry.
fn decode_entry(data: &[u8]) -> Option<(u16, u64, &[u8])> {
    let (mut header, payload) = data.split_at_checked(ENTRY_HEADER_LEN)?;
    Some((header.get_u16_le(), header.get_u64_le(), payload))
}

/// The end of an entry's data that the machine applies. `None` if the entry is the group's own.
pub fn machine_payload(entry: &crate::log::LogEntry) -> Option<&[u8]> {
    let Content {
        version, payload, ..
    } = Content::of(&entry.data)?;
    let is_normal = entry.kind == raft::eraftpb::EntryType::EntryNormal as u8;
    (is_normal && version != log_loss::INTERNAL_VERSION).then_some(payload)
}

const ELECTION_TICKS: usize = 10;
/// After a vote request, a follower forgets its leader unless it hears from the leader within this
/// many ticks.
const LEADER_EXPIRY_TICKS: u32 = 30;
/// A leader stays active until a tick finds everything replicated.
const ACTIVE_TICKS: u32 = 1;
/// After a read from the disk, a replica stays active for this many ticks, and so keeps what it has
/// read ahead.
pub const READING_TICKS: u32 = 3;
/// The limits for [`GroupCore::is_quick`]. At these, no event takes more than milliseconds.
const QUICK_SNAPSHOT_BYTES_MAX: u64 = 64 << 10;
const QUICK_ENTRIES_MAX: u64 = 8;

/// One replica of one group.
pub struct GroupCore<M: Machine> {
    group: GroupId,
    node: NodeId,
    /// The voters, in no fixed order. Empty if this replica does not know them yet.
    members: Vec<NodeId>,
    /// The learners, in no fixed order.
    learners: Vec<NodeId>,
    /// An upper bound for the index of the last applied membership change.
    last_change_index: u64,
    /// The index of the probe entry of [`GroupCore::is_reconfiguration_durable`], and the voters
    /// that already knew the membership change to be committed when the probe was appended.
    durability_probe: Option<(u64, Vec<NodeId>)>,
    /// This replica was removed while it was the leader, and has not seen a new leader since.
    was_removed_as_leader: bool,
    /// The next poll must tell the voters that this replica has stepped down.
    announces_step_down: bool,
    options: Options,
    raw: RawNode<LogView>,
    machine: M,
    applied: u64,
    /// The latest entry timestamp that this replica has proposed or applied.
    last_time_ms: u64,
    /// The source of entry timestamps: it follows the nodes' agreed time, but never goes back (see
    /// `group/clock.rs`). `None` unless this replica is the leader and has read the time since it
    /// was elected.
    clock: Option<Clock>,
    /// The highest format version that the machine's state reflects.
    version: u16,
    role: Role,
    reported_role: Option<(Role, u64, u64)>,
    /// Raft messages that may be sent only after a write is persisted, with the number of that
    /// write.
    messages_after_write: VecDeque<(u64, Vec<Message>)>,
    /// The `Ready`s whose writes are in flight: the number and the last entry index of each.
    writes_in_flight: VecDeque<(u64, Option<u64>)>,
    /// The size of the applied entries after the stored snapshot.
    log_bytes_since_snapshot: u64,
    /// Set if the next poll must reclaim space, with whether it compacts the log: see
    /// [`GroupCore::reclaim`].
    reclaim: Option<bool>,
    spare: spare::Spare,
    /// The size of the payloads that were proposed in this term and are not applied yet.
    uncommitted_bytes: u64,
    snapshot_bytes: u64,
    /// Peers whose node is not reachable.
    unreachable: Vec<NodeId>,
    sick: sickness::Sick,
    /// How many appends have followed the one that began the last term in the log; at most, if that
    /// was before this replica was opened.
    appends_in_term: u64,
    /// Whether the commit index may be ahead of the stored one.
    has_unstored_commit: bool,
    /// For each peer with an unacknowledged snapshot, the snapshot's index.
    snapshots_in_flight: BTreeMap<NodeId, u64>,
    /// The index after which some member needs the log, as the leader last said. An append carries
    /// it in `reject_hint`, which Raft uses only in responses.
    held_by_all: u64,
    /// The index up to which all members have the log, as the leader's last heartbeat said, also in
    /// `reject_hint`.
    level_index: u64,
    /// Ticks left in which a leader keeps ticking.
    active_ticks: u32,
    heartbeats: Heartbeats,
    /// The last index of a leader's log at its last tick.
    ticked_index: u64,
    confirmations: confirmation::Confirmations,
    /// After a vote request: the ticks left until this follower forgets its leader, unless it hears
    /// from the leader.
    leader_expiry_ticks: Option<u32>,
    /// Ticks without a leader until this replica stands for election.
    election_in_ticks: u64,
    /// How often this replica has campaigned since a leader last committed an entry or a peer's
    /// connectivity changed.
    elections_without_result: u32,
    /// The state of the pseudo-random generator, [`GroupCore::next_random`].
    random: u64,
    /// The generation and chunk count of a snapshot that was received but is not installed yet.
    staged: Option<(u32, u32)>,
    /// The latest snapshot that did not fit beside this replica's log: see [`discard`].
    offer: Option<discard::Offer>,
    effects: Vec<M::Effect>,
    /// The index of the entry that the machine is applying. Stays set if the machine panics.
    applying: Option<u64>,
    /// A fatal error, which the next [`GroupCore::poll`] returns.
    failed: Option<Error>,
    /// The entries that stopped being live in the last poll that applied entries. The next such
    /// poll removes those that are compacted.
    freed: Vec<u64>,
    /// Whether `freed` is from an earlier poll, so that no pending effect reads those entries.
    may_remove_freed: bool,
    /// The state for recovering from the loss of this replica's log or a peer's: see [`log_loss`].
    log_loss: log_loss::LogLoss,
    /// A forced recovery has changed the members or the recovery epoch, and the next poll must
    /// persist that.
    members_replaced: bool,
    /// A failed read, for which the next poll begins a repair.
    damage: Option<Box<log::Error>>,
    repair: Option<Box<repair::Repair>>,
    peers: repair::Peers,
}

impl<M: Machine> GroupCore<M> {
    /// Read access to the group's state machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Write access to what the machine keeps for this replica alone. Only entries may change its
    /// replicated state.
    pub fn machine_mut(&mut self) -> &mut M {
        &mut self.machine
    }

    /// The index of the entry that the machine is applying. A caller sees `Some` only after the
    /// machine has panicked, and it is then the entry that caused the panic.
    pub fn applying(&self) -> Option<u64> {
        self.applying
    }

    /// The ids of the group's voters, without the learners.
    pub fn members(&self) -> &[NodeId] {
        &self.members
    }

    /// This replica's role.
    pub fn role(&self) -> Role {
        self.role
    }

    /// This replica's role, term and log positions, for operators.
    pub fn status(&self) -> Status {
        let raft = &self.raw.raft;
        Status {
            role: self.role,
            leader: self.leader(),
            term: raft.term,
            last_index: raft.raft_log.last_index(),
            commit: raft.raft_log.committed,
            applied: self.applied,
            snapshot_index: self.raw.store().state.snapshot_index,
            is_repairing: self.is_repairing(),
            is_salvaged: self.raw.store().state.is_salvaged,
            commit_latency: Duration::ZERO,
        }
    }

    /// On a leader: tells a follower now what is committed, rather than with the next append or
    /// heartbeat. A heartbeat would only tell it as much as it has acknowledged.
    pub fn announce_commit(&mut self, peer: NodeId) {
        if self.raw.raft.state == StateRole::Leader
            && peer != self.node
            && self.raw.raft.prs().get(peer).is_some()
        {
            self.raw.raft.send_append(peer);
        }
    }

    /// The leader of the current term, if known.
    pub fn leader(&self) -> Option<NodeId> {
        match self.raw.raft.leader_id {
            raft::INVALID_ID => None,
            leader => Some(leader),
        }
    }

    /// Entries proposed by this leader and not yet applied.
    pub fn in_flight(&self) -> u64 {
        self.raw
            .raft
            .raft_log
            .last_index()
            .saturating_sub(self.applied)
    }

    /// The size of the entries proposed by this leader and not yet applied.
    pub fn uncommitted_bytes(&self) -> u64 {
        self.uncommitted_bytes
    }

    /// Whether most members are not known to be down.
    pub fn reaches_majority(&self) -> bool {
        2 * self
            .members
            .iter()
            .filter(|member| self.is_down(**member))
            .count()
            < self.members.len()
    }

    /// Whether [`Event::Tick`] is needed.
    pub fn is_active(&self) -> bool {
        let raft = &self.raw.raft;
        let leads_on =
            self.active_ticks > 0 || raft.lead_transferee.is_some() || self.must_give_way();
        let stands = raft.promotable() || self.was_removed_as_leader;
        (self.leader().is_none() && stands)
            || self.leader_expiry_ticks.is_some()
            || self.may_have_lost_log()
            || self.is_repairing()
            || self.damage.is_some()
            || (raft.state == StateRole::Leader && leads_on)
    }

    /// Like [`GroupCore::is_active`], but false for a leader that only waits whether anything else
    /// comes.
    pub fn is_working(&self) -> bool {
        self.is_active() && !(self.role == Role::Leader && self.is_replicated())
    }

    /// Whether a [routine](is_routine) message or a completed write is sure to take little time:
    /// the machine is small, and has few entries to apply, which are in memory.
    pub fn is_quick(&self) -> bool {
        self.snapshot_bytes <= QUICK_SNAPSHOT_BYTES_MAX
            && self.in_flight() <= QUICK_ENTRIES_MAX
            && self.cache().first_index <= self.applied + 1
            && !(self.is_repairing() || self.may_have_lost_log() || self.damage.is_some())
    }

    /// The part of the log that is in memory.
    pub fn cache(&self) -> Cache {
        self.raw.store().cache()
    }

    /// Whether the next read of this entry returns without waiting for the disk, be it with an
    /// error. If not, the entry is requested, and the caller asks again after each
    /// [`Event::Fetched`].
    pub fn fetch(&mut self, index: u64) -> bool {
        // The owner reads nothing during a repair, which replaces entries.
        self.is_repairing() || self.raw.mut_store().fetch(index)
    }

    /// The read that the shell must submit, if one is due.
    pub fn next_read(&mut self) -> Option<log::reader::Read> {
        self.raw.mut_store().next_read()
    }

    fn fetched(&mut self) {
        self.raw.mut_store().finish_read();
        // The owner frees the caches when the group becomes idle again.
        self.active_ticks = READING_TICKS;
        if self.raw.store().append_waits.take() && self.raw.raft.state == StateRole::Leader {
            let cached = self.cache().first_index;
            for &peer in self
                .members
                .iter()
                .chain(&self.learners)
                .filter(|peer| **peer != self.node)
            {
                if self
                    .raw
                    .raft
                    .prs()
                    .get(peer)
                    .is_some_and(|progress| progress.next_idx < cached)
                {
                    self.raw.raft.send_append(peer);
                }
            }
        }
    }

    /// Reads an entry that is live or recent. Waits for the disk, unless [`GroupCore::fetch`] has
    /// just returned true.
    ///
    /// # Errors
    /// If the error can be repaired, the caller must drop the effects that it has not performed,
    /// and pass the error back as [`Event::Damaged`].
    pub fn payload(&mut self, index: u64) -> Result<Option<Payload>, Error> {
        let entry = self.raw.mut_store().entry(index)?;
        // Any other role may be applying its log again, and have removed the entry when it did so
        // the first time.
        let is_needed = || self.role == Role::Leader && self.machine.is_live(index);
        if entry.is_none()
            && is_needed()
            && self.raw.store().state.lost.binary_search(&index).is_err()
        {
            return Err(log::Error::Missing {
                group: self.group,
                index,
            }
            .into());
        }
        Ok(entry.and_then(|entry| {
            let Content {
                time_ms,
                payload,
                holes,
                ..
            } = Content::of(&entry.data)?;
            Some((time_ms, entry.data.slice_ref(payload), holes))
        }))
    }

    /// Proposes one entry whose payload is the concatenation of `parts`, stamped with the agreed
    /// version and the group's time. `now_ms` is this node's clock.
    pub fn propose(&mut self, parts: &[Bytes], now_ms: u64) -> Result<(), ProposeError> {
        let time_ms = self.next_meta(now_ms).time_ms;
        self.propose_at(parts, time_ms)
    }

    /// Like [`GroupCore::propose`], with a time that [`GroupCore::next_meta`] has returned since
    /// the last proposal.
    pub fn propose_at(&mut self, parts: &[Bytes], time_ms: u64) -> Result<(), ProposeError> {
        self.append(
            self.options.versions.agreed().max(self.version),
            parts,
            time_ms,
        )
    }

    /// The index, term, time and version of an entry that this leader would propose now. `now_ms`
    /// is this node's clock.
    pub fn next_meta(&mut self, now_ms: u64) -> Meta {
        Meta {
            index: self.raw.raft.raft_log.last_index() + 1,
            term: self.raw.raft.term,
            time_ms: self.clock(now_ms).time_ms().max(self.last_time_ms),
            version: self.options.versions.agreed().max(self.version),
        }
    }

    /// The entries that this leader has proposed and not applied, as the machine will get them.
    /// Must follow a poll.
    pub fn unapplied(&mut self) -> Result<Vec<(Meta, Bytes)>, Error> {
        let mut unapplied = Vec::new();
        for index in self.applied + 1..=self.raw.raft.raft_log.last_index() {
            if let Some(entry) = self.raw.mut_store().entry(index)?
                && i32::from(entry.kind) == EntryType::EntryNormal as i32
                && let Some((version, time_ms, payload)) = decode_entry(&entry.data)
                && version != log_loss::INTERNAL_VERSION
            {
                let term = entry.term;
                unapplied.push((
                    Meta {
                        index,
                        term,
                        time_ms,
                        version,
                    },
                    entry.data.slice_ref(payload),
                ));
            }
        }
        Ok(unapplied)
    }

    /// Converts the group time `time_ms` to a time on this node's clock, which now shows `now_ms`.
    /// Valid as long as this replica is the leader.
    pub fn local_time_ms(&mut self, time_ms: u64, now_ms: u64) -> u64 {
        self.clock(now_ms).local_time_ms(time_ms)
    }

    /// How far the group's time is behind the time that the nodes agree on; `None` while they agree
    /// on none. The machine's [stamp](Machine::stamp) must have this for each entry, or the next
    /// leader makes the group's time jump.
    pub fn clock_lag_ms(&mut self, now_ms: u64) -> Option<u64> {
        self.clock(now_ms).lag_ms(self.options.clock_offset.get())
    }

    /// How far the agreed time has jumped forward since the last entry. 0 if the log is empty.
    pub fn unlogged_correction_ms(&self) -> u64 {
        if self.last_time_ms == 0 {
            return 0;
        }
        let agreed_ms = self
            .last_time_ms
            .saturating_add(self.machine.stamp().lag_ms.unwrap_or(0));
        self.options.clock_offset.corrected_ms(agreed_ms) - agreed_ms
    }

    /// How far the agreed time is ahead of the group's time, which is negative if that is ahead.
    /// `None` while the nodes agree on no time.
    pub fn to_agreed_time_ms(&mut self, now_ms: u64) -> Option<i64> {
        let clock = self.clock(now_ms);
        let lag_ms = clock.lag_ms(self.options.clock_offset.get())?;
        Some(
            lag_ms
                .cast_signed()
                .saturating_sub_unsigned(clock.ahead_ms()),
        )
    }

    /// Lets the group's time jump to the agreed time. Nothing may depend on it, in the machine or
    /// on its way there.
    pub fn end_clock_lag(&mut self) {
        assert_eq!(
            self.in_flight(),
            0,
            "an entry that is not applied may set a deadline"
        );
        let offset = self.options.clock_offset.get();
        self.clock = self.clock.map(|clock| clock.end_lag(offset));
    }

    /// The group's clock. It starts when a leader first reads it.
    fn clock(&mut self, now_ms: u64) -> Clock {
        let offset = self.options.clock_offset.get();
        let start = || {
            let lag_ms = self
                .machine
                .stamp()
                .lag_ms
                .map(|lag_ms| lag_ms.saturating_add(self.unlogged_correction_ms()));
            Clock::start(now_ms, offset, self.last_time_ms, lag_ms)
        };
        let clock = self.clock.unwrap_or_else(start).at(now_ms, offset);
        if self.role == Role::Leader {
            self.clock = Some(clock);
        }
        clock
    }

    fn append(&mut self, version: u16, parts: &[Bytes], time_ms: u64) -> Result<(), ProposeError> {
        if self.raw.raft.state != StateRole::Leader {
            return Err(ProposeError::NotLeader);
        }
        let len: usize = parts.iter().map(Bytes::len).sum();
        if self.uncommitted_bytes > 0
            && self.uncommitted_bytes + len as u64 > self.options.uncommitted_bytes_max
        {
            return Err(ProposeError::Full);
        }
        let mut data = Vec::with_capacity(ENTRY_HEADER_LEN + len);
        data.put_u16_le(version);
        let time_ms = time_ms.max(self.last_time_ms);
        data.put_u64_le(time_ms);
        for part in parts {
            data.extend_from_slice(part);
        }
        self.active_ticks = ACTIVE_TICKS;
        // raft-rs refuses a leader's proposal only during a leader transfer, so the caller may
        // retry.
        if self
            .raw
            .propose(Vec::new(), codec::placeholder(&data))
            .is_err()
        {
            return Err(ProposeError::Full);
        }
        self.last_time_ms = time_ms;
        self.uncommitted_bytes += len as u64;
        let entry_id = EntryId {
            index: self.raw.raft.raft_log.last_index(),
            term: self.raw.raft.term,
        };
        self.raw.mut_store().hold_payload(entry_id, data.into());
        Ok(())
    }

    /// Handles one event. [`GroupCore::poll`] must follow.
    pub fn handle(&mut self, event: Event) {
        match event {
            Event::Message(bytes) => self.message(&bytes, false),
            Event::Persisted(number) => self.persisted(number),
            Event::Fetched => self.fetched(),
            Event::Tick => self.tick(),
            Event::PeerDown(peer) => self.peer_down(peer),
            Event::PeerUp(peer) => {
                self.unreachable.retain(|down| *down != peer);
                self.probe_peer(peer);
            }
            Event::PeerLinkReset(peer) => self.probe_peer(peer),
            Event::SickNodes(nodes) => self.set_sick_nodes(nodes),
            Event::Campaign if self.campaigns_last() => {}
            Event::Campaign => self.campaign(),
            Event::SnapshotStaged {
                message,
                generation,
                chunks,
            } => {
                self.staged = Some((generation, chunks));
                self.message(&message, true);
            }
            Event::SnapshotLacksRoom(shortage) => self.note_shortage(&shortage),
            Event::RemoveSpareEntries => self.spare.ask(),
            Event::SnapshotSent { to, ok } => {
                if ok {
                    self.raw.mut_store().snapshot_retries.reset(to);
                } else {
                    self.raw.mut_store().snapshot_retries.failed(to);
                    self.snapshots_in_flight.remove(&to);
                }
                self.raw.report_snapshot(
                    to,
                    if ok {
                        SnapshotStatus::Finish
                    } else {
                        SnapshotStatus::Failure
                    },
                );
                self.active_ticks = ACTIVE_TICKS;
            }
            Event::TransferLeader(to) => self.transfer_leadership(to),
            Event::Damaged(error) if error.repairable_by().is_some() => self.damage = Some(error),
            Event::Damaged(error) => self.failed = Some(Error::Log(*error)),
        }
    }

    fn message(&mut self, bytes: &Bytes, staged: bool) {
        if let Some(message) = codec::decode_repair(bytes) {
            return self.receive_repair(message);
        }
        if self.is_repairing() {
            return;
        }
        if let Some(report) = codec::decode_report(bytes) {
            self.receive_report(&report);
            return;
        }
        let decoded = codec::decode(bytes.clone())
            .filter(|decoded| validation::is_well_formed(&decoded.message));
        let Some(codec::Decoded {
            mut message,
            payloads,
            recovery_epoch,
        }) = decoded
        else {
            tracing::warn!(group = self.group, "a peer sent a malformed Raft message");
            return;
        };
        if !self.accepts_recovery_epoch(message.from, recovery_epoch) {
            return;
        }
        // The sender need not be a known member: it may have been added by an entry that this
        // replica lacks.
        let known = message.from != self.node && message.to == self.node;
        let raft = &self.raw.raft;
        let true_here = validation::is_plausible(&message, raft.term, raft.state, &raft.raft_log);
        if !known || !true_here || (message.get_msg_type() == MessageType::MsgSnapshot) != staged {
            tracing::warn!(
                group = self.group,
                from = message.from,
                "a peer sent a misaddressed or implausible Raft message"
            );
            return;
        }
        if self.sheds(&message) {
            return;
        }
        if matches!(
            message.get_msg_type(),
            MessageType::MsgReadIndex | MessageType::MsgReadIndexResp
        ) {
            return self.receive_confirmation(&message);
        }
        if self.may_have_lost_log() {
            if self.ignores_candidate(&message) {
                self.report_to_candidate(message.from);
                return;
            }
            self.distrust_heartbeat(&mut message);
        }
        let last_index = self.raw.raft.raft_log.last_index();
        if message.get_msg_type() == MessageType::MsgHeartbeat && message.commit > last_index {
            if message.commit <= self.raw.store().state.promised_index {
                // The heartbeat is for an earlier replica on this node, whose removal the leader
                // may not know of.
                tracing::debug!(group = self.group, "a heartbeat is for an earlier replica");
                self.report_log_to(message.from);
                return;
            }
            if last_index == 0 {
                // The leader expects entries, but the log is empty. Either the queue was deleted
                // here and this node does not know that yet, or a disk loss went unnoticed.
                self.detect_log_loss();
                return;
            }
            // A leader never sends a commit index beyond what its follower acknowledged, so this
            // log has lost entries.
            self.failed = Some(Error::Lost {
                group: self.group,
                last_index,
                commit: message.commit,
            });
            return;
        }
        if message.get_msg_type() == MessageType::MsgTimeoutNow && !self.may_campaign() {
            // Ignore the request to campaign. The leader transfer then times out, and the old
            // leader continues.
            return;
        }
        let stands = matches!(
            message.get_msg_type(),
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote
        );
        if stands && self.leader() == Some(message.from) {
            // A leader that campaigns has stepped down. An idle follower does not tick, so it would
            // never time out.
            self.raw.raft.leader_id = raft::INVALID_ID;
            self.restart_election_timer();
        } else if stands && self.raw.raft.state == StateRole::Leader {
            // Send heartbeats, or a peer that has lost track of an idle leader would campaign
            // forever.
            self.active_ticks = ACTIVE_TICKS;
            self.raw.ping();
        } else if stands && self.leader().is_some() {
            // Start a timeout for the leader. A live leader gets the vote request too, and responds
            // with heartbeats. Without the timeout, a delayed message from a dead leader would keep
            // an idle follower, which does not tick, following that leader forever.
            self.leader_expiry_ticks.get_or_insert(LEADER_EXPIRY_TICKS);
        } else if stands
            && (message.log_term, message.index) < (self.raw.raft.raft_log.last_term(), last_index)
        {
            // The candidate's log is behind, so it cannot get this replica's vote. This replica
            // could get the candidate's vote, so it campaigns sooner.
            self.expedite_election();
        }
        if stands && !self.may_vote_for(&message) {
            return;
        }
        if stands {
            self.defer_to_partner(&mut message);
        }
        for (entry_id, payload) in payloads {
            self.raw.mut_store().hold_payload(entry_id, payload);
        }
        if message.get_msg_type() == MessageType::MsgAppend && message.term >= self.raw.raft.term {
            self.held_by_all = message.reject_hint;
        }
        if message.get_msg_type() == MessageType::MsgHeartbeat && message.term >= self.raw.raft.term
        {
            self.level_index = message.reject_hint;
        }
        let from = message.from;
        if matches!(
            message.get_msg_type(),
            MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse
        ) {
            self.heartbeats.answered();
        }
        let is_candidate = message.get_msg_type() == MessageType::MsgRequestVote;
        // raft-rs rejects stale messages and those from unknown peers. Dropping them is safe: Raft
        // tolerates message loss.
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(group = self.group, %error, "message ignored");
        }
        if self.may_have_lost_log() {
            self.assume_vote_for_leader();
        }
        if is_candidate && self.leader().is_none() && self.raw.raft.vote == from {
            // Give the candidate time to win.
            self.election_in_ticks = self.election_in_ticks.max(self.election_pause_max());
        }
        if self.leader().is_none_or(|leader| leader == from) {
            self.leader_expiry_ticks = None;
        }
        if self.leader() == Some(from) && self.unreachable.contains(&from) {
            // The message was delayed, and comes from a leader whose node is down. Forget that
            // leader now, because no second `PeerDown` will arrive.
            self.forget_leader();
        }
        self.watch_sick_leader();
    }

    fn tick(&mut self) {
        if self.is_repairing() {
            self.tick_repair();
        } else if self.raw.raft.state == StateRole::Leader {
            self.tick_leader();
            self.step_down_if_overdue();
        } else if self.may_have_lost_log() {
            self.tick_log_loss();
        } else if let Some(ticks) = self.leader_expiry_ticks {
            self.leader_expiry_ticks = ticks.checked_sub(1);
            if ticks == 0 {
                self.forget_leader();
            }
        } else if self.leader().is_none()
            && (self.raw.raft.promotable() || self.was_removed_as_leader)
        {
            // Elections are timed here, because raft-rs does not know which nodes are up, and uses
            // its own randomness.
            if self.election_in_ticks == 0 {
                self.campaign();
                self.report_missing_entries();
                self.announces_step_down = self.was_removed_as_leader;
                self.pause_elections();
            } else {
                self.election_in_ticks -= 1;
            }
        }
    }

    /// Replaces the leader tick of raft-rs, which keeps sending heartbeats to followers that have
    /// not answered, and steps down when answers take longer than the election timeout. On a busy
    /// machine with thousands of groups, both only add useless load.
    fn tick_leader(&mut self) {
        self.raw.mut_store().snapshot_retries.tick();
        let raft = &mut self.raw.raft;
        raft.election_elapsed += 1;
        if raft.election_elapsed >= ELECTION_TICKS {
            raft.election_elapsed = 0;
            for member in self
                .members
                .iter()
                .filter(|member| !self.unreachable.contains(member))
            {
                if let Some(progress) = raft.mut_prs().get_mut(*member) {
                    progress.recent_active = true;
                }
            }
            let check = Message {
                msg_type: MessageType::MsgCheckQuorum as i32,
                from: self.node,
                ..Message::default()
            };
            if let Err(error) = raft.step(check) {
                tracing::debug!(group = self.group, %error, "cannot check the quorum");
            }
            raft.abort_leader_transfer();
            if raft.state != StateRole::Leader {
                self.restart_election_timer();
                return;
            }
        }
        let is_reachable =
            |member: &NodeId| *member != self.node && !self.unreachable.contains(member);
        if !self.members.iter().chain(&self.learners).any(is_reachable) {
            // No peer is reachable, so missing answers are no reason to back off.
            self.heartbeats.answered();
        }
        let raft = &self.raw.raft;
        let before = std::mem::replace(&mut self.ticked_index, raft.raft_log.last_index());
        // While appends flow, they carry the commit index, and their answers show that nothing is
        // stuck.
        let flows = raft
            .prs()
            .iter()
            .all(|(peer, progress)| !is_reachable(peer) || progress.matched > before);
        if self.is_replicated() {
            self.active_ticks = self.active_ticks.saturating_sub(1);
        } else if !flows && self.heartbeats.tick() {
            self.raw.ping();
            self.active_ticks = ACTIVE_TICKS;
        }
    }

    /// Whether the whole log is committed and applied, and every follower that is reachable and
    /// healthy has acknowledged both the entries and the commit index.
    fn is_replicated(&self) -> bool {
        let raft = &self.raw.raft;
        let last = raft.raft_log.last_index();
        let knows = |progress: &raft::Progress| {
            progress.matched == last && progress.committed_index == last
        };
        raft.raft_log.committed == last
            && self.applied == last
            && raft.prs().iter().all(|(peer, progress)| {
                *peer == self.node || knows(progress) || self.is_down(*peer) || self.is_sick(*peer)
            })
    }

    fn campaign(&mut self) {
        // The requests for votes would only pile up behind a write that may never end.
        let waits_for_sick_disk = self.is_sick(self.node) && !self.writes_in_flight.is_empty();
        if self.raw.raft.state != StateRole::Leader
            && !waits_for_sick_disk
            && self.raw.raft.promotable()
            && self.may_campaign()
            && let Err(error) = self.raw.campaign()
        {
            tracing::debug!(group = self.group, %error, "cannot campaign");
        }
    }

    fn peer_down(&mut self, peer: NodeId) {
        if peer == self.node {
            return;
        }
        if !self.unreachable.contains(&peer) {
            self.unreachable.push(peer);
        }
        self.raw.report_unreachable(peer);
        let candidate = self.raw.raft.vote;
        if self.leader().unwrap_or(candidate) == peer {
            self.forget_leader();
            if self.election_in_ticks == 0 {
                self.campaign();
            }
        }
    }

    /// Forgets the leader as if the election timeout had passed, so that this replica can vote and
    /// campaign.
    fn forget_leader(&mut self) {
        self.leader_expiry_ticks = None;
        self.raw.raft.election_elapsed = ELECTION_TICKS;
        self.raw.raft.leader_id = raft::INVALID_ID;
        self.restart_election_timer();
    }

    /// Called when messages to `peer` may have been lost. A leader probes the peer's log; a
    /// candidate resets its backoff.
    fn probe_peer(&mut self, peer: NodeId) {
        self.raw.mut_store().snapshot_retries.reset(peer);
        if self.elections_without_result > 0 {
            self.elections_without_result = 0;
            self.expedite_election();
        }
        let there = self.raw.raft.prs().get(peer).is_some() && !self.unreachable.contains(&peer);
        if self.raw.raft.state == StateRole::Leader && there {
            self.raw.report_unreachable(peer);
            // The heartbeats go on until the peer has answered one.
            self.raw
                .raft
                .mut_prs()
                .get_mut(peer)
                .into_iter()
                .for_each(|progress| progress.committed_index = 0);
            self.active_ticks = ACTIVE_TICKS;
            self.raw.ping();
        }
    }

    fn persisted(&mut self, number: u64) {
        if number == log_loss::CLEARED {
            self.log_loss_cleared();
            return;
        }
        if let Some(repair) = &mut self.repair {
            return repair.persisted(number);
        }
        let mut last_entry = None;
        while let Some((written, last)) = self.writes_in_flight.front().copied() {
            if written > number {
                break;
            }
            last_entry = last.or(last_entry);
            self.writes_in_flight.pop_front();
        }
        if let Some(last) = last_entry {
            self.raw.mut_store().persisted(last);
        }
        self.raw.on_persist_ready(number);
        // A snapshot counts as applied once it is on the disk.
        let log = &self.raw.raft.raft_log;
        let applied = self.applied.min(log.committed).min(log.persisted);
        if applied > log.applied {
            self.raw.advance_apply_to(applied);
        }
    }

    /// Whether this replica may campaign. When raft-rs campaigns, it reads the committed entries
    /// after its applied index. While an installed snapshot is not persisted yet, those entries
    /// would lie before the start of the log.
    ///
    /// The log must also hold all entries that an earlier replica on this node has acknowledged.
    fn may_campaign(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let state = &self.raw.store().state;
        // A sole voter becomes leader immediately, so its whole log must be persisted first.
        let is_stored = self.members.len() > 1 || log.last_index() == log.persisted;
        !self.may_have_lost_log()
            && !self.is_repairing()
            && !self.members.is_empty()
            && is_stored
            && log.applied >= state.compacted_index
            && !self.lacks_promised_entries()
    }

    fn report_role(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        if self.staged.is_some() {
            // raft-rs has ignored the staged snapshot, because the log has caught up in the
            // meantime.
            if let Some((generation, _)) = self.staged.take() {
                out.push(Effect::Write {
                    writes: vec![Write::DropGeneration {
                        group: self.group,
                        generation,
                    }],
                    sync: false,
                    number: None,
                });
            }
        }
        self.was_removed_as_leader &=
            self.raw.raft.leader_id == raft::INVALID_ID && !self.raw.raft.promotable();
        if self.role == Role::Follower && self.raw.raft.state == StateRole::Leader {
            // raft-rs keeps the commit indexes that peers reported in an earlier term. They may
            // have lost their logs since.
            let peers = self
                .raw
                .raft
                .mut_prs()
                .iter_mut()
                .filter(|(peer, _)| **peer != self.node);
            peers.for_each(|(_, progress)| progress.committed_index = 0);
        }
        let raft = &self.raw.raft;
        self.role = if raft.state != StateRole::Leader {
            Role::Follower
        } else if self.role == Role::Leader
            || raft
                .raft_log
                .term(self.applied)
                .is_ok_and(|term| term == raft.term)
        {
            Role::Leader
        } else {
            Role::Elected
        };
        let now = (self.role, raft.term, raft.leader_id);
        if self.role != Role::Leader {
            self.durability_probe = None;
            self.clock = None;
        }
        if self.reported_role != Some(now) {
            if raft.state == StateRole::Leader {
                self.active_ticks = ACTIVE_TICKS;
            }
            if self
                .reported_role
                .is_none_or(|(_, term, _)| term != raft.term)
            {
                self.uncommitted_bytes = 0;
            }
            self.reported_role = Some(now);
            out.push(Effect::Role {
                role: self.role,
                term: raft.term,
                leader: self.leader(),
            });
        }
    }

    /// Frees the caches and buffers of an idle group.
    pub fn release_memory(&mut self) {
        let applied = self.applied;
        self.raw
            .mut_store()
            .evict(applied, storage::Retention::Nothing);
        self.effects.shrink_to_fit();
        self.freed.shrink_to_fit();
        self.peers.release_memory();
    }
}

/// The index of the snapshot that an encoded Raft message announces; none if it announces none.
fn snapshot_index(message: &[u8]) -> Option<u64> {
    let message = codec::decode(Bytes::copy_from_slice(message))?.message;
    match message.get_msg_type() {
        MessageType::MsgSnapshot => Some(message.get_snapshot().get_metadata().index),
        _ => None,
    }
}
