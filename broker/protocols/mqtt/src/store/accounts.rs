//! What outlives its connections, for each user and for the whole store. What only a connection
//! holds is on its own account.
//!
//! Each account has its limit to itself, and a full one only refuses what would add to it. The
//! sizes are estimates that do not depend on the build, because all replicas must refuse the same
//! requests. A text counts twice, since a snapshot copies it.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

use serde::{Deserialize, Serialize};

use super::{Store, StoreMachine};
use crate::wire::Limits;

/// For a message that the store keeps, and for a name with its places in the indexes.
pub(super) const MESSAGE_BYTES: u64 = 160;
const NAME_BYTES: u64 = 160;
/// For a message's place in a backlog, whose list may be half empty, and for its entry in
/// [`Charges`].
const COPY_BYTES: u64 = 32;
const CHARGE_BYTES: u64 = 48;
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
    /// The messages for sessions that drop some at a limit. A user pays once for a message that
    /// several of them have.
    Backlog,
    BacklogPayloads,
    /// The same for sessions that refuse messages at a limit.
    KeptBacklog,
    KeptPayloads,
}

/// Whose account a backlog is on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Payer {
    pub(super) user: u64,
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
        parts
            .into_iter()
            .for_each(|(account, amount)| usage[account] += amount);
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
    /// Must be called when a backlog gets the message with this number, whose publish payload has
    /// `len` bytes.
    pub(super) fn add(&mut self, payer: Payer, message: u64, len: u32) {
        let copies = self.copies.entry((message, payer)).or_default();
        *copies += 1;
        self.accounts.add(payer.user, payer.cost(len, *copies == 1));
    }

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
    fn cost(self, len: u32, is_only_copy: bool) -> Usage {
        let [memory, payloads] = match self.refuses {
            true => [Account::KeptBacklog, Account::KeptPayloads],
            false => [Account::Backlog, Account::BacklogPayloads],
        };
        let once = u64::from(is_only_copy);
        Usage::of([
            (memory, COPY_BYTES + once * (MESSAGE_BYTES + CHARGE_BYTES)),
            (payloads, once * u64::from(len)),
        ])
    }
}

impl Accounts {
    /// Whether the user must add nothing to this account of memory.
    pub(super) fn is_full(&self, user: u64, account: Account, limits: &Limits) -> bool {
        self.total[account] >= limits.memory || self.of(user, account) >= limits.user_memory
    }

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
            sums.0
                .iter_mut()
                .zip(usage.0)
                .for_each(|(sum, amount)| *sum = by(*sum, amount));
        }
        if *own == Usage::default() {
            self.users.remove(&user);
        }
    }
}

impl Store {
    pub(super) fn is_full(&self, user: u64, account: Account) -> bool {
        self.accounts.is_full(user, account, &self.limits)
    }
}

impl StoreMachine {
    /// The sums of all users.
    pub(super) fn usage(&self) -> Usage {
        let own = self.store.accounts.total;
        let backlogs = self.messages.charges.accounts.total;
        Usage(std::array::from_fn(|at| own.0[at] + backlogs.0[at]))
    }
}
