//! Which of a queue's messages belong to a backup, and how a queue takes them back.
//!
//! A [`Cut`] has the messages that the queue held when it was opened, and all that arrived until it was closed, even if
//! they were settled meanwhile. Like the machine, it knows only where they are in the log. It is replicated state, and its
//! log entries are live, so every later leader can read it.

use std::collections::{BTreeMap, VecDeque};
use std::task::Poll;

use bytes::Bytes;
use warren_model::message::deduplication_key;
use warren_proto::backup::{Message as Copied, Part};
use warren_proto::mqtt::SavedSession;
use warren_proto::queue::{ChangeCut, Restore, change_cut::Change};
use warren_proto::record::{Exit, MessageTimes, Origin, Stored};

use super::attribute_index::{AttributeIndex, Attributes};
use super::delayed::{DelayedMessage, DelayedMessages};
use super::ready::{Message, Ready};
use super::{DeadLetter, Leaving, LogRef, Modified, QueueMachine, Reason, Route, Stream};
use crate::backup::{CUTS_MAX, CutState, Position};

/// What a message counts in addition to its size, so that a part of tiny messages takes no longer to read.
const MESSAGE_BYTES: usize = 128;

/// The publish payload of an MQTT session that has no will: all its fields are empty.
const NO_MESSAGE: Bytes = Bytes::from_static(&[0; 8]);

#[derive(Clone, Debug)]
pub(super) struct Cut {
    /// The index of the entry that has opened it.
    pub(super) opened: u64,
    pub(super) is_closed: bool,
    /// The messages, as a queue without sessions to which no entry is applied. Unacked messages are ready there.
    pub(super) queue: Box<QueueMachine>,
}

/// The messages of a closed cut that a leader has yet to read.
#[derive(Debug)]
pub struct CutReader {
    /// Where the unfinished part begins.
    position: Position,
    dead_letters: VecDeque<(DeadLetter, Route)>,
    /// The ready messages, with the unacked and delayed ones at their original positions.
    messages: Ready,
    delayed: DelayedMessages,
    attributes: AttributeIndex,
    stream: Option<StreamCut>,
    /// An MQTT store's sessions: those without a will, and the others by the numbers of their wills.
    sessions: Vec<SavedSession>,
    wills: BTreeMap<u64, SavedSession>,
    /// The unfinished part, and its size.
    part: Vec<Copied>,
    part_bytes: usize,
    /// The message whose entry the unfinished part waits for.
    awaited: Option<(LogRef, Restore, Option<Modified>)>,
}

#[derive(Clone, Debug)]
struct StreamCut {
    stream: Stream,
    /// The next log entry to copy, and the offset of its first message.
    index: Option<u64>,
    offset: u64,
}

impl QueueMachine {
    /// The backups that have a cut.
    pub fn backups(&self) -> impl Iterator<Item = u64> {
        self.cuts.keys().copied()
    }

    pub fn cut(&self, backup: u64) -> Option<CutState> {
        let Cut { opened, is_closed, queue } = self.cuts.get(&backup)?;
        let sessions = queue.saved_sessions().filter(|(will, _)| will.is_none()).count();
        let messages = (queue.ready.len() + queue.delayed.len() + queue.dead_letters.len() + sessions) as u64;
        Some(CutState { opened: *opened, messages: is_closed.then(|| queue.stream().map_or(messages, Stream::len)) })
    }

    fn saved_sessions(&self) -> impl Iterator<Item = (Option<u64>, SavedSession)> {
        let saved = self.store().into_iter().flat_map(|store| store.saved(self.now_ms));
        // A will may have been lost with its log entry.
        saved.map(|(will, saved)| match will.filter(|will| self.ready.contains(*will)) {
            Some(will) => (Some(will), saved),
            None => (None, SavedSession { will_delay_s: None, ..saved }),
        })
    }

    /// Whether applying this would change anything.
    pub fn is_changed_by(&self, change: ChangeCut) -> bool {
        let cut = self.cuts.get(&change.backup);
        match change.change() {
            Change::Open => cut.is_none() && self.cuts.len() < CUTS_MAX && self.can_keep_cuts(),
            Change::Close => cut.is_some_and(|cut| !cut.is_closed),
            Change::Release => cut.is_some(),
        }
    }

    /// After a salvage, a cut could have other messages than a backup has already seen in it.
    fn can_keep_cuts(&self) -> bool {
        !self.ended && self.salvage_since.is_none()
    }

