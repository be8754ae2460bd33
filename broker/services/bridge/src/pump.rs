//! The *pump*: the state machine that moves a bridge's messages from its source to its destination
//! (its two *ends*). It has no clock, and waits for nothing.
//!
//! ```text
//!  source ─ deliver ─▶ waiting ─ publish ─▶ unconfirmed ─ confirm ─▶ done ─▶ acknowledged at the source
//!                                              ▲    │
//!                                after a pause └ lane ◀ refused, or its queue is gone
//! ```
//!
//! A refused message stays here, so that its source counts no further delivery. It waits in a
//! *lane*, a retry list. A message is *done* when it needs no further publish. A *turn* is one call
//! of `Pump::turn`. A *checkpoint* is a shovel's stored progress.
//!
//! AMQP 0-9-1 has no credit but the prefetch limit. So the pump of a federated queue asks for as
//! many messages as the local consumers can take (the *demand*), and delays each acknowledgement
//! until they can take one more.

use std::collections::BTreeMap;

use warren_codec::amqp091::{ReplyCode, ShortStr, Table};
use warren_machines::metadata::Checkpoint;

use self::cursor::{Cursor, Verdict};
use self::sender::{Limits, Sender};
use crate::definition::DeleteAfter;
use crate::port::{Command, Consumer, Error, Event, Message, Port, Result};
use crate::status::Status;

mod cursor;
mod sender;

/// The name of the consumer argument, and of the message header, that gives a position in a stream.
pub(crate) const STREAM_OFFSET: &str = "x-stream-offset";
/// The header in which a quorum queue counts a message's failed deliveries.
const DELIVERY_COUNT: &str = "x-delivery-count";
/// A bridge gives up after this many connection attempts in a row have failed on their first
/// message. That is far below RabbitMQ's default delivery limit of 20.
const STRIKES_MAX: u8 = 3;
/// After taking this many messages from its source, a bridge yields to the other bridges.
const TURN_MESSAGES_MAX: usize = 256;
/// How long a federated queue's link keeps its upstream consumer, a message or a withheld
/// acknowledgement while the local consumers can take nothing.
const LINGER_MS: u64 = 500;
/// The interval for asking the source for its queue's length while the checkpoint lags behind the
/// shovel's progress. The answer proves that the source has the acknowledgements.
const CHECKPOINT_MS: u64 = 250;
/// The interval for asking the source for its queue's length while messages move or the length
/// changes.
const BACKLOG_MS: u64 = 5_000;
/// The interval for asking the source for its queue's length while nothing changes.
const IDLE_BACKLOG_MS: u64 = 60_000;
/// A bridge that stops goes on publishing the messages that it has taken for this long, and then
/// waits as long for the confirms.
pub(crate) const STOP_MS: u64 = 1_500;

/// What a bridge consumes from its source, and after how many messages it ends.
pub struct Plan {
    pub consumer: Consumer,
    pub delete_after: DeleteAfter,
    pub source: SourceKind,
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
pub struct Memory {
    /// The shovel's progress. It is never ahead of the acknowledgements that a source queue is
    /// known to have got.
    pub checkpoint: Checkpoint,
    pub caution: Caution,
    /// Whether the first message of the source stream is too large or cannot be decoded, so that
    /// the shovel cannot use it to recognize the stream.
    pub skips_first_landmark: bool,
}

/// A bridge's recent failures that a message may have caused. They lower its prefetch limit,
/// because some brokers count each delivery that is given back against the delivery limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Caution {
    /// Whether a message may have made the bridge fail, and nothing was confirmed since. Then only
    /// one message is prefetched.
    pub(crate) suspects_message: bool,
    /// How many connection attempts in a row have failed on their first message, while the source
    /// broker counts that message's deliveries.
    strikes: u8,
}

impl Caution {
    /// Whether the bridge should stop reconnecting, because further attempts would only use up a
    /// message's delivery limit.
    pub(crate) fn gives_up(self) -> bool {
        self.strikes >= STRIKES_MAX
    }
}

/// What each call of `Pump::turn` needs to know, beside the events of the source and the
/// destination.
pub struct Input<'a> {
    pub now_ms: u64,
    /// For a federated queue: reads how many more messages the local queue's consumers can take.
    pub demand: Option<&'a dyn Fn() -> u64>,
    /// The checkpoint that the metadata have.
    pub recorded: Checkpoint,
    pub is_stopping: bool,
}

