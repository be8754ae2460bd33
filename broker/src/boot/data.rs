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

use super::{Certificates, rebuild, stopped, vanished};
use crate::joining::{self, Joined};
use crate::{cluster_port, recovery};

/// How often [`record`] looks whether its number has changed.
const POLL: Duration = Duration::from_secs(1);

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

/// The open data directory.
pub(super) struct Data {
    pub(super) store: Arc<dyn LogStore>,
    /// The measurements of the disk, which the store and the groups share.
    pub(super) disk_space: Arc<DiskSpace>,
    /// This process's incarnation, greater than all earlier ones of the node.
    pub(super) incarnation: u64,
    /// Identifies the data directory: the incarnation of the first process that used it. A new id
    /// reveals that a node has lost its disk.
    pub(super) data_dir_id: u64,
    /// The cluster's reply to this node's join request; `None` if the node is one of the cluster's
    /// founders.
    pub(super) joined: Option<Joined>,
    /// See [`vanished::check`].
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
    loop {
        match RocksStore::open_with_memory(
            data_dir.join(LOG),
            &identity(config),
            config.limits.node_bytes_max() as u64,
        ) {
            Ok(store) => {
                return Ok(Arc::new(
                    store.sharing(find_bodies).watching(disk_space.clone()),
                ));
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
        fatal::watch(data_dir);
        std::fs::create_dir_all(data_dir)
            .with_context(|| format!("node.data_dir {} cannot be made", data_dir.display()))?;
        files::raise_limit();
        if let Err(error) = files::keep_private(data_dir) {
            // Only a warning: the directory may belong to another user, as container volumes do.
            tracing::warn!(data_dir = %data_dir.display(), %error, "other users may be able to read the data directory");
        }
        rebuild::delete_leftovers(data_dir)?;
        let reserve = Reserve::of(data_dir);
        let is_short = stage::free_bytes_at_failure().is_some()
            || free_bytes(data_dir).is_some_and(|free| free < config.limits.disk_free_limit);
        if is_short {
            rebuild::delete_copied_stores(data_dir)?;
        }
        reserve.await_space(None).await;
        let identity = identity(config);
        let was_member = vanished::check(data_dir)?;
        let tls = certificates.cluster.as_ref();
        rebuild::replace_if_marked(config, &identity, tls).await?;
        if data_dir.join(SET_ASIDE).exists() {
            // A node with a log does not ask to join, which it could not with the files that it
            // keeps.
            std::fs::create_dir_all(data_dir.join(LOG)).context("the new store cannot be made")?;
        }
        let joined = stopped::answer_during(config, tls, joining::at_start(config, tls)).await?;
        let disk_space = Arc::new(DiskSpace::with_patience(warren_store::UPKEEP_PERIOD));
        if is_short {
            let store = open_store(config, &reserve, &disk_space).await?;
            match staging::drop_staged(&*store) {
                Ok(()) => {}
                // The replica that needs the record meets the damage again, and repairs it.
                Err(error) if error.is_damage() => {
                    tracing::warn!(%error, "unfinished snapshots stay on the disk")
                }
                Err(error) => fatal::stop(&error),
            }
            // The store's upkeep frees what was removed while the node waits. It may meet the full
            // disk, after which RocksDB refuses all writes. So the store is closed, and opened
            // again.
            reserve.await_space(stage::free_bytes_at_failure()).await;
        }
        let store = open_store(config, &reserve, &disk_space).await?;
        let incarnation = next_incarnation(&data_dir.join(INCARNATION))?;
        let has_just_joined = joined.as_ref().is_some_and(|joined| !joined.begun);
        let groups = store.groups().unwrap_or_else(|error| fatal::stop(&error));
        let is_empty = groups.is_empty() && !has_just_joined;
        let data_dir_id = first_incarnation(&data_dir.join(DIRECTORY), is_empty, incarnation)?;
        if let Some(joined) = &joined {
            let begun = Joined {
                begun: true,
                ..joined.clone()
            };
            joining::write(data_dir, &begun)?;
        }
        let recovery = recovery::at_start(data_dir, incarnation)?;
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

/// Opens the replicas of a stopped node; `None` if it has no store. The store is locked until they
/// are dropped.
pub fn open_replicas(config: &Config) -> anyhow::Result<Option<OfflineStore>> {
    check_format(&config.node.data_dir)?;
    let path = config.node.data_dir.join(LOG);
    if vanished::is_empty(&path) {
        return Ok(None);
    }
    Ok(Some(OfflineStore::new(
        Box::new(RocksStore::open(path, &identity(config))?),
        cluster_port::versions(),
    )))
}

/// Must precede all else that looks at the directory: what a newer release has written there would
/// be taken for damage.
pub(super) fn check_format(dir: &Path) -> anyhow::Result<()> {
    let file = dir.join(FORMAT);
    let supported = cluster_port::versions().supported();
    // Without the file, the versions of the log's entries still protect them, and [`record`] writes
    // it again.
    if !file.exists() || is_garbled(&file)? {
        return Ok(());
    }
    match stored_number(&file)? {
        found if found > supported.into() => Err(NewerFormat {
            path: dir.to_owned(),
            found,
            supported,
        }
        .into()),
        _ => Ok(()),
    }
}

/// Writes a number to a file, now and whenever it has changed.
pub(super) fn record(path: PathBuf, number: impl Fn() -> u64 + Send + 'static) {
    let mut stored = stored_number(&path).ok();
    let mut record = move || {
        let number = number();
        // A write that fails, as on a full disk, is tried again.
        if stored != Some(number) && store_number(&path, number).is_ok() {
            stored = Some(number);
        }
    };
    record();
    // No actor's thread may wait for the disk.
    actix::spawn(async move {
        loop {
            tokio::time::sleep(POLL).await;
            let recorded = tokio::task::spawn_blocking(move || {
                record();
                record
            });
            let Ok(again) = recorded.await else { return };
            record = again;
        }
    });
}

fn identity(config: &Config) -> Identity {
    Identity {
        cluster: config.cluster.name.clone(),
        node: config.node.name.clone(),
    }
}
