//! The command `list_stomp_connections`.

use warren_operations::clients::connections::ListedConnection;
use warren_operations::protocols::stomp::{ListStompConnections, ListedStompConnection};

use crate::command::{Command, command, owned, table};

/// The commands that STOMP adds to the command line.
pub(super) fn commands() -> Vec<Command> {
    let about = "STOMP connections of all nodes [default columns: session_id conn_name]";
    let list = command::<ListStompConnections>("list_stomp_connections", about)
        .columns(&["session_id", "conn_name"], all_columns)
        .fixed_banner("Listing STOMP connections ...");
    table![list]
}

fn all_columns() -> Vec<String> {
    owned(
        &[
            ListedStompConnection::OWN_COLUMNS,
            ListedConnection::COLUMNS,
        ]
        .concat(),
    )
}
