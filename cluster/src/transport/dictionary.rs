//! Deduplicates the bytes on a peer link's stream. A *shared fragment* is a piece of an envelope's
//! payload that probably recurs, such as the body of a message for several queues. The *dictionary*
//! has the shared fragments that the stream has carried lately, so that a repeated one is sent as a
//! reference.
//!
//! Each end of a stream has a dictionary, which begins and ends with the stream. Both see the same
//! batches in the same order and evict the oldest fragment first, so they stay equal without any
//! acknowledgement. The sender compares the bytes before it omits them, so nothing depends on the
//! quality of the keys. A heartbeat, which is an empty batch, clears the dictionaries: an idle link
//! holds no memory.

use std::collections::{BTreeMap, VecDeque};
use std::hash::BuildHasher as _;

use bytes::Bytes;
use rustc_hash::FxBuildHasher;
use warren_proto::transport as wire;

use super::send_queue::BULK_BATCH_BYTES_MAX;

/// The shortest part of a payload that is deduplicated. For less than a page, the lookup and two
/// more fragments outweigh the saving.
pub(super) const SHARED_FRAGMENT_BYTES_MIN: usize = 4 << 10;
/// The size limit for a dictionary, in bytes. It is part of the protocol, because both ends must
/// evict the same fragments. It is a quarter of the smallest send queue.
pub(super) const DICTIONARY_BYTES_MAX: usize = 8 << 20;

/// What a peer did wrong if the deduplicated fragments in one of its messages cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ExpandError {
    #[error("it referred to an unknown fragment")]
    UnknownKey,
    #[error("it sent two fragments with one key")]
    DuplicateKey,
    #[error("its shared fragments exceed the size of a batch")]
    BatchTooLong,
}

/// One end's copy of the payload fragments that a stream has carried lately and that may recur. A
/// repeated fragment is sent as a reference into this dictionary.
///
/// On the wire, a reference is a shared fragment that has a key and an empty payload.
#[derive(Default, PartialEq)]
pub(super) struct Dictionary {
    /// The fragments by their key, which the sender computes as a hash of their bytes.
    fragments: BTreeMap<u64, Bytes>,
    /// The keys of `fragments`, oldest first.
    eviction_order: VecDeque<u64>,
    /// The sum of [`charged_bytes`] over all fragments.
    total_charged_bytes: usize,
}

impl Dictionary {
    /// Replaces the shared fragments that the receiver already has with references, and remembers
    /// the new ones. The sender calls this for each batch.
    pub(super) fn compress(&mut self, batch: &mut [wire::Envelope]) {
        self.compress_with_hash(batch, |bytes| FxBuildHasher.hash_one(bytes));
    }

    /// Compresses a batch with the given hash function, so that tests can provoke collisions.
    fn compress_with_hash(&mut self, batch: &mut [wire::Envelope], hash: impl Fn(&[u8]) -> u64) {
        self.clear_on_heartbeat(batch);

        for fragment in batch.iter_mut().filter(|fragment| fragment.is_shared) {
            fragment.key = hash(&fragment.payload);
            match self.fragments.get(&fragment.key) {
                Some(known) if *known == fragment.payload => fragment.payload = Bytes::new(),
                // The key is taken by other bytes, so this fragment bypasses the dictionary.
                Some(_) => fragment.is_shared = false,
                None => self.insert(fragment),
            }
        }
    }

    /// Replaces the references with their fragments, and remembers the new shared fragments. The
    /// receiver calls this for each batch.
    pub(super) fn expand(&mut self, batch: &mut [wire::Envelope]) -> Result<(), ExpandError> {
        self.clear_on_heartbeat(batch);

        let mut expanded_len = 0;
        for fragment in batch.iter_mut().filter(|fragment| fragment.is_shared) {
            let is_reference = fragment.payload.is_empty();
            match self.fragments.get(&fragment.key) {
                Some(known) if is_reference => fragment.payload = known.clone(),
                Some(_) => return Err(ExpandError::DuplicateKey),
                None if is_reference => return Err(ExpandError::UnknownKey),
                None => self.insert(fragment),
            }

            // Without this limit, a short batch of references could expand to gigabytes.
            expanded_len += fragment.payload.len();
            if expanded_len > BULK_BATCH_BYTES_MAX {
                return Err(ExpandError::BatchTooLong);
            }
        }
        Ok(())
    }

    /// Clears the dictionary if the batch is empty, which makes it a heartbeat.
    fn clear_on_heartbeat(&mut self, batch: &[wire::Envelope]) {
        if batch.is_empty() {
            *self = Self::default();
        }
    }

    /// Adds a fragment with a new key, after evicting the oldest ones to make room for it.
    fn insert(&mut self, fragment: &wire::Envelope) {
        self.total_charged_bytes += charged_bytes(&fragment.payload);
        while self.total_charged_bytes > DICTIONARY_BYTES_MAX {
            let Some(oldest_key) = self.eviction_order.pop_front() else {
                break;
            };
            let evicted = self
                .fragments
                .remove(&oldest_key)
                .expect("each key in the eviction order has a fragment");
            self.total_charged_bytes -= charged_bytes(&evicted);
        }

        // A slice would keep its whole buffer allocated.
        let copy = Bytes::copy_from_slice(&fragment.payload);
        let replaced = self.fragments.insert(fragment.key, copy);
        assert!(replaced.is_none(), "only unknown keys are inserted");
        self.eviction_order.push_back(fragment.key);
    }
}

/// The bytes that a fragment counts towards [`DICTIONARY_BYTES_MAX`]. The minimum bounds the number
/// of fragments.
fn charged_bytes(fragment: &[u8]) -> usize {
    fragment.len().max(SHARED_FRAGMENT_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn shared(byte: u8, len: usize) -> wire::Envelope {
        wire::Envelope {
            payload: vec![byte; len].into(),
            is_shared: true,
            ..wire::Envelope::default()
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn fragments_arrive_unchanged_despite_collisions_evictions_and_heartbeats(
            batches in prop::collection::vec(prop::option::weighted(0.99, any::<[u8; 2]>()), 0..200),
            keys in 1..400_u64,
        ) {
            let mut sender = Dictionary::default();
            let mut receiver = Dictionary::default();
            for bytes in batches {
                let piece = |byte| shared(byte, if byte % 8 == 0 { 1 } else { BULK_BATCH_BYTES_MAX / 2 });
                let sent: Vec<_> = bytes.into_iter().flatten().map(piece).collect();
                let mut batch = sent.clone();
                sender.compress_with_hash(&mut batch, |bytes| u64::from(bytes[0]) % keys);
                prop_assert_eq!(receiver.expand(&mut batch), Ok(()));
                prop_assert!(batch.iter().zip(&sent).all(|(one, other)| one.payload == other.payload));
                let held: usize = receiver.fragments.values().map(Bytes::len).sum();
                prop_assert!(held <= DICTIONARY_BYTES_MAX && (held == 0) == sent.is_empty());
            }
            prop_assert!(sender == receiver);
        }
    }

    #[test]
    fn bad_references_are_refused() {
        let expand =
            |lens: [usize; 2]| Dictionary::default().expand(&mut lens.map(|len| shared(1, len)));
        assert_eq!(expand([BULK_BATCH_BYTES_MAX / 2, 0]), Ok(()));
        assert_eq!(
            expand([BULK_BATCH_BYTES_MAX / 2 + 1, 0]),
            Err(ExpandError::BatchTooLong)
        );
        assert_eq!(expand([0, 1]), Err(ExpandError::UnknownKey));
        assert_eq!(expand([1, 1]), Err(ExpandError::DuplicateKey));
    }
}
