//! Determines the *cluster time*, the time on which a majority of the nodes agrees, and which nodes
//! are *skewed*: their clocks are far from that time. This file reads no clock itself. A *reading*
//! is one measurement of another node's clock, and an *offset* is how far a time is ahead of this
//! node's clock.
//!
//! The voters are those of the metadata's Raft group, and this node. Each votes with its own clock,
//! never with a corrected one. A clock has a majority if the clocks of most voters are close to it.
//! A voter without a recent reading supports no clock.
//!
//! Once known, the offset to the cluster time stays valid for the life of the process, because the
//! node's clock does not jump. It only changes if a majority agrees on another time.
//!
//! If the new cluster time is later, the difference is a [`Correction`], and does not count as time
//! that has passed. A node learns of a correction in four ways:
//!
//! - Its own offset to the cluster time jumps.
//! - It has just started, and finds a later cluster time than the one that a peer still uses.
//! - It has just started, and a majority has the time to which its wall clock was set while it last
//!   ran.
//! - A peer tells it.
//!
//! Nodes follow a jump one after the other, and one that hears no majority does not follow at all.
//! So a correction's date moves on for as long as a peer still uses the earlier time.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster::NodeId;
use warren_cluster::group::{CORRECTION_NEWS_DELAY_MS, ClockOffset};
use warren_proto::group::{ClockOpinion, Correction};

use super::{QUERY_INTERVAL_MS, ROUND_TRIP_MAX_MS};

/// Clocks that differ by less than this many milliseconds agree. Smaller skew is left to the
/// operators, because network delay distorts the measurement.
pub const SKEW_THRESHOLD_MS: u64 = 10_000;
/// A node stays skewed until its skew is below this. Without the hysteresis, a clock that has
/// drifted to [`SKEW_THRESHOLD_MS`] would change its state with every measurement.
const SKEW_CLEAR_THRESHOLD_MS: u64 = SKEW_THRESHOLD_MS / 2;
/// For how long a measurement of another node's clock counts as that node's vote. It allows for two
/// lost answers. After that, the node may have another clock.
const READING_TTL_MS: u64 = 3 * QUERY_INTERVAL_MS;

// The news that a node still uses the time from before a correction takes up to two queries.
const _: () = assert!(CORRECTION_NEWS_DELAY_MS >= 2 * (QUERY_INTERVAL_MS + ROUND_TRIP_MAX_MS));

/// What a node remembers about the time from before its restart.
#[derive(Clone, Copy, Debug, Default)]
pub struct SavedClockState {
    /// The latest forward jump of the cluster time that the node knew of.
    pub correction: Correction,
    /// The jump by which the node's wall clock was set forward while the node's own time was the
    /// cluster time; `None` if there was none.
    pub wall_clock_jump: Option<Correction>,
}

/// One node's view of the clocks of its cluster. All offsets are relative to its own clock.
#[derive(Debug)]
pub(crate) struct ClockAgreement {
    this_node: NodeId,
    /// The nodes whose clocks vote, including `this_node`. Empty until they are known.
    voters: BTreeSet<NodeId>,
    /// The latest measurement of each peer's clock.
    readings: BTreeMap<NodeId, PeerClockReading>,
    /// How far the cluster time is ahead of this node's clock; `None` until a majority has agreed
    /// on a time.
    cluster_offset_ms: Option<i64>,
    skewed_nodes: BTreeSet<NodeId>,
    correction: Correction,
    /// The step by which the wall clock was set forward while this node last ran. `None` once a
    /// majority has agreed with this node's clock.
    wall_clock_jump: Option<Correction>,
}

/// One measurement of a peer's clock.
#[derive(Clone, Copy, Debug)]
struct PeerClockReading {
    /// How far the peer's clock is ahead of this node's.
    offset_ms: i64,
    /// How far the peer's idea of the cluster time is ahead of this node's clock; `None` if the
    /// peer knows no cluster time.
    cluster_offset_ms: Option<i64>,
    taken_at_ms: u64,
}

impl PeerClockReading {
    fn is_fresh(self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.taken_at_ms) < READING_TTL_MS
    }
}

