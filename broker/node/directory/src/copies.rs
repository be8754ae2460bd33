//! Decides which log entries a node may drop, because other nodes have copies, if it has no disk
//! space to rebuild its store.
//!
//! The node does not run while it asks the others. All other nodes must run, have read their entire
//! stores without a fault, and have *whole* replicas: ones that run, have not lost their log, and
//! are not repairing it. The replicas of the node that has asked are not whole until it has fetched
//! what it dropped. So only one node at a time gets a positive answer, which is also a promise to
//! keep the copies.

use serde::{Deserialize, Serialize};
use warren_cluster::{GroupId, NodeId};
use warren_machines::metadata::Catalog;

use crate::directory::Replica;

/// How far the other replicas of one queue have copies of its log entries. It is for a node that
/// has a replica too, and asks whether it may drop entries.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Copies {
    group: GroupId,
    /// The index up to which all other replicas have applied the entries. `None` if the queue has
    /// no other replica.
    applied: Option<u64>,
}

/// What a node has answered about its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The node is still reading its store.
    Reading,
    /// The node has read its whole store without a fault.
    Intact,
    /// The node cannot read a part of its store.
    Damaged,
}

/// Why the other nodes cannot guarantee that they have copies of a node's log entries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A replica does not run, may have lost its log, or is repairing it.
    #[error("{queue} has no whole replica on {node}")]
    NoWholeReplica { queue: String, node: String },
    #[error("{node} cannot read all of its store either")]
    DamagedStore { node: String },
    #[error("{node} does not answer")]
    NoAnswer { node: String },
}

/// For each queue with a replica on the node `asking`, returns how far the other replicas have its
/// entries, by ascending group id. `describe_replica` describes a group's replica on a node, if
/// that replica runs.
///
/// # Errors
///
/// Fails if one of the other replicas of such a queue does not run, may have lost its log, or is
/// repairing it.
pub fn find(
    catalog: &Catalog,
    asking: NodeId,
    describe_replica: impl Fn(GroupId, NodeId) -> Option<Replica>,
) -> Result<Vec<Copies>, Error> {
    let mut copies = Vec::new();
    for queue in catalog.all_queues() {
        if queue.is_transient() || !queue.replicas().contains(&asking) {
            continue;
        }

        let mut applied_indexes = Vec::new();
        for &node in queue.replicas().iter().filter(|node| **node != asking) {
            let applied = describe_replica(queue.group, node)
                .filter(|replica| !replica.may_have_lost_log && !replica.is_repairing)
                .and_then(|replica| replica.applied);
            let Some(applied) = applied else {
                let name = catalog
                    .node(node)
                    .map_or("a node that is gone", |record| &record.name);
                return Err(Error::NoWholeReplica {
                    queue: queue.resource().to_string(),
                    node: name.to_owned(),
                });
            };
            applied_indexes.push(applied);
        }
        copies.push(Copies {
            group: queue.group,
            applied: applied_indexes.into_iter().min(),
        });
    }
    copies.sort_unstable_by_key(|copies| copies.group);
    Ok(copies)
}

/// Whether all nodes but `asking` have finished verifying their stores. `verdict_of` returns a
/// node's answer, if it has given one.
///
/// # Errors
///
/// Fails if one of those nodes has a damaged store, or does not answer.
pub fn are_verified(
    catalog: &Catalog,
    asking: NodeId,
    verdict_of: impl Fn(NodeId) -> Option<Verdict>,
) -> Result<bool, Error> {
    let mut are_all_intact = true;
    for (node, record) in catalog.nodes().filter(|(node, _)| *node != asking) {
        match verdict_of(node) {
            Some(Verdict::Intact) => {}
            Some(Verdict::Reading) => are_all_intact = false,
            Some(Verdict::Damaged) => {
                return Err(Error::DamagedStore {
                    node: record.name.clone(),
                });
            }
            None => {
                return Err(Error::NoAnswer {
                    node: record.name.clone(),
                });
            }
        }
    }
    Ok(are_all_intact)
}

/// Whether all other replicas of `group` have the entry at `index`, according to `copies`, which
/// must be sorted by group.
pub fn include(copies: &[Copies], group: GroupId, index: u64) -> bool {
    let Ok(position) = copies.binary_search_by_key(&group, |copies| copies.group) else {
        return false;
    };
    copies[position]
        .applied
        .is_some_and(|applied| applied >= index)
}

/// Whether every queue in `copies` has another replica. Otherwise a store that could not be read
/// completely must be kept.
pub fn exist_for_all(copies: &[Copies]) -> bool {
    copies.iter().all(|copies| copies.applied.is_some())
}
