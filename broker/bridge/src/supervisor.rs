//! Runs the bridges that belong to this node, on a thread of their own.
//!
//! A bridge with a queue of this cluster at one end belongs to that queue's leader, so that its messages cross the
//! network less often. Any other belongs to one of the reachable nodes, by rendezvous hashing: when a node goes, only its
//! own bridges move.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use actix_rt::Arbiter;
use actix_rt::task::JoinHandle;
use sha2::{Digest as _, Sha256};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use warren_core::metadata::{Catalog, Change};
use warren_proto::GroupId;
use warren_runtime::clock;
use warren_runtime::directory::{Description, Inbound};
use warren_runtime::files::Sockets;
use warren_runtime::session::host::Shared;

use crate::definition::{self, Address, Bridge, Job, Kind};
use crate::end::{Error, Result};
use crate::run::{Run, Stop};
use crate::status::{Report, Status};

/// How often the supervisor and its bridges look for changes in the metadata and the cluster.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// How long a queue's actor may take to describe itself.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The handle to a node's bridges. Clones share their state.
#[derive(Clone, Default)]
pub struct Bridges(Arc<Mutex<Board>>);

/// What the supervisor shares with other threads.
#[derive(Default)]
struct Board {
    /// The bridges that run here, by key.
    reports: BTreeMap<String, Report>,
    restarts: BTreeSet<String>,
    is_stopping: bool,
}

impl Bridges {
    fn board(&self) -> MutexGuard<'_, Board> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the supervisor. `is_predeclared` is the default for the shovels' queues.
    pub fn start(&self, shared: Arc<Shared>, is_predeclared: bool, tls: warren_proto::tls::Settings) {
        let bridges = self.clone();
        Arbiter::new().spawn_fn(move || {
            let context = Rc::new(Context {
                shared,
                sockets: RefCell::default(),
                sockets_max: Sockets::of_process().bridges,
                is_predeclared,
                tls,
            });
            actix_rt::spawn(bridges.supervise(context));
        });
    }

    /// Stops all bridges for good, and waits for a limited time until they have given back their messages.
    pub async fn stop(&self, within: Duration) {
        self.board().is_stopping = true;
        let stopped = async {
            while !self.board().reports.is_empty() {
                sleep(TICK / 4).await;
            }
        };
        drop(timeout(within, stopped).await);
    }

    /// The statuses of the bridges that belong to this node.
    pub fn statuses(&self) -> Vec<Status> {
        self.board().reports.values().map(|report| report.status().clone()).collect()
    }

    /// Restarts the bridge with this key, if it belongs to this node.
    pub fn restart(&self, key: &str) {
        let mut board = self.board();
        if board.reports.contains_key(key) {
            board.restarts.insert(key.to_owned());
        }
    }

    async fn supervise(self, context: Rc<Context>) {
        let mut running: BTreeMap<String, Running> = BTreeMap::new();
        let (mut catalog, mut defined) = (Arc::<Catalog>::default(), BTreeMap::new());
        loop {
            let latest = context.catalog();
            if !Arc::ptr_eq(&catalog, &latest) {
                catalog = latest;
                defined =
                    definition::bridges(&catalog).into_iter().map(|bridge| (bridge.key.clone(), bridge)).collect();
            }
            self.reconcile(&context, &defined, &mut running);
            sleep(TICK).await;
        }
    }

    fn reconcile(
        &self,
        context: &Rc<Context>,
        defined: &BTreeMap<String, Bridge>,
        running: &mut BTreeMap<String, Running>,
    ) {
        let mut board = self.board();
        running.retain(|_, run| !run.task.is_finished());
        board.reports.retain(|key, _| running.contains_key(key));
        let (restarts, is_stopping) = (std::mem::take(&mut board.restarts), board.is_stopping);
        let is_wanted = |bridge| !is_stopping && context.owns(bridge);
        for (key, run) in running.iter() {
            let stop = match defined.get(key) {
                None => Stop::Removed,
                Some(bridge) if *bridge != run.bridge || restarts.contains(key) || !is_wanted(bridge) => Stop::Restart,
                Some(_) => continue,
            };
            run.stop.send_replace(Some(stop));
        }
        for (key, bridge) in defined {
            if running.contains_key(key) || !is_wanted(bridge) {
                continue;
            }
            let (report, (stop, stop_rx)) = (Report::default(), watch::channel(None));
            report.status().key.clone_from(key);
            board.reports.insert(key.clone(), report.clone());
            let run = Run { context: Rc::clone(context), bridge: bridge.clone(), report, stop: stop_rx };
            let (bridge, task) = (bridge.clone(), actix_rt::spawn(run.run()));
            running.insert(key.clone(), Running { bridge, stop, task });
        }
    }
}

