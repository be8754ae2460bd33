//! The columns of the command line's `list_queues`.

use std::borrow::Cow;

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value};
use warren_api::Arguments;
use warren_api::time::utc;
use warren_cluster::NodeId;
use warren_directory::clock;
use warren_directory::directory::{Consumer, Replica, ReplicaDetails};

use super::row::{DeliveryLimit, operator_policy_name, persistent_part, policy_name};
use super::status::{CountsFrom, Nodes, QueueBalance, QueueState, QueueStatus};
use crate::cluster::replicas::counted_by;
use crate::{Broker, clients};

/// A column that an operator can ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueColumn {
    Name,
    Durable,
    AutoDelete,
    Exclusive,
    Arguments,
    Type,
    Policy,
    OperatorPolicy,
    EffectivePolicyDefinition,
    Pid,
    OwnerPid,
    ExclusiveConsumerPid,
    ExclusiveConsumerTag,
    MessagesReady,
    MessagesUnacknowledged,
    MessagesDelayed,
    MessagesDlx,
    Messages,
    MessagesPersistent,
    MessagesRam,
    MessagesReadyRam,
    MessagesUnacknowledgedRam,
    MessageBytes,
    MessageBytesReady,
    MessageBytesUnacknowledged,
    MessageBytesPersistent,
    MessageBytesRam,
    HeadMessageTimestamp,
    OldestReadyAge,
    OldestHeldAge,
    RedeliveryRate,
    DiskReads,
    DiskWrites,
    Consumers,
    ConsumerUtilisation,
    Memory,
    State,
    PausedBy,
    PausedSince,
    CrashReason,
    Leader,
    Members,
    Online,
    MirrorPids,
    SynchronisedMirrorPids,
    DeliveryLimit,
    CountsFrom,
    Balance,
    MessageGroups,
}

/// The columns by their names, in the order of the command's help. Some have two names.
#[rustfmt::skip]
const NAMED_COLUMNS: &[(&str, QueueColumn)] = &[
    ("name", QueueColumn::Name),
    ("durable", QueueColumn::Durable),
    ("auto_delete", QueueColumn::AutoDelete),
    ("exclusive", QueueColumn::Exclusive),
    ("arguments", QueueColumn::Arguments),
    ("type", QueueColumn::Type),
    ("policy", QueueColumn::Policy),
    ("operator_policy", QueueColumn::OperatorPolicy),
    ("effective_policy_definition", QueueColumn::EffectivePolicyDefinition),
    ("pid", QueueColumn::Pid),
    ("owner_pid", QueueColumn::OwnerPid),
    ("exclusive_consumer_pid", QueueColumn::ExclusiveConsumerPid),
    ("exclusive_consumer_tag", QueueColumn::ExclusiveConsumerTag),
    ("messages_ready", QueueColumn::MessagesReady),
    ("messages_unacknowledged", QueueColumn::MessagesUnacknowledged),
    ("messages_delayed", QueueColumn::MessagesDelayed),
    ("messages_dlx", QueueColumn::MessagesDlx),
    ("messages", QueueColumn::Messages),
    ("messages_persistent", QueueColumn::MessagesPersistent),
    ("messages_ram", QueueColumn::MessagesRam),
    ("messages_ready_ram", QueueColumn::MessagesReadyRam),
    ("messages_unacknowledged_ram", QueueColumn::MessagesUnacknowledgedRam),
    ("message_bytes", QueueColumn::MessageBytes),
    ("message_bytes_ready", QueueColumn::MessageBytesReady),
    ("message_bytes_unacknowledged", QueueColumn::MessageBytesUnacknowledged),
    ("message_bytes_persistent", QueueColumn::MessageBytesPersistent),
    ("message_bytes_ram", QueueColumn::MessageBytesRam),
    ("head_message_timestamp", QueueColumn::HeadMessageTimestamp),
    ("oldest_ready_age_s", QueueColumn::OldestReadyAge),
    ("oldest_held_age_s", QueueColumn::OldestHeldAge),
    ("rate_redelivered", QueueColumn::RedeliveryRate),
    ("disk_reads", QueueColumn::DiskReads),
    ("disk_writes", QueueColumn::DiskWrites),
    ("consumers", QueueColumn::Consumers),
    ("consumer_utilisation", QueueColumn::ConsumerUtilisation),
    ("consumer_capacity", QueueColumn::ConsumerUtilisation),
    ("memory", QueueColumn::Memory),
    ("state", QueueColumn::State),
    ("paused_by", QueueColumn::PausedBy),
    ("paused_since", QueueColumn::PausedSince),
    ("crash_reason", QueueColumn::CrashReason),
    ("leader", QueueColumn::Leader),
    ("members", QueueColumn::Members),
    ("online", QueueColumn::Online),
    ("mirror_pids", QueueColumn::MirrorPids),
    ("synchronised_mirror_pids", QueueColumn::SynchronisedMirrorPids),
    ("slave_pids", QueueColumn::MirrorPids),
    ("synchronised_slave_pids", QueueColumn::SynchronisedMirrorPids),
    ("delivery_limit", QueueColumn::DeliveryLimit),
    ("counts_from", QueueColumn::CountsFrom),
    ("balance", QueueColumn::Balance),
    ("message_groups", QueueColumn::MessageGroups),
];

