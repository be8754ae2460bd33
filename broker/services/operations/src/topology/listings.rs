//! Listings of virtual hosts, exchanges and bindings.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_api::topology::{BINDINGS, Bound, EXCHANGES, ListedExchange, ListedVhost, VHOSTS};
use warren_api::{Front, Request};
use warren_machines::metadata::Vhost;
use warren_proto::GroupId;

use crate::cluster::listings::replicas_of;
use crate::cluster::members::counted_by;
use crate::{Broker, Rows, json};

/// Only the column `messages_delayed` needs a query to other nodes.
pub(crate) async fn list_exchanges(broker: &Broker, request: &Request) -> Rows {
    let (vhost, catalog) = (request.name("vhost"), broker.view.catalog());
    let delayed: Vec<GroupId> = catalog
        .exchanges(vhost)
        .filter_map(|exchange| exchange.delay_queue_group())
        .collect();
    let asks = !delayed.is_empty()
        && request
            .names("columns")
            .iter()
            .any(|column| column == "messages_delayed");
    let replicas = if asks {
        replicas_of(broker, delayed).await
    } else {
        BTreeMap::new()
    };
    let held = |group| Some(counted_by(replicas.get(&group)?)?.lengths.messages);
    let all = catalog.exchanges(vhost).cloned();
    let listed = all.map(|exchange| ListedExchange {
        messages_delayed: exchange.delay_queue_group().and_then(held),
        exchange,
    });
    Ok(listed
        .map(|exchange| json(&request.front.row(EXCHANGES, &exchange)))
        .collect())
}

pub(crate) fn list_bindings(broker: &Broker, vhost: &str) -> Vec<String> {
    Bound::all(&broker.view.catalog(), vhost)
        .iter()
        .map(|bound| json(&Front::Tool.row(BINDINGS, bound)))
        .collect()
}

pub(crate) fn list_vhosts(broker: &Broker) -> Vec<String> {
    broker
        .view
        .catalog()
        .vhosts()
        .map(|vhost| json(&Front::Tool.row(VHOSTS, &listed_vhost(broker, vhost))))
        .collect()
}

pub fn listed_vhost(broker: &Broker, vhost: &Arc<Vhost>) -> ListedVhost {
    let own_type = Some(vhost.default_queue_type.as_str()).filter(|name| !name.is_empty());
    ListedVhost {
        vhost: vhost.clone(),
        default_queue_type: own_type
            .unwrap_or_else(|| broker.info.default_queue_type.name())
            .to_owned(),
        is_traced: broker.info.traces.is_traced(&vhost.name),
        nodes: broker.nodes().into_values().collect(),
        running: broker.running(),
    }
}
