//! Decides the next steps of a vhost's migration, from its record and a survey of both brokers.
//!
//! A driver remembers only how long something has lasted, so a new one can take over at any step. Two may run at once:
//! the metadata refuse the changes of the one whose record is outdated.

use std::collections::BTreeMap;

use warren_core::metadata::SetPermissions;
use warren_core::metadata::migration::{Account, Migration, Stage};

use super::frames::CLOSE_STEP_MS;

/// A switch that has not locked the source after this time is undone.
const LOCK_MS_MAX: u64 = 30_000;
/// The source counts as empty once it has looked so for longer than its statistics are late, which is 5 s.
const QUIET_MS: u64 = 6_000;
/// A mover is idle once it has got nothing for this time: a few round trips of a long link.
const IDLE_MS: u64 = 1_000;
/// However long the lock has taken, the vhost's own shovels get this time to subscribe before clients publish.
const START_MS: u64 = 500;
/// Each mover has a connection, and holds its prefetched messages in memory.
const MOVERS_MAX: usize = 64;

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
    /// What else may still put messages into the source's queues, in words.
    pub feeders: Vec<String>,
    /// The source's queues by name, but for the exclusive ones.
    pub queues: BTreeMap<String, QueueSurvey>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceBridge {
    pub component: String,
    pub name: String,
    /// Whether removing it misses nothing: its messages wait in a queue that stays, or its copy here runs.
    pub is_replaced: bool,
}

#[derive(Clone, Debug, Default)]
pub struct QueueSurvey {
    /// The messages that a mover could get now; `None` if the source cannot tell.
    pub ready: Option<u64>,
    /// All messages by the source's statistics, which are late, but include unacknowledged and delayed ones.
    pub total: u64,
    pub consumers: u64,
    /// A stream's `ready` is late too.
    pub is_stream: bool,
    /// The messages that the mover has taken, and the queue here has not.
    pub held: u64,
    /// Whether this cluster has the queue, and a consumer of it.
    pub is_here: bool,
    pub is_consumed_here: bool,
    /// The messages that the queue here has taken from movers; 0 if it does not answer.
    pub moved: u64,
    pub mover: Mover,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Mover {
    /// It starts, has unconfirmed messages, or does not exist.
    #[default]
    Busy,
    /// It runs, and all these messages are confirmed.
    Confirmed(u64),
    /// It has failed or is blocked, for this reason.
    Stuck(String),
}

/// Steps are performed in their order, until one fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Store(Box<Migration>),
    /// Copies the definitions, and then stores this record.
    Copy(Box<Migration>),
    /// Takes these permissions away at the source, or puts them back. [`Driver::amend`] follows, even after a failure.
    SetAccess {
        permissions: Vec<SetPermissions>,
        is_locked: bool,
    },
    Close(Vec<String>),
    Remove(SourceBridge),
}

/// Drives one stage of one attempt to switch.
#[derive(Debug, Default)]
pub struct Driver {
    stage: (Stage, u64),
    entered_ms: u64,
    has_closed: bool,
    /// Since when nothing has kept the stage from ending.
    quiet_ms: Option<u64>,
    /// The state of each mover, and since when it has that.
    movers: BTreeMap<String, (Mover, u64)>,
    /// The record's accounts, with the figures of the latest survey.
    pub accounts: BTreeMap<String, Account>,
    /// Whether a queue has just waited for a mover, so that the next survey should follow soon.
    pub has_waiting: bool,
    /// What keeps the migration from ending, in words.
    pub obstacles: Vec<String>,
    /// Why the latest survey or step has failed; empty if it has not.
    pub failure: String,
}

impl Driver {
    /// Whether a record in this stage needs a driver.
    pub fn is_needed(stage: Stage) -> bool {
        !matches!(stage, Stage::Relaying | Stage::Aborted | Stage::Done)
    }

