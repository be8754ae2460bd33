//! Short-lived caches of queries and responses that take a pass over many queues, so that ten
//! monitors cost little more than one. Requests that arrive during such a pass wait for its result.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::{Duration, Instant};
use warren_directory::contain::catch_future_panic;
use warren_operations::NodeFacts;
use warren_operations::queue_row::Replicas;

use super::body::{self, ChunkSink};
use super::response::{Handled, Response};
use super::{console, metrics, queues, statistics};

/// A query's result is kept for this multiple of the query's duration, up to [`AGE_MAX`], so that a
/// small cluster's statistics stay fresh.
const AGE_FACTOR: u32 = 5;
const AGE_MAX: Duration = Duration::from_secs(2);
/// How long statistics are kept at least. Equal to the interval at which queues report them.
const STATISTICS_AGE: Duration = Duration::from_secs(1);
/// Responses about at most this many queues are cheap, and are not cached.
pub(super) const UNCACHED_QUEUES_MAX: usize = 500;
/// How long a response is cached. Less than the interval at which statistics are sampled, so that a
/// monitor that polls once per interval never gets the same response twice.
const LIFETIME: Duration = Duration::from_millis(4_750);
const ENTRIES_MAX: usize = 16;

pub(super) struct Caches {
    /// The nodes' status, for the listeners in the overview. Cached, because collecting it reads
    /// files in `/proc`.
    pub(super) node_facts: Rc<CachedQuery<Vec<NodeFacts>>>,
    pub(super) replicas: Rc<CachedQuery<Replicas>>,
    pub(super) leaders: Rc<CachedQuery<statistics::Reported>>,
    pub(super) console: Rc<CachedQuery<console::queues::Snapshot>>,
    pub(super) queue_lists: Cache<queues::ListKey>,
    pub(super) scrapes: Cache<metrics::ScrapeKey>,
    /// Lets only one Prometheus scrape of many queues be rendered at a time: each takes memory, and
    /// scrapes need no credentials.
    pub(super) scraping: Mutex<()>,
}

impl Caches {
    pub(super) fn new() -> Self {
        Self {
            node_facts: CachedQuery::new(|_, cost| {
                (cost * AGE_FACTOR).clamp(STATISTICS_AGE, AGE_MAX)
            }),
            replicas: CachedQuery::new(|_, cost| (cost * AGE_FACTOR).min(AGE_MAX)),
            leaders: CachedQuery::new(|_, cost| (cost * AGE_FACTOR).clamp(STATISTICS_AGE, AGE_MAX)),
            console: CachedQuery::new(console::queues::Snapshot::lifetime),
            queue_lists: Cache::new(),
            scrapes: Cache::new(),
            scraping: Mutex::new(()),
        }
    }

    /// Clears the cached queue data, so that the next request sees a change just made through this
    /// API.
    pub(super) fn invalidate(&self) {
        self.replicas.forget();
        self.leaders.forget();
        self.console.forget();
        self.queue_lists.entries.take();
    }
}

/// The cached result of a cluster-wide query.
pub(super) struct CachedQuery<T> {
    /// For how long a result is fresh, given how long its query took.
    lifetime: fn(&T, Duration) -> Duration,
    /// The last result, until when it is fresh, and when it was last served as fresh.
    last: RefCell<Option<(Rc<T>, Instant, Instant)>>,
    /// Counts invalidations, so that the result of a query begun before one is not stored.
    generation: Cell<u64>,
    querying: Mutex<()>,
}

