//! Stores values under small numbers (slots) that stay the same while the value exists.
//!
//! This wraps the `slab` crate for two reasons: slots have 32 bits, because each unacked message
//! stores two of them, and the memory is freed when the last value is removed.
//!
//! A slot is reused after its value was removed. So slots must never leave the process, or
//! influence anything that is visible outside the machine: they can differ between replicas.

use std::fmt;
use std::marker::PhantomData;
use std::ops::{Index, IndexMut};

use serde::{Deserialize, Serialize};

/// The key of a [`Slab`]. Each slab has its own type of key, so that slots cannot be mixed up.
pub(crate) trait Slot: Copy {
    /// The slot with this number.
    fn new(number: u32) -> Self;

    /// The slot's number, as an index into a table by slot.
    fn index(self) -> usize;

    /// The slot that the value at this position in a snapshot has once it is restored.
    fn restored(position: u32) -> Self {
        Self::new(position)
    }
}

/// Defines a type of slot, which is stored and printed as the plain number.
macro_rules! slot_type {
    ($(#[$doc:meta])* $visibility:vis struct $name:ident;) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(transparent)]
        $visibility struct $name(u32);

        impl Slot for $name {
            #[inline]
            fn new(number: u32) -> Self {
                Self(number)
            }

            #[inline]
            fn index(self) -> usize {
                self.0 as usize
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }
    };
}

slot_type! {
    /// The slot of a session in one replica of a machine.
    pub struct SessionSlot;
}

slot_type! {
    /// The slot of a consumer in one replica of a machine. It is not the number that the consumer's
    /// session has given it.
    pub struct ConsumerSlot;
}

slot_type! {
    /// The slot of a message group in one replica of a queue.
    pub(crate) struct MessageGroupSlot;
}

impl ConsumerSlot {
    /// The highest slot, which no consumer has.
    pub(crate) const MAX: Self = Self(u32::MAX);
}

impl MessageGroupSlot {
    /// The lower bound of all slots.
    pub(crate) const MIN: Self = Self(0);
    /// The upper bound of all slots.
    pub(crate) const MAX: Self = Self(u32::MAX);
}

/// A collection of values by slot. Indexing panics if the slot is vacant.
#[derive(Clone, Debug)]
pub(crate) struct Slab<Key, T> {
    values: slab::Slab<T>,
    /// One more than the highest slot that was used since the slab was last empty.
    slot_upper_bound: usize,
    key: PhantomData<Key>,
}

impl<Key: Slot, T> Slab<Key, T> {
    pub(crate) const fn new() -> Self {
        Self {
            values: slab::Slab::new(),
            slot_upper_bound: 0,
            key: PhantomData,
        }
    }

    /// Adds a value and returns its slot. As long as nothing is removed, the slots are 0, 1, 2 and
    /// so on; restoring a snapshot relies on that.
    pub(crate) fn insert(&mut self, value: T) -> Key {
        let slot = self.values.insert(value);
        self.slot_upper_bound = self.slot_upper_bound.max(slot + 1);
        Key::new(
            u32::try_from(slot).expect("what one queue has in memory can be counted in 32 bits"),
        )
    }

    /// Removes and returns a value. Panics if the slot is vacant.
    pub(crate) fn remove(&mut self, slot: Key) -> T {
        let value = self.values.remove(slot.index());
        if self.values.is_empty() {
            *self = Self::new();
        }
        value
    }

    pub(crate) fn len(&self) -> usize {
        self.values.len()
    }

    /// An upper bound for the slots: all are below this number.
    pub(crate) fn slot_upper_bound(&self) -> usize {
        self.slot_upper_bound
    }

    pub(crate) fn get(&self, slot: Key) -> Option<&T> {
        self.values.get(slot.index())
    }

    pub(crate) fn get_mut(&mut self, slot: Key) -> Option<&mut T> {
        self.values.get_mut(slot.index())
    }

    /// All values with their slots, ascending by slot.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Key, &T)> {
        self.values
            .iter()
            .map(|(slot, value)| (Key::new(slot as u32), value))
    }

    /// All values, ascending by slot.
    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.values.iter_mut().map(|(_, value)| value)
    }
}

impl<Key: Slot, T> Index<Key> for Slab<Key, T> {
    type Output = T;

    fn index(&self, slot: Key) -> &T {
        &self.values[slot.index()]
    }
}

impl<Key: Slot, T> IndexMut<Key> for Slab<Key, T> {
    fn index_mut(&mut self, slot: Key) -> &mut T {
        &mut self.values[slot.index()]
    }
}
