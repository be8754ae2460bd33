//! Per-connection counters: plain integers that the connection owns and reports about once a second
//! while active.
//!
//! A *route* is a pair of an exchange and a queue that it has routed to. A *bundle* is the messages
//! that a publisher of the stream protocol sends together, with one confirm.

use std::collections::VecDeque;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use warren_cluster::GroupId;
use warren_machines::client::ChannelId;
use warren_machines::metadata::Kind;
use warren_model::name::{ExchangeName, UserName, VhostName};

use super::items::{Item, ItemizedCounts, SessionQuota};
use super::metrics::{
    Churn, ClientGauges, ExchangeMessages, Logins, Messages, MetricGroup, Traffic,
};

/// The reporting interval.
const REPORT_INTERVAL_MS: u64 = 1_000;

/// Throttles an actor's reports: it reports soon after any activity, but at most once per
/// [`REPORT_INTERVAL_MS`]. An idle actor is not woken.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReportThrottle {
    /// The earliest time for the next report.
    next_report_at_ms: u64,
    /// Whether there was activity for which no report was due yet.
    has_unreported_activity: bool,
}

impl ReportThrottle {
    /// Notes activity, and returns whether a report is due now. If so, the caller must report. If
    /// not, [`ReportThrottle::next_check_at_ms`] returns when one will be due.
    #[inline]
    pub fn poll_report_due(&mut self, now_ms: u64) -> bool {
        let is_due = now_ms >= self.next_report_at_ms;
        if is_due {
            self.next_report_at_ms = now_ms + REPORT_INTERVAL_MS;
        }
        self.has_unreported_activity = !is_due;
        is_due
    }

    /// When to call [`ReportThrottle::poll_report_due`] again if the actor stays idle; `None` if
    /// all activity is reported.
    #[inline]
    pub fn next_check_at_ms(&self) -> Option<u64> {
        self.has_unreported_activity
            .then_some(self.next_report_at_ms)
    }
}

/// The upper bounds of the buckets of the message size histogram, in bytes.
pub const SIZE_BUCKET_BOUNDS: [u64; 8] = [
    100,
    1_000,
    10_000,
    100_000,
    1_000_000,
    10_000_000,
    50_000_000,
    100_000_000,
];

/// The message counters that are kept for each protocol.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProtocolCounters {
    pub messages: Messages,
    /// The deliveries, gets and acks among `messages`, by the queue's [`Kind`].
    pub by_queue_kind: [Messages; 3],
    /// Messages received on channels in confirm mode.
    pub published_in_confirm_mode: u64,
    /// Copies routed to queues.
    pub routed_copies: u64,
    /// Messages per bucket of [`SIZE_BUCKET_BOUNDS`], not cumulative. Upper bounds are inclusive;
    /// the last bucket is unbounded.
    pub size_histogram: [u64; SIZE_BUCKET_BOUNDS.len() + 1],
    /// Bytes of all bodies.
    pub body_bytes: u64,
}

impl ProtocolCounters {
    /// Adds each counter of `other` to the same counter of `self`.
    pub(super) fn add(&mut self, other: &Self) {
        self.messages.add(&other.messages);
        for (sum, counts) in self.by_queue_kind.iter_mut().zip(&other.by_queue_kind) {
            sum.add(counts);
        }
        self.published_in_confirm_mode += other.published_in_confirm_mode;
        self.routed_copies += other.routed_copies;
        for (sum, count) in self.size_histogram.iter_mut().zip(other.size_histogram) {
            *sum += count;
        }
        self.body_bytes += other.body_bytes;
    }
}

