//! Decides the steps of a backup. This logic runs in the command-line tool, and each queue's backup
//! snapshot is replicated, so a backup depends on no single node.
//!
//! A *backup snapshot* is the messages that a queue held when the snapshot was opened, and those
//! that arrived until it was closed. The tool reads it in pieces, called *parts*. A queue is
//! identified by the id of its Raft *group*.
//!
//! ```text
//!   list the queues ──▶ open their snapshots ──▶ close all ──▶ header ──▶ read each in parts, release it
//!          ▲─────── until none is new ──┘
//! ```
//!
//! No snapshot is closed before all are open. So there is a moment at which every snapshot takes in
//! what arrives, and a message that moves from one queue to another is in one snapshot or in both.
//!
//! Every step may be lost, repeated or late. Leaders answer with committed state, so the answer of
//! a deposed leader may be outdated but is never wrong.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use warren_proto::{GroupId, NodeId};

/// A leader releases a backup snapshot if its node has seen no request of that backup for this
/// long, because the command-line tool must have ended.
pub const SNAPSHOT_IDLE_TIMEOUT_MS: u64 = 30_000;
/// How often the command-line tool renews the backup snapshots, in milliseconds. This leaves it
/// time to try several nodes before they expire.
pub const RENEW_INTERVAL_MS: u64 = SNAPSHOT_IDLE_TIMEOUT_MS / 10;
/// A backup or a restore fails after this time without progress. By then, the snapshots of
/// abandoned backups have expired and made room.
pub const STALL_TIMEOUT_MS: u64 = SNAPSHOT_IDLE_TIMEOUT_MS + 3 * RENEW_INTERVAL_MS;
/// The most backup snapshots that one queue may have at once. Each makes the queue's Raft snapshots
/// larger, but several are allowed so that a backup need not wait for an abandoned one.
pub const SNAPSHOTS_PER_QUEUE_MAX: usize = 4;
/// The most queues that one request of a backup addresses. The request wakes each of their
/// replicas, and other clients wait behind them.
pub const QUEUES_PER_STEP_MAX: usize = 256;
/// The most times that a backup lists the queues, so that clients that keep declaring queues cannot
/// delay it forever. The backup then misses a message only if that message moves to a newly
/// declared queue after every listing.
const QUEUE_LISTINGS_MAX: u32 = 4;

/// What a backup asks of a queue's leader. Every step also keeps all of the backup's snapshots on
/// the nodes that it reaches from expiring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Open the snapshot: it holds the queue's messages, and takes in those that arrive.
    Open,
    /// Close the snapshot: it takes in no more messages.
    Close,
    /// Read one part of a closed snapshot.
    Read {
        /// Where the part begins.
        from: Position,
        /// The approximate size of the part.
        bytes: usize,
    },
    /// Only keep the snapshot from expiring.
    Renew,
    /// Delete the snapshot.
    Release,
}

/// A position in a backup snapshot. It means the same on every replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The number of messages before this position.
    pub messages: u64,
    /// For a stream, the index of the log entry that follows this position; 0 at the start.
    pub index: u64,
}

/// The state of one queue's backup snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupState {
    /// The index of the log entry that has opened the snapshot. It identifies the snapshot: a
    /// delayed `Open` step can open another one after this one has expired.
    pub opened: u64,
    /// The number of messages in the closed snapshot; `None` while it is open.
    pub messages: Option<u64>,
}

impl BackupState {
    /// Whether this can be a later state of the snapshot that was in the state `earlier`. The only
    /// possible change is that an open snapshot is closed.
    fn can_follow(self, earlier: Self) -> bool {
        let was_open = earlier.messages.is_none();
        self.opened == earlier.opened && (was_open || self.messages == earlier.messages)
    }
}

/// A backup's request to the leaders of some queues to carry out one step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRequest {
    /// The id of the backup.
    pub backup: u64,
    /// What the leaders must do.
    pub step: Step,
    /// The queues that the step is for.
    pub groups: Vec<GroupId>,
    /// The only node to ask; `None`: all.
    pub node: Option<NodeId>,
}

/// A leader's answer to a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepResult {
    /// The queue that answers.
    pub group: GroupId,
    /// The node of the queue's leader.
    pub node: NodeId,
    /// The index of the last entry that the leader has applied.
    pub applied: u64,
    /// The state of the queue's snapshot for this backup; `None` if it has none.
    pub snapshot: Option<BackupState>,
    /// Whether the requested piece of the snapshot's messages comes with the answer.
    pub has_part: bool,
    /// Where the next part begins; `None` if the part in this answer is the last.
    pub next: Option<Position>,
}

