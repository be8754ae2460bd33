//! One prefetch limit for all consumers of a channel together: basic.qos with `global`.
//!
//! The limit is divided into allowances, one for each consumer, and each queue enforces the
//! allowance of its consumer. The sum of all allowances never exceeds the limit. So queues deliver
//! no more than the client may have, and no message is stuck behind a busy consumer while another
//! one is idle.
//!
//! ```text
//!   the limit ───▶ SharedPrefetch ──Grant──────▶ the queue of each consumer
//!   settlements ─▶                ◀──Granted────
//!                                 ◀──MoreWaits──
//! ```
//!
//! - `Grant` carries the new allowance.
//! - `Granted` says that the queue has applied it, and that its earlier deliveries have arrived.
//! - `MoreWaits` says that the queue has more messages for this consumer than it allows.
//!
//! A single consumer gets the whole limit. With several, each is entitled to a fair share (limit /
//! consumers), and consumers with a backlog also get what others do not use. If the limit is
//! smaller than the number of consumers, they take turns.

use std::collections::BTreeMap;

use warren_cluster::GroupId;
use warren_machines::client::ChannelId;

use super::{DONE, NO_CONSUMER, PendingOperation, Session, StepResult};

/// The allowance of a consumer whose channel has no limit yet.
const UNLIMITED: u32 = u32::MAX;

/// One consumer's share of the channel-wide prefetch limit.
#[derive(Debug, Default)]
struct ConsumerShare {
    /// Group id of the consumer's queue.
    group: GroupId,
    /// The limit on the consumer's unsettled messages that was last sent to its queue.
    allowance: u32,
    /// Until the queue has confirmed `allowance`: the highest of the earlier allowances, which may
    /// still be in force.
    previous_allowance: Option<u32>,
    /// Number of the consumer's messages that the client has not settled.
    unacked_count: u32,
    /// Whether the queue has more messages for the consumer than its allowance permits, as far as
    /// is known.
    has_backlog: bool,
    /// The value of [`SharedPrefetch::delivered_count`] when the consumer got its last message.
    last_delivery_number: u64,
}

impl ConsumerShare {
    /// The part of the limit that this consumer occupies, and that cannot be given to another one
    /// now.
    fn reserved_count(&self) -> u32 {
        self.allowance
            .max(self.previous_allowance.unwrap_or(0))
            .max(self.unacked_count)
    }

    /// How large an allowance (share of the channel's prefetch limit) the consumer could use. With
    /// a backlog, that is twice its allowance or its fair share, whichever is more: most consumers
    /// need little, so shares grow in steps. An allowance that the queue has not confirmed yet is
    /// kept, because it has had no chance to be used.
    fn demand(&self, fair_share: u32) -> u32 {
        if self.has_backlog {
            self.allowance.saturating_mul(2).max(fair_share)
        } else if self.previous_allowance.is_some() {
            self.allowance
        } else {
            self.allowance.min(self.unacked_count)
        }
    }
}

/// A channel-wide prefetch limit, divided into an allowance for each consumer.
#[derive(Debug, Default)]
pub(super) struct SharedPrefetch {
    limit: u16,
    /// Each consumer's share of the limit, by consumer id; empty without a limit.
    shares: BTreeMap<u32, ConsumerShare>,
    /// Number of unsettled messages from consumers that have ended. They count towards the limit.
    orphaned_unacked_count: u32,
    /// Number of messages delivered on this channel since its limit was set.
    delivered_count: u64,
    /// Something has changed since the last [`SharedPrefetch::rebalance`].
    has_changed: bool,
}

impl Session {
    /// Sets the prefetch limit for all consumers of a channel together; 0 removes it. The request
    /// waits until every queue has lowered its consumer's share as needed.
    pub(super) fn set_channel_prefetch(&mut self, channel: ChannelId, limit: u16) -> StepResult {
        let ledger = self.ledgers.expect_mut(channel);
        // Setting the limit may visit every consumer and every unsettled delivery.
        let steps = ledger.consumers.len() + ledger.unacked.len();
        let limited = ledger.consumers.iter().filter_map(|id| {
            let consumer = &self.consumers[id];
            consumer
                .uses_channel_prefetch()
                .then_some((*id, consumer.group))
        });
        let no_longer_limited =
            ledger
                .shared_prefetch
                .set_limit(limit, limited, ledger.unacked.consumer_ids());
        for consumer in no_longer_limited {
            self.set_allowance(consumer, None);
        }
        self.add_work_steps(steps);

        if limit > 0 {
            // A consumer's share only moves to another consumer once the first one's queue has
            // applied everything, so acknowledgements must not be delayed.
            self.queues.enable_eager_settlement_commits(self.now_ms);
        }
        self.rebalance_prefetch(channel);
        if self
            .ledgers
            .expect_mut(channel)
            .shared_prefetch
            .has_unconfirmed_decrease()
        {
            PendingOperation::LowerPrefetch.into_pending()
        } else {
            DONE
        }
    }

