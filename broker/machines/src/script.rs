//! Drives a machine by commands in text, and describes its effects and counts in text. The tests of
//! this crate and of the protocols' machines are files of such commands.
//!
//! ```text
//! new [OPTION]...                    creates an empty queue. Options: limit=N (delivery limit), auto-delete, quorum,
//!                                      ttl=MS, expires=MS, len=N, bytes=N, reject, reject-dlx, dead-letters, single,
//!                                      max-priority=N, retry=MS [retry-max=MS] [retry-failed] [retry-returned],
//!                                      deduplicates, at-least-once, dead-letters-max=N, expired-max=N,
//!                                      groups=CONCURRENCY [by-key] (by `group`, or else by `key`),
//!                                      fair-workers, group-len=N,
//!                                      cache-ttl=MS [cache-size=N], rate=RATE, group-rate=RATE, rate-keys-max=N,
//!                                      marks (retries are told from repeats), paused (only with `configure`),
//!                                      policy=DEFINITION (for all parts of a store)
//! A COMMAND[; COMMAND]...            session A sends a batch, which becomes a log entry. Commands:
//!                                      publish N [ttl=MS] [priority=N] [body=BYTES] [origin=GROUP:ID:FLOOR] [key=N]
//!                                                [group=KEY] [exchange=ID (which has the key, and remembers it for 5 s)]
//!                                                [retry-of=NUMBER [elsewhere] (has the mark of that message's delivery)]
//!                                      get [no-ack] · peek POSITION · purge · stat · delete [if-unused] [if-empty]
//!                                      attach C [prefetch=N] [priority=N] [no-ack] [exclusive] [timeout=MS]
//!                                               [allowance=N] [link] [mover]
//!                                      credit C N · grant C UPTO [allowance=N] [echo=N] [drain]
//!                                      cancel C [requeue]
//!                                      receipt C DELIVERY RANGE [acquired=N] [settled] · fenced TERM
//!                                      received N (the replies to all commands up to number N)
//!                                      ack|discard|reject|release|abandon RANGE[,RANGE]...
//!                                      modify RANGE [failed] [undeliverable] [at=MS]
//!                                      garbage (a command that cannot be decoded) · skip (leaves out one number)
//! A again FROM [TO]                  session A sends its commands from number FROM on (up to TO) again
//! tick                               an entry that only lets time pass
//! delivered RANGE[,RANGE]...         these dead letters were delivered to all their target queues
//! refused RANGE[,RANGE]...           a target queue has refused these dead letters
//! balance                            shows how many messages were taken in, and why they are gone
//! configure VERSION [OPTION]...      new settings, with the options of `new`
//! wait MS                            lets time pass before the next entry; each entry also takes a second
//! down A [closed|crashed]            session A has ended
//! node-down NODE INCARNATION         a node's processes up to this incarnation have ended
//! node-unreachable NODE INCARNATION  a node has been unreachable for too long
//! resync A [C=NEXT]...               session A asks for deliveries to its consumers C from number NEXT on
//! lease N                            the leader may deliver N messages early
//! new-term                           the first entry of the next term
//! end-handover                       the leader stops waiting for sessions
//! snapshot                           replaces the machine by one that is restored from its snapshot
//! leader                             prints the effects that a new leader performs
//! ```

use std::collections::BTreeMap;
use std::fmt::Write as _;

use bytes::Bytes;
use warren_model::message::content::{DeliveryContent, QueueMarking};
use warren_model::message::deduplication::{DEFAULT_KEY_HEADER, KeyCacheSettings};
use warren_model::message::group_key::GroupBy;
use warren_model::message::marks::{MessageName, Scope};
use warren_proto::machine::Meta;
use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::{
    BatchWriter, Command, MessageOrigin, NumberRange, Outcome, Publish, RemovalReason, SessionEnd,
    SessionId,
};
use warren_proto::{NodeId, version};

use crate::base::*;
use crate::queue_settings::DeadLetterStrategy;

