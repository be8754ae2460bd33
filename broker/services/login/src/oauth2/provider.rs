//! The signing keys of the OAuth 2 provider. One background task fetches them, when the
//! [`FetchSchedule`] says so.
//!
//! A login whose token names a known key never waits. A fetched key set replaces the previous one.
//! If a fetch fails, the previous set stays in use.

use std::sync::{Arc, LazyLock, Once};
use std::time::Duration;

use prometheus::{IntCounterVec, IntGauge, Opts};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};
use warren_cluster::metrics::register;
use warren_config::auth::oauth2::OAuth2;
use warren_machines::auth::DenialReason;
use warren_session::logins::LoginTrace;
use warren_web::Client;

use super::discovery::{FetchError, discover_endpoints, get_json, provider_http_client};
use super::key::VerificationKey;

/// The minimum time between the starts of two fetches. Any unauthenticated client can cause a
/// fetch, by sending a token with an unknown key id.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// The time between regular fetches. A key that the provider has withdrawn stays valid until the
/// next fetch.
const KEY_REFRESH_INTERVAL: Duration = Duration::from_secs(3_600);

/// The memory limit for all logins that wait for a fetch of the keys. It is enough for 10,000
/// connections, each with a token of 4 KiB and its task.
const WAITING_LOGINS_KIB_MAX: usize = 10_000 * (4 + LOGIN_TASK_KIB);

/// The memory that a waiting login takes beside its token.
const LOGIN_TASK_KIB: usize = 4;

static KEY_FETCH_COUNTER: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let opts = Opts::new(
        "warren_oauth2_key_fetches_total",
        "Fetches of the OAuth 2 provider's keys, by result",
    );
    register(IntCounterVec::new(opts, &["result"]))
});
static KEY_COUNT_GAUGE: LazyLock<IntGauge> = LazyLock::new(|| {
    register(IntGauge::new(
        "warren_oauth2_keys",
        "Usable keys from the OAuth 2 provider",
    ))
});

/// An OAuth 2 provider, as the source of the keys that verify its tokens.
pub(super) struct Provider {
    settings: OAuth2,
    client: Client,
    /// The keys and the fetch schedule. A change wakes the waiting logins and the fetching task.
    state: watch::Sender<KeySetState>,
    /// Starts the fetching task at the first login that needs the provider.
    start_fetching: Once,
    /// Bounds the memory of the logins that wait for a fetch. A permit is a KiB.
    waiting_login_memory: Semaphore,
}

/// The latest key set, and the schedule for the next fetch.
#[derive(Default)]
struct KeySetState {
    keys: Arc<[VerificationKey]>,
    unusable_keys: Vec<UnusableKey>,
    schedule: FetchSchedule,
}

/// A key in the provider's key set that cannot be used to verify tokens, with the reason.
struct UnusableKey {
    id: String,
    reason: String,
}

impl KeySetState {
    fn has_key(&self, id: &str) -> bool {
        self.keys.iter().any(|key| key.id == id)
    }

    /// Returns all known keys. Fails instead if the key `id` is missing for a known reason: the
    /// last fetch has failed, or that key is unusable.
    fn keys_or_denial(&self, id: &str) -> Result<Arc<[VerificationKey]>, DenialReason> {
        if self.has_key(id) {
            return Ok(Arc::clone(&self.keys));
        }
        if let FetchStatus::Failed(error) = &self.schedule.status {
            return Err(DenialReason::NoUsableAnswer(format!(
                "the provider's keys cannot be fetched: {error}"
            )));
        }
        if let Some(key) = self.unusable_keys.iter().find(|key| key.id == id) {
            return Err(DenialReason::Refused(format!(
                "the provider's key {id:?} is not used: {}",
                key.reason
            )));
        }

        // The caller lists the known keys in the trace, and refuses the token.
        Ok(Arc::clone(&self.keys))
    }
}

/// Decides when keys are fetched, and which logins wait for that.
#[derive(Default)]
struct FetchSchedule {
    /// When the latest fetch began.
    last_fetch_started_at: Option<Instant>,
    status: FetchStatus,
    /// A login has needed an unknown key after the latest fetch began, so the provider may have
    /// added that key since.
    is_fetch_wanted: bool,
}

