//! The half of a pump that faces the destination: publishes messages until all their queues have
//! them.
//!
//! A refused message waits in the *lane* of the queue that has refused it, and is sent again to
//! that queue alone. Later messages for that queue join the lane, and go to their other queues at
//! once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use warren_machines::metadata::View;
use warren_session::internal::Queues;
use warren_session::session::NackCause;

use crate::port::{Event, Message, Port, Result};

/// The limit for messages that were published and are not done, whatever the prefetch limit is.
const STARTED_BYTES_MAX: usize = 16 << 20;
/// The limit for messages that wait for their first publish. Further ones stay in the source's
/// buffers.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// The pause after a refusal.
const PAUSE_MS: u64 = 250;
/// Another broker does not say which queue has refused, so each attempt may repeat a message for
/// the others. The pause then doubles up to this.
const PAUSE_MS_MAX: u64 = 30_000;
/// How often a message checks whether its lagging node has the metadata that it needs.
const LAG_POLL_MS: u64 = 50;

/// A local queue's group id, or `None` for the whole destination.
type LaneId = Option<u64>;

#[derive(Default)]
pub(super) struct Sender {
    waiting: VecDeque<Held>,
    waiting_bytes: usize,
    /// By delivery tag.
    started: BTreeMap<u64, Held>,
    started_bytes: usize,
    /// The unanswered publishes, by sequence number.
    flights: BTreeMap<u64, Flight>,
    published: u64,
    lanes: BTreeMap<LaneId, Lane>,
    /// The delivery tags of the messages that are done. The pump takes them.
    pub(super) done: Vec<u64>,
    pub(super) unroutable: u64,
    pub(super) is_queue_missing: bool,
    lags: bool,
}

struct Held {
    message: Message,
    bytes: usize,
    taken_ms: u64,
    /// The log index of the metadata that its routing needs: a binding may have been made just
    /// before it was published.
    required: u64,
    /// The number of its flights and of the lanes that it waits in.
    open: u32,
}

struct Flight {
    tag: u64,
    /// Set if this is not the first attempt.
    lane: Option<LaneId>,
    is_missed: bool,
}

#[derive(Default)]
struct Lane {
    tags: BTreeSet<u64>,
    flights: usize,
    /// The limit for `flights`: one after a refusal, and one more for each confirm.
    window: usize,
    pause_ms: u64,
    due_ms: u64,
}

impl Sender {
    pub(super) fn push(&mut self, message: Message, destination: &impl Port, now_ms: u64) {
        let bytes = size_of::<Held>() + message.len();
        let required = destination.view().map_or(0, View::required);
        self.waiting_bytes += bytes;
        self.waiting.push_back(Held {
            message,
            bytes,
            taken_ms: now_ms,
            required,
            open: 1,
        });
    }

    /// Publishes what is due, up to these numbers of unanswered publishes and of started messages.
    pub(super) fn send(
        &mut self,
        destination: &mut impl Port,
        (flights_max, started_max): (u64, u64),
        now_ms: u64,
    ) -> Result<()> {
        for (id, lane) in &mut self.lanes {
            while lane.due_ms <= now_ms
                && lane.flights < lane.window
                && (self.flights.len() as u64) < flights_max
                && let Some(Held { message, .. }) =
                    lane.tags.first().and_then(|tag| self.started.get_mut(tag))
                && destination.has_room(message)
            {
                destination.publish(message, id.map_or(Queues::All, Queues::Only))?;
                lane.tags.pop_first();
                lane.flights += 1;
                self.published += 1;
                self.flights.insert(
                    self.published,
                    Flight {
                        tag: message.tag,
                        lane: Some(*id),
                        is_missed: false,
                    },
                );
            }
        }
        let reached = destination.view().map_or(0, View::reached);
        while (self.flights.len() as u64) < flights_max
            && (self.started.len() as u64) < started_max
            && !self.is_full()
            && let Some(mut held) = self.waiting.pop_front_if(|next| {
                let would_overtake = next.message.queue.is_some() && !self.lanes.is_empty();
                !would_overtake && next.required <= reached && destination.has_room(&next.message)
            })
        {
            let full: Vec<u64> = self.lanes.keys().flatten().copied().collect();
            let result = destination.publish(
                &mut held.message,
                if full.is_empty() {
                    Queues::All
                } else {
                    Queues::Except(full)
                },
            );
            if result.is_err() {
                self.waiting.push_front(held);
                return result;
            }
            self.waiting_bytes -= held.bytes;
            self.started_bytes += held.bytes;
            self.published += 1;
            self.flights.insert(
                self.published,
                Flight {
                    tag: held.message.tag,
                    lane: None,
                    is_missed: false,
                },
            );
            self.started.insert(held.message.tag, held);
        }
        self.lags = self
            .waiting
            .front()
            .is_some_and(|next| next.required > reached);
        Ok(())
    }

