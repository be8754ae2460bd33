//! `report`: status, configuration and all listings in one answer, for support requests.
//!
//! Each row is an object with one field: `status`, `cluster_status` or `environment` with the row
//! of that verb, `listing` with the title and the columns of a listing that begins, or `row` with a
//! row of that listing.

use serde_json::{Value, json};
use warren_api::{Request, listed};
use warren_codec::uri::without_secrets;

use crate::dispatch;
use crate::{Broker, Rows};

/// A listing's verb, its title, and its columns unless it has all.
type Listing = (&'static str, &'static str, &'static str);

const OF_CLUSTER: [Listing; 5] = [
    ("list_connections", "connections", listed::CONNECTIONS),
    ("list_channels", "channels", listed::CHANNELS),
    ("list_users", "users", ""),
    ("list_vhosts", "vhosts", ""),
    ("list_global_parameters", "global runtime parameters", ""),
];

/// Listings of one virtual host, without the columns that are expensive.
const OF_VHOST: [Listing; 6] = [
    ("list_queues", "queues for vhost {}", QUEUE_COLUMNS),
    (
        "list_exchanges",
        "exchanges for vhost {}",
        "name type durable auto_delete internal arguments policy",
    ),
    ("list_bindings", "bindings for vhost {}", ""),
    (
        "list_permissions",
        "permissions for vhost \"{}\"",
        "user configure write read",
    ),
    ("list_policies", "policies for vhost \"{}\"", ""),
    (
        "list_parameters",
        "runtime parameters for vhost \"{}\"",
        "component name value",
    ),
];
const QUEUE_COLUMNS: &str = "name type state durable auto_delete arguments policy leader members online messages \
    messages_ready messages_unacknowledged message_bytes consumers consumer_utilisation";

/// Removes the credentials and the query from each URI in the value, because reports are passed on
/// to others.
fn masked(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(masked).collect(),
        Value::Object(fields) => fields
            .into_iter()
            .map(|(name, field)| (name, masked(field)))
            .collect(),
        // A parameter's value is JSON in a string.
        Value::String(text) if text.contains(['@', '?']) => {
            Value::String(match serde_json::from_str(&text) {
                Ok(inner) => masked(inner).to_string(),
                Err(_) if text.contains("://") => without_secrets(&text),
                Err(_) => text,
            })
        }
        other => other,
    }
}

pub(crate) async fn report(broker: &Broker) -> Rows {
    let mut parts = Vec::new();
    for verb in ["status", "cluster_status", "environment"] {
        parts.extend(report_part(broker, verb, Request::new(verb)).await);
    }
    let mut listings = Vec::from(OF_CLUSTER.map(|listing| (listing, None)));
    for vhost in broker.view.catalog().vhosts() {
        listings.extend(OF_VHOST.map(|listing| (listing, Some(vhost.name.to_string()))));
    }
    for ((verb, title, columns), vhost) in listings {
        let title = format!(
            "Listing {} ...",
            title.replace("{}", vhost.as_deref().unwrap_or_default())
        );
        let columns: Vec<&str> = columns.split_whitespace().collect();
        parts.push(json!({"listing": {"title": title, "columns": columns}}).to_string());
        let request = Request::new(verb)
            .with("vhost", vhost)
            .with("columns", columns);
        parts.extend(report_part(broker, "row", request).await);
    }
    Ok(parts)
}

/// A part that fails is left out, because reports are needed when something does not work.
async fn report_part(broker: &Broker, field: &str, request: Request) -> Vec<String> {
    let rows = dispatch::dispatch(broker, &request)
        .await
        .unwrap_or_default();
    let rows = rows
        .iter()
        .filter_map(|row| warren_api::json::read(row).ok());
    rows.map(|row| json!({field: masked(row)}).to_string())
        .collect()
}
