//! The commands of sessions that all machines treat alike: starting and cancelling consumers,
//! credit, requests for message counts, and deletion of the queue.
//!
//! `slot` is the session's index in the machine, and `seq` the sequence number of its command.

use std::collections::BTreeMap;

use warren_proto::queue::{self, reply::Kind as ReplyKind, stream_from::At};
use warren_proto::record::{Command, RemovalReason, StoredMessage};

use super::deduplication::DeduplicationCaches;
use super::sessions::revoke_consumers_and_requeue;
use super::{
    Base, CommandVerdict, Effect, MachineRules, MalformedCommand, MessagesToRemove,
    ReclaimedMessages, SessionSlot,
};

/// Applies a session's command that works the same in all kinds of machine, such as starting a
/// consumer or deleting the queue.
///
/// # Errors
///
/// If a session must not send this command.
pub(crate) fn apply_shared_command(
    machine: &mut impl MachineRules,
    slot: SessionSlot,
    seq: u64,
    command: Command<'_>,
    out: &mut Vec<Effect>,
) -> Result<CommandVerdict, MalformedCommand> {
    let base = machine.base_mut();
    match command {
        Command::Written(report) => {
            if let Some(consumer) = base.consumer_slot(slot, report.consumer) {
                base.consumers.record_written(consumer, report.written);
            }
        }
        Command::Grant(grant) => {
            if let Some(consumer) = base.consumer_slot(slot, grant.consumer) {
                base.consumers.apply_grant(consumer, &grant);
            }
        }
        Command::RepliesReceived(received) => {
            let refused = &mut base.sessions[slot].refused_seqs;
            refused.retain(|range| range.first + u64::from(range.len) - 1 > received.upto);
        }
        Command::Attach(request) => {
            let reply = start_consumer(machine, slot, request, out);
            machine.base().push_reply(slot, seq, reply, out);
        }
        Command::Cancel(request) => {
            let queue_ended =
                base.is_deleted || base.cancel_triggers_auto_delete(slot, request.consumer);
            let reply = ReplyKind::Cancelled(queue::Cancelled { queue_ended });
            base.push_reply(slot, seq, reply, out);
            cancel_consumer(machine, slot, &request, out);
        }
        Command::Delete(request) => apply_delete_request(machine, slot, seq, &request, out),
        // A bundle is a batch of messages from the stream protocol. A stream that is not deleted
        // handles it before this point. So a deleted queue refuses it here, and for any other queue
        // it is malformed.
        Command::Append { payload, .. } => {
            if base.is_deleted && StoredMessage::decode(payload).is_ok() {
                return Ok(CommandVerdict::Refused);
            }
            return Err(MalformedCommand);
        }
        command => answer_without_change(machine, slot, seq, &command, out)?,
    }
    Ok(CommandVerdict::Accepted)
}

/// Repeats the reply to a command that a session has resent although it was applied already. Covers
/// the commands that work the same in all kinds of machine.
///
/// # Errors
///
/// If the command cannot be decoded, or a session must not send it.
pub fn repeat_shared_reply(
    machine: &impl MachineRules,
    slot: SessionSlot,
    seq: u64,
    command: &Command<'_>,
    out: &mut Vec<Effect>,
) -> Result<(), MalformedCommand> {
    let base = machine.base();
    match command {
        Command::Publish { payload, .. }
        | Command::Restore { payload, .. }
        | Command::Append { payload, .. } => {
            StoredMessage::decode(payload).map_err(|_| MalformedCommand)?;
        }
        Command::Written(_) | Command::Grant(_) | Command::RepliesReceived(_) => {}
        Command::Attach(attach) => {
            base.push_reply(slot, seq, repeated_attach_reply(base, slot, attach), out);
        }
        Command::Cancel(_) => {
            let queue_ended = base.is_deleted;
            let reply = ReplyKind::Cancelled(queue::Cancelled { queue_ended });
            base.push_reply(slot, seq, reply, out);
        }
        Command::Delete(delete) => {
            base.push_reply(slot, seq, repeated_delete_reply(machine, delete), out);
        }
        Command::Purge if !base.is_deleted => {
            let reply = ReplyKind::Purged(queue::Purged { count: None });
            base.push_reply(slot, seq, reply, out);
        }
        command => answer_without_change(machine, slot, seq, command, out)?,
    }
    Ok(())
}

