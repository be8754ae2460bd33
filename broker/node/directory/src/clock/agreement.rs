//! Decides which time a majority of the nodes agrees on, and which nodes are *skewed*: their clocks
//! are far from that time. This file reads no clock itself. A *reading* is one measurement of
//! another node's clock, and an *offset* is how far a time is ahead of this node's clock.
//!
//! The voters are those of the metadata's group, and this node. Each votes with its own clock,
//! never with a corrected one. A clock is *backed* if those of most voters are close to it. A voter
//! that is not heard counts against every clock.
//!
//! An agreement lasts for the life of the process, because the node's clock does not jump. Only
//! another one replaces it.
//!
//! If the new agreed time is later, the difference is a [`Correction`], and does not count as time
//! that has passed. A node learns of a correction in four ways:
//!
//! - It sees its own agreement jump.
//! - It has just started, and agrees on a later time than a peer that still has the old agreement.
//! - It has just started, and a majority has the time to which its wall clock was set while it last
//!   ran.
//! - A peer tells it.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster::NodeId;
use warren_cluster::group::ClockOffset;
use warren_proto::group::{ClockOpinion, Correction};

use super::{QUERY_INTERVAL_MS, ROUND_TRIP_MAX_MS};

/// Clocks that differ by less than this many milliseconds agree. Smaller skew is left to the
/// operators, because network delay distorts the measurement.
pub const SKEW_MIN_MS: u64 = 10_000;
/// A node stays skewed until its skew is below this. Without the hysteresis, a clock that has
/// drifted to [`SKEW_MIN_MS`] would change its state with every measurement.
const SKEW_END_MS: u64 = SKEW_MIN_MS / 2;
/// For how long a measurement of another node's clock counts as that node's vote. It allows for two
/// lost answers. After that, the node may have another clock.
const READING_MS: u64 = 3 * QUERY_INTERVAL_MS;

/// What a node remembers about the time from before its restart.
#[derive(Clone, Copy, Debug, Default)]
pub struct Memory {
    /// The latest forward jump of the cluster's agreed time that the node knew of.
    pub correction: Correction,
    /// The step by which the node's wall clock was set forward while the node's own time was the
    /// agreed one.
    pub wall_clock_set: Option<Correction>,
}

/// One node's view of the clocks of its cluster. All offsets are relative to its own clock.
#[derive(Debug)]
pub(crate) struct Agreement {
    this_node: NodeId,
    /// The nodes whose clocks vote, including `this_node`. Empty until they are known.
    voters: BTreeSet<NodeId>,
    /// The latest measurement of each peer's clock.
    readings: BTreeMap<NodeId, Reading>,
    /// How far the agreed time is ahead of this node's clock; `None` until a majority has agreed on
    /// a time.
    agreed_ms: Option<i64>,
    skewed: BTreeSet<NodeId>,
    correction: Correction,
    /// The step by which the wall clock was set forward while this node last ran. `None` once a
    /// majority has agreed with this node's clock.
    wall_clock_set: Option<Correction>,
}

/// One measurement of a peer's clock.
#[derive(Clone, Copy, Debug)]
struct Reading {
    /// How far the peer's clock is ahead of this node's.
    offset_ms: i64,
    /// How far the time that the peer took for the agreed one is ahead of this node's clock.
    agreed_ms: Option<i64>,
    taken_ms: u64,
}

impl Reading {
    fn is_fresh(self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.taken_ms) < READING_MS
    }
}

impl Agreement {
    pub(crate) fn new(this_node: NodeId, memory: Memory) -> Self {
        Self {
            this_node,
            voters: BTreeSet::new(),
            readings: BTreeMap::new(),
            agreed_ms: None,
            skewed: BTreeSet::new(),
            correction: memory.correction,
            wall_clock_set: memory.wall_clock_set,
        }
    }

    pub(crate) fn correction(&self) -> Correction {
        self.correction
    }

    /// How far the agreed time is ahead of this node's clock. While no time is agreed, the result
    /// has the offset of the earliest clock instead.
    pub(crate) fn offset(&self) -> ClockOffset {
        if let Some(agreed_ms) = self.agreed_ms {
            return ClockOffset::Agreed(agreed_ms);
        }
        let earliest_ms = self
            .readings
            .values()
            .map(|reading| reading.offset_ms)
            .fold(0, i64::min);
        ClockOffset::Disputed { earliest_ms }
    }

    /// The nodes whose clocks are far from the agreed time, which may include this one. Without an
    /// agreed time there are none, because any clock may be right.
    pub(crate) fn skewed(&self) -> &BTreeSet<NodeId> {
        &self.skewed
    }

