//! Publishes the changes of this node's shovels and federation links to the event exchange.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use warren_bridge::definition::defined_bridges;
use warren_machines::metadata::Catalog;

use super::event_fields;
use crate::Broker;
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
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct BridgeFields {
    vhost: Option<String>,
    name: Option<String>,
    status: Option<String>,
    /// Why a shovel has failed.
    reason: Option<String>,
    id: Option<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
    upstream: Option<String>,
    uri: Option<String>,
    exchange: Option<String>,
    upstream_exchange: Option<String>,
    queue: Option<String>,
    upstream_queue: Option<String>,
    /// Why a federation link has failed.
    #[serde(skip_deserializing)]
    error: Option<String>,
}

/// What was last published about a bridge.
#[derive(PartialEq)]
struct Published {
    keys: RoutingKeys,
    fields: BridgeFields,
}

impl Published {
    fn of(listed: &Listed) -> Self {
        let mut fields: BridgeFields = serde_json::to_value(listed.row())
            .and_then(serde_json::from_value)
            .unwrap_or_default();
        fields.status = Some(listed.state().to_owned());
        let keys = if listed.is_shovel() {
            SHOVEL
        } else {
            fields.error = fields.reason.take();
            LINK
        };
        Self { keys, fields }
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
            let now = Published::of(&listed);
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
