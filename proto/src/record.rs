//! The compact binary encodings of the message path: the commands that a session sends to a queue,
//! which are also what the queue's log holds, and the events that a queue sends back to a session.
//! All integers are little-endian.
//!
//! ```text
//! log entry of a queue = batch*
//! batch             = node:u64 incarnation:u64 id:u64 first_seq:u64 count:u32 len:u32
//!                     speculation:u64 command*                  the commands have len bytes
//! speculation       = 0, or else 4 * term + 2 * is_resent + 1
//! command           = kind:u8 len:u32 payload                   the payload has len bytes
//! publish payload   = format:u8 flags:u8 [priority:u8 if FLAG_PRIORITY] [ttl_ms:u64 if FLAG_TTL]
//!                     [group:u64 id:u64 floor:u64 if FLAG_ORIGIN] [len:u32 shortstr* if FLAG_BCC]
//!                     [len:u32 queue.Annotations if FLAG_ANNOTATIONS]
//!                     exchange:shortstr routing_key:shortstr properties_len:u32 properties body
//! broadcast payload = number:u64 publish-payload
//! restore payload   = len:u32 queue.Restore publish-payload
//! append payload    = len:u32 queue.Append publish-payload
//! call payload      = len:u32 request [publish-payload]
//! settle payload    = outcome:u8 (first:u64 len:u32)*
//! events            = group:u64 recovery_epoch:u64 term:u64 applied:u64 credit:u32
//!                     refused:u32 (first:u64 len:u32)*
//!                     replies:u32 (seq:u64 len:u32 queue.Reply)*
//!                     deliveries:u32 delivery* [numbering_id:u64 unless it is 0]
//! delivery          = consumer:u32 delivery_id:u64 seq:u64 get_seq:u64 flags:u8
//!                     acquired:u32 failed:u32 len:u32 (publish-payload | chunk)
//! chunk             = first:u64 messages:u32 entries:u16 time_ms:u64 last:u64 entry*
//! ```
//!
//! A session encodes a batch once. The bytes then travel unchanged to the queue's leader and into
//! its log.
//!
//! A *session* is a client's connection, whatever its protocol. An *early delivery* is sent before
//! the command that caused it is committed; *speculation* is the early delivery of a message whose
//! publish is not committed. In a *handover*, a new leader asks the sessions which early deliveries
//! they hold. A *broadcast* is a message for several queues that a node stores once. A *bundle* is
//! several stream messages in one publish payload. A *system command* comes from the broker, not
//! from a client.
//!
//! `first_seq` is the sequence number of a batch's first command. A session numbers its commands to
//! one queue from 1 without gaps, so that the queue's state machine can skip commands that it has
//! applied already, and refuse a batch that would leave a gap. Commands of [`SessionId::SYSTEM`]
//! have no sequence numbers: applying one of them twice does no harm.

use bytes::{Buf, Bytes, BytesMut};

pub use self::broadcast::{MessageRange, PayloadId, coalesced_message_ranges, message_ranges};
pub use self::chunk::StreamChunkHeader;
pub use self::events::{Delivery, Events, numbering_epoch};
pub use self::peek::{
    BatchSummary, is_ack_only, is_settlement_only, may_be_throttled, peek_batch_summary,
    peek_read_command, reads_ready_messages,
};
pub use self::removal::RemovalReason;
pub use self::span::{for_each_intact_command, overlaps_damaged_range};
pub use self::speculation::Speculation;
pub use self::writer::{BatchWriter, encode_system_batch};
use crate::buffer::Append;
use crate::{NodeId, queue};

mod broadcast;
mod chunk;
mod events;
mod peek;
mod removal;
mod span;
mod speculation;
mod writer;

/// Identifies a session: a client's connection to one node. Never reused: `incarnation` tells apart
/// the connections of earlier processes of that node.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct SessionId {
    /// The node that the client is connected to.
    pub node: NodeId,
    /// Identifies the process that accepted the connection: a number that grows with every start of
    /// the node.
    pub incarnation: u64,
    /// The connection's number within its node's process, counted from 1.
    pub id: u64,
}

impl SessionId {
    /// The sender of commands that no client asked for, for example the end of a session or a
    /// change of settings.
    pub const SYSTEM: Self = Self {
        node: NodeId::NONE,
        incarnation: 0,
        id: 0,
    };
}

impl queue::Resync {
    /// Splits this request to repeat missed deliveries: the stream consumers that read from the
    /// replica on the session's own node move into a new request, which is returned. `None` if
    /// there are no such consumers.
    pub fn split_off_local_consumers(&mut self) -> Option<Self> {
        let local = std::mem::take(&mut self.local);
        if local.is_empty() {
            return None;
        }
        Some(Self {
            node: self.node,
            incarnation: self.incarnation,
            id: self.id,
            number: self.number,
            local,
            ..Self::default()
        })
    }

    /// The session that asks for its missed deliveries to be repeated.
    pub fn session(&self) -> SessionId {
        SessionId {
            node: NodeId(self.node),
            incarnation: self.incarnation,
            id: self.id,
        }
    }
}

impl queue::Restore {
    /// The number of messages that this record of a backup stands for: 1, unless it is a bundle of
    /// stream messages.
    pub fn message_count(&self) -> u32 {
        self.messages.unwrap_or(1)
    }
}

