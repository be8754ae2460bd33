//! The metrics: a table for each kind of object, with the name, help text and source of each value.
//! The sources are the metrics that the HTTP API shows too.
//!
//! A line in brackets names the families of `/metrics/detailed` that select the metrics below it.
//! Metrics of no family are missing there. [`Text::metric`](super::text::Text::metric) derives a
//! metric's prefix and type from its name.

#![allow(
    unused_variables,
    reason = "a metric need not read all parts of its object"
)]

use std::time::UNIX_EPOCH;

use warren_bridge::State;
use warren_cluster::group::Status;
use warren_directory::statistics::{
    ClientGauges, DeadLettered, ExchangeMessages, Logins, MessageAges, Messages, ProtocolTotals,
    QueueReport, StatisticsTotals, Traffic,
};
use warren_machines::base::MessageBalance;
use warren_machines::metadata::Pause;
use warren_operations::Broker;
use warren_operations::cluster::redundancy::{Findings, Kind};
use warren_operations::cluster::sickness;
use warren_operations::node::facts::{self, NodeFacts};
use warren_operations::queues::hidden;

use super::text::Number;

/// Groups of metrics, each with the names of its families.
pub(super) type Table<T> = &'static [(&'static [&'static str], &'static [Metric<T>])];

pub(super) struct Metric<T> {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) read: fn(&T) -> Number,
}

macro_rules! table {
    (|$object:pat_param| { $([$($family:ident),*] $($name:ident $help:literal = $value:expr;)*)* }) => {
        &[$((
            &[$(stringify!($family)),*],
            &[$(Metric { name: stringify!($name), help: $help, read: |$object| Number::from($value) }),*],
        )),*]
    };
}

/// The data from which this node's own metrics are read.
pub(super) struct Node {
    pub(super) broker: Broker,
    pub(super) facts: NodeFacts,
    pub(super) redundancy: Findings,
    pub(super) sums: StatisticsTotals,
    /// The sum over the queues that this node leads.
    pub(super) queues: QueueReport,
}

/// The node's metrics, without labels. `alarms_file_descriptor_limit` exists only because an alert
/// rule reads it.
pub(super) const NODE: Table<Node> = table!(|of| {
    []
        connections "Clients that have logged in" = of.sums.clients.connections;
        channels "Open channels" = of.sums.clients.channels;
        consumers "Consumers of the node's clients" = of.sums.clients.consumers;
        queues "Queues that the node leads or stands in for" = of.queues.gauges.queues;
        unreachable_cluster_peers_count "Nodes of the cluster that this one does not hear"
            = of.broker.nodes().len().saturating_sub(of.broker.running().len()) as u64;
        alarms_memory_used_watermark "Whether the node is short of memory" = u64::from(of.facts.memory_alarm);
        alarms_free_disk_space_watermark "Whether the node is short of disk space" = u64::from(of.facts.disk_alarm);
        alarms_file_descriptor_limit "Always 0: there is no such alarm" = 0;
        process_start_time_seconds "When the node started, since 1970"
            = (UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64() - of.facts.uptime_ms as f64 / 1_000.0).round();
        warren_queues_without_majority "Replicated queues of whose nodes this one reaches no majority"
            = of.redundancy.count(Kind::QueuesWithoutMajority);
        warren_no_majority "Whether this node hears no majority of its cluster" = of.redundancy.count(Kind::NoMajority);
        warren_queues_under_replicated "Queues of the cluster with too few replicas on the nodes that this one hears"
            = of.redundancy.count(Kind::UnderReplicated);
        warren_groups_with_zone_majority "Queues that would stop without one zone, plus one if the metadata would"
            = of.redundancy.count(Kind::ZoneMajority);
        warren_moves "Queues whose replicas are being added or moved, plus one while new nodes await their share"
            = of.redundancy.count(Kind::Moving);
        warren_reconciliation_paused "Whether an operator has paused the reconciler" = of.redundancy.count(Kind::Paused);
        warren_queues_unreachable "Queues of whose nodes this one reaches none, so that their messages are not counted"
            = warren_operations::statistics::unreachable_queues(&of.broker) as u64;
        warren_ended_queues "Deleted queues of the cluster that still hand on dead letters"
            = hidden::ended_queues(&of.broker).len() as u64;
        warren_disk_sick "Whether this node's disk hangs or is far slower than those of a majority"
            = u64::from(sickness::is_disk_sick(&of.broker));
        warren_clock_skewed "Whether this node's clock is 10 s or more off from most others"
            = u64::from(facts::is_clock_skewed(&of.broker));
    [connection_churn_metrics]
        connections_opened_total "Clients that logged in" = of.sums.churn.now.connection_created;
        connections_closed_total "Connections that ended" = of.sums.churn.now.connection_closed;
        channels_opened_total "Channels that were opened" = of.sums.churn.now.channel_created;
        channels_closed_total "Channels that were closed" = of.sums.churn.now.channel_closed;
        queues_declared_total "Declarations of queues, existing ones included" = of.sums.churn.now.queue_declared;
        queues_created_total "Queues that were created" = of.sums.churn.now.queue_created;
        queues_deleted_total "Queues that were deleted" = of.sums.churn.now.queue_deleted;
    [node_coarse_metrics]
        process_open_fds "Open file descriptors" = of.facts.descriptors;
        process_open_tcp_sockets "AMQP connections" = of.facts.connections;
        process_resident_memory_bytes "Resident memory" = of.facts.memory;
        disk_space_available_bytes "Free space on the disk of the data directory" = of.facts.disk_free;
    [node_metrics]
        process_max_fds "File descriptors that may be open" = of.facts.descriptors_max;
        process_max_tcp_sockets "AMQP connections that there may be" = of.facts.connections_max;
        resident_memory_limit_bytes "Resident memory above which publishers are held back" = of.facts.memory_max;
        disk_space_available_limit_bytes "Free disk space below which publishers are held back"
            = of.facts.disk_free_min;
        erlang_uptime_seconds "Time since the node started" = of.facts.uptime_ms as f64 / 1_000.0;
});

