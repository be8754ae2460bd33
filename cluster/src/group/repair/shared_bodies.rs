//! What the repairs of one node know about shared bodies: large message bodies that the entries of
//! several groups have in common.
//!
//! The store keeps a shared body once for all groups. So one read verifies it, and one answer
//! repairs it, for all groups that hold it.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::log::bodies::BodyKey;

/// A node remembers at most this many message bodies as verified, which takes about 1 MiB. Then it
/// forgets them all and starts again.
const VERIFIED_BODIES_MAX: usize = 1 << 14;

/// The shared bodies that a node's repairs have asked for or verified. With it, the groups that
/// hold a body do not each read it and fetch it again.
#[derive(Debug, Default)]
pub struct SharedBodyRepairTracker {
    /// The bodies for which some repair has asked its peers.
    requested_keys: Mutex<BTreeSet<BodyKey>>,
    /// The bodies that some repair has recently read without an error.
    verified_keys: Mutex<BTreeSet<BodyKey>>,
}

impl SharedBodyRepairTracker {
    /// Whether a repair has recently read this body without an error.
    pub(super) fn is_verified(&self, key: &BodyKey) -> bool {
        self.verified_keys.lock().contains(key)
    }

    /// Records that these bodies were read without an error.
    pub(super) fn mark_verified(&self, keys: impl Iterator<Item = BodyKey>) {
        let mut verified = self.verified_keys.lock();
        if verified.len() >= VERIFIED_BODIES_MAX {
            verified.clear();
        }
        verified.extend(keys);
    }
}

/// The shared bodies that one repair has asked for on behalf of its node. Dropping the reservation
/// lets other repairs ask for them.
#[derive(Debug, Default)]
pub(super) struct BodyReservation {
    tracker: Arc<SharedBodyRepairTracker>,
    reserved_keys: Vec<BodyKey>,
}

impl BodyReservation {
    /// Creates a reservation that holds no body yet.
    pub(super) fn new(tracker: Arc<SharedBodyRepairTracker>) -> Self {
        let reserved_keys = Vec::new();
        Self {
            tracker,
            reserved_keys,
        }
    }

    /// Reserves those of `keys` that are not reserved yet, and returns their number.
    pub(super) fn reserve(&mut self, keys: &[BodyKey]) -> usize {
        let mut requested = self.tracker.requested_keys.lock();
        let old_count = self.reserved_keys.len();
        for key in keys {
            let is_new = requested.insert(*key);
            if is_new {
                self.reserved_keys.push(*key);
            }
        }
        self.reserved_keys.len() - old_count
    }
}

impl Drop for BodyReservation {
    fn drop(&mut self) {
        let mut requested = self.tracker.requested_keys.lock();
        for key in &self.reserved_keys {
            requested.remove(key);
        }
    }
}
