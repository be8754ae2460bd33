//! The wire format of Raft messages, with entry payloads stored out of line.
//!
//! raft-rs copies entries at every step. So it only gets a placeholder with the payload's length;
//! the payload itself stays in one buffer from the peer link to the log.
//!
//! ```text
//! envelope = head_len:u32 head payload*      little-endian
//! head     = fence raft's Message; the data of a normal entry that has a payload is payload_len:u32
//! fence    = recovery_epoch:u64
//! ```
//!
//! The fence is the sender's recovery epoch, or 0 if its group had no forced recovery.
//!
//! The payloads follow in the order of their entries. Entries of other types, and those without a
//! payload, are inline in the head. An empty head, which no Raft message has, is followed by a log
//! report (see [`super::log_loss`]):
//!
//! ```text
//! report = from:u64 incarnation:u64 last_index:u64 applied:u64 may_have_lost_log:u8 [is_pair:u8]
//! ```
//!
//! The `is_two_voter_group` byte is 1, and is present only if the sender and the receiver are the
//! group's only voters.
//!
//! A `head_len` of 0xffff_ffff is followed by a [`RepairMessage`].

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost_raft::Message as _;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use warren_proto::transport::RepairMessage;

use super::entry::decode_entry;
use crate::NodeId;

/// The length in bytes of the field `head_len`, with which every envelope begins.
const LENGTH_PREFIX_BYTES: usize = 4;

/// The length in bytes of the sender's recovery epoch (which identifies the group's latest forced
/// recovery). It precedes the encoded Raft message.
const RECOVERY_EPOCH_BYTES: usize = 8;

/// The value of `head_len` that says that a log report follows, and no Raft message.
const LOG_REPORT_MARKER: u32 = 0;

/// The length in bytes of a log report without the `is_two_voter_group` byte.
const LOG_REPORT_BYTES: usize = 33;

/// The length in bytes of a log report with the `is_two_voter_group` byte.
const TWO_VOTER_LOG_REPORT_BYTES: usize = LOG_REPORT_BYTES + 1;

/// The bytes in the place of `head_len` that mark a repair message.
const REPAIR_MESSAGE_MARKER: [u8; LENGTH_PREFIX_BYTES] = [u8::MAX; LENGTH_PREFIX_BYTES];

/// The types of the messages that a leader and its followers exchange while all is well.
const STEADY_STATE_MESSAGE_TYPES: [u8; 6] = [
    MessageType::MsgAppend as u8,
    MessageType::MsgAppendResponse as u8,
    MessageType::MsgHeartbeat as u8,
    MessageType::MsgHeartbeatResponse as u8,
    MessageType::MsgReadIndex as u8,
    MessageType::MsgReadIndexResp as u8,
];

/// Identifies a log entry by its index and term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EntryId {
    pub(super) index: u64,
    pub(super) term: u64,
}

impl EntryId {
    pub(super) fn of(entry: &Entry) -> Self {
        Self {
            index: entry.index,
            term: entry.term,
        }
    }
}

/// Returns the placeholder that raft-rs gets instead of `payload`: the payload's length, or nothing
/// for an empty payload.
pub(super) fn payload_placeholder(payload: &[u8]) -> Vec<u8> {
    let len = u32::try_from(payload.len()).expect("a proposal is shorter than 4 GiB");
    if len == 0 {
        Vec::new()
    } else {
        len.to_le_bytes().to_vec()
    }
}

/// The payload length in the entry's placeholder; `None` if the entry has no placeholder.
pub(super) fn payload_len_in_placeholder(entry: &Entry) -> Option<usize> {
    if entry.entry_type != EntryType::EntryNormal as i32 || entry.data.is_empty() {
        return None;
    }
    let len = <[u8; 4]>::try_from(entry.data.as_slice()).ok()?;
    usize::try_from(u32::from_le_bytes(len)).ok()
}

/// A replica's report to its peers of where its log ends, and whether it may have lost the log: see
/// [`super::log_loss`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogReport {
    pub(super) from: NodeId,
    /// The incarnation of the sender's node.
    pub(super) incarnation: u64,
    pub(super) last_index: u64,
    pub(super) applied_index: u64,
    /// Whether the sender is in the log-loss state.
    pub(super) may_have_lost_log: bool,
    /// The sender and the receiver are the group's only voters.
    pub(super) is_two_voter_group: bool,
}

