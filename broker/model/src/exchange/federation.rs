//! The filter that keeps federated messages from going too far or in a cycle, as in RabbitMQ's
//! federation plugin.

use super::{InvalidArguments, Work};
use crate::types::{Table, Value};

/// The header that lists the brokers through which a message has come, the latest first.
pub const RECEIVED_FROM: &str = "x-received-from";
const HOPS_MAX: &str = "x-max-hops";

/// Decides whether a message may go on to a downstream.
#[derive(Clone, Debug)]
pub struct HopFilter {
    hops_max: i64,
    cluster: Option<String>,
    vhost: Option<String>,
}

impl HopFilter {
    /// The filter that the arguments of an `x-federation-upstream` exchange describe.
    pub fn of(arguments: &Table) -> Self {
        Self {
            hops_max: arguments.get(HOPS_MAX).and_then(Value::as_i64).unwrap_or(0),
            cluster: text(arguments, "x-downstream-name").map(str::to_owned),
            vhost: text(arguments, "x-downstream-vhost").map(str::to_owned),
        }
    }

    /// False if the message has made all its hops, or has been at the downstream.
    pub fn admits(&self, headers: Option<&Table>, work: &Work) -> bool {
        let Some(hops) = headers.and_then(|headers| headers.get(RECEIVED_FROM)?.as_array()) else {
            return true;
        };
        let is_downstream = |hop: &Table| {
            self.cluster.is_some()
                && text(hop, "cluster-name") == self.cluster.as_deref()
                && text(hop, "vhost") == self.vhost.as_deref()
        };
        i64::try_from(hops.len()).is_ok_and(|len| len < self.hops_max)
            && work.take(hops.len())
            && !hops.iter().filter_map(Value::as_table).any(is_downstream)
    }
}

fn text<'a>(table: &'a Table, name: &str) -> Option<&'a str> {
    table.get(name)?.as_str()
}

pub(super) fn validate_arguments(arguments: &Table) -> Result<(), InvalidArguments> {
    match arguments.get(HOPS_MAX).map(Value::as_i64) {
        None => Err(InvalidArguments(format!("Argument {HOPS_MAX} missing"))),
        Some(None) => Err(InvalidArguments(format!(
            "Argument {HOPS_MAX} must be of type long"
        ))),
        Some(Some(_)) => Ok(()),
    }
}
