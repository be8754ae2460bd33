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

use super::{InvalidBinding, Target, Targets, Work};
use crate::name::RoutingKey;

/// The highest number of `#` in one pattern, as in RabbitMQ. With two, matching takes quadratic
/// time in the length of the key, and with more it gets worse.
const HASHES_MAX: usize = 2;

/// The binding patterns of one topic exchange, as a trie.
#[derive(Clone, Debug, Default)]
pub struct Topic {
    root: Arc<Node>,
}

/// A node of the trie. The path from the root to it spells the beginning of one or more patterns.
#[derive(Clone, Debug, Default)]
struct Node {
    /// Children for literal words. The hash function has a random key for each process, so that
    /// clients cannot choose words that collide. The map is never iterated, so its order does not
    /// matter.
    words: HashMap<RoutingKey, Arc<Node>>,
    /// The child for the wildcard `*`.
    star: Option<Arc<Node>>,
    /// The child for the wildcard `#`.
    hash: Option<Arc<Node>>,
    /// The targets of the patterns that end at this node.
    targets: Targets,
}

/// Splits a routing key or a pattern into words.
fn words(key: &str) -> impl Iterator<Item = &str> {
    let mut words = key.split('.');
    // Splitting the empty key gives one empty word, but that key has no words.
    if key.is_empty() {
        words.next();
    }
    words
}

/// Checks that a binding's pattern has no more `#` wildcards than are allowed.
pub(super) fn validate(pattern: &str) -> Result<(), InvalidBinding> {
    let hashes = words(pattern).filter(|word| *word == "#").count();
    if hashes > HASHES_MAX {
        return Err(InvalidBinding(format!(
            "Topic binding key '{pattern}' uses {hashes} '#' wildcards, at most {HASHES_MAX} are \
             allowed"
        )));
    }
    Ok(())
}

impl Topic {
    pub(super) fn bind(&mut self, pattern: &str, target: &Target) {
        let mut node = Arc::make_mut(&mut self.root);
        for word in words(pattern) {
            let next = match word {
                "*" => node.star.get_or_insert_default(),
                "#" => node.hash.get_or_insert_default(),
                word => node.words.entry(word.into()).or_default(),
            };
            node = Arc::make_mut(next);
        }
        node.targets.add(target);
    }

    pub(super) fn unbind(&mut self, pattern: &str, target: &Target) {
        Arc::make_mut(&mut self.root).unbind(&mut words(pattern), target);
    }

    /// Appends the targets of all patterns that match the routing key `key`.
    pub(super) fn matches(&self, key: &str, work: &Work, out: &mut Vec<Target>) {
        // This allocation is bounded, because a key of 255 bytes has at most 256 words.
        let words: Vec<&str> = words(key).collect();
        let mut search = TrieSearch {
            words: &words,
            work,
            out,
            searched_from: BTreeMap::new(),
        };
        search.visit(&self.root, 0, 0);
    }
}

impl Node {
    /// Whether no pattern ends at this node or passes through it.
    fn is_empty(&self) -> bool {
        self.targets.is_empty()
            && self.words.is_empty()
            && self.star.is_none()
            && self.hash.is_none()
    }

    /// Removes the binding whose pattern continues from this node with `words`, and all nodes that
    /// are no longer needed.
    fn unbind<'a>(&mut self, words: &mut impl Iterator<Item = &'a str>, target: &Target) {
        match words.next() {
            None => self.targets.remove(target),
            Some("*") => Self::unbind_child(&mut self.star, words, target),
            Some("#") => Self::unbind_child(&mut self.hash, words, target),
            Some(word) => {
                let Some(child) = self.words.get_mut(word) else {
                    return;
                };
                let child = Arc::make_mut(child);
                child.unbind(words, target);
                if child.is_empty() {
                    self.words.remove(word);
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
    words: &'a [&'a str],
    /// The message's routing cost, to which each visited trie node is added.
    work: &'a Work,
    out: &'a mut Vec<Target>,
    /// Avoids repeated searches. Maps the address of the trie node after a pattern's second `#` to
    /// the earliest word of the key from which that node was searched. Every way to match the first
    /// `#` leads to this node again, but only the words that were not searched yet can give new
    /// matches.
    searched_from: BTreeMap<usize, usize>,
}

impl TrieSearch<'_> {
    /// Searches below `node` for the key's words from `next_word` on. `hashes` is the number of `#`
    /// on the path to this node.
    fn visit(&mut self, node: &Node, next_word: usize, hashes: usize) {
        if !self.work.charge_steps(1) {
            return;
        }

        match self.words.get(next_word) {
            None => node.targets.append_to(self.out),
            Some(word) => {
                if let Some(child) = node.words.get(*word) {
                    self.visit(child, next_word + 1, hashes);
                }
                if let Some(star) = &node.star {
                    self.visit(star, next_word + 1, hashes);
                }
            }
        }

        let Some(hash) = &node.hash else {
            return;
        };
        // `#` matches any number of words, so the pattern may resume at any later word or at the
        // end of the key.
        let mut end = self.words.len() + 1;
        // After a second `#`, skip the words from which this child was searched before.
        if hashes > 0 {
            let address = Arc::as_ptr(hash).addr();
            let searched_from = self.searched_from.entry(address).or_insert(end);
            end = *searched_from;
            *searched_from = next_word.min(end);
        }
        for resume_at in next_word..end {
            self.visit(hash, resume_at, hashes + 1);
        }
    }
}
