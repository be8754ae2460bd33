//! The history of counters and gauges: rates over the last sample interval, and samples up to a day
//! old.
//!
//! Sampling is aligned to the wall clock: a tick is an interval of [`Clock::interval_ms`], counted
//! from 1970. So samples from several nodes can be added up. A value that never changes needs no
//! memory for its history.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::metrics::MetricGroup;

/// The maximum number of samples that a request may ask for.
const SAMPLES_MAX: u64 = 500;
/// Maximum number of samples per range, summed over all rows of a node's answer to a query. The
/// samples are computed under a lock that connections and queues need for their reports.
const LIST_SAMPLES_MAX: u64 = 20_000;

/// One resolution of the history: a ring buffer in which each slot holds a value's delta over
/// `ticks` ticks.
struct Level {
    ticks: u64,
    /// The offset of this resolution's slots in [`Ring`].
    from: usize,
    len: usize,
}

/// The resolutions of the history. With a tick of 5 s, they cover five minutes, one hour and one
/// day.
const LEVELS: [Level; 3] = [
    Level {
        ticks: 1,
        from: 0,
        len: 60,
    },
    Level {
        ticks: 12,
        from: 60,
        len: 60,
    },
    Level {
        ticks: 360,
        from: 120,
        len: 48,
    },
];

/// The history of one counter or gauge: its change per time slot, at each resolution. `f32` is
/// exact for message counts and close enough for bytes.
type Ring = [f32; 168];

/// The time of a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Clock {
    /// The number of whole sample intervals since 1970.
    pub tick: u64,
    /// The length of a tick.
    pub interval_ms: u64,
}

impl Clock {
    /// The clock at `now_ms`, in milliseconds since 1970.
    pub fn at(now_ms: u64, interval_ms: u64) -> Self {
        let interval_ms = interval_ms.max(1);
        Self {
            tick: now_ms / interval_ms,
            interval_ms,
        }
    }
}

/// A group of counters or gauges with their history.
#[derive(Clone, Debug, Default)]
pub(super) struct TimeSeries<T> {
    pub(super) now: T,
    /// The values at the tick `last`.
    sampled: T,
    last: u64,
    /// One entry per field of `T`, or empty before the first change. A ring is allocated when its
    /// field first changes.
    rings: Vec<Option<Box<Ring>>>,
    /// In place of the rings: each field's change at the tick `last`.
    changes: Box<[f32]>,
}

#[expect(clippy::cast_precision_loss, reason = "see `Ring`")]
fn change(old: u64, new: u64) -> f32 {
    new.wrapping_sub(old).cast_signed() as f32
}

impl<T: MetricGroup> TimeSeries<T> {
    /// The tick of the last sample in which something had changed; 0 if there was none.
    pub(super) fn changed(&self) -> u64 {
        self.last
    }

    /// Starts with `now` as the baseline, so that these values do not count as a change.
    pub(super) fn starting_at(now: T) -> Self {
        Self {
            now,
            sampled: now,
            ..Self::default()
        }
    }

    /// Like [`TimeSeries::sample`]. If it `is_brief`, it forgets the history and keeps only what
    /// the rates need.
    pub(super) fn sample_as(&mut self, tick: u64, is_brief: bool) {
        if !is_brief {
            self.sample(tick);
        } else if self.now != self.sampled {
            self.changes = (0..T::NAMES.len())
                .map(|index| change(self.sampled.at(index), self.now.at(index)))
                .collect();
            self.sampled = self.now;
            self.last = tick;
            self.rings = Vec::new();
        } else {
            self.rings = Vec::new();
        }
    }

