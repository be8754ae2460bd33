//! A map from numbers to small records, for numbers that are added and removed in consecutive
//! ranges.
//!
//! It stores blocks of 32 consecutive numbers. A range therefore costs one tree search per block
//! and not one per number, and a single record that stays for long occupies only one block. A clone
//! shares the blocks until they change.

use std::collections::BTreeMap;
use std::mem::size_of;
use std::sync::Arc;

use crate::base::TREE_ENTRY;

/// The number of records in a block: one for each bit of [`Block::present`].
const BLOCK_LEN: u64 = 32;

/// A map from numbers to small records, stored in blocks of consecutive numbers.
#[derive(Clone, Debug, Default)]
pub(crate) struct BlockMap<T> {
    /// The blocks, keyed by record number / 32. No block is empty.
    blocks: BTreeMap<u64, Arc<Block<T>>>,
    len: usize,
}

#[derive(Clone, Debug)]
struct Block<T> {
    /// Bit `n` is set if `slots[n]` holds a record.
    present: u32,
    slots: [T; BLOCK_LEN as usize],
}

impl<T: Copy + Default> Block<T> {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            present: 0,
            slots: [T::default(); BLOCK_LEN as usize],
        })
    }
}

/// The positions of the set bits of `bits`, ascending.
fn ones(mut bits: u32) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        if bits == 0 {
            return None;
        }
        let lowest = bits.trailing_zeros();
        // Clear the lowest set bit.
        bits &= bits - 1;
        Some(lowest)
    })
}

/// The number of the record in this slot of the block with this key.
fn join(key: u64, slot: u32) -> u64 {
    key * BLOCK_LEN + u64::from(slot)
}

/// Splits a record's number into the key of its block and its slot in that block.
fn split(number: u64) -> (u64, u32) {
    (number / BLOCK_LEN, (number % BLOCK_LEN) as u32)
}

impl<T: Copy + Default> BlockMap<T> {
    pub(crate) const fn new() -> Self {
        Self {
            blocks: BTreeMap::new(),
            len: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The numbers that have records, in ascending ranges that may touch.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = std::ops::Range<u64>> {
        self.blocks.iter().flat_map(|(&key, block)| {
            // The first and the last bit of each run of set bits.
            let firsts = block.present & !(block.present << 1);
            let lasts = block.present & !(block.present >> 1);
            ones(firsts)
                .zip(ones(lasts))
                .map(move |(first, last)| join(key, first)..join(key, last).saturating_add(1))
        })
    }

    /// Adds a record, or replaces the one with the same number.
    pub(crate) fn insert(&mut self, number: u64, value: T) {
        let (key, slot) = split(number);
        let block = Arc::make_mut(self.blocks.entry(key).or_insert_with(Block::new));
        if block.present & (1 << slot) == 0 {
            self.len += 1;
        }
        block.present |= 1 << slot;
        block.slots[slot as usize] = value;
    }

    pub(crate) fn get(&self, number: u64) -> Option<&T> {
        let (key, slot) = split(number);
        let block = self.blocks.get(&key)?;
        (block.present & (1 << slot) != 0).then(|| &block.slots[slot as usize])
    }

    pub(crate) fn get_mut(&mut self, number: u64) -> Option<&mut T> {
        let (key, slot) = split(number);
        let block = Arc::make_mut(self.blocks.get_mut(&key)?);
        (block.present & (1 << slot) != 0).then(|| &mut block.slots[slot as usize])
    }

    pub(crate) fn remove(&mut self, number: u64) -> Option<T> {
        let (key, slot) = split(number);
        let block = Arc::make_mut(self.blocks.get_mut(&key)?);
        if block.present & (1 << slot) == 0 {
            return None;
        }
        let value = block.slots[slot as usize];
        block.present &= !(1 << slot);
        self.len -= 1;
        if block.present == 0 {
            self.blocks.remove(&key);
        }
        Some(value)
    }

    /// Removes and returns the record with the lowest number.
    pub(crate) fn pop_first(&mut self) -> Option<(u64, T)> {
        let mut block = self.blocks.first_entry()?;
        let slot = block.get().present.trailing_zeros();
        let number = join(*block.key(), slot);
        let value = block.get().slots[slot as usize];
        Arc::make_mut(block.get_mut()).present &= !(1 << slot);
        self.len -= 1;
        if block.get().present == 0 {
            block.remove();
        }
        Some((number, value))
    }

    /// Removes the records in `first..=last` for which `wanted` returns true, and passes them to
    /// `on_removed` in ascending order. Numbers without a record cost nothing.
    pub(crate) fn extract(
        &mut self,
        first: u64,
        last: u64,
        wanted: impl Fn(&T) -> bool,
        mut on_removed: impl FnMut(u64, T),
    ) {
        if first > last {
            return;
        }
        let (first_key, first_slot) = split(first);
        let (last_key, last_slot) = split(last);
        let mut next = first_key;
        while next <= last_key {
            let Some((&key, block)) = self.blocks.range_mut(next..=last_key).next() else {
                return;
            };
            let block = Arc::make_mut(block);

            // Mask the slots outside the range.
            let mut inside = block.present;
            if key == first_key {
                inside &= u32::MAX << first_slot;
            }
            if key == last_key {
                inside &= u32::MAX >> (31 - last_slot);
            }
            for slot in ones(inside) {
                let value = block.slots[slot as usize];
                if wanted(&value) {
                    block.present &= !(1 << slot);
                    self.len -= 1;
                    on_removed(join(key, slot), value);
                }
            }
            if block.present == 0 {
                self.blocks.remove(&key);
            }
            next = key + 1;
        }
    }

    /// Approximate memory use in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.blocks.len() * (size_of::<Block<T>>() + TREE_ENTRY)
    }

    /// All records with their numbers, ascending by number.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.iter_from(0)
    }

