//! Identifies processes. Process ids are reused, so a process is identified by its id and start time.

use std::fs;

/// The start time of a process, in clock ticks since the system's start. `None` if there is no such process, or only a
/// zombie.
pub fn started(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    parse(&stat)
}

/// The name of this machine; empty if it cannot be read.
pub fn host_name() -> String {
    fs::read_to_string("/proc/sys/kernel/hostname").map_or_else(|_| String::new(), |name| name.trim().to_owned())
}

fn parse(stat: &str) -> Option<u64> {
    // The process name, in parentheses, may contain any character, so split at the last `)`.
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace();
    let state = fields.next()?;
    let threads: u64 = fields.nth(16)?.parse().ok()?;
    // The main thread is a zombie while the others are still ending, and hold the process's ports and locks.
    let has_ended = matches!(state, "Z" | "X" | "x") && threads <= 1;
    (!has_ended).then(|| fields.nth(1)?.parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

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
