//! What keeps the cluster from surviving the loss of a node or a zone, as this node sees it. The
//! log, the console, the metrics and `warrenctl redundancy_status` all show these findings.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use warren_api::Cause;
use warren_cluster::NodeId;
use warren_machines::metadata::reconciler::PAUSE_PARAMETER;
use warren_machines::metadata::{Catalog, Change, Parameter, Queue};

use crate::cluster::listings;
use crate::cluster::nodes;
use crate::cluster::shrink::reaches_majority;
use crate::node;
use crate::{Broker, Failure, Rows, json};

/// The fewest replicas that survive the loss of one.
const SAFE_SIZE: usize = 3;
/// A finding is logged once it has lasted for so many polls, so that a node's restart makes no
/// noise.
const LASTING_POLLS: u32 = 5;

/// The kinds of findings, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// This node hears no majority of the cluster.
    NoMajority,
    /// Queues have no majority among the nodes that this one hears.
    QueuesWithoutMajority,
    UnderReplicated,
    /// Queues or the metadata would lose their majority with one zone.
    ZoneMajority,
    Paused,
    /// No fault: replicas are being added or moved.
    Moving,
}

#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    pub kind: Kind,
    /// The number of Raft groups concerned. Hidden queues and the metadata count too.
    pub groups: usize,
    /// The name of one of the queues.
    pub example: Option<String>,
    pub text: String,
}

/// The findings by their kind and their cause, which names the nodes.
#[derive(Default)]
pub struct Findings(BTreeMap<(Kind, String), Finding>);

impl Findings {
    /// How many groups the findings of this kind concern.
    pub fn count(&self, kind: Kind) -> u64 {
        self.0
            .values()
            .filter(|finding| finding.kind == kind)
            .map(|finding| finding.groups as u64)
            .sum()
    }

    /// Adds so many queues like the given one, or a finding about the whole cluster.
    fn add(&mut self, kind: Kind, cause: String, queues: Option<(&Queue, usize)>) {
        let example = queues.map(|(queue, _)| queue.resource().to_string());
        let new = Finding {
            kind,
            groups: 0,
            example,
            text: String::new(),
        };
        let finding = self.0.entry((kind, cause.clone())).or_insert(new);
        finding.groups += queues.map_or(1, |(_, count)| count);
        let Finding {
            groups, example, ..
        } = &*finding;
        let what = match kind {
            Kind::QueuesWithoutMajority => "No majority",
            Kind::UnderReplicated => "Too few replicas",
            Kind::ZoneMajority => "No majority without one zone",
            Kind::NoMajority | Kind::Paused | Kind::Moving => "Replicas are on their way",
        };
        finding.text = match example {
            None => cause,
            Some(example) if *groups == 1 => format!("{what} for {example}: {cause}"),
            Some(example) => format!("{what} for {groups} queues, such as {example}: {cause}"),
        };
    }
}

/// For how many polls each finding has lasted, and its latest text.
#[derive(Default)]
pub(crate) struct Warnings(BTreeMap<(Kind, String), (u32, String)>);

impl Warnings {
    /// Returns the findings to report now, and the ends of those that were reported, each as an
    /// event's kind and text.
    pub(crate) fn poll(&mut self, findings: &Findings, heard: &str) -> Vec<(&'static str, String)> {
        let due = |kind| {
            if kind == Kind::NoMajority {
                1
            } else {
                LASTING_POLLS
            }
        };
        let (before, mut news) = (std::mem::take(&mut self.0), Vec::new());
        for (key, finding) in findings
            .0
            .iter()
            .filter(|((kind, _), _)| *kind != Kind::Moving)
        {
            let polls = before
                .get(key)
                .map_or(1, |(polls, _)| polls.saturating_add(1));
            news.extend((polls == due(key.0)).then(|| ("redundancy", finding.text.clone())));
            self.0.insert(key.clone(), (polls, finding.text.clone()));
        }
        let has_ended = |key: &(Kind, String)| !self.0.contains_key(key);
        for ((kind, _), (_, text)) in before
            .iter()
            .filter(|(key, (polls, _))| *polls >= due(key.0) && has_ended(key))
        {
            match kind {
                Kind::NoMajority if findings.count(*kind) > 0 => {}
                Kind::NoMajority => news.push((
                    "redundancy_end",
                    format!("The majority is back, with {heard}"),
                )),
                _ => news.push(("redundancy_end", format!("This has ended: {text}"))),
            }
        }
        news
    }
}