impl<T: 'static> CachedQuery<T> {
    fn new(lifetime: fn(&T, Duration) -> Duration) -> Rc<Self> {
        Rc::new(Self {
            lifetime,
            last: RefCell::default(),
            generation: Cell::default(),
            querying: Mutex::default(),
        })
    }

    /// The last result if it is fresh, or else that of `query`.
    pub(super) async fn get(&self, query: impl Future<Output = T>) -> Rc<T> {
        let _querying = self.querying.lock().await;
        let (began, generation) = (Instant::now(), self.generation.get());
        if let Some((result, _, served)) = self
            .last
            .borrow_mut()
            .as_mut()
            .filter(|(_, until, _)| *until > began)
        {
            *served = began;
            return result.clone();
        }
        let (result, now) = (Rc::new(query.await), Instant::now());
        if generation == self.generation.get() {
            self.last.replace(Some((
                result.clone(),
                now + (self.lifetime)(&result, now - began),
                now,
            )));
        }
        result
    }

    /// Like [`Self::get`], but serves the last result at once if it `will_do`, and refreshes it in
    /// the background. `will_do` also gets the time since that result was last served as fresh.
    pub(super) async fn get_or_stale(
        self: &Rc<Self>,
        will_do: impl Fn(&T, Duration) -> bool,
        query: impl Future<Output = T> + 'static,
    ) -> Rc<T> {
        let last = self
            .last
            .borrow()
            .clone()
            .filter(|(result, _, served)| will_do(result, served.elapsed()));
        let Some((result, ..)) = last else {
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
        result
    }

    pub(super) fn forget(&self) {
        self.last.take();
        self.generation.set(self.generation.get() + 1);
    }
}

/// A cache of HTTP responses. A body is compressed while it is rendered and stored only in that
/// form, so a slow reader holds little memory. The key must contain everything that the response
/// depends on, including what the user may see.
pub(super) struct Cache<K> {
    /// The cached responses, oldest first.
    entries: RefCell<VecDeque<Entry<K>>>,
}

struct Entry<K> {
    key: K,
    created: Instant,
    gzip: Rc<OnceCell<Bytes>>,
}

impl<K: PartialEq> Cache<K> {
    pub(super) fn new() -> Self {
        Self {
            entries: RefCell::default(),
        }
    }

    /// The cached response for `key`, or else that of `render`, which writes to `outlet`. Errors
    /// are not cached.
    pub(super) async fn get(
        &self,
        key: K,
        outlet: &ChunkSink,
        render: impl Future<Output = Handled>,
    ) -> Handled {
        let slot = self.slot(key, Instant::now());
        let gzip = slot
            .get_or_try_init(|| body::compress(render, outlet))
            .await?;
        Ok(Response::compressed(gzip.clone()))
    }

    fn slot(&self, key: K, now: Instant) -> Rc<OnceCell<Bytes>> {
        let mut entries = self.entries.borrow_mut();
        entries.retain(|entry| now - entry.created < LIFETIME);
        if let Some(entry) = entries.iter().find(|entry| entry.key == key) {
            return entry.gzip.clone();
        }
        if entries.len() == ENTRIES_MAX {
            entries.pop_front();
        }
        let gzip = Rc::new(OnceCell::new());
        entries.push_back(Entry {
            key,
            created: now,
            gzip: gzip.clone(),
        });
        gzip
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn requests_with_the_same_key_share_one_rendering() {
        let (cache, outlet, renderings) = (Cache::new(), ChunkSink::default(), Cell::new(0));
        let failed = cache
            .get(1, &outlet, async { Err(Response::not_found()) })
            .await;
        assert_eq!(failed.expect_err("the handler's error").status, 404);
        let render = async || {
            renderings.set(renderings.get() + 1);
            tokio::task::yield_now().await;
            Ok(Response::text("[]"))
        };
        let answers = join_all([1, 1, 2, 1].map(|key| cache.get(key, &outlet, render()))).await;
        assert!(answers.iter().all(Result::is_ok));
        assert_eq!(renderings.get(), 2);
    }

    #[test]
    fn entries_expire_and_their_number_is_bounded() {
        let (cache, start) = (Cache::new(), Instant::now());
        let first = cache.slot(0, start);
        assert!(Rc::ptr_eq(&first, &cache.slot(0, start + LIFETIME / 2)));
        assert!(!Rc::ptr_eq(&first, &cache.slot(0, start + LIFETIME)));
        for key in 0..100 {
            cache.slot(key, start + LIFETIME);
        }
        assert_eq!(cache.entries.borrow().len(), ENTRIES_MAX);
    }
}
