//! The *driver* decides the next steps of a vhost's migration, from the migration's stored *record*
//! and a *listing* of what both brokers have at the moment (`SourceState`).
//!
//! A new driver can take over at any step: it undoes a switch that is not committed, and completes
//! one that is. Two may run at once: the metadata refuse the changes of the one whose record is
//! outdated.
//!
//! The *source* is the broker that the vhost moves from. The *switch* locks the clients out of it,
//! copies the messages, and commits. The *copier* is the task that copies them. It leaves the
//! *originals* unacknowledged at the source until the commit. A queue's `QueueTransfer` says how
//! its messages are moved, and how many have been.

use std::collections::BTreeMap;

use warren_machines::metadata::SetPermissions;
use warren_machines::metadata::migration::{
    CopiedMessages, Migration, QueueTransfer, Stage, TransferMode,
};

use crate::frames::CLOSE_STEP_TIMEOUT_MS;

/// How long the old broker may still take to carry out a request that has timed out.
const LATE_REQUEST_WAIT_MS: u64 = 1_000;
/// A queue at the old broker counts as drained once it has delivered nothing for this time,
/// although that broker has answered meanwhile. That is only needed for a stream, and for a queue
/// whose messages expire.
const DRAINED_AFTER_IDLE_MS: u64 = 500;
/// How long to wait for the old broker's statistics to catch up. They are up to 5 s late.
const STATISTICS_LAG_MS: u64 = 6_000;
/// How long the migrated vhost's shovels get to subscribe to their exchanges, before clients are
/// let in and publish.
const BRIDGE_START_TIMEOUT_MS: u64 = 1_000;
/// After this time in the stage `Releasing`, the migration stops waiting: for the copied messages
/// to be delivered again so that they can be acknowledged, and for the old broker's shovels and
/// links to run here.
const RELEASE_TIMEOUT_MS: u64 = 60_000;
/// An explanation for operators lists at most this many queues.
const LISTED_OBSTACLES_MAX: usize = 5;

/// A listing of a migrating vhost's permissions, connections, bridges and queues at the old broker
/// (the source), and of the copying's progress. The connections were listed before the messages
/// were counted.
#[derive(Clone, Debug, Default)]
pub struct SourceState {
    /// The permissions at the source, except those of the migration's administrator.
    pub permissions: Vec<SetPermissions>,
    /// The names of the clients' connections to the source.
    pub client_connections: Vec<String>,
    /// The names of the connections to the source that may be this cluster's own. One of them has
    /// counted the messages for this listing.
    pub own_connections: Vec<String>,
    /// The source's shovels and federation upstreams.
    pub bridges: Vec<SourceBridge>,
    /// Whether one of the source's bridges has a copy in this cluster that has not made its first
    /// attempt to connect.
    pub has_starting_bridge: bool,
    /// The source's delayed exchanges that may have messages.
    pub delayed_exchanges: Vec<String>,
    /// The progress of this driver's copying task, before the messages were counted and after that;
    /// `None` without such a task.
    pub copier_progress: Option<[CopierProgress; 2]>,
    /// The source's queues by name, except the exclusive ones.
    pub queues: BTreeMap<String, SourceQueueStatus>,
}

/// A shovel or a federation upstream at the source, by its parameter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceBridge {
    pub component: String,
    pub name: String,
    /// Whether the bridge can be removed at the old broker without missing messages: its messages
    /// wait in a queue that stays, or its copy in this cluster runs.
    pub is_replaced: bool,
}

/// The state of one queue at the broker that a vhost moves from, and of its counterpart here.
#[derive(Clone, Debug, Default)]
pub struct SourceQueueStatus {
    /// The request with which the queue's messages would be copied, including how many are ready
    /// now. For a stream, that number lags behind.
    pub copy_request: CopyRequest,
    /// The number of all its messages by the old broker's statistics. Those lag behind, but include
    /// unacknowledged and delayed messages.
    pub total_message_count: u64,
    pub is_down: bool,
    pub consumer_count: u64,
    /// The number of copied messages that the queue here has accepted; 0 if it does not answer.
    pub copied_count: u64,
}

