//! Handles SEND. Every message is published in confirm mode. If the SEND asks for a RECEIPT, that
//! is sent when the confirm arrives.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use warren_model::message::format::MessageHead;
use warren_model::types::{Properties, ShortStr, peek_properties};
use warren_proto::GroupId;
use warren_session::session::publish::Message;
use warren_session::session::replies::{missing_reply_consumer_refusal, wants_direct_reply};
use warren_session::session::{Confirm, NackCause, Reason, Refusal, Request, none_if_pending};

use super::subscribe::SubscribeRequest;
use super::{Connection, TaskProgress, WaitReason};
use crate::codec::Frame;
use crate::destination::{Destination, Kind, TEMP_QUEUE_PREFIX};
use crate::error::StompError;
use crate::message;
use crate::queue::QueueSpec;

/// The maximum number of requests to the session (declarations, and waits for the metadata) for one
/// SEND. It ends the retries if the queue is being deleted, or is deleted again and again.
const REQUESTS_PER_SEND_MAX: u8 = 50;
/// The estimated memory of an [`UnconfirmedMessage`], beside its receipt.
const UNCONFIRMED_OVERHEAD_BYTES: usize = 64;

/// A validated SEND that is not published yet.
pub(super) struct SendRequest {
    destination: Destination,
    /// The settings with which to declare the queue. `None` unless the destination is a `/queue/`.
    queue_spec: Option<QueueSpec>,
    /// How many requests to the session this SEND has waited for.
    request_count: u8,
    /// Whether this SEND has asked the session to declare its queue.
    has_requested_declaration: bool,
    properties: Properties,
    body: Bytes,
    is_in_transaction: bool,
    /// The subscription to the `/temp-queue/` in reply-to, while it is being set up.
    reply_subscription: Option<Box<SubscribeRequest>>,
}

/// Tracks the messages that the connection has published, until they are confirmed.
#[derive(Default)]
pub(super) struct PublishTracker {
    /// The sequence number of the last published message.
    last_sequence_number: u64,
    /// The messages that wait for their confirms, by their sequence numbers.
    unconfirmed: BTreeMap<u64, UnconfirmedMessage>,
    /// The estimated memory of `unconfirmed`.
    memory_bytes: usize,
    /// How many messages a full or deleted queue has refused without the client being told.
    dropped_count: u64,
    /// The queue that a SEND has declared last, with its settings. A later SEND with the same
    /// settings need not declare it again.
    last_declaration: Option<(GroupId, QueueSpec)>,
    /// A reusable buffer for the confirms that are taken from the session.
    confirm_buffer: Vec<Confirm>,
}

/// A published message that waits for its confirm.
struct UnconfirmedMessage {
    receipt: Option<String>,
    /// Whether the client must get an ERROR even if a queue refuses the message only because it is
    /// full or deleted. That is so if the SEND has asked for a receipt, or is part of a
    /// transaction.
    must_report_refusal: bool,
    /// Whether the destination is a queue, as opposed to a topic or an exchange.
    is_for_queue: bool,
}

impl SendRequest {
    /// Validates the headers of a SEND whose `destination` is parsed already.
    pub(super) fn from_frame(
        frame: &Frame,
        destination: Destination,
    ) -> Result<Box<Self>, StompError> {
        let queue_spec = if destination.kind == Kind::Queue {
            Some(QueueSpec::from_frame(frame, Kind::Queue)?)
        } else {
            None
        };
        let properties = message::properties_from_headers(frame)?;

        let is_in_transaction = frame.header("transaction").is_some();
        // A slice would keep the whole read buffer in memory until the commit.
        let body = if is_in_transaction {
            Bytes::copy_from_slice(&frame.body)
        } else {
            frame.body.clone()
        };
        Ok(Box::new(Self {
            destination,
            queue_spec,
            request_count: 0,
            has_requested_declaration: false,
            properties,
            body,
            is_in_transaction,
            reply_subscription: None,
        }))
    }
}

