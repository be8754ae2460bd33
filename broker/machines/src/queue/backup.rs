//! Copies a queue's messages into a backup snapshot, and restores messages from a backup.
//!
//! In a backup snapshot, unacked messages are ready. `base/backup.rs` explains these snapshots.

use warren_model::message::deduplication::UniqueKey;
use warren_proto::queue::Restore;

use super::QueueMachine;
use super::attribute_index::Attributes;
use super::delayed::DelayedMessage;
use super::message_groups::GroupedMessageState;
use super::ready::QueuedMessage;
use crate::base::backup::SavedMessage;
use crate::base::{ArrivingMessage, Base, LogRef, MachineRules as _};

impl QueueMachine {
    /// Returns a machine on `base` that has this queue's messages, with the unacked ones requeued.
    pub(super) fn copy_for_backup(&self, base: Base) -> Self {
        let mut copy = Self {
            ready: self.ready.clone(),
            delayed: self.delayed.clone(),
            attribute_index: self.attribute_index.clone_without_indexes(),
            ..Self::from_base(base)
        };
        for (number, unacked) in self.unacked.iter() {
            if unacked.is_orphan() {
                copy.attribute_index.remove_unsettled(number);
            } else {
                let message = QueuedMessage {
                    log_ref: unacked.log_ref,
                    acquired_count: unacked.acquired_count.saturating_add(1),
                    failed_count: unacked.failed_count,
                };
                copy.ready.requeue(number, message);
            }
        }
        copy
    }

    /// Adds a message that has just arrived in the queue to the open backup snapshots.
    #[cold]
    pub(super) fn add_message_to_open_backups(
        &mut self,
        log_ref: LogRef,
        priority: Option<u8>,
        expires_at_ms: u64,
    ) {
        let attributes = Attributes {
            expires_at_ms,
            ..Attributes::default()
        };
        for snapshot in self.base.open_backup_machines::<Self>() {
            let number = snapshot.ready.push(log_ref, priority);
            snapshot.attribute_index.add(number, attributes);
            snapshot
                .base
                .live_entries
                .add_to_finished_entry(log_ref.index, 1);
        }
    }

    /// Adds the dead letter with this number to the open backup snapshots. This is for a message
    /// that has become a dead letter on its arrival, and so was never added as a message.
    pub(super) fn add_dead_letter_to_open_backups(&mut self, number: u64) {
        let Some((letter, route)) = self.base.dead_letters.get(number) else {
            return;
        };
        let letter = letter.clone();
        let route = route.clone();
        for snapshot in self.base.open_backup_machines::<Self>() {
            snapshot
                .base
                .dead_letters
                .push(letter.clone(), route.clone());
            snapshot
                .base
                .live_entries
                .add_to_finished_entry(letter.log_ref.index, 1);
        }
    }

    /// Lists this machine's messages for a backup, in the order of delivery, with the delayed ones
    /// at their original positions. Only called on the machine of a backup snapshot.
    pub(super) fn messages_for_backup(&self) -> impl Iterator<Item = SavedMessage> + use<> {
        let mut messages = self.ready.clone();
        for (number, delayed) in self.delayed.iter() {
            messages.requeue(number, delayed.message);
        }
        let delayed = self.delayed.clone();
        let attributes = self.attribute_index.clone_without_indexes();

        std::iter::from_fn(move || {
            let (number, message) = messages.pop()?;
            let restore_state = Restore {
                expires_ms: attributes.get(number).expires_at_ms,
                delayed_until_ms: delayed.ready_at_ms(number).unwrap_or(0),
                acquired: message.acquired_count,
                failed: message.failed_count,
                ..Restore::default()
            };
            Some(SavedMessage {
                log_ref: message.log_ref,
                restore_state,
                consumer_annotations: attributes.consumer_annotations(number).cloned(),
            })
        })
    }

    /// Adds a message from a backup, unless another message in the queue has its de-duplication
    /// key. Length limits do not refuse it, because the queue has accepted it before.
    pub(super) fn add_restored_message(&mut self, arrival: &ArrivingMessage<'_>, state: &Restore) {
        let settings = &self.base.config.settings;
        let mut unique_key = None;
        if settings.requires_unique_keys() {
            unique_key = UniqueKey::of_restored(arrival.payload, settings.mark_scope);
        }
        if self.must_drop_as_repeat(&mut unique_key, &arrival.stored) {
            self.base.count_dropped_duplicate();
            return;
        }

        let log_ref = arrival.log_ref;
        let priority = self.priority_level_for_number(&arrival.stored);
        let number = self.ready.reserve_number(log_ref, priority);
        self.base.live_entries.add_message();
        self.base.totals.published += 1;

        let expires_at_ms = if state.renews_expiry {
            self.new_message_expires_at_ms(&arrival.stored)
        } else {
            state.expires_ms
        };
        let counted_bytes = self.bytes_counted_for_limit(arrival.payload);
        self.attribute_index.add(
            number,
            Attributes {
                expires_at_ms,
                counted_bytes,
                deduplication_key: unique_key.map_or(0, |key| key.digest),
            },
        );

        let message = QueuedMessage {
            log_ref,
            // A consumer may have got the message after the backup.
            acquired_count: state.acquired.max(1),
            failed_count: state.failed,
        };
        let ready_at_ms = state
            .delayed_until_ms
            .min(self.attribute_index.expires_at_ms(number));
        let member_state = if ready_at_ms > self.base.now_ms {
            self.delayed.insert(
                number,
                DelayedMessage {
                    ready_at_ms,
                    message,
                },
            );
            GroupedMessageState::Delayed
        } else {
            self.ready.requeue(number, message);
            self.attribute_index.mark_ready(number);
            GroupedMessageState::Ready
        };

        if let Some(groups) = self.message_groups() {
            let group_key = groups.group_key_of(arrival.payload);
            self.add_to_message_group(number, group_key, arrival, member_state);
        }
        self.add_message_to_open_backups(log_ref, priority, expires_at_ms);
    }
}
