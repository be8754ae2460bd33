//! A client's purges and deletions of durable queues, for the audit trail.
//!
//! They are followed apart from the channel's pending request, because the queue executes them even
//! if the client closes its channel without waiting for the answer. Clients within the broker,
//! other than bridges, are left out: the operation that uses such a client has a record of its own.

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
    /// The queue is not asked, so the number of its messages stays unknown.
    DeleteQueueInMetadata,
    DeleteSuperStream,
}

/// What a queue's notice says about a purge or a deletion.
#[derive(Debug, PartialEq, Eq)]
enum RemovalResult {
    NothingRemoved,
    /// It has removed this many messages; `None` if their number is unknown.
    Done(Option<u64>),
    /// It may or may not have happened.
    Unknown,
}

impl RemovalResult {
    fn of(notice: &QueueNotice) -> Self {
        let count = match notice {
            QueueNotice::Reply(_, _, Reply::Purged(purged)) => purged.count,
            QueueNotice::Reply(_, _, Reply::Deleted(deleted)) => deleted.removed,
            // The metadata's news of the deletion has overtaken the reply, as when the queue's
            // leader has failed.
            QueueNotice::QueueDeleted(_, RequestKind::Delete) => None,
            // A deleted queue may have been purged first, a crashed one may be discarded next, and
            // a silent one may still execute the request.
            QueueNotice::QueueDeleted(..)
            | QueueNotice::QueueCrashed(..)
            | QueueNotice::RequestTimedOut(..) => return Self::Unknown,
            _ => return Self::NothingRemoved,
        };
        if count == Some(0) {
            Self::NothingRemoved
        } else {
            Self::Done(count)
        }
    }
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
        if !self.login.is_internal || self.login.is_bridge {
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

        match RemovalResult::of(notice) {
            RemovalResult::NothingRemoved => {}
            RemovalResult::Done(count) => self.record_removal(removal, Outcome::Done, count),
            RemovalResult::Unknown => self.record_removal(removal, Outcome::Unknown, None),
        }
    }

    /// Records a deletion in the metadata, if that is the change whose outcome has arrived.
    pub(super) fn on_removal_outcome(
        &mut self,
        channel: ChannelId,
        outcome: Option<&metadata::Outcome>,
    ) {
        let removal = self
            .take_removal(channel, RemovalKind::DeleteSuperStream)
            .or_else(|| self.take_removal(channel, RemovalKind::DeleteQueueInMetadata));
        let Some(removal) = removal else {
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
            RemovalKind::DeleteQueue | RemovalKind::DeleteQueueInMetadata => {
                ("delete_queue", "queue")
            }
            RemovalKind::DeleteSuperStream => ("delete_super_stream", "super_stream"),
        };

        // The shell adds the front, because it knows the protocol.
        let mut origin = Origin {
            connection_name: self.connection_name(),
            ..Origin::default()
        };
        // A bridge may act as the broker itself, which is no user.
        if !self.display_user_name.is_empty() {
            origin.user = Some(self.display_user_name.to_string());
            origin.backend = Some(self.principal.authn.name().to_owned());
        }
        if !self.login.is_internal {
            origin.address = Some(self.endpoints.peer.to_string());
        }

        let record = AuditRecord {
            node: self.limits.node_name.to_string(),
            origin,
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

#[cfg(test)]
mod tests {
    use warren_proto::queue::{Deleted, Purged};

    use super::*;

    #[test]
    fn only_a_removal_that_is_known_to_be_empty_is_left_out() {
        let channel = ChannelId::default();
        let purged = |count| {
            let reply = Reply::Purged(Purged { count });
            QueueNotice::Reply(channel, RequestKind::Purge, reply)
        };
        let deleted = |removed| {
            let reply = Reply::Deleted(Deleted { count: 0, removed });
            QueueNotice::Reply(channel, RequestKind::Delete, reply)
        };
        let overtaken = |request| QueueNotice::QueueDeleted(channel, request);

        for (notice, expected) in [
            (purged(Some(0)), RemovalResult::NothingRemoved),
            (deleted(Some(0)), RemovalResult::NothingRemoved),
            (deleted(Some(2)), RemovalResult::Done(Some(2))),
            // These are the replies to requests that were sent again.
            (purged(None), RemovalResult::Done(None)),
            (deleted(None), RemovalResult::Done(None)),
            (overtaken(RequestKind::Delete), RemovalResult::Done(None)),
            (overtaken(RequestKind::Purge), RemovalResult::Unknown),
        ] {
            assert_eq!(RemovalResult::of(&notice), expected, "{notice:?}");
        }
    }
}
