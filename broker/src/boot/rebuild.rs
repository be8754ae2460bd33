//! Replaces a store that is damaged or outdated, and looks for damage while the node runs.
//!
//! ```text
//! a file of the store is damaged ─▶ DATA_DIR/damage ───┐    what can be read is copied into a new store,
//! the store may have lost writes ─▶ DATA_DIR/outdated ─┼─▶  the old one moves to DATA_DIR/set-aside/TIME,
//! an operator ────────────────────▶ DATA_DIR/rebuild ──┘    and each replica repairs its gaps
//! ```
//!
//! A single damaged entry needs none of this. The new store shares the old one's blob files, and
//! [`room`] decides what happens if the rest does not fit. [`salvage::copy_store`] decides which
//! replicas keep their votes. A store is *outdated* if it may have lost writes that it had synced.
//! A cluster of one cannot tell what its store has lost, so only an operator can make it go on with
//! such a store.
//!
//! A *set-aside* store is a replaced one that is kept until the node has caught up. The *scrub*
//! reads the whole store in the background to find damage early.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use warren_cluster::group::salvage::{self, CopyOutcome, EntryFilter, StoredVoters};
use warren_cluster::group::{DiskSpace, Event};
use warren_cluster::log::scrub::{Scrub, ScrubProgress};
use warren_cluster::log::{self, LogStore, ReplicaState, StoreIdentity, Write};
use warren_cluster::tls::Credentials;
use warren_cluster::{GroupId, NodeId};
use warren_config::Config;
use warren_directory::directory::{Directory, Inbound};
use warren_directory::{clock, fatal};
use warren_host::data_dir::{
    self, DIRECTORY_ID_FILE, FORCED_RECOVERY_FILE, INCARNATION_FILE, JOIN_REPLY_FILE,
    LOG_DAMAGE_FILE, LOG_DIR, LOG_OUTDATED_FILE, LOG_REPLACEMENT_TIMES_FILE, REBUILD_ORDER_FILE,
    REPLACED_LOGS_DIR, remove_durably,
};
use warren_machines::metadata::{GROUP_ID, View};
use warren_model::name::node_id_from_name;
use warren_operations::Broker;
use warren_operations::cluster::copies;
use warren_operations::cluster::copies::Verification;
use warren_operations::node::facts;
use warren_replicas::queue::bodies::find_bodies;
use warren_store::{DamagedStore, RocksStore, UnreadablePolicy};

mod room;

/// The directory in which the new store is prepared.
pub(super) const NEW_STORE_DIR: &str = "log.new";
/// The directory to which an old store moves if there is no room to set it aside.
const DISCARDED_STORE_DIR: &str = "log.old";
/// The marker file in a replaced store that keeps the node from deleting it. It names the queues of
/// which that store may have the only copy.
const KEEP_MARKER_FILE: &str = "KEPT-FOR";
/// The marker file in a replaced store that says that all of it was copied into the new store.
const FULLY_COPIED_MARKER_FILE: &str = "COPIED";
/// After this many replacements of the store within [`REPLACEMENT_WINDOW_MS`], the disk counts as
/// failing, and only an operator can order another one.
const RECENT_REPLACEMENTS_MAX: usize = 3;
/// How long a replacement of the store counts as recent.
const REPLACEMENT_WINDOW_MS: u64 = 3_600_000;
/// How much the scrub (the background search for damage) reads between two pauses. That takes about
/// 3 % of a slow cloud volume's throughput.
const SCRUB_STEP_BYTES: usize = 1 << 20;
/// The pause between two steps of the scrub.
const SCRUB_STEP_PAUSE: Duration = Duration::from_millis(250);
/// The pause between two passes of the scrub over the whole store.
const SCRUB_PASS_PAUSE: Duration = Duration::from_secs(6 * 3_600);
/// How often a node that still keeps a replaced store checks whether its replicas have caught up.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The longest random delay before a node restarts because its scrub has found damage. If several
/// nodes have damage, the later ones then see that the first has begun, and wait for it.
const RESTART_JITTER_MAX: Duration = Duration::from_secs(60);

