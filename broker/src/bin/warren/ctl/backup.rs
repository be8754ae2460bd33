//! `backup` and `restore`: moves records between a node and a file, one at a time.
//!
//! A backup gets its name only when it is whole and synced. A restore reads the whole file before it calls the node.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Seek as _, Write};
use std::os::fd::AsFd as _;
use std::path::Path;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::time::timeout;
use warren_admin_api::{BACKUP_AGAIN, Request, RestoreCall, RestoredRow, status};
use warren_broker::process::terminated;
use warren_cluster::transport::{AdminItem, AdminRows};
use warren_ctl::{BackupFile, Failure, Invocation};
use warren_proto::backup::{Queue, Role, record::Kind};

use self::file::{Reader, Writer};
use super::{connect, find_node, refused};

mod file;

/// How often a backup to a file is tried while leaders change. Each attempt may copy almost everything.
const ATTEMPTS_MAX: u32 = 5;

/// Carries out the command, and returns its output.
pub(super) async fn run(invocation: &Invocation, file: &BackupFile) -> Result<String, Failure> {
    let path = file.path.as_deref();
    let restores = matches!(invocation.request(), Request::Restore(_));
    let name = match path {
        Some(path) => path.display().to_string(),
        None if restores || file.verifies => "standard input".to_owned(),
        None => "standard output".to_owned(),
    };
    let job = Job { invocation, name };
    match invocation.request() {
        Request::Restore(call) => job.restore(path, call).await,
        _ if file.verifies => {
            let found = job.verify(open(path).map_err(|error| job.unusable(error))?)?;
            Ok(invocation.done(&[], &format!("{} is whole: {found}", job.name)))
        }
        _ => job.back_up(path).await,
    }
}

struct Job<'a> {
    invocation: &'a Invocation,
    /// The file's name, for messages.
    name: String,
}

impl Job<'_> {
    async fn back_up(&self, path: Option<&Path>) -> Result<String, Failure> {
        let failed = |error| self.unwritable(&error);
        let copied = match path {
            None if io::stdout().is_terminal() => return Err(failed(io::Error::other("it is a terminal"))),
            None => {
                let out = io::stdout().as_fd().try_clone_to_owned().map_err(failed)?;
                self.download(File::from(out)).await?;
                return Ok(String::new());
            }
            // A pipe or a device must not be replaced. It may be standard output, so nothing is printed.
            Some(path) if path.exists() && !path.is_file() => {
                self.download(File::create(path).map_err(failed)?).await?;
                return Ok(String::new());
            }
            Some(path) => {
                // A symbolic link stays one.
                let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
                let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
                let directory = directory.unwrap_or_else(|| Path::new("."));
                // Its mode is 0600, and it is deleted if the backup fails.
                let partial = tempfile::Builder::new().prefix("partial-backup-").tempfile_in(directory);
                let partial = partial.map_err(|error| failed(error.kind().into()))?;
                let copied = tokio::select! {
                    copied = self.download_with_retries(partial.as_file()) => copied?,
                    Ok(()) = terminated() => return Err(failed(io::ErrorKind::Interrupted.into())),
                };
                partial.as_file().sync_all().map_err(failed)?;
                partial.persist(&path).map_err(|error| failed(error.error))?;
                File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed)?;
                copied
            }
        };
        Ok(self.invocation.done(&[], &format!("Wrote {}: {copied}", self.name)))
    }

    /// Starts again if a leader changes, as it does when it meets damage and repairs its log. All queues are copied again,
    /// because a message may have moved from that queue to one that was copied already.
    async fn download_with_retries(&self, mut file: &File) -> Result<String, Failure> {
        for _ in 1..ATTEMPTS_MAX {
            match self.download(file).await {
                Err(Failure::Refused { text, .. }) if text.ends_with(BACKUP_AGAIN) => {
                    file.set_len(0).and_then(|()| file.rewind()).map_err(|error| self.unwritable(&error))?;
                }
                ended => return ended,
            }
        }
        self.download(file).await
    }

    /// Writes the node's records to `out`. Returns what they hold.
    async fn download(&self, out: impl Write) -> Result<String, Failure> {
        let mut node = self.call().await?;
        let mut writer = Writer::new(out).map_err(|error| self.unwritable(&error))?;
        let mut progress = self.progress("Copying");
        loop {
            let AdminItem::Data(record) = self.receive(&mut node).await? else {
                return Err(not_understood());
            };
            let kind = file::decode(&record).ok_or_else(not_understood)?;
            writer.write(&record).map_err(|error| self.unwritable(&error))?;
            if !progress.count(&kind, &RestoreCall::default()) {
                return Err(not_understood());
            }
            if matches!(kind, Kind::End(_)) {
                return Ok(progress.summary());
            }
        }
    }

    /// Reads a whole backup. Returns what it holds.
    fn verify(&self, input: impl Read) -> Result<String, Failure> {
        let mut reader = Reader::new(input).map_err(|error| self.unusable(error))?;
        let mut progress = self.progress("Verifying");
        loop {
            let (kind, _) = reader.read().map_err(|error| self.unusable(error))?;
            if !progress.count(&kind, &RestoreCall::default()) {
                return Err(self.unusable(file::Error::Foreign));
            }
            if matches!(kind, Kind::End(_)) {
                return Ok(progress.summary());
            }
        }
    }

    async fn restore(&self, path: Option<&Path>, call: &RestoreCall) -> Result<String, Failure> {
        let mut input = open(path).and_then(rereadable).map_err(|error| self.unusable(error))?;
        self.verify(&input)?;
        input.rewind().map_err(|error| self.unusable(error))?;
        let mut reader = Reader::new(input).map_err(|error| self.unusable(error))?;
        let mut node = self.call().await?;
        let mut progress = self.progress("Restoring");
        loop {
            let (kind, record) = reader.read().map_err(|error| self.unusable(error))?;
            if !progress.count(&kind, call) {
                continue;
            }
            let sent = timeout(self.invocation.timeout, node.send_data(record)).await;
            sent.map_err(|_| Failure::TimedOut)?;
            let answer = self.receive(&mut node).await.map_err(|failure| match failure {
                Failure::Unreachable(why) => Failure::Unreachable(format!("{why}. The restore may be incomplete")),
                other => other,
            });
            if let (AdminItem::Row(row), Kind::End(_)) = (answer?, kind) {
                let row: RestoredRow = serde_json::from_str(&row).map_err(|_| not_understood())?;
                let message = format!("Restored {}", summary(row.messages, row.queues));
                return Ok(self.invocation.done(&row.notes, &message));
            }
        }
    }

    async fn call(&self) -> Result<AdminRows, Failure> {
        let invocation = self.invocation;
        let called = async { connect(invocation, &find_node(invocation).await?, invocation.request()).await };
        timeout(invocation.timeout, called).await.map_err(|_| Failure::TimedOut)?
    }

    /// The timeout applies to each item, since the whole may take hours.
    async fn receive(&self, node: &mut AdminRows) -> Result<AdminItem, Failure> {
        let item = timeout(self.invocation.timeout, node.next_item()).await;
        let item = item.map_err(|_| Failure::TimedOut)?.ok_or_else(not_understood)?;
        item.map_err(|error| refused(&error))
    }

    /// The bar is drawn only if standard error is a terminal.
    fn progress(&self, activity: &'static str) -> Progress {
        let bar = match self.invocation.shows_progress() {
            true => ProgressBar::no_length(),
            false => ProgressBar::hidden(),
        };
        let style = ProgressStyle::with_template("{msg} {wide_bar} {human_pos}/{human_len} messages, {eta} left");
        let bar = bar.with_style(style.expect("the template is valid"));
        Progress {
            bar: bar.with_message(activity).with_finish(ProgressFinish::AndClear),
            queues: None,
            is_selected: false,
        }
    }

    fn unusable(&self, error: impl Into<file::Error>) -> Failure {
        let (status, text) = (status::DATA, format!("{} {}", self.name, error.into()));
        Failure::Refused { status, text }
    }

    fn unwritable(&self, error: &io::Error) -> Failure {
        let (status, text) = (status::DATA, format!("{} cannot be written: {error}", self.name));
        Failure::Refused { status, text }
    }
}

