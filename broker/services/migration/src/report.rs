//! What an operator is told about a migration.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Failure, Query, Row, Scope, json};
use warren_machines::metadata::migration::{Migration, QueueTransfer, Stage, TransferMode};
use warren_operations::{Broker, bridges, clients, peers};
use warren_session::session::describe::ConnectionInfo;

use crate::driver::needs_shovel;
use crate::listing::{Listing, describe_own_client};
use crate::service::{Migrations, Progress};
use crate::shovel::shovel_name;
use crate::source::shown_url;

/// The failure in the record of an abandoned migration. It is stored, so it must not change.
pub(crate) const ABANDONED: &str = "it was abandoned: the source may not be locked, and its queues \
                                    may have messages that are missing here";

/// The migration of one virtual host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MigrationRow {
    pub vhost: String,
    pub state: MigrationState,
    /// The source's URL, without secrets.
    pub source: String,
    /// How long clients have waited at the switch, in milliseconds. In a plan, it is an estimate.
    pub pause_ms: Option<u64>,
    /// The number of connections that this cluster relays.
    pub relayed: u64,
    /// The clients that connect to the source directly.
    pub direct: Vec<String>,
    /// The clients that were connected before the switch, and are not now.
    pub missing: Vec<String>,
    /// A plan's findings, what has failed, and what the migration waits for.
    pub notes: Vec<String>,
    pub queues: Vec<MovedRow>,
    /// What the operator does next.
    pub next: String,
}

impl Row for MigrationRow {
    fn name(&self) -> &str {
        &self.vhost
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

/// How far a migration has come. It is `planned` only in a plan, which changes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum MigrationState {
    #[default]
    Planned,
    Copying,
    Relaying,
    Switching,
    Unlocking,
    Aborted,
    Releasing,
    Done,
}

impl MigrationState {
    pub(crate) fn of(stage: Stage) -> Self {
        match stage {
            Stage::Copying => Self::Copying,
            Stage::Relaying => Self::Relaying,
            Stage::Locking | Stage::Moving | Stage::Opening => Self::Switching,
            Stage::Unlocking { .. } => Self::Unlocking,
            Stage::Aborted => Self::Aborted,
            Stage::Releasing => Self::Releasing,
            Stage::Done => Self::Done,
        }
    }
}

/// Shows the state as JSON names it.
impl fmt::Display for MigrationState {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(out)
    }
}

/// Where the messages of one queue are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MovedRow {
    pub queue: String,
    /// The number of messages at the source when it was locked.
    pub found: u64,
    /// The number of messages that were copied during the pause. It includes the dead letters that
    /// the queue has got at the source meanwhile.
    pub moved: u64,
    /// The number of messages at the source now, or when the migration ended.
    pub left: u64,
    pub remark: String,
}

/// Asks a node for the progress of a virtual host's migration. The answer is one row, which is null
/// unless the node drives that migration.
#[derive(Serialize, Deserialize)]
pub(crate) struct AskProgress {
    vhost: String,
}

impl Query for AskProgress {
    const NAME: &str = "migration";
    type Row = Option<Progress>;
    type Service = Arc<Migrations>;

    async fn answer(self, migrations: &Arc<Migrations>) -> Vec<Option<Progress>> {
        vec![migrations.progress.lock().get(&self.vhost).cloned()]
    }
}

/// The open connections of a virtual host on all nodes of this cluster.
pub(crate) async fn clients_of(broker: &Broker, vhost: &str) -> Vec<ConnectionInfo> {
    let mut connections = clients::reachable_connections(broker, false).await;
    connections.retain(|connection| {
        connection.vhost == vhost && !matches!(connection.state.as_str(), "closing" | "closed")
    });
    connections
}

/// Reports on a migration by its record, its driver and its source. Returns `None` if the virtual
/// host has no migration.
pub(crate) async fn current_row(migrations: &Migrations, vhost: &str) -> Option<MigrationRow> {
    let broker = &migrations.broker;
    let query = AskProgress {
        vhost: vhost.to_owned(),
    };
    let answers = peers::ask_all(broker, &query).await;
    let mut record = migrations.record(vhost)?;
    let clients = clients_of(broker, vhost).await;

    let mut notes = Vec::new();
    let mut drivers = answers.into_iter().flatten();
    if let Some(progress) = drivers.find(|progress| progress.stage == record.stage) {
        record.switch.queues = progress.transfers;
        notes = progress.notes;
    }
    if matches!(record.stage, Stage::Unlocking { .. }) {
        for permission in record.switch.permissions.values() {
            notes.push(format!("is being put back: {}", json::write(permission)));
        }
    }
    if record.switch.pause_ms.is_some() {
        notes.extend(failing_bridges(broker, vhost).await);
        // The record has no entry for the queues that were empty.
        for queue in broker.catalog().queues(vhost) {
            if queue.exclusive_owner.is_none() {
                let name = queue.name.to_string();
                record.switch.queues.entry(name).or_default();
            }
        }
    }

    let mut row = row_of(vhost, &record, &clients);
    row.notes.extend(notes);
    if record.stage == Stage::Relaying {
        match list_source(migrations, vhost, &record).await {
            Ok(listing) => {
                row.direct = listing.direct_clients(&record.source, &clients);
                row.queues = backlogs(&listing);
            }
            Err(failure) => row.notes.push(failure.text),
        }
    }
    Some(row)
}

