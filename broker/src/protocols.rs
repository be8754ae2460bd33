//! The list of client protocols. No other code in the executable names a particular protocol.

use std::sync::LazyLock;

use warren_admin::protocols::Protocols;
use warren_machines::metadata::{Catalog, Purpose};
use warren_protocol::Descriptor;
use warren_replicas::queue::Kinds;
use warren_session::session::Offer;

use crate::process::test_switch;

/// All protocols of this build. Among those that share a port, the first one answers a client whose
/// protocol header none of them knows.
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

/// The protocols that have no ports of their own, and share those of AMQP.
pub(crate) static ON_AMQP_PORTS: LazyLock<Vec<Offer>> = LazyLock::new(|| {
    ALL.iter()
        .filter(|protocol| protocol.ports.is_none())
        .map(|protocol| protocol.offer)
        .collect()
});

/// Registers the protocols' configuration options, commands, HTTP routes and metrics. `main` must
/// call this first.
pub fn register() {
    let mut config_sections = Vec::new();
    for protocol in ALL {
        if let Some(ports) = &protocol.ports {
            let (_name, make_section) = ports.section;
            config_sections.push(make_section());
        }
    }
    warren_config::protocols::register(config_sections);

    let commands = ALL.iter().map(|protocol| protocol.commands);
    warren_ctl::commands::register(commands.collect());

    let http_extensions = ALL.iter().filter_map(|protocol| protocol.http);
    warren_management::protocols::register(http_extensions.collect());
}

/// The kinds of state machines that the protocols add, such as the MQTT store. Tests can switch
/// them off, to imitate a build without those protocols.
pub(crate) fn kinds() -> Kinds {
    let mut machines = Vec::new();
    if test_switch("WARREN_TEST_NO_MACHINES").is_none() {
        for protocol in ALL {
            machines.extend_from_slice(protocol.machines);
        }
    }
    Kinds(machines.into())
}

/// Fails if the cluster has a protocol's hidden queue, such as an MQTT store, whose state machine
/// this build lacks. The node would count as one of that queue's replicas, and never vote.
pub(crate) fn check_stores(catalog: &Catalog) -> Result<(), warren_config::Error> {
    let kinds = kinds();
    let queues = catalog.all_queues();
    for store in queues.filter(|queue| queue.purpose == Purpose::Store) {
        kinds.for_queue(store).map_err(|reason| {
            warren_config::Error::Usage(format!("vhost '{}': {reason}", store.vhost))
        })?;
    }
    Ok(())
}

/// What the protocols add to the handling of operators' requests.
pub(crate) fn for_admin() -> Protocols {
    Protocols {
        verbs: ALL.iter().flat_map(|protocol| protocol.verbs).collect(),
        kinds: kinds(),
    }
}
