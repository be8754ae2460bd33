//! Numbers that a stream keeps by name: its producers' highest publishing ids, and its readers'
//! stored offsets.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use crate::base::BTREE_ENTRY_OVERHEAD_BYTES;
use crate::base::snapshot::{COUNTER_VALUE_MAX, Error, Reader, Writer, ensure_valid};

/// The memory that a name takes in addition to its text, in bytes.
const OVERHEAD_BYTES_PER_NAME: usize = 72 + 2 * BTREE_ENTRY_OVERHEAD_BYTES;
/// The number of names that a map may always keep, whatever its memory limit. RabbitMQ keeps as
/// many.
const GUARANTEED_NAME_COUNT: usize = 255;

/// The size limits of a [`NumbersByName`] map.
#[derive(Clone, Copy, Debug)]
pub(super) struct NameLimits {
    /// The highest number of names.
    pub(super) len_max: usize,
    /// The most memory for the names, in bytes.
    pub(super) bytes_max: u64,
}

/// A bounded map from names to numbers. When it is full, it evicts the name that was written
/// longest ago.
#[derive(Clone, Debug, Default)]
pub(super) struct NumbersByName {
    by_name: BTreeMap<Arc<str>, NameRecord>,
    /// The names by [`NameRecord::write_order`], so the least recently written one is first.
    by_write_order: BTreeMap<u64, Arc<str>>,
    /// The total length of the names, in bytes.
    name_bytes: usize,
    /// How many names were evicted because of the limits.
    pub(super) evicted_count: u64,
}

/// What is stored under one name.
#[derive(Clone, Copy, Debug)]
struct NameRecord {
    /// The highest publishing id, or the stored offset.
    number: u64,
    /// Higher for names that were written later.
    write_order: u64,
}

impl NumbersByName {
    pub(super) fn get(&self, name: &str) -> Option<u64> {
        self.by_name.get(name).map(|record| record.number)
    }

    /// Sets a name's number. Evicts the least recently written name if the map then has too many
    /// names, or if the name is new and the map takes too much memory.
    pub(super) fn set(&mut self, name: &str, number: u64, limits: NameLimits) {
        let len_before = self.by_name.len();
        let last_write = self.by_write_order.last_key_value();
        let write_order = last_write.map_or(0, |(last, _)| last + 1);

        let name = match self.by_name.get(name) {
            Some(old) => self
                .by_write_order
                .remove(&old.write_order)
                .expect("both maps hold the same names"),
            None => {
                self.name_bytes += name.len();
                name.into()
            }
        };
        self.by_name.insert(
            Arc::clone(&name),
            NameRecord {
                number,
                write_order,
            },
        );
        self.by_write_order.insert(write_order, name);

        let len = self.by_name.len();
        let is_too_large = len > len_before.max(GUARANTEED_NAME_COUNT)
            && self.memory_bytes() as u64 > limits.bytes_max;
        if len > limits.len_max || is_too_large {
            self.evict_oldest_name();
        }
    }

    /// Removes the name that was written longest ago, and counts it as evicted.
    fn evict_oldest_name(&mut self) {
        if let Some((_, oldest)) = self.by_write_order.pop_first() {
            self.by_name.remove(&oldest);
            self.name_bytes -= oldest.len();
            self.evicted_count += 1;
        }
    }

    /// All names with their numbers, the least recently written first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        let names = self.by_write_order.values();
        names.map(|name| (&**name, self.by_name[name].number))
    }

    /// The names after `name` with their numbers, in alphabetical order. `None` starts at the
    /// first.
    pub(super) fn iter_after_name(
        &self,
        name: Option<&str>,
    ) -> impl Iterator<Item = (String, u64)> {
        let start = name.map_or(Unbounded, Excluded);
        let later = self.by_name.range::<str, _>((start, Unbounded));
        later.map(|(name, record)| (name.to_string(), record.number))
    }

    /// Approximate memory use in bytes. The same on every platform, because a limit depends on it.
    pub(super) fn memory_bytes(&self) -> usize {
        self.by_name.len() * OVERHEAD_BYTES_PER_NAME + self.name_bytes
    }

    /// Writes the map to a snapshot.
    pub(super) fn write_snapshot(&self, out: &mut Writer) {
        out.put(self.evicted_count);
        out.put_list(self.iter());
    }

    /// Reads what [`NumbersByName::write_snapshot`] has written.
    pub(super) fn read_snapshot(input: &mut Reader<'_>) -> Result<Self, Error> {
        let unlimited = NameLimits {
            len_max: usize::MAX,
            bytes_max: u64::MAX,
        };
        let mut names = Self {
            evicted_count: input.take()?,
            ..Self::default()
        };
        while let Some((name, number)) = input.take_list_item()? {
            names.set(name, number, unlimited);
        }
        ensure_valid(names.evicted_count <= COUNTER_VALUE_MAX, "names")?;
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_name_replaces_the_oldest_at_either_bound() {
        for ((len_max, bytes_max), len) in [
            ((300, u64::MAX), 300),
            (
                (usize::MAX, 400 * (OVERHEAD_BYTES_PER_NAME as u64 + 5)),
                400,
            ),
            ((1_000, 0), GUARANTEED_NAME_COUNT),
        ] {
            let bounds = NameLimits { len_max, bytes_max };
            let mut names = NumbersByName::default();
            for number in 10_000..50_000 {
                names.set(&number.to_string(), number, bounds);
                names.set("often", number, bounds);
            }
            assert_eq!(
                (names.iter().count(), names.evicted_count as usize),
                (len, 40_001 - len)
            );
            assert_eq!(
                ["10000", "49999", "often"].map(|name| names.get(name)),
                [None, Some(49_999), Some(49_999)]
            );
        }
    }
}
