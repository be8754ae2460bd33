//! An AMQP channel: assembles messages from frames, translates methods in order into requests to
//! the session, and translates the session's answers into reply methods. The *session* is the
//! broker's protocol-independent state for the client.
//!
//! ```text
//!  frames --> [assembly] --> method --> a request to the session; later frames wait for its answer
//!                 '--> message --> its queues, with a sequence number if confirms are on
//! ```
//!
//! A channel sees neither the socket nor other channels. A method that fails returns a
//! [`Exception`]; `connection.rs` decides whether that closes the channel or the connection.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use warren_codec::amqp091::content::BASIC_CLASS_ID;
use warren_codec::amqp091::frame::{Frame, Kind};
use warren_codec::amqp091::method::peek_method_id;
use warren_codec::amqp091::{Exception, Header, Method, ReplyCode, ShortStr, output, put_method};
use warren_directory::statistics::ClientGauges;
use warren_machines::client::ChannelId;
use warren_model::message::format::MessageHead;
use warren_model::name::QueueName;
use warren_model::output::Sink as _;
use warren_model::types::{peek_properties, with_reply_to};
use warren_proto::record::Outcome as Settlement;
use warren_session::session::consume::ConsumeOptions;
use warren_session::session::describe::ChannelInfo;
use warren_session::session::publish::Message;
use warren_session::session::replies::{missing_reply_consumer_refusal, wants_direct_reply};
use warren_session::session::{Confirm, Event, Refusal, Request, none_if_pending};

use self::client::ConnectionContext;
use self::consume::DirectReplyConsumer;
use self::waiting::PendingReply;

pub(crate) mod client;
mod consume;
mod topology;
mod waiting;

/// A content header that announces a larger body closes the connection, whatever the configuration
/// allows.
const BODY_SIZE_HARD_MAX: u64 = 512 << 20;
/// Memory that a body frame's payload takes up in addition to its bytes.
const BODY_PART_OVERHEAD_BYTES: usize = 64;
/// A slice of a read buffer that has to be kept is only shared if it has at least this many bytes.
/// A shorter one is copied, because a slice keeps the whole buffer in memory.
const ZERO_COPY_BYTES_MIN: usize = 64 << 10;

/// What the connection has to do after a frame was handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChannelAction {
    Continue,
    /// Both sides sent channel.close at the same time. Send channel.close-ok, and keep the channel
    /// until the client's channel.close-ok arrives.
    SendCloseOk,
    /// The client has sent channel.close. Send channel.close-ok, and remove the channel.
    SendCloseOkAndRemove,
    /// The client has answered the broker's channel.close. Remove the channel.
    Remove,
}

/// The arguments of basic.publish.
#[derive(Debug)]
struct PublishArguments {
    exchange: ShortStr,
    routing_key: ShortStr,
    mandatory: bool,
}

/// A message whose content header has arrived, and whose body is being received.
#[derive(Debug)]
struct PartialMessage {
    publish: PublishArguments,
    properties: Bytes,
    /// The payloads of the body frames that have arrived.
    body_parts: Vec<Bytes>,
    /// The number of body bytes that are still to come.
    missing_body_bytes: u64,
    /// The memory in bytes that the message takes up so far. While the message waits for its next
    /// frame, this amount is included in [`ConnectionContext::partial_message_bytes`].
    memory_bytes: usize,
}

/// The frame that a partly received message needs next.
#[derive(Debug)]
enum MessageAssembly {
    /// basic.publish was received, the content header is next.
    AwaitingHeader(PublishArguments),
    /// A body frame is next.
    AwaitingBody(PartialMessage),
}

