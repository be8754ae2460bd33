//! Transactions of one channel: publishes and settlements are held until tx.commit.
//!
//! ```text
//! tx.select --> open --tx.commit--> committing --every queue has confirmed--> tx.commit-ok, open
//!               |  ^                     '--a queue has refused a message---> 406, the channel closes
//!               '--' tx.rollback: publishes are dropped, settled deliveries are unsettled again
//! ```
//!
//! A message is checked and routed when it is received, as in RabbitMQ. At the commit it is sent to those of its queues
//! that still exist, and unroutable mandatory messages are returned. The commit is not atomic across queues: when it is
//! refused, some queues may have applied their part. It is also refused if all queues of a message have ended before they
//! took it.

use bytes::Bytes;
use warren_codec::amqp091::{Fault, Method, ReplyCode};
use warren_core::message::Copies;
use warren_proto::record::{NumberRange, Outcome as Settlement};

use super::Channel;
use super::client::Client;
use super::publish::Routed;
use warren_runtime::session::UnackedMessage;

/// Memory that a held message takes up in addition to its bytes.
const OVERHEAD: usize = 256;

/// The transaction of a channel in transaction mode.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    messages: Vec<Routed>,
    /// The uncommitted settlements with their delivery tags, in order of arrival.
    settlements: Vec<(Settlement, u64, UnackedMessage)>,
    /// The bytes that this transaction's messages add to the connection's total, [`Client::transaction_bytes`].
    bytes: usize,
    /// The commit in progress, between tx.commit and its answer.
    commit: Option<Commit>,
    /// The last sequence number that was given to a publish or settlement of a commit.
    last_number: u64,
}

/// A commit that queues have not confirmed yet.
#[derive(Debug, Default)]
struct Commit {
    /// Number of answers that queues still owe.
    missing: u64,
    /// A queue has refused its part of the commit, or all queues of a message ended before they accepted it.
    refused: bool,
    /// The sequence number of the commit's first message.
    first_number: u64,
    /// For each message, the number of its queues that have accepted it or have not answered yet.
    holders: Vec<usize>,
}

impl Transaction {
    /// Adds a message. Refused (406) if there are too many, or the connection's transactions hold too many bytes.
    pub(super) fn publish(&mut self, client: &mut Client, routed: Routed) -> Result<(), Fault> {
        let count_max = client.session.limits().transaction_messages_max;
        if count_max > 0 && self.messages.len() >= count_max {
            let text = format!("a transaction may have at most {count_max} messages");
            return Err(Fault::new(ReplyCode::PreconditionFailed, text));
        }
        let message = &routed.message;
        let len = OVERHEAD + message.properties.len() + message.parts.iter().map(Bytes::len).sum::<usize>();
        let copies = routed.attributes.copies.as_ref().map_or(0, Copies::bytes);
        let cost = routed.targets.cost(len) + copies;
        let (size, max) =
            (client.transaction_bytes.saturating_add(cost), client.session.limits().transaction_bytes_max);
        if size > max {
            let text = format!("open transactions of {size} bytes exceed the maximum of {max}");
            return Err(Fault::new(ReplyCode::PreconditionFailed, text));
        }
        client.transaction_bytes = size;
        self.bytes += cost;
        self.messages.push(routed);
        Ok(())
    }

    /// Number of messages and of settlements in the transaction.
    pub(super) fn len(&self) -> (u64, u64) {
        (self.messages.len() as u64, self.settlements.len() as u64)
    }

    /// Adds the settlement of a delivery.
    pub(super) fn settle(&mut self, outcome: Settlement, tag: u64, message: UnackedMessage) {
        self.settlements.push((outcome, tag, message));
    }

    /// Records that a publish or settlement of the commit awaits answers from this many queues. Returns the sequence
    /// number under which they confirm it.
    pub(super) fn expect_answers(&mut self, queues: u32) -> u64 {
        if let Some(commit) = &mut self.commit {
            commit.missing += u64::from(queues);
        }
        self.last_number += 1;
        self.last_number
    }

    /// Records that a queue has confirmed (`taken`) or refused the publishes or settlements with these sequence
    /// numbers.
    pub(super) fn answered(&mut self, range: NumberRange, taken: bool) {
        if let Some(commit) = &mut self.commit {
            commit.missing = commit.missing.saturating_sub(u64::from(range.len));
            commit.refused |= !taken;
        }
    }

