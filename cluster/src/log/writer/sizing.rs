//! The size limit for the writer's batches.
//!
//! A request that arrives during a write has to wait for that write. So under overload, a batch is
//! limited to the bytes that the disk writes in [`TARGET_BATCH_DURATION`], or in a multiple of its
//! latency if that is longer.

use std::time::Duration;

/// How long a large batch should take.
const TARGET_BATCH_DURATION: Duration = Duration::from_millis(10);
/// The target duration of a large batch is at least this multiple of the disk's sync latency, so
/// that most of the time is spent on writing data.
const BATCH_DURATION_LATENCY_FACTOR: u32 = 4;
/// The size limit of a batch never falls below this. The duration of a batch up to this size counts
/// as a sample of the disk's latency.
const BATCH_BYTES_MIN: usize = 256 << 10;
/// The size limit of a batch never rises above this.
const BATCH_BYTES_MAX: usize = 8 << 20;
/// The size limit of a batch until the disk's speed is known.
const INITIAL_BATCH_BYTES: usize = 1 << 20;

/// The size limit for a batch, which follows the disk's speed.
#[derive(Debug)]
pub(super) struct AdaptiveBatchLimit {
    bytes_max: usize,
    /// The upper bound for `bytes_max`.
    ceiling_bytes: usize,
    /// The disk's estimated latency: the time that a sync takes regardless of its size. Measured on
    /// the faster small batches.
    sync_latency: Duration,
}

impl AdaptiveBatchLimit {
    /// Creates the initial size limit, for a store that takes batches of up to `limit` bytes.
    pub(super) fn new(limit: usize) -> Self {
        Self {
            bytes_max: INITIAL_BATCH_BYTES,
            ceiling_bytes: limit.clamp(INITIAL_BATCH_BYTES, BATCH_BYTES_MAX),
            sync_latency: Duration::ZERO,
        }
    }

    /// Adapts the limit to a synced batch of `bytes` that has taken `duration`.
    pub(super) fn record_sync(&mut self, bytes: usize, duration: Duration) {
        if bytes <= BATCH_BYTES_MIN {
            // The latency estimate falls at once and rises slowly. On a busy machine many writes
            // are slow for other reasons than the disk's latency, and larger batches would only
            // delay requests further.
            let moving_average = (self.sync_latency * 7 + duration) / 8;
            self.sync_latency = duration.min(moving_average);
        }

        // Adapt the size limit only after large batches: small ones say little about the disk's
        // throughput.
        if bytes >= self.bytes_max / 2 {
            let target_seconds = TARGET_BATCH_DURATION
                .max(BATCH_DURATION_LATENCY_FACTOR * self.sync_latency)
                .as_secs_f64();
            // The minimum prevents a division by zero.
            let seconds = duration.as_secs_f64().max(1e-6);
            let target_bytes = (bytes as f64 * target_seconds / seconds) as usize;

            // If the store throttles writes, shrink the limit at once. It grows back slowly.
            let new_max = target_bytes.min(self.bytes_max.midpoint(target_bytes));
            self.bytes_max = new_max.clamp(BATCH_BYTES_MIN, self.ceiling_bytes);
        }
    }

    pub(super) fn bytes_max(&self) -> usize {
        self.bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_batches_take_about_the_same_time_on_every_disk() {
        // Bytes per second, and the latency of a sync.
        for (speed, latency, expected_ms) in [
            (100e6, 1e-3, 9..12),
            (300e6, 10e-3, 30..42),
            // On this slow disk, even a batch of the minimum size takes longer than
            // `TARGET_BATCH_DURATION`.
            (20e6, 0.0, 13..60),
            (1e9, 0.0, 8..9),
        ] {
            let mut size = AdaptiveBatchLimit::new(usize::MAX);
            for _ in 0..50 {
                size.record_sync(1_000, Duration::from_secs_f64(latency));
            }
            let mut took = Duration::ZERO;
            for _ in 0..50 {
                let bytes = size.bytes_max();
                took = Duration::from_secs_f64(latency + bytes as f64 / speed);
                size.record_sync(bytes, took);
            }
            assert!(
                expected_ms.contains(&took.as_millis()),
                "{speed} {latency}: {took:?}"
            );
        }
        let mut size = AdaptiveBatchLimit::new(usize::MAX);
        size.record_sync(1_000, Duration::from_secs(1));
        assert_eq!(size.bytes_max(), INITIAL_BATCH_BYTES);
    }

    #[test]
    fn a_slow_disk_is_known_even_if_no_batch_is_small() {
        let mut size = AdaptiveBatchLimit::new(usize::MAX);
        for _ in 0..200 {
            let bytes = size.bytes_max();
            size.record_sync(bytes, Duration::from_secs_f64(12e-3 + bytes as f64 / 300e6));
        }
        assert!(size.bytes_max() > 4 * BATCH_BYTES_MIN, "{size:?}");
    }

    #[test]
    fn occasional_slow_writes_do_not_make_batches_larger() {
        let mut size = AdaptiveBatchLimit::new(usize::MAX);
        for _ in 0..50 {
            for ms in [1, 20, 1] {
                size.record_sync(1_000, Duration::from_millis(ms));
            }
            let bytes = size.bytes_max();
            size.record_sync(bytes, Duration::from_secs_f64(bytes as f64 / 100e6));
        }
        assert!(size.bytes_max() < 1_100_000, "{size:?}");
    }
}
