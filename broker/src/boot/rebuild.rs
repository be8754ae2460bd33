//! Replaces a store that is damaged or outdated, and looks for damage while the node runs.
//!
//! ```text
//! damage is found ─▶ DATA_DIR/damage ─▶ the process restarts ─▶ log moves to DATA_DIR/set-aside/TIME
//! an operator ─────▶ DATA_DIR/rebuild ───────────────────────▶  ─▶ the node catches up as one with an empty disk
//! ```
//!
//! Replicas that no other node has are copied into the new store, if they can be read. A cluster of one node has nobody
//! to catch up from and may lose messages by this, so only an operator can order it there.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use warren_admin::Admin;
use warren_cluster::group::{self, salvage};
use warren_cluster::log::scrub::Scrub;
use warren_cluster::log::{self, Identity, LogStore, Write};
use warren_cluster::{GroupId, NodeId};
use warren_config::Config;
use warren_core::metadata::{GROUP, View};
use warren_core::name::node_id;
use warren_host::data_dir::{self, DAMAGE, DIRECTORY, INCARNATION, JOINED, LOG, REBUILD, RECOVERED, SET_ASIDE, remove};
use warren_runtime::{clock, fatal};
use warren_store::RocksStore;

/// The directory in which the new store is prepared.
pub(super) const NEW_LOG: &str = "log.new";
/// The file in a set-aside store that names the queues for which it is kept.
const KEPT_FOR: &str = "KEPT-FOR";
/// The file in a set-aside store that lists the groups in which this node was the only voter.
const SOLE_GROUPS: &str = "SOLE-GROUPS";
/// With this many stores set aside within [`RECENT_MS`], the disk damages data faster than the node catches up.
const RECENT_MAX: usize = 3;
const RECENT_MS: u64 = 3_600_000;
/// The scrub reads this much and then pauses, which takes about 3 % of a slow cloud volume's throughput.
const SCRUB_STEP_BYTES: usize = 1 << 20;
const SCRUB_STEP_PAUSE: Duration = Duration::from_millis(250);
const SCRUB_PASS_PAUSE: Duration = Duration::from_secs(6 * 3_600);
/// How often the node checks whether it has caught up.
const POLL: Duration = Duration::from_secs(2);
/// Nodes with damage wait for a random part of this time, so that one sees that another has begun.
const TURN_SPREAD: Duration = Duration::from_secs(60);

/// Replaces the store if damage was recorded or an operator has asked for it. Goes on where it was interrupted.
///
/// # Errors
/// [`log::Error::Damaged`] if only an operator may replace this store.
pub(super) fn replace_if_marked(config: &Config, identity: &Identity) -> anyhow::Result<()> {
    let dir = &config.node.data_dir;
    let (damage, order) = (dir.join(DAMAGE), dir.join(REBUILD));
    let is_garbled = |name| dir.join(name).exists() && data_dir::stored_number(&dir.join(name)).is_err();
    if is_garbled(INCARNATION) {
        tracing::warn!("the file {INCARNATION} is damaged; the clock takes its place");
        remove(&dir.join(INCARNATION))?;
    }
    if is_garbled(DIRECTORY) && !damage.exists() {
        data_dir::store_text(&damage, &format!("the file {DIRECTORY} does not hold a number"))?;
    }
    if !damage.exists() && !order.exists() {
        return Ok(());
    }
    let (log, new_log) = (dir.join(LOG), dir.join(NEW_LOG));
    if log.exists() {
        let reason = fs::read_to_string(&damage).unwrap_or_else(|_| "an operator has asked for it".to_owned());
        let old = RocksStore::open_damaged(&log).or_else(|error| match name_newest_manifest(&log) {
            Some(()) => RocksStore::open_damaged(&log),
            None => Err(error),
        });
        let old = old.inspect_err(|error| tracing::error!(%error, "nothing can be read from the old store"));
        let node = node_id(&config.node.name);
        let is_alone = old.as_ref().ok().and_then(|old| salvage::is_sole_voter(old, GROUP, node).ok()?);
        let has_seeds = config.cluster.seeds.iter().any(|seed| seed.name != config.node.name);
        let is_alone = is_alone.unwrap_or_else(|| !has_seeds && !dir.join(JOINED).exists());
        let refuse = |why: String| {
            let (path, reason) = (log.clone(), format!("{reason}; {why}"));
            Err(log::Error::Damaged { path, reason }.into())
        };
        let order_text = order.display();
        if is_alone && !order.exists() {
            // Without a vote to withhold, the next start may try the store again.
            remove(&damage)?;
            return refuse(format!(
                "no other node has its data. Restore a backup, or create the file {order_text} to go on with what can be read"
            ));
        }
        let recent = set_aside(dir).filter(|(at_ms, _)| at_ms + RECENT_MS > clock::wall_ms());
        if recent.count() >= RECENT_MAX && !order.exists() {
            return refuse(format!(
                "it was replaced {RECENT_MAX} times in the last hour. Check the disk, then create the file {order_text}"
            ));
        }
        remove(&new_log)?;
        let mut sole = match old {
            Ok(old) => copy_sole_replicas(&old, &RocksStore::open(&new_log, identity)?, node)?,
            Err(_) => Vec::new(),
        };
        sole.extend(is_alone.then_some(GROUP));
        data_dir::store_json(&log.join(SOLE_GROUPS), &sole)?;
        let place = dir.join(SET_ASIDE).join(clock::wall_ms().to_string());
        fs::create_dir_all(dir.join(SET_ASIDE)).with_context(|| format!("{} cannot be made", place.display()))?;
        data_dir::rename(&log, &place)?;
        tracing::warn!(reason, place = %place.display(), "the store is set aside; the node catches up from the others");
    }
    if new_log.exists() {
        data_dir::rename(&new_log, &log)?;
    }
    // A new id tells the cluster, and this node's replicas, that earlier replicas were lost.
    let data_dir_id = data_dir::next_incarnation(&dir.join(INCARNATION))?;
    data_dir::store_number(&dir.join(DIRECTORY), data_dir_id)?;
    [dir.join(RECOVERED), damage, order].iter().try_for_each(|path| remove(path))
}