    /// Sets the voters of the metadata's group. `now_ms` is this node's clock.
    pub(crate) fn set_voters(&mut self, voters: &[NodeId], now_ms: u64) {
        assert!(
            !voters.is_empty(),
            "a node that knows no voter would agree with itself"
        );
        self.voters = voters.iter().copied().chain([self.this_node]).collect();
        self.decide(now_ms);
    }

    /// Records that the clock of `node` is `offset_ms` ahead of this node's, which shows `now_ms`.
    pub(crate) fn compare(
        &mut self,
        node: NodeId,
        offset_ms: i64,
        opinion: ClockOpinion,
        now_ms: u64,
    ) {
        if node == self.this_node {
            return;
        }
        let agreed_ms = opinion
            .agreed_offset_ms
            .map(|agreed_ms| offset_ms.saturating_add(agreed_ms));
        let reading = Reading {
            offset_ms,
            agreed_ms,
            taken_ms: now_ms,
        };
        self.readings.insert(node, reading);

        let peer_correction = opinion.correction.unwrap_or_default();
        if !self.is_in_future(peer_correction, now_ms) {
            self.correction.at_ms = self.correction.at_ms.max(peer_correction.at_ms);
            self.correction.by_ms = self.correction.by_ms.max(peer_correction.by_ms);
        }
        self.decide(now_ms);
    }

    /// Whether the time of `correction` lies well after the agreed time. Such a correction is not
    /// in force on this node yet, or was taken back.
    fn is_in_future(&self, correction: Correction, now_ms: u64) -> bool {
        let Some(agreed_ms) = self.agreed_ms else {
            return false;
        };
        let agreed_now_ms = now_ms.saturating_add_signed(agreed_ms);
        correction.at_ms > agreed_now_ms.saturating_add(SKEW_MIN_MS)
    }

    /// Makes the time that is `elected_ms` ahead of this node's clock the agreed one. Records a
    /// correction if that is a jump forward.
    fn adopt(&mut self, elected_ms: i64, now_ms: u64) {
        let previous_ms = self.agreed_ms.replace(elected_ms);
        if self.is_in_future(self.correction, now_ms) {
            self.correction = Correction::default();
        }

        // A node that has just started has had no agreement, so it goes by those of its peers.
        let mut former_ms = previous_ms.or_else(|| self.earliest_agreement_of_peers(now_ms));
        if elected_ms == 0 {
            // A majority has this node's time. If its wall clock was set forward before the start,
            // the agreed time has jumped by as much.
            let wall_clock_set = self.wall_clock_set.take();
            if let Some(step) = wall_clock_set
                && self.correction.at_ms < step.at_ms
            {
                former_ms = Some(former_ms.unwrap_or(0).min(-step.by_ms.cast_signed()));
            }
        }
        let Some(former_ms) = former_ms else { return };

        let jump_ms = elected_ms.saturating_sub(former_ms).max(0).unsigned_abs();
        if jump_ms >= SKEW_MIN_MS {
            self.record_jump(jump_ms, now_ms.saturating_add_signed(elected_ms));
        }
    }

    /// The offset of the earliest time that a recently heard peer takes for the agreed one.
    fn earliest_agreement_of_peers(&self, now_ms: u64) -> Option<i64> {
        self.readings
            .values()
            .filter(|reading| reading.is_fresh(now_ms))
            .filter_map(|reading| reading.agreed_ms)
            .min()
    }

    /// Adds a forward jump of the agreed time to the total in `correction`. The time has jumped by
    /// `jump_ms`, to `at_ms`.
    fn record_jump(&mut self, jump_ms: u64, at_ms: u64) {
        // A peer may have told this node of the same jump already. Counting a jump twice would only
        // make deadlines late.
        let known = self.correction;
        let is_known = at_ms.abs_diff(known.at_ms) < READING_MS
            && known.by_ms.saturating_add(SKEW_MIN_MS) > jump_ms;
        let by_ms = if is_known {
            known.by_ms.max(jump_ms)
        } else {
            known.by_ms.saturating_add(jump_ms)
        };
        self.correction = Correction {
            at_ms: at_ms.max(known.at_ms),
            by_ms,
        };
    }

    /// Decides again, from the current readings, on the agreed time and on the skewed nodes.
    fn decide(&mut self, now_ms: u64) {
        if self.voters.is_empty() {
            return;
        }
        self.readings
            .retain(|node, reading| self.voters.contains(node) || reading.is_fresh(now_ms));
        // This node votes for its own clock, whose offset is 0.
        let mut votes = vec![0];
        for (node, reading) in &self.readings {
            if self.voters.contains(node) && reading.is_fresh(now_ms) {
                votes.push(reading.offset_ms);
            }
        }
        let elected_ms = self.elect(&votes);
        if let Some(elected_ms) = elected_ms {
            self.adopt(elected_ms, now_ms);
        }

        // If all voters are heard and no majority of them agrees, no node is a better leader than
        // another.
        if elected_ms.is_none() && votes.len() > 1 && votes.len() == self.voters.len() {
            self.skewed.clear();
            return;
        }
        if let Some(agreed_ms) = self.agreed_ms {
            self.skewed = self.find_skewed(agreed_ms, &votes);
        }
    }

