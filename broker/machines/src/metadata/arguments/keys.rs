//! The table of queue arguments and policy keys: for each one its valid values, the queue types
//! that support it, the setting that it determines, and how operators see that setting.

use serde_json::Value as Json;
use warren_model::message::deduplication::{self, KeyCache};
use warren_model::name::RoutingKey;
use warren_model::types::short_str::LEN_MAX;
use warren_model::types::{Table, Value};
use warren_proto::version;

use super::{Arguments, DeadLetterStrategy, DelayedRetry, Grouping, Kind, LeaderLocator, Overflow};
use crate::metadata::policy::{Definition, checks};

/// The arguments and policy keys of RabbitMQ 4.3 and its plugins, plus the mirroring keys of older
/// versions. Arguments are checked in this order.
pub(super) static KEYS: &[Key] = &[
    key("x-expires")
        .argument(CQ, super::expires)
        .policy(CQ, checks::positive, "queue expiry")
        .operator(i64::min)
        .read(ALL, |to, given| to.expires_ms = given.lower())
        .show(2, |from, _| from.expires_ms.map(Json::from)),
    key("x-message-ttl")
        .argument(CQ, super::expiry)
        .policy(CQ, checks::natural, "message TTL")
        .operator(i64::min)
        .read(ALL, |to, given| to.message_ttl_ms = given.lower())
        .show(1, |from, _| from.message_ttl_ms.map(Json::from)),
    key("x-dead-letter-exchange")
        .argument(CQ, super::longstr)
        .policy(CQ, checks::text, "dead letter exchange name")
        .read(ALL, |to, given| {
            to.dead_letter_exchange = given.text().map(Into::into)
        })
        .show(6, |from, _| {
            from.dead_letter_exchange.as_deref().map(Json::from)
        }),
    key("x-dead-letter-routing-key")
        .argument(CQ, super::dead_letter_routing_key)
        .policy(CQ, checks::text, "dead letter routing key")
        .read(ALL, |to, given| {
            to.dead_letter_routing_key = given.routing_key()
        })
        .show(7, |from, _| {
            from.dead_letter_routing_key.as_deref().map(Json::from)
        }),
    key("x-dead-letter-strategy")
        .argument(Q, super::dead_letter_strategy)
        .policy(Q, checks::strategy, "dead letter strategy")
        .read(Q, |to, given| {
            to.dead_letter_strategy = given.dead_letter_strategy()
        })
        .show(8, show_dead_letter_strategy),
    key("x-max-length")
        .argument(CQ, super::natural)
        .policy(CQ, checks::natural, "maximum length")
        .operator(i64::min)
        .read(ALL, |to, given| to.len_max = given.lower())
        .show(3, |from, _| from.len_max.map(Json::from)),
    key("x-max-length-bytes")
        .argument(ALL, super::natural)
        .policy(ALL, checks::natural, "maximum length in bytes")
        .operator(i64::min)
        .read(ALL, |to, given| to.bytes_max = given.bytes_max())
        .show(4, |from, _| from.bytes_max.map(Json::from)),
    key("x-max-in-memory-length")
        .argument(Q, super::natural)
        .policy(Q, checks::natural, "maximum memory in bytes")
        .operator(i64::min),
    key("x-max-in-memory-bytes")
        .argument(Q, super::natural)
        .policy(Q, checks::natural, "maximum memory in bytes")
        .operator(i64::min),
    // This argument has no effect on quorum queues, whose priority levels are fixed.
    key("x-max-priority")
        .argument(CQ, super::max_priority)
        .read(ALL, |to, given| to.priority_max = given.argument())
        .show(11, |from, _| from.priority_max.map(Json::from)),
    key("x-overflow")
        .argument(CQ, super::overflow)
        .policy(CQ, checks::overflow, "overflow value")
        .operator(operator_wins)
        .read(ALL, |to, given| to.overflow = given.overflow())
        .show(5, |from, _| Some(overflow_name(from.overflow).into())),
    key("x-queue-mode")
        .argument(C, super::anything)
        .policy(C, checks::mode, "queue-mode value"),
    key("x-queue-version")
        .argument(C, super::queue_version)
        .policy(ALL, checks::version, "queue-version value")
        .operator(operator_wins),
    key("x-single-active-consumer")
        .argument(CQ, super::boolean)
        .read(ALL, |to, given| to.single_active_consumer = given.is_true())
        .show(12, |from, _| {
            from.single_active_consumer.then_some(Json::Bool(true))
        }),
    key("x-queue-type").argument(ALL, super::queue_type),
    key("x-quorum-initial-group-size")
        .argument(Q, super::positive)
        .read(CQ, |to, given| to.group_size = given.argument())
        .show(20, |from, kind| {
            from.group_size
                .filter(|_| kind != Kind::Stream)
                .map(Json::from)
        }),
    key("x-delivery-limit")
        .argument(Q, super::anything)
        .policy(Q, checks::integer, "delivery limit")
        .operator(stricter_limit)
        .read(Q, |to, given| to.delivery_limit = given.delivery_limit())
        .show(9, |from, _| from.delivery_limit.map(Json::from)),
    key("x-consumer-timeout")
        .argument(Q, super::natural)
        .policy(ALL, checks::natural, "consumer timeout")
        .read(ALL, |to, given| {
            to.consumer_timeout_ms = given.argument_or_policy()
        })
        .show(10, |from, _| from.consumer_timeout_ms.map(Json::from)),
    key("x-consumer-disconnected-timeout")
        .argument(Q, super::natural)
        .policy(ALL, checks::natural, "consumer disconnected timeout")
        .read(Q, |to, given| {
            to.disconnected_timeout_ms = given.argument_or_policy()
        })
        .show(18, |from, _| from.disconnected_timeout_ms.map(Json::from)),
    key("x-delayed-retry-type")
        .argument(Q, super::anything)
        .policy(
            ALL,
            checks::retry_type,
            "delayed retry type. Must be one of: all, failed, returned, disabled",
        )
        .operator(operator_wins)
        .read(Q, |to, given| to.delayed_retry = given.delayed_retry())
        .show(17, show_delayed_retry_type),
    key("x-delayed-retry-min")
        .argument(Q, super::anything)
        .policy(
            ALL,
            checks::positive,
            "delayed retry minimum delay. Must be a positive integer",
        )
        .operator(i64::max)
        .show(13, |from, _| {
            from.delayed_retry.map(|retry| retry.min_ms.into())
        }),
    key("x-delayed-retry-max")
        .argument(Q, super::anything)
        .policy(
            ALL,
            checks::positive,
            "delayed retry maximum delay. Must be a positive integer",
        )
        .operator(i64::min)
        .show(14, |from, _| {
            from.delayed_retry.map(|retry| retry.max_ms.into())
        }),
    key("x-max-age")
        .argument(S, super::max_age)
        .policy(S, checks::max_age, "max age")
        .read(S, |to, given| to.age_max_ms = given.age_ms())
        .show(15, |from, _| {
            from.age_max_ms
                .map(|age_ms| format!("{}s", age_ms / 1_000).into())
        }),
    key("x-stream-max-segment-size-bytes")
        .argument(S, super::natural)
        .policy(S, checks::segment_size, "segment size")
        .read(S, |to, given| to.segment_bytes = given.policy_or_argument())
        .show(16, |from, _| from.segment_bytes.map(Json::from)),
    key("x-stream-filter-size-bytes")
        .argument(S, super::natural)
        .policy(
            ALL,
            checks::filter_size,
            "filter size. Valid range is 16-255",
        ),
    key("x-initial-cluster-size")
        .argument(S, super::positive)
        .policy(S, checks::natural, "cluster size")
        .read(S, |to, given| to.group_size = given.policy_or_argument())
        .show(21, |from, kind| {
            from.group_size
                .filter(|_| kind == Kind::Stream)
                .map(Json::from)
        }),
    key("x-message-deduplication")
        .argument(CQ, super::boolean)
        .read(ALL, |to, given| to.deduplicates = given.is_true())
        .show(19, |from, _| from.deduplicates.then_some(Json::Bool(true))),
    key(deduplication::TTL)
        .since(version::MESSAGE_GROUPS)
        .argument(CQ, |value, table| {
            super::key_cache(deduplication::TTL, value, table)
        })
        .read(CQ, |to, given| {
            to.key_cache = given.key_cache().filter(|_| to.deduplicates)
        })
        .show(24, |from, _| {
            from.key_cache.as_ref()?.ttl_ms.map(Json::from)
        }),
    key(deduplication::SIZE)
        .since(version::MESSAGE_GROUPS)
        .argument(CQ, |value, table| {
            super::key_cache(deduplication::SIZE, value, table)
        })
        .show(25, |from, _| Some(from.key_cache.as_ref()?.len_max.into())),
    key(deduplication::HEADER)
        .since(version::MESSAGE_GROUPS)
        .argument(CQ, |value, table| {
            super::key_cache(deduplication::HEADER, value, table)
        })
        .show(26, |from, _| {
            Some(Json::from(&*from.key_cache.as_ref()?.header))
        }),
    key(super::GROUP_BY)
        .since(version::MESSAGE_GROUPS)
        .argument(ALL, super::group_by)
        .policy(
            CQ,
            checks::group_by,
            "message group key. Must be one of: routing-key, header:NAME, correlation-id, user-id, \
             group-id",
        )
        .read(CQ, |to, given| to.grouping = given.grouping())
        .show(27, |from, _| {
            Some(from.grouping.as_ref()?.by.to_string().into())
        }),
    key(GROUP_CONCURRENCY)
        .since(version::MESSAGE_GROUPS)
        .argument(ALL, super::group_concurrency)
        .policy(
            CQ,
            checks::natural,
            "message group concurrency. Must be a positive integer, or 0 for no limit",
        )
        .show(28, |from, _| {
            Some(from.grouping.as_ref()?.concurrency.into())
        }),
    key("x-queue-leader-locator")
        .argument(ALL, super::leader_locator)
        .policy(ALL, checks::locator, "queue leader locator value")
        .read(ALL, |to, given| to.leader_locator = given.leader_locator())
        .show(22, show_leader_locator),
    key("x-queue-master-locator")
        .argument(C, super::anything)
        .policy(C, checks::text, "queue master locator value"),
    key("alternate-exchange").policy(ALL, checks::text, "alternate exchange name"),
    key("federation-upstream").policy(ALL, checks::text, "federation upstream name"),
    key("federation-upstream-pattern").policy(
        ALL,
        checks::text,
        "federation upstream name pattern",
    ),
    key("federation-upstream-set").policy(ALL, checks::text, "federation upstream set name"),
    key("filter-field-names").policy(QS, checks::anything, "list of filter fields"),
    key("ha-mode")
        .policy(C, checks::text, "ha-mode")
        .operator(operator_wins),
    key("ha-params")
        .policy(C, checks::anything, "ha-params")
        .operator(operator_wins),
    key("ha-promote-on-failure").policy(C, checks::text, "ha-promote-on-failure"),
    key("ha-promote-on-shutdown").policy(C, checks::text, "ha-promote-on-shutdown"),
    key("ha-sync-batch-size").policy(ALL, checks::natural, "ha-sync-batch-size"),
    key("ha-sync-mode")
        .policy(C, checks::text, "ha-sync-mode")
        .operator(operator_wins),
    key("routing-key").policy(ALL, checks::text, "routing key"),
    key("shards-per-node").policy(ALL, checks::positive, "number of shards"),
    key("target-group-size")
        .policy(Q, checks::positive, "qq target count value")
        .operator(i64::max)
        .read(Q, |to, given| {
            to.target_group_size = given.policy().max(
                Given {
                    name: "x-quorum-target-group-size",
                    ..given
                }
                .argument(),
            );
        })
        .show(23, |from, _| from.target_group_size.map(Json::from)),
];

