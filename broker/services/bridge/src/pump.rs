//! The core that moves messages from one end to the other. It has no clock, and waits for nothing.
//!
//! ```text
//!  source ─ deliver ─▶ waiting ─ publish ─▶ unconfirmed ─ confirm ─▶ done ─▶ acknowledged at the source
//!                                              ▲    │
//!                                after a pause └ lane ◀ refused, or its queue is gone
//! ```
//!
//! A refused message stays here, so that its source counts no further delivery.
//!
//! AMQP 0-9-1 has no credit but the prefetch limit. So the pump of a federated queue asks for as
//! many messages as the local consumers can take, and delays each acknowledgement until they can
//! take one more.

use std::collections::BTreeMap;

use warren_codec::amqp091::{ReplyCode, ShortStr};
use warren_machines::metadata::Checkpoint;

use self::cursor::{Cursor, Verdict};
use self::sender::Sender;
use crate::definition::DeleteAfter;
use crate::port::{Command, Consumer, Error, Event, Message, Port, Result};
use crate::status::Status;

mod cursor;
mod sender;

/// The consumer's argument and the message's header with a position in a stream.
pub(crate) const STREAM_OFFSET: &str = "x-stream-offset";
const DELIVERY_COUNT: &str = "x-delivery-count";
/// Far below RabbitMQ's default delivery limit of 20.
const STRIKES_MAX: u8 = 3;
/// After so many messages, other bridges get a turn.
const TURN_MESSAGES_MAX: usize = 256;
/// How long a federated queue's pump keeps its consumer, a message or an acknowledgement while
/// there is no demand.
const LINGER_MS: u64 = 500;
/// The intervals for counting the source's messages: while a checkpoint lags, while anything
/// changes, and otherwise.
const CHECKPOINT_MS: u64 = 250;
const BACKLOG_MS: u64 = 5_000;
const IDLE_BACKLOG_MS: u64 = 60_000;
/// A pump that stops goes on publishing what it has taken for this long, and then waits as long for
/// the confirms.
pub(crate) const STOP_MS: u64 = 1_500;

/// What a pump is to do.
pub struct Plan {
    pub consumer: Consumer,
    pub delete_after: DeleteAfter,
    pub source: SourceKind,
}

/// What a pump consumes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceKind {
    /// A classic or quorum queue, in this cluster or in another broker.
    Queue,
    LocalStream,
    RemoteStream,
}

/// What a pump leaves to the next one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Memory {
    /// Never ahead of what the source knows to be acknowledged.
    pub checkpoint: Checkpoint,
    pub caution: Caution,
    /// The first message of the source stream is too large or cannot be decoded, so it cannot serve
    /// as a landmark.
    pub skips_first_landmark: bool,
}

/// Lowers the prefetch limit after failures: some brokers count a delivery that is given back
/// against the delivery limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Caution {
    /// A message has made an end fail, and nothing was confirmed since. So only one is prefetched.
    pub(crate) suspects_message: bool,
    /// The pumps in a row that have failed on their first message, although another broker counts
    /// its deliveries.
    strikes: u8,
}

impl Caution {
    /// Whether further attempts would only use up a message's delivery limit.
    pub(crate) fn gives_up(self) -> bool {
        self.strikes >= STRIKES_MAX
    }
}

/// What a pump needs to know in a turn, beside the events of its ends.
pub struct Input<'a> {
    pub now_ms: u64,
    /// For a federated queue: reads how many more messages its consumers can take.
    pub demand: Option<&'a dyn Fn() -> u64>,
    /// The checkpoint that the metadata have.
    pub recorded: Checkpoint,
    pub is_stopping: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// The next turn is due at this time, or when an end or the input changes.
    Wake(u64),
    /// The pump has stopped, or has moved all that it should. Close the source, and then call
    /// [`Pump::on_closed`].
    Close,
}

