//! Exchanges: decides which queues and exchanges get a message, by the exchange's type and its
//! bindings.
//!
//! A [`Matcher`] holds the bindings of one exchange. Copies share their data. The exchange's actor
//! changes a copy and then publishes it, while connections continue to route with an older one.
//! This module knows no vhosts and no connections, and only those parts of a message that matter
//! for routing: see [`RoutingInput`]. A *target* is the destination of a binding: a queue or an
//! exchange.
//!
//! An `x-delayed-message` exchange has the matcher of another type, which its arguments name. The
//! delay itself is implemented elsewhere: a delayed message first goes to a hidden queue. An
//! `x-recent-history` exchange also stores its messages in a hidden queue.

use std::str::FromStr;

use bytes::Bytes;
use warren_proto::{GroupId, NodeId};

pub use self::direct::DirectMatcher;
pub use self::federation::{HopFilter, RECEIVED_FROM_HEADER};
pub use self::hashed::ConsistentHashMatcher;
pub use self::headers::HeadersMatcher;
pub use self::jms_topic::JmsTopicMatcher;
pub use self::routing_cost::{RoutingCost, STEPS_BEFORE_YIELD_MAX};
pub use self::targets::Targets;
pub use self::topic::TopicMatcher;
pub use self::weighted_targets::{BindingRank, WeightedTargets};
use crate::message::DELAY_HEADER;
use crate::message::deduplication::{self, KeyCacheSettings};
use crate::name::ExchangeName;
use crate::types::{Table, Value, term};

mod direct;
mod erlang_hash;
mod federation;
mod hashed;
mod headers;
mod jms_topic;
pub mod patterns;
mod routing_cost;
mod selector;
mod targets;
mod topic;
mod weighted_targets;

/// The type of an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Routes to the bindings whose key equals the routing key.
    Direct,
    /// Routes to all bindings.
    Fanout,
    /// Routes to the bindings whose pattern matches the routing key.
    Topic,
    /// Routes to the bindings whose arguments match the message's headers.
    Headers,
    /// Sends each message to one target, chosen by a consistent hash and the bindings' weights.
    ConsistentHash,
    /// Sends each message to one target, chosen by a hash modulo the number of targets.
    ModulusHash,
    /// Sends each message to one target, chosen at random.
    Random,
    /// Sends each message to one of the bound queues whose leader is on the publisher's node.
    LocalRandom,
    /// Routes like fanout, and sends its latest messages to every newly bound queue.
    RecentHistory,
    /// Routes by JMS selectors in the bindings, which are conditions on headers.
    JmsTopic,
    /// Delays messages, then routes them like another type.
    Delayed,
    /// Routes like fanout, but drops the messages that have made too many federation hops or would
    /// go in a cycle: see [`HopFilter`]. Federation links declare such an exchange at their
    /// upstreams.
    FederationUpstream,
    /// Routes like fanout, and its queues drop repeated messages: see
    /// [`Kind::deduplication_cache_settings`].
    Deduplication,
}

impl Kind {
    /// All exchange types.
    pub const ALL: [Self; 13] = [
        Self::Direct,
        Self::Fanout,
        Self::Topic,
        Self::Headers,
        Self::ConsistentHash,
        Self::ModulusHash,
        Self::Random,
        Self::LocalRandom,
        Self::RecentHistory,
        Self::JmsTopic,
        Self::Delayed,
        Self::FederationUpstream,
        Self::Deduplication,
    ];

