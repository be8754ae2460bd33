//! Makes the copy of a damaged store fit on its disk.
//!
//! A copy only writes what is not in blob files, which is usually little. If even that does not
//! fit, the node leaves out entries of which the other nodes have [verified](copies) their copies,
//! and deletes the old store. Without an answer from the other nodes, it keeps everything and waits
//! for that answer or for free space.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;
use warren_cluster::group::salvage::{CopyOutcome, EntryFilter};
use warren_cluster::log;
use warren_cluster::log::bodies::{SHARED_BODY_BYTES_MIN, StrippedEntry};
use warren_cluster::tls::Credentials;
use warren_config::Config;
use warren_directory::clock;
use warren_directory::copies::{self, RemoteCopies};
use warren_host::data_dir::{DISK_RESERVE_FILE, remove_durably};
use warren_host::resources::free_disk_bytes;
use warren_operations::cluster::copies::VerifyCopies;
use warren_store::{COMPACTION_HEADROOM_BYTES, RocksStore};

use crate::{cluster_port, joining};

/// The free space that a full copy must leave for the node to run. A copy that did not fit is tried
/// again when the free space has grown by as much.
const HEADROOM_BYTES: u64 = 16 << 20;
/// How often the node checks the free space, and asks for the result of a verification.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After the other nodes have refused a verification, the node asks again only after this many
/// polls, because each request can make them read their whole stores.
const POLLS_PER_VERIFICATION_REQUEST: u64 = 20;
/// Time limit for one call to another node.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A function that copies the old store into a new one, leaving out the entries that the given
/// filter rejects.
type CopyStoreFn<'a> = &'a dyn Fn(EntryFilter<'_>) -> Result<NewStore, log::Error>;

/// The open copy of an old store.
pub(super) struct NewStore {
    pub(super) store: RocksStore,
    /// How much of the old store could be read.
    pub(super) copy_result: CopyOutcome,
}

/// A new store that fits on the disk.
pub(super) struct RebuiltStore {
    pub(super) new_store: NewStore,
    /// Whether entries were left out to make the copy fit. There is then no room to keep the old
    /// store.
    pub(super) has_omitted_entries: bool,
}

/// Why the node cannot make a smaller copy by leaving out entries.
#[derive(Debug, thiserror::Error)]
enum PartialCopyObstacle {
    #[error("it is to be put back as a whole")]
    MustBeWhole,
    #[error("it knows no other node: name one in cluster.seeds, if there is one")]
    NoOtherNode,
    #[error("the other nodes cannot vouch for their copies: {}", .0.join("; "))]
    NotVerified(Vec<String>),
    #[error("what it cannot read may belong to a queue that has no other replica")]
    UnreadableMayBeOnlyCopy,
    #[error("it would fill the disk while it fetches what it has given up")]
    NoRoomToFetch,
    #[error("what no other node has does not fit either")]
    StillTooLarge,
}

/// The result of trying to copy the store without some of its entries.
enum PartialCopyOutcome {
    Fits(Box<RebuiltStore>),
    Impossible(PartialCopyObstacle),
}

/// Which entries a partial copy of a damaged store keeps although other nodes have them.
#[derive(Clone, Copy)]
enum KeptEntries {
    /// Long entries, and short ones while half of the free space is left. The other half is for the
    /// entries that no other node has.
    LongAndSomeShort,
    /// Only long entries, whose bodies are in blob files. The copy hard-links those files, so these
    /// entries take no space, unless the file system has no hard links.
    Long,
    Nothing,
}

/// Calls `copy`, which makes a store in `new_store_dir`, until that store fits on the disk. Waits
/// for free space for as long as it takes. With `may_omit_entries`, also tries copies without
/// entries that other nodes have.
pub(super) async fn copy_to_fit(
    config: &Config,
    tls: Option<&Credentials>,
    new_store_dir: &Path,
    may_omit_entries: bool,
    copy: CopyStoreFn<'_>,
) -> anyhow::Result<RebuiltStore> {
    let copier = StoreCopier {
        config,
        tls,
        new_store_dir,
        may_omit_entries,
        copy,
    };
    remove_durably(new_store_dir)?;
    // Free the disk space that the reserve file holds. The node creates that file again when there
    // is room.
    remove_durably(&config.node.data_dir.join(DISK_RESERVE_FILE))?;

    loop {
        let free_before_copy = copier.free_bytes();
        if let Some(new_store) = copier.try_copy(&|_, _| true, HEADROOM_BYTES)? {
            return Ok(RebuiltStore {
                new_store,
                has_omitted_entries: false,
            });
        }
        if let Some(rebuilt) = copier.copy_partly_or_wait(free_before_copy).await? {
            return Ok(rebuilt);
        }
    }
}

/// The arguments of [`copy_to_fit`], which all its attempts share.
struct StoreCopier<'a> {
    config: &'a Config,
    tls: Option<&'a Credentials>,
    new_store_dir: &'a Path,
    may_omit_entries: bool,
    copy: CopyStoreFn<'a>,
}

