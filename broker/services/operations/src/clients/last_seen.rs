//! Keeps the connections and channels of a node that does not answer in the HTTP API's lists.
//!
//! The rows come from the previous listing on this node, so nothing is exchanged while nobody asks.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use warren_cluster::NodeId;

/// How long a silent node's last rows stay listed. Older ones say too little about its current
/// clients.
const AGE_MAX: Duration = Duration::from_secs(300);

/// Each other node's latest answer to one query, and when it arrived.
#[derive(Default)]
pub(crate) struct LastSeen(Mutex<BTreeMap<NodeId, (Instant, Vec<String>)>>);

impl LastSeen {
    /// Stores `answers`, and returns the last known rows of the live nodes that did not answer this
    /// time.
    pub(crate) fn update(
        &self,
        answers: Vec<(NodeId, Vec<String>)>,
        is_live: impl Fn(NodeId) -> bool,
        now: Instant,
    ) -> Vec<String> {
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for (node, _) in &answers {
            seen.remove(node);
        }
        seen.retain(|node, (at, _)| is_live(*node) && now.duration_since(*at) < AGE_MAX);
        let stale = seen.values().flat_map(|(_, rows)| rows).cloned().collect();
        seen.extend(answers.into_iter().map(|(node, rows)| (node, (now, rows))));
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
            let (seen, start) = (LastSeen::default(), Instant::now());
            assert!(
                seen.update(vec![(NodeId(2), vec!["row".to_owned()])], |_| true, start)
                    .is_empty()
            );
            assert_eq!(seen.update(Vec::new(), |_| true, start), ["row"]);
            assert!(seen.update(answers, |_| is_live, start + age).is_empty());
        }
    }
}
