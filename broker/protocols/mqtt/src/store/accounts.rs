//! Counts the memory and the payloads that outlive connections, for each user and for the whole
//! store. What only a connection holds is on that connection's account.
//!
//! Each account has its limit to itself, and a full one only refuses what would add to it. The
//! sizes are estimates that do not depend on the build, because all replicas must refuse the same
//! requests. A text counts twice, since a snapshot copies it.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

use serde::{Deserialize, Serialize};

use super::{Store, StoreMachine};
use crate::wire::Limits;

/// The estimated memory of a message that the store keeps, in bytes.
pub(super) const MESSAGE_BYTES: u64 = 160;

/// The estimated memory of a name's entries in the indexes, without its text.
const NAME_BYTES: u64 = 160;

/// The estimated memory of a message's slot in a backlog, whose list may be half empty.
const COPY_BYTES: u64 = 32;

/// The estimated memory of a message's entry in [`Charges`].
const CHARGE_BYTES: u64 = 48;

/// The estimated memory of a session. Its backlog counts as much again.
pub(super) const SESSION_BYTES: u64 = 512;

/// The estimated memory of a subscription without its name: its entries among the subscribers and
/// in the metadata.
pub(super) const FILTER_BYTES: u64 = 224;

/// A kind of usage that has a limit of its own. An account counts bytes of memory, or bytes of
/// publish payloads if its name says so.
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
    /// The payloads of the wills that have not reached all their queues.
    WillPayloads,
    /// The forwarded publishes that have not reached all their queues.
    Forwards,
    /// The messages for sessions that drop some at a limit. A user pays once for a message that
    /// several of them have.
    Backlog,
    /// The payloads of the messages for sessions that drop some at a limit.
    BacklogPayloads,
    /// The messages for sessions that refuse new ones at a limit.
    KeptBacklog,
    /// The payloads of the messages for sessions that refuse new ones at a limit.
    KeptPayloads,
}

/// Whose account a backlog is on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Payer {
    pub(super) user: u64,
    /// Whether the backlog refuses new messages at a limit, which puts it on other accounts.
    pub(super) refuses: bool,
}

/// The accounts of the backlogs.
#[derive(Clone, Debug, Default)]
pub(super) struct Charges {
    pub(super) accounts: Accounts,
    /// How often each payer's backlogs have each message.
    copies: BTreeMap<(u64, Payer), u32>,
}

/// A number for each [`Account`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage([u64; Account::KeptPayloads as usize + 1]);

/// The usage of the whole store, and of each user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Accounts {
    pub(super) total: Usage,
    /// By [`crate::wire::Connect::user`]. No usage is empty.
    users: BTreeMap<u64, Usage>,
}

/// The estimated memory of a name of `len` bytes, with its entries in the indexes.
pub(super) fn name_bytes(len: usize) -> u64 {
    NAME_BYTES + 2 * len as u64
}

impl Usage {
    /// A usage that has these amounts on these accounts, and nothing on the others.
    pub(super) fn from_amounts(amounts: impl IntoIterator<Item = (Account, u64)>) -> Self {
        let mut usage = Self::default();
        for (account, amount) in amounts {
            usage[account] += amount;
        }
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

impl Charges {
    /// Charges the payer for one backlog's copy of a message whose publish payload has `len` bytes.
    pub(super) fn add(&mut self, payer: Payer, message: u64, len: u32) {
        let copies = self.copies.entry((message, payer)).or_default();
        *copies += 1;
        self.accounts.add(payer.user, payer.cost(len, *copies == 1));
    }

    /// Refunds the payer for one backlog's copy of a message whose publish payload has `len` bytes.
    pub(super) fn remove(&mut self, payer: Payer, message: u64, len: u32) {
        let copies = self
            .copies
            .get_mut(&(message, payer))
            .expect("each copy is charged");
        *copies -= 1;
        self.accounts
            .remove(payer.user, payer.cost(len, *copies == 0));
        if *copies == 0 {
            self.copies.remove(&(message, payer));
        }
    }
}

impl Payer {
    /// What one backlog's copy of a message costs. Only one of a payer's copies pays for the
    /// message itself, and for its payload of `len` bytes.
    fn cost(self, len: u32, is_only_copy: bool) -> Usage {
        let (memory, payloads) = if self.refuses {
            (Account::KeptBacklog, Account::KeptPayloads)
        } else {
            (Account::Backlog, Account::BacklogPayloads)
        };

        let mut usage = Usage::default();
        usage[memory] = COPY_BYTES;
        if is_only_copy {
            usage[memory] += MESSAGE_BYTES + CHARGE_BYTES;
            usage[payloads] = len.into();
        }
        usage
    }
}

impl Accounts {
    /// Whether the user must add nothing to this account of memory.
    pub(super) fn is_full(&self, user: u64, account: Account, limits: &Limits) -> bool {
        self.total[account] >= limits.memory || self.used_by(user, account) >= limits.user_memory
    }

    /// How much a user has on an account.
    pub(super) fn used_by(&self, user: u64, account: Account) -> u64 {
        self.users.get(&user).map_or(0, |usage| usage[account])
    }

    pub(super) fn add(&mut self, user: u64, usage: Usage) {
        self.change(user, usage, |sum, amount| sum + amount);
    }

    pub(super) fn remove(&mut self, user: u64, usage: Usage) {
        self.change(user, usage, |sum, amount| sum - amount);
    }

    /// Combines `usage` with the user's sums and with the totals, account by account.
    fn change(&mut self, user: u64, usage: Usage, combine: fn(u64, u64) -> u64) {
        let user_usage = self.users.entry(user).or_default();
        for Usage(sums) in [&mut *user_usage, &mut self.total] {
            for (sum, amount) in sums.iter_mut().zip(usage.0) {
                *sum = combine(*sum, amount);
            }
        }
        if *user_usage == Usage::default() {
            self.users.remove(&user);
        }
    }
}

impl Store {
    /// Whether the user or the whole store has reached the limit for this account of memory.
    pub(super) fn is_full(&self, user: u64, account: Account) -> bool {
        self.accounts.is_full(user, account, &self.limits)
    }
}

impl StoreMachine {
    /// The usage of all users together, with that of the backlogs' messages.
    pub(super) fn usage(&self) -> Usage {
        let Usage(of_store) = self.store.accounts.total;
        let Usage(of_backlogs) = self.messages.charges.accounts.total;
        Usage(std::array::from_fn(|account| {
            of_store[account] + of_backlogs[account]
        }))
    }
}
