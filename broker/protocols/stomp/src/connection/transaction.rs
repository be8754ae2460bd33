//! BEGIN, COMMIT and ABORT. A transaction's frames are kept in memory as *tasks*, which are
//! validated frames that are not executed yet.
//!
//! A commit is not atomic. It first publishes the transaction's messages, and applies its ACKs and
//! NACKs only once all of them are confirmed. So a worker that forwards a message in a transaction
//! may duplicate the message, but cannot lose it.

use std::collections::BTreeMap;

use warren_session::session::{Reason, Refusal};

use super::{Action, Connection, TASK_BYTES, Task};
use crate::codec::Frame;
use crate::fault::Fault;

/// The open transactions.
#[derive(Default)]
pub(super) struct Transactions {
    by_name: BTreeMap<String, Transaction>,
    /// The estimated memory of all open transactions.
    bytes: usize,
}

/// The SENDs, and the ACKs and NACKs, of one open transaction, which wait for its COMMIT.
#[derive(Default)]
struct Transaction {
    sends: Vec<Task>,
    settlements: Vec<Task>,
    /// The transaction's estimated memory, which is part of [`Transactions::bytes`].
    bytes: usize,
}

impl Transactions {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn remove(&mut self, name: &str) -> Result<Transaction, Fault> {
        let transaction = self
            .by_name
            .remove(name)
            .ok_or_else(|| unknown_transaction(name))?;
        self.bytes -= transaction.bytes;
        Ok(transaction)
    }

    /// Adds `bytes` to the memory of the transaction `name`, and returns the transaction. Fails if
    /// it is not open, or if all open transactions together now exceed `bytes_max`.
    fn grow(
        &mut self,
        name: &str,
        bytes: usize,
        bytes_max: usize,
    ) -> Result<&mut Transaction, Fault> {
        let transaction = self
            .by_name
            .get_mut(name)
            .ok_or_else(|| unknown_transaction(name))?;
        transaction.bytes += bytes;
        self.bytes += bytes;
        if self.bytes > bytes_max {
            return Err(too_large(format!(
                "open transactions of {} bytes exceed the maximum of {bytes_max}",
                self.bytes
            )));
        }
        Ok(transaction)
    }
}

fn transaction_name(frame: &Frame) -> Result<&str, Fault> {
    frame
        .header("transaction")
        .ok_or_else(|| Fault::missing_header("Missing transaction", frame.command(), "transaction"))
}

fn unknown_transaction(name: &str) -> Fault {
    Fault::non_closing(
        "Bad transaction",
        format!("Invalid transaction identifier: \"{name:.300}\""),
    )
}

fn too_large(text: String) -> Fault {
    Refusal::new(Reason::PreconditionFailed, text).into()
}

impl Connection {
    /// Opens the transaction that a BEGIN names.
    pub(super) fn begin(&mut self, frame: &Frame) -> Result<Action, Fault> {
        let name = transaction_name(frame)?;
        if self.transactions.by_name.contains_key(name) {
            return Err(Fault::non_closing(
                "Bad transaction",
                format!("\"{name:.300}\" was open already, and is aborted"),
            ));
        }
        self.transactions
            .by_name
            .insert(name.to_owned(), Transaction::default());
        self.transactions.grow(
            name,
            TASK_BYTES + name.len(),
            self.session.limits().transaction_bytes_max,
        )?;
        Ok(Action::Done)
    }

    /// Keeps the task of a SEND, ACK or NACK until the transaction `name` is committed.
    pub(super) fn add_to_transaction(&mut self, name: &str, task: Task) -> Result<(), Fault> {
        let limits = self.session.limits();
        let count_max = limits.transaction_messages_max;
        let bytes_max = limits.transaction_bytes_max;
        let transaction = self.transactions.grow(name, task.bytes, bytes_max)?;
        match task.action {
            Action::Send(_) if count_max > 0 && transaction.sends.len() >= count_max => {
                return Err(too_large(format!(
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
    pub(super) fn commit(&mut self, frame: &Frame) -> Result<Action, Fault> {
        let transaction = self.transactions.remove(transaction_name(frame)?)?;
        let first_number = self.sends.next_number();

        for task in transaction.sends {
            self.push_task(task);
        }
        // Neither a settlement nor the RECEIPT may precede the confirms of the messages.
        if !transaction.settlements.is_empty() || frame.header("receipt").is_some() {
            self.push_task(Task {
                action: Action::AwaitConfirms(first_number),
                receipt: None,
                bytes: 0,
            });
        }
        for task in transaction.settlements {
            self.push_task(task);
        }
        Ok(Action::Done)
    }

    /// Discards the transaction that the frame names, with its tasks.
    pub(super) fn abort(&mut self, frame: &Frame) -> Result<Action, Fault> {
        self.transactions.remove(transaction_name(frame)?)?;
        Ok(Action::Done)
    }

    /// Aborts the transaction that a refused frame names, if any. The client may have sent its
    /// COMMIT already, which must not commit the transaction's other frames without the refused
    /// one.
    pub(super) fn abort_transaction_of(&mut self, frame: &Frame) {
        let _none_was_open = self.abort(frame);
    }
}
