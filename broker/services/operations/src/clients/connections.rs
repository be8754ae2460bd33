//! Lists the connections of clients.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_api::{
    Access, Arguments, Caller, Columns, Document, Effect, Failure, Handlers, Listing, Operation,
    Row, RowSource, Scope, arguments,
};
use warren_directory::statistics::Traffic;
use warren_session::session::describe::ConnectionInfo;

use super::{
    is_called, listing_scope, map_in_turns, named_connection, not_owner, owner_scope,
    reachable_connections, session_pid, sorted_connections,
};
use crate::Broker;
use crate::statistics::{SampleParameters, ShownReading};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListConnections>(broker);
    handlers.add::<ListAmqp10Connections>(broker);
    handlers.add::<DescribeConnections>(broker);
    handlers.add::<DescribeConnection>(broker);
}

/// The [`ConnectionInfo::protocol_version`] of AMQP 1.0.
const AMQP10_VERSION: &str = "{1, 0}";

/// Lists the connections of all nodes that answer.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListConnections {}

impl Operation for ListConnections {
    const NAME: &str = "list_connections";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedConnection>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let connections = reachable_connections(broker, false).await;
        Ok(listed_connections(broker, connections).await)
    }
}

/// Lists the AMQP 1.0 connections of all nodes that answer.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListAmqp10Connections {}

impl Operation for ListAmqp10Connections {
    const NAME: &str = "list_amqp10_connections";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedConnection>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let mut connections = reachable_connections(broker, false).await;
        connections.retain(|connection| connection.protocol_version == AMQP10_VERSION);
        Ok(listed_connections(broker, connections).await)
    }
}

async fn listed_connections(
    broker: &Broker,
    connections: Vec<ConnectionInfo>,
) -> Vec<ListedConnection> {
    let row = |connection| ListedConnection::new(broker, &connection);
    map_in_turns(connections, row).await
}

/// Lists connections. A user without the tag monitoring sees only their own.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeConnections {
    /// Only those to this virtual host.
    pub vhost: Option<String>,
    /// Only those of this user.
    pub user: Option<String>,
    #[serde(flatten)]
    pub samples: SampleParameters,
}

impl Operation for DescribeConnections {
    const NAME: &str = "describe_connections";
    const ACCESS: Access = Access::ManagementOrGlobalMonitoring;
    type Reply = Listing<ConnectionList>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        listing_scope(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        if let Some(user) = &self.user
            && !caller.is_monitor()
            && !is_called(caller, user)
        {
            return Err(not_owner());
        }

        let ranges = self.samples.ranges()?;
        let mut connections =
            sorted_connections(broker, self.vhost.as_deref(), false, ranges).await;
        if let Some(user) = &self.user {
            connections.retain(|connection| connection.user == user.as_str());
        }
        Ok(Listing::new(ConnectionList(connections)))
    }
}

/// Shows one connection. Another user's needs the tag monitoring.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeConnection {
    /// The connection's name.
    pub connection: String,
    #[serde(flatten)]
    pub samples: SampleParameters,
}

impl Operation for DescribeConnection {
    const NAME: &str = "describe_connection";
    const ACCESS: Access = Access::Management;
    type Reply = ConnectionRow;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<ConnectionRow, Failure> {
        let ranges = self.samples.ranges()?;
        let connection = named_connection(broker, caller, &self.connection, false, ranges).await?;
        Ok(ConnectionRow::new(&connection))
    }
}

/// The source of [`ConnectionRow`]s.
pub struct ConnectionList(pub(crate) Vec<ConnectionInfo>);

impl RowSource for ConnectionList {
    type Row<'a> = ConnectionRow;

    fn row_count(&self) -> usize {
        self.0.len()
    }

    fn name(&self, index: usize) -> &str {
        &self.0[index].name
    }

    fn scope(&self, index: usize) -> Scope<'_> {
        owner_scope(&self.0[index])
    }

    fn row(&self, index: usize, _: &Columns) -> ConnectionRow {
        ConnectionRow::new(&self.0[index])
    }
}

