//! The *gate* between clients and a login backend: it has a time limit, a limit for calls in
//! flight, a cache and metrics, and it merges identical calls into one.
//!
//! Logins and permission checks each have a limiter with its own concurrency limit and cache, so
//! that unauthenticated clients cannot crowd out open connections. At the limit, calls wait in
//! *wait queues* that are served round-robin. A login's wait queue is chosen by the client's
//! address, and a permission check's by the user. The periodic rechecks of sessions' permissions
//! (*reviews*) share one wait queue, and use at most a quarter of the limit.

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
use warren_cluster::admission::source_address_of;
use warren_cluster::metrics::register;
use warren_directory::contain::catch_future_panic;
use warren_machines::auth::{BackendKind, Credentials, DenialReason, Principal};

use super::{Backend, CheckPriority, LoginStep, LoginTrace, PermissionRequest};

/// The maximum number of entries in each cache: enough for several answers for each of a node's
/// 10,000 connections.
const CACHE_ENTRIES_MAX: usize = 50_000;

/// For how long a backend's failure is cached. A refusal is cached for this long too, unless
/// caching of refusals is configured.
const DENIAL_TTL: Duration = Duration::from_secs(1);

/// The index of the wait queue that all periodic rechecks of permissions share. The lower indexes
/// are for clients, and are chosen by one byte of a client's hash.
const RECHECK_WAIT_QUEUE_INDEX: usize = 256;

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
        cache_hits: register(IntCounterVec::new(hits, &labels[..2])),
        in_flight: register(IntGaugeVec::new(in_flight, &labels[..2])),
        request_seconds: register(HistogramVec::new(seconds, &labels[..2])),
    }
});

struct Metrics {
    requests: IntCounterVec,
    cache_hits: IntCounterVec,
    in_flight: IntGaugeVec,
    request_seconds: HistogramVec,
}

/// Which of a login backend's answers are cached, and for how long. The default caches none.
#[derive(Clone, Copy, Debug, Default)]
pub struct CachePolicy {
    pub ttl: Duration,
    /// Whether `ttl` applies to refusals too.
    pub caches_refusals: bool,
    /// Whether `ttl` applies to accepted logins too.
    pub caches_logins: bool,
}

/// A backend with its limits and caches. All calls of the backend go through its gate.
pub struct BackendGate {
    kind: BackendKind,
    backend: Arc<dyn Backend>,
    /// Where the backend's calls run.
    runtime: Handle,
    /// The time limit of a call. At most half of it is spent waiting for a permit. Otherwise, under
    /// overload, every call would begin too late.
    timeout: Duration,
    cache_policy: CachePolicy,
    salt: [u8; 16],
    login_limiter: Arc<CallLimiter<Principal>>,
    permission_limiter: Arc<CallLimiter<()>>,
    /// Limits the periodic rechecks of permissions to a quarter of the permits of
    /// `permission_limiter`.
    recheck_permits: Semaphore,
}

impl std::fmt::Debug for BackendGate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.kind.name())
    }
}

/// A call of the backend, which resolves to its answer.
type BackendCall<T> = BoxFuture<'static, Result<T, DenialReason>>;

/// The concurrency limit and the cache for one kind of backend call: logins or permission checks.
struct CallLimiter<T> {
    /// The values of the metrics' labels `backend` and `check`.
    metric_labels: [&'static str; 2],
    /// For how long an accepted login or an allowed permission is cached.
    success_ttl: Duration,
    /// One permit for each call that may be in flight.
    permits: Arc<Semaphore>,
    /// The wait queues. A client's hash chooses its queue. Only the first call of each queue waits
    /// for `permits`, so that clients are served round-robin.
    wait_queues: [Semaphore; RECHECK_WAIT_QUEUE_INDEX + 1],
    /// How many calls the backend has allowed or refused.
    answer_count: AtomicU64,
    cache: Mutex<Cache<T>>,
}

/// The cache key of a login or permission check: a salted hash of what was asked.
type CacheKey = [u8; 32];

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
    entries: FxHashMap<CacheKey, CacheEntry<T>>,
    /// The keys of `entries`, oldest first.
    insertion_order: VecDeque<CacheKey>,
}

