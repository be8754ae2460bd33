//! Makes backups during the faults, with the tool's real decisions, and checks their promise: a
//! message that was confirmed before a backup began, and not settled before its backup snapshots
//! were open, is in it, and in its order.
//!
//! Steps and answers are lost, repeated and late. Some backups are read very slowly, and some are
//! abandoned.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::oneshot::{self, Receiver, error::TryRecvError};
use warren_cluster::{GroupId, NodeId};
use warren_directory::directory::Inbound;
use warren_machines::backup::{
    Action, Backup, Error, Outcome, QUEUES_PER_STEP_MAX, RENEW_INTERVAL_MS, Reply,
    SNAPSHOT_IDLE_TIMEOUT_MS, SNAPSHOTS_PER_QUEUE_MAX, Step, StepRequest, StepResult,
};
use warren_machines::metadata;
use warren_model::message;
use warren_proto::backup::{Message, Part, Record, record::Kind};

use super::{Event, World};
use crate::checker::{MessageId, name};
use crate::client::STREAM;
use crate::devices::Stored;
use crate::mutation::Mutation;
use crate::random::Random;

pub(crate) struct Backups {
    random: Random,
    tool: Option<Tool>,
    files: Vec<File>,
    /// A step that arrives again, much later.
    late: Option<StepRequest>,
    has_abandoned: bool,
    /// When each queue last had no room for another snapshot.
    full_ms: BTreeMap<GroupId, u64>,
}

struct Tool {
    core: Backup,
    file: File,
    wait: Option<Wait>,
    renewed_ms: u64,
    /// Until then the output takes nothing.
    blocked_until_ms: u64,
    /// The node that has read the last part.
    reader: NodeId,
}

enum Wait {
    Answers(StepRequest, Vec<Receiver<(StepResult, Bytes)>>),
    /// For a node's metadata to be current: to find the deleted queues of a step, or else for a
    /// listing.
    Metadata(NodeId, Receiver<metadata::Outcome>, Option<StepRequest>),
}

#[derive(Default)]
struct File {
    /// The messages that were confirmed at the start, with their publishers' connections.
    confirmed: BTreeMap<MessageId, u64>,
    /// Those that were settled when all snapshots were open.
    settled: BTreeSet<MessageId>,
    /// What the MQTT store had at the start.
    stored: Stored,
    names: BTreeMap<GroupId, String>,
    /// The numbers in the header, without the queues that were deleted since.
    counts: BTreeMap<GroupId, u64>,
    messages: BTreeMap<GroupId, Vec<Message>>,
}

impl World {
    /// Adds backups to one seed in three.
    pub(super) fn with_backups(mut self, seed: u64) -> Self {
        let mut random = Random::new(seed, 510);
        let is_drawn = random.below(3) == 0 || crate::number("SIMULATION_BACKUPS").is_some();
        let is_needed = |bug| {
            matches!(
                bug,
                Mutation::ClosesEarly | Mutation::ResumesTooFar | Mutation::NeverRenews
            )
        };
        if self.mutation.map_or(is_drawn, is_needed) {
            self.backups = Some(Box::new(Backups {
                random,
                tool: None,
                files: Vec::new(),
                late: None,
                has_abandoned: false,
                full_ms: BTreeMap::new(),
            }));
            self.after(1_000_000, Event::Backup);
        }
        self
    }

    pub(super) fn back_up(&mut self) {
        let Some(mut backups) = self.backups.take() else {
            return;
        };
        if let Some(tool) = backups.tool.take() {
            backups.tool = self.run_tool(tool, &mut backups);
        } else if self.assembled && !self.healed {
            let confirmed = self
                .checker
                .all_confirmed()
                .map(|(id, connection, _)| (id, connection))
                .collect();
            let part_bytes =
                *backups.random.pick(&[2, 10, 100]) * (200 + self.options.body_max as usize);
            let core = Backup::new(
                self.now_us,
                part_bytes,
                *backups.random.pick(&[1, 2, QUEUES_PER_STEP_MAX]),
            );
            backups.late = None;
            let file = File {
                confirmed,
                stored: self.stored_for_devices(),
                ..File::default()
            };
            backups.tool = Some(Tool {
                core,
                file,
                wait: None,
                renewed_ms: 0,
                blocked_until_ms: 0,
                reader: NodeId::NONE,
            });
        }
        self.after(backups.random.from(1_000, 60_000), Event::Backup);
        self.backups = Some(backups);
    }