/// Writes RocksDB's file `CURRENT` anew. It holds nothing but the name of the manifest.
fn name_newest_manifest(log: &Path) -> Option<()> {
    let names = fs::read_dir(log).ok()?.filter_map(|file| file.ok()?.file_name().into_string().ok());
    let manifests = names.filter_map(|name| Some((name.strip_prefix("MANIFEST-")?.parse::<u64>().ok()?, name)));
    let (_, newest) = manifests.max()?;
    data_dir::store_text(&log.join("CURRENT"), &format!("{newest}\n")).ok()
}

/// Returns the groups of the replicas that it has copied, or tried to copy.
fn copy_sole_replicas(old: &RocksStore, new: &RocksStore, node: NodeId) -> anyhow::Result<Vec<GroupId>> {
    let mut sole = Vec::new();
    let groups = old.groups();
    let groups = groups.inspect_err(|error| tracing::error!(%error, "the old store's replicas cannot be listed"));
    for group in groups.unwrap_or_default() {
        let mut copy = || -> Result<(), group::Error> {
            match salvage::is_sole_voter(old, group, node)? {
                // The metadata decide whether a queue's copy may vote. Nobody can decide that for the metadata.
                Some(true) => {
                    sole.push(group);
                    salvage::copy(old, new, group, group != GROUP)
                }
                Some(false) | None => Ok(()),
            }
        };
        match copy() {
            Ok(()) => {}
            Err(error) if error.is_damage() => {
                tracing::error!(group, %error, "a replica cannot be read from the old store");
                new.write(&[Write::DropGroup { group }], false)?;
            }
            Err(error) => return Err(error.into()),
        }
    }
    new.write(&[], true)?;
    Ok(sole)
}

fn sole_groups(place: &Path) -> Vec<GroupId> {
    let text = fs::read_to_string(place.join(SOLE_GROUPS)).unwrap_or_default();
    serde_json::from_str(&text).unwrap_or_default()
}

/// Whether the node has set a store aside when its cluster had other nodes. It must then not found another cluster.
pub(super) fn was_member(data_dir: &Path) -> bool {
    let latest = set_aside(data_dir).max();
    latest.is_some_and(|(_, place)| !sole_groups(&place).contains(&GROUP))
}

/// The stores that were set aside, each with the time of that in milliseconds since 1970.
fn set_aside(data_dir: &Path) -> impl Iterator<Item = (u64, PathBuf)> + use<> {
    let places = fs::read_dir(data_dir.join(SET_ASIDE)).into_iter().flatten().flatten();
    places.filter_map(|place| Some((place.file_name().to_str()?.parse().ok()?, place.path())))
}