/// Why bytes are not a valid record of this module.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The bytes end inside this field.
    #[error("record ends inside {0}")]
    Truncated(&'static str),
    /// This field has a value that no encoder writes.
    #[error("record holds an impossible {0}")]
    Invalid(&'static str),
}

/// The result of decoding a record.
pub type Result<T> = std::result::Result<T, Error>;

/// The length of a batch's header, which precedes its commands, in bytes.
pub const BATCH_HEADER_LEN: usize = 48;
/// The length of a command's header, which precedes its payload, in bytes.
pub const COMMAND_HEADER_LEN: usize = 5;
/// The size in bytes of the length prefix of a variable-length field.
const LONG_PREFIX_LEN: usize = size_of::<u32>();
/// The size in bytes of the length prefix of a short string.
const SHORT_PREFIX_LEN: usize = size_of::<u8>();

// The flags of a publish payload.
const FLAG_TTL: u8 = 1;
const FLAG_PERSISTENT: u8 = 2;
const FLAG_PRIORITY: u8 = 4;
const FLAG_ORIGIN: u8 = 8;
const FLAG_BCC: u8 = 16;
const FLAG_MOVED: u8 = 32;
const FLAG_ANNOTATIONS: u8 = 64;
const FLAG_POSSIBLE_DUPLICATE: u8 = 128;

// The kinds of commands. They are stored in logs, so their numbers never change.
const KIND_PUBLISH: u8 = 1;
const KIND_SETTLE: u8 = 2;
const KIND_ATTACH: u8 = 3;
const KIND_CANCEL: u8 = 4;
const KIND_GET: u8 = 5;
const KIND_PURGE: u8 = 6;
const KIND_STAT: u8 = 7;
const KIND_DELETE: u8 = 8;
const KIND_WRITTEN: u8 = 9;
const KIND_REPLIES_RECEIVED: u8 = 10;
const KIND_EARLY_RECEIPTS: u8 = 12;
const KIND_FENCED: u8 = 13;
const KIND_GRANT: u8 = 14;
const KIND_MODIFY: u8 = 15;
const KIND_RESTORE: u8 = 16;
const KIND_READ: u8 = 17;
const KIND_CALL: u8 = 18;
const KIND_BROADCAST: u8 = 19;
const KIND_SESSION_DOWN: u8 = 20;
const KIND_NODE_DOWN: u8 = 21;
const KIND_TICK: u8 = 22;
const KIND_REMOVE_DEAD_LETTERS: u8 = 23;
const KIND_CONFIGURE: u8 = 24;
const KIND_NODE_UNREACHABLE: u8 = 25;
const KIND_ENTRIES_LOST: u8 = 26;
const KIND_LEASE: u8 = 27;
const KIND_END_HANDOVER: u8 = 28;
const KIND_MESSAGES_LOST: u8 = 29;
const KIND_CHANGE_BACKUP: u8 = 30;
const KIND_PARTS_LOST: u8 = 31;
const KIND_ROOM: u8 = 33;
const KIND_APPEND: u8 = 34;
const KIND_CLOCK_LAG: u8 = 35;
const KIND_ACT: u8 = 36;
const KIND_KNOWN_DAMAGE: u8 = 37;

/// How a consumer's session settles messages that were delivered to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Outcome {
    /// basic.ack: the queue removes the message.
    Ack = 1,
    /// basic.reject without requeue: the queue drops or dead-letters the message, and the delivery
    /// counts as failed.
    Discard = 2,
    /// basic.reject with requeue: the message is requeued, and the delivery counts as failed.
    Reject = 3,
    /// basic.nack with requeue, or basic.recover: the message is requeued, and the delivery does
    /// not count as failed.
    Release = 4,
    /// basic.nack without requeue: the queue drops or dead-letters the message, and the delivery
    /// does not count as failed.
    Decline = 5,
    /// The message's channel or connection was closed in order. Like [`Outcome::Reject`], except
    /// that a queue with message groups applies no retry delay. Release 0.1.0 cannot decode it.
    Abandon = 6,
}

impl Outcome {
    /// Translates AMQP 1.0's outcome `from_modified_flags`, given its flags `delivery-failed` and
    /// `undeliverable-here`.
    pub fn from_modified_flags(is_failed: bool, is_undeliverable: bool) -> Self {
        match (is_failed, is_undeliverable) {
            (true, true) => Self::Discard,
            (true, false) => Self::Reject,
            (false, true) => Self::Decline,
            (false, false) => Self::Release,
        }
    }

    fn decode(byte: u8) -> Result<Self> {
        match byte {
            1 => Ok(Self::Ack),
            2 => Ok(Self::Discard),
            3 => Ok(Self::Reject),
            4 => Ok(Self::Release),
            5 => Ok(Self::Decline),
            6 => Ok(Self::Abandon),
            _ => Err(Error::Invalid("outcome")),
        }
    }
}

/// How a session has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SessionEnd {
    /// Its node has not said how, or no longer knows.
    #[default]
    Unknown = 0,
    /// The client or the broker has closed the connection.
    Closed = 1,
    /// The connection has ended without a close handshake, or the client has missed its heartbeats.
    Crashed = 2,
}

impl SessionEnd {
    /// The end with this number in a message; [`SessionEnd::Unknown`] if there is none.
    pub fn decode(number: u32) -> Self {
        match number {
            1 => Self::Closed,
            2 => Self::Crashed,
            _ => Self::Unknown,
        }
    }
}

/// A range of consecutive numbers: `first`, `first + 1` and so on, `len` of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct NumberRange {
    /// The lowest number.
    pub first: u64,
    /// How many numbers the range has; at least 1.
    pub len: u32,
}

impl NumberRange {
    /// The length of an encoded range, in bytes.
    const ENCODED_LEN: usize = size_of::<u64>() + size_of::<u32>();

