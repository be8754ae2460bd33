//! Per-connection counters: plain integers that the connection owns and reports about once a second while active.

use std::collections::VecDeque;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use warren_cluster::GroupId;
use warren_core::metadata::Kind;
use warren_core::name::{ExchangeName, UserName, VhostName};

use super::figures::{ChannelGauges, ExchangeMessages, Figures, Messages, Tally, Traffic, index_of};
use super::items::{Deltas, Items, SessionQuota};

/// The reporting interval.
const PERIOD_MS: u64 = 1_000;

/// Throttles an actor's reports: it reports soon after any activity, but at most once per [`PERIOD_MS`]. An idle actor
/// is not woken.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pace {
    next_ms: u64,
    waits: bool,
}

impl Pace {
    /// Whether a report is due now. If not, [`Pace::next_check_ms`] returns when it will be. Call this after any activity.
    #[inline]
    pub(crate) fn is_due(&mut self, now_ms: u64) -> bool {
        let is_due = now_ms >= self.next_ms;
        if is_due {
            self.next_ms = now_ms + PERIOD_MS;
        }
        self.waits = !is_due;
        is_due
    }

    /// When to call [`Pace::is_due`] again if the actor stays idle.
    #[inline]
    pub(crate) fn next_check_ms(&self) -> Option<u64> {
        self.waits.then_some(self.next_ms)
    }
}

/// The upper bounds of the buckets of the message size histogram, in bytes.
pub const SIZES: [u64; 8] = [100, 1_000, 10_000, 100_000, 1_000_000, 10_000_000, 50_000_000, 100_000_000];

/// A histogram of the sizes of published messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// Messages per bucket of [`SIZES`], not cumulative. Upper bounds are inclusive; the last bucket is unbounded.
    pub counts: [u64; SIZES.len() + 1],
    /// Bytes of all bodies.
    pub sum: u64,
}

impl Sizes {
    #[inline]
    fn note(&mut self, size: u64) {
        let bound = SIZES.iter().position(|bound| size <= *bound).unwrap_or(SIZES.len());
        self.counts[bound] += 1;
        self.sum += size;
    }

    pub(super) fn add(&mut self, other: &Self) {
        for (sum, count) in self.counts.iter_mut().zip(other.counts) {
            *sum += count;
        }
        self.sum += other.sum;
    }
}

/// One channel's counts.
#[derive(Debug, Default)]
pub(crate) struct ChannelTally {
    tally: Tally,
    /// Attributes confirms to exchanges. Each entry is the first sequence number of consecutive publishes to one
    /// exchange; the last entry is the current exchange.
    exchanges: VecDeque<(u64, ExchangeName)>,
    /// The counts by exchange and queue since the last report; `None` if there are none.
    deltas: Option<Box<Deltas>>,
}

/// The routing outcome of a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RoutingOutcome {
    /// Routed to this many queues or direct reply-to consumers.
    Routed(usize),
    /// Unroutable, and returned to the publisher.
    Returned,
    /// Unroutable, and dropped.
    Dropped,
}

impl ChannelTally {
    pub(crate) fn tally(&self) -> &Tally {
        &self.tally
    }

    /// Removes and returns the itemized counts since the last report.
    pub(crate) fn take_items(&mut self, quota: &mut SessionQuota) -> Items {
        self.deltas.take().map(|mut deltas| deltas.take(quota)).unwrap_or_default()
    }

    #[inline]
    fn queue(&mut self, session: &mut SessionTally, group: GroupId) -> &mut Messages {
        self.deltas.get_or_insert_default().queue(group, &mut session.quota)
    }

