//! Sends a large message that was routed to many queues to a few of them at a time.
//!
//! Each queue gets a copy of the message. Sending all copies at once could exceed the limit on the
//! bytes that queues have not applied yet. Until all copies are sent, the client's socket is not
//! read and its further requests wait. [`Session::flush`] sends the copies.
//!
//! Copies of an exchange's history and copies for the firehose take the same path.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use warren_machines::client::ChannelId;
use warren_proto::record::{Publish, Stored};

use super::publish::Targets;
use super::{BatchSender, Session};

/// A session's messages that were not yet sent to all their queues.
#[derive(Debug, Default)]
pub(super) struct Deferred {
    /// Oldest first. One channel can have several of them, from a transaction.
    messages: VecDeque<DeferredPublish>,
    /// Their total size.
    pub(super) bytes: usize,
    /// The total size of the copies made since the last flush: of messages that were routed to
    /// several queues, of histories, and for the firehose.
    copied_bytes: usize,
}

#[derive(Debug)]
struct DeferredPublish {
    message: OwnedPublish,
    targets: Targets,
    /// The channel and the sequence number under which each queue confirms the message.
    confirm: Option<(ChannelId, u64)>,
    /// How many of the target queues the message has been sent to so far.
    done: usize,
    /// The message's number as a broadcast, if its queues share it.
    broadcast: Option<u64>,
}

/// Like [`Publish`], but owns its data.
#[derive(Debug)]
pub struct OwnedPublish {
    /// The publish payload up to the body.
    head: BytesMut,
    body: Vec<Bytes>,
}

impl OwnedPublish {
    pub fn of(publish: &Publish<'_>) -> Self {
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
        Stored::decode(&self.head)
            .expect("`of` has encoded it")
            .with_body(&self.body)
    }
}

impl Session {
    /// Sends a message that the session has copied itself, and that needs no confirm.
    pub(super) fn send_copies(&mut self, publish: Publish<'_>, targets: &Targets) {
        self.send_to_queues(publish, targets, None, true);
    }

    /// Sends a message to its queues: at once, or in later flushes if `is_copied` and the copies do
    /// not fit into the session's limit on unapplied bytes.
    #[inline]
    pub(super) fn send_to_queues(
        &mut self,
        mut publish: Publish<'_>,
        targets: &Targets,
        confirm: Option<(ChannelId, u64)>,
        is_copied: bool,
    ) {
        let groups = &targets.groups;
        let own_ttl_ms = publish.ttl_ms;
        if groups.is_empty() {
            return;
        }
        let broadcast = self.queues.next_broadcast(&publish, groups.len());
        let is_large = is_copied && {
            self.deferred.copied_bytes += publish.payload_len() * groups.len();
            self.queues.unapplied_bytes() + self.deferred.copied_bytes
                > self.limits.unapplied_bytes_max
        };
        // A message must not overtake earlier deferred ones.
        if is_large || self.has_deferred_publishes() {
            let message = OwnedPublish::of(&publish);
            let targets = targets.clone();
            self.deferred.bytes += publish.payload_len();
            self.deferred.messages.push_back(DeferredPublish {
                message,
                targets,
                confirm,
                done: 0,
                broadcast,
            });
            return;
        }
        self.add_work(groups.len());
        for group in groups.iter() {
            publish.ttl_ms = targets.ttl_ms(*group, own_ttl_ms);
            self.queues
                .client(*group)
                .publish_copy(&publish, broadcast, confirm, self.now_ms);
        }
    }

    /// Sends waiting batches to the queues' leaders. Then sends deferred copies of large messages
    /// and requests for exchange histories, up to the session's limit on unapplied bytes.
    pub(super) fn flush(&mut self, sender: &mut impl BatchSender) {
        let max = self.limits.unapplied_bytes_max;
        let now_ms = self.now_ms;
        let unwritten = self.backlog();
        self.queues.flush(unwritten, now_ms, sender);
        self.deferred.copied_bytes = 0;
        while let Some(next) = self.deferred.messages.front_mut()
            && self.queues.unapplied_bytes() < max
        {
            let mut publish = next.message.as_publish();
            let own_ttl_ms = publish.ttl_ms;
            let len = publish.payload_len();
            // Send at least one copy, or a message larger than `unapplied_bytes_max` would never be
            // sent.
            let count = ((max - self.queues.unapplied_bytes()) / len).max(1);
            for group in next.targets.groups[next.done..].iter().take(count) {
                publish.ttl_ms = next.targets.ttl_ms(*group, own_ttl_ms);
                self.queues.client(*group).publish_copy(
                    &publish,
                    next.broadcast,
                    next.confirm,
                    now_ms,
                );
                next.done += 1;
            }
            if next.done == next.targets.groups.len() {
                self.deferred.messages.pop_front();
                self.deferred.bytes -= len;
            }
            self.history_reads.progress_ms = now_ms;
            // Flush now, so that `unapplied_bytes` includes the copies that were just added.
            self.queues.flush(unwritten, now_ms, sender);
        }
        if self.start_history_read() {
            self.queues.flush(unwritten, now_ms, sender);
        }
        self.continue_ending();
    }

    /// Whether any message was not yet sent to all its queues.
    #[inline]
    pub(super) fn has_deferred_publishes(&self) -> bool {
        !self.deferred.messages.is_empty()
    }
}
