//! Validates messages from peers. raft-rs trusts its caller, and panics on messages that no correct
//! peer sends, so those are filtered out first.

use std::collections::BTreeSet;

use raft::eraftpb::{ConfState, Message, MessageType};
use raft::{RaftLog, StateRole, Storage};

use crate::NodeId;

/// The limit for indexes and terms in a peer's message. Real values never come close, and the limit
/// keeps arithmetic on them from overflowing.
const INDEX_OR_TERM_MAX: u64 = u64::MAX / 4;

/// Whether the message is of a type that peers exchange, complete and self-consistent.
pub(super) fn is_well_formed(message: &Message) -> bool {
    let kind = message.get_msg_type();
    if !is_sent_between_peers(kind) || message.from == message.to {
        return false;
    }

    let numbers = [
        message.term,
        message.index,
        message.log_term,
        message.commit,
        message.commit_term,
        message.reject_hint,
    ];
    if numbers.iter().any(|number| *number > INDEX_OR_TERM_MAX) || message.request_snapshot != 0 {
        return false;
    }

    // Every message has a term, except a leader transfer request that a follower forwards.
    let has_term = message.term != 0;
    let needs_term = kind != MessageType::MsgTransferLeader;
    if has_term != needs_term {
        return false;
    }

    match kind {
        MessageType::MsgAppend => is_consistent_append(message),
        MessageType::MsgSnapshot => message.entries.is_empty() && has_valid_snapshot(message),
        _ => message.entries.is_empty(),
    }
}

/// Whether peers send each other messages of this type. The other types are local to raft-rs.
fn is_sent_between_peers(kind: MessageType) -> bool {
    use MessageType as Kind;
    match kind {
        Kind::MsgAppend
        | Kind::MsgAppendResponse
        | Kind::MsgRequestVote
        | Kind::MsgRequestVoteResponse
        | Kind::MsgRequestPreVote
        | Kind::MsgRequestPreVoteResponse
        | Kind::MsgHeartbeat
        | Kind::MsgHeartbeatResponse
        | Kind::MsgSnapshot
        | Kind::MsgTransferLeader
        | Kind::MsgReadIndex
        | Kind::MsgReadIndexResp
        | Kind::MsgTimeoutNow => true,
        Kind::MsgHup
        | Kind::MsgBeat
        | Kind::MsgPropose
        | Kind::MsgUnreachable
        | Kind::MsgSnapStatus
        | Kind::MsgCheckQuorum => false,
    }
}

/// Whether an append's entries directly follow its previous index, without gaps and with
/// non-decreasing terms.
fn is_consistent_append(message: &Message) -> bool {
    // Only the position before the first entry, index 0, has the term 0.
    if (message.index == 0) != (message.log_term == 0) || message.log_term > message.term {
        return false;
    }

    let mut term_min = message.log_term.max(1);
    for (entry, expected_index) in message.entries.iter().zip(message.index + 1..) {
        if entry.index != expected_index || !(term_min..=message.term).contains(&entry.term) {
            return false;
        }
        term_min = entry.term;
    }
    true
}

/// Whether the snapshot that `message` announces has a possible index, term and configuration.
fn has_valid_snapshot(message: &Message) -> bool {
    let metadata = message.get_snapshot().get_metadata();
    (1..=INDEX_OR_TERM_MAX).contains(&metadata.index)
        && (1..=message.term).contains(&metadata.term)
        && is_simple_configuration(metadata.get_conf_state())
}

/// Whether the configuration has a voter, lists each member once, and is not a joint configuration.
fn is_simple_configuration(members: &ConfState) -> bool {
    let nodes = members.voters.iter().chain(&members.learners).copied();
    let valid_nodes: BTreeSet<NodeId> = nodes
        .filter(|node| *node != raft::INVALID_ID)
        .map(NodeId)
        .collect();
    let are_distinct = valid_nodes.len() == members.voters.len() + members.learners.len();

    let is_joint = !members.voters_outgoing.is_empty()
        || !members.learners_next.is_empty()
        || members.auto_leave;
    !members.voters.is_empty() && are_distinct && !is_joint
}

/// Whether a well-formed message is consistent with the `term`, `role` and `log` of its receiver.
pub(super) fn is_consistent_with_receiver<S: Storage>(
    message: &Message,
    term: u64,
    role: StateRole,
    log: &RaftLog<S>,
) -> bool {
    let last_index = log.last_index();
    let is_for_leader = message.term == term && role == StateRole::Leader;
    match message.get_msg_type() {
        // A leader has all committed entries, and terms in its log never decrease.
        MessageType::MsgAppend if message.term >= term && message.index >= log.committed => {
            let commit_term = log.term(log.committed);
            commit_term.is_ok_and(|commit_term| message.log_term >= commit_term)
        }
        // A follower cannot acknowledge entries beyond the end of its leader's log.
        MessageType::MsgAppendResponse if is_for_leader => {
            message.commit <= last_index && (message.reject || message.index <= last_index)
        }
        MessageType::MsgHeartbeatResponse if is_for_leader => message.commit <= last_index,
        _ => true,
    }
}
