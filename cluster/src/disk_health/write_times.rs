//! Collects how long the log writer's writes take, between two checks (ticks) of the disk's health.

/// The bytes that even a small cloud volume writes in a millisecond: 31 MiB/s. The time that a
/// write takes at this rate is subtracted from its measured time, so that one large message does
/// not look like a hung disk.
const SLOW_DISK_BYTES_PER_MS: u64 = 32 << 10;

/// The write times of one tick, in milliseconds. Each is reduced by the time that a slow but
/// healthy disk needs for the write's size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteLatencySample {
    /// The time of the quickest synced write that has finished. `None` if none has.
    pub quickest_write_ms: Option<u64>,
    /// The time of the slowest synced write that has finished. `None` if none has.
    pub slowest_write_ms: Option<u64>,
    /// The age of the write that is running. `None` if the writer is idle.
    pub running_write_age_ms: Option<u64>,
}

/// The times of the writes since the last [`WriteLatencySample`]. The caller passes in the time,
/// from one monotonic clock.
#[derive(Debug, Default)]
pub struct WriteTimes {
    quickest_write_ms: Option<u64>,
    slowest_write_ms: Option<u64>,
    /// When the running write would end on a disk without latency. `None` if no write is running.
    expected_end_at_ms: Option<u64>,
}

impl WriteTimes {
    /// Records that a write of this size begins.
    ///
    /// # Panics
    /// Panics if the previous write has not ended.
    pub fn record_write_start(&mut self, bytes: usize, now_ms: u64) {
        assert!(
            self.expected_end_at_ms.is_none(),
            "one write runs at a time"
        );
        self.expected_end_at_ms = Some(now_ms + bytes as u64 / SLOW_DISK_BYTES_PER_MS);
    }

    /// Records that the running write has ended. A write without a sync does not show how quick the
    /// disk is, so its time is ignored.
    ///
    /// # Panics
    /// Panics if no write is running.
    pub fn record_write_end(&mut self, was_synced: bool, now_ms: u64) {
        let due_ms = self
            .expected_end_at_ms
            .take()
            .expect("a write ends after it has begun");
        if was_synced {
            let took_ms = now_ms.saturating_sub(due_ms);
            self.quickest_write_ms = Some(self.quickest_write_ms.unwrap_or(took_ms).min(took_ms));
            self.slowest_write_ms = Some(self.slowest_write_ms.unwrap_or(took_ms).max(took_ms));
        }
    }

    /// Returns the latencies of the writes since the last call, and starts a new sample. A running
    /// write is included with its age so far.
    pub fn take_sample(&mut self, now_ms: u64) -> WriteLatencySample {
        WriteLatencySample {
            quickest_write_ms: self.quickest_write_ms.take(),
            slowest_write_ms: self.slowest_write_ms.take(),
            running_write_age_ms: self
                .expected_end_at_ms
                .map(|due_ms| now_ms.saturating_sub(due_ms)),
        }
    }
}
