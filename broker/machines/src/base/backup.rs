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
use warren_proto::record::MessageOrigin;
use warren_proto::version;

use super::{
    AnyMachine, ArrivingMessage, Base, CommandVerdict, ConsumerAnnotations, DeadLetter,
    DeadLetterReason, DeadLetterRoute, LogRef, LostData, MachineRules, MessageMachine,
};
use crate::backup::{BackupState, Position, SNAPSHOTS_PER_QUEUE_MAX};

/// The bytes that each message adds to the size of a backup part, besides its payload. This limits
/// the number of tiny messages in one part, and so the time that reading it takes.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

/// The publish payload of a backup record that has only state and no message: all its fields are
/// empty.
pub(crate) const EMPTY_PUBLISH_PAYLOAD: Bytes = Bytes::from_static(&[0; 8]);

/// The messages of a queue that belong to one backup.
#[derive(Clone, Debug)]
pub(crate) struct BackupSnapshot {
    /// The index of the log entry that has opened the snapshot.
    pub(crate) opened_at_index: u64,
    /// Whether the snapshot is complete. An open one still gets the messages that arrive.
    pub(crate) is_closed: bool,
    /// The snapshot's messages, held in a state machine of their own that has no sessions and
    /// applies no entries.
    pub(crate) machine: AnyMachine,
}

/// A function that reads the log entry at an index, and returns its time and its payload. It is
/// pending while the entry is fetched from the disk, and returns `None` if the log lacks the entry.
pub type ReadEntryFn<'a> = dyn FnMut(u64) -> Poll<Option<(u64, Bytes)>> + 'a;

/// Reads the messages of a closed backup snapshot, part by part.
pub trait BackupReader: Send {
    /// Skips to the position `to`, up to which the backup has already read from earlier leaders.
    /// Returns false if this reader is already beyond that position.
    fn seek(&mut self, to: Position) -> bool;

    /// Reads the next part: the next messages, in the order in which they would leave the queue,
    /// until their size reaches `part_bytes`. That limit must be the same for all readers of a
    /// snapshot. Returns the part with the position of the next one, if there is one.
    ///
    /// If `read_entry` is pending, the next call goes on with the same part. If the log lacks a
    /// message, the result is `None` and the reader must be dropped.
    fn read_next_part(
        &mut self,
        part_bytes: usize,
        read_entry: &mut ReadEntryFn<'_>,
    ) -> Poll<Option<(Part, Option<Position>)>>;
}

/// The piece of a backup (a *part*) that a reader is filling with messages.
#[derive(Default)]
pub(crate) struct PartBuilder {
    /// Where the part begins.
    pub(crate) start_position: Position,
    messages: Vec<BackupMessage>,
    /// The size of the messages so far, with their overhead.
    pub(crate) bytes: usize,
}

impl PartBuilder {
    /// An empty part that begins at `start_position`.
    pub(crate) fn starting_at(start_position: Position) -> Self {
        Self {
            start_position,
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
            messages: self.start_position.messages + part.message_count(),
            index: next_index.unwrap_or(0),
        };
        *self = Self::starting_at(next);
        (part, next_index.is_some().then_some(next))
    }
}

/// What a backup snapshot knows of one message. The body is in the log.
pub struct SavedMessage {
    /// Where the message is in the log. The length is 0 for a record that has only `state`.
    pub log_ref: LogRef,
    /// What a restore needs besides the publish payload, such as the expiry time.
    pub restore_state: Restore,
    /// The annotations that consumers have added to the message.
    pub consumer_annotations: Option<ConsumerAnnotations>,
}

