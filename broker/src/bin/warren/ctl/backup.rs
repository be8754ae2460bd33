//! `backup` and `restore`: moves records between a node and a file, one at a time.
//!
//! A backup file gets its final name only when it is whole and synced. A restore reads the whole
//! file before it calls the node.
//!
//! A backup is a header that lists the queues, and then for each queue a record that names it and
//! *parts*, which are records with its messages.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Seek as _};
use std::os::fd::AsFd as _;
use std::path::Path;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use warren_api::{Cause, Failure};
use warren_ctl::{Invocation, Procedure};
use warren_proto::backup::record::Kind;

use self::download::Destination;
use self::file::Reader;

mod download;
mod file;
mod nodes;
mod restore;

/// Carries out the command, and returns its output.
pub(super) async fn run(invocation: &Invocation) -> Result<String, Failure> {
    let path = invocation.file();
    let is_restore = matches!(invocation.procedure(), Procedure::Restore(_));
    let only_verifies = matches!(invocation.procedure(), Procedure::VerifyBackup);
    let file_name = match path {
        Some(path) => path.display().to_string(),
        None if is_restore || only_verifies => "standard input".to_owned(),
        None => "standard output".to_owned(),
    };
    let job = BackupJob {
        invocation,
        file_name,
    };

    if let Procedure::Restore(restore_call) = invocation.procedure() {
        return Box::pin(job.restore(path, restore_call)).await;
    }
    if only_verifies {
        let input = open_file_or_stdin(path).map_err(|error| job.read_failure(error))?;
        let contents = job.verify(input)?;
        return Ok(invocation.done(&[], &format!("{} is whole: {contents}", job.file_name)));
    }
    Box::pin(job.back_up(path)).await
}

/// One backup, verification or restore of a file.
struct BackupJob<'a> {
    invocation: &'a Invocation,
    /// The file's name, for messages.
    file_name: String,
}

impl BackupJob<'_> {
    /// Writes a backup to `path`, or else to standard output. Returns the text for the operator.
    async fn back_up(&self, path: Option<&Path>) -> Result<String, Failure> {
        let write_failure = |error| self.write_failure(&error);
        let stream = match path {
            None if io::stdout().is_terminal() => {
                return Err(write_failure(io::Error::other("it is a terminal")));
            }
            None => {
                let stdout = io::stdout().as_fd().try_clone_to_owned();
                File::from(stdout.map_err(write_failure)?)
            }
            // A pipe or a device must not be replaced.
            Some(path) if path.exists() && !path.is_file() => {
                File::create(path).map_err(write_failure)?
            }
            Some(path) => return self.back_up_to_file(path).await,
        };

        self.download(&stream, Destination::Stream).await?;
        // The stream may be standard output, so nothing is printed.
        Ok(String::new())
    }

    /// Writes a backup to a temporary file, syncs it, and only then renames it to `path`.
    async fn back_up_to_file(&self, path: &Path) -> Result<String, Failure> {
        let write_failure = |error| self.write_failure(&error);
        // If `path` is a symbolic link, replace its target and not the link.
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let directory = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };

        // The temporary file has the mode 0600, and is deleted if the backup fails.
        let temporary = tempfile::Builder::new()
            .prefix("partial-backup-")
            .tempfile_in(directory)
            .map_err(|error| write_failure(error.kind().into()))?;
        let contents = self
            .download(temporary.as_file(), Destination::TemporaryFile)
            .await?;

        temporary.as_file().sync_all().map_err(write_failure)?;
        temporary
            .persist(&path)
            .map_err(|error| write_failure(error.error))?;
        let directory_handle = File::open(directory).map_err(write_failure)?;
        directory_handle.sync_all().map_err(write_failure)?;

        let text = format!("Wrote {}: {contents}", self.file_name);
        Ok(self.invocation.done(&[], &text))
    }

    /// Reads a whole backup, and checks its checksums and the order of its records. Returns a
    /// summary of its contents.
    fn verify(&self, input: impl Read) -> Result<String, Failure> {
        let mut reader = Reader::new(input).map_err(|error| self.read_failure(error))?;
        let mut progress = self.new_progress_bar("Verifying");
        loop {
            let (kind, _) = reader
                .read_record()
                .map_err(|error| self.read_failure(error))?;
            progress
                .check_and_count_record(&kind)
                .map_err(|MisplacedRecord| self.read_failure(file::Error::NotABackup))?;
            if matches!(kind, Kind::End(_)) {
                return Ok(progress.summary());
            }
        }
    }

    /// Creates a progress bar with the label `activity`. It is drawn only if standard error is a
    /// terminal.
    fn new_progress_bar(&self, activity: &'static str) -> BackupProgress {
        let bar = if self.invocation.shows_progress() {
            ProgressBar::no_length()
        } else {
            ProgressBar::hidden()
        };
        let template = "{msg} {wide_bar} {human_pos}/{human_len} messages, {eta} left";
        let style = ProgressStyle::with_template(template).expect("the template is valid");
        BackupProgress {
            bar: bar
                .with_style(style)
                .with_message(activity)
                .with_finish(ProgressFinish::AndClear),
            queue_count: None,
            has_current_queue: false,
        }
    }

    /// The failure for a backup file that cannot be read, or is not valid.
    fn read_failure(&self, error: impl Into<file::Error>) -> Failure {
        Failure::new(
            Cause::Invalid,
            format!("{} {}", self.file_name, error.into()),
        )
    }

    /// The failure for a backup file that cannot be written.
    fn write_failure(&self, error: &io::Error) -> Failure {
        let text = format!("{} cannot be written: {error}", self.file_name);
        Failure::new(Cause::Invalid, text)
    }
}

