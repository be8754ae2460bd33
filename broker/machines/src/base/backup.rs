//! Decides which of a queue's messages belong to a backup, reads them, and restores them.
//!
//! A `BackupSnapshot` has the messages that the queue held when it was opened, and all that
//! arrived until it was closed, even if they were settled meanwhile. Like the machine, it knows
//! only where they are in the log. It is replicated state, and its log entries are live, so every
//! later leader can read it.
//!
//! A *live* log entry is one that must not be deleted. A backup reads a snapshot in pieces of
//! limited size, called *parts*.

use std::iter::Peekable;
use std::task::{Poll, ready};

use bytes::Bytes;
use warren_proto::backup::{Message as BackupMessage, Part};
use warren_proto::queue::{ChangeBackup, Restore, change_backup::Change};
use warren_proto::record::Origin;
use warren_proto::version;

use super::{
    AnyMachine, Arrival, Base, DeadLetter, LogRef, LostData, MessageMachine, Modified, Reason,
    Route, Rules, Verdict,
};
use crate::backup::{BACKUPS_MAX, BackupState, Position};

/// The bytes that each message counts towards the size of a part, in addition to its payload. So a
/// part of tiny messages takes no longer to read than others.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

/// The publish payload of a backup record that has only state and no message: all its fields are
/// empty.
pub(crate) const NO_MESSAGE: Bytes = Bytes::from_static(&[0; 8]);

/// The messages of a queue that belong to one backup.
#[derive(Clone, Debug)]
pub(crate) struct BackupSnapshot {
    /// The index of the log entry that has opened the snapshot.
    pub(crate) opened: u64,
    /// Whether the snapshot is complete. An open one still gets the messages that arrive.
    pub(crate) is_closed: bool,
    /// The snapshot's messages, held in a state machine of their own that has no sessions and
    /// applies no entries.
    pub(crate) queue: AnyMachine,
}

/// A function that reads the log entry at an index, and returns its time and its payload. It is
/// pending while the entry is fetched from the disk, and returns `None` if the log lacks the entry.
pub type ReadEntry<'a> = dyn FnMut(u64) -> Poll<Option<(u64, Bytes)>> + 'a;

/// Reads the messages of a closed backup snapshot, part by part.
pub trait BackupReader: Send {
    /// Skips to the position `to`, up to which the backup has already read from earlier leaders.
    /// Returns false if this reader is already beyond that position.
    fn seek(&mut self, to: Position) -> bool;

    /// Takes the next messages, in the order in which they would leave the queue, until their size
    /// reaches `bytes`. That limit must be the same for all readers of a snapshot. Returns the
    /// messages with the position of the next part, if there is one.
    ///
    /// If `read_entry` is pending, the next call goes on with the same part. If the log lacks a
    /// message, the result is `None` and the reader must be dropped.
    fn take_part(
        &mut self,
        bytes: usize,
        read_entry: &mut ReadEntry<'_>,
    ) -> Poll<Option<(Part, Option<Position>)>>;
}

/// The piece of a backup (a *part*) that a reader is filling with messages.
#[derive(Default)]
pub(crate) struct OpenPart {
    /// Where the part begins.
    pub(crate) position: Position,
    messages: Vec<BackupMessage>,
    /// The size of the messages so far, with their overhead.
    pub(crate) bytes: usize,
}

impl OpenPart {
    /// An empty part that begins at `position`.
    pub(crate) fn at(position: Position) -> Self {
        Self {
            position,
            ..Self::default()
        }
    }

    /// Adds a message's publish payload, with the state that a restore needs.
    pub(crate) fn push(&mut self, state: Restore, payload: Bytes) {
        self.bytes += payload.len() + MESSAGE_OVERHEAD_BYTES;
        self.messages.push(BackupMessage {
            state: Some(state),
            payload,
        });
    }

    /// Returns the finished part and the position of the next one, and resets `self` to an empty
    /// part at that position. `next_index` is the [`Position::index`] of the next part; `None` if
    /// this is the last.
    pub(crate) fn finish(&mut self, next_index: Option<u64>) -> (Part, Option<Position>) {
        let part = Part {
            messages: std::mem::take(&mut self.messages),
            ..Part::default()
        };
        let next = Position {
            messages: self.position.messages + part.count(),
            index: next_index.unwrap_or(0),
        };
        *self = Self::at(next);
        (part, next_index.is_some().then_some(next))
    }
}

/// What a backup snapshot knows of one message. The body is in the log.
pub struct SavedMessage {
    /// Where the message is in the log. The length is 0 for a record that has only `state`.
    pub log_ref: LogRef,
    /// What a restore needs besides the publish payload, such as the expiry time.
    pub state: Restore,
    /// The annotations that consumers have added to the message.
    pub modified: Option<Modified>,
}

