//! The requests that replicas send each other outside of Raft, and the answers. A request asks for
//! copies of entries, for a [scan](super::scan) or for a snapshot chunk, and every answer has a
//! summary of the peer's log. An empty request asks for only that summary. The *remains* of a
//! damaged entry are its intact parts.
//!
//! The requests serve a repair, a replica that would [discard](crate::group::discard) its log, and
//! a group in which a majority has a [salvaged](crate::group::salvage) log. Salvaged replicas have
//! no vote, so such a group can elect no leader that would give them their votes back. Once *all*
//! voters have answered, the replica with the most up-to-date of the logs that have no vote takes
//! its vote back, then the next one, until the voting replicas are a majority. An election needs
//! all of these, so its winner has every committed entry that is left.

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_proto::transport::repair_message::Kind;
use warren_proto::transport::{
    self as wire, IndexRange, LogPosition, LogSummary, RepairAnswer, RepairChunk, RepairMessage,
    RepairRequest,
};

use super::{REPAIR_RETRY_INTERVAL_TICKS, REPAIR_STEP_BYTES, partial};
use crate::NodeId;
use crate::group::terms::LogEnd;
use crate::group::{Effect, Error, GroupCore, codec, is_majority};
use crate::log::remains::DamagedEntry;
use crate::log::{self, LogEntry};
use crate::machine::Machine;

/// The number of low bits of a repair request's nonce that count the requests. The bits above them
/// hold the node's incarnation.
const NONCE_COUNTER_BITS: u32 = 20;

/// The repair requests that peers have sent this replica, and the peers' answers to its own
/// requests.
#[derive(Debug, Default)]
pub(in crate::group) struct RepairExchange {
    /// Nodes that are asked besides the known members, which may be old.
    extra_nodes_to_ask: Vec<NodeId>,
    /// The nonce in this replica's current requests. An answer with another nonce is stale.
    pub(in crate::group) request_nonce: u64,
    /// Each peer's latest answer.
    pub(super) answers: BTreeMap<NodeId, RepairAnswer>,
    /// Each peer's latest repair request, until a poll answers it.
    incoming_requests: BTreeMap<NodeId, RepairRequest>,
    /// The snapshot that peers are fetching from this replica.
    served_snapshot: Option<Box<ServedSnapshot>>,
    /// The next poll must ask all peers for the summaries of their logs.
    is_summary_request_due: bool,
}

/// A snapshot of this replica's machine, which peers fetch chunk by chunk for their repairs.
#[derive(Debug)]
struct ServedSnapshot {
    chunks: Vec<Bytes>,
    /// This replica's log at the time when the snapshot was taken.
    log_summary: LogSummary,
}

/// The first nonce for repair requests in the run of the node with this `incarnation`. Each run has
/// its own range, so a late answer to an earlier run is never accepted.
pub(in crate::group) fn first_repair_nonce(incarnation: u64) -> u64 {
    incarnation << NONCE_COUNTER_BITS
}

impl RepairExchange {
    /// Returns the best available copy of the entry with this index and term: the whole entry if a
    /// peer has sent it, or else all that is intact in the peers' damaged copies and in
    /// `local_remains`.
    pub(super) fn best_copy(
        &self,
        index: u64,
        term: u64,
        local_remains: Option<DamagedEntry>,
    ) -> Option<DamagedEntry> {
        let wanted = LogPosition { index, term };
        let undamaged_copies = self
            .answers
            .values()
            .flat_map(|answer| &answer.entries)
            .filter_map(|entry| decode_entry_copy(entry, &[], wanted));
        // A peer can have a partial entry where another one has the original.
        let best = undamaged_copies.min_by_key(|copy| partial::has_lost_content(&copy.entry));
        if let Some(whole) = best {
            return Some(whole);
        }

        let peer_remains = self
            .answers
            .values()
            .flat_map(|answer| &answer.remains)
            .filter_map(|remains| {
                decode_entry_copy(remains.entry.as_ref()?, &remains.holes, wanted)
            });
        let local_remains = local_remains.filter(|remains| remains.entry.term == term);
        let merged = peer_remains
            .chain(local_remains)
            .reduce(DamagedEntry::merge)?;
        if merged.damaged_ranges.is_empty() {
            tracing::info!(index, "an entry is put together from damaged copies");
        }
        Some(merged)
    }

