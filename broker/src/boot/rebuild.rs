//! Replaces a store that is damaged or outdated, and looks for damage while the node runs.
//!
//! ```text
//! a file of the store is damaged ─▶ DATA_DIR/damage ───┐    what can be read is copied into a new store,
//! the store has forgotten ────────▶ DATA_DIR/outdated ─┼─▶  the old one moves to DATA_DIR/set-aside/TIME,
//! an operator ────────────────────▶ DATA_DIR/rebuild ──┘    and each replica repairs its gaps
//! ```
//!
//! A single damaged entry needs none of this. The new store shares the old one's blob files, and
//! [`room`] decides what happens if the rest does not fit. [`salvage::copy`] decides which replicas
//! keep their votes. A cluster of one cannot tell what its store has forgotten, so only an operator
//! can make it go on with such a store.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use warren_admin::Admin;
use warren_admin::copies::Verification;
use warren_cluster::group::salvage::{self, Copied, Keeps};
use warren_cluster::group::{DiskSpace, Event};
use warren_cluster::log::scrub::{Scrub, ScrubProgress};
use warren_cluster::log::{self, Identity, LogStore, ReplicaState, Write};
use warren_cluster::tls::Credentials;
use warren_cluster::{GroupId, NodeId};
use warren_config::Config;
use warren_directory::directory::{Directory, Inbound};
use warren_directory::{clock, fatal};
use warren_host::data_dir::{
    self, DAMAGE, DIRECTORY, INCARNATION, JOINED, LOG, OUTDATED, REBUILD, RECOVERED, REPLACED,
    SET_ASIDE, remove,
};
use warren_machines::metadata::{GROUP, View};
use warren_model::name::node_id;
use warren_replicas::queue::bodies::find_bodies;
use warren_store::{DamagedStore, RocksStore, UnreadablePolicy};

mod room;

/// The directory in which the new store is prepared.
pub(super) const NEW_LOG: &str = "log.new";
/// The directory to which an old store moves if there is no room to set it aside.
const GIVEN_UP: &str = "log.old";
/// The file in a set-aside store that names the queues for which it is kept.
const KEPT_FOR: &str = "KEPT-FOR";
/// The file in a set-aside store that says that all of it was copied.
const COPIED: &str = "COPIED";
/// With this many stores replaced within [`RECENT_MS`], the disk is failing.
const RECENT_MAX: usize = 3;
const RECENT_MS: u64 = 3_600_000;
/// The scrub reads this much and then pauses, which takes about 3 % of a slow cloud volume's
/// throughput.
const SCRUB_STEP_BYTES: usize = 1 << 20;
const SCRUB_STEP_PAUSE: Duration = Duration::from_millis(250);
const SCRUB_PASS_PAUSE: Duration = Duration::from_secs(6 * 3_600);
/// How often the node checks whether it has caught up.
const POLL: Duration = Duration::from_secs(2);
/// Nodes with damage wait for a random part of this time, so that one sees that another has begun.
const TURN_SPREAD: Duration = Duration::from_secs(60);

/// Deletes what an interrupted replacement has left, and the next one cannot use.
pub(super) fn delete_leftovers(data_dir: &Path) -> anyhow::Result<()> {
    remove(&data_dir.join(GIVEN_UP))?;
    // Without an old store, the new one is complete and only has to be renamed.
    if data_dir.join(LOG).exists() {
        remove(&data_dir.join(NEW_LOG))?;
    }
    Ok(())
}

