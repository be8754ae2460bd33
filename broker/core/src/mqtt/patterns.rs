//! Matches routing keys with the binding keys of MQTT's filters: `*` is one word, and `#` as the last word is any number.
//!
//! A topic exchange's trie takes a kilobyte for each word. A device's filters take only their text here.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::name::RoutingKey;

/// Up to this many patterns are compared one by one.
const FEW: usize = 8;

/// The cost of a search among the patterns, in the steps of [`Work`](crate::exchange::Work).
const SEARCH_STEPS: usize = 4;

/// Whether the routing key matches the pattern.
#[inline]
pub fn matches(pattern: &str, key: &str) -> bool {
    let (mut wanted, mut words) = (pattern.as_bytes().split(|c| *c == b'.'), key.as_bytes().split(|c| *c == b'.'));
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
    let len: usize = pattern.split('.').take_while(|word| !matches!(*word, "*" | "#")).map(|word| word.len() + 1).sum();
    &pattern[..len.saturating_sub(1)]
}

/// Calls `visit` once for each of the patterns that the routing key matches. Returns the cost in steps.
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
    walk(patterns, &mut String::with_capacity(key.len() + 2), Some(key), &mut visit)
}

/// Searches the sorted patterns as a trie. `path` is empty or ends with a dot, and `rest` has the key's remaining words.
fn walk<'a, T>(
    patterns: &'a BTreeMap<RoutingKey, T>,
    path: &mut String,
    rest: Option<&str>,
    visit: &mut dyn FnMut(&'a str, &'a T),
) -> usize {
    let next = patterns.range::<str, _>((Bound::Included(path.as_str()), Bound::Unbounded)).next();
    if !next.is_some_and(|(pattern, _)| pattern.starts_with(path.as_str())) {
        return SEARCH_STEPS;
    }
    let (len, mut steps) = (path.len(), SEARCH_STEPS);
    let (word, rest) =
        rest.map(|rest| rest.split_once('.').map_or((rest, None), |(word, rest)| (word, Some(rest)))).unzip();
    let literal = word.filter(|word| !matches!(*word, "*" | "#"));
    for wanted in [Some("#"), word.map(|_| "*"), literal].into_iter().flatten() {
        path.push_str(wanted);
        if (wanted == "#" || rest == Some(None))
            && let Some((pattern, value)) = patterns.get_key_value(path.as_str())
        {
            visit(pattern, value);
        }
        if wanted != "#" {
            path.push('.');
            steps += walk(patterns, path, rest.flatten(), visit);
        }
        path.truncate(len);
    }
    steps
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
