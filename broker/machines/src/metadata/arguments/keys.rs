//! The table of queue arguments and policy keys: for each one its valid values, the queue types
//! that support it, the setting that it determines, and how operators see that setting.

use std::collections::BTreeMap;

use serde_json::Value as Json;
use warren_model::message::deduplication::{self, KeyCache};
use warren_model::name::RoutingKey;
use warren_model::types::short_str::LEN_MAX;
use warren_model::types::{Table, Value};
use warren_proto::version;

use super::argument_values::{self as values, InvalidValue};
use super::policy_values;
use crate::queue_settings::{
    Arguments, DeadLetterStrategy, DelayedRetry, Grouping, Kind, LeaderLocator, Overflow,
};

/// The keys and values of a policy, as a JSON object.
pub type Definition = serde_json::Map<String, Json>;

/// The arguments and policy keys of RabbitMQ 4.3 and its plugins, plus the mirroring keys of older
/// versions. Arguments are checked in this order. The methods of [`Key`] explain the parts of a
/// row.
pub(super) static KEYS: &[Key] = &[
    key("x-expires")
        .argument(CLASSIC_QUORUM, values::check_queue_expiry)
        .policy(CLASSIC_QUORUM, policy_values::is_positive, "queue expiry")
        .operator(i64::min)
        .read(ALL, |settings, given| {
            settings.expires_ms = given.lower_number();
        })
        .show(2, |settings, _| settings.expires_ms.map(Json::from)),
    key("x-message-ttl")
        .argument(CLASSIC_QUORUM, values::check_ttl)
        .policy(CLASSIC_QUORUM, policy_values::is_natural, "message TTL")
        .operator(i64::min)
        .read(ALL, |settings, given| {
            settings.message_ttl_ms = given.lower_number();
        })
        .show(1, |settings, _| settings.message_ttl_ms.map(Json::from)),
    key("x-dead-letter-exchange")
        .argument(CLASSIC_QUORUM, values::check_string)
        .policy(
            CLASSIC_QUORUM,
            policy_values::is_name,
            "dead letter exchange name",
        )
        .read(ALL, |settings, given| {
            settings.dead_letter_exchange = given.text().map(Into::into);
        })
        .show(6, |settings, _| {
            settings.dead_letter_exchange.as_deref().map(Json::from)
        }),
    key("x-dead-letter-routing-key")
        .argument(CLASSIC_QUORUM, values::check_dead_letter_key)
        .policy(
            CLASSIC_QUORUM,
            policy_values::is_name,
            "dead letter routing key",
        )
        .read(ALL, |settings, given| {
            settings.dead_letter_routing_key = given.routing_key();
        })
        .show(7, |settings, _| {
            settings.dead_letter_routing_key.as_deref().map(Json::from)
        }),
    key("x-dead-letter-strategy")
        .argument(QUORUM, values::check_dead_letter_strategy)
        .policy(
            QUORUM,
            policy_values::is_dead_letter_strategy,
            "dead letter strategy",
        )
        .read(QUORUM, |settings, given| {
            settings.dead_letter_strategy = given.dead_letter_strategy();
        })
        .show(8, show_dead_letter_strategy),
    key("x-max-length")
        .argument(CLASSIC_QUORUM, values::check_natural)
        .policy(CLASSIC_QUORUM, policy_values::is_natural, "maximum length")
        .operator(i64::min)
        .read(ALL, |settings, given| {
            settings.len_max = given.lower_number();
        })
        .show(3, |settings, _| settings.len_max.map(Json::from)),
    key("x-max-length-bytes")
        .argument(ALL, values::check_natural)
        .policy(ALL, policy_values::is_natural, "maximum length in bytes")
        .operator(i64::min)
        .read(ALL, |settings, given| {
            settings.bytes_max = given.bytes_max();
        })
        .show(4, |settings, _| settings.bytes_max.map(Json::from)),
    key("x-max-in-memory-length")
        .argument(QUORUM, values::check_natural)
        .policy(QUORUM, policy_values::is_natural, "maximum memory in bytes")
        .operator(i64::min),
    key("x-max-in-memory-bytes")
        .argument(QUORUM, values::check_natural)
        .policy(QUORUM, policy_values::is_natural, "maximum memory in bytes")
        .operator(i64::min),
    // This argument has no effect on quorum queues, whose priority levels are fixed.
    key("x-max-priority")
        .argument(CLASSIC_QUORUM, values::check_max_priority)
        .read(ALL, |settings, given| {
            settings.priority_max = given.argument();
        })
        .show(11, |settings, _| settings.priority_max.map(Json::from)),
    key("x-overflow")
        .argument(CLASSIC_QUORUM, values::check_overflow)
        .policy(CLASSIC_QUORUM, policy_values::is_overflow, "overflow value")
        .operator(operator_wins)
        .read(ALL, |settings, given| settings.overflow = given.overflow())
        .show(5, |settings, _| {
            Some(overflow_name(settings.overflow).into())
        }),
    key("x-queue-mode")
        .argument(CLASSIC, values::accept_any)
        .policy(CLASSIC, policy_values::is_queue_mode, "queue-mode value"),
    key("x-queue-version")
        .argument(CLASSIC, values::check_queue_version)
        .policy(ALL, policy_values::is_queue_version, "queue-version value")
        .operator(operator_wins),
    key("x-single-active-consumer")
        .argument(CLASSIC_QUORUM, values::check_boolean)
        .read(ALL, |settings, given| {
            settings.single_active_consumer = given.is_true();
        })
        .show(12, |settings, _| {
            settings.single_active_consumer.then_some(Json::Bool(true))
        }),
    key("x-queue-type").argument(ALL, values::check_queue_type),
    key("x-quorum-initial-group-size")
        .argument(QUORUM, values::check_positive)
        .read(CLASSIC_QUORUM, |settings, given| {
            settings.group_size = given.argument();
        })
        .show(20, |settings, kind| match kind {
            Kind::Classic | Kind::Quorum => settings.group_size.map(Json::from),
            Kind::Stream => None,
        }),
    key("x-delivery-limit")
        .argument(QUORUM, values::accept_any)
        .policy(QUORUM, policy_values::is_integer, "delivery limit")
        .operator(stricter_limit)
        .read(QUORUM, |settings, given| {
            settings.delivery_limit = given.delivery_limit();
        })
        .show(9, |settings, _| settings.delivery_limit.map(Json::from)),
    key("x-consumer-timeout")
        .argument(QUORUM, values::check_natural)
        .policy(ALL, policy_values::is_natural, "consumer timeout")
        .read(ALL, |settings, given| {
            settings.consumer_timeout_ms = given.argument_or_policy();
        })
        .show(10, |settings, _| {
            settings.consumer_timeout_ms.map(Json::from)
        }),
    key("x-consumer-disconnected-timeout")
        .argument(QUORUM, values::check_natural)
        .policy(
            ALL,
            policy_values::is_natural,
            "consumer disconnected timeout",
        )
        .read(QUORUM, |settings, given| {
            settings.disconnected_timeout_ms = given.argument_or_policy();
        })
        .show(18, |settings, _| {
            settings.disconnected_timeout_ms.map(Json::from)
        }),
    key("x-delayed-retry-type")
        .argument(QUORUM, values::accept_any)
        .policy(
            ALL,
            policy_values::is_retry_type,
            "delayed retry type. Must be one of: all, failed, returned, disabled",
        )
        .operator(operator_wins)
        .read(QUORUM, |settings, given| {
            settings.delayed_retry = given.delayed_retry();
        })
        .show(17, show_delayed_retry_type),
    key("x-delayed-retry-min")
        .argument(QUORUM, values::accept_any)
        .policy(
            ALL,
            policy_values::is_positive,
            "delayed retry minimum delay. Must be a positive integer",
        )
        .operator(i64::max)
        .show(13, |settings, _| {
            settings.delayed_retry.map(|retry| retry.min_ms.into())
        }),
    key("x-delayed-retry-max")
        .argument(QUORUM, values::accept_any)
        .policy(
            ALL,
            policy_values::is_positive,
            "delayed retry maximum delay. Must be a positive integer",
        )
        .operator(i64::min)
        .show(14, |settings, _| {
            settings.delayed_retry.map(|retry| retry.max_ms.into())
        }),
    key("x-max-age")
        .argument(STREAM, values::check_max_age)
        .policy(STREAM, policy_values::is_max_age, "max age")
        .read(STREAM, |settings, given| {
            settings.age_max_ms = given.age_ms();
        })
        .show(15, |settings, _| {
            settings
                .age_max_ms
                .map(|age_ms| format!("{}s", age_ms / 1_000).into())
        }),
    key("x-stream-max-segment-size-bytes")
        .argument(STREAM, values::check_natural)
        .policy(STREAM, policy_values::is_segment_size, "segment size")
        .read(STREAM, |settings, given| {
            settings.segment_bytes = given.policy_or_argument();
        })
        .show(16, |settings, _| settings.segment_bytes.map(Json::from)),
    key("x-stream-filter-size-bytes")
        .argument(STREAM, values::check_natural)
        .policy(
            ALL,
            policy_values::is_filter_size,
            "filter size. Valid range is 16-255",
        ),
    key("x-initial-cluster-size")
        .argument(STREAM, values::check_positive)
        .policy(STREAM, policy_values::is_natural, "cluster size")
        .read(STREAM, |settings, given| {
            settings.group_size = given.policy_or_argument();
        })
        .show(21, |settings, kind| match kind {
            Kind::Stream => settings.group_size.map(Json::from),
            Kind::Classic | Kind::Quorum => None,
        }),
    key("x-message-deduplication")
        .argument(CLASSIC_QUORUM, values::check_boolean)
        .read(ALL, |settings, given| {
            settings.deduplicates = given.is_true();
        })
        .show(19, |settings, _| {
            settings.deduplicates.then_some(Json::Bool(true))
        }),
    key(deduplication::TTL)
        .since(version::MESSAGE_GROUPS)
        .argument(CLASSIC_QUORUM, |value, table| {
            values::check_key_cache(deduplication::TTL, value, table)
        })
        .read(CLASSIC_QUORUM, |settings, given| {
            if settings.deduplicates {
                settings.key_cache = given.key_cache();
            }
        })
        .show(24, |settings, _| {
            settings.key_cache.as_ref()?.ttl_ms.map(Json::from)
        }),
    key(deduplication::SIZE)
        .since(version::MESSAGE_GROUPS)
        .argument(CLASSIC_QUORUM, |value, table| {
            values::check_key_cache(deduplication::SIZE, value, table)
        })
        .show(25, |settings, _| {
            Some(settings.key_cache.as_ref()?.len_max.into())
        }),
    key(deduplication::HEADER)
        .since(version::MESSAGE_GROUPS)
        .argument(CLASSIC_QUORUM, |value, table| {
            values::check_key_cache(deduplication::HEADER, value, table)
        })
        .show(26, |settings, _| {
            Some(Json::from(&*settings.key_cache.as_ref()?.header))
        }),
    key(values::GROUP_BY)
        .since(version::MESSAGE_GROUPS)
        .argument(ALL, values::check_group_by)
        .policy(
            CLASSIC_QUORUM,
            policy_values::is_group_by,
            "message group key. Must be one of: routing-key, header:NAME, correlation-id, user-id, \
             group-id",
        )
        .read(CLASSIC_QUORUM, |settings, given| {
            settings.grouping = given.grouping();
        })
        .show(27, |settings, _| {
            Some(settings.grouping.as_ref()?.by.to_string().into())
        }),
    key(GROUP_CONCURRENCY)
        .since(version::MESSAGE_GROUPS)
        .argument(ALL, values::check_group_concurrency)
        .policy(
            CLASSIC_QUORUM,
            policy_values::is_natural,
            "message group concurrency. Must be a positive integer, or 0 for no limit",
        )
        .show(28, |settings, _| {
            Some(settings.grouping.as_ref()?.concurrency.into())
        }),
    key("x-queue-leader-locator")
        .argument(ALL, values::check_leader_locator)
        .policy(
            ALL,
            policy_values::is_leader_locator,
            "queue leader locator value",
        )
        .read(ALL, |settings, given| {
            settings.leader_locator = given.leader_locator();
        })
        .show(22, show_leader_locator),
    key("x-queue-master-locator")
        .argument(CLASSIC, values::accept_any)
        .policy(
            CLASSIC,
            policy_values::is_name,
            "queue master locator value",
        ),
    key("alternate-exchange").policy(ALL, policy_values::is_name, "alternate exchange name"),
    key("federation-upstream").policy(ALL, policy_values::is_name, "federation upstream name"),
    key("federation-upstream-pattern").policy(
        ALL,
        policy_values::is_name,
        "federation upstream name pattern",
    ),
    key("federation-upstream-set").policy(
        ALL,
        policy_values::is_name,
        "federation upstream set name",
    ),
    key("filter-field-names").policy(
        QUORUM_STREAM,
        policy_values::is_any,
        "list of filter fields",
    ),
    key("ha-mode")
        .policy(CLASSIC, policy_values::is_name, "ha-mode")
        .operator(operator_wins),
    key("ha-params")
        .policy(CLASSIC, policy_values::is_any, "ha-params")
        .operator(operator_wins),
    key("ha-promote-on-failure").policy(CLASSIC, policy_values::is_name, "ha-promote-on-failure"),
    key("ha-promote-on-shutdown").policy(CLASSIC, policy_values::is_name, "ha-promote-on-shutdown"),
    key("ha-sync-batch-size").policy(ALL, policy_values::is_natural, "ha-sync-batch-size"),
    key("ha-sync-mode")
        .policy(CLASSIC, policy_values::is_name, "ha-sync-mode")
        .operator(operator_wins),
    key("routing-key").policy(ALL, policy_values::is_name, "routing key"),
    key("shards-per-node").policy(ALL, policy_values::is_positive, "number of shards"),
    key("target-group-size")
        .policy(QUORUM, policy_values::is_positive, "qq target count value")
        .operator(i64::max)
        .read(QUORUM, |settings, given| {
            let argument = given.for_key("x-quorum-target-group-size").argument();
            settings.target_group_size = given.policy().max(argument);
        })
        .show(23, |settings, _| settings.target_group_size.map(Json::from)),
];

