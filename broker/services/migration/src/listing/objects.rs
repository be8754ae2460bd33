//! The objects that the source's HTTP API lists.
//!
//! RabbitMQ's versions differ in which fields they have, and write unknown values as empty texts or
//! lists. So a field that is absent or has another type reads as empty, false or zero.

use serde_json::Value;
use warren_bridge::definition::{SHOVEL_COMPONENT, UPSTREAM_COMPONENT};
use warren_machines::metadata::migration::SourceBroker;

use crate::amqp::RELAY_CLIENT_PROPERTY;
use crate::source::{is_version_3, number, text};

/// The delivery limit of a quorum queue that sets none, in RabbitMQ 4 and in Warren.
pub(crate) const DELIVERY_LIMIT_DEFAULT: u64 = 20;

pub(crate) struct Queue {
    pub(crate) name: String,
    /// `classic`, `quorum` or `stream`.
    pub(crate) kind: String,
    /// `None` if the source does not say.
    pub(crate) is_durable: Option<bool>,
    pub(crate) is_exclusive: bool,
    pub(crate) is_auto_delete: bool,
    /// The name of the policy that applies.
    pub(crate) policy: Option<String>,
    /// Such as `running` or `minority`.
    pub(super) state: String,
    /// The number of all messages. Like all of the source's statistics, it is some seconds late.
    pub(crate) messages: u64,
    unacknowledged: u64,
    pub(crate) message_bytes: u64,
    /// The number of dead letters that wait for their targets.
    pub(crate) waiting_dead_letters: u64,
    /// The exact number of ready messages, once the queue is counted.
    pub(crate) ready: Option<u64>,
    /// It is exact once the queue is counted.
    pub(crate) consumers: u64,
    /// It is false until the queue is counted.
    pub(crate) is_down: bool,
    /// The queue as it is listed, which is also a valid entry of a definitions document.
    pub(crate) entry: Value,
}

impl Queue {
    pub(crate) fn read(entry: &Value) -> Self {
        Self {
            name: text(entry, "name").to_owned(),
            kind: text(entry, "type").to_owned(),
            is_durable: entry["durable"].as_bool(),
            is_exclusive: entry["exclusive"] == true,
            is_auto_delete: entry["auto_delete"] == true,
            policy: entry["policy"].as_str().map(str::to_owned),
            state: text(entry, "state").to_owned(),
            messages: number(entry, "messages"),
            unacknowledged: number(entry, "messages_unacknowledged"),
            message_bytes: number(entry, "message_bytes"),
            waiting_dead_letters: number(entry, "messages_dlx"),
            ready: None,
            consumers: number(entry, "consumers"),
            is_down: false,
            entry: entry.clone(),
        }
    }

    pub(crate) fn is_quorum(&self) -> bool {
        self.kind == "quorum"
    }

    pub(crate) fn is_stream(&self) -> bool {
        self.kind == "stream"
    }

    /// Whether the queue ends when its clients disconnect.
    pub(crate) fn ends_with_clients(&self) -> bool {
        self.is_exclusive || self.is_auto_delete
    }

    /// The number of messages, including the unacknowledged ones, as exactly as it is known.
    pub(crate) fn message_count(&self) -> u64 {
        match self.ready {
            Some(ready) => ready + self.unacknowledged,
            None => self.messages,
        }
    }

    /// A setting such as `message-ttl`, from the queue's arguments or else from its policies.
    pub(crate) fn setting(&self, name: &str) -> Option<&Value> {
        let argument = self.entry["arguments"].get(format!("x-{name}"));
        argument.or_else(|| self.entry["effective_policy_definition"].get(name))
    }

    pub(crate) fn has_setting(&self, name: &str) -> bool {
        self.setting(name).is_some()
    }

    /// The delivery limit at the source. Only a quorum queue can have one.
    pub(crate) fn delivery_limit(&self, source: &SourceBroker) -> Option<u64> {
        if !self.is_quorum() {
            return None;
        }

        let given = [
            &self.entry["arguments"]["x-delivery-limit"],
            &self.entry["effective_policy_definition"]["delivery-limit"],
        ];
        if given.iter().any(|limit| !limit.is_null()) {
            // A negative number lifts the limit.
            return given.iter().filter_map(|limit| limit.as_u64()).min();
        }
        if is_version_3(source) {
            None
        } else {
            Some(DELIVERY_LIMIT_DEFAULT)
        }
    }
}

