//! The command line.

use std::{path::PathBuf, time::Duration};

use clap::{Parser, ValueEnum};
use warren_codec::amqp091::ShortStr;
use warren_mqtt::codec::{Qos, Version};

use super::{Error, uri::Uri};

/// The bytes that the timestamp and sequence number take in a body. Shorter bodies carry no
/// timestamp, so their publish-to-delivery latency is not measured.
pub const STAMP_LEN: usize = 16;

/// Generates load on an AMQP, MQTT or STOMP broker and reports throughput and latency.
#[derive(Debug, Clone, Parser)]
#[command(name = "warren-perf", version)]
pub struct Options {
    /// A broker, as amqp://…, amqps://…?cacertfile=FILE or mqtt://…; given several times,
    /// connections are spread over them in turn
    #[arg(long, value_name = "URI", default_value = "amqp://guest:guest@127.0.0.1:5672", value_parser = parse_uri)]
    pub uri: Vec<Uri>,
    /// What publishers and consumers speak; queues are always declared and deleted over AMQP 0-9-1.
    /// With an mqtt:// URI the default is mqtt5
    #[arg(long, default_value = "amqp091")]
    pub protocol: Protocol,
    /// The STOMP port of a broker, once for each --uri; publishers and consumers then speak STOMP,
    /// with receipts as confirms
    #[arg(long, value_name = "PORT", conflicts_with_all = ["protocol", "get", "calls", "keys"])]
    pub stomp_port: Vec<u16>,
    /// The same for the stream protocol, with --queue-type stream. Each publisher and each consumer
    /// has one stream
    #[arg(long, value_name = "PORT", conflicts_with_all = ["protocol", "stomp_port", "get", "calls", "keys", "dead_letters"])]
    pub stream_port: Vec<u16>,
    /// The brokers as `--uri` names them. In `uri`, those ports replace theirs.
    #[arg(skip)]
    pub control_uri: Vec<Uri>,

