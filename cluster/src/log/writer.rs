//! One thread per node writes the logs of all Raft groups to the disk.
//!
//! It takes the queued requests, writes them as one batch, syncs once if any of them requires a
//! sync, and then reports each as persisted. While it writes, requests for the next batch arrive:
//! the slower the disk, the larger the batches.
//!
//! If more bytes are queued than the disk can write in a short time (`writer/sizing.rs`), a batch
//! takes only some of them, with an equal share for every group (`writer/sharing.rs`). So the
//! requests of one group are carried out and reported in the order of submission, but not those of
//! different groups.
//!
//! While the store is congested, the writer delays the groups that have many bytes queued, and
//! keeps writing for the other groups. The store's own write stall would delay all groups alike.
//!
//! A failed write is fatal: the writer reports it once, does not retry, and refuses all further
//! requests.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub use self::sharing::Backlog;
use self::sizing::BatchSize;
use super::{Error, LogStore, Write};
use crate::GroupId;
use crate::disk_health::{Sample, WriteTimes};
use crate::inline::{self, Job, Thread};
use crate::metrics::METRICS;

mod sharing;
mod sizing;

/// A write that takes longer than this is logged.
const SLOW: Duration = Duration::from_secs(1);
/// More bytes than this are worth a sync of their own, and do not wait for the end of their
/// sender's turn.
const TURN_BYTES_MAX: usize = 32 << 10;
/// How often the writer checks whether a congested store has recovered.
const CONGESTION_POLL: Duration = Duration::from_millis(2);
/// The longest time that the writer delays requests for a congested store. A store that has failed
/// in the background stays congested, and only reports its error to a write.
const HOLD_BACK_MAX: Duration = Duration::from_secs(1);

/// Writes of one group that are persisted atomically.
pub struct Request {
    /// The writes, applied in order after the group's earlier requests. All must belong to the same
    /// group.
    pub writes: Vec<Write>,
    /// Whether the writes must be synced to disk before `done` is called.
    pub sync: bool,
    /// The completion callback.
    pub done: Option<Done>,
}

impl Request {
    /// The request's group; `None` if it has neither writes nor a callback.
    fn group(&self) -> Option<GroupId> {
        let told = self.done.as_ref().map(|done| done.group);
        told.or_else(|| self.writes.first().map(Write::group))
    }
}

/// The callback for a persisted request, with its arguments.
#[derive(Clone)]
pub struct Done {
    /// The listener to notify when the request is persisted. Called on the writer's thread.
    pub listener: Arc<dyn Persisted>,
    /// The group to pass to `listener`.
    pub group: GroupId,
    /// The number to pass to `listener`; opaque to the writer.
    pub number: u64,
}

/// A listener that is notified when a request is persisted.
pub trait Persisted: Send + Sync {
    /// Called once per request, in the order of submission within a group. Runs on the writer's
    /// thread: must not wait.
    fn persisted(&self, group: GroupId, number: u64);
}

/// The writer no longer accepts requests: it was stopped, or it failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the log writer has stopped")]
pub struct Stopped;

/// Persists each group's requests in order and reports their completion. Implemented by [`Writer`],
/// and by its stand-in in simulations.
pub trait Submit: Send + Sync {
    /// Queues a request; never waits for the disk.
    fn submit(&self, request: Request) -> Result<(), Stopped>;
}

/// The writer thread and its queue. Dropping it calls [`Writer::stop`].
pub struct Writer {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Writer {
    /// Starts the thread. `on_fatal` is called on it, at most once.
    ///
    /// # Errors
    /// [`Error::Io`] if the thread cannot be spawned.
    pub fn start(
        store: Arc<dyn LogStore>,
        on_fatal: impl FnOnce(Error) + Send + 'static,
    ) -> Result<Self, Error> {
        // Boxed, so that the thread's loop is compiled with this crate's optimizations and not with
        // the caller's.
        let on_fatal: Box<dyn FnOnce(Error) + Send> = Box::new(on_fatal);
        let shared = Arc::new(Shared::default());
        let thread = std::thread::Builder::new()
            .name("log-writer".into())
            .spawn({
                let shared = shared.clone();
                move || run(&shared, &*store, on_fatal)
            })
            .map_err(|error| Error::Io(format!("no thread for the log writer: {error}")))?;
        Ok(Self {
            shared,
            thread: Mutex::new(Some(thread)),
        })
    }

    /// Queues a request; never waits for the disk.
    ///
    /// The queue has no bound of its own: each group bounds its uncommitted entries.
    pub fn submit(&self, request: Request) -> Result<(), Stopped> {
        let mut queue = self.shared.lock();
        if queue.stopped {
            return Err(Stopped);
        }
        queue.backlog.push(request);
        METRICS.waiting_bytes.set(queue.backlog.bytes() as i64);
        // A sync that begins at the end of this thread's turn has all the requests of that.
        if !(queue.asleep && queue.backlog.bytes() <= TURN_BYTES_MAX && inline::defer(&self.shared))
        {
            self.shared.wake(queue);
        }
        Ok(())
    }

    /// The times of the writes since the last call, and the age of the running one. Never waits for
    /// the disk.
    pub fn take_sample(&self) -> Sample {
        let sample = self.shared.times().take_sample(uptime_ms());
        METRICS
            .write_age_seconds
            .set(sample.running_ms.unwrap_or(0) as f64 / 1_000.0);
        sample
    }

