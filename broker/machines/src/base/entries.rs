//! Applies the batches of an entry: each command of a session once and in order, and the system's
//! commands.

use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::{self, Batch, Command, NumberRange, SessionId, Stored};

use super::sessions::{self, forgotten};
use super::{
    Arrival, Base, Effect, LogRef, MessageMachine, REFUSED_WINDOW, Session, backup, commands,
    configure, loss, recent_keys,
};

/// Does what follows an entry's commands. A failed check stops the replica before the entry's
/// effects are performed and before any freed entry is deleted.
pub(crate) fn close(machine: &mut impl MessageMachine, index: u64, payload: &[u8]) {
    machine.base_mut().live_entries.close();
    machine.close_entry(index, payload);
    if !machine.base().backups.is_empty() || !machine.base().backup_changes.is_empty() {
        backup::change_backups(machine, index);
    }
    let balance = machine.balance();
    assert!(
        balance.adds_up(),
        "an entry neither loses nor duplicates a message: {balance:?}"
    );
}

pub(crate) fn apply_batches<'a>(
    machine: &mut impl MessageMachine,
    index: u64,
    batches: impl Iterator<Item = record::Result<Batch<'a>>>,
    out: &mut Vec<Effect>,
) {
    for batch in batches {
        match batch {
            Ok(batch) if batch.session == SessionId::SYSTEM => {
                apply_system_batch(machine, index, &batch, out)
            }
            Ok(batch) => apply_session_batch(machine, index, &batch, out),
            Err(_) => machine.base_mut().totals.malformed += 1,
        }
    }
}

fn apply_session_batch(
    machine: &mut impl MessageMachine,
    index: u64,
    batch: &Batch<'_>,
    out: &mut Vec<Effect>,
) {
    let base = machine.base_mut();
    let session = batch.session;
    let count = u64::from(batch.count);
    // `end` is the sequence number after the last command of the batch.
    let Some(end) = batch
        .first_seq
        .checked_add(count)
        .filter(|_| batch.first_seq > 0)
    else {
        base.totals.malformed += 1;
        return;
    };
    let Some(slot) = base.admit_batch(batch, out) else {
        return;
    };
    let last_seq = base.sessions[slot].last_seq;
    let is_salvage = base.salvage_since.is_some();
    let mut commands = batch.commands();
    let mut is_valid = true;
    for seq in batch.first_seq..end {
        let done = match commands.next() {
            Some(Ok(command)) if is_salvage && !loss::is_salvaged(&command) => true,
            // A salvage accepts gaps, so it cannot tell a repeated publish from one that fills a
            // gap.
            Some(Ok(command)) if seq > last_seq || is_salvage => {
                apply_command(machine, index, batch, (slot, seq), command, out)
            }
            Some(Ok(command)) => commands::repeat_reply(machine, slot, seq, &command, out),
            Some(Err(_)) | None => false,
        };
        if !done {
            // The remaining commands count as applied; otherwise the session would send them again
            // forever.
            is_valid = false;
            let len = u32::try_from(end - seq).expect("a batch counts its commands in 32 bits");
            out.push(Effect::Refused {
                session,
                range: NumberRange { first: seq, len },
            });
            if !is_salvage {
                let first = seq
                    .max(last_seq + 1)
                    .max(end.saturating_sub(REFUSED_WINDOW));
                (first..end).for_each(|seq| machine.base_mut().record_refused(slot, seq));
            }
            break;
        }
    }
    let base = machine.base_mut();
    // Commands beyond the batch's declared count have no sequence number, so they are ignored as
    // well.
    if !is_valid || commands.next().is_some() {
        base.totals.malformed += 1;
    }
    let upto = last_seq.max(end - 1);
    base.sessions[slot].last_seq = upto;
    // An answer during a salvage would also confirm the publishes in a gap.
    if !is_salvage {
        base.report_refused(slot, out);
        machine.remind(slot, out);
        out.push(Effect::Applied { session, upto });
    }
}

impl Base {
    /// The slot of the batch's session. `None` if that has ended, or if earlier commands are
    /// missing.
    fn admit_batch(&mut self, batch: &Batch<'_>, out: &mut Vec<Effect>) -> Option<u32> {
        let session = batch.session;
        if self.ended_sessions.contains(&session) {
            return None;
        }
        let known = self.session_slots.get(&session).copied();
        if known.is_none() && self.has_ended_with_node(session) {
            out.push(forgotten(session));
            return None;
        }
        let last_seq = known.map_or(0, |slot| self.sessions[slot].last_seq);
        if batch.first_seq - 1 > last_seq && self.salvage_since.is_none() {
            if let Some(slot) = known {
                self.report_refused(slot, out);
            }
            out.push(Effect::Gap {
                session,
                expected: last_seq + 1,
            });
            return None;
        }
        Some(known.unwrap_or_else(|| {
            let slot = self.sessions.insert(Session {
                id: session,
                ..Session::default()
            });
            self.session_slots.insert(session, slot);
            slot
        }))
    }