    /// Connections that publish
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub publishers: u32,
    /// Connections that consume
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub consumers: u32,
    /// Number of queues; they are assigned round-robin to publishers and to consumers. With MQTT
    /// they are topics, and each consumer of a topic gets all its messages
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub queues: u32,
    /// Queues are named PREFIX-1, PREFIX-2, ..., as are MQTT clients; topics are PREFIX/1, ...
    #[arg(long, value_name = "PREFIX", default_value = "perf")]
    pub queue_prefix: String,
    /// x-queue-type of the queues; without it the broker decides
    #[arg(long, value_name = "TYPE")]
    pub queue_type: Option<QueueType>,
    /// Durable queues and exchanges (the default)
    #[arg(long, conflicts_with = "transient")]
    pub durable: bool,
    /// Transient queues and exchanges
    #[arg(long)]
    pub transient: bool,
    /// Publish to one fanout exchange that all queues are bound to
    #[arg(long)]
    pub fanout: bool,
    /// Publish to a topic exchange with N bindings, one of which takes each message
    #[arg(long, value_name = "N", conflicts_with = "fanout")]
    pub topic_bindings: Option<u32>,
    /// Publish to queues with a length limit of 0, so that consumers get every message as a dead
    /// letter
    #[arg(long, conflicts_with_all = ["fanout", "topic_bindings", "calls", "drain", "check"])]
    pub dead_letters: bool,
    /// Messages have the header `key`, with N values in turn
    #[arg(long, value_name = "N", conflicts_with_all = ["protocol", "calls"], value_parser = clap::value_parser!(u32).range(1..))]
    pub keys: Option<u32>,
    /// The queues have a message group for each key, in strict order. With --check, that order is
    /// checked
    #[arg(long, requires = "keys")]
    pub message_groups: bool,
    /// Keep each key in order without message groups: a consistent hash exchange, and queues with a
    /// single active consumer
    #[arg(long, requires = "keys", conflicts_with_all = ["message_groups", "fanout", "topic_bindings", "dead_letters", "check"])]
    pub hashed: bool,
    /// One client calls a service through a request queue and a reply queue, one call at a time and
    /// without confirms. Replies count as consumed, and their delivery latency is the round trip
    #[arg(long, requires = "delete", conflicts_with_all = [
        "protocol", "publishers", "consumers", "queues", "fanout", "topic_bindings", "confirm", "rate", "ack_every",
        "messages", "publish_only", "drain", "check",
    ])]
    pub calls: bool,

    /// Persistent messages (delivery mode 2); with MQTT, persistent sessions
    #[arg(long)]
    pub persistent: bool,
    /// Body size; latency to delivery is measured from 16 bytes on
    #[arg(long, value_name = "BYTES", default_value_t = 1024)]
    pub size: usize,
    /// Maximum unconfirmed messages per publisher (0: no confirms; 1: wait for each)
    #[arg(long, value_name = "WINDOW", default_value_t = 1000)]
    pub confirm: u32,
    /// Messages per second of all publishers together; without it as many as the broker takes
    #[arg(long, value_name = "MSG/S")]
    pub rate: Option<f64>,

    /// Unacknowledged messages per consumer, its link credit, or its Receive Maximum (0: no limit)
    #[arg(long, value_name = "N", default_value_t = 500)]
    pub prefetch: u16,
    /// Send one acknowledgement for every N messages (at most the prefetch)
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub ack_every: u32,
    /// Consume without acknowledgements
    #[arg(long)]
    pub no_ack: bool,
    /// Take each message with basic.get, and acknowledge it by itself
    #[arg(long, requires = "drain", conflicts_with_all = ["no_ack", "queues", "prefetch", "ack_every"])]
    pub get: bool,

    /// How long to measure
    #[arg(long, value_name = "S", default_value_t = 10.0)]
    pub seconds: f64,
    /// Publish N messages and consume them all, however long it takes
    #[arg(long, value_name = "N", conflicts_with_all = ["seconds", "warmup"])]
    pub messages: Option<u64>,
    /// Seconds of load before measuring begins
    #[arg(long, value_name = "S", default_value_t = 0.0)]
    pub warmup: f64,
    /// No consumers
    #[arg(long, conflicts_with = "drain")]
    pub publish_only: bool,
    /// No publishers: consume what waits in the queues, until they are empty
    #[arg(long, conflicts_with_all = ["messages", "warmup", "fanout", "topic_bindings"])]
    pub drain: bool,
    /// With --drain: stop after S seconds, even if messages are left
    #[arg(long, value_name = "S", requires = "drain")]
    pub stop_after: Option<u32>,
    /// Give up after S seconds without progress
    #[arg(long, value_name = "S", default_value_t = 60)]
    pub stall: u64,
    /// Delete queues and exchanges, or MQTT sessions, afterwards
    #[arg(long)]
    pub delete: bool,

    /// MQTT: the quality of service of messages and subscriptions
    #[arg(long, value_name = "0|1|2", default_value_t = 1, value_parser = clap::value_parser!(u8).range(..=2))]
    pub qos: u8,
    /// MQTT: a publisher stays at most N messages ahead of its subscribers, so that the broker need
    /// not drop any. Each message that is lost all the same lowers N
    #[arg(long, value_name = "N", conflicts_with_all = ["publish_only", "check"])]
    pub ahead: Option<u32>,
    /// MQTT: do not measure messages, but how long N devices with clean sessions take to connect
    /// and subscribe, at first and whenever their node dies. They stay for --seconds. Several
    /// processes can share a fleet
    #[arg(long, value_name = "N", conflicts_with_all = [
        "publishers", "consumers", "queues", "persistent", "rate", "messages", "warmup", "publish_only", "ahead", "check",
        "watch", "json",
    ])]
    pub fleet: Option<u32>,

    /// Do not measure, but check that no confirmed message is lost, doubled or reordered. Clients
    /// fail over to the next --uri, and messages are persistent. With MQTT, sessions are, and each
    /// topic has one consumer
    #[arg(long, requires = "rate", conflicts_with_all = [
        "fanout", "topic_bindings", "no_ack", "messages", "warmup", "publish_only", "drain", "watch", "json",
    ])]
    pub check: bool,
    /// With --check: a fault, with the shell commands that cause and repair it. Given several
    /// times, faults take turns
    #[arg(long, num_args = 3, value_names = ["NAME", "CAUSE", "REPAIR"], requires = "check")]
    pub fault: Vec<String>,
    /// With --fault: cause each fault once, however long that takes
    #[arg(long, requires = "fault", conflicts_with = "seconds")]
    pub once: bool,

    /// Threads that publish and consume
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub threads: u32,
    /// Also report the CPU time of this process, such as a local broker; may be given several times
    #[arg(long, value_name = "PID")]
    pub watch: Vec<u32>,
    /// Write the result to a file, as JSON (-: standard output, instead of the text)
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Do not print progress every second
    #[arg(long, short)]
    pub quiet: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    Amqp091,
    Amqp10,
    Mqtt311,
    Mqtt5,
    #[value(skip)]
    Stomp,
    #[value(skip)]
    Stream,
}

