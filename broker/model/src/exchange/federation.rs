//! The filter that keeps federated messages from going too far or in a cycle, as in RabbitMQ's
//! federation plugin.

use super::{InvalidArguments, RoutingCost};
use crate::types::{Table, Value};

/// The header that lists the brokers through which a message has come, the latest first.
pub const RECEIVED_FROM_HEADER: &str = "x-received-from";
/// The exchange argument with the number of hops after which a message is not forwarded.
const MAX_HOPS_ARGUMENT: &str = "x-max-hops";

/// Decides whether a message may be federated on to a downstream broker, given the brokers through
/// which it has already come.
#[derive(Clone, Debug)]
pub struct HopFilter {
    hops_max: i64,
    /// The name of the downstream cluster.
    downstream_cluster: Option<String>,
    /// The virtual host in the downstream cluster.
    downstream_vhost: Option<String>,
}

impl HopFilter {
    /// Reads the filter from the arguments of an `x-federation-upstream` exchange.
    pub fn from_arguments(arguments: &Table) -> Self {
        Self {
            hops_max: arguments
                .get(MAX_HOPS_ARGUMENT)
                .and_then(Value::as_i64)
                .unwrap_or(0),
            downstream_cluster: get_str(arguments, "x-downstream-name").map(str::to_owned),
            downstream_vhost: get_str(arguments, "x-downstream-vhost").map(str::to_owned),
        }
    }

    /// Whether a message with these headers may go on to the downstream broker. It may not if it
    /// has reached the limit on hops, if it has already been in the downstream's vhost, or if
    /// `work` is over its limit.
    pub fn allows_forwarding(&self, headers: Option<&Table>, work: &RoutingCost) -> bool {
        let Some(hops) = headers.and_then(|headers| headers.get(RECEIVED_FROM_HEADER)?.as_array())
        else {
            return true;
        };

        let has_hops_left = i64::try_from(hops.len()).is_ok_and(|len| len < self.hops_max);
        if !has_hops_left {
            return false;
        }
        if !work.charge_steps(hops.len()) {
            return false;
        }
        !hops
            .iter()
            .filter_map(Value::as_table)
            .any(|hop| self.is_downstream_hop(hop))
    }

    /// Whether an element of [`RECEIVED_FROM_HEADER`] names the downstream's cluster and virtual
    /// host.
    fn is_downstream_hop(&self, hop: &Table) -> bool {
        self.downstream_cluster.is_some()
            && get_str(hop, "cluster-name") == self.downstream_cluster.as_deref()
            && get_str(hop, "vhost") == self.downstream_vhost.as_deref()
    }
}

fn get_str<'a>(table: &'a Table, name: &str) -> Option<&'a str> {
    table.get(name)?.as_str()
}

/// Checks that the arguments of an `x-federation-upstream` exchange limit the hops.
pub(super) fn validate_arguments(arguments: &Table) -> Result<(), InvalidArguments> {
    let Some(hops_max) = arguments.get(MAX_HOPS_ARGUMENT) else {
        return Err(InvalidArguments(format!(
            "Argument {MAX_HOPS_ARGUMENT} missing"
        )));
    };
    if hops_max.as_i64().is_none() {
        return Err(InvalidArguments(format!(
            "Argument {MAX_HOPS_ARGUMENT} must be of type long"
        )));
    }
    Ok(())
}
