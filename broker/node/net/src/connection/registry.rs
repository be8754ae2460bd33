//! The client connections of this node, for listings, closing and notifications.

use std::sync::{Arc, Weak};
use std::time::Duration;

use actix::prelude::*;
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::time::{Instant, sleep};
use warren_directory::alarms::ActiveAlarms;
use warren_directory::directory::SessionEvent;
use warren_directory::mailbox;
use warren_model::types::Value;
use warren_proto::record::SessionId;
use warren_session::session::describe::ConnectionInfo;

use super::{AlarmsChanged, ConnectionActor, Describe};

/// A connection that does not answer within this time is missing in the listing.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How many connections are asked for their state at a time. The limit keeps the queue actors on
/// the same threads from waiting behind all connections.
const DESCRIBE_BATCH_SIZE: usize = 2_048;
/// How often a node that stops checks whether its connections have ended.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The client connections of all listeners. Clones share the same registry.
#[derive(Clone, Default)]
pub struct Registry {
    /// The connections' actors, by session id.
    connections: Arc<Mutex<FxHashMap<u64, Addr<ConnectionActor>>>>,
    /// Counts the sockets of all the node's connections: each one holds a weak reference. A relayed
    /// connection has two sockets.
    node_socket_counter: Arc<()>,
    /// Counts the sockets of one [`Service`](super::Service)'s connections, by weak references.
    service_socket_counter: Arc<()>,
}

/// A guard that counts a socket, for the node and for its service, until it is dropped.
pub(crate) type SocketCountGuard = [Weak<()>; 2];

impl Registry {
    /// Returns a handle to this registry for another service, whose sockets are counted separately.
    pub fn for_new_service(&self) -> Self {
        Self {
            service_socket_counter: Arc::default(),
            ..self.clone()
        }
    }

    pub(super) fn insert(&self, session: SessionId, connection: Addr<ConnectionActor>) {
        self.connections.lock().insert(session.id, connection);
    }

    pub(super) fn remove(&self, session: SessionId) {
        self.connections.lock().remove(&session.id);
    }

    /// The number of connections, including those that are closing.
    pub fn len(&self) -> usize {
        self.connections.lock().len()
    }

    /// The number of sockets that this service's connections have.
    pub fn service_socket_count(&self) -> usize {
        Arc::weak_count(&self.service_socket_counter)
    }

    /// The number of sockets that the connections of all services have.
    pub(crate) fn node_socket_count(&self) -> usize {
        Arc::weak_count(&self.node_socket_counter)
    }

    /// Counts a new socket for the node and for this service, until the result is dropped.
    pub(crate) fn count_socket(&self) -> SocketCountGuard {
        [&self.node_socket_counter, &self.service_socket_counter].map(Arc::downgrade)
    }

    /// Whether there are no connections.
    pub fn is_empty(&self) -> bool {
        self.connections.lock().is_empty()
    }

    /// The session ids of all connections, in order.
    pub fn session_ids(&self) -> Vec<u64> {
        let mut sessions: Vec<u64> = self.connections.lock().keys().copied().collect();
        sessions.sort_unstable();
        sessions
    }

    /// The state of every connection and its channels, ordered by session id.
    pub async fn describe_all(&self) -> Vec<ConnectionInfo> {
        self.describe_sessions(self.session_ids()).await
    }

    /// The state of the connections with these session ids. One that does not exist or does not
    /// answer in time is left out.
    pub async fn describe_sessions(&self, sessions: Vec<u64>) -> Vec<ConnectionInfo> {
        let mut descriptions = Vec::with_capacity(sessions.len());
        for batch in sessions.chunks(DESCRIBE_BATCH_SIZE) {
            let requests = batch
                .iter()
                .filter_map(|session| self.connection_actor(*session))
                .map(|connection| connection.send(Describe).timeout(DESCRIBE_TIMEOUT));
            let answers = join_all(requests).await;
            descriptions.extend(answers.into_iter().filter_map(Result::ok).flatten());
        }
        descriptions
    }

    fn connection_actor(&self, session: u64) -> Option<Addr<ConnectionActor>> {
        self.connections.lock().get(&session).cloned()
    }

    /// Closes a connection. Returns false if it does not exist.
    pub fn close(&self, session: u64, reason: &str) -> bool {
        let Some(connection) = self.connection_actor(session) else {
            return false;
        };
        mailbox::force_send_to(
            &connection,
            SessionEvent::Close {
                reason: reason.into(),
            },
        );
        true
    }

    /// Closes all connections, without waiting for their end.
    pub fn close_all_without_waiting(&self, reason: &str) {
        for session in self.session_ids() {
            self.close(session, reason);
        }
    }

    /// Tells all connections that the cluster's alarms have changed.
    pub fn broadcast_alarms(&self, active: ActiveAlarms) {
        let connections: Vec<_> = self.connections.lock().values().cloned().collect();
        for connection in connections {
            // The mailbox bound can be ignored: alarms change at most once a second.
            mailbox::force_send_to(&connection, AlarmsChanged(active));
        }
    }

    /// Closes the connections, and waits up to `timeout` for their end. If the node only drains for
    /// maintenance (`is_draining`), clients with the property `ignore-maintenance` stay connected.
    pub async fn shut_down_all(&self, is_draining: bool, timeout: Duration) {
        let mut closing = self.connections.lock().clone();
        if is_draining {
            for connection in self.describe_all().await {
                let ignores_maintenance = connection.client_properties.get("ignore-maintenance");
                if ignores_maintenance == Some(&Value::Bool(true)) {
                    closing.remove(&connection.session.id);
                }
            }
        }

        for session in closing.keys() {
            if let Some(connection) = self.connection_actor(*session) {
                mailbox::force_send_to(&connection, SessionEvent::Shutdown);
            }
        }

        let deadline = Instant::now() + timeout;
        loop {
            closing.retain(|session, _| self.connections.lock().contains_key(session));
            if closing.is_empty() {
                return;
            }
            if Instant::now() >= deadline {
                tracing::warn!(left = closing.len(), "connections did not end in time");
                return;
            }
            sleep(CLOSE_POLL_INTERVAL).await;
        }
    }
}
