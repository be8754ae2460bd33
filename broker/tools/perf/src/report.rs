//! The result of a run, as text and as JSON.

use std::fmt;

use serde::Serialize;

use super::{
    latency::Summary,
    meter::{Counter, Totals},
    options::{Options, Protocol},
};

/// The result of a run. Latencies are in microseconds.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Report {
    /// The server's product name and version.
    pub server: String,
    pub setup: Setup,
    /// The duration of the measurement.
    pub seconds: f64,
    pub published: Rate,
    pub confirmed: Rate,
    pub consumed: Rate,
    /// Publishes that the server refused.
    pub nacked: u64,
    /// Messages still unconfirmed after the final wait.
    pub unconfirmed: u64,
    pub redelivered: u64,
    /// Only with MQTT: the number of expected deliveries that never came, or came only with the DUP
    /// flag, during the whole run.
    pub lost: u64,
    /// MQTT: how often a subscriber lost its connection during the whole run.
    pub disconnects: u64,
    /// The time from a publish to its confirm.
    pub confirm_latency: Option<Summary>,
    /// The time from a publish to its delivery.
    pub deliver_latency: Option<Summary>,
    /// User and system time of this program while it measured.
    pub cpu_s: Option<f64>,
    /// `cpu_s` per message published or consumed, in microseconds.
    pub cpu_us_per_message: Option<f64>,
    /// The CPU time of the processes that `--watch` names.
    pub watched_cpu_s: Option<f64>,
    /// `watched_cpu_s` per message published (or consumed, if none was published), in microseconds.
    pub watched_cpu_us_per_message: Option<f64>,
}

/// The parameters of the run.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Setup {
    pub protocol: Protocol,
    pub publishers: u32,
    pub consumers: u32,
    pub queues: u32,
    pub queue_type: Option<&'static str>,
    pub durable: bool,
    pub persistent: bool,
    pub fanout: bool,
    pub calls: bool,
    pub topic_bindings: Option<u32>,
    pub size: usize,
    pub confirm: u32,
    pub rate: Option<f64>,
    pub prefetch: u16,
    pub ack_every: Option<u32>,
    pub qos: Option<u8>,
    pub ahead: Option<u32>,
}

impl Setup {
    pub(super) fn from_options(options: &Options) -> Self {
        Self {
            protocol: options.protocol,
            publishers: options.publishers,
            consumers: options.consumers,
            queues: options.queues,
            queue_type: options.queue_type.map(super::options::QueueType::as_str),
            durable: !options.transient,
            persistent: options.persistent,
            fanout: options.fanout,
            calls: options.calls,
            topic_bindings: options.topic_bindings,
            size: options.size,
            confirm: options.confirm,
            rate: options.rate,
            prefetch: options.prefetch,
            ack_every: (!options.no_ack).then_some(options.ack_every),
            qos: options.is_mqtt().then_some(options.qos),
            ahead: options.ahead,
        }
    }
}

/// A number of messages, the time in which they were counted, and the resulting messages per
/// second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct Rate {
    pub count: u64,
    pub seconds: f64,
    pub per_s: f64,
}

impl Rate {
    fn new(count: u64, ns: u64) -> Self {
        let seconds = ns as f64 / 1e9;
        Self {
            count,
            seconds,
            per_s: if ns > 0 { count as f64 / seconds } else { 0.0 },
        }
    }
}

/// The measurement interval, with the totals at its start and end.
pub(super) struct MeasuredInterval {
    pub(super) start_ns: u64,
    pub(super) end_ns: u64,
    pub(super) start_totals: Totals,
    pub(super) end_totals: Totals,
    /// If set, each rate is computed up to its counter's last increment instead of `end_ns`.
    pub(super) ends_at_last_message: bool,
}

impl MeasuredInterval {
    /// Computes the rate of one counter during this interval. `total` selects the counter.
    pub(super) fn rate(&self, total: impl Fn(&Totals) -> Counter) -> Rate {
        let to = total(&self.end_totals);
        let end = if self.ends_at_last_message {
            to.last_increment_at_ns
        } else {
            self.end_ns
        };
        let count = to.count - total(&self.start_totals).count;
        Rate::new(count, end.saturating_sub(self.start_ns))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}, {:.1} s", self.server, self.seconds)?;
        self.write_rates(f)?;
        self.write_latencies(f)?;
        self.write_problem_counts(f)?;
        self.write_cpu_times(f)
    }
}

impl Report {
    /// Writes the rates of publishes, confirms and deliveries, except those without a message.
    fn write_rates(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, rate) in [
            ("published", &self.published),
            ("confirmed", &self.confirmed),
            ("consumed", &self.consumed),
        ] {
            if rate.count > 0 {
                let per_s = format_thousands(rate.per_s.round() as u64);
                let count = format_thousands(rate.count);
                let seconds = rate.seconds;
                writeln!(f, "{name:<12} {per_s:>12}/s   {count} in {seconds:.2} s")?;
            }
        }
        Ok(())
    }

    /// Writes the percentiles of the confirm and delivery latencies, as far as they were measured.
    fn write_latencies(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, summary) in [
            ("confirm", &self.confirm_latency),
            ("deliver", &self.deliver_latency),
        ] {
            let Some(summary) = summary else { continue };
            writeln!(
                f,
                "{name:<12} p50 {}  p90 {}  p99 {}  p99.9 {}  max {} ms",
                format_us_as_ms(summary.p50),
                format_us_as_ms(summary.p90),
                format_us_as_ms(summary.p99),
                format_us_as_ms(summary.p999),
                format_us_as_ms(summary.max)
            )?;
        }
        Ok(())
    }

    /// Writes the counts of refused messages and other problems, except those that are 0.
    fn write_problem_counts(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, count) in [
            ("refused", self.nacked),
            ("unconfirmed", self.unconfirmed),
            ("redelivered", self.redelivered),
            ("lost", self.lost),
            ("disconnects", self.disconnects),
        ] {
            if count > 0 {
                writeln!(f, "{name:<12} {:>12}", format_thousands(count))?;
            }
        }
        Ok(())
    }

    /// Writes the CPU times of the load generator and of the watched processes, if they are known.
    fn write_cpu_times(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(cpu) = self.cpu_s {
            write!(f, "own CPU      {cpu:.2} s")?;
            if let Some(us) = self.cpu_us_per_message {
                write!(f, ", {us:.2} us for each message published or consumed")?;
            }
            writeln!(f)?;
        }
        if let Some(cpu) = self.watched_cpu_s
            && let Some(us) = self.watched_cpu_us_per_message
        {
            writeln!(f, "watched CPU  {cpu:.2} s, {us:.2} us for each message")?;
        }
        Ok(())
    }
}

/// Formats a number with thousands separators: `1,234,567`.
pub(super) fn format_thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a time in microseconds as milliseconds, with about three significant digits.
pub(super) fn format_us_as_ms(us: u64) -> String {
    let ms = us as f64 / 1000.0;
    let digits = match us {
        0..10_000 => 2,
        10_000..100_000 => 1,
        _ => 0,
    };
    format!("{ms:.digits$}")
}