    /// The type's name in declarations and listings.
    pub fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Fanout => "fanout",
            Self::Topic => "topic",
            Self::Headers => "headers",
            Self::ConsistentHash => "x-consistent-hash",
            Self::ModulusHash => "x-modulus-hash",
            Self::Random => "x-random",
            Self::LocalRandom => "x-local-random",
            Self::RecentHistory => "x-recent-history",
            Self::JmsTopic => "x-jms-topic",
            Self::Delayed => "x-delayed-message",
            Self::FederationUpstream => "x-federation-upstream",
            Self::Deduplication => "x-message-deduplication",
        }
    }

    /// Whether exchanges of this type store messages, in a hidden queue of their own.
    #[inline]
    pub fn stores_messages(self) -> bool {
        matches!(self, Self::Delayed | Self::RecentHistory)
    }

    /// The type whose routing rules an exchange of this type uses, given its arguments. That is the
    /// type itself, except that a delayed exchange names one in `x-delayed-type`. The result is
    /// never [`Kind::Delayed`]: a delayed exchange without a valid `x-delayed-type` routes like a
    /// direct one.
    pub fn routing_kind(self, arguments: &Table) -> Self {
        if self != Self::Delayed {
            return self;
        }
        let name = arguments.get(DELAYED_TYPE_ARGUMENT).and_then(Value::as_str);
        match name.map(str::parse) {
            None | Some(Err(UnknownKind) | Ok(Self::Delayed)) => Self::Direct,
            Some(Ok(kind)) => kind,
        }
    }

    /// The settings with which the target queues of an exchange with these arguments remember
    /// de-duplication keys. Returns `None` if the exchange does not de-duplicate.
    pub fn deduplication_cache_settings(self, arguments: &Table) -> Option<KeyCacheSettings> {
        let is_enabled = arguments.get(deduplication::ENABLE_ARGUMENT) == Some(&Value::Bool(true));
        (is_enabled || self.routing_kind(arguments) == Self::Deduplication)
            .then(|| KeyCacheSettings::from_arguments(arguments))
    }
}

/// The longest delay: ten years, as for expiration. Longer delays are reduced to it.
const DELAY_MS_MAX: u64 = 315_360_000_000;

/// The argument with the number of messages that a recent-history exchange stores.
const HISTORY_LEN_ARGUMENT: &str = "x-recent-history-length";

/// The number of messages that a recent-history exchange stores by default.
const HISTORY_LEN_DEFAULT: u64 = 20;

/// The header by which a publisher keeps a message out of a recent-history exchange's history, by
/// setting it to true.
const HISTORY_NO_STORE_HEADER: &str = "x-recent-history-no-store";

/// The number of messages that a recent-history exchange with these arguments stores.
pub fn recent_history_len(arguments: &Table) -> u64 {
    let len = arguments.get(HISTORY_LEN_ARGUMENT).and_then(Value::as_i64);
    len.and_then(|len| u64::try_from(len).ok())
        .unwrap_or(HISTORY_LEN_DEFAULT)
}

/// The argument with the type whose routing rules a delayed exchange uses.
const DELAYED_TYPE_ARGUMENT: &str = "x-delayed-type";

/// The error for a name that no exchange type has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown exchange type")]
pub struct UnknownKind;

impl FromStr for Kind {
    type Err = UnknownKind;

    fn from_str(name: &str) -> Result<Self, UnknownKind> {
        Self::ALL
            .into_iter()
            .find(|kind| kind.name() == name)
            .ok_or(UnknownKind)
    }
}

/// The destination of a binding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Target {
    /// A queue, by its unique id, which is called its group id.
    Queue(GroupId),
    /// An exchange in the same vhost.
    Exchange(ExchangeName),
}

/// The parts of a message that routing needs.
#[derive(Clone, Debug)]
pub struct RoutingInput<'a> {
    /// The routing key, followed by those from the CC and BCC headers. Never empty.
    pub routing_keys: &'a [&'a str],
    /// The headers property, if there is one.
    pub headers: Option<&'a Table>,
    /// The publisher's properties, in the encoding of [`crate::types`].
    pub properties: &'a Bytes,
    /// A random number, for exchanges that choose a target at random.
    pub random_number: u64,
    /// The cost of routing this message so far.
    pub cost: RoutingCost,
    /// The node that routes the message.
    pub routing_node: NodeId,
}

