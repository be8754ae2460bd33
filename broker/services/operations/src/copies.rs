//! Collects the answers for a node that has no room to rebuild its store: see
//! [`warren_directory::copies`].

use tokio::sync::watch;
use warren_api::{Cause, Request};
use warren_directory::copies::{self, StoreCheckResult};
use warren_model::name::node_id_from_name;

use super::local::Question;
use super::{Admin, Failure, Rows, json};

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
    pub(super) fn verify_here(&self, id: u64) -> StoreCheckResult {
        self.verification.send_if_modified(|latest| {
            let is_new = latest.id != id;
            if is_new {
                *latest = Verification {
                    id,
                    is_intact: None,
                };
            }
            is_new
        });
        match self.verification.borrow().is_intact {
            None => StoreCheckResult::Reading,
            Some(true) => StoreCheckResult::Intact,
            Some(false) => StoreCheckResult::Damaged,
        }
    }

    /// The rows are `null` and the [`copies::RemoteCopies`]. There are none while a verification
    /// runs: the caller then asks again with the same id.
    pub(super) async fn verify_copies(&self, request: &Request) -> Rows {
        let (asking, id) = (
            node_id_from_name(request.text("node")?),
            request.parse("id")?,
        );
        let refusal = |why: String| Failure::new(Cause::Temporary, why);
        if !self.directory.is_metadata_caught_up() {
            return Err(refusal("the other nodes have no majority".to_owned()));
        }
        let (catalog, found) = (self.catalog(), self.replicas_of(Vec::new()).await);
        let replica = |group, node| {
            found
                .get(&group)?
                .iter()
                .find(|replica| replica.node == node)
                .cloned()
        };
        let copies = copies::find_remote_copies(&catalog, asking, replica)
            .map_err(|error| refusal(error.to_string()))?;
        let answers = self.ask_all(Question::Verify { id }).await;
        let verdict = |node| {
            serde_json::from_str(answers.iter().find(|answer| answer.0 == node)?.1.first()?).ok()
        };
        Ok(
            if copies::are_peer_stores_verified(&catalog, asking, verdict)
                .map_err(|error| refusal(error.to_string()))?
            {
                [json(&())]
                    .into_iter()
                    .chain(copies.iter().map(json))
                    .collect()
            } else {
                Vec::new()
            },
        )
    }
}
