//! Runs a [`Driver`] for each migration that needs one, on the node that leads the metadata, and
//! performs its steps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_rt::ArbiterHandle;
use actix_rt::task::JoinHandle;
use tokio::time::{sleep, timeout};
use warren_api::{Cause, Failure};
use warren_directory::clock;
use warren_machines::metadata::migration::{
    CopiedMessages, Migration, QueueTransfer, SourceBroker, Stage,
};
use warren_machines::metadata::{Change, Kind, SetPermissions};
use warren_model::name::VhostName;
use warren_session::session::host::NodeServices;

use crate::copier::Copier;
use crate::driver::{CopyRequest, Driver, SourceState, Step, needs_shovel};
use crate::export::Export;
use crate::listing::Listing;
use crate::probe::Probe;
use crate::service::{Migrations, Progress, TICK};
use crate::shovel::{SHOVEL_USER_PREFIX, shovel_parameter};
use crate::source::{Api, TIMEOUT, path, try_all};
use crate::{mirror, survey};

/// The pause between surveys while no client waits, and after a failure.
const SLOW_TICK: Duration = Duration::from_millis(500);
/// After this time a copier that gives its messages back is closed like a frozen one.
const GIVE_BACK_TIMEOUT: Duration = Duration::from_secs(5);

/// Lets commands and drivers run from now on, on this thread.
pub fn start(migrations: &Arc<Migrations>, thread: &ArbiterHandle, services: Arc<NodeServices>) {
    migrations.thread.get_or_init(|| thread.clone());
    let migrations = Arc::clone(migrations);
    thread.spawn_fn(move || {
        actix_rt::spawn(supervise(migrations, services));
    });
}

/// Starts the shells that are needed, and tells the relays when a stage has changed.
async fn supervise(migrations: Arc<Migrations>, services: Arc<NodeServices>) {
    let mut shells = BTreeMap::<VhostName, JoinHandle<()>>::new();
    let mut previous_stages = Vec::new();
    loop {
        let stages: Vec<(VhostName, Stage)> = migrations
            .broker
            .catalog()
            .migrations()
            .map(|(vhost, record)| (vhost.clone(), record.stage))
            .collect();
        if stages != previous_stages {
            migrations.relays.on_stages_changed();
        }

        shells.retain(|_, task| !task.is_finished());
        for (vhost, stage) in &stages {
            let is_driven_here = Driver::is_needed(*stage) && migrations.metadata.is_leader();
            if is_driven_here && !shells.contains_key(vhost) {
                let shell = Shell::new(&migrations, &services, vhost);
                shells.insert(vhost.clone(), actix_rt::spawn(Box::pin(shell.run())));
            }
        }

        let is_idle = stages.iter().all(|(_, stage)| stage.is_served_here());
        sleep(if is_idle { SLOW_TICK } else { TICK }).await;
        previous_stages = stages;
    }
}

/// Does the IO for the driver of one migration.
struct Shell {
    migrations: Arc<Migrations>,
    services: Arc<NodeServices>,
    vhost: VhostName,
    /// See [`Driver::id`].
    id: u64,
    api: Api,
    probe: Option<Probe>,
    /// The listing of the latest survey.
    listing: Option<Listing>,
    copying: Option<Copying>,
}

/// A copier, which holds unacknowledged messages of the source.
struct Copying {
    copier: Copier,
    /// When the attempt to switch began for which the copier works.
    attempt_began_ms: u64,
}

impl Shell {
    fn new(migrations: &Arc<Migrations>, services: &Arc<NodeServices>, vhost: &VhostName) -> Self {
        Self {
            migrations: Arc::clone(migrations),
            services: Arc::clone(services),
            vhost: vhost.clone(),
            id: rand::random_range(1..u64::MAX >> 1),
            // The first survey replaces it with a client of the record's source.
            api: Api::new(SourceBroker::default(), String::new(), &migrations.tls),
            probe: None,
            listing: None,
            copying: None,
        }
    }

    async fn run(mut self) {
        let mut driver = Driver::new(self.id);
        while let Some(record) = self.migrations.record(&self.vhost)
            && Driver::is_needed(record.stage)
            && self.migrations.metadata.is_leader()
        {
            self.run_cycle(&mut driver, &record).await;
        }

        self.migrations.progress.lock().remove(self.vhost.as_str());
        self.end_copier(Vec::new(), GIVE_BACK_TIMEOUT).await;
        self.close_probe().await;
    }

