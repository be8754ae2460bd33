//! Shovels and federation links: their parameters, their status, and restarts.
//!
//! The metadata say which bridges exist, and the nodes add what they know of those that they run.
//! So each bridge is listed exactly once, whatever the nodes answer.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use warren_api::{Cause, Front, Request};
use warren_bridge::definition::{
    Bridge, BridgeKind, DeleteAfter, Link, LinkKind, SHOVEL_COMPONENT, Shovel, defined_bridges,
};
use warren_bridge::{Bridges, State, Status};
use warren_directory::clock;
use warren_machines::metadata::{Change, Parameter};

use crate::local::Question;
use crate::{Broker, Failure, Rows, utc};

pub(crate) fn register(_handlers: &mut warren_api::Handlers, _broker: &crate::Broker) {}

const NO_SHOVEL: &str =
    "Shovel with the given name was not found on the target node and/or virtual host";
const NO_LINK: &str = "Link with the given ID was not found";

/// The columns of `shovel_status`, separated by spaces. After a `=` comes the HTTP API's name for
/// the field, if it differs.
const SHOVEL_COLUMNS: &str = "name vhost type state source=src_uri destination=dest_uri \
    source_protocol=src_protocol destination_protocol=dest_protocol last_changed=timestamp termination_reason=reason \
    source_queue=src_queue source_exchange=src_exchange source_exchange_key=src_exchange_key \
    destination_queue=dest_queue destination_exchange=dest_exchange destination_exchange_key=dest_exchange_key \
    remaining remaining_unacked pending forwarded unroutable backlog warning node";

/// The columns of `federation_status`, in the same form.
const LINK_COLUMNS: &str = "vhost upstream id type status exchange upstream_exchange queue upstream_queue \
    consumer_tag uri local_connection last_changed=timestamp error forwarded unconfirmed backlog warning node";

/// A bridge with its status.
pub struct Listed {
    pub bridge: Bridge,
    /// The name of the node that runs it; empty if none does.
    node: String,
    pub status: Status,
}

impl Listed {
    pub fn is_shovel(&self) -> bool {
        matches!(self.bridge.kind, BridgeKind::Shovel(_))
    }

    pub fn is_down(&self) -> bool {
        self.status.state == State::Failed
    }

