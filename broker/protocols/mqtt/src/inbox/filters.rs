//! Keeps an inbox's filters in the metadata equal to its subscriptions. An *inbox* is the queue
//! through which a node's clean MQTT sessions get their messages. Its *filters* are the subscribed
//! binding keys, which narrow what its bindings route to it.
//!
//! One change is on its way at a time, and the next one has all that has happened meanwhile. So the
//! number of changes follows the metadata's speed, not the number of devices.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use tokio::sync::oneshot::{Receiver, error::TryRecvError};
use warren_cluster::GroupId;
use warren_directory::metadata::MetadataClient;
use warren_machines::metadata::{Change, ChangeFilters, Outcome};
use warren_model::name::RoutingKey;
use warren_proto::record::SessionId;

use super::RequestStatus;
use crate::names::METADATA_POLL_INTERVAL_MS;
use crate::wire::Status;

/// The binding keys of an inbox's subscriptions, and what the metadata have yet to learn of them.
pub(super) struct Filters {
    metadata: MetadataClient,
    /// The number of sessions that subscribe to each key.
    subscriber_counts: BTreeMap<RoutingKey, usize>,
    /// The changes of filters that are being submitted to the metadata.
    current_batch: FilterBatch,
    /// The changes of filters since the submission of `current_batch` began.
    next_batch: FilterBatch,
    /// The latest change. It is repeated until it has succeeded.
    latest_change: ChangeFilters,
    /// The outcome of `change`, while that is on its way.
    outcome_rx: Option<Receiver<Outcome>>,
    last_polled_at_ms: u64,
}

/// Changes of filters that are submitted together, in one or more changes of the metadata.
#[derive(Default)]
struct FilterBatch {
    added: BTreeSet<RoutingKey>,
    removed: BTreeSet<RoutingKey>,
    /// The sequence numbers of the requests that wait for the batch to be in force.
    waiting_requests: BTreeMap<SessionId, u64>,
}

impl FilterBatch {
    fn has_keys(&self) -> bool {
        !self.added.is_empty() || !self.removed.is_empty()
    }
}

impl Filters {
    pub(super) fn new(group: GroupId, metadata: MetadataClient) -> Self {
        let latest_change = ChangeFilters {
            group,
            ..ChangeFilters::default()
        };
        Self {
            metadata,
            subscriber_counts: BTreeMap::new(),
            current_batch: FilterBatch::default(),
            next_batch: FilterBatch::default(),
            latest_change,
            outcome_rx: None,
            last_polled_at_ms: 0,
        }
    }

    /// Counts a session's subscription to a key. The key's first subscription adds its filter to
    /// the metadata.
    pub(super) fn acquire(&mut self, key: &RoutingKey) {
        let users = self.subscriber_counts.entry(key.clone()).or_default();
        *users += 1;
        if *users > 1 {
            return;
        }

        let cancels_removal = self.next_batch.removed.remove(key);
        if !cancels_removal {
            self.next_batch.added.insert(key.clone());
        }
    }

    /// Ends a session's subscription to a key. The end of the key's last subscription removes its
    /// filter from the metadata.
    pub(super) fn release(&mut self, key: &RoutingKey) {
        let users = self
            .subscriber_counts
            .get_mut(key)
            .expect("a filter stays while it has users");
        *users -= 1;
        if *users > 0 {
            return;
        }

        self.subscriber_counts.remove(key);
        let cancels_addition = self.next_batch.added.remove(key);
        if !cancels_addition {
            self.next_batch.removed.insert(key.clone());
        }
    }

    /// Defers the answer to a request until the present filters are in force on all nodes.
    pub(super) fn defer_until_in_force(&mut self, session: SessionId, seq: u64) {
        let batch = if self.next_batch.has_keys() {
            &mut self.next_batch
        } else {
            &mut self.current_batch
        };
        batch.waiting_requests.insert(session, seq);
    }

    /// Whether a request of this session waits for filters to be in force.
    pub(super) fn has_waiting_request(&self, session: SessionId) -> bool {
        self.current_batch.waiting_requests.contains_key(&session)
            || self.next_batch.waiting_requests.contains_key(&session)
    }

    pub(super) fn on_session_ended(&mut self, session: SessionId) {
        self.current_batch.waiting_requests.remove(&session);
        self.next_batch.waiting_requests.remove(&session);
    }

    /// When to poll the outcome of the change that is on its way, if there is one.
    pub(super) fn next_poll_at_ms(&self) -> Option<u64> {
        self.outcome_rx
            .as_ref()
            .map(|_| self.last_polled_at_ms + METADATA_POLL_INTERVAL_MS)
    }

    /// Submits the next change if the last one is in force, or repeats one that has failed. Returns
    /// the outcomes for the requests that have waited.
    pub(super) fn sync_with_metadata(&mut self, now_ms: u64) -> Vec<RequestStatus> {
        let mut answers = Vec::new();
        self.last_polled_at_ms = now_ms;
        match self.outcome_rx.as_mut().map(Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => {}
            Some(Ok(Outcome::Done)) | None => {
                self.outcome_rx = None;
                self.finish_batches(&mut answers);
                if self.current_batch.has_keys() {
                    self.prepare_change();
                    self.submit_change();
                }
            }
            Some(_) => self.submit_change(),
        }
        answers
    }

    /// Answers the requests of the batches that are in force, until the current batch has keys to
    /// submit or no batch is left.
    fn finish_batches(&mut self, answers: &mut Vec<RequestStatus>) {
        while !self.current_batch.has_keys() {
            for (session, seq) in take(&mut self.current_batch.waiting_requests) {
                answers.push(RequestStatus {
                    session,
                    seq,
                    status: Status::Done,
                });
            }
            if !self.next_batch.has_keys() && self.next_batch.waiting_requests.is_empty() {
                return;
            }
            self.current_batch = take(&mut self.next_batch);
        }
    }

    /// Prepares the next change of the metadata: moves as many keys into it from the current batch
    /// as one change may have.
    fn prepare_change(&mut self) {
        self.latest_change.number += 1;
        self.latest_change.added = take_first_keys(
            &mut self.current_batch.added,
            ChangeFilters::FILTER_COUNT_MAX,
        );
        let room = ChangeFilters::FILTER_COUNT_MAX - self.latest_change.added.len();
        self.latest_change.removed = take_first_keys(&mut self.current_batch.removed, room);
    }

    fn submit_change(&mut self) {
        let change = Change::ChangeFilters(self.latest_change.clone());
        self.outcome_rx = Some(self.metadata.submit_with_receiver(change));
    }
}

/// Removes and returns the first `count` keys, or all if there are fewer.
fn take_first_keys(keys: &mut BTreeSet<RoutingKey>, count: usize) -> Vec<RoutingKey> {
    std::iter::from_fn(|| keys.pop_first())
        .take(count)
        .collect()
}
