//! The queues of the feature workload: each seed combines their features anew.
//!
//! ```text
//!   publishers ──▶ queue ── dead letters ──▶ amq.topic ──▶ the next queue, which may be an earlier one
//!        │           ▲                           │
//!        └──▶ delayed exchange ──────────────────┴───────▶ the audit queue
//! ```
//!
//! The audit queue has no limits and gets a copy of all that the broker forwards. So clients see
//! the whole path of each message. `client/features.rs` has the clients, `world/features.rs` the
//! operator, and `ledger.rs` the rules.

use serde_json::{Value as Json, json};
use warren_codec::amqp091::{Method, Table, Value};

use super::checker::MessageId;
use super::client::{short, text};
use super::random::Random;

pub(crate) const AUDIT: &str = "audit";
pub(crate) const DELAYED: &str = "delayed";
/// The headers with a message's [`group_keys`], and that with the key that it shares with its twin.
pub(crate) const KEYS: [&str; 2] = ["account", "tenant"];
pub(crate) const TWINS: &str = "twins";
const DEAD_LETTERS: &str = "amq.topic";

/// A queue, and how clients use it.
#[derive(Clone, Debug)]
pub(crate) struct QueuePlan {
    pub(crate) kind: Kind,
    pub(crate) auto_delete: bool,
    pub(crate) has_priorities: bool,
    pub(crate) has_single_consumer: bool,
    pub(crate) deduplicates: bool,
    /// Whether it remembers the keys of [twins](crate::ledger::twin) for longer than the run lasts.
    pub(crate) remembers: bool,
    /// A single element is declared as arguments. Several are policies, between which the operator
    /// switches.
    pub(crate) settings: Vec<Settings>,
    /// Its consumers before the drain phase.
    pub(crate) consumers: u64,
    /// Whether its workers stay for long, and keep some messages unsettled all that time, as Celery
    /// does with tasks that are not due yet.
    pub(crate) workers_park: bool,
    /// Whether its workers crash at each [poison](is_poison), and never fail another message.
    pub(crate) has_poisons: bool,
    pub(crate) is_purged: bool,
    pub(crate) deletion: Option<Deletion>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Classic,
    Quorum,
    Transient,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deletion {
    Always,
    IfEmpty,
    IfUnused,
}

/// What arguments or a policy set. The default is a cleared policy.
#[derive(Clone, Debug, Default)]
pub(crate) struct Settings {
    /// The key and the value of a length limit.
    limit: Option<(&'static str, u64)>,
    overflow: Option<&'static str>,
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) expires_ms: Option<u64>,
    pub(crate) delivery_limit: Option<u64>,
    retry: Option<&'static str>,
    pub(crate) dead_letters: DeadLetters,
    pub(crate) at_least_once: bool,
    /// The header with the key of the message groups, and their concurrency.
    grouping: Option<(&'static str, u64)>,
    rate: Option<RateLimit>,
    /// Whether the message groups have the fairness `workers`.
    shares_workers: bool,
    group_len_max: Option<u64>,
}

/// A limit for the deliveries in a second.
#[derive(Clone, Copy, Debug)]
enum RateLimit {
    Queue(u64),
    EachKey(u64),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DeadLetters {
    #[default]
    Dropped,
    /// The dead-letter exchange does not exist.
    Unroutable,
    /// They go to the audit queue, and to the queue with this index if there is one.
    To(usize),
}

/// One of the choices in one of `odds` cases.
pub(crate) fn sometimes<T: Copy>(random: &mut Random, odds: u64, choices: &[T]) -> Option<T> {
    (random.below(odds) == 0).then(|| *random.pick(choices))
}

/// A message's values for the headers [`KEYS`]. 0 means that it lacks the header.
pub(crate) fn group_keys(id: MessageId) -> [u64; 2] {
    [id.number * 2 / 3 % 9, id.publisher]
}

/// A message's value for one of the headers [`KEYS`].
fn group_key(id: MessageId, header: &str) -> u64 {
    let position = KEYS.iter().position(|known| *known == header);
    group_keys(id)[position.expect("one of the keys")]
}

/// Whether this message crashes each worker of a queue that [has poisons](QueuePlan::has_poisons).
pub(crate) fn is_poison(id: MessageId) -> bool {
    [20, 150, 151].contains(&id.number)
}

pub(crate) fn queue_name(queue: usize) -> String {
    format!("feature-{queue}")
}

pub(crate) fn queue_index(name: &str) -> Option<usize> {
    name.strip_prefix("feature-")?.parse().ok()
}

impl QueuePlan {
    pub(crate) fn draw_all(random: &mut Random) -> Vec<Self> {
        let queues = random.from(1, 4);
        (0..queues).map(|_| Self::draw(random, queues)).collect()
    }