/// Queue metrics, labelled `vhost` and `queue`.
pub(super) const QUEUES: Table<QueueReport> = table!(|of| {
    [queue_coarse_metrics]
        queue_messages_ready "Messages that wait for a consumer" = of.lengths.messages_ready;
        queue_messages_unacked "Messages that consumers have not acknowledged yet" = of.lengths.messages_unacknowledged;
        queue_messages "All messages of the queue" = of.lengths.messages;
        warren_queue_counted_by_replica "Queues without a leader, whose metrics come from this node's replica and may lag"
            = of.gauges.stand_ins;
    [queue_consumer_count, queue_metrics]
        queue_consumers "Consumers" = of.gauges.consumers;
    [queue_metrics]
        queue_process_memory_bytes "Memory of the replica that leads, approximately" = of.gauges.memory;
        queue_messages_persistent "Messages that are on disk"
            = of.lengths.messages - of.gauges.messages_ram.min(of.lengths.messages);
        queue_messages_persistent_bytes "Payload of messages that are on disk"
            = of.gauges.message_bytes() - of.gauges.message_bytes_ram.min(of.gauges.message_bytes());
        queue_messages_ram "Messages that are in memory only" = of.gauges.messages_ram;
        queue_messages_ram_bytes "Payload of messages that are in memory only" = of.gauges.message_bytes_ram;
        queue_messages_bytes "Payload of all messages" = of.gauges.message_bytes();
        queue_messages_ready_bytes "Payload of messages that wait for a consumer" = of.gauges.message_bytes_ready;
        queue_messages_unacked_bytes "Payload of messages that consumers have not acknowledged yet"
            = of.gauges.message_bytes_unacknowledged;
        warren_queue_message_groups "Message groups that have a message" = of.gauges.message_groups;
        queue_disk_reads_total "Messages that were read from disk" = of.disk_io.reads;
        queue_disk_writes_total "Messages that were written to disk" = of.disk_io.writes;
    [queue_delivery_metrics]
        queue_get_ack_total "Messages fetched with basic.get, to be acknowledged" = of.messages.get;
        queue_get_total "Messages fetched with basic.get without acknowledgement" = of.messages.get_no_ack;
        queue_get_empty_total "Calls of basic.get that found no message" = of.messages.get_empty;
        queue_messages_delivered_ack_total "Messages delivered to consumers, to be acknowledged" = of.messages.deliver;
        queue_messages_delivered_total "Messages delivered to consumers without acknowledgement"
            = of.messages.deliver_no_ack;
        queue_messages_redelivered_total "Deliveries of messages that had been delivered before"
            = of.messages.redeliver;
        queue_messages_acked_total "Messages that consumers acknowledged" = of.messages.ack;
});

