//! The history of counters and gauges: rates over the last sample interval, and samples up to a day
//! old.
//!
//! Sampling is aligned to the wall clock: a tick is an interval of [`SampleTime::interval_ms`],
//! counted from 1970. So samples from several nodes can be added up. A value that never changes
//! needs no memory for its history.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::metrics::MetricGroup;

/// The maximum number of samples that a request may ask for.
const SAMPLES_MAX: u64 = 500;
/// Maximum number of samples per range, summed over all rows of a node's answer to a query. The
/// samples are computed under a lock that connections and queues need for their reports.
const LIST_SAMPLES_MAX: u64 = 20_000;

/// One resolution of the history: a ring buffer in which each slot holds a value's delta over
/// `ticks_per_slot` ticks.
struct Resolution {
    ticks_per_slot: u64,
    /// The position of this resolution's first slot in [`HistoryRing`].
    first_slot_index: usize,
    slot_count: u64,
}

impl Resolution {
    /// The number of the time slot that contains `tick`, counted from 1970.
    fn slot_of(&self, tick: u64) -> u64 {
        tick / self.ticks_per_slot
    }

    /// Where in a [`HistoryRing`] the time slot with the number `slot` is stored.
    fn ring_index(&self, slot: u64) -> usize {
        self.first_slot_index + (slot % self.slot_count) as usize
    }

    /// Whether, at `now_tick`, this resolution still has all slots after that of `past_tick`.
    fn reaches_back_to(&self, past_tick: u64, now_tick: u64) -> bool {
        self.slot_of(now_tick) <= self.slot_of(past_tick) + self.slot_count
    }

    /// Adds `change` to the slot of `tick`. First clears the slots that have begun since
    /// `previous_tick`, because they hold data from the ring's previous cycle.
    fn record(&self, ring: &mut HistoryRing, change: f32, previous_tick: u64, tick: u64) {
        let slot = self.slot_of(tick);
        let new_slots = slot.saturating_sub(self.slot_of(previous_tick));
        for back in 0..new_slots.min(self.slot_count) {
            ring[self.ring_index(slot - back)] = 0.0;
        }
        ring[self.ring_index(slot)] += change;
    }
}

/// The resolutions of the history, the finest first. With a tick of 5 s, they cover five minutes,
/// one hour and one day.
const RESOLUTIONS: [Resolution; 3] = [
    Resolution {
        ticks_per_slot: 1,
        first_slot_index: 0,
        slot_count: 60,
    },
    Resolution {
        ticks_per_slot: 12,
        first_slot_index: 60,
        slot_count: 60,
    },
    Resolution {
        ticks_per_slot: 360,
        first_slot_index: 120,
        slot_count: 48,
    },
];

/// The number of slots of all [`RESOLUTIONS`] together.
const RING_LEN: usize = 168;

/// The history of one counter or gauge: its change per time slot, at each resolution. `f32` is
/// exact for message counts and close enough for bytes.
type HistoryRing = [f32; RING_LEN];

/// How much of its past a [`TimeSeries`] keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Retention {
    /// Samples at all resolutions.
    #[default]
    History,
    /// Only the latest change, which is what the rates need. This saves memory.
    RatesOnly,
}

/// The time of a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SampleTime {
    /// The number of whole sample intervals since 1970.
    pub tick: u64,
    /// The earliest tick for which values are known, such as that of the node's first sample.
    pub first_tick: u64,
    /// The length of a sample interval.
    pub interval_ms: u64,
}

impl SampleTime {
    /// The clock at `now_ms`, in milliseconds since 1970.
    pub fn at(now_ms: u64, interval_ms: u64) -> Self {
        let interval_ms = interval_ms.max(1);
        Self {
            tick: now_ms / interval_ms,
            first_tick: 0,
            interval_ms,
        }
    }
}

/// A group of counters or gauges with their history.
#[derive(Clone, Debug, Default)]
pub(super) struct TimeSeries<T> {
    /// The current values.
    pub(super) current: T,
    /// The values at `changed_tick`.
    last_sampled: T,
    /// The tick of the last sample in which something had changed.
    changed_tick: u64,
    /// One entry per field of `T`, or empty before the first change. A ring is allocated when its
    /// field first changes.
    rings: Vec<Option<Box<HistoryRing>>>,
    /// Each field's change at `changed_tick`. Only set if the series keeps no history, but only
    /// rates.
    latest_changes: Box<[f32]>,
}

