//! The half of a pump (which moves a bridge's messages) that faces the destination: publishes each
//! message until all its queues have it.
//!
//! A refused message waits in the *lane*, or retry list, of the queue that has refused it, and is
//! sent again to that queue alone. Later messages for that queue join the lane, and go to their
//! other queues at once.
//!
//! A *flight* is one publish of a message, until the destination has confirmed or refused it. A
//! message is *done* when it has no flight and waits in no lane.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use warren_machines::metadata::View;
use warren_proto::GroupId;
use warren_session::internal::Queues;
use warren_session::session::NackCause;

use crate::port::{Event, Message, Port, Result};

/// The most bytes of messages that were published and that not all their queues have confirmed,
/// whatever the prefetch limit is.
const STARTED_BYTES_MAX: usize = 16 << 20;
/// The most bytes of messages that wait for their first publish. Further ones stay in the source's
/// buffers.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// The pause before a refused message is published again.
const PAUSE_MS: u64 = 250;
/// The longest pause before a refused message is published again to another broker's exchange. That
/// broker does not say which queue has refused, so each retry may repeat the message for the other
/// queues. The pause therefore doubles, up to this.
const PAUSE_MS_MAX: u64 = 30_000;
/// How often the sender checks whether this node has caught up with the metadata that the next
/// message needs for its routing.
const LAG_POLL_MS: u64 = 50;

/// Identifies a list of messages to retry: a local queue's group id, or `None` for the whole
/// destination.
type LaneId = Option<GroupId>;

/// Publishes a bridge's messages to its destination, and keeps and retries each until all its
/// queues have confirmed it.
#[derive(Default)]
pub(super) struct Sender {
    /// The messages that wait for their first publish, oldest first.
    waiting: VecDeque<HeldMessage>,
    waiting_bytes: usize,
    /// The messages that were published, and that not all their queues have confirmed, by delivery
    /// tag.
    started: BTreeMap<u64, HeldMessage>,
    started_bytes: usize,
    /// The unanswered publishes, by sequence number.
    flights: BTreeMap<u64, Flight>,
    /// The sequence number of the latest publish.
    last_sequence: u64,
    /// The refused messages that wait for a retry, by the queue that has refused them.
    lanes: BTreeMap<LaneId, Lane>,
    /// The delivery tags of the messages that all their queues have confirmed. The pump takes them
    /// from here.
    pub(super) done: Vec<u64>,
    /// The number of messages that the destination's exchange has dropped. The pump resets it.
    pub(super) unroutable: u64,
    /// Set when a message for a queue was returned. The pump clears it.
    pub(super) is_queue_missing: bool,
    /// Whether the first waiting message needs metadata that this node does not have yet.
    awaits_metadata: bool,
}

/// The limits up to which [`Sender::send`] publishes.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// The most publishes that may be unanswered.
    pub(super) flights_max: u64,
    /// The most messages that may be published without being confirmed by all their queues.
    pub(super) started_max: u64,
}

/// A message that was taken from the source, and that not all its queues have confirmed.
struct HeldMessage {
    message: Message,
    /// The message's estimated memory, in bytes.
    bytes: usize,
    taken_ms: u64,
    /// The log index of the metadata that its routing needs: a binding may have been made just
    /// before it was published.
    required_index: u64,
    /// The number of its unanswered publishes, plus that of the retry lists that it waits in. At 0,
    /// all its queues have the message.
    references: u32,
}

/// A publish that the destination has not answered.
struct Flight {
    /// The delivery tag of its message.
    tag: u64,
    /// For a retry: the list of refused messages that it was sent from. `None` for a first publish.
    retried_from: Option<LaneId>,
    /// Whether a queue has not taken the message.
    is_missed: bool,
}

/// The destination's answer to a publish.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PublishAnswer {
    Confirmed,
    Refused,
}

