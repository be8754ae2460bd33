//! The command line.

use std::{path::PathBuf, time::Duration};

use clap::{Parser, ValueEnum};
use warren_codec::amqp091::ShortStr;
use warren_mqtt::codec::{Qos, Version};

use super::{Error, uri::Uri};

/// The bytes that the timestamp and sequence number take in a body. Shorter bodies carry no
/// timestamp, so their publish-to-delivery latency is not measured.
pub const BODY_PREFIX_BYTES: usize = 16;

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

fn parse_uri(text: &str) -> Result<Uri, crate::uri::ParseError> {
    if text.starts_with(MQTT_SCHEME) {
        Uri::parse_any_scheme(text, "/", false, 1883)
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

/// Fails with an explanation of what is wrong with the command line.
fn usage_error<T>(text: &str) -> Result<T, Error> {
    Err(Error::Usage(text.to_owned()))
}

impl Options {
    /// Validates the constraints that clap does not check, and adjusts the counts to the chosen
    /// mode.
    pub fn validate(mut self) -> Result<Self, Error> {
        self.adjust_counts_to_mode();
        self.check_ranges()?;
        self.choose_protocol()?;
        if self.is_mqtt() {
            self.check_mqtt_options()?;
            if self.qos == 0 {
                self.confirm = 0;
            }
            if self.check {
                self.persistent = true;
            }
        } else if self.ahead.is_some() || self.fleet.is_some() {
            return usage_error("--ahead and --fleet need an mqtt:// URI");
        }
        if self.protocol == Protocol::Amqp10 {
            self.check_amqp10_options()?;
        }
        if self.check {
            self.check_guarantees_are_verifiable()?;
        }
        // The prefix and the queue's number together must fit in a short string.
        if self.queue_prefix.len() > 200 {
            return usage_error("--queue-prefix has at most 200 bytes");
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

    /// Sets the counts that `--drain`, `--calls` and `--publish-only` imply.
    fn adjust_counts_to_mode(&mut self) {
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
    }

    /// Checks the counts, durations and sizes whose limits are the same for all protocols.
    fn check_ranges(&self) -> Result<(), Error> {
        if self.publishers == 0 && self.consumers == 0 {
            return usage_error("there is nothing to do without publishers and consumers");
        }
        if self.queues == 0 || self.threads == 0 || self.ack_every == 0 || self.stall == 0 {
            return usage_error("--queues, --threads, --ack-every and --stall are at least 1");
        }
        if self.publishers == 0 && self.messages.is_some() {
            return usage_error("--messages counts what publishers send, and there are none");
        }
        if self.topic_bindings == Some(0) {
            return usage_error("--topic-bindings is at least 1");
        }

        let is_duration_valid = self.seconds > 0.0 && self.seconds <= SECONDS_MAX;
        let is_warmup_valid = (0.0..=SECONDS_MAX).contains(&self.warmup);
        if !is_duration_valid || !is_warmup_valid {
            return usage_error("--seconds and --warmup are positive and at most a week");
        }
        let is_rate_valid = self.rate.is_none_or(|rate| rate > 0.0 && rate.is_finite());
        if !is_rate_valid {
            return usage_error("--rate is positive");
        }
        if self.size > 128 << 20 {
            return usage_error("--size is at most 128 MiB");
        }
        Ok(())
    }

    /// Sets the protocol that `--stomp-port`, `--stream-port` or an `mqtt://` URI implies. Those
    /// ports replace the ones in `uri`, while `control_uri` keeps the AMQP ports.
    fn choose_protocol(&mut self) -> Result<(), Error> {
        if !self.stomp_port.is_empty() {
            self.check_stomp_options()?;
            self.protocol = Protocol::Stomp;
        }
        if !self.stream_port.is_empty() {
            self.check_stream_options()?;
            self.protocol = Protocol::Stream;
        }

        self.control_uri = self.uri.clone();
        let ports = self.stomp_port.iter().chain(&self.stream_port);
        for (uri, port) in self.uri.iter_mut().zip(ports) {
            uri.port = *port;
        }

        let has_mqtt_scheme = |uri: &Uri| uri.redacted.starts_with(MQTT_SCHEME);
        if self.protocol == Protocol::Amqp091 && has_mqtt_scheme(&self.uri[0]) {
            self.protocol = Protocol::Mqtt5;
        }
        let is_mqtt = self.is_mqtt();
        if self.uri.iter().any(|uri| has_mqtt_scheme(uri) != is_mqtt) {
            return usage_error(
                "each --uri begins with mqtt:// for MQTT, and with amqp:// for AMQP",
            );
        }
        Ok(())
    }

    fn check_stomp_options(&self) -> Result<(), Error> {
        if self.stomp_port.len() != self.uri.len() || self.queue_type == Some(QueueType::Stream) {
            return usage_error("--stomp-port is given once for each --uri, and not for streams");
        }
        Ok(())
    }

    fn check_stream_options(&self) -> Result<(), Error> {
        if self.stream_port.len() != self.uri.len() || self.queue_type != Some(QueueType::Stream) {
            return usage_error(
                "--stream-port is given once for each --uri, and needs --queue-type stream",
            );
        }

        let is_fewer_than_streams = |connections| (1..self.queues).contains(&connections);
        if is_fewer_than_streams(self.publishers)
            || is_fewer_than_streams(self.consumers)
            || self.exchange_type().is_some()
            || self.size > 900 << 10
        {
            return usage_error(
                "the stream protocol needs a connection for each stream, no exchange, and a \
                 --size of at most 900 KiB",
            );
        }
        Ok(())
    }

    fn check_mqtt_options(&self) -> Result<(), Error> {
        let has_queue_option =
            self.queue_type.is_some() || self.transient || self.drain || self.no_ack || self.calls;
        if has_queue_option || self.keys.is_some() || self.exchange_type().is_some() {
            return usage_error(
                "MQTT has no queue types, exchanges, --keys, --drain, --no-ack or --calls",
            );
        }

        let consumers_share_topics = self.consumers > self.queues;
        if consumers_share_topics && (self.check || !self.consumers.is_multiple_of(self.queues)) {
            return usage_error(
                "with MQTT all --queues have the same number of --consumers, which is 1 for \
                 --check",
            );
        }
        if self.qos > 0 && self.confirm == 0 {
            return usage_error("--confirm is at least 1 with a --qos of 1 or 2");
        }
        if let Some(ahead) = self.ahead
            && (ahead == 0 || self.consumers == 0 || !self.has_timestamps())
        {
            return usage_error(
                "--ahead is at least 1, and needs consumers and a --size of at least 16",
            );
        }
        Ok(())
    }

    fn check_amqp10_options(&self) -> Result<(), Error> {
        if self.get {
            return usage_error("AMQP 1.0 has no basic.get: use --prefetch 1 instead of --get");
        }
        if self.check && self.size > 64 << 10 {
            return usage_error("--check needs a --size of at most 64 KiB with AMQP 1.0");
        }
        // A publisher waits until the session's window has room for all frames of a message.
        if self.size > 16 << 20 {
            return usage_error("--size is at most 16 MiB with AMQP 1.0");
        }
        Ok(())
    }

    /// Checks that the other options allow `--check` to follow each message from its publisher to
    /// one consumer.
    fn check_guarantees_are_verifiable(&self) -> Result<(), Error> {
        if self.confirm == 0 || !self.has_timestamps() {
            return usage_error(
                "--check needs confirms or a --qos above 0, and a --size of at least 16",
            );
        }
        if self.publishers.min(self.consumers) < self.queues {
            return usage_error("--check needs a publisher and a consumer for each queue");
        }
        if self.queue_type == Some(QueueType::Stream) {
            return usage_error(
                "--check is for queues: a stream gives each message to every consumer",
            );
        }
        Ok(())
    }

    pub fn is_mqtt(&self) -> bool {
        self.protocol.mqtt().is_some()
    }

    pub fn qos(&self) -> Qos {
        Qos::from_level(self.qos).unwrap_or_default()
    }

    /// Whether the bodies are long enough for a timestamp and a sequence number.
    pub fn has_timestamps(&self) -> bool {
        self.size >= BODY_PREFIX_BYTES
    }

    pub fn queue_name(&self, index: u32) -> ShortStr {
        ShortStr::truncated(&format!("{}-{}", self.queue_prefix, index + 1))
    }

    /// The queue that publishers use for the queue with this index.
    pub fn publish_queue_name(&self, index: u32) -> ShortStr {
        let suffix = if self.dead_letters { "-source" } else { "" };
        ShortStr::truncated(&format!("{}{suffix}", self.queue_name(index)))
    }

    /// The type of the exchange that publishers use; `None` for the default exchange.
    pub fn exchange_type(&self) -> Option<&'static str> {
        if self.fanout {
            Some("fanout")
        } else if self.topic_bindings.is_some() {
            Some("topic")
        } else if self.hashed {
            Some("x-consistent-hash")
        } else {
            None
        }
    }

    pub fn exchange_name(&self) -> ShortStr {
        self.exchange_type()
            .map(|kind| ShortStr::truncated(&format!("{}-{kind}", self.queue_prefix)))
            .unwrap_or_default()
    }

    /// The broker of the connection with this number.
    pub fn uri_for_connection(&self, connection: u32) -> &Uri {
        &self.uri[connection as usize % self.uri.len()]
    }

    /// How many queues, or MQTT subscribers, take each message.
    pub fn copies_per_message(&self) -> u64 {
        if self.is_mqtt() {
            return self.consumers.div_ceil(self.queues).into();
        }
        if self.fanout { self.queues.into() } else { 1 }
    }

    /// The queues for connection number `connection` out of `connection_count`. All queues are
    /// used, with as little sharing as possible.
    pub fn queues_for_connection(&self, connection: u32, connection_count: u32) -> Vec<u32> {
        if connection_count >= self.queues {
            vec![connection % self.queues]
        } else {
            (connection..self.queues)
                .step_by(connection_count as usize)
                .collect()
        }
    }

    /// The part of `messages` that publisher `index` sends.
    pub fn publisher_share(&self, messages: u64, index: u32) -> u64 {
        let publishers = u64::from(self.publishers);
        let gets_one_more = u64::from(index) < messages % publishers;
        messages / publishers + u64::from(gets_one_more)
    }

    pub fn stall_timeout(&self) -> Duration {
        Duration::from_secs(self.stall)
    }
}
