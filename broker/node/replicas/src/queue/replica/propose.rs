//! Collects waiting batches into log entries, and decides when the leader proposes the next one.
//!
//! A *preview* is a leader's copy of its state machine that applies commands before they are
//! committed, so that deliveries can leave *early*, before the commit. While the leader has a
//! preview, the batches of consumers join the next entry as soon as they arrive. Their order and
//! their time are fixed from then on, so the preview can apply them before the entry is proposed.
//!
//! No client waits for the commit of a settlement (ack, nack or reject) or a `basic.get` whose
//! deliveries leave early. Such commands are collected for an interval, because a Raft round trip
//! for each would take most of the processor time.
//!
//! Nor does a client wait for an acknowledgement while no message is ready. Such an acknowledgement
//! is *deferred*, and is proposed with the next publish. A session that does begin to wait for it
//! sends one more command, which ends the deferral.

use bytes::Bytes;
use warren_cluster::group::{ProposeError, Role};
use warren_directory::metrics::METRICS;
use warren_machines::base::AllowedCommands;
use warren_machines::client::BATCHES_WHILE_RECEIVING_MAX;
use warren_proto::queue::ClockLag;
use warren_proto::record::{Command, encode_system_batch, is_ack_only, is_settlement_only};
use warren_proto::version;

use super::QueueReplica;

/// While fewer entries than this are uncommitted, the leader proposes the next one at once.
const UNPACED_ENTRIES_MAX: u64 = 2;
/// The interval between proposals while [`UNPACED_ENTRIES_MAX`] or more entries are uncommitted. So
/// the slower the disks are, the more entries are in flight, and each sync writes all that have
/// arrived since the previous sync.
const PROPOSE_INTERVAL_MS: u64 = 2;
/// How long the leader collects acknowledgements for one entry while it sends the resulting
/// deliveries before the commit. A longer time means more such deliveries, and so more messages
/// that a leader's crash can mark as redelivered. A publish that joins the entry gets the entry's
/// timestamp, so the message's TTL can end early by this much.
const ACK_COLLECT_INTERVAL_MS: u64 = 10;
/// The most batches that are collected for one entry, so that a session has room for more while
/// those are committed.
const COLLECTED_BATCHES_MAX: usize = BATCHES_WHILE_RECEIVING_MAX / 3;
/// How long an acknowledgement that nobody waits for is held back, so that it can share an entry
/// with the next publish. The wait ends at the first Raft tick after this time.
const ACK_DEFERRAL_MS_MAX: u64 = 75;
/// No acknowledgement is held back if the machine's next deadline is within this time, because that
/// deadline may be the acknowledgement timeout of the same consumer.
const DEADLINE_MARGIN_MS: u64 = 500;
/// Publishes wait while the uncommitted entries have this size.
const UNCOMMITTED_BYTES_MAX: u64 = 8 << 20;

/// A leader's next entry, and when to propose it.
#[derive(Default)]
pub(super) struct NextProposal {
    /// The batches of the next entry.
    batches: Vec<Bytes>,
    entry_bytes: usize,
    /// The group's time when the entry got its first batch.
    entry_timestamp_ms: u64,
    /// Whether nothing may be added to the entry: it has only a `Command::Tick`, it must be
    /// proposed at once, or Raft has refused it.
    is_sealed: bool,
    /// Whether a client waits for the entry's commit. That is so if the entry has any command other
    /// than settlements (ack, nack, reject) and requests for deliveries.
    is_commit_awaited: bool,
    /// Whether the entry has anything but acknowledgements.
    has_non_ack_commands: bool,
    /// When this leader last proposed an entry, on this node's clock.
    last_proposed_at_ms: u64,
    /// Since when the waiting acknowledgements are deferred.
    acks_deferred_since_ms: Option<u64>,
    /// When to propose the waiting commands, unless a commit or a message comes first; `None` if no
    /// timer is needed for them.
    pub(super) propose_at_ms: Option<u64>,
}

impl NextProposal {
    /// Whether the next entry has a batch already.
    pub(super) fn has_batches(&self) -> bool {
        !self.batches.is_empty()
    }

    /// Whether the last proposal was at least `interval_ms` ago.
    fn has_interval_elapsed(&self, interval_ms: u64, now_ms: u64) -> bool {
        now_ms.abs_diff(self.last_proposed_at_ms) >= interval_ms
    }

    /// Seals the entry if its timestamp is too old for a command that arrives at the group's time
    /// `time_ms`. That happens if the leader has stood still since the entry got its first batch.
    fn seal_if_stale(&mut self, time_ms: u64) {
        if time_ms > self.entry_timestamp_ms + ACK_COLLECT_INTERVAL_MS {
            self.is_sealed = true;
        }
    }
}

