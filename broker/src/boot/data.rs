//! Opens the data directory of a starting node, or the store of a stopped one.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use warren_cluster::NodeId;
use warren_cluster::group::{DiskSpace, staging};
use warren_cluster::log::{self, LogStore, StoreIdentity};
use warren_cluster::offline::OfflineStore;
use warren_config::Config;
use warren_config::listeners::Serves;
use warren_directory::alarms::DiskReserve;
use warren_directory::{fatal, files, stage};
use warren_host::data_dir::{
    DIRECTORY_ID_FILE, FORMAT_VERSION_FILE, INCARNATION_FILE, LOG_DIR, REPLACED_LOGS_DIR,
    is_number_file_corrupt, load_number, load_or_store_directory_id, store_next_incarnation,
    store_number,
};
use warren_host::resources::free_disk_bytes;
use warren_machines::metadata::GROUP_ID;
use warren_replicas::queue::bodies::find_bodies;
use warren_replicas::replicas::metadata::ForcedRecovery;
use warren_store::RocksStore;

use super::node::worker_count;
use super::vanished::{self, FormerCluster};
use super::{Certificates, lone, rebuild, stopped};
use crate::joining::{self, JoinRecord};
use crate::{cluster_port, recovery};

/// How often [`keep_number_stored`] checks whether its number has changed.
const NUMBER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The data directory is in a format that only a newer release supports.
#[derive(Debug, thiserror::Error)]
#[error(
    "the data directory {path} has formats of version {found}, and this release supports up to \
     version {supported}: start the newer release, whose feature flags the cluster has enabled"
)]
pub struct NewerFormatError {
    path: PathBuf,
    found: u64,
    supported: u16,
}

/// The open data directory of a starting node: its store, and what the files beside the store say.
pub(super) struct OpenDataDir {
    pub(super) store: Arc<dyn LogStore>,
    /// The measurements of free disk space, which the store and the Raft groups share.
    pub(super) disk_space: Arc<DiskSpace>,
    /// The number that identifies this run of the process, greater than all earlier ones of the
    /// node.
    pub(super) incarnation: u64,
    /// Identifies the data directory: the incarnation of the first process that used it. A new id
    /// reveals that a node has lost its disk.
    pub(super) data_dir_id: u64,
    /// The cluster's reply to this node's join request; `None` if the node is one of those that
    /// bootstrapped the cluster.
    pub(super) join_record: Option<JoinRecord>,
    /// The voters and learners of the metadata's group, as far as the store knows them.
    pub(super) stored_members: Vec<NodeId>,
    /// Whether the store belongs to a cluster.
    pub(super) has_cluster_id: bool,
    /// Whether the node's cluster had other nodes before this start. Without data, the node must
    /// then catch up from them, and must not bootstrap another cluster.
    pub(super) was_cluster_member: bool,
    /// The forced recovery that an operator ordered here, if there was one.
    pub(super) forced_recovery: Option<ForcedRecovery>,
}

/// Opens the store. Waits for as long as the disk is too full for that.
async fn open_store(
    config: &Config,
    reserve: &DiskReserve,
    disk_space: &Arc<DiskSpace>,
) -> anyhow::Result<Arc<dyn LogStore>> {
    let data_dir = &config.node.data_dir;
    let memory_bytes = config.limits.node_bytes_max() as u64;
    loop {
        match RocksStore::open_with_memory_limit(
            data_dir.join(LOG_DIR),
            &store_identity(config),
            memory_bytes,
        ) {
            Ok(store) => {
                let store = store
                    .with_body_sharing(find_bodies)
                    .with_disk_space_monitor(disk_space.clone());
                return Ok(Arc::new(store));
            }
            Err(error @ log::Error::NoSpace { .. }) => {
                tracing::error!(%error, "the disk is full: the node starts when there is space");
                reserve
                    .wait_for_space_to_start(free_disk_bytes(data_dir))
                    .await;
            }
            Err(error) if error.is_damage() => fatal::stop_for_log_error(&error),
            Err(error) => return Err(error.into()),
        }
    }
}