impl SavedMessage {
    fn from_dead_letter(letter: DeadLetter, route: &Route) -> Self {
        let route = serde_json::to_vec(route).expect("a route has only names and a flag");
        Self {
            log_ref: letter.log_ref,
            state: Restore {
                reason: letter.reason as u32,
                time_ms: letter.time_ms,
                failed: letter.failed,
                route: route.into(),
                ..Restore::default()
            },
            modified: letter.modified,
        }
    }

    /// The publish payload for the backup, with the consumers' annotations. `entry` is the payload
    /// of the message's log entry. `None` if that is too short.
    fn payload(&self, entry: &Bytes) -> Option<Bytes> {
        let stored = entry.get(self.log_ref.range())?;
        if stored.is_empty() {
            return Some(NO_MESSAGE);
        }
        if let Some(modified) = &self.modified
            && let Some(annotated) = modified.annotate(&entry.slice_ref(stored))
        {
            return Some(annotated);
        }
        // The copy keeps a part of scattered messages from holding all their entries in memory.
        Some(Bytes::copy_from_slice(stored))
    }
}

impl Base {
    /// The ids of the backups that have a snapshot of this queue, ascending.
    pub fn backups(&self) -> impl Iterator<Item = u64> {
        self.backups.keys().copied()
    }

    /// The machines of the backup snapshots that are open. Each message that arrives must be added
    /// to them.
    ///
    /// # Panics
    ///
    /// If `M` is not the type of this base's machine.
    pub fn open_backups<M: Rules>(&mut self) -> impl Iterator<Item = &mut M> {
        self.backups
            .values_mut()
            .filter(|snapshot| !snapshot.is_closed)
            .map(|snapshot| snapshot.queue.expect_mut())
    }

    /// When a backup's snapshot was opened and, once it is closed, how many messages it has. `None`
    /// if the backup has no snapshot.
    pub fn backup_state(&self, backup: u64) -> Option<BackupState> {
        let snapshot = self.backups.get(&backup)?;
        let queue = &snapshot.queue;
        let messages = snapshot
            .is_closed
            .then(|| queue.backup_len() + queue.base().dead_letters_len());
        Some(BackupState {
            opened: snapshot.opened,
            messages,
        })
    }

    /// Whether a command to open, close or release a backup snapshot would have any effect now.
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

    /// Whether the queue may have backup snapshots: it is not deleted, and is not salvaging its log
    /// after a lost entry. During a salvage, a snapshot could get other messages than a backup has
    /// already seen in it.
    fn can_keep_backups(&self) -> bool {
        !self.ended && self.salvage_since.is_none()
    }

    /// Schedules the release of the backup snapshots that need a lost log entry. Their backups then
    /// fail.
    pub(crate) fn release_backups_affected_by(&mut self, lost: LostData<'_>) {
        for (&backup, snapshot) in &self.backups {
            let mut indexes = snapshot.queue.held_entries().into_iter().flatten();
            if indexes.any(|index| lost.affects_entry(index)) {
                self.backup_changes.push(release_command(backup));
            }
        }
    }

    /// Whether the log entry at `index` holds a message of any backup snapshot.
    pub(crate) fn is_in_backup(&self, index: u64) -> bool {
        self.backups
            .values()
            .any(|snapshot| snapshot.queue.holds(index))
    }

    /// Appends to `out` the indexes of the log entries that have lost their last message since the
    /// previous call, except those that a backup snapshot still needs.
    #[inline]
    pub(crate) fn take_freed(&mut self, out: &mut Vec<u64>) {
        self.live_entries.take_freed(out);
        if !self.backups.is_empty() {
            out.retain(|index| !self.is_in_backup(*index));
        }
    }

    /// Returns a reader at the start of a backup's snapshot; `None` unless the snapshot is closed.
    pub fn read_backup(&self, backup: u64) -> Option<Box<dyn BackupReader>> {
        let snapshot = self.backups.get(&backup)?;
        snapshot.is_closed.then(|| snapshot.queue.read_backup())
    }

    /// Returns a reader of a backup snapshot: first its dead letters, then `messages`. `self` must
    /// be the base of the snapshot's own machine.
    pub fn backup_reader(
        &self,
        messages: impl Iterator<Item = SavedMessage> + Send + 'static,
    ) -> Box<dyn BackupReader> {
        let letters: Vec<(DeadLetter, Route)> = self
            .dead_letters(0)
            .filter_map(|(number, _)| self.dead_letter(number))
            .map(|(letter, route)| (letter.clone(), route.clone()))
            .collect();
        let letters = letters
            .into_iter()
            .map(|(letter, route)| SavedMessage::from_dead_letter(letter, &route));

        let all: Box<dyn Iterator<Item = SavedMessage> + Send> = Box::new(letters.chain(messages));
        Box::new(ListReader {
            messages: all.peekable(),
            part: OpenPart::default(),
        })
    }

    /// If a message from a backup was a dead letter that waited to be forwarded, adds it to the
    /// dead letters and returns true. Does nothing and returns false for any other message.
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
        let route = serde_json::from_slice(&state.route).unwrap_or_else(|_| self.config.route());
        self.dead_letters.push(letter, route);
        true
    }
}

