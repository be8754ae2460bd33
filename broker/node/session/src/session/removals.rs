//! A client's purges and deletions of durable queues, for the audit trail.
//!
//! They are followed apart from the channel's pending request, because the queue executes them even
//! if the client closes its channel without waiting for the answer. Clients within the broker are
//! left out: the operation that uses such a client has a record of its own.

use warren_directory::events::audit::{AuditRecord, Origin, Outcome};
use warren_machines::client::{ChannelId, QueueNotice, RequestKind};
use warren_machines::metadata::{self, Queue};
use warren_proto::queue::reply::Kind as Reply;

use super::Session;
use super::activity::Activity;

/// A purge or a deletion that has no outcome yet.
#[derive(Debug)]
pub(super) struct PendingRemoval {
    channel: ChannelId,
    kind: RemovalKind,
    /// The name of the queue or the super stream.
    name: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RemovalKind {
    Purge,
    DeleteQueue,
    DeleteSuperStream,
}

impl Session {
    /// Begins to follow a request that was sent to `queue`, if that is durable.
    pub(super) fn follow_queue_removal(
        &mut self,
        channel: ChannelId,
        kind: RemovalKind,
        queue: &Queue,
    ) {
        if !queue.is_transient() {
            self.follow_removal(channel, kind, &queue.name);
        }
    }

    pub(super) fn follow_removal(&mut self, channel: ChannelId, kind: RemovalKind, name: &str) {
        if !self.login.is_internal {
            self.pending_removals.push(PendingRemoval {
                channel,
                kind,
                name: name.to_owned(),
            });
        }
    }

    /// Records the outcome of a purge or a deletion, unless it is known to have removed nothing.
    pub(super) fn on_removal_notice(
        &mut self,
        channel: ChannelId,
        request: RequestKind,
        notice: &QueueNotice,
    ) {
        let kind = match request {
            RequestKind::Purge => RemovalKind::Purge,
            RequestKind::Delete => RemovalKind::DeleteQueue,
            _ => return,
        };
        let Some(removal) = self.take_removal(channel, kind) else {
            return;
        };

        let count = match notice {
            QueueNotice::Reply(_, _, Reply::Purged(purged)) => purged.count,
            QueueNotice::Reply(_, _, Reply::Deleted(deleted)) => deleted.count,
            // A crashed queue may be discarded next, and a silent one may still execute the request.
            QueueNotice::QueueCrashed(..) | QueueNotice::RequestTimedOut(..) => {
                return self.record_removal(removal, Outcome::Unknown, None);
            }
            _ => 0,
        };
        if count > 0 {
            self.record_removal(removal, Outcome::Done, Some(count));
        }
    }

    /// Records the deletion of a super stream, if that is the change whose outcome has arrived.
    pub(super) fn on_removal_outcome(
        &mut self,
        channel: ChannelId,
        outcome: Option<&metadata::Outcome>,
    ) {
        let Some(removal) = self.take_removal(channel, RemovalKind::DeleteSuperStream) else {
            return;
        };
        match outcome {
            Some(metadata::Outcome::Refused(_)) => {}
            Some(_) => self.record_removal(removal, Outcome::Done, None),
            None => self.record_removal(removal, Outcome::Unknown, None),
        }
    }

    /// Records the requests that have no answer when the session ends.
    pub(super) fn abandon_removals(&mut self) {
        for removal in std::mem::take(&mut self.pending_removals) {
            self.record_removal(removal, Outcome::Unknown, None);
        }
    }

    fn take_removal(&mut self, channel: ChannelId, kind: RemovalKind) -> Option<PendingRemoval> {
        let position = self
            .pending_removals
            .iter()
            .position(|removal| removal.channel == channel && removal.kind == kind)?;
        Some(self.pending_removals.remove(position))
    }

    fn record_removal(&mut self, removal: PendingRemoval, outcome: Outcome, count: Option<u64>) {
        let (operation, object) = match removal.kind {
            RemovalKind::Purge => ("purge_queue", "queue"),
            RemovalKind::DeleteQueue => ("delete_queue", "queue"),
            RemovalKind::DeleteSuperStream => ("delete_super_stream", "super_stream"),
        };
        let record = AuditRecord {
            node: self.limits.node_name.to_string(),
            origin: Origin {
                user: Some(self.display_user_name.to_string()),
                backend: Some(self.principal.authn.name().to_owned()),
                // The shell knows the protocol.
                front: String::new(),
                address: Some(self.endpoints.peer.to_string()),
                connection_name: self.connection_name(),
            },
            operation: operation.to_owned(),
            vhost: Some(self.vhost.to_string()),
            details: vec![(object.to_owned(), removal.name)],
            outcome,
            messages_removed: count,
            ..AuditRecord::default()
        };
        self.activity_log.push(Activity::Removal(Box::new(record)));
    }
}
