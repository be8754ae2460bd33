//! Random steps of sessions and random queue settings, for the property tests.

use proptest::prelude::*;
use warren_model::message::group_key::GroupBy;
use warren_proto::record::MessageOrigin;

use super::*;
use crate::queue_settings::Fairness;

/// One step of a test: a session's action, or an event that affects the session or the queue.
/// Numeric fields select among existing items, such as the unacked messages.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Publish {
        messages: u8,
        body: u8,
        options: Options,
    },
    Settle {
        outcome: Outcome,
        picks: Vec<u8>,
        stale: bool,
    },
    Attach {
        number: u32,
        prefetch: u32,
        priority: i64,
        no_ack: bool,
        exclusive: bool,
        timeout_ms: u64,
        allowance: Option<u32>,
    },
    Allow {
        number: u32,
        allowance: Option<u32>,
    },
    Cancel {
        number: u32,
        requeue: bool,
    },
    Get {
        no_ack: bool,
    },
    Purge,
    Stat,
    Delete {
        if_unused: bool,
        if_empty: bool,
    },
    Credit {
        number: u32,
        written: u64,
    },
    /// Sends all commands that were not sent yet, preceded by up to `repeat` commands that were.
    Send {
        repeat: u8,
    },
    /// Sends a few earlier commands again.
    SendOld {
        from: u8,
        len: u8,
    },
    /// Causes a sequence gap: sends all unsent commands except the first, which stays unsent.
    SendGap,
    SessionDown(SessionEnd),
    NodeUnreachable {
        incarnation: u64,
    },
    NodeDown {
        incarnation: u64,
    },
    Resync {
        next: u64,
    },
    Snapshot,
    RepliesReceived {
        less: u64,
    },
    /// An entry with a tick, after some time.
    Tick {
        wait_ms: u64,
    },
    /// Dead letters were delivered: `len` of them, starting `skip` after the first undelivered one.
    DeadLettersDelivered {
        skip: u64,
        len: u32,
    },
    /// Applies new settings. Their version is the previous version plus `later`, so 0 repeats the
    /// previous version.
    Configure {
        later: u64,
        config: Box<Config>,
    },
}

/// The optional attributes of a message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Options {
    pub(super) ttl_ms: Option<u64>,
    pub(super) priority: Option<u8>,
    pub(super) origin: Option<MessageOrigin>,
    pub(super) key: Option<u8>,
    /// The number of the message whose mark it has, if it has a key.
    pub(super) retry_of: Option<u64>,
    pub(super) routing_key: &'static str,
}

impl Options {
    /// The message's encoded properties.
    pub(super) fn properties(&self) -> bytes::Bytes {
        let published = keyed_properties(self.key);
        match (self.key, self.retry_of) {
            (Some(_), Some(number)) => {
                crate::script::delivered_properties(&published, "here", number)
            }
            _ => published,
        }
    }
}

fn options() -> impl Strategy<Value = Options> {
    use proptest::option::weighted;
    let origin = (7..9u64, 1..30u64).prop_map(|(source_group, message_number)| MessageOrigin {
        source_group,
        message_number,
        resend_low_watermark: message_number.saturating_sub(6),
    });
    (
        weighted(0.25, 0..6_000u64),
        weighted(0.3, prop_oneof![0..8u8, 28..40u8]),
        weighted(0.1, origin),
        weighted(0.3, 0..6u8),
        weighted(0.4, 1..3u64),
        proptest::sample::select(&["", "a", "b", "c"][..]),
    )
        .prop_map(
            |(ttl_ms, priority, origin, key, retry_of, routing_key)| Options {
                ttl_ms,
                priority,
                origin,
                key,
                retry_of,
                routing_key,
            },
        )
}

/// Generates an allowance with probability `chance`, otherwise `None`.
fn allowance(chance: f64) -> impl Strategy<Value = Option<u32>> {
    proptest::option::weighted(chance, 0..4u32)
}

