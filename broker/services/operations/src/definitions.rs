//! Definitions: everything that clients and operators declare and set, as one JSON document in
//! RabbitMQ's form.
//!
//! ```text
//!   catalog ──export──▶ document ──plan──▶ phases of changes ──dry_run──▶ metadata, one phase after the other
//!                                   '──▶ the first invalid entry ◀─────'     and nothing is changed
//! ```
//!
//! An import is all-or-nothing, and additive. Mutable objects (users, permissions, limits,
//! policies, parameters) are updated to match the document. Existing queues, exchanges and bindings
//! stay unchanged, as does everything that the document does not mention. Missing sections and
//! unknown keys are ignored.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::future::join_all;
use sha2::{Digest as _, Sha256};
pub use warren_api::arguments;
use warren_api::{Cause, Handlers};
use warren_directory::contain::catch_panic;
use warren_machines::metadata::{Catalog, Change, NodeIncarnation, Outcome, Parameter, Refusal};

use crate::{Broker, Failure, Rules};

mod document;
mod entry;
pub(crate) mod export;
mod import;
mod operations;
#[cfg(test)]
pub(crate) mod tests;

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
const STATE_PARAMETERS: [&str; 2] = [HASH, warren_machines::metadata::reconciler::PAUSE_PARAMETER];
/// The delay before an import at boot is retried.
const RETRY: Duration = Duration::from_secs(1);
/// Maximum number of changes submitted concurrently.
const CONCURRENT_CHANGES_MAX: usize = 256;

/// The phases of an import, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Removes a new cluster's default user and vhost, unless the document wants them.
    First,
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
    /// The phase that imports policies and parameters.
    Settings,
    Queues,
    Bindings,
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

/// Imports the whole document or nothing. `first` holds the default user and vhost, if this
/// import may be a new cluster's first change.
pub(crate) async fn import(
    broker: &Broker,
    vhost: Option<&str>,
    text: &str,
    first: Option<&DefaultAccount>,
    is_restore: bool,
) -> Result<ImportSummary, Failure> {
    let purpose = if is_restore {
        Purpose::Restore
    } else {
        Purpose::Import
    };
    let (plan, _) = plan_import(
        broker,
        Catalog::clone(&broker.view.catalog()),
        vhost,
        text.to_owned(),
        first,
        purpose,
    )
    .await?;
    for changes in plan.phases.values() {
        make(broker, changes).await?;
    }
    // What existed already may have been made by a request that still waits for the other
    // nodes.
    broker
        .metadata
        .request_routing_barrier()
        .await
        .map_err(|_| Failure::unavailable())?;
    Ok(ImportSummary {
        changed: plan.phases.values().flatten().count() as u64,
        notes: plan.notes,
    })
}

/// The changes that a document asks for, if `catalog` would take them all, and the catalog as
/// it would be after them.
pub async fn plan_import(
    broker: &Broker,
    catalog: Catalog,
    vhost: Option<&str>,
    text: String,
    first: Option<&DefaultAccount>,
    purpose: Purpose,
) -> Result<(Plan, Catalog), Failure> {
    let refused = |text: String| Failure::new(Cause::Invalid, text);
    let (vhost, first) = (vhost.map(str::to_owned), first.cloned());
    let home = NodeIncarnation {
        node: broker.directory.node(),
        incarnation: broker.directory.incarnation(),
    };
    let members: Vec<_> = broker.nodes().into_keys().collect();
    let lagging = broker.view.lagging_peers();
    let (group_size, default_queue_type) = (
        broker.info.reconciler.default_group_size,
        broker.info.default_queue_type,
    );
    let password_hashing = broker.info.password_hashing;
    // A backup is restored as it was: a default length limit, for example, would drop its
    // messages.
    let rules = if purpose == Purpose::Restore {
        Rules::default()
    } else {
        broker.info.rules.clone()
    };
    let events = broker.directory.events().settings().clone();
    let plan = move || {
        let document = document::read(&text)
            .map_err(|error| refused(format!("the definitions are no JSON: {error}")))?;
        let target = Target {
            vhost: vhost.as_deref(),
            home,
            members: &members,
            lagging: &lagging,
            group_size,
            default_queue_type,
            password_hashing,
            rules: &rules,
            first: first.as_ref(),
            purpose,
            event_vhost: events.is_enabled.then_some(&events.vhost),
        };
        let plan = import::plan(&catalog, &document, &target).map_err(refused)?;
        let planned = dry_run(&catalog, &plan.phases)?;
        Ok((plan, planned))
    };
    // A large document, or one with plaintext passwords to hash, would block the metadata's
    // thread for too long.
    let planning = tokio::task::spawn_blocking(move || catch_panic(plan));
    planning
        .await
        .map_err(|_| Failure::unavailable())?
        .map_err(|panic| {
            tracing::error!(%panic, "an import of definitions has crashed");
            Failure::new(Cause::Failed, format!("the import has crashed: {panic}"))
        })?
}

