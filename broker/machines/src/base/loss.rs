//! Lets a machine go on without log entries of which no replica has an intact copy.
//!
//! If the entry was applied, only its messages are removed: see [`Command::EntriesLost`]. Consumers
//! go on without them.
//!
//! If the entry was not applied, nobody knows how many messages it had, and so which messages the
//! numbers in later settlements mean. The machine then *salvages* the rest of the log: it takes the
//! sessions' publishes, and ignores their other commands. No further message is lost, but settled
//! ones come back. The next leader ends the salvage. That ends all sessions, and marks all messages
//! as redelivered.
//!
//! The numbers in later settlements mean the messages that this salvage has found. If a restart
//! applies the same entries again after more damage, it finds other messages. So a leader's report
//! says which damage the leader knew of, and does not end a salvage that has met more: see
//! [`Command::KnownDamage`]. Other queues may have seen the same numbers for other messages: see
//! [`Base::numbering_id`].
//!
//! If only parts of an entry are lost (its *holes*), the same goes for the messages in those parts:
//! see [`Command::PartsLost`].

use std::collections::BTreeSet;
use std::ops::Range;

use warren_proto::machine::Meta;
use warren_proto::queue::KnownDamage;
use warren_proto::record::{
    Command, NumberRange, RemovalReason, for_each_intact_command, overlaps_damaged_range,
};
use warren_proto::version;

use super::{Base, Effect, LogEntry, LogRef, MachineRules, MessageMachine, entries, sessions};

/// On average, one log entry makes far fewer dead letters than 2 to the power of this number. So a
/// log index, shifted left by this many bits, is higher than every dead-letter number used up to
/// that entry.
const DEAD_LETTERS_PER_ENTRY_BITS: u32 = 20;

/// The size with which a wholly lost entry counts as skipped. No entry is larger.
const LOST_ENTRY_BYTES: u64 = u32::MAX as u64;

/// The log entries and messages that a queue has lost since it was created, because no replica had
/// an intact copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Losses {
    /// The number of log entries of which no whole copy was left.
    pub entries: u64,
    /// The number of messages that were removed with those entries. The messages of entries that
    /// were never applied are unknown, and not counted.
    pub messages: u64,
    /// Whether an unknown number of entries may have been cut from the end of the log.
    pub may_be_truncated: bool,
}

/// A part of the log that no replica has any more.
#[derive(Clone, Copy, Debug)]
pub enum LostData<'a> {
    /// Whole log entries, as ascending ranges of their indexes.
    Entries(&'a [NumberRange]),
    /// Parts of one log entry.
    ByteRanges {
        /// The entry's index.
        index: u64,
        /// The lost byte ranges of the entry's payload.
        holes: &'a [Range<usize>],
    },
}

impl Losses {
    /// Whether the queue may have lost anything.
    pub(super) fn is_any(&self) -> bool {
        self.entries > 0 || self.may_be_truncated
    }
}

impl LostData<'_> {
    /// Whether all or a part of the log entry at `entry_index` is lost.
    pub fn affects_entry(&self, entry_index: u64) -> bool {
        match *self {
            Self::Entries(ranges) => {
                let after = ranges.partition_point(|range| range.first <= entry_index);
                let candidate = ranges[..after].last();
                candidate.is_some_and(|range| {
                    entry_index.wrapping_sub(range.first) < u64::from(range.len)
                })
            }
            Self::ByteRanges { index, .. } => index == entry_index,
        }
    }

    /// Whether the message at `log_ref` is lost.
    pub fn contains(&self, log_ref: LogRef) -> bool {
        match *self {
            Self::Entries(_) => self.affects_entry(log_ref.index),
            Self::ByteRanges { index, holes } => {
                index == log_ref.index && overlaps_damaged_range(holes, log_ref.range())
            }
        }
    }
}

impl Base {
    /// Records that the log entry at `index` was lost before it was applied, and begins a
    /// *salvage*: the machine takes the publishes from the following entries, and ignores most
    /// other commands of sessions.
    pub fn record_lost_entry_and_salvage(&mut self, index: u64) {
        self.begin_salvage(index);
        self.count_skipped_bytes(LOST_ENTRY_BYTES);
    }

