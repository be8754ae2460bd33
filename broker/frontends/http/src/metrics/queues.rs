//! The metrics of the queues that this node leads or stands in for, and of their Raft groups.

use std::collections::BTreeSet;
use std::sync::Arc;

use warren_cluster::GroupId;
use warren_directory::clock;
use warren_directory::statistics::QueueReport;
use warren_machines::base::MessageBalance;
use warren_machines::metadata::{Kind, Pause, Queue, QueuePurpose};
use warren_operations::cluster::replicas::own_metadata_replica;
use warren_proto::record::RemovalReason;

use super::families::{
    BALANCES, EACH_PAUSED_QUEUE, EACH_QUEUE, LONGEST_WAIT, PAUSED_QUEUES, QUEUE_AGES, QUEUE_WAITS,
    QUEUES, RAFT, TAKEN_IN,
};
use super::text::labels;
use super::{Labelled, Scrape};

/// RabbitMQ's names for queue types, indexed like the arrays in the statistics.
pub(super) const QUEUE_TYPES: [&str; 3] = [
    "rabbit_classic_queue",
    "rabbit_quorum_queue",
    "rabbit_stream_queue",
];

/// Requesting any of these families also returns `queue_info`.
const FAMILIES_WITH_INFO: [&str; 3] = [
    "queue_coarse_metrics",
    "queue_consumer_count",
    "queue_metrics",
];

