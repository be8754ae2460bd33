//! Which of a queue's messages belong to a backup, and how a queue takes them back.
//!
//! A [`BackupSnapshot`] has the messages that the queue held when it was opened, and all that
//! arrived until it was closed, even if they were settled meanwhile. Like the machine, it knows
//! only where they are in the log. It is replicated state, and its log entries are live, so every
//! later leader can read it.

use std::collections::VecDeque;
use std::iter::Peekable;
use std::task::Poll;

use bytes::Bytes;
use warren_proto::backup::{Message as Copied, Part};
use warren_proto::queue::{ChangeBackup, Restore, change_backup::Change};
use warren_proto::record::Origin;
use warren_proto::version;

use super::{
    AnyMachine, Arrival, Base, DeadLetter, LogRef, LostData, MessageMachine, Modified, Reason,
    Route, Rules, Verdict,
};
use crate::backup::{BACKUPS_MAX, BackupState, Position};

/// What a message counts in addition to its size, so that a part of tiny messages takes no longer
/// to read.
const MESSAGE_BYTES: usize = 128;

/// The publish payload beside a state that has no message: all its fields are empty.
pub(crate) const NO_MESSAGE: Bytes = Bytes::from_static(&[0; 8]);

#[derive(Clone, Debug)]
pub(crate) struct BackupSnapshot {
    /// The index of the entry that has opened it.
    pub(crate) opened: u64,
    pub(crate) is_closed: bool,
    /// The messages, as a machine without sessions to which no entry is applied.
    pub(crate) queue: AnyMachine,
}

/// Reads the time and the payload of the log entry at an index.
pub type ReadEntry<'a> = dyn FnMut(u64) -> Poll<Option<(u64, Bytes)>> + 'a;

/// The messages of a closed backup snapshot that a leader has yet to read.
pub trait BackupReader: Send {
    /// Skips what other leaders have read. Returns false if the reader is beyond that position.
    fn seek(&mut self, to: Position) -> bool;

    /// Takes the next messages, in the order in which they would leave the queue, until they have
    /// `bytes`, which must be the same for all readers of a snapshot. Returns them with the
    /// position of the next part, if there is one.
    ///
    /// If `entry` is pending, the next call goes on with the same part. If the log lacks a message,
    /// the result is `None` and the reader must be dropped.
    fn take_part(
        &mut self,
        bytes: usize,
        entry: &mut ReadEntry<'_>,
    ) -> Poll<Option<(Part, Option<Position>)>>;
}

/// The part that a reader has not finished.
#[derive(Default)]
pub(crate) struct OpenPart {
    /// Where it begins.
    pub(crate) position: Position,
    messages: Vec<Copied>,
    pub(crate) bytes: usize,
}

impl OpenPart {
    pub(crate) fn at(position: Position) -> Self {
        Self {
            position,
            ..Self::default()
        }
    }

    pub(crate) fn push(&mut self, state: Restore, payload: Bytes) {
        self.bytes += payload.len() + MESSAGE_BYTES;
        self.messages.push(Copied {
            state: Some(state),
            payload,
        });
    }

    /// `next` is [`Position::index`] of the next part, if there is one.
    pub(crate) fn finish(&mut self, next: Option<u64>) -> (Part, Option<Position>) {
        let part = Part {
            messages: std::mem::take(&mut self.messages),
            ..Part::default()
        };
        *self = Self::at(Position {
            messages: self.position.messages + part.count(),
            index: next.unwrap_or(0),
        });
        (part, next.map(|_| self.position))
    }
}

/// A message's place, what the machine knows of it, and what consumers have added. An empty place
/// means no message.
pub type Saved = (LogRef, Restore, Option<Modified>);

/// Reads a snapshot whose messages are known one by one.
struct ListReader {
    messages: Peekable<Box<dyn Iterator<Item = Saved> + Send>>,
    part: OpenPart,
}

impl Base {
    /// The backups that have a snapshot.
    pub fn backups(&self) -> impl Iterator<Item = u64> {
        self.backups.keys().copied()
    }

    /// The machines of the snapshots that have to get what arrives.
    pub fn open_backups<M: Rules>(&mut self) -> impl Iterator<Item = &mut M> {
        self.backups
            .values_mut()
            .filter(|snapshot| !snapshot.is_closed)
            .map(|snapshot| snapshot.queue.expect_mut())
    }

