//! CPU time of the load generator and of the processes given with `--watch`.

use warren_host::process::TaskCpuUsage;

/// The CPU time, user plus system, that the load generator and the watched processes have used, in
/// seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct CpuTimes {
    /// The load generator's own CPU seconds; `None` if the system does not tell.
    pub(super) own_s: Option<f64>,
    /// The total CPU seconds of the watched processes; `None` if there are none, or one of them has
    /// ended.
    pub(super) watched_s: Option<f64>,
}

impl CpuTimes {
    /// Reads the CPU times so far of this process and of the processes with these ids.
    pub(super) fn now(watched_pids: &[u32]) -> Self {
        let own_s = process_cpu_s(std::process::id());
        let watched_s = if watched_pids.is_empty() {
            None
        } else {
            watched_pids.iter().copied().map(process_cpu_s).sum()
        };
        Self { own_s, watched_s }
    }

    /// The CPU time that was used between the measurement `before` and this one.
    pub(super) fn since(self, before: Self) -> Self {
        let difference = |now: Option<f64>, before: Option<f64>| Some(now? - before?);
        Self {
            own_s: difference(self.own_s, before.own_s),
            watched_s: difference(self.watched_s, before.watched_s),
        }
    }
}

fn process_cpu_s(pid: u32) -> Option<f64> {
    TaskCpuUsage::of_process(pid).map(|task| (task.user_ms + task.system_ms) as f64 / 1e3)
}
