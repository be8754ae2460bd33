//! Opens the data directory of a starting node, or the store of a stopped one.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use warren_cluster::group::{DiskSpace, staging};
use warren_cluster::log::{self, Identity, LogStore};
use warren_cluster::offline::OfflineStore;
use warren_config::Config;
use warren_directory::alarms::Reserve;
use warren_directory::{fatal, files, stage};
use warren_host::data_dir::{
    DIRECTORY, FORMAT, INCARNATION, LOG, SET_ASIDE, first_incarnation, is_garbled,
    next_incarnation, store_number, stored_number,
};
use warren_host::resources::free_bytes;
use warren_replicas::queue::bodies::find_bodies;
use warren_replicas::replicas::metadata::Recovery;
use warren_store::RocksStore;

use super::vanished::{self, FormerCluster};
use super::{Certificates, rebuild, stopped};
use crate::joining::{self, Joined};
use crate::{cluster_port, recovery};

/// How often [`keep_number_stored`] checks whether its number has changed.
const NUMBER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The data directory is in a format that only a newer release supports.
#[derive(Debug, thiserror::Error)]
#[error(
    "the data directory {path} has formats of version {found}, and this release supports up to \
     version {supported}: start the newer release, whose feature flags the cluster has enabled"
)]
pub struct NewerFormat {
    path: PathBuf,
    found: u64,
    supported: u16,
}

/// The open data directory of a starting node: its store, and what the files beside the store say.
pub(super) struct Data {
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
    pub(super) joined: Option<Joined>,
    /// Whether the node's cluster had other nodes before this start. Without data, the node must
    /// then catch up from them, and must not bootstrap another cluster.
    pub(super) was_member: bool,
    /// The forced recovery that an operator ordered here, if there was one.
    pub(super) recovery: Option<Recovery>,
}

/// Opens the store. Waits for as long as the disk is too full for that.
async fn open_store(
    config: &Config,
    reserve: &Reserve,
    disk_space: &Arc<DiskSpace>,
) -> anyhow::Result<Arc<dyn LogStore>> {
    let data_dir = &config.node.data_dir;
    let memory_bytes = config.limits.node_bytes_max() as u64;
    loop {
        match RocksStore::open_with_memory(data_dir.join(LOG), &identity(config), memory_bytes) {
            Ok(store) => {
                let store = store.sharing(find_bodies).watching(disk_space.clone());
                return Ok(Arc::new(store));
            }
            Err(error @ log::Error::NoSpace { .. }) => {
                tracing::error!(%error, "the disk is full: the node starts when there is space");
                reserve.await_space(free_bytes(data_dir)).await;
            }
            Err(error) if error.is_damage() => fatal::stop(&error),
            Err(error) => return Err(error.into()),
        }
    }
}

impl Data {
    /// Opens the data directory. A node that is to join a cluster first sends its join request, and
    /// waits for the answer.
    pub(super) async fn open(config: &Config, certificates: &Certificates) -> anyhow::Result<Self> {
        let data_dir = &config.node.data_dir;
        prepare_directory(data_dir)?;

        let reserve = Reserve::of(data_dir);
        let is_short_of_space = stage::free_bytes_at_failure().is_some()
            || free_bytes(data_dir).is_some_and(|free| free < config.limits.disk_free_limit);
        if is_short_of_space {
            rebuild::delete_copied_stores(data_dir)?;
        }
        // Wait until the disk has enough free space to start.
        reserve.await_space(None).await;

        let was_member = vanished::check(data_dir)? == FormerCluster::HadOtherNodes;
        let tls = certificates.cluster.as_ref();
        rebuild::replace_if_marked(config, &identity(config), tls).await?;
        if data_dir.join(SET_ASIDE).exists() {
            // Create the store's directory, so that the node sends no join request. Joining would
            // fail, because the data directory is not empty.
            std::fs::create_dir_all(data_dir.join(LOG)).context("the new store cannot be made")?;
        }

        let join = joining::join_if_new(config, tls);
        let joined = stopped::answer_calls_during(config, tls, join).await?;

        let disk_space = Arc::new(DiskSpace::with_patience(warren_store::UPKEEP_PERIOD));
        if is_short_of_space {
            delete_unfinished_snapshots(config, &reserve, &disk_space).await?;
        }
        let store = open_store(config, &reserve, &disk_space).await?;

        let incarnation = next_incarnation(&data_dir.join(INCARNATION))?;
        // A node that has just joined has no groups yet, but must keep the id that it joined with.
        let has_just_joined = joined.as_ref().is_some_and(|joined| !joined.begun);
        let groups = store.groups().unwrap_or_else(|error| fatal::stop(&error));
        let is_empty = groups.is_empty() && !has_just_joined;
        let data_dir_id = first_incarnation(&data_dir.join(DIRECTORY), is_empty, incarnation)?;
        if let Some(joined) = &joined {
            let record = Joined {
                begun: true,
                ..joined.clone()
            };
            joining::write(data_dir, &record)?;
        }

        let recovery = recovery::read_at_start(data_dir, incarnation)?;
        Ok(Self {
            store,
            disk_space,
            incarnation,
            data_dir_id,
            joined,
            was_member,
            recovery,
        })
    }
}

