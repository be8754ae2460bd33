//! Matches routing keys with the binding keys that MQTT topic filters become: `*` is one word, and
//! `#` as the last word is any number of words.
//!
//! A topic exchange's trie takes a kilobyte for each word, which is too much for the filters of
//! many devices. Here, a pattern takes only its text, as the key of a sorted map.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::name::RoutingKey;

/// With up to this many patterns, a routing key is compared with each in turn instead of searching
/// by prefix.
const LINEAR_SEARCH_PATTERNS_MAX: usize = 8;

/// The cost of a search among the patterns, in the steps of
/// [`RoutingCost`](crate::exchange::RoutingCost).
pub const STEPS_PER_MAP_SEARCH: usize = 4;
/// Comparing this many bytes of a pattern costs one step.
const BYTES_PER_STEP: usize = 16;

/// Whether the routing key matches the pattern.
#[inline]
pub fn matches(pattern: &str, key: &str) -> bool {
    let mut pattern_words = pattern.as_bytes().split(|byte| *byte == b'.');
    let mut key_words = key.as_bytes().split(|byte| *byte == b'.');
    loop {
        match (pattern_words.next(), key_words.next()) {
            (Some(b"#"), _) => return pattern_words.next().is_none(),
            (Some(expected), Some(word)) if expected == b"*" || expected == word => {}
            (None, None) => return true,
            _ => return false,
        }
    }
}

/// The words of a pattern before its first wildcard. Every matching key begins with them.
pub fn literal_prefix(pattern: &str) -> &str {
    // Each word is counted with the dot after it.
    let len: usize = pattern
        .split('.')
        .take_while(|word| !matches!(*word, "*" | "#"))
        .map(|word| word.len() + 1)
        .sum();
    &pattern[..len.saturating_sub(1)]
}

/// Splits a key into its first word and, if there are more, the text after the first dot.
#[inline]
pub fn split_first_word(key: &str) -> (&str, Option<&str>) {
    match key.split_once('.') {
        Some((word, later_words)) => (word, Some(later_words)),
        None => (key, None),
    }
}

/// Calls `visit` once for each of the patterns that the routing key matches. Returns the cost in
/// steps.
#[inline]
pub fn for_each_matching_pattern<'a, T>(
    patterns: &'a BTreeMap<RoutingKey, T>,
    key: &str,
    mut visit: impl FnMut(&'a str, &'a T),
) -> usize {
    if patterns.len() <= LINEAR_SEARCH_PATTERNS_MAX {
        for (pattern, value) in patterns {
            if matches(pattern, key) {
                visit(pattern, value);
            }
        }
        return patterns.len();
    }

    // The budget for the search: enough to follow one path to its end, plus the cost of comparing
    // all patterns one by one.
    let steps_max = STEPS_PER_MAP_SEARCH * 2 * key.len() + patterns.len();
    let mut search = PatternSearch {
        patterns,
        key,
        on_match: &mut visit,
        step_count: 0,
        steps_max,
    };
    search.search_with_prefix(&mut String::with_capacity(key.len() + 2), Some(key));
    search.step_count
}

/// Searches the sorted patterns as if they were a trie: those with a common prefix are adjacent.
struct PatternSearch<'a, 'b, T> {
    patterns: &'a BTreeMap<RoutingKey, T>,
    key: &'b str,
    on_match: &'b mut dyn FnMut(&'a str, &'a T),
    step_count: usize,
    /// After this many steps, the patterns with a prefix are compared one by one.
    steps_max: usize,
}

impl<T> PatternSearch<'_, '_, T> {
    /// Visits the matching patterns that begin with `prefix`, which is empty or ends with a dot.
    /// `unmatched_words` are the key's words that the prefix has not matched, if any are left.
    fn search_with_prefix(&mut self, prefix: &mut String, unmatched_words: Option<&str>) {
        self.step_count += STEPS_PER_MAP_SEARCH;
        let candidates = self
            .patterns
            .range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded))
            .take_while(|(pattern, _)| pattern.starts_with(prefix.as_str()));

        // Descending further does not pay for a single candidate, or after too many steps.
        if self.step_count > self.steps_max || candidates.clone().nth(1).is_none() {
            for (pattern, value) in candidates {
                self.step_count += 1 + pattern.len() / BYTES_PER_STEP;
                if matches(pattern, self.key) {
                    (self.on_match)(pattern, value);
                }
            }
            return;
        }

        prefix.push('#');
        self.visit_if_present(prefix);
        prefix.pop();

        let Some((word, later_words)) = unmatched_words.map(split_first_word) else {
            return;
        };
        self.search_with_next_word(prefix, "*", later_words);
        if !matches!(word, "*" | "#") {
            self.search_with_next_word(prefix, word, later_words);
        }
    }

    /// Searches the patterns that continue `prefix` with `pattern_word`, which has matched one word
    /// of the key. Leaves `prefix` as it was.
    fn search_with_next_word(
        &mut self,
        prefix: &mut String,
        pattern_word: &str,
        later_words: Option<&str>,
    ) {
        let prefix_len = prefix.len();
        prefix.push_str(pattern_word);
        if later_words.is_none() {
            self.visit_if_present(prefix);
        }

        prefix.push('.');
        self.search_with_prefix(prefix, later_words);
        prefix.truncate(prefix_len);
    }

    /// Calls `visit` for `pattern` if the map contains it. The caller has established that
    /// `pattern` matches the key.
    fn visit_if_present(&mut self, pattern: &str) {
        if let Some((pattern, value)) = self.patterns.get_key_value(pattern) {
            (self.on_match)(pattern, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn wildcards_match_whole_words() {
        for (pattern, key, is_match) in [
            ("a.#", "a", true),
            ("a.#", "ab", false),
            ("a.*", "a.", true),
            ("a.*", "a", false),
            ("*.*", ".a", true),
            ("a", "a.b", false),
            ("#", "a.b", true),
        ] {
            assert_eq!(matches(pattern, key), is_match, "{pattern} and {key}");
        }
    }

    #[test]
    fn deep_patterns_cost_no_more_than_comparing_them() {
        let tail = "a.".repeat(100);
        let start = |bits: u32| {
            (1..10)
                .map(|at| if bits >> at & 1 == 0 { "a." } else { "*." })
                .collect::<String>()
        };
        let patterns = (0..1_024)
            .map(|bits| (format!("{}{tail}{}", start(bits), bits % 2).into(), ()))
            .collect();
        let mut found = 0;
        let steps =
            for_each_matching_pattern(&patterns, &format!("{}{tail}0", start(0)), |_, ()| {
                found += 1;
            });
        assert_eq!(found, 512);
        assert!(steps < 20 * 1_024, "{steps} steps");
    }

    proptest! {
        #[test]
        fn the_search_finds_the_patterns_that_match(
            patterns in prop::collection::vec("((a|ab|[*]|)[.]){0,3}(a|ab|[*]|#|)", 0..40),
            key in "((a|ab|[*]|#|)[.]){0,3}(a|ab|[*]|#|)",
        ) {
            let patterns: BTreeMap<RoutingKey, ()> =
                patterns.into_iter().map(|pattern| (pattern.into(), ())).collect();
            let mut found = Vec::new();
            for_each_matching_pattern(&patterns, &key, |pattern, ()| found.push(pattern));
            found.sort_unstable();
            let expected: Vec<_> =
                patterns.keys().map(RoutingKey::as_str).filter(|it| matches(it, &key)).collect();
            prop_assert!(expected.iter().all(|pattern| key.starts_with(literal_prefix(pattern))));
            prop_assert_eq!(found, expected);
        }
    }
}