    /// Adds `number`, which is greater than all numbers in `ranges`. Extends the last range if
    /// `number` follows it directly.
    pub fn append_number(ranges: &mut Vec<Self>, number: u64) {
        if let Some(last) = ranges.last_mut()
            && last.first + u64::from(last.len) == number
            && last.len < u32::MAX
        {
            last.len += 1;
        } else {
            ranges.push(Self {
                first: number,
                len: 1,
            });
        }
    }

    /// The numbers of this range, ascending.
    pub fn numbers(self) -> impl Iterator<Item = u64> {
        (0..u64::from(self.len)).map(move |n| self.first.saturating_add(n))
    }
}

/// Identifies a message that comes from another queue: one that was dead-lettered there, or one
/// that a shovel or federation link forwards. The queue that receives the message uses this to drop
/// duplicates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageOrigin {
    /// Identifies the source queue: its Raft group id, or a number that is derived from that id and
    /// the queue's [`numbering_epoch`]. The three highest bits are flags.
    pub source_group: u64,
    /// The message's number in the source queue. Dead-lettered messages are counted separately,
    /// from 1.
    pub message_number: u64,
    /// The source queue will never again send a dead letter with a number below this one, so the
    /// receiver may drop its de-duplication records of those numbers.
    pub resend_low_watermark: u64,
}

impl MessageOrigin {
    /// The length of an encoded origin, in bytes.
    const ENCODED_LEN: usize = 3 * size_of::<u64>();

    /// This bit of the source queue's id marks a message that a shovel or federation link has
    /// forwarded. It keeps the numbers of such messages apart from those of the same queue's
    /// dead-lettered messages.
    pub const FORWARDED_FLAG: u64 = 1 << 63;
    /// This bit of the source queue's id says that the source is a protocol's hidden queue, such as
    /// the MQTT store. The messages that it passes on as dead letters are already confirmed to
    /// their publishers.
    pub const FROM_HIDDEN_QUEUE_FLAG: u64 = 1 << 62;
    /// This bit of the source queue's id marks at-least-once dead-lettering: the source queue sends
    /// the message again if the target refuses it.
    pub const AT_LEAST_ONCE_FLAG: u64 = 1 << 61;

    /// Both of these bits mark a message that its queue moves for an operator. The source numbers
    /// such messages along with its dead letters.
    pub const MOVED_FLAGS: u64 = Self::FORWARDED_FLAG | Self::AT_LEAST_ONCE_FLAG;

    /// The origin of a message that a shovel or a federation link forwards. `seq` is its number in
    /// the source queue, which `group` identifies.
    pub fn for_forwarded_message(group: u64, seq: u64) -> Self {
        Self {
            source_group: group | Self::FORWARDED_FLAG,
            message_number: seq,
            resend_low_watermark: 0,
        }
    }

    /// Whether the source queue has dead-lettered the message.
    #[inline]
    pub fn is_dead_letter(&self) -> bool {
        self.source_group & Self::FORWARDED_FLAG == 0
    }

    /// Whether the source queue has moved the message for an operator.
    #[inline]
    pub fn is_move(&self) -> bool {
        self.source_group & Self::MOVED_FLAGS == Self::MOVED_FLAGS
    }
}

/// How a message's properties and body are encoded: as in the protocol in which it was published.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Format {
    /// AMQP 0-9-1, and the HTTP API. The properties are the flags and values of the content header
    /// frame, without class, weight and body size.
    #[default]
    Amqp091 = 0,
    /// AMQP 1.0. The properties are the sections before the body, and the body is all other
    /// sections.
    Amqp10 = 1,
    /// MQTT. The properties are the publish's metadata other than its topic, and the body is its
    /// payload.
    Mqtt = 2,
    /// Several messages for a stream, in the encoding of the stream protocol. Only a stream stores
    /// this format, and no consumer gets it.
    Bundle = 3,
}

impl Format {
    #[inline]
    fn decode(byte: u8) -> Result<Self> {
        match byte {
            0 => Ok(Self::Amqp091),
            1 => Ok(Self::Amqp10),
            2 => Ok(Self::Mqtt),
            3 => Ok(Self::Bundle),
            _ => Err(Error::Invalid("format")),
        }
    }
}

/// A message that a session sends to a queue. Its body is the concatenation of several buffers.
pub type Publish<'a> = PublishPayload<'a, &'a [Bytes]>;
/// The fields of an encoded publish payload, as slices of it: nothing is copied.
pub type StoredMessage<'a> = PublishPayload<'a, &'a [u8]>;

/// The fields of a publish payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PublishPayload<'a, Body> {
    /// The encoding of the properties and the body.
    pub format: Format,
    /// Whether the delivery-mode property is 2.
    pub persistent: bool,
    /// The priority property.
    pub priority: Option<u8>,
    /// The expiration property, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// The queue that the message comes from, and its number there.
    pub origin: Option<MessageOrigin>,
    /// Whether the message is being moved here from another queue, which keeps its copy until this
    /// queue confirms the message. If this queue refuses the message, it does not dead-letter it.
    pub is_moved: bool,
    /// Whether the message may have been published before, so that even its first delivery counts
    /// as a redelivery.
    pub is_possible_duplicate: bool,
    /// The routing keys of the BCC header, as short strings one after the other. Consumers never
    /// see them.
    pub bcc: &'a [u8],
    /// What the broker has added to the message: an encoded [`queue::Annotations`], or nothing.
    pub annotations: &'a [u8],
    /// The exchange that the message was published to; at most 255 bytes.
    pub exchange: &'a [u8],
    /// The routing key that the message was published with; at most 255 bytes.
    pub routing_key: &'a [u8],
    /// The publisher's properties, which stay the same from queue to queue.
    pub properties: &'a [u8],
    /// The publisher's body.
    pub body: Body,
}

