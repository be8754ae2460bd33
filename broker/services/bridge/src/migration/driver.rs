//! Decides the next steps of a vhost's migration, from its record and a survey of both brokers.
//!
//! A new driver can take over at any step: it undoes a switch that is not committed, and completes
//! one that is. Two may run at once: the metadata refuse the changes of the one whose record is
//! outdated.

use std::collections::BTreeMap;

use warren_machines::metadata::SetPermissions;
use warren_machines::metadata::migration::{Copied, Migration, QueueTransfer, Stage, TransferMode};

use super::frames::CLOSE_STEP_MS;

/// How long the source may take to obey a request that has timed out.
const SETTLE_MS: u64 = 1_000;
/// A queue has delivered all that it will once it has delivered nothing for this time, in which the
/// source has answered. That is only needed for a stream, and for a queue whose messages expire.
const QUIET_MS: u64 = 500;
/// The source's statistics are up to 5 s late.
const LATE_MS: u64 = 6_000;
/// How long the vhost's own shovels have to subscribe before clients publish.
const START_MS: u64 = 1_000;
/// After this time, a driver no longer waits for the originals that an earlier one held, nor for a
/// bridge's copy to run.
const RELEASE_MS_MAX: u64 = 60_000;
/// A reason names no more queues than this.
const NAMES_MAX: usize = 5;

/// What was seen of a vhost. The connections were listed before the messages were counted.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The permissions at the source, but for those of the migration's administrator.
    pub permissions: Vec<SetPermissions>,
    /// The names of the clients' connections to the source.
    pub clients: Vec<String>,
    /// The names of those that may be this cluster's own. One of them has made this survey.
    pub own: Vec<String>,
    /// The source's shovels and federation upstreams.
    pub bridges: Vec<SourceBridge>,
    /// Whether one of their copies here has not made its first attempt.
    pub has_starting_bridge: bool,
    /// The source's delayed exchanges that may have messages.
    pub delayed: Vec<String>,
    /// What this driver's copier had before the messages were counted, and after that.
    pub holding: Option<[Holding; 2]>,
    /// The source's queues by name, but for the exclusive ones.
    pub queues: BTreeMap<String, QueueSurvey>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceBridge {
    pub component: String,
    pub name: String,
    /// Whether removing it misses nothing: its messages wait in a queue that stays, or its copy
    /// here runs.
    pub is_replaced: bool,
}

#[derive(Clone, Debug, Default)]
pub struct QueueSurvey {
    /// How a copier would take from it, and how many messages it could get now. That is late for a
    /// stream.
    pub take: Take,
    /// All its messages by the source's statistics, which are late, but include unacknowledged and
    /// delayed ones.
    pub total: u64,
    pub is_down: bool,
    pub consumers: u64,
    /// The messages that the queue here has taken from copiers; 0 if it does not answer.
    pub moved: u64,
}

/// An order for a copier.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Take {
    pub queue: String,
    pub ready: u64,
    pub is_stream: bool,
    /// The queue would go with a consumer, so only the `ready` messages are taken, with
    /// `basic.get`.
    pub is_auto_delete: bool,
    pub delivery_limit: Option<u64>,
}

/// What a copier has.
#[derive(Clone, Debug, Default)]
pub struct Holding {
    pub queues: BTreeMap<String, Copying>,
    /// Why it has ended, and given everything back.
    pub failure: Option<String>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Copying {
    pub received: u64,
    /// Those that the queue here has confirmed.
    pub confirmed: Copied,
    /// How many of the queue's consumers may be the copier's.
    pub consumers: u64,
    /// For how long the source has had nothing on its way.
    pub quiet_ms: u64,
}

/// Steps are performed in their order, until one fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Store(Box<Migration>),
    /// Copies the definitions, and then stores this record.
    Copy(Box<Migration>),
    /// Takes these permissions away at the source, or puts them back. [`Driver::amend`] follows,
    /// even after a failure.
    SetAccess {
        permissions: Vec<SetPermissions>,
        is_locked: bool,
    },
    Close(Vec<String>),
    /// Gives orders to the copier, which starts if there is none and the record is still current.
    /// Only in the stage `Moving` does it copy.
    Take(Vec<Take>),
    /// Has the copier acknowledge these originals as far as it holds them, and ends it.
    Acknowledge(Vec<(String, Copied)>),
    /// Deletes the vhost's messages here, and then stores this record.
    Clear(Box<Migration>),
    /// Sets the shovels that this record [needs](needs_shovel), and then stores it.
    Follow(Box<Migration>),
    Remove(SourceBridge),
}

