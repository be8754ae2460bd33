//! Local reads: a stream's consumer (a *reader*) is served by the replica on its session's own
//! node, which need not lead.
//!
//! A replica has applied only committed entries, so it delivers what the leader would, as far as it
//! has come. A follower learns of commits late, so a reader that has caught up with it moves to the
//! leader. A reader whose next entry cannot be read here moves too. The session also goes to the
//! leader by itself if nothing comes, so this state may be lost at any time.

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_machines::base::Effect;
use warren_proto::queue::reply::Kind as ReplyKind;
use warren_proto::queue::{LocalReadEnded, Resync, ResyncConsumer};

use super::{Reader, ReaderId, StreamLog, StreamReaders, unsolicited_reply};

/// A consumer with fewer messages than this left to read is served by the leader from the start,
/// not by the replica on its own node.
const LOCAL_READ_BACKLOG_MIN: u64 = 8;
/// How long a request to read locally waits for this replica to apply the command that starts its
/// consumer. After that time the session has given up.
pub(super) const LOCAL_REQUEST_TIMEOUT_MS: u64 = 2_000;

/// In which role a replica serves a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadMode {
    /// The replica serves the reader as the stream's leader.
    Leader,
    /// The replica serves the reader because it is on the reader's node.
    Local,
    /// The session was told to go to the leader. The reader is kept so that a late request with
    /// more credit does not start the local read again.
    RedirectedToLeader,
}

/// Each consumer's latest request to read locally that has not been applied yet.
#[derive(Default)]
pub(super) struct LocalRequests {
    requests: BTreeMap<ReaderId, LocalRequest>,
}

/// One consumer's part of a [`Resync`].
struct LocalRequest {
    consumer: ResyncConsumer,
    /// The number of the session's request.
    request_number: u64,
    expires_at_ms: u64,
}

impl LocalRequests {
    /// Keeps the local parts of a session's request, in place of earlier ones for the same
    /// consumers.
    pub(super) fn add(&mut self, resync: &Resync, now_ms: u64) {
        for mut consumer in resync.local.iter().copied() {
            let id = ReaderId {
                session: resync.session(),
                consumer: consumer.consumer,
            };
            // If the replaced request was to set the reader's position, this one has to do that.
            if let Some(replaced) = self.requests.get(&id)
                && !replaced.consumer.credit_only
            {
                consumer.credit_only = false;
            }
            let request = LocalRequest {
                consumer,
                request_number: resync.number,
                expires_at_ms: now_ms + LOCAL_REQUEST_TIMEOUT_MS,
            };
            self.requests.insert(id, request);
        }
    }
}

impl StreamReaders {
    /// Starts or updates the local readers whose requests are waiting, if this replica knows their
    /// consumers. A new reader with too small a backlog on this replica is redirected to the
    /// leader. The other requests go on waiting until they expire.
    pub(super) fn admit_local_readers(
        &mut self,
        log: &impl StreamLog,
        now_ms: u64,
        deliver: &mut impl FnMut(Effect, Bytes),
    ) {
        let Some(mut waiting) = self.local_requests.take() else {
            return;
        };
        let machine = log.machine();
        // The last offset that leaves a large enough backlog. `None` if the stream is too short.
        let last_start = log
            .stream()
            .next_offset()
            .checked_sub(LOCAL_READ_BACKLOG_MIN);

        waiting.requests.retain(|id, request| {
            let is_new = !self.readers.contains_key(id);
            // `None` is less than any offset, so a stream that is too short admits no reader.
            if is_new && request.consumer.offset > last_start {
                deliver(local_read_ended_reply(*id), Bytes::new());
                return false;
            }
            let consumer = &request.consumer;
            let is_applied = self.apply_request(
                id.session,
                request.request_number,
                consumer,
                ReadMode::Local,
                machine,
            );
            !is_applied && now_ms < request.expires_at_ms
        });
        self.local_requests = Some(waiting);
        self.remove_detached_readers(machine);
    }
}

impl Reader {
    /// If this reader is served by the replica on its own node, ends that and tells its session to
    /// continue at the leader.
    pub(super) fn end_local_read(&mut self, deliver: &mut impl FnMut(Effect, Bytes)) {
        if self.mode != ReadMode::Local {
            return;
        }
        tracing::debug!(
            consumer = self.id.consumer,
            offset = self.position,
            "a local reader goes on at the leader"
        );
        self.mode = ReadMode::RedirectedToLeader;
        deliver(local_read_ended_reply(self.id), Bytes::new());
    }
}

/// The message that tells a reader's session to go on at the leader.
fn local_read_ended_reply(id: ReaderId) -> Effect {
    let consumer = id.consumer;
    let kind = ReplyKind::LocalReadEnded(LocalReadEnded { consumer });
    unsolicited_reply(id.session, kind)
}
