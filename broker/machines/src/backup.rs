//! Decides the steps of a backup. It runs in the tool, and each queue's backup snapshot is
//! replicated, so it depends on no single node.
//!
//! ```text
//!   list the queues ──▶ open their snapshots ──▶ close all ──▶ header ──▶ read each in parts, release it
//!          ▲─────── until none is new ──┘
//! ```
//!
//! No snapshot is closed before all are open. So there is a moment at which every snapshot takes in
//! what arrives, and a message that moves from one queue to another is in one snapshot or in both.
//!
//! Every step may be lost, repeated or late. Leaders answer with committed state, so a deposed one
//! is only outdated.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

/// A leader releases a snapshot this long after the last step that its node has seen, because the
/// tool must have ended.
pub const IDLE_TIMEOUT_MS: u64 = 30_000;
/// How often the tool renews the snapshots. It has time to try several nodes.
pub const RENEW_MS: u64 = IDLE_TIMEOUT_MS / 10;
/// A backup or a restore fails after this time without progress. By then abandoned snapshots have
/// made room.
pub const PATIENCE_MS: u64 = IDLE_TIMEOUT_MS + 3 * RENEW_MS;
/// The most snapshots of one queue. Each adds to the queue's Raft snapshots, but a backup should
/// not wait for an abandoned one.
pub const BACKUPS_MAX: usize = 4;
/// How many queues one step is for. Each is woken by it, and other clients wait behind them.
pub const WIDTH: usize = 256;
/// Clients that keep declaring queues must not hold a backup up. To escape it, a message would have
/// to pass through a new queue after each of these listings.
const LISTINGS_MAX: u32 = 4;

/// What a backup asks of a queue's leader. Every step renews all snapshots on the nodes that it
/// reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    Open,
    Close,
    /// Read a part of about this size.
    Read {
        from: Position,
        bytes: usize,
    },
    Renew,
    Release,
}

/// A place in a snapshot. It means the same on every replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// How many messages precede it.
    pub messages: u64,
    /// In a stream, unless it is the start: the log entry that follows.
    pub index: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupState {
    /// The index of the entry that has opened the snapshot. A late step can open another one after
    /// this one has expired.
    pub opened: u64,
    /// `None` while the snapshot is open.
    pub messages: Option<u64>,
}

/// A step for the leaders of some queues.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ask {
    pub backup: u64,
    pub step: Step,
    pub groups: Vec<u64>,
    /// The only node to ask; `None`: all.
    pub node: Option<u64>,
}

/// A leader's answer to a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepResult {
    pub group: u64,
    pub node: u64,
    /// The index of the last entry that it has applied.
    pub applied: u64,
    pub snapshot: Option<BackupState>,
    /// Whether the requested part comes with the answer, and where the next one begins, if there is
    /// one.
    pub has_part: bool,
    pub next: Option<Position>,
}

/// What came back for an [`Ask`]. It may be nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    pub answers: Vec<StepResult>,
    /// The groups whose queues are certainly deleted.
    pub deleted: Vec<u64>,
}

/// What the tool has to do next.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Read the current metadata, and call [`Backup::listed`].
    List,
    /// Ask, and call [`Backup::replied`].
    Ask(Ask),
    /// Write the header with the last listing's definitions, and these groups and their numbers of
    /// messages.
    Header(Vec<(u64, u64)>),
    /// Write the end mark.
    End,
}

/// What a reply has brought.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Progress,
    /// Its part must be written.
    Part {
        group: u64,
        is_first: bool,
    },
    /// Nothing: the tool pauses.
    Waiting,
    /// Nothing for a while: the tool tries another node, because this one may be cut off.
    Stuck,
}

