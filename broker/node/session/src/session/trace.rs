//! RabbitMQ's firehose: every message that this node's clients publish or receive in a traced
//! virtual host is copied to the exchange `amq.rabbitmq.trace` of that virtual host.
//!
//! The copies are not traced themselves. If no virtual host is traced, this costs one flag per
//! message and one atomic load per socket read.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::RwLock;
use warren_cluster::GroupId;
use warren_machines::client::ChannelId;
use warren_model::exchange::RoutingInput;
use warren_model::message::{CONVERTED_PROPERTIES_LEN_MAX, Message, format};
use warren_model::name::VhostName;
use warren_model::types::{Properties, ShortStr, Table, Value};
use warren_proto::record::{Publish, decode_short_strings};

use super::Session;
use super::publish::{self, RouteTargets};

/// The exchange that the copies are published to.
const TRACE_EXCHANGE: &str = "amq.rabbitmq.trace";

/// The virtual hosts for which this node's firehose is on. Clones share the same state. It is not
/// persistent: tracing is off after a restart.
#[derive(Clone, Debug, Default)]
pub struct FirehoseSettings(Arc<TracedVhosts>);

#[derive(Debug, Default)]
struct TracedVhosts {
    /// Whether any vhost is traced; readable without locking `names`.
    is_any_traced: AtomicBool,
    names: RwLock<BTreeSet<VhostName>>,
}

impl FirehoseSettings {
    /// Turns the firehose on or off for a virtual host. A connection notices at its next socket
    /// read.
    pub fn set_traced(&self, vhost: VhostName, is_traced: bool) {
        let mut names = self.0.names.write();
        if is_traced {
            names.insert(vhost);
        } else {
            names.remove(&vhost);
        }
        self.0
            .is_any_traced
            .store(!names.is_empty(), Ordering::Relaxed);
    }

    /// Whether the virtual host is traced.
    #[inline]
    pub fn is_traced(&self, vhost: &VhostName) -> bool {
        self.0.is_any_traced.load(Ordering::Relaxed) && self.is_in_traced_set(vhost)
    }

    #[cold]
    fn is_in_traced_set(&self, vhost: &VhostName) -> bool {
        self.0.names.read().contains(vhost)
    }
}

/// A message to copy to the firehose.
struct TracedMessage<'a> {
    exchange: &'a str,
    routing_keys: Vec<Value>,
    properties: Properties,
    body: &'a [Bytes],
    /// The name and the value of the header that only publishes, or only deliveries, have.
    extra_header: (&'static str, Value),
}

impl Session {
    /// Copies a message that a client has published to the firehose. `groups` are the group ids of
    /// the queues that the message was routed to.
    #[cold]
    pub(super) fn trace_publish(
        &mut self,
        channel: ChannelId,
        message: &publish::Message<'_>,
        groups: &[GroupId],
    ) {
        let catalog = self.catalog();
        let queues = groups
            .iter()
            .filter_map(|group| catalog.queue_by_group(*group));
        let queue_names = queues.map(|queue| long_str(&queue.name)).collect();

        let head = &message.head;
        let mut routing_keys = vec![long_str(&message.routing_key)];
        if let Some(copies) = &head.attributes.carbon_copies {
            routing_keys.extend(copies.routing_keys.iter().map(|key| long_str(key)));
        }
        let body: Vec<Bytes> = message
            .body
            .iter()
            .map(|part| format::plain_body(head.format, part.clone()))
            .collect();

        let exchange = &*message.exchange;
        let traced = TracedMessage {
            exchange,
            routing_keys,
            properties: head.decode_properties(&message.body),
            body: &body,
            extra_header: ("routed_queues", Value::Array(queue_names)),
        };
        self.publish_trace(&format!("publish.{exchange}"), channel, traced);
    }

    /// Copies a message that a client receives from the queue with group id `group` to the
    /// firehose.
    #[cold]
    pub(crate) fn trace_queue_delivery(
        &mut self,
        channel: ChannelId,
        group: GroupId,
        payload: &Bytes,
        redelivered: bool,
    ) {
        let catalog = self.catalog();
        if let Some(queue) = catalog.queue_by_group(group) {
            self.trace_delivery(channel, &queue.name, payload, redelivered);
        }
    }

    /// Copies a direct reply that a client receives to the firehose. The reply's routing key, which
    /// addresses the client, stands for the queue.
    #[cold]
    pub(crate) fn trace_direct_reply(&mut self, channel: ChannelId, payload: &Bytes) {
        if let Ok(message) = Message::read(payload) {
            let reply_to = String::from_utf8_lossy(message.stored.routing_key);
            self.trace_delivery(channel, &reply_to, payload, false);
        }
    }

    /// If the firehose is on, copies a message there that a protocol delivers without a consumer.
    /// `queue_name` makes the name of the queue from which RabbitMQ would deliver it.
    #[inline]
    pub fn trace_own_delivery(
        &mut self,
        channel: ChannelId,
        queue_name: impl FnOnce() -> String,
        payload: &Bytes,
        redelivered: bool,
    ) {
        if self.is_traced {
            self.trace_delivery(channel, &queue_name(), payload, redelivered);
        }
    }

