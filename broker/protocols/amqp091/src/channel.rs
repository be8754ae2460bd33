//! An AMQP channel: assembles messages from frames, translates methods in order into requests to
//! the session, and its answers back.
//!
//! ```text
//!  frames --> [assembly] --> method --> a request to the session: later frames are held until its answer
//!                 '--> message --> routed and sent to its queues, with a sequence number if confirms are on
//! ```
//!
//! It sees neither the socket nor other channels. A method that fails returns a [`Fault`];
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
use self::consume::Replies;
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
/// Smaller slices of a read buffer are copied if they have to be kept, because a slice keeps the
/// whole buffer in memory.
const KEPT_SLICE_MIN: usize = 64 << 10;

/// What the connection has to do after a frame was handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Continue,
    /// Both sides sent channel.close at the same time. Send channel.close-ok, and keep the channel
    /// until the client's channel.close-ok arrives.
    AnswerClose,
    /// Remove the channel. `answer`: send channel.close-ok first.
    Close {
        answer: bool,
    },
}

/// The arguments of basic.publish.
#[derive(Debug)]
struct Address {
    exchange: ShortStr,
    routing_key: ShortStr,
    mandatory: bool,
}

/// A completely received message.
#[derive(Debug)]
struct Incoming {
    address: Address,
    properties: Bytes,
    /// The payloads of its body frames.
    parts: Vec<Bytes>,
}

/// A partly received message.
#[derive(Debug)]
enum Assembly {
    /// basic.publish was received, the content header is next.
    Header(Address),
    /// Body frames with `missing` more bytes are next. `cost` is this message's part of
    /// [`Client::unfinished_bytes`].
    Body {
        message: Incoming,
        missing: u64,
        cost: usize,
    },
}

/// The state of one AMQP channel.
#[derive(Debug, Default)]
pub(crate) struct Channel {
    id: ChannelId,
    /// The broker has sent channel.close and waits for channel.close-ok.
    is_closing: bool,
    assembly: Option<Assembly>,
    /// Whether the exchange name, routing key and properties of the partly received message were
    /// copied out of the read buffer.
    is_detached: bool,
    /// How to answer the request that the channel waits for.
    waiting: Option<Reply>,
    /// Frames that were received while the channel was waiting.
    pub(crate) held: VecDeque<Frame>,
    /// Class and method id of the method being handled or waited for, for channel.close or
    /// connection.close.
    method: (u16, u16),
    /// The prefetch limit of each consumer that starts later, set by basic.qos without `global`.
    prefetch: u16,
    /// Consumer ids by consumer tag.
    consumers: BTreeMap<ShortStr, u32>,
    /// The channel's consumer of direct replies.
    replies: Option<Replies>,
    /// The queue that was declared last: an empty queue name stands for it.
    last_queue: Option<QueueName>,
}