    /// Returns the tool unless it has ended.
    fn run_tool(&mut self, mut tool: Tool, backups: &mut Backups) -> Option<Tool> {
        let now_ms = self.now_ms();
        let random = &mut backups.random;
        if now_ms >= tool.renewed_ms + RENEW_INTERVAL_MS
            && self.mutation != Some(Mutation::NeverRenews)
        {
            tool.renewed_ms = now_ms;
            self.send_step(&tool.core.request_for_all_nodes(Step::Renew), random);
        }
        if now_ms < tool.blocked_until_ms {
            return Some(tool);
        }
        if !self.healed && random.chance(10) && !std::mem::replace(&mut backups.has_abandoned, true)
        {
            return None;
        }
        if let Some(late) = backups
            .late
            .take_if(|_| !self.healed && random.chance(1_000))
        {
            self.send_step(&late, random);
        }
        if let Err(error) = self.take_reply(&mut tool, random) {
            // Late and lost steps leave snapshots behind, which stay until their backup has ended.
            let was_full = |group| {
                backups
                    .full_ms
                    .get(&group)
                    .is_some_and(|full_ms| now_ms < full_ms + RENEW_INTERVAL_MS)
            };
            let is_crowded_out = matches!(error, Error::Stalled(group) if was_full(group));
            let is_spoiled = self
                .checker
                .destroyed
                .as_ref()
                .is_some_and(|entry| error == Error::SnapshotLost(entry.group));
            // Otherwise only the loss of a majority can take a snapshot or a queue away.
            if !self.options.recovers && !self.options.shrinks && !is_crowded_out && !is_spoiled {
                self.checker.fail(format!("a backup has failed: {error:?}"));
            }
            return None;
        }
        if tool.wait.is_some() {
            return Some(tool);
        }
        match tool.core.next_action() {
            Action::ListQueues => tool.wait = self.await_metadata(None, random),
            Action::SendStep(mut ask) => {
                if let Step::Read { from, .. } = &mut ask.step
                    && self.mutation == Some(Mutation::ResumesTooFar)
                {
                    from.messages += u64::from(from.messages > 0 && ask.node != Some(tool.reader));
                }
                let is_full = |group| {
                    self.replicas(group).any(|it| {
                        it.core().machine().base().backup_ids().count() == SNAPSHOTS_PER_QUEUE_MAX
                    })
                };
                backups.full_ms.extend(
                    ask.groups
                        .iter()
                        .filter(|group| is_full(**group))
                        .map(|group| (*group, now_ms)),
                );
                let answers = self.send_step(&ask, random);
                if ask.step == Step::Open && self.mutation == Some(Mutation::ClosesEarly) {
                    self.send_step(&tool.core.request_for_all_nodes(Step::Close), random);
                }
                backups.late.get_or_insert_with(|| ask.clone());
                tool.wait = Some(Wait::Answers(ask, answers));
            }
            Action::WriteHeader(counts) => {
                tool.file.counts = counts.into_iter().collect();
                if !self.healed && random.chance(100) {
                    tool.blocked_until_ms = now_ms + SNAPSHOT_IDLE_TIMEOUT_MS + RENEW_INTERVAL_MS;
                }
            }
            Action::WriteEndMarker => {
                backups.files.push(tool.file);
                return None;
            }
        }
        Some(tool)
    }