/// What a kind of machine adds to the commands and to their output.
pub trait Scripted: MessageMachine + Sized {
    /// Panics if an invariant is broken. It is called after each command.
    fn check_invariants(&self);

    /// Adds a command that only this kind of machine knows.
    fn push_own(batch: &mut BatchWriter, words: &[&str]);

    /// Describes a reply that only this kind of machine gives.
    fn describe_own(reply: &ReplyKind) -> Option<String>;

    /// What the line of counts says about this kind of machine.
    fn summary(&self) -> String;
}

/// A machine, and what the commands so far have sent to it.
pub struct Script<M> {
    /// The machine, for a test to look at.
    pub machine: M,
    index: u64,
    term: u64,
    time_ms: u64,
    /// All commands of each session, including those that it skipped.
    sent: BTreeMap<SessionId, Vec<String>>,
    effects: Vec<Effect>,
}

fn session(name: &str) -> SessionId {
    let (letter, node) = name.split_once('@').unwrap_or((name, "1.1"));
    let (node, incarnation) = node.split_once('.').expect("NODE.INCARNATION");
    let letter = letter.bytes().next().expect("a letter");
    SessionId {
        node: number(node),
        incarnation: number(incarnation),
        id: u64::from(letter - b'a') + 1,
    }
}

/// Parses a number of a command.
pub fn number<T: std::str::FromStr>(text: &str) -> T {
    text.parse()
        .ok()
        .unwrap_or_else(|| panic!("not a number: {text:?}"))
}

fn name(session: SessionId) -> String {
    let letter = char::from(b'a' + session.id as u8 - 1);
    match (session.node, session.incarnation) {
        (NodeId(1), 1) => letter.to_string(),
        (node, incarnation) => format!("{letter}@{node}.{incarnation}"),
    }
}

/// Parses message numbers such as `1-3,5`.
pub fn ranges(text: &str) -> Vec<NumberRange> {
    let range = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last): (u64, u64) = (number(first), number(last));
        NumberRange {
            first,
            len: (last - first) as u32 + 1,
        }
    };
    text.split(',').map(range).collect()
}

/// One string for each sequence number that the command uses.
fn expand(command: &str) -> Vec<String> {
    let Some(message) = command.trim().strip_prefix("publish ") else {
        return vec![command.trim().to_owned()];
    };
    let (count, options) = message.split_once(' ').unwrap_or((message, ""));
    vec![format!("publish {options}"); number(count)]
}

/// The value of the option `key=value`.
pub fn option<T: std::str::FromStr>(words: &[&str], key: &str) -> Option<T> {
    words
        .iter()
        .find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
        .map(number)
}

