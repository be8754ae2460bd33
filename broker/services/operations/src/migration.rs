//! `warrenctl migrate`: moves vhosts in from a running RabbitMQ, the source.
//!
//! ```text
//!  command ─ checks ─▶ record in the metadata ◀─ steps ─ shell ◀─▶ Driver
//!                        │                                 ▲
//!                        ▼                                 └─ survey ◀─ source (HTTP), Probe and Copier (AMQP), this cluster
//!                 relays, waiting clients
//! ```
//!
//! A command only checks, changes the record and waits. So the migration goes on if its node or its
//! tool dies, and the command can be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use actix::ArbiterHandle;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use warren_api::{Cause, MigrationRow, MovedRow, Request};
use warren_bridge::migration::driver::{Driver, needs_shovel};
use warren_bridge::migration::{Relays, shovel_name};
use warren_config::Config;
use warren_directory::clock;
use warren_directory::one_shot::ask_queue;
use warren_machines::metadata::migration::{
    Migration, QueueTransfer, Stage, SwitchAttempt, TransferMode,
};
use warren_machines::metadata::{Access, Permission, View};
use warren_model::name::VhostName;
use warren_proto::GroupId;
use warren_proto::record::Command;
use warren_proto::tls::Settings;
use warren_session::session::describe::ConnectionInfo;
use warren_session::session::host::NodeServices;

use self::seal::Seal;
use self::source::{Api, items, shown, text};
use self::survey::{Listing, describe_own, setting};
use crate::bridges;
use crate::clients;
use crate::clients::closing;
use crate::cluster::listings;
use crate::cluster::members::leader_of;
use crate::definitions::mirror;
use crate::local::Question;
use crate::{Broker, Failure, NodeFacts, Rows, json};

mod findings;
mod seal;
mod shell;
pub(crate) mod source;
pub(crate) mod survey;
mod ways;

/// How often the record and the source are looked at while somebody waits.
const TICK: Duration = Duration::from_millis(50);
/// How long a command waits for the next stage, besides the pause that it allows.
const WAIT: Duration = Duration::from_secs(45);

const ABANDONED: &str = "it was abandoned: the source may not be locked, and its queues may have messages that are missing here";

/// A node's part in migrations.
pub(crate) struct Migrations {
    relays: Relays,
    tls: Settings,
    seal: Seal,
    /// Where they run, once the node has started.
    thread: OnceLock<(ArbiterHandle, Weak<crate::broker::State>)>,
    /// Those that this node drives, by vhost.
    progress: Mutex<BTreeMap<String, Progress>>,
}

/// What a driver knows beyond the record.
#[derive(Serialize, Deserialize)]
pub(crate) struct Progress {
    stage: Stage,
    accounts: BTreeMap<String, QueueTransfer>,
    notes: Vec<String>,
}

impl Migrations {
    pub(crate) fn new(view: View, config: &Config) -> Self {
        let (tls, seal) = (
            config.bridge.tls.clone(),
            Seal::new(config.cluster.shared_secret()),
        );
        Self {
            relays: Relays::new(view, tls.clone()),
            tls,
            seal,
            thread: OnceLock::new(),
            progress: Mutex::default(),
        }
    }

    fn api(&self, record: &Migration) -> Result<Api, Failure> {
        let changed = || {
            refused(
                "the cluster's secret has changed: give the source's password again with `migrate \
                 start`",
            )
        };
        let password = self
            .seal
            .open(&record.source.sealed_password)
            .ok_or_else(changed)?;
        Ok(Api::new(record.source.clone(), password, &self.tls))
    }

    pub(crate) fn progress(&self) -> MutexGuard<'_, BTreeMap<String, Progress>> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub fn relays(broker: &Broker) -> Relays {
    broker.migrations.relays.clone()
}

/// Lets migrations go on, on this thread.
pub fn start_migrations(broker: &Broker, thread: &ArbiterHandle, shared: Arc<NodeServices>) {
    let node = broker.clone();
    node.migrations
        .thread
        .get_or_init(|| (thread.clone(), Arc::downgrade(&broker.state)));
    thread.spawn_fn(|| drop(actix_rt::spawn(shell::supervise(node, shared))));
}

