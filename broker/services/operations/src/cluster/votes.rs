//! Counts the votes of a group's replicas, and says what to do if they are no majority.
//!
//! A node that runs does not always have a vote: a replica that may have lost its log only votes
//! once a majority has restored it.

use warren_directory::directory::Replica;
use warren_machines::metadata::GROUP_ID;
use warren_proto::NodeId;

use super::replicas::{replica_on, replicas_of_group};
use crate::Broker;

/// The voters of a group, by whether they can vote.
pub(crate) struct Votes {
    voters: usize,
    /// The voters that do not run.
    absent: Vec<NodeId>,
    /// The voters that run, and wait to be restored or repaired.
    voteless: Vec<NodeId>,
}

/// Why a group has no majority of votes, and what an operator can do.
#[derive(Clone, Debug)]
pub(crate) struct QuorumLoss {
    pub(crate) finding: String,
    pub(crate) advice: String,
}

impl Votes {
    /// `known` are the replicas that have answered. `placed` counts as the voters if no intact
    /// replica knows them.
    pub(crate) fn count(placed: &[NodeId], running: &[NodeId], known: &[Replica]) -> Self {
        let informed = Replica::most_up_to_date(known).filter(|replica| !replica.voters.is_empty());
        let voters = informed.map_or(placed, |replica| &replica.voters);
        let is_pair = informed.is_some_and(|replica| replica.is_pair);

        let mut votes = Self {
            voters: voters.len(),
            absent: Vec::new(),
            voteless: Vec::new(),
        };
        for &node in voters {
            if !running.contains(&node) {
                votes.absent.push(node);
            } else if replica_on(known, node).is_some_and(|replica| lacks_vote(replica, is_pair)) {
                votes.voteless.push(node);
            }
        }
        votes
    }

    /// Whether a majority of the voters can vote.
    pub(crate) fn is_majority(&self) -> bool {
        2 * (self.absent.len() + self.voteless.len()) < self.voters
    }
}

fn lacks_vote(replica: &Replica, is_pair: bool) -> bool {
    // In a group of two, a replica that has lost its log votes for its intact partner.
    let awaits_restore = replica.may_have_lost_log && !is_pair && !replica.is_opening();
    replica.is_repairing || awaits_restore
}

/// Whether a majority of these replicas is on reachable nodes.
pub(crate) fn reaches_majority(replicas: &[NodeId], running: &[NodeId]) -> bool {
    let reachable = replicas.iter().filter(|node| running.contains(node));
    2 * reachable.count() > replicas.len()
}

/// Whether the group that `leader` leads would still have a quorum without the `lost` nodes.
pub(super) fn has_quorum_without(leader: &Replica, lost: &[NodeId]) -> bool {
    let loses_voter = leader.voters.iter().any(|voter| lost.contains(voter));
    let caught_up = leader.caught_up_voters.iter();
    let remaining = caught_up.filter(|voter| !lost.contains(voter)).count();
    !loses_voter || 2 * remaining > leader.voters.len()
}

/// Returns `None` if the replicas that have answered have a majority of votes. `last_resort` gets
/// the name of the node with the most recent intact replica, if there is one, and says how to go on
/// without the others.
pub(crate) fn quorum_loss(
    broker: &Broker,
    placed: &[NodeId],
    known: &[Replica],
    last_resort: impl FnOnce(Option<String>) -> String,
) -> Option<QuorumLoss> {
    let answering: Vec<NodeId> = known.iter().map(|replica| replica.node).collect();
    let votes = Votes::count(placed, &answering, known);
    if votes.is_majority() {
        return None;
    }

    let survivor = known
        .iter()
        .filter(|replica| replica.can_be_recovery_survivor())
        .max_by_key(|replica| (replica.commit, replica.last_index));
    let last_resort = last_resort(survivor.map(|replica| broker.name_of(replica.node)));
    Some(QuorumLoss {
        finding: describe_missing_votes(broker, &votes, known),
        advice: advise(broker, &votes, known, &last_resort),
    })
}

fn describe_missing_votes(broker: &Broker, votes: &Votes, known: &[Replica]) -> String {
    let mut reasons = Vec::new();
    for &node in votes.absent.iter().chain(&votes.voteless) {
        let reason = if is_repairing(known, node) {
            "cannot read a part of its log, and looks for a copy"
        } else if votes.voteless.contains(&node) {
            "has no vote until a majority has restored its replica"
        } else if is_foreign(known, node) {
            "has the data of another cluster than this node"
        } else {
            "does not answer"
        };
        reasons.push(format!("{} {reason}", broker.name_of(node)));
    }
    reasons.sort();

    let voters = votes.voters;
    let able = voters - reasons.len();
    let reasons = reasons.join("; ");
    format!("{able} of {voters} replicas can vote; {reasons}")
}

fn advise(broker: &Broker, votes: &Votes, known: &[Replica], last_resort: &str) -> String {
    if votes.absent.iter().any(|node| is_foreign(known, *node)) {
        return "Start each node with its own volume".to_owned();
    }

    if votes.absent.is_empty() {
        if votes.voteless.iter().any(|node| is_repairing(known, *node)) {
            return "If this lasts, see the node's log and check its disk. To give up what the \
                    disk cannot read, stop the node, create the file `rebuild` in its data \
                    directory, and start it. If the log names entries of the metadata that no \
                    node has, see cluster.skip_metadata_entries in the guide on recovery"
                .to_owned();
        }
        return format!("If this lasts, {last_resort}");
    }

    let absent = votes.absent.iter().map(|node| broker.name_of(*node));
    let absent = Vec::from_iter(absent).join(", ");
    if 2 * votes.voteless.len() < votes.voters {
        format!("Start {absent}, and nothing is lost. If that is impossible, {last_resort}")
    } else {
        format!("Start {absent}, and look again. If that is impossible, {last_resort}")
    }
}

fn is_repairing(known: &[Replica], node: NodeId) -> bool {
    replica_on(known, node).is_some_and(|replica| replica.is_repairing)
}

/// Whether one of the `known` replicas has found that `node` has the data of another cluster.
fn is_foreign(known: &[Replica], node: NodeId) -> bool {
    known
        .iter()
        .any(|replica| replica.foreign_nodes.contains(&node))
}

/// Says why the metadata have no majority of votes, and how to go on; `None` if they have one.
pub async fn metadata_quorum_loss(broker: &Broker) -> Option<String> {
    let known = replicas_of_group(broker, GROUP_ID).await;
    if known.is_empty() {
        return None;
    }

    let nodes: Vec<NodeId> = broker.nodes().into_keys().collect();
    let last_resort = |survivor| match survivor {
        Some(name) => format!(
            "stop all nodes and run `warrenctl recover_lost_majority --survivors {name}` on \
             {name}, which says what may be lost"
        ),
        None => "begin a new cluster with empty data directories, and restore a backup".to_owned(),
    };
    let QuorumLoss { finding, advice } = quorum_loss(broker, &nodes, &known, last_resort)?;
    Some(format!(
        "The cluster's metadata have no majority: {finding}. {advice}"
    ))
}
