//! Runs a [`Driver`] for each migration that needs one, on the node that leads the metadata, and
//! performs its steps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_rt::task::JoinHandle;
use serde_json::json;
use tokio::time::{sleep, timeout};
use warren_api::Cause;
use warren_bridge::migration::driver::{Driver, SourceState, Step, needs_shovel};
use warren_bridge::migration::{self, Copier, Probe};
use warren_directory::clock;
use warren_machines::metadata::migration::{CopiedMessages, Migration, Stage};
use warren_machines::metadata::{Change, Kind, SetPermissions};
use warren_model::name::VhostName;
use warren_session::session::host::NodeServices;
use warren_web::Method;

use super::source::{Api, TIMEOUT, all, path};
use super::survey::{Listing, SHOVEL_USER};
use super::{Progress, TICK};
use crate::{Broker, Failure};

/// The pause between surveys while no client waits, and after a failure.
const SLOW_TICK: Duration = Duration::from_millis(500);
/// After this time a copier that gives its messages back is closed like a frozen one.
const GIVE_BACK_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn supervise(node: Broker, shared: Arc<NodeServices>) {
    let (mut tasks, mut known) = (BTreeMap::<VhostName, JoinHandle<()>>::new(), Vec::new());
    loop {
        let stages: Vec<_> = node
            .view
            .catalog()
            .migrations()
            .map(|(vhost, record)| (vhost.clone(), record.stage))
            .collect();
        if stages != known {
            node.migrations.relays.on_stages_changed();
        }
        tasks.retain(|_, task| !task.is_finished());
        for (vhost, _) in stages
            .iter()
            .filter(|(_, stage)| Driver::is_needed(*stage) && node.metadata.is_leader())
        {
            tasks.entry(vhost.clone()).or_insert_with(|| {
                let api = Api::new(Default::default(), String::new(), &node.migrations.tls);
                let (node, shared, vhost, id) = (
                    node.clone(),
                    Arc::clone(&shared),
                    vhost.clone(),
                    rand::random_range(1..u64::MAX >> 1),
                );
                let shell = Shell {
                    node,
                    shared,
                    vhost,
                    id,
                    api,
                    probe: None,
                    listing: None,
                    copier: None,
                };
                actix_rt::spawn(Box::pin(shell.run()))
            });
        }
        sleep(if stages.iter().all(|(_, stage)| stage.is_served_here()) {
            SLOW_TICK
        } else {
            TICK
        })
        .await;
        known = stages;
    }
}

struct Shell {
    node: Broker,
    shared: Arc<NodeServices>,
    vhost: VhostName,
    /// See [`Driver::id`].
    id: u64,
    api: Api,
    probe: Option<Probe>,
    listing: Option<Listing>,
    /// With the time at which its attempt began.
    copier: Option<(Copier, u64)>,
}

impl Shell {
    async fn run(mut self) {
        let (mut driver, node) = (Driver::new(self.id), self.node.clone());
        while let Some(record) = super::migration(&node, &self.vhost)
            && Driver::is_needed(record.stage)
            && node.metadata.is_leader()
        {
            if self
                .copier
                .as_ref()
                .is_some_and(|(_, began_ms)| !Driver::may_hold_messages(&record, *began_ms))
            {
                self.end_copier(Vec::new(), GIVE_BACK_TIMEOUT).await;
            }
            let (now_ms, began) = (clock::now_ms(), Instant::now());
            let deadline_ms = driver.begin_cycle(&record, now_ms);
            let left = deadline_ms.map_or(Duration::MAX, |at_ms| {
                Duration::from_millis(at_ms.saturating_sub(now_ms))
            });
            let steps = match timeout(left, self.survey(&record)).await {
                Ok(survey) if !left.is_zero() => {
                    survey.map(|survey| driver.decide(&record, &survey, clock::now_ms()))
                }
                _ => Ok(vec![driver.on_deadline(&record, clock::now_ms())]),
            };
            // Surveys take at most half of the time, however large the vhost is.
            let mut pause = began.elapsed().max(if record.switch.is_released {
                SLOW_TICK
            } else {
                TICK
            });
            match async { self.perform_all(&record, steps?).await }.await {
                Ok(()) => driver.last_failure.clear(),
                Err(failure) => {
                    if driver.last_failure != failure.text {
                        tracing::warn!(vhost = %self.vhost, reason = failure.text, "a migration is held up");
                    }
                    driver.on_failure(failure.text);
                    pause = SLOW_TICK;
                }
            }
            let failure = Some(&driver.last_failure).filter(|failure| !failure.is_empty());
            let notes = failure
                .into_iter()
                .chain(&driver.obstacles)
                .cloned()
                .collect();
            let progress = Progress {
                stage: record.stage,
                accounts: driver.transfers.clone(),
                notes,
            };
            node.migrations
                .progress()
                .insert(self.vhost.to_string(), progress);
            if node.view.catalog().migration_stage(&self.vhost) == record.stage {
                sleep(pause.min(left.saturating_sub(began.elapsed())).max(TICK)).await;
            }
        }
        node.migrations.progress().remove(self.vhost.as_str());
        self.end_copier(Vec::new(), GIVE_BACK_TIMEOUT).await;
        self.close_probe().await;
    }

