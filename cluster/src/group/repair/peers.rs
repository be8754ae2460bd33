//! The questions that replicas ask each other outside of Raft, and the answers.
//!
//! They serve a repair, a replica that would [discard](crate::group::discard) its log, and a group
//! in which a majority has a [salvaged](crate::group::salvage) log. Such a group can elect no
//! leader that would readmit them. Once *all* voters have answered, the replica with the most
//! up-to-date of the logs that have no vote takes its vote back, then the next one, until they are
//! a majority. An election needs all of these, so its winner has every committed entry that is
//! left.

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_proto::transport::repair_message::Kind;
use warren_proto::transport::{
    self as wire, LogSummary, RepairAnswer, RepairChunk, RepairMessage, RepairRequest,
};

use super::{RETRY_TICKS, STEP_BYTES, end_of};
use crate::NodeId;
use crate::group::{Effect, Error, GroupCore, codec};
use crate::log::remains::Remains;
use crate::log::{self, LogEntry};
use crate::machine::Machine;

/// What this replica was asked, and what it has been answered.
#[derive(Debug, Default)]
pub(in crate::group) struct Peers {
    /// Nodes that are asked besides the known members, which may be old.
    others: Vec<NodeId>,
    /// See [`RepairRequest::nonce`].
    pub(in crate::group) nonce: u64,
    /// Each peer's latest answer.
    pub(super) answers: BTreeMap<NodeId, RepairAnswer>,
    requests: BTreeMap<NodeId, RepairRequest>,
    /// The snapshot that peers are fetching: its chunks, and the log at the time when it was taken.
    offer: Option<Box<(Vec<Bytes>, LogSummary)>>,
    is_survey_due: bool,
}

impl Peers {
    /// The entry if a peer has sent it, or else all that is intact in the damaged copies. `own` is
    /// this replica's.
    pub(super) fn copy_of(&self, index: u64, term: u64, own: Option<Remains>) -> Option<Remains> {
        let decode = |entry: &wire::LogEntry, holes: &[wire::BodyPosition]| {
            let kind = entry
                .kind
                .try_into()
                .ok()
                .filter(|_| (entry.index, entry.term) == (index, term))?;
            let holes = holes
                .iter()
                .map(|hole| hole.offset as usize..hole.offset as usize + hole.len as usize);
            Some(Remains {
                entry: LogEntry {
                    index,
                    term,
                    kind,
                    data: entry.data.clone(),
                },
                holes: holes.collect(),
            })
        };
        self.answers
            .values()
            .flat_map(|answer| &answer.entries)
            .find_map(|entry| decode(entry, &[]))
            .or_else(|| {
                let theirs = self.answers.values().flat_map(|answer| &answer.remains);
                let theirs =
                    theirs.filter_map(|remains| decode(remains.entry.as_ref()?, &remains.holes));
                let merged = theirs
                    .chain(own.filter(|own| own.entry.term == term))
                    .reduce(Remains::merge)?;
                if merged.holes.is_empty() {
                    tracing::info!(index, "an entry is put together from damaged copies");
                }
                Some(merged)
            })
    }

    /// The lowest id among the peers that have sent a damaged copy of the entry with this index and
    /// term.
    pub(super) fn first_with_remains(&self, index: u64, term: u64) -> Option<NodeId> {
        let is_it = |entry: &wire::LogEntry| (entry.index, entry.term) == (index, term);
        let has = |answer: &&RepairAnswer| {
            answer
                .remains
                .iter()
                .any(|remains| remains.entry.as_ref().is_some_and(is_it))
        };
        self.answers.values().find(has).map(|answer| answer.from)
    }

    /// A peer whose answer passes `test`.
    pub(super) fn find(&self, test: impl Fn(&RepairAnswer, &LogSummary) -> bool) -> Option<NodeId> {
        let passes =
            |answer: &&RepairAnswer| answer.log.as_ref().is_some_and(|log| test(answer, log));
        self.answers.values().find(passes).map(|answer| answer.from)
    }

    /// Has the next poll ask all peers for the summaries of their logs.
    pub(in crate::group) fn survey(&mut self) {
        self.is_survey_due = true;
    }

