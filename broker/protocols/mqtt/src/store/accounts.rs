//! Counts the memory and the payloads that outlive connections, for each user and for the whole
//! MQTT store. An *account* is one such counter, not a login. What only a connection keeps counts
//! as memory of that connection. A *backlog* has the messages of one persistent session.
//!
//! Each account is compared with its limit on its own, and a full one only refuses what would add
//! to it. The sizes are estimates that do not depend on the build, because all replicas must refuse
//! the same requests. A text counts twice, since a snapshot copies it.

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

/// The estimated memory of an MQTT session. A persistent one counts twice, because of its backlog.
pub(super) const SESSION_BYTES: u64 = 512;

/// The estimated memory of a subscription without its name: its entries among the subscribers and
/// in the metadata.
pub(super) const FILTER_BYTES: u64 = 224;

/// A counter of the store's usage that has a limit of its own. It counts bytes of memory, or bytes
/// of publish payloads if its name says so.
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
    /// The publishes that connections have sent through the store, and that have not reached all
    /// their queues.
    Forwards,
    /// The messages for sessions that drop messages at a limit. A message that several sessions of
    /// one user have counts once.
    Backlog,
    /// The payloads of the messages for sessions that drop messages at a limit.
    BacklogPayloads,
    /// The messages for sessions that refuse new ones at a limit.
    KeptBacklog,
    /// The payloads of the messages for sessions that refuse new ones at a limit.
    KeptPayloads,
}

/// The user towards whose limits the messages of a persistent session count, and which of that
/// user's counters they go to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Payer {
    pub(super) user: u64,
    /// Whether the session refuses new messages at a limit. Its messages then count as
    /// `KeptBacklog` and `KeptPayloads`.
    pub(super) refuses: bool,
}

/// The memory and the payload bytes of the messages that persistent sessions have, by user.
#[derive(Clone, Debug, Default)]
pub(super) struct Charges {
    pub(super) accounts: Accounts,
    /// By message number and payer: how many copies of that message the payer's sessions have.
    copies: BTreeMap<(u64, Payer), u32>,
}

/// The bytes in use, for each kind of usage ([`Account`]).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage([u64; Account::KeptPayloads as usize + 1]);

/// The usage of the whole store, and of each user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Accounts {
    pub(super) total: Usage,
    /// The usage of each user, by [`crate::wire::Connect::user`]. A user who uses nothing has no
    /// entry.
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
    /// Adds one session's copy of a message to its user's usage. The message's publish payload has
    /// `len` bytes.
    pub(super) fn add(&mut self, payer: Payer, message: u64, len: u32) {
        let copies = self.copies.entry((message, payer)).or_default();
        *copies += 1;
        self.accounts.add(payer.user, payer.cost(len, *copies == 1));
    }

    /// Subtracts one session's copy of a message from its user's usage. The message's publish
    /// payload has `len` bytes.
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
    /// The usage that one session's copy of a message adds. The message itself and its payload of
    /// `len` bytes are counted for only one of the payer's copies.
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
    /// Whether the user or the whole store has reached the limit for this kind of memory, so that
    /// the user must add nothing to it.
    pub(super) fn is_full(&self, user: u64, account: Account, limits: &Limits) -> bool {
        self.total[account] >= limits.memory || self.used_by(user, account) >= limits.user_memory
    }

    /// How many bytes of one kind a user uses.
    pub(super) fn used_by(&self, user: u64, account: Account) -> u64 {
        self.users.get(&user).map_or(0, |usage| usage[account])
    }

    pub(super) fn add(&mut self, user: u64, usage: Usage) {
        self.change(user, usage, |sum, amount| sum + amount);
    }

    pub(super) fn remove(&mut self, user: u64, usage: Usage) {
        self.change(user, usage, |sum, amount| sum - amount);
    }

    /// Adds `usage` to the user's counters and to the totals, or subtracts it, as `combine` does.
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
    /// Whether the user or the whole store has reached the limit for this kind of memory.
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