/// Opens, closes and releases backup snapshots as the log entry at `index` has asked. Must be
/// called after the entry's messages are counted.
#[cold]
pub(crate) fn change_backups(machine: &mut impl MessageMachine, index: u64) {
    let base = machine.base_mut();
    if !base.can_keep_backups() {
        base.backup_changes = base.backups().map(release_command).collect();
    }
    for change in std::mem::take(&mut base.backup_changes) {
        if !machine.base().is_changed_by(change) {
            continue;
        }
        match change.change() {
            Change::Open => open_backup(machine, change.backup, index),
            Change::Close => close_backup(machine, change.backup),
            Change::Release => release_backup(machine, change.backup),
        }
    }
}

/// Opens a backup's snapshot with the messages that the queue has after the log entry at `index`.
fn open_backup(machine: &mut impl Rules, backup: u64, index: u64) {
    let base = machine.base();
    let snapshot_base = Base {
        dead_letters: base.dead_letters.clone(),
        live_entries: base.live_entries.clone(),
        now_ms: base.now_ms,
        ..Base::new(base.declared.clone())
    };
    let snapshot = BackupSnapshot {
        opened: index,
        is_closed: false,
        queue: machine.open_backup(snapshot_base),
    };
    let replaced = machine.base_mut().backups.insert(backup, snapshot);
    assert!(replaced.is_none(), "a backup has one snapshot");
}

/// Completes a backup's open snapshot, so that it can be read.
fn close_backup(machine: &mut impl Rules, backup: u64) {
    // The snapshot is taken out for a moment, because the machine has to be borrowed too.
    let backups = &mut machine.base_mut().backups;
    let mut snapshot = backups
        .remove(&backup)
        .expect("only an open snapshot is closed");
    machine.close_backup(&mut snapshot.queue);
    snapshot.is_closed = true;
    machine.base_mut().backups.insert(backup, snapshot);
}

/// Drops a backup's snapshot, and frees the log entries that nothing else needs.
fn release_backup(machine: &mut impl MessageMachine, backup: u64) {
    // Take the freed entries while the snapshot still exists. Those that it holds are filtered out
    // here and added below, so that no entry is freed twice.
    let mut freed = Vec::new();
    machine.take_freed(&mut freed);

    if let Some(snapshot) = machine.base_mut().backups.remove(&backup) {
        let indexes = snapshot.queue.held_entries().into_iter().flatten();
        freed.extend(indexes.filter(|index| !machine.is_live(*index)));
    }
    machine.base_mut().live_entries.free(freed);
}

/// The command that releases a backup's snapshot.
fn release_command(backup: u64) -> ChangeBackup {
    ChangeBackup {
        backup,
        change: Change::Release.into(),
    }
}

/// Restores a message from a backup: passes it to the machine, with its deadlines converted to the
/// queue's time. Ignores it if the machine has received it before.
#[cold]
pub(crate) fn restore_message(
    machine: &mut impl Rules,
    message: &Arrival<'_>,
    state: &Restore,
) -> Verdict {
    let base = machine.base();
    // Numbers below an origin's `floor` count as received. That would include an earlier message
    // that was refused, which a resumed restore would then wrongly skip. So no floor is set, except
    // in older format versions.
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

/// Reads a backup snapshot whose machine can list its messages one by one.
struct ListReader {
    messages: Peekable<Box<dyn Iterator<Item = SavedMessage> + Send>>,
    part: OpenPart,
}

impl BackupReader for ListReader {
    fn seek(&mut self, to: Position) -> bool {
        if to.messages > self.part.position.messages {
            let already_read = self.part.position.messages + self.part.messages.len() as u64;
            for _ in already_read..to.messages {
                let skipped = self.messages.next();
                if skipped.is_none() {
                    break;
                }
            }
            self.part = OpenPart::at(to);
        }
        self.part.position == to
    }

    fn take_part(
        &mut self,
        bytes: usize,
        read_entry: &mut ReadEntry<'_>,
    ) -> Poll<Option<(Part, Option<Position>)>> {
        // Messages that were published together share an entry, so the last one is kept.
        let mut entry_index = 0;
        let mut entry = Bytes::new();
        while self.part.bytes < bytes
            && let Some(message) = self.messages.peek()
        {
            let log_ref = message.log_ref;
            if log_ref.len > 0 && log_ref.index != entry_index {
                let Some((_, payload)) = ready!(read_entry(log_ref.index)) else {
                    return Poll::Ready(None);
                };
                entry_index = log_ref.index;
                entry = payload;
            }

            let message = self.messages.next().expect("it was just peeked");
            let Some(payload) = message.payload(&entry) else {
                return Poll::Ready(None);
            };
            self.part.push(message.state, payload);
        }

        // This reader's positions only count messages, so their index is always 0.
        let has_more = self.messages.peek().is_some();
        Poll::Ready(Some(self.part.finish(has_more.then_some(0))))
    }
}
