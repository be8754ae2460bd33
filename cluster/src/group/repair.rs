//! Repairs a replica that cannot read an entry or its snapshot, from the copies on other nodes.
//!
//! ```text
//! a read fails ─▶ the replica leaves Raft, and stores a snapshot of its machine
//!              ─▶ it reads the unverified entries, and asks its peers for those that fail ─▶ it returns as a follower
//! ```
//!
//! The replica keeps its term, its vote and the rest of its log. A repair needs no leader and no
//! majority: peers answer whatever their role, also during their own repair. What is left to verify
//! is persisted, so a restart continues it. The first of these that applies becomes of an entry:
//!
//! | | |
//! |---|---|
//! | a peer has an entry with the same index and [term](super::terms) | it is copied |
//! | each of its parts is intact in one of the damaged copies | it is put together from them |
//! | it is applied, and the machine here or on a peer no longer needs it | it is removed |
//! | it is not applied, but a peer has applied it | the replica takes that peer's snapshot |
//! | it cannot have been committed | the log is truncated |
//! | every replica has answered that it lacks the same parts | only those are lost: see [`partial`] |
//! | every replica has answered that it has no copy | it is lost: see [`GroupCore::lost_entries`] and [`Machine::apply_lost`] |
//!
//! Until then the replica waits. An entry that fails with an error of the device is never given up.
//! The approach is that of "Protocol-Aware Recovery for Consensus-Based Storage" (Alagappan et al.,
//! FAST 2018).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use raft::eraftpb::EntryType;
use warren_proto::transport::{LogPosition, LogSummary, RepairAnswer, RepairRequest};

pub(super) use self::partial::Content;
pub(super) use self::peers::Peers;
use super::compaction::{gaps, load};
use super::forced_recovery::replay_entry;
use super::{ENTRY_HEADER_LEN, Effect, Error, GroupCore, terms};
use crate::NodeId;
use crate::log::bodies::BodyKey;
use crate::log::remains::Remains;
use crate::log::{self, LogEntry, ReplicaState, Write};
use crate::machine::Machine;

mod partial;
mod peers;

/// The number of a repair's writes. It cannot collide with `Ready` numbers, which count from 1.
const WRITTEN: u64 = u64::MAX - 1;
/// The payload of the internal entry that takes the place of one that was lost before it was
/// applied.
pub(super) const LOST: &[u8] = &[2];
/// Damage often spans neighbours, so this many entries after a damaged one are verified too.
const NEIGHBOURS: u64 = 64;
/// One step reads about this many bytes, and counts each read as at least [`READ_BYTES_MIN`].
const STEP_BYTES: usize = 4 << 20;
const READ_BYTES_MIN: usize = 4 << 10;
/// A node remembers this many verified bodies, which take about 1 MiB, and then begins anew.
const VERIFIED_MAX: usize = 1 << 14;
/// After this many ticks without progress, the replica reads again and asks again.
const RETRY_TICKS: u64 = 10;
/// For this many ticks without progress, a replica leaves it to another to ask for a shared body
/// that both lack.
const SHARED_TICKS: u64 = 3 * RETRY_TICKS;
/// After each this many ticks without progress, the replica logs what it waits for.
const COMPLAINT_TICKS: u64 = 300;

/// A repair in progress.
#[derive(Debug, Default)]
pub(super) struct Repair {
    /// The stored snapshot is damaged, so the machine is empty.
    lacks_machine: bool,
    /// Every live entry is needed now, even if the entries that are not applied yet may free it.
    needs_all: bool,
    is_writing: bool,
    /// The entries that the last step could not read.
    wanted: BTreeMap<u64, Fault>,
    download: Option<Download>,
    /// See [`GroupCore::set_holders`].
    holders: Option<Vec<NodeId>>,
    /// Ticks since the last progress.
    ticks: u64,
    has_asked: bool,
    reservation: Reservation,
}

/// What a node's repairs know about shared bodies. One read verifies, and one answer repairs, all
/// groups that hold a body.
#[derive(Debug, Default)]
pub struct RepairedBodies {
    asked: Mutex<BTreeSet<BodyKey>>,
    verified: Mutex<BTreeSet<BodyKey>>,
}

