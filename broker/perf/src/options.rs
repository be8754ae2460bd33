//! The command line.

use std::{path::PathBuf, time::Duration};

use clap::{Parser, ValueEnum};
use warren_codec::amqp091::ShortStr;

use super::{Error, uri::Uri};

/// The bytes that the timestamp and sequence number take in a body. Shorter bodies carry no timestamp, so their
/// publish-to-delivery latency is not measured.
pub const STAMP_LEN: usize = 16;

/// Generates load on an AMQP broker and reports throughput and latency.
#[derive(Debug, Clone, Parser)]
#[command(name = "warren-perf", version)]
pub struct Options {
    /// A broker; given several times, connections are spread over them in turn
    #[arg(long, value_name = "URI", default_value = "amqp://guest:guest@127.0.0.1:5672")]
    pub uri: Vec<Uri>,
    /// What publishers and consumers speak; queues are always declared and deleted over AMQP 0-9-1
    #[arg(long, default_value = "amqp091")]
    pub protocol: AmqpVersion,

    /// Connections that publish
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub publishers: u32,
    /// Connections that consume
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub consumers: u32,
    /// Number of queues; they are assigned round-robin to publishers and to consumers
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub queues: u32,
    /// Queues are named PREFIX-1, PREFIX-2, ...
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
    /// One client calls a service through a request queue and a reply queue, one call at a time and without confirms.
    /// Replies count as consumed, and their delivery latency is the round trip
    #[arg(long, requires = "delete", conflicts_with_all = [
        "protocol", "publishers", "consumers", "queues", "fanout", "topic_bindings", "confirm", "rate", "ack_every",
        "messages", "publish_only", "drain", "check",
    ])]
    pub calls: bool,

    /// Persistent messages (delivery mode 2)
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

    /// Unacknowledged messages per consumer, or its link credit (0: no limit)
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
    /// Delete queues and exchanges afterwards
    #[arg(long)]
    pub delete: bool,

    /// Do not measure, but check that no confirmed message is lost, doubled or reordered. Clients fail over to the next
    /// --uri, and messages are persistent
    #[arg(long, requires = "rate", conflicts_with_all = [
        "fanout", "topic_bindings", "no_ack", "messages", "warmup", "publish_only", "drain", "watch", "json",
    ])]
    pub check: bool,
    /// With --check: a fault, with the shell commands that cause and mend it. Given several times, faults take turns
    #[arg(long, num_args = 3, value_names = ["NAME", "CAUSE", "MEND"], requires = "check")]
    pub fault: Vec<String>,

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
pub enum AmqpVersion {
    Amqp091,
    Amqp10,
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
    /// Validates the constraints that clap does not check, and adjusts the counts to the chosen mode.
    pub fn checked(mut self) -> Result<Self, Error> {
        let usage = |text: &str| Err(Error::Usage(text.to_owned()));
        if self.drain {
            self.publishers = 0;
        }
        if self.calls {
            // The service and the caller are consumers that answer each delivery.
            (self.publishers, self.consumers, self.queues, self.confirm, self.ack_every) = (0, 2, 2, 0, 1);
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
        if !(self.seconds > 0.0 && self.seconds <= SECONDS_MAX && self.warmup >= 0.0 && self.warmup <= SECONDS_MAX) {
            return usage("--seconds and --warmup are positive and at most a week");
        }
        if self.rate.is_some_and(|rate| !(rate > 0.0 && rate.is_finite())) {
            return usage("--rate is positive");
        }
        if self.size > 128 << 20 {
            return usage("--size is at most 128 MiB");
        }
        if self.protocol == AmqpVersion::Amqp10 {
            if self.get {
                return usage("AMQP 1.0 has no basic.get: use --prefetch 1 instead of --get");
            }
            if self.check {
                return usage("--check speaks only AMQP 0-9-1");
            }
            // A publisher waits until the session's window has room for all frames of a message.
            if self.size > 16 << 20 {
                return usage("--size is at most 16 MiB with AMQP 1.0");
            }
        }
        if self.check {
            if self.confirm == 0 || !self.is_stamped() {
                return usage("--check needs confirms, and a --size of at least 16");
            }
            if self.publishers.min(self.consumers) < self.queues {
                return usage("--check needs a publisher and a consumer for each queue");
            }
            if self.queue_type == Some(QueueType::Stream) {
                return usage("--check is for queues: a stream gives each message to every consumer");
            }
        }
        // The prefix and the queue's number together must fit in a short string.
        if self.queue_prefix.len() > 200 {
            return usage("--queue-prefix has at most 200 bytes");
        }
        // Acknowledging less often than the prefetch limit would deadlock: the broker would wait for acknowledgements
        // and the consumer for messages.
        if self.get {
            self.ack_every = 1;
        } else if self.prefetch > 0 {
            self.ack_every = self.ack_every.min(self.prefetch.into());
        }
        Ok(self)
    }

    pub fn is_stamped(&self) -> bool {
        self.size >= STAMP_LEN
    }

    pub fn queue_name(&self, index: u32) -> ShortStr {
        ShortStr::cut(&format!("{}-{}", self.queue_prefix, index + 1))
    }

    /// The type of the exchange that publishers use; `None` for the default exchange.
    pub fn exchange_type(&self) -> Option<&'static str> {
        if self.fanout { Some("fanout") } else { self.topic_bindings.and(Some("topic")) }
    }

    pub fn exchange_name(&self) -> ShortStr {
        self.exchange_type().map(|kind| ShortStr::cut(&format!("{}-{kind}", self.queue_prefix))).unwrap_or_default()
    }

    /// The broker of the connection with this number.
    pub fn uri_of(&self, connection: u32) -> &Uri {
        &self.uri[connection as usize % self.uri.len()]
    }

    /// How many queues take each message.
    pub fn copies(&self) -> u64 {
        if self.fanout { self.queues.into() } else { 1 }
    }

    /// The queues for connection number `connection` out of `of`. All queues are used, with as little sharing as
    /// possible.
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