/// The state of one AMQP channel.
#[derive(Debug, Default)]
pub(crate) struct Channel {
    id: ChannelId,
    /// The broker has sent channel.close and waits for channel.close-ok.
    is_closing: bool,
    /// The message that is being received, if there is one.
    assembly: Option<MessageAssembly>,
    /// Whether the exchange name, routing key and properties of the partly received message were
    /// copied out of the read buffer.
    has_released_read_buffer: bool,
    /// How to answer the request that the channel waits for.
    pending_reply: Option<PendingReply>,
    /// Frames that were received while the channel was waiting.
    pub(crate) buffered_frames: VecDeque<Frame>,
    /// The class id and method id of the method that is being handled or waited for. If that method
    /// fails, channel.close or connection.close reports them.
    current_method_id: (u16, u16),
    /// The prefetch limit of each consumer that starts later, set by basic.qos without `global`.
    consumer_prefetch: u16,
    /// Consumer ids by consumer tag.
    consumer_ids_by_tag: BTreeMap<ShortStr, u32>,
    /// The channel's consumer of direct replies.
    reply_consumer: Option<DirectReplyConsumer>,
    /// The queue that was declared last: an empty queue name stands for it.
    last_declared_queue: Option<QueueName>,
}

impl Channel {
    /// Handles channel.open.
    pub(crate) fn open(client: &mut ConnectionContext, number: u16) -> Result<Self, Exception> {
        let uses_confirms = false;
        let id = client.session.open_channel(number, uses_confirms)?;
        let consumer_prefetch = client.session.limits().default_prefetch;
        Ok(Self {
            id,
            consumer_prefetch,
            pending_reply: Some(PendingReply::Method(Method::ChannelOpenOk {})),
            ..Self::default()
        })
    }

    pub(crate) fn id(&self) -> ChannelId {
        self.id
    }

