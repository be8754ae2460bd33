//! Definitions: everything that clients and operators declare and set, as one JSON document in
//! RabbitMQ's form.
//!
//! ```text
//!   catalog ──export──▶ document ──plan──▶ phases of changes ──dry_run──▶ metadata, phase by phase
//!                                   '──▶ the first invalid entry ◀──'     and nothing is changed
//! ```
//!
//! An import is all-or-nothing, and additive. Mutable objects (users, permissions, limits,
//! policies, parameters) are updated to match the document. Existing queues, exchanges and bindings
//! stay unchanged, as does everything that the document does not mention. Missing sections and
//! unknown keys are ignored.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use warren_api::caller::author;
use warren_api::{Cause, Failure, Handlers};
use warren_directory::contain::catch_panic;
use warren_directory::events::audit::Origin;
use warren_machines::metadata::reconciler::PAUSE_PARAMETER;
use warren_machines::metadata::{Catalog, Change, NodeIncarnation, Outcome, Refusal};

use crate::{Broker, Rules};

mod audit;
mod boot;
mod document;
mod entry;
pub(crate) mod export;
mod import;
pub mod initial;
mod operations;
#[cfg(test)]
pub(crate) mod tests;

pub use boot::import_file;
use import::Target;
pub use import::{DefaultAccount, Plan, Purpose};
pub use operations::{
    DefinitionsChunk, DownloadDefinitions, DownloadVhostDefinitions, ExportDefinitions,
    ImportDefinitions, ImportSummary, UploadDefinitions,
};

pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    operations::register(handlers, broker);
}

/// The global parameter with the hash of the definitions that were last imported at a start.
pub const HASH: &str = "imported_definition_hash_value";
/// The global parameters that are a cluster's present state, and are neither exported nor imported.
const STATE_PARAMETERS: [&str; 2] = [HASH, PAUSE_PARAMETER];
/// Maximum number of changes submitted concurrently.
const CONCURRENT_CHANGES_MAX: usize = 256;

/// The phases of an import, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Removes a new cluster's default user and vhost, unless the document wants them.
    DefaultAccount,
    /// Before the vhosts, so that the document's users win over default users of the same names.
    Users,
    Vhosts,
    /// The permissions of default users in a new cluster's vhost.
    DefaultPermissions,
    UserLimits,
    /// Vhost limits that must be raised before the document's queues fit.
    Limits,
    Permissions,
    Exchanges,
    /// Policies and parameters.
    Settings,
    Queues,
    Bindings,
    /// All other vhost limits. They restrict clients, not the document's own queues.
    LastLimits,
}

/// A change that an entry of the document asks for.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedChange {
    pub change: Change,
    /// The entry's label, for error messages.
    pub entry: String,
    /// Whether the import continues if the metadata refuse this change, because the same change may
    /// have been made concurrently.
    pub may_exist: bool,
}

impl PlannedChange {
    /// Fails if this refusal of the change ends the import.
    fn check_refusal(&self, refusal: &Refusal) -> Result<(), Failure> {
        let cause = match refusal {
            // A retried request gets `Repeated` instead of the original refusal, so it is unknown
            // whether the original refusal was harmless.
            Refusal::NeedsNewerFormat { .. }
            | Refusal::Repeated { .. }
            | Refusal::MigrationChanged(_) => Cause::Temporary,
            Refusal::VhostQueueLimit { .. }
            | Refusal::Migrating(_)
            | Refusal::NameTooLong(_)
            | Refusal::TextTooLong { .. }
            | Refusal::PolicyMatchingTooCostly { .. } => Cause::Invalid,
            // The object was created concurrently, and stays as it is.
            _ if self.may_exist => return Ok(()),
            _ => Cause::Invalid,
        };
        Err(Failure::new(cause, format!("{}: {refusal}", self.entry)))
    }
}

/// Imports the whole document or nothing. `vhost` is for entries that name none. `default_account`
/// is given if this import may be a new cluster's first change.
pub(crate) async fn import(
    broker: &Broker,
    vhost: Option<&str>,
    text: &str,
    default_account: Option<&DefaultAccount>,
    purpose: Purpose,
    origin: &Origin,
) -> Result<ImportSummary, Failure> {
    let catalog = Catalog::clone(&broker.catalog());
    let text = text.to_owned();
    let (plan, _) = plan_import(broker, catalog, vhost, text, default_account, purpose).await?;
    for changes in plan.phases.values() {
        make(broker, changes, origin).await?;
    }

    // What existed already may have been made by a request that still waits for the other nodes.
    broker
        .metadata
        .request_routing_barrier()
        .await
        .map_err(|_| Failure::unavailable())?;
    Ok(ImportSummary {
        changed: plan.changes().count() as u64,
        notes: plan.notes,
    })
}

