//! Topic exchange: compares the words of the routing key with the binding's pattern. `*` matches
//! one word, `#` any number of words.
//!
//! Words are separated by dots and can be empty. The empty routing key has no words.
//!
//! The patterns form a trie. A change copies the nodes on the path to its leaf and shares all
//! others:
//!
//! ```text
//! stock.*.nyse, stock.#      (root) -stock-> ( ) -*-> ( ) -nyse-> (targets)
//!                                             \--#-> (targets)
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::HashMap;

use super::{InvalidBinding, RoutingCost, Target, Targets};
use crate::name::RoutingKey;

/// The highest number of `#` in one pattern, as in RabbitMQ. With two, matching takes quadratic
/// time in the length of the key, and with more it gets worse.
const HASH_WILDCARDS_MAX: usize = 2;

/// The binding patterns of one topic exchange, as a trie.
#[derive(Clone, Debug, Default)]
pub struct TopicMatcher {
    root: Arc<TrieNode>,
}

/// A node of the trie. The path from the root to it spells the beginning of one or more patterns.
#[derive(Clone, Debug, Default)]
struct TrieNode {
    /// Children for literal words. The hash function has a random key for each process, so that
    /// clients cannot choose words that collide. The map is never iterated, so its order does not
    /// matter.
    literal_children: HashMap<RoutingKey, Arc<TrieNode>>,
    /// The child for the wildcard `*`.
    star_child: Option<Arc<TrieNode>>,
    /// The child for the wildcard `#`.
    hash_child: Option<Arc<TrieNode>>,
    /// The targets of the patterns that end at this node.
    targets: Targets,
}

/// Splits a routing key or a pattern into words.
fn split_words(key: &str) -> impl Iterator<Item = &str> {
    let mut words = key.split('.');
    // Splitting the empty key gives one empty word, but that key has no words.
    if key.is_empty() {
        words.next();
    }
    words
}

/// Checks that a binding's pattern has no more `#` wildcards than are allowed.
pub(super) fn validate_binding(pattern: &str) -> Result<(), InvalidBinding> {
    let hashes = split_words(pattern).filter(|word| *word == "#").count();
    if hashes > HASH_WILDCARDS_MAX {
        return Err(InvalidBinding(format!(
            "Topic binding key '{pattern}' uses {hashes} '#' wildcards, at most \
             {HASH_WILDCARDS_MAX} are allowed"
        )));
    }
    Ok(())
}

impl TopicMatcher {
    pub(super) fn bind(&mut self, pattern: &str, target: &Target) {
        let mut node = Arc::make_mut(&mut self.root);
        for word in split_words(pattern) {
            let next = match word {
                "*" => node.star_child.get_or_insert_default(),
                "#" => node.hash_child.get_or_insert_default(),
                word => node.literal_children.entry(word.into()).or_default(),
            };
            node = Arc::make_mut(next);
        }
        node.targets.add(target);
    }

    pub(super) fn unbind(&mut self, pattern: &str, target: &Target) {
        Arc::make_mut(&mut self.root).unbind(&mut split_words(pattern), target);
    }

    /// Appends the targets of all patterns that match the routing key `key`.
    pub(super) fn append_matching_targets(
        &self,
        key: &str,
        cost: &RoutingCost,
        matched_targets: &mut Vec<Target>,
    ) {
        // This allocation is bounded, because a key of 255 bytes has at most 256 words.
        let words: Vec<&str> = split_words(key).collect();
        let mut search = TrieSearch {
            key_words: &words,
            cost,
            matched_targets,
            earliest_searched_word_by_node: BTreeMap::new(),
        };
        search.search_from_node(&self.root, 0, 0);
    }
}

impl TrieNode {
    /// Whether no pattern ends at this node or passes through it.
    fn is_empty(&self) -> bool {
        self.targets.is_empty()
            && self.literal_children.is_empty()
            && self.star_child.is_none()
            && self.hash_child.is_none()
    }

    /// Removes the binding whose pattern continues from this node with `words`, and all nodes that
    /// are no longer needed.
    fn unbind<'a>(&mut self, words: &mut impl Iterator<Item = &'a str>, target: &Target) {
        match words.next() {
            None => self.targets.remove(target),
            Some("*") => Self::unbind_child(&mut self.star_child, words, target),
            Some("#") => Self::unbind_child(&mut self.hash_child, words, target),
            Some(word) => {
                let Some(child) = self.literal_children.get_mut(word) else {
                    return;
                };
                let child = Arc::make_mut(child);
                child.unbind(words, target);
                if child.is_empty() {
                    self.literal_children.remove(word);
                }
            }
        }
    }

    /// Removes a binding below a wildcard's `child`, and the child itself if it becomes empty.
    fn unbind_child<'a>(
        child: &mut Option<Arc<Self>>,
        words: &mut impl Iterator<Item = &'a str>,
        target: &Target,
    ) {
        let Some(node) = child else { return };
        let node = Arc::make_mut(node);
        node.unbind(words, target);
        if node.is_empty() {
            *child = None;
        }
    }
}

/// The search of the trie for the patterns that match one routing key.
struct TrieSearch<'a> {
    /// The words of the routing key.
    key_words: &'a [&'a str],
    /// The message's routing cost, to which each visited trie node is added.
    cost: &'a RoutingCost,
    matched_targets: &'a mut Vec<Target>,
    /// For each trie node after a pattern's second `#`, by the node's address: the index of the
    /// earliest key word from which it was searched. Each way to match the first `#` leads to that
    /// node again, so this avoids searching it twice from the same word.
    earliest_searched_word_by_node: BTreeMap<usize, usize>,
}

impl TrieSearch<'_> {
    /// Searches below `node` for the key's words from `next_word` on. `hashes` is the number of `#`
    /// on the path to this node.
    fn search_from_node(&mut self, node: &TrieNode, next_word: usize, hashes: usize) {
        if !self.cost.charge_steps(1) {
            return;
        }

        match self.key_words.get(next_word) {
            None => node.targets.append_to(self.matched_targets),
            Some(word) => {
                if let Some(child) = node.literal_children.get(*word) {
                    self.search_from_node(child, next_word + 1, hashes);
                }
                if let Some(star) = &node.star_child {
                    self.search_from_node(star, next_word + 1, hashes);
                }
            }
        }

        let Some(hash) = &node.hash_child else {
            return;
        };
        // `#` matches any number of words, so the pattern may resume at any later word or at the
        // end of the key.
        let mut end = self.key_words.len() + 1;
        // After a second `#`, skip the words from which this child was searched before.
        if hashes > 0 {
            let address = Arc::as_ptr(hash).addr();
            let searched_from = self
                .earliest_searched_word_by_node
                .entry(address)
                .or_insert(end);
            end = *searched_from;
            *searched_from = next_word.min(end);
        }
        for resume_at in next_word..end {
            self.search_from_node(hash, resume_at, hashes + 1);
        }
    }
}
