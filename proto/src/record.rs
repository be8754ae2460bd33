//! The compact binary encodings of the message path: the commands that a session sends to a queue,
//! which are also what the queue's log holds, and the events that a queue sends back to a session.
//! All integers are little-endian.
//!
//! ```text
//! log entry of a queue = batch*
//! batch                = node:u64 incarnation:u64 id:u64 first_seq:u64 count:u32 len:u32 speculation:u64
//!                        command*                                                                     (len bytes)
//! speculation          = 0, or else 4 * term + 2 * is_resent + 1
//! command              = kind:u8 len:u32 payload                                                      (len bytes)
//! publish payload      = format:u8 flags:u8 [priority:u8 if FLAG_PRIORITY] [ttl_ms:u64 if FLAG_TTL]
//!                        [group:u64 id:u64 floor:u64 if FLAG_ORIGIN] [len:u32 shortstr* if FLAG_BCC]
//!                        [len:u32 queue.Annotations if FLAG_ANNOTATIONS]
//!                        exchange:shortstr routing_key:shortstr properties_len:u32 properties body
//! broadcast payload    = number:u64 publish-payload
//! restore payload      = len:u32 queue.Restore publish-payload
//! append payload       = len:u32 queue.Append publish-payload
//! call payload         = len:u32 request [publish-payload]
//! settle payload       = outcome:u8 (first:u64 len:u32)*
//! events               = group:u64 recovery_epoch:u64 term:u64 applied:u64 credit:u32
//!                        refused:u32 (first:u64 len:u32)*  replies:u32 (seq:u64 len:u32 queue.Reply)*
//!                        deliveries:u32 (consumer:u32 delivery_id:u64 seq:u64 get_seq:u64 flags:u8
//!                                        acquired:u32 failed:u32 len:u32 (publish-payload | chunk))*
//! chunk                = first:u64 messages:u32 entries:u16 time_ms:u64 last:u64 entry*
//! ```
//!
//! A session encodes a batch once. The bytes then travel unchanged to the queue's leader and into
//! its log.
//!
//! `first_seq` is the sequence number of a batch's first command. A session numbers its commands to
//! one queue from 1 without gaps, so that the queue's state machine can skip commands that it has
//! applied already, and refuse a batch that would leave a gap. Commands of [`SessionId::SYSTEM`]
//! have no sequence numbers: applying one of them twice does no harm.

use bytes::{Buf, Bytes, BytesMut};
use prost::Message as _;

use crate::buffer::Append;
use crate::queue;

/// A client's connection to one node. Never reused: `incarnation` tells apart the connections of
/// earlier processes of that node.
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
    pub node: u64,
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
        node: 0,
        incarnation: 0,
        id: 0,
    };
}

impl queue::Resync {
    /// Takes out the request to the replica on the session's own node, if there is one.
    pub fn take_local(&mut self) -> Option<Self> {
        let Self {
            node,
            incarnation,
            id,
            number,
            ..
        } = *self;
        let local = std::mem::take(&mut self.local);
        (!local.is_empty()).then(|| Self {
            node,
            incarnation,
            id,
            number,
            local,
            ..Self::default()
        })
    }

    /// The session that asks for the resync.
    pub fn session(&self) -> SessionId {
        SessionId {
            node: self.node,
            incarnation: self.incarnation,
            id: self.id,
        }
    }
}

