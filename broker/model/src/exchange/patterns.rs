//! Matches routing keys with the binding keys of an inbox's filters: `*` is one word, and `#` as
//! the last word is any number.
//!
//! A topic exchange's trie takes a kilobyte for each word. A device's filters take only their text
//! here.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::name::RoutingKey;

/// Up to this many patterns are compared one by one.
const FEW: usize = 8;

/// The cost of a search among the patterns, in the steps of [`Work`](crate::exchange::Work).
pub const SEARCH_STEPS: usize = 4;
/// Comparing so much of a pattern is one step.
const BYTES_PER_STEP: usize = 16;

/// Whether the routing key matches the pattern.
#[inline]
pub fn matches(pattern: &str, key: &str) -> bool {
    let mut wanted = pattern.as_bytes().split(|c| *c == b'.');
    let mut words = key.as_bytes().split(|c| *c == b'.');
    loop {
        match (wanted.next(), words.next()) {
            (Some(b"#"), _) => return wanted.next().is_none(),
            (Some(wanted), Some(word)) if wanted == b"*" || wanted == word => {}
            (wanted, word) => return wanted.is_none() && word.is_none(),
        }
    }
}

/// The words before the first wildcard, with which every matching key begins.
pub fn literal_prefix(pattern: &str) -> &str {
    let len: usize = pattern
        .split('.')
        .take_while(|word| !matches!(*word, "*" | "#"))
        .map(|word| word.len() + 1)
        .sum();
    &pattern[..len.saturating_sub(1)]
}

/// A key's first word, and the others if it has any.
#[inline]
pub fn first_word(key: &str) -> (&str, Option<&str>) {
    key.split_once('.')
        .map_or((key, None), |(word, rest)| (word, Some(rest)))
}

/// Calls `visit` once for each of the patterns that the routing key matches. Returns the cost in
/// steps.
#[inline]
pub fn matching<'a, T>(
    patterns: &'a BTreeMap<RoutingKey, T>,
    key: &str,
    mut visit: impl FnMut(&'a str, &'a T),
) -> usize {
    if patterns.len() <= FEW {
        let found = patterns.iter().filter(|(pattern, _)| matches(pattern, key));
        found.for_each(|(pattern, value)| visit(pattern, value));
        return patterns.len();
    }
    // A search may follow one path to its end, and take as long as it would to compare all
    // patterns.
    let steps_max = SEARCH_STEPS * 2 * key.len() + patterns.len();
    let mut search = Search {
        patterns,
        key,
        visit: &mut visit,
        steps: 0,
        steps_max,
    };
    search.walk(&mut String::with_capacity(key.len() + 2), Some(key));
    search.steps
}

/// Searches the sorted patterns as a trie.
struct Search<'a, 'b, T> {
    patterns: &'a BTreeMap<RoutingKey, T>,
    key: &'b str,
    visit: &'b mut dyn FnMut(&'a str, &'a T),
    steps: usize,
    /// From here on, the patterns below a path are compared one by one.
    steps_max: usize,
}

impl<T> Search<'_, '_, T> {
    /// `path` is empty or ends with a dot, and `rest` has the key's remaining words.
    fn walk(&mut self, path: &mut String, rest: Option<&str>) {
        self.steps += SEARCH_STEPS;
        let following = self
            .patterns
            .range::<str, _>((Bound::Included(path.as_str()), Bound::Unbounded));
        let below = following.take_while(|(pattern, _)| pattern.starts_with(path.as_str()));
        if self.steps > self.steps_max || below.clone().nth(1).is_none() {
            for (pattern, value) in below {
                self.steps += 1 + pattern.len() / BYTES_PER_STEP;
                if matches(pattern, self.key) {
                    (self.visit)(pattern, value);
                }
            }
            return;
        }
        let len = path.len();
        let (word, rest) = rest.map(first_word).unzip();
        let literal = word.filter(|word| !matches!(*word, "*" | "#"));
        for wanted in [Some("#"), word.map(|_| "*"), literal]
            .into_iter()
            .flatten()
        {
            path.push_str(wanted);
            if (wanted == "#" || rest == Some(None))
                && let Some((pattern, value)) = self.patterns.get_key_value(path.as_str())
            {
                (self.visit)(pattern, value);
            }
            if wanted != "#" {
                path.push('.');
                self.walk(path, rest.flatten());
            }
            path.truncate(len);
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
            String::from_iter((1..10).map(|at| if bits >> at & 1 == 0 { "a." } else { "*." }))
        };
        let patterns = (0..1_024)
            .map(|bits| (format!("{}{tail}{}", start(bits), bits % 2).into(), ()))
            .collect();
        let mut found = 0;
        let steps = matching(&patterns, &format!("{}{tail}0", start(0)), |_, ()| {
            found += 1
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
            let patterns: BTreeMap<RoutingKey, ()> = patterns.into_iter().map(|pattern| (pattern.into(), ())).collect();
            let mut found = Vec::new();
            matching(&patterns, &key, |pattern, ()| found.push(pattern));
            found.sort_unstable();
            let expected: Vec<_> = patterns.keys().map(RoutingKey::as_str).filter(|it| matches(it, &key)).collect();
            prop_assert!(expected.iter().all(|pattern| key.starts_with(literal_prefix(pattern))));
            prop_assert_eq!(found, expected);
        }
    }
}