/// The messages that wait to be sent again to one local queue, or to the whole destination.
#[derive(Default)]
struct Lane {
    /// The delivery tags of the waiting messages.
    tags: BTreeSet<u64>,
    /// The number of unanswered retries from this list.
    flights: usize,
    /// The most retries that may be unanswered: one after a refusal, and one more for each confirm.
    window: usize,
    /// The length of the latest pause; 0 after a confirm.
    pause_ms: u64,
    /// When the pause ends.
    due_ms: u64,
}

impl Sender {
    /// Queues a message for its first publish.
    pub(super) fn push(&mut self, message: Message, destination: &impl Port, now_ms: u64) {
        let bytes = size_of::<HeldMessage>() + message.len();
        let required_index = destination.view().map_or(0, View::required);
        self.waiting_bytes += bytes;
        self.waiting.push_back(HeldMessage {
            message,
            bytes,
            taken_ms: now_ms,
            required_index,
            references: 1,
        });
    }

    /// Publishes what is due: first the refused messages, and then new ones.
    pub(super) fn send(
        &mut self,
        destination: &mut impl Port,
        limits: Limits,
        now_ms: u64,
    ) -> Result<()> {
        self.send_retries(destination, limits, now_ms)?;
        self.send_waiting(destination, limits)
    }

    /// Publishes refused messages again, from each retry list whose pause has ended, as far as that
    /// list's window allows.
    fn send_retries(
        &mut self,
        destination: &mut impl Port,
        limits: Limits,
        now_ms: u64,
    ) -> Result<()> {
        for (id, lane) in &mut self.lanes {
            while lane.due_ms <= now_ms
                && lane.flights < lane.window
                && (self.flights.len() as u64) < limits.flights_max
            {
                let Some(held) = lane.tags.first().and_then(|tag| self.started.get_mut(tag)) else {
                    break;
                };
                if !destination.has_room(&held.message) {
                    break;
                }

                destination.publish(&mut held.message, id.map_or(Queues::All, Queues::Only))?;
                lane.tags.pop_first();
                lane.flights += 1;
                let flight = Flight {
                    tag: held.message.tag,
                    retried_from: Some(*id),
                    is_missed: false,
                };
                self.last_sequence += 1;
                self.flights.insert(self.last_sequence, flight);
            }
        }
        Ok(())
    }

    /// Publishes waiting messages for the first time, in their order.
    fn send_waiting(&mut self, destination: &mut impl Port, limits: Limits) -> Result<()> {
        let reached_index = destination.view().map_or(0, View::reached);
        while (self.flights.len() as u64) < limits.flights_max
            && (self.started.len() as u64) < limits.started_max
            && !self.is_full()
        {
            let may_publish = |next: &mut HeldMessage| {
                let would_overtake = next.message.queue.is_some() && !self.lanes.is_empty();
                let has_metadata = next.required_index <= reached_index;
                !would_overtake && has_metadata && destination.has_room(&next.message)
            };
            let Some(mut held) = self.waiting.pop_front_if(may_publish) else {
                break;
            };
            if let Err(error) = destination.publish(&mut held.message, self.queues_without_lane()) {
                self.waiting.push_front(held);
                return Err(error);
            }

            self.waiting_bytes -= held.bytes;
            self.started_bytes += held.bytes;
            let tag = held.message.tag;
            let flight = Flight {
                tag,
                retried_from: None,
                is_missed: false,
            };
            self.last_sequence += 1;
            self.flights.insert(self.last_sequence, flight);
            self.started.insert(tag, held);
        }

        self.awaits_metadata = self
            .waiting
            .front()
            .is_some_and(|next| next.required_index > reached_index);
        Ok(())
    }

    /// The queues that a new message may go to without overtaking a refused one.
    fn queues_without_lane(&self) -> Queues {
        let with_lane: Vec<GroupId> = self.lanes.keys().flatten().copied().collect();
        if with_lane.is_empty() {
            Queues::All
        } else {
            Queues::Except(with_lane)
        }
    }

