//! Decides which bridges (shovels and federation links) this node runs. It has no clock, and waits
//! for nothing.
//!
//! A bridge with a queue of this cluster at one endpoint belongs on that queue's leader, so that
//! its messages cross the network less often. Any other belongs on one of the reachable nodes, by
//! rendezvous hashing: when a node goes, only its own bridges move. A shovel from another broker's
//! queue moves only when it must.
//!
//! A node runs a bridge only while it is the *holder* of the bridge's [`BridgeLease`] in the
//! metadata. A holder hands a bridge over by stopping it and releasing the lease, so order is kept
//! and nothing is repeated. A holder that cannot be reached is not waited for: its lease is taken,
//! and the new epoch fences it in the metadata and in a local source queue.

use std::collections::BTreeMap;
use std::sync::Arc;

use sha2::{Digest as _, Sha256};
use warren_machines::metadata::{
    BridgeLease, Catalog, Change, LeaseOperation, NodeIncarnation, Parameter, ShovelCheckpoint,
};
use warren_proto::queue::LeaseHolder;
use warren_proto::{GroupId, NodeId};

use crate::definition::{self, Bridge, BridgeKind, LinkKind, SHOVEL_COMPONENT, ShovelEndpoint};
use crate::forwarder::STOP_TIMEOUT_MS;

/// How long a reachable node has for handing a bridge over before its lease is taken. That is twice
/// what stopping, closing the source and storing the checkpoint may take.
const HANDOVER_TIMEOUT_MS: u64 = 8 * STOP_TIMEOUT_MS;
/// A change of a lease that has had no effect is submitted again after this time.
const RESUBMIT_DELAY_MS: u64 = 2_000;
/// The most changes of leases that may be pending, so that a federation policy for many queues
/// leaves room for other changes of the metadata.
const PENDING_CHANGES_MAX: usize = 256;

/// The state of the metadata and the cluster from which a node decides which bridges it runs.
pub struct PlacementInput<'a> {
    pub now_ms: u64,
    pub catalog: Arc<Catalog>,
    /// The reachable nodes, including this one. A node with a sick disk counts as unreachable,
    /// because it might never release a lease.
    pub reachable_nodes: Vec<NodeId>,
    /// Tells whether this node leads a group.
    pub leads_group: &'a dyn Fn(GroupId) -> bool,
    /// Whether the node gives up all its bridges, because it is shutting down or cannot change the
    /// metadata.
    pub must_release_all: bool,
}

/// What [`Leases`] asks its caller to do. A `u64` is the number of a bridge.
#[derive(Debug)]
pub enum Effect {
    Submit(Box<Change>),
    /// Run a bridge. [`Leases::on_task_ended`] must follow.
    Start(Box<Assignment>),
    /// Stop the bridge with this number.
    Stop(u64, StopMode),
    /// Delete what a bridge's former definition has declared at the source, unless the present
    /// definition (the last field) uses it. [`Leases::on_task_ended`] must follow.
    CleanUp(u64, Box<Bridge>, Option<Box<Bridge>>),
}

/// How a bridge is to stop. The greater variant overrides the lesser.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopMode {
    /// First pass on the messages that were taken from the source.
    Orderly,
    /// Publish nothing more: another node has the bridge.
    Fenced,
}

/// A bridge that this node is to run.
#[derive(Debug)]
pub struct Assignment {
    pub bridge: Bridge,
    pub holder: LeaseHolder,
    /// The parameter that defines a shovel and stores its checkpoint; `None` for a federation link.
    parameter: Option<Arc<Parameter>>,
}

impl Assignment {
    fn new(bridge: &Bridge, holder: LeaseHolder, catalog: &Catalog) -> Self {
        let parameter = if bridge.key.starts_with(SHOVEL_COMPONENT) {
            catalog
                .parameter(&bridge.vhost, SHOVEL_COMPONENT, &bridge.name)
                .cloned()
        } else {
            None
        };
        Self {
            bridge: bridge.clone(),
            holder,
            parameter,
        }
    }

    /// The stored checkpoint from which the bridge resumes; an empty one if it has none.
    pub fn checkpoint(&self) -> ShovelCheckpoint {
        self.parameter
            .as_ref()
            .and_then(|parameter| parameter.checkpoint)
            .unwrap_or_default()
    }

    /// The metadata change that stores a shovel's progress. It has no effect if another node has
    /// taken the lease by then. `checkpoint` must come from [`ShovelCheckpoint::storable_in`].
    /// `None` for a federation link, which keeps no checkpoint.
    pub fn checkpoint_change(&self, checkpoint: ShovelCheckpoint) -> Option<Change> {
        self.parameter_change(Some(checkpoint), None)
    }