pub struct Pump {
    plan: Plan,
    pub memory: Memory,
    /// The messages that are still to be moved. The checkpoint follows once the source has the
    /// acknowledgements.
    remaining: Option<u64>,
    sender: Sender,
    consumer: Option<Consuming>,
    /// The command that the source has not answered.
    request: Option<Request>,
    /// When the messages were done that are not acknowledged yet, by delivery tag.
    unacked: BTreeMap<u64, u64>,
    last_tag: u64,
    /// Whether another broker has said that it counts the deliveries of the first message.
    is_counted: bool,
    /// `None` unless the source is a stream.
    cursor: Option<Cursor>,
    /// The source's ready messages, and when they were counted.
    backlog: Option<(u64, u64)>,
    /// Whether the last count was like the one before, and nothing was delivered since.
    is_idle: bool,
    /// The source seemed empty before the queue's length was moved. It is counted again without a
    /// consumer.
    seems_drained: bool,
    no_demand_since_ms: Option<u64>,
    stopping_since_ms: Option<u64>,
    /// Why a message cannot be passed on. The pump fails once those before it are confirmed.
    failure: Option<Error>,
    /// The messages that are done, and how many of them the status has.
    forwarded: u64,
    reported: u64,
}

struct Consuming {
    tag: ShortStr,
    prefetch: u16,
    /// Its deliveries have greater tags than this.
    after: u64,
    started_ms: u64,
}

enum Request {
    Consume,
    Cancel,
    Count {
        remaining: Option<u64>,
        asked_ms: u64,
    },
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
            is_counted: false,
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

    /// Does all that is due. `edit` gives each message its destination, or returns false to drop
    /// it. After an error, go on as after [`Next::Close`].
    pub fn turn(
        &mut self,
        (source, destination): (&mut impl Port, &mut impl Port),
        input: &Input<'_>,
        edit: impl FnMut(&mut Message) -> Result<bool>,
    ) -> Result<Next> {
        let result = self.advance((source, destination), input, edit);
        if !matches!(result, Ok(Next::Wake(_))) {
            // A delivery that cannot be decoded ends a connection, which counts against all that
            // was prefetched.
            let may_be_undecodable = source.view().is_none()
                && self.backlog.is_none_or(|(ready, _)| ready > 0)
                && self.last_tag == 0;
            let suspects_message =
                result.is_err() && (source.check().is_ok() || may_be_undecodable);
            let Caution {
                suspects_message: suspected,
                strikes,
            } = self.memory.caution;
            let strikes = if self.forwarded > 0 {
                0
            } else {
                strikes + u8::from(result.is_err() && self.is_counted)
            };
            self.memory.caution = Caution {
                suspects_message: suspected || suspects_message,
                strikes,
            };
            self.acknowledge(source, 0);
            if let Some(cursor) = &self.cursor {
                if cursor.skips_deliveries() && result.as_ref().is_err_and(Error::is_of_message) {
                    self.memory.skips_first_landmark = true;
                }
                self.save_progress();
            }
        }
        result
    }

    /// The source was closed in order, so it has all acknowledgements.
    pub fn on_closed(&mut self) {
        self.save_progress();
    }

    /// Puts all that is done into the checkpoint. A queue must have got the acknowledgements first.
    /// A stream need not, because the checkpoint's offset says where the next pump goes on.
    fn save_progress(&mut self) {
        self.memory.checkpoint.remaining = self.remaining;
        if let Some(cursor) = &self.cursor {
            cursor.save(&mut self.memory.checkpoint);
        }
    }

