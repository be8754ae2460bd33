//! The end of a node that cannot continue: one named reason, one exit status.
//!
//! A node ends when its store or the cluster's metadata cannot be trusted. Queues, connections and requests can fail
//! alone: see [`contain`](crate::contain).

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use warren_cluster::{group, log};

use crate::contain;
use crate::files::free_bytes;
use crate::reset;
use crate::stage::Stage;

/// Exit status of a node whose store failed, cannot be opened, or holds what it cannot hold.
pub const EXIT_STORE: u8 = 74;
/// Exit status of a node that could not start or end in good order, or in which something happened that cannot happen.
pub const EXIT_BROKEN: u8 = 70;

/// Exit status of a node that its cluster has removed for good, or cannot be part of: only an operator can help, as with a configuration.
pub const EXIT_FORGOTTEN: u8 = 78;
/// Exit status of a node that the cluster, or its data, has left behind: an entry is of a later version.
pub const EXIT_VERSION: u8 = 76;

static DATA_DIR: OnceLock<PathBuf> = OnceLock::new();

/// From now on, a panic ends the process unless it is [contained](crate::contain), and every end names the node's data
/// directory.
pub fn watch(data_dir: &Path) {
    // Only tests start a second node in one process, and they see the first one's directory named.
    let _ = DATA_DIR.set(data_dir.to_path_buf());
    std::panic::set_hook(Box::new(|panic| {
        if contain::on_panic(panic) {
            return;
        }
        let reason = panic.payload_as_str().unwrap_or("no reason was given");
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        tracing::error!(reason, place, data_dir = %data_dir_text(), "the node stops: a part of it failed");
        exit(EXIT_BROKEN)
    }));
}

/// Ends the process: its state on disk can no longer be trusted to be what it was told.
///
/// What was confirmed is in the log; a restart recovers from it. If the disk was only full, the process restarts itself and
/// waits for space.
pub fn stop(reason: &log::Error) -> ! {
    if let log::Error::NoSpace { .. } = reason {
        tracing::error!(%reason, "the node starts again: its disk is full");
        let free = DATA_DIR.get().and_then(|data_dir| free_bytes(data_dir));
        let error = Stage::start_again(free.unwrap_or(0));
        tracing::error!(%error, "the node cannot start again by itself");
    }
    stop_for_store(reason)
}

fn stop_for_store(reason: &dyn Display) -> ! {
    tracing::error!(%reason, data_dir = %data_dir_text(), "the node stops: its store failed");
    exit(EXIT_STORE)
}

/// Ends the process: the cluster has removed this node for good, or has given it up. One that an operator has told to leave
/// goes on without what it had, and waits for the next order.
pub fn forgotten(reason: &str) -> ! {
    if let (Stage::Leaves, Some(data_dir)) = (Stage::of_process(), DATA_DIR.get()) {
        // That is what it has asked for.
        let error = reset::after_leaving(data_dir);
        tracing::error!(%error, "the node has left its cluster, and keeps its data");
    }
    tracing::error!(reason, data_dir = %data_dir_text(), "the node stops: its cluster goes on without it");
    exit(EXIT_FORGOTTEN)
}

/// Ends the process: there is a cluster of its name which this node cannot be part of as it is.
pub fn misplaced(reason: &dyn Display) -> ! {
    if let Some(data_dir) = DATA_DIR.get().filter(|data_dir| reset::is_blank(data_dir)) {
        tracing::warn!(%reason, "a node that was reset joins the cluster that there is");
        let error = reset::try_again(data_dir);
        tracing::error!(%error, "the node cannot begin once more");
    }
    tracing::error!(%reason, data_dir = %data_dir_text(), "the node stops: it cannot be part of the cluster that there is");
    exit(EXIT_FORGOTTEN)
}

/// Ends the process for a group that cannot go on.
pub fn stop_group(reason: &group::Error) -> ! {
    match reason {
        group::Error::Version { .. } => {
            tracing::error!(%reason, data_dir = %data_dir_text(), "the node stops: its cluster runs a later version");
            exit(EXIT_VERSION)
        }
        group::Error::Log(error) => stop(error),
        _ => stop_for_store(reason),
    }
}

fn data_dir_text() -> String {
    DATA_DIR
        .get()
        .map(|path| path.display().to_string())
        .unwrap_or_default()
}

#[expect(clippy::exit, reason = "the one place that ends a running node")]
fn exit(status: u8) -> ! {
    std::process::exit(status.into())
}
