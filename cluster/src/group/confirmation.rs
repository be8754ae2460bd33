//! A leader finds out that it still leads, without any write: Raft's ReadIndex (Ongaro's thesis,
//! section 6.4).
//!
//! It asks the voters in numbered rounds, and those that are in its term answer. Once a majority
//! has answered, no later leader had been elected when the round began. raft-rs does this with
//! heartbeats, but their answers wait for the followers' disks, and they pace the appends.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::{Effect, Error, GroupCore};
use crate::NodeId;
use crate::machine::Machine;

#[derive(Default)]
pub(super) struct Confirmations {
    /// The latest round. The count goes on across terms, so an answer never counts for a later
    /// term.
    pub(super) round: u64,
    /// The latest round that each peer has answered.
    answered: BTreeMap<NodeId, u64>,
    unsent: Vec<Message>,
}

impl<M: Machine> GroupCore<M> {
    /// On a leader: begins a round and returns its number. A round can get lost, but a later one
    /// also stands for it. [`GroupCore::poll`] must follow.
    pub fn confirm_leadership(&mut self) -> u64 {
        self.confirmations.round += 1;
        for voter in self.members.clone() {
            if voter != self.node && !self.unreachable.contains(&voter) {
                self.push_confirmation(MessageType::MsgReadIndex, voter, self.confirmations.round);
            }
        }
        self.confirmations.round
    }

    /// Whether a majority of the voters has answered this round of the present term.
    pub fn is_confirmed(&self, round: u64) -> bool {
        assert!(
            round <= self.confirmations.round,
            "only a round that has begun can be confirmed"
        );
        let has_answered = |voter: &&NodeId| {
            **voter == self.node || self.confirmations.answered.get(voter) >= Some(&round)
        };
        2 * self.members.iter().filter(has_answered).count() > self.members.len()
    }

    pub(super) fn receive_confirmation(&mut self, message: &Message) {
        // A replica that has lost its log may have voted in a later term.
        if message.term != self.raw.raft.term || self.may_have_lost_log() {
            return;
        }
        if message.get_msg_type() == MessageType::MsgReadIndex {
            self.push_confirmation(MessageType::MsgReadIndexResp, message.from, message.index);
        } else if message.index <= self.confirmations.round && self.members.contains(&message.from)
        {
            self.confirmations
                .answered
                .insert(message.from, message.index);
        }
    }

    fn push_confirmation(&mut self, kind: MessageType, to: NodeId, round: u64) {
        let from = self.node;
        let term = self.raw.raft.term;
        self.confirmations.unsent.push(Message {
            msg_type: kind as i32,
            from,
            to,
            term,
            index: round,
            ..Message::default()
        });
    }

    pub(super) fn send_confirmations(
        &mut self,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        std::mem::take(&mut self.confirmations.unsent)
            .into_iter()
            .try_for_each(|message| self.send(message, out))
    }
}
