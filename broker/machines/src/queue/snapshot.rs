//! Writes and reads a queue's own part of a snapshot. `base/snapshot.rs` has the frame around it,
//! and the rules for changing the format.
//!
//! The *dense* ready messages are those that were never delivered; the *sparse* ones are mostly
//! requeued. A *handover* is a new leader's search for the holders of uncommitted deliveries.

use warren_proto::MessageNumber;
use warren_proto::version;

use super::attribute_index::Attributes;
use super::message_groups::{GroupedMessageState, MessageGroups};
use super::ready::PriorityLevel;
use super::{QueueMachine, UnackedMessage};
use crate::base::slab::Slot;
use crate::base::snapshot::{Error, Reader, SlotPositions, Writer, ensure_valid};
use crate::base::{ConsumerSlot, SessionSlot};

impl QueueMachine {
    /// Writes all of the queue's state to a snapshot, except the part that all machines share
    /// (`Base`).
    pub(super) fn write_snapshot(&self, out: &mut Writer, positions: &SlotPositions) {
        out.put(self.last_used_at_ms);
        out.put(self.next_ack_deadline_ms);
        out.put(self.early_delivery_lease.messages);
        out.put(self.early_delivery_lease.speculates);
        out.put(self.resends_redelivered_before_term);
        out.put(&self.handover);

        self.write_ready_and_delayed(out);
        self.write_receivers_and_unacked(out, positions);
        out.put_list(self.attribute_index.iter());
        out.put_list(self.attribute_index.all_consumer_annotations().iter());

        if self.base.stamp().version >= version::MESSAGE_GROUPS {
            out.put(self.message_groups().is_some());
            if let Some(groups) = self.message_groups() {
                groups.write_snapshot(out);
            }
        }
        if self.base.stamp().version >= version::RATE_LIMITS {
            out.put(self.delivery_rate_count);
        }
        if self.base.stamp().version >= version::POISON_SUSPECTS {
            self.write_suspects(out);
        }
        if self.base.stamp().version >= version::OPERATOR_COMMANDS {
            self.write_interventions(out);
        }
    }

    /// Reads and checks what [`QueueMachine::write_snapshot`] has written.
    pub(super) fn read_snapshot(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.last_used_at_ms = input.take()?;
        self.next_ack_deadline_ms = input.take()?;
        self.early_delivery_lease.messages = input.take()?;
        self.early_delivery_lease.speculates = input.take()?;
        self.resends_redelivered_before_term = input.take()?;
        self.handover = input.take()?;

        self.read_ready_and_delayed(input)?;
        self.read_receivers(input)?;
        self.read_unacked(input)?;
        self.read_attributes(input)?;
        if self.base.stamp().version >= version::MESSAGE_GROUPS {
            self.read_message_groups(input)?;
        }
        if self.base.stamp().version >= version::RATE_LIMITS {
            self.delivery_rate_count = input.take()?;
        }
        if self.base.stamp().version >= version::POISON_SUSPECTS {
            self.read_suspects(input)?;
        }
        if self.base.stamp().version >= version::OPERATOR_COMMANDS {
            self.read_interventions(input)?;
        }

        // An orphan's publish was lost with a leader, so it is in no log entry.
        let unacked = self
            .unacked
            .iter()
            .filter(|(_, unacked)| !unacked.is_orphan());
        let unacked = unacked.map(|(_, unacked)| (unacked.log_ref.index, 1));
        let delayed = self
            .delayed
            .log_refs()
            .map(|(_, log_ref)| (log_ref.index, 1));
        let entries = self
            .ready
            .message_counts_by_entry()
            .chain(unacked)
            .chain(delayed);
        self.base.finish_restore(input, entries)?;
        self.check_restored_delivery_state()
    }