impl UnconfirmedMessage {
    fn memory_bytes(&self) -> usize {
        UNCONFIRMED_OVERHEAD_BYTES + self.receipt.as_ref().map_or(0, String::len)
    }
}

impl PublishTracker {
    /// The estimated memory of the unconfirmed messages.
    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// The sequence number of the next message.
    pub(super) fn next_sequence_number(&self) -> u64 {
        self.last_sequence_number + 1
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
    pub(super) fn check_none_dropped(&self) -> Result<(), StompError> {
        match self.dropped_count {
            0 => Ok(()),
            count => Err(message_refused_error(format!(
                "full or deleted queues have refused {count} messages that had no receipt"
            ))),
        }
    }

    /// Records that the last published message waits for its confirm.
    fn add_unconfirmed(&mut self, message: UnconfirmedMessage) {
        self.memory_bytes += message.memory_bytes();
        let previous = self.unconfirmed.insert(self.last_sequence_number, message);
        assert!(previous.is_none(), "each message has its own number");
    }

    /// Removes the oldest unconfirmed message whose sequence number is in `first..=last`.
    fn take_unconfirmed(&mut self, first: u64, last: u64) -> Option<UnconfirmedMessage> {
        let (&number, _) = self.unconfirmed.range(first..=last).next()?;
        let message = self.unconfirmed.remove(&number)?;
        self.memory_bytes -= message.memory_bytes();
        Some(message)
    }
}

fn message_refused_error(text: String) -> StompError {
    StompError::closing("Message refused", text)
}

impl Connection {
    /// Performs the next step of a SEND: sets up its reply queue, declares its queue, or publishes
    /// the message. Publishing takes the `receipt`, which is sent when the confirm arrives.
    pub(super) fn continue_send(
        &mut self,
        send: &mut SendRequest,
        receipt: &mut Option<String>,
    ) -> Result<TaskProgress, StompError> {
        if let TaskProgress::Waiting(wait) = self.prepare_reply_queue(send)? {
            return Ok(TaskProgress::Waiting(wait));
        }
        if self.must_declare_queue(send) {
            send.has_requested_declaration = true;
            return self.declare_or_await_metadata(send);
        }

        // Publish the message. Direct reply-to is refused, because a STOMP connection has no
        // consumer for it.
        let properties = send.properties.to_bytes();
        let summary = peek_properties(&properties).expect("encoded properties are well-formed");
        if wants_direct_reply(&summary) {
            return Err(missing_reply_consumer_refusal().into());
        }
        let Destination { exchange, key, .. } = &send.destination;
        let message = Message {
            exchange: exchange.as_str().into(),
            routing_key: key.as_str().into(),
            head: MessageHead::from_properties(properties, summary).map_err(Refusal::from)?,
            body: Cow::Borrowed(std::slice::from_ref(&send.body)),
            is_mandatory: false,
            is_presettled: false,
        };
        let Some(is_routed) = none_if_pending(self.session.publish(self.channel, &message, None))?
        else {
            return Ok(TaskProgress::Waiting(WaitReason::PermissionDecision));
        };
        self.publishes.last_sequence_number += 1;

        if !is_routed && send.queue_spec.is_some() {
            // The queue was auto-deleted when its last consumer left. It can be declared anew once
            // the metadata show the deletion.
            send.has_requested_declaration = false;
            return self.declare_or_await_metadata(send);
        }

        let must_report_refusal = receipt.is_some() || send.is_in_transaction;
        self.publishes.add_unconfirmed(UnconfirmedMessage {
            receipt: receipt.take(),
            must_report_refusal,
            is_for_queue: exchange.is_empty(),
        });
        Ok(TaskProgress::Done)
    }