impl Channel {
    /// Handles channel.open.
    pub(crate) fn open(client: &mut Client, number: u16) -> Result<Self, Fault> {
        let id = client.session.open_channel(number, false)?;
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

    pub(crate) fn hold(&mut self, mut frame: Frame) {
        frame.payload = for_keeping(frame.payload);
        self.held.push_back(frame);
    }

    /// The next buffered frame; `None` while the channel still waits for an answer.
    pub(crate) fn next_held(&self) -> Option<Frame> {
        self.held.front().filter(|_| !self.is_waiting()).cloned()
    }

    /// Removes the frame that [`Channel::next_held`] has returned.
    pub(crate) fn remove_held(&mut self) {
        self.held.pop_front();
        if self.held.is_empty() {
            self.held = VecDeque::new();
        }
    }

    /// Copies the beginning of a partly received message out of the read buffer. Otherwise each of
    /// thousands of channels could keep a buffer in memory.
    pub(crate) fn release_read_buffer(&mut self) {
        let address = match &mut self.assembly {
            None => return,
            Some(Assembly::Header(address)) => address,
            Some(Assembly::Body { .. }) if self.is_detached => return,
            Some(Assembly::Body { message, .. }) => {
                self.is_detached = true;
                message.properties = for_keeping(std::mem::take(&mut message.properties));
                &mut message.address
            }
        };
        (address.exchange, address.routing_key) =
            (address.exchange.detach(), address.routing_key.detach());
    }

    pub(crate) fn on_frame_while_closing(&mut self, frame: &Frame) -> Step {
        if frame.kind != Kind::Method {
            return Step::Continue;
        }
        match Method::decode(&frame.payload) {
            Ok(Method::ChannelCloseOk {}) => Step::Close { answer: false },
            Ok(Method::ChannelClose { .. }) => Step::AnswerClose,
            _ => Step::Continue,
        }
    }

    pub(crate) fn on_frame(&mut self, client: &mut Client, frame: Frame) -> Result<Step, Fault> {
        let unexpected = |text: &str| Err(Fault::new(ReplyCode::UnexpectedFrame, text));
        match (self.assembly.take(), frame.kind) {
            (None, Kind::Method) => {
                let method = Method::decode(&frame.payload).map_err(|error| {
                    Fault::from(error).of(peek_id(&frame.payload).unwrap_or_default())
                })?;
                self.method = method.id();
                self.on_method(client, method)
                    .map_err(|fault| fault.of(self.method))
            }
            (None, _) => unexpected("expected method frame, got non method frame instead"),
            (Some(Assembly::Header(address)), Kind::Header) => self
                .on_header(client, address, &frame.payload)
                .map_err(|fault| fault.of(self.method)),
            (Some(Assembly::Header(_)), _) => unexpected(
                "expected content header for class 60, got non content header frame instead",
            )
            .map_err(|fault| fault.of(self.method)),
            (
                Some(Assembly::Body {
                    message,
                    missing,
                    cost,
                }),
                Kind::Body,
            ) => self
                .on_body(client, message, (missing, cost), frame.payload)
                .map_err(|fault| fault.of(self.method)),
            (Some(Assembly::Body { .. }), _) => {
                unexpected("expected content body, got non content body frame instead")
                    .map_err(|fault| fault.of(self.method))
            }
        }
    }

    fn on_header(
        &mut self,
        client: &mut Client,
        address: Address,
        payload: &Bytes,
    ) -> Result<Step, Fault> {
        let header = Header::decode(payload)?;
        if header.class != BASIC_CLASS {
            let text = format!(
                "expected content header for class 60, got one for class {} instead",
                header.class
            );
            return Err(Fault::new(ReplyCode::UnexpectedFrame, text));
        }
        let size = header.body_size;
        if size > BODY_SIZE_HARD_MAX {
            let text =
                format!("content of {size} bytes exceeds the maximum of {BODY_SIZE_HARD_MAX}");
            return Err(Fault::new(ReplyCode::FrameError, text));
        }
        client.session.announce(size)?;
        self.is_detached = false;
        let message = Incoming {
            address,
            properties: header.properties,
            parts: std::mem::take(&mut client.parts),
        };
        self.on_part(client, message, size, payload.len())
    }

    fn on_body(
        &mut self,
        client: &mut Client,
        mut message: Incoming,
        (missing, cost): (u64, usize),
        part: Bytes,
    ) -> Result<Step, Fault> {
        client.unfinished_bytes = client.unfinished_bytes.saturating_sub(cost);
        let Some(missing) = missing.checked_sub(part.len() as u64) else {
            let text = format!(
                "content body exceeds the announced size by {} bytes",
                part.len() as u64 - missing
            );
            return Err(Fault::new(ReplyCode::FrameError, text));
        };
        let cost = cost + part.len() + PART_COST;
        if !part.is_empty() {
            message
                .parts
                .push(if missing > 0 { for_keeping(part) } else { part });
        }
        self.on_part(client, message, missing, cost)
    }

    /// Publishes the message if its body is complete, otherwise waits for the next body frame.
    /// `missing` is the number of bytes still to come, `cost` the memory that the received parts
    /// take up.
    fn on_part(
        &mut self,
        client: &mut Client,
        mut message: Incoming,
        missing: u64,
        cost: usize,
    ) -> Result<Step, Fault> {
        if missing > 0 {
            client.unfinished_bytes += cost;
            self.assembly = Some(Assembly::Body {
                message,
                missing,
                cost,
            });
            if client.unfinished_bytes > client.session.limits().unfinished_bytes_max {
                let text = format!(
                    "unfinished messages hold more than {} bytes",
                    client.session.limits().unfinished_bytes_max
                );
                return Err(Fault::new(ReplyCode::ResourceError, text));
            }
            return Ok(Step::Continue);
        }
        let result = self.on_message(client, &message.address, message.properties, &message.parts);
        message.parts.clear();
        client.parts = message.parts;
        result.map(|()| Step::Continue)
    }

    fn on_method(&mut self, client: &mut Client, method: Method) -> Result<Step, Fault> {
        let not_implemented = |text: &str| Err(Fault::new(ReplyCode::NotImplemented, text));
        match method {
            Method::BasicPublish {
                immediate: true, ..
            } => return not_implemented("immediate=true"),
            Method::BasicPublish {
                exchange,
                routing_key,
                mandatory,
                ..
            } => {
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
                self.settle(client, delivery_tag, false, outcome)?;
            }
            Method::BasicRecover { requeue: false }
            | Method::BasicRecoverAsync { requeue: false } => {
                return not_implemented("requeue=false");
            }
            Method::BasicRecover { .. } => self.ask(
                client,
                Request::Recover,
                Reply::Method(Method::BasicRecoverOk {}),
            ),
            Method::BasicRecoverAsync { .. } => self.ask(client, Request::Recover, Reply::None),
            Method::BasicQos {
                prefetch_size: size @ 1..,
                ..
            } => {
                return not_implemented(&format!("prefetch_size!=0 ({size})"));
            }
            Method::BasicQos {
                prefetch_count,
                global: true,
                ..
            } if client.session.limits().global_prefetch => {
                self.ask(
                    client,
                    Request::SharePrefetch(prefetch_count),
                    Reply::Method(Method::BasicQosOk {}),
                );
            }
            Method::BasicQos { prefetch_count, .. } => {
                self.prefetch = prefetch_count;
                client.reply(self.id.number, &Method::BasicQosOk {});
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
                self.ask(
                    client,
                    Request::Get {
                        queue: &self.queue_name(&queue)?,
                        no_ack,
                    },
                    Reply::ByAnswer,
                );
            }
            Method::ConfirmSelect { no_wait } => {
                self.ask(
                    client,
                    Request::UseConfirms,
                    Reply::with(Method::ConfirmSelectOk {}, no_wait),
                );
            }
            Method::ChannelFlow { active: true } => {
                client.reply(self.id.number, &Method::ChannelFlowOk { active: true });
            }
            Method::ChannelFlow { active: false } => return not_implemented("active=false"),
            Method::ChannelClose { .. } => return Ok(Step::Close { answer: true }),
            Method::ChannelOpen {} => {
                return Err(Fault::new(
                    ReplyCode::ChannelError,
                    "second 'channel.open' seen",
                ));
            }
            Method::AccessRequest { .. } => {
                client.reply(self.id.number, &Method::AccessRequestOk { ticket: 1 });
            }
            Method::TxSelect {} => self.ask(
                client,
                Request::UseTransactions,
                Reply::Method(Method::TxSelectOk {}),
            ),
            Method::TxCommit {} => self.ask(
                client,
                Request::Commit,
                Reply::Method(Method::TxCommitOk {}),
            ),
            Method::TxRollback {} => self.ask(
                client,
                Request::RollBack,
                Reply::Method(Method::TxRollbackOk {}),
            ),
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

    /// Tells the client of an event for this channel.
    #[inline]
    pub(crate) fn on_event(&mut self, client: &mut Client, event: Event) -> Result<(), Fault> {
        match event {
            Event::Deliver(_, parcel) => self.deliver(client, parcel),
            Event::ConfirmsDue(_) => self.write_confirms(client),
            Event::Answered(_, result) => self.on_answer(client, result)?,
            Event::Returned(_, message) => self.return_to_publisher(client, &message),
            Event::ConsumerEnded(_, _, tag, error) => {
                self.on_consumer_ended(client, &tag, error)?
            }
            // No consumer of this protocol has link credit.
            _ => {}
        }
        Ok(())
    }

    /// Writes the confirms that have become due to the output.
    fn write_confirms(&self, client: &mut Client) {
        client.session.take_confirms(self.id, &mut client.confirms);
        for frame in client.confirms.drain(..) {
            let method = match frame {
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
        if let Some(Assembly::Body { cost, .. }) = self.assembly.take() {
            client.unfinished_bytes = client.unfinished_bytes.saturating_sub(cost);
        }
        self.replies = None;
        self.consumers.clear();
        // Messages that the client has received return to their queues with a higher delivery
        // count, as when a RabbitMQ channel process ends.
        client.session.close_channel(self.id, Settlement::Reject);
    }

    /// The channel's state, for listings.
    pub(crate) fn describe(&self) -> ChannelInfo {
        let consumers = self.consumers.len() as u64 + u64::from(self.replies.is_some());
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

/// Copies `bytes` if they are shorter than [`KEPT_SLICE_MIN`], so that they do not keep a whole
/// read buffer in memory.
fn for_keeping(bytes: Bytes) -> Bytes {
    if bytes.len() < KEPT_SLICE_MIN {
        Bytes::copy_from_slice(&bytes)
    } else {
        bytes
    }
}

impl Channel {
    /// Publishes a message. One that asks for a direct reply gets this channel's reply-to name.
    fn on_message(
        &self,
        client: &mut Client,
        address: &Address,
        mut properties: Bytes,
        body: &[Bytes],
    ) -> Result<(), Fault> {
        let summary = peek_properties(&properties)?;
        if wants_reply(&summary) {
            properties = with_reply_to(
                &properties,
                &self.replies.as_ref().ok_or_else(no_reply_consumer)?.name,
            )?;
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

    #[inline]
    pub(crate) fn publish(&self, client: &mut Client, message: &Message<'_>) -> Result<(), Fault> {
        match decided(client.session.publish(self.id, message, None)) {
            Ok(Some(false)) if message.is_mandatory => self.return_to_publisher(client, message),
            Ok(Some(_)) => {}
            Ok(None) => client.undecided = Some((self.id.number, Box::new(message.to_static()))),
            Err(refusal) => return Err(Fault::from(refusal).of(self.method)),
        }
        Ok(())
    }

    /// basic.return, for a mandatory message that was not routed to any queue.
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
