//! Writes and reads a queue's own part of a snapshot. `base/snapshot.rs` has the frame around it,
//! and the rules for changing the format.
//!
//! The *dense* ready messages are those that were never delivered; the *sparse* ones are mostly
//! requeued. A *handover* is a new leader's search for the holders of uncommitted deliveries.

use warren_proto::version;

use super::attribute_index::Attributes;
use super::message_groups::{MemberState, MessageGroups};
use super::ready::Level;
use super::{QueueMachine, Unacked};
use crate::base::snapshot::{Error, Positions, Reader, Writer, ensure};

impl QueueMachine {
    /// Writes all of the queue's state to a snapshot, except the part that all machines share
    /// (`Base`).
    pub(super) fn write_snapshot(&self, out: &mut Writer, positions: &Positions) {
        out.put(self.last_used_ms);
        out.put(self.next_timeout_ms);
        out.put(self.lease.messages);
        out.put(self.lease.speculates);
        out.put(self.doubted_term);
        out.put(&self.handover);

        self.write_waiting(out);
        self.write_unacked(out, positions);
        out.list(self.attribute_index.iter());
        out.list(self.attribute_index.all_modified().iter());

        if self.base.stamp().version >= version::MESSAGE_GROUPS {
            out.put(self.message_groups().is_some());
            if let Some(groups) = self.message_groups() {
                groups.write(out);
            }
        }
    }

