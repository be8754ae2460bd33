//! Which queues' messages are being replayed, how far that is, and whether somebody wants it to stop. The HTTP API carries
//! replays out, each on the node that was asked for it; any node tells of all.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::local::Question;
use super::protocol::{ReplayRow, ReplayState};
use super::{Admin, Inner, Rows, json};

/// Replays that a node remembers after their end.
const ENDED_MAX: usize = 50;

/// Those of this node.
#[derive(Debug, Default)]
pub(super) struct Replays(Mutex<BTreeMap<u32, Replay>>);

#[derive(Debug)]
struct Replay {
    row: ReplayRow,
    shall_stop: bool,
}

impl Replays {
    fn all(&self) -> MutexGuard<'_, BTreeMap<u32, Replay>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn rows(&self) -> Vec<String> {
        self.all().values().map(|replay| json(&replay.row)).collect()
    }

    pub(super) fn stop(&self, id: u32) {
        if let Some(replay) = self.all().get_mut(&id) {
            replay.shall_stop = true;
        }
    }
}

impl Inner {
    pub(super) async fn list_replays(&self) -> Rows {
        let mut rows = self.rows_of_all(Question::Replays).await;
        rows.sort();
        Ok(rows)
    }

    pub(super) async fn stop_replay(&self, id: u32) -> Rows {
        self.rows_of_all(Question::StopReplay { id }).await;
        Ok(Vec::new())
    }
}

impl Admin {
    /// A replay begins on this node.
    pub(crate) fn add_replay(&self, row: ReplayRow) {
        let mut all = self.inner.replays.all();
        let ended = all
            .iter()
            .filter(|(_, replay)| replay.row.state != ReplayState::Running);
        let ended: Vec<(u64, u32)> = ended.map(|(id, replay)| (replay.row.started_at, *id)).collect();
        if ended.len() >= ENDED_MAX
            && let Some((_, oldest)) = ended.iter().min()
        {
            all.remove(oldest);
        }
        let shall_stop = false;
        all.insert(row.id, Replay { row, shall_stop });
    }

    /// Notes its progress. Returns whether it shall go on.
    pub(crate) fn note_replay(&self, row: &ReplayRow) -> bool {
        let mut all = self.inner.replays.all();
        let Some(replay) = all.get_mut(&row.id) else {
            return false;
        };
        replay.row.clone_from(row);
        !replay.shall_stop
    }
}