impl QueueReplica {
    /// Whether commands wait that are not in the log yet.
    pub(super) fn has_unproposed_commands(&self) -> bool {
        !self.pending_batches.is_empty() || self.next_proposal.has_batches()
    }

    /// Whether commands wait to be proposed, or are proposed and not applied yet.
    pub(super) fn has_unapplied_commands(&self) -> bool {
        self.has_unproposed_commands() || self.core().unapplied_entry_count() > 0
    }

    /// On the leader, packs the waiting batches into entries and proposes those that are due.
    /// Records when to try again for the others.
    pub(super) fn propose_due_entries(&mut self, now_ms: u64) {
        self.next_proposal.propose_at_ms = None;
        if self.role != Role::Leader || self.must_step_down() || self.has_unreported_log_loss {
            return;
        }
        if self.try_defer_acks(now_ms) {
            return;
        }
        if self.has_unlogged_clock_lag(now_ms) {
            self.pending_batches
                .push(encode_system_batch(&Command::Tick));
        }
        if self.next_proposal.has_batches() {
            let time_ms = self.next_entry_timestamp_ms(now_ms);
            self.next_proposal.seal_if_stale(time_ms);
        }

        while self.has_unproposed_commands() {
            let may_propose = self.may_propose(now_ms);
            self.fill_entry(may_propose, now_ms);
            let is_due = (may_propose && !self.can_collect_more())
                || self.next_proposal.is_sealed
                || self
                    .next_proposal
                    .has_interval_elapsed(self.proposal_interval_ms(), now_ms);
            if !self.next_proposal.has_batches() || !is_due {
                break;
            }

            let proposals = &mut self.next_proposal;
            match self
                .shell
                .propose_with_timestamp(&proposals.batches, proposals.entry_timestamp_ms)
            {
                Ok(()) => {
                    let index = self.shell.status().last_index;
                    self.credit.record_proposed(&proposals.batches, index);
                    *proposals = NextProposal {
                        last_proposed_at_ms: now_ms,
                        ..NextProposal::default()
                    };
                }
                // After `NotLeader`, the next poll reports the new role. The batches are then
                // dropped, and their sessions resend them to the next leader.
                Err(ProposeError::Full | ProposeError::NotLeader) => {
                    proposals.is_sealed = true;
                    break;
                }
            }
        }
        self.next_proposal.propose_at_ms = self.next_proposal_at_ms(now_ms);
    }

    /// When the timer has to trigger a proposal for the commands that are left waiting.
    fn next_proposal_at_ms(&self, now_ms: u64) -> Option<u64> {
        if !self.has_unproposed_commands() {
            return None;
        }
        if self.may_propose(now_ms) && !self.can_collect_more() {
            return Some(now_ms + self.pending_batches.throttle_delay_ms());
        }

        let interval_ms = self.proposal_interval_ms();
        if self.next_proposal.has_interval_elapsed(interval_ms, now_ms) {
            // The next commit, or the return of a peer, triggers the proposal.
            return None;
        }
        Some(self.next_proposal.last_proposed_at_ms + interval_ms)
    }

    /// Proposes the next entry at once, no matter how many earlier entries are uncommitted.
    pub(super) fn propose_now(&mut self, now_ms: u64) {
        let may_propose = true;
        self.fill_entry(may_propose, now_ms);
        if self.next_proposal.has_batches() {
            self.next_proposal.is_sealed = true;
        }
        self.propose_due_entries(now_ms);
    }

    /// Proposes the deferred acknowledgements at once, and returns the log's last index. Returns
    /// `None` if nothing was deferred.
    pub(super) fn propose_deferred_acks(&mut self, now_ms: u64) -> Option<u64> {
        let is_deferring = self.next_proposal.acks_deferred_since_ms.is_some();
        if !is_deferring {
            return None;
        }
        self.propose_now(now_ms);
        Some(self.shell.status().last_index)
    }

    /// Whether the waiting commands are acknowledgements that can wait for the next entry. Records
    /// when they began to wait.
    fn try_defer_acks(&mut self, now_ms: u64) -> bool {
        if self.next_proposal.has_batches() || !self.pending_batches.has_only_acknowledgements() {
            return false;
        }
        // A federation link waits for the credit that acknowledgements give, and so does a ready
        // message.
        if !self.demand_watchers.is_empty() || self.may_have_ready_messages() {
            return false;
        }
        if let Some(deadline_ms) = self.machine().next_deadline_ms() {
            let local_deadline_ms = self.shell.core_mut().local_time_ms(deadline_ms, now_ms);
            if local_deadline_ms <= now_ms + DEADLINE_MARGIN_MS {
                return false;
            }
        }

        let since_ms = *self
            .next_proposal
            .acks_deferred_since_ms
            .get_or_insert(now_ms);
        now_ms.abs_diff(since_ms) < ACK_DEFERRAL_MS_MAX
    }

