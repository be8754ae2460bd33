//! The client connections of this node, for listings, closing and notifications.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use actix::prelude::*;
use futures_util::future::join_all;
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
/// So many connections are asked at a time, so that the queues on their threads do not wait behind
/// a whole fleet.
const DESCRIBED_AT_ONCE: usize = 2_048;
/// How often a node that stops checks whether its connections have ended.
const CLOSE_POLL: Duration = Duration::from_millis(20);

/// The client connections of all listeners. Clones share the same registry.
#[derive(Clone, Default)]
pub struct Registry {
    connections: Arc<Mutex<FxHashMap<u64, Addr<ConnectionActor>>>>,
    /// Has a weak reference for each socket of the node's connections. A relayed connection has two
    /// sockets.
    all_sockets: Arc<()>,
    /// The same for the connections of one [`Service`](super::Service).
    own_sockets: Arc<()>,
}

/// Counts a socket until it is dropped.
pub(crate) type CountedSocket = [Weak<()>; 2];

impl Registry {
    /// The same registry for another service, whose sockets are counted apart.
    pub fn with_own_count(&self) -> Self {
        Self {
            own_sockets: Arc::default(),
            ..self.clone()
        }
    }

    fn connections(&self) -> MutexGuard<'_, FxHashMap<u64, Addr<ConnectionActor>>> {
        self.connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn insert(&self, session: SessionId, connection: Addr<ConnectionActor>) {
        self.connections().insert(session.id, connection);
    }

    pub(super) fn remove(&self, session: SessionId) {
        self.connections().remove(&session.id);
    }

    /// The number of connections, including those that are closing.
    pub fn len(&self) -> usize {
        self.connections().len()
    }

    /// The number of sockets that this service's connections have.
    pub fn own_sockets(&self) -> usize {
        Arc::weak_count(&self.own_sockets)
    }

    /// The number of sockets that the connections of all services have.
    pub(crate) fn all_sockets(&self) -> usize {
        Arc::weak_count(&self.all_sockets)
    }

    pub(crate) fn count_socket(&self) -> CountedSocket {
        [&self.all_sockets, &self.own_sockets].map(Arc::downgrade)
    }

    /// Whether there are no connections.
    pub fn is_empty(&self) -> bool {
        self.connections().is_empty()
    }

    /// The session ids of all connections, in order.
    pub fn sessions(&self) -> Vec<u64> {
        let mut sessions: Vec<u64> = self.connections().keys().copied().collect();
        sessions.sort_unstable();
        sessions
    }

    /// The state of every connection and its channels, ordered by session id.
    pub async fn describe(&self) -> Vec<ConnectionInfo> {
        self.describe_some(self.sessions()).await
    }

    /// The state of those of these sessions' connections that exist.
    pub async fn describe_some(&self, sessions: Vec<u64>) -> Vec<ConnectionInfo> {
        let mut described = Vec::with_capacity(sessions.len());
        for part in sessions.chunks(DESCRIBED_AT_ONCE) {
            let connections = part
                .iter()
                .filter_map(|session| self.connections().get(session).cloned());
            let asked =
                connections.map(|connection| connection.send(Describe).timeout(DESCRIBE_TIMEOUT));
            described.extend(
                join_all(asked)
                    .await
                    .into_iter()
                    .filter_map(|one| one.ok().flatten()),
            );
        }
        described
    }

    /// Closes a connection. Returns false if it does not exist.
    pub fn close(&self, session: u64, reason: &str) -> bool {
        let Some(connection) = self.connections().get(&session).cloned() else {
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
    pub fn close_each(&self, reason: &str) {
        for session in self.sessions() {
            self.close(session, reason);
        }
    }

    /// Tells all connections that the cluster's alarms have changed.
    pub fn set_alarms(&self, active: ActiveAlarms) {
        let connections: Vec<_> = self.connections().values().cloned().collect();
        for connection in connections {
            // The mailbox bound can be ignored: alarms change at most once a second.
            mailbox::force_send_to(&connection, AlarmsChanged(active));
        }
    }

    /// Closes the connections, and waits up to `within` for their end. A node that only `drains`
    /// keeps those whose client has the property `ignore-maintenance`.
    pub async fn close_all(&self, drains: bool, within: Duration) {
        let mut closing = self.connections().clone();
        if drains {
            for connection in self.describe().await {
                if connection.client_properties.get("ignore-maintenance")
                    == Some(&Value::Bool(true))
                {
                    closing.remove(&connection.session.id);
                }
            }
        }
        for session in closing.keys() {
            let connection = self.connections().get(session).cloned();
            if let Some(connection) = connection {
                mailbox::force_send_to(&connection, SessionEvent::Shutdown);
            }
        }
        let until = Instant::now() + within;
        loop {
            closing.retain(|session, _| self.connections().contains_key(session));
            match closing.len() {
                0 => return,
                left if Instant::now() >= until => {
                    return tracing::warn!(left, "connections did not end in time");
                }
                _ => sleep(CLOSE_POLL).await,
            }
        }
    }
}
