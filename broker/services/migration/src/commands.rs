//! The operations with which an operator plans, starts, switches and ends migrations.

use std::sync::Arc;
use std::time::{Duration, Instant};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::sleep;
use warren_api::{Access, Caller, Cause, Details, Effect, Failure, Operation, Scope};
use warren_machines::metadata::migration::{Migration, Stage, TransferMode};
use warren_model::name::VhostName;

use crate::report::{self, ABANDONED, MigrationRow, MigrationState};
use crate::service::{Migrations, TICK};

mod start;
mod switch;

/// How long a command waits for the next stage, besides the pause that it allows.
const STAGE_TIMEOUT: Duration = Duration::from_secs(45);

/// Performs a step of moving virtual hosts in from a running RabbitMQ, the source.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Migrate {
    /// Only this virtual host. Otherwise the step is for all that it suits.
    pub vhost: Option<String>,
    pub step: MigrationStep,
    /// For `plan` and `start`: the source's HTTP API, as
    /// `http[s]://ADMINISTRATOR[:PASSWORD]@HOST:PORT`.
    pub url: String,
    /// The administrator's password, if the URL has none.
    pub password: String,
    /// The URIs of the source's nodes, if they are not reached at the ports that they report.
    pub amqp: Vec<String>,
    /// For `switch`: after how many seconds the switch is undone, unless it has copied everything.
    pub max_pause: Option<u64>,
    /// The queues whose messages follow the switch by a shovel, behind new ones.
    pub follow: Vec<String>,
    /// For `switch`: whether to lock out the clients that still connect to the source directly.
    pub force: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MigrationStep {
    /// Changes nothing, and says what will not come along and how long the pause will be.
    Plan,
    /// Copies the definitions, and from then on relays clients to the source.
    Start,
    /// Changes nothing, and reports the progress.
    #[default]
    Status,
    /// Locks the virtual host at the source, copies its messages and opens it here, or else undoes
    /// all of that.
    Switch,
    /// Gives up before the switch is committed, and leaves the source as it was.
    Abort,
    /// Serves the virtual host here with what it has, because the source is lost.
    Abandon,
}

impl Operation for Migrate {
    const NAME: &str = "migrate";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<MigrationRow>;
    type Service = Arc<Migrations>;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    /// The details leave out the source's addresses, which may have passwords.
    fn effect(&self) -> Effect {
        let step = |name| Details::new().with("step", name);
        match self.step {
            MigrationStep::Plan | MigrationStep::Status => Effect::Reads,
            // These two copy users and permissions.
            MigrationStep::Start => Effect::ChangesAccess(step("start")),
            MigrationStep::Switch => {
                let details = step("switch")
                    .with("force", self.force)
                    .with("follow", self.follow.join(","));
                Effect::ChangesAccess(details)
            }
            MigrationStep::Abort => Effect::Changes(step("abort")),
            MigrationStep::Abandon => Effect::Changes(step("abandon")),
        }
    }

    async fn run(self, migrations: &Arc<Migrations>, _: &Caller) -> Result<Self::Reply, Failure> {
        perform_on_own_thread(migrations, self).await
    }
}

/// Shows the progress of the virtual hosts that move in from RabbitMQ.
#[derive(Deserialize, JsonSchema)]
pub struct ListMigrations {}

impl Operation for ListMigrations {
    const NAME: &str = "list_migrations";
    const ACCESS: Access = Access::Administrator;
    type Reply = Vec<MigrationRow>;
    type Service = Arc<Migrations>;

    fn scope(&self) -> Scope<'_> {
        Scope::VisibleVhosts
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, migrations: &Arc<Migrations>, _: &Caller) -> Result<Self::Reply, Failure> {
        let status = Migrate {
            step: MigrationStep::Status,
            ..Migrate::default()
        };
        perform_on_own_thread(migrations, status).await
    }
}

/// Performs the step on the thread of the migrations, where it goes on if its caller disconnects.
async fn perform_on_own_thread(
    migrations: &Arc<Migrations>,
    request: Migrate,
) -> Result<Vec<MigrationRow>, Failure> {
    let Some(thread) = migrations.thread.get() else {
        let text = "the node has not started yet";
        return Err(Failure::new(Cause::Temporary, text));
    };

    let migrations = Arc::clone(migrations);
    let (result_tx, result_rx) = oneshot::channel();
    thread.spawn_fn(move || {
        actix_rt::spawn(async move {
            let result = Box::pin(perform(&migrations, &request)).await;
            // A send error is ignored: the caller may have stopped waiting.
            let _ = result_tx.send(result);
        });
    });
    result_rx
        .await
        .map_err(|_| Failure::new(Cause::Failed, "the request has crashed"))?
}

