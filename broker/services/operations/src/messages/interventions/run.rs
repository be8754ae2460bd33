//! Carries out an intervention, in steps.
//!
//! ```text
//!   ┌─▶ the leader's node scans on ── numbers ──▶ a command of the queue, for each target ─┐
//!   └──────────────────────────────────────── counts ◀─────────────────────────────────────┘
//! ```
//!
//! The queue keeps all that matters for safety. If this node dies, the last command still ends as
//! it should, and the messages of later steps stay where they are.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use serde_json::{Map, Value};
use tokio::sync::oneshot;
use tokio::time::{Duration, Instant, sleep, sleep_until};
use warren_api::{Beginning, Caller, Cause, Failure, Scope};
use warren_directory::clock;
use warren_directory::one_shot::{NoReply, ask_queue_within};
use warren_machines::auth::PermissionCheck;
use warren_machines::metadata::{Access, Change, Kind, Queue};
use warren_machines::queue::MESSAGES_PER_COMMAND_MAX;
use warren_proto::queue::{Act, Acted, act, reply};
use warren_proto::record::{Command, SessionId};

use super::Report;
use crate::cluster::replicas::{leader_of, replicas_of_group};
use crate::messages::browse::{MessageRow, MessageRowState};
use crate::messages::replays::{ReplayRequest, ReplayRow, ReplayState, Replays};
use crate::messages::selection::{self, Criteria, Cursor, Hit, Hits};
use crate::{Broker, user_sessions};

/// How long a step waits for its queue and its target. That covers several changes of leader.
const PATIENCE: Duration = Duration::from_secs(60);
/// The pause before a step is repeated, because the queue is changing its leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// In how many steps a paced intervention does the work of one second.
const STEPS_PER_SECOND: u64 = 10;
/// How many messages a dry run shows, and how many bytes of each body.
const SAMPLE_LEN: usize = 5;
const SAMPLE_BODY_MAX: usize = 256;

/// What happens to the selected messages.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::messages) enum Action {
    Move(Target),
    Discard,
    /// Makes them due at this time, in milliseconds since 1970, or else at once.
    Reschedule {
        due_at_ms: Option<u64>,
    },
    CancelPending,
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::messages) enum Target {
    /// The queue in which the message has last failed.
    Origin,
    Queue(String),
}

/// Which messages to act on, how, and how fast.
pub(in crate::messages) struct Plan {
    pub(in crate::messages) action: Action,
    pub(in crate::messages) vhost: String,
    pub(in crate::messages) queue: Option<String>,
    pub(in crate::messages) exchange: Option<String>,
    pub(in crate::messages) criteria: Criteria,
    /// Only the messages with these digests. Each entry selects one message.
    pub(in crate::messages) digests: Option<Vec<String>>,
    pub(in crate::messages) limit: Option<u64>,
    pub(in crate::messages) per_second: Option<u64>,
    pub(in crate::messages) is_dry_run: bool,
    /// The request as the list of replays shows it, if a client can resume it from there.
    pub(in crate::messages) shown_request: Option<Map<String, Value>>,
    /// What the audit trail gets when the intervention begins.
    pub(in crate::messages) beginning: Option<Beginning>,
    /// Gets the intervention's id as soon as it runs.
    pub(in crate::messages) started_tx: Option<oneshot::Sender<u32>>,
}

/// An intervention in progress.
struct Intervention<'a> {
    replays: &'a Replays,
    caller: &'a Caller,
    plan: Plan,
    source: Arc<Queue>,
    /// How many more messages each digest selects. Digests that select no more are absent.
    left_by_digest: Option<HashMap<String, u64>>,
    /// The messages of the current step that are counted, so that a repeat of the step skips them.
    counted: BTreeSet<u64>,
    /// The numbers of the first [`SAMPLE_LEN`] selected messages.
    sample_numbers: Vec<u64>,
    report: Report,
    /// The row in the list of replays; `None` in a dry run.
    row: Option<ReplayRow>,
}

/// Why an intervention ends before its scan has.
enum Interruption {
    /// An operator has stopped it, or its user's token has expired.
    Stopped(String),
    Failed(String),
}

/// Whether the numbers of a step were still valid when its commands were applied.
#[derive(PartialEq, Eq)]
enum Numbers {
    Valid,
    Stale,
}