/// Encodes a log report in the wire format that replicas exchange.
pub(super) fn encode_log_report(report: &LogReport) -> Bytes {
    let mut out = BytesMut::with_capacity(LENGTH_PREFIX_BYTES + TWO_VOTER_LOG_REPORT_BYTES);
    out.put_u32_le(LOG_REPORT_MARKER);
    out.put_u64_le(report.from.get());
    out.put_u64_le(report.incarnation);
    out.put_u64_le(report.last_index);
    out.put_u64_le(report.applied_index);
    out.put_u8(report.may_have_lost_log.into());
    if report.is_two_voter_group {
        out.put_u8(1);
    }
    out.freeze()
}

/// Decodes a log report. Returns `None` if the envelope is something else, or is malformed.
pub(super) fn decode_log_report(mut bytes: &[u8]) -> Option<LogReport> {
    let is_two_voter_group = match bytes.len().checked_sub(LENGTH_PREFIX_BYTES)? {
        LOG_REPORT_BYTES => false,
        TWO_VOTER_LOG_REPORT_BYTES => true,
        _ => return None,
    };
    let mark = bytes.get_u32_le();
    if mark != LOG_REPORT_MARKER {
        return None;
    }

    Some(LogReport {
        from: NodeId(bytes.get_u64_le()),
        incarnation: bytes.get_u64_le(),
        last_index: bytes.get_u64_le(),
        applied_index: bytes.get_u64_le(),
        may_have_lost_log: bytes.get_u8() != 0,
        is_two_voter_group,
    })
}

/// Encodes a repair request or answer in the wire format that replicas exchange.
pub(super) fn encode_repair_message(message: &RepairMessage) -> Bytes {
    let mut out = REPAIR_MESSAGE_MARKER.to_vec();
    prost::Message::encode(message, &mut out).expect("a Vec grows as needed");
    out.into()
}

/// Decodes a repair message. Returns `None` if the envelope is something else, or is malformed.
pub(super) fn decode_repair_message(bytes: &Bytes) -> Option<RepairMessage> {
    let encoded = bytes.strip_prefix(&REPAIR_MESSAGE_MARKER)?;
    prost::Message::decode(bytes.slice_ref(encoded)).ok()
}

/// A decoded message, with its sender's recovery epoch and its entries' payloads, which are slices
/// of the envelope.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DecodedMessage {
    pub(super) message: Message,
    pub(super) payloads: Vec<(EntryId, Bytes)>,
    /// The sender's recovery epoch.
    pub(super) recovery_epoch: u64,
}

/// Encodes `message` as an envelope, with the sender's `recovery_epoch`. `find_payload` looks up
/// the payload for each placeholder.
pub(super) fn encode<E>(
    message: &Message,
    recovery_epoch: u64,
    mut find_payload: impl FnMut(EntryId) -> Result<Bytes, E>,
) -> Result<Bytes, E> {
    let mut payloads = Vec::new();
    for entry in &message.entries {
        if payload_len_in_placeholder(entry).is_some() {
            payloads.push(find_payload(EntryId::of(entry))?);
        }
    }

    let head_len = RECOVERY_EPOCH_BYTES + message.encoded_len();
    let payloads_len: usize = payloads.iter().map(Bytes::len).sum();
    let mut out = BytesMut::with_capacity(LENGTH_PREFIX_BYTES + head_len + payloads_len);
    out.put_u32_le(u32::try_from(head_len).expect("a message without its payloads is short"));
    out.put_u64_le(recovery_epoch);
    message
        .encode(&mut out)
        .expect("a BytesMut grows as needed");
    for payload in payloads {
        out.put_slice(&payload);
    }
    Ok(out.freeze())
}

/// Whether an envelope has one of the messages that a leader and its followers exchange while all
/// is well: an append, a heartbeat, a leadership confirmation, or the answer to one of these.
pub fn is_steady_state_message(mut bytes: &[u8]) -> bool {
    /// The protobuf key of a message's first field, which is its type.
    const MESSAGE_TYPE_FIELD_KEY: u8 = 1 << 3;

    let Ok(head_len) = bytes.try_get_u32_le() else {
        return false;
    };
    match bytes.get(RECOVERY_EPOCH_BYTES..head_len as usize) {
        Some([MESSAGE_TYPE_FIELD_KEY, message_type, ..]) => {
            STEADY_STATE_MESSAGE_TYPES.contains(message_type)
        }
        _ => false,
    }
}

