//! basic.qos with `global`: one prefetch limit for all consumers of a channel together.
//!
//! The limit is divided into allowances, one for each consumer, and each queue enforces the allowance of its consumer.
//! The sum of all allowances never exceeds the limit. So queues deliver no more than the client may have, and no
//! message is stuck behind a busy consumer while another one is idle.
//!
//! ```text
//!   basic.qos ────▶ Window ──Allow──────▶ queue of each consumer: the new allowance
//!   basic.ack ────▶        ◀──Allowed────   the queue has applied it; number of its last delivery before that
//!                          ◀──MoreWaits──   the queue has more messages for this consumer than it allows
//! ```
//!
//! A single consumer gets the whole limit. With several, each is entitled to a fair share (limit / consumers), and
//! consumers with a backlog also get what others do not use. If the limit is smaller than the number of consumers, they
//! take turns.

use std::collections::BTreeMap;

/// The allowance of a consumer whose channel has no limit yet.
const UNLIMITED: u32 = u32::MAX;

/// One consumer's share of the channel-wide prefetch limit.
#[derive(Debug)]
struct Share {
    /// Group id of the consumer's queue.
    group: u64,
    /// The last allowance that was sent to the queue.
    allowance: u32,
    /// The highest allowance that may be in force at the queue, which may not have received the latest allowance yet.
    in_force_max: u32,
    /// Number of allowances that the queue has not confirmed yet.
    unanswered: u32,
    /// Number of the consumer's messages that the client has not settled.
    unacked: u32,
    /// Whether the queue has more messages for the consumer than its allowance permits, as far as is known.
    has_backlog: bool,
    /// The value of [`ChannelPrefetch::delivered_count`] when the consumer got its last message.
    last_delivered: u64,
}

impl Share {
    /// The part of the channel's prefetch limit that this consumer occupies, and that cannot be given to another one
    /// now.
    fn reserved(&self) -> u32 {
        self.in_force_max.max(self.unacked)
    }

    /// Whether the consumer uses its allowance, or may do so as soon as the queue applies it.
    fn is_in_use(&self) -> bool {
        self.has_backlog || self.unanswered > 0
    }
}

/// A channel-wide prefetch limit, divided into an allowance for each consumer.
#[derive(Debug, Default)]
pub(super) struct ChannelPrefetch {
    /// The channel-wide limit; 0: none.
    limit: u16,
    /// Each consumer's share of the channel's prefetch limit, by consumer id.
    shares: BTreeMap<u32, Share>,
    /// Number of unsettled messages from consumers that have ended. They count towards the channel's prefetch limit.
    unacked_of_ended: u32,
    /// Number of messages delivered on this channel since its prefetch limit was set.
    delivered_count: u64,
    /// Something has changed since the last [`ChannelPrefetch::rebalance`].
    has_changed: bool,
}

impl ChannelPrefetch {
    /// Whether the channel has a limit.
    pub(super) fn is_on(&self) -> bool {
        self.limit > 0
    }

    /// The channel-wide limit; 0: none.
    pub(super) fn limit(&self) -> u16 {
        self.limit
    }

    /// Sets the channel's prefetch limit. If there was none before, `consumers` are the existing consumers with the
    /// group ids of their queues, and `unacked` has the consumer id of each unsettled message. Returns the consumers
    /// that are no longer limited.
    pub(super) fn set_limit(
        &mut self,
        limit: u16,
        consumers: impl Iterator<Item = (u32, u64)>,
        unacked: impl Iterator<Item = u32>,
    ) -> Vec<u32> {
        self.has_changed = true;
        if limit == 0 {
            let Self { shares, .. } = std::mem::take(self);
            return shares.into_keys().collect();
        }
        if self.shares.is_empty() {
            self.shares = consumers.map(|(id, group)| (id, Share::new(group, UNLIMITED))).collect();
            self.unacked_of_ended = 0;
            for id in unacked {
                match self.shares.get_mut(&id) {
                    Some(share) => share.unacked += 1,
                    None => self.unacked_of_ended += 1,
                }
            }
        }
        self.limit = limit;
        Vec::new()
    }

    /// Adds a new consumer and returns its first allowance.
    pub(super) fn add_consumer(&mut self, id: u32, group: u64) -> u32 {
        let allowance = if self.shares.is_empty() { self.unreserved() } else { 0 };
        let mut share = Share::new(group, allowance);
        // Assume that the new consumer has a backlog, so that it gets its fair share before its queue asks for more.
        share.has_backlog = self.capacity() > self.shares.len() as u32;
        self.shares.insert(id, share);
        self.has_changed = true;
        allowance
    }

