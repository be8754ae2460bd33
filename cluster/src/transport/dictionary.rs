//! The shared fragments that a stream has carried lately, so that a repeated one is sent as a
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

use super::send_queue::BATCH_LEN;

/// The shortest part that is shared. For less than a page, the lookup and two more fragments
/// outweigh the saving.
pub(super) const SHARED_LEN_MIN: usize = 4 << 10;
/// The size limit for a dictionary: a quarter of the smallest send queue. It is part of the
/// protocol.
pub(super) const BYTES_MAX: usize = 8 << 20;

#[derive(Default, PartialEq)]
pub(super) struct Dictionary {
    fragments: BTreeMap<u64, Bytes>,
    /// The keys of `fragments`, oldest first.
    order: VecDeque<u64>,
    /// A fragment counts as at least [`SHARED_LEN_MIN`] bytes, which bounds their number.
    bytes: usize,
}

impl Dictionary {
    /// The sender's step: replaces the shared fragments that the receiver has with references.
    pub(super) fn compress(&mut self, batch: &mut [wire::Envelope]) {
        self.compress_with(batch, |bytes| FxBuildHasher.hash_one(bytes));
    }

    fn compress_with(&mut self, batch: &mut [wire::Envelope], key: impl Fn(&[u8]) -> u64) {
        for piece in self.begin(batch) {
            piece.key = key(&piece.payload);
            match self.fragments.get(&piece.key) {
                Some(known) if *known == piece.payload => piece.payload = Bytes::new(),
                Some(_) => piece.is_shared = false,
                None => self.insert(piece),
            }
        }
    }

    /// The receiver's step: replaces the references with their fragments. An error says what the
    /// peer did wrong.
    pub(super) fn expand(&mut self, batch: &mut [wire::Envelope]) -> Result<(), &'static str> {
        let mut room = BATCH_LEN;
        for piece in self.begin(batch) {
            match (self.fragments.get(&piece.key), piece.payload.is_empty()) {
                (Some(known), true) => piece.payload = known.clone(),
                (None, false) => self.insert(piece),
                (None, true) => return Err("it referred to an unknown fragment"),
                (Some(_), false) => return Err("it sent two fragments with one key"),
            }
            room = room
                .checked_sub(piece.payload.len())
                .ok_or("its shared fragments exceed the size of a batch")?;
        }
        Ok(())
    }

    /// Returns the batch's shared fragments. If the batch is a heartbeat, clears the dictionary.
    fn begin<'a>(
        &mut self,
        batch: &'a mut [wire::Envelope],
    ) -> impl Iterator<Item = &'a mut wire::Envelope> + use<'a> {
        if batch.is_empty() {
            *self = Self::default();
        }
        batch.iter_mut().filter(|piece| piece.is_shared)
    }

    fn insert(&mut self, piece: &wire::Envelope) {
        self.bytes += piece.payload.len().max(SHARED_LEN_MIN);
        while self.bytes > BYTES_MAX
            && let Some(oldest) = self
                .order
                .pop_front()
                .and_then(|key| self.fragments.remove(&key))
        {
            self.bytes -= oldest.len().max(SHARED_LEN_MIN);
        }
        // A slice would keep its whole buffer allocated.
        self.fragments
            .insert(piece.key, Bytes::copy_from_slice(&piece.payload));
        self.order.push_back(piece.key);
    }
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
                let piece = |byte| shared(byte, if byte % 8 == 0 { 1 } else { BATCH_LEN / 2 });
                let sent: Vec<_> = bytes.into_iter().flatten().map(piece).collect();
                let mut batch = sent.clone();
                sender.compress_with(&mut batch, |bytes| u64::from(bytes[0]) % keys);
                prop_assert_eq!(receiver.expand(&mut batch), Ok(()));
                prop_assert!(batch.iter().zip(&sent).all(|(one, other)| one.payload == other.payload));
                let held: usize = receiver.fragments.values().map(Bytes::len).sum();
                prop_assert!(held <= BYTES_MAX && (held == 0) == sent.is_empty());
            }
            prop_assert!(sender == receiver);
        }
    }

    #[test]
    fn bad_references_are_refused() {
        let expand =
            |lens: [usize; 2]| Dictionary::default().expand(&mut lens.map(|len| shared(1, len)));
        assert_eq!(expand([BATCH_LEN / 2, 0]), Ok(()));
        assert_eq!(
            expand([BATCH_LEN / 2 + 1, 0]),
            Err("its shared fragments exceed the size of a batch")
        );
        assert_eq!(expand([0, 1]), Err("it referred to an unknown fragment"));
        assert_eq!(expand([1, 1]), Err("it sent two fragments with one key"));
    }
}
