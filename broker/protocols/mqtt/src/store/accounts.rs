//! What outlives its connections, for each user and for the whole store. What only a connection holds is on its own account.
//!
//! Each account has its limit to itself, and a full one only refuses what would add to it. The sizes are estimates that do
//! not depend on the build, because all replicas must refuse the same requests. A text counts twice, since a snapshot copies
//! it.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

use serde::{Deserialize, Serialize};

use super::Store;

/// For a message that the store keeps, and for a name with its places in the indexes.
pub(super) const MESSAGE_BYTES: u64 = 160;
const NAME_BYTES: u64 = 160;
/// For a session, and again for its backlog.
pub(super) const SESSION_BYTES: u64 = 512;
/// For a subscription beyond its name: its places among the subscribers and in the metadata.
pub(super) const FILTER_BYTES: u64 = 224;

/// All are in bytes of memory, unless they are named as payloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Account {
    /// Persistent sessions with their subscriptions, and other sessions without a connection.
    Sessions,
    /// The index of the retained messages.
    Retained,
    /// The retained messages, and the wills that are not sent.
    RetainedPayloads,
    /// The wills that have not reached all their queues.
    Wills,
    WillPayloads,
    /// The same for forwarded publishes.
    Forwards,
    /// The messages that wait for sessions whose policies set no limit. Sessions with the same message share its cost.
    Backlog,
    BacklogPayloads,
    /// Those that wait for the other sessions.
    LimitedBacklog,
}

/// A number for each [`Account`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage([u64; Account::LimitedBacklog as usize + 1]);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Accounts {
    pub(super) total: Usage,
    /// By [`crate::wire::Connect::user`]. No usage is empty.
    users: BTreeMap<u64, Usage>,
}

/// What a name of this length costs.
pub(super) fn name(len: usize) -> u64 {
    NAME_BYTES + 2 * len as u64
}

impl Usage {
    pub(super) fn of(parts: impl IntoIterator<Item = (Account, u64)>) -> Self {
        let mut usage = Self::default();
        parts.into_iter().for_each(|(account, amount)| usage[account] += amount);
        usage
    }
}

impl Index<Account> for Usage {
    type Output = u64;

    fn index(&self, account: Account) -> &u64 {
        &self.0[account as usize]
    }
}

impl IndexMut<Account> for Usage {
    fn index_mut(&mut self, account: Account) -> &mut u64 {
        &mut self.0[account as usize]
    }
}

impl Accounts {
    pub(super) fn of(&self, user: u64, account: Account) -> u64 {
        self.users.get(&user).map_or(0, |usage| usage[account])
    }

    pub(super) fn add(&mut self, user: u64, usage: Usage) {
        self.change(user, usage, |sum, amount| sum + amount);
    }

    pub(super) fn remove(&mut self, user: u64, usage: Usage) {
        self.change(user, usage, |sum, amount| sum - amount);
    }

    fn change(&mut self, user: u64, usage: Usage, by: fn(u64, u64) -> u64) {
        let own = self.users.entry(user).or_default();
        for sums in [&mut *own, &mut self.total] {
            sums.0.iter_mut().zip(usage.0).for_each(|(sum, amount)| *sum = by(*sum, amount));
        }
        if *own == Usage::default() {
            self.users.remove(&user);
        }
    }
}

impl Store {
    /// Whether the user must add nothing to this account of memory.
    pub(super) fn is_full(&self, user: u64, account: Account) -> bool {
        self.accounts.total[account] >= self.limits.memory || self.accounts.of(user, account) >= self.limits.user_memory
    }
}
