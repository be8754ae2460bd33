//! Processes and threads. Process ids are reused, so a process is identified by its id and start
//! time.

use std::fs;
use std::path::PathBuf;

/// The unit of processor times in `/proc`, whatever the machine.
const TICK_MS: u64 = 10;

/// A thread or a process, with the processor time that it has used.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub struct Task {
    pub name: String,
    pub id: u64,
    pub user_ms: u64,
    pub system_ms: u64,
}

impl Task {
    /// `None` if there is no such process.
    pub fn of_process(pid: u32) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    fn parse(stat: &str) -> Option<Self> {
        let (id, rest) = stat.split_once(" (")?;
        let (name, rest) = rest.rsplit_once(") ")?;
        let mut ticks = rest.split_whitespace().skip(11).map(str::parse::<u64>);
        let mut ms = || Some(ticks.next()?.ok()? * TICK_MS);
        Some(Self {
            id: id.parse().ok()?,
            name: name.to_owned(),
            user_ms: ms()?,
            system_ms: ms()?,
        })
    }
}

/// The threads of this process, by their names.
pub fn threads() -> Vec<Task> {
    let tasks = fs::read_dir("/proc/self/task")
        .into_iter()
        .flatten()
        .flatten();
    let stats = tasks.filter_map(|task| fs::read_to_string(task.path().join("stat")).ok());
    let mut threads = Vec::from_iter(stats.filter_map(|stat| Task::parse(&stat)));
    threads.sort();
    threads
}

/// The program that this process runs, even if its file has been replaced by another build.
pub fn program() -> PathBuf {
    let running = PathBuf::from("/proc/self/exe");
    let same_file = |path: &PathBuf| {
        use std::os::unix::fs::MetadataExt as _;
        let own = fs::metadata(&running).ok()?;
        let other = fs::metadata(path).ok()?;
        Some((own.dev(), own.ino()) == (other.dev(), other.ino()))
    };
    // Prefer the program's own path, because the operating system derives the process's name from
    // it.
    let named = std::env::current_exe().ok();
    named
        .filter(|path| same_file(path).unwrap_or(false))
        .unwrap_or(running)
}

/// The start time of a process, in clock ticks since the system's start. `None` if there is no such
/// process, or only a zombie.
pub fn started(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    parse(&stat)
}

/// The name of this machine; empty if it cannot be read.
pub fn host_name() -> String {
    fs::read_to_string("/proc/sys/kernel/hostname")
        .map_or_else(|_| String::new(), |name| name.trim().to_owned())
}

fn parse(stat: &str) -> Option<u64> {
    // The process name, in parentheses, may contain any character, so split at the last `)`.
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace();
    let state = fields.next()?;
    let threads: u64 = fields.nth(16)?.parse().ok()?;
    // The main thread is a zombie while the others are still ending, and hold the process's ports
    // and locks.
    let has_ended = matches!(state, "Z" | "X" | "x") && threads <= 1;
    (!has_ended).then(|| fields.nth(1)?.parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_is_read_from_its_line() {
        let line = "4711 (log) writer) S 1 1 1 0 -1 4194560 100 0 0 0 250 30 0 0 20 0 9 0 100 0 0";
        let task = Task {
            name: "log) writer".into(),
            id: 4_711,
            user_ms: 2_500,
            system_ms: 300,
        };
        assert_eq!(Task::parse(line), Some(task));
        assert_eq!(Task::parse("4711 (cut off) S 1"), None);
    }

    #[test]
    fn only_a_running_process_has_a_start_time() {
        let own = started(std::process::id());
        assert!(own.is_some_and(|at| at > 0));
        assert_eq!(own, started(std::process::id()));
        let line = |state: &str, threads: u8| {
            format!("7 (a ) b) {state} 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 {threads} 18 4711 20")
        };
        assert_eq!(parse(&line("S", 1)), Some(4_711));
        assert_eq!(parse(&line("Z", 2)), Some(4_711));
        assert_eq!(parse(&line("Z", 1)), None);
        assert_eq!(parse(""), None);
    }
}