/// Looks after the store of a running node.
pub(super) struct Keeper {
    pub(super) data_dir: PathBuf,
    pub(super) node: NodeId,
    pub(super) store: Arc<dyn LogStore>,
    pub(super) view: View,
    pub(super) admin: Admin,
}

impl Keeper {
    /// Deletes set-aside stores once they are not needed, and then scrubs the store for as long as the node runs.
    /// Begins when `has_joined` becomes true.
    pub(super) async fn run(self, mut has_joined: watch::Receiver<bool>) {
        if has_joined.wait_for(|has_joined| *has_joined).await.is_err() {
            return;
        }
        for (_, place) in set_aside(&self.data_dir) {
            if let Err(error) = self.release(place.clone()).await {
                tracing::error!(place = %place.display(), %error, "a set-aside store stays");
            }
        }
        loop {
            if let Err(error) = self.scrub().await {
                tracing::error!(%error, "the scrub of the store has failed");
            }
            sleep(SCRUB_PASS_PAUSE).await;
        }
    }

    /// Waits until every replica has caught up, and deletes the store in `place`. Keeps it for good if a queue has no
    /// replica on another node.
    async fn release(&self, place: PathBuf) -> anyhow::Result<()> {
        let (kept_for, catalog) = (place.join(KEPT_FOR), self.view.catalog());
        let sole = sole_groups(&place);
        let alone = catalog.all_queues().filter(|queue| queue.replicas() == [self.node] || sole.contains(&queue.group));
        let mut alone: Vec<String> = alone.map(|queue| queue.resource().to_string()).collect();
        alone.extend(sole.contains(&GROUP).then(|| "all definitions, and the queues in them".to_owned()));
        if !alone.is_empty() && !kept_for.exists() {
            data_dir::store_text(&kept_for, &alone.join("\n"))?;
        }
        anyhow::ensure!(
            !kept_for.exists(),
            "it may have the only copy of messages of the queues in its file {KEPT_FOR}; delete it when you have checked them"
        );
        while !self.has_caught_up().await? {
            sleep(POLL).await;
        }
        tracing::info!(place = %place.display(), "the node has caught up, and deletes the store that it had set aside");
        Ok(spawn_blocking(move || fs::remove_dir_all(place)).await??)
    }

    async fn has_caught_up(&self) -> anyhow::Result<bool> {
        let (store, catalog) = (self.store.clone(), self.view.catalog());
        let here = catalog.all_queues().filter(|queue| queue.replicas().contains(&self.node));
        let groups: Vec<GroupId> = here.map(|queue| queue.group).chain([GROUP]).collect();
        let votes =
            move |group| store.state(group).is_ok_and(|state| state.is_some_and(|state| !state.may_have_lost_log));
        Ok(spawn_blocking(move || groups.into_iter().all(votes)).await?)
    }

    /// Reads the whole store once. Damage restarts the node, but only when all other replicas can vote: the
    /// damage has done no harm yet, and the queues need this node's votes.
    async fn scrub(&self) -> anyhow::Result<()> {
        let Err(error) = self.read_store().await? else {
            return Ok(());
        };
        if !error.is_damage() || self.view.catalog().nodes().count() < 2 {
            return Err(error.into());
        }
        tracing::error!(%error, "the scrub has found damage; the store is replaced when all other replicas can vote");
        loop {
            sleep(TURN_SPREAD.mul_f64(rand::random())).await;
            if self.admin.can_all_replicas_vote().await {
                fatal::stop(&error)
            }
        }
    }

    async fn read_store(&self) -> anyhow::Result<Result<(), log::Error>> {
        let mut pass = None;
        loop {
            sleep(SCRUB_STEP_PAUSE).await;
            let store = self.store.clone();
            let step = spawn_blocking(move || {
                let mut scrub = pass.map_or_else(|| Scrub::new(&*store), Ok)?;
                Ok(scrub.step(&*store, SCRUB_STEP_BYTES)?.then_some(scrub))
            });
            pass = match step.await? {
                Ok(Some(scrub)) => Some(scrub),
                ended => return Ok(ended.map(drop)),
            };
        }
    }
}