    /// Whether messages are ready, or may be once the uncommitted entries are applied.
    fn may_have_ready_messages(&self) -> bool {
        match &self.preview_machine {
            Some(preview) => preview.backlog_len() > 0,
            None => self.core().unapplied_entry_count() > 0 || self.machine().backlog_len() > 0,
        }
    }

    /// Whether an entry with all waiting commands may be proposed now.
    fn may_propose(&self, now_ms: u64) -> bool {
        if self.core().unapplied_entry_count() < UNPACED_ENTRIES_MAX {
            return true;
        }
        self.next_proposal
            .has_interval_elapsed(PROPOSE_INTERVAL_MS, now_ms)
            && self.has_room_in_log()
    }

    /// Whether the next entry can stay open for more batches, because no client waits for its
    /// commit.
    fn can_collect_more(&self) -> bool {
        let proposals = &self.next_proposal;
        if proposals.is_commit_awaited || proposals.is_sealed {
            return false;
        }
        if proposals.batches.len() >= COLLECTED_BATCHES_MAX || !self.pending_batches.is_empty() {
            return false;
        }
        // Without a lease for early deliveries, consumers wait for the commit.
        let preview = self.preview_machine.as_ref();
        preview.is_some_and(|preview| preview.can_send_all_early(self.machine().expect_kind()))
    }

    /// How long after the last proposal the next entry is due at the latest.
    fn proposal_interval_ms(&self) -> u64 {
        let is_unwatched =
            !self.next_proposal.has_non_ack_commands && self.demand_watchers.is_empty();
        if is_unwatched && self.can_collect_more() {
            ACK_COLLECT_INTERVAL_MS
        } else {
            PROPOSE_INTERVAL_MS
        }
    }

    fn has_room_in_log(&self) -> bool {
        self.core().uncommitted_bytes() < UNCOMMITTED_BYTES_MAX
    }

    /// Moves waiting batches into the next entry. If that entry may not be proposed yet, batches
    /// are only moved if there is a preview (a copy of the machine that runs ahead of the commit),
    /// which applies them at once.
    fn fill_entry(&mut self, may_propose: bool, now_ms: u64) {
        if self.next_proposal.is_sealed || self.pending_batches.is_empty() {
            return;
        }
        if !may_propose && self.preview_machine.is_none() {
            return;
        }

        let time_ms = self.next_entry_timestamp_ms(now_ms);
        let machine = self.shell.core().machine();
        let next_entry =
            machine.next_entry_limits(time_ms, &|| self.pending_batches.reads_ready_messages());
        let bytes_max = self.worker_activity.entry_bytes_max(
            next_entry.bytes_max,
            machine.backlog_len(),
            now_ms,
        );
        if next_entry.allowed_commands != AllowedCommands::All {
            // The machine has overdue work to do first, one entry at a time.
            if self.shell.core().unapplied_entry_count() == 0 && !self.next_proposal.has_batches() {
                let mut batches = vec![encode_system_batch(&Command::Tick)];
                if next_entry.allowed_commands == AllowedCommands::TickAndCalls {
                    batches.extend(self.pending_batches.take_urgent(bytes_max));
                }
                self.add_to_entry(batches, now_ms);
            }
            return;
        }

        let all_fit = self.next_proposal.entry_bytes + self.pending_batches.total_bytes()
            <= bytes_max
            && self.has_room_in_log();
        let batches = if may_propose || all_fit {
            let is_throttled = machine.base().must_throttle_publishes();
            if is_throttled {
                METRICS.throttled_proposals.inc();
            }
            self.pending_batches
                .take_for_entry(bytes_max, is_throttled.then_some(now_ms))
        } else {
            self.pending_batches.take_urgent(bytes_max)
        };
        self.add_to_entry(batches, now_ms);
    }

    /// Begins this leader's first entry with the system batch `first`, even if the machine has
    /// overdue work. The waiting urgent batches follow, such as a change of the settings.
    pub(super) fn begin_first_entry_with(&mut self, first: Bytes, now_ms: u64) {
        let mut batches = vec![first];
        batches.extend(self.pending_batches.take_urgent(usize::MAX));
        self.add_to_entry(batches, now_ms);
    }

    /// The timestamp that a log entry would get now, in the Raft group's time. `now_ms` is this
    /// node's clock.
    pub fn next_entry_timestamp_ms(&mut self, now_ms: u64) -> u64 {
        self.shell.core_mut().next_entry_meta(now_ms).timestamp_ms
    }

