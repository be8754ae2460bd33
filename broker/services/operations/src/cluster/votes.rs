//! Counts the votes of a group's replicas, and names the way out if they are no majority.
//!
//! A node that runs is no vote yet: a replica that may have lost its log only votes once a majority
//! has restored it.

use warren_cluster::NodeId;
use warren_machines::metadata::GROUP_ID;

use crate::Broker;
use crate::cluster::listings;
use crate::local::Replica;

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
        let (mut voteless, absent): (Vec<NodeId>, _) =
            voters.iter().partition(|node| running.contains(node));
        // In a group of two, a replica that has lost its log votes for its intact partner.
        let is_pair = informed.is_some_and(|replica| replica.is_pair);
        let lacks_vote = |replica: &Replica| {
            replica.is_repairing || (replica.may_have_lost_log && !is_pair && !replica.is_opening())
        };
        voteless.retain(|node| {
            known
                .iter()
                .any(|replica| replica.node == *node && lacks_vote(replica))
        });
        Self {
            voters: voters.len(),
            absent,
            voteless,
        }
    }

    /// Whether a majority of the voters can vote.
    pub(crate) fn is_majority(&self) -> bool {
        2 * (self.absent.len() + self.voteless.len()) < self.voters
    }
}

/// `None` if the replicas that have answered have a majority of votes. `last_resort` gets the
/// name of the node with the most recent intact replica, if there is one, and says how to go on
/// without the others.
pub(crate) fn quorum_loss(
    broker: &Broker,
    placed: &[NodeId],
    known: &[Replica],
    last_resort: impl FnOnce(Option<String>) -> String,
) -> Option<QuorumLoss> {
    let answering: Vec<NodeId> = known.iter().map(|replica| replica.node).collect();
    let Votes {
        voters,
        absent,
        voteless,
    } = Some(Votes::count(placed, &answering, known)).filter(|votes| !votes.is_majority())?;
    let is_foreign = |node: &NodeId| {
        known
            .iter()
            .any(|replica| replica.foreign_nodes.contains(node))
    };
    let repairs = |node: &NodeId| {
        known
            .iter()
            .any(|replica| replica.node == *node && replica.is_repairing)
    };
    let why = |node: &NodeId| match broker.name_of(*node) {
        name if repairs(node) => {
            format!("{name} cannot read a part of its log, and looks for a copy")
        }
        name if voteless.contains(node) => {
            format!("{name} has no vote until a majority has restored its replica")
        }
        name if is_foreign(node) => {
            format!("{name} has the data of another cluster than this node")
        }
        name => format!("{name} does not answer"),
    };
    let mut reasons: Vec<String> = absent.iter().chain(&voteless).map(why).collect();
    reasons.sort();
    let intact = known
        .iter()
        .filter(|replica| replica.can_be_recovery_survivor());
    let survivor = intact.max_by_key(|replica| (replica.commit, replica.last_index));
    let last_resort = last_resort(survivor.map(|replica| broker.name_of(replica.node)));
    let names = absent
        .iter()
        .map(|node| broker.name_of(*node))
        .collect::<Vec<_>>()
        .join(", ");
    let advice = if absent.iter().any(is_foreign) {
        "Start each node with its own volume".to_owned()
    } else if absent.is_empty() && voteless.iter().any(repairs) {
        "If this lasts, see the node's log and check its disk. To give up what the disk cannot \
         read, stop the node, create the file `rebuild` in its data directory, and start it. \
         If the log names entries of the metadata that no node has, see \
         cluster.skip_metadata_entries in the guide on recovery"
            .to_owned()
    } else if absent.is_empty() {
        format!("If this lasts, {last_resort}")
    } else if 2 * voteless.len() < voters {
        format!("Start {names}, and nothing is lost. If that is impossible, {last_resort}")
    } else {
        format!("Start {names}, and look again. If that is impossible, {last_resort}")
    };
    let finding = format!(
        "{} of {voters} replicas can vote; {}",
        voters - reasons.len(),
        reasons.join("; ")
    );
    Some(QuorumLoss { finding, advice })
}

/// Says why the metadata have no majority of votes, and how to go on; `None` if they have one.
pub async fn metadata_quorum_loss(broker: &Broker) -> Option<String> {
    let known = listings::replicas_of(broker, vec![GROUP_ID])
        .await
        .remove(&GROUP_ID)?;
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
