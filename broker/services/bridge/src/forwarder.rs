//! The *forwarder*: the state machine that moves a bridge's messages from its source to its
//! destination (its two *endpoints*). It has no clock, and waits for nothing.
//!
//! ```text
//!  source ─ deliver ─▶ unpublished ─ publish ─▶ in flight ─ confirm ─▶ acknowledged at the source
//!                                                 ▲      │
//!                                   after a delay │      ▼ refused, or its queue is gone
//!                                                retry list
//! ```
//!
//! A refused message is not requeued at the source, where that would count as a further delivery.
//! It waits here in a *retry list*. A *turn* is one call of `Forwarder::run_turn`. A *checkpoint*
//! is a shovel's stored progress.
//!
//! AMQP 0-9-1 has no credit but the prefetch limit. So the forwarder of a federated queue asks for
//! as many messages as the local consumers can take (the *demand*), and delays each acknowledgement
//! until they can take one more.

use std::collections::BTreeMap;

use warren_codec::amqp091::{ReplyCode, ShortStr, Table};
use warren_machines::metadata::ShovelCheckpoint;

use self::cursor::{Cursor, DeliveryAction};
use self::sender::{PublishLimits, Sender};
use crate::definition::DeleteAfter;
use crate::port::{Command, ConsumerSettings, Error, Event, Message, Port, Result};
use crate::status::Status;

mod cursor;
mod sender;

/// The name of the consumer argument, and of the message header, that gives a position in a stream.
pub const STREAM_OFFSET: &str = "x-stream-offset";
/// The header in which a quorum queue counts a message's failed deliveries.
const DELIVERY_COUNT_HEADER: &str = "x-delivery-count";
/// A bridge gives up after this many connection attempts in a row have failed on their first
/// message. That is far below RabbitMQ's default delivery limit of 20.
const FIRST_MESSAGE_FAILURES_MAX: u8 = 3;
/// After taking this many messages from its source, a bridge yields to the other bridges.
const MESSAGES_PER_TURN_MAX: usize = 256;
/// How long a federated queue's link keeps its upstream consumer, a message or a withheld
/// acknowledgement while the local consumers can take nothing.
const NO_DEMAND_TIMEOUT_MS: u64 = 500;
/// The interval for asking the source for its queue's length while the checkpoint lags behind the
/// shovel's progress. The answer proves that the source has the acknowledgements.
const CHECKPOINT_INTERVAL_MS: u64 = 250;
/// The interval for asking the source for its queue's length while messages move or the length
/// changes.
const BACKLOG_POLL_INTERVAL_MS: u64 = 5_000;
/// The interval for asking the source for its queue's length while nothing changes.
const IDLE_BACKLOG_POLL_INTERVAL_MS: u64 = 60_000;
/// The timeout for each of the two phases in which a bridge stops: publishing the messages that it
/// has already taken, and waiting for their confirms.
pub(crate) const STOP_TIMEOUT_MS: u64 = 1_500;

/// What a bridge consumes from its source, and after how many messages it ends.
pub struct ConsumePlan {
    pub consumer: ConsumerSettings,
    pub delete_after: DeleteAfter,
    pub source_kind: SourceKind,
}

/// The kind of queue that a bridge consumes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceKind {
    /// A classic or quorum queue, in this cluster or in another broker.
    Queue,
    LocalStream,
    RemoteStream,
}

/// The state that carries over from one connection attempt of a bridge to the next.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResumeState {
    /// The shovel's progress. It is never ahead of the acknowledgements that a source queue is
    /// known to have got.
    pub checkpoint: ShovelCheckpoint,
    pub failure_history: FailureHistory,
    /// Whether the first message of the source stream is too large or cannot be decoded, so that
    /// the shovel cannot use it to recognize the stream.
    pub skips_first_landmark: bool,
}

/// A bridge's recent failures that a message may have caused. They lower its prefetch limit,
/// because some brokers count each delivery that is given back against the delivery limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailureHistory {
    /// Whether a message may have made the bridge fail, and nothing was confirmed since. Then only
    /// one message is prefetched.
    pub(crate) suspects_poison_message: bool,
    /// How many connection attempts in a row have failed on their first message, while the source
    /// broker counts that message's deliveries.
    first_message_failures: u8,
}

