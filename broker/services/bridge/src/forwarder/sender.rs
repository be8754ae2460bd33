//! The publishing half of a forwarder (which moves a bridge's messages): publishes each message to
//! the destination, and retries until all its queues have it.
//!
//! A refused message waits in the *retry list* of the queue that has refused it, and is sent again
//! to that queue alone. Later messages for that queue join the list, and go to their other queues
//! at once.
//!
//! A publish is *in flight* until the destination has confirmed or refused it. A message is
//! confirmed when none of its publishes is in flight, and it waits in no retry list.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use warren_machines::metadata::View;
use warren_proto::{Backoff, GroupId};
use warren_session::internal::QueueFilter;
use warren_session::session::NackCause;

use crate::port::{Event, Message, Port, Result};

/// The most bytes of messages that were published and that not all their queues have confirmed,
/// whatever the prefetch limit is.
const UNCONFIRMED_BYTES_MAX: usize = 16 << 20;
/// The most bytes of messages that wait for their first publish. Further ones stay in the source's
/// buffers.
const UNPUBLISHED_BYTES_MAX: usize = 1 << 20;
/// The pause before a refused message is published again.
const RETRY_DELAY_MS: u64 = 250;
/// The longest pause before a refused message is published again to another broker's exchange. That
/// broker does not say which queue has refused, so each retry may repeat the message for the other
/// queues. The pause therefore doubles, up to this.
const RETRY_DELAY_MS_MAX: u64 = 30_000;
/// How often the sender checks whether this node has caught up with the metadata that the next
/// message needs for its routing.
const METADATA_POLL_INTERVAL_MS: u64 = 50;

/// Identifies a list of messages to retry: a local queue's group id, or `None` for the whole
/// destination.
type RetryListId = Option<GroupId>;

/// Publishes a bridge's messages to its destination, and keeps and retries each until all its
/// queues have confirmed it.
#[derive(Default)]
pub(super) struct Sender {
    /// The messages that wait for their first publish, oldest first.
    unpublished: VecDeque<HeldMessage>,
    unpublished_bytes: usize,
    /// The messages that were published, and that not all their queues have confirmed, by delivery
    /// tag.
    unconfirmed: BTreeMap<u64, HeldMessage>,
    unconfirmed_bytes: usize,
    /// The unanswered publishes, by sequence number.
    in_flight: BTreeMap<u64, InFlightPublish>,
    /// The sequence number of the latest publish.
    last_sequence: u64,
    /// The refused messages that wait for a retry, by the queue that has refused them.
    retry_lists: BTreeMap<RetryListId, RetryList>,
    /// The delivery tags of the messages that all their queues have confirmed. The forwarder takes
    /// them from here.
    pub(super) confirmed_tags: Vec<u64>,
    /// The number of messages that the destination's exchange has dropped. The forwarder resets it.
    pub(super) unroutable_count: u64,
    /// Set when a message for a queue was returned. The forwarder clears it.
    pub(super) is_queue_missing: bool,
    /// Whether the first waiting message needs metadata that this node does not have yet.
    awaits_metadata: bool,
}

/// The limits up to which [`Sender::publish_due_messages`] publishes.
#[derive(Clone, Copy)]
pub(super) struct PublishLimits {
    /// The most publishes that may be unanswered.
    pub(super) in_flight_max: u64,
    /// The most messages that may be published without being confirmed by all their queues.
    pub(super) unconfirmed_max: u64,
}

/// A message that was taken from the source, and that not all its queues have confirmed.
struct HeldMessage {
    message: Message,
    /// The message's estimated memory, in bytes.
    memory_bytes: usize,
    received_at_ms: u64,
    /// The log index of the metadata that its routing needs: a binding may have been made just
    /// before it was published.
    required_metadata_index: u64,
    /// The number of its unanswered publishes, plus that of the retry lists that it waits in. At 0,
    /// all its queues have the message.
    pending_publish_count: u32,
}

/// A publish that the destination has not answered.
struct InFlightPublish {
    /// The delivery tag of its message.
    delivery_tag: u64,
    /// For a retry: the list of refused messages that it was sent from. `None` for a first publish.
    retried_from: Option<RetryListId>,
    /// Whether a queue has refused this publish, so that its message was put into a retry list.
    needs_retry: bool,
}

/// The destination's answer to a publish.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PublishAnswer {
    Confirmed,
    Refused,
}