/// The settings that a line specifies.
fn config(words: &[&str]) -> Config {
    let overflow = match (words.contains(&"reject"), words.contains(&"reject-dlx")) {
        (true, _) => Overflow::RejectPublish,
        (_, true) => Overflow::RejectPublishDlx,
        _ => Overflow::DropHead,
    };
    Config {
        kind: if words.contains(&"quorum") { Kind::Quorum } else { Kind::Classic },
        auto_delete: words.contains(&"auto-delete"),
        is_paused: words.contains(&"paused"),
        internal_limits: InternalLimits {
            pending_dead_letters_max: option(words, "dead-letters-max").unwrap_or(u32::MAX),
            expiries_per_entry_max: option(words, "expired-max").unwrap_or(InternalLimits::DEFAULT.expiries_per_entry_max),
            rate_counted_keys_max: option(words, "rate-keys-max").unwrap_or(usize::MAX),
            ..InternalLimits::DEFAULT
        },
        settings: Arguments {
            delivery_limit: option(words, "limit"),
            message_ttl_ms: option(words, "ttl"),
            expires_ms: option(words, "expires"),
            len_max: option(words, "len"),
            bytes_max: option(words, "bytes"),
            overflow,
            dead_letter_exchange: words.contains(&"dead-letters").then(|| "dead".into()),
            dead_letter_strategy: if words.contains(&"at-least-once") { DeadLetterStrategy::AtLeastOnce } else { DeadLetterStrategy::AtMostOnce },
            single_active_consumer: words.contains(&"single"),
            priority_max: option(words, "max-priority"),
            deduplicates: words.contains(&"deduplicates"),
            delivery_rate: option(words, "rate"),
            mark_scope: words.contains(&"marks").then(|| scope("here")),
            key_cache: option(words, "cache-ttl").map(|ttl_ms| {
                Box::new(KeyCacheSettings {
                    ttl_ms: Some(ttl_ms),
                    len_max: option(words, "cache-size").unwrap_or(9),
                    header: DEFAULT_KEY_HEADER.into(),
                })
            }),
            grouping: option(words, "groups").map(|concurrency| {
                let by = if words.contains(&"by-key") { GroupBy::Header(DEFAULT_KEY_HEADER.into()) } else { GroupBy::RoutingKey };
                let fairness = if words.contains(&"fair-workers") { Fairness::Workers } else { Fairness::Jobs };
                let len_max = option(words, "group-len");
                Box::new(MessageGroupSettings { fairness, len_max, rate: option(words, "group-rate"), ..MessageGroupSettings::new(by, concurrency) })
            }),
            delayed_retry: option(words, "retry").map(|min_ms: u64| DelayedRetry {
                failed: !words.contains(&"retry-returned"),
                returned: !words.contains(&"retry-failed"),
                min_ms,
                max_ms: option(words, "retry-max").unwrap_or(min_ms),
            }),
            policies: option(words, "policy").map_or_else(Box::default, |definition: String| {
                let rest = r#""vhost":"","name":"p","operator":false,"pattern":"","apply_to":"All","priority":0"#;
                format!(r#"[{{"definition":{definition},{rest}}}]"#).into()
            }),
            ..Arguments::default()
        },
    }
}

impl<M: Scripted> Default for Script<M> {
    fn default() -> Self {
        Self::new()
    }
}

impl<M: Scripted> Script<M> {
    /// Begins with an empty machine that has the default settings.
    pub fn new() -> Self {
        Self {
            machine: M::new(Config::default()),
            index: 0,
            term: 1,
            time_ms: 0,
            sent: BTreeMap::new(),
            effects: Vec::new(),
        }
    }

    /// Performs one line of commands, and describes the effects and the counts.
    pub fn perform(&mut self, line: &str) -> String {
        let words: Vec<&str> = line.split_whitespace().collect();
        match *words.as_slice() {
            ["new", ..] => {
                *self = Self::new();
                self.machine = M::new(config(&words));
            }
            ["configure", version, ..] => {
                let configure = config(&words).to_configure_command(number(version));
                self.apply(&warren_proto::record::encode_system_batch(
                    &Command::Configure(configure),
                ));
            }
            ["tick"] => self.apply(&warren_proto::record::encode_system_batch(&Command::Tick)),
            ["lease", messages] => {
                let messages = number(messages);
                self.apply(&warren_proto::record::encode_system_batch(&Command::Lease(
                    queue::Lease {
                        messages,
                        speculates: false,
                    },
                )));
            }
            ["new-term"] => {
                self.term += 1;
                return self.perform("tick");
            }
            ["end-handover"] => self.apply(&warren_proto::record::encode_system_batch(
                &Command::EndHandover,
            )),
            ["delivered", ids] => self.apply(&warren_proto::record::encode_system_batch(
                &Command::RemoveDeadLetters(RemovalReason::DeadLettered, ranges(ids)),
            )),
            ["refused", ids] => self.apply(&warren_proto::record::encode_system_batch(
                &Command::RemoveDeadLetters(RemovalReason::Refused, ranges(ids)),
            )),
            ["balance"] => {
                let balance = self.machine.message_balance();
                let gone = balance
                    .gone
                    .iter()
                    .filter(|(_, count)| *count > 0)
                    .map(|(exit, count)| format!(", {} {count}", exit.name()));
                return format!(
                    "taken in {}{}\n",
                    balance.taken_in,
                    gone.collect::<String>()
                );
            }
            ["wait", ms] => {
                let ms: u64 = number(ms);
                self.time_ms += ms;
                return String::new();
            }
            ["down", who, ref how @ ..] => {
                let end = match how {
                    ["closed"] => SessionEnd::Closed,
                    ["crashed"] => SessionEnd::Crashed,
                    _ => SessionEnd::Unknown,
                };
                let command = Command::SessionDown(session(who), end);
                self.apply(&warren_proto::record::encode_system_batch(&command));
            }
            ["node-down", node, incarnation] => {
                let command = Command::NodeDown {
                    node: number(node),
                    incarnation: number(incarnation),
                };
                self.apply(&warren_proto::record::encode_system_batch(&command));
            }
            ["node-unreachable", node, incarnation] => {
                let command = Command::NodeUnreachable {
                    node: number(node),
                    incarnation: number(incarnation),
                };
                self.apply(&warren_proto::record::encode_system_batch(&command));
            }
            ["resync", who, ref consumers @ ..] => {
                let consumer = |word: &&str| {
                    let (consumer, next) = word.split_once('=').expect("CONSUMER=NEXT");
                    queue::ResyncConsumer {
                        consumer: number(consumer),
                        next: number(next),
                        ..queue::ResyncConsumer::default()
                    }
                };
                let SessionId {
                    node,
                    incarnation,
                    id,
                } = session(who);
                let consumers = consumers.iter().map(consumer).collect();
                self.machine.answer_resync(
                    &queue::Resync {
                        node: node.get(),
                        incarnation,
                        id,
                        consumers,
                        number: 7,
                        ..queue::Resync::default()
                    },
                    &mut self.effects,
                );
            }
            ["snapshot"] => {
                let chunks = self.machine.snapshot();
                let config = self.machine.base().declared_config.clone();
                self.machine =
                    M::restore(config, &chunks).expect("a machine can restore its own snapshot");
                assert_eq!(self.machine.snapshot(), chunks);
            }
            ["leader"] => self.machine.push_new_leader_effects(&mut self.effects),
            [who, "again", from, ref to @ ..] => {
                let (id, from): (_, usize) = (session(who), number(from));
                let to = to
                    .first()
                    .map_or_else(|| self.sent[&id].len(), |to| number(to));
                let commands = self.sent[&id][from - 1..to].to_vec();
                self.send(id, from as u64, &commands);
            }
            [who, ..] => {
                let id = session(who);
                let commands = line
                    .trim_start()
                    .strip_prefix(who)
                    .expect("the line starts with the session");
                let mut commands: Vec<String> = commands.split(';').flat_map(expand).collect();
                let sent = self.sent.entry(id).or_default();
                if commands[0] == "skip" {
                    sent.push(commands.remove(0));
                }
                let first = sent.len() as u64 + 1;
                sent.extend(commands.iter().cloned());
                self.send(id, first, &commands);
            }
            [] => panic!("an empty line among commands"),
        }
        self.machine.check_invariants();
        self.describe()
    }

    fn send(&mut self, session: SessionId, first_seq: u64, commands: &[String]) {
        let mut batch = BatchWriter::new(session, first_seq);
        let mut garbage = Vec::new();
        for command in commands {
            if command == "garbage" {
                garbage.push(batch.len());
                batch.push(&Command::Stat);
            } else {
                push::<M>(&mut batch, command);
            }
        }
        let mut bytes = batch.finish().to_vec();
        for kind_at in garbage {
            bytes[kind_at] = 0xEE;
        }
        self.apply(&bytes);
    }

    fn apply(&mut self, payload: &[u8]) {
        self.index += 1;
        self.time_ms += 1_000;
        let meta = Meta {
            term: self.term,
            timestamp_ms: self.time_ms,
            ..meta(self.index)
        };
        self.machine.apply(&meta, payload, &mut self.effects);
    }

    fn describe(&mut self) -> String {
        let mut text = String::new();
        let effects = std::mem::take(&mut self.effects);
        for similar in effects.chunk_by(continues) {
            match similar {
                [first, .., last] if similar.len() > 5 => {
                    let dots = format!("... {} more ...", similar.len() - 2);
                    writeln!(
                        text,
                        "{}\n{dots}\n{}",
                        describe::<M>(first),
                        describe::<M>(last)
                    )
                    .expect("a string grows");
                }
                _ => similar.iter().for_each(|effect| {
                    writeln!(text, "{}", describe::<M>(effect)).expect("a string grows");
                }),
            }
        }
        let mut freed = Vec::new();
        self.machine.take_freed_entries(&mut freed);
        if !freed.is_empty() {
            writeln!(text, "freed {freed:?}").expect("a string grows");
        }
        let stats = self.machine.stats();
        let ready = stats.ready_count;
        let unacked = stats.unacked_count;
        let consumers = stats.consumer_count;
        let ended = if stats.is_deleted { ", ended" } else { "" };
        let dead_letters = match stats.dead_letter_count {
            0 => String::new(),
            dead_letters => format!(", dead letters {dead_letters}"),
        };
        let due = match self.machine.next_deadline_ms() {
            None => String::new(),
            Some(due_ms) => format!(", due in {}", due_ms.saturating_sub(self.time_ms)),
        };
        let store = self.machine.summary();
        writeln!(text, "= ready {ready}, unacked {unacked}, consumers {consumers}{dead_letters}{due}{ended}{store}")
            .expect("a string grows");
        text
    }
}

fn push<M: Scripted>(batch: &mut BatchWriter, command: &str) {
    let words: Vec<&str> = command.split_whitespace().collect();
    let flag = |name| words.contains(&name);
    let settle = |batch: &mut BatchWriter, outcome| batch.settle(outcome, &ranges(words[1]));
    match words[0] {
        "publish" => {
            let body = [Bytes::from(vec![b'x'; option(&words, "body").unwrap_or(0)])];
            let origin = option::<String>(&words, "origin").map(|text| {
                let parts: Vec<u64> = text.split(':').map(number).collect();
                MessageOrigin {
                    source_group: parts[0],
                    message_number: parts[1],
                    resend_low_watermark: parts[2],
                }
            });
            let deduplication = option(&words, "exchange").map(|cache| queue::DeduplicationKey {
                cache,
                low: option(&words, "key").expect("a key"),
                ttl_ms: Some(5_000),
                len_max: 9,
                high: 0,
                mark_tag: None,
            });
            let mut properties = keyed_properties(option(&words, "key"));
            if let Some(number) = option(&words, "retry-of") {
                let queue = if flag("elsewhere") {
                    "elsewhere"
                } else {
                    "here"
                };
                properties = delivered_properties(&properties, queue, number);
            }
            batch.publish(&Publish {
                annotations: &prost::Message::encode_to_vec(&queue::Annotations {
                    deduplication,
                    ..Default::default()
                }),
                routing_key: option::<String>(&words, "group")
                    .as_ref()
                    .map_or(MESSAGE.routing_key, String::as_bytes),
                ttl_ms: option(&words, "ttl"),
                priority: option(&words, "priority"),
                origin,
                properties: &properties,
                body: &body,
                ..MESSAGE
            });
        }
        "received" => {
            let upto = number(words[1]);
            batch.push(&Command::RepliesReceived(queue::RepliesReceived { upto }));
        }
        "modify" => batch.push(&Command::Modify(queue::Modify {
            messages: ranges(words[1])
                .into_iter()
                .flat_map(NumberRange::numbers)
                .collect(),
            is_failed: flag("failed"),
            is_undeliverable: flag("undeliverable"),
            annotations: Bytes::new(),
            delivery_time_ms: option(&words, "at").unwrap_or(0),
            sent_ms: option(&words, "sent").unwrap_or(0),
        })),
        "ack" => settle(batch, Outcome::Ack),
        "discard" => settle(batch, Outcome::Discard),
        "reject" => settle(batch, Outcome::Reject),
        "abandon" => settle(batch, Outcome::Abandon),
        "release" => settle(batch, Outcome::Release),
        "get" => batch.push(&Command::Get(queue::Get {
            no_ack: flag("no-ack"),
            peek_position: 0,
            is_acked_by_session: false,
        })),
        "peek" => batch.push(&Command::Get(queue::Get {
            no_ack: true,
            peek_position: number(words[1]),
            is_acked_by_session: false,
        })),
        "purge" => batch.push(&Command::Purge),
        "stat" => batch.push(&Command::Stat),
        "delete" => {
            let if_unused = flag("if-unused");
            let if_empty = flag("if-empty");
            batch.push(&Command::Delete(queue::Delete {
                if_unused,
                if_empty,
                ..Default::default()
            }));
        }
        "attach" => batch.push(&Command::Attach(queue::Attach {
            consumer: number(words[1]),
            tag: format!("ctag-{}", words[1]),
            no_ack: flag("no-ack"),
            exclusive: flag("exclusive"),
            is_mover: flag("mover"),
            prefetch: option(&words, "prefetch").unwrap_or(0),
            priority: option(&words, "priority").unwrap_or(0),
            timeout_ms: option(&words, "timeout").unwrap_or(0),
            allowance: option(&words, "allowance"),

            upto: flag("link").then_some(0),
            ..queue::Attach::default()
        })),
        "grant" => batch.push(&Command::Grant(queue::Grant {
            consumer: number(words[1]),
            upto: number(words[2]),
            allowance: option(&words, "allowance"),
            echo: option(&words, "echo").unwrap_or(0),
            drain: flag("drain"),
        })),
        "cancel" => {
            batch.push(&Command::Cancel(queue::Cancel {
                consumer: number(words[1]),
                requeue: flag("requeue"),
            }));
        }
        "receipt" => {
            let receipts = ranges(words[3])
                .into_iter()
                .map(|range| queue::EarlyReceipt {
                    consumer: number(words[1]),
                    delivery: number(words[2]),
                    message: range.first,
                    len: range.len,
                    acquired: option(&words, "acquired").unwrap_or(0),
                    is_settled: flag("settled"),
                });
            let receipts = receipts.collect();
            batch.push(&Command::EarlyReceipts(queue::EarlyReceipts { receipts }));
        }
        "fenced" => batch.push(&Command::Fenced(queue::Fenced {
            term: number(words[1]),
        })),
        "credit" => {
            batch.push(&Command::Written(queue::Written {
                consumer: number(words[1]),
                written: number(words[2]),
            }));
        }
        "down" => batch.push(&Command::SessionDown(
            session(words[1]),
            SessionEnd::Unknown,
        )),
        _ => M::push_own(batch, &words),
    }
}

/// A message without any option.
pub const MESSAGE: Publish<'static> = Publish {
    persistent: true,
    priority: None,
    ttl_ms: None,
    origin: None,
    is_moved: false,
    is_possible_duplicate: false,
    format: warren_proto::record::Format::Amqp091,
    annotations: &[],
    bcc: &[],
    exchange: b"",
    routing_key: b"q",
    properties: &[0, 0],
    body: &[],
};

