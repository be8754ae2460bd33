//! Declares and deletes super streams. A *super stream* is an exchange with several streams, its
//! *partitions*, bound to it. Declaring or deleting one needs the same permissions as doing so for
//! each part.

use warren_machines::auth::Question;
use warren_machines::client::ChannelId;
use warren_machines::metadata::{Access, Change, PartitionPlacing, SuperStream};

use super::undecided::{Retry, must_wait};
use super::{Operation, Reason, Refusal, Session, Step};

/// The estimated processor time for planning one partition, in the steps that `Session::add_work`
/// counts.
const PARTITION_STEPS: usize = 100;

impl Session {
    /// Declares a super stream's exchange, streams and bindings in one change.
    pub(super) fn declare_super_stream(&mut self, channel: ChannelId, new: SuperStream) -> Step {
        let partition_names = new.partitions.iter().map(|(name, _)| name.as_str());
        if must_wait(self.allow_super_stream(&new.name, partition_names))? {
            return Retry::DeclareSuperStream(new).wait();
        }

        let catalog = self.catalog();
        let limits = &self.limits;
        let lagging = self.view.lagging_peers();
        let placing = PartitionPlacing {
            local: self.id.node,
            members: &limits.members,
            lagging: &lagging,
            group_size: limits.group_size,
        };
        let change = new.declaration(&catalog, &self.vhost, placing, limits.queues_max)?;
        if let Change::All(changes) = &change
            && let Some(Change::DeclareExchange(exchange)) = changes.first()
        {
            catalog.check_exchanges_max(exchange, limits.exchanges_max)?;
        }

        // Each partition is a stream and a binding.
        self.declarations += 2 * new.partitions.len();
        self.count_declaration(&new.arguments)?;
        self.propose(channel, change, Operation::Change)
    }

    /// Deletes a super stream's exchange and streams in one change.
    pub(super) fn delete_super_stream(&mut self, channel: ChannelId, name: &str) -> Step {
        let catalog = self.catalog();
        let partitions = catalog.partitions(&self.vhost, name).unwrap_or_default();
        let partition_names = partitions.iter().map(|(queue, _)| queue.name.as_str());
        if must_wait(self.allow_super_stream(name, partition_names))? {
            return Retry::DeleteSuperStream(name.into()).wait();
        }
        let change = catalog.super_stream_deletion(&self.vhost, name)?;
        self.propose(channel, change, Operation::Change)
    }

    /// Refuses unless the user may declare or delete a super stream's exchange and partitions, and
    /// bind them.
    fn allow_super_stream<'a>(
        &mut self,
        exchange: &'a str,
        partitions: impl Iterator<Item = &'a str>,
    ) -> Result<(), Refusal> {
        let for_exchange =
            [Access::Configure, Access::Read].map(|access| Question::Exchange(access, exchange));
        let for_partitions = partitions.flat_map(|name| {
            [Access::Configure, Access::Write].map(|access| Question::Queue(access, name))
        });

        // The checks go on after an undecided one, so that a backend is asked for all permissions
        // in one wait.
        let mut result = Ok(());
        for question in for_exchange.into_iter().chain(for_partitions) {
            // Each partition needs two permissions, so each check counts half of its cost.
            self.add_work(PARTITION_STEPS / 2);
            match self.allow(question) {
                Ok(()) => {}
                Err(refusal) if refusal.reason == Reason::Undecided => result = Err(refusal),
                Err(refusal) => return Err(refusal),
            }
        }
        result
    }
}