impl queue::Restore {
    /// How many messages the record stands for.
    pub fn count(&self) -> u32 {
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

const FLAG_TTL: u8 = 1;
const FLAG_PERSISTENT: u8 = 2;
const FLAG_PRIORITY: u8 = 4;
const FLAG_ORIGIN: u8 = 8;
const FLAG_BCC: u8 = 16;
const FLAG_MOVED: u8 = 32;
const FLAG_ANNOTATIONS: u8 = 64;
const FLAG_REPEAT: u8 = 128;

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

/// How a consumer's session settles messages that were delivered to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Outcome {
    /// basic.ack: the queue removes the message.
    Ack = 1,
    /// basic.reject without requeue: the queue drops or dead-letters the message, and the delivery
    /// counts as failed.
    Discard = 2,
    /// basic.reject with requeue, or a channel that closed: the message is requeued, and the
    /// delivery counts as failed.
    Reject = 3,
    /// basic.nack with requeue, or basic.recover: the message is requeued, and the delivery does
    /// not count as failed.
    Release = 4,
    /// basic.nack without requeue: like `Discard`, but the delivery does not count as failed.
    Decline = 5,
}

impl Outcome {
    /// What the flags of AMQP 1.0's outcome `modified` ask for.
    pub fn modified(is_failed: bool, is_undeliverable: bool) -> Self {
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
            _ => Err(Error::Invalid("outcome")),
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
    /// Adds `number`, which is greater than all numbers in `ranges`. Extends the last range if
    /// `number` follows it directly.
    pub fn push(ranges: &mut Vec<Self>, number: u64) {
        match ranges.last_mut() {
            Some(range) if range.first + u64::from(range.len) == number && range.len < u32::MAX => {
                range.len += 1
            }
            _ => ranges.push(Self {
                first: number,
                len: 1,
            }),
        }
    }

    /// The numbers of this range, ascending.
    pub fn numbers(self) -> impl Iterator<Item = u64> {
        (0..u64::from(self.len)).map(move |n| self.first.saturating_add(n))
    }
}

/// Identifies a message that comes from another queue: a dead letter, or one that a shovel or
/// federation link forwards. The queue that receives it uses this to drop duplicates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// Identifies the source queue, which dead-lettered the message: its group id, or after a
    /// forced recovery a number that is derived from the group id.
    pub group: u64,
    /// The dead letter's number: the source queue counts its dead letters from 1.
    pub id: u64,
    /// The source queue will not send dead letters with a lower number again, so receivers need not
    /// remember them.
    pub floor: u64,
}

impl Origin {
    /// This bit of `group` keeps the numbers of a queue's messages apart from those of its dead
    /// letters.
    pub const FORWARDED: u64 = 1 << 63;
    /// This bit of `group` marks a protocol's store, whose dead letters are messages that are
    /// confirmed already.
    pub const STORE: u64 = 1 << 62;
    /// This bit of `group` marks a dead letter that is sent again if it is refused.
    pub const RETRIED: u64 = 1 << 61;

    /// The origin of the message with the number `seq` in the queue that `group` identifies.
    pub fn forwarded(group: u64, seq: u64) -> Self {
        Self {
            group: group | Self::FORWARDED,
            id: seq,
            floor: 0,
        }
    }

