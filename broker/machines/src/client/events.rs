//! Handles the events that a queue sends to a session: confirms, replies and deliveries.
//!
//! A *resync* is a request to the leader to repeat missed deliveries. An *early* delivery is one
//! that is not committed yet.

use std::collections::BTreeMap;

use warren_proto::MessageNumber;
use warren_proto::queue::{self, reply::Kind as Reply};
use warren_proto::record::{Delivery, Events, NumberRange};

use super::stream::StreamReader;
use super::{
    AttachReply, DeliveryAction, EndedConsumer, IN_FLIGHT_BYTES_MAX, LeaderTerm, NackCause,
    PendingRequest, QueueClient, QueueNotice, RETRY_INTERVAL_MIN_MS, RequestKind,
    UnconfirmedPublishes,
};

/// How long the queue may send events without reporting newly applied commands. After this time,
/// the session assumes that a batch was lost, and resends the unapplied ones.
const NO_PROGRESS_TIMEOUT_MS: u64 = 100;
/// How long the queue may keep asking for commands that it had reported as applied. After this
/// time, the session concludes that the queue has lost the session's state.
const SESSION_LOSS_TIMEOUT_MS: u64 = 2_000;
/// How many ended consumers are remembered, in order to requeue their late deliveries.
const ENDED_CONSUMERS_MAX: usize = 64;
/// The number of ended consumers that are remembered while deliveries are known to be missing.
const ENDED_CONSUMERS_WHILE_BEHIND_MAX: usize = 16_384;

impl QueueClient {
    /// Handles the confirms and replies in `events` from the queue. The caller then passes each
    /// delivery to [`QueueClient::accept_delivery`], and finally calls
    /// [`QueueClient::handle_events_after_deliveries`] with the same events.
    pub fn handle_events_before_deliveries(
        &mut self,
        events: &Events,
        now_ms: u64,
        out: &mut Vec<QueueNotice>,
    ) {
        let is_bare_status = events.refused_publishes.is_empty()
            && events.replies.is_empty()
            && events.deliveries.is_empty();
        if events.last_applied_seq > self.last_applied_seq {
            self.last_applied_seq = events.last_applied_seq.min(self.next_seq - 1);
            self.last_progress_at_ms = now_ms;
            self.backoff_exponent = 0;
            self.applied_regressed_since_ms = None;
        } else if is_bare_status {
            self.on_no_progress(events.last_applied_seq, now_ms, out);
        }

        self.term = self.term.max(events.term);
        if events.credit_bytes > 0 {
            self.credit_bytes = IN_FLIGHT_BYTES_MAX.min(events.credit_bytes as usize);
        }
        if !events.refused_publishes.is_empty() {
            self.has_unacknowledged_refusals = true;
        }
        self.confirm_applied_publishes(events, out);

        for (seq, reply) in &events.replies {
            match &reply.kind {
                Some(Reply::Handover(handover)) => self.on_handover(events, handover.term, now_ms),
                Some(Reply::Forgotten(_)) => out.push(QueueNotice::SessionLost),
                // No request has the sequence number 0.
                Some(Reply::Answer(notice)) if *seq == 0 => {
                    out.push(QueueNotice::Unsolicited(notice.clone()));
                }
                // `accept_delivery` and `handle_events_after_deliveries` handle these, together
                // with or after the deliveries.
                Some(
                    Reply::Cancelled(_)
                    | Reply::GetAgain(_)
                    | Reply::GetOk(_)
                    | Reply::Resynced(_)
                    | Reply::Read(_),
                ) => {}
                _ => self.on_reply(events, *seq, reply, now_ms, out),
            }
        }
    }

