//! One thread per node writes the logs of all Raft groups to the disk.
//!
//! It takes the queued requests, writes them as one batch, syncs once if any of them requires a sync, and then reports
//! each as persisted. While it writes, requests for the next batch arrive: the slower the disk, the larger the batches.
//! See also `writer/gathering.rs`.
//!
//! If more bytes are queued than the disk can write in a short time, a batch takes only some of them, with an equal
//! share for every group: see `writer/sharing.rs`. So the requests of one group are carried out and reported in the
//! order of submission, but not those of different groups.
//!
//! While the store is congested, the writer delays the groups that have many bytes queued, and keeps writing for the
//! other groups. The store's own write stall would delay all groups alike. It also pauses those groups while they
//! delay quiet ones: see `writer/pacing.rs`.
//!
//! A failed write is fatal: the writer reports it once, does not retry, and refuses all further requests.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use self::gathering::Gathering;
use self::pacing::{Activity, Pacing};
use self::sharing::{LIGHT_BYTES_MAX, take_fair_shares, take_light_groups};
use super::{Error, LogStore, Write};
use crate::GroupId;

mod gathering;
mod pacing;
mod sharing;

/// A write that takes longer than this is logged.
const SLOW: Duration = Duration::from_secs(1);
/// How often the writer checks whether a congested store has recovered.
const CONGESTION_POLL: Duration = Duration::from_millis(2);
/// The longest time that the writer delays requests for a congested store. A store that has failed in the background
/// stays congested, and only reports its error to a write.
const HOLD_BACK_MAX: Duration = Duration::from_secs(1);

/// Writes of one group that are persisted atomically.
pub struct Request {
    /// The writes, applied in order after the group's earlier requests. All must belong to the same group.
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
    /// Called once per request, in the order of submission within a group. Runs on the writer's thread: must not wait.
    fn persisted(&self, group: GroupId, number: u64);
}

/// The writer no longer accepts requests: it was stopped, or it failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the log writer has stopped")]
pub struct Stopped;

/// Persists each group's requests in order and reports their completion. Implemented by [`Writer`], and by its stand-in
/// in simulations.
pub trait Submit: Send + Sync {
    /// Queues a request; never waits for the disk.
    fn submit(&self, request: Request) -> Result<(), Stopped>;
}

/// Counts of what the log writer has written since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Requests persisted.
    pub requests: u64,
    /// Batches written.
    pub batches: u64,
    /// Batches that were synced.
    pub syncs: u64,
    /// About how many bytes were written.
    pub bytes: u64,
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
    pub fn start(store: Arc<dyn LogStore>, on_fatal: impl FnOnce(Error) + Send + 'static) -> Result<Self, Error> {
        // Boxed, so that the thread's loop is compiled with this crate's optimizations and not with the caller's.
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
        let bytes = request.writes.iter().map(Write::len).sum::<usize>();
        let now = Instant::now();
        let mut queue = self.shared.lock();
        if queue.stopped {
            return Err(Stopped);
        }
        self.shared.pending_bytes.fetch_add(bytes, Ordering::Relaxed);
        let is_quiet = request
            .group()
            .is_some_and(|group| queue.activity.record(group, bytes, now));
        if is_quiet && request.sync {
            queue.quiet_since.get_or_insert(now);
        }
        queue.waiting.push_back((request, bytes));
        queue.waiting_bytes += bytes;
        // Waking the thread costs a system call, so only do it if the thread is asleep.
        if queue.asleep && queue.waiting_bytes >= queue.enough_bytes {
            queue.asleep = false;
            drop(queue);
            self.shared.wake.notify_one();
        }
        Ok(())
    }

    /// The size of the requests that are submitted but not yet reported as persisted, in bytes.
    pub fn pending_bytes(&self) -> usize {
        self.shared.pending_bytes.load(Ordering::Relaxed)
    }

    /// Counts of what the log writer has written since it started.
    pub fn stats(&self) -> Stats {
        self.shared.lock().stats
    }

    /// Stops accepting requests, persists and reports the queued ones, and joins the thread. Must not be called from a
    /// [`Persisted`] or from `on_fatal`.
    pub fn stop(&self) {
        self.shared.lock().stopped = true;
        self.shared.wake.notify_one();
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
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
    pending_bytes: AtomicUsize,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<(Request, usize)>,
    waiting_bytes: usize,
    asleep: bool,
    /// The writer sleeps until this many bytes are queued.
    enough_bytes: usize,
    activity: Activity,
    /// When the oldest waiting request of a quiet group was submitted.
    quiet_since: Option<Instant>,
    stopped: bool,
    stats: Stats,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The requests of one group commit.
#[derive(Default)]
struct Batch {
    writes: Vec<Write>,
    done: Vec<Done>,
    requests: u64,
    bytes: usize,
    sync: bool,
    /// When the batch's oldest request of a quiet group was submitted. `None` also if pausing the busy groups would not
    /// help it.
    quiet_since: Option<Instant>,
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
        std::mem::take(&mut queue.waiting)
    };
    tracing::error!(%error, requests = abandoned.len(), "the log writer failed; waiting requests are abandoned");
    on_fatal(error);
}