    /// Divides the channel's prefetch limit again, if it has one, and tells the queues.
    pub(super) fn rebalance_prefetch(&mut self, channel: ChannelId) {
        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return;
        };
        if !ledger.shared_prefetch.needs_rebalance() {
            return;
        }
        let changes = ledger
            .shared_prefetch
            .rebalance(|group| self.queues.has_applied_all(group));
        for (consumer, allowance) in changes {
            self.set_allowance(consumer, Some(allowance));
        }
    }
}

impl SharedPrefetch {
    /// The channel-wide limit; 0: none.
    pub(super) fn limit(&self) -> u16 {
        self.limit
    }

    /// Sets the limit. If there was none before, `consumers` are the existing consumers with the
    /// group ids of their queues, and `unacked` has the consumer id of each unsettled message.
    /// Returns the consumers that are no longer limited.
    fn set_limit(
        &mut self,
        limit: u16,
        consumers: impl Iterator<Item = (u32, GroupId)>,
        unacked: impl Iterator<Item = u32>,
    ) -> Vec<u32> {
        if limit == 0 {
            let removed = std::mem::take(self);
            return removed.shares.into_keys().collect();
        }

        if self.shares.is_empty() {
            for (id, group) in consumers {
                let share = ConsumerShare {
                    group,
                    allowance: UNLIMITED,
                    ..ConsumerShare::default()
                };
                self.shares.insert(id, share);
            }
            self.orphaned_unacked_count = 0;
            for id in unacked {
                match self.shares.get_mut(&id) {
                    Some(share) => share.unacked_count += 1,
                    None => self.orphaned_unacked_count += 1,
                }
            }
        }
        self.limit = limit;
        self.has_changed = true;
        Vec::new()
    }

    /// Adds a new consumer, and returns its initial allowance: its share of the channel's prefetch
    /// limit. The channel must have a limit.
    pub(super) fn add_consumer(&mut self, id: u32, group: GroupId) -> u32 {
        assert!(self.limit > 0, "only a channel with a limit has shares");
        let allowance = if self.shares.is_empty() {
            self.usable_limit()
        } else {
            0
        };
        // Assume that the new consumer has a backlog, so that it gets its fair share before its
        // queue asks for more.
        let has_backlog = self.usable_limit() > self.shares.len() as u32;
        let share = ConsumerShare {
            group,
            allowance,
            has_backlog,
            ..ConsumerShare::default()
        };
        self.shares.insert(id, share);
        self.has_changed = true;
        allowance
    }

    /// Removes an ended consumer. Its unsettled messages still count.
    pub(super) fn remove_consumer(&mut self, id: u32) {
        if let Some(share) = self.shares.remove(&id) {
            self.orphaned_unacked_count += share.unacked_count;
            self.has_changed = true;
        }
    }

    /// Records that a message was delivered to this consumer.
    #[inline]
    pub(super) fn on_delivered(&mut self, id: u32) {
        if let Some(share) = self.shares.get_mut(&id) {
            self.delivered_count += 1;
            share.unacked_count += 1;
            share.last_delivery_number = self.delivered_count;
        }
    }

    /// Records that the client has settled a message of this consumer. Messages from a get do not
    /// count.
    #[inline]
    pub(super) fn on_settled(&mut self, id: u32) {
        if let Some(share) = self.shares.get_mut(&id) {
            share.unacked_count = share.unacked_count.saturating_sub(1);
        } else if id != NO_CONSUMER && self.orphaned_unacked_count > 0 {
            self.orphaned_unacked_count -= 1;
            self.has_changed = true;
        }
    }

    /// Records that the consumer's queue has more messages for it than its share of the prefetch
    /// limit permits.
    pub(super) fn on_backlog(&mut self, id: u32) {
        if let Some(share) = self.shares.get_mut(&id) {
            share.has_backlog = true;
            self.has_changed = true;
        }
    }

    /// Records that the consumer's queue has applied the consumer's latest share of the prefetch
    /// limit, or did not answer in time.
    pub(super) fn on_allowance_applied(&mut self, id: u32) {
        if let Some(share) = self.shares.get_mut(&id) {
            share.previous_allowance = None;
            self.has_changed = true;
        }
    }

    /// Whether some queue may still enforce a higher share of the prefetch limit than the one last
    /// sent to it.
    pub(super) fn has_unconfirmed_decrease(&self) -> bool {
        self.shares
            .values()
            .any(|share| share.previous_allowance > Some(share.allowance))
    }