    /// Handles the destination's confirms, refusals and returns.
    pub(super) fn receive(&mut self, destination: &mut impl Port, now_ms: u64) {
        while let Some(event) = destination.next_event() {
            match event {
                Event::Confirmed(last, multiple) => {
                    let sequences = covered_sequences(last, multiple);
                    self.end_flights(sequences, PublishAnswer::Confirmed, now_ms);
                }
                Event::Refused(last, multiple) => {
                    let sequences = covered_sequences(last, multiple);
                    self.end_flights(sequences, PublishAnswer::Refused, now_ms);
                }
                Event::Returned => self.on_returned(now_ms),
                Event::Missed(sequence, cause) => {
                    self.schedule_retry(sequence, Some(cause), now_ms);
                }
                Event::Delivered(_) | Event::Oversized(_) | Event::Answered { .. } => {}
            }
        }
        self.lanes
            .retain(|_, lane| lane.flights > 0 || !lane.tags.is_empty());
    }

    /// Handles a message that no queue has taken. An exchange may drop messages, but a message for
    /// a queue has to be sent again.
    fn on_returned(&mut self, now_ms: u64) {
        let oldest = self.started.values().next();
        let is_for_queue = oldest.is_some_and(|held| held.message.queue.is_some());
        if is_for_queue {
            // A return does not say which message it is about, so no confirm can be trusted.
            self.end_flights(0..=u64::MAX, PublishAnswer::Refused, now_ms);
            self.is_queue_missing = true;
        } else {
            self.unroutable += 1;
        }
    }

    /// Puts the message of the publish `sequence` into a retry list, from which it is sent again
    /// after a pause. Only a local destination tells the `cause` of a refusal.
    fn schedule_retry(&mut self, sequence: u64, cause: Option<NackCause>, now_ms: u64) {
        let Some(flight) = self.flights.get_mut(&sequence) else {
            return;
        };
        let held = self
            .started
            .get_mut(&flight.tag)
            .expect("a flight keeps its message");
        flight.is_missed = true;
        // Only a full queue has certainly not taken the message.
        if !matches!(cause, Some(NackCause::Full(_))) {
            held.message.is_repeat = true;
        }
        held.message.note.get_or_insert_default().is_retry = true;

        let is_for_exchange = held.message.queue.is_none();
        let id = match cause {
            Some(NackCause::Full(group) | NackCause::Unavailable(group)) if is_for_exchange => {
                Some(group)
            }
            _ => flight.retried_from.flatten(),
        };
        let lane = self.lanes.entry(id).or_default();
        let has_joined_lane = lane.tags.insert(flight.tag);
        if has_joined_lane {
            held.references += 1;
        }

        let is_new_lane = lane.window == 0;
        let has_retry_failed = flight.retried_from.is_some() && lane.due_ms <= now_ms;
        if is_new_lane || has_retry_failed {
            let pause_ms_max = if is_for_exchange && id.is_none() {
                PAUSE_MS_MAX
            } else {
                PAUSE_MS
            };
            lane.pause_ms = (2 * lane.pause_ms).clamp(PAUSE_MS, pause_ms_max);
            lane.window = 1;
            lane.due_ms = now_ms + lane.pause_ms;
        }
    }

    /// Handles the destination's confirm or refusal of the publishes with these sequence numbers. A
    /// refused message is scheduled for a retry.
    fn end_flights(&mut self, sequences: RangeInclusive<u64>, answer: PublishAnswer, now_ms: u64) {
        while let Some((&sequence, _)) = self.flights.range(sequences.clone()).next() {
            if answer == PublishAnswer::Refused {
                self.schedule_retry(sequence, None, now_ms);
            }
            let flight = self.flights.remove(&sequence).expect("it was just found");
            if let Some(lane) = flight.retried_from.and_then(|id| self.lanes.get_mut(&id)) {
                lane.flights -= 1;
                if !flight.is_missed {
                    lane.window += 1;
                    lane.pause_ms = 0;
                }
            }
            self.release_reference(flight.tag);
        }
    }