    /// Whether the source queue has dead-lettered the message.
    #[inline]
    pub fn is_dead_letter(&self) -> bool {
        self.group & Self::FORWARDED == 0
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
    /// MQTT. The properties are what the publisher has said besides its topic, and the body is its
    /// payload.
    Mqtt = 2,
    /// Several messages for a stream, as the stream protocol has them. Only a stream stores this,
    /// and no consumer gets it.
    Bundle = 3,
}

/// A message that a session sends to a queue. Its body is in parts that follow each other.
pub type Publish<'a> = Payload<'a, &'a [Bytes]>;
/// The fields of an encoded publish payload, as slices of it: nothing is copied.
pub type Stored<'a> = Payload<'a, &'a [u8]>;

/// The fields of a publish payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Payload<'a, Body> {
    /// The encoding of the properties and the body.
    pub format: Format,
    /// Whether the delivery-mode property is 2.
    pub persistent: bool,
    /// The priority property.
    pub priority: Option<u8>,
    /// The expiration property, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// The queue that the message comes from, and its number there.
    pub origin: Option<Origin>,
    /// The message is moved here from another queue, which keeps it unless this queue confirms it.
    /// So a refusal does not dead-letter it, and `origin` only says that it was dead-lettered once.
    pub is_moved: bool,
    /// The message may have been published before, so even its first delivery counts as a
    /// redelivery.
    pub is_repeat: bool,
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
    /// Length of this message's publish payload in bytes.
    pub fn payload_len(&self) -> usize {
        let body: usize = self.body.iter().map(Bytes::len).sum();
        let priority = usize::from(self.priority.is_some());
        let ttl = if self.ttl_ms.is_some() { 8 } else { 0 };
        let origin = if self.origin.is_some() { 24 } else { 0 };
        let optional = |bytes: &[u8]| if bytes.is_empty() { 0 } else { 4 + bytes.len() };
        let head = 2 + priority + ttl + origin + optional(self.bcc) + optional(self.annotations);
        head + 1
            + self.exchange.len()
            + 1
            + self.routing_key.len()
            + 4
            + self.properties.len()
            + body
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
            | flag(self.is_repeat, FLAG_REPEAT)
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
            out.put_u64_le(origin.group);
            out.put_u64_le(origin.id);
            out.put_u64_le(origin.floor);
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

impl<'a> Stored<'a> {
    /// Decodes a publish payload. Fails if it has a format that this build does not know.
    pub fn decode(payload: &'a [u8]) -> Result<Self> {
        let rest = &mut &*payload;
        let format = match take_u8(rest, "format")? {
            0 => Format::Amqp091,
            1 => Format::Amqp10,
            2 => Format::Mqtt,
            3 => Format::Bundle,
            _ => return Err(Error::Invalid("format")),
        };
        let flags = take_u8(rest, "publish flags")?;
        let has = |flag: u8| flags & flag != 0;
        let optional = |flag, rest: &mut &'a [u8], what| {
            if has(flag) {
                take_long(rest, what)
            } else {
                Ok(&[][..])
            }
        };
        Ok(Self {
            format,
            persistent: has(FLAG_PERSISTENT),
            is_moved: has(FLAG_MOVED),
            is_repeat: has(FLAG_REPEAT),
            priority: has(FLAG_PRIORITY)
                .then(|| take_u8(rest, "priority"))
                .transpose()?,
            ttl_ms: has(FLAG_TTL).then(|| take_u64(rest, "ttl")).transpose()?,
            origin: match has(FLAG_ORIGIN) {
                true => Some(Origin {
                    group: take_u64(rest, "origin")?,
                    id: take_u64(rest, "origin")?,
                    floor: take_u64(rest, "origin")?,
                }),
                false => None,
            },
            bcc: optional(FLAG_BCC, rest, "bcc")?,
            annotations: optional(FLAG_ANNOTATIONS, rest, "annotations")?,
            exchange: take_short(rest, "exchange")?,
            routing_key: take_short(rest, "routing key")?,
            properties: take_long(rest, "properties")?,
            body: rest,
        })
    }

    /// The origin, if the queue that has dead-lettered the message sends it.
    #[inline]
    pub fn dead_letter(&self) -> Option<Origin> {
        self.origin
            .filter(|origin| origin.is_dead_letter() && !self.is_moved)
    }

    /// Reads only [`Payload::is_repeat`] from a publish payload.
    #[inline]
    pub fn peek_repeat(payload: &[u8]) -> bool {
        payload.get(1).is_some_and(|flags| flags & FLAG_REPEAT != 0)
    }

    /// The same message with this body, to send it to another queue.
    pub fn with_body(&self, body: &'a [Bytes]) -> Publish<'a> {
        Publish {
            format: self.format,
            persistent: self.persistent,
            priority: self.priority,
            ttl_ms: self.ttl_ms,
            origin: self.origin,
            is_moved: self.is_moved,
            is_repeat: self.is_repeat,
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
pub fn short_strings(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = bytes;
    std::iter::from_fn(move || take_short(&mut rest, "short string").ok())
}

/// Appends a string in the form that [`short_strings`] reads. A string of more than 255 bytes,
/// which AMQP does not allow, is truncated.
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
        /// The publish payload itself; [`Stored::decode`] reads it.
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
    /// Adds a bundle of messages to a stream.
    Append {
        /// Where the publish payload starts, as in [`Command::Publish`].
        offset: u32,
        /// The publish payload, whose format is [`Format::Bundle`].
        payload: &'a [u8],
        /// What the stream has to know without reading it.
        append: queue::Append,
    },
    /// A request to a stream, or to a protocol's own machine.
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
    /// A consumer's session settles messages, and changes them.
    Modify(queue::Modify),
    /// Starts a consumer.
    Attach(queue::Attach),
    /// Ends a consumer.
    Cancel(queue::Cancel),
    /// Takes one message (basic.get).
    Get(queue::Get),
    /// Removes all ready messages.
    Purge,
    /// Asks for the number of ready messages and consumers.
    Stat,
    /// Like `Stat`, but the leader answers it, and it never reaches the log.
    Read(queue::Read),
    /// Deletes the queue if the given conditions hold. As a system command, it has no conditions.
    Delete(queue::Delete),
    /// A consumer's session has written deliveries to the client's socket, so the queue may send
    /// more.
    Written(queue::Written),
    /// Replaces a consumer's credit.
    Grant(queue::Grant),
    /// The session has accepted these early deliveries.
    EarlyReceipts(queue::EarlyReceipts),
    /// The session accepts no more early deliveries from the leaders before a handover.
    Fenced(queue::Fenced),
    /// The session has received all replies up to a sequence number, so the queue can forget which
    /// of the session's publishes up to that number it refused.
    RepliesReceived(queue::RepliesReceived),
    /// A session has ended (system command).
    SessionDown(SessionId),
    /// All processes of a node up to an incarnation have ended, and their sessions with them
    /// (system command).
    NodeDown {
        /// The node whose processes have ended.
        node: u64,
        /// The last incarnation that has ended.
        incarnation: u64,
    },
    /// A node has been unreachable for longer than the queue's timeout, though its process may
    /// still run: the queue requeues the unsettled messages of that process's sessions (system
    /// command).
    NodeUnreachable {
        /// The node that is unreachable.
        node: u64,
        /// The last incarnation of the node whose sessions count as unreachable.
        incarnation: u64,
    },
    /// Records how far the timestamps of this entry and the following ones lag (system command).
    ClockLag(queue::ClockLag),
    /// Advances the queue's time to the entry's timestamp, so that due timers fire, such as message
    /// expiry (system command).
    Tick,
    /// These dead letters leave the queue for this reason (system command).
    RemoveDeadLetters(Exit, Vec<NumberRange>),
    /// No replica has these log entries, ascending: the queue removes their messages (system
    /// command).
    EntriesLost(Vec<NumberRange>),
    /// No replica has these bytes of the payload of the log entry at this index: the queue removes
    /// the messages in them (system command).
    PartsLost(u64, Vec<NumberRange>),
    /// Tells a stream, which does not track single messages, how many it has lost (system command).
    MessagesLost(queue::MessagesLost),
    /// Opens, closes or releases a backup's snapshot (system command).
    ChangeBackup(queue::ChangeBackup),
    /// Changes the queue's settings (system command).
    Configure(queue::Configure),
    /// Changes what the leader may deliver early (system command).
    Lease(queue::Lease),
    /// Ends a handover without the sessions that have not answered (system command).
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
    pub count: u32,
    /// `None` if the batch's messages must be committed before they are delivered.
    pub speculation: Option<Speculation>,
    /// Where the commands begin in the entry's payload.
    pub offset: usize,
    /// The commands' bytes.
    pub encoded: &'a [u8],
}

impl<'a> Batch<'a> {
    /// Iterates over the commands in order. Stops after the first error.
    pub fn commands(&self) -> Commands<'a> {
        Commands {
            rest: self.encoded,
            offset: self.offset,
            failed: false,
        }
    }
}

/// Iterates over the batches in a log entry's payload, in order. Stops after the first error.
pub fn batches(payload: &[u8]) -> Batches<'_> {
    Batches {
        whole: payload.len(),
        rest: payload,
        failed: false,
    }
}

/// Splits concatenated batches. Ends at the first malformed one.
pub fn split_batches(mut payload: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let mut all = batches(&payload);
        all.next()?.ok()?;
        Some(payload.split_to(all.whole - all.rest.len()))
    })
}

/// Finds all publish payloads in a log entry's payload. Returns the offset and length of each, in
/// bytes, in order. Ignores what cannot be decoded.
pub fn publishes(payload: &[u8]) -> impl Iterator<Item = (u32, u32)> {
    counted_publishes(payload).map(|(offset, len, _)| (offset, len))
}

/// The same with the number of messages in each.
pub fn counted_publishes(payload: &[u8]) -> impl Iterator<Item = (u32, u32, u32)> {
    let commands = batches(payload)
        .flatten()
        .flat_map(|batch| batch.commands().flatten());
    commands.filter_map(|command| {
        let (offset, payload, messages) = match command {
            Command::Publish { offset, payload } => (offset, payload, 1),
            Command::Restore {
                offset,
                payload,
                state,
            } => (offset, payload, state.count()),
            Command::Append {
                offset,
                payload,
                append,
            } => (offset, payload, append.messages),
            _ => return None,
        };
        Some((offset, u32::try_from(payload.len()).ok()?, messages))
    })
}

/// When a stream got the messages of a log entry: at the entry's time, unless they were restored
/// from a backup.
#[derive(Debug)]
pub struct MessageTimes {
    entry_ms: u64,
    /// Where the publish payload of each restored message starts, and its time; ascending.
    restored: Vec<(u32, u64)>,
}

impl MessageTimes {
    /// Reads the times in the payload of a log entry whose time is `entry_ms`.
    pub fn of(payload: &[u8], entry_ms: u64) -> Self {
        let commands = batches(payload)
            .flatten()
            .flat_map(|batch| batch.commands().flatten());
        let restored = commands.filter_map(|command| {
            let Command::Restore { offset, state, .. } = command else {
                return None;
            };
            Some((offset, state.time_ms.min(entry_ms)))
        });
        let restored = restored.collect();
        Self { entry_ms, restored }
    }

