//! The *driver* decides the next steps of a vhost's migration, from the migration's stored *record*
//! and a *survey*, a listing of what both brokers have at the moment.
//!
//! A new driver can take over at any step: it undoes a switch that is not committed, and completes
//! one that is. Two may run at once: the metadata refuse the changes of the one whose record is
//! outdated.
//!
//! The *source* is the broker that the vhost moves from. The *switch* locks the clients out of it,
//! copies the messages, and commits. The *copier* is the task that copies them. It leaves the
//! *originals* unacknowledged at the source until the commit. An *account* is one queue's
//! `QueueTransfer`: how its messages move, and how many have.

use std::collections::BTreeMap;

use warren_machines::metadata::SetPermissions;
use warren_machines::metadata::migration::{Copied, Migration, QueueTransfer, Stage, TransferMode};

use super::frames::CLOSE_STEP_MS;

/// How long the old broker may still take to carry out a request that has timed out.
const SETTLE_MS: u64 = 1_000;
/// A queue at the old broker counts as drained once it has delivered nothing for this time,
/// although that broker has answered meanwhile. That is only needed for a stream, and for a queue
/// whose messages expire.
const QUIET_MS: u64 = 500;
/// How long to wait for the old broker's statistics to catch up. They are up to 5 s late.
const LATE_MS: u64 = 6_000;
/// How long the migrated vhost's shovels get to subscribe to their exchanges, before clients are
/// let in and publish.
const START_MS: u64 = 1_000;
/// After this time in the stage `Releasing`, the migration stops waiting: for the copied messages
/// to be delivered again so that they can be acknowledged, and for the old broker's shovels and
/// links to run here.
const RELEASE_MS_MAX: u64 = 60_000;
/// An explanation for operators lists at most this many queues.
const NAMES_MAX: usize = 5;

/// A listing of a migrating vhost's permissions, connections, bridges and queues at the old broker
/// (the source), and of the copying's progress. The connections were listed before the messages
/// were counted.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The permissions at the source, except those of the migration's administrator.
    pub permissions: Vec<SetPermissions>,
    /// The names of the clients' connections to the source.
    pub clients: Vec<String>,
    /// The names of the connections to the source that may be this cluster's own. One of them has
    /// counted the messages for this listing.
    pub own: Vec<String>,
    /// The source's shovels and federation upstreams.
    pub bridges: Vec<SourceBridge>,
    /// Whether one of the source's bridges has a copy in this cluster that has not made its first
    /// attempt to connect.
    pub has_starting_bridge: bool,
    /// The source's delayed exchanges that may have messages.
    pub delayed: Vec<String>,
    /// The progress of this driver's copying task, before the messages were counted and after that;
    /// `None` without such a task.
    pub holding: Option<[Holding; 2]>,
    /// The source's queues by name, except the exclusive ones.
    pub queues: BTreeMap<String, QueueSurvey>,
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
pub struct QueueSurvey {
    /// The order with which the queue's messages would be copied, including how many are ready now.
    /// For a stream, that number lags behind.
    pub take: Take,
    /// The number of all its messages by the old broker's statistics. Those lag behind, but include
    /// unacknowledged and delayed messages.
    pub total: u64,
    pub is_down: bool,
    pub consumers: u64,
    /// The number of copied messages that the queue here has accepted; 0 if it does not answer.
    pub moved: u64,
}

/// An order for the copying task to take the messages of one queue from the old broker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Take {
    pub queue: String,
    /// The number of the queue's ready messages.
    pub ready: u64,
    pub is_stream: bool,
    /// Whether the queue is auto-delete. It would be deleted when a consumer ends, so only the
    /// `ready` messages are taken, with `basic.get`.
    pub is_auto_delete: bool,
    pub delivery_limit: Option<u64>,
}

/// The progress of the task that copies messages from the old broker, by queue.
#[derive(Clone, Debug, Default)]
pub struct Holding {
    pub queues: BTreeMap<String, Copying>,
    /// Why the copying task has failed. It has then given all messages back.
    pub failure: Option<String>,
}

/// The progress of copying one queue's messages from the old broker.
#[derive(Clone, Copy, Debug, Default)]
pub struct Copying {
    /// The number of messages that the source has delivered.
    pub received: u64,
    /// The received messages that the queue here has confirmed.
    pub confirmed: Copied,
    /// How many of the queue's consumers may be those of the copying task.
    pub consumers: u64,
    /// For how long the old broker has certainly sent no message of this queue.
    pub quiet_ms: u64,
}