/// A request to the copying task to take the messages of one queue from the old broker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyRequest {
    pub queue: String,
    /// The number of the queue's ready messages.
    pub ready_count: u64,
    pub is_stream: bool,
    /// Whether the queue is auto-delete. It would be deleted when a consumer ends, so only the
    /// `ready_count` messages are taken, with `basic.get`.
    pub is_auto_delete: bool,
    pub delivery_limit: Option<u64>,
}

/// The progress of the task that copies messages from the old broker, by queue.
#[derive(Clone, Debug, Default)]
pub struct CopierProgress {
    pub queues: BTreeMap<String, QueueCopyProgress>,
    /// Why the copying task has failed. It has then given all messages back.
    pub failure: Option<String>,
}

/// The progress of copying one queue's messages from the old broker.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueCopyProgress {
    /// The number of messages that the source has delivered.
    pub received_count: u64,
    /// The received messages that the queue here has confirmed.
    pub confirmed: CopiedMessages,
    /// How many of the queue's consumers may be those of the copying task.
    pub consumer_count: u64,
    /// For how long the old broker has certainly sent no message of this queue.
    pub idle_for_ms: u64,
}

/// What the migration driver asks its caller to do. Steps are carried out in their order, until one
/// fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Stores this state of the migration in the metadata.
    StoreRecord(Box<Migration>),
    /// Copies the vhost's definitions from the old broker, and then stores this state of the
    /// migration.
    CopyDefinitions(Box<Migration>),
    /// Takes these permissions away at the source, or puts them back.
    /// [`Driver::undo_outdated_access_change`] follows, even after a failure.
    SetAccess {
        permissions: Vec<SetPermissions>,
        is_locked: bool,
    },
    /// Closes the source's connections with these names.
    CloseConnections(Vec<String>),
    /// Tells the copying task to take these queues' messages from the old broker. The task is
    /// started if there is none and the migration's record is still current. In the stage `Moving`,
    /// the task copies the messages. In later stages, it only takes them in order to acknowledge
    /// them.
    CopyMessages(Vec<CopyRequest>),
    /// Has the copying task acknowledge these copied messages at the old broker, as far as it has
    /// them, and ends the task.
    AckCopiedMessages(Vec<(String, CopiedMessages)>),
    /// Deletes the vhost's messages here, and then stores this state of the migration.
    DeleteCopiedMessages(Box<Migration>),
    /// Creates the shovels for the queues that [need one](needs_shovel), and then stores this state
    /// of the migration.
    CreateShovels(Box<Migration>),
    /// Deletes this bridge at the source.
    RemoveSourceBridge(SourceBridge),
}

/// Decides the steps of a vhost's migration. Its state covers one stage of one attempt to switch
/// the clients over to this cluster.
#[derive(Debug, Default)]
pub struct Driver {
    /// Identifies this driver in the migration's record. Random, and not 0.
    pub id: u64,
    stage: StageKey,
    /// When the driver first saw the stage.
    stage_entered_at_ms: u64,
    /// Whether connections were closed in this stage, since the last failure.
    has_closed_connections: bool,
    /// Whether the copied messages were taken from the old broker again in this stage, since the
    /// last failure.
    has_refetched_messages: bool,
    /// Whether any step, or any listing of the brokers' state, has failed in this stage.
    has_failed: bool,
    /// Since when the condition for ending the stage has held without interruption; `None` while it
    /// does not hold.
    stage_complete_since_ms: Option<u64>,
    /// For each queue: how its messages move and how many have, as stored in the migration's
    /// record, with the latest counts.
    pub transfers: BTreeMap<String, QueueTransfer>,
    /// Explanations for operators of what keeps the stage from ending.
    pub obstacles: Vec<String>,
    /// Why the latest step, or listing of the brokers' state, has failed; empty if it has not.
    pub last_failure: String,
}

/// Identifies what a driver is working on. When it changes, the driver starts afresh.
#[derive(Debug, Default, PartialEq, Eq)]
struct StageKey {
    stage: Stage,
    /// When the attempt to switch began.
    switch_started_at_ms: u64,
    is_released: bool,
}

/// The messages of one queue that were copied here, and must be acknowledged at the source.
struct CopiedQueue<'a> {
    name: &'a String,
    copied: CopiedMessages,
    queue: &'a SourceQueueStatus,
}

