//! Copies a queue's messages into a backup snapshot, and restores messages from a backup.
//!
//! In a backup snapshot, unacked messages are ready. `base/backup.rs` explains these snapshots.

use warren_proto::queue::Restore;

use super::QueueMachine;
use super::attribute_index::Attributes;
use super::delayed::DelayedMessage;
use super::message_groups::MemberState;
use super::ready::Message;
use crate::base::backup::SavedMessage;
use crate::base::{Arrival, Base, LogRef, Rules as _};

impl QueueMachine {
    /// Returns a machine on `base` that has this queue's messages, with the unacked ones requeued.
    pub(super) fn copy_messages(&self, base: Base) -> Self {
        let mut copy = Self {
            ready: self.ready.clone(),
            delayed: self.delayed.clone(),
            attribute_index: self.attribute_index.lookup_copy(),
            ..Self::from_base(base)
        };
        for (seq, unacked) in self.unacked.iter() {
            if unacked.is_orphan() {
                copy.attribute_index.remove(seq);
            } else {
                let message = Message {
                    log_ref: unacked.log_ref,
                    acquired: unacked.acquired.saturating_add(1),
                    failed: unacked.failed,
                };
                copy.ready.requeue(seq, message);
            }
        }
        copy
    }

    /// Adds a message that has just arrived in the queue to the open backup snapshots.
    #[cold]
    pub(super) fn add_to_backups(
        &mut self,
        log_ref: LogRef,
        priority: Option<u8>,
        expires_ms: u64,
    ) {
        let attributes = Attributes {
            expires_ms,
            ..Attributes::default()
        };
        for snapshot in self.base.open_backups::<Self>() {
            let seq = snapshot.ready.push(log_ref, priority);
            snapshot.attribute_index.add(seq, attributes);
            snapshot.base.live_entries.add_to_closed(log_ref.index, 1);
        }
    }

    /// Adds the dead letter with this number to the open backup snapshots. This is for a message
    /// that has become a dead letter on its arrival, and so was never added as a message.
    pub(super) fn add_dead_letter_to_backups(&mut self, number: u64) {
        let Some((letter, route)) = self.base.dead_letters.get(number) else {
            return;
        };
        let letter = letter.clone();
        let route = route.clone();
        for snapshot in self.base.open_backups::<Self>() {
            snapshot
                .base
                .dead_letters
                .push(letter.clone(), route.clone());
            snapshot
                .base
                .live_entries
                .add_to_closed(letter.log_ref.index, 1);
        }
    }

    /// Lists this machine's messages for a backup, in the order of delivery, with the delayed ones
    /// at their original positions. Only called on the machine of a backup snapshot.
    pub(super) fn saved_messages(&self) -> impl Iterator<Item = SavedMessage> + use<> {
        let mut messages = self.ready.clone();
        for (seq, delayed) in self.delayed.iter() {
            messages.requeue(seq, delayed.message);
        }
        let delayed = self.delayed.clone();
        let attributes = self.attribute_index.lookup_copy();

        std::iter::from_fn(move || {
            let (seq, message) = messages.pop()?;
            let state = Restore {
                expires_ms: attributes.get(seq).expires_ms,
                delayed_until_ms: delayed.until_ms(seq).unwrap_or(0),
                acquired: message.acquired,
                failed: message.failed,
                ..Restore::default()
            };
            Some(SavedMessage {
                log_ref: message.log_ref,
                state,
                modified: attributes.modified(seq).cloned(),
            })
        })
    }

    /// Adds a message from a backup, unless another message in the queue has its de-duplication
    /// key. Length limits do not refuse it, because the queue has accepted it before.
    pub(super) fn add_restored(&mut self, arrival: &Arrival<'_>, state: &Restore) {
        let key = self.unique_key(arrival);
        if key > 0 && self.attribute_index.has_key(key) {
            self.base.count_duplicate();
            return;
        }

        let log_ref = arrival.log_ref;
        let priority = self.numbering_priority(&arrival.stored);
        let seq = self.ready.reserve_number(log_ref, priority);
        self.base.live_entries.add();
        self.base.totals.published += 1;

        let expires_ms = if state.renews_expiry {
            self.expires_ms(&arrival.stored)
        } else {
            state.expires_ms
        };
        let size = self.counted_size(arrival.payload);
        self.attribute_index.add(
            seq,
            Attributes {
                expires_ms,
                size,
                key,
            },
        );

        let message = Message {
            log_ref,
            // A consumer may have got the message after the backup.
            acquired: state.acquired.max(1),
            failed: state.failed,
        };
        let until_ms = state
            .delayed_until_ms
            .min(self.attribute_index.expires_ms(seq));
        let member_state = if until_ms > self.base.now_ms {
            self.delayed
                .insert(seq, DelayedMessage { until_ms, message });
            MemberState::Unsettled
        } else {
            self.ready.requeue(seq, message);
            self.attribute_index.mark_ready(seq);
            MemberState::Ready
        };

        if let Some(groups) = self.message_groups() {
            let group_key = groups.key_of(arrival.payload);
            self.add_to_message_group(seq, group_key, &arrival.stored, member_state);
        }
        self.add_to_backups(log_ref, priority, expires_ms);
    }
}
