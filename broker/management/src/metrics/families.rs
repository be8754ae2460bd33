//! The metrics, grouped into the families of `/metrics/detailed`: name, type, help text and source of the value.

use std::time::Duration;

use warren_admin::NodeFacts;
use warren_admin::local::Replica;
use warren_cluster::group::Status;
use warren_runtime::statistics::{
    ChannelGauges, DeadLettered, Delivered, ExchangeMessages, Messages, QueueReport, Totals, Traffic,
};

use super::text::{Number, Type};

/// Metrics for one kind of object that are selected together.
pub(super) struct Family<T: 'static> {
    pub(super) name: &'static str,
    pub(super) metrics: &'static [Metric<T>],
}

pub(super) struct Metric<T> {
    pub(super) name: &'static str,
    pub(super) of: Type,
    pub(super) help: &'static str,
    read: Read<T>,
}

enum Read<T> {
    Integer(fn(&T) -> u64),
    /// Reads a floating-point value. It is only meaningful per object, and cannot be summed.
    Float(fn(&T) -> f64),
}

impl<T> Metric<T> {
    pub(super) fn read(&self, object: &T) -> Number {
        match self.read {
            Read::Integer(read) => Number::Integer(read(object)),
            Read::Float(read) => Number::Float(read(object)),
        }
    }

    pub(super) fn has_sum(&self) -> bool {
        matches!(self.read, Read::Integer(_))
    }
}

const fn counter<T>(name: &'static str, help: &'static str, read: fn(&T) -> u64) -> Metric<T> {
    let (of, read) = (Type::Counter, Read::Integer(read));
    Metric { name, of, help, read }
}

const fn gauge<T>(name: &'static str, help: &'static str, read: fn(&T) -> u64) -> Metric<T> {
    let (of, read) = (Type::Gauge, Read::Integer(read));
    Metric { name, of, help, read }
}

const fn part<T>(name: &'static str, help: &'static str, read: fn(&T) -> f64) -> Metric<T> {
    let (of, read) = (Type::Gauge, Read::Float(read));
    Metric { name, of, help, read }
}

/// The data from which this node's own metrics are read.
pub(super) struct Node {
    pub(super) facts: NodeFacts,
    pub(super) totals: Totals,
}

#[expect(clippy::cast_precision_loss, reason = "nobody runs for that long")]
pub(super) const NODE: &[Family<Node>] = &[
    Family {
        name: "connection_churn_metrics",
        metrics: &[
            counter("connections_opened_total", "Clients that logged in", |node| node.totals.churn.connection_created),
            counter("connections_closed_total", "Connections that ended", |node| node.totals.churn.connection_closed),
            counter("channels_opened_total", "Channels that were opened", |node| node.totals.churn.channel_created),
            counter("channels_closed_total", "Channels that were closed", |node| node.totals.churn.channel_closed),
            counter("queues_declared_total", "Declarations of queues, existing ones included", |node| {
                node.totals.churn.queue_declared
            }),
            counter("queues_created_total", "Queues that were created", |node| node.totals.churn.queue_created),
            counter("queues_deleted_total", "Queues that were deleted", |node| node.totals.churn.queue_deleted),
        ],
    },
    Family {
        name: "node_coarse_metrics",
        metrics: &[
            gauge("process_open_fds", "Open file descriptors", |node| node.facts.descriptors),
            gauge("process_open_tcp_sockets", "Client connections", |node| node.facts.connections),
            gauge("process_resident_memory_bytes", "Resident memory", |node| node.facts.memory),
            gauge("disk_space_available_bytes", "Free space on the disk of the data directory", |node| {
                node.facts.disk_free
            }),
        ],
    },
    Family {
        name: "node_metrics",
        metrics: &[
            gauge("process_max_fds", "File descriptors that may be open", |node| node.facts.descriptors_max),
            gauge("process_max_tcp_sockets", "Client connections that there may be", |node| node.facts.connections_max),
            gauge("resident_memory_limit_bytes", "Resident memory above which publishers are held back", |node| {
                node.facts.memory_max
            }),
            gauge("disk_space_available_limit_bytes", "Free disk space below which publishers are held back", |node| {
                node.facts.disk_free_min
            }),
            part("erlang_uptime_seconds", "Time since the node started", |node| node.facts.uptime_ms as f64 / 1_000.0),
        ],
    },
];