const GROUP_CONCURRENCY: &str = "x-message-group-concurrency";
/// The default delivery limit of quorum queues.
const DELIVERY_LIMIT_DEFAULT: u32 = 20;

/// A set of queue types.
type Kinds = &'static [Kind];
const CLASSIC: Kinds = &[Kind::Classic];
const QUORUM: Kinds = &[Kind::Quorum];
const STREAM: Kinds = &[Kind::Stream];
const CLASSIC_QUORUM: Kinds = &[Kind::Classic, Kind::Quorum];
const QUORUM_STREAM: Kinds = &[Kind::Quorum, Kind::Stream];
const ALL: Kinds = &[Kind::Classic, Kind::Quorum, Kind::Stream];

/// Checks the value of one queue argument. The second parameter is the table of all the queue's
/// arguments.
type Check = fn(&Value, &Table) -> Result<(), InvalidValue>;
/// Merges the numbers that a user policy and an operator policy give for one key.
type Merge = fn(i64, i64) -> i64;
/// Fills in a queue's setting from the values that its arguments and policies give for one key.
type Read = fn(&mut Arguments, GivenValues<'_>);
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
    /// The format version that introduced the key. With an older version the key has no effect.
    pub(super) since: u16,
    argument: Option<(Kinds, Check)>,
    policy: Option<PolicyRule>,
    operator: Option<Merge>,
    read: Option<(Kinds, Read)>,
    show: Option<(u8, Show)>,
}

