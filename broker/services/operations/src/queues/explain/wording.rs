//! Counts and durations as parts of sentences.

use crate::findings::with_separators;

/// "1 message is", or "2 messages are".
pub(super) fn messages_are(count: u64) -> String {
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
