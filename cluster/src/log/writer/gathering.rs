//! The group commit policy: whether the writer waits for more requests before it syncs, and how large a batch may be.
//!
//! Clients that wait for a sync, such as publishers with a limited number of unconfirmed messages, send more as soon as
//! it completes. But their requests do not all arrive at once. If the writer took the first one right away, all others
//! would wait behind an almost empty sync. The drawing shows consecutive syncs of equal duration, with the number of
//! messages in each:
//!
//! ```text
//!   without waiting:   | 1,000 |  60  |  940  |  60  |  940  |
//!   with waiting:      | 1,000 | | 1,000 | | 1,000 | | 1,000 |
//! ```
//!
//! So if far fewer bytes are queued than recent syncs wrote, the writer waits for more, for at most half the duration
//! of a sync. If a wait gathers too few bytes, the writer backs off: it syncs the next batches without waiting. Their
//! number doubles with each unsuccessful wait, up to 32.
//!
//! A request that arrives during a write has to wait for that write. So under overload, a batch is limited to the bytes
//! that the disk writes in [`BATCH_TIME`], or in a multiple of its latency if that is longer.

use std::time::Duration;

/// If syncs are faster than this, the writer does not wait for more requests: the thread would oversleep so short a
/// wait.
const SYNC_MIN: Duration = Duration::from_micros(200);

/// The longest time that the writer waits for more requests. The wait is derived from the duration of the last sync,
/// which can be long just because the store was busy.
const WAIT_MAX: Duration = Duration::from_millis(10);
/// How long a large batch should take.
const BATCH_TIME: Duration = Duration::from_millis(10);
/// The bounds for a batch's size limit, which applies when more requests are queued than fit into one batch.
const BATCH_BYTES_MIN: usize = 256 << 10;
const BATCH_BYTES_MAX: usize = 8 << 20;
/// The size limit until the disk's speed is known.
const BATCH_BYTES_FIRST: usize = 1 << 20;

/// The maximum number of batches that the writer syncs without waiting after a wait that gathered too few bytes.
const SKIPPED_WAITS_MAX: u32 = 32;

/// The log writer's group commit policy.
#[derive(Debug)]
pub(super) struct Gathering {
    /// How many bytes the last two syncs carried.
    recent_bytes: [usize; 2],
    /// How long the last sync took.
    sync: Duration,
    /// The backoff after a wait that gathered too few bytes: how many batches to sync without waiting, and how many of
    /// those remain.
    penalty: u32,
    waits_to_skip: u32,
    batch_bytes_max: usize,
    /// Whether batches are limited to half of `batch_bytes_max`.
    is_halved: bool,
    /// The upper bound for `batch_bytes_max`.
    limit: usize,
    /// The disk's estimated latency: the time that a sync takes regardless of its size. Measured on the faster small
    /// batches.
    latency: Duration,
}

/// A batch takes at least this multiple of the disk's latency, so that most of the time is spent on writing.
const LATENCIES: u32 = 4;

impl Default for Gathering {
    fn default() -> Self {
        Self {
            recent_bytes: [0; 2],
            sync: Duration::ZERO,
            penalty: 0,
            waits_to_skip: 0,
            batch_bytes_max: BATCH_BYTES_FIRST,
            is_halved: false,
            limit: BATCH_BYTES_MAX,
            latency: Duration::ZERO,
        }
    }
}

impl Gathering {
    /// A policy for a store that takes batches of up to `limit` bytes.
    pub(super) fn with_limit(limit: usize) -> Self {
        Self {
            limit: limit.clamp(BATCH_BYTES_FIRST, BATCH_BYTES_MAX),
            ..Self::default()
        }
    }

    /// Records a sync.
    pub(super) fn synced(&mut self, bytes: usize, took: Duration) {
        self.recent_bytes = [self.recent_bytes[1], bytes];
        self.sync = took;
        if bytes <= BATCH_BYTES_MIN {
            // The latency estimate falls at once and rises slowly. On a busy machine many writes are slow for other
            // reasons than the disk's latency, and larger batches would only delay requests further.
            self.latency = took.min((self.latency * 7 + took) / 8);
        }
        // Adapt the size limit only after large batches: small ones say little about the disk's throughput.
        if bytes >= self.batch_bytes_max() / 2 {
            let in_time = bytes as f64 * self.batch_time().as_secs_f64() / took.as_secs_f64().max(1e-6);
            // If the store throttles writes, shrink the limit at once. It grows back slowly.
            let max = (in_time as usize).min((self.batch_bytes_max + in_time as usize) / 2);
            self.batch_bytes_max = max.clamp(BATCH_BYTES_MIN, self.limit);
        }
    }

    /// How long a batch of the maximum size should take on this disk.
    pub(super) fn batch_time(&self) -> Duration {
        BATCH_TIME.max(LATENCIES * self.latency)
    }

    /// The current size limit for a batch, in bytes.
    pub(super) fn batch_bytes_max(&self) -> usize {
        match self.is_halved {
            true => (self.batch_bytes_max / 2).max(BATCH_BYTES_MIN),
            false => self.batch_bytes_max,
        }
    }

