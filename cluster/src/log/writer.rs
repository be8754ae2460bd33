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
use std::sync::{Arc, LazyLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

pub use self::sharing::Backlog;
use self::sizing::AdaptiveBatchLimit;
use super::{Error, LogStore, Write};
use crate::GroupId;
use crate::disk_health::{WriteLatencySample, WriteTimes};
use crate::inline::{self, InlineJob, ThreadKind};
use crate::metrics::METRICS;

mod sharing;
mod sizing;

/// A write that takes longer than this is logged.
const SLOW_WRITE_LOG_THRESHOLD: Duration = Duration::from_secs(1);
/// While at most this many bytes are queued, the writer's thread is only woken once the submitting
/// thread has finished handling its current event. So one sync covers all requests from that event.
/// With more bytes queued, the writer is woken at once.
const DEFERRED_WAKEUP_BYTES_MAX: usize = 32 << 10;
/// How often the writer checks whether a congested store has recovered.
const CONGESTION_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest time that the writer delays requests for a congested store. A store that has failed
/// in the background stays congested, and only reports its error to a write.
const CONGESTION_DELAY_MAX: Duration = Duration::from_secs(1);

/// Writes of one group that are persisted atomically.
pub struct Request {
    /// The writes, applied in order after the group's earlier requests. All must belong to the same
    /// group.
    pub writes: Vec<Write>,
    /// Whether the writes must be synced to disk before `done` is called.
    pub needs_sync: bool,
    /// The completion callback.
    pub on_persisted: Option<PersistedCallback>,
}

impl Request {
    /// The request's group; `None` if it has neither writes nor a callback.
    fn group(&self) -> Option<GroupId> {
        match &self.on_persisted {
            Some(done) => Some(done.group),
            None => self.writes.first().map(Write::group),
        }
    }
}

/// The callback for a persisted request, with its arguments.
#[derive(Clone)]
pub struct PersistedCallback {
    /// The listener to notify when the request is persisted. Called on the writer's thread.
    pub listener: Arc<dyn PersistedListener>,
    /// The group to pass to `listener`.
    pub group: GroupId,
    /// The number to pass to `listener`; opaque to the writer.
    pub write_number: u64,
}

/// A listener that is notified when a request is persisted.
pub trait PersistedListener: Send + Sync {
    /// Reports that the request with this `number` is persisted. This is called once per request,
    /// in the order of submission within a group. It runs on the writer's thread, and must not
    /// wait.
    fn on_persisted(&self, group: GroupId, number: u64);
}

/// The writer no longer accepts requests: it was stopped, or it failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the log writer has stopped")]
pub struct WriterStopped;

/// Persists each group's requests in order and reports their completion. Implemented by [`Writer`],
/// and by its replacement in simulations.
pub trait SubmitWrite: Send + Sync {
    /// Queues a request; never waits for the disk.
    ///
    /// # Errors
    /// [`WriterStopped`] if the writer was stopped or has failed.
    fn submit(&self, request: Request) -> Result<(), WriterStopped>;
}

/// The writer thread and its queue. Dropping it calls [`Writer::stop`].
pub struct Writer {
    shared: Arc<SharedWriterState>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Writer {
    /// Starts the writer's thread. If a write fails, `on_fatal` is called once, on that thread.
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
        let shared = Arc::new(SharedWriterState::default());
        let thread_shared = shared.clone();
        let thread = std::thread::Builder::new()
            .name("log-writer".into())
            .spawn(move || run_writer_thread(&thread_shared, &*store, on_fatal))
            .map_err(|error| Error::Io(format!("no thread for the log writer: {error}")))?;
        Ok(Self {
            shared,
            thread: Mutex::new(Some(thread)),
        })
    }

    /// Queues a request; never waits for the disk.
    ///
    /// The queue has no bound of its own: each group bounds its uncommitted entries.
    ///
    /// # Errors
    /// [`WriterStopped`] if the writer was stopped or has failed.
    pub fn submit(&self, request: Request) -> Result<(), WriterStopped> {
        let mut queue = self.shared.queue.lock();
        if queue.is_stopped {
            return Err(WriterStopped);
        }
        queue.backlog.push(request);
        METRICS.log_backlog_bytes.set(queue.backlog.bytes() as i64);

        // Wake the writer only when this thread has finished handling its current event, so that
        // one sync covers all the requests from that event.
        if queue.is_writer_asleep && queue.backlog.bytes() <= DEFERRED_WAKEUP_BYTES_MAX {
            let is_deferred = inline::try_defer(&self.shared);
            if is_deferred {
                return Ok(());
            }
        }
        self.shared.wake_writer(queue);
        Ok(())
    }

    /// Returns the durations of the disk writes since the last call, and how long the write in
    /// progress has been running. Never waits for the disk.
    pub fn take_latency_sample(&self) -> WriteLatencySample {
        let sample = self.shared.write_times.lock().take_sample(uptime_ms());
        METRICS
            .running_write_age_seconds
            .set(sample.running_write_age_ms.unwrap_or(0) as f64 / 1_000.0);
        sample
    }

    /// Stops accepting requests, persists and reports the queued ones, and joins the thread. Must
    /// not be called from a [`PersistedListener`] or from `on_fatal`.
    pub fn stop(&self) {
        self.shared.queue.lock().is_stopped = true;
        self.shared.wakeup.notify_one();
        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && thread.join().is_err()
        {
            tracing::error!("on_fatal of the log writer panicked");
        }
    }
}

impl SubmitWrite for Writer {
    fn submit(&self, request: Request) -> Result<(), WriterStopped> {
        Self::submit(self, request)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The state that the writer's thread shares with the threads that submit requests.
#[derive(Default)]
struct SharedWriterState {
    queue: Mutex<RequestQueue>,
    /// The writer's thread waits on this while it has nothing to write.
    wakeup: Condvar,
    write_times: Mutex<WriteTimes>,
}

#[derive(Default)]
struct RequestQueue {
    backlog: Backlog,
    /// Whether the writer's thread waits for requests, and nobody has woken it yet.
    is_writer_asleep: bool,
    /// Whether new requests are refused.
    is_stopped: bool,
}

/// What the writer's thread finds when it stops waiting.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PendingWork {
    /// The writer is stopped, and no request is left.
    WriterStopped,
    /// So few bytes are queued that no group would be held back for a congested store.
    SmallBacklog,
    /// So many bytes are queued that a group may have to be held back for a congested store.
    LargeBacklog,
}

/// The requests that are written together, merged into one list of writes.
#[derive(Default)]
struct WriteBatch {
    writes: Vec<Write>,
    callbacks: Vec<PersistedCallback>,
    /// Whether any of the requests asks for a sync.
    needs_sync: bool,
}

impl SharedWriterState {
    /// Unlocks the queue, and wakes the writer's thread if it is asleep. The check saves a system
    /// call while the writer is busy.
    fn wake_writer(&self, mut queue: MutexGuard<'_, RequestQueue>) {
        if queue.is_writer_asleep {
            queue.is_writer_asleep = false;
            drop(queue);
            self.wakeup.notify_one();
        }
    }
}

/// Wakes the writer's thread. [`Writer::submit`] defers this until the submitting thread has
/// finished handling its current event.
impl InlineJob for SharedWriterState {
    fn run(self: Arc<Self>, _: ThreadKind) {
        self.wake_writer(self.queue.lock());
    }
}

impl WriteBatch {
    fn from_requests(requests: Vec<Request>) -> Self {
        let mut batch = Self::default();
        for request in requests {
            batch.writes.extend(request.writes);
            if let Some(done) = request.on_persisted {
                batch.callbacks.push(done);
            }
            if request.needs_sync {
                batch.needs_sync = true;
            }
        }
        batch
    }

    /// Tells each request's listener that it is persisted.
    fn report_persisted(&self) {
        for done in &self.callbacks {
            done.listener.on_persisted(done.group, done.write_number);
        }
    }
}

/// The body of the writer's thread. After a failed write or a panic, it refuses further requests
/// and calls `on_fatal`.
fn run_writer_thread(
    shared: &SharedWriterState,
    store: &dyn LogStore,
    on_fatal: Box<dyn FnOnce(Error) + Send>,
) {
    let outcome = catch_unwind(AssertUnwindSafe(|| write_until_stopped(shared, store)));
    let error = match outcome {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error,
        Err(_panic) => Error::Io("the log writer panicked".into()),
    };

    let abandoned = {
        let mut queue = shared.queue.lock();
        queue.is_stopped = true;
        std::mem::take(&mut queue.backlog)
    };
    tracing::error!(
        %error,
        bytes = abandoned.bytes(),
        "the log writer failed; waiting requests are abandoned"
    );
    on_fatal(error);
}

/// Writes and reports one batch after the other, until the writer is stopped or a write fails.
fn write_until_stopped(shared: &SharedWriterState, store: &dyn LogStore) -> Result<(), Error> {
    let mut batch_size = AdaptiveBatchLimit::new(store.batch_bytes_max());
    let mut last_uncongested = Instant::now();
    loop {
        let work = wait_for_requests(shared);
        if work == PendingWork::WriterStopped {
            return Ok(());
        }

        let started = Instant::now();
        let may_hold_back =
            work == PendingWork::LargeBacklog && started - last_uncongested < CONGESTION_DELAY_MAX;
        // Asking the store takes a lock, and is of no use while no group could be held back.
        let is_congested = may_hold_back && store.is_congested();
        let requests = take_requests(shared, batch_size.bytes_max(), is_congested);
        let batch = WriteBatch::from_requests(requests);

        if batch.needs_sync || !batch.writes.is_empty() {
            let bytes: usize = batch.writes.iter().map(Write::len).sum();
            shared
                .write_times
                .lock()
                .record_write_start(bytes, uptime_ms());
            store.write(&batch.writes, batch.needs_sync)?;
            shared
                .write_times
                .lock()
                .record_write_end(batch.needs_sync, uptime_ms());

            let duration = started.elapsed();
            record_write_metrics(&batch, bytes, duration);
            if batch.needs_sync && !is_congested {
                batch_size.record_sync(bytes, duration);
            }
        }

        // Within `inline::run_with_inline_jobs`, the work that the listeners trigger runs on this
        // thread. That would delay the next batch, so it is only allowed if no request waits.
        let is_idle = shared.queue.lock().backlog.is_empty();
        if is_idle {
            inline::run_with_inline_jobs(ThreadKind::Io, || batch.report_persisted());
        } else {
            batch.report_persisted();
        }

        if is_congested {
            METRICS
                .write_stall_seconds
                .inc_by(started.elapsed().as_secs_f64());
        } else {
            last_uncongested = Instant::now();
        }
    }
}

/// Records a completed write in the metrics, and logs it if it was slow.
fn record_write_metrics(batch: &WriteBatch, bytes: usize, duration: Duration) {
    if duration > SLOW_WRITE_LOG_THRESHOLD {
        let ms = duration.as_millis() as u64;
        tracing::warn!(ms, bytes, "the disk is slow: a write to the log took long");
    }
    if batch.needs_sync {
        METRICS.log_sync_latency.observe(duration);
        METRICS.log_batch_bytes.observe(bytes as f64);
    }
}

/// The clock of the [`WriteTimes`]: the milliseconds since it was first read.
fn uptime_ms() -> u64 {
    static FIRST_READ_AT: LazyLock<Instant> = LazyLock::new(Instant::now);
    FIRST_READ_AT.elapsed().as_millis() as u64
}

/// Waits until requests are queued, or the writer is stopped.
fn wait_for_requests(shared: &SharedWriterState) -> PendingWork {
    let mut queue = shared.queue.lock();
    while queue.backlog.is_empty() {
        if queue.is_stopped {
            return PendingWork::WriterStopped;
        }
        queue.is_writer_asleep = true;
        shared.wakeup.wait(&mut queue);
    }
    queue.is_writer_asleep = false;

    if queue.backlog.may_be_delayed_by_congestion() {
        PendingWork::LargeBacklog
    } else {
        PendingWork::SmallBacklog
    }
}

/// Takes the requests of the next batch. If congestion holds back all requests, waits for a new one
/// or for [`CONGESTION_POLL_INTERVAL`], and returns an empty list.
fn take_requests(shared: &SharedWriterState, bytes_max: usize, is_congested: bool) -> Vec<Request> {
    let mut queue = shared.queue.lock();
    let requests = queue.backlog.take_batch(bytes_max, is_congested);
    METRICS.log_backlog_bytes.set(queue.backlog.bytes() as i64);
    if requests.is_empty() {
        queue.is_writer_asleep = true;
        shared.wakeup.wait_for(&mut queue, CONGESTION_POLL_INTERVAL);
    }
    requests
}

#[cfg(test)]
mod tests;
