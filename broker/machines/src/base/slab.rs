//! Stores values under small numbers (slots) that stay the same while the value exists.
//!
//! This wraps the `slab` crate for two reasons: slots have 32 bits, because each unacked message
//! stores two of them, and the memory is freed when the last value is removed.
//!
//! A slot is reused after its value was removed. So slots must never leave the process, or
//! influence anything that is visible outside the machine: they can differ between replicas.

use std::ops::{Index, IndexMut};

/// A collection of values by slot. Indexing panics if the slot is vacant.
#[derive(Clone, Debug)]
pub(crate) struct Slab<T> {
    values: slab::Slab<T>,
    /// One more than the highest slot that was used since the slab was last empty.
    end: usize,
}

impl<T> Slab<T> {
    pub(crate) const fn new() -> Self {
        Self {
            values: slab::Slab::new(),
            end: 0,
        }
    }

    /// Adds a value and returns its slot. As long as nothing is removed, the slots are 0, 1, 2 and
    /// so on; restoring a snapshot relies on that.
    pub(crate) fn insert(&mut self, value: T) -> u32 {
        let slot = self.values.insert(value);
        self.end = self.end.max(slot + 1);
        u32::try_from(slot).expect("what one queue has in memory can be counted in 32 bits")
    }

    /// Removes and returns a value. Panics if the slot is vacant.
    pub(crate) fn remove(&mut self, slot: u32) -> T {
        let value = self.values.remove(slot as usize);
        if self.values.is_empty() {
            *self = Self::new();
        }
        value
    }

    pub(crate) fn len(&self) -> usize {
        self.values.len()
    }

    /// An upper bound for the slots: all are below this number.
    pub(crate) fn end(&self) -> usize {
        self.end
    }

    pub(crate) fn get(&self, slot: u32) -> Option<&T> {
        self.values.get(slot as usize)
    }

    pub(crate) fn get_mut(&mut self, slot: u32) -> Option<&mut T> {
        self.values.get_mut(slot as usize)
    }

    /// All values with their slots, ascending by slot.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &T)> {
        self.values.iter().map(|(slot, value)| (slot as u32, value))
    }

    /// All values, ascending by slot.
    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.values.iter_mut().map(|(_, value)| value)
    }
}

impl<T> Index<u32> for Slab<T> {
    type Output = T;

    fn index(&self, slot: u32) -> &T {
        &self.values[slot as usize]
    }
}

impl<T> IndexMut<u32> for Slab<T> {
    fn index_mut(&mut self, slot: u32) -> &mut T {
        &mut self.values[slot as usize]
    }
}
