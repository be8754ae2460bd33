//! An AMQP channel: assembles messages from frames, translates methods in order into requests to the session, and its
//! answers back. It implements only what no other protocol has: transactions and the channel-wide prefetch limit.
//!
//! ```text
//!  frames --> [assembly] --> method --> answered at once
//!                 |             '-----> waits for a queue or the metadata: later frames are held
//!                 '--> message --> routed and sent to its queues, with a sequence number if confirms are on
//! ```
//!
//! It sees neither the socket nor other channels. A method that fails returns a [`Fault`]; `connection.rs` decides
//! whether that closes the channel or the connection.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use warren_codec::amqp091::content::BASIC_CLASS;
use warren_codec::amqp091::frame::{Frame, Kind};
use warren_codec::amqp091::method::peek_id;
use warren_codec::amqp091::{Fault, Header, Method, ReplyCode, ShortStr};
use warren_core::name::QueueName;
use warren_core::queue::client::ChannelId;
use warren_proto::record::{NumberRange, Outcome as Settlement};

use self::client::Client;
use self::direct_reply::Replies;
use self::transaction::Transaction;
use self::waiting::{Reply, Waiting};
use self::window::ChannelPrefetch;
use warren_runtime::session::describe::ChannelInfo;
use warren_runtime::session::{Confirm, Ledger, PublishOutcome};
use warren_runtime::statistics::ClientGauges;

pub(crate) mod client;
mod consume;
mod direct_reply;
mod prefetch;
mod publish;
mod topology;
mod transaction;
mod waiting;
mod window;

/// A content header that announces a larger body closes the connection, whatever the configuration allows.
const BODY_SIZE_HARD_MAX: u64 = 512 << 20;
/// Memory that a body frame's payload takes up in addition to its bytes.
const PART_COST: usize = 64;
/// Smaller slices of a read buffer are copied if they have to be kept, because a slice keeps the whole buffer in memory.
const KEPT_SLICE_MIN: usize = 64 << 10;

/// What the connection has to do after a frame was handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Continue,
    /// Both sides sent channel.close at the same time. Send channel.close-ok, and keep the channel until the client's
    /// channel.close-ok arrives.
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
struct Message {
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
    /// Body frames with `missing` more bytes are next. `cost` is this message's part of [`Client::unfinished_bytes`].
    Body { message: Message, missing: u64, cost: usize },
}

/// The state of one AMQP channel.
#[derive(Debug)]
pub(crate) struct Channel {
    id: ChannelId,
    /// The broker has sent channel.close and waits for channel.close-ok.
    is_closing: bool,
    assembly: Option<Assembly>,
    /// Whether the exchange name, routing key and properties of the partly received message were copied out of the read
    /// buffer.
    is_detached: bool,
    waiting: Option<Waiting>,
    /// Frames that were received while the channel was waiting.
    held: VecDeque<Frame>,
    /// The last published message is too large to send to all its queues at once, and some have not got it yet.
    has_deferred_publish: bool,
    /// Class and method id of the method being handled or waited for, for channel.close or connection.close.
    method: (u16, u16),
    /// The open transaction; `None` unless the channel is in transaction mode.
    transaction: Option<Box<Transaction>>,
    /// Whether the channel is listed in [`Client::channels_with_confirms`], to write confirms at the end of the turn.
    has_confirms: bool,
    /// A reusable buffer for the confirms that are about to be written.
    confirm_frames: Vec<Confirm>,
    /// The prefetch limit of each consumer that starts later, set by basic.qos without `global`.
    prefetch: u16,
    /// The prefetch limit of all consumers together, set by basic.qos with `global`.
    window: ChannelPrefetch,
    /// Whether the channel is listed in [`Client::channels_to_rebalance`], to divide its prefetch limit again at the
    /// end of the turn.
    is_rebalancing: bool,
    /// Consumer ids by consumer tag.
    consumers: BTreeMap<ShortStr, u32>,
    /// The channel's consumer of direct replies.
    replies: Option<Replies>,
    /// The queue that was declared last: an empty queue name stands for it.
    last_queue: Option<QueueName>,
    ledger: Ledger,
}