impl ClockAgreement {
    pub(crate) fn new(this_node: NodeId, memory: SavedClockState) -> Self {
        Self {
            this_node,
            voters: BTreeSet::new(),
            readings: BTreeMap::new(),
            cluster_offset_ms: None,
            skewed_nodes: BTreeSet::new(),
            correction: memory.correction,
            wall_clock_jump: memory.wall_clock_jump,
        }
    }

    pub(crate) fn correction(&self) -> Correction {
        self.correction
    }

    /// How far the cluster time is ahead of this node's clock. While there is no cluster time, the
    /// result has the offset of the earliest clock instead.
    pub(crate) fn cluster_offset(&self) -> ClockOffset {
        if let Some(agreed_ms) = self.cluster_offset_ms {
            return ClockOffset::Agreed(agreed_ms);
        }
        let slowest_clock_offset_ms = self
            .readings
            .values()
            .map(|reading| reading.offset_ms)
            .fold(0, i64::min);
        ClockOffset::Disputed {
            slowest_clock_offset_ms,
        }
    }

    /// The nodes whose clocks are far from the cluster time, which may include this one. Without a
    /// cluster time there are none, because any clock may be right.
    pub(crate) fn skewed_nodes(&self) -> &BTreeSet<NodeId> {
        &self.skewed_nodes
    }

    /// Sets the voters of the metadata's group. `now_ms` is this node's clock.
    pub(crate) fn set_voters(&mut self, voters: &[NodeId], now_ms: u64) {
        assert!(
            !voters.is_empty(),
            "a node that knows no voter would agree with itself"
        );
        self.voters = voters.iter().copied().chain([self.this_node]).collect();
        self.update_offset_and_skew(now_ms);
    }

    /// Records that the clock of `node` is `offset_ms` ahead of this node's, which shows `now_ms`.
    pub(crate) fn record_peer_clock(
        &mut self,
        node: NodeId,
        offset_ms: i64,
        opinion: ClockOpinion,
        now_ms: u64,
    ) {
        if node == self.this_node {
            return;
        }
        let cluster_offset_ms = opinion
            .agreed_offset_ms
            .map(|agreed_ms| offset_ms.saturating_add(agreed_ms));
        let reading = PeerClockReading {
            offset_ms,
            cluster_offset_ms,
            taken_at_ms: now_ms,
        };
        self.readings.insert(node, reading);

        let peer_correction = opinion.correction.unwrap_or_default();
        if !self.is_in_future(peer_correction, now_ms) {
            self.correction.at_ms = self.correction.at_ms.max(peer_correction.at_ms);
            self.correction.by_ms = self.correction.by_ms.max(peer_correction.by_ms);
        }
        self.update_offset_and_skew(now_ms);
        self.redate_correction_if_peer_is_behind(reading, now_ms);
    }

    /// Dates the correction to the present if the peer of `reading` has not followed it yet. That
    /// peer still stamps log entries with the earlier time, and the next leaders of its groups have
    /// to know that the correction applies to those entries too.
    fn redate_correction_if_peer_is_behind(&mut self, reading: PeerClockReading, now_ms: u64) {
        let Some(agreed_ms) = self.cluster_offset_ms else {
            return;
        };
        let Some(peer_agreed_ms) = reading.cluster_offset_ms else {
            return;
        };
        let is_peer_behind =
            agreed_ms.saturating_sub(peer_agreed_ms) >= SKEW_THRESHOLD_MS.cast_signed();
        if is_peer_behind && self.correction.by_ms > 0 {
            let agreed_now_ms = now_ms.saturating_add_signed(agreed_ms);
            self.correction.at_ms = self.correction.at_ms.max(agreed_now_ms);
        }
    }

    /// Whether `correction` is dated well after the current cluster time. Then this node has not
    /// followed that jump yet, or the jump was undone.
    fn is_in_future(&self, correction: Correction, now_ms: u64) -> bool {
        let Some(agreed_ms) = self.cluster_offset_ms else {
            return false;
        };
        let agreed_now_ms = now_ms.saturating_add_signed(agreed_ms);
        correction.at_ms > agreed_now_ms.saturating_add(SKEW_THRESHOLD_MS)
    }