    fn advance(
        &mut self,
        (source, destination): (&mut impl Port, &mut impl Port),
        input: &Input<'_>,
        edit: impl FnMut(&mut Message) -> Result<bool>,
    ) -> Result<Next> {
        let now_ms = input.now_ms;
        self.sender.receive(destination, now_ms);
        let done = self.sender.done.len() as u64;
        self.unacked
            .extend(self.sender.done.drain(..).map(|tag| (tag, now_ms)));
        self.forwarded += done;
        self.remaining = self.remaining.map(|remaining| remaining - done);
        self.memory.caution.suspects_message &= done == 0;
        if let Some(cursor) = &mut self.cursor {
            cursor.finish_before(
                self.sender
                    .oldest()
                    .map_or(u64::MAX, |(oldest, _)| oldest.tag),
            );
        }
        destination.check()?;
        let has_more = self.failure.is_none()
            && self
                .take((source, destination), input, edit)
                .map_err(|error| self.failure = Some(error))
                == Ok(true);
        source.check()?;
        if self
            .cursor
            .as_ref()
            .is_some_and(|cursor| cursor.has_news_for(&self.memory.checkpoint))
        {
            self.save_progress();
        }

        // The demand is read after the confirms, so that it is not older than they are.
        let demand = input.demand.map(|read| read());
        self.no_demand_since_ms = self
            .no_demand_since_ms
            .or(Some(now_ms))
            .filter(|_| demand == Some(0));
        self.stopping_since_ms = self
            .stopping_since_ms
            .or_else(|| input.is_stopping.then_some(now_ms));
        let stop_ms = self
            .stopping_since_ms
            .map_or(u64::MAX, |since_ms| since_ms + STOP_MS);
        if now_ms < stop_ms {
            let limits = (
                demand.unwrap_or(u64::MAX),
                self.remaining.unwrap_or(u64::MAX),
            );
            if let Err(error) = self.sender.send(destination, limits, now_ms) {
                self.failure.get_or_insert(error);
            }
        }
        if let Some(failure) = self.failure.take_if(|_| !self.sender.has_flights()) {
            return Err(failure);
        }
        let has_lingered =
            demand.is_some() && self.linger_end_ms().is_some_and(|end_ms| end_ms <= now_ms);
        self.steer(source, input, demand, has_lingered);
        let prefetch = self
            .consumer
            .as_ref()
            .map_or(0, |consumer| u64::from(consumer.prefetch));
        self.acknowledge(
            source,
            demand.map_or(0, |demand| prefetch.saturating_sub(demand)),
        );
        let is_quiet = self.consumer.is_none() && !self.sender.has_flights();
        if is_quiet
            && has_lingered
            && let Some(last) = self.sender.clear()
        {
            source.send(Command::GiveBack(last));
        }
        if self.request.is_none() && !input.is_stopping && self.count_due_ms() <= now_ms {
            self.request = Some(Request::Count {
                remaining: self.remaining,
                asked_ms: now_ms,
            });
            source.send(Command::Count(self.plan.consumer.queue.clone()));
        }
        source.check()?;

        let is_flushed = is_quiet
            && self.request.is_none()
            && (self.sender.len() == 0 || self.sender.is_refused());
        let close_ms = if self.sender.has_flights() {
            stop_ms.saturating_add(STOP_MS)
        } else {
            stop_ms
        };
        if self.remaining == Some(0) || (input.is_stopping && is_flushed) || close_ms <= now_ms {
            return Ok(Next::Close);
        }
        if has_more && self.sender.has_room() {
            return Ok(Next::Wake(now_ms));
        }
        // The status has to be renewed while messages are held, or while the cursor waits for one.
        let is_waiting = self.sender.len() > 0
            || self
                .cursor
                .as_ref()
                .and_then(Cursor::awaited_offset)
                .is_some();
        let renewal_ms = now_ms
            + if is_waiting {
                LINGER_MS
            } else {
                IDLE_BACKLOG_MS
            };
        let times = [
            Some(close_ms),
            Some(self.count_due_ms()),
            self.linger_end_ms(),
            self.sender.next_wake_ms(now_ms),
        ];
        Ok(Next::Wake(
            times
                .into_iter()
                .flatten()
                .filter(|at_ms| *at_ms > now_ms)
                .fold(renewal_ms, u64::min),
        ))
    }