impl FailureHistory {
    /// Whether the bridge should stop reconnecting, because further attempts would only use up a
    /// message's delivery limit.
    pub(crate) fn should_give_up(self) -> bool {
        self.first_message_failures >= FIRST_MESSAGE_FAILURES_MAX
    }
}

/// What each call of `Forwarder::run_turn` needs to know, beside the events of the source and the
/// destination.
pub struct TurnInput<'a> {
    pub now_ms: u64,
    /// For a federated queue: reads how many more messages the local queue's consumers can take.
    /// `None` for any other bridge.
    pub read_consumer_demand: Option<&'a dyn Fn() -> u64>,
    /// The shovel's checkpoint as it is stored in the metadata.
    pub stored_checkpoint: ShovelCheckpoint,
    pub is_stopping: bool,
}

/// What the caller has to do after `Forwarder::run_turn`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Call the forwarder again at this time, or earlier if the source, the destination or the
    /// input changes.
    WakeAt(u64),
    /// The forwarder has stopped, or has moved all that it should. Close the source, and then call
    /// [`Forwarder::on_source_closed`].
    Close,
}

/// What a bridge wants done with a message that it has edited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disposition {
    Forward,
    /// Acknowledge the message at the source without publishing it.
    Discard,
}

/// Moves messages from a source to a destination, from one connect of a bridge until its stop or
/// failure.
pub struct Forwarder {
    plan: ConsumePlan,
    pub resume_state: ResumeState,
    /// How many messages the shovel has yet to move before it deletes itself. The checkpoint gets
    /// this number once the source has the acknowledgements.
    remaining_count: Option<u64>,
    sender: Sender,
    consumer: Option<ActiveConsumer>,
    /// The command that the source has not answered.
    pending_request: Option<SourceRequest>,
    /// The delivery tags of the messages that are confirmed or discarded, but not yet acknowledged
    /// at the source. Each maps to the time since which it waits, in milliseconds.
    pending_acks: BTreeMap<u64, u64>,
    /// The tag of the latest delivery; 0 before the first.
    last_delivery_tag: u64,
    /// Whether another broker has said that it counts the deliveries of the first message.
    source_counts_deliveries: bool,
    /// The position in the source stream; `None` unless the source is a stream.
    cursor: Option<Cursor>,
    backlog: Option<Backlog>,
    /// Whether the source queue's length was the same at the last two counts, and nothing was
    /// delivered since.
    is_idle: bool,
    /// Whether the source queue seemed empty before a shovel with `queue-length` had moved as many
    /// messages as it expected. The queue is then counted again without a consumer.
    source_seems_drained: bool,
    /// Since when a federated queue's local consumers can take no message; `None` while they can.
    no_demand_since_ms: Option<u64>,
    /// When the forwarder was told to stop, if it was.
    stopping_since_ms: Option<u64>,
    /// Why a message cannot be passed on. The forwarder fails with this error once the publishes
    /// before that message are answered.
    failure: Option<Error>,
    /// The number of messages that the destination has confirmed.
    forwarded_count: u64,
    /// How many of the forwarded messages were already added to the status.
    reported_count: u64,
}

/// The consumer that the forwarder has started at the source.
struct ActiveConsumer {
    tag: ShortStr,
    prefetch: u16,
    /// The consumer's deliveries have greater tags than this.
    started_after_tag: u64,
    started_at_ms: u64,
}

/// The latest count of the source's ready messages.
#[derive(Clone, Copy)]
struct Backlog {
    ready_count: u64,
    counted_at_ms: u64,
}

/// A command to the source whose answer the forwarder waits for.
enum SourceRequest {
    Consume,
    Cancel,
    Count {
        /// [`Forwarder::remaining_count`] at the time of the question. The answer proves that the
        /// source has all acknowledgements up to then.
        remaining: Option<u64>,
        sent_at_ms: u64,
    },
}

/// Whether the forwarder has taken all events that the source had buffered.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceEvents {
    Exhausted,
    MayHaveMore,
}

