//! The supervisor: runs the bridges (shovels and federation links) that belong to this node, on a
//! thread of their own. [`Leases`] decides which those are.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix_rt::Arbiter;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use warren_directory::clock;
use warren_machines::metadata::NodeIncarnation;
use warren_session::session::host::NodeServices;

use crate::context::Context;
use crate::leases::{Effect, Leases, PlacementInput, StopMode};
use crate::reconnect;
use crate::run::RunningBridge;
use crate::status::{SharedStatus, Status};

/// How often the supervisor looks for changes in the metadata and the cluster. The bridges
/// themselves do not run on this timer.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The handle to a node's bridges. Clones share their state.
#[derive(Clone, Default)]
pub struct Bridges(Arc<Mutex<SharedState>>);

/// What the supervisor shares with other threads.
#[derive(Default)]
struct SharedState {
    /// The statuses of the bridges that run here, by the bridges' numbers.
    statuses: BTreeMap<u64, SharedStatus>,
    /// The keys of the bridges that an operator wants restarted.
    restart_requests: BTreeSet<String>,
    /// Whether the node is shutting down.
    is_stopping: bool,
    /// Whether this node held the lease of any bridge when the supervisor last decided what to run.
    has_leases: bool,
}

/// The supervisor's tasks, by the numbers of their bridges.
#[derive(Default)]
struct Tasks {
    /// For each running bridge, the channel that tells it to stop.
    stop_senders: BTreeMap<u64, watch::Sender<Option<StopMode>>>,
    /// The numbers of the bridges whose tasks have ended. Each task adds its own.
    ended_bridges: Rc<RefCell<Vec<u64>>>,
}

impl Bridges {
    fn lock_state(&self) -> MutexGuard<'_, SharedState> {
        self.0.lock()
    }

    /// Starts the supervisor on a new thread. `is_predeclared` says whether shovels by default wait
    /// for a missing queue instead of declaring it.
    pub fn start(
        &self,
        shared: Arc<NodeServices>,
        is_predeclared: bool,
        tls: warren_proto::tls::Settings,
    ) {
        let bridges = self.clone();
        Arbiter::new().spawn_fn(move || {
            let context = Rc::new(Context::new(shared, is_predeclared, tls));
            actix_rt::spawn(bridges.supervise(context));
        });
    }

    /// Stops all bridges permanently, because the node shuts down. Waits for at most `within` until
    /// they have requeued their unconfirmed messages, and then briefly until their leases are
    /// released.
    pub async fn stop(&self, within: Duration) {
        self.lock_state().is_stopping = true;
        let stopped = async {
            while !self.lock_state().statuses.is_empty() {
                sleep(TICK_INTERVAL / 4).await;
            }
        };
        let _ = timeout(within, stopped).await;

        // Without a majority no lease can be released. The other nodes take the leases anyway once
        // this node is gone.
        let released = async {
            while self.lock_state().has_leases {
                sleep(TICK_INTERVAL / 4).await;
            }
        };
        let _ = timeout(2 * TICK_INTERVAL, released).await;
    }

    /// The statuses of the bridges that belong to this node.
    pub fn statuses(&self) -> Vec<Status> {
        self.lock_state()
            .statuses
            .values()
            .map(|report| report.lock().clone())
            .collect()
    }

    /// Restarts the bridge with this key, if it belongs to this node.
    pub fn restart(&self, key: &str) {
        let mut state = self.lock_state();
        let runs_here = state
            .statuses
            .values()
            .any(|report| report.lock().key == key);
        if runs_here {
            state.restart_requests.insert(key.to_owned());
        }
    }

    /// The supervisor's endless loop: gives [`Leases`] the state of the metadata and the cluster,
    /// and starts, stops or submits what it decides.
    async fn supervise(self, context: Rc<Context>) {
        let NodeServices {
            directory,
            metadata,
            ..
        } = &*context.shared;
        let mut leases = Leases::new(NodeIncarnation {
            node: directory.node(),
            incarnation: directory.incarnation(),
        });
        let mut tasks = Tasks::default();
        loop {
            let started_at = Instant::now();
            let now_ms = clock::node_time_ms();
            for number in tasks.ended_bridges.take() {
                leases.on_task_ended(number);
                tasks.stop_senders.remove(&number);
                self.lock_state().statuses.remove(&number);
            }
            let restarts = std::mem::take(&mut self.lock_state().restart_requests);
            for key in &restarts {
                leases.restart(key);
            }

            let must_release_all = self.lock_state().is_stopping || metadata.is_stalled(now_ms);
            let leads_group = &|group| directory.is_local_leader(group);
            let facts = PlacementInput {
                now_ms,
                catalog: context.catalog(),
                reachable_nodes: directory.healthy_nodes(),
                leads_group,
                must_release_all,
            };
            for effect in leases.decide(&facts) {
                self.perform_effect(effect, &context, &mut tasks);
            }

            self.lock_state().has_leases = leases.has_leases();
            let version = facts.catalog.routing_version();
            context
                .routing_version
                .send_if_modified(|known| std::mem::replace(known, version) != version);
            context.supervisor_decided.notify_waiters();

            let busy_time = started_at.elapsed();
            let is_woken_early = timeout(TICK_INTERVAL, context.wake_supervisor.notified())
                .await
                .is_ok();
            if is_woken_early {
                // Pause for a multiple of the time that this iteration took, so that frequent
                // wake-ups leave most of the thread's time to the bridges.
                sleep(TICK_INTERVAL.min(4 * busy_time)).await;
            }
        }
    }

    /// Carries out one decision of `Leases`: submits a change of a lease, or starts or stops a
    /// task.
    fn perform_effect(&self, effect: Effect, context: &Rc<Context>, tasks: &mut Tasks) {
        match effect {
            Effect::Submit(change) => {
                context.spawn(context.shared.metadata.submit_with_receiver(*change), || {})
            }
            Effect::Start(assignment) => {
                let number = assignment.holder.bridge;
                let (stop_tx, stop_rx) = watch::channel(None);
                let run = RunningBridge::new(Rc::clone(context), *assignment, stop_rx);
                tasks.stop_senders.insert(number, stop_tx);
                self.lock_state()
                    .statuses
                    .insert(number, run.status.clone());
                let ended = Rc::clone(&tasks.ended_bridges);
                context.spawn(run.run(), move || ended.borrow_mut().push(number));
            }
            Effect::Stop(number, stop) => {
                if let Some(stop_tx) = tasks.stop_senders.get(&number) {
                    stop_tx.send_replace(Some(stop));
                }
            }
            Effect::CleanUp(number, bridge, successor) => {
                let clean_up = reconnect::clean_up_source(Rc::clone(context), *bridge, successor);
                let ended = Rc::clone(&tasks.ended_bridges);
                context.spawn(clean_up, move || ended.borrow_mut().push(number));
            }
        }
    }
}
