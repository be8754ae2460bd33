//! Sends a large message that was routed to many queues to a few of them at a time.
//!
//! Each queue gets a copy of the message. Sending all copies at once could exceed the limit on the
//! bytes that queues have not applied yet. Until all copies are sent, the client's socket is not
//! read and its further requests wait. `Session::flush` sends the copies.
//!
//! Copies of an exchange's history and copies for the firehose take the same path.
//!
//! A message is *deferred* while some of its copies wait. A *flush* sends a session's waiting
//! batches to the queues' leaders.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use warren_machines::client::ChannelId;
use warren_proto::record::{Publish, StoredMessage};

use super::publish::RouteTargets;
use super::{BatchSender, Session};

/// A session's messages that were not yet sent to all their queues.
#[derive(Debug, Default)]
pub(super) struct DeferredPublishes {
    /// Oldest first. One channel can have several of them, from a transaction.
    messages: VecDeque<DeferredPublish>,
    /// The total size of `messages`.
    pub(super) total_bytes: usize,
    /// The total size of the copies made since the last flush: of messages that were routed to
    /// several queues, of histories, and for the firehose.
    unflushed_copy_bytes: usize,
}

#[derive(Debug)]
struct DeferredPublish {
    message: OwnedPublish,
    targets: RouteTargets,
    /// The channel and the sequence number under which each queue confirms the message.
    confirm_id: Option<(ChannelId, u64)>,
    /// How many of the target queues the message has been sent to so far.
    sent_queue_count: usize,
    /// The number by which a node recognizes the message's copies, if the message is large enough
    /// for its queues to share it.
    broadcast_number: Option<u64>,
}

/// A [`Publish`] that owns its data, so that it can be sent in a later turn.
#[derive(Debug)]
pub struct OwnedPublish {
    /// The publish payload up to the body.
    head: BytesMut,
    body: Vec<Bytes>,
}

impl OwnedPublish {
    /// Copies a publish. The body's bytes are shared.
    pub fn from_publish(publish: &Publish<'_>) -> Self {
        let without_body = Publish {
            body: &[],
            ..*publish
        };
        let mut head = BytesMut::with_capacity(without_body.payload_len());
        without_body.encode(&mut head);
        Self {
            head,
            body: publish.body.to_vec(),
        }
    }

    pub fn as_publish(&self) -> Publish<'_> {
        StoredMessage::decode(&self.head)
            .expect("`of` has encoded it")
            .with_body(&self.body)
    }
}

impl Session {
    /// Sends a copy that the session has made itself, for the firehose or from an exchange's
    /// history, to its queues. It needs no confirm.
    pub(super) fn send_internal_copy(&mut self, publish: Publish<'_>, targets: &RouteTargets) {
        self.send_to_queues(publish, targets, None, true);
    }

    /// Sends a message to its queues. The message is deferred to later flushes if `is_copied` and
    /// its copies do not fit into the session's limit on unapplied bytes, or if earlier messages
    /// are still deferred.
    #[inline]
    pub(super) fn send_to_queues(
        &mut self,
        mut publish: Publish<'_>,
        targets: &RouteTargets,
        confirm_id: Option<(ChannelId, u64)>,
        is_copied: bool,
    ) {
        let groups = &targets.groups;
        if groups.is_empty() {
            return;
        }
        let broadcast_number = self.queues.next_broadcast_number(&publish, groups.len());

        let mut exceeds_limit = false;
        if is_copied {
            self.deferred_publishes.unflushed_copy_bytes += publish.payload_len() * groups.len();
            let unapplied_bytes =
                self.queues.unapplied_bytes() + self.deferred_publishes.unflushed_copy_bytes;
            exceeds_limit = unapplied_bytes > self.limits.unapplied_bytes_max;
        }
        // A message must not overtake earlier deferred ones.
        if exceeds_limit || self.has_deferred_publishes() {
            self.deferred_publishes.total_bytes += publish.payload_len();
            self.deferred_publishes.messages.push_back(DeferredPublish {
                message: OwnedPublish::from_publish(&publish),
                targets: targets.clone(),
                confirm_id,
                sent_queue_count: 0,
                broadcast_number,
            });
            return;
        }

        self.add_work_steps(groups.len());
        let message_ttl_ms = publish.ttl_ms;
        for &group in groups.iter() {
            publish.ttl_ms = targets.ttl_in_queue_ms(group, message_ttl_ms);
            self.queues.client(group).publish_with_broadcast(
                &publish,
                broadcast_number,
                confirm_id,
                self.now_ms,
            );
        }
    }

    /// Sends waiting batches to the queues' leaders. Then sends deferred copies of large messages
    /// and requests for exchange histories, up to the session's limit on unapplied bytes.
    pub(super) fn flush(&mut self, sender: &mut impl BatchSender) {
        let now_ms = self.now_ms;
        let backlog = self.output_backlog();
        self.queues.flush(backlog, now_ms, sender);
        self.deferred_publishes.unflushed_copy_bytes = 0;

        let bytes_max = self.limits.unapplied_bytes_max;
        while self.has_deferred_publishes() && self.queues.unapplied_bytes() < bytes_max {
            self.send_deferred_copies(bytes_max - self.queues.unapplied_bytes());
            self.history_reads.last_progress_at_ms = now_ms;
            // Flush now, so that `unapplied_bytes` includes the copies that were just added.
            self.queues.flush(backlog, now_ms, sender);
        }

        let has_started_read = self.start_history_read();
        if has_started_read {
            self.queues.flush(backlog, now_ms, sender);
        }
        self.advance_shutdown();
    }

    /// Sends the oldest deferred message to as many further queues as fit into `room_bytes`.
    fn send_deferred_copies(&mut self, room_bytes: usize) {
        let Some(oldest) = self.deferred_publishes.messages.front_mut() else {
            return;
        };
        let mut publish = oldest.message.as_publish();
        let message_ttl_ms = publish.ttl_ms;
        let len = publish.payload_len();

        // Send at least one copy, or a message larger than `unapplied_bytes_max` would never be
        // sent.
        let copy_count = (room_bytes / len).max(1);
        let remaining_groups = &oldest.targets.groups[oldest.sent_queue_count..];
        for &group in remaining_groups.iter().take(copy_count) {
            publish.ttl_ms = oldest.targets.ttl_in_queue_ms(group, message_ttl_ms);
            let client = self.queues.client(group);
            client.publish_with_broadcast(
                &publish,
                oldest.broadcast_number,
                oldest.confirm_id,
                self.now_ms,
            );
            oldest.sent_queue_count += 1;
        }

        if oldest.sent_queue_count == oldest.targets.groups.len() {
            self.deferred_publishes.messages.pop_front();
            self.deferred_publishes.total_bytes -= len;
        }
    }

    /// Whether any message was not yet sent to all its queues.
    #[inline]
    pub(super) fn has_deferred_publishes(&self) -> bool {
        !self.deferred_publishes.messages.is_empty()
    }
}
