//! A leader finds out that it still leads, without any write: Raft's ReadIndex (Ongaro's thesis,
//! section 6.4).
//!
//! It asks the voters in numbered rounds, and those that are in its term answer. Once a majority
//! has answered, no later leader had been elected when the round began. raft-rs does this with
//! heartbeats, but their answers wait for the followers' disks, and they pace the appends.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::{Effect, Error, GroupCore, is_majority};
use crate::NodeId;
use crate::machine::Machine;

/// A leader's numbered ReadIndex requests (rounds), in which it asks the voters to confirm that it
/// still leads, and their answers.
#[derive(Default)]
pub(super) struct ReadIndexRounds {
    /// The number of the latest round of requests. The count goes on across terms, so an answer
    /// never counts for a later term.
    pub(super) latest_round: u64,
    /// The latest round that each peer has answered.
    answered_rounds: BTreeMap<NodeId, u64>,
    /// The ReadIndex requests and responses that the next poll sends.
    outbox: Vec<Message>,
}

impl<M: Machine> GroupCore<M> {
    /// On a leader: asks the voters to confirm that it still leads, and returns the number of this
    /// round for [`GroupCore::is_leadership_confirmed`]. A round can get lost, but the answers to a
    /// later one also confirm it. [`GroupCore::poll`] must follow.
    pub fn start_leadership_check(&mut self) -> u64 {
        self.read_index_rounds.latest_round += 1;
        let round = self.read_index_rounds.latest_round;
        for voter in self.voters.clone() {
            if self.is_reachable_peer(voter) {
                self.queue_read_index_message(MessageType::MsgReadIndex, voter, round);
            }
        }
        round
    }

    /// Whether a majority of the voters has confirmed this replica's leadership, by answering the
    /// request with the number `round` or a later one. `round` must be from the present term.
    ///
    /// # Panics
    /// If [`GroupCore::start_leadership_check`] has not returned `round` yet.
    pub fn is_leadership_confirmed(&self, round: u64) -> bool {
        assert!(
            round <= self.read_index_rounds.latest_round,
            "only a round that has begun can be confirmed"
        );
        let confirming_voters = self.voters.iter().filter(|&&voter| {
            let answered_round = self.read_index_rounds.answered_rounds.get(&voter);
            voter == self.node || answered_round.is_some_and(|answered| *answered >= round)
        });
        is_majority(confirming_voters.count(), self.voters.len())
    }

    /// Handles a ReadIndex message: answers a leader that asks whether it still leads, or records a
    /// voter's answer.
    pub(super) fn receive_read_index_message(&mut self, message: &Message) {
        // A replica that has lost its log may have voted in a later term.
        if message.term != self.raw_node.raft.term || self.may_have_lost_log() {
            return;
        }

        let round = message.index;
        if message.get_msg_type() == MessageType::MsgReadIndex {
            self.queue_read_index_message(
                MessageType::MsgReadIndexResp,
                NodeId(message.from),
                round,
            );
        } else if round <= self.read_index_rounds.latest_round
            && self.voters.contains(&NodeId(message.from))
        {
            self.read_index_rounds
                .answered_rounds
                .insert(NodeId(message.from), round);
        }
    }

    /// Queues a ReadIndex request or response with the number `round`, which the next poll sends.
    fn queue_read_index_message(&mut self, kind: MessageType, to: NodeId, round: u64) {
        self.read_index_rounds.outbox.push(Message {
            msg_type: kind as i32,
            from: self.node.get(),
            to: to.get(),
            term: self.raw_node.raft.term,
            index: round,
            ..Message::default()
        });
    }

    /// Sends the queued ReadIndex requests and responses. They do not wait for any write.
    pub(super) fn send_read_index_messages(
        &mut self,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        for message in std::mem::take(&mut self.read_index_rounds.outbox) {
            self.send_raft_message(message, out)?;
        }
        Ok(())
    }
}
