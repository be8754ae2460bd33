//! Decides which time a majority of the nodes agrees on, and whose clocks are wrong. It reads no clock.
//!
//! The voters are those of the metadata's group, and this node. Each votes with its own clock, never with a corrected one.
//! A clock is *backed* if those of most voters are close to it. A voter that is not heard counts against every clock.
//!
//! An agreement lasts for the life of the process, because the node's clock does not jump. Only another one replaces it.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster::NodeId;
use warren_cluster::group::ClockOffset;

use super::{QUERY_INTERVAL_MS, ROUND_TRIP_MAX_MS};

/// Clocks that differ by less than this many milliseconds agree. Smaller skew is left to the operators, because network
/// delay distorts the measurement.
const SKEW_MIN_MS: u64 = 10_000;
/// A node stays skewed until its skew is below this. Without the hysteresis, a clock that has drifted to
/// [`SKEW_MIN_MS`] would change its state with every measurement.
const SKEW_END_MS: u64 = SKEW_MIN_MS / 2;
/// A reading votes for this long, which allows for two lost answers. After that its node may have another clock.
const READING_MS: u64 = 3 * QUERY_INTERVAL_MS;

/// One node's view of the clocks of its cluster. All offsets are relative to its own clock.
#[derive(Debug)]
pub(crate) struct Agreement {
    own: NodeId,
    /// Empty until they are known. Otherwise they include `own`.
    voters: BTreeSet<NodeId>,
    readings: BTreeMap<NodeId, Reading>,
    agreed_ms: Option<i64>,
    skewed: BTreeSet<NodeId>,
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    offset_ms: i64,
    taken_ms: u64,
}

impl Reading {
    fn is_fresh(self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.taken_ms) < READING_MS
    }
}

impl Agreement {
    pub(crate) fn new(own: NodeId) -> Self {
        Self { own, voters: BTreeSet::new(), readings: BTreeMap::new(), agreed_ms: None, skewed: BTreeSet::new() }
    }

    pub(crate) fn offset(&self) -> ClockOffset {
        if let Some(agreed_ms) = self.agreed_ms {
            return ClockOffset::Agreed(agreed_ms);
        }
        let earliest_ms = self.readings.values().map(|reading| reading.offset_ms).fold(0, i64::min);
        ClockOffset::Disputed { earliest_ms }
    }

    /// The nodes whose clocks are far from the agreed time, which may include this one. Without an agreed time there are
    /// none, because any clock may be right.
    pub(crate) fn skewed(&self) -> &BTreeSet<NodeId> {
        &self.skewed
    }

    /// Sets the voters of the metadata's group. `now_ms` is this node's clock.
    pub(crate) fn set_voters(&mut self, voters: &[NodeId], now_ms: u64) {
        assert!(!voters.is_empty(), "a node that knows no voter would agree with itself");
        self.voters = voters.iter().copied().chain([self.own]).collect();
        self.decide(now_ms);
    }

    /// Records that the clock of `node` is `offset_ms` ahead of this node's, which shows `now_ms`.
    pub(crate) fn compare(&mut self, node: NodeId, offset_ms: i64, now_ms: u64) {
        if node != self.own {
            self.readings.insert(node, Reading { offset_ms, taken_ms: now_ms });
            self.decide(now_ms);
        }
    }

    fn decide(&mut self, now_ms: u64) {
        if self.voters.is_empty() {
            return;
        }
        self.readings.retain(|node, reading| self.voters.contains(node) || reading.is_fresh(now_ms));
        let mut votes = vec![0];
        for (node, reading) in &self.readings {
            if self.voters.contains(node) && reading.is_fresh(now_ms) {
                votes.push(reading.offset_ms);
            }
        }
        let elected_ms = self.elect(&votes);
        self.agreed_ms = elected_ms.or(self.agreed_ms);

        // If all voters are heard and no majority of them agrees, no node is a better leader than another.
        if elected_ms.is_none() && votes.len() > 1 && votes.len() == self.voters.len() {
            self.skewed.clear();
            return;
        }
        let Some(agreed_ms) = self.agreed_ms else { return };
        let mut skewed = BTreeSet::new();
        if agreed_ms != 0 {
            skewed.insert(self.own);
        }
        for (node, reading) in &self.readings {
            let limit_ms = self.limit_ms(*node);
            let is_far = reading.offset_ms.abs_diff(agreed_ms) >= limit_ms;
            if is_far && !self.is_backed(reading.offset_ms, limit_ms, &votes) {
                skewed.insert(*node);
            }
        }
        self.skewed = skewed;
    }