/// Installs the panic hook, creates the data directory if necessary, makes it private, raises the
/// limit for open files, and deletes what an interrupted rebuild has left.
fn prepare_directory(data_dir: &Path) -> anyhow::Result<()> {
    fatal::watch(data_dir);
    std::fs::create_dir_all(data_dir)
        .with_context(|| format!("node.data_dir {} cannot be made", data_dir.display()))?;
    files::raise_limit();

    if let Err(error) = files::keep_private(data_dir) {
        // Only a warning: the directory may belong to another user, as container volumes do.
        tracing::warn!(
            data_dir = %data_dir.display(),
            %error,
            "other users may be able to read the data directory"
        );
    }
    rebuild::delete_leftovers(data_dir)
}

/// Frees disk space by deleting the snapshots that were only partly received, and waits until there
/// is enough space to start.
async fn delete_unfinished_snapshots(
    config: &Config,
    reserve: &Reserve,
    disk_space: &Arc<DiskSpace>,
) -> anyhow::Result<()> {
    let store = open_store(config, reserve, disk_space).await?;
    match staging::drop_staged(&*store) {
        Ok(()) => {}
        // The replica that needs the record meets the damage again, and repairs it.
        Err(error) if error.is_damage() => {
            tracing::warn!(%error, "unfinished snapshots stay on the disk");
        }
        Err(error) => fatal::stop(&error),
    }

    // The store stays open during the wait, so that its background thread frees what was removed.
    // That thread may meet the full disk, after which RocksDB refuses all writes. So the store is
    // closed here, and the caller opens it again.
    reserve.await_space(stage::free_bytes_at_failure()).await;
    Ok(())
}

/// Opens the store of a stopped node for offline access to its replicas; `None` if the node has no
/// store. The store is locked until the result is dropped.
pub fn open_replicas(config: &Config) -> anyhow::Result<Option<OfflineStore>> {
    check_format(&config.node.data_dir)?;
    let path = config.node.data_dir.join(LOG);
    if vanished::is_empty(&path) {
        return Ok(None);
    }

    let store = RocksStore::open(path, &identity(config))?;
    let replicas = OfflineStore::new(Box::new(store), cluster_port::versions());
    Ok(Some(replicas))
}

/// Checks that this release supports the format of the data directory `dir`.
///
/// Call this before anything else reads the directory: what a newer release has written there would
/// be taken for damage.
///
/// # Errors
/// [`NewerFormat`] if only a newer release supports the format.
pub(super) fn check_format(dir: &Path) -> anyhow::Result<()> {
    let file = dir.join(FORMAT);
    // Without the file, the versions of the log's entries still protect them, and the running node
    // writes the file again.
    if !file.exists() || is_garbled(&file)? {
        return Ok(());
    }

    let found = stored_number(&file)?;
    let supported = cluster_port::versions().supported();
    if found > u64::from(supported) {
        anyhow::bail!(NewerFormat {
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
        content: stored_number(&path).ok(),
        path,
        current_number: Box::new(current_number),
    };
    file.update();

    actix::spawn(async move {
        loop {
            tokio::time::sleep(NUMBER_POLL_INTERVAL).await;
            // No actor's thread may wait for the disk.
            let update = tokio::task::spawn_blocking(move || {
                file.update();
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
    content: Option<u64>,
    current_number: Box<dyn Fn() -> u64 + Send>,
}

impl NumberFile {
    /// Writes the current number, unless the file has it already.
    fn update(&mut self) {
        let number = (self.current_number)();
        if self.content == Some(number) {
            return;
        }

        // After a failure, as on a full disk, the next update tries again.
        let result = store_number(&self.path, number);
        if result.is_ok() {
            self.content = Some(number);
        }
    }
}

/// The names of the cluster and the node to which the store must belong.
fn identity(config: &Config) -> Identity {
    Identity {
        cluster: config.cluster.name.clone(),
        node: config.node.name.clone(),
    }
}
