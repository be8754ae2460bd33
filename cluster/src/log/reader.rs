//! The threads that read log entries from the disk for all Raft groups of a node, so that no
//! actor's thread waits for the disk.
//!
//! Reads are served in the order of their arrival. The queue has no bound of its own: a replica has
//! one read of entries at a time, and one of slices.

use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{EntrySlice, Error, LogEntry, LogStore, SliceId};
use crate::GroupId;
use crate::metrics::METRICS;

/// A read fetches no further entry or slice once it has run for this long, which is about the duration of a
/// sync. So on a slow disk, read-ahead delays neither the requested entry nor other groups for
/// long.
const READ_TIME_MAX: Duration = Duration::from_millis(10);
/// Read-ahead stops at a gap of this many removed entries. Looking them up costs about as much as
/// starting another read.
pub(crate) const READ_AHEAD_GAP_ENTRIES_MAX: u64 = 64;

/// A request to read from one group's log.
#[derive(Clone, Debug)]
pub struct ReadRequest {
    /// The group whose log is read.
    pub group: GroupId,
    pub(crate) log_generation: u32,
    pub(crate) kind: ReadKind,
}

/// What a [`ReadRequest`] reads. Each kind has a cell for its result. Only the replica that has made
/// the request shares that cell, so a later replica of the group cannot get an outdated result.
#[derive(Clone, Debug)]
pub(crate) enum ReadKind {
    Entries(EntriesRead),
    Slices(SlicesRead),
}

/// A read of one entry, which reads ahead some of those after it.
#[derive(Clone, Debug)]
pub(crate) struct EntriesRead {
    /// The first index is the one that is needed. The others may be read ahead.
    pub(crate) indexes: Range<u64>,
    pub(crate) entries_max: usize,
    /// The read ends with the entry that brings the total size to this many bytes.
    pub(crate) bytes_max: usize,
    /// Receives the entries, ascending, or the error of reading the first index.
    pub(crate) result: Arc<OnceLock<Result<Vec<LogEntry>, Error>>>,
}

/// A read of one slice, which reads ahead further ones.
#[derive(Clone, Debug)]
pub(crate) struct SlicesRead {
    pub(crate) slices: Vec<SliceId>,
    /// Receives what [`LogStore::entry_slice`] has returned for the first of `slices`, and for as
    /// many after it as there was time for.
    pub(crate) result: Arc<OnceLock<Vec<Option<EntrySlice>>>>,
}

impl SlicesRead {
    pub(crate) fn new(slices: Vec<SliceId>) -> Self {
        let result = Arc::default();
        Self { slices, result }
    }
}

impl ReadRequest {
    /// Reads the first entry or slice, and further ones while `has_time` says so, and stores the
    /// result in the request. The caller must then send the group `Event::EntriesFetched`.
    pub fn perform(&self, store: &dyn LogStore, has_time: impl FnMut() -> bool) {
        match &self.kind {
            ReadKind::Entries(read) => {
                read.result
                    .get_or_init(|| self.read_entries(read, store, has_time));
            }
            ReadKind::Slices(read) => {
                read.result
                    .get_or_init(|| self.read_slices(&read.slices, store, has_time));
            }
        }
    }

    fn read_slices(
        &self,
        ids: &[SliceId],
        store: &dyn LogStore,
        mut has_time: impl FnMut() -> bool,
    ) -> Vec<Option<EntrySlice>> {
        let mut slices = Vec::new();
        for &id in ids {
            if !slices.is_empty() && !has_time() {
                break;
            }
            slices.push(store.entry_slice(self.group, self.log_generation, id));
        }
        slices
    }

    fn read_entries(
        &self,
        read: &EntriesRead,
        store: &dyn LogStore,
        mut has_time: impl FnMut() -> bool,
    ) -> Result<Vec<LogEntry>, Error> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut last_found = read.indexes.start;
        if let Some(first) = store.entry(self.group, self.log_generation, read.indexes.start)? {
            bytes = first.data.len();
            entries.push(first);
        }

        for index in read.indexes.clone().skip(1) {
            let is_full = entries.len() >= read.entries_max || bytes >= read.bytes_max;
            let is_gap_too_wide = index - last_found > READ_AHEAD_GAP_ENTRIES_MAX;
            if is_full || is_gap_too_wide || !has_time() {
                break;
            }

            match store.entry(self.group, self.log_generation, index) {
                Ok(Some(entry)) => {
                    last_found = index;
                    bytes += entry.data.len();
                    entries.push(entry);
                }
                Ok(None) => {}
                // Whoever needs a damaged entry gets the error from a read that begins with it.
                Err(_) => break,
            }
        }
        Ok(entries)
    }
}

/// Queues requests to read log entries, which are carried out later. Implemented by [`Reader`], and
/// by its replacement in simulations.
pub trait SubmitRead: Send + Sync + 'static {
    /// Queues a read; never waits for the disk.
    fn submit_read(&self, read: ReadRequest);
}

/// A listener that is notified when a [`ReadRequest`] has its result.
pub trait ReadListener: Send + Sync + 'static {
    /// Reports that the read which `group` has requested has its result. This is called on a reader
    /// thread; it must not block, and must not lose the notification.
    fn on_read_finished(&self, group: GroupId);
}

/// The handle of the reader threads. They end when it is dropped.
pub struct Reader {
    reads_tx: mpsc::Sender<QueuedRead>,
}

struct QueuedRead {
    read: ReadRequest,
    submitted_at: Instant,
}

impl Reader {
    /// Starts `thread_count` reader threads. They do not keep the store open.
    ///
    /// # Errors
    /// [`Error::Io`] if a thread cannot be spawned.
    pub fn start(
        store: Arc<dyn LogStore>,
        thread_count: usize,
        listener: Arc<dyn ReadListener>,
    ) -> Result<Self, Error> {
        let (reads_tx, reads_rx) = mpsc::channel();
        let reads_rx = Arc::new(Mutex::new(reads_rx));
        for _ in 0..thread_count {
            let store = Arc::downgrade(&store);
            let reads_rx = reads_rx.clone();
            let listener = listener.clone();
            std::thread::Builder::new()
                .name("log-reader".into())
                .spawn(move || serve_reads(&reads_rx, &store, &*listener))
                .map_err(|error| Error::Io(format!("no thread for the log reader: {error}")))?;
        }
        Ok(Self { reads_tx })
    }
}

impl SubmitRead for Reader {
    fn submit_read(&self, read: ReadRequest) {
        let submitted_at = Instant::now();
        // Fails only if the store was closed, and then the node is shutting down.
        let _ = self.reads_tx.send(QueuedRead { read, submitted_at });
    }
}

/// The loop of a reader thread. It ends when the [`Reader`] is dropped or the store is closed.
fn serve_reads(
    reads_rx: &Mutex<mpsc::Receiver<QueuedRead>>,
    store: &Weak<dyn LogStore>,
    listener: &dyn ReadListener,
) {
    loop {
        // The lock ends with this statement, so that other threads take reads meanwhile.
        let received = reads_rx.lock().recv();
        let Ok(QueuedRead { read, submitted_at }) = received else {
            return;
        };
        let Some(store) = store.upgrade() else {
            return;
        };

        let started = Instant::now();
        read.perform(&*store, || started.elapsed() < READ_TIME_MAX);
        METRICS.log_read_latency.observe(submitted_at.elapsed());
        listener.on_read_finished(read.group);
    }
}