const GROUP_CONCURRENCY: &str = "x-message-group-concurrency";
/// The default delivery limit of quorum queues.
const DELIVERY_LIMIT_DEFAULT: u32 = 20;

/// A set of queue types.
type Kinds = &'static [Kind];
const C: Kinds = &[Kind::Classic];
const Q: Kinds = &[Kind::Quorum];
const S: Kinds = &[Kind::Stream];
const CQ: Kinds = &[Kind::Classic, Kind::Quorum];
const QS: Kinds = &[Kind::Quorum, Kind::Stream];
const ALL: Kinds = &[Kind::Classic, Kind::Quorum, Kind::Stream];

/// Checks one of a queue's arguments. The error is RabbitMQ's Erlang term.
type Check = fn(&Value, &Table) -> Result<(), String>;
/// Merges the numbers of a user policy and of an operator policy.
type Merge = fn(i64, i64) -> i64;
type Read = fn(&mut Arguments, Given<'_>);
/// Returns a setting's effective value for a queue of the given type; `None` if the setting is not
/// in effect.
type Show = fn(&Arguments, Kind) -> Option<Json>;

/// The rules for one queue argument or policy key: where it is allowed, how it is checked, and what
/// it sets.
#[derive(Clone, Copy)]
pub(super) struct Key {
    /// The key's name. An argument's name begins with `x-`, and its policy key is the name without
    /// that prefix.
    pub(super) name: &'static str,
    /// The format version from which on the key means something.
    pub(super) since: u16,
    argument: Option<(Kinds, Check)>,
    policy: Option<PolicyRule>,
    operator: Option<Merge>,
    read: Option<(Kinds, Read)>,
    show: Option<(u8, Show)>,
}

#[derive(Clone, Copy)]
pub(crate) struct PolicyRule {
    /// The queue types that support the key. Queues of other types ignore the whole policy if it
    /// has this key.
    pub(crate) kinds: Kinds,
    pub(crate) check: fn(&Json) -> bool,
    /// The name of the value in error texts, such as "overflow value".
    pub(crate) noun: &'static str,
}

const fn key(name: &'static str) -> Key {
    Key {
        name,
        since: version::FIRST,
        argument: None,
        policy: None,
        operator: None,
        read: None,
        show: None,
    }
}

impl Key {
    const fn since(mut self, version: u16) -> Self {
        self.since = version;
        self
    }

    /// Allows the key as an argument for these queue types, validated by `check`. Other types
    /// refuse it.
    const fn argument(mut self, kinds: Kinds, check: Check) -> Self {
        self.argument = Some((kinds, check));
        self
    }

    /// Allows the key in user policies for these queue types, validated by `check`.
    const fn policy(mut self, kinds: Kinds, check: fn(&Json) -> bool, noun: &'static str) -> Self {
        self.policy = Some(PolicyRule { kinds, check, noun });
        self
    }

    /// Allows the key in operator policies too. `merge` combines the user's and the operator's
    /// value.
    const fn operator(mut self, merge: Merge) -> Self {
        self.operator = Some(merge);
        self
    }

    /// Registers `read`, which turns the value into a setting for these queue types. It also runs
    /// if no value is given.
    const fn read(mut self, kinds: Kinds, read: Read) -> Self {
        self.read = Some((kinds, read));
        self
    }

    /// Lists the setting for operators at `position`, the lowest first. Every key that is read
    /// needs this. The rows' order cannot serve as the position, because it decides which invalid
    /// argument is reported.
    const fn show(mut self, position: u8, show: Show) -> Self {
        self.show = Some((position, show));
        self
    }

    /// The function that validates this argument; `None` if queues of type `kind` do not accept the
    /// argument.
    pub(super) fn argument_check(&self, kind: Kind) -> Option<Check> {
        let (kinds, check) = self.argument?;
        kinds.contains(&kind).then_some(check)
    }

    /// Whether only queues of other types accept the argument.
    pub(super) fn is_argument_of_others(&self, kind: Kind) -> bool {
        self.argument
            .is_some_and(|(kinds, _)| !kinds.contains(&kind))
    }
}

fn policy_key(name: &str) -> &str {
    name.strip_prefix("x-").unwrap_or(name)
}

/// The validation rule for a policy key; `None` if policies may not have this key.
pub(crate) fn policy_rule(key: &str) -> Option<PolicyRule> {
    KEYS.iter()
        .find(|known| policy_key(known.name) == key)?
        .policy
}

/// The format version that a policy with this key needs.
pub(crate) fn policy_key_since(key: &str) -> u16 {
    KEYS.iter()
        .find(|known| policy_key(known.name) == key)
        .map_or(version::FIRST, |known| known.since)
}

/// The function that merges a user's and an operator's value; `None` if operator policies may not
/// have this key.
pub(crate) fn operator_merge(key: &str) -> Option<Merge> {
    KEYS.iter()
        .find(|known| policy_key(known.name) == key)?
        .operator
}

fn operator_wins(_user: i64, operator: i64) -> i64 {
    operator
}

/// The stricter of two limits, where a negative one means no limit.
fn stricter_limit(one: i64, other: i64) -> i64 {
    match (one < 0, other < 0) {
        (false, false) => one.min(other),
        (true, _) => other,
        (false, true) => one,
    }
}

impl Arguments {
    /// Whether the queue has a length limit at which it refuses new messages.
    #[inline]
    pub fn refuses_when_full(&self) -> bool {
        (self.len_max.is_some() || self.bytes_max.is_some()) && self.overflow != Overflow::DropHead
    }

    /// The settings with which a queue's machine begins: its valid arguments, as the first release
    /// reads them.
    pub fn read(kind: Kind, arguments: &Table) -> Self {
        Self::merged(kind, arguments, &Definition::new(), version::FIRST)
    }

    /// Parses a queue's arguments and merges them with the `definition` of its policies. Ignores
    /// malformed values, and the keys that the format `version` lacks.
    pub(crate) fn merged(
        kind: Kind,
        arguments: &Table,
        definition: &Definition,
        version: u16,
    ) -> Self {
        let mut settings = Self::default();
        for &Key {
            name, read, since, ..
        } in KEYS
        {
            if let Some((kinds, read)) = read
                && kinds.contains(&kind)
                && since <= version
            {
                let given = Given {
                    name,
                    kind,
                    arguments,
                    definition,
                };
                read(&mut settings, given);
            }
        }
        settings
    }

    /// The settings in effect for a queue of type `kind`, in display order. Each is named like its
    /// argument, without the prefix `x-`.
    pub fn effective(&self, kind: Kind) -> Vec<(&'static str, Json)> {
        let shown = KEYS.iter().filter_map(|known| {
            let (position, show) = known.show?;
            Some((position, policy_key(known.name), show(self, kind)?))
        });
        let mut shown: Vec<_> = shown.collect();
        shown.sort_by_key(|(position, _, _)| *position);
        shown
            .into_iter()
            .map(|(_, name, value)| (name, value))
            .collect()
    }
}

/// The values that a queue's arguments and its policies give for the argument `name`. The methods
/// choose between them.
#[derive(Clone, Copy)]
struct Given<'a> {
    name: &'static str,
    kind: Kind,
    arguments: &'a Table,
    definition: &'a Definition,
}