/// Drives one stage of one attempt to switch.
#[derive(Debug, Default)]
pub struct Driver {
    /// Random, and not 0.
    pub id: u64,
    stage: (Stage, u64, bool),
    entered_ms: u64,
    has_closed: bool,
    has_taken: bool,
    has_failed: bool,
    /// Since when nothing has kept the stage from ending.
    quiet_ms: Option<u64>,
    /// The record's accounts, with the metrics of the latest survey.
    pub accounts: BTreeMap<String, QueueTransfer>,
    /// What keeps the stage from ending, in words.
    pub obstacles: Vec<String>,
    /// Why the latest survey or step has failed; empty if it has not.
    pub failure: String,
}

/// Whether a shovel has to move messages of this queue after the switch.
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

    /// Whether a record in this stage needs a driver.
    pub fn is_needed(stage: Stage) -> bool {
        !matches!(stage, Stage::Relaying | Stage::Aborted | Stage::Done)
    }

    /// Whether a copier that was started for the attempt that began at this time may go on holding
    /// its messages.
    pub fn may_hold(record: &Migration, began_ms: u64) -> bool {
        let is_needed = matches!(
            record.stage,
            Stage::Moving | Stage::Opening | Stage::Releasing
        );
        is_needed && record.switch.began_ms == began_ms && !record.switch.is_released
    }

    /// Precedes each survey. Returns when [`Driver::on_deadline`] is due, whether or not the survey
    /// has ended by then.
    pub fn begin(&mut self, record: &Migration, now_ms: u64) -> Option<u64> {
        let stage = (
            record.stage,
            record.switch.began_ms,
            record.switch.is_released,
        );
        let switch = &record.switch;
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

    /// The clients have waited long enough.
    pub fn on_deadline(&self, record: &Migration, now_ms: u64) -> Step {
        if record.stage == Stage::Opening {
            return open(record, now_ms);
        } else if record.stage == Stage::Moving && record.switch.driver != self.id {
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

    pub fn on_failure(&mut self, reason: String) {
        self.failure = reason;
        self.quiet_ms = None;
        self.has_closed = false;
        self.has_taken = false;
        self.has_failed = true;
    }

    /// The source knows no revisions, so it obeys a driver that was frozen, too. Returns what
    /// undoes a step that does not suit the `record` as it is after the step.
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
        set_access(permissions.clone(), must_lock).filter(|_| must_lock != *is_locked)
    }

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
            Stage::Opening => {
                Vec::from_iter((!survey.has_starting_bridge).then(|| open(record, now_ms)))
            }
            Stage::Releasing if !record.switch.is_released => self.release(record, survey, now_ms),
            Stage::Releasing => self.hand_over(record, survey, now_ms),
            Stage::Relaying | Stage::Aborted | Stage::Done => Vec::new(),
        }
    }

    fn lock(&mut self, record: &Migration, survey: &Survey, now_ms: u64) -> Vec<Step> {
        let mut next = record.clone();
        next.switch.permissions.extend(
            survey
                .permissions
                .iter()
                .map(|set| (set.user.to_string(), set.clone())),
        );
        if next != *record {
            return vec![Step::Store(next.into())];
        }
        // Relayed clients get their last confirms first. The lock would close their channels with
        // an error.
        let has_clients = !survey.clients.is_empty() || survey.own.len() > 1;
        if has_clients && now_ms < self.entered_ms + CLOSE_STEP_MS {
            return Vec::new();
        }
        if let Some(lock) = set_access(survey.permissions.clone(), true) {
            return vec![lock];
        }
        // Open channels outlive their permissions. A closed connection is listed until its client
        // answers.
        if has_clients && !std::mem::replace(&mut self.has_closed, true) {
            return vec![Step::Close([&survey.clients[..], &survey.own].concat())];
        }
        next.stage = Stage::Moving;
        next.switch.driver = self.id;
        next.attempts = record.attempts + 1;
        vec![Step::Copy(next.into())]
    }

    /// Has the copier take what the source has, and commits once two surveys in a row have found
    /// all of it here. The second one finds the dead letters that were between two queues during
    /// the first.
    fn copy(&mut self, record: &Migration, survey: &Survey, now_ms: u64) -> Vec<Step> {
        let mut takes = Vec::new();
        let mut late = Vec::new();
        for (name, queue) in &survey.queues {
            let Take {
                ready,
                is_stream,
                is_auto_delete,
                ..
            } = queue.take;
            let copying = survey
                .holding
                .as_ref()
                .and_then(|both| Some([both[0].queues.get(name)?, both[1].queues.get(name)?]));
            let way = self
                .accounts
                .get(name)
                .map_or(TransferMode::Copied, |account| account.way);
            // A client whose connection was closed may not have given its messages back yet.
            let own = copying.map_or(0, |[_, after]| after.consumers);
            let is_contested =
                !way.is_collected() && !way.is_followed() && !is_stream && queue.consumers > own;
            if is_contested {
                late.push(format!("queue '{name}' still has a consumer at the source"));
            }
            if ready == 0 && !is_stream && copying.is_none() {
                continue;
            }
            let account = self.accounts.entry(name.clone()).or_default();
            if copying.is_none() {
                account.found = ready;
            }
            if way.is_followed() || is_contested {
                continue;
            }
            if copying.is_none_or(|[before, _]| is_auto_delete && ready > 0 && before.quiet_ms > 0)
            {
                takes.push(queue.take.clone());
            }
            let [before, after] =
                copying.map_or_else(Default::default, |both| both.map(|copying| *copying));
            let count = before.confirmed.count;
            let is_quiet = after.quiet_ms >= QUIET_MS;
            let has_all_found = count >= account.found;
            let is_empty = count == after.received
                && if is_stream {
                    is_quiet
                } else {
                    ready == 0 && (has_all_found || is_quiet)
                };
            account.moved = before.confirmed;
            if copying.is_none()
                || !(is_empty || way.is_collected() && has_all_found)
                || queue.moved < count
            {
                late.push(format!(
                    "queue '{name}' has {} of {} messages here",
                    count.min(queue.moved),
                    account.found.max(after.received)
                ));
            }
        }
        let has_all = late.is_empty();
        late.truncate(NAMES_MAX);
        self.obstacles = late;
        if !self.is_quiet(has_all, 1, now_ms) {
            return Vec::from_iter((!takes.is_empty()).then_some(Step::Take(takes)));
        }
        let mut next = record.at(Stage::Opening);
        next.switch.queues.clone_from(&self.accounts);
        vec![if survey.bridges.is_empty() {
            open(&next, now_ms)
        } else {
            Step::Store(next.into())
        }]
    }

    fn unlock(
        &mut self,
        record: &Migration,
        survey: &Survey,
        is_aborted: bool,
        now_ms: u64,
    ) -> Vec<Step> {
        let mut missing = record.switch.permissions.clone();
        survey
            .permissions
            .iter()
            .for_each(|set| drop(missing.remove(set.user.as_str())));
        // A frozen copier still holds its messages, which clients should get first.
        let close = !survey.own.is_empty() && !std::mem::replace(&mut self.has_closed, true);
        let mut steps = Vec::from_iter(close.then(|| Step::Close(survey.own.clone())));
        steps.extend(set_access(missing.into_values().collect(), false));
        // A request that has timed out may still take a permission away, so they are put back for a
        // while.
        if self.is_quiet(true, SETTLE_MS, now_ms) {
            let next = Box::new(record.at(if is_aborted {
                Stage::Aborted
            } else {
                Stage::Copying
            }));
            steps.push(if record.switch.driver == 0 {
                Step::Store(next)
            } else {
                Step::Clear(next)
            });
        }
        steps
    }

    /// Acknowledges the originals. If their copier has ended, a new one takes them again, and knows
    /// them by their hashes.
    fn release(&mut self, record: &Migration, survey: &Survey, now_ms: u64) -> Vec<Step> {
        let originals = record
            .switch
            .queues
            .iter()
            .filter(|(_, account)| account.moved.count > 0);
        let originals = originals
            .filter_map(|(name, account)| Some((name, account.moved, survey.queues.get(name)?)));
        let originals = Vec::from_iter(originals.filter(|(.., queue)| !queue.take.is_stream));
        let is_late = now_ms >= self.entered_ms + RELEASE_MS_MAX;
        match &survey.holding {
            Some(
                [
                    _,
                    Holding {
                        failure: Some(_), ..
                    },
                ],
            ) if !is_late => return vec![Step::Acknowledge(Vec::new())],
            Some([_, holding]) => {
                let is_awaited = |(name, moved, _): &(&String, Copied, _)| {
                    holding
                        .queues
                        .get(*name)
                        .is_some_and(|it| it.received < moved.count && it.quiet_ms < LATE_MS)
                };
                if originals.iter().any(is_awaited) && !is_late {
                    return Vec::new();
                }
            }
            // Each attempt may count as a delivery, also of messages that are no originals.
            None if originals.is_empty() || is_late || self.has_taken => {}
            None if !std::mem::replace(&mut self.has_closed, true) => {
                return vec![Step::Close(survey.own.clone())];
            }
            None => {
                let are_back = Vec::from_iter(
                    originals
                        .iter()
                        .filter(|(_, moved, queue)| queue.take.ready >= moved.count),
                );
                // The earlier copier may also have acknowledged them.
                if are_back.len() < originals.len()
                    && !self.is_quiet(
                        originals.iter().all(|(.., queue)| !queue.is_down),
                        LATE_MS,
                        now_ms,
                    )
                {
                    return Vec::new();
                }
                let takes = Vec::from_iter(are_back.iter().map(|(.., queue)| queue.take.clone()));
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
            .map(|(name, moved, _)| (name.clone(), moved));
        vec![
            Step::Acknowledge(acknowledged.collect()),
            Step::Store(next.into()),
        ]
    }

    /// Removes the source's bridges, and leaves to shovels whatever is in its queues after that.
    fn hand_over(&mut self, record: &Migration, survey: &Survey, now_ms: u64) -> Vec<Step> {
        let mut steps = Vec::from_iter(set_access(survey.permissions.clone(), true));
        steps.extend((!survey.clients.is_empty()).then(|| Step::Close(survey.clients.clone())));
        // A frozen copier would hide the messages that it holds.
        if survey.own.len() > 1 && !std::mem::replace(&mut self.has_closed, true) {
            steps.push(Step::Close(survey.own.clone()));
        }
        steps.extend(
            survey
                .bridges
                .iter()
                .filter(|bridge| bridge.is_replaced)
                .cloned()
                .map(Step::Remove),
        );
        let bridges = survey.bridges.iter().map(
            |SourceBridge {
                 component, name, ..
             }| {
                format!(
                    "{component} '{name}' stays at the source, because its copy does not run here"
                )
            },
        );
        self.obstacles = bridges.collect();
        let is_late = now_ms >= self.entered_ms + RELEASE_MS_MAX;
        let has_hidden = |queue: &QueueSurvey| {
            queue.is_down || (queue.total > queue.take.ready && !queue.take.is_stream)
        };
        // For some seconds after the source has restarted, a quorum queue says that it is empty.
        let quiet_ms = if self.has_failed || survey.queues.values().any(has_hidden) {
            3 * LATE_MS
        } else {
            LATE_MS
        };
        if self.is_quiet(
            is_late || (steps.is_empty() && self.obstacles.is_empty()),
            quiet_ms,
            now_ms,
        ) {
            let mut next = record.at(Stage::Done);
            next.switch.failure = self.obstacles.join("; ");
            for (name, queue @ QueueSurvey { take, .. }) in &survey.queues {
                let mut account = next.switch.queues.remove(name).unwrap_or_default();
                account.left = take.ready.saturating_sub(if take.is_stream {
                    account.moved.count
                } else {
                    0
                });
                // Nobody can tell when such messages become ready.
                account.way = match (has_hidden(queue), account.way.is_followed()) {
                    (false, _) => account.way,
                    (true, false) => TransferMode::Collected,
                    (true, true) => TransferMode::FollowedAndCollected,
                };
                next.switch
                    .queues
                    .extend((account != QueueTransfer::default()).then(|| (name.clone(), account)));
            }
            steps.push(Step::Follow(next.into()));
        }
        steps
    }

    /// Whether `holds` has been true in all surveys of the last `for_ms`.
    fn is_quiet(&mut self, holds: bool, for_ms: u64, now_ms: u64) -> bool {
        self.quiet_ms = holds.then(|| self.quiet_ms.unwrap_or(now_ms));
        self.quiet_ms
            .is_some_and(|since_ms| now_ms >= since_ms + for_ms)
    }
}

fn reason_to_undo(record: &Migration, survey: &Survey) -> Option<String> {
    if let Some(
        [
            _,
            Holding {
                failure: Some(failure),
                ..
            },
        ],
    ) = &survey.holding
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

fn undo(record: &Migration, reason: &str) -> Step {
    let mut next = record.at(Stage::Unlocking { is_aborted: false });
    next.switch.failure = format!("the switch was undone: {reason}");
    Step::Store(next.into())
}

fn open(record: &Migration, now_ms: u64) -> Step {
    let mut next = record.at(Stage::Releasing);
    next.switch.pause_ms = Some(now_ms.saturating_sub(record.switch.began_ms));
    Step::Store(next.into())
}

fn set_access(permissions: Vec<SetPermissions>, is_locked: bool) -> Option<Step> {
    (!permissions.is_empty()).then_some(Step::SetAccess {
        permissions,
        is_locked,
    })
}
