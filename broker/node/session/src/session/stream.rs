//! Arguments of stream consumers: the offset to start from, and filters.

use warren_machines::metadata::arguments::parse_age_ms;
use warren_machines::metadata::{Kind, Queue};
use warren_model::types::Value;
use warren_model::types::term;
use warren_proto::queue::{Member, StreamFrom, stream_from::At};

use super::consume::{ConsumeOptions, refuse_unsupported_argument};
use super::{Reason, Refusal, precondition_failed};

const OFFSET_ARGUMENT: &str = "x-stream-offset";
const FILTER_ARGUMENT: &str = "x-stream-filter";
const MATCH_UNFILTERED_ARGUMENT: &str = "x-stream-match-unfiltered";

/// What a consumer's arguments say about reading a stream. Empty for other types of queues.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StreamOptions {
    pub start: Option<StreamFrom>,
    /// Only messages with one of these filter values are delivered; empty: all messages.
    pub filter_values: Vec<String>,
    /// Messages without a filter value are delivered as well.
    pub match_unfiltered: bool,
    /// Unless it is 0, each delivery is a chunk of messages, of at most this size unless it has
    /// only one entry. No argument sets it.
    pub chunk_bytes_max: u32,
    /// The stream's consumer group that the consumer joins. No argument sets it.
    pub consumer_group_member: Option<Member>,
}

impl StreamOptions {
    /// Reads a consumer's arguments. Refuses arguments that the queue's type does not support and
    /// an invalid offset. Refuses a stream's consumer without a prefetch limit or with automatic
    /// acknowledgement, unless it has link credit.
    pub(super) fn for_consumer(queue: &Queue, consume: &ConsumeOptions) -> Result<Self, Refusal> {
        if let Some(options) = &consume.chunk_options {
            if queue.kind != Kind::Stream {
                let text = format!("{} is not a stream", queue.resource());
                return Err(Refusal::new(Reason::NotFound, text));
            }
            return Ok(Self::clone(options));
        }

        let arguments = &consume.arguments;
        let unsupported: &[&str] = match queue.kind {
            Kind::Classic | Kind::Quorum => {
                &[OFFSET_ARGUMENT, FILTER_ARGUMENT, MATCH_UNFILTERED_ARGUMENT]
            }
            Kind::Stream => &["x-priority", "x-consumer-timeout"],
        };
        if let Some(key) = unsupported.iter().find(|key| arguments.contains(key)) {
            return refuse_unsupported_argument(key, queue);
        }
        if queue.kind != Kind::Stream {
            return Ok(Self::default());
        }

        let at = match arguments.get(OFFSET_ARGUMENT) {
            None => At::Next(true),
            Some(value) => {
                parse_offset(value).ok_or_else(|| invalid_offset_refusal(queue, value))?
            }
        };
        if consume.prefetch == 0 && !consume.has_link_credit {
            return precondition_failed(format!(
                "consumer prefetch count is not set for stream {}",
                queue.resource()
            ));
        }
        if consume.no_ack && !consume.has_link_credit {
            let text = format!(
                "automatic acknowledgement not supported by stream {}",
                queue.resource()
            );
            return Err(Refusal::new(Reason::NotSupported, text));
        }

        Ok(Self {
            start: Some(StreamFrom {
                at: Some(at),
                not_before_ms: 0,
            }),
            filter_values: arguments
                .get(FILTER_ARGUMENT)
                .map(filter_values)
                .unwrap_or_default(),
            match_unfiltered: matches!(
                arguments.get(MATCH_UNFILTERED_ARGUMENT),
                Some(Value::Bool(true))
            ),
            ..Self::default()
        })
    }
}

/// The strings in a value of `x-stream-filter`, which is one string or an array of them.
fn filter_values(argument: &Value) -> Vec<String> {
    let values = match argument {
        Value::Array(values) => &values[..],
        single => std::slice::from_ref(single),
    };
    values
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}

/// The refusal for an invalid value of `x-stream-offset`. It shows the value as an Erlang term.
fn invalid_offset_refusal(queue: &Queue, value: &Value) -> Refusal {
    let resource = queue.resource();
    let kind = value.type_name();
    let printed = term::format_as_erlang(value);
    let term = format!("{{invalid_stream_offset_arg,{{{kind},{printed}}}}}");
    let text = format!("invalid arg '{OFFSET_ARGUMENT}' for {resource}: {term}");
    Refusal::new(Reason::PreconditionFailed, text)
}

/// Converts a value of `x-stream-offset`: "first", "last" or "next", an age such as "1h", a
/// timestamp or an offset.
fn parse_offset(value: &Value) -> Option<At> {
    if let Value::Timestamp(seconds) = value {
        return Some(At::TimeMs(seconds.saturating_mul(1_000)));
    }
    if let Some(offset) = value.as_i64() {
        // A negative offset means the first message.
        return Some(At::Offset(u64::try_from(offset).unwrap_or(0)));
    }
    match value.as_str()? {
        "first" => Some(At::First(true)),
        "last" => Some(At::Last(true)),
        "next" => Some(At::Next(true)),
        age => parse_age_ms(age).map(At::AgeMs),
    }
}

#[cfg(test)]
mod tests;
