//! The connections that are tracked while somebody listens for `connection.closed` on the event
//! exchange.
//!
//! A node that dies cannot report the end of its connections. So it records each of them here
//! before it reports its start, and removes it after it has reported its end. Another node reports
//! those that are left.

use std::ops::Bound;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_model::name::{UserName, VhostName};
use warren_proto::record::SessionId;

use super::Catalog;
use super::objects::NodeIncarnation;

/// The name of the exchange to which nodes publish events.
pub const EVENT_EXCHANGE: &str = "amq.rabbitmq.event";

/// What `connection.closed` says of a connection if its own node cannot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrackedConnection {
    pub name: String,
    pub user: UserName,
    pub vhost: VhostName,
    /// The client properties by which applications recognize the client.
    pub properties: Vec<(String, String)>,
}

impl Catalog {
    pub fn tracked_connection_count(&self) -> usize {
        self.connections.len()
    }

    pub fn tracked_connection(&self, session: SessionId) -> Option<&Arc<TrackedConnection>> {
        self.connections.get(&session)
    }

    /// The sessions of this incarnation's tracked connections.
    pub fn tracked_sessions(&self, process: NodeIncarnation) -> impl Iterator<Item = SessionId> {
        let [first, last] = [0, u64::MAX].map(|id| SessionId {
            id,
            ..process.inbox_owner()
        });
        self.connections
            .range(first..=last)
            .map(|(session, _)| *session)
    }

    /// The sessions of the tracked connections that are [given up](Catalog::is_given_up). Does not
    /// visit the others.
    pub fn given_up_sessions(&self) -> impl Iterator<Item = SessionId> {
        let first_of_next_node = move |of: &SessionId| {
            let last = SessionId {
                node: of.node,
                incarnation: u64::MAX,
                id: u64::MAX,
            };
            self.connections
                .range((Bound::Excluded(last), Bound::Unbounded))
                .next()
                .map(|(first, _)| *first)
        };
        let firsts =
            std::iter::successors(self.connections.keys().next().copied(), first_of_next_node);
        // They come first among their node's, because incarnations and the numbers of sessions
        // grow.
        firsts.flat_map(move |first| {
            let rest = self.connections.range(first..).map(|(session, _)| *session);
            rest.take_while(move |session| session.node == first.node && self.is_given_up(*session))
        })
    }

    /// Whether the session's node was marked down, has restarted or has left the cluster since the
    /// session began.
    pub fn is_given_up(&self, session: SessionId) -> bool {
        self.node(session.node).is_none_or(|node| {
            let first_open = if node.live {
                node.sessions_from
            } else {
                u64::MAX
            };
            (session.incarnation, session.id) < (node.process.incarnation, first_open)
        })
    }
}
