//! Fatal errors: the node exits with a logged reason and an exit status.
//!
//! A node ends when its store or the cluster's metadata cannot be trusted. Queues, connections and
//! requests can fail alone: see [`contain`].

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use parking_lot::Mutex;
use warren_cluster::{group, log};
use warren_host::data_dir::{
    INCARNATION_FILE, LOG_DAMAGE_FILE, LOG_OUTDATED_FILE, REBUILD_ORDER_FILE, store_number,
    store_text,
};
use warren_host::resources::free_disk_bytes;

use crate::stage::Stage;
use crate::{contain, reset};

/// Exit status of a node whose store failed, cannot be opened, or is corrupt.
pub const EXIT_STORE_FAILED: u8 = 74;
/// Exit status of a node that could not start or stop cleanly, or in which an invariant was
/// violated.
pub const EXIT_INTERNAL_ERROR: u8 = 70;

/// Exit status of a node that was removed from its cluster or cannot be a member of it. Like a
/// configuration error, this needs an operator.
pub const EXIT_NOT_A_MEMBER: u8 = 78;
/// Exit status of a node whose build is too old for the format version of its cluster or its data.
pub const EXIT_VERSION_TOO_OLD: u8 = 76;

/// The node's data directory, once [`install_panic_hook`] has been called.
static DATA_DIR: OnceLock<PathBuf> = OnceLock::new();

/// Installs the panic hook. From now on, a panic ends the process unless it is
/// [contained](crate::contain), and every fatal error names `data_dir`.
pub fn install_panic_hook(data_dir: &Path) {
    // Only tests start a second node in one process. Their logs name the first node's directory.
    let _ = DATA_DIR.set(data_dir.to_path_buf());
    std::panic::set_hook(Box::new(|panic| {
        if contain::record_if_contained(panic) {
            return;
        }
        let reason = panic.payload_as_str().unwrap_or("no reason was given");
        let location = panic
            .location()
            .map(ToString::to_string)
            .unwrap_or_default();
        tracing::error!(
            reason,
            location,
            data_dir = %data_dir_text(),
            "the node stops: a component panicked"
        );
        exit(EXIT_INTERNAL_ERROR)
    }));
}

/// Ends the process after a store error: the disk may not hold what was written.
///
/// Everything that was confirmed is in the log, and a restart recovers from that. If the disk was
/// only full, the process restarts itself and waits for space. If the log is damaged, the process
/// restarts itself with a new log.
pub fn stop_for_log_error(reason: &log::Error) -> ! {
    if reason.is_damage() {
        // Only the cause is recorded, without the store's name, which the next start adds itself.
        let cause: &dyn Display = match reason {
            log::Error::DamagedStore { reason: cause, .. } => cause,
            _ => reason,
        };
        restart_for_damage(LOG_DAMAGE_FILE, cause, reason);
    }
    if let log::Error::NoSpace { .. } = reason {
        tracing::error!(%reason, "the node starts again: its disk is full");
        let free = DATA_DIR
            .get()
            .and_then(|data_dir| free_disk_bytes(data_dir));
        let error = Stage::restart_in_same_stage(Some(free.unwrap_or(0)));
        tracing::error!(%error, "the node cannot start again by itself");
    }
    log_advice_for_device_error(reason);
    stop_for_store_failure(reason)
}

/// Tells the operator how to get past `error`, if it is an error of the device. The node never
/// decides by itself that such an error will stay, because it would then give up intact data.
pub fn log_advice_for_device_error(error: &log::Error) {
    if let log::Error::Io(_) | log::Error::UnreadableEntry { .. } = error {
        tracing::error!(
            data_dir = %data_dir_text(),
            "if the disk fails again after a start, replace it. If only some reads fail, create \
             the file {REBUILD_ORDER_FILE} in the data directory to go on with what can be read"
        );
    }
}

/// Records the `cause` in `file`, so that the next start replaces the store, and restarts the
/// process.
fn restart_for_damage(file: &str, cause: &dyn Display, reason: &dyn Display) -> ! {
    // Several threads may find the damage. The others wait here for the end of the process.
    static DAMAGE_LOCK: Mutex<()> = Mutex::new(());
    let _first = DAMAGE_LOCK.lock();
    if let Some(data_dir) = DATA_DIR.get() {
        let recording = store_text(&data_dir.join(file), &cause.to_string());
        tracing::error!(%reason, "the node starts again: its store is damaged or outdated");
        restart_if_recorded(recording);
    }
    stop_for_store_failure(reason)
}

