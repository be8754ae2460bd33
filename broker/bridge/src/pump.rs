//! Moves messages from one end to the other.
//!
//! ```text
//!  source ─ deliver ─▶ waiting ─ publish ─▶ unconfirmed ─ confirm ─▶ acknowledged at the source
//!                         ▲                      │
//!                         └─ after a pause ─ refused, or its queue is gone
//! ```
//!
//! A refused message stays here, so that its source counts no further delivery.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};
use warren_codec::amqp091::{Method, ShortStr, Table};
use warren_core::metadata::View;
use warren_runtime::internal::Unconfirmed;

use crate::definition::{AckMode, Flow};
use crate::end::{End, Error, Event, Message, Result};
use crate::status::{Report, State};

/// After so many messages, other bridges and this one's owner get a turn.
const TURN_MESSAGES_MAX: usize = 256;
/// The limits for unconfirmed messages, whatever the prefetch limit is.
const UNCONFIRMED_MAX: usize = u16::MAX as usize;
const UNCONFIRMED_BYTES_MAX: usize = 16 << 20;
/// The pause after a refusal.
const PAUSE: Duration = Duration::from_millis(250);
const BACKLOG_INTERVAL: Duration = Duration::from_secs(5);
/// How long a pump that closes waits for its confirms, and then for its source.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The consumer of a pump.
pub(crate) struct Consumer {
    pub(crate) queue: ShortStr,
    pub(crate) tag: ShortStr,
    pub(crate) arguments: Table,
    pub(crate) flow: Flow,
}

pub(crate) struct Pump {
    pub(crate) source: End,
    destination: End,
    consumer: Consumer,
    report: Report,
    /// The consumer's prefetch limit, while there is a consumer.
    prefetch: Option<u16>,
    /// A message has made an attempt fail, and nothing was confirmed since. So only one is prefetched: some brokers count
    /// a delivery that is given back against the delivery limit.
    pub(crate) is_cautious: bool,
    /// The destination queue has to be declared again.
    pub(crate) is_queue_missing: bool,
    /// By delivery tag.
    waiting: BTreeMap<u64, Pending>,
    unconfirmed: Unconfirmed<Pending>,
    unconfirmed_bytes: usize,
    /// How many messages may be unconfirmed: one after a refusal, and one more for each confirm.
    window: usize,
    /// The last refusal and the end of its pause, until a message is confirmed.
    refusal: Option<(&'static str, Instant)>,
    backlog_due: Instant,
}

struct Pending {
    message: Message,
    taken_at: Instant,
    is_acked: bool,
    /// The log index of the metadata that its routing needs: a binding may have been made just before it was published.
    required: u64,
}

impl Pump {
    pub(crate) async fn new(source: End, mut destination: End, consumer: Consumer, report: &Report) -> Result<Self> {
        // Every acknowledgement mode uses confirms: they bound the messages on their way, and say when all have arrived.
        destination.call(Method::ConfirmSelect { no_wait: false }).await?;
        let mut status = report.status();
        (status.source_uri, status.destination_uri) = (source.uri.shown.clone(), destination.uri.shown.clone());
        Ok(Self {
            source,
            destination,
            consumer,
            report: report.clone(),
            prefetch: None,
            is_cautious: false,
            is_queue_missing: false,
            waiting: BTreeMap::new(),
            unconfirmed: Unconfirmed::default(),
            unconfirmed_bytes: 0,
            window: UNCONFIRMED_MAX,
            refusal: None,
            backlog_due: Instant::now(),
        })
    }

    /// Starts or cancels the consumer, unless it is as wanted.
    pub(crate) async fn consume(&mut self, is_wanted: bool) -> Result<()> {
        let Consumer { queue, tag, arguments, flow } = &self.consumer;
        let wanted = is_wanted.then_some(if self.is_cautious { 1 } else { flow.prefetch });
        if self.prefetch == wanted {
            return Ok(());
        }
        if self.prefetch.take().is_some() {
            self.source.cancel(tag).await?;
        }
        if let Some(prefetch) = wanted {
            let no_ack = flow.ack_mode == AckMode::NoAck;
            self.source.consume(queue, tag, (prefetch, arguments.clone()), no_ack).await?;
        }
        self.prefetch = wanted;
        Ok(())
    }

