//! Per-connection counters: plain integers that the connection owns and reports about once a second
//! while active.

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
pub struct Pace {
    next_ms: u64,
    waits: bool,
}

impl Pace {
    /// Whether a report is due now. If not, [`Pace::next_check_ms`] returns when it will be. Call
    /// this after any activity.
    #[inline]
    pub fn is_due(&mut self, now_ms: u64) -> bool {
        let is_due = now_ms >= self.next_ms;
        if is_due {
            self.next_ms = now_ms + PERIOD_MS;
        }
        self.waits = !is_due;
        is_due
    }

    /// When to call [`Pace::is_due`] again if the actor stays idle.
    #[inline]
    pub fn next_check_ms(&self) -> Option<u64> {
        self.waits.then_some(self.next_ms)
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
    /// The deliveries, gets and acks among them, by the queue's [`Kind`].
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
    pub(super) fn add(&mut self, other: &Self) {
        self.messages.add(&other.messages);
        self.by_kind
            .iter_mut()
            .zip(&other.by_kind)
            .for_each(|(sum, counted)| sum.add(counted));
        self.publish_confirm += other.publish_confirm;
        self.routed += other.routed;
        self.sizes
            .iter_mut()
            .zip(other.sizes)
            .for_each(|(sum, count)| *sum += count);
        self.bytes += other.bytes;
    }
}

/// The statistics that a connection reports. The counters cover the time since its last report.
#[derive(Debug, Default)]
pub struct SessionReport {
    /// The label of the protocol in metrics.
    pub protocol: &'static str,
    /// Whether the client has a client id, as devices do. They come in great numbers.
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
    /// The `traffic` and `send_pend` of the last one.
    reported: (Traffic, u64),
    quota: SessionQuota,
    pub pace: Pace,
}

impl SessionTally {
    /// The next report.
    #[inline]
    pub fn report(&mut self) -> &mut SessionReport {
        self.next.get_or_insert_default()
    }

    /// Keeps the unreported counts of a closed channel.
    pub fn end_channel(&mut self, mut channel: ChannelTally) {
        let (_, items) = channel.take(self);
        self.quota.release(&items);
        self.next
            .get_or_insert_default()
            .ended_routes
            .count_routes(&items, &mut self.quota);
        self.report().churn.channel_closed += 1;
    }

    /// Whether the traffic or `send_pend` have changed since the last report, or a channel has
    /// closed.
    pub fn has_changed(&self, traffic: Traffic, send_pend: u64) -> bool {
        self.reported != (traffic, send_pend)
            || self
                .next
                .as_ref()
                .is_some_and(|next| next.churn.channel_closed > 0)
    }

    /// Takes the report, after [`ChannelTally::report`] of each channel, and begins the next one.
    pub fn take_report(&mut self, traffic: Traffic, send_pend: u64) -> SessionReport {
        self.quota = SessionQuota::default();
        self.reported = (traffic, send_pend);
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
    /// So many confirms are for commands that the client does not see as publishes.
    pub uncounted_confirms: usize,
    /// Attributes confirms to exchanges. Each entry is the first sequence number of consecutive
    /// publishes to one exchange; the last entry is the current exchange.
    exchanges: VecDeque<(u64, ExchangeName)>,
    /// The sequence number of each unconfirmed bundle, and how many messages it has beside the one
    /// that its confirm counts.
    bundles: VecDeque<(u64, u64)>,
    /// `None` if nothing was counted since the last report.
    deltas: Option<Box<Deltas>>,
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
        deltas.exchange(session, exchange).publish += 1;
        *deltas.targets(session, targets) += 1;
        match outcome {
            RoutingOutcome::Routed(copies) => deltas.copies += copies as u64,
            RoutingOutcome::Returned => deltas.of_exchange.return_unroutable += 1,
            RoutingOutcome::Dropped => deltas.of_exchange.drop_unroutable += 1,
        }
        let tally = &mut session.report().tally;
        tally.sizes[size_class(size)] += 1;
        tally.bytes += size as u64;
        let Some(number) = confirm else { return };
        tally.publish_confirm += 1;
        if self
            .exchanges
            .back()
            .is_none_or(|(_, last)| *last != *exchange)
        {
            self.exchanges.push_back((number, deltas.exchange.clone()));
        }
    }

    /// Counts a bundle for a stream with this many messages and bytes, as publishes to the default
    /// exchange.
    pub fn append(
        &mut self,
        session: &mut SessionTally,
        stream: GroupId,
        (messages, bytes): (u32, usize),
        confirm: u64,
    ) {
        let targets = Arc::from([stream]);
        let size = bytes / messages.max(1) as usize;
        self.publish(
            session,
            "",
            &targets,
            size,
            RoutingOutcome::Routed(1),
            Some(confirm),
        );
        let deltas = self.deltas.get_or_insert_default();
        let more = u64::from(messages.saturating_sub(1));
        deltas.exchange(session, "").publish += more;
        *deltas.targets(session, &targets) += more;
        deltas.copies += more;
        let tally = &mut session.report().tally;
        tally.sizes[size_class(size)] += more;
        (tally.bytes, tally.publish_confirm) = (
            tally.bytes + (bytes - size) as u64,
            tally.publish_confirm + more,
        );
        self.bundles.push_back((confirm, more));
    }

