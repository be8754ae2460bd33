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

/// The patterns of one exchange.
#[derive(Clone, Debug, Default)]
pub struct Topic {
    root: Arc<Node>,
}

#[derive(Clone, Debug, Default)]
struct Node {
    /// Children for literal words. The hash function has a random key for each process, so that
    /// clients cannot choose words that collide. The map is never iterated, so its order does not
    /// matter.
    words: HashMap<RoutingKey, Arc<Node>>,
    star: Option<Arc<Node>>,
    hash: Option<Arc<Node>>,
    /// The targets of the patterns that end at this node.
    targets: Targets,
}

/// Splits a routing key or a pattern into words.
fn words(key: &str) -> impl Iterator<Item = &str> {
    let mut words = key.split('.');
    if key.is_empty() {
        words.next();
    }
    words
}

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

    pub(super) fn matches(&self, key: &str, work: &Work, out: &mut Vec<Target>) {
        // This allocation is bounded, because a key of 255 bytes has at most 256 words.
        let words: Vec<&str> = words(key).collect();
        let mut walk = Walk {
            words: &words,
            work,
            out,
            second: BTreeMap::new(),
        };
        walk.node(&self.root, 0, 0);
    }
}

impl Node {
    fn is_empty(&self) -> bool {
        self.targets.is_empty()
            && self.words.is_empty()
            && self.star.is_none()
            && self.hash.is_none()
    }

    /// Removes the pattern whose remaining words are `rest`, and all nodes that are no longer
    /// needed.
    fn unbind<'a>(&mut self, rest: &mut impl Iterator<Item = &'a str>, target: &Target) {
        match rest.next() {
            None => self.targets.remove(target),
            Some("*") => Self::unbind_child(&mut self.star, rest, target),
            Some("#") => Self::unbind_child(&mut self.hash, rest, target),
            Some(word) => {
                let Some(child) = self.words.get_mut(word) else {
                    return;
                };
                let child = Arc::make_mut(child);
                child.unbind(rest, target);
                if child.is_empty() {
                    self.words.remove(word);
                }
            }
        }
    }

    fn unbind_child<'a>(
        child: &mut Option<Arc<Self>>,
        rest: &mut impl Iterator<Item = &'a str>,
        target: &Target,
    ) {
        let Some(node) = child else { return };
        let node = Arc::make_mut(node);
        node.unbind(rest, target);
        if node.is_empty() {
            *child = None;
        }
    }
}

/// The search for one routing key.
struct Walk<'a> {
    words: &'a [&'a str],
    /// The message's routing cost, to which each visited trie node is added.
    work: &'a Work,
    out: &'a mut Vec<Target>,
    /// Avoids repeated searches. Maps the address of the trie node after a pattern's second `#` to
    /// the earliest word of the key from which that node was searched. Every way to match the first
    /// `#` leads to this node again, but only the words that were not searched yet can give new
    /// matches.
    second: BTreeMap<usize, usize>,
}

impl Walk<'_> {
    /// Searches from `node` with the words from `at` on. `hashes` is the number of `#` on the path
    /// to this node.
    fn node(&mut self, node: &Node, at: usize, hashes: usize) {
        if !self.work.take(1) {
            return;
        }
        match self.words.get(at) {
            None => node.targets.extend(self.out),
            Some(word) => {
                if let Some(child) = node.words.get(*word) {
                    self.node(child, at + 1, hashes);
                }
                if let Some(star) = &node.star {
                    self.node(star, at + 1, hashes);
                }
            }
        }
        if let Some(hash) = &node.hash {
            let end = self.words.len() + 1;
            let end = if hashes == 0 {
                end
            } else {
                let walked = self.second.entry(Arc::as_ptr(hash).addr()).or_insert(end);
                let end = *walked;
                *walked = at.min(end);
                end
            };
            for at in at..end {
                self.node(hash, at, hashes + 1);
            }
        }
    }
}
