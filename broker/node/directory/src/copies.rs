//! Decides which entries a node may give up if it has no room to rebuild its store.
//!
//! The node does not run while it asks. All other nodes must run, have read their whole stores
//! without a fault, and have whole replicas. The node that has asked is not whole until it has
//! fetched what it gave up. So only one node at a time gets that answer, which is also a promise to
//! keep the copies.

use serde::{Deserialize, Serialize};
use warren_cluster::{GroupId, NodeId};
use warren_machines::metadata::Catalog;

use crate::directory::Replica;

/// The other replicas of a queue that has one on the asking node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Copies {
    group: GroupId,
    /// All of them have applied the entries up to this index. `None` if there is none.
    applied: Option<u64>,
}

/// What a node has answered about its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    Reading,
    Intact,
    Damaged,
}

/// The copies for all queues with a replica on the node `asking`, by ascending group, or why a
/// replica cannot vouch for its own. `replica` describes a group's replica on a node, if that runs.
pub fn find(
    catalog: &Catalog,
    asking: NodeId,
    replica: impl Fn(GroupId, NodeId) -> Option<Replica>,
) -> Result<Vec<Copies>, String> {
    let mut copies = Vec::new();
    for queue in catalog
        .all_queues()
        .filter(|queue| !queue.is_transient() && queue.replicas().contains(&asking))
    {
        let applied = queue
            .replicas()
            .iter()
            .filter(|node| **node != asking)
            .map(|&node| {
                let whole = replica(queue.group, node)
                    .filter(|it| !it.may_have_lost_log && !it.is_repairing);
                let name = catalog
                    .node(node)
                    .map_or("a node that is gone", |known| &known.name);
                whole
                    .and_then(|it| it.applied)
                    .ok_or_else(|| format!("{} has no whole replica on {name}", queue.resource()))
            });
        copies.push(Copies {
            group: queue.group,
            applied: applied.collect::<Result<Vec<_>, _>>()?.into_iter().min(),
        });
    }
    copies.sort_unstable_by_key(|copies| copies.group);
    Ok(copies)
}

/// Whether all other nodes have verified their stores yet, or why that will not happen.
pub fn are_verified(
    catalog: &Catalog,
    asking: NodeId,
    verdict: impl Fn(NodeId) -> Option<Verdict>,
) -> Result<bool, String> {
    catalog
        .nodes()
        .filter(|(node, _)| *node != asking)
        .try_fold(true, |are_all, (node, known)| match verdict(node) {
            Some(Verdict::Intact) => Ok(are_all),
            Some(Verdict::Reading) => Ok(false),
            Some(Verdict::Damaged) => Err(format!(
                "{} cannot read all of its store either",
                known.name
            )),
            None => Err(format!("{} does not answer", known.name)),
        })
}

/// Whether the verified `copies` include this entry.
pub fn include(copies: &[Copies], group: GroupId, index: u64) -> bool {
    copies
        .binary_search_by_key(&group, |copies| copies.group)
        .is_ok_and(|at| copies[at].applied >= Some(index))
}

/// Whether every queue has another replica. Otherwise a store that could not be read completely
/// must stay.
pub fn exist_for_all(copies: &[Copies]) -> bool {
    copies.iter().all(|copies| copies.applied.is_some())
}