/// Without a `vhost`, the call is about all of them.
pub(crate) async fn migrate(broker: &Broker, request: Request) -> Rows {
    let started = broker.migrations.thread.get().and_then(|(thread, node)| {
        Some((
            thread,
            Broker {
                state: node.upgrade()?,
            },
        ))
    });
    let (thread, node) =
        started.ok_or_else(|| Failure::new(Cause::Temporary, "the node has not started yet"))?;
    let (rows_tx, rows_rx) = oneshot::channel();
    thread.spawn_fn(|| {
        drop(actix_rt::spawn(async move {
            rows_tx.send(Box::pin(command(&node, &request)).await)
        }))
    });
    let rows = rows_rx
        .await
        .map_err(|_| Failure::new(Cause::Failed, "the request has crashed"))??;
    Ok(rows.iter().map(json).collect())
}

async fn command(broker: &Broker, request: &Request) -> Result<Vec<MigrationRow>, Failure> {
    let (named, force) = (
        request.optional("vhost").map(str::to_owned),
        request.is_set("force"),
    );
    let follow = request.names("follow");
    // The named vhost, or all whose stage the command is for.
    let select = |suits: fn(Stage) -> bool, otherwise: &str| {
        let catalog = broker.view.catalog();
        let all = catalog
            .migrations()
            .filter(|(vhost, _)| named.as_deref().is_none_or(|named| named == vhost.as_str()));
        let (chosen, others): (Vec<_>, Vec<_>) = all.partition(|(_, record)| suits(record.stage));
        match (chosen.is_empty(), others.first(), &named) {
            (false, ..) => Ok(chosen
                .into_iter()
                .map(|(vhost, record)| (vhost.clone(), record.clone()))
                .collect()),
            (_, Some((vhost, record)), _) => Err(refused(format!(
                "the migration of vhost '{vhost}' is {}: {otherwise}",
                record.stage.name()
            ))),
            (_, _, Some(named)) => Err(refused(format!("vhost '{named}' is not being migrated"))),
            _ if otherwise.is_empty() => Ok(Vec::new()),
            _ => Err(refused("no vhost is being migrated")),
        }
    };
    let chosen = match request.name("step") {
        step @ ("plan" | "start") => {
            let api = Api::log_in(
                request.name("url"),
                request.name("password"),
                &broker.migrations.tls,
            )
            .await?;
            return start(
                broker,
                api,
                (&request.names("amqp"), &follow),
                named,
                step == "plan",
            )
            .await;
        }
        "switch" => {
            let suits = |stage| {
                !matches!(
                    stage,
                    Stage::Aborted | Stage::Unlocking { is_aborted: true }
                )
            };
            let chosen = select(suits, "`migrate start` begins it again")?;
            self::switch(
                broker,
                &chosen,
                (force, &follow),
                request.parse::<u64>("max_pause")?.saturating_mul(1_000),
            )
            .await?;
            chosen
        }
        "abandon" if named.is_none() => {
            return Err(Failure::new(
                Cause::Usage,
                "`abandon` leaves messages behind, so it needs -p VHOST",
            ));
        }
        "abandon" => {
            let chosen = select(|stage| stage != Stage::Done, "nothing is left to do")?;
            for (vhost, _) in &chosen {
                update(broker, vhost, |record| {
                    let mut next = record.with_stage(Stage::Done);
                    next.switch
                        .queues
                        .retain(|_, _| record.stage.is_switch_committed());
                    next.switch
                        .queues
                        .values_mut()
                        .for_each(|account| account.way = TransferMode::Copied);
                    next.switch.failure = ABANDONED.to_owned();
                    Ok(next)
                })
                .await?;
            }
            chosen
        }
        "abort" => {
            let too_late = "its switch is committed, so it cannot be aborted";
            let chosen = select(|stage| !stage.is_switch_committed(), too_late)?;
            for (vhost, _) in &chosen {
                update(broker, vhost, |record| match record.stage {
                    stage if stage.is_switch_committed() => {
                        Err(refused(format!("vhost '{vhost}': {too_late}")))
                    }
                    stage if stage.is_served_by_source() => Ok(record.with_stage(Stage::Aborted)),
                    _ => Ok(record.with_stage(Stage::Unlocking { is_aborted: true })),
                })
                .await?;
            }
            await_stage(broker, &chosen, |stage| stage == Stage::Aborted, WAIT).await?;
            chosen
        }
        _ => select(|_| true, "")?,
    };
    Ok(migration_rows(broker, &chosen).await)
}

