//! The settings of a shovel, and how they are read from its runtime parameter.

use bytes::Bytes;
use serde_json::Value;
use warren_codec::uri::Uri;
use warren_machines::metadata::{Kind, Refusal, validate_queue_arguments};
use warren_model::types::{Properties, ShortStr, Table};

use super::FlowSettings;
use super::fields::FieldReader;

/// A shorter `src-delete-after-duration` is raised to this.
const LIFETIME_S_MIN: u64 = 60;

/// The settings of a shovel.
#[derive(Clone, Debug, PartialEq)]
pub struct Shovel {
    pub source: ShovelEndpoint,
    pub destination: ShovelEndpoint,
    pub flow: FlowSettings,
    pub delete_after: DeleteAfter,
    /// The seconds from each connect until the shovel deletes itself; `None`: no time limit.
    pub lifetime_s: Option<u64>,
    pub consumer_tag: Option<ShortStr>,
    pub consumer_arguments: Table,
    pub adds_forward_headers: bool,
    pub adds_timestamp: bool,
    /// Encoded properties that replace the message's own.
    pub publish_properties: Option<Bytes>,
    /// Whether the shovel is marked as internal, so that deleting it has to be forced.
    pub is_internal: bool,
}

/// The source or the destination of a shovel. It has at most one of a queue and an exchange.
#[derive(Clone, Debug, PartialEq)]
pub struct ShovelEndpoint {
    /// `amqp091` or `local`.
    pub protocol: &'static str,
    /// The broker's URIs, of which the shovel uses any one that works. A URI without a host is this
    /// cluster.
    pub uris: Vec<Uri>,
    pub queue: Option<ShortStr>,
    /// The arguments with which a missing queue is declared.
    pub queue_arguments: Table,
    /// Whether the shovel waits for a missing queue instead of declaring it; `None`: as the
    /// configuration says.
    pub is_predeclared: Option<bool>,
    pub exchange: Option<ShortStr>,
    pub routing_key: Option<ShortStr>,
}

/// After how many messages a shovel deletes itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeleteAfter {
    Never,
    /// As many messages as are ready in the source queue when the shovel starts.
    QueueLength,
    Count(u64),
}

/// The binding by which a shovel's own queue gets the messages of the shovel's source exchange.
#[derive(PartialEq)]
pub(crate) struct ExchangeSubscription {
    /// Whether the queue is in this cluster, and its vhost, in the form of
    /// [`Shovel::own_queue_location`].
    queue_location: String,
    pub(crate) exchange: ShortStr,
    pub(crate) routing_key: ShortStr,
}

impl Shovel {
    /// Identifies where a shovel from an exchange has its own queue: in this cluster or not, and in
    /// which vhost. Hosts and logins may change without changing it. `None` for a shovel from a
    /// queue.
    pub(crate) fn own_queue_location(&self) -> Option<String> {
        match (&self.source.exchange, self.source.uris.first()) {
            (Some(_), Some(uri)) => Some(format!("{} {}", uri.host.is_empty(), uri.vhost)),
            _ => None,
        }
    }

    /// The binding of the shovel's own queue. `None` for a shovel from a queue.
    pub(crate) fn exchange_subscription(&self) -> Option<ExchangeSubscription> {
        Some(ExchangeSubscription {
            queue_location: self.own_queue_location()?,
            exchange: self.source.exchange.clone()?,
            routing_key: self.source.routing_key.clone().unwrap_or_default(),
        })
    }

