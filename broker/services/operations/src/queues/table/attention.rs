//! The marks with which the table shows the findings of a queue's diagnosis.

use schemars::JsonSchema;
use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Serialize};

/// A reason why a queue needs an operator's attention. The most urgent one comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(in crate::queues) enum Attention {
    /// The queue has no leader.
    Unavailable,
    /// The leader cannot serve the clients of some running node.
    Partitioned,
    /// An operator has paused the queue's deliveries.
    Paused,
    /// Clients return a message again and again.
    Looping,
    /// No target takes the queue's dead letters.
    DeadLettersStuck,
    /// Messages wait for a worker, and none consumes or polls.
    NoConsumers,
    /// A worker seems to hang, or no consumer asks for the messages that wait.
    Stuck,
    /// The number of ready messages has kept rising for two minutes.
    Growing,
    /// The queue has reached more than 80 % of a length limit.
    NearlyFull,
    /// A replica is on a node that is down.
    Degraded,
}

impl Attention {
    /// The order in which the reasons are shown: first those about the queue as a whole.
    const SHOWN: [Self; 10] = [
        Self::Unavailable,
        Self::Partitioned,
        Self::Paused,
        Self::Degraded,
        Self::Looping,
        Self::DeadLettersStuck,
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
    pub(super) fn insert(&mut self, reason: Attention) {
        self.0[reason as usize] = true;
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
    looping: usize,
    dead_letters_stuck: usize,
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
            Attention::Looping => &mut self.looping,
            Attention::DeadLettersStuck => &mut self.dead_letters_stuck,
            Attention::NoConsumers => &mut self.no_consumers,
            Attention::Stuck => &mut self.stuck,
            Attention::Growing => &mut self.growing,
            Attention::NearlyFull => &mut self.nearly_full,
        }
    }
}