/// Replaces the store if damage was recorded or an operator has asked for it. Goes on where it was
/// interrupted.
///
/// # Errors
/// [`log::Error::Damaged`] if only an operator may replace this store.
pub(super) async fn replace_if_marked(
    config: &Config,
    identity: &Identity,
    tls: Option<&Credentials>,
) -> anyhow::Result<()> {
    let dir = &config.node.data_dir;
    let damage = dir.join(DAMAGE);
    let outdated = dir.join(OUTDATED);
    let order = dir.join(REBUILD);
    let is_garbled = |name| data_dir::is_garbled(&dir.join(name));
    if is_garbled(INCARNATION)? {
        tracing::warn!("the file {INCARNATION} is damaged; the clock takes its place");
        remove(&dir.join(INCARNATION))?;
    }
    if is_garbled(DIRECTORY)? && !damage.exists() {
        data_dir::store_text(
            &damage,
            &format!("the file {DIRECTORY} does not hold a number"),
        )?;
    }
    if !damage.exists() && !outdated.exists() && !order.exists() {
        return Ok(());
    }
    let log = dir.join(LOG);
    let new_log = dir.join(NEW_LOG);
    let source = source(dir)?;
    if source != log {
        fs::create_dir_all(&log).with_context(|| format!("{} cannot be made", log.display()))?;
    }
    if log.exists() {
        let reason = fs::read_to_string(&outdated).or_else(|_| fs::read_to_string(&damage));
        let reason = reason.unwrap_or_else(|_| "an operator has asked for it".to_owned());
        let refuse = |why: &str| {
            remove(&new_log)?;
            // The next start may try the store again: it finds the damage anew, unless the operator
            // has repaired it.
            remove(&damage)?;
            let reason = format!(
                "{reason}; {why} create the file {} to go on with what can be read",
                order.display()
            );
            Err(log::Error::Damaged {
                path: log.clone(),
                reason,
            }
            .into())
        };
        let mut recent: Vec<u64> = data_dir::stored_json(&dir.join(REPLACED), "a list")
            .ok()
            .flatten()
            .unwrap_or_default();
        recent.retain(|at_ms| at_ms.abs_diff(clock::wall_ms()) < RECENT_MS);
        if recent.len() >= RECENT_MAX && !order.exists() {
            return refuse(&format!(
                "it was replaced {RECENT_MAX} times in the last hour. Check the disk, then"
            ));
        }
        let copy = |keeps: Keeps<'_>| {
            copy(
                &source,
                &new_log,
                identity,
                outdated.exists(),
                order.exists(),
                keeps,
            )
        };
        let room::Rebuilt {
            new,
            copied:
                Copied {
                    is_complete,
                    has_all_replicas,
                    ..
                },
            has_given_up,
        } = room::copy_within(config, tls, &new_log, source == log, &copy)
            .await
            .inspect_err(|_| {
                tracing::error!(reason, "the store cannot be rebuilt, and is unchanged");
                drop(remove(&new_log));
            })?;
        let has_seeds = config
            .cluster
            .seeds
            .iter()
            .any(|seed| seed.name != config.node.name);
        let is_alone = salvage::is_sole_voter(&new, GROUP, node_id(&config.node.name))?;
        let metadata = new.state(GROUP)?;
        if is_alone.unwrap_or_else(|| !has_seeds && !dir.join(JOINED).exists())
            && metadata
                .as_ref()
                .is_none_or(|state| state.may_have_lost_log)
        {
            if !order.exists() {
                return refuse("no other node has its data. Restore a backup, or");
            }
            // The metadata decide whether a queue's only replica may vote. The operator has decided
            // it for the metadata.
            let state = metadata.map(|state| ReplicaState {
                may_have_lost_log: false,
                is_salvaged: false,
                ..state
            });
            new.write(
                state
                    .map(|state| Write::State {
                        group: GROUP,
                        state,
                    })
                    .as_slice(),
                true,
            )?;
        }
        if !has_all_replicas || is_garbled(DIRECTORY)? {
            // A new id tells the cluster, and this node's replicas, that earlier replicas were
            // lost.
            data_dir::store_number(
                &dir.join(DIRECTORY),
                data_dir::next_incarnation(&dir.join(INCARNATION))?,
            )?;
            remove(&dir.join(RECOVERED))?;
        }
        if is_complete {
            data_dir::store_text(&source.join(COPIED), "")?;
        }
        if source != log {
            data_dir::store_text(
                &log.join(KEPT_FOR),
                "all queues: an older store has taken its place",
            )?;
        }
        recent.push(clock::wall_ms());
        data_dir::store_json(&dir.join(REPLACED), &recent)?;
        let place = dir.join(SET_ASIDE).join(clock::wall_ms().to_string());
        fs::create_dir_all(dir.join(SET_ASIDE))
            .with_context(|| format!("{} cannot be made", place.display()))?;
        if has_given_up {
            data_dir::rename(&log, &dir.join(GIVEN_UP))?;
            remove(&dir.join(GIVEN_UP))?;
            tracing::warn!(
                reason,
                "the store is replaced by a part of it; the node fetches the rest from the others"
            );
        } else {
            data_dir::rename(&log, &place)?;
            tracing::warn!(
                reason,
                is_complete,
                place = %place.display(),
                "the store is copied and set aside; it takes disk space until the node has caught \
                 up"
            );
        }
    }
    if new_log.exists() {
        data_dir::rename(&new_log, &log)?;
    }
    [damage, outdated, order]
        .iter()
        .try_for_each(|path| remove(path))
}

