//! Collects the answers for a node that has no room to rebuild its store: see
//! [`warren_directory::copies`].

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::watch;
use warren_api::{Access, Caller, Cause, Effect, Failure, Handlers, Operation, Query, Row, Scope};
use warren_directory::copies::{self, RemoteCopies, StoreCheckResult};
use warren_model::name::node_id_from_name;

use super::replicas::{replica_on, replicas_of_all_queues};
use crate::{Broker, peers};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<VerifyCopies>(broker);
    handlers.add_query::<VerifyStore>(broker);
}

/// Has the other nodes read their whole stores, and tells which log entries of one node have intact
/// copies there.
///
/// The reply has no rows while the verification runs. The caller then asks again with the same id.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct VerifyCopies {
    /// The name of the node that asks.
    pub node: String,
    /// Identifies the verification.
    pub id: u64,
}

/// The copies of one queue's log. The first row is null, and only says that the verification has
/// ended.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct VerifiedCopiesRow(#[schemars(with = "Value")] pub Option<RemoteCopies>);

impl Row for VerifiedCopiesRow {
    fn name(&self) -> &str {
        ""
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for VerifyCopies {
    const NAME: &str = "verify_copies";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<VerifiedCopiesRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        if !broker.directory.is_metadata_caught_up() {
            return Err(refusal("the other nodes have no majority"));
        }
        let asking_node = node_id_from_name(&self.node);
        let catalog = broker.catalog();

        let replicas = replicas_of_all_queues(broker).await;
        let describe = |group, node| replica_on(replicas.get(&group)?, node).cloned();
        let copies =
            copies::find_remote_copies(&catalog, asking_node, describe).map_err(refusal)?;

        let answers = peers::ask_each(broker, &VerifyStore { id: self.id }).await;
        let verdict_of = |node| {
            let (_, rows) = answers.iter().find(|(from, _)| *from == node)?;
            rows.first().copied()
        };
        if !copies::are_peer_stores_verified(&catalog, asking_node, verdict_of).map_err(refusal)? {
            return Ok(Vec::new());
        }

        let mut rows = vec![VerifiedCopiesRow(None)];
        rows.extend(copies.into_iter().map(Some).map(VerifiedCopiesRow));
        Ok(rows)
    }
}

fn refusal(reason: impl ToString) -> Failure {
    Failure::new(Cause::Temporary, reason.to_string())
}

/// The latest verification of this node's store that another node has asked for.
#[derive(Clone, Copy, Debug, Default)]
pub struct Verification {
    /// Chosen by that node.
    pub id: u64,
    /// Whether every record could be read; `None` until that is known.
    pub is_intact: Option<bool>,
}

/// The owner of the store watches this, and fills in the result.
pub fn verification(broker: &Broker) -> &watch::Sender<Verification> {
    &broker.verification
}

/// Tells a node to read its whole store, unless it has begun to for this id. The answer is one row
/// with the result so far.
#[derive(Serialize, Deserialize)]
struct VerifyStore {
    id: u64,
}

impl Query for VerifyStore {
    const NAME: &str = "verify";
    type Row = StoreCheckResult;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<StoreCheckResult> {
        broker.verification.send_if_modified(|latest| {
            let is_new = latest.id != self.id;
            if is_new {
                latest.id = self.id;
                latest.is_intact = None;
            }
            is_new
        });

        let result = match broker.verification.borrow().is_intact {
            None => StoreCheckResult::Reading,
            Some(true) => StoreCheckResult::Intact,
            Some(false) => StoreCheckResult::Damaged,
        };
        vec![result]
    }
}
