//! Resync: a session asks a queue's leader to repeat deliveries.
//!
//! That is needed when deliveries were lost with a peer link or a leader, and when the session has
//! skipped them because its client does not read. Skipped messages stay checked out to their
//! consumer and wait in the queue's log. The session is then *behind*, and fetches them in parts as
//! the client reads.

use warren_proto::queue;
use warren_proto::record::{Delivery, Events};

use super::{PendingResync, QueueClient, REPEAT_MS, Reply, Share};

/// The maximum total size of the deliveries that one resync request asks for.
const RESYNC_BYTES_MAX: u64 = 4 << 20;

impl QueueClient {
    /// Skips a delivery for which the connection has no room. Returns false if it must be passed to
    /// [`QueueClient::accept`] all the same: only deliveries to running consumers can be fetched
    /// later.
    pub fn skip(&mut self, events: &Events, delivery: &Delivery) -> bool {
        let ends_consumer = |(_, reply): &(u64, queue::Reply)| matches!(reply.kind, Some(Reply::ConsumerTimedOut(ended)) if ended.consumer == delivery.consumer);
        let can_skip = self.consumers.contains_key(&delivery.consumer)
            && !events.replies.iter().any(ends_consumer);
        self.is_behind |= can_skip;
        can_skip
    }

    /// Whether there are skipped deliveries that [`QueueClient::fetch_skipped`] has yet to request.
    #[inline]
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Whether the leader has yet to answer a resync or credit request that was sent less than
    /// `REPEAT_MS` ago.
    #[inline]
    pub fn is_fetching(&self, now_ms: u64) -> bool {
        self.pending_resync
            .is_some_and(|pending| now_ms < pending.since_ms + REPEAT_MS)
    }

    /// Returns the request for about `bytes_max` of the skipped deliveries; `None` if no consumer
    /// is left.
    pub fn fetch_skipped(
        &mut self,
        bytes_max: u64,
        share: Share,
        now_ms: u64,
    ) -> Option<queue::Resync> {
        self.is_behind = false;
        let mut request = self.start_resync(share, now_ms)?;
        request.bytes_max = bytes_max.clamp(1, RESYNC_BYTES_MAX);
        Some(request)
    }

    /// Returns the resync request to send, if one is due. It names the next expected delivery of
    /// each consumer. It is due again until the leader has answered.
    pub fn take_resync(&mut self, share: Share, now_ms: u64) -> Option<queue::Resync> {
        let may_repeat = self.resynced_ms == 0 || now_ms >= self.resynced_ms + REPEAT_MS;
        let is_silent = self
            .pending_resync
            .is_some_and(|pending| self.is_silent(pending.since_ms, now_ms));
        if self.is_behind || !((self.needs_resync && may_repeat) || is_silent) {
            return None;
        }
        self.repeats = self
            .repeats
            .saturating_add(u8::from(is_silent && !self.needs_resync));
        self.start_resync(share, now_ms)
    }

    pub(super) fn has_use_for_resync(&self) -> bool {
        self.is_registered || !self.consumers.is_empty() || !self.ended_consumers.is_empty()
    }

    fn start_resync(&mut self, share: Share, now_ms: u64) -> Option<queue::Resync> {
        self.needs_resync = false;
        self.pending_resync = None;
        if !self.has_use_for_resync() {
            return None;
        }
        self.resynced_ms = now_ms;
        let live = self.consumers.iter_mut();
        let live = live.map(
            |(&consumer, consumer_state)| match &mut consumer_state.reader {
                Some(reader) => reader.restart(consumer, consumer_state.next, share),
                None => delivery_request(consumer, consumer_state.next),
            },
        );
        let ended_consumers = self
            .ended_consumers
            .iter()
            .map(|(consumer, next)| delivery_request(*consumer, *next));
        let consumers = live.chain(ended_consumers).collect();
        Some(self.resync_request(consumers, true, now_ms))
    }

    pub(super) fn resync_request(
        &mut self,
        mut consumers: Vec<queue::ResyncConsumer>,
        is_resync: bool,
        now_ms: u64,
    ) -> queue::Resync {
        consumers.sort_unstable_by_key(|consumer| consumer.consumer);
        self.resyncs += 1;
        let since_ms = match self.pending_resync {
            Some(pending) if !is_resync => pending.since_ms,
            _ => now_ms,
        };
        self.pending_resync = Some(PendingResync {
            number: self.resyncs,
            since_ms,
            is_resync,
        });
        let mut request = queue::Resync {
            node: self.session.node,
            incarnation: self.session.incarnation,
            id: self.session.id,
            consumers,
            number: self.resyncs,
            bytes_max: RESYNC_BYTES_MAX,
            first_get: self
                .requests
                .front()
                .map_or(self.next_seq, |request| request.seq),
            ..queue::Resync::default()
        };
        self.separate_local(&mut request);
        request
    }

    /// Handles the answer to a resync request or to stream credit.
    pub(super) fn resync_answered(&mut self, number: u64, is_partial: bool, now_ms: u64) {
        self.is_behind |= is_partial;
        let Some(pending) = &mut self.pending_resync else {
            return;
        };
        if number < pending.number {
            pending.since_ms = now_ms;
        } else if number == pending.number {
            self.pending_resync = None;
            self.repeats *= u8::from(!self.unapplied.is_empty());
            self.credit_confirmed();
        }
    }
}

/// Builds the part of a resync request that asks for a consumer's deliveries from number `next` on.
pub(super) fn delivery_request(consumer: u32, next: u64) -> queue::ResyncConsumer {
    queue::ResyncConsumer {
        consumer,
        next,
        ..queue::ResyncConsumer::default()
    }
}
