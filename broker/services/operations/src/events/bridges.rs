//! Publishes the changes of this node's shovels and federation links to the event exchange.

use std::collections::BTreeMap;

use serde::Serialize;
use warren_bridge::definition::defined_bridges;
use warren_machines::metadata::Catalog;

use super::event_fields;
use crate::Broker;
use crate::bridges::federation::{FederationLinkKind, FederationLinkRow};
use crate::bridges::shovels::ShovelRow;
use crate::bridges::{self, Listed};

/// The routing keys of the events about one kind of bridge.
#[derive(Clone, Copy, PartialEq)]
struct RoutingKeys {
    status: &'static str,
    removed: &'static str,
}

const SHOVEL: RoutingKeys = RoutingKeys {
    status: "shovel.worker.status",
    removed: "shovel.worker.removed",
};
const LINK: RoutingKeys = RoutingKeys {
    status: "federation.link.status",
    removed: "federation.link.removed",
};

/// The fields of a bridge's events: a part of its row in the HTTP API.
#[derive(Default, PartialEq, Serialize)]
struct BridgeFields {
    vhost: String,
    name: Option<String>,
    status: Option<&'static str>,
    /// Why a shovel has failed.
    reason: Option<String>,
    id: Option<String>,
    #[serde(rename = "type")]
    kind: &'static str,
    upstream: Option<String>,
    uri: Option<String>,
    exchange: Option<String>,
    upstream_exchange: Option<String>,
    queue: Option<String>,
    upstream_queue: Option<String>,
    /// Why a federation link has failed.
    error: Option<String>,
}

/// What was last published about a bridge.
#[derive(PartialEq)]
struct Published {
    keys: RoutingKeys,
    fields: BridgeFields,
}

impl Published {
    fn of(listed: &Listed) -> Option<Self> {
        let status = Some(listed.state());
        if let Some(shovel) = ShovelRow::of(listed) {
            let fields = BridgeFields {
                vhost: shovel.progress.vhost,
                name: Some(shovel.name),
                status,
                reason: shovel.progress.reason,
                kind: shovel.kind,
                ..BridgeFields::default()
            };
            return Some(Self {
                keys: SHOVEL,
                fields,
            });
        }

        let link = FederationLinkRow::of(listed)?;
        let fields = BridgeFields {
            vhost: link.progress.vhost,
            status,
            id: Some(link.id),
            kind: match link.kind {
                FederationLinkKind::Exchange => "exchange",
                FederationLinkKind::Queue => "queue",
            },
            upstream: Some(link.upstream),
            uri: Some(link.uri),
            exchange: link.exchange,
            upstream_exchange: link.upstream_exchange,
            queue: link.queue,
            upstream_queue: link.upstream_queue,
            error: link.progress.reason,
            ..BridgeFields::default()
        };
        Some(Self { keys: LINK, fields })
    }
}

/// The bridges that this node ran at the last poll, by their keys.
#[derive(Default)]
pub(super) struct BridgeWatch(BTreeMap<String, Published>);

impl BridgeWatch {
    pub(super) fn publish_changes(&mut self, broker: &Broker, catalog: &Catalog) {
        let events = broker.directory.events();
        let mut before = std::mem::take(&mut self.0);
        let all_keys = [SHOVEL.status, SHOVEL.removed, LINK.status, LINK.removed];
        if !all_keys.iter().any(|key| events.should_publish(key)) {
            return;
        }

        for listed in bridges::list_own_bridges(broker) {
            let Some(now) = Published::of(&listed) else {
                continue;
            };
            if before.remove(&listed.bridge.key).as_ref() != Some(&now) {
                events.publish(now.keys.status, || event_fields(&now.fields));
            }
            self.0.insert(listed.bridge.key, now);
        }
        if before.is_empty() {
            return;
        }

        // A bridge that is still defined has only moved to another node.
        for bridge in defined_bridges(catalog).iter() {
            before.remove(&bridge.key);
        }
        for removed in before.into_values() {
            let fields = BridgeFields {
                status: None,
                reason: None,
                error: None,
                ..removed.fields
            };
            events.publish(removed.keys.removed, || event_fields(&fields));
        }
    }
}
