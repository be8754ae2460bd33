//! The statistics that a queue's leader reports to its node, and the description of its state
//! machine.

use std::task::Poll;

use bytes::Bytes;
use warren_directory::directory::{Consumer, Replica};
use warren_directory::statistics::{
    DeadLettered, Disk, Lengths, Messages, QueueGauges, QueueReport,
};
use warren_machines::base::{LogRef, MessageMachine, QueueProgress, Stats};
use warren_model::message::read_timestamp_property;
use warren_proto::record::RemovalReason;

/// How many silent workers a description names.
const SILENT_WORKERS_MAX: usize = 3;

/// Caches the `timestamp` property of a queue's head message between reports.
#[derive(Debug, Default)]
pub(super) struct HeadTimestampCache {
    /// The message that `timestamp` was read from.
    cached_head: Option<LogRef>,
    timestamp: Option<u64>,
    /// The message that is being fetched. Until it is there, the previous timestamp is reported.
    pub(super) head_being_fetched: Option<LogRef>,
}

impl HeadTimestampCache {
    /// Returns the timestamp of `head`, or the previous one while `head` is being fetched. Calls
    /// `read` for its payload only if the head has changed or the last read failed.
    pub(super) fn refresh<P: Into<Poll<Option<Bytes>>>>(
        &mut self,
        head: Option<LogRef>,
        read: impl FnOnce(LogRef) -> P,
    ) -> Option<u64> {
        self.head_being_fetched = None;
        if head == self.cached_head {
            return self.timestamp;
        }

        let payload = match head {
            Some(log_ref) => read(log_ref).into(),
            None => Poll::Ready(None),
        };
        match payload {
            Poll::Pending => self.head_being_fetched = head,
            Poll::Ready(Some(payload)) => {
                self.cached_head = head;
                self.timestamp = read_timestamp_property(&payload);
            }
            Poll::Ready(None) => {
                self.cached_head = None;
                self.timestamp = None;
            }
        }
        self.timestamp
    }
}

/// Caches the time of the log entry with a queue's oldest ready message between reports.
#[derive(Debug, Default)]
pub(super) struct OldestReadyCache {
    /// The index of the entry that `time_ms` was read from.
    cached_index: Option<u64>,
    time_ms: Option<u64>,
    /// The entry that is being fetched. Until it is there, the previous time is reported.
    pub(super) index_being_fetched: Option<u64>,
}

impl OldestReadyCache {
    /// Returns the time of the entry at `index`, or the previous one while that entry is being
    /// fetched. Calls `read` only if the index has changed or the last read failed.
    pub(super) fn refresh(
        &mut self,
        index: Option<u64>,
        read: impl FnOnce(u64) -> Poll<Option<u64>>,
    ) -> Option<u64> {
        self.index_being_fetched = None;
        if index == self.cached_index {
            return self.time_ms;
        }

        match index.map_or(Poll::Ready(None), read) {
            Poll::Pending => self.index_being_fetched = index,
            Poll::Ready(time_ms) => {
                self.cached_index = time_ms.and(index);
                self.time_ms = time_ms;
            }
        }
        self.time_ms
    }
}

/// What a replica has read from its log for its statistics.
#[derive(Debug, Default)]
pub(super) struct HeadCaches {
    pub(super) timestamp: HeadTimestampCache,
    pub(super) oldest_ready: OldestReadyCache,
}

impl HeadCaches {
    /// Whether anything has been read. A queue with a ready message has a head message too.
    pub(super) fn has_head(&self) -> bool {
        self.timestamp.cached_head.is_some()
    }
}

/// The part of a replica's description that comes from its state machine. `oldest_ready_at_ms` is
/// the time of the log entry with the oldest ready message, if the caller knows it.
pub(super) fn describe_machine(
    machine: &dyn MessageMachine,
    utilisation: f64,
    oldest_ready_at_ms: Option<u64>,
) -> Replica {
    let stats = machine.stats();
    let consumers = machine.base().consumer_rows().map(|row| Consumer {
        session: row.session,
        channel: row.attach.channel,
        tag: row.attach.tag.clone(),
        no_ack: row.attach.no_ack,
        exclusive: row.attach.exclusive,
        prefetch: row.attach.prefetch,
        lacks_link_credit: row.attach.upto.is_some() && !row.has_credit,
        waits: !machine.is_consumer_active(&row),
        is_member: row.attach.member.is_some(),
        unsettled: row.unsettled_count,
        arguments: row.attach.arguments.to_vec(),
    });
    let mut replica = Replica {
        lengths: queue_lengths(&stats),
        gauges: queue_gauges(&stats),
        settings_epoch: machine.base().config_version,
        balance: machine.message_balance(),
        progress: QueueProgress {
            oldest_ready_at_ms,
            ..machine.progress()
        },
        silent_workers: machine.silent_workers(SILENT_WORKERS_MAX),
        offsets: stats.first_and_next_offset,
        published: stats.totals.published,
        migrated: stats.totals.migrated,
        utilisation: if stats.consumer_count > 0 {
            utilisation
        } else {
            0.0
        },
        consumers: consumers.collect(),
        ..Replica::default()
    };
    let clock_lag = machine.base().clock_lag;
    replica.convert_times(|time_ms| clock_lag.age_start_in_cluster_time_ms(time_ms));
    replica
}

/// The number of messages in a queue: all of them, the ready ones and the unacknowledged ones.
pub(super) fn queue_lengths(stats: &Stats) -> Lengths {
    Lengths {
        messages: stats.ready_count
            + stats.unacked_count
            + stats.delayed_count
            + stats.dead_letter_count,
        messages_ready: stats.ready_count,
        messages_unacknowledged: stats.unacked_count,
    }
}