    /// After a failure or a cancellation, the next survey begins with a new probe and a new
    /// listing.
    async fn survey(&mut self, record: &Migration) -> Result<SourceState, Failure> {
        if self.api.source != record.source {
            self.api = self.node.migrations.api(record)?;
        }
        if !record.stage.is_source_locked() {
            self.close_probe().await;
            return Ok(self
                .listing
                .insert(Listing::of(&self.api, &self.vhost, record).await?)
                .begin_survey(&record.source));
        }
        let (probe, listing) = (self.probe.take(), self.listing.take());
        let mut probe = match probe {
            Some(probe) => probe,
            None => self.api.open(&self.vhost).await?,
        };
        // Nobody can declare a queue at the source meanwhile, and the definitions here are those of
        // this listing.
        let mut listing = match listing.filter(|_| {
            record.stage != Stage::Locking && self.copier.is_some() || record.stage == Stage::Moving
        }) {
            Some(listing) => listing,
            None => Listing::of(&self.api, &self.vhost, record).await?,
        };
        let copier = self.copier.as_ref().map(|(copier, _)| copier);
        let survey = super::survey::survey(
            &self.node,
            (&self.vhost, record),
            &mut listing,
            (&mut probe, copier),
        )
        .await?;
        (self.probe, self.listing) = (Some(probe), Some(listing));
        Ok(survey)
    }

    async fn perform_all(&mut self, record: &Migration, steps: Vec<Step>) -> Result<(), Failure> {
        for mut step in steps {
            let result = self.perform(record, &step).await;
            while matches!(step, Step::SetAccess { .. })
                && let Some(amended) = self
                    .current_record()
                    .await
                    .and_then(|now| Driver::undo_outdated_access_change(&step, &now))
            {
                match self.perform(record, &amended).await {
                    Ok(()) => step = amended,
                    Err(_) => sleep(SLOW_TICK).await,
                }
            }
            result?;
        }
        Ok(())
    }

    /// The record that a majority knows.
    async fn current_record(&self) -> Option<Migration> {
        while self.node.submit(Change::NoOp).await.is_err() {
            sleep(SLOW_TICK).await;
        }
        super::migration(&self.node, &self.vhost)
    }

