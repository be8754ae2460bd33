//! A queue's messages in a backup: see `base/backup.rs`. In a backup snapshot, unacked messages are
//! ready.

use warren_proto::queue::Restore;
use warren_proto::record::Exit;

use super::QueueMachine;
use super::attribute_index::Attributes;
use super::delayed::DelayedMessage;
use super::ready::Message;
use crate::base::backup::Saved;
use crate::base::{Arrival, Base, Leaving, LogRef, Rules as _};

impl QueueMachine {
    pub(super) fn copy_messages(&self, base: Base) -> Self {
        let mut queue = Self {
            ready: self.ready.clone(),
            delayed: self.delayed.clone(),
            attribute_index: self.attribute_index.lookup_copy(),
            ..Self::from_base(base)
        };
        for (seq, unacked) in self.unacked.iter() {
            let acquired = unacked.acquired.saturating_add(1);
            match unacked.is_orphan() {
                true => drop(queue.attribute_index.remove(seq)),
                false => queue.ready.requeue(
                    seq,
                    Message {
                        log_ref: unacked.log_ref,
                        acquired,
                        failed: unacked.failed,
                    },
                ),
            }
        }
        queue
    }

    /// Adds a message that has arrived in the queue to the open snapshots.
    #[cold]
    pub(super) fn add_to_backups(
        &mut self,
        log_ref: LogRef,
        priority: Option<u8>,
        expires_ms: u64,
    ) {
        for queue in self.base.open_backups::<Self>() {
            let seq = queue.ready.push(log_ref, priority);
            queue.attribute_index.add(
                seq,
                Attributes {
                    expires_ms,
                    ..Attributes::default()
                },
            );
            queue.base.live_entries.restore(log_ref.index, 1);
        }
    }

    /// The same for a message that has become this dead letter on its arrival.
    pub(super) fn add_dead_letter_to_backups(&mut self, number: u64) {
        let Some((letter, route)) = self
            .base
            .dead_letters
            .get(number)
            .map(|(letter, route)| (letter.clone(), route.clone()))
        else {
            return;
        };
        for queue in self.base.open_backups::<Self>() {
            queue.base.dead_letters.push(letter.clone(), route.clone());
            queue.base.live_entries.restore(letter.log_ref.index, 1);
        }
    }

    /// The ready messages of a snapshot, with the delayed ones at their original positions.
    pub(super) fn saved_messages(&self) -> impl Iterator<Item = Saved> + use<> {
        let mut messages = self.ready.clone();
        let delayed = self.delayed.clone();
        let attributes = self.attribute_index.lookup_copy();
        delayed
            .iter()
            .for_each(|(seq, delayed)| messages.requeue(seq, delayed.message));
        std::iter::from_fn(move || {
            let (seq, message) = messages.pop()?;
            let state = Restore {
                expires_ms: attributes.get(seq).expires_ms,
                delayed_until_ms: delayed.until_ms(seq).unwrap_or(0),
                acquired: message.acquired,
                failed: message.failed,
                ..Restore::default()
            };
            Some((message.log_ref, state, attributes.modified(seq).cloned()))
        })
    }

    /// Adds a message from a backup. Length limits do not refuse it, because the queue has accepted
    /// it before.
    pub(super) fn add_restored(&mut self, arrival: &Arrival<'_>, state: &Restore) {
        let &Arrival {
            log_ref,
            payload,
            ref stored,
            ..
        } = arrival;
        let key = self.unique_key(arrival);
        if key > 0 && self.attribute_index.has_key(key) {
            self.base.totals.diverted += 1;
            self.base
                .exits()
                .remove(Leaving::Untracked(1), Exit::Duplicate);
            return;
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
        let priority = self.level(stored);
        let seq = self.ready.skip(log_ref, priority);
        self.base.live_entries.add();
        self.base.totals.published += 1;
        self.attribute_index.add(seq, attributes);
        let until_ms = state
            .delayed_until_ms
            .min(self.attribute_index.expires_ms(seq));
        if until_ms > self.base.now_ms {
            self.delayed
                .insert(seq, DelayedMessage { until_ms, message });
        } else {
            self.ready.requeue(seq, message);
            self.attribute_index.mark_ready(seq);
        }
        if let Some(key) = self.message_groups().map(|groups| groups.key_of(payload)) {
            self.add_to_message_group(seq, key, stored, until_ms <= self.base.now_ms);
        }
        self.add_to_backups(log_ref, priority, attributes.expires_ms);
    }
}
