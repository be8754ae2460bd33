//! Limits the cost of routing one message.
//!
//! Topic patterns that start with `#` are compared from every word of a routing key on, and a
//! message can have thousands of keys in its `CC` header. A client that chooses both could
//! otherwise keep a thread busy for minutes with a few small messages.

use std::cell::Cell;

/// A message is refused if its routing takes more steps than this. A step takes about 50 ns. A key
/// of eight words never needs so many steps, whatever the patterns.
const STEPS_MAX: u32 = 100_000;

/// After this many routing steps, a connection or queue stops routing messages and yields to other
/// actors.
pub const STEPS_BEFORE_YIELD_MAX: u32 = 100_000;

/// Copying this many targets takes as long as one step.
const TARGET_COPIES_PER_STEP: usize = 8;

/// A message is refused if its routing takes more comparisons than this. Each argument of a headers
/// binding and each term of a selector counts, and so does the text that a selector scans. The
/// limit is higher than [`STEPS_MAX`], because each message is compared with all such bindings of
/// its exchange.
const COMPARISONS_MAX: u32 = 1_000_000;

/// Counts the cost of routing one message, so that it can be limited. Each visited routing key,
/// node of the topic trie and exchange is a step. Comparisons of headers are counted separately.
#[derive(Clone, Debug, Default)]
pub struct RoutingCost {
    step_count: Cell<u32>,
    comparison_count: Cell<u32>,
}

impl RoutingCost {
    /// Counts routing steps. Returns whether routing may continue.
    pub fn charge_steps(&self, steps: usize) -> bool {
        self.charge(&self.step_count, steps)
    }

    /// Counts header comparisons. Returns whether routing may continue.
    pub fn charge_comparisons(&self, comparisons: usize) -> bool {
        self.charge(&self.comparison_count, comparisons)
    }

    /// Counts the steps that copying this many targets takes. Returns whether routing may continue.
    pub fn charge_target_copies(&self, targets: usize) -> bool {
        self.charge_steps(targets / TARGET_COPIES_PER_STEP)
    }

    /// Adds `amount` to one of the counters. Returns whether both are still within their limits.
    fn charge(&self, counter: &Cell<u32>, amount: usize) -> bool {
        let amount = u32::try_from(amount).unwrap_or(u32::MAX);
        counter.set(counter.get().saturating_add(amount));
        !self.is_over_limit()
    }

    /// The cost of routing this message so far: search steps plus header and selector comparisons.
    #[inline]
    pub fn steps_and_comparisons(&self) -> u32 {
        self.step_count
            .get()
            .saturating_add(self.comparison_count.get())
    }

    /// Whether routing exceeded its limit on steps or comparisons, so that not all targets were
    /// found.
    pub fn is_over_limit(&self) -> bool {
        self.step_count.get() > STEPS_MAX || self.comparison_count.get() > COMPARISONS_MAX
    }
}