/// The changes that a document asks for, if `catalog` would take them all, and the catalog as it
/// would be after them.
pub async fn plan_import(
    broker: &Broker,
    catalog: Catalog,
    vhost: Option<&str>,
    text: String,
    default_account: Option<&DefaultAccount>,
    purpose: Purpose,
) -> Result<(Plan, Catalog), Failure> {
    let target = target_of(broker, vhost, default_account, purpose);
    let plan = move || {
        let document = document::read(&text)
            .map_err(|error| Failure::invalid(format!("the definitions are no JSON: {error}")))?;
        let plan = import::plan(&catalog, &document, &target).map_err(Failure::invalid)?;
        let planned_catalog = dry_run(&catalog, &plan.phases)?;
        Ok((plan, planned_catalog))
    };

    // A large document, or one with plaintext passwords to hash, would block the metadata's thread
    // for too long.
    match tokio::task::spawn_blocking(move || catch_panic(plan)).await {
        Ok(Ok(result)) => result,
        Ok(Err(panic)) => {
            tracing::error!(%panic, "an import of definitions has crashed");
            let text = format!("the import has crashed: {panic}");
            Err(Failure::new(Cause::Failed, text))
        }
        Err(_) => Err(Failure::unavailable()),
    }
}

fn target_of(
    broker: &Broker,
    vhost: Option<&str>,
    default_account: Option<&DefaultAccount>,
    purpose: Purpose,
) -> Target {
    // A backup is restored as it was: a default length limit, for example, would drop its messages.
    let rules = if purpose == Purpose::Restore {
        Rules::default()
    } else {
        broker.info.rules.clone()
    };
    let events = broker.directory.events().settings();

    Target {
        vhost: vhost.map(str::to_owned),
        home: NodeIncarnation {
            node: broker.directory.node(),
            incarnation: broker.directory.incarnation(),
        },
        members: broker.nodes().into_keys().collect(),
        lagging: broker.view.lagging_peers().to_vec(),
        group_size: broker.info.reconciler.default_group_size,
        default_queue_type: broker.info.default_queue_type,
        password_hashing: broker.info.password_hashing,
        rules,
        default_account: default_account.cloned(),
        purpose,
        event_vhost: events.is_enabled.then(|| events.vhost.to_string()),
    }
}

/// Submits independent changes concurrently. The audit trail names `origin` for those of access.
pub async fn make(
    broker: &Broker,
    changes: &[PlannedChange],
    origin: &Origin,
) -> Result<(), Failure> {
    let metadata = broker.metadata.on_behalf_of(&author());
    for batch in changes.chunks(CONCURRENT_CHANGES_MAX) {
        let submissions = batch
            .iter()
            .map(|planned| metadata.submit(planned.change.clone()));
        let outcomes = join_all(submissions).await;

        // One failure must not hide the other changes of its batch from the trail.
        for (planned, outcome) in batch.iter().zip(&outcomes) {
            if matches!(outcome, Ok(Outcome::Done)) {
                let trail = broker.handlers().audit_trail();
                audit::record_if_access_change(trail, origin, &planned.change);
            }
        }

        for (planned, outcome) in batch.iter().zip(outcomes) {
            match outcome {
                Ok(Outcome::Done | Outcome::Queue(_)) => {}
                Ok(Outcome::Refused(refusal)) => planned.check_refusal(&refusal)?,
                Err(_) => return Err(Failure::unavailable()),
            }
        }
    }
    Ok(())
}

/// Applies all changes to a copy of the metadata, so that a refusal does not leave a partial
/// import. Returns that copy.
fn dry_run(
    catalog: &Catalog,
    phases: &BTreeMap<Phase, Vec<PlannedChange>>,
) -> Result<Catalog, Failure> {
    let mut changes: Vec<&PlannedChange> = phases.values().flatten().collect();
    loop {
        match catalog.dry_run(changes.iter().map(|planned| &planned.change)) {
            Ok(changed) => return Ok(changed),
            Err(refused) => {
                // If the refusal is harmless, the run begins again without that change.
                let planned = changes.remove(refused.position);
                planned.check_refusal(&refused.refusal)?;
            }
        }
    }
}
