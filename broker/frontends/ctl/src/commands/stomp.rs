//! The command `list_stomp_connections`.

use warren_api::listed::{self, names};

use crate::command::{Command, command};

/// The columns that STOMP connections have in addition to [`listed::CONNECTIONS`].
const EXTRA_COLUMNS: &str =
    "session_id conn_name connection_state version auth_login ssl_login_name";

/// The commands that STOMP adds to the command line.
pub(super) fn commands() -> Vec<Command> {
    let about = "STOMP connections of all nodes [default columns: session_id conn_name]";
    let list = command("list_stomp_connections", about)
        .columns("session_id conn_name", all_columns)
        .global()
        .banner("Listing STOMP connections ...");
    vec![list]
}

fn all_columns() -> Vec<String> {
    [names(EXTRA_COLUMNS), names(listed::CONNECTIONS)].concat()
}