    /// The time of the message whose publish payload starts at `offset`, in milliseconds
    /// since 1970.
    pub fn at(&self, offset: u32) -> u64 {
        let found = self
            .restored
            .binary_search_by_key(&offset, |(offset, _)| *offset);
        found.map_or(self.entry_ms, |at| self.restored[at].1)
    }
}

/// The iterator that [`batches`] returns.
#[derive(Clone, Debug)]
pub struct Batches<'a> {
    whole: usize,
    rest: &'a [u8],
    failed: bool,
}

impl<'a> Batches<'a> {
    /// For batches that begin at `offset` of their entry's payload.
    #[must_use]
    pub fn at(self, offset: usize) -> Self {
        Self {
            whole: self.whole + offset,
            ..self
        }
    }

    fn decode(&mut self) -> Result<Batch<'a>> {
        let rest = &mut self.rest;
        let session = SessionId {
            node: take_u64(rest, "session")?,
            incarnation: take_u64(rest, "session")?,
            id: take_u64(rest, "session")?,
        };
        let first_seq = take_u64(rest, "sequence number")?;
        let count = take_u32(rest, "command count")?;
        let len = take_u32(rest, "batch length")? as usize;
        let speculation = Speculation::decode(take_u64(rest, "speculation")?);
        let offset = self.whole - rest.len();
        let encoded = take(rest, len, "batch")?;
        Ok(Batch {
            session,
            first_seq,
            count,
            speculation,
            offset,
            encoded,
        })
    }
}