fn step() -> impl Strategy<Value = Step> {
    let outcome = prop_oneof![
        3 => Just(Outcome::Ack), 1 => Just(Outcome::Discard), 2 => Just(Outcome::Reject), 2 => Just(Outcome::Release),
        1 => Just(Outcome::Abandon)
    ];
    let picks = proptest::collection::vec(any::<u8>(), 1..8);
    prop_oneof![
        10 => (1..5u8, any::<u8>(), options())
            .prop_map(|(messages, body, options)| Step::Publish { messages, body, options }),
        14 => (outcome, picks, proptest::bool::weighted(0.1))
            .prop_map(|(outcome, picks, stale)| Step::Settle { outcome, picks, stale }),
        4 => (
            (0..5u32, 0..4u32, -1..2i64), any::<bool>(), proptest::bool::weighted(0.15), 0..6_000u64, allowance(0.3)
        ).prop_map(|((number, prefetch, priority), no_ack, exclusive, timeout_ms, allowance)| {
            let timeout_ms = timeout_ms.saturating_sub(2_000);
            Step::Attach { number, prefetch, priority, no_ack, exclusive, timeout_ms, allowance }
        }),
        3 => (0..5u32, allowance(0.8)).prop_map(|(number, allowance)| Step::Allow { number, allowance }),
        2 => (0..5u32, any::<bool>()).prop_map(|(number, requeue)| Step::Cancel { number, requeue }),
        3 => any::<bool>().prop_map(|no_ack| Step::Get { no_ack }),
        1 => Just(Step::Purge),
        1 => Just(Step::Stat),
        1 => any::<bool>().prop_map(|if_empty| Step::Delete { if_unused: true, if_empty }),
        2 => (0..5u32, 0..40u64).prop_map(|(number, written)| Step::Credit { number, written }),
        24 => (0..4u8).prop_map(|repeat| Step::Send { repeat }),
        2 => (any::<u8>(), 1..4u8).prop_map(|(from, len)| Step::SendOld { from, len }),
        1 => Just(Step::SendGap),
        1 => prop_oneof![Just(SessionEnd::Unknown), Just(SessionEnd::Closed)].prop_map(Step::SessionDown),
        3 => Just(Step::SessionDown(SessionEnd::Crashed)),
        1 => (0..3u64).prop_map(|incarnation| Step::NodeDown { incarnation }),
        1 => (0..3u64).prop_map(|incarnation| Step::NodeUnreachable { incarnation }),
        2 => (0..8u64).prop_map(|next| Step::Resync { next }),
        2 => Just(Step::Snapshot),
        2 => (0..9u64).prop_map(|less| Step::RepliesReceived { less }),
        2 => (0..3_000u64).prop_map(|wait_ms| Step::Tick { wait_ms }),
        2 => (0..3u64, 1..5u32).prop_map(|(skip, len)| Step::DeadLettersDelivered { skip, len }),
        2 => (0..3u64, config(), proptest::bool::weighted(0.2)).prop_map(|(later, config, is_paused)| Step::Configure { later, config: Box::new(Config { is_paused, ..config }) }),
    ]
}

/// Sometimes a rate that the tests' entries, 300 ms apart, can exceed.
fn rate() -> impl Strategy<Value = Option<Rate>> {
    let texts = proptest::sample::select(&["20/m", "1/s", "7/s", "15/s", "30/s"][..]);
    proptest::option::weighted(0.25, texts.prop_map(|text| text.parse().expect("a rate")))
}

pub(super) fn config() -> impl Strategy<Value = Config> {
    (config_without_rates(), rate(), rate()).prop_map(|(mut config, delivery_rate, key_rate)| {
        config.settings.delivery_rate = delivery_rate;
        if let Some(grouping) = &mut config.settings.grouping {
            grouping.rate = key_rate;
        }
        config
    })
}