    /// Records the deltas since the last sample.
    pub(super) fn sample(&mut self, tick: u64) {
        if self.now == self.sampled {
            return;
        }
        let last = std::mem::replace(&mut self.last, tick);
        self.rings.resize_with(T::NAMES.len(), || None);
        for (index, ring) in self.rings.iter_mut().enumerate() {
            let change = change(self.sampled.at(index), self.now.at(index));
            if ring.is_none() && change == 0.0 {
                continue;
            }
            let ring = ring.get_or_insert_with(|| Box::new([0.0; 168]));
            for level in &LEVELS {
                let slots = &mut ring[level.from..level.from + level.len];
                let slot = tick / level.ticks;
                let passed = (slot - (last / level.ticks).min(slot)).min(level.len as u64);
                for back in 0..passed {
                    slots[((slot - back) % level.len as u64) as usize] = 0.0;
                }
                slots[(slot % level.len as u64) as usize] += change;
            }
        }
        self.sampled = self.now;
        self.changes = Box::default();
    }

    /// How much the statistic at `index` has changed between the time `tick` and the last sample.
    fn since(&self, index: usize, tick: u64, now: u64) -> f64 {
        let Some(Some(ring)) = self.rings.get(index) else {
            return self
                .changes
                .get(index)
                .filter(|_| tick < self.last)
                .map_or(0.0, |change| f64::from(*change));
        };
        // Use the finest resolution that reaches back to `tick`.
        let reaches = |level: &&Level| now / level.ticks <= tick / level.ticks + level.len as u64;
        let level = LEVELS.iter().find(reaches).unwrap_or(&LEVELS[2]);
        let first =
            (tick / level.ticks + 1).max((now / level.ticks + 1).saturating_sub(level.len as u64));
        // Slots after the last written one hold stale data from the ring's previous cycle.
        (first..=self.last / level.ticks)
            .map(|slot| f64::from(ring[level.from + (slot % level.len as u64) as usize]))
            .sum()
    }

    /// The current values and rates, with samples if `span` is given.
    pub(super) fn read(&self, clock: Clock, span: Option<Span>) -> Reading<T> {
        let indexes = 0..T::NAMES.len();
        #[expect(clippy::cast_precision_loss, reason = "intervals are short")]
        let seconds = clock.interval_ms as f64 / 1_000.0;
        let rates = if self.last == clock.tick && clock.tick > 0 {
            let rate = |index| self.since(index, clock.tick - 1, clock.tick) / seconds;
            indexes.clone().map(rate).collect()
        } else {
            Vec::new()
        };
        let ticks = span.map_or_else(Vec::new, |span| span.ticks(clock));
        let value = |tick, index| {
            let since = self.since(index, tick, clock.tick);
            #[expect(clippy::cast_possible_truncation, reason = "see `Ring`")]
            self.sampled
                .at(index)
                .saturating_add_signed(-(since.round() as i64))
        };
        let samples = ticks.into_iter().map(|tick| Sample {
            timestamp: tick * clock.interval_ms,
            values: indexes
                .clone()
                .map(|index| value(tick, index))
                .collect::<Vec<_>>()
                .into(),
        });
        Reading {
            now: self.now,
            rates,
            samples: samples.collect(),
        }
    }
}

/// A range of samples: how far back it reaches and the interval between samples, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    pub age_s: u64,
    pub incr_s: u64,
}

impl Span {
    /// Returns `None` if either argument is 0 or the range has too many samples.
    pub fn new(age_s: u64, incr_s: u64) -> Option<Self> {
        let samples = age_s.checked_div(incr_s)?;
        (age_s > 0 && samples <= SAMPLES_MAX).then_some(Self { age_s, incr_s })
    }

    /// Shortens the range to its share of [`LIST_SAMPLES_MAX`] in a list of `rows` rows, but not
    /// below one interval.
    fn for_rows(self, rows: usize) -> Self {
        let intervals = (LIST_SAMPLES_MAX / rows.max(1) as u64).max(1);
        Self {
            age_s: self.age_s.min(self.incr_s.saturating_mul(intervals)),
            ..self
        }
    }