    pub fn backup_state(&self, backup: u64) -> Option<BackupState> {
        let BackupSnapshot {
            opened,
            is_closed,
            queue,
        } = self.backups.get(&backup)?;
        Some(BackupState {
            opened: *opened,
            messages: is_closed.then(|| queue.backup_len() + queue.base().dead_letters_len()),
        })
    }

    /// Whether applying this would change anything.
    pub fn is_changed_by(&self, change: ChangeBackup) -> bool {
        let snapshot = self.backups.get(&change.backup);
        match change.change() {
            Change::Open => {
                snapshot.is_none() && self.backups.len() < BACKUPS_MAX && self.can_keep_backups()
            }
            Change::Close => snapshot.is_some_and(|snapshot| !snapshot.is_closed),
            Change::Release => snapshot.is_some(),
        }
    }

    /// After a salvage, a snapshot could have other messages than a backup has already seen in it.
    fn can_keep_backups(&self) -> bool {
        !self.ended && self.salvage_since.is_none()
    }

    /// Releases the snapshots that need a lost entry, which fails their backups.
    pub(crate) fn release_backups_affected_by(&mut self, lost: LostData<'_>) {
        for (&backup, snapshot) in &self.backups {
            let mut indexes = snapshot.queue.held_entries().into_iter().flatten();
            if indexes.any(|index| lost.affects_entry(index)) {
                self.backup_changes.push(release(backup));
            }
        }
    }

    pub(crate) fn is_in_backup(&self, index: u64) -> bool {
        self.backups
            .values()
            .any(|snapshot| snapshot.queue.holds(index))
    }

    #[inline]
    pub(crate) fn take_freed(&mut self, out: &mut Vec<u64>) {
        self.live_entries.take_freed(out);
        if !self.backups.is_empty() {
            out.retain(|index| !self.is_in_backup(*index));
        }
    }

    /// A reader at the start of a snapshot, if that is closed.
    pub fn read_backup(&self, backup: u64) -> Option<Box<dyn BackupReader>> {
        Some(
            self.backups
                .get(&backup)
                .filter(|snapshot| snapshot.is_closed)?
                .queue
                .read_backup(),
        )
    }

    /// A reader of this snapshot's dead letters, and then of these messages.
    pub fn backup_reader(
        &self,
        messages: impl Iterator<Item = Saved> + Send + 'static,
    ) -> Box<dyn BackupReader> {
        let letters = self
            .dead_letters(0)
            .filter_map(|(number, _)| self.dead_letter(number));
        let letters =
            VecDeque::from_iter(letters.map(|(letter, route)| (letter.clone(), route.clone())));
        let messages: Box<dyn Iterator<Item = Saved> + Send> =
            Box::new(letters.into_iter().map(saved).chain(messages));
        Box::new(ListReader {
            messages: messages.peekable(),
            part: OpenPart::default(),
        })
    }
}

fn saved((letter, route): (DeadLetter, Route)) -> Saved {
    let state = Restore {
        reason: letter.reason as u32,
        time_ms: letter.time_ms,
        failed: letter.failed,
        route: serde_json::to_vec(&route)
            .expect("a route has only names and a flag")
            .into(),
        ..Restore::default()
    };
    (letter.log_ref, state, letter.modified)
}

/// Applies the changes of the entry at `index`, once its messages are counted.
#[cold]
pub(crate) fn change_backups(machine: &mut impl MessageMachine, index: u64) {
    let base = machine.base_mut();
    if !base.can_keep_backups() {
        base.backup_changes = base.backups().map(release).collect();
    }
    for change in std::mem::take(&mut base.backup_changes) {
        match machine
            .base()
            .is_changed_by(change)
            .then(|| change.change())
        {
            Some(Change::Open) => open_backup(machine, change.backup, index),
            Some(Change::Close) => {
                let mut snapshot = machine
                    .base_mut()
                    .backups
                    .remove(&change.backup)
                    .expect("only an open snapshot is closed");
                machine.close_backup(&mut snapshot.queue);
                machine.base_mut().backups.insert(
                    change.backup,
                    BackupSnapshot {
                        is_closed: true,
                        ..snapshot
                    },
                );
            }
            Some(Change::Release) => release_backup(machine, change.backup),
            None => {}
        }
    }
}

fn open_backup(machine: &mut impl Rules, backup: u64, opened: u64) {
    let base = machine.base();
    let queue = machine.open_backup(Base {
        dead_letters: base.dead_letters.clone(),
        live_entries: base.live_entries.clone(),
        now_ms: base.now_ms,
        ..Base::new(base.declared.clone())
    });
    machine.base_mut().backups.insert(
        backup,
        BackupSnapshot {
            opened,
            is_closed: false,
            queue,
        },
    );
}

