//! The command `list_stomp_connections`.

use warren_api::Rows;
use warren_operations::Broker;
use warren_operations::clients::map_in_turns;
use warren_operations::protocols::Verb;
use warren_session::session::Endpoints;
use warren_session::session::describe::ConnectionInfo;

use crate::connection::session_name;
use warren_operations::clients;

const COMMAND_NAME: &str = "list_stomp_connections";

pub(crate) const VERBS: &[Verb] = &[Verb {
    name: COMMAND_NAME,
    signature: None,
    handle: |broker, _| Box::pin(list_connections(broker)),
}];

/// Lists the STOMP connections of all reachable nodes.
async fn list_connections(broker: &Broker) -> Rows {
    let mut connections = clients::reachable_connections(broker, false).await;
    connections.retain(|connection| connection.protocol_title.contains("STOMP"));
    Ok(map_in_turns(connections, |connection| connection_row(broker, connection)).await)
}

/// One connection as a JSON row, with the extra columns of RabbitMQ's STOMP plugin.
fn connection_row(broker: &Broker, connection: ConnectionInfo) -> String {
    // The title is, for example, "STOMP 1.2".
    let version = connection.protocol_title.rsplit(' ').next();
    let version = version.unwrap_or_default().to_owned();
    let session_id = session_name(Endpoints {
        peer: connection.peer,
        local: connection.local,
        connected_at_ms: connection.connected_at_ms,
    });
    let has_certificate_login = connection.auth_mechanism == "EXTERNAL";

    let mut row = clients::connection_row(broker, connection);
    row["session_id"] = session_id.into();
    row["version"] = version.into();
    row["conn_name"] = row["name"].clone();
    row["connection_state"] = row["state"].clone();
    row["auth_login"] = row["user"].clone();
    row["ssl_login_name"] = if has_certificate_login {
        row["user"].clone()
    } else {
        "none".into()
    };
    row.to_string()
}
