//! The statistics that a queue's leader reports to its node, and the description of its state
//! machine.

use std::task::Poll;

use bytes::Bytes;
use warren_directory::directory::{Consumer, Replica};
use warren_directory::statistics::{
    DeadLettered, Disk, Lengths, Messages, QueueGauges, QueueReport,
};
use warren_machines::base::{LogRef, MessageMachine, Stats};
use warren_model::message::timestamp;
use warren_proto::record::Exit;

/// Caches the `timestamp` property of a queue's head message between reports.
#[derive(Debug, Default)]
pub(super) struct HeadTimestamp {
    /// The message that `timestamp` was read from.
    head: Option<LogRef>,
    timestamp: Option<u64>,
    /// The message that is being fetched. Until it is there, the previous timestamp is reported.
    pub(super) awaited: Option<LogRef>,
}

impl HeadTimestamp {
    /// Whether the cache has read a head message, whether or not that had a timestamp.
    pub(super) fn has_head(&self) -> bool {
        self.head.is_some()
    }

    /// Returns the timestamp of `head`, or the previous one while `head` is being fetched. Calls
    /// `read` for its payload only if the head has changed or the last read failed.
    pub(super) fn refresh<P: Into<Poll<Option<Bytes>>>>(
        &mut self,
        head: Option<LogRef>,
        read: impl FnOnce(LogRef) -> P,
    ) -> Option<u64> {
        self.awaited = None;
        if head == self.head {
            return self.timestamp;
        }

        let payload = match head {
            Some(log_ref) => read(log_ref).into(),
            None => Poll::Ready(None),
        };
        match payload {
            Poll::Pending => self.awaited = head,
            Poll::Ready(Some(payload)) => {
                self.head = head;
                self.timestamp = timestamp(&payload);
            }
            Poll::Ready(None) => {
                self.head = None;
                self.timestamp = None;
            }
        }
        self.timestamp
    }
}

/// The part of a replica's description that comes from its state machine.
pub(super) fn describe(machine: &dyn MessageMachine, utilisation: f64) -> Replica {
    let stats = machine.stats();
    let consumers = machine.base().consumers().map(|row| Consumer {
        session: row.session,
        channel: row.attach.channel,
        tag: row.attach.tag.clone(),
        no_ack: row.attach.no_ack,
        exclusive: row.attach.exclusive,
        prefetch: row.attach.prefetch,
        lacks_link_credit: row.attach.upto.is_some() && !row.has_credit,
        waits: !machine.is_consumer_active(&row),
        is_member: row.attach.member.is_some(),
        unsettled: row.unsettled,
        arguments: row.attach.arguments.to_vec(),
    });
    Replica {
        lengths: lengths(&stats),
        gauges: gauges(&stats),
        balance: machine.balance(),
        offsets: stats.offsets,
        published: stats.totals.published,
        migrated: stats.totals.migrated,
        utilisation: if stats.consumers > 0 {
            utilisation
        } else {
            0.0
        },
        consumers: consumers.collect(),
        ..Replica::default()
    }
}

/// The number of messages in a queue: all of them, the ready ones and the unacknowledged ones.
pub(super) fn lengths(stats: &Stats) -> Lengths {
    Lengths {
        messages: stats.ready + stats.unacked + stats.delayed + stats.dead_letters,
        messages_ready: stats.ready,
        messages_unacknowledged: stats.unacked,
    }
}

/// The gauges of a queue that its state machine knows.
fn gauges(stats: &Stats) -> QueueGauges {
    QueueGauges {
        queues: 1,
        consumers: stats.consumers,
        message_bytes_ready: stats.ready_bytes,
        message_bytes_unacknowledged: stats.unacked_bytes,
        messages_delayed: stats.delayed,
        messages_dlx: stats.dead_letters,
        message_bytes_dlx: stats.dead_letter_bytes,
        message_groups: stats.message_groups,
        ..QueueGauges::default()
    }
}

/// The message counters of a queue, counted from the machine's `initial_totals`.
/// `stream_deliveries` are the deliveries that were made without the machine.
fn message_counters(
    machine: &dyn MessageMachine,
    stats: &Stats,
    stream_deliveries: u64,
) -> Messages {
    let initial = &machine.base().initial_totals;
    let local = &machine.base().local_totals;
    let totals = &stats.totals;

    let deliver_no_ack = local.delivered_no_ack;
    let deliver = totals.delivered - initial.delivered - deliver_no_ack + stream_deliveries;
    let gets = totals.got - initial.got;
    let acknowledged = totals.gone[Exit::Acknowledged] - initial.gone[Exit::Acknowledged];
    Messages {
        publish: totals.published - initial.published,
        deliver,
        deliver_no_ack,
        get: gets - local.got_no_ack,
        get_no_ack: local.got_no_ack,
        get_empty: local.got_empty,
        deliver_get: deliver + deliver_no_ack + gets,
        redeliver: totals.redelivered - initial.redelivered,
        ack: acknowledged - local.acked_no_ack,
        ..Messages::default()
    }
}

/// Builds a queue's statistics report from its state machine and from `replica`, a partial report
/// with the values that only the replica knows.
///
/// In `replica`, `messages.deliver` must be the deliveries to consumers of a stream, and
/// `gauges.memory` the replica's memory without the state machine.
pub fn report(machine: &dyn MessageMachine, replica: QueueReport) -> QueueReport {
    let stats = machine.stats();
    let initial = &machine.base().initial_totals;
    let totals = &stats.totals;
    let settings = &machine.base().config.settings;

    let messages = message_counters(machine, &stats, replica.messages.deliver);
    let publish = messages.publish;
    let lengths = lengths(&stats);
    let gauges = gauges(&stats);
    // The messages of a transient queue count as in memory, and those of a replica as on disk.
    let is_transient = replica.raft.is_none();
    let in_memory = |value: u64| if is_transient { value } else { 0 };
    QueueReport {
        messages,
        lengths,
        gauges: QueueGauges {
            messages_ram: in_memory(lengths.messages),
            message_bytes_ram: in_memory(gauges.message_bytes()),
            memory: machine.memory() as u64 + replica.gauges.memory,
            ..gauges
        },
        dead_lettered: DeadLettered {
            expired: totals.expired - initial.expired,
            maxlen: totals.overflowed - initial.overflowed,
            rejected: totals.discarded - initial.discarded,
            delivery_limit: totals.over_delivery_limit - initial.over_delivery_limit,
            confirmed: totals.gone[Exit::DeadLettered] - initial.gone[Exit::DeadLettered],
        },
        balance: machine.balance(),
        strategy: settings
            .dead_letter_exchange
            .as_ref()
            .map(|_| settings.dead_letter_strategy),
        disk: Disk {
            reads: replica.disk.reads,
            writes: if is_transient { 0 } else { publish },
        },
        utilisation: if stats.consumers > 0 {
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
        let mut cache = HeadTimestamp::default();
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
}
