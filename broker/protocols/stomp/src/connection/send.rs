//! Handles SEND. Every message is published in confirm mode. If the SEND asks for a RECEIPT, that
//! is sent when the confirm arrives.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use warren_model::message::format::Head;
use warren_model::types::{Properties, ShortStr, peek_properties};
use warren_proto::GroupId;
use warren_session::session::publish::Message;
use warren_session::session::replies::{no_reply_consumer, wants_reply};
use warren_session::session::{Confirm, NackCause, Reason, Refusal, Request, decided};

use super::subscribe::Subscribe;
use super::{Connection, Progress, Wait};
use crate::codec::Frame;
use crate::destination::{Destination, Kind, TEMP_QUEUE};
use crate::fault::Fault;
use crate::message;
use crate::queue::QueueSpec;

/// The maximum number of requests to the session (declarations, and waits for the metadata) for one
/// SEND. It ends the retries if the queue is being deleted, or is deleted again and again.
const REQUESTS_MAX: u8 = 50;
/// The estimated memory of an [`Unconfirmed`], beside its receipt.
const UNCONFIRMED_BYTES: usize = 64;

/// A validated SEND that is not published yet.
pub(super) struct SendRequest {
    destination: Destination,
    /// The settings with which to declare the queue. `None` unless the destination is a `/queue/`.
    spec: Option<QueueSpec>,
    /// How many requests to the session this SEND has waited for.
    request_count: u8,
    /// Whether this SEND has asked the session to declare its queue.
    has_declared: bool,
    properties: Properties,
    body: Bytes,
    is_in_transaction: bool,
    /// The subscription to the `/temp-queue/` in reply-to, while it is being set up.
    reply_subscription: Option<Box<Subscribe>>,
}

/// Tracks the messages that the connection has published, until they are confirmed.
#[derive(Default)]
pub(super) struct Sends {
    /// The sequence number of the last published message.
    last_number: u64,
    /// The messages that wait for their confirms, by their sequence numbers.
    unconfirmed: BTreeMap<u64, Unconfirmed>,
    /// The estimated memory of `unconfirmed`.
    bytes: usize,
    /// How many messages a full or deleted queue has refused without the client being told.
    dropped_count: u64,
    /// The queue that a SEND has declared last, with its settings. A later SEND with the same
    /// settings need not declare it again.
    last_declaration: Option<(GroupId, QueueSpec)>,
    /// A reusable buffer for the confirms that are taken from the session.
    confirms: Vec<Confirm>,
}

/// A published message that waits for its confirm.
struct Unconfirmed {
    receipt: Option<String>,
    /// Whether the client must get an ERROR even if a queue refuses the message only because it is
    /// full or deleted. That is so if the SEND has asked for a receipt, or is part of a
    /// transaction.
    is_awaited: bool,
    /// Whether the destination is a queue, as opposed to a topic or an exchange.
    is_for_queue: bool,
}

impl SendRequest {
    /// Validates the headers of a SEND whose `destination` is parsed already.
    pub(super) fn from_frame(frame: &Frame, destination: Destination) -> Result<Box<Self>, Fault> {
        let spec = if destination.kind == Kind::Queue {
            Some(QueueSpec::from_frame(frame, Kind::Queue)?)
        } else {
            None
        };
        let properties = message::properties(frame)?;

        let is_in_transaction = frame.header("transaction").is_some();
        // A slice would keep the whole read buffer in memory until the commit.
        let body = if is_in_transaction {
            Bytes::copy_from_slice(&frame.body)
        } else {
            frame.body.clone()
        };
        Ok(Box::new(Self {
            destination,
            spec,
            request_count: 0,
            has_declared: false,
            properties,
            body,
            is_in_transaction,
            reply_subscription: None,
        }))
    }
}

impl Unconfirmed {
    fn bytes(&self) -> usize {
        UNCONFIRMED_BYTES + self.receipt.as_ref().map_or(0, String::len)
    }
}

impl Sends {
    /// The estimated memory of the unconfirmed messages.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The sequence number of the next message.
    pub(super) fn next_number(&self) -> u64 {
        self.last_number + 1
    }

    pub(super) fn has_unconfirmed(&self) -> bool {
        !self.unconfirmed.is_empty()
    }

