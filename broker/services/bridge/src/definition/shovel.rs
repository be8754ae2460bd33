//! The keys of a shovel's parameter.

use bytes::Bytes;
use serde_json::Value;
use warren_codec::uri::Uri;
use warren_machines::metadata::{Kind, Refusal, validate};
use warren_model::types::{Properties, ShortStr, Table};

use super::Flow;
use super::fields::Fields;

/// A shorter `src-delete-after-duration` is raised to this.
const LIFETIME_S_MIN: u64 = 60;

#[derive(Clone, Debug, PartialEq)]
pub struct Shovel {
    pub source: Address,
    pub destination: Address,
    pub flow: Flow,
    pub delete_after: DeleteAfter,
    /// The seconds from each connect until the shovel deletes itself.
    pub lifetime_s: Option<u64>,
    pub consumer_tag: Option<ShortStr>,
    pub consumer_arguments: Table,
    pub adds_forward_headers: bool,
    pub adds_timestamp: bool,
    /// Encoded properties that replace the message's own.
    pub properties: Option<Bytes>,
    /// Deleting the shovel has to be forced.
    pub is_internal: bool,
}

/// One end of a shovel. It has at most one of a queue and an exchange.
#[derive(Clone, Debug, PartialEq)]
pub struct Address {
    /// `amqp091` or `local`.
    pub protocol: &'static str,
    /// Alternatives. A URI without a host is this cluster.
    pub uris: Vec<Uri>,
    pub queue: Option<ShortStr>,
    /// The arguments with which a missing queue is declared.
    pub queue_arguments: Table,
    /// Whether a missing queue is waited for instead; `None`: as the configuration says.
    pub is_predeclared: Option<bool>,
    pub exchange: Option<ShortStr>,
    pub routing_key: Option<ShortStr>,
}

/// After how many messages a shovel deletes itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeleteAfter {
    Never,
    /// As many as are ready when it starts.
    QueueLength,
    Count(u64),
}

impl Shovel {
    /// Identifies where a shovel from an exchange has its own queue. Hosts and logins may change
    /// without changing it.
    pub(crate) fn queue_place(&self) -> Option<String> {
        let uri = self
            .source
            .uris
            .first()
            .filter(|_| self.source.exchange.is_some())?;
        Some(format!("{} {}", uri.host.is_empty(), uri.vhost))
    }

    /// That place, and the exchange and key of the queue's binding.
    pub(crate) fn subscription(&self) -> Option<(String, ShortStr, ShortStr)> {
        Some((
            self.queue_place()?,
            self.source.exchange.clone()?,
            self.source.routing_key.clone().unwrap_or_default(),
        ))
    }

    pub(super) fn read(fields: &mut Fields<'_>) -> Self {
        let expected = "a number greater than or equal to 0, \"never\" or \"queue-length\"";
        let delete_after =
            fields.read(
                "src-delete-after delete-after",
                expected,
                |value| match value.as_str() {
                    Some("never") => Some(DeleteAfter::Never),
                    Some("queue-length") => Some(DeleteAfter::QueueLength),
                    _ => value.as_u64().map(DeleteAfter::Count),
                },
            );
        let shovel = Self {
            source: Address::read(fields, "src"),
            destination: Address::read(fields, "dest"),
            flow: fields.flow("src-prefetch-count prefetch-count"),
            delete_after: delete_after.unwrap_or(DeleteAfter::Never),
            lifetime_s: fields
                .number("src-delete-after-duration")
                .map(|seconds| seconds.max(LIFETIME_S_MIN)),
            consumer_tag: fields.name("src-consumer-name"),
            consumer_arguments: fields.table("src-consumer-args"),
            adds_forward_headers: fields.boolean("dest-add-forward-headers add-forward-headers")
                == Some(true),
            adds_timestamp: fields.boolean("dest-add-timestamp-header add-timestamp-header")
                == Some(true),
            properties: properties(fields),
            is_internal: fields.boolean("internal") == Some(true),
        };
        fields.object("internal_owner");
        if shovel.source.queue.is_none() && shovel.source.exchange.is_none() {
            fields
                .faults
                .push("Must specify 'src-exchange' or 'src-queue'".to_owned());
        }
        if shovel.flow.is_no_ack && matches!(shovel.delete_after, DeleteAfter::Count(_)) {
            fields
                .faults
                .push("Cannot specify 'no-ack' and numerical 'delete-after'".to_owned());
        }
        shovel
    }
}

impl Address {
    /// `side` is the prefix of its keys.
    fn read(fields: &mut Fields<'_>, side: &str) -> Self {
        let key = |name| format!("{side}-{name}");
        let protocol = fields.choice(&key("protocol"), &["amqp10", "amqp091", "local"]);
        let mut address = Self {
            protocol: protocol.unwrap_or("amqp091"),
            uris: fields.uris(&key("uri"), "/"),
            queue: fields.name(&key("queue")),
            queue_arguments: fields.table(&key("queue-args")),
            is_predeclared: fields.boolean(&key("predeclared")),
            exchange: fields.text(&key("exchange")),
            routing_key: fields.text(&key("exchange-key")),
        };
        match address.protocol {
            "local" => address.uris.iter_mut().for_each(|uri| uri.host.clear()),
            "amqp10" => fields.faults.push(format!(
                "{side}-protocol amqp10 is not supported: use amqp091 or local"
            )),
            _ => {}
        }
        if address.queue.is_some() && address.exchange.is_some() {
            fields.faults.push(format!(
                "Cannot specify '{side}-exchange' and '{side}-queue'"
            ));
        }
        let arguments = &address.queue_arguments;
        if let Err(Refusal::InvalidArgument { key, term, .. }) =
            validate(Kind::from_arguments(arguments), "", "", arguments)
        {
            fields
                .faults
                .push(format!("invalid arg '{key}' in {side}-queue-args: {term}"));
        }
        address
    }
}

fn properties(outer: &mut Fields<'_>) -> Option<Bytes> {
    let given = outer.object("dest-publish-properties publish-properties");
    let mut fields = Fields::new("publish-properties", Value::Object(given));
    let mut octet = |key| {
        fields.read(key, "a number up to 255", |value| {
            value.as_u64()?.try_into().ok()
        })
    };
    let properties = Properties {
        delivery_mode: octet("delivery_mode"),
        priority: octet("priority"),
        timestamp: fields.number("timestamp"),
        content_type: fields.text("content_type"),
        content_encoding: fields.text("content_encoding"),
        correlation_id: fields.text("correlation_id"),
        reply_to: fields.text("reply_to"),
        expiration: fields.text("expiration"),
        message_id: fields.text("message_id"),
        kind: fields.text("type"),
        user_id: fields.text("user_id"),
        app_id: fields.text("app_id"),
        cluster_id: fields.text("cluster_id"),
        headers: None,
    };
    outer.faults.extend(fields.finish());
    (properties != Properties::default()).then(|| properties.to_bytes())
}
