//! Tells the store which parts of log entries are messages, and which of those it can keep once.

use std::ops::Range;

use warren_cluster::group::machine_payload;
use warren_cluster::log::LogEntry;
use warren_proto::machine::BodyName;
use warren_proto::record::{Part, messages};
use warren_proto::{GroupId, METADATA_GROUP};

/// The messages in an entry, with the names of the broadcasts: see
/// [`warren_cluster::log::bodies::FindBodies`].
pub fn find_bodies(
    group: GroupId,
    entry: &LogEntry,
    found: &mut dyn FnMut(Range<usize>, Option<BodyName>),
) {
    let payload = machine_payload(entry).unwrap_or_default();
    let start = entry.data.len() - payload.len();
    // In an entry of the metadata, a client's bytes could look like a batch with another session's
    // broadcast.
    if group == METADATA_GROUP {
        return found(start..entry.data.len(), None);
    }
    for Part { range, id } in messages(payload) {
        found(
            start + range.start..start + range.end,
            id.map(|id| id.name()),
        );
    }
}