    /// Handles the replies in `events` that must be processed after its deliveries, and removes
    /// batches that are no longer needed.
    pub fn handle_events_after_deliveries(
        &mut self,
        events: &Events,
        now_ms: u64,
        out: &mut Vec<QueueNotice>,
    ) {
        let mut overdue_by_consumer = BTreeMap::<u32, Vec<MessageNumber>>::new();
        for (seq, reply) in &events.replies {
            match &reply.kind {
                Some(Reply::Cancelled(_)) => self.on_reply(events, *seq, reply, now_ms, out),
                Some(Reply::Read(answer)) => self.on_read_answer(answer, now_ms, out),
                Some(Reply::GetAgain(_)) => self.retry_basic_get(*seq, now_ms),
                Some(Reply::MoreWaits(more)) if self.consumers.contains_key(&more.consumer) => {
                    out.push(QueueNotice::BacklogWaiting(more.consumer));
                }
                Some(Reply::Granted(granted)) => self.on_granted(granted),
                Some(Reply::Active(active)) => self.on_single_active_notice(events, active),
                Some(Reply::Resynced(resynced)) => {
                    self.on_resynced(*seq, resynced.is_partial, now_ms);
                }
                Some(Reply::ReaderUnknown(unknown))
                    if self.consumers.contains_key(&unknown.consumer) =>
                {
                    self.needs_resync = true;
                }
                Some(Reply::Overdue(overdue)) => {
                    let messages = overdue_by_consumer.entry(overdue.consumer).or_default();
                    messages.push(MessageNumber(overdue.message));
                }
                Some(Reply::ReaderPassed(passed)) => self.on_filtered_messages_skipped(passed),
                Some(Reply::LocalReadEnded(ended)) => {
                    self.on_local_read_ended(ended.consumer, now_ms);
                }
                Some(Reply::StreamEnd(end)) => self.on_stream_end(end.offset),
                Some(Reply::DeliveriesLost(lost)) => self.on_deliveries_lost(lost, now_ms),
                Some(Reply::ConsumerTimedOut(timed_out)) => {
                    self.on_consumer_timed_out(events, timed_out.consumer, out);
                }
                _ => {}
            }
        }

        self.report_credit_notices(out);
        // This runs for all events, and the check is cheaper than consuming an empty map.
        if !overdue_by_consumer.is_empty() {
            for (consumer, messages) in overdue_by_consumer {
                out.push(QueueNotice::AckOverdue(consumer, messages));
            }
        }
        self.drop_completed_batches();
    }

    /// Handles a leader's report that it has cancelled a consumer because of a timeout.
    ///
    /// A leader also reports a timeout when it is asked about a consumer that it does not know yet.
    /// So the report only counts if it is surely later than the consumer's start. Otherwise the
    /// session asks again.
    fn on_consumer_timed_out(
        &mut self,
        events: &Events,
        consumer: u32,
        out: &mut Vec<QueueNotice>,
    ) {
        let state = self.consumers.get(&consumer);
        let Some(attached) = state.and_then(|state| state.attach_reply) else {
            return;
        };

        let is_from_earlier_leader = LeaderTerm::from_events(events) < attached.leader;
        let came_with_start = events.replies.iter().any(|(seq, reply)| {
            *seq == attached.request_seq && matches!(reply.kind, Some(Reply::Attached(_)))
        });
        if is_from_earlier_leader || came_with_start {
            self.needs_resync = true;
            return;
        }

        self.end_consumer(consumer);
        out.push(QueueNotice::ConsumerTimedOut(consumer));
    }

    /// Handles the queue's report of deliveries whose messages are lost. If the consumer's next
    /// expected delivery is among them, skips the lost ones, and asks again for the deliveries that
    /// came after them.
    fn on_deliveries_lost(&mut self, lost: &queue::DeliveriesLost, now_ms: u64) {
        let Some(consumer) = self.consumers.get_mut(&lost.consumer) else {
            return;
        };
        if !(lost.first..lost.end).contains(&consumer.next_delivery_id) {
            return;
        }

        let previously_lost = consumer.lost_delivery_count;
        consumer.lost_delivery_count += lost.end - consumer.next_delivery_id;
        consumer.next_delivery_id = lost.end;
        self.needs_resync = true;

        // The lost deliveries have used up link credit in the queue, but not in the client. So the
        // client's own limit is granted again, and `grant` adds the new number of lost deliveries.
        if consumer.credit.is_amqp10_link {
            let grant = consumer.credit.latest_grant;
            let client_upto = grant.upto.saturating_sub(previously_lost);
            let wants_echo = grant.echo > 0;
            self.set_link_credit(lost.consumer, client_upto, grant.drain, wants_echo, now_ms);
        }
    }