/// The names of the nodes, sorted and separated by commas.
pub(crate) fn names_of(broker: &Broker, nodes: impl IntoIterator<Item = NodeId>) -> String {
    Vec::from_iter(BTreeSet::from_iter(
        nodes.into_iter().map(|node| broker.name_of(node)),
    ))
    .join(", ")
}

/// Asks no other node, and costs no more for many queues than for a few.
pub fn redundancy(broker: &Broker) -> Findings {
    let (catalog, running, rules) = (
        broker.view.catalog(),
        broker.running_ids(),
        &broker.info.reconciler,
    );
    let (members, mut findings) = (
        Vec::from_iter(broker.nodes().into_keys()),
        Findings::default(),
    );
    let unheard = |nodes: &[NodeId]| {
        names_of(
            broker,
            nodes.iter().copied().filter(|node| !running.contains(node)),
        )
    };
    if !reaches_majority(&members, &running) {
        let text = format!(
            "Node {} has no majority: it does not hear {}",
            broker.info.name,
            unheard(&members)
        );
        findings.add(Kind::NoMajority, text, None);
    }
    if let Some(zone) = crowded_zone(broker, &catalog, &members) {
        findings.add(
            Kind::ZoneMajority,
            format!("The cluster stops without {zone}: add nodes in other zones"),
            None,
        );
    }
    let is_paused = catalog.is_reconciliation_paused();
    if is_paused {
        findings.add(
            Kind::Paused,
            "Reconciliation is paused until resume_reconciliation".to_owned(),
            None,
        );
    }
    let new = names_of(
        broker,
        catalog
            .nodes()
            .filter(|(_, known)| known.awaits_share && known.live)
            .map(|(node, _)| node),
    );
    if !new.is_empty() && rules.is_enabled && !is_paused {
        let usable = nodes::usable_nodes(broker, &catalog);
        let away = names_of(
            broker,
            members
                .iter()
                .copied()
                .filter(|node| !usable.contains(node)),
        );
        let why = if away.is_empty() {
            away
        } else {
            format!("; down or drained: {away}")
        };
        findings.add(
            Kind::Moving,
            format!("Yet to get a share of the replicas and leaders: {new}{why}"),
            None,
        );
    }
    // Nobody expects redundancy of a node that was never meant to have company.
    let is_single = members.len() == 1
        && broker.info.target_size <= 1
        && catalog.removed_nodes().next().is_none();
    let size_max = if is_single {
        1
    } else {
        members.len().max(SAFE_SIZE)
    };
    for (queue, count) in catalog.queue_per_layout() {
        let (replicas, size) = (
            queue.target_replicas(),
            rules.target_replica_count(queue).min(size_max),
        );
        let mut add = |kind, cause| findings.add(kind, cause, Some((queue, count)));
        let up = replicas
            .iter()
            .filter(|node| running.contains(node))
            .count();
        if !reaches_majority(queue.replicas(), &running) && !reaches_majority(replicas, &running) {
            add(
                Kind::QueuesWithoutMajority,
                format!("no answer from {}", unheard(queue.replicas())),
            );
        }
        if up < size.min(replicas.len()) {
            add(
                Kind::UnderReplicated,
                format!("no answer from {}", unheard(replicas)),
            );
        } else if replicas.len() < size {
            let free = members.iter().filter(|node| !replicas.contains(node));
            let why = match free
                .clone()
                .find(|node| !queue.placement_constraints().excluded.contains(node))
            {
                None if free.count() == 0 => "add a node",
                None => "an operator has taken them off the other nodes",
                Some(_) if !rules.is_enabled => "cluster.reconcile is off",
                Some(_) if is_paused => "reconciliation is paused",
                Some(_) => {
                    "more are added when a node in a suitable zone is up, not drained, and has \
                     disk space"
                }
            };
            let nodes = names_of(broker, replicas.iter().copied());
            add(
                Kind::UnderReplicated,
                format!("{} of {size}, on {nodes}; {why}", replicas.len()),
            );
        }
        if let Some(zone) = crowded_zone(broker, &catalog, replicas) {
            add(
                Kind::ZoneMajority,
                format!("half of the replicas or more are in {zone}"),
            );
        }
        match unheard(replicas) {
            _ if queue.move_epoch().is_none() => {}
            away if away.is_empty() => {
                add(Kind::Moving, "they catch up with their leaders".to_owned())
            }
            away => add(Kind::Moving, format!("they wait for {away}")),
        }
    }
    findings
}

