//! Moves the messages of a running replay.
//!
//! ```text
//!   queue ── delivery ──▶ chosen? ──── put ────▶ target
//!     ▲                      │no                   │
//!     │                      ▼                     ▼
//!     └── requeued ◀──── held until the end     confirm ── acknowledge ──▶ gone from the queue
//! ```
//!
//! A message is acked only after a majority has its copy. If this node crashes in between, the
//! message is in both queues: nothing is lost, and at worst a few messages are duplicated.
//!
//! The copy is the message as it was first published, with its deaths: see [`ReplayedDeadLetter`].

use std::collections::BTreeMap;

use tokio::time::{Duration, Instant, sleep_until};
use warren_api::{Caller, Cause, Failure};
use warren_directory::clock;
use warren_directory::contain::catch_future_panic;
use warren_machines::metadata::Queue;
use warren_proto::record::Outcome as Settlement;
use warren_proto::version;
use warren_replicas::queue::ReplayedDeadLetter;
use warren_session::internal::{Client, State};
use warren_session::session::{Answer, Confirm, Reason, Refusal, Request, TagSelection};

use super::plan::{Plan, Target};
use crate::Broker;
use crate::messages::contents::Contents;
use crate::messages::replays::{ReplayRow, ReplayState, Replays};
use crate::user_sessions::{self, failure_of};

/// How many republished messages may wait for their confirms at a time.
const UNCONFIRMED_MAX: usize = 256;
/// The limit for skipped messages. They stay unacked until the end, so that the queue does not
/// redeliver them.
const SKIPPED_MAX: u64 = 500_000;
/// The replay ends if no delivery arrives for this long. Longer than a leader election.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest delay that a paced replay makes up for. At high rates, the timer's resolution is
/// coarser than the time between two messages.
const CATCH_UP_MAX: Duration = Duration::from_millis(20);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
const CONSUMER_TAG: &str = "console-replay";

/// The two sessions of a replay.
pub(super) struct Sessions {
    /// The consuming session. It is read only while the confirm window has room, so the backlog
    /// stays in the queue.
    source: Client,
    target: Client,
    /// The number of ready messages in the source queue before the replay began to consume.
    pub(super) ready_count: u64,
}

impl Sessions {
    /// Opens the sessions, and begins to consume from `queue`.
    pub(super) async fn open(
        broker: &Broker,
        caller: &Caller,
        queue: &Queue,
    ) -> Result<Self, Failure> {
        let mut source = user_sessions::open(broker, caller, &queue.vhost)
            .await
            .map_err(failure_of)?;
        let inspect = Request::InspectQueue {
            name: &queue.name,
            wants_counts: true,
        };
        let answer = source.request(inspect).await.map_err(failure_of)?;
        let Answer::Queue { ready_count, .. } = answer else {
            return Err(Failure::new(Cause::Unavailable, "the queue did not answer"));
        };

        let target = user_sessions::open(broker, caller, &queue.vhost)
            .await
            .map_err(failure_of)?;
        source
            .consume(&queue.name, CONSUMER_TAG)
            .await
            .map_err(failure_of)?;
        Ok(Self {
            source,
            target,
            ready_count,
        })
    }
}

/// A running replay.
pub(super) struct Mover<'a> {
    replays: &'a Replays,
    plan: Plan,
    sessions: Sessions,
    row: ReplayRow,
    /// When the token of the replay's user expires, in milliseconds since 1970.
    expires_ms: Option<u64>,
    /// The delivery tag of the original of each unconfirmed copy, by the copy's sequence number.
    unconfirmed: BTreeMap<u64, u64>,
    /// The sequence number of the last copy.
    last_copy: u64,
}

impl<'a> Mover<'a> {
    pub(super) fn new(
        replays: &'a Replays,
        plan: Plan,
        sessions: Sessions,
        row: ReplayRow,
        expires_ms: Option<u64>,
    ) -> Self {
        Self {
            replays,
            plan,
            sessions,
            row,
            expires_ms,
            unconfirmed: BTreeMap::new(),
            last_copy: 0,
        }
    }

    /// Returns the final progress report, once the messages that stay are back in their queue.
    pub(super) async fn run(mut self) -> ReplayRow {
        match catch_future_panic(self.move_and_settle()).await {
            Ok(Ok(state)) => self.row.state = state,
            Ok(Err(refusal)) => {
                self.row.state = ReplayState::Failed;
                self.row.reason = refusal.text;
            }
            Err(panic) => {
                tracing::error!(%panic, "a replay has crashed");
                self.row.state = ReplayState::Failed;
                self.row.reason = format!("The replay has crashed: {panic}");
            }
        }

        // The messages that were not moved must not count as failed deliveries, or repeated replays
        // would push them over the queue's delivery limit. If this call fails, the session has
        // ended and the queue requeues them itself.
        drop(self.sessions.source.requeue_and_close().await);
        self.row
    }

    async fn move_and_settle(&mut self) -> Result<ReplayState, Refusal> {
        let outcome = self.move_messages().await;
        // Also after an error: a copy that is confirmed now would be a duplicate if its original
        // were requeued.
        let settled = self.settle_confirmed(0).await;
        let state = outcome?;
        settled?;
        Ok(state)
    }

