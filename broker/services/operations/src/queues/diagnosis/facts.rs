//! What the diagnosis knows of a queue.

use std::borrow::Cow;

use warren_directory::statistics::{QueueMetrics, SampleRange};
use warren_machines::base::{Losses, MessageBalance, QueueProgress};
use warren_machines::metadata::{Arguments, Kind, Pause, Queue};
use warren_machines::queue::{LimitingRate, ListedMessageGroup};
use warren_proto::record::RemovalReason;

use crate::cluster::votes::QuorumLoss;
use crate::queues::status::QueueStatus;

/// The samples of a queue's lengths that [`Facts::new`] needs.
pub(in crate::queues) const GROWTH_RANGE: SampleRange = SampleRange {
    age_s: 120,
    incr_s: 60,
};

/// Work counts as stopped after this multiple of the queue's longest recent job.
const PATIENCE_JOBS: u64 = 5;
/// The least patience. An election, a pause for garbage collection or a worker's restart is shorter.
const PATIENCE_MIN_MS: u64 = 30_000;
/// The least patience while too few jobs are known to tell how long they take.
const PATIENCE_WITHOUT_HISTORY_MS: u64 = 120_000;
/// So many finished messages tell how long a queue's jobs take.
const KNOWN_JOBS_MIN: u64 = 10;

/// The state of a queue that may affect its throughput. Times are in the cluster time.
#[derive(Clone, Debug, Default)]
pub(in crate::queues) struct Facts<'a> {
    pub(in crate::queues) now_ms: u64,
    pub(in crate::queues) vhost: &'a str,
    pub(in crate::queues) name: &'a str,
    pub(in crate::queues) is_stream: bool,
    pub(in crate::queues) settings: Cow<'a, Arguments>,
    pub(in crate::queues) pause: Option<&'a Pause>,
    /// Whether a queue's dead letters are routed to this one.
    pub(in crate::queues) is_dead_letter_target: bool,

    pub(in crate::queues) has_leader: bool,
    /// The nodes that have a replica and do not answer.
    pub(in crate::queues) missing_nodes: Vec<String>,
    /// The nodes whose replica cannot read a part of its log, and has left Raft to repair it.
    pub(in crate::queues) repairing_nodes: Vec<String>,
    /// The nodes whose clients the leader cannot serve.
    pub(in crate::queues) cut_off_nodes: Vec<String>,

    pub(in crate::queues) ready: u64,
    pub(in crate::queues) ready_bytes: u64,
    pub(in crate::queues) unacked: u64,
    /// Requeued messages that wait for their retry delay.
    pub(in crate::queues) delayed: u64,
    /// Messages on their way to the dead-letter exchange, or to the target of an operator's move.
    pub(in crate::queues) dead_letters: u64,
    /// Connections that have just got messages which are suspected of crashing consumers.
    pub(in crate::queues) probations: u64,
    pub(in crate::queues) consumer_count: u64,
    pub(in crate::queues) balance: Option<MessageBalance>,
    /// Empty if the leader's node runs release 0.1.0.
    pub(in crate::queues) progress: QueueProgress,
    /// The number of ready messages at the last three full minutes, the latest first.
    pub(in crate::queues) ready_by_minute: Option<[u64; 3]>,
    /// The rate at which messages enter the queue, per second.
    pub(in crate::queues) rate_in: f64,
    /// The rate at which messages leave the queue for any reason, per second.
    pub(in crate::queues) rate_out: f64,
    /// The rate at which clients acknowledge messages or take them without that, per second.
    pub(in crate::queues) rate_acknowledged: f64,

    // Only `explain_queue` collects the rest, because that takes queries for each queue.
    pub(in crate::queues) quorum_loss: Option<QuorumLoss>,
    /// Why a replica has crashed, if one has.
    pub(in crate::queues) crash: Option<String>,
    /// The leader, or else the replica with the latest counts.
    pub(in crate::queues) best_replica: Option<ReplicaLength>,
    pub(in crate::queues) losses: Losses,
    /// A clause for each node that is short of memory or disk.
    pub(in crate::queues) alarms: Vec<String>,
    /// What is wrong with the disk of the leader's node, if that is sick.
    pub(in crate::queues) sick_leader: Option<String>,
    /// What is wrong with each sick disk that has another replica.
    pub(in crate::queues) sick_followers: Vec<String>,
    pub(in crate::queues) consumers: Vec<ConsumerFacts>,
    /// The workers that may hang, the longest silence first.
    pub(in crate::queues) silent_workers: Vec<WorkerFacts>,
    /// If all ready messages wait behind unsettled ones: the largest message groups, as far as the
    /// caller may know them.
    pub(in crate::queues) held_up: Option<Vec<ListedMessageGroup>>,
    /// The rate limit that keeps ready messages from consumers with credit, if one does.
    pub(in crate::queues) limiting_rate: Option<LimitingRate>,
}

/// The number of messages in the replica on a node.
#[derive(Clone, Debug)]
pub(in crate::queues) struct ReplicaLength {
    pub(in crate::queues) node: String,
    pub(in crate::queues) messages: u64,
}