async fn perform(migrations: &Migrations, request: &Migrate) -> Result<Vec<MigrationRow>, Failure> {
    let named = request.vhost.as_deref();
    let vhosts = match request.step {
        MigrationStep::Plan => return start::plan(migrations, request).await,
        MigrationStep::Start => return start::start(migrations, request).await,
        MigrationStep::Status => {
            let migrating = named_migrations(migrations, named)?;
            migrating.into_iter().map(|(vhost, _)| vhost).collect()
        }
        MigrationStep::Switch => switch::switch(migrations, request).await?,
        MigrationStep::Abort => abort(migrations, named).await?,
        MigrationStep::Abandon => abandon(migrations, named).await?,
    };

    let mut rows = Vec::new();
    for vhost in &vhosts {
        rows.extend(report::current_row(migrations, vhost).await);
    }
    Ok(rows)
}

async fn abort(migrations: &Migrations, named: Option<&str>) -> Result<Vec<VhostName>, Failure> {
    const TOO_LATE: &str = "its switch is committed, so it cannot be aborted";
    let vhosts = select(
        migrations,
        named,
        |stage| !stage.is_switch_committed(),
        TOO_LATE,
    )?;

    for vhost in &vhosts {
        let aborted = |record: &Migration| {
            if record.stage.is_switch_committed() {
                Err(Failure::invalid(format!("vhost '{vhost}': {TOO_LATE}")))
            } else if record.stage.is_served_by_source() {
                Ok(record.with_stage(Stage::Aborted))
            } else {
                Ok(record.with_stage(Stage::Unlocking { is_aborted: true }))
            }
        };
        migrations.update(vhost, aborted).await?;
    }

    let is_aborted = |stage| stage == Stage::Aborted;
    await_stage(migrations, &vhosts, is_aborted, STAGE_TIMEOUT).await?;
    Ok(vhosts)
}

async fn abandon(migrations: &Migrations, named: Option<&str>) -> Result<Vec<VhostName>, Failure> {
    if named.is_none() {
        let text = "`abandon` leaves messages behind, so it needs -p VHOST";
        return Err(Failure::new(Cause::Usage, text));
    }

    let is_unfinished = |stage| stage != Stage::Done;
    let vhosts = select(migrations, named, is_unfinished, "nothing is left to do")?;
    for vhost in &vhosts {
        let edit = |record: &Migration| Ok(abandoned(record));
        migrations.update(vhost, edit).await?;
    }
    Ok(vhosts)
}

/// The record of a migration that has ended without its source.
fn abandoned(record: &Migration) -> Migration {
    let mut next = record.with_stage(Stage::Done);
    if !record.stage.is_switch_committed() {
        next.switch.queues.clear();
    }
    for transfer in next.switch.queues.values_mut() {
        transfer.way = TransferMode::Copied;
    }
    ABANDONED.clone_into(&mut next.switch.failure);
    next
}

/// The migration of the `named` virtual host, which must have one, or else all migrations.
fn named_migrations(
    migrations: &Migrations,
    named: Option<&str>,
) -> Result<Vec<(VhostName, Stage)>, Failure> {
    let mut found = Vec::new();
    for (vhost, record) in migrations.broker.catalog().migrations() {
        if named.is_none_or(|named| named == vhost.as_str()) {
            found.push((vhost.clone(), record.stage));
        }
    }

    if let Some(named) = named
        && found.is_empty()
    {
        let text = format!("vhost '{named}' is not being migrated");
        return Err(Failure::invalid(text));
    }
    Ok(found)
}

/// The `named` virtual host, or else all whose stage `suits` the command.
///
/// # Errors
///
/// If there is none. For a migration in another stage, the text ends with `explanation`.
fn select(
    migrations: &Migrations,
    named: Option<&str>,
    suits: fn(Stage) -> bool,
    explanation: &str,
) -> Result<Vec<VhostName>, Failure> {
    let candidates = named_migrations(migrations, named)?;
    let selected: Vec<VhostName> = candidates
        .iter()
        .filter(|(_, stage)| suits(*stage))
        .map(|(vhost, _)| vhost.clone())
        .collect();
    if !selected.is_empty() {
        return Ok(selected);
    }

    let text = match candidates.first() {
        Some((vhost, stage)) => {
            let state = MigrationState::of(*stage);
            format!("the migration of vhost '{vhost}' is {state}: {explanation}")
        }
        None => "no vhost is being migrated".to_owned(),
    };
    Err(Failure::invalid(text))
}

/// Waits until the migrations of all these virtual hosts are in a stage that `is_reached` accepts.
///
/// # Errors
///
/// After the `timeout`, with what holds a migration up.
async fn await_stage(
    migrations: &Migrations,
    vhosts: &[VhostName],
    is_reached: fn(Stage) -> bool,
    timeout: Duration,
) -> Result<(), Failure> {
    let began = Instant::now();
    while let Some(late) = vhosts
        .iter()
        .find(|vhost| !is_reached(migrations.stage(vhost)))
    {
        if began.elapsed() >= timeout
            && let Some(row) = report::current_row(migrations, late).await
        {
            let mut lines = vec![format!("the migration of vhost '{late}' is {}", row.state)];
            lines.extend(row.notes);
            return Err(Failure::new(Cause::Temporary, lines.join("\n  ")));
        }
        if migrations.record(late).is_none() {
            return Err(Failure::invalid(format!("vhost '{late}' was deleted")));
        }
        sleep(TICK).await;
    }
    Ok(())
}