impl Forwarder {
    pub fn new(plan: ConsumePlan, mut resume_state: ResumeState) -> Self {
        if let DeleteAfter::Count(count) = plan.delete_after {
            resume_state.checkpoint.remaining.get_or_insert(count);
        }
        let cursor = match plan.source_kind {
            SourceKind::Queue => None,
            SourceKind::LocalStream | SourceKind::RemoteStream => Some(Cursor::new(
                &resume_state,
                plan.source_kind == SourceKind::RemoteStream,
            )),
        };
        Self {
            plan,
            resume_state,
            remaining_count: resume_state.checkpoint.remaining,
            sender: Sender::default(),
            consumer: None,
            pending_request: None,
            pending_acks: BTreeMap::new(),
            last_delivery_tag: 0,
            source_counts_deliveries: false,
            cursor,
            backlog: None,
            is_idle: false,
            source_seems_drained: false,
            no_demand_since_ms: None,
            stopping_since_ms: None,
            failure: None,
            forwarded_count: 0,
            reported_count: 0,
        }
    }

    /// Does all that is due: handles confirms, takes deliveries, publishes and acknowledges. `edit`
    /// gives each message its destination, or discards it.
    ///
    /// # Errors
    /// If the source or the destination has failed, or a message cannot be passed on. The caller
    /// must then close the source, as after [`NextStep::Close`].
    pub fn run_turn(
        &mut self,
        source: &mut impl Port,
        destination: &mut impl Port,
        input: &TurnInput<'_>,
        edit: impl FnMut(&mut Message) -> Result<Disposition>,
    ) -> Result<NextStep> {
        let result = self.forward_messages(source, destination, input, edit);
        match &result {
            Ok(NextStep::WakeAt(_)) => {}
            Ok(NextStep::Close) => self.finish(source, None),
            Err(error) => self.finish(source, Some(error)),
        }
        result
    }

    /// Ends the forwarder: acknowledges all messages that are confirmed or discarded, and records
    /// its progress and its failure for the next connection attempt.
    fn finish(&mut self, source: &mut impl Port, error: Option<&Error>) {
        // A delivery that cannot be decoded ends the connection, which counts as a failed delivery
        // of every prefetched message.
        let is_remote = source.local_metadata().is_none();
        let may_have_messages = self.backlog.is_none_or(|backlog| backlog.ready_count > 0);
        let may_be_undecodable = is_remote && may_have_messages && self.last_delivery_tag == 0;

        let history = &mut self.resume_state.failure_history;
        if error.is_some() && (source.check_alive().is_ok() || may_be_undecodable) {
            history.suspects_poison_message = true;
        }
        if self.forwarded_count > 0 {
            history.first_message_failures = 0;
        } else if error.is_some() && self.source_counts_deliveries {
            history.first_message_failures += 1;
        }

        self.send_acks(source, 0);
        if let Some(cursor) = &self.cursor {
            if cursor.skips_deliveries() && error.is_some_and(Error::is_caused_by_message) {
                self.resume_state.skips_first_landmark = true;
            }
            self.save_progress();
        }
    }

    /// Records that the source was closed in order, and so has all acknowledgements.
    pub fn on_source_closed(&mut self) {
        self.save_progress();
    }

    /// Updates the checkpoint with the progress so far. If the source is a queue, it must have got
    /// the acknowledgements first. A stream need not, because the checkpoint's offset says where
    /// the shovel resumes.
    fn save_progress(&mut self) {
        self.resume_state.checkpoint.remaining = self.remaining_count;
        if let Some(cursor) = &self.cursor {
            cursor.save_position(&mut self.resume_state.checkpoint);
        }
    }

