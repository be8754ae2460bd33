//! Targets with weights. Each target owns a range of the numbers from 0 to the sum of all weights.
//! The length of the range is the target's weight. A number selects the target whose range contains
//! it.
//!
//! The ranges depend only on the existing bindings and their ranks, so every node selects the same
//! target. Of several bindings to one target, only the first counts.

use std::sync::Arc;

use super::Target;

/// A binding's position among those of its exchange: see
/// [`Binding::rank`](crate::metadata::Binding::rank).
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank(pub u64, pub Option<Arc<str>>);

/// Binding targets that are selected in proportion to their weights. Clones share their data.
#[derive(Clone, Debug, Default)]
pub struct WeightedTargets {
    /// The targets with their ranges, sorted by their first bindings. Every change copies the whole
    /// list; a lookup is a binary search.
    targets: Arc<[WeightedTarget]>,
}

#[derive(Clone, Debug)]
struct WeightedTarget {
    target: Target,
    /// The rank and the weight of each binding, ascending. Not empty.
    bindings: Arc<[(Rank, u64)]>,
    /// The sum of the weights up to and including this target's. The target is selected for numbers
    /// from the previous target's sum up to this one, exclusive.
    end: u64,
}

impl WeightedTargets {
    /// Adds a binding to `target`.
    pub(super) fn add(&mut self, target: &Target, rank: Rank, weight: u64) {
        self.change(target, |bindings| bindings.push((rank, weight)));
    }

    /// Removes a binding that was added with [`WeightedTargets::add`].
    pub(super) fn remove(&mut self, target: &Target, rank: Rank, weight: u64) {
        let removed = (rank, weight);
        self.change(target, |bindings| {
            _ = bindings
                .extract_if(.., |binding| *binding == removed)
                .next()
        });
    }

    fn change(&mut self, target: &Target, change: impl FnOnce(&mut Vec<(Rank, u64)>)) {
        let mut targets = self.targets.to_vec();
        let known = targets
            .extract_if(.., |weighted| weighted.target == *target)
            .next();
        let mut bindings = known.map_or_else(Vec::new, |known| known.bindings.to_vec());
        change(&mut bindings);
        bindings.sort_unstable();
        if let Some((rank, _)) = bindings.first() {
            let at = targets
                .partition_point(|other| (&other.bindings[0].0, &other.target) < (rank, target));
            targets.insert(
                at,
                WeightedTarget {
                    target: target.clone(),
                    bindings: bindings.into(),
                    end: 0,
                },
            );
        }
        let mut end = 0;
        for weighted in &mut targets {
            end = weighted.bindings[0].1.saturating_add(end);
            weighted.end = end;
        }
        self.targets = targets.into();
    }

    /// The sum of all weights.
    pub(super) fn total_weight(&self) -> u64 {
        self.targets.last().map_or(0, |weighted| weighted.end)
    }

    /// The target whose range contains this number; `None` if it is not below the sum of the
    /// weights.
    pub(super) fn by_weight(&self, number: u64) -> Option<&Target> {
        let at = self
            .targets
            .partition_point(|weighted| weighted.end <= number);
        self.targets.get(at).map(|weighted| &weighted.target)
    }

    /// The target at this position modulo the number of targets, regardless of weights.
    pub(super) fn by_modulus(&self, number: u64) -> Option<&Target> {
        Some(&self.targets[number.checked_rem(self.targets.len() as u64)? as usize].target)
    }
}