    /// Counts the confirms for `numbers`. No publish below `lowest` is still unconfirmed.
    pub fn confirm(&mut self, session: &mut SessionTally, numbers: &[u64], lowest: u64) {
        let deltas = self.deltas.get_or_insert_default();
        let uncounted = self.uncounted_confirms.min(numbers.len());
        self.uncounted_confirms -= uncounted;
        // With one exchange, all confirms are counted at once.
        for same in numbers[uncounted..].chunks(if self.exchanges.len() == 1 {
            usize::MAX
        } else {
            1
        }) {
            let after = self
                .exchanges
                .partition_point(|(first, _)| *first <= same[0]);
            if let Some((_, exchange)) = self.exchanges.get(after.saturating_sub(1)) {
                deltas.exchange(session, exchange).confirm += same.len() as u64;
            }
        }
        if !self.bundles.is_empty() {
            let found = numbers.iter().filter_map(|number| {
                self.bundles
                    .binary_search_by_key(number, |(number, _)| *number)
                    .ok()
            });
            deltas.exchange(session, "").confirm += found.map(|at| self.bundles[at].1).sum::<u64>();
            self.bundles
                .drain(..self.bundles.partition_point(|(number, _)| *number < lowest));
        }
        while self
            .exchanges
            .get(1)
            .is_some_and(|(first, _)| *first <= lowest)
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
        if (deltas.queue, deltas.kind) != (group, kind) {
            deltas.flush_queue(session);
            deltas.queue = group;
            deltas.kind = kind;
        }
        &mut deltas.of_queue
    }
}

/// A channel's counts since its last report. A message is counted once, for the most recently used
/// exchange and targets, or queue, so that the usual message needs no lookup. A flush adds these
/// counts to all sums.
#[derive(Debug, Default)]
struct Deltas {
    total: Messages,
    items: Items,
    exchange: ExchangeName,
    of_exchange: Messages,
    /// Copies that `exchange` has routed.
    copies: u64,
    targets: Arc<[GroupId]>,
    /// Publishes to `exchange` that were routed to `targets`.
    of_targets: u64,
    queue: GroupId,
    kind: Kind,
    of_queue: Messages,
}

impl Deltas {
    #[inline]
    fn exchange(&mut self, session: &mut SessionTally, name: &str) -> &mut Messages {
        if self.exchange != *name {
            self.flush_exchange(session);
            let known = session.report().exchanges.get_key_value(name);
            self.exchange = known.map_or_else(|| name.into(), |(known, _)| known.clone());
        }
        &mut self.of_exchange
    }

    #[inline]
    fn targets(&mut self, session: &mut SessionTally, targets: &Arc<[GroupId]>) -> &mut u64 {
        if !Arc::ptr_eq(&self.targets, targets) {
            if self.targets != *targets {
                self.flush_targets(session);
            }
            self.targets = Arc::clone(targets);
        }
        &mut self.of_targets
    }

    fn flush_exchange(&mut self, session: &mut SessionTally) {
        let counted = std::mem::take(&mut self.of_exchange);
        let publish_out = std::mem::take(&mut self.copies);
        if counted == Messages::default() {
            return;
        }
        self.total.add(&counted);
        self.items.count(
            &Item::Exchange(self.exchange.clone()),
            &counted,
            &mut session.quota,
        );
        self.flush_targets(session);
        let of_session = session
            .report()
            .exchanges
            .entry(self.exchange.clone())
            .or_default();
        of_session.add(&ExchangeMessages {
            publish_out,
            ..counted.into()
        });
        session.report().tally.routed += publish_out;
    }

    fn flush_targets(&mut self, session: &mut SessionTally) {
        let counted = Messages {
            publish: std::mem::take(&mut self.of_targets),
            ..Messages::default()
        };
        if counted.publish > 0 {
            for group in self.targets.iter() {
                self.items.count(
                    &Item::Route(self.exchange.clone(), *group),
                    &counted,
                    &mut session.quota,
                );
            }
        }
    }

    fn flush_queue(&mut self, session: &mut SessionTally) {
        let mut counted = std::mem::take(&mut self.of_queue);
        counted.deliver_get =
            counted.deliver + counted.deliver_no_ack + counted.get + counted.get_no_ack;
        self.total.add(&counted);
        self.items
            .count(&Item::Queue(self.queue), &counted, &mut session.quota);
        session.report().tally.by_kind[self.kind as usize].add(&counted);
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
        let mut pace = Pace::default();
        assert!(pace.is_due(10));
        assert_eq!(pace.next_check_ms(), None);
        assert!(!pace.is_due(20));
        assert_eq!(pace.next_check_ms(), Some(1_010));
        assert!(pace.is_due(1_010));
        assert_eq!(pace.next_check_ms(), None);
        assert!(!SessionTally::default().has_changed(Traffic::default(), 0));
    }
}
