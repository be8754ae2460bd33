//! Random exchange: sends each message to one of the bound targets, chosen by a random number that comes with the
//! message.

use super::weighted_targets::WeightedTargets;
use super::{RoutingInput, Target};

/// `x-random`. All targets have the same probability, even if several bindings lead to one of them.
#[derive(Clone, Debug, Default)]
pub struct Random {
    targets: WeightedTargets,
}

impl Random {
    pub(super) fn bind(&mut self, target: &Target) {
        self.targets.add(target, 1);
    }

    pub(super) fn unbind(&mut self, target: &Target) {
        self.targets.remove(target, 1);
    }

    pub(super) fn matches(&self, arrival: &RoutingInput<'_>, out: &mut Vec<Target>) {
        let count = self.targets.count();
        if count > 0 {
            out.extend(self.targets.nth(arrival.draw % count).cloned());
        }
    }
}
