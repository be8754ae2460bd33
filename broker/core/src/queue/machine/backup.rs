//! Which of a queue's messages belong to a backup, and how a queue takes them back.
//!
//! A [`Cut`] has the messages that the queue held when it was opened, and all that arrived until it was closed, even if
//! they were settled meanwhile. Like the machine, it knows only where they are in the log. It exists on the leader alone
//! and never affects the replicated state.

use std::collections::VecDeque;
use std::task::Poll;

use bytes::Bytes;
use warren_proto::backup::{Message as Copied, Part};
use warren_proto::queue::Restore;
use warren_proto::record::{MessageTimes, Stored};

use super::attribute_index::{AttributeIndex, Attributes};
use super::delayed::{DelayedMessage, DelayedMessages};
use super::ready::{Message, Ready};
use super::{DeadLetter, LogRef, Modified, QueueMachine, Reason, Stream};
use crate::message::deduplication_key;

/// A part ends once it has this size, which is that of a full log entry.
const PART_BYTES: usize = 1 << 20;
/// What a message counts in addition to its size, so that a part of tiny messages takes no longer to read.
const MESSAGE_BYTES: usize = 128;

/// The messages of a queue that a backup has yet to copy.
#[derive(Clone, Debug)]
pub struct Cut {
    dead_letters: VecDeque<DeadLetter>,
    /// The ready messages, with the unacked and delayed ones at their original positions.
    messages: Ready,
    delayed: DelayedMessages,
    attributes: AttributeIndex,
    stream: Option<StreamCut>,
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
    /// Opens a cut. The caller must keep the log entries of removed messages from now on.
    pub fn open_cut(&mut self) {
        let mut messages = self.ready.clone();
        for (seq, unacked) in self.stored_unacked() {
            let message = Message {
                log_ref: unacked.log_ref,
                acquired: unacked.acquired.saturating_add(1),
                failed: unacked.failed,
            };
            messages.requeue(seq, message);
        }
        for (seq, delayed) in self.delayed.iter() {
            messages.requeue(seq, delayed.message);
        }
        self.cut = Some(Box::new(Cut {
            dead_letters: self.dead_letters.from(0).map(|(_, letter)| letter.clone()).collect(),
            messages,
            delayed: self.delayed.clone(),
            attributes: self.attribute_index.lookup_copy(),
            stream: None,
            part: Vec::new(),
            part_bytes: 0,
            awaited: None,
        }));
    }

    /// Closes the open cut, if there is one.
    pub fn close_cut(&mut self) -> Option<Box<Cut>> {
        let mut cut = self.cut.take()?;
        // Messages leave a stream only by retention, so its present messages are the cut.
        cut.stream = self.stream().map(|stream| StreamCut {
            index: stream.entry_before(stream.first()).map(|(index, _)| index),
            offset: stream.first(),
            stream: stream.clone(),
        });
        Some(cut)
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
        if let Some(stream) = &mut self.stream {
            let is_next = stream.append_restored(log_ref, state.offset, state.time_ms.min(self.now_ms));
            self.totals.published += u64::from(is_next);
            return is_next;
        }
        if let Some(reason) = u8::try_from(state.reason).ok().and_then(Reason::decode) {
            self.live_entries.add();
            self.totals.published += 1;
            self.totals.dead_lettered += 1;
            self.dead_letters.push(DeadLetter {
                log_ref,
                reason,
                time_ms: state.time_ms,
                failed: state.failed,
                modified: None,
            });
            return true;
        }
        let key = match self.config.settings.deduplicates {
            true => deduplication_key(payload),
            false => 0,
        };
        if key > 0 && self.attribute_index.has_key(key) {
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
        if let Some(cut) = &mut self.cut {
            cut.add(log_ref, priority, attributes);
        }
        true
    }
}

impl Cut {
    /// Adds a message that has arrived in the queue.
    #[cold]
    pub(super) fn add(&mut self, log_ref: LogRef, priority: Option<u8>, attributes: Attributes) {
        let seq = self.messages.push(log_ref, priority);
        self.attributes.add(seq, attributes);
    }

    /// How many messages are left.
    pub fn messages_left(&self) -> u64 {
        let of_stream = self.stream.as_ref().filter(|cut| cut.index.is_some());
        let of_stream = of_stream.map_or(0, |cut| cut.stream.next() - cut.offset);
        of_stream
            + (self.dead_letters.len() + self.messages.len() + self.part.len() + usize::from(self.awaited.is_some()))
                as u64
    }

    /// Takes the next messages, in the order in which they would leave the queue. `entry` reads the time and the payload
    /// of the log entry at an index. Returns `None` if the log lacks a message. If an entry is pending, the next call goes
    /// on with the same part.
    pub fn take_part(&mut self, entry: impl FnMut(u64) -> Poll<Option<(u64, Bytes)>>) -> Poll<Option<Part>> {
        let Some(filled) = self.fill_part(entry) else { return Poll::Ready(None) };
        filled.map(|()| {
            self.part_bytes = 0;
            Some(Part { messages: std::mem::take(&mut self.part) })
        })
    }

    fn fill_part(&mut self, mut entry: impl FnMut(u64) -> Poll<Option<(u64, Bytes)>>) -> Option<Poll<()>> {
        while self.part_bytes < PART_BYTES
            && let Some(cut) = &mut self.stream
            && let Some(index) = cut.index
        {
            // A restored stream has no gaps, so the offsets behind a lost entry move up.
            let read = if cut.stream.is_lost(index) { Poll::Ready(Some(Default::default())) } else { entry(index) };
            let Poll::Ready(read) = read else { return Some(Poll::Pending) };
            let (time_ms, payload) = read?;
            let times = MessageTimes::of(&payload, time_ms);
            for (start, len) in cut.stream.message_spans(index, &payload) {
                let state = Restore { offset: cut.offset, time_ms: times.at(start), ..Restore::default() };
                self.part_bytes += len as usize + MESSAGE_BYTES;
                self.part.push(Copied { state: Some(state), payload: span(&payload, start, len)? });
                cut.offset += 1;
            }
            cut.index = cut.stream.entry_after(index);
        }
        // Messages that were published together share an entry.
        let mut last: Option<(u64, Bytes)> = None;
        while self.part_bytes < PART_BYTES
            && let Some((at, state, modified)) = self.awaited.take().or_else(|| self.pop())
        {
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
        if let Some(letter) = self.dead_letters.pop_front() {
            let state = Restore {
                reason: letter.reason as u32,
                time_ms: letter.time_ms,
                failed: letter.failed,
                ..Restore::default()
            };
            return Some((letter.log_ref, state, letter.modified));
        }
        let (seq, message) = self.messages.pop()?;
        let state = Restore {
            expires_ms: self.attributes.get(seq).expires_ms,
            delayed_until_ms: self.delayed.until_ms(seq).unwrap_or(0),
            acquired: message.acquired,
            failed: message.failed,
            ..Restore::default()
        };
        Some((message.log_ref, state, self.attributes.modified(seq).cloned()))
    }
}

fn span(payload: &Bytes, start: u32, len: u32) -> Option<Bytes> {
    let part = payload.get(start as usize..)?.get(..len as usize)?;
    Some(payload.slice_ref(part))
}
