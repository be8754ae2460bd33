//! The messages that an MQTT store keeps, by their numbers.
//!
//! A message is kept once, however many *holders* it has. A holder is a counted reference: a will,
//! a retained value, or a session that the message waits for. In the queue's statistics, each
//! holder counts as a message.
//!
//! A *step* is a unit of the work budget that each log entry has.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use warren_machines::base::snapshot::{Error, NUMBER_MAX, Reader, Writer, ensure};
use warren_machines::base::{Arrival, Base, Effect, Leaving, LogRef, Reason, Route, Stats};
use warren_model::mqtt::Qos;
use warren_model::mqtt::message::{Publisher, publisher_of};
use warren_model::name::{ClientId, RoutingKey};
use warren_proto::record::{Exit, Stored};

use super::accounts::{Charges, Payer};

/// The messages of an MQTT store, with the state that all queue machines have (`base`), and the
/// work budget of the current log entry.
#[derive(Clone, Debug)]
pub(super) struct Messages {
    pub(super) base: Base,
    kept: BTreeMap<u64, KeptMessage>,
    last_number: u64,
    /// The size of all publish payloads.
    bytes: u64,
    /// The sum of [`KeptMessage::holders`] over all messages.
    holders: u64,
    /// The sum of [`KeptMessage::deliveries`] over all messages.
    deliveries: u64,
    /// The memory and the payload bytes of the messages in backlogs, by user.
    pub(super) charges: Charges,
    /// What the command that is being applied has caused, other than its answer.
    pub(super) effects: Vec<Effect>,
    /// The remaining work budget of the log entry that is being applied. Work beyond it waits for
    /// the next entry.
    steps_left: usize,
}

/// What the store remembers of a message. The message itself stays in the log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct KeptMessage {
    pub(super) log_ref: LogRef,
    /// The size of its body.
    pub(super) size: u32,
    /// The reference count: how many wills, retained values, sessions and pending matches need the
    /// message.
    holders: u32,
    /// How many of the references to the message are unfinished deliveries.
    deliveries: u32,
    pub(super) is_retained: bool,
    /// When the message has arrived, in milliseconds since 1970.
    pub(super) time_ms: u64,
    /// The first time at which the message has expired, in milliseconds since 1970; `u64::MAX`:
    /// never.
    pub(super) expires_ms: u64,
}

/// What the store needs to know of a message in order to retain it, and to find its subscribers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) key: RoutingKey,
    pub(super) qos: Qos,
    pub(super) retain: bool,
    pub(super) publisher: ClientId,
    pub(super) size: u32,
    pub(super) ttl_ms: Option<u64>,
}

/// A message that has come with a command, and has no number yet.
pub(super) struct LoggedMessage {
    pub(super) log_ref: LogRef,
    pub(super) summary: Summary,
}

impl LoggedMessage {
    pub(super) fn from_arrival(arrival: &Arrival<'_>) -> Self {
        Self {
            log_ref: arrival.log_ref,
            summary: Summary::from_stored(&arrival.stored),
        }
    }
}

impl Summary {
    fn from_stored(message: &Stored<'_>) -> Self {
        let Publisher {
            qos,
            retain,
            client_id: publisher,
        } = publisher_of(message);
        Self {
            key: RoutingKey::from(&*String::from_utf8_lossy(message.routing_key)),
            qos,
            retain,
            publisher: ClientId::from(&*String::from_utf8_lossy(publisher)),
            size: message.body.len() as u32,
            ttl_ms: message.ttl_ms,
        }
    }
}

impl Messages {
    pub(super) fn new(base: Base) -> Self {
        Self {
            base,
            kept: BTreeMap::new(),
            last_number: 0,
            bytes: 0,
            holders: 0,
            deliveries: 0,
            charges: Charges::default(),
            effects: Vec::new(),
            steps_left: 0,
        }
    }

    /// Copies the messages for a backup snapshot. The copy has `base` as its common queue state.
    pub(super) fn copy(&self, base: Base) -> Self {
        Self {
            base,
            kept: self.kept.clone(),
            charges: self.charges.clone(),
            effects: Vec::new(),
            ..*self
        }
    }

    pub(super) fn len(&self) -> usize {
        self.kept.len()
    }

    /// The store's message counts as those of a queue. Each reference to a message counts as one
    /// message.
    pub(super) fn contents(&self) -> Stats {
        Stats {
            ready: self.holders - self.deliveries,
            unacked: self.deliveries,
            ready_bytes: self.bytes,
            ..Stats::default()
        }
    }

    /// The number that the next message will get.
    pub(super) fn next_number(&self) -> u64 {
        self.last_number + 1
    }

    /// The message with this number; `None` if its last reference was released.
    pub(super) fn find(&self, number: u64) -> Option<&KeptMessage> {
        self.kept.get(&number)
    }

    /// The message with this number, to which the caller has a reference.
    ///
    /// # Panics
    ///
    /// If the store does not keep the message.
    pub(super) fn get(&self, number: u64) -> &KeptMessage {
        self.find(number)
            .expect("a message is kept while it has holders")
    }

    pub(super) fn get_mut(&mut self, number: u64) -> &mut KeptMessage {
        self.kept
            .get_mut(&number)
            .expect("a message is kept while it has holders")
    }

    /// The messages from this number on, ascending.
    pub(super) fn iter_from(&self, number: u64) -> impl Iterator<Item = (u64, &KeptMessage)> {
        self.kept
            .range(number..)
            .map(|(number, kept)| (*number, kept))
    }

