//! Keeps a long request from holding up the other requests on its thread.

use tokio::time::{Duration, Instant};
use warren_model::pattern::Pattern;

use crate::Failure;

/// How long a request works before yielding to other requests.
const SLICE: Duration = Duration::from_millis(2);
/// The total time that one request may spend matching its regular expression.
const MATCH_BUDGET: Duration = Duration::from_secs(1);
/// The steps that it may spend on one name, during which it cannot yield.
const MATCH_STEPS_MAX: usize = 64 << 10;

/// The time since a request last yielded to the others. Rows differ too much in size to count them
/// instead.
pub struct Slice(Instant);

impl Slice {
    pub fn begin() -> Self {
        Self(Instant::now())
    }

    /// Yields to other requests if the slice is used up.
    pub async fn pause(&mut self) {
        if self.0.elapsed() >= SLICE {
            tokio::task::yield_now().await;
            self.0 = Instant::now();
        }
    }
}

/// Matches a client's expression against one name; `None` if that takes too long.
pub fn try_match(pattern: &Pattern, name: &str) -> Option<bool> {
    pattern
        .match_within_budget(name, MATCH_STEPS_MAX)
        .map(|result| result.is_match)
}

/// Keeps the items that match the client's regular expression in the parameter `parameter`, and
/// yields to other requests meanwhile.
///
/// # Errors
///
/// Fails after a second of matching, or when `is_match` gives up.
pub async fn matching<T>(
    parameter: &str,
    items: Vec<T>,
    is_match: impl Fn(&T) -> Option<bool>,
) -> Result<Vec<T>, Failure> {
    let too_slow = || {
        Failure::invalid(format!(
            "the regular expression in {parameter} takes too long"
        ))
    };

    let mut kept = Vec::new();
    let mut spent = Duration::ZERO;
    let mut resumed = Instant::now();
    for item in items {
        if is_match(&item).ok_or_else(too_slow)? {
            kept.push(item);
        }
        let slice = resumed.elapsed();
        if slice >= SLICE {
            spent += slice;
            if spent > MATCH_BUDGET {
                return Err(too_slow());
            }
            tokio::task::yield_now().await;
            resumed = Instant::now();
        }
    }
    Ok(kept)
}
