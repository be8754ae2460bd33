//! Files for messages of transient queues that do not fit into memory. The files have no names, so
//! the operating system removes them when the process ends.
//!
//! All queues of the node write to the same file. Disk space is freed by punching holes in it.
//!
//! On a busy disk, writing or punching a hole can take seconds. A paging thread does both, so that
//! queues do not wait for the disk. A message stays in memory until it is written. While the thread
//! is backlogged, queues that would page out more stop taking batches, which slows down their
//! publishers. A queue writes to the file itself only if too many messages wait to be written in
//! spite of that, or if the last write has failed.
//!
//! A small amount stays in the page cache, and is usually consumed before it reaches the disk. A
//! large amount is synced in short steps: the kernel would write it back in long bursts, and the
//! Raft log's syncs would wait behind them.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use bytes::Bytes;
use parking_lot::Mutex;
use warren_host::files;

/// The size at which a paging file is full and a new one is created. It is far below what file
/// systems allow.
const PAGING_FILE_BYTES_MAX: u64 = 64 << 30;
/// Replaces [`PAGING_FILE_BYTES_MAX`] if the file system cannot punch holes: a file then takes its
/// full space until its last message is gone.
const NON_SPARSE_FILE_BYTES_MAX: u64 = 16 << 20;
/// Entries are aligned to this block size, because only whole blocks can be freed as holes.
const DISK_BLOCK_BYTES: u64 = 4_096;
/// The paging thread counts as backlogged while this many bytes wait for it.
const BACKLOG_THRESHOLD_BYTES: usize = 8 << 20;
/// Writes are synced while the files hold more than this many bytes.
const SYNC_THRESHOLD_BYTES: u64 = 24 << 20;
/// The number of bytes that are written between two syncs.
const BYTES_BETWEEN_SYNCS: usize = 2 << 20;
/// The size limit for all messages that wait to be written, in bytes. Beyond it, a queue writes its
/// messages itself, which slows down its publishers.
const UNWRITTEN_BYTES_MAX: usize = 32 << 20;

/// The files to which a node's transient queues page out messages.
#[derive(Debug)]
pub(super) struct PagingFiles {
    dir: PathBuf,
    /// The file that new entries are written to. `None` before the first write.
    current_file: Mutex<Option<CurrentFile>>,
    shared: Arc<PagingState>,
    /// The paging thread's job queue. `None` if the thread could not be spawned.
    jobs_tx: OnceLock<Option<Sender<PagingJob>>>,
}

#[derive(Debug)]
struct CurrentFile {
    file: Arc<File>,
    /// Where the next entry starts.
    next_offset: u64,
}

/// State shared between the paging thread and the queues.
#[derive(Debug)]
struct PagingState {
    /// Whether the file system can punch holes. Assumed until an attempt fails.
    can_punch_holes: AtomicBool,
    /// The size of the messages that are in memory because they are not written yet, in bytes.
    unwritten_bytes: AtomicUsize,
    /// The size of the writes in the paging thread's job queue, in bytes.
    queued_write_bytes: AtomicUsize,
    /// The file space of all entries that were not freed, in bytes.
    used_file_bytes: AtomicU64,
    /// Whether the last write has failed. A queue then does the next write itself, so that it sees
    /// any error.
    has_last_write_failed: AtomicBool,
}

/// Work for the paging thread.
#[derive(Debug)]
enum PagingJob {
    /// Writes an entry to its file, and drops its copy in memory.
    Write(PagedEntry),
    /// Returns a range of a file to the file system.
    Free(FreeableRange),
    #[cfg(test)]
    Report(Sender<()>),
    #[cfg(test)]
    Pause(Receiver<()>),
}

/// A transient queue's entry that was moved to a paging file. Whoever holds it must pass its file
/// space to [`PagingFiles::free`] in the end.
#[derive(Debug)]
pub(super) struct PagedEntry {
    file: Arc<File>,
    file_offset: u64,
    len: usize,
    /// The entry's in-memory copy, kept until the entry is written to the file.
    unwritten_copy: Arc<Mutex<Option<DirtyEntry>>>,
}

/// An entry that is in memory because it is not written yet.
#[derive(Debug)]
struct DirtyEntry {
    bytes: Bytes,
    shared: Arc<PagingState>,
}

impl DirtyEntry {
    fn new(bytes: Bytes, shared: &Arc<PagingState>) -> Self {
        shared
            .unwritten_bytes
            .fetch_add(bytes.len(), Ordering::Relaxed);
        Self {
            bytes,
            shared: Arc::clone(shared),
        }
    }
}

