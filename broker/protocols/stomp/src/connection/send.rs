//! SEND. Every message is published with a confirm, and its RECEIPT follows that.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use warren_model::message::format::Head;
use warren_model::types::{Properties, ShortStr, peek_properties};
use warren_session::session::publish::Message;
use warren_session::session::replies::{no_reply_consumer, wants_reply};
use warren_session::session::{Confirm, NackCause, Reason, Refusal, Request, decided};

use super::subscribe::Subscribe;
use super::{Awaits, Connection, Step};
use crate::codec::Frame;
use crate::destination::{Destination, Kind, TEMP_QUEUE};
use crate::fault::Fault;
use crate::message;
use crate::queue::Shape;

/// The most changes of the metadata that one SEND waits for, if its queue is ending or is deleted
/// again and again.
const REQUESTS_MAX: u8 = 50;
/// The estimated memory of an [`Unconfirmed`], beside its receipt.
const UNCONFIRMED_BYTES: usize = 64;

/// A checked SEND.
pub(super) struct Outgoing {
    destination: Destination,
    /// For `/queue/`.
    shape: Option<Shape>,
    requests: u8,
    has_declared: bool,
    properties: Properties,
    body: Bytes,
    is_in_transaction: bool,
    /// While the queue for its replies is being made.
    replies: Option<Box<Subscribe>>,
}

/// The messages that the connection has published.
#[derive(Default)]
pub(super) struct Sends {
    /// The sequence number of the last one.
    last: u64,
    unconfirmed: BTreeMap<u64, Unconfirmed>,
    bytes: usize,
    /// How many messages a full or deleted queue has refused without the client being told.
    dropped: u64,
    /// The group id of the queue that a SEND has declared last, and how. The next one need not
    /// repeat that.
    declared: Option<(u64, Shape)>,
    /// A reusable buffer.
    confirms: Vec<Confirm>,
}

struct Unconfirmed {
    receipt: Option<String>,
    /// Whether the client is to learn of a refusal: it has asked for a receipt, or commits a
    /// transaction.
    is_awaited: bool,
    is_for_queue: bool,
}

impl Outgoing {
    pub(super) fn of(frame: &Frame, destination: Destination) -> Result<Box<Self>, Fault> {
        let is_in_transaction = frame.header("transaction").is_some();
        Ok(Box::new(Self {
            shape: (destination.kind == Kind::Queue)
                .then(|| Shape::of(frame, Kind::Queue))
                .transpose()?,
            destination,
            requests: 0,
            has_declared: false,
            properties: message::properties(frame)?,
            // A slice would keep the whole read buffer in memory until the commit.
            body: if is_in_transaction {
                Bytes::copy_from_slice(&frame.body)
            } else {
                frame.body.clone()
            },
            is_in_transaction,
            replies: None,
        }))
    }
}

impl Unconfirmed {
    fn bytes(&self) -> usize {
        UNCONFIRMED_BYTES + self.receipt.as_ref().map_or(0, String::len)
    }
}

impl Sends {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The sequence number of the next message.
    pub(super) fn next(&self) -> u64 {
        self.last + 1
    }

    pub(super) fn is_unconfirmed_from(&self, first: u64) -> bool {
        self.unconfirmed
            .last_key_value()
            .is_some_and(|(number, _)| *number >= first)
    }

    /// The receipt for DISCONNECT stands for all messages of the connection.
    pub(super) fn check_none_dropped(&self) -> Result<(), Fault> {
        match self.dropped {
            0 => Ok(()),
            count => Err(refused(format!(
                "full or deleted queues have refused {count} messages that had no receipt"
            ))),
        }
    }
}

fn refused(text: String) -> Fault {
    Fault::closing("Message refused", text)
}

impl Connection {
    pub(super) fn publish(
        &mut self,
        outgoing: &mut Outgoing,
        receipt: &mut Option<String>,
    ) -> Step {
        if let Some(awaits) = self.prepare_replies(outgoing)? {
            return Ok(Some(awaits));
        }
        if self.must_declare(outgoing) {
            outgoing.has_declared = true;
            return self.await_queue(outgoing);
        }
        let properties = outgoing.properties.to_bytes();
        let summary = peek_properties(&properties).expect("encoded properties are well-formed");
        if wants_reply(&summary) {
            return Err(no_reply_consumer().into());
        }
        let Destination { exchange, key, .. } = &outgoing.destination;
        let message = Message {
            exchange: exchange.as_str().into(),
            routing_key: key.as_str().into(),
            head: Head::from_properties(properties, summary).map_err(Refusal::from)?,
            body: Cow::Borrowed(std::slice::from_ref(&outgoing.body)),
            is_mandatory: false,
            is_settled: false,
        };
        let Some(is_routed) = decided(self.session.publish(self.channel, &message, None))? else {
            return Ok(Some(Awaits::Decision));
        };
        self.sends.last += 1;
        if !is_routed && outgoing.shape.is_some() {
            // The queue has ended with its last consumer. It can be declared anew once the metadata
            // have that.
            outgoing.has_declared = false;
            return self.await_queue(outgoing);
        }
        let is_awaited = receipt.is_some() || outgoing.is_in_transaction;
        let is_for_queue = exchange.is_empty();
        let unconfirmed = Unconfirmed {
            receipt: receipt.take(),
            is_awaited,
            is_for_queue,
        };
        self.sends.bytes += unconfirmed.bytes();
        self.sends.unconfirmed.insert(self.sends.last, unconfirmed);
        Ok(None)
    }