/// What the migration driver asks its caller to do. Steps are carried out in their order, until one
/// fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Stores this state of the migration in the metadata.
    Store(Box<Migration>),
    /// Copies the vhost's definitions from the old broker, and then stores this state of the
    /// migration.
    Copy(Box<Migration>),
    /// Takes these permissions away at the source, or puts them back. [`Driver::amend`] follows,
    /// even after a failure.
    SetAccess {
        permissions: Vec<SetPermissions>,
        is_locked: bool,
    },
    /// Closes the source's connections with these names.
    Close(Vec<String>),
    /// Orders the copying task to take these queues' messages. The task is started if there is none
    /// and the migration's record is still current. It only copies them in the stage `Moving`, and
    /// otherwise takes them to acknowledge them.
    Take(Vec<Take>),
    /// Has the copying task acknowledge these copied messages at the old broker, as far as it has
    /// them, and ends the task.
    Acknowledge(Vec<(String, Copied)>),
    /// Deletes the vhost's messages here, and then stores this state of the migration.
    Clear(Box<Migration>),
    /// Creates the shovels for the queues that [need one](needs_shovel), and then stores this state
    /// of the migration.
    Follow(Box<Migration>),
    /// Deletes this bridge at the source.
    Remove(SourceBridge),
}

/// Decides the steps of a vhost's migration. Its state covers one stage of one attempt to switch
/// the clients over to this cluster.
#[derive(Debug, Default)]
pub struct Driver {
    /// Identifies this driver in the migration's record. Random, and not 0.
    pub id: u64,
    stage: StageKey,
    /// When the driver first saw the stage.
    entered_ms: u64,
    /// Whether connections were closed in this stage, since the last failure.
    has_closed: bool,
    /// Whether the copied messages were taken from the old broker again in this stage, since the
    /// last failure.
    has_taken: bool,
    /// Whether any step, or any listing of the brokers' state, has failed in this stage.
    has_failed: bool,
    /// Since when nothing has kept the stage from ending.
    quiet_since_ms: Option<u64>,
    /// For each queue: how its messages move and how many have, as stored in the migration's
    /// record, with the latest counts.
    pub accounts: BTreeMap<String, QueueTransfer>,
    /// What keeps the stage from ending, in words.
    pub obstacles: Vec<String>,
    /// Why the latest step, or listing of the brokers' state, has failed; empty if it has not.
    pub failure: String,
}

/// Identifies what a driver is working on. When it changes, the driver starts afresh.
#[derive(Debug, Default, PartialEq, Eq)]
struct StageKey {
    stage: Stage,
    /// When the attempt to switch began.
    began_ms: u64,
    is_released: bool,
}

/// The messages of one queue that were copied here, and must be acknowledged at the source.
struct Originals<'a> {
    name: &'a String,
    moved: Copied,
    queue: &'a QueueSurvey,
}

impl Survey {
    /// The progress of copying a queue, before the old broker's messages were counted and after
    /// that.
    fn copying(&self, queue: &str) -> Option<[Copying; 2]> {
        let [before, after] = self.holding.as_ref()?;
        Some([*before.queues.get(queue)?, *after.queues.get(queue)?])
    }
}

impl QueueSurvey {
    /// Whether the queue may have messages that are not ready, such as unacknowledged ones.
    fn has_hidden_messages(&self) -> bool {
        self.is_down || (self.total > self.take.ready && !self.take.is_stream)
    }
}

