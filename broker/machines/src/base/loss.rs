//! Goes on without log entries of which no replica has an intact copy.
//!
//! If the entry was applied, only its messages go: see [`Command::EntriesLost`]. Consumers go on without them.
//!
//! If it was not, nobody knows how many messages it had, and so which messages the numbers in later settlements mean.
//! The machine then *salvages* the rest of the log: it takes the sessions' publishes, and ignores their other commands.
//! No further message is lost, but settled ones come back. The next leader ends the salvage. That ends all sessions,
//! and marks all messages as redelivered.
//!
//! If only parts of an entry are lost, the same goes for the messages in those parts: see [`Command::PartsLost`].

use std::ops::Range;

use warren_proto::machine::Meta;
use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::{Command, Exit, NumberRange, Outcome, batches, for_intact_commands, is_in_hole, system};

use super::{Effect, Leaving, LogRef, QueueMachine};

/// What a queue has lost since it was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Losses {
    /// Log entries of which no whole copy was left.
    pub entries: u64,
    /// The messages that were removed with them. Those of entries that were not applied are unknown.
    pub messages: u64,
    /// Whether an unknown number of entries may have been cut from the end of the log.
    pub may_be_truncated: bool,
}

impl QueueMachine {
    /// Begins to salvage, because the entry at `index` is lost.
    pub fn apply_lost(&mut self, index: u64) {
        self.losses.entries += u64::from(self.salvage_since != Some(index));
        self.salvage_since.get_or_insert(index);
        // Targets drop a dead letter whose number they know. Entries make far fewer dead letters than this on average.
        self.dead_letters.skip_to(index << 20);
    }

    /// Begins to salvage with what is intact of an entry whose messages in `holes` are lost.
    pub fn apply_partial(&mut self, meta: &Meta, payload: &[u8], holes: &[Range<usize>], out: &mut Vec<Effect>) {
        self.apply_lost(meta.index);
        self.stream.iter_mut().for_each(|stream| stream.mark_holes(meta.index, holes));
        self.open_entry(meta, &[], out);
        for_intact_commands(payload, holes, |batch| self.apply_batches(meta.index, std::iter::once(Ok(batch)), out));
        self.close_entry(meta, payload);
    }

    /// Whether the queue or a cut has a message in these `holes` of the entry at `index`. Looks at all messages.
    pub fn has_messages_in(&self, index: u64, holes: &[Range<usize>]) -> bool {
        let ready = self.ready.messages().map(|(_, log_ref)| *log_ref);
        let unacked = self.unacked.iter().map(|(_, unacked)| unacked.log_ref);
        let delayed = self.delayed.iter().map(|(_, delayed)| delayed.message.log_ref);
        let letters = self.dead_letters.from(0).map(|(_, letter)| letter.log_ref);
        ready.chain(unacked).chain(delayed).chain(letters).any(|at| at.index == index && is_in_hole(holes, at.range()))
            || self.stream.as_ref().is_some_and(|stream| stream.is_live(index) && !stream.knows_holes(index, holes))
            || self.cuts.values().any(|cut| cut.queue.has_messages_in(index, holes))
    }

    /// The entry with which the salvage began. [`Command::EntriesLost`] or [`Command::PartsLost`] must name it to end that.
    pub fn salvage_since(&self) -> Option<u64> {
        self.salvage_since
    }

    /// What the queue has lost.
    pub fn losses(&self) -> Losses {
        self.losses
    }

    /// Whether a session's command is ignored because of a salvage. Those for an MQTT store name no message by its number.
    #[inline]
    pub(super) fn is_ignored(&self, command: &Command<'_>) -> bool {
        self.salvage_since.is_some()
            && !matches!(command, Command::Publish { .. } | Command::Restore { .. })
            && self.store.is_none()
    }

    fn end_salvage(&mut self, out: &mut Vec<Effect>) {
        self.end_handover(out);
        // Delivered messages are not ready, and are marked when their sessions end.
        for seq in self.ready.messages().map(|(seq, _)| seq).collect::<Vec<_>>() {
            if let Some(mut message) = self.ready.remove(seq) {
                message.acquired = message.acquired.max(1);
                self.ready.requeue(seq, message);
            }
        }
        for session in self.sessions().collect::<Vec<_>>() {
            let down = system(&Command::NodeDown { node: session.node, incarnation: session.incarnation });
            batches(&down).flatten().for_each(|batch| self.apply_system_batch(&batch, out));
        }
    }

    /// Counts a stream's lost messages.
    pub(super) fn count_lost(&mut self, lost: &queue::MessagesLost) {
        let added = self.stream.as_mut().map_or(0, |stream| stream.set_missing(lost.index, lost.messages));
        self.exits().remove(Leaving::Untracked(added), Exit::Lost);
        self.losses.messages += added;
    }

