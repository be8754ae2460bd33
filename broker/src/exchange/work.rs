//! Limits the cost of routing one message.
//!
//! Topic patterns that start with `#` are compared from every word of a routing key on, and a message can have
//! thousands of keys in its `CC` header. A client that chooses both could otherwise keep a thread busy for minutes with
//! a few small messages.

use std::cell::Cell;

/// A message is refused if its routing takes more steps. A step takes about 50 ns. A key of eight words never needs so
/// many steps, whatever the patterns.
const STEPS_MAX: u32 = 100_000;

/// When a connection or queue has taken this many steps, it stops routing messages and lets others have their turn.
pub const TURN_STEPS_MAX: u32 = 100_000;

/// Copying this many targets takes as long as one step.
const TARGETS_PER_STEP: usize = 8;

/// Counts the steps for one message: visited routing keys, nodes of the topic trie, and exchanges.
#[derive(Clone, Debug, Default)]
pub struct Work(Cell<u32>);

impl Work {
    /// Adds steps. Returns false if the limit is exceeded and the search must stop.
    pub fn take(&self, steps: usize) -> bool {
        let steps = u32::try_from(steps).unwrap_or(u32::MAX);
        self.0.set(self.0.get().saturating_add(steps));
        !self.is_too_much()
    }

    /// Adds the cost of copying targets. Returns false in the same case as [`Work::take`].
    pub fn copy(&self, targets: usize) -> bool {
        self.take(targets / TARGETS_PER_STEP)
    }

    /// The number of steps so far.
    pub fn steps(&self) -> u32 {
        self.0.get()
    }

    /// Whether the limit was exceeded, so that not all targets were found.
    pub fn is_too_much(&self) -> bool {
        self.0.get() > STEPS_MAX
    }
}
