//! Sends a large message that was routed to many queues to a few of them at a time.
//!
//! Each queue gets a copy of the message. Sending all copies at once could exceed the limit on the bytes that queues
//! have not applied yet. Until all copies are sent, the client's socket is not read and further requests of the channel
//! are held. [`Session::flush`] sends the copies.
//!
//! Copies of an exchange's history and copies for the firehose take the same path.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use warren_core::queue::client::ChannelId;
use warren_proto::record::{Publish, Stored};

use super::Session;

/// The TTL of a message in each hidden queue among its targets. A delayed exchange's queue keeps the message until it
/// is due; an exchange's history queue keeps it without a time limit.
#[derive(Clone, Debug, Default)]
pub(crate) struct HiddenQueueTtls(Option<Arc<[HiddenQueueTtl]>>);

#[derive(Clone, Copy, Debug)]
struct HiddenQueueTtl {
    group: u64,
    ttl_ms: Option<u64>,
}

impl HiddenQueueTtls {
    pub(crate) fn new(groups: impl Iterator<Item = (u64, Option<u64>)>) -> Self {
        let groups: Arc<[_]> = groups.map(|(group, ttl_ms)| HiddenQueueTtl { group, ttl_ms }).collect();
        Self((!groups.is_empty()).then_some(groups))
    }

    /// The TTL of the message in that queue. `own_ms` is the message's own TTL, which applies in all queues that are
    /// not hidden.
    pub(crate) fn ttl_ms(&self, group: u64, own_ms: Option<u64>) -> Option<u64> {
        let mut hidden_ttls = self.0.iter().flat_map(|groups| groups.iter());
        hidden_ttls.find(|hidden| hidden.group == group).map_or(own_ms, |hidden| hidden.ttl_ms)
    }
}

/// A message that was not yet sent to all its queues.
#[derive(Debug)]
pub(crate) struct DeferredPublish {
    pub(crate) channel: ChannelId,
    /// The message's sequence number for publisher confirms.
    pub(crate) confirm: Option<u64>,
    pub(crate) groups: Arc<[u64]>,
    pub(crate) hidden_ttls: HiddenQueueTtls,
    /// How many of the target queues the message has been sent to so far.
    pub(crate) done: usize,
    /// The message's number as a broadcast, if its queues share it.
    pub(crate) broadcast: Option<u64>,
    pub(crate) message: OwnedPublish,
}

/// Like [`Publish`], but owns its data.
#[derive(Debug)]
pub(crate) struct OwnedPublish {
    /// The publish payload up to the body.
    head: BytesMut,
    body: Vec<Bytes>,
}

impl OwnedPublish {
    pub(crate) fn of(publish: &Publish<'_>) -> Self {
        let without_body = Publish { body: &[], ..*publish };
        let mut head = BytesMut::with_capacity(without_body.payload_len());
        without_body.encode(&mut head);
        let body = publish.body.to_vec();
        Self { head, body }
    }

    pub(crate) fn as_publish(&self) -> Publish<'_> {
        let head = Stored::decode(&self.head).expect("`of` has encoded it");
        head.with_body(&self.body)
    }
}

/// A session's messages that were not yet sent to all their queues, oldest first. One channel can have several of them,
/// from a transaction.
pub(crate) type DeferredPublishes = VecDeque<DeferredPublish>;

impl Session {
    /// Sends a message that needs no confirm to these queues: at once if it fits into the session's limit on unapplied
    /// bytes, otherwise in later flushes.
    pub(super) fn send_copies(
        &mut self,
        channel: ChannelId,
        mut publish: Publish<'_>,
        groups: Arc<[u64]>,
        hidden_ttls: HiddenQueueTtls,
    ) {
        if groups.is_empty() {
            return;
        }
        let broadcast = self.queues.next_broadcast(&publish, groups.len());
        self.copied_bytes += publish.payload_len() * groups.len();
        let is_large = self.queues.unapplied_bytes() + self.copied_bytes > self.limits.unapplied_bytes_max;
        // A message must not overtake earlier deferred publishes.
        if is_large || self.has_deferred_publishes() {
            return self.defer_publish(DeferredPublish {
                channel,
                confirm: None,
                groups,
                hidden_ttls,
                done: 0,
                broadcast,
                message: OwnedPublish::of(&publish),
            });
        }
        let (own_ttl_ms, now_ms) = (publish.ttl_ms, self.now_ms);
        for group in groups.iter() {
            publish.ttl_ms = hidden_ttls.ttl_ms(*group, own_ttl_ms);
            self.queues.client(*group).publish_copy(&publish, broadcast, None, now_ms);
        }
    }

    /// Keeps a message until [`Session::flush`] has sent it to all its queues.
    pub(super) fn defer_publish(&mut self, deferred: DeferredPublish) {
        self.deferred_bytes += deferred.message.as_publish().payload_len();
        self.deferred_publishes.push_back(deferred);
    }

    /// Whether a message of the channel was not yet sent to all its queues.
    pub(super) fn has_deferred_publish(&self, channel: ChannelId) -> bool {
        self.deferred_publishes.iter().any(|deferred| deferred.channel == channel)
    }

    /// Whether any message was not yet sent to all its queues.
    pub fn has_deferred_publishes(&self) -> bool {
        !self.deferred_publishes.is_empty()
    }
}
