//! The command `list_stomp_connections`.

use warren_admin::Admin;
use warren_admin::clients::map_in_turns;
use warren_admin::protocols::Verb;
use warren_admin_api::Rows;
use warren_admin_api::listed::{self, names};
use warren_ctl::command::{Command, command};
use warren_session::session::Endpoints;
use warren_session::session::describe::ConnectionInfo;

use crate::connection::session_name;

const NAME: &str = "list_stomp_connections";
/// Beside [`listed::CONNECTIONS`].
const COLUMNS: &str = "session_id conn_name connection_state version auth_login ssl_login_name";

pub(crate) const VERBS: &[Verb] = &[Verb {
    name: NAME,
    signature: None,
    handle: |admin, _| Box::pin(list(admin)),
}];

pub(crate) fn commands() -> Vec<Command> {
    let all = || {
        [COLUMNS, listed::CONNECTIONS]
            .into_iter()
            .flat_map(names)
            .collect()
    };
    let command = command(
        NAME,
        "STOMP connections of all nodes [default columns: session_id conn_name]",
    );
    vec![
        command
            .columns("session_id conn_name", all)
            .global()
            .banner("Listing STOMP connections ..."),
    ]
}

async fn list(admin: &Admin) -> Rows {
    let mut all = admin.reachable_connections(false).await;
    all.retain(|connection| connection.protocol_title.contains("STOMP"));
    let row = |connection: ConnectionInfo| {
        let version = connection
            .protocol_title
            .rsplit(' ')
            .next()
            .unwrap_or_default()
            .to_owned();
        let ConnectionInfo {
            peer,
            local,
            connected_at_ms,
            ..
        } = connection;
        let session_id = session_name(Endpoints {
            peer,
            local,
            connected_at_ms,
        });
        let is_certified = connection.auth_mechanism == "EXTERNAL";
        let mut row = admin.connection_row(connection);
        row["session_id"] = session_id.into();
        row["version"] = version.into();
        (row["conn_name"], row["connection_state"]) = (row["name"].clone(), row["state"].clone());
        row["auth_login"] = row["user"].clone();
        row["ssl_login_name"] = if is_certified {
            row["user"].clone()
        } else {
            "none".into()
        };
        row.to_string()
    };
    Ok(map_in_turns(all, row).await)
}
