//! Keeps the audit trail on this node's disk, as one JSON document per line.
//!
//! A thread of its own copies the history to the file, so nobody waits for the disk. If the disk
//! hangs or is full, the records stay in memory and on the other nodes. The file is rewritten from
//! the history at the start, after an error, and when it has grown too large.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use warren_directory::events::audit::AuditRecord;
use warren_directory::events::history::History;
use warren_directory::reset::AUDIT_DIR;

const FILE_NAME: &str = "records.jsonl";
/// The size at which the file is rewritten: three times the history's bound.
const FILE_BYTES_MAX: usize = 12 << 20;
/// How long a written record may wait for its sync. The end of the process does not lose it.
const SYNC_DELAY: Duration = Duration::from_secs(1);
/// The pause after a write, in which a flood's records collect.
const WRITE_PAUSE: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_secs(10);

pub(super) fn start(data_dir: &Path, history: Arc<History>) {
    let journal = Journal {
        dir: data_dir.join(AUDIT_DIR),
        history,
        is_loaded: false,
        is_failing: false,
    };
    let run = move || {
        tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .expect("a runtime without IO needs no resources")
            .block_on(journal.run());
    };
    if let Err(error) = std::thread::Builder::new().name("audit".into()).spawn(run) {
        tracing::error!(%error, "the audit trail is not written to the disk");
    }
}

struct Journal {
    dir: PathBuf,
    history: Arc<History>,
    /// Whether the history has the records of earlier processes. Until then the file is not touched.
    is_loaded: bool,
    /// Whether an error was logged, and no write has succeeded since.
    is_failing: bool,
}

/// The file, while records are appended to it.
struct OpenFile {
    file: File,
    len: usize,
    /// The position of the last record in the file.
    position: u64,
}

impl Journal {
    async fn run(mut self) {
        loop {
            let Err(error) = self.write_one_file().await else {
                continue;
            };
            if !self.is_failing {
                self.is_failing = true;
                let dir = self.dir.display();
                tracing::warn!(%error, %dir, "the audit trail cannot be kept on this node's disk");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Replaces the file with one that has the whole history, and appends to that until it is full.
    async fn write_one_file(&mut self) -> io::Result<()> {
        if !self.is_loaded {
            self.load()?;
            self.is_loaded = true;
        }
        let mut position_rx = self.history.watch_position();
        // The watch cannot close while `self` holds the history.
        let _ = position_rx.wait_for(|position| *position > 0).await;

        let mut open = self.replace_file()?;
        self.is_failing = false;
        // The file may take new records even if its first ones are unusually large.
        let len_max = FILE_BYTES_MAX.max(open.len + open.len / 2);

        let mut sync_at = None;
        while open.len < len_max {
            if let Some(deadline) = sync_at {
                let _ = timeout_at(deadline, position_rx.changed()).await;
            } else {
                let _ = position_rx.changed().await;
            }
            open.append(&self.history)?;

            let now = Instant::now();
            if now >= *sync_at.get_or_insert(now + SYNC_DELAY) {
                open.file.sync_data()?;
                sync_at = None;
            }
            sleep(WRITE_PAUSE).await;
        }
        Ok(())
    }

    fn load(&self) -> io::Result<()> {
        let file = match File::open(self.dir.join(FILE_NAME)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error),
        };

        let mut damaged_lines = 0;
        for line in BufReader::new(file).split(b'\n') {
            match serde_json::from_slice::<AuditRecord>(&line?) {
                // Every field has a default, so any object would do as a record.
                Ok(record) if !record.operation.is_empty() => self.history.keep(record),
                _ => damaged_lines += 1,
            }
        }
        if damaged_lines > 0 {
            tracing::warn!(damaged_lines, "a part of the audit trail cannot be read");
        }
        Ok(())
    }

    fn replace_file(&self) -> io::Result<OpenFile> {
        // The data directory is not created again if it has vanished.
        if !self.dir.exists() {
            fs::create_dir(&self.dir)?;
        }
        let new_path = self.dir.join(format!("{FILE_NAME}.new"));
        let mut open = OpenFile {
            file: File::create(&new_path)?,
            len: 0,
            position: 0,
        };
        if let Err(error) = open.append(&self.history) {
            // A full disk needs the room. If this fails too, the next attempt truncates the file.
            let _ = fs::remove_file(&new_path);
            return Err(error);
        }

        open.file.sync_data()?;
        fs::rename(&new_path, self.dir.join(FILE_NAME))?;
        File::open(&self.dir)?.sync_all()?;
        Ok(open)
    }
}

impl OpenFile {
    /// Writes the records that the file lacks.
    fn append(&mut self, history: &History) -> io::Result<()> {
        let mut lines = Vec::new();
        for kept in history.records_after(self.position) {
            serde_json::to_writer(&mut lines, &*kept.record)?;
            lines.push(b'\n');
            self.position = kept.position;
        }
        self.len += lines.len();
        self.file.write_all(&lines)
    }
}