    /// Surveys both brokers, performs the steps that the driver decides on, and pauses.
    async fn run_cycle(&mut self, driver: &mut Driver, record: &Migration) {
        if let Some(copying) = &self.copying
            && !Driver::may_hold_messages(record, copying.attempt_began_ms)
        {
            self.end_copier(Vec::new(), GIVE_BACK_TIMEOUT).await;
        }

        let now_ms = clock::now_ms();
        let began = Instant::now();
        let time_left = match driver.begin_cycle(record, now_ms) {
            Some(deadline_ms) => Duration::from_millis(deadline_ms.saturating_sub(now_ms)),
            None => Duration::MAX,
        };
        let steps = match timeout(time_left, self.survey(record)).await {
            Ok(survey) if !time_left.is_zero() => {
                survey.map(|survey| driver.decide(record, &survey, clock::now_ms()))
            }
            _ => Ok(vec![driver.on_deadline(record, clock::now_ms())]),
        };

        // Surveys take at most half of the time, however large the virtual host is.
        let tick = if record.switch.is_released {
            SLOW_TICK
        } else {
            TICK
        };
        let mut pause = began.elapsed().max(tick);

        let result = match steps {
            Ok(steps) => self.perform_all(record, steps).await,
            Err(failure) => Err(failure),
        };
        match result {
            Ok(()) => driver.last_failure.clear(),
            Err(failure) => {
                if driver.last_failure != failure.text {
                    tracing::warn!(
                        vhost = %self.vhost,
                        reason = failure.text,
                        "a migration is held up"
                    );
                }
                driver.on_failure(failure.text);
                pause = SLOW_TICK;
            }
        }
        self.publish_progress(driver, record.stage);

        if self.migrations.stage(&self.vhost) == record.stage {
            let until_deadline = time_left.saturating_sub(began.elapsed());
            sleep(pause.min(until_deadline).max(TICK)).await;
        }
    }

    /// Lets reports see what the driver knows.
    fn publish_progress(&self, driver: &Driver, stage: Stage) {
        let mut notes = Vec::new();
        if !driver.last_failure.is_empty() {
            notes.push(driver.last_failure.clone());
        }
        notes.extend(driver.obstacles.iter().cloned());

        let progress = Progress {
            stage,
            transfers: driver.transfers.clone(),
            notes,
        };
        let vhost = self.vhost.to_string();
        self.migrations.progress.lock().insert(vhost, progress);
    }

    /// After a failure or a cancellation, the next survey begins with a new probe and a new
    /// listing.
    async fn survey(&mut self, record: &Migration) -> Result<SourceState, Failure> {
        if self.api.source != record.source {
            self.api = self.migrations.source_api(record)?;
        }
        if !record.stage.is_source_locked() {
            self.close_probe().await;
            let listing = Listing::fetch(&self.api, &self.vhost, record).await?;
            let state = survey::survey_access(&listing, &record.source);
            self.listing = Some(listing);
            return Ok(state);
        }

        let previous_listing = self.listing.take();
        let mut probe = match self.probe.take() {
            Some(probe) => probe,
            None => self.api.open(&self.vhost).await?,
        };

        // While messages are copied, nobody can declare a queue at the source, and the definitions
        // here are those of the previous listing.
        let keeps_listing = record.stage == Stage::Moving
            || (record.stage != Stage::Locking && self.copying.is_some());
        let mut listing = match previous_listing {
            Some(listing) if keeps_listing => listing,
            _ => Listing::fetch(&self.api, &self.vhost, record).await?,
        };

        let copier = self.copying.as_ref().map(|copying| &copying.copier);
        let state = survey::survey_all(
            &self.migrations,
            &self.vhost,
            record,
            &mut listing,
            &mut probe,
            copier,
        )
        .await?;
        self.probe = Some(probe);
        self.listing = Some(listing);
        Ok(state)
    }

    async fn perform_all(&mut self, record: &Migration, steps: Vec<Step>) -> Result<(), Failure> {
        for step in steps {
            let result = self.perform(record, &step).await;
            // Even a change of access that has failed may have reached the source.
            self.undo_outdated_access_change(record, step).await;
            result?;
        }
        Ok(())
    }

    /// The source cannot fence off a driver whose record is outdated. So the driver checks after
    /// each change of access that the latest record still wants it, and otherwise undoes it.
    async fn undo_outdated_access_change(&mut self, record: &Migration, mut step: Step) {
        while matches!(step, Step::SetAccess { .. })
            && let Some(latest) = self.committed_record().await
            && let Some(undo) = Driver::undo_outdated_access_change(&step, &latest)
        {
            match self.perform(record, &undo).await {
                Ok(()) => step = undo,
                Err(_) => sleep(SLOW_TICK).await,
            }
        }
    }

    /// The record that a majority knows.
    async fn committed_record(&self) -> Option<Migration> {
        while self.migrations.broker.submit(Change::NoOp).await.is_err() {
            sleep(SLOW_TICK).await;
        }
        self.migrations.record(&self.vhost)
    }