    /// Removes a consumer, and remembers it for a while in order to requeue its late deliveries.
    fn end_consumer(&mut self, id: u32) {
        let Some(consumer) = self.consumers.remove(&id) else {
            return;
        };
        // A stream's messages are never requeued.
        if consumer.stream_reader.is_some() {
            return;
        }

        self.ended_consumers.push_back(EndedConsumer {
            id,
            next_delivery_id: consumer.next_delivery_id,
        });
        let misses_deliveries = self.has_skipped_deliveries || self.pending_resync.is_some();
        let len_max = if misses_deliveries {
            ENDED_CONSUMERS_WHILE_BEHIND_MAX
        } else {
            ENDED_CONSUMERS_MAX
        };
        while self.ended_consumers.len() > len_max {
            self.ended_consumers.pop_front();
        }
    }

    /// Decides what to do with one delivery from `events`, so that each is passed on once and in
    /// order.
    pub fn accept_delivery(
        &mut self,
        events: &Events,
        delivery: &Delivery,
        now_ms: u64,
    ) -> DeliveryAction {
        let answers_get = delivery.consumer == 0;
        if delivery.is_early && !self.may_accept_early_delivery(events, delivery) {
            if !answers_get {
                self.needs_resync = true;
            }
            return DeliveryAction::Drop;
        }
        if answers_get {
            return self.accept_get_answer(events, delivery, now_ms);
        }
        let Some(consumer) = self.consumers.get_mut(&delivery.consumer) else {
            return self.accept_after_consumer_ended(delivery, now_ms);
        };

        let is_duplicate = match &consumer.stream_reader {
            Some(reader) => reader.is_past_delivery(delivery),
            None => delivery.delivery_id < consumer.next_delivery_id,
        };
        if is_duplicate {
            return DeliveryAction::Drop;
        }

        let is_expected = consumer.attach_reply.is_some()
            && delivery.delivery_id == consumer.next_delivery_id
            && consumer.credit.allows_delivery(delivery)
            && consumer
                .stream_reader
                .as_ref()
                .is_none_or(|reader| reader.is_next_delivery(delivery));
        if !is_expected {
            self.needs_resync = true;
            return DeliveryAction::Drop;
        }

        if let Some(reader) = &mut consumer.stream_reader {
            reader.accept_delivery(delivery, &mut self.unreported_local_deliveries);
        }
        consumer.next_delivery_id += 1;
        self.record_new_delivery(now_ms);
        if delivery.is_early {
            let is_settled = false;
            self.add_receipt(delivery, is_settled, now_ms);
            self.end_drain_early(delivery);
        }
        DeliveryAction::Deliver
    }

    /// Accepts a delivery that answers a basic.get, if that request still waits.
    fn accept_get_answer(
        &mut self,
        events: &Events,
        delivery: &Delivery,
        now_ms: u64,
    ) -> DeliveryAction {
        let Some(request) = self.take_request(delivery.get_seq_or_previous_offset) else {
            return DeliveryAction::Drop;
        };
        // A get that only peeks does not take the message, so it needs no receipt.
        if delivery.is_early
            && let Some(get) = request.get_command
            && get.peek_position == 0
        {
            self.add_receipt(delivery, get.no_ack, now_ms);
        }
        self.last_progress_at_ms = now_ms;

        let reported_ready = events
            .replies
            .iter()
            .find_map(|(seq, reply)| match &reply.kind {
                Some(Reply::GetOk(get_ok)) if *seq == delivery.get_seq_or_previous_offset => {
                    Some(get_ok.ready)
                }
                _ => None,
            });
        let ready = reported_ready.unwrap_or(0);
        self.reads.has_last_get_left_messages = ready > 0;
        DeliveryAction::AnswerGet(request.channel, ready)
    }

