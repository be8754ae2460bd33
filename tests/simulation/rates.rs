//! Bounds how many messages a rate limit lets through, as clients see it.
//!
//! A client does not know when the queue made a delivery. But that was after the message was
//! published, and before it was received. So all deliveries that were published and received within
//! one span of time count against that span, whichever leaders have made them.

/// After a rest, the deliveries of this much time may leave at once.
const BURST_MS: u64 = 100;

/// A delivery that counts against a rate limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CountedDelivery {
    pub(crate) published_ms: u64,
    pub(crate) received_ms: u64,
}

/// The deliveries that share one rate limit, in the order in which they were received.
#[derive(Debug, Default)]
pub(crate) struct CountedDeliveries(Vec<CountedDelivery>);

impl CountedDeliveries {
    /// Records a delivery, and checks the span from its publish to its receipt. The nodes' clocks
    /// may make that span seem longer by `clock_error_ms`.
    pub(crate) fn check(
        &mut self,
        delivery: CountedDelivery,
        per_second: u64,
        clock_error_ms: u64,
    ) -> Result<(), String> {
        self.0.push(delivery);
        let start_ms = delivery.published_ms;
        let first = self.0.partition_point(|other| other.received_ms < start_ms);
        let count = self.0[first..]
            .iter()
            .filter(|other| other.published_ms >= start_ms)
            .count() as u64;

        let span_ms = delivery.received_ms - start_ms;
        let allowed = per_second * (span_ms + clock_error_ms + BURST_MS) / 1_000 + 1;
        if count > allowed {
            return Err(format!(
                "{count} messages were delivered within {span_ms} ms, at a rate of {per_second}/s"
            ));
        }
        Ok(())
    }
}