    /// Whether [`SharedPrefetch::rebalance`] may change something, now or after further
    /// settlements.
    pub(super) fn needs_rebalance(&self) -> bool {
        if self.shares.is_empty() {
            return false;
        }
        let could_grow =
            |share: &ConsumerShare| share.has_backlog && share.allowance < self.usable_limit();
        self.has_changed || self.shares.values().any(could_grow)
    }

    /// The part of the prefetch limit that running consumers can use: the limit less the unsettled
    /// messages of ended consumers.
    fn usable_limit(&self) -> u32 {
        u32::from(self.limit).saturating_sub(self.orphaned_unacked_count)
    }

    /// Divides the channel's prefetch limit among its consumers again. Returns the id and the
    /// allowance of each consumer whose queue has to be sent a new one.
    ///
    /// `is_idle` says whether a queue has applied everything that this session sent to it. If such
    /// a queue does not use up an allowance, it has no more messages for the consumer.
    fn rebalance(&mut self, is_idle: impl Fn(GroupId) -> bool) -> Vec<(u32, u32)> {
        self.has_changed = false;
        let capacity = self.usable_limit();
        let consumer_count = self.shares.len() as u32;
        let fair_share = (capacity / consumer_count.max(1)).max(1);
        let mut unreserved = capacity;

        let mut plans = Vec::new();
        for (&id, share) in &mut self.shares {
            unreserved = unreserved.saturating_sub(share.reserved_count());
            let has_run_dry = consumer_count > 1
                && share.has_backlog
                && share.unacked_count < share.allowance
                && is_idle(share.group);
            if has_run_dry {
                share.has_backlog = false;
            }
            let demand = if consumer_count == 1 {
                capacity
            } else {
                share.demand(fair_share)
            };
            plans.push(SharePlan::new(id, share, demand, fair_share, has_run_dry));
        }

        // The consumer that has waited longest for a message comes first.
        plans.sort_by_key(|plan| plan.share.last_delivery_number);
        distribute_capacity(capacity, &mut plans);

        let mut changes = Vec::new();
        for plan in plans {
            let share = plan.share;
            // An allowance falls at once, but rises only as others give up what they have reserved.
            let available = share.reserved_count().saturating_add(unreserved);
            let allowance = plan
                .target_allowance
                .min(plan.useful_allowance_max)
                .min(available);
            unreserved -= allowance.saturating_sub(share.reserved_count());

            // A queue reports a backlog only once for each allowance. So a consumer whose backlog
            // has ended needs its allowance sent again, even if that is unchanged.
            if allowance != share.allowance || plan.has_backlog_ended {
                share.previous_allowance = share.previous_allowance.max(Some(share.allowance));
                share.allowance = allowance;
                if allowance >= fair_share {
                    share.has_backlog = false;
                }
                changes.push((plan.id, allowance));
            }
        }
        changes
    }
}

/// The number of passes over all consumers that divide the prefetch limit among them.
const DISTRIBUTION_PASS_COUNT: usize = 5;

/// One consumer's demands and result while the channel's prefetch limit is divided.
struct SharePlan<'a> {
    id: u32,
    share: &'a mut ConsumerShare,
    /// The total that the consumer asks for in each pass.
    demands: [u32; DISTRIBUTION_PASS_COUNT],
    /// What the passes have given to the consumer so far.
    target_allowance: u32,
    /// The highest allowance that the consumer has a use for. If it has more unsettled messages
    /// than that, they only keep that part of the limit from other consumers.
    useful_allowance_max: u32,
    /// The consumer's backlog has just ended.
    has_backlog_ended: bool,
}

impl<'a> SharePlan<'a> {
    /// The plan for a consumer that could use an allowance of `demand`.
    fn new(
        id: u32,
        share: &'a mut ConsumerShare,
        demand: u32,
        fair_share: u32,
        has_backlog_ended: bool,
    ) -> Self {
        let demands = [
            // First all consumers get their fair share,
            demand.min(fair_share),
            // then they keep what they use,
            demand.min(share.allowance),
            // then they grow,
            demand,
            // and at last they keep what nobody needs.
            share.unacked_count,
            share.allowance,
        ];
        Self {
            id,
            useful_allowance_max: demand.max(share.allowance),
            share,
            demands,
            target_allowance: 0,
            has_backlog_ended,
        }
    }
}

/// Divides `capacity` among the plans: each pass raises every target to its demand for that pass,
/// as long as anything is left.
fn distribute_capacity(capacity: u32, plans: &mut [SharePlan<'_>]) {
    let mut left = capacity;
    for pass in 0..DISTRIBUTION_PASS_COUNT {
        for plan in plans.iter_mut() {
            let more = plan.demands[pass]
                .saturating_sub(plan.target_allowance)
                .min(left);
            plan.target_allowance += more;
            left -= more;
        }
    }
}

#[cfg(test)]
mod tests;
