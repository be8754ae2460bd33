//! Queries for this node's local state: the replicas it runs and the connections it serves.

use crate::Broker;
use serde::{Deserialize, Serialize};
pub use warren_directory::directory::Replica;

// LEGACY: import these from `cluster::replicas`.
#[allow(unused_imports, reason = "legacy")]
pub(crate) use crate::cluster::replicas::{
    GROUPS_PER_QUERY as REPLICAS_PER_QUESTION, own_replicas,
};

/// A question from one node to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Question {}

pub(crate) async fn answer_locally(_: &Broker, question: &Question) -> Vec<String> {
    match *question {}
}
