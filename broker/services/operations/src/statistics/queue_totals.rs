//! The lengths of many queues, added up.

use schemars::JsonSchema;
use serde::Serialize;
use warren_directory::statistics::{Lengths, StatisticsTotals};

use super::ShownReading;
use crate::Broker;

/// The numbers of messages in the queues of a cluster or of a virtual host.
///
/// They are absent if they would be 0 only because the nodes of some queues are down.
#[derive(Serialize, JsonSchema)]
pub struct QueueTotals {
    #[serde(flatten)]
    pub lengths: Option<ShownReading<'static, Lengths>>,
    /// The queues that have no leader, and whose messages a replica has counted.
    pub queues_counted_by_replica: u64,
    /// The queues whose messages nobody has counted.
    pub queues_not_counted: u64,
}

impl QueueTotals {
    /// The totals of `queue_count` queues, given the sum of what the nodes have reported on them.
    pub fn of(broker: &Broker, reported: &StatisticsTotals, queue_count: usize) -> Self {
        let not_counted = (queue_count as u64).saturating_sub(reported.queues.queues);

        // A sum of 0 would say that the uncounted queues are empty. While all nodes run that is
        // likely true: such queues are usually new, and about to report.
        let is_unknown = not_counted > 0
            && reported.lengths.now.messages == 0
            && broker.running_ids().len() < broker.nodes().len();
        let lengths = if is_unknown {
            None
        } else {
            Some(reported.lengths.clone().into())
        };

        Self {
            lengths,
            queues_counted_by_replica: reported.queues.stand_ins,
            queues_not_counted: not_counted,
        }
    }
}