    /// The clock ticks to report a sample for, newest first: one every `incr_s`, going back `age_s`
    /// from now.
    fn ticks(self, clock: Clock) -> Vec<u64> {
        let step = (self.incr_s.saturating_mul(1_000) / clock.interval_ms).max(1);
        let count = (self.age_s.saturating_mul(1_000) / clock.interval_ms / step).min(SAMPLES_MAX);
        // Align to multiples of the step, so that charts do not jitter between refreshes.
        let newest = clock.tick / step;
        (0..=count)
            .map_while(|back| Some(newest.checked_sub(back)? * step))
            .collect()
    }
}

/// The sample ranges in the parameters of an HTTP API request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Spans {
    /// The sample range for queue lengths, from `lengths_age` and `lengths_incr`.
    pub lengths: Option<Span>,
    /// The sample range for message counters, from `msg_rates_age` and `msg_rates_incr`.
    pub msg_rates: Option<Span>,
    /// The sample range for network traffic, from `data_rates_age` and `data_rates_incr`.
    pub data_rates: Option<Span>,
    /// The sample range for resource usage and churn, from `node_stats_age` and `node_stats_incr`.
    pub node_stats: Option<Span>,
}

impl Spans {
    /// Parses a request's parameters. The error is the prefix of the first invalid `*_age` and
    /// `*_incr` pair, such as `lengths`.
    pub fn read<'a>(parameter: impl Fn(&str) -> Option<&'a str>) -> Result<Self, &'static str> {
        let span = |name: &'static str| {
            let number =
                |what| parameter(&format!("{name}_{what}")).map(|text| text.parse::<u64>().ok());
            match (number("age"), number("incr")) {
                (None, _) | (_, None) => Ok(None),
                (Some(age), Some(incr)) => age
                    .zip(incr)
                    .and_then(|(age, incr)| Span::new(age, incr))
                    .map(Some)
                    .ok_or(name),
            }
        };
        Ok(Self {
            lengths: span("lengths")?,
            msg_rates: span("msg_rates")?,
            data_rates: span("data_rates")?,
            node_stats: span("node_stats")?,
        })
    }

    /// Shortens the ranges for a list of `rows` rows, see [`Span::for_rows`].
    pub fn for_rows(self, rows: usize) -> Self {
        let shorten = |span: Option<Span>| span.map(|span| span.for_rows(rows));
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
}

/// A field of a reading in the HTTP API. Only one with samples allocates, because lists have
/// thousands of them.
#[derive(Serialize)]
#[serde(untagged)]
enum Field {
    Now(u64),
    Rate { rate: f64 },
    Samples(Value),
}

impl<T: MetricGroup> Reading<T> {
    /// Values without a history.
    pub fn of(now: T) -> Self {
        Self {
            now,
            ..Self::default()
        }
    }

    /// Adds another node's reading for the same object.
    pub fn add(&mut self, other: &Self) {
        self.now.add(&other.now);
        self.rates.resize(T::NAMES.len(), 0.0);
        for (sum, rate) in self.rates.iter_mut().zip(&other.rates) {
            *sum += rate;
        }
        if self.samples.is_empty() {
            self.samples.clone_from(&other.samples);
            return;
        }
        // Keep only the timestamps that both readings have: a node that lags slightly lacks the
        // newest sample.
        self.samples.retain_mut(|sample| {
            let same = other
                .samples
                .iter()
                .find(|other| other.timestamp == sample.timestamp);
            let Some(same) = same else {
                return other.samples.is_empty();
            };
            sample.values.add(&same.values);
            true
        });
    }

    /// Whether nothing has ever been counted.
    pub fn is_empty(&self) -> bool {
        self.now == T::default() && self.rates.iter().all(|rate| *rate == 0.0)
    }

