//! The filters of an inbox or a protocol's store: the topic patterns that its sessions subscribe
//! to.
//!
//! An *inbox* is the transient queue through which one node's clean MQTT sessions get their
//! messages. A *store* is the hidden queue in which a protocol keeps a vhost's state, such as
//! persistent MQTT sessions.
//!
//! An inbox's few bindings may be wider than its subscriptions, and a store has no bindings.
//! Routing goes by the filters, so every node knows whether anybody wants a message. Unlike a
//! binding, a filter takes little more than its text, and many change at once.

use std::ops::Bound;

use imbl::OrdSet;
use serde::{Deserialize, Serialize};
use warren_model::exchange::RoutingCost;
use warren_model::exchange::patterns::{self, STEPS_PER_MAP_SEARCH};
use warren_model::name::{ExchangeName, RoutingKey};
use warren_proto::GroupId;

/// A search for a matching filter gives up after visiting this many prefixes, and the queue then
/// gets the message as if a filter had matched. No routing key of up to eight words needs so many.
const VISITED_PREFIXES_MAX: usize = 1 << 10;

/// Adds filters to an inbox or a store, and removes others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeFilters {
    /// The group of the inbox or store.
    pub group: GroupId,
    /// The change's sequence number, which the queue assigns. A change that arrives after a later
    /// one is ignored.
    pub number: u64,
    /// For a store: the exchange whose messages the filters are for.
    pub exchange: Option<ExchangeName>,
    /// The filters to add.
    pub added: Vec<RoutingKey>,
    /// The filters to remove, after the additions.
    pub removed: Vec<RoutingKey>,
}

impl ChangeFilters {
    /// The maximum number of keys in one change. They fit into a snapshot's chunk even if JSON
    /// escapes each of their bytes.
    pub const FILTER_COUNT_MAX: usize = 512;
}

/// The current filters of one inbox or store.
#[derive(Clone, Default)]
pub struct TopicFilters {
    /// The sequence number of the latest change that was applied.
    pub last_change_number: u64,
    /// For a store: the exchange whose messages the filters are for.
    pub(super) exchange: Option<ExchangeName>,
    /// The filters, which are topic patterns.
    pub patterns: OrdSet<RoutingKey>,
}

impl TopicFilters {
    /// Applies a change, unless a later one was applied already.
    pub(super) fn apply(&mut self, change: ChangeFilters) {
        if change.number < self.last_change_number {
            return;
        }

        self.last_change_number = change.number;
        self.exchange = change.exchange;
        self.patterns.extend(change.added);
        for key in &change.removed {
            self.patterns.remove(key);
        }
    }

    /// The changes that recreate these filters, for a snapshot. Even without any filter there is
    /// one change, which carries the sequence number.
    pub(super) fn to_changes(&self, group: GroupId) -> impl Iterator<Item = ChangeFilters> {
        let change_count = self.patterns.len() / ChangeFilters::FILTER_COUNT_MAX + 1;
        let mut keys = self.patterns.iter().cloned();
        (0..change_count).map(move |_| ChangeFilters {
            group,
            number: self.last_change_number,
            exchange: self.exchange.clone(),
            added: keys
                .by_ref()
                .take(ChangeFilters::FILTER_COUNT_MAX)
                .collect(),
            removed: Vec::new(),
        })
    }

    /// Whether the routing key matches a filter. Charges the cost of the search to `work`.
    pub(super) fn matches(&self, routing_key: &str, work: &RoutingCost) -> bool {
        let mut search = FilterSearch {
            filters: &self.patterns,
            routing_key,
            prefix: String::new(),
            prefixes_visited: 0,
        };
        let is_found = search.has_match_below_prefix(Some(routing_key));
        work.charge_steps(STEPS_PER_MAP_SEARCH * search.prefixes_visited);
        is_found
    }
}

/// A depth-first search for a filter that matches a routing key. It walks the sorted filters as if
/// they were a trie of words.
struct FilterSearch<'a> {
    filters: &'a OrdSet<RoutingKey>,
    routing_key: &'a str,
    /// The trie node that is being visited: empty, or words that each end with a dot.
    prefix: String,
    prefixes_visited: usize,
}

impl FilterSearch<'_> {
    /// Whether a filter that begins with the current prefix matches. `unmatched` has the words of
    /// the routing key that the prefix has not matched; `None` if there are no more.
    fn has_match_below_prefix(&mut self, unmatched: Option<&str>) -> bool {
        self.prefixes_visited += 1;

        let prefix = self.prefix.as_str();
        let mut candidates = self
            .filters
            .range::<_, str>((Bound::Included(prefix), Bound::Unbounded))
            .take_while(|filter| filter.starts_with(prefix));
        let Some(first) = candidates.next() else {
            return false;
        };
        if self.prefixes_visited > VISITED_PREFIXES_MAX
            || patterns::matches(first, self.routing_key)
        {
            return true;
        }
        let has_other_candidates = candidates.next().is_some();
        if !has_other_candidates {
            return false;
        }

        // A filter that ends with `#` here matches whatever is left of the key.
        let prefix_len = self.prefix.len();
        self.prefix.push('#');
        if self.filters.contains(self.prefix.as_str()) {
            return true;
        }

        let Some(unmatched) = unmatched else {
            return false;
        };
        let (word, later_words) = patterns::split_first_word(unmatched);
        let is_literal = !matches!(word, "*" | "#");
        if is_literal && self.has_match_with_word(prefix_len, word, later_words) {
            return true;
        }
        self.has_match_with_word(prefix_len, "*", later_words)
    }

    /// Whether the routing key matches a filter that begins with the first `prefix_len` bytes of
    /// the current prefix, followed by `word`. `later_words` are the routing key's words after the
    /// one that `word` matches.
    fn has_match_with_word(
        &mut self,
        prefix_len: usize,
        word: &str,
        later_words: Option<&str>,
    ) -> bool {
        self.prefix.replace_range(prefix_len.., word);
        if later_words.is_none() && self.filters.contains(self.prefix.as_str()) {
            return true;
        }

        self.prefix.push('.');
        self.has_match_below_prefix(later_words)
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
        let mut filters = TopicFilters::default();
        let mut restored = TopicFilters::default();
        filters.apply(add.clone());
        filters.apply(ChangeFilters {
            number: 2,
            removed: add.added.clone(),
            ..ChangeFilters::default()
        });
        for change in filters.to_changes(GroupId::NONE).chain([add]) {
            restored.apply(change);
        }
        assert!(!restored.matches("a", &RoutingCost::default()));
    }

    #[test]
    fn a_large_set_finds_each_filter_that_is_left() {
        let keys = |step| {
            (0..10_000)
                .step_by(step)
                .map(|number| format!("d.{number}.*").into())
                .collect()
        };
        let mut filters = TopicFilters::default();
        let mut restored = TopicFilters::default();
        filters.apply(ChangeFilters {
            added: keys(1),
            removed: keys(3),
            ..ChangeFilters::default()
        });
        for change in filters.to_changes(GroupId::NONE) {
            restored.apply(change);
        }
        for number in 0..10_000 {
            let found = [&filters, &restored]
                .map(|set| set.matches(&format!("d.{number}.x"), &RoutingCost::default()));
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
            let filters = TopicFilters { patterns: keys.into_iter().map(RoutingKey::from).collect(), ..TopicFilters::default() };
            prop_assert_eq!(filters.matches(&key, &RoutingCost::default()), expected);
        }
    }
}