/// The statistics that a connection reports. The counters cover the time since its last report.
#[derive(Debug, Default)]
pub struct SessionReport {
    /// The label of the protocol in metrics.
    pub protocol: &'static str,
    /// Whether the client has a client id, as in MQTT. Such clients come in great numbers, so a
    /// busy node keeps fewer statistics for them.
    pub has_client_id: bool,
    pub user: UserName,
    pub vhost: VhostName,
    /// The network traffic. Only these counters are cumulative since the connection was accepted.
    pub traffic: Traffic,
    /// Bytes waiting to be written to the socket.
    pub unsent_bytes: u64,
    pub counters: ProtocolCounters,
    /// All open channels.
    pub channels: Vec<ChannelReport>,
    /// The counts of closed channels, by exchange and queue.
    pub closed_channel_routes: ItemizedCounts,
    pub exchanges: FxHashMap<ExchangeName, ExchangeMessages>,
    pub churn: Churn,
    pub logins: Logins,
}

/// A channel's part of a [`SessionReport`].
#[derive(Debug)]
pub struct ChannelReport {
    pub(super) id: ChannelId,
    pub(super) gauges: ClientGauges,
    pub messages: Messages,
    pub(super) items: ItemizedCounts,
}

/// The counters shared by all channels of a connection.
#[derive(Debug, Default)]
pub struct SessionCounters {
    /// The next report; `None` until something is counted for it.
    next_report: Option<Box<SessionReport>>,
    /// The `traffic` of the last report.
    reported_traffic: Traffic,
    /// The `unsent_bytes` of the last report.
    reported_unsent_bytes: u64,
    item_quota: SessionQuota,
    /// Decides when the next report is due.
    pub throttle: ReportThrottle,
}

impl SessionCounters {
    /// The report that is being collected, for adding counts to it.
    #[inline]
    pub fn next_report_mut(&mut self) -> &mut SessionReport {
        self.next_report.get_or_insert_default()
    }

    /// Moves the counts that a closed channel has not reported yet into the session's next report.
    pub fn add_closed_channel(&mut self, mut channel: ChannelCounters) {
        let (_, items) = channel.take_unreported(self);
        self.item_quota.release(&items);

        let report = self.next_report.get_or_insert_default();
        report
            .closed_channel_routes
            .add_route_counts(&items, &mut self.item_quota);
        report.churn.channel_closed += 1;
    }

    /// Whether the traffic or `unsent_bytes` have changed since the last report, or a channel has
    /// closed.
    pub fn has_unreported_changes(&self, traffic: Traffic, unsent_bytes: u64) -> bool {
        let has_closed_channel = self
            .next_report
            .as_ref()
            .is_some_and(|next| next.churn.channel_closed > 0);
        traffic != self.reported_traffic
            || unsent_bytes != self.reported_unsent_bytes
            || has_closed_channel
    }

    /// Takes the collected report, and begins the next one. [`ChannelCounters::add_to_report`] must
    /// have been called for each channel before.
    pub fn take_report(&mut self, traffic: Traffic, unsent_bytes: u64) -> SessionReport {
        self.item_quota = SessionQuota::default();
        self.reported_traffic = traffic;
        self.reported_unsent_bytes = unsent_bytes;
        SessionReport {
            traffic,
            unsent_bytes,
            ..*self.next_report.take().unwrap_or_default()
        }
    }
}

/// One channel's counts.
#[derive(Debug, Default)]
pub struct ChannelCounters {
    pub has_published: bool,
    /// The number of expected confirms to leave out of the statistics, because they are for
    /// commands that the client does not see as publishes.
    pub uncounted_confirms: usize,
    /// The runs of consecutive publishes to one exchange, oldest first, each as its first sequence
    /// number and its exchange. They tell for which exchange a confirm is counted.
    exchange_runs: VecDeque<(u64, ExchangeName)>,
    /// The batches of stream messages that wait for their confirm, by ascending sequence number.
    unconfirmed_bundles: VecDeque<UnconfirmedBundle>,
    /// The counts since the last report; `None` if nothing was counted.
    unreported: Option<Box<UnreportedCounts>>,
}

/// Messages for a stream that were published together, and get one confirm.
#[derive(Debug)]
struct UnconfirmedBundle {
    /// The sequence number of the bundle's confirm.
    confirm_number: u64,
    /// The number of the batch's messages minus one: the confirm itself is counted like that of a
    /// single publish.
    extra_message_count: u64,
}