impl OpenDataDir {
    /// Opens the data directory. A node that is to join a cluster first sends its join request, and
    /// waits for the answer.
    pub(super) async fn open(config: &Config, certificates: &Certificates) -> anyhow::Result<Self> {
        let data_dir = &config.node.data_dir;
        files::reserve_for_threads(actor_thread_count(config));
        prepare_directory(data_dir)?;

        let reserve = DiskReserve::for_data_dir(data_dir);
        let is_short_of_space = stage::free_bytes_at_failure().is_some()
            || free_disk_bytes(data_dir).is_some_and(|free| free < config.limits.disk_free_limit);
        if is_short_of_space {
            rebuild::delete_copied_stores(data_dir)?;
        }
        // Wait until the disk has enough free space to start.
        reserve.wait_for_space_to_start(None).await;

        let was_cluster_member =
            vanished::handle_vanished_store(data_dir)? == FormerCluster::HadOtherNodes;
        let tls = certificates.cluster_tls.as_ref();
        rebuild::replace_store_if_marked(config, &store_identity(config), tls).await?;
        if data_dir.join(REPLACED_LOGS_DIR).exists() {
            // Create the store's directory, so that the node sends no join request. Joining would
            // fail, because the data directory is not empty.
            std::fs::create_dir_all(data_dir.join(LOG_DIR))
                .context("the new store cannot be made")?;
        }

        lone::reset_if_unused_and_listed(config)?;
        let join = joining::join_if_new(config, tls);
        let join_record = stopped::answer_calls_during(config, tls, join).await?;

        let disk_space = Arc::new(DiskSpace::with_space_wait_timeout(
            warren_store::UPKEEP_PERIOD,
        ));
        if is_short_of_space {
            delete_unfinished_snapshots(config, &reserve, &disk_space).await?;
        }
        let store = open_store(config, &reserve, &disk_space).await?;

        let incarnation = store_next_incarnation(&data_dir.join(INCARNATION_FILE))?;
        // A node that has just joined has no groups yet, but must keep the id that it joined with.
        let has_just_joined = join_record.as_ref().is_some_and(|joined| !joined.begun);
        let groups = store
            .groups()
            .unwrap_or_else(|error| fatal::stop_for_log_error(&error));
        let is_empty = groups.is_empty() && !has_just_joined;
        let data_dir_id =
            load_or_store_directory_id(&data_dir.join(DIRECTORY_ID_FILE), is_empty, incarnation)?;
        if let Some(joined) = &join_record {
            let record = JoinRecord {
                begun: true,
                ..joined.clone()
            };
            joining::write_join_record(data_dir, &record)?;
        }

        // An error is left to the metadata's replica, which reads its state again.
        let metadata_state = store
            .replica_state(GROUP_ID)
            .ok()
            .flatten()
            .unwrap_or_default();
        let stored_numbers = metadata_state.voters.iter().chain(&metadata_state.learners);
        let stored_members = stored_numbers.copied().map(NodeId).collect();
        let forced_recovery = recovery::read_forced_recovery(data_dir, incarnation)?;
        Ok(Self {
            store,
            disk_space,
            incarnation,
            data_dir_id,
            join_record,
            stored_members,
            has_cluster_id: !metadata_state.cluster_id.is_empty(),
            was_cluster_member,
            forced_recovery,
        })
    }
}

/// The number of threads that run queues or connections: the workers, and as many again for each
/// protocol that is served on ports of its own.
fn actor_thread_count(config: &Config) -> usize {
    let mut protocols = BTreeSet::new();
    for listener in config.listeners() {
        if let Serves::Protocol(name) = listener.serves
            && !listener.addresses.is_empty()
        {
            protocols.insert(name);
        }
    }
    worker_count(config) * (1 + protocols.len())
}

/// Installs the panic hook, creates the data directory if necessary, makes it private, raises the
/// limit for open files, and deletes what an interrupted rebuild has left.
fn prepare_directory(data_dir: &Path) -> anyhow::Result<()> {
    fatal::install_panic_hook(data_dir);
    std::fs::create_dir_all(data_dir)
        .with_context(|| format!("node.data_dir {} cannot be made", data_dir.display()))?;
    files::raise_open_files_limit();

    if let Err(error) = files::restrict_to_owner(data_dir) {
        // Only a warning: the directory may belong to another user, as container volumes do.
        tracing::warn!(
            data_dir = %data_dir.display(),
            %error,
            "other users may be able to read the data directory"
        );
    }
    rebuild::delete_replacement_leftovers(data_dir)
}

