//! The connections that are tracked while somebody listens for `connection.closed` on the event
//! exchange.
//!
//! A node that dies cannot publish `connection.closed` for its connections. So a node records each
//! connection in the metadata before it publishes `connection.created`, and removes the record
//! after it has published `connection.closed`. If the node dies, another node publishes the event
//! for the records that are left.

use std::ops::Bound;
use std::sync::Arc;

use warren_proto::NodeId;
use warren_proto::record::SessionId;

use super::catalog::Catalog;
use super::objects::{NodeIncarnation, TrackedConnection};

/// The name of the exchange to which nodes publish events.
pub const EVENT_EXCHANGE: &str = "amq.rabbitmq.event";

impl Catalog {
    /// The number of tracked connections in the whole cluster.
    pub fn tracked_connection_count(&self) -> usize {
        self.tracked_connections.len()
    }

    /// Looks up the connection of `session`, if it is tracked.
    pub fn tracked_connection(&self, session: SessionId) -> Option<&Arc<TrackedConnection>> {
        self.tracked_connections.get(&session)
    }

    /// The sessions of the tracked connections that belong to `process`, one lifetime of a node's
    /// process.
    pub fn tracked_sessions(&self, process: NodeIncarnation) -> impl Iterator<Item = SessionId> {
        let first = process.session_id(0);
        let last = process.session_id(u64::MAX);
        self.tracked_connections
            .range(first..=last)
            .map(|(session, _)| *session)
    }

    /// The sessions of the tracked connections that are [orphaned](Catalog::is_session_orphaned),
    /// because their node was marked down, has restarted or has left the cluster. The cost does not
    /// depend on the number of other connections.
    pub fn orphaned_sessions(&self) -> impl Iterator<Item = SessionId> {
        let first_session = self.tracked_connections.keys().next().copied();
        let first_of_each_node = std::iter::successors(first_session, move |session| {
            self.first_tracked_session_after(session.node)
        });

        // A node's orphaned sessions sort before its other ones, because incarnations and session
        // numbers only grow.
        first_of_each_node.flat_map(move |first| {
            self.tracked_connections
                .range(first..)
                .map(|(session, _)| *session)
                .take_while(move |session| {
                    session.node == first.node && self.is_session_orphaned(*session)
                })
        })
    }

    /// The first tracked session of the next node after `node` that has any.
    fn first_tracked_session_after(&self, node: NodeId) -> Option<SessionId> {
        let last_of_node = SessionId {
            node,
            incarnation: u64::MAX,
            id: u64::MAX,
        };
        let mut later = self
            .tracked_connections
            .range((Bound::Excluded(last_of_node), Bound::Unbounded));
        later.next().map(|(session, _)| *session)
    }

    /// Whether the session's node was marked down, has restarted or has left the cluster since the
    /// session began.
    pub fn is_session_orphaned(&self, session: SessionId) -> bool {
        let Some(node) = self.node(session.node) else {
            return true;
        };
        let first_open_session = if node.live {
            node.sessions_from
        } else {
            u64::MAX
        };
        (session.incarnation, session.id) < (node.process.incarnation, first_open_session)
    }
}
