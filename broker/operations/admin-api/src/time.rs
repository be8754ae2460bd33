//! Times as text.

/// Formats milliseconds since 1970 as an RFC 3339 timestamp.
pub fn utc(time_ms: u64) -> String {
    let (seconds, day) = (time_ms / 1_000 % 86_400, time_ms / 86_400_000);
    // Years begin in March here, so that a leap day is the last day of its year. An era is 400
    // years.
    let day = day + 719_468;
    let (era, day) = (day / 146_097, day % 146_097);
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let (month, next) = if month < 10 {
        (month + 3, 0)
    } else {
        (month - 9, 1)
    };
    format!(
        "{:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}.{:03}+00:00",
        era * 400 + year + next,
        seconds / 3_600,
        seconds / 60 % 60,
        seconds % 60,
        time_ms % 1_000
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_in_utc() {
        for (time_ms, expected) in [
            (0, "1970-01-01T00:00:00.000+00:00"),
            (951_782_399_999, "2000-02-28T23:59:59.999+00:00"),
            (951_782_400_000, "2000-02-29T00:00:00.000+00:00"),
            (951_868_800_000, "2000-03-01T00:00:00.000+00:00"),
            (1_798_761_599_000, "2026-12-31T23:59:59.000+00:00"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000+00:00"),
        ] {
            assert_eq!(utc(time_ms), expected);
        }
    }
}