    /// Precedes each survey. Returns when [`Driver::on_deadline`] is due, whether or not the survey has ended by then.
    pub fn begin(&mut self, record: &Migration, now_ms: u64) -> Option<u64> {
        let (stage, switch) = ((record.stage, record.switch.began_ms), &record.switch);
        if self.stage != stage {
            *self = Self { stage, entered_ms: now_ms, accounts: switch.queues.clone(), ..Self::default() };
        }
        match record.stage {
            Stage::Locking => Some(self.entered_ms + LOCK_MS_MAX),
            // The clock of the node that began the switch may be ahead.
            Stage::Moving => Some(
                switch
                    .began_ms
                    .min(self.entered_ms)
                    .saturating_add(switch.pause_ms_max)
                    .max(self.entered_ms + START_MS),
            ),
            _ => None,
        }
    }

    /// The clients have waited long enough.
    pub fn on_deadline(&self, record: &Migration, now_ms: u64) -> Step {
        if record.stage == Stage::Moving {
            return self.open(record, now_ms);
        }
        let mut next = record.at(Stage::Unlocking { is_aborted: false });
        let cause = if self.failure.is_empty() { "the source is too slow" } else { &self.failure };
        next.switch.failure = format!("the switch was undone after {} s: {cause}", LOCK_MS_MAX / 1_000);
        Step::Store(next.into())
    }

    pub fn on_failure(&mut self, reason: String) {
        (self.failure, self.quiet_ms, self.has_closed) = (reason, None, false);
    }

    /// The source knows no revisions, so it obeys a driver that was frozen, too. Returns what undoes a step that does not
    /// suit the `record` as it is after the step.
    pub fn amend(step: &Step, record: &Migration) -> Option<Step> {
        let Step::SetAccess { permissions, is_locked } = step else { return None };
        let is_saved = permissions.iter().all(|set| record.switch.permissions.contains_key(set.user.as_str()));
        let must_lock = record.stage.has_moved() || (record.stage == Stage::Locking && is_saved);
        set_access(permissions.clone(), must_lock).filter(|_| must_lock != *is_locked)
    }

    pub fn decide(&mut self, record: &Migration, survey: &Survey, now_ms: u64) -> Vec<Step> {
        match record.stage {
            Stage::Copying => vec![Step::Copy(record.at(Stage::Relaying).into())],
            Stage::Locking => self.lock(record, survey, now_ms),
            Stage::Unlocking { is_aborted } => {
                let mut missing = record.switch.permissions.clone();
                survey.permissions.iter().for_each(|set| drop(missing.remove(set.user.as_str())));
                let next = record.at(if is_aborted { Stage::Aborted } else { Stage::Relaying });
                // A request that has timed out may still take a permission away, so they are put back for a while.
                let is_over = self.is_quiet(true, IDLE_MS, now_ms);
                let unlock = set_access(missing.into_values().collect(), false);
                unlock.into_iter().chain(is_over.then(|| Step::Store(next.into()))).collect()
            }
            Stage::Moving | Stage::Draining => self.drain(record, survey, now_ms),
            Stage::Relaying | Stage::Aborted | Stage::Done => Vec::new(),
        }
    }

    fn lock(&mut self, record: &Migration, survey: &Survey, now_ms: u64) -> Vec<Step> {
        let mut next = record.clone();
        next.switch.permissions.extend(survey.permissions.iter().map(|set| (set.user.to_string(), set.clone())));
        if next != *record {
            return vec![Step::Store(next.into())];
        }
        // Relayed clients get their last confirms first. The lock would close their channels with an error.
        let has_clients = !survey.clients.is_empty() || survey.own.len() > 1;
        if has_clients && now_ms < self.entered_ms + CLOSE_STEP_MS {
            return Vec::new();
        }
        if let Some(lock) = set_access(survey.permissions.clone(), true) {
            return vec![lock];
        }
        // Open channels outlive their permissions. A closed connection is listed until its client answers.
        if has_clients && !std::mem::replace(&mut self.has_closed, true) {
            return vec![Step::Close([&survey.clients[..], &survey.own].concat())];
        }
        self.update_accounts(record, survey, now_ms);
        (next.stage, next.switch.queues) = (Stage::Moving, self.accounts.clone());
        vec![Step::Copy(next.into())]
    }

