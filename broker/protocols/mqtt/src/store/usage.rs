//! Counts the memory and the payload bytes that outlive connections, for each user and for the
//! whole MQTT store. What only a connection keeps counts as memory of that connection. A *backlog*
//! has the messages of one persistent session.
//!
//! Each kind of usage is compared with its limit separately, and reaching that limit only refuses
//! what would add to this kind. The sizes are estimates that do not depend on the build, because
//! all replicas must refuse the same requests. A text counts twice, since a snapshot copies it.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

use serde::{Deserialize, Serialize};

use warren_proto::MessageNumber;

use super::{Store, StoreMachine};
use crate::wire::Limits;

/// The estimated memory of a message that the store keeps, in bytes.
pub(super) const MESSAGE_MEMORY_BYTES: u64 = 160;

/// The estimated memory of a name's entries in the indexes, without its text.
const NAME_OVERHEAD_BYTES: u64 = 160;

/// The estimated memory of a message's slot in a backlog, whose list may be half empty.
const BACKLOG_SLOT_MEMORY_BYTES: u64 = 32;

/// The estimated memory of a message's entry in [`BacklogCharges`].
const CHARGE_ENTRY_MEMORY_BYTES: u64 = 48;

/// The estimated memory of an MQTT session. A persistent one counts twice, because of its backlog.
pub(super) const SESSION_MEMORY_BYTES: u64 = 512;

/// The estimated memory of a subscription without its name: its entries among the subscribers and
/// in the metadata.
pub(super) const SUBSCRIPTION_MEMORY_BYTES: u64 = 224;

/// A kind of usage that the store counts and limits separately: either bytes of memory or bytes of
/// publish payloads, as the variant's name says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UsageKind {
    /// Persistent sessions with their subscriptions, and other sessions without a connection.
    SessionMemory,
    /// The index of the retained messages.
    RetainedMemory,
    /// The retained messages, and the wills that are not sent.
    RetainedPayloads,
    /// The wills that have not reached all their queues.
    WillMemory,
    /// The payloads of the wills that have not reached all their queues.
    WillPayloads,
    /// The publishes that connections have sent through the store, and that have not reached all
    /// their queues.
    ForwardMemory,
    /// The messages for sessions that drop messages at a limit. A message that several sessions of
    /// one user have counts once.
    DroppableBacklogMemory,
    /// The payloads of the messages for sessions that drop messages at a limit.
    DroppableBacklogPayloads,
    /// The messages for sessions that refuse new ones at a limit.
    UndroppableBacklogMemory,
    /// The payloads of the messages for sessions that refuse new ones at a limit.
    UndroppableBacklogPayloads,
}

/// Says to which usage counters the messages of a persistent session are added: those of which
/// user, and whether as droppable or undroppable messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct UsageOwner {
    pub(super) user_digest: u64,
    /// Whether the session refuses new messages at a limit instead of dropping old ones. Its
    /// messages then count as undroppable.
    pub(super) refuses_when_full: bool,
}

/// The memory and the payload bytes of the messages that persistent sessions have, by user.
#[derive(Clone, Debug, Default)]
pub(super) struct BacklogCharges {
    pub(super) usage_counters: UsageCounters,
    /// How many copies of a message the backlogs have, by the message's number and the user that
    /// they are counted for.
    copy_counts: BTreeMap<(MessageNumber, UsageOwner), u32>,
}

/// The bytes in use, for each kind of usage ([`UsageKind`]).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage([u64; UsageKind::UndroppableBacklogPayloads as usize + 1]);

/// The usage of the whole store, and of each user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct UsageCounters {
    pub(super) total: Usage,
    /// The usage of each user, by [`crate::wire::Connect::user`]. A user who uses nothing has no
    /// entry.
    by_user: BTreeMap<u64, Usage>,
}

/// The estimated memory of a name of `len` bytes, with its entries in the indexes.
pub(super) fn name_memory_bytes(len: usize) -> u64 {
    NAME_OVERHEAD_BYTES + 2 * len as u64
}

impl Usage {
    /// Builds a usage with these amounts for these kinds, and 0 for all other kinds.
    pub(super) fn from_amounts(amounts: impl IntoIterator<Item = (UsageKind, u64)>) -> Self {
        let mut usage = Self::default();
        for (account, amount) in amounts {
            usage[account] += amount;
        }
        usage
    }
}

impl Index<UsageKind> for Usage {
    type Output = u64;