/// The routing outcome of a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutingOutcome {
    /// Routed to this many queues or direct reply-to consumers.
    Routed(usize),
    /// Unroutable, and returned to the publisher.
    Returned,
    /// Unroutable, and dropped.
    Dropped,
}

/// The position in [`SIZE_BUCKET_BOUNDS`] that counts a message of this size.
#[inline]
fn size_bucket(size: usize) -> usize {
    SIZE_BUCKET_BOUNDS
        .iter()
        .position(|bound| size as u64 <= *bound)
        .unwrap_or(SIZE_BUCKET_BOUNDS.len())
}

impl ChannelCounters {
    /// Adds the channel to the session's next report.
    pub fn add_to_report(
        &mut self,
        session: &mut SessionCounters,
        id: ChannelId,
        gauges: ClientGauges,
    ) {
        let (messages, items) = self.take_unreported(session);
        session.next_report_mut().channels.push(ChannelReport {
            id,
            gauges,
            messages,
            items,
        });
    }

    /// Removes and returns the counts since the last report, and adds them to the session's.
    fn take_unreported(&mut self, session: &mut SessionCounters) -> (Messages, ItemizedCounts) {
        let Some(mut deltas) = self.unreported.take() else {
            return Default::default();
        };
        deltas.flush_queue(session);
        deltas.flush_exchange(session);
        session
            .next_report_mut()
            .counters
            .messages
            .add(&deltas.total);
        (deltas.total, deltas.items)
    }

    /// Counts a publish. `confirm` is its sequence number if the channel is in confirm mode.
    #[inline]
    pub fn count_publish(
        &mut self,
        session: &mut SessionCounters,
        exchange: &str,
        targets: &Arc<[GroupId]>,
        size: usize,
        outcome: RoutingOutcome,
        confirm: Option<u64>,
    ) {
        self.has_published = true;
        let deltas = self.unreported.get_or_insert_default();
        deltas.select_exchange(session, exchange).publish += 1;
        deltas.count_routed(session, targets, 1);
        match outcome {
            RoutingOutcome::Routed(copies) => deltas.routed_copies += copies as u64,
            RoutingOutcome::Returned => deltas.exchange_counts.return_unroutable += 1,
            RoutingOutcome::Dropped => deltas.exchange_counts.drop_unroutable += 1,
        }

        let tally = &mut session.next_report_mut().counters;
        tally.size_histogram[size_bucket(size)] += 1;
        tally.body_bytes += size as u64;

        let Some(number) = confirm else { return };
        tally.published_in_confirm_mode += 1;
        let is_other_exchange = self
            .exchange_runs
            .back()
            .is_none_or(|(_, last)| *last != *exchange);
        if is_other_exchange {
            self.exchange_runs
                .push_back((number, deltas.exchange.clone()));
        }
    }

    /// Counts a batch of `message_count` messages for `stream`, as publishes to the default
    /// exchange. The messages have `bytes` together, and share one confirm with the sequence number
    /// `confirm`.
    pub fn count_stream_batch(
        &mut self,
        session: &mut SessionCounters,
        stream: GroupId,
        message_count: u32,
        bytes: usize,
        confirm: u64,
    ) {
        // The first message counts like any publish. All are taken to have the average size.
        let targets = Arc::from([stream]);
        let average_size = bytes / message_count.max(1) as usize;
        let outcome = RoutingOutcome::Routed(1);
        self.count_publish(session, "", &targets, average_size, outcome, Some(confirm));

        let extra_message_count = u64::from(message_count.saturating_sub(1));
        let deltas = self.unreported.get_or_insert_default();
        deltas.select_exchange(session, "").publish += extra_message_count;
        deltas.count_routed(session, &targets, extra_message_count);
        deltas.routed_copies += extra_message_count;

        let tally = &mut session.next_report_mut().counters;
        tally.size_histogram[size_bucket(average_size)] += extra_message_count;
        tally.body_bytes += (bytes - average_size) as u64;
        tally.published_in_confirm_mode += extra_message_count;
        self.unconfirmed_bundles.push_back(UnconfirmedBundle {
            confirm_number: confirm,
            extra_message_count,
        });
    }