/// Why a backup fails, with the queue's group. The texts follow the queue's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Another attempt can succeed at once.
    #[error("has given up its part of the backup: it has lost messages, or has not heard of the backup for {} s", IDLE_TIMEOUT_MS / 1_000)]
    SnapshotLost(u64),
    #[error("has had no working leader for {} s, too many other backups are copying it, or it was deleted and cannot hand on its dead letters (see list_ended_queues)", PATIENCE_MS / 1_000)]
    Stalled(u64),
}

/// A backup in progress.
#[derive(Debug, Default)]
pub struct Backup {
    id: u64,
    part_bytes: usize,
    width: usize,
    phase: Phase,
    listings: u32,
    /// The queues that are neither copied nor deleted, by their groups.
    queues: BTreeMap<u64, Queue>,
    /// The groups in the order of the file, and the position in the first.
    order: VecDeque<u64>,
    position: Position,
    /// The queues with lesser groups have done the step of this phase.
    cursor: u64,
    /// Each is sent once. If it is lost, the snapshots expire.
    releases: Vec<Ask>,
    /// Since when replies have brought nothing, and since when through the present node.
    waiting_since_ms: Option<(u64, u64)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Listing,
    Opening,
    Closing,
    Copying,
}

/// What is known of a queue.
#[derive(Debug, Default)]
struct Queue {
    leader: Option<u64>,
    snapshot: Option<BackupState>,
    /// A replica that has applied this index knows of `snapshot`.
    applied: u64,
}

impl Backup {
    /// `id` must be unique. For `width`, see [`WIDTH`].
    pub fn new(id: u64, part_bytes: usize, width: usize) -> Self {
        Self {
            id,
            part_bytes,
            width,
            ..Self::default()
        }
    }

    pub fn next_action(&mut self) -> Action {
        if let Some(release) = self.releases.pop() {
            return Action::Ask(release);
        }
        if self.phase == Phase::Opening {
            if let Some(open) = self.ask_next(Step::Open, |queue| queue.snapshot.is_none()) {
                return open;
            }
            self.phase = if self.listings < LISTINGS_MAX {
                Phase::Listing
            } else {
                Phase::Closing
            };
        }
        match self.phase {
            Phase::Listing | Phase::Opening => Action::List,
            Phase::Closing => self.close(),
            Phase::Copying => self.copy(),
        }
    }

    fn close(&mut self) -> Action {
        let are_open =
            self.cursor > 0 || self.queues.values().all(|queue| queue.snapshot.is_some());
        assert!(are_open, "no snapshot is closed before all are open");
        if let Some(close) = self.ask_next(Step::Close, |queue| queue.messages().is_none()) {
            return close;
        }
        let header = self
            .order
            .iter()
            .filter_map(|group| Some((*group, self.queues.get(group)?.messages()?)))
            .collect();
        let empty = Vec::from_iter(
            self.queues
                .extract_if(.., |_, queue| queue.messages() == Some(0))
                .map(|(group, _)| group),
        );
        self.releases = empty
            .chunks(self.width)
            .map(|groups| self.ask(Step::Release, groups.iter()))
            .collect();
        self.phase = Phase::Copying;
        Action::Header(header)
    }

    fn copy(&mut self) -> Action {
        while let Some(group) = self.order.front() {
            if let Some(&Queue { leader: node, .. }) = self.queues.get(group) {
                // A renewal finds the leader.
                let step = node.map_or(Step::Renew, |_| Step::Read {
                    from: self.position,
                    bytes: self.part_bytes,
                });
                return Action::Ask(Ask {
                    backup: self.id,
                    step,
                    groups: vec![*group],
                    node,
                });
            }
            self.order.pop_front();
            self.position = Position::default();
        }
        Action::End
    }

    /// A step for all nodes: a renewal every [`RENEW_MS`], or the release after a failure. It names
    /// the first queues that may have a snapshot. The others are renewed with them, or expire. The
    /// reply is not needed.
    pub fn ask_all(&self, step: Step) -> Ask {
        self.ask(step, self.queues.keys())
    }