    async fn move_messages(&mut self) -> Result<ReplayState, Refusal> {
        let mut next_due = Instant::now();
        let mut reported_at = Instant::now();

        while self.row.looked_at < self.row.total && !self.plan.is_done() {
            let skipped = self.row.looked_at - self.row.moved - self.unconfirmed.len() as u64;
            if skipped == SKIPPED_MAX {
                return Ok(self.stop(&format!("A replay skips at most {SKIPPED_MAX} messages")));
            }
            let Some(received) = self.sessions.source.next_delivery(IDLE_TIMEOUT).await? else {
                return Ok(self.stop("The queue delivered no more messages"));
            };
            if self.has_token_expired() {
                return Ok(self.stop("The token with which the replay began has expired"));
            }

            let contents = Contents::of(&received)?;
            self.row.looked_at += 1;
            if self.plan.take(&contents) {
                if let Some(interval) = self.plan.interval {
                    sleep_until(next_due).await;
                    next_due = (next_due + interval).max(Instant::now() - CATCH_UP_MAX);
                }
                self.move_one(received.delivery_tag, &contents).await?;
            }
            self.settle_confirmed(UNCONFIRMED_MAX - 1).await?;

            if reported_at.elapsed() > PROGRESS_INTERVAL {
                reported_at = Instant::now();
                self.replays.table.update(&self.row);
                if self.replays.table.is_stop_requested(self.row.id) {
                    return Ok(ReplayState::Stopped);
                }
            }
        }
        Ok(ReplayState::Done)
    }

    fn has_token_expired(&self) -> bool {
        self.expires_ms
            .is_some_and(|expires_ms| clock::now_ms() >= expires_ms)
    }

    /// Records why the replay stops early, and returns its final state.
    fn stop(&mut self, reason: &str) -> ReplayState {
        self.row.reason = reason.to_owned();
        ReplayState::Stopped
    }

    /// Publishes a copy of the message to its target, or discards the message.
    async fn move_one(&mut self, delivery_tag: u64, contents: &Contents) -> Result<(), Refusal> {
        let queue = match &self.plan.target {
            Target::Origin => &contents.origin().queue,
            Target::Queue(name) => name,
            Target::Nowhere => return self.ack_original(delivery_tag),
        };
        if let Some(reason) = self.obstacle(queue) {
            // The message stays in the source queue.
            self.row.left += 1;
            self.row.reason = reason;
            return Ok(());
        }

        let Some(copy) = ReplayedDeadLetter::new(&contents.stored, queue) else {
            let text = "A message cannot be read";
            return Err(Refusal::new(Reason::InternalError, text));
        };
        let target = &mut self.sessions.target;
        target.write_to_queue(queue, copy.as_publish()).await?;
        self.last_copy += 1;
        self.unconfirmed.insert(self.last_copy, delivery_tag);
        Ok(())
    }

    /// Why no message can be moved to this queue.
    fn obstacle(&self, name: &str) -> Option<String> {
        if name.is_empty() {
            return Some("Some messages have no original queue".to_owned());
        }
        let view = self.replays.broker.view();
        let Some(queue) = view.queue(&self.row.vhost, name) else {
            return Some(format!("The queue '{name:.255}' does not exist any more"));
        };
        if queue.settings.requires_unique_keys()
            && view.catalog().format_version() < version::REPLAY_SKIPS_DEDUPLICATION
        {
            return Some(format!(
                "The queue '{name}' would drop duplicates until all feature flags are enabled"
            ));
        }
        None
    }

    /// Acks the originals of the confirmed copies, and waits until at most `unconfirmed_max` copies
    /// are left. It goes on after an error, and returns the first.
    async fn settle_confirmed(&mut self, unconfirmed_max: usize) -> Result<(), Refusal> {
        let mut outcome = Ok(());
        loop {
            let target = &mut self.sessions.target;
            let confirm = match target.take_from_state(State::take_confirm) {
                Some(confirm) => confirm,
                None if self.unconfirmed.len() <= unconfirmed_max => return outcome,
                None => match target.next_confirm().await {
                    Ok(confirm) => confirm,
                    Err(refusal) => return outcome.and(Err(refusal)),
                },
            };
            // Later confirms are handled after a failure too. The first failure is reported.
            let handled = self.on_confirm(confirm);
            outcome = outcome.and(handled);
        }
    }

    fn on_confirm(&mut self, confirm: Confirm) -> Result<(), Refusal> {
        match confirm {
            Confirm::Ack { tag, multiple } => {
                let first = if multiple { 0 } else { tag };
                let confirmed = self.unconfirmed.extract_if(first..=tag, |_, _| true);
                let originals: Vec<u64> = confirmed.map(|(_, original)| original).collect();

                let mut outcome = Ok(());
                for original in originals {
                    let acknowledged = self.ack_original(original);
                    outcome = outcome.and(acknowledged);
                }
                outcome
            }
            Confirm::Nack { tag, .. } => {
                self.unconfirmed.remove(&tag);
                let text = "The target refuses messages: it may be full";
                Err(Refusal::new(Reason::PreconditionFailed, text))
            }
        }
    }

    /// Removes a message from the source queue, and counts it as moved.
    fn ack_original(&mut self, delivery_tag: u64) -> Result<(), Refusal> {
        self.row.moved += 1;
        let original = TagSelection::One(delivery_tag);
        self.sessions.source.settle(original, Settlement::Ack)
    }
}