    /// Replaces a `/temp-queue/` in reply-to with the name of its queue. The first use of a
    /// `/temp-queue/` declares that queue and subscribes to it.
    fn prepare_reply_queue(&mut self, send: &mut SendRequest) -> Result<TaskProgress, StompError> {
        let Some(reply_to) = &mut send.properties.reply_to else {
            return Ok(TaskProgress::Done);
        };
        if !reply_to.starts_with(TEMP_QUEUE_PREFIX) {
            return Ok(TaskProgress::Done);
        }

        if let Some(queue) = self.subscriptions.queue_of_subscription(reply_to) {
            *reply_to = ShortStr::truncated(queue);
            return Ok(TaskProgress::Done);
        }
        let subscribe = send
            .reply_subscription
            .get_or_insert_with(|| SubscribeRequest::for_temp_queue(reply_to));
        self.continue_subscribe(subscribe)
    }

    /// Whether the queue of a `/queue/` destination must be declared: either it is missing, or its
    /// settings must be compared with the frame's headers. If this SEND has just declared the
    /// queue, that is recorded in `last_declaration`, so that later SENDs can skip the comparison.
    fn must_declare_queue(&mut self, send: &SendRequest) -> bool {
        let Some(spec) = &send.queue_spec else {
            return false;
        };
        let catalog = self.session.catalog();
        let Some(queue) = catalog.queue(self.session.vhost(), &send.destination.key) else {
            return true;
        };

        if send.has_requested_declaration {
            self.publishes.last_declaration = Some((queue.group, spec.clone()));
        }
        if !spec.has_explicit_settings {
            return false;
        }
        match &self.publishes.last_declaration {
            Some((group, last_spec)) => *group != queue.group || last_spec != spec,
            None => true,
        }
    }

    /// Makes one request to the session, for whose answer the SEND then waits. If
    /// `has_requested_declaration` is set, the request declares the SEND's queue. Otherwise it
    /// waits until this node has all completed changes of the metadata. Fails after
    /// `REQUESTS_PER_SEND_MAX` requests.
    fn declare_or_await_metadata(
        &mut self,
        send: &mut SendRequest,
    ) -> Result<TaskProgress, StompError> {
        let name = &send.destination.key;
        if send.request_count == REQUESTS_PER_SEND_MAX {
            let text = format!("queue '{name}' is being deleted");
            return Err(Refusal::new(Reason::NotFound, text).into());
        }

        let request = match &send.queue_spec {
            Some(spec) if send.has_requested_declaration => spec.declare_request(name, false),
            _ => Request::MetadataBarrier,
        };
        self.session.start_request(self.channel, request);
        send.request_count += 1;
        Ok(TaskProgress::Waiting(WaitReason::SessionAnswer))
    }

    /// Takes the confirms that are due from the session, and sends their RECEIPTs or an ERROR.
    pub(super) fn on_confirms(&mut self) {
        let mut confirms = std::mem::take(&mut self.publishes.confirm_buffer);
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
            while let Some(message) = self.publishes.take_unconfirmed(first, last) {
                if let Err(error) = self.on_confirm(&message, nack_cause) {
                    self.send_error(&error, message.receipt.as_deref());
                    return;
                }
            }
        }

        self.publishes.confirm_buffer = confirms;
        self.resume_if_waiting_for(WaitReason::Confirms);
    }

    /// Handles the confirm of one message: sends its RECEIPT, counts it as dropped, or returns the
    /// error that closes the connection. `cause` says why the message was refused; `None` if it was
    /// accepted.
    fn on_confirm(
        &mut self,
        message: &UnconfirmedMessage,
        cause: Option<NackCause>,
    ) -> Result<(), StompError> {
        let text = match cause {
            Some(NackCause::Unavailable(group)) => {
                let queue = self.describe_queue(group);
                return Err(message_refused_error(format!("{queue} is unavailable")));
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
        if message.must_report_refusal {
            return Err(message_refused_error(text));
        }

        // The queue's length limit or its deletion was intended, so the refusal is only counted. An
        // ERROR would disconnect all users who share this connection.
        self.publishes.dropped_count += 1;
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