    /// Counts the confirms with the sequence numbers `numbers`, each for the exchange of its
    /// publish. No publish below `lowest_unconfirmed` is still unconfirmed.
    pub fn count_confirms(
        &mut self,
        session: &mut SessionCounters,
        numbers: &[u64],
        lowest_unconfirmed: u64,
    ) {
        let deltas = self.unreported.get_or_insert_default();
        let uncounted = self.uncounted_confirms.min(numbers.len());
        self.uncounted_confirms -= uncounted;

        // With one exchange, all confirms are counted at once.
        let chunk_len = if self.exchange_runs.len() == 1 {
            usize::MAX
        } else {
            1
        };
        for chunk in numbers[uncounted..].chunks(chunk_len) {
            let next_run = self
                .exchange_runs
                .partition_point(|(first_number, _)| *first_number <= chunk[0]);
            if let Some((_, exchange)) = self.exchange_runs.get(next_run.saturating_sub(1)) {
                deltas.select_exchange(session, exchange).confirm += chunk.len() as u64;
            }
        }

        if !self.unconfirmed_bundles.is_empty() {
            let default_exchange = deltas.select_exchange(session, "");
            for number in numbers {
                if let Ok(position) = self
                    .unconfirmed_bundles
                    .binary_search_by_key(number, |bundle| bundle.confirm_number)
                {
                    default_exchange.confirm +=
                        self.unconfirmed_bundles[position].extra_message_count;
                }
            }
            let confirmed_count = self
                .unconfirmed_bundles
                .partition_point(|bundle| bundle.confirm_number < lowest_unconfirmed);
            self.unconfirmed_bundles.drain(..confirmed_count);
        }

        // Remove each run of publishes to one exchange once all of its publishes are confirmed.
        while let Some((next_run_start, _)) = self.exchange_runs.get(1)
            && *next_run_start <= lowest_unconfirmed
        {
            self.exchange_runs.pop_front();
        }
    }

    /// The counters for the deliveries, gets and acks of a queue. `deliver_get` is derived from the
    /// others.
    #[inline]
    pub fn queue_counts_mut(
        &mut self,
        session: &mut SessionCounters,
        group: GroupId,
        kind: Kind,
    ) -> &mut Messages {
        let deltas = self.unreported.get_or_insert_default();
        if deltas.queue != group || deltas.queue_kind != kind {
            deltas.flush_queue(session);
            deltas.queue = group;
            deltas.queue_kind = kind;
        }
        &mut deltas.queue_counts
    }
}

/// A channel's counts since its last report. A message is first counted in one place only: for the
/// most recently used exchange and target queues, or the most recently used queue. So the usual
/// message needs no lookup. A *flush* adds those counts to the sums of the channel and the session.
#[derive(Debug, Default)]
struct UnreportedCounts {
    /// The sum of all flushed counts.
    total: Messages,
    /// The flushed counts by exchange, route and queue.
    items: ItemizedCounts,
    /// The most recently used exchange.
    exchange: ExchangeName,
    /// The counts for `exchange` that are not flushed yet.
    exchange_counts: Messages,
    /// Copies that `exchange` has routed.
    routed_copies: u64,
    /// The queues to which the latest publish was routed.
    targets: Arc<[GroupId]>,
    /// Publishes to `exchange` that were routed to `targets`.
    routed_to_targets: u64,
    /// The most recently used queue.
    queue: GroupId,
    queue_kind: Kind,
    /// The counts for `queue` that are not flushed yet.
    queue_counts: Messages,
}

