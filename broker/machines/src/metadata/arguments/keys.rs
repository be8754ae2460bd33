//! The table of queue arguments and policy keys: for each one its valid values, the queue types
//! that support it, the setting that it determines, and how operators see that setting.

use std::collections::BTreeMap;

use serde_json::Value as Json;
use warren_model::message::deduplication::{self, KeyCacheSettings};
use warren_model::name::RoutingKey;
use warren_model::types::short_str::LEN_MAX;
use warren_model::types::{Table, Value};
use warren_proto::version;

use super::argument_values::{self as values, InvalidValue};
use super::policy_values;
use crate::queue_settings::{
    Arguments, DeadLetterStrategy, DelayedRetry, Fairness, Kind, LeaderLocator,
    MessageGroupSettings, Overflow, Rate,
};

/// The keys and values of a policy, as a JSON object.
pub type PolicyDefinition = serde_json::Map<String, Json>;

/// The arguments and policy keys of RabbitMQ 4.3 and its plugins, plus the mirroring keys of older
/// versions. Arguments are checked in this order. The methods of [`KeyRule`] explain the parts of a
/// row.
pub(super) static KEY_RULES: &[KeyRule] = &[
    key_rule("x-expires")
        .allow_argument(CLASSIC_AND_QUORUM, values::check_queue_expiry)
        .allow_in_policy(
            CLASSIC_AND_QUORUM,
            policy_values::is_positive,
            "queue expiry",
        )
        .allow_in_operator_policy(i64::min)
        .read_with(ALL_KINDS, |settings, given| {
            settings.expires_ms = given.lower_number();
        })
        .show_at(2, |settings, _| settings.expires_ms.map(Json::from)),
    key_rule("x-message-ttl")
        .allow_argument(CLASSIC_AND_QUORUM, values::check_ttl)
        .allow_in_policy(
            CLASSIC_AND_QUORUM,
            policy_values::is_non_negative,
            "message TTL",
        )
        .allow_in_operator_policy(i64::min)
        .read_with(ALL_KINDS, |settings, given| {
            settings.message_ttl_ms = given.lower_number();
        })
        .show_at(1, |settings, _| settings.message_ttl_ms.map(Json::from)),
    key_rule("x-dead-letter-exchange")
        .allow_argument(CLASSIC_AND_QUORUM, values::check_string)
        .allow_in_policy(
            CLASSIC_AND_QUORUM,
            policy_values::is_short_string,
            "dead letter exchange name",
        )
        .read_with(ALL_KINDS, |settings, given| {
            settings.dead_letter_exchange = given.argument_or_policy_text().map(Into::into);
        })
        .show_at(6, |settings, _| {
            settings.dead_letter_exchange.as_deref().map(Json::from)
        }),
    key_rule("x-dead-letter-routing-key")
        .allow_argument(CLASSIC_AND_QUORUM, values::check_dead_letter_routing_key)
        .allow_in_policy(
            CLASSIC_AND_QUORUM,
            policy_values::is_short_string,
            "dead letter routing key",
        )
        .read_with(ALL_KINDS, |settings, given| {
            settings.dead_letter_routing_key = given.routing_key();
        })
        .show_at(7, |settings, _| {
            settings.dead_letter_routing_key.as_deref().map(Json::from)
        }),
    key_rule("x-dead-letter-strategy")
        .allow_argument(QUORUM, values::check_dead_letter_strategy)
        .allow_in_policy(
            QUORUM,
            policy_values::is_dead_letter_strategy,
            "dead letter strategy",
        )
        .read_with(QUORUM, |settings, given| {
            settings.dead_letter_strategy = given.dead_letter_strategy();
        })
        .show_at(8, show_dead_letter_strategy),
    key_rule("x-max-length")
        .allow_argument(CLASSIC_AND_QUORUM, values::check_non_negative)
        .allow_in_policy(
            CLASSIC_AND_QUORUM,
            policy_values::is_non_negative,
            "maximum length",
        )
        .allow_in_operator_policy(i64::min)
        .read_with(ALL_KINDS, |settings, given| {
            settings.len_max = given.lower_number();
        })
        .show_at(3, |settings, _| settings.len_max.map(Json::from)),
    key_rule("x-max-length-bytes")
        .allow_argument(ALL_KINDS, values::check_non_negative)
        .allow_in_policy(
            ALL_KINDS,
            policy_values::is_non_negative,
            "maximum length in bytes",
        )
        .allow_in_operator_policy(i64::min)
        .read_with(ALL_KINDS, |settings, given| {
            settings.bytes_max = given.bytes_max();
        })
        .show_at(4, |settings, _| settings.bytes_max.map(Json::from)),
    key_rule("x-max-in-memory-length")
        .allow_argument(QUORUM, values::check_non_negative)
        .allow_in_policy(
            QUORUM,
            policy_values::is_non_negative,
            "maximum memory in bytes",
        )
        .allow_in_operator_policy(i64::min),
    key_rule("x-max-in-memory-bytes")
        .allow_argument(QUORUM, values::check_non_negative)
        .allow_in_policy(
            QUORUM,
            policy_values::is_non_negative,
            "maximum memory in bytes",
        )
        .allow_in_operator_policy(i64::min),
    // This argument has no effect on quorum queues, whose priority levels are fixed.
    key_rule("x-max-priority")
        .allow_argument(CLASSIC_AND_QUORUM, values::check_max_priority)
        .read_with(ALL_KINDS, |settings, given| {
            settings.priority_max = given.argument_number();
        })
        .show_at(11, |settings, _| settings.priority_max.map(Json::from)),
    key_rule("x-overflow")
        .allow_argument(CLASSIC_AND_QUORUM, values::check_overflow)
        .allow_in_policy(
            CLASSIC_AND_QUORUM,
            policy_values::is_overflow_mode,
            "overflow value",
        )
        .allow_in_operator_policy(operator_wins)
        .read_with(ALL_KINDS, |settings, given| {
            settings.overflow = given.overflow()
        })
        .show_at(5, |settings, _| {
            Some(overflow_name(settings.overflow).into())
        }),
    key_rule("x-queue-mode")
        .allow_argument(CLASSIC, values::accept_any)
        .allow_in_policy(CLASSIC, policy_values::is_queue_mode, "queue-mode value"),
    key_rule("x-queue-version")
        .allow_argument(CLASSIC, values::check_queue_version)
        .allow_in_policy(
            ALL_KINDS,
            policy_values::is_queue_version,
            "queue-version value",
        )
        .allow_in_operator_policy(operator_wins),
    key_rule("x-single-active-consumer")
        .allow_argument(CLASSIC_AND_QUORUM, values::check_boolean)
        .read_with(ALL_KINDS, |settings, given| {
            settings.single_active_consumer = given.is_argument_true();
        })
        .show_at(12, |settings, _| {
            settings.single_active_consumer.then_some(Json::Bool(true))
        }),
    key_rule("x-queue-type").allow_argument(ALL_KINDS, values::check_queue_type),
    key_rule("x-quorum-initial-group-size")
        .allow_argument(QUORUM, values::check_positive)
        .read_with(CLASSIC_AND_QUORUM, |settings, given| {
            settings.group_size = given.argument_number();
        })
        .show_at(20, |settings, kind| match kind {
            Kind::Classic | Kind::Quorum => settings.group_size.map(Json::from),
            Kind::Stream => None,
        }),
    key_rule("x-delivery-limit")
        .allow_argument(QUORUM, values::accept_any)
        .allow_in_policy(QUORUM, policy_values::is_integer, "delivery limit")
        .allow_in_operator_policy(stricter_limit)
        .read_with(QUORUM, |settings, given| {
            settings.delivery_limit = given.delivery_limit();
        })
        .show_at(9, |settings, _| settings.delivery_limit.map(Json::from)),
    key_rule("x-consumer-timeout")
        .allow_argument(QUORUM, values::check_non_negative)
        .allow_in_policy(
            ALL_KINDS,
            policy_values::is_non_negative,
            "consumer timeout",
        )
        .read_with(ALL_KINDS, |settings, given| {
            settings.consumer_timeout_ms = given.argument_or_policy_number();
        })
        .show_at(10, |settings, _| {
            settings.consumer_timeout_ms.map(Json::from)
        }),
    key_rule(DISCONNECTED_TIMEOUT_ARGUMENT)
        .allow_argument(QUORUM, values::check_non_negative)
        .allow_argument_with_message_groups()
        .allow_in_policy(
            ALL_KINDS,
            policy_values::is_non_negative,
            "consumer disconnected timeout",
        )
        .read_with(QUORUM, |settings, given| {
            settings.disconnected_timeout_ms = given.argument_or_policy_number();
        })
        .show_at(18, |settings, _| {
            settings.disconnected_timeout_ms.map(Json::from)
        }),
    key_rule("x-delayed-retry-type")
        .allow_argument(QUORUM, values::accept_any)
        .allow_in_policy(
            ALL_KINDS,
            policy_values::is_retry_type,
            "delayed retry type. Must be one of: all, failed, returned, disabled",
        )
        .allow_in_operator_policy(operator_wins)
        .read_with(QUORUM, |settings, given| {
            settings.delayed_retry = given.delayed_retry();
        })
        .show_at(17, show_delayed_retry_type),
    key_rule("x-delayed-retry-min")
        .allow_argument(QUORUM, values::accept_any)
        .allow_in_policy(
            ALL_KINDS,
            policy_values::is_positive,
            "delayed retry minimum delay. Must be a positive integer",
        )
        .allow_in_operator_policy(i64::max)
        .show_at(13, |settings, _| {
            settings.delayed_retry.map(|retry| retry.min_ms.into())
        }),
    key_rule("x-delayed-retry-max")
        .allow_argument(QUORUM, values::accept_any)
        .allow_in_policy(
            ALL_KINDS,
            policy_values::is_positive,
            "delayed retry maximum delay. Must be a positive integer",
        )
        .allow_in_operator_policy(i64::min)
        .show_at(14, |settings, _| {
            settings.delayed_retry.map(|retry| retry.max_ms.into())
        }),
    key_rule("x-max-age")
        .allow_argument(STREAM, values::check_max_age)
        .allow_in_policy(STREAM, policy_values::is_max_age, "max age")
        .read_with(STREAM, |settings, given| {
            settings.age_max_ms = given.age_max_ms();
        })
        .show_at(15, |settings, _| {
            settings
                .age_max_ms
                .map(|age_ms| format!("{}s", age_ms / 1_000).into())
        }),
    key_rule("x-stream-max-segment-size-bytes")
        .allow_argument(STREAM, values::check_non_negative)
        .allow_in_policy(STREAM, policy_values::is_segment_size, "segment size")
        .read_with(STREAM, |settings, given| {
            settings.segment_bytes = given.policy_or_argument_number();
        })
        .show_at(16, |settings, _| settings.segment_bytes.map(Json::from)),
    key_rule("x-stream-filter-size-bytes")
        .allow_argument(STREAM, values::check_non_negative)
        .allow_in_policy(
            ALL_KINDS,
            policy_values::is_filter_size,
            "filter size. Valid range is 16-255",
        ),
    key_rule("x-initial-cluster-size")
        .allow_argument(STREAM, values::check_positive)
        .allow_in_policy(STREAM, policy_values::is_non_negative, "cluster size")
        .read_with(STREAM, |settings, given| {
            settings.group_size = given.policy_or_argument_number();
        })
        .show_at(21, |settings, kind| match kind {
            Kind::Stream => settings.group_size.map(Json::from),
            Kind::Classic | Kind::Quorum => None,
        }),
    key_rule("x-message-deduplication")
        .allow_argument(CLASSIC_AND_QUORUM, values::check_boolean)
        .read_with(ALL_KINDS, |settings, given| {
            settings.deduplicates = given.is_argument_true();
        })
        .show_at(19, |settings, _| {
            settings.deduplicates.then_some(Json::Bool(true))
        }),
    key_rule(deduplication::CACHE_TTL_ARGUMENT)
        .since_version(version::MESSAGE_GROUPS)
        .allow_argument(CLASSIC_AND_QUORUM, |value, table| {
            values::check_deduplication_argument(deduplication::CACHE_TTL_ARGUMENT, value, table)
        })
        .read_with(CLASSIC_AND_QUORUM, |settings, given| {
            if settings.deduplicates {
                settings.key_cache = given.deduplication_cache();
            }
        })
        .show_at(24, |settings, _| {
            settings.key_cache.as_ref()?.ttl_ms.map(Json::from)
        }),
    key_rule(deduplication::CACHE_SIZE_ARGUMENT)
        .since_version(version::MESSAGE_GROUPS)
        .allow_argument(CLASSIC_AND_QUORUM, |value, table| {
            values::check_deduplication_argument(deduplication::CACHE_SIZE_ARGUMENT, value, table)
        })
        .show_at(25, |settings, _| {
            Some(settings.key_cache.as_ref()?.len_max.into())
        }),
    key_rule(deduplication::DEFAULT_KEY_HEADER)
        .since_version(version::MESSAGE_GROUPS)
        .allow_argument(CLASSIC_AND_QUORUM, |value, table| {
            values::check_deduplication_argument(deduplication::DEFAULT_KEY_HEADER, value, table)
        })
        .show_at(26, |settings, _| {
            Some(Json::from(&*settings.key_cache.as_ref()?.header))
        }),
    key_rule(values::GROUP_BY_ARGUMENT)
        .since_version(version::MESSAGE_GROUPS)
        .allow_argument(ALL_KINDS, values::check_group_by)
        .allow_in_policy(
            CLASSIC_AND_QUORUM,
            policy_values::is_message_group_key,
            "message group key. Must be one of: routing-key, header:NAME, correlation-id, user-id, \
             group-id",
        )
        .read_with(CLASSIC_AND_QUORUM, |settings, given| {
            settings.grouping = given.message_grouping();
            // The messages of an unreachable consumer hold up their message groups, so this timeout
            // also applies to a classic queue that has such groups.
            if settings.grouping.is_some() {
                settings.disconnected_timeout_ms = given
                    .for_key(DISCONNECTED_TIMEOUT_ARGUMENT)
                    .argument_or_policy_number();
            }
        })
        .show_at(27, |settings, _| {
            Some(settings.grouping.as_ref()?.by.to_string().into())
        }),
    key_rule(GROUP_CONCURRENCY_ARGUMENT)
        .since_version(version::MESSAGE_GROUPS)
        .allow_argument(ALL_KINDS, values::check_group_concurrency)
        .allow_in_policy(
            CLASSIC_AND_QUORUM,
            policy_values::is_non_negative,
            "message group concurrency. Must be a positive integer, or 0 for no limit",
        )
        .show_at(28, |settings, _| {
            Some(settings.grouping.as_ref()?.concurrency.into())
        }),
    key_rule(GROUP_FAIRNESS_ARGUMENT)
        .since_version(version::MESSAGE_GROUPS)
        .allow_argument(ALL_KINDS, values::check_group_fairness)
        .allow_in_policy(
            CLASSIC_AND_QUORUM,
            policy_values::is_group_fairness,
            "message group fairness. Must be one of: jobs, workers",
        )
        .show_at(40, |settings, _| {
            Some(settings.grouping.as_ref()?.fairness.name().into())
        }),
    key_rule(GROUP_LENGTH_ARGUMENT)
        .since_version(version::MESSAGE_GROUPS)
        .allow_argument(ALL_KINDS, values::check_group_length)
        .allow_in_policy(
            CLASSIC_AND_QUORUM,
            policy_values::is_non_negative,
            "message group length limit. Must be a non-negative integer",
        )
        .show_at(41, |settings, _| {
            settings.message_group_len_max().map(Json::from)
        }),
    key_rule("x-delivery-rate")
        .since_version(version::RATE_LIMITS)
        .allow_argument(ALL_KINDS, values::check_rate)
        .allow_in_policy(
            CLASSIC_AND_QUORUM,
            policy_values::is_rate,
            "delivery rate. Must be a text such as 50/s, 100/m or 1000/h",
        )
        .read_with(CLASSIC_AND_QUORUM, |settings, given| {
            settings.delivery_rate = given.lower_rate();
        })
        .show_at(50, |settings, _| {
            Some(settings.delivery_rate?.to_string().into())
        }),
    key_rule(GROUP_RATE_ARGUMENT)
        .since_version(version::RATE_LIMITS)
        .allow_argument(ALL_KINDS, values::check_group_rate)
        .allow_in_policy(
            CLASSIC_AND_QUORUM,
            policy_values::is_rate,
            "message group rate. Must be a text such as 50/s, 100/m or 1000/h",
        )
        .show_at(51, |settings, _| {
            Some(settings.message_group_rate()?.to_string().into())
        }),
    key_rule("x-queue-leader-locator")
        .allow_argument(ALL_KINDS, values::check_leader_locator)
        .allow_in_policy(
            ALL_KINDS,
            policy_values::is_leader_locator,
            "queue leader locator value",
        )
        .read_with(ALL_KINDS, |settings, given| {
            settings.leader_locator = given.leader_locator();
        })
        .show_at(22, show_leader_locator),
    key_rule("x-queue-master-locator")
        .allow_argument(CLASSIC, values::accept_any)
        .allow_in_policy(
            CLASSIC,
            policy_values::is_short_string,
            "queue master locator value",
        ),
    key_rule("alternate-exchange").allow_in_policy(
        ALL_KINDS,
        policy_values::is_short_string,
        "alternate exchange name",
    ),
    key_rule("federation-upstream").allow_in_policy(
        ALL_KINDS,
        policy_values::is_short_string,
        "federation upstream name",
    ),
    key_rule("federation-upstream-pattern").allow_in_policy(
        ALL_KINDS,
        policy_values::is_short_string,
        "federation upstream name pattern",
    ),
    key_rule("federation-upstream-set").allow_in_policy(
        ALL_KINDS,
        policy_values::is_short_string,
        "federation upstream set name",
    ),
    key_rule("filter-field-names").allow_in_policy(
        QUORUM_AND_STREAM,
        policy_values::accept_any,
        "list of filter fields",
    ),
    key_rule("ha-mode")
        .allow_in_policy(CLASSIC, policy_values::is_short_string, "ha-mode")
        .allow_in_operator_policy(operator_wins),
    key_rule("ha-params")
        .allow_in_policy(CLASSIC, policy_values::accept_any, "ha-params")
        .allow_in_operator_policy(operator_wins),
    key_rule("ha-promote-on-failure").allow_in_policy(
        CLASSIC,
        policy_values::is_short_string,
        "ha-promote-on-failure",
    ),
    key_rule("ha-promote-on-shutdown").allow_in_policy(
        CLASSIC,
        policy_values::is_short_string,
        "ha-promote-on-shutdown",
    ),
    key_rule("ha-sync-batch-size").allow_in_policy(
        ALL_KINDS,
        policy_values::is_non_negative,
        "ha-sync-batch-size",
    ),
    key_rule("ha-sync-mode")
        .allow_in_policy(CLASSIC, policy_values::is_short_string, "ha-sync-mode")
        .allow_in_operator_policy(operator_wins),
    key_rule("routing-key").allow_in_policy(
        ALL_KINDS,
        policy_values::is_short_string,
        "routing key",
    ),
    key_rule("shards-per-node").allow_in_policy(
        ALL_KINDS,
        policy_values::is_positive,
        "number of shards",
    ),
    key_rule("target-group-size")
        .allow_in_policy(QUORUM, policy_values::is_positive, "qq target count value")
        .allow_in_operator_policy(i64::max)
        .read_with(QUORUM, |settings, given| {
            let argument = given
                .for_key("x-quorum-target-group-size")
                .argument_number();
            settings.target_group_size = given.policy_number().max(argument);
        })
        .show_at(23, |settings, _| settings.target_group_size.map(Json::from)),
];

