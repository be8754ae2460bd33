//! The queue's part in the repair of a damaged log. The group fetches intact copies from its peers
//! (`cluster/src/group/repair.rs`), and the leader removes the messages that no replica has.
//!
//! A *hole* is a lost byte range in a log entry whose other bytes are intact.

use std::ops::Range;

use tokio::sync::oneshot::error::TryRecvError;
use warren_cluster::group::{Error, Event, ProposeError, Role};
use warren_directory::metrics::METRICS;
use warren_machines::metadata::Change;
use warren_proto::record::{BatchWriter, Command, NumberRange, SessionId, encode_system_batch};
use warren_proto::version;

use super::{LogReader, QueueReplica};

impl QueueReplica {
    /// Begins a repair if `result` is a failed read that the group can repair. The replica drops
    /// what it was about to send, as in a crash: the sessions get it from the next leader.
    pub(in crate::queue) fn repair_on_read_error(
        &mut self,
        mut result: Result<(), Error>,
        now_ms: u64,
    ) -> Result<(), Error> {
        while let Err(Error::Log(error)) = &result
            && error.group_that_can_repair().is_some()
        {
            self.outbox.discard_buffers();
            self.shell.handle(Event::ReadFailed(error.clone().into()));
            result = self.drive(now_ms);
        }
        result
    }

    /// Tells the Raft group which nodes may hold copies of its log. A repair must have asked all
    /// those nodes before it declares an entry lost.
    pub(super) fn set_repair_source_nodes(&mut self) {
        if !self.directory.is_metadata_caught_up() {
            return;
        }
        if self.core().needs_current_replica_nodes() && !self.poll_metadata_read_for_repair() {
            return;
        }
        self.metadata_read_for_repair = None;

        let catalog = self.metadata.view().catalog();
        let Some(queue) = catalog.queue_by_group(self.group()) else {
            return;
        };
        let replicas = queue.replicas().iter().copied();
        let holders = replicas
            .filter(|node| !catalog.is_node_removed(*node))
            .collect();
        self.shell.core_mut().set_possible_replica_nodes(holders);
    }

    /// Whether the linearizable read of the metadata that a repair needs has ended. Starts that
    /// read if none is running, or if the last one has timed out.
    fn poll_metadata_read_for_repair(&mut self) -> bool {
        if let Some(answer) = &mut self.metadata_read_for_repair {
            match answer.try_recv() {
                Ok(_) => return true,
                Err(TryRecvError::Empty) => return false,
                Err(TryRecvError::Closed) => {}
            }
        }
        self.metadata_read_for_repair = Some(self.metadata.submit_with_receiver(Change::NoOp));
        false
    }

    /// Whether this replica leads, and has yet to propose the report that ends its machine's
    /// salvage.
    pub(super) fn has_unreported_salvage(&self) -> bool {
        let start_index = self.machine().base().salvage_start_index;
        self.role == Role::Leader
            && start_index.is_some()
            && start_index != self.reported_salvage_index
            && !self.core().is_repairing()
    }

    /// Proposes that the machine removes the messages of which no replica has an intact copy.
    /// Called when this replica becomes the leader, and again while it
    /// [has an unreported salvage](Self::has_unreported_salvage).
    pub(super) fn propose_removing_lost_messages(&mut self, now_ms: u64) -> Result<(), Error> {
        let machine = self.shell.core().machine();
        let losses_before = machine.base().losses;
        let salvage_since = machine.base().salvage_start_index;
        let is_new = |index: &u64| !machine.is_entry_marked_lost(*index);
        let mut lost: Vec<u64> = self.core().lost_entry_indexes().filter(is_new).collect();
        self.reported_salvage_index = None;
        if let Some(index) = salvage_since {
            if self.extend_log_to(index, now_ms).is_err() {
                // The leadership is being transferred. If that fails, this replica tries again.
                self.loss_counts_before_removal = Some(losses_before);
                return Ok(());
            }
            self.reported_salvage_index = Some(index);
            lost.push(index);
        }
        lost.sort_unstable();

        // An entry that can still be read has only lost the messages in its holes.
        self.find_partly_lost_entries(&lost)?;
        lost.retain(|index| !self.partly_lost_entries.contains_key(index));
        let mut partly_lost = Vec::new();
        for (&index, holes) in &self.partly_lost_entries {
            if salvage_since == Some(index) || self.machine().has_messages_in_holes(index, holes) {
                partly_lost.push((index, holes.clone()));
            }
        }

        self.loss_counts_before_removal = (!lost.is_empty()).then_some(losses_before);
        if lost.is_empty() && partly_lost.is_empty() {
            return Ok(());
        }
        self.with_driver(|driver, replica| {
            driver.count_lost_messages(replica, &lost, &partly_lost)
        })?;
        self.loss_counts_before_removal = Some(losses_before);

        // One batch, so that no damage can part the report from the damage that it knows of.
        let mut report = BatchWriter::new(SessionId::SYSTEM, 0);
        if self.has_format_version(version::KNOWN_DAMAGE) {
            report.push(&Command::KnownDamage(self.machine().base().known_damage()));
        }
        let redelivers_settled = salvage_since.is_some();
        for (index, holes) in partly_lost {
            report.push(&self.report_lost_parts(index, &holes, redelivers_settled));
        }
        if !lost.is_empty() {
            report.push(&self.report_lost_entries(&lost, redelivers_settled));
        }
        self.pending_batches.push(report.finish());
        Ok(())
    }