    /// Whether the broker has sent channel.close and waits for channel.close-ok.
    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing
    }

    /// Whether a new frame must be buffered for later, because the channel waits for an answer or
    /// has buffered earlier frames.
    pub(crate) fn must_buffer_frames(&self) -> bool {
        self.awaits_answer() || !self.buffered_frames.is_empty()
    }

    /// Whether the channel has buffered frames, and waits no longer.
    pub(crate) fn can_resume(&self) -> bool {
        !self.buffered_frames.is_empty() && !self.awaits_answer()
    }

    /// Whether the channel waits for an answer before it handles more frames.
    pub(crate) fn awaits_answer(&self) -> bool {
        self.pending_reply.is_some()
    }

    /// Buffers a frame until the channel can handle it.
    pub(crate) fn buffer_frame(&mut self, mut frame: Frame) {
        frame.payload = copy_if_small(frame.payload);
        self.buffered_frames.push_back(frame);
    }

    /// The next buffered frame; `None` while the channel still waits for an answer.
    pub(crate) fn peek_buffered_frame(&self) -> Option<Frame> {
        if self.awaits_answer() {
            return None;
        }
        self.buffered_frames.front().cloned()
    }

    /// Removes the frame that [`Channel::peek_buffered_frame`] has returned.
    pub(crate) fn pop_buffered_frame(&mut self) {
        self.buffered_frames.pop_front();
        if self.buffered_frames.is_empty() {
            self.buffered_frames = VecDeque::new();
        }
    }

    /// Copies the exchange name, routing key and properties of a partly received message out of the
    /// read buffer. Otherwise each of thousands of channels could keep a read buffer in memory.
    pub(crate) fn release_read_buffer(&mut self) {
        let address = match &mut self.assembly {
            None => return,
            Some(MessageAssembly::AwaitingHeader(address)) => address,
            Some(MessageAssembly::AwaitingBody(_)) if self.has_released_read_buffer => return,
            Some(MessageAssembly::AwaitingBody(message)) => {
                self.has_released_read_buffer = true;
                message.properties = copy_if_small(std::mem::take(&mut message.properties));
                &mut message.publish
            }
        };
        address.exchange = address.exchange.detach();
        address.routing_key = address.routing_key.detach();
    }

    /// Handles a frame after the broker has sent channel.close. All frames but channel.close and
    /// channel.close-ok are ignored.
    pub(crate) fn on_frame_while_closing(&mut self, frame: &Frame) -> ChannelAction {
        if frame.kind != Kind::Method {
            return ChannelAction::Continue;
        }
        match Method::decode(&frame.payload) {
            Ok(Method::ChannelCloseOk {}) => ChannelAction::Remove,
            Ok(Method::ChannelClose { .. }) => ChannelAction::SendCloseOk,
            _ => ChannelAction::Continue,
        }
    }

    /// Handles a frame on an open channel: a method, or the next part of a message.
    pub(crate) fn on_frame(
        &mut self,
        client: &mut ConnectionContext,
        frame: Frame,
    ) -> Result<ChannelAction, Exception> {
        let Some(assembly) = self.assembly.take() else {
            return self.on_method_frame(client, &frame);
        };

        let result = match (assembly, frame.kind) {
            (MessageAssembly::AwaitingHeader(address), Kind::Header) => {
                self.on_content_header(client, address, &frame.payload)
            }
            (MessageAssembly::AwaitingHeader(_), _) => Err(unexpected_frame(
                "expected content header for class 60, got non content header frame instead",
            )),
            (MessageAssembly::AwaitingBody(message), Kind::Body) => {
                self.on_body_frame(client, message, frame.payload)
            }
            (MessageAssembly::AwaitingBody(_), _) => Err(unexpected_frame(
                "expected content body, got non content body frame instead",
            )),
        };
        result.map_err(|fault| fault.caused_by_method(self.current_method_id))?;
        Ok(ChannelAction::Continue)
    }

    /// Decodes and handles a frame between messages, which must be a method.
    fn on_method_frame(
        &mut self,
        client: &mut ConnectionContext,
        frame: &Frame,
    ) -> Result<ChannelAction, Exception> {
        if frame.kind != Kind::Method {
            return Err(unexpected_frame(
                "expected method frame, got non method frame instead",
            ));
        }
        let method = Method::decode(&frame.payload).map_err(|error| {
            let method_id = peek_method_id(&frame.payload).unwrap_or_default();
            Exception::from(error).caused_by_method(method_id)
        })?;

        self.current_method_id = method.id();
        self.on_method(client, method)
            .map_err(|fault| fault.caused_by_method(self.current_method_id))
    }

    /// Handles the content header that follows basic.publish.
    fn on_content_header(
        &mut self,
        client: &mut ConnectionContext,
        publish: PublishArguments,
        payload: &Bytes,
    ) -> Result<(), Exception> {
        let header = Header::decode(payload)?;
        if header.class_id != BASIC_CLASS_ID {
            let text = format!(
                "expected content header for class 60, got one for class {} instead",
                header.class_id
            );
            return Err(unexpected_frame(text));
        }
        let size = header.body_size;
        if size > BODY_SIZE_HARD_MAX {
            let text =
                format!("content of {size} bytes exceeds the maximum of {BODY_SIZE_HARD_MAX}");
            return Err(Exception::new(ReplyCode::FrameError, text));
        }
        client.session.announce_message_size(size)?;

        self.has_released_read_buffer = false;
        let message = PartialMessage {
            publish,
            properties: header.properties,
            body_parts: std::mem::take(&mut client.body_parts_buffer),
            missing_body_bytes: size,
            memory_bytes: payload.len(),
        };
        self.publish_if_complete(client, message)
    }

    /// Adds the payload of a body frame to the message.
    fn on_body_frame(
        &mut self,
        client: &mut ConnectionContext,
        mut message: PartialMessage,
        part: Bytes,
    ) -> Result<(), Exception> {
        // The message is counted again, with its new cost, if it stays incomplete.
        client.partial_message_bytes = client
            .partial_message_bytes
            .saturating_sub(message.memory_bytes);

        let part_len = part.len() as u64;
        if part_len > message.missing_body_bytes {
            let excess = part_len - message.missing_body_bytes;
            let text = format!("content body exceeds the announced size by {excess} bytes");
            return Err(Exception::new(ReplyCode::FrameError, text));
        }
        message.missing_body_bytes -= part_len;
        message.memory_bytes += part.len() + BODY_PART_OVERHEAD_BYTES;

        if !part.is_empty() {
            // The message is published as soon as its last part arrives, so that part need not be
            // copied out of the read buffer.
            let is_last = message.missing_body_bytes == 0;
            let part = if is_last { part } else { copy_if_small(part) };
            message.body_parts.push(part);
        }
        self.publish_if_complete(client, message)
    }

    /// Publishes the message if its body is complete, otherwise waits for the next body frame.
    fn publish_if_complete(
        &mut self,
        client: &mut ConnectionContext,
        mut message: PartialMessage,
    ) -> Result<(), Exception> {
        if message.missing_body_bytes > 0 {
            client.partial_message_bytes += message.memory_bytes;
            self.assembly = Some(MessageAssembly::AwaitingBody(message));

            let max = client.session.limits().partial_message_bytes_max;
            if client.partial_message_bytes > max {
                let text = format!("unfinished messages hold more than {max} bytes");
                return Err(Exception::new(ReplyCode::ResourceError, text));
            }
            return Ok(());
        }

        let result = self.on_message_complete(
            client,
            &message.publish,
            message.properties,
            &message.body_parts,
        );
        // The next message reuses the vector.
        message.body_parts.clear();
        client.body_parts_buffer = message.body_parts;
        result
    }

    /// Handles one method from the client. It is either executed at once, or becomes a request to
    /// the session, for whose answer the channel then waits.
    fn on_method(
        &mut self,
        client: &mut ConnectionContext,
        method: Method,
    ) -> Result<ChannelAction, Exception> {
        match method {
            Method::BasicPublish {
                exchange,
                routing_key,
                mandatory,
                immediate,
            } => {
                if immediate {
                    return Err(not_implemented("immediate=true"));
                }
                self.assembly = Some(MessageAssembly::AwaitingHeader(PublishArguments {
                    exchange,
                    routing_key,
                    mandatory,
                }));
            }
            Method::BasicAck {
                delivery_tag,
                multiple,
            } => {
                self.settle(client, delivery_tag, multiple, Settlement::Ack)?;
            }
            Method::BasicNack {
                delivery_tag,
                multiple,
                requeue,
            } => {
                let outcome = if requeue {
                    Settlement::Release
                } else {
                    Settlement::Decline
                };
                self.settle(client, delivery_tag, multiple, outcome)?;
            }
            Method::BasicReject {
                delivery_tag,
                requeue,
            } => {
                let outcome = if requeue {
                    Settlement::Reject
                } else {
                    Settlement::Discard
                };
                let multiple = false;
                self.settle(client, delivery_tag, multiple, outcome)?;
            }
            Method::BasicRecover { requeue: false }
            | Method::BasicRecoverAsync { requeue: false } => {
                return Err(not_implemented("requeue=false"));
            }
            Method::BasicRecover { .. } => {
                let reply = PendingReply::Method(Method::BasicRecoverOk {});
                self.start_request(client, Request::Recover, reply);
            }
            Method::BasicRecoverAsync { .. } => {
                self.start_request(client, Request::Recover, PendingReply::None)
            }
            Method::BasicQos {
                prefetch_size,
                prefetch_count,
                global,
            } => {
                if prefetch_size != 0 {
                    let text = format!("prefetch_size!=0 ({prefetch_size})");
                    return Err(not_implemented(text));
                }
                if global && client.session.limits().allows_global_prefetch {
                    let reply = PendingReply::Method(Method::BasicQosOk {});
                    self.start_request(client, Request::SetChannelPrefetch(prefetch_count), reply);
                } else {
                    self.consumer_prefetch = prefetch_count;
                    client.send_method(self.id.number, &Method::BasicQosOk {});
                }
            }
            Method::BasicConsume {
                queue,
                consumer_tag,
                no_ack,
                exclusive,
                no_wait,
                arguments,
                ..
            } => {
                let consume = ConsumeOptions {
                    no_ack,
                    exclusive,
                    prefetch: self.consumer_prefetch,
                    arguments,
                    ..ConsumeOptions::default()
                };
                self.start_consumer(client, &queue, &consumer_tag, consume, no_wait)?;
            }
            Method::BasicCancel {
                consumer_tag,
                no_wait,
            } => self.cancel_consumer(client, &consumer_tag, no_wait),
            Method::BasicGet { queue, no_ack } => {
                let queue = &self.resolve_queue_name(&queue)?;
                self.start_request(
                    client,
                    Request::Get { queue, no_ack },
                    PendingReply::FromAnswer,
                );
            }
            Method::ConfirmSelect { no_wait } => {
                let reply =
                    PendingReply::method_unless_no_wait(no_wait, Method::ConfirmSelectOk {});
                self.start_request(client, Request::EnableConfirms, reply);
            }
            Method::ChannelFlow { active: true } => {
                client.send_method(self.id.number, &Method::ChannelFlowOk { active: true });
            }
            Method::ChannelFlow { active: false } => return Err(not_implemented("active=false")),
            Method::ChannelClose { .. } => return Ok(ChannelAction::SendCloseOkAndRemove),
            Method::ChannelOpen {} => {
                let text = "second 'channel.open' seen";
                return Err(Exception::new(ReplyCode::ChannelError, text));
            }
            Method::AccessRequest { .. } => {
                client.send_method(self.id.number, &Method::AccessRequestOk { ticket: 1 });
            }
            Method::TxSelect {} => {
                let reply = PendingReply::Method(Method::TxSelectOk {});
                self.start_request(client, Request::EnableTransactions, reply);
            }
            Method::TxCommit {} => {
                let reply = PendingReply::Method(Method::TxCommitOk {});
                self.start_request(client, Request::Commit, reply);
            }
            Method::TxRollback {} => {
                let reply = PendingReply::Method(Method::TxRollbackOk {});
                self.start_request(client, Request::RollBack, reply);
            }
            // The client's replies to the broker's basic.cancel and channel.flow need no action.
            Method::BasicCancelOk { .. } | Method::ChannelFlowOk { .. } => {}
            _ => self.on_topology_method(client, &method)?,
        }
        Ok(ChannelAction::Continue)
    }

    /// Resolves the queue name in a method: an empty name stands for the queue last declared on
    /// this channel.
    fn resolve_queue_name(&self, name: &str) -> Result<QueueName, Exception> {
        if !name.is_empty() {
            return Ok(QueueName::from(name));
        }
        self.last_declared_queue
            .clone()
            .ok_or_else(|| Exception::new(ReplyCode::NotFound, "no previously declared queue"))
    }

    /// Translates an event from the session, such as a delivery or a confirm, into frames for the
    /// client.
    #[inline]
    pub(crate) fn on_event(
        &mut self,
        client: &mut ConnectionContext,
        event: Event,
    ) -> Result<(), Exception> {
        match event {
            Event::Deliver(_, parcel) => self.deliver(client, parcel),
            Event::ConfirmsDue(_) => self.write_confirms(client),
            Event::RequestAnswered(_, result) => self.on_answer(client, result)?,
            Event::Returned(_, message) => self.return_to_publisher(client, &message),
            Event::ConsumerEnded(_, _, tag, error) => {
                self.on_consumer_ended(client, &tag, error)?;
            }
            // The other events concern link credit, which no consumer of this protocol has.
            _ => {}
        }
        Ok(())
    }

    /// Writes the confirms that have become due to the output.
    fn write_confirms(&self, client: &mut ConnectionContext) {
        client
            .session
            .take_confirms(self.id, &mut client.confirms_buffer);
        for confirm in client.confirms_buffer.drain(..) {
            let method = match confirm {
                Confirm::Ack { tag, multiple } => Method::BasicAck {
                    delivery_tag: tag,
                    multiple,
                },
                Confirm::Nack { tag, .. } => Method::BasicNack {
                    delivery_tag: tag,
                    multiple: false,
                    requeue: true,
                },
            };
            put_method(
                client.session.output_mut().buffer(),
                self.id.number,
                &method,
            );
        }
    }

    /// Releases everything that the channel has when it closes: its consumers end, its unsettled
    /// messages return to their queues, and an open transaction is rolled back.
    pub(crate) fn release_resources(&mut self, client: &mut ConnectionContext) {
        self.is_closing = true;
        self.pending_reply = None;
        if let Some(MessageAssembly::AwaitingBody(message)) = self.assembly.take() {
            client.partial_message_bytes = client
                .partial_message_bytes
                .saturating_sub(message.memory_bytes);
        }
        self.reply_consumer = None;
        self.consumer_ids_by_tag.clear();
        // Messages that the client has received return to their queues with a higher delivery
        // count, as when a RabbitMQ channel process ends.
        client.session.close_channel(self.id, Settlement::Abandon);
    }

    /// The channel's state, for listings.
    pub(crate) fn describe(&self) -> ChannelInfo {
        let mut consumers = self.consumer_ids_by_tag.len() as u64;
        if self.reply_consumer.is_some() {
            consumers += 1;
        }
        let gauges = ClientGauges {
            consumers,
            prefetch_count: self.consumer_prefetch.into(),
            ..ClientGauges::default()
        };
        ChannelInfo {
            number: self.id.number,
            gauges,
            ..ChannelInfo::default()
        }
    }
}

