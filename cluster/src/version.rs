//! Which [format version](warren_proto::version) this node supports, and which one its cluster
//! uses.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

pub use warren_proto::version::{LATEST, NEXT_FOR_UPGRADE_TESTS, OLDEST_SUPPORTED};

/// The newest format version that this node supports, and the format version that its cluster
/// currently uses. Clones share the state.
#[derive(Clone)]
pub struct FormatVersions(Arc<Inner>);

struct Inner {
    newest_supported: u16,
    cluster_version: AtomicU16,
}

impl FormatVersions {
    /// Creates the versions of a node that supports formats up to `supported`. The agreed version
    /// starts at [`OLDEST_SUPPORTED`].
    pub fn new(supported: u16) -> Self {
        Self(Arc::new(Inner {
            newest_supported: supported.max(OLDEST_SUPPORTED),
            cluster_version: AtomicU16::new(OLDEST_SUPPORTED),
        }))
    }

    /// The newest format version that this node can apply.
    pub fn newest_supported(&self) -> u16 {
        self.0.newest_supported
    }

    /// The version that leaders stamp on new entries.
    pub fn cluster_version(&self) -> u16 {
        // A stale read is harmless: entries of the old version remain valid after the version was
        // raised.
        self.0.cluster_version.load(Ordering::Relaxed)
    }

    /// Records that the cluster has agreed on `version`. The agreed version never decreases.
    pub fn raise_cluster_version(&self, version: u16) {
        self.0.cluster_version.fetch_max(version, Ordering::Relaxed);
    }
}

impl Default for FormatVersions {
    fn default() -> Self {
        Self::new(LATEST)
    }
}

impl fmt::Debug for FormatVersions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} of {}",
            self.cluster_version(),
            self.newest_supported()
        )
    }
}