impl Action {
    /// Whether the action applies to a message in this state.
    fn suits(&self, state: MessageRowState) -> bool {
        match self {
            Self::Move(_) | Self::Discard => true,
            Self::Reschedule { .. } => {
                matches!(state, MessageRowState::Delayed | MessageRowState::Scheduled)
            }
            Self::CancelPending => {
                matches!(state, MessageRowState::Unacked | MessageRowState::Delayed)
            }
        }
    }

    /// The name of the queue that the message goes to. It is empty for a message without an origin,
    /// and if the action is no move.
    fn target_of<'a>(&'a self, hit: &'a Hit) -> &'a str {
        match self {
            Self::Move(Target::Queue(name)) => name,
            Self::Move(Target::Origin) => hit.last_death_queue.as_deref().unwrap_or_default(),
            Self::Discard | Self::Reschedule { .. } | Self::CancelPending => "",
        }
    }

    /// Where the list of replays says that the messages go.
    fn destination(&self) -> &str {
        match self {
            Self::Move(Target::Origin) => "the original queues",
            Self::Move(Target::Queue(name)) => name,
            Self::Discard => "nowhere",
            Self::Reschedule { .. } => "another time",
            Self::CancelPending => "their own queue",
        }
    }
}

impl Plan {
    /// A plan without a source and without criteria.
    pub(in crate::messages) fn new(action: Action) -> Self {
        Self {
            action,
            vhost: String::new(),
            queue: None,
            exchange: None,
            criteria: Criteria::default(),
            digests: None,
            limit: None,
            per_second: None,
            is_dry_run: false,
            shown_request: None,
            beginning: None,
            started_tx: None,
        }
    }

    /// Checks the plan and the caller's permissions, and returns the queue that has the messages.
    async fn check(&self, broker: &Broker, caller: &Caller) -> Result<Arc<Queue>, Failure> {
        let source = self.readable_source(broker, caller).await?;
        self.criteria.check(broker)?;
        for (name, number) in [("limit", self.limit), ("per_second", self.per_second)] {
            if number == Some(0) {
                return Err(Failure::invalid(format!("{name} must be positive, not 0")));
            }
        }

        selection::check_format_version(broker)?;
        if source.kind == Kind::Stream {
            return Err(Failure::invalid(
                "a stream's messages cannot be changed one by one",
            ));
        }
        if !broker
            .catalog()
            .migration_stage(&self.vhost)
            .is_switch_committed()
        {
            return Err(Failure::refused("the virtual host is being migrated"));
        }
        if let Action::Move(Target::Queue(name)) = &self.action {
            check_target(broker, caller, &source, name).await?;
        }
        Ok(source)
    }

    async fn readable_source(
        &self,
        broker: &Broker,
        caller: &Caller,
    ) -> Result<Arc<Queue>, Failure> {
        let queue = self.queue.as_deref();
        let exchange = self.exchange.as_deref();
        selection::readable_source(broker, caller, &self.vhost, queue, exchange).await
    }
}

/// Checks that the caller may move messages from `source` to the queue `name`.
async fn check_target(
    broker: &Broker,
    caller: &Caller,
    source: &Queue,
    name: &str,
) -> Result<(), Failure> {
    let writing = [PermissionCheck::Queue(Access::Write, name)];
    broker
        .authority
        .check_permissions(caller, &source.vhost, &writing)
        .await?;

    let Some(target) = broker.view.queue(&source.vhost, name) else {
        return Err(Failure::missing(format!("queue_not_found: {name:.255}")));
    };
    if target.group == source.group {
        return Err(Failure::invalid("the messages are in that queue already"));
    }
    target
        .check_exclusive_access(SessionId::SYSTEM)
        .map_err(|refusal| user_sessions::failure_of(refusal.into()))
}

/// Carries out the plan. Once it has begun, what goes wrong is in the report.
///
/// # Errors
///
/// If the plan is invalid or forbidden. Nothing has changed then.
pub(in crate::messages) async fn run(
    replays: &Replays,
    caller: &Caller,
    mut plan: Plan,
) -> Result<Report, Failure> {
    let broker = &replays.broker;
    let source = plan.check(broker, caller).await?;
    let _permit = replays.acquire_permit(caller).await?;
    if matches!(plan.action, Action::Move(_)) && !plan.is_dry_run && !source.may_have_dead_letters {
        let group = source.group;
        broker.submit(Change::ExpectMoves { group }).await?;
    }
    let started_tx = plan.started_tx.take();
    if started_tx.as_ref().is_some_and(oneshot::Sender::is_closed) {
        // The client has stopped waiting for the start.
        return Err(Failure::timed_out());
    }

    if let Some(beginning) = plan.beginning.take() {
        let trail = broker.handlers().audit_trail();
        trail.record_beginning(beginning, caller, Scope::Vhost(&plan.vhost));
    }

    let mut intervention = Intervention::new(replays, caller, plan, source);
    if !intervention.plan.is_dry_run {
        intervention.add_to_list().await;
    }
    if let Some(started_tx) = started_tx {
        // The send fails if the client has disconnected.
        let _ = started_tx.send(intervention.report.id);
    }

    let outcome = Box::pin(intervention.run_steps()).await;
    intervention.finish(outcome).await
}