impl<'a> Given<'a> {
    fn argument<T: TryFrom<i128>>(self) -> Option<T> {
        T::try_from(super::integer(self.arguments.get(self.name)?)?).ok()
    }

    fn policy<T: TryFrom<i128>>(self) -> Option<T> {
        let number = self.definition.get(policy_key(self.name))?.as_number()?;
        T::try_from(number.as_i128()?).ok()
    }

    fn argument_or_policy(self) -> Option<u64> {
        self.argument().or_else(|| self.policy())
    }

    fn policy_or_argument<T: TryFrom<i128>>(self) -> Option<T> {
        self.policy().or_else(|| self.argument())
    }

    fn lower(self) -> Option<u64> {
        self.argument::<u64>()
            .into_iter()
            .chain(self.policy::<u64>())
            .min()
    }

    fn policy_text(self) -> Option<&'a str> {
        self.definition.get(policy_key(self.name))?.as_str()
    }

    /// The argument's text, or else the policy's.
    fn text(self) -> Option<&'a str> {
        super::text(self.arguments, self.name).or_else(|| self.policy_text())
    }

    fn is_true(self) -> bool {
        matches!(self.arguments.get(self.name), Some(Value::Bool(true)))
    }

    /// The configured text as a routing key; `None` if it is absent or too long.
    fn routing_key(self) -> Option<RoutingKey> {
        self.text()
            .filter(|key| key.len() <= LEN_MAX)
            .map(RoutingKey::from)
    }

    fn dead_letter_strategy(self) -> DeadLetterStrategy {
        match self.text() {
            Some("at-least-once") => DeadLetterStrategy::AtLeastOnce,
            _ => DeadLetterStrategy::AtMostOnce,
        }
    }

    fn bytes_max(self) -> Option<u64> {
        match self.kind {
            Kind::Classic | Kind::Quorum => self.lower(),
            Kind::Stream => self.policy_or_argument(),
        }
    }

    /// The queue's overflow mode. The policy overrides the argument only in quorum queues. A mode
    /// that the queue type does not support gives the default.
    fn overflow(self) -> Overflow {
        let overriding = self.policy_text().filter(|_| self.kind == Kind::Quorum);
        match (overriding.or_else(|| self.text()), self.kind) {
            (Some("reject-publish"), _) => Overflow::RejectPublish,
            (Some("reject-publish-dlx"), Kind::Classic) => Overflow::RejectPublishDlx,
            _ => Overflow::DropHead,
        }
    }

    fn delivery_limit(self) -> Option<u32> {
        let limits = self
            .argument::<i64>()
            .into_iter()
            .chain(self.policy::<i64>());
        match limits.reduce(stricter_limit) {
            Some(limit) => (limit >= 0).then(|| u32::try_from(limit).unwrap_or(u32::MAX)),
            None => Some(DELIVERY_LIMIT_DEFAULT),
        }
    }

    /// The delayed-retry settings; `None` unless both the type and the minimum delay are set. The
    /// maximum defaults to the minimum.
    fn delayed_retry(self) -> Option<DelayedRetry> {
        let (failed, returned) = match self.text()? {
            "all" => (true, true),
            "failed" => (true, false),
            "returned" => (false, true),
            _ => return None,
        };
        let delay_ms = |name: &'static str| Self { name, ..self }.argument_or_policy();
        let min_ms = delay_ms("x-delayed-retry-min").filter(|min_ms| *min_ms > 0)?;
        Some(DelayedRetry {
            failed,
            returned,
            min_ms,
            max_ms: delay_ms("x-delayed-retry-max").unwrap_or(min_ms),
        })
    }

    fn key_cache(self) -> Option<Box<KeyCache>> {
        let cache = KeyCache::read(self.arguments);
        cache.ttl_ms.is_some().then(|| Box::new(cache))
    }

    /// An invalid argument, from the time when it meant nothing, does not hide the policy.
    fn grouping(self) -> Option<Box<Grouping>> {
        let by = [self.text(), self.policy_text()]
            .into_iter()
            .find_map(|text| text?.parse().ok())?;
        let concurrency = Self {
            name: GROUP_CONCURRENCY,
            ..self
        }
        .argument_or_policy()
        .unwrap_or(1);
        Some(Box::new(Grouping {
            by,
            concurrency: concurrency.try_into().unwrap_or(u32::MAX),
        }))
    }

    fn age_ms(self) -> Option<u64> {
        self.policy_text()
            .or_else(|| self.text())
            .and_then(super::age_ms)
    }

    fn leader_locator(self) -> Option<LeaderLocator> {
        Some(match self.text()? {
            "client-local" => LeaderLocator::ClientLocal,
            _ => LeaderLocator::Balanced,
        })
    }
}

