//! Reads messages for an operator who browses a queue. It reads one small part at a time, so that
//! the queue can do its normal work in between.

use bytes::Bytes;
use warren_machines::base::{BrowseFrom, BrowsedMessage, BrowsedPart, MessageState};
use warren_model::message::bundle;
use warren_proto::record::MessageTimes;

use super::readers::{StreamLog, end_of_lost};

/// Limits for one part, in messages and in bytes. The message that exceeds the byte limit is still
/// included.
const MESSAGES_MAX: usize = 128;
const BYTES_MAX: usize = 512 << 10;

/// Reads one part of the queue's messages, starting at `from`. Once the part has a message, it ends
/// before an entry that has to be fetched.
pub(super) fn listed(log: &mut dyn StreamLog, from: BrowseFrom) -> BrowsedPart {
    let from = from.start(log.machine().numbers());
    // Fetches one extra message to find out whether there is a next part.
    let found = log.machine().list(from, MESSAGES_MAX + 1);
    let mut part = BrowsedPart::default();
    let mut bytes = 0;
    let mut entry = None;
    for message in found {
        let number = message.number;
        let log_ref = message.log_ref;
        if part.messages.len() == MESSAGES_MAX
            || bytes >= BYTES_MAX
            || (bytes > 0 && !log.fetch(log_ref.index))
        {
            part.next = Some(number);
            break;
        }
        // Messages that were published together share an entry.
        if entry
            .as_ref()
            .is_none_or(|(index, _)| *index != log_ref.index)
        {
            entry = log.entry(log_ref.index).map(|read| (log_ref.index, read));
        }
        let Some((_, (time_ms, payload))) = &entry else {
            continue;
        };
        let start = log_ref.offset as usize;
        let end = start + log_ref.len as usize;
        if payload.len() < end {
            continue;
        }
        let payload = message.annotate(payload.slice(start..end));
        bytes += payload.len();
        part.messages.push(BrowsedMessage {
            number,
            state: message.state,
            deliveries: message.deliveries,
            time_ms: *time_ms,
            payload,
            truncated_bytes: 0,
        });
    }
    part
}

/// The same for a stream.
pub(super) fn stream(log: &mut dyn StreamLog, from: BrowseFrom) -> BrowsedPart {
    let mut part = BrowsedPart::default();
    let mut bytes = 0;
    let from = from.start(log.machine().numbers());
    let stream = log.stream();
    let Some((mut index, mut offset)) = stream.entry_before(from) else {
        return part;
    };
    loop {
        let entry = log.entry(index).or_else(|| {
            offset = end_of_lost(log, index, offset)?;
            Some((0, Bytes::new()))
        });
        let Some((time_ms, payload)) = entry else {
            return part;
        };
        let stream = log.stream();
        let times = MessageTimes::of(&payload, time_ms);
        for span in stream.message_spans(index, &payload) {
            let first = offset;
            offset += u64::from(span.messages);
            if offset <= from || span.len == 0 {
                continue;
            }
            for bundle::UnbundledMessage { nth, payload, cost } in bundle::messages(
                span.payload(&payload),
                from.saturating_sub(first) as u32,
                usize::MAX,
            ) {
                let number = first + u64::from(nth);
                if part.messages.len() == MESSAGES_MAX || bytes >= BYTES_MAX {
                    part.next = Some(number);
                    return part;
                }
                bytes += payload.len() + cost;
                let state = MessageState::Ready;
                let time_ms = times.at(span.start);
                part.messages.push(BrowsedMessage {
                    number,
                    state,
                    deliveries: 0,
                    time_ms,
                    payload,
                    truncated_bytes: 0,
                });
            }
        }
        match stream.entry_after(index) {
            Some(next) if bytes > 0 && !log.fetch(next) => {
                return BrowsedPart {
                    next: Some(offset),
                    ..part
                };
            }
            Some(next) => index = next,
            None => return part,
        }
    }
}
