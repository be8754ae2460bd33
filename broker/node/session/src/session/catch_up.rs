//! Makes basic.get see what other clients of this node have published before it.
//!
//! Applications publish on one connection without waiting for confirms, and then expect basic.get
//! on another connection to find the message. The two connections may be served by different
//! threads, and the getter's thread may be faster. So when a queue answers a get with "empty", the
//! session waits until every thread has read what its clients had sent. If this node has sent
//! publishes to that queue since the get, the queue is asked once more; otherwise the client gets
//! basic.get-empty.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use actix::ArbiterHandle;
use tokio::sync::{Semaphore, mpsc};
use warren_cluster::GroupId;

/// How many counters of published batches the node has. Queues share them, by group id modulo this
/// number.
const PUBLISH_COUNTER_COUNT: usize = 64;
/// How many times a thread must poll its sockets to have read them all. Once is not enough: the
/// runtime polls a connection that has just been served after all others.
const SOCKET_POLL_COUNT: usize = 3;

thread_local! {
    /// Before a busy connection reads again, it takes this thread's only permit, and yields to the
    /// thread's other tasks. So busy connections run one at a time, in order, and all other tasks
    /// run in between. A client with little traffic then waits for only one of them, however many
    /// are busy.
    pub static BUSY_CONNECTION_PERMIT: Arc<Semaphore> = Arc::new(Semaphore::new(1));
}

/// A counter with a cache line of its own, so that threads do not slow each other down.
#[derive(Debug, Default)]
#[repr(align(64))]
struct PaddedCounter(AtomicU64);

/// Counts the batches of publishes that this node's connections have sent to queues.
#[derive(Debug)]
pub struct PublishCounts([PaddedCounter; PUBLISH_COUNTER_COUNT]);

impl Default for PublishCounts {
    fn default() -> Self {
        Self(std::array::from_fn(|_| PaddedCounter::default()))
    }
}

impl PublishCounts {
    fn counter(&self, group: GroupId) -> &AtomicU64 {
        let PaddedCounter(counter) = &self.0[group.get() as usize % PUBLISH_COUNTER_COUNT];
        counter
    }

    /// Counts a batch of publishes for the queue. To be called after the batch was sent: a get that
    /// reads the new count will then reach the queue after the batch.
    pub(crate) fn increment(&self, group: GroupId) {
        self.counter(group).fetch_add(1, Ordering::Release);
    }

    /// The queue's publish counter. Changes when publishes are sent to the queue. May also change
    /// for other queues, which costs a needless second get.
    pub(crate) fn count(&self, group: GroupId) -> u64 {
        self.counter(group).load(Ordering::Acquire)
    }
}

/// Waits until all connections on these threads have read what their clients have sent so far.
pub async fn wait_for_socket_reads(threads: Arc<[ArbiterHandle]>) {
    // Nothing is ever sent: the channel closes when each thread's task has dropped its sender.
    let (done_tx, mut done_rx) = mpsc::channel::<()>(1);
    for thread in threads.iter() {
        let done_tx = done_tx.clone();
        // A failed spawn can be ignored: a thread that has ended has no connections.
        thread.spawn(async move {
            for _ in 0..SOCKET_POLL_COUNT {
                tokio::task::yield_now().await;
            }
            // By now, all busy connections with input are waiting for `BUSY_CONNECTION_PERMIT`,
            // ahead of this task.
            let busy_turn = BUSY_CONNECTION_PERMIT.with(Arc::clone);
            drop(busy_turn.acquire().await);
            drop(done_tx);
        });
    }
    drop(done_tx);
    done_rx.recv().await;
}
