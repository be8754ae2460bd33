//! Tells whether anybody has changed the definitions that a lone node got from its configuration.
//!
//! The configuration may have changed since, so the node remembers a fingerprint of those definitions
//! in [`INITIAL_DEFINITIONS_FILE`].

use std::path::Path;

use warren_host::data_dir::{self, INITIAL_DEFINITIONS_FILE};
use warren_machines::metadata::Catalog;

use super::export::fingerprint;

/// Records in the data directory `dir` that the definitions in `catalog` all come from the node's
/// configuration.
///
/// # Errors
///
/// Fails if the file cannot be written.
pub fn remember(dir: &Path, catalog: &Catalog) -> anyhow::Result<()> {
    data_dir::store_json(&dir.join(INITIAL_DEFINITIONS_FILE), &fingerprint(catalog))
}

/// Whether the definitions in `catalog` are those of the last [`remember`], and no queue is paused.
/// False if that cannot be told.
pub fn are_unchanged(dir: &Path, catalog: &Catalog) -> bool {
    let file = dir.join(INITIAL_DEFINITIONS_FILE);
    let Ok(Some(remembered)) = data_dir::load_json::<String>(&file, "a fingerprint") else {
        return false;
    };
    remembered == fingerprint(catalog) && catalog.all_queues().all(|queue| queue.pause.is_none())
}