/// Those of the asked bodies that one repair waits for.
#[derive(Debug, Default)]
struct Reservation(Arc<RepairedBodies>, Vec<BodyKey>);

impl Reservation {
    /// Takes those of `bodies` that no other repair has. Returns whether there was any, or `bodies`
    /// is empty.
    fn take(&mut self, bodies: Vec<BodyKey>) -> bool {
        let mut asked = self.0.asked.lock().unwrap_or_else(PoisonError::into_inner);
        let before = self.1.len();
        self.1
            .extend(bodies.iter().filter(|body| asked.insert(**body)));
        bodies.is_empty() || self.1.len() > before
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut asked = self.0.asked.lock().unwrap_or_else(PoisonError::into_inner);
        self.1.iter().for_each(|body| _ = asked.remove(body));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Corrupt,
    Missing,
    Device,
}

/// What becomes of an entry that cannot be read: see the table above.
enum Cure {
    Copy(LogEntry),
    Remove {
        is_lost: bool,
    },
    /// Leave it until the entries that are not applied yet have had the chance to free it.
    PassOver,
    Snapshot(NodeId),
    Truncate,
    MarkLost,
}

/// A peer's snapshot that is being fetched.
#[derive(Debug)]
struct Download {
    from: NodeId,
    /// See [`RepairRequest::offer`].
    offer: u64,
    chunks: Vec<Bytes>,
}

impl Repair {
    /// The repair that a replica needs when it is opened, if any.
    pub(super) fn at_open(state: &ReplicaState, lacks_machine: bool) -> Option<Box<Self>> {
        (lacks_machine || state.unverified_end > 0).then(|| {
            Box::new(Self {
                lacks_machine,
                ..Self::default()
            })
        })
    }

    pub(super) fn persisted(&mut self, number: u64) {
        self.is_writing &= number != WRITTEN;
    }

    fn download_from(&mut self, from: NodeId) {
        if self.download.is_none() {
            self.download = Some(Download {
                from,
                offer: 0,
                chunks: Vec::new(),
            });
            self.has_asked = false;
        }
    }
}

impl<M: Machine> GroupCore<M> {
    /// Whether the replica has left Raft to repair its log.
    pub fn is_repairing(&self) -> bool {
        self.repair.is_some()
    }

    /// Tells a repair which nodes can have a replica, from a source that is up to date. Without
    /// that, it gives nothing up as lost: the members that the log names may be old.
    pub fn set_holders(&mut self, holders: Vec<NodeId>) {
        if let Some(repair) = &mut self.repair {
            repair.holders = Some(holders);
        }
    }

    /// The live entries of which no whole copy is left, ascending. A leader must make the machine
    /// forget what is lost.
    pub fn lost_entries(&self) -> impl Iterator<Item = u64> {
        self.raw
            .store()
            .state
            .lost
            .iter()
            .copied()
            .filter(|index| self.machine.is_live(*index))
    }

    /// Leaves Raft, as a crash would, or widens the repair that is in progress.
    pub(super) fn begin_repair(
        &mut self,
        error: &log::Error,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        let last_index = self.raw.store().stored_last();
        let suspects = match *error {
            // Entries seldom go missing alone, and the others can be anywhere.
            log::Error::Missing { .. } => 1..last_index + 1,
            log::Error::Corrupt { index, .. } | log::Error::Unreadable { index, .. } => {
                index..index + 1
            }
            _ => 0..0,
        };
        self.suspect(suspects);
        if self.repair.is_some() {
            return Ok(());
        }
        tracing::warn!(group = self.group, %error, "the replica cannot read its log, and repairs it");
        let mut writes = Vec::new();
        self.machine.take_freed(&mut self.freed);
        self.remove_freed(&mut writes, out);
        if self.applied > 0 {
            // From now on, nothing that is applied has to be applied again.
            self.store_snapshot(0, &mut writes);
        }
        self.restart_raft(last_index)?;
        self.forget_answers();
        let needs_all = matches!(error, log::Error::Missing { .. });
        if needs_all {
            self.raw.mut_store().state.verifies_again_at = 0;
        }
        self.repair = Some(Box::new(Repair {
            needs_all,
            is_writing: true,
            ..Repair::default()
        }));
        self.write_repaired(writes, out);
        Ok(())
    }

