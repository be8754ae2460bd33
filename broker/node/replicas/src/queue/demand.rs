//! Tells a queue's federation links how many more messages its consumers can take.

use tokio::sync::watch;

#[derive(Default)]
pub(super) struct DemandWatchers(Vec<watch::Sender<u64>>);

impl DemandWatchers {
    pub(super) fn add(&mut self, watcher: watch::Sender<u64>) {
        self.0.push(watcher);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Must precede the confirms of a step, or a link would use the same demand twice.
    pub(super) fn tell(&mut self, demand: impl FnOnce() -> u64) {
        self.0.retain(|watcher| !watcher.is_closed());
        if !self.0.is_empty() {
            let demand = demand();
            for watcher in &self.0 {
                watcher.send_if_modified(|known| std::mem::replace(known, demand) != demand);
            }
        }
    }
}
