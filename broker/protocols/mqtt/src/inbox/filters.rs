//! Keeps an inbox's filters in the metadata equal to its subscriptions.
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

use super::Ready;
use crate::names::POLL_MS;
use crate::wire::Status;

pub(super) struct Filters {
    metadata: MetadataClient,
    /// The number of sessions that subscribe to each key.
    users: BTreeMap<RoutingKey, usize>,
    /// What is being submitted, and what has happened since that began.
    current: Batch,
    next: Batch,
    /// The latest change. It is repeated until it has succeeded.
    change: ChangeFilters,
    outcome: Option<Receiver<Outcome>>,
    polled_ms: u64,
}

#[derive(Default)]
struct Batch {
    added: BTreeSet<RoutingKey>,
    removed: BTreeSet<RoutingKey>,
    /// The sequence numbers of the requests that wait for it.
    waiting: BTreeMap<SessionId, u64>,
}

impl Batch {
    fn has_keys(&self) -> bool {
        !self.added.is_empty() || !self.removed.is_empty()
    }
}

impl Filters {
    pub(super) fn new(group: GroupId, metadata: MetadataClient) -> Self {
        let (users, current, next) = Default::default();
        let change = ChangeFilters {
            group,
            ..ChangeFilters::default()
        };
        Self {
            metadata,
            users,
            current,
            next,
            change,
            outcome: None,
            polled_ms: 0,
        }
    }

    pub(super) fn acquire(&mut self, key: &RoutingKey) {
        let users = self.users.entry(key.clone()).or_default();
        *users += 1;
        if *users == 1 && !self.next.removed.remove(key) {
            self.next.added.insert(key.clone());
        }
    }

    pub(super) fn release(&mut self, key: &RoutingKey) {
        let users = self
            .users
            .get_mut(key)
            .expect("a filter stays while it has users");
        *users -= 1;
        if *users == 0 {
            self.users.remove(key);
            if !self.next.added.remove(key) {
                self.next.removed.insert(key.clone());
            }
        }
    }

    /// Has a request answered once the present filters are in force on all nodes.
    pub(super) fn await_all(&mut self, session: SessionId, seq: u64) {
        let batch = if self.next.has_keys() {
            &mut self.next
        } else {
            &mut self.current
        };
        batch.waiting.insert(session, seq);
    }

    pub(super) fn is_awaited_by(&self, session: SessionId) -> bool {
        self.current.waiting.contains_key(&session) || self.next.waiting.contains_key(&session)
    }

    pub(super) fn session_ended(&mut self, session: SessionId) {
        self.current.waiting.remove(&session);
        self.next.waiting.remove(&session);
    }

    pub(super) fn next_check_ms(&self) -> Option<u64> {
        self.outcome.as_ref().map(|_| self.polled_ms + POLL_MS)
    }

    /// Submits the next change if the last one is in force. Returns the answers.
    pub(super) fn update(&mut self, now_ms: u64) -> Vec<Ready> {
        let mut answers = Vec::new();
        self.polled_ms = now_ms;
        let has_change = match self.outcome.as_mut().map(Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return answers,
            Some(Ok(Outcome::Done)) | None => self.advance(&mut answers),
            Some(_) => true,
        };
        self.outcome = has_change.then(|| {
            self.metadata
                .ask(Change::ChangeFilters(self.change.clone()))
        });
        answers
    }

    /// Answers the batches that are in force, and makes the next change. Returns whether there is
    /// one.
    fn advance(&mut self, answers: &mut Vec<Ready>) -> bool {
        while !self.current.has_keys() {
            let waiting = take(&mut self.current.waiting).into_iter();
            answers.extend(waiting.map(|(session, seq)| (session, seq, Status::Done)));
            if !self.next.has_keys() && self.next.waiting.is_empty() {
                return false;
            }
            self.current = take(&mut self.next);
        }
        let first = |keys: &mut BTreeSet<_>, count| {
            std::iter::from_fn(|| keys.pop_first())
                .take(count)
                .collect()
        };
        self.change.number += 1;
        self.change.added = first(&mut self.current.added, ChangeFilters::KEYS_MAX);
        self.change.removed = first(
            &mut self.current.removed,
            ChangeFilters::KEYS_MAX - self.change.added.len(),
        );
        true
    }
}