    /// Fails if a repair has passed over missing entries, and the log that could free them is
    /// applied up to `applied`.
    pub(super) fn check_passed_over(&self, applied: u64) -> Result<(), log::Error> {
        let view = self.raw.store();
        match view.state.verifies_again_at.min(view.stored_last()) {
            index @ 1.. if index <= applied => Err(log::Error::Missing {
                group: self.group,
                index: view.state.compacted_index,
            }),
            _ => Ok(()),
        }
    }

    /// Adds entries to the unverified range, as far as the log reaches.
    fn suspect(&mut self, entries: Range<u64>) {
        let end = entries.end.min(self.raw.store().stored_last() + 1);
        let state = &mut self.raw.mut_store().state;
        if entries.start < end {
            let start = if state.unverified_end > 0 {
                state.unverified_start
            } else {
                u64::MAX
            };
            (state.unverified_start, state.unverified_end) =
                (start.min(entries.start), state.unverified_end.max(end));
        }
    }

    fn write_repaired(&self, mut writes: Vec<Write>, out: &mut Vec<Effect<M::Effect>>) {
        writes.push(Write::State {
            group: self.group,
            state: self.raw.store().state.clone(),
        });
        out.push(Effect::Write {
            writes,
            sync: true,
            number: Some(WRITTEN),
        });
    }

    pub(super) fn tick_repair(&mut self) {
        let Some(repair) = &mut self.repair else {
            return;
        };
        repair.ticks += 1;
        if repair.ticks.is_multiple_of(COMPLAINT_TICKS) {
            tracing::error!(
                group = self.group,
                entries = ?repair.wanted.keys(),
                lacks_snapshot = repair.lacks_machine,
                "no running node has what this replica cannot read: start the other nodes, or see \
                 the guide on recovery"
            );
            repair.download = None;
            self.peers.answers.clear();
        }
        if repair.ticks.is_multiple_of(RETRY_TICKS) {
            repair.wanted.clear();
            repair.has_asked = false;
        }
    }

    /// Answers the peers, and takes the next step of this replica's own repair.
    pub(super) fn poll_repair(&mut self, out: &mut Vec<Effect<M::Effect>>) -> Result<(), Error> {
        if let Some(error) = self.damage.take() {
            self.begin_repair(&error, out)?;
        }
        if self.repair.as_ref().is_some_and(|repair| repair.is_writing) {
            return Ok(());
        }
        self.answer_requests(out)?;
        let Some(mut repair) = self.repair.take() else {
            return Ok(());
        };
        if !repair.lacks_machine && self.raw.store().state.unverified_end == 0 {
            tracing::info!(
                group = self.group,
                "the replica has verified its log, and returns to its group"
            );
            self.forget_answers();
            return self.restart_raft(self.raw.store().stored_last());
        }
        let mut writes = Vec::new();
        let has_advanced = self.continue_download(&mut repair, &mut writes, out)?
            || match repair.lacks_machine {
                true => self.find_snapshot(&mut repair, &mut writes, out)?,
                false => self.repair_entries(&mut repair, &mut writes, out)?,
            };
        if has_advanced {
            repair.wanted.clear();
            repair.is_writing = true;
            repair.has_asked = false;
            repair.ticks = 0;
            repair.download = None;
            self.write_repaired(writes, out);
        } else if !std::mem::replace(&mut repair.has_asked, true) {
            // The last reservation has lasted until now, when the bodies that it brought are
            // written.
            repair.reservation = Reservation(self.options.repaired_bodies.clone(), Vec::new());
            let Repair {
                wanted,
                reservation,
                ticks,
                ..
            } = &mut *repair;
            let asked = wanted.keys().filter(|index| {
                reservation.take(self.lacking_bodies(**index)) || *ticks >= SHARED_TICKS
            });
            let entries = asked
                .map(|&index| LogPosition {
                    index,
                    term: self.term_at(index),
                })
                .collect();
            let mut request = RepairRequest {
                entries,
                ..RepairRequest::default()
            };
            if let Some(download) = &repair.download {
                request.snapshot_from = download.from;
                request.offer = download.offer;
                request.chunk = download.chunks.len() as u32;
            }
            self.ask_peers(request, out);
        }
        self.repair = Some(repair);
        Ok(())
    }

