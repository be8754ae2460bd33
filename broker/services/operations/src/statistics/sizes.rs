//! The sizes of published messages.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Effect, Failure, Operation, Row, Scope};
use warren_directory::statistics::{RowKind, SIZE_BUCKET_BOUNDS, SampleRanges};

use super::statistics;
use crate::Broker;

/// Shows how the sizes of the messages that were published in the cluster are distributed.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListMessageSizes {}

/// One bucket of the distribution. The names in JSON are the headings of the command line's table.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MessageSizeRow {
    /// Such as `up to 1000 B`, or `larger`.
    #[serde(rename = "Message Size")]
    pub size: String,
    #[serde(rename = "Count")]
    pub count: u64,
    /// The share of all messages, with two decimals.
    #[serde(rename = "Percentage")]
    pub percentage: String,
}

impl Row for MessageSizeRow {
    fn name(&self) -> &str {
        &self.size
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for ListMessageSizes {
    const NAME: &str = "message_size_stats";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = Vec<MessageSizeRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let histograms =
            statistics::<Vec<u64>>(broker, RowKind::Sizes, SampleRanges::default()).await;
        let mut counts = [0_u64; SIZE_BUCKET_BOUNDS.len() + 1];
        for (_, histogram) in histograms {
            for (sum, count) in counts.iter_mut().zip(histogram) {
                *sum += count;
            }
        }

        let total = counts.iter().sum::<u64>().max(1);
        let mut rows = Vec::new();
        for (bucket, count) in counts.into_iter().enumerate() {
            let size = match SIZE_BUCKET_BOUNDS.get(bucket) {
                Some(bound) => format!("up to {bound} B"),
                None => "larger".to_owned(),
            };
            rows.push(MessageSizeRow {
                size,
                count,
                percentage: format!("{:.2}", 100.0 * count as f64 / total as f64),
            });
        }
        Ok(rows)
    }
}
