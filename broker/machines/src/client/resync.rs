//! Resync: a session asks a queue's leader to repeat deliveries.
//!
//! That is needed when deliveries were lost with a connection between nodes or with a leader, and
//! when the session has skipped them because its client does not read. Skipped messages stay
//! unacked by their consumer and wait in the queue's log. The session is then *behind*, and fetches
//! them in parts as the client reads.

use warren_proto::queue;
use warren_proto::record::{Delivery, Events};

use super::{
    PendingResync, QueueClient, RETRY_INTERVAL_MIN_MS, ReaderWindow, Reply, ResyncPurpose,
};

/// The maximum total size of the deliveries that the leader is asked to repeat in one request.
const RESYNC_BYTES_MAX: u64 = 4 << 20;

impl QueueClient {
    /// Tries to skip a delivery for which the connection has no room, in order to fetch it later.
    ///
    /// Returns whether it was skipped. That is only possible for a consumer that keeps running; any
    /// other delivery must be passed to [`QueueClient::accept_delivery`].
    pub fn try_skip_delivery(&mut self, events: &Events, delivery: &Delivery) -> bool {
        if !self.consumers.contains_key(&delivery.consumer) {
            return false;
        }
        // A consumer that these same events cancel could not fetch the delivery later.
        for (_, reply) in &events.replies {
            if let Some(Reply::ConsumerTimedOut(timed_out)) = &reply.kind
                && timed_out.consumer == delivery.consumer
            {
                return false;
            }
        }

        self.has_skipped_deliveries = true;
        true
    }

    /// Whether there are skipped deliveries that [`QueueClient::request_skipped_deliveries`] has
    /// yet to request.
    #[inline]
    pub fn has_skipped_deliveries(&self) -> bool {
        self.has_skipped_deliveries
    }

    /// Whether the leader has yet to answer a request for missed deliveries, or stream credit, that
    /// was sent less than `RETRY_INTERVAL_MIN_MS` ago.
    #[inline]
    pub fn has_recent_unanswered_resync(&self, now_ms: u64) -> bool {
        self.pending_resync
            .is_some_and(|pending| now_ms < pending.waiting_since_ms + RETRY_INTERVAL_MIN_MS)
    }

    /// Returns the request that makes the leader repeat about `bytes_max` of the deliveries that
    /// the session has skipped; `None` if no consumer is left.
    pub fn request_skipped_deliveries(
        &mut self,
        bytes_max: u64,
        share: ReaderWindow,
        now_ms: u64,
    ) -> Option<queue::Resync> {
        self.has_skipped_deliveries = false;
        let mut request = self.start_resync(share, now_ms)?;
        request.bytes_max = bytes_max.clamp(1, RESYNC_BYTES_MAX);
        Some(request)
    }

    /// Returns the request that makes the leader repeat missed deliveries, if one is due. It names
    /// the next expected delivery of each consumer. It becomes due again until the leader has
    /// answered.
    pub fn take_due_resync(&mut self, share: ReaderWindow, now_ms: u64) -> Option<queue::Resync> {
        // A session that is behind asks through `request_skipped_deliveries`, when its client has
        // room again.
        if self.has_skipped_deliveries {
            return None;
        }

        let may_repeat =
            self.last_resync_at_ms == 0 || now_ms >= self.last_resync_at_ms + RETRY_INTERVAL_MIN_MS;
        let is_wanted = self.needs_resync && may_repeat;
        let is_overdue = self
            .pending_resync
            .is_some_and(|pending| self.is_answer_overdue(pending.waiting_since_ms, now_ms));
        if !is_wanted && !is_overdue {
            return None;
        }

        // Back off if the request is only a repetition of an unanswered one.
        if is_overdue && !self.needs_resync {
            self.backoff_exponent = self.backoff_exponent.saturating_add(1);
        }
        self.start_resync(share, now_ms)
    }

    /// Whether a resync request could have a useful answer: deliveries for a running or ended
    /// consumer, or the news that the queue has dropped the session's client id and subscriptions.
    pub(super) fn is_resync_useful(&self) -> bool {
        self.has_sent_call || !self.consumers.is_empty() || !self.ended_consumers.is_empty()
    }

    /// Builds a request for the missing deliveries of all consumers, which replaces any pending
    /// one. Returns `None` if such a request could have no useful answer.
    fn start_resync(&mut self, share: ReaderWindow, now_ms: u64) -> Option<queue::Resync> {
        self.needs_resync = false;
        self.pending_resync = None;
        if !self.is_resync_useful() {
            return None;
        }
        self.last_resync_at_ms = now_ms;

        let mut requests = Vec::with_capacity(self.consumers.len() + self.ended_consumers.len());
        for (&id, consumer) in &mut self.consumers {
            let request = match &mut consumer.stream_reader {
                Some(reader) => reader.build_resync_request(id, consumer.next_delivery_id, share),
                None => consumer_resync_request(id, consumer.next_delivery_id),
            };
            requests.push(request);
        }
        for ended in &self.ended_consumers {
            requests.push(consumer_resync_request(ended.id, ended.next_delivery_id));
        }
        Some(self.build_and_track_resync(requests, ResyncPurpose::RepeatDeliveries, now_ms))
    }

    /// Builds the next numbered `Resync` message, which asks for deliveries or gives stream credit
    /// to these `consumers`, and records it as unanswered.
    pub(super) fn build_and_track_resync(
        &mut self,
        mut consumers: Vec<queue::ResyncConsumer>,
        purpose: ResyncPurpose,
        now_ms: u64,
    ) -> queue::Resync {
        // New credit must not postpone the timeout of a request that is still unanswered.
        let waiting_since_ms = match self.pending_resync {
            Some(pending) if purpose == ResyncPurpose::GrantCredit => pending.waiting_since_ms,
            _ => now_ms,
        };
        self.resync_count += 1;
        self.pending_resync = Some(PendingResync {
            number: self.resync_count,
            waiting_since_ms,
            purpose,
        });

        consumers.sort_unstable_by_key(|consumer| consumer.consumer);
        let oldest_request = self.pending_requests.front();
        let mut request = queue::Resync {
            node: self.session.node.get(),
            incarnation: self.session.incarnation,
            id: self.session.id,
            consumers,
            number: self.resync_count,
            bytes_max: RESYNC_BYTES_MAX,
            first_get: oldest_request.map_or(self.next_seq, |request| request.seq),
            ..queue::Resync::default()
        };
        self.split_off_local_readers(&mut request);
        request
    }

    /// Handles the leader's answer to the request for missed deliveries, or the stream credit, with
    /// this `number`. `is_partial` says that the leader has left deliveries out.
    pub(super) fn on_resynced(&mut self, number: u64, is_partial: bool, now_ms: u64) {
        if is_partial {
            self.has_skipped_deliveries = true;
        }
        let Some(pending) = &mut self.pending_resync else {
            return;
        };

        if number < pending.number {
            // The leader is alive and works through earlier requests, so the timeout starts anew.
            pending.waiting_since_ms = now_ms;
        } else if number == pending.number {
            self.pending_resync = None;
            // Unapplied batches keep their back-off.
            if self.unapplied_batches.is_empty() {
                self.backoff_exponent = 0;
            }
            self.mark_stream_credit_confirmed();
        }
    }
}

/// Builds the part of a resync request that asks for a consumer's deliveries from number `next` on.
pub(super) fn consumer_resync_request(consumer: u32, next: u64) -> queue::ResyncConsumer {
    queue::ResyncConsumer {
        consumer,
        next,
        ..queue::ResyncConsumer::default()
    }
}