async fn list_source(
    migrations: &Migrations,
    vhost: &str,
    record: &Migration,
) -> Result<Listing, Failure> {
    let api = migrations.source_api(record)?;
    Listing::fetch(&api, vhost, record).await
}

/// A note for each shovel or federation link of the virtual host that fails in this cluster.
async fn failing_bridges(broker: &Broker, vhost: &str) -> Vec<String> {
    let mut notes = Vec::new();
    for listed in bridges::list_bridges(broker).await {
        if listed.bridge.vhost.as_str() == vhost && listed.is_down() {
            notes.push(format!(
                "{} '{}' fails here: {}",
                listed.bridge.component(),
                listed.bridge.name,
                listed.status.reason
            ));
        }
    }
    notes
}

/// How many messages each queue that can move has at the source.
pub(crate) fn backlogs(listing: &Listing) -> Vec<MovedRow> {
    let rows = listing.shared_queues().map(|queue| MovedRow {
        queue: queue.name.clone(),
        left: queue.message_count(),
        ..MovedRow::default()
    });
    rows.collect()
}

/// Reports what the record says. `clients` are the virtual host's connections in this cluster.
pub(crate) fn row_of(vhost: &str, record: &Migration, clients: &[ConnectionInfo]) -> MigrationRow {
    let Migration { stage, switch, .. } = record;
    let mut row = MigrationRow {
        vhost: vhost.to_owned(),
        state: MigrationState::of(*stage),
        source: shown_url(&record.source).to_owned(),
        pause_ms: switch.pause_ms,
        next: next_step(record).to_owned(),
        ..MigrationRow::default()
    };

    if !stage.is_source_locked() {
        let relayed = clients.iter().filter(|client| client.state == "relayed");
        row.relayed = relayed.count() as u64;
    }
    if stage.is_served_here() {
        let connected: BTreeSet<String> = clients.iter().map(describe_own_client).collect();
        row.missing = switch.clients.difference(&connected).cloned().collect();
    }
    if !switch.failure.is_empty() {
        row.notes.push(switch.failure.clone());
    }
    if *stage == Stage::Moving || stage.is_switch_committed() {
        for (name, transfer) in &switch.queues {
            row.queues.push(MovedRow {
                queue: name.clone(),
                found: transfer.found,
                moved: transfer.moved.count,
                left: transfer.left,
                remark: remark(name, transfer, *stage),
            });
        }
    }
    row
}

fn remark(queue: &str, transfer: &QueueTransfer, stage: Stage) -> String {
    let shovel = format!("the shovel '{}'", shovel_name(queue));
    let may_have_messages_left = stage != Stage::Done || transfer.left > 0;
    let lacks_messages = stage.is_switch_committed() && transfer.moved.count < transfer.found;

    if transfer.way.expects_late_messages() {
        format!("{shovel} brings what is at the source or arrives there, until you delete it")
    } else if transfer.way == TransferMode::Followed && may_have_messages_left {
        format!("its messages follow by {shovel}, behind new ones")
    } else if needs_shovel(transfer) {
        format!("what was left follows by {shovel}, and may have repeats")
    } else if transfer.way == TransferMode::Copied && lacks_messages {
        "the missing messages have expired at the source".to_owned()
    } else {
        String::new()
    }
}

/// Tells the operator what to do next.
fn next_step(record: &Migration) -> &'static str {
    match record.stage {
        Stage::Relaying => {
            "Next: point the applications at this cluster, and then run `warrenctl migrate switch`."
        }
        Stage::Copying
        | Stage::Locking
        | Stage::Unlocking { .. }
        | Stage::Moving
        | Stage::Opening => "This step ends by itself.",
        Stage::Aborted => {
            "Clients are still relayed. Point them at the source, and then delete the virtual host \
             here."
        }
        Stage::Releasing => {
            "This cluster serves the virtual host. Keep the source running until the state is \
             `done`."
        }
        Stage::Done if record.switch.failure == ABANDONED => {
            "The migration has ended. Shovel what the source still has."
        }
        Stage::Done if record.switch.queues.values().any(needs_shovel) => {
            "The migration has ended. Keep the source running while `warrenctl shovel_status` \
             shows a shovel that needs it."
        }
        Stage::Done => "The migration has ended. The source is no longer used.",
    }
}
