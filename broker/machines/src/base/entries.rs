//! Applies the batches of a log entry: each command of a session once and in order, and the
//! leader's own *system* commands.
//!
//! A *batch* is a run of consecutively numbered commands of one session. A *salvage* is the replay
//! of the log after a lost entry: see `loss.rs`.

use std::ops::Range;

use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::{self, Batch, Command, NumberRange, SessionId};

use super::sessions::{self, session_lost_notice};
use super::{
    ArrivingMessage, Base, CommandVerdict, Effect, MachineRules, MalformedCommand, MessageMachine,
    REFUSAL_WINDOW_COMMANDS, Session, SessionSlot, backup, commands, configure, deduplication,
    loss,
};

/// Finishes the log entry at `index` after its commands are applied.
///
/// # Panics
///
/// If the machine's message counts do not add up. That stops the replica before the entry's effects
/// are carried out and before any freed entry is deleted.
pub(crate) fn finish_and_check_entry(
    machine: &mut impl MessageMachine,
    index: u64,
    payload: &[u8],
) {
    machine.base_mut().live_entries.finish_entry();
    machine.finish_entry(index, payload);
    if !machine.base().backup_snapshots.is_empty()
        || !machine.base().pending_backup_changes.is_empty()
    {
        backup::apply_pending_backup_changes(machine, index);
    }

    let balance = machine.message_balance();
    assert!(
        balance.adds_up(),
        "an entry neither loses nor duplicates a message: {balance:?}"
    );
}

/// Applies command batches of the log entry at `index`, for which `open_entry` must have been
/// called. Counts the malformed batches.
pub(crate) fn apply_batches<'a>(
    machine: &mut impl MessageMachine,
    index: u64,
    batches: impl Iterator<Item = record::Result<Batch<'a>>>,
    out: &mut Vec<Effect>,
) {
    for batch in batches {
        let result = match batch {
            Ok(batch) if batch.session == SessionId::SYSTEM => {
                apply_system_batch(machine, index, &batch, out)
            }
            Ok(batch) => apply_session_batch(machine, index, &batch, out),
            Err(_) => Err(MalformedCommand),
        };
        if result.is_err() {
            machine.base_mut().totals.malformed_batches += 1;
        }
    }
}

/// Applies the new commands of a session's batch, replies again to those that were applied before,
/// and confirms them all.
///
/// # Errors
///
/// If any part of the batch is malformed. The commands before that part are applied.
fn apply_session_batch(
    machine: &mut impl MessageMachine,
    index: u64,
    batch: &Batch<'_>,
    out: &mut Vec<Effect>,
) -> Result<(), MalformedCommand> {
    // Sequence numbers start at 1.
    if batch.first_seq == 0 {
        return Err(MalformedCommand);
    }
    let count = u64::from(batch.command_count);
    let end_seq = batch.first_seq.checked_add(count).ok_or(MalformedCommand)?;

    let base = machine.base_mut();
    let Some(slot) = base.admit_batch(batch, out) else {
        return Ok(());
    };
    let last_seq = base.sessions[slot].last_applied_seq;
    let is_salvage = base.salvage_start_index.is_some();

    let mut commands = batch.commands();
    let mut result = Ok(());
    for seq in batch.first_seq..end_seq {
        result = match commands.next() {
            Some(Ok(command)) if is_salvage && !loss::is_applied_during_salvage(&command) => Ok(()),
            // A salvage accepts gaps in the sequence numbers, so it cannot tell a repeated publish
            // from one that fills a gap. It applies both.
            Some(Ok(command)) if seq > last_seq || is_salvage => {
                apply_new_command(machine, index, batch, slot, seq, command, out)
            }
            Some(Ok(command)) => machine.repeat_reply(slot, seq, &command, out),
            Some(Err(_)) | None => Err(MalformedCommand),
        };
        if result.is_err() {
            machine.base_mut().refuse_commands(slot, seq..end_seq, out);
            break;
        }
    }
    // Commands beyond the batch's declared count have no sequence number, so they are ignored.
    if result.is_ok() && commands.next().is_some() {
        result = Err(MalformedCommand);
    }

    // Malformed commands count as applied too; otherwise the session would send them again forever.
    let base = machine.base_mut();
    let last_applied_seq = last_seq.max(end_seq - 1);
    base.sessions[slot].last_applied_seq = last_applied_seq;

    // No answer is sent during a salvage, because `Applied` would also confirm the publishes that
    // were in a lost entry.
    if !is_salvage {
        base.repeat_refusals(slot, out);
        machine.repeat_session_notices(slot, out);
        let session = batch.session;
        out.push(Effect::Applied {
            session,
            last_applied_seq,
        });
    }
    result
}