/// Restarts the process if `recording` is `Ok`: it is the result of writing down what the next
/// start must know. Returns only if the writing or the restart has failed, and logs why.
fn restart_if_recorded(recording: anyhow::Result<()>) {
    let error = match recording {
        Ok(()) => Stage::restart_in_same_stage(None).into(),
        Err(error) => error,
    };
    tracing::error!(
        error = format!("{error:#}"),
        "the node cannot start again by itself"
    );
}

/// Ends the process with [`EXIT_STORE_FAILED`].
fn stop_for_store_failure(reason: &dyn Display) -> ! {
    tracing::error!(%reason, data_dir = %data_dir_text(), "the node stops: its store failed");
    exit(EXIT_STORE_FAILED)
}

/// Ends the process because the cluster has removed or abandoned this node. A node that an operator
/// told to leave restarts as a stopped node without data instead.
pub fn stop_for_node_removal(reason: &str) -> ! {
    if Stage::of_process() == Stage::Leaves
        && let Some(data_dir) = DATA_DIR.get()
    {
        // An operator told this node to leave the cluster, so it restarts without its data.
        let error = reset::reset_and_restart_stopped(data_dir);
        tracing::error!(%error, "the node has left its cluster, and keeps its data");
    }
    tracing::error!(
        reason,
        data_dir = %data_dir_text(),
        "the node stops: it was removed from the cluster"
    );
    exit(EXIT_NOT_A_MEMBER)
}

/// Ends the process because this node has a membership conflict with an existing cluster of the
/// same name.
pub fn stop_for_membership_conflict(reason: &dyn Display) -> ! {
    if let Some(data_dir) = DATA_DIR.get()
        && reset::is_unjoined(data_dir)
    {
        tracing::warn!(%reason, "this blank node starts over to join the existing cluster");
        let error = reset::reset_and_restart(data_dir);
        tracing::error!(%error, "the node cannot start over");
    }
    tracing::error!(
        %reason,
        data_dir = %data_dir_text(),
        "the node stops: it cannot be part of the existing cluster"
    );
    exit(EXIT_NOT_A_MEMBER)
}

/// Restarts the process with an incarnation (process number) above `incarnation`, which the cluster
/// remembers from an earlier process of this node.
pub fn restart_above_incarnation(incarnation: u64) -> ! {
    tracing::warn!(
        incarnation,
        "the node starts again: its clock is behind, or was ahead at an earlier start"
    );
    if let Some(data_dir) = DATA_DIR.get() {
        let recording = store_number(&data_dir.join(INCARNATION_FILE), incarnation);
        restart_if_recorded(recording);
    }
    exit(EXIT_INTERNAL_ERROR)
}

/// Ends the process after a panic of the metadata's replica, which had come to the log entry with
/// the index `entry`.
pub fn stop_for_metadata_panic(entry: u64, panic: &contain::Panic) -> ! {
    tracing::error!(
        %panic,
        entry,
        data_dir = %data_dir_text(),
        "the node stops: the metadata have crashed. If all nodes stop at this entry, start all of \
         them with cluster.skip_metadata_entries = [{entry}]"
    );
    exit(EXIT_INTERNAL_ERROR)
}

/// Ends the process after a fatal error in a Raft group.
pub fn stop_for_group_error(reason: &group::Error) -> ! {
    match reason {
        group::Error::UnsupportedVersion { .. } => {
            tracing::error!(
                %reason,
                data_dir = %data_dir_text(),
                "the node stops: its cluster runs a later version"
            );
            exit(EXIT_VERSION_TOO_OLD)
        }
        group::Error::Log(error) => stop_for_log_error(error),
        _ if reason.is_damage() => restart_for_damage(LOG_OUTDATED_FILE, reason, reason),
        _ => stop_for_store_failure(reason),
    }
}

/// The node's data directory, for the log; empty if it is not known yet.
fn data_dir_text() -> String {
    DATA_DIR
        .get()
        .map(|path| path.display().to_string())
        .unwrap_or_default()
}

/// Ends the process at once, without stopping the node.
#[expect(clippy::exit, reason = "the one place that ends a running node")]
pub fn exit(status: u8) -> ! {
    std::process::exit(status.into())
}
