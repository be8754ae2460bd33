//! Local reads: a stream's consumer (a *reader*) is served by the replica on its session's own
//! node, which need not lead.
//!
//! A replica has applied only committed entries, so it delivers what the leader would, as far as it
//! has come. A reader whose next entry cannot be read here moves to the leader. The session also goes
//! there by itself if nothing comes although [the stream goes on](super::remote), so this state may be
//! lost at any time.

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_machines::base::Effect;
use warren_proto::queue::reply::Kind as ReplyKind;
use warren_proto::queue::{LocalReadEnded, Resync, ResyncConsumer};

use super::{Reader, ReaderId, StreamLog, StreamReaders, unsolicited_reply};

/// How long a request to read locally waits for this replica to apply the command that starts its
/// consumer. After that time the session is sent to the leader.
pub(super) const LOCAL_REQUEST_TIMEOUT_MS: u64 = 1_000;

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

    /// When the first of the waiting requests expires.
    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        let requests = self.requests.values();
        requests.map(|request| request.expires_at_ms).min()
    }
}

impl StreamReaders {
    /// Starts or updates the local readers whose requests are waiting, if this replica knows their
    /// consumers. The other requests go on waiting. When one expires, its reader is sent to the
    /// leader.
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
        waiting.requests.retain(|id, request| {
            let consumer = &request.consumer;
            let is_applied = self.apply_request(
                id.session,
                request.request_number,
                consumer,
                ReadMode::Local,
                machine,
            );
            if is_applied {
                return false;
            }
            let has_expired = now_ms >= request.expires_at_ms;
            if has_expired {
                deliver(local_read_ended_reply(*id), Bytes::new());
            }
            !has_expired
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