async fn start(
    broker: &Broker,
    mut api: Api,
    (amqp, follow): (&[String], &[String]),
    named: Option<String>,
    is_plan: bool,
) -> Result<Vec<MigrationRow>, Failure> {
    let (catalog, began) = (broker.view.catalog(), Instant::now());
    if api.source.cluster_id.ends_with(catalog.cluster_id()) {
        return Err(refused(format!(
            "{} is this cluster itself",
            shown(&api.source)
        )));
    }
    let (export, export_ms) = (
        api.get("definitions").await?,
        began.elapsed().as_millis() as u64,
    );
    let all = items(&export["vhosts"])
        .iter()
        .map(|vhost| text(vhost, "name"));
    let is_over = |vhost| {
        catalog
            .migration(vhost)
            .is_some_and(|record| record.stage == Stage::Done)
    };
    let vhosts: Vec<&str> = all
        .filter(|vhost| {
            named
                .as_deref()
                .map_or_else(|| !is_over(vhost), |named| named == *vhost)
        })
        .collect();
    let Some(first) = vhosts.first() else {
        let which = named.map_or_else(
            || "that has not moved".to_owned(),
            |named| format!("'{named}'"),
        );
        return Err(refused(format!(
            "{} has no vhost {which}",
            shown(&api.source)
        )));
    };
    vhosts
        .iter()
        .try_for_each(|vhost| check_rights(&export, vhost, &api.source.user))?;
    api.discover(amqp, first).await?;
    api.source.sealed_password = broker.migrations.seal.close(&api.password);
    let (mut chosen, mut rows, mut bytes) = (Vec::new(), Vec::new(), 0);
    for vhost in vhosts.into_iter().map(VhostName::from) {
        let (known, clients) = (catalog.migration(&vhost), clients_of(broker, &vhost).await);
        let mut record = known.cloned().unwrap_or_default();
        if known.is_none() {
            if let Some(client) = clients.first() {
                return Err(refused(format!(
                    "vhost '{vhost}' is in use here, by {}",
                    describe_own(client)
                )));
            }
            check_empty(
                broker,
                catalog
                    .all_queues()
                    .filter(|queue| queue.vhost == vhost)
                    .map(|queue| queue.group)
                    .collect(),
            )
            .await?;
        }
        if known.is_some_and(|known| known.stage == Stage::Done) {
            return Err(refused(format!("vhost '{vhost}' has moved here already")));
        } else if known.is_some_and(|known| known.source.cluster_id != api.source.cluster_id) {
            return Err(refused(format!(
                "vhost '{vhost}' moves in from another cluster, {}",
                shown(&record.source)
            )));
        }
        // In later stages, the command only renews the source's addresses and password.
        record.source = api.source.clone();
        if record.stage.is_served_by_source() {
            (record.stage, record.is_whole, record.switch) =
                (Stage::Copying, named.is_none(), SwitchAttempt::default());
            let mut listing = Listing::of(&api, &vhost, &record)
                .await?
                .with_bindings(&api, &vhost)
                .await?;
            count(&api, &vhost, &mut listing).await?;
            let switch = ways::of(&vhost, &record, (&listing, &export), follow);
            let (pause_ms, mut notes) =
                findings::of(&vhost, &listing, (&export, export_ms), &api.source, &switch);
            notes.extend(
                mirror::copy_definitions(
                    broker,
                    (&vhost, &mut record.clone()),
                    &export,
                    &listing,
                    true,
                )
                .await?,
            );
            bytes += findings::bytes(&listing);
            let mut row = row_of(&vhost, &record.with_stage(Stage::Relaying), &clients);
            (row.notes, row.direct, row.queues) = (
                notes,
                listing.direct_clients(&record.source, &clients),
                backlogs(&listing),
            );
            if is_plan {
                (row.state, row.pause_ms) = ("planned".to_owned(), Some(pause_ms));
                "Nothing was changed. Next: `warrenctl migrate start`.".clone_into(&mut row.next);
            }
            rows.push(row);
        } else {
            rows.push(row_of(&vhost, &record, &clients));
        }
        chosen.push((vhost, record));
    }
    check_disks(broker, bytes).await?;
    if !is_plan {
        for (vhost, record) in &chosen {
            store_migration(broker, vhost, record.clone()).await?;
            // A client may have come in since the check.
            if catalog.migration(vhost).is_none() {
                closing::close_vhost_connections(broker, vhost, "a migration begins").await;
            }
        }
        await_stage(broker, &chosen, |stage| stage != Stage::Copying, WAIT).await?;
    }
    Ok(rows)
}

