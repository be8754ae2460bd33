//! The messages that an MQTT store keeps, by their numbers.
//!
//! A message is stored once, with a reference count. A reference is held by a will, a topic's
//! retained value, or a session that the message waits for. In the queue's statistics, each
//! reference counts as a message.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use warren_machines::base::snapshot::{COUNTER_VALUE_MAX, Error, Reader, Writer, ensure_valid};
use warren_machines::base::{
    ArrivingMessage, Base, DeadLetterReason, DeadLetterRoute, Effect, LogRef, MessagesToRemove,
    Stats,
};
use warren_model::mqtt::Qos;
use warren_model::mqtt::message::{PublisherInfo, read_publisher_info};
use warren_model::name::{ClientId, RoutingKey};
use warren_proto::MessageNumber;
use warren_proto::record::{RemovalReason, StoredMessage};

use super::usage::{BacklogCharges, UsageOwner};

/// The messages of an MQTT store, with the state that all queue machines have (`base`), and the
/// work budget of the current log entry.
#[derive(Clone, Debug)]
pub(super) struct MessageTable {
    pub(super) base: Base,
    by_number: BTreeMap<MessageNumber, MessageEntry>,
    last_number: MessageNumber,
    /// The size of all publish payloads.
    payload_bytes: u64,
    /// The total number of references to all messages.
    reference_count: u64,
    /// How many of all references are unfinished deliveries.
    in_flight_count: u64,
    /// The memory and the payload bytes of the messages in backlogs, by user.
    pub(super) backlog_charges: BacklogCharges,
    /// What the command that is being applied has caused, other than its answer.
    pub(super) effects: Vec<Effect>,
    /// The remaining work budget of the log entry that is being applied. Work beyond it waits for
    /// the next entry.
    work_budget_left: usize,
}

/// What the store remembers of a message. The message itself stays in the log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct MessageEntry {
    pub(super) log_ref: LogRef,
    /// The size of its body.
    pub(super) body_bytes: u32,
    /// The reference count: how many wills, retained values, sessions and pending matches need the
    /// message.
    reference_count: u32,
    /// How many of the references to the message are unfinished deliveries.
    in_flight_count: u32,
    pub(super) is_retained: bool,
    /// When the message has arrived, in milliseconds since 1970.
    pub(super) arrived_at_ms: u64,
    /// When the message expires, in milliseconds since 1970; `u64::MAX`: never.
    pub(super) expires_at_ms: u64,
}

/// What the store needs to know of a message in order to retain it, and to find its subscribers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MessageSummary {
    pub(super) routing_key: RoutingKey,
    pub(super) qos: Qos,
    pub(super) retain: bool,
    pub(super) publisher: ClientId,
    pub(super) body_bytes: u32,
    pub(super) ttl_ms: Option<u64>,
}

/// A message that has arrived with a command, and that is not added to the store yet.
pub(super) struct IncomingMessage {
    pub(super) log_ref: LogRef,
    pub(super) summary: MessageSummary,
}

impl IncomingMessage {
    pub(super) fn from_arrival(arrival: &ArrivingMessage<'_>) -> Self {
        Self {
            log_ref: arrival.log_ref,
            summary: MessageSummary::from_stored(&arrival.stored),
        }
    }
}

impl MessageSummary {
    fn from_stored(message: &StoredMessage<'_>) -> Self {
        let PublisherInfo {
            qos,
            retain,
            client_id: publisher,
        } = read_publisher_info(message);
        Self {
            routing_key: RoutingKey::from(&*String::from_utf8_lossy(message.routing_key)),
            qos,
            retain,
            publisher: ClientId::from(&*String::from_utf8_lossy(publisher)),
            body_bytes: message.body.len() as u32,
            ttl_ms: message.ttl_ms,
        }
    }
}

impl MessageTable {
    pub(super) fn new(base: Base) -> Self {
        Self {
            base,
            by_number: BTreeMap::new(),
            last_number: MessageNumber::MIN,
            payload_bytes: 0,
            reference_count: 0,
            in_flight_count: 0,
            backlog_charges: BacklogCharges::default(),
            effects: Vec::new(),
            work_budget_left: 0,
        }
    }

