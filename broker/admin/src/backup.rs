//! Makes a backup while clients go on: the definitions, and the messages of every durable queue, read from its leader.
//!
//! ```text
//!   all leaders open their cuts ──▶ all close them ──▶ header ──▶ each queue in parts ──▶ end mark
//! ```
//!
//! No cut is closed before all are open. So there is a moment at which every cut takes in what arrives, and a message
//! that moves from one queue to another is in one cut or in both. A cut ends with its leader's term.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use warren_admin_api::{BACKUP_AGAIN, status};
use warren_cluster::NodeId;
use warren_cluster::transport::AdminAnswer;
use warren_core::metadata::{Catalog, Kind, Purpose, Queue};
use warren_proto::backup::{self, End, Header, Record, Role, record};
use warren_proto::node::{AdminForward, node_message};
use warren_runtime::clock::now_ms;
use warren_runtime::directory::{BACKUP_LEASE_MS, BackupAnswer, BackupStep, Inbound};

use super::definitions::export;
use super::local::Question;
use super::{Failure, Inner, NODES_TIMEOUT, Rows, json};

mod restore;

/// How long a queue may take for one step. It covers an election, and ends before the tool's default timeout.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// How often the leases are renewed, and the disks are checked.
const RENEW_INTERVAL: Duration = Duration::from_millis(BACKUP_LEASE_MS / 10);
/// The pause before a question is repeated, about as long as a commit on a slow disk.
const PAUSE: Duration = Duration::from_millis(50);

/// Queues by their groups.
type Queues = BTreeMap<u64, Arc<Queue>>;

/// A backup in progress.
struct Backup<'a> {
    inner: &'a Inner,
    id: u64,
    vhost: Option<&'a str>,
    /// The groups whose leaders may have a cut.
    held: Mutex<BTreeSet<u64>>,
}

/// A queue whose cut is closed.
struct Closed {
    queue: Arc<Queue>,
    leader: NodeId,
    messages: u64,
}

impl Inner {
    /// Sends the records of a backup to the tool.
    pub(super) async fn backup(&self, vhost: Option<String>, tool: &AdminAnswer) -> Rows {
        if let Some(vhost) = &vhost {
            self.known_vhost(vhost)?;
        }
        // Until then the definitions may be incomplete.
        if !self.directory.is_up_to_date() {
            return Err(Failure::new(status::TEMPORARY, "the node is waiting for its cluster"));
        }
        let backup = Backup { inner: self, id: rand::random(), vhost: vhost.as_deref(), held: Mutex::default() };
        let copied = tokio::select! {
            biased;
            failure = backup.keep_cuts() => Err(failure),
            copied = backup.copy(tool) => copied,
        };
        let held = backup.held().iter().copied().collect();
        backup.ask_all(BackupStep::Release, held).await;
        copied.map(|()| Vec::new())
    }

    /// Passes a step to the local replicas. Returns a row for each that leads, and the record that was read.
    pub(super) async fn back_up_here(&self, id: u64, step: BackupStep, groups: &[u64]) -> (Vec<String>, Bytes) {
        let asked = groups.iter().filter_map(|group| {
            let (answer, answered) = oneshot::channel();
            // The mailbox bound can be ignored: a backup waits for the answer before its next step.
            self.directory.mailbox(*group)?.force_send(Inbound::Backup { id, step, answer });
            Some((*group, answered))
        });
        let deadline = Instant::now() + STEP_TIMEOUT;
        let (mut rows, mut record) = (Vec::new(), Bytes::new());
        for (group, answered) in asked.collect::<Vec<_>>() {
            if let Ok(Ok((answer, data))) = timeout_at(deadline, answered).await {
                rows.push(json(&(group, answer)));
                record = data;
            }
        }
        (rows, record)
    }

    /// Asks one node until it answers. Returns `None` if it goes down or takes too long.
    async fn ask_node(&self, node: NodeId, question: &Question) -> Option<(Vec<String>, Bytes)> {
        if node == self.directory.node() {
            return Some(self.answer_with_data(question).await);
        }
        let (request, mut answers) = self.begin_round();
        let deadline = Instant::now() + STEP_TIMEOUT;
        while Instant::now() < deadline && self.running().contains(&node) {
            let call = json(question);
            let forward = node_message::Kind::AdminForward(AdminForward { request, call });
            let is_sent = self.directory.tell(node, forward);
            if let Ok(answer) = timeout(if is_sent { NODES_TIMEOUT } else { PAUSE }, answers.recv()).await {
                return answer.map(|(_, answer)| (answer.rows, answer.data));
            }
        }
        None
    }
}

