//! The events that a queue sends to a session: confirms, replies and deliveries.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use prost::Message as _;

use super::{
    Error, NumberRange, Result, decode_protobuf, take_bytes, take_number_range, take_u8, take_u32,
    take_u64,
};
use crate::buffer::Append;
use crate::{GroupId, MessageNumber, queue};

// The flags of a delivery.
const FLAG_REDELIVERED: u8 = 1;
const FLAG_EARLY: u8 = 2;

/// The length of the encoded fields of `Events` that precede its lists.
const EVENTS_FIXED_LEN: usize = 4 * size_of::<u64>() + size_of::<u32>();
/// The length of the encoded fields of a delivery that precede the length of its payload.
const DELIVERY_FIXED_LEN: usize = 3 * size_of::<u64>() + 3 * size_of::<u32>() + size_of::<u8>();

/// The buffer capacity that is reserved for the fields of a delivery that precede its payload.
const DELIVERY_HEADER_CAPACITY: usize = 48;
/// The buffer capacity that is reserved for encoding `Events`, apart from the deliveries.
const EVENTS_HEADER_CAPACITY: usize = 64;

/// A message that a queue sends to a consumer's session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The session's number for the consumer; 0 if this answers a basic.get.
    pub consumer: u32,
    /// The number of this delivery to the consumer, counted from 1 without gaps; 0 for a basic.get.
    pub delivery_id: u64,
    /// The message's sequence number in its queue, by which acks and rejects refer to it. In a
    /// stream, the message's offset; for a chunk of several messages, the offset of the first that
    /// the consumer has asked for.
    pub number: MessageNumber,
    /// For a basic.get, the sequence number of the command that this answers. For a stream, the
    /// offset at which the consumer's previous delivery left off, so that the session can detect a
    /// missed delivery. Otherwise 0.
    pub get_seq_or_previous_offset: u64,
    /// Whether the message was delivered before.
    pub redelivered: bool,
    /// Whether the leader sends this before the delivery is committed. A session that accepts it
    /// must send a receipt: see [`Command::EarlyReceipts`](super::Command::EarlyReceipts).
    pub is_early: bool,
    /// How often the message was delivered before.
    pub earlier_delivery_count: u32,
    /// How many earlier deliveries of the message failed.
    pub failed_delivery_count: u32,
    /// The [`Events::numbering_id`] of the events with which this delivery came.
    pub numbering_id: u64,
    /// A publish payload, which [`StoredMessage::decode`](super::StoredMessage::decode) reads, or a
    /// [chunk](super::StreamChunkHeader) of a stream.
    pub payload: Bytes,
}

/// What a queue tells one session after it has applied an entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Events {
    /// The queue's Raft group.
    pub group: GroupId,
    /// The sending leader's recovery epoch, which changes with each forced recovery after quorum
    /// loss. Terms can only be compared within one epoch.
    pub recovery_epoch: u64,
    /// The term of the leader that sends this.
    pub term: u64,
    /// The queue has applied all of the session's commands up to this sequence number. The
    /// publishes among them are confirmed, except for the refused ones.
    pub last_applied_seq: u64,
    /// The session's credit: how many bytes of batches it may have sent that the queue has not
    /// applied yet. 0 means that the credit is unchanged.
    pub credit_bytes: u32,
    /// The sequence numbers of publishes that the queue did not accept.
    pub refused_publishes: Vec<NumberRange>,
    /// Replies to commands, each with the command's sequence number.
    pub replies: Vec<(u64, queue::Reply)>,
    /// Messages for consumers, in the order in which they must be delivered.
    pub deliveries: Vec<Delivery>,
    /// Changes when the queue goes on without a part of its log; 0 before that. Only set with
    /// deliveries. See [`numbering_epoch`].
    pub numbering_id: u64,
}

/// A number that changes whenever a queue may have given the numbers of its earlier messages to
/// other ones: with a forced recovery, and when it goes on without a part of its log. It is 0
/// before either.
pub fn numbering_epoch(recovery_epoch: u64, numbering_id: u64) -> u64 {
    // Spreads a change of the id over all bits, so that a change of the epoch does not cancel it.
    const ODD_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
    recovery_epoch ^ numbering_id.wrapping_mul(ODD_FACTOR)
}

impl Events {
    /// Appends the encoded events to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        let deliveries_capacity: usize = self
            .deliveries
            .iter()
            .map(|delivery| DELIVERY_HEADER_CAPACITY + delivery.payload.len())
            .sum();
        out.reserve(EVENTS_HEADER_CAPACITY + deliveries_capacity);

        out.put_u64_le(self.group.get());
        out.put_u64_le(self.recovery_epoch);
        out.put_u64_le(self.term);
        out.put_u64_le(self.last_applied_seq);
        out.put_u32_le(self.credit_bytes);

        out.put_u32_le(self.refused_publishes.len() as u32);
        for range in &self.refused_publishes {
            out.put_u64_le(range.first);
            out.put_u32_le(range.len);
        }