impl UnreportedCounts {
    /// Makes `name` the current exchange, and returns its counters. Flushes the counts of another
    /// exchange first.
    #[inline]
    fn select_exchange(&mut self, session: &mut SessionCounters, name: &str) -> &mut Messages {
        if self.exchange != *name {
            self.flush_exchange(session);
            // Reuse the name in the session's report, if it is there, to save an allocation.
            self.exchange = match session.next_report_mut().exchanges.get_key_value(name) {
                Some((known_name, _)) => known_name.clone(),
                None => name.into(),
            };
        }
        &mut self.exchange_counts
    }

    /// Counts `publishes` that the current exchange has routed to `targets`. Flushes the count for
    /// other targets first.
    #[inline]
    fn count_routed(
        &mut self,
        session: &mut SessionCounters,
        targets: &Arc<[GroupId]>,
        publishes: u64,
    ) {
        if !Arc::ptr_eq(&self.targets, targets) {
            if self.targets != *targets {
                self.flush_targets(session);
            }
            self.targets = Arc::clone(targets);
        }
        self.routed_to_targets += publishes;
    }

    /// Moves the counts of the current exchange and its targets into the sums of the channel and
    /// the session.
    fn flush_exchange(&mut self, session: &mut SessionCounters) {
        let counts = std::mem::take(&mut self.exchange_counts);
        let publish_out = std::mem::take(&mut self.routed_copies);
        if counts == Messages::default() {
            return;
        }

        self.total.add(&counts);
        let item = Item::Exchange(self.exchange.clone());
        self.items
            .add_counts(&item, &counts, &mut session.item_quota);
        self.flush_targets(session);

        let report = session.next_report_mut();
        let exchange_sum = report.exchanges.entry(self.exchange.clone()).or_default();
        exchange_sum.add(&ExchangeMessages {
            publish_out,
            ..counts.into()
        });
        report.counters.routed_copies += publish_out;
    }

    /// Moves the count of the current targets into the channel's counts by route.
    fn flush_targets(&mut self, session: &mut SessionCounters) {
        let counts = Messages {
            publish: std::mem::take(&mut self.routed_to_targets),
            ..Messages::default()
        };
        if counts.publish == 0 {
            return;
        }
        for group in self.targets.iter() {
            let item = Item::Route(self.exchange.clone(), *group);
            self.items
                .add_counts(&item, &counts, &mut session.item_quota);
        }
    }