/// Names the zone that has several of these voters, and without which the others are no
/// majority. `None` also in a cluster that has only one zone.
fn crowded_zone(broker: &Broker, catalog: &Catalog, voters: &[NodeId]) -> Option<String> {
    let is_crowded = |count: usize| count > 1 && 2 * count >= voters.len();
    let zones = voters
        .iter()
        .filter(|node| is_crowded(catalog.count_in_zone_of(**node, voters)));
    let zone = zones.filter_map(|node| catalog.zone(*node)).min()?;
    let (inside, outside): (Vec<_>, Vec<_>) = catalog
        .nodes()
        .map(|(node, _)| node)
        .partition(|node| catalog.zone(*node) == Some(zone));
    (!outside.is_empty()).then(|| format!("zone {zone} ({})", names_of(broker, inside)))
}

/// One row: the findings, and each node's zone and share.
pub(crate) fn redundancy_status(broker: &Broker) -> serde_json::Value {
    let (catalog, running) = (broker.view.catalog(), broker.running_ids());
    let by_name = BTreeMap::from_iter(broker.nodes().into_iter().map(|(node, name)| (name, node)));
    let nodes = by_name.into_iter().map(|(name, node)| {
        let (zone, load) = (catalog.zone(node).unwrap_or_default(), catalog.node_load(node));
        let running = running.contains(&node);
        serde_json::json!({"name": name, "zone": zone, "running": running, "replicas": load.replica_count, "leaders": load.leader_count})
    });
    serde_json::json!({"nodes": Vec::from_iter(nodes), "findings": Vec::from_iter(redundancy(broker, ).0.into_values())})
}

/// Fails while there is any finding, or a replica that is not opened or restored yet.
pub(crate) async fn check_redundancy(broker: &Broker) -> Rows {
    node::check_started(broker)?;
    let mut texts = Vec::from_iter(
        redundancy(broker)
            .0
            .into_values()
            .map(|finding| finding.text),
    );
    if texts.is_empty() {
        let replicas = listings::replicas_of(broker, Vec::new())
            .await
            .into_values()
            .flatten();
        let late = Vec::from_iter(
            replicas
                .filter(|replica| replica.may_have_lost_log)
                .map(|replica| replica.node),
        );
        let (count, nodes) = (late.len(), names_of(broker, BTreeSet::from_iter(late)));
        texts.extend(
            (count > 0)
                .then(|| format!("Replicas yet to be opened or restored: {count}, on {nodes}")),
        );
    }
    if texts.is_empty() {
        Ok(Vec::new())
    } else {
        Err(Failure::new(Cause::Unavailable, texts.join("\n")))
    }
}

/// The change that pauses the reconciler, or resumes it. Moves that have begun go on.
pub(crate) fn pause(pauses: bool) -> Change {
    Change::SetParameter(Parameter {
        name: PAUSE_PARAMETER.to_owned(),
        value: json(&pauses),
        ..Parameter::default()
    })
}