    /// Whether a message with the sequence number `first` or a later one waits for its confirm.
    pub(super) fn has_unconfirmed_from(&self, first: u64) -> bool {
        self.unconfirmed
            .last_key_value()
            .is_some_and(|(number, _)| *number >= first)
    }

    /// Fails if any message was refused without the client being told. The RECEIPT for a
    /// DISCONNECT must not be sent then, because it stands for all messages of the connection.
    pub(super) fn check_none_dropped(&self) -> Result<(), Fault> {
        match self.dropped_count {
            0 => Ok(()),
            count => Err(message_refused(format!(
                "full or deleted queues have refused {count} messages that had no receipt"
            ))),
        }
    }

    /// Records that the last published message waits for its confirm.
    fn add_unconfirmed(&mut self, message: Unconfirmed) {
        self.bytes += message.bytes();
        let previous = self.unconfirmed.insert(self.last_number, message);
        assert!(previous.is_none(), "each message has its own number");
    }

    /// Removes the oldest unconfirmed message whose sequence number is in `first..=last`.
    fn take_unconfirmed(&mut self, first: u64, last: u64) -> Option<Unconfirmed> {
        let (&number, _) = self.unconfirmed.range(first..=last).next()?;
        let message = self.unconfirmed.remove(&number)?;
        self.bytes -= message.bytes();
        Some(message)
    }
}

fn message_refused(text: String) -> Fault {
    Fault::closing("Message refused", text)
}

impl Connection {
    /// Performs the next step of a SEND: sets up its reply queue, declares its queue, or publishes
    /// the message. Publishing takes the `receipt`, which is sent when the confirm arrives.
    pub(super) fn publish(
        &mut self,
        send: &mut SendRequest,
        receipt: &mut Option<String>,
    ) -> Result<Progress, Fault> {
        if let Progress::Waiting(wait) = self.prepare_reply_queue(send)? {
            return Ok(Progress::Waiting(wait));
        }
        if self.must_declare(send) {
            send.has_declared = true;
            return self.await_queue(send);
        }

        // Publish the message. Direct reply-to is refused, because a STOMP connection has no
        // consumer for it.
        let properties = send.properties.to_bytes();
        let summary = peek_properties(&properties).expect("encoded properties are well-formed");
        if wants_reply(&summary) {
            return Err(no_reply_consumer().into());
        }
        let Destination { exchange, key, .. } = &send.destination;
        let message = Message {
            exchange: exchange.as_str().into(),
            routing_key: key.as_str().into(),
            head: Head::from_properties(properties, summary).map_err(Refusal::from)?,
            body: Cow::Borrowed(std::slice::from_ref(&send.body)),
            is_mandatory: false,
            is_settled: false,
        };
        let Some(is_routed) = decided(self.session.publish(self.channel, &message, None))? else {
            return Ok(Progress::Waiting(Wait::Decision));
        };
        self.sends.last_number += 1;

        if !is_routed && send.spec.is_some() {
            // The queue was auto-deleted when its last consumer left. It can be declared anew once
            // the metadata show the deletion.
            send.has_declared = false;
            return self.await_queue(send);
        }

        let is_awaited = receipt.is_some() || send.is_in_transaction;
        self.sends.add_unconfirmed(Unconfirmed {
            receipt: receipt.take(),
            is_awaited,
            is_for_queue: exchange.is_empty(),
        });
        Ok(Progress::Done)
    }

    /// Replaces a `/temp-queue/` in reply-to with the name of its queue. The first use of a
    /// `/temp-queue/` declares that queue and subscribes to it.
    fn prepare_reply_queue(&mut self, send: &mut SendRequest) -> Result<Progress, Fault> {
        let Some(reply_to) = &mut send.properties.reply_to else {
            return Ok(Progress::Done);
        };
        if !reply_to.starts_with(TEMP_QUEUE) {
            return Ok(Progress::Done);
        }

        if let Some(queue) = self.subscriptions.queue_of(reply_to) {
            *reply_to = ShortStr::cut(queue);
            return Ok(Progress::Done);
        }
        let subscribe = send
            .reply_subscription
            .get_or_insert_with(|| Subscribe::to_replies(reply_to));
        self.subscribe(subscribe)
    }

