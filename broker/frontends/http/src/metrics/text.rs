//! Prometheus' text format, version 0.0.4. Output is streamed in chunks, so that many queues do not
//! take much memory.

use std::fmt::{self, Write as _};

use crate::body::{CHUNK_LEN, ChunkSink};

/// Metrics whose names begin with one of these get no prefix.
const WHOLE_NAMES: [&str; 4] = ["warren_", "rabbitmq_", "erlang_vm_", "process_start_"];

/// The value of a series.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Number {
    Integer(u64),
    Float(f64),
    /// The series is left out.
    Missing,
}

impl From<u64> for Number {
    fn from(number: u64) -> Self {
        Self::Integer(number)
    }
}

impl From<f64> for Number {
    fn from(number: f64) -> Self {
        Self::Float(number)
    }
}

impl From<Option<u64>> for Number {
    fn from(number: Option<u64>) -> Self {
        number.map_or(Self::Missing, Self::Integer)
    }
}

/// A streaming writer for the text format.
pub(super) struct Text {
    /// The default prefix of metric names.
    prefix: &'static str,
    /// The current metric's name, including its prefix.
    name: String,
    written: String,
    outlet: ChunkSink,
}

impl Text {
    pub(super) fn new(prefix: &'static str, outlet: ChunkSink) -> Self {
        Self {
            prefix,
            name: String::new(),
            written: String::with_capacity(CHUNK_LEN + 1_024),
            outlet,
        }
    }

    /// Begins a metric, whose series follow.
    pub(super) fn metric(&mut self, name: &str, help: &str) {
        let kind = match name {
            "message_size_bytes" => "histogram",
            "rabbitmq_identity_info" | "rabbitmq_build_info" => "untyped",
            // promtool rejects a gauge whose name ends in `_count`.
            _ if name.ends_with("_count") || name.starts_with("alarms_") => "untyped",
            _ if name.ends_with("_total") => "counter",
            _ => "gauge",
        };
        let prefix = if WHOLE_NAMES.iter().any(|start| name.starts_with(start)) {
            ""
        } else {
            self.prefix
        };
        self.name = format!("{prefix}{name}");
        append_formatted(
            &mut self.written,
            format_args!("# TYPE {prefix}{name} {kind}\n# HELP {prefix}{name} {help}\n"),
        );
    }

    /// Writes one series. `labels` must be formatted by [`labels`].
    pub(super) fn series(&mut self, labels: &str, value: u64) {
        self.series_of("", labels, value.into());
    }

    /// Like [`Self::series`], with a suffix such as `_bucket` after the metric's name.
    pub(super) fn series_of(&mut self, suffix: &str, labels: &str, value: Number) {
        if value == Number::Missing {
            return;
        }
        self.written.push_str(&self.name);
        self.written.push_str(suffix);
        if !labels.is_empty() {
            self.written.push('{');
            self.written.push_str(labels);
            self.written.push('}');
        }
        // Fast path for 0: most values are 0, and formatting a number takes longer than writing the
        // rest of the line.
        match value {
            Number::Integer(0) | Number::Float(0.0) | Number::Missing => {
                self.written.push_str(" 0\n")
            }
            Number::Integer(value) => {
                append_formatted(&mut self.written, format_args!(" {value}\n"))
            }
            Number::Float(value) => append_formatted(&mut self.written, format_args!(" {value}\n")),
        }
    }

    /// Writes whole metrics that are in the text format already.
    pub(super) fn append(&mut self, metrics: &str) {
        self.written.push_str(metrics);
    }

    /// Sends the buffered text if it fills a chunk.
    pub(super) async fn pass_on(&mut self) {
        if self.written.len() >= CHUNK_LEN {
            let next = String::with_capacity(CHUNK_LEN + 1_024);
            self.outlet
                .pass_on(std::mem::replace(&mut self.written, next))
                .await;
        }
    }

    /// Returns the unsent remainder.
    pub(super) fn end(self) -> Vec<u8> {
        self.written.into_bytes()
    }
}

fn append_formatted(text: &mut String, more: fmt::Arguments<'_>) {
    text.write_fmt(more)
        .expect("writing to a string cannot fail");
}

/// Formats Prometheus labels as `name="value",other="value"`.
pub(super) fn labels(pairs: &[(&str, &str)]) -> String {
    let len = pairs
        .iter()
        .map(|(name, value)| name.len() + value.len() + r#"="","#.len());
    let mut labels = String::with_capacity(len.sum());
    for (name, value) in pairs {
        if !labels.is_empty() {
            labels.push(',');
        }
        labels.push_str(name);
        labels.push_str("=\"");
        for character in value.chars() {
            match character {
                '\\' => labels.push_str("\\\\"),
                '"' => labels.push_str("\\\""),
                '\n' => labels.push_str("\\n"),
                other => labels.push(other),
            }
        }
        labels.push('"');
    }
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_have_the_prometheus_text_format() {
        let mut text = Text::new("rabbitmq_", ChunkSink::default());
        text.metric("queue_messages", "All messages");
        text.series(&labels(&[("vhost", "/"), ("queue", "a\"b\\c\nd")]), 3);
        text.series_of("", "", 0.5.into());
        text.series_of("", "", Number::Missing);
        text.metric("warren_count", "Whether");
        text.series_of("_sum", "", Number::Float(2.0));
        let expected = "# TYPE rabbitmq_queue_messages gauge\n# HELP rabbitmq_queue_messages All messages\n\
            rabbitmq_queue_messages{vhost=\"/\",queue=\"a\\\"b\\\\c\\nd\"} 3\nrabbitmq_queue_messages 0.5\n\
            # TYPE warren_count untyped\n# HELP warren_count Whether\nwarren_count_sum 2\n";
        assert_eq!(String::from_utf8(text.end()).as_deref(), Ok(expected));
    }
}
