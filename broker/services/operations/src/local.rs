//! Queries for this node's local state: the replicas it runs and the connections it serves.

use serde::{Deserialize, Serialize};
pub use warren_directory::directory::Replica;
use warren_machines::queue::MessageGroupList;
use warren_proto::GroupId;

use crate::protocols;
use crate::{Broker, json};

// LEGACY: import these from `cluster::replicas`.
#[allow(unused_imports, reason = "legacy")]
pub(crate) use crate::cluster::replicas::{
    GROUPS_PER_QUERY as REPLICAS_PER_QUESTION, own_replicas,
};

/// A question from one node to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Question {
    /// Asks for the largest message groups of a queue: one row if the node leads it.
    MessageGroups { group: GroupId, count: usize },
}

pub(crate) async fn answer_locally(broker: &Broker, question: &Question) -> Vec<String> {
    match question {
        Question::MessageGroups { group, count } => {
            protocols::query_here::<MessageGroupList>(broker, *group, count)
                .await
                .iter()
                .map(json)
                .collect()
        }
    }
}