impl Scrape<'_> {
    pub(super) async fn write_queues(&mut self) {
        let wanted = self.wanted;
        let mut reports = self.selected_reports();
        if wanted.has_any_family(&["queue_balance"]) {
            self.write_balances(&reports).await;
        }

        reports.retain(|(queue, _)| queue.is_listed());
        if wanted.per_object && wanted.has_any_family(&FAMILIES_WITH_INFO) {
            self.write_queue_info(&reports).await;
        }
        self.write_pauses(&reports).await;

        self.write_ages(&reports).await;

        let mut queues = Vec::with_capacity(reports.len());
        for (queue, report) in reports {
            queues.push((self.queue_labels(&queue), report));
        }
        self.write_each_or_combined(QUEUE_WAITS, &queues, u64::max)
            .await;
        self.write_each_or_sum(QUEUES, &queues, self.node.queues)
            .await;
        if wanted.per_object {
            self.write_each(EACH_QUEUE, &queues).await;
        }
        self.write_raft(queues).await;
    }

    /// The reports of the selected queues, or none if no selected metric reads them.
    fn selected_reports(&self) -> Vec<(Arc<Queue>, QueueReport)> {
        let wanted = self.wanted;
        let is_needed = wanted.has_all_families()
            || wanted.needs_objects_of(QUEUES)
            || wanted.needs_objects_of(RAFT)
            || wanted.needs_objects_of(BALANCES);
        if !is_needed {
            return Vec::new();
        }

        let mut reports = self.statistics.queue_reports();
        reports.retain(|(queue, _)| wanted.has_queue(queue));
        reports
    }

    /// The labels of a queue's series. An aggregated scrape needs none.
    fn queue_labels(&self, queue: &Queue) -> String {
        if !self.wanted.per_object {
            return String::new();
        }

        let vhost = ("vhost", queue.vhost.as_str());
        let name = queue.name.as_str();
        match queue.purpose {
            QueuePurpose::DelayedMessages => labels(&[vhost, ("exchange", name)]),
            QueuePurpose::Ended => {
                labels(&[vhost, ("queue", name), ("ended", &queue.group.to_string())])
            }
            _ => labels(&[vhost, ("queue", name)]),
        }
    }

    /// Writes how long the oldest messages have waited. Those of a stream wait for nobody.
    async fn write_ages(&mut self, reports: &[(Arc<Queue>, QueueReport)]) {
        let now_ms = clock::now_ms();
        let mut ages = Vec::with_capacity(reports.len());
        let mut longest_wait_s = 0;
        for (queue, report) in reports {
            if queue.kind == Kind::Stream {
                continue;
            }
            let of_queue = report.ages(now_ms);
            let wait_s = of_queue.ready_s().unwrap_or(0);
            if wait_s > longest_wait_s && self.should_get_messages_done(queue, report) {
                longest_wait_s = wait_s;
            }
            ages.push((self.queue_labels(queue), of_queue));
        }

        self.write_each_or_combined(QUEUE_AGES, &ages, u64::max)
            .await;
        self.write_each(LONGEST_WAIT, &[(String::new(), longest_wait_s)])
            .await;
    }

    /// Whether clients read a queue or have done so, and it is not paused. In the other queues, such
    /// as those for delays and dead letters, messages are meant to wait.
    fn should_get_messages_done(&self, queue: &Queue, report: &QueueReport) -> bool {
        // An idle queue's report may be older than its pause.
        let current = self.catalog.queue_by_group(queue.group);
        let is_paused = current.is_some_and(|current| current.pause.is_some());

        let gone = &report.balance.gone;
        let was_read = gone[RemovalReason::Acknowledged] > gone[RemovalReason::DeadLettered];
        !is_paused && (report.gauges.consumers > 0 || was_read)
    }

    /// Writes the balances, including those of delayed exchanges and ended queues.
    async fn write_balances(&mut self, reports: &[(Arc<Queue>, QueueReport)]) {
        let balances: Vec<Labelled<MessageBalance>> = reports
            .iter()
            .map(|(queue, report)| (self.queue_labels(queue), report.balance))
            .collect();
        self.write_each_or_combined(BALANCES, &balances, u64::saturating_add)
            .await;

        let turnover = self.statistics.message_turnover();
        let sum = MessageBalance {
            taken_in: turnover.accepted_count,
            ..MessageBalance::default()
        };
        self.write_each_or_sum(TAKEN_IN, &balances, sum).await;

        let help = "Messages that have left the queue, by reason";
        self.text.metric("warren_queue_messages_gone_total", help);
        for (reason, sum) in RemovalReason::ALL
            .into_iter()
            .zip(turnover.removed_by_reason)
        {
            let reason_label = labels(&[("reason", reason.name())]);
            if !self.wanted.per_object {
                self.text.series(&reason_label, sum);
                continue;
            }
            for (queue_labels, balance) in &balances {
                // Most queues never see most reasons, so these series are left out while they are 0.
                if balance.gone[reason] > 0 {
                    let labels = format!("{queue_labels},{reason_label}");
                    self.text.series(&labels, balance.gone[reason]);
                    self.text.pass_on().await;
                }
            }
        }
    }

    /// Writes the series of those reported queues that are paused.
    async fn write_pauses(&mut self, reports: &[(Arc<Queue>, QueueReport)]) {
        let mut pauses: Vec<Labelled<Pause>> = Vec::new();
        for (reported, _) in reports {
            // An idle queue's report may be older than its pause.
            if let Some(queue) = self.catalog.queue_by_group(reported.group)
                && let Some(pause) = &queue.pause
            {
                let labels = labels(&[
                    ("vhost", &queue.vhost),
                    ("queue", &queue.name),
                    ("paused_by", &pause.by),
                ]);
                pauses.push((labels, Pause::clone(pause)));
            }
        }

        self.write_each_or_combined(PAUSED_QUEUES, &pauses, u64::saturating_add)
            .await;
        if self.wanted.per_object {
            self.write_each(EACH_PAUSED_QUEUE, &pauses).await;
        }
    }

    /// Writes a series for each queue that this node leads, or has a follower of.
    async fn write_queue_info(&mut self, reports: &[(Arc<Queue>, QueueReport)]) {
        let led: BTreeSet<GroupId> = reports
            .iter()
            .filter(|(_, report)| report.is_from_leader())
            .map(|(queue, _)| queue.group)
            .collect();
        let own = self.node.broker.own_id();

        let help = "The queue's type and this node's part in it";
        self.text.metric("queue_info", help);
        for queue in self.catalog.all_queues() {
            if !queue.is_listed() || !self.wanted.has_queue(queue) {
                continue;
            }
            let membership = if led.contains(&queue.group) {
                "leader"
            } else if queue.replicas().contains(&own) {
                "follower"
            } else {
                continue;
            };

            let labels = labels(&[
                ("vhost", &queue.vhost),
                ("queue", &queue.name),
                ("queue_type", QUEUE_TYPES[queue.kind as usize]),
                ("membership", membership),
            ]);
            self.text.series(&labels, 1);
            self.text.pass_on().await;
        }
    }

    /// Writes the Raft metrics of the metadata, and in a per-object scrape those of the queues.
    async fn write_raft(&mut self, queues: Vec<Labelled<QueueReport>>) {
        let mut groups = Vec::new();
        let metadata = own_metadata_replica(&self.node.broker).await;
        if let Some(status) = metadata.and_then(|replica| replica.raft) {
            groups.push((labels(&[("ra_system", "coordination")]), status));
        }

        if self.wanted.per_object {
            for (labels, report) in queues {
                if let Some(status) = report.raft_status {
                    groups.push((labels, status));
                }
            }
        }
        self.write_each(RAFT, &groups).await;
    }
}