    /// RabbitMQ's word for the state.
    pub fn state(&self) -> &'static str {
        match self.status.state {
            State::Starting => "starting",
            State::Blocked if self.is_shovel() => "blocked",
            State::Running | State::Blocked => "running",
            State::Failed if self.is_shovel() => "terminated",
            State::Failed => "error",
        }
    }

    /// The object of the HTTP API. It lacks the fields that do not apply.
    pub fn row(&self) -> Value {
        let status = &self.status;
        let mut row = match &self.bridge.kind {
            BridgeKind::Shovel(shovel) => self.shovel_fields(shovel),
            BridgeKind::Link(link) => self.link_fields(link),
        };
        // RabbitMQ writes `2026-12-26 8:52:30`.
        let timestamp = utc(status.changed_at_ms)[..19]
            .replace("T0", "T")
            .replace('T', " ");
        for (name, value) in [
            ("node", json!(self.node)),
            ("vhost", json!(self.bridge.vhost.as_str())),
            ("timestamp", json!(timestamp)),
            ("forwarded", json!(status.forwarded)),
            ("unroutable", json!(status.unroutable)),
            ("unconfirmed", json!(status.unconfirmed)),
            ("oldest_unconfirmed_ms", json!(status.oldest_unconfirmed_ms)),
            ("backlog", json!(status.backlog)),
            ("reconnects", json!(status.reconnects)),
            ("reason", json!(non_empty(&status.reason))),
            ("warning", json!(non_empty(&status.warning))),
        ] {
            row[name] = value;
        }
        if let Value::Object(fields) = &mut row {
            fields.retain(|_, value| !value.is_null());
        }
        row
    }

    fn shovel_fields(&self, shovel: &Shovel) -> Value {
        let status = &self.status;
        let remaining = match shovel.delete_after {
            DeleteAfter::Count(count) => status.remaining.or(Some(count)),
            DeleteAfter::Never | DeleteAfter::QueueLength => status.remaining,
        };
        let remaining = remaining.map_or_else(|| json!("unlimited"), Value::from);
        let mut row = json!({
            "name": self.bridge.name,
            "type": "dynamic",
            "state": self.state(),
            "blocked_status": if status.state == State::Blocked { "blocked" } else { "running" },
            "pending": status.unconfirmed,
            "remaining": remaining,
            "remaining_unacked": remaining,
        });
        for (side, address, connected) in [
            ("src", &shovel.source, &status.source_uri),
            ("dest", &shovel.destination, &status.destination_uri),
        ] {
            let first = address.uris.first().map(|uri| uri.redacted.as_str());
            for (name, value) in [
                ("uri", non_empty(connected).or(first)),
                ("protocol", Some(address.protocol)),
                ("queue", address.queue.as_deref()),
                ("exchange", address.exchange.as_deref()),
                ("exchange_key", address.routing_key.as_deref()),
            ] {
                row[format!("{side}_{name}")] = json!(value);
            }
        }
        row
    }

    fn link_fields(&self, link: &Link) -> Value {
        let (status, name) = (&self.status, &self.bridge.name);
        let kind = match link.kind {
            LinkKind::Exchange => "exchange",
            LinkKind::Queue => "queue",
        };
        let first = link.upstream.uris.first().map(|uri| uri.redacted.as_str());
        let mut row = json!({
            "upstream": name,
            "id": self.bridge.short_id(),
            "type": kind,
            "status": self.state(),
            "uri": non_empty(&status.source_uri).or(first).unwrap_or_default(),
            "consumer_tag": (link.kind == LinkKind::Queue).then_some(&*link.upstream.consumer_tag),
            "error": self.is_down().then_some(&status.reason),
        });
        row[kind] = json!(&*link.local_name);
        row[format!("upstream_{kind}")] = json!(&*link.upstream_name);
        if self.state() == "running" {
            row["local_connection"] = json!(self.bridge.connection_name());
            // Monitors read a link's metrics from its channel.
            row["local_channel"] = json!({
                "messages_unconfirmed": status.unconfirmed,
                "message_stats": {"publish": status.forwarded + status.unconfirmed, "confirm": status.forwarded},
            });
        }
        row
    }

    /// The row of the command-line tools.
    fn line(&self, columns: &str) -> String {
        let row = self.row();
        let cell = |(column, field): (&str, &str)| {
            (
                column.to_owned(),
                row.get(field).cloned().unwrap_or_else(|| "".into()),
            )
        };
        let columns = columns
            .split(' ')
            .map(|name| name.split_once('=').unwrap_or((name, name)));
        columns.map(cell).collect::<Value>().to_string()
    }
}

fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Joins the bridges with the statuses that nodes have reported, each with its node's name.
fn join(bridges: Vec<Bridge>, mut reports: Vec<(String, Status)>) -> Vec<Listed> {
    // Two nodes report a bridge while it moves. The later entry wins: one that has not failed, then
    // the newer one.
    reports.sort_by_key(|(_, status)| (status.state != State::Failed, status.changed_at_ms));
    let by_key = reports
        .into_iter()
        .map(|report| (report.1.key.clone(), report));
    let mut reports: BTreeMap<_, _> = by_key.collect();
    let listed = |bridge: Bridge| {
        let (node, mut status) = reports.remove(&bridge.key).unwrap_or_default();
        if let Some(halt) = &bridge.disabled_reason {
            (status.state, status.reason) = (State::Failed, halt.clone());
        } else if node.is_empty() {
            status.reason = "no node runs it yet".to_owned();
        }
        if status.changed_at_ms == 0 {
            status.changed_at_ms = clock::wall_clock_ms();
        }
        Listed {
            bridge,
            node,
            status,
        }
    };
    bridges.into_iter().map(listed).collect()
}