    /// Moves messages as far as possible now: takes confirms and deliveries, publishes, adjusts the
    /// consumer, and acknowledges. Then decides when to run next, or that the forwarder has ended.
    fn forward_messages(
        &mut self,
        source: &mut impl Port,
        destination: &mut impl Port,
        input: &TurnInput<'_>,
        edit: impl FnMut(&mut Message) -> Result<Disposition>,
    ) -> Result<NextStep> {
        let now_ms = input.now_ms;
        self.handle_confirms(destination, now_ms);
        destination.check_alive()?;

        let mut intake = SourceEvents::Exhausted;
        if self.failure.is_none() {
            match self.handle_source_events(source, destination, input, edit) {
                Ok(outcome) => intake = outcome,
                Err(error) => self.failure = Some(error),
            }
        }
        source.check_alive()?;
        if let Some(cursor) = &self.cursor
            && cursor.needs_immediate_save(&self.resume_state.checkpoint)
        {
            self.save_progress();
        }

        // The demand is read after the confirms, so that it is not older than they are.
        let demand = input.read_consumer_demand.map(|read| read());
        self.update_timers(input, demand);
        self.publish(destination, demand, now_ms)?;

        let has_demand_timed_out = demand.is_some()
            && self
                .no_demand_deadline_ms()
                .is_some_and(|end_ms| end_ms <= now_ms);
        self.adjust_consumer(source, input, demand, has_demand_timed_out);
        self.send_acks(source, self.acks_to_withhold(demand));

        // Messages that the local consumers have had no room for go back to the source.
        let is_quiet = self.consumer.is_none() && !self.sender.has_publishes_in_flight();
        if is_quiet && has_demand_timed_out {
            self.requeue_unconfirmed(source);
        }
        if self.pending_request.is_none()
            && !input.is_stopping
            && self.next_backlog_poll_at_ms() <= now_ms
        {
            self.request_queue_counts(source, now_ms);
        }
        source.check_alive()?;

        let has_nothing_to_publish = self.sender.len() == 0 || self.sender.has_pending_retries();
        let is_flushed = is_quiet && self.pending_request.is_none() && has_nothing_to_publish;
        let has_stopped = (input.is_stopping && is_flushed) || self.close_deadline_ms() <= now_ms;
        if self.remaining_count == Some(0) || has_stopped {
            return Ok(NextStep::Close);
        }
        if intake == SourceEvents::MayHaveMore && self.sender.has_room() {
            return Ok(NextStep::WakeAt(now_ms));
        }
        Ok(NextStep::WakeAt(self.next_wake_at_ms(now_ms)))
    }

    /// Handles the destination's confirms and refusals. The messages that all their queues have
    /// confirmed count as forwarded, and can be acknowledged.
    fn handle_confirms(&mut self, destination: &mut impl Port, now_ms: u64) {
        self.sender.handle_destination_events(destination, now_ms);
        let confirmed_count = self.sender.confirmed_tags.len() as u64;
        for tag in self.sender.confirmed_tags.drain(..) {
            self.pending_acks.insert(tag, now_ms);
        }

        self.forwarded_count += confirmed_count;
        if let Some(remaining) = &mut self.remaining_count {
            *remaining -= confirmed_count;
        }
        if confirmed_count > 0 {
            self.resume_state.failure_history.suspects_poison_message = false;
        }
        if let Some(cursor) = &mut self.cursor {
            cursor.mark_confirmed_before(self.sender.oldest_tag().unwrap_or(u64::MAX));
        }
    }

    /// Notes since when a federated queue's consumers can take nothing, and since when the
    /// forwarder is stopping.
    fn update_timers(&mut self, input: &TurnInput<'_>, demand: Option<u64>) {
        if demand == Some(0) {
            self.no_demand_since_ms.get_or_insert(input.now_ms);
        } else {
            self.no_demand_since_ms = None;
        }
        if input.is_stopping {
            self.stopping_since_ms.get_or_insert(input.now_ms);
        }
    }

