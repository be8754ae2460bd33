//! `migrate plan` and `migrate start`. A start stores the records that a plan only reports on.

use std::time::Instant;

use warren_api::Failure;
use warren_machines::metadata::Catalog;
use warren_machines::metadata::migration::{Migration, Stage, SwitchAttempt};
use warren_model::name::VhostName;
use warren_operations::clients::closing;
use warren_session::session::describe::ConnectionInfo;

use super::{Migrate, STAGE_TIMEOUT, await_stage};
use crate::export::Export;
use crate::findings::Assessment;
use crate::listing::{Listing, describe_own_client};
use crate::report::{self, MigrationRow, MigrationState};
use crate::service::Migrations;
use crate::source::{Api, shown_url};
use crate::{checks, mirror, transfers};

/// What starting the migration of one virtual host would do.
struct VhostPlan {
    vhost: VhostName,
    /// The record to store.
    record: Migration,
    /// Whether the virtual host has had no migration so far.
    is_new: bool,
    /// The report for a migration that has started.
    row: MigrationRow,
    /// The estimated pause of the switch; `None` if the switch has begun already.
    pause_ms: Option<u64>,
    /// The disk space that the messages at the source need on each of their replicas.
    backlog_bytes: u64,
}

pub(super) async fn plan(
    migrations: &Migrations,
    request: &Migrate,
) -> Result<Vec<MigrationRow>, Failure> {
    let mut rows = Vec::new();
    for plan in plan_all(migrations, request).await? {
        let mut row = plan.row;
        if plan.pause_ms.is_some() {
            row.state = MigrationState::Planned;
            row.pause_ms = plan.pause_ms;
            "Nothing was changed. Next: `warrenctl migrate start`.".clone_into(&mut row.next);
        }
        rows.push(row);
    }
    Ok(rows)
}

pub(super) async fn start(
    migrations: &Migrations,
    request: &Migrate,
) -> Result<Vec<MigrationRow>, Failure> {
    let mut vhosts = Vec::new();
    let mut rows = Vec::new();
    for plan in plan_all(migrations, request).await? {
        migrations.store(&plan.vhost, plan.record).await?;
        // A client may have come in since the check.
        if plan.is_new {
            closing::close_vhost_connections(&migrations.broker, &plan.vhost, "a migration begins")
                .await;
        }
        vhosts.push(plan.vhost);
        rows.push(plan.row);
    }

    let has_definitions = |stage| stage != Stage::Copying;
    await_stage(migrations, &vhosts, has_definitions, STAGE_TIMEOUT).await?;
    Ok(rows)
}

/// Looks at the source, and checks that the requested virtual hosts can move. It changes nothing.
async fn plan_all(migrations: &Migrations, request: &Migrate) -> Result<Vec<VhostPlan>, Failure> {
    let mut api = Api::log_in(&request.url, &request.password, &migrations.tls).await?;
    let catalog = migrations.broker.catalog();
    if api.source.cluster_id.ends_with(catalog.cluster_id()) {
        let text = format!("{} is this cluster itself", shown_url(&api.source));
        return Err(Failure::invalid(text));
    }

    let began = Instant::now();
    let export = Export::fetch(&api).await?;
    let export_ms = began.elapsed().as_millis() as u64;

    let named = request.vhost.as_deref();
    let vhosts = select_vhosts(&export, &catalog, named);
    let Some(first_vhost) = vhosts.first() else {
        let url = shown_url(&api.source);
        return Err(Failure::invalid(match named {
            Some(named) => format!("{url} has no vhost '{named}'"),
            None => format!("{url} has no vhost that has not moved"),
        }));
    };
    for vhost in &vhosts {
        checks::check_rights(&export, vhost, &api.source.user)?;
    }

    api.discover(&request.amqp, first_vhost).await?;
    api.source.sealed_password = migrations.seal.close(&api.password);

    let planner = Planner {
        migrations,
        request,
        catalog: &catalog,
        api: &api,
        export: &export,
        export_ms,
    };
    let mut plans = Vec::new();
    for vhost in vhosts {
        plans.push(planner.plan_vhost(vhost).await?);
    }

    let backlog_bytes = plans.iter().map(|plan| plan.backlog_bytes).sum();
    checks::check_disks(migrations, backlog_bytes).await?;
    Ok(plans)
}