impl Protocol {
    /// The version of MQTT; `None` for other protocols.
    pub fn mqtt(self) -> Option<Version> {
        match self {
            Self::Amqp091 | Self::Amqp10 | Self::Stomp | Self::Stream => None,
            Self::Mqtt311 => Some(Version::V311),
            Self::Mqtt5 => Some(Version::V5),
        }
    }
}

const MQTT_SCHEME: &str = "mqtt://";

fn parse_uri(text: &str) -> Result<Uri, String> {
    if text.starts_with(MQTT_SCHEME) {
        Uri::parse_any(text, "/", false, 1883)
    } else {
        text.parse()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum QueueType {
    Classic,
    Quorum,
    Stream,
}

impl QueueType {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Quorum => "quorum",
            Self::Stream => "stream",
        }
    }
}

/// The limit for `--seconds` and `--warmup`. Longer runs use `--messages`.
const SECONDS_MAX: f64 = 7.0 * 24.0 * 3600.0;

impl Options {
    /// Validates the constraints that clap does not check, and adjusts the counts to the chosen
    /// mode.
    pub fn checked(mut self) -> Result<Self, Error> {
        let usage = |text: &str| Err(Error::Usage(text.to_owned()));
        if self.drain {
            self.publishers = 0;
        }
        if self.calls {
            // The service and the caller are consumers that answer each delivery.
            self.publishers = 0;
            self.consumers = 2;
            self.queues = 2;
            self.confirm = 0;
            self.ack_every = 1;
        }
        if self.publish_only {
            self.consumers = 0;
        }
        if self.publishers == 0 && self.consumers == 0 {
            return usage("there is nothing to do without publishers and consumers");
        }
        if self.queues == 0 || self.threads == 0 || self.ack_every == 0 || self.stall == 0 {
            return usage("--queues, --threads, --ack-every and --stall are at least 1");
        }
        if self.publishers == 0 && self.messages.is_some() {
            return usage("--messages counts what publishers send, and there are none");
        }
        if self.topic_bindings == Some(0) {
            return usage("--topic-bindings is at least 1");
        }
        if !(self.seconds > 0.0
            && self.seconds <= SECONDS_MAX
            && self.warmup >= 0.0
            && self.warmup <= SECONDS_MAX)
        {
            return usage("--seconds and --warmup are positive and at most a week");
        }
        if self
            .rate
            .is_some_and(|rate| !(rate > 0.0 && rate.is_finite()))
        {
            return usage("--rate is positive");
        }
        if self.size > 128 << 20 {
            return usage("--size is at most 128 MiB");
        }
        self.control_uri = self.uri.clone();
        if !self.stomp_port.is_empty() {
            if self.stomp_port.len() != self.uri.len() || self.queue_type == Some(QueueType::Stream)
            {
                return usage("--stomp-port is given once for each --uri, and not for streams");
            }
            self.protocol = Protocol::Stomp;
        }
        if !self.stream_port.is_empty() {
            if self.stream_port.len() != self.uri.len()
                || self.queue_type != Some(QueueType::Stream)
            {
                return usage(
                    "--stream-port is given once for each --uri, and needs --queue-type stream",
                );
            }
            let are_few = |connections| (1..self.queues).contains(&connections);
            if are_few(self.publishers)
                || are_few(self.consumers)
                || self.exchange_type().is_some()
                || self.size > 900 << 10
            {
                return usage(
                    "the stream protocol needs a connection for each stream, no exchange, and a \
                     --size of at most 900 KiB",
                );
            }
            self.protocol = Protocol::Stream;
        }
        self.uri
            .iter_mut()
            .zip(self.stomp_port.iter().chain(&self.stream_port))
            .for_each(|(uri, port)| uri.port = *port);
        if self.protocol == Protocol::Amqp091 && self.uri[0].shown.starts_with(MQTT_SCHEME) {
            self.protocol = Protocol::Mqtt5;
        }
        if self
            .uri
            .iter()
            .any(|uri| uri.shown.starts_with(MQTT_SCHEME) != self.is_mqtt())
        {
            return usage("each --uri begins with mqtt:// for MQTT, and with amqp:// for AMQP");
        }
        if self.is_mqtt() {
            let is_for_queues = self.queue_type.is_some()
                || self.transient
                || self.drain
                || self.no_ack
                || self.calls;
            if is_for_queues || self.keys.is_some() || self.exchange_type().is_some() {
                return usage(
                    "MQTT has no queue types, exchanges, --keys, --drain, --no-ack or --calls",
                );
            }
            if self.consumers > self.queues
                && (self.check || !self.consumers.is_multiple_of(self.queues))
            {
                return usage(
                    "with MQTT all --queues have the same number of --consumers, which is 1 for \
                     --check",
                );
            }
            if self.qos > 0 && self.confirm == 0 {
                return usage("--confirm is at least 1 with a --qos of 1 or 2");
            }
            if self
                .ahead
                .is_some_and(|ahead| ahead == 0 || self.consumers == 0 || !self.is_stamped())
            {
                return usage(
                    "--ahead is at least 1, and needs consumers and a --size of at least 16",
                );
            }
            self.confirm = if self.qos == 0 { 0 } else { self.confirm };
            self.persistent |= self.check;
        } else if self.ahead.or(self.fleet).is_some() {
            return usage("--ahead and --fleet need an mqtt:// URI");
        }
        if self.protocol == Protocol::Amqp10 {
            if self.get {
                return usage("AMQP 1.0 has no basic.get: use --prefetch 1 instead of --get");
            }
            if self.check && self.size > 64 << 10 {
                return usage("--check needs a --size of at most 64 KiB with AMQP 1.0");
            }
            // A publisher waits until the session's window has room for all frames of a message.
            if self.size > 16 << 20 {
                return usage("--size is at most 16 MiB with AMQP 1.0");
            }
        }
        if self.check {
            if self.confirm == 0 || !self.is_stamped() {
                return usage(
                    "--check needs confirms or a --qos above 0, and a --size of at least 16",
                );
            }
            if self.publishers.min(self.consumers) < self.queues {
                return usage("--check needs a publisher and a consumer for each queue");
            }
            if self.queue_type == Some(QueueType::Stream) {
                return usage(
                    "--check is for queues: a stream gives each message to every consumer",
                );
            }
        }
        // The prefix and the queue's number together must fit in a short string.
        if self.queue_prefix.len() > 200 {
            return usage("--queue-prefix has at most 200 bytes");
        }
        // Acknowledging less often than the prefetch limit would deadlock: the broker would wait
        // for acknowledgements and the consumer for messages.
        if self.get {
            self.ack_every = 1;
        } else if self.prefetch > 0 {
            self.ack_every = self.ack_every.min(self.prefetch.into());
        }
        Ok(self)
    }