    /// The lowest id among the peers that have sent a damaged copy of the entry with this index and
    /// term.
    pub(super) fn first_peer_with_damaged_copy(&self, index: u64, term: u64) -> Option<NodeId> {
        for answer in self.answers.values() {
            let mut entries = answer
                .remains
                .iter()
                .filter_map(|remains| remains.entry.as_ref());
            if entries.any(|entry| entry.index == index && entry.term == term) {
                return Some(NodeId(answer.from));
            }
        }
        None
    }

    /// The first peer whose answer, with the summary of its log, passes `test`.
    pub(super) fn find_peer(
        &self,
        test: impl Fn(&RepairAnswer, &LogSummary) -> bool,
    ) -> Option<NodeId> {
        for answer in self.answers.values() {
            if let Some(log) = &answer.log
                && test(answer, log)
            {
                return Some(NodeId(answer.from));
            }
        }
        None
    }

    /// Makes the next poll ask all peers for the summaries of their logs.
    pub(in crate::group) fn request_log_summaries(&mut self) {
        self.is_summary_request_due = true;
    }

    /// Whether the next poll will ask all peers for the summaries of their logs.
    pub(in crate::group) fn is_summary_request_due(&self) -> bool {
        self.is_summary_request_due
    }

    /// The summary of a peer's log in its latest answer.
    pub(in crate::group) fn log_summary_of(&self, peer: NodeId) -> Option<&LogSummary> {
        self.answers.get(&peer)?.log.as_ref()
    }

    /// Drops the snapshot that peers have been fetching. The next request takes a new one.
    pub(in crate::group) fn release_memory(&mut self) {
        self.served_snapshot = None;
    }
}

/// Decodes the copy of an entry that a peer has sent for a repair. `holes` are its damaged byte
/// ranges. Returns `None` if it is not the `wanted` entry, or is of an unknown kind.
fn decode_entry_copy(
    entry: &wire::LogEntry,
    holes: &[wire::BodyPosition],
    wanted: LogPosition,
) -> Option<DamagedEntry> {
    if entry.index != wanted.index || entry.term != wanted.term {
        return None;
    }
    let entry = LogEntry {
        index: entry.index,
        term: entry.term,
        kind: entry.kind.try_into().ok()?,
        data: entry.data.clone(),
    };
    let damaged_ranges = holes
        .iter()
        .map(|hole| hole.offset as usize..hole.offset as usize + hole.len as usize)
        .collect();
    Some(DamagedEntry {
        entry,
        damaged_ranges,
    })
}

/// Encodes the intact parts of the damaged entry at `index` as the protobuf message that answers a
/// peer's repair request.
fn encode_remains(index: u64, remains: DamagedEntry) -> wire::EntryRemains {
    let holes = remains.damaged_ranges.into_iter();
    wire::EntryRemains {
        entry: Some(remains.entry.into()),
        holes: holes.map(|hole| log::body_position(index, hole)).collect(),
    }
}

impl<M: Machine> GroupCore<M> {
    /// Names the cluster's other nodes, so that a repair also finds replicas that were added after
    /// the damaged entry.
    pub(in crate::group) fn set_extra_nodes_to_ask(&mut self, nodes: Vec<NodeId>) {
        self.repair_exchange.extra_nodes_to_ask = nodes;
    }

