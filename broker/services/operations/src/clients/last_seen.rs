//! Keeps the connections and channels of a node that does not answer in the HTTP API's lists.
//!
//! The rows come from the previous listing on this node, so nothing is exchanged while nobody asks.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use warren_cluster::NodeId;

/// How long a silent node's last rows stay listed. Older ones say too little about its current
/// clients.
const AGE_MAX: Duration = Duration::from_secs(300);

/// Each other node's latest answer to one query.
#[derive(Default)]
pub(crate) struct LastSeen(Mutex<BTreeMap<NodeId, StoredAnswer>>);

struct StoredAnswer {
    received_at: Instant,
    /// The rows stay encoded, which takes a fraction of the memory.
    rows: Vec<String>,
}

impl LastSeen {
    /// Stores `answers`, and returns the last known rows of the live nodes that did not answer this
    /// time.
    pub(crate) fn update(
        &self,
        answers: Vec<(NodeId, Vec<String>)>,
        is_live: impl Fn(NodeId) -> bool,
        now: Instant,
    ) -> Vec<String> {
        let mut stored = self.0.lock();
        for (node, _) in &answers {
            stored.remove(node);
        }
        stored.retain(|node, answer| is_live(*node) && now - answer.received_at < AGE_MAX);

        let mut stale = Vec::new();
        for answer in stored.values() {
            stale.extend_from_slice(&answer.rows);
        }

        for (node, rows) in answers {
            let received_at = now;
            stored.insert(node, StoredAnswer { received_at, rows });
        }
        stale
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_stay_until_the_node_answers_or_is_down_or_they_expire() {
        for (answers, is_live, age) in [
            (vec![(NodeId(2), Vec::new())], true, Duration::ZERO),
            (Vec::new(), false, Duration::ZERO),
            (Vec::new(), true, AGE_MAX),
        ] {
            let seen = LastSeen::default();
            let start = Instant::now();
            let first_answers = vec![(NodeId(2), vec!["row".to_owned()])];

            assert!(seen.update(first_answers, |_| true, start).is_empty());
            assert_eq!(seen.update(Vec::new(), |_| true, start), ["row"]);
            assert!(seen.update(answers, |_| is_live, start + age).is_empty());
        }
    }
}
