//! Short-lived caches of queries that take a pass over many queues, so that ten monitors cost
//! little more than one. Requests that arrive during such a pass wait for its result.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};
use warren_directory::contain::catch_future_panic;

use crate::cluster::replicas::ReplicasByGroup;
use crate::node::facts::NodeFacts;
use crate::statistics::Reported;

/// A query's result is kept for this multiple of the query's duration, up to [`AGE_MAX`], so that a
/// small cluster's statistics stay fresh.
const AGE_FACTOR: u32 = 5;
const AGE_MAX: Duration = Duration::from_secs(2);
/// How long statistics are kept at least. Equal to the interval at which queues report them.
const STATISTICS_AGE: Duration = Duration::from_secs(1);

/// The caches that several operations share.
pub struct Caches {
    /// The nodes' status, for the listeners in the overview. Cached, because collecting it reads
    /// files in `/proc`.
    pub node_facts: Arc<CachedQuery<Vec<NodeFacts>>>,
    pub(crate) replicas: Arc<CachedQuery<ReplicasByGroup>>,
    pub(crate) leaders: Arc<CachedQuery<Reported>>,
    changes: ChangeCount,
}

impl Caches {
    pub(crate) fn new() -> Self {
        fn statistics_lifetime<T>(_: &T, cost: Duration) -> Duration {
            (cost * AGE_FACTOR).clamp(STATISTICS_AGE, AGE_MAX)
        }
        let changes = ChangeCount::default();
        Self {
            node_facts: CachedQuery::new(ChangeCount::default(), statistics_lifetime),
            replicas: CachedQuery::new(changes.clone(), |_, cost| (cost * AGE_FACTOR).min(AGE_MAX)),
            leaders: CachedQuery::new(changes.clone(), statistics_lifetime),
            changes,
        }
    }

    /// Outdates all that is cached about queues, so that the next request sees a change that an
    /// operation has just made.
    pub fn invalidate(&self) {
        self.changes.0.fetch_add(1, Ordering::Relaxed);
    }

    /// The count that [`Self::invalidate`] raises.
    pub fn changes(&self) -> &ChangeCount {
        &self.changes
    }
}

/// Counts the changes of queues. What was cached at another count is outdated. Clones share the
/// count.
#[derive(Clone, Default)]
pub struct ChangeCount(Arc<AtomicU64>);

impl ChangeCount {
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The cached result of a cluster-wide query.
pub struct CachedQuery<T> {
    /// For how long a result is fresh, given how long its query took.
    lifetime: fn(&T, Duration) -> Duration,
    changes: ChangeCount,
    last: Mutex<Option<Cached<T>>>,
    querying: tokio::sync::Mutex<()>,
}

struct Cached<T> {
    result: Arc<T>,
    /// The count of changes when the query began.
    changes: u64,
    fresh_until: Instant,
    /// When the result was last served as a fresh one.
    served_at: Instant,
}

impl<T: 'static> CachedQuery<T> {
    pub fn new(changes: ChangeCount, lifetime: fn(&T, Duration) -> Duration) -> Arc<Self> {
        Arc::new(Self {
            lifetime,
            changes,
            last: Mutex::default(),
            querying: tokio::sync::Mutex::default(),
        })
    }

    /// The last result if it is fresh, or else that of `query`.
    pub async fn get(&self, query: impl Future<Output = T>) -> Arc<T> {
        let _querying = self.querying.lock().await;
        let began = Instant::now();
        let changes = self.changes.get();
        if let Some(last) = self.last.lock().as_mut()
            && last.changes == changes
            && last.fresh_until > began
        {
            last.served_at = began;
            return last.result.clone();
        }

        let result = Arc::new(query.await);
        let now = Instant::now();
        *self.last.lock() = Some(Cached {
            result: result.clone(),
            changes,
            fresh_until: now + (self.lifetime)(&result, now - began),
            served_at: now,
        });
        result
    }

    /// Serves the last result at once if it `will_do`, and refreshes it in the background.
    /// Otherwise it waits as [`Self::get`] does. `will_do` also gets the time since that result was
    /// last served as a fresh one.
    pub async fn get_or_stale(
        self: &Arc<Self>,
        will_do: impl Fn(&T, Duration) -> bool,
        query: impl Future<Output = T> + 'static,
    ) -> Arc<T> {
        let Some(stale) = self.last_if(will_do) else {
            return self.get(query).await;
        };

        if self.querying.try_lock().is_ok() {
            let cached = self.clone();
            actix_rt::spawn(async move {
                if let Err(panic) = catch_future_panic(cached.get(query)).await {
                    tracing::error!(%panic, "the refresh of the queues' statistics has crashed");
                }
            });
        }
        stale
    }

    fn last_if(&self, will_do: impl Fn(&T, Duration) -> bool) -> Option<Arc<T>> {
        let last = self.last.lock();
        let last = last.as_ref()?;
        if last.changes == self.changes.get() && will_do(&last.result, last.served_at.elapsed()) {
            Some(last.result.clone())
        } else {
            None
        }
    }
}
