//! Turns each `Ready` of raft-rs into effects: messages, writes, and the effects of applying
//! committed entries.

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{Progress, StateRole};

use super::codec::{self, EntryId};
use super::storage::Retention;
use super::{
    Content, ENTRY_OVERHEAD, Effect, Error, GroupCore, check_version, log_loss, repair, salvage,
    terms,
};
use crate::log::Write;
use crate::machine::{Machine, Meta};

impl<M: Machine> GroupCore<M> {
    /// Moves all pending effects into `out`. The entries that the machine's effects refer to stay
    /// readable until the next poll.
    pub fn poll(&mut self, out: &mut Vec<Effect<M::Effect>>) -> Result<(), Error> {
        if let Some(error) = self.failed.take() {
            return Err(error);
        }
        self.poll_forced_recovery(out);
        self.poll_log_loss(out);
        self.poll_repair(out)?;
        if !self.is_repairing() {
            match self.poll_raft(out) {
                Err(Error::Log(error)) if error.repairable_by().is_some() => {
                    self.begin_repair(&error, out)?
                }
                polled => polled?,
            }
        }
        self.report_role(out);
        Ok(())
    }

    fn poll_raft(&mut self, out: &mut Vec<Effect<M::Effect>>) -> Result<(), Error> {
        let leads = self.raw.raft.state == StateRole::Leader;
        assert!(
            !(leads && self.may_have_lost_log()),
            "a replica that may have lost its log does not lead"
        );
        self.raw.store().check()?;
        self.send_confirmations(out)?;
        self.poll_reclaim(out);
        self.remove_spare_entries(out);
        self.may_remove_freed = true;
        while self.raw.has_ready() {
            self.ready(out)?;
        }
        self.poll_log_loss(out);
        self.send_after_write(out)?;
        self.announce_step_down(out)?;
        self.store_commit_without_majority(out);
        self.store_wanted_snapshot(out);
        self.claim_spare_entries();
        self.raw.mut_store().release_payloads();
        // The owner reads the entries that the machine's effects refer to, and then polls again.
        if !out
            .iter()
            .any(|effect| matches!(effect, Effect::Machine(_)))
        {
            self.raw.mut_store().enforce_total(self.applied);
        }
        self.check_passed_over(self.applied)?;
        Ok(self.raw.store().check()?)
    }

    /// Without a majority, no leader would tell a restarted replica what is committed, and
    /// operators would see none of it.
    fn store_commit_without_majority(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        if !self.unreachable.is_empty() && !self.reaches_majority() && !self.may_have_lost_log() {
            out.extend(self.store_commit().map(|write| Effect::Write {
                writes: vec![write],
                sync: true,
                number: None,
            }));
        }
    }

