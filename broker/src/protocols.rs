//! The list of client protocols. No other code in the executable names a particular protocol.

use std::sync::LazyLock;

use warren_config::Schema;
use warren_machines::metadata::{Catalog, QueuePurpose};
use warren_protocol::ProtocolDescriptor;
use warren_replicas::queue::MachineKinds;
use warren_session::session::ListenerOffer;

use crate::process::test_only_env_var;

/// All protocols of this build. Among those that share a port, the first one answers a client whose
/// protocol header none of them knows.
pub(crate) static ALL_PROTOCOLS: &[ProtocolDescriptor] = &[
    ProtocolDescriptor::on_amqp_ports(warren_amqp091::LISTENER_OFFER),
    ProtocolDescriptor::on_amqp_ports(warren_amqp10::LISTENER_OFFER),
    #[cfg(feature = "mqtt")]
    warren_mqtt::DESCRIPTOR,
    #[cfg(feature = "stomp")]
    warren_stomp::DESCRIPTOR,
    #[cfg(feature = "stream")]
    warren_stream::DESCRIPTOR,
];

/// The protocols that have no ports of their own, and share those of AMQP.
pub(crate) static PROTOCOLS_ON_AMQP_PORTS: LazyLock<Vec<ListenerOffer>> = LazyLock::new(|| {
    ALL_PROTOCOLS
        .iter()
        .filter(|protocol| protocol.dedicated_ports.is_none())
        .map(|protocol| protocol.listener_offer)
        .collect()
});

/// The options of this build: those of the broker, and a section for each protocol with ports of
/// its own.
pub static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let mut sections = Vec::new();
    for protocol in ALL_PROTOCOLS {
        if let Some(ports) = &protocol.dedicated_ports {
            let (_name, make_section) = ports.config_section;
            sections.push(make_section());
        }
    }
    Schema::new(sections)
});

/// The kinds of state machines that the protocols add, such as the MQTT store. Tests can switch
/// them off, to imitate a build without those protocols.
pub(crate) fn machine_kinds() -> MachineKinds {
    let mut machines = Vec::new();
    if test_only_env_var("WARREN_TEST_NO_MACHINES").is_none() {
        for protocol in ALL_PROTOCOLS {
            machines.extend_from_slice(protocol.machine_kinds);
        }
    }
    MachineKinds(machines.into())
}

/// Fails if the cluster has a protocol's hidden queue, such as an MQTT store, whose state machine
/// this build lacks. The node would count as one of that queue's replicas, and never vote.
pub(crate) fn ensure_store_machines_exist(catalog: &Catalog) -> Result<(), warren_config::Error> {
    let kinds = machine_kinds();
    let queues = catalog.all_queues();
    for store in queues.filter(|queue| queue.purpose == QueuePurpose::ProtocolStore) {
        kinds.for_queue(store).map_err(|reason| {
            warren_config::Error::Usage(format!("vhost '{}': {reason}", store.vhost))
        })?;
    }
    Ok(())
}