    pub fn is_mqtt(&self) -> bool {
        self.protocol.mqtt().is_some()
    }

    pub fn qos(&self) -> Qos {
        Qos::from_level(self.qos).unwrap_or_default()
    }

    pub fn is_stamped(&self) -> bool {
        self.size >= STAMP_LEN
    }

    pub fn queue_name(&self, index: u32) -> ShortStr {
        ShortStr::cut(&format!("{}-{}", self.queue_prefix, index + 1))
    }

    /// The queue that publishers use for the queue with this index.
    pub fn source_name(&self, index: u32) -> ShortStr {
        ShortStr::cut(&format!(
            "{}{}",
            self.queue_name(index),
            if self.dead_letters { "-source" } else { "" }
        ))
    }

    /// The type of the exchange that publishers use; `None` for the default exchange.
    pub fn exchange_type(&self) -> Option<&'static str> {
        let kinds = [
            (self.fanout, "fanout"),
            (self.topic_bindings.is_some(), "topic"),
            (self.hashed, "x-consistent-hash"),
        ];
        kinds
            .into_iter()
            .find_map(|(is_used, kind)| is_used.then_some(kind))
    }

    pub fn exchange_name(&self) -> ShortStr {
        self.exchange_type()
            .map(|kind| ShortStr::cut(&format!("{}-{kind}", self.queue_prefix)))
            .unwrap_or_default()
    }

    /// The broker of the connection with this number.
    pub fn uri_of(&self, connection: u32) -> &Uri {
        &self.uri[connection as usize % self.uri.len()]
    }

    /// How many queues, or MQTT subscribers, take each message.
    pub fn copies(&self) -> u64 {
        if self.is_mqtt() {
            return self.consumers.div_ceil(self.queues).into();
        }
        if self.fanout { self.queues.into() } else { 1 }
    }

    /// The queues for connection number `connection` out of `of`. All queues are used, with as
    /// little sharing as possible.
    pub fn queues_of(&self, connection: u32, of: u32) -> Vec<u32> {
        if of >= self.queues {
            vec![connection % self.queues]
        } else {
            (connection..self.queues).step_by(of as usize).collect()
        }
    }

    /// The part of `messages` that publisher `index` sends.
    pub fn share_of(&self, messages: u64, index: u32) -> u64 {
        let publishers = u64::from(self.publishers);
        messages / publishers + u64::from(u64::from(index) < messages % publishers)
    }

    pub fn stall(&self) -> Duration {
        Duration::from_secs(self.stall)
    }
}