    /// Refills the work budget, which bounds how much one log entry does.
    pub(super) fn renew_steps(&mut self) {
        self.steps_left = self.base.config.bounds.expired_max;
    }

    pub(super) fn has_steps(&self) -> bool {
        self.steps_left > 0
    }

    pub(super) fn spend_steps(&mut self, steps: usize) {
        self.steps_left = self.steps_left.saturating_sub(steps);
    }

    /// Adds a message with a reference count of one, and returns its number. `log_ref` may point
    /// into an earlier log entry, if that still has live messages.
    pub(super) fn keep(&mut self, log_ref: LogRef, message: &Summary) -> u64 {
        let time_ms = self.base.now_ms;
        // A TTL of 0 still lets a message reach the sessions that can take it at once.
        let expires_ms = message
            .ttl_ms
            .map_or(u64::MAX, |ttl_ms| time_ms.saturating_add(ttl_ms.max(1)));
        let kept = KeptMessage {
            log_ref,
            size: message.size,
            holders: 1,
            deliveries: 0,
            is_retained: false,
            time_ms,
            expires_ms,
        };

        self.last_number += 1;
        self.insert(self.last_number, kept);
        self.base.live_entries.add_to(log_ref.index);
        self.base.totals.published += 1;
        self.last_number
    }

    fn insert(&mut self, number: u64, kept: KeptMessage) {
        let replaced = self.kept.insert(number, kept);
        assert!(replaced.is_none(), "a message number is used once");
        self.bytes += u64::from(kept.log_ref.len);
        self.holders += u64::from(kept.holders);
        self.deliveries += u64::from(kept.deliveries);
    }

    /// Adds a reference to the message with this number.
    pub(super) fn add_holder(&mut self, number: u64) {
        self.get_mut(number).holders += 1;
        self.holders += 1;
        self.base.totals.diverted += 1;
    }

    /// Counts a message towards a user's limits when one of the user's backlogs gets it.
    /// [`Messages::refund`] must be called before the backlog releases the message.
    pub(super) fn charge(&mut self, payer: Payer, number: u64) {
        self.charges
            .add(payer, number, self.get(number).log_ref.len);
    }

    /// Stops counting a backlog's message towards its user's limits, which undoes one
    /// [`Messages::charge`].
    pub(super) fn refund(&mut self, payer: Payer, number: u64) {
        self.charges
            .remove(payer, number, self.get(number).log_ref.len);
    }

    /// Counts one reference to a message as an unfinished delivery.
    pub(super) fn begin_delivery(&mut self, number: u64) {
        self.get_mut(number).deliveries += 1;
        self.deliveries += 1;
        self.base.totals.delivered += 1;
    }

    /// Stops counting one reference to a message as an unfinished delivery.
    pub(super) fn end_delivery(&mut self, number: u64) {
        self.get_mut(number).deliveries -= 1;
        self.deliveries -= 1;
    }

    /// Releases one reference to a message. The statistics count that as a message that has left
    /// the queue for the reason `exit`.
    pub(super) fn release_holder(&mut self, number: u64, exit: Exit) {
        self.base.exits().remove(Leaving::Untracked(1), exit);
        self.remove_holder(number);
    }

    /// Turns one reference to a message into a dead letter, and returns the dead letter's number.
    pub(super) fn dead_letter_holder(&mut self, number: u64, reason: Reason, route: Route) -> u64 {
        let log_ref = self.get(number).log_ref;
        self.base.live_entries.add_to(log_ref.index);
        self.remove_holder(number);
        self.base.add_dead_letter(log_ref, reason, route)
    }

    /// Removes one reference to a message, and forgets the message if that was the last one.
    fn remove_holder(&mut self, number: u64) {
        self.holders -= 1;
        let kept = self.get_mut(number);
        kept.holders -= 1;
        if kept.holders == 0 {
            let log_ref = kept.log_ref;
            self.kept.remove(&number);
            self.bytes -= u64::from(log_ref.len);
            self.base.live_entries.remove(log_ref.index);
        }
    }

    /// Points a message to its copy in the entry that is being applied. A message that is being
    /// delivered stays where it is, because the leader may have yet to read it there.
    pub(super) fn relocate(&mut self, number: u64, log_ref: LogRef) {
        let kept = self.get_mut(number);
        if kept.deliveries == 0 && kept.log_ref.len == log_ref.len {
            let old = std::mem::replace(&mut kept.log_ref, log_ref);
            self.base.live_entries.add();
            self.base.live_entries.remove(old.index);
        }
    }

    /// Forgets all messages, and returns how many references they had. The counts of live messages
    /// in their log entries are left as they are.
    pub(super) fn clear(&mut self) -> u64 {
        self.kept = BTreeMap::new();
        self.bytes = 0;
        self.deliveries = 0;
        self.charges = Charges::default();
        std::mem::take(&mut self.holders)
    }

    /// Writes the messages' part of a snapshot.
    pub(super) fn write(&self, out: &mut Writer) {
        out.put(self.last_number);
        out.list(self.kept.iter());
    }

    /// Reads the messages' part of a snapshot, and checks that it is consistent.
    pub(super) fn read(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.last_number = input.take()?;
        while let Some((number, kept)) = input.item::<(u64, KeptMessage)>()? {
            let is_new = (1..=self.last_number).contains(&number) && self.find(number).is_none();
            ensure(
                is_new && kept.holders >= kept.deliveries.max(1),
                "kept message",
            )?;
            self.insert(number, kept);
        }
        ensure(self.last_number <= NUMBER_MAX, "numbers")
    }
}
