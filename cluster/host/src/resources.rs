//! Resources of this machine, and how much of them this process uses.

use std::fs;
use std::path::{Path, PathBuf};

use procfs_core::{FromRead as _, LoadAverage, ProcessCGroups};

/// A memory limit, relative or absolute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryWatermark {
    /// Thousandths of the total memory.
    Part(u16),
    /// A fixed number of bytes.
    Bytes(u64),
}

impl MemoryWatermark {
    /// The limit in bytes. `None` if the limit is relative and the `total` memory is unknown.
    pub fn limit_bytes(self, total: impl FnOnce() -> Option<u64>) -> Option<u64> {
        match self {
            Self::Part(thousandths) => Some(total()? / 1_000 * u64::from(thousandths)),
            Self::Bytes(bytes) => Some(bytes),
        }
    }
}

/// The resident memory of this process in bytes, as the kernel counts it.
pub fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    parse_size_bytes(&status, "VmRSS:")
}

/// Returns a pair: the number of this process's open file descriptors, and their limit.
pub fn descriptor_count_and_limit() -> (u64, u64) {
    let listed_count = fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count() as u64);
    let limit = descriptor_limit().unwrap_or(listed_count);
    // Do not count the descriptor that was opened to list `/proc/self/fd`.
    (listed_count.saturating_sub(1), limit)
}

/// The soft limit for this process's open files; `None` if there is none or it cannot be read.
fn descriptor_limit() -> Option<u64> {
    let limits = fs::read_to_string("/proc/self/limits").ok()?;
    let columns = labeled_value(&limits, "Max open files")?;
    let soft_limit = columns.split_whitespace().next()?;
    soft_limit.parse().ok()
}

/// The operating system's name, such as `Linux`.
pub fn os_name() -> String {
    match fs::read_to_string("/proc/sys/kernel/ostype") {
        Ok(name) => name.trim().to_owned(),
        Err(_) => std::env::consts::OS.to_owned(),
    }
}

/// Whether, by the system's default, a socket that listens on all IPv6 addresses accepts no IPv4
/// connections.
pub fn is_ipv6_only() -> bool {
    fs::read_to_string("/proc/sys/net/ipv6/bindv6only").is_ok_and(|text| text.trim() == "1")
}

/// Thread counts. A value that cannot be read is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ThreadCounts {
    /// Threads of this process.
    pub process_thread_count: u64,
    /// Maximum number of threads on this machine.
    pub system_threads_max: u64,
    /// Runnable threads on this machine, without the calling one.
    pub run_queue_len: u64,
}

/// Reads the current thread counts of this process and this machine.
pub fn read_thread_counts() -> ThreadCounts {
    ThreadCounts {
        process_thread_count: thread_count().unwrap_or(0),
        system_threads_max: read_number(Path::new("/proc/sys/kernel/threads-max")).unwrap_or(0),
        // The calling thread is always runnable.
        run_queue_len: runnable_thread_count().unwrap_or(0).saturating_sub(1),
    }
}

/// The number of this process's threads.
fn thread_count() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    labeled_value(&status, "Threads:")?.parse().ok()
}

/// The number of threads on this machine that run or wait for a processor.
fn runnable_thread_count() -> Option<u64> {
    let load_average = LoadAverage::from_file("/proc/loadavg").ok()?;
    Some(u64::from(load_average.cur))
}

/// The memory available to this process, in bytes: the machine's, or the limit of its control group
/// if that is lower.
pub fn total_memory_bytes() -> Option<u64> {
    let memory_info = fs::read_to_string("/proc/meminfo").ok()?;
    let mut available_bytes = parse_size_bytes(&memory_info, "MemTotal:")?;

    let control_groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    for file in memory_limit_files(&control_groups) {
        if let Some(limit_bytes) = read_number(&file) {
            available_bytes = available_bytes.min(limit_bytes);
        }
    }
    Some(available_bytes)
}

/// The size of the file system of `path`, in bytes.
pub fn total_disk_bytes(path: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(path).ok()?;
    disk.f_blocks.checked_mul(disk.f_frsize)
}

/// Free bytes on the file system of `path`, as available to this process.
pub fn free_disk_bytes(path: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(path).ok()?;
    disk.f_bavail.checked_mul(disk.f_frsize)
}

/// Whether the file system of `path` is in memory (tmpfs).
pub fn is_on_tmpfs(path: &Path) -> bool {
    const TMPFS_MAGIC: u64 = 0x0102_1994;
    rustix::fs::statfs(path).is_ok_and(|system| system.f_type as u64 == TMPFS_MAGIC)
}

/// Bytes that this process has caused to be written to disks since its start.
pub fn disk_written_bytes() -> Option<u64> {
    let io_counters = fs::read_to_string("/proc/self/io").ok()?;
    labeled_value(&io_counters, "write_bytes:")?.parse().ok()
}

/// Returns the files with the memory limits of a process's control groups and of their ancestors,
/// in cgroup versions 1 and 2. `control_groups` is the content of `/proc/self/cgroup`.
///
/// A container may see its own group as the root, so some of the files need not exist.
fn memory_limit_files(control_groups: &str) -> Vec<PathBuf> {
    let Ok(groups) = ProcessCGroups::from_read(control_groups.as_bytes()) else {
        return Vec::new();
    };

    let mut files = Vec::new();
    for group in groups {
        // Version 2 lists no controllers.
        let (mount_point, file_name) = if group.controllers.is_empty() {
            ("/sys/fs/cgroup", "memory.max")
        } else if group.controllers.iter().any(|name| name == "memory") {
            ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
        } else {
            continue;
        };

        let path = Path::new(group.pathname.trim_start_matches('/'));
        for ancestor in path.ancestors() {
            files.push(Path::new(mount_point).join(ancestor).join(file_name));
        }
    }
    files
}

/// Reads a file that holds one number. Returns `None` if it is missing or holds something else.
fn read_number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Finds the first line that begins with `label`, and returns the rest of it, trimmed.
///
/// `procfs_core` refuses a whole `status` or `meminfo` file if it lacks any of the many fields that
/// the crate expects. The memory alarm must not depend on fields that it does not use.
fn labeled_value<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    let value = text.lines().find_map(|line| line.strip_prefix(label))?;
    Some(value.trim())
}

/// Finds a line such as `VmRSS:  1234 kB` by its label, and returns its size in bytes.
fn parse_size_bytes(text: &str, label: &str) -> Option<u64> {
    let number = labeled_value(text, label)?.strip_suffix("kB")?;
    let kibibytes: u64 = number.trim().parse().ok()?;
    kibibytes.checked_mul(1_024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limits_are_looked_for_in_both_versions_of_control_groups() {
        let one = [
            "memory/a/memory.limit_in_bytes",
            "memory/memory.limit_in_bytes",
        ];
        let two = ["b/memory.max", "memory.max"];
        for (groups, files) in [
            (
                "9:memory:/a\n3:cpu,cpuacct:/c\n1:name=systemd:/c\n",
                one.to_vec(),
            ),
            ("0::/b\n", two.to_vec()),
            ("9:cpu,memory:/a\n0::/b\n", [one, two].concat()),
        ] {
            let expected: Vec<PathBuf> = files
                .iter()
                .map(|file| Path::new("/sys/fs/cgroup").join(file))
                .collect();
            assert_eq!(memory_limit_files(groups), expected);
        }
    }
}