/// Deletes the directories that an interrupted replacement of the store has left behind, unless
/// they are needed to finish it.
pub(super) fn delete_replacement_leftovers(data_dir: &Path) -> anyhow::Result<()> {
    remove_durably(&data_dir.join(DISCARDED_STORE_DIR))?;

    // Without an old store, the new one is complete and only has to be renamed.
    if data_dir.join(LOG_DIR).exists() {
        remove_durably(&data_dir.join(NEW_STORE_DIR))?;
    }
    Ok(())
}

/// Replaces the store if one of the marker files [`LOG_DAMAGE_FILE`], [`LOG_OUTDATED_FILE`] and
/// [`REBUILD_ORDER_FILE`] exists. Resumes a replacement that was interrupted.
///
/// # Errors
/// [`log::Error::DamagedStore`] if only an operator may replace this store.
pub(super) async fn replace_store_if_marked(
    config: &Config,
    identity: &StoreIdentity,
    tls: Option<&Credentials>,
) -> anyhow::Result<()> {
    let dir = &config.node.data_dir;
    handle_garbled_number_files(dir)?;

    let markers =
        [LOG_DAMAGE_FILE, LOG_OUTDATED_FILE, REBUILD_ORDER_FILE].map(|name| dir.join(name));
    if !markers.iter().any(|marker| marker.exists()) {
        return Ok(());
    }

    let log = dir.join(LOG_DIR);
    let new_log = dir.join(NEW_STORE_DIR);
    let source = store_to_copy(dir)?;
    if source != log {
        fs::create_dir_all(&log).with_context(|| format!("{} cannot be made", log.display()))?;
    }

    // If the old store is missing, an interrupted replacement has already moved it away.
    if log.exists() {
        let replacement = StoreReplacement {
            config,
            identity,
            dir,
            store_dir: &log,
            new_store_dir: &new_log,
            source_dir: &source,
            reason: replacement_reason(dir),
        };
        replacement.copy_and_move_old_store(tls).await?;
    }
    if new_log.exists() {
        data_dir::rename_durably(&new_log, &log)?;
    }

    // The markers go last, so that a start after a crash gets here again.
    for marker in &markers {
        remove_durably(marker)?;
    }
    Ok(())
}

/// Handles damage to the files that each hold one number. A garbled [`INCARNATION_FILE`] file is
/// deleted. If the [`DIRECTORY_ID_FILE`] file is garbled, the store is marked as damaged.
fn handle_garbled_number_files(dir: &Path) -> anyhow::Result<()> {
    let incarnation_file = dir.join(INCARNATION_FILE);
    if data_dir::is_number_file_corrupt(&incarnation_file)? {
        tracing::warn!("the file {INCARNATION_FILE} is damaged; the clock takes its place");
        remove_durably(&incarnation_file)?;
    }

    let damage_marker = dir.join(LOG_DAMAGE_FILE);
    if data_dir::is_number_file_corrupt(&dir.join(DIRECTORY_ID_FILE))? && !damage_marker.exists() {
        let reason = format!("the file {DIRECTORY_ID_FILE} does not hold a number");
        data_dir::store_text(&damage_marker, &reason)?;
    }
    Ok(())
}

/// Reads from the marker files why the store must be replaced.
fn replacement_reason(dir: &Path) -> String {
    fs::read_to_string(dir.join(LOG_OUTDATED_FILE))
        .or_else(|_| fs::read_to_string(dir.join(LOG_DAMAGE_FILE)))
        .unwrap_or_else(|_| "an operator has asked for it".to_owned())
}

/// Returns the directory of the store to copy from: the set-aside store that an operator has named
/// in the file [`REBUILD_ORDER_FILE`], or else the present store.
fn store_to_copy(dir: &Path) -> anyhow::Result<PathBuf> {
    let rebuild_marker = dir.join(REBUILD_ORDER_FILE);
    let name = fs::read_to_string(&rebuild_marker).unwrap_or_default();
    if name.trim().is_empty() {
        return Ok(dir.join(LOG_DIR));
    }

    for store in set_aside_stores(dir) {
        if name.trim().parse() == Ok(store.set_aside_at_ms) {
            return Ok(store.path);
        }
    }
    anyhow::bail!(
        "{} must be empty or name a directory in {REPLACED_LOGS_DIR}, not {name:?}",
        rebuild_marker.display()
    )
}