    /// Moves messages for one turn, of at most this duration. Returns whether it has taken any. `edit` gives each its
    /// destination, or returns false to drop it.
    pub(crate) async fn turn(
        &mut self,
        duration: Duration,
        mut edit: impl FnMut(&mut Message) -> Result<bool>,
    ) -> Result<bool> {
        let now = Instant::now();
        if self.backlog_due <= now {
            self.backlog_due = now + BACKLOG_INTERVAL;
            let backlog = self.source.backlog(&self.consumer.queue).await;
            self.report.status().backlog = backlog;
        }
        let (mut over, mut taken) = (pin!(sleep_until(now + duration)), 0);
        loop {
            self.take_confirms().inspect_err(|_| self.is_cautious = true)?;
            self.source.check()?;
            self.send(&mut taken, &mut edit).inspect_err(|_| self.is_cautious = true)?;
            self.update_status();
            if taken >= TURN_MESSAGES_MAX || self.is_queue_missing {
                tokio::task::yield_now().await;
                return Ok(taken > 0);
            }
            tokio::select! {
                biased;
                () = &mut over => return Ok(taken > 0),
                () = self.destination.changed() => {}
                () = self.source.changed() => {}
            }
        }
    }

    /// Publishes until the source has nothing more, or a limit is reached.
    fn send(&mut self, taken: &mut usize, edit: &mut impl FnMut(&mut Message) -> Result<bool>) -> Result<()> {
        let (now, remaining) = (Instant::now(), self.report.status().remaining);
        while *taken < TURN_MESSAGES_MAX
            && self.refusal.is_none_or(|(_, until)| until <= now)
            && self.unconfirmed.iter().len() < self.window
            && self.unconfirmed_bytes < UNCONFIRMED_BYTES_MAX
        {
            let reached = self.destination.view().map_or(0, View::reached);
            let Some(next) = self.waiting.first_entry().filter(|next| next.get().required <= reached) else {
                // On a node that lags, many messages wait for the metadata together.
                let waiting_bytes: usize = self.waiting.values().map(|pending| pending.message.len()).sum();
                let held = self.unconfirmed.iter().len() + self.waiting.len();
                if self.waiting.len() >= TURN_MESSAGES_MAX
                    || waiting_bytes >= UNCONFIRMED_BYTES_MAX
                    || remaining.is_some_and(|remaining| remaining <= held as u64)
                {
                    break;
                }
                let mut message = match self.source.next_event() {
                    Some(Event::Delivered(message)) => message,
                    Some(Event::Oversized(size)) => {
                        return Err(Error::new(format!("a message has {size} bytes, more than amqp.message_size_max")));
                    }
                    Some(_) => return Err(Error::new("the source has answered a publish that was not made")),
                    None => break,
                };
                if edit(&mut message)? {
                    let required = self.destination.view().map_or(0, View::required);
                    self.waiting.insert(message.tag, Pending { message, taken_at: now, is_acked: false, required });
                } else {
                    self.source.ack(message.tag, false);
                    *taken += 1;
                }
                continue;
            };
            if !self.destination.has_room(&next.get().message) {
                break;
            }
            let mut pending = next.remove();
            self.destination.publish(&mut pending.message)?;
            if self.consumer.flow.ack_mode != AckMode::OnConfirm && !std::mem::replace(&mut pending.is_acked, true) {
                self.source.ack(pending.message.tag, false);
            }
            self.unconfirmed_bytes += pending.message.len();
            self.unconfirmed.push(pending);
            *taken += 1;
        }
        Ok(())
    }