/// Queue metrics that cannot be summed. A queue whose head message has no timestamp has no such
/// series, because 0 would fire alerts on message age.
pub(super) const EACH_QUEUE: Table<QueueReport> = table!(|of| {
    [queue_metrics]
        queue_consumer_capacity "Part of the time in which consumers can take messages at once" = of.utilisation;
        queue_consumer_utilisation "The same as queue_consumer_capacity" = of.utilisation;
        queue_head_message_timestamp "Timestamp property of the oldest message" = of.head_timestamp;
});

/// Only paused queues have these series, which are also labelled `paused_by`.
pub(super) const PAUSED_QUEUES: Table<Pause> = table!(|_| {
    [queue_metrics]
        warren_queue_paused "Queues whose deliveries an operator has paused" = 1_u64;
});

/// Like [`PAUSED_QUEUES`], but cannot be summed.
pub(super) const EACH_PAUSED_QUEUE: Table<Pause> = table!(|of| {
    [queue_metrics]
        warren_queue_paused_since_seconds "When the queue was paused, since 1970" = of.since_ms / 1_000;
});

/// How long a queue's oldest messages have waited. A queue has no series for an age that is unknown.
pub(super) const QUEUE_AGES: Table<MessageAges> = table!(|of| {
    [queue_coarse_metrics]
        warren_queue_oldest_ready_age_seconds
            "Time since the oldest ready message has arrived; without labels, the most of any queue"
            = of.ready_s();
        warren_queue_oldest_held_age_seconds
            "Time for which the oldest unacknowledged delivery has been held; without labels, the \
             most of any queue"
            = of.held_s();
});

/// The longest of the ages in [`QUEUE_AGES`] that an operator has to care about, without labels.
pub(super) const LONGEST_WAIT: Table<u64> = table!(|seconds| {
    []
        warren_longest_wait_seconds
            "Age of the oldest ready message in the node's queues that clients read, and that are \
             not paused"
            = *seconds;
});

/// Where a queue's messages are now.
pub(super) const BALANCES: Table<MessageBalance> = table!(|of| {
    [queue_balance]
        warren_queue_messages_waiting "Messages that are ready, or wait for their delay" = of.waiting;
        warren_queue_messages_unsettled "Messages that are with consumers" = of.unsettled;
        warren_queue_messages_on_their_way "Dead letters that not all of their targets have yet" = of.on_its_way;
});

/// Like [`BALANCES`], but the node's sum outlasts its queues.
pub(super) const TAKEN_IN: Table<MessageBalance> = table!(|of| {
    [queue_balance]
        warren_queue_messages_taken_in_total "Messages that the queue has taken in" = of.taken_in;
});

/// What replicated queues wait for, labelled `vhost` and `queue`.
pub(super) const QUEUE_WAITS: Table<QueueReport> = table!(|of| {
    []
        warren_queue_unapplied_bytes
            "Commands that a leader has accepted and not applied; without labels, the most of any \
             queue"
            = of.raft_status.map(|_| of.unapplied_bytes);
        warren_queue_replica_lag_entries
            "Log entries that the slowest replica lacks; without labels, the most of any queue"
            = of.raft_status.map(|_| of.replica_lag);
});

/// Metrics for each pair of queue and exchange, labelled `vhost`, `queue` and `exchange`.
pub(super) const QUEUE_EXCHANGES: Table<Messages> = table!(|of| {
    [queue_exchange_metrics]
        queue_exchange_messages_published_total "Messages that exchanges sent to the queue" = of.publish;
});

/// Publish counts, labelled `channel`, `queue_vhost`, `queue`, `exchange_vhost` and `exchange`.
pub(super) const PUBLISHED: Table<Messages> = table!(|of| {
    [channel_queue_exchange_metrics]
        queue_messages_published_total "Messages published to the queue" = of.publish;
});