impl Publish<'_> {
    /// The length of this message's publish payload, in bytes.
    pub fn payload_len(&self) -> usize {
        const FORMAT_AND_FLAGS_LEN: usize = 2;

        let mut len = FORMAT_AND_FLAGS_LEN;
        if self.priority.is_some() {
            len += size_of::<u8>();
        }
        if self.ttl_ms.is_some() {
            len += size_of::<u64>();
        }
        if self.origin.is_some() {
            len += MessageOrigin::ENCODED_LEN;
        }
        for optional in [self.bcc, self.annotations] {
            if !optional.is_empty() {
                len += LONG_PREFIX_LEN + optional.len();
            }
        }

        len += SHORT_PREFIX_LEN + self.exchange.len();
        len += SHORT_PREFIX_LEN + self.routing_key.len();
        len += LONG_PREFIX_LEN + self.properties.len();
        len + self.body.iter().map(Bytes::len).sum::<usize>()
    }

    /// Appends the publish payload to `out`.
    ///
    /// # Panics
    ///
    /// If the exchange or the routing key is longer than 255 bytes.
    #[inline]
    pub fn encode(&self, out: &mut BytesMut) {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let flags = flag(self.ttl_ms.is_some(), FLAG_TTL)
            | flag(self.persistent, FLAG_PERSISTENT)
            | flag(self.priority.is_some(), FLAG_PRIORITY)
            | flag(self.origin.is_some(), FLAG_ORIGIN)
            | flag(!self.bcc.is_empty(), FLAG_BCC)
            | flag(self.is_moved, FLAG_MOVED)
            | flag(self.is_possible_duplicate, FLAG_POSSIBLE_DUPLICATE)
            | flag(!self.annotations.is_empty(), FLAG_ANNOTATIONS);
        out.put_u8(self.format as u8);
        out.put_u8(flags);

        if let Some(priority) = self.priority {
            out.put_u8(priority);
        }
        if let Some(ttl_ms) = self.ttl_ms {
            out.put_u64_le(ttl_ms);
        }
        if let Some(origin) = self.origin {
            out.put_u64_le(origin.source_group);
            out.put_u64_le(origin.message_number);
            out.put_u64_le(origin.resend_low_watermark);
        }
        for optional in [self.bcc, self.annotations] {
            if !optional.is_empty() {
                out.put_u32_le(optional.len() as u32);
                out.put_slice(optional);
            }
        }

        for short in [self.exchange, self.routing_key] {
            out.put_u8(u8::try_from(short.len()).expect("a short string has at most 255 bytes"));
            out.put_slice(short);
        }
        out.put_u32_le(self.properties.len() as u32);
        out.put_slice(self.properties);
        for part in self.body {
            out.put_slice(part);
        }
    }
}

impl<'a> StoredMessage<'a> {
    /// Decodes a publish payload.
    ///
    /// # Errors
    /// If the payload is truncated, or has a format that this build does not know.
    pub fn decode(mut payload: &'a [u8]) -> Result<Self> {
        let input = &mut payload;
        let format = Format::decode(take_u8(input, "format")?)?;
        let flags = take_u8(input, "publish flags")?;
        let has_flag = |flag: u8| flags & flag != 0;

        let mut message = Self {
            format,
            persistent: has_flag(FLAG_PERSISTENT),
            is_moved: has_flag(FLAG_MOVED),
            is_possible_duplicate: has_flag(FLAG_POSSIBLE_DUPLICATE),
            ..Self::default()
        };
        if has_flag(FLAG_PRIORITY) {
            message.priority = Some(take_u8(input, "priority")?);
        }
        if has_flag(FLAG_TTL) {
            message.ttl_ms = Some(take_u64(input, "ttl")?);
        }
        if has_flag(FLAG_ORIGIN) {
            message.origin = Some(MessageOrigin {
                source_group: take_u64(input, "origin")?,
                message_number: take_u64(input, "origin")?,
                resend_low_watermark: take_u64(input, "origin")?,
            });
        }
        if has_flag(FLAG_BCC) {
            message.bcc = take_long_string(input, "bcc")?;
        }
        if has_flag(FLAG_ANNOTATIONS) {
            message.annotations = take_long_string(input, "annotations")?;
        }

        message.exchange = take_short_string(input, "exchange")?;
        message.routing_key = take_short_string(input, "routing key")?;
        message.properties = take_long_string(input, "properties")?;
        message.body = input;
        Ok(message)
    }

    /// The message's origin, if it is a dead letter that comes straight from the queue that has
    /// dead-lettered it. `None` if it was forwarded or moved.
    #[inline]
    pub fn dead_letter_origin(&self) -> Option<MessageOrigin> {
        self.origin
            .filter(|origin| origin.is_dead_letter() && !self.is_moved)
    }

    /// The origin by which a queue recognizes the message if it arrives again. A message that a
    /// client within the broker moves, as a replay of release 0.1.0 does, has none: its `origin` is
    /// left over from an earlier queue.
    #[inline]
    pub fn current_origin(&self) -> Option<MessageOrigin> {
        self.origin
            .filter(|origin| !self.is_moved || origin.is_move())
    }

