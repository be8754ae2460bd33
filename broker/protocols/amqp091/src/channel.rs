//! An AMQP channel: assembles messages from frames, translates methods in order into requests to
//! the session, and translates the session's answers into reply methods. The *session* is the
//! broker's protocol-independent state for the client.
//!
//! ```text
//!  frames --> [assembly] --> method --> a request to the session; later frames wait for its answer
//!                 '--> message --> its queues, with a sequence number if confirms are on
//! ```
//!
//! A channel sees neither the socket nor other channels. A method that fails returns a [`Fault`];
//! `connection.rs` decides whether that closes the channel or the connection.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use warren_codec::amqp091::content::BASIC_CLASS;
use warren_codec::amqp091::frame::{Frame, Kind};
use warren_codec::amqp091::method::peek_id;
use warren_codec::amqp091::{Fault, Header, Method, ReplyCode, ShortStr, output, put_method};
use warren_directory::statistics::ClientGauges;
use warren_machines::client::ChannelId;
use warren_model::message::format::Head;
use warren_model::name::QueueName;
use warren_model::output::Sink as _;
use warren_model::types::{peek_properties, with_reply_to};
use warren_proto::record::Outcome as Settlement;
use warren_session::session::consume::Consume;
use warren_session::session::describe::ChannelInfo;
use warren_session::session::publish::Message;
use warren_session::session::replies::{no_reply_consumer, wants_reply};
use warren_session::session::{Confirm, Event, Refusal, Request, decided};

use self::client::Client;
use self::consume::ReplyConsumer;
use self::waiting::Reply;

pub(crate) mod client;
mod consume;
mod topology;
mod waiting;

/// A content header that announces a larger body closes the connection, whatever the configuration
/// allows.
const BODY_SIZE_HARD_MAX: u64 = 512 << 20;
/// Memory that a body frame's payload takes up in addition to its bytes.
const PART_COST: usize = 64;
/// A slice of a read buffer that is shorter than this is copied if it has to be kept, because a
/// slice keeps the whole buffer in memory.
const KEPT_SLICE_MIN: usize = 64 << 10;

/// What the connection has to do after a frame was handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Continue,
    /// Both sides sent channel.close at the same time. Send channel.close-ok, and keep the channel
    /// until the client's channel.close-ok arrives.
    AnswerClose,
    /// The client has sent channel.close. Send channel.close-ok, and remove the channel.
    AnswerAndRemove,
    /// The client has answered the broker's channel.close. Remove the channel.
    Remove,
}

/// The arguments of basic.publish.
#[derive(Debug)]
struct Address {
    exchange: ShortStr,
    routing_key: ShortStr,
    mandatory: bool,
}

/// A message whose content header has arrived, and whose body is being received.
#[derive(Debug)]
struct PartialMessage {
    address: Address,
    properties: Bytes,
    /// The payloads of the body frames that have arrived.
    parts: Vec<Bytes>,
    /// The number of body bytes that are still to come.
    missing_len: u64,
    /// The memory in bytes that the message takes up so far. While the message waits for its next
    /// frame, this amount is included in [`Client::unfinished_bytes`].
    cost: usize,
}

/// The frame that a partly received message needs next.
#[derive(Debug)]
enum Assembly {
    /// basic.publish was received, the content header is next.
    Header(Address),
    /// A body frame is next.
    Body(PartialMessage),
}

/// The state of one AMQP channel.
#[derive(Debug, Default)]
pub(crate) struct Channel {
    id: ChannelId,
    /// The broker has sent channel.close and waits for channel.close-ok.
    is_closing: bool,
    /// The message that is being received, if there is one.
    assembly: Option<Assembly>,
    /// Whether the exchange name, routing key and properties of the partly received message were
    /// copied out of the read buffer.
    has_released_buffer: bool,
    /// How to answer the request that the channel waits for.
    waiting: Option<Reply>,
    /// Frames that were received while the channel was waiting.
    pub(crate) held: VecDeque<Frame>,
    /// The class id and method id of the method that is being handled or waited for. If that method
    /// fails, channel.close or connection.close reports them.
    method_id: (u16, u16),
    /// The prefetch limit of each consumer that starts later, set by basic.qos without `global`.
    prefetch: u16,
    /// Consumer ids by consumer tag.
    consumers: BTreeMap<ShortStr, u32>,
    /// The channel's consumer of direct replies.
    reply_consumer: Option<ReplyConsumer>,
    /// The queue that was declared last: an empty queue name stands for it.
    last_queue: Option<QueueName>,
}