    /// Drops the peers' answers to this replica's repair requests. Changes the nonce, so that
    /// answers that are still in flight are ignored too.
    pub(in crate::group) fn discard_repair_answers(&mut self) {
        let queries = &mut self.repair_exchange;
        queries.answers.clear();
        queries.request_nonce = queries
            .request_nonce
            .max(first_repair_nonce(self.options.incarnation))
            + 1;
    }

    /// Sends `request` to every other node that may have a replica of the group.
    pub(super) fn broadcast_repair_request(
        &self,
        request: RepairRequest,
        out: &mut Vec<Effect<M::Effect>>,
    ) {
        let message = self.encode_repair_message(Kind::Request(RepairRequest {
            from: self.node.get(),
            nonce: self.repair_exchange.request_nonce,
            ..request
        }));

        let mut nodes = [
            &self.voters[..],
            &self.learners,
            &self.repair_exchange.extra_nodes_to_ask,
        ]
        .concat();
        nodes.sort_unstable();
        nodes.dedup();
        for to in nodes {
            if to != self.node {
                let message = message.clone();
                out.push(Effect::Send { to, message });
            }
        }
    }

    /// Encodes a repair request or its answer, with this replica's recovery epoch.
    fn encode_repair_message(&self, kind: Kind) -> Bytes {
        codec::encode_repair_message(&RepairMessage {
            recovery_epoch: self.recovery_epoch(),
            kind: Some(kind),
        })
    }

    /// Queues a peer's repair request for the next poll to answer, or records a peer's answer to
    /// this replica's request.
    pub(in crate::group) fn receive_repair_message(&mut self, message: RepairMessage) {
        // A forced recovery can give an index and a term to a second entry, so copies from another
        // epoch are of no use.
        if message.recovery_epoch != self.recovery_epoch() {
            return;
        }

        match message.kind {
            Some(Kind::Request(request)) => {
                // A replica that sends repair requests is not the leader.
                if self.leader() == Some(NodeId(request.from)) && request.from != self.node.get() {
                    self.expire_leader();
                }
                self.repair_exchange
                    .incoming_requests
                    .insert(NodeId(request.from), request);
            }
            Some(Kind::Answer(answer)) if answer.nonce == self.repair_exchange.request_nonce => {
                self.repair_exchange
                    .answers
                    .insert(NodeId(answer.from), answer);
                self.regain_vote_if_needed();
            }
            Some(Kind::Answer(_)) | None => {}
        }
    }

    /// Asks all peers for the summaries of their logs if that is due, and answers the peers' repair
    /// requests.
    pub(super) fn poll_repair_exchange(
        &mut self,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        if self.repair_exchange.is_summary_request_due {
            self.repair_exchange.is_summary_request_due = false;
            // Every answer has a log summary, so an empty request is enough.
            self.broadcast_repair_request(RepairRequest::default(), out);
        }

        while let Some((to, request)) = self.repair_exchange.incoming_requests.pop_first() {
            let answer = self.answer_repair_request(&request)?;
            let message = self.encode_repair_message(Kind::Answer(answer));
            out.push(Effect::Send { to, message });
        }
        Ok(())
    }

    /// Builds the answer to `request`: about [`REPAIR_STEP_BYTES`] of the wanted entries, the
    /// summary of this log, and a scan or a snapshot chunk if this replica is asked for one.
    fn answer_repair_request(&mut self, request: &RepairRequest) -> Result<RepairAnswer, Error> {
        let mut answer = RepairAnswer {
            from: self.node.get(),
            nonce: request.nonce,
            ..RepairAnswer::default()
        };

        let mut bytes = 0;
        for wanted in &request.entries {
            if bytes >= REPAIR_STEP_BYTES {
                break;
            }
            bytes += self.add_entry_to_answer(*wanted, &mut answer)?;
        }

        if let Some(wanted) = request.scan {
            let scan = self.scan_log(wanted.start..wanted.end)?;
            answer.scanned = Some(IndexRange {
                start: wanted.start,
                end: scan.end,
            });
            answer
                .entries
                .extend(scan.intact.into_values().map(wire::LogEntry::from));
            for (index, remains) in scan.damaged {
                answer.remains.push(encode_remains(index, remains));
            }
        }

        let log = self.log_summary();
        if request.snapshot_from == self.node.get() && !log.lacks_machine {
            answer.chunk = Some(self.serve_snapshot_chunk(request, &log));
        }
        answer.log = Some(log);
        Ok(answer)
    }

