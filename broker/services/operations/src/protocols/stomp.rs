//! Lists the connections of STOMP clients.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Row, Scope};
use warren_session::session::Endpoints;
use warren_session::session::describe::ConnectionInfo;

use super::ssl_login_name;
use crate::Broker;
use crate::clients::connections::ListedConnection;
use crate::clients::{map_in_turns, reachable_connections};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListStompConnections>(broker);
}

/// Lists the STOMP connections of all nodes that answer.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListStompConnections {}

impl Operation for ListStompConnections {
    const NAME: &str = "list_stomp_connections";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedStompConnection>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let mut connections = reachable_connections(broker, false).await;
        connections.retain(|connection| connection.protocol_title.contains("STOMP"));

        let row = |connection| ListedStompConnection::new(broker, &connection);
        Ok(map_in_turns(connections, row).await)
    }
}

/// A connection with the further columns of RabbitMQ's STOMP plugin.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedStompConnection {
    #[serde(flatten)]
    pub connection: ListedConnection,
    /// The header `session` of the frame CONNECTED.
    pub session_id: String,
    /// The version of STOMP, such as `1.2`.
    pub version: String,
    /// The same as `name`.
    pub conn_name: String,
    /// The same as `state`.
    pub connection_state: String,
    /// The same as `user`.
    pub auth_login: String,
    /// The user whom the client's certificate has named, or `none`.
    pub ssl_login_name: String,
}

impl ListedStompConnection {
    /// The columns that an operator can choose beside [`ListedConnection::COLUMNS`].
    pub const OWN_COLUMNS: &[&str] = &[
        "session_id",
        "conn_name",
        "connection_state",
        "version",
        "auth_login",
        "ssl_login_name",
    ];

    fn new(broker: &Broker, connection: &ConnectionInfo) -> Self {
        // The title is, for example, "STOMP 1.2".
        let version = connection.protocol_title.rsplit(' ').next();
        let endpoints = Endpoints {
            peer: connection.peer,
            local: connection.local,
            connected_at_ms: connection.connected_at_ms,
        };
        Self {
            connection: ListedConnection::new(broker, connection),
            session_id: warren_stomp::session_name(endpoints),
            version: version.unwrap_or_default().to_owned(),
            conn_name: connection.name.clone(),
            connection_state: connection.state.clone(),
            auth_login: connection.user.to_string(),
            ssl_login_name: ssl_login_name(connection),
        }
    }
}

impl Row for ListedStompConnection {
    fn name(&self) -> &str {
        self.connection.name()
    }

    fn scope(&self) -> Scope<'_> {
        self.connection.scope()
    }
}
