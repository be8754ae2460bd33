//! Translates between a bridge's commands and events, and a session of this node.

use std::borrow::Cow;
use std::sync::Arc;

use warren_codec::amqp091::ShortStr;
use warren_machines::metadata::{Kind, Queue};
use warren_proto::record::{MessageOrigin, Outcome as Settlement, numbering_epoch};
use warren_session::internal::{
    ForwardingOptions, OutgoingMessage, QueueFilter, ReceivedMessage, Response, State,
};
use warren_session::session::{Answer, Confirm, Refusal, Request, TagSelection};

use super::{Command, ConsumerSettings, Event, Message};

/// Connects a bridge's source or destination to a session of this node: translates the bridge's
/// commands into calls of the session, and the session's output into events. The methods correspond
/// to those of [`Port`](super::Port).
#[derive(Default)]
pub struct SessionAdapter {
    /// The queue that is consumed.
    consumed_queue: Option<Arc<Queue>>,
    /// Why a command has failed.
    pub failure: Option<Refusal>,
}

impl SessionAdapter {
    /// Takes the session's next event. The notice that a message was returned, or that a queue has
    /// not taken it, comes before that message's confirm.
    pub fn next_event(&mut self, state: &mut State) -> Option<Event> {
        if state.take_unrouted() {
            return Some(Event::Returned);
        }
        if let Some((number, cause)) = state.take_refused_publish() {
            return Some(Event::NotEnqueued(number, cause));
        }
        if let Some(received) = state.take_delivery() {
            return Some(Event::Delivered(message_from_delivery(
                &received,
                self.consumed_queue.as_deref(),
            )));
        }
        match state.take_confirm() {
            Some(Confirm::Ack { tag, multiple }) => return Some(Event::Confirmed(tag, multiple)),
            Some(Confirm::Nack { tag, .. }) => return Some(Event::Refused(tag, false)),
            None => {}
        }
        match state.take_response()? {
            Ok(Response::Answer(Answer::Queue {
                ready_count,
                consumer_count,
                ..
            })) => Some(Event::Answered {
                ready: ready_count,
                consumers: consumer_count,
            }),
            Ok(_) => Some(Event::Answered {
                ready: 0,
                consumers: 0,
            }),
            Err(refusal) => {
                self.failure = Some(refusal);
                None
            }
        }
    }

    /// Passes a bridge's command to the session.
    ///
    /// # Errors
    /// If the session refuses the command at once.
    pub fn send(&mut self, state: &mut State, command: Command) -> Result<(), Refusal> {
        match command {
            Command::Consume(ConsumerSettings {
                queue,
                tag,
                arguments,
                prefetch,
                lease_holder,
            }) => {
                self.consumed_queue =
                    Some(state.consume(&queue, &tag, (prefetch, arguments), lease_holder)?);
                Ok(())
            }
            Command::Cancel(_) => state.cancel_consumer(),
            Command::QueryQueueCounts(queue) => state.start_request(Request::InspectQueue {
                name: &queue,
                wants_counts: true,
            }),
            Command::Ack(tag, true) => state.settle(TagSelection::UpTo(tag), Settlement::Ack),
            Command::Ack(tag, false) => state.settle(TagSelection::One(tag), Settlement::Ack),
            Command::RequeueThrough(tag) => {
                state.settle(TagSelection::UpTo(tag), Settlement::Release)
            }
        }
    }

    /// Publishes a message through the session, in its original encoding if it is unedited.
    ///
    /// # Errors
    /// If the session refuses the publish at once.
    pub fn publish(
        &mut self,
        state: &mut State,
        message: &Message,
        queue_filter: QueueFilter,
    ) -> Result<(), Refusal> {
        state.publish(&OutgoingMessage {
            exchange: message.exchange.clone(),
            routing_key: message.routing_key.clone(),
            properties: message
                .amqp10_sections
                .is_none()
                .then(|| message.properties.clone()),
            body: message
                .amqp10_sections
                .as_ref()
                .unwrap_or(&message.body)
                .clone(),
            forwarding: Some(ForwardingOptions {
                target_queue: message.queue.clone(),
                origin: message.origin,
                is_repeat: message.may_be_duplicate,
                bridge_note: message.queue_hints.clone(),
                queue_filter,
            }),
        })
    }
}

/// Converts a delivery from a local `queue` into a bridge's message, without copying its bytes.
fn message_from_delivery(received: &ReceivedMessage, queue: Option<&Queue>) -> Message {
    let content = received.content();
    let delivery = &received.delivery;
    let short_str = |name| ShortStr::try_from(delivery.payload.slice_ref(name)).unwrap_or_default();
    // A stream may be read again on purpose, so its messages get no origin to deduplicate them by.
    let queue = queue.filter(|queue| queue.kind != Kind::Stream);
    Message {
        tag: received.delivery_tag,
        exchange: short_str(content.exchange),
        routing_key: short_str(content.routing_key),
        queue: None,
        queue_hints: None,
        properties: match content.encoded_properties() {
            Cow::Borrowed(properties) => delivery.payload.slice_ref(properties),
            Cow::Owned(properties) => properties.into(),
        },
        body: content.body(),
        amqp10_sections: content.encode_if_published_as_amqp10(),
        may_be_duplicate: delivery.redelivered,
        origin: queue.map(|queue| {
            let epoch = numbering_epoch(queue.recovery_epoch(), delivery.numbering_id);
            MessageOrigin::for_forwarded_message(
                queue.forwarding_sender_id(epoch),
                delivery.number.get(),
            )
        }),
    }
}
