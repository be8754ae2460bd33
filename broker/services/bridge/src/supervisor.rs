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
use warren_session::session::host::Shared;

use crate::attempts;
use crate::context::Context;
use crate::leases::{Effect, Facts, Leases, Stop};
use crate::run::Run;
use crate::status::{Report, Status};

/// How often the supervisor looks for changes in the metadata and the cluster. The bridges
/// themselves do not run on this timer.
const TICK: Duration = Duration::from_millis(100);

/// The handle to a node's bridges. Clones share their state.
#[derive(Clone, Default)]
pub struct Bridges(Arc<Mutex<Board>>);

/// What the supervisor shares with other threads.
#[derive(Default)]
struct Board {
    /// The statuses of the bridges that run here, by the bridges' numbers.
    reports: BTreeMap<u64, Report>,
    /// The keys of the bridges that an operator wants restarted.
    restarts: BTreeSet<String>,
    /// Whether the node is shutting down.
    is_stopping: bool,
    /// Whether this node held the lease of any bridge when the supervisor last decided what to run.
    has_leases: bool,
}

/// The supervisor's tasks, by the numbers of their bridges.
#[derive(Default)]
struct Tasks {
    /// Tells each running bridge to stop.
    stops: BTreeMap<u64, watch::Sender<Option<Stop>>>,
    /// Each task adds its number here when it ends.
    ended: Rc<RefCell<Vec<u64>>>,
}

impl Bridges {
    fn board(&self) -> MutexGuard<'_, Board> {
        self.0.lock()
    }

    /// Starts the supervisor on a new thread. `is_predeclared` says whether shovels by default wait
    /// for a missing queue instead of declaring it.
    pub fn start(
        &self,
        shared: Arc<Shared>,
        is_predeclared: bool,
        tls: warren_proto::tls::Settings,
    ) {
        let bridges = self.clone();
        Arbiter::new().spawn_fn(move || {
            let context = Rc::new(Context::new(shared, is_predeclared, tls));
            actix_rt::spawn(bridges.supervise(context));
        });
    }

    /// Stops all bridges for good, and waits for a limited time until they have given back their
    /// messages.
    pub async fn stop(&self, within: Duration) {
        self.board().is_stopping = true;
        let stopped = async {
            while !self.board().reports.is_empty() {
                sleep(TICK / 4).await;
            }
        };
        let _ = timeout(within, stopped).await;

        // Without a majority no lease can be released. The other nodes take the leases anyway once
        // this node is gone.
        let released = async {
            while self.board().has_leases {
                sleep(TICK / 4).await;
            }
        };
        let _ = timeout(2 * TICK, released).await;
    }

    /// The statuses of the bridges that belong to this node.
    pub fn statuses(&self) -> Vec<Status> {
        self.board()
            .reports
            .values()
            .map(|report| report.status().clone())
            .collect()
    }

    /// Restarts the bridge with this key, if it belongs to this node.
    pub fn restart(&self, key: &str) {
        let mut board = self.board();
        let runs_here = board
            .reports
            .values()
            .any(|report| report.status().key == key);
        if runs_here {
            board.restarts.insert(key.to_owned());
        }
    }

    /// The supervisor's endless loop: gives [`Leases`] the state of the metadata and the cluster,
    /// and starts, stops or submits what it decides.
    async fn supervise(self, context: Rc<Context>) {
        let Shared {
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
            let began = Instant::now();
            let now_ms = clock::own_ms();
            for number in tasks.ended.take() {
                leases.on_ended(number);
                tasks.stops.remove(&number);
                self.board().reports.remove(&number);
            }
            let restarts = std::mem::take(&mut self.board().restarts);
            for key in &restarts {
                leases.restart(key);
            }

            let is_retiring = self.board().is_stopping || metadata.is_stalled(now_ms);
            let leads = &|group| directory.leads(group);
            let facts = Facts {
                now_ms,
                catalog: context.catalog(),
                reachable: directory.healthy(),
                leads,
                is_retiring,
            };
            for effect in leases.decide(&facts) {
                self.perform(effect, &context, &mut tasks);
            }

            self.board().has_leases = leases.has_leases();
            let version = facts.catalog.routing_version();
            context
                .routing_version
                .send_if_modified(|known| std::mem::replace(known, version) != version);
            context.decided.notify_waiters();

            let busy_time = began.elapsed();
            let is_woken_early = timeout(TICK, context.wake.notified()).await.is_ok();
            if is_woken_early {
                // However many bridges start at once, most of the thread's time is left to them.
                sleep(TICK.min(4 * busy_time)).await;
            }
        }
    }

    /// Carries out one decision of `Leases`: submits a change of a lease, or starts or stops a
    /// task.
    fn perform(&self, effect: Effect, context: &Rc<Context>, tasks: &mut Tasks) {
        match effect {
            Effect::Submit(change) => context.spawn(context.shared.metadata.ask(*change), || {}),
            Effect::Start(assignment) => {
                let number = assignment.holder.bridge;
                let (stop_tx, stop_rx) = watch::channel(None);
                let run = Run::new(Rc::clone(context), *assignment, stop_rx);
                tasks.stops.insert(number, stop_tx);
                self.board().reports.insert(number, run.report.clone());
                let ended = Rc::clone(&tasks.ended);
                context.spawn(run.run(), move || ended.borrow_mut().push(number));
            }
            Effect::Stop(number, stop) => {
                if let Some(stop_tx) = tasks.stops.get(&number) {
                    stop_tx.send_replace(Some(stop));
                }
            }
            Effect::CleanUp(number, bridge, successor) => {
                let clean_up = attempts::clean_up(Rc::clone(context), *bridge, successor);
                let ended = Rc::clone(&tasks.ended);
                context.spawn(clean_up, move || ended.borrow_mut().push(number));
            }
        }
    }
}