impl SourceState {
    /// The progress of copying a queue, before the old broker's messages were counted and after
    /// that.
    fn queue_progress(&self, queue: &str) -> Option<[QueueCopyProgress; 2]> {
        let [before, after] = self.copier_progress.as_ref()?;
        Some([*before.queues.get(queue)?, *after.queues.get(queue)?])
    }
}

impl SourceQueueStatus {
    /// Whether the queue may have messages that are not ready, such as unacknowledged ones.
    fn may_have_unready_messages(&self) -> bool {
        self.is_down
            || (self.total_message_count > self.copy_request.ready_count
                && !self.copy_request.is_stream)
    }
}

/// Whether a shovel has to move messages of this queue from the old broker after the clients have
/// switched over.
pub fn needs_shovel(transfer: &QueueTransfer) -> bool {
    transfer.way.expects_late_messages() || transfer.left > 0
}

impl Driver {
    pub fn new(id: u64) -> Self {
        Self {
            id,
            ..Self::default()
        }
    }

    /// Whether a migration in this stage has steps to take, and so needs a driver.
    pub fn is_needed(stage: Stage) -> bool {
        !matches!(stage, Stage::Relaying | Stage::Aborted | Stage::Done)
    }

    /// Whether a copying task may keep its messages unacknowledged at the old broker. `began_ms`
    /// identifies the attempt to switch for which the task was started.
    pub fn may_hold_messages(record: &Migration, began_ms: u64) -> bool {
        let is_needed = matches!(
            record.stage,
            Stage::Moving | Stage::Opening | Stage::Releasing
        );
        is_needed && record.switch.began_ms == began_ms && !record.switch.is_released
    }

    /// Starts one cycle of listing both brokers' state and deciding. Resets the driver if the
    /// migration is in a new stage. Returns the time at which [`Driver::on_deadline`] must be
    /// called, even if the listing has not ended by then; `None` if the stage has no deadline.
    pub fn begin_cycle(&mut self, record: &Migration, now_ms: u64) -> Option<u64> {
        let switch = &record.switch;
        let stage = StageKey {
            stage: record.stage,
            switch_started_at_ms: switch.began_ms,
            is_released: switch.is_released,
        };
        if self.stage != stage {
            *self = Self {
                stage,
                stage_entered_at_ms: now_ms,
                transfers: switch.queues.clone(),
                ..Self::new(self.id)
            };
        }
        match record.stage {
            Stage::Moving if switch.driver != self.id => Some(now_ms),
            // The clock of the node that began the switch may be ahead.
            Stage::Locking | Stage::Moving => Some(
                switch
                    .began_ms
                    .min(self.stage_entered_at_ms)
                    .saturating_add(switch.pause_ms_max),
            ),
            Stage::Opening => Some(self.stage_entered_at_ms + BRIDGE_START_TIMEOUT_MS),
            _ => None,
        }
    }

    /// The step to take when the stage's deadline has passed. If the switch is committed, the step
    /// lets the clients in. Otherwise it undoes the switch.
    pub fn on_deadline(&self, record: &Migration, now_ms: u64) -> Step {
        if record.stage == Stage::Opening {
            return open_vhost_step(record, now_ms);
        }
        if record.stage == Stage::Moving && record.switch.driver != self.id {
            return begin_undo_step(
                record,
                "the node that copied has failed, or no longer leads. Switch again in a minute",
            );
        }

        let advice = "Allow a longer --max-pause, or let long queues --follow";
        let cause = match (&self.last_failure[..], &self.obstacles[..]) {
            ("", []) => format!("the source is too slow. {advice}"),
            ("", obstacles) => format!("{}. {advice}", obstacles.join("; ")),
            (failure, _) => format!("{failure}. Fix that, and switch again"),
        };
        begin_undo_step(
            record,
            &format!("after {} s, {cause}", record.switch.pause_ms_max / 1_000),
        )
    }

    /// Records that a step, or a listing of the brokers' state, has failed, so that the stage's
    /// steps are repeated.
    pub fn on_failure(&mut self, reason: String) {
        self.last_failure = reason;
        self.stage_complete_since_ms = None;
        self.has_closed_connections = false;
        self.has_refetched_messages = false;
        self.has_failed = true;
    }