    /// Adds to `answer` what this replica has of the `wanted` entry, or that it lacks the entry.
    /// Returns the size of the data that was added.
    ///
    /// After an error of the device, the answer says nothing about the entry. The peer must not
    /// give it up as lost, because a later read may succeed.
    fn add_entry_to_answer(
        &mut self,
        wanted: LogPosition,
        answer: &mut RepairAnswer,
    ) -> Result<usize, Error> {
        let index = wanted.index;
        let mut bytes = 0;
        match self.raw_node.mut_store().entry(index) {
            Ok(Some(entry)) if entry.term == wanted.term => {
                bytes = entry.data.len();
                answer.entries.push(entry.into());
                return Ok(bytes);
            }
            // The log has no entry at this index, or one of another term.
            Ok(_) => {}
            Err(error @ log::Error::CorruptEntry { .. }) => {
                self.pending_read_error = Some(error.into());
                match self.read_intact_parts(index) {
                    Ok(Some(remains)) => {
                        bytes = remains.entry.data.len();
                        answer.remains.push(encode_remains(index, remains));
                    }
                    Ok(None) => {}
                    Err(_) => return Ok(0),
                }
            }
            Err(log::Error::UnreadableEntry { .. }) => return Ok(0),
            Err(error) => return Err(error.into()),
        }

        answer.absent.push(index);
        if index <= self.applied_index && !self.machine.is_live(index) {
            answer.freed.push(index);
        }
        Ok(bytes)
    }

    /// Reads what is intact of this replica's damaged entry at `index`.
    pub(super) fn read_intact_parts(&self, index: u64) -> Result<Option<DamagedEntry>, log::Error> {
        let store = self.raw_node.store().log_store();
        store.read_damaged_entry(self.group, self.replica_state().generation, index)
    }

    /// Returns the requested chunk of the snapshot that this replica serves, or its first chunk if
    /// the request is for another snapshot. Takes a snapshot if none is being served; `log`
    /// describes this replica's log now.
    fn serve_snapshot_chunk(&mut self, request: &RepairRequest, log: &LogSummary) -> RepairChunk {
        let snapshot = self.repair_exchange.served_snapshot.get_or_insert_with(|| {
            Box::new(ServedSnapshot {
                chunks: self.machine.snapshot(),
                log_summary: log.clone(),
            })
        });

        // The applied index identifies a snapshot: machines that have applied the same entries have
        // the same one.
        let offer = snapshot.log_summary.applied;
        let number = if request.offer == offer {
            request.chunk
        } else {
            0
        };
        let mut chunk = RepairChunk {
            offer,
            number,
            data: snapshot
                .chunks
                .get(number as usize)
                .cloned()
                .unwrap_or_default(),
            log: None,
        };

        let is_last = number as usize + 1 >= snapshot.chunks.len();
        if is_last {
            chunk.log = Some(snapshot.log_summary.clone());
            self.repair_exchange.served_snapshot = None;
        }
        chunk
    }

    /// Describes this replica's log for its peers.
    fn log_summary(&self) -> LogSummary {
        let lacks_machine = self
            .repair
            .as_ref()
            .is_some_and(|repair| repair.is_snapshot_damaged);
        LogSummary {
            terms: self.replica_state().terms.clone(),
            last_index: self.raw_node.store().last_appended_index(),
            applied: self.applied_index,
            voters: NodeId::to_numbers(&self.voters),
            learners: NodeId::to_numbers(&self.learners),
            may_have_lost_log: self.may_have_lost_log(),
            is_whole: !self.may_have_lost_log()
                && !self.lacks_previously_acked_entries()
                && !lacks_machine,
            lacks_machine,
            is_repairing: self.is_repairing() || self.has_deferred_entries(),
            lost: Vec::new(),
        }
    }