fn release_backup(machine: &mut impl MessageMachine, backup: u64) {
    // The snapshot filters the freed entries one last time, so that none is freed twice.
    let mut freed = Vec::new();
    machine.take_freed(&mut freed);
    let kept = machine
        .base_mut()
        .backups
        .remove(&backup)
        .into_iter()
        .flat_map(|snapshot| snapshot.queue.held_entries())
        .flatten();
    freed.extend(kept.filter(|index| !machine.is_live(*index)));
    machine.base_mut().live_entries.free(freed);
}

/// Passes a message from a backup to the machine, unless the machine has received it before.
#[cold]
pub(crate) fn restore_message(
    machine: &mut impl Rules,
    message: &Arrival<'_>,
    state: &Restore,
) -> Verdict {
    let base = machine.base();
    // A floor would cover an earlier message that was refused, and a resumed restore would then
    // take that message for stored. Older format versions still set one.
    let floor = if base.stamp().version >= version::EXACT_RESTORES {
        0
    } else {
        state.number
    };
    let origin = Origin {
        group: state.source,
        id: state.number,
        floor,
    };
    if base.received_origins.contains(&origin) {
        return Verdict::Accepted;
    }

    let state = Restore {
        expires_ms: base.to_queue_ms(state.expires_ms, state.sent_ms),
        delayed_until_ms: base.to_queue_ms(state.delayed_until_ms, state.sent_ms),
        ..state.clone()
    };
    let verdict = machine.restore_message(message, &state);
    if verdict == Verdict::Accepted {
        let origins = &mut machine.base_mut().received_origins;
        origins.record(Some(origin), message.log_ref.index);
    }
    verdict
}

impl Base {
    /// Adds a message from a backup if it was a dead letter. Returns whether it was.
    pub fn restore_dead_letter(&mut self, log_ref: LogRef, state: &Restore) -> bool {
        let Some(reason) = u8::try_from(state.reason).ok().and_then(Reason::decode) else {
            return false;
        };
        self.live_entries.add();
        self.totals.diverted += 1;
        let letter = DeadLetter {
            log_ref,
            reason,
            time_ms: state.time_ms,
            failed: state.failed,
            modified: None,
        };
        self.dead_letters.push(
            letter,
            serde_json::from_slice(&state.route).unwrap_or_else(|_| self.config.route()),
        );
        true
    }
}

fn release(backup: u64) -> ChangeBackup {
    ChangeBackup {
        backup,
        change: Change::Release.into(),
    }
}

impl BackupReader for ListReader {
    fn seek(&mut self, to: Position) -> bool {
        if to.messages > self.part.position.messages {
            let taken = self.part.position.messages + self.part.messages.len() as u64;
            (taken..to.messages)
                .map_while(|_| self.messages.next())
                .for_each(drop);
            self.part = OpenPart::at(to);
        }
        self.part.position == to
    }

    fn take_part(
        &mut self,
        bytes: usize,
        entry: &mut ReadEntry<'_>,
    ) -> Poll<Option<(Part, Option<Position>)>> {
        // Messages that were published together share an entry.
        let mut last = (0, Bytes::new());
        while self.part.bytes < bytes
            && let Some(&(at, ..)) = self.messages.peek()
        {
            if at.len > 0 && last.0 != at.index {
                let Some((_, payload)) = std::task::ready!(entry(at.index)) else {
                    return Poll::Ready(None);
                };
                last = (at.index, payload);
            }
            let Some((payload, (_, state, modified))) =
                span(&last.1, at.offset, at.len).zip(self.messages.next())
            else {
                return Poll::Ready(None);
            };
            let annotated = modified.and_then(|modified| modified.annotate(&payload));
            // The copy keeps a part of scattered messages from holding all their entries in memory.
            let payload = annotated.unwrap_or_else(|| Bytes::copy_from_slice(&payload));
            self.part
                .push(state, if at.len == 0 { NO_MESSAGE } else { payload });
        }
        Poll::Ready(Some(self.part.finish(self.messages.peek().map(|_| 0))))
    }
}

fn span(payload: &Bytes, start: u32, len: u32) -> Option<Bytes> {
    let part = payload.get(start as usize..)?.get(..len as usize)?;
    Some(payload.slice_ref(part))
}
