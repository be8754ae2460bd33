//! Lists the connections of MQTT clients.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::{Access, Arguments, Caller, Effect, Failure, Handlers, Operation, Row, Scope};
use warren_mqtt::ClientColumns;
use warren_session::session::describe::ConnectionInfo;

use crate::Broker;
use crate::clients::connections::ListedConnection;
use crate::clients::reachable_connections;
use crate::protocols::ssl_login_name;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListMqttConnections>(broker);
    handlers.add::<ListWebMqttConnections>(broker);
}

/// Lists the MQTT connections of all nodes that answer, but for those over WebSocket.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListMqttConnections {}

impl Operation for ListMqttConnections {
    const NAME: &str = "list_mqtt_connections";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedMqttConnection>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        Ok(listed_connections(broker, "MQTT").await)
    }
}

/// Lists the MQTT connections over WebSocket of all nodes that answer.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListWebMqttConnections {}

impl Operation for ListWebMqttConnections {
    const NAME: &str = "list_web_mqtt_connections";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedMqttConnection>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        Ok(listed_connections(broker, "Web MQTT").await)
    }
}

/// The connections that have sent CONNECT, and whose protocol's title begins with `title`.
async fn listed_connections(broker: &Broker, title: &str) -> Vec<ListedMqttConnection> {
    let mut rows = Vec::new();
    for connection in reachable_connections(broker, false).await {
        if connection.protocol_title.starts_with(title)
            && let Some(device) = &connection.device
            && let Some(client) = ClientColumns::of_device(device)
            && !client.client_id.is_empty()
        {
            rows.push(ListedMqttConnection::new(broker, &connection, client));
        }
        // The thread may be that of the metadata, and there may be very many connections.
        tokio::task::consume_budget().await;
    }
    rows
}

/// A connection with the further columns of RabbitMQ's MQTT plugin.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedMqttConnection {
    #[serde(flatten)]
    pub connection: ListedConnection,
    #[serde(flatten)]
    #[schemars(with = "Map<String, Value>")]
    pub client: ClientColumns,
    /// The user properties of the packet CONNECT.
    #[schemars(with = "Vec<(String, String, Value)>")]
    pub user_property: Arguments,
    /// The user whom the client's certificate has named, or `none`.
    pub ssl_login_name: String,
    /// The same as `name`.
    pub conn_name: String,
    /// The same as `state`.
    pub connection_state: String,
}

impl ListedMqttConnection {
    /// The columns that an operator can choose beside [`ListedConnection::COLUMNS`].
    pub const OWN_COLUMNS: &[&str] = &[
        "client_id",
        "conn_name",
        "connection_state",
        "clean_sess",
        "session_expiry_interval",
        "will_msg",
        "exchange",
        "prefetch",
        "messages_unconfirmed",
        "messages_unacknowledged",
        "user_property",
        "ssl_login_name",
    ];

    fn new(broker: &Broker, connection: &ConnectionInfo, client: ClientColumns) -> Self {
        let user_properties = connection
            .client_properties
            .get("user_property")
            .and_then(|value| value.as_table());
        Self {
            connection: ListedConnection::new(broker, connection),
            client,
            user_property: user_properties.map(Arguments::from).unwrap_or_default(),
            ssl_login_name: ssl_login_name(connection),
            conn_name: connection.name.clone(),
            connection_state: connection.state.clone(),
        }
    }
}

impl Row for ListedMqttConnection {
    fn name(&self) -> &str {
        self.connection.name()
    }

    fn scope(&self) -> Scope<'_> {
        self.connection.scope()
    }
}
