//! Arguments of stream consumers: the offset to start from, and filters.

use warren_machines::metadata::arguments::age_ms;
use warren_machines::metadata::{Kind, Queue};
use warren_model::types::Value;
use warren_model::types::term;
use warren_proto::queue::{Member, StreamFrom, stream_from::At};

use super::consume::{Consume, refuse_argument};
use super::{Reason, Refusal, precondition};

const OFFSET: &str = "x-stream-offset";
const FILTER: &str = "x-stream-filter";
const MATCH_UNFILTERED: &str = "x-stream-match-unfiltered";

/// What a consumer's arguments say about reading a stream. Empty for other types of queues.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StreamOptions {
    pub from: Option<StreamFrom>,
    /// Only messages with one of these filter values are delivered; empty: all messages.
    pub filter: Vec<String>,
    /// Messages without a filter value are delivered as well.
    pub match_unfiltered: bool,
    /// Unless it is 0, each delivery is a chunk of messages, of at most this size unless it has
    /// only one entry. No argument sets it.
    pub chunk_bytes: u32,
    /// The stream's consumer group that the consumer joins. No argument sets it.
    pub member: Option<Member>,
}

impl StreamOptions {
    /// Reads a consumer's arguments. Refuses arguments that the queue's type does not support and
    /// an invalid offset. Refuses a stream's consumer without a prefetch limit or with automatic
    /// acknowledgement, unless it has link credit.
    pub(super) fn for_consumer(queue: &Queue, consume: &Consume) -> Result<Self, Refusal> {
        if let Some(options) = &consume.chunks {
            if queue.kind != Kind::Stream {
                let text = format!("{} is not a stream", queue.resource());
                return Err(Refusal::new(Reason::NotFound, text));
            }
            return Ok(Self::clone(options));
        }

        let arguments = &consume.arguments;
        let unsupported: &[&str] = match queue.kind {
            Kind::Classic | Kind::Quorum => &[OFFSET, FILTER, MATCH_UNFILTERED],
            Kind::Stream => &["x-priority", "x-consumer-timeout"],
        };
        if let Some(key) = unsupported.iter().find(|key| arguments.contains(key)) {
            return refuse_argument(key, queue);
        }
        if queue.kind != Kind::Stream {
            return Ok(Self::default());
        }

        let at = match arguments.get(OFFSET) {
            None => At::Next(true),
            Some(value) => parse_offset(value).ok_or_else(|| invalid_offset(queue, value))?,
        };
        if consume.prefetch == 0 && !consume.has_link_credit {
            return precondition(format!(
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
            from: Some(StreamFrom {
                at: Some(at),
                not_before_ms: 0,
            }),
            filter: arguments.get(FILTER).map(filter_values).unwrap_or_default(),
            match_unfiltered: matches!(arguments.get(MATCH_UNFILTERED), Some(Value::Bool(true))),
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
fn invalid_offset(queue: &Queue, value: &Value) -> Refusal {
    let resource = queue.resource();
    let kind = value.type_name();
    let printed = term::print(value);
    let term = format!("{{invalid_stream_offset_arg,{{{kind},{printed}}}}}");
    let text = format!("invalid arg '{OFFSET}' for {resource}: {term}");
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
        age => age_ms(age).map(At::AgeMs),
    }
}

#[cfg(test)]
mod tests;