impl Drop for DirtyEntry {
    fn drop(&mut self) {
        self.shared
            .unwritten_bytes
            .fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

/// A range of a paging file whose disk space can be freed.
#[derive(Debug)]
pub(super) struct FreeableRange {
    file: Arc<File>,
    start: u64,
    end: u64,
}

impl PagingFiles {
    /// Sets up paging in `dir`. No file is created before the first write.
    pub(super) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            current_file: Mutex::default(),
            shared: Arc::new(PagingState {
                can_punch_holes: AtomicBool::new(true),
                unwritten_bytes: AtomicUsize::new(0),
                queued_write_bytes: AtomicUsize::new(0),
                used_file_bytes: AtomicU64::new(0),
                has_last_write_failed: AtomicBool::new(false),
            }),
            jobs_tx: OnceLock::new(),
        }
    }

    /// Whether so much waits for the paging thread that an entry of `len` bytes should wait too. A
    /// short entry, such as a batch of acknowledgements, need not.
    pub(super) fn is_backlogged(&self, len: usize) -> bool {
        len as u64 > DISK_BLOCK_BYTES
            && self.shared.queued_write_bytes.load(Ordering::Relaxed) >= BACKLOG_THRESHOLD_BYTES
    }

    /// Moves an entry to a file. Usually the paging thread writes it later. If that thread is too
    /// far behind, or its last write has failed, the caller waits for the write.
    pub(super) fn page_out(&self, bytes: Bytes) -> io::Result<PagedEntry> {
        let len = bytes.len();
        let (file, file_offset) = self.reserve_file_space(len as u64)?;
        let paged = PagedEntry {
            file,
            file_offset,
            len,
            unwritten_copy: Arc::default(),
        };

        let shared = &self.shared;
        let is_full = shared.unwritten_bytes.load(Ordering::Relaxed) + len > UNWRITTEN_BYTES_MAX;
        if let Some(jobs) = self.job_sender()
            && !is_full
            && !shared.has_last_write_failed.load(Ordering::Relaxed)
        {
            *paged.unwritten_copy.lock() = Some(DirtyEntry::new(bytes, shared));
            shared.queued_write_bytes.fetch_add(len, Ordering::Relaxed);
            // Sending cannot fail: the thread runs as long as this sender exists.
            let _ = jobs.send(PagingJob::Write(paged.clone_for_paging_thread()));
        } else {
            paged.file.write_all_at(&bytes, file_offset)?;
            shared.has_last_write_failed.store(false, Ordering::Relaxed);
        }

        let space = (len as u64).next_multiple_of(DISK_BLOCK_BYTES);
        shared.used_file_bytes.fetch_add(space, Ordering::Relaxed);
        Ok(paged)
    }

    /// The job queue of the paging thread, which the first call starts. `None` if the thread could
    /// not be spawned.
    fn job_sender(&self) -> Option<&Sender<PagingJob>> {
        self.jobs_tx.get_or_init(|| self.spawn_thread()).as_ref()
    }

    fn spawn_thread(&self) -> Option<Sender<PagingJob>> {
        let (jobs_tx, jobs_rx) = channel();
        let shared = Arc::clone(&self.shared);
        let thread = std::thread::Builder::new().name("paging".to_owned());
        thread
            .spawn(move || shared.run_paging_thread(&jobs_rx))
            .ok()?;
        Some(jobs_tx)
    }

    /// Reserves room for `len` bytes, in a new file if the current one is full. Returns the file
    /// and the offset of that room.
    fn reserve_file_space(&self, len: u64) -> io::Result<(Arc<File>, u64)> {
        let file_len_max = if self.shared.can_punch_holes.load(Ordering::Relaxed) {
            PAGING_FILE_BYTES_MAX
        } else {
            NON_SPARSE_FILE_BYTES_MAX
        };
        let space = len.next_multiple_of(DISK_BLOCK_BYTES);

        let mut current = self.current_file.lock();
        if let Some(CurrentFile { file, next_offset }) = &mut *current
            && *next_offset < file_len_max
        {
            let start = *next_offset;
            *next_offset += space;
            return Ok((Arc::clone(file), start));
        }
        let file = Arc::new(tempfile::tempfile_in(&self.dir)?);
        *current = Some(CurrentFile {
            file: Arc::clone(&file),
            next_offset: space,
        });
        Ok((file, 0))
    }

    /// Frees the disk space of removed entries, on the paging thread if there is one.
    pub(super) fn free(&self, hole: FreeableRange) {
        self.shared
            .used_file_bytes
            .fetch_sub(hole.len(), Ordering::Relaxed);
        match self.job_sender() {
            Some(jobs) => {
                // Sending cannot fail: the thread runs as long as this sender exists.
                let _ = jobs.send(PagingJob::Free(hole));
            }
            None => self.shared.punch_hole(&hole),
        }
    }

