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

    fn is_below_queue_rate(&self) -> bool {
        self.queue_wait_ms() == 0
    }

    pub(super) fn allows_deliveries(&self) -> bool {
        !self.config.is_paused && self.is_below_queue_rate()
    }

    /// Counts the delivery of a message.
    pub(super) fn fill_buckets(&mut self, seq: u64) {
        self.queue_bucket.fill(self.config.settings.delivery_rate);
        if let Some((_, key)) = self.messages[&seq].group.clone()
            && !key.is_empty()
        {
            let rate = self.config.settings.message_group_rate();
            self.key_buckets.entry(key.clone()).or_default().fill(rate);
            self.update_key_limit(key, rate);
        }
    }

    /// Lets time pass. Keys get their turns in the order in which their buckets have room again.
    pub(super) fn drain_buckets(&mut self, elapsed_ms: u64) {
        self.queue_bucket.drain(elapsed_ms);
        let rate = self.config.settings.message_group_rate();
        let mut keys_by_wait = BTreeSet::new();
        for (key, bucket) in &mut self.key_buckets {
            keys_by_wait.insert((bucket.wait_ms(rate), key.clone()));
            bucket.drain(elapsed_ms);
        }
        for (_, key) in keys_by_wait {
            self.update_key_limit(key, rate);
        }
    }

    /// Precedes a change of the settings.
    pub(super) fn resize_buckets(&mut self, config: &Config) {
        self.queue_bucket.resize(config.settings.delivery_rate);
        let rate = config.settings.message_group_rate();
        for (key, mut bucket) in self.key_buckets.clone() {
            bucket.resize(rate);
            self.key_buckets.insert(key.clone(), bucket);
            self.update_key_limit(key, rate);
        }
    }

    fn update_key_limit(&mut self, key: Vec<u8>, rate: Option<Rate>) {
        if self.key_buckets[&key].wait_ms(rate) > 0 {
            self.keys_at_limit.insert(key);
        } else {
            self.keys_at_limit.remove(&key);
        }
        self.update_turns();
    }

    /// When a rate may next allow the delivery of a message that it holds back from a consumer.
    pub(in crate::queue::tests) fn next_rate_due(&self) -> Option<u64> {
        if self.ready() == 0 || self.attached().count() == 0 || self.next_ready().is_some() {
            return None;
        }
        if self.config.is_paused {
            return None;
        }
        if !self.is_below_queue_rate() {
            return Some(self.time_ms + self.queue_wait_ms());
        }
        let rate = self.config.settings.message_group_rate();
        self.keys_at_limit
            .iter()
            .map(|key| self.time_ms + self.key_buckets[key].wait_ms(rate))
            .min()
    }
}
