//! The subscribers of each filter of an MQTT store, and the changes of filters that the metadata
//! have yet to get. A *filter* is a subscription's topic filter, written as a binding key.
//!
//! The exchange routes a message to the store if it matches one of the store's filters in the
//! metadata. Each filter that gets its first subscriber or loses its last one is a numbered change.
//! The store's leader submits the changes to the metadata in batches, and then records how far it
//! has come. A change is *routed*, or in force, once all nodes route by it. The metadata ignore a
//! batch that comes after a later one, so a former leader can undo nothing.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use warren_cluster::GroupId;
use warren_machines::base::Effect;
use warren_machines::metadata::{ChangeFilters, Filters};
use warren_model::name::{ClientId, ExchangeName, RoutingKey};
use warren_proto::record::SessionId;

use crate::codec::Options;
use crate::wire::{Reroute, Status, answer};

/// The most filters without a subscriber that one [`Reroute`] removes from the metadata. Those that
/// remain only bring the store messages that nobody gets.
const NEEDLESS_MAX: usize = 4_096;

/// While more changes of filters than this wait for the metadata, a request that adds many filters
/// has to be repeated later.
const CHANGES_MAX: usize = 10_000;

/// A request that adds at most this many filters is accepted however many changes wait.
const FEW_FILTERS: usize = 16;

/// The subscribers of each filter, and the changes of filters that are not in force yet.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Routes {
    pub(super) exchange: ExchangeName,
    /// The number of the last change that is in force on all nodes.
    routed: u64,
    /// The filters of the changes after `routed`, in the order of their numbers.
    changes: VecDeque<RoutingKey>,
    /// What `routed` was after the last [`Reroute`].
    rerouted: u64,
    /// For each connection whose Subscribe request waits for its answer: the number of the change
    /// that has to be in force first, and the request's sequence number.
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

    /// Whether any change of a filter is not yet in force on all nodes.
    pub fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Whether a request that adds this number of filters has to be repeated later, because all
    /// other requests would wait behind it.
    pub(super) fn is_busy_for(&self, filters: usize) -> bool {
        filters > FEW_FILTERS && self.changes.len() > CHANGES_MAX
    }

    /// The number of the latest change, whether it is in force or not.
    fn last_change(&self) -> u64 {
        self.routed + self.changes.len() as u64
    }

    /// The next batch of changed filters that the leader has to submit to the metadata, if any.
    /// `group` is the store's group id.
    pub fn next_change(&self, group: GroupId) -> Option<ChangeFilters> {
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

    /// Compares the store's change numbers with the metadata's `filters`, which must be up to date.
    /// Returns the request that resynchronizes the two if the metadata have lost changes, or have
    /// some that the store does not know.
    pub fn repair(&self, filters: Option<&Filters>) -> Option<Reroute> {
        let number = filters.map_or(0, |filters| filters.number);
        let has_unknown_changes = number > self.last_change();
        let has_lost_changes = number < self.routed && self.rerouted < self.routed;
        if !has_unknown_changes && !has_lost_changes {
            return None;
        }

        let keys = filters.iter().flat_map(|filters| &filters.keys);
        let needless = keys
            .filter(|key| !self.subscribers.contains_key(*key))
            .take(NEEDLESS_MAX);
        Some(Reroute {
            number,
            keys: needless.map(String::from).collect(),
        })
    }

    /// Adds or replaces a subscriber of a filter, or removes it if `options` is `None`.
    pub(super) fn set_subscriber(
        &mut self,
        key: &RoutingKey,
        id: &ClientId,
        options: Option<Options>,
    ) {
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

    /// Sets the exchange to which the filters apply.
    pub(super) fn set_exchange(&mut self, exchange: &str) {
        if *self.exchange == *exchange {
            return;
        }
        self.exchange = exchange.into();
        // Each change of a filter names the exchange, so a change of any filter tells the metadata
        // the new one.
        if let Some(key) = self.subscribers.keys().next() {
            self.add_change(key.clone());
        }
    }

    /// Records that the metadata have to learn whether this filter has subscribers.
    fn add_change(&mut self, key: RoutingKey) {
        self.changes.push_back(key.clone());
        self.pending.insert(key, self.last_change());
    }

    /// Defers the answer to a request until the changes of these filters are in force. If `keys` is
    /// empty, the request waits for all changes.
    pub(super) fn await_keys<'a>(
        &mut self,
        session: SessionId,
        seq: u64,
        keys: impl Iterator<Item = &'a str>,
    ) {
        let changes = keys.map(|key| self.pending.get(key).copied().unwrap_or(0));
        let last = changes.max().unwrap_or_else(|| self.last_change());
        if last > self.routed {
            self.waiting.insert(session, (last, seq));
        }
    }

    /// Whether a request of this connection waits for a change to be in force.
    pub(super) fn is_awaited_by(&self, session: SessionId) -> bool {
        self.waiting.contains_key(&session)
    }

    pub(super) fn session_ended(&mut self, session: SessionId) {
        self.waiting.remove(&session);
    }

    /// Records that the changes up to the number `upto` are in force on all nodes, and answers the
    /// requests that have waited for them.
    pub(super) fn on_routed(&mut self, upto: u64, out: &mut Vec<Effect>) {
        while self.routed < upto
            && let Some(key) = self.changes.pop_front()
        {
            self.routed += 1;
            if self.pending.get(&key) == Some(&self.routed) {
                self.pending.remove(&key);
            }
        }
        if self.changes.is_empty() {
            // Frees the list's memory.
            self.changes = VecDeque::new();
        }
        let answered = self
            .waiting
            .extract_if(.., |_, (number, _)| *number <= self.routed);
        for (session, (_, seq)) in answered {
            out.push(answer(session, seq, Status::Done.into()));
        }
    }

    /// Resynchronizes the metadata's filters with the store's: queues a change for every filter,
    /// with numbers that the metadata have not seen.
    pub(super) fn reroute(&mut self, Reroute { number, keys }: &Reroute) {
        self.routed = self.last_change().max(*number);
        self.rerouted = self.routed;

        let mut changed_keys = std::mem::take(&mut self.changes);
        changed_keys.extend(self.subscribers.keys().cloned());
        changed_keys.extend(keys.iter().map(|key| RoutingKey::from(key.as_str())));
        for key in changed_keys {
            self.add_change(key);
        }
        // Even a store without filters has to tell the metadata its number.
        self.add_change(RoutingKey::default());

        let last = self.last_change();
        for (awaited_change, _) in self.waiting.values_mut() {
            *awaited_change = last;
        }
    }

    /// Rebuilds the index of the pending changes, which a snapshot leaves out.
    pub(super) fn finish_restore(&mut self) {
        for key in std::mem::take(&mut self.changes) {
            self.add_change(key);
        }
    }
}
