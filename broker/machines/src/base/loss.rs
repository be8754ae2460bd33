//! Goes on without log entries of which no replica has an intact copy.
//!
//! If the entry was applied, only its messages go: see [`Command::EntriesLost`]. Consumers go on
//! without them.
//!
//! If it was not, nobody knows how many messages it had, and so which messages the numbers in later
//! settlements mean. The machine then *salvages* the rest of the log: it takes the sessions'
//! publishes, and ignores their other commands. No further message is lost, but settled ones come
//! back. The next leader ends the salvage. That ends all sessions, and marks all messages as
//! redelivered.
//!
//! If only parts of an entry are lost, the same goes for the messages in those parts: see
//! [`Command::PartsLost`].

use std::collections::BTreeSet;
use std::ops::Range;

use warren_proto::machine::Meta;
use warren_proto::record::{Command, Exit, NumberRange, for_intact_commands, is_in_hole};

use super::{Base, Effect, LogRef, MessageMachine, entries, sessions};

/// What a queue has lost since it was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Losses {
    /// Log entries of which no whole copy was left.
    pub entries: u64,
    /// The messages that were removed with them. Those of entries that were not applied are
    /// unknown.
    pub messages: u64,
    /// Whether an unknown number of entries may have been cut from the end of the log.
    pub may_be_truncated: bool,
}

impl Base {
    /// Begins to salvage, because the entry at `index` is lost.
    pub fn apply_lost(&mut self, index: u64) {
        self.losses.entries += u64::from(self.salvage_since != Some(index));
        self.salvage_since.get_or_insert(index);
        // Targets drop a dead letter whose number they know. Entries make far fewer dead letters
        // than this on average.
        self.dead_letters.skip_to(index << 20);
    }
}

pub(crate) fn apply_partial(
    machine: &mut impl MessageMachine,
    meta: &Meta,
    payload: &[u8],
    holes: &[Range<usize>],
    out: &mut Vec<Effect>,
) {
    machine.base_mut().apply_lost(meta.index);
    machine.mark_holes(meta.index, holes);
    machine.open_entry(meta, &[], out);
    for_intact_commands(payload, holes, |batch| {
        entries::apply_batches(machine, meta.index, std::iter::once(Ok(batch)), out);
    });
    entries::close(machine, meta.index, payload);
}

/// Whether a salvage applies this command of a session. A call must name no message by its number.
#[inline]
pub(crate) fn is_salvaged(command: &Command<'_>) -> bool {
    matches!(
        command,
        Command::Publish { .. }
            | Command::Restore { .. }
            | Command::Append { .. }
            | Command::Call { .. }
    )
}

fn end_salvage(machine: &mut impl MessageMachine, out: &mut Vec<Effect>) {
    machine.end_salvage(out);
    let processes = BTreeSet::from_iter(
        machine
            .base()
            .sessions()
            .map(|session| (session.node, session.incarnation)),
    );
    for (node, incarnation) in processes {
        sessions::end_with_node(machine, node, incarnation, out);
        machine.after_command(out);
    }
    machine.base_mut().salvage_since = None;
}

/// Removes the messages in the lost parts of an entry.
pub(crate) fn remove_parts(
    machine: &mut impl MessageMachine,
    index: u64,
    holes: &[NumberRange],
    out: &mut Vec<Effect>,
) {
    let bytes = |hole: &NumberRange| {
        hole.first as usize..hole.first.saturating_add(hole.len.into()) as usize
    };
    let holes = Vec::from_iter(holes.iter().map(bytes));
    let is_new =
        machine.base().salvage_since != Some(index) && machine.has_messages_in(index, &holes);
    machine.base_mut().losses.entries += u64::from(is_new);
    machine.mark_holes(index, &holes);
    remove_lost(
        machine,
        &[NumberRange {
            first: index,
            len: 1,
        }],
        Some(&holes),
        out,
    );
}

/// Removes the messages of lost log entries, or only those in their `holes`. No `entries` means
/// that nobody knows which are lost.
pub(crate) fn remove_lost(
    machine: &mut impl MessageMachine,
    entries: &[NumberRange],
    holes: Option<&[Range<usize>]>,
    out: &mut Vec<Effect>,
) {
    let is_named = |index: u64| {
        let after = entries.partition_point(|range| range.first <= index);
        entries[..after]
            .last()
            .is_some_and(|range| index.wrapping_sub(range.first) < u64::from(range.len))
    };
    let is_lost =
        |at: LogRef| is_named(at.index) && holes.is_none_or(|holes| is_in_hole(holes, at.range()));
    machine.base_mut().losses.may_be_truncated |= entries.is_empty();
    if machine.base().salvage_since.is_some_and(is_named) {
        end_salvage(machine, out);
    }
    machine.base_mut().release_cuts_with(is_named);
    for index in machine
        .held()
        .into_iter()
        .flatten()
        .filter(|index| is_named(*index) && holes.is_none())
    {
        machine.base_mut().losses.entries += u64::from(machine.mark_lost(index));
    }
    machine.remove_lost(&is_lost, out);
    let base = machine.base_mut();
    let letters = base
        .dead_letters(0)
        .filter(|(_, letter)| is_lost(letter.log_ref));
    let letters = Vec::from_iter(letters.map(|(first, _)| NumberRange { first, len: 1 }));
    base.losses.messages += letters.len() as u64;
    base.remove_dead_letters(Exit::Lost, &letters);
    machine.dead_letters_removed(&letters);
}
