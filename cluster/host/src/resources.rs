//! Resources of this machine, and how much of them this process uses.

use std::fs;
use std::path::{Path, PathBuf};

/// A memory limit, relative or absolute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Watermark {
    /// Thousandths of the total memory.
    Part(u16),
    Bytes(u64),
}

impl Watermark {
    /// The limit in bytes. `None` if the limit is relative and the `total` memory is unknown.
    pub fn bytes(self, total: impl FnOnce() -> Option<u64>) -> Option<u64> {
        match self {
            Self::Part(part) => Some(total()? / 1_000 * u64::from(part)),
            Self::Bytes(bytes) => Some(bytes),
        }
    }
}

/// Resident memory of this process, as the kernel counts it.
pub fn resident_bytes() -> Option<u64> {
    kilobytes(&fs::read_to_string("/proc/self/status").ok()?, "VmRSS:")
}

/// Number of open file descriptors of this process, and its limit.
pub fn descriptors() -> (u64, u64) {
    let open = fs::read_dir("/proc/self/fd").map_or(0, |open| open.count() as u64);
    let limits = fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let line = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"));
    let most = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    // Do not count the descriptor that was opened to list `/proc/self/fd`.
    (open.saturating_sub(1), most.unwrap_or(open))
}

/// The operating system's name, such as `Linux`.
pub fn system() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/ostype");
    name.map_or_else(
        |_| std::env::consts::OS.to_owned(),
        |name| name.trim().to_owned(),
    )
}

/// Whether a socket for all IPv6 addresses takes no IPv4.
pub fn is_ipv6_only() -> bool {
    fs::read_to_string("/proc/sys/net/ipv6/bindv6only").is_ok_and(|text| text.trim() == "1")
}

/// Thread counts. A value that cannot be read is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Threads of this process.
    pub threads: u64,
    /// Maximum number of threads on this machine.
    pub threads_max: u64,
    /// Runnable threads on this machine, without the calling one.
    pub run_queue: u64,
}

pub fn load() -> Load {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let status = read("/proc/self/status");
    let threads = status
        .lines()
        .find_map(|line| line.strip_prefix("Threads:"));
    let average = read("/proc/loadavg");
    let runnable = average
        .split_whitespace()
        .nth(3)
        .and_then(|part| part.split('/').next());
    let number = |text: Option<&str>| {
        text.and_then(|text| text.trim().parse::<u64>().ok())
            .unwrap_or(0)
    };
    Load {
        threads: number(threads),
        threads_max: number(Some(&read("/proc/sys/kernel/threads-max"))),
        run_queue: number(runnable).saturating_sub(1),
    }
}

/// Memory available to this process: the machine's, or the limit of its control group if that is
/// lower.
pub fn memory_bytes() -> Option<u64> {
    let machine = kilobytes(&fs::read_to_string("/proc/meminfo").ok()?, "MemTotal:")?;
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits =
        limit_files(&groups).filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok());
    Some(limits.fold(machine, u64::min))
}

/// Size of the file system of `path`.
pub fn disk_bytes(path: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(path).ok()?;
    disk.f_blocks.checked_mul(disk.f_frsize)
}

/// Free bytes on the file system of `path`, as available to this process.
pub fn free_bytes(path: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(path).ok()?;
    disk.f_bavail.checked_mul(disk.f_frsize)
}

/// Whether the file system of `path` is in memory.
pub fn is_in_memory(path: &Path) -> bool {
    const TMPFS_MAGIC: u64 = 0x0102_1994;
    rustix::fs::statfs(path).is_ok_and(|system| system.f_type as u64 == TMPFS_MAGIC)
}

/// Bytes that this process has caused to be written to disks since its start.
pub fn written_bytes() -> Option<u64> {
    let io = fs::read_to_string("/proc/self/io").ok()?;
    let line = io
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes:"))?;
    line.trim().parse().ok()
}

/// The files with the memory limits of these control groups and of their ancestors, in versions 1
/// and 2. A container may see its own group as the root, so some of them need not exist.
fn limit_files(groups: &str) -> impl Iterator<Item = PathBuf> {
    let of_line = groups.lines().filter_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => return None,
        };
        Some(
            Path::new(path.trim_start_matches('/'))
                .ancestors()
                .map(move |group| Path::new(root).join(group).join(file)),
        )
    });
    of_line.flatten()
}

fn kilobytes(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.trim()
        .strip_suffix("kB")?
        .trim()
        .parse::<u64>()
        .ok()?
        .checked_mul(1_024)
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
            let expected = files
                .iter()
                .map(|file| Path::new("/sys/fs/cgroup").join(file));
            assert_eq!(
                Vec::from_iter(limit_files(groups)),
                Vec::from_iter(expected)
            );
        }
    }
}
