//! Sets up the source of an outgoing link, as its address, filters and properties ask: a consumer
//! on a queue, direct replies, or the management node's answers.

use bytes::{Bytes, BytesMut};
use warren_machines::client::ChannelId;
use warren_machines::metadata::Kind;
use warren_model::amqp10::{Value, Writer, address, filter};
use warren_model::types;
use warren_session::session::Session;
use warren_session::session::consume::ConsumeOptions;

use super::attach::{has_capability, refuse_bad_address};
use super::outgoing::{MessageSource, OutgoingLink};
use super::{ConnectionContext, LinkStepError};
use crate::codec::error::NOT_IMPLEMENTED;
use crate::codec::performative::{
    Accepted, Attach, Composite as _, Modified, Rejected, Released, SND_SETTLE_MODE_SETTLED,
    SND_SETTLE_MODE_UNSETTLED, Source, State, Symbol,
};
use crate::management;

/// The outcomes with which a client can settle a delivery.
const SUPPORTED_OUTCOMES: [&str; 4] = [
    Accepted::NAME,
    Rejected::NAME,
    Released::NAME,
    Modified::NAME,
];

/// Whether the attach asks for a link that receives direct replies: one that is pre-settled, and
/// whose dynamic source has the capability `rabbitmq:volatile-queue`.
pub(super) fn wants_direct_replies(attach: &Attach<'_>) -> bool {
    let is_volatile = |source: Source<'_>| {
        source.dynamic && has_capability(source.capabilities, "rabbitmq:volatile-queue")
    };
    attach.is_receiver
        && attach.snd_settle_mode == Some(SND_SETTLE_MODE_SETTLED)
        && attach.source.is_some_and(is_volatile)
}

/// Opens the source of an outgoing link's messages. For a consumer, the queue is `queue` if that is
/// given, and otherwise the one that `address` names. For direct replies, `address` is set to the
/// generated reply address.
pub(super) fn open_message_source(
    session: &mut Session,
    channel: ChannelId,
    attach: &Attach<'_>,
    queue: Option<&str>,
    address: &mut Option<String>,
) -> Result<MessageSource, LinkStepError> {
    let source = attach.source.unwrap_or_default();
    let mut outcomes = source.outcomes.iter_multiple().filter_map(Value::as_str);
    if let Some(unknown) = outcomes.find(|outcome| !SUPPORTED_OUTCOMES.contains(outcome)) {
        return LinkStepError::detach_link(
            NOT_IMPLEMENTED,
            format!("Outcomes not supported: {unknown}"),
        );
    }

    if wants_direct_replies(attach) {
        let registration = session.consume_direct_replies(channel);
        *address = Some(address::for_queue(&registration.token.to_reply_name()));
        return Ok(MessageSource::DirectReplies(registration));
    }
    let address = address.as_deref();
    if address == Some(management::NODE_ADDRESS) {
        return Ok(MessageSource::Management);
    }

    let name = match queue {
        Some(queue) => Some(queue.into()),
        None => address.and_then(address::parse_queue_name),
    };
    let Some(name) = name else {
        return refuse_bad_address(address);
    };
    consume_queue(session, channel, attach, &name)
}

/// Starts a consumer on the queue `name`, with the properties and filters of the attach.
fn consume_queue(
    session: &mut Session,
    channel: ChannelId,
    attach: &Attach<'_>,
    name: &str,
) -> Result<MessageSource, LinkStepError> {
    let kind = session
        .catalog()
        .queue(session.vhost(), name)
        .map_or(Kind::Classic, |queue| queue.kind);
    let mut consume = ConsumeOptions {
        no_ack: attach.snd_settle_mode == Some(SND_SETTLE_MODE_SETTLED),
        has_link_credit: true,
        ..ConsumeOptions::default()
    };

    let property = |key| attach.properties.get(key).and_then(to_consumer_argument);
    if kind != Kind::Stream
        && let Some(priority) = property("rabbitmq:priority")
    {
        consume.arguments.insert("x-priority", priority);
    }
    if kind == Kind::Quorum
        && let Some(timeout) = property("rabbitmq:consumer-timeout")
    {
        consume.arguments.insert("x-consumer-timeout", timeout);
    }

    let filters_in_force = match attach.source.unwrap_or_default().filter {
        Value::Null => BytesMut::new(),
        wanted if kind == Kind::Stream => Writer::write_to_new_buffer(|out| {
            out.map(|map| apply_filters(wanted, &mut consume, map))
        }),
        // Only streams support filters. The empty map tells the client that none is applied.
        _ => Writer::write_to_new_buffer(|out| out.map(|_| {})),
    };

    let consumer = session.consume(channel, name, &attach.handle.to_string(), consume)?;
    Ok(MessageSource::Queue {
        consumer,
        name: name.into(),
        kind,
        filter: filters_in_force.freeze(),
    })
}