    /// The metadata change that stores a shovel's checkpoint, and the name of a server-named queue
    /// that it uses in place of its own, by a [`LeaseOperation::Record`]. `None` for a federation
    /// link.
    pub(crate) fn parameter_change(
        &self,
        checkpoint: Option<ShovelCheckpoint>,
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
            step: LeaseOperation::Record(Box::new(parameter)),
        })
    }
}

/// Decides which bridge leases this node takes and releases, and which bridges it runs.
pub struct Leases {
    this_node: NodeIncarnation,
    /// The catalog from which `entries` were last updated.
    catalog: Arc<Catalog>,
    /// What this node knows about each bridge, by the bridge's number.
    entries: BTreeMap<u64, BridgeEntry>,
}

/// What this node knows about one bridge.
#[derive(Default)]
struct BridgeEntry {
    /// The present definition; `None` once the bridge is removed.
    definition: Option<Bridge>,
    /// A former definition that has left a queue at its source.
    definition_to_clean_up: Option<Bridge>,
    /// The group of the local queue on whose leader the bridge belongs.
    local_queue_group: Option<GroupId>,
    lease: BridgeLease,
    task: Option<Task>,
    /// The change of the present lease that this node has last submitted, and when.
    submitted_change: Option<(LeaseOperation, u64)>,
    /// Since when this node wants the present lease.
    wanted_since_ms: Option<u64>,
    /// When another node last took the lease from this one. This node then waits before it takes
    /// the lease back. Two nodes that cannot reach each other would otherwise take it in turns
    /// without a pause.
    lease_lost_at_ms: Option<u64>,
}

/// A task on this node that runs a bridge, or cleans up after one.
#[derive(Default)]
struct Task {
    /// The definition has changed, or an operator has asked for a restart.
    is_outdated: bool,
    /// How the task has been told to stop, if it has.
    requested_stop: Option<StopMode>,
}

/// A node that is live and reachable, and so could run bridges.
struct CandidateNode {
    process: NodeIncarnation,
    is_draining: bool,
}

impl Leases {
    pub fn new(this_node: NodeIncarnation) -> Self {
        Self {
            this_node,
            catalog: Arc::default(),
            entries: BTreeMap::new(),
        }
    }

    /// Records that the task of an [`Effect::Start`] or [`Effect::CleanUp`] has ended.
    pub fn on_task_ended(&mut self, number: u64) {
        self.entries.entry(number).or_default().task = None;
    }

    /// Restarts the bridge with this key, if it runs here.
    pub fn restart(&mut self, key: &str) {
        if let Some(entry) = self.entries.get_mut(&hash_key(key))
            && let Some(task) = &mut entry.task
        {
            task.is_outdated = true;
        }
    }

    /// Whether this node holds the lease of any bridge.
    pub fn has_leases(&self) -> bool {
        self.entries
            .values()
            .any(|entry| entry.lease.holder == Some(self.this_node))
    }

    /// Decides which bridges to start and stop, and which leases to take and release. Call it
    /// whenever the facts may have changed.
    pub fn decide(&mut self, input: &PlacementInput<'_>) -> Vec<Effect> {
        if !Arc::ptr_eq(&self.catalog, &input.catalog) {
            self.update_entries(input);
        }
        let this_node = self.this_node;
        let now_ms = input.now_ms;
        let candidates = candidate_nodes(input);
        let entries = self.entries.values();
        let mut pending_changes = entries
            .filter(|entry| entry.has_pending_change(now_ms))
            .count();

        let mut effects = Vec::new();
        for (&number, entry) in &mut self.entries {
            let is_holder = entry.lease.holder == Some(this_node);
            let belongs_here = entry.belongs_here(number, this_node, &candidates, input);
            if belongs_here {
                entry.wanted_since_ms.get_or_insert(now_ms);
            } else {
                entry.wanted_since_ms = None;
            }

            if let Some(task) = &mut entry.task {
                let stop = task.required_stop(is_holder, belongs_here);
                if let Some(stop) = stop
                    && Some(stop) > task.requested_stop
                {
                    task.requested_stop = Some(stop);
                    effects.push(Effect::Stop(number, stop));
                }
                continue;
            }

            let step = if is_holder {
                entry.start_task_or_release(number, belongs_here, &input.catalog, &mut effects)
            } else {
                entry.contend_for_lease(this_node, &candidates, now_ms)
            };
            if let Some(step) = step
                && !entry.has_pending_change(now_ms)
                && pending_changes < PENDING_CHANGES_MAX
            {
                pending_changes += 1;
                entry.submitted_change = Some((step.clone(), now_ms));
                effects.push(Effect::Submit(Box::new(Change::BridgeLease {
                    bridge: number,
                    epoch: entry.lease.epoch,
                    step,
                })));
            }
        }
        effects
    }

