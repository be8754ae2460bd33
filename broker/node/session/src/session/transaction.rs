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

use std::collections::BTreeSet;

use warren_machines::client::ChannelId;
use warren_model::message::Copies;
use warren_proto::record::{NumberRange, Outcome};

use super::ledger::PublishOutcome;
use super::publish::{Message, Targets};
use super::unacked::UnackedMessage;
use super::{DONE, Event, Operation, Refusal, Session, Step, precondition};

/// Memory that a held message takes up in addition to its bytes.
const OVERHEAD: usize = 256;
const NOT_TRANSACTIONAL: &str = "channel is not transactional";

/// The open transaction of a channel in transaction mode.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    messages: Vec<(Message<'static>, Targets)>,
    /// The uncommitted settlements with their delivery tags, in order of arrival.
    pub(super) settlements: Vec<(Outcome, u64, UnackedMessage)>,
    /// The bytes that the messages add to the session's total.
    bytes: usize,
}

/// A commit that queues have not confirmed yet.
#[derive(Debug, Default)]
pub(super) struct Commit {
    /// Number of answers that queues still owe.
    missing: usize,
    /// A queue has refused its part of the commit, or all queues of a message ended before they
    /// accepted it.
    is_refused: bool,
    /// For each message, the number of its queues that have accepted it or have not answered yet.
    /// Queues confirm a message under its position here, and the settlements under the number after
    /// the last.
    holders: Vec<usize>,
}

impl Transaction {
    /// Number of messages and of settlements in the transaction.
    pub(super) fn len(&self) -> (u64, u64) {
        (self.messages.len() as u64, self.settlements.len() as u64)
    }

    pub(super) fn settled_bytes(&self) -> usize {
        size_of_val(&*self.settlements)
    }
}

impl Commit {
    fn progress(self) -> Step {
        match (self.missing, self.is_refused) {
            (0, false) => DONE,
            (0, true) => precondition("partial tx completion"),
            _ => Operation::Commit(self).wait(),
        }
    }
}

impl Session {
    pub(super) fn use_confirms(&mut self, channel: ChannelId) -> Step {
        let ledger = self.ledgers.requesting(channel);
        if ledger.transaction.is_some() {
            return precondition("cannot switch from tx to confirm mode");
        }
        ledger.confirms.get_or_insert_default();
        DONE
    }

    pub(super) fn use_transactions(&mut self, channel: ChannelId) -> Step {
        let ledger = self.ledgers.requesting(channel);
        if ledger.confirms.is_some() {
            return precondition("cannot switch from confirm to tx mode");
        }
        ledger.transaction.get_or_insert_default();
        self.queues.speculates = false;
        DONE
    }

    /// Adds a message to the channel's transaction, unless there are too many, or the session's
    /// transactions hold too many bytes.
    pub(super) fn hold_back(
        &mut self,
        channel: ChannelId,
        message: &Message<'_>,
        to: Targets,
    ) -> Result<(), Refusal> {
        // Each requester gets a copy at once.
        let len = (OVERHEAD + message.head.properties.len() + message.body_len())
            * to.requesters.len().max(1);
        let cost = len
            + size_of_val(&*to.groups)
            + message
                .head
                .attributes
                .copies
                .as_ref()
                .map_or(0, Copies::bytes);
        let count_max = self.limits.transaction_messages_max;
        let max = self.limits.transaction_bytes_max;
        let size = self.ledgers.transaction_bytes.saturating_add(cost);
        let transaction = self
            .ledgers
            .requesting(channel)
            .transaction
            .get_or_insert_default();
        if count_max > 0 && transaction.messages.len() >= count_max {
            return precondition(format!(
                "a transaction may have at most {count_max} messages"
            ));
        }
        if size > max {
            return precondition(format!(
                "open transactions of {size} bytes exceed the maximum of {max}"
            ));
        }
        transaction.bytes += cost;
        transaction.messages.push((message.detach(), to));
        self.ledgers.transaction_bytes = size;
        Ok(())
    }

    /// Takes the open transaction, and begins the next. `None` unless the channel is in transaction
    /// mode.
    fn take_transaction(&mut self, channel: ChannelId) -> Option<Transaction> {
        let transaction = std::mem::take(self.ledgers.get(channel)?.transaction.as_mut()?);
        self.ledgers.transaction_bytes -= transaction.bytes;
        Some(transaction)
    }

    pub(super) fn commit(&mut self, channel: ChannelId) -> Step {
        let Some(transaction) = self.take_transaction(channel) else {
            return precondition(NOT_TRANSACTIONAL);
        };
        let mut commit = Commit::default();
        for (number, (mut message, mut targets)) in (0..).zip(transaction.messages) {
            // A message that has lost all its queues is not returned to the publisher, because it
            // was routed.
            if self.drop_deleted(&mut targets) {
                message.is_mandatory = false;
                commit.is_refused |= targets.groups.is_empty();
            }
            commit.is_refused |= targets.is_unknown;
            commit.holders.push(targets.groups.len());
            commit.missing += targets.groups.len();
            if !self.send(channel, &message, &targets, Some(number)) && message.is_mandatory {
                self.events
                    .push_back(Event::Returned(channel, Box::new(message)));
            }
        }
        let ledger = self.ledgers.requesting(channel);
        let mut groups = BTreeSet::new();
        for (
            outcome,
            _,
            UnackedMessage {
                group,
                seq,
                consumer,
                kind,
                ..
            },
        ) in transaction.settlements
        {
            ledger.prefetch.settled(consumer);
            if outcome == Outcome::Ack {
                ledger.tally.queue(&mut self.tally, group, kind).ack += 1;
            }
            groups.extend(
                self.queues
                    .settle(outcome, group, seq, consumer, self.now_ms)
                    .then_some(group),
            );
        }
        for group in groups {
            self.queues
                .client(group)
                .confirm_settled((channel, commit.holders.len() as u64), self.now_ms);
            commit.missing += 1;
        }
        commit.progress()
    }

    /// Records one queue's outcome for parts of a commit. The settlements of a queue that has ended
    /// no longer matter.
    pub(super) fn on_committed(
        &mut self,
        channel: ChannelId,
        range: NumberRange,
        outcome: PublishOutcome,
    ) {
        self.resume(channel, |_, operation| {
            let Operation::Commit(mut commit) = operation else {
                return operation.wait();
            };
            commit.missing = commit.missing.saturating_sub(range.len as usize);
            commit.is_refused |= matches!(outcome, PublishOutcome::Refused(_));
            if outcome == PublishOutcome::Lost {
                for holders in commit
                    .holders
                    .iter_mut()
                    .skip(range.first as usize)
                    .take(range.len as usize)
                {
                    *holders = holders.saturating_sub(1);
                    commit.is_refused |= *holders == 0;
                }
            }
            commit.progress()
        });
    }

    pub(super) fn roll_back(&mut self, channel: ChannelId) -> Step {
        if self.undo_transaction(channel) {
            DONE
        } else {
            precondition(NOT_TRANSACTIONAL)
        }
    }

    /// Drops the held publishes and makes the settled deliveries unsettled again. Returns whether
    /// there was a transaction.
    pub(super) fn undo_transaction(&mut self, channel: ChannelId) -> bool {
        let Some(Transaction { settlements, .. }) = self.take_transaction(channel) else {
            return false;
        };
        self.add_work(settlements.len());
        self.ledgers
            .requesting(channel)
            .unacked
            .restore(settlements.into_iter().map(|(_, tag, taken)| (tag, taken)));
        true
    }
}