    /// Publishes new messages and due retries to the destination, within the consumers' demand and
    /// the shovel's remaining count.
    ///
    /// # Errors
    /// If a message cannot be passed on, and all publishes before it are answered.
    fn publish(
        &mut self,
        destination: &mut impl Port,
        demand: Option<u64>,
        now_ms: u64,
    ) -> Result<()> {
        if now_ms < self.publish_deadline_ms() {
            let limits = PublishLimits {
                in_flight_max: demand.unwrap_or(u64::MAX),
                unconfirmed_max: self.remaining_count.unwrap_or(u64::MAX),
            };
            if let Err(error) = self
                .sender
                .publish_due_messages(destination, limits, now_ms)
            {
                self.failure.get_or_insert(error);
            }
        }

        if self.sender.has_publishes_in_flight() {
            return Ok(());
        }
        match self.failure.take() {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }

    /// Requeues at the source all messages that the destination has not confirmed.
    fn requeue_unconfirmed(&mut self, source: &mut impl Port) {
        if let Some(last_tag) = self.sender.clear() {
            source.send(Command::RequeueThrough(last_tag));
        }
    }

    /// Asks the source how many messages and consumers its queue has.
    fn request_queue_counts(&mut self, source: &mut impl Port, now_ms: u64) {
        self.pending_request = Some(SourceRequest::Count {
            remaining: self.remaining_count,
            sent_at_ms: now_ms,
        });
        source.send(Command::QueryQueueCounts(self.plan.consumer.queue.clone()));
    }

    /// Handles the source's deliveries and answers, until the limit for one call is reached or the
    /// buffer for unpublished messages is full.
    fn handle_source_events(
        &mut self,
        source: &mut impl Port,
        destination: &impl Port,
        input: &TurnInput<'_>,
        mut edit: impl FnMut(&mut Message) -> Result<Disposition>,
    ) -> Result<SourceEvents> {
        for _ in 0..MESSAGES_PER_TURN_MAX {
            if !self.sender.has_room() {
                break;
            }
            match source.next_event() {
                Some(Event::Delivered(message)) if message.tag > self.last_delivery_tag => {
                    let is_first = self.last_delivery_tag == 0;
                    if is_first && source.local_metadata().is_none() && delivery_count(&message) > 0
                    {
                        self.source_counts_deliveries = true;
                    }
                    self.on_delivery(message, destination, input, &mut edit)?;
                }
                Some(Event::Answered { ready, consumers }) => {
                    self.on_source_answer(ready, consumers, input.now_ms);
                }
                Some(Event::Oversized(size)) => {
                    let text =
                        format!("a message has {size} bytes, more than amqp.message_size_max");
                    return Err(Error::from_reply(ReplyCode::ContentTooLarge.code(), &text));
                }
                Some(_) => {
                    return Err(Error::new(
                        "the source has sent a confirm, or has repeated a delivery tag",
                    ));
                }
                None => return Ok(SourceEvents::Exhausted),
            }
        }
        Ok(SourceEvents::MayHaveMore)
    }

    /// Edits a delivery and queues it for publishing. If it is a stream's message that has to be
    /// skipped, or `edit` discards it, it is only acknowledged.
    fn on_delivery(
        &mut self,
        mut message: Message,
        destination: &impl Port,
        input: &TurnInput<'_>,
        edit: &mut impl FnMut(&mut Message) -> Result<Disposition>,
    ) -> Result<()> {
        self.last_delivery_tag = message.tag;
        self.is_idle = false;

        let verdict = match &mut self.cursor {
            Some(cursor) => cursor
                .classify_delivery(&message)
                .map_err(Error::mark_undecodable)?,
            None => DeliveryAction::Forward(None),
        };
        let DeliveryAction::Forward(position) = verdict else {
            self.pending_acks.insert(message.tag, input.now_ms);
            return Ok(());
        };
        let disposition = edit(&mut message)?;
        if disposition == Disposition::Discard {
            self.pending_acks.insert(message.tag, input.now_ms);
            return Ok(());
        }

        if input.read_consumer_demand.is_some() {
            message.queue_hints.get_or_insert_default().needs_consumer = true;
        }
        if let Some(cursor) = &mut self.cursor
            && let Some(position) = position
        {
            cursor.advance(message.tag, position);
        }
        self.sender.push(message, destination, input.now_ms);
        Ok(())
    }

    /// Handles the source's answer to the pending command. Only the answer to a count of the queue
    /// has any content: it updates the status, the checkpoint and a `queue-length` shovel's
    /// remaining count.
    fn on_source_answer(&mut self, ready_count: u64, consumers: u64, now_ms: u64) {
        let Some(SourceRequest::Count {
            remaining,
            sent_at_ms,
        }) = self.pending_request.take()
        else {
            return;
        };
        // When a count of a queue without a leader times out, the answer has zeros. Such a late
        // answer is ignored.
        if ready_count == 0 && consumers == 0 && sent_at_ms + BACKLOG_POLL_INTERVAL_MS < now_ms {
            return;
        }

        self.is_idle = self
            .backlog
            .is_some_and(|before| before.ready_count == ready_count);
        self.backlog = Some(Backlog {
            ready_count,
            counted_at_ms: now_ms,
        });
        if self.cursor.is_some() {
            self.save_progress();
        } else {
            self.resume_state.checkpoint.remaining = remaining;
        }
        if self.plan.delete_after != DeleteAfter::QueueLength {
            return;
        }

        // The queue may be empty early: messages may have expired, or the node that ran the shovel
        // before has moved more than it has recorded. Another consumer may be that node's, and
        // still hold some messages.
        let own_consumers = u64::from(self.consumer.is_some());
        let is_drained = ready_count == 0 && self.sender.len() == 0 && consumers == own_consumers;
        let is_surely_drained = is_drained && self.source_seems_drained && self.consumer.is_none();
        let is_first_count = remaining.is_none();
        if is_first_count || is_surely_drained {
            self.remaining_count = Some(ready_count);
            self.save_progress();
        }
        self.source_seems_drained = is_drained && self.consumer.is_some();
    }

    /// Starts, replaces or cancels the consumer at the source, unless it is as wanted or a command
    /// is still unanswered.
    fn adjust_consumer(
        &mut self,
        source: &mut impl Port,
        input: &TurnInput<'_>,
        demand: Option<u64>,
        has_demand_timed_out: bool,
    ) {
        if self.pending_request.is_some() {
            return;
        }
        // Nothing is consumed until the queue's length is stored in the checkpoint. Otherwise the
        // next node to run the shovel could not account for the messages that this one takes.
        let is_uncounted = self.plan.delete_after == DeleteAfter::QueueLength
            && input.stored_checkpoint.remaining.is_none();
        let is_paused =
            input.is_stopping || is_uncounted || self.source_seems_drained || has_demand_timed_out;
        let is_misplaced = self.cursor.as_ref().is_some_and(Cursor::needs_new_consumer);
        let must_cancel = is_paused || is_misplaced;
        let limit = self.prefetch_limit(demand);

        if (must_cancel || self.needs_more_prefetch(limit))
            && let Some(old) = self.consumer.take()
        {
            // No cancel is needed if the source ends the old consumer when the new one starts.
            let may_replace = !must_cancel
                && demand.is_none()
                && self.sender.has_pending_retries()
                && source.replaces_consumer();
            let has_had_deliveries = old.started_after_tag != self.last_delivery_tag;
            if !(may_replace && has_had_deliveries) {
                self.pending_request = Some(SourceRequest::Cancel);
                source.send(Command::Cancel(old.tag));
                return;
            }
        }

        let wants_messages = limit != Some(0) && (demand.is_none() || self.sender.len() == 0);
        if self.consumer.is_none() && !is_paused && wants_messages {
            self.start_consumer(source, limit, input.now_ms);
        }
    }

    /// How many messages a consumer that starts now may prefetch; `None`: any number.
    fn prefetch_limit(&self, demand: Option<u64>) -> Option<u64> {
        let configured = u64::from(self.plan.consumer.prefetch);
        let is_cautious =
            self.resume_state.failure_history.suspects_poison_message && self.cursor.is_none();
        let limits = [
            (configured > 0).then_some(configured),
            is_cautious.then_some(1),
            // Messages that are prefetched beyond the shovel's remaining count would be requeued,
            // and so count as redelivered.
            self.remaining_count,
            demand,
        ];
        limits.into_iter().flatten().min()
    }

    /// Whether a queue's consumer should be replaced in order to get more messages. A consumer's
    /// prefetch limit cannot change, but a new consumer has a new one.
    fn needs_more_prefetch(&self, limit: Option<u64>) -> bool {
        let Some(consumer) = &self.consumer else {
            return false;
        };
        if consumer.prefetch == 0 || self.cursor.is_some() {
            return false;
        }
        let doubled = 2 * u64::from(consumer.prefetch);
        let could_double = limit.is_none_or(|limit| limit.min(u16::MAX.into()) >= doubled);
        let half = usize::from(consumer.prefetch / 2);
        could_double
            || self
                .sender
                .retry_backlog_exceeds(consumer.started_after_tag, half)
    }

    fn start_consumer(&mut self, source: &mut impl Port, limit: Option<u64>, now_ms: u64) {
        assert!(
            self.pending_request.is_none(),
            "the source gets one request at a time"
        );
        let prefetch = limit.map_or(0, |limit| u16::try_from(limit).unwrap_or(u16::MAX));
        let mut consumer = ConsumerSettings {
            prefetch,
            ..self.plan.consumer.clone()
        };
        if self.sender.has_pending_retries() {
            // RabbitMQ's quorum queues count what an earlier consumer with the same tag holds.
            consumer.tag =
                ShortStr::truncated(&format!("{}-{}", self.last_delivery_tag, consumer.tag));
        }
        if let Some(cursor) = &mut self.cursor {
            cursor.set_start_offset(&mut consumer);
        }

        self.consumer = Some(ActiveConsumer {
            tag: consumer.tag.clone(),
            prefetch: consumer.prefetch,
            started_after_tag: self.last_delivery_tag,
            started_at_ms: now_ms,
        });
        self.pending_request = Some(SourceRequest::Consume);
        source.send(Command::Consume(consumer));
    }

    /// How many acknowledgements to hold back, so that the source delivers no more messages than
    /// the local consumers can take (`demand`).
    fn acks_to_withhold(&self, demand: Option<u64>) -> u64 {
        match (&self.consumer, demand) {
            (Some(consumer), Some(demand)) => u64::from(consumer.prefetch).saturating_sub(demand),
            _ => 0,
        }
    }

    /// Acknowledges at the source the messages that are confirmed or discarded, except for the last
    /// `withheld` of them.
    fn send_acks(&mut self, source: &mut impl Port, withheld: u64) {
        let oldest_unconfirmed = self.sender.oldest_tag();
        let mut ack_through = None;
        while self.pending_acks.len() as u64 > withheld
            && let Some((tag, _)) = self.pending_acks.pop_first()
        {
            assert!(
                tag <= self.last_delivery_tag,
                "only a delivered message is acknowledged"
            );
            assert!(
                oldest_unconfirmed != Some(tag),
                "an unconfirmed message is not acknowledged"
            );

            // An acknowledgement of all earlier tags must not cover an unconfirmed message.
            if oldest_unconfirmed.is_some_and(|oldest| oldest < tag) {
                source.send(Command::Ack(tag, false));
            } else {
                ack_through = Some(tag);
            }
        }
        if let Some(tag) = ack_through {
            source.send(Command::Ack(tag, true));
        }
    }

    /// When a stopping forwarder ceases to publish; `u64::MAX` unless the forwarder is stopping.
    fn publish_deadline_ms(&self) -> u64 {
        self.stopping_since_ms
            .map_or(u64::MAX, |since_ms| since_ms + STOP_TIMEOUT_MS)
    }

    /// When a stopping forwarder closes at the latest. It waits longer while confirms are
    /// outstanding.
    fn close_deadline_ms(&self) -> u64 {
        if self.sender.has_publishes_in_flight() {
            self.publish_deadline_ms().saturating_add(STOP_TIMEOUT_MS)
        } else {
            self.publish_deadline_ms()
        }
    }

    /// The earliest time after `now_ms` at which the forwarder has something to do without an
    /// event.
    fn next_wake_at_ms(&self, now_ms: u64) -> u64 {
        // The status has to be updated regularly while messages are unconfirmed, or while the
        // stream has yet to deliver an expected offset.
        let awaited_offset = self.cursor.as_ref().and_then(Cursor::awaited_offset);
        let is_waiting = self.sender.len() > 0 || awaited_offset.is_some();
        let renewal_interval_ms = if is_waiting {
            NO_DEMAND_TIMEOUT_MS
        } else {
            IDLE_BACKLOG_POLL_INTERVAL_MS
        };

        let deadlines = [
            Some(self.close_deadline_ms()),
            Some(self.next_backlog_poll_at_ms()),
            self.no_demand_deadline_ms(),
            self.sender.next_wake_at_ms(now_ms),
        ];
        deadlines
            .into_iter()
            .flatten()
            .filter(|due_ms| *due_ms > now_ms)
            .fold(now_ms + renewal_interval_ms, u64::min)
    }

    /// When a federated queue's link stops waiting for the local consumers to take messages,
    /// cancels its upstream consumer, and requeues what it holds. That is [`NO_DEMAND_TIMEOUT_MS`]
    /// after the demand fell to 0, or after the link began to hold its oldest withheld
    /// acknowledgement or unpublishable message. `None` if it waits for none of these.
    fn no_demand_deadline_ms(&self) -> Option<u64> {
        let is_stuck = !self.sender.has_publishes_in_flight() && self.no_demand_since_ms.is_some();
        let stuck_since_ms = if is_stuck {
            self.sender.oldest_received_at_ms()
        } else {
            None
        };
        let withheld_since_ms = self.pending_acks.values().next().copied();

        let starts = [self.no_demand_since_ms, withheld_since_ms, stuck_since_ms];
        let since_ms = starts.into_iter().flatten().min()?;
        Some(since_ms + NO_DEMAND_TIMEOUT_MS)
    }

    /// When the source is next asked for its queue's length.
    fn next_backlog_poll_at_ms(&self) -> u64 {
        let interval_ms = if self.source_seems_drained {
            0
        } else if self.remaining_count != self.resume_state.checkpoint.remaining {
            CHECKPOINT_INTERVAL_MS
        } else if self.remaining_count.is_none() && self.is_idle && self.sender.len() == 0 {
            IDLE_BACKLOG_POLL_INTERVAL_MS
        } else {
            BACKLOG_POLL_INTERVAL_MS
        };
        self.backlog
            .map_or(0, |backlog| backlog.counted_at_ms + interval_ms)
    }

    /// Whether the destination queue was found missing since the last call, and so has to be
    /// declared again.
    pub(crate) fn take_missing_queue_flag(&mut self) -> bool {
        std::mem::take(&mut self.sender.is_queue_missing)
    }

    /// Whether the forwarder has gone back to the start of its source stream since the last call.
    pub(crate) fn take_rewound_flag(&mut self) -> bool {
        match &mut self.cursor {
            Some(cursor) => std::mem::take(&mut cursor.has_rewound),
            None => false,
        }
    }

    /// Whether the forwarder has got going: the source has delivered a message, or has answered a
    /// count of its queue.
    pub(crate) fn has_started(&self) -> bool {
        self.backlog.is_some() || self.last_delivery_tag > 0
    }

    /// The offset of a message that the source stream once had, and has not delivered again for
    /// [`BACKLOG_POLL_INTERVAL_MS`].
    pub(crate) fn overdue_stream_offset(&self, now_ms: u64) -> Option<u64> {
        let consumer = self.consumer.as_ref()?;
        if now_ms < consumer.started_at_ms + BACKLOG_POLL_INTERVAL_MS {
            return None;
        }
        self.cursor.as_ref()?.awaited_offset()
    }

    /// Whether any message that the destination has refused is still being retried.
    pub fn has_pending_retries(&self) -> bool {
        self.sender.has_pending_retries()
    }

    /// Updates a status: adds to its counters what has happened since the last call, and sets its
    /// gauges.
    pub(crate) fn update_status(&mut self, status: &mut Status, now_ms: u64) {
        status.forwarded += self.forwarded_count - self.reported_count;
        self.reported_count = self.forwarded_count;
        status.unroutable += std::mem::take(&mut self.sender.unroutable_count);

        status.unconfirmed = self.sender.len() as u64;
        status.oldest_unconfirmed_ms = self
            .sender
            .oldest_received_at_ms()
            .map_or(0, |taken_ms| now_ms - taken_ms);
        status.backlog = self.backlog.map(|backlog| backlog.ready_count);
        status.remaining = self.remaining_count;
    }
}

/// The offset that a stream has put into a delivery's headers, if there is one.
pub fn stream_offset_of(message: &Message) -> Result<Option<u64>> {
    let headers = message.headers()?;
    Ok(unsigned_header(&headers, STREAM_OFFSET))
}

/// How many failed deliveries a quorum queue has counted for a message.
pub fn delivery_count(message: &Message) -> u64 {
    if !message.may_be_duplicate || !message.may_have_header(DELIVERY_COUNT_HEADER) {
        return 0;
    }
    let Ok(headers) = message.headers() else {
        return 0;
    };
    unsigned_header(&headers, DELIVERY_COUNT_HEADER).unwrap_or(0)
}

fn unsigned_header(headers: &Table, name: &str) -> Option<u64> {
    headers.get(name)?.as_i64()?.try_into().ok()
}