/// A consumer of the queue.
#[derive(Clone, Debug, Default)]
pub(in crate::queues) struct ConsumerFacts {
    /// A display name, made of the consumer's tag and its connection.
    pub(in crate::queues) name: String,
    pub(in crate::queues) unsettled: u64,
    /// Whether the consumer is on standby while another one is the single active consumer.
    pub(in crate::queues) is_on_standby: bool,
}

/// A consumer or a user of basic.get that holds messages, and has settled none for some time.
#[derive(Clone, Debug, Default)]
pub(in crate::queues) struct WorkerFacts {
    /// A display name, made of the consumer's tag and its connection.
    pub(in crate::queues) name: String,
    /// What `close_connection` takes; `None` if the worker has no client's connection.
    pub(in crate::queues) connection_pid: Option<String>,
    pub(in crate::queues) held_count: u64,
    pub(in crate::queues) silent_since_ms: u64,
    /// Whether output is waiting for the client to read from its socket.
    pub(in crate::queues) is_blocked: bool,
}

impl<'a> Facts<'a> {
    /// The facts that the queue's metadata and statistics give. The statistics should have the
    /// samples of [`GROWTH_RANGE`].
    pub(in crate::queues) fn new(queue: &'a Queue, status: &QueueStatus<'_>, now_ms: u64) -> Self {
        let mut facts = Self {
            now_ms,
            vhost: &queue.vhost,
            name: &queue.name,
            is_stream: queue.kind == Kind::Stream,
            settings: Cow::Borrowed(&queue.settings),
            pause: queue.pause.as_deref(),
            has_leader: status.leader.is_some(),
            ..Self::default()
        };
        if let Some(metrics) = &status.metrics {
            facts.add_statistics(metrics);
        }
        facts
    }

    fn add_statistics(&mut self, metrics: &QueueMetrics) {
        self.ready = metrics.lengths.now.messages_ready;
        self.ready_bytes = metrics.gauges.message_bytes_ready;
        self.unacked = metrics.lengths.now.messages_unacknowledged;
        self.delayed = metrics.gauges.messages_delayed;
        self.dead_letters = metrics.gauges.messages_dlx;
        self.probations = metrics.gauges.probations;
        self.consumer_count = metrics.gauges.consumers;
        self.balance = Some(metrics.balance);
        self.progress = metrics.progress;

        if let [last, second, third] = metrics.lengths.samples.as_slice() {
            let samples = [last, second, third];
            self.ready_by_minute = Some(samples.map(|sample| sample.values.messages_ready));
        }
        self.rate_in = metrics.messages.rate("publish");
        self.rate_out = metrics.leaving_rate();
        self.rate_acknowledged = metrics.messages.rate("ack")
            + metrics.messages.rate("deliver_no_ack")
            + metrics.messages.rate("get_no_ack");
    }

    /// How many milliseconds have passed since `time_ms`.
    pub(super) fn elapsed_ms(&self, time_ms: u64) -> u64 {
        self.now_ms.saturating_sub(time_ms)
    }

    /// Whether `time_ms` is longer ago than the queue's jobs can explain.
    pub(super) fn is_long_ago(&self, time_ms: u64) -> bool {
        let least_ms = if self.knows_its_jobs() {
            PATIENCE_MIN_MS
        } else {
            PATIENCE_WITHOUT_HISTORY_MS
        };
        let patience_ms = self.progress.longest_job_ms.saturating_mul(PATIENCE_JOBS);
        self.elapsed_ms(time_ms) > patience_ms.max(least_ms)
    }

    /// Whether enough messages were finished to tell how long the queue's jobs take.
    pub(super) fn knows_its_jobs(&self) -> bool {
        self.progress.finished_count >= KNOWN_JOBS_MIN
    }

    /// Whether a client has finished a message lately.
    pub(super) fn is_being_worked_on(&self) -> bool {
        match self.progress.last_finished_at_ms {
            Some(finished_ms) => !self.is_long_ago(finished_ms),
            None => self.rate_acknowledged > 0.0,
        }
    }

    /// Whether the oldest ready message has waited for longer than the queue's jobs can explain.
    pub(super) fn has_waited_long(&self) -> bool {
        let arrived_ms = self.progress.oldest_ready_at_ms;
        arrived_ms.is_some_and(|arrived_ms| self.is_long_ago(arrived_ms))
    }

    /// Whether the queue is there to delay messages: they expire into a dead-letter exchange, and
    /// no more of them were acknowledged than have gone that way.
    pub(super) fn is_delay_queue(&self) -> bool {
        let expires = self.settings.message_ttl_ms.is_some() || self.progress.has_expiring_messages;
        self.consumer_count == 0
            && expires
            && self.settings.dead_letter_exchange.is_some()
            && self.gone(RemovalReason::Acknowledged) <= self.gone(RemovalReason::DeadLettered)
    }

    /// Whether the queue only keeps dead letters for an operator. A work queue gets dead letters too
    /// if its retries pass a delay queue, but its workers have acknowledged messages.
    pub(super) fn is_unread_dead_letter_queue(&self) -> bool {
        self.consumer_count == 0
            && self.is_dead_letter_target
            && self.gone(RemovalReason::Acknowledged) == 0
    }

    /// How many messages have left the queue for this reason.
    fn gone(&self, reason: RemovalReason) -> u64 {
        self.balance.map_or(0, |balance| balance.gone[reason])
    }
}