impl Base {
    /// Returns the slot of the batch's session, and adds the session if it is new. Returns `None`
    /// if the batch must be ignored, because its session has ended or earlier commands are missing.
    fn admit_batch(&mut self, batch: &Batch<'_>, out: &mut Vec<Effect>) -> Option<SessionSlot> {
        let session = batch.session;
        if self.ended_sessions.contains(&session) {
            return None;
        }
        let known_slot = self.session_slots.get(&session).copied();
        if known_slot.is_none() && self.was_ended_by_node_down(session) {
            out.push(session_lost_notice(session));
            return None;
        }

        let last_seq = known_slot.map_or(0, |slot| self.sessions[slot].last_applied_seq);
        let has_gap = batch.first_seq - 1 > last_seq;
        if has_gap && self.salvage_start_index.is_none() {
            if let Some(slot) = known_slot {
                self.repeat_refusals(slot, out);
            }
            let expected_seq = last_seq + 1;
            out.push(Effect::SequenceGap {
                session,
                expected_seq,
            });
            return None;
        }

        if known_slot.is_some() {
            return known_slot;
        }
        let slot = self.sessions.insert(Session {
            id: session,
            ..Session::default()
        });
        self.session_slots.insert(session, slot);
        Some(slot)
    }

    /// Refuses a malformed command and the rest of its batch, given by their sequence numbers.
    fn refuse_commands(&mut self, slot: SessionSlot, seqs: Range<u64>, out: &mut Vec<Effect>) {
        let first = seqs.start;
        let len = u32::try_from(seqs.end - first).expect("a batch counts its commands in 32 bits");
        out.push(Effect::Refused {
            session: self.sessions[slot].id,
            range: NumberRange { first, len },
        });
        if self.salvage_start_index.is_some() {
            return;
        }

        // Record only the refusals that are new, and that are recent enough to be kept.
        let first_new = first.max(self.sessions[slot].last_applied_seq + 1);
        let first_remembered = first_new.max(seqs.end.saturating_sub(REFUSAL_WINDOW_COMMANDS));
        for seq in first_remembered..seqs.end {
            self.record_refusal(slot, seq);
        }
    }

    /// Repeats to a session the refusals of publishes that it may not have received. Must precede
    /// [`Effect::Applied`] and [`Effect::SequenceGap`], which would otherwise confirm the refused
    /// publishes.
    ///
    /// A deleted queue also sends a `Deleted` reply, so that the session treats the publishes as
    /// lost rather than refused: they must not be nacked if another queue has accepted them.
    #[inline]
    fn repeat_refusals(&self, slot: SessionSlot, out: &mut Vec<Effect>) {
        let session = &self.sessions[slot];
        if self.is_deleted && !session.refused_seqs.is_empty() {
            self.push_notice(slot, ReplyKind::Deleted(queue::Deleted::default()), out);
        }
        for &range in &session.refused_seqs {
            let session = session.id;
            out.push(Effect::Refused { session, range });
        }
    }
}

