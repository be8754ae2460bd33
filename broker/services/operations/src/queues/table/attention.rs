//! The reasons why a queue needs an operator's attention.

use schemars::JsonSchema;
use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Serialize};

/// A reason why a queue needs an operator's attention. The most urgent one comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum Attention {
    /// The queue has no leader.
    Unavailable,
    /// The leader cannot serve the clients of some running node.
    Partitioned,
    /// An operator has paused the queue's deliveries.
    Paused,
    /// Messages are ready, and the queue has no consumer.
    NoConsumers,
    /// Messages are ready, and the consumers have got none in the last sample interval.
    Stuck,
    /// The number of ready messages has risen in the last minute.
    Growing,
    /// The queue has reached more than 80 % of a length limit.
    NearlyFull,
    /// A replica is on a node that is down.
    Degraded,
}

impl Attention {
    /// The order in which the reasons are shown: first those about the queue as a whole.
    const SHOWN: [Self; 8] = [
        Self::Unavailable,
        Self::Partitioned,
        Self::Paused,
        Self::Degraded,
        Self::NoConsumers,
        Self::Stuck,
        Self::Growing,
        Self::NearlyFull,
    ];

    pub(super) fn from_name(name: &str) -> Option<Self> {
        Self::deserialize(StrDeserializer::<Error>::new(name)).ok()
    }
}

/// The reasons that hold for one queue. Each flag's index is the position of its [`Attention`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AttentionSet([bool; Attention::SHOWN.len()]);

impl AttentionSet {
    pub(super) fn set(&mut self, reason: Attention, holds: bool) {
        self.0[reason as usize] = holds;
    }

    pub(super) fn contains(self, reason: Attention) -> bool {
        self.0[reason as usize]
    }

    /// A rank to sort by: the more urgent the most urgent reason is, the higher. 0 without a reason.
    pub(super) fn urgency(self) -> usize {
        match self.0.iter().position(|holds| *holds) {
            Some(position) => self.0.len() - position,
            None => 0,
        }
    }

    /// The reasons, in the order in which they are shown.
    pub(super) fn to_vec(self) -> Vec<Attention> {
        let all = Attention::SHOWN.into_iter();
        all.filter(|reason| self.contains(*reason)).collect()
    }
}

/// How many queues need attention for each reason.
#[derive(Clone, Default, Serialize, JsonSchema)]
pub(super) struct AttentionCounts {
    unavailable: usize,
    partitioned: usize,
    paused: usize,
    degraded: usize,
    no_consumers: usize,
    stuck: usize,
    growing: usize,
    nearly_full: usize,
}

impl AttentionCounts {
    pub(super) fn of(queues: impl Iterator<Item = AttentionSet>) -> Self {
        let mut counts = Self::default();
        for reasons in queues {
            for reason in Attention::SHOWN {
                if reasons.contains(reason) {
                    *counts.count_mut(reason) += 1;
                }
            }
        }
        counts
    }

    fn count_mut(&mut self, reason: Attention) -> &mut usize {
        match reason {
            Attention::Unavailable => &mut self.unavailable,
            Attention::Partitioned => &mut self.partitioned,
            Attention::Paused => &mut self.paused,
            Attention::Degraded => &mut self.degraded,
            Attention::NoConsumers => &mut self.no_consumers,
            Attention::Stuck => &mut self.stuck,
            Attention::Growing => &mut self.growing,
            Attention::NearlyFull => &mut self.nearly_full,
        }
    }
}