/// Where a policy key is allowed, and which values it may have.
#[derive(Clone, Copy)]
pub(crate) struct PolicyRule {
    /// The queue types that support the key. Queues of other types ignore the whole policy if it
    /// has this key.
    pub(crate) kinds: Kinds,
    pub(crate) is_valid: fn(&Json) -> bool,
    /// The name of the value in error texts, such as "overflow value".
    pub(crate) noun: &'static str,
}

/// Begins the row for the key `name`, which so far is allowed nowhere and has no effect.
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
    /// Sets the format version that introduced the key. With an older version the key has no
    /// effect.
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

    /// Allows the key in user policies for these queue types, with the values that `is_valid`
    /// accepts.
    const fn policy(
        mut self,
        kinds: Kinds,
        is_valid: fn(&Json) -> bool,
        noun: &'static str,
    ) -> Self {
        self.policy = Some(PolicyRule {
            kinds,
            is_valid,
            noun,
        });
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

    /// Registers `show`, which gives the setting's value for operators, and the setting's
    /// `position` in their list, the lowest first. Every key that is read needs this. The order of
    /// the table's rows cannot serve as the position, because it decides which invalid argument is
    /// reported.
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
    pub(super) fn is_only_for_other_kinds(&self, kind: Kind) -> bool {
        self.argument
            .is_some_and(|(kinds, _)| !kinds.contains(&kind))
    }
}