/// Whether a shovel has to move messages of this queue from the old broker after the clients have
/// switched over.
pub fn needs_shovel(account: &QueueTransfer) -> bool {
    account.way.is_collected() || account.left > 0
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
    pub fn may_hold(record: &Migration, began_ms: u64) -> bool {
        let is_needed = matches!(
            record.stage,
            Stage::Moving | Stage::Opening | Stage::Releasing
        );
        is_needed && record.switch.began_ms == began_ms && !record.switch.is_released
    }

    /// Starts one cycle of listing both brokers' state and deciding. Resets the driver if the
    /// migration is in a new stage. Returns when [`Driver::on_deadline`] is due, whether or not the
    /// listing has ended by then.
    pub fn begin(&mut self, record: &Migration, now_ms: u64) -> Option<u64> {
        let switch = &record.switch;
        let stage = StageKey {
            stage: record.stage,
            began_ms: switch.began_ms,
            is_released: switch.is_released,
        };
        if self.stage != stage {
            *self = Self {
                stage,
                entered_ms: now_ms,
                accounts: switch.queues.clone(),
                ..Self::new(self.id)
            };
        }
        match record.stage {
            Stage::Moving if switch.driver != self.id => Some(now_ms),
            // The clock of the node that began the switch may be ahead.
            Stage::Locking | Stage::Moving => Some(
                switch
                    .began_ms
                    .min(self.entered_ms)
                    .saturating_add(switch.pause_ms_max),
            ),
            Stage::Opening => Some(self.entered_ms + START_MS),
            _ => None,
        }
    }

    /// The step for when the clients have waited long enough: a committed switch lets them in, and
    /// any other is undone.
    pub fn on_deadline(&self, record: &Migration, now_ms: u64) -> Step {
        if record.stage == Stage::Opening {
            return open_vhost(record, now_ms);
        }
        if record.stage == Stage::Moving && record.switch.driver != self.id {
            return undo(
                record,
                "the node that copied has failed, or no longer leads. Switch again in a minute",
            );
        }

        let advice = "Allow a longer --max-pause, or let long queues --follow";
        let cause = match (&self.failure[..], &self.obstacles[..]) {
            ("", []) => format!("the source is too slow. {advice}"),
            ("", obstacles) => format!("{}. {advice}", obstacles.join("; ")),
            (failure, _) => format!("{failure}. Fix that, and switch again"),
        };
        undo(
            record,
            &format!("after {} s, {cause}", record.switch.pause_ms_max / 1_000),
        )
    }

    /// Records that a step, or a listing of the brokers' state, has failed, so that the stage's
    /// steps are repeated.
    pub fn on_failure(&mut self, reason: String) {
        self.failure = reason;
        self.quiet_since_ms = None;
        self.has_closed = false;
        self.has_taken = false;
        self.has_failed = true;
    }

    /// Returns the step that undoes a [`Step::SetAccess`], if that change of permissions
    /// contradicts the migration's `record` as it is afterwards. That can happen because the old
    /// broker also obeys a driver that was frozen, and is outdated.
    pub fn amend(step: &Step, record: &Migration) -> Option<Step> {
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
        let must_lock = record.stage.has_moved() || (record.stage.is_locked() && is_saved);
        if must_lock == *is_locked {
            return None;
        }
        set_access(permissions.clone(), must_lock)
    }

    /// Decides the next steps, from the migration's stored record and the latest listing of both
    /// brokers' state.
    pub fn decide(&mut self, record: &Migration, survey: &Survey, now_ms: u64) -> Vec<Step> {
        if matches!(record.stage, Stage::Locking | Stage::Moving)
            && let Some(reason) = reason_to_undo(record, survey)
        {
            return vec![undo(record, &reason)];
        }
        match record.stage {
            Stage::Copying => vec![Step::Copy(record.at(Stage::Relaying).into())],
            Stage::Locking => self.lock(record, survey, now_ms),
            Stage::Moving => self.copy(record, survey, now_ms),
            Stage::Unlocking { is_aborted } => self.unlock(record, survey, is_aborted, now_ms),
            Stage::Opening if survey.has_starting_bridge => Vec::new(),
            Stage::Opening => vec![open_vhost(record, now_ms)],
            Stage::Releasing if !record.switch.is_released => self.release(record, survey, now_ms),
            Stage::Releasing => self.hand_over(record, survey, now_ms),
            Stage::Relaying | Stage::Aborted | Stage::Done => Vec::new(),
        }
    }

    /// Locks the clients out of the old broker, one step in each call: saves their permissions,
    /// takes them away, closes their connections, and then begins the stage `Moving`.
    fn lock(&mut self, record: &Migration, survey: &Survey, now_ms: u64) -> Vec<Step> {
        let mut next = record.clone();
        for set in &survey.permissions {
            next.switch
                .permissions
                .insert(set.user.to_string(), set.clone());
        }
        if next != *record {
            return vec![Step::Store(next.into())];
        }

        // Relayed clients get time for their last confirms first. Taking the permissions away would
        // close their channels with an error.
        let has_clients = !survey.clients.is_empty() || survey.own.len() > 1;
        if has_clients && now_ms < self.entered_ms + CLOSE_STEP_MS {
            return Vec::new();
        }
        if let Some(lock) = set_access(survey.permissions.clone(), true) {
            return vec![lock];
        }

        // Open channels outlive their permissions. A closed connection is listed until its client
        // answers.
        if has_clients && !self.has_closed {
            self.has_closed = true;
            return vec![Step::Close([&survey.clients[..], &survey.own].concat())];
        }

        next.stage = Stage::Moving;
        next.switch.driver = self.id;
        next.attempts = record.attempts + 1;
        vec![Step::Copy(next.into())]
    }

    /// Has the old broker's messages copied, and commits the switch once two checks in a row have
    /// found all of them here. The second check finds the dead letters that were between two queues
    /// during the first.
    fn copy(&mut self, record: &Migration, survey: &Survey, now_ms: u64) -> Vec<Step> {
        let mut takes = Vec::new();
        let mut obstacles = Vec::new();
        for (name, queue) in &survey.queues {
            self.copy_queue(
                name,
                queue,
                survey.copying(name),
                &mut takes,
                &mut obstacles,
            );
        }
        let has_all = obstacles.is_empty();
        obstacles.truncate(NAMES_MAX);
        self.obstacles = obstacles;

        // A duration of 1 ms, like any above 0, requires a second check that finds no obstacle.
        let may_commit = self.track_quiet(has_all, 1, now_ms);
        if !may_commit {
            return if takes.is_empty() {
                Vec::new()
            } else {
                vec![Step::Take(takes)]
            };
        }

        let mut next = record.at(Stage::Opening);
        next.switch.queues.clone_from(&self.accounts);
        if survey.bridges.is_empty() {
            vec![open_vhost(&next, now_ms)]
        } else {
            vec![Step::Store(next.into())]
        }
    }

    /// Updates the counts of one queue's found and moved messages. Appends to `takes` the order
    /// that the copying task needs for the queue, and to `obstacles` why the queue keeps the switch
    /// from being committed.
    fn copy_queue(
        &mut self,
        name: &str,
        queue: &QueueSurvey,
        copying: Option<[Copying; 2]>,
        takes: &mut Vec<Take>,
        obstacles: &mut Vec<String>,
    ) {
        let Take {
            ready,
            is_stream,
            is_auto_delete,
            ..
        } = queue.take;
        let is_taken = copying.is_some();
        let [before, after] = copying.unwrap_or_default();
        let mode = self
            .accounts
            .get(name)
            .map_or(TransferMode::Copied, |account| account.way);

        // A client whose connection was closed may not have given its messages back yet.
        let must_be_emptied = !mode.is_collected() && !mode.is_followed() && !is_stream;
        let is_contested = must_be_emptied && queue.consumers > after.consumers;
        if is_contested {
            obstacles.push(format!("queue '{name}' still has a consumer at the source"));
        }
        if ready == 0 && !is_stream && !is_taken {
            return;
        }

        let account = self.accounts.entry(name.to_owned()).or_default();
        if !is_taken {
            account.found = ready;
        }
        if mode.is_followed() || is_contested {
            return;
        }

        let needs_more_gets = is_auto_delete && ready > 0 && before.quiet_ms > 0;
        if !is_taken || needs_more_gets {
            takes.push(queue.take.clone());
        }

        account.moved = before.confirmed;
        let count = before.confirmed.count;
        let is_quiet = after.quiet_ms >= QUIET_MS;
        let has_all_found = count >= account.found;
        let has_delivered_all = if is_stream {
            is_quiet
        } else {
            ready == 0 && (has_all_found || is_quiet)
        };
        let is_empty = has_delivered_all && count == after.received;
        let has_enough = is_empty || (mode.is_collected() && has_all_found);
        if !is_taken || !has_enough || queue.moved < count {
            obstacles.push(format!(
                "queue '{name}' has {} of {} messages here",
                count.min(queue.moved),
                account.found.max(after.received)
            ));
        }
    }

    /// Undoes an attempt to switch over: puts the permissions back at the old broker, and deletes
    /// what was copied here.
    fn unlock(
        &mut self,
        record: &Migration,
        survey: &Survey,
        is_aborted: bool,
        now_ms: u64,
    ) -> Vec<Step> {
        let mut steps = Vec::new();
        // A frozen copying task still holds messages unacknowledged, which clients should get
        // first. So its connection is closed.
        if !survey.own.is_empty() && !self.has_closed {
            self.has_closed = true;
            steps.push(Step::Close(survey.own.clone()));
        }

        let mut missing = record.switch.permissions.clone();
        for set in &survey.permissions {
            missing.remove(set.user.as_str());
        }
        if let Some(restore) = set_access(missing.into_values().collect(), false) {
            steps.push(restore);
        }

        // A request that has timed out may still take a permission away, so they are put back for a
        // while.
        let has_settled = self.track_quiet(true, SETTLE_MS, now_ms);
        if has_settled {
            let stage = if is_aborted {
                Stage::Aborted
            } else {
                Stage::Copying
            };
            let next = Box::new(record.at(stage));
            let may_have_copies = record.switch.driver != 0;
            steps.push(if may_have_copies {
                Step::Clear(next)
            } else {
                Step::Store(next)
            });
        }
        steps
    }

    /// After the commit, acknowledges the copied messages at the old broker. If the task that
    /// copied them has ended, a new one takes them again, and recognizes them by their hashes.
    fn release(&mut self, record: &Migration, survey: &Survey, now_ms: u64) -> Vec<Step> {
        let originals = originals(record, survey);
        let is_late = now_ms >= self.entered_ms + RELEASE_MS_MAX;
        match &survey.holding {
            _ if is_late => {}
            Some([_, holding]) if holding.failure.is_some() => {
                return vec![Step::Acknowledge(Vec::new())];
            }
            Some([_, holding]) => {
                let is_awaited = |originals: &Originals<'_>| {
                    holding.queues.get(originals.name).is_some_and(|copying| {
                        copying.received < originals.moved.count && copying.quiet_ms < LATE_MS
                    })
                };
                if originals.iter().any(is_awaited) {
                    return Vec::new();
                }
            }
            // The messages are taken again only once: each time may count as a delivery, also of
            // messages that were not copied.
            None if originals.is_empty() || self.has_taken => {}
            None if !self.has_closed => {
                self.has_closed = true;
                return vec![Step::Close(survey.own.clone())];
            }
            None => {
                let takes: Vec<Take> = originals
                    .iter()
                    .filter(|originals| originals.queue.take.ready >= originals.moved.count)
                    .map(|originals| originals.queue.take.clone())
                    .collect();
                // Some queues have fewer ready messages than were copied. The earlier task may have
                // acknowledged them, so they are awaited only for a while.
                if takes.len() < originals.len() {
                    let are_all_up = originals.iter().all(|originals| !originals.queue.is_down);
                    let has_waited = self.track_quiet(are_all_up, LATE_MS, now_ms);
                    if !has_waited {
                        return Vec::new();
                    }
                }
                if !takes.is_empty() {
                    self.has_taken = true;
                    return vec![Step::Take(takes)];
                }
            }
        }

        let mut next = record.clone();
        next.switch.is_released = true;
        let acknowledged = originals
            .into_iter()
            .map(|originals| (originals.name.clone(), originals.moved));
        vec![
            Step::Acknowledge(acknowledged.collect()),
            Step::Store(next.into()),
        ]
    }

    /// Finishes the migration: removes the old broker's shovels and links, and sets up shovels here
    /// for the messages that are still in its queues after that.
    fn hand_over(&mut self, record: &Migration, survey: &Survey, now_ms: u64) -> Vec<Step> {
        let mut steps = Vec::new();
        if let Some(lock) = set_access(survey.permissions.clone(), true) {
            steps.push(lock);
        }
        if !survey.clients.is_empty() {
            steps.push(Step::Close(survey.clients.clone()));
        }
        // A frozen copying task would hide the messages that it holds unacknowledged.
        if survey.own.len() > 1 && !self.has_closed {
            self.has_closed = true;
            steps.push(Step::Close(survey.own.clone()));
        }

        self.obstacles.clear();
        for bridge in &survey.bridges {
            if bridge.is_replaced {
                steps.push(Step::Remove(bridge.clone()));
            }
            self.obstacles.push(format!(
                "{} '{}' stays at the source, because its copy does not run here",
                bridge.component, bridge.name
            ));
        }

        // For some seconds after the source has restarted, a quorum queue says that it is empty.
        let has_hidden_messages = survey.queues.values().any(QueueSurvey::has_hidden_messages);
        let wait_ms = if self.has_failed || has_hidden_messages {
            3 * LATE_MS
        } else {
            LATE_MS
        };
        let is_late = now_ms >= self.entered_ms + RELEASE_MS_MAX;
        let has_nothing_to_do = steps.is_empty() && self.obstacles.is_empty();
        let is_done = self.track_quiet(is_late || has_nothing_to_do, wait_ms, now_ms);
        if is_done {
            steps.push(Step::Follow(self.final_record(record, survey).into()));
        }
        steps
    }

    /// The migration's record in the stage `Done`, with the number of messages that each queue has
    /// left at the old broker for a shovel.
    fn final_record(&self, record: &Migration, survey: &Survey) -> Migration {
        let mut next = record.at(Stage::Done);
        next.switch.failure = self.obstacles.join("; ");
        for (name, queue) in &survey.queues {
            let mut account = next.switch.queues.remove(name).unwrap_or_default();
            account.left = if queue.take.is_stream {
                queue.take.ready.saturating_sub(account.moved.count)
            } else {
                queue.take.ready
            };
            // Nobody can tell when such messages become ready.
            if queue.has_hidden_messages() {
                account.way = if account.way.is_followed() {
                    TransferMode::FollowedAndCollected
                } else {
                    TransferMode::Collected
                };
            }
            if account != QueueTransfer::default() {
                next.switch.queues.insert(name.clone(), account);
            }
        }
        next
    }

    /// Records whether the condition for ending the stage (`is_quiet`) holds now. Returns whether
    /// it has held at every call for at least `for_ms`.
    fn track_quiet(&mut self, is_quiet: bool, for_ms: u64, now_ms: u64) -> bool {
        if !is_quiet {
            self.quiet_since_ms = None;
            return false;
        }
        let since_ms = *self.quiet_since_ms.get_or_insert(now_ms);
        now_ms >= since_ms + for_ms
    }
}

