//! Moves a queue's replicas and its leader to the nodes that its placement in the metadata
//! specifies.

use warren_cluster::NodeId;
use warren_cluster::group::{Error, Event, ReconfigurationStatus, Role, TargetMembers};
use warren_machines::metadata::Change;
use warren_machines::metadata::arguments::LeaderLocator;
use warren_proto::node::{ReplicaQuery, node_message::Kind};
use warren_proto::record::SessionId;

use super::super::placement::{TransferReason, Voter};
use super::QueueReplica;

impl QueueReplica {
    /// Schedules a check whether the group's members or its leader have to change.
    pub(super) fn schedule_placement_check(&mut self, reason: TransferReason, now_ms: u64) {
        let this_node = self.io.node;
        let avoids_leading = self.should_avoid_leading(this_node);
        self.placement_plan
            .schedule_check(&self.queue, this_node, avoids_leading, reason, now_ms);
    }

    /// Records that `session` has sent something. If its node alone keeps the queue busy, asks the
    /// metadata to make that node the preferred leader.
    pub(super) fn move_leader_to_clients_if_due(&mut self, session: SessionId, now_ms: u64) {
        let Some(affinity) = self.leader_affinity else {
            return;
        };
        if session == SessionId::SYSTEM {
            return;
        }
        let node = session.node;
        let should_lead = self.single_node_streak.record_batch(node, affinity, now_ms);
        if !should_lead || self.role != Role::Leader || !self.may_move_leader_to(node) {
            return;
        }

        let queue = &self.queue;
        tracing::info!(
            queue = %queue.name,
            node = self.directory.node_name(node),
            "the queue's leader follows its clients"
        );
        // If this change is lost, the next period asks again.
        self.metadata.submit_without_reply(Change::PlaceQueue {
            group: queue.group,
            replicas: queue.target_replicas().to_vec(),
            leader: node,
            wish: queue.placement_constraints().clone(),
            expected: Some(Box::new(queue.placement.clone())),
        });
    }

    /// Whether leadership may move to `node`, where the queue's clients are: no operator has chosen
    /// the queue's placement, no other move is under way, and `node` has a replica that is fit to
    /// lead.
    fn may_move_leader_to(&self, node: NodeId) -> bool {
        let queue = &self.queue;
        let is_placed_by_operator = queue.placement_constraints().is_pinned
            || queue.settings.leader_locator == Some(LeaderLocator::Balanced);
        let may_move = !is_placed_by_operator
            && queue.move_epoch().is_none()
            && !self.metadata.view().catalog().is_reconciliation_paused();
        let may_lead = queue.replicas().contains(&node) && !self.should_avoid_leading(node);
        let is_change = node != self.io.node && node != queue.preferred_leader();
        may_move && may_lead && is_change
    }

    /// Whether the node should lead only if no other can: it is in maintenance mode, its clock is
    /// far off, or its disk is sick.
    fn should_avoid_leading(&self, node: NodeId) -> bool {
        self.is_in_maintenance(node)
            || self.directory.is_clock_skewed(node)
            || self.directory.is_disk_sick(node)
    }

    fn is_in_maintenance(&self, node: NodeId) -> bool {
        let catalog = self.metadata.view().catalog();
        catalog.node(node).is_some_and(|known| known.draining)
    }

    /// Whether the latest metadata give the queue no replica on another node.
    pub(super) fn is_only_replica(&self) -> bool {
        if !self.directory.is_metadata_caught_up() {
            return false;
        }
        let latest = self.metadata.view().queue_by_group(self.group());
        latest.is_some_and(|queue| queue.replicas() == [self.io.node])
    }

    /// Changes the group's membership step by step, until it matches the queue's placement.
    pub(super) fn reconfigure_members(&mut self, now_ms: u64) {
        if self.role != Role::Leader
            || !self.placement_plan.needs_reconfiguration()
            || !self.directory.is_metadata_caught_up()
        {
            return;
        }
        if self.has_target_members() {
            self.placement_plan.cancel_metadata_read();
        } else if !self.knows_latest_placement(now_ms) {
            self.placement_plan.cancel_replica_queries();
            return;
        }

        // A new leader can see a forced recovery in the metadata before it gets
        // `Inbound::PlacementChanged`. A membership change proposed now would survive the recovery,
        // and bring back the voters that it abandoned.
        if self.core().recovery_epoch() < self.queue.recovery_epoch()
            && self.queue.initial_voters().contains(&self.io.node)
        {
            tracing::debug!(
                queue = %self.queue.name,
                "a membership change waits for a forced recovery"
            );
            return;
        }

        self.query_joining_replicas(now_ms);
        let created_replicas = self.placement_plan.nodes_with_created_replica(&self.queue);
        let target = TargetMembers {
            voters: self.queue.target_replicas(),
            preferred_leader: self.queue.preferred_leader(),
            placement_epoch: self.queue.placement_epoch(),
        };
        let progress = self.shell.reconfigure(&target, &created_replicas);
        if progress == ReconfigurationStatus::InProgress {
            return;
        }

        if let Some(placement_epoch) = self.queue.move_epoch() {
            if !self.shell.core_mut().is_reconfiguration_durable() {
                return;
            }
            self.report_move_done(placement_epoch);
        }
        self.placement_plan.finish_reconfiguration();
    }

