//! The *gate* between clients and a login backend: it has a time limit, a limit for calls in
//! flight, a cache and metrics, and it merges identical calls into one.
//!
//! Logins and permission checks each have a *lane*: a limit and a cache of their own, so that
//! unauthenticated clients cannot crowd out open connections. At the limit, calls wait in *lines*
//! that are served in rotation: by address for logins, and by user for permissions. *Reviews*, the
//! periodic rechecks of sessions' permissions, share one line, and take a quarter of the limit at
//! most.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, WeakShared};
use parking_lot::Mutex;
use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Opts};
use rustc_hash::FxHashMap;
use sha2::{Digest as _, Sha256};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use warren_cluster::admission::source_of;
use warren_cluster::metrics::register;
use warren_directory::contain::contain_future;
use warren_machines::auth::{BackendKind, Credentials, Denial, Principal};

use super::{Backend, Inquiry, LoginStep, Trace, Urgency};

/// The size of each cache: several answers for each of a node's 10,000 connections.
const ANSWERS_MAX: usize = 50_000;

/// For how long a failure is remembered, and a refusal if refusals are not cached.
const DENIAL_TTL: Duration = Duration::from_secs(1);

/// The index of the waiting line for all periodic rechecks of permissions. The lines before it are
/// for clients, and are chosen by one byte of a client's hash.
const REVIEWS_LINE: usize = 256;

/// The length to which a denial's reason is cut. It may quote what a client or a server has sent.
const REASON_BYTES_MAX: usize = 512;

static METRICS: LazyLock<Metrics> = LazyLock::new(|| {
    let labels = ["backend", "check", "result"];
    let requests = Opts::new(
        "warren_auth_requests_total",
        "Checks that a login backend was asked for, by result",
    );
    let hits = Opts::new(
        "warren_auth_cache_hits_total",
        "Checks that were answered without a request of their own",
    );
    let in_flight = Opts::new(
        "warren_auth_requests_in_flight",
        "Checks that a login backend is working on",
    );
    let seconds = HistogramOpts::new(
        "warren_auth_request_seconds",
        "Time that a login backend took for a check",
    );
    Metrics {
        requests: register(IntCounterVec::new(requests, &labels)),
        hits: register(IntCounterVec::new(hits, &labels[..2])),
        in_flight: register(IntGaugeVec::new(in_flight, &labels[..2])),
        seconds: register(HistogramVec::new(seconds, &labels[..2])),
    }
});

struct Metrics {
    requests: IntCounterVec,
    hits: IntCounterVec,
    in_flight: IntGaugeVec,
    seconds: HistogramVec,
}

/// Which of a login backend's answers are cached, and for how long. The default caches none.
#[derive(Clone, Copy, Debug, Default)]
pub struct Caching {
    pub ttl: Duration,
    /// Whether `ttl` applies to refusals too.
    pub refusals: bool,
    /// Whether `ttl` applies to accepted logins too.
    pub logins: bool,
}

/// A backend with its limits and caches. All calls of the backend go through its gate.
pub struct Gate {
    kind: BackendKind,
    backend: Arc<dyn Backend>,
    /// Where the backend's calls run.
    runtime: Handle,
    /// The time limit of a call. At most half of it is spent waiting for a permit. Otherwise, under
    /// overload, every call would begin too late.
    timeout: Duration,
    caching: Caching,
    salt: [u8; 16],
    logins: Arc<CheckLane<Principal>>,
    permissions: Arc<CheckLane<()>>,
    /// Limits the periodic rechecks of permissions to a quarter of the permits of `permissions`.
    reviews: Semaphore,
}

impl std::fmt::Debug for Gate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.kind.name())
    }
}

/// A call of the backend, which resolves to its answer.
type BackendCall<T> = BoxFuture<'static, Result<T, Denial>>;

/// The limit and the cache for one kind of check: logins or permissions.
struct CheckLane<T> {
    /// The values of the metrics' labels `backend` and `check`.
    labels: [&'static str; 2],
    /// For how long an accepted login or an allowed permission is cached.
    ttl: Duration,
    /// One permit for each call that may be in flight.
    permits: Arc<Semaphore>,
    /// The waiting lines. A client's hash chooses its line, and only the first call of each line
    /// waits for `permits`, so that clients take turns.
    lines: [Semaphore; REVIEWS_LINE + 1],
    /// How many calls the backend has allowed or refused.
    answer_count: AtomicU64,
    cache: Mutex<Cache<T>>,
}

/// The cache key of a login or permission check: a salted hash of what was asked.
type Key = [u8; 32];

/// Feeds what a value's [`Hash`] writes into SHA-256.
struct KeyHasher(Sha256);

impl Hasher for KeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn finish(&self) -> u64 {
        unreachable!("a key is the whole digest")
    }
}

