//! Direct exchange: a binding matches if its key equals the message's routing key.

use imbl::HashMap;

use super::{Target, Targets};
use crate::name::RoutingKey;

/// Targets by routing key. The hash function has a random key for each process, so that clients
/// cannot choose routing keys that collide. The map is never iterated, so its order does not
/// matter.
#[derive(Clone, Debug, Default)]
pub struct DirectMatcher {
    targets_by_key: HashMap<RoutingKey, Targets>,
}

impl DirectMatcher {
    pub(super) fn bind(&mut self, routing_key: &str, target: &Target) {
        self.targets_by_key
            .entry(routing_key.into())
            .or_default()
            .add(target);
    }

    pub(super) fn unbind(&mut self, routing_key: &str, target: &Target) {
        if let Some(targets) = self.targets_by_key.get_mut(routing_key) {
            targets.remove(target);
            if targets.is_empty() {
                self.targets_by_key.remove(routing_key);
            }
        }
    }

    /// Appends the targets that are bound with exactly this routing key.
    pub(super) fn append_matching_targets(&self, routing_key: &str, out: &mut Vec<Target>) {
        if let Some(targets) = self.targets_by_key.get(routing_key) {
            targets.append_to(out);
        }
    }
}