    /// Stops accepting requests, persists and reports the queued ones, and joins the thread. Must
    /// not be called from a [`Persisted`] or from `on_fatal`.
    pub fn stop(&self) {
        self.shared.lock().stopped = true;
        self.shared.wake.notify_one();
        let thread = self
            .thread
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        if let Some(thread) = thread
            && thread.join().is_err()
        {
            tracing::error!("on_fatal of the log writer panicked");
        }
    }
}

impl Submit for Writer {
    fn submit(&self, request: Request) -> Result<(), Stopped> {
        Self::submit(self, request)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop();
    }
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    wake: Condvar,
    times: Mutex<WriteTimes>,
}

#[derive(Default)]
struct Queue {
    backlog: Backlog,
    asleep: bool,
    stopped: bool,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn times(&self) -> MutexGuard<'_, WriteTimes> {
        self.times.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waking the thread costs a system call, so this only does it if the thread is asleep.
    fn wake(&self, mut queue: MutexGuard<'_, Queue>) {
        if std::mem::take(&mut queue.asleep) {
            drop(queue);
            self.wake.notify_one();
        }
    }
}

impl Job for Shared {
    fn run(self: Arc<Self>, _: Thread) {
        self.wake(self.lock());
    }
}

fn run(shared: &Shared, store: &dyn LogStore, on_fatal: Box<dyn FnOnce(Error) + Send>) {
    let end = catch_unwind(AssertUnwindSafe(|| write_all(shared, store)));
    let error = match end {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error,
        Err(_) => Error::Io("the log writer panicked".into()),
    };
    let abandoned = {
        let mut queue = shared.lock();
        queue.stopped = true;
        std::mem::take(&mut queue.backlog)
    };
    tracing::error!(%error, bytes = abandoned.bytes(), "the log writer failed; waiting requests are abandoned");
    on_fatal(error);
}

fn write_all(shared: &Shared, store: &dyn LogStore) -> Result<(), Error> {
    let mut size = BatchSize::new(store.batch_bytes_max());
    let mut admitted_all = Instant::now();
    while let Some(may_be_held_back) = wait_for_requests(shared) {
        let started = Instant::now();
        // Asking the store takes a lock, and is of no use while no group could be held back.
        let is_congested =
            may_be_held_back && started - admitted_all < HOLD_BACK_MAX && store.is_congested();
        let mut writes = Vec::new();
        let mut done = Vec::new();
        let mut sync = false;
        for request in next_batch(shared, size.bytes_max(), is_congested) {
            writes.extend(request.writes);
            done.extend(request.done);
            sync |= request.sync;
        }
        if sync || !writes.is_empty() {
            let bytes: usize = writes.iter().map(Write::len).sum();
            shared.times().begin(bytes, uptime_ms());
            store.write(&writes, sync)?;
            shared.times().end(sync, uptime_ms());

            let took = started.elapsed();
            if took > SLOW {
                let ms = took.as_millis() as u64;
                tracing::warn!(ms, bytes, "the disk is slow: a write to the log took long");
            }
            if sync {
                METRICS.sync.observe(took);
                METRICS.batch_bytes.observe(bytes as f64);
            }
            if sync && !is_congested {
                size.synced(bytes, took);
            }
        }
        let report = || {
            done.iter()
                .for_each(|done| done.listener.persisted(done.group, done.number))
        };
        // Jobs would delay the next batch.
        let is_idle = shared.lock().backlog.is_empty();
        if is_idle {
            inline::turn(Thread::Io, report)
        } else {
            report()
        }
        if is_congested {
            METRICS
                .stall_seconds
                .inc_by(started.elapsed().as_secs_f64());
        } else {
            admitted_all = Instant::now();
        }
    }
    Ok(())
}

/// The clock of the [`WriteTimes`]: the milliseconds since it was first read.
fn uptime_ms() -> u64 {
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    FIRST.elapsed().as_millis() as u64
}

/// Waits until requests are queued, and returns [`Backlog::may_be_held_back`]. `None` once the
/// writer is stopped and its queue is empty.
fn wait_for_requests(shared: &Shared) -> Option<bool> {
    let mut queue = shared.lock();
    while queue.backlog.is_empty() {
        if queue.stopped {
            return None;
        }
        queue.asleep = true;
        queue = shared
            .wake
            .wait(queue)
            .unwrap_or_else(PoisonError::into_inner);
    }
    queue.asleep = false;
    Some(queue.backlog.may_be_held_back())
}

/// Takes the requests of the next batch. If all are held back, waits for another one or for
/// [`CONGESTION_POLL`], and returns none.
fn next_batch(shared: &Shared, bytes_max: usize, is_congested: bool) -> Vec<Request> {
    let mut queue = shared.lock();
    let batch = queue.backlog.take(bytes_max, is_congested);
    METRICS.waiting_bytes.set(queue.backlog.bytes() as i64);
    if batch.is_empty() {
        queue.asleep = true;
        drop(shared.wake.wait_timeout(queue, CONGESTION_POLL));
    }
    batch
}

#[cfg(test)]
mod tests;
