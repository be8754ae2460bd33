//! The provider's keys. One task fetches them, when the [`Schedule`] says so.
//!
//! A login with a known key never waits. A fetched set replaces the previous one; after a failure
//! the previous one stays.

use std::sync::{Arc, LazyLock, Once};
use std::time::Duration;

use prometheus::{IntCounterVec, IntGauge, Opts};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};
use warren_cluster::metrics::register;
use warren_config::auth::oauth2::OAuth2;
use warren_machines::auth::Denial;
use warren_session::logins::Trace;

use super::discovery::{client, discover, get_json};
use super::key::Key;
use crate::web::Client;

/// The least time between the starts of two fetches, because any stranger can cause one.
const INTERVAL_MIN: Duration = Duration::from_secs(10);

/// For how long a withdrawn key stays valid.
const REFRESH: Duration = Duration::from_secs(3_600);

/// The memory for logins that wait: a node's 10,000 connections, each with a token of 4 KiB and its
/// task.
const WAITING_KIB_MAX: usize = 10_000 * (4 + TASK_KIB);
const TASK_KIB: usize = 4;

static FETCHES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let opts = Opts::new(
        "warren_oauth2_key_fetches_total",
        "Fetches of the OAuth 2 provider's keys, by result",
    );
    register(IntCounterVec::new(opts, &["result"]))
});
static KEYS: LazyLock<IntGauge> = LazyLock::new(|| {
    register(IntGauge::new(
        "warren_oauth2_keys",
        "Usable keys from the OAuth 2 provider",
    ))
});

pub(super) struct Provider {
    settings: OAuth2,
    client: Client,
    state: watch::Sender<State>,
    task: Once,
    /// A permit is a KiB.
    waiting: Semaphore,
}

#[derive(Default)]
struct State {
    keys: Arc<[Key]>,
    /// The id of each member of the set that is not among the keys, and the reason.
    unusable: Vec<(String, String)>,
    schedule: Schedule,
}

/// Decides when keys are fetched, and which logins wait for that.
#[derive(Default)]
struct Schedule {
    /// When the latest fetch began.
    began: Option<Instant>,
    /// `None` until it has ended.
    outcome: Option<Result<(), String>>,
    /// A login has missed its key, and the latest fetch may have been too early for it.
    is_wanted: bool,
}

impl Schedule {
    /// When the next fetch begins, once the latest has ended. `None`: at once.
    fn due(&self) -> Option<Instant> {
        let is_current = self.outcome == Some(Ok(())) && !self.is_wanted;
        Some(self.began? + if is_current { REFRESH } else { INTERVAL_MIN })
    }

    fn begin(&mut self, now: Instant) {
        *self = Self {
            began: Some(now),
            outcome: None,
            is_wanted: false,
        };
    }

    /// Notes that a login lacks its key, and returns whether it should wait. A login that cannot
    /// wait still causes the next fetch, so that its client's retry succeeds.
    fn miss(&mut self, arrived: Instant, deadline: Instant) -> bool {
        if self.outcome.is_none() {
            return true;
        }
        let is_outdated = self.began < Some(arrived);
        self.is_wanted |= is_outdated;
        is_outdated && self.due() < Some(deadline)
    }
}

impl Provider {
    pub(super) fn new(settings: &OAuth2) -> anyhow::Result<Arc<Self>> {
        // A rate needs its counter before the first event.
        ["ok", "failed"]
            .into_iter()
            .for_each(|result| FETCHES.with_label_values(&[result]).inc_by(0));
        LazyLock::force(&KEYS);
        let state = watch::Sender::default();
        let waiting = Semaphore::new(WAITING_KIB_MAX);
        Ok(Arc::new(Self {
            settings: settings.clone(),
            client: client(settings)?,
            state,
            task: Once::new(),
            waiting,
        }))
    }