async fn switch(
    broker: &Broker,
    chosen: &[(VhostName, Migration)],
    (force, follow): (bool, &[String]),
    pause_ms_max: u64,
) -> Result<(), Failure> {
    let is_at_rest = |stage| !matches!(stage, Stage::Copying | Stage::Unlocking { .. });
    await_stage(broker, chosen, is_at_rest, WAIT).await?;
    let (mut prepared, mut bytes) = (Vec::new(), 0);
    for (vhost, _) in chosen {
        if let Some(mut record) =
            migration(broker, vhost).filter(|record| record.stage == Stage::Relaying)
        {
            bytes += prepare_switch(broker, vhost, &mut record, (force, follow)).await?;
            prepared.push((vhost, record));
        }
    }
    let is_known = |name: &&String| {
        prepared
            .iter()
            .any(|(_, record)| record.switch.queues.contains_key(*name))
    };
    if let Some(name) = follow
        .iter()
        .find(|name| !is_known(name) && prepared.len() == chosen.len())
    {
        return Err(refused(format!(
            "--follow: the source has no queue '{name}'"
        )));
    }
    check_disks(broker, bytes).await?;
    for (vhost, mut record) in prepared {
        (record.switch.began_ms, record.switch.pause_ms_max) = (clock::now_ms(), pause_ms_max);
        store_migration(broker, vhost, record.with_stage(Stage::Locking)).await?;
    }
    let has_ended = |stage| !matches!(stage, Stage::Locking | Stage::Moving | Stage::Opening);
    await_stage(
        broker,
        chosen,
        has_ended,
        WAIT + Duration::from_millis(pause_ms_max),
    )
    .await?;
    // What follows may take longer than the command waits, and the report then says what it
    // waits for.
    drop(await_stage(broker, chosen, |stage| !Driver::is_needed(stage), WAIT / 2).await);
    let is_abandoned =
        |vhost| migration(broker, vhost).is_some_and(|record| record.switch.failure == ABANDONED);
    match chosen.iter().find(|(vhost, _)| is_abandoned(vhost)) {
        Some((vhost, _)) => Err(refused(format!(
            "the migration of vhost '{vhost}' has ended: {ABANDONED}"
        ))),
        None => await_stage(broker, chosen, Stage::is_served_here, Duration::ZERO).await,
    }
}