/// The `named` virtual host if the source has it, or else all of the source's that have not moved.
fn select_vhosts(export: &Export, catalog: &Catalog, named: Option<&str>) -> Vec<VhostName> {
    let has_moved = |vhost: &str| {
        let record = catalog.migration(vhost);
        record.is_some_and(|record| record.stage == Stage::Done)
    };
    let selected = export.vhost_names().filter(|vhost| match named {
        Some(named) => named == *vhost,
        None => !has_moved(vhost),
    });
    selected.map(VhostName::from).collect()
}

/// What the plans of all virtual hosts are made from.
struct Planner<'a> {
    migrations: &'a Migrations,
    request: &'a Migrate,
    /// This cluster's metadata when the command began.
    catalog: &'a Catalog,
    api: &'a Api,
    export: &'a Export,
    /// How long the source took to export its definitions.
    export_ms: u64,
}

impl Planner<'_> {
    async fn plan_vhost(&self, vhost: VhostName) -> Result<VhostPlan, Failure> {
        let clients = report::clients_of(&self.migrations.broker, &vhost).await;
        let known = self.catalog.migration(&vhost);
        match known {
            Some(known) => self.check_can_go_on(&vhost, known)?,
            None => self.check_unused(&vhost, &clients).await?,
        }

        let mut record = known.cloned().unwrap_or_default();
        record.source = self.api.source.clone();
        if !record.stage.is_served_by_source() {
            // In later stages, the command only renews the source's addresses and password.
            return Ok(VhostPlan {
                row: report::row_of(&vhost, &record, &clients),
                vhost,
                record,
                is_new: known.is_none(),
                pause_ms: None,
                backlog_bytes: 0,
            });
        }

        record.stage = Stage::Copying;
        record.is_whole = self.request.vhost.is_none();
        record.switch = SwitchAttempt::default();

        let mut listing = Listing::fetch(self.api, &vhost, &record).await?;
        listing.complete(self.api, &vhost).await?;
        let switch = transfers::plan(&vhost, &record, &listing, self.export, &self.request.follow);
        let assessment = Assessment {
            vhost: &vhost,
            listing: &listing,
            export: self.export,
            export_ms: self.export_ms,
            source: &self.api.source,
            switch: &switch,
        };
        let notes_on_definitions =
            mirror::try_copy(self.migrations, &vhost, &record, self.export, &listing).await?;

        let mut row = report::row_of(&vhost, &record.with_stage(Stage::Relaying), &clients);
        row.notes = assessment.findings();
        row.notes.extend(notes_on_definitions);
        row.direct = listing.direct_clients(&record.source, &clients);
        row.queues = report::backlogs(&listing);

        Ok(VhostPlan {
            pause_ms: Some(assessment.pause_ms()),
            backlog_bytes: listing.backlog_bytes(),
            vhost,
            record,
            is_new: known.is_none(),
            row,
        })
    }

    /// Fails if the virtual host has clients or messages in this cluster.
    async fn check_unused(
        &self,
        vhost: &VhostName,
        clients: &[ConnectionInfo],
    ) -> Result<(), Failure> {
        if let Some(client) = clients.first() {
            let client = describe_own_client(client);
            let text = format!("vhost '{vhost}' is in use here, by {client}");
            return Err(Failure::invalid(text));
        }

        let groups = self
            .catalog
            .all_queues()
            .filter(|queue| queue.vhost == *vhost)
            .map(|queue| queue.group);
        checks::check_empty(self.migrations, groups.collect()).await
    }

    /// Fails if the virtual host's migration is over, or has another source.
    fn check_can_go_on(&self, vhost: &str, known: &Migration) -> Result<(), Failure> {
        if known.stage == Stage::Done {
            let text = format!("vhost '{vhost}' has moved here already");
            return Err(Failure::invalid(text));
        }
        if known.source.cluster_id != self.api.source.cluster_id {
            let url = shown_url(&known.source);
            let text = format!("vhost '{vhost}' moves in from another cluster, {url}");
            return Err(Failure::invalid(text));
        }
        Ok(())
    }
}