/// The policy key that corresponds to the argument `name`.
fn policy_key(name: &str) -> &str {
    name.strip_prefix("x-").unwrap_or(name)
}

/// The row of [`KEYS`] for a policy key.
fn find_policy_key(key: &str) -> Option<&'static Key> {
    KEYS.iter().find(|row| policy_key(row.name) == key)
}

/// The validation rule for a policy key; `None` if policies may not have this key.
pub(crate) fn policy_rule(key: &str) -> Option<PolicyRule> {
    find_policy_key(key)?.policy
}

/// The format version that a policy with this key needs.
pub(crate) fn policy_key_since(key: &str) -> u16 {
    find_policy_key(key).map_or(version::FIRST, |row| row.since)
}

/// The function that merges a user's and an operator's value; `None` if operator policies may not
/// have this key.
pub(crate) fn operator_merge(key: &str) -> Option<Merge> {
    find_policy_key(key)?.operator
}

/// The [`Merge`] for keys whose value in an operator policy always overrides the user's.
fn operator_wins(_user: i64, operator: i64) -> i64 {
    operator
}

/// The stricter of two limits, where a negative one means no limit.
fn stricter_limit(one: i64, other: i64) -> i64 {
    if one < 0 {
        other
    } else if other < 0 {
        one
    } else {
        one.min(other)
    }
}