pub(crate) struct Exchange {
    pub(crate) name: String,
    /// Such as `direct` or `x-delayed-message`.
    pub(crate) kind: String,
    /// The name of the policy that applies.
    pub(crate) policy: Option<String>,
    /// How many delayed messages the node that has answered holds; `None` if it does not say.
    pub(super) delayed_messages: Option<u64>,
    /// The exchange as it is listed, which is also a valid entry of a definitions document.
    pub(crate) entry: Value,
}

impl Exchange {
    pub(crate) fn read(entry: &Value) -> Self {
        Self {
            name: text(entry, "name").to_owned(),
            kind: text(entry, "type").to_owned(),
            policy: entry["policy"].as_str().map(str::to_owned),
            delayed_messages: entry["messages_delayed"].as_u64(),
            entry: entry.clone(),
        }
    }

    pub(crate) fn is_delayed(&self) -> bool {
        self.kind == "x-delayed-message"
    }

    pub(crate) fn argument(&self, name: &str) -> Option<&Value> {
        self.entry["arguments"].get(name)
    }
}

pub(crate) struct Binding {
    pub(crate) source: String,
    pub(crate) destination: String,
    /// Whether the destination is a queue. Otherwise it is an exchange.
    pub(crate) is_to_queue: bool,
    pub(crate) routing_key: String,
}

impl Binding {
    pub(super) fn read(entry: &Value) -> Self {
        Self {
            source: text(entry, "source").to_owned(),
            destination: text(entry, "destination").to_owned(),
            is_to_queue: entry["destination_type"] == "queue",
            routing_key: text(entry, "routing_key").to_owned(),
        }
    }
}

/// A runtime parameter, such as the definition of a shovel.
pub(crate) struct Parameter {
    pub(crate) component: String,
    pub(crate) name: String,
    pub(crate) value: Value,
}

impl Parameter {
    pub(super) fn read(entry: &Value) -> Self {
        Self {
            component: text(entry, "component").to_owned(),
            name: text(entry, "name").to_owned(),
            value: entry["value"].clone(),
        }
    }

    pub(crate) fn is_shovel(&self) -> bool {
        self.component == SHOVEL_COMPONENT
    }

    /// Whether it defines a shovel or a federation upstream.
    pub(crate) fn is_bridge(&self) -> bool {
        self.is_shovel() || self.component == UPSTREAM_COMPONENT
    }
}

/// A connection of the last seconds has only a name and a user.
pub(crate) struct Connection {
    /// For a client it is `PEER -> SERVER`, each as `HOST:PORT`.
    pub(crate) name: String,
    pub(crate) user: String,
    pub(crate) protocol: String,
    pub(crate) auth_mechanism: String,
    client_properties: Value,
}

impl Connection {
    pub(super) fn read(entry: &Value) -> Self {
        Self {
            name: text(entry, "name").to_owned(),
            user: text(entry, "user").to_owned(),
            protocol: text(entry, "protocol").to_owned(),
            auth_mechanism: text(entry, "auth_mechanism").to_owned(),
            client_properties: entry["client_properties"].clone(),
        }
    }

    /// Whether it is one of the source's own, without a socket: a shovel's, for example.
    pub(crate) fn is_internal(&self) -> bool {
        self.name.starts_with('<')
    }

    /// Whether it may be one of the migration's own.
    pub(crate) fn may_be_own(&self, source: &SourceBroker) -> bool {
        let product = &self.client_properties["product"];
        self.user == source.user && (product.is_null() || product == "Warren")
    }

    /// Whether the connection is so new that the source does not list its properties yet.
    pub(super) fn is_new(&self) -> bool {
        self.client_properties.is_null()
    }

    /// Whether its properties say that this cluster relays it.
    pub(super) fn is_marked_as_relayed(&self) -> bool {
        self.client_properties.get(RELAY_CLIENT_PROPERTY).is_some()
    }

    /// The name that the client has given the connection.
    pub(super) fn client_provided_name(&self) -> Option<&str> {
        self.client_properties["connection_name"].as_str()
    }

    /// The client's address, without its port.
    pub(super) fn peer_host(&self) -> &str {
        let peer = self.name.split(' ').next().unwrap_or_default();
        let (host, _port) = peer.rsplit_once(':').unwrap_or_default();
        host.trim_matches(['[', ']'])
    }
}