    /// Brings the entries up to date with the definitions and leases of a new catalog.
    fn update_entries(&mut self, input: &PlacementInput<'_>) {
        self.catalog = Arc::clone(&input.catalog);
        let mut definitions: BTreeMap<u64, Bridge> = definition::defined_bridges(&self.catalog)
            .into_iter()
            .map(|bridge| (hash_key(&bridge.key), bridge))
            .collect();
        let leases: BTreeMap<u64, BridgeLease> = self.catalog.bridge_leases().collect();
        for number in definitions.keys().chain(leases.keys()) {
            self.entries.entry(*number).or_default();
        }

        for (number, entry) in &mut self.entries {
            let lease = leases.get(number).copied().unwrap_or_default();
            entry.update_lease(lease, self.this_node, input.now_ms);

            let bridge = definitions.remove(number);
            entry.local_queue_group = bridge
                .as_ref()
                .and_then(|bridge| local_queue_group(&self.catalog, bridge));
            entry.update_definition(bridge, self.this_node);
        }
        self.entries.retain(|_, entry| {
            entry.definition.is_some() || entry.task.is_some() || entry.lease.epoch > 0
        });
    }
}

impl Task {
    /// How the task has to stop; `None` if it may go on.
    fn required_stop(&self, is_holder: bool, belongs_here: bool) -> Option<StopMode> {
        if !is_holder {
            Some(StopMode::Fenced)
        } else if self.is_outdated || !belongs_here {
            Some(StopMode::Orderly)
        } else {
            None
        }
    }
}

impl BridgeEntry {
    /// Updates the bridge's lease from the catalog. A changed lease voids the change that this node
    /// has submitted.
    fn update_lease(&mut self, lease: BridgeLease, this_node: NodeIncarnation, now_ms: u64) {
        if lease == self.lease {
            return;
        }
        let is_deposed = self.lease.holder == Some(this_node) && self.submitted_change.is_none();
        if is_deposed {
            self.lease_lost_at_ms = Some(now_ms);
        }
        self.lease = lease;
        self.submitted_change = None;
        self.wanted_since_ms = None;
    }

    /// Updates the bridge's definition from the catalog. Remembers the former definition if it has
    /// left a queue or a binding at its source that has to be deleted.
    fn update_definition(&mut self, bridge: Option<Bridge>, this_node: NodeIncarnation) {
        if bridge == self.definition {
            return;
        }
        if let Some(task) = &mut self.task {
            task.is_outdated = true;
        }

        let obsolete = self.definition_to_clean_up.take();
        let replaced = std::mem::replace(&mut self.definition, bridge);
        // Any node may have to clean up after a removal, but only the node with the lease after an
        // edit.
        if self.definition.is_none() || self.lease.holder == Some(this_node) {
            let mut formers = [obsolete, replaced].into_iter().flatten();
            self.definition_to_clean_up =
                formers.find(|former| needs_source_clean_up(former, self.definition.as_ref()));
        }
    }

    /// Whether this node has submitted a change of the lease too recently to submit another.
    fn has_pending_change(&self, now_ms: u64) -> bool {
        self.submitted_change
            .as_ref()
            .is_some_and(|(_, submitted_ms)| now_ms < submitted_ms + RESUBMIT_DELAY_MS)
    }

    /// Whether this node should run the bridge. A shovel from another broker's queue stays where it
    /// is if it can, a bridge with a local queue follows that queue's leader, and any other is
    /// placed by rendezvous hashing.
    fn belongs_here(
        &self,
        number: u64,
        this_node: NodeIncarnation,
        candidates: &[CandidateNode],
        input: &PlacementInput<'_>,
    ) -> bool {
        if input.must_release_all {
            return false;
        }

        if self.definition.as_ref().is_some_and(stays_on_its_node)
            && let Some(holder) = self.lease.holder
            && candidates
                .iter()
                .any(|node| node.process == holder && !node.is_draining)
        {
            return holder == this_node;
        }

        if let Some(group) = self.local_queue_group {
            return (input.leads_group)(group);
        }
        let chosen = candidates.iter().max_by_key(|node| {
            (
                !node.is_draining,
                rendezvous_weight(number, node.process.node),
            )
        });
        chosen.is_some_and(|node| node.process == this_node)
    }

    /// For a node without the bridge's lease: returns the step that takes the lease, if the bridge
    /// belongs here, and either the lease is free or the node that has it has had the time to hand
    /// it over.
    fn contend_for_lease(
        &mut self,
        this_node: NodeIncarnation,
        candidates: &[CandidateNode],
        now_ms: u64,
    ) -> Option<LeaseOperation> {
        let is_handover_overdue = |since_ms| since_ms + HANDOVER_TIMEOUT_MS <= now_ms;
        let is_holder_gone = self
            .lease
            .holder
            .is_some_and(|holder| candidates.iter().all(|node| node.process != holder));

        let is_free = if is_holder_gone {
            self.lease_lost_at_ms.is_none_or(is_handover_overdue)
        } else {
            self.lease_lost_at_ms = None;
            self.lease.holder.is_none()
        };
        let wanted_since_ms = self.wanted_since_ms?;
        let may_take = is_free || is_handover_overdue(wanted_since_ms);
        may_take.then_some(LeaseOperation::Take(this_node))
    }