impl SavedMessage {
    fn from_dead_letter(letter: DeadLetter, route: &DeadLetterRoute) -> Self {
        let mut restore_state = Restore {
            failed: letter.failed_count,
            ..Restore::default()
        };
        if let Some(operators_move) = letter.operators_move {
            // A message whose move has not ended is restored into the queue that it came from.
            let place = operators_move.former_place;
            restore_state.expires_ms = place.expires_at_ms;
            restore_state.delayed_until_ms = place.ready_at_ms;
            restore_state.acquired = place.acquired_count;
        } else {
            let route = serde_json::to_vec(route).expect("a route has only names and a flag");
            restore_state.reason = letter.reason as u32;
            restore_state.time_ms = letter.dead_lettered_at_ms;
            restore_state.route = route.into();
        }
        Self {
            log_ref: letter.log_ref,
            restore_state,
            consumer_annotations: letter.consumer_annotations,
        }
    }

    /// Cuts the message's publish payload out of `entry`, the payload of its log entry, and adds
    /// the consumers' annotations. Returns `None` if `entry` is too short.
    fn annotated_payload(&self, entry: &Bytes) -> Option<Bytes> {
        let stored = entry.get(self.log_ref.range())?;
        if stored.is_empty() {
            return Some(EMPTY_PUBLISH_PAYLOAD);
        }
        if let Some(modified) = &self.consumer_annotations
            && let Some(annotated) = modified.annotate_payload(&entry.slice_ref(stored))
        {
            return Some(annotated);
        }
        // The copy keeps a part of scattered messages from holding all their entries in memory.
        Some(Bytes::copy_from_slice(stored))
    }
}

impl Base {
    /// The ids of the backups that have a snapshot of this queue, ascending.
    pub fn backup_ids(&self) -> impl Iterator<Item = u64> {
        self.backup_snapshots.keys().copied()
    }

    /// The machines of the backup snapshots that are open. Each message that arrives must be added
    /// to them.
    ///
    /// # Panics
    ///
    /// If `M` is not the type of this base's machine.
    pub fn open_backup_machines<M: MachineRules>(&mut self) -> impl Iterator<Item = &mut M> {
        self.backup_snapshots
            .values_mut()
            .filter(|snapshot| !snapshot.is_closed)
            .map(|snapshot| snapshot.machine.expect_kind_mut())
    }

    /// When a backup's snapshot was opened and, once it is closed, how many messages it has. `None`
    /// if the backup has no snapshot.
    pub fn backup_state(&self, backup: u64) -> Option<BackupState> {
        let snapshot = self.backup_snapshots.get(&backup)?;
        let queue = &snapshot.machine;
        let messages = snapshot
            .is_closed
            .then(|| queue.backup_message_count() + queue.base().dead_letter_count());
        Some(BackupState {
            opened: snapshot.opened_at_index,
            messages,
        })
    }

    /// Whether a command to open, close or release a backup snapshot would have any effect now.
    pub fn would_apply_backup_change(&self, change: ChangeBackup) -> bool {
        let snapshot = self.backup_snapshots.get(&change.backup);
        match change.change() {
            Change::Open => {
                snapshot.is_none()
                    && self.backup_snapshots.len() < SNAPSHOTS_PER_QUEUE_MAX
                    && self.may_have_backup_snapshots()
            }
            Change::Close => snapshot.is_some_and(|snapshot| !snapshot.is_closed),
            Change::Release => snapshot.is_some(),
        }
    }

    /// Whether the queue may have backup snapshots: it is not deleted, and is not salvaging its log
    /// after a lost entry. During a salvage, a snapshot could get other messages than a backup has
    /// already seen in it.
    fn may_have_backup_snapshots(&self) -> bool {
        !self.is_deleted && self.salvage_start_index.is_none()
    }

    /// Schedules the release of the backup snapshots that need a lost log entry. Their backups then
    /// fail.
    pub(crate) fn release_backups_affected_by(&mut self, lost: LostData<'_>) {
        for (&backup, snapshot) in &self.backup_snapshots {
            let mut indexes = snapshot
                .machine
                .entries_with_messages()
                .into_iter()
                .flatten();
            if indexes.any(|index| lost.affects_entry(index)) {
                self.pending_backup_changes.push(release_command(backup));
            }
        }
    }

