//! Time-limited de-duplication: remembers the keys of the messages that a queue has accepted
//! recently.
//!
//! An exchange keeps no keys. It passes each one on with its message, and every target queue has a
//! cache for that exchange. So a key is committed together with its message, and a repeat still
//! reaches a queue that has missed the first copy.
//!
//! A message that is dead-lettered, moved by an operator or migrated does not count as a duplicate,
//! although it still carries the key of its first publish. A retry has a key of its own: see
//! [`warren_model::message::marks`].

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use warren_model::message::Message;
use warren_proto::queue::{Annotations, DeduplicationKey};
use warren_proto::version;

use super::snapshot::{Error, Reader, Writer, ensure_valid};
use super::{ArrivingMessage, Base, CommandVerdict, Effect, MachineRules, SessionSlot};

/// The most de-duplication caches that one queue keeps, because each log entry looks at all of
/// them. Beyond this number, the cache whose last key expires first is evicted.
const CACHES_MAX: usize = 256;
/// The approximate memory for one key in the two trees of a cache, in bytes.
const MEMORY_BYTES_PER_KEY: usize = 90;
/// The id of the cache that the queue's own arguments configure. No exchange has this id.
const QUEUE_CACHE_ID: u64 = 0;

/// A queue's caches of de-duplication keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeduplicationCaches {
    /// The caches by their ids. None is empty.
    caches: BTreeMap<u64, Cache>,
}

/// One de-duplication cache: the digests of the recent keys that one exchange has added, or that
/// the queue's own arguments have selected.
#[derive(Clone, Debug, Default)]
struct Cache {
    keys: BTreeSet<u128>,
    /// The keys in the order in which they expire.
    by_expiry: BTreeMap<KeyExpiry, u128>,
    /// How many keys were ever added.
    added_count: u64,
}

/// When a key expires. Keys with the same time are ordered as they were added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct KeyExpiry {
    /// In milliseconds since 1970; `u64::MAX`: never.
    expires_at_ms: u64,
    /// Orders keys with the same time: the value of [`Cache::added_count`] when this key was added.
    insertion_order: u64,
}

impl Cache {
    /// Adds a key that expires at the time `until_ms`. Returns whether the key is new.
    fn insert(&mut self, expires_at_ms: u64, digest: u128) -> bool {
        self.added_count += 1;
        let insertion_order = self.added_count;
        self.by_expiry.insert(
            KeyExpiry {
                expires_at_ms,
                insertion_order,
            },
            digest,
        );
        self.keys.insert(digest)
    }

    /// Removes the keys that have expired.
    fn remove_expired_keys(&mut self, now_ms: u64) {
        while let Some(first) = self.by_expiry.first_entry()
            && first.key().expires_at_ms <= now_ms
        {
            self.keys.remove(&first.remove());
        }
    }

    /// Evicts keys until there are fewer than `len_max`, to make room for a new key that expires at
    /// the time `until_ms`.
    fn make_room(&mut self, len_max: usize, until_ms: u64) {
        // A key that would outlast the new one goes first. Otherwise keys with very long times
        // could fill the cache for good.
        if self.keys.len() >= len_max
            && let Some(last) = self.by_expiry.last_entry()
            && last.key().expires_at_ms > until_ms
        {
            self.keys.remove(&last.remove());
        }
        while self.keys.len() >= len_max {
            let Some((_, digest)) = self.by_expiry.pop_first() else {
                break;
            };
            self.keys.remove(&digest);
        }
    }

    /// When the cache's last key expires, in milliseconds since 1970; 0 if the cache is empty.
    fn last_key_expires_at_ms(&self) -> u64 {
        let last = self.by_expiry.last_key_value();
        last.map_or(0, |(expiry, _)| expiry.expires_at_ms)
    }
}

/// The two halves of a key's digest as one number.
fn key_digest(key: &DeduplicationKey) -> u128 {
    u128::from(key.high) << 64 | u128::from(key.low)
}

impl DeduplicationCaches {
    pub(crate) fn is_empty(&self) -> bool {
        self.caches.is_empty()
    }

    /// The number of keys in all caches.
    pub(crate) fn key_count(&self) -> usize {
        self.caches.values().map(|cache| cache.keys.len()).sum()
    }