    async fn perform(&mut self, record: &Migration, step: &Step) -> Result<(), Failure> {
        match step {
            Step::StoreRecord(next) => self.store(next).await,
            Step::CopyDefinitions(next) => self.copy_definitions(Migration::clone(next)).await,
            Step::SetAccess {
                permissions,
                is_locked,
            } => {
                let changes = permissions
                    .iter()
                    .map(|permission| self.set_access(permission, *is_locked));
                try_all(changes).await?;
                Ok(())
            }
            Step::CloseConnections(names) => {
                self.close_probe().await;
                let paths: Vec<String> = names
                    .iter()
                    .map(|name| path("connections", &[name]))
                    .collect();
                try_all(paths.iter().map(|path| self.api.delete(path))).await?;
                Ok(())
            }
            Step::CopyMessages(requests) => self.copy_messages(record, requests).await,
            Step::AckCopiedMessages(originals) => {
                self.end_copier(originals.clone(), Duration::MAX).await;
                Ok(())
            }
            Step::DeleteCopiedMessages(next) => {
                mirror::delete_copies(&self.migrations.broker, &self.vhost, record).await?;
                self.store(next).await
            }
            Step::CreateShovels(next) => {
                self.create_shovels(record, next).await?;
                self.store(next).await
            }
            Step::RemoveSourceBridge(bridge) => {
                let parameter = path(
                    "parameters",
                    &[&bridge.component, &self.vhost, &bridge.name],
                );
                self.api.delete(&parameter).await
            }
        }
    }

    async fn store(&self, next: &Migration) -> Result<(), Failure> {
        self.migrations.store(&self.vhost, next.clone()).await
    }

    async fn copy_definitions(&self, mut next: Migration) -> Result<(), Failure> {
        let export = Export::fetch(&self.api).await?;
        let listing = self.listing.as_ref().expect("a copy follows its survey");
        mirror::copy(&self.migrations, &self.vhost, &mut next, &export, listing).await?;
        self.migrations.store(&self.vhost, next).await
    }

    /// Takes a user's permission at the source away, or gives it back if the user still exists.
    async fn set_access(
        &self,
        permission: &SetPermissions,
        is_locked: bool,
    ) -> Result<(), Failure> {
        let permission_path = path("permissions", &[&self.vhost, &permission.user]);
        if is_locked {
            return self.api.delete(&permission_path).await;
        }

        let user_path = path("users", &[&permission.user]);
        if self.api.find(&user_path).await?.is_some() {
            self.api.put(&permission_path, permission).await?;
        }
        Ok(())
    }

    async fn copy_messages(
        &mut self,
        record: &Migration,
        requests: &[CopyRequest],
    ) -> Result<(), Failure> {
        let copying = match &mut self.copying {
            Some(copying) => copying,
            None => {
                let copying = self.start_copier(record).await?;
                self.copying.insert(copying)
            }
        };
        for request in requests {
            copying.copier.copy_queue(request.clone());
        }
        Ok(())
    }

    async fn start_copier(&self, record: &Migration) -> Result<Copying, Failure> {
        // This fails if the record is outdated.
        let fence = record.fence_change(&self.vhost, Change::NoOp);
        self.migrations.broker.submit(fence).await?;

        let Probe(connection) = self.api.open(&self.vhost).await?;
        // In later stages, the copier publishes nothing in this cluster.
        let services = (record.stage == Stage::Moving).then_some(&self.services);
        let copier = Copier::start(connection, services, &self.vhost, self.id)
            .await
            .map_err(|error| Failure::new(Cause::Unavailable, error.to_string()))?;
        Ok(Copying {
            copier,
            attempt_began_ms: record.switch.began_ms,
        })
    }

    /// The shovels outlive the migration, so they get a user of their own at the source, which can
    /// only read.
    async fn create_shovels(&self, record: &Migration, next: &Migration) -> Result<(), Failure> {
        let vhost = &self.vhost;
        let transfers = next.switch.queues.iter();
        let shovelled: Vec<(&String, &QueueTransfer)> = transfers
            .filter(|(_, transfer)| needs_shovel(transfer))
            .collect();
        if shovelled.is_empty() {
            return Ok(());
        }

        // Each driver has its own user, so that a frozen one cannot change the password of its
        // successor's.
        let user = format!("{SHOVEL_USER_PREFIX}{:x}", self.id);
        let password = format!("{:x}", rand::random::<u128>());
        self.api.create_reader(vhost, &user, &password).await?;

        let broker = &self.migrations.broker;
        let catalog = broker.catalog();
        let mut changes = Vec::new();
        for (name, transfer) in shovelled {
            let queue = catalog.queue(vhost, name);
            let is_stream = queue.is_some_and(|queue| queue.kind == Kind::Stream);
            let login = (user.as_str(), password.as_str());
            let shovel = shovel_parameter(&record.source, login, vhost, name, transfer, is_stream);
            changes.push(record.fence_change(vhost, Change::SetParameter(shovel)));
        }
        try_all(changes.into_iter().map(|change| broker.submit(change))).await?;
        Ok(())
    }

    /// Acknowledges the `originals` at the source, and gives all other messages back.
    async fn end_copier(&mut self, originals: Vec<(String, CopiedMessages)>, within: Duration) {
        if let Some(copying) = self.copying.take() {
            copying.copier.ack_and_stop(originals, within).await;
        }
    }

    async fn close_probe(&mut self) {
        if let Some(probe) = self.probe.take() {
            // A source that is slow to close the connection is no failure.
            let _ = timeout(TIMEOUT, probe.close()).await;
        }
    }
}