    /// Whether the log entry at `index` holds a message of any backup snapshot.
    pub(crate) fn is_in_backup(&self, index: u64) -> bool {
        self.backup_snapshots
            .values()
            .any(|snapshot| snapshot.machine.has_messages_in_entry(index))
    }

    /// Appends to `out` the indexes of the log entries that have lost their last message since the
    /// previous call, except those that a backup snapshot still needs.
    #[inline]
    pub(crate) fn take_freed_entries(&mut self, out: &mut Vec<u64>) {
        self.live_entries.take_freed_entries(out);
        if !self.backup_snapshots.is_empty() {
            out.retain(|index| !self.is_in_backup(*index));
        }
    }

    /// Returns a reader at the start of a backup's snapshot; `None` unless the snapshot is closed.
    pub fn closed_backup_reader(&self, backup: u64) -> Option<Box<dyn BackupReader>> {
        let snapshot = self.backup_snapshots.get(&backup)?;
        snapshot
            .is_closed
            .then(|| snapshot.machine.backup_snapshot_reader())
    }

    /// Returns a reader of a backup snapshot: first its dead letters, then `messages`. `self` must
    /// be the base of the snapshot's own machine.
    pub fn build_backup_reader(
        &self,
        messages: impl Iterator<Item = SavedMessage> + Send + 'static,
    ) -> Box<dyn BackupReader> {
        let letters: Vec<(DeadLetter, DeadLetterRoute)> = self
            .dead_letters_from(0)
            .filter_map(|(number, _)| self.dead_letter(number))
            .map(|(letter, route)| (letter.clone(), route.clone()))
            .collect();
        let letters = letters
            .into_iter()
            .map(|(letter, route)| SavedMessage::from_dead_letter(letter, &route));

        let all: Box<dyn Iterator<Item = SavedMessage> + Send> = Box::new(letters.chain(messages));
        Box::new(MessageListReader {
            messages: all.peekable(),
            part: PartBuilder::default(),
        })
    }

    /// If a message from a backup was a dead letter that waited to be forwarded, adds it to the
    /// dead letters and returns true. Does nothing and returns false for any other message.
    pub fn restore_if_dead_letter(&mut self, log_ref: LogRef, state: &Restore) -> bool {
        let Some(reason) = u8::try_from(state.reason)
            .ok()
            .and_then(DeadLetterReason::from_discriminant)
        else {
            return false;
        };
        self.live_entries.add_message();
        self.totals.dropped_or_dead_on_arrival += 1;

        let letter = DeadLetter {
            log_ref,
            reason,
            dead_lettered_at_ms: state.time_ms,
            failed_count: state.failed,
            consumer_annotations: None,
            operators_move: None,
        };
        let route = serde_json::from_slice(&state.route)
            .unwrap_or_else(|_| self.config.dead_letter_route());
        self.dead_letters.push(letter, route);
        true
    }
}

