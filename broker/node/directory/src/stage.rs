//! The stages of a node's process: serving clients, stopped and waiting for commands, or leaving
//! the cluster.
//!
//! ```text
//!            stop_app                       reset, if others are in the cluster
//!   Serves ────────────▶ Stopped ───────────────────────────────▶ Leaves
//!      ▲    start_app       │ ▲   it has left, or it could not       │
//!      └────────────────────┘ └──────────────────────────────────────┘
//! ```
//!
//! To change its stage the process executes the same program again, with the same arguments
//! (`exec`). It keeps its process id, which supervisors and containers watch, and starts with no
//! memory, files or ports of the stage before.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Serialize};
use warren_host::process::executable_path;

/// The environment variable that holds the stage, for the program that is executed next.
const STAGE_ENV_VAR: &str = "WARREN_STAGE";
/// The environment variable with the free disk space, in bytes, at which the process last failed.
const DISK_FREE_ENV_VAR: &str = "WARREN_STAGE_DISK_FREE";

/// Whether this process has served clients. Later errors are not reported as a failure of the
/// operator's start command.
static HAS_SERVED: AtomicBool = AtomicBool::new(false);

/// Records that the node serves clients, so that later errors do not count as a failed start
/// command.
pub fn mark_serving() {
    HAS_SERVED.store(true, Ordering::Relaxed);
}

/// Whether the node is running, stopped, or leaving its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// The node is part of its cluster and serves clients.
    #[default]
    Serves,
    /// The node is stopped; the process only answers the operator's tool.
    Stopped {
        /// Why the operator's last command failed, if it did.
        failed: Option<String>,
    },
    /// The node is leaving its cluster. Until it has left, it runs as a member, but serves no
    /// clients.
    Leaves,
}

impl Stage {
    /// The stage of this process.
    pub fn of_process() -> Self {
        let Ok(json) = std::env::var(STAGE_ENV_VAR) else {
            return Self::default();
        };
        serde_json::from_str(&json).unwrap_or_default()
    }

    /// Whether the process has re-executed itself, as for `start_app`, and has not served clients
    /// since. An operator may then still be waiting for the command's result.
    pub fn is_start_command_pending() -> bool {
        std::env::var_os(STAGE_ENV_VAR).is_some() && !HAS_SERVED.load(Ordering::Relaxed)
    }

    /// Restarts this process in the stage `self`. Returns only if that fails.
    pub fn restart_into(&self) -> io::Error {
        match serde_json::to_string(self) {
            Ok(json) => restart_command().env(STAGE_ENV_VAR, json).exec(),
            Err(error) => error.into(),
        }
    }

    /// Restarts this process in its current stage, as after a failure of its store. If the disk was
    /// full, `free` is the free space at the time of the failure, in bytes. Returns only if the
    /// restart fails.
    pub(crate) fn restart_in_same_stage(free: Option<u64>) -> io::Error {
        let mut process = restart_command();
        if Self::of_process() == Self::Serves {
            // Without the stage's environment variable, the new process knows that no operator's
            // command waits for its result.
            process.env_remove(STAGE_ENV_VAR);
        }
        if let Some(free) = free {
            process.env(DISK_FREE_ENV_VAR, free.to_string());
        }
        process.exec()
    }
}

/// The free disk space, in bytes, at which the process failed, if it restarted because of a full
/// disk.
pub fn free_bytes_at_failure() -> Option<u64> {
    std::env::var(DISK_FREE_ENV_VAR).ok()?.parse().ok()
}

/// The program that this process runs, with the same arguments.
fn restart_command() -> Command {
    let mut args = std::env::args_os();
    let invoked_as = args.next().unwrap_or_else(|| OsString::from("warren"));
    let mut command = Command::new(executable_path());
    command
        .arg0(invoked_as)
        .args(args)
        .env_remove(DISK_FREE_ENV_VAR);
    command
}
