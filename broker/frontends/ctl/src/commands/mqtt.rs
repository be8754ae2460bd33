//! The command-line commands for MQTT's connections, sessions and retained messages.

use clap::value_parser;
use warren_api::listed::{self, names};

use crate::command::{Command, command};
use crate::output;

/// The columns that MQTT connections have in addition to [`listed::CONNECTIONS`].
const CONNECTION_COLUMNS: &[&str] = &[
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

/// The columns of `list_mqtt_sessions`.
const SESSION_COLUMNS: &[&str] = &[
    "client_id",
    "connected",
    "node",
    "connection",
    "disconnected_at",
    "expiry_s",
    "expires_at",
    "has_will",
    "subscription_count",
    "subscriptions",
    "messages_ready",
    "messages_unacknowledged",
    "message_bytes_ready",
    "max_length",
    "max_length_bytes",
    "messages_dropped",
];

/// The columns of `list_retained_messages`.
const RETAINED_MESSAGE_COLUMNS: &[&str] = &["topic", "routing_key", "bytes", "expires_at"];

/// The commands that MQTT adds to the command-line tool.
pub(super) fn commands() -> Vec<Command> {
    let connections = |name, about| {
        let all = || {
            let mut columns = to_strings(CONNECTION_COLUMNS);
            columns.extend(names(listed::CONNECTIONS));
            columns
        };
        command(name, about)
            .columns("client_id conn_name", all)
            .global()
    };
    vec![
        connections(
            "list_mqtt_connections",
            "MQTT connections of all nodes [default columns: client_id conn_name]",
        )
        .banner("Listing MQTT connections ..."),
        connections(
            "list_web_mqtt_connections",
            "MQTT connections over WebSocket of all nodes",
        )
        .banner("Listing Web MQTT connections ..."),
        with_paging(
            command(
                "list_mqtt_sessions",
                "MQTT sessions [default columns: client_id connected subscriptions]",
            )
            .columns("client_id connected subscriptions", || {
                to_strings(SESSION_COLUMNS)
            })
            .arg("--prefix=PREFIX", "Only client ids that begin with this"),
        ),
        command(
            "delete_mqtt_session <CLIENT_ID>",
            "Ends an MQTT session, with its connection and its messages",
        )
        .banner("Ending the session of \"{client_id}\" in vhost \"{vhost}\" ..."),
        with_paging(
            command(
                "list_retained_messages",
                "MQTT's retained messages [default columns: topic bytes]",
            )
            .columns("topic bytes", || to_strings(RETAINED_MESSAGE_COLUMNS))
            .arg("--prefix=PREFIX", "Only topics that begin with this"),
        ),
        command(
            "get_retained_message <TOPIC>",
            "Shows a topic's retained message",
        )
        .rows("payload payload_encoding payload_bytes properties published_at"),
        command(
            "delete_retained_message <TOPIC>",
            "Deletes a topic's retained message",
        )
        .banner("Deleting the retained message of \"{topic}\" in vhost \"{vhost}\" ..."),
    ]
}

/// Gives a command that lists things the options that select a page, and the output format for a
/// page.
fn with_paging(command: Command) -> Command {
    command
        .arg("--from=FROM", "Begins at this client id or routing key")
        .typed(
            "--count=COUNT (1000)",
            "At most this many, up to 1000",
            value_parser!(u64),
        )
        .output(output::page)
}

fn to_strings(columns: &[&str]) -> Vec<String> {
    columns.iter().copied().map(String::from).collect()
}
