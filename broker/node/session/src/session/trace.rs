//! RabbitMQ's firehose: every message that this node's clients publish or receive in a traced
//! virtual host is copied to the exchange `amq.rabbitmq.trace` of that virtual host.
//!
//! The copies are not traced themselves. If no virtual host is traced, this costs one flag per
//! message and one atomic load per socket read.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use warren_machines::client::ChannelId;
use warren_model::exchange::RoutingInput;
use warren_model::message::{CONVERTED_LEN_MAX, Message, format};
use warren_model::name::VhostName;
use warren_model::types::{Properties, ShortStr, Table, Value};
use warren_proto::record::{Publish, short_strings};

use super::Session;
use super::publish::{self, Targets};

/// The exchange that the copies are published to.
const EXCHANGE: &str = "amq.rabbitmq.trace";

/// The virtual hosts for which this node's firehose is on. Clones share the same state. It is not
/// persistent: tracing is off after a restart.
#[derive(Clone, Debug, Default)]
pub struct Traces(Arc<State>);

#[derive(Debug, Default)]
struct State {
    /// Whether any vhost is traced; readable without locking `vhosts`.
    any: AtomicBool,
    vhosts: RwLock<BTreeSet<VhostName>>,
}

impl Traces {
    /// Turns the firehose on or off for a virtual host. A connection notices at its next socket
    /// read.
    pub fn set(&self, vhost: VhostName, is_traced: bool) {
        let mut vhosts = self
            .0
            .vhosts
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        if is_traced {
            vhosts.insert(vhost);
        } else {
            vhosts.remove(&vhost);
        }
        self.0.any.store(!vhosts.is_empty(), Ordering::Relaxed);
    }

    /// Whether the virtual host is traced.
    #[inline]
    pub fn contains(&self, vhost: &VhostName) -> bool {
        self.0.any.load(Ordering::Relaxed) && self.is_listed(vhost)
    }

    #[cold]
    fn is_listed(&self, vhost: &VhostName) -> bool {
        let vhosts = self.0.vhosts.read().unwrap_or_else(PoisonError::into_inner);
        vhosts.contains(vhost)
    }
}

/// A message to copy to the firehose.
struct Traced<'a> {
    exchange: &'a str,
    routing_keys: Vec<Value>,
    properties: Properties,
    body: &'a [Bytes],
}

impl Session {
    /// Copies a message that a client has published. `groups` are the group ids of the queues that
    /// it was routed to.
    #[cold]
    pub(super) fn trace_publish(
        &mut self,
        channel: ChannelId,
        message: &publish::Message<'_>,
        groups: &[u64],
    ) {
        let catalog = self.catalog();
        let names = groups
            .iter()
            .filter_map(|group| catalog.queue_by_group(*group));
        let names = names.map(|queue| text(&queue.name)).collect();
        let exchange = &*message.exchange;
        let head = &message.head;
        let copied = head
            .attributes
            .copies
            .iter()
            .flat_map(|copies| &copies.routing_keys)
            .map(String::as_str);
        let routing_keys = std::iter::once(&*message.routing_key)
            .chain(copied)
            .map(text)
            .collect();
        let body: Vec<Bytes> = message
            .body
            .iter()
            .map(|part| format::body(head.format, part.clone()))
            .collect();
        let traced = Traced {
            exchange,
            routing_keys,
            properties: head.decode(&message.body),
            body: &body,
        };
        self.trace(
            &format!("publish.{exchange}"),
            channel,
            &traced,
            ("routed_queues", Value::Array(names)),
        );
    }