    /// Reads only [`PublishPayload::is_possible_duplicate`] from a publish payload.
    #[inline]
    pub fn peek_is_possible_duplicate(payload: &[u8]) -> bool {
        payload
            .get(1)
            .is_some_and(|flags| flags & FLAG_POSSIBLE_DUPLICATE != 0)
    }

    /// Makes a message for another queue, with this message's fields and the given `body`.
    pub fn with_body(&self, body: &'a [Bytes]) -> Publish<'a> {
        Publish {
            format: self.format,
            persistent: self.persistent,
            priority: self.priority,
            ttl_ms: self.ttl_ms,
            origin: self.origin,
            is_moved: self.is_moved,
            is_possible_duplicate: self.is_possible_duplicate,
            bcc: self.bcc,
            annotations: self.annotations,
            exchange: self.exchange,
            routing_key: self.routing_key,
            properties: self.properties,
            body,
        }
    }
}

/// Iterates over the short strings in `bytes`. Stops at the end or at the first string that is cut
/// off.
pub fn decode_short_strings(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut input = bytes;
    std::iter::from_fn(move || take_short_string(&mut input, "short string").ok())
}

/// Appends a string in the form that [`decode_short_strings`] reads. A string of more than 255
/// bytes, which AMQP does not allow, is truncated.
pub fn put_short_string(out: &mut Vec<u8>, string: &[u8]) {
    let len = u8::try_from(string.len()).unwrap_or(u8::MAX);
    out.push(len);
    out.extend_from_slice(&string[..usize::from(len)]);
}

/// One decoded command of a batch.
#[derive(Clone, Debug, PartialEq)]
pub enum Command<'a> {
    /// Publishes a message to the queue.
    Publish {
        /// Where the publish payload starts, in bytes from the start of the log entry's payload.
        /// The queue finds the body there later.
        offset: u32,
        /// The publish payload itself; [`StoredMessage::decode`] reads it.
        payload: &'a [u8],
    },
    /// Adds a message from a backup to the queue.
    Restore {
        /// Where the publish payload starts, as in [`Command::Publish`].
        offset: u32,
        /// The publish payload.
        payload: &'a [u8],
        /// What the queue knew about the message.
        state: queue::Restore,
    },
    /// Adds a bundle (several messages in one publish payload) to a stream.
    Append {
        /// Where the publish payload starts, as in [`Command::Publish`].
        offset: u32,
        /// The publish payload, whose format is [`Format::Bundle`].
        payload: &'a [u8],
        /// What the stream must know without decoding the bundle: its number of messages, and its
        /// producer's name and publishing ids.
        append: queue::Append,
    },
    /// A protocol-specific request to a stream, or to a protocol's own state machine such as the
    /// MQTT store. It may carry a message.
    Call {
        /// Where the publish payload starts, as in [`Command::Publish`].
        offset: u32,
        /// The publish payload; empty if the request has no message.
        payload: &'a [u8],
        /// What is asked, in the protocol's encoding.
        request: &'a [u8],
    },
    /// Asks whether the queue's length limits have room for a body of this size.
    Room(u32),
    /// A consumer's session settles messages.
    Settle {
        /// Whether the messages are acknowledged, discarded or requeued.
        outcome: Outcome,
        /// The messages' sequence numbers in the queue (not delivery tags), ascending within each
        /// range.
        ranges: Vec<NumberRange>,
    },
    /// A consumer's session settles messages with AMQP 1.0's outcome `from_modified_flags`, which
    /// can change their annotations or delay them.
    Modify(queue::Modify),
    /// An operator discards, moves or reschedules messages by their numbers.
    Act(queue::Act),
    /// Starts a consumer.
    Attach(queue::Attach),
    /// Ends a consumer.
    Cancel(queue::Cancel),
    /// Takes one message (basic.get).
    Get(queue::Get),
    /// Removes all messages that wait for delivery.
    Purge,
    /// Asks, through the log, for the number of messages that wait for delivery, and the number of
    /// consumers.
    Stat,
    /// Asks for the number of messages that wait for delivery, and the number of consumers. The
    /// leader answers this itself, so it never reaches the log.
    Read(queue::Read),
    /// Deletes the queue if the given conditions hold. As a system command, it has no conditions.
    Delete(queue::Delete),
    /// A consumer's session has written deliveries to the client's socket, so the queue may send
    /// more.
    Written(queue::Written),
    /// Replaces a consumer's credit: the limits on how many more deliveries it may get.
    Grant(queue::Grant),
    /// The session has accepted these early deliveries, which the leader sent before they were
    /// committed. So a new leader learns who holds their messages.
    EarlyReceipts(queue::EarlyReceipts),
    /// The session's answer to a new leader: it has reported all the uncommitted deliveries that it
    /// got from earlier leaders, and accepts no more of them.
    Fenced(queue::Fenced),
    /// The session has received all replies up to a sequence number, so the queue can drop its
    /// record of which publishes up to that number it refused.
    RepliesReceived(queue::RepliesReceived),
    /// A session has ended (system command).
    SessionDown(SessionId, SessionEnd),
    /// All processes of a node up to an incarnation have ended, and their sessions with them
    /// (system command).
    NodeDown {
        /// The node whose processes have ended.
        node: NodeId,
        /// The last incarnation that has ended.
        incarnation: u64,
    },
    /// A node has been unreachable for longer than the queue's timeout, though its process may
    /// still run: the queue requeues the unsettled messages of that process's sessions (system
    /// command).
    NodeUnreachable {
        /// The node that is unreachable.
        node: NodeId,
        /// The last incarnation of the node whose sessions count as unreachable.
        incarnation: u64,
    },
    /// Records how far the timestamps of this entry and the following ones lag behind the cluster
    /// time, on which most nodes' clocks agree (system command).
    ClockLag(queue::ClockLag),
    /// Advances the queue's time to the entry's timestamp, so that due timers fire, such as message
    /// expiry (system command).
    Tick,
    /// Removes the dead-lettered messages with these numbers, which the queue has kept for
    /// forwarding, and says why they leave (system command).
    RemoveDeadLetters(RemovalReason, Vec<NumberRange>),
    /// Begins a batch that reports lost entries. A queue that has met other damage than this one
    /// goes on salvaging its log after that report (system command).
    KnownDamage(queue::KnownDamage),
    /// The log entries with these indexes (ascending) are lost on every replica: the queue removes
    /// their messages (system command).
    EntriesLost(Vec<NumberRange>),
    /// The log entry at this index has lost these byte ranges of its payload on every replica: the
    /// queue removes the messages in them (system command).
    PartsLost(u64, Vec<NumberRange>),
    /// Tells a stream, which does not track single messages, how many it has lost (system command).
    MessagesLost(queue::MessagesLost),
    /// Opens, closes or releases a backup snapshot: the set of messages that the queue keeps for a
    /// running backup (system command).
    ChangeBackup(queue::ChangeBackup),
    /// Changes the queue's settings (system command).
    Configure(queue::Configure),
    /// Changes which messages the leader may deliver before the deliveries are committed (system
    /// command).
    Lease(queue::Lease),
    /// Ends a new leader's wait for sessions to report the uncommitted deliveries of earlier
    /// leaders, although some have not answered (system command).
    EndHandover,
}