    /// Removes an ended consumer. Its unsettled messages still count.
    pub(super) fn remove(&mut self, id: u32) {
        if let Some(share) = self.shares.remove(&id) {
            self.unacked_of_ended += share.unacked;
            self.has_changed = true;
        }
    }

    /// A message of this consumer was delivered.
    pub(super) fn delivered(&mut self, id: u32) {
        self.delivered_count += 1;
        if let Some(share) = self.shares.get_mut(&id) {
            share.unacked += 1;
            share.last_delivered = self.delivered_count;
        }
    }

    /// The client has settled a message of this consumer. Messages from basic.get (consumer 0) do not count.
    pub(super) fn settled(&mut self, id: u32) {
        match self.shares.get_mut(&id) {
            Some(share) => share.unacked = share.unacked.saturating_sub(1),
            None if id == 0 => {}
            None => self.unacked_of_ended = self.unacked_of_ended.saturating_sub(1),
        }
    }

    /// Records that the consumer's queue has more messages for it than its allowance permits.
    pub(super) fn on_backlog(&mut self, id: u32) {
        if let Some(share) = self.shares.get_mut(&id) {
            share.has_backlog = true;
            self.has_changed = true;
        }
    }

    /// Stops waiting for the consumer's queue to apply an allowance. Called when the queue has applied it, was deleted
    /// or did not answer in time.
    pub(super) fn on_applied(&mut self, id: u32) {
        let Some(share) = self.shares.get_mut(&id) else { return };
        share.unanswered = share.unanswered.saturating_sub(1);
        if share.unanswered == 0 {
            share.in_force_max = share.allowance;
        }
        self.has_changed = true;
    }

    /// Whether some queue may still enforce a higher allowance than the one last sent to it.
    pub(super) fn is_lowering(&self) -> bool {
        self.shares.values().any(|share| share.in_force_max > share.allowance)
    }

    /// Whether [`ChannelPrefetch::rebalance`] may change something, now or after further settlements.
    pub(super) fn may_rebalance(&self) -> bool {
        let has_backlog = |share: &Share| share.has_backlog && share.allowance < self.capacity();
        !self.shares.is_empty()
            && (self.has_changed || self.unacked_of_ended > 0 || self.shares.values().any(has_backlog))
    }

    fn capacity(&self) -> u32 {
        u32::from(self.limit).saturating_sub(self.unacked_of_ended)
    }

    /// The part of the channel's prefetch limit that is not reserved for any consumer.
    fn unreserved(&self) -> u32 {
        let reserved: u64 = self.shares.values().map(|share| u64::from(share.reserved())).sum();
        let unreserved = u64::from(self.capacity()).saturating_sub(reserved);
        u32::try_from(unreserved).unwrap_or(0)
    }

    /// Divides the channel's prefetch limit again, and returns the consumers whose allowance has changed with their new
    /// allowance. `is_idle` says whether a queue has applied everything that this session sent to it. If such a queue
    /// does not use up an allowance, it has no more messages for the consumer.
    pub(super) fn rebalance(&mut self, is_idle: impl Fn(u64) -> bool) -> Vec<(u32, u32)> {
        self.has_changed = false;
        if self.shares.is_empty() {
            return Vec::new();
        }
        for share in self.shares.values_mut() {
            share.has_backlog &= share.unacked >= share.allowance || !is_idle(share.group);
        }
        let before: Vec<u32> = self.shares.values().map(|share| share.allowance).collect();
        let capacity = self.capacity();
        let fair_share = capacity / self.shares.len() as u32;
        self.shrink_to(capacity, fair_share);
        self.distribute(capacity, fair_share);
        let mut changed = Vec::new();
        for ((id, share), before) in self.shares.iter_mut().zip(before) {
            if share.allowance != before {
                share.in_force_max = share.in_force_max.max(share.allowance);
                share.unanswered += 1;
                // If the consumer still has a backlog under its new allowance, the queue reports that again.
                share.has_backlog &= share.allowance < fair_share;
                changed.push((*id, share.allowance));
            }
        }
        changed
    }

    /// Lowers allowances until their sum is at most `capacity`, the part of the channel's prefetch limit that running
    /// consumers can use.
    fn shrink_to(&mut self, capacity: u32, fair_share: u32) {
        for share in self.shares.values_mut() {
            share.allowance = share.allowance.min(capacity);
        }
        let allowed: u64 = self.shares.values().map(|share| u64::from(share.allowance)).sum();
        // The conversion to `u32` cannot saturate: each allowance has at most 16 bits now.
        let mut excess = u32::try_from(allowed.saturating_sub(u64::from(capacity))).unwrap_or(u32::MAX);
        // Reclaim unused allowance first, then allowance above the fair share, then any allowance.
        let order = self.reclaim_order();
        excess -= self.reclaim(&mut &order[..], excess, |share| share.unacked.min(share.allowance));
        excess -= self.reclaim(&mut &order[..], excess, |_| fair_share);
        self.reclaim(&mut &order[..], excess, |_| 0);
    }