    fn draw(random: &mut Random, queues: u64) -> Self {
        let kind = *random.pick(&[
            Kind::Classic,
            Kind::Classic,
            Kind::Quorum,
            Kind::Quorum,
            Kind::Transient,
        ]);
        let mut settings = Vec::from_iter(
            (0..*random.pick(&[1, 1, 1, 2, 3])).map(|_| Settings::draw(random, kind, queues)),
        );
        if random.below(5) == 0 {
            settings.push(Settings::default());
        }
        Self {
            kind,
            auto_delete: kind != Kind::Quorum && random.below(4) == 0,
            has_priorities: kind == Kind::Quorum || random.below(3) == 0,
            has_single_consumer: random.below(4) == 0,
            deduplicates: random.below(6) == 0,
            remembers: false,
            settings,
            consumers: random.below(3),
            workers_park: false,
            has_poisons: false,
            is_purged: random.below(5) == 0,
            deletion: sometimes(
                random,
                3,
                &[Deletion::Always, Deletion::IfEmpty, Deletion::IfUnused],
            ),
        }
    }

    /// Adds what the first release does not have.
    pub(crate) fn draw_newer(&mut self, random: &mut Random) {
        self.remembers = random.below(5) == 0;
        let strict = [Some((KEYS[0], 1))];
        let mixed = [
            None,
            strict[0],
            Some((KEYS[0], 0)),
            Some((KEYS[0], 2)),
            Some((KEYS[1], 1)),
        ];
        let choices = *random.pick(&[&[None][..], &[None], &strict, &strict, &mixed[1..4], &mixed]);
        self.settings
            .iter_mut()
            .for_each(|settings| settings.grouping = *random.pick(choices));
    }

    /// Adds rate limits, which hold bursts back and still let the queue drain in time.
    pub(crate) fn draw_rates(&mut self, random: &mut Random) {
        for settings in &mut self.settings {
            let mut choices = vec![RateLimit::Queue(100)];
            match settings.grouping {
                // Nine accounts share a queue's messages, but only two tenants.
                Some((by, _)) if by == KEYS[0] => choices.push(RateLimit::EachKey(10)),
                Some(_) => choices.push(RateLimit::EachKey(40)),
                None => {}
            }
            settings.rate = sometimes(random, 4, &choices);
        }
    }

    /// Makes some queues without message groups fair, and draws the other settings of message
    /// groups.
    pub(crate) fn draw_fairness(&mut self, random: &mut Random) {
        if !self.ever(|settings| settings.grouping.is_some()) {
            let Some(by) = sometimes(random, 3, &KEYS) else {
                return;
            };
            for settings in &mut self.settings {
                settings.grouping = Some((by, 0));
            }
        }
        self.workers_park = random.below(3) > 0;
        for settings in &mut self.settings {
            if settings.grouping.is_some() {
                settings.shares_workers = random.below(4) == 0;
                // The ledger expects dead letters for a length only with the queue's own limit.
                if settings.overflow != Some("reject-publish-dlx") {
                    settings.group_len_max = sometimes(random, 5, &[1, 5]);
                }
            }
        }
    }

    /// The key under which this message takes turns, if all keys with a ready message do so for the
    /// whole run.
    pub(crate) fn turn_key(&self, id: MessageId) -> Option<u64> {
        let [settings] = &self.settings[..] else {
            return None;
        };
        let (by, 0) = settings.grouping? else {
            return None;
        };
        let has_key_rate = matches!(settings.rate, Some(RateLimit::EachKey(_)));
        if settings.shares_workers || has_key_rate || self.may_end() {
            return None;
        }
        Some(group_key(id, by))
    }

    /// The key under which this message's deliveries are counted, and how many that key may have in
    /// a second. A limit for the whole queue has the key 0. `None` unless one limit holds for the
    /// whole run.
    pub(crate) fn rate_limit(&self, id: MessageId) -> Option<(u64, u64)> {
        let [settings] = &self.settings[..] else {
            return None;
        };
        if self.may_end() {
            return None;
        }
        match settings.rate? {
            RateLimit::Queue(per_second) => Some((0, per_second)),
            RateLimit::EachKey(per_second) => {
                let key = group_key(id, settings.grouping?.0);
                (key > 0).then_some((key, per_second))
            }
        }
    }