    /// Handles the source's events. Returns whether some may be left.
    fn take(
        &mut self,
        (source, destination): (&mut impl Port, &impl Port),
        input: &Input<'_>,
        mut edit: impl FnMut(&mut Message) -> Result<bool>,
    ) -> Result<bool> {
        for _ in 0..TURN_MESSAGES_MAX {
            if !self.sender.has_room() {
                break;
            }
            match source.next_event() {
                Some(Event::Delivered(mut message)) if message.tag > self.last_tag => {
                    self.is_counted |= self.last_tag == 0
                        && source.view().is_none()
                        && delivery_count(&message) > 0;
                    self.last_tag = message.tag;
                    self.is_idle = false;
                    let verdict = match &mut self.cursor {
                        Some(cursor) => cursor.examine(&message).map_err(Error::of_delivery)?,
                        None => Verdict::Forward(None),
                    };
                    let Verdict::Forward(position) = verdict else {
                        self.unacked.insert(message.tag, input.now_ms);
                        continue;
                    };
                    if !edit(&mut message)? {
                        self.unacked.insert(message.tag, input.now_ms);
                        continue;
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
                }
                Some(Event::Answered { ready, consumers }) => {
                    self.on_answer((ready, consumers), input.now_ms)
                }
                Some(Event::Oversized(size)) => {
                    let text =
                        format!("a message has {size} bytes, more than amqp.message_size_max");
                    return Err(Error::of_peer(ReplyCode::ContentTooLarge.code(), &text));
                }
                Some(_) => {
                    return Err(Error::new(
                        "the source has sent a confirm, or has repeated a delivery tag",
                    ));
                }
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    fn on_answer(&mut self, (ready, consumers): (u64, u64), now_ms: u64) {
        let Some(Request::Count {
            remaining,
            asked_ms,
        }) = self.request.take()
        else {
            return;
        };
        // A queue without a leader answers with zeros in the end.
        if (ready, consumers) == (0, 0) && asked_ms + BACKLOG_MS < now_ms {
            return;
        }
        self.is_idle = self
            .backlog
            .replace((ready, now_ms))
            .is_some_and(|(before, _)| before == ready);
        if self.cursor.is_some() {
            self.save_progress();
        } else {
            self.memory.checkpoint.remaining = remaining;
        }
        if self.plan.delete_after != DeleteAfter::QueueLength {
            return;
        }
        // Messages may have expired, or an earlier holder has moved more than it has recorded.
        // Another consumer may be that holder, and still hold some.
        let is_drained =
            ready == 0 && self.sender.len() == 0 && consumers == u64::from(self.consumer.is_some());
        if remaining.is_none() || (is_drained && self.seems_drained && self.consumer.is_none()) {
            self.remaining = Some(ready);
            self.save_progress();
        }
        self.seems_drained = is_drained && self.consumer.is_some();
    }

    /// Starts or cancels the consumer, unless it is as wanted.
    fn steer(
        &mut self,
        source: &mut impl Port,
        input: &Input<'_>,
        demand: Option<u64>,
        has_lingered: bool,
    ) {
        if self.request.is_some() {
            return;
        }
        // The next holder could not count what this one has taken.
        let is_uncounted = self.plan.delete_after == DeleteAfter::QueueLength
            && input.recorded.remaining.is_none();
        let is_paused = input.is_stopping || is_uncounted || self.seems_drained || has_lingered;
        let limits = [
            Some(u64::from(self.plan.consumer.prefetch)).filter(|prefetch| *prefetch > 0),
            (self.memory.caution.suspects_message && self.cursor.is_none()).then_some(1),
            // What is prefetched and given back counts as redelivered.
            self.remaining,
            demand,
        ];
        let limit = limits.into_iter().flatten().min();
        let is_misplaced = self.cursor.as_ref().is_some_and(Cursor::needs_new_consumer);
        let ended = self.consumer.take_if(|consumer| {
            // A consumer's prefetch limit cannot change, but a new consumer has a new one.
            let is_short = limit
                .is_none_or(|limit| limit.min(u16::MAX.into()) >= 2 * u64::from(consumer.prefetch))
                || self
                    .sender
                    .is_crowded(consumer.after, usize::from(consumer.prefetch / 2));
            is_paused
                || is_misplaced
                || (is_short && consumer.prefetch > 0 && self.cursor.is_none())
        });
        let may_replace = !is_paused
            && !is_misplaced
            && demand.is_none()
            && self.sender.is_refused()
            && source.replaces_consumer();
        if let Some(Consuming { tag, .. }) =
            ended.filter(|ended| !may_replace || ended.after == self.last_tag)
        {
            self.request = Some(Request::Cancel);
            source.send(Command::Cancel(tag));
        } else if self.consumer.is_none()
            && !is_paused
            && limit != Some(0)
            && (demand.is_none() || self.sender.len() == 0)
        {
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
            self.consumer = Some(Consuming {
                tag: consumer.tag.clone(),
                prefetch: consumer.prefetch,
                after: self.last_tag,
                started_ms: input.now_ms,
            });
            self.request = Some(Request::Consume);
            source.send(Command::Consume(consumer));
        }
    }

    /// Acknowledges the messages that are done, but for the last `kept`.
    fn acknowledge(&mut self, source: &mut impl Port, kept: u64) {
        let oldest = self.sender.oldest().map(|(oldest, _)| oldest);
        let mut through = None;
        while self.unacked.len() as u64 > kept
            && let Some((tag, _)) = self.unacked.pop_first()
        {
            assert!(
                tag <= self.last_tag,
                "only a delivered message is acknowledged"
            );
            assert!(
                oldest.is_none_or(|oldest| oldest.tag != tag),
                "an unconfirmed message is not acknowledged"
            );
            match oldest.is_some_and(|oldest| oldest.tag < tag) {
                true => source.send(Command::Ack(tag, false)),
                false => through = Some(tag),
            }
        }
        if let Some(tag) = through {
            source.send(Command::Ack(tag, true));
        }
    }

    fn linger_end_ms(&self) -> Option<u64> {
        let stuck = self
            .sender
            .oldest()
            .filter(|_| !self.sender.has_flights() && self.no_demand_since_ms.is_some());
        let times = [
            self.no_demand_since_ms,
            self.unacked.values().next().copied(),
            stuck.map(|(_, taken_ms)| taken_ms),
        ];
        times
            .into_iter()
            .flatten()
            .min()
            .map(|since_ms| since_ms + LINGER_MS)
    }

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
            .map_or(0, |(_, counted_ms)| counted_ms + interval_ms)
    }

    /// Whether the destination queue has to be declared again.
    pub(crate) fn take_missing_queue(&mut self) -> bool {
        std::mem::take(&mut self.sender.is_queue_missing)
    }

    /// Whether the pump has gone back to the start of its source stream since the last call.
    pub(crate) fn take_rewind(&mut self) -> bool {
        self.cursor
            .as_mut()
            .is_some_and(|cursor| std::mem::take(&mut cursor.has_rewound))
    }

    /// Whether the source has accepted the consumer, or none is wanted.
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

    pub fn is_refused(&self) -> bool {
        self.sender.is_refused()
    }

    /// Adds what has happened since the last call.
    pub(crate) fn report(&mut self, status: &mut Status, now_ms: u64) {
        status.forwarded += self.forwarded - std::mem::replace(&mut self.reported, self.forwarded);
        status.unroutable += std::mem::take(&mut self.sender.unroutable);
        status.unconfirmed = self.sender.len() as u64;
        status.oldest_unconfirmed_ms = self
            .sender
            .oldest()
            .map_or(0, |(_, taken_ms)| now_ms - taken_ms);
        status.backlog = self.backlog.map(|(ready, _)| ready);
        status.remaining = self.remaining;
    }
}

pub(crate) fn offset_of(message: &Message) -> Result<Option<u64>> {
    Ok(message
        .headers()?
        .get(STREAM_OFFSET)
        .and_then(|offset| offset.as_i64()?.try_into().ok()))
}

/// How many failed deliveries a quorum queue has counted for a message.
pub(crate) fn delivery_count(message: &Message) -> u64 {
    let headers = (message.is_repeat && message.may_have(DELIVERY_COUNT))
        .then(|| message.headers().ok())
        .flatten();
    headers
        .and_then(|headers| headers.get(DELIVERY_COUNT)?.as_i64()?.try_into().ok())
        .unwrap_or(0)
}