/// The messages that wait to be sent again to one local queue, or to the whole destination.
#[derive(Default)]
struct RetryList {
    /// The delivery tags of the waiting messages.
    delivery_tags: BTreeSet<u64>,
    /// The number of unanswered retries from this list.
    in_flight_count: usize,
    /// The most retries that may be unanswered: one after a refusal, and one more for each confirm.
    in_flight_max: usize,
    /// The length of the latest pause; 0 after a confirm.
    retry_delay_ms: u64,
    /// When the pause ends.
    retry_at_ms: u64,
}

impl Sender {
    /// Queues a message for its first publish.
    pub(super) fn push(&mut self, message: Message, destination: &impl Port, now_ms: u64) {
        let memory_bytes = size_of::<HeldMessage>() + message.len();
        let required_metadata_index = destination.local_metadata().map_or(0, View::required_index);
        self.unpublished_bytes += memory_bytes;
        self.unpublished.push_back(HeldMessage {
            message,
            memory_bytes,
            received_at_ms: now_ms,
            required_metadata_index,
            pending_publish_count: 1,
        });
    }

    /// Publishes what is due: first the refused messages, and then new ones.
    pub(super) fn publish_due_messages(
        &mut self,
        destination: &mut impl Port,
        limits: PublishLimits,
        now_ms: u64,
    ) -> Result<()> {
        self.publish_retries(destination, limits, now_ms)?;
        self.publish_new_messages(destination, limits)
    }

    /// Publishes refused messages again, from each retry list whose pause has ended, as far as that
    /// list's window allows.
    fn publish_retries(
        &mut self,
        destination: &mut impl Port,
        limits: PublishLimits,
        now_ms: u64,
    ) -> Result<()> {
        for (id, retry_list) in &mut self.retry_lists {
            while retry_list.retry_at_ms <= now_ms
                && retry_list.in_flight_count < retry_list.in_flight_max
                && (self.in_flight.len() as u64) < limits.in_flight_max
            {
                let Some(held) = retry_list
                    .delivery_tags
                    .first()
                    .and_then(|tag| self.unconfirmed.get_mut(tag))
                else {
                    break;
                };
                if !destination.has_room(&held.message) {
                    break;
                }

                destination.publish(
                    &mut held.message,
                    id.map_or(QueueFilter::All, QueueFilter::Only),
                )?;
                retry_list.delivery_tags.pop_first();
                retry_list.in_flight_count += 1;
                let flight = InFlightPublish {
                    delivery_tag: held.message.tag,
                    retried_from: Some(*id),
                    needs_retry: false,
                };
                self.last_sequence += 1;
                self.in_flight.insert(self.last_sequence, flight);
            }
        }
        Ok(())
    }

    /// Publishes waiting messages for the first time, in their order.
    fn publish_new_messages(
        &mut self,
        destination: &mut impl Port,
        limits: PublishLimits,
    ) -> Result<()> {
        let reached_index = destination.local_metadata().map_or(0, View::applied_index);
        while (self.in_flight.len() as u64) < limits.in_flight_max
            && (self.unconfirmed.len() as u64) < limits.unconfirmed_max
            && !self.is_at_unconfirmed_limit()
        {
            let may_publish = |next: &mut HeldMessage| {
                let would_overtake = next.message.queue.is_some() && !self.retry_lists.is_empty();
                let has_metadata = next.required_metadata_index <= reached_index;
                !would_overtake && has_metadata && destination.has_room(&next.message)
            };
            let Some(mut held) = self.unpublished.pop_front_if(may_publish) else {
                break;
            };
            if let Err(error) =
                destination.publish(&mut held.message, self.queues_without_retries())
            {
                self.unpublished.push_front(held);
                return Err(error);
            }

            self.unpublished_bytes -= held.memory_bytes;
            self.unconfirmed_bytes += held.memory_bytes;
            let delivery_tag = held.message.tag;
            let flight = InFlightPublish {
                delivery_tag,
                retried_from: None,
                needs_retry: false,
            };
            self.last_sequence += 1;
            self.in_flight.insert(self.last_sequence, flight);
            self.unconfirmed.insert(delivery_tag, held);
        }

        self.awaits_metadata = self
            .unpublished
            .front()
            .is_some_and(|next| next.required_metadata_index > reached_index);
        Ok(())
    }

    /// The queues that a new message may go to without overtaking a refused one.
    fn queues_without_retries(&self) -> QueueFilter {
        let with_retries: Vec<GroupId> = self.retry_lists.keys().flatten().copied().collect();
        if with_retries.is_empty() {
            QueueFilter::All
        } else {
            QueueFilter::Except(with_retries)
        }
    }