/// The signed difference from `old` to `new`.
#[expect(clippy::cast_precision_loss, reason = "see `Ring`")]
fn signed_difference(old: u64, new: u64) -> f32 {
    new.wrapping_sub(old).cast_signed() as f32
}

impl<T: MetricGroup> TimeSeries<T> {
    /// The tick of the last sample in which something had changed; 0 if there was none.
    pub(super) fn changed_tick(&self) -> u64 {
        self.changed_tick
    }

    /// Starts with `now` as the baseline, so that these values do not count as a change.
    pub(super) fn with_baseline(current: T) -> Self {
        Self {
            current,
            last_sampled: current,
            ..Self::default()
        }
    }

    /// Records the deltas since the last sample, and keeps as much of the past as `retention` says.
    pub(super) fn sample_with_retention(&mut self, tick: u64, retention: Retention) {
        match retention {
            Retention::History => self.sample(tick),
            Retention::RatesOnly => self.sample_rates_only(tick),
        }
    }

    /// Discards the history, and records only the deltas since the last sample.
    fn sample_rates_only(&mut self, tick: u64) {
        self.rings = Vec::new();
        if self.current == self.last_sampled {
            return;
        }
        self.latest_changes = (0..T::NAMES.len())
            .map(|index| {
                signed_difference(
                    self.last_sampled.value_at(index),
                    self.current.value_at(index),
                )
            })
            .collect();
        self.last_sampled = self.current;
        self.changed_tick = tick;
    }

    /// Adds the deltas since the last sample to the history.
    pub(super) fn sample(&mut self, tick: u64) {
        if self.current == self.last_sampled {
            return;
        }
        self.rings.resize_with(T::NAMES.len(), || None);
        for (index, ring) in self.rings.iter_mut().enumerate() {
            let change = signed_difference(
                self.last_sampled.value_at(index),
                self.current.value_at(index),
            );
            if ring.is_none() && change == 0.0 {
                continue;
            }
            let ring = ring.get_or_insert_with(|| Box::new([0.0; RING_LEN]));
            for resolution in &RESOLUTIONS {
                resolution.record(ring, change, self.changed_tick, tick);
            }
        }
        self.last_sampled = self.current;
        self.changed_tick = tick;
        self.latest_changes = Box::default();
    }

    /// How much the statistic at `index` has changed between `past_tick` and the last sample.
    fn change_since(&self, index: usize, past_tick: u64, now_tick: u64) -> f64 {
        let Some(Some(ring)) = self.rings.get(index) else {
            return match self.latest_changes.get(index) {
                Some(change) if past_tick < self.changed_tick => f64::from(*change),
                _ => 0.0,
            };
        };

        let [.., coarsest] = &RESOLUTIONS;
        let resolution = RESOLUTIONS
            .iter()
            .find(|resolution| resolution.reaches_back_to(past_tick, now_tick))
            .unwrap_or(coarsest);
        let oldest_kept_slot =
            (resolution.slot_of(now_tick) + 1).saturating_sub(resolution.slot_count);
        let first_slot = oldest_kept_slot.max(resolution.slot_of(past_tick) + 1);
        // Slots after the last written one hold stale data from the ring's previous cycle.
        let last_slot = resolution.slot_of(self.changed_tick);
        (first_slot..=last_slot)
            .map(|slot| f64::from(ring[resolution.ring_index(slot)]))
            .sum()
    }

    /// The current values and rates, with samples if `span` is given.
    pub(super) fn read(&self, clock: SampleTime, span: Option<SampleRange>) -> Reading<T> {
        let ticks = span.map_or_else(Vec::new, |span| span.sample_ticks(clock));
        let reaches_too_far = ticks
            .last()
            .is_some_and(|oldest| *oldest < clock.first_tick);
        let samples = ticks.into_iter().map(|tick| Sample {
            timestamp: tick * clock.interval_ms,
            values: self.values_at(tick, clock.tick),
        });
        Reading {
            now: self.current,
            rates: self.rates(clock),
            samples: samples.collect(),
            known_since_ms: reaches_too_far.then_some(clock.first_tick * clock.interval_ms),
        }
    }