    /// Checks a [`Step::SetAccess`] that was just carried out against the migration's current
    /// `record`. If the step contradicts the record, returns the step that reverts it. That can
    /// happen if the driver was frozen and another has taken over: unlike the metadata, the old
    /// broker does not reject an outdated driver.
    pub fn undo_outdated_access_change(step: &Step, record: &Migration) -> Option<Step> {
        let Step::SetAccess {
            permissions,
            is_locked,
        } = step
        else {
            return None;
        };
        let is_saved = permissions
            .iter()
            .all(|set| record.switch.permissions.contains_key(set.user.as_str()));
        let must_lock =
            record.stage.is_switch_committed() || (record.stage.is_source_locked() && is_saved);
        if must_lock == *is_locked {
            return None;
        }
        set_access_step(permissions.clone(), must_lock)
    }

    /// Decides the next steps, from the migration's stored record and the latest listing of both
    /// brokers' state.
    pub fn decide(&mut self, record: &Migration, source: &SourceState, now_ms: u64) -> Vec<Step> {
        if matches!(record.stage, Stage::Locking | Stage::Moving)
            && let Some(reason) = reason_to_undo(record, source)
        {
            return vec![begin_undo_step(record, &reason)];
        }
        match record.stage {
            Stage::Copying => vec![Step::CopyDefinitions(
                record.with_stage(Stage::Relaying).into(),
            )],
            Stage::Locking => self.lock_out_clients(record, source, now_ms),
            Stage::Moving => self.copy_messages(record, source, now_ms),
            Stage::Unlocking { is_aborted } => self.undo_switch(record, source, is_aborted, now_ms),
            Stage::Opening if source.has_starting_bridge => Vec::new(),
            Stage::Opening => vec![open_vhost_step(record, now_ms)],
            Stage::Releasing if !record.switch.is_released => {
                self.release_source_messages(record, source, now_ms)
            }
            Stage::Releasing => self.finish_migration(record, source, now_ms),
            Stage::Relaying | Stage::Aborted | Stage::Done => Vec::new(),
        }
    }

    /// Locks the clients out of the old broker, one step in each call: saves their permissions,
    /// takes them away, closes their connections, and then begins the stage `Moving`.
    fn lock_out_clients(
        &mut self,
        record: &Migration,
        source: &SourceState,
        now_ms: u64,
    ) -> Vec<Step> {
        let mut next = record.clone();
        for set in &source.permissions {
            next.switch
                .permissions
                .insert(set.user.to_string(), set.clone());
        }
        if next != *record {
            return vec![Step::StoreRecord(next.into())];
        }

        // Relayed clients get time for their last confirms first. Taking the permissions away would
        // close their channels with an error.
        let has_clients = !source.client_connections.is_empty() || source.own_connections.len() > 1;
        if has_clients && now_ms < self.stage_entered_at_ms + CLOSE_STEP_TIMEOUT_MS {
            return Vec::new();
        }
        if let Some(lock) = set_access_step(source.permissions.clone(), true) {
            return vec![lock];
        }

        // Open channels outlive their permissions. A closed connection is listed until its client
        // answers.
        if has_clients && !self.has_closed_connections {
            self.has_closed_connections = true;
            return vec![Step::CloseConnections(
                [&source.client_connections[..], &source.own_connections].concat(),
            )];
        }

        next.stage = Stage::Moving;
        next.switch.driver = self.id;
        next.attempts = record.attempts + 1;
        vec![Step::CopyDefinitions(next.into())]
    }

    /// Has the old broker's messages copied, and commits the switch once two checks in a row have
    /// found all of them here. The second check finds the dead letters that were between two queues
    /// during the first.
    fn copy_messages(
        &mut self,
        record: &Migration,
        source: &SourceState,
        now_ms: u64,
    ) -> Vec<Step> {
        let mut copy_requests = Vec::new();
        let mut obstacles = Vec::new();
        for (name, queue) in &source.queues {
            self.plan_queue_copy(
                name,
                queue,
                source.queue_progress(name),
                &mut copy_requests,
                &mut obstacles,
            );
        }
        let has_all = obstacles.is_empty();
        obstacles.truncate(LISTED_OBSTACLES_MAX);
        self.obstacles = obstacles;

        // A duration of 1 ms, like any above 0, requires a second check that finds no obstacle.
        let may_commit = self.track_stage_completion(has_all, 1, now_ms);
        if !may_commit {
            return if copy_requests.is_empty() {
                Vec::new()
            } else {
                vec![Step::CopyMessages(copy_requests)]
            };
        }

        let mut next = record.with_stage(Stage::Opening);
        next.switch.queues.clone_from(&self.transfers);
        if source.bridges.is_empty() {
            vec![open_vhost_step(&next, now_ms)]
        } else {
            vec![Step::StoreRecord(next.into())]
        }
    }

