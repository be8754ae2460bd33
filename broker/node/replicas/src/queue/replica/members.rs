//! Moves a queue's replicas and its leader to the nodes that its placement in the metadata
//! specifies.

use warren_cluster::NodeId;
use warren_cluster::group::{Error, Event, Reconfiguration, Role, TargetMembers};
use warren_machines::metadata::Change;
use warren_machines::metadata::arguments::LeaderLocator;
use warren_proto::node::{ReplicaQuery, node_message::Kind};
use warren_proto::record::SessionId;

use super::super::placement::{TransferReason, Voter};
use super::QueueReplica;

impl QueueReplica {
    /// Checks whether the group's members or its leader have to change.
    pub(super) fn check_placement(&mut self, reason: TransferReason, now_ms: u64) {
        let own = self.io.node;
        let drains = self.drains(own);
        self.placement
            .changed(&self.queue, own, drains, reason, now_ms);
    }

    /// Notes that `session` has sent something. If only its node keeps the queue busy, makes that
    /// the preferred leader.
    pub(super) fn follow_clients(&mut self, session: SessionId, now_ms: u64) {
        let queue = &self.queue;
        let node = session.node;
        let Some(affinity) = self.affinity.filter(|_| session != SessionId::SYSTEM) else {
            return;
        };
        if !self.streak.count(node, affinity, now_ms) || self.role != Role::Leader {
            return;
        }
        let is_placed = queue.wish().is_pinned
            || queue.settings.leader_locator == Some(LeaderLocator::Balanced);
        let may_move = !is_placed
            && queue.move_epoch().is_none()
            && !self.metadata.view().catalog().is_reconciliation_paused();
        let may_lead = queue.replicas().contains(&node) && !self.drains(node);
        if may_move && may_lead && node != self.io.node && node != queue.preferred_leader() {
            tracing::info!(queue = %queue.name, node = self.directory.name_of(node), "the queue's leader follows its clients");
            let replicas = queue.wanted().to_vec();
            let expected = Some(Box::new(queue.placement.clone()));
            let wish = queue.wish().clone();
            // If it is lost, the next period asks again.
            self.metadata.submit_later(Change::PlaceQueue {
                group: queue.group,
                replicas,
                leader: node,
                wish,
                expected,
            });
        }
    }

    /// Whether the node should lead only if no other can: it is in maintenance mode, its clock is
    /// far off, or its disk is sick.
    fn drains(&self, node: NodeId) -> bool {
        self.is_in_maintenance(node)
            || self.directory.is_skewed(node)
            || self.directory.is_sick(node)
    }

    fn is_in_maintenance(&self, node: NodeId) -> bool {
        let catalog = self.metadata.view().catalog();
        catalog.node(node).is_some_and(|known| known.draining)
    }

    /// Whether the latest metadata give the queue no replica on another node.
    pub(super) fn is_only_replica(&self) -> bool {
        let latest = || self.metadata.view().queue_by_group(self.group());
        self.directory.is_up_to_date()
            && latest().is_some_and(|queue| queue.replicas() == [self.io.node])
    }