impl<'a> Iterator for Batches<'a> {
    type Item = Result<Batch<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() || self.failed {
            return None;
        }
        let batch = self.decode();
        self.failed = batch.is_err();
        Some(batch)
    }
}

/// The iterator that [`Batch::commands`] returns.
#[derive(Clone, Debug)]
pub struct Commands<'a> {
    rest: &'a [u8],
    offset: usize,
    failed: bool,
}

impl<'a> Commands<'a> {
    fn decode(&mut self) -> Result<Command<'a>> {
        let rest = &mut self.rest;
        let kind = take_u8(rest, "command kind")?;
        let len = take_u32(rest, "command length")? as usize;
        let mut payload = take(rest, len, "command")?;
        self.offset += COMMAND_HEADER_LEN + len;
        if kind == KIND_BROADCAST {
            take_u64(&mut payload, "broadcast")?;
        }
        let invalid = |what| move |_| Error::Invalid(what);
        let end = self.offset;
        let start_of = |last: &[u8]| {
            u32::try_from(end - last.len()).map_err(|_| Error::Invalid("entry over 4 GiB"))
        };
        Ok(match kind {
            KIND_PUBLISH | KIND_BROADCAST => Command::Publish {
                offset: start_of(payload)?,
                payload,
            },
            KIND_RESTORE => {
                let state = queue::Restore::decode(take_long(&mut payload, "restore")?)
                    .map_err(invalid("restore"))?;
                Command::Restore {
                    offset: start_of(payload)?,
                    payload,
                    state,
                }
            }
            KIND_APPEND => {
                let append = queue::Append::decode(take_long(&mut payload, "append")?)
                    .map_err(invalid("append"))?;
                Command::Append {
                    offset: start_of(payload)?,
                    payload,
                    append,
                }
            }
            KIND_CALL => {
                let request = take_long(&mut payload, "request")?;
                Command::Call {
                    offset: start_of(payload)?,
                    payload,
                    request,
                }
            }
            KIND_SETTLE => {
                let outcome = Outcome::decode(take_u8(&mut payload, "outcome")?)?;
                Command::Settle {
                    outcome,
                    ranges: take_ranges(payload)?,
                }
            }
            KIND_MODIFY => {
                Command::Modify(queue::Modify::decode(payload).map_err(invalid("modify"))?)
            }
            KIND_ATTACH => {
                Command::Attach(queue::Attach::decode(payload).map_err(invalid("attach"))?)
            }
            KIND_CANCEL => {
                Command::Cancel(queue::Cancel::decode(payload).map_err(invalid("cancel"))?)
            }
            KIND_GET => Command::Get(queue::Get::decode(payload).map_err(invalid("get"))?),
            KIND_ROOM => Command::Room(take_u32(&mut payload, "size")?),
            KIND_PURGE => Command::Purge,
            KIND_STAT => Command::Stat,
            KIND_READ => Command::Read(queue::Read::decode(payload).map_err(invalid("read"))?),
            KIND_DELETE => {
                Command::Delete(queue::Delete::decode(payload).map_err(invalid("delete"))?)
            }
            KIND_WRITTEN => {
                Command::Written(queue::Written::decode(payload).map_err(invalid("written"))?)
            }
            KIND_REPLIES_RECEIVED => Command::RepliesReceived(
                queue::RepliesReceived::decode(payload).map_err(invalid("received"))?,
            ),
            KIND_GRANT => Command::Grant(queue::Grant::decode(payload).map_err(invalid("grant"))?),
            KIND_EARLY_RECEIPTS => Command::EarlyReceipts(
                queue::EarlyReceipts::decode(payload).map_err(invalid("receipts"))?,
            ),
            KIND_FENCED => {
                Command::Fenced(queue::Fenced::decode(payload).map_err(invalid("fenced"))?)
            }
            KIND_MESSAGES_LOST => Command::MessagesLost(
                queue::MessagesLost::decode(payload).map_err(invalid("loss"))?,
            ),
            KIND_CHANGE_BACKUP => Command::ChangeBackup(
                queue::ChangeBackup::decode(payload).map_err(invalid("snapshot"))?,
            ),
            KIND_LEASE => Command::Lease(queue::Lease::decode(payload).map_err(invalid("lease"))?),
            KIND_END_HANDOVER => Command::EndHandover,
            KIND_TICK => Command::Tick,
            KIND_REMOVE_DEAD_LETTERS => {
                let exit = Exit::ALL
                    .get(usize::from(take_u8(&mut payload, "exit")?))
                    .ok_or(Error::Invalid("exit"))?;
                Command::RemoveDeadLetters(*exit, take_ranges(payload)?)
            }
            KIND_ENTRIES_LOST => Command::EntriesLost(take_ranges(payload)?),
            KIND_PARTS_LOST => {
                Command::PartsLost(take_u64(&mut payload, "index")?, take_ranges(payload)?)
            }
            KIND_CONFIGURE => {
                Command::Configure(queue::Configure::decode(payload).map_err(invalid("configure"))?)
            }
            KIND_SESSION_DOWN => {
                let down = queue::SessionDown::decode(payload).map_err(invalid("session down"))?;
                Command::SessionDown(SessionId {
                    node: down.node,
                    incarnation: down.incarnation,
                    id: down.id,
                })
            }
            KIND_NODE_DOWN => {
                let down = queue::NodeDown::decode(payload).map_err(invalid("node down"))?;
                Command::NodeDown {
                    node: down.node,
                    incarnation: down.incarnation,
                }
            }
            KIND_CLOCK_LAG => {
                Command::ClockLag(queue::ClockLag::decode(payload).map_err(invalid("clock lag"))?)
            }
            KIND_NODE_UNREACHABLE => {
                let unreachable =
                    queue::NodeUnreachable::decode(payload).map_err(invalid("node unreachable"))?;
                Command::NodeUnreachable {
                    node: unreachable.node,
                    incarnation: unreachable.incarnation,
                }
            }
            _ => return Err(Error::Invalid("command kind")),
        })
    }
}