        out.put_u32_le(self.replies.len() as u32);
        for (seq, reply) in &self.replies {
            out.put_u64_le(*seq);
            out.put_u32_le(reply.encoded_len() as u32);
            reply.encode(out).expect("a BytesMut grows as needed");
        }

        out.put_u32_le(self.deliveries.len() as u32);
        for delivery in &self.deliveries {
            delivery.encode(out);
        }

        // Older format versions have no such id, and allow nothing after the deliveries.
        if self.numbering_id != 0 {
            out.put_u64_le(self.numbering_id);
        }
    }

    /// Decodes what [`Events::encode`] wrote. The payloads of deliveries are slices of `bytes`, not
    /// copies.
    ///
    /// # Errors
    /// If `bytes` is truncated, has an invalid field, or goes on after the last field.
    pub fn decode(bytes: &Bytes) -> Result<Self> {
        let input = &mut &bytes[..];
        let mut events = Self {
            group: GroupId(take_u64(input, "group")?),
            recovery_epoch: take_u64(input, "recovery epoch")?,
            term: take_u64(input, "term")?,
            last_applied_seq: take_u64(input, "applied")?,
            credit_bytes: take_u32(input, "credit")?,
            ..Self::default()
        };

        let refused_count = take_u32(input, "refused count")?;
        for _ in 0..refused_count {
            events.refused_publishes.push(take_number_range(input)?);
        }

        let reply_count = take_u32(input, "reply count")?;
        for _ in 0..reply_count {
            let seq = take_u64(input, "reply number")?;
            let len = take_u32(input, "reply length")? as usize;
            let reply = decode_protobuf(take_bytes(input, len, "reply")?, "reply")?;
            events.replies.push((seq, reply));
        }

        let delivery_count = take_u32(input, "delivery count")?;
        for _ in 0..delivery_count {
            events.deliveries.push(Delivery::decode(input, bytes)?);
        }

        if !input.is_empty() {
            events.numbering_id = take_u64(input, "numbering id")?;
            for delivery in &mut events.deliveries {
                delivery.numbering_id = events.numbering_id;
            }
        }
        if !input.is_empty() {
            return Err(Error::Invalid("end of events"));
        }
        Ok(events)
    }

    /// The ranges of `bytes` that are payloads of deliveries, if encoded events begin at `start`.
    /// Decodes nothing else.
    ///
    /// # Errors
    /// If `bytes` is truncated.
    pub fn payload_ranges(bytes: &[u8], start: usize) -> Result<Vec<Range<usize>>> {
        let input = &mut &bytes[..];
        take_bytes(input, start + EVENTS_FIXED_LEN, "events")?;
        for _ in 0..take_u32(input, "refused count")? {
            take_number_range(input)?;
        }
        for _ in 0..take_u32(input, "reply count")? {
            take_u64(input, "reply number")?;
            let len = take_u32(input, "reply length")? as usize;
            take_bytes(input, len, "reply")?;
        }

        let mut ranges = Vec::new();
        for _ in 0..take_u32(input, "delivery count")? {
            take_bytes(input, DELIVERY_FIXED_LEN, "delivery")?;
            let len = take_u32(input, "delivery length")? as usize;
            let offset = bytes.len() - input.len();
            take_bytes(input, len, "delivery payload")?;
            ranges.push(offset..offset + len);
        }
        Ok(ranges)
    }
}

impl Delivery {
    #[inline]
    fn encode(&self, out: &mut BytesMut) {
        let mut flags = 0;
        if self.redelivered {
            flags |= FLAG_REDELIVERED;
        }
        if self.is_early {
            flags |= FLAG_EARLY;
        }

        out.put_u32_le(self.consumer);
        out.put_u64_le(self.delivery_id);
        out.put_u64_le(self.number.get());
        out.put_u64_le(self.get_seq_or_previous_offset);
        out.put_u8(flags);
        out.put_u32_le(self.earlier_delivery_count);
        out.put_u32_le(self.failed_delivery_count);
        out.put_u32_le(self.payload.len() as u32);
        out.put_slice(&self.payload);
    }

    /// Takes a delivery from the front of `input`, which is a part of `buffer`. Its payload shares
    /// that buffer.
    #[inline]
    fn decode(input: &mut &[u8], buffer: &Bytes) -> Result<Self> {
        let consumer = take_u32(input, "delivery")?;
        let delivery_id = take_u64(input, "delivery")?;
        let number = MessageNumber(take_u64(input, "delivery")?);
        let get_seq_or_previous_offset = take_u64(input, "delivery")?;
        let flags = take_u8(input, "delivery")?;
        let earlier_delivery_count = take_u32(input, "delivery")?;
        let failed_delivery_count = take_u32(input, "delivery")?;
        let len = take_u32(input, "delivery length")? as usize;
        let payload = buffer.slice_ref(take_bytes(input, len, "delivery payload")?);

        Ok(Self {
            consumer,
            delivery_id,
            number,
            get_seq_or_previous_offset,
            redelivered: flags & FLAG_REDELIVERED != 0,
            is_early: flags & FLAG_EARLY != 0,
            earlier_delivery_count,
            failed_delivery_count,
            numbering_id: 0,
            payload,
        })
    }
}