    /// Copies a message that a client receives from the queue with group id `group`.
    #[cold]
    pub(crate) fn trace_delivery(
        &mut self,
        channel: ChannelId,
        group: u64,
        payload: &Bytes,
        redelivered: bool,
    ) {
        // Drop the trace copy if too many copies are deferred. Deferred copies pause the client's
        // publishes but not its deliveries, so they would pile up without a bound.
        if self.deferred.bytes >= self.limits.unread_bytes_max {
            return;
        }
        let Ok(message) = Message::read(payload) else {
            return;
        };
        let stored = message.stored;
        let name = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let exchange = name(stored.exchange);
        let routing_key = name(stored.routing_key);
        if exchange == EXCHANGE {
            return;
        }
        let catalog = self.catalog();
        let Some(queue) = catalog.queue_by_group(group) else {
            return;
        };
        let properties = message.properties().unwrap_or_default();
        let mut routing_keys = vec![text(&routing_key)];
        let copied = properties
            .headers
            .as_ref()
            .and_then(|headers| headers.get("CC")?.as_array());
        routing_keys.extend(
            copied
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .map(text),
        );
        routing_keys.extend(
            short_strings(stored.bcc).map(|key| Value::LongStr(Bytes::copy_from_slice(key))),
        );
        let traced = Traced {
            exchange: &exchange,
            routing_keys,
            properties,
            body: &[message.body(payload)],
        };
        let redelivered = ("redelivered", Value::I32(i32::from(redelivered)));
        self.trace(
            &format!("deliver.{}", queue.name),
            channel,
            &traced,
            redelivered,
        );
    }

    fn trace(
        &mut self,
        key: &str,
        channel: ChannelId,
        traced: &Traced<'_>,
        (name, value): (&'static str, Value),
    ) {
        // A key above 255 bytes cannot be published, and no binding could match it.
        let Ok(routing_key) = ShortStr::new(key) else {
            return;
        };
        let mut headers = Table::new();
        headers.insert("exchange_name", text(traced.exchange));
        headers.insert("routing_keys", Value::Array(traced.routing_keys.clone()));
        headers.insert("properties", Value::Table(as_table(&traced.properties)));
        headers.insert("node", text(&self.limits.node_name));
        headers.insert("vhost", text(&self.vhost));
        headers.insert("connection", text(&self.endpoints.to_string()));
        headers.insert("channel", Value::I32(i32::from(channel.number)));
        headers.insert("user", text(&self.user));
        headers.insert(name, value);
        let mut properties = Properties {
            headers: Some(headers),
            ..Properties::default()
        };
        // The properties of a converted message can be much larger than a frame.
        properties.shrink_to(CONVERTED_LEN_MAX.max(self.limits.frame_max as usize));
        let properties = properties.to_bytes();
        let routing_keys = [&*routing_key];
        let arrival = RoutingInput {
            properties: &properties,
            draw: self.random_number(),
            node: self.id.node,
            ..RoutingInput::by_key(&routing_keys)
        };
        let catalog = self.catalog();
        let Ok(queues) = catalog.route(&self.vhost, EXCHANGE, &arrival) else {
            return;
        };
        let publish = Publish {
            exchange: EXCHANGE.as_bytes(),
            routing_key: routing_key.as_bytes(),
            properties: &properties,
            body: traced.body,
            ..Publish::default()
        };
        self.send_copies(publish, &Targets::of(&queues, &arrival));
    }
}

fn text(text: &str) -> Value {
    Value::LongStr(Bytes::copy_from_slice(text.as_bytes()))
}

/// A message's properties by name, with the types that RabbitMQ uses in trace messages.
fn as_table(properties: &Properties) -> Table {
    let mut table = Table::new();
    let number =
        |number: u64| i32::try_from(number).map_or(Value::I64(number.cast_signed()), Value::I32);
    let string = |string: &Option<ShortStr>| string.as_ref().map(|string| text(string));
    let fields = [
        ("content_type", string(&properties.content_type)),
        ("content_encoding", string(&properties.content_encoding)),
        ("headers", properties.headers.clone().map(Value::Table)),
        (
            "delivery_mode",
            properties.delivery_mode.map(|mode| number(mode.into())),
        ),
        (
            "priority",
            properties.priority.map(|priority| number(priority.into())),
        ),
        ("correlation_id", string(&properties.correlation_id)),
        ("reply_to", string(&properties.reply_to)),
        ("expiration", string(&properties.expiration)),
        ("message_id", string(&properties.message_id)),
        ("timestamp", properties.timestamp.map(number)),
        ("type", string(&properties.kind)),
        ("user_id", string(&properties.user_id)),
        ("app_id", string(&properties.app_id)),
        ("cluster_id", string(&properties.cluster_id)),
    ];
    for (name, value) in fields {
        if let Some(value) = value {
            table.insert(name, value);
        }
    }
    table
}