    fn drain(&mut self, record: &Migration, survey: &Survey, now_ms: u64) -> Vec<Step> {
        let is_awaited = self.update_accounts(record, survey, now_ms);
        self.obstacles = self.obstacles(record, survey);
        let mut next = record.clone();
        next.switch.queues.clone_from(&self.accounts);
        let mut steps = Vec::new();
        if record.stage == Stage::Moving && !is_awaited && !survey.has_starting_bridge {
            steps.push(self.open(record, now_ms));
        } else if self.is_quiet(record.stage == Stage::Draining && self.obstacles.is_empty(), QUIET_MS, now_ms) {
            steps.push(Step::Store(next.at(Stage::Done).into()));
        } else if !with_mover(&next).eq(with_mover(record)) {
            steps.push(Step::Store(next.into()));
        }
        if record.stage == Stage::Draining {
            steps.extend(set_access(survey.permissions.clone(), true));
            steps.extend((!survey.clients.is_empty()).then(|| Step::Close(survey.clients.clone())));
        }
        steps.extend(survey.bridges.iter().filter(|bridge| bridge.is_replaced).cloned().map(Step::Remove));
        steps
    }

    fn open(&self, record: &Migration, now_ms: u64) -> Step {
        let mut next = record.at(Stage::Draining);
        next.switch.queues.clone_from(&self.accounts);
        next.switch.pause_ms = Some(now_ms.saturating_sub(record.switch.began_ms));
        Step::Store(next.into())
    }

    /// Takes the survey's figures, and chooses the queues that have a mover. Returns whether a backlog is on its way that
    /// the clients should wait for.
    fn update_accounts(&mut self, record: &Migration, survey: &Survey, now_ms: u64) -> bool {
        // A consumer that has not answered its close still holds its messages.
        let may_have_messages = |queue: &QueueSurvey| queue.ready != Some(0) || queue.consumers > 0 || queue.is_stream;
        for (name, _) in survey.queues.iter().filter(|(_, queue)| may_have_messages(queue) || queue.total > 0) {
            self.accounts.entry(name.clone()).or_default();
        }
        let gone = QueueSurvey { ready: Some(0), ..QueueSurvey::default() };
        let (mut waiting, mut idle, mut busy) = (Vec::new(), Vec::new(), 0);
        // Whether a backlog is awaited in a queue without consumers, and in one with consumers.
        let (mut awaited, mut has_stuck, mut has_left) = ([false; 2], false, false);
        for (name, account) in &mut self.accounts {
            let queue = survey.queues.get(name).unwrap_or(&gone);
            account.is_overtaken |= record.stage.is_open() && queue.moved > account.moved;
            account.moved = account.moved.max(queue.moved);
            account.left = queue.ready.map_or(account.left, |ready| ready + queue.held);
            let (mover, since_ms) = self.movers.entry(name.clone()).or_default();
            if *mover != queue.mover {
                (*mover, *since_ms) = (queue.mover.clone(), now_ms);
            }
            let (is_confirmed, is_stuck) = (matches!(mover, Mover::Confirmed(_)), matches!(mover, Mover::Stuck(_)));
            let (has_lasted, is_uncounted) =
                (now_ms >= *since_ms + IDLE_MS, queue.is_stream && !record.stage.is_open());
            let is_empty = match is_uncounted {
                true => (is_confirmed && has_lasted) || (record.stage == Stage::Moving && !account.is_overtaken),
                false => queue.ready == Some(0) && queue.held == 0,
            };
            // Any other consumer is a client or an earlier mover, whose messages have yet to come back.
            let has_arrived = is_empty
                && match account.has_mover && !is_stuck {
                    true => is_confirmed && queue.consumers <= 1 && (account.moved >= account.found || has_lasted),
                    false => queue.consumers == 0,
                };
            let may_move = (queue.is_here || record.stage == Stage::Locking) && !stays(record, account, queue);
            account.has_mover &= may_move;
            if record.stage == Stage::Locking {
                (account.found, account.is_overtaken) = (account.left, may_have_messages(queue) && may_move);
            } else if record.stage == Stage::Moving {
                account.is_overtaken |= may_move && !is_empty && !account.has_mover;
                account.is_overtaken &= !has_arrived;
            }
            if queue.is_stream && has_arrived {
                (account.found, account.left) = (account.moved, 0);
            }
            // A full queue takes no more until its consumers are back.
            let is_full = is_stuck && queue.held > 0;
            awaited[usize::from(account.had_consumers)] |= account.is_overtaken && may_move && !is_full;
            (has_stuck, has_left) = (has_stuck || is_stuck, has_left || !is_empty);
            match account.has_mover {
                true if has_arrived => idle.push(account),
                true => busy += usize::from(!is_stuck),
                false if may_move && !is_empty && queue.ready.is_some() => waiting.push(account),
                false => {}
            }
        }
        waiting.retain(|account| account.had_consumers || !awaited[1] || record.stage.is_open());
        waiting.sort_by_key(|account| !account.had_consumers);
        self.has_waiting = !waiting.is_empty();
        // An idle mover stays for what retry queues pass on, unless another mover may need its connection.
        let is_over = !has_left && survey.feeders.is_empty() && record.stage.is_open();
        if is_over || has_stuck || busy + idle.len() + waiting.len() > MOVERS_MAX {
            idle.into_iter().for_each(|account| account.has_mover = false);
        }
        waiting.into_iter().take(MOVERS_MAX.saturating_sub(busy)).for_each(|account| account.has_mover = true);
        awaited.contains(&true)
    }