    fn index(&self, kind: UsageKind) -> &u64 {
        &self.0[kind as usize]
    }
}

impl IndexMut<UsageKind> for Usage {
    fn index_mut(&mut self, kind: UsageKind) -> &mut u64 {
        &mut self.0[kind as usize]
    }
}

impl BacklogCharges {
    /// Adds one session's copy of a message to its user's usage. The message's publish payload has
    /// `len` bytes.
    pub(super) fn add(&mut self, usage_owner: UsageOwner, message: MessageNumber, len: u32) {
        let copies = self.copy_counts.entry((message, usage_owner)).or_default();
        *copies += 1;
        self.usage_counters.add(
            usage_owner.user_digest,
            usage_owner.usage_of_copy(len, *copies == 1),
        );
    }

    /// Subtracts one session's copy of a message from its user's usage. The message's publish
    /// payload has `len` bytes.
    pub(super) fn remove(&mut self, usage_owner: UsageOwner, message: MessageNumber, len: u32) {
        let copies = self
            .copy_counts
            .get_mut(&(message, usage_owner))
            .expect("each copy is charged");
        *copies -= 1;
        self.usage_counters.remove(
            usage_owner.user_digest,
            usage_owner.usage_of_copy(len, *copies == 0),
        );
        if *copies == 0 {
            self.copy_counts.remove(&(message, usage_owner));
        }
    }
}

impl UsageOwner {
    /// The usage that one session's copy of a message adds. The message itself and its payload of
    /// `len` bytes are counted only once for all copies with the same usage owner, which is when
    /// `is_only_copy` is set.
    fn usage_of_copy(self, len: u32, is_only_copy: bool) -> Usage {
        let (memory, payloads) = if self.refuses_when_full {
            (
                UsageKind::UndroppableBacklogMemory,
                UsageKind::UndroppableBacklogPayloads,
            )
        } else {
            (
                UsageKind::DroppableBacklogMemory,
                UsageKind::DroppableBacklogPayloads,
            )
        };

        let mut usage = Usage::default();
        usage[memory] = BACKLOG_SLOT_MEMORY_BYTES;
        if is_only_copy {
            usage[memory] += MESSAGE_MEMORY_BYTES + CHARGE_ENTRY_MEMORY_BYTES;
            usage[payloads] = len.into();
        }
        usage
    }
}

impl UsageCounters {
    /// Whether the user or the whole store has reached the limit for this kind of memory, so that
    /// the user must add nothing to it.
    pub(super) fn is_memory_limit_reached(
        &self,
        user: u64,
        kind: UsageKind,
        limits: &Limits,
    ) -> bool {
        self.total[kind] >= limits.memory || self.bytes_used_by(user, kind) >= limits.user_memory
    }

    /// How many bytes of one kind a user uses.
    pub(super) fn bytes_used_by(&self, user: u64, kind: UsageKind) -> u64 {
        self.by_user.get(&user).map_or(0, |usage| usage[kind])
    }

    pub(super) fn add(&mut self, user: u64, usage: Usage) {
        self.update_counters(user, usage, |sum, amount| sum + amount);
    }

    pub(super) fn remove(&mut self, user: u64, usage: Usage) {
        self.update_counters(user, usage, |sum, amount| sum - amount);
    }

    /// Adds `usage` to the user's counters and to the totals, or subtracts it, as `combine` does.
    fn update_counters(&mut self, user: u64, usage: Usage, combine: fn(u64, u64) -> u64) {
        let user_usage = self.by_user.entry(user).or_default();
        for Usage(sums) in [&mut *user_usage, &mut self.total] {
            for (sum, amount) in sums.iter_mut().zip(usage.0) {
                *sum = combine(*sum, amount);
            }
        }
        if *user_usage == Usage::default() {
            self.by_user.remove(&user);
        }
    }
}

impl Store {
    /// Whether the user or the whole store has reached the limit for this kind of memory.
    pub(super) fn is_memory_limit_reached(&self, user: u64, kind: UsageKind) -> bool {
        self.usage_counters
            .is_memory_limit_reached(user, kind, &self.limits)
    }
}

impl StoreMachine {
    /// The usage of all users together, with that of the backlogs' messages.
    pub(super) fn total_usage(&self) -> Usage {
        let Usage(of_store) = self.store.usage_counters.total;
        let Usage(of_backlogs) = self.messages.backlog_charges.usage_counters.total;
        Usage(std::array::from_fn(|account| {
            of_store[account] + of_backlogs[account]
        }))
    }
}
