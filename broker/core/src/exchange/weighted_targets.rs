//! Targets with weights. Each target owns a range of the numbers from 0 to the sum of all weights. The length of the
//! range is the target's weight. A number selects the target whose range contains it.
//!
//! The ranges depend only on the existing bindings, not on the order in which they were created, so every node selects
//! the same target. Queues are sorted by their time of declaration. So a new queue gets the last range, and the others
//! keep theirs.

use std::sync::Arc;

use super::Target;

/// Binding targets that are selected in proportion to their weights. Clones share their data.
#[derive(Clone, Debug, Default)]
pub struct WeightedTargets {
    /// The targets with their ranges, sorted by target. Every change copies the whole list; a lookup is a binary
    /// search.
    targets: Arc<[WeightedTarget]>,
}

#[derive(Clone, Debug)]
struct WeightedTarget {
    target: Target,
    bindings: u32,
    weight: u64,
    /// The sum of the weights up to and including this target's. The target is selected for numbers from the previous
    /// target's sum up to this one, exclusive.
    end: u64,
}

impl WeightedTargets {
    /// Adds a binding to `target`, which increases its weight.
    pub(super) fn add(&mut self, target: &Target, weight: u64) {
        self.change(target, |weighted| {
            weighted.bindings += 1;
            weighted.weight = weighted.weight.saturating_add(weight);
        });
    }

    /// Removes a binding that was added with [`WeightedTargets::add`].
    pub(super) fn remove(&mut self, target: &Target, weight: u64) {
        self.change(target, |weighted| {
            weighted.bindings = weighted.bindings.saturating_sub(1);
            weighted.weight = weighted.weight.saturating_sub(weight);
        });
    }

    fn change(&mut self, target: &Target, change: impl FnOnce(&mut WeightedTarget)) {
        let mut targets = self.targets.to_vec();
        let at = match targets.binary_search_by(|weighted| weighted.target.cmp(target)) {
            Ok(at) => at,
            Err(at) => {
                let weighted = WeightedTarget { target: target.clone(), bindings: 0, weight: 0, end: 0 };
                targets.insert(at, weighted);
                at
            }
        };
        change(&mut targets[at]);
        if targets[at].bindings == 0 {
            targets.remove(at);
        }
        let mut end = 0;
        for weighted in &mut targets {
            end = weighted.weight.saturating_add(end);
            weighted.end = end;
        }
        self.targets = targets.into();
    }

    /// The sum of all weights.
    pub(super) fn total_weight(&self) -> u64 {
        self.targets.last().map_or(0, |weighted| weighted.end)
    }

    /// The target whose range contains this number; `None` if it is not below the sum of the weights.
    pub(super) fn by_weight(&self, number: u64) -> Option<&Target> {
        let at = self.targets.partition_point(|weighted| weighted.end <= number);
        self.targets.get(at).map(|weighted| &weighted.target)
    }

    /// The target at this position modulo the number of targets, regardless of weights.
    pub(super) fn by_modulus(&self, number: u64) -> Option<&Target> {
        Some(&self.targets[number.checked_rem(self.targets.len() as u64)? as usize].target)
    }
}
