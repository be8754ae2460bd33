//! The reasons why a node pauses reading a client's socket. The metrics call such a connection
//! *held*.

use std::sync::Once;

use warren_directory::metrics::METRICS;

/// A reason why the node does not read a client's socket. `deploy/guide/monitoring.md` says what to
/// do about each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseReason {
    /// The client has published during a memory or disk alarm.
    Alarm,
    /// The client's queues have yet to store what it has sent.
    Commit,
    /// This node has yet to apply metadata changes that other nodes have acknowledged to their
    /// clients, or may have acknowledged.
    Metadata,
    /// The user's backend has yet to check a permission or a new token.
    AuthBackend,
    /// The client does not read what it is sent.
    UnreadOutput,
    /// The client has sent too much on channels that still wait for the answer to a request, or has
    /// sent a packet behind one that waits.
    WaitingChannel,
    /// Too many of the direct replies that the client has published are still in transit to their
    /// requesters.
    DirectReplies,
    /// The client has more than its share of
    /// [`Budget::Input`](warren_directory::budget::Budget::Input).
    InputBudget,
    /// The client has more than its share of
    /// [`Budget::InFlight`](warren_directory::budget::Budget::InFlight).
    InFlightBudget,
    /// The client has more than its share of
    /// [`Budget::Output`](warren_directory::budget::Budget::Output).
    OutputBudget,
}

impl PauseReason {
    const ALL: [Self; 10] = [
        Self::Alarm,
        Self::Commit,
        Self::Metadata,
        Self::AuthBackend,
        Self::UnreadOutput,
        Self::WaitingChannel,
        Self::DirectReplies,
        Self::InputBudget,
        Self::InFlightBudget,
        Self::OutputBudget,
    ];

    /// The name in listings and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Alarm => "alarm",
            Self::Commit => "commit",
            Self::Metadata => "metadata",
            Self::AuthBackend => "auth_backend",
            Self::UnreadOutput => "unread_output",
            Self::WaitingChannel => "waiting_channel",
            Self::DirectReplies => "direct_replies",
            Self::InputBudget => "input_budget",
            Self::InFlightBudget => "in_flight_budget",
            Self::OutputBudget => "output_budget",
        }
    }
}

/// The current reason why one client's socket is not read, if there is one. Keeps the node's
/// metrics of held connections up to date.
#[derive(Debug)]
pub(crate) struct PauseTracker {
    reason: Option<PauseReason>,
    /// The time up to which the pause was added to the metric of paused seconds.
    metric_updated_at_ms: u64,
}

impl Default for PauseTracker {
    fn default() -> Self {
        // Publish each reason's metrics with the value 0. Prometheus's `rate` would miss the first
        // increase of a series that appears only then.
        static SERIES: Once = Once::new();
        SERIES.call_once(|| {
            for reason in PauseReason::ALL {
                METRICS
                    .paused_connections
                    .with_label_values(&[reason.name()]);
                METRICS.paused_seconds.with_label_values(&[reason.name()]);
            }
        });
        Self {
            reason: None,
            metric_updated_at_ms: 0,
        }
    }
}

impl PauseTracker {
    pub(crate) fn reason(&self) -> Option<PauseReason> {
        self.reason
    }

    /// Sets the reason why the client's socket is not read, or `None` if it is read. Adds the time
    /// since the last call to the metric of the previous reason.
    pub(crate) fn set_reason(&mut self, reason: Option<PauseReason>, now_ms: u64) {
        let paused_ms = now_ms.saturating_sub(self.metric_updated_at_ms);
        self.metric_updated_at_ms = now_ms;
        if let Some(previous) = self.reason
            && paused_ms > 0
        {
            let seconds = METRICS.paused_seconds.with_label_values(&[previous.name()]);
            seconds.inc_by(paused_ms as f64 / 1_000.0);
        }

        if reason == self.reason {
            return;
        }
        if let Some(previous) = self.reason {
            METRICS
                .paused_connections
                .with_label_values(&[previous.name()])
                .dec();
        }
        if let Some(new) = reason {
            METRICS
                .paused_connections
                .with_label_values(&[new.name()])
                .inc();
        }
        self.reason = reason;
    }
}

impl Drop for PauseTracker {
    fn drop(&mut self) {
        self.set_reason(None, self.metric_updated_at_ms);
    }
}
