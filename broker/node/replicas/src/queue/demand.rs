//! Tells a queue's federation links how many more messages its consumers can take.

use tokio::sync::watch;

/// The federation links that watch a queue's demand: how many more messages its consumers can take.
#[derive(Default)]
pub(super) struct DemandWatchers {
    watchers: Vec<watch::Sender<u64>>,
}

impl DemandWatchers {
    pub(super) fn add(&mut self, watcher: watch::Sender<u64>) {
        self.watchers.push(watcher);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    /// Tells the watchers the demand, if it has changed. `compute_demand` is only called if there
    /// are watchers.
    ///
    /// Must be called before the queue sends the confirms for the publishes that it has just
    /// applied. Otherwise a federation link would use the same demand twice.
    pub(super) fn notify(&mut self, compute_demand: impl FnOnce() -> u64) {
        self.watchers.retain(|watcher| !watcher.is_closed());
        if self.watchers.is_empty() {
            return;
        }

        let demand = compute_demand();
        for watcher in &self.watchers {
            watcher.send_if_modified(|watched| {
                let has_changed = *watched != demand;
                *watched = demand;
                has_changed
            });
        }
    }
}
