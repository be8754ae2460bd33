//! Keeps what the node knows about [corrections](Correction) of the cluster's time in the file
//! [`CLOCK_JUMP_FILE`], for its next start. The cluster's time is that on which a majority of the
//! nodes' clocks agree, and a correction is a forward jump of it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use warren_cluster::group::ClockOffset;
use warren_directory::clock::{self, SavedClockState};
use warren_host::data_dir::{self, CLOCK_JUMP_FILE};
use warren_proto::group::Correction;

/// How often the node checks whether the file with the clock corrections must be rewritten. It also
/// checks at a clean stop.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// The content of the file with the clock corrections. All times are in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
struct ClockFileContent {
    /// When the cluster's time was last corrected.
    corrected_at_ms: u64,
    /// How far the cluster's time jumped in its last correction.
    corrected_by_ms: u64,
    /// When this node's wall clock was set forward, by the wall clock; 0 if it was not.
    set_at_ms: u64,
    /// How far the wall clock was set forward; 0 if it was not.
    set_by_ms: u64,
}

/// The file [`CLOCK_JUMP_FILE`], in which a running node keeps jumps of the cluster's time and of
/// its own wall clock for its next start.
#[derive(Clone)]
pub(super) struct ClockFile {
    path: PathBuf,
    /// What the file holds. The lock also serializes the writes to the file.
    content_on_disk: Arc<Mutex<ClockFileContent>>,
}

impl ClockFile {
    /// Reads the file, and returns it with what the node remembers about its clock. If reading
    /// fails, the node starts all the same, because its peers know the corrections.
    pub(super) fn open(data_dir: &Path) -> (Self, SavedClockState) {
        let path = data_dir.join(CLOCK_JUMP_FILE);
        let stored: ClockFileContent = match data_dir::load_json(&path, "corrections of the time") {
            Ok(stored) => stored.unwrap_or_default(),
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "the node has forgotten whether the time was corrected"
                );
                ClockFileContent::default()
            }
        };

        let mut memory = SavedClockState {
            correction: Correction {
                at_ms: stored.corrected_at_ms,
                by_ms: stored.corrected_by_ms,
            },
            wall_clock_jump: None,
        };
        // Ignore the stored jump if the wall clock has been set back since: it then shows a time
        // before the jump.
        if stored.set_by_ms > 0 && clock::node_time_ms() >= stored.set_at_ms {
            memory.wall_clock_jump = Some(Correction {
                at_ms: stored.set_at_ms,
                by_ms: stored.set_by_ms,
            });
        }

        let file = Self {
            path,
            content_on_disk: Arc::new(Mutex::new(stored)),
        };
        (file, memory)
    }

    /// Keeps the file up to date. Never returns.
    pub(super) async fn update_periodically(self) {
        loop {
            tokio::time::sleep(UPDATE_INTERVAL).await;
            self.rewrite_if_changed().await;
        }
    }

    /// Rewrites the file if its content is out of date.
    pub(super) async fn rewrite_if_changed(&self) {
        let mut stored = self.content_on_disk.lock().await;
        let Some(content) = changed_content(*stored) else {
            return;
        };

        let path = self.path.clone();
        let write = tokio::task::spawn_blocking(move || data_dir::store_json(&path, &content));
        match write.await {
            Ok(Ok(())) => *stored = content,
            Ok(Err(error)) => tracing::warn!(
                error = format!("{error:#}"),
                "a correction of the time is not stored"
            ),
            // The process is ending.
            Err(_) => {}
        }
    }
}

/// Returns what the file should hold now, or `None` if it should keep the content `stored`.
fn changed_content(stored: ClockFileContent) -> Option<ClockFileContent> {
    // Change nothing until the cluster time is known. So a stored jump of the wall clock is kept
    // until a majority of the nodes has this node's time.
    let ClockOffset::Agreed(offset_ms) = clock::CLUSTER_TIME_OFFSET.get() else {
        return None;
    };
    let correction = clock::CLUSTER_TIME_OFFSET.correction();
    let mut wanted = ClockFileContent {
        corrected_at_ms: correction.at_ms,
        corrected_by_ms: correction.by_ms,
        ..stored
    };

    // If this node's clock shows the cluster time, record how far its wall clock has been set ahead
    // of its own clock, which never jumps. A small difference clears the record.
    let wall_ms = clock::wall_clock_ms();
    let ahead_ms = wall_ms.saturating_sub(clock::node_time_ms());
    if offset_ms == 0 && ahead_ms < clock::SKEW_THRESHOLD_MS {
        wanted.set_at_ms = 0;
        wanted.set_by_ms = 0;
    } else if offset_ms == 0 && ahead_ms.abs_diff(stored.set_by_ms) >= clock::SKEW_THRESHOLD_MS {
        wanted.set_at_ms = wall_ms;
        wanted.set_by_ms = ahead_ms;
    }
    (wanted != stored).then_some(wanted)
}