    /// Checks that a restored queue is not stuck: no deliverable message waits while a consumer has
    /// credit. During a handover to a new leader, checks instead that the handover names only known
    /// sessions and possible message numbers.
    fn check_restored_delivery_state(&self) -> Result<(), Error> {
        let Some(handover) = &self.handover else {
            let is_stuck = self.base.consumers.any_has_credit()
                && self.has_deliverable_message()
                && !self.has_expiry_backlog();
            return ensure_valid(!is_stuck, "ready messages");
        };
        for session in &handover.awaited_sessions {
            ensure_valid(self.base.session_slots.contains_key(session), "handover")?;
        }
        for &number in handover.has_receipt_by_leased_number.keys() {
            ensure_valid(self.ready.may_have_been_delivered(number), "handover")?;
        }
        Ok(())
    }

    /// Reads whether the queue has message groups, and then these groups.
    fn read_message_groups(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.attribute_index.set_grouping(None);
        let has_groups: bool = input.take()?;
        if !has_groups {
            return Ok(());
        }
        let settings = self.base.config.settings.grouping.as_deref();
        let settings = settings.ok_or(Error::Invalid("message groups"))?;
        let groups = MessageGroups::read_snapshot(settings.clone(), input, |number| {
            self.grouped_message_state(number)
        })?;
        self.attribute_index.message_groups = Some(Box::new(groups));
        Ok(())
    }

    /// The state of a restored message; `None` if it does not exist or cannot be in a message
    /// group.
    fn grouped_message_state(&self, number: MessageNumber) -> Option<GroupedMessageState> {
        // Messages in message groups are numbered with the default priority, and are always in its
        // sparse part.
        let has_member_number =
            number < self.ready.next_number() && self.ready.may_have_been_delivered(number);
        if !has_member_number || !self.has_message(number) {
            None
        } else if self.ready.contains(number) {
            Some(GroupedMessageState::Ready)
        } else if self.delayed.contains(number) {
            Some(GroupedMessageState::Delayed)
        } else {
            Some(GroupedMessageState::Unsettled)
        }
    }

    /// Writes the messages that no session holds: the ready ones, first the never delivered and
    /// then the requeued, and the delayed ones.
    fn write_ready_and_delayed(&self, out: &mut Writer) {
        out.put(self.ready.levels().count());
        for (priority, level) in self.ready.levels() {
            write_dense_level(priority, level, out);
        }
        out.put_list(
            self.ready
                .levels()
                .flat_map(|(_, level)| level.sparse_messages()),
        );
        out.put_list(self.delayed.iter());
    }

    /// Reads what [`QueueMachine::write_ready_and_delayed`] has written.
    fn read_ready_and_delayed(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        let level_count: usize = input.take()?;
        for _ in 0..level_count {
            self.read_dense_level(input)?;
        }
        while let Some((number, message)) = input.take_list_item()? {
            ensure_valid(self.is_free_delivered_number(number), "requeued message")?;
            self.ready.requeue(number, message);
        }
        while let Some((number, delayed)) = input.take_list_item()? {
            ensure_valid(self.is_free_delivered_number(number), "delayed message")?;
            self.delayed.insert(number, delayed);
        }
        Ok(())
    }

    /// Reads what [`write_dense_level`] has written.
    fn read_dense_level(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        let (priority, first, next_number) = input.take()?;
        ensure_valid(first <= next_number, "numbers")?;
        self.ready.restore_level(priority, first)?;
        self.ready.restore_dense(priority, next_number, input)
    }

    /// Writes what the queue knows of each session, and then the messages that the sessions hold.
    fn write_receivers_and_unacked(&self, out: &mut Writer, positions: &SlotPositions) {
        for &slot in self.base.session_slots.values() {
            out.put(self.receivers[slot]);
        }
        out.put_list(self.unacked.iter().map(|(number, unacked)| {
            let consumer = positions.consumers.get(&unacked.consumer_slot);
            let stored = UnackedMessage {
                session_slot: SessionSlot::restored(positions.sessions[&unacked.session_slot]),
                consumer_slot: consumer
                    .copied()
                    .map_or(UnackedMessage::BASIC_GET_SLOT, ConsumerSlot::restored),
                ..*unacked
            };
            (number, stored)
        }));
    }

