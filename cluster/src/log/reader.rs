//! The threads that read entries from the disk for all groups of a node, so that no actor's thread
//! waits for it.
//!
//! Reads are served in the order of their arrival. The queue has no bound of its own: a replica has
//! one read at a time.

use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, mpsc};
use std::time::{Duration, Instant};

use super::{Error, LogEntry, LogStore};
use crate::GroupId;
use crate::metrics::METRICS;

/// A read takes no further entry after this time, which is what a sync may take too. So on a slow
/// disk, neither its first entry nor another group waits for much that is only read ahead.
const READ_TIME_MAX: Duration = Duration::from_millis(10);
/// A read ends at a gap of this many removed entries. Looking them up costs about as much as
/// starting another read.
const GAP_MAX: u64 = 64;

/// A request for one entry, and for some of those after it.
#[derive(Clone, Debug)]
pub struct Read {
    /// The group whose log is read.
    pub group: GroupId,
    pub(crate) generation: u32,
    pub(crate) indexes: Range<u64>,
    pub(crate) entries_max: usize,
    /// The entry that reaches this size is the last one.
    pub(crate) bytes_max: usize,
    /// The entries, ascending, or the error of the first index. Only the replica that has made the
    /// request shares this, so no later one can get an outdated result.
    pub(crate) result: Arc<OnceLock<Result<Vec<LogEntry>, Error>>>,
}

impl Read {
    /// Reads the first entry, and further ones while `has_time` says so. The group must then get
    /// `Event::Fetched`.
    pub fn perform(&self, store: &dyn LogStore, mut has_time: impl FnMut() -> bool) {
        self.result.get_or_init(|| {
            let entry = |index| store.entry(self.group, self.generation, index);
            let mut last = self.indexes.start;
            let mut entries = Vec::from_iter(entry(last)?);
            let mut bytes = entries.first().map_or(0, |first| first.data.len());
            for index in self.indexes.clone().skip(1) {
                let is_full = entries.len() >= self.entries_max || bytes >= self.bytes_max;
                if is_full || index - last > GAP_MAX || !has_time() {
                    break;
                }
                // Whoever needs a damaged entry gets the error from a read that begins with it.
                let Ok(found) = entry(index) else { break };
                if let Some(found) = found {
                    last = index;
                    bytes += found.data.len();
                    entries.push(found);
                }
            }
            Ok(entries)
        });
    }
}

/// Takes reads, and performs each of them later.
pub trait SubmitRead: Send + Sync + 'static {
    /// Queues a read; never waits for the disk.
    fn submit_read(&self, read: Read);
}

/// Is told of each read that was performed.
pub trait Fetched: Send + Sync + 'static {
    /// Called on a reader thread; must not block, and must not lose the notification.
    fn fetched(&self, group: GroupId);
}

/// The handle of the reader threads. They end when it is dropped.
pub struct Reader(mpsc::Sender<(Read, Instant)>);

impl Reader {
    /// Starts the threads. They do not keep the store open.
    pub fn start(
        store: Arc<dyn LogStore>,
        threads: usize,
        listener: Arc<dyn Fetched>,
    ) -> Result<Self, Error> {
        let (reads_tx, reads_rx) = mpsc::channel::<(Read, Instant)>();
        let reads_rx = Arc::new(Mutex::new(reads_rx));
        for _ in 0..threads {
            let store = Arc::downgrade(&store);
            let reads_rx = reads_rx.clone();
            let listener = listener.clone();
            let next = move || {
                reads_rx
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .recv()
            };
            let run = move || {
                while let Ok((read, submitted)) = next()
                    && let Some(store) = store.upgrade()
                {
                    let began = Instant::now();
                    read.perform(&*store, || began.elapsed() < READ_TIME_MAX);
                    METRICS.read.observe(submitted.elapsed());
                    listener.fetched(read.group);
                }
            };
            let spawned = std::thread::Builder::new()
                .name("log-reader".into())
                .spawn(run);
            spawned.map_err(|error| Error::Io(format!("no thread for the log reader: {error}")))?;
        }
        Ok(Self(reads_tx))
    }
}

impl SubmitRead for Reader {
    fn submit_read(&self, read: Read) {
        // Fails only if the store was closed, and then the node is shutting down.
        let _ = self.0.send((read, Instant::now()));
    }
}
