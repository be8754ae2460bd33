//! Derives the findings from the metadata, and from which nodes this one reaches.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_machines::metadata::{Catalog, Queue};
use warren_proto::NodeId;

use super::names_of;
use crate::Broker;
use crate::cluster::moves::usable_nodes;
use crate::cluster::votes::reaches_majority;

/// The fewest replicas that survive the loss of one.
const SAFE_SIZE: usize = 3;

/// The kinds of findings, the most urgent first.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "RedundancyFindingKind")]
pub enum Kind {
    /// This node hears no majority of the cluster.
    NoMajority,
    /// Queues have no majority among the nodes that this one hears.
    QueuesWithoutMajority,
    /// Queues have fewer running replicas than they should.
    UnderReplicated,
    /// Queues or the metadata would lose their majority with one zone.
    ZoneMajority,
    /// An operator has paused the reconciliation.
    Paused,
    /// Replicas are being added or moved, which is no fault.
    Moving,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RedundancyFinding")]
pub struct Finding {
    pub kind: Kind,
    /// The number of Raft groups concerned. Hidden queues and the metadata count too.
    pub groups: usize,
    /// The name of one of the queues.
    pub example: Option<String>,
    pub text: String,
}

/// What makes two findings the same.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FindingKey {
    pub(super) kind: Kind,
    /// A text that names the nodes concerned.
    cause: String,
}

/// All findings at one moment.
#[derive(Default)]
pub struct Findings(pub(super) BTreeMap<FindingKey, Finding>);

impl Findings {
    /// How many groups the findings of this kind concern.
    pub fn count(&self, kind: Kind) -> u64 {
        self.0
            .values()
            .filter(|finding| finding.kind == kind)
            .map(|finding| finding.groups as u64)
            .sum()
    }

    /// The findings, the most urgent first.
    pub(super) fn into_list(self) -> Vec<Finding> {
        self.0.into_values().collect()
    }

    fn add_for_cluster(&mut self, kind: Kind, text: String) {
        let finding = Finding {
            kind,
            groups: 1,
            example: None,
            text: text.clone(),
        };
        self.0.insert(FindingKey { kind, cause: text }, finding);
    }

    /// Adds a finding about `count` queues that are placed like `queue`.
    fn add_for_queues(&mut self, key: FindingKey, queue: &Queue, count: usize) {
        let finding = self.0.entry(key.clone()).or_insert(Finding {
            kind: key.kind,
            groups: 0,
            example: None,
            text: String::new(),
        });
        finding.groups += count;

        let headline = match key.kind {
            Kind::QueuesWithoutMajority => "No majority",
            Kind::UnderReplicated => "Too few replicas",
            Kind::ZoneMajority => "No majority without one zone",
            Kind::NoMajority | Kind::Paused | Kind::Moving => "Replicas are on their way",
        };
        let cause = key.cause;
        let example = finding
            .example
            .get_or_insert_with(|| queue.resource().to_string());
        finding.text = match finding.groups {
            1 => format!("{headline} for {example}: {cause}"),
            groups => format!("{headline} for {groups} queues, such as {example}: {cause}"),
        };
    }
}

/// The current findings. It asks no other node, and costs no more for many queues than for a few.
pub fn redundancy(broker: &Broker) -> Findings {
    let catalog = broker.catalog();
    let cluster = ClusterView {
        broker,
        catalog: &catalog,
        members: broker.nodes().into_keys().collect(),
        running: broker.running_ids(),
    };

    let mut findings = Findings::default();
    cluster.check_members(&mut findings);
    for (queue, count) in catalog.queue_per_layout() {
        for key in cluster.check_queue(queue) {
            findings.add_for_queues(key, queue, count);
        }
    }
    findings
}

/// The cluster as this node sees it at one moment.
struct ClusterView<'a> {
    broker: &'a Broker,
    catalog: &'a Catalog,
    members: Vec<NodeId>,
    running: Vec<NodeId>,
}