    /// Applies the changes of the entry at `index`, once its messages are counted.
    #[cold]
    pub(super) fn change_cuts(&mut self, index: u64) {
        if !self.can_keep_cuts() {
            self.cut_changes = self.backups().map(release).collect();
        }
        for change in std::mem::take(&mut self.cut_changes) {
            match (self.is_changed_by(change).then(|| change.change()), self.cuts.get_mut(&change.backup)) {
                (Some(Change::Open), _) => self.open_cut(change.backup, index),
                (Some(Change::Close), Some(cut)) => {
                    // Messages leave a stream only by retention, so its present messages are the cut.
                    (cut.is_closed, cut.queue.stream) = (true, self.stream.clone());
                }
                (Some(Change::Release), _) => self.release_cut(change.backup),
                _ => {}
            }
        }
    }

    fn open_cut(&mut self, backup: u64, opened: u64) {
        let mut queue = Box::new(Self {
            ready: self.ready.clone(),
            delayed: self.delayed.clone(),
            dead_letters: self.dead_letters.clone(),
            live_entries: self.live_entries.clone(),
            attribute_index: self.attribute_index.lookup_copy(),
            store: self.store.clone(),
            now_ms: self.now_ms,
            ..Self::new(self.declared.clone())
        });
        for (seq, unacked) in self.unacked.iter() {
            let acquired = unacked.acquired.saturating_add(1);
            match unacked.is_orphan() {
                true => drop(queue.attribute_index.remove(seq)),
                false => {
                    queue.ready.requeue(seq, Message { log_ref: unacked.log_ref, acquired, failed: unacked.failed })
                }
            }
        }
        self.cuts.insert(backup, Cut { opened, is_closed: false, queue });
    }

    fn release_cut(&mut self, backup: u64) {
        // The cut filters the freed entries one last time, so that none is freed twice.
        let mut freed = Vec::new();
        self.take_freed(&mut freed);
        let kept = self.cuts.remove(&backup).into_iter().flat_map(|cut| cut.queue.held()).flatten();
        freed.extend(kept.filter(|index| !self.is_live(*index)));
        self.live_entries.free(freed);
    }

    /// Releases the cuts that need a lost entry, which fails their backups.
    pub(super) fn release_cuts_with(&mut self, is_lost: impl Fn(u64) -> bool) {
        let spoiled = self.cuts.iter().filter(|(_, cut)| cut.queue.held().into_iter().flatten().any(&is_lost));
        self.cut_changes.extend(spoiled.map(|(backup, _)| release(*backup)));
    }

    pub(super) fn is_in_cut(&self, index: u64) -> bool {
        self.cuts.values().any(|cut| cut.queue.holds(index))
    }

    /// Adds a message that has arrived in the queue to the open cuts.
    #[cold]
    pub(super) fn add_to_cuts(&mut self, log_ref: LogRef, priority: Option<u8>, expires_ms: u64) {
        for Cut { queue, .. } in self.cuts.values_mut().filter(|cut| !cut.is_closed) {
            let seq = queue.ready.push(log_ref, priority);
            queue.attribute_index.add(seq, Attributes { expires_ms, ..Attributes::default() });
            queue.live_entries.restore(log_ref.index, 1);
        }
    }

    /// The same for a message that has become this dead letter on its arrival.
    pub(super) fn add_dead_letter_to_cuts(&mut self, number: u64) {
        let Some((letter, route)) = self.dead_letters.get(number) else { return };
        for Cut { queue, .. } in self.cuts.values_mut().filter(|cut| !cut.is_closed) {
            queue.dead_letters.push(letter.clone(), route.clone());
            queue.live_entries.restore(letter.log_ref.index, 1);
        }
    }

    /// A reader at the start of a cut, if that is closed.
    pub fn read_cut(&self, backup: u64) -> Option<CutReader> {
        let queue = &self.cuts.get(&backup).filter(|cut| cut.is_closed)?.queue;
        let mut messages = queue.ready.clone();
        for (seq, delayed) in queue.delayed.iter() {
            messages.requeue(seq, delayed.message);
        }
        let dead_letters = queue.dead_letters(0).filter_map(|(number, _)| queue.dead_letter(number));
        Some(CutReader {
            position: Position::default(),
            dead_letters: dead_letters.map(|(letter, route)| (letter.clone(), route.clone())).collect(),
            messages,
            delayed: queue.delayed.clone(),
            attributes: queue.attribute_index.lookup_copy(),
            stream: queue.stream().map(|stream| StreamCut {
                index: stream.entry_before(stream.first()).map(|(index, _)| index),
                offset: stream.first(),
                stream: stream.clone(),
            }),
            sessions: queue.saved_sessions().filter_map(|(will, saved)| will.is_none().then_some(saved)).collect(),
            wills: queue.saved_sessions().filter_map(|(will, saved)| Some((will?, saved))).collect(),
            part: Vec::new(),
            part_bytes: 0,
            awaited: None,
        })
    }