    /// Proposes ticks until the log has an entry at `index`, where a salvage has begun. The log can
    /// be shorter if another replica has rebuilt the queue.
    ///
    /// A later rebuild then begins its salvage at a higher index. So the report that ends this
    /// salvage cannot end that one, and the numbers of dead letters do not go back.
    fn extend_log_to(&mut self, index: u64, now_ms: u64) -> Result<(), ProposeError> {
        let tick = [encode_system_batch(&Command::Tick)];
        for _ in self.shell.status().last_index..index {
            self.shell.propose(&tick, now_ms)?;
        }
        Ok(())
    }

    /// Records which of the `damaged` entries can still be read, apart from some lost byte ranges
    /// (holes). The entry at which a salvage has begun can have no holes: it may be the last entry
    /// of a replica that has rebuilt the queue, or an outdated report.
    fn find_partly_lost_entries(&mut self, damaged: &[u64]) -> Result<(), Error> {
        self.partly_lost_entries.clear();
        let salvage_since = self.machine().base().salvage_start_index;
        let applied_index = self.shell.status().applied_index;
        let mut log = LogReader::new(&mut self.shell);
        for &index in damaged {
            if index > applied_index {
                // That replica had a longer log. The entry at this index is new, and is not lost.
                self.partly_lost_entries.insert(index, Vec::new());
            } else if let Some(entry) = log.entry_with_holes(index)
                && (!entry.lost_ranges.is_empty() || salvage_since == Some(index))
            {
                self.partly_lost_entries.insert(index, entry.lost_ranges);
            }
        }
        log.finish()
    }

    /// Logs an error, and returns the command that drops the messages in the lost byte ranges
    /// (`holes`) of the entry at `index`.
    fn report_lost_parts(
        &self,
        index: u64,
        holes: &[Range<usize>],
        redelivers_settled: bool,
    ) -> Command<'static> {
        METRICS.lost_entries.inc();
        if holes.is_empty() {
            tracing::error!(
                queue = %self.queue.resource(),
                redelivers_settled,
                "the queue was rebuilt from what is left of its log: only messages of which no \
                 replica had an intact copy are lost"
            );
        } else {
            tracing::error!(
                queue = %self.queue.resource(),
                entry = index,
                bytes = holes.iter().map(Range::len).sum::<usize>(),
                redelivers_settled,
                "the messages in a part of this log entry are lost: no replica has an intact copy"
            );
        }
        let ranges = holes.iter().map(|hole| NumberRange {
            first: hole.start as u64,
            len: hole.len() as u32,
        });
        Command::PartsLost(index, ranges.collect())
    }

    /// Logs an error, and returns the command that drops all messages of the lost entries at these
    /// indexes.
    fn report_lost_entries(&self, indexes: &[u64], redelivers_settled: bool) -> Command<'static> {
        METRICS.lost_entries.inc_by(indexes.len() as u64);
        tracing::error!(
            queue = %self.queue.resource(),
            entries = ?indexes,
            redelivers_settled,
            "the messages in these log entries are lost: no replica has an intact copy"
        );
        let mut ranges = Vec::new();
        for &index in indexes {
            NumberRange::append_number(&mut ranges, index);
        }
        Command::EntriesLost(ranges)
    }

    /// Tells the operator and the machine if the queue's only replica has gone on with a store that
    /// may have lost entries. Nothing else is proposed before that, because new messages may get
    /// the numbers of lost ones.
    pub(super) fn report_possible_log_loss(&mut self, now_ms: u64) {
        if !self.has_unreported_log_loss || !self.directory.is_metadata_caught_up() {
            return;
        }
        if !self.is_only_replica() {
            self.has_unreported_log_loss = false;
            return;
        }
        if self.role != Role::Leader {
            return;
        }

        self.has_unreported_log_loss = false;
        tracing::error!(
            queue = %self.queue.resource(),
            "the queue may have lost messages: its only store was old or damaged"
        );
        METRICS.truncated_queues.inc();
        let report = encode_system_batch(&Command::EntriesLost(Vec::new()));
        self.begin_first_entry_with(report, now_ms);
    }

    /// Whether the state machine has yet to remove messages that this leader has found lost. Until
    /// then, nothing may be read from the log for delivery.
    pub fn awaits_lost_message_removal(&self) -> bool {
        self.loss_counts_before_removal.is_some()
    }

    /// Logs and counts the lost messages, once the machine has removed them all.
    pub(super) fn report_lost_messages_once_removed(&mut self) {
        let Some(losses_before) = self.loss_counts_before_removal else {
            return;
        };
        let core = self.shell.core();
        let machine = core.machine();
        let is_removed = |index| match self.partly_lost_entries.get(&index) {
            Some(holes) => !machine.has_messages_in_holes(index, holes),
            None => machine.is_entry_marked_lost(index),
        };
        if machine.base().salvage_start_index.is_some()
            || !core.lost_entry_indexes().all(is_removed)
        {
            return;
        }

        self.loss_counts_before_removal = None;
        let messages = machine.base().losses.messages - losses_before.messages;
        if messages > 0 {
            tracing::error!(
                queue = %self.queue.resource(),
                messages,
                "the queue goes on without its lost messages"
            );
            METRICS.lost_messages.inc_by(messages);
        }
    }
}
