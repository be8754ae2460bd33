//! Turns each `Ready` of raft-rs into effects: messages, writes, and the effects of applying
//! committed entries.
//!
//! Writes are asynchronous. A `Ready` with something to write is *in flight* until the writer
//! reports its number. The messages that promise its content, such as votes and acknowledgements,
//! are held back until then.
//!
//! A `Ready` is the batch of pending work that raft-rs hands out. In this file, `out` collects the
//! effects for the shell to carry out, and `writes` collects the changes that are stored
//! atomically.

use std::ops::Range;

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, HardState, Message, MessageType};

use super::codec::{self, EntryId};
use super::entry::{self, INTERNAL_ENTRY_VERSION};
use super::storage::CacheRetention;
use super::{Effect, EntryContent, Error, GroupCore, check_version_supported, salvage, terms};
use crate::NodeId;
use crate::log::{LogEntry, Write};
use crate::machine::{Machine, Meta};

/// About how many bytes the store needs for an entry besides its data.
const ENTRY_OVERHEAD_BYTES: u64 = 32;

/// A batch of work from raft-rs (a `Ready`) whose writes are not persisted yet.
pub(super) struct WriteInFlight {
    /// The number of the `Ready`, which the writer reports back.
    pub(super) ready_number: u64,
    /// The index of the last entry that is written; `None` if the write has no entries.
    pub(super) last_index: Option<u64>,
}

/// Raft messages that must not be sent before a write is persisted.
pub(super) struct MessagesAwaitingWrite {
    /// The messages wait for all writes up to this number.
    write_number: u64,
    messages: Vec<Message>,
}

impl<M: Machine> GroupCore<M> {
    /// Does the work that the handled events have caused, and appends the resulting effects to
    /// `out`. The log entries that the state machine's effects refer to stay readable until the
    /// next poll.
    ///
    /// # Errors
    /// Fails if the store has an error that this replica cannot repair, if the log has lost
    /// acknowledged entries, or if an entry or a snapshot cannot be applied. All errors are fatal.
    pub fn poll(&mut self, out: &mut Vec<Effect<M::Effect>>) -> Result<(), Error> {
        if let Some(error) = self.fatal_error.take() {
            return Err(error);
        }
        self.poll_forced_recovery(out);
        self.poll_log_loss(out);
        self.poll_repair(out)?;

        if !self.is_repairing() {
            match self.poll_raft(out) {
                Ok(()) => {}
                Err(Error::Log(error)) if error.group_that_can_repair().is_some() => {
                    self.begin_repair(&error, out)?;
                }
                Err(error) => return Err(error),
            }
        }

        self.drop_ignored_snapshot(out);
        self.update_role();
        self.report_role_change(out);
        Ok(())
    }

    /// Handles all `Ready`s of raft-rs, which is the main step. Before and after that, sends queued
    /// messages, and does due work on the log: removing entries, taking a snapshot, trimming the
    /// caches.
    fn poll_raft(&mut self, out: &mut Vec<Effect<M::Effect>>) -> Result<(), Error> {
        assert!(
            !(self.is_raft_leader() && self.may_have_lost_log()),
            "a replica that may have lost its log does not lead"
        );
        self.raw_node.store().check_no_read_failed()?;
        // Queued work that does not depend on a `Ready`.
        self.send_read_index_messages(out)?;
        self.poll_reclaim(out);
        self.remove_spare_entries(out);

        self.may_remove_freed_entries = true;
        while self.raw_node.has_ready() {
            self.handle_ready(out)?;
        }

        // An entry that was just applied may have ended the log-loss state.
        self.poll_log_loss(out);
        self.send_messages_of_persisted_writes(out)?;
        self.announce_step_down(out)?;
        self.store_commit_if_quorum_lost(out);
        self.take_snapshot_if_requested(out);
        // Tell the node how much disk space this replica could free, and drop the payloads that
        // were only held for this poll.
        self.report_spare_entries_usage();
        self.raw_node.mut_store().release_payloads();

        // The caller reads the entries that the machine's effects refer to, and then polls again.
        // So the cache is only emptied in a poll without such effects.
        let has_machine_effects = out
            .iter()
            .any(|effect| matches!(effect, Effect::Machine(_)));
        if !has_machine_effects {
            self.raw_node
                .mut_store()
                .evict_if_caches_are_full(self.applied_index);
        }

        // Start a repair if an earlier one has postponed missing entries until now, or if a read
        // has failed.
        self.check_deferred_entries(self.applied_index)?;
        self.raw_node.store().check_no_read_failed()?;
        Ok(())
    }