    /// Reads a shovel's keys. Their errors are recorded in `fields`.
    pub(super) fn read(fields: &mut FieldReader<'_>) -> Self {
        let delete_after = fields.read(
            &["src-delete-after", "delete-after"],
            "a number greater than or equal to 0, \"never\" or \"queue-length\"",
            |value| match value.as_str() {
                Some("never") => Some(DeleteAfter::Never),
                Some("queue-length") => Some(DeleteAfter::QueueLength),
                _ => value.as_u64().map(DeleteAfter::Count),
            },
        );
        let shovel = Self {
            source: ShovelEndpoint::read(fields, "src"),
            destination: ShovelEndpoint::read(fields, "dest"),
            flow: fields.read_flow_settings(&["src-prefetch-count", "prefetch-count"]),
            delete_after: delete_after.unwrap_or(DeleteAfter::Never),
            lifetime_s: fields
                .read_number(&["src-delete-after-duration"])
                .map(|seconds| seconds.max(LIFETIME_S_MIN)),
            consumer_tag: fields.read_non_empty_str("src-consumer-name"),
            consumer_arguments: fields.read_table("src-consumer-args"),
            adds_forward_headers: fields
                .read_bool_or_false(&["dest-add-forward-headers", "add-forward-headers"]),
            adds_timestamp: fields
                .read_bool_or_false(&["dest-add-timestamp-header", "add-timestamp-header"]),
            publish_properties: read_properties(fields),
            is_internal: fields.read_bool_or_false(&["internal"]),
        };
        // This key is accepted, and has no effect.
        fields.read_object(&["internal_owner"]);

        if shovel.source.queue.is_none() && shovel.source.exchange.is_none() {
            fields
                .errors
                .push("Must specify 'src-exchange' or 'src-queue'".to_owned());
        }
        if shovel.flow.is_no_ack && matches!(shovel.delete_after, DeleteAfter::Count(_)) {
            fields
                .errors
                .push("Cannot specify 'no-ack' and numerical 'delete-after'".to_owned());
        }
        shovel
    }
}

impl ShovelEndpoint {
    /// Reads the keys of one endpoint of a shovel. `side` is their prefix: `src` or `dest`.
    fn read(fields: &mut FieldReader<'_>, side: &str) -> Self {
        let key = |name| format!("{side}-{name}");
        let protocol = fields.read_choice(&key("protocol"), &["amqp10", "amqp091", "local"]);
        let mut address = Self {
            protocol: protocol.unwrap_or("amqp091"),
            uris: fields.read_uris(&key("uri"), "/"),
            queue: fields.read_non_empty_str(&key("queue")),
            queue_arguments: fields.read_table(&key("queue-args")),
            is_predeclared: fields.read_bool(&[&key("predeclared")]),
            exchange: fields.read_short_str(&key("exchange")),
            routing_key: fields.read_short_str(&key("exchange-key")),
        };
        match address.protocol {
            "local" => {
                for uri in &mut address.uris {
                    uri.host.clear();
                }
            }
            "amqp10" => fields.errors.push(format!(
                "{side}-protocol amqp10 is not supported: use amqp091 or local"
            )),
            _ => {}
        }
        if address.queue.is_some() && address.exchange.is_some() {
            fields.errors.push(format!(
                "Cannot specify '{side}-exchange' and '{side}-queue'"
            ));
        }
        let arguments = &address.queue_arguments;
        if let Err(Refusal::InvalidArgument { key, term, .. }) =
            validate_queue_arguments(Kind::from_arguments(arguments), "", "", arguments)
        {
            fields
                .errors
                .push(format!("invalid arg '{key}' in {side}-queue-args: {term}"));
        }
        address
    }
}

/// Reads and encodes the properties that a shovel sets on its messages. `None` if it sets none.
fn read_properties(outer: &mut FieldReader<'_>) -> Option<Bytes> {
    let object = outer.read_object(&["dest-publish-properties", "publish-properties"]);
    let mut fields = FieldReader::new("publish-properties", Value::Object(object));
    let properties = Properties {
        delivery_mode: fields.read_u8("delivery_mode"),
        priority: fields.read_u8("priority"),
        timestamp: fields.read_number(&["timestamp"]),
        content_type: fields.read_short_str("content_type"),
        content_encoding: fields.read_short_str("content_encoding"),
        correlation_id: fields.read_short_str("correlation_id"),
        reply_to: fields.read_short_str("reply_to"),
        expiration: fields.read_short_str("expiration"),
        message_id: fields.read_short_str("message_id"),
        kind: fields.read_short_str("type"),
        user_id: fields.read_short_str("user_id"),
        app_id: fields.read_short_str("app_id"),
        cluster_id: fields.read_short_str("cluster_id"),
        headers: None,
    };
    outer.errors.extend(fields.into_errors());
    (properties != Properties::default()).then(|| properties.to_bytes())
}