    /// Copies a message that a client receives to the firehose, as a delivery from the queue with
    /// this name.
    #[cold]
    fn trace_delivery(
        &mut self,
        channel: ChannelId,
        queue_name: &str,
        payload: &Bytes,
        redelivered: bool,
    ) {
        // Drop the trace copy if too many copies are deferred. Deferred copies pause the client's
        // publishes but not its deliveries, so they would pile up without a bound.
        if self.deferred_publishes.total_bytes >= self.limits.unread_bytes_max {
            return;
        }
        let Ok(message) = Message::read(payload) else {
            return;
        };
        let stored = message.stored;
        let exchange = String::from_utf8_lossy(stored.exchange);
        if exchange == TRACE_EXCHANGE {
            return;
        }

        // The message's own routing key, then those of its headers CC and BCC.
        let properties = message.properties().unwrap_or_default();
        let mut routing_keys = vec![long_str(&String::from_utf8_lossy(stored.routing_key))];
        if let Some(headers) = &properties.headers
            && let Some(cc_keys) = headers.get("CC").and_then(Value::as_array)
        {
            routing_keys.extend(cc_keys.iter().filter_map(Value::as_str).map(long_str));
        }
        for key in decode_short_strings(stored.bcc) {
            routing_keys.push(Value::LongStr(Bytes::copy_from_slice(key)));
        }

        let traced = TracedMessage {
            exchange: &exchange,
            routing_keys,
            properties,
            body: &[message.body(payload)],
            extra_header: ("redelivered", Value::I32(i32::from(redelivered))),
        };
        self.publish_trace(&format!("deliver.{queue_name}"), channel, traced);
    }

    /// Publishes the copy of a message to the firehose's exchange, with this routing key. Its
    /// headers describe the original and the client.
    fn publish_trace(&mut self, key: &str, channel: ChannelId, traced: TracedMessage<'_>) {
        // A key above 255 bytes cannot be published, and no binding could match it.
        let Ok(routing_key) = ShortStr::new(key) else {
            return;
        };

        let mut headers = Table::new();
        headers.insert("exchange_name", long_str(traced.exchange));
        headers.insert("routing_keys", Value::Array(traced.routing_keys));
        headers.insert(
            "properties",
            Value::Table(properties_table(&traced.properties)),
        );
        headers.insert("node", long_str(&self.limits.node_name));
        headers.insert("vhost", long_str(&self.vhost));
        headers.insert("connection", long_str(&self.endpoints.to_string()));
        headers.insert("channel", Value::I32(i32::from(channel.number)));
        headers.insert("user", long_str(&self.display_user_name));
        let (name, value) = traced.extra_header;
        headers.insert(name, value);

        let mut properties = Properties {
            headers: Some(headers),
            ..Properties::default()
        };
        // The properties of a converted message can be much larger than a frame.
        properties
            .drop_headers_to_fit(CONVERTED_PROPERTIES_LEN_MAX.max(self.limits.frame_max as usize));
        let encoded_properties = properties.to_bytes();

        let routing_keys = [&*routing_key];
        let input = RoutingInput {
            properties: &encoded_properties,
            random_number: self.random_number(),
            routing_node: self.id.node,
            ..RoutingInput::from_routing_keys(&routing_keys)
        };
        let catalog = self.catalog();
        let Ok(queues) = catalog.route(&self.vhost, TRACE_EXCHANGE, &input) else {
            return;
        };
        let publish = Publish {
            exchange: TRACE_EXCHANGE.as_bytes(),
            routing_key: routing_key.as_bytes(),
            properties: &encoded_properties,
            body: traced.body,
            ..Publish::default()
        };
        self.send_internal_copy(publish, &RouteTargets::from_queues(&queues, &input));
    }
}

/// Wraps a text as an AMQP table value of the type long string.
fn long_str(text: &str) -> Value {
    Value::LongStr(Bytes::copy_from_slice(text.as_bytes()))
}

/// Wraps a number as an AMQP table value: with 32 bits if it fits, otherwise with 64.
fn integer_value(number: impl Into<u64>) -> Value {
    let number = number.into();
    match i32::try_from(number) {
        Ok(small) => Value::I32(small),
        Err(_) => Value::I64(number.cast_signed()),
    }
}

/// A message's properties by name, with the types that RabbitMQ uses in trace messages.
fn properties_table(properties: &Properties) -> Table {
    let string = |property: &Option<ShortStr>| property.as_ref().map(|text| long_str(text));
    let fields = [
        ("content_type", string(&properties.content_type)),
        ("content_encoding", string(&properties.content_encoding)),
        ("headers", properties.headers.clone().map(Value::Table)),
        ("delivery_mode", properties.delivery_mode.map(integer_value)),
        ("priority", properties.priority.map(integer_value)),
        ("correlation_id", string(&properties.correlation_id)),
        ("reply_to", string(&properties.reply_to)),
        ("expiration", string(&properties.expiration)),
        ("message_id", string(&properties.message_id)),
        ("timestamp", properties.timestamp.map(integer_value)),
        ("type", string(&properties.kind)),
        ("user_id", string(&properties.user_id)),
        ("app_id", string(&properties.app_id)),
        ("cluster_id", string(&properties.cluster_id)),
    ];

    let mut table = Table::new();
    for (name, value) in fields {
        if let Some(value) = value {
            table.insert(name, value);
        }
    }
    table
}