    /// Stores the commit index if a majority of the voters is down. No leader would then tell a
    /// restarted replica what is committed, and operators would see none of it.
    fn store_commit_if_quorum_lost(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        if self.unreachable_peers.is_empty()
            || self.can_reach_majority()
            || self.may_have_lost_log()
        {
            return;
        }
        if let Some(write) = self.take_commit_index_write() {
            out.push(Effect::synced_write(vec![write]));
        }
    }

    /// Handles one `Ready` in the order that raft-rs requires: sends what need not wait, writes the
    /// snapshot, the vote and the entries, and applies what is committed.
    fn handle_ready(&mut self, out: &mut Vec<Effect<M::Effect>>) -> Result<(), Error> {
        let mut ready = self.raw_node.ready();
        self.raw_node.store().check_no_read_failed()?;
        let ready_number = ready.number();

        // These are a leader's messages, which may leave before its own write.
        for message in ready.take_messages() {
            self.send_raft_message(message, out)?;
        }

        let mut writes = Vec::new();
        if !ready.snapshot().is_empty() {
            self.install_snapshot(ready.snapshot(), &mut writes)?;
            self.update_members_from_raft(out);
            out.push(Effect::SnapshotRestored);
        }
        if let Some(hard_state) = ready.hs() {
            self.store_hard_state(hard_state, &mut writes);
        }
        let entries = self
            .raw_node
            .mut_store()
            .attach_payloads(ready.take_entries());
        let last_index = entries.last().map(|entry| entry.index);
        if !entries.is_empty() {
            self.store_entries(entries, &mut writes);
        }

        let mut responses = ready.take_persisted_messages();
        if self.is_disk_sick(self.node) {
            // The disk may hang for days. One waiting answer to a heartbeat says all that the later
            // ones would.
            responses.retain(|message| !self.repeats_waiting_heartbeat_response(message));
        }
        let committed_entries = ready.take_committed_entries();
        self.raw_node.advance_append_async(ready);

        if writes.is_empty() {
            self.finish_ready_without_writes(ready_number, responses);
        } else {
            let write = WriteInFlight {
                ready_number,
                last_index,
            };
            self.submit_ready(write, writes, responses, out)?;
        }
        self.apply_committed(committed_entries, out)
    }

    /// Copies the term, the vote and the commit index into the replica state. Adds a write if the
    /// term or the vote has changed.
    fn store_hard_state(&mut self, hard_state: &HardState, writes: &mut Vec<Write>) {
        let state = &mut self.raw_node.mut_store().state;
        assert!(
            hard_state.term >= state.term,
            "a replica's term never decreases"
        );
        let may_vote = hard_state.term > state.term || state.vote == raft::INVALID_ID;
        assert!(
            may_vote || hard_state.vote == state.vote,
            "a replica votes once in a term"
        );

        // The commit index alone is not worth a write: a restarted group learns it from its leader.
        let needs_write = state.term != hard_state.term || state.vote != hard_state.vote;
        if hard_state.commit > state.commit {
            self.has_unstored_commit = true;
        }
        state.term = hard_state.term;
        state.vote = hard_state.vote;
        state.commit = hard_state.commit;
        if needs_write {
            writes.push(self.replica_state_write());
        }
    }

    /// Appends `entries`, of which there must be at least one, to the log in memory. Adds the
    /// writes that store them.
    fn store_entries(&mut self, entries: Vec<LogEntry>, writes: &mut Vec<Write>) {
        assert!(
            entries[0].index > self.applied_index,
            "an applied entry is never replaced"
        );

        let mut begins_term = false;
        for entry in &entries {
            let has_changed = terms::record_last_entry(
                &mut self.replica_state_mut().terms,
                entry.index,
                entry.term,
            );
            if has_changed {
                begins_term = true;
            }
        }
        if begins_term {
            self.appends_since_term_start = 0;
        } else {
            self.appends_since_term_start += 1;
        }

        // The replica state lists where each term starts. It also has the commit index, which must
        // be stored with a membership change: see the invariants in `members.rs`.
        let changes_members = !entries.iter().all(entry::is_normal);
        if begins_term
            || salvage::must_store_term_starts_again(self.appends_since_term_start)
            || changes_members
        {
            writes.push(self.replica_state_write());
        }

        let previous_last_index = self.raw_node.mut_store().append(&entries);
        writes.push(Write::Append {
            group: self.group,
            log_generation: self.replica_state().generation,
            entries,
            previous_last_index,
        });
    }

