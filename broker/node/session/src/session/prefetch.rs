//! One prefetch limit for all consumers of a channel together: basic.qos with `global`.
//!
//! The limit is divided into allowances, one for each consumer, and each queue enforces the
//! allowance of its consumer. The sum of all allowances never exceeds the limit. So queues deliver
//! no more than the client may have, and no message is stuck behind a busy consumer while another
//! one is idle.
//!
//! ```text
//!   the limit ───▶ SharedPrefetch ──Grant──────▶ queue of each consumer: the new allowance
//!   settlements ─▶                ◀──Granted────   the queue has applied it, and its earlier deliveries have arrived
//!                                 ◀──MoreWaits──   the queue has more messages for this consumer than it allows
//! ```
//!
//! A single consumer gets the whole limit. With several, each is entitled to a fair share (limit /
//! consumers), and consumers with a backlog also get what others do not use. If the limit is
//! smaller than the number of consumers, they take turns.

use std::collections::BTreeMap;

use warren_machines::client::ChannelId;

use super::ledger::Ledger;
use super::{DONE, Operation, Session, Step};

/// The allowance of a consumer whose channel has no limit yet.
const UNLIMITED: u32 = u32::MAX;

/// One consumer's share of the limit.
#[derive(Debug, Default)]
struct Share {
    /// Group id of the consumer's queue.
    group: u64,
    /// The last allowance that was sent to the queue.
    allowance: u32,
    /// Until the queue has confirmed that: the highest of the earlier allowances, which may still
    /// be in force.
    replaced: Option<u32>,
    /// Number of the consumer's messages that the client has not settled.
    unacked: u32,
    /// Whether the queue has more messages for the consumer than its allowance permits, as far as
    /// is known.
    has_backlog: bool,
    /// The value of [`SharedPrefetch::delivered_count`] when the consumer got its last message.
    last_delivered: u64,
}

impl Share {
    /// The part of the limit that this consumer occupies, and that cannot be given to another one
    /// now.
    fn reserved(&self) -> u32 {
        self.allowance
            .max(self.replaced.unwrap_or(0))
            .max(self.unacked)
    }

    /// The allowance that the consumer could use. Beyond the fair share it at most doubles, since
    /// most consumers need little. An allowance that is not confirmed yet has had no chance to be
    /// used.
    fn demand(&self, fair_share: u32) -> u32 {
        match self.replaced {
            _ if self.has_backlog => self.allowance.saturating_mul(2).max(fair_share),
            Some(_) => self.allowance,
            None => self.allowance.min(self.unacked),
        }
    }
}

/// A channel-wide prefetch limit, divided into an allowance for each consumer.
#[derive(Debug, Default)]
pub(super) struct SharedPrefetch {
    limit: u16,
    /// By consumer id; empty without a limit.
    shares: BTreeMap<u32, Share>,
    /// Number of unsettled messages from consumers that have ended. They count towards the limit.
    unacked_of_ended: u32,
    /// Number of messages delivered on this channel since its limit was set.
    delivered_count: u64,
    /// Something has changed since the last [`SharedPrefetch::rebalance`].
    has_changed: bool,
}

impl Session {
    pub(super) fn share_prefetch(&mut self, channel: ChannelId, limit: u16) -> Step {
        let Ledger {
            prefetch,
            consumers,
            unacked,
            ..
        } = self.ledgers.requesting(channel);
        // Setting the limit may visit every consumer and every unsettled delivery.
        let steps = consumers.len() + unacked.len();
        let all = consumers.iter().map(|id| (*id, &self.consumers[id]));
        let limited = all
            .filter(|(_, consumer)| consumer.is_limited())
            .map(|(id, consumer)| (id, consumer.group));
        for consumer in prefetch.set_limit(limit, limited, unacked.consumers()) {
            self.set_allowance(consumer, None);
        }
        self.add_work(steps);
        if limit > 0 {
            // A share only moves to another queue once its own has applied everything.
            self.queues.await_settlements(self.now_ms);
        }
        self.rebalance(channel);
        if self.ledgers.requesting(channel).prefetch.is_lowering() {
            Operation::Prefetch.wait()
        } else {
            DONE
        }
    }