/// Queue metrics, labelled `vhost` and `queue`. Requesting any of the first three families also returns `queue_info`.
pub(super) const QUEUES: &[Family<QueueReport>] = &[
    Family {
        name: "queue_coarse_metrics",
        metrics: &[
            gauge("queue_messages_ready", "Messages that wait for a consumer", |queue| queue.lengths.messages_ready),
            gauge("queue_messages_unacked", "Messages that consumers have not acknowledged yet", |queue| {
                queue.lengths.messages_unacknowledged
            }),
            gauge("queue_messages", "All messages of the queue", |queue| queue.lengths.messages),
        ],
    },
    Family {
        name: "queue_consumer_count",
        metrics: &[gauge("queue_consumers", "Consumers", |queue| queue.gauges.consumers)],
    },
    Family {
        name: "queue_metrics",
        metrics: &[
            gauge("queue_consumers", "Consumers", |queue| queue.gauges.consumers),
            part("queue_consumer_capacity", "Part of the time in which consumers can take messages at once", |queue| {
                queue.utilisation
            }),
            part("queue_consumer_utilisation", "The same as queue_consumer_capacity", |queue| queue.utilisation),
            gauge("queue_process_memory_bytes", "Memory of the replica that leads, approximately", |queue| {
                queue.gauges.memory
            }),
            gauge("queue_messages_persistent", "Messages that are on disk", |queue| {
                queue.lengths.messages - queue.gauges.messages_ram.min(queue.lengths.messages)
            }),
            gauge("queue_messages_persistent_bytes", "Payload of messages that are on disk", |queue| {
                bytes(queue) - queue.gauges.message_bytes_ram.min(bytes(queue))
            }),
            gauge("queue_messages_ram", "Messages that are in memory only", |queue| queue.gauges.messages_ram),
            gauge("queue_messages_ram_bytes", "Payload of messages that are in memory only", |queue| {
                queue.gauges.message_bytes_ram
            }),
            gauge("queue_messages_bytes", "Payload of all messages", bytes),
            gauge("queue_messages_ready_bytes", "Payload of messages that wait for a consumer", |queue| {
                queue.gauges.message_bytes_ready
            }),
            gauge(
                "queue_messages_unacked_bytes",
                "Payload of messages that consumers have not acknowledged yet",
                |queue| queue.gauges.message_bytes_unacknowledged,
            ),
            counter("queue_disk_reads_total", "Messages that were read from disk", |queue| queue.disk.reads),
            counter("queue_disk_writes_total", "Messages that were written to disk", |queue| queue.disk.writes),
        ],
    },
    Family {
        name: "queue_delivery_metrics",
        metrics: &[
            counter("queue_get_ack_total", "Messages fetched with basic.get, to be acknowledged", |queue| {
                queue.messages.get
            }),
            counter("queue_get_total", "Messages fetched with basic.get without acknowledgement", |queue| {
                queue.messages.get_no_ack
            }),
            counter("queue_get_empty_total", "Calls of basic.get that found no message", |queue| {
                queue.messages.get_empty
            }),
            counter(
                "queue_messages_delivered_ack_total",
                "Messages delivered to consumers, to be acknowledged",
                |queue| queue.messages.deliver,
            ),
            counter(
                "queue_messages_delivered_total",
                "Messages delivered to consumers without acknowledgement",
                |queue| queue.messages.deliver_no_ack,
            ),
            counter(
                "queue_messages_redelivered_total",
                "Deliveries of messages that had been delivered before",
                |queue| queue.messages.redeliver,
            ),
            counter("queue_messages_acked_total", "Messages that consumers acknowledged", |queue| queue.messages.ack),
        ],
    },
];

/// Metrics for each pair of queue and exchange, labelled `vhost`, `queue` and `exchange`.
pub(super) const QUEUE_EXCHANGES: &[Family<Messages>] = &[Family {
    name: "queue_exchange_metrics",
    metrics: &[counter(
        "queue_exchange_messages_published_total",
        "Messages that exchanges sent to the queue",
        |messages| messages.publish,
    )],
}];

fn bytes(queue: &QueueReport) -> u64 {
    queue.gauges.message_bytes_ready + queue.gauges.message_bytes_unacknowledged
}

/// Publish counts, labelled `channel`, `queue_vhost`, `queue`, `exchange_vhost` and `exchange`.
pub(super) const PUBLISHED: &[Family<Messages>] = &[Family {
    name: "channel_queue_exchange_metrics",
    metrics: &[counter("queue_messages_published_total", "Messages published to the queue", |messages| {
        messages.publish
    })],
}];

/// A replica's term, log indexes and commit latency.
pub(super) struct Raft {
    term: u64,
    last_index: u64,
    commit: u64,
    applied: u64,
    snapshot_index: u64,
    commit_latency: Duration,
}

