//! De-duplication for a time: the keys of the messages that a queue has taken in lately.
//!
//! An exchange keeps no keys. It passes each one on with its message, and every target queue has a
//! cache for that exchange. So a key is committed together with its message, and a repeat still
//! reaches a queue that has missed the first.
//!
//! A message that has died before, or that an operator moves or migrates, is no repeat: it has had
//! its key since its first publish.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use warren_model::message::Message;
use warren_proto::queue::{Annotations, DeduplicationKey};
use warren_proto::version;

use super::snapshot::{Error, Reader, Writer, ensure};
use super::{Arrival, Base, Effect, Rules, Verdict};

/// The most caches of one queue. Each entry looks at all of them. Beyond it, the one whose keys end
/// first is forgotten.
const CACHES_MAX: usize = 256;
/// About the memory for one key in the two trees of a cache.
const KEY_BYTES: usize = 90;
/// The id of the cache for the queue's own arguments. No exchange has it.
const OWN: u64 = 0;

/// The caches by their ids. None is empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecentKeys(BTreeMap<u64, Cache>);

#[derive(Clone, Debug, Default)]
struct Cache {
    keys: BTreeSet<u128>,
    /// The same keys, by the time at which they are forgotten and then by `added`.
    order: BTreeMap<(u64, u64), u128>,
    added: u64,
}

impl Cache {
    fn insert(&mut self, until_ms: u64, digest: u128) -> bool {
        self.added += 1;
        self.order.insert((until_ms, self.added), digest);
        self.keys.insert(digest)
    }

    fn remove_first_while(&mut self, is_gone: impl Fn(u64, usize) -> bool) {
        while let Some(first) = self
            .order
            .first_entry()
            .filter(|first| is_gone(first.key().0, self.keys.len()))
        {
            self.keys.remove(&first.remove());
        }
    }

    fn end_ms(&self) -> u64 {
        self.order
            .last_key_value()
            .map_or(0, |((until_ms, _), _)| *until_ms)
    }
}

fn digest(key: &DeduplicationKey) -> u128 {
    u128::from(key.high) << 64 | u128::from(key.low)
}

impl RecentKeys {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.values().map(|cache| cache.keys.len()).sum()
    }

    pub(crate) fn memory(&self) -> usize {
        self.len() * KEY_BYTES
    }

    /// When the next cache has no keys left. An idle queue needs an entry then, to free it.
    pub(crate) fn next_end_ms(&self) -> Option<u64> {
        self.0
            .values()
            .map(Cache::end_ms)
            .filter(|end_ms| *end_ms < u64::MAX)
            .min()
    }

    /// Forgets the keys whose time has passed.
    pub(super) fn expire(&mut self, now_ms: u64) {
        self.0.retain(|_, cache| cache.end_ms() > now_ms);
        self.0
            .values_mut()
            .for_each(|cache| cache.remove_first_while(|until_ms, _| until_ms <= now_ms));
    }

    fn contains(&self, key: &DeduplicationKey) -> bool {
        self.0
            .get(&key.cache)
            .is_some_and(|cache| cache.keys.contains(&digest(key)))
    }

    fn insert(&mut self, key: &DeduplicationKey, now_ms: u64) {
        if key.ttl_ms == Some(0) || self.contains(key) {
            return;
        }
        if self.0.len() >= CACHES_MAX
            && !self.0.contains_key(&key.cache)
            && let Some((&first, _)) = self
                .0
                .iter()
                .min_by_key(|(id, cache)| (**id == OWN, cache.end_ms()))
        {
            self.0.remove(&first);
        }
        let cache = self.0.entry(key.cache).or_default();
        let until_ms = key
            .ttl_ms
            .map_or(u64::MAX, |ttl_ms| now_ms.saturating_add(ttl_ms));
        // A key that would outlast the new one makes room first. Otherwise keys with very long
        // times could fill the cache for good.
        if cache.keys.len() >= key.len_max as usize
            && let Some(last) = cache
                .order
                .last_entry()
                .filter(|last| last.key().0 > until_ms)
        {
            cache.keys.remove(&last.remove());
        }
        cache.remove_first_while(|_, len| len >= key.len_max as usize);
        cache.insert(until_ms, digest(key));
    }

    pub(super) fn write(&self, out: &mut Writer) {
        out.put(self.0.len());
        for (id, cache) in &self.0 {
            out.put(id);
            out.list(
                cache
                    .order
                    .iter()
                    .map(|((until_ms, _), digest)| (until_ms, digest.to_le_bytes())),
            );
        }
    }

    pub(super) fn read(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        for _ in 0..input.take::<usize>()? {
            let cache = self.0.entry(input.take()?).or_default();
            while let Some((until_ms, digest)) = input.item()? {
                ensure(
                    cache.insert(until_ms, u128::from_le_bytes(digest)),
                    "de-duplication key",
                )?;
            }
            ensure(cache.added > 0, "de-duplication keys")?;
        }
        Ok(())
    }
}

impl Base {
    /// The keys of a message: that from an exchange, and that for the queue's own arguments.
    fn deduplication_keys(&self, message: &Arrival<'_>) -> [Option<DeduplicationKey>; 2] {
        let stored = &message.stored;
        let own = self.config.settings.key_cache.as_ref();
        // No exchange has a key for what a queue passes on.
        let is_passed_on = stored.origin.is_some_and(|origin| origin.is_dead_letter());
        let annotations = if is_passed_on {
            &[]
        } else {
            stored.annotations
        };
        let annotations = Annotations::decode(annotations).unwrap_or_default();
        if stored.is_moved
            || annotations.note.is_some_and(|note| note.is_migrated)
            || self.is_repeat(stored)
        {
            return [None, None];
        }
        let own = own.and_then(|cache| {
            cache.key(
                OWN,
                &Message::read(message.payload).ok()?.properties()?.headers?,
            )
        });
        [annotations.deduplication, own]
    }
}

/// Passes a published message to the machine, unless one of its de-duplication keys was seen
/// recently. A duplicate is dropped, but confirmed.
#[inline]
pub(super) fn publish_unless_duplicate(
    machine: &mut impl Rules,
    slot: u32,
    message: &Arrival<'_>,
    out: &mut Vec<Effect>,
) -> Verdict {
    let base = machine.base_mut();
    if message.stored.annotations.is_empty() && base.config.settings.key_cache.is_none() {
        return machine.publish(slot, message, out);
    }

    let keys = base.deduplication_keys(message);
    let is_duplicate = keys
        .iter()
        .flatten()
        .any(|key| base.recent_keys.contains(key));
    if is_duplicate {
        base.received_origins
            .record(message.stored.origin, message.log_ref.index);
        base.count_duplicate();
        return Verdict::Accepted;
    }

    let verdict = machine.publish(slot, message, out);
    if verdict == Verdict::Accepted {
        let base = machine.base_mut();
        for key in keys.iter().flatten() {
            base.require_version(version::MESSAGE_GROUPS);
            base.recent_keys.insert(key, base.now_ms);
        }
    }
    verdict
}
