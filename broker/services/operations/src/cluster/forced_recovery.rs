//! Forces the recovery of a queue from this node's replica alone, after a permanent quorum loss.
//!
//! That is allowed only from a replica that has all entries known to be committed. The group fences
//! off unreachable replicas that are still running, and messages that they confirm meanwhile are
//! lost.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Cause, Details, Effect, Failure, Handlers, Operation, Scope};
use warren_directory::directory::Replica;
use warren_machines::metadata::Change;
use warren_proto::NodeId;

use super::lookup;
use super::replicas::{replica_on, replicas_of_group};
use super::votes::Votes;
use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ForceShrink>(broker);
}

/// Recovers a queue that has lost its quorum, by shrinking it to the replica on the node that is
/// called.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ForceShrink {
    pub vhost: String,
    pub queue: String,
}

impl Operation for ForceShrink {
    const NAME: &str = "force_shrink_member_to_current_member";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("queue", &self.queue))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let queue = match lookup::hidden_named(broker, &self.vhost, &self.queue) {
            Some(hidden) => hidden,
            None => lookup::queue(broker, &self.vhost, &self.queue, Cause::Invalid)?,
        };
        let own = broker.own_id();
        let running = broker.running_ids();
        let replicas = replicas_of_group(broker, queue.group).await;
        check(own, queue.replicas(), &running, &replicas)
            .map_err(|refusal| self.failure(broker, refusal))?;

        tracing::warn!(
            queue = %queue.resource(),
            "an operator forces the queue to shrink to the replica on this node"
        );
        let recovery = Change::ForceQueueRecovery {
            group: queue.group,
            survivors: vec![own],
            known_epoch: replica_on(&replicas, own).map_or(0, |here| here.recovery_epoch),
        };
        broker.submit(recovery).await
    }
}

impl ForceShrink {
    fn failure(&self, broker: &Broker, refusal: Refusal) -> Failure {
        let reason = match refusal {
            Refusal::NotHere => "the node has no replica of it".to_owned(),
            Refusal::MajorityRuns => {
                "a majority of its replicas can vote: see shrink and delete_member".to_owned()
            }
            Refusal::LostHere => {
                "what the node held of it is lost, and nothing would be left".to_owned()
            }
            Refusal::HeldElsewhere(node) => format!(
                "node {} has a more recent replica: run the command there",
                broker.name_of(node)
            ),
            Refusal::Opening(node) => format!(
                "node {} has not opened its replica yet, which may be the most recent: try again \
                 later",
                broker.name_of(node)
            ),
        };
        let text = format!("queue '{}' in vhost '{}': {reason}", self.queue, self.vhost);
        Failure::new(refusal.cause(), text)
    }
}

/// Why a forced recovery is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refusal {
    /// The queue has no replica on this node.
    NotHere,
    /// A majority of the replicas can vote.
    MajorityRuns,
    /// This node's replica may have lost its log.
    LostHere,
    /// The replica on that node has committed entries that this node's lacks.
    HeldElsewhere(NodeId),
    /// That node has not opened its replica yet.
    Opening(NodeId),
}

impl Refusal {
    fn cause(self) -> Cause {
        match self {
            Self::NotHere => Cause::Invalid,
            Self::MajorityRuns | Self::LostHere | Self::HeldElsewhere(_) => Cause::Failed,
            Self::Opening(_) => Cause::Temporary,
        }
    }
}

/// Checks that a queue may be recovered from the replica on node `own`. `placed` are the nodes of
/// its replicas, `running` the reachable nodes including this one, and `known` the replicas that
/// those nodes report.
fn check(
    own: NodeId,
    placed: &[NodeId],
    running: &[NodeId],
    known: &[Replica],
) -> Result<(), Refusal> {
    if !placed.contains(&own) {
        return Err(Refusal::NotHere);
    }
    if let Some(opening) = known.iter().find(|replica| replica.is_opening()) {
        return Err(Refusal::Opening(opening.node));
    }
    // A replica that runs but has not answered in time counts as a vote.
    if Votes::count(placed, running, known).is_majority() {
        return Err(Refusal::MajorityRuns);
    }

    let here = replica_on(known, own)
        .filter(|replica| replica.can_be_recovery_survivor())
        .ok_or(Refusal::LostHere)?;

    // If another survivor has committed entries that this replica lacks, the recovery must start
    // from that one.
    for other in known {
        if other.can_be_recovery_survivor() && other.commit > here.last_index {
            return Err(Refusal::HeldElsewhere(other.node));
        }
    }
    Ok(())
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
