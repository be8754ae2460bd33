//! Per-connection counters: plain integers that the connection owns and reports about once a second
//! while active.
//!
//! A *tally* is a set of such counters. A *route* is a pair of an exchange and a queue that it has
//! routed to. A *bundle* is the messages that a publisher of the stream protocol sends together,
//! with one confirm.

use std::collections::VecDeque;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use warren_cluster::GroupId;
use warren_machines::client::ChannelId;
use warren_machines::metadata::Kind;
use warren_model::name::{ExchangeName, UserName, VhostName};

use super::items::{Item, Items, SessionQuota};
use super::metrics::{
    Churn, ClientGauges, ExchangeMessages, Logins, Messages, MetricGroup, Traffic,
};

/// The reporting interval.
const PERIOD_MS: u64 = 1_000;

/// Throttles an actor's reports: it reports soon after any activity, but at most once per
/// [`PERIOD_MS`]. An idle actor is not woken.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReportThrottle {
    /// The earliest time for the next report.
    next_ms: u64,
    /// Whether there was activity for which no report was due yet.
    has_unreported_activity: bool,
}

impl ReportThrottle {
    /// Notes activity, and returns whether a report is due now. If so, the caller must report. If
    /// not, [`ReportThrottle::next_check_ms`] returns when one will be due.
    #[inline]
    pub fn is_due(&mut self, now_ms: u64) -> bool {
        let is_due = now_ms >= self.next_ms;
        if is_due {
            self.next_ms = now_ms + PERIOD_MS;
        }
        self.has_unreported_activity = !is_due;
        is_due
    }

    /// When to call [`ReportThrottle::is_due`] again if the actor stays idle; `None` if all
    /// activity is reported.
    #[inline]
    pub fn next_check_ms(&self) -> Option<u64> {
        self.has_unreported_activity.then_some(self.next_ms)
    }
}

