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
    /// Schedules a check whether the group's members or its leader have to change.
    pub(super) fn check_placement(&mut self, reason: TransferReason, now_ms: u64) {
        let this_node = self.io.node;
        let avoids_leading = self.avoids_leading(this_node);
        self.placement
            .schedule_check(&self.queue, this_node, avoids_leading, reason, now_ms);
    }

    /// Records that `session` has sent something. If its node alone keeps the queue busy, asks the
    /// metadata to make that node the preferred leader.
    pub(super) fn follow_clients(&mut self, session: SessionId, now_ms: u64) {
        let Some(affinity) = self.affinity else {
            return;
        };
        if session == SessionId::SYSTEM {
            return;
        }
        let node = session.node;
        let should_lead = self.streak.count(node, affinity, now_ms);
        if !should_lead || self.role != Role::Leader || !self.may_move_leader_to(node) {
            return;
        }

        let queue = &self.queue;
        tracing::info!(
            queue = %queue.name,
            node = self.directory.name_of(node),
            "the queue's leader follows its clients"
        );
        // If this change is lost, the next period asks again.
        self.metadata.submit_later(Change::PlaceQueue {
            group: queue.group,
            replicas: queue.wanted().to_vec(),
            leader: node,
            wish: queue.wish().clone(),
            expected: Some(Box::new(queue.placement.clone())),
        });
    }

    /// Whether leadership may move to `node`, where the queue's clients are: no operator has chosen
    /// the queue's placement, no other move is under way, and `node` has a replica that is fit to
    /// lead.
    fn may_move_leader_to(&self, node: NodeId) -> bool {
        let queue = &self.queue;
        let is_placed_by_operator = queue.wish().is_pinned
            || queue.settings.leader_locator == Some(LeaderLocator::Balanced);
        let may_move = !is_placed_by_operator
            && queue.move_epoch().is_none()
            && !self.metadata.view().catalog().is_reconciliation_paused();
        let may_lead = queue.replicas().contains(&node) && !self.avoids_leading(node);
        let is_change = node != self.io.node && node != queue.preferred_leader();
        may_move && may_lead && is_change
    }

    /// Whether the node should lead only if no other can: it is in maintenance mode, its clock is
    /// far off, or its disk is sick.
    fn avoids_leading(&self, node: NodeId) -> bool {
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
        if !self.directory.is_up_to_date() {
            return false;
        }
        let latest = self.metadata.view().queue_by_group(self.group());
        latest.is_some_and(|queue| queue.replicas() == [self.io.node])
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

        // A new leader can see a forced recovery in the metadata before it gets `Inbound::Placed`.
        // A membership change proposed now would survive the recovery, and bring back the voters
        // that it abandoned.
        if self.core().recovery_epoch() < self.queue.recovery_epoch()
            && self.queue.founders().contains(&self.io.node)
        {
            tracing::debug!(
                queue = %self.queue.name,
                "a membership change waits for a forced recovery"
            );
            return;
        }

        self.ask_for_new_replicas(now_ms);
        let created_replicas = self.placement.created_replicas(&self.queue);
        let target = TargetMembers {
            voters: self.queue.wanted(),
            preferred_leader: self.queue.preferred_leader(),
            placement_epoch: self.queue.placement_epoch(),
        };
        let progress = self.shell.reconfigure(&target, &created_replicas);
        if progress == Reconfiguration::InProgress {
            return;
        }

        if let Some(placement_epoch) = self.queue.move_epoch() {
            if !self.shell.core_mut().is_reconfiguration_durable() {
                return;
            }
            self.report_move_done(placement_epoch);
        }
        self.placement.finish_reconfiguration();
    }

    /// Asks the reachable nodes that are to join the group whether they have created their
    /// replicas.
    fn ask_for_new_replicas(&mut self, now_ms: u64) {
        let core = self.shell.core();
        let needs_no_query = |node| {
            core.members().contains(&node) || core.learners().contains(&node) || core.is_down(node)
        };
        let group = self.group();
        let placement = &mut self.placement;
        for node in placement.nodes_to_ask(&self.queue, needs_no_query, now_ms) {
            self.directory
                .tell(node, Kind::ReplicaQuery(ReplicaQuery { group }));
        }
    }

    /// Tells the metadata that the group has the members of the placement `placement_epoch`.
    fn report_move_done(&self, placement_epoch: u64) {
        let nodes = self.queue.wanted().iter();
        let names: Vec<_> = nodes.map(|node| self.directory.name_of(*node)).collect();
        let replicas = names.join(", ");
        tracing::info!(queue = %self.queue.name, replicas, "the queue's replicas have moved");
        self.metadata.submit_later(Change::QueueMoved {
            group: self.group(),
            placement_epoch,
        });
    }

    /// Whether the group's members are those of the placement that this replica knows.
    fn has_target_members(&self) -> bool {
        let core = self.shell.core();
        let wanted = self.queue.wanted();
        core.learners().is_empty()
            && core.members().len() == wanted.len()
            && wanted.iter().all(|node| core.members().contains(node))
    }

    /// Whether this leader knows a placement of the queue's replicas that is at least as recent as
    /// the one that any earlier leader knew. Starts a linearizable read of the metadata if that is
    /// not certain yet.
    fn knows_latest_placement(&mut self, now_ms: u64) -> bool {
        let start_read = || self.metadata.ask(Change::NoOp);
        let has_read = self.placement.has_read_metadata(start_read, now_ms);
        if !has_read {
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

        let this_node = self.io.node;
        let core = self.shell.core();
        let to_voter = |node: &NodeId| Voter {
            node: *node,
            is_up: !core.is_down(*node),
            has_caught_up: core.has_caught_up(*node),
            avoids_leading: self.avoids_leading(*node),
        };
        let voters: Vec<Voter> = core.members().iter().map(to_voter).collect();
        let leaves_for_skew = self.directory.is_skewed(this_node)
            && !self.placement.was_handed_back(self.term, now_ms);
        let must_leave =
            leaves_for_skew || self.is_in_maintenance(this_node) || core.must_give_way();
        let placement = &mut self.placement;
        let target = placement.transfer_target(&self.queue, this_node, must_leave, &voters, now_ms);
        let Some(target) = target else {
            return Ok(());
        };

        if leaves_for_skew {
            self.placement.record_skew_transfer(self.term, now_ms);
        }
        tracing::debug!(queue = %self.queue.name, target, "transferring leadership");
        self.end_early_deliveries(now_ms)?;
        self.shell.handle(Event::TransferLeader(target));
        Ok(())
    }
}
