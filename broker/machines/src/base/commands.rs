//! The commands of sessions that all machines treat alike: starting and cancelling consumers,
//! counts, deletion.

use warren_proto::queue::{self, reply::Kind as ReplyKind, stream_from::At};
use warren_proto::record::{Command, Exit, Outcome, SessionId, Stored};

use super::sessions::disconnect;
use super::{Base, Effect, Holder, Leaving, Rules};

/// Applies a command without a message. Returns false if a session must not send it.
pub(crate) fn apply(
    machine: &mut impl Rules,
    slot: u32,
    seq: u64,
    command: Command<'_>,
    out: &mut Vec<Effect>,
) -> bool {
    let base = machine.base_mut();
    match command {
        Command::Written(report) => {
            if let Some(consumer) = base.sessions[slot].consumers.get(&report.consumer) {
                base.consumers.written(*consumer, report.written);
            }
        }
        Command::Grant(grant) => {
            if let Some(consumer) = base.sessions[slot].consumers.get(&grant.consumer) {
                base.consumers.grant(*consumer, &grant);
            }
        }
        Command::RepliesReceived(received) => {
            base.sessions[slot]
                .refused
                .retain(|range| range.first + u64::from(range.len) - 1 > received.upto);
        }
        // A deleted queue refuses consumers but does not answer basic.get, purge or a request for
        // counts: the session learns from the metadata that the queue is gone.
        Command::Get(_) | Command::Purge | Command::Stat if base.ended => {}
        Command::Attach(request) => {
            let kind = attach(machine, slot, request, out);
            machine.base().reply(slot, seq, kind, out);
        }
        Command::Cancel(request) => {
            let queue_ended = base.ended || base.ends_with(slot, request.consumer);
            base.reply(
                slot,
                seq,
                ReplyKind::Cancelled(queue::Cancelled { queue_ended }),
                out,
            );
            cancel(machine, slot, &request, out);
        }
        Command::Stat => {
            machine.record_use();
            machine
                .base()
                .reply(slot, seq, ReplyKind::Stats(counts(machine)), out);
        }
        Command::Delete(request) => delete(machine, slot, seq, &request, out),
        command => return machine.apply_command(slot, seq, command, out),
    }
    true
}

/// Replies again to a command that was applied before. Returns false if a session must not send
/// this command, or if it cannot be decoded.
pub(crate) fn repeat_reply(
    machine: &impl Rules,
    slot: u32,
    seq: u64,
    command: &Command<'_>,
    out: &mut Vec<Effect>,
) -> bool {
    let base = machine.base();
    match command {
        Command::Publish { payload, .. }
        | Command::Restore { payload, .. }
        | Command::Append { payload, .. } => {
            return Stored::decode(payload).is_ok();
        }
        Command::Call { request, .. } => return machine.answer_call(slot, seq, request, out),
        Command::Written(_) | Command::Grant(_) | Command::RepliesReceived(_) => {}
        Command::Get(_) | Command::Purge | Command::Stat if base.ended => {}
        Command::Attach(attach) => {
            let kind = match base.sessions[slot].consumers.get(&attach.consumer) {
                Some(known) => ReplyKind::Attached(attached(&base.consumers.get(*known).attach)),
                // The consumer does not exist: it was refused, or was cancelled after it had
                // started. Its session still waits if the queue has cancelled it, because its node
                // was unreachable.
                None if !base.ended
                    && attach.holder.is_none()
                    && base.consumers.admits(attach.exclusive) =>
                {
                    ReplyKind::Cancelled(queue::Cancelled::default())
                }
                None => ReplyKind::AttachRefused(queue::AttachRefused {
                    exclusive: !base.ended,
                }),
            };
            base.reply(slot, seq, kind, out);
        }
        Command::Cancel(_) => base.reply(
            slot,
            seq,
            ReplyKind::Cancelled(queue::Cancelled {
                queue_ended: base.ended,
            }),
            out,
        ),
        Command::Stat => base.reply(slot, seq, ReplyKind::Stats(counts(machine)), out),
        Command::Delete(delete) => {
            let kind = if base.ended {
                ReplyKind::Deleted(queue::Deleted { count: 0 })
            } else {
                // The queue still exists, so the deletion was refused. Repeat the refusal even if
                // the queue has become empty or unused since; the reason is then taken from
                // `if_empty` and `if_unused`.
                let not_empty =
                    delete.if_empty && (message_count(machine) > 0 || !delete.if_unused);
                let in_use = delete.if_unused && (base.consumers.len() > 0 || !not_empty);
                ReplyKind::DeleteRefused(queue::DeleteRefused { in_use, not_empty })
            };
            base.reply(slot, seq, kind, out);
        }
        command => return machine.repeat_reply(slot, seq, command, out),
    }
    true
}

