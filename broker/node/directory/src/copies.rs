//! Decides which log entries a node may drop, because other nodes have copies, if it has no disk
//! space to rebuild its store.
//!
//! The asking node is not running while it waits for the answer. All other nodes must be running,
//! must have read their entire stores without an error, and must have *intact* replicas: ones that
//! run, have not lost their log, and have no running or postponed repair. The asking node's
//! replicas are not intact until it has fetched again what it dropped. So only one node at a time
//! gets a positive answer, and that answer is also a promise to keep the copies.

use serde::{Deserialize, Serialize};
use warren_cluster::{GroupId, NodeId};
use warren_machines::metadata::Catalog;

use crate::directory::Replica;

/// Up to which index the other replicas of one queue have copies of its log entries. This is the
/// answer to a node that also has a replica, and asks whether it may drop entries.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct RemoteCopies {
    group: GroupId,
    /// The index up to which all other replicas have applied the entries. `None` if the queue has
    /// no other replica.
    applied: Option<u64>,
}

/// A node's answer to the question whether it can read its whole store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreCheckResult {
    /// The node is still reading its store.
    Reading,
    /// The node has read its whole store without an error.
    Intact,
    /// The node cannot read a part of its store.
    Damaged,
}

/// Why the other nodes cannot guarantee that they have copies of a node's log entries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A replica does not run, may have lost its log, or has not finished repairing it.
    #[error("{queue} has no whole replica on {node}")]
    NoIntactReplica { queue: String, node: String },
    #[error("{node} cannot read all of its store either")]
    DamagedStore { node: String },
    #[error("{node} does not answer")]
    NoAnswer { node: String },
}

/// For each queue with a replica on `asking_node`, returns up to which index the other replicas
/// have its entries, by ascending group id. `describe_replica` describes a group's replica on a
/// node, if that replica runs.
///
/// # Errors
///
/// Fails if one of the other replicas of such a queue does not run, may have lost its log, or has
/// not finished repairing it.
pub fn find_remote_copies(
    catalog: &Catalog,
    asking_node: NodeId,
    describe_replica: impl Fn(GroupId, NodeId) -> Option<Replica>,
) -> Result<Vec<RemoteCopies>, Error> {
    let mut copies = Vec::new();
    for queue in catalog.all_queues() {
        if queue.is_transient() || !queue.replicas().contains(&asking_node) {
            continue;
        }

        let mut applied_indexes = Vec::new();
        for &node in queue.replicas().iter().filter(|node| **node != asking_node) {
            let applied = describe_replica(queue.group, node)
                .filter(Replica::is_intact)
                .and_then(|replica| replica.applied);
            let Some(applied) = applied else {
                let name = catalog
                    .node(node)
                    .map_or("a node that is gone", |record| &record.name);
                return Err(Error::NoIntactReplica {
                    queue: queue.resource().to_string(),
                    node: name.to_owned(),
                });
            };
            applied_indexes.push(applied);
        }
        copies.push(RemoteCopies {
            group: queue.group,
            applied: applied_indexes.into_iter().min(),
        });
    }
    copies.sort_unstable_by_key(|copies| copies.group);
    Ok(copies)
}

/// Whether all nodes but `asking_node` have finished verifying their stores. `verdict_of` returns a
/// node's answer, if it has given one.
///
/// # Errors
///
/// Fails if one of those nodes has a damaged store, or does not answer.
pub fn are_peer_stores_verified(
    catalog: &Catalog,
    asking_node: NodeId,
    verdict_of: impl Fn(NodeId) -> Option<StoreCheckResult>,
) -> Result<bool, Error> {
    let mut are_all_intact = true;
    for (node, record) in catalog.nodes().filter(|(node, _)| *node != asking_node) {
        match verdict_of(node) {
            Some(StoreCheckResult::Intact) => {}
            Some(StoreCheckResult::Reading) => are_all_intact = false,
            Some(StoreCheckResult::Damaged) => {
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
pub fn is_entry_copied(copies: &[RemoteCopies], group: GroupId, index: u64) -> bool {
    let Ok(position) = copies.binary_search_by_key(&group, |copies| copies.group) else {
        return false;
    };
    copies[position]
        .applied
        .is_some_and(|applied| applied >= index)
}

/// Whether every queue in `copies` has a replica on another node. If not, the asking node must keep
/// its store even though it cannot read all of it.
pub fn is_every_queue_replicated(copies: &[RemoteCopies]) -> bool {
    copies.iter().all(|copies| copies.applied.is_some())
}