/// One decoded batch of a log entry or of a message to a queue.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    /// The session that sent the batch.
    pub session: SessionId,
    /// The sequence number of the batch's first command; 0 for system commands.
    pub first_seq: u64,
    /// How many commands the batch holds.
    pub command_count: u32,
    /// Which leaders may deliver the batch's messages before they are committed; `None` if no
    /// leader may.
    pub speculation: Option<Speculation>,
    /// Where the commands begin in the entry's payload, in bytes.
    pub commands_offset: usize,
    /// The encoded commands, without the batch's header.
    pub encoded_commands: &'a [u8],
}

impl<'a> Batch<'a> {
    /// Iterates over the commands in order. Stops after the first error.
    pub fn commands(&self) -> Commands<'a> {
        Commands {
            unread_bytes: self.encoded_commands,
            offset: self.commands_offset,
            has_failed: false,
        }
    }
}

/// Iterates over the batches in a log entry's payload, in order. Stops after the first error.
pub fn decode_batches(payload: &[u8]) -> Batches<'_> {
    Batches {
        end_offset: payload.len(),
        unread_bytes: payload,
        has_failed: false,
    }
}

/// Splits concatenated batches into one buffer for each, without copying. Ends at the first
/// malformed one.
pub fn split_batches(mut payload: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let first = decode_batches(&payload).next()?.ok()?;
        let len = first.commands_offset + first.encoded_commands.len();
        Some(payload.split_to(len))
    })
}

/// Iterates over the commands of all batches in a log entry's payload. Ignores what cannot be
/// decoded.
fn decodable_commands(payload: &[u8]) -> impl Iterator<Item = Command<'_>> {
    decode_batches(payload)
        .flatten()
        .flat_map(|batch| batch.commands().flatten())
}

/// Where a publish payload lies in a log entry's payload, and how many messages it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishLocation {
    /// Where the publish payload starts, in bytes.
    pub offset: u32,
    /// The length of the publish payload, in bytes.
    pub len: u32,
    /// The number of messages: 1, unless the payload is a bundle of stream messages.
    pub message_count: u32,
}

/// Finds all publish payloads in a log entry's payload. Returns the offset and length of each, in
/// bytes, in order. Ignores what cannot be decoded.
pub fn publish_offsets_and_lens(payload: &[u8]) -> impl Iterator<Item = (u32, u32)> {
    publish_locations(payload).map(|publish| (publish.offset, publish.len))
}

/// Finds all publish payloads in a log entry's payload, in order, each with its number of messages.
/// Ignores what cannot be decoded.
pub fn publish_locations(payload: &[u8]) -> impl Iterator<Item = PublishLocation> {
    decodable_commands(payload).filter_map(|command| {
        let (offset, payload, message_count) = match command {
            Command::Publish { offset, payload } => (offset, payload, 1),
            Command::Restore {
                offset,
                payload,
                state,
            } => (offset, payload, state.message_count()),
            Command::Append {
                offset,
                payload,
                append,
            } => (offset, payload, append.messages),
            _ => return None,
        };
        let len = u32::try_from(payload.len()).ok()?;
        Some(PublishLocation {
            offset,
            len,
            message_count,
        })
    })
}

/// Tells when a stream got each message of a log entry: at the entry's time, unless the message was
/// restored from a backup.
#[derive(Debug)]
pub struct MessageTimestamps {
    entry_timestamp_ms: u64,
    /// The times of the restored messages, by ascending offset.
    restored_timestamps: Vec<RestoredTimestamp>,
}

/// The original time of a message that was restored from a backup.
#[derive(Debug)]
struct RestoredTimestamp {
    /// Where the message's publish payload starts in the entry's payload.
    offset: u32,
    timestamp_ms: u64,
}

