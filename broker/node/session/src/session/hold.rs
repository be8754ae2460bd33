//! The reasons why a node stops reading a client's socket. Such a reason is called a *hold*.

use std::sync::Once;

use warren_directory::metrics::METRICS;

/// A reason why the node does not read a client's socket. `deploy/guide/monitoring.md` says what to
/// do about each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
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
    /// Too many of the direct replies that the client has published are still on their way to their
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

impl Hold {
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
pub(crate) struct Holding {
    hold: Option<Hold>,
    /// The time up to which the metric of held seconds was updated.
    counted_ms: u64,
}

impl Default for Holding {
    fn default() -> Self {
        // A rate needs a series that starts at 0.
        static SERIES: Once = Once::new();
        SERIES.call_once(|| {
            for hold in Hold::ALL {
                METRICS.held_connections.with_label_values(&[hold.name()]);
                METRICS.held_seconds.with_label_values(&[hold.name()]);
            }
        });
        Self {
            hold: None,
            counted_ms: 0,
        }
    }
}

impl Holding {
    pub(crate) fn get(&self) -> Option<Hold> {
        self.hold
    }

    /// Sets the reason why the client's socket is not read, or `None` if it is read. Adds the time
    /// since the last call to the metric of the previous reason.
    pub(crate) fn set(&mut self, hold: Option<Hold>, now_ms: u64) {
        let held_ms = now_ms.saturating_sub(self.counted_ms);
        self.counted_ms = now_ms;
        if let Some(previous) = self.hold
            && held_ms > 0
        {
            let seconds = METRICS.held_seconds.with_label_values(&[previous.name()]);
            seconds.inc_by(held_ms as f64 / 1_000.0);
        }

        if hold == self.hold {
            return;
        }
        if let Some(previous) = self.hold {
            METRICS
                .held_connections
                .with_label_values(&[previous.name()])
                .dec();
        }
        if let Some(new) = hold {
            METRICS
                .held_connections
                .with_label_values(&[new.name()])
                .inc();
        }
        self.hold = hold;
    }
}

impl Drop for Holding {
    fn drop(&mut self) {
        self.set(None, self.counted_ms);
    }
}
