//! Closes connections on any node at an operator's request.

use serde::{Deserialize, Serialize};
use warren_api::Request;
use warren_machines::auth::BackendKind;

use crate::clients;
use crate::local::Question;
use crate::{Broker, Failure, Rows};

/// Selects the connections to close. A field that is `None` matches all, so one of a newer build
/// must not be ignored.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ConnectionFilter {
    /// The connection's pid or name, as shown in listings.
    pub(crate) pid: Option<String>,
    pub(crate) vhost: Option<String>,
    pub(crate) user: Option<String>,
    /// The backend that the user belongs to.
    pub(crate) realm: Option<BackendKind>,
    /// Maximum number of connections to close per node.
    pub(crate) limit: Option<u64>,
}

/// Closes the matching connections: with a limit only on this node, as rabbitmqctl does;
/// otherwise on all nodes.
pub(crate) async fn close_connections(broker: &Broker, request: &Request) -> Rows {
    let [pid, vhost, user] =
        ["pid", "vhost", "user"].map(|key| request.optional(key).map(str::to_owned));
    let limit = request
        .parse::<Option<u64>>("limit")?
        .filter(|limit| *limit > 0);
    // Only an administrator closes the connections of namesakes from other backends.
    let tenant = request
        .caller
        .as_ref()
        .filter(|caller| !caller.has_tag("administrator"));
    let realm = tenant.map(|tenant| tenant.principal.realm());
    let (meant, reason) = (
        ConnectionFilter {
            pid,
            vhost,
            user,
            realm,
            limit,
        },
        request.name("reason").to_owned(),
    );
    let closed = match limit {
        Some(_) => close_here(broker, &meant, &reason).await,
        None => broker.rows_of_all(Question::Close { meant, reason }).await,
    };
    match request.optional("pid") {
        Some(pid) if closed.is_empty() => {
            Err(Failure::invalid(format!("connection {pid} does not exist")))
        }
        _ => Ok(vec![
            serde_json::json!({"connections": closed.len()}).to_string(),
        ]),
    }
}

/// Closes the matching connections of this node, and returns a row for each.
pub(crate) async fn close_here(
    broker: &Broker,
    meant: &ConnectionFilter,
    reason: &str,
) -> Vec<String> {
    let mut closed = Vec::new();
    for connection in broker.registry.describe_all().await {
        let pid = clients::session_pid(broker, connection.session);
        let is_meant = meant
            .pid
            .as_ref()
            .is_none_or(|wanted| *wanted == pid || *wanted == connection.name)
            && meant
                .vhost
                .as_ref()
                .is_none_or(|vhost| connection.vhost == vhost.as_str())
            && meant.realm.is_none_or(|realm| connection.realm == realm)
            && meant
                .user
                .as_ref()
                .is_none_or(|user| connection.user == user.as_str());
        // A connection that is still in its handshake has no vhost yet, so no vhost filter
        // matches it.
        let is_enough = meant
            .limit
            .is_some_and(|limit| closed.len() as u64 >= limit);
        if is_meant && !is_enough && broker.registry.close(connection.session.id, reason) {
            closed.push(pid);
        }
    }
    closed
}
