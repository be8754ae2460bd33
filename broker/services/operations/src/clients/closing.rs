//! Closes connections on any node.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Cause, Details, Document, Effect, Failure, Handlers, Operation, Query, Scope,
    encode_query,
};
use warren_directory::statistics::SampleRanges;
use warren_machines::auth::BackendKind;
use warren_session::session::describe::ConnectionInfo;

use super::{DOWN, is_called, listing_scope, named_connection, not_owner, pid, session_pid};
use crate::Broker;
use crate::peers::{self, Patience};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<CloseConnections>(broker);
    handlers.add::<CloseConnection>(broker);
    handlers.add::<CloseUserConnections>(broker);
    handlers.add_query::<CloseMatching>(broker);
}

/// Closes the connections that match all given fields.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CloseConnections {
    /// What the clients are told.
    pub reason: String,
    pub vhost: Option<String>,
    pub user: Option<String>,
    /// A connection's pid or name, as listings show it.
    pub pid: Option<String>,
    /// Closes at most this many, and only on the called node, as rabbitmqctl does; 0: no limit.
    pub limit: Option<u64>,
    /// Has no effect: the command line leaves out `vhost` instead.
    #[serde(default)]
    pub global: bool,
    /// Has no effect: the connections are closed at once.
    pub per_connection_delay: Option<u64>,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClosedConnections {
    /// How many connections were closed.
    pub connections: usize,
}

impl Document for ClosedConnections {}

impl Operation for CloseConnections {
    const NAME: &str = "close_connections";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ClosedConnections;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        listing_scope(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with_optional("connection", self.pid.as_ref())
            .with_optional("user", self.user.as_ref())
            .with_optional("limit", self.limit)
            .with("reason", &self.reason);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<ClosedConnections, Failure> {
        let filter = ConnectionFilter {
            pid: self.pid.clone(),
            vhost: self.vhost,
            user: self.user,
            realm: None,
            limit: self.limit.filter(|limit| *limit > 0),
        };
        let closed = if filter.limit.is_some() {
            close_here(broker, &filter, &self.reason).await.len()
        } else {
            close_everywhere(broker, filter, &self.reason).await
        };

        if let Some(pid) = self.pid
            && closed == 0
        {
            return Err(Failure::invalid(format!("connection {pid} does not exist")));
        }
        Ok(ClosedConnections {
            connections: closed,
        })
    }
}

/// Closes a connection. Another user's needs the tag administrator.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CloseConnection {
    /// The connection's name.
    pub connection: String,
    /// What the client is told. The HTTP API takes it from the header `X-Reason`.
    #[serde(default)]
    pub reason: String,
}

impl Operation for CloseConnection {
    const NAME: &str = "close_connection";
    const ACCESS: Access = Access::Management;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("connection", &self.connection)
            .with("reason", &self.reason);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<(), Failure> {
        let ranges = SampleRanges::default();
        let connection = named_connection(broker, caller, &self.connection, false, ranges).await?;
        close_one(broker, caller, &connection, &self.reason).await
    }
}

/// Closes all connections of a user. Those of another user need the tag administrator.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CloseUserConnections {
    pub user: String,
    /// What the clients are told. The HTTP API takes it from the header `X-Reason`.
    #[serde(default)]
    pub reason: String,
}

impl Operation for CloseUserConnections {
    const NAME: &str = "close_all_user_connections";
    const ACCESS: Access = Access::Management;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("user", &self.user)
            .with("reason", &self.reason);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<(), Failure> {
        if !caller.is_administrator() && !is_called(caller, &self.user) {
            return Err(not_owner());
        }

        let filter = ConnectionFilter {
            user: Some(self.user),
            realm: closable_realm(caller)?,
            ..ConnectionFilter::default()
        };
        close_everywhere(broker, filter, &self.reason).await;
        Ok(())
    }
}