    /// A quorum queue with a delivery limit and poison messages. Its dead letters go only to the
    /// audit queue.
    pub(crate) fn draw_with_poisons(random: &mut Random) -> Self {
        let settings = Settings {
            delivery_limit: Some(*random.pick(&[1, 1, 2, 3, 6])),
            retry: sometimes(random, 3, &["failed"]),
            dead_letters: DeadLetters::To(1),
            grouping: sometimes(random, 2, &[(KEYS[0], 1), (KEYS[0], 2)]),
            ..Settings::default()
        };
        Self {
            kind: Kind::Quorum,
            auto_delete: false,
            has_priorities: true,
            has_single_consumer: random.below(4) == 0,
            deduplicates: false,
            remembers: false,
            settings: vec![settings],
            consumers: 1 + random.below(3),
            workers_park: false,
            has_poisons: true,
            is_purged: false,
            deletion: None,
        }
    }

    pub(crate) fn needs_switch(&self) -> bool {
        self.remembers
            || self.has_poisons
            || self.ever(|settings| settings.grouping.is_some() || settings.rate.is_some())
    }

    /// Whether its workers publish some of their messages again. That is only safe once the cluster
    /// has switched to the format version with marks.
    pub(crate) fn has_retrying_workers(&self) -> bool {
        (self.deduplicates || self.remembers) && self.needs_switch()
    }

    /// The key under which the queue keeps this message in order, and whether priorities may
    /// reorder it. `None` if that changes during the run.
    pub(crate) fn order_of(&self, id: MessageId) -> Option<(u64, bool)> {
        let is_by = |header| !self.ever(|settings| settings.grouping.map(|(by, _)| by) != header);
        if is_by(None) {
            return Some((0, self.has_priorities));
        }
        let key = group_keys(id)[0];
        let is_ever_unordered =
            key == 0 || self.ever(|settings| settings.grouping != Some((KEYS[0], 1)));
        is_by(Some(KEYS[0])).then_some((key, self.has_priorities && is_ever_unordered))
    }

    /// Whether one queue keeps strict order for the whole run.
    pub(crate) fn is_strict(&self) -> bool {
        !self.may_end() && !self.ever(|settings| settings.grouping != Some((KEYS[0], 1)))
    }

    /// Whether the queue ever has such settings.
    pub(crate) fn ever(&self, is_wanted: impl Fn(&Settings) -> bool) -> bool {
        self.settings.iter().any(is_wanted)
    }

    pub(crate) fn ends_by_itself(&self) -> bool {
        self.auto_delete || self.ever(|settings| settings.expires_ms.is_some())
    }

    pub(crate) fn may_end(&self) -> bool {
        self.ends_by_itself() || self.deletion.is_some() || self.kind == Kind::Transient
    }

    /// The methods that declare and bind this queue, whose index is `at`.
    pub(crate) fn declare(&self, at: usize) -> Vec<Method> {
        let mut arguments = Table::new();
        if self.kind == Kind::Quorum {
            arguments.insert("x-queue-type", text("quorum"));
        } else if self.has_priorities {
            arguments.insert("x-max-priority", Value::I64(9));
        }
        if self.has_single_consumer {
            arguments.insert("x-single-active-consumer", Value::Bool(true));
        }
        if self.deduplicates || self.remembers {
            arguments.insert("x-message-deduplication", Value::Bool(true));
        }
        if self.remembers {
            arguments.insert("x-cache-ttl", Value::I64(1 << 40));
            arguments.insert("x-deduplication-header", text(TWINS));
        }
        if let [settings] = &self.settings[..] {
            for (key, value) in settings.definition() {
                let value = value
                    .as_i64()
                    .map(Value::I64)
                    .or_else(|| value.as_str().map(text));
                arguments.insert(
                    short(&format!("x-{key}")),
                    value.expect("a number or a string"),
                );
            }
        }
        let name = queue_name(at);
        declare_bound(
            &name,
            &name,
            self.kind != Kind::Transient,
            self.auto_delete,
            arguments,
        )
    }
}

impl Settings {
    fn draw(random: &mut Random, kind: Kind, queues: u64) -> Self {
        let is_quorum = kind == Kind::Quorum;
        let dead_letters = match random.below(12) {
            0 | 1 => DeadLetters::Dropped,
            2 => DeadLetters::Unroutable,
            _ => DeadLetters::To(random.from(0, queues) as usize),
        };
        let at_least_once =
            is_quorum && matches!(dead_letters, DeadLetters::To(_)) && random.below(2) == 0;
        let overflows = [
            "drop-head",
            "drop-head",
            "reject-publish",
            "reject-publish-dlx",
        ];
        let overflow = *random.pick(&overflows[..overflows.len() - usize::from(is_quorum)]);
        let limits = [
            ("max-length", 0),
            ("max-length", 3),
            ("max-length", 20),
            ("max-length-bytes", 2_000),
        ];
        Self {
            limit: sometimes(random, 2, &limits),
            overflow: Some(if at_least_once {
                "reject-publish"
            } else {
                overflow
            }),
            ttl_ms: sometimes(random, 2, &[0, 30, 300, 2_000]),
            expires_ms: sometimes(random, 6, &[400, 2_100]),
            delivery_limit: sometimes(random, 2, &[0, 1, 3]).filter(|_| is_quorum),
            retry: sometimes(random, 2, &["all", "failed", "returned"]).filter(|_| is_quorum),
            dead_letters,
            at_least_once,
            grouping: None,
            rate: None,
            shares_workers: false,
            group_len_max: None,
        }
    }