/// Follows the records of a backup, checks their order, and counts their messages.
struct BackupProgress {
    bar: ProgressBar,
    /// The number of queues; `None` before the header.
    queue_count: Option<u64>,
    /// Whether a record has said to which queue the following messages belong.
    has_current_queue: bool,
}

/// A record is not valid at its position in the backup.
struct MisplacedRecord;

impl BackupProgress {
    /// Checks the position of the backup's next record, and counts its messages. The header must
    /// come first, and a record with messages must follow one that names one of the header's
    /// queues.
    fn check_and_count_record(&mut self, record: &Kind) -> Result<(), MisplacedRecord> {
        match (record, self.queue_count) {
            (Kind::Header(header), None) => {
                let counts = header.queues.iter().map(|queue| queue.messages);
                self.bar.set_length(counts.fold(0, u64::saturating_add));
                self.queue_count = Some(header.queues.len() as u64);
            }
            (Kind::Queue(position), Some(queues)) => {
                self.has_current_queue = u64::from(*position) < queues;
                if !self.has_current_queue {
                    return Err(MisplacedRecord);
                }
            }
            (Kind::Part(part), _) if self.has_current_queue => self.bar.inc(part.message_count()),
            (Kind::End(_), Some(_)) => {}
            _ => return Err(MisplacedRecord),
        }
        Ok(())
    }

    /// Says how many messages and queues were counted, and how many of the messages that the header
    /// has announced are missing.
    fn summary(&self) -> String {
        let messages = self.bar.position();
        let text = format_counts(messages, self.queue_count.unwrap_or(0));
        let missing = self.bar.length().unwrap_or(0).saturating_sub(messages);
        if missing == 0 {
            text
        } else {
            format!("{text}, without {missing} whose queues were deleted during the backup")
        }
    }
}

/// Formats a text such as "3 messages in 1 queue".
fn format_counts(messages: u64, queues: u64) -> String {
    let plural = |count| if count == 1 { "" } else { "s" };
    format!(
        "{messages} message{} in {queues} queue{}",
        plural(messages),
        plural(queues)
    )
}

/// Opens a file, or standard input.
fn open_file_or_stdin(path: Option<&Path>) -> io::Result<File> {
    match path {
        Some(path) => File::open(path),
        None => Ok(io::stdin().as_fd().try_clone_to_owned()?.into()),
    }
}

/// Copies the content of a pipe to a temporary file without a name, so that it can be read twice.
fn copy_to_file_if_pipe(mut input: File) -> io::Result<File> {
    if input.metadata()?.is_file() {
        return Ok(input);
    }
    let directory = std::env::temp_dir();
    let copied = tempfile::tempfile_in(&directory).and_then(|mut copy| {
        io::copy(&mut input, &mut copy)?;
        copy.rewind().map(|()| copy)
    });
    copied.map_err(|error| {
        io::Error::other(format!(
            "{error}, while it was copied to {}",
            directory.display()
        ))
    })
}

/// The failure for an answer of a node that does not have the expected format.
fn malformed_answer_failure() -> Failure {
    Failure::new(
        Cause::Failed,
        "the tool does not understand the node's answer".to_owned(),
    )
}
