//! Tells which messages a peer link has carried lately, so that only those pay for the
//! [dictionary](super::dictionary).
//!
//! Nobody knows beforehand whether a delivery's message will go to another consumer on the same node.
//! Most do not. So a message is sent as it is the first time, and becomes a shared part when it is
//! seen again. A wrong guess only costs time or traffic.

use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU32, Ordering};

use rustc_hash::FxBuildHasher;

/// How many messages are remembered at most. That is as many as a dictionary can hold.
const SLOT_COUNT: usize = 2_048;
/// How many bytes at each end of a message tell it from others.
const SAMPLE_LEN: usize = 1 << 10;

/// The fingerprints of recent messages. A new one replaces the one that has its slot.
pub(super) struct Sightings(Box<[AtomicU32]>);

impl Default for Sightings {
    fn default() -> Self {
        Self((0..SLOT_COUNT).map(|_| AtomicU32::new(0)).collect())
    }
}

impl Sightings {
    /// Remembers `message`, and returns whether it was probably seen before.
    pub(super) fn record(&self, message: &[u8]) -> bool {
        let (front, rest) = message.split_at(message.len().min(SAMPLE_LEN));
        let back = &rest[rest.len().saturating_sub(SAMPLE_LEN)..];
        let hash = FxBuildHasher.hash_one((message.len(), front, back));

        let slot = &self.0[hash as usize % SLOT_COUNT];
        let fingerprint = (hash >> 32) as u32;
        slot.swap(fingerprint, Ordering::Relaxed) == fingerprint
    }
}