/// Reads the `x-delay` header in whole milliseconds. As in RabbitMQ's plugin, it may be any number,
/// or a text with one.
#[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
pub fn delay_header_ms(headers: &Table) -> Option<i64> {
    let value = headers.get(DELAY_HEADER)?;
    let delay_ms: f64 = match *value {
        Value::F32(number) => number.into(),
        Value::F64(number) => number,
        Value::Decimal { scale, value } => f64::from(value) / 10_f64.powi(scale.into()),
        Value::LongStr(_) => value.as_str()?.trim().parse().ok()?,
        _ => return value.as_i64(),
    };
    Some(delay_ms as i64)
}

impl<'a> RoutingInput<'a> {
    /// How long a delayed exchange must delay the message, in milliseconds; `None`: not at all. An
    /// `x-delay` header that is zero or negative marks a message whose delay has passed already.
    pub fn delay_ms(&self) -> Option<u64> {
        let delay_ms = delay_header_ms(self.headers?)?;
        if delay_ms <= 0 {
            return None;
        }
        Some(delay_ms.cast_unsigned().min(DELAY_MS_MAX))
    }

    /// Whether the message's headers forbid a recent-history exchange to store it.
    pub fn is_excluded_from_history(&self) -> bool {
        let no_store = self
            .headers
            .and_then(|headers| headers.get(HISTORY_NO_STORE_HEADER));
        no_store == Some(&Value::Bool(true))
    }

    /// Creates routing input that has only routing keys, without headers or properties.
    #[inline]
    pub fn from_routing_keys(routing_keys: &'a [&'a str]) -> Self {
        static NO_PROPERTIES: Bytes = Bytes::new();
        Self {
            routing_keys,
            headers: None,
            properties: &NO_PROPERTIES,
            random_number: 0,
            cost: RoutingCost::default(),
            routing_node: NodeId::NONE,
        }
    }
}

/// The bindings of one exchange, in a form that is fast to search.
#[derive(Clone, Debug)]
pub enum Matcher {
    /// Matches the bindings whose key equals a routing key.
    Direct(DirectMatcher),
    /// Every binding matches.
    Fanout(Targets),
    /// Matches the bindings whose pattern matches a routing key.
    Topic(TopicMatcher),
    /// Matches the bindings whose arguments match the headers.
    Headers(HeadersMatcher),
    /// Chooses one target by a consistent hash of the message.
    ConsistentHash(ConsistentHashMatcher),
    /// Chooses one target by the hash of the routing keys modulo the number of targets.
    ModulusHash(WeightedTargets),
    /// Chooses one target by the random number that comes with the message. All targets have the
    /// same probability, even if several bindings lead to one of them.
    Random(WeightedTargets),
    /// Matches all bound targets. The caller then chooses one local queue among them, because only
    /// the caller knows where the queues' leaders are.
    LocalRandom(Targets),
    /// Matches the bindings whose selector the headers fulfil.
    JmsTopic(JmsTopicMatcher),
    /// Matches all bindings, if the filter admits the message.
    FederationUpstream(Targets, HopFilter),
    /// Stands in for a matcher that could not be built. Messages that reach it must be refused.
    Failed,
}

impl Matcher {
    /// Creates a matcher without bindings.
    pub fn new(kind: Kind, arguments: &Table) -> Self {
        match kind.routing_kind(arguments) {
            Kind::Direct | Kind::Delayed => Self::Direct(DirectMatcher::default()),
            Kind::Fanout | Kind::RecentHistory | Kind::Deduplication => {
                Self::Fanout(Targets::default())
            }
            Kind::Topic => Self::Topic(TopicMatcher::default()),
            Kind::Headers => Self::Headers(HeadersMatcher::default()),
            Kind::ConsistentHash => Self::ConsistentHash(ConsistentHashMatcher::new(arguments)),
            Kind::ModulusHash => Self::ModulusHash(WeightedTargets::default()),
            Kind::Random => Self::Random(WeightedTargets::default()),
            Kind::LocalRandom => Self::LocalRandom(Targets::default()),
            Kind::JmsTopic => Self::JmsTopic(JmsTopicMatcher::default()),
            Kind::FederationUpstream => {
                Self::FederationUpstream(Targets::default(), HopFilter::from_arguments(arguments))
            }
        }
    }

