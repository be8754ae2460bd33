//! CPU time of the load generator and of the processes given with `--watch`.

use warren_host::process::Task;

/// The CPU time, user plus system, that the load generator and the watched processes have used, in
/// seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Cpu {
    /// The load generator's own CPU seconds; `None` if the system does not tell.
    pub(super) own: Option<f64>,
    /// The total CPU seconds of the watched processes; `None` if there are none, or one of them has
    /// ended.
    pub(super) watched: Option<f64>,
}

impl Cpu {
    pub(super) fn now(watched: &[u32]) -> Self {
        let sum = || watched.iter().copied().map(cpu_s).sum();
        Self {
            own: cpu_s(std::process::id()),
            watched: if watched.is_empty() { None } else { sum() },
        }
    }

    pub(super) fn since(self, before: Self) -> Self {
        let difference = |now: Option<f64>, before: Option<f64>| Some(now? - before?);
        Self {
            own: difference(self.own, before.own),
            watched: difference(self.watched, before.watched),
        }
    }
}

fn cpu_s(pid: u32) -> Option<f64> {
    Task::of_process(pid).map(|task| (task.user_ms + task.system_ms) as f64 / 1e3)
}
