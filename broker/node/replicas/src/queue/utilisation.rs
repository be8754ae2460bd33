//! Consumer utilisation: the fraction of time in which messages did not have to wait for a
//! consumer, as a moving average.

/// The half-life of the moving average.
const HALF_LIFE_MS: f64 = 1_000.0;

/// A moving average of a queue's consumer utilisation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Utilisation {
    /// The average at `updated_at_ms`.
    average: f64,
    updated_at_ms: u64,
    /// Whether messages have been waiting for a consumer since `updated_at_ms`.
    has_waiting_messages: bool,
}

impl Utilisation {
    /// Starts at full utilisation, because no message has waited yet.
    pub(super) fn starting_at(now_ms: u64) -> Self {
        Self {
            average: 1.0,
            updated_at_ms: now_ms,
            has_waiting_messages: false,
        }
    }

    /// The utilisation of a queue in which messages have, or have not, been waiting for a long
    /// time.
    pub(super) fn steady_state(has_waiting_messages: bool) -> Self {
        Self {
            average: if has_waiting_messages { 0.0 } else { 1.0 },
            updated_at_ms: 0,
            has_waiting_messages,
        }
    }

    /// Records whether messages wait for a consumer now. Cheap if nothing has changed.
    #[inline]
    pub(super) fn record(&mut self, has_waiting_messages: bool, now_ms: u64) {
        if has_waiting_messages != self.has_waiting_messages {
            self.average = self.average_at(now_ms);
            self.updated_at_ms = now_ms;
            self.has_waiting_messages = has_waiting_messages;
        }
    }

    /// The utilisation at `now_ms`, from 0 to 1.
    pub(super) fn average_at(&self, now_ms: u64) -> f64 {
        let target = if self.has_waiting_messages { 0.0 } else { 1.0 };
        #[expect(
            clippy::cast_precision_loss,
            reason = "differences that large have no effect"
        )]
        let passed_ms = now_ms.saturating_sub(self.updated_at_ms) as f64;
        target + (self.average - target) * (-passed_ms / HALF_LIFE_MS).exp2()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_falls_while_messages_wait_and_rises_again() {
        let mut utilisation = Utilisation::starting_at(0);
        utilisation.record(false, 5_000);
        assert!((utilisation.average_at(5_000) - 1.0).abs() < 1e-9);
        utilisation.record(true, 10_000);
        assert!((utilisation.average_at(11_000) - 0.5).abs() < 1e-9);
        utilisation.record(true, 11_000);
        assert!((utilisation.average_at(12_000) - 0.25).abs() < 1e-9);
        utilisation.record(false, 12_000);
        assert!((utilisation.average_at(13_000) - 0.625).abs() < 1e-9);
        assert!(utilisation.average_at(60_000) > 0.999);
        // If the clock was set back, no time has passed.
        assert!((utilisation.average_at(0) - 0.25).abs() < 1e-9);
    }
}