impl Channel {
    /// Handles channel.open.
    pub(crate) fn open(client: &mut Client, number: u16) -> Result<Self, Fault> {
        let uses_confirms = false;
        let id = client.session.open_channel(number, uses_confirms)?;
        let prefetch = client.session.limits().default_prefetch;
        Ok(Self {
            id,
            prefetch,
            waiting: Some(Reply::Method(Method::ChannelOpenOk {})),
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
    pub(crate) fn must_hold_frames(&self) -> bool {
        self.is_waiting() || !self.held.is_empty()
    }

    /// Whether the channel has buffered frames, and waits no longer.
    pub(crate) fn can_resume(&self) -> bool {
        !self.held.is_empty() && !self.is_waiting()
    }

    /// Whether the channel waits for an answer before it handles more frames.
    pub(crate) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Buffers a frame until the channel can handle it.
    pub(crate) fn hold(&mut self, mut frame: Frame) {
        frame.payload = copy_if_small(frame.payload);
        self.held.push_back(frame);
    }

    /// The next buffered frame; `None` while the channel still waits for an answer.
    pub(crate) fn next_held(&self) -> Option<Frame> {
        if self.is_waiting() {
            return None;
        }
        self.held.front().cloned()
    }

    /// Removes the frame that [`Channel::next_held`] has returned.
    pub(crate) fn remove_held(&mut self) {
        self.held.pop_front();
        if self.held.is_empty() {
            self.held = VecDeque::new();
        }
    }

    /// Copies the exchange name, routing key and properties of a partly received message out of the
    /// read buffer. Otherwise each of thousands of channels could keep a read buffer in memory.
    pub(crate) fn release_read_buffer(&mut self) {
        let address = match &mut self.assembly {
            None => return,
            Some(Assembly::Header(address)) => address,
            Some(Assembly::Body(_)) if self.has_released_buffer => return,
            Some(Assembly::Body(message)) => {
                self.has_released_buffer = true;
                message.properties = copy_if_small(std::mem::take(&mut message.properties));
                &mut message.address
            }
        };
        address.exchange = address.exchange.detach();
        address.routing_key = address.routing_key.detach();
    }

    /// Handles a frame after the broker has sent channel.close. All frames but channel.close and
    /// channel.close-ok are ignored.
    pub(crate) fn on_frame_while_closing(&mut self, frame: &Frame) -> Step {
        if frame.kind != Kind::Method {
            return Step::Continue;
        }
        match Method::decode(&frame.payload) {
            Ok(Method::ChannelCloseOk {}) => Step::Remove,
            Ok(Method::ChannelClose { .. }) => Step::AnswerClose,
            _ => Step::Continue,
        }
    }

    /// Handles a frame on an open channel: a method, or the next part of a message.
    pub(crate) fn on_frame(&mut self, client: &mut Client, frame: Frame) -> Result<Step, Fault> {
        let Some(assembly) = self.assembly.take() else {
            return self.on_method_frame(client, &frame);
        };

        let result = match (assembly, frame.kind) {
            (Assembly::Header(address), Kind::Header) => {
                self.on_header(client, address, &frame.payload)
            }
            (Assembly::Header(_), _) => Err(unexpected_frame(
                "expected content header for class 60, got non content header frame instead",
            )),
            (Assembly::Body(message), Kind::Body) => self.on_body(client, message, frame.payload),
            (Assembly::Body(_), _) => Err(unexpected_frame(
                "expected content body, got non content body frame instead",
            )),
        };
        result.map_err(|fault| fault.of(self.method_id))?;
        Ok(Step::Continue)
    }

    /// Decodes and handles a frame between messages, which must be a method.
    fn on_method_frame(&mut self, client: &mut Client, frame: &Frame) -> Result<Step, Fault> {
        if frame.kind != Kind::Method {
            return Err(unexpected_frame(
                "expected method frame, got non method frame instead",
            ));
        }
        let method = Method::decode(&frame.payload).map_err(|error| {
            let method_id = peek_id(&frame.payload).unwrap_or_default();
            Fault::from(error).of(method_id)
        })?;

        self.method_id = method.id();
        self.on_method(client, method)
            .map_err(|fault| fault.of(self.method_id))
    }

    /// Handles the content header that follows basic.publish.
    fn on_header(
        &mut self,
        client: &mut Client,
        address: Address,
        payload: &Bytes,
    ) -> Result<(), Fault> {
        let header = Header::decode(payload)?;
        if header.class != BASIC_CLASS {
            let text = format!(
                "expected content header for class 60, got one for class {} instead",
                header.class
            );
            return Err(unexpected_frame(text));
        }
        let size = header.body_size;
        if size > BODY_SIZE_HARD_MAX {
            let text =
                format!("content of {size} bytes exceeds the maximum of {BODY_SIZE_HARD_MAX}");
            return Err(Fault::new(ReplyCode::FrameError, text));
        }
        client.session.announce(size)?;

        self.has_released_buffer = false;
        let message = PartialMessage {
            address,
            properties: header.properties,
            parts: std::mem::take(&mut client.parts),
            missing_len: size,
            cost: payload.len(),
        };
        self.publish_if_complete(client, message)
    }

    /// Adds the payload of a body frame to the message.
    fn on_body(
        &mut self,
        client: &mut Client,
        mut message: PartialMessage,
        part: Bytes,
    ) -> Result<(), Fault> {
        // The message is counted again, with its new cost, if it stays incomplete.
        client.unfinished_bytes = client.unfinished_bytes.saturating_sub(message.cost);

        let part_len = part.len() as u64;
        if part_len > message.missing_len {
            let excess = part_len - message.missing_len;
            let text = format!("content body exceeds the announced size by {excess} bytes");
            return Err(Fault::new(ReplyCode::FrameError, text));
        }
        message.missing_len -= part_len;
        message.cost += part.len() + PART_COST;

        if !part.is_empty() {
            // The message is published as soon as its last part arrives, so that part need not be
            // copied out of the read buffer.
            let is_last = message.missing_len == 0;
            let part = if is_last { part } else { copy_if_small(part) };
            message.parts.push(part);
        }
        self.publish_if_complete(client, message)
    }

    /// Publishes the message if its body is complete, otherwise waits for the next body frame.
    fn publish_if_complete(
        &mut self,
        client: &mut Client,
        mut message: PartialMessage,
    ) -> Result<(), Fault> {
        if message.missing_len > 0 {
            client.unfinished_bytes += message.cost;
            self.assembly = Some(Assembly::Body(message));

            let max = client.session.limits().unfinished_bytes_max;
            if client.unfinished_bytes > max {
                let text = format!("unfinished messages hold more than {max} bytes");
                return Err(Fault::new(ReplyCode::ResourceError, text));
            }
            return Ok(());
        }

        let result = self.on_message(client, &message.address, message.properties, &message.parts);
        // The next message reuses the vector.
        message.parts.clear();
        client.parts = message.parts;
        result
    }

    /// Handles one method from the client. It is either executed at once, or becomes a request to
    /// the session, for whose answer the channel then waits.
    fn on_method(&mut self, client: &mut Client, method: Method) -> Result<Step, Fault> {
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
                self.assembly = Some(Assembly::Header(Address {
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
                let reply = Reply::Method(Method::BasicRecoverOk {});
                self.ask(client, Request::Recover, reply);
            }
            Method::BasicRecoverAsync { .. } => self.ask(client, Request::Recover, Reply::None),
            Method::BasicQos {
                prefetch_size,
                prefetch_count,
                global,
            } => {
                if prefetch_size != 0 {
                    let text = format!("prefetch_size!=0 ({prefetch_size})");
                    return Err(not_implemented(text));
                }
                if global && client.session.limits().global_prefetch {
                    let reply = Reply::Method(Method::BasicQosOk {});
                    self.ask(client, Request::SharePrefetch(prefetch_count), reply);
                } else {
                    self.prefetch = prefetch_count;
                    client.reply(self.id.number, &Method::BasicQosOk {});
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
                let consume = Consume {
                    no_ack,
                    exclusive,
                    prefetch: self.prefetch,
                    arguments,
                    ..Consume::default()
                };
                self.consume(client, &queue, &consumer_tag, consume, no_wait)?;
            }
            Method::BasicCancel {
                consumer_tag,
                no_wait,
            } => self.cancel(client, &consumer_tag, no_wait),
            Method::BasicGet { queue, no_ack } => {
                let queue = &self.queue_name(&queue)?;
                self.ask(client, Request::Get { queue, no_ack }, Reply::ByAnswer);
            }
            Method::ConfirmSelect { no_wait } => {
                let reply = Reply::method_unless(no_wait, Method::ConfirmSelectOk {});
                self.ask(client, Request::UseConfirms, reply);
            }
            Method::ChannelFlow { active: true } => {
                client.reply(self.id.number, &Method::ChannelFlowOk { active: true });
            }
            Method::ChannelFlow { active: false } => return Err(not_implemented("active=false")),
            Method::ChannelClose { .. } => return Ok(Step::AnswerAndRemove),
            Method::ChannelOpen {} => {
                let text = "second 'channel.open' seen";
                return Err(Fault::new(ReplyCode::ChannelError, text));
            }
            Method::AccessRequest { .. } => {
                client.reply(self.id.number, &Method::AccessRequestOk { ticket: 1 });
            }
            Method::TxSelect {} => {
                let reply = Reply::Method(Method::TxSelectOk {});
                self.ask(client, Request::UseTransactions, reply);
            }
            Method::TxCommit {} => {
                let reply = Reply::Method(Method::TxCommitOk {});
                self.ask(client, Request::Commit, reply);
            }
            Method::TxRollback {} => {
                let reply = Reply::Method(Method::TxRollbackOk {});
                self.ask(client, Request::RollBack, reply);
            }
            // The client's replies to the broker's basic.cancel and channel.flow need no action.
            Method::BasicCancelOk { .. } | Method::ChannelFlowOk { .. } => {}
            _ => self.on_topology(client, &method)?,
        }
        Ok(Step::Continue)
    }

    /// Resolves the queue name in a method: an empty name stands for the queue last declared on
    /// this channel.
    fn queue_name(&self, name: &str) -> Result<QueueName, Fault> {
        if !name.is_empty() {
            return Ok(QueueName::from(name));
        }
        self.last_queue
            .clone()
            .ok_or_else(|| Fault::new(ReplyCode::NotFound, "no previously declared queue"))
    }

    /// Translates an event from the session, such as a delivery or a confirm, into frames for the
    /// client.
    #[inline]
    pub(crate) fn on_event(&mut self, client: &mut Client, event: Event) -> Result<(), Fault> {
        match event {
            Event::Deliver(_, parcel) => self.deliver(client, parcel),
            Event::ConfirmsDue(_) => self.write_confirms(client),
            Event::Answered(_, result) => self.on_answer(client, result)?,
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
    fn write_confirms(&self, client: &mut Client) {
        client.session.take_confirms(self.id, &mut client.confirms);
        for confirm in client.confirms.drain(..) {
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
    pub(crate) fn release(&mut self, client: &mut Client) {
        self.is_closing = true;
        self.waiting = None;
        if let Some(Assembly::Body(message)) = self.assembly.take() {
            client.unfinished_bytes = client.unfinished_bytes.saturating_sub(message.cost);
        }
        self.reply_consumer = None;
        self.consumers.clear();
        // Messages that the client has received return to their queues with a higher delivery
        // count, as when a RabbitMQ channel process ends.
        client.session.close_channel(self.id, Settlement::Reject);
    }

    /// The channel's state, for listings.
    pub(crate) fn describe(&self) -> ChannelInfo {
        let mut consumers = self.consumers.len() as u64;
        if self.reply_consumer.is_some() {
            consumers += 1;
        }
        let gauges = ClientGauges {
            consumers,
            prefetch_count: self.prefetch.into(),
            ..ClientGauges::default()
        };
        ChannelInfo {
            number: self.id.number,
            gauges,
            ..ChannelInfo::default()
        }
    }
}

fn unexpected_frame(text: impl Into<String>) -> Fault {
    Fault::new(ReplyCode::UnexpectedFrame, text)
}

fn not_implemented(text: impl Into<String>) -> Fault {
    Fault::new(ReplyCode::NotImplemented, text)
}

/// Copies `bytes` if they are shorter than [`KEPT_SLICE_MIN`], so that they do not keep a whole
/// read buffer in memory.
fn copy_if_small(bytes: Bytes) -> Bytes {
    if bytes.len() < KEPT_SLICE_MIN {
        Bytes::copy_from_slice(&bytes)
    } else {
        bytes
    }
}

impl Channel {
    /// Publishes a completely received message. If its reply-to is `amq.rabbitmq.reply-to`, that is
    /// replaced with the name that routes direct replies to this channel.
    fn on_message(
        &self,
        client: &mut Client,
        address: &Address,
        mut properties: Bytes,
        body: &[Bytes],
    ) -> Result<(), Fault> {
        let summary = peek_properties(&properties)?;
        if wants_reply(&summary) {
            let replies = self.reply_consumer.as_ref().ok_or_else(no_reply_consumer)?;
            properties = with_reply_to(&properties, &replies.name)?;
        }
        let message = Message {
            exchange: address.exchange.as_str().into(),
            routing_key: address.routing_key.as_str().into(),
            head: Head::from_properties(properties, summary).map_err(Refusal::from)?,
            body: body.into(),
            is_mandatory: address.mandatory,
            is_settled: false,
        };
        self.publish(client, &message)
    }

    /// Hands a message to the session, and returns it to the client if it is mandatory and has no
    /// route. If the user's authorization backend must first decide on a permission, the message
    /// waits in [`Client::undecided`].
    #[inline]
    pub(crate) fn publish(&self, client: &mut Client, message: &Message<'_>) -> Result<(), Fault> {
        let result = decided(client.session.publish(self.id, message, None));
        let outcome = result.map_err(|refusal| Fault::from(refusal).of(self.method_id))?;
        let Some(is_routed) = outcome else {
            client.undecided = Some((self.id.number, Box::new(message.to_static())));
            return Ok(());
        };

        if !is_routed && message.is_mandatory {
            self.return_to_publisher(client, message);
        }
        Ok(())
    }

    /// Sends basic.return for a mandatory message that was not routed to any queue.
    fn return_to_publisher(&self, client: &mut Client, message: &Message<'_>) {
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