    /// Waits until the paging thread has finished all jobs submitted so far.
    #[cfg(test)]
    pub(super) fn settle(&self) {
        let (done_tx, done) = channel();
        let jobs = self.job_sender().expect("there is a thread");
        jobs.send(PagingJob::Report(done_tx))
            .expect("the thread runs");
        done.recv().expect("the thread runs");
    }

    /// Stops the paging thread, as a slow disk would, until the returned sender is dropped.
    #[cfg(test)]
    pub(super) fn pause(&self) -> Sender<()> {
        let (resume_tx, resume) = channel();
        let jobs = self.job_sender().expect("there is a thread");
        jobs.send(PagingJob::Pause(resume))
            .expect("the thread runs");
        resume_tx
    }

    /// Removes all that was paged out from the page cache.
    #[cfg(test)]
    pub(super) fn evict(&self) {
        self.settle();
        let (file, _) = self.reserve_file_space(0).expect("there is a file");
        file.sync_data().expect("the disk works");
        files::evict_from_page_cache(&file);
    }

    /// The file space that was not freed, in bytes.
    #[cfg(test)]
    pub(super) fn used(&self) -> u64 {
        self.shared.used_file_bytes.load(Ordering::Relaxed)
    }
}

impl PagingState {
    /// The paging thread's main loop.
    fn run_paging_thread(&self, jobs: &Receiver<PagingJob>) {
        let mut unsynced_bytes = 0;
        for job in jobs {
            match job {
                PagingJob::Write(paged) => {
                    self.write(&paged);
                    self.queued_write_bytes
                        .fetch_sub(paged.len, Ordering::Relaxed);
                    unsynced_bytes += paged.len;
                    let are_files_large =
                        self.used_file_bytes.load(Ordering::Relaxed) > SYNC_THRESHOLD_BYTES;
                    if are_files_large && unsynced_bytes >= BYTES_BETWEEN_SYNCS {
                        unsynced_bytes = 0;
                        self.sync(&paged.file);
                    }
                }
                PagingJob::Free(hole) => self.punch_hole(&hole),
                #[cfg(test)]
                PagingJob::Report(done) => {
                    let _ = done.send(());
                }
                #[cfg(test)]
                PagingJob::Pause(resume) => {
                    let _ = resume.recv();
                }
            }
        }
    }

    /// Writes an entry to its file, and drops its copy in memory. If the write fails, the entry
    /// stays in memory, and goes on counting as unwritten.
    fn write(&self, paged: &PagedEntry) {
        // If this thread holds the only reference, the queue has dropped the entry and the write
        // can be skipped.
        let is_gone = Arc::strong_count(&paged.unwritten_copy) == 1;
        if is_gone {
            return;
        }
        // The lock is not held during the write, so that the queue can read the entry meanwhile.
        let Some(bytes) = paged.unwritten_bytes() else {
            return;
        };

        if let Err(error) = paged.file.write_all_at(&bytes, paged.file_offset) {
            let had_failed = self.has_last_write_failed.swap(true, Ordering::Relaxed);
            if !had_failed {
                tracing::warn!(
                    %error,
                    "messages of transient queues stay in memory: they cannot be written to a file"
                );
            }
            return;
        }
        *paged.unwritten_copy.lock() = None;
    }

    /// Syncs a paging file, and logs the first failure of a series.
    fn sync(&self, file: &File) {
        let Err(error) = file.sync_data() else {
            return;
        };
        let had_failed = self.has_last_write_failed.swap(true, Ordering::Relaxed);
        if !had_failed {
            tracing::error!(
                %error,
                "paged messages of transient queues may be damaged: their file cannot be synced"
            );
        }
    }

    /// Returns a range of a file to the file system, or records that it cannot punch holes.
    fn punch_hole(&self, hole: &FreeableRange) {
        let result = files::punch_hole(&hole.file, hole.start, hole.len());
        if result.is_err() {
            self.can_punch_holes.store(false, Ordering::Relaxed);
        }
    }
}

impl PagedEntry {
    /// A second reference to the entry, for the paging thread. `PagedEntry` is not `Clone`, because
    /// its file space must be freed only once.
    fn clone_for_paging_thread(&self) -> Self {
        Self {
            file: Arc::clone(&self.file),
            file_offset: self.file_offset,
            len: self.len,
            unwritten_copy: Arc::clone(&self.unwritten_copy),
        }
    }

    /// The entry's bytes, if they are not in the file yet.
    fn unwritten_bytes(&self) -> Option<Bytes> {
        let unwritten = self.unwritten_copy.lock();
        unwritten.as_ref().map(|entry| entry.bytes.clone())
    }