/// Adds those of the `requested_filters` that streams support to `consume`, and also writes them to
/// the map `applied_filters`. The client gets that map, and so notices which filters were left out.
fn apply_filters(
    requested_filters: Value<'_>,
    consume: &mut ConsumeOptions,
    applied_filters: &mut Writer<'_>,
) {
    let mut expressions: Vec<Value<'_>> = Vec::new();
    for (key, value) in requested_filters.map_entries() {
        let Value::Described(described) = value else {
            continue;
        };
        let argument_name = match described.descriptor().as_str() {
            Some("rabbitmq:stream-offset-spec") => Some("x-stream-offset"),
            Some("rabbitmq:stream-filter") => Some("x-stream-filter"),
            Some("rabbitmq:stream-match-unfiltered") => Some("x-stream-match-unfiltered"),
            _ => None,
        };
        // A link has an SQL filter, or up to two filters on properties.
        let has_room = match expressions[..] {
            [] => true,
            [first] => !filter::is_sql(first) && !filter::is_sql(value),
            _ => false,
        };

        if let Some(name) = argument_name
            && let Some(argument) = to_consumer_argument(described.value())
        {
            consume.arguments.insert(name, argument);
        } else if has_room && filter::is_valid(value) {
            expressions.push(value);
        } else {
            continue;
        }
        applied_filters.put(key);
        applied_filters.put(value);
    }

    let encoded = Writer::write_to_new_buffer(|out| {
        for expression in &expressions {
            out.put(*expression);
        }
    });
    consume.filter_expressions = encoded.freeze();
}

/// Converts an AMQP 1.0 value to a consumer argument. `None` if arguments have no such type.
fn to_consumer_argument(value: Value<'_>) -> Option<types::Value> {
    let argument = match value {
        Value::Bool(truth) => types::Value::Bool(truth),
        Value::String(_) | Value::Symbol(_) => to_text_argument(value)?,
        Value::Timestamp(time_ms) => {
            let time_s = u64::try_from(time_ms / 1_000).unwrap_or(0);
            types::Value::Timestamp(time_s)
        }
        Value::List(items) | Value::Array(items) => {
            types::Value::Array(items.iter().filter_map(to_text_argument).collect())
        }
        _ => types::Value::I64(value.as_integer()?.try_into().unwrap_or(i64::MAX)),
    };
    Some(argument)
}

/// Converts a string or a symbol to a consumer argument. `None` for any other value.
fn to_text_argument(value: Value<'_>) -> Option<types::Value> {
    let text = value.as_str()?;
    Some(types::Value::LongStr(Bytes::copy_from_slice(
        text.as_bytes(),
    )))
}

/// Completes the answer to the attach of an outgoing link, and sends it.
pub(super) fn send_attach_reply(
    client: &mut ConnectionContext,
    channel: u16,
    link: &OutgoingLink,
    reply: Attach<'_>,
) {
    let outcomes = Writer::write_to_new_buffer(|out| out.put_symbol_array(SUPPORTED_OUTCOMES));
    let filters = Writer::write_to_new_buffer(|out| {
        out.put_symbol_array(["AMQP_FILTEX_PROP_V1_0", "AMQP_FILTEX_SQL_V1_0"])
    });
    let mut reply = Attach {
        snd_settle_mode: Some(if link.sends_presettled {
            SND_SETTLE_MODE_SETTLED
        } else {
            SND_SETTLE_MODE_UNSETTLED
        }),
        ..reply
    };
    if let (Some(source), MessageSource::Queue { kind, filter, .. }) =
        (&mut reply.source, &link.message_source)
    {
        // A stream keeps the messages that it delivers.
        let mode = if *kind == Kind::Stream {
            "copy"
        } else {
            "move"
        };
        source.distribution_mode = Some(Symbol(mode));
        source.filter = Value::from_trusted(filter);
        source.default_outcome = Some(State::RELEASED);
        if source.outcomes.is_null() {
            source.outcomes = Value::from_trusted(&outcomes);
        }
        if *kind == Kind::Stream {
            reply.offered_capabilities = Value::from_trusted(&filters);
        }
    }
    client.send_performative(channel, &reply);
}