/// Follows the records of a backup, and counts their messages.
struct Progress {
    bar: ProgressBar,
    /// Whether each queue of the header is selected; `None` before the header.
    queues: Option<Vec<bool>>,
    /// Whether the queue is selected to which the next part belongs.
    is_selected: bool,
}

impl Progress {
    /// Returns whether the record is in its place, and `call` selects it.
    fn count(&mut self, record: &Kind, call: &RestoreCall) -> bool {
        match (record, &self.queues) {
            (Kind::Header(header), None) => {
                let selects = |queue: &Queue| call.selects(&queue.vhost, &queue.name, queue.role() > Role::Queue);
                let selected = header.queues.iter().filter(|queue| selects(queue));
                self.bar.set_length(selected.map(|queue| queue.messages).fold(0, u64::saturating_add));
                self.queues = Some(header.queues.iter().map(selects).collect());
                true
            }
            (Kind::Queue(position), Some(queues)) => {
                self.is_selected = queues.get(*position as usize) == Some(&true);
                self.is_selected
            }
            (Kind::Part(part), _) if self.is_selected => {
                self.bar.inc(part.messages.len() as u64);
                true
            }
            (Kind::End(_), Some(_)) => true,
            _ => false,
        }
    }

    fn summary(&self) -> String {
        let found = summary(self.bar.position(), self.queues.as_ref().map_or(0, Vec::len) as u64);
        match self.bar.length().unwrap_or(0).saturating_sub(self.bar.position()) {
            0 => found,
            missing => format!("{found}, without {missing} whose queues were deleted during the backup"),
        }
    }
}

fn summary(messages: u64, queues: u64) -> String {
    let plural = |count| if count == 1 { "" } else { "s" };
    format!("{messages} message{} in {queues} queue{}", plural(messages), plural(queues))
}

/// Opens a file, or standard input.
fn open(path: Option<&Path>) -> io::Result<File> {
    match path {
        Some(path) => File::open(path),
        None => Ok(io::stdin().as_fd().try_clone_to_owned()?.into()),
    }
}

/// Copies the content of a pipe to a temporary file without a name, so that it can be read twice.
fn rereadable(mut input: File) -> io::Result<File> {
    if input.metadata()?.is_file() {
        return Ok(input);
    }
    let directory = std::env::temp_dir();
    let copied = tempfile::tempfile_in(&directory).and_then(|mut copy| {
        io::copy(&mut input, &mut copy)?;
        copy.rewind().map(|()| copy)
    });
    copied.map_err(|error| io::Error::other(format!("{error}, while it was copied to {}", directory.display())))
}

fn not_understood() -> Failure {
    let (status, text) = (status::SOFTWARE, "the tool does not understand the node's answer".to_owned());
    Failure::Refused { status, text }
}