    /// Emits the `writes` of a `Ready`, and arranges for its `responses` to be sent once they are
    /// synced.
    fn submit_ready(
        &mut self,
        write: WriteInFlight,
        writes: Vec<Write>,
        responses: Vec<Message>,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        let number = write.ready_number;
        assert!(
            self.writes_in_flight
                .back()
                .is_none_or(|previous| previous.ready_number < number),
            "writes are submitted in the order of their numbers"
        );

        // The log writer's thread can send plain acknowledgements itself. That is not allowed if
        // they would overtake waiting messages, or if this replica may have lost its log:
        // `send_raft_message` must then restrict what they acknowledge.
        let is_acknowledgement =
            |message: &Message| message.get_msg_type() == MessageType::MsgAppendResponse;
        let can_writer_respond = self.messages_awaiting_write.is_empty()
            && !self.may_have_lost_log()
            && responses.iter().all(is_acknowledgement);
        if can_writer_respond {
            for response in responses {
                let to = response.to;
                let message = self.encode_message(&response)?;
                out.push(Effect::SendAfterWrite {
                    to: NodeId(to),
                    message,
                });
            }
        } else {
            self.hold_messages_until_write(number, responses);
        }

        self.writes_in_flight.push_back(write);
        out.push(Effect::Write {
            writes,
            sync: true,
            number: Some(number),
        });
        Ok(())
    }

    /// Finishes the `Ready` with this `number`, which has nothing to write. It counts as persisted
    /// once all earlier writes are, and its `responses` wait for those.
    fn finish_ready_without_writes(&mut self, number: u64, responses: Vec<Message>) {
        if let Some(last_write) = self.writes_in_flight.back() {
            self.hold_messages_until_write(last_write.ready_number, responses);
        } else {
            self.hold_messages_until_write(number, responses);
            self.raw_node.on_persist_ready(number);
        }
    }

    /// Holds `messages` back until no write up to `write_number` is in flight.
    fn hold_messages_until_write(&mut self, write_number: u64, messages: Vec<Message>) {
        if !messages.is_empty() {
            self.messages_awaiting_write
                .push_back(MessagesAwaitingWrite {
                    write_number,
                    messages,
                });
        }
    }

    /// Whether `message` is a heartbeat response, and another one of the same term already waits
    /// for a write to be persisted.
    fn repeats_waiting_heartbeat_response(&self, message: &Message) -> bool {
        if message.get_msg_type() != MessageType::MsgHeartbeatResponse {
            return false;
        }
        self.messages_awaiting_write
            .iter()
            .flat_map(|waiting| &waiting.messages)
            .any(|other| other.msg_type == message.msg_type && other.term == message.term)
    }

    /// Sends the messages that were held back for writes that are now persisted.
    fn send_messages_of_persisted_writes(
        &mut self,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        let first_in_flight = self
            .writes_in_flight
            .front()
            .map(|write| write.ready_number);
        while let Some(waiting) = self.messages_awaiting_write.front_mut() {
            if first_in_flight.is_some_and(|number| number <= waiting.write_number) {
                break;
            }
            let messages = std::mem::take(&mut waiting.messages);
            self.messages_awaiting_write.pop_front();
            for message in messages {
                self.send_raft_message(message, out)?;
            }
        }
        Ok(())
    }

    /// On a leader: whether a crash could make it lead this term a second time, with other entries.
    /// A learner would take those for the ones that it has, because index and term are the same.
    ///
    /// Other candidates persist their term before they ask for votes, but a sole voter leads at
    /// once. Its term is persisted with the term's first entry.
    fn may_reuse_term(&self) -> bool {
        let raft = &self.raw_node.raft;
        self.voters.len() == 1 && self.term_at(raft.raft_log.persisted) < raft.term
    }