fn write_all(shared: &Shared, store: &dyn LogStore) -> Result<(), Error> {
    let mut batch = Batch::default();
    let mut gathering = Gathering::with_limit(store.batch_bytes_max());
    let mut pacing = Pacing::default();
    let mut admitted_all = Instant::now();
    while let Some(waiting_bytes) = wait_for_requests(shared) {
        // Asking the store takes a lock, and is of no use while no group could be held back.
        let is_congested =
            || waiting_bytes > LIGHT_BYTES_MAX && store.is_congested() && admitted_all.elapsed() < HOLD_BACK_MAX;
        let now = Instant::now();
        let hold_back = pacing
            .pause_left(now)
            .or_else(|| is_congested().then_some(CONGESTION_POLL));
        let (holds_back, hold_until) = (hold_back.is_some(), hold_back.map(|time| now + time));
        next_batch(shared, &mut gathering, hold_until, &mut batch);
        if batch.sync || !batch.writes.is_empty() {
            let started = Instant::now();
            store.write(&batch.writes, batch.sync)?;
            let now = Instant::now();
            let took = now - started;
            if took > SLOW {
                tracing::warn!(
                    ms = took.as_millis() as u64,
                    bytes = batch.bytes,
                    "the disk is slow: a write to the log took long"
                );
            }
            if batch.sync && !holds_back {
                gathering.synced(batch.bytes, took);
                pacing.batch_written(batch.bytes, took, now);
            }
            if let Some(since) = batch.quiet_since {
                pacing.quiet_write(now - since > gathering.batch_time(), now);
            }
            gathering.halve_batches(pacing.is_active());
        }
        for done in batch.done.drain(..) {
            done.listener.persisted(done.group, done.number);
        }
        shared.pending_bytes.fetch_sub(batch.bytes, Ordering::Relaxed);
        batch.writes.clear();
        if !holds_back {
            admitted_all = Instant::now();
        }
    }
    Ok(())
}

/// Waits until requests are queued, and returns their size in bytes. `None` once the writer is stopped and its queue is
/// empty.
fn wait_for_requests(shared: &Shared) -> Option<usize> {
    let mut queue = shared.lock();
    while queue.waiting.is_empty() {
        if queue.stopped {
            return None;
        }
        (queue.asleep, queue.enough_bytes) = (true, 0);
        queue = shared.wake.wait(queue).unwrap_or_else(PoisonError::into_inner);
    }
    queue.asleep = false;
    Some(queue.waiting_bytes)
}

/// Moves queued requests into the empty `batch`.
///
/// With `hold_until`, only takes the requests of groups that have few bytes queued. If there are none, waits until then
/// at most, and leaves the batch empty.
fn next_batch(shared: &Shared, gathering: &mut Gathering, hold_until: Option<Instant>, batch: &mut Batch) {
    let holds_back = hold_until.is_some();
    let mut queue = shared.lock();
    if !holds_back {
        queue = gather(shared, gathering, queue);
    }
    queue.asleep = false;
    (batch.requests, batch.bytes, batch.sync) = (0, 0, false);
    batch.quiet_since = queue.quiet_since.take().filter(|_| queue.activity.is_mostly_busy());
    let mut take = |request: Request, bytes| {
        batch.writes.extend(request.writes);
        batch.done.extend(request.done);
        batch.requests += 1;
        batch.bytes += bytes;
        batch.sync |= request.sync;
    };
    let bytes_max = gathering.batch_bytes_max();
    if holds_back {
        take_light_groups(&mut queue.waiting, take);
    } else if queue.waiting_bytes <= bytes_max {
        queue
            .waiting
            .drain(..)
            .for_each(|(request, bytes)| take(request, bytes));
    } else {
        take_fair_shares(&mut queue.waiting, bytes_max, take);
    }
    if let Some(hold_until) = hold_until.filter(|_| batch.requests == 0) {
        let left = hold_until.saturating_duration_since(Instant::now());
        (queue.asleep, queue.enough_bytes) = (true, 0);
        drop(shared.wake.wait_timeout(queue, left));
        return;
    }
    queue.waiting_bytes -= batch.bytes;
    queue.stats.requests += batch.requests;
    queue.stats.batches += 1;
    queue.stats.syncs += u64::from(batch.sync);
    queue.stats.bytes += batch.bytes as u64;
}

/// Delays a sync briefly so that more requests can share it, if the group commit policy allows that.
fn gather<'a>(
    shared: &'a Shared,
    gathering: &mut Gathering,
    mut queue: MutexGuard<'a, Queue>,
) -> MutexGuard<'a, Queue> {
    let (enough_bytes, wait_max) = (gathering.enough_bytes(), gathering.wait_max());
    if wait_max.is_zero() || !queue.waiting.iter().any(|(request, _)| request.sync) {
        return queue;
    }
    if queue.waiting_bytes >= enough_bytes || !gathering.may_wait() {
        return queue;
    }
    let started = Instant::now();
    while queue.waiting_bytes < enough_bytes
        && !queue.stopped
        && let Some(left) = wait_max.checked_sub(started.elapsed())
    {
        (queue.asleep, queue.enough_bytes) = (true, enough_bytes);
        let woken = shared.wake.wait_timeout(queue, left);
        queue = woken.unwrap_or_else(PoisonError::into_inner).0;
    }
    gathering.waited(queue.waiting_bytes >= enough_bytes);
    queue
}

#[cfg(test)]
mod tests;