impl Raft {
    pub(super) fn of_status(status: &Status) -> Self {
        Self {
            term: status.term,
            last_index: status.last_index,
            commit: status.commit,
            applied: status.applied,
            snapshot_index: status.snapshot_index,
            commit_latency: status.commit_latency,
        }
    }

    pub(super) fn of_replica(replica: &Replica) -> Self {
        Self {
            term: replica.term.unwrap_or_default(),
            last_index: replica.last_index.unwrap_or_default(),
            commit: replica.commit.unwrap_or_default(),
            applied: replica.applied.unwrap_or_default(),
            snapshot_index: replica.snapshot_index.unwrap_or_default(),
            commit_latency: Duration::from_micros(replica.commit_latency_us),
        }
    }
}

/// Raft metrics, labelled `vhost` and `queue`, or `ra_system` for the metadata group.
pub(super) const RAFT: &[Family<Raft>] = &[Family {
    name: "ra_metrics",
    metrics: &[
        gauge("raft_term", "Raft term, which every election raises", |raft| raft.term),
        gauge("raft_commit_index", "Last log entry that a majority has", |raft| raft.commit),
        gauge("raft_last_applied", "Last log entry that was applied", |raft| raft.applied),
        gauge("raft_last_written_index", "Last entry of the log", |raft| raft.last_index),
        gauge("raft_snapshot_index", "Last log entry that the snapshot contains", |raft| raft.snapshot_index),
        part("raft_commit_latency_seconds", "Time from a recent proposal until it was applied", |raft| {
            raft.commit_latency.as_secs_f64()
        }),
        gauge("raft_log_commit_index", "Former name of raft_commit_index", |raft| raft.commit),
        gauge("raft_log_last_written_index", "Former name of raft_last_written_index", |raft| raft.last_index),
        gauge("raft_log_snapshot_index", "Former name of raft_snapshot_index", |raft| raft.snapshot_index),
    ],
}];

/// Exchange metrics, labelled `vhost` and `exchange`.
pub(super) const EXCHANGES: &[Family<ExchangeMessages>] = &[Family {
    name: "exchange_metrics",
    metrics: &[
        counter("exchange_messages_published_total", "Messages published to the exchange", |exchange| {
            exchange.publish_in
        }),
        counter("exchange_messages_confirmed_total", "Messages that were confirmed to their publishers", |exchange| {
            exchange.confirm
        }),
        counter("exchange_messages_unroutable_returned_total", "Mandatory messages that no queue wanted", |exchange| {
            exchange.return_unroutable
        }),
        counter("exchange_messages_unroutable_dropped_total", "Other messages that no queue wanted", |exchange| {
            exchange.drop_unroutable
        }),
    ],
}];

/// Channel metrics, labelled `channel`.
pub(super) const CHANNELS: &[Family<ChannelGauges>] = &[Family {
    name: "channel_metrics",
    metrics: &[
        gauge("channel_consumers", "Consumers of the channel", |gauges| gauges.consumers),
        gauge("channel_messages_unacked", "Messages delivered and not acknowledged yet", |gauges| {
            gauges.messages_unacknowledged
        }),
        gauge("channel_messages_unconfirmed", "Messages published and not confirmed yet", |gauges| {
            gauges.messages_unconfirmed
        }),
        gauge(
            "channel_messages_uncommitted",
            "Messages published in a transaction that is not committed yet",
            |gauges| gauges.messages_uncommitted,
        ),
        gauge("channel_acks_uncommitted", "Acknowledgements in a transaction that is not committed yet", |gauges| {
            gauges.acks_uncommitted
        }),
        gauge("consumer_prefetch", "Messages that a new consumer may hold", |gauges| gauges.prefetch_count),
        gauge("channel_prefetch", "Messages that all consumers of the channel together may hold", |gauges| {
            gauges.global_prefetch_count
        }),
    ],
}];

/// Metrics for a channel's publishes to an exchange, labelled `channel`, `vhost` and `exchange`.
pub(super) const CHANNEL_EXCHANGES: &[Family<Messages>] = &[Family {
    name: "channel_exchange_metrics",
    metrics: &[
        counter("channel_messages_published_total", "Messages that the channel published", |messages| messages.publish),
        counter("channel_messages_confirmed_total", "Messages of the channel that were confirmed", |messages| {
            messages.confirm
        }),
        counter(
            "channel_messages_unroutable_returned_total",
            "Mandatory messages of the channel that no queue wanted",
            |messages| messages.return_unroutable,
        ),
        counter(
            "channel_messages_unroutable_dropped_total",
            "Other messages of the channel that no queue wanted",
            |messages| messages.drop_unroutable,
        ),
    ],
}];

