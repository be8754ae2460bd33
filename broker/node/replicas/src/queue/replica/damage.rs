//! The queue's part in the repair of its log: see `cluster/src/group/repair.rs`.

use std::ops::Range;

use warren_cluster::group::{Error, Event, Role};
use warren_directory::metrics::METRICS;
use warren_proto::record::{Command, NumberRange, system};

use super::{Log, QueueReplica};

impl QueueReplica {
    /// Begins a repair if `result` is a failed read that the group can repair. The replica drops
    /// what it was about to send, as in a crash: the sessions get it from the next leader.
    pub(in crate::queue) fn repair_after(
        &mut self,
        mut result: Result<(), Error>,
        now_ms: u64,
    ) -> Result<(), Error> {
        while let Err(Error::Log(error)) = &result
            && error.repairable_by().is_some()
        {
            self.outbox.discard();
            self.shell.handle(Event::Damaged(error.clone().into()));
            result = self.drive(now_ms);
        }
        result
    }

    /// Tells a repair which nodes it must have asked before it gives anything up.
    pub(super) fn name_holders(&mut self) {
        let catalog = self.metadata.view().catalog();
        if let Some(queue) = catalog
            .queue_by_group(self.group())
            .filter(|_| self.directory.is_up_to_date())
        {
            let holders = queue
                .replicas()
                .iter()
                .copied()
                .filter(|node| !catalog.is_gone(*node));
            self.shell.core_mut().set_holders(holders.collect());
        }
    }

    /// Makes the machine forget the entries that no replica has. A new leader calls this.
    pub(super) fn propose_losses(&mut self) -> Result<(), Error> {
        let machine = self.shell.core().machine();
        let is_new = |index: &u64| !machine.is_lost(*index);
        let mut lost: Vec<u64> = self.shell.core().lost_entries().filter(is_new).collect();
        lost.extend(machine.base().salvage_since);
        lost.sort_unstable();
        let losses = machine.base().losses;
        let salvage_since = machine.base().salvage_since;
        let mut log = Log::of(&mut self.shell);
        let holes = |index: &u64| {
            Some((*index, log.entry_with_holes(*index)?.holes))
                .filter(|(_, holes)| !holes.is_empty())
        };
        self.partial_entries = lost.iter().filter_map(holes).collect();
        log.end()?;
        lost.retain(|index| !self.partial_entries.contains_key(index));
        let machine = self.shell.core().machine();
        self.losses_before = (!lost.is_empty()).then_some(losses);
        let is_new = |(entry, holes): &(&u64, &Vec<_>)| {
            salvage_since == Some(**entry) || machine.has_messages_in(**entry, holes)
        };
        let partial = Vec::from_iter(
            self.partial_entries
                .iter()
                .filter(is_new)
                .map(|(entry, holes)| (*entry, holes.clone())),
        );
        if lost.len() + partial.len() > 0 {
            self.with_driver(|driver, replica| driver.count_losses(replica, &lost, &partial))?;
        }
        for (entry, holes) in partial {
            self.losses_before = Some(losses);
            METRICS.lost_entries.inc();
            tracing::error!(
                queue = %self.queue.resource(),
                entry,
                bytes = holes.iter().map(Range::len).sum::<usize>(),
                redelivers_settled = salvage_since.is_some(),
                "the messages in a part of this log entry are lost: no replica has an intact copy"
            );
            let holes = holes.iter().map(|hole| NumberRange {
                first: hole.start as u64,
                len: hole.len() as u32,
            });
            self.pending
                .push(system(&Command::PartsLost(entry, holes.collect())));
        }
        if !lost.is_empty() {
            let redelivers_settled = salvage_since.is_some();
            METRICS.lost_entries.inc_by(lost.len() as u64);
            let mut ranges = Vec::new();
            lost.iter()
                .for_each(|index| NumberRange::push(&mut ranges, *index));
            tracing::error!(
                queue = %self.queue.resource(),
                entries = ?lost,
                redelivers_settled,
                "the messages in these log entries are lost: no replica has an intact copy"
            );
            self.pending.push(system(&Command::EntriesLost(ranges)));
        }
        Ok(())
    }

    /// Tells the operator and the machine if the queue's only replica has gone on with a store that
    /// may have forgotten.
    pub(super) fn report_truncation(&mut self) {
        if !self.may_be_truncated || !self.directory.is_up_to_date() {
            return;
        }
        self.may_be_truncated = self.is_only_replica();
        if self.may_be_truncated && self.role == Role::Leader {
            self.may_be_truncated = false;
            tracing::error!(queue = %self.queue.resource(), "the queue may have lost messages: its only store was old or damaged");
            METRICS.truncated_queues.inc();
            self.pending.push(system(&Command::EntriesLost(Vec::new())));
        }
    }

    /// Whether the machine has yet to remove messages that are lost. Until then a driver must not
    /// read the log.
    pub fn awaits_losses(&self) -> bool {
        self.losses_before.is_some()
    }

    /// Counts the lost messages once the machine has removed them.
    pub(super) fn note_losses(&mut self) {
        let Some(before) = self.losses_before else {
            return;
        };
        let core = self.shell.core();
        let machine = self.shell.core().machine();
        let is_known = |index| match self.partial_entries.get(&index) {
            Some(holes) => !machine.has_messages_in(index, holes),
            None => machine.is_lost(index),
        };
        if machine.base().salvage_since.is_some() || !core.lost_entries().all(is_known) {
            return;
        }
        self.losses_before = None;
        let messages = machine.base().losses.messages - before.messages;
        if messages > 0 {
            tracing::error!(queue = %self.queue.resource(), messages, "the queue goes on without its lost messages");
            METRICS.lost_messages.inc_by(messages);
        }
    }
}
