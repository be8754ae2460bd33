//! Translates between a bridge's commands and events, and a session of this node.

use std::borrow::Cow;
use std::sync::Arc;

use warren_codec::amqp091::ShortStr;
use warren_machines::metadata::{Kind, Queue};
use warren_proto::record::{Origin, Outcome as Settlement};
use warren_session::internal::{Forwarded, Outgoing, Queues, Received, Reply, State};
use warren_session::session::{Answer, Confirm, Refusal, Request, Tags};

use super::{Command, Consumer, Event, Message};

/// What a bridge's source or destination in this cluster keeps beside its session. The methods are
/// those of [`Port`](super::Port).
#[derive(Default)]
pub struct Local {
    /// The queue that is consumed.
    queue: Option<Arc<Queue>>,
    /// Why a command has failed.
    pub failure: Option<Refusal>,
}

impl Local {
    /// Takes the session's next event. The notice that a message was returned, or that a queue has
    /// not taken it, comes before that message's confirm.
    pub fn next_event(&mut self, state: &mut State) -> Option<Event> {
        if state.take_unrouted() {
            return Some(Event::Returned);
        }
        if let Some((number, cause)) = state.take_miss() {
            return Some(Event::Missed(number, cause));
        }
        if let Some(received) = state.take_delivery() {
            return Some(Event::Delivered(message_of(
                &received,
                self.queue.as_deref(),
            )));
        }
        match state.take_confirm() {
            Some(Confirm::Ack { tag, multiple }) => return Some(Event::Confirmed(tag, multiple)),
            Some(Confirm::Nack { tag, .. }) => return Some(Event::Refused(tag, false)),
            None => {}
        }
        match state.take_reply()? {
            Ok(Reply::Answer(Answer::Queue {
                ready, consumers, ..
            })) => Some(Event::Answered { ready, consumers }),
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
            Command::Consume(Consumer {
                queue,
                tag,
                arguments,
                prefetch,
                holder,
            }) => {
                self.queue =
                    Some(state.consume(&queue, &tag, (prefetch, arguments), false, holder)?);
                Ok(())
            }
            Command::Cancel(_) => state.cancel(),
            Command::Count(queue) => state.start(Request::InspectQueue {
                name: &queue,
                is_counted: true,
            }),
            Command::Ack(tag, true) => state.settle(Tags::Through(tag), Settlement::Ack),
            Command::Ack(tag, false) => state.settle(Tags::One(tag), Settlement::Ack),
            Command::GiveBack(tag) => state.settle(Tags::Through(tag), Settlement::Release),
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
        queues: Queues,
    ) -> Result<(), Refusal> {
        state.publish(&Outgoing {
            exchange: message.exchange.clone(),
            routing_key: message.routing_key.clone(),
            properties: message
                .sections
                .is_none()
                .then(|| message.properties.clone()),
            body: message.sections.as_ref().unwrap_or(&message.body).clone(),
            forwarded: Some(Forwarded {
                queue: message.queue.clone(),
                origin: message.origin,
                is_repeat: message.is_repeat,
                note: message.note.clone(),
                queues,
            }),
        })
    }
}

/// Converts a delivery from a local `queue` into a bridge's message, without copying its bytes.
fn message_of(received: &Received, queue: Option<&Queue>) -> Message {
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
        note: None,
        properties: match content.properties() {
            Cow::Borrowed(properties) => delivery.payload.slice_ref(properties),
            Cow::Owned(properties) => properties.into(),
        },
        body: content.body(),
        sections: content.native_sections(),
        is_repeat: delivery.redelivered,
        origin: queue.map(|queue| {
            Origin::forwarded(queue.source_number(queue.recovery_epoch()), delivery.seq)
        }),
    }
}