    /// Each field's change per second in the last sample interval; empty if nothing changed then.
    fn rates(&self, clock: SampleTime) -> Vec<f64> {
        if clock.tick == 0 || self.changed_tick != clock.tick {
            return Vec::new();
        }
        #[expect(clippy::cast_precision_loss, reason = "intervals are short")]
        let seconds = clock.interval_ms as f64 / 1_000.0;
        (0..T::NAMES.len())
            .map(|index| self.change_since(index, clock.tick - 1, clock.tick) / seconds)
            .collect()
    }

    /// Reconstructs the values at `past_tick`, by undoing the changes since then.
    fn values_at(&self, past_tick: u64, now_tick: u64) -> T {
        let mut values = Vec::with_capacity(T::NAMES.len());
        for index in 0..T::NAMES.len() {
            #[expect(clippy::cast_possible_truncation, reason = "see `Ring`")]
            let change = self.change_since(index, past_tick, now_tick).round() as i64;
            values.push(
                self.last_sampled
                    .value_at(index)
                    .saturating_add_signed(-change),
            );
        }
        T::from(values)
    }
}

/// A range of samples: how far back it reaches and the interval between samples, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SampleRange {
    pub age_s: u64,
    pub incr_s: u64,
}

impl SampleRange {
    /// Returns `None` if either argument is 0 or the range has too many samples.
    pub fn new(age_s: u64, incr_s: u64) -> Option<Self> {
        let samples = age_s.checked_div(incr_s)?;
        (age_s > 0 && samples <= SAMPLES_MAX).then_some(Self { age_s, incr_s })
    }

    /// Shortens the range of samples so that a list of `rows` rows stays within
    /// [`LIST_SAMPLES_MAX`] samples in all. The range stays at least one interval long.
    fn limited_for_rows(self, rows: usize) -> Self {
        let intervals = (LIST_SAMPLES_MAX / rows.max(1) as u64).max(1);
        Self {
            age_s: self.age_s.min(self.incr_s.saturating_mul(intervals)),
            ..self
        }
    }

    /// The clock ticks to report a sample for, newest first: one every `incr_s`, going back `age_s`
    /// from now.
    fn sample_ticks(self, clock: SampleTime) -> Vec<u64> {
        let step_ticks = (self.incr_s.saturating_mul(1_000) / clock.interval_ms).max(1);
        let age_ticks = self.age_s.saturating_mul(1_000) / clock.interval_ms;
        let step_count = (age_ticks / step_ticks).min(SAMPLES_MAX);

        // Align to multiples of the step, so that charts do not jitter between refreshes.
        let newest_step = clock.tick / step_ticks;
        let oldest_step = newest_step.saturating_sub(step_count);
        (oldest_step..=newest_step)
            .rev()
            .map(|step| step * step_ticks)
            .collect()
    }
}

/// The sample ranges in the parameters of an HTTP API request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SampleRanges {
    /// The sample range for queue lengths, from `lengths_age` and `lengths_incr`.
    pub lengths: Option<SampleRange>,
    /// The sample range for message counters, from `msg_rates_age` and `msg_rates_incr`.
    pub msg_rates: Option<SampleRange>,
    /// The sample range for network traffic, from `data_rates_age` and `data_rates_incr`.
    pub data_rates: Option<SampleRange>,
    /// The sample range for resource usage and churn, from `node_stats_age` and `node_stats_incr`.
    pub node_stats: Option<SampleRange>,
}

/// A request's `*_age` and `*_incr` parameters are not numbers, or no valid range of samples.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{prefix}_age and {prefix}_incr are no valid range of samples")]
pub struct InvalidSampleRange {
    /// The prefix of the two parameters, such as `lengths`.
    pub prefix: &'static str,
}

/// Parses the parameters `<prefix>_age` and `<prefix>_incr`. Returns `None` if either is missing.
fn parse_sample_range<'a>(
    prefix: &'static str,
    parameter: impl Fn(&str) -> Option<&'a str>,
) -> Result<Option<SampleRange>, InvalidSampleRange> {
    let age = parameter(&format!("{prefix}_age"));
    let increment = parameter(&format!("{prefix}_incr"));
    let (Some(age), Some(increment)) = (age, increment) else {
        return Ok(None);
    };

    let (Ok(age_s), Ok(incr_s)) = (age.parse(), increment.parse()) else {
        return Err(InvalidSampleRange { prefix });
    };
    let span = SampleRange::new(age_s, incr_s).ok_or(InvalidSampleRange { prefix })?;
    Ok(Some(span))
}