/// Frees disk space by deleting the snapshots that were only partly received, and waits until there
/// is enough space to start.
async fn delete_unfinished_snapshots(
    config: &Config,
    reserve: &DiskReserve,
    disk_space: &Arc<DiskSpace>,
) -> anyhow::Result<()> {
    let store = open_store(config, reserve, disk_space).await?;
    match staging::delete_staged_snapshots(&*store) {
        Ok(()) => {}
        // The damage can be ignored here: the replica that reads the record finds it again, and
        // repairs it.
        Err(error) if error.is_damage() => {
            tracing::warn!(%error, "unfinished snapshots stay on the disk");
        }
        Err(error) => fatal::stop_for_log_error(&error),
    }

    // The store stays open during the wait, so that its background thread frees what was removed.
    // That thread may meet the full disk, after which RocksDB refuses all writes. So the store is
    // closed here, and the caller opens it again.
    reserve
        .wait_for_space_to_start(stage::free_bytes_at_failure())
        .await;
    Ok(())
}

/// Opens the store of a stopped node for offline access to its replicas; `None` if the node has no
/// store. The store is locked until the result is dropped.
pub fn open_offline_store(config: &Config) -> anyhow::Result<Option<OfflineStore>> {
    ensure_format_supported(&config.node.data_dir)?;
    let path = config.node.data_dir.join(LOG_DIR);
    if vanished::is_store_dir_empty(&path) {
        return Ok(None);
    }

    let store = RocksStore::open(path, &store_identity(config))?;
    let replicas = OfflineStore::new(Box::new(store), cluster_port::supported_versions());
    Ok(Some(replicas))
}

/// Checks that this release supports the format of the data directory `dir`.
///
/// Call this before anything else reads the directory: what a newer release has written there would
/// be taken for damage.
///
/// # Errors
/// [`NewerFormatError`] if only a newer release supports the format.
pub(super) fn ensure_format_supported(dir: &Path) -> anyhow::Result<()> {
    let file = dir.join(FORMAT_VERSION_FILE);
    // Without the file, the versions of the log's entries still protect them, and the running node
    // writes the file again.
    if !file.exists() || is_number_file_corrupt(&file)? {
        return Ok(());
    }

    let found = load_number(&file)?;
    let supported = cluster_port::supported_versions().newest_supported();
    if found > u64::from(supported) {
        anyhow::bail!(NewerFormatError {
            path: dir.to_owned(),
            found,
            supported,
        });
    }
    Ok(())
}

/// Writes the result of `current_number` to the file at `path`: now, and from a background task
/// whenever it has changed.
pub(super) fn keep_number_stored(path: PathBuf, current_number: impl Fn() -> u64 + Send + 'static) {
    let mut file = NumberFile {
        stored_value: load_number(&path).ok(),
        path,
        current_number: Box::new(current_number),
    };
    file.write_if_changed();

    actix::spawn(async move {
        loop {
            tokio::time::sleep(NUMBER_POLL_INTERVAL).await;
            // No actor's thread may wait for the disk.
            let update = tokio::task::spawn_blocking(move || {
                file.write_if_changed();
                file
            });
            match update.await {
                Ok(updated_file) => file = updated_file,
                Err(_) => return,
            }
        }
    });
}

/// A file that is kept up to date with a number which changes while the node runs.
struct NumberFile {
    path: PathBuf,
    /// The number in the file; `None` if the file could not be read.
    stored_value: Option<u64>,
    current_number: Box<dyn Fn() -> u64 + Send>,
}

impl NumberFile {
    /// Writes the current number, unless the file has it already.
    fn write_if_changed(&mut self) {
        let number = (self.current_number)();
        if self.stored_value == Some(number) {
            return;
        }

        // After a failure, as on a full disk, the next update tries again.
        let result = store_number(&self.path, number);
        if result.is_ok() {
            self.stored_value = Some(number);
        }
    }
}

/// The names of the cluster and the node to which the store must belong.
fn store_identity(config: &Config) -> StoreIdentity {
    StoreIdentity {
        cluster: config.cluster.name.clone(),
        node: config.node.name.clone(),
    }
}
