//! `migrate switch`: does all that can be done before the pause, hands over to the drivers, and
//! waits for them.

use std::time::Duration;

use tokio::time::sleep;
use warren_api::Failure;
use warren_directory::clock;
use warren_machines::metadata::migration::{Migration, Stage};
use warren_model::name::VhostName;

use super::{Migrate, STAGE_TIMEOUT, await_stage, select};
use crate::driver::Driver;
use crate::export::Export;
use crate::findings::PAUSE_MS_DEFAULT;
use crate::listing::{Listing, describe_own_client};
use crate::report::{self, ABANDONED};
use crate::service::{Migrations, TICK};
use crate::source::Api;
use crate::{checks, mirror, transfers};

/// How often the connections are listed again while some seem to be direct ones. A client that
/// connects between the lists of the two brokers looks like that.
const DIRECT_CLIENT_RETRIES: u32 = 5;

/// A switch that is ready to begin.
struct PreparedSwitch {
    vhost: VhostName,
    record: Migration,
    /// The disk space that the messages at the source need on each of their replicas.
    backlog_bytes: u64,
}

/// Returns the virtual hosts that have switched.
pub(super) async fn switch(
    migrations: &Migrations,
    request: &Migrate,
) -> Result<Vec<VhostName>, Failure> {
    let is_not_aborted = |stage| {
        !matches!(
            stage,
            Stage::Aborted | Stage::Unlocking { is_aborted: true }
        )
    };
    let named = request.vhost.as_deref();
    let vhosts = select(
        migrations,
        named,
        is_not_aborted,
        "`migrate start` begins it again",
    )?;

    let is_at_rest = |stage| !matches!(stage, Stage::Copying | Stage::Unlocking { .. });
    await_stage(migrations, &vhosts, is_at_rest, STAGE_TIMEOUT).await?;

    let mut prepared = Vec::new();
    for vhost in &vhosts {
        if let Some(record) = migrations.record(vhost)
            && record.stage == Stage::Relaying
        {
            prepared.push(prepare(migrations, request, vhost, record).await?);
        }
    }
    // Otherwise the queue may belong to a virtual host whose switch has begun before.
    if prepared.len() == vhosts.len() {
        check_followed_queues_exist(&request.follow, &prepared)?;
    }
    let backlog_bytes = prepared.iter().map(|switch| switch.backlog_bytes).sum();
    checks::check_disks(migrations, backlog_bytes).await?;

    let pause_ms_max = match request.max_pause {
        Some(seconds) => seconds.saturating_mul(1_000),
        None => PAUSE_MS_DEFAULT,
    };
    for switch in prepared {
        let mut record = switch.record;
        record.switch.began_ms = clock::now_ms();
        record.switch.pause_ms_max = pause_ms_max;
        let locking = record.with_stage(Stage::Locking);
        migrations.store(&switch.vhost, locking).await?;
    }

    await_outcome(migrations, &vhosts, Duration::from_millis(pause_ms_max)).await?;
    Ok(vhosts)
}

/// Does and checks all that can be done before the pause. Notes in the record who is connected, and
/// how each queue's messages are to move.
async fn prepare(
    migrations: &Migrations,
    request: &Migrate,
    vhost: &VhostName,
    mut record: Migration,
) -> Result<PreparedSwitch, Failure> {
    let api = migrations.source_api(&record)?;
    let (mut listing, clients) =
        list_with_clients(migrations, &api, vhost, &record, request.force).await?;

    let export = Export::fetch(&api).await?;
    checks::check_rights(&export, vhost, &api.source.user)?;
    listing.complete(&api, vhost).await?;
    let mut switch = transfers::plan(vhost, &record, &listing, &export, &request.follow)
        .map_err(|reason| Failure::invalid(format!("vhost '{vhost}': {reason}")))?;
    switch.clients = clients.into_iter().collect();

    // The trial includes the queues that are only copied during the pause.
    mirror::try_copy(migrations, vhost, &record, &export, &listing).await?;
    mirror::copy(migrations, vhost, &mut record, &export, &listing).await?;

    record.switch = switch;
    Ok(PreparedSwitch {
        vhost: vhost.clone(),
        record,
        backlog_bytes: listing.backlog_bytes(),
    })
}

/// Lists the virtual host at the source, and describes all its clients.
///
/// # Errors
///
/// If clients connect to the source directly, unless `allows_direct` is set.
async fn list_with_clients(
    migrations: &Migrations,
    api: &Api,
    vhost: &str,
    record: &Migration,
    allows_direct: bool,
) -> Result<(Listing, Vec<String>), Failure> {
    let mut retries_left = DIRECT_CLIENT_RETRIES;
    loop {
        let listing = Listing::fetch(api, vhost, record).await?;
        let relayed = report::clients_of(&migrations.broker, vhost).await;
        let direct = listing.direct_clients(&record.source, &relayed);
        if allows_direct || direct.is_empty() {
            let clients = relayed.iter().map(describe_own_client).chain(direct);
            return Ok((listing, clients.collect()));
        }

        if retries_left == 0 {
            return Err(Failure::invalid(format!(
                "clients of vhost '{vhost}' still connect to the source directly; --force locks \
                 them out:\n  {}",
                direct.join("\n  ")
            )));
        }
        retries_left -= 1;
        sleep(TICK).await;
    }
}

fn check_followed_queues_exist(
    follow: &[String],
    prepared: &[PreparedSwitch],
) -> Result<(), Failure> {
    for name in follow {
        let exists = prepared
            .iter()
            .any(|switch| switch.record.switch.queues.contains_key(name));
        if !exists {
            let text = format!("--follow: the source has no queue '{name}'");
            return Err(Failure::invalid(text));
        }
    }
    Ok(())
}

/// Waits until the switches have ended, and fails unless all of them are committed.
async fn await_outcome(
    migrations: &Migrations,
    vhosts: &[VhostName],
    pause_max: Duration,
) -> Result<(), Failure> {
    let has_ended = |stage| !matches!(stage, Stage::Locking | Stage::Moving | Stage::Opening);
    await_stage(migrations, vhosts, has_ended, STAGE_TIMEOUT + pause_max).await?;

    // What follows may take longer than the command waits. That is no failure: the report then says
    // what the migration waits for.
    let needs_no_driver = |stage| !Driver::is_needed(stage);
    let _ = await_stage(migrations, vhosts, needs_no_driver, STAGE_TIMEOUT / 2).await;

    for vhost in vhosts {
        let record = migrations.record(vhost);
        if record.is_some_and(|record| record.switch.failure == ABANDONED) {
            let text = format!("the migration of vhost '{vhost}' has ended: {ABANDONED}");
            return Err(Failure::invalid(text));
        }
    }
    await_stage(migrations, vhosts, Stage::is_served_here, Duration::ZERO).await
}