/// Does and checks all that can be done before the pause, and notes in the record who is
/// connected, and which way each queue's messages take. Returns the size of the backlog.
async fn prepare_switch(
    broker: &Broker,
    vhost: &VhostName,
    record: &mut Migration,
    (force, follow): (bool, &[String]),
) -> Result<u64, Failure> {
    let api = broker.migrations.api(record)?;
    let mut tries = 0..5;
    // A client that connects between the two lists looks like a direct one.
    let (listing, relayed, direct) = loop {
        let (listing, relayed) = (
            Listing::of(&api, vhost, record).await?,
            clients_of(broker, vhost).await,
        );
        match listing.direct_clients(&record.source, &relayed) {
            direct if force || direct.is_empty() => break (listing, relayed, direct),
            _ if tries.next().is_some() => sleep(TICK).await,
            direct => {
                return Err(refused(format!(
                    "clients of vhost '{vhost}' still connect to the source directly; --force \
                     locks them out:\n  {}",
                    direct.join("\n  ")
                )));
            }
        }
    };
    let export = api.get("definitions").await?;
    check_rights(&export, vhost, &api.source.user)?;
    let mut listing = listing.with_bindings(&api, vhost).await?;
    count(&api, vhost, &mut listing).await?;
    let switch = ways::of(vhost, record, (&listing, &export), follow);
    let switch = switch.map_err(|reason| refused(format!("vhost '{vhost}': {reason}")))?;
    mirror::copy_definitions(
        broker,
        (vhost, &mut record.clone()),
        &export,
        &listing,
        true,
    )
    .await?;
    mirror::copy_definitions(broker, (vhost, record), &export, &listing, false).await?;
    record.switch = SwitchAttempt {
        clients: relayed.iter().map(describe_own).chain(direct).collect(),
        ..switch
    };
    Ok(findings::bytes(&listing))
}

/// Refuses if one of these queues has messages, or does not say.
pub(crate) async fn check_empty(broker: &Broker, groups: Vec<GroupId>) -> Result<(), Failure> {
    if groups.is_empty() {
        return Ok(());
    }
    // A leader that has just committed a command has applied every confirmed publish.
    let stats = join_all(
        groups
            .iter()
            .map(|group| ask_queue(broker.directory.clone(), *group, &Command::Stat)),
    )
    .await;
    let (catalog, replicas) = (
        broker.view.catalog(),
        listings::replicas_of(broker, groups.clone()).await,
    );
    for (group, stat) in groups.iter().zip(stats) {
        let Some(queue) = catalog.queue_by_group(*group) else {
            continue;
        };
        match stat
            .ok()
            .and_then(|_| leader_of(replicas.get(group)?))
            .map(|leader| leader.lengths.messages)
        {
            Some(0) => {}
            Some(count) => {
                return Err(refused(format!(
                    "{} is in use here: it has {count} messages",
                    queue.resource()
                )));
            }
            None => {
                return Err(Failure::new(
                    Cause::Temporary,
                    format!("{} does not answer", queue.resource()),
                ));
            }
        }
    }
    Ok(())
}

/// Refuses unless each node has room for its share of a backlog of this size.
async fn check_disks(broker: &Broker, bytes: u64) -> Result<(), Failure> {
    let nodes = broker.nodes().len();
    // A message is in the write-ahead log and in a table for a while.
    let needed =
        2 * bytes * broker.info.reconciler.default_group_size.min(nodes) as u64 / nodes as u64;
    for NodeFacts {
        name,
        disk_free,
        disk_free_min,
        disk_alarm,
        memory_alarm,
        ..
    } in crate::node::facts::node_facts(broker).await
    {
        let room = disk_free.saturating_sub(disk_free_min);
        if room < needed || disk_alarm {
            let (room, needed) = (room >> 20, needed.div_ceil(1 << 20));
            return Err(refused(format!(
                "node {name} has too little disk space: {room} MiB above its limit, and the \
                 messages need {needed} MiB"
            )));
        } else if memory_alarm {
            return Err(refused(format!(
                "node {name} has a memory alarm, and would take no messages"
            )));
        }
    }
    Ok(())
}

fn migration(broker: &Broker, vhost: &str) -> Option<Migration> {
    broker.view.catalog().migration(vhost).cloned()
}

async fn store_migration(
    broker: &Broker,
    vhost: &VhostName,
    record: Migration,
) -> Result<(), Failure> {
    let (before, stage) = (broker.view.catalog().migration_stage(vhost), record.stage);
    broker.submit_rows(record.into_set_change(vhost)).await?;
    if stage != before {
        tracing::info!(%vhost, ?stage, "a migration has entered a stage");
    }
    Ok(())
}