impl MessageTimestamps {
    /// Reads the times in the payload of a log entry whose time is `entry_timestamp_ms`.
    pub fn from_entry(payload: &[u8], entry_timestamp_ms: u64) -> Self {
        let mut restored_timestamps = Vec::new();
        for command in decodable_commands(payload) {
            if let Command::Restore { offset, state, .. } = command {
                let timestamp_ms = state.time_ms.min(entry_timestamp_ms);
                restored_timestamps.push(RestoredTimestamp {
                    offset,
                    timestamp_ms,
                });
            }
        }
        Self {
            entry_timestamp_ms,
            restored_timestamps,
        }
    }

    /// The time of the message whose publish payload starts at `offset`, in milliseconds
    /// since 1970.
    pub fn timestamp_ms_at_offset(&self, offset: u32) -> u64 {
        match self
            .restored_timestamps
            .binary_search_by_key(&offset, |time| time.offset)
        {
            Ok(position) => self.restored_timestamps[position].timestamp_ms,
            Err(_) => self.entry_timestamp_ms,
        }
    }
}

/// The iterator that [`decode_batches`] returns.
#[derive(Clone, Debug)]
pub struct Batches<'a> {
    /// The offset in the entry's payload at which `unread_bytes` ends.
    end_offset: usize,
    unread_bytes: &'a [u8],
    has_failed: bool,
}

impl<'a> Batches<'a> {
    /// Shifts all reported offsets by `offset`, for batches that begin there in their entry's
    /// payload.
    #[must_use]
    pub fn with_base_offset(self, offset: usize) -> Self {
        Self {
            end_offset: self.end_offset + offset,
            ..self
        }
    }

    fn decode_next(&mut self) -> Result<Batch<'a>> {
        let input = &mut self.unread_bytes;
        let session = take_session_id(input)?;
        let first_seq = take_u64(input, "sequence number")?;
        let command_count = take_u32(input, "command count")?;
        let len = take_u32(input, "batch length")? as usize;
        let speculation = Speculation::decode(take_u64(input, "speculation")?);

        let commands_offset = self.end_offset - input.len();
        let encoded_commands = take_bytes(input, len, "batch")?;
        Ok(Batch {
            session,
            first_seq,
            command_count,
            speculation,
            commands_offset,
            encoded_commands,
        })
    }
}

impl<'a> Iterator for Batches<'a> {
    type Item = Result<Batch<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.unread_bytes.is_empty() || self.has_failed {
            return None;
        }
        let batch = self.decode_next();
        self.has_failed = batch.is_err();
        Some(batch)
    }
}

/// The iterator that [`Batch::commands`] returns.
#[derive(Clone, Debug)]
pub struct Commands<'a> {
    unread_bytes: &'a [u8],
    /// The offset in the entry's payload at which `unread_bytes` begins.
    offset: usize,
    has_failed: bool,
}

impl<'a> Commands<'a> {
    fn decode_next(&mut self) -> Result<Command<'a>> {
        let input = &mut self.unread_bytes;
        let kind = take_u8(input, "command kind")?;
        let len = take_u32(input, "command length")? as usize;
        let payload = take_bytes(input, len, "command")?;
        self.offset += COMMAND_HEADER_LEN + len;
        Command::decode(kind, payload, self.offset)
    }
}

impl<'a> Iterator for Commands<'a> {
    type Item = Result<Command<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.unread_bytes.is_empty() || self.has_failed {
            return None;
        }
        let command = self.decode_next();
        self.has_failed = command.is_err();
        Some(command)
    }
}