impl Backup<'_> {
    async fn copy(&self, tool: &AdminAnswer) -> Result<(), Failure> {
        let time_ms = now_ms();
        self.open(&self.inner.view.catalog()).await?;
        // Messages may have moved into queues that were declared during the first round.
        let catalog = self.inner.view.catalog();
        let queues = self.open(&catalog).await?;
        let mut cuts = self.round(BackupStep::Close, queues).await?;
        cuts.sort_by_key(|cut| role(&cut.queue));
        let empty = cuts.iter().filter(|cut| cut.messages == 0);
        self.release(empty.map(|cut| cut.queue.group).collect()).await;

        let mut definitions = export::for_backup(&catalog, &self.inner.info.cluster);
        if let Some(vhost) = self.vhost {
            keep_vhost(&mut definitions, vhost);
        }
        let listed = cuts.iter().map(|cut| backup::Queue { messages: cut.messages, ..listed(&cut.queue) });
        let header = Header { time_ms, definitions: definitions.to_string(), queues: listed.collect() };
        send(tool, encode(record::Kind::Header(header))).await?;
        for (cut, position) in cuts.iter().zip(0..) {
            if cut.messages > 0 {
                send(tool, encode(record::Kind::Queue(position))).await?;
                self.copy_queue(cut, tool).await?;
            }
        }
        send(tool, encode(record::Kind::End(End {}))).await
    }

    /// The first round, for the queues of `catalog` that have not had it yet. Returns all its queues.
    async fn open(&self, catalog: &Catalog) -> Result<Queues, Failure> {
        let is_wanted = |queue: &&Arc<Queue>| queue.durable && self.vhost.is_none_or(|vhost| *queue.vhost == *vhost);
        let queues = catalog.all_queues().filter(is_wanted);
        let queues: Queues = queues.map(|queue| (queue.group, queue.clone())).collect();
        let mut new = queues.clone();
        new.retain(|group, _| self.held().insert(*group));
        self.round(BackupStep::Open, new).await?;
        Ok(queues)
    }

    /// Repeats a step until each queue has done it or was deleted.
    async fn round(&self, step: BackupStep, mut waiting: Queues) -> Result<Vec<Closed>, Failure> {
        let mut deadline = Instant::now() + STEP_TIMEOUT;
        let mut done = Vec::new();
        loop {
            for (leader, group, answer) in self.ask_all(step, waiting.keys().copied().collect()).await {
                match answer {
                    BackupAnswer::Done { messages_left } => done.extend(waiting.remove(&group).map(|queue| {
                        deadline = Instant::now() + STEP_TIMEOUT;
                        Closed { queue, leader, messages: messages_left }
                    })),
                    BackupAnswer::Waiting => {}
                    failed => self.fail_unless_deleted(group, failed).await?,
                }
            }
            waiting.retain(|group, _| self.inner.view.queue_by_group(*group).is_some());
            let Some(queue) = waiting.values().next() else {
                return Ok(done);
            };
            if Instant::now() >= deadline {
                let text = format!("{} has no leader that reaches its majority", label(&listed(queue)));
                return Err(Failure::new(status::TEMPORARY, text));
            }
            sleep(PAUSE).await;
        }
    }

    async fn copy_queue(&self, cut: &Closed, tool: &AdminAnswer) -> Result<(), Failure> {
        let group = cut.queue.group;
        for part in 0.. {
            let answer = self.ask_leader(cut, BackupStep::Read { part }).await;
            match answer.unwrap_or((BackupAnswer::Lost, Bytes::new())) {
                (BackupAnswer::Done { messages_left: 0 }, record) => {
                    self.held().remove(&group);
                    self.ask_leader(cut, BackupStep::Release).await;
                    return send(tool, record).await;
                }
                (BackupAnswer::Done { .. }, record) => send(tool, record).await?,
                (failed, _) => return self.fail_unless_deleted(group, failed).await,
            }
        }
        Ok(())
    }

    /// Renews the leases until the backup cannot go on.
    async fn keep_cuts(&self) -> Failure {
        loop {
            // The cuts keep settled messages on the disks.
            if let Some((node, _)) = self.inner.alarms.nodes().iter().find(|(_, alarms)| alarms.disk) {
                let text = format!("node {} has a disk alarm", self.inner.name_of(*node));
                return Failure::new(status::TEMPORARY, text);
            }
            sleep(RENEW_INTERVAL).await;
            let held = self.held().iter().copied().collect();
            self.ask_all(BackupStep::Renew, held).await;
        }
    }

    async fn release(&self, groups: Vec<u64>) {
        for group in &groups {
            self.held().remove(group);
        }
        self.ask_all(BackupStep::Release, groups).await;
    }

    async fn ask_leader(&self, cut: &Closed, step: BackupStep) -> Option<(BackupAnswer, Bytes)> {
        let (id, groups) = (self.id, vec![cut.queue.group]);
        let question = Question::Backup { id, step, groups };
        let (rows, record) = self.inner.ask_node(cut.leader, &question).await?;
        let (_, answer): (u64, BackupAnswer) = serde_json::from_str(rows.first()?).ok()?;
        Some((answer, record))
    }

    /// The answers of the groups' leaders, each with its node and group.
    async fn ask_all(&self, step: BackupStep, groups: Vec<u64>) -> Vec<(NodeId, u64, BackupAnswer)> {
        if groups.is_empty() {
            return Vec::new();
        }
        let id = self.id;
        let mut answers = Vec::new();
        for (node, rows) in self.inner.ask_all(Question::Backup { id, step, groups }).await {
            let rows = rows.iter().filter_map(|row| serde_json::from_str(row).ok());
            answers.extend(rows.map(|(group, answer)| (node, group, answer)));
        }
        answers
    }

    /// Fails the backup because of a leader's answer. A queue that was deleted meanwhile need not be copied.
    async fn fail_unless_deleted(&self, group: u64, answer: BackupAnswer) -> Result<(), Failure> {
        // The leader's node may have learned of the deletion before this one.
        sleep(4 * PAUSE).await;
        let Some(queue) = self.inner.view.queue_by_group(group) else {
            return Ok(());
        };
        let queue = label(&listed(&queue));
        Err(match answer {
            BackupAnswer::Taken => Failure::new(status::TEMPORARY, format!("another backup is copying {queue}")),
            BackupAnswer::Unreadable => Failure::new(status::SOFTWARE, format!("the log of {queue} lacks a message")),
            _ => Failure::new(
                status::TEMPORARY,
                format!("the leader of {queue} changed before it was copied: {BACKUP_AGAIN}"),
            ),
        })
    }

    fn held(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn encode(kind: record::Kind) -> Bytes {
    Record { kind: Some(kind) }.encode_to_vec().into()
}

async fn send(tool: &AdminAnswer, record: Bytes) -> Result<(), Failure> {
    tool.send_data(record).await.map_err(|_| tool_is_gone())
}

fn tool_is_gone() -> Failure {
    Failure::new(status::UNAVAILABLE, "the tool has disconnected")
}

fn role(queue: &Queue) -> Role {
    match queue.purpose {
        Purpose::Clients if queue.kind == Kind::Stream => Role::Stream,
        Purpose::Clients => Role::Queue,
        Purpose::Delays => Role::Delays,
        Purpose::History => Role::History,
    }
}

/// The queue as a backup's header lists it, without its number of messages.
fn listed(queue: &Queue) -> backup::Queue {
    backup::Queue {
        vhost: queue.vhost.to_string(),
        name: queue.name.to_string(),
        role: role(queue).into(),
        messages: 0,
    }
}

/// Names a queue for the operator.
fn label(queue: &backup::Queue) -> String {
    let what = match queue.role() {
        Role::Stream => "stream",
        Role::Queue => "queue",
        Role::Delays => "delayed exchange",
        Role::History => "history exchange",
    };
    format!("{what} '{}' in vhost '{}'", queue.name, queue.vhost)
}

/// Removes from a cluster's definitions all that does not belong to `vhost`, which includes the users.
fn keep_vhost(definitions: &mut Value, vhost: &str) {
    keep(definitions, |section, entry| entry[if section == "vhosts" { "name" } else { "vhost" }] == vhost);
}

/// Keeps the entries of the definitions for which `is_wanted` returns true. It gets the name of the entry's section.
fn keep(definitions: &mut Value, is_wanted: impl Fn(&str, &Value) -> bool) {
    for (section, entries) in definitions.as_object_mut().into_iter().flatten() {
        if let Value::Array(entries) = entries {
            entries.retain(|entry| is_wanted(section, entry));
        }
    }
}