/// Raft metrics, labelled `vhost` and `queue`, or `ra_system` for the metadata group.
pub(super) const RAFT: Table<Status> = table!(|of| {
    [ra_metrics]
        raft_term "Raft term, which every election raises" = of.term;
        raft_commit_index "Last log entry that a majority has" = of.commit_index;
        raft_last_applied "Last log entry that was applied" = of.applied_index;
        raft_last_written_index "Last entry of the log" = of.last_index;
        raft_snapshot_index "Last log entry that the snapshot contains" = of.snapshot_index;
        raft_commit_latency_seconds "Time from a recent proposal until it was applied"
            = of.commit_latency.as_secs_f64();
        raft_log_commit_index "Former name of raft_commit_index" = of.commit_index;
        raft_log_last_written_index "Former name of raft_last_written_index" = of.last_index;
        raft_log_snapshot_index "Former name of raft_snapshot_index" = of.snapshot_index;
});

/// Exchange metrics, labelled `vhost` and `exchange`.
pub(super) const EXCHANGES: Table<ExchangeMessages> = table!(|of| {
    [exchange_metrics]
        exchange_messages_published_total "Messages published to the exchange" = of.publish_in;
        exchange_messages_confirmed_total "Messages that were confirmed to their publishers" = of.confirm;
        exchange_messages_unroutable_returned_total "Mandatory messages that no queue wanted" = of.return_unroutable;
        exchange_messages_unroutable_dropped_total "Other messages that no queue wanted" = of.drop_unroutable;
});

/// Channel metrics, labelled `channel`.
pub(super) const CHANNELS: Table<ClientGauges> = table!(|of| {
    [channel_metrics]
        channel_consumers "Consumers of the channel" = of.consumers;
        channel_messages_unacked "Messages delivered and not acknowledged yet" = of.messages_unacknowledged;
        channel_messages_unconfirmed "Messages published and not confirmed yet" = of.messages_unconfirmed;
        channel_messages_uncommitted "Messages published in a transaction that is not committed yet"
            = of.messages_uncommitted;
        channel_acks_uncommitted "Acknowledgements in a transaction that is not committed yet" = of.acks_uncommitted;
        consumer_prefetch "Messages that a new consumer may hold" = of.prefetch_count;
        channel_prefetch "Messages that all consumers of the channel together may hold" = of.global_prefetch_count;
});

/// Metrics for a channel's publishes to an exchange, labelled `channel`, `vhost` and `exchange`.
pub(super) const CHANNEL_EXCHANGES: Table<Messages> = table!(|of| {
    [channel_exchange_metrics]
        channel_messages_published_total "Messages that the channel published" = of.publish;
        channel_messages_confirmed_total "Messages of the channel that were confirmed" = of.confirm;
        channel_messages_unroutable_returned_total "Mandatory messages of the channel that no queue wanted"
            = of.return_unroutable;
        channel_messages_unroutable_dropped_total "Other messages of the channel that no queue wanted"
            = of.drop_unroutable;
});

/// Metrics for a channel's deliveries from a queue, labelled `channel`, `vhost` and `queue`.
pub(super) const CHANNEL_QUEUES: Table<Messages> = table!(|of| {
    [channel_queue_metrics]
        channel_get_ack_total "Messages fetched with basic.get, to be acknowledged" = of.get;
        channel_get_total "Messages fetched with basic.get without acknowledgement" = of.get_no_ack;
        channel_get_empty_total "Calls of basic.get that found no message" = of.get_empty;
        channel_messages_delivered_ack_total "Messages delivered to consumers, to be acknowledged" = of.deliver;
        channel_messages_delivered_total "Messages delivered to consumers without acknowledgement" = of.deliver_no_ack;
        channel_messages_redelivered_total "Deliveries of messages that had been delivered before" = of.redeliver;
        channel_messages_acked_total "Messages that consumers acknowledged" = of.ack;
});

/// Connection metrics. Their label is called `channel`, but identifies the connection.
pub(super) const CONNECTIONS: Table<(Traffic, ClientGauges)> = table!(|(traffic, gauges)| {
    [connection_coarse_metrics]
        connection_incoming_bytes_total "Bytes received" = traffic.recv_oct;
        connection_outgoing_bytes_total "Bytes sent" = traffic.send_oct;
    [connection_metrics]
        connection_incoming_packets_total "Frames received" = traffic.recv_cnt;
        connection_outgoing_packets_total "Writes" = traffic.send_cnt;
        connection_channels "Open channels" = gauges.channels;
        connection_pending_packets "Bytes waiting to be sent" = gauges.send_pend;
});