/// Decodes a Raft message with its payloads. Returns `None` if the bytes are malformed.
pub(super) fn decode(mut bytes: Bytes) -> Option<DecodedMessage> {
    let head_len = bytes.try_get_u32_le().ok()? as usize;
    if bytes.len() < head_len {
        return None;
    }
    let mut head = bytes.split_to(head_len);
    let recovery_epoch = head.try_get_u64_le().ok()?;
    let message = Message::decode(head).ok()?;

    // The accessors of raft-rs panic on an unknown message type or entry type.
    MessageType::from_i32(message.msg_type)?;

    let mut payloads = Vec::new();
    for entry in &message.entries {
        let entry_type = EntryType::from_i32(entry.entry_type)?;
        if entry_type != EntryType::EntryNormal || entry.data.is_empty() {
            continue;
        }
        let payload_len = payload_len_in_placeholder(entry)?;
        if payload_len == 0 || payload_len > bytes.len() {
            return None;
        }
        payloads.push((EntryId::of(entry), bytes.split_to(payload_len)));
    }

    if !bytes.is_empty() {
        return None;
    }
    Some(DecodedMessage {
        message,
        payloads,
        recovery_epoch,
    })
}

/// Returns the byte ranges of the encoded Raft `message` that hold its entries' proposals: their
/// data without the entry headers. Returns none if the message is malformed.
pub fn proposal_byte_ranges(message: &Bytes) -> impl Iterator<Item = Range<usize>> {
    let payloads = match decode(message.clone()) {
        Some(decoded) => decoded.payloads,
        None => Vec::new(),
    };

    // The payloads are the end of the envelope, and each ends with its proposal.
    let payloads_len: usize = payloads.iter().map(|(_, data)| data.len()).sum();
    let mut end = message.len() - payloads_len;
    payloads.into_iter().filter_map(move |(_, data)| {
        end += data.len();
        let proposal = decode_entry(&data)?.payload;
        Some(end - proposal.len()..end)
    })
}

/// The index of the snapshot that an encoded Raft message announces. Returns `None` for any other
/// message.
pub(super) fn announced_snapshot_index(envelope: &[u8]) -> Option<u64> {
    let message = decode(Bytes::copy_from_slice(envelope))?.message;
    if message.get_msg_type() != MessageType::MsgSnapshot {
        return None;
    }
    Some(message.get_snapshot().get_metadata().index)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    fn entry(index: u64, kind: EntryType, data: &[u8]) -> Entry {
        let mut entry = Entry {
            index,
            term: 3,
            data: data.to_vec(),
            ..Entry::default()
        };
        entry.set_entry_type(kind);
        entry
    }

    fn message() -> (Message, Vec<(EntryId, Bytes)>) {
        let payloads = [
            (4, Bytes::from_static(b"four")),
            (7, Bytes::from(vec![7; 70_000])),
        ];
        let mut message = Message {
            from: 1,
            to: 2,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgAppend);
        message.entries = vec![
            entry(
                4,
                EntryType::EntryNormal,
                &payload_placeholder(&payloads[0].1),
            ),
            entry(5, EntryType::EntryNormal, b""),
            entry(6, EntryType::EntryConfChangeV2, b"as it is"),
            entry(
                7,
                EntryType::EntryNormal,
                &payload_placeholder(&payloads[1].1),
            ),
        ];
        let placed = payloads.map(|(index, payload)| (EntryId { index, term: 3 }, payload));
        (message, placed.to_vec())
    }

    fn encoded() -> Bytes {
        let (message, payloads) = message();
        let find = |entry_id| {
            Ok::<_, Infallible>(
                payloads
                    .iter()
                    .find(|(at, _)| *at == entry_id)
                    .expect("named")
                    .1
                    .clone(),
            )
        };
        encode(&message, 7, find).expect("every payload is found")
    }

    #[test]
    fn payloads_travel_beside_the_message() {
        let (message, payloads) = message();
        let decoded = DecodedMessage {
            message,
            payloads,
            recovery_epoch: 7,
        };
        assert_eq!(decode(encoded()), Some(decoded));
        let end = encoded().len();
        assert_eq!(
            proposal_byte_ranges(&encoded()).last(),
            Some(end - 70_000 + crate::group::entry::ENTRY_HEADER_LEN..end)
        );
    }

    #[test]
    fn truncated_or_inconsistent_messages_are_refused() {
        let whole = encoded();
        for len in (0..200).chain(whole.len() - 3..whole.len()) {
            assert_eq!(decode(whole.slice(..len)), None, "cut to {len} bytes");
        }
        let longer = [&whole[..], b"x"].concat();
        assert_eq!(decode(longer.into()), None);
        for data in [&b"abc"[..], b"\0\0\0\0", b"abcde"] {
            let message = Message {
                entries: vec![entry(1, EntryType::EntryNormal, data)],
                ..Message::default()
            };
            let bytes = encode(&message, 0, |_| Ok::<_, Infallible>(Bytes::new()))
                .expect("nothing is looked up");
            assert_eq!(decode(bytes), None, "an entry that names {data:?}");
        }
    }
}
