//! The connections of clients, with their channels, consumers, AMQP 1.0 sessions and links.
//!
//! Only the node that serves a connection knows it, so each listing asks all nodes. The command
//! line and the HTTP API show different fields, as in RabbitMQ: the operations `List…` are the
//! former's, and `Describe…` the latter's.

use std::collections::BTreeMap;
use std::time::Instant;

use futures_util::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Failure, Handlers, Query, Scope, encode_query};
use warren_directory::directory::Consumer;
use warren_directory::statistics::{Reading, SampleRanges};
use warren_proto::NodeId;
use warren_proto::record::SessionId;
use warren_session::session::describe::ConnectionInfo;

use crate::Broker;
use crate::peers::{self, Patience};

pub mod channels;
pub mod closing;
pub mod connections;
pub mod consumers;
pub(crate) mod last_seen;
pub mod sessions;
#[cfg(test)]
mod tests;
mod usage;

pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    channels::register(handlers, broker);
    closing::register(handlers, broker);
    connections::register(handlers, broker);
    consumers::register(handlers, broker);
    sessions::register(handlers, broker);
    handlers.add_query::<OwnConnections>(broker);
    handlers.add_query::<usage::CountUsage>(broker);
}

/// A connection's `state` in the HTTP API while its node does not answer.
pub const DOWN: &str = "down";

/// Connections by their sessions, to which queues and consumers refer.
pub type ConnectionsBySession = BTreeMap<SessionId, ConnectionInfo>;

/// Asks a node for its connections.
#[derive(Serialize, Deserialize)]
struct OwnConnections {
    /// AMQP 1.0 sessions do not count as channels.
    with_channels: bool,
    /// The samples of statistics to include.
    #[serde(rename = "spans")]
    ranges: SampleRanges,
}

impl Query for OwnConnections {
    const NAME: &str = "connections";
    type Row = ConnectionInfo;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<ConnectionInfo> {
        let mut connections = broker.registry.describe_all().await;
        let row_count = connections
            .iter()
            .map(|connection| 1 + connection.channels.len())
            .sum();
        let ranges = self.ranges.limited_for_rows(row_count);
        let statistics = broker.own_statistics();

        for connection in &mut connections {
            let id = connection.session.id;
            let history = statistics.connection_traffic(id, ranges);
            connection.traffic = Reading {
                now: connection.traffic.now,
                ..history.unwrap_or_default()
            };

            // A device may have very many subscriptions, and no listing of connections shows them.
            if let Some(device) = &mut connection.device {
                device.subscriptions.clear();
            }

            connection
                .channels
                .retain(|channel| self.with_channels && channel.amqp10.is_none());
            for channel in &mut connection.channels {
                let metrics = statistics.channel_metrics(id, channel.number, ranges);
                (channel.messages, channel.idle_since_ms) = metrics.unwrap_or_default();
            }
            tokio::task::consume_budget().await;
        }
        connections
    }
}

impl OwnConnections {
    /// Returns each node that answers, with its rows still encoded.
    async fn ask(&self, broker: &Broker) -> Vec<(NodeId, Vec<String>)> {
        let query = encode_query(Self::NAME, self);
        peers::ask_encoded(broker, query, Patience::WhileReachable).await
    }
}

/// The connections of the nodes that answer.
pub async fn reachable_connections(broker: &Broker, with_channels: bool) -> Vec<ConnectionInfo> {
    let query = OwnConnections {
        with_channels,
        ranges: SampleRanges::default(),
    };
    let mut connections = Vec::new();
    for (_, rows) in query.ask(broker).await {
        connections.extend(peers::decode_rows(rows).await);
    }
    connections
}

/// The cluster's connections. Includes the last known connections of nodes that do not answer,
/// in the state [`DOWN`] and without statistics.
pub fn connections(
    broker: &Broker,
    with_channels: bool,
    ranges: SampleRanges,
) -> LocalBoxFuture<'_, Vec<ConnectionInfo>> {
    let query = OwnConnections {
        with_channels,
        ranges,
    };
    Box::pin(known_connections(broker, query))
}

async fn known_connections(broker: &Broker, query: OwnConnections) -> Vec<ConnectionInfo> {
    let mut connections: Vec<ConnectionInfo> = Vec::new();
    let mut peer_answers = Vec::new();
    for (node, rows) in query.ask(broker).await {
        if node != broker.own_id() {
            peer_answers.push((node, rows.clone()));
        }
        connections.extend(peers::decode_rows(rows).await);
    }

    let catalog = broker.catalog();
    let is_live = |node| catalog.node(node).is_some_and(|known| known.live);
    let now = Instant::now();
    let stale = if query.with_channels {
        // An answer with channels also serves later listings without them.
        broker
            .last_connections
            .update(peer_answers.clone(), is_live, now);
        broker.last_channels.update(peer_answers, is_live, now)
    } else {
        broker.last_connections.update(peer_answers, is_live, now)
    };

    for mut connection in peers::decode_rows(stale).await {
        mark_down(&mut connection);
        connections.push(connection);
    }
    connections
}

