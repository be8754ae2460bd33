//! Collects how long the log writer's writes take, between two checks (ticks) of the disk's health.

/// The bytes that even a small cloud volume writes in a millisecond: 31 MiB/s. The time that a
/// write takes at this rate is subtracted from its measured time, so that one large message does
/// not look like a hung disk.
const BYTES_PER_MS: u64 = 32 << 10;

/// The write times of one tick, in milliseconds. Each is reduced by the time that a slow but
/// healthy disk needs for the write's size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    /// The time of the quickest synced write that has finished. `None` if none has.
    pub quickest_ms: Option<u64>,
    /// The time of the slowest synced write that has finished. `None` if none has.
    pub slowest_ms: Option<u64>,
    /// The age of the write that is running. `None` if the writer is idle.
    pub running_ms: Option<u64>,
}

/// The times of the writes since the last [`Sample`]. The caller passes in the time, from one
/// monotonic clock.
#[derive(Debug, Default)]
pub struct WriteTimes {
    quickest_ms: Option<u64>,
    slowest_ms: Option<u64>,
    /// When the running write would end on a disk without latency. `None` if no write is running.
    due_ms: Option<u64>,
}

impl WriteTimes {
    /// Records that a write of this size begins.
    ///
    /// # Panics
    /// Panics if the previous write has not ended.
    pub fn begin(&mut self, bytes: usize, now_ms: u64) {
        assert!(self.due_ms.is_none(), "one write runs at a time");
        self.due_ms = Some(now_ms + bytes as u64 / BYTES_PER_MS);
    }

    /// Records that the running write has ended. A write without a sync does not show how quick the
    /// disk is, so its time is ignored.
    ///
    /// # Panics
    /// Panics if no write is running.
    pub fn end(&mut self, was_synced: bool, now_ms: u64) {
        let due_ms = self.due_ms.take().expect("a write ends after it has begun");
        if was_synced {
            let took_ms = now_ms.saturating_sub(due_ms);
            self.quickest_ms = Some(self.quickest_ms.unwrap_or(took_ms).min(took_ms));
            self.slowest_ms = Some(self.slowest_ms.unwrap_or(took_ms).max(took_ms));
        }
    }

    /// Returns the times of the writes since the last call, and forgets those of the finished
    /// writes.
    pub fn take_sample(&mut self, now_ms: u64) -> Sample {
        Sample {
            quickest_ms: self.quickest_ms.take(),
            slowest_ms: self.slowest_ms.take(),
            running_ms: self.due_ms.map(|due_ms| now_ms.saturating_sub(due_ms)),
        }
    }
}