    /// Counts a publish. `confirm` is its sequence number if the channel is in confirm mode.
    #[inline]
    pub(crate) fn publish(
        &mut self,
        session: &mut SessionTally,
        exchange: &str,
        targets: &Arc<[GroupId]>,
        size: usize,
        fate: RoutingOutcome,
        confirm: Option<u64>,
    ) {
        session.sizes.note(size as u64);
        let of_exchange = session.exchange(exchange);
        let published = &mut self.tally.published;
        published.received += 1;
        of_exchange.publish_in += 1;
        match fate {
            RoutingOutcome::Routed(copies) => {
                published.routed += copies as u64;
                of_exchange.publish_out += copies as u64;
            }
            RoutingOutcome::Returned => {
                published.returned += 1;
                of_exchange.return_unroutable += 1;
            }
            RoutingOutcome::Dropped => {
                published.dropped += 1;
                of_exchange.drop_unroutable += 1;
            }
        }
        let deltas = self.deltas.get_or_insert_default();
        let item = deltas.publish(&session.last, targets, &mut session.quota);
        item.return_unroutable += u64::from(fate == RoutingOutcome::Returned);
        item.drop_unroutable += u64::from(fate == RoutingOutcome::Dropped);
        let Some(number) = confirm else { return };
        published.received_confirm += 1;
        if self.exchanges.back().is_none_or(|(_, last)| *last != *exchange) {
            self.exchanges.push_back((number, session.last.clone()));
        }
    }

    /// Counts the confirms for `numbers`. No publish below `lowest` is still unconfirmed.
    pub(crate) fn confirm(&mut self, session: &mut SessionTally, numbers: &[u64], lowest: u64) {
        self.tally.published.confirmed += numbers.len() as u64;
        let deltas = self.deltas.get_or_insert_default();
        match self.exchanges.front() {
            Some((_, exchange)) if self.exchanges.len() == 1 => {
                session.exchange(exchange).confirm += numbers.len() as u64;
                deltas.confirm(exchange, numbers.len() as u64, &mut session.quota);
            }
            _ => {
                for number in numbers {
                    let after = self.exchanges.partition_point(|(first, _)| first <= number);
                    if let Some((_, exchange)) = after.checked_sub(1).and_then(|at| self.exchanges.get(at)) {
                        session.exchange(exchange).confirm += 1;
                        deltas.confirm(exchange, 1, &mut session.quota);
                    }
                }
            }
        }
        while self.exchanges.get(1).is_some_and(|(first, _)| *first <= lowest) {
            self.exchanges.pop_front();
        }
    }

    /// Counts a delivery to a consumer.
    #[inline]
    pub(crate) fn deliver(
        &mut self,
        session: &mut SessionTally,
        group: GroupId,
        kind: Kind,
        no_ack: bool,
        redelivered: bool,
    ) {
        let delivered = &mut self.tally.delivered[index_of(kind)];
        delivered.consume_ack += u64::from(!no_ack);
        delivered.consume_no_ack += u64::from(no_ack);
        delivered.redelivered += u64::from(redelivered);
        let item = self.queue(session, group);
        item.deliver += u64::from(!no_ack);
        item.deliver_no_ack += u64::from(no_ack);
        item.deliver_get += 1;
        item.redeliver += u64::from(redelivered);
    }

    /// Counts a `basic.get` that returned a message.
    pub(crate) fn got(
        &mut self,
        session: &mut SessionTally,
        group: GroupId,
        kind: Kind,
        no_ack: bool,
        redelivered: bool,
    ) {
        let delivered = &mut self.tally.delivered[index_of(kind)];
        delivered.get_ack += u64::from(!no_ack);
        delivered.get_no_ack += u64::from(no_ack);
        delivered.redelivered += u64::from(redelivered);
        let item = self.queue(session, group);
        item.get += u64::from(!no_ack);
        item.get_no_ack += u64::from(no_ack);
        item.deliver_get += 1;
        item.redeliver += u64::from(redelivered);
    }

    /// Counts a `basic.get` on an empty queue.
    pub(crate) fn count_get_empty(&mut self, session: &mut SessionTally, group: GroupId, kind: Kind) {
        self.tally.delivered[index_of(kind)].get_empty += 1;
        self.queue(session, group).get_empty += 1;
    }

    /// Counts an acknowledged message.
    #[inline]
    pub(crate) fn ack(&mut self, session: &mut SessionTally, group: GroupId, kind: Kind) {
        self.tally.delivered[index_of(kind)].acknowledged += 1;
        self.queue(session, group).ack += 1;
    }
}