struct Running {
    bridge: Bridge,
    stop: watch::Sender<Option<Stop>>,
    task: JoinHandle<()>,
}

/// Held for each connection to another broker.
pub(crate) type SocketPermit = Rc<()>;

/// What the bridges of a node use of it.
pub(crate) struct Context {
    pub(crate) shared: Arc<Shared>,
    /// The permits that each vhost holds.
    sockets: RefCell<BTreeMap<String, Weak<()>>>,
    sockets_max: usize,
    pub(crate) is_predeclared: bool,
    /// For connections to other brokers, unless their URIs say otherwise.
    pub(crate) tls: warren_proto::tls::Settings,
}

impl Context {
    pub(crate) fn catalog(&self) -> Arc<Catalog> {
        self.shared.metadata.view().catalog()
    }

    pub(crate) fn cluster_name(&self) -> String {
        let named = self.catalog().cluster_name();
        named.unwrap_or_else(|| self.shared.limits.cluster_name.clone())
    }

    /// A vhost leaves an eighth of what it holds to the others.
    pub(crate) fn socket_permit(&self, vhost: &str) -> Result<SocketPermit> {
        let mut sockets = self.sockets.borrow_mut();
        sockets.retain(|_, held| held.strong_count() > 0);
        let taken: usize = sockets.values().map(Weak::strong_count).sum();
        let held = sockets.entry(vhost.to_owned()).or_default();
        if taken + held.strong_count() / 8 >= self.sockets_max {
            return Err(Error::new("this node's limit of open files allows no more connections"));
        }
        let permit = held.upgrade().unwrap_or_default();
        *held = Rc::downgrade(&permit);
        Ok(permit)
    }

    /// Whether a member cannot be reached, but does not count as down yet. Its consumers still hold their messages.
    pub(crate) fn has_silent_node(&self) -> bool {
        let (catalog, reachable) = (self.catalog(), self.shared.directory.reachable());
        let mut nodes = catalog.nodes();
        nodes.any(|(id, node)| node.live && !reachable.contains(&id))
    }

    /// Whether the bridge belongs to this node. A node without a majority has none.
    pub(crate) fn owns(&self, bridge: &Bridge) -> bool {
        let (catalog, directory) = (self.catalog(), &self.shared.directory);
        if self.shared.metadata.is_stalled(clock::now_ms()) {
            return false;
        }
        if let Some(group) = local_queue(&catalog, bridge) {
            return directory.leads(group);
        }
        let candidates = directory.reachable().into_iter().filter_map(|id| {
            let node = catalog.node(id).filter(|node| node.live)?;
            let weight = Sha256::new().chain_update(&bridge.key).chain_update(id.to_le_bytes()).finalize();
            Some((!node.draining, weight, id))
        });
        candidates.max().is_some_and(|(.., id)| id == directory.node())
    }

    /// This node's replica of a queue; `None` if it has none, or that does not answer.
    pub(crate) async fn describe(&self, group: GroupId) -> Option<Description> {
        let (answer, description) = oneshot::channel();
        let question = Inbound::Describe { in_detail: false, answer };
        self.shared.directory.deliver(group, question);
        timeout(DESCRIBE_TIMEOUT, description).await.ok()?.ok()
    }

    /// Deletes a shovel that has done its work, unless it was changed meanwhile.
    pub(crate) async fn delete(&self, bridge: &Bridge) -> Result<()> {
        if definition::bridges(&self.catalog()).contains(bridge) {
            let change = Change::ClearParameter {
                vhost: bridge.vhost.clone(),
                component: bridge.component().to_owned(),
                name: bridge.name.clone(),
            };
            self.shared.metadata.submit(change).await?;
        }
        Ok(())
    }
}

/// The group of the queue of this cluster that a bridge takes from, or else puts into.
fn local_queue(catalog: &Catalog, bridge: &Bridge) -> Option<GroupId> {
    let of = |address: &Address| {
        let uri = address.uris.first().filter(|uri| uri.host.is_empty())?;
        catalog.queue(&uri.vhost, address.queue.as_ref()?)
    };
    let queue = match &bridge.job {
        Job::Shovel(shovel) => of(&shovel.source).or_else(|| of(&shovel.destination)),
        Job::Link(link) if link.kind == Kind::Queue => catalog.queue(&bridge.vhost, &link.local),
        Job::Link(_) => None,
    };
    queue.map(|queue| queue.group)
}