    /// Counts the entry at `index` as lost, and begins a salvage there unless one is running.
    fn begin_salvage(&mut self, index: u64) {
        if self.salvage_start_index != Some(index) {
            self.losses.entries += 1;
        }
        self.salvage_start_index.get_or_insert(index);

        // A target queue drops a dead letter whose number it has seen before, so skip all numbers
        // that the lost entry may have used.
        self.dead_letters
            .skip_numbers_below(index << DEAD_LETTERS_PER_ENTRY_BITS);
    }

    fn count_skipped_bytes(&mut self, bytes: u64) {
        if self.format_version >= version::KNOWN_DAMAGE {
            self.salvage_skipped_bytes = self.salvage_skipped_bytes.saturating_add(bytes);
        } else {
            // A snapshot of this version cannot store the count.
            self.needs_snapshot_after_salvage = true;
        }
    }

    /// Whether the replica should store a snapshot now, because a salvage has ended whose report
    /// does not tell all of its damage. Returns true only once for such a salvage.
    pub(crate) fn take_snapshot_request(&mut self) -> bool {
        self.salvage_start_index.is_none() && std::mem::take(&mut self.needs_snapshot_after_salvage)
    }

    /// Whether commands that name dead letters or a stream's messages by number are ignored. In a
    /// salvage, those numbers may mean other ones than when the command was written.
    pub(crate) fn must_ignore_numbers(&self) -> bool {
        self.salvage_start_index.is_some() && self.format_version >= version::KNOWN_DAMAGE
    }

    /// Gives the queue a [`Base::numbering_id`] that it has never had.
    fn begin_new_numbering(&mut self) {
        // The time stands still while the clock is behind. The term goes back with an old store.
        if self.format_version >= version::KNOWN_DAMAGE {
            self.numbering_id = self.now_ms ^ self.term.reverse_bits();
        }
    }

    /// The damage that this machine has met in its log, for a leader's report of a loss.
    pub fn known_damage(&self) -> KnownDamage {
        KnownDamage {
            entries: self.losses.entries,
            skipped_bytes: self.salvage_skipped_bytes,
        }
    }

    /// Prepares for the report of a loss in the entry at `report_index`, whose leader has `known`
    /// of this damage. If the machine has met other damage, its salvage begins again at that entry.
    /// Only a later report can then end it.
    pub(crate) fn restart_salvage_unless_damage_is(
        &mut self,
        known: KnownDamage,
        report_index: u64,
    ) {
        let Some(start_index) = self.salvage_start_index else {
            return;
        };
        if known != self.known_damage() {
            // The salvage of a rebuilt queue begins at the end of its log, after all reports.
            self.salvage_start_index = Some(start_index.max(report_index));
        }
    }

    /// Whether this command of the leader ends the salvage of the log, because it reports the lost
    /// entry with which the salvage began.
    pub(crate) fn is_salvage_ended_by(&self, command: &Command<'_>) -> bool {
        let Some(first_lost) = self.salvage_start_index else {
            return false;
        };
        match command {
            Command::EntriesLost(entries) => LostData::Entries(entries).affects_entry(first_lost),
            Command::PartsLost(index, _) => *index == first_lost,
            _ => false,
        }
    }
}

/// Applies the commands of a damaged log entry that are outside its lost byte ranges, `holes`. This
/// begins a salvage of the log, as a wholly lost entry does.
pub(crate) fn apply_damaged_entry(
    machine: &mut impl MessageMachine,
    meta: &Meta,
    payload: &[u8],
    holes: &[Range<usize>],
    out: &mut Vec<Effect>,
) {
    machine.base_mut().begin_salvage(meta.index);
    let entry = LogEntry {
        meta,
        payload: &[],
        lost_byte_ranges: Some(holes),
    };
    machine.begin_entry(&entry, out);

    let mut skipped_bytes = payload.len();
    for_each_intact_command(payload, holes, |batch| {
        skipped_bytes -= batch.encoded_commands.len();
    });
    machine.base_mut().count_skipped_bytes(skipped_bytes as u64);

    for_each_intact_command(payload, holes, |batch| {
        entries::apply_batches(machine, meta.index, std::iter::once(Ok(batch)), out);
    });
    entries::finish_and_check_entry(machine, meta.index, payload);
}