    /// The shared bodies of the entry at `index` that the store lacks; none if the rest of the
    /// entry cannot be read either.
    fn lacking_bodies(&self, index: u64) -> Vec<BodyKey> {
        let store = self.raw.store().store();
        let generation = self.raw.store().state.generation;
        let references = store
            .stripped_entry(self.group, generation, index)
            .ok()
            .flatten()
            .map(|it| it.references);
        references
            .into_iter()
            .flatten()
            .map(|reference| reference.key)
            .filter(|key| !store.has_body(key))
            .collect()
    }

    fn term_at(&self, index: u64) -> u64 {
        terms::at(&self.raw.store().state.terms, index)
    }

    /// Reads an entry, without its shared bodies if another repair has just read all of them.
    fn read_unverified(&self, index: u64) -> Result<Option<LogEntry>, log::Error> {
        let store = self.raw.store().store();
        let generation = self.raw.store().state.generation;
        let Some(stripped) = store.stripped_entry(self.group, generation, index)? else {
            return Ok(None);
        };
        let verified = || {
            self.options
                .repaired_bodies
                .verified
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        let keys = || stripped.references.iter().map(|reference| reference.key);
        if keys().all(|key| store.has_body(&key) && verified().contains(&key)) {
            return Ok(Some(stripped.entry));
        }
        let whole = store.entry(self.group, generation, index)?;
        let mut verified = verified();
        if verified.len() >= VERIFIED_MAX {
            verified.clear();
        }
        verified.extend(keys());
        Ok(whole)
    }

    /// Reads the next unverified entries, and notes those that fail. The unverified range then
    /// begins with the first.
    fn verify(
        &mut self,
        repair: &mut Repair,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        let state = &self.raw.store().state;
        let start = state.unverified_start;
        let compacted = state.compacted_index;
        let live = self.machine.live();
        let compacted_live = live
            .iter()
            .map(|range| range.start..range.end.min(compacted + 1));
        let needed = compacted_live.chain(std::iter::once(compacted + 1..u64::MAX));
        let mut next = start;
        let mut bytes = 0;
        for index in needed.flat_map(|range| range.start.max(start)..range.end) {
            next = index;
            let view = self.raw.store();
            if index >= view.state.unverified_end || bytes >= STEP_BYTES {
                break;
            }
            bytes += READ_BYTES_MIN;
            let fault = match self.read_unverified(index) {
                Ok(Some(entry)) if entry.term == self.term_at(index) => {
                    bytes += entry.data.len();
                    continue;
                }
                Ok(None) if view.state.lost.binary_search(&index).is_ok() => continue,
                Ok(None) => Fault::Missing,
                Ok(Some(_)) | Err(log::Error::Corrupt { .. }) => Fault::Corrupt,
                Err(log::Error::Unreadable { .. }) => Fault::Device,
                Err(error) => return Err(error.into()),
            };
            repair.wanted.insert(index, fault);
            self.suspect(index..index + 1 + NEIGHBOURS);
        }
        if self.raw.store().state.is_salvaged {
            self.remove_again(gaps(start..next.min(compacted + 1), &live), out);
        }

        let state = &mut self.raw.mut_store().state;
        state.unverified_start = repair.wanted.keys().next().copied().unwrap_or(next);
        if state.unverified_start >= state.unverified_end {
            state.unverified_start = 0;
            state.unverified_end = 0;
        }
        Ok(())
    }

    /// Removes what is stored in `ranges`, which compaction has passed. A store that has forgotten
    /// writes may have forgotten such a removal, and no later one would cover it.
    fn remove_again(&self, mut ranges: Vec<Range<u64>>, out: &mut Vec<Effect<M::Effect>>) {
        let store = self.raw.store().store();
        let generation = self.raw.store().state.generation;
        // Most ranges are empty, and removing a wide one would slow down the store's reads for
        // nothing.
        ranges.retain(|range| {
            let first = store.stripped_entries(self.group, generation, range.clone(), 0);
            !first.is_ok_and(|entries| entries.is_empty())
        });
        if !ranges.is_empty() {
            let writes = vec![Write::Remove {
                group: self.group,
                generation,
                ranges,
            }];
            out.push(Effect::Write {
                writes,
                sync: false,
                number: None,
            });
        }
    }

    /// Repairs the wanted entries in their order, as far as the peers' answers allow. Returns
    /// whether it has advanced.
    fn repair_entries(
        &mut self,
        repair: &mut Repair,
        writes: &mut Vec<Write>,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<bool, Error> {
        if repair.wanted.is_empty() {
            self.verify(repair, out)?;
        }
        let group = self.group;
        let generation = self.raw.store().state.generation;
        let mut has_advanced = repair.wanted.is_empty();
        let mut is_blocked = false;
        // Damage that was reported since the last step can lie before the wanted entries.
        let is_at_start =
            repair.wanted.keys().next() == Some(&self.raw.store().state.unverified_start);
        for (index, fault) in repair.wanted.clone() {
            let term = self.term_at(index);
            let put = |entry| Write::Append {
                group,
                generation,
                entries: vec![entry],
                stored_last: index,
            };
            match self.cure(repair, index, fault, is_blocked) {
                Some(Cure::Copy(entry)) => {
                    assert_eq!(
                        (entry.index, entry.term),
                        (index, term),
                        "index and term identify an entry in all logs"
                    );
                    self.raw.mut_store().state.has_given_up |=
                        entry.data.get(ENTRY_HEADER_LEN..) == Some(LOST);
                    if partial::is_partial(&entry) {
                        self.raw.mut_store().state.has_given_up = true;
                        if index <= self.applied {
                            self.note_loss(index, writes);
                        }
                    }
                    writes.push(put(entry));
                }
                Some(Cure::Remove { is_lost }) => {
                    self.raw.mut_store().state.has_given_up |= is_lost;
                    self.give_up(index, writes);
                }
                Some(Cure::PassOver) if is_at_start => {
                    self.compact_to(index, writes);
                    self.raw.mut_store().state.verifies_again_at = self.raw.store().stored_last();
                }
                Some(Cure::Snapshot(peer)) => {
                    repair.download_from(peer);
                    break;
                }
                Some(Cure::Truncate) => {
                    tracing::warn!(
                        group,
                        index,
                        "the log is truncated at a damaged entry that was not committed"
                    );
                    return self.truncate_after(index - 1, writes).map(|()| true);
                }
                Some(Cure::MarkLost) => {
                    tracing::error!(
                        group,
                        index,
                        "no replica has this entry: the group goes on without it"
                    );
                    self.raw.mut_store().state.has_given_up = true;
                    let data = [&[0; ENTRY_HEADER_LEN], LOST].concat().into();
                    writes.push(put(LogEntry {
                        index,
                        term,
                        kind: EntryType::EntryNormal as u8,
                        data,
                    }));
                }
                Some(Cure::PassOver) | None => {
                    is_blocked = true;
                    continue;
                }
            }
            has_advanced = true;
            if is_at_start && !is_blocked {
                self.raw.mut_store().state.unverified_start = index + 1;
            }
        }
        Ok(has_advanced)
    }

    /// What becomes of a wanted entry. `None` if the replica must wait. Behind an entry that
    /// `is_blocked`, only a copy helps.
    fn cure(&self, repair: &Repair, index: u64, fault: Fault, is_blocked: bool) -> Option<Cure> {
        let term = self.term_at(index);
        let first_peer = self.peers.first_with_remains(index, term);
        let without_copy = |fault| {
            self.cure_without_copy(repair, index, fault)
                .filter(|_| !is_blocked)
        };
        let is_lost = |cure: &Option<Cure>| {
            matches!(cure, Some(Cure::Remove { is_lost: true } | Cure::MarkLost))
        };
        // Reading its own remains again is only worth it if they can complete a peer's, or are all
        // that is left.
        let own = if first_peer.is_some() || is_lost(&without_copy(fault)) {
            self.remains(index)
        } else {
            Ok(None)
        };
        let cure = without_copy(if own.is_ok() { fault } else { Fault::Device });
        let own = own.ok().flatten().filter(|own| own.entry.term == term);
        let maker = first_peer
            .into_iter()
            .chain(own.is_some().then_some(self.node))
            .min();
        let is_needed = index > self.applied || self.machine.is_live(index);
        match self.peers.copy_of(index, term, own) {
            Some(Remains { entry, holes })
                if !is_needed && (!holes.is_empty() || partial::is_partial(&entry)) =>
            {
                cure
            }
            Some(Remains { entry, holes }) if holes.is_empty() => {
                // That peer may have applied the whole entry, which this replica no longer can.
                let ahead = self
                    .peers
                    .find(|_, log| index > self.applied && log.applied >= index);
                match ahead.filter(|_| partial::is_partial(&entry)) {
                    Some(peer) => (!is_blocked).then_some(Cure::Snapshot(peer)),
                    None => Some(Cure::Copy(entry)),
                }
            }
            Some(remains) if is_lost(&cure) => match partial::of(&remains) {
                Some(entry) => {
                    (index <= self.applied || maker == Some(self.node)).then_some(Cure::Copy(entry))
                }
                None => cure,
            },
            _ => cure,
        }
    }

    /// What the peers' answers allow for an entry that none of them has sent. `None` if the replica
    /// must wait.
    fn cure_without_copy(&self, repair: &Repair, index: u64, fault: Fault) -> Option<Cure> {
        let lacks = |answer: &RepairAnswer| answer.absent.contains(&index);
        let is_lost = fault != Fault::Device && self.do_all_holders(repair, lacks);
        if index <= self.applied {
            let is_freed = self
                .peers
                .answers
                .values()
                .any(|answer| answer.freed.contains(&index));
            if is_lost || is_freed || !self.machine.is_live(index) {
                return Some(Cure::Remove {
                    is_lost: is_lost && !is_freed,
                });
            }
            // Before a restart, the replica may have applied more of its log, and removed the entry
            // itself.
            let may_be_freed = fault == Fault::Missing && !repair.needs_all && self.in_flight() > 0;
            let reachable = self
                .members
                .iter()
                .filter(|member| !self.unreachable.contains(member));
            (may_be_freed && self.do_all(reachable, lacks)).then_some(Cure::PassOver)
        } else if let Some(peer) = self
            .peers
            .find(|answer, log| log.applied >= index && lacks(answer))
        {
            Some(Cure::Snapshot(peer))
        } else if fault != Fault::Device && self.is_uncommitted(index) {
            Some(Cure::Truncate)
        } else {
            (is_lost || self.options.skipped_entries.contains(&index)).then_some(Cure::MarkLost)
        }
    }

    /// Whether each of the other `nodes` has given an answer that passes `test`.
    fn do_all<'a>(
        &self,
        mut nodes: impl Iterator<Item = &'a NodeId>,
        test: impl Fn(&RepairAnswer) -> bool,
    ) -> bool {
        nodes.all(|node| *node == self.node || self.peers.answers.get(node).is_some_and(&test))
    }

    fn do_all_holders(&self, repair: &Repair, test: impl Fn(&RepairAnswer) -> bool) -> bool {
        repair
            .holders
            .as_ref()
            .is_some_and(|holders| self.do_all(holders.iter(), test))
    }

    /// Goes on without an entry that is applied.
    fn give_up(&mut self, index: u64, writes: &mut Vec<Write>) {
        self.note_loss(index, writes);
        let generation = self.raw.store().state.generation;
        let entry = index..index + 1;
        writes.push(Write::Remove {
            group: self.group,
            generation,
            ranges: vec![entry],
        });
    }

    /// Records that an applied entry is lost, wholly or in part. No follower must get it in an
    /// append.
    fn note_loss(&mut self, index: u64, writes: &mut Vec<Write>) {
        self.compact_to(index, writes);
        let state = &mut self.raw.mut_store().state;
        if self.machine.is_live(index)
            && let Err(at) = state.lost.binary_search(&index)
        {
            state.lost.insert(at, index);
        }
    }

    /// Whether the answers prove that this log's entry at `index` is not committed: a later leader
    /// has replaced it, or nobody can read it and too few voters ever had it.
    fn is_uncommitted(&self, index: u64) -> bool {
        let view = self.raw.store();
        let term = self.term_at(index);
        let is_without = |log: &LogSummary| {
            log.applied < index && (log.last_index < index || terms::at(&log.terms, index) != term)
        };
        let last_term = self.term_at(view.stored_last());
        let is_later = |log: &LogSummary| end_of(log).0 > last_term && !log.lacks_machine;
        let is_same =
            |voters: &[NodeId]| BTreeSet::from_iter(voters) == BTreeSet::from_iter(&self.members);
        let never_had = |log: &LogSummary| is_without(log) && log.is_whole && is_same(&log.voters);
        let logs = self
            .members
            .iter()
            .filter_map(|member| self.peers.answers.get(member)?.log.as_ref());
        let is_minority = 2 * logs.filter(|log| never_had(log)).count()
            >= self.members.len().max(1)
            && self.do_all(self.members.iter(), |answer| answer.absent.contains(&index));
        index > view.state.commit
            && (is_minority
                || self
                    .peers
                    .find(|_, log| is_without(log) && is_later(log))
                    .is_some())
    }

    /// Makes the log end at `last_index`.
    fn truncate_after(&mut self, last_index: u64, writes: &mut Vec<Write>) -> Result<(), Error> {
        assert!(
            last_index >= self.applied,
            "an applied entry is never truncated"
        );
        let rest = last_index + 1..self.raw.store().stored_last() + 1;
        let state = &mut self.raw.mut_store().state;
        writes.push(Write::Remove {
            group: self.group,
            generation: state.generation,
            ranges: vec![rest],
        });
        state.terms.retain(|start| start.index <= last_index);
        state.unverified_end = state.unverified_end.min(last_index + 1);
        self.forget_answers();
        self.restart_raft(last_index)
    }

    /// Whether a peer's machine and log can take the place of the compacted part of this log.
    fn is_usable(&self, log: &LogSummary) -> bool {
        let ReplicaState {
            compacted_index,
            compacted_term,
            ..
        } = self.raw.store().state;
        let matches = log.last_index >= compacted_index
            && terms::at(&log.terms, compacted_index) == compacted_term;
        !log.lacks_machine
            && log.applied >= self.applied
            && (log.applied >= compacted_index || matches)
    }

    /// Looks for a peer whose snapshot replaces the damaged one. If there is none, the replica with
    /// the longest log applies the entries that it still has to an empty machine. Returns whether
    /// it has done that.
    fn find_snapshot(
        &mut self,
        repair: &mut Repair,
        writes: &mut Vec<Write>,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<bool, Error> {
        let state = self.raw.store().state.clone();
        let last_index = self.raw.store().stored_last();
        let own = ((self.term_at(last_index), last_index), self.node);
        let defers = |log: &LogSummary, peer| !log.lacks_machine || (end_of(log), peer) < own;
        if let Some(peer) = self.peers.find(|_, log| self.is_usable(log)) {
            repair.download_from(peer);
            return Ok(false);
        }
        if !self.do_all_holders(repair, |answer| {
            answer
                .log
                .as_ref()
                .is_some_and(|log| defers(log, answer.from))
        }) {
            return Ok(false);
        }
        let store = self.raw.store().store().clone();
        let mut next = 1;
        tracing::error!(
            group = self.group,
            "no replica has the snapshot: it is rebuilt from the stored entries"
        );
        while next <= state.snapshot_index {
            let entry = match store.entries(
                self.group,
                state.generation,
                next..state.snapshot_index + 1,
                0,
            ) {
                Ok(mut entries) => entries.pop().ok_or(state.snapshot_index),
                Err(log::Error::Corrupt { index, .. }) => Err(index),
                Err(error) => return Err(Error::Log(log::Error::Io(error.to_string()))),
            };
            if entry.as_ref().ok().is_none_or(|entry| entry.index > next) {
                self.machine.apply_lost(state.snapshot_index);
            }
            next = 1 + match entry {
                Ok(entry) => replay_entry(
                    self.group,
                    &entry,
                    &mut self.machine,
                    &self.options.versions,
                )?,
                Err(index) => index,
            };
        }
        let log = LogSummary {
            applied: state.snapshot_index,
            terms: state.terms,
            voters: state.voters,
            learners: state.learners,
            ..LogSummary::default()
        };
        self.adopt(log, repair, writes, out).map(|()| true)
    }

    /// Takes the next chunk from the answers. Returns whether the snapshot was complete, and is
    /// installed.
    fn continue_download(
        &mut self,
        repair: &mut Repair,
        writes: &mut Vec<Write>,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<bool, Error> {
        if let Some(given_up) = repair
            .download
            .take_if(|download| self.unreachable.contains(&download.from))
        {
            self.peers.answers.remove(&given_up.from);
        }
        let Some(download) = &mut repair.download else {
            return Ok(false);
        };
        let Some(chunk) = self
            .peers
            .answers
            .get_mut(&download.from)
            .and_then(|answer| answer.chunk.take())
        else {
            return Ok(false);
        };
        if chunk.number == 0 && chunk.offer != download.offer {
            download.offer = chunk.offer;
            download.chunks = Vec::new();
        }
        if (chunk.offer, chunk.number as usize) != (download.offer, download.chunks.len()) {
            return Ok(false);
        }
        download.chunks.push(chunk.data);
        repair.has_asked = false;
        let Some(log) = chunk.log else {
            repair.ticks = 0;
            return Ok(false);
        };
        let Some(download) = repair.download.take().filter(|_| self.is_usable(&log)) else {
            return Ok(false);
        };
        if log.applied > 0 {
            load(
                self.group,
                log.applied,
                &download.chunks,
                &mut self.machine,
                &self.options.versions,
            )?;
        }
        self.adopt(log, repair, writes, out).map(|()| true)
    }

    /// Stores the machine, which has applied the log that `log` describes, as this replica's
    /// snapshot. Keeps the entries that are still needed, and marks those that may be missing as
    /// unverified.
    fn adopt(
        &mut self,
        log: LogSummary,
        repair: &mut Repair,
        writes: &mut Vec<Write>,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        let old = self.raw.store().state.clone();
        let old_last = self.raw.store().stored_last();
        let index = log.applied;
        let term = terms::at(&log.terms, log.applied);
        assert!(
            index >= self.applied,
            "a repair never undoes applied entries"
        );
        let joint = index.max(old.compacted_index);
        let keeps_tail = joint <= old_last && self.term_at(joint) == terms::at(&log.terms, joint);
        let ranges = gaps(1..index.min(old_last) + 1, &self.machine.live());
        writes.push(Write::Remove {
            group: self.group,
            generation: old.generation,
            ranges,
        });
        let theirs = log.terms.into_iter().filter(|start| start.index <= joint);
        let state = &mut self.raw.mut_store().state;
        state.terms = theirs
            .chain(old.terms.into_iter().filter(|start| start.index > joint))
            .collect();
        state.compacted_index = index;
        state.compacted_term = term;
        state.retained_bytes = 0;
        if state.term < term {
            state.term = term;
            state.vote = raft::INVALID_ID;
        }
        let stamp = self.machine.stamp();
        self.last_time_ms = self.last_time_ms.max(stamp.time_ms);
        self.version = self.version.max(stamp.version);
        self.applied = index;
        self.members = log.voters;
        self.learners = log.learners;
        self.freed.clear();
        self.store_snapshot(0, writes);
        self.truncate_after(if keeps_tail { old_last } else { index }, writes)?;
        self.suspect(old.snapshot_index.min(index) + 1..joint + 1);
        repair.lacks_machine = false;
        out.extend([Effect::Members, Effect::Restored]);
        Ok(())
    }
}

/// The term and the index of a log's last entry. The greater pair belongs to the more up-to-date
/// log.
fn end_of(log: &LogSummary) -> (u64, u64) {
    (terms::at(&log.terms, log.last_index), log.last_index)
}
