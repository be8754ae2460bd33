//! Handles the events that a queue sends to a session: confirms, replies and deliveries.

use std::collections::BTreeMap;

use warren_proto::queue::{self, reply::Kind as Reply};
use warren_proto::record::{Delivery, Events, NumberRange};

use super::stream::StreamReader;
use super::{
    Accepted, Attached, NackCause, PendingRequest, QueueClient, QueueNotice, REPEAT_MS,
    RequestKind, SENT_BYTES_MAX,
};

/// If the queue sends events but reports no newly applied commands for this long, the session
/// assumes that a batch was lost and resends the unapplied ones.
const STUCK_MS: u64 = 100;
/// If the queue keeps asking for commands that it had reported as applied, the session concludes
/// after this time that the queue has lost the session's state.
const FORGOTTEN_MS: u64 = 2_000;
/// The number of ended consumers that are remembered, in order to return their late deliveries.
const ENDED_MAX: usize = 64;
/// The number of ended consumers that are remembered while deliveries are known to be missing.
const ENDED_WHILE_BEHIND_MAX: usize = 16_384;

impl QueueClient {
    /// Handles confirms and replies. The caller then passes each delivery to
    /// [`QueueClient::accept`], and finally calls [`QueueClient::finish`] with the same events.
    pub fn apply(&mut self, events: &Events, now_ms: u64, out: &mut Vec<QueueNotice>) {
        if events.applied > self.applied {
            self.applied = events.applied.min(self.next_seq - 1);
            self.progress_ms = now_ms;
            self.repeats = 0;
            self.forgotten_since_ms = None;
        } else if events.refused.is_empty()
            && events.replies.is_empty()
            && events.deliveries.is_empty()
        {
            self.on_no_progress(events.applied, now_ms, out);
        }
        self.term = self.term.max(events.term);
        if events.credit > 0 {
            self.credit_bytes = SENT_BYTES_MAX.min(events.credit as usize);
        }
        self.refusals_received |= !events.refused.is_empty();
        self.confirm(events, out);
        for (seq, reply) in &events.replies {
            match &reply.kind {
                Some(Reply::Handover(handover)) => self.fence(events, handover.term, now_ms),
                Some(Reply::Forgotten(_)) => out.push(QueueNotice::Forgotten),
                Some(Reply::Answer(notice)) if *seq == 0 => {
                    out.push(QueueNotice::Told(notice.clone()))
                }
                Some(
                    Reply::Cancelled(_)
                    | Reply::GetAgain(_)
                    | Reply::GetOk(_)
                    | Reply::Resynced(_)
                    | Reply::Read(_),
                ) => {}
                _ => self.answer(events, *seq, reply, now_ms, out),
            }
        }
    }

    /// Handles the replies in `events` that must be processed after its deliveries, and removes
    /// batches that are no longer needed.
    pub fn finish(&mut self, events: &Events, now_ms: u64, out: &mut Vec<QueueNotice>) {
        let mut overdue = BTreeMap::<u32, Vec<u64>>::new();
        for (seq, reply) in &events.replies {
            match &reply.kind {
                Some(Reply::Cancelled(_)) => self.answer(events, *seq, reply, now_ms, out),
                Some(Reply::Read(answer)) => self.on_read(answer, now_ms, out),
                Some(Reply::GetAgain(_)) => self.get_again(*seq, now_ms),
                Some(Reply::MoreWaits(more)) if self.consumers.contains_key(&more.consumer) => {
                    out.push(QueueNotice::MoreWaits(more.consumer));
                }
                Some(Reply::Granted(granted)) => self.on_granted(granted),
                Some(Reply::Active(active)) => self.on_active(events, active),
                Some(Reply::Resynced(resynced)) => {
                    self.resync_answered(*seq, resynced.is_partial, now_ms)
                }
                Some(Reply::ReaderUnknown(unknown)) => {
                    self.needs_resync |= self.consumers.contains_key(&unknown.consumer)
                }
                Some(Reply::Overdue(late)) => {
                    overdue.entry(late.consumer).or_default().push(late.message)
                }
                Some(Reply::ReaderPassed(passed)) => self.reader_passed(passed),
                Some(Reply::LocalReadEnded(ended)) => self.local_read_ended(ended.consumer),
                Some(Reply::DeliveriesLost(lost)) => self.skip_lost(lost, now_ms),
                Some(Reply::ConsumerTimedOut(timed_out)) => {
                    self.consumer_timed_out(events, timed_out.consumer, out)
                }
                _ => {}
            }
        }
        self.report_credits(out);
        if !overdue.is_empty() {
            out.extend(
                overdue
                    .into_iter()
                    .map(|(consumer, messages)| QueueNotice::Overdue(consumer, messages)),
            );
        }
        self.drop_applied();
    }