/// How far the latest fetch has come.
#[derive(Clone, Debug, Default, PartialEq)]
enum FetchStatus {
    /// The fetch is under way, or the first one has yet to begin.
    #[default]
    Pending,
    Succeeded,
    /// The fetch has failed, with this text for the logins that needed it.
    Failed(String),
}

impl FetchSchedule {
    /// When the next fetch begins, once the latest has ended. `None` means at once.
    fn next_fetch_at(&self) -> Option<Instant> {
        let are_keys_current = self.status == FetchStatus::Succeeded && !self.is_fetch_wanted;
        let interval = if are_keys_current {
            KEY_REFRESH_INTERVAL
        } else {
            FETCH_INTERVAL_MIN
        };
        Some(self.last_fetch_started_at? + interval)
    }

    fn begin_fetch(&mut self, now: Instant) {
        *self = Self {
            last_fetch_started_at: Some(now),
            status: FetchStatus::Pending,
            is_fetch_wanted: false,
        };
    }

    /// Notes that a login which arrived at `arrived_at` needs an unknown key, and asks for an early
    /// fetch. It does so even if that login cannot wait for the fetch, so that the client's retry
    /// succeeds.
    fn on_missing_key(&mut self, arrived_at: Instant) {
        if self.status != FetchStatus::Pending && self.last_fetch_started_before(arrived_at) {
            self.is_fetch_wanted = true;
        }
    }

    /// Whether a login that needs an unknown key should wait for a fetch. It should if a fetch is
    /// under way. It also should if the latest fetch began before the login arrived, and the next
    /// one begins before the login's `deadline`.
    fn should_wait(&self, arrived_at: Instant, deadline: Instant) -> bool {
        if self.status == FetchStatus::Pending {
            return true;
        }
        self.last_fetch_started_before(arrived_at) && self.next_fetch_at() < Some(deadline)
    }

    /// Whether no fetch has begun at or after `time`.
    fn last_fetch_started_before(&self, time: Instant) -> bool {
        self.last_fetch_started_at
            .is_none_or(|began_at| began_at < time)
    }
}

impl Provider {
    pub(super) fn new(settings: &OAuth2) -> anyhow::Result<Arc<Self>> {
        // Prometheus can only compute a rate if the counter exists before the first event.
        for result in ["ok", "failed"] {
            KEY_FETCH_COUNTER.with_label_values(&[result]).inc_by(0);
        }
        LazyLock::force(&KEY_COUNT_GAUGE);

        Ok(Arc::new(Self {
            settings: settings.clone(),
            client: provider_http_client(settings)?,
            state: watch::Sender::default(),
            start_fetching: Once::new(),
            waiting_login_memory: Semaphore::new(WAITING_LOGINS_KIB_MAX),
        }))
    }

    /// Returns the provider's keys. If the key `id` is unknown, first waits for a fetch, unless
    /// none could bring the key in time. So the result may still lack that key. The caller must
    /// cancel the wait after `oauth2.timeout_ms`.
    pub(super) async fn wait_for_keys(
        self: &Arc<Self>,
        id: &str,
        token_len: usize,
        trace: &LoginTrace,
    ) -> Result<Arc<[VerificationKey]>, DenialReason> {
        let arrived_at = Instant::now();
        let deadline = arrived_at + Duration::from_millis(self.settings.timeout_ms);
        self.start_fetching.call_once(|| {
            tokio::spawn(Arc::clone(self).keep_keys_current());
        });

        // Reserve memory in case the login has to wait. If none is left, the login only fails once
        // it does have to wait.
        let login_kib = u32::try_from(token_len / 1_024 + LOGIN_TASK_KIB).unwrap_or(u32::MAX);
        let memory_permit = self.waiting_login_memory.try_acquire_many(login_kib);

        if !self.state.borrow().has_key(id) {
            trace.record_step(|| {
                format!(
                    "the key {id:?} is not known, so the provider is asked, at most once in \
                     {FETCH_INTERVAL_MIN:?}"
                )
            });
        }

        let mut changes = self.state.subscribe();
        loop {
            let mut should_wait = false;
            self.state.send_if_modified(|state| {
                if state.has_key(id) {
                    return false;
                }
                let previous_fetch_time = state.schedule.next_fetch_at();
                state.schedule.on_missing_key(arrived_at);
                should_wait = state.schedule.should_wait(arrived_at, deadline);
                // The fetching task is woken only if its next fetch has moved.
                state.schedule.next_fetch_at() != previous_fetch_time
            });
            if !should_wait {
                break;
            }
            if memory_permit.is_err() {
                return Err(DenialReason::NoUsableAnswer(
                    "too many logins wait for the provider's keys".into(),
                ));
            }
            changes
                .changed()
                .await
                .expect("the provider has the sender");
        }
        self.state.borrow().keys_or_denial(id)
    }