    /// Raises the allowances of consumers with a backlog, at the expense of others if necessary.
    fn distribute(&mut self, capacity: u32, fair_share: u32) {
        if self.shares.len() == 1 {
            return self.shares.values_mut().for_each(|only| only.allowance = capacity);
        }
        let has_backlog = |(_, share): &(&u32, &Share)| share.has_backlog;
        let mut waiting: Vec<(u64, u32)> =
            self.shares.iter().filter(has_backlog).map(|(id, share)| (share.last_delivered, *id)).collect();
        // The consumer that has waited longest for a message comes first.
        waiting.sort_unstable();
        // The first pass gives each consumer with a backlog its fair share. The second pass at most doubles an
        // allowance, since most consumers need little.
        let wanted = |share: &Share| share.allowance.saturating_mul(2).max(fair_share).max(1).min(capacity);
        let mut unreserved = self.unreserved();
        for is_first_round in [true, false] {
            for (_, id) in &waiting {
                let Some(share) = self.shares.get_mut(id) else { continue };
                let wanted = if is_first_round { fair_share.max(1).min(capacity) } else { wanted(share) };
                let reserved = share.reserved();
                // A consumer keeps its reserved allowance up to its fair share, even if that allowance was being moved
                // to other consumers.
                let granted = (share.allowance + unreserved).max(reserved.min(fair_share)).min(wanted);
                unreserved = unreserved.saturating_sub(granted.saturating_sub(reserved));
                share.allowance = share.allowance.max(granted);
            }
        }
        // Some of the channel's prefetch limit will become free anyway, because allowances were lowered earlier. `soon`
        // is freed when the queues apply those reductions; `later` when the client settles the deliveries above them.
        let sum = |amount: fn(&Share) -> u32| self.shares.values().map(amount).fold(0, u32::saturating_add);
        let mut soon = sum(|share| share.in_force_max.saturating_sub(share.unacked.max(share.allowance)));
        let mut later = sum(|share| share.unacked.saturating_sub(share.allowance));
        // A consumer that has nothing to give to one in `waiting` has nothing for the later ones either.
        let order = self.reclaim_order();
        let (mut with_unused, mut with_surplus) = (&order[..], &order[..]);
        for (last_delivered, id) in waiting {
            let Some(share) = self.shares.get(&id) else { continue };
            let missing = wanted(share).saturating_sub(share.allowance);
            let owed = fair_share.max(1).saturating_sub(share.allowance);
            let expected = missing.min(soon);
            soon -= expected;
            let taken = self.reclaim(&mut with_unused, missing - expected, |share| match share.is_in_use() {
                true => share.allowance,
                false => share.unacked,
            });
            // Allowance that is in use is only reclaimed for a consumer that has less than its fair share.
            let owed = owed.saturating_sub(expected + taken);
            let expected = owed.min(later);
            later -= expected;
            self.reclaim(&mut with_surplus, owed - expected, |share| match fair_share {
                0 if share.last_delivered <= last_delivered => share.allowance,
                fair_share => fair_share,
            });
        }
    }

    /// The consumers in the order in which they give up allowance: the one that was served last comes first.
    fn reclaim_order(&self) -> Vec<u32> {
        let mut order: Vec<u32> = self.shares.keys().copied().collect();
        order.sort_by_cached_key(|id| std::cmp::Reverse(self.shares[id].last_delivered));
        order
    }

    /// Lowers the allowances of `donors` by `wanted` in total, but none below its `floor`. Returns the amount by which
    /// they were lowered. Removes the donors that have reached their floor, so that repeated calls take linear time
    /// together.
    fn reclaim(&mut self, donors: &mut &[u32], wanted: u32, floor: impl Fn(&Share) -> u32) -> u32 {
        let mut left = wanted;
        while left > 0
            && let Some((id, rest)) = donors.split_first()
            && let Some(share) = self.shares.get_mut(id)
        {
            let taken = share.allowance.saturating_sub(floor(share)).min(left);
            share.allowance -= taken;
            left -= taken;
            if left > 0 {
                *donors = rest;
            }
        }
        wanted - left
    }
}

impl Share {
    fn new(group: u64, allowance: u32) -> Self {
        Self {
            group,
            allowance,
            in_force_max: allowance,
            unanswered: 0,
            unacked: 0,
            has_backlog: false,
            last_delivered: 0,
        }
    }
}

#[cfg(test)]
mod tests;