    /// Handles the destination's confirms, refusals and returns.
    pub(super) fn handle_destination_events(&mut self, destination: &mut impl Port, now_ms: u64) {
        while let Some(event) = destination.next_event() {
            match event {
                Event::Confirmed(last, multiple) => {
                    let sequences = covered_sequences(last, multiple);
                    self.on_publishes_answered(sequences, PublishAnswer::Confirmed, now_ms);
                }
                Event::Refused(last, multiple) => {
                    let sequences = covered_sequences(last, multiple);
                    self.on_publishes_answered(sequences, PublishAnswer::Refused, now_ms);
                }
                Event::Returned => self.on_returned(now_ms),
                Event::NotEnqueued(sequence, cause) => {
                    self.schedule_retry(sequence, Some(cause), now_ms);
                }
                Event::Delivered(_) | Event::Oversized(_) | Event::Answered { .. } => {}
            }
        }
        self.retry_lists
            .retain(|_, list| list.in_flight_count > 0 || !list.delivery_tags.is_empty());
    }

    /// Handles a message that no queue has taken. An exchange may drop messages, but a message for
    /// a queue has to be sent again.
    fn on_returned(&mut self, now_ms: u64) {
        let oldest = self.unconfirmed.values().next();
        let is_for_queue = oldest.is_some_and(|held| held.message.queue.is_some());
        if is_for_queue {
            // A return does not say which message it is about, so no confirm can be trusted.
            self.on_publishes_answered(0..=u64::MAX, PublishAnswer::Refused, now_ms);
            self.is_queue_missing = true;
        } else {
            self.unroutable_count += 1;
        }
    }

    /// Puts the message of the publish `sequence` into a retry list, from which it is sent again
    /// after a pause. Only a local destination tells the `cause` of a refusal.
    fn schedule_retry(&mut self, sequence: u64, cause: Option<NackCause>, now_ms: u64) {
        let Some(flight) = self.in_flight.get_mut(&sequence) else {
            return;
        };
        let held = self
            .unconfirmed
            .get_mut(&flight.delivery_tag)
            .expect("a flight keeps its message");
        flight.needs_retry = true;
        // Only a full queue has certainly not taken the message.
        if !matches!(cause, Some(NackCause::Full(_))) {
            held.message.may_be_duplicate = true;
        }
        held.message.queue_hints.get_or_insert_default().is_retry = true;

        let is_for_exchange = held.message.queue.is_none();
        let id = match cause {
            Some(NackCause::Full(group) | NackCause::Unavailable(group)) if is_for_exchange => {
                Some(group)
            }
            _ => flight.retried_from.flatten(),
        };
        let retry_list = self.retry_lists.entry(id).or_default();
        let has_joined_list = retry_list.delivery_tags.insert(flight.delivery_tag);
        if has_joined_list {
            held.pending_publish_count += 1;
        }

        let is_new_list = retry_list.in_flight_max == 0;
        let has_retry_failed = flight.retried_from.is_some() && retry_list.retry_at_ms <= now_ms;
        if is_new_list || has_retry_failed {
            let pause_ms_max = if is_for_exchange && id.is_none() {
                RETRY_DELAY_MS_MAX
            } else {
                RETRY_DELAY_MS
            };
            let backoff_ms = Backoff {
                first: RETRY_DELAY_MS,
                max: pause_ms_max,
            };
            retry_list.retry_delay_ms = backoff_ms.delay_after(retry_list.retry_delay_ms);
            retry_list.in_flight_max = 1;
            retry_list.retry_at_ms = now_ms + retry_list.retry_delay_ms;
        }
    }

    /// Handles the destination's confirm or refusal of the publishes with these sequence numbers. A
    /// refused message is scheduled for a retry.
    fn on_publishes_answered(
        &mut self,
        sequences: RangeInclusive<u64>,
        answer: PublishAnswer,
        now_ms: u64,
    ) {
        while let Some((&sequence, _)) = self.in_flight.range(sequences.clone()).next() {
            if answer == PublishAnswer::Refused {
                self.schedule_retry(sequence, None, now_ms);
            }
            let flight = self.in_flight.remove(&sequence).expect("it was just found");
            if let Some(retry_list) = flight
                .retried_from
                .and_then(|id| self.retry_lists.get_mut(&id))
            {
                retry_list.in_flight_count -= 1;
                if !flight.needs_retry {
                    retry_list.in_flight_max += 1;
                    retry_list.retry_delay_ms = 0;
                }
            }
            self.finish_publish(flight.delivery_tag);
        }
    }

