//! BEGIN, COMMIT and ABORT. A transaction's frames are kept in memory as *tasks*, which are
//! validated frames that are not executed yet.
//!
//! A commit is not atomic. It first publishes the transaction's messages, and applies its ACKs and
//! NACKs only once all of them are confirmed. So a worker that forwards a message in a transaction
//! may duplicate the message, but cannot lose it.

use std::collections::BTreeMap;

use warren_session::session::{Reason, Refusal};

use super::{Action, Connection, FrameTask, TASK_OVERHEAD_BYTES};
use crate::codec::Frame;
use crate::error::StompError;

/// The open transactions.
#[derive(Default)]
pub(super) struct Transactions {
    by_name: BTreeMap<String, Transaction>,
    /// The estimated memory of all open transactions.
    memory_bytes: usize,
}

/// The SENDs, and the ACKs and NACKs, of one open transaction, which wait for its COMMIT.
#[derive(Default)]
struct Transaction {
    sends: Vec<FrameTask>,
    settlements: Vec<FrameTask>,
    /// The transaction's estimated memory, which is part of [`Transactions::memory_bytes`].
    memory_bytes: usize,
}

impl Transactions {
    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    fn remove(&mut self, name: &str) -> Result<Transaction, StompError> {
        let transaction = self
            .by_name
            .remove(name)
            .ok_or_else(|| unknown_transaction_error(name))?;
        self.memory_bytes -= transaction.memory_bytes;
        Ok(transaction)
    }

    /// Adds `bytes` to the memory of the transaction `name`, and returns the transaction. Fails if
    /// it is not open, or if all open transactions together now exceed `bytes_max`.
    fn charge_memory(
        &mut self,
        name: &str,
        bytes: usize,
        bytes_max: usize,
    ) -> Result<&mut Transaction, StompError> {
        let transaction = self
            .by_name
            .get_mut(name)
            .ok_or_else(|| unknown_transaction_error(name))?;
        transaction.memory_bytes += bytes;
        self.memory_bytes += bytes;
        if self.memory_bytes > bytes_max {
            return Err(transaction_too_large_error(format!(
                "open transactions of {} bytes exceed the maximum of {bytes_max}",
                self.memory_bytes
            )));
        }
        Ok(transaction)
    }
}

fn transaction_name(frame: &Frame) -> Result<&str, StompError> {
    frame.header("transaction").ok_or_else(|| {
        StompError::missing_header("Missing transaction", frame.command(), "transaction")
    })
}

fn unknown_transaction_error(name: &str) -> StompError {
    StompError::non_closing(
        "Bad transaction",
        format!("Invalid transaction identifier: \"{name:.300}\""),
    )
}

fn transaction_too_large_error(text: String) -> StompError {
    Refusal::new(Reason::PreconditionFailed, text).into()
}

impl Connection {
    /// Opens the transaction that a BEGIN names.
    pub(super) fn begin_transaction(&mut self, frame: &Frame) -> Result<Action, StompError> {
        let name = transaction_name(frame)?;
        if self.transactions.by_name.contains_key(name) {
            return Err(StompError::non_closing(
                "Bad transaction",
                format!("\"{name:.300}\" was open already, and is aborted"),
            ));
        }
        self.transactions
            .by_name
            .insert(name.to_owned(), Transaction::default());
        self.transactions.charge_memory(
            name,
            TASK_OVERHEAD_BYTES + name.len(),
            self.session.limits().transaction_bytes_max,
        )?;
        Ok(Action::ReceiptOnly)
    }

    /// Keeps the task of a SEND, ACK or NACK until the transaction `name` is committed.
    pub(super) fn add_to_transaction(
        &mut self,
        name: &str,
        task: FrameTask,
    ) -> Result<(), StompError> {
        let limits = self.session.limits();
        let count_max = limits.transaction_messages_max;
        let bytes_max = limits.transaction_bytes_max;
        let transaction = self
            .transactions
            .charge_memory(name, task.memory_bytes, bytes_max)?;
        match task.action {
            Action::Send(_) if count_max > 0 && transaction.sends.len() >= count_max => {
                return Err(transaction_too_large_error(format!(
                    "a transaction may have at most {count_max} messages"
                )));
            }
            Action::Send(_) => transaction.sends.push(task),
            _ => transaction.settlements.push(task),
        }
        Ok(())
    }

    /// Queues the tasks of the transaction that a COMMIT names: first its SENDs, then its ACKs and
    /// NACKs.
    pub(super) fn commit_transaction(&mut self, frame: &Frame) -> Result<Action, StompError> {
        let transaction = self.transactions.remove(transaction_name(frame)?)?;
        let first_number = self.publishes.next_sequence_number();

        for task in transaction.sends {
            self.push_task(task);
        }
        // Neither a settlement nor the RECEIPT may precede the confirms of the messages.
        if !transaction.settlements.is_empty() || frame.header("receipt").is_some() {
            self.push_task(FrameTask {
                action: Action::AwaitConfirms(first_number),
                receipt: None,
                memory_bytes: 0,
            });
        }
        for task in transaction.settlements {
            self.push_task(task);
        }
        Ok(Action::ReceiptOnly)
    }

    /// Discards the transaction that the frame names, with its tasks.
    pub(super) fn abort_transaction(&mut self, frame: &Frame) -> Result<Action, StompError> {
        self.transactions.remove(transaction_name(frame)?)?;
        Ok(Action::ReceiptOnly)
    }

    /// Aborts the transaction that a refused frame names, if any. The client may have sent its
    /// COMMIT already, which must not commit the transaction's other frames without the refused
    /// one.
    pub(super) fn abort_transaction_if_open(&mut self, frame: &Frame) {
        let _none_was_open = self.abort_transaction(frame);
    }
}