    /// Updates the counts of one queue's found and moved messages. Appends to `copy_requests` the
    /// request that the copying task needs for the queue, and to `obstacles` why the queue keeps
    /// the switch from being committed.
    fn plan_queue_copy(
        &mut self,
        name: &str,
        queue: &SourceQueueStatus,
        copying: Option<[QueueCopyProgress; 2]>,
        copy_requests: &mut Vec<CopyRequest>,
        obstacles: &mut Vec<String>,
    ) {
        let CopyRequest {
            ready_count,
            is_stream,
            is_auto_delete,
            ..
        } = queue.copy_request;
        let is_taken = copying.is_some();
        let [before, after] = copying.unwrap_or_default();
        let mode = self
            .transfers
            .get(name)
            .map_or(TransferMode::Copied, |account| account.way);

        // A client whose connection was closed may not have given its messages back yet.
        let must_be_emptied =
            !mode.expects_late_messages() && !mode.is_shoveled_after_switch() && !is_stream;
        let is_contested = must_be_emptied && queue.consumer_count > after.consumer_count;
        if is_contested {
            obstacles.push(format!("queue '{name}' still has a consumer at the source"));
        }
        if ready_count == 0 && !is_stream && !is_taken {
            return;
        }

        let transfer = self.transfers.entry(name.to_owned()).or_default();
        if !is_taken {
            transfer.found = ready_count;
        }
        if mode.is_shoveled_after_switch() || is_contested {
            return;
        }

        let needs_more_gets = is_auto_delete && ready_count > 0 && before.idle_for_ms > 0;
        if !is_taken || needs_more_gets {
            copy_requests.push(queue.copy_request.clone());
        }

        transfer.moved = before.confirmed;
        let count = before.confirmed.count;
        let is_quiet = after.idle_for_ms >= DRAINED_AFTER_IDLE_MS;
        let has_all_found = count >= transfer.found;
        let has_delivered_all = if is_stream {
            is_quiet
        } else {
            ready_count == 0 && (has_all_found || is_quiet)
        };
        let is_empty = has_delivered_all && count == after.received_count;
        let has_enough = is_empty || (mode.expects_late_messages() && has_all_found);
        if !is_taken || !has_enough || queue.copied_count < count {
            obstacles.push(format!(
                "queue '{name}' has {} of {} messages here",
                count.min(queue.copied_count),
                transfer.found.max(after.received_count)
            ));
        }
    }

    /// Undoes an attempt to switch over: puts the permissions back at the old broker, and deletes
    /// what was copied here.
    fn undo_switch(
        &mut self,
        record: &Migration,
        source: &SourceState,
        is_aborted: bool,
        now_ms: u64,
    ) -> Vec<Step> {
        let mut steps = Vec::new();
        // A frozen copying task still holds messages unacknowledged, which clients should get
        // first. So its connection is closed.
        if !source.own_connections.is_empty() && !self.has_closed_connections {
            self.has_closed_connections = true;
            steps.push(Step::CloseConnections(source.own_connections.clone()));
        }

        let mut missing = record.switch.permissions.clone();
        for set in &source.permissions {
            missing.remove(set.user.as_str());
        }
        if let Some(restore) = set_access_step(missing.into_values().collect(), false) {
            steps.push(restore);
        }

        // A request that has timed out may still take a permission away, so they are put back for a
        // while.
        let has_settled = self.track_stage_completion(true, LATE_REQUEST_WAIT_MS, now_ms);
        if has_settled {
            let stage = if is_aborted {
                Stage::Aborted
            } else {
                Stage::Copying
            };
            let next = Box::new(record.with_stage(stage));
            let may_have_copies = record.switch.driver != 0;
            steps.push(if may_have_copies {
                Step::DeleteCopiedMessages(next)
            } else {
                Step::StoreRecord(next)
            });
        }
        steps
    }

