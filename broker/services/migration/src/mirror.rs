//! Makes a virtual host's definitions equal to those of the source: an import that also deletes.

use serde_json::Value;
use warren_api::{Failure, json};
use warren_directory::events::audit::Origin;
use warren_machines::metadata::migration::{Migration, Stage};
use warren_machines::metadata::{Catalog, Change, DeleteExchange};
use warren_model::name::VhostName;
use warren_operations::Broker;
use warren_operations::definitions::{self, PlannedChange, Purpose};
use warren_operations::topology::policy_effect::ties;

use self::document::{Document, QueueChoice};
use crate::checks;
use crate::export::Export;
use crate::listing::Listing;
use crate::service::Migrations;
use crate::source::text;

mod deletions;
mod document;

/// The changes that make this cluster's definitions equal to a document.
struct MirrorPlan {
    /// They come before the import.
    deletions: Vec<PlannedChange>,
    /// The phases of the import, in order.
    phases: Vec<Vec<PlannedChange>>,
    /// What is left out or replaced.
    notes: Vec<String>,
    /// The metadata as they would be afterwards.
    catalog_after: Catalog,
}

/// Checks that all definitions of the virtual host can be copied, and changes nothing. Returns
/// notes on what would be left out or replaced, and on ties between policies.
pub(crate) async fn try_copy(
    migrations: &Migrations,
    vhost: &VhostName,
    record: &Migration,
    export: &Export,
    listing: &Listing,
) -> Result<Vec<String>, Failure> {
    let document = Document::of_vhost(vhost, record, export, listing, QueueChoice::All);
    let MirrorPlan {
        mut notes,
        catalog_after,
        ..
    } = plan(&migrations.broker, vhost, record, export, document).await?;

    let vhost = vhost.clone();
    let finding_ties =
        tokio::task::spawn_blocking(move || ties::notes_for_vhost(&catalog_after, &vhost));
    notes.extend(finding_ties.await.map_err(|_| Failure::unavailable())?);
    Ok(notes)
}

/// Copies the definitions of the virtual host, as a step of the migration that has the record's
/// revision. Notes the copied users in the record.
pub(crate) async fn copy(
    migrations: &Migrations,
    vhost: &VhostName,
    record: &mut Migration,
    export: &Export,
    listing: &Listing,
) -> Result<(), Failure> {
    let queues = if record.stage == Stage::Moving {
        QueueChoice::All
    } else {
        QueueChoice::Permanent
    };
    let document = Document::of_vhost(vhost, record, export, listing, queues);
    let users: Vec<String> = document.user_names().map(str::to_owned).collect();
    let plan = plan(&migrations.broker, vhost, record, export, document).await?;
    drop(plan.catalog_after);
    record.users.extend(users);

    // A node that lagged at the start may have let a client in.
    let mut deleted_queues = Vec::new();
    for planned in &plan.deletions {
        if let Change::DeleteQueue { group } = planned.change {
            deleted_queues.push(group);
        }
    }
    checks::check_empty(migrations, deleted_queues).await?;

    submit_fenced(&migrations.broker, vhost, record, plan.deletions).await?;
    for phase in plan.phases {
        submit_fenced(&migrations.broker, vhost, record, phase).await?;
    }
    Ok(())
}

/// Deletes all that can have messages in a virtual host whose switch is undone, as a step of the
/// migration that has the record's revision.
pub(crate) async fn delete_copies(
    broker: &Broker,
    vhost: &VhostName,
    record: &Migration,
) -> Result<(), Failure> {
    let catalog = broker.catalog();
    let mut changes = Vec::new();
    for exchange in catalog.exchanges(vhost) {
        if exchange.hidden_queue_group().is_some() {
            changes.push(Change::DeleteExchange(DeleteExchange {
                vhost: vhost.clone(),
                name: exchange.name.clone(),
                if_unused: false,
            }));
        }
    }
    for queue in catalog.queues(vhost) {
        changes.push(Change::DeleteQueue { group: queue.group });
    }

    let planned = changes.into_iter().map(|change| PlannedChange {
        change,
        entry: "a copy".to_owned(),
        may_exist: true,
    });
    submit_fenced(broker, vhost, record, planned.collect()).await
}

/// Submits the changes so that they are refused if the record is outdated.
async fn submit_fenced(
    broker: &Broker,
    vhost: &VhostName,
    record: &Migration,
    mut changes: Vec<PlannedChange>,
) -> Result<(), Failure> {
    for planned in &mut changes {
        planned.change = record.fence_change(vhost, planned.change.clone());
    }
    definitions::make(broker, &changes, &Origin::within_broker("migration")).await
}

async fn plan(
    broker: &Broker,
    vhost: &VhostName,
    record: &Migration,
    export: &Export,
    mut document: Document,
) -> Result<MirrorPlan, Failure> {
    let latest = broker.catalog();
    let deletions = deletions::plan(&latest, vhost, record, &document, export);
    let mut notes = leave_out_moved_users(&latest, &mut document.users);

    // The import is planned for a virtual host that exists and takes changes.
    let finished = Migration {
        revision: latest.migration(vhost).map_or(0, |known| known.revision),
        stage: Stage::Done,
        ..Migration::default()
    };
    let mut earlier_changes = vec![finished.into_set_change(vhost)];
    earlier_changes.extend(deletions.iter().map(|planned| planned.change.clone()));
    let catalog_before = latest
        .dry_run(earlier_changes.iter())
        .map_err(|refused| Failure::invalid(refused.refusal.to_string()))?;

    let text = json::write(&document);
    let (import, catalog_after) =
        definitions::plan_import(broker, catalog_before, None, text, None, Purpose::Migration)
            .await?;
    let phases: Vec<Vec<PlannedChange>> = import.phases.into_values().collect();

    notes.extend(import.notes);
    for planned in &deletions {
        let entry = &planned.entry;
        notes.push(format!(
            "{entry} is deleted here: the source has none like it"
        ));
    }
    for planned in phases.iter().flatten() {
        if let Change::ChangePassword { name, .. } | Change::SetTags { name, .. } = &planned.change
        {
            notes.push(format!(
                "user '{name}' exists here, and gets the password and the tags that it has at the \
                 source"
            ));
        }
    }
    notes.dedup();

    Ok(MirrorPlan {
        deletions,
        phases,
        notes,
        catalog_after,
    })
}

/// Removes the users that [have moved](deletions::has_moved). Returns a note for each whose
/// password differs at the source.
fn leave_out_moved_users(catalog: &Catalog, users: &mut Vec<Value>) -> Vec<String> {
    let mut notes = Vec::new();
    for user in std::mem::take(users) {
        let known = catalog.user(text(&user, "name"));
        let Some(moved) = known.filter(|known| deletions::has_moved(catalog, &known.name)) else {
            users.push(user);
            continue;
        };

        if let Some(hash) = &moved.password
            && hash.to_base64() != text(&user, "password_hash")
        {
            notes.push(format!(
                "user '{}' has moved with another vhost, and keeps the password that it has here",
                moved.name
            ));
        }
    }
    notes
}
