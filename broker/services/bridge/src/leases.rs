//! The core that decides which bridges this node runs. It has no clock, and waits for nothing.
//!
//! A bridge with a queue of this cluster at one end belongs on that queue's leader, so that its
//! messages cross the network less often. Any other belongs on one of the reachable nodes, by
//! rendezvous hashing: when a node goes, only its own bridges move. A shovel from another broker's
//! queue moves only when it must.
//!
//! A node runs a bridge only while it has the [`BridgeLease`] in the metadata. A holder hands a
//! bridge over by stopping it and releasing the lease, so order is kept and nothing is repeated. A
//! holder that cannot be reached is not waited for: its lease is taken, and the new epoch fences it
//! in the metadata and in a local source queue.

use std::collections::BTreeMap;
use std::sync::Arc;

use sha2::{Digest as _, Sha256};
use warren_machines::metadata::{
    BridgeLease, Catalog, Change, Checkpoint, Landmarks, LeaseStep, NodeIncarnation, Parameter,
};
use warren_proto::queue::LeaseHolder;
use warren_proto::{GroupId, NodeId, version};

use crate::definition::{self, Address, Bridge, Job, Kind, SHOVEL};
use crate::pump::STOP_MS;

/// How long a reachable holder has for handing a bridge over: twice what its pump, source and
/// checkpoint may take.
const HANDOVER_MS: u64 = 8 * STOP_MS;
/// A change of a lease that has had no effect is submitted again after this time.
const RESUBMIT_MS: u64 = 2_000;
/// The limit for changes on their way, so that a policy for many queues leaves room for other
/// changes.
const SUBMITTED_MAX: usize = 256;

/// What a node knows at one time.
pub struct Facts<'a> {
    pub now_ms: u64,
    pub catalog: Arc<Catalog>,
    /// Includes this node. A node with a sick disk counts as unreachable, because it might never
    /// release a lease.
    pub reachable: Vec<NodeId>,
    pub leads: &'a dyn Fn(GroupId) -> bool,
    /// The node is shutting down, or has no majority.
    pub is_retiring: bool,
}