/// One attempt to replace the node's store with a copy.
struct StoreReplacement<'a> {
    config: &'a Config,
    identity: &'a StoreIdentity,
    /// The node's data directory.
    dir: &'a Path,
    /// The directory of the present store.
    store_dir: &'a Path,
    /// The directory in which the copy is made.
    new_store_dir: &'a Path,
    /// The directory of the store that is copied: `log`, or an earlier, set-aside store that an
    /// operator wants back.
    source_dir: &'a Path,
    /// Why the store is replaced, for the log and for error messages.
    reason: String,
}

impl StoreReplacement<'_> {
    /// Copies the old store from `source` into `new_log`, and moves the present store out of `log`.
    /// The new store is closed on return, so that the caller can rename it.
    async fn copy_and_move_old_store(&self, tls: Option<&Credentials>) -> anyhow::Result<()> {
        let mut replaced_at_ms = self.recent_replacement_times_ms();
        if replaced_at_ms.len() >= RECENT_REPLACEMENTS_MAX && !self.is_ordered_by_operator() {
            return self.abort_with_advice(&format!(
                "it was replaced {RECENT_REPLACEMENTS_MAX} times in the last hour. Check the disk, \
                 then"
            ));
        }

        let rebuilt = self.copy_when_it_fits(tls).await?;
        let copied = &rebuilt.new_store.copy_result;
        self.handle_sole_metadata_replica(&rebuilt.new_store.store)?;

        let id_file = self.dir.join(DIRECTORY_ID_FILE);
        if !copied.has_all_replicas || data_dir::is_number_file_corrupt(&id_file)? {
            // A new id tells the cluster, and this node's replicas, that earlier replicas were
            // lost.
            let new_id = data_dir::store_next_incarnation(&self.dir.join(INCARNATION_FILE))?;
            data_dir::store_number(&id_file, new_id)?;
            remove_durably(&self.dir.join(FORCED_RECOVERY_FILE))?;
        }

        // These two files decide later whether a set-aside store may be deleted.
        if copied.is_complete {
            data_dir::store_text(&self.source_dir.join(FULLY_COPIED_MARKER_FILE), "")?;
        }
        if self.source_dir != self.store_dir {
            data_dir::store_text(
                &self.store_dir.join(KEEP_MARKER_FILE),
                "all queues: an older store has taken its place",
            )?;
        }

        replaced_at_ms.push(clock::wall_clock_ms());
        data_dir::store_json(&self.dir.join(LOG_REPLACEMENT_TIMES_FILE), &replaced_at_ms)?;
        self.move_old_store(&rebuilt)
    }

    /// Whether an operator has created the file [`REBUILD_ORDER_FILE`], and so accepts that data
    /// may be lost.
    fn is_ordered_by_operator(&self) -> bool {
        self.dir.join(REBUILD_ORDER_FILE).exists()
    }

    /// Returns the wall-clock times, in milliseconds, of the store's replacements within
    /// [`REPLACEMENT_WINDOW_MS`]. An unreadable list counts as empty.
    fn recent_replacement_times_ms(&self) -> Vec<u64> {
        let stored = data_dir::load_json(&self.dir.join(LOG_REPLACEMENT_TIMES_FILE), "a list");
        let mut times_ms: Vec<u64> = stored.ok().flatten().unwrap_or_default();
        times_ms.retain(|at_ms| at_ms.abs_diff(clock::wall_clock_ms()) < REPLACEMENT_WINDOW_MS);
        times_ms
    }

    /// Abandons the replacement, and deletes the new store and the damage marker. Always fails,
    /// with an error that tells the operator how to order the replacement. `advice` is the first
    /// part of that instruction.
    fn abort_with_advice(&self, advice: &str) -> anyhow::Result<()> {
        remove_durably(self.new_store_dir)?;
        // The next start may try the store again: it finds the damage anew, unless the operator
        // has repaired it.
        remove_durably(&self.dir.join(LOG_DAMAGE_FILE))?;

        let reason = format!(
            "{}; {advice} create the file {} to go on with what can be read",
            self.reason,
            self.dir.join(REBUILD_ORDER_FILE).display()
        );
        let path = self.store_dir.to_owned();
        Err(log::Error::DamagedStore { path, reason }.into())
    }

    /// Copies the old store into a new one, and waits for disk space if necessary. After a failure,
    /// deletes the partial copy.
    async fn copy_when_it_fits(
        &self,
        tls: Option<&Credentials>,
    ) -> anyhow::Result<room::RebuiltStore> {
        let copy = |keeps: EntryFilter<'_>| self.copy_store(keeps);
        // A set-aside store that an operator wants back is only copied as a whole.
        let may_omit_entries = self.source_dir == self.store_dir;
        let result = room::copy_to_fit(
            self.config,
            tls,
            self.new_store_dir,
            may_omit_entries,
            &copy,
        )
        .await;

        if result.is_err() {
            tracing::error!(
                reason = self.reason,
                "the store cannot be rebuilt, and is unchanged"
            );
            // The copy's error is the one to report. The next start deletes what is left.
            let _ = remove_durably(self.new_store_dir);
        }
        result
    }

    /// Copies what can be read from the source into a new store, except for the entries that
    /// `keeps` rejects.
    fn copy_store(&self, keeps: EntryFilter<'_>) -> Result<room::NewStore, log::Error> {
        let is_outdated = self.dir.join(LOG_OUTDATED_FILE).exists();
        let is_ordered = self.is_ordered_by_operator();
        let store =
            RocksStore::open(self.new_store_dir, self.identity)?.with_body_sharing(find_bodies);

        let unreadable = if is_ordered {
            UnreadablePolicy::TreatAsDamage
        } else {
            UnreadablePolicy::Fail
        };
        let old = match DamagedStore::open(self.source_dir, self.identity, unreadable) {
            Ok(old) => Arc::new(old),
            Err(error) if error.is_damage() => {
                tracing::error!(%error, "nothing can be read from the old store");
                let copy_result = CopyOutcome::default();
                return Ok(room::NewStore { store, copy_result });
            }
            Err(error) => return Err(error),
        };

        store.reuse_blob_files_of(&old);
        let may_lack_synced_writes = is_outdated || is_ordered || old.may_have_lost_writes();
        let mut copy_result = salvage::copy_store(&*old, &store, may_lack_synced_writes, keeps)?;
        if copy_result.is_complete && old.may_have_lost_writes() {
            copy_result.is_complete = false;
        }
        Ok(room::NewStore { store, copy_result })
    }

    /// Handles a cluster of one node whose metadata are missing or may be incomplete in
    /// `new_store`. No other node can restore them, so the replacement is refused unless an
    /// operator has ordered it. With that order, the replica of the metadata is marked as complete,
    /// so that it may vote again.
    fn handle_sole_metadata_replica(&self, new_store: &RocksStore) -> anyhow::Result<()> {
        let own_name = &self.config.node.name;
        let seeds = &self.config.cluster.seeds;
        let has_other_seeds = seeds.iter().any(|seed| seed.name != *own_name);
        let voters = salvage::classify_voters(new_store, GROUP_ID, node_id_from_name(own_name))?;
        let metadata_state = new_store.replica_state(GROUP_ID)?;

        // If the store does not know the voters, the seeds and the join record show whether the
        // cluster has other nodes.
        let is_alone = match voters {
            StoredVoters::OnlyThisNode => true,
            StoredVoters::Other => false,
            StoredVoters::NoReplica => !has_other_seeds && !self.dir.join(JOIN_REPLY_FILE).exists(),
        };
        let may_have_lost_metadata = metadata_state
            .as_ref()
            .is_none_or(|state| state.may_have_lost_log);
        if !is_alone || !may_have_lost_metadata {
            return Ok(());
        }
        if !self.is_ordered_by_operator() {
            return self.abort_with_advice("no other node has its data. Restore a backup, or");
        }

        // For a queue's only replica, the metadata decide whether it may vote again. For the
        // metadata's own replica, the operator's order decides.
        let mut writes = Vec::new();
        if let Some(mut state) = metadata_state {
            state.may_have_lost_log = false;
            state.is_salvaged = false;
            writes.push(Write::ReplicaState {
                group: GROUP_ID,
                state,
            });
        }
        let sync = true;
        new_store.write(&writes, sync)?;
        Ok(())
    }

    /// Moves the present store into [`REPLACED_LOGS_DIR`], or deletes it if there is no room for
    /// both stores.
    fn move_old_store(&self, rebuilt: &room::RebuiltStore) -> anyhow::Result<()> {
        let set_aside_dir = self.dir.join(REPLACED_LOGS_DIR);
        let destination = set_aside_dir.join(clock::wall_clock_ms().to_string());
        fs::create_dir_all(&set_aside_dir)
            .with_context(|| format!("{} cannot be made", destination.display()))?;

        if rebuilt.has_omitted_entries {
            // Renaming is atomic and deleting is not: a crash must not leave half a store in `log`.
            let discarded = self.dir.join(DISCARDED_STORE_DIR);
            data_dir::rename_durably(self.store_dir, &discarded)?;
            remove_durably(&discarded)?;
            tracing::warn!(
                reason = self.reason,
                "the store is replaced by a part of it; the node fetches the rest from the others"
            );
        } else {
            data_dir::rename_durably(self.store_dir, &destination)?;
            tracing::warn!(
                reason = self.reason,
                is_complete = rebuilt.new_store.copy_result.is_complete,
                place = %destination.display(),
                "the store is copied and set aside; it takes disk space until the node has caught \
                 up"
            );
        }
        Ok(())
    }
}