    fn ready(&mut self, out: &mut Vec<Effect<M::Effect>>) -> Result<(), Error> {
        let mut ready = self.raw.ready();
        self.raw.store().check()?;
        let number = ready.number();
        for message in ready.take_messages() {
            self.send(message, out)?;
        }

        let mut writes = Vec::new();
        let mut sync = false;
        let mut last_entry = None;
        if !ready.snapshot().is_empty() {
            let snapshot = ready.snapshot().clone();
            self.install(&snapshot, &mut writes)?;
            self.refresh_members(out);
            out.push(Effect::Restored);
            sync = true;
        }
        if let Some(hard_state) = ready.hs() {
            let state = &mut self.raw.mut_store().state;
            assert!(
                hard_state.term >= state.term,
                "a replica's term never decreases"
            );
            let may_vote = hard_state.term > state.term || state.vote == raft::INVALID_ID;
            assert!(
                may_vote || hard_state.vote == state.vote,
                "a replica votes once in a term"
            );
            let vote_changed = state.term != hard_state.term || state.vote != hard_state.vote;
            state.term = hard_state.term;
            state.vote = hard_state.vote;
            self.has_unstored_commit |= hard_state.commit > state.commit;
            state.commit = hard_state.commit;
            // The commit index alone is not worth a write: a restarted group learns it from its
            // leader.
            if vote_changed {
                writes.push(Write::State {
                    group: self.group,
                    state: state.clone(),
                });
                sync = true;
            }
        }
        let entries = self.raw.mut_store().attach_payloads(ready.take_entries());
        if let Some(last) = entries.last() {
            assert!(
                entries[0].index > self.applied,
                "an applied entry is never replaced"
            );
            last_entry = Some(last.index);
            let view = self.raw.mut_store();
            let mut begins_term = false;
            let mut changes_members = false;
            for entry in &entries {
                begins_term |= terms::end_with(&mut view.state.terms, entry.index, entry.term);
                changes_members |= i32::from(entry.kind) != EntryType::EntryNormal as i32;
            }
            self.appends_in_term = if begins_term {
                0
            } else {
                self.appends_in_term + 1
            };
            let repeats_terms = salvage::repeats_terms(self.appends_in_term);
            // A membership change is stored with the commit index: see `members.rs`.
            if begins_term || repeats_terms || changes_members {
                writes.push(Write::State {
                    group: self.group,
                    state: view.state.clone(),
                });
            }
            let stored_last = view.append(&entries);
            let generation = view.state.generation;
            writes.push(Write::Append {
                group: self.group,
                generation,
                entries,
                stored_last,
            });
            sync = true;
        }
        let mut persisted_messages = ready.take_persisted_messages();
        if self.is_sick(self.node) {
            // The disk may hang for days. One waiting answer to a heartbeat says all that the later
            // ones would.
            persisted_messages.retain(|message| !self.repeats_waiting_heartbeat_response(message));
        }
        let committed = ready.take_committed_entries();
        self.raw.advance_append_async(ready);

        let acknowledges =
            |message: &Message| message.get_msg_type() == MessageType::MsgAppendResponse;
        if !writes.is_empty()
            && self.messages_after_write.is_empty()
            && !self.may_have_lost_log()
            && persisted_messages.iter().all(acknowledges)
        {
            for message in persisted_messages {
                let to = message.to;
                let view = self.raw.mut_store();
                let recovery_epoch = view.state.recovery_epoch;
                let message =
                    codec::encode(&message, recovery_epoch, |entry_id| view.payload(entry_id))?;
                out.push(Effect::SendStored { to, message });
            }
        } else if !persisted_messages.is_empty() {
            self.messages_after_write
                .push_back((number, persisted_messages));
        }
        if writes.is_empty() && self.writes_in_flight.is_empty() {
            self.raw.on_persist_ready(number);
        } else {
            let wait = !writes.is_empty();
            self.writes_in_flight.push_back((number, last_entry));
            if wait {
                out.push(Effect::Write {
                    writes,
                    sync,
                    number: Some(number),
                });
            } else if let Some((written, _)) = self.writes_in_flight.iter().rev().nth(1).copied() {
                // This `Ready` has nothing to write, so it counts as persisted once the previous
                // write is.
                self.writes_in_flight.pop_back();
                self.retag(number, written);
            }
        }

        if let Some(last) = committed.last() {
            let applied = last.index;
            assert!(
                applied <= self.raw.raft.raft_log.committed,
                "only committed entries are applied"
            );
            self.apply(committed, out)?;
            self.raw.advance_apply_to(applied);
            self.compact(out);
            let retention = match self.raw.raft.state {
                StateRole::Leader => Retention::Full,
                _ => Retention::Small,
            };
            self.raw.mut_store().evict(applied, retention);
        }
        Ok(())
    }

    fn repeats_waiting_heartbeat_response(&self, message: &Message) -> bool {
        let mut waiting = self
            .messages_after_write
            .iter()
            .flat_map(|(_, messages)| messages);
        message.get_msg_type() == MessageType::MsgHeartbeatResponse
            && waiting.any(|other| other.msg_type == message.msg_type && other.term == message.term)
    }

    /// Makes the messages that wait for write `number` wait for write `written` instead.
    fn retag(&mut self, number: u64, written: u64) {
        if let Some((waiting_for, _)) = self.messages_after_write.back_mut()
            && *waiting_for == number
        {
            *waiting_for = written;
        }
    }