    /// Emits the effect that sends a Raft message. An append is dropped if the peer is unreachable,
    /// or if this leader [may reuse its term](Self::may_reuse_term). Raft sends it again later.
    ///
    /// Raft uses the field `reject_hint` only in responses, so a leader's appends, heartbeats and
    /// snapshots each carry another number in it.
    pub(super) fn send_raft_message(
        &mut self,
        mut message: Message,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        if self.may_have_lost_log() {
            self.restrict_response_after_log_loss(&mut message);
        }

        let to = message.to;
        match message.get_msg_type() {
            MessageType::MsgAppend if self.is_down(NodeId(to)) => return Ok(()),
            MessageType::MsgAppend if self.may_reuse_term() => {
                tracing::debug!(
                    group = self.group.get(),
                    "a sole voter sends no entries before its term is persisted"
                );
                return Ok(());
            }
            MessageType::MsgAppend => message.reject_hint = self.lowest_catch_up_index(),
            MessageType::MsgHeartbeat => message.reject_hint = self.index_held_by_all_members(),
            MessageType::MsgSnapshot => return self.send_snapshot(message, out),
            _ => {}
        }

        let message = self.encode_message(&message)?;
        out.push(Effect::Send {
            to: NodeId(to),
            message,
        });
        Ok(())
    }

    /// Emits the effect that sends the stored snapshot to a follower. `announcement` is the
    /// `MsgSnapshot` that raft-rs has produced for it.
    fn send_snapshot(
        &mut self,
        mut announcement: Message,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        // Announce the snapshot's estimated size, so that the receiver can make room for it.
        announcement.reject_hint = self.estimated_snapshot_transfer_bytes();
        let message = self.encode_message(&announcement)?;

        // The snapshot replaces the receiver's entries, which may be the last copies of entries
        // that are missing here. So a repair that was postponed must run first.
        self.check_deferred_entries(u64::MAX)?;

        let to = announcement.to;
        let snapshot_index = self.replica_state().snapshot_index;
        self.snapshots_in_flight.insert(NodeId(to), snapshot_index);
        out.push(Effect::SendSnapshot {
            to: NodeId(to),
            message,
            state: Box::new(self.replica_state().clone()),
            live_indexes: self.live_ranges_before(snapshot_index + 1),
        });
        Ok(())
    }

    /// The indexes below `end` of the entries that the machine still needs, as ascending ranges.
    fn live_ranges_before(&self, end: u64) -> Vec<Range<u64>> {
        let live = self.machine.live_index_ranges().into_iter();
        live.take_while(|range| range.start < end)
            .map(|range| range.start..range.end.min(end))
            .collect()
    }

    /// Encodes a Raft message for the peer link, with the payloads of its entries.
    fn encode_message(&mut self, message: &Message) -> Result<Bytes, crate::log::Error> {
        let recovery_epoch = self.recovery_epoch();
        let view = self.raw_node.mut_store();
        codec::encode(message, recovery_epoch, |entry_id| view.payload(entry_id))
    }

    /// On a leader: the log index after which the slowest member still needs entries. Members that
    /// need a snapshot anyway do not count.
    fn lowest_catch_up_index(&self) -> u64 {
        let members = self.raw_node.raft.prs().iter();
        let indexes = members
            .filter_map(|(member, progress)| self.catch_up_index_of(NodeId(*member), progress));
        indexes.min().unwrap_or(0)
    }

    /// On a leader: the index up to which all members have the log. It is 0 while a member that has
    /// lost its log has not caught up and regained its vote.
    fn index_held_by_all_members(&self) -> u64 {
        let index_held_by = |(member, progress): (&u64, &raft::Progress)| {
            if self.is_awaiting_readmission(NodeId(*member)) {
                0
            } else {
                progress.matched
            }
        };
        self.raw_node
            .raft
            .prs()
            .iter()
            .map(index_held_by)
            .min()
            .unwrap_or(0)
    }