struct Cache<T> {
    entries: FxHashMap<Key, Entry<T>>,
    /// The keys of `entries`, oldest first.
    order: VecDeque<Key>,
}

enum Entry<T> {
    /// A call to the backend that has no answer yet. While it still waits for its permit, it is
    /// dropped when the last client stops waiting for it.
    Pending(WeakShared<BackendCall<T>>),
    Answered {
        answer: Result<T, Denial>,
        valid_until: Instant,
    },
}

impl<T> Entry<T> {
    fn has_expired(&self) -> bool {
        match self {
            Self::Pending(_) => false,
            Self::Answered { valid_until, .. } => *valid_until <= Instant::now(),
        }
    }
}

impl<T> Default for Cache<T> {
    fn default() -> Self {
        Self {
            entries: FxHashMap::default(),
            order: VecDeque::new(),
        }
    }
}

impl<T: Clone + Send + Sync + 'static> Cache<T> {
    /// The valid answer for this key, or the call in flight that will give it.
    fn get(&self, key: &Key) -> Option<BackendCall<T>> {
        let entry = self.entries.get(key)?;
        match entry {
            Entry::Pending(call) => Some(call.upgrade()?.boxed()),
            Entry::Answered { .. } if entry.has_expired() => None,
            Entry::Answered { answer, .. } => Some(std::future::ready(answer.clone()).boxed()),
        }
    }

    /// Adds an entry. First evicts the oldest ones while they have expired or the cache is full.
    fn insert(&mut self, key: Key, entry: Entry<T>) {
        while let Some(oldest) = self.order.front() {
            let is_full = self.order.len() >= ANSWERS_MAX;
            if !is_full && !self.entries[oldest].has_expired() {
                break;
            }
            self.entries.remove(oldest);
            self.order.pop_front();
        }

        let replaced = self.entries.insert(key, entry);
        if replaced.is_none() {
            self.order.push_back(key);
        }
        assert_eq!(
            self.order.len(),
            self.entries.len(),
            "each entry is in the order once"
        );
    }
}