fn unexpected_frame(text: impl Into<String>) -> Exception {
    Exception::new(ReplyCode::UnexpectedFrame, text)
}

fn not_implemented(text: impl Into<String>) -> Exception {
    Exception::new(ReplyCode::NotImplemented, text)
}

/// Copies `bytes` if they are shorter than [`ZERO_COPY_BYTES_MIN`], so that they do not keep a
/// whole read buffer in memory.
fn copy_if_small(bytes: Bytes) -> Bytes {
    if bytes.len() < ZERO_COPY_BYTES_MIN {
        Bytes::copy_from_slice(&bytes)
    } else {
        bytes
    }
}

impl Channel {
    /// Publishes a completely received message. If its reply-to is `amq.rabbitmq.reply-to`, that is
    /// replaced with the name that routes direct replies to this channel.
    fn on_message_complete(
        &self,
        client: &mut ConnectionContext,
        address: &PublishArguments,
        mut properties: Bytes,
        body: &[Bytes],
    ) -> Result<(), Exception> {
        let summary = peek_properties(&properties)?;
        if wants_direct_reply(&summary) {
            let replies = self
                .reply_consumer
                .as_ref()
                .ok_or_else(missing_reply_consumer_refusal)?;
            properties = with_reply_to(&properties, &replies.reply_to_name)?;
        }
        let message = Message {
            exchange: address.exchange.as_str().into(),
            routing_key: address.routing_key.as_str().into(),
            head: MessageHead::from_properties(properties, summary).map_err(Refusal::from)?,
            body: body.into(),
            is_mandatory: address.mandatory,
            is_presettled: false,
        };
        self.publish(client, &message)
    }