    /// Asks the reachable nodes that are to join the group whether they have created their
    /// replicas.
    fn query_joining_replicas(&mut self, now_ms: u64) {
        let core = self.shell.core();
        let needs_no_query = |node| {
            core.voters().contains(&node) || core.learners().contains(&node) || core.is_down(node)
        };
        let group = self.group();
        let placement = &mut self.placement_plan;
        for node in placement.take_nodes_to_query(&self.queue, needs_no_query, now_ms) {
            self.directory.send_node_message(
                node,
                Kind::ReplicaQuery(ReplicaQuery { group: group.get() }),
            );
        }
    }

    /// Tells the metadata that the group has the members of the placement `placement_epoch`.
    fn report_move_done(&self, placement_epoch: u64) {
        let nodes = self.queue.target_replicas().iter();
        let names: Vec<_> = nodes.map(|node| self.directory.node_name(*node)).collect();
        let replicas = names.join(", ");
        tracing::info!(queue = %self.queue.name, replicas, "the queue's replicas have moved");
        self.metadata.submit_without_reply(Change::QueueMoved {
            group: self.group(),
            placement_epoch,
        });
    }

    /// Whether the group's members are those of the placement that this replica knows.
    fn has_target_members(&self) -> bool {
        let core = self.shell.core();
        let wanted = self.queue.target_replicas();
        core.learners().is_empty()
            && core.voters().len() == wanted.len()
            && wanted.iter().all(|node| core.voters().contains(node))
    }

    /// Whether this leader knows a placement of the queue's replicas that is at least as recent as
    /// the one that any earlier leader knew. Starts a linearizable read of the metadata if that is
    /// not certain yet.
    fn knows_latest_placement(&mut self, now_ms: u64) -> bool {
        let start_read = || self.metadata.submit_with_receiver(Change::NoOp);
        let has_read = self.placement_plan.poll_metadata_read(start_read, now_ms);
        if !has_read {
            return false;
        }
        // If the metadata have a later placement, this replica will get it in an
        // `Inbound::PlacementChanged`.
        let latest = self.metadata.view().queue_by_group(self.group());
        latest.is_some_and(|latest| latest.placement_epoch() <= self.queue.placement_epoch())
    }

    /// Whether this replica leads a queue with `x-expires` and has lost its quorum. An idle leader
    /// would keep its term, and the outage would count as time in which the queue was unused. So it
    /// ticks until Raft's quorum check deposes it.
    pub(super) fn must_step_down(&self) -> bool {
        self.role == Role::Leader
            && self.queue.settings.expires_ms.is_some()
            && !self.shell.core().can_reach_majority()
    }

    /// Transfers leadership if another replica should lead.
    pub(super) fn transfer_leadership_if_due(&mut self, now_ms: u64) -> Result<(), Error> {
        let is_due = self
            .placement_plan
            .next_check_at_ms()
            .is_some_and(|check_ms| check_ms <= now_ms);
        if self.role != Role::Leader || !is_due || !self.directory.is_metadata_caught_up() {
            return Ok(());
        }

        let this_node = self.io.node;
        let core = self.shell.core();
        let to_voter = |node: &NodeId| Voter {
            node: *node,
            is_up: !core.is_down(*node),
            has_caught_up: core.has_caught_up(*node),
            should_avoid_leading: self.should_avoid_leading(*node),
        };
        let voters: Vec<Voter> = core.voters().iter().map(to_voter).collect();
        let leaves_for_skew = self.directory.is_clock_skewed(this_node)
            && !self
                .placement_plan
                .has_leadership_returned(self.term, now_ms);
        let must_leave =
            leaves_for_skew || self.is_in_maintenance(this_node) || core.must_yield_leadership();
        let placement = &mut self.placement_plan;
        let target =
            placement.choose_transfer_target(&self.queue, this_node, must_leave, &voters, now_ms);
        let Some(target) = target else {
            return Ok(());
        };

        if leaves_for_skew {
            self.placement_plan.record_skew_transfer(self.term, now_ms);
        }
        tracing::debug!(queue = %self.queue.name, target = target.get(), "transferring leadership");
        self.end_early_deliveries(now_ms)?;
        self.shell.handle(Event::TransferLeader(target));
        Ok(())
    }
}