impl<T: Clone + Send + 'static> CheckLane<T> {
    fn new(
        kind: BackendKind,
        check: &'static str,
        in_flight_max: usize,
        ttl: Duration,
    ) -> Arc<Self> {
        let lane = Self {
            labels: [kind.name(), check],
            ttl,
            permits: Arc::new(Semaphore::new(in_flight_max.min(Semaphore::MAX_PERMITS))),
            lines: std::array::from_fn(|_| Semaphore::new(1)),
            answer_count: AtomicU64::new(0),
            cache: Mutex::default(),
        };
        // A rate needs its counter before the first event.
        for result in ["allowed", "refused", "failed"] {
            lane.count_requests(result, 0);
        }
        Arc::new(lane)
    }

    /// Waits in this line for the permit to call the backend, until `deadline` at most.
    async fn acquire_permit(
        &self,
        line: usize,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit, Denial> {
        let answers_before = self.answer_count.load(Relaxed);
        let is_review = line == REVIEWS_LINE;
        let line = &self.lines[line];
        let waits_behind_own_call = line.available_permits() == 0 && !is_review;

        let wait = async {
            let _first_in_line = line.acquire().await?;
            Arc::clone(&self.permits).acquire_owned().await
        };
        if let Ok(permit) = timeout_at(deadline, wait).await {
            return Ok(permit.expect("the semaphores are never closed"));
        }

        // A session keeps its permissions after a failure, so a user must not be able to cause one
        // by flooding a backend that works.
        let backend_has_answered = self.answer_count.load(Relaxed) > answers_before;
        if waits_behind_own_call && backend_has_answered {
            let reason = "the client has more questions than the backend can answer";
            Err(Denial::Refused(reason.into()))
        } else {
            let reason = "the requests before this one were not answered in time";
            Err(Denial::Failed(reason.into()))
        }
    }

    /// Runs a call to the backend until `deadline`, and records its duration in the metrics. A
    /// panic counts as a failure. `timeout` is the whole time limit, for the error's text.
    async fn measure(
        &self,
        call: BackendCall<T>,
        deadline: Instant,
        timeout: Duration,
    ) -> Result<T, Denial> {
        let in_flight = METRICS.in_flight.with_label_values(&self.labels);
        let _timer = METRICS
            .seconds
            .with_label_values(&self.labels)
            .start_timer();

        in_flight.inc();
        let answer = match timeout_at(deadline, contain_future(call)).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_panic)) => Err(crash_denial()),
            Err(_elapsed) => {
                let reason = format!("no answer within {} ms", timeout.as_millis());
                Err(Denial::Failed(reason))
            }
        };
        in_flight.dec();
        answer.map_err(shorten_reason)
    }

    /// Counts the backend's answer, and caches it under `key`.
    fn record_answer(&self, key: Option<Key>, answer: &Result<T, Denial>, caching: Caching) {
        let short_ttl = caching.ttl.min(DENIAL_TTL);
        let (result, ttl) = match answer {
            Ok(_) => ("allowed", self.ttl),
            Err(Denial::Refused(_) | Denial::Disclosed(_)) if caching.refusals => {
                ("refused", caching.ttl)
            }
            Err(Denial::Refused(_) | Denial::Disclosed(_)) => ("refused", short_ttl),
            Err(Denial::Failed(_)) => ("failed", short_ttl),
        };
        self.count_requests(result, 1);
        if !matches!(answer, Err(Denial::Failed(_))) {
            self.answer_count.fetch_add(1, Relaxed);
        }

        // Without an entry, the cache was cleared after the question was asked.
        if let Some(key) = key
            && let Some(entry) = self.cache.lock().entries.get_mut(&key)
        {
            *entry = Entry::Answered {
                answer: answer.clone(),
                valid_until: Instant::now() + ttl,
            };
        }
    }

    /// Adds to the metric of requests that have ended with this result.
    fn count_requests(&self, result: &str, requests: u64) {
        let [backend, check] = self.labels;
        METRICS
            .requests
            .with_label_values(&[backend, check, result])
            .inc_by(requests);
    }
}

impl Gate {
    /// Creates a gate that runs at most `in_flight_max` logins at a time, and as many checks of
    /// permissions.
    pub fn new(
        kind: BackendKind,
        backend: Arc<dyn Backend>,
        runtime: Handle,
        timeout: Duration,
        in_flight_max: usize,
        caching: Caching,
    ) -> Arc<Self> {
        let login_ttl = if caching.logins {
            caching.ttl
        } else {
            Duration::ZERO
        };
        let logins = CheckLane::new(kind, "login", in_flight_max, login_ttl);
        let permissions = CheckLane::new(kind, "permission", in_flight_max, caching.ttl);
        let reviews = Semaphore::new(in_flight_max.div_ceil(4).min(Semaphore::MAX_PERMITS));
        Arc::new(Self {
            kind,
            backend,
            runtime,
            timeout,
            caching,
            salt: rand::random(),
            logins,
            permissions,
            reviews,
        })
    }

    pub(super) fn ttl(&self) -> Duration {
        self.caching.ttl
    }

    pub(super) fn clear_cache(&self) {
        *self.logins.cache.lock() = Cache::default();
        *self.permissions.cache.lock() = Cache::default();
    }

    /// Has the backend authenticate or authorize a user, as `step` says, unless the answer is
    /// cached.
    pub(super) async fn log_in(
        &self,
        credentials: &Credentials,
        step: LoginStep,
        trace: &Trace,
    ) -> Result<Principal, Denial> {
        // Only the HTTP backend is told the client id and the virtual host. For the other backends,
        // all clients with the same user and password share one cache entry.
        let device = if self.kind == BackendKind::Http {
            Some((&credentials.vhost, &credentials.client_id))
        } else {
            None
        };
        let key = self.cache_key(
            (step, &credentials.user, &credentials.password, device),
            trace,
        );
        let line = self.line_of(source_of(credentials.peer));

        let backend = Arc::clone(&self.backend);
        let credentials = credentials.clone();
        let trace = trace.clone();
        let call = Box::pin(async move {
            match step {
                LoginStep::Authenticate => backend.authenticate(&credentials, &trace).await,
                LoginStep::Authorize => backend.authorize(&credentials, &trace).await,
            }
        });
        self.cached_or_call(&self.logins, line, key, call).await
    }

