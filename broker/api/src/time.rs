//! Times as text.

use jiff::Timestamp;
use jiff::tz::Offset;

/// Formats milliseconds since 1970 as an RFC 3339 timestamp. A time after [`Timestamp::MAX`], at
/// the end of the year 9999, is shown as that limit.
pub fn utc(time_ms: u64) -> String {
    let time_ms = i64::try_from(time_ms).unwrap_or(i64::MAX);
    let timestamp = Timestamp::from_millisecond(time_ms).unwrap_or(Timestamp::MAX);
    format!("{:.3}", timestamp.display_with_offset(Offset::UTC))
}

/// Reads a time as milliseconds since 1970. It has an offset, as in `2027-01-31T09:00:00+01:00`, or is
/// in UTC, as `2027-01-31 08:00` is.
pub fn parse_ms(text: &str) -> Option<u64> {
    let time = match text.parse::<Timestamp>() {
        Ok(time) => time,
        Err(_) => Offset::UTC.to_timestamp(text.parse().ok()?).ok()?,
    };
    u64::try_from(time.as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_without_an_offset_is_read_as_utc() {
        assert_eq!(parse_ms("1970-01-01T01:01:00+01:00"), Some(60_000));
        assert_eq!(parse_ms("1970-01-01 00:01"), Some(60_000));
        assert_eq!(parse_ms("tomorrow"), None);
    }

    #[test]
    fn times_are_in_utc() {
        for (time_ms, expected) in [
            (0, "1970-01-01T00:00:00.000+00:00"),
            (951_782_399_999, "2000-02-28T23:59:59.999+00:00"),
            (951_782_400_000, "2000-02-29T00:00:00.000+00:00"),
            (951_868_800_000, "2000-03-01T00:00:00.000+00:00"),
            (1_798_761_599_000, "2026-12-31T23:59:59.000+00:00"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000+00:00"),
            (u64::MAX, "9999-12-30T22:00:00.999+00:00"),
        ] {
            assert_eq!(utc(time_ms), expected);
        }
    }
}