    /// The offset that these votes agree on, if any.
    fn elect(&self, votes: &[i64]) -> Option<i64> {
        // The last node of a cluster that has shrunk has learnt nothing new about its clock.
        if votes.len() == 1 && self.agreed_ms.is_some() {
            return None;
        }
        let limit_ms = self.limit_ms(self.own);
        if self.is_backed(0, limit_ms, votes) {
            return Some(0);
        }
        let backed = votes.iter().copied().filter(|vote| self.is_backed(*vote, SKEW_MIN_MS, votes));
        let earliest_ms = backed.filter(|vote| *vote != 0).min()?;
        // The agreed time must not jitter with the error of the measurements.
        match self.agreed_ms {
            Some(agreed_ms) if agreed_ms.abs_diff(earliest_ms) <= ROUND_TRIP_MAX_MS => Some(agreed_ms),
            _ => Some(earliest_ms),
        }
    }

    fn is_backed(&self, offset_ms: i64, limit_ms: u64, votes: &[i64]) -> bool {
        let close = votes.iter().filter(|vote| vote.abs_diff(offset_ms) < limit_ms);
        2 * close.count() > self.voters.len()
    }

    /// The smallest difference at which the clock of `node` disagrees with another.
    fn limit_ms(&self, node: NodeId) -> u64 {
        if self.skewed.contains(&node) { SKEW_END_MS } else { SKEW_MIN_MS }
    }
}

#[cfg(test)]
mod tests {
    use ClockOffset::{Agreed, Disputed};

    use super::*;

    const HOUR: i64 = 3_600_000;

    /// The view of node 1 among `voters` nodes, after it has heard these offsets from the nodes 2, 3 and so on.
    fn after(voters: NodeId, offsets: &[i64]) -> Agreement {
        let mut agreement = Agreement::new(1);
        agreement.set_voters(&Vec::from_iter(1..=voters), 0);
        for (node, offset_ms) in (2..).zip(offsets) {
            agreement.compare(node, *offset_ms, 0);
        }
        agreement
    }

    #[track_caller]
    fn check(agreement: &Agreement, offset: ClockOffset, skewed: &[NodeId]) {
        assert_eq!(agreement.offset(), offset);
        assert_eq!(Vec::from_iter(agreement.skewed().iter().copied()), skewed);
    }

    #[test]
    fn only_a_majority_of_all_voters_agrees_on_a_time() {
        check(&Agreement::new(1), Disputed { earliest_ms: 0 }, &[]);
        check(&after(1, &[]), Agreed(0), &[]);
        check(&after(2, &[HOUR]), Disputed { earliest_ms: 0 }, &[]);
        check(&after(3, &[]), Disputed { earliest_ms: 0 }, &[]);
        check(&after(3, &[-HOUR]), Disputed { earliest_ms: -HOUR }, &[]);
        check(&after(3, &[HOUR, -HOUR]), Disputed { earliest_ms: -HOUR }, &[]);
        check(&after(3, &[2_000]), Agreed(0), &[]);
        check(&after(3, &[HOUR, 3]), Agreed(0), &[2]);
        check(&after(3, &[HOUR + 5, HOUR]), Agreed(HOUR), &[1]);
        check(&after(5, &[4, HOUR]), Disputed { earliest_ms: 0 }, &[]);
        check(&after(5, &[HOUR, HOUR, 4, 5]), Agreed(0), &[2, 3]);
        // The nodes 4 and 5 are no voters.
        check(&after(3, &[HOUR, -HOUR, HOUR, HOUR]), Disputed { earliest_ms: -HOUR }, &[]);
    }

    #[test]
    fn an_agreement_outlasts_its_voters_but_their_readings_do_not() {
        let mut agreement = after(3, &[0, HOUR]);
        // Node 3 is gone, and much later node 2 starts with the same wrong clock.
        agreement.compare(2, HOUR, READING_MS);
        check(&agreement, Agreed(0), &[2, 3]);

        let mut agreement = after(3, &[HOUR, HOUR]);
        agreement.set_voters(&[1], READING_MS);
        check(&agreement, Agreed(HOUR), &[1]);
    }

    #[test]
    fn no_node_is_skewed_once_all_clocks_differ() {
        let mut agreement = after(3, &[HOUR, HOUR]);
        agreement.compare(3, -HOUR, 0);
        check(&agreement, Agreed(HOUR), &[]);
    }

    #[test]
    fn a_clock_near_the_limit_keeps_its_state() {
        let mut agreement = after(3, &[0, 0]);
        for (offset_ms, agreed_ms) in
            [(-9_990, 0), (-10_010, -10_010), (-9_990, -10_010), (-12_000, -12_000), (-4_000, 0)]
        {
            agreement.compare(2, offset_ms, 0);
            agreement.compare(3, offset_ms, 0);
            check(&agreement, Agreed(agreed_ms), if agreed_ms == 0 { &[] } else { &[1] });
        }
    }
}