/// Submits independent changes concurrently.
pub async fn make(broker: &Broker, changes: &[PlannedChange]) -> Result<(), Failure> {
    let metadata = broker.metadata.on_behalf_of(&crate::author());
    for changes in changes.chunks(CONCURRENT_CHANGES_MAX) {
        let asked = changes
            .iter()
            .map(|planned| metadata.submit(planned.change.clone()));
        for (planned, outcome) in changes.iter().zip(join_all(asked).await) {
            match outcome {
                Ok(Outcome::Done | Outcome::Queue(_)) => {}
                Ok(Outcome::Refused(refusal)) => planned.refused(refusal)?,
                Err(_) => return Err(Failure::unavailable()),
            }
        }
    }
    Ok(())
}

/// Imports a file, or a directory's JSON files in name order, at boot before clients are
/// accepted. Retries while there is no majority. `first` holds a new cluster's default user and
/// vhost.
pub async fn import_file(
    broker: &Broker,
    path: &Path,
    first: &DefaultAccount,
    skip_if_unchanged: bool,
) -> anyhow::Result<()> {
    let (mut documents, mut hash) = (Vec::new(), Sha256::new());
    for path in files(path).map_err(|error| failed(path, &error))? {
        let text = std::fs::read_to_string(&path).map_err(|error| failed(&path, &error))?;
        hash.update(&text);
        documents.push((path, text));
    }
    let value = format!("\"{}\"", BASE64_STANDARD.encode(hash.finalize()));
    let is_unchanged = || {
        broker
            .view
            .catalog()
            .parameter("", "", HASH)
            .is_some_and(|known| known.value == value)
    };
    for (path, text) in &documents {
        // Each attempt compares anew, because another node may have finished the import and
        // serve operators by now.
        let attempt = || async {
            if skip_if_unchanged && is_unchanged() {
                Ok(None)
            } else {
                import(broker, None, text, Some(first), false)
                    .await
                    .map(Some)
            }
        };
        let Some(row) = retry(path, attempt).await? else {
            tracing::info!("the definitions are unchanged, and are not imported again");
            return Ok(());
        };
        for note in row.notes {
            tracing::warn!(path = %path.display(), "{note}");
        }
        tracing::info!(path = %path.display(), changed = row.changed, "definitions imported");
    }
    if skip_if_unchanged {
        let parameter = Parameter {
            name: HASH.to_owned(),
            value,
            ..Parameter::default()
        };
        retry(path, || {
            broker.submit(Change::SetParameter(parameter.clone()))
        })
        .await?;
    }
    let catalog = broker.view.catalog();
    if catalog.users().all(|user| user.password.is_none()) {
        tracing::warn!(
            "no user can log in with a password: with definitions.path there is no default \
             user, so add one to the definitions or with `warrenctl add_user`"
        );
    }
    Ok(())
}

/// Dry-runs all changes on a copy of the metadata, so that a refusal does not leave a partial
/// import. Returns that copy.
fn dry_run(
    catalog: &Catalog,
    phases: &BTreeMap<Phase, Vec<PlannedChange>>,
) -> Result<Catalog, Failure> {
    let mut changes: Vec<&PlannedChange> = phases.values().flatten().collect();
    loop {
        match catalog.dry_run(changes.iter().map(|planned| &planned.change)) {
            Ok(changed) => return Ok(changed),
            Err(refused) => changes.remove(refused.position).refused(refused.refusal)?,
        }
    }
}

impl PlannedChange {
    /// Decides whether a refusal of this change fails the import.
    fn refused(&self, refusal: Refusal) -> Result<(), Failure> {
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
            // The object was created concurrently; keep it.
            _ if self.may_exist => return Ok(()),
            _ => Cause::Invalid,
        };
        Err(Failure::new(cause, format!("{}: {refusal}", self.entry)))
    }
}

/// Repeats a step of an import at boot while there is no majority.
async fn retry<T, F: Future<Output = Result<T, Failure>>>(
    path: &Path,
    step: impl Fn() -> F,
) -> anyhow::Result<T> {
    loop {
        match step().await {
            Ok(done) => return Ok(done),
            Err(failure) if failure.is_retryable() => {
                tracing::warn!(path = %path.display(), reason = failure.text, "definitions not imported yet");
                tokio::time::sleep(RETRY).await;
            }
            Err(failure) => return Err(failed(path, &failure.text)),
        }
    }
}

fn failed(path: &Path, error: &dyn std::fmt::Display) -> anyhow::Error {
    anyhow::anyhow!("definitions.path {}: {error}", path.display())
}

fn files(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = std::fs::read_dir(path)?.map(|entry| entry.map(|entry| entry.path()));
    let mut files = entries.collect::<std::io::Result<Vec<_>>>()?;
    files.retain(|path| {
        path.extension()
            .is_some_and(|extension| extension == "json")
    });
    files.sort();
    Ok(files)
}