    /// Repeats the refusals that the session may not have received. Must precede
    /// [`Effect::Applied`] and [`Effect::Gap`], which would otherwise confirm the refused
    /// publishes.
    ///
    /// A deleted queue also sends a `Deleted` reply, so that the session treats the publishes as
    /// lost rather than refused: they must not be nacked if another queue has accepted them.
    #[inline]
    fn report_refused(&self, slot: u32, out: &mut Vec<Effect>) {
        let Session { id, refused, .. } = &self.sessions[slot];
        if self.ended && !refused.is_empty() {
            self.reply(
                slot,
                0,
                ReplyKind::Deleted(queue::Deleted { count: 0 }),
                out,
            );
        }
        out.extend(refused.iter().map(|range| Effect::Refused {
            session: *id,
            range: *range,
        }));
    }
}

/// `None` if the publish payload is malformed.
#[inline]
fn arrival<'a>(
    index: u64,
    batch: &Batch<'_>,
    offset: u32,
    payload: &'a [u8],
) -> Option<Arrival<'a>> {
    let log_ref = LogRef {
        index,
        offset,
        len: u32::try_from(payload.len()).ok()?,
    };
    Some(Arrival {
        log_ref,
        payload,
        stored: Stored::decode(payload).ok()?,
        speculation: batch.speculation,
    })
}

/// Applies a command that was not applied before. Returns false if a session must not send this
/// command, or if it cannot be decoded; then nothing has changed.
fn apply_command(
    machine: &mut impl MessageMachine,
    index: u64,
    batch: &Batch<'_>,
    (slot, seq): (u32, u64),
    command: Command<'_>,
    out: &mut Vec<Effect>,
) -> bool {
    let ended = machine.base().ended;
    let is_accepted = match command {
        Command::Publish { offset, payload } => arrival(index, batch, offset, payload)
            .map(|message| !ended && recent_keys::publish(machine, slot, &message, out)),
        Command::Restore {
            offset,
            payload,
            state,
        } => arrival(index, batch, offset, payload)
            .map(|message| !ended && backup::restore_message(machine, &message, &state)),
        Command::Append {
            offset,
            payload,
            append,
        } => arrival(index, batch, offset, payload)
            .and_then(|bundle| (ended || machine.append(&bundle, &append)).then_some(!ended)),
        Command::Call {
            offset,
            payload,
            request,
        } => match arrival(index, batch, offset, payload) {
            None if !payload.is_empty() => None,
            _ if ended => Some(false),
            message => machine.call((Some(slot), seq), request, message.as_ref(), out),
        },
        command => commands::apply(machine, slot, seq, command, out).then_some(true),
    };
    let Some(is_accepted) = is_accepted else {
        return false;
    };
    if !is_accepted {
        machine.base_mut().record_refused(slot, seq);
    }
    machine.after_command(out);
    true
}

/// Applies a batch of system commands. They have no sequence numbers, because applying them twice
/// does no harm.
fn apply_system_batch(
    machine: &mut impl MessageMachine,
    index: u64,
    batch: &Batch<'_>,
    out: &mut Vec<Effect>,
) {
    let mut commands = batch.commands();
    for _ in 0..batch.count {
        let is_known = match commands.next() {
            Some(Ok(Command::Call {
                offset,
                payload,
                request,
            })) => machine
                .call(
                    (None, 0),
                    request,
                    arrival(index, batch, offset, payload).as_ref(),
                    out,
                )
                .is_some(),
            Some(Ok(command)) => apply_system(machine, command, out),
            Some(Err(_)) | None => false,
        };
        if !is_known {
            machine.base_mut().totals.malformed += 1;
            return;
        }
        machine.after_command(out);
    }
}

fn apply_system(
    machine: &mut impl MessageMachine,
    command: Command<'_>,
    out: &mut Vec<Effect>,
) -> bool {
    match command {
        Command::SessionDown(session) if session != SessionId::SYSTEM => {
            sessions::end_one(machine, session, out)
        }
        Command::NodeDown { node, incarnation } => {
            sessions::end_with_node(machine, node, incarnation, out)
        }
        Command::NodeUnreachable { node, incarnation } => {
            let unreachable = machine.base().sessions_of(node, incarnation);
            sessions::disconnect(machine, unreachable, out);
        }
        // Everything that is due was done before the entry's batches.
        Command::Tick => {}
        Command::ClockLag(recorded) => {
            let base = machine.base_mut();
            base.clock_lag.record(recorded, base.now_ms);
        }
        Command::RemoveDeadLetters(exit, ref ranges) => {
            machine.base_mut().remove_dead_letters(exit, ranges);
            machine.dead_letters_removed(ranges);
        }
        Command::Delete(_) => commands::end(machine, out),
        Command::EntriesLost(entries) => loss::remove_lost(machine, &entries, None, out),
        Command::PartsLost(index, holes) => loss::remove_parts(machine, index, &holes, out),
        Command::ChangeBackup(change) => machine.base_mut().backup_changes.push(change),
        Command::Configure(configure) => configure::apply(machine, &configure),
        command => return machine.apply_system(command, out),
    }
    true
}