/// Whether this command of a session is still applied while the machine salvages the log after a
/// lost entry. `Call` commands are, so the machine itself must ignore a call that names a message
/// by its number.
#[inline]
pub(crate) fn is_applied_during_salvage(command: &Command<'_>) -> bool {
    matches!(
        command,
        Command::Publish { .. }
            | Command::Restore { .. }
            | Command::Append { .. }
            | Command::Call { .. }
    )
}

/// Whether the queue or a backup snapshot has a message or a dead letter in these byte ranges of
/// the log entry at `index`. Looks at all messages.
pub(crate) fn has_messages_in_holes(
    machine: &(impl MachineRules + ?Sized),
    index: u64,
    holes: &[Range<usize>],
) -> bool {
    let base = machine.base();
    let lost = LostData::ByteRanges { index, holes };
    let mut letters = base.dead_letters_from(0);
    let mut backups = base.backup_snapshots.values();
    machine.has_own_messages_in_holes(index, holes)
        || letters.any(|(_, letter)| lost.contains(letter.log_ref))
        || backups.any(|snapshot| snapshot.machine.has_messages_in_holes(index, holes))
}

/// Ends the salvage of the log after a lost entry. This ends all sessions too, because the salvage
/// has ignored some of their commands.
fn end_salvage(machine: &mut impl MachineRules, out: &mut Vec<Effect>) {
    let sessions = machine.base().session_ids();
    let processes: BTreeSet<_> = sessions
        .map(|session| (session.node, session.incarnation))
        .collect();
    for (node, incarnation) in processes {
        sessions::end_node_sessions(machine, node, incarnation, out);
        machine.after_command(out);
    }

    let base = machine.base_mut();
    base.salvage_start_index = None;
    base.salvage_skipped_bytes = 0;
    base.needs_snapshot_after_salvage |= base.format_version < version::KNOWN_DAMAGE;
    base.begin_new_numbering();
}

/// Removes the messages in the lost byte ranges of the log entry at `index`.
pub(crate) fn remove_messages_in_holes(
    machine: &mut impl MachineRules,
    index: u64,
    holes: &[NumberRange],
    out: &mut Vec<Effect>,
) {
    let holes: Vec<Range<usize>> = holes
        .iter()
        .map(|hole| hole.first as usize..hole.first.saturating_add(hole.len.into()) as usize)
        .collect();

    // If a loss in this entry began the current salvage, `begin_salvage` has counted it already.
    if machine.base().salvage_start_index != Some(index)
        && has_messages_in_holes(machine, index, &holes)
    {
        machine.base_mut().losses.entries += 1;
    }
    let holes = &holes;
    handle_lost_data(machine, LostData::ByteRanges { index, holes }, out);
}

/// Removes the messages of lost log entries. An empty list means that nobody knows which entries
/// are lost.
pub(crate) fn remove_messages_of_lost_entries(
    machine: &mut impl MachineRules,
    entries: &[NumberRange],
    out: &mut Vec<Effect>,
) {
    if entries.is_empty() {
        let base = machine.base_mut();
        base.losses.may_be_truncated = true;
        base.begin_new_numbering();
    }
    handle_lost_data(machine, LostData::Entries(entries), out);
}

/// Removes the lost messages and dead letters, and fails the backups that need them. Ends the
/// salvage if this loss has begun one.
fn handle_lost_data(machine: &mut impl MachineRules, lost: LostData<'_>, out: &mut Vec<Effect>) {
    let salvage_since = machine.base().salvage_start_index;
    if salvage_since.is_some_and(|index| lost.affects_entry(index)) {
        end_salvage(machine, out);
    }
    machine.base_mut().release_backups_affected_by(lost);

    if let LostData::Entries(_) = lost {
        for index in machine.entries_with_messages().into_iter().flatten() {
            if lost.affects_entry(index) && !machine.is_entry_marked_lost(index) {
                machine.base_mut().losses.entries += 1;
            }
        }
    }
    machine.remove_lost_data(lost, out);

    let base = machine.base_mut();
    let letters: Vec<NumberRange> = base
        .dead_letters_from(0)
        .filter(|(_, letter)| lost.contains(letter.log_ref))
        .map(|(first, _)| NumberRange { first, len: 1 })
        .collect();
    base.losses.messages += letters.len() as u64;
    machine
        .apply_system_command(
            Command::RemoveDeadLetters(RemovalReason::Lost, letters),
            out,
        )
        .expect("every machine removes dead letters");
}
