//! Exponential backoff.

/// A series of delays in which each is twice the one before, up to a limit.
///
/// The unit is the caller's: milliseconds, ticks or rounds. The caller also keeps the position in
/// the series, as either the previous delay or the number of failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// The first delay.
    pub first: u64,
    /// The longest delay. It applies even if `first` is longer.
    pub max: u64,
}

impl Backoff {
    /// The delay that follows `previous`. If `previous` is 0, that is the first delay.
    pub fn delay_after(self, previous: u64) -> u64 {
        previous.saturating_mul(2).max(self.first).min(self.max)
    }

    /// The delay at this position in the series, counted from 0.
    pub fn nth_delay(self, position: u32) -> u64 {
        let factor = 2_u64.saturating_pow(position);
        self.first.saturating_mul(factor).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_limit() {
        let backoff = Backoff { first: 10, max: 50 };
        let mut previous = 0;
        for (position, expected) in (0..).zip([10, 20, 40, 50, 50]) {
            assert_eq!(backoff.nth_delay(position), expected);
            assert_eq!(backoff.delay_after(previous), expected);
            previous = expected;
        }
        assert_eq!(backoff.nth_delay(u32::MAX), 50);
        assert_eq!(backoff.delay_after(u64::MAX), 50);
    }
}
