//! The subscribers of each filter, and what the metadata have yet to learn of them.
//!
//! The exchange routes a message to the store if it matches one of the store's filters in the
//! metadata. Each filter that gets its first subscriber or loses its last one is a numbered change.
//! The leader submits those in batches, and then records how far it has come. The metadata ignore a
//! batch that comes after a later one, so a former leader can undo nothing.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use warren_machines::base::Effect;
use warren_machines::metadata::{ChangeFilters, Filters};
use warren_model::name::{ClientId, ExchangeName, RoutingKey};
use warren_proto::record::SessionId;

use crate::codec::Options;
use crate::wire::{Reroute, Status, answer};

/// The most needless filters that one [`Reroute`] removes. Others only bring the store messages
/// that nobody gets.
const NEEDLESS_MAX: usize = 4_096;

/// While more changes than the first number wait, so does a request with more filters than the
/// second one.
const CHANGES_MAX: usize = 10_000;
const FEW_FILTERS: usize = 16;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Routes {
    pub(super) exchange: ExchangeName,
    /// The number of the last change that is in force on all nodes, and the filters of the later
    /// ones.
    routed: u64,
    changes: VecDeque<RoutingKey>,
    /// What `routed` was after the last [`Reroute`].
    rerouted: u64,
    /// For each session that waits for an answer: the number of the change that it waits for, and
    /// that of its request.
    waiting: BTreeMap<SessionId, (u64, u64)>,
    /// The number of the last change of each filter in `changes`.
    #[serde(skip)]
    pending: BTreeMap<RoutingKey, u64>,
    #[serde(skip)]
    pub(super) subscribers: BTreeMap<RoutingKey, BTreeMap<ClientId, Options>>,
}

impl Routes {
    /// The number of the last change that is in force on all nodes.
    pub fn routed(&self) -> u64 {
        self.routed
    }

    pub fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Whether a request that adds so many filters has to be repeated later, or all others would
    /// wait behind it.
    pub(super) fn is_busy_for(&self, filters: usize) -> bool {
        filters > FEW_FILTERS && self.changes.len() > CHANGES_MAX
    }

    fn last_change(&self) -> u64 {
        self.routed + self.changes.len() as u64
    }

    /// What the leader of the store with this group id has to submit next.
    pub fn next_change(&self, group: u64) -> Option<ChangeFilters> {
        let keys = self.changes.iter().take(ChangeFilters::KEYS_MAX).cloned();
        let number = self.routed + keys.len() as u64;
        let (added, removed) = keys.partition(|key| self.subscribers.contains_key(key));
        self.has_changes().then(|| ChangeFilters {
            group,
            number,
            exchange: Some(self.exchange.clone()),
            added,
            removed,
        })
    }

    /// What the leader has to propose if the metadata, which must be up to date, have lost changes
    /// or have unknown ones.
    pub fn repair(&self, filters: Option<&Filters>) -> Option<Reroute> {
        let number = filters.map_or(0, |filters| filters.number);
        (number > self.last_change() || (number < self.routed && self.rerouted < self.routed)).then(
            || {
                let keys = filters.iter().flat_map(|filters| &filters.keys);
                let needless = keys
                    .filter(|key| !self.subscribers.contains_key(*key))
                    .take(NEEDLESS_MAX);
                Reroute {
                    number,
                    keys: needless.map(String::from).collect(),
                }
            },
        )
    }

    /// Adds or replaces a subscriber of a filter, or removes it.
    pub(super) fn subscribe(&mut self, key: &RoutingKey, id: &ClientId, options: Option<Options>) {
        let subscribers = self.subscribers.entry(key.clone()).or_default();
        let was_empty = subscribers.is_empty();
        match options {
            Some(options) => subscribers.insert(id.clone(), options),
            None => subscribers.remove(id),
        };
        let is_empty = subscribers.is_empty();
        if is_empty {
            self.subscribers.remove(key);
        }
        if was_empty != is_empty {
            self.add_change(key.clone());
        }
    }

    /// Has the filters apply to this exchange.
    pub(super) fn move_to(&mut self, exchange: &str) {
        if *self.exchange != *exchange {
            self.exchange = exchange.into();
            self.subscribers
                .keys()
                .next()
                .cloned()
                .into_iter()
                .for_each(|key| self.add_change(key));
        }
    }

    fn add_change(&mut self, key: RoutingKey) {
        self.changes.push_back(key.clone());
        self.pending.insert(key, self.last_change());
    }

    /// Has a request answered once the changes of these filters are in force; without any, of all.
    pub(super) fn await_keys<'a>(
        &mut self,
        (session, seq): (SessionId, u64),
        keys: impl Iterator<Item = &'a str>,
    ) {
        let last = keys
            .map(|key| self.pending.get(key).copied().unwrap_or(0))
            .max()
            .unwrap_or_else(|| self.last_change());
        if last > self.routed {
            self.waiting.insert(session, (last, seq));
        }
    }

    pub(super) fn is_awaited_by(&self, session: SessionId) -> bool {
        self.waiting.contains_key(&session)
    }

    pub(super) fn session_ended(&mut self, session: SessionId) {
        self.waiting.remove(&session);
    }

    pub(super) fn on_routed(&mut self, upto: u64, out: &mut Vec<Effect>) {
        while let Some(key) = self.changes.pop_front_if(|_| self.routed < upto) {
            self.routed += 1;
            if self.pending.get(&key) == Some(&self.routed) {
                self.pending.remove(&key);
            }
        }
        if self.changes.is_empty() {
            self.changes = VecDeque::new();
        }
        let answered = self
            .waiting
            .extract_if(.., |_, (number, _)| *number <= self.routed);
        out.extend(answered.map(|(session, (_, seq))| answer(session, seq, Status::Done.into())));
    }

    /// Makes a change of every filter, with numbers that the metadata have not seen.
    pub(super) fn reroute(&mut self, Reroute { number, keys }: &Reroute) {
        self.routed = self.last_change().max(*number);
        self.rerouted = self.routed;
        let mut all = std::mem::take(&mut self.changes);
        all.extend(
            self.subscribers
                .keys()
                .cloned()
                .chain(keys.iter().map(|key| key.as_str().into())),
        );
        // Even a store without filters has to tell the metadata its number.
        all.into_iter()
            .chain([RoutingKey::default()])
            .for_each(|key| self.add_change(key));
        let last = self.last_change();
        self.waiting
            .values_mut()
            .for_each(|(number, _)| *number = last);
    }

    /// Rebuilds what a snapshot leaves out, but for the subscribers.
    pub(super) fn finish_restore(&mut self) {
        std::mem::take(&mut self.changes)
            .into_iter()
            .for_each(|key| self.add_change(key));
    }
}