/// Whether `b` delivers the next message after `a`, to the same consumer and under the next
/// delivery number.
fn continues(a: &Effect, b: &Effect) -> bool {
    let key = |effect: &Effect, plus| {
        if let Effect::Deliver {
            session,
            consumer,
            delivery_id,
            number,
            is_redelivered: false,
            log_ref,
            ..
        } = effect
            && *consumer > 0
        {
            return Some((
                *session,
                *consumer,
                delivery_id + plus,
                number.plus(plus),
                log_ref.index,
            ));
        }
        None
    };
    key(a, 1).is_some() && key(a, 1) == key(b, 0)
}

fn describe<M: Scripted>(effect: &Effect) -> String {
    match effect {
        Effect::Applied {
            session,
            last_applied_seq,
        } => format!("{} applied {last_applied_seq}", name(*session)),
        Effect::Refused { session, range } => {
            format!(
                "{} refused {}-{}",
                name(*session),
                range.first,
                range.first + u64::from(range.len) - 1
            )
        }
        Effect::Reply {
            session,
            seq,
            reply: queue::Reply { kind: Some(kind) },
        } if let Some(text) = M::describe_own(kind) => {
            format!("{} reply {seq} {text}", name(*session))
        }
        Effect::Reply {
            session,
            seq,
            reply,
        } => {
            let kind = reply
                .kind
                .as_ref()
                .map(|kind| format!("{kind:?}"))
                .unwrap_or_default();
            // The Debug text is `Variant(Message { .. })`. The variant and the message have the
            // same name, so print only the message.
            let kind = kind.replace("Attached { offset: None }", "Attached");
            let kind = kind.replace("Cancelled { queue_ended: false }", "Cancelled");
            let kind = kind
                .split_once('(')
                .map_or("", |(_, message)| message.trim_end_matches(')'));
            format!("{} reply {seq} {kind}", name(*session))
        }
        Effect::Deliver {
            session,
            consumer,
            delivery_id,
            get_seq,
            number,
            is_redelivered,
            acquired_count,
            failed_count,
            log_ref,
            ..
        } => {
            let recipient = match *consumer {
                0 => format!("get {get_seq}"),
                PROTOCOL_DELIVERY_CONSUMER => {
                    return format!(
                        "{} copy {number}/{delivery_id}/{get_seq} <- entry {}",
                        name(*session),
                        log_ref.index
                    );
                }
                _ => format!("{consumer}#{delivery_id}"),
            };
            let mut text = format!(
                "{} {recipient} <- message {number}, entry {}",
                name(*session),
                log_ref.index
            );
            if *is_redelivered {
                write!(
                    text,
                    ", again, acquired {acquired_count}, failed {failed_count}"
                )
                .expect("a string grows");
            }
            text
        }
        Effect::SequenceGap {
            session,
            expected_seq,
        } => format!("{} gap, expected {expected_seq}", name(*session)),
        Effect::SessionEnded { session } => format!("{} session ended", name(*session)),
        Effect::ConsumerTimedOut { session, consumer } => {
            format!("{} {consumer} timed out", name(*session))
        }
        Effect::QueueDeleted => "queue ended".to_owned(),
        Effect::FanOut(_) | Effect::CallForDriver { .. } => panic!("only an inbox has this effect"),
    }
}