/// The counters shared by all channels of a connection.
#[derive(Debug, Default)]
pub(crate) struct SessionTally {
    sizes: Sizes,
    /// Per-exchange counts since the last report.
    exchanges: FxHashMap<ExchangeName, ExchangeMessages>,
    /// The most recently used exchange. Its latest counts are in `of_last`, not yet in `exchanges`.
    last: ExchangeName,
    of_last: ExchangeMessages,
    /// The message counters of the connection's closed channels, summed.
    ended: Tally,
    /// The unreported counts of closed channels, by exchange and queue.
    ended_routes: Items,
    quota: SessionQuota,
    pub(crate) channels_opened: u64,
    pub(crate) channels_closed: u64,
    pub(crate) queues_declared: u64,
    /// Login attempts: (failed, succeeded).
    pub(crate) logins: (u64, u64),
    /// The traffic counters at the last report.
    traffic: Traffic,
    /// The unwritten bytes at the last report.
    send_pend: u64,
    pub(crate) pace: Pace,
}

impl SessionTally {
    #[inline]
    fn exchange(&mut self, name: &str) -> &mut ExchangeMessages {
        if self.last != *name {
            self.change_exchange(name);
        }
        &mut self.of_last
    }

    fn change_exchange(&mut self, name: &str) {
        self.flush_last_exchange();
        self.last = match self.exchanges.get_key_value(name) {
            Some((known, _)) => known.clone(),
            None => name.into(),
        };
    }

    fn flush_last_exchange(&mut self) {
        let counted = std::mem::take(&mut self.of_last);
        if counted != ExchangeMessages::default() {
            self.exchanges.entry(self.last.clone()).or_default().add(&counted);
        }
    }

    /// Adds a closed channel's counts to the connection's totals.
    pub(crate) fn end_channel(&mut self, channel: &ChannelTally) {
        self.channels_closed += 1;
        self.ended.replace(&Tally::default(), &channel.tally);
        if let Some(mut deltas) = channel.deltas.clone() {
            let items = deltas.take(&mut self.quota);
            self.quota.release(&items);
            self.ended_routes.count_routes(&items, &mut self.quota);
        }
    }

    /// Whether the traffic or `send_pend` have changed since the last report, or a channel has closed.
    pub(crate) fn has_changed(&self, traffic: Traffic, send_pend: u64) -> bool {
        self.traffic != traffic || self.send_pend != send_pend || self.channels_closed > 0
    }

    /// Takes what is left of this period's quota, for the reports of the channels.
    pub(crate) fn take_quota(&mut self) -> SessionQuota {
        std::mem::take(&mut self.quota)
    }