#[derive(Debug)]
pub enum Effect {
    Submit(Box<Change>),
    /// Run a bridge. [`Leases::on_ended`] must follow.
    Start(Box<Assignment>),
    /// Stop the bridge with this number.
    Stop(u64, Stop),
    /// Delete what this former definition has declared at the source, unless the present one uses
    /// it. [`Leases::on_ended`] must follow.
    CleanUp(u64, Box<Bridge>, Option<Box<Bridge>>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stop {
    /// First pass on what was taken.
    Orderly,
    /// Publish nothing more: another node has the bridge.
    Fenced,
}

/// A bridge that this node is to run.
#[derive(Debug)]
pub struct Assignment {
    pub bridge: Bridge,
    pub holder: LeaseHolder,
    /// A shovel's parameter.
    parameter: Option<Arc<Parameter>>,
}

impl Assignment {
    /// Where the bridge goes on.
    pub fn checkpoint(&self) -> Checkpoint {
        self.parameter
            .as_ref()
            .and_then(|parameter| parameter.checkpoint)
            .unwrap_or_default()
    }

    /// The change that stores a checkpoint, unless this holder is fenced by then. `None` if the
    /// bridge keeps none. It leaves out what the cluster's `format_version` cannot store.
    pub fn record(&self, mut checkpoint: Checkpoint, format_version: u16) -> Option<Change> {
        if format_version < version::STREAM_LANDMARKS {
            checkpoint.landmarks = Landmarks::default();
        }
        self.store(Some(checkpoint), None)
    }

    /// See [`LeaseStep::Record`].
    pub(crate) fn store(
        &self,
        checkpoint: Option<Checkpoint>,
        substitute: Option<Box<(String, String)>>,
    ) -> Option<Change> {
        let parameter = Parameter {
            checkpoint,
            substitute,
            ..self.parameter.as_deref()?.clone()
        };
        Some(Change::BridgeLease {
            bridge: self.holder.bridge,
            epoch: self.holder.epoch,
            step: LeaseStep::Record(Box::new(parameter)),
        })
    }
}

pub struct Leases {
    own: NodeIncarnation,
    /// What `entries` follow from.
    catalog: Arc<Catalog>,
    /// By the bridges' numbers.
    entries: BTreeMap<u64, Entry>,
}

#[derive(Default)]
struct Entry {
    /// `None` once it is removed.
    bridge: Option<Bridge>,
    /// A former definition that has left a queue at its source.
    obsolete: Option<Bridge>,
    group: Option<GroupId>,
    lease: BridgeLease,
    task: Option<Task>,
    /// What this node has last asked of the present lease, and when.
    submitted: Option<(LeaseStep, u64)>,
    /// Since when this node wants the present lease.
    wanted_since_ms: Option<u64>,
    /// When another node last took the lease from this one. Two nodes that only lack their link to
    /// each other would otherwise take it in turns without a pause.
    deposed_ms: Option<u64>,
}

#[derive(Default)]
struct Task {
    is_outdated: bool,
    stop: Option<Stop>,
}

impl Leases {
    pub fn new(own: NodeIncarnation) -> Self {
        Self {
            own,
            catalog: Arc::default(),
            entries: BTreeMap::new(),
        }
    }

    pub fn on_ended(&mut self, number: u64) {
        self.entries.entry(number).or_default().task = None;
    }

    /// Restarts the bridge with this key, if it runs here.
    pub fn restart(&mut self, key: &str) {
        if let Some(Entry {
            task: Some(task), ..
        }) = self.entries.get_mut(&number_of(key))
        {
            task.is_outdated = true;
        }
    }

    pub fn has_leases(&self) -> bool {
        self.entries
            .values()
            .any(|entry| entry.lease.holder == Some(self.own))
    }

    /// To be called when the facts may have changed.
    pub fn decide(&mut self, facts: &Facts<'_>) -> Vec<Effect> {
        if !Arc::ptr_eq(&self.catalog, &facts.catalog) {
            self.read(facts);
        }
        let own = self.own;
        let now_ms = facts.now_ms;
        let mut effects = Vec::new();
        let nodes = facts
            .reachable
            .iter()
            .filter_map(|id| facts.catalog.node(*id).filter(|node| node.live));
        let nodes: Vec<_> = nodes.map(|node| (node.process, node.draining)).collect();
        let is_on_its_way = |entry: &Entry| {
            entry
                .submitted
                .as_ref()
                .is_some_and(|(_, at_ms)| now_ms < at_ms + RESUBMIT_MS)
        };
        let mut submitted = self
            .entries
            .values()
            .filter(|entry| is_on_its_way(entry))
            .count();
        for (&number, entry) in &mut self.entries {
            let rank = |(process, drains): &&(NodeIncarnation, bool)| {
                (!drains, weight(number, process.node))
            };
            let is_chosen = || {
                nodes
                    .iter()
                    .max_by_key(rank)
                    .is_some_and(|(process, _)| *process == own)
            };
            let is_holder = entry.lease.holder == Some(own);
            let stays = entry.bridge.as_ref().is_some_and(is_sticky)
                && entry
                    .lease
                    .holder
                    .is_some_and(|holder| nodes.contains(&(holder, false)));
            let belongs_here = !facts.is_retiring
                && if stays {
                    is_holder
                } else {
                    entry.group.map_or_else(is_chosen, facts.leads)
                };
            entry.wanted_since_ms = entry
                .wanted_since_ms
                .or(Some(now_ms))
                .filter(|_| belongs_here);
            let step = if let Some(task) = &mut entry.task {
                let stop = match is_holder {
                    true => (task.is_outdated || !belongs_here).then_some(Stop::Orderly),
                    false => Some(Stop::Fenced),
                };
                if stop > task.stop {
                    task.stop = stop;
                    effects.extend(stop.map(|stop| Effect::Stop(number, stop)));
                }
                None
            } else if is_holder {
                entry.use_lease(number, belongs_here, &facts.catalog, &mut effects)
            } else {
                let has_passed = |since_ms| since_ms + HANDOVER_MS <= now_ms;
                let is_gone = |holder| nodes.iter().all(|(process, _)| *process != holder);
                let is_free = entry.lease.holder.is_none_or(|holder| {
                    is_gone(holder) && entry.deposed_ms.is_none_or(has_passed)
                });
                entry
                    .deposed_ms
                    .take_if(|_| entry.lease.holder.is_none_or(|holder| !is_gone(holder)));
                entry
                    .wanted_since_ms
                    .filter(|since_ms| is_free || has_passed(*since_ms))
                    .map(|_| LeaseStep::Take(own))
            };
            if let Some(step) = step.filter(|_| !is_on_its_way(entry) && submitted < SUBMITTED_MAX)
            {
                submitted += 1;
                entry.submitted = Some((step.clone(), now_ms));
                effects.push(Effect::Submit(Box::new(Change::BridgeLease {
                    bridge: number,
                    epoch: entry.lease.epoch,
                    step,
                })));
            }
        }
        effects
    }

    fn read(&mut self, facts: &Facts<'_>) {
        self.catalog = Arc::clone(&facts.catalog);
        let defined = definition::bridges(&self.catalog)
            .into_iter()
            .map(|bridge| (number_of(&bridge.key), bridge));
        let mut defined = BTreeMap::from_iter(defined);
        let leases = BTreeMap::from_iter(self.catalog.bridge_leases());
        for number in defined.keys().chain(leases.keys()) {
            self.entries.entry(*number).or_default();
        }
        self.entries.retain(|number, entry| {
            let bridge = defined.remove(number);
            let lease = leases.get(number).copied().unwrap_or_default();
            if lease != entry.lease {
                if entry.lease.holder == Some(self.own) && entry.submitted.is_none() {
                    entry.deposed_ms = Some(facts.now_ms);
                }
                entry.lease = lease;
                entry.submitted = None;
                entry.wanted_since_ms = None;
            }
            entry.group = bridge
                .as_ref()
                .and_then(|bridge| local_queue(&self.catalog, bridge));
            if bridge != entry.bridge {
                entry
                    .task
                    .iter_mut()
                    .for_each(|task| task.is_outdated = true);
                let former = [
                    entry.obsolete.take(),
                    std::mem::replace(&mut entry.bridge, bridge),
                ];
                // Any node may have to clean up after a removal, but only the holder after an edit.
                if entry.bridge.is_none() || lease.holder == Some(self.own) {
                    entry.obsolete = former
                        .into_iter()
                        .flatten()
                        .find(|former| leaves_queue(former, entry.bridge.as_ref()));
                }
            }
            entry.bridge.is_some() || entry.task.is_some() || lease.epoch > 0
        });
    }
}

impl Entry {
    /// Starts the next task of a holder that has none, or returns how it gives up its lease.
    fn use_lease(
        &mut self,
        number: u64,
        belongs_here: bool,
        catalog: &Catalog,
        out: &mut Vec<Effect>,
    ) -> Option<LeaseStep> {
        // A release that is on its way would end a new task.
        if let Some((step, _)) = &self.submitted {
            return Some(step.clone());
        }
        out.push(match (self.obsolete.take(), &self.bridge) {
            (Some(obsolete), next) => {
                Effect::CleanUp(number, Box::new(obsolete), next.clone().map(Box::new))
            }
            (None, None) => return Some(LeaseStep::Forget),
            (None, Some(_)) if !belongs_here => return Some(LeaseStep::Release),
            (None, Some(bridge)) => Effect::Start(Box::new(Assignment {
                bridge: bridge.clone(),
                holder: LeaseHolder {
                    bridge: number,
                    epoch: self.lease.epoch,
                },
                parameter: catalog
                    .parameter(&bridge.vhost, SHOVEL, &bridge.name)
                    .filter(|_| bridge.key.starts_with(SHOVEL))
                    .cloned(),
            })),
        });
        self.task = Some(Task::default());
        None
    }
}

/// A short form of a key, or of another text.
pub(crate) fn number_of(key: &str) -> u64 {
    u64::from_be_bytes(
        *Sha256::digest(key)
            .first_chunk()
            .expect("a digest has 32 bytes"),
    )
}

/// Mixes two numbers, as SplitMix64 does.
fn weight(number: u64, node: NodeId) -> u64 {
    let mix = |bits: u64| (bits ^ (bits >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mix(mix(number ^ mix(node)))
}

/// Whether a bridge stays with its holder until that drains or goes. Another broker's queue may be
/// auto-delete without the shovel's user being allowed to find that out, and would then go with the
/// shovel's consumer.
fn is_sticky(bridge: &Bridge) -> bool {
    bridge.has_remote_source()
        && matches!(&bridge.job, Job::Shovel(shovel) if shovel.source.queue.is_some())
}

/// Whether `former` has a queue or a binding of its own at its source, which its successor does not
/// use.
fn leaves_queue(former: &Bridge, successor: Option<&Bridge>) -> bool {
    former.halt.is_none()
        && match (&former.job, successor.map(|successor| &successor.job)) {
            (Job::Shovel(former), Some(Job::Shovel(next)))
                if former.subscription() == next.subscription() =>
            {
                false
            }
            (Job::Shovel(former), _) => former.subscription().is_some(),
            (Job::Link(link), next) => {
                next.is_none() && link.kind == Kind::Exchange && link.upstream.cleans_up
            }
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
