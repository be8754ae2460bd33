//! A short summary of every queue, built from the metadata and the leaders' statistics.
//!
//! A large snapshot is refreshed in the background, while requests are answered from the previous
//! one.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join;
use tokio::time::{Duration, Instant};
use warren_api::pacing::Slice;
use warren_directory::clock;
use warren_directory::statistics::{Lengths, MessageAges, QueueMetrics, SampleRange, SampleRanges};
use warren_machines::metadata::{Kind, Queue};
use warren_model::name::VhostName;
use warren_proto::{GroupId, NodeId};

use super::PageQueues;
use super::attention::AttentionSet;
use super::page::QueuePage;
use crate::cache::CachedQuery;
use crate::queues::diagnosis::{DeadLetterTargets, Facts, GROWTH_RANGE, diagnose};
use crate::queues::status::{Nodes, QueueStatus};
use crate::{Broker, statistics};

/// Up to this many queues, collecting is cheap, so a request waits for a new snapshot.
const SMALL_LEN_MAX: usize = 500;
/// The age at which a small snapshot is refreshed.
const SMALL_AGE: Duration = Duration::from_secs(1);
/// The age at which a large snapshot is refreshed: just under the console's polling interval.
const LARGE_AGE: Duration = Duration::from_millis(4_500);
/// Any snapshot is kept for this multiple of the time that collecting it took, up to half of
/// [`AGE_MAX`].
const AGE_FACTOR: u32 = 10;
/// The maximum age at which a snapshot is still served.
const AGE_MAX: Duration = Duration::from_secs(30);
/// How many pages are cached for each snapshot.
const CACHED_PAGES_MAX: usize = 16;

/// The time range of a queue's sparkline.
const CURVE_RANGE: SampleRange = SampleRange {
    age_s: 300,
    incr_s: 10,
};

/// The summaries of all queues, with what requests have derived from them.
pub(super) struct Snapshot {
    /// Sorted by virtual host and name.
    pub(super) queues: Vec<QueueSummary>,
    pub(super) nodes: Nodes,
    /// When collecting began, in milliseconds since 1970.
    pub(super) collected_at_ms: u64,
    /// When collecting began.
    collected_at: Instant,
    /// The recent lengths of the queues that have been shown. The lock is held while more are
    /// fetched, so that equal requests fetch them once.
    curves: tokio::sync::Mutex<BTreeMap<GroupId, Vec<Option<u64>>>>,
    /// Consoles with the same view share a page, so that they do not each filter and sort.
    pages: parking_lot::Mutex<Vec<(PageKey, QueuePage)>>,
}

/// All that a page of a snapshot depends on.
#[derive(PartialEq, Eq)]
pub(super) struct PageKey {
    pub(super) request: PageQueues,
    /// The selected virtual hosts that the caller may see.
    pub(super) vhosts: Vec<VhostName>,
}

/// What the table knows of one queue.
pub(super) struct QueueSummary {
    pub(super) queue: Arc<Queue>,
    pub(super) leader: Option<NodeId>,
    /// `None` if neither the leader nor a stand-in has reported.
    pub(super) counts: Option<QueueCounts>,
    pub(super) rate_in: f64,
    pub(super) rate_out: f64,
    pub(super) rate_redelivered: f64,
    /// The change in the number of ready messages since the full minute before the last.
    pub(super) growth: i64,
    pub(super) attention: AttentionSet,
}

#[derive(Clone, Copy, Default)]
pub(super) struct QueueCounts {
    pub(super) lengths: Lengths,
    pub(super) bytes: u64,
    pub(super) consumers: u64,
    pub(super) ages: MessageAges,
}

impl Snapshot {
    /// The cached snapshot if it will do, or else a new one.
    pub(super) async fn get(cache: &Arc<CachedQuery<Self>>, broker: &Broker) -> Arc<Self> {
        let will_do = |last: &Self, _| !last.is_small() && last.collected_at.elapsed() <= AGE_MAX;
        cache
            .get_or_stale(will_do, Self::collect(broker.clone()))
            .await
    }

    /// For how much longer a snapshot is fresh that took `cost` to collect.
    pub(super) fn lifetime(&self, cost: Duration) -> Duration {
        let age_min = if self.is_small() {
            SMALL_AGE
        } else {
            LARGE_AGE
        };
        let age = (cost * AGE_FACTOR).clamp(age_min, AGE_MAX / 2);
        age.saturating_sub(cost)
    }

    fn is_small(&self) -> bool {
        self.queues.len() <= SMALL_LEN_MAX
    }