/// Changes the record, whatever its driver stores meanwhile.
async fn update(
    broker: &Broker,
    vhost: &VhostName,
    edit: impl Fn(&Migration) -> Result<Migration, Failure>,
) -> Result<(), Failure> {
    while let Some(record) = migration(broker, vhost) {
        let stored = store_migration(broker, vhost, edit(&record)?).await;
        if stored.is_ok() || migration(broker, vhost) == Some(record) {
            return stored;
        }
    }
    Ok(())
}

/// Fails with what holds a migration up, unless all reach such a stage in time.
async fn await_stage(
    broker: &Broker,
    chosen: &[(VhostName, Migration)],
    is_reached: fn(Stage) -> bool,
    within: Duration,
) -> Result<(), Failure> {
    let began = Instant::now();
    while let Some(late) = chosen
        .iter()
        .find(|(vhost, _)| !is_reached(broker.view.catalog().migration_stage(vhost)))
    {
        if began.elapsed() >= within
            && let Some(MigrationRow {
                vhost,
                state,
                notes,
                ..
            }) = migration_rows(broker, std::slice::from_ref(late))
                .await
                .pop()
        {
            let lines = [
                vec![format!("the migration of vhost '{vhost}' is {state}")],
                notes,
            ]
            .concat();
            return Err(Failure::new(Cause::Temporary, lines.join("\n  ")));
        } else if migration(broker, &late.0).is_none() {
            return Err(refused(format!("vhost '{}' was deleted", late.0)));
        }
        sleep(TICK).await;
    }
    Ok(())
}

async fn clients_of(broker: &Broker, vhost: &str) -> Vec<ConnectionInfo> {
    let mut rows = clients::reachable_connections(broker, false).await;
    rows.retain(|row| row.vhost == vhost && !["closing", "closed"].contains(&row.state.as_str()));
    rows
}

async fn migration_rows(broker: &Broker, chosen: &[(VhostName, Migration)]) -> Vec<MigrationRow> {
    let mut rows = Vec::new();
    for (vhost, _) in chosen {
        let progress: Vec<Option<Progress>> = broker
            .read_all(Question::Migration {
                vhost: vhost.to_string(),
            })
            .await;
        let (Some(mut record), clients) =
            (migration(broker, vhost), clients_of(broker, vhost).await)
        else {
            continue;
        };
        let mut notes = Vec::new();
        if let Some(progress) = progress
            .into_iter()
            .flatten()
            .find(|progress| progress.stage == record.stage)
        {
            (record.switch.queues, notes) = (progress.accounts, progress.notes);
        }
        if matches!(record.stage, Stage::Unlocking { .. }) {
            notes.extend(
                record
                    .switch
                    .permissions
                    .values()
                    .map(|set| format!("is being put back: {}", json(set))),
            );
        }
        if record.switch.pause_ms.is_some() {
            let failed = bridges::list_bridges(broker)
                .await
                .into_iter()
                .filter(|one| one.bridge.vhost == *vhost && one.is_down());
            notes.extend(failed.map(|one| {
                format!(
                    "{} '{}' fails here: {}",
                    one.bridge.component(),
                    one.bridge.name,
                    one.status.reason
                )
            }));
            for queue in broker
                .view
                .catalog()
                .queues(vhost)
                .filter(|queue| queue.exclusive_owner.is_none())
            {
                record
                    .switch
                    .queues
                    .entry(queue.name.to_string())
                    .or_default();
            }
        }
        let mut row = row_of(vhost, &record, &clients);
        row.notes.extend(notes);
        if record.stage == Stage::Relaying {
            match async { Listing::of(&broker.migrations.api(&record)?, vhost, &record).await }
                .await
            {
                Ok(listing) => {
                    (row.direct, row.queues) = (
                        listing.direct_clients(&record.source, &clients),
                        backlogs(&listing),
                    )
                }
                Err(failure) => row.notes.push(failure.text),
            }
        }
        rows.push(row);
    }
    rows
}

pub(crate) fn refused(text: impl Into<String>) -> Failure {
    Failure::new(Cause::Invalid, text)
}