    /// A leader also reports a timeout when it is asked about a consumer that it does not know yet.
    /// So the report only counts if it is surely later than the consumer's start. Otherwise the
    /// session asks again.
    fn consumer_timed_out(&mut self, events: &Events, consumer: u32, out: &mut Vec<QueueNotice>) {
        let Some(attached) = self
            .consumers
            .get(&consumer)
            .and_then(|state| state.attached)
        else {
            return;
        };
        let is_start = |(seq, reply): &(u64, queue::Reply)| {
            *seq == attached.seq && matches!(reply.kind, Some(Reply::Attached(_)))
        };
        if (events.recovery_epoch, events.term) < attached.leader
            || events.replies.iter().any(is_start)
        {
            self.needs_resync = true;
            return;
        }
        self.end_consumer(consumer);
        out.push(QueueNotice::ConsumerTimedOut(consumer));
    }

    /// Goes on behind lost deliveries if the consumer waits for one, and asks again for those that
    /// came after them.
    fn skip_lost(&mut self, lost: &queue::DeliveriesLost, now_ms: u64) {
        let state = self.consumers.get_mut(&lost.consumer);
        let Some(state) = state.filter(|state| (lost.first..lost.end).contains(&state.next)) else {
            return;
        };
        let lost_before = state.lost;
        state.lost += lost.end - std::mem::replace(&mut state.next, lost.end);
        self.needs_resync = true;
        // The lost deliveries have used up link credit in the queue, but not in the client.
        if state.credit.is_link {
            let grant = state.credit.grant;
            self.grant(
                lost.consumer,
                grant.upto.saturating_sub(lost_before),
                grant.drain,
                grant.echo > 0,
                now_ms,
            );
        }
    }

    fn end_consumer(&mut self, consumer: u32) {
        if let Some(consumer_state) = self.consumers.remove(&consumer)
            && consumer_state.reader.is_none()
        {
            self.ended_consumers
                .push_back((consumer, consumer_state.next));
            let misses_deliveries = self.is_behind || self.pending_resync.is_some();
            let max = if misses_deliveries {
                ENDED_WHILE_BEHIND_MAX
            } else {
                ENDED_MAX
            };
            while self.ended_consumers.len() > max {
                self.ended_consumers.pop_front();
            }
        }
    }

    /// Decides what to do with one delivery from `events`.
    pub fn accept(&mut self, events: &Events, delivery: &Delivery, now_ms: u64) -> Accepted {
        if delivery.is_early && !self.accepts_early(events, delivery) {
            self.needs_resync |= delivery.consumer > 0;
            return Accepted::Drop;
        }
        if delivery.consumer == 0 {
            let Some(at) = self.find_request(delivery.get_seq) else {
                return Accepted::Drop;
            };
            let PendingRequest { channel, get, .. } = self.requests[at];
            self.requests.remove(at);
            if let Some(get) = get.filter(|get| delivery.is_early && get.peek_position == 0) {
                self.add_receipt(delivery, get.no_ack, now_ms);
            }
            self.progress_ms = now_ms;
            let ready = events
                .replies
                .iter()
                .find_map(|(seq, reply)| match &reply.kind {
                    Some(Reply::GetOk(ok)) if *seq == delivery.get_seq => Some(ok.ready),
                    _ => None,
                });
            self.reads.expects_messages = ready > Some(0);
            return Accepted::Got(channel, ready.unwrap_or(0));
        }
        if let Some(consumer_state) = self.consumers.get_mut(&delivery.consumer) {
            let is_old = match &consumer_state.reader {
                Some(reader) => reader.has_passed(delivery),
                None => delivery.delivery_id < consumer_state.next,
            };
            if is_old {
                return Accepted::Drop;
            }
            let is_next = consumer_state.credit.allows(delivery)
                && delivery.delivery_id == consumer_state.next;
            let follows = match &mut consumer_state.reader {
                Some(reader) => is_next && reader.accept(delivery, &mut self.delivered_locally),
                None => is_next,
            };
            if !follows || consumer_state.attached.is_none() {
                self.needs_resync = true;
                return Accepted::Drop;
            }
            consumer_state.next += 1;
            self.delivered_ms = now_ms;
            self.has_new_delivery = true;
            if delivery.is_early {
                self.add_receipt(delivery, false, now_ms);
                self.end_drain_early(delivery);
            }
            return Accepted::Deliver;
        }
        match self
            .ended_consumers
            .iter_mut()
            .find(|(consumer, _)| *consumer == delivery.consumer)
        {
            Some((_, next)) if delivery.delivery_id >= *next => {
                *next = delivery.delivery_id + 1;
                self.delivered_ms = now_ms;
                self.has_new_delivery = true;
                Accepted::Return
            }
            _ => Accepted::Drop,
        }
    }

