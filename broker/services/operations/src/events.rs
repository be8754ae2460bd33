//! What has happened in the cluster: the nodes' observations, and the audit trail.
//!
//! ```text
//!  watch ── observations ──▶ History ◀── records ── operations, clients' purges and deletions
//!    │                        │ │ └─▶ list: `list_events`
//!    ▼                        │ └◀─▶ journal: this node's disk
//!  publisher: event exchange  └◀───▶ sharing: the other nodes
//! ```
//!
//! Each node observes the cluster by itself, and a listing merges the observations of all nodes.
//! A record of the audit trail arises on one node, and is copied to all.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use warren_api::{AuditTrail, Handlers};
use warren_directory::events::fields_from_json;
use warren_directory::events::history::History;
use warren_model::types::Table;

pub use self::sharing::hand_over_records;
pub use self::watch::watch_events;
use crate::Broker;

mod bridges;
mod journal;
pub mod list;
mod message;
pub mod publisher;
mod sharing;
mod watch;

/// How often a node looks for changes.
const INTERVAL: Duration = Duration::from_secs(1);

/// Adds the operations and queries, and begins to keep the audit trail on the disk.
pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    list::register(handlers, broker);
    sharing::register(handlers, history(broker));
    journal::start(
        Path::new(&broker.info.data_dir),
        Arc::clone(history(broker)),
    );
}

/// Where this node's operations are recorded.
pub fn audit_trail(broker: &Broker) -> AuditTrail {
    AuditTrail::new(Arc::clone(history(broker)), broker.own_name().to_owned())
}

/// Whether `warrenctl` has asked this process for a change. Before the node serves clients, nobody
/// else can.
pub fn has_operator_changed_anything(broker: &Broker) -> bool {
    let uptime_ms = broker.info.started.elapsed().as_millis() as u64;
    let started_ms = warren_directory::clock::wall_clock_ms().saturating_sub(uptime_ms);
    let records = history(broker).records_after(0);
    records
        .iter()
        .any(|kept| kept.record.origin.front == "cli" && kept.record.at_ms >= started_ms)
}

fn history(broker: &Broker) -> &Arc<History> {
    broker.directory.events().history()
}

/// Converts a struct to the fields of a published event. Those that are `None` are left out.
fn event_fields(fields: &impl Serialize) -> Table {
    fields_from_json(serde_json::to_value(fields).unwrap_or_default())
}