/// Everything that came back for an [`StepRequest`], which may be nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// The answers of the leaders that were reached.
    pub answers: Vec<StepResult>,
    /// The groups whose queues are certainly deleted.
    pub deleted: Vec<GroupId>,
}

/// What the command-line tool has to do next for a backup.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Read the current metadata, and pass the queues to [`Backup::on_queues_listed`].
    ListQueues,
    /// Send this step, and pass the reply to [`Backup::on_reply`].
    SendStep(StepRequest),
    /// Write the backup file's header: the definitions from the last listing, and these queues with
    /// their numbers of messages.
    WriteHeader(Vec<(GroupId, u64)>),
    /// Write the marker that ends the backup file.
    WriteEndMarker,
}

/// What the command-line tool has to do after a reply to a backup step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The backup has advanced, and the tool continues at once.
    Progress,
    /// The reply has a part of a snapshot, which the tool must write.
    WritePart {
        /// The queue that the part belongs to.
        group: GroupId,
        /// Whether it is the first part of that queue.
        is_first: bool,
    },
    /// The reply has brought no progress, and the tool pauses before it tries again.
    Waiting,
    /// Replies have brought no progress for a while. The tool connects to another node, because
    /// this one may be cut off.
    TryAnotherNode,
}

/// Why a backup fails, with the queue's group. Each message is meant to follow the queue's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The queue no longer has the snapshot that it had opened. Another attempt can succeed at
    /// once.
    #[error(
        "has given up its part of the backup: it has lost messages, or has not heard of the \
         backup for {} s",
        SNAPSHOT_IDLE_TIMEOUT_MS / 1_000
    )]
    SnapshotLost(GroupId),
    /// The queue has not carried out a backup step within [`STALL_TIMEOUT_MS`].
    #[error(
        "has had no working leader for {} s, too many other backups are copying it, or it was \
         deleted and cannot hand on its dead letters (see list_ended_queues)",
        STALL_TIMEOUT_MS / 1_000
    )]
    Stalled(GroupId),
}

/// A backup in progress.
#[derive(Debug, Default)]
pub struct Backup {
    id: u64,
    /// The approximate size of the parts in which snapshots are read.
    part_bytes: usize,
    /// The most queues that one step addresses.
    queues_per_step_max: usize,
    phase: Phase,
    /// How often the queues were listed.
    listing_count: u32,
    /// The queues that are neither copied nor deleted, by their groups.
    queues: BTreeMap<GroupId, QueueProgress>,
    /// The groups that remain to be copied, in the order of the file.
    copy_order: VecDeque<GroupId>,
    /// How far the first queue in `copy_order` is copied.
    copy_position: Position,
    /// The queues with lower group ids have already opened or closed their snapshots in this phase.
    first_pending_group: GroupId,
    /// The requests to release snapshots that are still to be sent. Each is sent once: if it is
    /// lost, its snapshots expire.
    unsent_releases: Vec<StepRequest>,
    /// The current period without progress; `None` while the backup advances.
    stall: Option<Stall>,
}

/// The phases of a backup. Listing and opening alternate until a listing finds no new queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Listing,
    Opening,
    Closing,
    Copying,
}

/// What the backup knows of one queue.
#[derive(Debug, Default)]
struct QueueProgress {
    /// The node that has answered the latest step for this queue.
    leader: Option<NodeId>,
    snapshot_state: Option<BackupState>,
    /// A log index at which the snapshot was known to be in `snapshot_state`. Answers from a
    /// replica that has applied less are outdated.
    state_known_at_index: u64,
}

/// A period in which the replies to a backup's steps have brought no progress.
#[derive(Clone, Copy, Debug)]
struct Stall {
    stalled_since_ms: u64,
    /// Since when the tool has been trying through its present node.
    on_current_node_since_ms: u64,
}

impl Backup {
    /// Starts a backup with a unique `id`. It reads snapshots in parts of about `part_bytes`, and
    /// addresses at most `queues_per_step_max` queues in one step, usually [`QUEUES_PER_STEP_MAX`].
    pub fn new(id: u64, part_bytes: usize, queues_per_step_max: usize) -> Self {
        Self {
            id,
            part_bytes,
            queues_per_step_max,
            ..Self::default()
        }
    }