impl QueueColumn {
    /// The names of all columns.
    pub fn names() -> Vec<String> {
        let names = NAMED_COLUMNS.iter().map(|(name, _)| (*name).to_owned());
        names.collect()
    }

    pub(super) fn from_name(name: &str) -> Option<Self> {
        let (_, column) = NAMED_COLUMNS.iter().find(|(known, _)| *known == name)?;
        Some(*column)
    }

    /// Whether the queues' replicas must be asked for this column, because the metadata lack it.
    pub(super) fn needs_replicas(self) -> bool {
        !matches!(
            self,
            Self::Name
                | Self::Durable
                | Self::AutoDelete
                | Self::Exclusive
                | Self::Arguments
                | Self::Type
                | Self::Policy
                | Self::OperatorPolicy
                | Self::EffectivePolicyDefinition
                | Self::OwnerPid
                | Self::PausedBy
                | Self::PausedSince
                | Self::Members
                | Self::DeliveryLimit
        )
    }

    /// Whether the leaders' statistics are needed for this column.
    pub(super) fn needs_statistics(self) -> bool {
        matches!(self, Self::OldestReadyAge | Self::RedeliveryRate)
    }

    /// Whether the replicas have to scan their messages for this column.
    pub(super) fn needs_scan(self) -> bool {
        matches!(
            self,
            Self::MessagesRam
                | Self::MessagesReadyRam
                | Self::MessagesUnacknowledgedRam
                | Self::MessageBytesRam
                | Self::HeadMessageTimestamp
                | Self::Memory
        )
    }
}

