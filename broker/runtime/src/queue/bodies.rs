//! Tells the store which parts of the queues' log entries it can keep once.

use std::ops::Range;

use warren_cluster::group::machine_payload;
use warren_cluster::log::LogEntry;
use warren_proto::machine::BodyName;
use warren_proto::record::{Part, parts};
use warren_proto::{GroupId, METADATA_GROUP};

/// The broadcasts in an entry: see [`warren_cluster::log::bodies::FindBodies`].
pub fn find_bodies(group: GroupId, entry: &LogEntry) -> Vec<(Range<usize>, BodyName)> {
    // In an entry of the metadata, a client's bytes could look like a batch with another session's broadcast.
    let payload = machine_payload(entry).filter(|_| group != METADATA_GROUP).unwrap_or_default();
    let start = entry.data.len() - payload.len();
    let body = |Part { range, id }| Some((start + range.start..start + range.end, id?.name()));
    parts(payload).into_iter().filter_map(body).collect()
}