/// An old store that a replacement has moved into [`REPLACED_LOGS_DIR`].
struct SetAsideStore {
    /// The name of the store's directory: a time in milliseconds since 1970.
    set_aside_at_ms: u64,
    path: PathBuf,
}

/// Lists the set-aside stores of a data directory. Skips what cannot be read or has another name.
fn set_aside_stores(data_dir: &Path) -> impl Iterator<Item = SetAsideStore> + use<> {
    readable_entries(&data_dir.join(REPLACED_LOGS_DIR)).filter_map(|entry| {
        let set_aside_at_ms = entry.file_name().to_str()?.parse().ok()?;
        Some(SetAsideStore {
            set_aside_at_ms,
            path: entry.path(),
        })
    })
}

/// Lists a directory, and ignores all errors.
fn readable_entries(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.filter_map(Result::ok)
}

/// Whether the replaced store in `store_dir` was copied completely, and is not marked to be kept.
fn is_fully_copied(store_dir: &Path) -> bool {
    store_dir.join(FULLY_COPIED_MARKER_FILE).exists() && !store_dir.join(KEEP_MARKER_FILE).exists()
}

/// Deletes the replaced stores that were copied completely, for a node that is short of disk space
/// at its start.
pub(super) fn delete_copied_stores(data_dir: &Path) -> anyhow::Result<()> {
    // An operator's order to rebuild may name one of those stores as its source.
    if data_dir.join(REBUILD_ORDER_FILE).exists() {
        return Ok(());
    }

    for store in set_aside_stores(data_dir) {
        if is_fully_copied(&store.path) {
            tracing::info!(
                place = %store.path.display(),
                "space is short: the node deletes a store that it had set aside"
            );
            remove_durably(&store.path)?;
        }
    }
    Ok(())
}