    async fn collect(broker: Broker) -> Self {
        let collected_at = Instant::now();
        let collected_at_ms = clock::wall_clock_ms();
        let ranges = SampleRanges {
            lengths: Some(GROWTH_RANGE),
            ..SampleRanges::default()
        };
        let (reported, nodes) = join(
            statistics::queue_metrics(&broker, Vec::new(), ranges),
            Nodes::query(&broker),
        )
        .await;

        let now_ms = clock::now_ms();
        let catalog = broker.catalog();
        let mut queues = Vec::new();
        let mut slice = Slice::begin();
        for vhost in catalog.vhosts() {
            let dead_letter_targets = DeadLetterTargets::new(&catalog, &vhost.name);
            for queue in catalog.queues(&vhost.name) {
                slice.pause().await;
                let status = QueueStatus::from_report(queue, reported.get(&queue.group));
                let mut facts = Facts::new(queue, &status, now_ms);
                facts.is_dead_letter_target =
                    facts.ready > 0 && dead_letter_targets.contains(queue);
                add_node_facts(&mut facts, &status, &nodes);
                queues.push(QueueSummary::new(queue, &status, &facts));
            }
        }
        Self {
            queues,
            nodes,
            collected_at_ms,
            collected_at,
            curves: tokio::sync::Mutex::default(),
            pages: parking_lot::Mutex::default(),
        }
    }

    pub(super) fn cached_page(&self, key: &PageKey) -> Option<QueuePage> {
        let pages = self.pages.lock();
        let (_, page) = pages.iter().find(|(cached, _)| cached == key)?;
        Some(page.clone())
    }

    pub(super) fn cache_page(&self, key: PageKey, page: &QueuePage) {
        let mut pages = self.pages.lock();
        let is_cached = pages.iter().any(|(cached, _)| *cached == key);
        if !is_cached && pages.len() < CACHED_PAGES_MAX {
            pages.push((key, page.clone()));
        }
    }

    /// The recent lengths of each of these queues, oldest first. An unknown one is `None`.
    pub(super) async fn curves(
        &self,
        broker: &Broker,
        groups: &[GroupId],
    ) -> Vec<Vec<Option<u64>>> {
        let mut curves = self.curves.lock().await;
        let mut missing = groups.to_vec();
        missing.retain(|group| !curves.contains_key(group));

        if !missing.is_empty() {
            let ranges = SampleRanges {
                lengths: Some(CURVE_RANGE),
                ..SampleRanges::default()
            };
            let reported = statistics::queue_metrics(broker, missing.clone(), ranges).await;
            for group in missing {
                let mut curve = Vec::new();
                if let Some((_, metrics)) = reported.get(&group) {
                    let lengths = &metrics.lengths;
                    for sample in lengths.samples.iter().rev() {
                        curve.push(lengths.is_known(sample).then_some(sample.values.messages));
                    }
                }
                curves.insert(group, curve);
            }
        }
        groups.iter().map(|group| curves[group].clone()).collect()
    }
}

impl QueueSummary {
    fn new(queue: &Arc<Queue>, status: &QueueStatus<'_>, facts: &Facts<'_>) -> Self {
        let mut attention = AttentionSet::default();
        for finding in diagnose(facts) {
            if let Some(mark) = finding.mark {
                attention.insert(mark);
            }
        }

        let mut summary = Self {
            queue: queue.clone(),
            leader: status.leader,
            counts: None,
            rate_in: 0.0,
            rate_out: 0.0,
            rate_redelivered: 0.0,
            growth: 0,
            attention,
        };
        if let Some(metrics) = &status.metrics {
            summary.add_counts(metrics, status.ages(facts.now_ms));
        }
        summary
    }

    fn add_counts(&mut self, metrics: &QueueMetrics, ages: MessageAges) {
        let lengths = metrics.lengths.now;
        self.counts = Some(QueueCounts {
            lengths,
            bytes: metrics.gauges.message_bytes(),
            consumers: metrics.gauges.consumers,
            ages,
        });

        self.rate_in = metrics.messages.rate("publish");
        self.rate_out = if self.queue.kind == Kind::Stream {
            metrics.messages.rate("deliver_get")
        } else {
            metrics.leaving_rate()
        };
        self.rate_redelivered = metrics.messages.rate("redeliver");
        if let Some(earlier) = metrics.lengths.samples.get(1) {
            let before = earlier.values.messages_ready;
            self.growth = lengths.messages_ready.cast_signed() - before.cast_signed();
        }
    }

    /// The name of the leader's node; empty without a leader.
    pub(super) fn leader_name(&self, nodes: &Nodes) -> String {
        match self.leader {
            Some(node) => nodes.name(node).into_owned(),
            None => String::new(),
        }
    }
}

/// Adds the nodes that are down with a replica of the queue, and those that its leader cannot serve.
fn add_node_facts(facts: &mut Facts<'_>, status: &QueueStatus<'_>, nodes: &Nodes) {
    for node in status.queue.replicas() {
        if !nodes.running.contains(node)
            && let Some(name) = nodes.names.get(node)
        {
            facts.missing_nodes.push(name.clone());
        }
    }
    if let Some(cut_off) = status
        .leader
        .and_then(|leader| nodes.partitioned.get(&leader))
    {
        for node in cut_off {
            facts.cut_off_nodes.push(nodes.name(*node).into_owned());
        }
    }
}