    /// The nodes whose clocks are far from the agreed time, and are not close to those of most
    /// voters either. `agreed_ms` and `votes` are offsets from this node's clock.
    fn find_skewed(&self, agreed_ms: i64, votes: &[i64]) -> BTreeSet<NodeId> {
        let mut skewed = BTreeSet::new();
        if agreed_ms != 0 {
            skewed.insert(self.this_node);
        }
        for (node, reading) in &self.readings {
            let limit_ms = self.limit_ms(*node);
            let is_far = reading.offset_ms.abs_diff(agreed_ms) >= limit_ms;
            if is_far && !self.is_backed(reading.offset_ms, limit_ms, votes) {
                skewed.insert(*node);
            }
        }
        skewed
    }

    /// The clock offset on which a majority of the voters agrees, if any. `votes` are the offsets
    /// of the voters' clocks from this node's. This node's own clock is preferred, and otherwise
    /// the earliest.
    fn elect(&self, votes: &[i64]) -> Option<i64> {
        // The last node of a cluster that has shrunk has learnt nothing new about its clock.
        if votes.len() == 1 && self.agreed_ms.is_some() {
            return None;
        }
        let limit_ms = self.limit_ms(self.this_node);
        if self.is_backed(0, limit_ms, votes) {
            return Some(0);
        }
        let backed = votes
            .iter()
            .copied()
            .filter(|vote| self.is_backed(*vote, SKEW_MIN_MS, votes));
        let earliest_ms = backed.filter(|vote| *vote != 0).min()?;
        // The agreed time must not jitter with the error of the measurements.
        match self.agreed_ms {
            Some(agreed_ms) if agreed_ms.abs_diff(earliest_ms) <= ROUND_TRIP_MAX_MS => {
                Some(agreed_ms)
            }
            _ => Some(earliest_ms),
        }
    }

    /// Whether most voters have voted for an offset that is less than `limit_ms` from `offset_ms`.
    fn is_backed(&self, offset_ms: i64, limit_ms: u64, votes: &[i64]) -> bool {
        let close_votes = votes
            .iter()
            .filter(|vote| vote.abs_diff(offset_ms) < limit_ms);
        2 * close_votes.count() > self.voters.len()
    }

    /// The smallest difference at which the clock of `node` disagrees with another.
    fn limit_ms(&self, node: NodeId) -> u64 {
        if self.skewed.contains(&node) {
            SKEW_END_MS
        } else {
            SKEW_MIN_MS
        }
    }
}

#[cfg(test)]
mod tests {
    use ClockOffset::{Agreed, Disputed};

    use super::*;

    const HOUR: i64 = 3_600_000;

    /// The view of node 1 among `voters` nodes, after it has heard these offsets from the nodes 2,
    /// 3 and so on.
    fn after(voters: NodeId, offsets: &[i64]) -> Agreement {
        let mut agreement = Agreement::new(1, Memory::default());
        let voters: Vec<NodeId> = (1..=voters).collect();
        agreement.set_voters(&voters, 0);
        for (node, offset_ms) in (2..).zip(offsets) {
            agreement.compare(node, *offset_ms, ClockOpinion::default(), 0);
        }
        agreement
    }

    #[track_caller]
    fn check(agreement: &Agreement, offset: ClockOffset, skewed: &[NodeId]) {
        assert_eq!(agreement.offset(), offset);
        let actual: Vec<NodeId> = agreement.skewed().iter().copied().collect();
        assert_eq!(actual, skewed);
    }

    #[test]
    fn only_a_majority_of_all_voters_agrees_on_a_time() {
        check(
            &Agreement::new(1, Memory::default()),
            Disputed { earliest_ms: 0 },
            &[],
        );
        check(&after(1, &[]), Agreed(0), &[]);
        check(&after(2, &[HOUR]), Disputed { earliest_ms: 0 }, &[]);
        check(&after(3, &[]), Disputed { earliest_ms: 0 }, &[]);
        check(&after(3, &[-HOUR]), Disputed { earliest_ms: -HOUR }, &[]);
        check(
            &after(3, &[HOUR, -HOUR]),
            Disputed { earliest_ms: -HOUR },
            &[],
        );
        check(&after(3, &[2_000]), Agreed(0), &[]);
        check(&after(3, &[HOUR, 3]), Agreed(0), &[2]);
        check(&after(3, &[HOUR + 5, HOUR]), Agreed(HOUR), &[1]);
        check(&after(5, &[4, HOUR]), Disputed { earliest_ms: 0 }, &[]);
        check(&after(5, &[HOUR, HOUR, 4, 5]), Agreed(0), &[2, 3]);
        // The nodes 4 and 5 are no voters.
        check(
            &after(3, &[HOUR, -HOUR, HOUR, HOUR]),
            Disputed { earliest_ms: -HOUR },
            &[],
        );
    }

