//! Checks, from one node's view, whether a forced recovery of a queue from that node's replica is
//! allowed.
//!
//! It is allowed only after quorum loss, and only from a replica that has all entries known to be
//! committed. Unreachable replicas that are still running are fenced off by the group, and messages
//! that they confirm meanwhile are lost.

use warren_api::Cause;
use warren_cluster::NodeId;

use crate::cluster::votes::Votes;
use crate::local::Replica;

/// Why a forced recovery is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("the node has no replica of it")]
    NotHere,
    #[error("a majority of its replicas can vote: see shrink and delete_member")]
    MajorityRuns,
    #[error("what the node held of it is lost, and nothing would be left")]
    LostHere,
    #[error("node {0} has a more recent replica: run the command there")]
    HeldElsewhere(NodeId),
    #[error(
        "node {0} has not opened its replica yet, which may be the most recent: try again later"
    )]
    Opening(NodeId),
}

impl Refusal {
    pub(crate) fn cause(self) -> Cause {
        match self {
            Self::NotHere => Cause::Invalid,
            Self::MajorityRuns | Self::LostHere | Self::HeldElsewhere(_) => Cause::Failed,
            Self::Opening(_) => Cause::Temporary,
        }
    }
}

/// Whether a majority of these replicas is on reachable nodes.
pub(crate) fn reaches_majority(replicas: &[NodeId], running: &[NodeId]) -> bool {
    let heard = replicas
        .iter()
        .filter(|node| running.contains(node))
        .count();
    2 * heard > replicas.len()
}

