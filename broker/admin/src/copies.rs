//! Verifies the other nodes' copies for a node that has no room to rebuild its store, and so must give up a part of it.
//!
//! Only one node at a time can get that answer. It needs every other replica to be running and whole, and the node that
//! asks neither runs nor is whole until it has fetched what it gave up. So the answer is also a promise to keep the copies.

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use warren_admin_api::{Cause, Request};
use warren_core::name::node_id;

use super::local::{Question, Replica};
use super::{Admin, Failure, Rows, json};

/// A row of the answer, for a queue with a replica on the asking node. The rows follow one that is `null`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct VerifiedCopies {
    pub group: u64,
    /// All other replicas have applied the entries up to this index. `None` if there is no other.
    pub applied: Option<u64>,
}

/// The latest verification of this node's store that another node has asked for.
#[derive(Clone, Copy, Debug, Default)]
pub struct Verification {
    /// Chosen by that node.
    pub id: u64,
    /// Whether every record could be read; `None` until that is known.
    pub is_intact: Option<bool>,
}

impl Admin {
    /// Whoever has the store watches this, and fills in the result.
    pub fn verification(&self) -> &watch::Sender<Verification> {
        &self.verification
    }

    /// Begins the verification with this id, unless it is the latest. Returns its result so far.
    pub(super) fn verify_here(&self, id: u64) -> Option<bool> {
        self.verification.send_if_modified(|latest| {
            let is_new = latest.id != id;
            if is_new {
                *latest = Verification { id, is_intact: None };
            }
            is_new
        });
        self.verification.borrow().is_intact
    }

    /// Has no rows while a verification runs: the caller then asks again with the same id.
    pub(super) async fn verify_copies(&self, request: &Request) -> Rows {
        let (asking, id) = (node_id(request.text("node")?), request.parse("id")?);
        let refuse = |why: String| Err(Failure::new(Cause::Temporary, why));
        if !self.directory.is_up_to_date() {
            return refuse("the other nodes have no majority".to_owned());
        }
        let (catalog, found) = (self.catalog(), self.replicas_of(Vec::new()).await);
        let mut rows = vec![json(&())];
        for queue in catalog.all_queues().filter(|queue| !queue.is_transient() && queue.replicas().contains(&asking)) {
            let mut applied = Vec::new();
            for node in queue.replicas().iter().filter(|node| **node != asking) {
                let is_whole = |one: &&Replica| one.node == *node && !one.may_have_lost_log && !one.is_repairing;
                let Some(replica) = found.get(&queue.group).into_iter().flatten().find(is_whole) else {
                    return refuse(format!("{} has no whole replica on {}", queue.resource(), self.name_of(*node)));
                };
                applied.push(replica.applied.unwrap_or(0));
            }
            rows.push(json(&VerifiedCopies { group: queue.group, applied: applied.into_iter().min() }));
        }
        let results = self.ask_all(Question::Verify { id }).await;
        for (node, known) in catalog.nodes().filter(|(node, _)| *node != asking) {
            let row = results.iter().find(|(answering, _)| *answering == node).and_then(|(_, rows)| rows.first());
            match row.and_then(|row| serde_json::from_str::<Option<bool>>(row).ok()) {
                Some(Some(true)) => {}
                Some(None) => rows.clear(),
                Some(Some(false)) => return refuse(format!("{} cannot read all of its store either", known.name)),
                None => return refuse(format!("{} does not answer", known.name)),
            }
        }
        Ok(rows)
    }
}