    /// For the node with the bridge's lease, while it has no task for the bridge: starts the bridge
    /// or the clean-up after a former definition, or else returns the step that gives up the lease.
    fn start_task_or_release(
        &mut self,
        number: u64,
        belongs_here: bool,
        catalog: &Catalog,
        effects: &mut Vec<Effect>,
    ) -> Option<LeaseOperation> {
        assert!(self.task.is_none(), "a bridge has one task at a time");
        // A submitted release of the lease could still take effect, and would end a new task. So no
        // task is started, and the release is repeated instead.
        if let Some((step, _)) = &self.submitted_change {
            return Some(step.clone());
        }

        if let Some(obsolete) = self.definition_to_clean_up.take() {
            let successor = self.definition.clone().map(Box::new);
            effects.push(Effect::CleanUp(number, Box::new(obsolete), successor));
        } else {
            let Some(bridge) = &self.definition else {
                return Some(LeaseOperation::Forget);
            };
            if !belongs_here {
                return Some(LeaseOperation::Release);
            }
            let holder = LeaseHolder {
                bridge: number,
                epoch: self.lease.epoch,
            };
            let assignment = Assignment::new(bridge, holder, catalog);
            effects.push(Effect::Start(Box::new(assignment)));
        }
        self.task = Some(Task::default());
        None
    }
}

/// The nodes that could run bridges now.
fn candidate_nodes(input: &PlacementInput<'_>) -> Vec<CandidateNode> {
    input
        .reachable_nodes
        .iter()
        .filter_map(|id| input.catalog.node(*id))
        .filter(|node| node.live)
        .map(|node| CandidateNode {
            process: node.process,
            is_draining: node.draining,
        })
        .collect()
}

/// Hashes a text to 64 bits. The hash of a bridge's key is the bridge's number in the metadata.
pub(crate) fn hash_key(key: &str) -> u64 {
    let digest = Sha256::digest(key);
    u64::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes"))
}

/// The weight of a node for the bridge `number` in rendezvous hashing. Mixes as SplitMix64 does.
fn rendezvous_weight(number: u64, node: NodeId) -> u64 {
    let mix = |bits: u64| (bits ^ (bits >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mix(mix(number ^ mix(node.get())))
}

/// Whether a bridge stays on its node until that node drains or becomes unreachable. That holds for
/// a shovel from another broker's queue: the queue may be auto-delete, and would then be deleted
/// when the shovel cancels its consumer in order to move. The shovel's user may lack the permission
/// to find out whether it is.
fn stays_on_its_node(bridge: &Bridge) -> bool {
    bridge.has_remote_source()
        && matches!(&bridge.kind, BridgeKind::Shovel(shovel) if shovel.source.queue.is_some())
}

/// Whether a bridge's `former` definition has a queue or a binding of its own at its source, which
/// the new definition does not use.
fn needs_source_clean_up(former: &Bridge, successor: Option<&Bridge>) -> bool {
    if former.disabled_reason.is_some() {
        return false;
    }
    match &former.kind {
        BridgeKind::Shovel(shovel) => {
            let next_subscription = match successor.map(|successor| &successor.kind) {
                Some(BridgeKind::Shovel(next)) => next.exchange_subscription(),
                Some(BridgeKind::Link(_)) | None => None,
            };
            let subscription = shovel.exchange_subscription();
            subscription.is_some() && subscription != next_subscription
        }
        BridgeKind::Link(link) => {
            successor.is_none()
                && link.kind == LinkKind::Exchange
                && link.upstream.deletes_queue_with_link
        }
    }
}

/// The group of the queue of this cluster that a bridge takes from, or else puts into.
fn local_queue_group(catalog: &Catalog, bridge: &Bridge) -> Option<GroupId> {
    let queue_at = |address: &ShovelEndpoint| {
        let uri = address.uris.first().filter(|uri| uri.host.is_empty())?;
        catalog.queue(&uri.vhost, address.queue.as_ref()?)
    };
    let queue = match &bridge.kind {
        BridgeKind::Shovel(shovel) => {
            queue_at(&shovel.source).or_else(|| queue_at(&shovel.destination))
        }
        BridgeKind::Link(link) if link.kind == LinkKind::Queue => {
            catalog.queue(&bridge.vhost, &link.local_name)
        }
        BridgeKind::Link(_) => None,
    };
    queue.map(|queue| queue.group)
}