    /// After the commit, acknowledges the copied messages at the old broker. If the task that
    /// copied them has ended, a new one takes them again, and recognizes them by their hashes.
    fn release_source_messages(
        &mut self,
        record: &Migration,
        source: &SourceState,
        now_ms: u64,
    ) -> Vec<Step> {
        let originals = copied_queues(record, source);
        let is_late = now_ms >= self.stage_entered_at_ms + RELEASE_TIMEOUT_MS;
        match &source.copier_progress {
            _ if is_late => {}
            Some([_, holding]) if holding.failure.is_some() => {
                return vec![Step::AckCopiedMessages(Vec::new())];
            }
            Some([_, holding]) => {
                let is_awaited = |originals: &CopiedQueue<'_>| {
                    holding.queues.get(originals.name).is_some_and(|copying| {
                        copying.received_count < originals.copied.count
                            && copying.idle_for_ms < STATISTICS_LAG_MS
                    })
                };
                if originals.iter().any(is_awaited) {
                    return Vec::new();
                }
            }
            // The messages are taken again only once: each time may count as a delivery, also of
            // messages that were not copied.
            None if originals.is_empty() || self.has_refetched_messages => {}
            None if !self.has_closed_connections => {
                self.has_closed_connections = true;
                return vec![Step::CloseConnections(source.own_connections.clone())];
            }
            None => {
                let copy_requests: Vec<CopyRequest> = originals
                    .iter()
                    .filter(|originals| {
                        originals.queue.copy_request.ready_count >= originals.copied.count
                    })
                    .map(|originals| originals.queue.copy_request.clone())
                    .collect();
                // Some queues have fewer ready messages than were copied. The earlier task may have
                // acknowledged them, so they are awaited only for a while.
                if copy_requests.len() < originals.len() {
                    let are_all_up = originals.iter().all(|originals| !originals.queue.is_down);
                    let has_waited =
                        self.track_stage_completion(are_all_up, STATISTICS_LAG_MS, now_ms);
                    if !has_waited {
                        return Vec::new();
                    }
                }
                if !copy_requests.is_empty() {
                    self.has_refetched_messages = true;
                    return vec![Step::CopyMessages(copy_requests)];
                }
            }
        }

        let mut next = record.clone();
        next.switch.is_released = true;
        let acknowledged = originals
            .into_iter()
            .map(|originals| (originals.name.clone(), originals.copied));
        vec![
            Step::AckCopiedMessages(acknowledged.collect()),
            Step::StoreRecord(next.into()),
        ]
    }

    /// Finishes the migration: removes the old broker's shovels and links, and sets up shovels here
    /// for the messages that are still in its queues after that.
    fn finish_migration(
        &mut self,
        record: &Migration,
        source: &SourceState,
        now_ms: u64,
    ) -> Vec<Step> {
        let mut steps = Vec::new();
        if let Some(lock) = set_access_step(source.permissions.clone(), true) {
            steps.push(lock);
        }
        if !source.client_connections.is_empty() {
            steps.push(Step::CloseConnections(source.client_connections.clone()));
        }
        // A frozen copying task would hide the messages that it holds unacknowledged.
        if source.own_connections.len() > 1 && !self.has_closed_connections {
            self.has_closed_connections = true;
            steps.push(Step::CloseConnections(source.own_connections.clone()));
        }

        self.obstacles.clear();
        for bridge in &source.bridges {
            if bridge.is_replaced {
                steps.push(Step::RemoveSourceBridge(bridge.clone()));
            }
            self.obstacles.push(format!(
                "{} '{}' stays at the source, because its copy does not run here",
                bridge.component, bridge.name
            ));
        }

        // For some seconds after the source has restarted, a quorum queue says that it is empty.
        let has_hidden_messages = source
            .queues
            .values()
            .any(SourceQueueStatus::may_have_unready_messages);
        let wait_ms = if self.has_failed || has_hidden_messages {
            3 * STATISTICS_LAG_MS
        } else {
            STATISTICS_LAG_MS
        };
        let is_late = now_ms >= self.stage_entered_at_ms + RELEASE_TIMEOUT_MS;
        let has_nothing_to_do = steps.is_empty() && self.obstacles.is_empty();
        let is_done = self.track_stage_completion(is_late || has_nothing_to_do, wait_ms, now_ms);
        if is_done {
            steps.push(Step::CreateShovels(
                self.final_record(record, source).into(),
            ));
        }
        steps
    }

    /// The migration's record in the stage `Done`, with the number of messages that each queue has
    /// left at the old broker for a shovel.
    fn final_record(&self, record: &Migration, source: &SourceState) -> Migration {
        let mut next = record.with_stage(Stage::Done);
        next.switch.failure = self.obstacles.join("; ");
        for (name, queue) in &source.queues {
            let mut transfer = next.switch.queues.remove(name).unwrap_or_default();
            transfer.left = if queue.copy_request.is_stream {
                queue
                    .copy_request
                    .ready_count
                    .saturating_sub(transfer.moved.count)
            } else {
                queue.copy_request.ready_count
            };
            // Nobody can tell when unacknowledged or delayed messages become ready, so the queue's
            // shovel must keep running.
            if queue.may_have_unready_messages() {
                transfer.way = if transfer.way.is_shoveled_after_switch() {
                    TransferMode::FollowedAndCollected
                } else {
                    TransferMode::Collected
                };
            }
            if transfer != QueueTransfer::default() {
                next.switch.queues.insert(name.clone(), transfer);
            }
        }
        next
    }

    /// Records whether the condition for ending the stage (`is_complete`) holds now. Returns
    /// whether it has held at every call for at least `for_ms`.
    fn track_stage_completion(&mut self, is_complete: bool, for_ms: u64, now_ms: u64) -> bool {
        if !is_complete {
            self.stage_complete_since_ms = None;
            return false;
        }
        let since_ms = *self.stage_complete_since_ms.get_or_insert(now_ms);
        now_ms >= since_ms + for_ms
    }
}