    /// Copies the messages for a backup snapshot. The copy has `base` as its common queue state.
    pub(super) fn copy_for_backup(&self, base: Base) -> Self {
        Self {
            base,
            by_number: self.by_number.clone(),
            backlog_charges: self.backlog_charges.clone(),
            effects: Vec::new(),
            ..*self
        }
    }

    pub(super) fn len(&self) -> usize {
        self.by_number.len()
    }

    /// The store's message counts as those of a queue. Each reference to a message counts as one
    /// message.
    pub(super) fn queue_stats(&self) -> Stats {
        Stats {
            ready_count: self.reference_count - self.in_flight_count,
            unacked_count: self.in_flight_count,
            ready_bytes: self.payload_bytes,
            ..Stats::default()
        }
    }

    /// The number that the next message will get.
    pub(super) fn next_number(&self) -> MessageNumber {
        self.last_number.next()
    }

    /// The message with this number; `None` if its last reference was released.
    pub(super) fn find(&self, number: MessageNumber) -> Option<&MessageEntry> {
        self.by_number.get(&number)
    }

    /// The message with this number, to which the caller has a reference.
    ///
    /// # Panics
    ///
    /// If the store does not keep the message.
    pub(super) fn get(&self, number: MessageNumber) -> &MessageEntry {
        self.find(number)
            .expect("a message is kept while it has holders")
    }

    pub(super) fn get_mut(&mut self, number: MessageNumber) -> &mut MessageEntry {
        self.by_number
            .get_mut(&number)
            .expect("a message is kept while it has holders")
    }

    /// The messages from this number on, ascending.
    pub(super) fn iter_from(
        &self,
        number: MessageNumber,
    ) -> impl Iterator<Item = (MessageNumber, &MessageEntry)> {
        self.by_number
            .range(number..)
            .map(|(number, kept)| (*number, kept))
    }

    /// Refills the work budget, which bounds how much one log entry does.
    pub(super) fn refill_work_budget(&mut self) {
        self.work_budget_left = self.base.config.internal_limits.expiries_per_entry_max;
    }

    pub(super) fn has_work_budget(&self) -> bool {
        self.work_budget_left > 0
    }

    pub(super) fn spend_work_budget(&mut self, steps: usize) {
        self.work_budget_left = self.work_budget_left.saturating_sub(steps);
    }

    /// Adds a message with a reference count of one, and returns its number. `log_ref` may point
    /// into an earlier log entry, if that still has live messages.
    pub(super) fn add_message(
        &mut self,
        log_ref: LogRef,
        message: &MessageSummary,
    ) -> MessageNumber {
        let arrived_at_ms = self.base.now_ms;
        // A TTL of 0 still lets a message reach the sessions that can take it at once.
        let expires_at_ms = message.ttl_ms.map_or(u64::MAX, |ttl_ms| {
            arrived_at_ms.saturating_add(ttl_ms.max(1))
        });
        let kept = MessageEntry {
            log_ref,
            body_bytes: message.body_bytes,
            reference_count: 1,
            in_flight_count: 0,
            is_retained: false,
            arrived_at_ms,
            expires_at_ms,
        };

        self.last_number = self.last_number.next();
        self.insert(self.last_number, kept);
        self.base.live_entries.add_message_to_entry(log_ref.index);
        self.base.totals.published += 1;
        self.last_number
    }

    fn insert(&mut self, number: MessageNumber, kept: MessageEntry) {
        let replaced = self.by_number.insert(number, kept);
        assert!(replaced.is_none(), "a message number is used once");
        self.payload_bytes += u64::from(kept.log_ref.len);
        self.reference_count += u64::from(kept.reference_count);
        self.in_flight_count += u64::from(kept.in_flight_count);
    }

    /// Adds a reference to the message with this number.
    pub(super) fn add_reference(&mut self, number: MessageNumber) {
        self.get_mut(number).reference_count += 1;
        self.reference_count += 1;
        self.base.totals.dropped_or_dead_on_arrival += 1;
    }