    /// Adds a binding, which must not exist yet. `rank` is the binding's position among those of
    /// the exchange, which only the hash and random exchanges use.
    pub fn bind(
        &mut self,
        routing_key: &str,
        arguments: &Table,
        target: &Target,
        rank: BindingRank,
    ) {
        match self {
            Self::Direct(direct) => direct.bind(routing_key, target),
            Self::Fanout(targets)
            | Self::LocalRandom(targets)
            | Self::FederationUpstream(targets, _) => {
                targets.add(target);
            }
            Self::Topic(topic) => topic.bind(routing_key, target),
            Self::Headers(headers) => headers.bind(arguments, target),
            Self::ConsistentHash(hash) => hash.bind(routing_key, target, rank),
            Self::ModulusHash(targets) | Self::Random(targets) => targets.add(target, rank, 1),
            Self::JmsTopic(topic) => topic.bind(arguments, target),
            Self::Failed => {}
        }
    }

    /// Removes a binding, which must exist.
    pub fn unbind(
        &mut self,
        routing_key: &str,
        arguments: &Table,
        target: &Target,
        rank: BindingRank,
    ) {
        match self {
            Self::Direct(direct) => direct.unbind(routing_key, target),
            Self::Fanout(targets)
            | Self::LocalRandom(targets)
            | Self::FederationUpstream(targets, _) => {
                targets.remove(target);
            }
            Self::Topic(topic) => topic.unbind(routing_key, target),
            Self::Headers(headers) => headers.unbind(arguments, target),
            Self::ConsistentHash(hash) => hash.unbind(routing_key, target, rank),
            Self::ModulusHash(targets) | Self::Random(targets) => targets.remove(target, rank, 1),
            Self::JmsTopic(topic) => topic.unbind(arguments, target),
            Self::Failed => {}
        }
    }

    /// Appends the targets of all matching bindings. The same target can appear several times.
    /// Stops early, with an incomplete result, when [`RoutingCost::is_over_limit`].
    pub fn append_matching_targets(&self, input: &RoutingInput<'_>, out: &mut Vec<Target>) {
        let work = &input.cost;
        match self {
            Self::Direct(direct) => match_each_routing_key(input, out, |key, out| {
                direct.append_matching_targets(key, out)
            }),
            Self::Fanout(targets) | Self::LocalRandom(targets) => targets.append_to(out),
            Self::Topic(topic) => {
                match_each_routing_key(input, out, |key, out| {
                    topic.append_matching_targets(key, work, out)
                });
            }
            Self::Headers(rules) => rules.append_matching_targets(input.headers, work, out),
            Self::ConsistentHash(hash) => hash.append_matching_target(input, out),
            Self::ModulusHash(targets) => {
                out.extend(hashed::select_by_modulus_hash(targets, input))
            }
            Self::Random(targets) => {
                out.extend(targets.select_by_modulus(input.random_number).cloned())
            }
            Self::JmsTopic(topic) => topic.append_matching_targets(input.headers, work, out),
            Self::FederationUpstream(targets, filter) => {
                if filter.allows_forwarding(input.headers, work) {
                    targets.append_to(out);
                }
            }
            Self::Failed => {}
        }
    }

    /// Whether messages with the same routing key can have different targets.
    #[inline]
    pub fn depends_on_more_than_routing_key(&self) -> bool {
        match self {
            Self::Direct(_) | Self::Fanout(_) | Self::Topic(_) | Self::ModulusHash(_) => false,
            Self::Headers(_)
            | Self::Random(_)
            | Self::LocalRandom(_)
            | Self::JmsTopic(_)
            | Self::FederationUpstream(..)
            | Self::Failed => true,
            Self::ConsistentHash(hash) => hash.depends_on_more_than_routing_key(),
        }
    }
}