/// The upper bounds of the buckets of the message size histogram, in bytes.
pub const SIZES: [u64; 8] = [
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
pub struct Tally {
    pub messages: Messages,
    /// The deliveries, gets and acks among `messages`, by the queue's [`Kind`].
    pub by_kind: [Messages; 3],
    /// Messages received on channels in confirm mode.
    pub publish_confirm: u64,
    /// Copies routed to queues.
    pub routed: u64,
    /// Messages per bucket of [`SIZES`], not cumulative. Upper bounds are inclusive; the last
    /// bucket is unbounded.
    pub sizes: [u64; SIZES.len() + 1],
    /// Bytes of all bodies.
    pub bytes: u64,
}

impl Tally {
    /// Adds each counter of `other` to the same counter of this tally.
    pub(super) fn add(&mut self, other: &Self) {
        self.messages.add(&other.messages);
        for (sum, counts) in self.by_kind.iter_mut().zip(&other.by_kind) {
            sum.add(counts);
        }
        self.publish_confirm += other.publish_confirm;
        self.routed += other.routed;
        for (sum, count) in self.sizes.iter_mut().zip(other.sizes) {
            *sum += count;
        }
        self.bytes += other.bytes;
    }
}

/// The statistics that a connection reports. The counters cover the time since its last report.
#[derive(Debug, Default)]
pub struct SessionReport {
    /// The label of the protocol in metrics.
    pub protocol: &'static str,
    /// Whether the client has a client id, as in MQTT. Such clients come in great numbers, so a
    /// busy node keeps fewer statistics for them.
    pub is_device: bool,
    pub user: UserName,
    pub vhost: VhostName,
    /// The network traffic. Only these counters are cumulative since the connection was accepted.
    pub traffic: Traffic,
    /// Bytes waiting to be written to the socket.
    pub send_pend: u64,
    pub tally: Tally,
    /// All open channels.
    pub channels: Vec<ChannelReport>,
    /// The counts of closed channels, by exchange and queue.
    pub ended_routes: Items,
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
    pub(super) items: Items,
}

/// The counters shared by all channels of a connection.
#[derive(Debug, Default)]
pub struct SessionTally {
    /// The next report; `None` until something is counted for it.
    next: Option<Box<SessionReport>>,
    /// The `traffic` of the last report.
    reported_traffic: Traffic,
    /// The `send_pend` of the last report.
    reported_send_pend: u64,
    quota: SessionQuota,
    /// Decides when the next report is due.
    pub pace: ReportThrottle,
}

impl SessionTally {
    /// The report that is being collected, for adding counts to it.
    #[inline]
    pub fn report(&mut self) -> &mut SessionReport {
        self.next.get_or_insert_default()
    }

    /// Moves the counts that a closed channel has not reported yet into the session's next report.
    pub fn end_channel(&mut self, mut channel: ChannelTally) {
        let (_, items) = channel.take(self);
        self.quota.release(&items);

        let report = self.next.get_or_insert_default();
        report.ended_routes.count_routes(&items, &mut self.quota);
        report.churn.channel_closed += 1;
    }

    /// Whether the traffic or `send_pend` have changed since the last report, or a channel has
    /// closed.
    pub fn has_changed(&self, traffic: Traffic, send_pend: u64) -> bool {
        let has_closed_channel = self
            .next
            .as_ref()
            .is_some_and(|next| next.churn.channel_closed > 0);
        traffic != self.reported_traffic
            || send_pend != self.reported_send_pend
            || has_closed_channel
    }

    /// Takes the collected report, and begins the next one. [`ChannelTally::report`] must have been
    /// called for each channel before.
    pub fn take_report(&mut self, traffic: Traffic, send_pend: u64) -> SessionReport {
        self.quota = SessionQuota::default();
        self.reported_traffic = traffic;
        self.reported_send_pend = send_pend;
        SessionReport {
            traffic,
            send_pend,
            ..*self.next.take().unwrap_or_default()
        }
    }
}

/// One channel's counts.
#[derive(Debug, Default)]
pub struct ChannelTally {
    pub has_published: bool,
    /// The number of expected confirms to leave out of the statistics, because they are for
    /// commands that the client does not see as publishes.
    pub uncounted_confirms: usize,
    /// Attributes confirms to exchanges. Each entry is the first sequence number of consecutive
    /// publishes to one exchange; the last entry is the current exchange.
    exchanges: VecDeque<(u64, ExchangeName)>,
    /// The batches of stream messages that wait for their confirm, by ascending sequence number.
    bundles: VecDeque<UnconfirmedBundle>,
    /// The counts since the last report; `None` if nothing was counted.
    deltas: Option<Box<Deltas>>,
}

/// Messages for a stream that were published together, and get one confirm.
#[derive(Debug)]
struct UnconfirmedBundle {
    /// The sequence number of the bundle's confirm.
    number: u64,
    /// The number of the batch's messages minus one: the confirm itself is counted like that of a
    /// single publish.
    further_messages: u64,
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

/// The position in [`SIZES`] that counts a message of this size.
#[inline]
fn size_class(size: usize) -> usize {
    SIZES
        .iter()
        .position(|bound| size as u64 <= *bound)
        .unwrap_or(SIZES.len())
}

impl ChannelTally {
    /// Adds the channel to the session's next report.
    pub fn report(&mut self, session: &mut SessionTally, id: ChannelId, gauges: ClientGauges) {
        let (messages, items) = self.take(session);
        session.report().channels.push(ChannelReport {
            id,
            gauges,
            messages,
            items,
        });
    }

    /// Removes and returns the counts since the last report, and adds them to the session's.
    fn take(&mut self, session: &mut SessionTally) -> (Messages, Items) {
        let Some(mut deltas) = self.deltas.take() else {
            return Default::default();
        };
        deltas.flush_queue(session);
        deltas.flush_exchange(session);
        session.report().tally.messages.add(&deltas.total);
        (deltas.total, deltas.items)
    }

    /// Counts a publish. `confirm` is its sequence number if the channel is in confirm mode.
    #[inline]
    pub fn publish(
        &mut self,
        session: &mut SessionTally,
        exchange: &str,
        targets: &Arc<[GroupId]>,
        size: usize,
        outcome: RoutingOutcome,
        confirm: Option<u64>,
    ) {
        self.has_published = true;
        let deltas = self.deltas.get_or_insert_default();
        deltas.select_exchange(session, exchange).publish += 1;
        deltas.count_routed(session, targets, 1);
        match outcome {
            RoutingOutcome::Routed(copies) => deltas.copies += copies as u64,
            RoutingOutcome::Returned => deltas.exchange_counts.return_unroutable += 1,
            RoutingOutcome::Dropped => deltas.exchange_counts.drop_unroutable += 1,
        }

        let tally = &mut session.report().tally;
        tally.sizes[size_class(size)] += 1;
        tally.bytes += size as u64;

        let Some(number) = confirm else { return };
        tally.publish_confirm += 1;
        let is_other_exchange = self
            .exchanges
            .back()
            .is_none_or(|(_, last)| *last != *exchange);
        if is_other_exchange {
            self.exchanges.push_back((number, deltas.exchange.clone()));
        }
    }

    /// Counts a batch of `message_count` messages for `stream`, as publishes to the default
    /// exchange. The messages have `bytes` together, and share one confirm with the sequence number
    /// `confirm`.
    pub fn append(
        &mut self,
        session: &mut SessionTally,
        stream: GroupId,
        message_count: u32,
        bytes: usize,
        confirm: u64,
    ) {
        // The first message counts like any publish. All are taken to have the average size.
        let targets = Arc::from([stream]);
        let average_size = bytes / message_count.max(1) as usize;
        let outcome = RoutingOutcome::Routed(1);
        self.publish(session, "", &targets, average_size, outcome, Some(confirm));

        let further_messages = u64::from(message_count.saturating_sub(1));
        let deltas = self.deltas.get_or_insert_default();
        deltas.select_exchange(session, "").publish += further_messages;
        deltas.count_routed(session, &targets, further_messages);
        deltas.copies += further_messages;

        let tally = &mut session.report().tally;
        tally.sizes[size_class(average_size)] += further_messages;
        tally.bytes += (bytes - average_size) as u64;
        tally.publish_confirm += further_messages;
        self.bundles.push_back(UnconfirmedBundle {
            number: confirm,
            further_messages,
        });
    }

    /// Counts the confirms with the sequence numbers `numbers`, each for the exchange of its
    /// publish. No publish below `lowest_unconfirmed` is still unconfirmed.
    pub fn confirm(
        &mut self,
        session: &mut SessionTally,
        numbers: &[u64],
        lowest_unconfirmed: u64,
    ) {
        let deltas = self.deltas.get_or_insert_default();
        let uncounted = self.uncounted_confirms.min(numbers.len());
        self.uncounted_confirms -= uncounted;

        // With one exchange, all confirms are counted at once.
        let chunk_len = if self.exchanges.len() == 1 {
            usize::MAX
        } else {
            1
        };
        for chunk in numbers[uncounted..].chunks(chunk_len) {
            let next_run = self
                .exchanges
                .partition_point(|(first_number, _)| *first_number <= chunk[0]);
            if let Some((_, exchange)) = self.exchanges.get(next_run.saturating_sub(1)) {
                deltas.select_exchange(session, exchange).confirm += chunk.len() as u64;
            }
        }

        if !self.bundles.is_empty() {
            let default_exchange = deltas.select_exchange(session, "");
            for number in numbers {
                if let Ok(position) = self
                    .bundles
                    .binary_search_by_key(number, |bundle| bundle.number)
                {
                    default_exchange.confirm += self.bundles[position].further_messages;
                }
            }
            let confirmed_count = self
                .bundles
                .partition_point(|bundle| bundle.number < lowest_unconfirmed);
            self.bundles.drain(..confirmed_count);
        }

        // Forget each run of publishes to one exchange once it is confirmed up to the next run.
        while let Some((next_run_start, _)) = self.exchanges.get(1)
            && *next_run_start <= lowest_unconfirmed
        {
            self.exchanges.pop_front();
        }
    }

    /// The counters for the deliveries, gets and acks of a queue. `deliver_get` is derived from the
    /// others.
    #[inline]
    pub fn queue(
        &mut self,
        session: &mut SessionTally,
        group: GroupId,
        kind: Kind,
    ) -> &mut Messages {
        let deltas = self.deltas.get_or_insert_default();
        if deltas.queue != group || deltas.kind != kind {
            deltas.flush_queue(session);
            deltas.queue = group;
            deltas.kind = kind;
        }
        &mut deltas.queue_counts
    }
}

/// A channel's counts since its last report. A message is first counted in one place only: for the
/// most recently used exchange and target queues, or the most recently used queue. So the usual
/// message needs no lookup. A *flush* adds those counts to the sums of the channel and the session.
#[derive(Debug, Default)]
struct Deltas {
    /// The sum of all flushed counts.
    total: Messages,
    /// The flushed counts by exchange, route and queue.
    items: Items,
    /// The most recently used exchange.
    exchange: ExchangeName,
    /// The counts for `exchange` that are not flushed yet.
    exchange_counts: Messages,
    /// Copies that `exchange` has routed.
    copies: u64,
    /// The queues to which the latest publish was routed.
    targets: Arc<[GroupId]>,
    /// Publishes to `exchange` that were routed to `targets`.
    routed_to_targets: u64,
    /// The most recently used queue.
    queue: GroupId,
    kind: Kind,
    /// The counts for `queue` that are not flushed yet.
    queue_counts: Messages,
}

impl Deltas {
    /// Makes `name` the current exchange, and returns its counters. Flushes the counts of another
    /// exchange first.
    #[inline]
    fn select_exchange(&mut self, session: &mut SessionTally, name: &str) -> &mut Messages {
        if self.exchange != *name {
            self.flush_exchange(session);
            // Reuse the name in the session's report, if it is there, to save an allocation.
            self.exchange = match session.report().exchanges.get_key_value(name) {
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
        session: &mut SessionTally,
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
    fn flush_exchange(&mut self, session: &mut SessionTally) {
        let counts = std::mem::take(&mut self.exchange_counts);
        let publish_out = std::mem::take(&mut self.copies);
        if counts == Messages::default() {
            return;
        }

        self.total.add(&counts);
        let item = Item::Exchange(self.exchange.clone());
        self.items.count(&item, &counts, &mut session.quota);
        self.flush_targets(session);

        let report = session.report();
        let exchange_sum = report.exchanges.entry(self.exchange.clone()).or_default();
        exchange_sum.add(&ExchangeMessages {
            publish_out,
            ..counts.into()
        });
        report.tally.routed += publish_out;
    }

    /// Moves the count of the current targets into the channel's counts by route.
    fn flush_targets(&mut self, session: &mut SessionTally) {
        let counts = Messages {
            publish: std::mem::take(&mut self.routed_to_targets),
            ..Messages::default()
        };
        if counts.publish == 0 {
            return;
        }
        for group in self.targets.iter() {
            let item = Item::Route(self.exchange.clone(), *group);
            self.items.count(&item, &counts, &mut session.quota);
        }
    }

    /// Moves the counts of the current queue into the sums of the channel and the session.
    fn flush_queue(&mut self, session: &mut SessionTally) {
        let mut counts = std::mem::take(&mut self.queue_counts);
        counts.deliver_get =
            counts.deliver + counts.deliver_no_ack + counts.get + counts.get_no_ack;
        self.total.add(&counts);
        self.items
            .count(&Item::Queue(self.queue), &counts, &mut session.quota);
        session.report().tally.by_kind[self.kind as usize].add(&counts);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(
        session: &mut SessionTally,
        recv_oct: u64,
        channel: &mut ChannelTally,
    ) -> SessionReport {
        let traffic = Traffic {
            recv_oct,
            ..Traffic::default()
        };
        assert!(session.has_changed(traffic, 0));
        channel.report(
            session,
            ChannelId {
                number: 1,
                opening: 1,
            },
            ClientGauges::default(),
        );
        session.take_report(traffic, 0)
    }

    #[test]
    fn confirms_count_for_the_exchange_that_was_published_to() {
        let mut session = SessionTally::default();
        let mut channel = ChannelTally::default();
        for (number, exchange) in [(1, "a"), (2, "b"), (3, "b"), (4, "a"), (5, "c")] {
            channel.publish(
                &mut session,
                exchange,
                &Arc::default(),
                10,
                RoutingOutcome::Routed(2),
                Some(number),
            );
        }
        channel.confirm(&mut session, &[1, 3, 4], 2);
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
        channel.confirm(&mut session, &[2, 5], 6);
        assert_eq!(channel.exchanges.len(), 1);
        let second = report(&mut session, 2, &mut channel);
        assert_eq!(of(&second), [None, None, Some((0, 0, 1)), Some((0, 0, 1))]);
        assert_eq!(
            (first.tally.messages.confirm, second.tally.messages.confirm),
            (3, 2)
        );
        assert_eq!(
            (first.tally.sizes[0], first.tally.bytes, second.tally.bytes),
            (5, 50, 0)
        );
    }

    #[test]
    fn counts_of_a_closed_channel_are_kept() {
        let mut session = SessionTally::default();
        let mut channel = ChannelTally::default();
        channel.publish(
            &mut session,
            "",
            &Arc::default(),
            1,
            RoutingOutcome::Dropped,
            None,
        );
        channel.queue(&mut session, 1, Kind::Classic).deliver_no_ack += 1;
        *channel.queue(&mut session, 2, Kind::Quorum) = Messages {
            get: 1,
            redeliver: 1,
            ..Messages::default()
        };
        session.end_channel(channel);
        let report = report(&mut session, 1, &mut ChannelTally::default());
        let messages = report.tally.messages;
        assert_eq!(
            (
                messages.drop_unroutable,
                messages.deliver_get,
                messages.redeliver
            ),
            (1, 2, 1)
        );
        assert_eq!(report.tally.by_kind.map(|of| of.get), [0, 1, 0]);
        assert_eq!(report.churn.channel_closed, 1);
    }

    #[test]
    fn combinations_are_counted_separately_up_to_the_quota() {
        let mut session = SessionTally::default();
        let mut channel = ChannelTally::default();
        let targets: Arc<[GroupId]> = Arc::new([1, 2]);
        for (number, exchange) in [(1, "a"), (2, "b"), (3, "a")] {
            channel.publish(
                &mut session,
                exchange,
                &targets,
                1,
                RoutingOutcome::Routed(2),
                Some(number),
            );
        }
        channel.confirm(&mut session, &[2], 1);
        for group in 1..5_000 {
            channel.queue(&mut session, group, Kind::Classic).ack += 1;
        }
        let (total, items) = channel.take(&mut session);
        let items: FxHashMap<_, _> = items.iter().collect();
        assert_eq!((total.ack, items.len()), (4_999, 4_096));
        assert_eq!(items[&Item::Route("a".into(), 2)].publish, 2);
        assert_eq!(items[&Item::Route("b".into(), 1)].publish, 1);
        assert_eq!(items[&Item::Exchange("b".into())].confirm, 1);
        assert_eq!(items[&Item::Queue(1)].ack, 1);
    }

    #[test]
    fn an_idle_actor_is_not_woken_and_reports_nothing() {
        let mut pace = ReportThrottle::default();
        assert!(pace.is_due(10));
        assert_eq!(pace.next_check_ms(), None);
        assert!(!pace.is_due(20));
        assert_eq!(pace.next_check_ms(), Some(1_010));
        assert!(pace.is_due(1_010));
        assert_eq!(pace.next_check_ms(), None);
        assert!(!SessionTally::default().has_changed(Traffic::default(), 0));
    }
}