    /// Makes a replica whose log was salvaged from an old or damaged store ask its peers for
    /// summaries of their logs, every [`REPAIR_RETRY_INTERVAL_TICKS`]. `ticks` is the number of
    /// ticks that it has spent in the log-loss state.
    pub(in crate::group) fn request_log_summaries_if_due(&mut self, ticks: u64) {
        if self.replica_state().is_salvaged && ticks.is_multiple_of(REPAIR_RETRY_INTERVAL_TICKS) {
            self.discard_repair_answers();
            self.repair_exchange.request_log_summaries();
        }
    }

    /// Lets this replica, whose log was salvaged from an old or damaged store, vote again if the
    /// group has no majority otherwise and its log is the best of those without a vote. The
    /// module's documentation says why that is safe.
    fn regain_vote_if_needed(&mut self) {
        let is_voter = self.voters.contains(&self.node);
        if !self.replica_state().is_salvaged || self.is_repairing() || !is_voter {
            return;
        }
        let Some(peer_logs) = self.logs_of_all_other_voters() else {
            return;
        };

        let voting_count = peer_logs
            .values()
            .filter(|log| !log.may_have_lost_log)
            .count();
        let lacks_majority = !is_majority(voting_count, self.voters.len());
        // A sole voter does not get its vote back this way. A group of two voters needs none of
        // this while one of the two has its vote.
        let is_alone = peer_logs.is_empty();
        let has_intact_partner = peer_logs.len() == 1 && voting_count == 1;
        let is_vote_needed = lacks_majority && !is_alone && !has_intact_partner;

        // While a leader extends the logs, their order is not stable.
        let is_order_stable = self.leader().is_none()
            || peer_logs
                .values()
                .all(|log| log.applied <= self.applied_index);

        if is_vote_needed && is_order_stable && self.has_best_log_without_vote(&peer_logs) {
            tracing::error!(
                group = self.group.get(),
                "most replicas have an old or damaged log: the group goes on with the most \
                 complete one, and what none of them has is lost"
            );
            self.begin_log_loss_exit();
        }
    }

    /// The summaries of the other voters' logs. `None` until all of these voters have answered.
    fn logs_of_all_other_voters(&self) -> Option<BTreeMap<NodeId, &LogSummary>> {
        let mut logs = BTreeMap::new();
        for &voter in &self.voters {
            if voter != self.node {
                logs.insert(voter, self.repair_exchange.log_summary_of(voter)?);
            }
        }
        Some(logs)
    }

    /// Whether this replica has the most up-to-date log of the voters in the log-loss state. Of
    /// equal logs, that on the node with the higher id counts as better.
    fn has_best_log_without_vote(&self, peer_logs: &BTreeMap<NodeId, &LogSummary>) -> bool {
        let local_end = self.stored_log_end();
        let voting_logs = peer_logs.values().filter(|log| !log.may_have_lost_log);
        let best_voting_end = voting_logs
            .map(|log| LogEnd::of_summary(log))
            .fold(local_end, Ord::max);

        let mut rivals = peer_logs.iter().filter(|(_, log)| log.may_have_lost_log);
        rivals.all(|(peer, log)| {
            let peer_end = LogEnd::of_summary(log);
            let is_worse = (peer_end, *peer) < (local_end, self.node);
            // A peer that has applied its own removal never takes its vote back. It is not needed
            // if a voter has all that it has.
            let is_dispensable = !log.voters.contains(&peer.get()) && peer_end <= best_voting_end;
            is_worse || is_dispensable
        })
    }
}
