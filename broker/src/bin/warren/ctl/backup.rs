//! `backup` and `restore`: moves records between a node and a file, one at a time.
//!
//! A backup gets its name only when it is whole and synced. A restore reads the whole file before
//! it calls the node.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Seek as _};
use std::os::fd::AsFd as _;
use std::path::Path;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use warren_admin_api::{Cause, Failure};
use warren_ctl::Invocation;
use warren_proto::backup::record::Kind;

use self::file::Reader;

mod download;
mod file;
mod nodes;
mod restore;

/// Carries out the command, and returns its output.
pub(super) async fn run(invocation: &Invocation) -> Result<String, Failure> {
    let path = invocation.file();
    let restores = invocation.is("restore");
    let verifies = invocation.request().is_set("verify");
    let name = match path {
        Some(path) => path.display().to_string(),
        None if restores || verifies => "standard input".to_owned(),
        None => "standard output".to_owned(),
    };
    let job = Job { invocation, name };
    match invocation.request().parse("what")? {
        Some(call) => Box::pin(job.restore(path, &call)).await,
        _ if verifies => {
            let found = job.verify(open(path).map_err(|error| job.unusable(error))?)?;
            Ok(invocation.done(&[], &format!("{} is whole: {found}", job.name)))
        }
        _ => Box::pin(job.back_up(path)).await,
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
            None if io::stdout().is_terminal() => {
                return Err(failed(io::Error::other("it is a terminal")));
            }
            None => {
                let out = io::stdout().as_fd().try_clone_to_owned().map_err(failed)?;
                self.download(&File::from(out), false).await?;
                return Ok(String::new());
            }
            // A pipe or a device must not be replaced. It may be standard output, so nothing is
            // printed.
            Some(path) if path.exists() && !path.is_file() => {
                self.download(&File::create(path).map_err(failed)?, false)
                    .await?;
                return Ok(String::new());
            }
            Some(path) => {
                // A symbolic link stays one.
                let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
                let directory = path
                    .parent()
                    .filter(|parent| !parent.as_os_str().is_empty());
                let directory = directory.unwrap_or_else(|| Path::new("."));
                // Its mode is 0600, and it is deleted if the backup fails.
                let partial = tempfile::Builder::new()
                    .prefix("partial-backup-")
                    .tempfile_in(directory);
                let partial = partial.map_err(|error| failed(error.kind().into()))?;
                let copied = self.download(partial.as_file(), true).await?;
                partial.as_file().sync_all().map_err(failed)?;
                partial
                    .persist(&path)
                    .map_err(|error| failed(error.error))?;
                File::open(directory)
                    .and_then(|directory| directory.sync_all())
                    .map_err(failed)?;
                copied
            }
        };
        Ok(self
            .invocation
            .done(&[], &format!("Wrote {}: {copied}", self.name)))
    }

    /// Reads a whole backup. Returns what it holds.
    fn verify(&self, input: impl Read) -> Result<String, Failure> {
        let mut reader = Reader::new(input).map_err(|error| self.unusable(error))?;
        let mut progress = self.progress("Verifying");
        loop {
            let (kind, _) = reader.read().map_err(|error| self.unusable(error))?;
            if !progress.count(&kind) {
                return Err(self.unusable(file::Error::Foreign));
            }
            if matches!(kind, Kind::End(_)) {
                return Ok(progress.summary());
            }
        }
    }

    /// The bar is drawn only if standard error is a terminal.
    fn progress(&self, activity: &'static str) -> Progress {
        let bar = match self.invocation.shows_progress() {
            true => ProgressBar::no_length(),
            false => ProgressBar::hidden(),
        };
        let style = ProgressStyle::with_template(
            "{msg} {wide_bar} {human_pos}/{human_len} messages, {eta} left",
        );
        let bar = bar.with_style(style.expect("the template is valid"));
        Progress {
            bar: bar
                .with_message(activity)
                .with_finish(ProgressFinish::AndClear),
            queues: None,
            has_queue: false,
        }
    }

    fn unusable(&self, error: impl Into<file::Error>) -> Failure {
        Failure::new(Cause::Invalid, format!("{} {}", self.name, error.into()))
    }

    fn unwritable(&self, error: &io::Error) -> Failure {
        Failure::new(
            Cause::Invalid,
            format!("{} cannot be written: {error}", self.name),
        )
    }
}

/// Follows the records of a backup, and counts their messages.
struct Progress {
    bar: ProgressBar,
    /// The number of queues; `None` before the header.
    queues: Option<u64>,
    /// Whether a record has said to which queue the next part belongs.
    has_queue: bool,
}

impl Progress {
    /// Returns whether the record is in its place.
    fn count(&mut self, record: &Kind) -> bool {
        match (record, self.queues) {
            (Kind::Header(header), None) => {
                self.bar.set_length(
                    header
                        .queues
                        .iter()
                        .map(|queue| queue.messages)
                        .fold(0, u64::saturating_add),
                );
                self.queues = Some(header.queues.len() as u64);
                true
            }
            (Kind::Queue(position), Some(queues)) => {
                self.has_queue = u64::from(*position) < queues;
                self.has_queue
            }
            (Kind::Part(part), _) if self.has_queue => {
                self.bar.inc(part.count());
                true
            }
            (Kind::End(_), Some(_)) => true,
            _ => false,
        }
    }

    fn summary(&self) -> String {
        let found = summary(self.bar.position(), self.queues.unwrap_or(0));
        match self
            .bar
            .length()
            .unwrap_or(0)
            .saturating_sub(self.bar.position())
        {
            0 => found,
            missing => {
                format!("{found}, without {missing} whose queues were deleted during the backup")
            }
        }
    }
}

fn summary(messages: u64, queues: u64) -> String {
    let plural = |count| if count == 1 { "" } else { "s" };
    format!(
        "{messages} message{} in {queues} queue{}",
        plural(messages),
        plural(queues)
    )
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
    copied.map_err(|error| {
        io::Error::other(format!(
            "{error}, while it was copied to {}",
            directory.display()
        ))
    })
}

fn not_understood() -> Failure {
    Failure::new(
        Cause::Failed,
        "the tool does not understand the node's answer".to_owned(),
    )
}
