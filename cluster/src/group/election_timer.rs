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
const ELECTION_BACKOFF_DOUBLINGS_MAX: u32 = 4;

impl<M: Machine> GroupCore<M> {
    /// Draws a pseudo-random number (xorshift). The sequence differs on each member.
    pub(super) fn next_random(&mut self) -> u64 {
        self.random_state ^= self.random_state << 13;
        self.random_state ^= self.random_state >> 7;
        self.random_state ^= self.random_state << 17;
        self.random_state
    }

    /// Schedules the next election with randomised exponential backoff.
    ///
    /// On a busy machine, votes can take longer than the first delay. Without backoff, thousands of
    /// groups would campaign again before their votes arrive, and the load would keep all votes
    /// late forever.
    pub(super) fn back_off_elections(&mut self) {
        self.ticks_until_campaign = self.next_random() % self.election_backoff_ticks_max();
        self.failed_election_count += 1;
    }

    /// The bound for the random pause before the next campaign, in ticks. It doubles with each
    /// election that fails.
    pub(super) fn election_backoff_ticks_max(&self) -> u64 {
        let doublings = self
            .failed_election_count
            .min(ELECTION_BACKOFF_DOUBLINGS_MAX);
        self.initial_election_backoff_ticks_max() << doublings
    }

    /// The bound for the random pause before any backoff, in ticks. It grows with the number of
    /// voters, so that two of them seldom campaign at once.
    fn initial_election_backoff_ticks_max(&self) -> u64 {
        2 * self.voters.len() as u64 + 1
    }

    /// Makes this replica campaign sooner, because its next election is likely to succeed. Does
    /// nothing if it should let the others campaign first because of its slow disk.
    pub(super) fn shorten_election_backoff(&mut self) {
        if self.should_campaign_last() {
            return;
        }
        let pause_ticks = self.next_random() % self.initial_election_backoff_ticks_max();
        self.ticks_until_campaign = self.ticks_until_campaign.min(pause_ticks);
    }

    /// Resets the backoff once an entry of the current term is committed.
    pub(super) fn reset_election_backoff(&mut self) {
        self.failed_election_count = 0;
        self.ticks_until_campaign = self
            .ticks_until_campaign
            .min(self.election_backoff_ticks_max());
    }

    /// Resets the backoff, and schedules the next campaign by this replica's rank among the voters
    /// that are reachable and healthy. So the voters take turns, and split votes are rare.
    pub(super) fn restart_election_timer(&mut self) {
        self.failed_election_count = 0;

        let earlier_voters = self.voters.iter().take_while(|voter| **voter != self.node);
        let rank = earlier_voters
            .filter(|voter| !self.is_down(**voter) && !self.is_disk_sick(**voter))
            .count();
        self.ticks_until_campaign = rank as u64;
        if self.should_campaign_last() {
            self.ticks_until_campaign += sickness::SICK_DISK_CAMPAIGN_DELAY_TICKS;
        }
    }

    /// In a new group, delays this replica's campaign so that `preferred_leader` goes first, if
    /// that node is reachable and healthy.
    ///
    /// The members open their replicas at different times, and a replica that opens late misses
    /// earlier vote requests.
    pub fn delay_campaign_for_preferred_leader(&mut self, preferred_leader: NodeId) {
        let is_new_group = self.raw_node.raft.term == 0;
        if is_new_group && !self.is_down(preferred_leader) && !self.is_disk_sick(preferred_leader) {
            self.ticks_until_campaign += FIRST_ELECTION_DELAY_TICKS;
        }
    }
}
