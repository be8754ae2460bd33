//! Transactions of one channel: publishes and settlements are held until the commit.
//!
//! ```text
//! open --commit--> committing --every queue has confirmed--> answered, open
//! |  ^                  '--a queue has refused a message---> refused
//! '--' rollback: publishes are dropped, settled deliveries are unsettled again
//! ```
//!
//! A message is checked and routed when it is received, as in RabbitMQ. At the commit it is sent to
//! those of its queues that still exist, and unroutable mandatory messages are returned. The commit
//! is not atomic across queues: when it is refused, some queues may have applied their part. It is
//! also refused if all queues of a message have ended before they took it.
//!
//! A *settlement* is the client's ack, nack or reject of a delivery. A queue has *ended* if it was
//! deleted.

use std::collections::BTreeSet;

use warren_machines::client::ChannelId;
use warren_model::message::CarbonCopies;
use warren_proto::record::{NumberRange, Outcome};

use super::ledger::PublishOutcome;
use super::publish::{Message, RouteTargets};
use super::unacked::UnackedMessage;
use super::{DONE, Event, PendingOperation, Refusal, Session, StepResult, precondition_failed};

/// Memory that a held message takes up in addition to its bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 256;
const NOT_TRANSACTIONAL_TEXT: &str = "channel is not transactional";

/// The open transaction of a channel in transaction mode.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    messages: Vec<(Message<'static>, RouteTargets)>,
    /// The uncommitted settlements, in order of arrival.
    settlements: Vec<UncommittedSettlement>,
    /// The bytes of memory that `messages` add to the session's total for open transactions.
    message_bytes: usize,
}

/// An ack, nack or reject that waits for the transaction's commit.
#[derive(Debug)]
struct UncommittedSettlement {
    outcome: Outcome,
    delivery_tag: u64,
    message: UnackedMessage,
}

/// A transaction's commit that the queues have not confirmed yet.
#[derive(Debug, Default)]
pub(super) struct PendingCommit {
    /// Number of answers of queues that are outstanding.
    pending_answer_count: usize,
    /// A queue has refused its part of the commit, or all queues of a message ended before they
    /// accepted it.
    is_refused: bool,
    /// For each message, the number of its queues that have accepted it or have not answered yet.
    /// Queues confirm a message under its index in this list, and the transaction's settlements
    /// under the index after the last message.
    live_queue_counts: Vec<usize>,
}

impl Transaction {
    pub(super) fn message_count(&self) -> usize {
        self.messages.len()
    }

    pub(super) fn settlement_count(&self) -> usize {
        self.settlements.len()
    }

    /// The memory of the uncommitted settlements.
    pub(super) fn settlement_bytes(&self) -> usize {
        size_of_val(&*self.settlements)
    }

    /// Holds the settlement of a delivery until the commit.
    pub(super) fn add_settlement(
        &mut self,
        outcome: Outcome,
        delivery_tag: u64,
        message: UnackedMessage,
    ) {
        self.settlements.push(UncommittedSettlement {
            outcome,
            delivery_tag,
            message,
        });
    }
}

impl PendingCommit {
    /// Records one queue's outcome for the parts of the commit with these numbers. If the queue has
    /// ended, its messages count as lost there, and its settlements no longer matter.
    fn record_outcome(&mut self, range: NumberRange, outcome: PublishOutcome) {
        let first = range.first as usize;
        let len = range.len as usize;
        self.pending_answer_count = self.pending_answer_count.saturating_sub(len);
        match outcome {
            PublishOutcome::Stored => {}
            PublishOutcome::Refused(_) => self.is_refused = true,
            PublishOutcome::QueueDeleted => {
                for holders in self.live_queue_counts.iter_mut().skip(first).take(len) {
                    *holders = holders.saturating_sub(1);
                    if *holders == 0 {
                        self.is_refused = true;
                    }
                }
            }
        }
    }

    /// Answers the client once all queues have answered, and otherwise keeps waiting.
    fn finish_or_wait(self) -> StepResult {
        if self.pending_answer_count > 0 {
            PendingOperation::Commit(self).into_pending()
        } else if self.is_refused {
            precondition_failed("partial tx completion")
        } else {
            DONE
        }
    }
}

/// The bytes of memory that a message counts for while a transaction holds it.
fn uncommitted_message_bytes(message: &Message<'_>, targets: &RouteTargets) -> usize {
    // At the commit of a direct reply, each requester gets a copy at once.
    let copy_count = targets.reply_requesters.len().max(1);
    let message_bytes = (MESSAGE_OVERHEAD_BYTES + message.size()) * copy_count;
    let key_bytes = message
        .head
        .attributes
        .carbon_copies
        .as_ref()
        .map_or(0, CarbonCopies::heap_bytes);
    message_bytes + size_of_val(&*targets.groups) + key_bytes
}

impl Session {
    /// Puts a channel into confirm mode, unless it is in transaction mode.
    pub(super) fn enable_confirms(&mut self, channel: ChannelId) -> StepResult {
        let ledger = self.ledgers.expect_mut(channel);
        if ledger.transaction.is_some() {
            return precondition_failed("cannot switch from tx to confirm mode");
        }
        ledger.confirms.get_or_insert_default();
        DONE
    }

    /// Puts a channel into transaction mode, unless it is in confirm mode.
    pub(super) fn enable_transactions(&mut self, channel: ChannelId) -> StepResult {
        let ledger = self.ledgers.expect_mut(channel);
        if ledger.confirms.is_some() {
            return precondition_failed("cannot switch from confirm to tx mode");
        }
        ledger.transaction.get_or_insert_default();
        self.queues.allows_speculation = false;
        DONE
    }