    /// The step for the first queues that still need it.
    fn ask_next(&mut self, step: Step, is_needed: impl Fn(&Queue) -> bool) -> Option<Action> {
        let needing = self
            .queues
            .range(self.cursor..)
            .filter(|(_, queue)| is_needed(queue));
        let ask = self.ask(step, needing.map(|(group, _)| group));
        self.cursor = ask.groups.first().copied().unwrap_or(0);
        (!ask.groups.is_empty()).then_some(Action::Ask(ask))
    }

    fn ask<'a>(&self, step: Step, groups: impl Iterator<Item = &'a u64>) -> Ask {
        Ask {
            backup: self.id,
            step,
            groups: groups.take(self.width).copied().collect(),
            node: None,
        }
    }

    /// Takes the groups of the queues to copy, in the order of the file.
    pub fn listed(&mut self, groups: Vec<u64>) {
        assert_eq!(
            self.phase,
            Phase::Listing,
            "no queue joins a backup after a snapshot is closed"
        );
        let mut known = std::mem::take(&mut self.queues);
        self.phase = if groups.iter().all(|group| known.contains_key(group)) {
            Phase::Closing
        } else {
            Phase::Opening
        };
        self.queues = groups
            .iter()
            .map(|group| (*group, known.remove(group).unwrap_or_default()))
            .collect();
        self.order = groups.into();
        self.listings += 1;
    }

    /// Takes the reply to the last action. `now_ms` is of a steady clock.
    pub fn replied(&mut self, ask: &Ask, reply: &Reply, now_ms: u64) -> Result<Outcome, Error> {
        let mut outcome =
            (ask.step == Step::Release || !reply.deleted.is_empty()).then_some(Outcome::Progress);
        for group in &reply.deleted {
            self.queues.remove(group);
        }
        for group in &ask.groups {
            self.queues
                .entry(*group)
                .and_modify(|queue| queue.leader = None);
        }
        for answer in &reply.answers {
            outcome = self.answered(answer)?.or(outcome);
        }
        if let Some(outcome) = outcome {
            self.waiting_since_ms = None;
            return Ok(outcome);
        }
        let (since_ms, node_since_ms) = self.waiting_since_ms.get_or_insert((now_ms, now_ms));
        if now_ms >= *since_ms + PATIENCE_MS {
            Err(Error::Stalled(ask.groups[0]))
        } else if now_ms >= *node_since_ms + RENEW_MS {
            *node_since_ms = now_ms;
            Ok(Outcome::Stuck)
        } else {
            Ok(Outcome::Waiting)
        }
    }

    fn answered(&mut self, answer: &StepResult) -> Result<Option<Outcome>, Error> {
        let group = answer.group;
        let queue = self
            .queues
            .get_mut(&group)
            .filter(|queue| answer.applied >= queue.applied);
        let Some(queue) = queue else { return Ok(None) };
        let follows = |known| {
            answer.snapshot.is_some_and(|snapshot| {
                snapshot == known
                    || BackupState {
                        messages: None,
                        ..snapshot
                    } == known
            })
        };
        if !queue.snapshot.is_none_or(follows) {
            return Err(Error::SnapshotLost(group));
        }
        queue.leader = Some(answer.node);
        if queue.snapshot != answer.snapshot {
            queue.snapshot = answer.snapshot;
            queue.applied = answer.applied;
            return Ok(Some(Outcome::Progress));
        }
        if !answer.has_part {
            return Ok(None);
        }
        let is_first = self.position == Position::default();
        if let Some(next) = answer.next {
            self.position = next;
        } else {
            self.queues.remove(&group);
            self.releases.push(Ask {
                node: Some(answer.node),
                ..self.ask(Step::Release, [group].iter())
            });
        }
        Ok(Some(Outcome::Part { group, is_first }))
    }
}

impl Queue {
    fn messages(&self) -> Option<u64> {
        self.snapshot?.messages
    }
}