const DISCONNECTED_TIMEOUT_ARGUMENT: &str = "x-consumer-disconnected-timeout";
const GROUP_CONCURRENCY_ARGUMENT: &str = "x-message-group-concurrency";
const GROUP_FAIRNESS_ARGUMENT: &str = "x-message-group-fairness";
const GROUP_LENGTH_ARGUMENT: &str = "x-message-group-max-length";
const GROUP_RATE_ARGUMENT: &str = "x-message-group-rate";
/// The default delivery limit of quorum queues.
const DELIVERY_LIMIT_DEFAULT: u32 = 20;

/// A set of queue types.
type QueueKinds = &'static [Kind];
const CLASSIC: QueueKinds = &[Kind::Classic];
const QUORUM: QueueKinds = &[Kind::Quorum];
const STREAM: QueueKinds = &[Kind::Stream];
const CLASSIC_AND_QUORUM: QueueKinds = &[Kind::Classic, Kind::Quorum];
const QUORUM_AND_STREAM: QueueKinds = &[Kind::Quorum, Kind::Stream];
const ALL_KINDS: QueueKinds = &[Kind::Classic, Kind::Quorum, Kind::Stream];

/// Checks the value of one queue argument. The second parameter is the table of all the queue's
/// arguments.
type ArgumentCheck = fn(&Value, &Table) -> Result<(), InvalidValue>;
/// Merges the numbers that a user policy and an operator policy give for one key.
type OperatorMerge = fn(i64, i64) -> i64;
/// Fills in a queue's setting from the values that its arguments and policies give for one key.
type SettingReader = fn(&mut Arguments, ConfiguredValues<'_>);
/// Returns a setting's effective value for a queue of the given type; `None` if the setting is not
/// in effect.
type SettingFormatter = fn(&Arguments, Kind) -> Option<Json>;

/// The rules for one queue argument or policy key: where it is allowed, how it is checked, and what
/// it sets.
#[derive(Clone, Copy)]
pub(super) struct KeyRule {
    /// The key's name. An argument's name begins with `x-`, and its policy key is the name without
    /// that prefix.
    pub(super) name: &'static str,
    /// The format version that introduced the key. With an older version the key has no effect.
    pub(super) since_version: u16,
    argument_rule: Option<(QueueKinds, ArgumentCheck)>,
    /// Whether a queue of any type accepts the argument together with `x-message-group-by`.
    is_allowed_with_message_groups: bool,
    policy_rule: Option<PolicyRule>,
    operator_merge: Option<OperatorMerge>,
    setting_reader: Option<(QueueKinds, SettingReader)>,
    setting_formatter: Option<(u8, SettingFormatter)>,
}

/// Where a policy key is allowed, and which values it may have.
#[derive(Clone, Copy)]
pub(crate) struct PolicyRule {
    /// The queue types that support the key. Queues of other types ignore the whole policy if it
    /// has this key.
    pub(crate) kinds: QueueKinds,
    pub(crate) is_valid: fn(&Json) -> bool,
    /// The name of the value in error texts, such as "overflow value".
    pub(crate) name_in_errors: &'static str,
}

/// Starts building the rule for the key `name`. Until further methods are called on the rule, the
/// key is allowed nowhere and has no effect.
const fn key_rule(name: &'static str) -> KeyRule {
    KeyRule {
        name,
        since_version: version::OLDEST_SUPPORTED,
        argument_rule: None,
        is_allowed_with_message_groups: false,
        policy_rule: None,
        operator_merge: None,
        setting_reader: None,
        setting_formatter: None,
    }
}

impl KeyRule {
    /// Sets the format version that introduced the key. With an older version the key has no
    /// effect.
    const fn since_version(mut self, version: u16) -> Self {
        self.since_version = version;
        self
    }

    /// Allows the key as an argument for these queue types, validated by `check`. Other types
    /// refuse it.
    const fn allow_argument(mut self, kinds: QueueKinds, check: ArgumentCheck) -> Self {
        self.argument_rule = Some((kinds, check));
        self
    }

    /// Allows the argument for other queue types too, if they are declared with message groups.
    const fn allow_argument_with_message_groups(mut self) -> Self {
        self.is_allowed_with_message_groups = true;
        self
    }

    /// Allows the key in user policies for these queue types, with the values that `is_valid`
    /// accepts.
    const fn allow_in_policy(
        mut self,
        kinds: QueueKinds,
        is_valid: fn(&Json) -> bool,
        name_in_errors: &'static str,
    ) -> Self {
        self.policy_rule = Some(PolicyRule {
            kinds,
            is_valid,
            name_in_errors,
        });
        self
    }

    /// Allows the key in operator policies too. `merge` combines the user's and the operator's
    /// value.
    const fn allow_in_operator_policy(mut self, merge: OperatorMerge) -> Self {
        self.operator_merge = Some(merge);
        self
    }

    /// Registers `read`, which turns the value into a setting for these queue types. It also runs
    /// if no value is given.
    const fn read_with(mut self, kinds: QueueKinds, read: SettingReader) -> Self {
        self.setting_reader = Some((kinds, read));
        self
    }

    /// Registers `show`, which formats the setting's value for operators. Settings are listed by
    /// ascending `position`. Every key that is read needs a formatter. The position is separate
    /// from the order of the table's rows, because that order decides which invalid argument is
    /// reported.
    const fn show_at(mut self, position: u8, show: SettingFormatter) -> Self {
        self.setting_formatter = Some((position, show));
        self
    }

    /// The function that validates this argument; `None` if a queue of type `kind` with these
    /// `arguments` does not accept it.
    pub(super) fn argument_check(&self, kind: Kind, arguments: &Table) -> Option<ArgumentCheck> {
        let (kinds, check) = self.argument_rule?;
        let is_allowed = kinds.contains(&kind)
            || (self.is_allowed_with_message_groups
                && arguments.contains(values::GROUP_BY_ARGUMENT));
        is_allowed.then_some(check)
    }

    /// Whether the key is an argument that only queues of other types accept.
    pub(super) fn is_only_for_other_kinds(&self, kind: Kind, arguments: &Table) -> bool {
        self.argument_rule.is_some() && self.argument_check(kind, arguments).is_none()
    }
}

/// The policy key that corresponds to the argument `name`.
fn policy_key(name: &str) -> &str {
    name.strip_prefix("x-").unwrap_or(name)
}

/// The row of [`KEY_RULES`] for a policy key.
fn find_by_policy_key(key: &str) -> Option<&'static KeyRule> {
    KEY_RULES.iter().find(|row| policy_key(row.name) == key)
}