/// Encoded properties with this deduplication key, if any.
pub fn keyed_properties(key: Option<u8>) -> Bytes {
    let headers = key.map(|key| {
        let mut headers = warren_model::types::Table::new();
        headers.insert(
            "x-deduplication-header",
            warren_model::types::Value::U8(key),
        );
        headers
    });
    let properties = warren_model::types::Properties {
        headers,
        ..warren_model::types::Properties::default()
    };
    properties.to_bytes()
}

/// The scope of the queue with this name. The queue under test is called `here`.
pub fn scope(queue: &str) -> Scope {
    Scope::of_queue("cluster", "/", queue)
}

/// The properties with which `queue` delivers its message with this `number`, if it de-duplicates
/// and limits its message groups.
pub fn delivered_properties(published: &[u8], queue: &str, number: u64) -> Bytes {
    let mut payload = bytes::BytesMut::new();
    let message = Publish {
        properties: published,
        ..MESSAGE
    };
    message.encode(&mut payload);
    let payload = payload.freeze();

    let mut content = DeliveryContent::read(&payload, None).expect("a message");
    let name = MessageName::new(
        warren_proto::GroupId(1),
        0,
        warren_proto::MessageNumber(number),
    );
    let marking = QueueMarking {
        scope: scope(queue),
        key_header: Some(DEFAULT_KEY_HEADER),
        limits_message_groups: true,
    };
    content.add_marks(name, Some(marking));
    content.encoded_properties().to_vec().into()
}

/// The metadata of the log entry at `index`.
pub fn meta(index: u64) -> Meta {
    Meta {
        index,
        term: 1,
        timestamp_ms: 1_000 * index,
        version: version::LATEST,
    }
}