    /// Sets whether batches get half of their size limit, so that other requests wait less for them.
    pub(super) fn halve_batches(&mut self, is_halved: bool) {
        self.is_halved = is_halved;
    }

    /// The number of queued bytes at which the writer syncs without waiting for more.
    pub(super) fn enough_bytes(&self) -> usize {
        let recent = self.recent_bytes[0].max(self.recent_bytes[1]);
        recent / 4 * 3
    }

    /// The longest time to wait for [`Self::enough_bytes`].
    pub(super) fn wait_max(&self) -> Duration {
        if self.sync < SYNC_MIN {
            Duration::ZERO
        } else {
            (self.sync / 2).min(WAIT_MAX)
        }
    }

    /// Whether the writer may wait for more requests before this batch. False while it backs off after a wait that
    /// gathered too few bytes.
    pub(super) fn may_wait(&mut self) -> bool {
        let may_wait = self.waits_to_skip == 0;
        self.waits_to_skip = self.waits_to_skip.saturating_sub(1);
        may_wait
    }

    /// Records whether a wait gathered enough bytes, and resets or doubles the backoff.
    pub(super) fn waited(&mut self, has_gained: bool) {
        self.penalty = match has_gained {
            true => 0,
            false => (self.penalty * 2).clamp(1, SKIPPED_WAITS_MAX),
        };
        self.waits_to_skip = self.penalty;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW: Duration = Duration::from_millis(10);

    #[test]
    fn much_less_than_in_recent_syncs_is_worth_waiting_for() {
        let mut gathering = Gathering::default();
        assert_eq!((gathering.enough_bytes(), gathering.wait_max()), (0, Duration::ZERO));
        gathering.synced(1_000_000, SLOW);
        gathering.synced(60_000, SLOW);
        assert_eq!((gathering.enough_bytes(), gathering.wait_max()), (750_000, SLOW / 2));
    }

    #[test]
    fn a_single_publisher_that_waits_for_each_confirm_never_waits_longer() {
        let mut gathering = Gathering::default();
        for bytes in [1_000_000, 1_100, 1_100] {
            gathering.synced(bytes, SLOW);
        }
        assert!(gathering.enough_bytes() < 1_100);
    }

    #[test]
    fn unsuccessful_waits_back_off() {
        let mut gathering = Gathering::default();
        let waits = (0..1_000).filter(|_| {
            let waits = gathering.may_wait();
            if waits {
                gathering.waited(false);
            }
            waits
        });
        assert!((30..40).contains(&waits.count()));
        gathering.waits_to_skip = 0;
        gathering.waited(true);
        assert!(gathering.may_wait() && gathering.may_wait());
    }

    #[test]
    fn large_batches_take_about_the_same_time_on_every_disk() {
        // Bytes per second, and the latency of a sync.
        for (speed, latency, expected_ms) in [
            (100e6, 1e-3, 9..12),
            (300e6, 10e-3, 30..42),
            // On this slow disk, even a batch of the minimum size takes longer than `BATCH_TIME`.
            (20e6, 0.0, 13..60),
            (1e9, 0.0, 8..9),
        ] {
            let mut gathering = Gathering::default();
            for _ in 0..50 {
                gathering.synced(1_000, Duration::from_secs_f64(latency));
            }
            let mut took = Duration::ZERO;
            for _ in 0..50 {
                let bytes = gathering.batch_bytes_max();
                took = Duration::from_secs_f64(latency + bytes as f64 / speed);
                gathering.synced(bytes, took);
            }
            assert!(expected_ms.contains(&took.as_millis()), "{speed} {latency}: {took:?}");
        }
        let mut gathering = Gathering::default();
        gathering.synced(1_000, Duration::from_secs(1));
        assert_eq!(gathering.batch_bytes_max(), BATCH_BYTES_FIRST);
    }

    #[test]
    fn a_slow_disk_is_known_even_if_no_batch_is_small() {
        let mut gathering = Gathering::default();
        for _ in 0..200 {
            let bytes = gathering.batch_bytes_max();
            gathering.synced(bytes, Duration::from_secs_f64(12e-3 + bytes as f64 / 300e6));
        }
        assert!(gathering.batch_bytes_max() > 4 * BATCH_BYTES_MIN, "{gathering:?}");
    }

    #[test]
    fn occasional_slow_writes_do_not_make_batches_larger() {
        let mut gathering = Gathering::default();
        for _ in 0..50 {
            for ms in [1, 20, 1] {
                gathering.synced(1_000, Duration::from_millis(ms));
            }
            let bytes = gathering.batch_bytes_max();
            gathering.synced(bytes, Duration::from_secs_f64(bytes as f64 / 100e6));
        }
        assert!(gathering.batch_bytes_max() < 1_100_000, "{gathering:?}");
    }

    #[test]
    fn a_quick_disk_is_used_at_once() {
        let mut gathering = Gathering::default();
        gathering.synced(1_000_000, Duration::from_micros(100));
        assert_eq!(gathering.wait_max(), Duration::ZERO);
    }
}
