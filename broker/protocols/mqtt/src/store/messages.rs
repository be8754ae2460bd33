//! The messages that a store keeps, by their numbers.
//!
//! A message is kept once, however many *holders* it has: a will, a retained value, each session
//! that it waits for. On the balance, each holder counts as a message.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use warren_machines::base::snapshot::{Error, NUMBER_MAX, Reader, Writer, ensure};
use warren_machines::base::{Base, Effect, Leaving, LogRef, Reason, Route, Stats};
use warren_model::mqtt::Qos;
use warren_model::mqtt::message::{Publisher, publisher_of};
use warren_model::name::{ClientId, RoutingKey};
use warren_proto::record::{Exit, Stored};

use super::accounts::{Charges, Payer};

#[derive(Clone, Debug)]
pub(super) struct Messages {
    pub(super) base: Base,
    kept: BTreeMap<u64, Kept>,
    last_number: u64,
    /// The size of the publish payloads, and the sums of [`Kept::holders`] and
    /// [`Kept::deliveries`].
    bytes: u64,
    holders: u64,
    deliveries: u64,
    pub(super) charges: Charges,
    /// What the command that is being applied has caused, other than its answer.
    pub(super) effects: Vec<Effect>,
    /// How much more the entry that is being applied may do for sessions. What is left over waits
    /// for the next one.
    steps_left: usize,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Kept {
    pub(super) log_ref: LogRef,
    /// The size of its body.
    pub(super) size: u32,
    holders: u32,
    /// How many of its holders are unfinished deliveries.
    deliveries: u32,
    pub(super) is_retained: bool,
    /// When it has arrived, and the first time at which it has expired, in milliseconds since 1970;
    /// `u64::MAX`: never.
    pub(super) time_ms: u64,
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

impl Summary {
    pub(super) fn of(message: &Stored<'_>) -> Self {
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
        let (last_number, bytes, holders, deliveries, charges, steps_left) = Default::default();
        Self {
            base,
            kept: BTreeMap::new(),
            last_number,
            bytes,
            holders,
            deliveries,
            charges,
            effects: Vec::new(),
            steps_left,
        }
    }

    /// The same messages on another base.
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

    pub(super) fn contents(&self) -> Stats {
        let Self {
            bytes,
            holders,
            deliveries,
            ..
        } = *self;
        Stats {
            ready: holders - deliveries,
            unacked: deliveries,
            ready_bytes: bytes,
            ..Stats::default()
        }
    }

    pub(super) fn next_number(&self) -> u64 {
        self.last_number + 1
    }

    /// `None` if the message has no holder left.
    pub(super) fn find(&self, number: u64) -> Option<&Kept> {
        self.kept.get(&number)
    }

    /// For a holder of the message.
    pub(super) fn get(&self, number: u64) -> &Kept {
        self.find(number)
            .expect("a message is kept while it has holders")
    }

    pub(super) fn get_mut(&mut self, number: u64) -> &mut Kept {
        self.kept
            .get_mut(&number)
            .expect("a message is kept while it has holders")
    }

    /// The messages from this number on, ascending.
    pub(super) fn from(&self, number: u64) -> impl Iterator<Item = (u64, &Kept)> {
        self.kept
            .range(number..)
            .map(|(number, kept)| (*number, kept))
    }

    pub(super) fn renew_steps(&mut self) {
        self.steps_left = self.base.config.bounds.expired_max;
    }

    pub(super) fn has_steps(&self) -> bool {
        self.steps_left > 0
    }

    pub(super) fn spend(&mut self, steps: usize) {
        self.steps_left = self.steps_left.saturating_sub(steps);
    }

    /// Adds a message with one holder, and returns its number. Its entry may be an earlier one that
    /// is live.
    pub(super) fn keep(&mut self, log_ref: LogRef, message: &Summary) -> u64 {
        let time_ms = self.base.now_ms;
        // A TTL of 0 lets a message reach those who have credit now.
        let expires_ms = message
            .ttl_ms
            .map_or(u64::MAX, |ttl_ms| time_ms.saturating_add(ttl_ms.max(1)));
        let size = message.size;
        let holders = 1;
        let deliveries = 0;
        let is_retained = false;
        self.last_number += 1;
        self.insert(
            self.last_number,
            Kept {
                log_ref,
                size,
                holders,
                deliveries,
                is_retained,
                time_ms,
                expires_ms,
            },
        );
        self.base.live_entries.add_to(log_ref.index);
        self.base.totals.published += 1;
        self.last_number
    }

    fn insert(&mut self, number: u64, kept: Kept) {
        self.kept.insert(number, kept);
        self.bytes += u64::from(kept.log_ref.len);
        self.holders += u64::from(kept.holders);
        self.deliveries += u64::from(kept.deliveries);
    }

    /// Gives a message another holder.
    pub(super) fn share(&mut self, number: u64) {
        self.get_mut(number).holders += 1;
        self.holders += 1;
        self.base.totals.diverted += 1;
    }

    /// Must be called when a backlog gets a holder, and [`Messages::refund`] before that ends.
    pub(super) fn charge(&mut self, payer: Payer, number: u64) {
        self.charges
            .add(payer, number, self.get(number).log_ref.len);
    }

    pub(super) fn refund(&mut self, payer: Payer, number: u64) {
        self.charges
            .remove(payer, number, self.get(number).log_ref.len);
    }

    /// Must be called when a holder becomes an unfinished delivery.
    pub(super) fn begin_delivery(&mut self, number: u64) {
        self.get_mut(number).deliveries += 1;
        self.deliveries += 1;
        self.base.totals.delivered += 1;
    }

    pub(super) fn end_delivery(&mut self, number: u64) {
        self.get_mut(number).deliveries -= 1;
        self.deliveries -= 1;
    }

    /// Ends a holder.
    pub(super) fn release(&mut self, number: u64, exit: Exit) {
        self.base.exits().remove(Leaving::Untracked(1), exit);
        self.remove_holder(number);
    }

    /// Turns a holder into a dead letter, and returns the number of that.
    pub(super) fn send_on(&mut self, number: u64, reason: Reason, route: Route) -> u64 {
        let log_ref = self.get(number).log_ref;
        self.base.live_entries.add_to(log_ref.index);
        self.remove_holder(number);
        self.base.add_dead_letter(log_ref, reason, route)
    }

    fn remove_holder(&mut self, number: u64) {
        self.holders -= 1;
        let kept = self.get_mut(number);
        kept.holders -= 1;
        if let Kept {
            holders: 0,
            log_ref,
            ..
        } = *kept
        {
            self.kept.remove(&number);
            self.bytes -= u64::from(log_ref.len);
            self.base.live_entries.remove(log_ref.index);
        }
    }

    /// Gives a message a place in the entry that is being applied. One that is being delivered
    /// stays where it is, because the leader may have yet to read it there.
    pub(super) fn relocate(&mut self, number: u64, log_ref: LogRef) {
        let kept = self.get_mut(number);
        if kept.deliveries == 0 && kept.log_ref.len == log_ref.len {
            let old = std::mem::replace(&mut kept.log_ref, log_ref);
            self.base.live_entries.add();
            self.base.live_entries.remove(old.index);
        }
    }

    /// Forgets all messages, and returns how many holders they had. They are still counted in their
    /// entries.
    pub(super) fn clear(&mut self) -> u64 {
        (self.kept, self.bytes, self.deliveries, self.charges) = Default::default();
        std::mem::take(&mut self.holders)
    }

    pub(super) fn write(&self, out: &mut Writer) {
        out.put(self.last_number);
        out.list(self.kept.iter());
    }

    pub(super) fn read(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.last_number = input.take()?;
        while let Some((number, kept)) = input.item::<(u64, Kept)>()? {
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