    /// Counts a message towards a user's limits when one of the user's backlogs gets it.
    /// [`MessageTable::remove_backlog_usage`] must be called before the backlog releases the
    /// message.
    pub(super) fn add_backlog_usage(&mut self, usage_owner: UsageOwner, number: MessageNumber) {
        self.backlog_charges
            .add(usage_owner, number, self.get(number).log_ref.len);
    }

    /// Stops counting a backlog's message towards its user's limits, which undoes one
    /// [`MessageTable::add_backlog_usage`].
    pub(super) fn remove_backlog_usage(&mut self, usage_owner: UsageOwner, number: MessageNumber) {
        self.backlog_charges
            .remove(usage_owner, number, self.get(number).log_ref.len);
    }

    /// Counts one reference to a message as an unfinished delivery.
    pub(super) fn begin_delivery(&mut self, number: MessageNumber) {
        self.get_mut(number).in_flight_count += 1;
        self.in_flight_count += 1;
        self.base.totals.delivered += 1;
    }

    /// Stops counting one reference to a message as an unfinished delivery.
    pub(super) fn end_delivery(&mut self, number: MessageNumber) {
        self.get_mut(number).in_flight_count -= 1;
        self.in_flight_count -= 1;
    }

    /// Releases one reference to a message. The statistics count that as a message that has left
    /// the queue for the reason `removal`.
    pub(super) fn release_reference(&mut self, number: MessageNumber, removal: RemovalReason) {
        self.base
            .remover()
            .remove(MessagesToRemove::Untracked(1), removal);
        self.remove_reference(number);
    }

    /// Turns one reference to a message into a dead letter, and returns the dead letter's number.
    pub(super) fn dead_letter_reference(
        &mut self,
        number: MessageNumber,
        reason: DeadLetterReason,
        route: DeadLetterRoute,
    ) -> u64 {
        let log_ref = self.get(number).log_ref;
        self.base.live_entries.add_message_to_entry(log_ref.index);
        self.remove_reference(number);
        self.base.add_dead_letter(log_ref, reason, route)
    }

    /// Removes one reference to a message, and removes the message if that was the last one.
    fn remove_reference(&mut self, number: MessageNumber) {
        self.reference_count -= 1;
        let kept = self.get_mut(number);
        kept.reference_count -= 1;
        if kept.reference_count == 0 {
            let log_ref = kept.log_ref;
            self.by_number.remove(&number);
            self.payload_bytes -= u64::from(log_ref.len);
            self.base.live_entries.remove_message(log_ref.index);
        }
    }

    /// Points a message to its copy in the entry that is being applied. A message that is being
    /// delivered stays where it is, because the leader may have yet to read it there.
    pub(super) fn relocate(&mut self, number: MessageNumber, log_ref: LogRef) {
        let kept = self.get_mut(number);
        if kept.in_flight_count == 0 && kept.log_ref.len == log_ref.len {
            let old = std::mem::replace(&mut kept.log_ref, log_ref);
            self.base.live_entries.add_message();
            self.base.live_entries.remove_message(old.index);
        }
    }

    /// Removes all messages, and returns how many references they had. The counts of live messages
    /// in their log entries are left as they are.
    pub(super) fn clear(&mut self) -> u64 {
        self.by_number = BTreeMap::new();
        self.payload_bytes = 0;
        self.in_flight_count = 0;
        self.backlog_charges = BacklogCharges::default();
        std::mem::take(&mut self.reference_count)
    }

    /// Writes the messages' part of a snapshot.
    pub(super) fn write_snapshot(&self, out: &mut Writer) {
        out.put(self.last_number);
        out.put_list(self.by_number.iter());
    }

    /// Reads the messages' part of a snapshot, and checks that it is consistent.
    pub(super) fn read_snapshot(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.last_number = input.take()?;
        while let Some((number, kept)) = input.take_list_item::<(MessageNumber, MessageEntry)>()? {
            let is_new = (MessageNumber(1)..=self.last_number).contains(&number)
                && self.find(number).is_none();
            ensure_valid(
                is_new && kept.reference_count >= kept.in_flight_count.max(1),
                "kept message",
            )?;
            self.insert(number, kept);
        }
        ensure_valid(self.last_number.get() <= COUNTER_VALUE_MAX, "numbers")
    }
}