/// Delivery counters, labelled `protocol` and `queue_type`.
pub(super) const DELIVERED: Table<Messages> = table!(|of| {
    []
        global_messages_delivered_total "Messages delivered in any way" = of.deliver_get;
        global_messages_delivered_consume_auto_ack_total "Messages delivered to consumers that do not acknowledge"
            = of.deliver_no_ack;
        global_messages_delivered_consume_manual_ack_total "Messages delivered to consumers that acknowledge"
            = of.deliver;
        global_messages_delivered_get_auto_ack_total "Messages fetched with basic.get without acknowledgement"
            = of.get_no_ack;
        global_messages_delivered_get_manual_ack_total "Messages fetched with basic.get, to be acknowledged" = of.get;
        global_messages_get_empty_total "Calls of basic.get that found no message" = of.get_empty;
        global_messages_redelivered_total "Deliveries of messages that had been delivered before" = of.redeliver;
        global_messages_acknowledged_total "Messages that consumers acknowledged" = of.ack;
});

/// Dead-letter counters, labelled `queue_type` and `dead_letter_strategy`.
pub(super) const DEAD_LETTERED: Table<DeadLettered> = table!(|of| {
    []
        global_messages_dead_lettered_maxlen_total "Messages that left a queue that was too long" = of.maxlen;
        global_messages_dead_lettered_expired_total "Messages that had waited too long" = of.expired;
        global_messages_dead_lettered_rejected_total "Messages that consumers rejected" = of.rejected;
        global_messages_dead_lettered_delivery_limit_total "Messages that had failed too often" = of.delivery_limit;
        global_messages_dead_lettered_confirmed_total "Dead letters that have reached all their targets" = of.confirmed;
});

/// Publishers and consumers, labelled `protocol`.
pub(super) const PROTOCOLS: Table<ProtocolTotals> = table!(|of| {
    []
        global_messages_received_total "Messages from publishers" = of.counters.messages.publish;
        global_messages_received_confirm_total "Those on channels in confirm mode" = of.counters.published_in_confirm_mode;
        global_messages_confirmed_total "Messages confirmed to publishers" = of.counters.messages.confirm;
        global_messages_routed_total "Messages that went to a queue, for each queue" = of.counters.routed_copies;
        global_messages_unroutable_dropped_total "Messages that no queue wanted" = of.counters.messages.drop_unroutable;
        global_messages_unroutable_returned_total "Those that went back to their publishers"
            = of.counters.messages.return_unroutable;
        global_publishers "Channels that have published" = of.gauges.publishers;
        global_consumers "Consumers" = of.gauges.consumers;
});

/// Logins, labelled `protocol`.
pub(super) const LOGINS: Table<Logins> = table!(|of| {
    [auth_attempt_metrics]
        auth_attempts_total "Attempts to log in" = of.failed + of.succeeded;
        auth_attempts_succeeded_total "Those that succeeded" = of.succeeded;
        auth_attempts_failed_total "Those that failed" = of.failed;
});

/// Logins, labelled `protocol`, `remote_address` and `username`.
pub(super) const LOGIN_SOURCES: Table<Logins> = table!(|of| {
    [auth_attempt_detailed_metrics]
        auth_attempts_detailed_total "Attempts to log in" = of.failed + of.succeeded;
        auth_attempts_detailed_succeeded_total "Those that succeeded" = of.succeeded;
        auth_attempts_detailed_failed_total "Those that failed" = of.failed;
});

/// Shovels, labelled `vhost` and `shovel`, and federation links, labelled `vhost`, `upstream`,
/// `federated` and `id`.
pub(super) const BRIDGES: Table<warren_bridge::Status> = table!(|of| {
    []
        warren_bridge_up "Bridges that are connected and not blocked" = u64::from(of.state == State::Running);
        warren_bridge_forwarded_total "Messages that the destination has confirmed" = of.forwarded;
        warren_bridge_unroutable_total "Those that its exchange has dropped" = of.unroutable;
        warren_bridge_reconnects_total "Attempts after a failure" = of.reconnects;
        warren_bridge_backlog_messages "Ready messages at the source" = of.backlog.unwrap_or(0);
        warren_bridge_unconfirmed_messages "Messages on their way" = of.unconfirmed;
});

/// Like [`BRIDGES`], but not to be summed.
pub(super) const BRIDGE_AGES: Table<warren_bridge::Status> = table!(|of| {
    []
        warren_bridge_oldest_unconfirmed_seconds "The age of the oldest of them; without labels, the most of any bridge"
            = of.oldest_unconfirmed_ms / 1_000;
});