    /// Asks the backend for a permission, unless the answer is cached.
    pub(super) async fn ask(
        &self,
        inquiry: Inquiry,
        urgency: Urgency,
        trace: &Trace,
    ) -> Result<(), Denial> {
        let (_review_permit, line) = match urgency {
            Urgency::Review => (self.reviews.acquire().await.ok(), REVIEWS_LINE),
            Urgency::Client => (None, self.line_of(&inquiry.user)),
        };
        // `urgency` is part of the key, so that a review never shares a client's call, which may be
        // refused just because that user asks too much.
        let key = self.cache_key((urgency, &inquiry), trace);

        let backend = Arc::clone(&self.backend);
        let trace = trace.clone();
        let call = Box::pin(async move { backend.ask(&inquiry, &trace).await });
        self.cached_or_call(&self.permissions, line, key, call)
            .await
    }

    /// The key under which a question is cached. A traced call has none, because it must really be
    /// made.
    fn cache_key(&self, question: impl Hash, trace: &Trace) -> Option<Key> {
        if trace.is_recording() {
            return None;
        }
        Some(self.salted_hash(question))
    }

    /// The waiting line of a client, which is given by its address or its user name.
    fn line_of(&self, client: impl Hash) -> usize {
        let [first_byte, ..] = self.salted_hash(client);
        usize::from(first_byte)
    }

    fn salted_hash(&self, value: impl Hash) -> Key {
        let mut hasher = KeyHasher(Sha256::new_with_prefix(self.salt));
        value.hash(&mut hasher);
        hasher.0.finalize().into()
    }

    /// Returns the cached answer for `key`, or joins an identical call that is in flight. Otherwise
    /// makes `call`, and lets later callers join it.
    fn cached_or_call<T: Clone + Send + Sync + 'static>(
        &self,
        lane: &Arc<CheckLane<T>>,
        line: usize,
        key: Option<Key>,
        call: BackendCall<T>,
    ) -> BackendCall<T> {
        let Some(key) = key else {
            return self.call_with_permit(Arc::clone(lane), line, None, call);
        };

        let mut cache = lane.cache.lock();
        if let Some(answer) = cache.get(&key) {
            METRICS.hits.with_label_values(&lane.labels).inc();
            return answer;
        }
        let call = self
            .call_with_permit(Arc::clone(lane), line, Some(key), call)
            .shared();
        let weak_call = call.downgrade().expect("the call has not begun");
        cache.insert(key, Entry::Pending(weak_call));
        call.boxed()
    }

    /// Waits for a permit, and then runs `call` as a task on the backend's runtime. The task keeps
    /// its permit to its end, so a client cannot get more calls by disconnecting.
    fn call_with_permit<T: Clone + Send + Sync + 'static>(
        &self,
        lane: Arc<CheckLane<T>>,
        line: usize,
        key: Option<Key>,
        call: BackendCall<T>,
    ) -> BackendCall<T> {
        let runtime = self.runtime.clone();
        let timeout = self.timeout;
        let caching = self.caching;
        let deadline = Instant::now() + timeout;

        Box::pin(async move {
            let permit = match lane.acquire_permit(line, deadline - timeout / 2).await {
                Ok(permit) => permit,
                Err(denial) => {
                    lane.count_requests("failed", 1);
                    return Err(denial);
                }
            };
            let task = runtime.spawn(async move {
                let answer = lane.measure(call, deadline, timeout).await;
                drop(permit);
                lane.record_answer(key, &answer, caching);
                answer
            });
            task.await.unwrap_or_else(|_| Err(crash_denial()))
        })
    }
}

/// The answer for a call of the backend that has panicked.
fn crash_denial() -> Denial {
    Denial::Failed("the check has crashed".into())
}

/// Makes a denial's reason one short line, which is fit for the log.
fn shorten_reason(mut denial: Denial) -> Denial {
    let (Denial::Refused(reason) | Denial::Disclosed(reason) | Denial::Failed(reason)) =
        &mut denial;
    let end = reason.floor_char_boundary(REASON_BYTES_MAX);
    *reason = reason[..end].replace(char::is_control, " ");
    denial
}
