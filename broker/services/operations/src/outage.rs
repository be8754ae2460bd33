//! Tells a caller whose request has failed which nodes are unreachable.

use crate::Broker;

/// Adds the names of the nodes that this node cannot reach to the `reason` of a failure.
pub fn with_unreachable_nodes(broker: &Broker, reason: String) -> String {
    let running = broker.running();
    let mut unreachable: Vec<String> = broker.nodes().into_values().collect();
    unreachable.retain(|name| !running.contains(name));
    if unreachable.is_empty() {
        return reason;
    }

    unreachable.sort_unstable();
    let names = unreachable.join(", ");
    if broker.has_majority() {
        format!("{reason}; this node cannot reach {names}")
    } else {
        format!("{reason}; this node cannot reach {names}, so it has no majority")
    }
}