/// What the caller has to do after `Pump::turn`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Call the pump again at this time, or earlier if the source, the destination or the input
    /// changes.
    Wake(u64),
    /// The pump has stopped, or has moved all that it should. Close the source, and then call
    /// [`Pump::on_closed`].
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
pub struct Pump {
    plan: Plan,
    pub memory: Memory,
    /// How many messages the shovel has yet to move before it deletes itself. The checkpoint gets
    /// this number once the source has the acknowledgements.
    remaining: Option<u64>,
    sender: Sender,
    consumer: Option<ActiveConsumer>,
    /// The command that the source has not answered.
    request: Option<Request>,
    /// The messages that are confirmed or discarded, but not yet acknowledged at the source: since
    /// when, by delivery tag.
    unacked: BTreeMap<u64, u64>,
    /// The tag of the latest delivery; 0 before the first.
    last_tag: u64,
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
    seems_drained: bool,
    no_demand_since_ms: Option<u64>,
    stopping_since_ms: Option<u64>,
    /// Why a message cannot be passed on. The pump fails with this error once the publishes before
    /// that message are answered.
    failure: Option<Error>,
    /// The number of messages that the destination has confirmed.
    forwarded: u64,
    /// How many of the forwarded messages were already added to the status.
    reported: u64,
}

/// The consumer that the pump has started at the source.
struct ActiveConsumer {
    tag: ShortStr,
    prefetch: u16,
    /// The consumer's deliveries have greater tags than this.
    after_tag: u64,
    started_ms: u64,
}

/// The latest count of the source's ready messages.
#[derive(Clone, Copy)]
struct Backlog {
    ready: u64,
    counted_ms: u64,
}

/// A command to the source whose answer the pump waits for.
enum Request {
    Consume,
    Cancel,
    Count {
        /// [`Pump::remaining`] at the time of the question. The answer proves that the source has
        /// all acknowledgements up to then.
        remaining: Option<u64>,
        asked_ms: u64,
    },
}

/// Whether the pump has taken all events that the source had buffered.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Intake {
    Exhausted,
    MayHaveMore,
}

impl Pump {
    pub fn new(plan: Plan, mut memory: Memory) -> Self {
        if let DeleteAfter::Count(count) = plan.delete_after {
            memory.checkpoint.remaining.get_or_insert(count);
        }
        let cursor = match plan.source {
            SourceKind::Queue => None,
            SourceKind::LocalStream | SourceKind::RemoteStream => Some(Cursor::new(
                &memory,
                plan.source == SourceKind::RemoteStream,
            )),
        };
        Self {
            plan,
            memory,
            remaining: memory.checkpoint.remaining,
            sender: Sender::default(),
            consumer: None,
            request: None,
            unacked: BTreeMap::new(),
            last_tag: 0,
            source_counts_deliveries: false,
            cursor,
            backlog: None,
            is_idle: false,
            seems_drained: false,
            no_demand_since_ms: None,
            stopping_since_ms: None,
            failure: None,
            forwarded: 0,
            reported: 0,
        }
    }

    /// Does all that is due: handles confirms, takes deliveries, publishes and acknowledges. `edit`
    /// gives each message its destination, or discards it.
    ///
    /// # Errors
    /// If an end has failed, or a message cannot be passed on. Then go on as after [`Next::Close`].
    pub fn turn(
        &mut self,
        source: &mut impl Port,
        destination: &mut impl Port,
        input: &Input<'_>,
        edit: impl FnMut(&mut Message) -> Result<Disposition>,
    ) -> Result<Next> {
        let result = self.advance(source, destination, input, edit);
        match &result {
            Ok(Next::Wake(_)) => {}
            Ok(Next::Close) => self.finish(source, None),
            Err(error) => self.finish(source, Some(error)),
        }
        result
    }

