//! Tests all options together, with those of the protocols.

use std::sync::LazyLock;

use warren_config::Schema;

mod classes;
mod ldap;
mod oauth2;
mod options;
mod rabbitmq;

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let protocols = [
        warren_mqtt::DESCRIPTOR,
        warren_stomp::DESCRIPTOR,
        warren_stream::DESCRIPTOR,
    ];
    let ports = protocols.iter().flat_map(|one| &one.dedicated_ports);
    Schema::new(ports.map(|ports| (ports.config_section.1)()).collect())
});
