//! An operator's *interventions*: moving, discarding and rescheduling the messages that a filter
//! selects. The queue does that itself, by the messages' numbers, so no other message notices.
//!
//! Each operation returns when it has ended, with a [`Report`]. It stops if its caller leaves.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Beginning, Caller, Cause, Details, Document, Effect, Failure, Handlers, Operation,
    Scope,
};
use warren_directory::clock;

pub(super) use self::run::{Action, Plan, Target, run};
use super::browse::MessageRow;
use super::replays::{ReplayState, Replays};
use super::selection::Criteria;

mod run;

/// The latest time for which a message can be scheduled: in ten years, like the longest TTL.
const DELAY_MAX_MS: u64 = 315_360_000_000;

pub(super) fn register(handlers: &mut Handlers, replays: &Replays) {
    handlers.add::<MoveMessages>(replays);
    handlers.add::<DiscardMessages>(replays);
    handlers.add::<RescheduleMessages>(replays);
    handlers.add::<CancelPendingActions>(replays);
}

/// The messages that an intervention is about. It covers only those that are there when it begins.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct ChosenMessages {
    pub vhost: String,
    /// The queue that has the messages.
    pub queue: Option<String>,
    /// In place of a queue: the delayed exchange for which the messages are scheduled.
    pub delayed_exchange: Option<String>,
    /// The filter that selects the messages. Either this or `all` is needed.
    #[serde(rename = "where")]
    pub filter: Option<String>,
    /// Selects all messages.
    #[serde(default)]
    pub all: bool,
    /// The most messages to select.
    pub limit: Option<u64>,
    /// The most messages to act on per second.
    pub per_second: Option<u64>,
    /// Only counts the messages, and shows a sample.
    #[serde(default)]
    pub dry_run: bool,
}

/// What an intervention has done. Each selected message is in one of the other counts, except in a
/// dry run, and if the queue has stopped answering.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Report {
    /// The id in the list of replays.
    pub id: u32,
    /// `done` unless the intervention has ended early.
    pub state: ReplayState,
    /// Whether it has ended in order, and no selected message is `left`.
    pub is_complete: bool,
    /// Why it is not complete.
    pub reason: String,
    /// The messages that were looked at.
    pub scanned: u64,
    pub selected: u64,
    /// The messages that are moved, discarded or rescheduled, or whose action is cancelled.
    pub done: u64,
    /// The messages that consumers hold. They are moved or discarded when they come back, unless
    /// they are acknowledged first.
    pub pending: u64,
    /// The messages that have left the queue in another way meanwhile, or no longer wait for a time.
    pub gone: u64,
    /// The messages that stay, because their target is missing, full or forbidden.
    pub left: u64,
    /// In a dry run, the first of the selected messages.
    pub sample: Vec<MessageRow>,
    #[serde(skip)]
    has_discarded: bool,
    /// Whether a command has got no answer, and may still take effect.
    #[serde(skip)]
    is_uncertain: bool,
}

impl Document for Report {
    /// Pending messages count, because no later record tells of them.
    fn messages_removed(&self) -> Option<u64> {
        self.has_discarded.then_some(self.done + self.pending)
    }

    fn shortfall(&self) -> Option<Failure> {
        if self.is_complete {
            return None;
        }
        let cause = if self.is_uncertain {
            Cause::TimedOut
        } else {
            Cause::Failed
        };
        let text = format!("incomplete, after {} messages. {}", self.done, self.reason);
        Some(Failure::new(cause, text))
    }
}

impl ChosenMessages {
    /// The filter is left out of the audit trail, because it quotes parts of messages.
    fn effect(&self, details: Details) -> Effect {
        if self.dry_run {
            return Effect::Reads;
        }
        let details = details
            .with_optional("queue", self.queue.as_ref())
            .with_optional("exchange", self.delayed_exchange.as_ref())
            .with_optional("limit", self.limit)
            .with("filtered", self.filter.is_some());
        Effect::Changes(details)
    }

    fn into_plan(self, action: Action, beginning: Beginning) -> Result<Plan, Failure> {
        match (&self.filter, self.all) {
            (Some(_), true) => {
                return Err(Failure::invalid("give either 'where' or 'all', not both"));
            }
            (None, false) => {
                let text = "select the messages with 'where', or take them all with 'all'";
                return Err(Failure::invalid(text));
            }
            (Some(_), false) | (None, true) => {}
        }
        Ok(Plan {
            vhost: self.vhost,
            queue: self.queue,
            exchange: self.delayed_exchange,
            criteria: Criteria {
                filter: self.filter,
                ..Criteria::default()
            },
            limit: self.limit,
            per_second: self.per_second,
            is_dry_run: self.dry_run,
            beginning: Some(beginning),
            ..Plan::new(action)
        })
    }
}

/// Moves the selected messages to another queue, each exactly once.
///
/// It needs the permissions to read the source and to write to the target queue. A message stays at
/// its place if the target is missing, or at its length limit.
// Unknown fields are refused: a misspelled `dry_run` would move the messages.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct MoveMessages {
    #[serde(flatten)]
    pub chosen: ChosenMessages,
    /// The queue that gets the messages.
    pub to_queue: Option<String>,
    /// In place of `to_queue`: each dead letter goes to the queue in which it has last failed.
    #[serde(default)]
    pub to_origin: bool,
}