    /// Ends the pump: acknowledges all messages that are confirmed or discarded, and records its
    /// progress and its failure for the next connection attempt.
    fn finish(&mut self, source: &mut impl Port, error: Option<&Error>) {
        // A delivery that cannot be decoded ends the connection, which counts as a failed delivery
        // of every prefetched message.
        let is_remote = source.view().is_none();
        let may_have_messages = self.backlog.is_none_or(|backlog| backlog.ready > 0);
        let may_be_undecodable = is_remote && may_have_messages && self.last_tag == 0;

        let caution = &mut self.memory.caution;
        if error.is_some() && (source.check().is_ok() || may_be_undecodable) {
            caution.suspects_message = true;
        }
        if self.forwarded > 0 {
            caution.strikes = 0;
        } else if error.is_some() && self.source_counts_deliveries {
            caution.strikes += 1;
        }

        self.acknowledge(source, 0);
        if let Some(cursor) = &self.cursor {
            if cursor.skips_deliveries() && error.is_some_and(Error::is_caused_by_message) {
                self.memory.skips_first_landmark = true;
            }
            self.save_progress();
        }
    }

    /// Records that the source was closed in order, and so has all acknowledgements.
    pub fn on_closed(&mut self) {
        self.save_progress();
    }

    /// Updates the checkpoint with the progress so far. If the source is a queue, it must have got
    /// the acknowledgements first. A stream need not, because the checkpoint's offset says where
    /// the shovel resumes.
    fn save_progress(&mut self) {
        self.memory.checkpoint.remaining = self.remaining;
        if let Some(cursor) = &self.cursor {
            cursor.save(&mut self.memory.checkpoint);
        }
    }

    /// Moves messages as far as possible now: takes confirms and deliveries, publishes, adjusts the
    /// consumer, and acknowledges. Then decides when to run next, or that the pump has ended.
    fn advance(
        &mut self,
        source: &mut impl Port,
        destination: &mut impl Port,
        input: &Input<'_>,
        edit: impl FnMut(&mut Message) -> Result<Disposition>,
    ) -> Result<Next> {
        let now_ms = input.now_ms;
        self.take_confirms(destination, now_ms);
        destination.check()?;

        let mut intake = Intake::Exhausted;
        if self.failure.is_none() {
            match self.take_source_events(source, destination, input, edit) {
                Ok(outcome) => intake = outcome,
                Err(error) => self.failure = Some(error),
            }
        }
        source.check()?;
        if let Some(cursor) = &self.cursor
            && cursor.has_news_for(&self.memory.checkpoint)
        {
            self.save_progress();
        }

        // The demand is read after the confirms, so that it is not older than they are.
        let demand = input.demand.map(|read| read());
        self.update_timers(input, demand);
        self.publish(destination, demand, now_ms)?;

        let has_lingered =
            demand.is_some() && self.linger_end_ms().is_some_and(|end_ms| end_ms <= now_ms);
        self.adjust_consumer(source, input, demand, has_lingered);
        self.acknowledge(source, self.acks_to_withhold(demand));

        // Messages that the local consumers have had no room for go back to the source.
        let is_quiet = self.consumer.is_none() && !self.sender.has_flights();
        if is_quiet && has_lingered {
            self.give_back(source);
        }
        if self.request.is_none() && !input.is_stopping && self.count_due_ms() <= now_ms {
            self.request_count(source, now_ms);
        }
        source.check()?;

        let has_nothing_to_publish = self.sender.len() == 0 || self.sender.is_refused();
        let is_flushed = is_quiet && self.request.is_none() && has_nothing_to_publish;
        let has_stopped = (input.is_stopping && is_flushed) || self.close_due_ms() <= now_ms;
        if self.remaining == Some(0) || has_stopped {
            return Ok(Next::Close);
        }
        if intake == Intake::MayHaveMore && self.sender.has_room() {
            return Ok(Next::Wake(now_ms));
        }
        Ok(Next::Wake(self.next_wake_ms(now_ms)))
    }

    /// Handles the destination's confirms and refusals. The messages that all their queues have
    /// confirmed count as forwarded, and can be acknowledged.
    fn take_confirms(&mut self, destination: &mut impl Port, now_ms: u64) {
        self.sender.receive(destination, now_ms);
        let done = self.sender.done.len() as u64;
        for tag in self.sender.done.drain(..) {
            self.unacked.insert(tag, now_ms);
        }

        self.forwarded += done;
        if let Some(remaining) = &mut self.remaining {
            *remaining -= done;
        }
        if done > 0 {
            self.memory.caution.suspects_message = false;
        }
        if let Some(cursor) = &mut self.cursor {
            cursor.finish_before(self.sender.oldest_tag().unwrap_or(u64::MAX));
        }
    }