/// Returns how many bytes deleting the store in `store_dir` would free: the size of the files that
/// it does not share with another store by hard links.
fn unshared_bytes(store_dir: &Path) -> u64 {
    readable_entries(store_dir)
        .filter_map(|entry| entry.metadata().ok())
        .filter(|file| file.nlink() == 1)
        .map(|file| file.len())
        .sum()
}

/// What one pass of the scrub, which reads the whole store to find damage, has found.
enum ScrubOutcome {
    /// Every record could be read.
    Intact,
    /// Some records are damaged. Their replicas were told, and repair them.
    DamagedRecords,
    /// The pass has ended early, at an error that no replica can repair.
    Failed(log::Error),
}

/// A pass over the store in search of damage, and the result of its latest step.
struct ScrubStep {
    pass: Scrub,
    progress: Result<ScrubProgress, log::Error>,
}

/// Reads the next [`SCRUB_STEP_BYTES`] of `pass`, or of a new pass if there is none. Blocks.
///
/// # Errors
/// Fails if a new pass cannot begin. An error of the step itself is in [`ScrubStep::progress`].
fn scrub_step(store: &dyn LogStore, pass: Option<Scrub>) -> Result<ScrubStep, log::Error> {
    let mut pass = match pass {
        Some(pass) => pass,
        None => Scrub::new(store)?,
    };
    let progress = pass.step(store, SCRUB_STEP_BYTES);
    Ok(ScrubStep { pass, progress })
}