    /// Whether there is a length limit with this overflow mode.
    pub(crate) fn overflows_by(&self, mode: &str) -> bool {
        self.limit.is_some() && self.overflow == Some(mode)
    }

    pub(crate) fn refuses(&self) -> bool {
        self.group_len_max.is_some() || (self.limit.is_some() && !self.overflows_by("drop-head"))
    }

    /// The keys and values of a policy.
    pub(crate) fn definition(&self) -> Vec<(&'static str, Json)> {
        let (exchange, key) = match self.dead_letters {
            DeadLetters::Dropped => (None, None),
            DeadLetters::Unroutable => (Some("missing"), None),
            DeadLetters::To(queue) => (Some(DEAD_LETTERS), Some(queue_name(queue))),
        };
        let fairness = if self.shares_workers {
            "workers"
        } else {
            "jobs"
        };
        let mut definition = vec![
            ("overflow", json!(self.overflow)),
            ("message-ttl", json!(self.ttl_ms)),
            ("expires", json!(self.expires_ms)),
            ("delivery-limit", json!(self.delivery_limit)),
            ("delayed-retry-type", json!(self.retry)),
            ("delayed-retry-min", json!(self.retry.map(|_| 100))),
            ("delayed-retry-max", json!(self.retry.map(|_| 500))),
            ("dead-letter-exchange", json!(exchange)),
            ("dead-letter-routing-key", json!(key)),
            (
                "dead-letter-strategy",
                json!(self.at_least_once.then_some("at-least-once")),
            ),
            (
                "message-group-by",
                json!(self.grouping.map(|(by, _)| format!("header:{by}"))),
            ),
            (
                "message-group-concurrency",
                json!(self.grouping.map(|(_, concurrency)| concurrency)),
            ),
            (
                "message-group-fairness",
                json!(self.grouping.map(|_| fairness)),
            ),
            ("message-group-max-length", json!(self.group_len_max)),
        ];
        definition.extend(self.limit.map(|(key, limit)| (key, json!(limit))));
        if let Some(rate) = self.rate {
            let (key, per_second) = match rate {
                RateLimit::Queue(per_second) => ("delivery-rate", per_second),
                RateLimit::EachKey(per_second) => ("message-group-rate", per_second),
            };
            definition.push((key, json!(format!("{per_second}/s"))));
        }
        definition.retain(|(_, value)| !value.is_null());
        definition
    }
}

/// The methods that declare the delayed exchange and the audit queue.
pub(crate) fn declare_audit() -> Vec<Method> {
    let exchange = Method::ExchangeDeclare {
        exchange: short(DELAYED),
        kind: short("x-delayed-message"),
        passive: false,
        durable: true,
        auto_delete: false,
        internal: false,
        no_wait: false,
        arguments: [(short("x-delayed-type"), text("topic"))]
            .into_iter()
            .collect(),
    };
    [
        vec![exchange],
        declare_bound(AUDIT, "#", true, false, Table::new()),
    ]
    .concat()
}

fn declare_bound(
    name: &str,
    key: &str,
    durable: bool,
    auto_delete: bool,
    arguments: Table,
) -> Vec<Method> {
    let queue = short(name);
    let no_wait = false;
    let bind = |exchange| Method::QueueBind {
        queue: short(name),
        exchange: short(exchange),
        routing_key: short(key),
        no_wait,
        arguments: Table::new(),
    };
    let declare = Method::QueueDeclare {
        queue,
        passive: false,
        durable,
        exclusive: false,
        auto_delete,
        no_wait,
        arguments,
    };
    vec![declare, bind(DEAD_LETTERS), bind(DELAYED)]
}