/// A connection in the HTTP API.
#[derive(Serialize, JsonSchema)]
pub struct ConnectionRow {
    #[serde(flatten)]
    identity: ConnectionIdentity,
    /// Why the node does not read from the socket. Absent while it reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    flow_reason: Option<String>,
    /// What an AMQP 1.0 client calls itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    container_id: Option<String>,
    #[serde(flatten)]
    transport: ConnectionTransport,
    #[serde(flatten)]
    tls: ConnectionTls<Option<String>>,
    #[serde(flatten)]
    traffic: ShownReading<'static, Traffic>,
    /// The same as `user`.
    user_who_performed_action: String,
    /// The client's property `connection_name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    user_provided_name: Option<Value>,
    /// Always `network`.
    #[serde(rename = "type")]
    kind: &'static str,
    /// The protocol with its version, such as `AMQP 0-9-1`.
    protocol: String,
    /// What the client has told about itself.
    #[schemars(with = "serde_json::Map<String, Value>")]
    client_properties: Value,
}

impl Document for ConnectionRow {}

impl ConnectionRow {
    pub(crate) fn new(connection: &ConnectionInfo) -> Self {
        let client_properties = arguments::to_json(&connection.client_properties);
        let given_name = client_properties.get("connection_name");
        Self {
            identity: ConnectionIdentity::new(connection),
            flow_reason: unless_empty(&connection.flow_reason),
            container_id: unless_empty(&connection.container_id),
            transport: ConnectionTransport::new(connection),
            tls: ConnectionTls::new(connection, unless_empty),
            traffic: connection.traffic.clone().into(),
            user_who_performed_action: connection.user.to_string(),
            user_provided_name: given_name.filter(|name| !name.is_null()).cloned(),
            kind: "network",
            protocol: connection.protocol_title.clone(),
            client_properties,
        }
    }
}

fn unless_empty(text: &str) -> Option<String> {
    if text.is_empty() {
        None
    } else {
        Some(text.to_owned())
    }
}

/// A connection on the command line. A text that does not apply to it is empty.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedConnection {
    #[serde(flatten)]
    pub identity: ConnectionIdentity,
    /// Why the node does not read from the socket.
    pub flow_reason: String,
    /// What an AMQP 1.0 client calls itself.
    pub container_id: String,
    #[serde(flatten)]
    pub transport: ConnectionTransport,
    #[serde(flatten)]
    pub tls: ConnectionTls<String>,
    /// Bytes received.
    pub recv_oct: u64,
    /// Bytes sent.
    pub send_oct: u64,
    /// Frames received.
    pub recv_cnt: u64,
    /// Writes to the socket.
    pub send_cnt: u64,
    pub pid: String,
    /// The protocol's version as an Erlang term, such as `{0,9,1}`.
    pub protocol: String,
    /// The protocol as the HTTP API names it.
    pub protocol_title: String,
    #[schemars(with = "Vec<(String, String, Value)>")]
    pub client_properties: Arguments,
    /// The bytes that the node holds for the client.
    pub memory: u64,
}

impl ListedConnection {
    /// The columns that an operator can choose, in the order in which they are offered.
    pub const COLUMNS: &[&str] = &[
        "pid",
        "name",
        "node",
        "host",
        "port",
        "peer_host",
        "peer_port",
        "user",
        "vhost",
        "state",
        "flow_reason",
        "realm",
        "channels",
        "protocol",
        "protocol_title",
        "container_id",
        "auth_mechanism",
        "ssl",
        "ssl_protocol",
        "ssl_key_exchange",
        "ssl_cipher",
        "ssl_hash",
        "peer_cert_subject",
        "peer_cert_issuer",
        "peer_cert_validity",
        "timeout",
        "frame_max",
        "channel_max",
        "client_properties",
        "connected_at",
        "recv_oct",
        "recv_cnt",
        "send_oct",
        "send_cnt",
        "send_pend",
        "memory",
    ];

    pub(crate) fn new(broker: &Broker, connection: &ConnectionInfo) -> Self {
        let traffic = &connection.traffic.now;
        Self {
            identity: ConnectionIdentity::new(connection),
            flow_reason: connection.flow_reason.clone(),
            container_id: connection.container_id.clone(),
            transport: ConnectionTransport::new(connection),
            tls: ConnectionTls::new(connection, str::to_owned),
            recv_oct: traffic.recv_oct,
            send_oct: traffic.send_oct,
            recv_cnt: traffic.recv_cnt,
            send_cnt: traffic.send_cnt,
            pid: session_pid(broker, connection.session),
            protocol: connection.protocol_version.clone(),
            protocol_title: connection.protocol_title.clone(),
            client_properties: Arguments::from(&connection.client_properties),
            memory: connection.memory,
        }
    }
}

