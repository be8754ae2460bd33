//! Validates messages from peers. raft-rs trusts its caller, and panics on messages that no correct
//! peer sends, so those are filtered out first.

use std::collections::BTreeSet;

use raft::eraftpb::{ConfState, Entry, Message, MessageType};
use raft::{RaftLog, StateRole, Storage};

/// The limit for indexes and terms in a peer's message. Real values never come close, and the limit
/// keeps arithmetic on them from overflowing.
const NUMBER_MAX: u64 = u64::MAX / 4;

/// Whether the message is of a type that peers exchange, complete and self-consistent.
pub(super) fn is_well_formed(message: &Message) -> bool {
    use MessageType as Kind;
    let kind = message.get_msg_type();
    let exchanged = match kind {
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
        // Local message types.
        Kind::MsgHup
        | Kind::MsgBeat
        | Kind::MsgPropose
        | Kind::MsgUnreachable
        | Kind::MsgSnapStatus
        | Kind::MsgCheckQuorum => false,
    };
    let numbers = [
        message.term,
        message.index,
        message.log_term,
        message.commit,
        message.commit_term,
        message.reject_hint,
    ];
    exchanged
        && message.from != message.to
        && numbers.iter().all(|number| *number <= NUMBER_MAX)
        && message.request_snapshot == 0
        // A leader transfer request that a follower forwards has no term.
        && (message.term == 0) == (kind == Kind::MsgTransferLeader)
        && (message.entries.is_empty() || kind == Kind::MsgAppend)
        && (kind != Kind::MsgAppend || follows(message))
        && (kind != Kind::MsgSnapshot || announces(message))
}

/// Whether the entries directly follow the message's previous index, without gaps and with
/// non-decreasing terms.
fn follows(message: &Message) -> bool {
    let mut least = message.log_term.max(1);
    let next = |(entry, index): (&Entry, u64)| {
        let rises = (least..=message.term).contains(&entry.term);
        least = entry.term;
        rises && entry.index == index
    };
    (message.index == 0) == (message.log_term == 0)
        && message.log_term <= message.term
        && message.entries.iter().zip(message.index + 1..).all(next)
}

fn announces(message: &Message) -> bool {
    let metadata = message.get_snapshot().get_metadata();
    let numbers = 1..=NUMBER_MAX;
    numbers.contains(&metadata.index)
        && (1..=message.term).contains(&metadata.term)
        && is_plain(metadata.get_conf_state())
}

/// Whether the configuration has a voter, lists each member once, and is not a joint configuration.
fn is_plain(members: &ConfState) -> bool {
    let all = || members.voters.iter().chain(&members.learners);
    let distinct: BTreeSet<u64> = all().copied().filter(|member| *member != 0).collect();
    !members.voters.is_empty()
        && distinct.len() == all().count()
        && members.voters_outgoing.is_empty()
        && members.learners_next.is_empty()
        && !members.auto_leave
}

/// Whether a well-formed message is consistent with this replica's log.
pub(super) fn is_plausible<S: Storage>(
    message: &Message,
    term: u64,
    role: StateRole,
    log: &RaftLog<S>,
) -> bool {
    let last = log.last_index();
    match message.get_msg_type() {
        // A leader has all committed entries, and terms in its log never decrease.
        MessageType::MsgAppend if message.term >= term && message.index >= log.committed => log
            .term(log.committed)
            .is_ok_and(|least| message.log_term >= least),
        // A follower cannot acknowledge entries beyond the end of its leader's log.
        MessageType::MsgAppendResponse if message.term == term && role == StateRole::Leader => {
            message.commit <= last && (message.reject || message.index <= last)
        }
        MessageType::MsgHeartbeatResponse if message.term == term && role == StateRole::Leader => {
            message.commit <= last
        }
        _ => true,
    }
}
