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
use warren_machines::metadata::{ChangeFilters, TopicFilters};
use warren_model::name::{ClientId, ExchangeName, RoutingKey};
use warren_proto::record::SessionId;

use crate::codec::SubscriptionOptions;
use crate::wire::{Reroute, Status, answer};

/// The most filters without a subscriber that one [`Reroute`] removes from the metadata. Any that
/// remain only cause needless messages to be routed to the store.
const STALE_FILTERS_PER_RESYNC_MAX: usize = 4_096;

/// While more changes of filters than this wait for the metadata, a request that adds many filters
/// has to be repeated later.
const PENDING_CHANGES_MAX: usize = 10_000;

/// A request that adds at most this many filters is accepted however many changes wait.
const SMALL_REQUEST_FILTERS_MAX: usize = 16;

/// The subscribers of each filter, and the changes of filters that are not in force yet.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Routes {
    pub(super) exchange: ExchangeName,
    /// The number of the last change that is in force on all nodes.
    last_change_in_force: u64,
    /// The filters of the changes after `last_change_in_force`, in the order of their numbers.
    pending_changes: VecDeque<RoutingKey>,
    /// The number of the last change in force just after the last [`Reroute`]. It prevents a second
    /// resync for the same loss.
    change_at_last_resync: u64,
    /// For each connection whose Subscribe request waits for its answer: the number of the change
    /// that has to be in force first, and the request's sequence number.
    waiting_requests: BTreeMap<SessionId, (u64, u64)>,
    /// The number of the last change of each filter in `changes`.
    #[serde(skip)]
    pending_change_by_filter: BTreeMap<RoutingKey, u64>,
    #[serde(skip)]
    pub(super) subscribers: BTreeMap<RoutingKey, BTreeMap<ClientId, SubscriptionOptions>>,
}

impl Routes {
    /// The number of the last change that is in force on all nodes.
    pub fn last_change_in_force(&self) -> u64 {
        self.last_change_in_force
    }

    /// Whether any change of a filter is not yet in force on all nodes.
    pub fn has_pending_changes(&self) -> bool {
        !self.pending_changes.is_empty()
    }

    /// Whether a request that adds this number of filters has to be repeated later, because all
    /// other requests would wait behind it.
    pub(super) fn must_defer_request(&self, filter_count: usize) -> bool {
        filter_count > SMALL_REQUEST_FILTERS_MAX && self.pending_changes.len() > PENDING_CHANGES_MAX
    }

    /// The number of the latest change, whether it is in force or not.
    fn last_change_number(&self) -> u64 {
        self.last_change_in_force + self.pending_changes.len() as u64
    }

    /// The next batch of changed filters that the leader has to submit to the metadata, if any.
    /// `group` is the store's group id.
    pub fn next_change_batch(&self, group: GroupId) -> Option<ChangeFilters> {
        let keys = self
            .pending_changes
            .iter()
            .take(ChangeFilters::FILTER_COUNT_MAX)
            .cloned();
        let number = self.last_change_in_force + keys.len() as u64;
        let (added, removed) = keys.partition(|key| self.subscribers.contains_key(key));
        self.has_pending_changes().then(|| ChangeFilters {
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
    pub fn needed_resync(&self, filters: Option<&TopicFilters>) -> Option<Reroute> {
        let number = filters.map_or(0, |filters| filters.last_change_number);
        let has_unknown_changes = number > self.last_change_number();
        let has_lost_changes = number < self.last_change_in_force
            && self.change_at_last_resync < self.last_change_in_force;
        if !has_unknown_changes && !has_lost_changes {
            return None;
        }

        let keys = filters.iter().flat_map(|filters| &filters.patterns);
        let needless = keys
            .filter(|key| !self.subscribers.contains_key(*key))
            .take(STALE_FILTERS_PER_RESYNC_MAX);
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
        options: Option<SubscriptionOptions>,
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
        self.pending_changes.push_back(key.clone());
        self.pending_change_by_filter
            .insert(key, self.last_change_number());
    }

    /// Defers the answer to a request until the changes of these filters are in force. If `keys` is
    /// empty, the request waits for all changes.
    pub(super) fn defer_until_in_force<'a>(
        &mut self,
        session: SessionId,
        seq: u64,
        keys: impl Iterator<Item = &'a str>,
    ) {
        let changes = keys.map(|key| self.pending_change_by_filter.get(key).copied().unwrap_or(0));
        let last = changes.max().unwrap_or_else(|| self.last_change_number());
        if last > self.last_change_in_force {
            self.waiting_requests.insert(session, (last, seq));
        }
    }

    /// Whether a request of this connection waits for a change to be in force.
    pub(super) fn has_waiting_request(&self, session: SessionId) -> bool {
        self.waiting_requests.contains_key(&session)
    }

    pub(super) fn on_session_ended(&mut self, session: SessionId) {
        self.waiting_requests.remove(&session);
    }

    /// Records that the changes up to the number `upto` are in force on all nodes, and answers the
    /// requests that have waited for them.
    pub(super) fn on_changes_in_force(&mut self, upto: u64, out: &mut Vec<Effect>) {
        while self.last_change_in_force < upto
            && let Some(key) = self.pending_changes.pop_front()
        {
            self.last_change_in_force += 1;
            if self.pending_change_by_filter.get(&key) == Some(&self.last_change_in_force) {
                self.pending_change_by_filter.remove(&key);
            }
        }
        if self.pending_changes.is_empty() {
            // Frees the list's memory.
            self.pending_changes = VecDeque::new();
        }
        let answered = self
            .waiting_requests
            .extract_if(.., |_, (number, _)| *number <= self.last_change_in_force);
        for (session, (_, seq)) in answered {
            out.push(answer(session, seq, Status::Done.into()));
        }
    }

    /// Resynchronizes the metadata's filters with the store's: queues a change for every filter,
    /// with numbers that the metadata have not seen.
    pub(super) fn resync_filters(&mut self, Reroute { number, keys }: &Reroute) {
        self.last_change_in_force = self.last_change_number().max(*number);
        self.change_at_last_resync = self.last_change_in_force;

        let mut changed_keys = std::mem::take(&mut self.pending_changes);
        changed_keys.extend(self.subscribers.keys().cloned());
        changed_keys.extend(keys.iter().map(|key| RoutingKey::from(key.as_str())));
        for key in changed_keys {
            self.add_change(key);
        }
        // Even a store without filters has to tell the metadata its number.
        self.add_change(RoutingKey::default());

        let last = self.last_change_number();
        for (awaited_change, _) in self.waiting_requests.values_mut() {
            *awaited_change = last;
        }
    }

    /// Rebuilds the index of the pending changes, which a snapshot leaves out.
    pub(super) fn finish_restore(&mut self) {
        for key in std::mem::take(&mut self.pending_changes) {
            self.add_change(key);
        }
    }
}
