//! Processes and threads. Process ids are reused, so a process is identified by its id and start
//! time.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use procfs_core::FromRead as _;
use procfs_core::process::Stat;

/// The length of a clock tick, the unit of processor times in `/proc`. It is the same on all
/// machines.
const CLOCK_TICK_LENGTH_MS: u64 = 10;

/// A thread or a process, with the processor time that it has used.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub struct TaskCpuUsage {
    /// The name of the thread or of the program, as the kernel has truncated it.
    pub name: String,
    /// The thread id or process id.
    pub id: u64,
    /// The processor time in user mode, in milliseconds.
    pub user_ms: u64,
    /// The processor time in the kernel, in milliseconds.
    pub system_ms: u64,
}

impl TaskCpuUsage {
    /// Reads the name and the processor times of a process. Returns `None` if there is no such
    /// process.
    pub fn of_process(pid: u32) -> Option<Self> {
        Self::parse_stat(&read_stat(pid)?)
    }

    /// Parses the content of a `stat` file in `/proc`.
    fn parse_stat(stat: &str) -> Option<Self> {
        let stat = Stat::from_read(stat.as_bytes()).ok()?;
        Some(Self {
            id: u64::try_from(stat.pid).ok()?,
            name: stat.comm,
            user_ms: stat.utime * CLOCK_TICK_LENGTH_MS,
            system_ms: stat.stime * CLOCK_TICK_LENGTH_MS,
        })
    }
}

/// Returns the threads of this process, sorted by name. Skips those that cannot be read.
pub fn cpu_usage_by_thread() -> Vec<TaskCpuUsage> {
    let Ok(entries) = fs::read_dir("/proc/self/task") else {
        return Vec::new();
    };

    let mut threads = Vec::new();
    for entry in entries.flatten() {
        // A thread may have ended since it was listed.
        let Ok(stat) = fs::read_to_string(entry.path().join("stat")) else {
            continue;
        };
        if let Some(thread) = TaskCpuUsage::parse_stat(&stat) {
            threads.push(thread);
        }
    }
    threads.sort();
    threads
}

/// Returns a path to the executable that this process runs. The path leads to the running build
/// even if the file has since been replaced by another.
pub fn executable_path() -> PathBuf {
    let running_program = PathBuf::from("/proc/self/exe");
    // Prefer the program's own path, because the operating system derives the process's name from
    // it.
    match std::env::current_exe() {
        Ok(path) if is_same_file(&running_program, &path) => path,
        Ok(_) | Err(_) => running_program,
    }
}

/// Whether both paths exist and lead to the same inode.
fn is_same_file(first: &Path, second: &Path) -> bool {
    match (fs::metadata(first), fs::metadata(second)) {
        (Ok(first), Ok(second)) => first.dev() == second.dev() && first.ino() == second.ino(),
        _ => false,
    }
}

/// Returns the start time of a process, in clock ticks since the system's start. Returns `None` if
/// there is no such process, or only a zombie.
pub fn start_time_ticks(pid: u32) -> Option<u64> {
    parse_start_time(&read_stat(pid)?)
}

/// Returns the name of this machine; empty if it cannot be read.
pub fn host_name() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    name.trim().to_owned()
}

fn read_stat(pid: u32) -> Option<String> {
    fs::read_to_string(format!("/proc/{pid}/stat")).ok()
}

/// Returns the start time in the content of a `stat` file, or `None` if the process has ended.
fn parse_start_time(stat: &str) -> Option<u64> {
    let stat = Stat::from_read(stat.as_bytes()).ok()?;
    let is_zombie_or_dead = matches!(stat.state, 'Z' | 'X' | 'x');
    // The main thread is a zombie while the others are still ending, and hold the process's ports
    // and locks.
    if is_zombie_or_dead && stat.num_threads <= 1 {
        return None;
    }
    Some(stat.starttime)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fields 24 to 52 of a `stat` file, which this module does not use.
    const UNUSED_FIELDS: &str = "0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0";

    #[test]
    fn a_task_is_read_from_its_line() {
        let line = format!(
            "4711 (log) writer) S 1 1 1 0 -1 4194560 100 0 0 0 250 30 0 0 20 0 9 0 100 0 \
             {UNUSED_FIELDS}"
        );
        let task = TaskCpuUsage {
            name: "log) writer".into(),
            id: 4_711,
            user_ms: 2_500,
            system_ms: 300,
        };
        assert_eq!(TaskCpuUsage::parse_stat(&line), Some(task));
        assert_eq!(TaskCpuUsage::parse_stat("4711 (cut off) S 1"), None);
    }

    #[test]
    fn only_a_running_process_has_a_start_time() {
        let own = start_time_ticks(std::process::id());
        assert!(own.is_some_and(|at| at > 0));
        assert_eq!(own, start_time_ticks(std::process::id()));
        let line = |state: &str, threads: u8| {
            format!(
                "7 (a ) b) {state} 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 {threads} 18 4711 20 \
                 {UNUSED_FIELDS}"
            )
        };
        assert_eq!(parse_start_time(&line("S", 1)), Some(4_711));
        assert_eq!(parse_start_time(&line("Z", 2)), Some(4_711));
        assert_eq!(parse_start_time(&line("Z", 1)), None);
        assert_eq!(parse_start_time(""), None);
    }
}