    /// Sets the cluster time to be `majority_offset_ms` ahead of this node's clock. Records a
    /// correction if the cluster time thereby jumps forward.
    fn adopt_cluster_offset(&mut self, majority_offset_ms: i64, now_ms: u64) {
        let previous_ms = self.cluster_offset_ms.replace(majority_offset_ms);
        if self.is_in_future(self.correction, now_ms) {
            self.correction = Correction::default();
        }

        // A node that has just started has no previous offset, so it compares with those of its
        // peers.
        let mut former_ms = previous_ms.or_else(|| self.earliest_peer_cluster_offset(now_ms));
        if majority_offset_ms == 0 {
            // A majority agrees with this node's clock. If its wall clock was set forward before
            // the start, the cluster time has jumped by as much.
            let wall_clock_set = self.wall_clock_jump.take();
            if let Some(step) = wall_clock_set
                && self.correction.at_ms < step.at_ms
            {
                former_ms = Some(former_ms.unwrap_or(0).min(-step.by_ms.cast_signed()));
            }
        }
        let Some(former_ms) = former_ms else { return };

        let jump_ms = majority_offset_ms
            .saturating_sub(former_ms)
            .max(0)
            .unsigned_abs();
        if jump_ms >= SKEW_THRESHOLD_MS {
            self.record_jump(jump_ms, now_ms.saturating_add_signed(majority_offset_ms));
        }
    }

    /// The earliest cluster time that any recently measured peer uses, as an offset from this
    /// node's clock.
    fn earliest_peer_cluster_offset(&self, now_ms: u64) -> Option<i64> {
        self.readings
            .values()
            .filter(|reading| reading.is_fresh(now_ms))
            .filter_map(|reading| reading.cluster_offset_ms)
            .min()
    }