/// The background work on the store of a running node: deletes replaced stores, scrubs the store
/// (reads all of it to find damage early), and verifies the store when another node asks.
pub(super) struct StoreMaintenance {
    pub(super) data_dir: PathBuf,
    pub(super) node: NodeId,
    pub(super) store: Arc<dyn LogStore>,
    pub(super) disk_space: Arc<DiskSpace>,
    pub(super) view: View,
    pub(super) directory: Arc<Directory>,
    pub(super) broker: Broker,
}

impl StoreMaintenance {
    /// Waits until `has_joined` becomes true, and then maintains the store for as long as the node
    /// runs.
    pub(super) async fn run(self, mut has_joined: watch::Receiver<bool>) {
        if has_joined.wait_for(|has_joined| *has_joined).await.is_err() {
            return;
        }
        tokio::join!(
            self.delete_old_stores_then_scrub(),
            self.verify_on_request()
        );
    }

    /// Answers other nodes' requests to verify this store, by reading all of it without pauses. A
    /// node asks if it has no [`room`] to copy all of its own damaged store, and must rely on the
    /// copies here.
    async fn verify_on_request(&self) {
        let mut requests = copies::verification(&self.broker).subscribe();
        let is_unanswered = |request: &Verification| request.id > 0 && request.is_intact.is_none();
        loop {
            let id = match requests.wait_for(is_unanswered).await {
                Ok(request) => request.id,
                Err(_closed) => return,
            };
            tracing::info!(
                "the node verifies its store for another that has no room to rebuild its own"
            );
            let outcome = self.scan_store_for_damage(Duration::ZERO).await;
            let is_intact = matches!(outcome, Ok(ScrubOutcome::Intact));

            copies::verification(&self.broker).send_if_modified(|latest| {
                // A request that has arrived meanwhile needs a pass of its own.
                if latest.id != id {
                    return false;
                }
                latest.is_intact = Some(is_intact);
                true
            });
        }
    }

    /// Deletes each replaced store once it is not needed, and then periodically reads the present
    /// store to find damage. Never returns.
    async fn delete_old_stores_then_scrub(&self) {
        for store in set_aside_stores(&self.data_dir) {
            if let Err(error) = self.delete_when_unneeded(store.path.clone()).await {
                tracing::error!(place = %store.path.display(), %error, "a set-aside store stays");
            }
        }

        loop {
            if let Err(error) = self.scrub().await {
                tracing::error!(%error, "the scrub of the store has failed");
            }
            sleep(SCRUB_PASS_PAUSE).await;
        }
    }

    /// Waits until the replaced store in `store_dir` is not needed, and deletes it.
    ///
    /// # Errors
    /// Fails, and keeps the store for good, if not all of it could be copied and a queue has lost
    /// entries or has no replica on another node.
    async fn delete_when_unneeded(&self, store_dir: PathBuf) -> anyhow::Result<()> {
        while self.is_still_needed(&store_dir).await? {
            sleep(CATCH_UP_POLL_INTERVAL).await;
        }

        let kept_for = store_dir.join(KEEP_MARKER_FILE);
        let at_risk = self.data_without_other_copy();
        if !at_risk.is_empty()
            && !store_dir.join(FULLY_COPIED_MARKER_FILE).exists()
            && !kept_for.exists()
        {
            data_dir::store_text(&kept_for, &at_risk.join("\n"))?;
        }
        anyhow::ensure!(
            !kept_for.exists(),
            "it may have the only copy of messages of the queues in its file {KEEP_MARKER_FILE}; \
             delete it when you have checked them"
        );

        tracing::info!(
            place = %store_dir.display(),
            "the node has caught up, and deletes the store that it had set aside"
        );
        spawn_blocking(move || fs::remove_dir_all(store_dir)).await??;
        Ok(())
    }

    /// Names, for an operator, the queues and definitions of which a replaced store may have the
    /// only copy: those without a replica on another node, and those whose repair has gone on
    /// without some entries.
    fn data_without_other_copy(&self) -> Vec<String> {
        let catalog = self.view.catalog();
        let mut names = Vec::new();
        for queue in catalog.all_queues() {
            if queue.replicas() == [self.node] || self.has_unrepairable_entries(queue.group) {
                names.push(queue.resource().to_string());
            }
        }
        if catalog.nodes().count() == 1 || self.has_unrepairable_entries(GROUP_ID) {
            names.push("all definitions, and the queues in them".to_owned());
        }
        names
    }