    /// Fetches the keys whenever the schedule says so, for as long as the process lives.
    async fn keep_keys_current(self: Arc<Self>) {
        let mut changes = self.state.subscribe();
        loop {
            let next_fetch_at = changes.borrow_and_update().schedule.next_fetch_at();
            if let Some(next_fetch_at) = next_fetch_at
                && Instant::now() < next_fetch_at
            {
                // A login may bring the fetch forward meanwhile.
                let _ = timeout_at(next_fetch_at, changes.changed()).await;
                continue;
            }

            self.state
                .send_modify(|state| state.schedule.begin_fetch(Instant::now()));
            let status = match self.fetch_keys().await {
                Ok(()) => {
                    KEY_FETCH_COUNTER.with_label_values(&["ok"]).inc();
                    FetchStatus::Succeeded
                }
                Err(error) => {
                    KEY_FETCH_COUNTER.with_label_values(&["failed"]).inc();
                    tracing::warn!(
                        %error,
                        "the OAuth 2 provider's keys cannot be fetched; the known keys stay in use"
                    );
                    FetchStatus::Failed(error.to_string())
                }
            };
            self.state
                .send_modify(|state| state.schedule.status = status);
        }
    }

    /// Fetches the provider's key set, and replaces the known keys with the usable keys in it.
    async fn fetch_keys(&self) -> Result<(), FetchError> {
        let url = match &self.settings.jwks_uri {
            Some(url) => url.clone(),
            None => {
                let endpoints = discover_endpoints(&self.client, &self.settings, None).await?;
                endpoints.jwks_uri.ok_or(FetchError::NoKeySetUrl)?
            }
        };
        let key_set = get_json(&self.client, &url).await?;
        let jwks = key_set["keys"].as_array().ok_or(FetchError::NotAKeySet)?;

        let mut keys = Vec::new();
        let mut unusable_keys = Vec::new();
        for jwk in jwks {
            let id = jwk["kid"].as_str().unwrap_or_default();
            match VerificationKey::from_jwk(id, jwk) {
                Ok(key) if !key.is_symmetric() => keys.push(key),
                Ok(_) => unusable_keys.push(UnusableKey {
                    id: id.to_owned(),
                    reason: "anybody can sign with a published symmetric key".into(),
                }),
                Err(error) => unusable_keys.push(UnusableKey {
                    id: id.to_owned(),
                    reason: error.to_string(),
                }),
            }
            // Validating thousands of keys must not hold up the logins on this thread.
            tokio::task::yield_now().await;
        }

        KEY_COUNT_GAUGE.set(keys.len().try_into().unwrap_or(i64::MAX));
        self.state.send_modify(|state| {
            state.keys = keys.into();
            state.unusable_keys = unusable_keys;
        });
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
        let ok = FetchStatus::Succeeded;
        let failed = FetchStatus::Failed(String::new());
        assert!(FetchSchedule::default().should_wait(at(0), at(8)));
        assert!(FetchSchedule::default().next_fetch_at().is_none());
        // A fetch began in second 100, and a login has 8 s.
        for (outcome, arrived, waits, due) in [
            (&FetchStatus::Pending, 101, true, 110),
            (&ok, 99, false, 3_700),
            (&ok, 101, false, 110),
            (&ok, 103, true, 110),
            (&ok, 900, true, 110),
            (&failed, 99, false, 110),
            (&failed, 103, true, 110),
        ] {
            let mut schedule = FetchSchedule {
                is_fetch_wanted: true,
                ..FetchSchedule::default()
            };
            schedule.begin_fetch(at(100));
            schedule.status.clone_from(outcome);
            schedule.on_missing_key(at(arrived));
            let should_wait = schedule.should_wait(at(arrived), at(arrived + 8));
            let decided = (should_wait, schedule.next_fetch_at());
            assert_eq!(
                decided,
                (waits, Some(at(due))),
                "{outcome:?}, second {arrived}"
            );
        }
    }
}
