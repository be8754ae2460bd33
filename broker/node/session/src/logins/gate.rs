//! What stands between clients and a backend: a time limit, a limit for calls in flight, one call
//! for all who have the same question, a cache, and metrics.
//!
//! Logins and permissions have a limit and a cache each, so that strangers cannot crowd out open
//! connections. At the limit, addresses take turns with their logins, and users with their
//! permissions. Reviews share one turn, and take a quarter of the limit at most.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, WeakShared};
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

use super::{Backend, Inquiry, Trace};

/// The size of each cache: several answers for each of a node's 10,000 connections.
const ANSWERS_MAX: usize = 50_000;

/// For how long a failure is remembered, and a refusal if refusals are not cached.
const DENIAL_TTL: Duration = Duration::from_secs(1);

/// The line after those that hashes choose.
const REVIEWS_LINE: usize = 256;

/// Reasons may quote what a client or a server has sent.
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

/// Which answers are remembered. The default remembers none.
#[derive(Clone, Copy, Debug, Default)]
pub struct Caching {
    pub ttl: Duration,
    /// Whether `ttl` applies to refusals too.
    pub refusals: bool,
    /// Whether it applies to accepted logins too.
    pub logins: bool,
}

/// A backend with its limits.
pub struct Gate {
    kind: BackendKind,
    backend: Arc<dyn Backend>,
    /// Where the backend's calls run.
    runtime: Handle,
    /// At most half of it is spent waiting for a permit. Otherwise, under overload, every call
    /// would begin too late.
    timeout: Duration,
    caching: Caching,
    salt: [u8; 16],
    logins: Arc<Lane<Principal>>,
    permissions: Arc<Lane<()>>,
    reviews: Semaphore,
}

impl std::fmt::Debug for Gate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.kind.name())
    }
}

/// The calls for one kind of check.
struct Lane<T> {
    labels: [&'static str; 2],
    /// For how long a yes is remembered.
    ttl: Duration,
    permits: Arc<Semaphore>,
    /// A client's hash chooses its line, and only the first call of each line waits for `permits`.
    lines: [Semaphore; REVIEWS_LINE + 1],
    /// How many calls the backend has allowed or refused.
    answered: AtomicU64,
    cache: Mutex<Cache<T>>,
}

/// A salted hash of a question.
type Key = [u8; 32];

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
    /// A call that still waits for its permit is dropped with the last of its clients.
    Pending(WeakShared<BoxFuture<'static, Result<T, Denial>>>),
    /// With the time until which it is valid.
    Answered(Result<T, Denial>, Instant),
}

impl<T> Default for Cache<T> {
    fn default() -> Self {
        Self {
            entries: FxHashMap::default(),
            order: VecDeque::new(),
        }
    }
}

impl<T> Cache<T> {
    fn insert(&mut self, key: Key, entry: Entry<T>) {
        let is_outdated =
            |entry: &_| matches!(entry, Entry::Answered(_, until) if *until <= Instant::now());
        while let Some(oldest) = self.order.front()
            && (self.order.len() >= ANSWERS_MAX || is_outdated(&self.entries[oldest]))
        {
            self.entries.remove(oldest);
            self.order.pop_front();
        }
        if self.entries.insert(key, entry).is_none() {
            self.order.push_back(key);
        }
    }
}

impl<T> Lane<T> {
    fn new(
        kind: BackendKind,
        check: &'static str,
        in_flight_max: usize,
        ttl: Duration,
    ) -> Arc<Self> {
        let permits = Arc::new(Semaphore::new(in_flight_max.min(Semaphore::MAX_PERMITS)));
        let lines = std::array::from_fn(|_| Semaphore::new(1));
        let lane = Self {
            labels: [kind.name(), check],
            ttl,
            permits,
            lines,
            answered: 0.into(),
            cache: Mutex::default(),
        };
        // A rate needs its counter before the first event.
        ["allowed", "refused", "failed"]
            .into_iter()
            .for_each(|result| lane.count(result, 0));
        Arc::new(lane)
    }