    /// Records that one publish of the message with the delivery tag `tag` was answered. If no
    /// other publish or retry is pending, the message is finished, and can be acknowledged.
    fn finish_publish(&mut self, tag: u64) {
        let held = self
            .unconfirmed
            .get_mut(&tag)
            .expect("flights and lanes keep their messages");
        assert!(
            held.pending_publish_count > 0,
            "a message without references is removed"
        );
        held.pending_publish_count -= 1;
        if held.pending_publish_count == 0 {
            self.unconfirmed_bytes -= held.memory_bytes;
            self.unconfirmed.remove(&tag);
            self.confirmed_tags.push(tag);
        }
    }

    /// Drops all held messages. Returns the delivery tag of the newest one, or `None` if there was
    /// none.
    ///
    /// # Panics
    /// If a publish is unanswered.
    pub(super) fn clear(&mut self) -> Option<u64> {
        assert!(
            !self.has_publishes_in_flight(),
            "a message in flight is not given back"
        );
        let last_tag = self.held_messages().next_back()?.message.tag;
        *self = Self {
            last_sequence: self.last_sequence,
            unroutable_count: self.unroutable_count,
            ..Self::default()
        };
        Some(last_tag)
    }

    /// The messages that not all their queues have confirmed, oldest first.
    fn held_messages(&self) -> impl DoubleEndedIterator<Item = &HeldMessage> {
        self.unconfirmed.values().chain(&self.unpublished)
    }

    /// The delivery tag of the oldest message that not all its queues have confirmed.
    pub(super) fn oldest_tag(&self) -> Option<u64> {
        self.held_messages().next().map(|held| held.message.tag)
    }

    /// When the oldest unconfirmed message was taken from the source.
    pub(super) fn oldest_received_at_ms(&self) -> Option<u64> {
        self.held_messages().next().map(|held| held.received_at_ms)
    }

    /// The number of messages that were taken from the source, and that not all their queues have
    /// confirmed.
    pub(super) fn len(&self) -> usize {
        self.unconfirmed.len() + self.unpublished.len()
    }

    /// Whether the buffer of unpublished messages has room for another one.
    pub(super) fn has_room(&self) -> bool {
        self.unpublished_bytes < UNPUBLISHED_BYTES_MAX
    }

    /// Whether the published but unconfirmed messages take so much memory that no new one may be
    /// published.
    fn is_at_unconfirmed_limit(&self) -> bool {
        self.unconfirmed_bytes >= UNCONFIRMED_BYTES_MAX
    }

    /// Whether any publish is unanswered.
    pub(super) fn has_publishes_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Whether any message that the destination has refused is still being retried.
    pub(super) fn has_pending_retries(&self) -> bool {
        !self.retry_lists.is_empty()
    }

    /// Whether messages that wait for a retry use up so much of the consumer's prefetch limit that
    /// they hold up messages for other queues. That is so if more than `count` of them have
    /// delivery tags above `after_tag`, and the sender could otherwise publish new messages. Only
    /// the retry lists of local queues count.
    pub(super) fn retry_backlog_exceeds(&self, after_tag: u64, count: usize) -> bool {
        if !self.unpublished.is_empty() || self.is_at_unconfirmed_limit() {
            return false;
        }
        let queue_lists = self.retry_lists.range(Some(GroupId::MIN)..);
        let mut waiting_tags =
            queue_lists.flat_map(|(_, list)| list.delivery_tags.range(after_tag + 1..));
        waiting_tags.nth(count).is_some()
    }

    /// When the next pause before a retry ends, or the metadata are to be checked again.
    pub(super) fn next_wake_at_ms(&self, now_ms: u64) -> Option<u64> {
        let pause_ends = self
            .retry_lists
            .values()
            .map(|list| list.retry_at_ms)
            .filter(|due_ms| *due_ms > now_ms);
        let metadata_check = self
            .awaits_metadata
            .then_some(now_ms + METADATA_POLL_INTERVAL_MS);
        pause_ends.chain(metadata_check).min()
    }
}

/// The sequence numbers that a confirm or a refusal of `last` covers.
fn covered_sequences(last: u64, multiple: bool) -> RangeInclusive<u64> {
    let first = if multiple { 0 } else { last };
    first..=last
}