    /// Decides what to do with a delivery for a consumer that is not running. The message must be
    /// requeued if the consumer has ended recently and the delivery is not a duplicate; otherwise
    /// the delivery is dropped.
    fn accept_after_consumer_ended(&mut self, delivery: &Delivery, now_ms: u64) -> DeliveryAction {
        let mut ended_consumers = self.ended_consumers.iter_mut();
        let Some(consumer) = ended_consumers.find(|ended| ended.id == delivery.consumer) else {
            return DeliveryAction::Drop;
        };
        if delivery.delivery_id < consumer.next_delivery_id {
            return DeliveryAction::Drop;
        }

        consumer.next_delivery_id = delivery.delivery_id + 1;
        self.record_new_delivery(now_ms);
        DeliveryAction::Requeue
    }

    /// Records a delivery that is not a duplicate, which shows that the leader is working.
    #[inline]
    fn record_new_delivery(&mut self, now_ms: u64) {
        self.last_delivery_at_ms = now_ms;
        self.has_new_delivery = true;
    }

    /// Handles events that report no newly applied commands: the queue has received a batch twice,
    /// or has missed one. Resends the unapplied batches if that lasts, or reports that the queue
    /// has lost the session. `applied` is the last command that the queue says it has applied.
    fn on_no_progress(&mut self, applied: u64, now_ms: u64, out: &mut Vec<QueueNotice>) {
        if self.unapplied_batches.is_empty() {
            return;
        }

        if applied < self.last_applied_seq {
            // A late event from a former leader can also report too few applied commands, so wait
            // before concluding that the queue has lost the session.
            let since_ms = *self.applied_regressed_since_ms.get_or_insert(now_ms);
            if now_ms >= since_ms.max(self.last_progress_at_ms) + SESSION_LOSS_TIMEOUT_MS {
                out.push(QueueNotice::SessionLost);
            }
            return;
        }

        let is_stuck = now_ms >= self.last_progress_at_ms + NO_PROGRESS_TIMEOUT_MS;
        let may_repeat = now_ms >= self.last_rewind_at_ms + RETRY_INTERVAL_MIN_MS;
        if is_stuck && may_repeat {
            self.mark_all_unsent(now_ms);
        }
    }

    /// Reports the outcome of all unconfirmed publishes that the queue has applied by now.
    fn confirm_applied_publishes(&mut self, events: &Events, out: &mut Vec<QueueNotice>) {
        let mut refused_seqs = events.refused_publishes.clone();
        refused_seqs.sort_unstable_by_key(|range| (range.first, range.len));

        while let Some(run) = self.take_applied_publishes() {
            if refused_seqs.is_empty() {
                out.push(QueueNotice::Confirmed(run.channel, run.confirm_numbers()));
            } else {
                self.report_confirms_and_refusals(run, &refused_seqs, events, out);
            }
        }
    }

    /// Removes and returns the oldest range of unconfirmed publishes, or the part of it that the
    /// queue has applied. Returns `None` if the queue has applied none of it.
    #[inline]
    fn take_applied_publishes(&mut self) -> Option<UnconfirmedPublishes> {
        let run = self.unconfirmed_publishes.front_mut()?;
        if run.first_seq > self.last_applied_seq {
            return None;
        }
        let applied_len =
            (self.last_applied_seq - run.first_seq + 1).min(u64::from(run.len)) as u32;
        if applied_len == run.len {
            return self.unconfirmed_publishes.pop_front();
        }

        let applied_part = UnconfirmedPublishes {
            len: applied_len,
            ..*run
        };
        run.first_seq += u64::from(applied_len);
        run.first_confirm_number += u64::from(applied_len);
        run.len -= applied_len;
        Some(applied_part)
    }

