//! `report`: status, configuration and all listings in one answer, for support requests.

use serde_json::Value;
use warren_admin_api::{
    BindingRow, ChannelRow, ConnectionRow, ExchangeRow, NodeCall, ParameterRow, PermissionRow, PolicyRow, QueueRow,
    ReportPart, Request, Row, UserRow, VhostRow,
};
use warren_codec::uri::without_secrets;

use super::{Inner, Rows, json};

/// One listing of the report.
struct Listing {
    title: String,
    request: Request,
    columns: Vec<String>,
}

fn listing<R: Row>(title: String, request: Request, columns: &[&str]) -> Listing {
    let columns = match columns {
        [] => R::columns(),
        named => named.iter().map(|name| (*name).to_owned()).collect(),
    };
    Listing { title, request, columns }
}

/// Listings of the whole cluster.
fn of_cluster() -> Vec<Listing> {
    let parameters = Request::ListParameters { vhost: String::new() };
    vec![
        listing::<ConnectionRow>("Listing connections ...".into(), Request::ListConnections, &[]),
        listing::<ChannelRow>("Listing channels ...".into(), Request::ListChannels, &[]),
        listing::<UserRow>("Listing users ...".into(), Request::ListUsers, &[]),
        listing::<VhostRow>("Listing vhosts ...".into(), Request::ListVhosts, &[]),
        listing::<ParameterRow>("Listing global runtime parameters ...".into(), parameters, &["name", "value"]),
    ]
}

/// Listings of one virtual host, without the columns that are expensive.
fn of_vhost(vhost: &str) -> Vec<Listing> {
    let name = || vhost.to_owned();
    let of_queues = [
        "name",
        "type",
        "state",
        "durable",
        "auto_delete",
        "arguments",
        "policy",
        "leader",
        "members",
        "online",
        "messages",
        "messages_ready",
        "messages_unacknowledged",
        "message_bytes",
        "consumers",
        "consumer_utilisation",
    ];
    let queues = Request::ListQueues { vhost: name(), columns: of_queues.map(str::to_owned).to_vec(), only: None };
    let exchanges = Request::ListExchanges { vhost: name(), columns: Vec::new() };
    let of_exchanges = ["name", "type", "durable", "auto_delete", "internal", "arguments", "policy"];
    let policies = Request::ListPolicies { vhost: name(), operator: false };
    let permissions = ["user", "configure", "write", "read"];
    vec![
        listing::<QueueRow>(format!("Listing queues for vhost {vhost} ..."), queues, &of_queues),
        listing::<ExchangeRow>(format!("Listing exchanges for vhost {vhost} ..."), exchanges, &of_exchanges),
        listing::<BindingRow>(
            format!("Listing bindings for vhost {vhost} ..."),
            Request::ListBindings { vhost: name() },
            &[],
        ),
        listing::<PermissionRow>(
            format!("Listing permissions for vhost \"{vhost}\" ..."),
            Request::ListPermissions { vhost: name() },
            &permissions,
        ),
        listing::<PolicyRow>(format!("Listing policies for vhost \"{vhost}\" ..."), policies, &[]),
        listing::<ParameterRow>(
            format!("Listing runtime parameters for vhost \"{vhost}\" ..."),
            Request::ListParameters { vhost: name() },
            &[],
        ),
    ]
}

/// Removes the credentials and the query from each URI in the value, because reports are passed on to others.
fn masked(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(masked).collect(),
        Value::Object(fields) => fields.into_iter().map(|(name, field)| (name, masked(field))).collect(),
        // A parameter's value is JSON in a string.
        Value::String(text) if text.contains(['@', '?']) => Value::String(match serde_json::from_str(&text) {
            Ok(inner) => masked(inner).to_string(),
            Err(_) if text.contains("://") => without_secrets(&text),
            Err(_) => text,
        }),
        other => other,
    }
}

impl Inner {
    /// Builds the report. Parts that fail are left out, because reports are needed when something does not work.
    pub(super) async fn report(&self) -> Rows {
        let mut parts = Vec::new();
        let single = async |request| {
            let rows = self.perform(request).await.unwrap_or_default();
            rows.first().and_then(|row| warren_admin_api::json::read::<Value>(row).ok())
        };
        parts.extend(single(Request::Status).await.map(ReportPart::Status));
        parts.extend(single(Request::ClusterStatus).await.map(ReportPart::ClusterStatus));
        let environment = single(Request::Node(NodeCall::Environment)).await;
        parts.extend(environment.map(masked).map(ReportPart::Environment));
        let catalog = self.view.catalog();
        let vhosts = catalog.vhosts().flat_map(|vhost| of_vhost(&vhost.name));
        for Listing { title, request, columns } in of_cluster().into_iter().chain(vhosts) {
            parts.push(ReportPart::Listing { title, columns });
            let rows = self.perform(request).await.unwrap_or_default();
            let rows = rows.iter().filter_map(|row| warren_admin_api::json::read(row).ok());
            parts.extend(rows.map(masked).map(ReportPart::Row));
        }
        Ok(parts.iter().map(json).collect())
    }
}