/// Closes the connection, if the caller is its user or an administrator. It is no error if the
/// connection has ended meanwhile.
pub(crate) async fn close_one(
    broker: &Broker,
    caller: &Caller,
    connection: &ConnectionInfo,
    reason: &str,
) -> Result<(), Failure> {
    if !caller.is_administrator() && !caller.is_user(connection.realm, &connection.user) {
        return Err(not_owner());
    }
    if connection.state == DOWN {
        let text = format!("node {} does not answer", connection.node);
        return Err(Failure::new(Cause::Unavailable, text));
    }

    let filter = ConnectionFilter {
        pid: Some(pid(&connection.node, connection.session.id)),
        realm: closable_realm(caller)?,
        ..ConnectionFilter::default()
    };
    close_everywhere(broker, filter, reason).await;
    Ok(())
}

/// The only login backend whose users' connections the caller may close. It is `None` for an
/// administrator, who also closes those of namesakes from other backends.
fn closable_realm(caller: &Caller) -> Result<Option<BackendKind>, Failure> {
    if caller.is_administrator() {
        return Ok(None);
    }
    Ok(Some(caller.required_user()?.principal.realm()))
}

/// Closes all connections to a virtual host.
pub async fn close_vhost_connections(broker: &Broker, vhost: &str, reason: &str) {
    let filter = ConnectionFilter {
        vhost: Some(vhost.to_owned()),
        ..ConnectionFilter::default()
    };
    close_everywhere(broker, filter, reason).await;
}

/// Selects the connections to close. A field that is `None` matches all, so a field that only a
/// newer build knows must not be ignored.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ConnectionFilter {
    /// The connection's pid or name, as listings show it.
    pid: Option<String>,
    /// A connection that is still in its handshake matches no virtual host.
    vhost: Option<String>,
    user: Option<String>,
    /// The backend that the user belongs to.
    realm: Option<BackendKind>,
    /// The most connections to close on a node.
    limit: Option<u64>,
}

impl ConnectionFilter {
    fn matches(&self, connection: &ConnectionInfo, pid: &str) -> bool {
        let is_named = |wanted: &str| wanted == pid || wanted == connection.name;
        let vhost = self.vhost.as_deref();
        let user = self.user.as_deref();

        self.pid.as_deref().is_none_or(is_named)
            && vhost.is_none_or(|vhost| connection.vhost == vhost)
            && user.is_none_or(|user| connection.user == user)
            && self.realm.is_none_or(|realm| connection.realm == realm)
    }
}

/// Tells a node to close its matching connections. The answer has the pid of each.
#[derive(Serialize, Deserialize)]
struct CloseMatching {
    #[serde(rename = "meant")]
    filter: ConnectionFilter,
    reason: String,
}

impl Query for CloseMatching {
    const NAME: &str = "close";
    type Row = String;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<String> {
        close_here(broker, &self.filter, &self.reason).await
    }
}

/// Closes the matching connections of all nodes that answer, and returns their number.
async fn close_everywhere(broker: &Broker, filter: ConnectionFilter, reason: &str) -> usize {
    let query = CloseMatching {
        filter,
        reason: reason.to_owned(),
    };
    // The rows are only counted: a node of release 0.1.0 sends bare pids, which are not JSON.
    let encoded = encode_query(CloseMatching::NAME, &query);
    let answers = peers::ask_encoded(broker, encoded, Patience::Usual).await;
    answers.iter().map(|(_, pids)| pids.len()).sum()
}

/// Closes the matching connections of this node, and returns their pids.
async fn close_here(broker: &Broker, filter: &ConnectionFilter, reason: &str) -> Vec<String> {
    let limit = filter.limit.unwrap_or(u64::MAX);
    let mut closed = Vec::new();
    for connection in broker.registry.describe_all().await {
        if closed.len() as u64 >= limit {
            break;
        }
        let pid = session_pid(broker, connection.session);
        if filter.matches(&connection, &pid) && broker.registry.close(connection.session.id, reason)
        {
            closed.push(pid);
        }
    }
    closed
}