/// Removes what is outdated from a connection whose node does not answer.
fn mark_down(connection: &mut ConnectionInfo) {
    DOWN.clone_into(&mut connection.state);
    connection.flow_reason.clear();
    connection.traffic = Reading::from_values(connection.traffic.now);
    for channel in &mut connection.channels {
        channel.messages = Reading::default();
        channel.idle_since_ms = None;
    }
}

/// The cluster's [`connections()`], without their channels.
pub async fn connections_by_session(broker: &Broker) -> ConnectionsBySession {
    let all = connections(broker, false, SampleRanges::default()).await;
    all.into_iter()
        .map(|connection| (connection.session, connection))
        .collect()
}

/// The [`connections()`] to one virtual host, or all. They are sorted by virtual host and name.
pub(crate) async fn sorted_connections(
    broker: &Broker,
    vhost: Option<&str>,
    with_channels: bool,
    ranges: SampleRanges,
) -> Vec<ConnectionInfo> {
    let mut selected = connections(broker, with_channels, ranges).await;
    if let Some(vhost) = vhost {
        selected.retain(|connection| connection.vhost == vhost);
    }
    selected.sort_by(|one, other| (&one.vhost, &one.name).cmp(&(&other.vhost, &other.name)));
    selected
}

/// The connection with this name. Fails if there is none, or if the caller may not see it.
async fn named_connection(
    broker: &Broker,
    caller: &Caller,
    name: &str,
    with_channels: bool,
    ranges: SampleRanges,
) -> Result<ConnectionInfo, Failure> {
    let all = connections(broker, with_channels, ranges).await;
    let found = all.into_iter().find(|connection| connection.name == name);
    let connection = found.ok_or_else(Failure::not_found)?;
    if !may_see(broker, caller, &connection) {
        return Err(not_owner());
    }
    Ok(connection)
}

/// The scope of a row about this connection. Before its login, a connection is no user's.
pub(crate) fn owner_scope(connection: &ConnectionInfo) -> Scope<'_> {
    Scope::Owner {
        realm: connection.realm,
        user: &connection.user,
    }
}

/// The scope of a listing of connections. Their owners decide who sees them, so a listing of all
/// need not know the caller's virtual hosts.
pub(crate) fn listing_scope(vhost: Option<&str>) -> Scope<'_> {
    vhost.map_or(Scope::Cluster, Scope::Vhost)
}

/// Whether a listing would show the connection to the caller.
pub(crate) fn may_see(broker: &Broker, caller: &Caller, connection: &ConnectionInfo) -> bool {
    Access::Management.shows(owner_scope(connection), caller, &broker.catalog())
}

/// The failure of a request for another user's connections.
fn not_owner() -> Failure {
    Failure::not_authorised("User not authorised to access object")
}

/// Whether the caller has this name, in whichever login backend.
fn is_called(caller: &Caller, name: &str) -> bool {
    caller
        .user()
        .is_some_and(|user| user.principal.name == name)
}

/// The stand-in for the Erlang pid of a connection or queue: `<node.id>`.
pub fn pid(node: &str, id: u64) -> String {
    format!("<{node}.{id}>")
}

/// The stand-in for the Erlang pid of a channel: `<node.session.number>`.
pub fn channel_pid(node: &str, session: u64, number: u32) -> String {
    format!("<{node}.{session}.{number}>")
}

/// The [`pid`] of a session's connection.
pub(crate) fn session_pid(broker: &Broker, session: SessionId) -> String {
    pid(&broker.name_of(session.node), session.id)
}

/// The [`channel_pid`] of a consumer's channel.
pub(crate) fn consumer_pid(broker: &Broker, consumer: &Consumer) -> String {
    let node = broker.name_of(consumer.session.node);
    channel_pid(&node, consumer.session.id, consumer.channel)
}

/// A channel's name: `peer_host:peer_port -> host:port (number)`.
pub fn channel_name(connection: &ConnectionInfo, number: u32) -> String {
    format!("{} ({number})", connection.name)
}

/// Converts the items, and lets the thread's other tasks run in between. The thread may be that of
/// the metadata, and there may be very many connections.
pub(crate) async fn map_in_turns<T, U>(items: Vec<T>, convert: impl Fn(T) -> U) -> Vec<U> {
    let mut converted = Vec::with_capacity(items.len());
    for item in items {
        converted.push(convert(item));
        tokio::task::consume_budget().await;
    }
    converted
}