    /// Notes since when a federated queue's consumers can take nothing, and since when the pump is
    /// stopping.
    fn update_timers(&mut self, input: &Input<'_>, demand: Option<u64>) {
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
        if now_ms < self.publishing_end_ms() {
            let limits = Limits {
                flights_max: demand.unwrap_or(u64::MAX),
                started_max: self.remaining.unwrap_or(u64::MAX),
            };
            if let Err(error) = self.sender.send(destination, limits, now_ms) {
                self.failure.get_or_insert(error);
            }
        }

        if self.sender.has_flights() {
            return Ok(());
        }
        match self.failure.take() {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }

    /// Requeues at the source all messages that the destination has not confirmed.
    fn give_back(&mut self, source: &mut impl Port) {
        if let Some(last_tag) = self.sender.clear() {
            source.send(Command::GiveBack(last_tag));
        }
    }

    /// Asks the source how many messages and consumers its queue has.
    fn request_count(&mut self, source: &mut impl Port, now_ms: u64) {
        self.request = Some(Request::Count {
            remaining: self.remaining,
            asked_ms: now_ms,
        });
        source.send(Command::Count(self.plan.consumer.queue.clone()));
    }

    /// Handles the source's deliveries and answers, until the limit for one call is reached or the
    /// buffer for unpublished messages is full.
    fn take_source_events(
        &mut self,
        source: &mut impl Port,
        destination: &impl Port,
        input: &Input<'_>,
        mut edit: impl FnMut(&mut Message) -> Result<Disposition>,
    ) -> Result<Intake> {
        for _ in 0..TURN_MESSAGES_MAX {
            if !self.sender.has_room() {
                break;
            }
            match source.next_event() {
                Some(Event::Delivered(message)) if message.tag > self.last_tag => {
                    let is_first = self.last_tag == 0;
                    if is_first && source.view().is_none() && delivery_count(&message) > 0 {
                        self.source_counts_deliveries = true;
                    }
                    self.on_delivery(message, destination, input, &mut edit)?;
                }
                Some(Event::Answered { ready, consumers }) => {
                    self.on_answer(ready, consumers, input.now_ms);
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
                None => return Ok(Intake::Exhausted),
            }
        }
        Ok(Intake::MayHaveMore)
    }

    /// Edits a delivery and queues it for publishing. If it is a stream's message that has to be
    /// skipped, or `edit` discards it, it is only acknowledged.
    fn on_delivery(
        &mut self,
        mut message: Message,
        destination: &impl Port,
        input: &Input<'_>,
        edit: &mut impl FnMut(&mut Message) -> Result<Disposition>,
    ) -> Result<()> {
        self.last_tag = message.tag;
        self.is_idle = false;

        let verdict = match &mut self.cursor {
            Some(cursor) => cursor.examine(&message).map_err(Error::mark_undecodable)?,
            None => Verdict::Forward(None),
        };
        let Verdict::Forward(position) = verdict else {
            self.unacked.insert(message.tag, input.now_ms);
            return Ok(());
        };
        let disposition = edit(&mut message)?;
        if disposition == Disposition::Discard {
            self.unacked.insert(message.tag, input.now_ms);
            return Ok(());
        }

        if input.demand.is_some() {
            message.note.get_or_insert_default().needs_consumer = true;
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
    fn on_answer(&mut self, ready: u64, consumers: u64, now_ms: u64) {
        let Some(Request::Count {
            remaining,
            asked_ms,
        }) = self.request.take()
        else {
            return;
        };
        // When a count of a queue without a leader times out, the answer has zeros. Such a late
        // answer is ignored.
        if ready == 0 && consumers == 0 && asked_ms + BACKLOG_MS < now_ms {
            return;
        }

        self.is_idle = self.backlog.is_some_and(|before| before.ready == ready);
        self.backlog = Some(Backlog {
            ready,
            counted_ms: now_ms,
        });
        if self.cursor.is_some() {
            self.save_progress();
        } else {
            self.memory.checkpoint.remaining = remaining;
        }
        if self.plan.delete_after != DeleteAfter::QueueLength {
            return;
        }

        // The queue may be empty early: messages may have expired, or the node that ran the shovel
        // before has moved more than it has recorded. Another consumer may be that node's, and
        // still hold some messages.
        let own_consumers = u64::from(self.consumer.is_some());
        let is_drained = ready == 0 && self.sender.len() == 0 && consumers == own_consumers;
        let is_surely_drained = is_drained && self.seems_drained && self.consumer.is_none();
        let is_first_count = remaining.is_none();
        if is_first_count || is_surely_drained {
            self.remaining = Some(ready);
            self.save_progress();
        }
        self.seems_drained = is_drained && self.consumer.is_some();
    }

    /// Starts, replaces or cancels the consumer at the source, unless it is as wanted or a command
    /// is still unanswered.
    fn adjust_consumer(
        &mut self,
        source: &mut impl Port,
        input: &Input<'_>,
        demand: Option<u64>,
        has_lingered: bool,
    ) {
        if self.request.is_some() {
            return;
        }
        // Nothing is consumed until the queue's length is stored in the checkpoint. Otherwise the
        // next node to run the shovel could not account for the messages that this one takes.
        let is_uncounted = self.plan.delete_after == DeleteAfter::QueueLength
            && input.recorded.remaining.is_none();
        let is_paused = input.is_stopping || is_uncounted || self.seems_drained || has_lingered;
        let is_misplaced = self.cursor.as_ref().is_some_and(Cursor::needs_new_consumer);
        let must_cancel = is_paused || is_misplaced;
        let limit = self.prefetch_limit(demand);

        if (must_cancel || self.needs_more_prefetch(limit))
            && let Some(old) = self.consumer.take()
        {
            // No cancel is needed if the source ends the old consumer when the new one starts.
            let may_replace = !must_cancel
                && demand.is_none()
                && self.sender.is_refused()
                && source.replaces_consumer();
            let has_had_deliveries = old.after_tag != self.last_tag;
            if !(may_replace && has_had_deliveries) {
                self.request = Some(Request::Cancel);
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
        let is_cautious = self.memory.caution.suspects_message && self.cursor.is_none();
        let limits = [
            (configured > 0).then_some(configured),
            is_cautious.then_some(1),
            // What is prefetched and given back counts as redelivered.
            self.remaining,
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
        could_double || self.sender.is_crowded(consumer.after_tag, half)
    }

    fn start_consumer(&mut self, source: &mut impl Port, limit: Option<u64>, now_ms: u64) {
        assert!(
            self.request.is_none(),
            "the source gets one request at a time"
        );
        let prefetch = limit.map_or(0, |limit| u16::try_from(limit).unwrap_or(u16::MAX));
        let mut consumer = Consumer {
            prefetch,
            ..self.plan.consumer.clone()
        };
        if self.sender.is_refused() {
            // RabbitMQ's quorum queues count what an earlier consumer with the same tag holds.
            consumer.tag = ShortStr::cut(&format!("{}-{}", self.last_tag, consumer.tag));
        }
        if let Some(cursor) = &mut self.cursor {
            cursor.place(&mut consumer);
        }

        self.consumer = Some(ActiveConsumer {
            tag: consumer.tag.clone(),
            prefetch: consumer.prefetch,
            after_tag: self.last_tag,
            started_ms: now_ms,
        });
        self.request = Some(Request::Consume);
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
    fn acknowledge(&mut self, source: &mut impl Port, withheld: u64) {
        let oldest_unconfirmed = self.sender.oldest_tag();
        let mut ack_through = None;
        while self.unacked.len() as u64 > withheld
            && let Some((tag, _)) = self.unacked.pop_first()
        {
            assert!(
                tag <= self.last_tag,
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

    /// When a stopping pump ceases to publish; `u64::MAX` unless the pump is stopping.
    fn publishing_end_ms(&self) -> u64 {
        self.stopping_since_ms
            .map_or(u64::MAX, |since_ms| since_ms + STOP_MS)
    }

    /// When a stopping pump closes at the latest. It waits longer while confirms are outstanding.
    fn close_due_ms(&self) -> u64 {
        if self.sender.has_flights() {
            self.publishing_end_ms().saturating_add(STOP_MS)
        } else {
            self.publishing_end_ms()
        }
    }

    /// The earliest time after `now_ms` at which the pump has something to do without an event.
    fn next_wake_ms(&self, now_ms: u64) -> u64 {
        // The status has to be updated regularly while messages are unconfirmed, or while the
        // stream has yet to deliver an expected offset.
        let awaited_offset = self.cursor.as_ref().and_then(Cursor::awaited_offset);
        let is_waiting = self.sender.len() > 0 || awaited_offset.is_some();
        let renewal_interval_ms = if is_waiting {
            LINGER_MS
        } else {
            IDLE_BACKLOG_MS
        };

        let deadlines = [
            Some(self.close_due_ms()),
            Some(self.count_due_ms()),
            self.linger_end_ms(),
            self.sender.next_wake_ms(now_ms),
        ];
        deadlines
            .into_iter()
            .flatten()
            .filter(|due_ms| *due_ms > now_ms)
            .fold(now_ms + renewal_interval_ms, u64::min)
    }

    /// When a federated queue's link will have kept its upstream consumer, an acknowledgement or a
    /// message for [`LINGER_MS`] while the local consumers can take nothing. It then cancels the
    /// consumer and gives its messages back.
    fn linger_end_ms(&self) -> Option<u64> {
        let is_stuck = !self.sender.has_flights() && self.no_demand_since_ms.is_some();
        let stuck_since_ms = if is_stuck {
            self.sender.oldest_taken_ms()
        } else {
            None
        };
        let withheld_since_ms = self.unacked.values().next().copied();

        let starts = [self.no_demand_since_ms, withheld_since_ms, stuck_since_ms];
        let since_ms = starts.into_iter().flatten().min()?;
        Some(since_ms + LINGER_MS)
    }

    /// When the source is next asked for its queue's length.
    fn count_due_ms(&self) -> u64 {
        let interval_ms = if self.seems_drained {
            0
        } else if self.remaining != self.memory.checkpoint.remaining {
            CHECKPOINT_MS
        } else if self.remaining.is_none() && self.is_idle && self.sender.len() == 0 {
            IDLE_BACKLOG_MS
        } else {
            BACKLOG_MS
        };
        self.backlog
            .map_or(0, |backlog| backlog.counted_ms + interval_ms)
    }

    /// Whether the destination queue was found missing since the last call, and so has to be
    /// declared again.
    pub(crate) fn take_missing_queue(&mut self) -> bool {
        std::mem::take(&mut self.sender.is_queue_missing)
    }

    /// Whether the pump has gone back to the start of its source stream since the last call.
    pub(crate) fn take_rewind(&mut self) -> bool {
        match &mut self.cursor {
            Some(cursor) => std::mem::take(&mut cursor.has_rewound),
            None => false,
        }
    }

    /// Whether the pump has got going: the source has delivered a message, or has answered a count
    /// of its queue.
    pub(crate) fn has_started(&self) -> bool {
        self.backlog.is_some() || self.last_tag > 0
    }

    /// The offset of a message that the source stream once had, and has not delivered again for
    /// [`BACKLOG_MS`].
    pub(crate) fn missing_offset(&self, now_ms: u64) -> Option<u64> {
        let consumer = self.consumer.as_ref()?;
        if now_ms < consumer.started_ms + BACKLOG_MS {
            return None;
        }
        self.cursor.as_ref()?.awaited_offset()
    }

    /// Whether any message that the destination has refused is still being retried.
    pub fn is_refused(&self) -> bool {
        self.sender.is_refused()
    }

    /// Updates a status: adds to its counters what has happened since the last call, and sets its
    /// gauges.
    pub(crate) fn report(&mut self, status: &mut Status, now_ms: u64) {
        status.forwarded += self.forwarded - self.reported;
        self.reported = self.forwarded;
        status.unroutable += std::mem::take(&mut self.sender.unroutable);

        status.unconfirmed = self.sender.len() as u64;
        status.oldest_unconfirmed_ms = self
            .sender
            .oldest_taken_ms()
            .map_or(0, |taken_ms| now_ms - taken_ms);
        status.backlog = self.backlog.map(|backlog| backlog.ready);
        status.remaining = self.remaining;
    }
}

/// The offset that a stream has put into a delivery's headers, if there is one.
pub(crate) fn offset_of(message: &Message) -> Result<Option<u64>> {
    let headers = message.headers()?;
    Ok(unsigned_header(&headers, STREAM_OFFSET))
}

/// How many failed deliveries a quorum queue has counted for a message.
pub(crate) fn delivery_count(message: &Message) -> u64 {
    if !message.is_repeat || !message.may_have(DELIVERY_COUNT) {
        return 0;
    }
    let Ok(headers) = message.headers() else {
        return 0;
    };
    unsigned_header(&headers, DELIVERY_COUNT).unwrap_or(0)
}

fn unsigned_header(headers: &Table, name: &str) -> Option<u64> {
    headers.get(name)?.as_i64()?.try_into().ok()
}