    /// Handles the destination's events.
    pub(super) fn receive(&mut self, destination: &mut impl Port, now_ms: u64) {
        while let Some(event) = destination.next_event() {
            match event {
                Event::Confirmed(number, multiple) => self.land(number, multiple, false, now_ms),
                Event::Refused(number, multiple) => self.land(number, multiple, true, now_ms),
                // A return does not say which message it is about, so no confirm can be trusted.
                Event::Returned
                    if self
                        .started
                        .values()
                        .next()
                        .is_some_and(|first| first.message.queue.is_some()) =>
                {
                    self.land(u64::MAX, true, true, now_ms);
                    self.is_queue_missing = true;
                }
                Event::Returned => self.unroutable += 1,
                Event::Missed(number, cause) => self.miss(number, Some(cause), now_ms),
                Event::Delivered(_) | Event::Oversized(_) | Event::Answered { .. } => {}
            }
        }
        self.lanes
            .retain(|_, lane| lane.flights > 0 || !lane.tags.is_empty());
    }

    /// Puts the message of a flight into a lane.
    fn miss(&mut self, number: u64, cause: Option<NackCause>, now_ms: u64) {
        let Some(flight) = self.flights.get_mut(&number) else {
            return;
        };
        let held = self
            .started
            .get_mut(&flight.tag)
            .expect("a flight keeps its message");
        let to_exchange = held.message.queue.is_none();
        let is_full = matches!(cause, Some(NackCause::Full(_)));
        let id = match cause {
            Some(NackCause::Full(group) | NackCause::Unavailable(group)) if to_exchange => {
                Some(group)
            }
            _ => flight.lane.flatten(),
        };
        flight.is_missed = true;
        held.message.is_repeat |= !is_full;
        held.message.note.get_or_insert_default().is_retry = true;
        let lane = self.lanes.entry(id).or_default();
        held.open += u32::from(lane.tags.insert(flight.tag));
        if lane.window == 0 || (flight.lane.is_some() && lane.due_ms <= now_ms) {
            let pause_ms_max = if to_exchange && id.is_none() {
                PAUSE_MS_MAX
            } else {
                PAUSE_MS
            };
            lane.pause_ms = (2 * lane.pause_ms).clamp(PAUSE_MS, pause_ms_max);
            (lane.window, lane.due_ms) = (1, now_ms + lane.pause_ms);
        }
    }

    /// Ends the flights that a confirm or a refusal covers.
    fn land(&mut self, last: u64, multiple: bool, is_refused: bool, now_ms: u64) {
        while let Some((&number, _)) = self
            .flights
            .range(if multiple { 0 } else { last }..=last)
            .next()
        {
            if is_refused {
                self.miss(number, None, now_ms);
            }
            let flight = self.flights.remove(&number).expect("it was just found");
            if let Some(lane) = flight.lane.and_then(|id| self.lanes.get_mut(&id)) {
                lane.flights -= 1;
                if !flight.is_missed {
                    lane.window += 1;
                    lane.pause_ms = 0;
                }
            }
            self.close_one(flight.tag);
        }
    }

    fn close_one(&mut self, tag: u64) {
        let held = self
            .started
            .get_mut(&tag)
            .expect("flights and lanes keep their messages");
        held.open -= 1;
        if held.open == 0 {
            self.started_bytes -= held.bytes;
            self.started.remove(&tag);
            self.done.push(tag);
        }
    }

    /// Forgets all messages, and returns the last one's tag. There must be no flights.
    pub(super) fn clear(&mut self) -> Option<u64> {
        let last = self.held().next_back()?.message.tag;
        *self = Self {
            published: self.published,
            unroutable: self.unroutable,
            ..Self::default()
        };
        Some(last)
    }

    fn held(&self) -> impl DoubleEndedIterator<Item = &Held> {
        self.started.values().chain(&self.waiting)
    }

    /// The oldest message that is not done, and when it was taken.
    pub(super) fn oldest(&self) -> Option<(&Message, u64)> {
        self.held()
            .next()
            .map(|held| (&held.message, held.taken_ms))
    }

    pub(super) fn len(&self) -> usize {
        self.started.len() + self.waiting.len()
    }

    pub(super) fn has_room(&self) -> bool {
        self.waiting_bytes < WAITING_BYTES_MAX
    }

    fn is_full(&self) -> bool {
        self.started_bytes >= STARTED_BYTES_MAX
    }

    pub(super) fn has_flights(&self) -> bool {
        !self.flights.is_empty()
    }

    pub(super) fn is_refused(&self) -> bool {
        !self.lanes.is_empty()
    }

    /// Whether more than `count` messages after the tag `after` wait for one local queue, and
    /// others could pass them.
    pub(super) fn is_crowded(&self, after: u64, count: usize) -> bool {
        let parked = self
            .lanes
            .range(Some(0)..)
            .flat_map(|(_, lane)| lane.tags.range(after + 1..));
        self.waiting.is_empty() && !self.is_full() && parked.take(count + 1).count() > count
    }

    pub(super) fn next_wake_ms(&self, now_ms: u64) -> Option<u64> {
        let pauses = self
            .lanes
            .values()
            .map(|lane| lane.due_ms)
            .filter(|due_ms| *due_ms > now_ms);
        pauses
            .chain(self.lags.then_some(now_ms + LAG_POLL_MS))
            .min()
    }
}
