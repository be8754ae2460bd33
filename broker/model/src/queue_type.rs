//! The types of queues.

use crate::types::{Table, Value};

/// The declared type of a queue (`x-queue-type`). Durable, non-exclusive queues of every type are
/// replicated. Classic and quorum queues differ in their defaults, and in which arguments and
/// operations they refuse.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// A classic queue, the default.
    #[default]
    Classic,
    /// A quorum queue, which is always durable and counts its messages' deliveries.
    Quorum,
    /// A stream, which keeps messages after they are consumed.
    Stream,
}

impl Kind {
    /// The queue type's name in `x-queue-type` and in listings.
    pub fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Quorum => "quorum",
            Self::Stream => "stream",
        }
    }

    /// The name of RabbitMQ's Erlang module for the queue type, which error texts and metrics use.
    pub fn erlang_module_name(self) -> &'static str {
        match self {
            Self::Classic => "rabbit_classic_queue",
            Self::Quorum => "rabbit_quorum_queue",
            Self::Stream => "rabbit_stream_queue",
        }
    }

    /// Looks a queue type up by its name in `x-queue-type`.
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Classic, Self::Quorum, Self::Stream]
            .into_iter()
            .find(|kind| kind.name() == name)
    }

    /// The type that a queue's arguments declare in `x-queue-type`; classic by default.
    pub fn from_arguments(arguments: &Table) -> Self {
        match arguments.get("x-queue-type") {
            Some(Value::LongStr(name)) if name == "quorum" => Self::Quorum,
            Some(Value::LongStr(name)) if name == "stream" => Self::Stream,
            _ => Self::Classic,
        }
    }
}