impl Operation for MoveMessages {
    const NAME: &str = "move_messages";
    const ACCESS: Access = Access::Management;
    const STOPS_WITH_TOOL: bool = true;
    type Reply = Report;
    type Service = Replays;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.chosen.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with_optional("target", self.to_queue.as_ref())
            .with_optional("to", self.to_origin.then_some("origin"));
        self.chosen.effect(details)
    }

    async fn run(self, replays: &Replays, caller: &Caller) -> Result<Report, Failure> {
        let beginning = Beginning::of(&self);
        let target = match (self.to_queue, self.to_origin) {
            (Some(name), false) => Target::Queue(name),
            (None, true) => Target::Origin,
            _ => return Err(Failure::invalid("give either 'to_queue' or 'to_origin'")),
        };
        let plan = self.chosen.into_plan(Action::Move(target), beginning)?;
        run(replays, caller, plan).await
    }
}

/// Deletes the selected messages. It needs the permission to read them.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct DiscardMessages {
    #[serde(flatten)]
    pub chosen: ChosenMessages,
}

impl Operation for DiscardMessages {
    const NAME: &str = "discard_messages";
    const ACCESS: Access = Access::Management;
    const STOPS_WITH_TOOL: bool = true;
    type Reply = Report;
    type Service = Replays;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.chosen.vhost)
    }

    fn effect(&self) -> Effect {
        self.chosen.effect(Details::new())
    }

    async fn run(self, replays: &Replays, caller: &Caller) -> Result<Report, Failure> {
        let beginning = Beginning::of(&self);
        let plan = self.chosen.into_plan(Action::Discard, beginning)?;
        run(replays, caller, plan).await
    }
}

/// Makes the selected messages due now or at another time: those that wait for a retry, or those of
/// a delayed exchange. It needs the permission to read them.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct RescheduleMessages {
    #[serde(flatten)]
    pub chosen: ChosenMessages,
    /// The messages are due at once.
    #[serde(default)]
    pub now: bool,
    /// In place of `now`: they are due in so many seconds.
    pub in_seconds: Option<u64>,
    /// In place of `now`: they are due at this time, such as `2027-01-31T09:00:00+01:00`, or
    /// `2027-01-31 08:00` in UTC.
    pub at: Option<String>,
}

impl RescheduleMessages {
    /// When the messages are due, in milliseconds since 1970; `None` if at once.
    fn due_at_ms(&self) -> Result<Option<u64>, Failure> {
        let now_ms = clock::now_ms();
        let due_at_ms = match (self.now, self.in_seconds, &self.at) {
            (true, None, None) => return Ok(None),
            (false, Some(seconds), None) => now_ms.saturating_add(seconds.saturating_mul(1_000)),
            (false, None, Some(text)) => warren_api::time::parse_ms(text).ok_or_else(|| {
                Failure::invalid(format!(
                    "'{text:.64}' is no time such as 2027-01-31T09:00:00Z"
                ))
            })?,
            _ => return Err(Failure::invalid("give one of 'now', 'in_seconds' and 'at'")),
        };
        if due_at_ms > now_ms + DELAY_MAX_MS {
            return Err(Failure::invalid("the time is more than ten years away"));
        }
        Ok(Some(due_at_ms))
    }
}

impl Operation for RescheduleMessages {
    const NAME: &str = "reschedule_messages";
    const ACCESS: Access = Access::Management;
    const STOPS_WITH_TOOL: bool = true;
    type Reply = Report;
    type Service = Replays;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.chosen.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with_optional("at", self.at.as_ref())
            .with_optional("in_seconds", self.in_seconds);
        self.chosen.effect(details)
    }

    async fn run(self, replays: &Replays, caller: &Caller) -> Result<Report, Failure> {
        let action = Action::Reschedule {
            due_at_ms: self.due_at_ms()?,
        };
        let beginning = Beginning::of(&self);
        run(replays, caller, self.chosen.into_plan(action, beginning)?).await
    }
}

/// Lets messages stay in their queue, although they were to be moved or discarded when they come
/// back from their consumers, or wait for the target of such a move. It needs the permission to
/// read the queue.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CancelPendingActions {
    pub vhost: String,
    pub queue: String,
    /// Only for the messages that this filter selects.
    #[serde(rename = "where")]
    pub filter: Option<String>,
}

impl Operation for CancelPendingActions {
    const NAME: &str = "cancel_pending_actions";
    const ACCESS: Access = Access::Management;
    const STOPS_WITH_TOOL: bool = true;
    type Reply = Report;
    type Service = Replays;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("queue", &self.queue))
    }

    async fn run(self, replays: &Replays, caller: &Caller) -> Result<Report, Failure> {
        let beginning = Beginning::of(&self);
        let chosen = ChosenMessages {
            vhost: self.vhost,
            queue: Some(self.queue),
            all: self.filter.is_none(),
            filter: self.filter,
            ..ChosenMessages::default()
        };
        let plan = chosen.into_plan(Action::CancelPending, beginning)?;
        run(replays, caller, plan).await
    }
}