/// The copied messages that have to be acknowledged at the old broker, for each queue that still
/// exists there. Streams are left out, because they keep their messages.
fn copied_queues<'a>(record: &'a Migration, source: &'a SourceState) -> Vec<CopiedQueue<'a>> {
    let mut originals = Vec::new();
    for (name, transfer) in &record.switch.queues {
        if transfer.moved.count > 0
            && let Some(queue) = source.queues.get(name)
            && !queue.copy_request.is_stream
        {
            originals.push(CopiedQueue {
                name,
                copied: transfer.moved,
                queue,
            });
        }
    }
    originals
}

/// Why a switch that is not committed cannot succeed, in words for operators; `None` if it can.
fn reason_to_undo(record: &Migration, source: &SourceState) -> Option<String> {
    if let Some([_, holding]) = &source.copier_progress
        && let Some(failure) = &holding.failure
    {
        return Some(format!(
            "{failure}. Fix that and switch again, or let the queue --follow"
        ));
    }
    // RabbitMQ 3 does not export the bindings of such a queue either.
    if let Some((name, _)) = source.queues.iter().find(|(_, queue)| queue.is_down) {
        return Some(format!(
            "queue '{name}' is down at the source. Start its node, or delete it there, and switch \
             again"
        ));
    }
    let uncollected = source
        .delayed_exchanges
        .iter()
        .find(|exchange| !record.switch.delayed.contains(*exchange));
    uncollected.map(|exchange| {
        format!("exchange '{exchange}' has got delayed messages since the checks. Switch again")
    })
}

/// The step that begins to undo an attempt to switch the clients over, for this reason.
fn begin_undo_step(record: &Migration, reason: &str) -> Step {
    let mut next = record.with_stage(Stage::Unlocking { is_aborted: false });
    next.switch.failure = format!("the switch was undone: {reason}");
    Step::StoreRecord(next.into())
}

/// The step that lets clients into the vhost here, and records how long they have waited.
fn open_vhost_step(record: &Migration, now_ms: u64) -> Step {
    let mut next = record.with_stage(Stage::Releasing);
    next.switch.pause_ms = Some(now_ms.saturating_sub(record.switch.began_ms));
    Step::StoreRecord(next.into())
}

/// The step that takes these permissions away or puts them back; `None` if there are none.
fn set_access_step(permissions: Vec<SetPermissions>, is_locked: bool) -> Option<Step> {
    (!permissions.is_empty()).then_some(Step::SetAccess {
        permissions,
        is_locked,
    })
}
