//! Limits how much of something expensive is in use, in total and by each client.
//!
//! A client first waits for its own share, and only then for the node's total. So a client with
//! many requests, or slow ones, delays only itself. Waiting requests are served in order.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A semaphore of which each client may hold only a share. `K` identifies a client.
pub struct Permits<K> {
    total: Arc<Semaphore>,
    share: usize,
    /// One semaphore of `share` permits for each client that holds permits or waits for them.
    shares: Mutex<BTreeMap<K, Arc<Semaphore>>>,
}

/// Acquired permits. Dropping it releases them.
#[derive(Debug)]
pub struct Permit {
    _of_share: OwnedSemaphorePermit,
    _of_total: OwnedSemaphorePermit,
}

impl<K: Ord> Permits<K> {
    pub fn new(total: usize, share: usize) -> Self {
        Self {
            total: Arc::new(Semaphore::new(total)),
            share,
            shares: Mutex::new(BTreeMap::new()),
        }
    }

    /// Waits for `count` permits. `count` must not exceed a client's share.
    pub async fn acquire(&self, client: K, count: u32) -> Permit {
        let of_share = self.share_of(client).acquire_many_owned(count).await;
        let of_total = Arc::clone(&self.total).acquire_many_owned(count).await;
        Permit {
            _of_share: of_share.expect("the semaphore is never closed"),
            _of_total: of_total.expect("the semaphore is never closed"),
        }
    }

    fn share_of(&self, client: K) -> Arc<Semaphore> {
        let mut shares = self.shares.lock();
        shares.retain(|_, share| Arc::strong_count(share) > 1);
        let unused = || Arc::new(Semaphore::new(self.share));
        Arc::clone(shares.entry(client).or_insert_with(unused))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_client_that_has_used_its_share_delays_only_itself() {
        let permits = Permits::new(3, 2);
        let held = permits
            .acquire("greedy", 2)
            .now_or_never()
            .expect("its share");
        let mut waiting = pin!(permits.acquire("greedy", 1));
        assert!(waiting.as_mut().now_or_never().is_none());
        let other = permits
            .acquire("other", 1)
            .now_or_never()
            .expect("one is left");
        assert!(permits.acquire("third", 1).now_or_never().is_none());
        drop((held, other));
        assert!(waiting.now_or_never().is_some());
        assert!(permits.acquire("third", 2).now_or_never().is_some());
        assert_eq!(permits.shares.lock().len(), 1);
    }
}