impl<'a> Intervention<'a> {
    fn new(replays: &'a Replays, caller: &'a Caller, mut plan: Plan, source: Arc<Queue>) -> Self {
        let left_by_digest = plan.digests.take().map(|digests| {
            let mut counts = HashMap::new();
            for digest in digests {
                *counts.entry(digest.trim().to_owned()).or_default() += 1;
            }
            counts
        });
        plan.criteria.wants_digests = left_by_digest.is_some();
        let report = Report {
            id: rand::random(),
            has_discarded: plan.action == Action::Discard,
            ..Report::default()
        };
        Self {
            replays,
            caller,
            plan,
            source,
            left_by_digest,
            counted: BTreeSet::new(),
            sample_numbers: Vec::new(),
            report,
            row: None,
        }
    }

    fn broker(&self) -> &'a Broker {
        &self.replays.broker
    }

    async fn add_to_list(&mut self) {
        let replicas = replicas_of_group(self.broker(), self.source.group).await;
        let balance = leader_of(&replicas).map(|leader| leader.balance);
        let request = self.plan.shown_request.take();
        let is_discarding = self.plan.action == Action::Discard;
        let row = ReplayRow {
            id: self.report.id,
            node: self.broker().own_name().to_owned(),
            vhost: self.plan.vhost.clone(),
            queue: self.source.name.to_string(),
            is_delayed_exchange: self.source.is_delay_queue(),
            target: self.plan.action.destination().to_owned(),
            total: balance.map_or(0, |balance| balance.waiting + balance.unsettled),
            started_at: clock::wall_clock_ms(),
            request: request.unwrap_or_else(|| ReplayRequest::not_resumable(is_discarding)),
            ..ReplayRow::default()
        };
        self.replays.add(row.clone());
        self.row = Some(row);
    }

    fn update_list(&mut self) {
        let Some(row) = &mut self.row else {
            return;
        };
        row.state = self.report.state;
        row.looked_at = self.report.scanned;
        row.moved = self.report.done;
        row.pending = self.report.pending;
        row.left = self.report.left;
        row.reason.clone_from(&self.report.reason);
        self.replays.table.update(row);
    }

    async fn finish(mut self, outcome: Result<(), Interruption>) -> Result<Report, Failure> {
        let report = &mut self.report;
        match outcome {
            Ok(()) => report.state = ReplayState::Done,
            Err(Interruption::Stopped(reason)) => {
                report.state = ReplayState::Stopped;
                report.reason = reason;
            }
            Err(Interruption::Failed(reason)) => {
                report.state = ReplayState::Failed;
                report.reason = reason;
            }
        }
        report.is_complete = report.state == ReplayState::Done && report.left == 0;
        self.update_list();
        self.broker().caches.invalidate();

        if self.plan.is_dry_run && !self.sample_numbers.is_empty() {
            self.report.sample = self.read_sample().await?;
        }
        Ok(self.report.clone())
    }

    async fn read_sample(&self) -> Result<Vec<MessageRow>, Failure> {
        let numbers: Vec<String> = self.sample_numbers.iter().map(u64::to_string).collect();
        let criteria = Criteria {
            filter: Some(format!("number IN ({})", numbers.join(", "))),
            ..Criteria::default()
        };
        let count = numbers.len();
        selection::sample(
            self.broker(),
            &self.source,
            &criteria,
            count,
            SAMPLE_BODY_MAX,
        )
        .await
    }

    /// How many more messages may be selected.
    fn room(&self) -> u64 {
        if self.left_by_digest.as_ref().is_some_and(HashMap::is_empty) {
            return 0;
        }
        self.plan.limit.unwrap_or(u64::MAX) - self.report.selected
    }

    async fn run_steps(&mut self) -> Result<(), Interruption> {
        let per_second = if self.plan.is_dry_run {
            None
        } else {
            self.plan.per_second
        };
        let step_len = match per_second {
            Some(per_second) => per_second.div_ceil(STEPS_PER_SECOND),
            None => u64::MAX,
        };
        let step_len = step_len.min(MESSAGES_PER_COMMAND_MAX as u64) as usize;

        let mut next = Some(Cursor::default());
        while let Some(cursor) = next
            && self.room() > 0
        {
            let began = Instant::now();
            let selected_before = self.report.selected;
            next = self.run_step(cursor, step_len).await?;
            self.update_list();

            if let Some(per_second) = per_second {
                let selected = self.report.selected - selected_before;
                sleep_until(began + Duration::from_micros(1_000_000 * selected / per_second)).await;
            }
        }
        Ok(())
    }

    /// Acts on the next `len` hits from `cursor` on, and returns where the next step begins.
    async fn run_step(
        &mut self,
        mut cursor: Cursor,
        len: usize,
    ) -> Result<Option<Cursor>, Interruption> {
        self.counted.clear();
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            self.check_may_go_on().await?;
            let criteria = &self.plan.criteria;
            match selection::find(self.broker(), &self.source, criteria, cursor, len).await {
                Ok(found) => match self.act_on_hits(&found).await {
                    Ok(Numbers::Stale) => cursor = found.from,
                    outcome => {
                        self.report.scanned += found.scanned;
                        return outcome.map(|_| found.next);
                    }
                },
                Err(failure) if failure.kind == Cause::Temporary => {}
                Err(failure) => return Err(Interruption::Failed(failure.text)),
            }
            sleep(RETRY_DELAY).await;
        }
        Err(Interruption::Failed(
            "The queue has no leader that answers".to_owned(),
        ))
    }

    /// Repeats the checks whose results may change while an intervention runs.
    async fn check_may_go_on(&self) -> Result<(), Interruption> {
        if self.row.is_some() && self.replays.table.is_stop_requested(self.report.id) {
            return Err(Interruption::Stopped(
                "An operator has stopped it".to_owned(),
            ));
        }
        let user = self.caller.user();
        if user.is_some_and(|user| user.principal.has_expired(clock::now_ms())) {
            let reason = "The token with which it began has expired";
            return Err(Interruption::Stopped(reason.to_owned()));
        }

        let source = self.plan.readable_source(self.broker(), self.caller).await;
        let source = source.map_err(|failure| Interruption::Failed(failure.text))?;
        if source.group != self.source.group {
            return Err(Interruption::Failed("The queue was deleted".to_owned()));
        }

        // A move writes its messages again, as a publisher would.
        let alarms = self.broker().alarms.cluster_alarms();
        let writes = matches!(self.plan.action, Action::Move(_)) && !self.plan.is_dry_run;
        if writes && alarms.is_any_active() {
            let reason = format!(
                "Nothing is moved during an alarm: {}",
                alarms.blocked_reason()
            );
            return Err(Interruption::Failed(reason));
        }
        Ok(())
    }

    /// The hits that the intervention selects, by the names of their targets.
    fn select<'h>(&self, hits: &'h [Hit]) -> BTreeMap<String, Vec<&'h Hit>> {
        let mut left_by_digest = self.left_by_digest.clone();
        let mut room = self.room();
        let mut by_target: BTreeMap<String, Vec<&Hit>> = BTreeMap::new();
        for hit in hits {
            if room == 0 {
                break;
            }
            if self.counted.contains(&hit.number) || !self.plan.action.suits(hit.state) {
                continue;
            }
            if let Some(left_by_digest) = &mut left_by_digest
                && !take_digest(left_by_digest, hit)
            {
                continue;
            }
            room -= 1;
            let target = self.plan.action.target_of(hit).to_owned();
            by_target.entry(target).or_default().push(hit);
        }
        by_target
    }

    async fn act_on_hits(&mut self, found: &Hits) -> Result<Numbers, Interruption> {
        for (target, hits) in self.select(&found.hits) {
            if let Some(obstacle) = self.obstacle(&target).await {
                self.count_as_selected(&hits);
                self.report.left += hits.len() as u64;
                self.report.reason = obstacle;
                continue;
            }
            if self.plan.is_dry_run {
                self.count_as_selected(&hits);
                continue;
            }

            let answer = self.send_command(&target, &hits, found.term).await?;
            if answer.is_stale {
                return Ok(Numbers::Stale);
            }
            self.count_as_selected(&hits);
            self.count_answer(&target, answer)?;
        }
        Ok(Numbers::Valid)
    }

    /// Why no message can be moved to the queue `target`.
    async fn obstacle(&self, target: &str) -> Option<String> {
        if !matches!(self.plan.action, Action::Move(_)) {
            return None;
        }
        if target.is_empty() {
            return Some("Some messages have no original queue".to_owned());
        }
        let failure = check_target(self.broker(), self.caller, &self.source, target)
            .await
            .err()?;
        if failure.kind == Cause::Missing {
            Some(no_such_target(target))
        } else {
            Some(format!(
                "Nothing can be moved to the queue '{target:.255}': {}",
                failure.text
            ))
        }
    }

    async fn send_command(
        &mut self,
        target: &str,
        hits: &[&Hit],
        term: u64,
    ) -> Result<Acted, Interruption> {
        let action = match self.plan.action {
            Action::Move(_) => act::Action::MoveTo(target.to_owned()),
            Action::Discard => act::Action::Discard(true),
            Action::Reschedule { due_at_ms } if self.source.is_delay_queue() => {
                act::Action::ExpireAtMs(due_at_ms.unwrap_or(0))
            }
            Action::Reschedule { due_at_ms } => act::Action::RetryAtMs(due_at_ms.unwrap_or(0)),
            Action::CancelPending => act::Action::CancelPending(true),
        };
        let command = Command::Act(Act {
            term,
            messages: hits.iter().map(|hit| hit.number).collect(),
            action: Some(action),
            sent_ms: clock::now_ms(),
        });

        let directory = Arc::clone(&self.broker().directory);
        let cause = match ask_queue_within(directory, self.source.group, &command, PATIENCE).await {
            Ok(reply::Kind::Acted(answer)) => return Ok(answer),
            Err(NoReply::Deleted) => "The queue was deleted",
            Ok(_) | Err(NoReply::Crashed | NoReply::Unavailable) if target.is_empty() => {
                "The queue has not answered"
            }
            Ok(_) | Err(NoReply::Crashed | NoReply::Unavailable) => {
                "The queue or its target has not answered"
            }
        };
        self.count_as_selected(hits);
        self.report.is_uncertain = true;
        let count = hits.len();
        Err(Interruption::Failed(format!(
            "{cause}. The last step, for {count} messages, may still take effect"
        )))
    }

    fn count_as_selected(&mut self, hits: &[&Hit]) {
        self.report.selected += hits.len() as u64;
        for hit in hits {
            self.counted.insert(hit.number);
            if self.sample_numbers.len() < SAMPLE_LEN {
                self.sample_numbers.push(hit.number);
            }
            if let Some(left_by_digest) = &mut self.left_by_digest {
                take_digest(left_by_digest, hit);
            }
        }
    }

    /// Adds the queue's answer to the report. A full target ends the intervention.
    fn count_answer(&mut self, target: &str, answer: Acted) -> Result<(), Interruption> {
        let report = &mut self.report;
        report.done += u64::from(answer.done);
        report.pending += u64::from(answer.pending);
        report.left += u64::from(answer.refused + answer.without_target);
        if self.plan.action == Action::CancelPending {
            // The scan does not tell which of its messages have a pending action.
            report.selected = report.done;
        } else {
            report.gone += u64::from(answer.gone + answer.unsuited);
        }

        if answer.without_target > 0 {
            report.reason = no_such_target(target);
        }
        if answer.refused > 0 {
            let reason = format!("The queue '{target}' refuses messages: it is at a length limit");
            return Err(Interruption::Failed(reason));
        }
        Ok(())
    }
}

/// An intervention whose caller has left is dropped in the middle of a step.
impl Drop for Intervention<'_> {
    fn drop(&mut self) {
        if self.report.state == ReplayState::Running {
            self.report.state = ReplayState::Stopped;
            self.report.reason = "Its caller has stopped waiting".to_owned();
            self.update_list();
        }
    }
}

fn no_such_target(target: &str) -> String {
    format!("The queue '{target:.255}' does not exist any more")
}

/// Uses up one entry for the hit's digest, and returns whether there was one.
fn take_digest(left_by_digest: &mut HashMap<String, u64>, hit: &Hit) -> bool {
    let digest = hit.digest.as_deref().unwrap_or_default();
    let Some(left) = left_by_digest.get_mut(digest) else {
        return false;
    };
    *left -= 1;
    if *left == 0 {
        left_by_digest.remove(digest);
    }
    true
}