    /// Adds a message to the channel's transaction. Refuses if the transaction has too many
    /// messages, or the session's transactions hold too many bytes.
    pub(super) fn add_to_transaction(
        &mut self,
        channel: ChannelId,
        message: &Message<'_>,
        targets: RouteTargets,
    ) -> Result<(), Refusal> {
        let bytes = uncommitted_message_bytes(message, &targets);
        let total_bytes = self.ledgers.transaction_bytes.saturating_add(bytes);
        let ledger = self.ledgers.expect_mut(channel);
        let transaction = ledger.transaction.get_or_insert_default();

        let count_max = self.limits.transaction_messages_max;
        if count_max > 0 && transaction.messages.len() >= count_max {
            return precondition_failed(format!(
                "a transaction may have at most {count_max} messages"
            ));
        }
        let bytes_max = self.limits.transaction_bytes_max;
        if total_bytes > bytes_max {
            return precondition_failed(format!(
                "open transactions of {total_bytes} bytes exceed the maximum of {bytes_max}"
            ));
        }

        transaction.message_bytes += bytes;
        transaction.messages.push((message.deep_copy(), targets));
        self.ledgers.transaction_bytes = total_bytes;
        Ok(())
    }

    /// Takes the open transaction, and begins the next. `None` unless the channel is in transaction
    /// mode.
    pub(super) fn take_transaction(&mut self, channel: ChannelId) -> Option<Transaction> {
        let open = self.ledgers.get_mut(channel)?.transaction.as_mut()?;
        let transaction = std::mem::take(open);
        self.ledgers.transaction_bytes -= transaction.message_bytes;
        Some(transaction)
    }

    /// Sends the channel's transaction to the queues, publishes before settlements.
    pub(super) fn commit_transaction(&mut self, channel: ChannelId) -> StepResult {
        let Some(transaction) = self.take_transaction(channel) else {
            return precondition_failed(NOT_TRANSACTIONAL_TEXT);
        };
        let mut commit = PendingCommit::default();
        for (message, targets) in transaction.messages {
            self.commit_message(channel, message, targets, &mut commit);
        }
        self.commit_settlements(channel, transaction.settlements, &mut commit);
        commit.finish_or_wait()
    }

    /// Sends the next message of a commit to those of its queues that still exist.
    fn commit_message(
        &mut self,
        channel: ChannelId,
        mut message: Message<'static>,
        mut targets: RouteTargets,
        commit: &mut PendingCommit,
    ) {
        let routed_count = targets.groups.len();
        self.drop_deleted_queues(&mut targets);
        if targets.groups.len() < routed_count {
            // The message was routed, so it is not returned even if it has lost all its queues.
            message.is_mandatory = false;
            if targets.groups.is_empty() {
                commit.is_refused = true;
            }
        }
        if targets.is_route_unknown {
            commit.is_refused = true;
        }

        let number = commit.live_queue_counts.len() as u64;
        commit.live_queue_counts.push(targets.groups.len());
        commit.pending_answer_count += targets.groups.len();
        let is_routed = self.send_routed_message(channel, &message, &targets, Some(number));
        if !is_routed && message.is_mandatory {
            self.pending_events
                .push_back(Event::Returned(channel, Box::new(message)));
        }
    }

    /// Sends the settlements of a commit, and asks each of their queues for one confirm.
    fn commit_settlements(
        &mut self,
        channel: ChannelId,
        settlements: Vec<UncommittedSettlement>,
        commit: &mut PendingCommit,
    ) {
        let ledger = self.ledgers.expect_mut(channel);
        let mut groups = BTreeSet::new();
        for UncommittedSettlement {
            outcome, message, ..
        } in settlements
        {
            ledger.shared_prefetch.on_settled(message.consumer);
            if outcome == Outcome::Ack {
                ledger
                    .statistics
                    .queue_counts_mut(&mut self.statistics, message.group, message.queue_kind)
                    .ack += 1;
            }
            let is_sent = self.queues.settle_unacked(outcome, &message, self.now_ms);
            if is_sent {
                groups.insert(message.group);
            }
        }

        let number = commit.live_queue_counts.len() as u64;
        for group in groups {
            self.queues
                .client(group)
                .request_settlement_confirm((channel, number), self.now_ms);
            commit.pending_answer_count += 1;
        }
    }

    /// Passes one queue's outcome for parts of a commit to the commit that the channel waits for.
    pub(super) fn on_commit_outcome(
        &mut self,
        channel: ChannelId,
        range: NumberRange,
        outcome: PublishOutcome,
    ) {
        self.resume_operation(channel, |_, operation| {
            let PendingOperation::Commit(mut commit) = operation else {
                return operation.into_pending();
            };
            commit.record_outcome(range, outcome);
            commit.finish_or_wait()
        });
    }

    /// Rolls the channel's open transaction back, and begins the next.
    pub(super) fn roll_back_transaction(&mut self, channel: ChannelId) -> StepResult {
        let Some(transaction) = self.take_transaction(channel) else {
            return precondition_failed(NOT_TRANSACTIONAL_TEXT);
        };
        self.undo_transaction(channel, transaction);
        DONE
    }

    /// Drops a transaction's publishes, and makes its settled deliveries unsettled again.
    pub(super) fn undo_transaction(&mut self, channel: ChannelId, transaction: Transaction) {
        self.add_work_steps(transaction.settlements.len());
        let deliveries = transaction
            .settlements
            .into_iter()
            .map(|settlement| (settlement.delivery_tag, settlement.message));
        self.ledgers.expect_mut(channel).unacked.restore(deliveries);
    }
}
