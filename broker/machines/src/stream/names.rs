//! Numbers that a stream keeps by name: its producers' highest publishing ids, and its readers'
//! stored offsets.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use crate::base::TREE_ENTRY;
use crate::base::snapshot::{Error, NUMBER_MAX, Reader, Writer, ensure};

/// The memory of a name without its text.
const NAME_BYTES: usize = 72 + 2 * TREE_ENTRY;
/// There is always room for as many names as RabbitMQ keeps.
const FEW_NAMES: usize = 255;

/// A bounded map from names to numbers.
#[derive(Clone, Debug, Default)]
pub(super) struct Names {
    /// Each name's number, and its key in `by_age`.
    numbers: BTreeMap<Arc<str>, (u64, u64)>,
    /// The names, the least recently written first.
    by_age: BTreeMap<u64, Arc<str>>,
    text_bytes: usize,
    /// How many names were forgotten because of the bound.
    pub(super) dropped: u64,
}

impl Names {
    pub(super) fn get(&self, name: &str) -> Option<u64> {
        self.numbers.get(name).map(|(number, _)| *number)
    }

    /// Sets a name's number. A new name replaces the oldest if there would be more than `len_max`,
    /// or if they would take more than `bytes_max` of memory.
    pub(super) fn set(&mut self, name: &str, number: u64, (len_max, bytes_max): (usize, u64)) {
        let len = self.numbers.len();
        let age = self.by_age.last_key_value().map_or(0, |(last, _)| last + 1);
        let known = self
            .numbers
            .get(name)
            .and_then(|(_, age)| self.by_age.remove(age));
        self.text_bytes += if known.is_some() { 0 } else { name.len() };
        let name = known.unwrap_or_else(|| name.into());
        self.numbers.insert(Arc::clone(&name), (number, age));
        self.by_age.insert(age, name);
        let is_too_large =
            self.numbers.len() > len.max(FEW_NAMES) && self.memory() as u64 > bytes_max;
        if (self.numbers.len() > len_max || is_too_large)
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.numbers.remove(&oldest);
            self.text_bytes -= oldest.len();
            self.dropped += 1;
        }
    }

    /// All of them, the least recently written first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        self.by_age
            .values()
            .map(|name| (&**name, self.numbers[name].0))
    }

    /// Those after this name, in alphabetical order.
    pub(super) fn after(&self, name: Option<&str>) -> impl Iterator<Item = (String, u64)> {
        let later = self
            .numbers
            .range::<str, _>((name.map_or(Unbounded, Excluded), Unbounded));
        later.map(|(name, (number, _))| (name.to_string(), *number))
    }

    pub(super) fn memory(&self) -> usize {
        self.numbers.len() * NAME_BYTES + self.text_bytes
    }

    pub(super) fn write(&self, out: &mut Writer) {
        out.put(self.dropped);
        out.list(self.iter());
    }

    pub(super) fn read(input: &mut Reader<'_>) -> Result<Self, Error> {
        let mut names = Self {
            dropped: input.take()?,
            ..Self::default()
        };
        while let Some((name, number)) = input.item()? {
            names.set(name, number, (usize::MAX, u64::MAX));
        }
        ensure(names.dropped <= NUMBER_MAX, "names").map(|()| names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_name_replaces_the_oldest_at_either_bound() {
        for (bounds, len) in [
            ((300, u64::MAX), 300),
            ((usize::MAX, 400 * (NAME_BYTES as u64 + 5)), 400),
            ((1_000, 0), FEW_NAMES),
        ] {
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
