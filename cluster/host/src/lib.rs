//! The machine that a node runs on: its resources, its processes, and the small files of the data
//! directory.
//!
//! All calls and files that only Linux has are used here, and nowhere else. A node and the command
//! line both use this crate, so it depends on neither the store nor the network.

#![warn(missing_docs, clippy::missing_errors_doc)]

use std::time::{SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

pub mod data_dir;
pub mod files;
pub mod process;
pub mod resources;

/// The wall clock, in milliseconds since 1970, for timestamps that are exchanged with the outside.
/// It may jump.
pub fn wall_clock_ms() -> u64 {
    let elapsed = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

/// The system's uptime in milliseconds, including the time for which it was suspended.
pub fn system_uptime_ms() -> u64 {
    read_clock_ms(ClockId::Boottime)
}

/// The processor time that the calling thread has used, in milliseconds.
pub fn thread_cpu_time_ms() -> u64 {
    read_clock_ms(ClockId::ThreadCPUTime)
}

fn read_clock_ms(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    let time_ms = time.tv_sec * 1_000 + time.tv_nsec / 1_000_000;
    time_ms.cast_unsigned()
}