/// Lists the shovels, or else the federation links.
pub(crate) async fn bridge_status(broker: &Broker, request: &Request, of_shovels: bool) -> Rows {
    let mut listed = list_bridges(broker).await;
    listed
        .retain(|one| one.is_shovel() == of_shovels && request.selects("vhost", &one.bridge.vhost));
    listed.retain(|one| one.is_down() || !request.is_set("only_down"));
    let row = |one: &Listed| match request.front {
        Front::Tool => one.line(if of_shovels {
            SHOVEL_COLUMNS
        } else {
            LINK_COLUMNS
        }),
        Front::Http => one.row().to_string(),
    };
    Ok(listed.iter().map(row).collect())
}

/// The shovel that the request names, or else the federation link with its `id`.
pub(crate) fn bridge(broker: &Broker, request: &Request) -> Result<Bridge, Failure> {
    let shovel = request.optional("shovel");
    let is_named = |bridge: &Bridge| match shovel {
        Some(name) => bridge.component() == SHOVEL_COMPONENT && bridge.name == name,
        None => bridge.component() != SHOVEL_COMPONENT && bridge.short_id() == request.name("id"),
    };
    let mut all = defined_bridges(&broker.view.catalog()).into_iter();
    let found = all.find(|bridge| request.selects("vhost", &bridge.vhost) && is_named(bridge));
    found.ok_or_else(|| {
        Failure::new(
            Cause::NotFound,
            if shovel.is_some() { NO_SHOVEL } else { NO_LINK },
        )
    })
}

/// With `force`, an internal shovel is deleted too.
pub(crate) fn delete_shovel(broker: &Broker, request: &Request) -> Result<Change, Failure> {
    let Bridge { vhost, name, .. } = self::bridge(broker, request)?;
    if !request.is_set("force") {
        check_not_internal(broker, &vhost, &name)?;
    }
    Ok(Change::ClearParameter {
        vhost,
        component: SHOVEL_COMPONENT.to_owned(),
        name,
    })
}

/// Refuses the deletion of a shovel that is marked as internal.
pub(crate) fn check_not_internal(broker: &Broker, vhost: &str, name: &str) -> Result<(), Failure> {
    let catalog = broker.view.catalog();
    let value = catalog
        .parameter(vhost, SHOVEL_COMPONENT, name)
        .map_or("", |set| &set.value);
    if serde_json::from_str::<Value>(value).is_ok_and(|value| value["internal"] == true) {
        let text = format!("shovel '{name}' is internal: only delete_shovel --force deletes it");
        return Err(Failure::refused(text));
    }
    Ok(())
}

/// All bridges of the cluster.
pub async fn list_bridges(broker: &Broker) -> Vec<Listed> {
    let bridges = defined_bridges(&broker.view.catalog());
    let mut reports = Vec::new();
    if !bridges.is_empty() {
        for (node, rows) in broker.ask_all(Question::Bridges).await {
            let name = broker.name_of(node);
            let statuses = rows
                .iter()
                .filter_map(|row| serde_json::from_str::<Status>(row).ok());
            reports.extend(statuses.map(|status| (name.clone(), status)));
        }
    }
    join(bridges, reports)
}

/// Restarts a bridge, or starts it if it comes from a backup.
pub(crate) async fn restart_bridge(broker: &Broker, request: &Request) -> Rows {
    let (bridge, catalog) = (self::bridge(broker, request)?, broker.view.catalog());
    match catalog.parameter(&bridge.vhost, bridge.component(), &bridge.name) {
        Some(parameter) if parameter.is_stopped => {
            let mut parameter = Parameter::clone(parameter);
            parameter.is_stopped = false;
            broker.submit_rows(Change::SetParameter(parameter)).await
        }
        _ => {
            let key = bridge.key.clone();
            Ok(broker.rows_of_all(Question::RestartBridge { key }).await)
        }
    }
}

/// The bridges that this node runs.
pub fn bridges(broker: &Broker) -> &Bridges {
    &broker.bridges
}

/// The bridges that this node runs, without asking other nodes.
pub fn list_own_bridges(broker: &Broker) -> Vec<Listed> {
    let statuses = self::bridges(broker).statuses();
    if statuses.is_empty() {
        return Vec::new();
    }
    let reports = statuses
        .into_iter()
        .map(|status| (broker.own_name().to_owned(), status));
    let mut listed = join(defined_bridges(&broker.catalog()), reports.collect());
    listed.retain(|listed| !listed.node.is_empty());
    listed
}