    /// Adds a forward jump of the cluster time to the total in `correction`. The time has jumped by
    /// `jump_ms`, to `at_ms`.
    fn record_jump(&mut self, jump_ms: u64, at_ms: u64) {
        // A peer may have told this node of the same jump already. Counting a jump twice would only
        // make deadlines late.
        let known = self.correction;
        let is_known = at_ms.abs_diff(known.at_ms) < READING_TTL_MS
            && known.by_ms.saturating_add(SKEW_THRESHOLD_MS) > jump_ms;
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

    /// Recomputes the offset to the cluster time and the set of skewed nodes from the current
    /// readings.
    fn update_offset_and_skew(&mut self, now_ms: u64) {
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
        let elected_ms = self.find_majority_offset(&votes);
        if let Some(elected_ms) = elected_ms {
            self.adopt_cluster_offset(elected_ms, now_ms);
        }

        // If all voters were measured and no majority of them agrees, no clock is better than
        // another, so no node counts as skewed.
        if elected_ms.is_none() && votes.len() > 1 && votes.len() == self.voters.len() {
            self.skewed_nodes.clear();
            return;
        }
        if let Some(agreed_ms) = self.cluster_offset_ms {
            self.skewed_nodes = self.find_skewed_nodes(agreed_ms, &votes);
        }
    }

    /// The nodes whose clocks are far from the cluster time, and are not close to those of most
    /// voters either. `agreed_ms` is the cluster time, and `votes` are the voters' clocks, all as
    /// offsets from this node's clock.
    fn find_skewed_nodes(&self, agreed_ms: i64, votes: &[i64]) -> BTreeSet<NodeId> {
        let mut skewed = BTreeSet::new();
        if agreed_ms != 0 {
            skewed.insert(self.this_node);
        }
        for (node, reading) in &self.readings {
            let limit_ms = self.skew_threshold_ms(*node);
            let is_far = reading.offset_ms.abs_diff(agreed_ms) >= limit_ms;
            if is_far && !self.has_majority_near(reading.offset_ms, limit_ms, votes) {
                skewed.insert(*node);
            }
        }
        skewed
    }

    /// The clock offset on which a majority of the voters agrees, if any. `votes` are the offsets
    /// of the voters' clocks from this node's. This node's own clock is preferred, and otherwise
    /// the earliest.
    fn find_majority_offset(&self, votes: &[i64]) -> Option<i64> {
        // If only this node votes, as in a cluster that has shrunk to one node, keep the existing
        // offset: its own vote says nothing about its clock.
        if votes.len() == 1 && self.cluster_offset_ms.is_some() {
            return None;
        }
        let limit_ms = self.skew_threshold_ms(self.this_node);
        if self.has_majority_near(0, limit_ms, votes) {
            return Some(0);
        }
        let backed = votes
            .iter()
            .copied()
            .filter(|vote| self.has_majority_near(*vote, SKEW_THRESHOLD_MS, votes));
        let earliest_ms = backed.filter(|vote| *vote != 0).min()?;
        // Keep the current offset if the new one differs only by measurement error, so that the
        // cluster time does not jitter.
        match self.cluster_offset_ms {
            Some(agreed_ms) if agreed_ms.abs_diff(earliest_ms) <= ROUND_TRIP_MAX_MS => {
                Some(agreed_ms)
            }
            _ => Some(earliest_ms),
        }
    }

    /// Whether most voters have voted for an offset that is less than `limit_ms` from `offset_ms`.
    fn has_majority_near(&self, offset_ms: i64, limit_ms: u64, votes: &[i64]) -> bool {
        let close_votes = votes
            .iter()
            .filter(|vote| vote.abs_diff(offset_ms) < limit_ms);
        2 * close_votes.count() > self.voters.len()
    }

    /// The smallest difference at which the clock of `node` disagrees with another.
    fn skew_threshold_ms(&self, node: NodeId) -> u64 {
        if self.skewed_nodes.contains(&node) {
            SKEW_CLEAR_THRESHOLD_MS
        } else {
            SKEW_THRESHOLD_MS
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
    fn after(voters: u64, offsets: &[i64]) -> ClockAgreement {
        let mut agreement = ClockAgreement::new(NodeId(1), SavedClockState::default());
        let voters: Vec<NodeId> = (1..=voters).map(NodeId).collect();
        agreement.set_voters(&voters, 0);
        for (node, offset_ms) in (2..).zip(offsets) {
            agreement.record_peer_clock(NodeId(node), *offset_ms, ClockOpinion::default(), 0);
        }
        agreement
    }

    #[track_caller]
    fn check(agreement: &ClockAgreement, offset: ClockOffset, skewed: &[NodeId]) {
        assert_eq!(agreement.cluster_offset(), offset);
        let actual: Vec<NodeId> = agreement.skewed_nodes().iter().copied().collect();
        assert_eq!(actual, skewed);
    }

    #[test]
    fn only_a_majority_of_all_voters_agrees_on_a_time() {
        check(
            &ClockAgreement::new(NodeId(1), SavedClockState::default()),
            Disputed {
                slowest_clock_offset_ms: 0,
            },
            &[],
        );
        check(&after(1, &[]), Agreed(0), &[]);
        check(
            &after(2, &[HOUR]),
            Disputed {
                slowest_clock_offset_ms: 0,
            },
            &[],
        );
        check(
            &after(3, &[]),
            Disputed {
                slowest_clock_offset_ms: 0,
            },
            &[],
        );
        check(
            &after(3, &[-HOUR]),
            Disputed {
                slowest_clock_offset_ms: -HOUR,
            },
            &[],
        );
        check(
            &after(3, &[HOUR, -HOUR]),
            Disputed {
                slowest_clock_offset_ms: -HOUR,
            },
            &[],
        );
        check(&after(3, &[2_000]), Agreed(0), &[]);
        check(&after(3, &[HOUR, 3]), Agreed(0), &[NodeId(2)]);
        check(&after(3, &[HOUR + 5, HOUR]), Agreed(HOUR), &[NodeId(1)]);
        check(
            &after(5, &[4, HOUR]),
            Disputed {
                slowest_clock_offset_ms: 0,
            },
            &[],
        );
        check(
            &after(5, &[HOUR, HOUR, 4, 5]),
            Agreed(0),
            &[NodeId(2), NodeId(3)],
        );
        // The nodes 4 and 5 are no voters.
        check(
            &after(3, &[HOUR, -HOUR, HOUR, HOUR]),
            Disputed {
                slowest_clock_offset_ms: -HOUR,
            },
            &[],
        );
    }

    #[test]
    fn an_agreement_outlasts_its_voters_but_their_readings_do_not() {
        let mut agreement = after(3, &[0, HOUR]);
        // Node 3 is gone, and much later node 2 starts with the same wrong clock.
        agreement.record_peer_clock(NodeId(2), HOUR, ClockOpinion::default(), READING_TTL_MS);
        check(&agreement, Agreed(0), &[NodeId(2), NodeId(3)]);

        let mut agreement = after(3, &[HOUR, HOUR]);
        agreement.set_voters(&[NodeId(1)], READING_TTL_MS);
        check(&agreement, Agreed(HOUR), &[NodeId(1)]);
    }

    #[test]
    fn no_node_is_skewed_once_all_clocks_differ() {
        let mut agreement = after(3, &[HOUR, HOUR]);
        agreement.record_peer_clock(NodeId(3), -HOUR, ClockOpinion::default(), 0);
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
            agreement.record_peer_clock(NodeId(2), offset_ms, ClockOpinion::default(), 0);
            agreement.record_peer_clock(NodeId(3), offset_ms, ClockOpinion::default(), 0);
            check(
                &agreement,
                Agreed(agreed_ms),
                if agreed_ms == 0 { &[] } else { &[NodeId(1)] },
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

    fn started(voters: &[NodeId], memory: SavedClockState) -> ClockAgreement {
        let mut agreement = ClockAgreement::new(NodeId(1), memory);
        agreement.set_voters(voters, NOW);
        agreement
    }

    #[test]
    fn a_node_that_sees_the_agreed_time_jump_forward_notes_the_correction_once() {
        let mut agreement = started(&[1, 2, 3].map(NodeId), SavedClockState::default());
        for node in [2, 3] {
            agreement.record_peer_clock(
                NodeId(node),
                -HOUR,
                opinion(0, Correction::default()),
                NOW,
            );
        }
        assert_eq!(agreement.correction(), Correction::default());

        for _ in 0..2 {
            agreement.record_peer_clock(NodeId(2), 0, opinion(0, CORRECTED), NOW);
            assert_eq!(
                (agreement.cluster_offset(), agreement.correction()),
                (Agreed(0), CORRECTED)
            );
        }
    }

    #[test]
    fn a_node_that_starts_learns_of_a_correction_from_a_peer_before_and_after_its_jump() {
        for told in [opinion(-HOUR, Correction::default()), opinion(0, CORRECTED)] {
            let mut agreement = started(&[1, 2, 3].map(NodeId), SavedClockState::default());
            agreement.record_peer_clock(NodeId(2), 0, told, NOW);
            assert_eq!(agreement.correction(), CORRECTED, "{told:?}");
        }
    }

    #[test]
    fn the_date_of_a_correction_moves_on_until_all_peers_have_followed_it() {
        let mut agreement = started(&[1, 2, 3].map(NodeId), SavedClockState::default());
        agreement.record_peer_clock(NodeId(2), 0, opinion(0, CORRECTED), NOW);

        let has_not_followed = opinion(0, Correction::default());
        agreement.record_peer_clock(NodeId(3), -HOUR, has_not_followed, NOW + 60_000);
        let redated = Correction {
            at_ms: NOW + 60_000,
            ..CORRECTED
        };
        assert_eq!(agreement.correction(), redated);

        let has_followed = opinion(HOUR, CORRECTED);
        agreement.record_peer_clock(NodeId(3), -HOUR, has_followed, NOW + 65_000);
        assert_eq!(agreement.correction(), redated);
    }

    #[test]
    fn a_wall_clock_that_was_set_is_a_correction_only_if_a_majority_has_its_time() {
        let set = Correction {
            at_ms: NOW - 1,
            ..CORRECTED
        };
        let memory = SavedClockState {
            wall_clock_jump: Some(set),
            ..SavedClockState::default()
        };
        assert_eq!(started(&[NodeId(1)], memory).correction(), CORRECTED);

        let mut agreement = started(&[1, 2, 3].map(NodeId), memory);
        for node in [2, 3] {
            agreement.record_peer_clock(
                NodeId(node),
                -HOUR,
                opinion(0, Correction::default()),
                NOW,
            );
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
            &[1, 2, 3].map(NodeId),
            SavedClockState {
                correction: wrong,
                ..SavedClockState::default()
            },
        );
        for _ in 0..2 {
            agreement.record_peer_clock(NodeId(2), 0, opinion(0, wrong), NOW);
            assert_eq!(agreement.correction(), Correction::default());
        }
    }
}