    /// Reads and checks what [`QueueMachine::write_snapshot`] has written.
    pub(super) fn read_snapshot(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.last_used_ms = input.take()?;
        self.next_timeout_ms = input.take()?;
        self.lease.messages = input.take()?;
        self.lease.speculates = input.take()?;
        self.doubted_term = input.take()?;
        self.handover = input.take()?;

        self.read_waiting(input)?;
        self.read_receivers(input)?;
        self.read_unacked(input)?;
        self.read_attributes(input)?;
        if self.base.stamp().version >= version::MESSAGE_GROUPS {
            self.read_message_groups(input)?;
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
        let entries = self.ready.entries().chain(unacked).chain(delayed);
        self.base.finish_restore(input, entries)?;
        self.check_deliveries()
    }

    /// Checks that a restored queue is not stuck: no deliverable message waits while a consumer has
    /// credit. During a handover to a new leader, checks instead that the handover names only known
    /// sessions and possible message numbers.
    fn check_deliveries(&self) -> Result<(), Error> {
        let Some(handover) = &self.handover else {
            let is_stuck =
                self.base.consumers.any_credit() && self.has_next() && !self.has_expired_left();
            return ensure(!is_stuck, "ready messages");
        };
        for session in &handover.awaited {
            ensure(self.base.session_slots.contains_key(session), "handover")?;
        }
        for &seq in handover.leased.keys() {
            ensure(self.ready.was_delivered(seq), "handover")?;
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
        let groups = MessageGroups::read(settings.clone(), input, |seq| self.member_state(seq))?;
        self.attribute_index.message_groups = Some(Box::new(groups));
        Ok(())
    }

    /// The state of a restored message; `None` if it does not exist or cannot be in a message
    /// group.
    fn member_state(&self, seq: u64) -> Option<MemberState> {
        // Messages in message groups are numbered with the default priority, and are always in its
        // sparse part.
        let has_member_number = seq < self.ready.next_seq() && self.ready.was_delivered(seq);
        if !has_member_number || !self.has_message(seq) {
            None
        } else if self.ready.contains(seq) {
            Some(MemberState::Ready)
        } else {
            Some(MemberState::Unsettled)
        }
    }

    /// Writes the messages that no session holds: the ready ones, first the never delivered and
    /// then the requeued, and the delayed ones.
    fn write_waiting(&self, out: &mut Writer) {
        out.put(self.ready.levels().count());
        for (priority, level) in self.ready.levels() {
            write_dense(priority, level, out);
        }
        out.list(self.ready.levels().flat_map(|(_, level)| level.sparse()));
        out.list(self.delayed.iter());
    }

    /// Reads what [`QueueMachine::write_waiting`] has written.
    fn read_waiting(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        let level_count: usize = input.take()?;
        for _ in 0..level_count {
            self.read_dense(input)?;
        }
        while let Some((seq, message)) = input.item()? {
            ensure(self.is_vacant(seq), "requeued message")?;
            self.ready.requeue(seq, message);
        }
        while let Some((seq, delayed)) = input.item()? {
            ensure(self.is_vacant(seq), "delayed message")?;
            self.delayed.insert(seq, delayed);
        }
        Ok(())
    }

    /// Reads what [`write_dense`] has written.
    fn read_dense(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        let (priority, first, next_seq) = input.take()?;
        ensure(first <= next_seq, "numbers")?;
        self.ready.restore_level(priority, first)?;
        self.ready.restore_dense(priority, next_seq, input)
    }

    /// Writes what the queue knows of each session, and then the messages that the sessions hold.
    fn write_unacked(&self, out: &mut Writer, positions: &Positions) {
        for &slot in self.base.session_slots.values() {
            out.put(self.receivers[slot]);
        }
        out.list(self.unacked.iter().map(|(seq, unacked)| {
            let consumer = positions.consumers.get(&unacked.consumer);
            let stored = Unacked {
                session: positions.sessions[&unacked.session],
                consumer: consumer.copied().unwrap_or(Unacked::GET),
                ..*unacked
            };
            (seq, stored)
        }));
    }

    /// Reads what the queue knows of each session. Checks that a consumer is suspended exactly if
    /// its session has yet to report its uncommitted deliveries to a new leader.
    fn read_receivers(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        for slot in 0..self.base.session_slots.len() as u32 {
            self.receivers[slot] = input.take()?;
        }
        for (_, consumer) in self.base.consumers.in_order() {
            let is_unfenced = self.receivers[consumer.session].unfenced_term > 0;
            ensure(consumer.attach.is_suspended == is_unfenced, "consumer")?;
        }
        Ok(())
    }

    /// Reads the messages that the sessions hold, and counts them for their consumers.
    fn read_unacked(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        const PART: &str = "unacked message";
        while let Some((seq, unacked)) = input.item::<(u64, Unacked)>()? {
            ensure(self.is_vacant(seq), PART)?;
            ensure(self.base.sessions.get(unacked.session).is_some(), PART)?;

            if self.base.consumers.contains(unacked.consumer) {
                let consumer = self.base.consumers.get_mut(unacked.consumer);
                consumer.unsettled += 1;
                ensure(consumer.session == unacked.session, PART)?;
                ensure(
                    (1..=consumer.last_id).contains(&unacked.delivery),
                    "deliveries",
                )?;
                ensure(consumer.unsettled <= consumer.last_id, "deliveries")?;
            } else {
                // A basic.get has no acknowledgement timeout.
                ensure(
                    unacked.consumer == Unacked::GET && unacked.delivered_ms == 0,
                    PART,
                )?;
            }
            self.add_unacked(seq, unacked);
        }
        Ok(())
    }

    /// Reads the messages' attributes, and then the annotations that consumers have added.
    fn read_attributes(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        let mut last_seq = 0;
        while let Some((seq, attributes)) = input.item::<(u64, Attributes)>()? {
            ensure(seq > last_seq && self.has_message(seq), "attributes")?;
            ensure(!self.attribute_index.has_key(attributes.key), "key")?;
            self.attribute_index.add(seq, attributes);
            if self.ready.contains(seq) {
                self.attribute_index.mark_ready(seq);
            }
            last_seq = seq;
        }
        while let Some((seq, modified)) = input.item()? {
            ensure(self.has_message(seq), "annotations")?;
            self.attribute_index.set_modified(seq, modified);
        }
        Ok(())
    }

    /// Whether the message with this number is ready, unacked or delayed.
    fn has_message(&self, seq: u64) -> bool {
        self.ready.contains(seq) || self.unacked.get(seq).is_some() || self.delayed.contains(seq)
    }

    /// Whether a message that was delivered can have this number, and no message has it yet.
    fn is_vacant(&self, seq: u64) -> bool {
        self.ready.is_valid_seq(seq) && self.ready.was_delivered(seq) && !self.has_message(seq)
    }
}

/// Writes the messages of one priority that were never delivered. They are most of a long queue,
/// and most of them are already run-length encoded in memory.
fn write_dense(priority: u8, level: &Level, out: &mut Writer) {
    out.put((priority, level.dense_first(), level.next_seq()));
    for chunk in level.packed_dense() {
        out.put_bytes(&chunk);
    }
}
