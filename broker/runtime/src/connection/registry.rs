//! The client connections of this node, for listings, closing and notifications.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use actix::prelude::*;
use futures_util::future::join_all;
use rustc_hash::FxHashMap;
use warren_proto::record::SessionId;

use super::{AlarmsChanged, ConnectionActor, Describe};
use crate::alarms::ActiveAlarms;
use crate::directory::SessionEvent;
use crate::mailbox;
use crate::session::describe::Description;

/// A connection that does not answer within this time is missing in the listing.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The client connections of one listener; a node has one registry per listener. Clones share the same registry.
#[derive(Clone, Default)]
pub struct Registry {
    connections: Arc<Mutex<FxHashMap<u64, Addr<ConnectionActor>>>>,
    /// The node's connection count over all listeners, shared by all its registries.
    total: Total,
}

/// The number of connections of a node, over all listeners. Clones share the same counter.
#[derive(Clone, Default)]
pub struct Total(Arc<AtomicUsize>);

impl Total {
    /// The number of connections, including those that are closing.
    pub fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Registry {
    /// An empty registry whose connections are counted in `total` as well.
    pub fn new(total: Total) -> Self {
        Self {
            connections: Arc::default(),
            total,
        }
    }

    fn connections(&self) -> MutexGuard<'_, FxHashMap<u64, Addr<ConnectionActor>>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn insert(&self, session: SessionId, connection: Addr<ConnectionActor>) {
        if self.connections().insert(session.id, connection).is_none() {
            self.total.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn remove(&self, session: SessionId) {
        if self.connections().remove(&session.id).is_some() {
            self.total.0.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// The number of connections, including those that are closing.
    pub fn len(&self) -> usize {
        self.connections().len()
    }

    /// Whether there are no connections.
    pub fn is_empty(&self) -> bool {
        self.connections().is_empty()
    }

    /// The state of every connection and its channels, ordered by session id.
    pub async fn describe(&self) -> Vec<Description> {
        let connections: Vec<_> = self.connections().values().cloned().collect();
        let asked = connections
            .iter()
            .map(|connection| connection.send(Describe).timeout(DESCRIBE_TIMEOUT));
        let mut described: Vec<Description> = join_all(asked)
            .await
            .into_iter()
            .filter_map(|described| described.ok().flatten())
            .collect();
        described.sort_unstable_by_key(|described| described.connection.session);
        described
    }

    /// Closes a connection. Returns false if it does not exist.
    pub fn close(&self, session: u64, reason: &str) -> bool {
        let Some(connection) = self.connections().get(&session).cloned() else {
            return false;
        };
        mailbox::force_send_to(&connection, SessionEvent::Close { reason: reason.into() });
        true
    }

    /// Tells all connections that the cluster's alarms have changed.
    pub fn set_alarms(&self, active: ActiveAlarms) {
        let connections: Vec<_> = self.connections().values().cloned().collect();
        for connection in connections {
            // The mailbox bound can be ignored: alarms change at most once a second.
            mailbox::force_send_to(&connection, AlarmsChanged(active));
        }
    }

    /// Closes all connections.
    pub fn close_all(&self, reason: &str) {
        let connections: Vec<_> = self.connections().values().cloned().collect();
        for connection in connections {
            // The mailbox bound can be ignored: each connection gets this message once.
            mailbox::force_send_to(&connection, SessionEvent::Close { reason: reason.into() });
        }
    }
}