/// The store to copy from: the set-aside one that the operator's order names, or the present one.
fn source(dir: &Path) -> anyhow::Result<PathBuf> {
    let order = dir.join(REBUILD);
    let name = fs::read_to_string(&order).unwrap_or_default();
    if name.trim().is_empty() {
        return Ok(dir.join(LOG));
    }
    let place = set_aside(dir)
        .find(|(at_ms, _)| name.trim().parse() == Ok(*at_ms))
        .map(|(_, place)| place);
    place.with_context(|| {
        format!(
            "{} must be empty or name a directory in {SET_ASIDE}, not {name:?}",
            order.display()
        )
    })
}

/// Copies what can be read from the store in `source` into a new one in `new_log`.
fn copy(
    source: &Path,
    new_log: &Path,
    identity: &Identity,
    is_outdated: bool,
    is_ordered: bool,
    keeps: Keeps<'_>,
) -> Result<(RocksStore, Copied), log::Error> {
    let new = RocksStore::open(new_log, identity)?.sharing(find_bodies);
    let unreadable = if is_ordered {
        UnreadablePolicy::TreatAsDamage
    } else {
        UnreadablePolicy::Fail
    };
    let copied = match DamagedStore::open(source, identity, unreadable).map(Arc::new) {
        Ok(old) => {
            new.share_files_of(&old);
            let copied = salvage::copy(
                &*old,
                &new,
                is_outdated || is_ordered || old.has_forgotten(),
                keeps,
            )?;
            Copied {
                is_complete: copied.is_complete && !old.has_forgotten(),
                ..copied
            }
        }
        Err(error) if error.is_damage() => {
            tracing::error!(%error, "nothing can be read from the old store");
            Copied::default()
        }
        Err(error) => return Err(error),
    };
    Ok((new, copied))
}

/// The stores that were set aside, each with the time of that in milliseconds since 1970.
fn set_aside(data_dir: &Path) -> impl Iterator<Item = (u64, PathBuf)> + use<> {
    let places = fs::read_dir(data_dir.join(SET_ASIDE))
        .into_iter()
        .flatten()
        .flatten();
    places.filter_map(|place| Some((place.file_name().to_str()?.parse().ok()?, place.path())))
}

/// Whether the present store has all that the set-aside one in `place` has.
fn is_copied(place: &Path) -> bool {
    place.join(COPIED).exists() && !place.join(KEPT_FOR).exists()
}

/// Deletes the set-aside stores that were copied completely, for a node that is short of room at
/// its start.
pub(super) fn delete_copied_stores(data_dir: &Path) -> anyhow::Result<()> {
    // An operator's order may name one of them.
    if data_dir.join(REBUILD).exists() {
        return Ok(());
    }
    for (_, place) in set_aside(data_dir).filter(|(_, place)| is_copied(place)) {
        tracing::info!(place = %place.display(), "space is short: the node deletes a store that it had set aside");
        remove(&place)?;
    }
    Ok(())
}

/// What deleting the store in `place` would free: the size of the files that it does not share with
/// another store.
fn unshared_bytes(place: &Path) -> u64 {
    let files = fs::read_dir(place)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|file| file.metadata().ok());
    files
        .filter(|file| file.nlink() == 1)
        .map(|file| file.len())
        .sum()
}

/// Looks after the store of a running node.
pub(super) struct Keeper {
    pub(super) data_dir: PathBuf,
    pub(super) node: NodeId,
    pub(super) store: Arc<dyn LogStore>,
    pub(super) disk_space: Arc<DiskSpace>,
    pub(super) view: View,
    pub(super) directory: Arc<Directory>,
    pub(super) admin: Admin,
}

impl Keeper {
    /// Deletes set-aside stores once they are not needed, and then scrubs the store for as long as
    /// the node runs. Begins when `has_joined` becomes true.
    pub(super) async fn run(self, mut has_joined: watch::Receiver<bool>) {
        if has_joined.wait_for(|has_joined| *has_joined).await.is_err() {
            return;
        }
        tokio::join!(self.keep(), self.verify_on_request());
    }

    /// Reads the whole store without pauses whenever another node is about to rely on it: see
    /// [`room`].
    async fn verify_on_request(&self) {
        let mut requests = self.admin.verification().subscribe();
        while let Ok(id) = requests
            .wait_for(|asked| asked.id > 0 && asked.is_intact.is_none())
            .await
            .map(|asked| asked.id)
        {
            tracing::info!(
                "the node verifies its store for another that has no room to rebuild its own"
            );
            let is_intact = Some(matches!(
                self.read_store(Duration::ZERO).await,
                Ok(Ok(true))
            ));
            self.admin.verification().send_if_modified(|latest| {
                let is_answer = latest.id == id;
                if is_answer {
                    *latest = Verification { id, is_intact };
                }
                is_answer
            });
        }
    }