    /// Passes what has arrived to the core. Later answers are lost.
    fn take_reply(&mut self, tool: &mut Tool, random: &mut Random) -> Result<(), Error> {
        match tool.wait.take() {
            Some(Wait::Answers(ask, mut answers)) => {
                let (answers, parts): (_, Vec<_>) = answers
                    .iter_mut()
                    .filter_map(|it| it.try_recv().ok())
                    .unzip();
                let reply = Reply {
                    answers,
                    deleted: Vec::new(),
                };
                self.say(|| format!("backup: {ask:?}: {:?}", reply.answers));
                if ask.step == Step::Open {
                    let settled = self
                        .checker
                        .all_confirmed()
                        .filter(|(.., is_settled)| *is_settled);
                    tool.file.settled = settled.map(|(id, ..)| id).collect();
                }
                match tool.core.on_reply(&ask, &reply, self.now_ms())? {
                    Outcome::WritePart { group, is_first } => {
                        let Ok(Record {
                            kind: Some(Kind::Part(part)),
                        }) = Record::decode(&*parts[0])
                        else {
                            panic!("no part")
                        };
                        tool.file
                            .messages
                            .entry(group)
                            .or_default()
                            .extend(part.messages);
                        self.summary.resumed_reads +=
                            u64::from(!is_first && tool.reader != reply.answers[0].node);
                        tool.reader = reply.answers[0].node;
                    }
                    Outcome::TryAnotherNode => tool.wait = self.await_metadata(Some(ask), random),
                    Outcome::Progress | Outcome::Waiting => {}
                }
            }
            Some(Wait::Metadata(id, mut outcome, ask)) => {
                let process = self.nodes[&id]
                    .process
                    .as_ref()
                    .filter(|process| process.is_up_to_date());
                match (
                    outcome.try_recv(),
                    process.map(|process| process.catalog()),
                    ask,
                ) {
                    (Err(TryRecvError::Empty), _, ask) if !random.chance(200) => {
                        tool.wait = Some(Wait::Metadata(id, outcome, ask))
                    }
                    (Ok(_), Some(catalog), None) => {
                        let durable = catalog.all_queues().filter(|queue| queue.durable);
                        tool.file.names = durable
                            .map(|queue| (queue.group, queue.name.to_string()))
                            .collect();
                        tool.core
                            .on_queues_listed(tool.file.names.keys().copied().collect());
                    }
                    (Ok(_), Some(catalog), Some(ask)) => {
                        let mut deleted = ask.groups.clone();
                        deleted.retain(|group| catalog.queue_by_group(*group).is_none());
                        tool.file.counts.retain(|group, _| !deleted.contains(group));
                        tool.core.on_reply(
                            &ask,
                            &Reply {
                                answers: Vec::new(),
                                deleted,
                            },
                            self.now_ms(),
                        )?;
                    }
                    _ => {}
                }
            }
            None => {}
        }
        Ok(())
    }

    fn await_metadata(&mut self, ask: Option<StepRequest>, random: &mut Random) -> Option<Wait> {
        let id = Some(*random.pick(&self.members)).filter(|id| self.serves_tool(*id))?;
        let outcome = self.nodes[&id]
            .process
            .as_ref()?
            .client
            .submit_with_receiver(metadata::Change::NoOp);
        self.after_step(id, Ok(()));
        Some(Wait::Metadata(id, outcome, ask))
    }

    fn serves_tool(&self, id: NodeId) -> bool {
        self.nodes[&id].frozen_until_us <= self.now_us && !self.is_foreign(id)
    }

    fn send_step(
        &mut self,
        ask: &StepRequest,
        random: &mut Random,
    ) -> Vec<Receiver<(StepResult, Bytes)>> {
        let mut answers = Vec::new();
        // This bug shows only if the snapshots open at different times.
        let lost = if ask.step == Step::Open && self.mutation == Some(Mutation::ClosesEarly) {
            6_000
        } else {
            1_000
        };
        for id in ask.node.map_or_else(|| self.members.clone(), |id| vec![id]) {
            let Some(process) = self.nodes[&id]
                .process
                .as_ref()
                .filter(|_| self.serves_tool(id))
            else {
                continue;
            };
            process
                .inbox
                .directory
                .renew_backup_lease(ask.backup, self.nodes[&id].wall_ms(self.now_us));
            // A snapshot that is not released takes the room of later ones, so the faults alone
            // lose those steps.
            let groups = ask
                .groups
                .iter()
                .filter(|_| ask.step == Step::Release || !random.chance(lost));
            for mailbox in groups.filter_map(|group| process.inbox.directory.group_mailbox(*group))
            {
                let (answer, answered) = oneshot::channel();
                mailbox.force_send(Inbound::Backup {
                    id: ask.backup,
                    step: ask.step,
                    answer,
                });
                answers.push(answered);
            }
            self.after_step(id, Ok(()));
        }
        answers
    }

