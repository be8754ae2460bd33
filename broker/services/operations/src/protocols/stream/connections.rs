//! Lists and closes the connections of the stream protocol. The HTTP API shows a user the same ones
//! here as in its list of all connections.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Details, Effect, Failure, Handlers, Listing, Operation, Row, Scope,
};
use warren_directory::statistics::SampleRanges;
use warren_machines::auth::BackendKind;
use warren_session::session::describe::ConnectionInfo;
use warren_stream::{ConnectionListing, PROTOCOL_NAME};

use crate::Broker;
use crate::clients::connections::{ConnectionList, ListedConnection};
use crate::clients::{self, closing, listing_scope, map_in_turns};
use crate::protocols::check_vhost_exists;
use crate::statistics::SampleParameters;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListStreamConnections>(broker);
    handlers.add::<DescribeStreamConnections>(broker);
    handlers.add::<CloseStreamConnection>(broker);
}

/// A connection of the stream protocol, with its publishers and subscriptions.
pub(super) struct StreamClient {
    pub(super) connection: ConnectionInfo,
    pub(super) listing: ConnectionListing,
}

/// Keeps the connections that speak the stream protocol.
fn stream_clients(connections: Vec<ConnectionInfo>) -> Vec<StreamClient> {
    let mut clients = Vec::new();
    for mut connection in connections {
        if connection.protocol_label == PROTOCOL_NAME.label {
            let listing = serde_json::from_value(connection.own.take()).unwrap_or_default();
            clients.push(StreamClient {
                connection,
                listing,
            });
        }
    }
    clients
}

/// The clients in a virtual host. Includes the last known ones of nodes that do not answer.
pub(super) async fn clients_in_vhost(
    broker: &Broker,
    vhost: &str,
) -> Result<Vec<StreamClient>, Failure> {
    check_vhost_exists(broker, vhost)?;
    let mut connections = clients::connections(broker, false, SampleRanges::default()).await;
    connections.retain(|connection| connection.vhost == vhost);
    Ok(stream_clients(connections))
}

/// Selects connections of the stream protocol for the HTTP API.
#[derive(Deserialize, JsonSchema)]
pub struct StreamSelection {
    /// Only those in this virtual host.
    pub vhost: Option<String>,
    /// Only the connection with this name, which must exist.
    pub connection: Option<String>,
    #[serde(flatten)]
    pub samples: SampleParameters,
}

impl StreamSelection {
    pub(super) fn scope(&self) -> Scope<'_> {
        listing_scope(self.vhost.as_deref())
    }

    /// The selected clients that the caller may see, sorted by virtual host and name.
    pub(super) async fn clients(
        &self,
        broker: &Broker,
        caller: &Caller,
    ) -> Result<Vec<StreamClient>, Failure> {
        let ranges = self.samples.ranges()?;
        let vhost = self.vhost.as_deref();
        let mut clients =
            stream_clients(clients::sorted_connections(broker, vhost, false, ranges).await);
        // Another user's connection must look like one that does not exist.
        clients.retain(|client| clients::may_see(broker, caller, &client.connection));

        if let Some(name) = &self.connection {
            clients.retain(|client| client.connection.name == *name);
            if clients.is_empty() {
                return Err(Failure::not_found());
            }
        }
        Ok(clients)
    }
}

/// Lists the stream protocol's connections on all nodes that answer.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListStreamConnections {}

impl Operation for ListStreamConnections {
    const NAME: &str = "list_stream_connections";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedStreamConnection>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let clients = stream_clients(clients::reachable_connections(broker, false).await);
        let row = |client| ListedStreamConnection::new(broker, &client);
        Ok(map_in_turns(clients, row).await)
    }
}

/// Lists connections of the stream protocol. A user without the tag monitoring sees only their own.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeStreamConnections {
    #[serde(flatten)]
    pub selection: StreamSelection,
}

impl Operation for DescribeStreamConnections {
    const NAME: &str = "describe_stream_connections";
    const ACCESS: Access = Access::Management;
    type Reply = Listing<ConnectionList>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        self.selection.scope()
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let clients = self.selection.clients(broker, caller).await?;
        let connections = clients.into_iter().map(|client| client.connection);
        Ok(Listing::new(ConnectionList(connections.collect())))
    }
}

/// Closes a connection of the stream protocol. Another user's needs the tag administrator.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CloseStreamConnection {
    pub vhost: String,
    /// The connection's name.
    pub connection: String,
    /// What the client is told. The HTTP API takes it from the header `X-Reason`.
    #[serde(default)]
    pub reason: String,
}

impl Operation for CloseStreamConnection {
    const NAME: &str = "close_stream_connection";
    const ACCESS: Access = Access::Management;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("connection", &self.connection)
            .with("reason", &self.reason);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<(), Failure> {
        let selection = StreamSelection {
            vhost: Some(self.vhost),
            connection: Some(self.connection),
            samples: SampleParameters::default(),
        };
        let clients = selection.clients(broker, caller).await?;
        let client = clients.first().ok_or_else(Failure::not_found)?;
        closing::close_one(broker, caller, &client.connection, &self.reason).await
    }
}

/// A connection with the further columns of RabbitMQ's stream plugin.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedStreamConnection {
    #[serde(flatten)]
    pub connection: ListedConnection,
    /// The same as `name`.
    pub conn_name: String,
    /// The same as `state`.
    pub connection_state: String,
    /// The same as `timeout`.
    pub heartbeat: u16,
    /// The number of its subscriptions.
    pub subscriptions: usize,
}

impl ListedStreamConnection {
    /// The columns that an operator can choose beside [`ListedConnection::COLUMNS`].
    pub const OWN_COLUMNS: &[&str] = &[
        "conn_name",
        "connection_state",
        "heartbeat",
        "subscriptions",
    ];

    fn new(broker: &Broker, client: &StreamClient) -> Self {
        let connection = &client.connection;
        Self {
            connection: ListedConnection::new(broker, connection),
            conn_name: connection.name.clone(),
            connection_state: connection.state.clone(),
            heartbeat: connection.timeout_s,
            subscriptions: client.listing.subscriptions.len(),
        }
    }
}

impl Row for ListedStreamConnection {
    fn name(&self) -> &str {
        self.connection.name()
    }

    fn scope(&self) -> Scope<'_> {
        self.connection.scope()
    }
}

/// The connection of a publisher or a subscription.
#[derive(Serialize, JsonSchema)]
pub(super) struct StreamConnectionDetails {
    name: String,
    node: String,
    user: String,
    #[serde(skip)]
    realm: BackendKind,
    /// The client's IP address.
    peer_host: String,
    peer_port: u16,
}

impl StreamConnectionDetails {
    pub(super) fn new(connection: &ConnectionInfo) -> Self {
        Self {
            name: connection.name.clone(),
            node: connection.node.clone(),
            user: connection.user.to_string(),
            realm: connection.realm,
            peer_host: connection.peer.ip().to_canonical().to_string(),
            peer_port: connection.peer.port(),
        }
    }

    pub(super) fn owner_scope(&self) -> Scope<'_> {
        Scope::Owner {
            realm: self.realm,
            user: &self.user,
        }
    }
}