    pub(in crate::group) fn is_survey_due(&self) -> bool {
        self.is_survey_due
    }

    /// The summary of a peer's log in its latest answer.
    pub(in crate::group) fn log_of(&self, peer: NodeId) -> Option<&LogSummary> {
        self.answers.get(&peer)?.log.as_ref()
    }

    pub(in crate::group) fn release_memory(&mut self) {
        self.offer = None;
    }
}

impl<M: Machine> GroupCore<M> {
    /// Names the cluster's other nodes, so that a repair also finds replicas that were added after
    /// the damaged entry.
    pub(in crate::group) fn set_other_nodes(&mut self, nodes: Vec<NodeId>) {
        self.peers.others = nodes;
    }

    /// Drops the answers, including those that are still on their way.
    pub(in crate::group) fn forget_answers(&mut self) {
        self.peers.answers.clear();
        self.peers.nonce = self.peers.nonce.max(self.options.incarnation << 20) + 1;
    }

    pub(super) fn ask_peers(&self, request: RepairRequest, out: &mut Vec<Effect<M::Effect>>) {
        let message = self.encode(Kind::Request(RepairRequest {
            from: self.node,
            nonce: self.peers.nonce,
            ..request
        }));
        let mut nodes = [&self.members[..], &self.learners, &self.peers.others].concat();
        nodes.sort_unstable();
        nodes.dedup();
        let others = nodes.into_iter().filter(|node| *node != self.node);
        out.extend(others.map(|to| Effect::Send {
            to,
            message: message.clone(),
        }));
    }

    fn encode(&self, kind: Kind) -> Bytes {
        codec::encode_repair(&RepairMessage {
            recovery_epoch: self.recovery_epoch(),
            kind: Some(kind),
        })
    }

    pub(in crate::group) fn receive_repair(&mut self, message: RepairMessage) {
        // A forced recovery can give an index and a term to a second entry.
        match message
            .kind
            .filter(|_| message.recovery_epoch == self.recovery_epoch())
        {
            Some(Kind::Request(request)) => {
                if self.leader() == Some(request.from) && request.from != self.node {
                    self.forget_leader();
                }
                self.peers.requests.insert(request.from, request);
            }
            Some(Kind::Answer(answer)) if answer.nonce == self.peers.nonce => {
                self.peers.answers.insert(answer.from, answer);
                self.resume_if_best();
            }
            Some(Kind::Answer(_)) | None => {}
        }
    }

    pub(super) fn answer_requests(
        &mut self,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        if std::mem::take(&mut self.peers.is_survey_due) {
            self.ask_peers(RepairRequest::default(), out);
        }
        while let Some((to, request)) = self.peers.requests.pop_first() {
            let answer = self.answer(&request)?;
            out.push(Effect::Send {
                to,
                message: self.encode(Kind::Answer(answer)),
            });
        }
        Ok(())
    }

    fn answer(&mut self, request: &RepairRequest) -> Result<RepairAnswer, Error> {
        let mut answer = RepairAnswer::default();
        let mut bytes = 0;
        for wanted in &request.entries {
            if bytes >= STEP_BYTES {
                break;
            }
            let index = wanted.index;
            match self.raw.mut_store().entry(index) {
                Ok(Some(entry)) if entry.term == wanted.term => {
                    bytes += entry.data.len();
                    answer.entries.push(entry.into());
                    continue;
                }
                Ok(_) => {}
                Err(error @ log::Error::Corrupt { .. }) => {
                    self.damage = Some(error.into());
                    let Ok(remains) = self.remains(index) else {
                        continue;
                    };
                    if let Some(Remains { entry, holes }) = remains {
                        bytes += entry.data.len();
                        let holes = holes
                            .into_iter()
                            .map(|hole| log::body_position(index, hole))
                            .collect();
                        answer.remains.push(wire::EntryRemains {
                            entry: Some(entry.into()),
                            holes,
                        });
                    }
                }
                Err(log::Error::Unreadable { .. }) => continue,
                Err(error) => return Err(error.into()),
            }
            answer.absent.push(index);
            answer
                .freed
                .extend((index <= self.applied && !self.machine.is_live(index)).then_some(index));
        }
        let log = self.summary();
        if request.snapshot_from == self.node && !log.lacks_machine {
            answer.chunk = Some(self.chunk(request, &log));
        }
        Ok(RepairAnswer {
            from: self.node,
            nonce: request.nonce,
            log: Some(log),
            ..answer
        })
    }