    /// Replaces a `/temp-queue/` in reply-to with the name of its queue, which its first use
    /// declares and consumes.
    fn prepare_replies(&mut self, outgoing: &mut Outgoing) -> Step {
        let Some(id) = outgoing
            .properties
            .reply_to
            .as_mut()
            .filter(|to| to.starts_with(TEMP_QUEUE))
        else {
            return Ok(None);
        };
        if self.subscriptions.queue_of(id).is_none() {
            let subscribe = outgoing
                .replies
                .get_or_insert_with(|| Subscribe::to_replies(id));
            return self.subscribe(subscribe);
        }
        *id = ShortStr::cut(self.subscriptions.queue_of(id).unwrap_or_default());
        Ok(None)
    }

    /// Whether the queue of a `/queue/` is missing, or has to be compared with the frame's headers.
    fn must_declare(&mut self, outgoing: &Outgoing) -> bool {
        let Some(shape) = &outgoing.shape else {
            return false;
        };
        let catalog = self.session.catalog();
        let Some(queue) = catalog.queue(self.session.vhost(), &outgoing.destination.key) else {
            return true;
        };
        if outgoing.has_declared {
            self.sends.declared = Some((queue.group, shape.clone()));
        }
        shape.is_asked
            && !self
                .sends
                .declared
                .as_ref()
                .is_some_and(|(group, last)| (*group, last) == (queue.group, shape))
    }

    /// Waits for the queue's declaration, or else for the changes that are on their way.
    fn await_queue(&mut self, outgoing: &mut Outgoing) -> Step {
        let name = &outgoing.destination.key;
        if outgoing.requests == REQUESTS_MAX {
            return Err(
                Refusal::new(Reason::NotFound, format!("queue '{name}' is being deleted")).into(),
            );
        }
        let shape = outgoing.shape.as_ref().filter(|_| outgoing.has_declared);
        self.session.request(
            self.channel,
            shape.map_or(Request::Barrier, |shape| shape.declare(name, false)),
        );
        outgoing.requests += 1;
        Ok(Some(Awaits::Answer))
    }

    pub(super) fn on_confirms(&mut self) {
        let mut confirms = std::mem::take(&mut self.sends.confirms);
        self.session.take_confirms(self.channel, &mut confirms);
        for confirm in confirms.drain(..) {
            let (first, last, cause) = match confirm {
                Confirm::Ack { tag, multiple } => (if multiple { 0 } else { tag }, tag, None),
                Confirm::Nack { tag, cause } => (tag, tag, Some(cause)),
            };
            while let Some((&number, _)) = self.sends.unconfirmed.range(first..=last).next()
                && let Some(message) = self.sends.unconfirmed.remove(&number)
            {
                self.sends.bytes -= message.bytes();
                if let Err(fault) = self.on_confirm(&message, cause) {
                    return self.fail(&fault, message.receipt.as_deref());
                }
            }
        }
        self.sends.confirms = confirms;
        self.end_wait(Awaits::Confirms);
    }

    fn on_confirm(&mut self, message: &Unconfirmed, cause: Option<NackCause>) -> Result<(), Fault> {
        let mut queue = |group| match self.session.catalog().queue_by_group(group) {
            Some(queue) => queue.resource().to_string(),
            None => "the cluster".to_owned(),
        };
        let text = match cause {
            Some(NackCause::Unavailable(group)) => {
                return Err(refused(format!("{} is unavailable", queue(group))));
            }
            Some(NackCause::Full(group)) => format!("{} is full", queue(group)),
            Some(NackCause::Deleted) if message.is_for_queue => "its queue was deleted".to_owned(),
            // A topic's last subscriber may leave at any time.
            Some(NackCause::Deleted) | None => {
                message
                    .receipt
                    .iter()
                    .for_each(|receipt| self.send_receipt(receipt));
                return Ok(());
            }
        };
        if message.is_awaited {
            return Err(refused(text));
        }
        // Somebody has asked for that limit or that deletion, which must not disconnect all who
        // share the connection.
        self.sends.dropped += 1;
        Ok(())
    }
}