    async fn perform(&mut self, record: &Migration, step: &Step) -> Result<(), Failure> {
        if matches!(step, Step::CloseConnections(_)) {
            self.close_probe().await;
        }
        let Self {
            node, vhost, api, ..
        } = &*self;
        let delete = async |path: String| api.call(Method::DELETE, &path, None).await;
        match step {
            Step::StoreRecord(next) => {
                super::store_migration(node, vhost, Migration::clone(next)).await
            }
            Step::CopyDefinitions(next) => {
                let export = api.get("definitions").await?;
                let listing = self.listing.as_ref().expect("a copy follows its survey");
                let mut next = Migration::clone(next);
                crate::definitions::mirror::copy_definitions(
                    node,
                    (vhost, &mut next),
                    &export,
                    listing,
                    false,
                )
                .await?;
                super::store_migration(node, vhost, next).await
            }
            Step::SetAccess {
                permissions,
                is_locked,
            } => {
                let set = async |set: &SetPermissions| {
                    let place = path("permissions", &[vhost, &set.user]);
                    if *is_locked {
                        delete(place).await?;
                    } else if api
                        .call(Method::GET, &path("users", &[&set.user]), None)
                        .await?
                        .is_some()
                    {
                        api.call(Method::PUT, &place, Some(json!(set))).await?;
                    }
                    Ok(())
                };
                all(permissions.iter().map(set)).await.map(drop)
            }
            Step::CloseConnections(names) => all(names
                .iter()
                .map(|name| delete(path("connections", &[name]))))
            .await
            .map(drop),
            Step::CopyMessages(takes) => {
                if self.copier.is_none() {
                    node.submit(record.fence_change(vhost, Change::NoOp))
                        .await?;
                    let shared = (record.stage == Stage::Moving).then_some(&self.shared);
                    let copier =
                        Copier::start(api.open(vhost).await?.0, shared, vhost, self.id).await;
                    self.copier = Some((
                        copier
                            .map_err(|error| Failure::new(Cause::Unavailable, error.to_string()))?,
                        record.switch.began_ms,
                    ));
                }
                self.copier.iter().for_each(|(copier, _)| {
                    for take in takes.iter() {
                        copier.copy_queue(take.clone());
                    }
                });
                Ok(())
            }
            Step::AckCopiedMessages(originals) => {
                self.end_copier(originals.clone(), Duration::MAX).await;
                Ok(())
            }
            Step::DeleteCopiedMessages(next) => {
                crate::definitions::mirror::delete_copies(node, vhost, record).await?;
                super::store_migration(node, vhost, Migration::clone(next)).await
            }
            Step::CreateShovels(next) => {
                self.set_shovels(record, next).await?;
                super::store_migration(node, vhost, Migration::clone(next)).await
            }
            Step::RemoveSourceBridge(bridge) => delete(path(
                "parameters",
                &[&bridge.component, vhost, &bridge.name],
            ))
            .await
            .map(drop),
        }
    }

    /// The shovels outlive the migration, so they get a user of their own at the source, which can
    /// only read.
    async fn set_shovels(&self, record: &Migration, next: &Migration) -> Result<(), Failure> {
        let Self {
            node, vhost, api, ..
        } = self;
        let queues = Vec::from_iter(
            next.switch
                .queues
                .iter()
                .filter(|(_, account)| needs_shovel(account)),
        );
        if queues.is_empty() {
            return Ok(());
        }
        // A frozen driver must not change the password of its successor's user.
        let (user, password) = (
            format!("{SHOVEL_USER}{:x}", self.id),
            format!("{:x}", rand::random::<u128>()),
        );
        api.call(
            Method::PUT,
            &path("users", &[&user]),
            Some(json!({"password": password, "tags": ""})),
        )
        .await?;
        let permission = json!({"configure": "", "write": "", "read": ".*"});
        api.call(
            Method::PUT,
            &path("permissions", &[vhost, &user]),
            Some(permission),
        )
        .await?;
        let catalog = node.view.catalog();
        let set = async |(queue, account): (&String, _)| {
            let is_stream = catalog
                .queue(vhost, queue)
                .is_some_and(|queue| queue.kind == Kind::Stream);
            let shovel = migration::shovel_parameter(
                &record.source,
                (&user, &password),
                (vhost, queue),
                account,
                is_stream,
            );
            node.submit(record.fence_change(vhost, Change::SetParameter(shovel)))
                .await
        };
        all(queues.into_iter().map(set)).await.map(drop)
    }

    async fn end_copier(&mut self, originals: Vec<(String, CopiedMessages)>, within: Duration) {
        if let Some((copier, _)) = self.copier.take() {
            copier.ack_and_stop(originals, within).await;
        }
    }

    async fn close_probe(&mut self) {
        if let Some(probe) = self.probe.take() {
            drop(timeout(TIMEOUT, probe.close()).await);
        }
    }
}