    /// Whether this leader is idle, and the log records an outdated clock lag: how far the group's
    /// time is behind the cluster time. The leader must then propose an entry with the current lag,
    /// or the next leader could not work out the time since the last entry.
    fn has_unlogged_clock_lag(&mut self, now_ms: u64) -> bool {
        if self.has_unapplied_commands()
            || self.machine().base().is_deleted
            || !self.has_format_version(version::CLOCK_LAG)
        {
            return false;
        }
        let lag_ms = self.shell.core_mut().clock_lag_ms(now_ms);
        lag_ms.is_some() && lag_ms != self.machine().base().clock_lag.lag_ms()
    }

    /// Whether this leader may propose the commands that came with this format version.
    pub(super) fn has_format_version(&self, version: u16) -> bool {
        let agreed_version = self.io.versions.cluster_version();
        let machine_version = self.machine().base().stamp().version;
        agreed_version.max(machine_version) >= version
    }

    /// Lets the group's time catch up with the cluster time, if it lags and the jump is harmless.
    /// If the log records an outdated lag, returns the command that updates it, with which the next
    /// entry has to begin. That entry must not have a batch yet.
    fn update_clock_lag(&mut self, now_ms: u64) -> Option<Bytes> {
        let core = self.shell.core_mut();
        let mut lag_ms = core.clock_lag_ms(now_ms);
        let recorded_ms = core.machine().base().clock_lag.lag_ms();
        let follows_correction = core.unlogged_clock_jump_ms() > 0;

        let is_lagging = lag_ms.is_some_and(|lag_ms| lag_ms > 0);
        if is_lagging && core.unapplied_entry_count() == 0 && core.machine().may_time_jump_forward()
        {
            core.end_clock_lag();
            lag_ms = Some(0);
        }

        let is_log_outdated = lag_ms != recorded_ms || follows_correction;
        if !is_log_outdated || !self.has_format_version(version::CLOCK_LAG) {
            return None;
        }
        Some(encode_system_batch(&Command::ClockLag(ClockLag {
            lag_ms,
            follows_correction,
        })))
    }

    /// Appends batches to the next entry. If the leader has a preview, which runs ahead of the
    /// commit, applies the batches to that too.
    fn add_to_entry(&mut self, mut batches: Vec<Bytes>, now_ms: u64) {
        if batches.is_empty() {
            return;
        }
        assert!(
            !self.next_proposal.is_sealed,
            "nothing is added to a sealed entry"
        );

        if !self.next_proposal.has_batches() {
            if let Some(lag_command) = self.update_clock_lag(now_ms) {
                batches.insert(0, lag_command);
            }
            self.open_entry(&batches, now_ms);
        }
        // If the entry is sealed here, it is a lone tick, which `open_entry` has already given to
        // the preview.
        if !self.next_proposal.is_sealed
            && let Some(preview) = &mut self.preview_machine
        {
            for batch in &batches {
                preview.apply_more_batches(batch);
            }
        }

        let proposals = &mut self.next_proposal;
        for batch in &batches {
            if is_settlement_only(batch) {
                self.worker_activity.record_settlement(now_ms);
            } else {
                proposals.is_commit_awaited = true;
            }
        }
        if !batches.iter().all(|batch| is_ack_only(batch)) {
            proposals.has_non_ack_commands = true;
        }
        proposals.entry_bytes += batches.iter().map(Bytes::len).sum::<usize>();
        proposals.batches.extend(batches);
    }

    /// Fixes the time of the next entry, which begins with `first_batches`. An entry that begins
    /// with a lone tick is sealed, because the preview has to know that nothing follows the tick.
    fn open_entry(&mut self, first_batches: &[Bytes], now_ms: u64) {
        let meta = self.shell.core_mut().next_entry_meta(now_ms);
        let lone_tick = match first_batches {
            [batch] if *batch == encode_system_batch(&Command::Tick) => Some(batch),
            _ => None,
        };
        self.next_proposal.entry_timestamp_ms = meta.timestamp_ms;
        self.next_proposal.is_sealed = lone_tick.is_some();
        if let Some(preview) = &mut self.preview_machine {
            preview.begin_entry(&meta, lone_tick.unwrap_or(&Bytes::new()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_takes_no_commands_that_are_much_younger_than_its_timestamp() {
        let mut proposal = NextProposal {
            entry_timestamp_ms: 5_000,
            ..NextProposal::default()
        };

        proposal.seal_if_stale(5_010);
        assert!(!proposal.is_sealed);

        proposal.seal_if_stale(5_011);
        assert!(proposal.is_sealed);
    }
}
