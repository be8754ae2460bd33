//! A map from numbers to small records, for numbers that are added and removed in consecutive
//! ranges.
//!
//! It stores blocks of 32 consecutive numbers. A range therefore costs one tree search per block
//! and not one per number, and a single record that stays for long occupies only one block. A clone
//! shares the blocks until they change.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::mem::size_of;
use std::sync::Arc;

use crate::base::BTREE_ENTRY_OVERHEAD_BYTES;

/// The number of records in a block: one for each bit of [`Block::occupied_bits`].
const RECORDS_PER_BLOCK: u64 = 32;

/// A map from numbers to small records, stored in blocks of consecutive numbers. `Number` is
/// the type of the numbers; inside the map they are plain `u64`s.
#[derive(Clone, Debug, Default)]
pub(crate) struct BlockMap<Number, T> {
    /// The blocks, keyed by record number / 32. No block is empty.
    blocks: BTreeMap<u64, Arc<Block<T>>>,
    len: usize,
    number: PhantomData<Number>,
}

#[derive(Clone, Debug)]
struct Block<T> {
    /// Bit `n` is set if `slots[n]` holds a record.
    occupied_bits: u32,
    slots: [T; RECORDS_PER_BLOCK as usize],
}

impl<T: Copy + Default> Block<T> {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            occupied_bits: 0,
            slots: [T::default(); RECORDS_PER_BLOCK as usize],
        })
    }
}

/// The positions of the set bits of `bits`, ascending.
fn set_bit_positions(mut bits: u32) -> impl Iterator<Item = u32> {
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
fn record_number(key: u64, slot: u32) -> u64 {
    key * RECORDS_PER_BLOCK + u64::from(slot)
}

/// Splits a record's number into the key of its block and its slot in that block.
fn block_key_and_slot(number: u64) -> (u64, u32) {
    (
        number / RECORDS_PER_BLOCK,
        (number % RECORDS_PER_BLOCK) as u32,
    )
}

impl<Number: From<u64> + Into<u64>, T: Copy + Default> BlockMap<Number, T> {
    pub(crate) const fn new() -> Self {
        Self {
            blocks: BTreeMap::new(),
            len: 0,
            number: PhantomData,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The numbers that have records, in ascending ranges that may touch.
    pub(crate) fn occupied_ranges(&self) -> impl Iterator<Item = std::ops::Range<u64>> {
        self.blocks.iter().flat_map(|(&key, block)| {
            // The first and the last bit of each run of set bits.
            let firsts = block.occupied_bits & !(block.occupied_bits << 1);
            let lasts = block.occupied_bits & !(block.occupied_bits >> 1);
            set_bit_positions(firsts)
                .zip(set_bit_positions(lasts))
                .map(move |(first, last)| {
                    record_number(key, first)..record_number(key, last).saturating_add(1)
                })
        })
    }

    /// Adds a record, or replaces the one with the same number.
    pub(crate) fn insert(&mut self, number: Number, value: T) {
        let (key, slot) = block_key_and_slot(number.into());
        let block = Arc::make_mut(self.blocks.entry(key).or_insert_with(Block::new));
        if block.occupied_bits & (1 << slot) == 0 {
            self.len += 1;
        }
        block.occupied_bits |= 1 << slot;
        block.slots[slot as usize] = value;
    }

    pub(crate) fn get(&self, number: Number) -> Option<&T> {
        let (key, slot) = block_key_and_slot(number.into());
        let block = self.blocks.get(&key)?;
        (block.occupied_bits & (1 << slot) != 0).then(|| &block.slots[slot as usize])
    }

    pub(crate) fn get_mut(&mut self, number: Number) -> Option<&mut T> {
        let (key, slot) = block_key_and_slot(number.into());
        let block = Arc::make_mut(self.blocks.get_mut(&key)?);
        (block.occupied_bits & (1 << slot) != 0).then(|| &mut block.slots[slot as usize])
    }

    pub(crate) fn remove(&mut self, number: Number) -> Option<T> {
        let (key, slot) = block_key_and_slot(number.into());
        let block = Arc::make_mut(self.blocks.get_mut(&key)?);
        if block.occupied_bits & (1 << slot) == 0 {
            return None;
        }
        let value = block.slots[slot as usize];
        block.occupied_bits &= !(1 << slot);
        self.len -= 1;
        if block.occupied_bits == 0 {
            self.blocks.remove(&key);
        }
        Some(value)
    }

    /// Removes and returns the record with the lowest number.
    pub(crate) fn pop_first(&mut self) -> Option<(Number, T)> {
        let mut block = self.blocks.first_entry()?;
        let slot = block.get().occupied_bits.trailing_zeros();
        let number = record_number(*block.key(), slot);
        let value = block.get().slots[slot as usize];
        Arc::make_mut(block.get_mut()).occupied_bits &= !(1 << slot);
        self.len -= 1;
        if block.get().occupied_bits == 0 {
            block.remove();
        }
        Some((number.into(), value))
    }

    /// Removes the records in `first..=last` for which `should_remove` returns true, and passes
    /// them to `on_removed` in ascending order. Numbers without a record cost nothing.
    pub(crate) fn remove_matching(
        &mut self,
        first: Number,
        last: Number,
        should_remove: impl Fn(&T) -> bool,
        mut on_removed: impl FnMut(Number, T),
    ) {
        let first: u64 = first.into();
        let last: u64 = last.into();
        if first > last {
            return;
        }
        let (first_key, first_slot) = block_key_and_slot(first);
        let (last_key, last_slot) = block_key_and_slot(last);
        let mut next = first_key;
        while next <= last_key {
            let Some((&key, block)) = self.blocks.range_mut(next..=last_key).next() else {
                return;
            };
            let block = Arc::make_mut(block);

            // Mask the slots outside the range.
            let mut inside = block.occupied_bits;
            if key == first_key {
                inside &= u32::MAX << first_slot;
            }
            if key == last_key {
                inside &= u32::MAX >> (31 - last_slot);
            }
            for slot in set_bit_positions(inside) {
                let value = block.slots[slot as usize];
                if should_remove(&value) {
                    block.occupied_bits &= !(1 << slot);
                    self.len -= 1;
                    on_removed(record_number(key, slot).into(), value);
                }
            }
            if block.occupied_bits == 0 {
                self.blocks.remove(&key);
            }
            next = key + 1;
        }
    }

    /// Approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.blocks.len() * (size_of::<Block<T>>() + BTREE_ENTRY_OVERHEAD_BYTES)
    }

    /// All records with their numbers, ascending by number.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Number, &T)> {
        self.iter_from(Number::from(0))
    }

    /// The records with their numbers, ascending from the number `first` on.
    pub(crate) fn iter_from(&self, first: Number) -> impl Iterator<Item = (Number, &T)> {
        let first: u64 = first.into();
        let blocks = self.blocks.range(first / RECORDS_PER_BLOCK..);
        let records = blocks.flat_map(|(&key, block)| {
            set_bit_positions(block.occupied_bits)
                .map(move |slot| (record_number(key, slot), &block.slots[slot as usize]))
        });
        records
            .skip_while(move |(number, _)| *number < first)
            .map(|(number, value)| (number.into(), value))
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
                        block_map.remove_matching(number, last, |value| value % 3 != 0, |number, value| taken.push((number, value)));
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