    fn cache(&self) -> MutexGuard<'_, Cache<T>> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn permit(&self, line: usize, deadline: Instant) -> Result<OwnedSemaphorePermit, Denial> {
        let answered = self.answered.load(Relaxed);
        let is_review = line == REVIEWS_LINE;
        let line = &self.lines[line];
        let is_behind_itself = line.available_permits() == 0 && !is_review;
        let wait = async {
            let _turn = line.acquire().await?;
            Arc::clone(&self.permits).acquire_owned().await
        };
        match timeout_at(deadline, wait).await {
            Ok(permit) => Ok(permit.expect("the semaphores are never closed")),
            // A session keeps its permissions after a failure, so a user must not be able to cause
            // one.
            Err(_) if is_behind_itself && self.answered.load(Relaxed) > answered => Err(
                Denial::Refused("the client has more questions than the backend can answer".into()),
            ),
            Err(_) => Err(Denial::Failed(
                "the requests before this one were not answered in time".into(),
            )),
        }
    }

    fn count(&self, result: &str, requests: u64) {
        METRICS
            .requests
            .with_label_values(&[self.labels[0], self.labels[1], result])
            .inc_by(requests);
    }
}

impl Gate {
    /// At most `in_flight_max` logins run at a time, and as many checks of permissions.
    pub fn new(
        kind: BackendKind,
        backend: Arc<dyn Backend>,
        runtime: Handle,
        timeout: Duration,
        in_flight_max: usize,
        caching: Caching,
    ) -> Arc<Self> {
        let logins = Lane::new(
            kind,
            "login",
            in_flight_max,
            if caching.logins {
                caching.ttl
            } else {
                Duration::ZERO
            },
        );
        let permissions = Lane::new(kind, "permission", in_flight_max, caching.ttl);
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

    pub(super) fn clear(&self) {
        *self.logins.cache() = Cache::default();
        *self.permissions.cache() = Cache::default();
    }

    /// `is_proven`: another backend has authenticated the user.
    pub(super) async fn log_in(
        &self,
        credentials: &Credentials,
        is_proven: bool,
        trace: &Trace,
    ) -> Result<Principal, Denial> {
        // Only the HTTP service is told of a device and a virtual host, so for the others a fleet
        // with one password is one login.
        let place = (self.kind == BackendKind::Http)
            .then_some((&credentials.vhost, &credentials.client_id));
        let key = self.key(
            (is_proven, &credentials.user, &credentials.password, place),
            trace,
        );
        let line = self.digest(source_of(credentials.peer))[0].into();
        let backend = Arc::clone(&self.backend);
        let credentials = credentials.clone();
        let trace = trace.clone();
        let call = async move {
            if is_proven {
                backend.authorize(&credentials, &trace)
            } else {
                backend.authenticate(&credentials, &trace)
            }
            .await
        };
        self.answer(&self.logins, line, key, Box::pin(call)).await
    }

    pub(super) async fn ask(
        &self,
        inquiry: Inquiry,
        is_review: bool,
        trace: &Trace,
    ) -> Result<(), Denial> {
        let (_turn, line) = match is_review {
            true => (self.reviews.acquire().await.ok(), REVIEWS_LINE),
            false => (None, self.digest(&inquiry.user)[0].into()),
        };
        // A review must not share a call that is refused because its user asks too much.
        let key = self.key((is_review, &inquiry), trace);
        let backend = Arc::clone(&self.backend);
        let trace = trace.clone();
        self.answer(
            &self.permissions,
            line,
            key,
            Box::pin(async move { backend.ask(&inquiry, &trace).await }),
        )
        .await
    }

    /// A traced call has no key, because it must really be made.
    fn key(&self, question: impl Hash, trace: &Trace) -> Option<Key> {
        trace.0.is_none().then(|| self.digest(question))
    }

    fn digest(&self, of: impl Hash) -> Key {
        let mut hasher = KeyHasher(Sha256::new_with_prefix(self.salt));
        of.hash(&mut hasher);
        hasher.0.finalize().into()
    }

    /// The cached answer, or that of the same call in flight, or else that of `call`.
    fn answer<T: Clone + Send + Sync + 'static>(
        &self,
        lane: &Arc<Lane<T>>,
        line: usize,
        key: Option<Key>,
        call: BoxFuture<'static, Result<T, Denial>>,
    ) -> BoxFuture<'static, Result<T, Denial>> {
        let Some(key) = key else {
            return self.run(Arc::clone(lane), line, None, call);
        };
        let mut cache = lane.cache();
        let known = cache.entries.get(&key).and_then(|entry| match entry {
            Entry::Pending(call) => Some(call.upgrade()?.boxed()),
            Entry::Answered(answer, until) => {
                (Instant::now() < *until).then(|| std::future::ready(answer.clone()).boxed())
            }
        });
        if let Some(known) = known {
            METRICS.hits.with_label_values(&lane.labels).inc();
            return known;
        }
        let call = self.run(Arc::clone(lane), line, Some(key), call).shared();
        cache.insert(
            key,
            Entry::Pending(call.downgrade().expect("the call has not begun")),
        );
        call.boxed()
    }

    /// A call that has begun keeps its permit to its end, so a client cannot get more calls by
    /// disconnecting.
    fn run<T: Clone + Send + Sync + 'static>(
        &self,
        lane: Arc<Lane<T>>,
        line: usize,
        key: Option<Key>,
        call: BoxFuture<'static, Result<T, Denial>>,
    ) -> BoxFuture<'static, Result<T, Denial>> {
        let runtime = self.runtime.clone();
        let timeout = self.timeout;
        let Caching { ttl, refusals, .. } = self.caching;
        let deadline = Instant::now() + timeout;
        let late = move |_| {
            Err(Denial::Failed(format!(
                "no answer within {} ms",
                timeout.as_millis()
            )))
        };
        Box::pin(async move {
            let permit = lane
                .permit(line, deadline - timeout / 2)
                .await
                .inspect_err(|_| lane.count("failed", 1))?;
            let task = runtime.spawn(async move {
                let in_flight = METRICS.in_flight.with_label_values(&lane.labels);
                let timer = METRICS
                    .seconds
                    .with_label_values(&lane.labels)
                    .start_timer();
                in_flight.inc();
                let call =
                    contain_future(call).map(|outcome| outcome.unwrap_or_else(|_| crashed()));
                let answer = timeout_at(deadline, call)
                    .await
                    .unwrap_or_else(late)
                    .map_err(printable);
                in_flight.dec();
                drop((timer, permit));
                let (result, ttl) = match &answer {
                    Ok(_) => ("allowed", lane.ttl),
                    Err(Denial::Refused(_) | Denial::Disclosed(_)) if refusals => ("refused", ttl),
                    Err(Denial::Refused(_) | Denial::Disclosed(_)) => {
                        ("refused", ttl.min(DENIAL_TTL))
                    }
                    Err(Denial::Failed(_)) => ("failed", ttl.min(DENIAL_TTL)),
                };
                lane.count(result, 1);
                lane.answered
                    .fetch_add((!matches!(answer, Err(Denial::Failed(_)))).into(), Relaxed);
                // Without an entry, the cache was cleared after the question was asked.
                if let Some(key) = key
                    && let Some(entry) = lane.cache().entries.get_mut(&key)
                {
                    *entry = Entry::Answered(answer.clone(), Instant::now() + ttl);
                }
                answer
            });
            task.await.unwrap_or_else(|_| crashed())
        })
    }
}

fn crashed<T>() -> Result<T, Denial> {
    Err(Denial::Failed("the check has crashed".into()))
}

/// Makes the reason one short line.
fn printable(mut denial: Denial) -> Denial {
    let (Denial::Refused(reason) | Denial::Disclosed(reason) | Denial::Failed(reason)) =
        &mut denial;
    *reason = reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].replace(char::is_control, " ");
    denial
}