fn config_without_rates() -> impl Strategy<Value = Config> {
    use proptest::option::weighted;
    let overflow = prop_oneof![
        Just(Overflow::DropHead),
        Just(Overflow::RejectPublish),
        Just(Overflow::RejectPublishDlx)
    ];
    let kind = prop_oneof![Just(Kind::Classic), Just(Kind::Quorum)];
    let first = (
        kind,
        proptest::option::of(0..3u32),
        proptest::bool::weighted(0.2),
        weighted(0.3, 0..6_000u64),
        weighted(0.2, 2_000..9_000u64),
        weighted(0.3, 0..8u64),
    );
    let second = (
        weighted(0.3, 0..200u64),
        overflow,
        any::<bool>(),
        proptest::bool::weighted(0.3),
        weighted(0.5, 0..9u8),
        weighted(
            0.4,
            (any::<bool>(), any::<bool>(), 1..4_000u64, 1..8_000u64),
        ),
        any::<bool>(),
    );
    // No message has a correlation id.
    let by = prop_oneof![5 => Just(GroupBy::RoutingKey), 1 => Just(GroupBy::CorrelationId)];
    let fairness = prop_oneof![Just(Fairness::Jobs), Just(Fairness::Workers)];
    let grouping = weighted(
        0.5,
        (
            by,
            prop_oneof![Just(1), 0..4u32],
            fairness,
            weighted(0.3, 0..6u64),
        )
            .prop_map(|(by, concurrency, fairness, len_max)| {
                Box::new(MessageGroupSettings {
                    fairness,
                    len_max,
                    ..MessageGroupSettings::new(by, concurrency)
                })
            }),
    );
    (first, second, grouping).prop_map(|(first, second, grouping)| {
        let (kind, delivery_limit, auto_delete, message_ttl_ms, expires_ms, len_max) = first;
        let (
            bytes_max,
            overflow,
            dead_letters,
            single_active_consumer,
            priority_max,
            delayed_retry,
            deduplicates,
        ) = second;
        Config {
            internal_limits: Default::default(),
            is_paused: false,
            kind,
            auto_delete,
            settings: Arguments {
                delivery_limit,
                message_ttl_ms,
                expires_ms,
                len_max,
                bytes_max,
                overflow,
                dead_letter_exchange: dead_letters.then(|| "dead".into()),
                single_active_consumer,
                priority_max,
                deduplicates,
                mark_scope: Some(crate::script::scope("here")),
                grouping,
                delayed_retry: delayed_retry.map(|(failed, returned, min_ms, max_ms)| {
                    DelayedRetry {
                        failed,
                        returned,
                        min_ms,
                        max_ms,
                    }
                }),
                ..Arguments::default()
            },
        }
    })
}

/// Settings of a queue without optional features.
pub(super) fn plain() -> impl Strategy<Value = Config> {
    (proptest::option::of(0..3u32), proptest::bool::weighted(0.2)).prop_map(
        |(delivery_limit, auto_delete)| Config {
            internal_limits: Default::default(),
            is_paused: false,
            kind: Kind::Quorum,
            auto_delete,
            settings: Arguments {
                delivery_limit,
                ..Arguments::default()
            },
        },
    )
}

/// Steps in which workers crash again and again with the same messages, and seldom settle them.
pub(super) fn crashing_steps(len: usize) -> impl Strategy<Value = Vec<(usize, Step)>> {
    let attach = (1..3u32, 0..12u32).prop_map(|(number, prefetch)| Step::Attach {
        number,
        prefetch,
        priority: 0,
        no_ack: false,
        exclusive: false,
        timeout_ms: 0,
        allowance: None,
    });
    let step = prop_oneof![
        6 => step(),
        1 => (5..20u8, options()).prop_map(|(messages, options)| Step::Publish { messages, body: 1, options }),
        3 => attach,
        4 => Just(Step::Send { repeat: 0 }),
        2 => Just(Step::SessionDown(SessionEnd::Crashed)),
        2 => (0..4_000u64).prop_map(|wait_ms| Step::Tick { wait_ms }),
    ];
    proptest::collection::vec((0..2usize, step), 1..len)
}

pub(super) fn steps(len: usize) -> impl Strategy<Value = Vec<(usize, Step)>> {
    proptest::collection::vec((0..4usize, step()), 1..len)
}
