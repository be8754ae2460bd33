//! The filters of an inbox or a protocol's store: the binding keys that its sessions subscribe to.
//!
//! An inbox's few bindings may be wider than its subscriptions, and a store has no bindings.
//! Routing goes by the filters, so every node knows whether anybody wants a message. Unlike a
//! binding, a filter takes little more than its text, and many change at once.

use std::ops::Bound;

use imbl::OrdSet;
use serde::{Deserialize, Serialize};
use warren_model::exchange::Work;
use warren_model::exchange::patterns::{self, SEARCH_STEPS};
use warren_model::name::{ExchangeName, RoutingKey};
use warren_proto::GroupId;

/// A search gives up after this many prefixes, and the queue gets the message. No key of eight
/// words needs so many.
const PREFIXES_MAX: usize = 1 << 10;

/// Adds filters to an inbox or a store, and removes others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeFilters {
    pub group: GroupId,
    /// The queue numbers its changes. One that arrives after a later one is ignored.
    pub number: u64,
    /// For a store: the exchange whose messages the filters are for.
    pub exchange: Option<ExchangeName>,
    pub added: Vec<RoutingKey>,
    pub removed: Vec<RoutingKey>,
}

impl ChangeFilters {
    /// The most keys of a change. So many fit into a snapshot's chunk, even if JSON escapes each of
    /// their bytes.
    pub const KEYS_MAX: usize = 512;
}

/// What the changes of one queue have left.
#[derive(Clone, Default)]
pub struct Filters {
    /// That of the latest change.
    pub number: u64,
    pub(super) exchange: Option<ExchangeName>,
    pub keys: OrdSet<RoutingKey>,
}

impl Filters {
    pub(super) fn apply(&mut self, change: ChangeFilters) {
        if change.number >= self.number {
            self.number = change.number;
            self.exchange = change.exchange;
            self.keys.extend(change.added);
            change
                .removed
                .iter()
                .for_each(|key| drop(self.keys.remove(key)));
        }
    }

    /// The changes that restore these filters. There is at least one, for the number.
    pub(super) fn to_changes(&self, group: GroupId) -> impl Iterator<Item = ChangeFilters> {
        let mut keys = self.keys.iter().cloned();
        (0..=self.keys.len() / ChangeFilters::KEYS_MAX).map(move |_| {
            let added = keys.by_ref().take(ChangeFilters::KEYS_MAX).collect();
            ChangeFilters {
                group,
                number: self.number,
                exchange: self.exchange.clone(),
                added,
                removed: Vec::new(),
            }
        })
    }

    /// Whether the routing key matches a filter.
    pub(super) fn matches(&self, key: &str, work: &Work) -> bool {
        let mut prefixes = 0;
        let is_found = self.search(&mut String::new(), (key, Some(key)), &mut prefixes);
        work.take(SEARCH_STEPS * prefixes);
        is_found
    }

    /// Searches the sorted filters as a trie. `prefix` is empty or ends with a dot; `rest` has the
    /// key's remaining words.
    fn search(
        &self,
        prefix: &mut String,
        (key, rest): (&str, Option<&str>),
        prefixes: &mut usize,
    ) -> bool {
        *prefixes += 1;
        let following = self
            .keys
            .range::<_, str>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        let mut below = following.take_while(|filter| filter.starts_with(prefix.as_str()));
        let Some(first) = below.next() else {
            return false;
        };
        if *prefixes > PREFIXES_MAX || patterns::matches(first, key) {
            return true;
        } else if below.next().is_none() {
            return false;
        }
        let len = prefix.len();
        let (word, rest) = rest.map(patterns::first_word).unzip();
        let literal = word.filter(|word| !matches!(*word, "*" | "#"));
        [Some("#"), literal, word.map(|_| "*")]
            .into_iter()
            .flatten()
            .any(|wanted| {
                prefix.replace_range(len.., wanted);
                let is_match =
                    (wanted == "#" || rest == Some(None)) && self.keys.contains(prefix.as_str());
                prefix.push('.');
                is_match || (wanted != "#" && self.search(prefix, (key, rest.flatten()), prefixes))
            })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_late_change_is_ignored_also_after_a_restore() {
        let add = ChangeFilters {
            number: 1,
            added: vec!["a".into()],
            ..ChangeFilters::default()
        };
        let mut filters = Filters::default();
        let mut restored = Filters::default();
        filters.apply(add.clone());
        filters.apply(ChangeFilters {
            number: 2,
            removed: add.added.clone(),
            ..ChangeFilters::default()
        });
        filters
            .to_changes(0)
            .chain([add])
            .for_each(|change| restored.apply(change));
        assert!(!restored.matches("a", &Work::default()));
    }

    #[test]
    fn a_large_set_finds_each_filter_that_is_left() {
        let keys = |step| {
            (0..10_000)
                .step_by(step)
                .map(|number| format!("d.{number}.*").into())
                .collect()
        };
        let mut filters = Filters::default();
        let mut restored = Filters::default();
        filters.apply(ChangeFilters {
            added: keys(1),
            removed: keys(3),
            ..ChangeFilters::default()
        });
        filters
            .to_changes(0)
            .for_each(|change| restored.apply(change));
        for number in 0..10_000 {
            let found = [&filters, &restored]
                .map(|set| set.matches(&format!("d.{number}.x"), &Work::default()));
            assert_eq!(found, [number % 3 > 0; 2], "{number}");
        }
    }

    proptest! {
        #[test]
        fn the_search_agrees_with_comparing_each_filter(
            keys in prop::collection::vec("((a|ab|[*]|)[.]){1,3}(a|ab|[*]|#|)", 0..20),
            key in "((a|ab|[*]|#|)[.]){0,3}(a|ab|[*]|#|)",
        ) {
            let expected = keys.iter().any(|filter| patterns::matches(filter, &key));
            let filters = Filters { keys: keys.into_iter().map(RoutingKey::from).collect(), ..Filters::default() };
            prop_assert_eq!(filters.matches(&key, &Work::default()), expected);
        }
    }
}