    /// Reads what the queue knows of each session. Checks that a consumer is suspended exactly if
    /// its session has yet to report its uncommitted deliveries to a new leader.
    fn read_receivers(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        for position in 0..self.base.session_slots.len() as u32 {
            self.receivers[SessionSlot::restored(position)] = input.take()?;
        }
        for (_, consumer) in self.base.consumers.in_attach_order() {
            let is_unfenced = self.receivers[consumer.session_slot].unanswered_handover_term > 0;
            ensure_valid(consumer.attach.is_suspended == is_unfenced, "consumer")?;
        }
        Ok(())
    }

    /// Reads the messages that the sessions hold, and counts them for their consumers.
    fn read_unacked(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        const SNAPSHOT_PART: &str = "unacked message";
        while let Some((number, unacked)) =
            input.take_list_item::<(MessageNumber, UnackedMessage)>()?
        {
            ensure_valid(self.is_free_delivered_number(number), SNAPSHOT_PART)?;
            ensure_valid(
                self.base.sessions.get(unacked.session_slot).is_some(),
                SNAPSHOT_PART,
            )?;

            if self.base.consumers.contains(unacked.consumer_slot) {
                let consumer = self.base.consumers.get_mut(unacked.consumer_slot);
                consumer.unsettled_count += 1;
                ensure_valid(consumer.session_slot == unacked.session_slot, SNAPSHOT_PART)?;
                ensure_valid(
                    (1..=consumer.last_delivery_id).contains(&unacked.delivery_id),
                    "deliveries",
                )?;
                ensure_valid(
                    consumer.unsettled_count <= consumer.last_delivery_id,
                    "deliveries",
                )?;
            } else {
                ensure_valid(
                    unacked.consumer_slot == UnackedMessage::BASIC_GET_SLOT,
                    SNAPSHOT_PART,
                )?;
            }
            self.add_unacked(number, unacked);
        }
        Ok(())
    }

    /// Reads the messages' attributes, and then the annotations that consumers have added.
    fn read_attributes(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        let mut last_number = MessageNumber::MIN;
        while let Some((number, attributes)) =
            input.take_list_item::<(MessageNumber, Attributes)>()?
        {
            ensure_valid(
                number > last_number && self.has_message(number),
                "attributes",
            )?;
            ensure_valid(
                !self
                    .attribute_index
                    .has_deduplication_key(attributes.deduplication_key),
                "key",
            )?;
            self.attribute_index.add(number, attributes);
            if self.ready.contains(number) {
                self.attribute_index.mark_ready(number);
            }
            last_number = number;
        }
        while let Some((number, modified)) = input.take_list_item()? {
            ensure_valid(self.has_message(number), "annotations")?;
            self.attribute_index
                .set_consumer_annotations(number, modified);
        }
        Ok(())
    }

    /// Whether the message with this number is ready, unacked or delayed.
    pub(super) fn has_message(&self, number: MessageNumber) -> bool {
        self.ready.contains(number)
            || self.unacked.get(number).is_some()
            || self.delayed.contains(number)
    }

    /// Whether a message that was delivered can have this number, and no message has it yet.
    fn is_free_delivered_number(&self, number: MessageNumber) -> bool {
        self.ready.is_valid_number(number)
            && self.ready.may_have_been_delivered(number)
            && !self.has_message(number)
    }
}

/// Writes the messages of one priority that were never delivered. They are most of a long queue,
/// and most of them are already run-length encoded in memory.
fn write_dense_level(priority: u8, level: &PriorityLevel, out: &mut Writer) {
    out.put((priority, level.first_dense_number(), level.next_number()));
    for chunk in level.packed_dense_chunks() {
        out.put_bytes(&chunk);
    }
}
