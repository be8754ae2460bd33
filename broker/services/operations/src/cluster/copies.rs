//! Collects the answers for a node that has no room to rebuild its store: see
//! [`warren_directory::copies`].

use tokio::sync::watch;
use warren_api::{Cause, Request};
use warren_directory::copies::{self, StoreCheckResult};
use warren_model::name::node_id_from_name;

use crate::cluster::listings;
use crate::local::Question;
use crate::{Broker, Failure, Rows, json};

/// The latest verification of this node's store that another node has asked for.
#[derive(Clone, Copy, Debug, Default)]
pub struct Verification {
    /// Chosen by that node.
    pub id: u64,
    /// Whether every record could be read; `None` until that is known.
    pub is_intact: Option<bool>,
}

/// Whoever has the store watches this, and fills in the result.
pub fn verification(broker: &Broker) -> &watch::Sender<Verification> {
    &broker.verification
}

/// Begins the verification with this id, unless it is the latest. Returns its result so far.
pub(crate) fn verify_here(broker: &Broker, id: u64) -> StoreCheckResult {
    broker.verification.send_if_modified(|latest| {
        let is_new = latest.id != id;
        if is_new {
            *latest = Verification {
                id,
                is_intact: None,
            };
        }
        is_new
    });
    match broker.verification.borrow().is_intact {
        None => StoreCheckResult::Reading,
        Some(true) => StoreCheckResult::Intact,
        Some(false) => StoreCheckResult::Damaged,
    }
}

/// The rows are `null` and the [`copies::RemoteCopies`]. There are none while a verification
/// runs: the caller then asks again with the same id.
pub(crate) async fn verify_copies(broker: &Broker, request: &Request) -> Rows {
    let (asking, id) = (
        node_id_from_name(request.text("node")?),
        request.parse("id")?,
    );
    let refusal = |why: String| Failure::new(Cause::Temporary, why);
    if !broker.directory.is_metadata_caught_up() {
        return Err(refusal("the other nodes have no majority".to_owned()));
    }
    let (catalog, found) = (
        broker.catalog(),
        listings::replicas_of(broker, Vec::new()).await,
    );
    let replica = |group, node| {
        found
            .get(&group)?
            .iter()
            .find(|replica| replica.node == node)
            .cloned()
    };
    let copies = copies::find_remote_copies(&catalog, asking, replica)
        .map_err(|error| refusal(error.to_string()))?;
    let answers = broker.ask_all(Question::Verify { id }).await;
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
