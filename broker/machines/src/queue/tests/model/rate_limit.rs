//! The rules of rate limits, as leaky buckets: each delivery pours its interval in, and the time
//! that passes drains it.

use super::*;

const TENTH_OF_A_SECOND_NS: u64 = 100_000_000;

/// The content of a leaky bucket, in nanoseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Bucket(u64);

impl Bucket {
    /// A bucket holds a tenth of a second, and at least one delivery.
    fn size(rate: Rate) -> u64 {
        rate.interval_ns().max(TENTH_OF_A_SECOND_NS)
    }

    /// The milliseconds until another delivery fits.
    fn wait_ms(self, rate: Option<Rate>) -> u64 {
        let Some(rate) = rate else { return 0 };
        let excess_ns = (self.0 + rate.interval_ns()).saturating_sub(Self::size(rate));
        excess_ns.div_ceil(1_000_000)
    }

    fn fill(&mut self, rate: Option<Rate>) {
        self.0 += rate.map_or(0, Rate::interval_ns);
    }

    fn drain(&mut self, elapsed_ms: u64) {
        self.0 = self.0.saturating_sub(elapsed_ms * 1_000_000);
    }

    fn resize(&mut self, rate: Option<Rate>) {
        self.0 = self.0.min(rate.map_or(0, Self::size));
    }
}

impl Model {
    fn queue_wait_ms(&self) -> u64 {
        self.queue_bucket
            .wait_ms(self.config.settings.delivery_rate)
    }

    pub(super) fn is_below_queue_rate(&self) -> bool {
        self.queue_wait_ms() == 0
    }

    /// Counts a delivery.
    pub(super) fn fill_buckets(&mut self) {
        self.queue_bucket.fill(self.config.settings.delivery_rate);
    }

    pub(super) fn drain_buckets(&mut self, elapsed_ms: u64) {
        self.queue_bucket.drain(elapsed_ms);
    }

    /// Precedes a change of the settings.
    pub(super) fn resize_buckets(&mut self, config: &Config) {
        self.queue_bucket.resize(config.settings.delivery_rate);
    }

    /// When a rate next allows the delivery of a message that it holds back from a consumer.
    pub(in crate::queue::tests) fn next_rate_due(&self) -> Option<u64> {
        let wait_ms = self.queue_wait_ms();
        let is_waiting = wait_ms > 0 && self.ready() > 0 && self.attached().count() > 0;
        is_waiting.then_some(self.time_ms + wait_ms)
    }
}
