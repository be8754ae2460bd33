//! What the tool does for a command, apart from its request and its texts.

use std::path::PathBuf;
use std::time::Duration;

use warren_api::Cause;
use warren_operations::backup::restore::RestoreCall;

use crate::format::{Columns, Style};
use crate::{Exit, PluginCommand, Scan};

/// The default for `--timeout`.
pub(crate) const TIMEOUT_S: u64 = 60;
/// The default for `--timeout` of commands that wait for a restart or for the cluster.
pub(crate) const LONG_TIMEOUT_S: u64 = 300;

/// The properties of a command. Its entry sets them, and may adapt them to the arguments.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) procedure: Procedure,
    pub(crate) style: Style,
    pub(crate) columns: Columns,
    /// Whether to retry while the node is unreachable or not ready.
    pub(crate) waits: bool,
    /// Whether the command is a health check, which has the same exit status for a node that is
    /// starting or stopped as for one that is unhealthy.
    pub(crate) is_health_check: bool,
    /// Whether the node answers `--dry-run`. Otherwise that option only prints the banner.
    pub(crate) sends_dry_run: bool,
    /// The default for `--timeout`.
    pub(crate) timeout_s: u64,
    /// The password is missing on the command line and has to be read from standard input.
    pub(crate) asks_password: bool,
    /// The cause of the failure if standard input has no password either.
    pub(crate) missing_password_cause: Cause,
    /// The argument `FILE`; `None`: standard input or standard output.
    pub(crate) file: Option<PathBuf>,
}

/// The steps that carry out a command.
#[derive(Clone, Debug)]
pub enum Procedure {
    /// Sends the request, and prints the answer.
    Call,
    /// Sends a request for which the node's process restarts, and repeats it until it succeeds.
    Restart,
    /// Joins the cluster of the node `existing`. A running process restarts for that. If the local
    /// node has no process, the tool joins on its behalf.
    Join {
        existing: String,
    },
    /// Removes a node from the cluster. If that is stuck, asks the node to leave by itself.
    Forget {
        node: String,
    },
    /// Ends the node's process.
    Stop {
        awaits_exit: bool,
        /// Whether an unreachable node counts as stopped.
        is_idempotent: bool,
    },
    /// Works on the data of the stopped local node.
    ForcedRecovery {
        survivors: Vec<String>,
        accepts_loss: bool,
    },
    /// Asks for the node's listeners and connects to each, at `address` if there is one.
    CheckPorts {
        address: Option<String>,
    },
    /// Asks for new log lines again and again.
    FollowLog {
        duration: Option<Duration>,
    },
    /// Asks for one page of messages or counts after the other.
    Scan(Box<Scan>),
    /// Resolves the host name of the request on this machine.
    ResolveHere,
    /// Reads the request's document from the file first.
    Import,
    /// Writes the output to the file.
    Export,
    Backup,
    /// Reads a backup without calling a node.
    VerifyBackup,
    Restore(RestoreCall),
    /// Reads the file of enabled plugins first, and may change it.
    Plugins(PluginCommand),
    /// Prints a hash of the configured secret.
    ShowSecretHash,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            procedure: Procedure::Call,
            style: Style::default(),
            columns: Columns::default(),
            waits: false,
            is_health_check: false,
            sends_dry_run: false,
            timeout_s: TIMEOUT_S,
            asks_password: false,
            missing_password_cause: Cause::Failed,
            file: None,
        }
    }
}

impl Plan {
    /// Shows the columns that the operator's `words` name. If they name none, the command's default
    /// columns stay, or `all` are shown if it has none.
    pub(crate) fn choose_columns(
        &mut self,
        words: &[String],
        all: Vec<String>,
    ) -> Result<(), Exit> {
        let mut wanted = Vec::new();
        let mut unknown = Vec::new();
        for name in words.join(",").split(',').map(str::trim) {
            if all.iter().any(|known| known == name) {
                wanted.push(name.to_owned());
            } else if !name.is_empty() {
                unknown.push(name.to_owned());
            }
        }
        if !unknown.is_empty() {
            return Err(Exit::usage(&format!(
                "Info key(s) {} are not supported; there are {}",
                unknown.join(","),
                all.join(" ")
            )));
        }

        if !wanted.is_empty() {
            self.columns.names = wanted;
        } else if self.columns.names.is_empty() {
            self.columns.names = all;
        }
        Ok(())
    }

    /// The end of a command that has nothing to list.
    pub(crate) fn empty_listing(&self) -> Exit {
        Exit::success(self.style.rows(&self.columns, &[]))
    }
}