impl Channel {
    /// Handles channel.open.
    pub(crate) fn open(client: &mut Client, number: u16) -> Result<Self, Fault> {
        let (ledger, progress) = client.session.open_channel(number)?;
        let mut channel = Self {
            id: ledger.channel(),
            is_closing: false,
            assembly: None,
            is_detached: false,
            waiting: None,
            held: VecDeque::new(),
            has_deferred_publish: false,
            method: (0, 0),
            transaction: None,
            has_confirms: false,
            confirm_frames: Vec::new(),
            prefetch: client.session.limits().default_prefetch,
            window: ChannelPrefetch::default(),
            is_rebalancing: false,
            consumers: BTreeMap::new(),
            replies: None,
            last_queue: None,
            ledger,
        };
        channel.proceed(client, progress, Reply::Method(Method::ChannelOpenOk {}));
        Ok(channel)
    }

    pub(crate) fn id(&self) -> ChannelId {
        self.id
    }

    /// Whether the broker has sent channel.close and waits for channel.close-ok.
    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing
    }

    /// Whether a new frame must be buffered for later, because the channel waits for an answer or has buffered earlier
    /// frames.
    pub(crate) fn must_hold_frames(&self) -> bool {
        self.is_waiting() || !self.held.is_empty()
    }

    /// Whether the channel has buffered frames, and waits no longer.
    pub(crate) fn can_resume(&self) -> bool {
        !self.held.is_empty() && !self.is_waiting()
    }

    /// Whether the channel waits for an answer before it handles more frames.
    pub(crate) fn is_waiting(&self) -> bool {
        self.waiting.is_some() || self.has_deferred_publish || self.is_committing()
    }

    /// Records that the channel's last published message has been sent to all its queues.
    pub(crate) fn on_deferred_sent(&mut self) {
        self.has_deferred_publish = false;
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

    /// Copies the beginning of a partly received message out of the read buffer. Otherwise each of thousands of channels
    /// could keep a buffer in memory.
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
        (address.exchange, address.routing_key) = (address.exchange.detach(), address.routing_key.detach());
    }

    /// Ends the channel, and returns the frames that it still holds.
    pub(crate) fn into_held(self, client: &mut Client) -> VecDeque<Frame> {
        client.session.drop_channel(self.ledger);
        self.held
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
                let method = Method::decode(&frame.payload)
                    .map_err(|error| Fault::from(error).of(peek_id(&frame.payload).unwrap_or_default()))?;
                self.method = method.id();
                self.on_method(client, method).map_err(|fault| fault.of(self.method))
            }
            (None, _) => unexpected("expected method frame, got non method frame instead"),
            (Some(Assembly::Header(address)), Kind::Header) => {
                self.on_header(client, address, &frame.payload).map_err(|fault| fault.of(self.method))
            }
            (Some(Assembly::Header(_)), _) => {
                unexpected("expected content header for class 60, got non content header frame instead")
                    .map_err(|fault| fault.of(self.method))
            }
            (Some(Assembly::Body { message, missing, cost }), Kind::Body) => {
                self.on_body(client, message, (missing, cost), frame.payload).map_err(|fault| fault.of(self.method))
            }
            (Some(Assembly::Body { .. }), _) => unexpected("expected content body, got non content body frame instead")
                .map_err(|fault| fault.of(self.method)),
        }
    }

    fn on_header(&mut self, client: &mut Client, address: Address, payload: &Bytes) -> Result<Step, Fault> {
        let header = Header::decode(payload)?;
        if header.class != BASIC_CLASS {
            let text = format!("expected content header for class 60, got one for class {} instead", header.class);
            return Err(Fault::new(ReplyCode::UnexpectedFrame, text));
        }
        let size = header.body_size;
        if size > BODY_SIZE_HARD_MAX {
            let text = format!("content of {size} bytes exceeds the maximum of {BODY_SIZE_HARD_MAX}");
            return Err(Fault::new(ReplyCode::FrameError, text));
        }
        client.session.check_body_size(size)?;
        self.is_detached = false;
        client.session.announce(size);
        let message = Message { address, properties: header.properties, parts: std::mem::take(&mut client.parts) };
        self.on_part(client, message, size, payload.len())
    }

    fn on_body(
        &mut self,
        client: &mut Client,
        mut message: Message,
        (missing, cost): (u64, usize),
        part: Bytes,
    ) -> Result<Step, Fault> {
        client.unfinished_bytes = client.unfinished_bytes.saturating_sub(cost);
        let Some(missing) = missing.checked_sub(part.len() as u64) else {
            let text = format!("content body exceeds the announced size by {} bytes", part.len() as u64 - missing);
            return Err(Fault::new(ReplyCode::FrameError, text));
        };
        let cost = cost + part.len() + PART_COST;
        if !part.is_empty() {
            message.parts.push(if missing > 0 { for_keeping(part) } else { part });
        }
        self.on_part(client, message, missing, cost)
    }

    /// Publishes the message if its body is complete, otherwise waits for the next body frame. `missing` is the number
    /// of bytes still to come, `cost` the memory that the received parts take up.
    fn on_part(&mut self, client: &mut Client, mut message: Message, missing: u64, cost: usize) -> Result<Step, Fault> {
        if missing > 0 {
            client.unfinished_bytes += cost;
            self.assembly = Some(Assembly::Body { message, missing, cost });
            if client.unfinished_bytes > client.session.limits().unfinished_bytes_max {
                let text = format!(
                    "unfinished messages hold more than {} bytes",
                    client.session.limits().unfinished_bytes_max
                );
                return Err(Fault::new(ReplyCode::ResourceError, text));
            }
            return Ok(Step::Continue);
        }
        let result = self.publish(client, &mut message);
        client.parts = message.parts;
        client.parts.clear();
        result.map(|()| Step::Continue)
    }

    fn on_method(&mut self, client: &mut Client, method: Method) -> Result<Step, Fault> {
        let not_implemented = |text: &str| Err(Fault::new(ReplyCode::NotImplemented, text));
        match method {
            Method::BasicPublish { immediate: true, .. } => return not_implemented("immediate=true"),
            Method::BasicPublish { exchange, routing_key, mandatory, .. } => {
                self.assembly = Some(Assembly::Header(Address { exchange, routing_key, mandatory }));
            }
            Method::BasicAck { delivery_tag, multiple } => {
                self.settle(client, delivery_tag, multiple, Settlement::Ack)?;
            }
            Method::BasicNack { delivery_tag, multiple, requeue } => {
                let outcome = if requeue { Settlement::Release } else { Settlement::Decline };
                self.settle(client, delivery_tag, multiple, outcome)?;
            }
            Method::BasicReject { delivery_tag, requeue } => {
                let outcome = if requeue { Settlement::Reject } else { Settlement::Discard };
                self.settle(client, delivery_tag, false, outcome)?;
            }
            Method::BasicRecover { requeue: false } | Method::BasicRecoverAsync { requeue: false } => {
                return not_implemented("requeue=false");
            }
            Method::BasicRecover { .. } => {
                self.recover(client)?;
                client.reply(self.id.number, &Method::BasicRecoverOk {});
            }
            Method::BasicRecoverAsync { .. } => self.recover(client)?,
            Method::BasicQos { prefetch_size, prefetch_count, global } => {
                if prefetch_size != 0 {
                    return not_implemented(&format!("prefetch_size!=0 ({prefetch_size})"));
                }
                self.set_prefetch(client, prefetch_count, global);
            }
            Method::BasicConsume { queue, consumer_tag, no_ack, exclusive, no_wait, arguments, .. } => {
                let consume = consume::Consume { queue, consumer_tag, no_ack, exclusive, no_wait, arguments };
                self.consume(client, consume)?;
            }
            Method::BasicCancel { consumer_tag, no_wait } => self.cancel(client, &consumer_tag, no_wait),
            Method::BasicGet { queue, no_ack } => self.get(client, &queue, no_ack)?,
            Method::ConfirmSelect { no_wait } => {
                if self.transaction.is_some() {
                    let text = "cannot switch from tx to confirm mode";
                    return Err(Fault::new(ReplyCode::PreconditionFailed, text));
                }
                self.ledger.enable_confirms();
                if !no_wait {
                    client.reply(self.id.number, &Method::ConfirmSelectOk {});
                }
            }
            Method::ChannelFlow { active: true } => {
                client.reply(self.id.number, &Method::ChannelFlowOk { active: true });
            }
            Method::ChannelFlow { active: false } => return not_implemented("active=false"),
            Method::ChannelClose { .. } => return Ok(Step::Close { answer: true }),
            Method::ChannelOpen {} => {
                return Err(Fault::new(ReplyCode::ChannelError, "second 'channel.open' seen"));
            }
            Method::AccessRequest { .. } => {
                client.reply(self.id.number, &Method::AccessRequestOk { ticket: 1 });
            }
            Method::TxSelect {} => self.select_transaction(client)?,
            Method::TxCommit {} => self.commit(client)?,
            Method::TxRollback {} => self.roll_back(client)?,
            // The client's replies to the broker's basic.cancel and channel.flow need no action.
            Method::BasicCancelOk { .. } | Method::ChannelFlowOk { .. } => {}
            Method::ExchangeDeclare { .. }
            | Method::ExchangeDelete { .. }
            | Method::ExchangeBind { .. }
            | Method::ExchangeUnbind { .. }
            | Method::QueueDeclare { .. }
            | Method::QueueBind { .. }
            | Method::QueuePurge { .. }
            | Method::QueueDelete { .. }
            | Method::QueueUnbind { .. } => self.on_topology(client, method)?,
            _ => return Err(Fault::new(ReplyCode::CommandInvalid, "unimplemented method")),
        }
        Ok(Step::Continue)
    }

    /// Resolves the queue name in a method: an empty name stands for the queue last declared on this channel.
    fn queue_name(&self, name: &str) -> Result<QueueName, Fault> {
        if !name.is_empty() {
            return Ok(QueueName::from(name));
        }
        self.last_queue.clone().ok_or_else(|| Fault::new(ReplyCode::NotFound, "no previously declared queue"))
    }

    /// Handles one queue's acceptance or refusal of the publishes with these sequence numbers.
    pub(crate) fn on_publish_outcome(&mut self, client: &mut Client, range: NumberRange, outcome: PublishOutcome) {
        if let Some(transaction) = &mut self.transaction {
            if outcome == PublishOutcome::Lost {
                transaction.lost(range);
            }
            return transaction.answered(range, !matches!(outcome, PublishOutcome::Refused(_)));
        }
        self.ledger.on_publish_outcome(range, outcome);
        self.schedule_confirms(client);
    }

    fn schedule_confirms(&mut self, client: &mut Client) {
        if !self.has_confirms && self.ledger.has_confirms() {
            self.has_confirms = true;
            client.channels_with_confirms.push(self.id.number);
        }
    }

    /// Writes the confirms that have become due to the output.
    pub(crate) fn write_confirms(&mut self, client: &mut Client) {
        self.has_confirms = false;
        self.ledger.take_confirms(&mut client.session, &mut self.confirm_frames);
        for frame in self.confirm_frames.drain(..) {
            let method = match frame {
                Confirm::Ack { tag, multiple } => Method::BasicAck { delivery_tag: tag, multiple },
                Confirm::Nack { tag, .. } => Method::BasicNack { delivery_tag: tag, multiple: false, requeue: true },
            };
            client.reply(self.id.number, &method);
        }
    }

    /// Releases everything that the channel has when it closes: its consumers end, its unsettled messages return to
    /// their queues, and an open transaction is rolled back.
    pub(crate) fn release(&mut self, client: &mut Client) {
        self.is_closing = true;
        self.waiting = None;
        if let Some(Assembly::Body { cost, .. }) = self.assembly.take() {
            client.unfinished_bytes = client.unfinished_bytes.saturating_sub(cost);
        }
        self.replies = None;
        // Messages whose settlement was not committed are unsettled again.
        self.abort_transaction(client);
        self.window = ChannelPrefetch::default();
        // Messages that the client has received return to their queues with a higher delivery count, as when a RabbitMQ
        // channel process ends.
        let consumers = std::mem::take(&mut self.consumers).into_values();
        self.ledger.close(&mut client.session, consumers, Settlement::Reject);
    }

    /// Reports the channel's counters and gauges, for the node's statistics.
    pub(crate) fn report(&mut self, client: &mut Client) {
        self.ledger.report(&mut client.session, self.describe().gauges);
    }

    /// The channel's state, for listings.
    pub(crate) fn describe(&self) -> ChannelInfo {
        let (messages_uncommitted, acks_uncommitted) = self.transaction.as_deref().map_or((0, 0), Transaction::len);
        let gauges = ClientGauges {
            messages_uncommitted,
            acks_uncommitted,
            prefetch_count: self.prefetch.into(),
            global_prefetch_count: self.window.limit().into(),
            ..self.ledger.gauges(self.consumers.len() + usize::from(self.replies.is_some()))
        };
        let (confirm, transactional) = (self.ledger.is_confirming(), self.transaction.is_some());
        ChannelInfo { number: self.id.number, gauges, confirm, transactional, ..ChannelInfo::default() }
    }
}

/// Copies `bytes` if they are shorter than [`KEPT_SLICE_MIN`], so that they do not keep a whole read buffer in memory.
fn for_keeping(bytes: Bytes) -> Bytes {
    if bytes.len() < KEPT_SLICE_MIN { Bytes::copy_from_slice(&bytes) } else { bytes }
}
