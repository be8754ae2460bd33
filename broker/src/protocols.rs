//! The list of protocols. Nothing else in the program names one.

use std::sync::LazyLock;

use warren_admin::protocols::Protocols;
use warren_machines::metadata::{Catalog, Purpose};
use warren_protocol::Descriptor;
use warren_replicas::queue::Kinds;
use warren_session::session::Offer;

use crate::process::test_switch;

/// Of those that share a port, the first one answers a header that none knows.
pub(crate) static ALL: &[Descriptor] = &[
    Descriptor::of(warren_amqp091::OFFER),
    Descriptor::of(warren_amqp10::OFFER),
    #[cfg(feature = "mqtt")]
    warren_mqtt::DESCRIPTOR,
    #[cfg(feature = "stomp")]
    warren_stomp::DESCRIPTOR,
    #[cfg(feature = "stream")]
    warren_stream::DESCRIPTOR,
];

/// The protocols of AMQP's ports.
pub(crate) static SHARING: LazyLock<Vec<Offer>> = LazyLock::new(|| {
    ALL.iter()
        .filter(|protocol| protocol.ports.is_none())
        .map(|protocol| protocol.offer)
        .collect()
});

/// Makes the protocols' options, commands, routes and metrics known. The program must do this
/// first.
pub fn register() {
    let ports = ALL.iter().filter_map(|protocol| protocol.ports.as_ref());
    warren_config::protocols::register(ports.map(|ports| ports.section.1()).collect());
    warren_ctl::commands::register(ALL.iter().map(|protocol| protocol.commands).collect());
    warren_management::protocols::register(
        ALL.iter().filter_map(|protocol| protocol.http).collect(),
    );
}

pub(crate) fn kinds() -> Kinds {
    let machines = ALL.iter().flat_map(|protocol| protocol.machines).copied();
    Kinds(
        machines
            .filter(|_| test_switch("WARREN_TEST_NO_MACHINES").is_none())
            .collect(),
    )
}

/// Fails if the cluster has a store that this build cannot run. The node would count as one of its
/// replicas, and never vote.
pub(crate) fn check_stores(catalog: &Catalog) -> Result<(), warren_config::Error> {
    let kinds = kinds();
    for store in catalog
        .all_queues()
        .filter(|queue| queue.purpose == Purpose::Store)
    {
        kinds.for_queue(store).map_err(|reason| {
            warren_config::Error::Usage(format!("vhost '{}': {reason}", store.vhost))
        })?;
    }
    Ok(())
}

pub(crate) fn for_admin() -> Protocols {
    Protocols {
        verbs: ALL.iter().flat_map(|protocol| protocol.verbs).collect(),
        kinds: kinds(),
    }
}