    /// Applies the committed `entries` of a `Ready`, then compacts the log and trims the cache.
    fn apply_committed(
        &mut self,
        entries: Vec<Entry>,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        let Some(last_entry) = entries.last() else {
            return Ok(());
        };
        let last_index = last_entry.index;
        assert!(
            last_index <= self.raw_node.raft.raft_log.committed,
            "only committed entries are applied"
        );
        if last_entry.term == self.raw_node.raft.term {
            self.reset_election_backoff();
        }

        // This is decided once for all entries, although one of them may remove this leader.
        let emits_effects = self.is_raft_leader() || self.options.emits_effects_on_followers;
        for entry in entries {
            self.apply_entry(&entry, out)?;
            if emits_effects {
                out.extend(self.machine_effects.drain(..).map(Effect::Machine));
            } else {
                self.machine_effects.clear();
            }
        }
        self.raw_node.advance_apply_to(last_index);
        self.compact_log_if_due(out);

        let retention = if self.is_raft_leader() {
            CacheRetention::Full
        } else {
            CacheRetention::Small
        };
        self.raw_node
            .mut_store()
            .evict_applied_entries(last_index, retention);
        Ok(())
    }

    /// Applies the next committed entry, whatever its kind. The machine's effects are left in
    /// `machine_effects`.
    fn apply_entry(
        &mut self,
        entry: &Entry,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        assert_eq!(
            entry.index,
            self.applied_index + 1,
            "entries are applied in order"
        );

        // Read first: if that fails, a repair stores the machine as the state after
        // `applied_index`.
        let data = match codec::payload_len_in_placeholder(entry) {
            Some(_) => self.raw_node.mut_store().payload(EntryId::of(entry))?,
            None => Bytes::new(),
        };
        self.applied_index = entry.index;
        self.log_bytes_since_snapshot += data.len() as u64 + ENTRY_OVERHEAD_BYTES;

        if entry.entry_type != EntryType::EntryNormal as i32 {
            self.apply_membership_change(entry, out);
            return Ok(());
        }
        let Some(content) = EntryContent::decode(&data) else {
            // The entry is empty.
            return Ok(());
        };

        if entry.term == self.raw_node.raft.term {
            let payload_bytes = content.payload.len() as u64;
            self.uncommitted_bytes = self.uncommitted_bytes.saturating_sub(payload_bytes);
        }
        self.applied_time_ms = self.applied_time_ms.max(content.time_ms);

        if content.version != INTERNAL_ENTRY_VERSION {
            self.apply_to_machine(entry, content)?;
        } else if content.stands_for_lost_entry() {
            self.machine.apply_lost_entry(entry.index);
        } else {
            self.apply_readmission(content.payload, out);
        }
        Ok(())
    }

    /// Applies the `content` of a normal entry to the machine. Fails if this node does not support
    /// the entry's version.
    fn apply_to_machine(
        &mut self,
        entry: &Entry,
        mut content: EntryContent<'_>,
    ) -> Result<(), Error> {
        check_version_supported(
            self.group,
            entry.index,
            content.version,
            &self.options.versions,
        )?;
        self.format_version = self.format_version.max(content.version);

        // A skipped entry is applied with an empty payload, so it still advances the machine's time
        // and version.
        if self.options.skipped_entry_indexes.contains(&entry.index) {
            content.payload = &[];
        }

        self.applying_index = Some(entry.index);
        let entry_id = EntryId::of(entry);
        apply_content(
            &mut self.machine,
            entry_id,
            &content,
            &mut self.machine_effects,
        );
        // This comes after the machine has changed, so that tests show that a crash leaves none of
        // those changes behind.
        super::panic_if_injected(
            self.options.injected_panic_pattern.as_deref(),
            content.payload,
        );
        self.applying_index = None;
        Ok(())
    }
}

/// Applies the `content` of an entry to `machine`. If parts of the payload are lost, tells the
/// machine which byte ranges (holes) those are.
pub(super) fn apply_content<M: Machine>(
    machine: &mut M,
    entry_id: EntryId,
    content: &EntryContent<'_>,
    effects: &mut Vec<M::Effect>,
) {
    let meta = Meta {
        index: entry_id.index,
        term: entry_id.term,
        timestamp_ms: content.time_ms,
        version: content.version,
    };
    if content.lost_ranges.is_empty() {
        machine.apply(&meta, content.payload, effects);
    } else {
        machine.apply_damaged_entry(&meta, content.payload, &content.lost_ranges, effects);
    }
}