    #[test]
    fn an_agreement_outlasts_its_voters_but_their_readings_do_not() {
        let mut agreement = after(3, &[0, HOUR]);
        // Node 3 is gone, and much later node 2 starts with the same wrong clock.
        agreement.compare(2, HOUR, ClockOpinion::default(), READING_MS);
        check(&agreement, Agreed(0), &[2, 3]);

        let mut agreement = after(3, &[HOUR, HOUR]);
        agreement.set_voters(&[1], READING_MS);
        check(&agreement, Agreed(HOUR), &[1]);
    }

    #[test]
    fn no_node_is_skewed_once_all_clocks_differ() {
        let mut agreement = after(3, &[HOUR, HOUR]);
        agreement.compare(3, -HOUR, ClockOpinion::default(), 0);
        check(&agreement, Agreed(HOUR), &[]);
    }

    #[test]
    fn a_clock_near_the_limit_keeps_its_state() {
        let mut agreement = after(3, &[0, 0]);
        for (offset_ms, agreed_ms) in [
            (-9_990, 0),
            (-10_010, -10_010),
            (-9_990, -10_010),
            (-12_000, -12_000),
            (-4_000, 0),
        ] {
            agreement.compare(2, offset_ms, ClockOpinion::default(), 0);
            agreement.compare(3, offset_ms, ClockOpinion::default(), 0);
            check(
                &agreement,
                Agreed(agreed_ms),
                if agreed_ms == 0 { &[] } else { &[1] },
            );
        }
    }

    const NOW: u64 = 1_000 * HOUR.unsigned_abs();
    const CORRECTED: Correction = Correction {
        at_ms: NOW,
        by_ms: HOUR.unsigned_abs(),
    };

    fn opinion(agreed_offset_ms: i64, correction: Correction) -> ClockOpinion {
        ClockOpinion {
            agreed_offset_ms: Some(agreed_offset_ms),
            correction: Some(correction),
        }
    }

    fn started(voters: &[NodeId], memory: Memory) -> Agreement {
        let mut agreement = Agreement::new(1, memory);
        agreement.set_voters(voters, NOW);
        agreement
    }

    #[test]
    fn a_node_that_sees_the_agreed_time_jump_forward_notes_the_correction_once() {
        let mut agreement = started(&[1, 2, 3], Memory::default());
        for node in [2, 3] {
            agreement.compare(node, -HOUR, opinion(0, Correction::default()), NOW);
        }
        assert_eq!(agreement.correction(), Correction::default());

        for _ in 0..2 {
            agreement.compare(2, 0, opinion(0, CORRECTED), NOW);
            assert_eq!(
                (agreement.offset(), agreement.correction()),
                (Agreed(0), CORRECTED)
            );
        }
    }

    #[test]
    fn a_node_that_starts_learns_of_a_correction_from_a_peer_before_and_after_its_jump() {
        for told in [opinion(-HOUR, Correction::default()), opinion(0, CORRECTED)] {
            let mut agreement = started(&[1, 2, 3], Memory::default());
            agreement.compare(2, 0, told, NOW);
            assert_eq!(agreement.correction(), CORRECTED, "{told:?}");
        }
    }

    #[test]
    fn a_wall_clock_that_was_set_is_a_correction_only_if_a_majority_has_its_time() {
        let set = Correction {
            at_ms: NOW - 1,
            ..CORRECTED
        };
        let memory = Memory {
            wall_clock_set: Some(set),
            ..Memory::default()
        };
        assert_eq!(started(&[1], memory).correction(), CORRECTED);

        let mut agreement = started(&[1, 2, 3], memory);
        for node in [2, 3] {
            agreement.compare(node, -HOUR, opinion(0, Correction::default()), NOW);
        }
        assert_eq!(agreement.correction(), Correction::default());
    }

    #[test]
    fn a_correction_that_was_taken_back_is_forgotten() {
        let wrong = Correction {
            at_ms: 2 * NOW,
            by_ms: NOW,
        };
        let mut agreement = started(
            &[1, 2, 3],
            Memory {
                correction: wrong,
                ..Memory::default()
            },
        );
        for _ in 0..2 {
            agreement.compare(2, 0, opinion(0, wrong), NOW);
            assert_eq!(agreement.correction(), Correction::default());
        }
    }
}
