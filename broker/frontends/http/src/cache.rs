//! Short-lived caches of responses that take a pass over many queues, so that ten
//! monitors cost little more than one. Requests that arrive during such a pass wait for its result.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::{Duration, Instant};

use super::body::{self, ChunkSink};
use super::response::{Handled, Response};
use super::{metrics, queues};

/// Responses about at most this many queues are cheap, and are not cached.
pub(super) const UNCACHED_QUEUES_MAX: usize = 500;
/// How long a response is cached. Less than the interval at which statistics are sampled, so that a
/// monitor that polls once per interval never gets the same response twice.
const LIFETIME: Duration = Duration::from_millis(4_750);
const ENTRIES_MAX: usize = 16;

pub(super) struct Caches {
    pub(super) queue_lists: Cache<queues::ListKey>,
    pub(super) scrapes: Cache<metrics::ScrapeKey>,
    /// Lets only one Prometheus scrape of many queues be rendered at a time: each takes memory, and
    /// scrapes need no credentials.
    pub(super) scraping: Mutex<()>,
}

impl Caches {
    pub(super) fn new() -> Self {
        Self {
            queue_lists: Cache::new(),
            scrapes: Cache::new(),
            scraping: Mutex::new(()),
        }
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
    use std::cell::Cell;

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