    /// Changes the group's membership step by step, until it matches the queue's placement.
    pub(super) fn reconfigure(&mut self, now_ms: u64) {
        if self.role != Role::Leader
            || !self.placement.needs_reconfiguration()
            || !self.directory.is_up_to_date()
        {
            return;
        }
        if self.has_target_members() {
            self.placement.cancel_metadata_read();
        } else if !self.knows_latest_placement(now_ms) {
            self.placement.stop_asking();
            return;
        }
        let core = self.shell.core();
        // A new leader can see a forced recovery in the metadata before it gets `Inbound::Placed`.
        // A membership change proposed now would survive the recovery, and bring back the voters
        // that it abandoned.
        if core.recovery_epoch() < self.queue.recovery_epoch()
            && self.queue.founders().contains(&self.io.node)
        {
            tracing::debug!(queue = %self.queue.name, "a membership change waits for a forced recovery");
            return;
        }
        let is_known = |node| {
            core.members().contains(&node) || core.learners().contains(&node) || core.is_down(node)
        };
        let group = self.group();
        for node in self.placement.nodes_to_ask(&self.queue, is_known, now_ms) {
            self.directory
                .tell(node, Kind::ReplicaQuery(ReplicaQuery { group }));
        }
        let ready = self.placement.created_replicas(&self.queue);
        let goal = TargetMembers {
            voters: self.queue.wanted(),
            preferred_leader: self.queue.preferred_leader(),
            placement_epoch: self.queue.placement_epoch(),
        };
        let course = self.shell.reconfigure(&goal, &ready);
        if course == Reconfiguration::InProgress {
            return;
        }
        if let Some(placement_epoch) = self.queue.move_epoch() {
            if !self.shell.core_mut().is_reconfiguration_durable() {
                return;
            }
            let replicas = Vec::from_iter(
                self.queue
                    .wanted()
                    .iter()
                    .map(|node| self.directory.name_of(*node)),
            )
            .join(", ");
            tracing::info!(queue = %self.queue.name, replicas, "the queue's replicas have moved");
            self.metadata.submit_later(Change::QueueMoved {
                group,
                placement_epoch,
            });
        }
        self.placement.reconfigured();
    }

    /// Whether the group's members are those of the placement that this replica knows.
    fn has_target_members(&self) -> bool {
        let core = self.shell.core();
        let wanted = self.queue.wanted();
        core.learners().is_empty()
            && core.members().len() == wanted.len()
            && wanted.iter().all(|node| core.members().contains(node))
    }

    /// Whether this leader's placement is at least as recent as that of every earlier leader.
    /// Starts a read of the metadata if that is not known yet.
    fn knows_latest_placement(&mut self, now_ms: u64) -> bool {
        if !self
            .placement
            .has_read_metadata(|| self.metadata.ask(Change::NoOp), now_ms)
        {
            return false;
        }
        // If the metadata have a later placement, `Inbound::Placed` is on its way.
        let latest = self.metadata.view().queue_by_group(self.group());
        latest.is_some_and(|latest| latest.placement_epoch() <= self.queue.placement_epoch())
    }

    /// Whether this replica leads a queue with `x-expires` and has lost its quorum. An idle leader
    /// would keep its term, and the outage would count as time in which the queue was unused. So it
    /// ticks until Raft's quorum check deposes it.
    pub(super) fn must_step_down(&self) -> bool {
        self.role == Role::Leader
            && self.queue.settings.expires_ms.is_some()
            && !self.shell.core().reaches_majority()
    }

    /// Transfers leadership if another replica should lead.
    pub(super) fn transfer_leadership(&mut self, now_ms: u64) -> Result<(), Error> {
        let is_due = self
            .placement
            .next_check_ms()
            .is_some_and(|check_ms| check_ms <= now_ms);
        if self.role != Role::Leader || !is_due || !self.directory.is_up_to_date() {
            return Ok(());
        }
        let core = self.shell.core();
        let voter = |node: &NodeId| Voter {
            node: *node,
            is_up: !core.is_down(*node),
            has_caught_up: core.has_caught_up(*node),
            drains: self.drains(*node),
        };
        let voters: Vec<Voter> = core.members().iter().map(voter).collect();
        let is_for_skew = self.directory.is_skewed(self.io.node)
            && !self.placement.was_handed_back(self.term, now_ms);
        let is_draining =
            is_for_skew || self.is_in_maintenance(self.io.node) || core.must_give_way();
        let target =
            self.placement
                .transfer_target(&self.queue, self.io.node, is_draining, &voters, now_ms);
        if let Some(target) = target {
            if is_for_skew {
                self.placement.record_skew_transfer(self.term, now_ms);
            }
            tracing::debug!(queue = %self.queue.name, target, "transferring leadership");
            self.end_early_deliveries(now_ms)?;
            self.shell.handle(Event::TransferLeader(target));
        }
        Ok(())
    }
}