fn attach(
    machine: &mut impl Rules,
    slot: u32,
    mut attach: queue::Attach,
    out: &mut Vec<Effect>,
) -> ReplyKind {
    let base = machine.base();
    let known = base.sessions[slot].consumers.get(&attach.consumer);
    if let Some(known) = known
        .map(|known| base.consumers.get(*known))
        .filter(|known| !known.cancelled)
    {
        return ReplyKind::Attached(attached(&known.attach));
    }
    // Consumer number 0 stands for basic.get. A number stays in use while its cancelled consumer
    // has unsettled deliveries.
    if base.ended || attach.consumer == 0 || known.is_some() {
        return ReplyKind::AttachRefused(queue::AttachRefused { exclusive: false });
    }
    let holder = attach.holder.unwrap_or_default();
    let mut rivals = attach
        .holder
        .map(|_| base.consumers.of_bridge(holder.bridge))
        .unwrap_or_default();
    rivals.remove(&slot);
    if !base.consumers.admits(attach.exclusive)
        || rivals.values().any(|epoch| *epoch > holder.epoch)
    {
        return ReplyKind::AttachRefused(queue::AttachRefused { exclusive: true });
    }
    attach.more_waits_sent = false;
    attach.is_suspended = false;
    machine.admit(slot, &mut attach);
    let base = machine.base_mut();
    let number = attach.consumer;
    let reply = attached(&attach);
    let consumer = base.consumers.attach(slot, attach);
    base.sessions[slot].consumers.insert(number, consumer);
    if !rivals.is_empty() {
        disconnect(machine, rivals.into_keys().collect(), out);
    }
    ReplyKind::Attached(reply)
}

impl Base {
    /// Whether the queue goes if its present consumers end. A bridge's consumer ends whenever the
    /// bridge moves.
    fn may_auto_delete(&self) -> bool {
        self.config.auto_delete && self.consumers.has_client()
    }

    /// Whether this is the last consumer of an auto-delete queue.
    fn ends_with(&self, slot: u32, consumer: u32) -> bool {
        let known = self.sessions[slot].consumers.get(&consumer);
        self.may_auto_delete()
            && self.consumers.len() == 1
            && known.is_some_and(|at| self.consumers.get(*at).is_counted())
    }
}

fn cancel(machine: &mut impl Rules, slot: u32, cancel: &queue::Cancel, out: &mut Vec<Effect>) {
    let Some(&consumer) = machine.base().sessions[slot]
        .consumers
        .get(&cancel.consumer)
    else {
        return;
    };
    cancel_consumers(machine, &[consumer], out, |machine, is_removed| {
        if is_removed {
            machine.base_mut().sessions[slot]
                .consumers
                .remove(&cancel.consumer);
        } else if cancel.requeue {
            machine.release(Holder::Consumer(consumer), Outcome::Release);
        }
    });
}

/// Cancels the consumers in these slots, calls `settle`, and deletes an auto-delete queue that has
/// lost its last consumer. `settle` is told whether all of them were removed, because they had no
/// unsettled deliveries.
pub(crate) fn cancel_consumers<M: Rules>(
    machine: &mut M,
    slots: &[u32],
    out: &mut Vec<Effect>,
    settle: impl FnOnce(&mut M, bool),
) {
    machine.dismiss(slots);
    let base = machine.base_mut();
    let attached = base.consumers.len();
    let may_end = base.may_auto_delete();
    let are_removed = base.consumers.cancel(slots);
    settle(machine, are_removed);
    let left = machine.base().consumers.len();
    if left < attached {
        machine.record_use();
        // A salvage does not know all consumers, and ends the others against their will.
        if may_end && left == 0 && machine.base().salvage_since.is_none() {
            end(machine, out);
        }
    }
}

/// The number of messages that are lost when the queue is deleted, excluding those already sent to
/// clients.
fn message_count(machine: &impl Rules) -> u64 {
    let contents = machine.contents();
    contents.ready + contents.delayed
}

pub(crate) fn counts(machine: &(impl Rules + ?Sized)) -> queue::Stats {
    queue::Stats {
        ready: machine.contents().ready,
        consumers: machine.base().consumers.len() as u64,
    }
}

fn delete(
    machine: &mut impl Rules,
    slot: u32,
    seq: u64,
    delete: &queue::Delete,
    out: &mut Vec<Effect>,
) {
    machine.catch_up();
    let base = machine.base();
    let count = message_count(machine);
    let in_use = delete.if_unused && base.consumers.len() > 0;
    let not_empty = delete.if_empty && count > 0;
    if in_use || not_empty {
        return base.reply(
            slot,
            seq,
            ReplyKind::DeleteRefused(queue::DeleteRefused { in_use, not_empty }),
            out,
        );
    }
    base.reply(slot, seq, ReplyKind::Deleted(queue::Deleted { count }), out);
    machine.base_mut().ended_by = delete.user.as_str().into();
    end(machine, out);
}

/// Deletes the queue: removes its consumers, and all messages but the dead letters. The sessions
/// stay with their sequence numbers, so that their commands are still answered.
pub(crate) fn end(machine: &mut impl Rules, out: &mut Vec<Effect>) {
    if std::mem::replace(&mut machine.base_mut().ended, true) {
        return;
    }
    let count = machine.clear();
    let base = machine.base_mut();
    let kept = &Vec::from_iter(base.dead_letters(0).map(|(_, letter)| letter.log_ref.index));
    base.exits()
        .remove(Leaving::AllBut { count, kept }, Exit::Deleted);
    base.consumers.clear();
    base.recent_keys = Default::default();
    for slot in base.session_slots.values() {
        base.sessions[*slot].consumers.clear();
    }
    out.push(Effect::QueueEnded);
}

pub(crate) fn more_waits_effect(session: SessionId, consumer: u32) -> Effect {
    let kind = Some(ReplyKind::MoreWaits(queue::MoreWaits { consumer }));
    Effect::Reply {
        session,
        seq: 0,
        reply: queue::Reply { kind },
    }
}

/// The reply to the command that started this consumer.
fn attached(attach: &queue::Attach) -> queue::Attached {
    let offset = match attach.from.and_then(|from| from.at) {
        Some(At::Offset(offset)) => Some(offset),
        _ => None,
    };
    queue::Attached { offset }
}