/// Applies a session's command that was not applied before.
///
/// # Errors
///
/// If the command cannot be decoded, or a session must not send it. Nothing has changed then.
fn apply_new_command(
    machine: &mut impl MessageMachine,
    index: u64,
    batch: &Batch<'_>,
    slot: SessionSlot,
    seq: u64,
    command: Command<'_>,
    out: &mut Vec<Effect>,
) -> Result<(), MalformedCommand> {
    let is_deleted = machine.base().is_deleted;
    let verdict = match command {
        Command::Publish { offset, payload } => {
            let message = ArrivingMessage::decode(index, offset, payload, batch.speculation)?;
            if is_deleted {
                CommandVerdict::Refused
            } else {
                deduplication::publish_unless_duplicate(machine, slot, &message, out)
            }
        }
        Command::Restore {
            offset,
            payload,
            state,
        } => {
            let message = ArrivingMessage::decode(index, offset, payload, batch.speculation)?;
            if is_deleted {
                CommandVerdict::Refused
            } else {
                backup::restore_message(machine, &message, &state)
            }
        }
        Command::Call {
            offset,
            payload,
            request,
        } => {
            // A call need not have a message.
            let message = ArrivingMessage::decode(index, offset, payload, batch.speculation).ok();
            if message.is_none() && !payload.is_empty() {
                return Err(MalformedCommand);
            }
            if is_deleted {
                CommandVerdict::Refused
            } else {
                machine.apply_call(Some(slot), seq, request, message.as_ref(), out)?
            }
        }
        command => machine.apply_command(slot, seq, command, out)?,
    };

    if verdict == CommandVerdict::Refused {
        machine.base_mut().record_refusal(slot, seq);
    }
    machine.after_command(out);
    Ok(())
}

/// Applies a batch of the leader's own (*system*) commands, up to the first malformed one. They
/// have no sequence numbers, because applying them twice does no harm.
fn apply_system_batch(
    machine: &mut impl MessageMachine,
    index: u64,
    batch: &Batch<'_>,
    out: &mut Vec<Effect>,
) -> Result<(), MalformedCommand> {
    let mut commands = batch.commands();
    for _ in 0..batch.command_count {
        match commands.next() {
            Some(Ok(Command::Call {
                offset,
                payload,
                request,
            })) => {
                let message =
                    ArrivingMessage::decode(index, offset, payload, batch.speculation).ok();
                machine.apply_call(None, 0, request, message.as_ref(), out)?;
            }
            Some(Ok(Command::KnownDamage(known))) => {
                machine
                    .base_mut()
                    .restart_salvage_unless_damage_is(known, index);
            }
            Some(Ok(Command::RemoveDeadLetters(..))) if machine.base().must_ignore_numbers() => {}
            Some(Ok(command)) => machine.apply_system_command(command, out)?,
            Some(Err(_)) | None => return Err(MalformedCommand),
        }
        machine.after_command(out);
    }
    Ok(())
}

/// Applies one of the leader's own (*system*) commands that works the same in all kinds of machine,
/// such as ending a session or changing the settings.
///
/// # Errors
///
/// If `command` is not such a command.
pub fn apply_shared_system_command(
    machine: &mut impl MachineRules,
    command: Command<'_>,
    out: &mut Vec<Effect>,
) -> Result<(), MalformedCommand> {
    match command {
        Command::SessionDown(session, end) if session != SessionId::SYSTEM => {
            sessions::end_session(machine, session, end, out);
        }
        Command::NodeDown { node, incarnation } => {
            sessions::end_node_sessions(machine, node, incarnation, out);
        }
        Command::NodeUnreachable { node, incarnation } => {
            let slots = machine.base().node_session_slots(node, incarnation);
            sessions::revoke_consumers_and_requeue(machine, slots, out);
        }
        // A tick only advances the time, and `open_entry` has already handled what was due.
        Command::Tick => {}
        Command::ClockLag(recorded) => {
            let base = machine.base_mut();
            base.clock_lag.record_lag(recorded, base.now_ms);
        }
        Command::RemoveDeadLetters(exit, ref ranges) => {
            machine.base_mut().remove_dead_letters(exit, ranges);
        }
        Command::Delete(_) => {
            commands::delete_queue(machine, out);
        }
        Command::EntriesLost(entries) => {
            loss::remove_messages_of_lost_entries(machine, &entries, out)
        }
        Command::PartsLost(index, holes) => {
            loss::remove_messages_in_holes(machine, index, &holes, out)
        }
        Command::ChangeBackup(change) => machine.base_mut().pending_backup_changes.push(change),
        Command::Configure(configure) => configure::apply_configure(machine, &configure),
        _ => return Err(MalformedCommand),
    }
    Ok(())
}