/// Metrics for a channel's deliveries from a queue, labelled `channel`, `vhost` and `queue`.
pub(super) const CHANNEL_QUEUES: &[Family<Messages>] = &[Family {
    name: "channel_queue_metrics",
    metrics: &[
        counter("channel_get_ack_total", "Messages fetched with basic.get, to be acknowledged", |messages| {
            messages.get
        }),
        counter("channel_get_total", "Messages fetched with basic.get without acknowledgement", |messages| {
            messages.get_no_ack
        }),
        counter("channel_get_empty_total", "Calls of basic.get that found no message", |messages| messages.get_empty),
        counter(
            "channel_messages_delivered_ack_total",
            "Messages delivered to consumers, to be acknowledged",
            |messages| messages.deliver,
        ),
        counter(
            "channel_messages_delivered_total",
            "Messages delivered to consumers without acknowledgement",
            |messages| messages.deliver_no_ack,
        ),
        counter(
            "channel_messages_redelivered_total",
            "Deliveries of messages that had been delivered before",
            |messages| messages.redeliver,
        ),
        counter("channel_messages_acked_total", "Messages that consumers acknowledged", |messages| messages.ack),
    ],
}];

/// A connection's traffic, channel count and unwritten bytes.
pub(super) type Connection = (Traffic, u64, u64);

/// Connection metrics. Their label is called `channel`, but identifies the connection.
pub(super) const CONNECTIONS: &[Family<Connection>] = &[
    Family {
        name: "connection_coarse_metrics",
        metrics: &[
            counter("connection_incoming_bytes_total", "Bytes received", |(traffic, ..)| traffic.recv_oct),
            counter("connection_outgoing_bytes_total", "Bytes sent", |(traffic, ..)| traffic.send_oct),
        ],
    },
    Family {
        name: "connection_metrics",
        metrics: &[
            counter("connection_incoming_packets_total", "Frames received", |(traffic, ..)| traffic.recv_cnt),
            counter("connection_outgoing_packets_total", "Writes", |(traffic, ..)| traffic.send_cnt),
            gauge("connection_channels", "Open channels", |(_, channels, _)| *channels),
            gauge("connection_pending_packets", "Bytes waiting to be sent", |(_, _, pending)| *pending),
        ],
    },
];

/// Delivery counters, labelled `protocol` and `queue_type`.
pub(super) const DELIVERED: &[Metric<Delivered>] = &[
    counter("global_messages_delivered_total", "Messages delivered in any way", |of| of.all()),
    counter(
        "global_messages_delivered_consume_auto_ack_total",
        "Messages delivered to consumers that do not acknowledge",
        |of| of.consume_no_ack,
    ),
    counter(
        "global_messages_delivered_consume_manual_ack_total",
        "Messages delivered to consumers that acknowledge",
        |of| of.consume_ack,
    ),
    counter(
        "global_messages_delivered_get_auto_ack_total",
        "Messages fetched with basic.get without acknowledgement",
        |of| of.get_no_ack,
    ),
    counter(
        "global_messages_delivered_get_manual_ack_total",
        "Messages fetched with basic.get, to be acknowledged",
        |of| of.get_ack,
    ),
    counter("global_messages_get_empty_total", "Calls of basic.get that found no message", |of| of.get_empty),
    counter("global_messages_redelivered_total", "Deliveries of messages that had been delivered before", |of| {
        of.redelivered
    }),
    counter("global_messages_acknowledged_total", "Messages that consumers acknowledged", |of| of.acknowledged),
];

/// Dead-letter counters, labelled `queue_type` and `dead_letter_strategy`.
pub(super) const DEAD_LETTERED: &[Metric<DeadLettered>] = &[
    counter("global_messages_dead_lettered_maxlen_total", "Messages that left a queue that was too long", |of| {
        of.maxlen
    }),
    counter("global_messages_dead_lettered_expired_total", "Messages that had waited too long", |of| of.expired),
    counter("global_messages_dead_lettered_rejected_total", "Messages that consumers rejected", |of| of.rejected),
    counter("global_messages_dead_lettered_delivery_limit_total", "Messages that had failed too often", |of| {
        of.delivery_limit
    }),
    counter(
        "global_messages_dead_lettered_confirmed_total",
        "Dead letters that have reached all their targets",
        |of| of.confirmed,
    ),
];
