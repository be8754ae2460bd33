//! Tells the store which parts of log entries are messages, and which of those messages several
//! queues share, so that it keeps only one copy. Such a shared message is a *broadcast*.

use std::ops::Range;

use warren_cluster::group::machine_payload;
use warren_cluster::log::LogEntry;
use warren_proto::machine::SharedBodyName;
use warren_proto::record::{MessageRange, message_ranges};
use warren_proto::{GroupId, METADATA_GROUP};

/// Calls `found` with the byte range of each message in a log entry. For a message that several
/// queues share (a broadcast), also passes the name under which the store keeps a single copy for
/// all of them.
///
/// This is the broker's [`FindBodies`](warren_cluster::log::bodies::FindBodies).
pub fn find_bodies(
    group: GroupId,
    entry: &LogEntry,
    found: &mut dyn FnMut(Range<usize>, Option<SharedBodyName>),
) {
    let payload = machine_payload(entry).unwrap_or_default();
    let start = entry.data.len() - payload.len();

    // In an entry of the metadata, a client's bytes could look like a batch with another session's
    // broadcast. So the whole payload counts as one body without a name.
    if group == METADATA_GROUP {
        found(start..entry.data.len(), None);
        return;
    }

    for MessageRange {
        range,
        shared_payload_id,
    } in message_ranges(payload)
    {
        let name = shared_payload_id.map(|id| id.shared_body_name());
        found(start + range.start..start + range.end, name);
    }
}