enum CacheEntry<T> {
    /// A call to the backend that has no answer yet. While it still waits for its permit, it is
    /// dropped when the last client stops waiting for it.
    Pending(WeakShared<BackendCall<T>>),
    Answered {
        answer: Result<T, DenialReason>,
        valid_until: Instant,
    },
}

impl<T> CacheEntry<T> {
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
            insertion_order: VecDeque::new(),
        }
    }
}

impl<T: Clone + Send + Sync + 'static> Cache<T> {
    /// The valid answer for this key, or the call in flight that will give it.
    fn get(&self, key: &CacheKey) -> Option<BackendCall<T>> {
        let entry = self.entries.get(key)?;
        match entry {
            CacheEntry::Pending(call) => Some(call.upgrade()?.boxed()),
            CacheEntry::Answered { .. } if entry.has_expired() => None,
            CacheEntry::Answered { answer, .. } => Some(std::future::ready(answer.clone()).boxed()),
        }
    }

    /// Adds an entry. First evicts the oldest ones while they have expired or the cache is full.
    fn insert(&mut self, key: CacheKey, entry: CacheEntry<T>) {
        while let Some(oldest) = self.insertion_order.front() {
            let is_full = self.insertion_order.len() >= CACHE_ENTRIES_MAX;
            if !is_full && !self.entries[oldest].has_expired() {
                break;
            }
            self.entries.remove(oldest);
            self.insertion_order.pop_front();
        }

        let replaced = self.entries.insert(key, entry);
        if replaced.is_none() {
            self.insertion_order.push_back(key);
        }
        assert_eq!(
            self.insertion_order.len(),
            self.entries.len(),
            "each entry is in the order once"
        );
    }
}

impl<T: Clone + Send + 'static> CallLimiter<T> {
    fn new(
        kind: BackendKind,
        check: &'static str,
        in_flight_max: usize,
        success_ttl: Duration,
    ) -> Arc<Self> {
        let limiter = Self {
            metric_labels: [kind.name(), check],
            success_ttl,
            permits: Arc::new(Semaphore::new(in_flight_max.min(Semaphore::MAX_PERMITS))),
            wait_queues: std::array::from_fn(|_| Semaphore::new(1)),
            answer_count: AtomicU64::new(0),
            cache: Mutex::default(),
        };
        // A rate needs its counter before the first event.
        for result in ["allowed", "refused", "failed"] {
            limiter.count_requests(result, 0);
        }
        Arc::new(limiter)
    }

    /// Waits in the wait queue with this index for a permit to call the backend. Fails if
    /// `deadline` passes first.
    async fn acquire_permit(
        &self,
        queue_index: usize,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit, DenialReason> {
        let answers_before = self.answer_count.load(Relaxed);
        let is_review = queue_index == RECHECK_WAIT_QUEUE_INDEX;
        let wait_queue = &self.wait_queues[queue_index];
        let waits_behind_own_call = wait_queue.available_permits() == 0 && !is_review;

        let wait = async {
            let _first_in_line = wait_queue.acquire().await?;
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
            Err(DenialReason::Refused(reason.into()))
        } else {
            let reason = "the requests before this one were not answered in time";
            Err(DenialReason::NoUsableAnswer(reason.into()))
        }
    }

    /// Runs a call to the backend until `deadline`, and records its duration in the metrics. A
    /// panic counts as a failure. `timeout` is the whole time limit, for the error's text.
    async fn run_timed_call(
        &self,
        call: BackendCall<T>,
        deadline: Instant,
        timeout: Duration,
    ) -> Result<T, DenialReason> {
        let in_flight = METRICS.in_flight.with_label_values(&self.metric_labels);
        let _timer = METRICS
            .request_seconds
            .with_label_values(&self.metric_labels)
            .start_timer();

        in_flight.inc();
        let answer = match timeout_at(deadline, catch_future_panic(call)).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_panic)) => Err(denial_after_panic()),
            Err(_elapsed) => {
                let reason = format!("no answer within {} ms", timeout.as_millis());
                Err(DenialReason::NoUsableAnswer(reason))
            }
        };
        in_flight.dec();
        answer.map_err(shorten_reason)
    }

    /// Counts the backend's answer, and caches it under `key`.
    fn record_answer(
        &self,
        key: Option<CacheKey>,
        answer: &Result<T, DenialReason>,
        caching: CachePolicy,
    ) {
        let short_ttl = caching.ttl.min(DENIAL_TTL);
        let (result, ttl) = match answer {
            Ok(_) => ("allowed", self.success_ttl),
            Err(DenialReason::Refused(_) | DenialReason::RefusedWithPublicReason(_))
                if caching.caches_refusals =>
            {
                ("refused", caching.ttl)
            }
            Err(DenialReason::Refused(_) | DenialReason::RefusedWithPublicReason(_)) => {
                ("refused", short_ttl)
            }
            Err(DenialReason::NoUsableAnswer(_)) => ("failed", short_ttl),
        };
        self.count_requests(result, 1);
        if !matches!(answer, Err(DenialReason::NoUsableAnswer(_))) {
            self.answer_count.fetch_add(1, Relaxed);
        }

        // If the entry is missing, the cache was cleared after the call began, and the answer is
        // not cached.
        if let Some(key) = key
            && let Some(entry) = self.cache.lock().entries.get_mut(&key)
        {
            *entry = CacheEntry::Answered {
                answer: answer.clone(),
                valid_until: Instant::now() + ttl,
            };
        }
    }

    /// Adds to the metric of requests that have ended with this result.
    fn count_requests(&self, result: &str, requests: u64) {
        let [backend, check] = self.metric_labels;
        METRICS
            .requests
            .with_label_values(&[backend, check, result])
            .inc_by(requests);
    }
}