/// Checks that a queue may be recovered from the replica on node `own`. `replicas`: the queue's
/// placement. `running`: the reachable nodes, including this one. `known`: the replicas that those
/// nodes report.
pub(crate) fn check(
    own: NodeId,
    replicas: &[NodeId],
    running: &[NodeId],
    known: &[Replica],
) -> Result<(), Refusal> {
    if !replicas.contains(&own) {
        return Err(Refusal::NotHere);
    }
    if let Some(opening) = known.iter().find(|replica| replica.is_opening()) {
        return Err(Refusal::Opening(opening.node));
    }
    // A replica that runs but has not answered in time counts as a vote.
    if Votes::count(replicas, running, known).is_majority() {
        return Err(Refusal::MajorityRuns);
    }
    let is_intact = |replica: &&Replica| replica.can_be_recovery_survivor();
    let here = known.iter().find(|replica| replica.node == own);
    let here = here.filter(is_intact).ok_or(Refusal::LostHere)?;
    // If another survivor has committed entries that this replica lacks, the recovery must start
    // from that one.
    let is_ahead = |other: &&Replica| other.commit > here.last_index;
    match known.iter().filter(is_intact).find(is_ahead) {
        Some(other) => Err(Refusal::HeldElsewhere(other.node)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use warren_proto::GroupId;

    use super::*;

    fn replica(node: NodeId, last_index: u64, commit: u64) -> Replica {
        Replica {
            node,
            last_index: Some(last_index),
            commit: Some(commit),
            ..Replica::default()
        }
    }

    #[test]
    fn an_intact_survivor_may_recover() {
        assert_eq!(
            check(
                NodeId(1),
                &[1, 2, 3].map(NodeId),
                &[NodeId(1), NodeId(4)],
                &[replica(NodeId(1), 9, 7)]
            ),
            Ok(())
        );
        // Two of five replicas survive, and node 1 has every entry that node 2 knows to be
        // committed.
        let both = [replica(NodeId(1), 9, 7), replica(NodeId(2), 12, 9)];
        assert_eq!(
            check(
                NodeId(1),
                &[1, 2, 3, 4, 5].map(NodeId),
                &[NodeId(1), NodeId(2)],
                &both
            ),
            Ok(())
        );
    }

    #[test]
    fn recovery_is_refused_while_a_majority_runs() {
        let here = [replica(NodeId(1), 9, 7)];
        for running in [
            &[1, 2].map(NodeId)[..],
            &[1, 2, 3].map(NodeId),
            &[2, 3].map(NodeId),
        ] {
            assert_eq!(
                check(NodeId(1), &[1, 2, 3].map(NodeId), running, &here),
                Err(Refusal::MajorityRuns)
            );
        }
        // Half of the replicas are not a majority.
        assert_eq!(
            check(NodeId(1), &[NodeId(1), NodeId(2)], &[NodeId(1)], &here),
            Ok(())
        );
    }

    #[test]
    fn only_votes_make_a_majority() {
        let lost = |node| Replica {
            may_have_lost_log: true,
            ..replica(node, 12, 12)
        };
        let all = [1, 2, 3].map(NodeId);
        assert_eq!(
            check(
                NodeId(1),
                &all,
                &all,
                &[replica(NodeId(1), 9, 7), lost(NodeId(2)), lost(NodeId(3))]
            ),
            Ok(())
        );
        assert_eq!(
            check(
                NodeId(1),
                &all,
                &[NodeId(1), NodeId(2)],
                &[replica(NodeId(1), 9, 7), lost(NodeId(2))]
            ),
            Ok(())
        );
        assert_eq!(
            check(
                NodeId(1),
                &all,
                &all,
                &[replica(NodeId(1), 9, 7), lost(NodeId(2))]
            ),
            Err(Refusal::MajorityRuns)
        );
        // One of two voters restores the other. A learner does not replace it.
        let partner = Replica {
            is_pair: true,
            voters: vec![NodeId(1), NodeId(2)],
            ..replica(NodeId(1), 9, 7)
        };
        assert_eq!(
            check(
                NodeId(1),
                &[NodeId(1), NodeId(2)],
                &all,
                &[partner.clone(), lost(NodeId(2))]
            ),
            Err(Refusal::MajorityRuns)
        );
        assert_eq!(
            check(NodeId(1), &all, &[NodeId(1), NodeId(3)], &[partner]),
            Ok(())
        );
    }

    #[test]
    fn recovery_is_refused_after_log_loss() {
        let fresh = Replica {
            may_have_lost_log: true,
            ..replica(NodeId(1), 0, 0)
        };
        assert_eq!(
            check(NodeId(1), &[1, 2, 3].map(NodeId), &[NodeId(1)], &[fresh]),
            Err(Refusal::LostHere)
        );
        assert_eq!(
            check(NodeId(1), &[1, 2, 3].map(NodeId), &[NodeId(1)], &[]),
            Err(Refusal::LostHere)
        );
        assert_eq!(
            check(NodeId(4), &[1, 2, 3].map(NodeId), &[NodeId(4)], &[]),
            Err(Refusal::NotHere)
        );
    }

    #[test]
    fn only_the_most_up_to_date_survivor_may_recover() {
        let both = [replica(NodeId(1), 9, 7), replica(NodeId(2), 12, 10)];
        let all = [1, 2, 3, 4, 5].map(NodeId);
        assert_eq!(
            check(NodeId(1), &all, &[NodeId(1), NodeId(2)], &both),
            Err(Refusal::HeldElsewhere(NodeId(2)))
        );
        assert_eq!(
            check(NodeId(2), &all, &[NodeId(1), NodeId(2)], &both),
            Ok(())
        );
        assert_eq!(
            check(
                NodeId(1),
                &all,
                &[NodeId(1), NodeId(2)],
                &[
                    replica(NodeId(1), 9, 7),
                    Replica::opening(GroupId(9), NodeId(2))
                ]
            ),
            Err(Refusal::Opening(NodeId(2)))
        );
    }

    #[test]
    fn refusals_have_rabbitmqctls_exit_statuses() {
        assert_eq!(Refusal::NotHere.cause(), Cause::Invalid);
        assert_eq!(Refusal::MajorityRuns.cause(), Cause::Failed);
    }
}