impl Arguments {
    /// Whether the queue has a length limit at which it refuses new messages.
    #[inline]
    pub fn refuses_when_full(&self) -> bool {
        (self.len_max.is_some() || self.bytes_max.is_some()) && self.overflow != Overflow::DropHead
    }

    /// The settings with which a queue's state machine starts: those from its valid arguments,
    /// without policies, as the first format version reads them.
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
        for row in KEYS {
            if let Some((kinds, read)) = row.read
                && kinds.contains(&kind)
                && row.since <= version
            {
                let given = GivenValues {
                    name: row.name,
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
        let mut by_position = BTreeMap::new();
        for row in KEYS {
            if let Some((position, show)) = row.show
                && let Some(value) = show(self, kind)
            {
                let earlier = by_position.insert(position, (policy_key(row.name), value));
                assert!(
                    earlier.is_none(),
                    "two rows of KEYS are shown at {position}"
                );
            }
        }
        by_position.into_values().collect()
    }
}

/// The values that a queue's arguments and its policies give for the argument `name`. The methods
/// choose between them.
#[derive(Clone, Copy)]
struct GivenValues<'a> {
    name: &'static str,
    kind: Kind,
    arguments: &'a Table,
    definition: &'a Definition,
}

impl<'a> GivenValues<'a> {
    /// The values that the same queue is given for another key.
    fn for_key(self, name: &'static str) -> Self {
        Self { name, ..self }
    }

    /// The argument's number; `None` if it is absent, no integer, or does not fit into `T`.
    fn argument<T: TryFrom<i128>>(self) -> Option<T> {
        let number = values::integer(self.arguments.get(self.name)?)?;
        T::try_from(number).ok()
    }

    /// The policies' number; `None` if it is absent, no integer, or does not fit into `T`.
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

