//! The events that a queue sends to a session: confirms, replies and deliveries.

use bytes::{Bytes, BytesMut};
use prost::Message as _;

use super::{Error, NumberRange, Result, take, take_range, take_u8, take_u32, take_u64};
use crate::buffer::Append;
use crate::queue;

const FLAG_REDELIVERED: u8 = 1;
const FLAG_EARLY: u8 = 2;

/// A message that a queue sends to a consumer's session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The session's number for the consumer; 0 if this answers a basic.get.
    pub consumer: u32,
    /// The number of this delivery to the consumer, counted from 1 without gaps; 0 for a basic.get.
    pub delivery_id: u64,
    /// The message's sequence number in its queue, by which settlements refer to it. In a stream,
    /// the message's offset; for a chunk, that of the first message that the consumer has asked
    /// for.
    pub seq: u64,
    /// For a basic.get, the sequence number of the command that this answers. For a stream, the
    /// offset at which the consumer's previous delivery left off, so that the session can detect a
    /// missed delivery. Otherwise 0.
    pub get_seq: u64,
    /// Whether the message was delivered before.
    pub redelivered: bool,
    /// Whether the leader sends this before the delivery is committed. A session that accepts it
    /// must send a receipt: see [`Command::EarlyReceipts`](super::Command::EarlyReceipts).
    pub is_early: bool,
    /// How often the message was delivered before.
    pub acquired: u32,
    /// How many earlier deliveries of the message failed.
    pub failed: u32,
    /// The publish payload; [`Stored::decode`](super::Stored::decode) reads it. Or a
    /// [chunk](super::ChunkHead).
    pub payload: Bytes,
}

/// What a queue tells one session after it has applied an entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Events {
    /// The queue's group.
    pub group: u64,
    /// The recovery epoch of the leader that sends this. Terms can only be compared within one
    /// epoch.
    pub recovery_epoch: u64,
    /// The term of the leader that sends this.
    pub term: u64,
    /// The queue has applied all of the session's commands up to this sequence number. The
    /// publishes among them are confirmed, except for those in `refused`.
    pub applied: u64,
    /// The session's credit: how many bytes of batches it may have sent beyond `applied`. 0 leaves
    /// it as it is.
    pub credit: u32,
    /// The sequence numbers of publishes that the queue did not accept.
    pub refused: Vec<NumberRange>,
    /// Replies to commands, each with the command's sequence number.
    pub replies: Vec<(u64, queue::Reply)>,
    /// Messages for consumers, in the order in which they must be delivered.
    pub deliveries: Vec<Delivery>,
}

impl Events {
    /// Appends the encoded events to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        let bodies: usize = self.deliveries.iter().map(|d| d.payload.len() + 48).sum();
        out.reserve(64 + bodies);
        out.put_u64_le(self.group);
        out.put_u64_le(self.recovery_epoch);
        out.put_u64_le(self.term);
        out.put_u64_le(self.applied);
        out.put_u32_le(self.credit);
        out.put_u32_le(self.refused.len() as u32);
        for range in &self.refused {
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
            out.put_u32_le(delivery.consumer);
            out.put_u64_le(delivery.delivery_id);
            out.put_u64_le(delivery.seq);
            out.put_u64_le(delivery.get_seq);
            let redelivered = if delivery.redelivered {
                FLAG_REDELIVERED
            } else {
                0
            };
            out.put_u8(redelivered | if delivery.is_early { FLAG_EARLY } else { 0 });
            out.put_u32_le(delivery.acquired);
            out.put_u32_le(delivery.failed);
            out.put_u32_le(delivery.payload.len() as u32);
            out.put_slice(&delivery.payload);
        }
    }

    /// Decodes what [`Events::encode`] wrote. The payloads of deliveries are slices of `bytes`, not
    /// copies.
    pub fn decode(bytes: &Bytes) -> Result<Self> {
        let mut rest: &[u8] = bytes;
        let mut events = Self {
            group: take_u64(&mut rest, "group")?,
            recovery_epoch: take_u64(&mut rest, "recovery epoch")?,
            term: take_u64(&mut rest, "term")?,
            applied: take_u64(&mut rest, "applied")?,
            credit: take_u32(&mut rest, "credit")?,
            ..Self::default()
        };
        for _ in 0..take_u32(&mut rest, "refused count")? {
            events.refused.push(take_range(&mut rest)?);
        }
        for _ in 0..take_u32(&mut rest, "reply count")? {
            let seq = take_u64(&mut rest, "reply number")?;
            let len = take_u32(&mut rest, "reply length")? as usize;
            let reply = queue::Reply::decode(take(&mut rest, len, "reply")?)
                .map_err(|_| Error::Invalid("reply"))?;
            events.replies.push((seq, reply));
        }
        for _ in 0..take_u32(&mut rest, "delivery count")? {
            let consumer = take_u32(&mut rest, "delivery")?;
            let delivery_id = take_u64(&mut rest, "delivery")?;
            let seq = take_u64(&mut rest, "delivery")?;
            let get_seq = take_u64(&mut rest, "delivery")?;
            let flags = take_u8(&mut rest, "delivery")?;
            let acquired = take_u32(&mut rest, "delivery")?;
            let failed = take_u32(&mut rest, "delivery")?;
            let len = take_u32(&mut rest, "delivery length")? as usize;
            let payload = bytes.slice_ref(take(&mut rest, len, "delivery payload")?);
            events.deliveries.push(Delivery {
                consumer,
                delivery_id,
                seq,
                get_seq,
                redelivered: flags & FLAG_REDELIVERED != 0,
                is_early: flags & FLAG_EARLY != 0,
                acquired,
                failed,
                payload,
            });
        }
        if rest.is_empty() {
            Ok(events)
        } else {
            Err(Error::Invalid("end of events"))
        }
    }
}