/// The value of one column for one queue.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub enum QueueCell<'a> {
    Null,
    Flag(bool),
    Count(u64),
    Share(f64),
    Rate(f64),
    Text(Cow<'a, str>),
    Texts(Vec<Cow<'a, str>>),
    Arguments(#[schemars(with = "Vec<(String, String, Value)>")] Arguments),
    Definition(Map<String, Value>),
    State(QueueState),
    DeliveryLimit(DeliveryLimit),
    CountsFrom(CountsFrom),
    Balance(QueueBalance),
}

impl<'a> QueueCell<'a> {
    /// A missing value is an empty text, as in rabbitmqctl. 0 would read as an empty queue.
    pub(super) const MISSING: Self = Self::Text(Cow::Borrowed(""));

    fn text(text: impl Into<Cow<'a, str>>) -> Self {
        Self::Text(text.into())
    }
}

/// Computes the cells of one queue.
pub(super) struct CellReader<'a> {
    pub(super) broker: &'a Broker,
    pub(super) nodes: &'a Nodes,
    pub(super) status: QueueStatus<'a>,
}

impl<'a> CellReader<'a> {
    /// `None` if the queue has no such value, or if no replica can tell it.
    pub(super) fn cell(&self, column: QueueColumn) -> Option<QueueCell<'a>> {
        use QueueCell as Cell;
        use QueueColumn as Column;

        let status = &self.status;
        let queue = status.queue;
        let metrics = status.metrics.as_deref();
        let lengths = metrics.map(|metrics| &metrics.lengths.now);
        let gauges = metrics.map(|metrics| &metrics.gauges);

        Some(match column {
            Column::Name => Cell::text(queue.name.as_str()),
            Column::Durable => Cell::Flag(queue.durable),
            Column::AutoDelete => Cell::Flag(queue.auto_delete),
            Column::Exclusive => Cell::Flag(queue.exclusive_owner.is_some()),
            Column::Arguments => Cell::Arguments(Arguments::from(&queue.arguments.decode())),
            Column::Type => Cell::text(queue.kind.name()),
            Column::Policy => Cell::text(policy_name(queue)?),
            Column::OperatorPolicy => Cell::text(operator_policy_name(queue)?),
            Column::EffectivePolicyDefinition => {
                Cell::Definition(queue.policies.merged_definition())
            }
            Column::DeliveryLimit => Cell::DeliveryLimit(DeliveryLimit::of(queue)?),

            Column::Pid => {
                let node = self.leader_name().unwrap_or_default();
                Cell::text(clients::pid(&node, queue.group.get()))
            }
            Column::OwnerPid => {
                Cell::text(clients::session_pid(self.broker, queue.exclusive_owner?))
            }
            Column::ExclusiveConsumerPid => {
                let consumer = self.exclusive_consumer()?;
                Cell::text(clients::consumer_pid(self.broker, consumer))
            }
            Column::ExclusiveConsumerTag => Cell::text(&self.exclusive_consumer()?.tag),
            Column::Consumers => Cell::Count(gauges?.consumers),
            Column::ConsumerUtilisation => Cell::Share(metrics?.utilisation),

            Column::Messages => Cell::Count(lengths?.messages),
            Column::MessagesReady => Cell::Count(lengths?.messages_ready),
            Column::MessagesUnacknowledged => Cell::Count(lengths?.messages_unacknowledged),
            Column::MessagesDelayed => Cell::Count(gauges?.messages_delayed),
            Column::MessagesDlx => Cell::Count(gauges?.messages_dlx),
            Column::MessagesPersistent => Cell::Count(persistent_part(queue, lengths?.messages)),
            Column::MessageBytes => Cell::Count(gauges?.message_bytes()),
            Column::MessageBytesReady => Cell::Count(gauges?.message_bytes_ready),
            Column::MessageBytesUnacknowledged => Cell::Count(gauges?.message_bytes_unacknowledged),
            Column::MessageBytesPersistent => {
                Cell::Count(persistent_part(queue, gauges?.message_bytes()))
            }
            Column::OldestReadyAge => Cell::Count(status.ages(clock::now_ms()).ready_s()?),
            Column::OldestHeldAge => Cell::Count(status.ages(clock::now_ms()).held_s()?),
            Column::RedeliveryRate => Cell::Rate(metrics?.messages.rate("redeliver")),
            Column::MessageGroups => Cell::Count(gauges?.message_groups),
            Column::CountsFrom => Cell::CountsFrom(status.counts_from()),
            Column::Balance => Cell::Balance(status.balance()?),
            Column::DiskReads => Cell::Count(self.counting_replica()?.reads),
            Column::DiskWrites => {
                Cell::Count(persistent_part(queue, self.counting_replica()?.published))
            }

            Column::MessagesRam => {
                self.scanned(|scan| scan.cached.map(|cached| cached.ready + cached.unacked))?
            }
            Column::MessagesReadyRam => self.scanned(|scan| Some(scan.cached?.ready))?,
            Column::MessagesUnacknowledgedRam => self.scanned(|scan| Some(scan.cached?.unacked))?,
            Column::MessageBytesRam => self.scanned(|scan| Some(scan.cached?.bytes))?,
            Column::HeadMessageTimestamp => self.scanned(|scan| scan.head_timestamp)?,
            Column::Memory => Cell::Count(self.counting_replica()?.details?.memory),

            Column::State => Cell::State(status.state(&self.online(), &self.nodes.partitioned)),
            Column::PausedBy => Cell::text(queue.pause.as_ref()?.by.as_str()),
            Column::PausedSince => Cell::text(utc(queue.pause.as_ref()?.since_ms)),
            Column::CrashReason => {
                let mut replicas = status.replicas.iter();
                let crash = replicas.find_map(|replica| replica.crash.as_ref())?;
                Cell::text(crash.to_string())
            }
            Column::Leader => Cell::Text(self.leader_name()?),
            Column::Members => Cell::Texts(self.nodes.sorted_names(queue.nodes())),
            Column::Online => Cell::Texts(self.nodes.sorted_names(&self.online())),
            Column::MirrorPids => self.mirror_pids(queue.nodes()),
            Column::SynchronisedMirrorPids => self.mirror_pids(&self.online()),
        })
    }

    fn leader_name(&self) -> Option<Cow<'a, str>> {
        Some(self.nodes.name(self.status.leader?))
    }

    /// The leader, or the replica that stands in for it.
    fn counting_replica(&self) -> Option<&'a Replica> {
        counted_by(self.status.replicas)
    }

    fn exclusive_consumer(&self) -> Option<&'a Consumer> {
        let consumers = &self.counting_replica()?.consumers;
        consumers.iter().find(|consumer| consumer.exclusive)
    }

    /// The nodes whose replicas have answered. For the command line, only these are online.
    fn online(&self) -> Vec<NodeId> {
        let replicas = self.status.replicas.iter();
        replicas.map(|replica| replica.node).collect()
    }

    /// A result of the scan of the queue's messages; null if no replica has answered.
    fn scanned(&self, read: fn(&ReplicaDetails) -> Option<u64>) -> Option<QueueCell<'a>> {
        let Some(replica) = self.counting_replica() else {
            return Some(QueueCell::Null);
        };
        read(&replica.details?).map(QueueCell::Count)
    }

    /// The followers among `members`. Scripts that monitor mirrored queues take them for mirrors.
    fn mirror_pids(&self, members: &[NodeId]) -> QueueCell<'a> {
        let leader = self.status.leader;
        let followers = members.iter().filter(|node| Some(**node) != leader);
        let names = self.nodes.sorted_names(followers);
        let pids = names.iter().map(|name| format!("<{name}>").into());
        QueueCell::Texts(pids.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(name: &str) -> QueueColumn {
        QueueColumn::from_name(name).unwrap_or_else(|| panic!("there is no column {name}"))
    }

    #[test]
    fn replicas_are_asked_only_for_the_columns_that_need_them() {
        assert!(column("messages").needs_replicas());
        assert!(column("leader").needs_replicas());
        assert!(!column("policy").needs_replicas());
        assert!(column("memory").needs_scan());
        assert!(!column("messages").needs_scan());
    }

    #[test]
    fn all_columns_of_rabbitmqctl_exist() {
        let of_rabbitmqctl = "\
            arguments auto_delete consumer_capacity consumer_utilisation consumers disk_reads \
            disk_writes durable effective_policy_definition exclusive exclusive_consumer_pid \
            exclusive_consumer_tag head_message_timestamp leader members memory message_bytes \
            message_bytes_persistent message_bytes_ram message_bytes_ready \
            message_bytes_unacknowledged messages messages_persistent messages_ram messages_ready \
            messages_ready_ram messages_unacknowledged messages_unacknowledged_ram name online \
            operator_policy owner_pid pid policy state type";
        for name in of_rabbitmqctl.split_whitespace() {
            assert!(QueueColumn::from_name(name).is_some(), "{name}");
        }
    }
}
