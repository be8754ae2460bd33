//! Which [format version](warren_proto::version) this node supports, and which one its cluster
//! uses.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

pub use warren_proto::version::{FIRST, LATEST, NEXT};

/// The version that this node supports, and the one that its cluster has agreed on. Clones share
/// the state.
#[derive(Clone)]
pub struct Versions(Arc<Inner>);

struct Inner {
    supported: u16,
    agreed: AtomicU16,
}

impl Versions {
    /// Creates the versions of a node that supports formats up to `supported`. The agreed version
    /// starts at [`FIRST`].
    pub fn new(supported: u16) -> Self {
        Self(Arc::new(Inner {
            supported: supported.max(FIRST),
            agreed: AtomicU16::new(FIRST),
        }))
    }

    /// The newest format version that this node can apply.
    pub fn supported(&self) -> u16 {
        self.0.supported
    }

    /// The version that leaders stamp on new entries.
    pub fn agreed(&self) -> u16 {
        // A stale read is harmless: entries of the old version remain valid after the version was
        // raised.
        self.0.agreed.load(Ordering::Relaxed)
    }

    /// Records that the cluster has agreed on `version`. The agreed version never decreases.
    pub fn agree(&self, version: u16) {
        self.0.agreed.fetch_max(version, Ordering::Relaxed);
    }
}

impl Default for Versions {
    fn default() -> Self {
        Self::new(LATEST)
    }
}

impl fmt::Debug for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.agreed(), self.supported())
    }
}
