//! The binding destinations (targets) of a hash or random exchange, with their weights. The numbers
//! from 0 to the sum of all weights are divided into one range for each target, as long as the
//! target's weight. A number selects the target whose range contains it.
//!
//! The ranges depend only on the existing bindings and their order (ranks), so every node selects
//! the same target. Of several bindings to one target, only the first counts.

use std::sync::Arc;

use super::Target;

/// A binding's position among the bindings of its exchange. It is derived from the replicated
/// metadata, so it is the same on every node. Ranks are ordered by a number, and then by an
/// optional name.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BindingRank(pub u64, pub Option<Arc<str>>);

/// Binding targets that are selected in proportion to their weights. Clones share their data.
#[derive(Clone, Debug, Default)]
pub struct WeightedTargets {
    /// The targets with their ranges, sorted by their first bindings. Every change copies the whole
    /// list; a lookup is a binary search.
    targets: Arc<[WeightedTarget]>,
}

/// A target with its bindings and the end of its range.
#[derive(Clone, Debug)]
struct WeightedTarget {
    target: Target,
    /// The bindings to the target, ascending. Not empty.
    bindings: Arc<[WeightedBinding]>,
    /// The sum of the weights up to and including this target's. The target is selected for numbers
    /// from the previous target's sum up to this one, exclusive.
    cumulative_weight: u64,
}

/// One binding to a target. Bindings are ordered by their rank first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WeightedBinding {
    rank: BindingRank,
    weight: u64,
}

impl WeightedTarget {
    /// The key by which targets are sorted: the rank of the first binding, then the target.
    fn sort_key(&self) -> (&BindingRank, &Target) {
        (&self.bindings[0].rank, &self.target)
    }
}

impl WeightedTargets {
    /// Adds a binding to `target`.
    pub(super) fn add(&mut self, target: &Target, rank: BindingRank, weight: u64) {
        let mut bindings = self.bindings_to(target);
        bindings.push(WeightedBinding { rank, weight });
        bindings.sort_unstable();
        self.set_bindings(target, bindings);
    }

    /// Removes a binding that was added with [`WeightedTargets::add`].
    pub(super) fn remove(&mut self, target: &Target, rank: BindingRank, weight: u64) {
        let mut bindings = self.bindings_to(target);
        if let Ok(index) = bindings.binary_search(&WeightedBinding { rank, weight }) {
            bindings.remove(index);
        }
        self.set_bindings(target, bindings);
    }

    /// Copies the bindings to `target`, ascending.
    fn bindings_to(&self, target: &Target) -> Vec<WeightedBinding> {
        match self
            .targets
            .iter()
            .find(|weighted| weighted.target == *target)
        {
            Some(weighted) => weighted.bindings.to_vec(),
            None => Vec::new(),
        }
    }

    /// Replaces the bindings to `target`, and recomputes all ranges. A target without bindings is
    /// removed.
    fn set_bindings(&mut self, target: &Target, bindings: Vec<WeightedBinding>) {
        assert!(
            bindings.is_sorted(),
            "a target's first binding decides its position and weight"
        );

        let mut targets = self.targets.to_vec();
        targets.retain(|weighted| weighted.target != *target);
        if !bindings.is_empty() {
            let updated = WeightedTarget {
                target: target.clone(),
                bindings: bindings.into(),
                cumulative_weight: 0,
            };
            let index = targets.partition_point(|other| other.sort_key() < updated.sort_key());
            targets.insert(index, updated);
        }

        let mut total_weight = 0_u64;
        for weighted in &mut targets {
            total_weight = total_weight.saturating_add(weighted.bindings[0].weight);
            weighted.cumulative_weight = total_weight;
        }
        self.targets = targets.into();
    }

    /// The sum of all weights.
    pub(super) fn total_weight(&self) -> u64 {
        self.targets
            .last()
            .map_or(0, |weighted| weighted.cumulative_weight)
    }

    /// The target whose range contains this number; `None` if it is not below the sum of the
    /// weights.
    pub(super) fn select_by_weight(&self, number: u64) -> Option<&Target> {
        let index = self
            .targets
            .partition_point(|weighted| weighted.cumulative_weight <= number);
        self.targets.get(index).map(|weighted| &weighted.target)
    }

    /// The target at this position modulo the number of targets, regardless of weights.
    pub(super) fn select_by_modulus(&self, number: u64) -> Option<&Target> {
        let index = number.checked_rem(self.targets.len() as u64)?;
        Some(&self.targets[index as usize].target)
    }
}