    /// The lower of the argument's and the policies' number, or the only one that is given.
    fn lower_number(self) -> Option<u64> {
        let numbers: [Option<u64>; 2] = [self.argument(), self.policy()];
        numbers.into_iter().flatten().min()
    }

    fn policy_text(self) -> Option<&'a str> {
        self.definition.get(policy_key(self.name))?.as_str()
    }

    /// The argument's text, or else the policy's.
    fn text(self) -> Option<&'a str> {
        values::text(self.arguments, self.name).or_else(|| self.policy_text())
    }

    /// Whether the argument is the boolean `true`. Policies are not consulted.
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

    /// The queue's size limit in bytes: the lower of the argument's and the policies' value. For a
    /// stream, the policies' value overrides the argument.
    fn bytes_max(self) -> Option<u64> {
        match self.kind {
            Kind::Classic | Kind::Quorum => self.lower_number(),
            Kind::Stream => self.policy_or_argument(),
        }
    }

    /// The queue's overflow mode. The policy overrides the argument only in quorum queues. A mode
    /// that the queue type does not support gives the default.
    fn overflow(self) -> Overflow {
        let mode = match self.kind {
            Kind::Quorum => self.policy_text().or_else(|| self.text()),
            Kind::Classic | Kind::Stream => self.text(),
        };
        match (mode, self.kind) {
            (Some("reject-publish"), _) => Overflow::RejectPublish,
            (Some("reject-publish-dlx"), Kind::Classic) => Overflow::RejectPublishDlx,
            _ => Overflow::DropHead,
        }
    }

    /// The stricter of the argument's and the policies' delivery limit, or the default if neither
    /// is given. `None`: no limit.
    fn delivery_limit(self) -> Option<u32> {
        let limits: [Option<i64>; 2] = [self.argument(), self.policy()];
        match limits.into_iter().flatten().reduce(stricter_limit) {
            None => Some(DELIVERY_LIMIT_DEFAULT),
            Some(limit) if limit < 0 => None,
            Some(limit) => Some(u32::try_from(limit).unwrap_or(u32::MAX)),
        }
    }

    /// The delayed-retry settings; `None` unless both the type and the minimum delay are set. The
    /// maximum defaults to the minimum.
    fn delayed_retry(self) -> Option<DelayedRetry> {
        let retry_type = self.text()?;
        let failed = matches!(retry_type, "all" | "failed");
        let returned = matches!(retry_type, "all" | "returned");
        if !failed && !returned {
            return None;
        }

        let delay_ms = |name: &'static str| self.for_key(name).argument_or_policy();
        let min_ms = delay_ms("x-delayed-retry-min").filter(|min_ms| *min_ms > 0)?;
        Some(DelayedRetry {
            failed,
            returned,
            min_ms,
            max_ms: delay_ms("x-delayed-retry-max").unwrap_or(min_ms),
        })
    }

    /// The queue's cache for de-duplication keys; `None` unless its arguments give the keys a TTL.
    fn key_cache(self) -> Option<Box<KeyCache>> {
        let cache = KeyCache::read(self.arguments);
        cache.ttl_ms.is_some().then(|| Box::new(cache))
    }

    /// How the queue forms message groups; `None` if it does not. An invalid argument, which an
    /// older release accepted and ignored, does not hide the policy's value.
    fn grouping(self) -> Option<Box<Grouping>> {
        let parse = |text: &str| text.parse().ok();
        let by = self
            .text()
            .and_then(parse)
            .or_else(|| self.policy_text().and_then(parse))?;
        let concurrency = self
            .for_key(GROUP_CONCURRENCY)
            .argument_or_policy()
            .unwrap_or(1);
        Some(Box::new(Grouping {
            by,
            concurrency: concurrency.try_into().unwrap_or(u32::MAX),
        }))
    }

    /// A stream's maximum age, for which the policies override the argument.
    fn age_ms(self) -> Option<u64> {
        self.policy_text()
            .or_else(|| self.text())
            .and_then(values::age_ms)
    }

    /// The leader locator. All names but `client-local` mean `balanced`.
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
        for row in KEYS.iter().filter(|row| row.read.is_some()) {
            assert!(row.show.is_some(), "the row of {} needs `show`", row.name);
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
