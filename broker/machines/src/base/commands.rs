//! The commands of sessions that all machines treat alike: starting and cancelling consumers,
//! credit, requests for message counts, and deletion of the queue.
//!
//! `slot` is the session's index in the machine, and `seq` the sequence number of its command.

use std::collections::BTreeMap;

use warren_proto::queue::{self, reply::Kind as ReplyKind, stream_from::At};
use warren_proto::record::{Command, Exit, Stored};

use super::recent_keys::RecentKeys;
use super::sessions::disconnect;
use super::{Base, Effect, Leaving, Malformed, Rules, TakeBack, Verdict};

/// Applies a session's command that works the same in all kinds of machine, such as starting a
/// consumer or deleting the queue.
///
/// # Errors
///
/// If a session must not send this command.
pub(crate) fn apply_shared_command(
    machine: &mut impl Rules,
    slot: u32,
    seq: u64,
    command: Command<'_>,
    out: &mut Vec<Effect>,
) -> Result<Verdict, Malformed> {
    let base = machine.base_mut();
    match command {
        Command::Written(report) => {
            if let Some(consumer) = base.consumer_slot(slot, report.consumer) {
                base.consumers.record_written(consumer, report.written);
            }
        }
        Command::Grant(grant) => {
            if let Some(consumer) = base.consumer_slot(slot, grant.consumer) {
                base.consumers.grant(consumer, &grant);
            }
        }
        Command::RepliesReceived(received) => {
            let refused = &mut base.sessions[slot].refused;
            refused.retain(|range| range.first + u64::from(range.len) - 1 > received.upto);
        }
        Command::Attach(request) => {
            let reply = attach_consumer(machine, slot, request, out);
            machine.base().reply(slot, seq, reply, out);
        }
        Command::Cancel(request) => {
            let queue_ended = base.ended || base.is_auto_deleted_with(slot, request.consumer);
            let reply = ReplyKind::Cancelled(queue::Cancelled { queue_ended });
            base.reply(slot, seq, reply, out);
            cancel_consumer(machine, slot, &request, out);
        }
        Command::Delete(request) => delete(machine, slot, seq, &request, out),
        // A bundle is a batch of messages from the stream protocol. A stream that is not deleted
        // handles it before this point. So a deleted queue refuses it here, and for any other queue
        // it is malformed.
        Command::Append { payload, .. } => {
            if base.ended && Stored::decode(payload).is_ok() {
                return Ok(Verdict::Refused);
            }
            return Err(Malformed);
        }
        command => answer_without_change(machine, slot, seq, &command, out)?,
    }
    Ok(Verdict::Accepted)
}

/// Repeats the reply to a command that a session has resent although it was applied already. Covers
/// the commands that work the same in all kinds of machine.
///
/// # Errors
///
/// If the command cannot be decoded, or a session must not send it.
pub fn repeat_shared_reply(
    machine: &impl Rules,
    slot: u32,
    seq: u64,
    command: &Command<'_>,
    out: &mut Vec<Effect>,
) -> Result<(), Malformed> {
    let base = machine.base();
    match command {
        Command::Publish { payload, .. }
        | Command::Restore { payload, .. }
        | Command::Append { payload, .. } => {
            Stored::decode(payload).map_err(|_| Malformed)?;
        }
        Command::Written(_) | Command::Grant(_) | Command::RepliesReceived(_) => {}
        Command::Attach(attach) => {
            base.reply(slot, seq, repeated_attach_reply(base, slot, attach), out);
        }
        Command::Cancel(_) => {
            let queue_ended = base.ended;
            let reply = ReplyKind::Cancelled(queue::Cancelled { queue_ended });
            base.reply(slot, seq, reply, out);
        }
        Command::Delete(delete) => {
            base.reply(slot, seq, repeated_delete_reply(machine, delete), out);
        }
        command => answer_without_change(machine, slot, seq, command, out)?,
    }
    Ok(())
}