    fn obstacles(&self, record: &Migration, survey: &Survey) -> Vec<String> {
        let mut obstacles = survey.feeders.clone();
        for (name, queue) in &survey.queues {
            let why = match (self.accounts.get(name), &queue.mover) {
                _ if queue.ready.is_none() => "is down at the source".to_owned(),
                (_, Mover::Stuck(reason)) => format!("does not move: {reason}"),
                _ if queue.ready == Some(0) => continue,
                _ if !queue.is_here => "has messages at the source, which move once it is declared here".to_owned(),
                (Some(account), _) if stays(record, account, queue) => {
                    "has messages that wait to expire at the source; `finish --now` moves them".to_owned()
                }
                _ => "is being moved".to_owned(),
            };
            obstacles.push(format!("queue '{name}' {why}"));
        }
        obstacles.extend(survey.bridges.iter().map(|SourceBridge { component, name, .. }| {
            format!("{component} '{name}' stays at the source until its copy runs here")
        }));
        obstacles.extend(survey.permissions.iter().map(|set| format!("user '{}' is not locked out", set.user)));
        obstacles.extend(survey.clients.iter().map(|name| format!("connection {name} is open at the source")));
        // A count leaves out what a mover holds, also a frozen one. That comes back when its connection ends.
        let may_hold = survey.own.len() > 1 || with_mover(record).next().is_some();
        if obstacles.is_empty() && (may_hold || survey.queues.values().any(|queue| queue.total > 0)) {
            obstacles.push("the source may still have unacknowledged messages".to_owned());
        }
        obstacles
    }

    /// Whether `holds` has been true in all surveys of the last `for_ms`.
    fn is_quiet(&mut self, holds: bool, for_ms: u64, now_ms: u64) -> bool {
        self.quiet_ms = holds.then(|| self.quiet_ms.unwrap_or(now_ms));
        self.quiet_ms.is_some_and(|since_ms| now_ms >= since_ms + for_ms)
    }
}

/// Whether a queue's messages are left to expire at the source.
fn stays(record: &Migration, account: &Account, queue: &QueueSurvey) -> bool {
    account.is_timed && !queue.is_consumed_here && !record.switch.is_hurried
}

fn with_mover(record: &Migration) -> impl Iterator<Item = &String> {
    record.switch.queues.iter().filter(|(_, account)| account.has_mover).map(|(name, _)| name)
}

fn set_access(permissions: Vec<SetPermissions>, is_locked: bool) -> Option<Step> {
    (!permissions.is_empty()).then_some(Step::SetAccess { permissions, is_locked })
}