impl StoreCopier<'_> {
    /// The free space on the data directory's disk. If it is unknown, it counts as unlimited.
    fn free_bytes(&self) -> u64 {
        free_disk_bytes(&self.config.node.data_dir).unwrap_or(u64::MAX)
    }

    /// Copies the entries that `keeps` accepts. If the copy does not fit, or leaves less than
    /// `free_bytes_min`, deletes it and returns `None`.
    fn try_copy(
        &self,
        keeps: EntryFilter<'_>,
        free_bytes_min: u64,
    ) -> anyhow::Result<Option<NewStore>> {
        match (self.copy)(keeps) {
            Ok(new) => {
                if self.free_bytes() >= free_bytes_min {
                    return Ok(Some(new));
                }
                // Close the store before its files are deleted.
                drop(new);
            }
            Err(log::Error::NoSpace { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        remove_durably(self.new_store_dir)?;
        Ok(None)
    }

    /// Tries to make a partial copy, after a full one did not fit into `free_before_copy` bytes.
    /// Returns `None` once the free space has grown enough to try a full copy again.
    async fn copy_partly_or_wait(
        &self,
        free_before_copy: u64,
    ) -> anyhow::Result<Option<RebuiltStore>> {
        let free_for_retry = free_before_copy.saturating_add(HEADROOM_BYTES);
        let mut should_ask_peers = self.may_omit_entries;
        let mut obstacle = PartialCopyObstacle::MustBeWhole;
        let mut polls: u64 = 0;

        while self.free_bytes() < free_for_retry {
            let is_request_due = polls.is_multiple_of(POLLS_PER_VERIFICATION_REQUEST);
            if is_request_due && should_ask_peers {
                match request_verified_copies(self.config, self.tls).await {
                    Ok(copies) => {
                        should_ask_peers = false;
                        match self.copy_partly(&copies, free_before_copy)? {
                            PartialCopyOutcome::Fits(rebuilt) => return Ok(Some(*rebuilt)),
                            PartialCopyOutcome::Impossible(reason) => obstacle = reason,
                        }
                        remove_durably(self.new_store_dir)?;
                    }
                    Err(reason) => obstacle = reason,
                }
            }
            if is_request_due {
                tracing::error!(
                    why = obstacle.to_string(),
                    free = free_before_copy,
                    "there is no room to rebuild the store: the node keeps all of it, and waits"
                );
            }
            sleep(POLL_INTERVAL).await;
            polls += 1;
        }
        Ok(None)
    }

    /// Copies the store with ever fewer of the entries that other nodes have, according to
    /// `copies`, until the copy fits into `free_before_copy` bytes.
    fn copy_partly(
        &self,
        copies: &[RemoteCopies],
        free_before_copy: u64,
    ) -> anyhow::Result<PartialCopyOutcome> {
        let attempts = [
            KeptEntries::LongAndSomeShort,
            KeptEntries::Long,
            KeptEntries::Nothing,
        ];
        for kept_entries in attempts {
            let omitted_bytes = Cell::new(0);
            let keeps = |group, entry: &StrippedEntry| {
                let is_on_other_nodes = copies::is_entry_copied(copies, group, entry.entry.index);
                if !is_on_other_nodes
                    || self.keeps_refetchable_entry(kept_entries, entry, free_before_copy)
                {
                    return true;
                }
                omitted_bytes.set(omitted_bytes.get() + entry.len() as u64);
                false
            };
            let Some(new_store) = self.try_copy(&keeps, 0)? else {
                continue;
            };

            if !new_store.copy_result.is_complete && !copies::is_every_queue_replicated(copies) {
                return Ok(PartialCopyOutcome::Impossible(
                    PartialCopyObstacle::UnreadableMayBeOnlyCopy,
                ));
            }
            if free_before_copy < omitted_bytes.get().min(COMPACTION_HEADROOM_BYTES) {
                return Ok(PartialCopyOutcome::Impossible(
                    PartialCopyObstacle::NoRoomToFetch,
                ));
            }
            return Ok(PartialCopyOutcome::Fits(Box::new(RebuiltStore {
                new_store,
                has_omitted_entries: true,
            })));
        }
        Ok(PartialCopyOutcome::Impossible(
            PartialCopyObstacle::StillTooLarge,
        ))
    }

    /// Whether a partial copy keeps `entry`, which it could also fetch from other nodes later.
    fn keeps_refetchable_entry(
        &self,
        kept: KeptEntries,
        entry: &StrippedEntry,
        free_before_copy: u64,
    ) -> bool {
        let is_long = entry.len_with_bodies() >= SHARED_BODY_BYTES_MIN;
        match kept {
            KeptEntries::LongAndSomeShort => {
                is_long || self.free_bytes() > HEADROOM_BYTES + free_before_copy / 2
            }
            KeptEntries::Long => is_long,
            KeptEntries::Nothing => false,
        }
    }
}

/// Asks the cluster to verify its stores, and returns which of this node's entries have intact
/// copies there. Tries one known node after the other, until one does not refuse.
async fn request_verified_copies(
    config: &Config,
    tls: Option<&Credentials>,
) -> Result<Vec<RemoteCopies>, PartialCopyObstacle> {
    let addresses = other_nodes_addresses(config);
    if addresses.is_empty() {
        return Err(PartialCopyObstacle::NoOtherNode);
    }
    let request = VerifyCopies {
        node: config.node.name.clone(),
        id: clock::wall_clock_ms(),
    };

    let mut refusals = Vec::new();
    for address in addresses {
        loop {
            let tls = tls.cloned();
            match cluster_port::perform_on(&config.cluster, &address, tls, &request, CALL_TIMEOUT)
                .await
            {
                // The verification is still running.
                Ok(rows) if rows.is_empty() => sleep(POLL_INTERVAL).await,
                // The first row only says that the verification has ended.
                Ok(rows) => return Ok(rows.into_iter().filter_map(|row| row.0).collect()),
                Err(failure) => {
                    refusals.push(failure.text);
                    break;
                }
            }
        }
    }
    Err(PartialCopyObstacle::NotVerified(refusals))
}

/// The addresses of the other nodes: first the seeds, then the members at the time of joining.
fn other_nodes_addresses(config: &Config) -> Vec<String> {
    let own_name = config.node.name.as_str();
    let mut addresses = Vec::new();
    for seed in &config.cluster.seeds {
        if seed.name != own_name {
            addresses.push(seed.address.to_string());
        }
    }
    if let Ok(Some(joined)) = joining::read_join_record(&config.node.data_dir) {
        addresses.extend(joined.peers(own_name).into_iter().map(|peer| peer.address));
    }
    addresses
}