impl<'a> Command<'a> {
    /// Decodes the `payload` of a command of this `kind`, which ends at `end_offset` of its entry's
    /// payload.
    #[inline]
    fn decode(kind: u8, mut payload: &'a [u8], end_offset: usize) -> Result<Self> {
        // A publish payload is always the last part of its command.
        let offset_of = |publish_payload: &[u8]| {
            u32::try_from(end_offset - publish_payload.len())
                .map_err(|_| Error::Invalid("entry over 4 GiB"))
        };

        let command = match kind {
            KIND_PUBLISH => Self::Publish {
                offset: offset_of(payload)?,
                payload,
            },
            KIND_BROADCAST => {
                let _number = take_u64(&mut payload, "broadcast")?;
                Self::Publish {
                    offset: offset_of(payload)?,
                    payload,
                }
            }
            KIND_RESTORE => {
                let state = decode_protobuf(take_long_string(&mut payload, "restore")?, "restore")?;
                Self::Restore {
                    offset: offset_of(payload)?,
                    payload,
                    state,
                }
            }
            KIND_APPEND => {
                let append = decode_protobuf(take_long_string(&mut payload, "append")?, "append")?;
                Self::Append {
                    offset: offset_of(payload)?,
                    payload,
                    append,
                }
            }
            KIND_CALL => {
                let request = take_long_string(&mut payload, "request")?;
                Self::Call {
                    offset: offset_of(payload)?,
                    payload,
                    request,
                }
            }
            KIND_SETTLE => {
                let outcome = Outcome::decode(take_u8(&mut payload, "outcome")?)?;
                let ranges = decode_ranges(payload)?;
                Self::Settle { outcome, ranges }
            }
            KIND_MODIFY => Self::Modify(decode_protobuf(payload, "modify")?),
            KIND_ACT => Self::Act(decode_protobuf(payload, "act")?),
            KIND_ATTACH => Self::Attach(decode_protobuf(payload, "attach")?),
            KIND_CANCEL => Self::Cancel(decode_protobuf(payload, "cancel")?),
            KIND_GET => Self::Get(decode_protobuf(payload, "get")?),
            KIND_ROOM => Self::Room(take_u32(&mut payload, "size")?),
            KIND_PURGE => Self::Purge,
            KIND_STAT => Self::Stat,
            KIND_READ => Self::Read(decode_protobuf(payload, "read")?),
            KIND_DELETE => Self::Delete(decode_protobuf(payload, "delete")?),
            KIND_WRITTEN => Self::Written(decode_protobuf(payload, "written")?),
            KIND_REPLIES_RECEIVED => Self::RepliesReceived(decode_protobuf(payload, "received")?),
            KIND_GRANT => Self::Grant(decode_protobuf(payload, "grant")?),
            KIND_EARLY_RECEIPTS => Self::EarlyReceipts(decode_protobuf(payload, "receipts")?),
            KIND_FENCED => Self::Fenced(decode_protobuf(payload, "fenced")?),
            KIND_MESSAGES_LOST => Self::MessagesLost(decode_protobuf(payload, "loss")?),
            KIND_CHANGE_BACKUP => Self::ChangeBackup(decode_protobuf(payload, "snapshot")?),
            KIND_LEASE => Self::Lease(decode_protobuf(payload, "lease")?),
            KIND_CONFIGURE => Self::Configure(decode_protobuf(payload, "configure")?),
            KIND_CLOCK_LAG => Self::ClockLag(decode_protobuf(payload, "clock lag")?),
            KIND_END_HANDOVER => Self::EndHandover,
            KIND_TICK => Self::Tick,
            KIND_REMOVE_DEAD_LETTERS => {
                let exit_number = usize::from(take_u8(&mut payload, "exit")?);
                let exit = RemovalReason::ALL
                    .get(exit_number)
                    .ok_or(Error::Invalid("exit"))?;
                Self::RemoveDeadLetters(*exit, decode_ranges(payload)?)
            }
            KIND_KNOWN_DAMAGE => Self::KnownDamage(decode_protobuf(payload, "known damage")?),
            KIND_ENTRIES_LOST => Self::EntriesLost(decode_ranges(payload)?),
            KIND_PARTS_LOST => {
                let index = take_u64(&mut payload, "index")?;
                Self::PartsLost(index, decode_ranges(payload)?)
            }
            KIND_SESSION_DOWN => {
                let queue::SessionDown {
                    node,
                    incarnation,
                    id,
                    end,
                } = decode_protobuf(payload, "session down")?;
                let session = SessionId {
                    node: NodeId(node),
                    incarnation,
                    id,
                };
                Self::SessionDown(session, SessionEnd::decode(end))
            }
            KIND_NODE_DOWN => {
                let queue::NodeDown { node, incarnation } = decode_protobuf(payload, "node down")?;
                Self::NodeDown {
                    node: NodeId(node),
                    incarnation,
                }
            }
            KIND_NODE_UNREACHABLE => {
                let queue::NodeUnreachable { node, incarnation } =
                    decode_protobuf(payload, "node unreachable")?;
                Self::NodeUnreachable {
                    node: NodeId(node),
                    incarnation,
                }
            }
            _ => return Err(Error::Invalid("command kind")),
        };
        Ok(command)
    }
}

/// Decodes a protobuf message. `field` names it in the error.
fn decode_protobuf<M: prost::Message + Default>(bytes: &[u8], field: &'static str) -> Result<M> {
    M::decode(bytes).map_err(|_| Error::Invalid(field))
}

/// Decodes number ranges up to the end of `input`.
fn decode_ranges(mut input: &[u8]) -> Result<Vec<NumberRange>> {
    let mut ranges = Vec::with_capacity(input.len() / NumberRange::ENCODED_LEN);
    while !input.is_empty() {
        ranges.push(take_number_range(&mut input)?);
    }
    Ok(ranges)
}

/// Takes `len` bytes from the front of `input`. `field` names them in the error if they are
/// missing.
fn take_bytes<'a>(input: &mut &'a [u8], len: usize, field: &'static str) -> Result<&'a [u8]> {
    input.split_off(..len).ok_or(Error::Truncated(field))
}

fn take_u8(input: &mut &[u8], field: &'static str) -> Result<u8> {
    take_bytes(input, 1, field).map(|mut bytes| bytes.get_u8())
}

fn take_u32(input: &mut &[u8], field: &'static str) -> Result<u32> {
    take_bytes(input, 4, field).map(|mut bytes| bytes.get_u32_le())
}

fn take_u64(input: &mut &[u8], field: &'static str) -> Result<u64> {
    take_bytes(input, 8, field).map(|mut bytes| bytes.get_u64_le())
}

/// Takes a byte string with a length prefix of 8 bits.
fn take_short_string<'a>(input: &mut &'a [u8], field: &'static str) -> Result<&'a [u8]> {
    let len = take_u8(input, field)? as usize;
    take_bytes(input, len, field)
}

/// Takes a byte string with a length prefix of 32 bits.
fn take_long_string<'a>(input: &mut &'a [u8], field: &'static str) -> Result<&'a [u8]> {
    let len = take_u32(input, field)? as usize;
    take_bytes(input, len, field)
}

fn take_session_id(input: &mut &[u8]) -> Result<SessionId> {
    Ok(SessionId {
        node: NodeId(take_u64(input, "session")?),
        incarnation: take_u64(input, "session")?,
        id: take_u64(input, "session")?,
    })
}

/// Takes one number range, which must not be empty.
fn take_number_range(input: &mut &[u8]) -> Result<NumberRange> {
    let first = take_u64(input, "range")?;
    let len = take_u32(input, "range")?;
    if len == 0 {
        return Err(Error::Invalid("empty range"));
    }
    Ok(NumberRange { first, len })
}

#[cfg(test)]
mod tests;
