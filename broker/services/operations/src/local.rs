//! Queries for this node's local state: the replicas it runs and the connections it serves.

use serde::{Deserialize, Serialize};
use warren_api::Request;
pub use warren_directory::directory::Replica;
use warren_directory::statistics::SampleRanges;
use warren_machines::queue::MessageGroupList;
use warren_proto::GroupId;
use warren_proto::record::SessionId;

use crate::clients;
use crate::clients::closing;
use crate::clients::closing::ConnectionFilter;
use crate::protocols;
use crate::{Broker, clients::sessions, json};

// LEGACY: import these from `cluster::replicas`.
#[allow(unused_imports, reason = "legacy")]
pub(crate) use crate::cluster::replicas::{
    GROUPS_PER_QUERY as REPLICAS_PER_QUESTION, own_replicas,
};

/// A question from one node to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Question {
    /// Asks for the node's client connections, with the samples of their statistics that `spans`
    /// selects.
    Connections {
        with_channels: bool,
        spans: SampleRanges,
    },
    /// Asks for the AMQP 1.0 sessions of this connection, or of all the node's connections.
    Sessions { connection: Option<SessionId> },
    /// Asks for the node's AMQP 1.0 links.
    Links,
    /// Tells the node to close the matching connections. The answer has a row for each.
    Close {
        meant: ConnectionFilter,
        reason: String,
    },
    /// Asks for the progress of this vhost's migration: one row, which is null unless the node
    /// drives it.
    Migration { vhost: String },
    /// Asks for the largest message groups of a queue: one row if the node leads it.
    MessageGroups { group: GroupId, count: usize },
    /// Tells the node to perform this encoded request with a protocol's verb. A failure has no
    /// rows.
    Protocol { request: String },
}

pub(crate) async fn answer_locally(broker: &Broker, question: &Question) -> Vec<String> {
    match question {
        Question::Connections {
            with_channels,
            spans,
        } => clients::own_connections(broker, *with_channels, *spans).await,
        Question::Close { meant, reason } => closing::close_here(broker, meant, reason).await,
        Question::Migration { vhost } => vec![json(&broker.migrations.progress().get(vhost))],
        Question::MessageGroups { group, count } => {
            protocols::query_here::<MessageGroupList>(broker, *group, count)
                .await
                .iter()
                .map(json)
                .collect()
        }
        Question::Protocol { request } => {
            let Ok(request) = Request::decode(request) else {
                return Vec::new();
            };
            let Some(Ok(handling)) = protocols::handle_for_protocol(broker, &request) else {
                return Vec::new();
            };
            handling.await.unwrap_or_default()
        }
        Question::Sessions { connection } => {
            let mut described = broker.registry.describe_all().await;
            described.retain(|one| connection.is_none_or(|connection| connection == one.session));
            described.iter().flat_map(sessions::sessions).collect()
        }
        Question::Links => broker
            .registry
            .describe_all()
            .await
            .iter()
            .flat_map(sessions::links)
            .collect(),
    }
}
