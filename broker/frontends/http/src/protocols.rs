//! The routes and the metrics that protocols add.

use std::sync::OnceLock;

use futures_util::future::LocalBoxFuture;
use warren_model::name::VhostName;
use warren_operations::Broker;

use super::routes::LegacyRoute;

static PROTOCOLS: OnceLock<Vec<Extension>> = OnceLock::new();

/// What one protocol adds.
#[derive(Clone, Copy)]
pub struct Extension {
    /// See [`routes!`](crate::routes!).
    pub routes: &'static [LegacyRoute],
    /// Reads the metrics for a scrape.
    pub metrics: for<'a> fn(&'a Broker) -> LocalBoxFuture<'a, Vec<VhostMetric>>,
}

/// A metric with a value for each virtual host.
pub struct VhostMetric {
    pub name: &'static str,
    pub help: &'static str,
    pub values: Vec<(VhostName, u64)>,
    /// Makes one value of two, for a scrape without labels.
    pub combine: fn(u64, u64) -> u64,
}

/// Adds these to the HTTP servers of this process. Only the first call counts.
pub fn register(protocols: Vec<Extension>) {
    PROTOCOLS.get_or_init(|| protocols);
}

pub(super) fn all() -> &'static [Extension] {
    PROTOCOLS.get().map_or(&[], Vec::as_slice)
}