impl SampleRanges {
    /// Parses the ranges of a request. `parameter` returns the value of the parameter with a name.
    ///
    /// # Errors
    ///
    /// Fails at the first invalid pair of `*_age` and `*_incr`.
    pub fn from_parameters<'a>(
        parameter: impl Fn(&str) -> Option<&'a str>,
    ) -> Result<Self, InvalidSampleRange> {
        Ok(Self {
            lengths: parse_sample_range("lengths", &parameter)?,
            msg_rates: parse_sample_range("msg_rates", &parameter)?,
            data_rates: parse_sample_range("data_rates", &parameter)?,
            node_stats: parse_sample_range("node_stats", &parameter)?,
        })
    }

    /// Shortens the ranges so that a list of `rows` rows stays within the limit for samples.
    pub fn limited_for_rows(self, rows: usize) -> Self {
        let shorten = |span: Option<SampleRange>| span.map(|span| span.limited_for_rows(rows));
        Self {
            lengths: shorten(self.lengths),
            msg_rates: shorten(self.msg_rates),
            data_rates: shorten(self.data_rates),
            node_stats: shorten(self.node_stats),
        }
    }
}

/// The values at one point in time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample<T> {
    /// When the sample was taken, in milliseconds since 1970.
    pub timestamp: u64,
    pub values: T,
}

/// Current values with their rates and samples. Readings from several nodes can be added up.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Reading<T> {
    pub now: T,
    /// Per-second rates over the last sample interval, in the order of [`MetricGroup::NAMES`].
    /// Empty if nothing changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rates: Vec<f64>,
    /// Past values, newest first. Empty unless samples were requested.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub samples: Vec<Sample<T>>,
    /// Set if there are samples from before this time, in milliseconds since 1970, for which a node
    /// has no history. They repeat the earliest values that it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known_since_ms: Option<u64>,
}

/// The value of one statistic's field in the HTTP API's JSON. Only `Samples` allocates, because a
/// listing has thousands of such fields.
#[derive(Serialize)]
#[serde(untagged)]
enum JsonField {
    Now(u64),
    Rate { rate: f64 },
    Samples(Value),
}

impl<T: MetricGroup> Reading<T> {
    /// Creates a reading of the values `now`, without rates or samples.
    pub fn from_values(now: T) -> Self {
        Self {
            now,
            ..Self::default()
        }
    }

    /// Adds another node's reading for the same object.
    pub fn add(&mut self, other: &Self) {
        self.now.add(&other.now);
        self.known_since_ms = self.known_since_ms.max(other.known_since_ms);
        self.rates.resize(T::NAMES.len(), 0.0);
        for (sum, rate) in self.rates.iter_mut().zip(&other.rates) {
            *sum += rate;
        }
        if self.samples.is_empty() {
            self.samples.clone_from(&other.samples);
            return;
        }
        if other.samples.is_empty() {
            return;
        }

        // Keep only the timestamps that both readings have: a node that lags slightly lacks the
        // newest sample.
        self.samples.retain_mut(|sample| {
            let counterpart = other
                .samples
                .iter()
                .find(|other| other.timestamp == sample.timestamp);
            let Some(counterpart) = counterpart else {
                return false;
            };
            sample.values.add(&counterpart.values);
            true
        });
    }

    /// Whether the values of this sample were measured.
    pub fn is_known(&self, sample: &Sample<T>) -> bool {
        self.known_since_ms
            .is_none_or(|since_ms| sample.timestamp >= since_ms)
    }

    /// Whether nothing has ever been counted.
    pub fn is_empty(&self) -> bool {
        self.now == T::default() && self.rates.iter().all(|rate| *rate == 0.0)
    }

    /// The values in the HTTP API's format: the fields `X` and `X_details` for each.
    pub fn json_fields(&self) -> impl Iterator<Item = (&'static str, impl Serialize)> {
        (0..T::NAMES.len()).flat_map(|index| {
            [
                (T::NAMES[index], JsonField::Now(self.now.value_at(index))),
                (T::DETAILS_NAMES[index], self.details_field(index)),
            ]
        })
    }

