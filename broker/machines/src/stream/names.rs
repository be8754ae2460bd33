//! Numbers that a stream keeps by name: its producers' highest publishing ids, and its readers'
//! stored offsets.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use crate::base::TREE_ENTRY;
use crate::base::snapshot::{Error, NUMBER_MAX, Reader, Writer, ensure};

/// The memory that a name takes in addition to its text, in bytes.
const NAME_BYTES: usize = 72 + 2 * TREE_ENTRY;
/// The memory limit always leaves room for this many names, which is as many as RabbitMQ keeps.
const FEW_NAMES: usize = 255;

/// The size limits of a [`Names`] map.
#[derive(Clone, Copy, Debug)]
pub(super) struct NameLimits {
    /// The highest number of names.
    pub(super) len_max: usize,
    /// The most memory for the names, in bytes.
    pub(super) bytes_max: u64,
}

/// A bounded map from names to numbers. When it is full, it forgets the name that was written
/// longest ago.
#[derive(Clone, Debug, Default)]
pub(super) struct Names {
    by_name: BTreeMap<Arc<str>, Record>,
    /// The names by [`Record::write_order`], so the least recently written one is first.
    by_write_order: BTreeMap<u64, Arc<str>>,
    /// The total length of the names, in bytes.
    text_bytes: usize,
    /// How many names were forgotten because of the limits.
    pub(super) dropped: u64,
}

/// What is stored under one name.
#[derive(Clone, Copy, Debug)]
struct Record {
    /// The highest publishing id, or the stored offset.
    number: u64,
    /// Higher for names that were written later.
    write_order: u64,
}

impl Names {
    pub(super) fn get(&self, name: &str) -> Option<u64> {
        self.by_name.get(name).map(|record| record.number)
    }

    /// Sets a name's number. Forgets the least recently written name if the map then has too many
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
                self.text_bytes += name.len();
                name.into()
            }
        };
        self.by_name.insert(
            Arc::clone(&name),
            Record {
                number,
                write_order,
            },
        );
        self.by_write_order.insert(write_order, name);

        let len = self.by_name.len();
        let is_too_large =
            len > len_before.max(FEW_NAMES) && self.memory() as u64 > limits.bytes_max;
        if len > limits.len_max || is_too_large {
            self.forget_oldest();
        }
    }

    /// Removes the name that was written longest ago, and counts it as dropped.
    fn forget_oldest(&mut self) {
        if let Some((_, oldest)) = self.by_write_order.pop_first() {
            self.by_name.remove(&oldest);
            self.text_bytes -= oldest.len();
            self.dropped += 1;
        }
    }

    /// All names with their numbers, the least recently written first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        let names = self.by_write_order.values();
        names.map(|name| (&**name, self.by_name[name].number))
    }

    /// The names after `name` with their numbers, in alphabetical order. `None` starts at the
    /// first.
    pub(super) fn after(&self, name: Option<&str>) -> impl Iterator<Item = (String, u64)> {
        let start = name.map_or(Unbounded, Excluded);
        let later = self.by_name.range::<str, _>((start, Unbounded));
        later.map(|(name, record)| (name.to_string(), record.number))
    }

    /// Approximate memory use in bytes. The same on every platform, because a limit depends on it.
    pub(super) fn memory(&self) -> usize {
        self.by_name.len() * NAME_BYTES + self.text_bytes
    }

    /// Writes the map to a snapshot.
    pub(super) fn write(&self, out: &mut Writer) {
        out.put(self.dropped);
        out.list(self.iter());
    }

    /// Reads what [`Names::write`] has written.
    pub(super) fn read(input: &mut Reader<'_>) -> Result<Self, Error> {
        let unlimited = NameLimits {
            len_max: usize::MAX,
            bytes_max: u64::MAX,
        };
        let mut names = Self {
            dropped: input.take()?,
            ..Self::default()
        };
        while let Some((name, number)) = input.item()? {
            names.set(name, number, unlimited);
        }
        ensure(names.dropped <= NUMBER_MAX, "names")?;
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
            ((usize::MAX, 400 * (NAME_BYTES as u64 + 5)), 400),
            ((1_000, 0), FEW_NAMES),
        ] {
            let bounds = NameLimits { len_max, bytes_max };
            let mut names = Names::default();
            for number in 10_000..50_000 {
                names.set(&number.to_string(), number, bounds);
                names.set("often", number, bounds);
            }
            assert_eq!(
                (names.iter().count(), names.dropped as usize),
                (len, 40_001 - len)
            );
            assert_eq!(
                ["10000", "49999", "often"].map(|name| names.get(name)),
                [None, Some(49_999), Some(49_999)]
            );
        }
    }
}
