//! Runs a [`Driver`] for each migration that needs one, on the node that leads the metadata, and performs its steps.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use actix_rt::task::JoinHandle;
use hyper::Method;
use serde_json::json;
use tokio::time::{sleep, timeout};
use warren_bridge::migration::Probe;
use warren_bridge::migration::driver::{Driver, Step, Survey};
use warren_core::metadata::migration::{Migration, Stage};
use warren_core::metadata::{Change, SetPermissions};
use warren_core::name::VhostName;
use warren_runtime::clock;

use super::source::{Api, TIMEOUT, all, path};
use super::survey::Listing;
use super::{Progress, TICK, open_probe};
use crate::{Admin, Failure};

/// The pause between surveys while no client waits, and after a failure.
const SLOW_TICK: Duration = Duration::from_millis(500);
/// How long a listing of the source is used once the vhost is open. The driver's quiet time spans several.
const LISTING_AGE_MAX: Duration = Duration::from_secs(2);

pub(super) async fn supervise(node: Admin) {
    let (mut tasks, mut known) = (BTreeMap::<VhostName, JoinHandle<()>>::new(), Vec::new());
    loop {
        let stages: Vec<_> =
            node.view.catalog().migrations().map(|(vhost, record)| (vhost.clone(), record.stage)).collect();
        if stages != known {
            node.migrations.relays.on_stages_changed();
        }
        tasks.retain(|_, task| !task.is_finished());
        for (vhost, _) in stages.iter().filter(|(_, stage)| Driver::is_needed(*stage) && node.metadata.leads()) {
            tasks.entry(vhost.clone()).or_insert_with(|| {
                let api = Api::new(Default::default(), &node.migrations.tls);
                let shell = Shell { node: node.clone(), vhost: vhost.clone(), api, probe: None, listing: None };
                actix_rt::spawn(Box::pin(shell.run()))
            });
        }
        sleep(if stages.iter().all(|(_, stage)| stage.is_open()) { SLOW_TICK } else { TICK }).await;
        known = stages;
    }
}

struct Shell {
    node: Admin,
    vhost: VhostName,
    api: Api,
    probe: Option<Probe>,
    listing: Option<(Listing, Instant)>,
}

impl Shell {
    async fn run(mut self) {
        let (mut driver, node) = (Driver::default(), self.node.clone());
        while let Some(record) = node.migration(&self.vhost)
            && Driver::is_needed(record.stage)
            && node.metadata.leads()
        {
            self.api.source.clone_from(&record.source);
            let (now_ms, began) = (clock::now_ms(), Instant::now());
            let deadline_ms = driver.begin(&record, now_ms);
            let left = deadline_ms.map_or(Duration::MAX, |at_ms| Duration::from_millis(at_ms.saturating_sub(now_ms)));
            let steps = match timeout(left, self.survey(&record)).await {
                Ok(survey) if !left.is_zero() => survey.map(|survey| driver.decide(&record, &survey, clock::now_ms())),
                _ => Ok(vec![driver.on_deadline(&record, clock::now_ms())]),
            };
            // Surveys take at most half of the time, however large the vhost is.
            let mut pause =
                began.elapsed().max(if record.stage.is_open() && !driver.has_waiting { SLOW_TICK } else { TICK });
            match async { self.perform_all(&record, steps?).await }.await {
                Ok(()) => driver.failure.clear(),
                Err(failure) => {
                    if driver.failure != failure.text {
                        tracing::warn!(vhost = %self.vhost, reason = failure.text, "a migration is held up");
                    }
                    driver.on_failure(failure.text);
                    pause = SLOW_TICK;
                }
            }
            let failure = Some(&driver.failure).filter(|failure| !failure.is_empty());
            let notes = failure.into_iter().chain(&driver.obstacles).cloned().collect();
            let progress = Progress { stage: record.stage, accounts: driver.accounts.clone(), notes };
            node.migrations.progress().insert(self.vhost.to_string(), progress);
            if node.view.catalog().stage(&self.vhost) == record.stage {
                sleep(pause.min(left.saturating_sub(began.elapsed())).max(TICK)).await;
            }
        }
        node.migrations.progress().remove(self.vhost.as_str());
        self.close_probe().await;
    }

    /// After a failure or a cancellation, the next survey begins with a new probe and a new listing.
    async fn survey(&mut self, record: &Migration) -> Result<Survey, Failure> {
        let (probe, listing) = (self.probe.take(), self.listing.take());
        if !record.stage.is_locked() {
            let (listing, _) =
                self.listing.insert((Listing::of(&self.api, &self.vhost, record).await?, Instant::now()));
            return Ok(Survey { permissions: listing.permissions.clone(), ..Survey::default() });
        }
        let mut probe = match probe {
            Some(probe) => probe,
            None => open_probe(&self.api, &self.vhost, record).await?,
        };
        let mut listing = match (listing, record.stage) {
            (Some(listing), Stage::Moving) => listing,
            (Some(listing), Stage::Draining) if listing.1.elapsed() < LISTING_AGE_MAX => listing,
            _ => (Listing::of(&self.api, &self.vhost, record).await?, Instant::now()),
        };
        let survey = self.node.survey((&self.vhost, record), &mut listing.0, &mut probe).await?;
        (self.probe, self.listing) = (Some(probe), Some(listing));
        Ok(survey)
    }

    async fn perform_all(&mut self, record: &Migration, steps: Vec<Step>) -> Result<(), Failure> {
        for mut step in steps {
            let result = self.perform(record, &step).await;
            while matches!(step, Step::SetAccess { .. })
                && let Some(amended) = self.current_record().await.and_then(|now| Driver::amend(&step, &now))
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
        self.node.migration(&self.vhost)
    }

    async fn perform(&mut self, record: &Migration, step: &Step) -> Result<(), Failure> {
        if !matches!(step, Step::Store(_) | Step::Copy(_)) {
            self.listing = None;
        }
        if matches!(step, Step::Close(_)) && record.stage == Stage::Locking {
            self.close_probe().await;
        }
        let Self { node, vhost, api, .. } = &*self;
        let delete = async |path: String| api.call(Method::DELETE, &path, None).await;
        match step {
            Step::Store(next) => node.store_migration(vhost, Migration::clone(next)).await,
            Step::Copy(next) => {
                let export = api.get("definitions").await?;
                let (listing, _) = self.listing.as_ref().expect("a copy follows its survey");
                let mut next = Migration::clone(next);
                node.copy_definitions((vhost, &mut next), &export, listing, false).await?;
                node.store_migration(vhost, next).await
            }
            Step::SetAccess { permissions, is_locked } => {
                let set = async |set: &SetPermissions| {
                    let place = path("permissions", &[vhost, &set.user]);
                    if *is_locked {
                        delete(place).await?;
                    } else if api.call(Method::GET, &path("users", &[&set.user]), None).await?.is_some() {
                        api.call(Method::PUT, &place, Some(json!(set))).await?;
                    }
                    Ok(())
                };
                all(permissions.iter().map(set)).await.map(drop)
            }
            Step::Close(names) => all(names.iter().map(|name| delete(path("connections", &[name])))).await.map(drop),
            Step::Remove(bridge) => {
                delete(path("parameters", &[&bridge.component, vhost, &bridge.name])).await.map(drop)
            }
        }
    }

    async fn close_probe(&mut self) {
        if let Some(probe) = self.probe.take() {
            drop(timeout(TIMEOUT, probe.close()).await);
        }
    }
}