    /// The [`Reading::json_fields`] as an object, such as `message_stats`.
    pub fn to_json(&self) -> Map<String, Value> {
        self.json_fields()
            .map(|(name, field)| (name.to_owned(), json!(field)))
            .collect()
    }

    /// The rate of the metric `name`, per second.
    pub fn rate(&self, name: &str) -> f64 {
        T::NAMES
            .iter()
            .zip(&self.rates)
            .find(|(known, _)| **known == name)
            .map_or(0.0, |(_, rate)| *rate)
    }

    /// The value or rate at a JSON path: `X` or `X_details.rate`.
    pub fn value_at_path(&self, path: &[String]) -> Option<f64> {
        match path {
            #[expect(clippy::cast_precision_loss, reason = "to sort by")]
            [name] => {
                let index = T::NAMES.iter().position(|known| known == name)?;
                Some(self.now.value_at(index) as f64)
            }
            [name, field] if field == "rate" => Some(self.rate(name.strip_suffix("_details")?)),
            _ => None,
        }
    }

    /// The field `X_details` of the statistic at `index`: its rate, and its samples with their
    /// averages if the reading has any.
    #[expect(clippy::cast_precision_loss, reason = "for people to look at")]
    fn details_field(&self, index: usize) -> JsonField {
        let rate = self.rates.get(index).copied().unwrap_or_default();
        let value = |sample: &Sample<T>| sample.values.value_at(index);
        let (Some(newest), Some(oldest)) = (self.samples.first(), self.samples.last()) else {
            return JsonField::Rate { rate };
        };

        let sum: f64 = self.samples.iter().map(|sample| value(sample) as f64).sum();
        let average = sum / self.samples.len() as f64;
        let seconds = (newest.timestamp - oldest.timestamp).max(1) as f64 / 1_000.0;
        let change = value(newest).wrapping_sub(value(oldest)).cast_signed() as f64;
        let average_rate = change / seconds;

        let samples = self
            .samples
            .iter()
            .map(|sample| json!({ "sample": value(sample), "timestamp": sample.timestamp }));
        let mut details = json!({
            "rate": rate,
            "samples": samples.collect::<Vec<_>>(),
            "avg_rate": average_rate,
            "avg": average,
        });
        // RabbitMQ's clients expect a number in each sample, so the unknown ones stay.
        if let Some(since_ms) = self.known_since_ms {
            details["known_since"] = since_ms.into();
        }
        JsonField::Samples(details)
    }
}

#[cfg(test)]
mod tests {
    use super::super::metrics::Lengths;
    use super::*;

    fn lengths(messages: u64) -> Lengths {
        Lengths {
            messages,
            ..Lengths::default()
        }
    }

    fn clock(tick: u64) -> SampleTime {
        SampleTime::at(tick * 5_000, 5_000)
    }

    /// Increments a value at each of `ticks`, then reads it at `now`.
    fn grown(
        ticks: std::ops::RangeInclusive<u64>,
        now: u64,
        span: Option<SampleRange>,
    ) -> Reading<Lengths> {
        let mut track = TimeSeries::<Lengths>::default();
        for tick in ticks {
            track.current.messages += 1;
            track.sample(tick);
        }
        track.read(clock(now), span)
    }

    #[test]
    fn a_rate_is_the_change_of_the_last_interval() {
        for retention in [Retention::History, Retention::RatesOnly] {
            let mut track = TimeSeries::with_baseline(lengths(100));
            assert!(track.read(clock(9), None).rates.is_empty());
            for (tick, messages, rate) in [
                (10, 150, 10.0),
                (11, 150, 0.0),
                (12, 100, -10.0),
                (13, 100, 0.0),
                (200, 105, 1.0),
            ] {
                track.current = lengths(messages);
                track.sample_with_retention(tick, retention);
                let reading = track.read(clock(tick), None);
                let found = reading.rates.first().copied().unwrap_or_default();
                assert_eq!((reading.now, found), (lengths(messages), rate), "at {tick}");
            }
            assert_eq!(track.rings.is_empty(), retention == Retention::RatesOnly);
        }
    }

