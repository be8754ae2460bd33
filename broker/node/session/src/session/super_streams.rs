//! Declares and deletes super streams. Both need the permissions of all their single steps.

use warren_machines::auth::Question;
use warren_machines::client::ChannelId;
use warren_machines::metadata::{Access, Change, SuperStream};

use super::undecided::{Retry, decided};
use super::{Operation, Refusal, Session, Step};

/// The cost of planning one partition, in steps of a turn's work.
const PARTITION_STEPS: usize = 100;

impl Session {
    pub(super) fn declare_super_stream(&mut self, channel: ChannelId, new: SuperStream) -> Step {
        if !self.may_manage(
            &new.name,
            new.partitions.iter().map(|(name, _)| name.as_str()),
        )? {
            return Retry::DeclareSuperStream(new).wait();
        }
        let catalog = self.catalog();
        let limits = &self.limits;
        let nodes = (self.id.node, &limits.members[..], limits.group_size);
        let change = new.declaration(
            &catalog,
            &self.vhost,
            nodes,
            &self.view.lagging_peers(),
            limits.queues_max,
        )?;
        if let Change::All(changes) = &change
            && let Some(Change::DeclareExchange(exchange)) = changes.first()
        {
            catalog.check_exchanges_max(exchange, limits.exchanges_max)?;
        }
        self.declarations += 2 * new.partitions.len();
        self.count_declaration(&new.arguments)?;
        self.change(channel, change, Operation::Change)
    }

    pub(super) fn delete_super_stream(&mut self, channel: ChannelId, name: &str) -> Step {
        let catalog = self.catalog();
        let partitions = catalog.partitions(&self.vhost, name).unwrap_or_default();
        if !self.may_manage(
            name,
            partitions.iter().map(|(queue, _)| queue.name.as_str()),
        )? {
            return Retry::DeleteSuperStream(name.into()).wait();
        }
        self.change(
            channel,
            catalog.super_stream_deletion(&self.vhost, name)?,
            Operation::Change,
        )
    }

    /// Returns whether the permissions are decided. A backend is asked for all of them in one wait.
    fn may_manage<'a>(
        &mut self,
        name: &'a str,
        partitions: impl Iterator<Item = &'a str>,
    ) -> Result<bool, Refusal> {
        let of_streams = partitions.flat_map(|name| {
            [Access::Configure, Access::Write].map(|access| Question::Queue(access, name))
        });
        let mut is_decided = true;
        for question in [Access::Configure, Access::Read]
            .map(|access| Question::Exchange(access, name))
            .into_iter()
            .chain(of_streams)
        {
            self.add_work(PARTITION_STEPS / 2);
            is_decided &= decided(self.allow(question))?.is_some();
        }
        Ok(is_decided)
    }
}