impl BackendGate {
    /// Creates a gate that runs at most `in_flight_max` logins at a time, and as many checks of
    /// permissions.
    pub fn new(
        kind: BackendKind,
        backend: Arc<dyn Backend>,
        runtime: Handle,
        timeout: Duration,
        in_flight_max: usize,
        cache_policy: CachePolicy,
    ) -> Arc<Self> {
        let login_ttl = if cache_policy.caches_logins {
            cache_policy.ttl
        } else {
            Duration::ZERO
        };
        let login_limiter = CallLimiter::new(kind, "login", in_flight_max, login_ttl);
        let permission_limiter =
            CallLimiter::new(kind, "permission", in_flight_max, cache_policy.ttl);
        let recheck_permits = Semaphore::new(in_flight_max.div_ceil(4).min(Semaphore::MAX_PERMITS));
        Arc::new(Self {
            kind,
            backend,
            runtime,
            timeout,
            cache_policy,
            salt: rand::random(),
            login_limiter,
            permission_limiter,
            recheck_permits,
        })
    }

    pub(super) fn cache_ttl(&self) -> Duration {
        self.cache_policy.ttl
    }

    pub(super) fn clear_cache(&self) {
        *self.login_limiter.cache.lock() = Cache::default();
        *self.permission_limiter.cache.lock() = Cache::default();
    }

    /// Has the backend authenticate or authorize a user, as `step` says, unless the answer is
    /// cached.
    pub(super) async fn log_in(
        &self,
        credentials: &Credentials,
        step: LoginStep,
        trace: &LoginTrace,
    ) -> Result<Principal, DenialReason> {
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
        let queue_index = self.wait_queue_index(source_address_of(credentials.client_address));

        let backend = Arc::clone(&self.backend);
        let credentials = credentials.clone();
        let trace = trace.clone();
        let call = Box::pin(async move {
            match step {
                LoginStep::Authenticate => backend.authenticate(&credentials, &trace).await,
                LoginStep::Authorize => backend.authorize(&credentials, &trace).await,
            }
        });
        self.cached_or_call(&self.login_limiter, queue_index, key, call)
            .await
    }

