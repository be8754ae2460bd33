//! The machine that a node runs on: its resources, its processes, and the small files of the data directory.
//!
//! The runtime and the command line both use this crate, so it depends on neither the store nor the network.

use std::time::{SystemTime, UNIX_EPOCH};

pub mod data_dir;
pub mod process;
pub mod resources;

/// The wall clock, in milliseconds since 1970, for timestamps that are exchanged with the outside. It may jump.
pub fn wall_ms() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}
