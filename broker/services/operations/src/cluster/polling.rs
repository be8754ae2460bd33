//! Paces the loops in which an operation waits for the cluster.

use std::time::Duration;

use tokio::time::Instant;
use warren_api::{Cause, Failure};

/// How long an operation waits for a queue to move. The move continues after the timeout.
pub(crate) const MOVE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a waiting operation checks for progress.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The deadline of a loop that waits for something to happen.
pub(crate) struct Polling {
    deadline: Instant,
}

impl Polling {
    pub(crate) fn within(timeout: Duration) -> Self {
        Self {
            deadline: Instant::now() + timeout,
        }
    }

    /// Waits for the next check.
    ///
    /// # Errors
    ///
    /// [`Cause::Temporary`] with `timeout_text`, if the deadline has passed.
    pub(crate) async fn pause(&self, timeout_text: &str) -> Result<(), Failure> {
        if Instant::now() > self.deadline {
            return Err(Failure::new(Cause::Temporary, timeout_text));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }
}