    /// Whether the queue of a `/queue/` destination must be declared: either it is missing, or its
    /// settings must be compared with the frame's headers. If this SEND has just declared the
    /// queue, that is recorded in `last_declaration`, so that later SENDs can skip the comparison.
    fn must_declare(&mut self, send: &SendRequest) -> bool {
        let Some(spec) = &send.spec else {
            return false;
        };
        let catalog = self.session.catalog();
        let Some(queue) = catalog.queue(self.session.vhost(), &send.destination.key) else {
            return true;
        };

        if send.has_declared {
            self.sends.last_declaration = Some((queue.group, spec.clone()));
        }
        if !spec.is_explicit {
            return false;
        }
        match &self.sends.last_declaration {
            Some((group, last_spec)) => *group != queue.group || last_spec != spec,
            None => true,
        }
    }

    /// Makes one request to the session, for whose answer the SEND then waits. If `has_declared` is
    /// set, the request declares the SEND's queue. Otherwise it waits until this node has all
    /// completed changes of the metadata. Fails after `REQUESTS_MAX` requests.
    fn await_queue(&mut self, send: &mut SendRequest) -> Result<Progress, Fault> {
        let name = &send.destination.key;
        if send.request_count == REQUESTS_MAX {
            let text = format!("queue '{name}' is being deleted");
            return Err(Refusal::new(Reason::NotFound, text).into());
        }

        let request = match &send.spec {
            Some(spec) if send.has_declared => spec.declare(name, false),
            _ => Request::Barrier,
        };
        self.session.request(self.channel, request);
        send.request_count += 1;
        Ok(Progress::Waiting(Wait::Answer))
    }

    /// Takes the confirms that are due from the session, and sends their RECEIPTs or an ERROR.
    pub(super) fn on_confirms(&mut self) {
        let mut confirms = std::mem::take(&mut self.sends.confirms);
        self.session.take_confirms(self.channel, &mut confirms);

        for confirm in confirms.drain(..) {
            let (first, last, nack_cause) = match confirm {
                Confirm::Ack {
                    tag,
                    multiple: true,
                } => (0, tag, None),
                Confirm::Ack { tag, .. } => (tag, tag, None),
                Confirm::Nack { tag, cause } => (tag, tag, Some(cause)),
            };
            while let Some(message) = self.sends.take_unconfirmed(first, last) {
                if let Err(fault) = self.on_confirm(&message, nack_cause) {
                    self.send_error(&fault, message.receipt.as_deref());
                    return;
                }
            }
        }

        self.sends.confirms = confirms;
        self.end_wait(Wait::Confirms);
    }

    /// Handles the confirm of one message: sends its RECEIPT, counts it as dropped, or returns the
    /// fault that closes the connection. `cause` says why the message was refused; `None` if it was
    /// accepted.
    fn on_confirm(&mut self, message: &Unconfirmed, cause: Option<NackCause>) -> Result<(), Fault> {
        let text = match cause {
            Some(NackCause::Unavailable(group)) => {
                let queue = self.describe_queue(group);
                return Err(message_refused(format!("{queue} is unavailable")));
            }
            Some(NackCause::Full(group)) => format!("{} is full", self.describe_queue(group)),
            Some(NackCause::Deleted) if message.is_for_queue => "its queue was deleted".to_owned(),
            // A topic's last subscriber may leave at any time, so that deletion is no failure.
            Some(NackCause::Deleted) | None => {
                if let Some(receipt) = &message.receipt {
                    self.send_receipt(receipt);
                }
                return Ok(());
            }
        };
        if message.is_awaited {
            return Err(message_refused(text));
        }

        // The queue's length limit or its deletion was intended, so the refusal is only counted. An
        // ERROR would disconnect all users who share this connection.
        self.sends.dropped_count += 1;
        Ok(())
    }

    /// Names the queue with this group id for an error text, or the cluster if there is none.
    fn describe_queue(&mut self, group: GroupId) -> String {
        match self.session.catalog().queue_by_group(group) {
            Some(queue) => queue.resource().to_string(),
            None => "the cluster".to_owned(),
        }
    }
}