    /// Adds a message from a backup. Length limits do not refuse it, because the queue has accepted it before. Returns
    /// false if it is a stream's message and its offset is not the next one.
    #[cold]
    pub(super) fn restore_message(
        &mut self,
        log_ref: LogRef,
        stored: &Stored<'_>,
        payload: &[u8],
        state: &Restore,
    ) -> bool {
        let origin = Origin { group: state.source, id: state.number, floor: state.number };
        if self.received_origins.contains(&origin) {
            return true;
        }
        if let Some(stream) = &mut self.stream
            && !stream.append_restored(log_ref, state.offset, state.time_ms.min(self.now_ms))
        {
            return false;
        }
        self.received_origins.record(Some(origin), log_ref.index);
        if self.stream.is_some() {
            self.totals.published += 1;
            return true;
        }
        if let Some(reason) = u8::try_from(state.reason).ok().and_then(Reason::decode) {
            self.live_entries.add();
            self.totals.diverted += 1;
            let letter = DeadLetter { log_ref, reason, time_ms: state.time_ms, failed: state.failed, modified: None };
            self.dead_letters
                .push(letter, serde_json::from_slice(&state.route).unwrap_or_else(|_| self.config.route()));
            return true;
        }
        if self.store.is_some() {
            self.restore_to_store(log_ref, stored, state);
            return true;
        }
        let key = match self.config.settings.deduplicates {
            true => deduplication_key(payload),
            false => 0,
        };
        if key > 0 && self.attribute_index.has_key(key) {
            self.totals.diverted += 1;
            self.exits().remove(Leaving::Untracked(1), Exit::Duplicate);
            return true;
        }
        let attributes = Attributes {
            expires_ms: match state.renews_expiry {
                true => self.expires_ms(stored),
                false => state.expires_ms,
            },
            size: self.size(payload),
            key,
        };
        let message = Message {
            log_ref,
            // A consumer may have got the message after the backup.
            acquired: state.acquired.max(1),
            failed: state.failed,
        };
        let priority = self.config.level(stored.priority);
        let seq = self.ready.skip(log_ref, priority);
        self.live_entries.add();
        self.totals.published += 1;
        self.attribute_index.add(seq, attributes);
        let until_ms = state.delayed_until_ms.min(self.attribute_index.expires_ms(seq));
        if until_ms > self.now_ms {
            self.delayed.insert(seq, DelayedMessage { until_ms, message });
        } else {
            self.ready.requeue(seq, message);
            self.attribute_index.mark_ready(seq);
        }
        self.add_to_cuts(log_ref, priority, attributes.expires_ms);
        true
    }
}

fn release(backup: u64) -> ChangeCut {
    ChangeCut { backup, change: Change::Release.into() }
}

impl CutReader {
    /// Skips what other leaders have read. Returns false if the reader is beyond that position.
    pub fn seek(&mut self, to: Position) -> bool {
        if to.messages > self.position.messages {
            let taken = self.position.messages + self.part.len() as u64 + u64::from(self.awaited.take().is_some());
            (taken..to.messages).map_while(|_| self.pop()).for_each(drop);
            if let Some(cut) = &mut self.stream {
                (cut.index, cut.offset) = (Some(to.index), cut.stream.first() + to.messages);
            }
            (self.position, self.part, self.part_bytes) = (to, Vec::new(), 0);
        }
        self.position == to
    }