    /// Handles events that report no newly applied commands: the queue has received a batch twice,
    /// or has missed one.
    fn on_no_progress(&mut self, applied: u64, now_ms: u64, out: &mut Vec<QueueNotice>) {
        if self.unapplied.is_empty() {
            return;
        }
        if applied < self.applied {
            // A late event from a former leader can also report too few applied commands, so wait
            // before concluding that the queue has lost the session.
            let since = *self.forgotten_since_ms.get_or_insert(now_ms);
            if now_ms >= since.max(self.progress_ms) + FORGOTTEN_MS {
                out.push(QueueNotice::Forgotten);
            }
        } else if now_ms >= self.progress_ms + STUCK_MS && now_ms >= self.rewound_ms + REPEAT_MS {
            self.send_again(now_ms);
        }
    }

    fn confirm(&mut self, events: &Events, out: &mut Vec<QueueNotice>) {
        let mut refused = events.refused.clone();
        refused.sort_unstable_by_key(|range| (range.first, range.len));
        let is_refused = |seq: u64| {
            let before = refused.partition_point(|range| range.first <= seq);
            let range = before.checked_sub(1).map(|last| refused[last]);
            range.is_some_and(|range| seq - range.first < u64::from(range.len))
        };
        while let Some(range) = self.unconfirmed.front_mut()
            && range.seq <= self.applied
        {
            let covered = (self.applied - range.seq + 1).min(u64::from(range.len)) as u32;
            let seq = range.seq;
            let tag = range.tag;
            let channel = range.channel;
            if covered == range.len {
                self.unconfirmed.pop_front();
            } else {
                range.seq += u64::from(covered);
                range.tag += u64::from(covered);
                range.len -= covered;
            }
            if refused.is_empty() {
                out.push(QueueNotice::Confirmed(
                    channel,
                    NumberRange {
                        first: tag,
                        len: covered,
                    },
                ));
                continue;
            }
            let mut confirmed = Vec::new();
            let mut not_accepted = Vec::new();
            for n in 0..u64::from(covered) {
                let seq = seq + n;
                NumberRange::push(
                    if is_refused(seq) {
                        &mut not_accepted
                    } else {
                        &mut confirmed
                    },
                    tag + n,
                );
            }
            out.extend(
                confirmed
                    .into_iter()
                    .map(|range| QueueNotice::Confirmed(channel, range)),
            );
            let mut replies = events.replies.iter();
            let has_ended = replies.any(|(_, reply)| matches!(reply.kind, Some(Reply::Deleted(_))));
            out.extend(not_accepted.into_iter().map(|range| match has_ended {
                true => QueueNotice::Lost(channel, range),
                false => QueueNotice::Refused(channel, range, NackCause::Full(self.group)),
            }));
        }
    }

    /// Repeats a basic.get that still waits for its answer, as a new command.
    fn get_again(&mut self, seq: u64, now_ms: u64) {
        if let Some(request) = self
            .find_request(seq)
            .and_then(|at| self.requests.remove(at))
        {
            self.ask_again(request, now_ms);
        }
    }

    fn find_request(&self, seq: u64) -> Option<usize> {
        self.requests.iter().position(|request| request.seq == seq)
    }

    fn answer(
        &mut self,
        events: &Events,
        seq: u64,
        reply: &queue::Reply,
        now_ms: u64,
        out: &mut Vec<QueueNotice>,
    ) {
        let Some(kind) = &reply.kind else { return };
        let Some(at) = self.find_request(seq) else {
            return;
        };
        let Some(request) = self.requests.remove(at) else {
            return;
        };
        self.progress_ms = now_ms;
        match (request.asked, kind) {
            (RequestKind::Attach(consumer), Reply::Attached(attached)) => {
                self.is_stream |= attached.offset.is_some();
                if let Some(consumer_state) = self.consumers.get_mut(&consumer) {
                    let leader = (events.recovery_epoch, events.term);
                    consumer_state.attached = Some(Attached { leader, seq });
                    consumer_state.reader = attached
                        .offset
                        .map(|offset| StreamReader::new(offset, consumer_state));
                }
            }
            (RequestKind::Attach(consumer), _) => {
                self.consumers.remove(&consumer);
            }
            (RequestKind::Cancel(consumer), _) => self.end_consumer(consumer),
            (RequestKind::Get, _) => self.reads.expects_messages = false,
            (
                RequestKind::Purge
                | RequestKind::Stat
                | RequestKind::Use
                | RequestKind::Delete
                | RequestKind::Call(_),
                _,
            ) => {}
        }
        out.push(QueueNotice::Reply(
            request.channel,
            request.asked,
            kind.clone(),
        ));
    }
}