/// Answers a command without changing the machine. A request for counts gets the real counts.
/// Commands about individual messages get the answers of a machine that delivers none: a basic.get
/// finds nothing, a purge removes nothing, and settlements are ignored.
fn answer_without_change(
    machine: &impl MachineRules,
    slot: SessionSlot,
    seq: u64,
    command: &Command<'_>,
    out: &mut Vec<Effect>,
) -> Result<(), MalformedCommand> {
    let base = machine.base();
    let reply = match command {
        // A deleted queue does not answer these: the session learns from the metadata that the
        // queue is gone.
        Command::Get(_) | Command::Purge | Command::Stat if base.is_deleted => return Ok(()),
        Command::Stat => ReplyKind::Stats(ready_and_consumer_counts(machine)),
        Command::Get(_) => ReplyKind::GetEmpty(queue::GetEmpty {}),
        Command::Purge => ReplyKind::Purged(queue::Purged { count: Some(0) }),
        Command::Room(_) => ReplyKind::Room(queue::Room { is_full: false }),
        Command::Settle { .. }
        | Command::Modify(_)
        | Command::EarlyReceipts(_)
        | Command::Fenced(_) => return Ok(()),
        _ => return Err(MalformedCommand),
    };
    base.push_reply(slot, seq, reply, out);
    Ok(())
}

/// Rebuilds the reply to a request to start a consumer, when the session resends that request after
/// it was applied.
fn repeated_attach_reply(base: &Base, slot: SessionSlot, attach: &queue::Attach) -> ReplyKind {
    if let Some(consumer) = base.consumer_slot(slot, attach.consumer) {
        return attached_reply(&base.consumers.get(consumer).attach);
    }

    // The consumer does not exist: it was refused, or it had started and was then cancelled. If the
    // queue cancelled it because its node was unreachable, its session still waits for this reply.
    let would_start = !base.is_deleted
        && attach.holder.is_none()
        && base.consumers.admits_new_consumer(attach.exclusive);
    if would_start {
        ReplyKind::Cancelled(queue::Cancelled::default())
    } else {
        let exclusive = !base.is_deleted;
        ReplyKind::AttachRefused(queue::AttachRefused { exclusive })
    }
}

/// Rebuilds the reply to a request to delete the queue, when the session resends that request after
/// it was applied.
fn repeated_delete_reply(machine: &impl MachineRules, delete: &queue::Delete) -> ReplyKind {
    let base = machine.base();
    if base.is_deleted {
        return ReplyKind::Deleted(queue::Deleted {
            count: 0,
            removed: None,
        });
    }

    // The queue still exists, so the deletion was refused. Repeat the refusal even if the queue has
    // become empty or unused since; the reason is then taken from `if_empty` and `if_unused`.
    let not_empty = delete.if_empty && (has_messages(machine) || !delete.if_unused);
    let in_use = delete.if_unused && (base.consumers.visible_count() > 0 || !not_empty);
    ReplyKind::DeleteRefused(queue::DeleteRefused { in_use, not_empty })
}