    pub(crate) fn take_report(
        &mut self,
        (protocol, user, vhost): (&'static str, &UserName, &VhostName),
        traffic: Traffic,
        send_pend: u64,
        channels: Vec<ChannelReport>,
    ) -> SessionReport {
        self.traffic = traffic;
        self.send_pend = send_pend;
        self.flush_last_exchange();
        let mut tally = self.ended;
        for channel in &channels {
            tally.replace(&Tally::default(), &channel.tally);
        }
        SessionReport {
            protocol,
            user: user.clone(),
            vhost: vhost.clone(),
            send_pend,
            traffic,
            tally,
            channels,
            sizes: std::mem::take(&mut self.sizes),
            ended_routes: std::mem::take(&mut self.ended_routes),
            exchanges: std::mem::take(&mut self.exchanges).into_iter().collect(),
            channels_opened: std::mem::take(&mut self.channels_opened),
            channels_closed: std::mem::take(&mut self.channels_closed),
            queues_declared: std::mem::take(&mut self.queues_declared),
            logins: std::mem::take(&mut self.logins),
        }
    }
}

/// A channel's current statistics.
#[derive(Clone, Debug)]
pub struct ChannelReport {
    pub(crate) number: u16,
    pub(crate) opening: u32,
    /// The message counters since the channel was opened.
    pub tally: Tally,
    pub(crate) gauges: ChannelGauges,
    /// The message counts by exchange and queue since the last report.
    pub(crate) items: Items,
}

/// The statistics that a connection reports.
#[derive(Clone, Debug)]
pub struct SessionReport {
    /// The label of the protocol in metrics.
    pub(crate) protocol: &'static str,
    pub(crate) user: UserName,
    pub(crate) vhost: VhostName,
    /// The network traffic. Like `tally`, it is cumulative since the connection was accepted.
    pub(crate) traffic: Traffic,
    pub tally: Tally,
    /// Bytes waiting to be written to the socket.
    pub(crate) send_pend: u64,
    /// All open channels.
    pub channels: Vec<ChannelReport>,
    /// The sizes of messages published since the last report. The following fields cover the same period.
    pub(crate) sizes: Sizes,
    /// The counts of closed channels, by exchange and queue.
    pub(crate) ended_routes: Items,
    pub exchanges: Vec<(ExchangeName, ExchangeMessages)>,
    pub channels_opened: u64,
    pub channels_closed: u64,
    pub queues_declared: u64,
    pub(crate) logins: (u64, u64),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(session: &mut SessionTally, recv_oct: u64, channel: &ChannelTally) -> SessionReport {
        let traffic = Traffic { recv_oct, ..Traffic::default() };
        let channels = vec![ChannelReport {
            number: 1,
            opening: 1,
            tally: *channel.tally(),
            gauges: ChannelGauges::default(),
            items: Items::default(),
        }];
        assert!(session.has_changed(traffic, 0));
        let mut report = session.take_report(("", &"u".into(), &"v".into()), traffic, 0, channels);
        report.exchanges.sort_by(|one, other| one.0.cmp(&other.0));
        report
    }

    #[test]
    fn confirms_count_for_the_exchange_that_was_published_to() {
        let (mut session, mut channel) = (SessionTally::default(), ChannelTally::default());
        for (number, exchange) in [(1, "a"), (2, "b"), (3, "b"), (4, "a"), (5, "c")] {
            channel.publish(&mut session, exchange, &Arc::default(), 10, RoutingOutcome::Routed(2), Some(number));
        }
        channel.confirm(&mut session, &[1, 3, 4], 2);
        let first = report(&mut session, 1, &channel);
        let of = |report: &SessionReport| -> Vec<(String, u64, u64, u64)> {
            let row = |(name, of): &(ExchangeName, ExchangeMessages)| {
                (name.to_string(), of.publish_in, of.publish_out, of.confirm)
            };
            report.exchanges.iter().map(row).collect()
        };
        let row = |name: &str, publish_in, publish_out, confirm| (name.to_owned(), publish_in, publish_out, confirm);
        assert_eq!(of(&first), [row("a", 2, 4, 2), row("b", 2, 4, 1), row("c", 1, 2, 0)]);
        channel.confirm(&mut session, &[2, 5], 6);
        assert_eq!(channel.exchanges.len(), 1);
        let second = report(&mut session, 2, &channel);
        assert_eq!(of(&second), [row("b", 0, 0, 1), row("c", 0, 0, 1)]);
        assert_eq!(second.tally.messages().confirm, 5);
        assert_eq!((first.sizes.counts[0], first.sizes.sum, second.sizes.sum), (5, 50, 0));
    }

    #[test]
    fn counts_of_a_closed_channel_are_kept() {
        let (mut session, mut channel) = (SessionTally::default(), ChannelTally::default());
        channel.publish(&mut session, "", &Arc::default(), 1, RoutingOutcome::Dropped, None);
        channel.deliver(&mut session, 1, Kind::Classic, true, false);
        channel.got(&mut session, 2, Kind::Quorum, false, true);
        session.end_channel(&channel);
        let next = ChannelTally::default();
        let report = report(&mut session, 1, &next);
        let messages = report.tally.messages();
        assert_eq!((messages.drop_unroutable, messages.deliver_get, messages.redeliver), (1, 2, 1));
        assert_eq!(report.channels_closed, 1);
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