    /// Reports the deliveries that a resync asks for, and whose messages are gone.
    pub(super) fn repeat_lost(&self, request: &queue::Resync, out: &mut Vec<Effect>) {
        let Some(&slot) = self.session_slots.get(&request.session()).filter(|_| self.losses.entries > 0) else {
            return;
        };
        for asked in &request.consumers {
            let Some(&consumer) = self.sessions[slot].consumers.get(&asked.consumer) else { continue };
            let held = self.unacked.iter().filter(|(_, unacked)| unacked.consumer == consumer);
            let mut held: Vec<u64> = held.map(|(_, unacked)| unacked.delivery).collect();
            held.sort_unstable();
            let mut next = asked.next;
            for delivery in held.into_iter().chain([self.consumers.get(consumer).last_id + 1]) {
                if next < delivery {
                    self.report_lost(slot, asked.consumer, next..delivery, out);
                }
                next = next.max(delivery + 1);
            }
        }
    }

    fn report_lost(&self, slot: u32, consumer: u32, deliveries: Range<u64>, out: &mut Vec<Effect>) {
        let lost = queue::DeliveriesLost { consumer, first: deliveries.start, end: deliveries.end };
        self.reply(slot, 0, ReplyKind::DeliveriesLost(lost), out);
    }

    /// Removes the messages in the lost parts of an entry.
    pub(super) fn remove_parts(&mut self, index: u64, holes: &[NumberRange], out: &mut Vec<Effect>) {
        let bytes = |hole: &NumberRange| hole.first as usize..hole.first.saturating_add(hole.len.into()) as usize;
        let holes = Vec::from_iter(holes.iter().map(bytes));
        self.losses.entries += u64::from(self.salvage_since != Some(index) && self.has_messages_in(index, &holes));
        self.stream.iter_mut().for_each(|stream| stream.mark_holes(index, &holes));
        self.remove_lost(&[NumberRange { first: index, len: 1 }], Some(&holes), out);
    }

    /// Removes the messages of lost log entries, or only those in their `holes`. Readers of a stream skip them. No
    /// `entries` means that nobody knows which are lost.
    pub(super) fn remove_lost(
        &mut self,
        entries: &[NumberRange],
        holes: Option<&[Range<usize>]>,
        out: &mut Vec<Effect>,
    ) {
        let is_named = |index: u64| {
            let after = entries.partition_point(|range| range.first <= index);
            entries[..after].last().is_some_and(|range| index.wrapping_sub(range.first) < u64::from(range.len))
        };
        let is_lost = |at: LogRef| is_named(at.index) && holes.is_none_or(|holes| is_in_hole(holes, at.range()));
        self.losses.may_be_truncated |= entries.is_empty();
        if self.salvage_since.is_some_and(is_named) {
            self.end_salvage(out);
            self.salvage_since = None;
        }
        self.release_cuts_with(is_named);
        for index in self.held().into_iter().flatten().filter(|index| is_named(*index) && holes.is_none()) {
            self.losses.entries += u64::from(self.stream.as_mut().is_none_or(|stream| stream.mark_lost(index)));
        }
        // A session accepts deliveries only without gaps, so it must learn which ones it need not wait for.
        for (_, unacked) in self.unacked.iter().filter(|(_, unacked)| is_lost(unacked.log_ref)) {
            match self.consumer_number(unacked) {
                0 => self.reply(unacked.session, unacked.delivery, ReplyKind::GetAgain(queue::GetAgain {}), out),
                consumer => self.report_lost(unacked.session, consumer, unacked.delivery..unacked.delivery + 1, out),
            }
        }
        self.settle_matching(0, u64::MAX, |unacked| is_lost(unacked.log_ref), Outcome::Release);
        let ready = self.ready.messages().map(|(seq, log_ref)| (seq, *log_ref));
        let delayed = self.delayed.iter().map(|(seq, delayed)| (seq, delayed.message.log_ref));
        let lost: Vec<_> = ready.chain(delayed).filter(|(_, log_ref)| is_lost(*log_ref)).collect();
        let letters = self.dead_letters.from(0).filter(|(_, letter)| is_lost(letter.log_ref));
        let letters: Vec<_> = letters.map(|(first, _)| NumberRange { first, len: 1 }).collect();
        self.losses.messages += letters.len() as u64;
        self.remove_dead_letters(Exit::Lost, &letters);
        for (seq, log_ref) in lost {
            if self.ready.remove(seq).is_some() {
                self.attribute_index.mark_not_ready(seq);
            } else {
                self.delayed.remove(seq);
            }
            self.store.iter_mut().for_each(|store| store.forget(seq));
            self.attribute_index.remove(seq);
            self.exits().remove(Leaving::One(log_ref), Exit::Lost);
            self.losses.messages += 1;
        }
    }
}