    /// Records that one publish of the message with the delivery tag `tag` was answered. If no
    /// other publish or retry is pending, the message is finished, and can be acknowledged.
    fn release_reference(&mut self, tag: u64) {
        let held = self
            .started
            .get_mut(&tag)
            .expect("flights and lanes keep their messages");
        assert!(
            held.references > 0,
            "a message without references is removed"
        );
        held.references -= 1;
        if held.references == 0 {
            self.started_bytes -= held.bytes;
            self.started.remove(&tag);
            self.done.push(tag);
        }
    }

    /// Forgets all messages, and returns the last one's delivery tag.
    ///
    /// # Panics
    /// If a publish is unanswered.
    pub(super) fn clear(&mut self) -> Option<u64> {
        assert!(!self.has_flights(), "a message in flight is not given back");
        let last_tag = self.messages().next_back()?.message.tag;
        *self = Self {
            last_sequence: self.last_sequence,
            unroutable: self.unroutable,
            ..Self::default()
        };
        Some(last_tag)
    }

    /// The messages that not all their queues have confirmed, oldest first.
    fn messages(&self) -> impl DoubleEndedIterator<Item = &HeldMessage> {
        self.started.values().chain(&self.waiting)
    }

    /// The delivery tag of the oldest message that not all its queues have confirmed.
    pub(super) fn oldest_tag(&self) -> Option<u64> {
        self.messages().next().map(|held| held.message.tag)
    }

    /// When the oldest unconfirmed message was taken from the source.
    pub(super) fn oldest_taken_ms(&self) -> Option<u64> {
        self.messages().next().map(|held| held.taken_ms)
    }

    /// The number of messages that were taken from the source, and that not all their queues have
    /// confirmed.
    pub(super) fn len(&self) -> usize {
        self.started.len() + self.waiting.len()
    }

    /// Whether another message may be pushed.
    pub(super) fn has_room(&self) -> bool {
        self.waiting_bytes < WAITING_BYTES_MAX
    }

    /// Whether the published but unconfirmed messages take so much memory that no new one may be
    /// published.
    fn is_full(&self) -> bool {
        self.started_bytes >= STARTED_BYTES_MAX
    }

    /// Whether any publish is unanswered.
    pub(super) fn has_flights(&self) -> bool {
        !self.flights.is_empty()
    }

    /// Whether any message that the destination has refused is still being retried.
    pub(super) fn is_refused(&self) -> bool {
        !self.lanes.is_empty()
    }

    /// Whether more than `count` messages with delivery tags above `after_tag` wait for a retry to
    /// a local queue, while new messages could still go to other queues. The waiting ones use up
    /// the consumer's prefetch limit.
    pub(super) fn is_crowded(&self, after_tag: u64, count: usize) -> bool {
        if !self.waiting.is_empty() || self.is_full() {
            return false;
        }
        let queue_lanes = self.lanes.range(Some(0)..);
        let mut parked_tags = queue_lanes.flat_map(|(_, lane)| lane.tags.range(after_tag + 1..));
        parked_tags.nth(count).is_some()
    }

    /// When the next pause before a retry ends, or the metadata are to be checked again.
    pub(super) fn next_wake_ms(&self, now_ms: u64) -> Option<u64> {
        let pause_ends = self
            .lanes
            .values()
            .map(|lane| lane.due_ms)
            .filter(|due_ms| *due_ms > now_ms);
        let metadata_check = self.awaits_metadata.then_some(now_ms + LAG_POLL_MS);
        pause_ends.chain(metadata_check).min()
    }
}

/// The sequence numbers that a confirm or a refusal of `last` covers.
fn covered_sequences(last: u64, multiple: bool) -> RangeInclusive<u64> {
    let first = if multiple { 0 } else { last };
    first..=last
}