/// The gauges of a queue that its state machine knows.
fn queue_gauges(stats: &Stats) -> QueueGauges {
    QueueGauges {
        queues: 1,
        consumers: stats.consumer_count,
        message_bytes_ready: stats.ready_bytes,
        message_bytes_unacknowledged: stats.unacked_bytes,
        messages_delayed: stats.delayed_count,
        messages_dlx: stats.dead_letter_count,
        message_bytes_dlx: stats.dead_letter_bytes,
        message_groups: stats.message_group_count,
        probations: stats.probation_count,
        ..QueueGauges::default()
    }
}

/// The message counters of a queue, counted from the machine's `totals_at_replica_start`.
/// `stream_deliveries` are the deliveries that were made without the machine.
fn message_counters(
    machine: &dyn MessageMachine,
    stats: &Stats,
    stream_deliveries: u64,
) -> Messages {
    let initial = &machine.base().totals_at_replica_start;
    let local = &machine.base().local_totals;
    let totals = &stats.totals;

    let deliver_no_ack = local.delivered_no_ack;
    let deliver = totals.delivered - initial.delivered - deliver_no_ack + stream_deliveries;
    let gets = totals.delivered_by_get - initial.delivered_by_get;
    let acknowledged =
        totals.removed[RemovalReason::Acknowledged] - initial.removed[RemovalReason::Acknowledged];
    Messages {
        publish: totals.published - initial.published,
        deliver,
        deliver_no_ack,
        get: gets - local.delivered_by_get_no_ack,
        get_no_ack: local.delivered_by_get_no_ack,
        get_empty: local.empty_gets,
        deliver_get: deliver + deliver_no_ack + gets,
        redeliver: totals.redelivered - initial.redelivered,
        ack: acknowledged - local.acked_no_ack,
        ..Messages::default()
    }
}

/// Builds a queue's statistics report from its state machine and from `replica`, a partial report
/// with the values that only the replica knows.
///
/// In `replica`, `messages.deliver` must be the deliveries to consumers of a stream,
/// `gauges.memory` the replica's memory without the state machine, and
/// `progress.oldest_ready_at_ms` the time of the log entry with the oldest ready message.
pub fn build_queue_report(machine: &dyn MessageMachine, replica: QueueReport) -> QueueReport {
    let stats = machine.stats();
    let initial = &machine.base().totals_at_replica_start;
    let totals = &stats.totals;
    let settings = &machine.base().config.settings;

    let messages = message_counters(machine, &stats, replica.messages.deliver);
    let publish = messages.publish;
    let lengths = queue_lengths(&stats);
    let gauges = queue_gauges(&stats);
    let mut progress = QueueProgress {
        oldest_ready_at_ms: replica.progress.oldest_ready_at_ms,
        ..machine.progress()
    };
    let clock_lag = machine.base().clock_lag;
    progress.convert_times(|time_ms| clock_lag.age_start_in_cluster_time_ms(time_ms));

    // The messages of a transient queue count as in memory, and those of a replica as on disk.
    let is_transient = replica.raft_status.is_none();
    let in_memory = |value: u64| if is_transient { value } else { 0 };
    QueueReport {
        messages,
        lengths,
        gauges: QueueGauges {
            messages_ram: in_memory(lengths.messages),
            message_bytes_ram: in_memory(gauges.message_bytes()),
            memory: machine.memory_bytes() as u64 + replica.gauges.memory,
            ..gauges
        },
        dead_lettered: DeadLettered {
            expired: totals.expired - initial.expired,
            maxlen: totals.over_length_limit - initial.over_length_limit,
            rejected: totals.discarded - initial.discarded,
            delivery_limit: totals.over_delivery_limit - initial.over_delivery_limit,
            confirmed: totals.removed[RemovalReason::DeadLettered]
                - initial.removed[RemovalReason::DeadLettered],
        },
        balance: machine.message_balance(),
        progress,
        dead_letter_strategy: settings
            .dead_letter_exchange
            .as_ref()
            .map(|_| settings.dead_letter_strategy),
        disk_io: Disk {
            reads: replica.disk_io.reads,
            writes: if is_transient { 0 } else { publish },
        },
        utilisation: if stats.consumer_count > 0 {
            replica.utilisation
        } else {
            0.0
        },
        ..replica
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_head_is_read_only_after_a_change_or_a_failed_read() {
        let mut cache = HeadTimestampCache::default();
        let mut reads = Vec::new();
        for (index, succeeds) in [(1, true), (1, true), (2, false), (2, true), (2, true)] {
            let head = LogRef {
                index,
                ..LogRef::default()
            };
            cache.refresh(Some(head), |at| {
                reads.push(at.index);
                succeeds.then(Bytes::new)
            });
        }
        assert_eq!(reads, [1, 2, 2]);
    }

    #[test]
    fn the_previous_time_is_reported_while_an_entry_is_fetched() {
        let mut cache = OldestReadyCache::default();
        for (index, read, expected) in [
            (Some(1), Poll::Pending, None),
            (Some(1), Poll::Ready(Some(10)), Some(10)),
            (Some(1), Poll::Ready(None), Some(10)),
            (Some(2), Poll::Pending, Some(10)),
            (Some(2), Poll::Ready(Some(20)), Some(20)),
            (None, Poll::Pending, None),
        ] {
            assert_eq!(cache.refresh(index, |_| read), expected);
        }
    }
}
