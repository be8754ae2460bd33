//! MQTT's connections, sessions and retained messages.
//!
//! Sessions and retained messages are in each virtual host's MQTT store, a hidden queue whose
//! leader answers. To read or delete one, a user needs the permissions that a client would need.

use warren_api::Handlers;
use warren_mqtt::options::Mqtt;
use warren_mqtt::settings::Settings;

use crate::Broker;

pub mod connections;
pub mod retained;
pub mod sessions;
pub mod store;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    connections::register(handlers, broker);
    retained::register(handlers, broker);
    sessions::register(handlers, broker);
    store::register(handlers, broker);
}

/// MQTT's settings as the options give them, for the exchange and the mapping of topics. Those that
/// depend on other options are not filled in.
fn settings(broker: &Broker) -> &Settings {
    &broker.section::<Mqtt>().protocol
}
