//! The progress of replays, and requests to stop them.
//!
//! A replay runs on the node that received the request. That node sends its progress to all others,
//! which keep a copy in memory. If only copies of a running replay are left, its node has died, and
//! the replay is reported as interrupted.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use warren_api::{ReplayRow, ReplayState};

use crate::local::Question;
use crate::{Broker, Rows, json};

/// How many replays a node remembers, besides those that it is running.
const HISTORY_MAX: usize = 50;
const BROADCAST_INTERVAL: Duration = Duration::from_millis(500);

/// This node's replays, and its copies of the other nodes' replays, by id.
#[derive(Debug, Default)]
pub(crate) struct Replays(Mutex<BTreeMap<u32, Replay>>);

#[derive(Debug)]
struct Replay {
    row: ReplayRow,
    shall_stop: bool,
}

impl Replays {
    fn all(&self) -> MutexGuard<'_, BTreeMap<u32, Replay>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn rows(&self) -> Vec<String> {
        self.all()
            .values()
            .map(|replay| json(&replay.row))
            .collect()
    }

    fn row(&self, id: u32) -> Option<ReplayRow> {
        self.all().get(&id).map(|replay| replay.row.clone())
    }

    pub(crate) fn stop(&self, id: u32) {
        if let Some(replay) = self.all().get_mut(&id) {
            replay.shall_stop = true;
        }
    }

    /// Stores another node's progress. A running replay is stored as interrupted: while its node
    /// answers, that node's own row takes precedence in [`merge`].
    pub(crate) fn insert_copy(&self, mut row: ReplayRow) {
        if row.state == ReplayState::Running {
            row.state = ReplayState::Interrupted;
        }
        self.insert(row);
    }

    fn insert(&self, row: ReplayRow) {
        let mut all = self.all();
        all.insert(
            row.id,
            Replay {
                row,
                shall_stop: false,
            },
        );
        let history = all
            .values()
            .filter(|replay| replay.row.state != ReplayState::Running);
        let history: Vec<(u64, u32)> = history
            .map(|replay| (replay.row.started_at, replay.row.id))
            .collect();
        if history.len() > HISTORY_MAX
            && let Some((_, oldest)) = history.iter().min()
        {
            all.remove(oldest);
        }
    }
}

/// Keeps the most recent row of each replay.
fn merge(mut rows: Vec<ReplayRow>) -> Vec<ReplayRow> {
    rows.sort_by_key(|row| {
        (
            row.id,
            row.state == ReplayState::Interrupted,
            std::cmp::Reverse(row.moved),
        )
    });
    rows.dedup_by_key(|row| row.id);
    rows
}

pub(crate) async fn list_replays(broker: &Broker) -> Rows {
    let rows = broker.rows_of_all(Question::Replays).await;
    let rows = rows
        .iter()
        .filter_map(|row| warren_api::json::read(row).ok());
    Ok(merge(rows.collect()).iter().map(json).collect())
}

pub(crate) async fn stop_replay(broker: &Broker, id: u32) -> Rows {
    broker.rows_of_all(Question::StopReplay { id }).await;
    Ok(Vec::new())
}

/// Registers a replay that starts on this node, and broadcasts its progress until it ends.
pub fn add_replay(broker: &Broker, row: ReplayRow) {
    let (id, broker) = (row.id, broker.clone());
    broker.replays.insert(row);
    actix_rt::spawn(async move {
        while let Some(row) = broker.replays.row(id) {
            let has_ended = row.state != ReplayState::Running;
            broker
                .rows_of_all(Question::ReplayProgress { row: Box::new(row) })
                .await;
            if has_ended {
                break;
            }
            tokio::time::sleep(BROADCAST_INTERVAL).await;
        }
    });
}

/// Records a replay's progress. Returns false if it has been asked to stop.
pub fn note_replay(broker: &Broker, row: &ReplayRow) -> bool {
    let mut all = broker.replays.all();
    let Some(replay) = all.get_mut(&row.id) else {
        return false;
    };
    replay.row.clone_from(row);
    !replay.shall_stop
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replay_is_interrupted_only_if_its_node_does_not_report_it() {
        let own = |moved| ReplayRow {
            moved,
            ..ReplayRow::default()
        };
        let copy = |moved| {
            let replays = Replays::default();
            replays.insert_copy(own(moved));
            replays.row(0).expect("it was just inserted")
        };
        assert_eq!(copy(1).state, ReplayState::Interrupted);
        assert_eq!(merge(vec![copy(7), own(5), copy(3)]), [own(5)]);
        assert_eq!(merge(vec![copy(3), copy(7)]), [copy(7)]);
    }
}