    /// Decides what the tool has to do next.
    pub fn next_action(&mut self) -> Action {
        if let Some(release) = self.unsent_releases.pop() {
            return Action::SendStep(release);
        }

        if self.phase == Phase::Opening {
            if let Some(open) =
                self.next_step_request(Step::Open, |queue| queue.snapshot_state.is_none())
            {
                return Action::SendStep(open);
            }
            self.phase = if self.listing_count < QUEUE_LISTINGS_MAX {
                Phase::Listing
            } else {
                Phase::Closing
            };
        }

        match self.phase {
            Phase::Listing | Phase::Opening => Action::ListQueues,
            Phase::Closing => self.next_closing_action(),
            Phase::Copying => self.next_copying_action(),
        }
    }

    /// Returns the request to close the next backup snapshots. When all are closed, switches to
    /// copying, and returns the action that writes the file's header.
    fn next_closing_action(&mut self) -> Action {
        // If the cursor is set, closing has begun earlier, and the condition was checked then.
        let are_all_opened = self.first_pending_group > GroupId::NONE
            || self
                .queues
                .values()
                .all(|queue| queue.snapshot_state.is_some());
        assert!(are_all_opened, "no snapshot is closed before all are open");
        if let Some(close) =
            self.next_step_request(Step::Close, |queue| queue.closed_message_count().is_none())
        {
            return Action::SendStep(close);
        }

        let mut message_counts = Vec::new();
        for group in &self.copy_order {
            if let Some(messages) = self
                .queues
                .get(group)
                .and_then(QueueProgress::closed_message_count)
            {
                message_counts.push((*group, messages));
            }
        }
        self.release_empty_snapshots();
        self.phase = Phase::Copying;
        Action::WriteHeader(message_counts)
    }

    /// Drops the queues whose closed snapshots have nothing to copy, and schedules the release of
    /// these snapshots.
    fn release_empty_snapshots(&mut self) {
        let empty_groups: Vec<GroupId> = self
            .queues
            .extract_if(.., |_, queue| queue.closed_message_count() == Some(0))
            .map(|(group, _)| group)
            .collect();
        self.unsent_releases = empty_groups
            .chunks(self.queues_per_step_max)
            .map(|groups| self.build_step_request(Step::Release, groups.iter()))
            .collect();
    }

    /// Returns the request for the next part of the first queue that is not copied yet, or
    /// `Action::WriteEndMarker` if all queues are copied.
    fn next_copying_action(&mut self) -> Action {
        while let Some(&group) = self.copy_order.front() {
            let Some(queue) = self.queues.get(&group) else {
                // This queue is copied, empty or deleted.
                self.copy_order.pop_front();
                self.copy_position = Position::default();
                continue;
            };

            let step = match queue.leader {
                Some(_) => Step::Read {
                    from: self.copy_position,
                    bytes: self.part_bytes,
                },
                // A renewal goes to all nodes, and finds the leader.
                None => Step::Renew,
            };
            return Action::SendStep(StepRequest {
                backup: self.id,
                step,
                groups: vec![group],
                node: queue.leader,
            });
        }
        Action::WriteEndMarker
    }

    /// Builds a request to all nodes: a renewal every [`RENEW_INTERVAL_MS`], or the release after a
    /// failure. It names only the first queues that may have a snapshot. The snapshots of the other
    /// queues are renewed along with them or, after a release, expire. The reply is not needed.
    pub fn request_for_all_nodes(&self, step: Step) -> StepRequest {
        self.build_step_request(step, self.queues.keys())
    }

    /// Builds `step` for the first queues that still need it, and moves the cursor to them. If no
    /// queue needs it, resets the cursor for the next phase and returns `None`.
    fn next_step_request(
        &mut self,
        step: Step,
        is_needed: impl Fn(&QueueProgress) -> bool,
    ) -> Option<StepRequest> {
        let groups = self
            .queues
            .range(self.first_pending_group..)
            .filter(|(_, queue)| is_needed(queue))
            .map(|(group, _)| group);
        let ask = self.build_step_request(step, groups);

        let Some(&first_group) = ask.groups.first() else {
            self.first_pending_group = GroupId::NONE;
            return None;
        };
        self.first_pending_group = first_group;
        Some(ask)
    }