/// Opens, closes and releases backup snapshots as the log entry at `index` has asked. Must be
/// called after the entry's messages are counted.
#[cold]
pub(crate) fn apply_pending_backup_changes(machine: &mut impl MessageMachine, index: u64) {
    let base = machine.base_mut();
    if !base.may_have_backup_snapshots() {
        base.pending_backup_changes = base.backup_ids().map(release_command).collect();
    }
    for change in std::mem::take(&mut base.pending_backup_changes) {
        if !machine.base().would_apply_backup_change(change) {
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
fn open_backup(machine: &mut impl MachineRules, backup: u64, index: u64) {
    let base = machine.base();
    let mut snapshot_base = Base {
        dead_letters: base.dead_letters.clone(),
        live_entries: base.live_entries.clone(),
        now_ms: base.now_ms,
        ..Base::new(base.declared_config.clone())
    };
    // An older format has no room for moves.
    if base.dead_letters.moves().next().is_some() {
        snapshot_base.raise_format_version(version::OPERATOR_COMMANDS);
    }
    let snapshot = BackupSnapshot {
        opened_at_index: index,
        is_closed: false,
        machine: machine.open_backup_snapshot(snapshot_base),
    };
    let replaced = machine.base_mut().backup_snapshots.insert(backup, snapshot);
    assert!(replaced.is_none(), "a backup has one snapshot");
}

/// Completes a backup's open snapshot, so that it can be read.
fn close_backup(machine: &mut impl MachineRules, backup: u64) {
    // The snapshot is taken out for a moment, because the machine has to be borrowed too.
    let backups = &mut machine.base_mut().backup_snapshots;
    let mut snapshot = backups
        .remove(&backup)
        .expect("only an open snapshot is closed");
    machine.close_backup_snapshot(&mut snapshot.machine);
    snapshot.is_closed = true;
    machine.base_mut().backup_snapshots.insert(backup, snapshot);
}

/// Drops a backup's snapshot, and frees the log entries that nothing else needs.
fn release_backup(machine: &mut impl MessageMachine, backup: u64) {
    // Take the freed entries while the snapshot still exists. Those that it holds are filtered out
    // here and added below, so that no entry is freed twice.
    let mut freed = Vec::new();
    machine.take_freed_entries(&mut freed);

    if let Some(snapshot) = machine.base_mut().backup_snapshots.remove(&backup) {
        let indexes = snapshot
            .machine
            .entries_with_messages()
            .into_iter()
            .flatten();
        freed.extend(indexes.filter(|index| !machine.is_entry_live(*index)));
    }
    machine.base_mut().live_entries.mark_entries_freed(freed);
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
    machine: &mut impl MachineRules,
    message: &ArrivingMessage<'_>,
    state: &Restore,
) -> CommandVerdict {
    let base = machine.base();
    // Numbers below an origin's `resend_low_watermark` count as received. That would include an
    // earlier message that was refused, which a resumed restore would then wrongly skip. So no
    // floor is set, except in older format versions.
    let resend_low_watermark = if base.stamp().version >= version::PER_MESSAGE_RESTORE_TRACKING {
        0
    } else {
        state.number
    };
    let origin = MessageOrigin {
        source_group: state.source,
        message_number: state.number,
        resend_low_watermark,
    };
    if base.received_origins.contains(&origin) {
        return CommandVerdict::Accepted;
    }

    let state = Restore {
        expires_ms: base.to_queue_deadline_ms(state.expires_ms, state.sent_ms),
        delayed_until_ms: base.to_queue_deadline_ms(state.delayed_until_ms, state.sent_ms),
        ..state.clone()
    };
    let verdict = machine.restore_message(message, &state);
    if verdict == CommandVerdict::Accepted {
        let origins = &mut machine.base_mut().received_origins;
        origins.record(Some(origin), message.log_ref.index);
    }
    verdict
}

/// Reads a backup snapshot whose machine can list its messages one by one.
struct MessageListReader {
    messages: Peekable<Box<dyn Iterator<Item = SavedMessage> + Send>>,
    part: PartBuilder,
}

impl BackupReader for MessageListReader {
    fn seek(&mut self, to: Position) -> bool {
        if to.messages > self.part.start_position.messages {
            let already_read = self.part.start_position.messages + self.part.messages.len() as u64;
            for _ in already_read..to.messages {
                let skipped = self.messages.next();
                if skipped.is_none() {
                    break;
                }
            }
            self.part = PartBuilder::starting_at(to);
        }
        self.part.start_position == to
    }

    fn read_next_part(
        &mut self,
        part_bytes: usize,
        read_entry: &mut ReadEntryFn<'_>,
    ) -> Poll<Option<(Part, Option<Position>)>> {
        // Messages that were published together share an entry, so the last one is kept.
        let mut entry_index = 0;
        let mut entry = Bytes::new();
        while self.part.bytes < part_bytes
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
            let Some(payload) = message.annotated_payload(&entry) else {
                return Poll::Ready(None);
            };
            self.part.push(message.restore_state, payload);
        }

        // This reader's positions only count messages, so their index is always 0.
        let has_more = self.messages.peek().is_some();
        Poll::Ready(Some(self.part.finish(has_more.then_some(0))))
    }
}