    fn send_after_write(&mut self, out: &mut Vec<Effect<M::Effect>>) -> Result<(), Error> {
        let unwritten = self.writes_in_flight.front().map(|(number, _)| *number);
        while let Some((number, _)) = self.messages_after_write.front() {
            if unwritten.is_some_and(|unwritten| *number >= unwritten) {
                break;
            }
            if let Some((_, messages)) = self.messages_after_write.pop_front() {
                for message in messages {
                    self.send(message, out)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn send(
        &mut self,
        mut message: Message,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        let to = message.to;
        if self.may_have_lost_log() {
            self.limit_response(&mut message);
        }
        if message.get_msg_type() == MessageType::MsgAppend {
            if self.unreachable.contains(&to) {
                return Ok(());
            }
            let held = self
                .raw
                .raft
                .prs()
                .iter()
                .filter_map(|(peer, progress)| self.held_by(*peer, progress));
            message.reject_hint = held.min().unwrap_or(0);
        }
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            let level = |(peer, progress): (&u64, &Progress)| {
                if self.is_readmitting(*peer) {
                    0
                } else {
                    progress.matched
                }
            };
            message.reject_hint = self.raw.raft.prs().iter().map(level).min().unwrap_or(0);
        }
        let snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
        if snapshot {
            // The receiver makes room for this much. Raft uses the field only in responses.
            message.reject_hint = self.snapshot_cost();
        }
        let view = self.raw.mut_store();
        let recovery_epoch = view.state.recovery_epoch;
        let message = codec::encode(&message, recovery_epoch, |entry_id| view.payload(entry_id))?;
        if snapshot {
            // The snapshot replaces the receiver's entries, which may be the last copies.
            self.check_passed_over(u64::MAX)?;
            let state = self.raw.store().state.clone();
            let end = state.snapshot_index + 1;
            let live = self.machine.live().into_iter();
            let live = live
                .take_while(|range| range.start < end)
                .map(|range| range.start..range.end.min(end))
                .collect();
            self.snapshots_in_flight.insert(to, state.snapshot_index);
            out.push(Effect::SendSnapshot {
                to,
                message,
                state: Box::new(state),
                live,
            });
        } else {
            out.push(Effect::Send { to, message });
        }
        Ok(())
    }

    fn apply(
        &mut self,
        committed: Vec<Entry>,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        let leads = self.raw.raft.state == StateRole::Leader;
        if committed
            .last()
            .is_some_and(|last| last.term == self.raw.raft.term)
        {
            self.election_succeeded();
        }
        for entry in committed {
            assert_eq!(
                entry.index,
                self.applied + 1,
                "entries are applied in order"
            );
            // Read first: if that fails, a repair stores the machine as the state after `applied`.
            let data = match codec::placeholder_len(&entry) {
                Some(_) => self.raw.mut_store().payload(EntryId::of(&entry))?,
                None => Bytes::new(),
            };
            self.applied = entry.index;
            self.log_bytes_since_snapshot += data.len() as u64 + ENTRY_OVERHEAD;
            if entry.entry_type != EntryType::EntryNormal as i32 {
                self.apply_change(&entry, out);
                continue;
            }
            let Some(Content {
                version,
                time_ms,
                payload,
                holes,
            }) = Content::of(&data)
            else {
                continue;
            };
            if entry.term == self.raw.raft.term {
                self.uncommitted_bytes =
                    self.uncommitted_bytes.saturating_sub(payload.len() as u64);
            }
            self.last_time_ms = self.last_time_ms.max(time_ms);
            if version == log_loss::INTERNAL_VERSION {
                match payload {
                    repair::LOST => self.machine.apply_lost(entry.index),
                    _ => self.apply_internal(payload, out),
                }
                continue;
            }
            check_version(self.group, entry.index, version, &self.options.versions)?;
            self.version = self.version.max(version);
            let meta = Meta {
                index: entry.index,
                term: entry.term,
                time_ms,
                version,
            };
            // A skipped entry is applied with an empty payload, so it still advances the machine's
            // time and version.
            let payload = if self.options.skipped_entries.contains(&entry.index) {
                &[]
            } else {
                payload
            };
            self.applying = Some(entry.index);
            match holes[..] {
                [] => self.machine.apply(&meta, payload, &mut self.effects),
                _ => self
                    .machine
                    .apply_partial(&meta, payload, &holes, &mut self.effects),
            }
            // After the machine has changed, so that tests show that a crash leaves none of those
            // changes behind.
            super::panic_if_told(self.options.panics_on.as_deref(), payload);
            self.applying = None;
            if leads || self.options.effects_everywhere {
                out.extend(self.effects.drain(..).map(Effect::Machine));
            } else {
                self.effects.clear();
            }
        }
        Ok(())
    }
}