    /// The records with their numbers, ascending from the number `first` on.
    pub(crate) fn iter_from(&self, first: u64) -> impl Iterator<Item = (u64, &T)> {
        let blocks = self.blocks.range(first / BLOCK_LEN..);
        let records = blocks.flat_map(|(&key, block)| {
            ones(block.present).map(move |slot| (join(key, slot), &block.slots[slot as usize]))
        });
        records.skip_while(move |(number, _)| *number < first)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::BlockMap;

    proptest! {
        #[test]
        fn a_block_map_behaves_like_a_btree_map(
            operations in proptest::collection::vec((0..4u8, prop_oneof![0..200u64, Just(u64::MAX)], 0..90u64), 1..200)
        ) {
            let mut block_map = BlockMap::new();
            let mut map = BTreeMap::new();
            for (operation, number, other) in operations {
                match operation {
                    0 | 1 => {
                        block_map.insert(number, other);
                        map.insert(number, other);
                    }
                    2 => {
                        let last = number.saturating_add(other);
                        let mut taken = Vec::new();
                        block_map.extract(number, last, |value| value % 3 != 0, |number, value| taken.push((number, value)));
                        let expected: Vec<_> =
                            map.range(number..=last).filter(|(_, value)| *value % 3 != 0).map(|(n, v)| (*n, *v)).collect();
                        map.retain(|n, v| !(number..=last).contains(n) || *v % 3 == 0);
                        prop_assert_eq!(taken, expected);
                    }
                    _ if other % 2 == 0 => prop_assert_eq!(block_map.pop_first(), map.pop_first()),
                    _ => prop_assert_eq!(block_map.remove(number), map.remove(&number)),
                }
                prop_assert_eq!(block_map.get(number), map.get(&number));
                prop_assert_eq!(block_map.len(), map.len());
                prop_assert!(block_map.iter().map(|(n, v)| (n, *v)).eq(map.iter().map(|(n, v)| (*n, *v))));
            }
        }
    }
}