    /// Whether a repair of this node's replica of `group` has gone on without an entry of which no
    /// replica had a copy.
    fn has_unrepairable_entries(&self, group: GroupId) -> bool {
        matches!(self.store.replica_state(group), Ok(Some(state)) if state.has_given_up)
    }

    /// Whether the replaced store in `store_dir` must still be kept.
    ///
    /// Normally it is kept until every replica has caught up. If its disk space is needed, it is
    /// only kept until the repairs have shown whether another node has what could not be copied.
    async fn is_still_needed(&self, store_dir: &Path) -> anyhow::Result<bool> {
        let store_dir = store_dir.to_owned();
        let inspect = move || (unshared_bytes(&store_dir), is_fully_copied(&store_dir));
        let (bytes, is_copied) = spawn_blocking(inspect).await?;

        let has_caught_up = |state: &ReplicaState| !state.may_have_lost_log && is_repaired(state);
        if self.all_replicas_satisfy(has_caught_up).await? {
            return Ok(false);
        }
        if self.disk_space.has_room_for_optional_data(bytes) {
            return Ok(true);
        }
        if is_copied {
            return Ok(false);
        }

        let are_all_repaired = self.all_replicas_satisfy(is_repaired).await?;
        Ok(!are_all_repaired)
    }

    /// Whether each replica that this node should have is stored, with a state that passes `test`.
    async fn all_replicas_satisfy(&self, test: fn(&ReplicaState) -> bool) -> anyhow::Result<bool> {
        let catalog = self.view.catalog();
        let mut groups: Vec<GroupId> = catalog
            .all_queues()
            .filter(|queue| queue.replicas().contains(&self.node))
            .map(|queue| queue.group)
            .collect();
        groups.push(GROUP_ID);

        let store = self.store.clone();
        let passes = move |group| match store.replica_state(group) {
            Ok(Some(state)) => test(&state),
            Ok(None) | Err(_) => false,
        };
        Ok(spawn_blocking(move || groups.into_iter().all(passes)).await?)
    }

    /// Reads the whole store once to find damage. A damaged record is reported to its replica,
    /// which repairs it. A damaged file restarts the node, but only when all other replicas can
    /// vote: the damage has done no harm yet, and the queues need this node's votes.
    async fn scrub(&self) -> anyhow::Result<()> {
        let ScrubOutcome::Failed(error) = self.scan_store_for_damage(SCRUB_STEP_PAUSE).await?
        else {
            return Ok(());
        };
        if !error.is_damage() {
            return Err(error.into());
        }

        tracing::error!(
            %error,
            "the scrub has found damage; the store is replaced when all other replicas can vote"
        );
        loop {
            sleep(RESTART_JITTER_MAX.mul_f64(rand::random())).await;
            if facts::can_all_replicas_vote(&self.broker).await {
                fatal::stop_for_log_error(&error);
            }
        }
    }

    /// Reads every record of the store, with `pause` before each step. Reports a damaged record to
    /// the replica that can repair it.
    async fn scan_store_for_damage(&self, pause: Duration) -> anyhow::Result<ScrubOutcome> {
        let mut pass = None;
        let mut outcome = ScrubOutcome::Intact;
        loop {
            sleep(pause).await;
            let store = self.store.clone();
            let step = match spawn_blocking(move || scrub_step(&*store, pass)).await? {
                Ok(step) => step,
                Err(error) => return Ok(ScrubOutcome::Failed(error)),
            };
            pass = Some(step.pass);

            match step.progress {
                Ok(ScrubProgress::Unfinished) => {}
                Ok(ScrubProgress::Finished) => return Ok(outcome),
                Err(error) => {
                    let Some(group) = error.group_that_can_repair() else {
                        return Ok(ScrubOutcome::Failed(error));
                    };
                    let damage = Inbound::Group(Event::ReadFailed(error.into()));
                    self.directory.force_send_to_group(group, damage);
                    outcome = ScrubOutcome::DamagedRecords;
                }
            }
        }
    }
}

/// Whether the replica with this `state` has neither a running nor a postponed repair.
fn is_repaired(state: &ReplicaState) -> bool {
    state.unverified_end == 0 && state.verifies_again_at == 0
}
