//! A queue's part of a snapshot: see `base/snapshot.rs`.

use warren_proto::version;

use super::attribute_index::Attributes;
use super::message_groups::MessageGroups;
use super::ready::Level;
use super::{QueueMachine, Unacked};
use crate::base::snapshot::{Error, Positions, Reader, Writer, ensure};

impl QueueMachine {
    pub(super) fn write_snapshot(&self, out: &mut Writer, positions: &Positions) {
        out.put((self.last_used_ms, self.next_timeout_ms));
        out.put((
            self.lease.messages,
            self.lease.speculates,
            self.doubted_term,
            &self.handover,
        ));
        self.write_messages(out);
        self.base
            .session_slots
            .values()
            .for_each(|slot| out.put(self.receivers[*slot]));
        out.list(self.unacked.iter().map(|(seq, unacked)| {
            let consumer = positions
                .consumers
                .get(&unacked.consumer)
                .copied()
                .unwrap_or(Unacked::GET);
            (
                seq,
                Unacked {
                    session: positions.sessions[&unacked.session],
                    consumer,
                    ..*unacked
                },
            )
        }));
        out.list(self.attribute_index.iter());
        out.list(self.attribute_index.all_modified().iter());
        if self.base.stamp().version >= version::MESSAGE_GROUPS {
            out.put(self.message_groups().is_some());
            self.message_groups()
                .into_iter()
                .for_each(|groups| groups.write(out));
        }
    }

    pub(super) fn read_snapshot(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        (self.last_used_ms, self.next_timeout_ms) = input.take()?;
        (
            self.lease.messages,
            self.lease.speculates,
            self.doubted_term,
            self.handover,
        ) = input.take()?;
        self.read_messages(input)?;
        self.read_holders(input)?;
        self.read_attributes(input)?;
        if self.base.stamp().version >= version::MESSAGE_GROUPS {
            self.read_message_groups(input)?;
        }

        // Orphans are in no log entry.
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

    /// Checks that a restored queue is not stuck: it has delivered what it could, or waits for a
    /// handover that fits its sessions and messages.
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
        if !input.take::<bool>()? {
            return Ok(());
        }
        let settings = self
            .base
            .config
            .settings
            .grouping
            .as_deref()
            .ok_or(Error::Invalid("message groups"))?;
        let may_be_member = |seq| {
            seq < self.ready.next_seq() && self.ready.was_delivered(seq) && self.has_message(seq)
        };
        let groups = MessageGroups::read(settings.clone(), input, |seq| {
            may_be_member(seq).then(|| self.ready.contains(seq))
        })?;
        self.attribute_index.message_groups = Some(Box::new(groups));
        Ok(())
    }

    /// Writes the messages that no session holds.
    fn write_messages(&self, out: &mut Writer) {
        out.put(self.ready.levels().count());
        self.ready
            .levels()
            .for_each(|(priority, level)| write_dense(priority, level, out));
        out.list(self.ready.levels().flat_map(|(_, level)| level.sparse()));
        out.list(self.delayed.iter());
    }

    fn read_messages(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        for _ in 0..input.take::<usize>()? {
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
        ensure(
            first <= next_seq && self.ready.restore_level(priority, first),
            "numbers",
        )?;
        self.ready
            .restore_dense(priority, next_seq, || input.take().ok())
            .ok_or(Error::Invalid("entry"))
    }

    /// Reads what the queue knows of the sessions, and the messages that they hold.
    fn read_holders(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        for slot in 0..self.base.session_slots.len() as u32 {
            self.receivers[slot] = input.take()?;
        }
        let consumers = self.base.consumers.in_order();
        for (_, consumer) in &consumers {
            ensure(
                consumer.attach.is_suspended
                    == (self.receivers[consumer.session].unfenced_term > 0),
                "consumer",
            )?;
        }
        let consumers = consumers.len() as u32;
        while let Some((seq, unacked)) = input.item::<(u64, Unacked)>()? {
            ensure(
                self.is_vacant(seq) && self.base.sessions.get(unacked.session).is_some(),
                "unacked message",
            )?;
            if unacked.consumer < consumers {
                let holder = self.base.consumers.get_mut(unacked.consumer);
                holder.unsettled += 1;
                ensure(holder.session == unacked.session, "unacked message")?;
                ensure(
                    unacked.delivery > 0
                        && unacked.delivery.max(holder.unsettled) <= holder.last_id,
                    "deliveries",
                )?;
            } else {
                ensure(
                    unacked.consumer == Unacked::GET && unacked.delivered_ms == 0,
                    "unacked message",
                )?;
            }
            self.add_unacked(seq, unacked);
        }
        Ok(())
    }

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

    fn has_message(&self, seq: u64) -> bool {
        self.ready.contains(seq) || self.unacked.get(seq).is_some() || self.delayed.contains(seq)
    }

    /// Whether a message that was delivered can have this number, and no message has it yet.
    fn is_vacant(&self, seq: u64) -> bool {
        self.ready.is_valid_seq(seq) && self.ready.was_delivered(seq) && !self.has_message(seq)
    }
}

/// Writes the messages of one priority that were never delivered. They are most of a long queue,
/// and already packed.
fn write_dense(priority: u8, level: &Level, out: &mut Writer) {
    out.put((priority, level.dense_first(), level.next_seq()));
    level.dense().for_each(|chunk| out.put_bytes(&chunk));
}