    /// Divides the channel's limit again, if it has one, and tells the queues.
    pub(super) fn rebalance(&mut self, channel: ChannelId) {
        let Some(ledger) = self
            .ledgers
            .get(channel)
            .filter(|ledger| ledger.prefetch.may_rebalance())
        else {
            return;
        };
        for (consumer, allowance) in ledger
            .prefetch
            .rebalance(|group| self.queues.has_applied_all(group))
        {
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
        consumers: impl Iterator<Item = (u32, u64)>,
        unacked: impl Iterator<Item = u32>,
    ) -> Vec<u32> {
        if limit == 0 {
            return std::mem::take(self).shares.into_keys().collect();
        }
        if self.shares.is_empty() {
            let unlimited = |group| Share {
                group,
                allowance: UNLIMITED,
                ..Share::default()
            };
            self.shares = consumers
                .map(|(id, group)| (id, unlimited(group)))
                .collect();
            self.unacked_of_ended = 0;
            for id in unacked {
                *self
                    .shares
                    .get_mut(&id)
                    .map_or(&mut self.unacked_of_ended, |share| &mut share.unacked) += 1;
            }
        }
        self.limit = limit;
        self.has_changed = true;
        Vec::new()
    }

    /// Adds a new consumer and returns its first allowance. The channel must have a limit.
    pub(super) fn add_consumer(&mut self, id: u32, group: u64) -> u32 {
        let allowance = if self.shares.is_empty() {
            self.capacity()
        } else {
            0
        };
        // Assume that the new consumer has a backlog, so that it gets its fair share before its
        // queue asks for more.
        let has_backlog = self.capacity() > self.shares.len() as u32;
        self.shares.insert(
            id,
            Share {
                group,
                allowance,
                has_backlog,
                ..Share::default()
            },
        );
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
    #[inline]
    pub(super) fn delivered(&mut self, id: u32) {
        if let Some(share) = self.shares.get_mut(&id) {
            self.delivered_count += 1;
            share.unacked += 1;
            share.last_delivered = self.delivered_count;
        }
    }

    /// The client has settled a message of this consumer. Messages from a get (consumer 0) do not
    /// count.
    #[inline]
    pub(super) fn settled(&mut self, id: u32) {
        match self.shares.get_mut(&id) {
            Some(share) => share.unacked = share.unacked.saturating_sub(1),
            None if id == 0 || self.unacked_of_ended == 0 => {}
            None => (self.unacked_of_ended, self.has_changed) = (self.unacked_of_ended - 1, true),
        }
    }

    /// Records that the consumer's queue has more messages for it than its allowance permits.
    pub(super) fn on_backlog(&mut self, id: u32) {
        if let Some(share) = self.shares.get_mut(&id) {
            share.has_backlog = true;
            self.has_changed = true;
        }
    }

    /// The consumer's queue has applied the latest allowance, or did not answer in time.
    pub(super) fn on_applied(&mut self, id: u32) {
        if let Some(share) = self.shares.get_mut(&id) {
            share.replaced = None;
            self.has_changed = true;
        }
    }

    /// Whether some queue may still enforce a higher allowance than the one last sent to it.
    pub(super) fn is_lowering(&self) -> bool {
        self.shares
            .values()
            .any(|share| share.replaced > Some(share.allowance))
    }

    /// Whether [`SharedPrefetch::rebalance`] may change something, now or after further
    /// settlements.
    pub(super) fn may_rebalance(&self) -> bool {
        self.shares.values().any(|share| {
            self.has_changed || (share.has_backlog && share.allowance < self.capacity())
        })
    }

    /// The part of the limit that running consumers can use.
    fn capacity(&self) -> u32 {
        u32::from(self.limit).saturating_sub(self.unacked_of_ended)
    }

    /// Divides the limit again, and returns the consumers that get a new allowance. `is_idle` says
    /// whether a queue has applied everything that this session sent to it. If such a queue does
    /// not use up an allowance, it has no more messages for the consumer.
    fn rebalance(&mut self, is_idle: impl Fn(u64) -> bool) -> Vec<(u32, u32)> {
        self.has_changed = false;
        let capacity = self.capacity();
        let count = self.shares.len() as u32;
        let fair_share = (capacity / count.max(1)).max(1);
        let mut unreserved = self
            .shares
            .values()
            .map(Share::reserved)
            .fold(capacity, u32::saturating_sub);
        let mut plans = Vec::new();
        for (&id, share) in &mut self.shares {
            let has_run_dry = count > 1
                && share.has_backlog
                && share.unacked < share.allowance
                && is_idle(share.group);
            share.has_backlog &= !has_run_dry;
            let demand = if count == 1 {
                capacity
            } else {
                share.demand(fair_share)
            };
            // In this order, all consumers get their fair share, keep what they use, grow, and keep
            // what nobody needs.
            let demands = [
                demand.min(fair_share),
                demand.min(share.allowance),
                demand,
                share.unacked,
                share.allowance,
            ];
            plans.push(Plan {
                id,
                most: demand.max(share.allowance),
                share,
                demands,
                target: 0,
                has_run_dry,
            });
        }
        // The consumer that has waited longest for a message comes first.
        plans.sort_by_key(|plan| plan.share.last_delivered);
        let mut left = capacity;
        for pass in 0..PASSES {
            for plan in &mut plans {
                let more = plan.demands[pass].saturating_sub(plan.target).min(left);
                plan.target += more;
                left -= more;
            }
        }
        let mut changed = Vec::new();
        for Plan {
            id,
            share,
            target,
            most,
            has_run_dry,
            ..
        } in plans
        {
            // An allowance falls at once, but rises only as others give up what they have reserved.
            let allowance = target
                .min(most)
                .min(share.reserved().saturating_add(unreserved));
            unreserved -= allowance.saturating_sub(share.reserved());
            // A queue reports a backlog once for each allowance, so one that has run dry needs a
            // new one too.
            if allowance != share.allowance || has_run_dry {
                share.replaced = share
                    .replaced
                    .max(Some(std::mem::replace(&mut share.allowance, allowance)));
                share.has_backlog &= allowance < fair_share;
                changed.push((id, allowance));
            }
        }
        changed
    }
}

const PASSES: usize = 5;

/// One consumer while the limit is divided.
struct Plan<'a> {
    id: u32,
    share: &'a mut Share,
    /// What it asks for in each pass over all consumers, and what it has got so far.
    demands: [u32; PASSES],
    target: u32,
    /// The highest allowance that it has a use for. Unsettled messages beyond that only keep room
    /// from others.
    most: u32,
    /// Its backlog has just ended.
    has_run_dry: bool,
}

#[cfg(test)]
mod tests;