    /// Handles the destination's events, and then its failure.
    fn take_confirms(&mut self) -> Result<()> {
        let (mut tags, mut confirmed, mut unroutable) = (Vec::new(), 0, 0);
        while let Some(event) = self.destination.next_event() {
            match event {
                Event::Confirmed(number, multiple) => {
                    for pending in self.unconfirmed.take(number, multiple) {
                        tags.extend((!pending.is_acked).then_some(pending.message.tag));
                        confirmed += 1;
                        self.unconfirmed_bytes -= pending.message.len();
                        self.window = UNCONFIRMED_MAX.min(self.window + 1);
                        self.refusal.take_if(|(_, until)| *until <= Instant::now());
                        self.is_cautious = false;
                    }
                }
                Event::Refused(number, multiple) => {
                    self.retry(number, multiple, "the destination refuses messages: a queue may be full")
                }
                // A return does not say which message it is about, so no confirm can be trusted.
                Event::Returned
                    if self.unconfirmed.iter().next().is_some_and(|first| first.message.queue.is_some()) =>
                {
                    self.retry(u64::MAX, true, "the destination queue does not exist");
                    self.is_queue_missing = true;
                }
                Event::Returned => unroutable += u64::from(self.unconfirmed.iter().len() > 0),
                Event::Delivered(_) | Event::Oversized(_) => {}
            }
        }
        if let Some(&last) = tags.iter().max() {
            let mut others = self.unconfirmed.iter().chain(self.waiting.values());
            match others.all(|other| other.message.tag > last) {
                true => self.source.ack(last, true),
                false => tags.into_iter().for_each(|tag| self.source.ack(tag, false)),
            }
        }
        let mut status = self.report.status();
        status.forwarded += confirmed;
        status.unroutable += unroutable;
        status.remaining = status.remaining.map(|remaining| remaining.saturating_sub(confirmed));
        self.destination.check()
    }

    fn retry(&mut self, number: u64, multiple: bool, reason: &'static str) {
        for mut pending in self.unconfirmed.take(number, multiple) {
            self.unconfirmed_bytes -= pending.message.len();
            // One of several queues may have taken it, or one that has answered too late.
            pending.message.is_repeat = true;
            self.waiting.insert(pending.message.tag, pending);
            (self.window, self.refusal) = (1, Some((reason, Instant::now() + PAUSE)));
        }
    }

    fn update_status(&self) {
        match (self.destination.blocked(), self.refusal) {
            (Some(alarm), _) => self.report.enter(State::Blocked, &format!("the destination is blocked: {alarm}")),
            (None, Some((reason, _))) => self.report.enter(State::Blocked, reason),
            (None, None) => self.report.enter(State::Running, ""),
        };
        let firsts = self.unconfirmed.iter().next().into_iter().chain(self.waiting.values().next());
        let oldest = firsts.map(|pending| pending.taken_at.elapsed()).max().unwrap_or_default();
        let mut status = self.report.status();
        status.unconfirmed = (self.unconfirmed.iter().len() + self.waiting.len()) as u64;
        status.oldest_unconfirmed_ms = u64::try_from(oldest.as_millis()).unwrap_or(u64::MAX);
    }

    /// Waits a moment for the confirms, so that few messages are repeated, and gives back the rest. Succeeds if the source
    /// has taken all acknowledgements.
    pub(crate) async fn close(mut self) -> Result<()> {
        let drain = async {
            drop(self.consume(false).await);
            while self.take_confirms().is_ok() && self.unconfirmed.iter().len() > 0 {
                self.destination.changed().await;
            }
        };
        drop(timeout(CLOSE_TIMEOUT, drain).await);
        self.report.status().unconfirmed = 0;
        self.report.status().oldest_unconfirmed_ms = 0;
        let closed = timeout(CLOSE_TIMEOUT, self.source.close()).await;
        closed.map_err(|_| Error::new("the source does not answer"))?
    }
}
