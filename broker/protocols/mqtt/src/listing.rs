//! What operators see of an MQTT connection, beside what they see of any connection.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_session::session::describe::DeviceInfo;

/// The [`DeviceInfo::columns`] of an MQTT connection. The fields have RabbitMQ's names.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientColumns {
    /// Empty until the client has sent CONNECT.
    pub client_id: String,
    /// Whether the client has asked for a clean start.
    pub clean_sess: bool,
    /// For how many seconds the session outlives the connection.
    pub session_expiry_interval: u32,
    /// Whether the client has a will.
    pub will_msg: bool,
    pub exchange: String,
    /// The most deliveries that may be in flight.
    pub prefetch: u16,
    /// The client's publishes that the broker has not acknowledged.
    pub messages_unconfirmed: usize,
    /// The deliveries that the client has not acknowledged.
    pub messages_unacknowledged: usize,
}

impl ClientColumns {
    /// Reads the columns of a device; `None` if they are not those of MQTT.
    pub fn of_device(device: &DeviceInfo) -> Option<Self> {
        Self::deserialize(&device.columns).ok()
    }

    pub(crate) fn to_map(&self) -> Map<String, Value> {
        match serde_json::to_value(self) {
            Ok(Value::Object(columns)) => columns,
            _ => Map::new(),
        }
    }
}