    /// Asks the backend for a permission, unless the answer is cached.
    pub(super) async fn check_permission(
        &self,
        inquiry: PermissionRequest,
        urgency: CheckPriority,
        trace: &LoginTrace,
    ) -> Result<(), DenialReason> {
        let (_review_permit, queue_index) = match urgency {
            CheckPriority::Background => (
                self.recheck_permits.acquire().await.ok(),
                RECHECK_WAIT_QUEUE_INDEX,
            ),
            CheckPriority::Interactive => (None, self.wait_queue_index(&inquiry.user)),
        };
        // `urgency` is part of the key, so that a review never shares a client's call, which may be
        // refused just because that user asks too much.
        let key = self.cache_key((urgency, &inquiry), trace);

        let backend = Arc::clone(&self.backend);
        let trace = trace.clone();
        let call = Box::pin(async move { backend.check_permission(&inquiry, &trace).await });
        self.cached_or_call(&self.permission_limiter, queue_index, key, call)
            .await
    }

    /// The cache key for a backend call. `None` if the call is traced, because a traced call must
    /// really reach the backend.
    fn cache_key(&self, question: impl Hash, trace: &LoginTrace) -> Option<CacheKey> {
        if trace.is_recording() {
            return None;
        }
        Some(self.salted_hash(question))
    }

    /// The index of a client's wait queue. `client` is the client's address or its user name.
    fn wait_queue_index(&self, client: impl Hash) -> usize {
        let [first_byte, ..] = self.salted_hash(client);
        usize::from(first_byte)
    }

    fn salted_hash(&self, value: impl Hash) -> CacheKey {
        let mut hasher = KeyHasher(Sha256::new_with_prefix(self.salt));
        value.hash(&mut hasher);
        hasher.0.finalize().into()
    }

    /// Returns the cached answer for `key`, or joins an identical call that is in flight. Otherwise
    /// makes `call`, and lets later callers join it.
    fn cached_or_call<T: Clone + Send + Sync + 'static>(
        &self,
        limiter: &Arc<CallLimiter<T>>,
        queue_index: usize,
        key: Option<CacheKey>,
        call: BackendCall<T>,
    ) -> BackendCall<T> {
        let Some(key) = key else {
            return self.call_with_permit(Arc::clone(limiter), queue_index, None, call);
        };

        let mut cache = limiter.cache.lock();
        if let Some(answer) = cache.get(&key) {
            METRICS
                .cache_hits
                .with_label_values(&limiter.metric_labels)
                .inc();
            return answer;
        }
        let call = self
            .call_with_permit(Arc::clone(limiter), queue_index, Some(key), call)
            .shared();
        let weak_call = call.downgrade().expect("the call has not begun");
        cache.insert(key, CacheEntry::Pending(weak_call));
        call.boxed()
    }

    /// Waits for a permit, and then runs `call` as a task on the backend's runtime. The task keeps
    /// its permit to its end, so a client cannot get more calls by disconnecting.
    fn call_with_permit<T: Clone + Send + Sync + 'static>(
        &self,
        limiter: Arc<CallLimiter<T>>,
        queue_index: usize,
        key: Option<CacheKey>,
        call: BackendCall<T>,
    ) -> BackendCall<T> {
        let runtime = self.runtime.clone();
        let timeout = self.timeout;
        let caching = self.cache_policy;
        let deadline = Instant::now() + timeout;

        Box::pin(async move {
            let permit = match limiter
                .acquire_permit(queue_index, deadline - timeout / 2)
                .await
            {
                Ok(permit) => permit,
                Err(denial) => {
                    limiter.count_requests("failed", 1);
                    return Err(denial);
                }
            };
            let task = runtime.spawn(async move {
                let answer = limiter.run_timed_call(call, deadline, timeout).await;
                drop(permit);
                limiter.record_answer(key, &answer, caching);
                answer
            });
            task.await.unwrap_or_else(|_| Err(denial_after_panic()))
        })
    }
}

/// The answer for a call of the backend that has panicked.
fn denial_after_panic() -> DenialReason {
    DenialReason::NoUsableAnswer("the check has crashed".into())
}

/// Makes a denial's reason one short line, which is fit for the log.
fn shorten_reason(mut denial: DenialReason) -> DenialReason {
    let (DenialReason::Refused(reason)
    | DenialReason::RefusedWithPublicReason(reason)
    | DenialReason::NoUsableAnswer(reason)) = &mut denial;
    let end = reason.floor_char_boundary(REASON_BYTES_MAX);
    *reason = reason[..end].replace(char::is_control, " ");
    denial
}