    /// Moves the counts of the current queue into the sums of the channel and the session.
    fn flush_queue(&mut self, session: &mut SessionCounters) {
        let mut counts = std::mem::take(&mut self.queue_counts);
        counts.deliver_get =
            counts.deliver + counts.deliver_no_ack + counts.get + counts.get_no_ack;
        self.total.add(&counts);
        self.items
            .add_counts(&Item::Queue(self.queue), &counts, &mut session.item_quota);
        session.next_report_mut().counters.by_queue_kind[self.queue_kind as usize].add(&counts);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(
        session: &mut SessionCounters,
        recv_oct: u64,
        channel: &mut ChannelCounters,
    ) -> SessionReport {
        let traffic = Traffic {
            recv_oct,
            ..Traffic::default()
        };
        assert!(session.has_unreported_changes(traffic, 0));
        channel.add_to_report(
            session,
            ChannelId {
                number: 1,
                open_serial: 1,
            },
            ClientGauges::default(),
        );
        session.take_report(traffic, 0)
    }

    #[test]
    fn confirms_count_for_the_exchange_that_was_published_to() {
        let mut session = SessionCounters::default();
        let mut channel = ChannelCounters::default();
        for (number, exchange) in [(1, "a"), (2, "b"), (3, "b"), (4, "a"), (5, "c")] {
            channel.count_publish(
                &mut session,
                exchange,
                &Arc::default(),
                10,
                RoutingOutcome::Routed(2),
                Some(number),
            );
        }
        channel.count_confirms(&mut session, &[1, 3, 4], 2);
        let first = report(&mut session, 1, &mut channel);
        let of = |report: &SessionReport| {
            let row = |name| {
                report
                    .exchanges
                    .get(name)
                    .map(|of| (of.publish_in, of.publish_out, of.confirm))
            };
            ["", "a", "b", "c"].map(row)
        };
        assert_eq!(
            of(&first),
            [None, Some((2, 4, 2)), Some((2, 4, 1)), Some((1, 2, 0))]
        );
        channel.count_confirms(&mut session, &[2, 5], 6);
        assert_eq!(channel.exchange_runs.len(), 1);
        let second = report(&mut session, 2, &mut channel);
        assert_eq!(of(&second), [None, None, Some((0, 0, 1)), Some((0, 0, 1))]);
        assert_eq!(
            (
                first.counters.messages.confirm,
                second.counters.messages.confirm
            ),
            (3, 2)
        );
        assert_eq!(
            (
                first.counters.size_histogram[0],
                first.counters.body_bytes,
                second.counters.body_bytes
            ),
            (5, 50, 0)
        );
    }

    #[test]
    fn counts_of_a_closed_channel_are_kept() {
        let mut session = SessionCounters::default();
        let mut channel = ChannelCounters::default();
        channel.count_publish(
            &mut session,
            "",
            &Arc::default(),
            1,
            RoutingOutcome::Dropped,
            None,
        );
        channel
            .queue_counts_mut(&mut session, GroupId(1), Kind::Classic)
            .deliver_no_ack += 1;
        *channel.queue_counts_mut(&mut session, GroupId(2), Kind::Quorum) = Messages {
            get: 1,
            redeliver: 1,
            ..Messages::default()
        };
        session.add_closed_channel(channel);
        let report = report(&mut session, 1, &mut ChannelCounters::default());
        let messages = report.counters.messages;
        assert_eq!(
            (
                messages.drop_unroutable,
                messages.deliver_get,
                messages.redeliver
            ),
            (1, 2, 1)
        );
        assert_eq!(report.counters.by_queue_kind.map(|of| of.get), [0, 1, 0]);
        assert_eq!(report.churn.channel_closed, 1);
    }

    #[test]
    fn combinations_are_counted_separately_up_to_the_quota() {
        let mut session = SessionCounters::default();
        let mut channel = ChannelCounters::default();
        let targets: Arc<[GroupId]> = Arc::new([GroupId(1), GroupId(2)]);
        for (number, exchange) in [(1, "a"), (2, "b"), (3, "a")] {
            channel.count_publish(
                &mut session,
                exchange,
                &targets,
                1,
                RoutingOutcome::Routed(2),
                Some(number),
            );
        }
        channel.count_confirms(&mut session, &[2], 1);
        for group in 1..5_000 {
            channel
                .queue_counts_mut(&mut session, GroupId(group), Kind::Classic)
                .ack += 1;
        }
        let (total, items) = channel.take_unreported(&mut session);
        let items: FxHashMap<_, _> = items.iter().collect();
        assert_eq!((total.ack, items.len()), (4_999, 4_096));
        assert_eq!(items[&Item::Route("a".into(), GroupId(2))].publish, 2);
        assert_eq!(items[&Item::Route("b".into(), GroupId(1))].publish, 1);
        assert_eq!(items[&Item::Exchange("b".into())].confirm, 1);
        assert_eq!(items[&Item::Queue(GroupId(1))].ack, 1);
    }

    #[test]
    fn an_idle_actor_is_not_woken_and_reports_nothing() {
        let mut pace = ReportThrottle::default();
        assert!(pace.poll_report_due(10));
        assert_eq!(pace.next_check_at_ms(), None);
        assert!(!pace.poll_report_due(20));
        assert_eq!(pace.next_check_at_ms(), Some(1_010));
        assert!(pace.poll_report_due(1_010));
        assert_eq!(pace.next_check_at_ms(), None);
        assert!(!SessionCounters::default().has_unreported_changes(Traffic::default(), 0));
    }
}
