//! Disk and clock faults on running nodes. No confirmed message may be lost, and the cluster must
//! keep working.
//!
//! Needs root, strace and a C compiler.

#![expect(clippy::print_stdout, reason = "each case says what it did")]

mod clocks;
mod disks;
mod sectors;
mod shims;