    /// Approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.key_count() * MEMORY_BYTES_PER_KEY
    }

    /// The next time at which a cache has no keys left, in milliseconds since 1970. An idle queue
    /// needs a log entry then, to free the cache.
    pub(crate) fn next_cache_empty_at_ms(&self) -> Option<u64> {
        self.caches
            .values()
            .map(Cache::last_key_expires_at_ms)
            .filter(|end_ms| *end_ms < u64::MAX)
            .min()
    }

    /// Removes the keys that have expired, and the caches that are empty then.
    pub(super) fn remove_expired_keys(&mut self, now_ms: u64) {
        self.caches
            .retain(|_, cache| cache.last_key_expires_at_ms() > now_ms);
        for cache in self.caches.values_mut() {
            cache.remove_expired_keys(now_ms);
        }
    }

    fn contains(&self, key: &DeduplicationKey) -> bool {
        let cache = self.caches.get(&key.cache);
        cache.is_some_and(|cache| cache.keys.contains(&key_digest(key)))
    }

    /// Remembers a de-duplication key for its TTL, in the cache that the key names. A key that is
    /// already known keeps its expiry time.
    fn insert(&mut self, key: &DeduplicationKey, now_ms: u64) {
        if key.ttl_ms == Some(0) || self.contains(key) {
            return;
        }
        if self.caches.len() >= CACHES_MAX && !self.caches.contains_key(&key.cache) {
            self.evict_cache();
        }

        let until_ms = match key.ttl_ms {
            Some(ttl_ms) => now_ms.saturating_add(ttl_ms),
            None => u64::MAX,
        };
        let cache = self.caches.entry(key.cache).or_default();
        cache.make_room(key.len_max as usize, until_ms);
        let is_new = cache.insert(until_ms, key_digest(key));
        assert!(is_new, "a cache has each key once");
    }

    /// Evicts one whole cache: of the exchanges' caches, the one whose last key expires first. The
    /// queue's own cache is only chosen if there is no other.
    fn evict_cache(&mut self) {
        let caches = self.caches.iter();
        let victim = caches
            .min_by_key(|(id, cache)| (**id == QUEUE_CACHE_ID, cache.last_key_expires_at_ms()));
        if let Some((&id, _)) = victim {
            self.caches.remove(&id);
        }
    }

    /// Writes all caches to a snapshot.
    pub(super) fn write_snapshot(&self, out: &mut Writer) {
        out.put(self.caches.len());
        for (id, cache) in &self.caches {
            out.put(id);
            let keys = cache.by_expiry.iter();
            out.put_list(keys.map(|(expiry, digest)| (expiry.expires_at_ms, digest.to_le_bytes())));
        }
    }

    /// Reads what [`DeduplicationCaches::write_snapshot`] has written.
    pub(super) fn read_snapshot(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        let cache_count: usize = input.take()?;
        for _ in 0..cache_count {
            let id = input.take()?;
            let cache = self.caches.entry(id).or_default();
            while let Some((until_ms, digest)) = input.take_list_item()? {
                let is_new = cache.insert(until_ms, u128::from_le_bytes(digest));
                ensure_valid(is_new, "de-duplication key")?;
            }
            ensure_valid(cache.added_count > 0, "de-duplication keys")?;
        }
        Ok(())
    }
}

impl Base {
    /// The de-duplication keys of a message: the one that an exchange has added, and the one that
    /// the queue's own arguments select.
    fn deduplication_keys(&self, message: &ArrivingMessage<'_>) -> [Option<DeduplicationKey>; 2] {
        let stored = &message.stored;
        // No exchange adds a key to a dead letter: its annotations are from its first publish.
        let is_dead_letter = stored.origin.is_some_and(|origin| origin.is_dead_letter());
        let annotations = if is_dead_letter {
            Annotations::default()
        } else {
            Annotations::decode(stored.annotations).unwrap_or_default()
        };

        let is_migrated = annotations.note.is_some_and(|note| note.is_migrated);
        if stored.is_moved || is_migrated || self.was_already_received(stored) {
            return [None, None];
        }
        [
            annotations.deduplication,
            self.key_from_queue_arguments(message.payload),
        ]
    }

    /// The de-duplication key that the queue's own arguments select from a message's headers.
    fn key_from_queue_arguments(&self, payload: &[u8]) -> Option<DeduplicationKey> {
        let settings = &self.config.settings;
        let cache = settings.key_cache.as_ref()?;
        let message = Message::read(payload).ok()?;
        let headers = message.properties()?.headers?;
        cache.key_from_headers(QUEUE_CACHE_ID, settings.mark_scope, &headers)
    }
}

/// Passes a published message to the machine, unless one of its de-duplication keys was seen
/// recently. A duplicate is dropped, but confirmed.
#[inline]
pub(super) fn publish_unless_duplicate(
    machine: &mut impl MachineRules,
    slot: SessionSlot,
    message: &ArrivingMessage<'_>,
    out: &mut Vec<Effect>,
) -> CommandVerdict {
    let base = machine.base_mut();
    if message.stored.annotations.is_empty() && base.config.settings.key_cache.is_none() {
        return machine.publish(slot, message, out);
    }

    let keys = base.deduplication_keys(message);
    let is_duplicate = keys
        .iter()
        .flatten()
        .any(|key| base.deduplication_caches.contains(key));
    if is_duplicate {
        base.received_origins
            .record(message.stored.origin, message.log_ref.index);
        base.count_dropped_duplicate();
        return CommandVerdict::Accepted;
    }

    let verdict = machine.publish(slot, message, out);
    if verdict == CommandVerdict::Accepted {
        let base = machine.base_mut();
        for key in keys.iter().flatten() {
            base.raise_format_version(version::MESSAGE_GROUPS);
            base.deduplication_caches.insert(key, base.now_ms);
        }
    }
    verdict
}