    /// Reads the entry. Without `may_wait`, an entry that is not in the page cache is pending, and
    /// the kernel fetches it.
    pub(super) fn read(&self, mut may_wait: bool) -> Poll<io::Result<Bytes>> {
        if let Some(bytes) = self.unwritten_bytes() {
            return Poll::Ready(Ok(bytes));
        }

        let mut bytes = vec![0; self.len];
        let cached_len = match files::read_from_page_cache(&self.file, &mut bytes, self.file_offset)
        {
            Ok(len) => len,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
            // The file system cannot tell what is cached, so the read has to wait.
            Err(_) => {
                may_wait = true;
                0
            }
        };

        let missing = &mut bytes[cached_len..];
        let missing_start = self.file_offset + cached_len as u64;
        if !may_wait && !missing.is_empty() {
            let prefetch =
                files::prefetch_into_page_cache(&self.file, missing_start, missing.len() as u64);
            if prefetch.is_ok() {
                return Poll::Pending;
            }
        }
        self.file.read_exact_at(missing, missing_start)?;
        Poll::Ready(Ok(bytes.into()))
    }
}

impl FreeableRange {
    /// The file space of an entry that is no longer needed, in whole blocks.
    pub(super) fn new(paged: PagedEntry) -> Self {
        let end = paged.file_offset + (paged.len as u64).next_multiple_of(DISK_BLOCK_BYTES);
        Self {
            file: paged.file,
            start: paged.file_offset,
            end,
        }
    }

    fn len(&self) -> u64 {
        self.end - self.start
    }

    /// Merges `next` into this hole if it directly follows in the same file; otherwise returns it
    /// as the error.
    pub(super) fn try_merge(&mut self, next: Self) -> Result<(), Self> {
        if next.start == self.end && Arc::ptr_eq(&self.file, &next.file) {
            self.end = next.end;
            Ok(())
        } else {
            Err(next)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn read(paged: &PagedEntry) -> io::Result<Bytes> {
        let Poll::Ready(read) = paged.read(true) else {
            panic!("the read may wait")
        };
        read
    }

    #[test]
    fn what_is_freed_takes_no_space_where_files_have_holes() {
        let files = PagingFiles::new(std::env::temp_dir());
        let write = |byte: u8| files.page_out(vec![byte; 100_000].into()).expect("a file");
        let first = write(1);
        let paged = (2..100).map(write).collect::<Vec<_>>();
        let last = write(100);
        let space = || {
            files.settle();
            first.file.metadata().expect("an open file").blocks() * 512
        };
        let before = space();
        for paged in paged {
            files.free(FreeableRange::new(paged));
        }
        if files.shared.can_punch_holes.load(Ordering::Relaxed) {
            assert!(space() + 9_000_000 < before, "{before}, then {}", space());
        }
        assert!(first.unwritten_bytes().is_none(), "it is in the file");
        assert_eq!(read(&first).expect("readable"), [1; 100_000][..]);
        assert_eq!(read(&last).expect("readable"), [100; 100_000][..]);
    }

    #[test]
    fn without_holes_a_full_file_is_followed_by_another() {
        let files = PagingFiles::new(std::env::temp_dir());
        files.shared.can_punch_holes.store(false, Ordering::Relaxed);
        let first = files
            .page_out(vec![1; NON_SPARSE_FILE_BYTES_MAX as usize].into())
            .expect("a file");
        let second = files.page_out(vec![2; 10].into()).expect("a file");
        assert!(!Arc::ptr_eq(&first.file, &second.file));
        let file = Arc::downgrade(&first.file);
        files.settle();
        drop(first);
        assert!(
            file.upgrade().is_none(),
            "it is closed, and thereby deleted"
        );
    }

    #[test]
    fn an_entry_can_be_read_before_it_is_written() {
        let files = PagingFiles::new(std::env::temp_dir());
        let all: Vec<PagedEntry> = (0..200)
            .map(|byte| files.page_out(vec![byte; 300_000].into()).expect("a file"))
            .collect();
        for (paged, byte) in all.iter().zip(0..) {
            assert_eq!(read(paged).expect("readable"), vec![byte; 300_000]);
        }
        files.settle();
        assert_eq!(files.shared.unwritten_bytes.load(Ordering::Relaxed), 0);
        for (paged, byte) in all.iter().zip(0..) {
            assert!(paged.unwritten_bytes().is_none());
            assert_eq!(read(paged).expect("readable"), vec![byte; 300_000]);
        }
    }

    #[test]
    fn holes_beside_each_other_become_one() {
        let files = PagingFiles::new(std::env::temp_dir());
        let hole = || FreeableRange::new(files.page_out(vec![1; 5_000].into()).expect("a file"));
        let mut first = hole();
        let second = hole();
        let third = hole();
        let third = first
            .try_merge(third)
            .expect_err("the second is between them");
        first.try_merge(second).expect("it follows");
        first.try_merge(third).expect("now it follows");
        assert_eq!((first.start, first.end), (0, 3 * 8_192));
    }
}