impl Row for ListedConnection {
    fn name(&self) -> &str {
        &self.identity.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.identity.vhost)
    }
}

/// Whose a connection is, and its state.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConnectionIdentity {
    /// The connection's two addresses: `client -> node`.
    pub name: String,
    pub node: String,
    /// Empty until the client has opened a virtual host.
    pub vhost: String,
    /// Empty until the client has logged in.
    pub user: String,
    /// The login backend within which the user's name is unique.
    pub realm: String,
    /// `starting`, `tuning`, `opening`, `running`, `flow`, `blocked`, `closing` or `closed`. It is
    /// `down` while the connection's node does not answer.
    pub state: String,
}

impl ConnectionIdentity {
    fn new(connection: &ConnectionInfo) -> Self {
        Self {
            name: connection.name.clone(),
            node: connection.node.clone(),
            vhost: connection.vhost.to_string(),
            user: connection.user.to_string(),
            realm: connection.realm.name().to_owned(),
            state: connection.state.clone(),
        }
    }
}

/// A connection's addresses, and what its handshake has settled.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConnectionTransport {
    /// The SASL mechanism, or `none` for MQTT.
    pub auth_mechanism: String,
    /// The node's IP address.
    pub host: String,
    pub port: u16,
    /// The client's IP address.
    pub peer_host: String,
    pub peer_port: u16,
    /// The number of open channels.
    pub channels: u64,
    pub channel_max: u16,
    /// The size limit of a frame, in bytes.
    pub frame_max: u32,
    /// The heartbeat interval in seconds; 0: no heartbeats.
    pub timeout: u16,
    /// Milliseconds since 1970.
    pub connected_at: u64,
    /// The bytes that wait to be written to the socket.
    pub send_pend: u64,
}

impl ConnectionTransport {
    fn new(connection: &ConnectionInfo) -> Self {
        let auth_mechanism = if connection.device.is_some() {
            "none"
        } else {
            &connection.auth_mechanism
        };
        Self {
            auth_mechanism: auth_mechanism.to_owned(),
            host: connection.local.ip().to_string(),
            port: connection.local.port(),
            peer_host: connection.peer.ip().to_string(),
            peer_port: connection.peer.port(),
            channels: connection.channel_count,
            channel_max: connection.channel_max,
            frame_max: connection.frame_max,
            timeout: connection.timeout_s,
            connected_at: connection.connected_at_ms,
            send_pend: connection.send_pend,
        }
    }
}

/// The result of a connection's TLS handshake. A text that does not apply is null in the HTTP API,
/// and empty on the command line.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConnectionTls<Text: Default> {
    /// Whether the connection uses TLS.
    pub ssl: bool,
    /// The version of TLS, such as `tlsv1.3`.
    pub ssl_protocol: Text,
    pub ssl_key_exchange: Text,
    pub ssl_cipher: Text,
    pub ssl_hash: Text,
    /// The subject of the client's certificate.
    pub peer_cert_subject: Text,
    pub peer_cert_issuer: Text,
    pub peer_cert_validity: Text,
}

impl<Text: Default> ConnectionTls<Text> {
    fn new(connection: &ConnectionInfo, show: fn(&str) -> Text) -> Self {
        let mut shown = Self::default();
        let Some(tls) = &connection.tls else {
            return shown;
        };

        shown.ssl = true;
        shown.ssl_protocol = show(&tls.protocol);
        shown.ssl_key_exchange = show(&tls.key_exchange);
        shown.ssl_cipher = show(&tls.cipher);
        shown.ssl_hash = show(&tls.hash);
        if let Some(certificate) = &tls.peer {
            shown.peer_cert_subject = show(&certificate.subject);
            shown.peer_cert_issuer = show(&certificate.issuer);
            shown.peer_cert_validity = show(&certificate.validity);
        }
        shown
    }
}

/// The connection of a channel, or the one that owns an exclusive queue.
#[derive(Serialize, JsonSchema)]
pub struct ConnectionDetails {
    name: String,
    /// The client's IP address.
    peer_host: String,
    peer_port: u16,
}

impl ConnectionDetails {
    pub fn new(connection: &ConnectionInfo) -> Self {
        Self {
            name: connection.name.clone(),
            peer_host: connection.peer.ip().to_string(),
            peer_port: connection.peer.port(),
        }
    }
}