    /// Builds a step for all nodes, with as many of the `groups` as one step may address.
    fn build_step_request<'a>(
        &self,
        step: Step,
        groups: impl Iterator<Item = &'a GroupId>,
    ) -> StepRequest {
        StepRequest {
            backup: self.id,
            step,
            groups: groups.take(self.queues_per_step_max).copied().collect(),
            node: None,
        }
    }

    /// Handles the result of [`Action::ListQueues`]: the groups of the queues to copy, in the order
    /// of the file.
    ///
    /// # Panics
    ///
    /// If the last action was not [`Action::ListQueues`].
    pub fn on_queues_listed(&mut self, groups: Vec<GroupId>) {
        assert_eq!(
            self.phase,
            Phase::Listing,
            "no queue joins a backup after a snapshot is closed"
        );
        let has_new_queue = groups.iter().any(|group| !self.queues.contains_key(group));
        self.phase = if has_new_queue {
            Phase::Opening
        } else {
            Phase::Closing
        };

        // Queues that are no longer listed are dropped.
        let mut previous_queues = std::mem::take(&mut self.queues);
        for group in &groups {
            let progress = previous_queues.remove(group).unwrap_or_default();
            self.queues.insert(*group, progress);
        }
        self.copy_order = groups.into();
        self.listing_count += 1;
    }

    /// Handles the `reply` to the last action, which was to send `request`. `now_ms` is the time of
    /// a monotonic clock.
    ///
    /// # Errors
    ///
    /// If a queue has lost its snapshot, or there was no progress for [`STALL_TIMEOUT_MS`].
    pub fn on_reply(
        &mut self,
        request: &StepRequest,
        reply: &Reply,
        now_ms: u64,
    ) -> Result<Outcome, Error> {
        // A release is not repeated, so it counts as progress even without an answer.
        let mut progress = None;
        if request.step == Step::Release || !reply.deleted.is_empty() {
            progress = Some(Outcome::Progress);
        }
        for group in &reply.deleted {
            self.queues.remove(group);
        }

        // Clear the known leaders, so that the next step looks for another leader where none
        // answers below.
        for group in &request.groups {
            if let Some(queue) = self.queues.get_mut(group) {
                queue.leader = None;
            }
        }
        for answer in &reply.answers {
            if let Some(outcome) = self.on_leader_answer(answer)? {
                progress = Some(outcome);
            }
        }

        let Some(outcome) = progress else {
            return self.on_no_progress(request, now_ms);
        };
        self.stall = None;
        Ok(outcome)
    }

    /// Decides, after a reply to `request` that has brought no progress, whether to wait, to try
    /// another node, or to fail.
    fn on_no_progress(&mut self, request: &StepRequest, now_ms: u64) -> Result<Outcome, Error> {
        let stall = self.stall.get_or_insert(Stall {
            stalled_since_ms: now_ms,
            on_current_node_since_ms: now_ms,
        });
        if now_ms >= stall.stalled_since_ms + STALL_TIMEOUT_MS {
            Err(Error::Stalled(request.groups[0]))
        } else if now_ms >= stall.on_current_node_since_ms + RENEW_INTERVAL_MS {
            stall.on_current_node_since_ms = now_ms;
            Ok(Outcome::TryAnotherNode)
        } else {
            Ok(Outcome::Waiting)
        }
    }

    /// Handles one leader's answer. Returns `None` if it is outdated or brings no progress, and
    /// fails if it shows that the queue has lost its snapshot.
    fn on_leader_answer(&mut self, answer: &StepResult) -> Result<Option<Outcome>, Error> {
        let group = answer.group;
        let Some(queue) = self.queues.get_mut(&group) else {
            return Ok(None);
        };
        if answer.applied < queue.state_known_at_index {
            return Ok(None);
        }
        if let Some(known) = queue.snapshot_state {
            let is_same_snapshot = answer.snapshot.is_some_and(|state| state.can_follow(known));
            if !is_same_snapshot {
                return Err(Error::SnapshotLost(group));
            }
        }

        queue.leader = Some(answer.node);
        if queue.snapshot_state != answer.snapshot {
            queue.snapshot_state = answer.snapshot;
            queue.state_known_at_index = answer.applied;
            return Ok(Some(Outcome::Progress));
        }
        if !answer.has_part {
            return Ok(None);
        }

        let is_first = self.copy_position == Position::default();
        if let Some(next) = answer.next {
            self.copy_position = next;
        } else {
            // That was the queue's last part.
            self.queues.remove(&group);
            self.unsent_releases.push(StepRequest {
                node: Some(answer.node),
                ..self.build_step_request(Step::Release, [group].iter())
            });
        }
        Ok(Some(Outcome::WritePart { group, is_first }))
    }
}

impl QueueProgress {
    /// The number of messages in the queue's snapshot; `None` until it is known to be closed.
    fn closed_message_count(&self) -> Option<u64> {
        self.snapshot_state?.messages
    }
}