fn overflow_name(overflow: Overflow) -> &'static str {
    match overflow {
        Overflow::DropHead => "drop-head",
        Overflow::RejectPublish => "reject-publish",
        Overflow::RejectPublishDlx => "reject-publish-dlx",
    }
}

fn show_dead_letter_strategy(settings: &Arguments, _: Kind) -> Option<Json> {
    settings.dead_letter_exchange.as_ref()?;
    Some(Json::from(match settings.dead_letter_strategy {
        DeadLetterStrategy::AtMostOnce => "at-most-once",
        DeadLetterStrategy::AtLeastOnce => "at-least-once",
    }))
}

fn show_delayed_retry_type(settings: &Arguments, _: Kind) -> Option<Json> {
    let retry = settings.delayed_retry?;
    Some(Json::from(match (retry.failed, retry.returned) {
        (true, true) => "all",
        (true, false) => "failed",
        (false, true) => "returned",
        (false, false) => "disabled",
    }))
}

fn show_leader_locator(settings: &Arguments, _: Kind) -> Option<Json> {
    Some(Json::from(match settings.leader_locator? {
        LeaderLocator::ClientLocal => "client-local",
        LeaderLocator::Balanced => "balanced",
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cases::table;

    #[test]
    fn every_key_that_is_read_is_shown() {
        for known in KEYS.iter().filter(|known| known.read.is_some()) {
            assert!(
                known.show.is_some(),
                "the row of {} needs `show`",
                known.name
            );
        }
    }

    #[test]
    fn effective_settings_are_listed_by_position() {
        let arguments = table([
            "x-expires=2",
            "x-message-ttl=1",
            "x-quorum-initial-group-size=5",
            "x-delayed-retry-type=failed",
            "x-delayed-retry-min=3",
        ]);
        let effective = Arguments::read(Kind::Quorum, &arguments).effective(Kind::Quorum);
        let listed: Vec<String> = effective
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        let expected = [
            "message-ttl=1",
            "expires=2",
            r#"overflow="drop-head""#,
            "delivery-limit=20",
            "delayed-retry-min=3",
            "delayed-retry-max=3",
            r#"delayed-retry-type="failed""#,
            "quorum-initial-group-size=5",
        ];
        assert_eq!(listed, expected);
    }
}