impl<'a> Iterator for Commands<'a> {
    type Item = Result<Command<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() || self.failed {
            return None;
        }
        let command = self.decode();
        self.failed = command.is_err();
        Some(command)
    }
}

fn take<'a>(rest: &mut &'a [u8], len: usize, what: &'static str) -> Result<&'a [u8]> {
    let (taken, left) = rest.split_at_checked(len).ok_or(Error::Truncated(what))?;
    *rest = left;
    Ok(taken)
}

fn take_u8(rest: &mut &[u8], what: &'static str) -> Result<u8> {
    take(rest, 1, what).map(|mut bytes| bytes.get_u8())
}

fn take_u32(rest: &mut &[u8], what: &'static str) -> Result<u32> {
    take(rest, 4, what).map(|mut bytes| bytes.get_u32_le())
}

fn take_u64(rest: &mut &[u8], what: &'static str) -> Result<u64> {
    take(rest, 8, what).map(|mut bytes| bytes.get_u64_le())
}

fn take_short<'a>(rest: &mut &'a [u8], what: &'static str) -> Result<&'a [u8]> {
    let len = take_u8(rest, what)? as usize;
    take(rest, len, what)
}

fn take_long<'a>(rest: &mut &'a [u8], what: &'static str) -> Result<&'a [u8]> {
    let len = take_u32(rest, what)? as usize;
    take(rest, len, what)
}

fn take_ranges(mut rest: &[u8]) -> Result<Vec<NumberRange>> {
    let mut ranges = Vec::with_capacity(rest.len() / 12);
    while !rest.is_empty() {
        ranges.push(take_range(&mut rest)?);
    }
    Ok(ranges)
}

fn take_range(rest: &mut &[u8]) -> Result<NumberRange> {
    let range = NumberRange {
        first: take_u64(rest, "range")?,
        len: take_u32(rest, "range")?,
    };
    if range.len == 0 {
        Err(Error::Invalid("empty range"))
    } else {
        Ok(range)
    }
}

mod broadcast;
mod chunk;
mod events;
mod exit;
mod peek;
mod span;
mod speculation;
#[cfg(test)]
mod tests;
mod writer;

pub use self::broadcast::{Part, PayloadId, messages, parts};
pub use self::chunk::ChunkHead;
pub use self::events::{Delivery, Events};
pub use self::exit::Exit;
pub use self::peek::{
    may_be_throttled, only_acknowledges, only_settles, peek, peek_read, reads_ready_messages,
};
pub use self::span::{for_intact_commands, is_in_hole};
pub use self::speculation::Speculation;
pub use self::writer::{BatchWriter, system};