    async fn keep(&self) {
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

    /// Waits until the store in `place` is not needed, and deletes it. Keeps it for good if not all
    /// of it could be copied, and a queue has lost entries or has no replica on another node.
    async fn release(&self, place: PathBuf) -> anyhow::Result<()> {
        while self.may_need(&place).await? {
            sleep(POLL).await;
        }
        let kept_for = place.join(KEPT_FOR);
        let catalog = self.view.catalog();
        let has_given_up = |group| {
            self.store
                .state(group)
                .is_ok_and(|state| state.is_some_and(|state| state.has_given_up))
        };
        let alone = catalog
            .all_queues()
            .filter(|queue| queue.replicas() == [self.node] || has_given_up(queue.group));
        let mut alone: Vec<String> = alone.map(|queue| queue.resource().to_string()).collect();
        if catalog.nodes().count() == 1 || has_given_up(GROUP) {
            alone.push("all definitions, and the queues in them".to_owned());
        }
        if !alone.is_empty() && !place.join(COPIED).exists() && !kept_for.exists() {
            data_dir::store_text(&kept_for, &alone.join("\n"))?;
        }
        anyhow::ensure!(
            !kept_for.exists(),
            "it may have the only copy of messages of the queues in its file {KEPT_FOR}; delete it \
             when you have checked them"
        );
        tracing::info!(place = %place.display(), "the node has caught up, and deletes the store that it had set aside");
        Ok(spawn_blocking(move || fs::remove_dir_all(place)).await??)
    }

    /// Whether the set-aside store in `place` is still to be kept. That is so until every replica
    /// has caught up. If its space is needed, it is only so until the repairs have shown whether
    /// another node has what could not be copied.
    async fn may_need(&self, place: &Path) -> anyhow::Result<bool> {
        let owned = place.to_owned();
        let (bytes, is_copied) =
            spawn_blocking(move || (unshared_bytes(&owned), is_copied(&owned))).await?;
        let is_repaired =
            |state: ReplicaState| state.unverified_end == 0 && state.verifies_again_at == 0;
        let has_caught_up =
            |state: ReplicaState| !state.may_have_lost_log && state.unverified_end == 0;
        if self.do_all_replicas(has_caught_up).await? {
            return Ok(false);
        }
        if self.disk_space.can_spare(bytes) {
            return Ok(true);
        }
        Ok(!is_copied && !self.do_all_replicas(is_repaired).await?)
    }

    /// Whether each replica that this node should have is stored, with a state that passes `test`.
    async fn do_all_replicas(&self, test: fn(ReplicaState) -> bool) -> anyhow::Result<bool> {
        let store = self.store.clone();
        let catalog = self.view.catalog();
        let here = catalog
            .all_queues()
            .filter(|queue| queue.replicas().contains(&self.node));
        let groups: Vec<GroupId> = here.map(|queue| queue.group).chain([GROUP]).collect();
        let passes = move |group| {
            store
                .state(group)
                .is_ok_and(|state| state.is_some_and(test))
        };
        Ok(spawn_blocking(move || groups.into_iter().all(passes)).await?)
    }

    /// Reads the whole store once. A damaged record goes to its replica. A damaged file restarts
    /// the node, but only when all other replicas can vote: the damage has done no harm yet, and
    /// the queues need this node's votes.
    async fn scrub(&self) -> anyhow::Result<()> {
        let Err(error) = self.read_store(SCRUB_STEP_PAUSE).await? else {
            return Ok(());
        };
        if !error.is_damage() {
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

    /// Returns whether every record was intact.
    async fn read_store(&self, pause: Duration) -> anyhow::Result<Result<bool, log::Error>> {
        let mut pass = None;
        let mut is_intact = true;
        loop {
            sleep(pause).await;
            let store = self.store.clone();
            let step = spawn_blocking(move || {
                let mut scrub = pass.map_or_else(|| Scrub::new(&*store), Ok)?;
                Ok((scrub.step(&*store, SCRUB_STEP_BYTES), scrub))
            });
            pass = match step.await? {
                Ok((Ok(ScrubProgress::Unfinished), scrub)) => Some(scrub),
                Ok((Err(error), scrub)) if let Some(group) = error.repairable_by() => {
                    self.directory
                        .deliver_always(group, Inbound::Group(Event::Damaged(error.into())));
                    is_intact = false;
                    Some(scrub)
                }
                ended => return Ok(ended.and_then(|(step, _)| step.map(|_| is_intact))),
            };
        }
    }
}
