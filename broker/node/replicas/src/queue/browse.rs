//! Reads messages for an operator who browses a queue. It reads one small part at a time, so that
//! the queue can do its normal work in between.

use bytes::Bytes;
use warren_machines::base::{
    BrowseRange, BrowsedMessage, BrowsedPage, BrowsedQueue, MessageMachine, MessageState,
};
use warren_model::message::bundle;
use warren_proto::MessageNumber;
use warren_proto::record::MessageTimestamps;

use super::readers::{StreamLog, end_offset_of_lost_entry};

/// The most messages in one part.
const PART_MESSAGES_MAX: usize = 128;
/// The size limit for one part. The message that exceeds it is still included.
const PART_BYTES_MAX: usize = 512 << 10;

/// The log entry that was read last.
struct CachedEntry {
    index: u64,
    time_ms: u64,
    payload: Bytes,
}

/// The state of a queue whose machine has applied the log up to `applied_index`.
pub(super) fn describe_queue(machine: &dyn MessageMachine, applied_index: u64) -> BrowsedQueue {
    let stats = machine.message_stats();
    BrowsedQueue {
        applied_index,
        term: machine.base().term,
        message_count: stats.ready_count + stats.unacked_count + stats.delayed_count,
        clock_lag: machine.base().clock_lag,
    }
}

/// Reads the first part of a queue's messages in `range`. Once the part has a message, it ends
/// before an entry that has to be fetched from the disk.
pub(super) fn read_queue_part(log: &mut dyn StreamLog, range: BrowseRange) -> BrowsedPage {
    let first_number = range
        .from
        .first_number(log.machine().message_number_range());
    // One extra message shows whether there is a next part.
    let listed =
        log.machine()
            .list_messages_from(first_number, range.last_index, PART_MESSAGES_MAX + 1);

    let mut part = BrowsedPage::default();
    let mut bytes = 0;
    let mut cache: Option<CachedEntry> = None;
    for message in listed {
        let number = message.number;
        let log_ref = message.log_ref;
        let index = log_ref.index;
        if is_part_full(&part, bytes) || (bytes > 0 && !log.fetch(index)) {
            part.next_page_start = Some(number);
            break;
        }

        // Messages that were published together share an entry.
        if cache.as_ref().is_none_or(|entry| entry.index != index) {
            cache = log.entry(index).map(|(time_ms, payload)| CachedEntry {
                index,
                time_ms,
                payload,
            });
        }
        let Some(entry) = &cache else {
            continue;
        };
        let start = log_ref.offset as usize;
        let end = start + log_ref.len as usize;
        if entry.payload.len() < end {
            continue;
        }

        let payload = message.annotate_payload(entry.payload.slice(start..end));
        bytes += payload.len();
        part.messages.push(BrowsedMessage {
            number,
            state: message.state,
            delivery_count: message.delivery_count,
            expires_at_ms: message.expires_at_ms,
            published_at_ms: entry.time_ms,
            payload,
            truncated_bytes: 0,
        });
    }
    part
}

/// Reads the first part of a stream's messages in `range`. Once the part has a message, it ends
/// before an entry that has to be fetched from the disk.
pub(super) fn read_stream_part(log: &mut dyn StreamLog, range: BrowseRange) -> BrowsedPage {
    let mut part = BrowsedPage::default();
    let mut bytes = 0;
    let first_wanted = range
        .from
        .first_number(log.machine().message_number_range())
        .get();
    let Some((mut index, mut offset)) = log.stream().search_start_for_offset(first_wanted) else {
        return part;
    };

    while index <= range.last_index {
        let (entry_time_ms, entry) = match log.entry(index) {
            Some(entry) => entry,
            None => {
                // A lost entry counts as an empty one, and its offsets are skipped.
                let Some(end) = end_offset_of_lost_entry(log, index, offset) else {
                    return part;
                };
                offset = end;
                (0, Bytes::new())
            }
        };

        let times = MessageTimestamps::from_entry(&entry, entry_time_ms);
        for span in log.stream().message_spans(index, &entry) {
            let span_offset = offset;
            offset += u64::from(span.message_count);
            if offset <= first_wanted || span.len == 0 {
                continue;
            }

            let skipped = first_wanted.saturating_sub(span_offset) as u32;
            let messages = bundle::unbundle_messages(span.payload(&entry), skipped, usize::MAX);
            for bundle::UnbundledMessage {
                index_in_bundle,
                payload,
                cost_bytes,
            } in messages
            {
                let number = MessageNumber(span_offset + u64::from(index_in_bundle));
                if is_part_full(&part, bytes) {
                    part.next_page_start = Some(number);
                    return part;
                }
                bytes += payload.len() + cost_bytes;
                part.messages.push(BrowsedMessage {
                    number,
                    state: MessageState::Ready,
                    delivery_count: 0,
                    expires_at_ms: 0,
                    published_at_ms: times.timestamp_ms_at_offset(span.start_byte),
                    payload,
                    truncated_bytes: 0,
                });
            }
        }

        let Some(next_index) = log.stream().next_entry_with_messages(index) else {
            return part;
        };
        if bytes > 0 && !log.fetch(next_index) {
            part.next_page_start = Some(MessageNumber(offset));
            return part;
        }
        index = next_index;
    }
    part
}

/// Whether a part whose messages have `bytes` bytes has reached one of its limits.
fn is_part_full(part: &BrowsedPage, bytes: usize) -> bool {
    part.messages.len() == PART_MESSAGES_MAX || bytes >= PART_BYTES_MAX
}