/// Makes a listing's metrics exact, as far as that changes nothing.
async fn count(api: &Api, vhost: &str, listing: &mut Listing) -> Result<(), Failure> {
    let mut probe = api.open(vhost).await?;
    listing
        .count(&mut probe, |queue| setting(queue, "expires").is_none())
        .await?;
    drop(timeout(source::TIMEOUT, probe.close()).await);
    Ok(())
}

/// Refuses unless the migration's administrator may read all queues of the vhost, and publish to
/// them.
fn check_rights(export: &Value, vhost: &str, user: &str) -> Result<(), Failure> {
    let own = |section: &str| {
        items(&export[section])
            .iter()
            .filter(move |entry| entry["vhost"] == vhost)
    };
    let granted = own("permissions")
        .find(|set| set["user"] == user)
        .map(|set| Permission::new("", text(set, "write"), text(set, "read")));
    let reads_all = |granted: &Permission| {
        own("queues")
            .map(|queue| text(queue, "name"))
            .chain(["amq.direct"])
            .all(|name| granted.allows(Access::Read, name))
    };
    if granted
        .is_some_and(|granted| reads_all(&granted) && granted.allows(Access::Write, "amq.default"))
    {
        return Ok(());
    }
    Err(refused(format!(
        "user '{user}' lacks permissions in vhost '{vhost}' of the source: rabbitmqctl \
         set_permissions -p '{vhost}' '{user}' '.*' '.*' '.*'"
    )))
}

fn backlogs(listing: &Listing) -> Vec<MovedRow> {
    let row = |queue| MovedRow {
        queue: text(queue, "name").to_owned(),
        left: findings::messages(queue),
        ..MovedRow::default()
    };
    listing.shared_queues().map(row).collect()
}

/// What the record says, and this cluster's `clients` of the vhost.
fn row_of(vhost: &str, record: &Migration, clients: &[ConnectionInfo]) -> MigrationRow {
    let (switch, stage) = (&record.switch, record.stage);
    let back: BTreeSet<String> = clients.iter().map(describe_own).collect();
    let queue = |(name, account): (&String, &QueueTransfer)| {
        let (found, moved, left) = (account.found, account.moved.count, account.left);
        let shovel = format!("the shovel '{}'", shovel_name(name));
        let remark = match account.way {
            way if way.expects_late_messages() => {
                format!(
                    "{shovel} brings what is at the source or arrives there, until you delete it"
                )
            }
            TransferMode::Followed if stage != Stage::Done || left > 0 => {
                format!("its messages follow by {shovel}, behind new ones")
            }
            _ if needs_shovel(account) => {
                format!("what was left follows by {shovel}, and may have repeats")
            }
            TransferMode::Copied if stage.is_switch_committed() && moved < found => {
                "the missing messages have expired at the source".to_owned()
            }
            _ => String::new(),
        };
        MovedRow {
            queue: name.clone(),
            found,
            moved,
            left,
            remark,
        }
    };
    let next = match stage {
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
        Stage::Done if switch.failure == ABANDONED => {
            "The migration has ended. Shovel what the source still has."
        }
        Stage::Done if switch.queues.values().any(needs_shovel) => {
            "The migration has ended. Keep the source running while `warrenctl shovel_status` \
             shows a shovel that needs it."
        }
        Stage::Done => "The migration has ended. The source is no longer used.",
    };
    MigrationRow {
        vhost: vhost.to_owned(),
        state: stage.name().to_owned(),
        source: shown(&record.source).to_owned(),
        pause_ms: switch.pause_ms,
        relayed: clients
            .iter()
            .filter(|client| client.state == "relayed" && !stage.is_source_locked())
            .count() as u64,
        direct: Vec::new(),
        missing: switch
            .clients
            .difference(&back)
            .filter(|_| stage.is_served_here())
            .cloned()
            .collect(),
        notes: Some(&switch.failure)
            .filter(|failure| !failure.is_empty())
            .into_iter()
            .cloned()
            .collect(),
        queues: switch
            .queues
            .iter()
            .filter(|_| stage == Stage::Moving || stage.is_switch_committed())
            .map(queue)
            .collect(),
        next: next.to_owned(),
    }
}