/// The validation rule for a policy key; `None` if policies may not have this key.
pub(crate) fn policy_rule(key: &str) -> Option<PolicyRule> {
    find_by_policy_key(key)?.policy_rule
}

/// The format version that a policy with this key needs.
pub(crate) fn policy_key_format_version(key: &str) -> u16 {
    find_by_policy_key(key).map_or(version::OLDEST_SUPPORTED, |row| row.since_version)
}

/// The function that merges a user's and an operator's value; `None` if operator policies may not
/// have this key.
pub(crate) fn operator_merge(key: &str) -> Option<OperatorMerge> {
    find_by_policy_key(key)?.operator_merge
}

/// The [`OperatorMerge`] for keys whose value in an operator policy always overrides the user's.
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
    pub fn from_table(kind: Kind, arguments: &Table) -> Self {
        Self::merged_with_policies(
            kind,
            arguments,
            &PolicyDefinition::new(),
            version::OLDEST_SUPPORTED,
        )
    }

    /// Parses a queue's arguments and merges them with the `definition` of its policies. Ignores
    /// malformed values, and the keys that the format `version` lacks.
    pub(crate) fn merged_with_policies(
        kind: Kind,
        arguments: &Table,
        definition: &PolicyDefinition,
        version: u16,
    ) -> Self {
        let mut settings = Self::default();
        for row in KEY_RULES {
            if let Some((kinds, read)) = row.setting_reader
                && kinds.contains(&kind)
                && row.since_version <= version
            {
                let given = ConfiguredValues {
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
    pub fn effective_settings(&self, kind: Kind) -> Vec<(&'static str, Json)> {
        let mut by_position = BTreeMap::new();
        for row in KEY_RULES {
            if let Some((position, show)) = row.setting_formatter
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
struct ConfiguredValues<'a> {
    name: &'static str,
    kind: Kind,
    arguments: &'a Table,
    definition: &'a PolicyDefinition,
}

impl<'a> ConfiguredValues<'a> {
    /// The values that the same queue is given for another key.
    fn for_key(self, name: &'static str) -> Self {
        Self { name, ..self }
    }

    /// The argument's number; `None` if it is absent, no integer, or does not fit into `T`.
    fn argument_number<T: TryFrom<i128>>(self) -> Option<T> {
        let number = values::as_integer(self.arguments.get(self.name)?)?;
        T::try_from(number).ok()
    }

    /// The policies' number; `None` if it is absent, no integer, or does not fit into `T`.
    fn policy_number<T: TryFrom<i128>>(self) -> Option<T> {
        let number = self.definition.get(policy_key(self.name))?.as_number()?;
        T::try_from(number.as_i128()?).ok()
    }

    fn argument_or_policy_number(self) -> Option<u64> {
        self.argument_number().or_else(|| self.policy_number())
    }

    fn policy_or_argument_number<T: TryFrom<i128>>(self) -> Option<T> {
        self.policy_number().or_else(|| self.argument_number())
    }

    /// The lower of the argument's and the policies' number, or the only one that is given.
    fn lower_number(self) -> Option<u64> {
        let numbers: [Option<u64>; 2] = [self.argument_number(), self.policy_number()];
        numbers.into_iter().flatten().min()
    }

    /// The lower of the argument's and the policies' rate, or the only one that is given.
    fn lower_rate(self) -> Option<Rate> {
        let texts = [
            values::text_argument(self.arguments, self.name),
            self.policy_text(),
        ];
        texts
            .into_iter()
            .filter_map(|text| text?.parse::<Rate>().ok())
            .max_by_key(|rate| rate.interval_ns())
    }

    fn policy_text(self) -> Option<&'a str> {
        self.definition.get(policy_key(self.name))?.as_str()
    }

    /// The argument's text, or else the policy's.
    fn argument_or_policy_text(self) -> Option<&'a str> {
        values::text_argument(self.arguments, self.name).or_else(|| self.policy_text())
    }

    /// Whether the argument is the boolean `true`. Policies are not consulted.
    fn is_argument_true(self) -> bool {
        matches!(self.arguments.get(self.name), Some(Value::Bool(true)))
    }

    /// The configured text as a routing key; `None` if it is absent or too long.
    fn routing_key(self) -> Option<RoutingKey> {
        self.argument_or_policy_text()
            .filter(|key| key.len() <= LEN_MAX)
            .map(RoutingKey::from)
    }

    fn dead_letter_strategy(self) -> DeadLetterStrategy {
        match self.argument_or_policy_text() {
            Some("at-least-once") => DeadLetterStrategy::AtLeastOnce,
            _ => DeadLetterStrategy::AtMostOnce,
        }
    }

    /// The queue's size limit in bytes: the lower of the argument's and the policies' value. For a
    /// stream, the policies' value overrides the argument.
    fn bytes_max(self) -> Option<u64> {
        match self.kind {
            Kind::Classic | Kind::Quorum => self.lower_number(),
            Kind::Stream => self.policy_or_argument_number(),
        }
    }

    /// The queue's overflow mode. The policy overrides the argument only in quorum queues. A mode
    /// that the queue type does not support gives the default.
    fn overflow(self) -> Overflow {
        let mode = match self.kind {
            Kind::Quorum => self
                .policy_text()
                .or_else(|| self.argument_or_policy_text()),
            Kind::Classic | Kind::Stream => self.argument_or_policy_text(),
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
        let limits: [Option<i64>; 2] = [self.argument_number(), self.policy_number()];
        match limits.into_iter().flatten().reduce(stricter_limit) {
            None => Some(DELIVERY_LIMIT_DEFAULT),
            Some(limit) if limit < 0 => None,
            Some(limit) => Some(u32::try_from(limit).unwrap_or(u32::MAX)),
        }
    }

    /// The delayed-retry settings; `None` unless both the type and the minimum delay are set. The
    /// maximum defaults to the minimum.
    fn delayed_retry(self) -> Option<DelayedRetry> {
        let retry_type = self.argument_or_policy_text()?;
        let failed = matches!(retry_type, "all" | "failed");
        let returned = matches!(retry_type, "all" | "returned");
        if !failed && !returned {
            return None;
        }

        let delay_ms = |name: &'static str| self.for_key(name).argument_or_policy_number();
        let min_ms = delay_ms("x-delayed-retry-min").filter(|min_ms| *min_ms > 0)?;
        Some(DelayedRetry {
            failed,
            returned,
            min_ms,
            max_ms: delay_ms("x-delayed-retry-max").unwrap_or(min_ms),
        })
    }

    /// The queue's cache for de-duplication keys; `None` unless its arguments give the keys a TTL.
    fn deduplication_cache(self) -> Option<Box<KeyCacheSettings>> {
        let cache = KeyCacheSettings::from_arguments(self.arguments);
        cache.ttl_ms.is_some().then(|| Box::new(cache))
    }

    /// How the queue forms message groups; `None` if it does not. An invalid argument, which an
    /// older release accepted and ignored, does not hide the policy's value.
    fn message_grouping(self) -> Option<Box<MessageGroupSettings>> {
        let parse = |text: &str| text.parse().ok();
        let by = self
            .argument_or_policy_text()
            .and_then(parse)
            .or_else(|| self.policy_text().and_then(parse))?;
        let concurrency = self
            .for_key(GROUP_CONCURRENCY_ARGUMENT)
            .argument_or_policy_number()
            .unwrap_or(1);
        let fairness = match self
            .for_key(GROUP_FAIRNESS_ARGUMENT)
            .argument_or_policy_text()
        {
            Some("workers") => Fairness::Workers,
            _ => Fairness::Jobs,
        };
        Some(Box::new(MessageGroupSettings {
            by,
            concurrency: concurrency.try_into().unwrap_or(u32::MAX),
            fairness,
            len_max: self.for_key(GROUP_LENGTH_ARGUMENT).lower_number(),
            rate: self.for_key(GROUP_RATE_ARGUMENT).lower_rate(),
        }))
    }

    /// A stream's maximum age, for which the policies override the argument.
    fn age_max_ms(self) -> Option<u64> {
        self.policy_text()
            .or_else(|| self.argument_or_policy_text())
            .and_then(values::parse_age_ms)
    }

    /// The leader locator. All names but `client-local` mean `balanced`.
    fn leader_locator(self) -> Option<LeaderLocator> {
        Some(match self.argument_or_policy_text()? {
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
    use warren_testkit::cases::table;

    #[test]
    fn every_key_that_is_read_is_shown() {
        for row in KEY_RULES.iter().filter(|row| row.setting_reader.is_some()) {
            assert!(
                row.setting_formatter.is_some(),
                "the row of {} needs `show`",
                row.name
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
        let effective =
            Arguments::from_table(Kind::Quorum, &arguments).effective_settings(Kind::Quorum);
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