/// The copied messages that have to be acknowledged at the old broker, for each queue that still
/// exists there. Streams are left out, because they keep their messages.
fn originals<'a>(record: &'a Migration, survey: &'a Survey) -> Vec<Originals<'a>> {
    let mut originals = Vec::new();
    for (name, account) in &record.switch.queues {
        if account.moved.count > 0
            && let Some(queue) = survey.queues.get(name)
            && !queue.take.is_stream
        {
            originals.push(Originals {
                name,
                moved: account.moved,
                queue,
            });
        }
    }
    originals
}

/// Why a switch that is not committed cannot succeed, in words for operators; `None` if it can.
fn reason_to_undo(record: &Migration, survey: &Survey) -> Option<String> {
    if let Some([_, holding]) = &survey.holding
        && let Some(failure) = &holding.failure
    {
        return Some(format!(
            "{failure}. Fix that and switch again, or let the queue --follow"
        ));
    }
    // RabbitMQ 3 does not export the bindings of such a queue either.
    if let Some((name, _)) = survey.queues.iter().find(|(_, queue)| queue.is_down) {
        return Some(format!(
            "queue '{name}' is down at the source. Start its node, or delete it there, and switch \
             again"
        ));
    }
    let uncollected = survey
        .delayed
        .iter()
        .find(|exchange| !record.switch.delayed.contains(*exchange));
    uncollected.map(|exchange| {
        format!("exchange '{exchange}' has got delayed messages since the checks. Switch again")
    })
}

/// The step that begins to undo an attempt to switch the clients over, for this reason.
fn undo(record: &Migration, reason: &str) -> Step {
    let mut next = record.at(Stage::Unlocking { is_aborted: false });
    next.switch.failure = format!("the switch was undone: {reason}");
    Step::Store(next.into())
}

/// The step that lets clients into the vhost here, and records how long they have waited.
fn open_vhost(record: &Migration, now_ms: u64) -> Step {
    let mut next = record.at(Stage::Releasing);
    next.switch.pause_ms = Some(now_ms.saturating_sub(record.switch.began_ms));
    Step::Store(next.into())
}

/// The step that takes these permissions away or puts them back; `None` if there are none.
fn set_access(permissions: Vec<SetPermissions>, is_locked: bool) -> Option<Step> {
    (!permissions.is_empty()).then_some(Step::SetAccess {
        permissions,
        is_locked,
    })
}