    /// The values in the HTTP API's format: the fields `X` and `X_details` for each.
    pub fn fields(&self) -> impl Iterator<Item = (&'static str, impl Serialize)> {
        let both = |index| {
            [
                (T::NAMES[index], Field::Now(self.now.at(index))),
                (T::DETAILS[index], self.details(index)),
            ]
        };
        (0..T::NAMES.len()).flat_map(both)
    }

    /// The [`Reading::fields`] as an object, such as `message_stats`.
    pub fn to_json(&self) -> Map<String, Value> {
        self.fields()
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
    pub fn metric(&self, path: &[String]) -> Option<f64> {
        match path {
            #[expect(clippy::cast_precision_loss, reason = "to sort by")]
            [name] => Some(
                self.now
                    .at(T::NAMES.iter().position(|known| known == name)?) as f64,
            ),
            [name, what] if what == "rate" => Some(self.rate(name.strip_suffix("_details")?)),
            _ => None,
        }
    }

    fn details(&self, index: usize) -> Field {
        let rate = self.rates.get(index).copied().unwrap_or_default();
        let value = |sample: &Sample<T>| sample.values.at(index);
        let (Some(newest), Some(oldest)) = (self.samples.first(), self.samples.last()) else {
            return Field::Rate { rate };
        };
        #[expect(clippy::cast_precision_loss, reason = "for people to look at")]
        let (average, average_rate) = {
            let sum: f64 = self.samples.iter().map(|sample| value(sample) as f64).sum();
            let seconds = (newest.timestamp - oldest.timestamp).max(1) as f64 / 1_000.0;
            let change = value(newest).wrapping_sub(value(oldest)).cast_signed() as f64;
            (sum / self.samples.len() as f64, change / seconds)
        };
        let samples = self
            .samples
            .iter()
            .map(|sample| json!({ "sample": value(sample), "timestamp": sample.timestamp }));
        Field::Samples(json!({
            "rate": rate,
            "samples": samples.collect::<Vec<_>>(),
            "avg_rate": average_rate,
            "avg": average,
        }))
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

    fn clock(tick: u64) -> Clock {
        Clock {
            tick,
            interval_ms: 5_000,
        }
    }

    /// Increments a value at each of `ticks`, then reads it at `now`.
    fn grown(
        ticks: std::ops::RangeInclusive<u64>,
        now: u64,
        span: Option<Span>,
    ) -> Reading<Lengths> {
        let mut track = TimeSeries::<Lengths>::default();
        for tick in ticks {
            track.now.messages += 1;
            track.sample(tick);
        }
        track.read(clock(now), span)
    }

    #[test]
    fn a_rate_is_the_change_of_the_last_interval() {
        for is_brief in [false, true] {
            let mut track = TimeSeries::starting_at(lengths(100));
            assert!(track.read(clock(9), None).rates.is_empty());
            for (tick, messages, rate) in [
                (10, 150, 10.0),
                (11, 150, 0.0),
                (12, 100, -10.0),
                (13, 100, 0.0),
                (200, 105, 1.0),
            ] {
                track.now = lengths(messages);
                track.sample_as(tick, is_brief);
                let reading = track.read(clock(tick), None);
                let found = reading.rates.first().copied().unwrap_or_default();
                assert_eq!((reading.now, found), (lengths(messages), rate), "at {tick}");
            }
            assert_eq!(track.rings.is_empty(), is_brief);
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
            let reading = grown(first..=last, last, Span::new(age_s, incr_s));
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
            let reading = grown(99_900..=100_000, now, Span::new(300, 5));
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
        let span = Span::new(60, 5);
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
    fn json_is_what_clients_read() {
        let object = grown(100..=120, 120, Span::new(10, 5)).to_json();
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
            Spans::read(move |name| match name {
                "lengths_age" => Some(age),
                "lengths_incr" => Some(incr),
                _ => None,
            })
        };
        let span = Span {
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
            assert_eq!(read(age, incr), Err("lengths"), "{age} {incr}");
        }
        assert_eq!(Spans::read(|_| None), Ok(Spans::default()));
    }
}