    /// Reports each of the applied publishes in `run` as confirmed. Those whose sequence numbers
    /// are in the sorted `refused_seqs` are reported as refused, or as lost if the queue is
    /// deleted.
    fn report_confirms_and_refusals(
        &self,
        run: UnconfirmedPublishes,
        refused_seqs: &[NumberRange],
        events: &Events,
        out: &mut Vec<QueueNotice>,
    ) {
        let mut confirmed_tags = Vec::new();
        let mut refused_tags = Vec::new();
        for offset in 0..u64::from(run.len) {
            if ranges_contain(refused_seqs, run.first_seq + offset) {
                NumberRange::append_number(&mut refused_tags, run.first_confirm_number + offset);
            } else {
                NumberRange::append_number(&mut confirmed_tags, run.first_confirm_number + offset);
            }
        }

        for tags in confirmed_tags {
            out.push(QueueNotice::Confirmed(run.channel, tags));
        }
        let is_deleted = events
            .replies
            .iter()
            .any(|(_, reply)| matches!(reply.kind, Some(Reply::Deleted(_))));
        for tags in refused_tags {
            if is_deleted {
                out.push(QueueNotice::LostWithQueue(run.channel, tags));
            } else {
                out.push(QueueNotice::Refused(
                    run.channel,
                    tags,
                    NackCause::Full(self.group),
                ));
            }
        }
    }

    /// Repeats the basic.get with the sequence number `seq` as a new command, if it still waits for
    /// its answer.
    fn retry_basic_get(&mut self, seq: u64, now_ms: u64) {
        if let Some(request) = self.take_request(seq) {
            self.push_request_as_command(request, now_ms);
        }
    }

    /// Removes the request with the sequence number `seq` from those that wait for a reply.
    fn take_request(&mut self, seq: u64) -> Option<PendingRequest> {
        let index = self
            .pending_requests
            .iter()
            .position(|request| request.seq == seq)?;
        self.pending_requests.remove(index)
    }

    /// Handles the reply to the request `seq`, and reports it to the request's channel. Ignores it
    /// if no such request waits.
    fn on_reply(
        &mut self,
        events: &Events,
        request_seq: u64,
        reply: &queue::Reply,
        now_ms: u64,
        out: &mut Vec<QueueNotice>,
    ) {
        let Some(reply) = &reply.kind else { return };
        let Some(request) = self.take_request(request_seq) else {
            return;
        };
        self.last_progress_at_ms = now_ms;

        match request.kind {
            RequestKind::Attach(id) => {
                if let Reply::Attached(attached) = reply {
                    let leader = LeaderTerm::from_events(events);
                    self.start_consumer(
                        id,
                        AttachReply {
                            leader,
                            request_seq,
                        },
                        attached.offset,
                    );
                } else {
                    // The queue has refused the consumer.
                    self.consumers.remove(&id);
                }
            }
            RequestKind::Cancel(id) => self.end_consumer(id),
            // A message would have come as a delivery, so this basic.get has found none.
            RequestKind::Get => self.reads.has_last_get_left_messages = false,
            RequestKind::Purge
            | RequestKind::Counts
            | RequestKind::RecordUse
            | RequestKind::Delete
            | RequestKind::Call(_) => {}
        }
        out.push(QueueNotice::Reply(
            request.channel,
            request.kind,
            reply.clone(),
        ));
    }

    /// Records that the queue has started the consumer `id`. Only a stream gives a `stream_offset`:
    /// the one at which the consumer begins.
    fn start_consumer(&mut self, id: u32, attached: AttachReply, stream_offset: Option<u64>) {
        if stream_offset.is_some() {
            self.is_stream = true;
        }
        if let Some(consumer) = self.consumers.get_mut(&id) {
            consumer.attach_reply = Some(attached);
            consumer.stream_reader =
                stream_offset.map(|offset| StreamReader::new(offset, consumer));
        }
    }
}

/// Whether `number` is in one of the `ranges`, which must be sorted.
fn ranges_contain(ranges: &[NumberRange], number: u64) -> bool {
    let candidates = &ranges[..ranges.partition_point(|range| range.first <= number)];
    candidates
        .last()
        .is_some_and(|range| number - range.first < u64::from(range.len))
}