    #[test]
    fn history_covers_a_day() {
        // Two days with one message per tick.
        let first = 1_000_000 * 360;
        let last = first + 2 * 48 * 360;
        let count = last - first + 1;
        for (age_s, incr_s, slack) in [
            (60, 5, 0),
            (300, 5, 0),
            (3_600, 60, 12),
            (86_000, 1_800, 360),
        ] {
            let reading = grown(first..=last, last, SampleRange::new(age_s, incr_s));
            assert_eq!(reading.samples.len() as u64, age_s / incr_s + 1);
            for sample in &reading.samples {
                let tick = sample.timestamp / 5_000;
                let expected = count - (last - tick);
                assert!(
                    sample.values.messages.abs_diff(expected) <= slack,
                    "{age_s}: {} at {tick}, not {expected}",
                    sample.values.messages
                );
            }
        }
    }

    #[test]
    fn after_a_pause_old_changes_are_not_taken_for_new_ones() {
        for pause in [1, 59, 60, 61, 700, 20_000] {
            let now = 100_000 + pause;
            let reading = grown(99_900..=100_000, now, SampleRange::new(300, 5));
            assert!(reading.rates.is_empty(), "after {pause}");
            for sample in &reading.samples {
                let tick = sample.timestamp / 5_000;
                let expected = 101 - 100_000_u64.saturating_sub(tick);
                assert_eq!(sample.values.messages, expected, "after {pause}, at {tick}");
            }
        }
    }

    #[test]
    fn readings_of_nodes_add_up() {
        let span = SampleRange::new(60, 5);
        let mut one = grown(100..=120, 120, span);
        one.add(&grown(110..=120, 120, span));
        assert_eq!((one.now.messages, one.rates[0]), (32, 0.4));
        let newest: Vec<u64> = one
            .samples
            .iter()
            .take(3)
            .map(|sample| sample.values.messages)
            .collect();
        assert_eq!(newest, [32, 30, 28]);
        // Add the reading of a node that lags by one tick.
        one.add(&grown(110..=119, 119, span));
        assert_eq!(one.samples[0].timestamp, 119 * 5_000);
        assert_eq!(one.samples[0].values.messages, 40);
    }

    #[test]
    fn a_sum_is_unknown_until_all_its_nodes_have_a_history() {
        let span = SampleRange::new(60, 5);
        let mut sum = grown(100..=120, 120, span);
        assert_eq!(sum.known_since_ms, None);

        let restarted = SampleTime {
            first_tick: 118,
            ..clock(120)
        };
        sum.add(&TimeSeries::default().read(restarted, span));
        let known = sum.samples.iter().filter(|sample| sum.is_known(sample));
        assert_eq!((known.count(), sum.samples.len()), (3, 13));
        assert_eq!(sum.to_json()["messages_details"]["known_since"], 590_000);
    }

    #[test]
    fn json_is_what_clients_read() {
        let object = grown(100..=120, 120, SampleRange::new(10, 5)).to_json();
        assert_eq!(object["messages"], json!(21));
        assert_eq!(object["messages_ready_details"]["rate"], json!(0.0));
        assert_eq!(
            object["messages_details"],
            json!({
                "rate": 0.2,
                "samples": [
                    { "sample": 21, "timestamp": 600_000 },
                    { "sample": 20, "timestamp": 595_000 },
                    { "sample": 19, "timestamp": 590_000 },
                ],
                "avg_rate": 0.2,
                "avg": 20.0,
            })
        );
        let bare = grown(1..=1, 1, None).to_json();
        assert_eq!(bare["messages_details"], json!({ "rate": 0.2 }));
    }

    #[test]
    fn parameters_are_checked() {
        let read = |age: &'static str, incr: &'static str| {
            SampleRanges::from_parameters(move |name| match name {
                "lengths_age" => Some(age),
                "lengths_incr" => Some(incr),
                _ => None,
            })
        };
        let span = SampleRange {
            age_s: 60,
            incr_s: 5,
        };
        assert_eq!(read("60", "5").map(|spans| spans.lengths), Ok(Some(span)));
        for (age, incr) in [
            ("60", "0"),
            ("0", "5"),
            ("x", "5"),
            ("6000", "1"),
            ("-1", "5"),
        ] {
            assert_eq!(
                read(age, incr),
                Err(InvalidSampleRange { prefix: "lengths" }),
                "{age} {incr}"
            );
        }
        assert_eq!(
            SampleRanges::from_parameters(|_| None),
            Ok(SampleRanges::default())
        );
    }
}