    /// Describes a backup that has not ended, or a snapshot that is not released.
    pub(crate) fn backup_unrest(&self) -> String {
        let mut replicas = self
            .nodes
            .values()
            .flat_map(|node| &node.process)
            .flat_map(|process| process.replicas());
        match replicas.find(|(_, replica)| {
            replica
                .core()
                .machine()
                .base()
                .backup_ids()
                .next()
                .is_some()
        }) {
            _ if self
                .backups
                .as_ref()
                .is_some_and(|backups| backups.tool.is_some()) =>
            {
                "a backup runs; ".to_owned()
            }
            Some((group, _)) => format!("group {group} keeps a snapshot; "),
            None => String::new(),
        }
    }

    /// Runs at the end, when it is known which messages the queues were allowed to drop.
    pub(crate) fn check_backups(&mut self) {
        for file in self
            .backups
            .take()
            .into_iter()
            .flat_map(|backups| backups.files)
        {
            self.summary.backups += 1;
            if let Err(text) = self.check_file(&file) {
                self.checker.fail(format!("a backup {text}"));
            }
        }
    }

    fn check_file(&self, file: &File) -> Result<(), String> {
        let mut queued = BTreeSet::new();
        let mut streamed = BTreeSet::new();
        for (group, count) in &file.counts {
            let queue = &file.names[group];
            let messages = file.messages.get(group).map_or(&[][..], Vec::as_slice);
            let found = Part {
                messages: messages.to_vec(),
                ..Part::default()
            }
            .message_count();
            if found != *count {
                return Err(format!(
                    "has {found} messages of {queue}, and its header says {count}"
                ));
            }
            if queue.contains("mqtt") {
                continue;
            }
            let mut last = BTreeMap::new();
            let records = messages
                .iter()
                .filter_map(|message| Some((message.state.as_ref()?, &message.payload)));
            let singles = records
                .filter(|(state, _)| state.message_count() > 0)
                .flat_map(|(state, payload)| {
                    message::bundle::unbundle_messages(payload.clone(), 0, usize::MAX).map(
                        move |single| (state, u64::from(single.index_in_bundle), single.payload),
                    )
                });
            for ((state, nth, payload), offset) in singles.zip(0..) {
                let id = message::Message::read(&payload)
                    .ok()
                    .and_then(|read| name(&read.body(&payload)));
                let id = id.ok_or("has a message that nobody published")?;
                if queue == STREAM && state.offset + nth != offset {
                    return Err(format!(
                        "has offset {} of the stream at {offset}",
                        state.offset + nth
                    ));
                }
                if queue == STREAM {
                    &mut streamed
                } else {
                    &mut queued
                }
                .insert(id);
                if (queue == STREAM || queue.starts_with("queue-") && state.reason == 0)
                    && let Some(connection) = file
                        .confirmed
                        .get(&id)
                        .filter(|_| !self.checker.is_pardoned(id))
                    && last.insert((id.queue, id.publisher, connection), id.number)
                        >= Some(id.number)
                {
                    return Err(format!("has {id:?} twice or out of order in {queue}"));
                }
            }
        }
        let stores = file
            .messages
            .iter()
            .filter(|(group, _)| file.names[group] == "amq.mqtt.store");
        if !self.has_recovered {
            file.stored
                .check(stores.flat_map(|(_, messages)| messages))?;
        }
        let mut dropped = self.checker.dropped.clone();
        for id in file
            .confirmed
            .keys()
            .filter(|id| !self.checker.is_pardoned(**id))
        {
            if self.options.stream && !streamed.contains(id) && !self.checker.may_lack(id, true) {
                return Err(format!("lacks {id:?} of the stream"));
            }
            let queue = &self.options.queues[id.queue];
            if !queue.deleted
                && !queued.contains(id)
                && !file.settled.contains(id)
                && !self.checker.may_lack(id, false)
            {
                let allowed = dropped.entry(id.queue).or_default();
                *allowed = allowed
                    .checked_sub(1)
                    .ok_or_else(|| format!("lacks {id:?}"))?;
            }
        }
        Ok(())
    }
}