    /// Hands a message to the session, and returns it to the client if it is mandatory and has no
    /// route. If the user's authorization backend must first decide on a permission, the message
    /// waits in [`ConnectionContext::suspended_publish`].
    #[inline]
    pub(crate) fn publish(
        &self,
        client: &mut ConnectionContext,
        message: &Message<'_>,
    ) -> Result<(), Exception> {
        let result = none_if_pending(client.session.publish(self.id, message, None));
        let outcome = result
            .map_err(|refusal| Exception::from(refusal).caused_by_method(self.current_method_id))?;
        let Some(is_routed) = outcome else {
            client.suspended_publish = Some((self.id.number, Box::new(message.to_owned_message())));
            return Ok(());
        };

        if !is_routed && message.is_mandatory {
            self.return_to_publisher(client, message);
        }
        Ok(())
    }

    /// Sends basic.return for a mandatory message that was not routed to any queue.
    fn return_to_publisher(&self, client: &mut ConnectionContext, message: &Message<'_>) {
        let body = if let [whole] = &*message.body {
            whole.clone()
        } else {
            message.body.concat().into()
        };
        output::put_return(
            client.session.output_mut(),
            self.id.number,
            ReplyCode::NoRoute.code(),
            ReplyCode::NoRoute.name().as_bytes(),
            message.exchange.as_bytes(),
            message.routing_key.as_bytes(),
            &message.head.properties,
            body,
            client.frame_max,
        );
    }
}