    /// The keys, as soon as `id` is among them or waiting is of no use. The caller ends the wait
    /// after `timeout_ms`.
    pub(super) async fn keys_for(
        self: &Arc<Self>,
        id: &str,
        token_len: usize,
        trace: &Trace,
    ) -> Result<Arc<[Key]>, Denial> {
        let arrived = Instant::now();
        let deadline = arrived + Duration::from_millis(self.settings.timeout_ms);
        self.task
            .call_once(|| drop(tokio::spawn(Arc::clone(self).keep_current())));
        let room = self
            .waiting
            .try_acquire_many(u32::try_from(token_len / 1_024 + TASK_KIB).unwrap_or(u32::MAX));
        let has_key = |state: &State| state.keys.iter().any(|key| key.id == id);
        if !has_key(&self.state.borrow()) {
            trace.note(|| {
                format!("the key {id:?} is not known, so the provider is asked, at most once in {INTERVAL_MIN:?}")
            });
        }
        let mut changes = self.state.subscribe();
        loop {
            let mut waits = false;
            self.state.send_if_modified(|state| {
                let due = state.schedule.due();
                waits = !has_key(state) && state.schedule.miss(arrived, deadline);
                state.schedule.due() != due
            });
            if !waits {
                break;
            }
            if room.is_err() {
                return Err(Denial::Failed(
                    "too many logins wait for the provider's keys".into(),
                ));
            }
            changes
                .changed()
                .await
                .expect("the provider has the sender");
        }
        let state = self.state.borrow();
        match (
            &state.schedule.outcome,
            state.unusable.iter().find(|(unusable, _)| unusable == id),
        ) {
            _ if has_key(&state) => Ok(Arc::clone(&state.keys)),
            (Some(Err(error)), _) => Err(Denial::Failed(format!(
                "the provider's keys cannot be fetched: {error}"
            ))),
            (_, Some((_, reason))) => Err(Denial::Refused(format!(
                "the provider's key {id:?} is not used: {reason}"
            ))),
            _ => Ok(Arc::clone(&state.keys)),
        }
    }

    async fn keep_current(self: Arc<Self>) {
        let mut changes = self.state.subscribe();
        loop {
            let due = changes.borrow_and_update().schedule.due();
            if let Some(due) = due.filter(|due| Instant::now() < *due) {
                let _ = timeout_at(due, changes.changed()).await;
                continue;
            }
            self.state
                .send_modify(|state| state.schedule.begin(Instant::now()));
            let outcome = self.fetch().await;
            FETCHES
                .with_label_values(&[if outcome.is_ok() { "ok" } else { "failed" }])
                .inc();
            if let Err(error) = &outcome {
                tracing::warn!(%error, "the OAuth 2 provider's keys cannot be fetched; the known keys stay in use");
            }
            self.state
                .send_modify(|state| state.schedule.outcome = Some(outcome));
        }
    }

    async fn fetch(&self) -> Result<(), String> {
        let mut url = self.settings.jwks_uri.clone();
        if url.is_none() {
            url = discover(&self.client, &self.settings, None).await?.jwks_uri;
        }
        let set = get_json(
            &self.client,
            &url.ok_or("the discovery document has no jwks_uri with HTTPS")?,
        )
        .await?;
        let mut keys = Vec::new();
        let mut unusable = Vec::new();
        for jwk in set["keys"]
            .as_array()
            .ok_or("the answer is not a key set")?
        {
            let id = jwk["kid"].as_str().unwrap_or_default();
            match Key::from_jwk(id, jwk) {
                Ok(key) if !key.is_symmetric() => keys.push(key),
                Ok(_) => unusable.push((
                    id.to_owned(),
                    "anybody can sign with a published symmetric key".into(),
                )),
                Err(reason) => unusable.push((id.to_owned(), reason.to_string())),
            }
            // Validating thousands of keys must not hold up the logins on this thread.
            tokio::task::yield_now().await;
        }
        KEYS.set(keys.len().try_into().unwrap_or(i64::MAX));
        self.state
            .send_modify(|state| (state.keys, state.unusable) = (keys.into(), unusable));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_waits_for_a_fetch_that_can_help_it() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let ok = Some(Ok(()));
        let failed = Some(Err(String::new()));
        assert!(Schedule::default().miss(at(0), at(8)) && Schedule::default().due().is_none());
        // A fetch began in second 100, and a login has 8 s.
        for (outcome, arrived, waits, due) in [
            (&None, 101, true, 110),
            (&ok, 99, false, 3_700),
            (&ok, 101, false, 110),
            (&ok, 103, true, 110),
            (&ok, 900, true, 110),
            (&failed, 99, false, 110),
            (&failed, 103, true, 110),
        ] {
            let mut schedule = Schedule {
                is_wanted: true,
                ..Schedule::default()
            };
            schedule.begin(at(100));
            schedule.outcome.clone_from(outcome);
            let decided = (schedule.miss(at(arrived), at(arrived + 8)), schedule.due());
            assert_eq!(
                decided,
                (waits, Some(at(due))),
                "{outcome:?}, second {arrived}"
            );
        }
    }
}
