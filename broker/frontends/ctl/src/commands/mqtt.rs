//! The command-line commands for MQTT's connections, sessions and retained messages.

use clap::{Arg, value_parser};
use serde::Deserialize;
use serde_json::Value;
use warren_api::call::read_row;
use warren_operations::clients::connections::ListedConnection;
use warren_operations::protocols::mqtt::connections::{
    ListMqttConnections, ListWebMqttConnections, ListedMqttConnection,
};
use warren_operations::protocols::mqtt::retained::{
    DeleteRetainedMessage, GetRetainedMessage, ListRetainedMessages, RetainedMessageRow,
};
use warren_operations::protocols::mqtt::sessions::{
    DeleteMqttSession, ListMqttSessions, MqttSessionRow,
};

use crate::arguments::arg;
use crate::command::{Command, command, owned, table};
use crate::task::{Printed, Shown};

/// The commands that MQTT adds to the command-line tool.
pub(super) fn commands() -> Vec<Command> {
    table![
        command::<ListMqttConnections>(
            "list_mqtt_connections",
            "MQTT connections of all nodes [default columns: client_id conn_name]"
        )
        .columns(&["client_id", "conn_name"], connection_columns)
        .fixed_banner("Listing MQTT connections ..."),
        command::<ListWebMqttConnections>(
            "list_web_mqtt_connections",
            "MQTT connections over WebSocket of all nodes"
        )
        .columns(&["client_id", "conn_name"], connection_columns)
        .fixed_banner("Listing Web MQTT connections ..."),
        command::<ListMqttSessions>(
            "list_mqtt_sessions",
            "MQTT sessions [default columns: client_id connected subscriptions]"
        )
        .columns(&["client_id", "connected", "subscriptions"], || owned(
            MqttSessionRow::COLUMNS
        ))
        .arg("--prefix=PREFIX", "Only client ids that begin with this")
        .args(paging())
        .output(|_, page, shown| show_page(page.next, shown)),
        command::<DeleteMqttSession>(
            "delete_mqtt_session <CLIENT_ID>",
            "Ends an MQTT session, with its connection and its messages"
        )
        .destructive()
        .banner(|op| format!(
            "Ending the session of \"{}\" in vhost \"{}\" ...",
            op.client_id, op.vhost
        )),
        command::<ListRetainedMessages>(
            "list_retained_messages",
            "MQTT's retained messages [default columns: topic bytes]"
        )
        .columns(&["topic", "bytes"], || owned(RetainedMessageRow::COLUMNS))
        .arg("--prefix=PREFIX", "Only topics that begin with this")
        .args(paging())
        .output(|_, page, shown| show_page(page.next, shown)),
        command::<GetRetainedMessage>(
            "get_retained_message <TOPIC>",
            "Shows a topic's retained message"
        )
        .rows(&[
            "payload",
            "payload_encoding",
            "payload_bytes",
            "properties",
            "published_at"
        ]),
        command::<DeleteRetainedMessage>(
            "delete_retained_message <TOPIC>",
            "Deletes a topic's retained message"
        )
        .destructive()
        .banner(|op| format!(
            "Deleting the retained message of \"{}\" in vhost \"{}\" ...",
            op.topic, op.vhost
        )),
    ]
}

fn connection_columns() -> Vec<String> {
    owned(&[ListedMqttConnection::OWN_COLUMNS, ListedConnection::COLUMNS].concat())
}

/// The options that select a page.
fn paging() -> [Arg; 2] {
    let count = arg("--count=COUNT (1000)", "At most this many, up to 1000");
    [
        arg("--from=FROM", "Begins at this client id or routing key"),
        count.value_parser(value_parser!(u64)),
    ]
}

/// The rows of a page with all their fields, from which the operator chooses by name.
#[derive(Deserialize)]
struct PageRows {
    items: Vec<Value>,
}

/// Prints the rows of a page. With a banner, it also says where the `next` page begins.
fn show_page(next: Option<String>, shown: &Shown<'_>) -> Printed {
    let page: PageRows = read_row(&shown.rows.concat())?;
    let table = shown.style.rows(&shown.tool.plan.columns, &page.items);
    match next {
        Some(next) if shown.style.banner => Ok(format!("{table}There are more: --from={next:?}\n")),
        Some(_) | None => Ok(table),
    }
}