impl ClusterView<'_> {
    /// Adds the findings about the cluster as a whole.
    fn check_members(&self, findings: &mut Findings) {
        if !reaches_majority(&self.members, &self.running) {
            let text = format!(
                "Node {} has no majority: it does not hear {}",
                self.broker.own_name(),
                self.unreachable_among(&self.members)
            );
            findings.add_for_cluster(Kind::NoMajority, text);
        }

        if let Some(zone) = self.crowded_zone(&self.members) {
            let text = format!("The cluster stops without {zone}: add nodes in other zones");
            findings.add_for_cluster(Kind::ZoneMajority, text);
        }

        if self.catalog.is_reconciliation_paused() {
            let text = "Reconciliation is paused until resume_reconciliation";
            findings.add_for_cluster(Kind::Paused, text.to_owned());
        } else if self.broker.info.reconciler.is_enabled
            && let Some(text) = self.describe_new_nodes()
        {
            findings.add_for_cluster(Kind::Moving, text);
        }
    }

    /// Names the nodes that wait for their share of the queues, if there are any.
    fn describe_new_nodes(&self) -> Option<String> {
        let nodes = self.catalog.nodes();
        let new_nodes = nodes.filter(|(_, known)| known.awaits_share && known.live);
        let new_nodes = names_of(self.broker, new_nodes.map(|(node, _)| node));
        if new_nodes.is_empty() {
            return None;
        }

        let usable = usable_nodes(self.broker, self.catalog);
        let unusable = self.members.iter().filter(|node| !usable.contains(node));
        let unusable = names_of(self.broker, unusable.copied());

        let mut text = format!("Yet to get a share of the replicas and leaders: {new_nodes}");
        if !unusable.is_empty() {
            text += &format!("; down or drained: {unusable}");
        }
        Some(text)
    }

    /// The findings about one queue.
    fn check_queue(&self, queue: &Queue) -> Vec<FindingKey> {
        let replicas = queue.target_replicas();
        let mut found = Vec::new();
        let mut add = |kind, cause| found.push(FindingKey { kind, cause });

        if !reaches_majority(queue.replicas(), &self.running)
            && !reaches_majority(replicas, &self.running)
        {
            let unreachable = self.unreachable_among(queue.replicas());
            let cause = format!("no answer from {unreachable}");
            add(Kind::QueuesWithoutMajority, cause);
        }

        if let Some(cause) = self.describe_missing_replicas(queue) {
            add(Kind::UnderReplicated, cause);
        }

        if let Some(zone) = self.crowded_zone(replicas) {
            let cause = format!("half of the replicas or more are in {zone}");
            add(Kind::ZoneMajority, cause);
        }

        if queue.move_epoch().is_some() {
            let unreachable = self.unreachable_among(replicas);
            let cause = if unreachable.is_empty() {
                "they catch up with their leaders".to_owned()
            } else {
                format!("they wait for {unreachable}")
            };
            add(Kind::Moving, cause);
        }
        found
    }

    /// Says why a queue has fewer running replicas than it should; `None` if it has enough.
    fn describe_missing_replicas(&self, queue: &Queue) -> Option<String> {
        let replicas = queue.target_replicas();
        let wanted = self.broker.info.reconciler.target_replica_count(queue);
        let wanted = wanted.min(self.expected_replicas_max());

        let running = replicas.iter().filter(|node| self.running.contains(node));
        if running.count() < wanted.min(replicas.len()) {
            let unreachable = self.unreachable_among(replicas);
            return Some(format!("no answer from {unreachable}"));
        }
        if replicas.len() >= wanted {
            return None;
        }

        let placed = replicas.len();
        let nodes = names_of(self.broker, replicas.iter().copied());
        let obstacle = self.obstacle_to_growth(queue);
        Some(format!("{placed} of {wanted}, on {nodes}; {obstacle}"))
    }

    /// The most replicas that a queue can be expected to have in this cluster.
    fn expected_replicas_max(&self) -> usize {
        // Nobody expects redundancy of a cluster that was never meant to have a second node.
        let is_single_node = self.members.len() == 1
            && self.broker.info.target_size <= 1
            && self.catalog.removed_nodes().next().is_none();
        if is_single_node {
            1
        } else {
            self.members.len().max(SAFE_SIZE)
        }
    }

    /// Says why the reconciler has not added a replica to a queue that has too few.
    fn obstacle_to_growth(&self, queue: &Queue) -> &'static str {
        let mut candidates = self.members.clone();
        candidates.retain(|node| !queue.target_replicas().contains(node));
        let excluded = &queue.placement_constraints().excluded;

        if candidates.is_empty() {
            "add a node"
        } else if candidates.iter().all(|node| excluded.contains(node)) {
            "an operator has taken them off the other nodes"
        } else if !self.broker.info.reconciler.is_enabled {
            "cluster.reconcile is off"
        } else if self.catalog.is_reconciliation_paused() {
            "reconciliation is paused"
        } else {
            "more are added when a node in a suitable zone is up, not drained, and has disk space"
        }
    }

    /// Names the zone that has several of these voters, and without which the others are no
    /// majority. A cluster that has only one zone has no such zone.
    fn crowded_zone(&self, voters: &[NodeId]) -> Option<String> {
        let catalog = self.catalog;
        let in_crowded_zones = voters.iter().filter(|node| {
            let count = catalog.count_in_zone_of(**node, voters);
            count > 1 && 2 * count >= voters.len()
        });
        let zones = in_crowded_zones.filter_map(|node| catalog.zone(*node));
        let zone = zones.min()?;

        let nodes = catalog.nodes().map(|(node, _)| node);
        let (inside, outside): (Vec<_>, Vec<_>) =
            nodes.partition(|node| catalog.zone(*node) == Some(zone));
        if outside.is_empty() {
            return None;
        }
        Some(format!("zone {zone} ({})", names_of(self.broker, inside)))
    }

    /// The names of those `nodes` that this one does not reach.
    fn unreachable_among(&self, nodes: &[NodeId]) -> String {
        let unreachable = nodes.iter().filter(|node| !self.running.contains(node));
        names_of(self.broker, unreachable.copied())
    }
}