/// Answers a command without changing the machine. A request for counts gets the real counts.
/// Commands about individual messages get the answers of a machine that delivers none: a basic.get
/// finds nothing, a purge removes nothing, and settlements are ignored.
fn answer_without_change(
    machine: &impl Rules,
    slot: u32,
    seq: u64,
    command: &Command<'_>,
    out: &mut Vec<Effect>,
) -> Result<(), Malformed> {
    let base = machine.base();
    let reply = match command {
        // A deleted queue does not answer these: the session learns from the metadata that the
        // queue is gone.
        Command::Get(_) | Command::Purge | Command::Stat if base.ended => return Ok(()),
        Command::Stat => ReplyKind::Stats(counts(machine)),
        Command::Get(_) => ReplyKind::GetEmpty(queue::GetEmpty {}),
        Command::Purge => ReplyKind::Purged(queue::Purged { count: 0 }),
        Command::Room(_) => ReplyKind::Room(queue::Room { is_full: false }),
        Command::Settle { .. }
        | Command::Modify(_)
        | Command::EarlyReceipts(_)
        | Command::Fenced(_) => return Ok(()),
        _ => return Err(Malformed),
    };
    base.reply(slot, seq, reply, out);
    Ok(())
}

/// Rebuilds the reply to a request to start a consumer, when the session resends that request after
/// it was applied.
fn repeated_attach_reply(base: &Base, slot: u32, attach: &queue::Attach) -> ReplyKind {
    if let Some(consumer) = base.consumer_slot(slot, attach.consumer) {
        return attached_reply(&base.consumers.get(consumer).attach);
    }

    // The consumer does not exist: it was refused, or it had started and was then cancelled. If the
    // queue cancelled it because its node was unreachable, its session still waits for this reply.
    let would_start =
        !base.ended && attach.holder.is_none() && base.consumers.admits(attach.exclusive);
    if would_start {
        ReplyKind::Cancelled(queue::Cancelled::default())
    } else {
        let exclusive = !base.ended;
        ReplyKind::AttachRefused(queue::AttachRefused { exclusive })
    }
}

/// Rebuilds the reply to a request to delete the queue, when the session resends that request after
/// it was applied.
fn repeated_delete_reply(machine: &impl Rules, delete: &queue::Delete) -> ReplyKind {
    let base = machine.base();
    if base.ended {
        return ReplyKind::Deleted(queue::Deleted { count: 0 });
    }

    // The queue still exists, so the deletion was refused. Repeat the refusal even if the queue has
    // become empty or unused since; the reason is then taken from `if_empty` and `if_unused`.
    let has_messages = machine.contents().waiting() > 0;
    let not_empty = delete.if_empty && (has_messages || !delete.if_unused);
    let in_use = delete.if_unused && (base.consumers.len() > 0 || !not_empty);
    ReplyKind::DeleteRefused(queue::DeleteRefused { in_use, not_empty })
}

/// Starts a consumer of the session in `slot` if the queue admits it. Returns the reply.
fn attach_consumer(
    machine: &mut impl Rules,
    slot: u32,
    mut attach: queue::Attach,
    out: &mut Vec<Effect>,
) -> ReplyKind {
    let base = machine.base();
    let existing = base.consumer_slot(slot, attach.consumer);
    if let Some(existing) = existing {
        let consumer = base.consumers.get(existing);
        if !consumer.cancelled {
            return attached_reply(&consumer.attach);
        }
    }

    // Consumer number 0 stands for basic.get. A number stays in use while its cancelled consumer
    // has unsettled deliveries.
    if base.ended || attach.consumer == 0 || existing.is_some() {
        return ReplyKind::AttachRefused(queue::AttachRefused { exclusive: false });
    }

    // A shovel, a federation link or a client that resumes its deliveries consumes from one session
    // at a time: the one with the newest lease epoch. An older one is refused here, and the rivals
    // of a newer one are disconnected below.
    let mut rival_epochs = BTreeMap::new();
    let mut is_superseded = false;
    if let Some(holder) = attach.holder {
        rival_epochs = base.consumers.bridge_epochs(holder.bridge);
        rival_epochs.remove(&slot);
        is_superseded = rival_epochs.values().any(|epoch| *epoch > holder.epoch);
    }
    if !base.consumers.admits(attach.exclusive) || is_superseded {
        return ReplyKind::AttachRefused(queue::AttachRefused { exclusive: true });
    }

    // These fields are the queue's state, so a session cannot set them.
    attach.more_waits_sent = false;
    attach.is_suspended = false;
    machine.prepare_consumer(slot, &mut attach);

    let base = machine.base_mut();
    let number = attach.consumer;
    let reply = attached_reply(&attach);
    let consumer = base.consumers.attach(slot, attach);
    let replaced = base.sessions[slot].consumers.insert(number, consumer);
    assert!(replaced.is_none(), "a consumer number is in use only once");

    if !rival_epochs.is_empty() {
        disconnect(machine, rival_epochs.into_keys().collect(), out);
    }
    reply
}