    pub(super) fn remains(&self, index: u64) -> Result<Option<Remains>, log::Error> {
        let view = self.raw.store();
        view.store()
            .remains(self.group, view.state.generation, index)
    }

    /// The requested chunk of the snapshot on offer, or the first one if the request is for another
    /// snapshot.
    fn chunk(&mut self, request: &RepairRequest, log: &LogSummary) -> RepairChunk {
        // Machines that have applied the same entries have the same snapshot.
        let offer = self
            .peers
            .offer
            .get_or_insert_with(|| Box::new((self.machine.snapshot(), log.clone())));
        let (chunks, log) = &**offer;
        let number = if request.offer == log.applied {
            request.chunk
        } else {
            0
        };
        let is_last = number as usize + 1 >= chunks.len();
        let data = chunks.get(number as usize).cloned().unwrap_or_default();
        let chunk = RepairChunk {
            offer: log.applied,
            number,
            data,
            log: is_last.then(|| log.clone()),
        };
        self.peers.offer.take_if(|_| is_last);
        chunk
    }

    fn summary(&self) -> LogSummary {
        let view = self.raw.store();
        let lacks_machine = self
            .repair
            .as_ref()
            .is_some_and(|repair| repair.lacks_machine);
        LogSummary {
            terms: view.state.terms.clone(),
            last_index: view.stored_last(),
            applied: self.applied,
            voters: self.members.clone(),
            learners: self.learners.clone(),
            may_have_lost_log: self.may_have_lost_log(),
            is_whole: !self.may_have_lost_log() && !self.lacks_promised_entries() && !lacks_machine,
            lacks_machine,
            is_repairing: self.is_repairing(),
            lost: Vec::new(),
        }
    }

    /// Called for each tick in the log-loss state, with the number of those.
    pub(in crate::group) fn tick_survey(&mut self, ticks: u64) {
        if self.raw.store().state.is_salvaged && ticks.is_multiple_of(RETRY_TICKS) {
            self.forget_answers();
            self.peers.survey();
        }
    }

    /// Takes the vote back if this is the next salvaged replica that the group needs for a
    /// majority.
    fn resume_if_best(&mut self) {
        if !self.raw.store().state.is_salvaged
            || self.is_repairing()
            || !self.members.contains(&self.node)
        {
            return;
        }
        let others = self.members.iter().filter(|member| **member != self.node);
        let logs =
            others.map(|member| Some((*member, self.peers.answers.get(member)?.log.as_ref()?)));
        let Some(logs) = logs.collect::<Option<Vec<_>>>() else {
            return;
        };
        let own = (end_of(&self.summary()), self.node);
        let voting = logs
            .iter()
            .filter(|(_, log)| !log.may_have_lost_log)
            .count();
        let ends = logs
            .iter()
            .filter(|(_, log)| !log.may_have_lost_log)
            .map(|(_, log)| end_of(log));
        let best_end = ends.fold(own.0, Ord::max);
        // A peer that has applied its own removal never takes its vote back. It is not needed if a
        // voter has all it has.
        let stands_aside =
            |peer: &NodeId, log: &LogSummary| !log.voters.contains(peer) && end_of(log) <= best_end;
        let is_best = logs.iter().all(|(peer, log)| {
            !log.may_have_lost_log || (end_of(log), *peer) < own || stands_aside(peer, log)
        });
        // While a leader extends the logs, their order is not stable.
        let is_stable =
            self.leader().is_none() || logs.iter().all(|(_, log)| log.applied <= self.applied);
        // A pair needs none of this while one of the two has its vote.
        let is_needed = 2 * voting <= self.members.len() && logs.len() > voting.min(1);
        if is_needed && is_best && is_stable {
            tracing::error!(
                group = self.group,
                "most replicas have an old or damaged log: the group goes on with the most \
                 complete one, and what none of them has is lost"
            );
            self.clear_log_loss();
        }
    }
}
