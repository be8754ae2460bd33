//! Counts, durations and commands as parts of sentences.

use std::borrow::Cow;

use super::facts::Facts;
use crate::findings::with_separators;

/// "1 message", or "2 messages".
pub(super) fn messages(count: u64) -> String {
    if count == 1 {
        return "1 message".to_owned();
    }
    format!("{} messages", with_separators(count))
}

/// "1 message is", or "2 messages are".
pub(in crate::queues) fn messages_are(count: u64) -> String {
    if count == 1 {
        return "1 message is".to_owned();
    }
    format!("{} messages are", with_separators(count))
}

/// "1 message waits", or "2 messages wait".
pub(super) fn messages_wait(count: u64) -> String {
    if count == 1 {
        return "1 message waits".to_owned();
    }
    format!("{} messages wait", with_separators(count))
}

/// ", the oldest for 5 minutes" for a wait that has begun at `since_ms`; empty if that is unknown.
pub(super) fn oldest_for(facts: &Facts<'_>, since_ms: Option<u64>) -> String {
    match since_ms {
        Some(since_ms) => format!(
            ", the oldest for {}",
            duration_ms(facts.elapsed_ms(since_ms))
        ),
        None => String::new(),
    }
}

/// A command line about the queue, between backticks. `options` may be empty.
pub(super) fn command(facts: &Facts<'_>, name: &str, options: &str) -> String {
    let mut line = "warrenctl".to_owned();
    if facts.vhost != "/" {
        line.push_str(&format!(" -p {}", shell_word(facts.vhost)));
    }
    let queue = shell_word(facts.name);
    if facts.name.starts_with('-') {
        // The tool would read this name as an option.
        line.push_str(format!(" {name} {options}").trim_end());
        line.push_str(&format!(" -- {queue}"));
    } else {
        line.push_str(&format!(" {name} {queue} {options}"));
    }
    format!("`{}`", line.trim_end())
}

/// Quotes a text for a shell if it needs that. Clients choose the names, and operators paste them.
pub(super) fn shell_word(text: &str) -> Cow<'_, str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return Cow::Borrowed(text);
    }
    Cow::Owned(format!("'{}'", text.replace('\'', r"'\''")))
}

/// Formats a number of milliseconds as [`duration`] does.
pub(super) fn duration_ms(milliseconds: u64) -> String {
    duration(std::time::Duration::from_millis(milliseconds).as_secs_f64())
}

/// Formats a duration in the largest unit that fits.
pub(super) fn duration(seconds: f64) -> String {
    const MINUTE: f64 = 60.0;
    const HOUR: f64 = 60.0 * MINUTE;
    const DAY: f64 = 24.0 * HOUR;

    let (count, unit) = if seconds < 90.0 {
        (seconds, "second")
    } else if seconds < 90.0 * MINUTE {
        (seconds / MINUTE, "minute")
    } else if seconds < 48.0 * HOUR {
        (seconds / HOUR, "hour")
    } else {
        (seconds / DAY, "day")
    };

    let count = count.round();
    if count <= 1.0 {
        format!("1 {unit}")
    } else {
        format!("{count} {unit}s")
    }
}