/// The reply that confirms the start of a consumer. For a stream, it includes the offset at which
/// the consumer begins.
fn attached_reply(attach: &queue::Attach) -> ReplyKind {
    let offset = match attach.from.and_then(|from| from.at) {
        Some(At::Offset(offset)) => Some(offset),
        _ => None,
    };
    ReplyKind::Attached(queue::Attached { offset })
}

impl Base {
    /// Whether the queue is auto-deleted if its present consumers end. The consumer of a shovel or
    /// a federation link does not count, because it ends whenever the shovel or link moves to
    /// another node.
    pub(crate) fn may_auto_delete(&self) -> bool {
        self.config.auto_delete && self.consumers.has_client()
    }

    /// Whether the session's consumer with this number is the last one of an auto-delete queue.
    fn is_auto_deleted_with(&self, slot: u32, number: u32) -> bool {
        let consumer = self.consumer_slot(slot, number);
        self.may_auto_delete()
            && self.consumers.len() == 1
            && consumer.is_some_and(|consumer| self.consumers.get(consumer).is_counted())
    }
}

/// Cancels a consumer at the request of its session, if the consumer exists.
fn cancel_consumer(
    machine: &mut impl Rules,
    slot: u32,
    request: &queue::Cancel,
    out: &mut Vec<Effect>,
) {
    let Some(consumer) = machine.base().consumer_slot(slot, request.consumer) else {
        return;
    };
    let take_back = if request.requeue {
        TakeBack::FromConsumer(consumer)
    } else {
        TakeBack::Nothing
    };
    let may_auto_delete = machine.base().may_auto_delete();
    machine.cancel_consumers(&[consumer], take_back);

    // A consumer that still has unsettled deliveries keeps its number.
    let base = machine.base_mut();
    if !base.consumers.contains(consumer) {
        base.sessions[slot].consumers.remove(&request.consumer);
    }
    if may_auto_delete {
        end_queue_if_unused(machine, out);
    }
}

/// Deletes an auto-delete queue if it has no consumers left. Call this after cancelling consumers,
/// if [`Base::may_auto_delete`] was true before.
pub(crate) fn end_queue_if_unused(machine: &mut impl Rules, out: &mut Vec<Effect>) {
    let base = machine.base();
    // During a salvage (see `loss.rs`) the machine does not know all consumers, and it cancels the
    // known ones although their clients have not asked for that.
    if base.consumers.len() == 0 && base.salvage_since.is_none() {
        end_queue(machine, out);
    }
}

/// The numbers of ready messages and of consumers, as a passive declaration reports them.
pub(crate) fn counts(machine: &(impl Rules + ?Sized)) -> queue::Stats {
    queue::Stats {
        ready: machine.contents().ready,
        consumers: machine.base().consumers.len() as u64,
    }
}

/// Deletes the queue at a session's request, unless `if_unused` or `if_empty` forbids that.
fn delete(
    machine: &mut impl Rules,
    slot: u32,
    seq: u64,
    request: &queue::Delete,
    out: &mut Vec<Effect>,
) {
    let base = machine.base();
    let count = machine.contents().waiting();
    let in_use = request.if_unused && base.consumers.len() > 0;
    let not_empty = request.if_empty && count > 0;
    if in_use || not_empty {
        let reply = ReplyKind::DeleteRefused(queue::DeleteRefused { in_use, not_empty });
        base.reply(slot, seq, reply, out);
        return;
    }

    base.reply(slot, seq, ReplyKind::Deleted(queue::Deleted { count }), out);
    machine.base_mut().ended_by = request.user.as_str().into();
    end_queue(machine, out);
}

/// Deletes the queue: removes its consumers and its messages. Dead-lettered messages stay until
/// they are forwarded. The sessions stay with their sequence numbers, so that their commands are
/// still answered.
pub(crate) fn end_queue(machine: &mut impl Rules, out: &mut Vec<Effect>) {
    if machine.base().ended {
        return;
    }
    machine.base_mut().ended = true;

    let count = machine.clear();
    let base = machine.base_mut();
    let kept: Vec<u64> = base.dead_letters.entry_indexes().collect();
    let leaving = Leaving::AllBut { count, kept: &kept };
    base.exits().remove(leaving, Exit::Deleted);

    base.consumers.clear();
    base.recent_keys = RecentKeys::default();
    for slot in base.session_slots.values() {
        base.sessions[*slot].consumers.clear();
    }
    out.push(Effect::QueueEnded);
}