    /// Takes the next messages, in the order in which they would leave the queue, until they have `bytes`, which must be
    /// the same for all readers of a cut. Returns them with the position of the next part, if there is one.
    ///
    /// `entry` reads the time and the payload of the log entry at an index. If it is pending, the next call goes on with
    /// the same part. If the log lacks a message, the result is `None` and the reader must be dropped.
    pub fn take_part(
        &mut self,
        bytes: usize,
        entry: impl FnMut(u64) -> Poll<Option<(u64, Bytes)>>,
    ) -> Poll<Option<(Part, Option<Position>)>> {
        let Some(filled) = self.fill_part(bytes, entry) else { return Poll::Ready(None) };
        filled.map(|()| {
            let index = self.stream.as_ref().and_then(|cut| cut.index);
            let has_more =
                index.is_some() || !self.messages.is_empty() || self.dead_letters.len() + self.sessions.len() > 0;
            self.position =
                Position { messages: self.position.messages + self.part.len() as u64, index: index.unwrap_or(0) };
            self.part_bytes = 0;
            let part = Part { messages: std::mem::take(&mut self.part), ..Part::default() };
            Some((part, has_more.then_some(self.position)))
        })
    }

    fn fill_part(
        &mut self,
        bytes: usize,
        mut entry: impl FnMut(u64) -> Poll<Option<(u64, Bytes)>>,
    ) -> Option<Poll<()>> {
        while self.part_bytes < bytes
            && let Some(cut) = &mut self.stream
            && let Some(index) = cut.index
        {
            // A restored stream has no gaps, so the offsets behind a lost entry move up.
            let read = if cut.stream.is_lost(index) { Poll::Ready(Some(Default::default())) } else { entry(index) };
            let Poll::Ready(read) = read else { return Some(Poll::Pending) };
            let (time_ms, payload) = read?;
            let times = MessageTimes::of(&payload, time_ms);
            for (start, len) in cut.stream.message_spans(index, &payload).into_iter().filter(|(_, len)| *len > 0) {
                let state = Restore { offset: cut.offset, time_ms: times.at(start), ..Restore::default() };
                self.part_bytes += len as usize + MESSAGE_BYTES;
                self.part.push(Copied { state: Some(state), payload: span(&payload, start, len)? });
                cut.offset += 1;
            }
            cut.index = cut.stream.entry_after(index);
        }
        // Messages that were published together share an entry.
        let mut last: Option<(u64, Bytes)> = None;
        while self.part_bytes < bytes
            && let Some((at, state, modified)) = self.awaited.take().or_else(|| self.pop())
        {
            if at.len == 0 {
                self.part_bytes += MESSAGE_BYTES;
                self.part.push(Copied { state: Some(state), payload: NO_MESSAGE });
                continue;
            }
            if last.as_ref().is_none_or(|(index, _)| *index != at.index) {
                let Poll::Ready(read) = entry(at.index) else {
                    self.awaited = Some((at, state, modified));
                    return Some(Poll::Pending);
                };
                last = Some((at.index, read?.1));
            }
            let whole = &last.as_ref()?.1;
            let payload = span(whole, at.offset, at.len)?;
            let annotated = modified.and_then(|modified| modified.annotate(&payload));
            // The copy keeps a part of scattered messages from holding all their entries in memory.
            let payload = annotated.unwrap_or_else(|| Bytes::copy_from_slice(&payload));
            self.part_bytes += payload.len() + MESSAGE_BYTES;
            self.part.push(Copied { state: Some(state), payload });
        }
        Some(Poll::Ready(()))
    }

    fn pop(&mut self) -> Option<(LogRef, Restore, Option<Modified>)> {
        if let Some((letter, route)) = self.dead_letters.pop_front() {
            let state = Restore {
                reason: letter.reason as u32,
                time_ms: letter.time_ms,
                failed: letter.failed,
                route: serde_json::to_vec(&route).expect("a route has only names and a flag").into(),
                ..Restore::default()
            };
            return Some((letter.log_ref, state, letter.modified));
        }
        let Some((seq, message)) = self.messages.pop() else {
            let session = Some(Box::new(self.sessions.pop()?));
            return Some((LogRef::default(), Restore { session, ..Restore::default() }, None));
        };
        let state = Restore {
            expires_ms: self.attributes.get(seq).expires_ms,
            delayed_until_ms: self.delayed.until_ms(seq).unwrap_or(0),
            acquired: message.acquired,
            failed: message.failed,
            session: self.wills.remove(&seq).map(Box::new),
            ..Restore::default()
        };
        Some((message.log_ref, state, self.attributes.modified(seq).cloned()))
    }
}

fn span(payload: &Bytes, start: u32, len: u32) -> Option<Bytes> {
    let part = payload.get(start as usize..)?.get(..len as usize)?;
    Some(payload.slice_ref(part))
}