    /// Records that a queue has ended before it confirmed the publishes or settlements with these sequence numbers. The
    /// settlements no longer matter.
    pub(super) fn lost(&mut self, range: NumberRange) {
        let Some(commit) = &mut self.commit else { return };
        for number in range.numbers() {
            if let Some(position) = number.checked_sub(commit.first_number)
                && let Some(holders) = commit.holders.get_mut(position as usize)
            {
                *holders = holders.saturating_sub(1);
                commit.refused |= *holders == 0;
            }
        }
    }

    fn take_messages(&mut self, client: &mut Client) -> Vec<Routed> {
        client.transaction_bytes -= std::mem::take(&mut self.bytes);
        std::mem::take(&mut self.messages)
    }
}

fn not_transactional() -> Fault {
    Fault::new(ReplyCode::PreconditionFailed, "channel is not transactional")
}

impl Channel {
    /// Handles tx.select: puts the channel into transaction mode.
    pub(super) fn select_transaction(&mut self, client: &mut Client) -> Result<(), Fault> {
        if self.ledger.is_confirming() {
            let text = "cannot switch from confirm to tx mode";
            return Err(Fault::new(ReplyCode::PreconditionFailed, text));
        }
        self.transaction.get_or_insert_default();
        client.session.set_speculation(false);
        client.reply(self.id.number, &Method::TxSelectOk {});
        Ok(())
    }

    /// tx.commit: sends everything to the queues, publishes before settlements.
    pub(super) fn commit(&mut self, client: &mut Client) -> Result<(), Fault> {
        let transaction = self.transaction.as_mut().ok_or_else(not_transactional)?;
        let mut messages = transaction.take_messages(client);
        let settlements = std::mem::take(&mut transaction.settlements);
        let mut commit = Commit { first_number: transaction.last_number + 1, ..Commit::default() };
        for routed in &mut messages {
            // A message that has lost all its queues is not returned to the publisher, because it was routed.
            if client.session.drop_deleted(&mut routed.targets) {
                routed.message.address.mandatory = false;
                commit.refused |= routed.targets.queue_count() == 0;
            }
            commit.holders.push(routed.targets.queue_count() as usize);
        }
        transaction.commit = Some(commit);
        for routed in &messages {
            self.send(client, &routed.message, &routed.attributes, &routed.targets);
        }
        let mut groups = Vec::new();
        for (outcome, _, message) in settlements {
            self.window.settled(message.consumer);
            if self.ledger.settle_taken(&mut client.session, outcome, message) {
                groups.push(message.group);
            }
        }
        self.schedule_rebalance(client);
        groups.sort_unstable();
        groups.dedup();
        if let Some(transaction) = &mut self.transaction {
            for group in groups {
                client.session.confirm_settled(self.id, group, || transaction.expect_answers(1));
            }
        }
        self.finish_commit(client)
    }

    /// Handles tx.rollback: drops the held publishes and makes the settled deliveries unsettled again.
    pub(super) fn roll_back(&mut self, client: &mut Client) -> Result<(), Fault> {
        let transaction = self.transaction.as_mut().ok_or_else(not_transactional)?;
        transaction.take_messages(client);
        let settlements = std::mem::take(&mut transaction.settlements).into_iter();
        self.ledger.restore(&mut client.session, settlements.map(|(_, tag, message)| (tag, message)));
        client.reply(self.id.number, &Method::TxRollbackOk {});
        Ok(())
    }

    /// Whether tx.commit was received and is not answered yet.
    pub(super) fn is_committing(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| transaction.commit.is_some())
    }

    /// Answers tx.commit, if there is one and all queues have answered.
    pub(crate) fn finish_commit(&mut self, client: &mut Client) -> Result<(), Fault> {
        let transaction = self.transaction.as_mut();
        match transaction.and_then(|transaction| transaction.commit.take_if(|commit| commit.missing == 0)) {
            Some(Commit { refused: true, .. }) => {
                return Err(Fault::new(ReplyCode::PreconditionFailed, "partial tx completion").of(self.method));
            }
            Some(_) => client.reply(self.id.number, &Method::TxCommitOk {}),
            None => {}
        }
        Ok(())
    }

    /// Rolls the transaction back when the channel closes.
    pub(super) fn abort_transaction(&mut self, client: &mut Client) {
        if let Some(mut transaction) = self.transaction.take() {
            transaction.take_messages(client);
            let settlements = transaction.settlements.into_iter();
            self.ledger.restore(&mut client.session, settlements.map(|(_, tag, message)| (tag, message)));
        }
    }
}
