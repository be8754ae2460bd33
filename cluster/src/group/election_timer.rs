//! When a replica without a leader campaigns: the members take turns, and back off while elections
//! fail.

use super::{GroupCore, sickness};
use crate::NodeId;
use crate::machine::Machine;

/// How many ticks the other members of a new group wait, so that the preferred leader campaigns
/// first.
const FIRST_ELECTION_DELAY_TICKS: u64 = 5;
/// How many times the election backoff may double while elections keep failing. With three members
/// it reaches at most 11 s, and half of that on average.
const ELECTION_PAUSE_DOUBLINGS_MAX: u32 = 4;

impl<M: Machine> GroupCore<M> {
    /// A pseudo-random number (xorshift), seeded differently on each member.
    pub(super) fn next_random(&mut self) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random
    }

    /// Schedules the next election with randomised exponential backoff.
    ///
    /// On a busy machine, votes can take longer than the first delay. Without backoff, thousands of
    /// groups would campaign again before their votes arrive, and the load would keep all votes
    /// late forever.
    pub(super) fn pause_elections(&mut self) {
        self.election_in_ticks = self.next_random() % self.election_pause_max();
        self.elections_without_result += 1;
    }

    pub(super) fn election_pause_max(&self) -> u64 {
        self.first_election_pause_max()
            << self
                .elections_without_result
                .min(ELECTION_PAUSE_DOUBLINGS_MAX)
    }

    fn first_election_pause_max(&self) -> u64 {
        2 * self.members.len() as u64 + 1
    }

    /// Shortens the backoff, because the next election is likely to succeed.
    pub(super) fn expedite_election(&mut self) {
        if self.campaigns_last() {
            return;
        }
        let soon = self.next_random() % self.first_election_pause_max();
        self.election_in_ticks = self.election_in_ticks.min(soon);
    }

    /// Resets the backoff once an entry of the current term is committed.
    pub(super) fn election_succeeded(&mut self) {
        self.elections_without_result = 0;
        self.election_in_ticks = self.election_in_ticks.min(self.election_pause_max());
    }

    /// Staggers the members' first campaigns by their rank, so that split votes are rare.
    pub(super) fn restart_election_timer(&mut self) {
        self.elections_without_result = 0;
        let before_this = self
            .members
            .iter()
            .take_while(|member| **member != self.node);
        let rank = before_this
            .filter(|member| !self.is_down(**member) && !self.is_sick(**member))
            .count();
        self.election_in_ticks = rank as u64;
        if self.campaigns_last() {
            self.election_in_ticks += sickness::CAMPAIGN_DELAY_TICKS;
        }
    }

    /// In a new group, delays this replica's campaign so that the preferred leader `to` goes first,
    /// if it is reachable and healthy.
    ///
    /// The members open their replicas at different times, and a replica that opens late misses
    /// earlier vote requests.
    pub fn let_campaign_first(&mut self, to: NodeId) {
        if self.raw.raft.term == 0 && !self.is_down(to) && !self.is_sick(to) {
            self.election_in_ticks += FIRST_ELECTION_DELAY_TICKS;
        }
    }
}
