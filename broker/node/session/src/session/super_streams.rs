//! Declares and deletes super streams. A *super stream* is an exchange with several streams, its
//! *partitions*, bound to it. Declaring or deleting one needs the same permissions as doing so for
//! each part.

use warren_machines::auth::PermissionCheck;
use warren_machines::client::ChannelId;
use warren_machines::metadata::{Access, Change, PartitionPlacementInput, SuperStream};

use super::removals::RemovalKind;
use super::suspended::{SuspendedRequest, is_check_pending};
use super::{PendingOperation, Reason, Refusal, Session, StepResult};

/// The estimated processor time for planning one partition, in the steps that
/// `Session::add_work_steps` counts.
const WORK_STEPS_PER_PARTITION: usize = 100;

impl Session {
    /// Declares a super stream's exchange, streams and bindings in one change.
    pub(super) fn declare_super_stream(
        &mut self,
        channel: ChannelId,
        new: SuperStream,
    ) -> StepResult {
        let partition_names = new.partitions.iter().map(|(name, _)| name.as_str());
        if is_check_pending(self.authorize_super_stream(&new.name, partition_names))? {
            return SuspendedRequest::DeclareSuperStream(new).into_pending();
        }

        let catalog = self.catalog();
        let limits = &self.limits;
        let lagging = self.metadata_view.lagging_peers();
        let placing = PartitionPlacementInput {
            local_node: self.id.node,
            members: &limits.configured_nodes,
            lagging_nodes: &lagging,
            group_size: limits.default_replica_count,
        };
        let change = new.declaration_change(&catalog, &self.vhost, placing, limits.queues_max)?;
        if let Change::All(changes) = &change
            && let Some(Change::DeclareExchange(exchange)) = changes.first()
        {
            catalog.check_cluster_exchange_limit(exchange, limits.exchanges_max)?;
        }

        // Each partition is a stream and a binding.
        self.declaration_count += 2 * new.partitions.len();
        self.admit_declaration(&new.arguments)?;
        self.propose_change(channel, change, PendingOperation::ChangeMetadata)
    }

    /// Deletes a super stream's exchange and streams in one change.
    pub(super) fn delete_super_stream(&mut self, channel: ChannelId, name: &str) -> StepResult {
        let catalog = self.catalog();
        let partitions = catalog
            .super_stream_partitions(&self.vhost, name)
            .unwrap_or_default();
        let partition_names = partitions.iter().map(|(queue, _)| queue.name.as_str());
        if is_check_pending(self.authorize_super_stream(name, partition_names))? {
            return SuspendedRequest::DeleteSuperStream(name.into()).into_pending();
        }
        let change = catalog.super_stream_deletion(&self.vhost, name)?;
        self.follow_removal(channel, RemovalKind::DeleteSuperStream, name);
        self.propose_change(channel, change, PendingOperation::ChangeMetadata)
    }

    /// Refuses unless the user may declare or delete a super stream's exchange and partitions, and
    /// bind them.
    fn authorize_super_stream<'a>(
        &mut self,
        exchange: &'a str,
        partitions: impl Iterator<Item = &'a str>,
    ) -> Result<(), Refusal> {
        let for_exchange = [Access::Configure, Access::Read]
            .map(|access| PermissionCheck::Exchange(access, exchange));
        let for_partitions = partitions.flat_map(|name| {
            [Access::Configure, Access::Write].map(|access| PermissionCheck::Queue(access, name))
        });

        // Continue after a check that is pending, so that the backend is asked for all permissions
        // during one wait.
        let mut result = Ok(());
        for question in for_exchange.into_iter().chain(for_partitions) {
            // Each partition needs two permissions, so each check counts half of its cost.
            self.add_work_steps(WORK_STEPS_PER_PARTITION / 2);
            match self.authorize(question) {
                Ok(()) => {}
                Err(refusal) if refusal.reason == Reason::AuthorizationPending => {
                    result = Err(refusal)
                }
                Err(refusal) => return Err(refusal),
            }
        }
        result
    }
}