/// Starts a consumer of the session in `slot` if the queue admits it. Returns the reply.
fn start_consumer(
    machine: &mut impl MachineRules,
    slot: SessionSlot,
    mut attach: queue::Attach,
    out: &mut Vec<Effect>,
) -> ReplyKind {
    let base = machine.base();
    let existing = base.consumer_slot(slot, attach.consumer);
    if let Some(existing) = existing {
        let consumer = base.consumers.get(existing);
        if !consumer.is_cancelled {
            return attached_reply(&consumer.attach);
        }
    }

    // Consumer number 0 stands for basic.get. A number stays in use while its cancelled consumer
    // has unsettled deliveries.
    if base.is_deleted || attach.consumer == 0 || existing.is_some() {
        return ReplyKind::AttachRefused(queue::AttachRefused { exclusive: false });
    }

    // A shovel, a federation link or a client that resumes its deliveries may consume through only
    // one session at a time: the session with the newest lease epoch. If another session has a
    // newer epoch, this consumer is refused. Otherwise the other sessions lose their consumers
    // below.
    let mut rival_epochs = BTreeMap::new();
    let mut is_superseded = false;
    if let Some(holder) = attach.holder {
        rival_epochs = base.consumers.lease_epochs_by_session(holder.bridge);
        rival_epochs.remove(&slot);
        is_superseded = rival_epochs.values().any(|epoch| *epoch > holder.epoch);
    }
    if !base.consumers.admits_new_consumer(attach.exclusive) || is_superseded {
        return ReplyKind::AttachRefused(queue::AttachRefused { exclusive: true });
    }

    // These fields are the queue's state, so a session cannot set them.
    attach.more_waits_sent = false;
    attach.is_suspended = false;
    attach.is_paused_by_probation = false;
    machine.prepare_consumer(slot, &mut attach);

    let base = machine.base_mut();
    let number = attach.consumer;
    let reply = attached_reply(&attach);
    let consumer = base.consumers.attach(slot, attach);
    let replaced = base.sessions[slot].consumer_slots.insert(number, consumer);
    assert!(replaced.is_none(), "a consumer number is in use only once");

    if !rival_epochs.is_empty() {
        revoke_consumers_and_requeue(machine, rival_epochs.into_keys().collect(), out);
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
    /// Whether the queue will be auto-deleted when its present consumers end: it is an auto-delete
    /// queue, and has a consumer of an ordinary client. The consumer of a shovel or a federation
    /// link does not count, because it ends whenever the shovel or link moves to another node.
    pub(crate) fn is_auto_delete_armed(&self) -> bool {
        self.config.auto_delete && self.consumers.has_client_consumer()
    }

    /// Whether cancelling the session's consumer with this number deletes the queue, because it is
    /// the last consumer of an auto-delete queue.
    fn cancel_triggers_auto_delete(&self, slot: SessionSlot, number: u32) -> bool {
        let consumer = self.consumer_slot(slot, number);
        self.is_auto_delete_armed()
            && self.consumers.visible_count() == 1
            && consumer.is_some_and(|consumer| self.consumers.get(consumer).is_visible())
    }
}

/// Cancels a consumer at the request of its session, if the consumer exists.
fn cancel_consumer(
    machine: &mut impl MachineRules,
    slot: SessionSlot,
    request: &queue::Cancel,
    out: &mut Vec<Effect>,
) {
    let Some(consumer) = machine.base().consumer_slot(slot, request.consumer) else {
        return;
    };
    let take_back = if request.requeue {
        ReclaimedMessages::FromConsumer(consumer)
    } else {
        ReclaimedMessages::Nothing
    };
    let may_auto_delete = machine.base().is_auto_delete_armed();
    machine.cancel_consumers(&[consumer], take_back);

    // A consumer that still has unsettled deliveries keeps its number.
    let base = machine.base_mut();
    if !base.consumers.contains(consumer) {
        base.sessions[slot].consumer_slots.remove(&request.consumer);
    }
    if may_auto_delete {
        delete_queue_if_no_consumers(machine, out);
    }
}

/// Deletes an auto-delete queue if it has no consumers left. Call this after cancelling consumers,
/// if [`Base::is_auto_delete_armed`] was true before.
pub(crate) fn delete_queue_if_no_consumers(machine: &mut impl MachineRules, out: &mut Vec<Effect>) {
    let base = machine.base();
    // During a salvage (see `loss.rs`) the machine does not know all consumers, and it cancels the
    // known ones although their clients have not asked for that.
    if base.consumers.visible_count() == 0 && base.salvage_start_index.is_none() {
        delete_queue(machine, out);
    }
}

/// The numbers of ready messages and of consumers, as a passive declaration reports them.
pub(crate) fn ready_and_consumer_counts(machine: &(impl MachineRules + ?Sized)) -> queue::Stats {
    queue::Stats {
        ready: machine.message_stats().ready_count,
        consumers: machine.base().consumers.visible_count() as u64,
    }
}

/// Whether `if_empty` forbids a deletion. A message that is being moved counts, because it returns
/// if its target refuses it.
fn has_messages(machine: &impl MachineRules) -> bool {
    machine.message_stats().ready_and_delayed_count() > 0
        || machine.base().dead_letters.moves().next().is_some()
}

/// Deletes the queue at a session's request, unless `if_unused` or `if_empty` forbids that.
fn apply_delete_request(
    machine: &mut impl MachineRules,
    slot: SessionSlot,
    seq: u64,
    request: &queue::Delete,
    out: &mut Vec<Effect>,
) {
    let base = machine.base();
    let count = machine.message_stats().ready_and_delayed_count();
    let in_use = request.if_unused && base.consumers.visible_count() > 0;
    let not_empty = request.if_empty && has_messages(machine);
    if in_use || not_empty {
        let reply = ReplyKind::DeleteRefused(queue::DeleteRefused { in_use, not_empty });
        base.push_reply(slot, seq, reply, out);
        return;
    }

    machine.base_mut().deleted_by = request.user.as_str().into();
    let mut deletion_effects = Vec::new();
    let removed = Some(delete_queue(machine, &mut deletion_effects));

    // The session gets its reply before anybody hears that the queue is gone.
    let reply = ReplyKind::Deleted(queue::Deleted { count, removed });
    machine.base().push_reply(slot, seq, reply, out);
    out.append(&mut deletion_effects);
}

/// Deletes the queue: removes its consumers and its messages. Dead-lettered messages stay until
/// they are forwarded. The sessions stay with their sequence numbers, so that their commands are
/// still answered. Returns the number of removed messages.
pub(crate) fn delete_queue(machine: &mut impl MachineRules, out: &mut Vec<Effect>) -> u64 {
    if machine.base().is_deleted {
        return 0;
    }
    machine.base_mut().is_deleted = true;

    let count = machine.clear_messages();
    let base = machine.base_mut();
    let kept: Vec<u64> = base.dead_letters.entry_indexes().collect();
    let leaving = MessagesToRemove::AllBut {
        count,
        kept_entry_indexes: &kept,
    };
    base.remover().remove(leaving, RemovalReason::Deleted);

    base.consumers.clear();
    base.deduplication_caches = DeduplicationCaches::default();
    for slot in base.session_slots.values() {
        base.sessions[*slot].consumer_slots.clear();
    }
    out.push(Effect::QueueDeleted);
    count
}
