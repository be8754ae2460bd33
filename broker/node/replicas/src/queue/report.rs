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
    pub(super) fn has_head(&self) -> bool {
        self.head.is_some()
    }

    /// The timestamp of `head`. Calls `read` for its payload only if the head has changed or the
    /// last read failed.
    pub(super) fn refresh<P: Into<Poll<Option<Bytes>>>>(
        &mut self,
        head: Option<LogRef>,
        read: impl FnOnce(LogRef) -> P,
    ) -> Option<u64> {
        self.awaited = None;
        if head != self.head {
            let Poll::Ready(payload) = head.map_or(Poll::Ready(None), |at| read(at).into()) else {
                self.awaited = head;
                return self.timestamp;
            };
            self.head = payload.as_ref().and(head);
            self.timestamp = payload.as_ref().and_then(timestamp);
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
    let (lengths, gauges) = contents(&stats);
    Replica {
        lengths,
        gauges,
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

pub(super) fn contents(stats: &Stats) -> (Lengths, QueueGauges) {
    let messages = stats.ready + stats.unacked + stats.delayed + stats.dead_letters;
    let gauges = QueueGauges {
        queues: 1,
        consumers: stats.consumers,
        message_bytes_ready: stats.ready_bytes,
        message_bytes_unacknowledged: stats.unacked_bytes,
        messages_delayed: stats.delayed,
        messages_dlx: stats.dead_letters,
        message_bytes_dlx: stats.dead_letter_bytes,
        message_groups: stats.message_groups,
        ..QueueGauges::default()
    };
    (
        Lengths {
            messages,
            messages_ready: stats.ready,
            messages_unacknowledged: stats.unacked,
        },
        gauges,
    )
}

/// Completes what a replica knows by itself with the statistics of its state machine. Of the
/// message counters and gauges, `replica` has the deliveries to consumers of a stream, and its
/// memory without the state machine.
pub fn report(machine: &dyn MessageMachine, replica: QueueReport) -> QueueReport {
    let stats = machine.stats();
    let initial = &machine.base().initial_totals;
    let local = &machine.base().local_totals;
    let totals = &stats.totals;
    let settings = &machine.base().config.settings;
    let deliver_no_ack = local.delivered_no_ack;
    let delivered = totals.delivered - initial.delivered;
    let deliver = delivered - deliver_no_ack + replica.messages.deliver;
    let got = totals.got - initial.got;
    let is_transient = replica.raft.is_none();
    let in_memory = |value: u64| if is_transient { value } else { 0 };
    let (lengths, gauges) = contents(&stats);
    let publish = totals.published - initial.published;
    QueueReport {
        messages: Messages {
            publish,
            deliver,
            deliver_no_ack,
            get: got - local.got_no_ack,
            get_no_ack: local.got_no_ack,
            get_empty: local.got_empty,
            deliver_get: deliver + deliver_no_ack + got,
            redeliver: totals.redelivered - initial.redelivered,
            ack: totals.gone[Exit::Acknowledged]
                - initial.gone[Exit::Acknowledged]
                - local.acked_no_ack,
            ..Messages::default()
        },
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
