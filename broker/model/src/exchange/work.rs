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
pub const TURN_STEPS_MAX: u32 = 100_000;

/// Copying this many targets takes as long as one step.
const TARGETS_PER_STEP: usize = 8;

/// A message is refused if its routing takes more comparisons than this. Each argument of a headers
/// binding and each term of a selector counts, and so does the text that a selector scans. The
/// limit is higher than [`STEPS_MAX`], because each message is compared with all such bindings of
/// its exchange.
const COMPARISONS_MAX: u32 = 1_000_000;

/// Counts the steps for one message: visited routing keys, nodes of the topic trie, and exchanges.
#[derive(Clone, Debug, Default)]
pub struct Work {
    steps: Cell<u32>,
    comparisons: Cell<u32>,
}

impl Work {
    /// Counts routing steps. Returns false if the work limit is exceeded and routing must stop.
    pub fn take(&self, steps: usize) -> bool {
        self.add(&self.steps, steps)
    }

    /// Counts header comparisons. Returns false if the work limit is exceeded and routing must
    /// stop.
    pub fn compare(&self, comparisons: usize) -> bool {
        self.add(&self.comparisons, comparisons)
    }

    fn add(&self, counter: &Cell<u32>, count: usize) -> bool {
        counter.set(
            counter
                .get()
                .saturating_add(u32::try_from(count).unwrap_or(u32::MAX)),
        );
        !self.is_too_much()
    }

    /// Counts the cost of copying targets. Returns false if the work limit is exceeded and routing
    /// must stop.
    pub fn copy(&self, targets: usize) -> bool {
        self.take(targets / TARGETS_PER_STEP)
    }

    /// The cost of routing this message so far: search steps plus header and selector comparisons.
    #[inline]
    pub fn steps(&self) -> u32 {
        self.steps.get().saturating_add(self.comparisons.get())
    }

    /// Whether routing exceeded its limit on steps or comparisons, so that not all targets were
    /// found.
    pub fn is_too_much(&self) -> bool {
        self.steps.get() > STEPS_MAX || self.comparisons.get() > COMPARISONS_MAX
    }
}