/// Calls `append_matches` for each of the message's routing keys, to append their targets to `out`.
/// From the second key on, the targets that are found count towards the work limit, because a
/// message can have thousands of keys that all match the same bindings.
fn match_each_routing_key(
    input: &RoutingInput<'_>,
    out: &mut Vec<Target>,
    append_matches: impl Fn(&str, &mut Vec<Target>),
) {
    for (index, key) in input.routing_keys.iter().enumerate() {
        let len_before = out.len();
        append_matches(key, out);

        if !input.cost.charge_steps(1) {
            return;
        }
        if index > 0 && !input.cost.charge_target_copies(out.len() - len_before) {
            return;
        }
    }
}

/// Why an exchange cannot be declared with these arguments. Clients receive this text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidArguments(pub String);

/// Checks the arguments of an exchange declaration.
///
/// # Errors
///
/// If an argument that this type of exchange needs is missing or invalid.
pub fn validate_arguments(kind: Kind, arguments: &Table) -> Result<(), InvalidArguments> {
    match kind {
        Kind::Direct
        | Kind::Fanout
        | Kind::Topic
        | Kind::Headers
        | Kind::ModulusHash
        | Kind::Random
        | Kind::LocalRandom
        | Kind::Deduplication
        | Kind::JmsTopic => Ok(()),
        Kind::RecentHistory => match arguments.get(HISTORY_LEN_ARGUMENT) {
            None => Ok(()),
            Some(len) if len.as_i64().is_some_and(|len| len > 0) => Ok(()),
            Some(len) => Err(InvalidArguments(format!(
                "Invalid argument {}, '{HISTORY_LEN_ARGUMENT}' must be a positive integer",
                term::format_as_erlang(len)
            ))),
        },
        Kind::FederationUpstream => federation::validate_arguments(arguments),
        Kind::ConsistentHash => hashed::validate_arguments(arguments),
        Kind::Delayed => validate_delayed_arguments(arguments),
    }
}

/// Checks that a delayed exchange names a type that can route for it, and checks the arguments of
/// that type.
fn validate_delayed_arguments(arguments: &Table) -> Result<(), InvalidArguments> {
    let Some(name) = arguments.get(DELAYED_TYPE_ARGUMENT).and_then(Value::as_str) else {
        return Err(InvalidArguments(format!(
            "Invalid argument, '{DELAYED_TYPE_ARGUMENT}' must be an existing exchange type"
        )));
    };
    let Ok(kind) = name.parse::<Kind>() else {
        return Err(InvalidArguments(format!("unknown exchange type '{name}'")));
    };
    if kind.stores_messages() {
        return Err(InvalidArguments(format!(
            "Invalid argument, '{name}' can't be used for '{DELAYED_TYPE_ARGUMENT}'"
        )));
    }
    validate_arguments(kind, arguments)
}

/// Why a binding is not valid for its exchange's type. Clients receive this text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidBinding(pub String);

/// Checks a binding to an exchange with the routing rules of `kind`.
///
/// # Errors
///
/// If that type of exchange cannot route by this binding key or these arguments.
pub fn validate_binding(
    kind: Kind,
    routing_key: &str,
    arguments: &Table,
) -> Result<(), InvalidBinding> {
    match kind {
        Kind::Direct
        | Kind::Fanout
        | Kind::ModulusHash
        | Kind::Random
        | Kind::RecentHistory
        | Kind::Delayed
        | Kind::Deduplication
        | Kind::FederationUpstream => Ok(()),
        Kind::LocalRandom if routing_key.is_empty() => Ok(()),
        Kind::LocalRandom => Err(InvalidBinding(format!(
            "Non empty binding '{routing_key}' key not permitted"
        ))),
        Kind::Topic => topic::validate_binding(routing_key),
        Kind::Headers => headers::validate_binding(arguments),
        Kind::JmsTopic => jms_topic::validate_binding(arguments),
        Kind::ConsistentHash => hashed::validate_binding(routing_key),
    }
}

#[cfg(test)]
pub(crate) mod tests;
